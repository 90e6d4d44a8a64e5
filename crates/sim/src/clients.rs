//! Simulated clients, each of which runs one operation at a time and records the result.
//!
//! Some operations behave like the native client: the router picks the nodes, a slow read is hedged to a
//! second node, and a request that has certainly not started is retried on the next node. The rest behave
//! like HTTP requests behind a load balancer: they are sent once to a random node, without an ID for
//! deduplication.

use std::collections::VecDeque;

use bytes::Bytes;
use gramme_api::{ClientGet, ClientPut, ClientRequest, LWW_TYPE, PutResult, Response};
use gramme_base::planted;
use gramme_object::{Command, Content, Expiry, Key, MutationError, Reply, VisibleSibling, WriteOp};
use gramme_quorum::{GetOptions, PutError, PutOptions, Quorum, Receipt, RetryClass};
use gramme_ring::{KeyHash, NodeId};
use gramme_router::{Action, AttemptResult, Operation, RequestResult, RequestState, Router};
use gramme_step::ClientRequestId;
use rand::RngExt;
use rand::seq::{IndexedRandom, SliceRandom};

use crate::cluster::node_of;
use crate::history::{BucketKind, History, ReadRecord, WriteId, WriteOutcome, WriteRecord};
use crate::interpreter::unpack_replies;
use crate::random::Rng;
use crate::settings::START_TIME_US;

/// The default request timeout, in milliseconds.
pub(crate) const TIMEOUT_MS: u32 = 1_000;
/// The maximum TTL of a value, in milliseconds.
const MAX_TTL_MS: u64 = 60_000;

/// A client's causal context for a key, and the writes that the context covers.
#[derive(Clone, Debug, Default)]
struct SavedContext {
    context: Bytes,
    read: Vec<WriteId>,
}

#[derive(Clone, Copy, Debug)]
enum OpPhase {
    /// The simulated client's operation is a read with the quorums R and PR, each of which sets a minimum
    /// number of owners that must respond.
    Reading {
        r: Quorum,
        pr: Quorum,
    },
    Writing {
        id: WriteId,
    },
}

/// A client operation in flight.
#[derive(Debug)]
pub(crate) struct PendingOp {
    /// The ID of the operation, which is distinct from the IDs of its requests.
    pub(crate) id: ClientRequestId,
    phase: OpPhase,
    key: usize,
    /// The writes that the client's session had already read or written, which this read must return or
    /// supersede.
    session: Vec<WriteId>,
    sent: u64,
    pub(crate) request: ClientRequest,
    /// The retry and hedging state of a simulated client's operation, which selects the nodes to contact as
    /// the native client does.
    call: RequestState,
    /// The requests in flight, each with its node and send time.
    in_flight: Vec<(ClientRequestId, NodeId, u64)>,
    /// The responses that nodes have sent so far for a simulated client's pending operation.
    responses: Vec<(NodeId, Box<Response>)>,
}

impl PendingOp {
    /// Changes an operation that has not been sent, so that it goes to `node` and needs only one replica.
    pub(crate) fn require_only(&mut self, node: NodeId) {
        if let ClientRequest::Get(get) = &mut self.request {
            get.options.r = Quorum::One;
            get.options.sloppy = Some(false);
            self.phase = OpPhase::Reading { r: Quorum::One, pr: get.options.pr };
            self.call = RequestState::new(Operation::Read, vec![node]);
        } else if let ClientRequest::Put(put) = &mut self.request {
            put.options.w = Quorum::One;
            self.call = RequestState::new(Operation::Write, vec![node]);
        }
    }

    /// Records that a request of the simulated client's pending operation was sent to `node`. Returns `true`
    /// if the request is a retry or hedge.
    pub(crate) fn record_request(&mut self, request_id: ClientRequestId, node: NodeId, now: u64) -> bool {
        let is_first = self.in_flight.is_empty() && self.responses.is_empty();
        self.in_flight.push((request_id, node, now));
        !is_first
    }

    /// Returns how long a simulated client waits before abandoning its operation, in microseconds. This is
    /// longer than the request's timeout.
    pub(crate) const fn deadline_us(&self) -> u64 {
        timeout_of(&self.request) as u64 * 1_500
    }
}

