//! Hinted handoff (section 4.6 of the Dynamo paper): delivers the hints for a node once it is reachable
//! again.
//!
//! A hint that is deleted as soon as it is sent is lost if its owner also loses it. A hint that changes while
//! in flight must not be deleted when the older state is acknowledged. A backlog sent at full speed overloads
//! the node that has just recovered. And one rejected hint must not block the rest.
//!
//! Every few seconds, a round therefore starts a *pass* for each reachable node that has hints here. A node
//! that has just reconnected does not wait for the round. A pass goes through the hints in order. A hint is
//! deleted once it is durable on its owner, provided that it has not changed since it was sent. A pass has
//! only a few hints in flight at a time, and all passes share a byte rate limit. A rejected hint is kept and
//! skipped. If the owner is overloaded or unresponsive, the pass ends. It resumes if the owner still stores
//! the last hint in flight, and otherwise in the next round.
//!
//! On a narrow link, hints would time out behind each other, and be sent again for ever. A pass therefore limits
//! its in-flight bytes to a *window*, which grows only while acknowledgments are prompt. After a timeout, the
//! deliveries for that node get twice as long, until a pass has ended.
//!
//! A collection is first sent without its large layers, and then again with those that the owner lacks. The limits count its
//! whole size, which was read and may have to be sent.
//!
//! If the target node no longer owns a hint's partition, the hint is sent to all current owners, possibly
//! including this node. It is deleted once all of them have stored it.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use gramme_api::{HashedKey, Job, Namespace};
use gramme_base::{debug_panic, planted};
use gramme_gossip::MemberState;
use gramme_object::{OutgoingObject, StoredObject};
use gramme_ring::NodeId;
use gramme_shard::{ShardContext, request_header};
use gramme_step::{
    Cost, Demand, Instant, LoadFailed, RequestId, ScanPage, ScanRange, ScanWaiter, ShardEvent, StepContext,
    Timer,
};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{Hint, HintReply, ReplicaStatus};

use crate::antientropy::pause::{NOTICE_INTERVAL_US, send_notice};

/// The interval between checks for deliverable hints, in microseconds.
const ROUND_INTERVAL_US: u64 = 5_000_000;
/// The maximum number of in-flight hint deliveries for one target node.
const MAX_CONCURRENT_DELIVERIES: usize = 32;
/// The range of a pass's window, in bytes. The last hint in flight can exceed the window.
const WINDOW_BYTES: Range<usize> = 64 << 10..32 << 20;
/// The initial timeout of a hint delivery, and the limit up to which it doubles, in microseconds.
const DELIVERY_TIMEOUT_US: u64 = 10_000_000;
const MAX_DELIVERY_TIMEOUT_US: u64 = 160_000_000;
/// The longest delivery that lets the window grow, in microseconds. The next ones can take twice as long.
const PROMPT_DELIVERY_US: u64 = DELIVERY_TIMEOUT_US / 3;

/// The hinted handoff state of one shard, which delivers stored hints to their owners.
#[derive(Debug)]
pub struct HintedHandoff {
    passes: BTreeMap<NodeId, HandoffPass>,
    /// The in-flight hint deliveries, by ID.
    deliveries: BTreeMap<u64, Delivery>,
    requests: BTreeMap<RequestId, Request>,
    /// The hint at which the last hinted handoff attempt for each target node failed, after which the next
    /// attempt resumes.
    ///
    /// The next pass resumes after that hint and then restarts from the first hint. Hints for a removed node
    /// go to several owners, and one owner that is down must not block delivery to the rest.
    failed_at: BTreeMap<NodeId, HashedKey>,
    /// The timeout for each target node whose deliveries have timed out, in microseconds.
    extended_timeouts_us: BTreeMap<NodeId, u64>,
    /// For each target node of hinted handoff, the latest time for which all hints held at that time have
    /// been delivered.
    delivered: BTreeMap<NodeId, Instant>,
    /// The next node, in round-robin order, to which hinted handoff delivers hints. Targets are served
    /// round-robin while the rate limit applies.
    next_target: NodeId,
    timer: Option<Instant>,
}

