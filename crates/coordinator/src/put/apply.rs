//! Applies a put's mutation to the coordinator's replica, merged with the result of the put's read.

use std::sync::Arc;

use gramme_api::HashedKey;
use gramme_base::{ClusterVersion, debug_panic, planted};
use gramme_cluster::{ClusterState, MAX_COPY_AGE_MS, MAX_WRITE_DELAY_MS};
use gramme_gossip::MemberState;
use gramme_object::{
    CommandContext, CommandOutcome, CrdtOutcome, CrdtWrite, Freshness, Key, Mutation, MutationError,
    MutationResult, NewVersion, Object, PatchPolicy, Replies, TimeBounds, Timestamp, limits,
};
use gramme_quorum::{GetFsm, PutError};
use gramme_ring::{NodeId, PartitionId};
use gramme_shard::{ShardContext, ShardStore};
use gramme_step::StepContext;
use gramme_vclock::{Actor, Dot};
use gramme_wire::peer::{LockedStep, PutOrder, PutOutput};

use super::{CompleteReads, Draft, Execution, PutParams, ScriptOutcome, execute};
use crate::lock::{LOCK_LOST, PrivateCopy, copy_timestamp};
use crate::memory::InFlightMemory;
use crate::route::is_preferred_owner;

/// The most by which a limit for its timestamp may backdate a put, in milliseconds. It is well below [`MAX_WRITE_DELAY_MS`].
const MAX_LIMIT_AGE_MS: u64 = 2_000;

/// The result of the read that precedes a put.
#[derive(Debug)]
pub(crate) struct CurrentValue {
    pub(super) object: Object,
    /// The number of owners that responded if all replies had the same versions, and 0 otherwise.
    agreeing_owners: u8,
}

impl CurrentValue {
    pub(crate) fn new(object: Object, get: &GetFsm) -> Self {
        Self { object, agreeing_owners: if get.replicas_agree() { get.owners_responded() } else { 0 } }
    }

    /// Returns the local state of a key that a local get has confirmed. `agreeing_owners` are known to have stored it durably.
    pub(crate) const fn confirmed(object: Object, agreeing_owners: u8) -> Self {
        Self { object, agreeing_owners }
    }

    pub(super) fn of_copy(copy: &PrivateCopy) -> Self {
        Self { object: Object::clone(&copy.base), agreeing_owners: 0 }
    }

    /// Returns `true` if the key's writes are small on average, although one of them may be large.
    pub(super) fn has_small_writes(&self) -> bool {
        self.object.has_kept_layers()
    }
}

/// The result of applying a put's mutation.
#[allow(clippy::large_enum_variant, reason = "the large variant is the common case")]
pub(super) enum Applied {
    Changed(MutationResult, Replies),
    Unchanged(Replies),
    /// The mutation has run on a copy that stays private.
    Open(Box<PrivateCopy>, Box<PutOutput>),
    /// A read from every owner would let the put compact the key's metadata. If the put must not wait for it, it is for
    /// the later puts of the actor `deferred_for`.
    NeedsCompleteRead {
        deferred_for: Option<Actor>,
    },
    /// The mutation must run on another thread, on the private copy `write`.
    Deferred {
        write: Box<CrdtWrite>,
        had_versions: bool,
    },
    /// The result of the scripts cannot be committed, because of what happened to the key while they ran.
    Outdated,
}

impl Applied {
    fn new(outcome: CommandOutcome, deferred_for: Option<Actor>) -> Self {
        match outcome {
            CommandOutcome::Changed(result, replies) => Self::Changed(result, replies),
            CommandOutcome::Unchanged(replies) => Self::Unchanged(replies),
            CommandOutcome::WantsCompleteRead { is_overdue } => {
                Self::NeedsCompleteRead { deferred_for: deferred_for.filter(|_| !is_overdue) }
            }
        }
    }
}

