//! Hinted handoff (section 4.6 of the Dynamo paper): delivers the hints for a node once it is reachable
//! again.
//!
//! A hint that is deleted as soon as it is sent is lost if its owner also loses it. A hint that changes while
//! in flight must not be deleted when the older state is acknowledged. And one rejected hint must not block the rest.
//!
//! Every few seconds, a round therefore starts a *pass* for each reachable node that has hints here. A node
//! that has just reconnected does not wait for the round. A pass offers the hints in order to the [sender](crate::sender),
//! within the rate limit. A hint is deleted once it is durable on its owner, provided that it has not changed since it was
//! sent. A rejected hint is kept and skipped. If the owner stays overloaded or unresponsive, the pass ends, and the next
//! one resumes after that hint. If the owner lacks disk space, the next one waits for a minute or for the space.
//!
//! If the target node no longer owns a hint's partition, the hint is sent to all current owners, possibly
//! including this node. It is deleted once all of them have stored it.

use std::collections::{BTreeMap, VecDeque};

use gramme_api::{HashedKey, Job, Namespace};
use gramme_base::{debug_panic, planted};
use gramme_object::StoredObject;
use gramme_ring::NodeId;
use gramme_shard::ShardContext;
use gramme_step::{
    Cost, Demand, Instant, LoadFailed, ScanPage, ScanRange, ScanWaiter, ShardEvent, StepContext, Timer,
};

use crate::antientropy::pause::{NOTICE_INTERVAL_US, send_notice};
use crate::sender::{Outcome, Row, Source};

/// The interval between checks for deliverable hints, in microseconds.
const ROUND_INTERVAL_US: u64 = 5_000_000;
/// The interval between the passes for a node that stays low on disk space, in microseconds. It may accept other hints.
const NO_SPACE_INTERVAL_US: u64 = 60_000_000;

/// The hinted handoff state of one shard, which delivers stored hints to their owners.
#[derive(Debug, Default)]
pub struct HintedHandoff {
    passes: BTreeMap<NodeId, HandoffPass>,
    /// The failure that has ended the last pass for each target node.
    failures: BTreeMap<NodeId, Failure>,
    /// For each target node of hinted handoff, the latest time for which all hints held at that time have
    /// been delivered.
    delivered: BTreeMap<NodeId, Instant>,
    /// The target whose hint was offered last. Targets are served round-robin while the rate limit applies.
    last_target: Option<NodeId>,
    timer: Option<Instant>,
}

#[derive(Debug)]
struct Failure {
    /// The hint after which the next pass resumes, before it restarts from the first hint.
    ///
    /// Hints for a removed node go to several owners, and one owner that is down must not block delivery to the rest.
    hashed_key: HashedKey,
    /// The time until which no pass starts while the target is low on disk space.
    retry_at: Instant,
}

/// One attempt to deliver all the hints stored for a target node, in order.
#[derive(Debug)]
pub struct HandoffPass {
    number: u64,
    /// The number of hints delivered so far.
    pub delivered: u64,
    /// The time at which this hinted handoff pass through a target node's hints started.
    pub started_at: Instant,
    /// The hints that were read from storage but not yet offered to a sender.
    waiting: VecDeque<(HashedKey, StoredObject)>,
    /// The copies of the latest hint that their senders have not taken yet, by recipient.
    offered: BTreeMap<NodeId, Row>,
    /// The hints that were offered and have no result yet, by ID.
    deliveries: BTreeMap<u64, Delivery>,
    /// Whether any hint was rejected during this attempt to deliver a node's hints, and so remains stored.
    is_partial: bool,
    /// Whether this attempt to deliver a node's hints resumed where a failed attempt stopped, instead of
    /// starting at the first hint.
    is_resumed: bool,
    stage: Stage,
    /// The time from which a delivered hint pauses anti-entropy with the target. A short pass ends earlier.
    next_notice_at: Instant,
}

#[derive(Debug)]
enum Stage {
    /// A page of hints is being read from storage.
    Reading,
    /// There are more hints to read from storage, starting after this key.
    After(HashedKey),
    /// All hints have been read.
    Read,
    /// The pass has failed, and only waits for its deliveries.
    Failed,
}

/// The delivery of one hint to its target or to the partition's current owners.
#[derive(Debug)]
struct Delivery {
    hashed_key: HashedKey,
    stored: StoredObject,
    /// The number of owners that have not responded to this hint delivery.
    pending_owners: usize,
    /// The first rejection or failure by an owner, or success if there was none.
    result: DeliveryResult,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DeliveryResult {
    /// The hint is durable at its owner.
    Stored,
    /// The owner has not stored this hint.
    Rejected,
    /// The owner is unreachable, overloaded or out of space, which ends the pass.
    Failed { retry_at: Instant },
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
        let targets = local.store.hint_backlogs().keys().copied().collect();
        self.start_passes(local, targets);
    }

