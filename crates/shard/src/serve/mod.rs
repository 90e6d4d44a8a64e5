//! Requests of coordinators to this node as a replica. It may be the coordinator itself.

pub mod compare;
pub mod keys;
mod range;
pub mod retire;

use bytes::Bytes;
use gramme_api::{HashedKey, Namespace};
use gramme_object::{Object, StoredObject};
use gramme_ring::{NodeId, PartitionId};
use gramme_step::{
    DurabilityLevel, IncomingObject, LoadFailed, ObjectSnapshot, ReadWaiter, ReplyTo, RequestId, Superseded,
    WriteOptions, WriteWaiter,
};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{
    DrainReply, Durability, Hint, HintReply, Priority, Read, ReadReply, Repair, ReplicaStatus, ReplyHeader,
    RequestHeader, Write, WriteReply,
};

use crate::shard_context::{
    ShardContext, known_actor_epochs, repair_durability, reply_header, status_if_eligible, to_replica_error,
};

impl ShardContext<'_> {
    pub fn on_read(&mut self, from: NodeId, id: RequestId, read: Read) {
        let Read { header, key, omit_above_bytes, extras } = read;
        let (reply_to, hashed_key) = (ReplyTo { node: from, id }, self.cluster.map.hash_key(key));
        let admitted =
            self.admit(&header, &hashed_key).and_then(|()| match self.store.is_overloaded(self.cx) {
                true => Err(ReplicaStatus::Overloaded),
                false => Ok(()),
            });
        match (admitted, extras.as_ref().and_then(|extras| extras.key_range.clone())) {
            (Ok(()), Some(key_range)) => self.on_range_read(reply_to, header, hashed_key, key_range),
            (Ok(()), None) => {
                self.cx.stats.replica_reads += u64::from(from != self.cx.local_id());
                let Self { cx, store, .. } = self;
                let reader = ReadWaiter { reply_to, omit_above_bytes, extras };
                match store.owns(hashed_key.partition) {
                    true => store.read(cx, &hashed_key, reader),
                    false => store.read_hints(cx, &hashed_key, reader),
                }
            }
            (Err(status), _) => self.send_read_reply(reply_to, &hashed_key, status, None),
        }
    }

    pub fn on_write(&mut self, from: NodeId, id: RequestId, write: Write) {
        let hashed_key = self.cluster.map.hash_key(write.key.clone());
        let (reply_to, partition) = (ReplyTo { node: from, id }, hashed_key.partition);
        let writer =
            WriteWaiter::Peer { reply_to, partition, position: write.position, dot: Some(write.dot) };
        match self.admit_write(&hashed_key, &write) {
            Ok((hashed_key, object, level)) => {
                self.cx.stats.replica_writes +=
                    u64::from(hashed_key.namespace == Namespace::Data && from != self.cx.local_id());
                let incoming = IncomingObject { object, stored: write.object };
                let write_options = WriteOptions { writer, level, priority: Priority::Foreground };
                self.store.merge(self.cx, &hashed_key, incoming, write_options);
            }
            Err(status) => self.respond_write(writer, status, Superseded::default()),
        }
    }

    /// Another node delivers a hint, and drops it after the reply. So this node only replies once the hint is synced.
    pub fn on_hint(&mut self, from: NodeId, id: RequestId, hint: Hint) {
        let Hint { header, key, object: stored } = hint;
        let hashed_key = self.cluster.map.hash_key(key);
        let writer =
            WriteWaiter::Hint { reply_to: ReplyTo { node: from, id }, partition: hashed_key.partition };
        match self.admit_state(&header, &hashed_key, &stored) {
            Ok(object) => {
                self.cx.stats.hints_received += 1;
                let incoming = IncomingObject { object, stored };
                let write_options =
                    WriteOptions { writer, level: DurabilityLevel::Synced, priority: Priority::Background };
                self.store.merge(self.cx, &hashed_key, incoming, write_options);
            }
            Err(status) => self.respond_write(writer, status, Superseded::default()),
        }
    }

    /// The state in a repair or a hint, if this node may take it.
    fn admit_state(
        &mut self,
        header: &RequestHeader,
        hashed_key: &HashedKey,
        stored: &Bytes,
    ) -> Result<Object, ReplicaStatus> {
        self.admit(header, hashed_key)?;
        if !self.store.owns(hashed_key.partition) {
            return Err(ReplicaStatus::NotOwner);
        }
        let object = Object::decode(stored).map_err(|_| ReplicaStatus::Rejected)?;
        self.admit_bytes(object.has_value(), Priority::Background)?;
        Ok(object)
    }

    pub fn on_repair(&mut self, from: NodeId, id: RequestId, repair: Repair) {
        let Repair { header, key, position, object: stored } = repair;
        let hashed_key = self.cluster.map.hash_key(key);
        let (reply_to, partition) = (ReplyTo { node: from, id }, hashed_key.partition);
        let writer = WriteWaiter::Peer { reply_to, partition, position, dot: None };
        match self.admit_state(&header, &hashed_key, &stored) {
            Ok(object) => {
                let level = repair_durability(self.cluster, &hashed_key.key);
                let incoming = IncomingObject { object, stored };
                let write_options = WriteOptions { writer, level, priority: Priority::Background };
                self.store.merge(self.cx, &hashed_key, incoming, write_options);
            }
            Err(status) => self.respond_write(writer, status, Superseded::default()),
        }
    }

    /// Whether this node may act on a request at all.
    fn admit(&self, header: &RequestHeader, hashed_key: &HashedKey) -> Result<(), ReplicaStatus> {
        self.admit_partition(header)?;
        if header.partition == hashed_key.partition { Ok(()) } else { Err(ReplicaStatus::NotOwner) }
    }

    /// The same for a request that is not about a single key. Requests of a later epoch wait until the layout is here.
    pub fn admit_partition(&self, header: &RequestHeader) -> Result<(), ReplicaStatus> {
        let partition = header.partition;
        if header.epoch < self.cluster.map.epoch(partition) {
            // A coordinator with an old layout must not act on data that this replica has left behind. A fallback obeys too.
            return Err(ReplicaStatus::StaleEpoch);
        }
        if !self.store.owns(partition)
            && self.cluster.map.layout().is_any_owner(partition, self.cx.local_id())
        {
            // Its old copy of the partition is still being dropped.
            return Err(ReplicaStatus::Overloaded);
        }
        Ok(())
    }

    /// Whether the disk can take more.
    fn admit_bytes(&mut self, has_value: bool, priority: Priority) -> Result<(), ReplicaStatus> {
        if !self.cx.has_disk_space_for(has_value) {
            return Err(ReplicaStatus::DiskFull);
        }
        if self.store.is_full(self.cx, priority) || self.store.is_overloaded(self.cx) {
            self.cx.stats.replica_busy += 1;
            return Err(ReplicaStatus::Overloaded);
        }
        Ok(())
    }

    /// The place where a write is stored, its state, and the durability needed to acknowledge it.
    fn admit_write(
        &mut self,
        hashed_key: &HashedKey,
        write: &Write,
    ) -> Result<(HashedKey, Object, DurabilityLevel), ReplicaStatus> {
        self.admit(&write.header, hashed_key)?;
        let hashed_key = match self.store.owns(hashed_key.partition) {
            true => hashed_key.clone(),
            false => self.cluster.map.hint_key(hashed_key, write.position).ok_or(ReplicaStatus::NotOwner)?,
        };
        self.admit_hint(&hashed_key, write.object.len() as u64)?;
        let incoming = Object::decode(&write.object).map_err(|_| ReplicaStatus::Rejected)?;
        let mut siblings = incoming.siblings().iter();
        let Some((_, sibling)) = siblings.find(|(dot, _)| *dot == write.dot) else {
            return Err(ReplicaStatus::Rejected);
        };
        self.admit_bytes(!sibling.is_tombstone(), Priority::Foreground)?;
        let millis = self.cluster.clock.now_ms(self.cx.now);
        if sibling.timestamp.exceeds_max_skew(millis) {
            return Err(ReplicaStatus::Rejected);
        }
        self.cx.observe_timestamp(sibling.timestamp, millis);
        let level = match write.durability {
            Durability::Synced => DurabilityLevel::Synced,
            Durability::Buffered => DurabilityLevel::Written,
        };
        Ok((hashed_key, incoming, level))
    }

    /// Whether `bytes` more may be kept as a hint, if the write is for another node.
    pub fn admit_hint(&mut self, hashed_key: &HashedKey, bytes: u64) -> Result<(), ReplicaStatus> {
        let Namespace::Hints(target) = hashed_key.namespace else { return Ok(()) };
        let hint_bytes = self.store.hint_backlogs().get(&target).map_or(0, |backlog| backlog.bytes);
        if hint_bytes + bytes > self.cx.limits.hint_bytes || self.cluster.map.is_leaving(self.cx.local_id()) {
            self.cx.stats.hints_refused += 1;
            return Err(ReplicaStatus::HintsFull);
        }
        Ok(())
    }

    /// Answers a coordinator's read.
    pub fn respond_read(
        &mut self,
        reader: &ReadWaiter,
        hashed_key: &HashedKey,
        result: Result<ObjectSnapshot, LoadFailed>,
    ) {
        let ReadWaiter { reply_to, omit_above_bytes, .. } = *reader;
        let Ok(mut snapshot) = result else {
            return self.send_read_reply(reply_to, hashed_key, ReplicaStatus::DiskError, None);
        };
        if omit_above_bytes > 0 {
            self.cx.stats.values_withheld += snapshot.omit_large_values(omit_above_bytes as usize);
        }
        let status = status_if_eligible(self.store, hashed_key.partition, ReplicaStatus::DoneSynced);
        self.send_read_reply(reply_to, hashed_key, status, Some(snapshot));
    }

    fn send_read_reply(
        &mut self,
        reply_to: ReplyTo,
        hashed_key: &HashedKey,
        status: ReplicaStatus,
        snapshot: Option<ObjectSnapshot>,
    ) {
        let header = reply_header(self.cluster, self.store, hashed_key.partition, status);
        let (object, extras) = match snapshot {
            Some(ObjectSnapshot { object, stored, extras }) => (StoredObject::new(object, stored), extras),
            None => Default::default(),
        };
        self.cx.respond(reply_to, PeerMessage::ReadReply(ReadReply { header, object, extras }));
    }

    /// Answers a coordinator's write or repair.
    pub fn respond_write(&mut self, writer: WriteWaiter, status: ReplicaStatus, superseded: Superseded) {
        let (reply_to, partition, position, is_repair) = match writer {
            WriteWaiter::Peer { reply_to, partition, position, dot } => {
                (reply_to, partition, position, dot.is_none())
            }
            WriteWaiter::Hint { reply_to, partition } => {
                // It may have been the only copy, and is dropped there now.
                if status == ReplicaStatus::DoneSynced {
                    self.cluster.map.all_owners(partition).for_each(|owner| self.cx.mark_stale(owner));
                }
                let header = reply_header(self.cluster, self.store, partition, status);
                return self.cx.respond(reply_to, PeerMessage::HintReply(HintReply { header }));
            }
            WriteWaiter::Roots { reply_to, reply } => {
                return self.cx.respond(reply_to, PeerMessage::RootsReply(*reply));
            }
            WriteWaiter::RetireActors { reply_to, partition } => {
                return self.respond_retire_actors(reply_to, partition, status, Vec::new());
            }
            WriteWaiter::Exchange(..)
            | WriteWaiter::Properties(..)
            | WriteWaiter::Layout(_)
            | WriteWaiter::Vote
            | WriteWaiter::Progress { .. }
            | WriteWaiter::Drain { .. }
            | WriteWaiter::None => return,
        };
        // A copy that does not count says so, even if the write succeeded.
        let status = if to_replica_error(status).is_none() {
            status_if_eligible(self.store, partition, status)
        } else {
            status
        };
        let known_epochs = known_actor_epochs(self.cluster, self.store, partition);
        let header =
            ReplyHeader { known_epochs, ..reply_header(self.cluster, self.store, partition, status) };
        let Superseded { dots: superseded, object } = superseded;
        // A put's coordinator does not need it, since it drops no versions.
        let object = if is_repair { object } else { Bytes::new() };
        let reply = WriteReply { header, position, superseded, object };
        self.cx.respond(reply_to, PeerMessage::WriteReply(reply));
    }

    pub fn respond_drain(&mut self, reply_to: ReplyTo, partition: PartitionId, status: ReplicaStatus) {
        let header = reply_header(self.cluster, self.store, partition, status);
        self.cx.respond(reply_to, PeerMessage::DrainReply(DrainReply { header }));
    }
}
