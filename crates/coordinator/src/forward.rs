//! Forwards the puts that this node cannot coordinate, or that are [routed](crate::route) to another owner.
//!
//! A put must be forwarded until an owner accepts it, but must never be coordinated by two nodes. It
//! therefore goes to the next owner only if the previous one definitely did not start it: either the message
//! was not sent, or the owner's reply reported that it was not started. If the message was sent and no reply
//! arrives, the client receives an error that the outcome is unknown.
//!
//! While a key changes its coordinator, no owner starts its routed puts. Such a put waits at the node that received it
//! from the client, which chooses again after a growing delay. Owners and relays never choose another node, so a put
//! cannot travel in a loop. A routed put also waits there while its coordinator is overloaded, because no other owner may
//! take it, and a disk that stalls for a second must not fail it.
//!
//! # Late puts
//!
//! After that error, the client may write the key again. If the owner was only paused and then applied the
//! first put, it would give that put the newest timestamp and undo the second one. A forwarded put therefore
//! carries a time on the owner's clock after which the owner must not apply it, and this node does not give up
//! before that time. The time is derived from the owner's heartbeats, so clock skew does not affect it. It is
//! never later than the limit that a native client has set for the same reason.
//!
//! The two nodes also exchange their hybrid logical clocks for the put's key. The puts to one key that enter through
//! one node are therefore ordered correctly even if different owners coordinate them.
//!
//! # Silent coordinators
//!
//! A plain `SET` is the exception to running at most once: if its coordinator is [silent](crate::silence), it is repeated at
//! another owner. The first attempt has a limit for its timestamp, and the second gets a later one. If the first is still applied,
//! it therefore loses to the second and to all that follow. A coordinator that cannot respect the limit rejects the put, which is
//! then sent without one.

use gramme_api::HashedKey;
use gramme_base::{Backoff, ClusterVersion, debug_panic, planted};
use gramme_cluster::{ClusterState, Path};
use gramme_object::{Key, Timestamp};
use gramme_quorum::{Interruption, PutError, QuorumNotMet, ReplicaError, RetryClass};
use gramme_ring::NodeId;
use gramme_shard::{Ineligible, ShardContext, request_header};
use gramme_step::{Instant, RequestId, ShardEvent, StepContext, Timer};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{self, ForwardReply, LockedStep, Phase, PutOrder};

use crate::dedup::{PutId, PutRequester};
use crate::local_get::Witness;
use crate::lock::{LOCK_LOST, drop_ticket};
use crate::route::{Choice, Ranking};
use crate::silence::{AwaitedPeers, SILENCE_US};
use crate::strict::is_strict_read;
use crate::table::{Entry, Request};
use crate::{Coordinator, failed_at};

/// The time within which an owner must apply a forwarded put, in microseconds. An owner that responds too late
/// gets a second attempt with all the remaining time.
const START_WINDOW_US: u64 = 1_000_000;
/// The delay before a waiting put is routed again, in microseconds.
const BACKOFF_US: Backoff<u64> = Backoff::new(500, 32_000);
/// The step by which the delay grows each time a put's coordinator is overloaded, in microseconds.
const OVERLOAD_BACKOFF_STEP_US: u64 = 25_000;

/// An in-flight put that another node is to coordinate, or that waits for its key to get a coordinator.
#[derive(Debug)]
pub(crate) struct PendingForward {
    pub(crate) hashed_key: HashedKey,
    put_id: PutId,
    /// The put as this node received it. Its `start_by_ms` refers to this node's clock.
    put: peer::Put,
    /// The only owner to send the put to, if this node is a relay.
    relay_to: Option<NodeId>,
    /// The owners that cannot coordinate the put. They may include this node.
    skipped: Vec<NodeId>,
    failed: Vec<(NodeId, ReplicaError)>,
    stage: Stage,
    /// Whether the put has been sent to any node.
    was_sent: bool,
    /// The time within which the next owner must apply the put, in microseconds.
    window_us: u64,
    backoff_us: Backoff<u64>,
    overload_backoff_us: u64,
    /// The other node that was the last to reject the put because of overload.
    overloaded_owner: Option<NodeId>,
    started_at: Instant,
    /// Whether an owner has rejected the put when it had a limit for its timestamp.
    was_limit_rejected: bool,
}

