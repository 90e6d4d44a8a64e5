//! Forwards puts to an owner when this node is not an owner or cannot coordinate them.
//!
//! A put must be forwarded until an owner accepts it, but must never be coordinated by two nodes. It
//! therefore goes to the next owner only if the previous one definitely did not start it: either the message
//! was not sent, or the owner's reply reported that it was not started. If the message was sent and no reply
//! arrives, the client receives an error that the outcome is unknown.

use gramme_api::HashedKey;
use gramme_cluster::ClusterState;
use gramme_gossip::MemberState;
use gramme_quorum::{PutError, QuorumNotMet, ReplicaError, ReplicaPosition};
use gramme_ring::NodeId;
use gramme_shard::{Ineligible, ShardContext, request_header};
use gramme_step::{Instant, RequestId, StepContext, Timer};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{self, ForwardReply};

use crate::Coordinator;
use crate::dedup::{PutId, PutRequester};
use crate::memory::MemoryPermit;

/// An in-flight put that this node has forwarded to an owner.
#[derive(Debug)]
pub(crate) struct PendingForward {
    pub(crate) hashed_key: HashedKey,
    put_id: PutId,
    put: peer::Put,
    /// The owners to which the put has not been forwarded yet, in reverse order.
    candidates: Vec<NodeId>,
    failed: Vec<(NodeId, ReplicaError)>,
    /// The owner that is currently handling the put.
    sent_to: Option<NodeId>,
    deadline: Instant,
    _memory: MemoryPermit,
}

/// Returns `true` if the put uses a sloppy quorum, in which fallbacks may replace owners.
fn is_sloppy(cluster: &ClusterState, put: &peer::Put) -> bool {
    // The coordinator rejects unknown bucket types.
    let bucket_default = || cluster.properties(&put.key).is_some_and(|properties| properties.sloppy);
    put.options.sloppy.unwrap_or_else(bucket_default)
}

impl Coordinator {
    pub(crate) fn start_forward(
        &mut self,
        local: &mut ShardContext<'_>,
        put_id: PutId,
        hashed_key: HashedKey,
        put: peer::Put,
    ) {
        let ShardContext { cx, cluster, store } = local;
        if self.is_overloaded(cx) {
            cx.stats.requests_overloaded += 1;
            return self.complete(cx, put_id, Err(PutError::Overloaded));
        }
        cx.stats.puts_forwarded += 1;
        let mut candidates: Vec<NodeId> =
            cluster.map.layout().other_owners(hashed_key.partition, cx.local_id()).collect();
        if is_sloppy(cluster, &put) && !store.owns(hashed_key.partition) {
            // Skip unresponsive owners: they could hold the put until its deadline, and this node can act as
            // a fallback now.
            candidates.retain(|&owner| cluster.peers.state(owner) == MemberState::Alive);
        }
        // Candidates are popped from the end: live owners first, in replica index order.
        candidates.reverse();
        candidates.sort_by_key(|&owner| std::cmp::Reverse(cluster.peers.state(owner)));
        let (id, deadline) = (cx.next_request_id(), cx.deadline_after(put.options.timeout_ms));
        let _memory = self.memory.acquire(put.mutation.size());
        let (failed, sent_to) = (Vec::new(), None);
        let forward =
            PendingForward { hashed_key, put_id, put, candidates, failed, sent_to, deadline, _memory };
        self.forwards.insert(id, forward);
        cx.timers.set(deadline, Timer::Forward(id));
        self.forward_to_next(local, id);
    }

    fn forward_to_next(&mut self, local: &mut ShardContext<'_>, id: RequestId) {
        let Some(forward) = self.forwards.get_mut(&id) else { return };
        let Some(owner) = forward.candidates.pop() else {
            if self.can_act_as_fallback(local, id) {
                return self.coordinate_as_fallback(local, id);
            }
            let Some(forward) = self.forwards.get(&id) else { return };
            let rejection = self.check_can_coordinate(local, &forward.hashed_key, &forward.put).err();
            let is_busy = rejection == Some(PutError::Overloaded);
            if is_busy && forward.failed.iter().all(|(_, failure)| *failure == ReplicaError::Overloaded) {
                local.cx.stats.requests_overloaded += 1;
                return self.complete_forward(local.cx, id, Err(PutError::Overloaded));
            }
            if let Some(rejection) = rejection.filter(|_| forward.failed.is_empty()) {
                // No owner was tried, so return this node's own error.
                return self.complete_forward(local.cx, id, Err(rejection));
            }
            let not_met = QuorumNotMet { required: 1, responded: Vec::new(), failed: forward.failed.clone() };
            return self.complete_forward(local.cx, id, Err(PutError::NoCoordinator(not_met)));
        };
        let ShardContext { cx, cluster, .. } = local;
        forward.sent_to = Some(owner);
        let ttl = forward.deadline.since(cx.now.monotonic);
        let mut put = forward.put.clone();
        // The owner gets 90% of the remaining time, so that its reply still arrives before the deadline.
        put.options.timeout_ms = (ttl * 9 / 10_000) as u32;
        let PutId { origin, boot, request } = forward.put_id;
        let header = request_header(cluster, forward.hashed_key.partition);
        let forward = peer::Forward { header, origin, boot, request, put };
        cx.send(owner, id, ttl, PeerMessage::Forward(Box::new(forward)));
    }

