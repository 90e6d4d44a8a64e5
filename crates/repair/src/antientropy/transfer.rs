//! Copies the data of moving partitions: a new owner syncs from the old owners, and an owner drains a former
//! owner.
//!
//! Both use ordinary anti-entropy exchanges, so data that is already present is not resent and an aborted
//! transfer resumes. The only difference is that the initiator is fixed. Between an old and a new owner, the
//! new owner initiates, because otherwise both would send everything. It first syncs from a single node, at its
//! own site if possible. A former owner only sends data and receives none.

use std::collections::BTreeMap;

use gramme_ring::change::{Assignment, LayoutId};
use gramme_ring::transfer::InboundTransfers;
use gramme_ring::{Layout, NodeId, PartitionId};
use gramme_shard::ShardContext;
use gramme_step::{DurabilityLevel, Instant, ReplyTo, RequestId, WriteWaiter};
use gramme_wire::peer::ReplicaStatus;

use super::full_sync::CompletedSync;

/// The maximum number of pending drain requests, in which a peer asks this node to copy all data from its
/// replica of a partition.
const MAX_CONCURRENT_DRAINS: usize = 4_096;
/// The interval between anti-entropy exchanges with peers that still have partition data to transfer to this
/// node, in microseconds.
const POLL_INTERVAL_US: u64 = 500_000;
/// How long a peer's request that this node copy its replica of a partition stays active unless it is
/// repeated, in microseconds.
///
/// The sender repeats the request every few seconds while it has the partition. This is also how long a
/// transfer source may keep failing to read its rows.
const DRAIN_TTL_US: u64 = 30_000_000;

/// A peer's pending request that this node copy all data from the peer's replica of a partition.
#[derive(Clone, Copy, Debug)]
struct PendingDrain {
    /// The ID of the peer's latest request to drain its replica of the partition to this node.
    id: RequestId,
    /// The arrival time of the peer's first request to drain its replica of the partition to this node. A
    /// full sync that started earlier does not complete the drain.
    since: Instant,
    /// The arrival time of the peer's latest request to drain its replica of the partition to this node. A
    /// node stops sending requests once it has dropped the partition.
    last_request_at: Instant,
}

impl PendingDrain {
    fn is_active(&self, now: Instant) -> bool {
        now < self.last_request_at + DRAIN_TTL_US
    }
}

#[derive(Debug, Default)]
pub(super) struct PartitionTransfers {
    inbound: InboundTransfers,
    drains: BTreeMap<(NodeId, PartitionId), PendingDrain>,
    /// The time of the first read error for each node that could not read all of a partition.
    read_errors: BTreeMap<(NodeId, PartitionId), Instant>,
    poll_due: Instant,
}

impl PartitionTransfers {
    pub(super) fn on_peer_down(&mut self, peer: NodeId) {
        self.drains.retain(|(from, _), _| *from != peer);
        self.read_errors.retain(|(from, _), _| *from != peer);
    }

    /// Registers a peer's request that this node copy all data from the peer's replica of `partition`.
    pub(super) fn on_drain(
        &mut self,
        now: Instant,
        requester: ReplyTo,
        partition: PartitionId,
    ) -> Result<(), ReplicaStatus> {
        self.drains.retain(|_, drain| drain.is_active(now));
        if self.drains.len() >= MAX_CONCURRENT_DRAINS {
            return Err(ReplicaStatus::Overloaded);
        }
        let id = requester.id;
        let since = now;
        let last_request_at = now;
        let drain = self.drains.entry((requester.node, partition)).or_insert(PendingDrain {
            id,
            since,
            last_request_at,
        });
        drain.id = id;
        drain.last_request_at = now;
        Ok(())
    }

    /// Returns `true` if partition transfers to this node are pending and it is time to poll their source
    /// nodes again.
    pub(super) fn poll_due(&mut self, now: Instant) -> bool {
        let is_due = now >= self.poll_due && !(self.inbound.is_empty() && self.drains.is_empty());
        self.poll_due = if is_due { now + POLL_INTERVAL_US } else { self.poll_due };
        is_due
    }

    /// Updates partition transfers for a new cluster layout that changes the owners of the partitions in
    /// `changed`.
    pub(super) fn on_layout(&mut self, local_id: NodeId, layout: &Layout, changed: &[PartitionId]) {
        self.inbound.on_layout(local_id, layout);
        self.drains.retain(|(_, partition), _| !changed.contains(partition));
        self.read_errors.retain(|(_, partition), _| !changed.contains(partition));
        self.poll_due = Instant::default();
    }

    /// Returns the partitions whose transfer to this node is complete. `fenced` is the ID of this node's
    /// durable layout.
    pub(super) fn completed(&self, local: &ShardContext<'_>, fenced: LayoutId) -> Vec<PartitionId> {
        self.inbound.completed(fenced, |node, partition| self.is_available(local, node, partition))
    }

