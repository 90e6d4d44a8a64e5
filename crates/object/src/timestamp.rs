//! Hybrid logical clock timestamps.

use bytes::Bytes;
use gramme_base::{Codec, DecodeError};

/// A hybrid logical clock timestamp that records when a coordinator wrote a version.
///
/// The upper 48 bits are Unix milliseconds, and the next 10 bits are microseconds. The lower 6 bits are a counter
/// that orders events that the wall clock cannot (Kulkarni et al., 2014), and carries into the microseconds.
///
/// A round trip takes longer than a microsecond. If the clocks agree, a write that begins after another was
/// acknowledged therefore has the later timestamp, even if its coordinator has not received the other write.
///
/// Timestamps do not determine causality. Last-write-wins buckets return the highest among *concurrent*
/// siblings, and HTTP reports it as `Last-Modified`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Timestamp(pub u64);

impl Codec for Timestamp {
    const MIN_SIZE: usize = u64::MIN_SIZE;

    fn encode_to(&self, out: &mut Vec<u8>) {
        self.0.encode_to(out);
    }

    fn decode_from(input: &mut Bytes) -> Result<Self, DecodeError> {
        u64::decode_from(input).map(Self)
    }
}

impl Timestamp {
    /// The maximum time by which a remote timestamp may be ahead of the local clock, in milliseconds.
    ///
    /// Later timestamps are rejected. Otherwise a clock that is far ahead would win every conflict
    /// indefinitely.
    pub const MAX_SKEW_MS: u64 = 10_000;

    /// Returns the first timestamp of the given Unix millisecond.
    #[must_use]
    pub const fn from_millis(millis: u64) -> Self {
        Self(millis << 16)
    }

    /// Returns the first timestamp of the given Unix microsecond.
    ///
    /// ```
    /// use gramme_object::Timestamp;
    /// assert_eq!(Timestamp::from_micros(7_000), Timestamp::from_millis(7));
    /// assert_eq!(Timestamp::from_micros(7_999).millis(), 7);
    /// assert_eq!(Timestamp::from_micros(7_999).micros(), 7_999);
    /// assert!(Timestamp::from_micros(7_000).next() < Timestamp::from_micros(7_001));
    /// ```
    #[must_use]
    pub const fn from_micros(micros: u64) -> Self {
        Self(Self::from_millis(micros / 1_000).0 | ((micros % 1_000) << 6))
    }

    /// Returns the time in Unix microseconds, as [`Self::from_micros`] has received it.
    #[must_use]
    pub const fn micros(self) -> u64 {
        self.millis() * 1_000 + ((self.0 - Self::from_millis(self.millis()).0) >> 6)
    }

    /// Returns the physical time in Unix milliseconds.
    #[must_use]
    pub const fn millis(self) -> u64 {
        self.0 >> 16
    }

    /// Returns the immediately preceding hybrid logical clock timestamp.
    pub(crate) const fn prev(self) -> Self {
        Self(self.0.saturating_sub(1))
    }

    /// Returns the immediately following hybrid logical clock timestamp.
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }

    /// Returns `true` if the timestamp is so far ahead of `wall_millis` that the local clock should not
    /// advance to it.
    ///
    /// The threshold is half the maximum skew, so that other nodes do not reject subsequent local writes.
    #[must_use]
    pub const fn is_ahead(self, wall_millis: u64) -> bool {
        self.millis() > wall_millis.saturating_add(Self::MAX_SKEW_MS / 2)
    }

    /// Returns `true` if the timestamp is more than `MAX_SKEW_MS` ahead of `wall_millis` and cannot be
    /// trusted.
    #[must_use]
    pub const fn exceeds_max_skew(self, wall_millis: u64) -> bool {
        self.millis() > wall_millis.saturating_add(Self::MAX_SKEW_MS)
    }
}
