//! Expiry times (TTLs) for values.
//!
//! A timer on each replica would conflict with anti-entropy: a replica that has dropped a value appears stale
//! to one that has not, receives the value again, and drops it again (riak#981). Instead, the expiry time is
//! part of the version and is identical on every replica. From that time on, readers treat the value as
//! deleted, whether or not a replica has dropped it. Dropping the value only saves space: the version remains
//! with its dot as a tombstone, and is garbage-collected like any other.
//!
//! The write's coordinator fixes the absolute expiry time once. A relative TTL would restart whenever the
//! value is replicated.

use crate::limits::MAX_EXPIRY_MS;

/// The expiry setting of a write.
///
/// ```
/// use gramme_object::Expiry;
/// assert_eq!(Expiry::After(5_000).expires_at(0, 1_000_000), Some(1_005_000));
/// assert_eq!(Expiry::BucketDefault.expires_at(60, 1_000_000), Some(1_060_000));
/// assert_eq!(Expiry::BucketDefault.expires_at(0, 1_000_000), None);
/// assert_eq!(Expiry::Never.expires_at(60, 1_000_000), None);
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Expiry {
    /// Uses the bucket's default TTL.
    #[default]
    BucketDefault,
    /// Never expires, regardless of the bucket's default TTL.
    Never,
    /// Expires the given number of milliseconds after the write.
    After(u64),
    /// Expires at the given time, in Unix milliseconds.
    At(u64),
}

gramme_base::enums! { Expiry { BucketDefault = 0, Never = 1, After(millis) = 2, At(millis) = 3 } }

impl Expiry {
    /// Returns the expiry time of a value written at `now`, or `None` if it never expires.
    ///
    /// Times are in Unix milliseconds, and the result is capped at [`MAX_EXPIRY_MS`]. `ttl` is the bucket's
    /// default TTL in seconds, where 0 means no expiry.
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
