//! The workload on strict keys, which must be linearizable under all faults.
//!
//! Operations go to random nodes, steadily and in bursts after a fault begins or ends. A few keys are active at a
//! time. Each is replaced after a few operations or unknown outcomes, which keeps the search for a linearization
//! cheap. A replaced key is often deleted, and is used again only occasionally, so that garbage collection runs
//! in between. At the end, all keys are deleted and must leave no rows.
//!
//! The guarantee does not hold across an undetected rollback, an accepted data loss or a forced recovery. The
//! history of a key that was in use by the end of such an [`Exemption`] is checked only up to its start. The
//! simulator never force-removes a majority of a partition's owners.

use std::collections::BTreeMap;

use bytes::Bytes;
use gramme_api::{ClientGet, ClientRequest, PlanCommand, Response, Stats};
use gramme_object::{
    Command, Content, ETag, Expiry, Key, MutationError, Object, Rank, Reply, STRICT_TYPE, VisibleObject,
    WriteOp, parse_integer,
};
use gramme_quorum::{GetOptions, PutError, RetryClass};
use gramme_step::ClientRequestId;
use rand::RngExt;
use rand::seq::IndexedRandom;

use super::data_types::{content_of, key_in, new_put};
use super::finish::CONVERGENCE_TIMEOUT_US;
use super::pending::Requester;
use super::{Cluster, node_of};
use crate::clients::TIMEOUT_MS;
use crate::crdt_model::Consistency;
use crate::event::Event;
use crate::history::RuntimeViolation;
use crate::interpreter::{Routine, unpack_replies};
use crate::linearizability::{self, Operation, Verdict};
use crate::settings::partitioner;
use crate::strict_model::{Observation, Op, StrictOperation, StrictState, find_token_violation};

/// The number of active keys. All but the last are in the same partition of the initial layout.
const ACTIVE_KEYS: usize = 4;
/// The maximum number of operations on an active key.
const MAX_ACTIVE_OPERATIONS: usize = 60;
/// The maximum number of requests in flight for one key.
const MAX_IN_FLIGHT: usize = 5;
/// The number of unknown outcomes after which a key is only read. Each one can double the cost of the check.
const MAX_UNKNOWN_OUTCOMES: usize = 4;
const BURST_OPERATIONS: u64 = 4;
/// The number of client operations per steady strict operation, and per strict operation in bursts.
const CLIENT_OPERATIONS_PER_STRICT: u64 = 24;
/// The number of partial orders after which the check of one key gives up.
const MAX_STATES: usize = 50_000;

/// The state of the workload on strict keys.
#[derive(Debug, Default)]
pub(super) struct StrictWorkload {
    keys: Vec<StrictKey>,
    /// The indexes of the active keys.
    active: [Option<usize>; ACTIVE_KEYS],
    /// The number of operations that have started.
    started: i64,
    /// The client operations that have not paid for a burst yet.
    burst_credit: u64,
    exemptions: Vec<Exemption>,
    /// If the victim has lost data and not recovered yet, the highest number of partitions that it has had to verify.
    unrecovered: Option<u64>,
}

#[derive(Debug)]
struct StrictKey {
    key: Key,
    /// The number of operations until the key is replaced.
    operations_left: usize,
    /// The operations that may have had an effect or revealed the key's state, in the order in which they were sent.
    history: BTreeMap<ClientRequestId, StrictOperation>,
    /// The number that was most recently written or seen.
    last_number: i64,
    /// The last number that was returned with its token.
    last_version: Option<(i64, Rank)>,
}

/// A period in which strict keys may lose their guarantee.
#[derive(Clone, Copy, Debug)]
struct Exemption {
    start: u64,
    end: Option<u64>,
}

impl StrictWorkload {
    /// Returns the number of keys that have been used.
    pub(super) fn key_count(&self) -> usize {
        self.keys.len()
    }

    /// Starts an exemption, unless one is in progress.
    pub(super) fn begin_exemption(&mut self, start: u64) {
        if self.exemptions.iter().all(|exemption| exemption.end.is_some()) {
            self.exemptions.push(Exemption { start, end: None });
        }
    }

    /// Records that the victim's data directory lacks writes, which the victim does not know yet.
    pub(super) const fn on_rollback(&mut self) {
        self.unrecovered = Some(0);
    }