/// Returns the timeout of `request`, in milliseconds.
pub(crate) const fn timeout_of(request: &ClientRequest) -> u32 {
    match request {
        ClientRequest::Get(get) => get.options.timeout_ms,
        ClientRequest::Range(page) => page.options.timeout_ms,
        // The last read of a watch may have to wait for those of other watches.
        ClientRequest::Watch(watch) => watch.wait_ms + 60_000,
        ClientRequest::ListKeys(keys) => keys.timeout_ms,
        ClientRequest::IndexQuery(query) => query.timeout_ms,
        ClientRequest::Explain { timeout_ms, .. }
        | ClientRequest::Leaves { timeout_ms, .. }
        | ClientRequest::ExportRange { timeout_ms, .. }
        | ClientRequest::SetProperties { timeout_ms, .. } => *timeout_ms,
        ClientRequest::Put(put) => put.options.timeout_ms,
        ClientRequest::Lock(lock) => lock.timeout_ms,
        // Layout decisions have a fixed timeout.
        ClientRequest::Plan(_) => 10_000,
        ClientRequest::Properties(_)
        | ClientRequest::Unlock(_)
        | ClientRequest::Status
        | ClientRequest::RecoveryStatus
        | ClientRequest::AcceptDataLoss
        | ClientRequest::Ring
        | ClientRequest::EstimateDataLoss(_)
        | ClientRequest::AllProperties
        | ClientRequest::AddJoinedNode { .. }
        | ClientRequest::SetMetadata(_) => 0,
        // A request may wait for two polls.
        ClientRequest::Transfers | ClientRequest::PauseTransfers(_) => 2 * 500,
    }
}

/// A workload key and its hash.
#[derive(Clone, Debug)]
pub(crate) struct NamedKey {
    pub(crate) key: Key,
    pub(crate) hash: KeyHash,
}

/// The kind of operation on a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OpKind {
    Read,
    /// A simulated client's write, with its saved causal context for the key, or without a context if
    /// `blindly` is set.
    Write {
        blindly: bool,
    },
    Delete,
}

/// A simulated client, with its router and its saved causal contexts.
#[derive(Debug)]
pub(crate) struct Client {
    number: usize,
    contexts: Vec<SavedContext>,
    router: Router,
    /// The operation in flight.
    pub(crate) pending: Option<PendingOp>,
    /// Operations that the client must still complete to pass the liveness check.
    pub(crate) required_ops: VecDeque<(usize, OpKind)>,
    pub(crate) last_error: Option<String>,
}

/// Returns the bucket type and bucket name that the simulator uses for a kind of bucket, such as fsync,
/// buffered or last-write-wins.
pub(crate) const fn bucket_of(kind: BucketKind) -> (&'static str, &'static str) {
    match kind {
        BucketKind::Fsync => ("default", "fsync"),
        BucketKind::OneOfN => ("default", "one-of-n"),
        BucketKind::Buffered => ("default", "buffered"),
        BucketKind::Lww => ("lww", "lww"),
    }
}

/// Returns the workload key with the given number, in the bucket for `kind`.
pub(crate) fn key(number: usize, kind: BucketKind) -> Key {
    let (bucket_type, bucket) = bucket_of(kind);
    // Cannot fail: the parts are short and not empty.
    Key::new(bucket_type, bucket, format!("key-{number}")).unwrap_or_else(|_| unreachable!("a valid key"))
}

impl Client {
    /// Updates the layout in the client's router.
    pub(crate) fn set_layout(&mut self, layout: &gramme_ring::Layout) {
        self.router.set_layout(layout.clone());
    }

    pub(crate) fn new(number: usize, keys: usize, router: Router) -> Self {
        Self {
            number,
            contexts: vec![SavedContext::default(); keys],
            router,
            pending: None,
            required_ops: VecDeque::new(),
            last_error: None,
        }
    }

