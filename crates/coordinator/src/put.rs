//! Coordinates put requests, as an owner of the key or, if no owner is reachable, as a fallback.
//!
//! [`Coordinator::on_put`] drives a put from start to finish. It reads the current value if the write depends
//! on it, applies the mutation ([`gramme_object::Object::apply`]), stores the result locally and on the other
//! owners, responds after W acknowledgments, and then waits for the remaining replicas.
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
mod bases;
mod combine;
mod response;
mod script;

use std::sync::Arc;

use bytes::Bytes;
use gramme_api::{BucketDurability, BucketProperties, ClientPut, HashedKey, Response};
use gramme_base::{Codec, planted};
use gramme_cluster::{ClusterState, PartitionMap, QuorumSpec};
use gramme_object::{
    CommandOutcome, CrdtOutcome, Freshness, Mutation, MutationError, MutationResult, Object, Replies, limits,
};
use gramme_quorum::{
    Ack, ActorEpoch, GetError, GetOptions, PutAction, PutError, PutFsm, PutOptions, PutRequirements, Quorum,
    Receipt, ReplicaError, ReplicaPosition,
};
use gramme_ring::{NodeId, PartitionId};
use gramme_shard::{Ineligible, ShardContext, request_header, to_replica_error};
use gramme_step::{
    CachedObject, ClientRequestId, DurabilityLevel, Instant, LoadFailed, ReplyTo, RequestId, ShardEvent,
    SpaceUse, StepContext, Timer, WriteOptions, WriteWaiter,
};
use gramme_vclock::{Context, Dot};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{
    self, Durability, ForwardResult, Priority, ReplicaStatus, ReplyHeader, Write, WriteReply,
};

pub use self::apply::CurrentValue;
use self::apply::{Applied, apply_mutation, can_read_completely, is_amplified};
use self::bases::BaseTransfer;
pub(crate) use self::combine::PutQueues;
use self::response::{build_result, send_outcome, should_shorten_context};
pub(crate) use self::script::ScriptLocks;
use crate::dedup::{DedupResult, DedupWindow, PutId, PutRequester};
use crate::fallback::{assign_fallback, assign_fallbacks_for_unreachable, max_fallbacks};
use crate::get::GetRequester;
use crate::memory::MemoryPermit;
use crate::route::prefers_other_owner;
use crate::strict::{check_can_propose, is_strict_read};
use crate::{Coordinator, LINGER_US, failed_at};

/// The time for which a put stays in the deduplication table after its deadline, in microseconds. A duplicate
/// may arrive late.
const DEDUP_GRACE_US: u64 = 5_000_000;
/// How long a put waits past its quorum to return a shorter causal context, in microseconds.
const SHORT_CONTEXT_TIMEOUT_US: u64 = 100_000;
/// How long an awaited disk sync may lag before new puts are rejected, in microseconds.
const MAX_DISK_LAG_US: u64 = 1_000_000;
/// How long an awaited disk sync may lag before routed puts go to the next owner, in microseconds.
const STALLED_DISK_US: u64 = 5_000_000;
/// How long a put waits for a read from every owner before it continues without it, in milliseconds.
const COMPLETE_READ_TIMEOUT_MS: u32 = 500;

/// An event that advances a put's state machine.
pub enum PutEvent {
    /// The put has started.
    Started,
    /// The quorum read of the current value succeeded or failed.
    ReadCompleted(Result<CurrentValue, GetError>),
    /// The read from every owner succeeded, or failed if there is no result.
    CompleteReadEnded(Option<CurrentValue>),
    /// Loading the put's key from local storage succeeded or failed.
    Loaded(Result<(), LoadFailed>),
    /// The put's scripts have run on a private copy of the key.
    ScriptsFinished(Result<CrdtOutcome, PutError>),
    /// A replica acknowledged or failed the put's write, which resulted in this quorum action.
    ReplicaResponded(PutAction),
}

/// An in-flight put coordinated by this node.
#[derive(Debug)]
pub(crate) struct PendingPut {
    put_id: PutId,
    pub(crate) hashed_key: HashedKey,
    /// The change that the put requests to the key, until it is applied.
    mutation: Option<Mutation>,
    /// The key's current value as read from R owners, if the put's mutation depends on it.
    current: Option<CurrentValue>,
    /// What the put has learned from a read of every owner.
    freshness: Freshness,
    /// The result of the put's scripts, until it is committed.
    script_outcome: Option<Box<CrdtOutcome>>,
    /// Whether the local replica had any version of the key when the put's scripts started.
    had_versions: bool,
    properties: BucketProperties,
    /// Whether the put uses a sloppy quorum, in which fallback nodes may replace unreachable owners.
    sloppy: bool,
    quorum: QuorumSpec,
    options: PutOptions,
    /// The options for the quorum read of the current value that a put depends on.
    read_options: GetOptions,
    pub(crate) fsm: PutFsm,
    durability: PutDurability,
    deadline: Instant,
    /// The earliest possible time of the write given clock skew, as Unix time in milliseconds.
    applied_at_ms: u64,
    /// The write that was sent to the replicas, or `None` if it has not been sent yet.
    pub(crate) write: Option<PreparedWrite>,
    /// The replica acknowledgments that were known when the put reached its quorum. Cleared once the response
    /// is sent.
    receipt: Option<Receipt>,
    memory: MemoryPermit,
}