/// Returns `true` if a small CRDT command may replicate a much larger value, and too little memory is free for that.
///
/// Such commands can arrive faster than the network can send the resulting writes. Few writes to a collection are
/// large, so they are rejected later than those to a string.
pub(super) fn lacks_memory(
    local: &ShardContext<'_>,
    memory: &InFlightMemory,
    hashed_key: &HashedKey,
    mutation: &Mutation,
) -> bool {
    let max_bytes = local.cx.limits.in_flight_bytes;
    if !memory.is_full(max_bytes / 8) || !hashed_key.key.is_crdt() {
        return false;
    }
    let Some(cached) = local.store.cached(hashed_key) else { return false };
    let siblings = cached.object.siblings().iter();
    let stored: usize =
        siblings.filter_map(|(_, sibling)| Some(sibling.content.as_ref()?.as_bytes().len())).sum();
    stored > 2 * mutation.size() + (16 << 10)
        && (cached.object.collection_bytes() == 0 || memory.is_full(max_bytes / 2))
}

/// Returns the conditions for a patch.
fn patch_policy(
    cx: &StepContext,
    cluster: &ClusterState,
    store: &ShardStore,
    hashed_key: &HashedKey,
    object: &Object,
) -> PatchPolicy {
    let local_id = cx.local_id();
    let is_late = |node: NodeId| {
        store.awaits_fold(object, cluster.peers.times(node).0, cx.now.monotonic)
            && cluster.link(node).is_alive()
    };
    let active = object.active_writers(cluster.clock.now_ms(cx.now), |node| is_late(NodeId(node)));
    let mut writers = active.into_iter().map(NodeId);
    PatchPolicy {
        min_base_bytes: cx.limits.patch_base_bytes,
        absorb_percent: cx.limits.absorb_percent,
        max_total_bytes: limits::max_layer_bytes(cx.limits.collection_bytes),
        max_repeated_writers: match cluster.map.layout().cluster_version() >= ClusterVersion::SECOND {
            true => PatchPolicy::DEFAULT.max_repeated_writers,
            false => usize::MAX,
        },
        leads: !writers
            .any(|node| node != local_id && is_preferred_owner(cluster, local_id, node, hashed_key)),
    }
}

/// Returns the `stored` object merged with the result of the put's read, and the number of owners that are known to store
/// exactly these versions.
fn merge_current(
    store: &ShardStore,
    hashed_key: &HashedKey,
    stored: &Arc<Object>,
    draft: &Draft,
) -> (Arc<Object>, u8) {
    let mut object = Arc::clone(stored);
    let mut copies = 0;
    if let Some(CurrentValue { object: found, agreeing_owners }) =
        draft.current.as_ref().filter(|_| !planted!(TrustLocalReplica))
    {
        // Another replica may still return a version that was superseded here.
        let is_superseded = store.superseded_filter(hashed_key, stored, found);
        Arc::make_mut(&mut object).merge(&found.filter_versions(|dot| !is_superseded(*dot)));
        if object.versions().dots().eq(found.versions().dots()) {
            copies = *agreeing_owners;
        }
    }
    (object, copies)
}

