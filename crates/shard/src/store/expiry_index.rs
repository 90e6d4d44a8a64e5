//! Which leaves have values that expire.
//!
//! An index of all expiries would cost every write one more row. Purging is not urgent, since readers no longer see an
//! expired value (`gramme_object::Expiry`). So memory keeps one time for each leaf, at which the leaf is read. Times are
//! rounded up, so that a leaf with steady expiries is read once for many values.

use std::collections::{BTreeMap, BTreeSet};

use gramme_ring::PartitionId;

/// Times are rounded up to a multiple of this, in milliseconds.
const GRANULARITY_MS: u64 = 30_000;

/// Leaves at most this far apart are read together, since finding a row costs as much as reading many.
const MAX_LEAF_GAP: u32 = 8;

#[derive(Debug, Default)]
pub(super) struct ExpiryIndex {
    /// Next read of each leaf, in milliseconds since 1970. `due` is sorted by time.
    leaves: BTreeMap<(PartitionId, u32), u64>,
    due: BTreeSet<(u64, PartitionId, u32)>,
}

impl ExpiryIndex {
    /// Schedules a read of a leaf after `expires`, in milliseconds since 1970. An earlier time stays, since a new value may
    /// have arrived while the leaf was being read.
    pub(super) fn schedule(&mut self, leaf: (PartitionId, u32), expires_at_ms: u64) {
        let at = round_up(expires_at_ms);
        let before = self.leaves.get(&leaf).copied();
        if before.is_none_or(|before| before > at) {
            before.map(|before| self.due.remove(&(before, leaf.0, leaf.1)));
            self.leaves.insert(leaf, at);
            self.due.insert((at, leaf.0, leaf.1));
        }
    }

    /// Takes the due leaves of one partition, as the first and last of a range. Few other leaves lie in between.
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

/// The first step after this time.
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
        // The reading ends, and has seen only what expires in a year.
        index.schedule(leaf, 365 * 86_400_000);
        assert_eq!(index.take_due(GRANULARITY_MS), Some((leaf.0, 7, 7)));
        assert_eq!((index.take_due(u64::MAX), index.leaves.len()), (None, 0));
    }
}