    /// Randomly chooses the next operation and its key.
    ///
    /// Every fourth client chains writes to the key with the largest values and rarely reads. Its context
    /// then comes only from its own writes, and grows when other clients create siblings.
    pub(crate) fn next_op(&self, keys: usize, rng: &mut Rng) -> (usize, OpKind) {
        if self.number % 4 == 3 {
            let should_read = rng.random_range(0..40) == 0;
            return (0, if should_read { OpKind::Read } else { OpKind::Write { blindly: false } });
        }
        let key = rng.random_range(0..keys);
        let op_kind = match rng.random_range(0..20) {
            0..9 => OpKind::Read,
            9 => OpKind::Write { blindly: true },
            // A delete without a context would remove versions that the client has not seen.
            10 if self.contexts[key].context.is_empty() => OpKind::Read,
            10 => OpKind::Delete,
            _ => OpKind::Write { blindly: false },
        };
        (key, op_kind)
    }

    /// Starts a simulated client's operation on a key.
    pub(crate) fn start_op(
        &mut self,
        op_id: ClientRequestId,
        number: usize,
        named: NamedKey,
        op_kind: OpKind,
        now: u64,
        largest: usize,
        history: &mut History,
        rng: &mut Rng,
    ) -> &mut PendingOp {
        let mut others = self.router.candidates(named.hash, now);
        let is_native = rng.random_range(0..4) > 0;
        if is_native {
            if rng.random_range(0..8) == 0 {
                // Imitate a client with a stale ring: the chosen node may not be an owner, and then forwards
                // puts.
                others.shuffle(rng);
            }
        } else {
            others = others.choose(rng).copied().into_iter().collect();
        }
        let mut session = Vec::new();
        let (phase, request) = match op_kind {
            OpKind::Read => {
                let saved = &self.contexts[number];
                let is_in_session = !saved.context.is_empty() && rng.random_range(0..4) == 0;
                let context = saved.context.clone();
                let seen = saved.read.clone();
                let (phase, mut request) = Self::read(named.key, rng);
                if let ClientRequest::Get(get) = &mut request
                    && is_in_session
                {
                    get.options.session.push(context);
                    session = seen;
                }
                (phase, request)
            }
            op_kind => {
                let (expiry, expires) = expiry(op_kind, now, rng);
                let record = WriteRecord { expires, ..self.write_record(number, op_kind, now) };
                let id = history.writes.len() as WriteId + 1;
                history.writes.push(record);
                let is_delete = op_kind == OpKind::Delete;
                self.write(number, named.key, id, is_delete, is_native, expiry, largest, rng)
            }
        };
        let operation = match phase {
            OpPhase::Reading { .. } => Operation::Read,
            OpPhase::Writing { .. } => Operation::Write,
        };
        let call = RequestState::new(operation, others);
        let in_flight = Vec::new();
        let responses = Vec::new();
        let pending = PendingOp {
            id: op_id,
            phase,
            key: number,
            session,
            sent: now,
            request,
            call,
            in_flight,
            responses,
        };
        self.pending.insert(pending)
    }

    /// Returns whether a simulated client must next send a request, wait or finish its operation, or `None`
    /// if it is no longer in flight.
    pub(crate) fn next(&mut self, op_id: ClientRequestId, now: u64) -> Option<Action> {
        let pending = self.pending.as_mut().filter(|pending| pending.id == op_id)?;
        Some(pending.call.next(&mut self.router, now))
    }

    fn read(key: Key, rng: &mut Rng) -> (OpPhase, ClientRequest) {
        let r = threshold(rng);
        let sloppy = sloppy(&key, rng);
        let pr = if rng.random_range(0..8) == 0 { threshold(rng) } else { Quorum::Count(0) };
        // If fallbacks may respond, no minimum number of owners is guaranteed.
        let phase = OpPhase::Reading { r: if sloppy.is_none() { Quorum::Count(0) } else { r }, pr };
        // This planted bug waits for fewer replicas. The checkers use the original thresholds.
        let (r, pr) = if planted!(FirstReply) { (Quorum::One, Quorum::Count(0)) } else { (r, pr) };
        let options = GetOptions { r, pr, timeout_ms: timeout(rng), sloppy, ..GetOptions::default() };
        (phase, ClientRequest::Get(ClientGet::new(key, options)))
    }

