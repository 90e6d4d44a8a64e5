//! Coordinates put requests, as an owner of the key or, if no owner is reachable, as a fallback.
//!
//! [`Coordinator::on_put`] reads the current value if the write depends on it, applies the mutation
//! ([`gramme_object::Object::apply`]), and stores the result locally and on the other owners.
//! [`Coordinator::on_put_action`] responds after W acknowledgments, and then waits for the remaining replicas.
//! A put's [`Stage`] says which event it waits for, and [`Coordinator::end_put`] is its only exit.
//!
//! # Admission
//!
//! A put that this node cannot coordinate promptly and safely is left to another owner. CRDT commands on a
//! busy key wait for the running put, and are then [combined](combine). [Scripts](script) run outside the state
//! machine.
//!
//! # Layout changes
//!
//! When a partition changes owners while a put is in flight, acknowledgments from the old owners prove
//! nothing about the new ones. The put therefore restarts its quorum with the same dot, under a new request
//! ID so that late replies are ignored. A put that has written nothing yet restarts from the beginning,
//! because even its local storage location may have changed.

mod apply;
mod combine;
mod compaction;
mod layers;
mod queue;
mod response;
mod script;

use std::sync::Arc;

use gramme_api::{BucketDurability, BucketProperties, ClientPut, CommandOrdering, HashedKey, Response};
use gramme_base::{ClusterVersion, Codec, debug_panic, planted};
use gramme_cluster::{ClusterState, QuorumScope, QuorumSpec};
use gramme_object::{
    CrdtOutcome, Freshness, Mutation, MutationError, MutationResult, Object, OutgoingObject, Replies,
    Timestamp, limits,
};
use gramme_quorum::{
    Ack, ActorEpoch, GetError, GetOptions, PutAction, PutError, PutFsm, PutOptions, PutRequirements, Quorum,
    Receipt, ReplicaError,
};
use gramme_ring::{NodeId, PartitionId};
use gramme_shard::{Ineligible, ShardContext, request_header, to_replica_error};
use gramme_step::{
    Carrier, ClientRequestId, DurabilityLevel, FailedRequest, Instant, LoadFailed, MissedWrite, ReplyTo,
    RequestId, ShardEvent, SpaceUse, StepContext, Timer, WriteOptions, WriteWaiter, done_status,
};
use gramme_vclock::{Context, Dot};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{
    self, Durability, Priority, PutOrder, PutOutput, ReplicaStatus, ReplyHeader, Write, WriteReply,
};

pub(crate) use self::apply::CurrentValue;
use self::apply::{Applied, apply_mutation, lacks_memory};
pub(crate) use self::compaction::{CompleteReads, Reader};
use self::layers::Resend;
pub(crate) use self::queue::{PutQueues, WaitingPut};
use self::response::{build_result, send_outcome, should_shorten_context};
pub(crate) use self::script::{Execution, ScriptLocks, execute};
use crate::dedup::{DedupResult, DedupWindow, PutId, PutRequester};
use crate::fallback::{assign_fallback, assign_fallbacks_for_unreachable, max_fallbacks};
use crate::forward::not_coordinator;
use crate::get::GetRequester;
use crate::local_get::{PutReader, Witness};
use crate::lock::{LOCK_LOST, PrivateCopy, drop_ticket};
use crate::route::{Choice, Ranking};
use crate::site::{Extent, KeyQuorum};
use crate::strict::{check_can_propose, is_strict_read};
use crate::table::{Entry, Request};
use crate::{Coordinator, failed_at};

/// The time for which a put stays in the deduplication table after its deadline, in microseconds. A duplicate
/// may arrive late.
const DEDUP_GRACE_US: u64 = 5_000_000;
/// How long a put waits past its quorum to return a shorter causal context, in microseconds.
const SHORT_CONTEXT_TIMEOUT_US: u64 = 100_000;
/// How long a put that overwrites its key waits for a read, before it continues without one, in milliseconds.
const OPTIONAL_READ_TIMEOUT_MS: u32 = 100;

/// An event that advances a put that has written nothing yet.
pub(crate) enum PutEvent {
    /// The quorum read of the current value succeeded or failed.
    ReadCompleted(Result<CurrentValue, GetError>),
    /// The read from every owner succeeded, or failed if there is no result.
    CompleteReadEnded(Option<CurrentValue>),
    /// Loading the put's key from local storage succeeded or failed.
    Loaded(Result<(), LoadFailed>),
    /// The put's scripts have run on a private copy of the key.
    ScriptsFinished(Result<CrdtOutcome, PutError>),
}

/// An in-flight put coordinated by this node.
#[derive(Debug)]
pub(crate) struct PendingPut {
    pub(crate) put_id: PutId,
    pub(crate) hashed_key: HashedKey,
    params: PutParams,
    fsm: PutFsm,
    stage: Stage,
}

impl Request for PendingPut {
    const DEADLINE_TIMER: Option<fn(RequestId) -> Timer> = Some(Timer::Put);
}

/// A put's options, and the parameters that follow from them and from its bucket.
#[derive(Debug)]
struct PutParams {
    options: PutOptions,
    /// The options for the quorum read of the current value that a put depends on.
    read_options: GetOptions,
    properties: BucketProperties,
    quorum: KeyQuorum,
    /// The number of replicas whose acknowledgments were required when the put started.
    w: u8,
    durability: PutDurability,
    /// The result of [`is_provisional`] when the put started.
    is_provisional: bool,
    order: PutOrder,
    timestamp_limit: Option<Timestamp>,
}

/// The stage of a put. Each variant has the put's data, and its progress within the stage.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "the table of puts already boxes each one")]
enum Stage {
    /// Nothing has been written, so the put can fail without effect, or start again on any owner.
    Preparing(Draft, Awaiting),
    /// The new version has been sent to the replicas, so it may take effect whatever the outcome.
    Replicating(PreparedWrite, ResponseState),
}

/// A mutation that has not been applied, and what is known about its key.
#[derive(Debug)]
struct Draft {
    mutation: Mutation,
    /// The key's current value as read from R owners, if the mutation depends on it.
    current: Option<CurrentValue>,
    /// What the put has learned from a read of every owner.
    freshness: Freshness,
    /// The time before which every write had reached an owner when the put asked for that read, in Unix milliseconds.
    delivered_before_ms: u64,
    /// The private copy that an earlier put of the same client has left, if this one continues with it.
    copy: Option<Box<PrivateCopy>>,
}

/// The operation that a put waits for before it can apply its mutation.
#[derive(Debug)]
enum Awaiting {
    /// The quorum read of the current value.
    Read,
    /// The read from every owner.
    CompleteRead,
    /// The load of the key, and the end of other puts' scripts on it. Has the result of the put's own scripts, if
    /// they have run.
    Key(Option<Box<ScriptOutcome>>),
    /// The put's scripts. The local replica `had_versions` of the key when they started.
    Scripts { had_versions: bool },
}

/// The result of a put's scripts, until it is committed.
#[derive(Debug)]
struct ScriptOutcome {
    outcome: CrdtOutcome,
    /// Whether the local replica had any version of the key when the scripts started.
    had_versions: bool,
}

/// The state of the response to a put that has been written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ResponseState {
    AwaitingQuorum,
    /// The quorum was reached with these acknowledgments, but the response [must wait](PreparedWrite::must_wait).
    Delayed(Receipt),
    /// The put has responded, and only waits for the remaining replicas.
    Sent,
}

