//! The property `strict_keys`, which selects the keys of a Redis database that are linearizable.
//!
//! A name that matches a pattern refers to the key in the bucket of the same name in the type `strict`. Only the
//! keys of databases need the patterns, so they are not part of the `BucketProperties` that every request copies.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use bytes::Bytes;
use gramme_base::{Codec, DecodeError};
pub use gramme_object::REDIS_DATABASES;
use gramme_object::{Key, REDIS_TYPE, STRICT_TYPE, limits};
use gramme_resp::{Pattern, PatternTooLong};

use crate::pattern_change::PatternChange;
use crate::properties::Scope;

/// The name of the property that holds a Redis database's [`KeyPatterns`].
pub const STRICT_KEYS: &str = "strict_keys";

const MAX_PATTERNS: usize = 32;
/// The maximum total length of the patterns. Matching takes at most this many steps for each byte of a name.
const MAX_PATTERN_BYTES: usize = 256;

/// A list of glob patterns, written with spaces between them.
///
/// ```
/// let patterns: gramme_api::KeyPatterns = "lock:* *_LOCK".parse()?;
/// assert!(patterns.matches(b"session_LOCK") && !patterns.matches(b"session"));
/// # Ok::<(), String>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyPatterns(Arc<[Pattern]>);

impl KeyPatterns {
    /// Returns `true` if `name` is short enough for a key, and any pattern matches all of it.
    #[must_use]
    pub fn matches(&self, name: &[u8]) -> bool {
        name.len() <= limits::MAX_NAME_BYTES && self.0.iter().any(|pattern| pattern.matches(name))
    }
}

impl FromStr for KeyPatterns {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let words = || text.split_ascii_whitespace();
        if words().count() > MAX_PATTERNS || words().map(str::len).sum::<usize>() > MAX_PATTERN_BYTES {
            return Err(format!(
                "expected at most {MAX_PATTERNS} patterns with at most {MAX_PATTERN_BYTES} bytes in total"
            ));
        }
        let patterns = words().map(|word| Pattern::new(Bytes::copy_from_slice(word.as_bytes())));
        patterns
            .collect::<Result<Arc<[Pattern]>, PatternTooLong>>()
            .map(Self)
            .map_err(|error| error.to_string())
    }
}

impl fmt::Display for KeyPatterns {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let words: Vec<_> =
            self.0.iter().map(|pattern| String::from_utf8_lossy(pattern.as_bytes())).collect();
        f.write_str(&words.join(" "))
    }
}

impl Codec for KeyPatterns {
    const MIN_SIZE: usize = <String as Codec>::MIN_SIZE;

    fn encode_to(&self, out: &mut Vec<u8>) {
        self.to_string().encode_to(out);
    }

    fn decode_from(input: &mut Bytes) -> Result<Self, DecodeError> {
        String::decode_from(input)?.parse().map_err(|_| DecodeError::Malformed)
    }
}

/// The `strict_keys` properties of the type `redis` and of all Redis databases.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StrictKeys {
    /// The patterns of the databases that have no override.
    inherited: Option<KeyPatterns>,
    overrides: [Option<KeyPatterns>; REDIS_DATABASES.len()],
    /// The change that was announced last. It may have ended.
    pub change: Option<PatternChange>,
}

impl StrictKeys {
    /// Returns the number of the Redis database that is stored in `bucket`, if any.
    #[must_use]
    pub fn database(bucket: &[u8]) -> Option<usize> {
        REDIS_DATABASES.iter().position(|name| name.as_bytes() == bucket)
    }

    /// Returns `true` if `scope` can have the property, that is, it is the type `redis` or one of its databases.
    #[must_use]
    pub fn applies_to(scope: &Scope) -> bool {
        scope.bucket_type == REDIS_TYPE
            && scope.bucket.as_ref().is_none_or(|bucket| Self::database(bucket).is_some())
    }