    fn write_record(&mut self, key: usize, op_kind: OpKind, sent: u64) -> WriteRecord {
        if op_kind == (OpKind::Write { blindly: true }) {
            self.contexts[key] = SavedContext::default();
        }
        let read = self.contexts[key].read.clone();
        let is_delete = op_kind == OpKind::Delete;
        WriteRecord {
            client: self.number,
            key,
            read,
            is_delete,
            expires: None,
            sent,
            outcome: WriteOutcome::Unknown,
        }
    }

    fn write(
        &self,
        number: usize,
        key: Key,
        id: WriteId,
        is_delete: bool,
        is_native: bool,
        expiry: Expiry,
        largest: usize,
        rng: &mut Rng,
    ) -> (OpPhase, ClientRequest) {
        let occasionally = |rng: &mut Rng| rng.random_range(0..8) == 0;
        let mut w = threshold(rng);
        if self.number % 5 == 2 {
            // Some clients wait for only one replica.
            w = Quorum::One;
        }
        let pw = if occasionally(rng) { threshold(rng) } else { Quorum::Default };
        let dw = if occasionally(rng) { Quorum::One } else { Quorum::Default };
        let sloppy = sloppy(&key, rng);
        let content = (!is_delete).then(|| Content::from_body(&body(id, number, largest, rng)));
        let context = self.contexts[number].context.clone();
        // Some writes are conditional, and fail if the key has a version that the client has not read.
        let covered_by = occasionally(rng).then(|| context.clone()).filter(|context| !context.is_empty());
        let put = ClientPut {
            context: Some(context),
            covered_by,
            read_options: GetOptions { r: Quorum::Majority, sloppy: Some(false), ..GetOptions::default() },
            expiry,
            options: PutOptions {
                w,
                pw,
                dw,
                timeout_ms: timeout(rng),
                return_body: occasionally(rng),
                sloppy,
                ..PutOptions::default()
            },
            put_id: is_native.then_some((self.number as u64 + 1_000, id)),
            ..ClientPut::new(key, content)
        };
        (OpPhase::Writing { id }, ClientRequest::Put(Box::new(put)))
    }

    /// Handles a node's response to a simulated client's pending operation. Returns the operation's ID if the
    /// response belongs to the pending operation.
    pub(crate) fn on_response(
        &mut self,
        now: u64,
        request_id: ClientRequestId,
        response: &Response,
    ) -> Option<ClientRequestId> {
        let pending = self.pending.as_mut()?;
        let at = pending.in_flight.iter().position(|(sent_id, ..)| *sent_id == request_id)?;
        let (_, node, sent) = pending.in_flight.remove(at);
        let outcome = outcome(response, now - sent);
        pending.responses.push((node, Box::new(response.clone())));
        pending.call.on_outcome(&mut self.router, node, outcome, now);
        Some(pending.id)
    }

    /// Finishes the pending operation and records its outcome. Returns `true` if it succeeded.
    pub(crate) fn finish_op(
        &mut self,
        now: u64,
        result: RequestResult,
        partition_of: impl Fn(usize) -> u32,
        history: &mut History,
    ) -> bool {
        let Some(pending) = self.pending.take() else { return false };
        let (RequestResult::Success(node) | RequestResult::Rejected(node)) = result else {
            let last_response = pending.responses.last().map(|(node, response)| (node, error_of(response)));
            self.last_error = Some(format!("{result:?}, {last_response:?}"));
            return false;
        };
        let last_response = pending.responses.iter().rev().find(|(from, _)| *from == node);
        let Some(response) = last_response.map(|(_, response)| response.as_ref()) else { return false };
        self.record_response(now, &pending, node, response, partition_of, history)
    }

