//! Checks requests on several keys, each on a new cluster of five nodes whose clocks differ.
//!
//! In normal operation, which includes slow messages and disks and a [`Disturbance`], the history across all keys must be
//! [linearizable](crate::linearizability). When a node is killed or paused, reads and plain `SET` commands at the other nodes must stay
//! fast and correct, moves must lose nothing, and no lock may remain.

mod client;

use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use gramme_step::ClientRequestId;
use rand::RngExt;
use rand::seq::{IndexedRandom, IteratorRandom};

use self::client::{Client, Inbox, Outcome, Step, Transaction, key};
use super::race::Disturbance;
use super::{Cluster, id_of};
use crate::fault::{Fault, FaultSet};
use crate::history::RuntimeViolation;
use crate::linearizability::{self, Model, Operation, Verdict};
use crate::random::{Rng, fork, log_uniform};
use crate::settings::Settings;

const NODES: usize = 5;
const CLIENTS: usize = 10;
/// The number of keys that all clients use. Their names sort in the order of their numbers.
const SHARED_KEYS: usize = 4;
const TRANSACTIONS: usize = 250;
/// The faults that delay work, but are part of normal operation.
const DELAYS: [Fault; 3] = [Fault::Reorder, Fault::SlowDisk, Fault::DiskStall];
const MAX_CLOCK_OFFSET_US: i64 = 400_000;
/// The number of partial orders after which the check of a history gives up.
const MAX_STATES: usize = 100_000;
/// The time for which a node fails, in microseconds. It outlasts the timeouts of requests.
const OUTAGE_US: u64 = 7_000_000;
/// The length of a pause after which a node still applies the puts that were forwarded to it, in microseconds.
const SHORT_PAUSE_US: u64 = 700_000;
/// The longest time for which a failure waits for a move to commit at the node, in microseconds.
const MAX_AIM_US: u64 = 300_000;
/// The longest time that a read or a plain `SET` may take when another node fails, in microseconds.
const MAX_LATENCY_US: u64 = 250_000;
/// The number that the moves begin with.
const MOVED_NUMBER: i64 = 1;

/// The numbers in the shared keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Numbers([i64; SHARED_KEYS]);

impl Model for Numbers {
    type Input = Transaction;
    type Output = Vec<i64>;

