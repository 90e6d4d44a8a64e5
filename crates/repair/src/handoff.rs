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
use gramme_admission::Budget;
use gramme_api::{Place, Space};
use gramme_base::planted;
use gramme_gossip::Opinion;
use gramme_ring::NodeId;
use gramme_shard::{Local, request_header};
use gramme_step::{Background, Cx, Instant, LoadFailed, Notice, Page, RequestId, Rows, Scanner, Timer};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{Hint, HintReply, Status};

/// How often to look for hints that can be delivered, in microseconds.
const ROUND: u64 = 5_000_000;
/// The most unanswered deliveries of a run.
const AT_ONCE: usize = 32;
/// The timeout of a delivery, in microseconds.
const PATIENCE: u64 = 10_000_000;
/// The budget of all runs before the pace of background work is known, in bytes per second.
const BYTES_PER_SECOND: u64 = 16 << 20;

/// The deliveries of all hints.
#[derive(Debug)]
pub struct HandingOn {
    budget: Budget,
    runs: BTreeMap<NodeId, Run>,
    /// By number. Later deliveries have later deadlines.
    deliveries: BTreeMap<u64, Delivery>,
    /// The delivery that each request belongs to.
    requests: BTreeMap<RequestId, u64>,
    /// The hints at which runs have failed. The next run begins behind them, and then once more at the first hint: hints for
    /// a node that was removed go to several owners, and one that is down must not keep the others from theirs.
    failed_at: BTreeMap<NodeId, Place>,
    /// The hints that were kept for a node at this time have all been delivered.
    delivered: BTreeMap<NodeId, Instant>,
    /// The node that is served next. Nodes take turns while the budget is short.
    turn: NodeId,
    timer: Option<Instant>,
}

/// One pass through the hints for a node.
#[derive(Debug)]
pub struct Run {
    number: u64,
    /// Hints delivered.
    pub delivered: u64,
    /// When it began, in microseconds.
    pub began: Instant,
    /// Hints that were read but not sent yet.
    waiting: VecDeque<(Place, Bytes)>,
    in_flight: usize,
    /// Whether a hint was refused.
    is_partial: bool,
    /// Whether it did not begin at the first hint, because an earlier run has failed.
    began_behind: bool,
    reading: Reading,
}

#[derive(Debug)]
enum Reading {
    /// A page is being read.
    UnderWay,
    /// The next page begins after this hint.
    After(Place),
    Done,
}

/// A hint on its way, to its node or to several owners.
#[derive(Debug)]
struct Delivery {
    run: u64,
    target: NodeId,
    place: Place,
    stored: Bytes,
    deadline: Instant,
    /// How many owners have not answered.
    open: usize,
    /// The first outcome that is not [`Outcome::Kept`], if there is one.
    outcome: Outcome,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    /// The hint is durable at its owner.
    Kept,
    /// The owner refuses this hint.
    Refused,
    /// The owner cannot be reached, or is overloaded. The run ends.
    Failed,
}

impl Background for HandingOn {
    fn is_busy(&self) -> bool {
        !self.runs.is_empty()
    }

    fn set_rate(&mut self, cx: &mut Cx, bytes_per_second: u64) {
        self.budget.set_rate(cx.now.monotonic.0, bytes_per_second);
        // The new rate may allow an earlier delivery.
        self.set_timer(cx);
    }
}

impl HandingOn {
    pub fn new() -> Self {
        Self {
            budget: Budget::new(BYTES_PER_SECOND),
            runs: BTreeMap::new(),
            deliveries: BTreeMap::new(),
            requests: BTreeMap::new(),
            failed_at: BTreeMap::new(),
            delivered: BTreeMap::new(),
            turn: NodeId(0),
            timer: None,
        }
    }

    /// The run for a node, if one is under way.
    pub fn run(&self, target: NodeId) -> Option<&Run> {
        self.runs.get(&target)
    }

    /// All hints that were kept for a node at this time have been delivered.
    pub fn delivered(&self, target: NodeId) -> Option<Instant> {
        self.delivered.get(&target).copied()
    }

    pub fn on_round(&mut self, local: &mut Local<'_>) {
        let now = local.cx.now.monotonic;
        local.cx.timers.set(now + ROUND, Timer::HandoffRound);
        // Requests whose deliveries have timed out are dropped.
        self.requests.retain(|_, delivery| self.deliveries.contains_key(delivery));
        let targets = local.shard.backlogs().keys().copied().collect();
        self.begin(local, targets);
    }

    /// A node can be reached again.
    pub fn on_back(&mut self, local: &mut Local<'_>, node: NodeId) {
        if local.shard.backlogs().contains_key(&node) {
            self.begin(local, vec![node]);
        }
    }

