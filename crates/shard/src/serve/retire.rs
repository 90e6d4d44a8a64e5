//! Handles a peer's requests to retire actors. Anti-entropy sends these requests and documents the protocol.

use gramme_ring::{NodeId, PartitionId};
use gramme_step::{Caller, RequestId, Writer};
use gramme_vclock::Actor;
use gramme_wire::PeerMessage;
use gramme_wire::peer::{Close, CloseReply, Status};

use crate::shard_context::{Local, reply_header};

/// Tenures of one partition that are closed at once.
pub const ACTORS: usize = 256;

impl Local<'_> {
    /// Whether this node keeps hints for present or former owners of a partition, or is a former owner that has not handed
    /// over its copy yet.
    pub fn keeps_for_owners(&self, partition: PartitionId) -> bool {
        let owned = |target: &NodeId| self.node.map.may_have_owned(partition, *target);
        self.shard.has_left(partition) || self.shard.backlogs().keys().any(owned)
    }

    /// Another node asks about tenures, or to close them.
    pub fn on_close(&mut self, from: NodeId, id: RequestId, close: &Close) {
        let (caller, partition) = (Caller { node: from, id }, close.header.partition);
        if let Err(status) = self.admit_partition(&close.header) {
            return self.answer_close(caller, partition, status, Vec::new());
        }
        if !self.node.map.has(partition) {
            return self.answer_close(caller, partition, Status::NotOwner, Vec::new());
        }
        let alive = self.shard.alive(partition, &close.actors);
        if !close.is_final || !alive.is_empty() || close.actors.len() > ACTORS {
            let is_few = close.actors.len() <= ACTORS;
            let status = if is_few { Status::DoneSynced } else { Status::Refused };
            return self.answer_close(caller, partition, status, alive);
        }
        let writer = Writer::Close { caller, partition };
        self.shard.close(self.cx, partition, &close.actors, writer);
    }

    pub fn answer_close(
        &mut self,
        caller: Caller,
        partition: PartitionId,
        status: Status,
        alive: Vec<Actor>,
    ) {
        let header = reply_header(self.node, self.shard, partition, status);
        let reply = CloseReply { header, alive, keeps: self.keeps_for_owners(partition) };
        self.cx.answer(caller, PeerMessage::CloseReply(reply));
    }
}