    /// Starts delivering hints to a node that has become reachable.
    pub fn on_peer_up(&mut self, local: &mut ShardContext<'_>, node: NodeId) {
        if local.store.hint_backlogs().contains_key(&node) {
            self.start_passes(local, vec![node]);
        }
    }

    /// Ends the pass for a node whose connection was closed. Its next pass starts at the first hint.
    pub fn on_peer_down(&mut self, node: NodeId) {
        self.passes.remove(&node);
        self.failures.remove(&node);
    }

    /// Continues the passes that were waiting for the rate limit.
    pub fn on_timer(&mut self, local: &mut ShardContext<'_>) {
        self.timer = None;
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
            let is_deliverable = is_departing(target) || cluster.link(target).is_alive();
            let lacks_space = cluster.link(target).is_low_on_space()
                && self
                    .failures
                    .get(&target)
                    .is_some_and(|failure| local.cx.now.monotonic < failure.retry_at);
            if is_deliverable && !lacks_space && !self.passes.contains_key(&target) {
                self.start_pass(local, target);
            }
        }
        self.drive(local);
    }

    fn start_pass(&mut self, local: &mut ShardContext<'_>, target: NodeId) {
        let after = self.failures.remove(&target).map(|failure| failure.hashed_key);
        let pass = HandoffPass {
            number: local.cx.next_id(),
            delivered: 0,
            started_at: local.cx.now.monotonic,
            waiting: VecDeque::new(),
            offered: BTreeMap::new(),
            deliveries: BTreeMap::new(),
            is_partial: false,
            is_resumed: after.is_some(),
            stage: Stage::Reading,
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
        let is_reading =
            |pass: &&mut HandoffPass| pass.number == number && matches!(pass.stage, Stage::Reading);
        let Some(pass) = self.passes.get_mut(&target).filter(is_reading) else { return };
        match result {
            Ok(page) => {
                // Storage returns rows without their partitions, so hash the keys again.
                let namespace = Namespace::Hints(target);
                let rehash =
                    |rehash: HashedKey| HashedKey { namespace, ..local.cluster.map.hash_key(rehash.key) };
                pass.waiting.extend(page.rows.into_iter().map(|(row, stored)| (rehash(row), stored)));
                pass.stage = page.next.map(rehash).map_or(Stage::Read, Stage::After);
            }
            Err(LoadFailed) => pass.stage = Stage::Failed,
        }
        self.drive(local);
    }

    /// Returns the next hint for the sender to `peer`.
    pub(crate) fn next_row(&mut self, local: &mut ShardContext<'_>, peer: NodeId) -> Option<Row> {
        let row = self.passes.values_mut().find_map(|pass| pass.offered.remove(&peer))?;
        self.drive(local);
        Some(row)
    }

    /// Handles the outcome of the hint `delivery` for `target` at one of its recipients.
    pub(crate) fn on_outcome(
        &mut self,
        local: &mut ShardContext<'_>,
        target: NodeId,
        delivery: u64,
        outcome: &Outcome,
    ) {
        let Some(pass) = self.passes.get_mut(&target) else { return };
        let Some(Delivery { pending_owners, result, .. }) = pass.deliveries.get_mut(&delivery) else {
            return;
        };
        let now = local.cx.now.monotonic;
        if *result == DeliveryResult::Stored {
            *result = match outcome {
                Outcome::Stored(_) => DeliveryResult::Stored,
                Outcome::Rejected | Outcome::Skipped => DeliveryResult::Rejected,
                Outcome::NoSpace => DeliveryResult::Failed { retry_at: now + NO_SPACE_INTERVAL_US },
                Outcome::Failed => DeliveryResult::Failed { retry_at: now },
            };
        }
        *pending_owners -= 1;
        if *pending_owners == 0
            && let Some(delivery) = pass.deliveries.remove(&delivery)
        {
            self.failures
                .extend(pass.finish_delivery(local, target, delivery).map(|failure| (target, failure)));
            self.drive(local);
        }
    }

    /// Offers the next hint of each pass if the rate limit allows it, reads further pages, and ends the completed passes.
    fn drive(&mut self, local: &mut ShardContext<'_>) {
        let mut targets: Vec<_> = self.passes.keys().copied().collect();
        let served = targets.partition_point(|target| Some(*target) <= self.last_target);
        targets.rotate_left(served);
        for target in targets {
            let Some(pass) = self.passes.get_mut(&target) else { continue };
            while pass.offered.is_empty()
                && local.cx.balance(Job::Handoff).has_tokens()
                && let Some((hashed_key, stored)) = pass.waiting.pop_front()
            {
                local.cx.charge(Job::Handoff, Cost::of_seek(stored.len() as u64));
                self.last_target = Some(target);
                pass.offer(local, target, hashed_key, stored);
            }
            match &pass.stage {
                _ if !pass.waiting.is_empty() => {}
                Stage::After(last) => {
                    let rows = ScanRange::Hints(target, local.cx.shard_range);
                    local.store.scan(
                        local.cx,
                        rows,
                        Some(last.clone()),
                        ScanWaiter::Handoff(pass.number, target),
                    );
                    pass.stage = Stage::Reading;
                }
                Stage::Read | Stage::Failed if pass.deliveries.is_empty() => self.finish_pass(local, target),
                Stage::Reading | Stage::Read | Stage::Failed => {}
            }
        }
        self.set_timer(local.cx);
    }

    fn finish_pass(&mut self, local: &mut ShardContext<'_>, target: NodeId) {
        let Some(pass) = self.passes.remove(&target) else { return debug_panic!("the pass has ended") };
        match pass.stage {
            Stage::Failed => {}
            _ if pass.is_resumed => self.start_pass(local, target),
            _ if pass.is_partial => {}
            _ => {
                self.delivered.insert(target, pass.started_at);
                local.cx.notify_global(ShardEvent::HintsDelivered(target));
            }
        }
    }

    /// Sets the timer for the time at which the rate limit allows another delivery.
    pub fn set_timer(&mut self, cx: &mut StepContext) {
        let is_waiting = self.passes.values().any(|pass| pass.offered.is_empty() && !pass.waiting.is_empty());
        let refill_at = is_waiting.then(|| Instant(cx.balance(Job::Handoff).ready_at()));
        cx.timers.set_if_earlier(&mut self.timer, refill_at, Timer::Handoff);
    }
}