    fn record_response(
        &mut self,
        now: u64,
        pending: &PendingOp,
        node: NodeId,
        response: &Response,
        partition_of: impl Fn(usize) -> u32,
        history: &mut History,
    ) -> bool {
        match (pending.phase, response) {
            (OpPhase::Reading { r, pr }, Response::Get(Ok(found))) => {
                let key = pending.key;
                let (replicas, _) = history.replicas_between(pending.sent, now);
                let count = |quorum: Quorum| quorum.resolve(replicas, Quorum::Majority).unwrap_or_default();
                let r = count(r).max(count(pr));
                record_dots(partition_of(key), found.object.siblings(), history);
                let values = values(found.object.siblings());
                // A later write with this context supersedes these values.
                self.contexts[key] =
                    SavedContext { context: found.context.clone(), read: valid_writes(values.clone()) };
                let client = self.number;
                let sent = pending.sent;
                let by_fallbacks = found.owners == 0;
                let session = pending.session.clone();
                let read = ReadRecord {
                    client,
                    key,
                    r,
                    by_fallbacks,
                    single_reply_at: (found.owners == 1).then(|| node_of(node)),
                    session,
                    values,
                    sent,
                    responded: now,
                };
                history.reads.push(read);
                true
            }
            (OpPhase::Writing { id }, Response::Put(Ok(stored))) => {
                let saved = &mut self.contexts[pending.key];
                saved.context = stored.context.clone();
                let Receipt { acks, fallbacks, synced, .. } = stored.receipt;
                let write_outcome = WriteOutcome::Acked { at: now, acks, fallbacks, synced };
                if matches!(&pending.request, ClientRequest::Put(put) if put.covered_by.is_some()) {
                    // A quorum of owners held nothing that the client had not read.
                    let (replicas, _) = history.replicas_between(pending.sent, now);
                    let r = Quorum::Majority.resolve(replicas, Quorum::Majority).unwrap_or_default();
                    let values = history.writes[id as usize - 1].read.clone();
                    let client = self.number;
                    let key = pending.key;
                    let sent = pending.sent;
                    let view =
                        ReadRecord { client, key, r, values, sent, responded: now, ..ReadRecord::default() };
                    history.views.push(view);
                }
                match &stored.object {
                    // With a body, the context covers everything that was returned.
                    Some(object) => saved.read = valid_writes(values(object.siblings())),
                    None => saved.read.push(id),
                }
                history.writes[id as usize - 1].outcome = write_outcome;
                true
            }
            (OpPhase::Writing { id }, Response::Put(Err(error))) => {
                self.last_error = Some(error.to_string());
                if matches!(error.code(), "too-many-siblings" | "precondition-failed") {
                    // After these errors, read the siblings first, then write with their context.
                    let first = self.required_ops.front().map(|(number, _)| (*number, OpKind::Read));
                    if let Some(goal) = first {
                        self.required_ops.push_front(goal);
                    }
                }
                if error.retry_class() != RetryClass::Indeterminate {
                    history.writes[id as usize - 1].outcome = WriteOutcome::Rejected;
                }
                false
            }
            (OpPhase::Reading { .. }, Response::Get(Err(error))) => {
                self.last_error = Some(error.to_string());
                false
            }
            _ => false,
        }
    }

    /// Abandons the operation, leaving its outcome unknown. Returns `true` if it was still in flight.
    pub(crate) fn abandon(&mut self, op_id: ClientRequestId, now: u64) -> bool {
        let Some(mut pending) = self.pending.take_if(|pending| pending.id == op_id) else { return false };
        pending.call.abort(&mut self.router, now);
        true
    }
}

