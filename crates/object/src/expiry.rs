//! Values that expire.
//!
//! A timer on each replica would fight anti-entropy: a replica that has dropped a value looks outdated to one that has not,
//! gets the value back, and drops it again (riak#981). So the instant is part of the version, the same on every replica, and
//! from then on the value is deleted for readers, whether a replica has dropped it or not. Dropping it only saves space: the
//! version stays with its dot, as a tombstone, and is reclaimed like any other.
//!
//! The instant is fixed once, by the write's coordinator. A lifetime would begin anew with every copy.

use crate::limits::MAX_EXPIRY_MS;

/// When a write's value is to expire.
///
/// ```
/// use gramme_object::Expiry;
/// assert_eq!(Expiry::After(5_000).expires_at(0, 1_000_000), Some(1_005_000));
/// assert_eq!(Expiry::BucketDefault.expires_at(60, 1_000_000), Some(1_060_000));
/// assert_eq!(Expiry::BucketDefault.expires_at(0, 1_000_000), None);
/// assert_eq!(Expiry::Never.expires_at(60, 1_000_000), None);
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Expiry {
    /// As the bucket says.
    #[default]
    BucketDefault,
    /// Never, whatever the bucket says.
    Never,
    /// This many milliseconds after the write.
    After(u64),
    /// At this time, in milliseconds since 1970.
    At(u64),
}

gramme_base::enums! { Expiry { BucketDefault = 0, Never = 1, After(millis) = 2, At(millis) = 3 } }

impl Expiry {
    /// When a value expires that was written at `now`, in milliseconds since 1970, if it does. `ttl` is the lifetime in
    /// seconds that the bucket gives its values, 0 for ever. Never later than [`MAX_EXPIRY_MS`].
    #[must_use]
    pub fn expires_at(self, ttl: u32, now: u64) -> Option<u64> {
        let instant = match self {
            Self::BucketDefault if ttl == 0 => return None,
            Self::Never => return None,
            Self::BucketDefault => now.saturating_add(u64::from(ttl) * 1_000),
            Self::After(millis) => now.saturating_add(millis),
            Self::At(instant) => instant,
        };
        Some(instant.min(MAX_EXPIRY_MS))
    }
}
