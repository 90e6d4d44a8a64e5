//! The key directory: a built-in index that lets a listing read the names of one bucket, and no values.
//!
//! It has one row for each stored key that has versions, including deleted and expired ones:
//!
//! ```text
//! row   = bucket type and bucket, as in the key | big-endian u64 hash | name
//! value = 0 no expiry | 1 no value | 2 unknown | the expiry in Unix milliseconds
//! ```
//!
//! Only a write that creates a key, or changes its [`Lifetime`], therefore writes a row.

use bytes::Bytes;
use gramme_api::{HashedKey, ring_slice};
use gramme_base::debug_panic;
use gramme_index::bucket_id;
use gramme_object::{Key, Lifetime, Object, limits};
use gramme_ring::KeyHash;
use gramme_step::{BatchOp, IndexEntry, IndexRow};
use gramme_wire::peer::IndexSize;

use super::ShardIndexes;

const UNLIMITED: u64 = 0;
const ENDED: u64 = 1;
const UNKNOWN: u64 = 2;

/// This node's build of the key directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Directory {
    /// The random number under which the rows are stored. See [`Build::number`](super::Build::number).
    pub number: u64,
    /// Whether the rows of all ring slices are written.
    pub is_ready: bool,
}

impl Directory {
    /// Returns the entry of a key whose state is `object`, or `None` if it has no versions.
    #[must_use]
    pub fn entry(self, hash: KeyHash, key: &Key, object: &Object) -> Option<IndexEntry> {
        Some(IndexEntry { value: value_of(key, object)?, row: self.bucket(key).row(hash.0, key.key()) })
    }

    /// Returns the part of the directory for the bucket of `key`.
    pub(crate) const fn bucket(self, key: &Key) -> BucketRows<'_> {
        BucketRows { build: self.number, key }
    }
}

/// The rows of one bucket.
#[derive(Clone, Copy)]
pub(crate) struct BucketRows<'a> {
    build: u64,
    /// Any key of the bucket.
    key: &'a Key,
}

impl BucketRows<'_> {
    fn row(self, hash: u64, name: &[u8]) -> IndexRow {
        let row = [bucket_id(self.key), &hash.to_be_bytes(), name].concat();
        IndexRow { build: self.build, row: Bytes::from(row) }
    }

    /// Returns the least possible row with `hash` that follows the key `after`.
    pub(crate) fn start(self, hash: u64, after: Option<&Key>) -> IndexRow {
        match after {
            Some(after) if bucket_id(after) == bucket_id(self.key) => {
                self.row(hash, &[after.key(), &[0]].concat())
            }
            Some(after) if after > self.key => self.end(hash),
            Some(_) | None => self.row(hash, &[]),
        }
    }

    /// Returns a bound that follows the rows with `hash`, and precedes all later ones.
    pub(crate) fn end(self, hash: u64) -> IndexRow {
        match hash.checked_add(1) {
            Some(next) => self.row(next, &[]),
            None => self.row(hash, &[u8::MAX; limits::MAX_NAME_BYTES + 1]),
        }
    }

    /// Returns the hash and the key of a row of this bucket, or `None` if it is malformed.
    pub(crate) fn parse(self, row: &IndexRow) -> Option<(KeyHash, Key)> {
        let bucket = bucket_id(self.key);
        let (hash, name) = row.row.strip_prefix(bucket)?.split_first_chunk()?;
        Some((KeyHash(u64::from_be_bytes(*hash)), Key::from_bytes([bucket, name].concat().into()).ok()?))
    }
}

fn value_of(key: &Key, object: &Object) -> Option<u64> {
    (!object.versions().is_empty()).then(|| match object.lifetime(key) {
        Lifetime::Unlimited => UNLIMITED,
        Lifetime::Ended | Lifetime::Until(..=UNKNOWN) => ENDED,
        Lifetime::Unknown => UNKNOWN,
        Lifetime::Until(end) => end,
    })
}

/// Returns the lifetime of the key that has `entry`.
pub(crate) const fn lifetime_of(entry: &IndexEntry) -> Lifetime {
    match entry.value {
        UNLIMITED => Lifetime::Unlimited,
        ENDED => Lifetime::Ended,
        UNKNOWN => Lifetime::Unknown,
        end => Lifetime::Until(end),
    }
}

/// Returns `true` if `row` may be that of `key`. Only the hash is not compared.
pub(super) fn is_row_of(row: &IndexRow, key: &Key) -> bool {
    row.row.strip_prefix(bucket_id(key)).and_then(|rest| rest.get(size_of::<u64>()..)) == Some(key.key())
}

/// Returns the size of the row of `key`.
pub(super) fn size_of_row(key: &Key) -> IndexSize {
    IndexSize { rows: 1, bytes: (key.as_bytes().len() + size_of::<u64>()) as u64, skipped: 0 }
}

impl ShardIndexes {
    /// Adds the change of a key's row in the directory to `changes`, if there is one.
    pub(super) fn update_directory(
        &mut self,
        hashed_key: &HashedKey,
        (old, new): (&Object, &Object),
        is_being_read: bool,
        changes: &mut Vec<BatchOp>,
    ) {
        let Some(directory) = self.directory else { return };
        let [old, new] = [old, new].map(|object| value_of(&hashed_key.key, object));
        // The pass skips a key that changes while it is being read, so its row may not exist yet.
        if old == new && (directory.is_ready || !is_being_read) {
            return;
        }
        let row = directory.bucket(&hashed_key.key).row(hashed_key.hash.0, hashed_key.key.key());
        changes.push(match new {
            Some(value) => BatchOp::IndexRow(IndexEntry { row, value }),
            None => BatchOp::IndexRowRemoved(row),
        });
        if old.is_some() == new.is_some() {
            return;
        }
        let Some(slice) = self.slices.get_mut(&ring_slice(hashed_key.hash)) else {
            return debug_panic!("the key belongs to another shard");
        };
        let [old, new] =
            [old, new].map(|value| value.map(|_| size_of_row(&hashed_key.key)).unwrap_or_default());
        slice.adjust_size(directory.number, hashed_key, new, old);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_format_is_stable() {
        let key = Key::new("redis", "0", "name").unwrap();
        let bucket = Directory { number: 7, is_ready: true }.bucket(&key);
        let row = bucket.row(0x0102, key.key());
        assert_eq!(row.row, &b"\x05redis\x01\x000\0\0\0\0\0\0\x01\x02name"[..]);
        assert_eq!(bucket.parse(&row), Some((KeyHash(0x0102), key.clone())));
        let lifetimes = [0, 1, 2, 3].map(|value| lifetime_of(&IndexEntry { row: row.clone(), value }));
        assert_eq!(lifetimes, [Lifetime::Unlimited, Lifetime::Ended, Lifetime::Unknown, Lifetime::Until(3)]);
    }
}