    /// Returns `true` if this node may act as a fallback and coordinate a put that no owner accepted.
    fn can_act_as_fallback(&self, local: &mut ShardContext<'_>, id: RequestId) -> bool {
        let Some(PendingForward { hashed_key, put, failed, .. }) = self.forwards.get(&id) else {
            return false;
        };
        let allows_fallback = failed.iter().all(|(_, failure)| failure.allows_fallback());
        let is_fallback = is_sloppy(local.cluster, put) && local.is_fallback(hashed_key.partition);
        // As with owners, a recovering node does not coordinate, because it may lack versions that it wrote.
        let is_recovered = local.store.check_eligible(hashed_key.partition) != Err(Ineligible::Recovering);
        let hint_key = local.cluster.map.hint_key(hashed_key, ReplicaPosition::default());
        let bytes = put.mutation.size() as u64;
        let has_capacity = hint_key.is_some_and(|hint_key| local.admit_hint(&hint_key, bytes).is_ok());
        allows_fallback
            && is_fallback
            && is_recovered
            && has_capacity
            && self.check_can_write(local, put).is_ok()
    }

    fn coordinate_as_fallback(&mut self, local: &mut ShardContext<'_>, id: RequestId) {
        let Some(forward) = self.forwards.remove(&id) else { return };
        let PendingForward { hashed_key, put_id, mut put, deadline, .. } = forward;
        local.cx.timers.cancel(deadline, Timer::Forward(id));
        put.options.timeout_ms = (deadline.since(local.cx.now.monotonic) / 1_000) as u32;
        self.start_put(local, put_id, hashed_key, put);
    }

    /// Handles a put forwarded by another node.
    pub fn on_forward(
        &mut self,
        local: &mut ShardContext<'_>,
        from: NodeId,
        id: RequestId,
        forward: peer::Forward,
    ) {
        let peer::Forward { origin, boot, request, put, .. } = forward;
        let hashed_key = local.cluster.map.hash_key(put.key.clone());
        let requester = PutRequester::Peer(from, id);
        let put_id = PutId { origin, boot, request };
        // Check for duplicates first. Responding to a duplicate with `Overloaded` would claim that nothing
        // was written, which may be false.
        if !self.register_put(local.cx, put_id, &put, requester) {
            return;
        }
        match self.check_can_coordinate(local, &hashed_key, &put) {
            Ok(()) => self.start_put(local, put_id, hashed_key, put),
            Err(error) => self.complete(local.cx, put_id, Err(error)),
        }
    }

    /// Handles an owner's reply to a forwarded put, and tries the next owner if the put was not started.
    pub fn on_forward_reply(
        &mut self,
        local: &mut ShardContext<'_>,
        from: NodeId,
        id: RequestId,
        reply: ForwardReply,
    ) {
        if self.forwards.get(&id).is_none_or(|forward| forward.sent_to != Some(from)) {
            return;
        }
        let not_started = match &reply.outcome {
            Err(PutError::Overloaded) => Some(ReplicaError::Overloaded),
            Err(PutError::DiskFull) => Some(ReplicaError::DiskFull),
            Err(PutError::Disk) => Some(ReplicaError::Disk),
            Err(PutError::ClockSkew) => Some(ReplicaError::ClockSkew),
            Err(PutError::NoCoordinator(not_met)) => {
                Some(not_met.failed.first().map_or(ReplicaError::NotOwner, |(_, failure)| *failure))
            }
            _ => None,
        };
        match (not_started, reply.outcome) {
            (Some(failure), _) => self.on_forward_not_started(local, id, from, failure),
            (None, outcome) => self.complete_forward(local.cx, id, outcome),
        }
    }

    /// Forwards a put to the next owner after `node` definitely did not start it.
    pub(crate) fn on_forward_not_started(
        &mut self,
        local: &mut ShardContext<'_>,
        id: RequestId,
        node: NodeId,
        failure: ReplicaError,
    ) {
        if let Some(forward) = self.forwards.get_mut(&id)
            && forward.sent_to == Some(node)
        {
            forward.failed.push((node, failure));
            forward.sent_to = None;
            self.forward_to_next(local, id);
        }
    }

    fn complete_forward(
        &mut self,
        cx: &mut StepContext,
        id: RequestId,
        outcome: Result<peer::ForwardResult, PutError>,
    ) {
        if let Some(forward) = self.forwards.remove(&id) {
            cx.timers.cancel(forward.deadline, Timer::Forward(id));
            self.complete(cx, forward.put_id, outcome);
        }
    }

    fn fail_forward_as_unknown(&mut self, cx: &mut StepContext, id: RequestId, node: NodeId) {
        cx.stats.puts_forwarded_unknown += 1;
        self.complete_forward(cx, id, Err(PutError::OutcomeUnknown(node)));
    }

    /// Fails a forwarded put with an unknown outcome when its deadline expires.
    pub fn on_forward_deadline(&mut self, cx: &mut StepContext, id: RequestId) {
        if let Some(node) = self.forwards.get(&id).and_then(|forward| forward.sent_to) {
            self.fail_forward_as_unknown(cx, id, node);
        }
    }

    pub(crate) fn on_forward_peer_down(&mut self, local: &mut ShardContext<'_>, node: NodeId) {
        let affected = self.forwards.iter().filter(|(_, forward)| forward.sent_to == Some(node));
        for id in affected.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.fail_forward_as_unknown(local.cx, id, node);
        }
    }
}
