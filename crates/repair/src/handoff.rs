//! Hinted handoff (section 4.6 of the paper): the hints for a node are delivered when it is back.
//!
//! A hint that is dropped as soon as it is sent is lost if its owner loses it too. One that changes on its way must not be
//! dropped for the older state. A backlog at full speed overloads the node that has just come back. And one hint that is
//! refused must not block the others.
//!
//! So every few seconds a round begins a *run* for each reachable node that hints are kept for. A node that has just come
//! back need not wait for the round. A run goes through the hints in order. A hint is dropped once it is durable at its owner
//! and has not changed since. Few hints of a run are on their way at the same time, and all runs share a budget of bytes. A
//! refused hint is kept and skipped. If its owner is busy or silent, the run ends, and the next round tries again.
//!
//! If a node no longer owns the partition of a hint, the hint goes to all current owners, perhaps this node among them. It
//! is dropped once all of them have it.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use gramme_admission::TokenBucket;
use gramme_api::{HashedKey, Namespace};
use gramme_base::planted;
use gramme_gossip::MemberState;
use gramme_ring::NodeId;
use gramme_shard::{ShardContext, request_header};
use gramme_step::{
    Instant, LoadFailed, RequestId, ScanPage, ScanRange, ScanWaiter, ShardEvent, StepContext, Throttled,
    Timer,
};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{Hint, HintReply, ReplicaStatus};

/// How often to look for hints that can be delivered, in microseconds.
const ROUND_INTERVAL_US: u64 = 5_000_000;
/// The most unanswered deliveries of a run.
const MAX_CONCURRENT_DELIVERIES: usize = 32;
/// The timeout of a delivery, in microseconds.
const DELIVERY_TIMEOUT_US: u64 = 10_000_000;
/// The budget of all runs before the pace of background work is known, in bytes per second.
const INITIAL_BYTES_PER_SECOND: u64 = 16 << 20;

/// The deliveries of all hints.
#[derive(Debug)]
pub struct HintedHandoff {
    token_bucket: TokenBucket,
    passes: BTreeMap<NodeId, HandoffPass>,
    /// By number. Later deliveries have later deadlines.
    deliveries: BTreeMap<u64, Delivery>,
    /// The delivery that each request belongs to.
    requests: BTreeMap<RequestId, u64>,
    /// The hints at which runs have failed. The next run begins behind them, and then once more at the first hint: hints for
    /// a node that was removed go to several owners, and one that is down must not keep the others from theirs.
    failed_at: BTreeMap<NodeId, HashedKey>,
    /// The hints that were kept for a node at this time have all been delivered.
    delivered: BTreeMap<NodeId, Instant>,
    /// The node that is served next. Nodes take turns while the budget is short.
    next_target: NodeId,
    timer: Option<Instant>,
}

/// One pass through the hints for a node.
#[derive(Debug)]
pub struct HandoffPass {
    number: u64,
    /// Hints delivered.
    pub delivered: u64,
    /// When it began, in microseconds.
    pub started_at: Instant,
    /// Hints that were read but not sent yet.
    waiting: VecDeque<(HashedKey, Bytes)>,
    in_flight: usize,
    /// Whether a hint was refused.
    is_partial: bool,
    /// Whether it did not begin at the first hint, because an earlier run has failed.
    is_resumed: bool,
    scan: ScanState,
}

#[derive(Debug)]
enum ScanState {
    /// A page is being read.
    InFlight,
    /// The next page begins after this hint.
    After(HashedKey),
    Done,
}

/// A hint on its way, to its node or to several owners.
#[derive(Debug)]
struct Delivery {
    pass: u64,
    target: NodeId,
    hashed_key: HashedKey,
    stored: Bytes,
    deadline: Instant,
    /// How many owners have not answered.
    pending_owners: usize,
    /// The first outcome that is not [`DeliveryResult::Stored`], if there is one.
    outcome: DeliveryResult,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DeliveryResult {
    /// The hint is durable at its owner.
    Stored,
    /// The owner refuses this hint.
    Rejected,
    /// The owner cannot be reached, or is overloaded. The run ends.
    Failed,
}

impl Throttled for HintedHandoff {
    fn is_busy(&self) -> bool {
        !self.passes.is_empty()
    }

    fn set_rate(&mut self, cx: &mut StepContext, bytes_per_second: u64) {
        self.token_bucket.set_rate(cx.now.monotonic.0, bytes_per_second);
        // The new rate may allow an earlier delivery.
        self.set_timer(cx);
    }
}

impl Default for HintedHandoff {
    fn default() -> Self {
        Self {
            token_bucket: TokenBucket::new(INITIAL_BYTES_PER_SECOND),
            passes: BTreeMap::new(),
            deliveries: BTreeMap::new(),
            requests: BTreeMap::new(),
            failed_at: BTreeMap::new(),
            delivered: BTreeMap::new(),
            next_target: NodeId(0),
            timer: None,
        }
    }
}

impl HintedHandoff {
    /// The run for a node, if one is under way.
    pub fn pass(&self, target: NodeId) -> Option<&HandoffPass> {
        self.passes.get(&target)
    }

