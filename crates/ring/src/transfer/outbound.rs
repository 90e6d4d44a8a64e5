//! The partitions that this node no longer owns, and who has taken them over.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

use crate::assignment::Assignment;
use crate::layout::LayoutId;
use crate::{Layout, NodeId, PartitionId};

/// How many partitions are handed over at once.
const MAX_CONCURRENT_TRANSFERS: usize = 1_024;
/// How long an owner may take before it is asked again, in microseconds.
const RETRY_INTERVAL_US: u64 = 15_000_000;

/// A partition that this node no longer owns.
#[derive(Clone, Debug)]
struct OutboundTransfer {
    epoch: LayoutId,
    owners: Vec<NodeId>,
    /// The owners that durably have all that is here.
    confirmed: BTreeSet<NodeId>,
    /// When each owner that was asked is asked again.
    retry_at: BTreeMap<NodeId, u64>,
}

impl OutboundTransfer {
    fn is_complete(&self) -> bool {
        self.confirmed.len() > self.owners.len() / 2
    }
}

/// The partitions that this node is handing over.
#[derive(Clone, Debug, Default)]
pub struct OutboundTransfers {
    by_partition: BTreeMap<PartitionId, OutboundTransfer>,
}

impl OutboundTransfers {
    /// A layout is in force, and on this node's disk. `left` are the partitions that the node has and does not own. Those
    /// that still move must wait.
    pub fn on_layout(&mut self, layout: &Layout, unowned: impl Iterator<Item = PartitionId>) {
        let mut before = core::mem::take(&mut self.by_partition);
        for partition in unowned {
            // More than half of all owners, not of those that are left: others may still have to take the place of some.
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

    /// The owners to ask now, each with the partition that it should take over.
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

    /// A request to an owner has failed.
    pub fn on_failed(&mut self, partition: PartitionId, owner: NodeId, retry_at: u64) {
        if let Some(scheduled) =
            self.by_partition.get_mut(&partition).and_then(|transfer| transfer.retry_at.get_mut(&owner))
        {
            *scheduled = retry_at;
        }
    }

    /// An owner has all that was here when it was asked. Says whether enough owners have, so that the partition can be
    /// dropped.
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

    /// The partition is being dropped.
    pub fn remove(&mut self, partition: PartitionId) {
        self.by_partition.remove(&partition);
    }
}
