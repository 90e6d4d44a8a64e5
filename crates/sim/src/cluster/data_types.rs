//! The CRDT workload: clients update counters, hashes and sets through random nodes, two at a time, while
//! faults are injected.

use gramme_api::{ClientGet, ClientPut, ClientRequest, Response};
use gramme_object::{Key, REDIS_TYPE, WriteOp};
use gramme_quorum::{GetOptions, PutOptions, Quorum, Receipt, RetryClass};
use gramme_step::ClientRequestId;
use rand::RngExt;
use rand::seq::IndexedRandom;

use super::Cluster;
use super::pending::Requester;
use crate::clients::TIMEOUT_MS;
use crate::crdt_model::{CrdtModel, MAX_COMMANDS, OpOutcome, Workload};
use crate::fault::Fault;
use crate::history::RuntimeViolation;

fn key_of(workload: Workload) -> Key {
    Key::new(REDIS_TYPE, "0", format!("{workload:?}")).unwrap_or_else(|_| unreachable!("a valid key"))
}

impl Cluster {
    /// Sends up to two concurrent CRDT commands, on average once per 48 client operations.
    pub(super) fn maybe_send_crdt_commands(&mut self) {
        if self.random.crdts.random_range(0..48) > 0 {
            return;
        }
        self.record_outcomes();
        let at = self.random.crdts.random_range(0..self.crdt_models.len());
        for _ in 0..(MAX_COMMANDS - self.crdt_models[at].entries.len()).min(2) {
            let (live_nodes, request_id, rng) =
                (self.live_nodes(), self.new_request_id(), &mut self.random.crdts);
            let Some(&node) = live_nodes.choose(rng) else { return };
            let change = WriteOp::Commands(self.crdt_models[at].next(self.now, request_id, rng));
            // With a quorum of one, both sides of a network partition accept writes.
            let quorum = if rng.random() { Quorum::Count(1) } else { Quorum::Majority };
            let options = PutOptions { w: quorum, timeout_ms: TIMEOUT_MS, ..PutOptions::default() };
            let read_options = GetOptions { r: quorum, ..GetOptions::default() };
            let put = ClientPut {
                change,
                options,
                read_options,
                ..ClientPut::new(key_of(self.crdt_models[at].workload), None)
            };
            self.submit(Requester::Driver, node, request_id, ClientRequest::Put(Box::new(put)));
        }
        self.timed_read = self.read_crdt(Workload::Timed).map(|request_id| (self.now, request_id));
    }

    fn read_crdt(&mut self, workload: Workload) -> Option<ClientRequestId> {
        let node = *self.live_nodes().choose(&mut self.random.crdts)?;
        let options = GetOptions { timeout_ms: TIMEOUT_MS, ..GetOptions::default() };
        Some(self.send_request(node, ClientRequest::Get(ClientGet::new(key_of(workload), options))))
    }

    /// Returns `true` if a write with this receipt must survive the run's faults, which destroy the data of
    /// at most one node.
    pub(super) fn survives_faults(&self, receipt: Receipt) -> bool {
        let loses = self.settings.faults.iter().any(Fault::is_destructive) || self.has(Fault::NodeLost);
        !loses || receipt.primaries > 1 && self.settings.replicas > 2
    }

    fn record_outcomes(&mut self) {
        let mut models = std::mem::take(&mut self.crdt_models);
        for entry in models.iter_mut().flat_map(|model| &mut model.entries) {
            match self.responses.remove(&entry.request_id) {
                Some(Response::Put(Ok(stored))) if self.survives_faults(stored.receipt) => {
                    match stored.replies.first() {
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

    /// Checks that no CRDT command was lost or applied twice.
    pub(super) fn assert_crdt_values(&mut self) {
        self.record_outcomes();
        for model @ CrdtModel { workload, .. } in &std::mem::take(&mut self.crdt_models) {
            let request_id = self.read_crdt(*workload);
            self.run_until(self.now + 500_000);
            let Some(Response::Get(Ok(found))) =
                request_id.and_then(|request_id| self.responses.remove(&request_id))
            else {
                return self.record_violation(RuntimeViolation::NoProgress(format!(
                    "cannot read {workload:?} although all faults are healed"
                )));
            };
            let value =
                found.object.versions().values().find_map(|sibling| Some(sibling.content.as_ref()?.value()));
            if let Some(number) = model.first_mismatch(value.as_ref(), self.history.skew) {
                let entry = model.entries.get(number);
                self.record_violation(RuntimeViolation::Protocol(format!(
                    "command {number} ({entry:?}) does not match the final value {value:?} of {model:?}"
                )));
            }
        }
    }
}
