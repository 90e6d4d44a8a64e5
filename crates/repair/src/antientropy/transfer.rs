//! Copying partitions that move: a new owner pulls from old ones, and an owner from a former one.
//!
//! Both are normal exchanges, so data that is already present is not sent again, and an aborted copy resumes. Only the side
//! that starts is fixed. Between an old and a new owner the new one starts, since otherwise both would send everything. At
//! first it pulls from a single old owner. A former owner only sends data, and receives none.

use std::collections::BTreeMap;

use gramme_ring::change::{Assignment, LayoutId};
use gramme_ring::transfer::InboundTransfers;
use gramme_ring::{Layout, NodeId, PartitionId};
use gramme_shard::ShardContext;
use gramme_step::{DurabilityLevel, Instant, ReplyTo, RequestId, WriteWaiter};
use gramme_wire::peer::ReplicaStatus;

use super::full_sync::CompletedSync;

/// Maximum number of partitions that other nodes may hand over at the same time.
const MAX_CONCURRENT_DRAINS: usize = 4_096;
/// Interval of exchanges with peers that still have data to take over, in microseconds.
const POLL_INTERVAL_US: u64 = 500_000;
/// Lifetime of a request to take over a partition, in microseconds. The sender repeats it every few seconds while it has the
/// partition. Also how long a source may fail to read its rows.
const DRAIN_TTL_US: u64 = 30_000_000;

/// A request to take over a partition.
#[derive(Clone, Copy, Debug)]
struct PendingDrain {
    /// The number of the latest request.
    id: RequestId,
    /// When the first request came. A copy that began earlier does not count.
    since: Instant,
    /// When the latest request came. A node that has dropped the partition asks no more.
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
    /// Nodes that could not read all of a partition, and since when.
    read_errors: BTreeMap<(NodeId, PartitionId), Instant>,
    poll_due: Instant,
}

impl PartitionTransfers {
    pub(super) fn on_peer_down(&mut self, peer: NodeId) {
        self.drains.retain(|(from, _), _| *from != peer);
        self.read_errors.retain(|(from, _), _| *from != peer);
    }

    /// Another node asks this one to take over its copy of a partition.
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
        let (id, since, last_request_at) = (requester.id, now, now);
        let drain = self.drains.entry((requester.node, partition)).or_insert(PendingDrain {
            id,
            since,
            last_request_at,
        });
        (drain.id, drain.last_request_at) = (id, now);
        Ok(())
    }

    /// Whether it is time to look again for nodes to take data from.
    pub(super) fn poll_due(&mut self, now: Instant) -> bool {
        let is_due = now >= self.poll_due && !(self.inbound.is_empty() && self.drains.is_empty());
        self.poll_due = if is_due { now + POLL_INTERVAL_US } else { self.poll_due };
        is_due
    }

    /// Applies a layout that changes the owners of these partitions.
    pub(super) fn on_layout(&mut self, local_id: NodeId, layout: &Layout, changed: &[PartitionId]) {
        self.inbound.on_layout(local_id, layout);
        self.drains.retain(|(_, partition), _| !changed.contains(partition));
        self.read_errors.retain(|(_, partition), _| !changed.contains(partition));
        self.poll_due = Instant::default();
    }

    /// The partitions that this node has taken over completely. `fenced` is the layout on its disk.
    pub(super) fn completed(&self, local: &ShardContext<'_>, fenced: LayoutId) -> Vec<PartitionId> {
        self.inbound.completed(fenced, |node, partition| self.is_available(local, node, partition))
    }

    pub(super) fn record_read_error(&mut self, now: Instant, peer: NodeId, partition: PartitionId) {
        self.read_errors.entry((peer, partition)).or_insert(now);
    }

    /// Whether a node can supply its whole copy of a partition. After a read error the node is asked again, and given up
    /// only if it still cannot read everything after a while.
    fn is_available(&self, local: &ShardContext<'_>, node: NodeId, partition: PartitionId) -> bool {
        let now = local.cx.now.monotonic;
        let is_abandoned =
            self.read_errors.get(&(node, partition)).is_some_and(|since| *since + DRAIN_TTL_US <= now);
        local.cluster.peers.is_eligible_for(node, partition, now) && !is_abandoned
    }

    /// Whether a partition may be taken from a node first. One that cannot read everything is used only if there is no
    /// other.
    fn is_source(&self, local: &ShardContext<'_>, node: NodeId, partition: PartitionId) -> bool {
        let is_other = |other: NodeId| other != node && self.is_available(local, other, partition);
        let is_last = || !local.cluster.map.read_owners(partition).any(is_other);
        let is_eligible = local.cluster.peers.is_eligible_for(node, partition, local.cx.now.monotonic);
        self.is_available(local, node, partition) || is_eligible && is_last()
    }

    pub(super) fn on_data_loss(&mut self) {
        self.inbound.on_data_loss();
        self.drains.clear();
    }

    /// The partitions to take over from a peer.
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

    /// Whether a differing partition is to be compared with a peer that it is not pulled from.
    pub(super) fn is_compared(&self, local: &ShardContext<'_>, peer: NodeId, partition: PartitionId) -> bool {
        let layout = local.cluster.map.layout();
        match is_new_owner(layout, partition, local.cx.local_id()) {
            true => self.inbound.has_received(partition, peer),
            false => !is_new_owner(layout, partition, peer),
        }
    }

    /// Records complete pulls of partitions.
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

/// Whether a partition moves to a node that had nothing of it before.
pub(super) fn is_new_owner(layout: &Layout, partition: PartitionId, node: NodeId) -> bool {
    match layout.assignment(partition) {
        Some(Assignment::WriteBothReadOld { from, to }) => to.contains(&node) && !from.contains(&node),
        _ => false,
    }
}