#[derive(Clone, Copy, Debug)]
enum Stage {
    /// No other node has the put. It is routed at the given time.
    Waiting(Instant),
    Sent(Attempt),
}

/// The message with which a put was last forwarded.
#[derive(Clone, Copy, Debug)]
struct Attempt {
    owner: NodeId,
    /// The recipient, which is `owner` or a relay.
    next_hop: NodeId,
    /// The time after which no node applies the put, on this node's monotonic clock.
    start_by: Instant,
    /// The same time as the recipient's Unix time in milliseconds.
    start_by_ms: u64,
    /// The time at which the outcome is reported as unknown: the deadline, or `start_by` if the recipient is down.
    gives_up_at: Instant,
    /// The latest timestamp that the put can get, if it can be repeated elsewhere.
    timestamp_limit: Option<Timestamp>,
}

impl PendingForward {
    const fn new(
        cx: &StepContext,
        put_id: PutId,
        hashed_key: HashedKey,
        put: peer::Put,
        skipped: Vec<NodeId>,
    ) -> Self {
        Self {
            hashed_key,
            put_id,
            put,
            relay_to: None,
            skipped,
            failed: Vec::new(),
            stage: Stage::Waiting(Instant(0)),
            was_sent: false,
            window_us: START_WINDOW_US,
            backoff_us: BACKOFF_US,
            overload_backoff_us: 0,
            overloaded_owner: None,
            started_at: cx.now.monotonic,
            was_limit_rejected: false,
        }
    }

    fn ranking<'a>(&self, local: &ShardContext<'a>) -> Ranking<'a> {
        Ranking::new(local, self.put_id.origin, self.hashed_key.partition, &self.put)
    }

    /// Returns the current attempt if its recipient is `node`.
    fn attempt_at(&self, node: NodeId) -> Option<Attempt> {
        match self.stage {
            Stage::Sent(attempt) if attempt.next_hop == node => Some(attempt),
            _ => None,
        }
    }

    /// Returns the time for which the sender of the put still allows it to start, in microseconds.
    fn sender_window_us(&self, cx: &StepContext) -> u64 {
        let remaining = |limit: u64| limit.saturating_mul(1_000).saturating_sub(cx.now.wall_clock_us);
        self.put.options.start_by_ms.map_or(u64::MAX, remaining)
    }

    /// Returns the limit for the timestamp of the next attempt, or `None` if that attempt cannot be repeated elsewhere.
    fn timestamp_limit(&self, local: &ShardContext<'_>) -> Option<Timestamp> {
        if self.relay_to.is_some() {
            return self.put.timestamp_limit;
        }
        // A put that releases its lock early must not be rejected afterward.
        let is_unsettled = self.put.order.ticket().is_some_and(|ticket| !ticket.is_settled);
        (is_plain_set(local, &self.put) && !is_unsettled && !self.was_limit_rejected).then(|| {
            let latest = local.cx.hybrid_clock.latest(&self.put.key).next();
            latest.max(Timestamp::from_micros(local.cluster.clock.write_time_us(local.cx.now) + SILENCE_US))
        })
    }

    /// Returns the digest with which this node's replica can confirm the value that the put reads, if it reads one.
    fn leaf_digest(&self, local: &ShardContext<'_>) -> Option<u128> {
        let is_useful = self.put.mutation.depends_on_value()
            && local.cluster.map.layout().cluster_version() >= ClusterVersion::SECOND
            && !local.store.is_staged(local.cx, &self.hashed_key);
        is_useful.then(|| local.store.eligible_leaf_digest(self.hashed_key.hash))?
    }

    fn skip(&mut self, owner: NodeId, failure: ReplicaError) {
        self.skipped.push(owner);
        self.failed.push((owner, failure));
    }
}