/// Returns a description of the problem if a simulated node's response to a client request is invalid in a
/// way that no injected fault can explain.
///
/// Simulated clients send only valid requests.
pub(crate) fn protocol_violation(
    request: &ClientRequest,
    response: &Response,
    replicas: u8,
) -> Option<String> {
    if let (ClientRequest::Put(put), Response::Put(Ok(stored))) = (request, response)
        && !is_unwritten(stored)
        && !(put.order.uses_copy() && stored.context.is_empty())
        // A batch that creates a strict key and deletes it again writes nothing, whatever its replies are.
        && !(put.key.is_strict() && stored.context.is_empty())
    {
        // All simulated buckets default to a majority quorum.
        let needed = put.options.w.resolve(replicas, Quorum::Majority).unwrap_or_default();
        if stored.receipt.acks < needed {
            return Some(format!(
                "a put succeeded with only {} acknowledgements for w={}",
                stored.receipt.acks, put.options.w
            ));
        }
        let Receipt { acks, primaries, fallbacks, .. } = stored.receipt;
        let required_owners = put.options.pw.resolve(replicas, Quorum::Count(0)).unwrap_or_default();
        let allows_fallbacks = put.options.sloppy != Some(false);
        if acks != primaries + fallbacks || primaries < required_owners || fallbacks > 0 && !allows_fallbacks
        {
            return Some(format!("invalid receipt {:?} for {put:?}", stored.receipt));
        }
    }
    let retry_class = match (request, response) {
        (ClientRequest::Get(_) | ClientRequest::Watch(_), Response::Get(result)) => {
            result.as_ref().err().map(gramme_quorum::GetError::retry_class)
        }
        (ClientRequest::Range(_) | ClientRequest::Watch(_), Response::Range(result)) => {
            result.as_ref().err().map(gramme_quorum::GetError::retry_class)
        }
        (ClientRequest::ListKeys { .. }, Response::ListKeys(result)) => {
            result.as_ref().err().map(gramme_quorum::GetError::retry_class)
        }
        (
            ClientRequest::Put(_),
            Response::Put(Err(PutError::Rejected(
                MutationError::TooManySiblings { .. } | MutationError::SiblingsTooLarge { .. },
            ))),
        ) => None,
        (
            ClientRequest::Put(put),
            Response::Put(Err(PutError::Rejected(MutationError::PreconditionFailed(_)))),
        ) if put.covered_by.is_some() || put.precondition.applies_to_write() => None,
        (
            ClientRequest::Put(put),
            Response::Put(Err(PutError::Rejected(MutationError::ScriptTimeout { .. }))),
        ) if matches!(&put.change, WriteOp::Commands(commands) if matches!(commands[..], [Command::Script(_)])) => {
            None
        }
        // The value was deleted concurrently.
        (ClientRequest::Put(put), Response::Put(Err(PutError::Rejected(MutationError::NotFound))))
            if put.change == WriteOp::Touch =>
        {
            None
        }
        (ClientRequest::Put(put), Response::Put(Err(PutError::Rejected(MutationError::ExpiryInPast))))
            if matches!(put.expiry, Expiry::At(_)) =>
        {
            None
        }
        (ClientRequest::Put(_), Response::Put(result)) => result.as_ref().err().map(PutError::retry_class),
        (ClientRequest::Lock(_), Response::Lock(result)) => result.as_ref().err().map(PutError::retry_class),
        (ClientRequest::SetProperties { .. }, Response::SetProperties(_))
        | (ClientRequest::Unlock(_), Response::Accepted)
        // A query is invalid if its index has been replaced.
        | (ClientRequest::IndexQuery(_), Response::IndexQuery(_))
        | (ClientRequest::Properties(_), Response::Properties(_))
        | (ClientRequest::Status, Response::Status(_))
        | (ClientRequest::Transfers, Response::Transfers(_))
        | (ClientRequest::Plan(_), Response::Plan(_))
        | (ClientRequest::AddJoinedNode { .. } | ClientRequest::SetMetadata(_), Response::Accepted)
        | (ClientRequest::RecoveryStatus | ClientRequest::AcceptDataLoss, Response::RecoveryStatus(_)) => {
            None
        }
        _ => return Some(format!("unexpected response {response:?} to {request:?}")),
    };
    (retry_class == Some(RetryClass::InvalidRequest))
        .then(|| format!("{response:?} rejects the valid request {request:?}"))
}

/// Returns `true` if a put wrote nothing because its command found no key or an unmet condition.
fn is_unwritten(stored: &PutResult) -> bool {
    stored.context.is_empty()
        && matches!(unpack_replies(&stored.replies)[..], [Ok(Reply::Number(0) | Reply::String(None))])
}

fn error_of(response: &Response) -> String {
    match response {
        Response::Put(Err(error)) => error.to_string(),
        Response::Get(Err(error)) => error.to_string(),
        _ => String::new(),
    }
}

