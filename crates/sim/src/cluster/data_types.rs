//! The CRDT workload: clients update counters, hashes and sets through random nodes, two at a time, while
//! faults are injected.

use gramme_api::{ClientGet, ClientPut, ClientRequest, Response};
use gramme_object::{Content, Key, Object, REDIS_TYPE, VisibleObject, WriteOp};
use gramme_quorum::{GetOptions, PutOptions, Quorum, Receipt, RetryClass};
use gramme_step::ClientRequestId;
use rand::RngExt;
use rand::seq::IndexedRandom;

use super::Cluster;
use super::pending::{CRASH_LOOP_BUCKET, CRDT_BUCKET, Requester};
use crate::clients::TIMEOUT_MS;
use crate::crdt_model::{Consistency, CrdtModel, MAX_COMMANDS, OpOutcome, Workload};
use crate::fault::Fault;
use crate::history::RuntimeViolation;
use crate::interpreter::{Routine, unpack_replies};

pub(super) fn key_in(bucket_type: &str, bucket: &str, name: String) -> Key {
    Key::new(bucket_type, bucket, name).unwrap_or_else(|_| unreachable!("a valid key"))
}

pub(super) fn key_of(workload: Workload) -> Key {
    let bucket = if workload == Workload::CrashLoop { CRASH_LOOP_BUCKET } else { CRDT_BUCKET };
    key_in(REDIS_TYPE, bucket, format!("{workload:?}"))
}

/// Returns a request that applies `change` to `key` with the given quorums.
pub(super) fn write_request(
    key: Key,
    change: WriteOp,
    consistency: Consistency,
    timeout_ms: u32,
) -> ClientRequest {
    ClientRequest::Put(Box::new(new_put(key, change, consistency, timeout_ms)))
}

/// Returns a put that applies `change` to `key` with the given quorums.
pub(super) fn new_put(key: Key, change: WriteOp, consistency: Consistency, timeout_ms: u32) -> ClientPut {
    let (quorum, primaries, sloppy) = match consistency {
        Consistency::One => (Quorum::Count(1), Quorum::Default, None),
        Consistency::Sloppy => (Quorum::Majority, Quorum::Default, None),
        Consistency::Primary => (Quorum::Majority, Quorum::Majority, Some(false)),
    };
    let options = PutOptions { w: quorum, pw: primaries, sloppy, timeout_ms, ..PutOptions::default() };
    let read_options = GetOptions { r: quorum, pr: primaries, sloppy, ..GetOptions::default() };
    ClientPut { change, options, read_options, ..ClientPut::new(key, None) }
}

/// Returns the value in the result of a read of a CRDT or last-write-wins key.
pub(super) fn content_of(object: &VisibleObject) -> Option<&Content> {
    object.contents().next()
}

impl Cluster {
    /// Sends up to two concurrent CRDT commands, on average once per 48 client operations.
    pub(super) fn maybe_send_crdt_commands(&mut self) {
        if self.random.crdts.random_range(0..48) > 0 {
            return;
        }
        self.record_outcomes();
        let workload = Workload::RANDOM[self.random.crdts.random_range(0..Workload::RANDOM.len())];
        self.check_stored_order(&key_of(workload));
        for _ in 0..(MAX_COMMANDS - self.crdt_models[workload as usize].entries.len()).min(2) {
            let Some(&node) = self.live_nodes().choose(&mut self.random.crdts) else { return };
            let consistency = self.random_consistency();
            self.send_crdt_command(workload, node, consistency, TIMEOUT_MS);
        }
        self.timed_read = self.start_read(key_of(Workload::Timed)).map(|request_id| (self.now, request_id));
    }

    /// Checks that the layers on each disk give the same length and ranks as a full merge, which is all that the model sees.
    pub(super) fn check_stored_order(&mut self, key: &Key) {
        let mut objects =
            self.nodes.iter().filter_map(|node| Object::decode(node.disk.objects().get(key)?).ok());
        if let Some(object) = objects.find(|object| !object.has_consistent_order()) {
            self.record_violation(RuntimeViolation::Protocol(format!(
                "the layers of {key} give a wrong length or rank: {object:?}"
            )));
        }
    }

    pub(super) fn random_consistency(&mut self) -> Consistency {
        match self.random.crdts.random_range(0..5) {
            0 | 1 => Consistency::One,
            2 => Consistency::Sloppy,
            _ => Consistency::Primary,
        }
    }

    /// Returns `change`, or for one in four CRDT writes a script that has the same effect.
    pub(super) fn maybe_as_script(&mut self, change: WriteOp) -> WriteOp {
        match change {
            WriteOp::Commands(commands) if self.random.scripts.random_range(0..4) == 0 => {
                WriteOp::Commands(vec![Routine::Run(commands).to_command()])
            }
            other => other,
        }
    }

