//! Message numbering, protocol versioning, and the handling of unknown messages.
//!
//! A body starts with its sender's protocol version. A later version may only add messages and trailing
//! fields, so unknown trailing fields from a later version are skipped. A body of the current version must
//! end with its last field. A request with an unknown method number receives an `Unsupported` reply. Two
//! versions can thus run in one cluster without negotiation.

use gramme_base::DecodeError;

/// The protocol version that this build writes.
pub const VERSION: u8 = 1;
/// The oldest protocol version that this build can decode.
pub const MIN_VERSION: u8 = 1;

/// Error returned if bytes cannot be decoded as a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WireError {
    /// The body is malformed, so the connection that delivered it must no longer be trusted.
    #[error(transparent)]
    Body(#[from] DecodeError),
    /// The method number is unknown to this version.
    #[error("unknown method number {0}")]
    Method(u16),
}

/// Defines message structs whose fields are encoded in declaration order.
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

/// Defines an enum of messages, each with its method number.
macro_rules! message_enum {
    ($(#[$meta:meta])* pub enum $name:ident { $($(#[$variant_meta:meta])* $variant:ident($type:ty) = $code:literal,)* }) => {
        $(#[$meta])*
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub enum $name {
            $($(#[$variant_meta])* $variant($type),)*
        }

        impl $name {
            /// Returns the method number that identifies this message type in a frame.
            #[must_use]
            pub const fn method(&self) -> u16 {
                match self { $(Self::$variant(_) => $code,)* }
            }

            /// Returns the name of the message type, for logs and metrics.
            #[must_use]
            pub const fn name(&self) -> &'static str {
                match self { $(Self::$variant(_) => stringify!($variant),)* }
            }

            /// Appends the protocol version and the encoded message to `out`.
            pub fn encode(&self, out: &mut Vec<u8>) {
                out.push($crate::VERSION);
                match self { $(Self::$variant(message) => gramme_base::Codec::encode_to(message, out),)* }
            }

            /// Decodes a complete message body for the given method number.
            ///
            /// # Errors
            ///
            /// Returns [`WireError`](crate::WireError) if the method number is unknown or the body is
            /// malformed.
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