impl Entry<PendingForward> {
    fn send(&mut self, local: &mut ShardContext<'_>, owner: NodeId, next_hop: NodeId) {
        debug_assert!(matches!(self.stage, Stage::Waiting(_)), "two owners must never have the same put");
        let timestamp_limit = self.timestamp_limit(local);
        let leaf_digest = self.leaf_digest(local);
        let ShardContext { cx, cluster, .. } = local;
        let ttl = self.remaining_us(cx);
        let mut put = self.put.clone();
        // The owner gets 90% of the remaining time, so that its reply still arrives before the deadline.
        put.options.timeout_ms = (ttl * 9 / 10_000) as u32;
        let window_us = self.window_us.min(ttl).min(self.sender_window_us(cx));
        let peer_ms = cluster.clock.peer_ms(next_hop, cx.now).unwrap_or_else(|| cluster.clock.now_ms(cx.now));
        let start_by = cx.now.monotonic + window_us;
        let start_by_ms = peer_ms + window_us / 1_000;
        put.options.start_by_ms = Some(start_by_ms);
        put.timestamp_limit = timestamp_limit;
        // An owner would treat a second attempt with the same ID as a duplicate, and repeat its rejection. It also takes the
        // put's zone from the origin, which must therefore be this node and not its client.
        let PutId { origin, boot, request } = match self.relay_to {
            Some(_) => self.put_id,
            None => PutId { origin: cx.local_id().0, boot: cx.boot, request: self.id().0 },
        };
        cx.stats.puts_forwarded += u64::from(!self.was_sent && !put.order.is_barrier());
        self.was_sent = true;
        self.stage = Stage::Sent(Attempt {
            owner,
            next_hop,
            start_by,
            start_by_ms,
            gives_up_at: self.deadline(),
            timestamp_limit,
        });
        let header = request_header(cluster, self.hashed_key.partition);
        let timestamp = cx.hybrid_clock.latest(&put.key);
        let mut skipped = self.skipped.clone();
        // If several links are broken, the owner may keep deferring to one that this node cannot reach at all.
        if self.backoff_us.is_at_max() {
            let owners = cluster.map.all_owners(self.hashed_key.partition);
            let is_lost = |other: &NodeId| cluster.coordination.route(*other).path == Path::None;
            skipped.extend(owners.filter(is_lost).filter(|other| ![owner, cx.local_id()].contains(other)));
        }
        let forward =
            peer::Forward { header, origin, boot, request, timestamp, owner, skipped, put, leaf_digest };
        cx.send(next_hop, self.id(), ttl, PeerMessage::Forward(Box::new(forward)));
    }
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

/// Returns `true` if the put replaces a Redis key whatever its value, and the cluster routes such puts.
fn is_plain_set(local: &ShardContext<'_>, put: &peer::Put) -> bool {
    put.key.is_crdt()
        && !put.key.is_strict()
        && put.mutation.op.starts_with_overwrite()
        && !put.mutation.depends_on_value()
        && !put.order.uses_copy()
        && put.options.backdate_to_ms.is_none()
        && local.cluster.map.layout().cluster_version() >= ClusterVersion::SECOND
}

/// Returns `true` if the put stores nothing, so that its sender can give up on it at any time.
const fn stores_nothing(put: &peer::Put) -> bool {
    put.order.is_barrier()
        || put.order.uses_copy() && !matches!(put.order, PutOrder::Locked(_, LockedStep::Commit))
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
        if rejection == Some(&PutError::ClockSkew) && local.cluster.clock.has_gone_back(local.cx.now) {
            // No other owner has responded, and an error that names them would hide the cause.
            return self.complete(local.cx, put_id, Err(PutError::ClockSkew));
        }
        if rejection == Some(&LOCK_LOST) {
            return self.complete(local.cx, put_id, Err(LOCK_LOST));
        }
        let mut forward = PendingForward::new(local.cx, put_id, hashed_key, put, Vec::new());
        // The next owner would ignore the claim of a skipped one.
        let must_wait = rejection.is_some_and(|rejection| match rejection {
            PutError::Overloaded => forward.ranking(local).is_routed,
            other => *other == not_coordinator(local.cx.local_id()),
        });
        if rejection.is_some() && !must_wait {
            forward.skipped.push(local.cx.local_id());
        }
        self.admit_forward(local, forward);
    }

    fn admit_forward(&mut self, local: &mut ShardContext<'_>, forward: PendingForward) {
        if self.is_overloaded_for(local.cx, &forward.put.order) {
            local.cx.stats.requests_overloaded += 1;
            return self.complete(local.cx, forward.put_id, Err(PutError::Overloaded));
        }
        if forward.put.key.is_crdt() {
            self.silence.set_timer(local.cx);
        }
        let deadline = local.cx.deadline_after(forward.put.options.timeout_ms);
        let memory = self.memory.acquire(forward.put.mutation.size());
        let id = self.forwards.insert(local.cx, deadline, memory, forward).id();
        self.route_forward(local, id);
    }

