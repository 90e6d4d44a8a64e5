//! Message numbering, protocol versioning, and the handling of unknown messages.
//!
//! A body starts with the lowest cluster version that can read it, so a message that uses nothing new is the same
//! in every release. A receiver never skips what it does not know. A newer version, or an unknown method number,
//! enum tag or extension field, makes the whole message [unsupported](WireError::is_unsupported). Such a request
//! receives an `Unsupported` reply, and the connection stays open.

use gramme_base::DecodeError;

/// Error returned if bytes cannot be decoded as a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WireError {
    /// The body is malformed, or needs a later version.
    #[error(transparent)]
    Body(#[from] DecodeError),
    /// The method number is unknown to this version.
    #[error("unknown method number {0}")]
    Method(u16),
}

impl WireError {
    /// Returns `true` if the message may be valid in a later release.
    ///
    /// Otherwise it is malformed, and the connection that delivered it must no longer be trusted.
    #[must_use]
    pub const fn is_unsupported(self) -> bool {
        matches!(self, Self::Method(_) | Self::Body(DecodeError::UnsupportedVersion(_)))
    }
}

/// Defines message structs whose fields are encoded in declaration order, followed by an extension section.
///
/// Fields of later releases follow a semicolon, as in [`gramme_base::structs`].
macro_rules! messages {
    ($($(#[$meta:meta])* pub struct $name:ident {
        $($(#[$field_meta:meta])* pub $field:ident: $type:ty,)*
        $(; $($(#[$later_meta:meta])* pub $later:ident: $later_type:ty => $since:ident,)*)?
    })*) => {$(
        $(#[$meta])*
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub struct $name {
            $($(#[$field_meta])* pub $field: $type,)*
            $($($(#[$later_meta])* pub $later: $later_type,)*)?
        }

        gramme_base::structs! { $name { $($field: $type),*; $($($later: $later_type => $since),*)? } }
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

            /// Returns the lowest cluster version that can read this message.
            #[inline]
            #[must_use]
            pub fn required_version(&self) -> gramme_base::ClusterVersion {
                match self { $(Self::$variant(message) => gramme_base::Codec::required_version(message),)* }
            }

            /// Appends the message's required version and its encoding to `out`.
            pub fn encode(&self, out: &mut Vec<u8>) {
                out.push(self.required_version().0);
                match self { $(Self::$variant(message) => gramme_base::Codec::encode_to(message, out),)* }
            }

            /// Decodes a complete message body for the given method number.
            ///
            /// # Errors
            ///
            /// Returns [`WireError`](crate::WireError) if the body is malformed, or if a receiver that supports
            /// the cluster version `supported` cannot understand all of it.
            pub fn decode(
                method: u16,
                mut body: bytes::Bytes,
                supported: gramme_base::ClusterVersion,
            ) -> Result<Self, $crate::WireError> {
                supported.check_readable(gramme_base::Codec::decode_from(&mut body)?)?;
                let message = match method {
                    $($code => Self::$variant(<$type as gramme_base::Codec>::decode_from(&mut body)?),)*
                    _ => return Err($crate::WireError::Method(method)),
                };
                // Every build can decode the test-only next version, so a wrong first byte must not admit it.
                supported.check_readable(message.required_version())?;
                if body.is_empty() { Ok(message) } else { Err(gramme_base::DecodeError::Malformed.into()) }
            }
        }
    };
}

pub(crate) use {message_enum, messages};
