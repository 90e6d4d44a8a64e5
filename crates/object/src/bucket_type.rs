//! The bucket types, and the rules for names that do not state one.
//!
//! The names `0` to `15` are Redis databases, but they are also valid bucket names in every other type. A person who types
//! `0/session` means the database. A program may have derived such a name from an ID, and must not lose its siblings for
//! sixteen of the IDs, so it has to state the type.

use std::fmt;

use crate::key::{DEFAULT_TYPE, GROUPED_TYPE, KeyError, REDIS_TYPE, STRICT_TYPE};

/// The names of the buckets of type `redis` that back the 16 Redis databases.
pub const REDIS_DATABASES: [&str; 16] =
    ["0", "1", "2", "3", "4", "5", "6", "7", "8", "9", "10", "11", "12", "13", "14", "15"];

/// The type of a bucket, which determines its data model. Buckets of different types are unrelated, even if they have the same
/// name.
///
/// ```
/// assert_eq!(gramme_object::BucketType::Lww.name(), "lww");
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum BucketType {
    /// Keeps concurrent writes as siblings.
    Default,
    /// Keeps the last of concurrent writes.
    Lww,
    /// Holds strings, counters, hashes, sets and sorted sets, which merge concurrent writes. The buckets `0` to `15` are the
    /// Redis databases.
    Redis,
    /// Stores the keys that share the prefix before their first `/` together and in order.
    Grouped,
    /// Holds the same data types as `Redis`, with linearizable operations.
    Strict,
}

impl BucketType {
    /// All bucket types.
    pub const ALL: &[Self] = &[Self::Default, Self::Lww, Self::Redis, Self::Grouped, Self::Strict];

    /// Returns the name of the type in URLs and on the command line.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Default => DEFAULT_TYPE,
            Self::Lww => "lww",
            Self::Redis => REDIS_TYPE,
            Self::Grouped => GROUPED_TYPE,
            Self::Strict => STRICT_TYPE,
        }
    }

    /// Returns the type of a bucket that a person has named without a type.
    #[doc(hidden)]
    #[must_use]
    pub fn implied_by(bucket: &[u8]) -> Self {
        if is_database(bucket) { Self::Redis } else { Self::Default }
    }

    /// Returns the type of a bucket that a program has named without a type.
    ///
    /// # Errors
    /// Fails if the name is that of a Redis database.
    #[doc(hidden)]
    pub fn default_for(bucket: &[u8]) -> Result<Self, KeyError> {
        if is_database(bucket) { Err(KeyError::AmbiguousBucket) } else { Ok(Self::Default) }
    }

    /// Returns `true` if this type selects the keys of `bucket` in `stored_type`. A Redis database includes its strict keys.
    #[doc(hidden)]
    #[must_use]
    pub fn includes(self, stored_type: &str, bucket: &[u8]) -> bool {
        stored_type == self.name() || self == Self::Redis && stored_type == STRICT_TYPE && is_database(bucket)
    }
}

impl fmt::Display for BucketType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

fn is_database(bucket: &[u8]) -> bool {
    REDIS_DATABASES.iter().any(|name| name.as_bytes() == bucket)
}
