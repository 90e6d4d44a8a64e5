//! Applies a put's mutation to the coordinator's replica, merged with the result of the put's read.

use std::sync::Arc;

use gramme_base::planted;
use gramme_cluster::ClusterState;
use gramme_gossip::MemberState;
use gramme_object::{
    CommandContext, CommandOutcome, CrdtOutcome, CrdtWrite, Freshness, Mutation, MutationError, NewVersion,
    Object, PatchPolicy,
};
use gramme_quorum::{GetFsm, PutError};
use gramme_ring::PartitionId;
use gramme_shard::ShardContext;
use gramme_step::{SpaceUse, StepContext};
use gramme_wire::peer::DiskPressure;

use super::PendingPut;

/// The result of the read that precedes a put.
#[derive(Debug)]
pub struct CurrentValue {
    object: Object,
    /// The number of owners that responded if all replies had the same versions, and 0 otherwise.
    agreeing_owners: u8,
}

impl CurrentValue {
    pub(crate) fn new(object: Object, get: &GetFsm) -> Self {
        Self { object, agreeing_owners: if get.replicas_agree() { get.owners_responded() } else { 0 } }
    }
}

/// The result of applying a put's mutation.
#[allow(clippy::large_enum_variant, reason = "the large variant is the common case")]
pub(super) enum Applied {
    Done(CommandOutcome),
    /// The mutation has scripts, which must run on this private copy.
    NeedsInterpreter(Box<CrdtWrite>),
    /// The result of the scripts cannot be committed, because of what happened to the key while they ran.
    Outdated,
}

/// Returns `true` if a small CRDT command would replicate a much larger value.
///
/// Such commands can arrive faster than the network can send the resulting writes.
pub(super) fn is_amplified(local: &ShardContext<'_>, put: &PendingPut) -> bool {
    let request_bytes = put.mutation.as_ref().map_or(0, Mutation::size);
    let siblings =
        local.store.cached(&put.hashed_key).into_iter().flat_map(|cached| cached.object.siblings().iter());
    let stored: usize =
        siblings.filter_map(|(_, sibling)| Some(sibling.content.as_ref()?.as_bytes().len())).sum();
    put.hashed_key.key.is_crdt() && stored > 2 * request_bytes + (16 << 10)
}

/// Returns `true` if a read from every owner is likely to succeed, and would include every acknowledged write
/// of this node's earlier runs.
///
/// Fallbacks and former owners could hold such a write as well. They report whether they hold any data for the
/// owners, and those reports were all received during this run.
pub(super) fn can_read_completely(local: &ShardContext<'_>, partition: PartitionId) -> bool {
    let (cluster, local_id) = (local.cluster, local.cx.local_id());
    let mut others = cluster.map.layout().other_owners(partition, local_id);
    local.store.owns(partition)
        && cluster.map.is_stable(partition)
        && others.all(|owner| cluster.peers.state(owner) == MemberState::Alive)
        && cluster.is_handoff_complete(local_id, local.cx.boot, partition)
        && !local.has_pending_handoff(partition)
}

/// Returns the conditions for a patch, or `None` if an owner is low on disk space.
///
/// Such an owner accepts only writes that add no data, and a patch that removes a member is larger than none.
fn patch_policy(cx: &StepContext, cluster: &ClusterState, partition: PartitionId) -> Option<PatchPolicy> {
    let owners = || cluster.map.all_owners(partition);
    let pressures = owners()
        .filter_map(|owner| Some(cluster.peers.recent_heartbeat(owner, cx.now.monotonic)?.disk_pressure));
    pressures.chain([cx.disk_pressure]).all(|pressure| pressure == DiskPressure::Normal).then(|| {
        PatchPolicy {
            min_base_bytes: cx.limits.patch_base_bytes,
            max_total_bytes: cx.limits.collection_bytes,
            position: 1 + owners().take_while(|owner| *owner != cx.local_id()).count(),
        }
    })
}

