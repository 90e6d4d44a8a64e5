//! The member table: all member records, with hashes for cheaply finding differences between two tables.
//!
//! One root hash covers the whole table, and 64 hashes cover its buckets. The hash of a bucket is the XOR of
//! its records' hashes, so an update takes constant time.

use std::collections::BTreeMap;

use gramme_base::NodeId;

use crate::record::MemberRecord;

/// The number of hash buckets in the member table.
pub(crate) const BUCKET_COUNT: usize = 64;
/// The maximum number of records in the member table.
const MAX_RECORDS: usize = 16_384;
/// The inclusive range of all node IDs.
pub(crate) const FULL_ID_RANGE: (NodeId, NodeId) = (NodeId(0), NodeId(u64::MAX));

/// A filter that selects member records by bucket and by an inclusive range of node IDs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Selection {
    /// A bitmask of the selected hash buckets of the gossip member table.
    pub(crate) buckets: u64,
    pub(crate) first: NodeId,
    pub(crate) last: NodeId,
}

#[derive(Debug)]
struct Entry {
    record: MemberRecord,
    hash: u64,
}

#[derive(Debug)]
pub(crate) struct MemberTable {
    entries: BTreeMap<NodeId, Entry>,
    buckets: [u64; BUCKET_COUNT],
}

/// Returns the index of the member table's hash bucket that holds a node's record. Small consecutive IDs are
/// also spread across the buckets.
pub(crate) const fn bucket(node: NodeId) -> usize {
    (node.0.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 58) as usize
}

impl MemberTable {
    pub(crate) const fn new() -> Self {
        Self { entries: BTreeMap::new(), buckets: [0; BUCKET_COUNT] }
    }

    /// Returns `true` if the member record is valid and would not exceed the member table's capacity.
    pub(crate) fn can_accept(&self, record: &MemberRecord) -> bool {
        record.is_valid() && (self.entries.len() < MAX_RECORDS || self.entries.contains_key(&record.node))
    }

    /// Merges a gossiped record into the member table and returns `true` if the table changed. Does nothing
    /// if `can_accept` rejects the record.
    pub(crate) fn merge(&mut self, record: &MemberRecord) -> bool {
        if !self.can_accept(record) {
            return false;
        }
        let is_known = self.entries.contains_key(&record.node);
        let entry = self.entries.entry(record.node).or_insert_with(|| {
            let mut record = record.clone();
            record.detach();
            Entry { record, hash: 0 }
        });
        let is_changed = entry.record.merge(record) || !is_known;
        if is_changed {
            let hash = entry.record.hash();
            self.buckets[bucket(record.node)] ^= entry.hash ^ hash;
            entry.hash = hash;
        }
        is_changed
    }

    pub(crate) fn get(&self, node: NodeId) -> Option<&MemberRecord> {
        self.entries.get(&node).map(|entry| &entry.record)
    }

    pub(crate) fn records(&self) -> impl Iterator<Item = &MemberRecord> {
        self.entries.values().map(|entry| &entry.record)
    }

    /// Returns the IDs of all current members.
    pub(crate) fn members(&self) -> impl Iterator<Item = NodeId> {
        self.records().filter(|record| record.is_member()).map(|record| record.node)
    }

    /// Returns the hash of the whole gossip member table.
    ///
    /// The bucket hashes are hashed instead of combined with XOR, because equal changes in two buckets would
    /// cancel out.
    pub(crate) fn root_hash(&self) -> u64 {
        let mut hasher = blake3::Hasher::new();
        for bucket in &self.buckets {
            hasher.update(&bucket.to_le_bytes());
        }
        hasher.finalize().as_bytes().first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes))
    }

    pub(crate) const fn buckets(&self) -> &[u64; BUCKET_COUNT] {
        &self.buckets
    }

    /// Returns the member table's records that match `selection`, with their hashes.
    pub(crate) fn select(&self, selection: Selection) -> impl Iterator<Item = (&MemberRecord, u64)> {
        let Selection { buckets, first, last } = selection;
        let ids = (first <= last).then_some(first..=last);
        let entries = ids.into_iter().flat_map(|ids| self.entries.range(ids));
        entries
            .filter(move |(node, _)| buckets >> bucket(**node) & 1 == 1)
            .map(|(_, entry)| (&entry.record, entry.hash))
    }
}
