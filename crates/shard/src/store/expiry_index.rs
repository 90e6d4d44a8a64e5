//! An in-memory index of the Merkle leaves that contain expiring values.
//!
//! An index of all expiry times would cost every write an extra row. Purging is not urgent, because reads
//! already hide expired values (`gramme_object::Expiry`). The index therefore keeps only one time per leaf,
//! at which the leaf is scanned. Times are rounded up, so that one scan of a leaf with frequent expiries
//! purges many values.

use std::collections::{BTreeMap, BTreeSet};

use gramme_ring::PartitionId;

/// The granularity to which expiry scan times are rounded up, in milliseconds.
const GRANULARITY_MS: u64 = 30_000;

/// The maximum gap, in Merkle leaves, between due leaves that are combined into one scan for expired values.
/// Seeking to a row costs as much as reading many.
const MAX_LEAF_GAP: u32 = 8;

#[derive(Debug, Default)]
pub(super) struct ExpiryIndex {
    /// The time at which each Merkle leaf is next scanned for expired values, as Unix time in milliseconds.
    /// `due` holds the same entries sorted by time.
    leaves: BTreeMap<(PartitionId, u32), u64>,
    due: BTreeSet<(u64, PartitionId, u32)>,
}

impl ExpiryIndex {
    /// Schedules a scan of a Merkle leaf's keys for expired values after `expires_at_ms` (Unix time in
    /// milliseconds).
    ///
    /// An earlier scheduled time is kept, because a new value may have arrived while the leaf was being
    /// scanned.
    pub(super) fn schedule(&mut self, leaf: (PartitionId, u32), expires_at_ms: u64) {
        let at = round_up(expires_at_ms);
        let before = self.leaves.get(&leaf).copied();
        if before.is_none_or(|before| before > at) {
            before.map(|before| self.due.remove(&(before, leaf.0, leaf.1)));
            self.leaves.insert(leaf, at);
            self.due.insert((at, leaf.0, leaf.1));
        }
    }

    /// Removes and returns a range of one partition's Merkle leaves that are due to be scanned for expired
    /// values at `millis`.
    ///
    /// The range may include a few leaves that are not due.
    pub(super) fn take_due(&mut self, millis: u64) -> Option<(PartitionId, u32, u32)> {
        let &(at, partition, first) = self.due.first().filter(|(at, ..)| *at <= millis)?;
        let mut last = first;
        while let Some(&due) = self.due.first()
            && let (_, _, leaf) = due
            && due == (at, partition, leaf)
            && leaf <= last + MAX_LEAF_GAP
        {
            self.due.remove(&due);
            self.leaves.remove(&(partition, leaf));
            last = leaf;
        }
        Some((partition, first, last))
    }
}

/// Rounds an expiry time in milliseconds up to the next greater multiple of 30 seconds, so that one scan
/// purges many values.
const fn round_up(millis: u64) -> u64 {
    (millis / GRANULARITY_MS + 1).saturating_mul(GRANULARITY_MS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expiry_scheduled_during_leaf_scan_is_kept() {
        let leaf = (PartitionId { prefix: 0, depth: 0 }, 7);
        let mut index = ExpiryIndex::default();
        index.schedule(leaf, 1_000);
        assert_eq!(index.take_due(GRANULARITY_MS), Some((leaf.0, 7, 7)));
        index.schedule(leaf, 2_000);
        // The scan finishes, having seen only a value that expires in a year.
        index.schedule(leaf, 365 * 86_400_000);
        assert_eq!(index.take_due(GRANULARITY_MS), Some((leaf.0, 7, 7)));
        assert_eq!((index.take_due(u64::MAX), index.leaves.len()), (None, 0));
    }
}