/// The reason that a put ends.
enum Exit {
    /// The put's commands left the key unchanged.
    Unchanged(Box<PutOutput>),
    /// The put failed before it wrote anything.
    Failed(PutError),
    /// The put has written nothing, and starts again from the beginning. If this node has a `rejection` for it,
    /// it is left to another owner.
    Retry { rejection: Option<PutError> },
    /// The put has responded, and waits for no more replicas.
    Replicated,
}

impl PendingPut {
    /// Returns the write that was sent to the replicas, or `None` if it has not been sent yet.
    const fn write(&self) -> Option<&PreparedWrite> {
        match &self.stage {
            Stage::Preparing(..) => None,
            Stage::Replicating(write, _) => Some(write),
        }
    }

    /// Returns `true` if the put may read from and write to a provisional replica alone.
    pub(crate) const fn is_provisional(&self) -> bool {
        self.params.is_provisional
    }

    /// Returns `true` if the put has sent its write to `node`, and has no reply.
    pub(crate) fn is_waiting_for(&self, node: NodeId) -> bool {
        self.write().is_some() && self.fsm.is_pending(node)
    }

    /// Returns `true` if the put has reached its quorum or failed, and waits for no replica that `is_needed`.
    pub(crate) fn is_replicated(&self, is_needed: impl Fn(NodeId) -> bool) -> bool {
        self.fsm.has_responded()
            && !self.fsm.participants().any(|node| self.fsm.is_pending(node) && is_needed(node))
    }

    /// Assigns fallbacks, possibly including this node, to the positions of unresponsive owners.
    fn assign_initial_fallbacks(&mut self, local: &mut ShardContext<'_>) {
        if !self.params.quorum.is_sloppy {
            return;
        }
        let partition = self.hashed_key.partition;
        let local_id = local.cx.local_id();
        self.fsm.allow_fallbacks(max_fallbacks(local.cluster, partition));
        let own_position = (!local.store.owns(partition))
            .then(|| local.cluster.map.coordinating_position(partition, local_id));
        if let Some(position) = own_position {
            self.fsm.assign_fallback(position, local_id);
        }
        assign_fallbacks_for_unreachable(
            local,
            partition,
            self.params.quorum.site(),
            &mut self.fsm,
            own_position,
        );
    }
}

/// Returns `true` if a put must read the current value before it applies `mutation`.
///
/// The local replica is never enough, because it may have missed writes while this node was down,
/// isolated or merely slower than the other owners.
fn must_read(hashed_key: &HashedKey, mutation: &Mutation, order: &PutOrder) -> bool {
    if order.uses_copy() {
        return order.begins_copy();
    }
    mutation.depends_on_value()
        && !(planted!(CrdtTrustLocalReplica) && mutation.is_additive())
        && !(planted!(CrdtSkipQuorumRead) && hashed_key.key.is_crdt() && !mutation.is_additive())
}

/// A put's new version, kept so it can be resent unchanged to new owners or to a fallback.
#[derive(Debug)]
struct PreparedWrite {
    dot: Dot,
    /// The causal context that the writer supplied with the put.
    writer_context: Context,
    object: OutgoingObject,
    /// The state of the write at each replica that could not complete `object`.
    resends: Vec<Resend>,
    /// The key's state on this node after the put was applied.
    state: Arc<Object>,
    /// The effect of the write on an owner's disk, if a participant was low on space when the write was prepared.
    space_use: Option<SpaceUse>,
    /// Whether the local write has reached the requested durability.
    is_stored: bool,
    replies: Replies,
    /// The earliest possible time of the write given clock skew, as Unix time in milliseconds.
    applied_at_ms: u64,
    /// The monotonic time of the write, from which a replica that misses it is behind.
    written_at: Instant,
}

impl PreparedWrite {
    /// Returns `true` if the put's own version is the only live version of the key.
    fn is_only_version(&self) -> bool {
        self.state.versions().len() == 1
    }

    /// Returns `true` if the put's response must be delayed even though its write quorum was reached.
    fn must_wait(&self, options: &PutOptions, fsm: &PutFsm) -> bool {
        let shortens = should_shorten_context(&self.writer_context, options.return_body);
        match options.return_body || (shortens && self.is_only_version()) {
            true => !self.is_stored,
            false => shortens && !fsm.is_complete() && !planted!(ShortenAtQuorum),
        }
    }
}

/// The durability that the local and remote replicas must reach before they acknowledge a put.
#[derive(Clone, Copy, Debug)]
struct PutDurability {
    own: DurabilityLevel,
    others: DurabilityLevel,
}

impl PutDurability {
    const SYNCED: Self = Self { own: DurabilityLevel::Synced, others: DurabilityLevel::Synced };

    const fn for_node(self, is_own: bool) -> DurabilityLevel {
        if is_own { self.own } else { self.others }
    }

    /// Returns a put's local and remote durability: the bucket's, raised to get `synced` synced acks.
    ///
    /// If `is_eligible` is set, the coordinator's own replica provides the first of them.
    const fn for_bucket(durability: BucketDurability, synced: u8, is_eligible: bool) -> Self {
        let others = synced > if is_eligible { 1 } else { 0 };
        let (own, others) = match durability {
            BucketDurability::Fsync => (true, true),
            BucketDurability::OneOfN => (true, others),
            BucketDurability::Buffered => (synced > 0, others),
        };
        Self { own: level(own), others: level(others) }
    }
}

const fn level(synced: bool) -> DurabilityLevel {
    if synced { DurabilityLevel::Synced } else { DurabilityLevel::Written }
}

impl Coordinator {
    /// Advances a put that has written nothing yet with `event`.
    pub(crate) fn on_put(&mut self, local: &mut ShardContext<'_>, id: RequestId, event: PutEvent) {
        // The put may have timed out or started again.
        let Some(put) = self.puts.get_mut(id) else { return };
        let Stage::Preparing(draft, awaiting) = &mut put.state.stage else {
            return debug_panic!("the put has already been written");
        };
        *awaiting = match (&*awaiting, event) {
            (Awaiting::Read, PutEvent::ReadCompleted(Ok(found))) => {
                draft.current = Some(found);
                Awaiting::Key(None)
            }
            (Awaiting::Read, PutEvent::ReadCompleted(Err(_)))
                if !must_read(&put.state.hashed_key, &draft.mutation, &put.state.params.order) =>
            {
                Awaiting::Key(None)
            }
            (Awaiting::Read, PutEvent::ReadCompleted(Err(error))) => {
                return self.end_put(local, id, Exit::Failed(error.into()));
            }
            (Awaiting::Key(_), PutEvent::Loaded(Ok(()))) => return self.apply_put(local, id),
            (Awaiting::Key(_), PutEvent::Loaded(Err(LoadFailed))) => {
                let exit = match shares_ownership(local, put.hashed_key.partition) {
                    true => Exit::Retry { rejection: Some(PutError::Disk) },
                    false => Exit::Failed(PutError::Disk),
                };
                return self.end_put(local, id, exit);
            }
            (Awaiting::CompleteRead, PutEvent::CompleteReadEnded(found)) => {
                draft.freshness = if found.is_some() { Freshness::Complete } else { Freshness::Partial };
                draft.current = found.or(draft.current.take());
                Awaiting::Key(None)
            }
            (&Awaiting::Scripts { had_versions }, PutEvent::ScriptsFinished(Ok(outcome))) => {
                Awaiting::Key(Some(Box::new(ScriptOutcome { outcome, had_versions })))
            }
            (Awaiting::Scripts { .. }, PutEvent::ScriptsFinished(Err(error))) => {
                return self.end_put(local, id, Exit::Failed(error));
            }
            (awaiting, _) => return debug_panic!("a put that awaits {awaiting:?} received another event"),
        };
        local.store.load_for_request(local.cx, &put.hashed_key, id);
    }

