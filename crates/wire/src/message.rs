//! The numbers and versions of messages, and the handling of unknown ones.
//!
//! A body begins with its sender's version. A later version may add messages and trailing fields, and changes nothing else.
//! So unknown trailing fields of a later version are skipped. A body of this version must end with its last field. An
//! unknown number is answered with `Unsupported`. Two versions can thus serve one cluster without negotiating first.

use gramme_base::DecodeError;

/// The version that this software writes.
pub const VERSION: u8 = 1;
/// The oldest version whose messages this software understands.
pub const MIN_VERSION: u8 = 1;

/// Why bytes are not a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WireError {
    /// The body is malformed, so its connection must not be trusted further.
    #[error(transparent)]
    Body(#[from] DecodeError),
    /// There is no such message in this version.
    #[error("there is no message number {0} in this version")]
    Method(u16),
}

/// Defines messages: structs whose fields are encoded in order.
macro_rules! messages {
    ($($(#[$meta:meta])* pub struct $name:ident { $($(#[$field_meta:meta])* pub $field:ident: $type:ty,)* })*) => {$(
        $(#[$meta])*
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub struct $name {
            $($(#[$field_meta])* pub $field: $type,)*
        }

        gramme_base::structs! { $name { $($field: $type),* } }
    )*};
}

/// Defines an enum of messages, each with its number.
macro_rules! message_enum {
    ($(#[$meta:meta])* pub enum $name:ident { $($(#[$variant_meta:meta])* $variant:ident($type:ty) = $code:literal,)* }) => {
        $(#[$meta])*
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub enum $name {
            $($(#[$variant_meta])* $variant($type),)*
        }

        impl $name {
            /// The message's number in a frame.
            #[must_use]
            pub const fn method(&self) -> u16 {
                match self { $(Self::$variant(_) => $code,)* }
            }

            /// The message's name, for logs and metrics.
            #[must_use]
            pub const fn name(&self) -> &'static str {
                match self { $(Self::$variant(_) => stringify!($variant),)* }
            }

            /// Appends the body.
            pub fn encode(&self, out: &mut Vec<u8>) {
                out.push($crate::VERSION);
                match self { $(Self::$variant(message) => gramme_base::Codec::encode_to(message, out),)* }
            }

            /// Reads a whole body.
            ///
            /// # Errors
            /// [`WireError`](crate::WireError) if the number is unknown, or the bytes are not a message.
            pub fn decode(method: u16, mut body: bytes::Bytes) -> Result<Self, $crate::WireError> {
                let version = <u8 as gramme_base::Codec>::decode_from(&mut body)?;
                if version < $crate::MIN_VERSION {
                    return Err(gramme_base::DecodeError::UnsupportedVersion(version).into());
                }
                let message = match method {
                    $($code => Self::$variant(<$type as gramme_base::Codec>::decode_from(&mut body)?),)*
                    _ => return Err($crate::WireError::Method(method)),
                };
                let is_exact = body.is_empty() || version > $crate::VERSION;
                if is_exact { Ok(message) } else { Err(gramme_base::DecodeError::Malformed.into()) }
            }
        }
    };
}

pub(crate) use {message_enum, messages};
