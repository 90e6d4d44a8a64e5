//! From a key's bytes to its hash.

use core::fmt;

use siphasher::sip::SipHasher24;

/// The greatest depth: 65,536 partitions.
pub const MAX_DEPTH: u8 = 16;

/// How often the partitions of a cluster can be split.
pub const MAX_SPLITS: u8 = 6;

/// A key's place in the hash space: its SipHash-2-4 under the first half of the cluster's key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyHash(pub u64);

/// The hash function of one cluster. Its key is drawn when the cluster is founded and given to nodes and
/// native clients, so that nobody else can aim keys at one partition.
#[derive(Clone)]
pub struct Partitioner {
    placement_key: [u8; 32],
}

impl Partitioner {
    /// The keyspace under a cluster's placement key.
    #[must_use]
    pub const fn new(placement_key: [u8; 32]) -> Self {
        Self { placement_key }
    }

    /// The hash of `key`, an unambiguous encoding of bucket type, bucket and key.
    #[must_use]
    pub fn hash(&self, key: &[u8]) -> KeyHash {
        let half = core::array::from_fn(|at| self.placement_key[at]);
        KeyHash(SipHasher24::new_with_key(&half).hash(key))
    }

    /// The placement key itself, to hand to a node or native client.
    #[must_use]
    pub const fn placement_key(&self) -> &[u8; 32] {
        &self.placement_key
    }
}

impl fmt::Debug for Partitioner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Partitioner { .. }")
    }
}

/// A partition: all hashes that begin with the `depth` bits of `prefix`.
///
/// ```
/// use gramme_ring::{KeyHash, PartitionId};
/// let partition = PartitionId::from_hash(KeyHash(0xabcd << 48), 8);
/// assert_eq!((partition.prefix, partition.depth), (0xab, 8));
/// assert_eq!(partition.to_string(), "ab/8");
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PartitionId {
    /// The leading bits, right-aligned.
    pub prefix: u32,
    /// How many bits that is, at most [`MAX_DEPTH`].
    pub depth: u8,
}

impl PartitionId {
    /// The partition of depth `depth` that `hash` lies in.
    #[must_use]
    pub const fn from_hash(hash: KeyHash, depth: u8) -> Self {
        let prefix = if depth == 0 { 0 } else { (hash.0 >> (64 - depth)) as u32 };
        Self { prefix, depth }
    }

    /// Whether `hash` lies in it.
    #[must_use]
    pub fn contains(self, hash: KeyHash) -> bool {
        Self::from_hash(hash, self.depth) == self
    }

    /// The first and the last hash that lie in it.
    #[must_use]
    pub const fn range(self) -> (u64, u64) {
        if self.depth == 0 {
            return (0, u64::MAX);
        }
        let first = (self.prefix as u64) << (64 - self.depth);
        (first, first | u64::MAX >> self.depth)
    }

    /// The two partitions that a split makes of it.
    #[must_use]
    pub const fn split(self) -> [Self; 2] {
        let depth = self.depth + 1;
        [Self { prefix: self.prefix << 1, depth }, Self { prefix: self.prefix << 1 | 1, depth }]
    }

    /// The partition that it was a part of, this many splits ago.
    #[must_use]
    pub const fn ancestor(self, splits: u8) -> Self {
        Self { prefix: self.prefix >> splits, depth: self.depth.saturating_sub(splits) }
    }
}

impl fmt::Display for PartitionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}/{}", self.prefix, self.depth)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// All nodes and clients must place keys alike, for ever. The value is from the paper on SipHash (appendix A).
    #[test]
    fn key_hash_matches_siphash_test_vector() {
        let key: [u8; 15] = core::array::from_fn(|at| at as u8);
        let placement_key = core::array::from_fn(|at| at as u8);
        assert_eq!(Partitioner::new(placement_key).hash(&key), KeyHash(0xa129_ca61_49be_45e5));
    }
}