    /// All hints that were kept for a node at this time have been delivered.
    pub fn delivered(&self, target: NodeId) -> Option<Instant> {
        self.delivered.get(&target).copied()
    }

    pub fn on_round(&mut self, local: &mut ShardContext<'_>) {
        let now = local.cx.now.monotonic;
        local.cx.timers.set(now + ROUND_INTERVAL_US, Timer::HandoffRound);
        // Requests whose deliveries have timed out are dropped.
        self.requests.retain(|_, delivery| self.deliveries.contains_key(delivery));
        let targets = local.store.hint_backlogs().keys().copied().collect();
        self.start_passes(local, targets);
    }

    /// A node can be reached again.
    pub fn on_peer_up(&mut self, local: &mut ShardContext<'_>, node: NodeId) {
        if local.store.hint_backlogs().contains_key(&node) {
            self.start_passes(local, vec![node]);
        }
    }

    /// The connection to a node was closed, and all deliveries to it are lost.
    pub fn on_peer_down(&mut self, local: &mut ShardContext<'_>, node: NodeId) {
        self.passes.remove(&node);
        self.failed_at.remove(&node);
        self.deliveries.retain(|_, delivery| delivery.target != node);
        self.drive(local);
    }

    pub fn on_timer(&mut self, local: &mut ShardContext<'_>) {
        self.timer = None;
        let now = local.cx.now.monotonic;
        while let Some((&number, _)) =
            self.deliveries.first_key_value().filter(|(_, first)| first.deadline <= now)
        {
            self.finish_delivery(local, number, DeliveryResult::Failed);
        }
        self.drive(local);
    }