    /// Applies a put's mutation to its loaded key, and replicates the result.
    fn apply_put(&mut self, local: &mut ShardContext<'_>, id: RequestId) {
        let Some(put) = self.puts.get_mut(id) else { return debug_panic!("the put has ended") };
        let deadline = put.deadline();
        let PendingPut { hashed_key, params, stage, .. } = &mut put.state;
        let Stage::Preparing(draft, awaiting) = stage else { return debug_panic!("a put was applied twice") };
        let Awaiting::Key(scripts) = awaiting else { return debug_panic!("the put awaits {awaiting:?}") };
        debug_assert!(
            draft.current.is_some() || !must_read(hashed_key, &draft.mutation, &params.order),
            "the put has not read"
        );
        if self.script_locks.wait_if_locked(&hashed_key.key, id) {
            return;
        }
        if lacks_memory(local, &self.memory, hashed_key, &draft.mutation) {
            return self.end_put(local, id, Exit::Failed(PutError::Overloaded));
        }
        let exit =
            match apply_mutation(local, hashed_key, params, draft, scripts.take(), &self.complete_reads) {
                Ok(Applied::Changed(result, replies)) => {
                    let is_paced = draft.mutation.depends_on_value()
                        && !draft.current.as_ref().is_some_and(CurrentValue::has_small_writes);
                    let bytes = store_and_replicate(local, put, result, replies);
                    // A touch arrives without a value, but now holds the value in memory.
                    put.memory = self.memory.acquire(bytes);
                    if is_paced {
                        self.put_queues.record_write(put.put_id, bytes);
                    }
                    return self.on_put_action(local, id, PutAction::Wait);
                }
                Ok(Applied::NeedsCompleteRead { deferred_for }) => {
                    *awaiting = Awaiting::CompleteRead;
                    return self.read_completely(
                        local,
                        id,
                        deferred_for.map_or(Reader::Put(id), Reader::Actor),
                    );
                }
                Ok(Applied::Deferred { write, had_versions }) => {
                    *awaiting = Awaiting::Scripts { had_versions };
                    let mutation = draft.mutation.clone();
                    match self.script_locks.run_scripts(
                        local,
                        &self.memory,
                        id,
                        hashed_key,
                        mutation,
                        deadline,
                        *write,
                    ) {
                        Ok(()) => return,
                        Err(error) => Exit::Failed(error),
                    }
                }
                Ok(Applied::Unchanged(replies)) => {
                    Exit::Unchanged(Box::new(PutOutput { replies, ..PutOutput::default() }))
                }
                Ok(Applied::Open(copy, output)) => {
                    let (key, order, bytes) =
                        (hashed_key.key.clone(), params.order.clone(), draft.mutation.size());
                    self.keep_copy(&key, &order, *copy, bytes)
                        .map_or_else(Exit::Failed, |()| Exit::Unchanged(output))
                }
                Ok(Applied::Outdated) => Exit::Retry { rejection: None },
                Err(PutError::DiskFull) if shares_ownership(local, hashed_key.partition) => {
                    Exit::Retry { rejection: Some(PutError::DiskFull) }
                }
                Err(error) => Exit::Failed(error),
            };
        self.end_put(local, id, exit);
    }

    /// Performs the next action of a written put's quorum after a reply, failure or timeout.
    fn on_put_action(&mut self, local: &mut ShardContext<'_>, id: RequestId, action: PutAction) {
        let Some(put) = self.puts.get_mut(id) else { return debug_panic!("the put has ended") };
        let PendingPut { put_id, ref params, stage: Stage::Replicating(ref write, ref mut response), .. } =
            put.state
        else {
            return debug_panic!("the put has not been written");
        };
        match action {
            PutAction::Wait | PutAction::Finished => {}
            PutAction::Done(receipt) => {
                debug_assert_eq!(*response, ResponseState::AwaitingQuorum);
                *response = ResponseState::Delayed(receipt);
                if should_shorten_context(&write.writer_context, params.options.return_body) {
                    put.limit_deadline(local.cx, SHORT_CONTEXT_TIMEOUT_US);
                }
            }
            PutAction::Fail(not_met) => {
                debug_assert_eq!(*response, ResponseState::AwaitingQuorum);
                *response = ResponseState::Sent;
                local.cx.stats.puts_failed += 1;
                self.memory.mark_lingering(&mut put.memory);
                self.complete(local.cx, put_id, Err(PutError::Unavailable(not_met)));
            }
        }
        self.respond_put(local.cx, id);
        // Continue after the response, so that every replica position receives the write.
        self.assign_put_fallbacks(local, id);
        if let Some(put) = self.puts.get(id)
            && matches!(put.stage, Stage::Replicating(_, ResponseState::Sent))
            && put.fsm.is_complete()
        {
            self.end_put(local, id, Exit::Replicated);
        }
    }

    /// Removes a put, and notifies the clients and peers that wait for it.
    fn end_put(&mut self, local: &mut ShardContext<'_>, id: RequestId, exit: Exit) {
        let Some(put) = self.puts.remove(local.cx, id) else { return debug_panic!("a put ended twice") };
        let timeout_ms = put.remaining_ms(local.cx);
        let PendingPut { put_id, hashed_key, params, fsm, stage } = put.state;
        match (stage, exit) {
            (Stage::Replicating(write, ResponseState::Sent), Exit::Replicated) => {
                mark_pending_stale(local.cx, &fsm, &write);
                for owner in fsm.missed_owners() {
                    local.cx.missed_writes.push(MissedWrite { owner, hashed_key: hashed_key.clone() });
                }
                for (_, puts) in &mut self.progress_waiters {
                    puts.remove(&put_id);
                }
                self.notify_puts_ended(local.cx);
            }
            (Stage::Preparing(..), Exit::Unchanged(output)) => self.complete(local.cx, put_id, Ok(*output)),
            (Stage::Preparing(..), Exit::Failed(error)) => {
                local.cx.stats.puts_too_many_siblings += u64::from(error.code() == "too-many-siblings");
                self.complete(local.cx, put_id, Err(error));
            }
            (Stage::Preparing(Draft { mutation, .. }, _), Exit::Retry { rejection }) => {
                let options = PutOptions { timeout_ms, ..params.options };
                let PutParams { read_options, order, timestamp_limit, .. } = params;
                let put = peer::Put {
                    key: hashed_key.key,
                    mutation,
                    options,
                    read_options,
                    order,
                    timestamp_limit,
                };
                self.start_again(local, put_id, put, rejection);
            }
            (Stage::Replicating(..), _) | (Stage::Preparing(..), Exit::Replicated) => {
                debug_panic!("a put ended in the wrong stage");
                let local_id = local.cx.local_id();
                self.complete(local.cx, put_id, Err(PutError::OutcomeUnknown(local_id.into())));
            }
        }
    }

