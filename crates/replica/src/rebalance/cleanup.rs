//! Hands over the partitions that this node no longer owns (`docs/ring-change.md`): asks the owners to take them over, and drops
//! those that enough owners have. Also tells other nodes how far this one is with the partitions that move.

use std::collections::{BTreeMap, BTreeSet};

use gramme_api::{Machine, Place};
use gramme_base::planted;
use gramme_gossip::Opinion;
use gramme_repair::Exchanges;
use gramme_ring::change::Rank;
use gramme_ring::transfer::Departures;
use gramme_ring::{NodeId, PartitionId};
use gramme_shard::{Local, failure, request_header};
use gramme_step::{Instant, LoadFailed, Page, RequestId};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{Class, Health, Progress, TakeOver, TakeOverReply};

/// Time to live of these messages, in microseconds.
const TTL: u64 = 5_000_000;
/// How long after a failure an owner is asked again, in microseconds.
const AGAIN: u64 = 2_000_000;

#[derive(Debug, Default)]
pub(crate) struct Leaving {
    departures: Departures,
    /// Open requests to take over a partition: its id, the asked owner, and the epoch.
    asked: BTreeMap<RequestId, (PartitionId, NodeId, Rank)>,
    /// The partition whose rows are being dropped.
    dropping: Option<Dropping>,
}

/// A pass over the rows of a partition, which drops them. A partition is empty after a pass that has found none.
#[derive(Debug)]
struct Dropping {
    partition: PartitionId,
    has_found: bool,
    /// Where it goes on when there is room for more batches.
    paused: Option<Place>,
}

impl Leaving {
    /// The layout in force is on the disk. From now on, nothing is added to partitions that this node no longer owns.
    pub(crate) fn on_fenced(&mut self, local: &mut Local<'_>) {
        if local.node.layouts.fenced() == local.node.map.layout().rank() {
            self.departures.on_layout(local.node.map.layout(), local.shard.left());
        }
        if planted!(DropUnconfirmed) {
            let left: Vec<_> = local.shard.left().collect();
            left.into_iter().for_each(|partition| local.shard.begin_dropping(local.cx, partition));
        }
    }

    /// Looks for something to hand over, and for something to drop.
    pub(crate) fn on_timer(&mut self, local: &mut Local<'_>) {
        self.ask_to_take(local);
        self.drop_next(local);
    }

    /// Asks owners to take over the partitions that are left here.
    fn ask_to_take(&mut self, local: &mut Local<'_>) {
        let now = local.cx.now.monotonic;
        let Self { departures, asked, .. } = self;
        let peers = &local.node.peers;
        let due = departures.due(now.0, |node| peers.state(node) == Opinion::Alive);
        // The replies to earlier requests were lost.
        let again: BTreeSet<_> = due.iter().copied().collect();
        asked.retain(|_, (partition, owner, _)| !again.contains(&(*partition, *owner)));
        for (partition, owner) in due {
            let Local { cx, node, .. } = local;
            let id = cx.next_request();
            let header = request_header(node, partition);
            asked.insert(id, (partition, owner, header.epoch));
            cx.send(owner, id, TTL, PeerMessage::TakeOver(TakeOver { header }));
        }
    }

    pub(crate) fn on_take_over_reply(
        &mut self,
        local: &mut Local<'_>,
        from: NodeId,
        id: RequestId,
        reply: &TakeOverReply,
    ) {
        let Some((partition, owner, epoch)) = self.asked.remove(&id).filter(|(_, owner, _)| *owner == from)
        else {
            return;
        };
        if failure(reply.header.status).is_some() {
            return self.departures.on_failed(partition, owner, (local.cx.now.monotonic + AGAIN).0);
        }
        if self.departures.on_done(partition, owner, epoch) {
            self.departures.forget(partition);
            local.shard.begin_dropping(local.cx, partition);
            self.drop_next(local);
        }
    }

    /// A request has certainly not been done.
    pub(crate) fn on_failed(&mut self, now: Instant, id: RequestId) {
        if let Some((partition, owner, _)) = self.asked.remove(&id) {
            self.departures.on_failed(partition, owner, (now + AGAIN).0);
        }
    }

    /// Begins a pass over a partition to drop, or goes on with it, if there is room.
    fn drop_next(&mut self, local: &mut Local<'_>) {
        let Local { cx, shard, .. } = local;
        if shard.is_full(cx, Class::Background) {
            return;
        }
        if let Some(pass) = &mut self.dropping {
            if let Some(after) = pass.paused.take() {
                shard.scan_dropped(cx, pass.partition, Some(after));
            }
        } else {
            let next = shard.next_to_drop();
            self.dropping = next.map(|partition| Dropping { partition, has_found: false, paused: None });
            if let Some(partition) = next {
                shard.scan_dropped(cx, partition, None);
            }
        }
    }

    /// Rows of a partition that is being dropped were read.
    pub(crate) fn on_page(
        &mut self,
        local: &mut Local<'_>,
        partition: PartitionId,
        result: Result<Page, LoadFailed>,
    ) {
        // After a split, a page may be of a partition that is no more.
        let Some(mut pass) = self.dropping.take_if(|pass| pass.partition == partition) else { return };
        let Local { cx, node, shard } = local;
        // If the read failed, the next pass repeats it.
        let Ok(page) = result else { return };
        pass.has_found |= !page.rows.is_empty();
        for (place, _) in &page.rows {
            shard.drop_row(cx, place);
        }
        // A page may be empty and not the last: its rows may have been removed since.
        let is_last = page.next.is_none() || planted!(StopAtGap) && page.rows.is_empty();
        if !is_last {
            self.dropping = Some(Dropping { paused: page.next, ..pass });
            return self.drop_next(local);
        }
        if !pass.has_found || planted!(StopAtGap) {
            shard.end_dropping(cx, node.map.layout(), partition);
        }
        self.drop_next(local);
    }
}

/// A lane's progress with the partitions that move.
pub(crate) fn progress(local: &Local<'_>, exchanges: &Exchanges) -> Progress {
    let Local { node, shard, .. } = local;
    let fenced = node.layouts.fenced();
    let is_moving = |partition: &PartitionId| !node.map.is_settled(*partition);
    let uncounted = |partition: &PartitionId| is_moving(partition) && shard.counts(*partition).is_err();
    let mut complete = match planted!(CompleteEarly) {
        true => node.map.layout().moving().map(|(partition, _)| partition).collect(),
        false => exchanges.complete(local, fenced),
    };
    complete.retain(|partition| !uncounted(partition));
    let uncounted = shard.totals().map(|(id, _)| id).filter(uncounted).collect();
    let Machine { is_mute, disk_used } = local.cx.machine;
    let is_behind = exchanges.is_behind(local.cx, node);
    let health =
        Health { large_groups: Vec::new(), is_behind, has_rival: node.peers.has_rival(), is_mute, disk_used };
    Progress { layout: fenced, complete, uncounted, keeps: shard.has_foreign(), health }
}
