//! Forwards the puts that this node cannot coordinate, or that are [routed](crate::route) to another owner.
//!
//! A put must be forwarded until an owner accepts it, but must never be coordinated by two nodes. It
//! therefore goes to the next owner only if the previous one definitely did not start it: either the message
//! was not sent, or the owner's reply reported that it was not started. If the message was sent and no reply
//! arrives, the client receives an error that the outcome is unknown.
//!
//! # Late puts
//!
//! After that error, the client may write the key again. If the owner was only paused and then applied the
//! first put, it would give that put the newest timestamp and undo the second one. A forwarded put therefore
//! carries a time on the owner's clock after which the owner must not apply it, and this node does not give up
//! before that time. The time is derived from the owner's heartbeats, so clock skew does not affect it. It is
//! never later than the limit that a native client has set for the same reason.
//!
//! The two nodes also exchange their hybrid logical clocks. The puts that enter through one node are therefore
//! ordered correctly even if different owners coordinate them.

use gramme_api::HashedKey;
use gramme_base::{debug_panic, planted};
use gramme_cluster::ClusterState;
use gramme_gossip::MemberState;
use gramme_object::Timestamp;
use gramme_quorum::{PutError, QuorumNotMet, ReplicaError, ReplicaPosition};
use gramme_ring::NodeId;
use gramme_shard::{Ineligible, ShardContext, request_header};
use gramme_step::{Instant, RequestId, StepContext, Timer};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{self, ForwardReply};

use crate::Coordinator;
use crate::dedup::{PutId, PutRequester};
use crate::route::{rank, routing_scope};
use crate::strict::is_strict_read;
use crate::table::Request;

/// The time within which an owner must apply a forwarded put, in microseconds. An owner that responds too late
/// gets a second attempt with all the remaining time.
const START_WINDOW_US: u64 = 1_000_000;

/// An in-flight put that this node has forwarded to an owner.
#[derive(Debug)]
pub(crate) struct PendingForward {
    pub(crate) hashed_key: HashedKey,
    put_id: PutId,
    /// The put as this node received it. Its `start_by_ms` refers to this node's clock.
    put: peer::Put,
    /// The owners to which the put has not been forwarded yet, in reverse order. They may include this node.
    candidates: Vec<NodeId>,
    is_routed: bool,
    failed: Vec<(NodeId, ReplicaError)>,
    /// The owner that is currently handling the put.
    sent_to: Option<NodeId>,
    /// The time within which the next owner must apply the put, in microseconds.
    window_us: u64,
    /// The time after which `sent_to` no longer applies the put, on this node's monotonic clock and as the
    /// owner's Unix time in milliseconds.
    start_by: (Instant, u64),
    /// The time at which the outcome is reported as unknown: the deadline, or `start_by` if `sent_to` is down.
    gives_up_at: Instant,
}

impl Request for PendingForward {
    const DEADLINE_TIMER: Option<fn(RequestId) -> Timer> = Some(Timer::Forward);
}

/// Returns `true` if the put uses a sloppy quorum, in which fallbacks may replace owners.
fn is_sloppy(cluster: &ClusterState, put: &peer::Put) -> bool {
    // The coordinator rejects unknown bucket types.
    let bucket_default = || cluster.properties(&put.key).is_some_and(|properties| properties.sloppy);
    put.options.sloppy.unwrap_or_else(bucket_default) && !put.key.is_strict()
}

impl Coordinator {
    /// Forwards a put. `rejection` is the reason that this node does not coordinate it, or `None` if this node
    /// merely is not the first choice.
    pub(crate) fn start_forward(
        &mut self,
        local: &mut ShardContext<'_>,
        put_id: PutId,
        hashed_key: HashedKey,
        put: peer::Put,
        rejection: Option<&PutError>,
    ) {
        let scope = routing_scope(local, &put);
        let mut candidates: Vec<NodeId> = local.cluster.map.all_owners(hashed_key.partition).collect();
        candidates.retain(|&owner| owner != local.cx.local_id() || rejection.is_none());
        // Candidates are popped from the end.
        candidates.sort_by_key(|&owner| rank(local, scope, owner));
        candidates.reverse();
        let ShardContext { cx, cluster, store } = local;
        if self.is_overloaded(cx) || scope.is_some() && rejection == Some(&PutError::Overloaded) {
            cx.stats.requests_overloaded += 1;
            return self.complete(cx, put_id, Err(PutError::Overloaded));
        }
        cx.stats.puts_forwarded += 1;
        if is_sloppy(cluster, &put) && !store.owns(hashed_key.partition) {
            // Skip unresponsive owners: they could hold the put until its deadline, and this node can act as
            // a fallback now.
            candidates.retain(|&owner| cluster.peers.state(owner) == MemberState::Alive);
        }
        let deadline = cx.deadline_after(put.options.timeout_ms);
        let memory = self.memory.acquire(put.mutation.size());
        let (failed, sent_to, window_us, start_by) = (Vec::new(), None, START_WINDOW_US, (deadline, 0));
        let forward = PendingForward {
            hashed_key,
            put_id,
            put,
            candidates,
            is_routed: scope.is_some(),
            failed,
            sent_to,
            window_us,
            start_by,
            gives_up_at: deadline,
        };
        let id = self.forwards.insert(cx, deadline, memory, forward).id();
        self.forward_to_next(local, id);
    }

