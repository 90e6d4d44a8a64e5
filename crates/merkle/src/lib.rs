#![doc = include_str!("../README.md")]
#![no_std]
#![forbid(unsafe_code)]

extern crate alloc;

mod diff;

use alloc::vec;
use alloc::vec::Vec;

pub use diff::{DiffError, DiffRequest, DiffResponse, TreeDiff};
use smallvec::SmallVec;

/// The maximum number of hash bits used to select a leaf, which is the maximum depth of a tree.
pub const MAX_BITS: u8 = 24;

/// A 128-bit hash of a key and its version clock, which the key contributes to its leaf's sum.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
#[doc(hidden)]
pub struct Digest(pub u128);

impl Digest {
    /// The Merkle digest of a key without versions, which affects neither the digest sum nor the key count of
    /// its leaf.
    ///
    /// Replicas compare equal whether or not they have already garbage-collected such a key.
    pub const EMPTY: Self = Self(0);

    /// Computes the Merkle digest of `key` together with the versions that `clock` encodes.
    #[must_use]
    pub fn new(key: &[u8], clock: &[u8]) -> Self {
        // Hashing one buffer is faster than incremental hashing.
        let mut row = SmallVec::<u8, 256>::with_capacity(8 + key.len() + clock.len());
        row.extend_from_slice_copy(&(key.len() as u64).to_le_bytes());
        row.extend_from_slice_copy(key);
        row.extend_from_slice_copy(clock);
        let mut first = [0; 16];
        first.copy_from_slice(&blake3::hash(&row).as_bytes()[..16]);
        Self(u128::from_le_bytes(first))
    }
}

/// A Merkle leaf, which summarizes a hash range by its key count and the sum of the keys' digests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Leaf {
    /// The number of keys in the leaf.
    pub count: u64,
    /// The sum of the digests of all keys in a Merkle leaf, modulo 2^128.
    pub sum: u128,
}

impl Leaf {
    /// Replaces a key's digest `old` with `new` in this Merkle leaf. Both `None` and [`Digest::EMPTY`] mean
    /// that the key is absent.
    #[doc(hidden)]
    pub fn replace(&mut self, old: Option<Digest>, new: Option<Digest>) {
        if let Some(old) = old.filter(|old| *old != Digest::EMPTY) {
            self.count = self.count.wrapping_sub(1);
            self.sum = self.sum.wrapping_sub(old.0);
        }
        if let Some(new) = new.filter(|new| *new != Digest::EMPTY) {
            self.count = self.count.wrapping_add(1);
            self.sum = self.sum.wrapping_add(new.0);
        }
    }

    /// Adds the key count and digest sum of another Merkle leaf to this one.
    #[doc(hidden)]
    pub const fn add(&mut self, other: Self) {
        self.count = self.count.wrapping_add(other.count);
        self.sum = self.sum.wrapping_add(other.sum);
    }

    /// Encodes a Merkle leaf as its key count and digest sum in little-endian order.
    #[must_use]
    pub fn to_bytes(self) -> [u8; 24] {
        let mut bytes = [0; 24];
        bytes[..8].copy_from_slice(&self.count.to_le_bytes());
        bytes[8..].copy_from_slice(&self.sum.to_le_bytes());
        bytes
    }

    /// Decodes a Merkle leaf from its key count and digest sum. Returns `None` if `bytes` is not 24 bytes
    /// long.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (count, sum) = bytes.split_at_checked(8)?;
        let count = u64::from_le_bytes(count.try_into().ok()?);
        Some(Self { count, sum: u128::from_le_bytes(sum.try_into().ok()?) })
    }
}

/// An incrementally updated Merkle tree with 2^bits leaves. Inner nodes are computed on demand.
///
/// An empty tree does not allocate. Otherwise the tree uses 32 bytes per leaf.
#[derive(Clone, Debug, Eq)]
pub struct Tree {
    bits: u8,
    leaves: Vec<Leaf>,
}

impl PartialEq for Tree {
    fn eq(&self, other: &Self) -> bool {
        self.bits == other.bits && (0..1 << self.bits).all(|leaf| self.leaf(leaf) == other.leaf(leaf))
    }
}

impl Tree {
    /// Creates an empty Merkle tree that assigns keys to leaves by the first `bits` bits of their hash
    /// (capped at [`MAX_BITS`]).
    #[must_use]
    pub const fn new(bits: u8) -> Self {
        Self { bits: if bits < MAX_BITS { bits } else { MAX_BITS }, leaves: Vec::new() }
    }