/// One attempt to deliver all the hints stored for a target node, in order.
#[derive(Debug)]
pub struct HandoffPass {
    number: u64,
    /// The number of hints delivered so far.
    pub delivered: u64,
    /// The time at which this hinted handoff pass through a target node's hints started.
    pub started_at: Instant,
    /// The hints that were read from storage but not yet sent to their target node.
    waiting: VecDeque<(HashedKey, StoredObject)>,
    in_flight: usize,
    in_flight_bytes: usize,
    window_bytes: usize,
    /// Whether any hint was rejected during this attempt to deliver a node's hints, and so remains stored.
    is_partial: bool,
    /// Whether this attempt to deliver a node's hints resumed where a failed attempt stopped, instead of
    /// starting at the first hint.
    is_resumed: bool,
    scan: ScanState,
    /// The time from which a delivered hint pauses anti-entropy with the target. A short pass ends earlier.
    next_notice_at: Instant,
}

#[derive(Debug)]
enum ScanState {
    /// A page of hints is being read from storage for hinted handoff.
    InFlight,
    /// Hinted handoff has more hints to read from storage, starting after this key.
    After(HashedKey),
    Done,
}

/// An in-flight request to one owner.
#[derive(Debug)]
struct Request {
    delivery: u64,
    owner: NodeId,
    object: OutgoingObject,
}

impl Request {
    fn send(&self, local: &mut ShardContext<'_>, hashed_key: &HashedKey) -> RequestId {
        let id = local.cx.next_request_id();
        let header = request_header(local.cluster, hashed_key.partition);
        let hint = Hint { header, key: hashed_key.key.clone(), object: self.object.to_message() };
        local.cx.send(self.owner, id, DELIVERY_TIMEOUT_US, PeerMessage::Hint(hint));
        id
    }
}

/// An in-flight delivery of one hint to its target or to the partition's current owners.
#[derive(Debug)]
struct Delivery {
    pass: u64,
    target: NodeId,
    hashed_key: HashedKey,
    stored: StoredObject,
    sent_at: Instant,
    timeout_us: u64,
    /// The number of owners that have not responded to this hint delivery.
    pending_owners: usize,
    /// The result of this hint delivery so far: the first rejection or failure by an owner, or success if
    /// there was none.
    outcome: DeliveryResult,
}

