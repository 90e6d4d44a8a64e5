//! Tracks inbound transfers: the partitions that this node is acquiring, and the old owners that it has
//! synced from.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

use crate::assignment::{Assignment, Quorums};
use crate::layout::LayoutId;
use crate::{Layout, NodeId, PartitionId};
use gramme_base::planted;

/// The state of one partition that is being transferred to this node.
#[derive(Clone, Debug)]
struct InboundTransfer {
    /// The partition's epoch for this inbound transfer.
    epoch: LayoutId,
    /// The old owners from which the partition is transferred, which may include this node.
    from: Vec<NodeId>,
    to: Vec<NodeId>,
    /// The thresholds that the sources must meet: one for all old owners, and one for those of each site.
    required_sources: Vec<RequiredSources>,
    /// The old owners whose data this node has completely and durably received.
    received_from: BTreeSet<NodeId>,
    /// The nodes at this node's site that can supply the first copy: its old owners, or else its first new owner.
    nearby: Vec<NodeId>,
    /// Whether this node has a copy of the partition, so that further sources send only what differs.
    has_copy: bool,
}

/// The number of old owners that intersects every write quorum of a group of them.
#[derive(Clone, Debug)]
struct RequiredSources {
    owners: Vec<NodeId>,
    count: usize,
}

impl RequiredSources {
    fn new(layout: &Layout, owners: &[NodeId], quorums: fn(usize) -> Quorums) -> Self {
        // Removed nodes cannot be sources.
        let surviving = owners.iter().filter(|node| !layout.is_removed(**node)).count();
        let count = Assignment::required_sources(owners.len(), quorums(owners.len())).min(surviving);
        Self { owners: owners.to_vec(), count }
    }

    fn of_transfer(layout: &Layout, assignment: &Assignment) -> Vec<Self> {
        let sites =
            layout.site_assignments(assignment).into_iter().filter(|_| !planted!(TransferIgnoresSites));
        let at_sites = sites.map(|at_site| Self::new(layout, at_site.read_set(), Quorums::of_site));
        at_sites.chain([Self::new(layout, assignment.read_set(), Quorums::majority)]).collect()
    }
}

impl InboundTransfer {
    /// Returns the node that a new owner without any data should sync from first.
    fn preferred_source(
        &self,
        partition: PartitionId,
        is_available: impl Fn(NodeId) -> bool,
    ) -> Option<NodeId> {
        let candidates =
            if self.nearby.iter().any(|node| is_available(*node)) { &self.nearby } else { &self.from };
        let available: Vec<NodeId> = candidates.iter().copied().filter(|node| is_available(*node)).collect();
        let outgoing = available.iter().copied().find(|node| !self.to.contains(node));
        let other = || available.get(partition.prefix as usize % available.len().max(1)).copied();
        outgoing.or_else(other)
    }
}

fn nearby_sources(layout: &Layout, local_id: NodeId, from: &[NodeId], to: &[NodeId]) -> Vec<NodeId> {
    let is_at_site = |node: &NodeId| {
        layout.has_sites() && layout.site_of(*node) == layout.site_of(local_id) && !planted!(CopyFromAnySite)
    };
    let old_owners: Vec<NodeId> = from.iter().copied().filter(is_at_site).collect();
    let first_new_owner = to.iter().copied().find(is_at_site).filter(|node| *node != local_id);
    if old_owners.is_empty() { first_new_owner.into_iter().collect() } else { old_owners }
}

/// The progress of all partition transfers to this node.
#[derive(Clone, Debug, Default)]
pub struct InboundTransfers {
    local_id: Option<NodeId>,
    by_partition: BTreeMap<PartitionId, InboundTransfer>,
}

impl InboundTransfers {
    /// Updates the inbound transfers for a new layout. A partition's progress is discarded if its epoch has
    /// changed.
    pub fn on_layout(&mut self, local_id: NodeId, layout: &Layout) {
        self.local_id = Some(local_id);
        let mut before = core::mem::take(&mut self.by_partition);
        for (partition, assignment) in layout.transferring() {
            let Assignment::WriteBothReadOld { from, to } = assignment else { continue };
            let epoch = layout.epoch(partition);
            if to.contains(&local_id) {
                let before = before.remove(&partition);
                let same = before.filter(|transfer| transfer.epoch == epoch);
                let new = || InboundTransfer {
                    epoch,
                    from: from.clone(),
                    to: to.clone(),
                    required_sources: RequiredSources::of_transfer(layout, assignment),
                    received_from: BTreeSet::new(),
                    nearby: nearby_sources(layout, local_id, from, to),
                    has_copy: from.contains(&local_id),
                };
                self.by_partition.insert(partition, same.unwrap_or_else(new));
            }
        }
    }

