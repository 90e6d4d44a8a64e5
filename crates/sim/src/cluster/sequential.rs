//! Workloads whose clients wait for each response before they send the next request.
//!
//! **Registers.** A client sets and deletes a CRDT or last-write-wins key through one node. A write that failed
//! may still be stored, but it must not undo a later write that was acknowledged. That is at risk if the node
//! forwards the write to an owner that has just been paused. A register is therefore written when a fault
//! strikes, and its key is chosen so that the affected node is the first owner.
//!
//! **Expiring counters.** A client increments a hash field in a bucket with a TTL, through random nodes, and
//! waits for the key to expire after each increment. Neither the reply nor a read may include an earlier
//! increment, even if the coordinator has never received that increment or its deadline.
//!
//! Both orders depend on timestamps, so these workloads run only if clocks are exact and no data is destroyed.

use bytes::Bytes;
use gramme_api::{ClientRequest, LWW_TYPE, PropertiesChange, PropertiesPatch, Response, Scope};
use gramme_object::{Command, Content, Expiry, REDIS_TYPE, Reply, WriteOp, parse_integer};
use rand::RngExt;
use rand::seq::IndexedRandom;

use super::Cluster;
use super::data_types::{content_of, key_in, write_request};
use super::pending::{EXPIRING_BUCKET, ExpiringCounter, ExpiringStep, REGISTERS_BUCKET, Register};
use crate::clients::TIMEOUT_MS;
use crate::crdt_model::{Consistency, counted_field, increment_field};
use crate::event::Event;
use crate::fault::Fault;
use crate::history::RuntimeViolation;
use crate::interpreter::unpack_replies;

/// The interval at which a client checks for a response, in microseconds.
const POLL_INTERVAL_US: u64 = 5_000;
/// A delay that gives the next write a later timestamp, in microseconds. Start limits and deadlines are in milliseconds.
const TICK_US: u64 = 5_000;
const MAX_REGISTERS: usize = 16;
const MAX_REGISTER_WRITES: usize = 4;
const EXPIRING_COUNTERS: usize = 4;
/// The TTL of the bucket with the expiring counters, in seconds.
const BUCKET_TTL: u32 = 1;

impl Cluster {
    /// Returns `true` if timestamps follow real time in this run, and no synced data is destroyed while clients
    /// work.
    pub(super) fn has_exact_history(&self) -> bool {
        !self.has(Fault::ClockJump) && !self.has_destructive_faults()
    }

    // Registers.

    /// Starts writing a new register after `fault` has struck `faulty`: after a pause, and occasionally after
    /// other faults.
    pub(super) fn maybe_start_register(&mut self, fault: Fault, faulty: usize) {
        let number = self.registers.len();
        let is_due = match fault {
            Fault::Freeze => number < MAX_REGISTERS,
            _ => number < MAX_REGISTERS / 2 && self.random.sequential.random_range(0..8) == 0,
        };
        if !is_due || self.ops_left == 0 || !self.has_exact_history() {
            return;
        }
        let bucket_type = [REDIS_TYPE, LWW_TYPE][self.random.sequential.random_range(0..2)];
        let key_of = |attempt: u32| key_in(bucket_type, REGISTERS_BUCKET, format!("{number}-{attempt}"));
        let key =
            (0..16).map(key_of).find(|key| self.owners_of(key)[0] == faulty).unwrap_or_else(|| key_of(0));
        let owners = self.owners_of(&key);
        let mut nodes = self.live_nodes();
        if nodes.iter().any(|node| !owners.contains(node)) {
            nodes.retain(|node| !owners.contains(node));
        }
        let Some(&node) = nodes.choose(&mut self.random.sequential) else { return };
        // Some timeouts are longer than the time within which an owner must start a forwarded write.
        let timeout_ms = self.random.sequential.random_range(100..2_000);
        let deletes = Vec::new();
        let acknowledged = None;
        let pending = None;
        let is_over = false;
        self.registers.push(Register { key, node, timeout_ms, deletes, acknowledged, pending, is_over });
        self.advance_register(number);
    }

    /// Sends a register's next write, or records the outcome of the previous one once it has ended.
    pub(super) fn advance_register(&mut self, number: usize) {
        let Register { pending, timeout_ms, .. } = self.registers[number];
        let Some(request_id) = pending else { return self.write_register(number) };
        if self.pending_requests.contains_key(&request_id) {
            return self.schedule(POLL_INTERVAL_US, Event::Register(number));
        }
        let response = self.responses.remove(&request_id);
        let is_acknowledged =
            matches!(&response, Some(Response::Put(Ok(stored))) if self.survives_faults(stored.receipt));
        // Without a response, the write may start until its timeout. The same holds if an overloaded owner has
        // answered a duplicate of the forwarded write, which the real transport never produces.
        let may_be_running = response.is_none() || self.has(Fault::Duplicate) && self.has(Fault::Overload);
        let register = &mut self.registers[number];
        let writes = register.deletes.len();
        register.pending = None;
        register.acknowledged = is_acknowledged.then_some(writes - 1).or(register.acknowledged);
        // Stop at the first write that could be undone, because further writes would hide that.
        register.is_over = is_acknowledged && writes > 1 || writes == MAX_REGISTER_WRITES;
        if !register.is_over {
            let running_us = if may_be_running { 1_000 * u64::from(timeout_ms) } else { 0 };
            self.schedule(running_us + TICK_US, Event::Register(number));
        }
    }