/// Applies a put's mutation to the newest local state of its key, which must be loaded.
///
/// The put keeps its mutation if it can be applied again, on this node or on another owner.
pub(super) fn apply_mutation(
    local: &mut ShardContext<'_>,
    put: &mut PendingPut,
) -> Result<Applied, PutError> {
    let ShardContext { cx, cluster, store } = local;
    let stored = store.cached(&put.hashed_key).map(|cached| Arc::clone(&cached.object));
    let (Some(stored), Some(mutation)) = (stored, put.mutation.take()) else {
        debug_assert!(false, "put was applied twice, or its key is not loaded");
        return Err(PutError::Disk);
    };
    let script_outcome = put.script_outcome.take();
    // The sender may have given up on a late put, and its client may have written the key again.
    let is_late = put.options.start_by_ms.is_some_and(|limit| limit <= cx.now.wall_clock_us / 1_000)
        && !matches!(script_outcome.as_deref(), Some(CrdtOutcome::Unchanged(_)));
    if is_late && !planted!(StartLateForward) || cx.commits.is_over_hard_limit(&cx.limits) {
        return Err(PutError::Overloaded);
    }
    let (partition, local_id) = (put.hashed_key.partition, cx.local_id());
    // The number of owners that are known to store exactly the versions of `object`.
    let (mut object, mut copies) = (Arc::clone(&stored), 0);
    if let Some(CurrentValue { object: found, agreeing_owners }) =
        put.current.as_ref().filter(|_| !planted!(TrustLocalReplica))
    {
        // A version that was seen locally and is not live was superseded, even if another replica still
        // returns it.
        let is_new = |dot: &_| stored.versions().is_live(*dot) || !store.has_seen(partition, *dot);
        Arc::make_mut(&mut object).merge(&found.filter_versions(is_new));
        if object.versions().dots().eq(found.versions().dots()) {
            copies = *agreeing_owners;
        }
    }
    if let Freshness::Complete { is_unanimous } = &mut put.freshness {
        *is_unanimous = copies > 0;
    }
    let (time, policy) = (cluster.clock.time(cx.now), put.properties.policy());
    put.applied_at_ms = time.earliest;
    cx.observe_timestamp(object.newest_timestamp(), time.now);
    let new_version = NewVersion {
        dot: store.next_dot(cx, partition),
        stamp: cx.next_timestamp(time.now),
        random: cx.random(),
    };
    let is_low_on_space = !cx.has_disk_space_for(SpaceUse::Adds);
    let (outcome, mutation) = if let Some(outcome) = script_outcome {
        let can_commit =
            stored.can_commit(&outcome, new_version.dot.actor, put.had_versions) || planted!(NoScriptLock);
        let applied = if can_commit {
            Applied::Done(object.commit(*outcome, new_version.dot))
        } else {
            Applied::Outdated
        };
        (Ok(applied), Some(mutation))
    } else if put.hashed_key.key.is_crdt() {
        let stable_before_ms =
            || cluster.stable_before(local_id, partition).min(store.stable_before(partition));
        let w = put.options.w.resolve(cluster.map.replication_factor(), put.properties.w);
        let command_context = CommandContext {
            time,
            new_version,
            node: local_id.0,
            freshness: put.freshness,
            is_replicated: w.is_ok_and(|w| w <= copies.max(1)),
            stable_before_ms: if object.versions().is_empty() { stable_before_ms() } else { 0 },
            ttl: policy.ttl,
            max_collection_bytes: cx.limits.collection_bytes,
            patches: (object.collection_bytes() >= cx.limits.patch_base_bytes)
                .then(|| patch_policy(cx, cluster, partition))
                .flatten(),
        };
        put.had_versions = !stored.versions().is_empty();
        let applied = match mutation.has_scripts() {
            true => {
                object.begin_write(&mutation, command_context).map(Box::new).map(Applied::NeedsInterpreter)
            }
            false => object.apply_commands(&mutation, command_context).map(Applied::Done),
        };
        (applied, Some(mutation))
    } else {
        let copy = is_low_on_space.then(|| mutation.clone());
        let result = object.apply(mutation, policy, time, || new_version);
        (result.map(|result| Applied::Done(CommandOutcome::Changed(result, Vec::new()))), copy)
    };
    let outcome = match outcome {
        Ok(Applied::Done(CommandOutcome::Changed(result, _)))
            if is_low_on_space && !cx.has_disk_space_for(SpaceUse::of(&stored, &result.state)) =>
        {
            Err(PutError::DiskFull)
        }
        // Another owner may have a correct clock.
        Err(MutationError::ClockSkew) => Err(PutError::ClockSkew),
        outcome => outcome.map_err(PutError::from),
    };
    if matches!(outcome, Ok(Applied::Done(CommandOutcome::Changed(..)))) {
        put.current = None;
    } else {
        store.release_dot(partition);
        put.mutation = mutation;
    }
    outcome
}