    /// Begins a run for each of these nodes that can be served and has none.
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
            is_partial: false,
            is_resumed: after.is_some(),
            scan: ScanState::InFlight,
        };
        let rows = ScanRange::Hints(target, local.cx.shard_range);
        local.store.scan(local.cx, rows, after, ScanWaiter::Handoff(pass.number, target));
        self.passes.insert(target, pass);
    }

    pub fn on_page(
        &mut self,
        local: &mut ShardContext<'_>,
        number: u64,
        target: NodeId,
        result: Result<ScanPage, LoadFailed>,
    ) {
        // The run may have ended meanwhile.
        let Some(pass) = self.passes.get_mut(&target).filter(|pass| pass.number == number) else { return };
        match result {
            Ok(page) => {
                // The disk knows rows by their names, not by their partitions.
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

    /// Sends hints as far as the limits allow, reads the next pages, and ends the runs that are through.
    fn drive(&mut self, local: &mut ShardContext<'_>) {
        self.token_bucket.refill(local.cx.now.monotonic.0);
        let round_robin = self.passes.range(self.next_target..).chain(self.passes.range(..self.next_target));
        for target in round_robin.map(|(target, _)| *target).collect::<Vec<_>>() {
            while self.token_bucket.has_tokens()
                && let Some(pass) =
                    self.passes.get_mut(&target).filter(|pass| pass.in_flight < MAX_CONCURRENT_DELIVERIES)
                && let Some(hint) = pass.waiting.pop_front()
            {
                pass.in_flight += 1;
                let pass = pass.number;
                self.token_bucket.consume(hint.1.len() as u64);
                self.next_target = NodeId(target.0.wrapping_add(1));
                self.deliver(local, pass, target, hint);
            }
            let Some(pass) = self.passes.get_mut(&target).filter(|pass| pass.waiting.is_empty()) else {
                continue;
            };
            if let ScanState::After(last) = &pass.scan {
                let (after, scanner) = (last.clone(), ScanWaiter::Handoff(pass.number, target));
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
        let Some(pass) = self.passes.remove(&target) else { return };
        if pass.is_resumed {
            self.start_pass(local, target);
        } else if !pass.is_partial {
            self.delivered.insert(target, pass.started_at);
            local.cx.notify_global(ShardEvent::HintsDelivered(target));
        }
    }

    /// Sends a hint to its node, or to the current owners if that node no longer is one.
    fn deliver(&mut self, local: &mut ShardContext<'_>, pass: u64, target: NodeId, hint: (HashedKey, Bytes)) {
        let (mut hashed_key, stored) = hint;
        let ShardContext { cx, cluster, store } = local;
        // The partition may have been split since the row was read.
        hashed_key.partition = cluster.map.layout().partition_of(hashed_key.hash);
        let owners: Vec<NodeId> = match cluster.map.layout().is_any_owner(hashed_key.partition, target) {
            true if cluster.peers.state(target) == MemberState::Alive => vec![target],
            // The node still owns the partition, and cannot be reached.
            true => Vec::new(),
            false => cluster.map.all_owners(hashed_key.partition).collect(),
        };
        if planted!(DeleteHintEarly) && !owners.is_empty() {
            store.delete_hint(cx, &hashed_key, stored.clone());
        }
        let (number, deadline) = (cx.next_id(), cx.now.monotonic + DELIVERY_TIMEOUT_US);
        for &owner in &owners {
            let id = cx.next_request_id();
            self.requests.insert(id, number);
            let header = request_header(cluster, hashed_key.partition);
            let hint =
                PeerMessage::Hint(Hint { header, key: hashed_key.key.clone(), object: stored.clone() });
            cx.send(owner, id, DELIVERY_TIMEOUT_US, hint);
        }
        let (pending_owners, outcome) = (owners.len(), DeliveryResult::Stored);
        self.deliveries
            .insert(number, Delivery { pass, target, hashed_key, stored, deadline, pending_owners, outcome });
        if pending_owners == 0 {
            self.finish_delivery(local, number, DeliveryResult::Rejected);
        }
    }

    pub fn on_reply(&mut self, local: &mut ShardContext<'_>, from: NodeId, id: RequestId, reply: &HintReply) {
        let delivery = self.requests.get(&id).and_then(|delivery| self.deliveries.get(delivery));
        if let Some(delivery) = delivery {
            local.observe_epoch(from, delivery.hashed_key.partition, &reply.header);
        }
        let outcome = match reply.header.status {
            ReplicaStatus::DoneSynced | ReplicaStatus::Superseded => DeliveryResult::Stored,
            // Perhaps only this key's row cannot be read.
            ReplicaStatus::DiskError => DeliveryResult::Rejected,
            ReplicaStatus::Rejected | ReplicaStatus::ActorRetired | ReplicaStatus::TooLarge => {
                DeliveryResult::Rejected
            }
            ReplicaStatus::DoneBuffered
            | ReplicaStatus::Overloaded
            | ReplicaStatus::Recovering
            | ReplicaStatus::Unverified
            | ReplicaStatus::DiskFull
            | ReplicaStatus::StaleEpoch
            | ReplicaStatus::NotOwner
            | ReplicaStatus::HintsFull
            | ReplicaStatus::Failed => DeliveryResult::Failed,
        };
        self.on_outcome(local, id, outcome);
    }

    /// A request has certainly not been done.
    pub fn on_failed(&mut self, local: &mut ShardContext<'_>, id: RequestId) {
        self.on_outcome(local, id, DeliveryResult::Failed);
    }

    fn on_outcome(&mut self, local: &mut ShardContext<'_>, id: RequestId, outcome: DeliveryResult) {
        let Some(number) = self.requests.remove(&id) else { return };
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
        let Some(delivery) = self.deliveries.remove(&number) else { return };
        let Delivery { target, hashed_key, stored, .. } = delivery;
        let ShardContext { cx, store, .. } = local;
        match outcome {
            DeliveryResult::Stored => {
                cx.stats.hints_delivered += 1;
                store.delete_hint(cx, &hashed_key, stored);
            }
            DeliveryResult::Rejected => cx.stats.hints_rejected_by_owner += 1,
            DeliveryResult::Failed => cx.stats.hint_delivery_failures += 1,
        }
        // The run may have ended meanwhile.
        let Some(pass) = self.passes.get_mut(&target).filter(|pass| pass.number == delivery.pass) else {
            return;
        };
        pass.in_flight -= 1;
        pass.delivered += u64::from(outcome == DeliveryResult::Stored);
        pass.is_partial |= outcome == DeliveryResult::Rejected;
        if outcome == DeliveryResult::Failed {
            self.passes.remove(&target);
            self.failed_at.insert(target, hashed_key);
        }
    }

    /// The next delivery that times out, or the time at which the budget allows another one.
    fn set_timer(&mut self, cx: &mut StepContext) {
        let next_deadline = self.deliveries.first_key_value().map(|(_, first)| first.deadline);
        let is_waiting =
            !self.token_bucket.has_tokens() && self.passes.values().any(|pass| !pass.waiting.is_empty());
        let refill_at = is_waiting.then(|| Instant(self.token_bucket.ready_at()));
        cx.timers.set_if_earlier(
            &mut self.timer,
            next_deadline.into_iter().chain(refill_at).min(),
            Timer::Handoff,
        );
    }
}

impl HandoffPass {
    fn is_complete(&self) -> bool {
        self.waiting.is_empty() && self.in_flight == 0 && matches!(self.scan, ScanState::Done)
    }
}