impl PendingPut {
    /// Marks the replicas that have not responded as possibly missing the write.
    fn mark_pending_stale(&self, cx: &mut StepContext) {
        let unresponsive = self.fsm.participants().filter(|node| self.fsm.is_pending(*node));
        unresponsive.for_each(|node| cx.mark_stale(node));
    }

    /// Assigns fallbacks, possibly including this node, to the positions of unresponsive owners.
    fn assign_initial_fallbacks(&mut self, local: &mut ShardContext<'_>) {
        if !self.sloppy {
            return;
        }
        let (partition, local_id) = (self.hashed_key.partition, local.cx.local_id());
        self.fsm.allow_fallbacks(max_fallbacks(local.cluster, partition));
        let own_position = (!local.store.owns(partition)).then(ReplicaPosition::default);
        if let Some(position) = own_position {
            self.fsm.assign_fallback(position, local_id);
        }
        assign_fallbacks_for_unreachable(local, partition, &mut self.fsm, own_position);
    }

    /// Returns `true` if the put must read the current value before it is applied.
    ///
    /// The local replica is never enough, because it may have missed writes while this node was down,
    /// isolated or merely slower than the other owners.
    fn must_read(&self) -> bool {
        self.mutation.as_ref().is_some_and(|mutation| {
            mutation.depends_on_value()
                && !(planted!(CrdtTrustLocalReplica) && mutation.is_additive())
                && !(planted!(CrdtSkipQuorumRead) && self.hashed_key.key.is_crdt() && !mutation.is_additive())
        })
    }

    /// Returns `true` if the put's own version is the only live version of the key.
    fn is_only_version(&self) -> bool {
        self.write.as_ref().is_some_and(|prepared| prepared.state.versions().len() == 1)
    }

    fn should_shorten_context(&self) -> bool {
        self.write.as_ref().is_some_and(|prepared| {
            should_shorten_context(&prepared.writer_context, self.options.return_body)
        })
    }

    /// Returns `true` if the put's response must be delayed even though its write quorum was reached.
    fn must_wait(&self) -> bool {
        let is_stored = self.write.as_ref().is_some_and(|prepared| prepared.is_stored);
        match self.options.return_body || self.should_shorten_context() && self.is_only_version() {
            true => !is_stored,
            false => self.should_shorten_context() && !self.fsm.is_complete() && !planted!(ShortenAtQuorum),
        }
    }
}

