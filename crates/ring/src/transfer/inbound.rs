//! The partitions that this node is to own, and from whom it has taken them over.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

use crate::assignment::{Assignment, Quorums};
use crate::layout::LayoutId;
use crate::{Layout, NodeId, PartitionId};
use gramme_base::planted;

/// A partition that this node is to own.
#[derive(Clone, Debug)]
struct InboundTransfer {
    /// The decision under which it moves.
    epoch: LayoutId,
    /// The old owners. This node may be one of them.
    from: Vec<NodeId>,
    to: Vec<NodeId>,
    /// From how many old owners this node must have everything.
    required_sources: usize,
    /// The old owners whose data is all here, durably.
    received_from: BTreeSet<NodeId>,
}

impl InboundTransfer {
    /// The old owner that a new one without any data asks first.
    fn preferred_source(
        &self,
        partition: PartitionId,
        is_available: impl Fn(NodeId) -> bool,
    ) -> Option<NodeId> {
        let available: Vec<NodeId> = self.from.iter().copied().filter(|node| is_available(*node)).collect();
        let outgoing = available.iter().copied().find(|node| !self.to.contains(node));
        let other = || available.get(partition.prefix as usize % available.len().max(1)).copied();
        outgoing.or_else(other)
    }
}

/// The partitions that this node is to own, and how far it has taken them over.
#[derive(Clone, Debug, Default)]
pub struct InboundTransfers {
    local_id: Option<NodeId>,
    by_partition: BTreeMap<PartitionId, InboundTransfer>,
}

impl InboundTransfers {
    /// A layout is in force. What was taken under an earlier decision of a partition does not count for a later one.
    pub fn on_layout(&mut self, local_id: NodeId, layout: &Layout) {
        self.local_id = Some(local_id);
        let mut before = core::mem::take(&mut self.by_partition);
        for (partition, assignment) in layout.transferring() {
            let Assignment::WriteBothReadOld { from, to } = assignment else { continue };
            let epoch = layout.epoch(partition);
            if to.contains(&local_id) {
                let before = before.remove(&partition);
                let same =
                    before.filter(|transfer| transfer.epoch == epoch || planted!(KeepCancelledTransfer));
                // Of those that are gone for good, nothing can be taken.
                let surviving = from.iter().filter(|node| !layout.is_removed(**node)).count();
                let required_sources =
                    Assignment::required_sources(from.len(), Quorums::majority(from.len())).min(surviving);
                let new = || InboundTransfer {
                    epoch,
                    from: from.clone(),
                    to: to.clone(),
                    required_sources,
                    received_from: BTreeSet::new(),
                };
                self.by_partition.insert(partition, same.unwrap_or_else(new));
            }
        }
    }

    /// Data was lost here, perhaps some of what was taken over.
    pub fn on_data_loss(&mut self) {
        self.by_partition.values_mut().for_each(|transfer| transfer.received_from.clear());
    }

    /// The partitions to take over from a peer now. A node that has nothing of a partition takes it from one old owner
    /// first, since otherwise all of them would send everything. It prefers one that gives the partition up, if that
    /// `is_available` and its copy counts.
    pub fn pending_from(
        &self,
        peer: NodeId,
        is_available: impl Fn(NodeId, PartitionId) -> bool,
    ) -> Vec<PartitionId> {
        let wants = |(partition, transfer): &(&PartitionId, &InboundTransfer)| {
            let is_source = Some(peer) != self.local_id
                && transfer.from.contains(&peer)
                && !transfer.received_from.contains(&peer);
            let has_some = !transfer.received_from.is_empty()
                || self.local_id.is_some_and(|local_id| transfer.from.contains(&local_id));
            let is_available = |node| is_available(node, **partition);
            is_source && (has_some || transfer.preferred_source(**partition, is_available) == Some(peer))
        };
        self.by_partition.iter().filter(wants).map(|(partition, _)| *partition).collect()
    }

    /// Whether everything that a peer had of a partition is here.
    #[must_use]
    pub fn has_received(&self, partition: PartitionId, peer: NodeId) -> bool {
        self.by_partition.get(&partition).is_some_and(|transfer| transfer.received_from.contains(&peer))
    }

    /// Whether anything is to be taken from anybody.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.by_partition.is_empty()
    }

    /// Everything that a peer had of a partition is here. `fenced` is the layout that the peer had on its disk before the
    /// copy began. If that is of an earlier decision, later writes may have come to the peer behind the copy.
    pub fn on_received(&mut self, partition: PartitionId, peer: NodeId, fenced: LayoutId) {
        if let Some(transfer) = self.by_partition.get_mut(&partition)
            && transfer.from.contains(&peer)
            && (fenced >= transfer.epoch || planted!(CountUnfenced))
        {
            transfer.received_from.insert(peer);
        }
    }

    /// The partitions of which this node has everything: from so many old owners that every write is among them, and from
    /// all that are there and count. The node counts itself if it is an old owner and has the layout on its disk (`fenced`).
    pub fn completed(
        &self,
        fenced: LayoutId,
        is_available: impl Fn(NodeId, PartitionId) -> bool,
    ) -> Vec<PartitionId> {
        let is_complete = |partition: PartitionId, transfer: &InboundTransfer| {
            let has = |node: &NodeId| {
                transfer.received_from.contains(node)
                    || Some(*node) == self.local_id && fenced >= transfer.epoch
            };
            let taken = transfer.from.iter().filter(|node| has(node)).count();
            if planted!(OneSource) {
                return taken > 0;
            }
            taken >= transfer.required_sources
                && transfer.from.iter().all(|node| has(node) || !is_available(*node, partition))
        };
        let complete =
            self.by_partition.iter().filter(|(partition, transfer)| is_complete(**partition, transfer));
        complete.map(|(partition, _)| *partition).collect()
    }
}