    /// Sends the next command of a workload through `node`.
    pub(super) fn send_crdt_command(
        &mut self,
        workload: Workload,
        node: usize,
        consistency: Consistency,
        timeout_ms: u32,
    ) -> ClientRequestId {
        let request_id = self.new_request_id();
        let commands = self.crdt_models[workload as usize].next(
            self.now,
            request_id,
            consistency,
            &mut self.random.crdts,
        );
        let change = self.maybe_as_script(WriteOp::Commands(commands));
        let request = write_request(key_of(workload), change, consistency, timeout_ms);
        self.submit(Requester::Driver, node, request_id, request);
        request_id
    }

    /// Starts a read of `key` through a random node.
    pub(super) fn start_read(&mut self, key: Key) -> Option<ClientRequestId> {
        let node = *self.live_nodes().choose(&mut self.random.crdts)?;
        let options = GetOptions { timeout_ms: TIMEOUT_MS, ..GetOptions::default() };
        Some(self.send_request(node, ClientRequest::Get(ClientGet::new(key, options))))
    }

    /// Runs the cluster until a request has ended, and returns its response.
    pub(super) fn wait_for(&mut self, request_id: ClientRequestId) -> Option<Response> {
        let deadline = self.now + 2_000 * u64::from(TIMEOUT_MS);
        while self.pending_requests.contains_key(&request_id) && self.now < deadline && self.step() {}
        self.responses.remove(&request_id)
    }

    /// Reads `key` after all faults are healed. Records a violation if the read fails.
    pub(super) fn read_healed(&mut self, key: &Key) -> Option<VisibleObject> {
        match self.start_read(key.clone()).and_then(|request_id| self.wait_for(request_id)) {
            Some(Response::Get(Ok(found))) => Some(found.object),
            other => {
                self.record_violation(RuntimeViolation::NoProgress(format!(
                    "cannot read {key} although all faults are healed: {other:?}"
                )));
                None
            }
        }
    }

    /// Returns `true` if the run's faults may destroy synced data while clients work.
    pub(super) fn has_destructive_faults(&self) -> bool {
        self.settings.faults.iter().any(Fault::is_destructive)
    }

    /// Returns `true` if a write with this receipt must survive the run's faults, which destroy the data of
    /// at most one node.
    pub(super) fn survives_faults(&self, receipt: Receipt) -> bool {
        let loses = self.has_destructive_faults() || self.has(Fault::NodeLost);
        !loses || receipt.primaries > 1 && self.settings.replicas > 2
    }

    pub(super) fn record_outcomes(&mut self) {
        let mut models = std::mem::take(&mut self.crdt_models);
        for entry in models.iter_mut().flat_map(|model| &mut model.entries) {
            match self.responses.remove(&entry.request_id) {
                Some(Response::Put(Ok(stored))) if self.survives_faults(stored.receipt) => {
                    match unpack_replies(&stored.replies).first() {
                        Some(Ok(reply)) => entry.outcome = OpOutcome::Done(self.now, reply.clone()),
                        other => self.record_violation(RuntimeViolation::Protocol(format!(
                            "unexpected reply to {entry:?}: {other:?}"
                        ))),
                    }
                }
                Some(Response::Put(Err(error))) if error.retry_class() != RetryClass::Indeterminate => {
                    entry.outcome = OpOutcome::Rejected;
                }
                _ => {}
            }
        }
        if let Some((sent, request_id)) = self.timed_read.take()
            && let Some(Response::Get(Ok(found))) = self.responses.remove(&request_id)
            && found.object.has_value()
            && !models
                .iter()
                .any(|model| model.workload == Workload::Timed && model.may_live(sent, self.history.skew))
        {
            self.record_violation(RuntimeViolation::Protocol(format!(
                "a read at {sent} returned a set after its expiry: {found:?}"
            )));
        }
        self.crdt_models = models;
    }

    /// Checks that no CRDT command was lost or applied twice, and that primary quorums observed earlier
    /// commands.
    pub(super) fn assert_crdt_values(&mut self) {
        self.record_outcomes();
        for model @ CrdtModel { workload, .. } in &std::mem::take(&mut self.crdt_models) {
            self.check_stored_order(&key_of(*workload));
            // Primary quorums overlap unless data is lost.
            if let Some((later, omitted)) =
                model.first_stale_reply().filter(|_| !self.has_destructive_faults())
            {
                self.record_violation(RuntimeViolation::Protocol(format!(
                    "the reply to command {later} omits the acknowledged command {omitted} of {model:?}"
                )));
            }
            let Some(object) = self.read_healed(&key_of(*workload)) else { return };
            let value = content_of(&object).map(Content::value);
            if let Some(number) = model.first_mismatch(value.as_ref(), self.history.skew) {
                let entry = model.entries.get(number);
                self.record_violation(RuntimeViolation::Protocol(format!(
                    "command {number} ({entry:?}) does not match the final value {value:?} of {model:?}"
                )));
            }
        }
    }
}
