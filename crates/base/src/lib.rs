#![doc = include_str!("../README.md")]
#![no_std]
#![forbid(unsafe_code)]

extern crate alloc;

mod macros;
#[doc(hidden)]
pub mod plant;
mod primitives;
mod stats;

use alloc::vec::Vec;

use bytes::Bytes;
pub use stats::Metric;

// Public signatures have types of these.
pub use bytes;

/// Why bytes are not a value. Nothing was changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The bytes end too early, or a length in them is larger than what follows.
    #[error("the bytes end before the value does")]
    Truncated,
    /// A value is out of its range or not in its canonical form, or bytes are left over.
    #[error("the bytes are not well formed")]
    Malformed,
    /// Written in a format that this software does not know: by a newer version, most likely.
    #[error("format version {0} is not one that this software knows")]
    UnsupportedVersion(u8),
}

impl From<bytes::TryGetError> for DecodeError {
    fn from(_: bytes::TryGetError) -> Self {
        Self::Truncated
    }
}

/// A value that can be encoded and decoded.
pub trait Codec: Sized {
    /// The fewest bytes that a value takes. It bounds how many values a list may claim to hold.
    const MIN_SIZE: usize;

    /// Appends the value.
    fn encode_to(&self, out: &mut Vec<u8>);

    /// Takes a value from the front.
    ///
    /// # Errors
    /// [`DecodeError`] if the bytes are not a valid encoding.
    fn decode_from(input: &mut Bytes) -> Result<Self, DecodeError>;

    /// Reads a value that takes up the whole input.
    ///
    /// # Errors
    /// [`DecodeError`] if the bytes are not a valid encoding, or go on after it.
    fn decode_exact(mut input: Bytes) -> Result<Self, DecodeError> {
        let value = Self::decode_from(&mut input)?;
        if input.is_empty() { Ok(value) } else { Err(DecodeError::Malformed) }
    }

    /// The encoded value alone.
    fn to_bytes(&self) -> Bytes {
        let mut out = Vec::new();
        self.encode_to(&mut out);
        out.into()
    }
}

/// A field that earlier versions do not send. If the input ends before it, it has its default. So it must be the last thing
/// that is read.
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

/// Appends the length that precedes a byte string or a list.
pub fn encode_length(length: usize, out: &mut Vec<u8>) {
    // Nothing of 4 GiB is ever built: frames, keys and values are limited far below.
    out.extend_from_slice(&(length as u32).to_le_bytes());
}

#[doc(hidden)]
pub mod private {
    pub use alloc::vec::Vec;

    pub use bytes::Bytes;

    pub use crate::stats::StatsField;
}