    /// Returns the part of a key's history to which the guarantee applies.
    fn guaranteed_history(&self, key: &StrictKey) -> Vec<StrictOperation> {
        let first_sent = key.history.values().next().map_or(0, |operation| operation.sent);
        let relevant = self.exemptions.iter().filter(|each| each.end.is_none_or(|end| first_sent <= end));
        let cutoff = relevant.map(|exemption| exemption.start).min().unwrap_or(u64::MAX);
        let truncate = |operation: &StrictOperation| Operation {
            response: operation.response.filter(|(at, _)| *at < cutoff),
            ..*operation
        };
        key.history.values().filter(|operation| operation.sent < cutoff).map(truncate).collect()
    }
}

fn number_in(object: &VisibleObject) -> Option<i64> {
    content_of(object).map(|content| parse_integer(content.as_body()).unwrap_or(-1))
}

/// Returns the command that performs `op`, as a script if `is_script` is set, or `None` for a read.
fn command(op: Op, is_script: bool) -> Option<Command> {
    let text = |number: i64| Bytes::from(number.to_string());
    let content = |number: i64| Content::from_body(number.to_string().as_bytes());
    let command = match op {
        Op::Get => return None,
        Op::Increment { keeps_ttl: false } => return Some(Routine::Increment(None).to_command()),
        Op::DeleteIf(expected) if is_script => return Some(Routine::DeleteIf(text(expected)).to_command()),
        Op::GetDel => Command::GetDel,
        Op::Set(new) | Op::SetIfMatch { new, .. } => Command::set(content(new), Expiry::Never),
        Op::Lock { new, ttl_us, .. } => Command::Set {
            content: content(new),
            expiry: Some(Expiry::After(ttl_us / 1_000)),
            if_exists: Some(false),
            return_previous: false,
        },
        Op::SetIfEqual { expected, new } => Command::SetIfEqual {
            expected: text(expected),
            content: content(new),
            expiry: Some(Expiry::Never),
            return_previous: false,
        },
        Op::Increment { keeps_ttl: true } => Command::Increment { field: None, by: 1 },
        Op::Delete => Command::Delete,
        Op::DeleteIf(expected) => Command::DeleteIfEqual(text(expected)),
    };
    Some(if is_script { Routine::Run(vec![command]).to_command() } else { command })
}

/// Returns what a response reveals about its key, or `None` if the request failed.
fn observe(response: &Response) -> Option<Observation> {
    match response {
        Response::Get(Ok(found)) => {
            let value = number_in(&found.object);
            let token = found.object.token();
            Some(Observation { reply: value, token, is_written: false, has_state: true, value })
        }
        Response::Put(Ok(stored)) => Some(Observation {
            reply: match unpack_replies(&stored.replies).first() {
                Some(Ok(Reply::Number(number))) => Some(*number),
                Some(Ok(Reply::String(text))) => {
                    text.as_deref().map(|text| parse_integer(text).unwrap_or(-1))
                }
                // No operation has this reply, so the check fails.
                _ => Some(-1),
            },
            token: stored.token,
            is_written: !stored.context.is_empty(),
            has_state: stored.object.is_some(),
            value: stored.object.as_ref().and_then(number_in),
        }),
        Response::Put(Err(PutError::Rejected(MutationError::PreconditionFailed(_)))) => {
            Some(Observation { reply: Some(0), ..Observation::default() })
        }
        _ => None,
    }
}

impl Cluster {
    // Operations.

    /// Sometimes starts a strict operation along with a client's operation. Returns `true` if it replaces that
    /// operation, which is the usual case with [`Settings::is_mostly_strict`](crate::Settings::is_mostly_strict).
    pub(super) fn maybe_start_strict_op(&mut self, client: usize) -> bool {
        let is_rare_case = self.random.strict.random_range(0..CLIENT_OPERATIONS_PER_STRICT) == 0;
        let is_replaced = self.settings.is_mostly_strict && !is_rare_case;
        self.strict.burst_credit += if is_replaced { CLIENT_OPERATIONS_PER_STRICT / 2 } else { 1 };
        if is_replaced || is_rare_case {
            self.start_strict_op();
        }
        if is_replaced {
            // The client does not wait for the response. This pause makes the run last for many faults.
            let after = self.random.strict.random_range(0..8_000 * self.clients.len() as u64);
            self.schedule(after, Event::Client(client));
        }
        is_replaced
    }