impl Delivery {
    fn deadline(&self) -> Instant {
        self.sent_at + self.timeout_us
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DeliveryResult {
    /// The hint is durable at its owner.
    Stored,
    /// The owner rejected this hint.
    Rejected,
    /// The hint's owner is unreachable or overloaded, which ends the current attempt to deliver its hints.
    Failed,
}

impl Default for HintedHandoff {
    fn default() -> Self {
        Self {
            passes: BTreeMap::new(),
            deliveries: BTreeMap::new(),
            requests: BTreeMap::new(),
            failed_at: BTreeMap::new(),
            extended_timeouts_us: BTreeMap::new(),
            delivered: BTreeMap::new(),
            next_target: NodeId(0),
            timer: None,
        }
    }
}

impl HintedHandoff {
    /// Returns how much of the rate limit the deliveries need.
    pub fn demand(&self) -> Demand {
        if self.passes.is_empty() { Demand::Idle } else { Demand::High }
    }

    /// Returns the in-progress attempt to deliver the hints stored for `target`, if there is one.
    pub fn pass(&self, target: NodeId) -> Option<&HandoffPass> {
        self.passes.get(&target)
    }

    /// Returns the latest time for which all hints then held for `target` have been delivered.
    pub fn delivered(&self, target: NodeId) -> Option<Instant> {
        self.delivered.get(&target).copied()
    }

    /// Starts delivering stored hints to each node that can receive them, and schedules the next periodic
    /// check.
    pub fn on_round(&mut self, local: &mut ShardContext<'_>) {
        let now = local.cx.now.monotonic;
        local.cx.timers.set(now + ROUND_INTERVAL_US, Timer::HandoffRound);
        // Drop the requests whose deliveries have timed out.
        self.requests.retain(|_, request| self.deliveries.contains_key(&request.delivery));
        let targets = local.store.hint_backlogs().keys().copied().collect();
        self.start_passes(local, targets);
    }

    /// Starts delivering hints to a node that has become reachable.
    pub fn on_peer_up(&mut self, local: &mut ShardContext<'_>, node: NodeId) {
        if local.store.hint_backlogs().contains_key(&node) {
            self.start_passes(local, vec![node]);
        }
    }

    /// Abandons all hint deliveries to a node whose connection was closed.
    pub fn on_peer_down(&mut self, local: &mut ShardContext<'_>, node: NodeId) {
        self.passes.remove(&node);
        self.failed_at.remove(&node);
        self.deliveries.retain(|_, delivery| delivery.target != node);
        // The node may also have been receiving the hints for a former owner.
        let lost = self.requests.iter().filter(|(_, request)| request.owner == node);
        for id in lost.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.on_outcome(local, id, DeliveryResult::Failed);
        }
        self.drive(local);
    }

    /// Fails the hint deliveries that have timed out, and continues delivering the remaining hints.
    pub fn on_timer(&mut self, local: &mut ShardContext<'_>) {
        self.timer = None;
        let now = local.cx.now.monotonic;
        let overdue = self.deliveries.iter().filter(|(_, delivery)| delivery.deadline() <= now);
        for number in overdue.map(|(number, _)| *number).collect::<Vec<_>>() {
            let Delivery { target, timeout_us, .. } = self.deliveries[&number];
            self.extended_timeouts_us.insert(target, MAX_DELIVERY_TIMEOUT_US.min(2 * timeout_us));
            self.finish_delivery(local, number, DeliveryResult::Failed);
        }
        self.drive(local);
    }

    /// Starts delivering the stored hints of each node in `targets` that is alive or leaving the cluster,
    /// unless their delivery is already running.
    fn start_passes(&mut self, local: &mut ShardContext<'_>, targets: Vec<NodeId>) {
        let cluster = local.cluster;
        let layout = cluster.map.layout();
        // Hints for a node that has left or is leaving can go to other owners.
        let is_departing = |target| !layout.is_member(target) || layout.roster().leaving.contains(&target);
        for target in targets {
            let is_deliverable = is_departing(target) || cluster.peers.state(target) == MemberState::Alive;
            if is_deliverable && !self.passes.contains_key(&target) {
                self.start_pass(local, target);
            }
        }
        self.drive(local);
    }

    fn start_pass(&mut self, local: &mut ShardContext<'_>, target: NodeId) {
        let after = self.failed_at.remove(&target);
        let pass = HandoffPass {
            number: local.cx.next_id(),
            delivered: 0,
            started_at: local.cx.now.monotonic,
            waiting: VecDeque::new(),
            in_flight: 0,
            in_flight_bytes: 0,
            window_bytes: WINDOW_BYTES.start,
            is_partial: false,
            is_resumed: after.is_some(),
            scan: ScanState::InFlight,
            next_notice_at: local.cx.now.monotonic + NOTICE_INTERVAL_US,
        };
        let rows = ScanRange::Hints(target, local.cx.shard_range);
        local.store.scan(local.cx, rows, after, ScanWaiter::Handoff(pass.number, target));
        self.passes.insert(target, pass);
    }

    /// Handles a page of hints read from storage for the hinted handoff attempt with ID `number`.
    pub fn on_page(
        &mut self,
        local: &mut ShardContext<'_>,
        number: u64,
        target: NodeId,
        result: Result<ScanPage, LoadFailed>,
    ) {
        // The pass may already have ended.
        let Some(pass) = self.passes.get_mut(&target).filter(|pass| pass.number == number) else { return };
        match result {
            Ok(page) => {
                // Storage returns rows without their partitions, so hash the keys again.
                let namespace = Namespace::Hints(target);
                let rehash =
                    |rehash: HashedKey| HashedKey { namespace, ..local.cluster.map.hash_key(rehash.key) };
                pass.waiting.extend(page.rows.into_iter().map(|(row, stored)| (rehash(row), stored)));
                pass.scan = page.next.map(rehash).map_or(ScanState::Done, ScanState::After);
            }
            Err(LoadFailed) => drop(self.passes.remove(&target)),
        }
        self.drive(local);
    }

    /// Sends as many hints as the rate and concurrency limits allow, reads further pages of hints, and
    /// finishes handoff for completed target nodes.
    fn drive(&mut self, local: &mut ShardContext<'_>) {
        let round_robin = self.passes.range(self.next_target..).chain(self.passes.range(..self.next_target));
        for target in round_robin.map(|(target, _)| *target).collect::<Vec<_>>() {
            while local.cx.balance(Job::Handoff).has_tokens()
                && let Some(pass) = self.passes.get_mut(&target).filter(|pass| pass.has_room())
                && let Some(hint) = pass.waiting.pop_front()
            {
                pass.in_flight += 1;
                pass.in_flight_bytes += hint.1.len();
                let pass = pass.number;
                local.cx.charge(Job::Handoff, Cost::of_seek(hint.1.len() as u64));
                self.next_target = NodeId(target.0.wrapping_add(1));
                self.deliver(local, pass, target, hint);
            }
            let Some(pass) = self.passes.get_mut(&target).filter(|pass| pass.waiting.is_empty()) else {
                continue;
            };
            if let ScanState::After(last) = &pass.scan {
                let after = last.clone();
                let scanner = ScanWaiter::Handoff(pass.number, target);
                pass.scan = ScanState::InFlight;
                let rows = ScanRange::Hints(target, local.cx.shard_range);
                local.store.scan(local.cx, rows, Some(after), scanner);
            } else if pass.is_complete() {
                self.finish_pass(local, target);
            }
        }
        self.set_timer(local.cx);
    }

    fn finish_pass(&mut self, local: &mut ShardContext<'_>, target: NodeId) {
        let Some(pass) = self.passes.remove(&target) else { return debug_panic!("the pass has ended") };
        if pass.is_resumed {
            return self.start_pass(local, target);
        }
        self.extended_timeouts_us.remove(&target);
        if !pass.is_partial {
            self.delivered.insert(target, pass.started_at);
            local.cx.notify_global(ShardEvent::HintsDelivered(target));
        }
    }

    /// Sends a hint to its target, or to the current owners if the target is no longer an owner.
    fn deliver(
        &mut self,
        local: &mut ShardContext<'_>,
        pass: u64,
        target: NodeId,
        hint: (HashedKey, StoredObject),
    ) {
        let (mut hashed_key, stored) = hint;
        let ShardContext { cx, cluster, store } = local;
        // The partition may have been split since the row was read.
        hashed_key.partition = cluster.map.layout().partition_of(hashed_key.hash);
        let owners: Vec<NodeId> = match cluster.map.layout().is_any_owner(hashed_key.partition, target) {
            true if cluster.peers.state(target) == MemberState::Alive => vec![target],
            // The target still owns the partition but is unreachable.
            true => Vec::new(),
            false => cluster.map.all_owners(hashed_key.partition).collect(),
        };
        if planted!(DeleteHintEarly) && !owners.is_empty() {
            store.delete_hint(cx, &hashed_key, &stored);
        }
        let number = cx.next_id();
        let sent_at = cx.now.monotonic;
        let timeout_us = self.extended_timeouts_us.get(&target).copied().unwrap_or(DELIVERY_TIMEOUT_US);
        let object = OutgoingObject::from_row(&stored, cx.limits.small_layer_bytes());
        for &owner in &owners {
            let request = Request { delivery: number, owner, object: object.clone() };
            self.requests.insert(request.send(local, &hashed_key), request);
        }
        let pending_owners = owners.len();
        let outcome = DeliveryResult::Stored;
        self.deliveries.insert(
            number,
            Delivery { pass, target, hashed_key, stored, sent_at, timeout_us, pending_owners, outcome },
        );
        if pending_owners == 0 {
            self.finish_delivery(local, number, DeliveryResult::Rejected);
        }
    }

    /// Handles an owner's reply to a hint delivery.
    pub fn on_reply(&mut self, local: &mut ShardContext<'_>, from: NodeId, id: RequestId, reply: &HintReply) {
        if let Some(request) = self.requests.get(&id)
            && let Some(Delivery { hashed_key, .. }) = self.deliveries.get(&request.delivery)
        {
            local.observe_epoch(from, hashed_key.partition, reply.header.epoch);
            if let Some(object) = request.object.with_layers(&reply.missing_layers) {
                let request = Request { object, ..*request };
                // The partition may have been split since the first attempt.
                let hashed_key = local.cluster.map.hash_key(hashed_key.key.clone());
                self.requests.remove(&id);
                self.requests.insert(request.send(local, &hashed_key), request);
                return;
            }
        }
        let outcome = match reply.header.status {
            ReplicaStatus::DoneSynced | ReplicaStatus::Superseded => DeliveryResult::Stored,
            // The error may affect only this key's row.
            ReplicaStatus::DiskError => DeliveryResult::Rejected,
            ReplicaStatus::Rejected
            | ReplicaStatus::ActorRetired
            | ReplicaStatus::TooLarge
            | ReplicaStatus::MissingLayers => DeliveryResult::Rejected,
            ReplicaStatus::DoneBuffered
            | ReplicaStatus::Overloaded
            | ReplicaStatus::Recovering
            | ReplicaStatus::Unverified
            | ReplicaStatus::DiskFull
            | ReplicaStatus::IndexBuilding
            | ReplicaStatus::StaleEpoch
            | ReplicaStatus::NotOwner
            | ReplicaStatus::HintsFull
            | ReplicaStatus::Busy
            | ReplicaStatus::Failed => DeliveryResult::Failed,
        };
        self.on_outcome(local, id, outcome);
    }

    /// Fails the hint delivery whose request was definitely not executed.
    pub fn on_failed(&mut self, local: &mut ShardContext<'_>, id: RequestId) {
        self.on_outcome(local, id, DeliveryResult::Failed);
    }

    fn on_outcome(&mut self, local: &mut ShardContext<'_>, id: RequestId, outcome: DeliveryResult) {
        let Some(Request { delivery: number, .. }) = self.requests.remove(&id) else { return };
        let Some(delivery) = self.deliveries.get_mut(&number) else { return };
        if delivery.outcome == DeliveryResult::Stored {
            delivery.outcome = outcome;
        }
        delivery.pending_owners -= 1;
        if delivery.pending_owners == 0 {
            let outcome = delivery.outcome;
            self.finish_delivery(local, number, outcome);
            self.drive(local);
        }
    }

    fn finish_delivery(&mut self, local: &mut ShardContext<'_>, number: u64, outcome: DeliveryResult) {
        let Some(delivery) = self.deliveries.remove(&number) else {
            return debug_panic!("the delivery has ended");
        };
        let Delivery { target, hashed_key, stored, .. } = delivery;
        let bytes = stored.len();
        let ShardContext { cx, store, .. } = local;
        match outcome {
            DeliveryResult::Stored => {
                cx.stats.hints_delivered += 1;
                store.delete_hint(cx, &hashed_key, &stored);
            }
            DeliveryResult::Rejected => cx.stats.hints_rejected_by_owner += 1,
            DeliveryResult::Failed => cx.stats.hint_delivery_failures += 1,
        }
        let Some(pass) = self.passes.get_mut(&target).filter(|pass| pass.number == delivery.pass) else {
            // The pass has failed, but the owner is making progress. Waiting for the next round would limit
            // delivery to as many hints as the owner accepts at once.
            let is_last = self.deliveries.values().all(|other| other.target != target);
            if outcome == DeliveryResult::Stored && is_last && !self.passes.contains_key(&target) {
                self.start_pass(local, target);
            }
            return;
        };
        pass.in_flight -= 1;
        pass.in_flight_bytes -= bytes;
        let is_prompt = local.cx.now.monotonic.since(delivery.sent_at) <= PROMPT_DELIVERY_US;
        let window_bytes = if is_prompt { pass.window_bytes + bytes } else { pass.window_bytes / 2 };
        pass.window_bytes = window_bytes.clamp(WINDOW_BYTES.start, WINDOW_BYTES.end);
        pass.delivered += u64::from(outcome == DeliveryResult::Stored);
        pass.is_partial |= outcome == DeliveryResult::Rejected;
        if outcome == DeliveryResult::Stored
            && pass.next_notice_at <= local.cx.now.monotonic
            && local.cluster.peers.state(target) == MemberState::Alive
        {
            pass.next_notice_at = local.cx.now.monotonic + NOTICE_INTERVAL_US;
            send_notice(local.cx, target, target);
        }
        if outcome == DeliveryResult::Failed {
            self.passes.remove(&target);
            self.failed_at.insert(target, hashed_key);
        }
    }

    /// Sets the timer for the next delivery timeout, or for the time at which the rate limit allows another
    /// delivery.
    pub fn set_timer(&mut self, cx: &mut StepContext) {
        let balance = cx.balance(Job::Handoff);
        let next_deadline = self.deliveries.values().map(Delivery::deadline).min();
        let is_waiting = !balance.has_tokens() && self.passes.values().any(|pass| !pass.waiting.is_empty());
        let refill_at = is_waiting.then(|| Instant(balance.ready_at()));
        cx.timers.set_if_earlier(
            &mut self.timer,
            next_deadline.into_iter().chain(refill_at).min(),
            Timer::Handoff,
        );
    }
}

impl HandoffPass {
    const fn has_room(&self) -> bool {
        self.in_flight < MAX_CONCURRENT_DELIVERIES && self.in_flight_bytes < self.window_bytes
    }

    fn is_complete(&self) -> bool {
        self.waiting.is_empty() && self.in_flight == 0 && matches!(self.scan, ScanState::Done)
    }
}