    fn step(&self, operation: &Operation<Transaction, Vec<i64>>) -> Vec<Self> {
        let Self(mut numbers) = *self;
        let responses = match &operation.input {
            Transaction::Steps(steps) => Vec::from_iter(steps.iter().map(|&(key, step)| {
                match step {
                    Step::Get => {}
                    Step::Set(new) => numbers[key] = new,
                    Step::Add(by) => numbers[key] += by,
                }
                numbers[key]
            })),
            Transaction::Move { from, to } => {
                let moved = std::mem::take(&mut numbers[*from]);
                numbers[*to] += moved;
                vec![moved]
            }
        };
        let matches = operation.response.as_ref().is_none_or(|(_, actual)| *actual == responses);
        Vec::from_iter(matches.then_some(Self(numbers)))
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Failure {
    Kill,
    Pause,
    ShortPause,
}

/// A transaction in progress.
struct Running {
    transaction: Transaction,
    node: usize,
    sent: u64,
    client: Client,
    future: Pin<Box<dyn Future<Output = Outcome>>>,
    requests: Vec<(ClientRequestId, Inbox)>,
}

/// A transaction that has ended.
#[derive(Debug)]
struct Finished {
    transaction: Transaction,
    sent: u64,
    ended: u64,
    outcome: Outcome,
}

/// Returns a random transaction on the shared keys. No other one sets the number `unique`.
fn random_transaction(rng: &mut Rng, unique: i64) -> Transaction {
    let kind = rng.random_range(0..10);
    let count = if kind < 4 { 1 } else { rng.random_range(2..=3) };
    let mut keys = (0..SHARED_KEYS).sample(rng, count);
    if kind == 4 {
        return Transaction::Move { from: keys[0], to: keys[1] };
    }
    if kind == 5 {
        // Clients at one node share the lock of such a block.
        return Transaction::Steps(vec![(0, Step::Set(unique)), (1, Step::Add(1))]);
    }
    keys.sort_unstable();
    let steps: &[Step] = if kind < 8 { &[Step::Get, Step::Set(unique), Step::Add(1)] } else { &[Step::Get] };
    Transaction::Steps(keys.into_iter().map(|key| (key, *steps.choose(rng).unwrap_or(&Step::Get))).collect())
}

fn single(key: usize, step: Step) -> Transaction {
    Transaction::Steps(vec![(key, step)])
}

impl Cluster {
    /// Runs transactions with or without a failed node, and adds their violations to this run.
    pub(super) fn assert_transactions(&mut self) {
        let mut rng = fork(self.settings.seed, "transactions");
        let has_failure = rng.random_range(0..3) == 0;
        let faults =
            DELAYS.into_iter().filter(|_| !has_failure && rng.random_range(0..3) == 0).collect::<FaultSet>();
        let settings = Settings {
            nodes: NODES,
            replicas: 3,
            depth: 4,
            clients: 0,
            staged: 1_000,
            faults,
            has_mixed_versions: false,
            ..self.settings
        };
        let mut cluster = Self::new(settings);
        for node in &mut cluster.nodes {
            node.clock_offset = rng.random_range(0..MAX_CLOCK_OFFSET_US);
        }
        cluster.bootstrap();
        // A new coordinator reads before a plain `SET`, which would hide some faults.
        cluster.run_until(cluster.now + 5_000_000);
        match has_failure {
            true => cluster.run_with_failure(&mut rng),
            false => cluster.run_normally(&mut rng),
        }
        self.trace.update(cluster.trace.finalize().as_bytes());
        self.recovery.linearized += cluster.recovery.linearized;
        self.history.violations.append(&mut cluster.history.violations);
    }

    fn begin(&self, node: usize, transaction: Transaction) -> Running {
        let client = Client::default();
        let (own_client, own_transaction) = (client.clone(), transaction.clone());
        let future = Box::pin(async move { own_client.run(&own_transaction).await });
        Running { transaction, node, sent: self.now, client, future, requests: Vec::new() }
    }

    /// Passes responses to a transaction, and sends its next requests. Returns it if it has ended.
    fn poll(&mut self, slot: &mut Option<Running>) -> Option<Finished> {
        let running = slot.as_mut()?;
        loop {
            for (request_id, inbox) in &running.requests {
                if let Some(response) = self.responses.remove(request_id) {
                    inbox.replace(Some(response));
                }
            }
            let state = running.future.as_mut().poll(&mut Context::from_waker(Waker::noop()));
            let requests = running.client.take_requests();
            let is_waiting = requests.is_empty();
            for (request, inbox) in requests {
                running.requests.push((self.send_request(running.node, request), inbox));
            }
            if let Poll::Ready(outcome) = state {
                let Running { transaction, sent, .. } = slot.take()?;
                return Some(Finished { transaction, sent, ended: self.now, outcome });
            }
            if is_waiting {
                return None;
            }
        }
    }

    /// Runs the next event, or waits for a millisecond.
    fn advance(&mut self) {
        let limit = self.now + 1_000;
        self.run_until(self.queue.next_time().map_or(limit, |at| at.min(limit)));
    }

    fn run_alone(&mut self, node: usize, transaction: Transaction) -> Finished {
        let mut slot = Some(self.begin(node, transaction));
        loop {
            if let Some(finished) = self.poll(&mut slot) {
                return finished;
            }
            self.advance();
        }
    }

    fn run_normally(&mut self, rng: &mut Rng) {
        let disturbance = match rng.random_range(0..4) {
            0 => Disturbance::None,
            _ => self.prepare_disturbance(&key(rng.random_range(0..SHARED_KEYS)), rng),
        };
        let start = self.now;
        let max_pause_us = log_uniform(rng, 1_000..30_000);
        let mut clients: [(u64, Option<Running>); CLIENTS] = Default::default();
        let mut history = Vec::new();
        let mut started = 0;
        while history.len() < TRANSACTIONS {
            for (client, (idle_until, slot)) in clients.iter_mut().enumerate() {
                if slot.is_none() && *idle_until <= self.now && started < TRANSACTIONS {
                    started += 1;
                    if started == TRANSACTIONS / 4 {
                        self.disturb(disturbance);
                    }
                    if let Some(&fault) =
                        DELAYS[1..].choose(rng).filter(|fault| self.has(**fault) && started % 64 == 0)
                    {
                        self.inject(fault);
                    }
                    let node =
                        (client + usize::from(disturbance == Disturbance::Restart(client % NODES))) % NODES;
                    *slot = Some(self.begin(node, random_transaction(rng, 1_000 * started as i64)));
                }
                if let Some(finished) = self.poll(slot) {
                    history.push(finished);
                    *idle_until = self.now + rng.random_range(1..max_pause_us);
                }
            }
            self.advance();
        }
        // A degraded node hands over its keys, and an owner that it cannot reach does not wait for its locks.
        let mut replicas = self.nodes.iter().filter_map(|node| node.replica.as_ref());
        let has_two_faults = matches!(disturbance, Disturbance::BrokenLink(..))
            && replicas.any(|replica| replica.stats().degradations > 0);
        if !has_two_faults && (0..NODES).all(|node| self.has_trusted_peers_since(node, start, disturbance)) {
            self.assert_serial(history, disturbance);
        }
    }

    fn assert_serial(&mut self, history: Vec<Finished>, disturbance: Disturbance) {
        let failed =
            history.iter().filter(|finished| finished.outcome.is_err()).min_by_key(|finished| finished.sent);
        // Each operation on a stalled disk takes seconds, so a few of them exceed the timeout of a request.
        if let Some(failed) = failed.filter(|_| !self.has(Fault::DiskStall)) {
            let description = format!("a transaction failed during {disturbance:?}: {failed:?}");
            return self.record_violation(RuntimeViolation::NoProgress(description));
        }
        // A failed transaction may be partly applied, so the check ends where the first one begins.
        let end = failed.map_or(u64::MAX, |failed| failed.sent);
        let to_operation = |Finished { transaction, sent, ended, outcome }| {
            let response = outcome.ok().filter(|_| ended < end).map(|responses| (ended, responses));
            (sent < end).then_some(Operation { input: transaction, sent, response })
        };
        let operations: Vec<_> = history.into_iter().filter_map(to_operation).collect();
        match linearizability::check(Numbers::default(), &operations, MAX_STATES) {
            Verdict::Linearizable => self.recovery.linearized += operations.len() as u64,
            Verdict::Undecided => {}
            Verdict::NotLinearizable { operation } => {
                let nearby = &operations
                    [operation.saturating_sub(2 * CLIENTS)..(operation + CLIENTS).min(operations.len())];
                self.record_violation(RuntimeViolation::NotLinearizable(format!(
                    "no order of the transactions during {disturbance:?} explains {:?} among {nearby:?}",
                    operations[operation]
                )));
            }
        }
    }

    /// Kills or pauses a node while clients at all nodes move a number between the shared keys. Each other node also has a client
    /// that sets and reads a key of its own.
    fn run_with_failure(&mut self, rng: &mut Rng) {
        let victim = self.owners_of(&key(SHARED_KEYS + rng.random_range(0..NODES)))[0];
        self.run_alone(victim, single(0, Step::Set(MOVED_NUMBER)));
        let failure =
            *[Failure::Kill, Failure::Pause, Failure::ShortPause].choose(rng).unwrap_or(&Failure::Kill);
        let aims_from = self.now + rng.random_range(20_000..60_000);
        let mut fails_at = aims_from + if rng.random() { MAX_AIM_US } else { 0 };
        let mut has_failed = false;
        let mut movers: [Option<Running>; NODES] = Default::default();
        let mut setters: [Option<Running>; NODES] = Default::default();
        let mut last_set = [0; NODES];
        loop {
            let is_committing = |mover: &Running| mover.client.recipient.get() == Some(id_of(victim));
            let is_hit = self.now >= aims_from && movers.iter().flatten().any(is_committing);
            if !has_failed && (self.now >= fails_at || is_hit) {
                has_failed = true;
                fails_at = self.now;
                self.fail_node(victim, failure);
                movers[victim] = movers[victim].take().filter(|_| self.nodes[victim].frozen.is_some());
            }
            // Requests continue until the failover, and the rest of the outage passes without them.
            let is_over = self.now >= fails_at + 400_000;
            for node in 0..NODES {
                if movers[node].is_none() && !is_over && !(has_failed && node == victim) {
                    let keys = (0..SHARED_KEYS).sample(rng, 2);
                    let (from, to) = if rng.random() { (keys[0], keys[1]) } else { (keys[1], keys[0]) };
                    movers[node] = Some(self.begin(node, Transaction::Move { from, to }));
                }
                self.poll(&mut movers[node]);
                if setters[node].is_none() && !is_over && node != victim {
                    let step = if rng.random() { Step::Get } else { Step::Set(last_set[node] + 1) };
                    setters[node] = Some(self.begin(node, single(SHARED_KEYS + node, step)));
                }
                if let Some(finished) = self.poll(&mut setters[node]) {
                    last_set[node] += i64::from(
                        !matches!(&finished.transaction, Transaction::Steps(steps) if steps[0].1 == Step::Get),
                    );
                    self.assert_prompt(&finished, last_set[node]);
                }
            }
            if is_over
                && setters.iter().all(Option::is_none)
                && (0..NODES).all(|node| node == victim || movers[node].is_none())
            {
                break;
            }
            self.advance();
        }
        // A short pause ends about now, which resets the node's connections.
        if failure != Failure::ShortPause {
            self.assert_unlocked_before((victim + 1) % NODES, fails_at + OUTAGE_US);
        }
        while self.now < fails_at + OUTAGE_US + 3_000_000 || movers[victim].is_some() {
            self.poll(&mut movers[victim]);
            self.advance();
        }
        self.assert_nothing_lost(victim);
        for (node, number) in last_set.into_iter().enumerate() {
            let finished = self.run_alone(victim, single(SHARED_KEYS + node, Step::Get));
            self.assert_prompt(&finished, number);
        }
    }

    fn fail_node(&mut self, node: usize, failure: Failure) {
        match failure {
            Failure::Kill => {
                self.kill(node);
                self.schedule(OUTAGE_US, crate::event::Event::Start(node));
            }
            Failure::Pause => self.freeze(node, OUTAGE_US),
            Failure::ShortPause => self.freeze(node, SHORT_PAUSE_US),
        }
    }

    /// Checks that a read or `SET` has responded quickly, and with `expected`.
    fn assert_prompt(&mut self, finished: &Finished, expected: i64) {
        if finished.outcome != Ok(vec![expected]) || finished.ended - finished.sent > MAX_LATENCY_US {
            let description =
                format!("a failed node affected a request that should return {expected}: {finished:?}");
            self.record_violation(RuntimeViolation::Unavailable(description));
        }
    }

    /// Checks that the locks of a failed node end before it returns at `returns_at`.
    fn assert_unlocked_before(&mut self, node: usize, returns_at: u64) {
        self.assert_nothing_lost(node);
        if self.now >= returns_at {
            let description = "the locks of a failed node have lasted until it returned".to_owned();
            self.record_violation(RuntimeViolation::NoProgress(description));
        }
    }

    /// Checks that all shared keys can be locked, and that some key still has the moved number.
    fn assert_nothing_lost(&mut self, node: usize) {
        let block = Transaction::Steps((0..SHARED_KEYS).map(|key| (key, Step::Add(0))).collect());
        let finished = self.run_alone(node, block);
        if !finished.outcome.as_ref().is_ok_and(|numbers| numbers.iter().any(|number| *number != 0)) {
            let description = format!("a lock has remained, or a move has lost its number: {finished:?}");
            self.record_violation(RuntimeViolation::NoProgress(description));
        }
    }
}