    /// Schedules a burst of operations, unless bursts have used up their share of the run.
    pub(super) fn maybe_start_strict_burst(&mut self) {
        let cost = BURST_OPERATIONS * CLIENT_OPERATIONS_PER_STRICT;
        if self.ops_left > 0 && self.strict.burst_credit >= cost {
            self.strict.burst_credit -= cost;
            self.start_strict_burst();
        }
    }

    /// Schedules a few operations, either almost at once or while the nodes notice what has just happened.
    pub(super) fn start_strict_burst(&mut self) {
        let duration = [2_000_u64, 60_000, 1_000_000][self.random.strict.random_range(0..3)];
        for _ in 0..BURST_OPERATIONS {
            let after = self.random.strict.random_range(0..duration);
            self.schedule(after, Event::StrictOperation);
        }
    }

    /// Starts a random operation, usually on an active key.
    pub(super) fn start_strict_op(&mut self) {
        let count = self.strict.keys.len();
        let index = match self.random.strict.random_range(0..8) {
            0 if count > 0 => self.random.strict.random_range(0..count),
            _ => self.choose_active_key(),
        };
        let (in_flight, unknown) = self.count_open_operations(index);
        if in_flight < MAX_IN_FLIGHT {
            let op = if unknown < MAX_UNKNOWN_OUTCOMES { self.choose_strict_op(index) } else { Op::Get };
            self.send_strict_op(index, op);
        }
    }

    /// Returns the numbers of a key's operations that are in flight, and of its writes with an unknown outcome.
    fn count_open_operations(&self, index: usize) -> (usize, usize) {
        let mut in_flight = 0;
        let mut unknown = 0;
        for (request_id, operation) in &self.strict.keys[index].history {
            if self.pending_requests.contains_key(request_id) {
                in_flight += 1;
            } else if operation.response.is_none() && !matches!(operation.input, Op::Get) {
                unknown += 1;
            }
        }
        (in_flight, unknown)
    }

    /// Returns the index of a random active key, after replacing it if its history is long enough.
    fn choose_active_key(&mut self) -> usize {
        // The first key is the most contended.
        let slot = usize::saturating_sub(self.random.strict.random_range(0..ACTIVE_KEYS + 2), 2);
        if let Some(index) = self.strict.active[slot]
            && self.strict.keys[index].operations_left > 0
            && self.count_open_operations(index).1 < MAX_UNKNOWN_OUTCOMES
        {
            return index;
        }
        let index = self.strict.keys.len();
        let key_of = |attempt: u32| key_in(STRICT_TYPE, "locks", format!("{index}-{attempt}"));
        let partition_of = |key: &Key| self.initial_partition(partitioner().hash(key.partition_key()));
        let shared = self.initial_partition(self.keys[0].hash);
        let fits = |key: &Key| slot == ACTIVE_KEYS - 1 || partition_of(key) == shared;
        let key = (0..1_000).map(key_of).find(fits).unwrap_or_else(|| key_of(0));
        self.strict.keys.push(StrictKey {
            key,
            operations_left: self.random.strict.random_range(2..=MAX_ACTIVE_OPERATIONS),
            history: BTreeMap::new(),
            last_number: 0,
            last_version: None,
        });
        self.strict.active[slot] = Some(index);
        index
    }

    fn choose_strict_op(&mut self, index: usize) -> Op {
        self.strict.started += 1;
        // No other operation writes this number.
        let new = 1_000 * self.strict.started;
        let rng = &mut self.random.strict;
        let key = &mut self.strict.keys[index];
        let is_last = key.operations_left == 1;
        key.operations_left = key.operations_left.saturating_sub(1);
        match (rng.random_range(0..20), key.last_version) {
            (0..12, _) if is_last => Op::Delete,
            (0..2, _) => Op::Set(new),
            (2..5, _) => {
                let ttl_us = [5_000_u64, 50_000, 400_000, 2_000_000][rng.random_range(0..4)];
                Op::Lock { new, ttl_us, skew_us: self.history.skew }
            }
            (5, _) => Op::SetIfEqual { expected: key.last_number, new },
            (6..8, Some((read, token))) => Op::SetIfMatch { read, token, new },
            (8..11, _) => Op::Increment { keeps_ttl: rng.random_range(0..4) > 0 },
            (11, _) => Op::Delete,
            (12, _) => Op::GetDel,
            (13, _) => Op::DeleteIf(key.last_number),
            _ => Op::Get,
        }
    }

