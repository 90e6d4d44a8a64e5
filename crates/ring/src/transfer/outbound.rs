//! Tracks outbound transfers: the partitions that this node no longer owns, and the owners that have received
//! them.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

use crate::assignment::Assignment;
use crate::layout::LayoutId;
use crate::{Layout, NodeId, PartitionId};

/// The maximum number of formerly owned partitions that a node hands over to their current owners at the same
/// time.
const MAX_CONCURRENT_TRANSFERS: usize = 1_024;
/// How long a former owner waits for a current owner to confirm that it has fetched a partition before asking
/// again, in microseconds.
const RETRY_INTERVAL_US: u64 = 15_000_000;

/// The progress of handing over one partition, which this node stores but no longer owns, to its current
/// owners.
#[derive(Clone, Debug)]
struct OutboundTransfer {
    epoch: LayoutId,
    owners: Vec<NodeId>,
    /// The owners that have durably received all of this node's data for the partition.
    confirmed: BTreeSet<NodeId>,
    /// The time at which to ask each contacted owner again to fetch this node's data for a formerly owned
    /// partition.
    retry_at: BTreeMap<NodeId, u64>,
}

impl OutboundTransfer {
    fn is_complete(&self) -> bool {
        self.confirmed.len() > self.owners.len() / 2
    }
}

/// The partitions that this node no longer owns and is handing over to their current owners before deleting
/// them.
#[derive(Clone, Debug, Default)]
pub struct OutboundTransfers {
    by_partition: BTreeMap<PartitionId, OutboundTransfer>,
}

impl OutboundTransfers {
    /// Updates the set of formerly owned partitions to hand over to their current owners, after this node has
    /// durably adopted a cluster layout.
    ///
    /// `unowned` lists the partitions that the node stores but does not own. Partitions that are not yet
    /// stable are skipped.
    pub fn on_layout(&mut self, layout: &Layout, unowned: impl Iterator<Item = PartitionId>) {
        let mut before = core::mem::take(&mut self.by_partition);
        for partition in unowned {
            // Require a majority of all owners, including removed ones, whose replacements may still need the
            // data.
            let Some(Assignment::Stable(owners)) = layout.assignment(partition) else { continue };
            let epoch = layout.epoch(partition);
            let same = before.remove(&partition).filter(|transfer| transfer.epoch == epoch);
            let new = || OutboundTransfer {
                epoch,
                owners: owners.clone(),
                confirmed: BTreeSet::new(),
                retry_at: BTreeMap::new(),
            };
            self.by_partition.insert(partition, same.unwrap_or_else(new));
        }
    }

    /// Returns the partition and owner of each due request to fetch data that this node no longer owns, and
    /// schedules their retries.
    pub fn due_requests(
        &mut self,
        now: u64,
        is_available: impl Fn(NodeId) -> bool,
    ) -> Vec<(PartitionId, NodeId)> {
        let mut due = Vec::new();
        for (partition, transfer) in self
            .by_partition
            .iter_mut()
            .filter(|(_, transfer)| !transfer.is_complete())
            .take(MAX_CONCURRENT_TRANSFERS)
        {
            for &owner in &transfer.owners {
                let is_due = transfer.retry_at.get(&owner).is_none_or(|retry_at| *retry_at <= now);
                if is_due && is_available(owner) && !transfer.confirmed.contains(&owner) {
                    transfer.retry_at.insert(owner, now + RETRY_INTERVAL_US);
                    due.push((*partition, owner));
                }
            }
        }
        due
    }

    /// Reschedules a failed request to drain a partition to a current owner for `retry_at`.
    pub fn on_failed(&mut self, partition: PartitionId, owner: NodeId, retry_at: u64) {
        if let Some(scheduled) =
            self.by_partition.get_mut(&partition).and_then(|transfer| transfer.retry_at.get_mut(&owner))
        {
            *scheduled = retry_at;
        }
    }

    /// Records that a current owner has fetched this node's data for a formerly owned partition, and returns
    /// `true` once a majority of owners have.
    ///
    /// Returns `true` if a majority of the owners have confirmed, so that the partition can be dropped.
    pub fn on_confirmed(&mut self, partition: PartitionId, owner: NodeId, epoch: LayoutId) -> bool {
        let Some(transfer) = self.by_partition.get_mut(&partition).filter(|transfer| transfer.epoch == epoch)
        else {
            return false;
        };
        if transfer.owners.contains(&owner) {
            transfer.confirmed.insert(owner);
        }
        transfer.is_complete()
    }

    /// Stops tracking the outbound transfer of a partition whose local data is being dropped.
    pub fn remove(&mut self, partition: PartitionId) {
        self.by_partition.remove(&partition);
    }
}