    /// Starts a put for a client of this node, forwarding it if this node cannot coordinate it.
    pub fn start_client_put(
        &mut self,
        local: &mut ShardContext<'_>,
        request_id: ClientRequestId,
        put: ClientPut,
    ) {
        let request = local.cx.next_id();
        let put_id = match put.put_id {
            Some((origin, request)) => PutId { origin, boot: 0, request },
            None => PutId { origin: local.cx.local_id().0, boot: local.cx.boot, request },
        };
        let requester = PutRequester::Client(request_id, put.key.clone());
        let restores = put.is_restore;
        let put = match put.verify_contexts(&local.cx.config.signing_keys) {
            Ok(put) => put,
            Err(error) => return local.cx.reply(request_id, Response::Put(Err(error.into()))),
        };
        if put.mutation.commands().len() > limits::MAX_COMMANDS {
            return local.cx.reply(request_id, Response::Put(Err(MutationError::TooManyCommands.into())));
        }
        // A forwarded put is not checked again, because its owner may not have the newest layout yet.
        let required = put.required_version();
        if required > local.cluster.map.layout().cluster_version() && !planted!(FeatureBeforeUpgrade) {
            let is_known = required <= local.cx.config.supported_version;
            let error = if is_known { PutError::NeedsUpgrade(required) } else { PutError::Unsupported };
            // Registered, so that a duplicate that arrives after the upgrade is refused too.
            if self.register_put(local.cx, put_id, &put, requester) {
                self.complete(local.cx, put_id, Err(error));
            }
            return;
        }
        let hashed_key = local.cluster.map.hash_key(put.key.clone());
        if planted!(ForwardDuplicate) && !local.store.owns(hashed_key.partition) {
            let _ = self.register_put(local.cx, put_id, &put, requester);
            return self.start_forward(local, put_id, hashed_key, put, None);
        }
        if !self.register_put(local.cx, put_id, &put, requester) {
            return;
        }
        // Checked after deduplication: the original put may have been stored before the bucket became
        // read-only.
        let is_write = !matches!(put.order, PutOrder::Locked(_, peer::LockedStep::Read { .. }));
        if is_write
            && !restores
            && local.cluster.properties(&put.key).is_some_and(|properties| properties.read_only)
        {
            return self.complete(local.cx, put_id, Err(PutError::ReadOnly));
        }
        // A delete can remove a key that a change of the patterns has left behind.
        if !put.mutation.op.is_delete() && local.cluster.buckets.has_strict_twin(&put.key) {
            return self.complete(local.cx, put_id, Err(PutError::KeyIsStrict));
        }
        let now_ms = local.cluster.clock.now_ms(local.cx.now);
        let patterns = local.cluster.buckets.strict_keys().filter(|_| !put.mutation.op.is_delete());
        if patterns.is_some_and(|patterns| patterns.is_changing(&put.key, now_ms)) {
            let error = PutError::Interrupted(gramme_quorum::Interruption::PatternChange);
            return self.complete(local.cx, put_id, Err(error));
        }
        self.route_put(local, put_id, hashed_key, put);
    }

    /// Coordinates a registered put, or forwards it if another node should.
    pub(crate) fn route_put(
        &mut self,
        local: &mut ShardContext<'_>,
        put_id: PutId,
        hashed_key: HashedKey,
        mut put: peer::Put,
    ) {
        if self.has_lost_lock(local, &put, &[])
            && let Err(error) = drop_ticket(&mut put)
        {
            return self.complete(local.cx, put_id, Err(error));
        }
        if Ranking::new(local, put_id.origin, hashed_key.partition, &put).choose(&[]) != Choice::Local {
            return self.start_forward(local, put_id, hashed_key, put, None);
        }
        match self.check_can_coordinate(local, &hashed_key, &put) {
            Ok(()) => self.start_or_queue_put(local, put_id, hashed_key, put, None),
            Err(error) => self.start_forward(local, put_id, hashed_key, put, Some(&error)),
        }
    }

    /// Registers a put for deduplication. Returns `false` if it is a duplicate, whose sender gets the
    /// original's outcome.
    ///
    /// This runs before a put is coordinated or forwarded, so that duplicates cannot reach two different
    /// owners.
    pub(crate) fn register_put(
        &mut self,
        cx: &mut StepContext,
        put_id: PutId,
        put: &peer::Put,
        requester: PutRequester,
    ) -> bool {
        let expires_at = cx.deadline_after(put.options.timeout_ms) + DEDUP_GRACE_US;
        let window = DedupWindow { now: cx.now.monotonic, expires_at, may_wait: !self.is_overloaded(cx) };
        match self.dedup.check(put_id, put, requester, window) {
            DedupResult::New => return true,
            DedupResult::Reused(requester) => send_outcome(cx, requester, Err(PutError::RequestReused)),
            DedupResult::InFlight => cx.stats.puts_deduplicated += 1,
            // Not `Overloaded`, which would claim that nothing was started. The original put was.
            DedupResult::TooManyWaiters(requester) => {
                let local_id = cx.local_id();
                send_outcome(cx, requester, Err(PutError::OutcomeUnknown(local_id.into())));
            }
            DedupResult::Done(requester, outcome) => {
                cx.stats.puts_deduplicated += 1;
                send_outcome(cx, requester, *outcome);
            }
        }
        false
    }

    /// Checks whether this node can coordinate a put as an owner. An error means that another owner should.
    pub(crate) fn check_can_coordinate(
        &self,
        local: &ShardContext<'_>,
        hashed_key: &HashedKey,
        put: &peer::Put,
    ) -> Result<(), PutError> {
        let ShardContext { cx, store, .. } = local;
        let no_coordinator = |failure| PutError::NoCoordinator(failed_at(cx.local_id(), failure));
        if !store.owns(hashed_key.partition) {
            // The new owners have not waited for the lock, so the put would follow later ones there.
            let is_holder = put.order.ticket().is_some();
            return Err(if is_holder { LOCK_LOST } else { no_coordinator(ReplicaError::NotOwner) });
        }
        if put.order.is_barrier() {
            return Ok(());
        }
        if store.check_eligible(hashed_key.partition) == Err(Ineligible::Recovering) {
            return Err(no_coordinator(ReplicaError::Recovering));
        }
        if hashed_key.key.is_strict() {
            check_can_propose(local, hashed_key.partition).map_err(no_coordinator)?;
        }
        self.check_can_write(local, put)
    }

    /// Checks whether this node's disk, peers and clock allow it to coordinate a put.
    pub(crate) fn check_can_write(&self, local: &ShardContext<'_>, put: &peer::Put) -> Result<(), PutError> {
        let ShardContext { cx, cluster, .. } = local;
        let has_value = !put.mutation.op.is_delete();
        if !cx.has_disk_space_for(SpaceUse::Frees) && !is_strict_read(put) {
            return Err(PutError::DiskFull);
        }
        // If the disk is more than a second behind, reject the put now with `Overloaded`, so that another
        // owner or a retry can serve it.
        if is_disk_behind(local) {
            return Err(PutError::Overloaded);
        }
        // A put that fails for lack of acknowledgments would still be stored, and reach the other owners later.
        if !cluster.may_serve(&put.key) {
            return Err(PutError::NoCoordinator(failed_at(cx.local_id(), ReplicaError::Unverified)));
        }
        let properties = cluster.properties(&put.key);
        let depends_on_clock = properties.is_some_and(|properties| {
            !properties.allow_mult || has_value && put.mutation.expiry.expires_at(properties.ttl, 0).is_some()
        });
        // A node that has not reached any peer since it started cannot check its clock. It relies on that clock
        // only for the puts that can succeed without a peer.
        let has_time = cluster.clock.has_samples()
            || cluster.clock.is_trusted(cx.now)
                && is_provisional(local, &cluster.map.hash_key(put.key.clone()), put);
        if depends_on_clock && (!has_time || cluster.clock.skew(cx.now).is_some()) {
            return Err(PutError::ClockSkew);
        }
        Ok(())
    }