    /// Chooses the coordinator of a put that no other node has, and acts on the choice.
    fn route_forward(&mut self, local: &mut ShardContext<'_>, id: RequestId) {
        let Some(forward) = self.forwards.get(id) else { return debug_panic!("the put has ended") };
        let has_lost_lock =
            forward.relay_to.is_none() && self.has_lost_lock(local, &forward.put, &forward.skipped);
        let Some(forward) = self.forwards.get_mut(id) else { return debug_panic!("the put has ended") };
        if has_lost_lock && let Err(error) = drop_ticket(&mut forward.put) {
            return self.complete_forward(local.cx, id, Err(error));
        }
        if forward.sender_window_us(local.cx) == 0 {
            return self.complete_forward(local.cx, id, Err(PutError::Overloaded));
        }
        let choice = match forward.relay_to {
            Some(owner) => Choice::Remote { owner, next_hop: owner },
            None => forward.ranking(local).choose(&forward.skipped),
        };
        match choice {
            Choice::Local => {
                forward.overloaded_owner = None;
                self.coordinate_as_next_owner(local, id);
            }
            Choice::Remote { owner, next_hop } => {
                let is_silent = self.silence.is_silent(next_hop);
                if is_silent && self.bypass_coordinator(local, id, owner) {
                    return;
                }
                match self.forwards.get_mut(id) {
                    // The outcome of a put that is sent there would probably be unknown.
                    Some(forward) if is_silent && forward.relay_to.is_none() => {
                        self.wait_for_coordinator(local, id, owner);
                    }
                    Some(forward) => forward.send(local, owner, next_hop),
                    None => debug_panic!("the put has ended"),
                }
            }
            Choice::Wait(owner) => self.wait_for_coordinator(local, id, owner),
            Choice::Unavailable(_) | Choice::None if forward.put.order.is_barrier() => {
                self.complete_forward(local.cx, id, Err(not_coordinator(local.cx.local_id())));
            }
            Choice::Unavailable(owner) => {
                // An unresponsive owner could hold the put until its deadline, and is only a last resort.
                let may_fall_back =
                    is_sloppy(local.cluster, &forward.put) && !local.store.owns(forward.hashed_key.partition);
                if !may_fall_back && local.cluster.coordination.route(owner).phase != Phase::Stopping {
                    return forward.send(local, owner, owner);
                }
                forward.skip(owner, ReplicaError::Down);
                self.route_forward(local, id);
            }
            Choice::None => self.end_without_owner(local, id),
        }
    }

    /// Routes a put again after a delay, or fails it if that would be too late. `owner` is the reason for the delay.
    fn wait_for_coordinator(&mut self, local: &mut ShardContext<'_>, id: RequestId, owner: NodeId) {
        let Some(forward) = self.forwards.get(id) else { return debug_panic!("the put has ended") };
        if self.silence.is_failover(local, forward.hashed_key.partition, forward.started_at)
            && self.bypass_coordinator(local, id, owner)
        {
            return;
        }
        let cx = &mut *local.cx;
        let Some(forward) = self.forwards.get_mut(id) else { return debug_panic!("the put has ended") };
        if forward.remaining_us(cx) <= 2 * forward.backoff_us.delay() {
            // Any other error would let the barrier's read bypass a coordinator that is only slow.
            let error =
                if forward.put.order.is_barrier() { PutError::Overloaded } else { not_coordinator(owner) };
            return self.complete_forward(cx, id, Err(error));
        }
        cx.stats.puts_awaited_coordinator +=
            u64::from(forward.backoff_us == BACKOFF_US && !forward.put.order.is_barrier());
        let at = cx.now.monotonic + forward.backoff_us.advance();
        forward.stage = Stage::Waiting(at);
        cx.timers.set(at, Timer::Forward(id));
    }