    /// Sets or removes the patterns of `scope`. Does nothing if it cannot have the property.
    pub fn set(&mut self, scope: &Scope, patterns: Option<KeyPatterns>) {
        if Self::applies_to(scope) {
            match scope.bucket.as_deref().and_then(Self::database) {
                Some(database) => self.overrides[database] = patterns,
                None => self.inherited = patterns,
            }
        }
    }

    /// Returns the effective patterns of the database with the given number, or `None` if it has none.
    #[must_use]
    pub fn of_database(&self, database: usize) -> Option<&KeyPatterns> {
        let patterns = self.overrides.get(database)?.as_ref().or(self.inherited.as_ref());
        patterns.filter(|patterns| !patterns.0.is_empty())
    }

    /// Returns the effective patterns of all databases, by number.
    #[must_use]
    pub fn effective(&self) -> Vec<Option<KeyPatterns>> {
        (0..REDIS_DATABASES.len()).map(|database| self.of_database(database).cloned()).collect()
    }

    /// Returns `true` if a change of the patterns could hide a write of `key` at the Unix time `now_ms`.
    #[must_use]
    pub fn is_changing(&self, key: &Key, now_ms: u64) -> bool {
        self.change.as_ref().is_some_and(|change| change.endangers(key, self, now_ms))
    }

    /// Returns the effective patterns of a bucket of type `redis`, or `None` if it has none.
    #[must_use]
    pub fn of_bucket(&self, bucket: &[u8]) -> Option<&KeyPatterns> {
        self.of_database(Self::database(bucket)?)
    }

    /// Returns the patterns of the type `redis`, if they are set.
    #[must_use]
    pub const fn of_type(&self) -> Option<&KeyPatterns> {
        self.inherited.as_ref()
    }

    /// Returns `true` if `key` is in a database, but its name refers to the key of the other bucket type.
    #[must_use]
    pub fn is_hidden(&self, key: &Key) -> bool {
        key.is_crdt()
            && Self::database(key.bucket())
                .is_some_and(|database| self.bucket_type(database, key.key()) != key.bucket_type())
    }

    /// Returns the bucket type that stores the key `name` of the database with the given number.
    #[must_use]
    pub fn bucket_type(&self, database: usize, name: &[u8]) -> &'static str {
        let is_strict = self.of_database(database).is_some_and(|patterns| patterns.matches(name));
        if is_strict { STRICT_TYPE } else { REDIS_TYPE }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_are_bounded_and_round_trip() {
        let patterns: KeyPatterns = " lock:*\t*_LOCK ".parse().expect("valid");
        assert_eq!(patterns.to_string(), "lock:* *_LOCK");
        assert_eq!(KeyPatterns::decode_exact(patterns.to_bytes()), Ok(patterns));
        assert!("a ".repeat(MAX_PATTERNS).parse::<KeyPatterns>().is_ok());
        assert!("a ".repeat(MAX_PATTERNS + 1).parse::<KeyPatterns>().is_err());
        assert!(format!("{} a", "a".repeat(MAX_PATTERN_BYTES)).parse::<KeyPatterns>().is_err());
    }

    #[test]
    fn only_databases_inherit_patterns() {
        let scope = |bucket: Option<&'static str>| Scope {
            bucket_type: REDIS_TYPE.to_owned(),
            bucket: bucket.map(Bytes::from),
        };
        let mut all = StrictKeys::default();
        for (bucket, text) in [(None, "a*"), (Some("1"), "b*"), (Some("2"), ""), (Some("scripts"), "*")] {
            all.set(&scope(bucket), text.parse().ok());
        }
        let types = |name: &[u8]| [0, 1, 2].map(|database| all.bucket_type(database, name));
        assert_eq!(types(b"a"), [STRICT_TYPE, REDIS_TYPE, REDIS_TYPE]);
        assert_eq!(types(b"b"), [REDIS_TYPE, STRICT_TYPE, REDIS_TYPE]);
        assert_eq!((all.of_bucket(b"scripts"), all.of_bucket(b"2")), (None, None));
    }
}