    /// Sends an operation to a random running node. Returns its request ID, or `None` if no node is running.
    fn send_strict_op(&mut self, index: usize, op: Op) -> Option<ClientRequestId> {
        let running: Vec<usize> =
            (0..self.nodes.len()).filter(|node| self.nodes[*node].replica.is_some()).collect();
        let rng = &mut self.random.strict;
        let key = self.strict.keys[index].key.clone();
        let node = *running.choose(rng)?;
        let timeout_ms = [TIMEOUT_MS / 5, TIMEOUT_MS, 3 * TIMEOUT_MS][rng.random_range(0..3)];
        let request = match command(op, rng.random_range(0..6) == 0) {
            Some(command) => {
                let mut put = new_put(key, WriteOp::Commands(vec![command]), Consistency::Sloppy, timeout_ms);
                // Such puts do not share a batch, so they can overlap at the proposer.
                put.options.return_body = rng.random();
                put.options.may_share_token = true;
                if let Op::SetIfMatch { token, .. } = op {
                    put.precondition.if_match = Some(vec![ETag::Strong(token.to_string())]);
                }
                ClientRequest::Put(Box::new(put))
            }
            None => {
                ClientRequest::Get(ClientGet::new(key, GetOptions { timeout_ms, ..GetOptions::default() }))
            }
        };
        let request_id = self.new_request_id();
        // The outcome remains unknown if the node stops before it responds.
        self.strict.keys[index]
            .history
            .insert(request_id, Operation { input: op, sent: self.now, response: None });
        self.submit(Requester::Strict(index), node, request_id, request);
        Some(request_id)
    }

    /// Records the response to an operation on the strict key `index`.
    pub(super) fn on_strict_response(
        &mut self,
        index: usize,
        request_id: ClientRequestId,
        response: &Response,
    ) {
        let key = &mut self.strict.keys[index];
        let Some(seen) = observe(response) else {
            if !matches!(response, Response::Put(Err(error)) if error.retry_class() == RetryClass::Indeterminate)
            {
                // If the operation has an effect nevertheless, no order explains the remaining history.
                key.history.remove(&request_id);
            }
            return;
        };
        let Some(operation) = key.history.get_mut(&request_id) else { return };
        operation.response = Some((self.now, seen));
        key.last_version = seen.value.zip(seen.token).or(key.last_version);
        key.last_number = match (operation.input, seen.reply) {
            (Op::Set(new) | Op::Lock { new, .. }, Some(1)) => new,
            _ => seen.value.unwrap_or(key.last_number),
        };
    }

    // Exemptions.

    /// Records an exemption if `request` makes `node` give up data or votes.
    pub(super) fn note_unsafe_request(&mut self, node: usize, request: &ClientRequest) {
        let is_unsafe = match request {
            ClientRequest::AcceptDataLoss => self.is_recovering(node),
            ClientRequest::Plan(PlanCommand::UnsafeRecover(_)) => true,
            _ => false,
        };
        if is_unsafe {
            self.strict.exemptions.push(Exemption { start: self.now, end: Some(self.now) });
        }
    }

    /// Maintains the exemption for the time in which the victim counts toward quorums although it has lost data.
    /// Must be called after each step of `node`, before its `is_recovering` is updated.
    pub(super) fn track_rollback(&mut self, node: usize, stats: &Stats) {
        let Some(to_verify) = self.strict.unrecovered else { return };
        if node != self.victim || self.cloned_node.is_some() {
            return;
        }
        if stats.partitions_recovering > 0 {
            for exemption in &mut self.strict.exemptions {
                exemption.end.get_or_insert(self.now);
            }
        } else if self.nodes[node].is_recovering && stats.partitions_unverified == 0 {
            self.strict.unrecovered = None;
        } else if stats.partitions_unverified < to_verify.max(1) {
            self.strict.begin_exemption(self.now);
        } else {
            self.strict.unrecovered = Some(stats.partitions_unverified);
        }
    }

