//! Copying partitions that move: a new owner pulls from old ones, and an owner from a former one.
//!
//! Both are normal exchanges, so data that is already present is not sent again, and an aborted copy resumes. Only the side
//! that starts is fixed. Between an old and a new owner the new one starts, since otherwise both would send everything. At
//! first it pulls from a single old owner. A former owner only sends data, and receives none.

use std::collections::BTreeMap;

use gramme_ring::change::{Entry, Rank};
use gramme_ring::transfer::Arrivals;
use gramme_ring::{Layout, NodeId, PartitionId};
use gramme_shard::Local;
use gramme_step::{Caller, Instant, Level, RequestId, Writer};
use gramme_wire::peer::Status;

use super::full_sync::Whole;

/// Maximum number of partitions that other nodes may hand over at the same time.
const DRAINS: usize = 4_096;
/// Interval of exchanges with peers that still have data to take over, in microseconds.
const NUDGE: u64 = 500_000;
/// Lifetime of a request to take over a partition, in microseconds. The sender repeats it every few seconds while it has the
/// partition. Also how long a source may fail to read its rows.
const LASTING: u64 = 30_000_000;

/// A request to take over a partition.
#[derive(Clone, Copy, Debug)]
struct Drain {
    /// The number of the latest request.
    id: RequestId,
    /// When the first request came. A copy that began earlier does not count.
    since: Instant,
    /// When the latest request came. A node that has dropped the partition asks no more.
    heard: Instant,
}

impl Drain {
    fn is_meant(&self, now: Instant) -> bool {
        now < self.heard + LASTING
    }
}

#[derive(Debug, Default)]
pub(super) struct Moving {
    arrivals: Arrivals,
    drains: BTreeMap<(NodeId, PartitionId), Drain>,
    /// Nodes that could not read all of a partition, and since when.
    unread: BTreeMap<(NodeId, PartitionId), Instant>,
    nudge: Instant,
}

impl Moving {
    pub(super) fn on_gone(&mut self, peer: NodeId) {
        self.drains.retain(|(from, _), _| *from != peer);
        self.unread.retain(|(from, _), _| *from != peer);
    }

    /// Another node asks this one to take over its copy of a partition.
    pub(super) fn take_over(
        &mut self,
        now: Instant,
        asker: Caller,
        partition: PartitionId,
    ) -> Result<(), Status> {
        self.drains.retain(|_, asked| asked.is_meant(now));
        if self.drains.len() >= DRAINS {
            return Err(Status::Busy);
        }
        let (id, since, heard) = (asker.id, now, now);
        let asked = self.drains.entry((asker.node, partition)).or_insert(Drain { id, since, heard });
        (asked.id, asked.heard) = (id, now);
        Ok(())
    }

    /// Whether it is time to look again for nodes to take data from.
    pub(super) fn nudge(&mut self, now: Instant) -> bool {
        let is_due = now >= self.nudge && !(self.arrivals.is_empty() && self.drains.is_empty());
        self.nudge = if is_due { now + NUDGE } else { self.nudge };
        is_due
    }

    /// Applies a layout that changes the owners of these partitions.
    pub(super) fn on_layout(&mut self, me: NodeId, layout: &Layout, changed: &[PartitionId]) {
        self.arrivals.on_layout(me, layout);
        self.drains.retain(|(_, partition), _| !changed.contains(partition));
        self.unread.retain(|(_, partition), _| !changed.contains(partition));
        self.nudge = Instant::default();
    }

    /// The partitions that this node has taken over completely. `fenced` is the layout on its disk.
    pub(super) fn complete(&self, local: &Local<'_>, fenced: Rank) -> Vec<PartitionId> {
        self.arrivals.complete(fenced, |node, partition| self.is_there(local, node, partition))
    }

    pub(super) fn note_unread(&mut self, now: Instant, peer: NodeId, partition: PartitionId) {
        self.unread.entry((peer, partition)).or_insert(now);
    }

    /// Whether a node can supply its whole copy of a partition. After a read error the node is asked again, and given up
    /// only if it still cannot read everything after a while.
    fn is_there(&self, local: &Local<'_>, node: NodeId, partition: PartitionId) -> bool {
        let now = local.cx.now.monotonic;
        let is_given_up = self.unread.get(&(node, partition)).is_some_and(|since| *since + LASTING <= now);
        local.node.peers.is_sound(node, partition, now) && !is_given_up
    }

    /// Whether a partition may be taken from a node first. One that cannot read everything is used only if there is no
    /// other.
    fn is_source(&self, local: &Local<'_>, node: NodeId, partition: PartitionId) -> bool {
        let is_other = |other: NodeId| other != node && self.is_there(local, other, partition);
        let is_last = || !local.node.map.owners(partition).any(is_other);
        let is_sound = local.node.peers.is_sound(node, partition, local.cx.now.monotonic);
        self.is_there(local, node, partition) || is_sound && is_last()
    }

    pub(super) fn on_lost(&mut self) {
        self.arrivals.on_lost();
        self.drains.clear();
    }

    /// The partitions to take over from a peer.
    pub(super) fn wanted<'a>(
        &'a self,
        local: &'a Local<'_>,
        peer: NodeId,
    ) -> impl Iterator<Item = PartitionId> + 'a {
        let now = local.cx.now.monotonic;
        let arrivals = self.arrivals.wanted(peer, |node, partition| self.is_source(local, node, partition));
        let drains =
            self.drains.iter().filter(move |((from, _), asked)| *from == peer && asked.is_meant(now));
        let drains = drains.map(|((_, partition), _)| *partition);
        let is_held = local.node.peers.hold.1;
        arrivals.into_iter().filter(move |_| !is_held).chain(drains)
    }

    /// Whether a differing partition is to be compared with a peer that it is not pulled from.
    pub(super) fn is_compared(&self, local: &Local<'_>, peer: NodeId, partition: PartitionId) -> bool {
        let layout = local.node.map.layout();
        match arrives(layout, partition, local.cx.me()) {
            true => self.arrivals.has_taken(partition, peer),
            false => !arrives(layout, partition, peer),
        }
    }

    /// Records complete pulls of partitions.
    pub(super) fn on_whole(&mut self, local: &mut Local<'_>, whole: &[Whole]) {
        for &Whole { partition, peer, began, counts, fenced } in whole {
            self.unread.remove(&(peer, partition));
            if counts {
                self.arrivals.on_taken(partition, peer, fenced);
            }
            if let Some(asked) = self.drains.get(&(peer, partition)).filter(|asked| began >= asked.since) {
                let writer = Writer::TakeOver { caller: Caller { node: peer, id: asked.id }, partition };
                self.drains.remove(&(peer, partition));
                local.cx.confirm(writer, Level::Synced);
            }
        }
    }
}

/// Whether a partition moves to a node that had nothing of it before.
pub(super) fn arrives(layout: &Layout, partition: PartitionId, node: NodeId) -> bool {
    match layout.entry(partition) {
        Some(Entry::Joining { from, to }) => to.contains(&node) && !from.contains(&node),
        _ => false,
    }
}