    /// Starts coordinating a put on this node.
    pub(crate) fn start_put(
        &mut self,
        local: &mut ShardContext<'_>,
        put_id: PutId,
        hashed_key: HashedKey,
        request: peer::Put,
        witness: Option<Witness>,
    ) {
        if hashed_key.key.is_strict() {
            return self.start_proposal(local, Some(put_id), hashed_key, request);
        }
        let (properties, quorum, requirements) = match self.check_put(local, &hashed_key, &request) {
            Ok(params) => params,
            Err(error) => return self.complete(local.cx, put_id, Err(error)),
        };
        let copy = match self.copy_for(local, &request) {
            Ok(copy) => copy,
            Err(error) => return self.complete(local.cx, put_id, Err(error)),
        };
        local.cx.stats.puts_coordinated += 1;
        let hashed_key = storage_key(local, hashed_key);
        let is_provisional = is_provisional(local, &hashed_key, &request);
        // A write with an earlier timestamp than the last one of the previous coordinator would be lost.
        let may_lack_writes = local.cx.now.monotonic < self.routes_are_new_until
            && Ranking::new(local, put_id.origin, hashed_key.partition, &request).is_routed
            && copy.is_none()
            && !planted!(BlindAfterHandover);
        let peer::Put { mutation, options, read_options, order, timestamp_limit, .. } = request;
        let is_counted = is_counted(local, hashed_key.partition, &quorum);
        let durability = durability_of(is_counted, &mutation, &options, &properties, requirements.dw);
        let sets = local.cluster.map.write_sets(hashed_key.partition, quorum.spec);
        let fsm = PutFsm::new(&sets, requirements);
        if quorum.may_change() {
            self.site_timer.set(local.cx);
        }
        let deadline = local.cx.deadline_after(options.timeout_ms);
        let memory = self.memory.acquire(mutation.size());
        let params = PutParams {
            options,
            read_options,
            properties,
            quorum,
            w: sets.current.required,
            durability,
            is_provisional,
            order,
            timestamp_limit,
        };
        let is_optional = !mutation.depends_on_value() && may_lack_writes;
        let read = (must_read(&hashed_key, &mutation, &params.order) || is_optional)
            .then(|| options_for_read(local, &params, &mutation));
        let always_writes = is_optional || mutation.is_additive() && !params.order.uses_copy();
        let current = copy.as_deref().map(CurrentValue::of_copy);
        let draft = Draft { mutation, current, freshness: Freshness::Quorum, delivered_before_ms: 0, copy };
        let stage =
            Stage::Preparing(draft, if read.is_some() { Awaiting::Read } else { Awaiting::Key(None) });
        let put = self.puts.insert(
            local.cx,
            deadline,
            memory,
            PendingPut { put_id, hashed_key, params, fsm, stage },
        );
        put.assign_initial_fallbacks(local);
        let (id, key) = (put.id(), put.hashed_key.key.clone());
        match read {
            Some(options)
                if always_writes
                    || local.cluster.map.layout().cluster_version() >= ClusterVersion::SECOND =>
            {
                let reader = PutReader { put: id, needs_durability: !always_writes, witness };
                self.confirm_for_put(local, reader, key, &options);
            }
            Some(options) => self.start_get(local, GetRequester::PendingPut(id), key, &options),
            None => local.store.load_for_request(local.cx, &put.hashed_key, id),
        }
    }

    fn check_put(
        &self,
        local: &mut ShardContext<'_>,
        hashed_key: &HashedKey,
        put: &peer::Put,
    ) -> Result<(BucketProperties, KeyQuorum, PutRequirements), PutError> {
        let Some(properties) = local.cluster.properties(&put.key) else {
            return Err(PutError::UnknownType(put.key.bucket_type().to_owned()));
        };
        if self.is_overloaded_for(local.cx, &put.order) {
            local.cx.stats.requests_overloaded += 1;
            return Err(PutError::Overloaded);
        }
        if properties.test_next && put.mutation.op == gramme_object::WriteOp::Delete {
            return Err(PutError::ReadOnly);
        }
        let (quorum, requirements) = put_quorum(local, hashed_key, put, &properties)?;
        Ok((properties, quorum, requirements))
    }

    /// Handles a replica's reply to a put.
    pub fn on_write_reply(
        &mut self,
        local: &mut ShardContext<'_>,
        from: NodeId,
        id: RequestId,
        mut reply: WriteReply,
    ) {
        let id = if planted!(OldReply) { self.other_put(id, from) } else { id };
        if reply.header.status == ReplicaStatus::MissingLayers
            && self.supply_layers(local, id, from, &reply.missing_layers)
        {
            return;
        }
        // A reply to a finished put can be ignored: the next heartbeat carries the same information.
        let Some(put) = self.puts.get_mut(id) else { return };
        let partition = put.hashed_key.partition;
        let is_own = from == local.cx.local_id();
        // Only a faulty peer replies to a write that was never sent.
        let Stage::Replicating(write, _) = &mut put.stage else { return };
        write.is_stored |= is_own;
        let written_at = write.written_at;
        let has_newer_layout = local.observe_reply(from, partition, &reply.header);
        let counts_unverified =
            is_own && put.is_provisional() && local.serves_provisionally(partition, &put.hashed_key.key);
        if counts_unverified && reply.header.status == ReplicaStatus::Unverified {
            reply.header.status = done_status(put.params.durability.own);
        }
        let status = to_replica_error(reply.header.status);
        // A write applied under a newer layout may have been too late for the transfer to the new owners.
        let is_void = has_newer_layout && matches!(status, None | Some(ReplicaError::StaleEpoch));
        if is_void || !put.fsm.is_pending(from) {
            // The put restarts once this node has the newer layout.
            return;
        }
        let zone = local.cluster.map.zone(from);
        let requested = put.params.durability.for_node(is_own);
        let action = match status {
            None => put.fsm.on_ack(to_ack(from, zone, requested, reply.header)),
            Some(failure) => {
                local.cx.mark_stale_since(from, written_at);
                put.fsm.on_failure(from, failure)
            }
        };
        self.on_put_action(local, id, action);
    }

    /// Simulates a bug for tests by attributing a late reply to a different in-flight put. Used only by the
    /// planted bug `OldReply`.
    fn other_put(&self, id: RequestId, from: NodeId) -> RequestId {
        let is_old = self.puts.get(id).is_none();
        let other = self.puts.iter().find(|put| is_old && put.is_waiting_for(from));
        other.map_or(id, Entry::id)
    }

    /// Sends a put's write to fallbacks in place of the owners that failed.
    fn assign_put_fallbacks(&mut self, local: &mut ShardContext<'_>, id: RequestId) {
        while let Some(put) = self.puts.get_mut(id)
            && let Some(position) = put.fsm.next_unfilled()
        {
            match assign_fallback(
                local,
                put.hashed_key.partition,
                put.params.quorum.site(),
                &mut put.fsm,
                position,
            ) {
                Some(to) => send_write(local.cx, local.cluster, put, to),
                None => {
                    let action = put.fsm.on_no_fallback();
                    return self.on_put_action(local, id, action);
                }
            }
        }
    }

    /// Sends the puts that are waiting for a suspect node to fallbacks as well.
    pub(crate) fn on_put_peer_suspect(&mut self, local: &mut ShardContext<'_>, node: NodeId) {
        for put in self.puts.iter_mut().filter(|put| put.is_waiting_for(node)) {
            let position = put.fsm.position_of(node);
            let to = position.and_then(|position| {
                assign_fallback(
                    local,
                    put.hashed_key.partition,
                    put.params.quorum.site(),
                    &mut put.fsm,
                    position,
                )
            });
            if let Some(to) = to {
                send_write(local.cx, local.cluster, put, to);
            }
        }
    }

    pub(crate) fn on_put_failure(
        &mut self,
        local: &mut ShardContext<'_>,
        id: RequestId,
        node: NodeId,
        failure: ReplicaError,
    ) {
        if let Some(put) = self.puts.get_mut(id)
            && let Some(write) = put.write()
        {
            local.cx.mark_stale_since(node, write.written_at);
            let action = put.fsm.on_failure(node, failure);
            self.on_put_action(local, id, action);
        }
    }