    /// Makes a put do without `owner`, which seems to have failed. Returns `false` if the put must wait for the failover.
    fn bypass_coordinator(&mut self, local: &mut ShardContext<'_>, id: RequestId, owner: NodeId) -> bool {
        let Some(forward) = self.forwards.get_mut(id) else { return false };
        let attempt = if let Stage::Sent(attempt) = forward.stage { Some(attempt) } else { None };
        let can_repeat = attempt
            .map_or_else(|| is_plain_set(local, &forward.put), |attempt| attempt.timestamp_limit.is_some());
        if stores_nothing(&forward.put) || forward.relay_to.is_some() && can_repeat {
            let is_copy = forward.put.order.uses_copy();
            self.complete_forward(
                local.cx,
                id,
                Err(if is_copy { LOCK_LOST } else { PutError::OutcomeUnknown(owner.into()) }),
            );
            return true;
        }
        let owners = local
            .cluster
            .map
            .all_owners(forward.hashed_key.partition)
            .filter(|other| !forward.skipped.contains(other));
        let (failed, others): (Vec<_>, Vec<_>) = owners.partition(|other| {
            attempt.is_some() && *other == owner || self.silence.has_failed(local, *other)
        });
        if !can_repeat || others.is_empty() {
            return false;
        }
        if let Some(Attempt { timestamp_limit: Some(limit), .. }) = attempt {
            observe(local, &forward.put.key, limit);
            self.repeated_puts.insert(forward.put_id, owner);
        }
        for other in failed {
            forward.skip(other, ReplicaError::Timeout);
        }
        local.cx.stats.requests_unordered += u64::from(forward.put.order != PutOrder::Unordered);
        forward.put.order = PutOrder::Unordered;
        if let Some(id) = self.end_attempt(local.cx, id) {
            self.route_forward(local, id);
        }
        true
    }

    /// Lets the puts that were sent to a failed node do without it, if they can.
    pub(crate) fn check_forwards(&mut self, local: &mut ShardContext<'_>, awaited: &mut AwaitedPeers) {
        let mut stranded = Vec::new();
        for forward in self.forwards.iter().filter(|forward| forward.put.key.is_crdt()) {
            match forward.stage {
                Stage::Waiting(_) => {
                    for owner in local.cluster.map.all_owners(forward.hashed_key.partition) {
                        awaited.add(local, owner, forward.started_at);
                    }
                }
                Stage::Sent(Attempt { owner, next_hop, .. }) => {
                    let is_connected = local.cluster.coordination.route(next_hop).path == Path::Direct;
                    match is_connected && !self.silence.has_failed(local, owner) {
                        true => awaited.add(local, next_hop, forward.started_at),
                        false => stranded.push((forward.id(), owner)),
                    }
                }
            }
        }
        for (id, owner) in stranded {
            self.bypass_coordinator(local, id, owner);
        }
    }

    /// Returns the outcome of a put for its client. An error must not deny a first attempt that a silent node may still apply.
    pub(crate) fn end_repetition(
        &mut self,
        put_id: PutId,
        outcome: Result<peer::PutOutput, PutError>,
    ) -> Result<peer::PutOutput, PutError> {
        match (self.repeated_puts.remove(&put_id), outcome) {
            (Some(owner), Err(error)) if error.retry_class() != RetryClass::Indeterminate => {
                Err(PutError::OutcomeUnknown(owner.into()))
            }
            (_, outcome) => outcome,
        }
    }

    /// Routes a put again after a delay, because its only possible coordinator is overloaded.
    ///
    /// Fails the put if that would be too late, or if waiting puts could crowd out the requests that other nodes can serve.
    fn wait_for_capacity(&mut self, cx: &mut StepContext, id: RequestId) {
        let Some(forward) = self.forwards.get_mut(id) else { return debug_panic!("the put has ended") };
        forward.overload_backoff_us += OVERLOAD_BACKOFF_STEP_US;
        let remaining_us = forward.remaining_us(cx).min(forward.sender_window_us(cx));
        if remaining_us <= 2 * forward.overload_backoff_us || cx.open_requests > cx.max_requests() / 2 {
            cx.stats.requests_overloaded += 1;
            return self.complete_forward(cx, id, Err(PutError::Overloaded));
        }
        let at = cx.now.monotonic + forward.overload_backoff_us;
        forward.stage = Stage::Waiting(at);
        cx.timers.set(at, Timer::Forward(id));
    }