    /// Adds a version of a key to the Merkle tree, which must not contain it yet. To replace a version,
    /// subtract the old one.
    pub fn add(&mut self, key: &[u8], version: &[u8]) {
        self.replace(hash_key(key), None, Some(Digest::new(key, version)));
    }

    /// Removes a version of a key from the Merkle tree, which must contain it.
    ///
    /// The tree stores only sums. Adding a version twice or subtracting an absent version silently and
    /// permanently corrupts its leaf.
    pub fn subtract(&mut self, key: &[u8], version: &[u8]) {
        self.replace(hash_key(key), Some(Digest::new(key, version)), None);
    }

    /// Returns the index of the leaf that contains `key`.
    #[must_use]
    pub fn leaf_of_key(&self, key: &[u8]) -> u32 {
        self.leaf_of(hash_key(key))
    }

    /// Returns the leaves for modification, allocating them on first use.
    fn leaves_mut(&mut self) -> &mut [Leaf] {
        if self.leaves.is_empty() {
            self.leaves = vec![Leaf::default(); 1 << self.bits];
        }
        &mut self.leaves
    }

    /// Returns the number of hash bits that select a leaf of the Merkle tree, which is the tree's depth.
    #[must_use]
    pub const fn bits(&self) -> u8 {
        self.bits
    }

    /// Returns the index of the leaf that contains `hash`.
    #[must_use]
    #[doc(hidden)]
    pub const fn leaf_of(&self, hash: u64) -> u32 {
        leaf_of(hash, self.bits)
    }

    /// Replaces a key's digest in the Merkle tree and returns its leaf index, for callers that hash keys and
    /// versions themselves.
    ///
    /// `old` must be the digest that is in the tree. Otherwise the leaf is silently and permanently
    /// corrupted.
    #[doc(hidden)]
    pub fn replace(&mut self, hash: u64, old: Option<Digest>, new: Option<Digest>) -> u32 {
        let leaf = self.leaf_of(hash);
        self.leaves_mut()[leaf as usize].replace(old, new);
        leaf
    }

    /// Returns the leaf at the given index, or an empty leaf if the index is out of range.
    #[must_use]
    pub fn leaf(&self, leaf: u32) -> Leaf {
        self.leaves.get(leaf as usize).copied().unwrap_or_default()
    }

    /// Overwrites a leaf, for example when loading a stored tree. An out-of-range index is ignored.
    pub fn set_leaf(&mut self, leaf: u32, value: Leaf) {
        if let Some(slot) = self.leaves_mut().get_mut(leaf as usize) {
            *slot = value;
        }
    }

    /// Splits a Merkle tree into trees for the lower and upper halves of the hash space, each one level
    /// shallower.
    ///
    /// A tree with a single leaf splits into itself and an empty tree.
    #[must_use]
    #[doc(hidden)]
    pub fn split(mut self) -> [Self; 2] {
        let bits = self.bits.saturating_sub(1);
        let upper = if self.leaves.is_empty() { Vec::new() } else { self.leaves.split_off(1 << bits) };
        [self.leaves, upper].map(|leaves| Self { bits, leaves })
    }

    /// Returns the key count and digest sum of the subtree `prefix` at `depth`. Takes O(leaves in the
    /// subtree) time.
    #[must_use]
    #[doc(hidden)]
    pub fn total(&self, depth: u8, prefix: u32) -> Leaf {
        let mut total = Leaf::default();
        let width = self.bits.saturating_sub(depth);
        let first = (prefix as usize) << width;
        for leaf in self.leaves.iter().skip(first).take(1 << width) {
            total.add(*leaf);
        }
        total
    }
}

/// Returns the first 64 bits of the key's BLAKE3 hash, which determine its leaf.
fn hash_key(key: &[u8]) -> u64 {
    blake3::hash(key).as_bytes().first_chunk().map_or(0, |first| u64::from_be_bytes(*first))
}

/// Returns the index of the leaf that contains `hash` in a tree of `bits` bits.
#[must_use]
#[doc(hidden)]
pub const fn leaf_of(hash: u64, bits: u8) -> u32 {
    if bits == 0 { 0 } else { (hash >> (64 - bits)) as u32 }
}