    pub(crate) fn exclude_own_acks(&mut self, local: &mut ShardContext<'_>) {
        let local_id = local.cx.local_id();
        let is_affected = |put: &PendingPut| {
            put.write().is_some() && local.store.check_eligible(put.hashed_key.partition).is_err()
        };
        for id in self.puts.ids_where(is_affected) {
            let Some(put) = self.puts.get_mut(id) else { continue };
            let action = put.fsm.exclude(local_id, ReplicaError::Recovering);
            self.on_put_action(local, id, action);
        }
    }

    /// Responds to a put that has reached its quorum, once the state that the response exposes is durable.
    fn respond_put(&mut self, cx: &mut StepContext, id: RequestId) {
        let linger_us = self.linger_us(cx);
        let Some(put) = self.puts.get_mut(id) else { return debug_panic!("the put has ended") };
        let PendingPut { put_id, hashed_key, params, fsm, stage } = &mut put.state;
        if let Stage::Replicating(write, response) = stage
            && let ResponseState::Delayed(receipt) = *response
            && !write.must_wait(&params.options, fsm)
        {
            let put_id = *put_id;
            let done = build_result(&hashed_key.key, params, fsm, write, receipt);
            *response = ResponseState::Sent;
            self.memory.mark_lingering(&mut put.memory);
            put.limit_deadline(cx, linger_us);
            self.complete(cx, put_id, Ok(done));
        }
    }

    /// Returns the time of the oldest write whose put still waits for a reply from `node`.
    pub fn oldest_pending_write(&self, node: NodeId) -> Option<Instant> {
        let waiting = self.puts.iter().filter(|put| put.is_waiting_for(node));
        waiting.filter_map(|put| put.write().map(|write| write.written_at)).min()
    }

    /// Handles the expiry of a put's deadline.
    pub fn on_put_deadline(&mut self, local: &mut ShardContext<'_>, id: RequestId) {
        let Some(put) = self.puts.get_mut(id) else { return self.on_queued_put_deadline(local.cx, id) };
        let put_id = put.put_id;
        let PendingPut { hashed_key, params, fsm, stage, .. } = &mut put.state;
        let (write, response) = match stage {
            Stage::Replicating(write, response) => (write, response),
            Stage::Preparing(draft, _) => {
                // After `Disk`, the forwarding node would take a routed put to a second coordinator, although this
                // one is merely slow.
                let is_slow = hashed_key.key.is_crdt() || draft.mutation.depends_on_value();
                let error = if is_slow { PutError::Overloaded } else { PutError::Disk };
                return self.end_put(local, id, Exit::Failed(error));
            }
        };
        mark_pending_stale(local.cx, fsm, write);
        // The quorum was reached, but the state that the response would expose did not become durable in
        // time.
        if let ResponseState::Delayed(receipt) = *response {
            *response = ResponseState::Sent;
            let outcome = match params.options.return_body {
                true => Err(PutError::OutcomeUnknown(local.cx.local_id().into())),
                false => Ok(build_result(&hashed_key.key, params, fsm, write, receipt)),
            };
            self.complete(local.cx, put_id, outcome);
        }
        let Some(put) = self.puts.get_mut(id) else { return debug_panic!("the put has ended") };
        let action = put.fsm.on_deadline();
        self.on_put_action(local, id, action);
        debug_assert!(self.puts.get(id).is_none(), "a put has outlived its deadline");
    }

    /// Sends a put's outcome to all waiting requesters and stores it for duplicates.
    pub(crate) fn complete(
        &mut self,
        cx: &mut StepContext,
        put_id: PutId,
        outcome: Result<PutOutput, PutError>,
    ) {
        if let Some(batch) = self.put_queues.end(put_id) {
            return self.complete_batch(cx, put_id, batch, outcome);
        }
        let outcome = self.gates.end_put(put_id, outcome);
        let outcome = self.end_repetition(put_id, outcome);
        let mut requesters = self.dedup.complete(put_id, &outcome);
        let last = requesters.pop();
        for requester in requesters {
            send_outcome(cx, requester, outcome.clone());
        }
        if let Some(requester) = last {
            send_outcome(cx, requester, outcome);
        }
    }

    /// Answers a peer's replication progress request once the puts now replicating have finished.
    ///
    /// The reply waits for the writes that some owners have not acknowledged yet. This node may have their
    /// only replica, and the owners that missed them are known only when the puts finish.
    pub fn on_get_progress(&mut self, cx: &mut StepContext, reply_to: ReplyTo) {
        let pending = self.puts.iter().filter(|put| put.write().is_some() && !put.fsm.is_complete());
        let pending = pending.map(|put| put.put_id).collect();
        self.progress_waiters.retain(|(other, _)| other.node != reply_to.node);
        self.progress_waiters.push((reply_to, pending));
        self.notify_puts_ended(cx);
    }

    /// Stops delaying the reply to a peer's progress request, and returns the replicas for which it was waiting.
    pub fn cancel_progress_wait(&mut self, peer: NodeId) -> Vec<NodeId> {
        let mut awaited = Vec::new();
        for (_, put_ids) in self.progress_waiters.extract_if(.., |(reply_to, _)| reply_to.node == peer) {
            for put in self.puts.iter().filter(|put| put_ids.contains(&put.put_id)) {
                awaited.extend(put.fsm.participants().filter(|node| put.fsm.is_pending(*node)));
            }
        }
        awaited
    }

    fn notify_puts_ended(&mut self, cx: &mut StepContext) {
        let ended = self.progress_waiters.extract_if(.., |(_, puts)| puts.is_empty());
        for (reply_to, _) in ended {
            cx.notify_global(ShardEvent::PutsEnded(reply_to.node, reply_to.id));
        }
    }

    /// Restarts the puts whose partitions changed owners.
    pub(crate) fn on_put_layout(&mut self, local: &mut ShardContext<'_>, changed: &[PartitionId]) {
        let is_changed = |put: &PendingPut| changed.binary_search(&put.hashed_key.partition).is_ok();
        for id in self.puts.ids_where(is_changed) {
            let Some(put) = self.puts.get(id) else { continue };
            match put.stage {
                Stage::Preparing(..) => self.end_put(local, id, Exit::Retry { rejection: None }),
                Stage::Replicating(_, ResponseState::Sent) => self.end_put(local, id, Exit::Replicated),
                Stage::Replicating(..) => self.restart_put(local, id),
            }
        }
    }

    /// Restarts the quorums of the puts for which the owners that count at a site have changed.
    pub(crate) fn check_sites_of_puts(&mut self, local: &mut ShardContext<'_>) {
        for id in self.puts.ids_where(|put| put.params.quorum.may_change() && !put.fsm.has_responded()) {
            let Some(Entry { state: put, .. }) = self.puts.get_mut(id) else { continue };
            self.site_timer.set(local.cx);
            let (failures, is_stalled) = (put.fsm.failed_owners(), put.fsm.is_stalled());
            if put.params.quorum.must_restart(local, &put.hashed_key, failures, is_stalled) {
                match put.stage {
                    Stage::Preparing(..) => reset_quorum(local, put),
                    Stage::Replicating(..) => self.restart_put(local, id),
                }
            }
        }
    }