/// Applies a put's mutation to the newest local state of its key, which must be loaded.
pub(super) fn apply_mutation(
    local: &mut ShardContext<'_>,
    hashed_key: &HashedKey,
    params: &PutParams,
    draft: &mut Draft,
    scripts: Option<Box<ScriptOutcome>>,
    complete_reads: &CompleteReads,
) -> Result<Applied, PutError> {
    let ShardContext { cx, cluster, store } = local;
    let Some(cached) = store.cached(hashed_key) else {
        debug_panic!("the key is not loaded");
        return Err(PutError::Disk);
    };
    let stored = Arc::clone(&cached.object);
    // The sender may have given up on a late put, and its client may have written the key again.
    let is_late = params.options.start_by_ms.is_some_and(|limit| limit <= cx.now.wall_clock_us / 1_000)
        && !scripts.as_ref().is_some_and(|scripts| matches!(scripts.outcome, CrdtOutcome::Unchanged(_)));
    if is_late && !planted!(StartLateForward) || !store.can_stage(cx, cached) {
        return Err(PutError::Overloaded);
    }
    let partition = hashed_key.partition;
    let (object, copies) = merge_current(store, hashed_key, &stored, draft);
    store.record_arrived_bases(cx, &stored, &object);
    let time = cluster.clock.time(cx.now);
    let mut new_version = next_version(local, hashed_key, &object, params)?;
    let dot = new_version.dot;
    if let Some(complete_at_ms) = params.options.backdate_to_ms {
        new_version.stamp = backdate(local, partition, &object, complete_at_ms, new_version.stamp);
    }
    let is_for_zone = params.properties.coordinator.is_per_site();
    let is_large = || object.whole_version_bytes() >= local.cx.limits.patch_base_bytes;
    let deferred_for = (is_for_zone && is_large()).then_some(dot.actor);
    let freshness = match draft.freshness {
        Freshness::Quorum if is_for_zone => complete_reads.freshness(&hashed_key.key, &object, deferred_for),
        known => known,
    };
    draft.note_delivery(freshness, || complete_reads.delivered_before_ms(local, partition, &object));
    let mutation = &draft.mutation;
    let copy = draft.copy.as_deref();
    let finish = |outcome| match outcome {
        CrdtOutcome::Open(write, replies) => keep_open(*write, replies, &object, copy, dot, &params.order),
        outcome => Ok(Applied::new(object.commit(outcome, dot), deferred_for)),
    };
    let applied = if let Some(scripts) = scripts {
        match can_commit(&stored, &scripts, dot.actor, params, time.now) || planted!(NoScriptLock) {
            true => finish(scripts.outcome),
            false => Ok(Applied::Outdated),
        }
    } else if hashed_key.key.is_crdt() {
        let context = CommandContext {
            delivered_before_ms: draft.delivered_before_ms,
            ..command_context(local, hashed_key, params, &object, copies, freshness, time, new_version)
        };
        // A copy of an absent key has no old data, so it does not matter if the tombstone is collected.
        let had_versions = copy.map_or(!stored.versions().is_empty(), |copy| copy.write.had_value());
        let begin = || begin_write(&object, copy, mutation, context, &params.order);
        match execute(mutation, &local.cx.limits, begin) {
            Ok(Execution::Done(outcome))
                if copy.is_some() && !stored.can_commit(&outcome, dot.actor, had_versions) =>
            {
                Ok(Applied::Outdated)
            }
            Ok(Execution::Done(outcome)) => finish(outcome),
            Ok(Execution::Deferred(write)) => Ok(Applied::Deferred { write, had_versions }),
            Err(error) => Err(error),
        }
    } else {
        let result = object.apply(mutation.clone(), params.properties.policy(), time, || new_version);
        result.map(|result| Applied::Changed(result, Vec::new()))
    };
    let is_unverified = matches!(applied, Ok(Applied::Changed(..)))
        && copies_unverified(local.cx, &hashed_key.key, params, mutation, &object, dot.actor);
    let applied = match is_unverified {
        true => Err(PutError::UnverifiedValue),
        false => check_applied(local.cx, params, &stored, copy, applied),
    };
    if !matches!(applied, Ok(Applied::Changed(..))) {
        local.store.release_dot(partition);
    }
    applied
}

impl Draft {
    /// Records the time by which all writes were `delivered`, if a put with this `freshness` may still ask for a complete read.
    ///
    /// The time must be known before that read starts, so a background read drops no writers.
    fn note_delivery(&mut self, freshness: Freshness, delivered: impl FnOnce() -> u64) {
        if matches!(freshness, Freshness::Quorum | Freshness::LocalQuorum) {
            self.delivered_before_ms = delivered();
        } else if self.freshness != Freshness::Complete {
            self.delivered_before_ms = 0;
        }
    }
}