    pub(super) fn record_read_error(&mut self, now: Instant, peer: NodeId, partition: PartitionId) {
        self.read_errors.entry((peer, partition)).or_insert(now);
    }

    /// Returns `true` if `node` can promptly supply its complete replica of `partition`.
    ///
    /// After a read error the node is retried, and is abandoned only if the errors persist for
    /// `DRAIN_TTL_US`.
    pub(super) fn is_available(
        &self,
        local: &ShardContext<'_>,
        node: NodeId,
        partition: PartitionId,
    ) -> bool {
        let now = local.cx.now.monotonic;
        let is_abandoned =
            self.read_errors.get(&(node, partition)).is_some_and(|since| *since + DRAIN_TTL_US <= now);
        local.cluster.peers.is_eligible_for(node, partition, now)
            && !is_abandoned
            && !local.cluster.peers.is_degraded(node)
    }

    /// Returns `true` if `node` may be the initial source for a transfer of `partition`.
    ///
    /// A node that is degraded or has persistent read errors is used only if there is no other source.
    fn is_source(&self, local: &ShardContext<'_>, node: NodeId, partition: PartitionId) -> bool {
        let is_other = |other: NodeId| other != node && self.is_available(local, other, partition);
        let is_last = || !local.cluster.map.read_owners(partition).any(is_other);
        let is_eligible = local.cluster.peers.is_eligible_for(node, partition, local.cx.now.monotonic);
        self.is_available(local, node, partition) || is_eligible && is_last()
    }

    /// Returns `true` if this node is a new owner of `partition`, and takes its first copy from another node than `peer`.
    pub(super) fn copies_from_other(
        &self,
        local: &ShardContext<'_>,
        peer: NodeId,
        partition: PartitionId,
    ) -> bool {
        let source = self.inbound.first_source(partition, |node| self.is_source(local, node, partition));
        source.is_some_and(|source| source != peer)
    }

    pub(super) fn awaiting_copy(&self) -> impl Iterator<Item = PartitionId> {
        self.inbound.awaiting_copy()
    }

    pub(super) fn on_data_loss(&mut self) {
        self.inbound.on_data_loss();
        self.drains.clear();
    }

    /// Returns the partitions whose data this node still has to copy from `peer`, as a new owner or at the
    /// peer's request.
    pub(super) fn pending_from<'a>(
        &'a self,
        local: &'a ShardContext<'_>,
        peer: NodeId,
    ) -> impl Iterator<Item = PartitionId> + 'a {
        let now = local.cx.now.monotonic;
        let inbound =
            self.inbound.pending_from(peer, |node, partition| self.is_source(local, node, partition));
        let drains =
            self.drains.iter().filter(move |((from, _), drain)| *from == peer && drain.is_active(now));
        let drains = drains.map(|((_, partition), _)| *partition);
        let is_paused = local.cluster.peers.transfer_pause.1;
        inbound.into_iter().filter(move |_| !is_paused).chain(drains)
    }

    /// Returns `true` if a change of owners waits for data from `peer`. A current owner requests drains only for tombstone GC.
    pub(super) fn is_moving_from(&self, local: &ShardContext<'_>, peer: NodeId) -> bool {
        let map = &local.cluster.map;
        self.pending_from(local, peer).any(|id| !map.is_stable(id) || !map.layout().is_any_owner(id, peer))
    }

    /// Returns `true` if routine anti-entropy should compare a differing partition with `peer`, which is not
    /// the case while its initial transfer is pending.
    pub(super) fn is_compared(&self, local: &ShardContext<'_>, peer: NodeId, partition: PartitionId) -> bool {
        let layout = local.cluster.map.layout();
        match is_new_owner(layout, partition, local.cx.local_id()) {
            true => self.inbound.has_received(partition, peer),
            false => !is_new_owner(layout, partition, peer),
        }
    }

    /// Records completed full partition syncs as transfer progress, and acknowledges peers' requests to copy
    /// their replicas once the data is durable.
    pub(super) fn on_full_sync(&mut self, local: &mut ShardContext<'_>, completed: &[CompletedSync]) {
        for &CompletedSync { partition, peer, started_at, is_eligible, fenced } in completed {
            self.read_errors.remove(&(peer, partition));
            if is_eligible {
                self.inbound.on_received(partition, peer, fenced);
            }
            if let Some(drain) = self.drains.get(&(peer, partition)).filter(|drain| started_at >= drain.since)
            {
                let writer = WriteWaiter::Drain { reply_to: ReplyTo { node: peer, id: drain.id }, partition };
                self.drains.remove(&(peer, partition));
                local.cx.notify_after_barrier(writer, DurabilityLevel::Synced);
            }
        }
    }
}

/// Returns `true` if `partition` is still being copied to `node`, which was not an owner before.
pub(super) fn is_new_owner(layout: &Layout, partition: PartitionId, node: NodeId) -> bool {
    match layout.assignment(partition) {
        Some(Assignment::WriteBothReadOld { from, to }) => to.contains(&node) && !from.contains(&node),
        _ => false,
    }
}
