//! Comparing a differing leaf, one page of rows at a time.
//!
//! This node sends its keys with the digests of their clocks. The peer replies with the objects that this node lacks, and names
//! those that it lacks itself. The leaf goes on once all of them are merged, here and there.

use bytes::Bytes;
use gramme_api::{Mark, Place};
use gramme_object::{Key, Object};
use gramme_quorum::Seat;
use gramme_ring::{NodeId, PartitionId};
use gramme_shard::{Local, repair_level, request_header};
use gramme_step::{Brought, Demand, Instant, RequestId, Rows, Scanner, Writer};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{Class, RangeReply, Repair};

/// The timeout for answers, in microseconds.
pub(super) const PATIENCE: u64 = 10_000_000;

/// A leaf that is being compared.
#[derive(Debug)]
pub(super) struct Task {
    peer: NodeId,
    pub(super) partition: PartitionId,
    /// The first hash that was not compared yet, and the last one of the leaf.
    pub(super) next: u64,
    pub(super) last: u64,
    /// The last key of the hash `next` that was compared.
    pub(super) after: Option<Key>,
    /// The rows being compared. The peer may request some.
    pub(super) rows: Vec<(Place, Bytes)>,
    /// The peer's rows that wait for room.
    arrived: Vec<(Key, Bytes)>,
    pub(super) keys: u64,
    pub(super) bytes: u64,
    /// How far the present page was compared.
    pub(super) through: Mark,
    /// How many rows are still being merged, here or at the peer.
    pub(super) merging: usize,
    /// Whether every state was merged.
    pub(super) is_whole: bool,
    /// Whether both sums of the leaf are as in the last exchange. The difference can then not be repaired, and is no reason to
    /// compare again soon.
    pub(super) is_as_before: bool,
    /// When the peer counts as silent. `None` while the next page waits for the budget.
    pub(super) until: Option<Instant>,
}

impl Task {
    /// Begins to compare a leaf.
    pub(super) fn begin(
        local: &mut Local<'_>,
        peer: NodeId,
        (partition, leaf): (PartitionId, u32),
        is_as_before: bool,
    ) -> (u64, Self) {
        let (next, last) = local.node.map.leaf_range(partition, leaf);
        let mut task = Self {
            peer,
            partition,
            next,
            last,
            rows: Vec::new(),
            arrived: Vec::new(),
            keys: 0,
            bytes: 0,
            after: None,
            through: Mark::default(),
            merging: 0,
            is_whole: true,
            is_as_before,
            until: None,
        };
        let number = local.cx.next_number();
        task.read(local, number);
        (number, task)
    }

    /// Reads the next rows.
    pub(super) fn read(&mut self, local: &mut Local<'_>, number: u64) {
        self.until = Some(local.cx.now.monotonic + PATIENCE);
        let rows = Rows::Range { partition: self.partition, first: self.next, last: self.last };
        local.shard.scan(
            local.cx,
            rows,
            self.after.clone().map(|key| local.node.map.place(key)),
            Scanner::Leaf(number, self.peer),
        );
    }

    /// Keeps the received objects for [`Self::merge_arrived`].
    pub(super) fn take(&mut self, reply: &RangeReply) {
        self.through = Mark { hash: reply.through, key: reply.until.clone() };
        // The peer may hold acknowledged writes that it cannot read, and that are not here.
        self.is_whole &= !reply.is_damaged;
        self.arrived = reply.objects.iter().rev().cloned().collect();
        self.bytes += self.arrived.iter().map(|(_, stored)| stored.len() as u64).sum::<u64>();
    }

    /// Merges as many as there is room for; the others follow when these are stored. A leaf that is given up begins again at its
    /// first key, so that a large group would hardly ever end. Returns whether the leaf can go on.
    pub(super) fn merge_arrived(&mut self, local: &mut Local<'_>, number: u64) -> bool {
        while let Some((key, stored)) = self.arrived.last().cloned()
            && self.merge(local, number, &key, &stored, self.merging > 0)
        {
            self.arrived.pop();
            self.until = Some(local.cx.now.monotonic + PATIENCE);
        }
        self.arrived.is_empty() || self.merging > 0
    }

    /// The rows that the peer requests, except those that its own reply already includes. They count as being merged until
    /// the peer has answered.
    pub(super) fn take_wanted(&mut self, reply: &RangeReply) -> Vec<(Place, Bytes)> {
        let is_known = |(place, ours): &(Place, Bytes)| {
            let theirs = reply.objects.iter().find(|(key, _)| *key == place.key);
            theirs.is_some_and(|(_, theirs)| includes(theirs, ours))
        };
        let rows = std::mem::take(&mut self.rows).into_iter();
        let wanted = rows.filter(|row| reply.wants.contains(&row.0.key) && !is_known(row));
        let wanted: Vec<_> = wanted.collect();
        self.merging += wanted.len();
        self.bytes += wanted.iter().map(|(_, stored)| stored.len() as u64).sum::<u64>();
        wanted
    }

    pub(super) fn merge(
        &mut self,
        local: &mut Local<'_>,
        number: u64,
        key: &Key,
        stored: &Bytes,
        can_wait: bool,
    ) -> bool {
        let place = local.node.map.place(key.clone());
        let decoded = Object::decode(stored).ok().filter(|_| place.partition == self.partition);
        let Some(object) = decoded else {
            self.is_whole = false;
            return true;
        };
        let Local { cx, node, shard } = local;
        // Rows that can wait keep the room of background work full.
        let room = if can_wait { Class::Background } else { Class::Foreground };
        if !cx.has_room_for(object.has_value()) || shard.is_full(cx, room) {
            return false;
        }
        self.merging += 1;
        let writer = Writer::Exchange(number, self.peer);
        let demand = Demand { writer, level: repair_level(node, key), class: Class::Background };
        let brought = Brought { object, stored: stored.clone() };
        shard.merge(cx, &place, brought, demand);
        true
    }
}

/// Whether one stored state includes another.
fn includes(theirs: &Bytes, ours: &Bytes) -> bool {
    let (Ok(theirs), Ok(ours)) = (Object::decode(theirs), Object::decode(ours)) else { return false };
    let mut both = theirs.clone();
    both.merge(&ours);
    both == theirs
}

pub(super) fn send_repair(local: &mut Local<'_>, to: NodeId, place: &Place, object: Bytes) -> RequestId {
    let Local { cx, node, .. } = local;
    let id = cx.next_request();
    let header = request_header(node, place.partition);
    let repair = Repair { header, key: place.key.clone(), seat: Seat::default(), object };
    cx.send(to, id, PATIENCE, PeerMessage::Repair(repair));
    id
}