/// Returns `true` if the result of a write that has run on another thread can be added to the `stored` state at `now_ms`.
///
/// Other nodes assume that they have received all writes older than [`MAX_WRITE_DELAY_MS`], and would discard a later arrival.
/// Only a restored value is meant to lose to them.
fn can_commit(
    stored: &Object,
    scripts: &ScriptOutcome,
    actor: Actor,
    params: &PutParams,
    now_ms: u64,
) -> bool {
    let is_too_old = params.options.backdate_to_ms.is_none()
        && scripts.outcome.is_older_than(now_ms.saturating_sub(MAX_COPY_AGE_MS));
    !is_too_old && stored.can_commit(&scripts.outcome, actor, scripts.had_versions)
}

/// Returns the dot and the timestamp for a write to `object`.
fn next_version(
    local: &mut ShardContext<'_>,
    HashedKey { key, partition, .. }: &HashedKey,
    object: &Object,
    params: &PutParams,
) -> Result<NewVersion, PutError> {
    let ShardContext { cx, cluster, store } = local;
    let now = Timestamp::from_micros(cluster.clock.write_time_us(cx.now));
    cx.hybrid_clock.observe(key, object.newest_timestamp(), now);
    let issued = cx.hybrid_clock.issue(key, now);
    let stamp = match params.order.ticket().filter(|_| params.order.begins_copy()) {
        Some(ticket) => copy_timestamp(ticket, object, issued),
        None => limit_timestamp(issued, params.timestamp_limit, object)?,
    };
    Ok(NewVersion { dot: store.next_dot(cx, *partition), stamp, random: cx.random() })
}

/// Begins a write to `object`, or continues the one in a private `copy`.
fn begin_write(
    object: &Object,
    copy: Option<&PrivateCopy>,
    mutation: &Mutation,
    context: CommandContext,
    order: &PutOrder,
) -> Result<CrdtWrite, MutationError> {
    let write = copy.map_or_else(|| object.begin_write(mutation, context), |copy| Ok(copy.write.clone()))?;
    Ok(write.set_open(matches!(order, PutOrder::Locked(_, LockedStep::Run { .. } | LockedStep::Read { .. }))))
}

/// Returns the result of a mutation of the `stored` state or of a private `copy`, unless this node must not use it.
fn check_applied(
    cx: &StepContext,
    params: &PutParams,
    stored: &Object,
    copy: Option<&PrivateCopy>,
    applied: Result<Applied, MutationError>,
) -> Result<Applied, PutError> {
    match applied {
        Ok(Applied::Changed(result, _)) if !cx.has_disk_space_to_replace(stored, &result.state) => {
            Err(PutError::DiskFull)
        }
        Ok(Applied::Open(..)) if params.is_provisional && !cx.config.allow_provisional_updates => {
            Err(PutError::UnverifiedValue)
        }
        // The client has seen the replies of the copy, so it cannot start again.
        Ok(Applied::Outdated) if copy.is_some() => Err(LOCK_LOST),
        // Another owner may have a correct clock.
        Err(MutationError::ClockSkew) => Err(PutError::ClockSkew),
        applied => applied.map_err(PutError::from),
    }
}

/// Returns the timestamp of a write to `object`, which is `issued` unless that exceeds `limit`.
///
/// # Errors
/// Returns [`PutError::Overloaded`] if the write is too late to follow the versions of `object` with that limit.
fn limit_timestamp(
    issued: Timestamp,
    limit: Option<Timestamp>,
    object: &Object,
) -> Result<Timestamp, PutError> {
    match limit.filter(|_| !planted!(IgnoreTimestampLimit)) {
        Some(limit)
            if limit <= object.newest_timestamp() || limit.millis() + MAX_LIMIT_AGE_MS < issued.millis() =>
        {
            Err(PutError::Overloaded)
        }
        limit => Ok(limit.map_or(issued, |limit| limit.min(issued))),
    }
}