    /// The connection to a node was closed, and all deliveries to it are lost.
    pub fn on_gone(&mut self, local: &mut Local<'_>, node: NodeId) {
        self.runs.remove(&node);
        self.failed_at.remove(&node);
        self.deliveries.retain(|_, delivery| delivery.target != node);
        self.go_on(local);
    }

    pub fn on_timer(&mut self, local: &mut Local<'_>) {
        self.timer = None;
        let now = local.cx.now.monotonic;
        while let Some((&number, _)) =
            self.deliveries.first_key_value().filter(|(_, first)| first.deadline <= now)
        {
            self.end_delivery(local, number, Outcome::Failed);
        }
        self.go_on(local);
    }

    /// Begins a run for each of these nodes that can be served and has none.
    fn begin(&mut self, local: &mut Local<'_>, targets: Vec<NodeId>) {
        let node = local.node;
        let layout = node.map.layout();
        // Hints for a node that has left or is leaving can go to other owners.
        let goes = |target| !layout.is_member(target) || layout.roster().leaving.contains(&target);
        for target in targets {
            let is_served = goes(target) || node.peers.state(target) == Opinion::Alive;
            if is_served && !self.runs.contains_key(&target) {
                self.begin_run(local, target);
            }
        }
        self.go_on(local);
    }

    fn begin_run(&mut self, local: &mut Local<'_>, target: NodeId) {
        let after = self.failed_at.remove(&target);
        let run = Run {
            number: local.cx.next_number(),
            delivered: 0,
            began: local.cx.now.monotonic,
            waiting: VecDeque::new(),
            in_flight: 0,
            is_partial: false,
            began_behind: after.is_some(),
            reading: Reading::UnderWay,
        };
        let rows = Rows::Hints(target, local.cx.part);
        local.shard.scan(local.cx, rows, after, Scanner::Handoff(run.number, target));
        self.runs.insert(target, run);
    }

    pub fn on_page(
        &mut self,
        local: &mut Local<'_>,
        number: u64,
        target: NodeId,
        result: Result<Page, LoadFailed>,
    ) {
        // The run may have ended meanwhile.
        let Some(run) = self.runs.get_mut(&target).filter(|run| run.number == number) else { return };
        match result {
            Ok(page) => {
                // The disk knows rows by their names, not by their partitions.
                let space = Space::Hints(target);
                let place = |place: Place| Place { space, ..local.node.map.place(place.key) };
                run.waiting.extend(page.rows.into_iter().map(|(row, stored)| (place(row), stored)));
                run.reading = page.next.map(place).map_or(Reading::Done, Reading::After);
            }
            Err(LoadFailed) => drop(self.runs.remove(&target)),
        }
        self.go_on(local);
    }

    /// Sends hints as far as the limits allow, reads the next pages, and ends the runs that are through.
    fn go_on(&mut self, local: &mut Local<'_>) {
        self.budget.fill(local.cx.now.monotonic.0);
        let in_turn = self.runs.range(self.turn..).chain(self.runs.range(..self.turn));
        for target in in_turn.map(|(target, _)| *target).collect::<Vec<_>>() {
            while self.budget.has_some()
                && let Some(run) = self.runs.get_mut(&target).filter(|run| run.in_flight < AT_ONCE)
                && let Some(hint) = run.waiting.pop_front()
            {
                run.in_flight += 1;
                let run = run.number;
                self.budget.take(hint.1.len() as u64);
                self.turn = NodeId(target.0.wrapping_add(1));
                self.deliver(local, run, target, hint);
            }
            let Some(run) = self.runs.get_mut(&target).filter(|run| run.waiting.is_empty()) else { continue };
            if let Reading::After(last) = &run.reading {
                let (after, scanner) = (last.clone(), Scanner::Handoff(run.number, target));
                run.reading = Reading::UnderWay;
                let rows = Rows::Hints(target, local.cx.part);
                local.shard.scan(local.cx, rows, Some(after), scanner);
            } else if run.is_through() {
                self.end_run(local, target);
            }
        }
        self.set_timer(local.cx);
    }

    fn end_run(&mut self, local: &mut Local<'_>, target: NodeId) {
        let Some(run) = self.runs.remove(&target) else { return };
        if run.began_behind {
            self.begin_run(local, target);
        } else if !run.is_partial {
            self.delivered.insert(target, run.began);
            local.cx.notice(Notice::Delivered(target));
        }
    }