/// A put's new version, kept so it can be resent unchanged to new owners or to a fallback.
#[derive(Debug)]
pub(crate) struct PreparedWrite {
    dot: Dot,
    /// The causal context that the writer supplied with the put.
    writer_context: Context,
    object: Bytes,
    /// Whether `object` has a patch, and leaves out its bases.
    is_partial: bool,
    /// The replicas that have rejected `object` because they lack a base.
    missing_base: Vec<(NodeId, BaseTransfer)>,
    /// The key's state on this node after the put was applied.
    state: Arc<Object>,
    /// Whether the local write has reached the requested durability.
    is_stored: bool,
    replies: Replies,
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
    /// Advances a put's state machine with `event`.
    pub fn on_put(&mut self, local: &mut ShardContext<'_>, id: RequestId, event: PutEvent) {
        // The put may already have been abandoned.
        let Some(put) = self.puts.get_mut(&id) else { return };
        let action = match event {
            PutEvent::Started if put.must_read() => {
                return self.read_for_put(local, id);
            }
            PutEvent::ReadCompleted(Err(error)) => return self.abandon_put(local.cx, id, error.into()),
            PutEvent::Started => return local.store.load_for_put(local.cx, &put.hashed_key, id),
            PutEvent::ReadCompleted(Ok(found)) => {
                put.current = Some(found);
                return local.store.load_for_put(local.cx, &put.hashed_key, id);
            }
            PutEvent::CompleteReadEnded(found) => {
                // `apply_mutation` determines whether the owners are unanimous.
                put.freshness = found
                    .as_ref()
                    .map_or(Freshness::Partial, |_| Freshness::Complete { is_unanimous: false });
                put.current = found.or(put.current.take());
                return local.store.load_for_put(local.cx, &put.hashed_key, id);
            }
            PutEvent::Loaded(Err(LoadFailed)) => return self.abandon_put(local.cx, id, PutError::Disk),
            PutEvent::ScriptsFinished(Err(error)) => return self.abandon_put(local.cx, id, error),
            PutEvent::ScriptsFinished(Ok(outcome)) => {
                put.script_outcome = Some(Box::new(outcome));
                return local.store.load_for_put(local.cx, &put.hashed_key, id);
            }
            PutEvent::Loaded(Ok(())) if self.script_locks.wait_if_locked(&put.hashed_key.key, id) => return,
            PutEvent::Loaded(Ok(()))
                if self.memory.is_full(local.cx.limits.in_flight_bytes / 8) && is_amplified(local, put) =>
            {
                return self.abandon_put(local.cx, id, PutError::Overloaded);
            }
            PutEvent::Loaded(Ok(())) => match apply_mutation(local, put) {
                Ok(Applied::NeedsInterpreter(write)) => {
                    let Some(mutation) = put.mutation.clone() else { return };
                    let started = self.script_locks.run_scripts(
                        local,
                        id,
                        &put.hashed_key,
                        mutation,
                        put.deadline,
                        *write,
                    );
                    if let Err(error) = started {
                        self.abandon_put(local.cx, id, error);
                    }
                    return;
                }
                Ok(Applied::Outdated) => return self.retry_from_start(local, id, None),
                Ok(Applied::Done(CommandOutcome::WantsCompleteRead)) => {
                    return self.read_completely(local, id);
                }
                Ok(Applied::Done(CommandOutcome::Unchanged(replies))) => {
                    return self.complete_unwritten(
                        local.cx,
                        id,
                        Ok(ForwardResult { replies, ..ForwardResult::default() }),
                    );
                }
                Ok(Applied::Done(CommandOutcome::Changed(result, replies))) => {
                    store_and_replicate(local, id, put, result, replies);
                    // A touch arrives without a value, but now holds the value in memory.
                    let bytes = put.write.as_ref().map_or(0, |prepared| prepared.object.len());
                    put.memory = self.memory.acquire(bytes);
                    self.put_queues.record_write(put.put_id, bytes);
                    PutAction::Wait
                }
                Err(PutError::DiskFull) if shares_ownership(local, put.hashed_key.partition) => {
                    return self.retry_from_start(local, id, Some(PutError::DiskFull));
                }
                Err(error) => return self.abandon_put(local.cx, id, error),
            },
            PutEvent::ReplicaResponded(action) => action,
        };
        match action {
            PutAction::Wait | PutAction::Finished => {}
            PutAction::Done(receipt) => {
                put.receipt = Some(receipt);
                if put.should_shorten_context() {
                    reschedule(local.cx, id, put, SHORT_CONTEXT_TIMEOUT_US);
                }
            }
            PutAction::Fail(not_met) => {
                local.cx.stats.puts_failed += 1;
                put.memory.release();
                let put_id = put.put_id;
                self.complete(local.cx, put_id, Err(PutError::Unavailable(not_met)));
            }
        }
        self.respond_put(local.cx, id);
        // Continue after the response, so that every replica position receives the write.
        self.assign_put_fallbacks(local, id);
        if self.puts.get(&id).is_some_and(|put| put.fsm.is_complete() && put.receipt.is_none()) {
            self.finish_put(local.cx, id);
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
        let (requester, restores) = (PutRequester::Client(request_id, put.key.clone()), put.is_restore);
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
        if !restores && local.cluster.properties(&put.key).is_some_and(|properties| properties.read_only) {
            return self.complete(local.cx, put_id, Err(PutError::ReadOnly));
        }
        self.route_put(local, put_id, hashed_key, put);
    }

    /// Coordinates a registered put, or forwards it if another node should.
    pub(crate) fn route_put(
        &mut self,
        local: &mut ShardContext<'_>,
        put_id: PutId,
        hashed_key: HashedKey,
        put: peer::Put,
    ) {
        if prefers_other_owner(local, hashed_key.partition, &put) {
            return self.start_forward(local, put_id, hashed_key, put, None);
        }
        match self.check_can_coordinate(local, &hashed_key, &put) {
            Ok(()) => self.start_or_queue_put(local, put_id, hashed_key, put),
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
                send_outcome(cx, requester, Err(PutError::OutcomeUnknown(local_id)));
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
            return Err(no_coordinator(ReplicaError::NotOwner));
        }
        if store.check_eligible(hashed_key.partition) == Err(Ineligible::Recovering) {
            return Err(no_coordinator(ReplicaError::Recovering));
        }
        if hashed_key.key.is_strict() {
            check_can_propose(local, hashed_key.partition).map_err(no_coordinator)?;
        }
        self.check_can_write(local, put)
    }

    /// Checks whether this node's disk and clock allow it to coordinate a put.
    pub(crate) fn check_can_write(&self, local: &ShardContext<'_>, put: &peer::Put) -> Result<(), PutError> {
        let ShardContext { cx, cluster, store } = local;
        let has_value = !put.mutation.op.is_delete();
        if !cx.has_disk_space_for(SpaceUse::Frees) && !is_strict_read(put) {
            return Err(PutError::DiskFull);
        }
        // If the disk is more than a second behind, reject the put now with `Overloaded`, so that another
        // owner or a retry can serve it.
        let lag_us = cx.oldest_unsynced_at.map_or(0, |since| cx.now.monotonic.since(since));
        // A routed put waits for an overloaded owner, but must not wait for a disk that has stopped.
        if lag_us >= STALLED_DISK_US && (put.mutation.depends_on_value() || put.key.is_strict()) {
            return Err(PutError::Disk);
        }
        if lag_us >= MAX_DISK_LAG_US || store.is_full(cx, Priority::Foreground) {
            return Err(PutError::Overloaded);
        }
        let properties = cluster.properties(&put.key);
        let depends_on_clock = properties.is_some_and(|properties| {
            !properties.allow_mult || has_value && put.mutation.expiry.expires_at(properties.ttl, 0).is_some()
        });
        // A node that has not reached any peer since it started cannot check its clock. Its replica is not
        // quorum-eligible anyway.
        if depends_on_clock && (!cluster.clock.has_samples() || cluster.clock.skew(cx.now).is_some()) {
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
    ) {
        if hashed_key.key.is_strict() {
            return self.start_proposal(local, Some(put_id), hashed_key, request);
        }
        let (properties, quorum, requirements) =
            match self.check_put(local.cx, local.cluster, hashed_key.partition, &request) {
                Ok(params) => params,
                Err(error) => return self.complete(local.cx, put_id, Err(error)),
            };
        local.cx.stats.puts_coordinated += 1;
        // A fallback stores the puts that it coordinates as hints for the first owner.
        let hashed_key = match local.store.owns(hashed_key.partition) {
            true => hashed_key,
            false => {
                local.cluster.map.hint_key(&hashed_key, ReplicaPosition::default()).unwrap_or(hashed_key)
            }
        };
        let peer::Put { mutation, options, read_options, .. } = request;
        // During a transfer, each owner set needs a synced replica, and this node may be in only one of the
        // sets.
        let is_in_all = local.cluster.map.is_in_all_sets(hashed_key.partition, local.cx.local_id());
        let is_eligible = local.store.check_eligible(hashed_key.partition).is_ok() && is_in_all;
        let durability = match mutation
            .context
            .as_ref()
            .is_some_and(|read| should_shorten_context(read, options.return_body))
        {
            // This applies to about every sixteenth put in a chain. Syncing allows a short context regardless
            // of the bucket's durability.
            true => PutDurability::SYNCED,
            false if options.test_next => PutDurability::SYNCED,
            false => PutDurability::for_bucket(properties.durability, requirements.dw, is_eligible),
        };
        let fsm = PutFsm::new(&local.cluster.map.write_sets(hashed_key.partition, quorum), requirements);
        let (id, deadline) = (local.cx.next_request_id(), local.cx.deadline_after(options.timeout_ms));
        let mut put = PendingPut {
            put_id,
            hashed_key,
            memory: self.memory.acquire(mutation.size()),
            mutation: Some(mutation),
            current: None,
            freshness: Freshness::Quorum,
            script_outcome: None,
            had_versions: false,
            applied_at_ms: 0,
            properties,
            sloppy: options.sloppy.unwrap_or(properties.sloppy),
            quorum,
            options,
            read_options,
            fsm,
            durability,
            deadline,
            write: None,
            receipt: None,
        };
        put.assign_initial_fallbacks(local);
        self.puts.insert(id, Box::new(put));
        local.cx.timers.set(deadline, Timer::Put(id));
        self.on_put(local, id, PutEvent::Started);
    }

    fn check_put(
        &self,
        cx: &mut StepContext,
        cluster: &ClusterState,
        partition: PartitionId,
        put: &peer::Put,
    ) -> Result<(BucketProperties, QuorumSpec, PutRequirements), PutError> {
        let Some(properties) = cluster.properties(&put.key) else {
            return Err(PutError::UnknownType(put.key.bucket_type().to_owned()));
        };
        if self.is_overloaded(cx) {
            cx.stats.requests_overloaded += 1;
            return Err(PutError::Overloaded);
        }
        if properties.test_next && put.mutation.op == gramme_object::WriteOp::Delete {
            return Err(PutError::ReadOnly);
        }
        let requirements = put_requirements(put, &properties, &cluster.map, partition)?;
        cluster.map.check_zones(put.options.zones)?;
        let quorum = QuorumSpec::new(put.options.w, properties.w).with_zones(put.options.zones);
        Ok((properties, quorum, requirements))
    }

    /// Starts a quorum read of the value that a put depends on.
    fn read_for_put(&mut self, local: &mut ShardContext<'_>, id: RequestId) {
        let Some(put) = self.puts.get(&id) else { return };
        let timeout_ms = (put.deadline.since(local.cx.now.monotonic) / 1_000) as u32;
        let mut options = GetOptions { timeout_ms, ..put.read_options.clone() };
        // Reading must not make a write that can merge with unobserved ones less available than W requires.
        if put.mutation.as_ref().is_some_and(Mutation::is_additive) {
            let (replicas, bucket) = (local.cluster.map.replication_factor(), &put.properties);
            let smaller = |read: Quorum, bucket_read, write: Quorum, bucket_write| match (
                read.resolve(replicas, bucket_read),
                write.resolve(replicas, bucket_write),
            ) {
                (Ok(read), Ok(write)) if write < read => Quorum::Count(write),
                _ => read,
            };
            options.r = smaller(options.r, bucket.r, put.options.w, bucket.w);
            options.pr = smaller(options.pr, bucket.pr, put.options.pw, bucket.pw);
            options.sloppy = options.sloppy.or(put.options.sloppy);
        }
        self.start_get(local, GetRequester::PendingPut(id), put.hashed_key.key.clone(), &options);
    }

    /// Starts a read from every owner, which lets a put compact the metadata of a CRDT key.
    fn read_completely(&mut self, local: &mut ShardContext<'_>, id: RequestId) {
        let Some(put) = self.puts.get(&id) else { return };
        if !can_read_completely(local, put.hashed_key.partition) {
            return self.on_put(local, id, PutEvent::CompleteReadEnded(None));
        }
        let remaining_ms = (put.deadline.since(local.cx.now.monotonic) / 1_000) as u32;
        let timeout_ms = COMPLETE_READ_TIMEOUT_MS.min(remaining_ms / 4);
        let (r, pr, sloppy) = (Quorum::All, Quorum::All, Some(false));
        let options = GetOptions { r, pr, timeout_ms, sloppy, ..GetOptions::default() };
        self.start_get(local, GetRequester::CompleteRead(id), put.hashed_key.key.clone(), &options);
    }

    /// Handles a replica's reply to a put.
    pub fn on_write_reply(
        &mut self,
        local: &mut ShardContext<'_>,
        from: NodeId,
        id: RequestId,
        reply: WriteReply,
    ) {
        let id = if planted!(OldReply) { self.other_put(id, from) } else { id };
        if reply.header.status == ReplicaStatus::MissingBase && self.supply_base(local, id, from) {
            return;
        }
        self.resend_after_base(local, id, from);
        // A reply to a finished put can be ignored: the next heartbeat carries the same information.
        let Some(put) = self.puts.get_mut(&id) else { return };
        let partition = put.hashed_key.partition;
        let is_own = from == local.cx.local_id();
        if let Some(prepared) = put.write.as_mut().filter(|_| is_own) {
            prepared.is_stored = true;
        }
        let has_newer_layout = local.observe_reply(from, partition, &reply.header);
        let status = to_replica_error(reply.header.status);
        // A write applied under a newer layout may have been too late for the transfer to the new owners.
        let is_void = has_newer_layout && matches!(status, None | Some(ReplicaError::StaleEpoch));
        if is_void || !put.fsm.is_pending(from) {
            // The put restarts once this node has the newer layout.
            return;
        }
        let zone = local.cluster.map.zone(from);
        let action = match status {
            None => put.fsm.on_ack(to_ack(from, zone, put.durability.for_node(is_own), reply.header)),
            Some(failure) => {
                local.cx.mark_stale(from);
                put.fsm.on_failure(from, failure)
            }
        };
        self.on_put(local, id, PutEvent::ReplicaResponded(action));
    }

    /// Simulates a bug for tests by attributing a late reply to a different in-flight put. Used only by the
    /// planted bug `OldReply`.
    fn other_put(&self, id: RequestId, from: NodeId) -> RequestId {
        let is_old = !self.puts.contains_key(&id);
        let other = self.puts.iter().find(|(_, put)| is_old && put.fsm.is_pending(from));
        other.map_or(id, |(other, _)| *other)
    }

    /// Sends a put's write to fallbacks in place of the owners that failed.
    fn assign_put_fallbacks(&mut self, local: &mut ShardContext<'_>, id: RequestId) {
        while let Some(put) = self.puts.get_mut(&id).filter(|put| put.write.is_some())
            && let Some(position) = put.fsm.next_unfilled()
        {
            match assign_fallback(local, put.hashed_key.partition, &mut put.fsm, position) {
                Some(to) => send_write(local.cx, local.cluster, id, put, to),
                None => {
                    let action = put.fsm.on_no_fallback();
                    return self.on_put(local, id, PutEvent::ReplicaResponded(action));
                }
            }
        }
    }

    /// Sends the puts that are waiting for a suspect node to fallbacks as well.
    pub(crate) fn on_put_peer_suspect(&mut self, local: &mut ShardContext<'_>, node: NodeId) {
        let waiting = self.puts.iter().filter(|(_, put)| put.write.is_some() && put.fsm.is_pending(node));
        for id in waiting.map(|(id, _)| *id).collect::<Vec<_>>() {
            let Some(put) = self.puts.get_mut(&id) else { continue };
            let position = put.fsm.position_of(node);
            let to = position.and_then(|position| {
                assign_fallback(local, put.hashed_key.partition, &mut put.fsm, position)
            });
            to.into_iter().for_each(|to| send_write(local.cx, local.cluster, id, put, to));
        }
    }

    pub(crate) fn on_put_failure(
        &mut self,
        local: &mut ShardContext<'_>,
        id: RequestId,
        node: NodeId,
        failure: ReplicaError,
    ) {
        self.resend_after_base(local, id, node);
        if let Some(put) = self.puts.get_mut(&id) {
            local.cx.mark_stale(node);
            let action = put.fsm.on_failure(node, failure);
            self.on_put(local, id, PutEvent::ReplicaResponded(action));
        }
    }

    pub(crate) fn exclude_own_acks(&mut self, local: &mut ShardContext<'_>) {
        let local_id = local.cx.local_id();
        for id in self.puts.keys().copied().collect::<Vec<_>>() {
            let ineligible =
                |put: &&mut Box<PendingPut>| local.store.check_eligible(put.hashed_key.partition).is_err();
            let Some(put) = self.puts.get_mut(&id).filter(ineligible) else { continue };
            let action = put.fsm.exclude(local_id, ReplicaError::Recovering);
            self.on_put(local, id, PutEvent::ReplicaResponded(action));
        }
    }

    /// Responds to a put that has reached its quorum, once the state that the response exposes is durable.
    fn respond_put(&mut self, cx: &mut StepContext, id: RequestId) {
        let Some(put) = self.puts.get_mut(&id) else { return };
        let Some(receipt) = put.receipt else { return };
        if put.write.is_none() || put.must_wait() {
            return;
        }
        let response = build_result(put, receipt);
        let put_id = put.put_id;
        put.receipt = None;
        put.memory.release();
        reschedule(cx, id, put, LINGER_US);
        if let Some(done) = response {
            self.complete(cx, put_id, Ok(done));
        }
    }

    /// Handles the expiry of a put's deadline.
    pub fn on_put_deadline(&mut self, local: &mut ShardContext<'_>, id: RequestId) {
        let Some(put) = self.puts.get_mut(&id) else { return self.on_queued_put_deadline(local.cx, id) };
        if put.write.is_none() {
            // The read, the load or scripts took too long, so nothing was written. After `Disk`, the forwarding
            // node would take a routed put to a second coordinator, although this one is merely slow.
            let is_slow = put.must_read() || self.script_locks.is_locked(&put.hashed_key.key);
            let error = if is_slow { PutError::Overloaded } else { PutError::Disk };
            return self.abandon_put(local.cx, id, error);
        }
        // The quorum was reached, but the state that the response would expose did not become durable in
        // time.
        let (late, put_id) = (put.receipt.take(), put.put_id);
        if let Some(receipt) = late {
            let outcome = match put.options.return_body {
                true => Err(PutError::OutcomeUnknown(local.cx.local_id())),
                false => build_result(put, receipt).ok_or(PutError::OutcomeUnknown(local.cx.local_id())),
            };
            self.complete(local.cx, put_id, outcome);
        }
        self.resend_after_deadline(local, id);
        if let Some(put) = self.puts.get_mut(&id) {
            put.mark_pending_stale(local.cx);
            let action = put.fsm.on_deadline();
            self.on_put(local, id, PutEvent::ReplicaResponded(action));
        }
    }

    fn abandon_put(&mut self, cx: &mut StepContext, id: RequestId, error: PutError) {
        cx.stats.puts_too_many_siblings += u64::from(error.code() == "too-many-siblings");
        self.complete_unwritten(cx, id, Err(error));
    }

    /// Responds to and removes a put that wrote nothing, because it failed or changed nothing.
    fn complete_unwritten(
        &mut self,
        cx: &mut StepContext,
        id: RequestId,
        outcome: Result<ForwardResult, PutError>,
    ) {
        if let Some(put) = self.puts.remove(&id) {
            cx.timers.cancel(put.deadline, Timer::Put(id));
            self.complete(cx, put.put_id, outcome);
        }
    }

    /// Sends a put's outcome to all waiting requesters and stores it for duplicates.
    pub(crate) fn complete(
        &mut self,
        cx: &mut StepContext,
        put_id: PutId,
        outcome: Result<ForwardResult, PutError>,
    ) {
        if self.put_queues.is_running(put_id) {
            return self.complete_batch(cx, put_id, outcome);
        }
        let mut requesters = self.dedup.complete(put_id, &outcome);
        let last = requesters.pop();
        requesters.into_iter().for_each(|requester| send_outcome(cx, requester, outcome.clone()));
        if let Some(requester) = last {
            send_outcome(cx, requester, outcome);
        }
    }

    /// Removes a put that has responded, marking unresponsive replicas as possibly missing the write.
    fn finish_put(&mut self, cx: &mut StepContext, id: RequestId) {
        let Some(put) = self.puts.remove(&id) else { return };
        cx.timers.cancel(put.deadline, Timer::Put(id));
        put.mark_pending_stale(cx);
        for (_, puts) in &mut self.progress_waiters {
            puts.remove(&put.put_id);
        }
        self.notify_puts_ended(cx);
    }

    /// Answers a peer's replication progress request once the puts now replicating have finished.
    ///
    /// The reply waits for the writes that some owners have not acknowledged yet. This node may have their
    /// only replica, and the owners that missed them are known only when the puts finish.
    pub fn on_get_progress(&mut self, cx: &mut StepContext, reply_to: ReplyTo) {
        let pending = self.puts.values().filter(|put| put.write.is_some() && !put.fsm.is_complete());
        let pending = pending.map(|put| put.put_id).collect();
        self.progress_waiters.retain(|(other, _)| other.node != reply_to.node);
        self.progress_waiters.push((reply_to, pending));
        self.notify_puts_ended(cx);
    }

    fn notify_puts_ended(&mut self, cx: &mut StepContext) {
        let ended = self.progress_waiters.extract_if(.., |(_, puts)| puts.is_empty());
        ended.for_each(|(reply_to, _)| cx.notify_global(ShardEvent::PutsEnded(reply_to.node, reply_to.id)));
    }

    /// Restarts the puts whose partitions changed owners.
    pub(crate) fn on_put_layout(&mut self, local: &mut ShardContext<'_>, changed: &[PartitionId]) {
        let is_changed = |put: &PendingPut| changed.binary_search(&put.hashed_key.partition).is_ok();
        let affected: Vec<RequestId> =
            self.puts.iter().filter(|(_, put)| is_changed(put)).map(|(id, _)| *id).collect();
        for old in affected {
            if planted!(CarryAcks) {
                continue;
            }
            let is_finished =
                self.puts.get(&old).is_none_or(|put| put.fsm.has_responded() && put.receipt.is_none());
            match self.puts.get(&old) {
                Some(put) if put.write.is_none() && !is_finished => self.retry_from_start(local, old, None),
                _ => self.restart_put(local, old, is_finished),
            }
        }
    }

    /// Restarts a put that has written nothing from the beginning, because its storage location may have
    /// changed. If this node has a `rejection` for the put, leaves it to another owner.
    fn retry_from_start(&mut self, local: &mut ShardContext<'_>, id: RequestId, rejection: Option<PutError>) {
        let Some(put) = self.puts.remove(&id) else { return };
        local.cx.timers.cancel(put.deadline, Timer::Put(id));
        let PendingPut {
            put_id, hashed_key, mutation: Some(mutation), options, read_options, deadline, ..
        } = *put
        else {
            return;
        };
        let timeout_ms = (deadline.since(local.cx.now.monotonic) / 1_000) as u32;
        let (key, options) = (hashed_key.key, PutOptions { timeout_ms, ..options });
        let put = peer::Put { key, mutation, options, read_options };
        self.start_again(local, put_id, put, rejection);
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
        let hashed_key = local.cluster.map.hash_key(put.key.clone());
        match rejection.map_or_else(|| self.check_can_coordinate(local, &hashed_key, &put), Err) {
            Ok(()) => self.start_put(local, put_id, hashed_key, put),
            // Let the forwarding node try another owner. If this node forwarded the put, it could loop back
            // to that node, which is waiting for it.
            Err(error) if put_id.origin != local.cx.local_id().0 || self.put_queues.is_combined(put_id) => {
                self.complete(local.cx, put_id, Err(error));
            }
            Err(error) => self.start_forward(local, put_id, hashed_key, put, Some(&error)),
        }
    }

    fn restart_put(&mut self, local: &mut ShardContext<'_>, old: RequestId, is_finished: bool) {
        if is_finished {
            return self.finish_put(local.cx, old);
        }
        let Some(mut put) = self.puts.remove(&old) else { return };
        local.cx.timers.cancel(put.deadline, Timer::Put(old));
        local.cx.stats.puts_restarted += 1;
        let id = local.cx.next_request_id();
        local.cx.timers.set(put.deadline, Timer::Put(id));
        // The put that this one was waiting for has finished or restarted too.
        put.write.iter_mut().for_each(|prepared| prepared.missing_base.clear());
        let has_responded = put.fsm.has_responded();
        if !has_responded {
            reset_quorum(local, &mut put);
            put.fsm.participants().for_each(|to| send_write(local.cx, local.cluster, id, &put, to));
        }
        // If the quorum was reached, only the local write was pending. Do not wait for it either if this node
        // is no longer a participant.
        let is_waiting = !has_responded && put.fsm.is_pending(local.cx.local_id());
        put.write.iter_mut().for_each(|prepared| prepared.is_stored = !is_waiting);
        self.puts.insert(id, put);
        self.respond_put(local.cx, id);
        self.assign_put_fallbacks(local, id);
    }
}

fn put_requirements(
    put: &peer::Put,
    properties: &BucketProperties,
    map: &PartitionMap,
    partition: PartitionId,
) -> Result<PutRequirements, PutError> {
    let replicas = map.replication_factor();
    put.options.w.resolve_positive(replicas, properties.w)?;
    let pw = map.write_primaries(partition, put.options.pw.resolve(replicas, properties.pw)?);
    let synced = put.options.dw.resolve(replicas, Quorum::Count(0))?;
    let min = u8::from(properties.durability == BucketDurability::OneOfN);
    Ok(PutRequirements { pw, dw: synced.max(min) })
}

/// Moves a put's deadline to `delay_us` from now, unless it is already earlier.
fn reschedule(cx: &mut StepContext, id: RequestId, put: &mut PendingPut, delay_us: u64) {
    cx.timers.cancel(put.deadline, Timer::Put(id));
    put.deadline = put.deadline.min(cx.now.monotonic + delay_us);
    cx.timers.set(put.deadline, Timer::Put(id));
}

/// Returns `true` if both this node and another node own the partition.
fn shares_ownership(local: &ShardContext<'_>, partition: PartitionId) -> bool {
    local.store.owns(partition)
        && local.cluster.map.layout().other_owners(partition, local.cx.local_id()).next().is_some()
}

/// Stores a key's new state locally and sends it to the other replicas.
fn store_and_replicate(
    local: &mut ShardContext<'_>,
    id: RequestId,
    put: &mut PendingPut,
    result: MutationResult,
    replies: Replies,
) {
    let (ShardContext { cx, cluster, store }, partition) = (local, put.hashed_key.partition);
    let state = Arc::new(result.state);
    let stored = Bytes::from(state.encode());
    let is_patch = state.siblings().iter().any(|(dot, sibling)| *dot == result.dot && sibling.is_patch());
    let partial = is_patch.then(|| state.encode_without_bases()).flatten();
    let sent = partial
        .or_else(|| result.delta.map(|delta| delta.encode()))
        .map_or_else(|| stored.clone(), Bytes::from);
    let (dot, writer_context) = (result.dot, result.context);
    put.write = Some(PreparedWrite {
        dot,
        writer_context,
        object: sent,
        is_partial: is_patch,
        missing_base: Vec::new(),
        state: Arc::clone(&state),
        replies,
        is_stored: false,
    });
    let local_id = cx.local_id();
    for to in put.fsm.participants().filter(|&to| to != local_id) {
        send_write(cx, cluster, id, put, to);
    }
    let position = put.fsm.position_of(local_id).unwrap_or_default();
    let writer =
        WriteWaiter::Peer { reply_to: ReplyTo { node: local_id, id }, partition, position, dot: Some(dot) };
    let write_options = WriteOptions { writer, level: put.durability.own, priority: Priority::Foreground };
    let new = CachedObject { object: state, stored, digest: None, staged: None };
    store.stage_put(cx, &put.hashed_key, new, write_options);
}

fn send_write(cx: &mut StepContext, cluster: &ClusterState, id: RequestId, put: &PendingPut, to: NodeId) {
    let Some(prepared) = &put.write else { return };
    let durability = match put.durability.for_node(to == cx.local_id()) {
        DurabilityLevel::Synced => Durability::Synced,
        DurabilityLevel::Written => Durability::Buffered,
    };
    let ttl = put.deadline.since(cx.now.monotonic);
    let header = request_header(cluster, put.hashed_key.partition);
    let position = put.fsm.position_of(to).unwrap_or_default();
    let (key, object) = (put.hashed_key.key.clone(), prepared.object_for(to));
    let write = Write { header, key, position, durability, dot: prepared.dot, object };
    cx.send(to, id, ttl, PeerMessage::Write(write));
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
    let (map, partition) = (&local.cluster.map, put.hashed_key.partition);
    put.fsm.restart(&map.write_sets(partition, put.quorum));
    if put.durability.own == DurabilityLevel::Synced && !map.is_in_all_sets(partition, local.cx.local_id()) {
        put.durability = PutDurability::SYNCED;
    }
    put.assign_initial_fallbacks(local);
}
