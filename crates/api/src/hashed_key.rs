//! Hashed keys, and the mapping of hashes to shards and Merkle leaves.
//!
//! A key's hash and partition are computed once when the key arrives, and are passed along with the key.

use std::cmp::Ordering;
use std::hash::{Hash, Hasher};

use gramme_base::planted;
use gramme_merkle::Digest;
use gramme_object::{Key, Object, clock_bytes};
use gramme_ring::change::MAX_SPLITS;
use gramme_ring::{KeyHash, Layout, NodeId, PartitionId};

/// The storage namespace of an object: regular data, or hints for another node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Namespace {
    /// The storage namespace for the node's own data, as opposed to hints for other nodes.
    #[default]
    Data,
    /// The storage namespace for hinted writes that are to be delivered to the given node.
    Hints(NodeId),
}

/// A key with its hash, its partition and its storage namespace.
#[derive(Clone, Debug)]
pub struct HashedKey {
    pub namespace: Namespace,
    pub partition: PartitionId,
    pub hash: KeyHash,
    pub key: Key,
}

impl HashedKey {
    /// Returns the index of the key's leaf in the partition's Merkle tree of 2^`bits` leaves.
    pub fn leaf(&self, bits: u8) -> u32 {
        gramme_merkle::leaf_of(self.hash.0 << self.partition.depth, bits)
    }

    /// Returns the sort key, which keeps the rows of a partition contiguous and in hash order.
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
        // `hash` already covers the whole key, unless the key is in a key group. Equality resolves
        // collisions.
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

/// The inclusive upper bound of a page of rows in a scan.
///
/// A hash alone is not enough, because all keys of a key group have the same hash.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScanBound {
    pub hash: u64,
    /// The last key that the scan includes among the keys with the bound's hash. `None` includes all keys
    /// with this hash.
    pub key: Option<Key>,
}

impl ScanBound {
    /// Creates an upper bound for a scan that includes all keys with `hash`.
    pub const fn end_of(hash: u64) -> Self {
        Self { hash, key: None }
    }

    /// Creates an upper bound for a scan whose last included key is `hashed_key`.
    pub fn at(hashed_key: &HashedKey) -> Self {
        Self { hash: hashed_key.hash.0, key: (!planted!(EndPageAtHash)).then(|| hashed_key.key.clone()) }
    }

    /// Returns `true` if `hashed_key` sorts at or before this upper bound of a scan page.
    pub fn covers(&self, hashed_key: &HashedKey) -> bool {
        (hashed_key.hash.0, false, Some(&hashed_key.key)) <= self.order()
    }

    /// Returns the first hash of the next scan page and the key after which it begins, or `None` if the scan
    /// is complete.
    ///
    /// Returns `None` if no range remains up to and including the hash `last`.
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

/// The maximum number of shards per node.
///
/// This is also the number of ring slices for which hints are summarized, because the number of shards can
/// change at each restart.
pub const MAX_SHARDS: u8 = 16;

/// Returns the index of the ring slice (one sixteenth of the ring) that contains `hash`.
#[must_use]
pub const fn ring_slice(hash: KeyHash) -> u8 {
    (hash.0 >> 60) as u8
}

/// Returns the index of the shard that holds `partition` on a node with 2^`bits` shards.
///
/// Splitting partitions does not change the result. A nonexistent partition, as in a malformed message, also
/// maps to a valid shard.
pub fn shard_of(partition: PartitionId, bits: u8) -> usize {
    let extra_bits = partition.depth.saturating_sub(bits);
    let shard = partition.prefix.checked_shr(extra_bits.into()).unwrap_or(0);
    shard as usize % (1 << bits)
}

/// Returns `true` if `partition` lies within `range`, a range of the ring given as a hash prefix.
pub fn is_within(partition: PartitionId, range: PartitionId) -> bool {
    let extra_bits = partition.depth.checked_sub(range.depth);
    extra_bits.is_some_and(|extra_bits| partition.prefix.checked_shr(extra_bits.into()) == Some(range.prefix))
}

/// The number of hash bits after the partition prefix that select a Merkle leaf, giving 64 leaves per
/// partition.
///
/// Each partition split uses up one bit. A split does not change a leaf, which remains identified by the
/// partition in which it was created.
pub const LEAF_BITS: u8 = 6;
const _: () = assert!(LEAF_BITS >= MAX_SPLITS, "a partition has at least one leaf");

/// Returns the number of hash bits that select a Merkle leaf within a partition of `layout`.
pub const fn leaf_bits(layout: &Layout) -> u8 {
    LEAF_BITS - layout.splits()
}

/// Returns the ancestor of `partition` before any split, and the index of `partition`'s first Merkle leaf in
/// that ancestor.
///
/// `partition` itself has 2^`leaf_bits` leaves.
pub const fn origin_partition(partition: PartitionId, leaf_bits: u8) -> (PartitionId, u32) {
    let splits = LEAF_BITS - leaf_bits;
    (partition.ancestor(splits), (partition.prefix & ((1 << splits) - 1)) << leaf_bits)
}

/// Returns the first and last hash of a Merkle leaf in a partition with 2^`bits` leaves.
#[must_use]
pub fn leaf_range(partition: PartitionId, bits: u8, leaf: u32) -> (u64, u64) {
    let depth = partition.depth + bits;
    PartitionId { prefix: partition.prefix << bits | leaf, depth }.range()
}

/// Returns the digest that a key contributes to its Merkle leaf, or `Digest::EMPTY` if the key has no
/// versions.
#[must_use]
pub fn digest_of(key: &Key, object: &Object) -> Digest {
    if object.versions().is_empty() {
        // A replica that never had the superseded versions does not need them.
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