    /// Leaves the puts that are still reading to their keys' new coordinators, which wait for them.
    pub(crate) fn hand_over_reading_puts(&mut self, local: &mut ShardContext<'_>) {
        let is_reading = |put: &PendingPut| {
            matches!(
                put.stage,
                Stage::Preparing(_, Awaiting::Read | Awaiting::CompleteRead | Awaiting::Key(None))
            ) && !self.put_queues.is_ordered(&put.hashed_key.key)
        };
        for id in self.puts.ids_where(|put| is_reading(put) && self.draining.contains(&Some(put.put_id))) {
            let rejection = Some(not_coordinator(local.cx.local_id()));
            self.end_put(local, id, Exit::Retry { rejection });
        }
    }

    /// Starts a put that was admitted earlier, or leaves it to another owner if this node has a `rejection`
    /// for it or can no longer coordinate it.
    pub(crate) fn start_again(
        &mut self,
        local: &mut ShardContext<'_>,
        put_id: PutId,
        put: peer::Put,
        rejection: Option<PutError>,
    ) {
        // `check_can_coordinate` does not detect this overload, so the put would start again without a pause.
        if rejection == Some(PutError::Overloaded) {
            return self.complete(local.cx, put_id, Err(PutError::Overloaded));
        }
        let hashed_key = local.cluster.map.hash_key(put.key.clone());
        match rejection.map_or_else(|| self.check_can_coordinate(local, &hashed_key, &put), Err) {
            Ok(()) => self.start_put(local, put_id, hashed_key, put, None),
            // Let the forwarding node try another owner. If this node forwarded the put, it could loop back
            // to that node, which is waiting for it.
            Err(error) if self.dedup.is_forwarded(put_id) || self.put_queues.is_combined(put_id) => {
                self.complete(local.cx, put_id, Err(error));
            }
            // A holder may have released its key already, and its put must not follow later ones.
            Err(PutError::Overloaded) if put.order.ticket().is_some() => {
                self.complete(local.cx, put_id, Err(PutError::Overloaded));
            }
            Err(error) => {
                if let Some(running) = self.put_queues.end(put_id) {
                    self.advance_queue(local.cx, running.key, 0);
                }
                self.start_forward(local, put_id, hashed_key, put, Some(&error));
            }
        }
    }

    /// Restarts the quorum of a written put that has not responded.
    fn restart_put(&mut self, local: &mut ShardContext<'_>, old: RequestId) {
        let Some(put) = self.puts.renumber(local.cx, old) else { return debug_panic!("the put has ended") };
        local.cx.stats.puts_restarted += 1;
        let id = put.id();
        let needs_quorum = matches!(put.stage, Stage::Replicating(_, ResponseState::AwaitingQuorum));
        debug_assert_ne!(needs_quorum, put.fsm.has_responded());
        if needs_quorum {
            reset_quorum(local, put);
        }
        let Stage::Replicating(write, _) = &mut put.state.stage else {
            return debug_panic!("the put has not been written");
        };
        write.resends.clear();
        // If the quorum was reached, only the local write was pending. Do not wait for it either if this node
        // is no longer a participant.
        write.is_stored = !(needs_quorum && put.state.fsm.is_pending(local.cx.local_id()));
        if needs_quorum {
            for to in put.fsm.participants() {
                send_write(local.cx, local.cluster, put, to);
            }
        }
        self.respond_put(local.cx, id);
        self.assign_put_fallbacks(local, id);
    }
}

/// Returns `true` if the disk cannot take another put now.
fn is_disk_behind(local: &ShardContext<'_>) -> bool {
    local.cx.is_disk_lagging() || local.store.is_full(local.cx, Priority::Foreground)
}

/// Returns the key under which this node stores a put that it coordinates. A fallback stores it as a hint for one owner.
fn storage_key(local: &ShardContext<'_>, hashed_key: HashedKey) -> HashedKey {
    if local.store.owns(hashed_key.partition) {
        return hashed_key;
    }
    let position = local.cluster.map.coordinating_position(hashed_key.partition, local.cx.local_id());
    local.cluster.map.hint_key(&hashed_key, position).unwrap_or(hashed_key)
}

/// Validates the quorums of a put, and chooses the owners to which they refer.
fn put_quorum(
    local: &ShardContext<'_>,
    hashed_key: &HashedKey,
    put: &peer::Put,
    properties: &BucketProperties,
) -> Result<(KeyQuorum, PutRequirements), PutError> {
    let map = &local.cluster.map;
    let options = &put.options;
    let replicas = map.replication_factor();
    options.w.resolve_positive(replicas, properties.w)?;
    options.pw.resolve(replicas, properties.pw)?;
    let zones =
        if options.zones > 0 { options.zones } else { u8::try_from(properties.zones).unwrap_or(u8::MAX) };
    map.check_zones(zones)?;
    let spec = QuorumSpec::new(options.w.or(properties.w), QuorumScope::Cluster)
        .with_primaries(options.pw.or(properties.pw))
        .with_zones(zones);
    let dw = options.dw.or(Quorum::Count(0));
    let extent = Extent::of_write(local, properties.coordinator, spec, dw);
    let quorum = KeyQuorum::new(local, hashed_key, spec, options.sloppy.unwrap_or(properties.sloppy), extent);
    let counted = if extent == Extent::Site { map.local_replicas(local.cx.local_id()) } else { replicas };
    let synced = dw.resolve(counted, Quorum::Count(0))?;
    let requirements = PutRequirements {
        pw: map.write_primaries(hashed_key.partition, quorum.spec),
        dw: synced.max(u8::from(properties.durability == BucketDurability::OneOfN)),
        // A reader that cannot reach the coordinator uses the other owners.
        prefers_owners: put.key.is_crdt() && properties.ordering == CommandOrdering::Serial,
    };
    Ok((quorum, requirements))
}

/// Returns `true` if the local replica counts toward `quorum` in every owner set. During a transfer, it may be in only one.
fn is_counted(local: &ShardContext<'_>, partition: PartitionId, quorum: &KeyQuorum) -> bool {
    let local_id = local.cx.local_id();
    local.store.check_eligible(partition).is_ok()
        && local.cluster.map.is_in_all_sets(partition, local_id)
        && !quorum.is_foreign(local.cluster)
        && !(quorum.may_change() && local.cluster.link(local_id).is_slow())
}

/// Returns which replicas sync a put that needs `dw` synced replicas. The coordinator provides one if it `is_counted`.
fn durability_of(
    is_counted: bool,
    mutation: &Mutation,
    options: &PutOptions,
    properties: &BucketProperties,
    dw: u8,
) -> PutDurability {
    // This applies to about every sixteenth put in a chain. Syncing allows a short context regardless of the bucket's durability.
    let shortens =
        mutation.context.as_ref().is_some_and(|read| should_shorten_context(read, options.return_body));
    if shortens || options.test_next {
        return PutDurability::SYNCED;
    }
    PutDurability::for_bucket(properties.durability, dw, is_counted)
}

/// Returns `true` if the local replica is provisional, and `put` needs no other acknowledgment.
fn is_provisional(local: &ShardContext<'_>, hashed_key: &HashedKey, put: &peer::Put) -> bool {
    if !local.serves_provisionally(hashed_key.partition, &put.key) || put.key.is_strict() {
        return false;
    }
    let Some(properties) = local.cluster.properties(&put.key) else { return false };
    let Ok((quorum, PutRequirements { pw, dw, .. })) = put_quorum(local, hashed_key, put, &properties) else {
        return false;
    };
    let sets = local.cluster.map.write_sets(hashed_key.partition, quorum.spec);
    let pending = sets.pending.map_or(0, |set| set.required);
    // A site of two may not have decided yet whether it excuses its other owner.
    let may_excuse = quorum.site().is_some()
        && !quorum.is_foreign(local.cluster)
        && matches!(put.options.w.or(properties.w), Quorum::Default | Quorum::Majority)
        && local.cluster.map.local_replicas(local.cx.local_id()) == 2;
    pw.into_iter().chain([dw, sets.zones.required]).all(|required| required <= 1)
        && (may_excuse || sets.current.required.max(pending) <= 1)
}

