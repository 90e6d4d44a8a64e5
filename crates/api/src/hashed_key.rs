//! A key's place: its hash and partition, computed once when the key arrives, and passed on from there.

use std::cmp::Ordering;
use std::hash::{Hash, Hasher};

use gramme_base::planted;
use gramme_merkle::Digest;
use gramme_object::{Key, Object, clock_bytes};
use gramme_ring::change::MAX_SPLITS;
use gramme_ring::{KeyHash, Layout, NodeId, PartitionId};

/// What an object is stored as.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Namespace {
    /// The node's own data.
    #[default]
    Data,
    /// A hint for this node.
    Hints(NodeId),
}

/// A key, its hash, and the partition that the hash lies in.
#[derive(Clone, Debug)]
pub struct HashedKey {
    pub namespace: Namespace,
    pub partition: PartitionId,
    pub hash: KeyHash,
    pub key: Key,
}

impl HashedKey {
    /// The number of the key's leaf in the partition's hash tree of 2^`bits` leaves.
    pub fn leaf(&self, bits: u8) -> u32 {
        gramme_merkle::leaf_of(self.hash.0 << self.partition.depth, bits)
    }

    /// The sort key of places. It keeps the rows of a partition together, in the order of their hashes.
    fn sort_key(&self) -> (Namespace, KeyHash, &Key) {
        (self.namespace, self.hash, &self.key)
    }
}

impl PartialEq for HashedKey {
    fn eq(&self, other: &Self) -> bool {
        self.sort_key() == other.sort_key()
    }
}

impl Eq for HashedKey {}

impl Hash for HashedKey {
    fn hash<H: Hasher>(&self, state: &mut H) {
        // `hash` is a hash of the key already, unless that is of a group. Collisions are left to equality.
        state.write_u64(self.hash.0);
        if self.key.group().is_some() {
            state.write(self.key.key());
        }
    }
}

impl PartialOrd for HashedKey {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for HashedKey {
    fn cmp(&self, other: &Self) -> Ordering {
        self.sort_key().cmp(&other.sort_key())
    }
}

/// The end of a page of rows. A hash alone cannot say it, since all keys of a group have the same.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScanBound {
    pub hash: u64,
    /// The last key of that hash. `None` for all of them.
    pub key: Option<Key>,
}

impl ScanBound {
    /// The end of all keys of a hash.
    pub const fn end_of(hash: u64) -> Self {
        Self { hash, key: None }
    }

    pub fn at(hashed_key: &HashedKey) -> Self {
        Self {
            hash: hashed_key.hash.0,
            key: Some(hashed_key.key.clone()).filter(|_| !planted!(EndPageAtHash)),
        }
    }

    /// Whether a row lies before it, or is the last one.
    pub fn covers(&self, hashed_key: &HashedKey) -> bool {
        (hashed_key.hash.0, false, Some(&hashed_key.key)) <= self.order()
    }

    /// The first hash of the next page, and the key after which that begins. `None` if nothing is left up to the hash `last`.
    #[must_use]
    pub fn next(self, last: u64) -> Option<(u64, Option<Key>)> {
        let first = self.hash.checked_add(self.key.is_none().into()).filter(|first| *first <= last)?;
        Some((first, self.key))
    }

    const fn order(&self) -> (u64, bool, Option<&Key>) {
        (self.hash, self.key.is_none(), self.key.as_ref())
    }
}

impl PartialOrd for ScanBound {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for ScanBound {
    fn cmp(&self, other: &Self) -> Ordering {
        self.order().cmp(&other.order())
    }
}

/// The most lanes that a node can have, and the number of parts of the ring for which hints are summed up: a node may have another
/// number of lanes at each start.
pub const MAX_SHARDS: u8 = 16;

/// The sixteenth of the ring that a hash lies in.
#[must_use]
pub const fn ring_slice(hash: KeyHash) -> u8 {
    (hash.0 >> 60) as u8
}

/// The lane of a partition, if 2^`bits` lanes share the ring. No split of partitions changes it. One that does not exist, as in a
/// faulty message, has some lane, too.
pub fn shard_of(partition: PartitionId, bits: u8) -> usize {
    let extra_bits = partition.depth.saturating_sub(bits);
    let shard = partition.prefix.checked_shr(extra_bits.into()).unwrap_or(0);
    shard as usize % (1 << bits)
}

/// Whether a partition lies in a part of the ring that is named like a partition.
pub fn is_within(partition: PartitionId, range: PartitionId) -> bool {
    let extra_bits = partition.depth.checked_sub(range.depth);
    extra_bits.is_some_and(|extra_bits| partition.prefix.checked_shr(extra_bits.into()) == Some(range.prefix))
}

/// How many bits of the hash, after those of the partition, name a leaf of its hash tree: 64 leaves a partition. Each split
/// of the partitions takes one bit. A leaf does not change by that, and is still named by the partition that it was made in.
pub const LEAF_BITS: u8 = 6;
const _: () = assert!(LEAF_BITS >= MAX_SPLITS, "a partition has at least one leaf");

/// How many bits name a leaf below a partition of this layout.
pub const fn leaf_bits(layout: &Layout) -> u8 {
    LEAF_BITS - layout.splits()
}

/// The partition in which the leaves of `partition` were made, and the number that the first of them has there. `partition`
/// itself has 2^`leaf_bits` leaves.
pub const fn origin_partition(partition: PartitionId, leaf_bits: u8) -> (PartitionId, u32) {
    let splits = LEAF_BITS - leaf_bits;
    (partition.ancestor(splits), (partition.prefix & ((1 << splits) - 1)) << leaf_bits)
}

/// The first and the last hash of a leaf, in a partition of 2^`bits` leaves.
#[must_use]
pub fn leaf_range(partition: PartitionId, bits: u8, leaf: u32) -> (u64, u64) {
    let depth = partition.depth + bits;
    PartitionId { prefix: partition.prefix << bits | leaf, depth }.range()
}

/// A key's digest in its leaf, or `EMPTY` if it has no version.
#[must_use]
pub fn digest_of(key: &Key, object: &Object) -> Digest {
    if object.versions().is_empty() {
        // A node that never had the replaced versions does not need them.
        return Digest::EMPTY;
    }
    Digest::new(key.as_bytes(), &clock_bytes(object))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leaves_of_all_partitions_cover_ring() {
        for (depth, bits) in [(0, 6), (1, 6), (4, 0), (4, 6), (10, 3)] {
            let mut next = 0;
            for prefix in 0..1_u32 << depth {
                for leaf in 0..1 << bits {
                    let (first, last) = leaf_range(PartitionId { prefix, depth }, bits, leaf);
                    assert_eq!(first, next, "{depth} {prefix} {leaf}");
                    assert_eq!(gramme_merkle::leaf_of(first << depth, bits), leaf);
                    next = last.wrapping_add(1);
                }
            }
            assert_eq!(next, 0, "{depth}");
        }
    }
}
