//! Handles a peer's requests to retire actors. Anti-entropy sends these requests and documents the protocol.

use gramme_ring::{NodeId, PartitionId};
use gramme_step::{ReplyTo, RequestId, WriteWaiter};
use gramme_vclock::Actor;
use gramme_wire::PeerMessage;
use gramme_wire::peer::{ReplicaStatus, RetireActors, RetireActorsReply};

use crate::shard_context::{ShardContext, reply_header};

/// Tenures of one partition that are closed at once.
pub const MAX_ACTORS_PER_ROUND: usize = 256;

impl ShardContext<'_> {
    /// Whether this node keeps hints for present or former owners of a partition, or is a former owner that has not handed
    /// over its copy yet.
    pub fn has_pending_handoff(&self, partition: PartitionId) -> bool {
        let owned = |target: &NodeId| self.cluster.map.may_have_owned(partition, *target);
        self.store.has_former_data(partition) || self.store.hint_backlogs().keys().any(owned)
    }

    /// Another node asks about tenures, or to close them.
    pub fn on_retire_actors(&mut self, from: NodeId, id: RequestId, request: &RetireActors) {
        let (reply_to, partition) = (ReplyTo { node: from, id }, request.header.partition);
        if let Err(status) = self.admit_partition(&request.header) {
            return self.respond_retire_actors(reply_to, partition, status, Vec::new());
        }
        if !self.cluster.map.contains(partition) {
            return self.respond_retire_actors(reply_to, partition, ReplicaStatus::NotOwner, Vec::new());
        }
        let active = self.store.active_actors(partition, &request.actors);
        if !request.commit || !active.is_empty() || request.actors.len() > MAX_ACTORS_PER_ROUND {
            let is_within_limit = request.actors.len() <= MAX_ACTORS_PER_ROUND;
            let status = if is_within_limit { ReplicaStatus::DoneSynced } else { ReplicaStatus::Rejected };
            return self.respond_retire_actors(reply_to, partition, status, active);
        }
        let writer = WriteWaiter::RetireActors { reply_to, partition };
        self.store.retire_actors(self.cx, partition, &request.actors, writer);
    }

    pub fn respond_retire_actors(
        &mut self,
        reply_to: ReplyTo,
        partition: PartitionId,
        status: ReplicaStatus,
        active: Vec<Actor>,
    ) {
        let header = reply_header(self.cluster, self.store, partition, status);
        let reply =
            RetireActorsReply { header, active, has_pending_handoff: self.has_pending_handoff(partition) };
        self.cx.respond(reply_to, PeerMessage::RetireActorsReply(reply));
    }
}
