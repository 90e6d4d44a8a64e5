//! The cluster version, which decides the formats that nodes may send and store.
//!
//! During a rolling upgrade, nodes of two releases exchange messages, and an operator may downgrade a node
//! again. Both are only safe while the newer release uses no format that the older one cannot read. The formats
//! are therefore numbered as a whole, and the operator raises the cluster's number once every node supports it.

use alloc::vec::Vec;
use core::fmt;

use bytes::Bytes;

use crate::{Codec, DecodeError};

/// The number of a set of wire and storage formats.
///
/// Each node has a *supported version*, the highest that it can read. The cluster layout has the *cluster
/// version*, the highest that nodes may write. An encoding is marked with the lowest version that can read it.
///
/// ```
/// use gramme_base::{ClusterVersion, DecodeError};
/// let supported = ClusterVersion::LATEST;
/// assert_eq!(supported.check_readable(ClusterVersion::FIRST), Ok(()));
/// assert_eq!(supported.check_readable(ClusterVersion(200)), Err(DecodeError::UnsupportedVersion(200)));
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClusterVersion(pub u8);

impl ClusterVersion {
    /// The formats of commit 79679427, the first release.
    pub const FIRST: Self = Self(1);
    /// The formats that were added after the first release.
    pub const SECOND: Self = Self(2);
    /// The newest formats of this release.
    pub const LATEST: Self = Self::SECOND;
    /// A version that no release has yet, with which tests exercise upgrades and downgrades.
    #[doc(hidden)]
    pub const TEST_NEXT: Self = Self(Self::LATEST.0 + 1);

    /// Checks that a node that supports this version can read an encoding marked with `required`.
    ///
    /// # Errors
    /// Returns [`DecodeError::UnsupportedVersion`] if `required` is newer.
    pub const fn check_readable(self, required: Self) -> Result<(), DecodeError> {
        if required.0 <= self.0 { Ok(()) } else { Err(DecodeError::UnsupportedVersion(required.0)) }
    }
}

impl Default for ClusterVersion {
    fn default() -> Self {
        Self::FIRST
    }
}

impl fmt::Display for ClusterVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl Codec for ClusterVersion {
    const MIN_SIZE: usize = 1;

    fn encode_to(&self, out: &mut Vec<u8>) {
        out.push(self.0);
    }

    fn decode_from(input: &mut Bytes) -> Result<Self, DecodeError> {
        match u8::decode_from(input)? {
            0 => Err(DecodeError::Malformed),
            version => Ok(Self(version)),
        }
    }
}