/// Returns the options for the quorum read of the value that a put depends on.
fn options_for_read(local: &ShardContext<'_>, params: &PutParams, mutation: &Mutation) -> GetOptions {
    let mut options = GetOptions { timeout_ms: params.options.timeout_ms, ..params.read_options.clone() };
    // Reading must not make a write that can merge with unobserved ones less available than W requires.
    let is_optional = !mutation.depends_on_value() && !params.order.uses_copy();
    if is_optional {
        options.timeout_ms = OPTIONAL_READ_TIMEOUT_MS.min(options.timeout_ms / 4);
        options.session.clear();
    }
    if is_optional || mutation.is_additive() && !params.order.uses_copy() {
        let map = &local.cluster.map;
        let count = |quorum: Quorum| match quorum {
            Quorum::Majority => quorum.resolve(map.local_replicas(local.cx.local_id()), quorum),
            _ => quorum.resolve(map.replication_factor(), Quorum::Majority),
        };
        let smaller = |read: Quorum, write: Quorum| match (count(read), count(write)) {
            (Ok(reads), Ok(writes)) if writes < reads => write,
            _ => read,
        };
        let bucket = &params.properties;
        options.r = smaller(options.r.or(bucket.r), params.options.w.or(bucket.w));
        options.pr = smaller(options.pr.or(bucket.pr), params.options.pw.or(bucket.pw));
        options.sloppy = options.sloppy.or(params.options.sloppy);
    }
    options
}

/// Marks the replicas that have not responded as possibly missing the write.
fn mark_pending_stale(cx: &mut StepContext, fsm: &PutFsm, write: &PreparedWrite) {
    for node in fsm.participants().filter(|node| fsm.is_pending(*node)) {
        cx.mark_stale_since(node, write.written_at);
    }
}

/// Returns `true` if both this node and another node own the partition.
fn shares_ownership(local: &ShardContext<'_>, partition: PartitionId) -> bool {
    local.store.owns(partition)
        && local.cluster.map.layout().other_owners(partition, local.cx.local_id()).next().is_some()
}

/// Stores a key's new state locally and sends it to the other replicas. Returns its size in bytes, without the
/// layers that it keeps.
fn store_and_replicate(
    local: &mut ShardContext<'_>,
    put: &mut Entry<PendingPut>,
    result: MutationResult,
    replies: Replies,
) -> usize {
    let ShardContext { cx, cluster, store } = local;
    let partition = put.hashed_key.partition;
    let state = Arc::new(result.state);
    let partial = match result.delta {
        Some(delta) => Some(OutgoingObject::whole(&delta)),
        None => {
            OutgoingObject::without_layers(&state, cx.limits.small_layer_bytes(), |dot| dot != result.dot)
        }
    };
    let is_whole = partial.is_none();
    let sent = partial.unwrap_or_else(|| OutgoingObject::whole(&state));
    let encoded = if is_whole { sent.to_message().into_encoded() } else { None };
    let id = put.id();
    let dot = result.dot;
    let bytes = sent.size();
    let may_edit = bytes >= cx.limits.patch_base_bytes
        && cluster.map.layout().cluster_version() >= ClusterVersion::SECOND;
    let edit = encoded.as_ref().filter(|_| may_edit).and_then(|encoded| {
        OutgoingObject::edit(&store.cached(&put.hashed_key)?.object, &state, encoded, cx.limits.edit_percent)
    });
    let has_low_disk = put.fsm.participants().any(|node| cluster.link(node).is_low_on_space());
    let old = has_low_disk.then(|| store.cached(&put.hashed_key)).flatten();
    let write = PreparedWrite {
        dot,
        writer_context: result.context,
        object: edit.unwrap_or(sent),
        resends: Vec::new(),
        state: Arc::clone(&state),
        space_use: old.map(|old| SpaceUse::of(&old.object, &state)),
        replies,
        is_stored: false,
        written_at: cx.now.monotonic,
        applied_at_ms: cluster.clock.time(cx.now).earliest,
    };
    put.stage = Stage::Replicating(write, ResponseState::AwaitingQuorum);
    let local_id = cx.local_id();
    for to in put.fsm.participants().filter(|&to| to != local_id) {
        send_write(cx, cluster, put, to);
    }
    let position = put.fsm.position_of(local_id).unwrap_or_default();
    let writer =
        WriteWaiter::Peer { reply_to: ReplyTo { node: local_id, id }, partition, position, dot: Some(dot) };
    let write_options =
        WriteOptions { writer, level: put.params.durability.own, priority: Priority::Foreground };
    store.stage_put(cx, &put.hashed_key, state, encoded, write_options);
    bytes
}

fn send_write(cx: &mut StepContext, cluster: &ClusterState, put: &Entry<PendingPut>, to: NodeId) {
    let Some(prepared) = put.write() else { return debug_panic!("the put has not been written") };
    if prepared.space_use.is_some_and(|space_use| !space_use.is_accepted(cluster.link(to).disk_pressure())) {
        return cx.failed_requests.push_back(FailedRequest {
            to,
            id: put.id(),
            error: ReplicaError::DiskFull,
        });
    }
    let durability = match put.params.durability.for_node(to == cx.local_id()) {
        DurabilityLevel::Synced => Durability::Synced,
        DurabilityLevel::Written => Durability::Buffered,
    };
    let ttl = put.remaining_us(cx);
    let header = request_header(cluster, put.hashed_key.partition);
    let position = put.fsm.position_of(to).unwrap_or_default();
    let key = put.hashed_key.key.clone();
    let outgoing = prepared.object_for(to);
    let object = outgoing.to_message();
    // A smaller write overtakes nothing, and has arrived before any background message that follows it.
    if object.len() > cx.limits.small_layer_bytes() {
        let versions = prepared.dots_for(to).map(|dot| (put.hashed_key.hash, dot));
        cx.record_in_transit(to, put.id(), Carrier::Write, versions);
    }
    let write =
        Write { header, key, position, durability, dot: prepared.dot, object, edited: outgoing.edited() };
    cx.send(to, put.id(), ttl, PeerMessage::Write(write));
}

fn to_ack(from: NodeId, zone: u16, requested: DurabilityLevel, header: ReplyHeader) -> Ack {
    // A version that was already seen and superseded is treated as having the requested durability.
    let synced = match header.status {
        ReplicaStatus::Superseded => requested == DurabilityLevel::Synced,
        status => status == ReplicaStatus::DoneSynced,
    };
    let actor_epoch: ActorEpoch = header.actor_epoch;
    Ack { node: from, zone, synced, actor_epoch, known_epochs: header.known_epochs }
}

/// Restarts a put's quorum with the current owners, discarding earlier acknowledgments.
fn reset_quorum(local: &mut ShardContext<'_>, put: &mut PendingPut) {
    let map = &local.cluster.map;
    let partition = put.hashed_key.partition;
    put.params.quorum.choose(local, &put.hashed_key);
    let spec = put.params.quorum.spec;
    put.fsm.restart(&map.write_sets(partition, spec), map.write_primaries(partition, spec));
    if put.params.durability.own == DurabilityLevel::Synced
        && !is_counted(local, partition, &put.params.quorum)
    {
        put.params.durability = PutDurability::SYNCED;
    }
    put.assign_initial_fallbacks(local);
}
