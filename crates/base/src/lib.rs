#![doc = include_str!("../README.md")]
#![no_std]
#![forbid(unsafe_code)]

extern crate alloc;

mod macros;
#[doc(hidden)]
pub mod plant;
mod primitives;
mod stats;
mod version;

use alloc::vec::Vec;

use bytes::Bytes;
pub use stats::Metric;
pub use version::ClusterVersion;

// Re-exported because its types appear in public signatures.
pub use bytes;

/// Error returned if bytes are not a valid encoding of a value. Nothing was changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The input ends too early, or a length prefix exceeds the remaining input.
    #[error("unexpected end of input")]
    Truncated,
    /// A value is out of range or not in canonical form, or the input has trailing bytes.
    #[error("malformed input")]
    Malformed,
    /// The format version is not supported. A newer release probably wrote the data.
    #[error("unsupported format version {0}")]
    UnsupportedVersion(u8),
}

impl From<bytes::TryGetError> for DecodeError {
    fn from(_: bytes::TryGetError) -> Self {
        Self::Truncated
    }
}

/// A type with a binary encoding for storage and network messages.
pub trait Codec: Sized {
    /// The minimum encoded size in bytes, used to validate the length prefix of a list.
    const MIN_SIZE: usize;

    /// Appends the encoded value to `out`.
    fn encode_to(&self, out: &mut Vec<u8>);

    /// Decodes a value from the front of `input` and advances past it.
    ///
    /// # Errors
    /// Returns [`DecodeError`] if the bytes are not a valid encoding.
    fn decode_from(input: &mut Bytes) -> Result<Self, DecodeError>;

    /// Decodes a value that occupies the whole input.
    ///
    /// # Errors
    /// Returns [`DecodeError`] if the bytes are not a valid encoding or there are trailing bytes.
    fn decode_exact(mut input: Bytes) -> Result<Self, DecodeError> {
        let value = Self::decode_from(&mut input)?;
        if input.is_empty() { Ok(value) } else { Err(DecodeError::Malformed) }
    }

    /// Encodes the value into a new buffer.
    fn to_bytes(&self) -> Bytes {
        let mut out = Vec::new();
        self.encode_to(&mut out);
        out.into()
    }
}

/// An optional field at the end of a message, which allows the message to be extended compatibly.
///
/// The field decodes to its default if the input has ended, so it must be decoded last.
///
/// ```
/// use gramme_base::{Codec, TrailingField};
/// assert_eq!(TrailingField(7_u8).to_bytes(), [7].as_slice());
/// assert_eq!(TrailingField::<u8>::decode_exact(vec![].into()), Ok(TrailingField(0)));
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TrailingField<T>(pub T);

impl<T: Codec + Default> Codec for TrailingField<T> {
    const MIN_SIZE: usize = 0;

    fn encode_to(&self, out: &mut Vec<u8>) {
        self.0.encode_to(out);
    }

    fn decode_from(input: &mut Bytes) -> Result<Self, DecodeError> {
        if input.is_empty() { Ok(Self::default()) } else { T::decode_from(input).map(Self) }
    }
}

/// Appends the `u32` length prefix of a byte string or list.
pub fn encode_length(length: usize, out: &mut Vec<u8>) {
    // The cast cannot truncate: frames, keys and values are limited to far less than 4 GiB.
    out.extend_from_slice(&(length as u32).to_le_bytes());
}

#[doc(hidden)]
pub mod private {
    pub use alloc::vec::Vec;

    pub use bytes::Bytes;

    pub use crate::stats::StatsField;
}