/// Classifies a node's response as an attempt result for the simulated client's router. An isolated node may
/// respond quickly but only with errors.
fn outcome(response: &Response, after: u64) -> AttemptResult {
    let retry_class = match response {
        Response::Get(Err(error)) => error.retry_class(),
        Response::Put(Err(error)) => error.retry_class(),
        _ => return AttemptResult::Success(after),
    };
    match retry_class {
        RetryClass::Overloaded => AttemptResult::Overloaded,
        RetryClass::Retryable => AttemptResult::Failed,
        // This planted bug treats an unknown outcome as a request that was never sent.
        RetryClass::Indeterminate if planted!(RetryUnknown) => AttemptResult::NotSent,
        RetryClass::Indeterminate => AttemptResult::Unknown,
        RetryClass::InvalidRequest => AttemptResult::Success(after),
    }
}

/// Randomly gives one in eight simulated writes an expiry, as a TTL or an absolute time, and returns it with
/// the expected expiry time.
///
/// Returns the expiry for the request and the expiry time according to a correct clock. That time may pass
/// before the write completes.
fn expiry(op_kind: OpKind, now: u64, rng: &mut Rng) -> (Expiry, Option<u64>) {
    if op_kind == OpKind::Delete || rng.random_range(0..8) > 0 {
        return (Expiry::BucketDefault, None);
    }
    let millis = rng.random_range(100..MAX_TTL_MS);
    let expires = now + millis * 1_000;
    let expiry = match rng.random_range(0..2) {
        0 => Expiry::After(millis),
        _ => Expiry::At((START_TIME_US + expires) / 1_000),
    };
    (expiry, Some(expires))
}

/// Randomly chooses a timeout in milliseconds. One in 16 is short enough that any fault can exceed it.
fn timeout(rng: &mut Rng) -> u32 {
    if rng.random_range(0..16) == 0 { rng.random_range(1..200) } else { TIMEOUT_MS }
}

/// Randomly chooses whether a simulated request uses the bucket's default sloppy quorum setting or a primary
/// quorum, which last-write-wins buckets always use.
///
/// Last-write-wins buckets always use primary quorums, because the checkers need responses from owners to
/// determine the last write.
fn sloppy(key: &Key, rng: &mut Rng) -> Option<bool> {
    let is_primary = rng.random_range(0..2) == 0 || key.bucket_type() == LWW_TYPE;
    is_primary.then_some(false)
}

fn threshold(rng: &mut Rng) -> Quorum {
    match rng.random_range(0..16) {
        0 | 1 => Quorum::One,
        2 => Quorum::All,
        _ => Quorum::Majority,
    }
}

/// Returns a value that starts with its write ID. Some values are large, and those of the first key always
/// are.
fn body(id: WriteId, key: usize, largest: usize, rng: &mut Rng) -> Vec<u8> {
    let is_long = rng.random_range(0..32) == 0;
    let length = if key == 0 {
        largest
    } else if is_long {
        rng.random_range(8..largest)
    } else {
        8
    };
    let mut body = vec![0; length];
    body[..8].copy_from_slice(&id.to_le_bytes());
    body
}

/// Returns the sorted IDs of the simulated writes that produced an object's sibling values, as read from the
/// start of each value.
pub(crate) fn values<'a>(siblings: impl IntoIterator<Item: Into<VisibleSibling<'a>>>) -> Vec<WriteId> {
    let contents = siblings.into_iter().filter_map(|sibling| sibling.into().content);
    let mut values: Vec<_> = contents.map(value).collect();
    values.sort_unstable();
    values
}

/// Removes the ID 0, which marks a value that no simulated client wrote, from a list of write IDs.
fn valid_writes(mut values: Vec<WriteId>) -> Vec<WriteId> {
    values.retain(|id| *id != 0);
    values
}

fn value(content: &Content) -> WriteId {
    content.body().first_chunk().map_or(0, |bytes| WriteId::from_le_bytes(*bytes))
}

/// Records in the simulation history which write each of an object's dots identifies, and the reverse, to
/// check that both are unique.
pub(crate) fn record_dots<'a>(
    partition: u32,
    siblings: impl IntoIterator<Item: Into<VisibleSibling<'a>>>,
    history: &mut History,
) {
    for sibling in siblings.into_iter().map(Into::into) {
        let dot = sibling.dot.to_string();
        if let Some(content) = sibling.content {
            history.dots_by_write.entry(value(content)).or_default().insert(dot.clone());
        }
        history.dots.entry((partition, dot)).or_default().insert(sibling.write_id);
    }
}
