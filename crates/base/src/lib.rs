#![doc = include_str!("../README.md")]
#![no_std]
#![forbid(unsafe_code)]

extern crate alloc;

mod backoff;
pub mod delta;
mod extension;
mod macros;
mod newer;
mod node_id;
mod older;
#[doc(hidden)]
pub mod plant;
mod primitives;
mod stats;
mod token_bucket;
mod version;

use alloc::vec::Vec;

pub use backoff::Backoff;
use bytes::Bytes;
pub use newer::NewerFormatError;
pub use node_id::{NodeId, ParseNodeIdError};
pub use older::OlderFormatError;
pub use stats::Metric;
pub use token_bucket::TokenBucket;
pub use version::ClusterVersion;

// Re-exported because its types appear in public signatures.
pub use bytes;

/// Panics in debug builds, and does nothing in release builds.
///
/// It marks a branch that only a bug can reach, and from which a node can continue without corrupting data.
#[macro_export]
macro_rules! debug_panic {
    ($($message:tt)+) => {
        debug_assert!(false, $($message)+)
    };
}

/// Evaluates to `full` under `cargo xtask test --full`, and otherwise to `quick`, which must suit an unoptimized build.
#[doc(hidden)]
#[macro_export]
macro_rules! test_size {
    (quick: $quick:expr, full: $full:expr) => {
        if ::std::env::var_os("FULL_TESTS").is_some() { $full } else { $quick }
    };
}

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

impl DecodeError {
    /// The error for an unknown enum tag or extension field, which only a later release can have written.
    pub const NEWER: Self = Self::UnsupportedVersion(ClusterVersion::LATEST.0 + 1);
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

    /// Returns the lowest cluster version that can read the encoding of this value.
    ///
    /// A type that contains other encoded values must return the maximum of their versions.
    #[inline]
    fn required_version(&self) -> ClusterVersion {
        ClusterVersion::FIRST
    }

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

/// Appends the `u32` length prefix of a byte string or list.
pub fn encode_length(length: usize, out: &mut Vec<u8>) {
    // The cast cannot truncate: frames, keys and values are limited to far less than 4 GiB.
    out.extend_from_slice(&(length as u32).to_le_bytes());
}

#[doc(hidden)]
pub mod private {
    pub use alloc::vec::Vec;

    pub use bytes::Bytes;

    pub use crate::extension::{ExtensionReader, ExtensionWriter, extension_version};
    pub use crate::stats::StatsField;
}