    fn forward_to_next(&mut self, local: &mut ShardContext<'_>, id: RequestId) {
        let Some(forward) = self.forwards.get_mut(id) else { return debug_panic!("the put has ended") };
        debug_assert!(forward.sent_to.is_none(), "two owners must never have the same put");
        let client_window_us =
            forward.put.options.start_by_ms.map_or(u64::MAX, |limit| {
                limit.saturating_mul(1_000).saturating_sub(local.cx.now.wall_clock_us)
            });
        if client_window_us == 0 {
            return self.complete_forward(local.cx, id, Err(PutError::Overloaded));
        }
        let Some(owner) = forward.candidates.pop() else {
            let Some(forward) = self.forwards.get(id) else { return debug_panic!("the put has ended") };
            if self.can_act_as_fallback(local, forward) {
                return self.coordinate_as_fallback(local, id);
            }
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
            let not_met = QuorumNotMet::new(1, Vec::new(), forward.failed.clone());
            return self.complete_forward(local.cx, id, Err(PutError::NoCoordinator(not_met)));
        };
        if owner == local.cx.local_id() {
            return self.coordinate_as_next_owner(local, id);
        }
        let ShardContext { cx, cluster, .. } = local;
        (forward.sent_to, forward.gives_up_at) = (Some(owner), forward.deadline());
        let ttl = forward.remaining_us(cx);
        let mut put = forward.put.clone();
        // The owner gets 90% of the remaining time, so that its reply still arrives before the deadline.
        put.options.timeout_ms = (ttl * 9 / 10_000) as u32;
        let window_us = forward.window_us.min(ttl).min(client_window_us);
        let owner_ms = cluster.clock.peer_ms(owner, cx.now).unwrap_or_else(|| cluster.clock.now_ms(cx.now));
        forward.start_by = (cx.now.monotonic + window_us, owner_ms + window_us / 1_000);
        put.options.start_by_ms = Some(forward.start_by.1);
        // The owner would treat a second attempt with the same ID as a duplicate, and repeat its rejection.
        let PutId { origin, boot, request } = match forward.window_us {
            START_WINDOW_US => forward.put_id,
            _ => PutId { origin: cx.local_id().0, boot: cx.boot, request: id.0 },
        };
        let header = request_header(cluster, forward.hashed_key.partition);
        let forward = peer::Forward { header, origin, boot, request, timestamp: cx.timestamp(), put };
        cx.send(owner, id, ttl, PeerMessage::Forward(Box::new(forward)));
    }

    /// Returns `true` if this node may act as a fallback and coordinate a put that no owner accepted.
    fn can_act_as_fallback(&self, local: &mut ShardContext<'_>, forward: &PendingForward) -> bool {
        let PendingForward { hashed_key, put, failed, .. } = forward;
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
        if let Some((put_id, hashed_key, put)) = self.take_back(local.cx, id) {
            self.start_put(local, put_id, hashed_key, put);
        }
    }

    /// Coordinates a routed put on this node if possible, because the preferred owners did not start it.
    fn coordinate_as_next_owner(&mut self, local: &mut ShardContext<'_>, id: RequestId) {
        let Some(forward) = self.forwards.get(id) else { return debug_panic!("the put has ended") };
        match self.check_can_coordinate(local, &forward.hashed_key, &forward.put) {
            Ok(()) => {
                if let Some((put_id, hashed_key, put)) = self.take_back(local.cx, id) {
                    self.start_or_queue_put(local, put_id, hashed_key, put);
                }
            }
            Err(PutError::Overloaded) => self.complete_forward(local.cx, id, Err(PutError::Overloaded)),
            Err(_) => self.forward_to_next(local, id),
        }
    }

    /// Stops forwarding a put, and returns it with its remaining time as the timeout.
    fn take_back(&mut self, cx: &mut StepContext, id: RequestId) -> Option<(PutId, HashedKey, peer::Put)> {
        let Some(forward) = self.forwards.remove(cx, id) else {
            debug_panic!("the put has ended");
            return None;
        };
        debug_assert!(forward.sent_to.is_none(), "an owner may still start the put");
        let timeout_ms = forward.remaining_ms(cx);
        let PendingForward { hashed_key, put_id, mut put, .. } = forward.state;
        put.options.timeout_ms = timeout_ms;
        Some((put_id, hashed_key, put))
    }