    /// Sends a hint to its node, or to the current owners if that node no longer is one.
    fn deliver(&mut self, local: &mut Local<'_>, run: u64, target: NodeId, hint: (Place, Bytes)) {
        let (mut place, stored) = hint;
        let Local { cx, node, shard } = local;
        // The partition may have been split since the row was read.
        place.partition = node.map.layout().partition_of(place.hash);
        let owners: Vec<NodeId> = match node.map.layout().is_holder(place.partition, target) {
            true if node.peers.state(target) == Opinion::Alive => vec![target],
            // The node still owns the partition, and cannot be reached.
            true => Vec::new(),
            false => node.map.holders(place.partition).collect(),
        };
        if planted!(HintGone) && !owners.is_empty() {
            shard.forget_hint(cx, &place, stored.clone());
        }
        let (number, deadline) = (cx.next_number(), cx.now.monotonic + PATIENCE);
        for &owner in &owners {
            let id = cx.next_request();
            self.requests.insert(id, number);
            let header = request_header(node, place.partition);
            let hint = PeerMessage::Hint(Hint { header, key: place.key.clone(), object: stored.clone() });
            cx.send(owner, id, PATIENCE, hint);
        }
        let (open, outcome) = (owners.len(), Outcome::Kept);
        self.deliveries.insert(number, Delivery { run, target, place, stored, deadline, open, outcome });
        if open == 0 {
            self.end_delivery(local, number, Outcome::Refused);
        }
    }

    pub fn on_reply(&mut self, local: &mut Local<'_>, from: NodeId, id: RequestId, reply: &HintReply) {
        let delivery = self.requests.get(&id).and_then(|delivery| self.deliveries.get(delivery));
        if let Some(delivery) = delivery {
            local.hear_epoch(from, delivery.place.partition, &reply.header);
        }
        let outcome = match reply.header.status {
            Status::DoneSynced | Status::Covered => Outcome::Kept,
            // Perhaps only this key's row cannot be read.
            Status::DiskError => Outcome::Refused,
            Status::Refused | Status::Closed | Status::TooLarge => Outcome::Refused,
            Status::DoneBuffered
            | Status::Busy
            | Status::Amnesiac
            | Status::Unproven
            | Status::WriteStopped
            | Status::Stale
            | Status::NotOwner
            | Status::HintsFull
            | Status::Failed => Outcome::Failed,
        };
        self.on_outcome(local, id, outcome);
    }

    /// A request has certainly not been done.
    pub fn on_failed(&mut self, local: &mut Local<'_>, id: RequestId) {
        self.on_outcome(local, id, Outcome::Failed);
    }

    fn on_outcome(&mut self, local: &mut Local<'_>, id: RequestId, outcome: Outcome) {
        let Some(number) = self.requests.remove(&id) else { return };
        let Some(delivery) = self.deliveries.get_mut(&number) else { return };
        if delivery.outcome == Outcome::Kept {
            delivery.outcome = outcome;
        }
        delivery.open -= 1;
        if delivery.open == 0 {
            let outcome = delivery.outcome;
            self.end_delivery(local, number, outcome);
            self.go_on(local);
        }
    }

    fn end_delivery(&mut self, local: &mut Local<'_>, number: u64, outcome: Outcome) {
        let Some(delivery) = self.deliveries.remove(&number) else { return };
        let Delivery { target, place, stored, .. } = delivery;
        let Local { cx, shard, .. } = local;
        match outcome {
            Outcome::Kept => {
                cx.stats.hints_handed_on += 1;
                shard.forget_hint(cx, &place, stored);
            }
            Outcome::Refused => cx.stats.hints_unwanted += 1,
            Outcome::Failed => cx.stats.hints_failed += 1,
        }
        // The run may have ended meanwhile.
        let Some(run) = self.runs.get_mut(&target).filter(|run| run.number == delivery.run) else { return };
        run.in_flight -= 1;
        run.delivered += u64::from(outcome == Outcome::Kept);
        run.is_partial |= outcome == Outcome::Refused;
        if outcome == Outcome::Failed {
            self.runs.remove(&target);
            self.failed_at.insert(target, place);
        }
    }

    /// The next delivery that times out, or the time at which the budget allows another one.
    fn set_timer(&mut self, cx: &mut Cx) {
        let late = self.deliveries.first_key_value().map(|(_, first)| first.deadline);
        let is_waiting = !self.budget.has_some() && self.runs.values().any(|run| !run.waiting.is_empty());
        let paid = is_waiting.then(|| Instant(self.budget.ready_at()));
        cx.timers.hurry(&mut self.timer, late.into_iter().chain(paid).min(), Timer::Handoff);
    }
}

impl Run {
    fn is_through(&self) -> bool {
        self.waiting.is_empty() && self.in_flight == 0 && matches!(self.reading, Reading::Done)
    }
}
