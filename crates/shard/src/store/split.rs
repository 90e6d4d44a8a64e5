//! Splitting partitions: each becomes two, with the same owners (section 6.2 of the paper).
//!
//! A cluster that grows far beyond its founding size has too few partitions to be spread evenly. Rows are named by their
//! hashes, so a split moves none of them. It changes only the partitions' metadata: one record each on the disk, all
//! replaced in one batch with the new layout.
//!
//! In memory a split is like a restart. Each half begins its own tenure, with the seen-set of the whole. State that can only
//! come from reading rows is rebuilt. Requests in flight look up the new partitions of their keys.

use gramme_ring::{Layout, PartitionId};
use gramme_step::{BatchOp, ScanWaiter, StepContext};

use super::ShardStore;
use super::expiry_index::ExpiryIndex;
use super::gc::TombstoneGc;

impl ShardStore {
    /// Splits partitions until they match the layout's depth. Returns the rows to store.
    pub(super) fn split(&mut self, cx: &mut StepContext, layout: &Layout) -> Vec<BatchOp> {
        let mut rows = Vec::new();
        if self.depth == layout.depth() {
            return rows;
        }
        while self.depth < layout.depth() {
            // Includes dropped partitions, which left a record.
            let all = (0..1 << self.depth).map(|prefix| PartitionId { prefix, depth: self.depth });
            rows.extend(
                all.filter(|partition| cx.contains(*partition)).map(|partition| BatchOp::Split { partition }),
            );
            self.depth += 1;
            self.leaf_bits -= 1;
            for parent in std::mem::take(&mut self.partitions).into_values() {
                for mut half in parent.split([self.next_actor_epoch(cx), self.next_actor_epoch(cx)]) {
                    rows.push(half.record());
                    self.partitions.insert(half.id(), half);
                }
            }
        }
        self.gc = TombstoneGc::default();
        self.expiry_index = ExpiryIndex::default();
        self.hints.clear_actors();
        // Requests that scan a partition restart with its halves.
        self.scans.retain(|_, scanner| matches!(scanner, ScanWaiter::Handoff(..)));
        rows
    }
}
