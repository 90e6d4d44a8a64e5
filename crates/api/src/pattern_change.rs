//! A change of `strict_keys` that is in progress.
//!
//! No data moves when the patterns change, so a name may change sides only while it has no key. A listing can verify that, but
//! misses a key that is written while it runs. All nodes therefore store the planned change first, and reject writes to the names
//! that it affects. The record is a lease, so that writes continue if the node that makes the change fails.

use gramme_object::Key;

use crate::properties::Scope;
use crate::strict_keys::{KeyPatterns, StrictKeys};

/// The reserved bucket type under which the latest [`PatternChange`] is stored. It has no buckets.
pub const PATTERN_CHANGE: &str = "strict-keys-change";

/// The effective patterns of each Redis database before and after a change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PatternChange {
    pub before: Vec<Option<KeyPatterns>>,
    pub after: Vec<Option<KeyPatterns>>,
    /// The end of the lease, as Unix time in milliseconds.
    pub until_ms: u64,
}

gramme_base::structs! {
    PatternChange { before: Vec<Option<KeyPatterns>>, after: Vec<Option<KeyPatterns>>, until_ms: u64; }
}

impl PatternChange {
    /// Returns `true` if the change could hide a write of `key` at a node that has the patterns `current`.
    ///
    /// A node that has the new patterns still rejects writes to the old side, whose requests may have started earlier.
    pub(crate) fn endangers(&self, key: &Key, current: &StrictKeys, now_ms: u64) -> bool {
        let database = StrictKeys::database(key.bucket()).filter(|_| now_ms < self.until_ms && key.is_crdt());
        let Some(database) = database else { return false };
        let [was_strict, will_be_strict] = [&self.before, &self.after].map(|databases| {
            databases
                .get(database)
                .and_then(Option::as_ref)
                .is_some_and(|patterns| patterns.matches(key.key()))
        });
        was_strict != will_be_strict && (key.is_strict() == was_strict || current.is_hidden(key))
    }
}

impl Scope {
    /// Returns the scope of the latest [`PatternChange`].
    #[must_use]
    pub fn pattern_change() -> Self {
        Self { bucket_type: PATTERN_CHANGE.to_owned(), bucket: None }
    }
}

#[cfg(test)]
mod tests {
    use gramme_base::Codec;
    use gramme_object::{REDIS_TYPE, STRICT_TYPE};

    use super::*;

    #[test]
    fn affected_names_are_writable_only_on_new_side_after_change() {
        let [before, after] = ["old both", "new both"].map(|text| {
            let mut all = StrictKeys::default();
            all.set(&Scope { bucket_type: REDIS_TYPE.to_owned(), bucket: None }, text.parse().ok());
            all
        });
        let change = PatternChange { before: before.effective(), after: after.effective(), until_ms: 10 };
        let rejected = |current, bucket_type: &str, now_ms| {
            let key = |name: &str| Key::new(bucket_type, "0", name).expect("valid parts");
            ["old", "new", "both", "neither"].map(|name| change.endangers(&key(name), current, now_ms))
        };
        for bucket_type in [REDIS_TYPE, STRICT_TYPE] {
            assert_eq!(rejected(&before, bucket_type, 9), [true, true, false, false]);
            assert_eq!(rejected(&before, bucket_type, 10), [false; 4]);
        }
        assert_eq!(rejected(&after, REDIS_TYPE, 9), [false, true, false, false]);
        assert_eq!(rejected(&after, STRICT_TYPE, 9), [true, false, false, false]);
        assert_eq!(rejected(&before, "default", 9), [false; 4]);
    }

    #[test]
    fn encoding_matches_golden() {
        let change = PatternChange { before: vec![None], after: vec!["a".parse().ok()], until_ms: 7 };
        assert_eq!(change.to_bytes()[..], b"\x01\0\0\0\0\x01\0\0\0\x01\x01\0\0\0a\x07\0\0\0\0\0\0\0\0"[..]);
    }
}