    /// Handles a put forwarded by another node.
    pub fn on_forward(
        &mut self,
        local: &mut ShardContext<'_>,
        from: NodeId,
        id: RequestId,
        forward: peer::Forward,
    ) {
        let peer::Forward { origin, boot, request, timestamp, put, .. } = forward;
        observe(local, timestamp);
        let hashed_key = local.cluster.map.hash_key(put.key.clone());
        let requester = PutRequester::Peer(from, id);
        let put_id = PutId { origin, boot, request };
        // Check for duplicates first. Responding to a duplicate with `Overloaded` would claim that nothing
        // was written, which may be false.
        if !self.register_put(local.cx, put_id, &put, requester) {
            return;
        }
        match self.check_can_coordinate(local, &hashed_key, &put) {
            Ok(()) => self.start_or_queue_put(local, put_id, hashed_key, put),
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
        observe(local, reply.timestamp);
        let Some(forward) = self.forwards.get_mut(id).filter(|forward| forward.sent_to == Some(from)) else {
            return;
        };
        // A slow link or a long queue can exceed the window although the owner is healthy.
        let may_be_late = forward.start_by.0.since(local.cx.now.monotonic) < START_WINDOW_US / 2;
        if reply.outcome == Err(PutError::Overloaded) && may_be_late && forward.window_us == START_WINDOW_US {
            return self.forward_again(local, id, from);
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

    /// Forwards a put with all its remaining time to an owner that received the first attempt too late.
    ///
    /// The attempt has a new request ID, so that a reply to the first one is not mistaken for its outcome.
    fn forward_again(&mut self, local: &mut ShardContext<'_>, old: RequestId, owner: NodeId) {
        let Some(forward) = self.forwards.renumber(local.cx, old) else {
            return debug_panic!("the put has ended");
        };
        (forward.sent_to, forward.window_us) = (None, u64::MAX);
        forward.candidates.push(owner);
        let id = forward.id();
        self.forward_to_next(local, id);
    }

    /// Forwards a put to the next owner after `node` definitely did not start it.
    pub(crate) fn on_forward_not_started(
        &mut self,
        local: &mut ShardContext<'_>,
        id: RequestId,
        node: NodeId,
        failure: ReplicaError,
    ) {
        if let Some(forward) = self.forwards.get_mut(id)
            && forward.sent_to == Some(node)
        {
            if forward.is_routed && failure == ReplicaError::Overloaded && !planted!(RouteAroundOverload) {
                local.cx.stats.requests_overloaded += 1;
                return self.complete_forward(local.cx, id, Err(PutError::Overloaded));
            }
            forward.failed.push((node, failure));
            forward.sent_to = None;
            self.forward_to_next(local, id);
        }
    }

    fn complete_forward(
        &mut self,
        cx: &mut StepContext,
        id: RequestId,
        outcome: Result<peer::PutOutput, PutError>,
    ) {
        let Some(forward) = self.forwards.remove(cx, id) else { return debug_panic!("the put has ended") };
        self.complete(cx, forward.put_id, outcome);
    }

    /// Fails a forwarded put with an unknown outcome when its deadline expires.
    pub fn on_forward_deadline(&mut self, local: &mut ShardContext<'_>, id: RequestId) {
        if let Some(&PendingForward { sent_to: Some(node), start_by: (_, start_by_ms), gives_up_at, .. }) =
            self.forwards.get(id).map(|forward| &forward.state)
            && gives_up_at <= local.cx.now.monotonic
        {
            observe(local, Timestamp::from_millis(start_by_ms));
            local.cx.stats.puts_forwarded_unknown += 1;
            self.complete_forward(local.cx, id, Err(PutError::OutcomeUnknown(node.into())));
        }
    }

    /// Sends the reads of strict keys that are waiting for `node` to the next owner. A read can safely run twice.
    pub(crate) fn reroute_strict_reads(&mut self, local: &mut ShardContext<'_>, node: NodeId) {
        for id in
            self.forwards.ids_where(|forward| forward.sent_to == Some(node) && is_strict_read(&forward.put))
        {
            self.on_forward_not_started(local, id, node, ReplicaError::Timeout);
        }
    }

    /// Gives up on each put that was forwarded to `node` as soon as that node can no longer apply it.
    pub(crate) fn on_forward_peer_down(&mut self, local: &mut ShardContext<'_>, node: NodeId) {
        for forward in self.forwards.iter_mut().filter(|forward| forward.sent_to == Some(node)) {
            forward.gives_up_at = forward.start_by.0;
            local.cx.timers.set(forward.gives_up_at, Timer::Forward(forward.id()));
        }
    }
}

fn observe(local: &mut ShardContext<'_>, timestamp: Timestamp) {
    local.cx.observe_timestamp(timestamp, local.cluster.clock.now_ms(local.cx.now));
}
