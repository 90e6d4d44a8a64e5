#![doc = include_str!("../README.md")]
#![no_std]
#![forbid(unsafe_code)]

extern crate alloc;

mod diff;

use alloc::vec;
use alloc::vec::Vec;

pub use diff::{Subtree, TreeDiff};
use smallvec::SmallVec;

/// The largest number of hash bits that a tree's leaves may tell apart.
pub const MAX_BITS: u8 = 24;

/// What one key adds to its leaf: 128 bits of the hash of its name and its clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Digest(pub u128);

impl Digest {
    /// The digest of a row that adds nothing to its leaf and is not counted there: a key without a version. Replicas are
    /// equal whether or not they have already forgotten such a key.
    pub const EMPTY: Self = Self(0);

    /// The digest of `key` with the versions that `clock` encodes.
    #[must_use]
    pub fn new(key: &[u8], clock: &[u8]) -> Self {
        // One call costs less than a hasher that is fed in parts.
        let mut row = SmallVec::<[u8; 256]>::from_elem(0, 8 + key.len() + clock.len());
        row[..8].copy_from_slice(&(key.len() as u64).to_le_bytes());
        row[8..8 + key.len()].copy_from_slice(key);
        row[8 + key.len()..].copy_from_slice(clock);
        let mut first = [0; 16];
        first.copy_from_slice(&blake3::hash(&row).as_bytes()[..16]);
        Self(u128::from_le_bytes(first))
    }
}

/// A bucket of keys: how many there are, and the sum of their digests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Leaf {
    /// Keys in the bucket.
    pub count: u64,
    /// The sum of their digests, modulo 2^128.
    pub sum: u128,
}

impl Leaf {
    /// Replaces `old` by `new`. `None` means that the key is not there, and so does [`Digest::EMPTY`].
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

    /// Adds the keys of another bucket.
    pub const fn add(&mut self, other: Self) {
        self.count = self.count.wrapping_add(other.count);
        self.sum = self.sum.wrapping_add(other.sum);
    }

    /// The stored form: count and sum, little-endian.
    #[must_use]
    pub fn to_bytes(self) -> [u8; 24] {
        let mut bytes = [0; 24];
        bytes[..8].copy_from_slice(&self.count.to_le_bytes());
        bytes[8..].copy_from_slice(&self.sum.to_le_bytes());
        bytes
    }

    /// Reads the stored form. `None` if it has another length.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (count, sum) = bytes.split_at_checked(8)?;
        let count = u64::from_le_bytes(count.try_into().ok()?);
        Some(Self { count, sum: u128::from_le_bytes(sum.try_into().ok()?) })
    }
}

/// The tree: 2^bits leaves. What is above them is added up when it is asked for.
///
/// Memory: nothing for an empty tree, 32 bytes a leaf otherwise.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tree {
    bits: u8,
    leaves: Vec<Leaf>,
}

impl Tree {
    /// An empty tree whose leaves tell apart the first `bits` bits of a hash (at most [`MAX_BITS`]).
    #[must_use]
    pub const fn new(bits: u8) -> Self {
        Self { bits: if bits < MAX_BITS { bits } else { MAX_BITS }, leaves: Vec::new() }
    }

    /// Adds a version of a key, which must not be in the tree yet. To replace a version, subtract the old one.
    pub fn add(&mut self, key: &[u8], version: &[u8]) {
        self.replace(hash_key(key), None, Some(Digest::new(key, version)));
    }

    /// Takes a version of a key out, which must be in the tree. The tree only keeps sums: if a version is added twice, or one is
    /// subtracted that is not there, its leaf is wrong from now on, and nothing notices.
    pub fn subtract(&mut self, key: &[u8], version: &[u8]) {
        self.replace(hash_key(key), Some(Digest::new(key, version)), None);
    }

    /// The number of the leaf that a key is in.
    #[must_use]
    pub fn leaf_of_key(&self, key: &[u8]) -> u32 {
        self.leaf_of(hash_key(key))
    }

    /// The leaves, to be changed. They are allocated at the first change.
    fn leaves_mut(&mut self) -> &mut [Leaf] {
        if self.leaves.is_empty() {
            self.leaves = vec![Leaf::default(); 1 << self.bits];
        }
        &mut self.leaves
    }

    /// How many bits of the hash name a leaf.
    #[must_use]
    pub const fn bits(&self) -> u8 {
        self.bits
    }

    /// The number of the leaf that `hash` lies in.
    #[must_use]
    pub const fn leaf_of(&self, hash: u64) -> u32 {
        leaf_of(hash, self.bits)
    }

    /// Replaces a key's digest, and returns its leaf's number. For those who hash keys and versions themselves.
    ///
    /// `old` must be the digest that is in the tree: otherwise the leaf is wrong from now on, and nothing notices.
    pub fn replace(&mut self, hash: u64, old: Option<Digest>, new: Option<Digest>) -> u32 {
        let leaf = self.leaf_of(hash);
        self.leaves_mut()[leaf as usize].replace(old, new);
        leaf
    }

    /// The leaf with this number. Empty for a number out of range.
    #[must_use]
    pub fn leaf(&self, leaf: u32) -> Leaf {
        self.leaves.get(leaf as usize).copied().unwrap_or_default()
    }

    /// Sets a leaf, as when a stored tree is loaded. A number out of range changes nothing.
    pub fn set_leaf(&mut self, leaf: u32, value: Leaf) {
        if let Some(slot) = self.leaves_mut().get_mut(leaf as usize) {
            *slot = value;
        }
    }

    /// The trees of the lower and the upper half of the hashes: the same leaves, numbered with one bit less. A tree of a
    /// single leaf becomes itself and an empty tree.
    #[must_use]
    pub fn split(mut self) -> [Self; 2] {
        let bits = self.bits.saturating_sub(1);
        let upper = if self.leaves.is_empty() { Vec::new() } else { self.leaves.split_off(1 << bits) };
        [self.leaves, upper].map(|leaves| Self { bits, leaves })
    }

    /// The sum of all keys below the node `prefix` at `depth`. O(leaves below it).
    #[must_use]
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

/// Where a key lies: the first 64 bits of its hash.
fn hash_key(key: &[u8]) -> u64 {
    blake3::hash(key).as_bytes().first_chunk().map_or(0, |first| u64::from_be_bytes(*first))
}

/// The number of the leaf that `hash` lies in, in a tree of `bits` bits.
#[must_use]
pub const fn leaf_of(hash: u64, bits: u8) -> u32 {
    if bits == 0 { 0 } else { (hash >> (64 - bits)) as u32 }
}
