//! Hybrid logical time.

use bytes::Bytes;
use gramme_base::{Codec, DecodeError};

/// When a version was written, as its coordinator saw it: milliseconds since 1970 in the upper 48 bits, and a
/// counter below that orders what one clock could not (Kulkarni and others, 2014).
///
/// Stamps decide nothing about causality. Last-write-wins buckets read the greatest among *concurrent*
/// siblings, and HTTP shows it as `Last-Modified`.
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
    /// How far ahead of our clock another's stamp may be before it is refused, in milliseconds. A clock that
    /// runs away would otherwise win every conflict for ever.
    pub const MAX_SKEW_MS: u64 = 10_000;

    /// The first stamp of a millisecond.
    #[must_use]
    pub const fn from_millis(millis: u64) -> Self {
        Self(millis << 16)
    }

    /// Its milliseconds since 1970.
    #[must_use]
    pub const fn millis(self) -> u64 {
        self.0 >> 16
    }

    /// The last stamp before it.
    pub(crate) const fn prev(self) -> Self {
        Self(self.0.saturating_sub(1))
    }

    /// A stamp after `self`, at `wall_millis` if that is later: never goes back, whatever the clock does.
    ///
    /// ```
    /// use gramme_object::Timestamp;
    /// let first = Timestamp::from_millis(1_000);
    /// assert!(first.next(900) > first && first.next(900).millis() == 1_000);
    /// assert_eq!(first.next(2_000), Timestamp::from_millis(2_000));
    /// ```
    #[must_use]
    pub const fn next(self, wall_millis: u64) -> Self {
        let wall = Self::from_millis(wall_millis);
        if wall.0 > self.0 { wall } else { Self(self.0.saturating_add(1)) }
    }

    /// Whether it is so far ahead of `wall_millis` that our own stamps should not follow it. Half of what is
    /// refused, so that what we write after it is not refused elsewhere.
    #[must_use]
    pub const fn is_ahead(self, wall_millis: u64) -> bool {
        self.millis() > wall_millis.saturating_add(Self::MAX_SKEW_MS / 2)
    }

    /// Whether it is too far ahead of `wall_millis` to be believed.
    #[must_use]
    pub const fn exceeds_max_skew(self, wall_millis: u64) -> bool {
        self.millis() > wall_millis.saturating_add(Self::MAX_SKEW_MS)
    }
}