    // Final checks.

    /// Finds a strict key for which two owners store different versions, and describes the difference.
    pub(super) fn find_divergent_strict_key(&self) -> Option<String> {
        self.strict.keys.iter().find_map(|StrictKey { key, .. }| {
            let version = |node: usize| {
                let stored = self.nodes[node].disk.objects().get(key);
                (node, stored.and_then(|stored| Object::decode(stored).ok()?.rank()))
            };
            let partition = self.layout.partition_of(partitioner().hash(key.partition_key()));
            let versions: Vec<_> = self.layout.read_owners(partition).map(node_of).map(version).collect();
            let differs = versions.windows(2).any(|pair| pair[0].1 != pair[1].1);
            differs.then(|| format!("the replicas of {key} differ: {versions:?}"))
        })
    }

    /// Runs `op` on every strict key, and checks that it succeeds now that all faults are healed.
    pub(super) fn run_on_all_strict_keys(&mut self, op: Op) {
        let deadline = self.now + CONVERGENCE_TIMEOUT_US;
        for index in 0..self.strict.keys.len() {
            while !self.try_strict_op(index, op) {
                if self.now > deadline {
                    let key = &self.strict.keys[index].key;
                    let description = format!("{op:?} on {key} fails although all faults are healed");
                    return self.record_violation(RuntimeViolation::NoProgress(description));
                }
                self.run_until(self.now + 1_000_000);
                // Corruption may be detected late.
                self.accept_losses();
            }
        }
    }

    /// Runs an operation to its end, and returns `true` if it succeeded.
    fn try_strict_op(&mut self, index: usize, op: Op) -> bool {
        let Some(request_id) = self.send_strict_op(index, op) else { return false };
        self.wait_for(request_id);
        self.strict.keys[index].history.get(&request_id).is_some_and(|operation| operation.response.is_some())
    }

    /// Checks that the strict keys, which must have been deleted, leave no rows and stay absent. Then checks their
    /// histories.
    pub(super) fn assert_strict_keys(&mut self) {
        let deadline = self.now + CONVERGENCE_TIMEOUT_US;
        while self.find_strict_row().is_some() && self.now < deadline {
            self.run_until(self.now + 1_000_000);
            self.accept_losses();
        }
        if let Some(description) = self.find_strict_row() {
            self.record_violation(RuntimeViolation::Unbounded(description));
        }
        self.run_on_all_strict_keys(Op::Get);
        for index in 0..self.strict.keys.len() {
            self.check_strict_history(index);
        }
        let undecided = self.recovery.strict_undecided;
        let keys = self.strict.keys.len() as u64;
        self.recovery.strict_keys = keys;
        if undecided > 1 + keys / 10 {
            self.record_violation(RuntimeViolation::NotLinearizable(format!(
                "the search for a linearization gave up on {undecided} of {keys} strict keys"
            )));
        }
    }

    fn find_strict_row(&self) -> Option<String> {
        self.live_nodes().into_iter().find_map(|node| {
            let (key, stored) = self.nodes[node].disk.objects().iter().find(|(key, _)| key.is_strict())?;
            Some(format!("node {node} still stores the deleted key {key}: {:?}", Object::decode(stored)))
        })
    }

    fn check_strict_history(&mut self, index: usize) {
        let strict_key = &self.strict.keys[index];
        let key = strict_key.key.clone();
        let history = self.strict.guaranteed_history(strict_key);
        self.recovery.strict_exempt += (strict_key.history.len() - history.len()) as u64;
        let violation = match linearizability::check(StrictState::default(), &history, MAX_STATES) {
            Verdict::Linearizable => {
                self.recovery.strict_linearized += history.len() as u64;
                None
            }
            Verdict::Undecided => {
                self.recovery.strict_undecided += 1;
                None
            }
            Verdict::NotLinearizable { operation } => {
                Some(format!("no order explains {:?}", history[operation]))
            }
        };
        if let Some(violation) = violation.or_else(|| find_token_violation(&history)) {
            let lines: Vec<_> = history.iter().map(|operation| format!("    {operation:?}")).collect();
            let description = format!("{key}: {violation}, in this history:\n{}", lines.join("\n"));
            self.record_violation(RuntimeViolation::NotLinearizable(description));
        }
    }
}
