//! The `crash-loop` fault: an owner of a hash restarts many times in quick succession, and writes the hash
//! after each start.
//!
//! Each start creates a new actor, so the hash's metadata grows until it is compacted. Compaction is safe only
//! with the knowledge of every owner. In most loops, a second owner is therefore isolated. It still has a field
//! that the first owner has removed, and writes a version of its own with that field. The reference model
//! (`crdt_model.rs`) checks that the field does not return and that no increment is lost.

use gramme_api::Response;
use gramme_object::WriteOp;
use gramme_step::ClientRequestId;
use rand::RngExt;
use rand::seq::SliceRandom;

use super::Cluster;
use super::data_types::{content_of, key_of, write_request};
use super::pending::CrashLoop;
use crate::clients::TIMEOUT_MS;
use crate::crdt_model::{Consistency, Workload, increment_field};
use crate::event::Event;
use crate::fault::Fault;
use crate::history::RuntimeViolation;

/// The number of the command that follows the first restart. The earlier ones set the field, remove it, and
/// write on the isolated owner.
const FIRST_RESTART: usize = 3;
/// The number of the command that the isolated owner receives when it reconnects, after 24 restarts.
const LAST_COMMAND: usize = FIRST_RESTART + 24;
/// The timeout of each command, in milliseconds. It is short, so that other faults do not prolong the loop much.
const COMMAND_TIMEOUT_MS: u32 = 300;
/// The interval at which the loop checks for a response, in microseconds. It is short, so that the node can
/// stop before its own replica of an acknowledged write is durable.
const POLL_INTERVAL_US: u64 = 250;
/// The maximum size of the compacted hash, in bytes. This allows for 16 writers and a count for each of five
/// owners. Without compaction, each restart adds about 40 bytes.
const MAX_COMPACTED_BYTES: usize = 640;
/// The time in which all nodes report their state to each other, in microseconds.
const REPORT_DELAY_US: u64 = 3_000_000;
/// The time for which nodes assume that a write may be in progress, in microseconds.
const MAX_WRITE_DELAY_US: u64 = 30_000_000;

impl Cluster {
    pub(super) fn start_crash_loop(&mut self) {
        self.counts.record(Fault::CrashLoop);
        let mut owners = self.owners_of(&key_of(Workload::CrashLoop));
        let rng = &mut self.random.nemesis;
        owners.shuffle(rng);
        let isolated = owners.get(1).copied().filter(|_| rng.random_range(0..3) > 0);
        let loses_power = rng.random();
        self.crash_loop =
            Some(CrashLoop { node: owners[0], isolated, loses_power, pending: None, is_over: false });
        self.advance_crash_loop();
    }

    /// Sends the loop's next command, or prepares for it once the previous one has ended.
    pub(super) fn advance_crash_loop(&mut self) {
        let Some(mut state) = self.crash_loop else { return };
        let number = self.crdt_models[Workload::CrashLoop as usize].entries.len();
        let mut delay = POLL_INTERVAL_US;
        match state.pending {
            None => state.pending = Some(self.send_in_crash_loop(state, number)),
            Some(request_id) if self.pending_requests.contains_key(&request_id) => {}
            Some(_) if number > LAST_COMMAND => state.is_over = true,
            Some(_) => (state.pending, delay) = (None, self.prepare_in_crash_loop(state, number)),
        }
        self.crash_loop = Some(state);
        if !state.is_over {
            self.schedule(delay, Event::CrashLoop);
        }
    }

    /// Restarts or reconnects a node before the command `number`. Returns the delay until that command, in
    /// microseconds.
    fn prepare_in_crash_loop(&mut self, state: CrashLoop, number: usize) -> u64 {
        const MAX_DOWNTIME_US: u64 = 20_000;
        if let Some(isolated) = state.isolated.filter(|_| number == LAST_COMMAND) {
            self.reconnect(isolated);
        }
        if !(FIRST_RESTART..LAST_COMMAND).contains(&number) || self.nodes[state.node].is_removed {
            // Enough to replicate a write or to reconnect, but rarely enough to repair a replica.
            return 12_000;
        }
        if state.loses_power {
            self.cut_power(state.node);
        } else {
            self.kill(state.node);
        }
        self.start_later(state.node, MAX_DOWNTIME_US);
        MAX_DOWNTIME_US + self.random.nemesis.random_range(30_000..100_000)
    }

    fn send_in_crash_loop(&mut self, state: CrashLoop, number: usize) -> ClientRequestId {
        if let Some(isolated) = state.isolated.filter(|_| number == 1) {
            self.isolate(isolated);
        }
        let other = state.isolated.unwrap_or(state.node);
        let (node, consistency) = match number {
            0 | 1 => (state.node, Consistency::Sloppy),
            2 => (other, Consistency::One),
            LAST_COMMAND => (other, Consistency::Primary),
            // A restarted node does not count toward quorums at first if it cannot reach every owner.
            _ if state.isolated.is_some() => (state.node, Consistency::One),
            _ => (state.node, self.random_consistency()),
        };
        let node = if self.nodes[node].is_removed { self.live_nodes()[0] } else { node };
        self.record_outcomes();
        self.send_crdt_command(Workload::CrashLoop, node, consistency, COMMAND_TIMEOUT_MS)
    }

    /// Checks that the size of the crash loop's hash no longer depends on the number of restarts, once every
    /// owner has written it in the healed cluster.
    pub(super) fn assert_counts_compacted(&mut self) {
        // Only a node itself can combine its counts, so those of a former owner remain.
        let has_moved = self.has(Fault::RingChange) || self.counts.get(Fault::NodeLost) > 0;
        let Some(CrashLoop { node, .. }) = self.crash_loop.filter(|_| !has_moved && self.has_exact_history())
        else {
            return;
        };
        let key = key_of(Workload::CrashLoop);
        self.run_until(self.now + REPORT_DELAY_US);
        if !self.owners_of(&key).into_iter().all(|owner| self.add_zero(owner)) {
            return;
        }
        // A later write drops the writers whose counts were taken over, once all earlier writes are known to be delivered.
        self.run_until(self.now + MAX_WRITE_DELAY_US);
        self.kill(node);
        self.start(node);
        self.run_until(self.now + REPORT_DELAY_US);
        if !self.add_zero(node) {
            return;
        }
        let Some(object) = self.read_healed(&key) else { return };
        let bytes = content_of(&object).map_or(0, |content| content.as_body().len());
        if bytes > MAX_COMPACTED_BYTES {
            self.record_violation(RuntimeViolation::Unbounded(format!(
                "a hash with one counter still has {bytes} bytes after node {node} was in a crash loop"
            )));
        }
    }

    /// Adds 0 to the crash loop's counter through `node`, and waits until all owners have the write. Returns
    /// `true` if it was acknowledged.
    fn add_zero(&mut self, node: usize) -> bool {
        let change = WriteOp::Commands(vec![increment_field(0)]);
        let request = write_request(key_of(Workload::CrashLoop), change, Consistency::Primary, TIMEOUT_MS);
        let request_id = self.send_request(node, request);
        self.run_until(self.now + 300_000);
        matches!(self.responses.remove(&request_id), Some(Response::Put(Ok(_))))
    }
}