impl HandoffPass {
    /// Offers a hint to the sender for its target, or to those for the current owners if the target is no longer an owner.
    fn offer(
        &mut self,
        local: &mut ShardContext<'_>,
        target: NodeId,
        mut hashed_key: HashedKey,
        stored: StoredObject,
    ) {
        let ShardContext { cx, cluster, store } = local;
        // The partition may have been split since the row was read.
        hashed_key.partition = cluster.map.layout().partition_of(hashed_key.hash);
        let owners: Vec<NodeId> = match cluster.map.layout().is_any_owner(hashed_key.partition, target) {
            true if cluster.link(target).is_alive() => vec![target],
            // The target still owns the partition but is unreachable.
            true => {
                cx.stats.hints_rejected_by_owner += 1;
                self.is_partial = true;
                return;
            }
            false => cluster.map.all_owners(hashed_key.partition).collect(),
        };
        if planted!(DeleteHintEarly) {
            store.delete_hint(cx, &hashed_key, &stored);
        }
        let delivery = cx.next_id();
        for &owner in &owners {
            let source = Source::Hint { target, delivery };
            let row = Row {
                source,
                hashed_key: hashed_key.clone(),
                stored: stored.clone(),
                read_at: cx.now.monotonic,
            };
            self.offered.insert(owner, row);
            cx.wake_sender(owner);
        }
        let result = DeliveryResult::Stored;
        self.deliveries
            .insert(delivery, Delivery { hashed_key, stored, pending_owners: owners.len(), result });
    }

    /// Deletes a hint that all its recipients have stored. Returns the failure if the delivery ends the pass.
    fn finish_delivery(
        &mut self,
        local: &mut ShardContext<'_>,
        target: NodeId,
        delivery: Delivery,
    ) -> Option<Failure> {
        let Delivery { hashed_key, stored, result, .. } = delivery;
        let ShardContext { cx, cluster, store } = local;
        match result {
            DeliveryResult::Stored => {
                cx.stats.hints_delivered += 1;
                store.delete_hint(cx, &hashed_key, &stored);
                self.delivered += 1;
                if self.next_notice_at <= cx.now.monotonic && cluster.link(target).is_alive() {
                    self.next_notice_at = cx.now.monotonic + NOTICE_INTERVAL_US;
                    send_notice(cx, target, target);
                }
                None
            }
            DeliveryResult::Rejected => {
                cx.stats.hints_rejected_by_owner += 1;
                self.is_partial = true;
                None
            }
            DeliveryResult::Failed { retry_at } => {
                cx.stats.hint_delivery_failures += 1;
                self.waiting.clear();
                for row in std::mem::take(&mut self.offered).into_values() {
                    self.deliveries.retain(|id, _| row.source != Source::Hint { target, delivery: *id });
                }
                self.stage = Stage::Failed;
                Some(Failure { hashed_key, retry_at })
            }
        }
    }
}