    /// Resets all transfer progress after local data loss, which may include transferred data.
    pub fn on_data_loss(&mut self) {
        for transfer in self.by_partition.values_mut() {
            transfer.received_from.clear();
            transfer.has_copy = self.local_id.is_some_and(|local_id| transfer.from.contains(&local_id));
        }
    }

    /// Returns the partitions being transferred to this node whose data it should now copy from `peer`.
    ///
    /// A node with no data for a partition syncs from a single node first, because otherwise every old owner would send
    /// everything. Among those that `is_available` reports as reachable and quorum-eligible, it prefers its own site, and then
    /// an owner that is losing the partition. Only the first owner at a new site fetches from another site.
    pub fn pending_from(
        &self,
        peer: NodeId,
        is_available: impl Fn(NodeId, PartitionId) -> bool,
    ) -> Vec<PartitionId> {
        let wants = |(partition, transfer): &(&PartitionId, &InboundTransfer)| match transfer.has_copy {
            true => {
                Some(peer) != self.local_id
                    && transfer.from.contains(&peer)
                    && !transfer.received_from.contains(&peer)
            }
            false => {
                transfer.preferred_source(**partition, |node| is_available(node, **partition)) == Some(peer)
            }
        };
        self.by_partition.iter().filter(wants).map(|(partition, _)| *partition).collect()
    }

    /// Returns `true` if this node has received all of `peer`'s data for the partition.
    #[must_use]
    pub fn has_received(&self, partition: PartitionId, peer: NodeId) -> bool {
        self.by_partition.get(&partition).is_some_and(|transfer| transfer.received_from.contains(&peer))
    }

    /// Returns the node that should supply the first copy of `partition`, or `None` if none is needed or available.
    pub fn first_source(
        &self,
        partition: PartitionId,
        is_available: impl Fn(NodeId) -> bool,
    ) -> Option<NodeId> {
        self.by_partition
            .get(&partition)
            .filter(|transfer| !transfer.has_copy)?
            .preferred_source(partition, is_available)
    }

    /// Returns the partitions of which this node has yet to receive its first copy.
    pub fn awaiting_copy(&self) -> impl Iterator<Item = PartitionId> {
        self.by_partition.iter().filter(|(_, transfer)| !transfer.has_copy).map(|(partition, _)| *partition)
    }

    /// Returns `true` if no partition is being transferred to this node.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.by_partition.is_empty()
    }

    /// Records that this node has received all of `peer`'s data for a partition, provided that `peer` had already stored the
    /// transfer's layout. Only old owners count toward the thresholds.
    ///
    /// `fenced` is the layout that the peer had durably stored before the sync started. If it predates the
    /// transfer's epoch, the sync is ignored, because the peer may have accepted writes that the sync missed.
    pub fn on_received(&mut self, partition: PartitionId, peer: NodeId, fenced: LayoutId) {
        let Some(transfer) =
            self.by_partition.get_mut(&partition).filter(|transfer| fenced >= transfer.epoch)
        else {
            return;
        };
        let is_old_owner = transfer.from.contains(&peer);
        transfer.has_copy |= is_old_owner || transfer.nearby.contains(&peer);
        transfer.received_from.extend(is_old_owner.then_some(peer));
    }

    /// Returns the partitions whose transfer to this node is complete.
    ///
    /// A transfer is complete when the node has synced from enough old owners to intersect every write
    /// quorum, and from every old owner that is reachable and quorum-eligible. The node counts itself if it
    /// is an old owner and has durably stored the transfer's layout (`fenced`).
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
            let taken = |owners: &[NodeId]| owners.iter().filter(|node| has(node)).count();
            if planted!(OneSource) {
                return taken(&transfer.from) > 0;
            }
            transfer.required_sources.iter().all(|required| taken(&required.owners) >= required.count)
                && transfer.from.iter().all(|node| has(node) || !is_available(*node, partition))
        };
        let complete =
            self.by_partition.iter().filter(|(partition, transfer)| is_complete(**partition, transfer));
        complete.map(|(partition, _)| *partition).collect()
    }
}