    /// Coordinates a put that no owner has accepted as a fallback, or fails it.
    fn end_without_owner(&mut self, local: &mut ShardContext<'_>, id: RequestId) {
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
        self.complete_forward(local.cx, id, Err(PutError::NoCoordinator(not_met)));
    }

    /// Returns `true` if this node may act as a fallback and coordinate a put that no owner accepted.
    fn can_act_as_fallback(&self, local: &mut ShardContext<'_>, forward: &PendingForward) -> bool {
        let PendingForward { hashed_key, put, failed, .. } = forward;
        let allows_fallback = failed.iter().all(|(_, failure)| failure.allows_fallback());
        let is_fallback = is_sloppy(local.cluster, put) && local.is_fallback(hashed_key.partition);
        // As with owners, a recovering node does not coordinate, because it may lack versions that it wrote.
        let is_recovered = local.store.check_eligible(hashed_key.partition) != Err(Ineligible::Recovering);
        let position = local.cluster.map.coordinating_position(hashed_key.partition, local.cx.local_id());
        let hint_key = local.cluster.map.hint_key(hashed_key, position);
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
            self.start_put(local, put_id, hashed_key, put, None);
        }
    }

    /// Coordinates a put on this node if possible, because it has become the preferred owner.
    fn coordinate_as_next_owner(&mut self, local: &mut ShardContext<'_>, id: RequestId) {
        let Some(forward) = self.forwards.get(id) else { return debug_panic!("the put has ended") };
        match self.check_can_coordinate(local, &forward.hashed_key, &forward.put) {
            Ok(()) => {
                if let Some((put_id, hashed_key, put)) = self.take_back(local.cx, id) {
                    self.start_or_queue_put(local, put_id, hashed_key, put, None);
                }
            }
            Err(PutError::Overloaded) if forward.ranking(local).is_routed => {
                self.wait_for_capacity(local.cx, id);
            }
            Err(PutError::Overloaded) => self.complete_forward(local.cx, id, Err(PutError::Overloaded)),
            Err(_) => {
                if let Some(forward) = self.forwards.get_mut(id) {
                    forward.skipped.push(local.cx.local_id());
                }
                self.route_forward(local, id);
            }
        }
    }

    /// Stops forwarding a put, and returns it with its remaining time as the timeout.
    fn take_back(&mut self, cx: &mut StepContext, id: RequestId) -> Option<(PutId, HashedKey, peer::Put)> {
        let Some(forward) = self.forwards.remove(cx, id) else {
            debug_panic!("the put has ended");
            return None;
        };
        debug_assert!(matches!(forward.stage, Stage::Waiting(_)), "an owner may still start the put");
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
        let peer::Forward { header, origin, boot, request, timestamp, owner, skipped, put, leaf_digest } =
            forward;
        observe(local, &put.key, timestamp);
        let hashed_key = local.cluster.map.hash_key(put.key.clone());
        let requester = PutRequester::Peer(from, id, put.key.clone());
        let put_id = PutId { origin, boot, request };
        // Check for duplicates first. Responding to a duplicate with `Overloaded` would claim that nothing
        // was written, which may be false.
        if !self.register_put(local.cx, put_id, &put, requester) {
            return;
        }
        let local_id = local.cx.local_id();
        if owner != local_id {
            local.cx.stats.puts_relayed += 1;
            let forward = PendingForward::new(local.cx, put_id, hashed_key, put, skipped);
            return self.admit_forward(local, PendingForward { relay_to: Some(owner), ..forward });
        }
        if header.epoch < local.cluster.map.epoch(header.partition) {
            local.cx.notify_global(ShardEvent::SendLayout(from));
        }
        // The digest is older than the put's start, so it may lack the last write of the key's previous coordinator.
        let is_current = header.epoch == local.cluster.map.epoch(hashed_key.partition)
            && local.cx.now.monotonic >= self.routes_are_new_until;
        let witness =
            leaf_digest.filter(|_| is_current).map(|leaf_digest| Witness { node: from, leaf_digest });
        self.accept_forward(local, put_id, hashed_key, put, &skipped, witness);
    }

    /// Coordinates a put that another node has forwarded after it `skipped` some owners, or rejects it.
    pub(crate) fn accept_forward(
        &mut self,
        local: &mut ShardContext<'_>,
        put_id: PutId,
        hashed_key: HashedKey,
        mut put: peer::Put,
        skipped: &[NodeId],
        witness: Option<Witness>,
    ) {
        if self.has_lost_lock(local, &put, skipped)
            && let Err(error) = drop_ticket(&mut put)
        {
            return self.complete(local.cx, put_id, Err(error));
        }
        let ranking = Ranking::new(local, put_id.origin, hashed_key.partition, &put);
        if ranking.is_routed && ranking.choose(skipped) != Choice::Local {
            return self.complete(local.cx, put_id, Err(not_coordinator(local.cx.local_id())));
        }
        match self.check_can_coordinate(local, &hashed_key, &put) {
            Ok(()) => self.start_or_queue_put(local, put_id, hashed_key, put, witness),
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
        let Some(forward) = self.forwards.get_mut(id) else { return };
        let Some(attempt) = forward.attempt_at(from) else { return };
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
        // The clock of an owner that has written nothing must not affect the key.
        let is_unchanged = reply.outcome.as_ref().is_ok_and(|output| output.dot.is_none());
        if not_started.is_none() && !is_unchanged {
            observe(local, &forward.put.key, reply.timestamp);
        }
        if forward.relay_to.is_some() {
            return self.complete_forward(local.cx, id, reply.outcome);
        }
        if attempt.timestamp_limit.is_some() && reply.outcome == Err(PutError::Overloaded) {
            forward.was_limit_rejected = true;
            let Some(id) = self.end_attempt(local.cx, id) else { return };
            return self.route_forward(local, id);
        }
        if not_started == Some(ReplicaError::NotCoordinator)
            && let Err(error) = drop_ticket(&mut forward.put)
        {
            return self.complete_forward(local.cx, id, Err(error));
        }
        forward.overloaded_owner = (reply.outcome == Err(PutError::Overloaded)).then_some(attempt.owner);
        // A slow link or a long queue can exceed the window although the owner is healthy.
        let may_be_late = attempt.start_by.since(local.cx.now.monotonic) < START_WINDOW_US / 2;
        if reply.outcome == Err(PutError::Overloaded) && may_be_late && forward.window_us == START_WINDOW_US {
            forward.window_us = u64::MAX;
            let Some(id) = self.end_attempt(local.cx, id) else { return };
            return self.route_forward(local, id);
        }
        let has_silent_owner =
            from != attempt.owner && matches!(reply.outcome, Err(PutError::OutcomeUnknown(_)));
        if has_silent_owner && self.bypass_coordinator(local, id, attempt.owner) {
            return;
        }
        match (not_started, reply.outcome) {
            (Some(failure), _) => self.on_forward_not_started(local, id, from, failure),
            (None, outcome) => {
                self.complete_forward(
                    local.cx,
                    id,
                    outcome.map_err(|error| with_origin(error, attempt.owner)),
                );
            }
        }
    }

    /// Gives a put that no other node has started a new request ID, so that a duplicate of the last reply is ignored.
    fn end_attempt(&mut self, cx: &mut StepContext, old: RequestId) -> Option<RequestId> {
        let forward = self.forwards.renumber(cx, old)?;
        forward.stage = Stage::Waiting(cx.now.monotonic);
        Some(forward.id())
    }

    /// Routes a put again after `node` definitely did not start it.
    pub(crate) fn on_forward_not_started(
        &mut self,
        local: &mut ShardContext<'_>,
        id: RequestId,
        node: NodeId,
        failure: ReplicaError,
    ) {
        let Some(forward) = self.forwards.get_mut(id) else { return };
        let Some(Attempt { owner, .. }) = forward.attempt_at(node) else { return };
        if forward.relay_to.is_some() {
            return self.complete_forward(
                local.cx,
                id,
                Err(PutError::NoCoordinator(failed_at(owner, failure))),
            );
        }
        let ranking = forward.ranking(local);
        let must_wait = match failure {
            ReplicaError::Overloaded if ranking.is_routed && !planted!(RouteAroundOverload) => {
                forward.overloaded_owner = Some(owner);
                let Some(id) = self.end_attempt(local.cx, id) else { return };
                return self.wait_for_capacity(local.cx, id);
            }
            ReplicaError::NotCoordinator => true,
            // Only this link may have failed.
            ReplicaError::Down | ReplicaError::Timeout => ranking.is_routed && !ranking.is_unavailable(owner),
            _ => false,
        };
        if !must_wait {
            forward.skip(owner, failure);
        }
        let Some(id) = self.end_attempt(local.cx, id) else { return };
        if must_wait { self.wait_for_coordinator(local, id, owner) } else { self.route_forward(local, id) }
    }

    fn complete_forward(
        &mut self,
        cx: &mut StepContext,
        id: RequestId,
        outcome: Result<peer::PutOutput, PutError>,
    ) {
        let Some(forward) = self.forwards.remove(cx, id) else { return debug_panic!("the put has ended") };
        let outcome = match (outcome, forward.overloaded_owner) {
            (Err(PutError::Overloaded), Some(owner)) => Err(PutError::CoordinatorOverloaded(owner.into())),
            (outcome, _) => outcome,
        };
        self.complete(cx, forward.put_id, outcome);
    }

    /// Routes a waiting put again, or fails a forwarded put with an unknown outcome when its deadline expires.
    pub fn on_forward_timer(&mut self, local: &mut ShardContext<'_>, id: RequestId) {
        let Some(forward) = self.forwards.get(id) else { return };
        let now = local.cx.now.monotonic;
        match forward.stage {
            Stage::Waiting(_) if forward.deadline() <= now => {
                self.complete_forward(local.cx, id, Err(PutError::Overloaded));
            }
            Stage::Waiting(at) if at <= now => self.route_forward(local, id),
            Stage::Sent(Attempt { next_hop, start_by_ms, gives_up_at, .. }) if gives_up_at <= now => {
                observe(local, &forward.put.key, Timestamp::from_millis(start_by_ms));
                local.cx.stats.puts_forwarded_unknown += 1;
                self.complete_forward(local.cx, id, Err(PutError::OutcomeUnknown(next_hop.into())));
            }
            Stage::Waiting(_) | Stage::Sent(_) => {}
        }
    }

    /// Returns the owners and relays whose replies this shard's forwarded puts wait for, with repetitions.
    pub fn forwarded_to(&self) -> impl Iterator<Item = NodeId> {
        self.forwards
            .iter()
            .filter_map(|forward| match forward.stage {
                Stage::Sent(Attempt { owner, next_hop, .. }) => Some([owner, next_hop]),
                Stage::Waiting(_) => None,
            })
            .flatten()
    }

    /// Routes the reads of strict keys again that are waiting for `node`. A read can safely run twice.
    pub(crate) fn reroute_strict_reads(&mut self, local: &mut ShardContext<'_>, node: NodeId) {
        for id in self
            .forwards
            .ids_where(|forward| forward.attempt_at(node).is_some() && is_strict_read(&forward.put))
        {
            self.on_forward_not_started(local, id, node, ReplicaError::Timeout);
        }
    }

    /// Gives up on each put that was forwarded to `node` as soon as that node can no longer apply it.
    pub(crate) fn on_forward_peer_down(&mut self, local: &mut ShardContext<'_>, node: NodeId) {
        for forward in self.forwards.iter_mut() {
            if let Some(attempt) = forward.attempt_at(node) {
                forward.stage = Stage::Sent(Attempt { gives_up_at: attempt.start_by, ..attempt });
                local.cx.timers.set(attempt.start_by, Timer::Forward(forward.id()));
            }
        }
    }
}

/// Returns the error of `owner` in a form that names that node, if the node itself is the cause.
fn with_origin(error: PutError, owner: NodeId) -> PutError {
    match error {
        PutError::Interrupted(Interruption::Proposer(failure)) => {
            PutError::NoCoordinator(failed_at(owner, failure))
        }
        PutError::Unconfirmed(Interruption::Proposer(_)) => PutError::OutcomeUnknown(owner.into()),
        other => other,
    }
}

/// Returns the error of a put that `owner` has not started, because the key is changing its coordinator.
pub(crate) fn not_coordinator(owner: NodeId) -> PutError {
    PutError::NoCoordinator(failed_at(owner, ReplicaError::NotCoordinator))
}

fn observe(local: &mut ShardContext<'_>, key: &Key, timestamp: Timestamp) {
    let wall = Timestamp::from_micros(local.cluster.clock.write_time_us(local.cx.now));
    local.cx.hybrid_clock.observe(key, timestamp, wall);
}
