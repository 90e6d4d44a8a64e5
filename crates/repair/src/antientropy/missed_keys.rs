//! A compact set of the keys whose writes a peer has missed.
//!
//! There can be tens of millions, so the keys are packed into one buffer for each slice of the ring. Duplicates are removed
//! when a buffer is full.
//!
//! One unrecorded key makes anti-entropy list its whole Merkle leaf, so a set that ignored new keys at its limit would soon
//! save nothing. The set instead gives up its last slices, as do the sets of other nodes, and the rest stays complete.

use std::collections::BTreeMap;

use bytes::Bytes;
use gramme_api::HashedKey;
use gramme_cluster::ClusterState;
use gramme_object::Key;

/// The number of hash bits that select a slice.
const SLICE_BITS: u32 = 12;
/// The size beyond which a slice ignores keys, because it is sorted in one step. A large key group can reach it.
const MAX_SLICE_BYTES: usize = 512 << 10;
/// The estimated memory of a slice apart from its buffer.
const SLICE_OVERHEAD_BYTES: usize = 64;

#[derive(Debug, Default)]
pub(super) struct MissedKeys {
    /// The keys of each slice, each preceded by its length as a `u16`.
    slices: BTreeMap<u64, Vec<u8>>,
    /// The first of the slices that were given up.
    end: Option<u64>,
    bytes: usize,
}

impl MissedKeys {
    /// Returns the memory that the set uses.
    pub(super) const fn bytes(&self) -> u64 {
        self.bytes as u64
    }

    pub(super) fn is_empty(&self) -> bool {
        self.slices.is_empty()
    }

    /// Adds a key. Returns `false` if its slice is full or was given up.
    pub(super) fn insert(&mut self, hashed_key: &HashedKey) -> bool {
        let number = hashed_key.hash.0 >> (u64::BITS - SLICE_BITS);
        if self.end.is_some_and(|end| number >= end) {
            return false;
        }
        let slice = self.slices.entry(number).or_insert_with(|| {
            self.bytes += SLICE_OVERHEAD_BYTES;
            Vec::new()
        });
        let key = hashed_key.key.as_bytes();
        let needed = slice.len() + packed_len(key);
        if needed > MAX_SLICE_BYTES {
            return false;
        }
        if needed > slice.capacity() {
            let distinct = distinct_keys(slice);
            let used: usize = distinct.iter().copied().map(packed_len).sum();
            let mut packed = Vec::with_capacity(used + used / 2 + packed_len(key));
            for other in distinct {
                pack(&mut packed, other);
            }
            self.bytes = self.bytes + packed.capacity() - slice.capacity();
            *slice = packed;
        }
        pack(slice, key);
        true
    }

    /// Removes the first slice, and returns its distinct keys in the order of their rows on disk.
    pub(super) fn take_first_slice(&mut self, cluster: &ClusterState) -> Option<Vec<HashedKey>> {
        let (_, slice) = self.slices.pop_first()?;
        self.bytes -= SLICE_OVERHEAD_BYTES + slice.capacity();
        let keys = distinct_keys(&slice).into_iter();
        let keys = keys.filter_map(|key| Key::from_bytes(Bytes::copy_from_slice(key)).ok());
        let mut keys: Vec<_> = keys.map(|key| cluster.map.hash_key(key)).collect();
        keys.sort_unstable();
        Some(keys)
    }

    /// Discards the last slice, and ignores its keys from now on.
    pub(super) fn give_up_last_slice(&mut self) {
        if let Some((number, slice)) = self.slices.pop_last() {
            self.bytes -= SLICE_OVERHEAD_BYTES + slice.capacity();
            self.end = Some(number);
        }
    }
}

const fn packed_len(key: &[u8]) -> usize {
    size_of::<u16>() + key.len()
}

fn pack(slice: &mut Vec<u8>, key: &[u8]) {
    debug_assert!(u16::try_from(key.len()).is_ok(), "the key is too long");
    slice.extend_from_slice(&(key.len() as u16).to_le_bytes());
    slice.extend_from_slice(key);
}

fn distinct_keys(mut slice: &[u8]) -> Vec<&[u8]> {
    let mut keys = Vec::new();
    while let Some((length, rest)) = slice.split_first_chunk() {
        let (key, rest) = rest.split_at(usize::from(u16::from_le_bytes(*length)));
        keys.push(key);
        slice = rest;
    }
    keys.sort_unstable();
    keys.dedup();
    keys
}