/// Returns the result of a put whose commands have run on a copy that stays private. `object` is the state of the key.
fn keep_open(
    write: CrdtWrite,
    replies: Replies,
    object: &Arc<Object>,
    previous: Option<&PrivateCopy>,
    dot: Dot,
    order: &PutOrder,
) -> Result<Applied, MutationError> {
    let base = Arc::clone(previous.map_or(object, |copy| &copy.base));
    let view = match order {
        PutOrder::Locked(_, LockedStep::Read { projection, .. }) => {
            Some(Box::new(base.view_copy(&write, dot, projection.as_deref())?))
        }
        _ => None,
    };
    let output = PutOutput { replies, copy: view, flow: write.flow(), ..PutOutput::default() };
    Ok(Applied::Open(Box::new(PrivateCopy { write, base }), Box::new(output)))
}

/// Returns `true` if a provisional put by `actor` must be rejected, because it copies data from before the restart.
///
/// After a rollback, the other owners may have deleted that data and collected its tombstone. They would not
/// recognize it under a new dot. An outdated expiry time would delete their later writes.
fn copies_unverified(
    cx: &StepContext,
    key: &Key,
    params: &PutParams,
    mutation: &Mutation,
    object: &Object,
    actor: Actor,
) -> bool {
    if !params.is_provisional || cx.config.allow_provisional_updates {
        return false;
    }
    // Even a delete keeps the expiry time of a CRDT key, for concurrent writes.
    let can_copy_expiry = key.is_crdt() && !mutation.op.starts_with_overwrite();
    let can_copy_value = mutation.can_copy_value();
    let mut earlier = object.siblings().iter().filter(|(dot, _)| dot.actor != actor);
    earlier.any(|(_, sibling)| {
        // The state of an empty key has expired at 0.
        let has_data = sibling.expires_at_ms.map_or(sibling.content.is_some(), |at| at > 0);
        let will_expire = sibling.expires_at_ms > Some(cx.now.wall_clock_us / 1_000);
        can_copy_value && has_data || can_copy_expiry && will_expire
    })
}

/// Returns the time before which this node has received every write to `partition`, in Unix milliseconds.
fn received_before_ms(local: &ShardContext<'_>, partition: PartitionId) -> u64 {
    local.cluster.stable_before(local.cx.local_id(), partition).min(local.store.stable_before(partition))
}

/// Returns the timestamp of a restored value, which follows the versions of `object` and precedes all other writes.
///
/// `object` has every write that was acknowledged before `complete_at_ms`.
fn backdate(
    local: &ShardContext<'_>,
    partition: PartitionId,
    object: &Object,
    complete_at_ms: u64,
    now: Timestamp,
) -> Timestamp {
    // A write that was in flight at that time has an earlier timestamp.
    let complete_ms = complete_at_ms.min(now.millis()).saturating_sub(MAX_WRITE_DELAY_MS);
    let earliest = Timestamp::from_millis(complete_ms.max(received_before_ms(local, partition)));
    earliest.max(object.newest_timestamp().next()).min(now)
}

/// Returns the context in which CRDT commands run on `object`, which `copies` owners are known to store.
fn command_context(
    local: &ShardContext<'_>,
    hashed_key: &HashedKey,
    params: &PutParams,
    object: &Object,
    copies: u8,
    freshness: Freshness,
    time: TimeBounds,
    new_version: NewVersion,
) -> CommandContext {
    let ShardContext { cx, cluster, .. } = local;
    let partition = hashed_key.partition;
    CommandContext {
        time,
        new_version,
        node: cx.local_id().0,
        cluster_version: cluster.map.layout().cluster_version(),
        freshness,
        is_replicated: params.w <= copies.max(1),
        stable_before_ms: if object.needs_stable_time() { received_before_ms(local, partition) } else { 0 },
        delivered_before_ms: 0,
        ttl: params.properties.policy().ttl,
        ttl_start_ms: cluster
            .clock
            .ttl_start_ms(cx.now, |node| cluster.peers.state(node) != MemberState::Down),
        max_collection_bytes: cx.limits.collection_bytes,
        max_string_bytes: cx.limits.string_bytes,
        patches: (object.whole_version_bytes() >= cx.limits.patch_base_bytes)
            .then(|| patch_policy(cx, cluster, local.store, hashed_key, object)),
    }
}
