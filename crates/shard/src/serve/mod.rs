//! Requests of coordinators to this node as a replica. It may be the coordinator itself.

pub mod retire;
pub mod compare;
pub mod keys;
mod range;

use bytes::Bytes;
use gramme_api::{Place, Space};
use gramme_object::{Object, StoredObject};
use gramme_ring::{NodeId, PartitionId};
use gramme_step::{Brought, Caller, Covered, Demand, Level, LoadFailed, Reader, RequestId, View, Writer};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{
    Class, Durability, Hint, HintReply, Read, ReadReply, Repair, ReplyHeader, RequestHeader, Status,
    TakeOverReply, Write, WriteReply,
};

use crate::shard_context::{Local, counted, failure, known_tenures, repair_level, reply_header};

impl Local<'_> {
    pub fn on_read(&mut self, from: NodeId, id: RequestId, read: Read) {
        let Read { header, key, withhold, asked } = read;
        let (caller, place) = (Caller { node: from, id }, self.node.map.place(key));
        let admitted = self.admit(&header, &place).and_then(|()| match self.shard.is_crowded(self.cx) {
            true => Err(Status::Busy),
            false => Ok(()),
        });
        match (admitted, asked.as_ref().and_then(|asked| asked.span.clone())) {
            (Ok(()), Some(span)) => self.on_span(caller, header, place, span),
            (Ok(()), None) => {
                self.cx.stats.replica_reads += u64::from(from != self.cx.me());
                let Self { cx, shard, .. } = self;
                let reader = Reader { caller, withhold, asked };
                match shard.owns(place.partition) {
                    true => shard.read(cx, &place, reader),
                    false => shard.read_hints(cx, &place, reader),
                }
            }
            (Err(status), _) => self.send_read_reply(caller, &place, status, None),
        }
    }

    pub fn on_write(&mut self, from: NodeId, id: RequestId, write: Write) {
        let place = self.node.map.place(write.key.clone());
        let (caller, partition) = (Caller { node: from, id }, place.partition);
        let writer = Writer::Peer { caller, partition, seat: write.seat, dot: Some(write.dot) };
        match self.admit_write(&place, &write) {
            Ok((place, object, level)) => {
                self.cx.stats.replica_writes += u64::from(place.space == Space::Data && from != self.cx.me());
                let brought = Brought { object, stored: write.object };
                let demand = Demand { writer, level, class: Class::Foreground };
                self.shard.merge(self.cx, &place, brought, demand);
            }
            Err(status) => self.answer_write(writer, status, Covered::default()),
        }
    }

    /// Another node delivers a hint, and drops it after the reply. So this node only replies once the hint is synced.
    pub fn on_hint(&mut self, from: NodeId, id: RequestId, hint: Hint) {
        let Hint { header, key, object: stored } = hint;
        let place = self.node.map.place(key);
        let writer = Writer::Hint { caller: Caller { node: from, id }, partition: place.partition };
        match self.admit_state(&header, &place, &stored) {
            Ok(object) => {
                self.cx.stats.hints_received += 1;
                let brought = Brought { object, stored };
                let demand = Demand { writer, level: Level::Synced, class: Class::Background };
                self.shard.merge(self.cx, &place, brought, demand);
            }
            Err(status) => self.answer_write(writer, status, Covered::default()),
        }
    }

    /// The state in a repair or a hint, if this node may take it.
    fn admit_state(
        &mut self,
        header: &RequestHeader,
        place: &Place,
        stored: &Bytes,
    ) -> Result<Object, Status> {
        self.admit(header, place)?;
        if !self.shard.owns(place.partition) {
            return Err(Status::NotOwner);
        }
        let object = Object::decode(stored).map_err(|_| Status::Refused)?;
        self.admit_bytes(object.has_value(), Class::Background)?;
        Ok(object)
    }

    pub fn on_repair(&mut self, from: NodeId, id: RequestId, repair: Repair) {
        let Repair { header, key, seat, object: stored } = repair;
        let place = self.node.map.place(key);
        let (caller, partition) = (Caller { node: from, id }, place.partition);
        let writer = Writer::Peer { caller, partition, seat, dot: None };
        match self.admit_state(&header, &place, &stored) {
            Ok(object) => {
                let level = repair_level(self.node, &place.key);
                let brought = Brought { object, stored };
                let demand = Demand { writer, level, class: Class::Background };
                self.shard.merge(self.cx, &place, brought, demand);
            }
            Err(status) => self.answer_write(writer, status, Covered::default()),
        }
    }

    /// Whether this node may act on a request at all.
    fn admit(&self, header: &RequestHeader, place: &Place) -> Result<(), Status> {
        self.admit_partition(header)?;
        if header.partition == place.partition { Ok(()) } else { Err(Status::NotOwner) }
    }

    /// The same for a request that is not about a single key. Requests of a later epoch wait until the layout is here.
    pub fn admit_partition(&self, header: &RequestHeader) -> Result<(), Status> {
        let partition = header.partition;
        if header.epoch < self.node.map.epoch(partition) {
            // A coordinator with an old layout must not act on data that this replica has left behind. A fallback obeys too.
            return Err(Status::Stale);
        }
        if !self.shard.owns(partition) && self.node.map.layout().is_holder(partition, self.cx.me()) {
            // Its old copy of the partition is still being dropped.
            return Err(Status::Busy);
        }
        Ok(())
    }

    /// Whether the disk can take more.
    fn admit_bytes(&mut self, has_value: bool, class: Class) -> Result<(), Status> {
        if !self.cx.has_room_for(has_value) {
            return Err(Status::WriteStopped);
        }
        if self.shard.is_full(self.cx, class) || self.shard.is_crowded(self.cx) {
            self.cx.stats.replica_busy += 1;
            return Err(Status::Busy);
        }
        Ok(())
    }

    /// The place where a write is stored, its state, and the durability needed to acknowledge it.
    fn admit_write(&mut self, place: &Place, write: &Write) -> Result<(Place, Object, Level), Status> {
        self.admit(&write.header, place)?;
        let place = match self.shard.owns(place.partition) {
            true => place.clone(),
            false => self.node.map.hint_place(place, write.seat).ok_or(Status::NotOwner)?,
        };
        self.admit_hint(&place, write.object.len() as u64)?;
        let brought = Object::decode(&write.object).map_err(|_| Status::Refused)?;
        let mut siblings = brought.siblings().iter();
        let Some((_, sibling)) = siblings.find(|(dot, _)| *dot == write.dot) else {
            return Err(Status::Refused);
        };
        self.admit_bytes(!sibling.is_tombstone(), Class::Foreground)?;
        let millis = self.node.clock.millis(self.cx.now);
        if sibling.stamp.is_runaway(millis) {
            return Err(Status::Refused);
        }
        self.cx.observe(sibling.stamp, millis);
        let level = match write.durability {
            Durability::Synced => Level::Synced,
            Durability::Buffered => Level::Written,
        };
        Ok((place, brought, level))
    }

    /// Whether `bytes` more may be kept as a hint, if the write is for another node.
    pub fn admit_hint(&mut self, place: &Place, bytes: u64) -> Result<(), Status> {
        let Space::Hints(target) = place.space else { return Ok(()) };
        let kept = self.shard.backlogs().get(&target).map_or(0, |backlog| backlog.bytes);
        if kept + bytes > self.cx.bounds.hints || self.node.map.is_leaving(self.cx.me()) {
            self.cx.stats.hints_refused += 1;
            return Err(Status::HintsFull);
        }
        Ok(())
    }

    /// Answers a coordinator's read.
    pub fn answer_read(&mut self, reader: &Reader, place: &Place, result: Result<View, LoadFailed>) {
        let Reader { caller, withhold, .. } = *reader;
        let Ok(mut view) = result else {
            return self.send_read_reply(caller, place, Status::DiskError, None);
        };
        if withhold > 0 {
            self.cx.stats.values_withheld += view.withhold(withhold as usize);
        }
        let status = counted(self.shard, place.partition, Status::DoneSynced);
        self.send_read_reply(caller, place, status, Some(view));
    }

    fn send_read_reply(&mut self, caller: Caller, place: &Place, status: Status, view: Option<View>) {
        let header = reply_header(self.node, self.shard, place.partition, status);
        let (object, told) = match view {
            Some(View { object, stored, told }) => (StoredObject::new(object, stored), told),
            None => Default::default(),
        };
        self.cx.answer(caller, PeerMessage::ReadReply(ReadReply { header, object, told }));
    }

    /// Answers a coordinator's write or repair.
    pub fn answer_write(&mut self, writer: Writer, status: Status, covered: Covered) {
        let (caller, partition, seat, is_repair) = match writer {
            Writer::Peer { caller, partition, seat, dot } => (caller, partition, seat, dot.is_none()),
            Writer::Hint { caller, partition } => {
                // It may have been the only copy, and is dropped there now.
                if status == Status::DoneSynced {
                    self.node.map.holders(partition).for_each(|owner| self.cx.note_lacking(owner));
                }
                let header = reply_header(self.node, self.shard, partition, status);
                return self.cx.answer(caller, PeerMessage::HintReply(HintReply { header }));
            }
            Writer::Roots { caller, reply } => {
                return self.cx.answer(caller, PeerMessage::RootsReply(*reply));
            }
            Writer::Close { caller, partition } => {
                return self.answer_close(caller, partition, status, Vec::new());
            }
            Writer::Exchange(..)
            | Writer::Properties(..)
            | Writer::Layout(_)
            | Writer::Vote
            | Writer::Progress { .. }
            | Writer::TakeOver { .. }
            | Writer::Nobody => return,
        };
        // A copy that does not count says so, even if the write succeeded.
        let status = if failure(status).is_none() { counted(self.shard, partition, status) } else { status };
        let known = known_tenures(self.node, self.shard, partition);
        let header = ReplyHeader { known, ..reply_header(self.node, self.shard, partition, status) };
        let Covered { dots: covered, object } = covered;
        // A put's coordinator does not need it, since it drops no versions.
        let object = if is_repair { object } else { Bytes::new() };
        let reply = WriteReply { header, seat, covered, object };
        self.cx.answer(caller, PeerMessage::WriteReply(reply));
    }

    pub fn answer_take_over(&mut self, caller: Caller, partition: PartitionId, status: Status) {
        let header = reply_header(self.node, self.shard, partition, status);
        self.cx.answer(caller, PeerMessage::TakeOverReply(TakeOverReply { header }));
    }
}