    fn write_register(&mut self, number: usize) {
        let is_delete = self.random.sequential.random_range(0..3) == 0;
        let consistency = self.random_consistency();
        // With a quorum of one, a final read need not reach the replica that has the write.
        let consistency = if consistency == Consistency::One { Consistency::Sloppy } else { consistency };
        let Register { key, node, timeout_ms, deletes, .. } = &mut self.registers[number];
        let content = Content::from_body(deletes.len().to_string().as_bytes());
        let change = match (key.is_crdt(), is_delete) {
            (true, true) => WriteOp::Commands(vec![Command::Delete]),
            (true, false) => WriteOp::Commands(vec![Command::set(content, Expiry::Never)]),
            (false, true) => WriteOp::Delete,
            (false, false) => WriteOp::Put(content),
        };
        deletes.push(is_delete);
        let key = key.clone();
        let node = *node;
        let timeout_ms = *timeout_ms;
        let request = write_request(key, self.maybe_as_script(change), consistency, timeout_ms);
        self.registers[number].pending = Some(self.send_request(node, request));
        self.schedule(POLL_INTERVAL_US, Event::Register(number));
    }

    /// Checks that each register has the result of its last acknowledged write, or of a later write.
    pub(super) fn assert_registers(&mut self) {
        for register in std::mem::take(&mut self.registers) {
            let Some(acknowledged) = register.acknowledged else { continue };
            let Some(object) = self.read_healed(&register.key) else { return };
            let write = content_of(&object).map(|content| parse_integer(content.as_body()).unwrap_or(-1));
            let is_current = match write {
                Some(write) => write >= acknowledged as i64,
                None => register.deletes[acknowledged..].contains(&true),
            };
            if !is_current {
                self.record_violation(RuntimeViolation::Protocol(format!(
                    "an earlier write undid write {acknowledged}: the final value is {write:?} in {register:?}"
                )));
            }
        }
    }

    // Expiring counters.

    /// Sets the TTL of a CRDT bucket, in seconds. Returns `true` if every node has stored the new value.
    pub(crate) fn set_bucket_ttl(&mut self, bucket: &'static str, ttl: u32) -> bool {
        let scope =
            Scope { bucket_type: REDIS_TYPE.to_owned(), bucket: Some(Bytes::from_static(bucket.as_bytes())) };
        let change = PropertiesChange::Set(PropertiesPatch { ttl: Some(ttl), ..PropertiesPatch::default() });
        self.send_and_ignore(
            0,
            ClientRequest::SetProperties { scope: scope.clone(), change, timeout_ms: TIMEOUT_MS },
        );
        self.run_until(self.now + 1_500_000);
        let is_known = (0..self.members()).all(|node| {
            let request_id = self.send_request(node, ClientRequest::Properties(scope.clone()));
            matches!(self.responses.remove(&request_id), Some(Response::Properties(Ok(found))) if found.ttl == ttl)
        });
        // A node that has just received the value syncs it within a second.
        self.run_until(self.now + 1_100_000);
        is_known
    }

    /// Starts the clients of the expiring counters, before any fault that stops or isolates a node.
    pub(super) fn start_expiring_counters(&mut self) {
        if !self.has_exact_history() || !self.set_bucket_ttl(EXPIRING_BUCKET, BUCKET_TTL) {
            return;
        }
        for number in 0..EXPIRING_COUNTERS {
            self.expiring_counters.push(ExpiringCounter { amount: 0, step: ExpiringStep::Waiting });
            let after = self.random.sequential.random_range(0..1_000_000);
            self.schedule(after, Event::ExpiringCounter(number));
        }
    }

    /// Increments an expiring counter, checks the reply, reads the counter or checks the read, whichever is next.
    pub(super) fn advance_expiring_counter(&mut self, number: usize) {
        let key = || key_in(REDIS_TYPE, EXPIRING_BUCKET, number.to_string());
        let ExpiringCounter { mut amount, mut step } = self.expiring_counters[number];
        let mut delay = POLL_INTERVAL_US;
        let mut observed = None;
        match step {
            ExpiringStep::Writing(request_id) | ExpiringStep::Reading { request_id, .. }
                if self.pending_requests.contains_key(&request_id) => {}
            ExpiringStep::Waiting => {
                let Some(&node) = self.live_nodes().choose(&mut self.random.sequential) else { return };
                amount += 1;
                let change = self.maybe_as_script(WriteOp::Commands(vec![increment_field(amount)]));
                let request = write_request(key(), change, self.random_consistency(), TIMEOUT_MS);
                step = ExpiringStep::Writing(self.send_request(node, request));
            }
            ExpiringStep::Writing(request_id) => {
                if let Some(Response::Put(Ok(stored))) = self.responses.remove(&request_id)
                    && let [Ok(Reply::Number(sum))] = unpack_replies(&stored.replies)[..]
                {
                    observed = Some(sum);
                }
                let Some(request_id) = self.start_read(key()) else { return };
                step = ExpiringStep::Reading { request_id, is_acknowledged: observed.is_some() };
            }
            ExpiringStep::Reading { request_id, is_acknowledged } => {
                if let Some(Response::Get(Ok(found))) = self.responses.remove(&request_id) {
                    observed = content_of(&found.object).map(|content| counted_field(&content.value()));
                }
                // An increment that was not acknowledged may start until its timeout.
                let running_us = if is_acknowledged { 0 } else { 1_000 * u64::from(TIMEOUT_MS) };
                delay = running_us + 1_000_000 * u64::from(BUCKET_TTL) + TICK_US;
                step = ExpiringStep::Waiting;
            }
        }
        if let Some(sum) = observed.filter(|sum| *sum != amount) {
            self.record_violation(RuntimeViolation::Protocol(format!(
                "{} is {sum} at {}, but all increments except the one by {amount} have expired",
                key(),
                self.now
            )));
        }
        self.expiring_counters[number] = ExpiringCounter { amount, step };
        self.schedule(delay, Event::ExpiringCounter(number));
    }
}
