//! Tombstone GC: decides when a key's tombstones and context can be deleted (`docs/causality.md`).
//!
//! A tombstone or context prevents superseded versions from reappearing. A grace period would not be safe,
//! because a node can be down, or a message delayed, for longer than any limit. Keys are therefore collected
//! only when it is provably safe. Each owner rejects versions that are in its seen-set but not live. Once
//! every owner has seen everything that a key's context covers, no message or disk can bring any of it back.
//! The key can then drop its whole context in one step. If it were dropped entry by entry, the intermediate
//! contexts would cover too little.
//!
//! Each owner therefore needs the durable seen-sets of the other owners. It requests them every few seconds
//! (`repair/src/antientropy/reports.rs`), and runs a full sync first if it lacks some of their writes. It keeps
//! them only in memory, because they are sent again.
//!
//! `gc_schedule.rs` describes how the keys are found, and how fast they are collected. `gc_context.rs` applies the same
//! rule to keys that keep changing.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use gramme_api::{GcBlocker, HashedKey};
use gramme_object::Object;
use gramme_ring::change::LayoutId;
use gramme_ring::{NodeId, PartitionId};
use gramme_step::{Instant, Limits};
use gramme_vclock::{Actor, Context, SeenSet};
use gramme_wire::peer::PartitionBallots;

use super::Partition;
use super::by_partition::ByPartition;
use super::gc_context::ContextSnapshots;
use super::gc_schedule::{Blocked, GcSchedule, backlog_due, gc_due};

/// The delay of the queue that allows one more concurrent sweep, in microseconds.
const LAG_PER_SWEEP_US: u64 = 50_000;

/// Another owner's report for tombstone GC: the writes it has seen, and the time
/// before which it had received all writes.
#[derive(Debug)]
pub struct OwnerReport {
    pub seen: SeenSet,
    /// The time before which every write had reached an owner when the report was requested, as Unix time in
    /// milliseconds.
    pub stable_before_ms: u64,
    /// The partition's epoch as known to the owner.
    pub epoch: LayoutId,
    /// The owner's ballots for strict keys, or `None` unless its replica counts toward quorums.
    pub ballots: Option<PartitionBallots>,
}

type Reports = BTreeMap<NodeId, Option<OwnerReport>>;

/// The tombstone GC state of one owned partition.
#[derive(Debug, Default)]
pub(super) struct PartitionGc {
    /// The partition's other owners, each with its latest report of seen writes for tombstone GC.
    others: Reports,
    pub(super) schedule: GcSchedule,
    /// The long contexts of the keys that were written in the current slot.
    pub(super) snapshots: ContextSnapshots,
    /// Whether a scan of the whole partition has been requested, to add its existing rows to the schedule.
    is_indexed: bool,
    /// The next time at which the schedule is checked, as Unix time in milliseconds.
    pub(super) next_slot_ms: u64,
    /// The Merkle leaf at which the next sweep starts, or `None` unless the partition is queued.
    pub(super) next_leaf: Option<u32>,
    /// The time since which the oldest row had been waiting for other owners or for a rewrite at the last check of
    /// the schedule.
    pub(super) blocked_since_ms: Option<u64>,
}

#[derive(Debug, Default)]
pub(super) struct TombstoneGc {
    pub(super) partitions: ByPartition<PartitionGc>,
    /// The partitions that have leaves to sweep, each with the time at which its sweeps should start.
    pub(super) queue: VecDeque<(PartitionId, Instant)>,
    /// The number of keys that waited for collection when sweeps were last queued.
    pub(super) pending_keys: u64,
    /// The longest time for which a sweep or a key had waited by then, in microseconds.
    pub(super) lag_us: u64,
}

impl TombstoneGc {
    /// Creates the GC state for this node's partitions, each given with its other owners.
    ///
    /// Their garbage is unknown until the partitions are scanned.
    pub(super) fn new(partitions: impl Iterator<Item = (PartitionId, Vec<NodeId>)>) -> Self {
        let mut gc = Self::default();
        for (id, others) in partitions {
            gc.set_other_owners(id, Some(others));
        }
        gc
    }

    /// Sets the other owners that must have seen a partition's writes before tombstone GC, and discards their
    /// earlier reports of seen writes.
    ///
    /// `others` is `None` if this node no longer owns the partition.
    pub(super) fn set_other_owners(&mut self, partition: PartitionId, others: Option<Vec<NodeId>>) {
        let before = self.partitions.remove(&partition).unwrap_or_default();
        if let Some(others) = others {
            let others = others.into_iter().map(|node| (node, None)).collect();
            self.partitions.insert(partition, PartitionGc { others, ..before });
        }
    }

    /// Returns the time from which another sweep may start while `running` are in progress, if any is queued.
    pub(super) fn next_sweep_at(&self, running: usize) -> Option<Instant> {
        self.queue.front().map(|&(_, start)| start + running as u64 * LAG_PER_SWEEP_US)
    }

    /// Returns the partitions whose schedule matches `predicate`, each with its other owners.
    pub(super) fn partitions_where(
        &self,
        predicate: impl Fn(&GcSchedule) -> bool,
    ) -> impl Iterator<Item = (PartitionId, Vec<NodeId>)> {
        let matching = self.partitions.iter().filter(move |(_, state)| predicate(&state.schedule));
        matching.map(|(id, state)| (*id, state.others.keys().copied().collect()))
    }

    /// Returns the partitions whose existing rows are not in the schedule. Each is returned only once.
    pub(super) fn take_unindexed(&mut self) -> BTreeSet<PartitionId> {
        let all = self.partitions.iter_mut();
        all.filter_map(|(id, state)| (!std::mem::replace(&mut state.is_indexed, true)).then_some(*id))
            .collect()
    }

    /// Records which writes another owner of a partition has seen, for tombstone GC. All data that the owner
    /// held at that time must have been merged locally.
    pub(super) fn record_report(&mut self, partition: PartitionId, node: NodeId, report: OwnerReport) {
        let theirs = self.partitions.get_mut(&partition).and_then(|state| state.others.get_mut(&node));
        if let Some(theirs) = theirs {
            *theirs = Some(report);
        }
    }

    /// Returns the latest report of each other owner of a partition, or `None` for an owner that has sent none.
    pub(super) fn reports(&self, partition: PartitionId) -> impl Iterator<Item = Option<&OwnerReport>> {
        self.partitions
            .get(&partition)
            .into_iter()
            .flat_map(|state| state.others.values().map(Option::as_ref))
    }

    /// Returns `true` if every owner of the partition is known to have seen all writes that a key's causal
    /// `context` covers. `ours` is the local seen-set.
    pub(super) fn is_seen_by_all(&self, partition: PartitionId, ours: &SeenSet, context: &Context) -> bool {
        self.partitions.get(&partition).is_some_and(|state| is_seen_by_all(&state.others, ours, context))
    }

    /// Returns the time before which all writes that reached the partition's other owners are also stored
    /// locally, as Unix time in milliseconds.
    pub(super) fn stable_before(&self, partition: PartitionId) -> u64 {
        self.partitions.get(&partition).map_or(0, |state| stable_before(&state.others))
    }

    /// Returns the owners that block a key's tombstone GC because they are not known to have seen all its
    /// writes, or `None` if nothing is collectable.
    pub(super) fn blockers(
        &self,
        hashed_key: &HashedKey,
        object: &Object,
        local: (NodeId, &SeenSet),
    ) -> Option<Vec<GcBlocker>> {
        let state = self.partitions.get(&hashed_key.partition)?;
        if !has_garbage(object, state.others.len()) {
            return None;
        }
        let is_missing_versions = |seen: &SeenSet| !seen.includes_context(object.context());
        let others = state.others.iter().filter_map(|(&node, seen)| match seen {
            None => Some(GcBlocker { node, is_missing_versions: false }),
            Some(report) => {
                is_missing_versions(&report.seen).then_some(GcBlocker { node, is_missing_versions: true })
            }
        });
        let ours =
            is_missing_versions(local.1).then_some(GcBlocker { node: local.0, is_missing_versions: true });
        Some(ours.into_iter().chain(others).collect())
    }

    /// Returns the actors whose writes some owner has not seen, and that block tombstone GC of an overdue key
    /// in the partition.
    ///
    /// These are dots that some owner has not seen, even though all owners have sent their seen-sets.
    pub(super) fn blocking_actors(&self, partition: PartitionId, ours: &SeenSet) -> BTreeSet<Actor> {
        let state =
            self.partitions.get(&partition).filter(|state| state.others.values().all(Option::is_some));
        let Some(state) = state else { return BTreeSet::new() };
        let mut actors = BTreeSet::new();
        for Blocked { context, .. } in state.schedule.blocked() {
            let is_missing = |actor: &Actor| !is_seen_by_all(&state.others, ours, &context.for_actor(*actor));
            actors.extend(context.actors().filter(is_missing));
        }
        actors
    }

    /// Returns the other owners that are not known to have seen the newest blocked row of every leaf.
    pub(super) fn blocking_owners(&self, partition: PartitionId) -> Vec<NodeId> {
        let Some(state) = self.partitions.get(&partition) else { return Vec::new() };
        let blocks = |report| state.schedule.blocked().any(|blocked| !has_seen(report, &blocked.context));
        state.others.iter().filter(|(_, report)| blocks(report.as_ref())).map(|(node, _)| *node).collect()
    }
}

impl PartitionGc {
    pub(super) fn other_owners(&self) -> usize {
        self.others.len()
    }

    /// Returns `true` if another owner of the partition matches `predicate`.
    pub(super) fn has_other_owner(&self, predicate: impl Fn(NodeId) -> bool) -> bool {
        self.others.keys().copied().any(predicate)
    }

    /// Returns the time before which all writes that reached the other owners are also stored locally, as Unix
    /// time in milliseconds.
    pub(super) fn stable_before(&self) -> u64 {
        stable_before(&self.others)
    }

    /// Schedules the leaves whose blocked rows can now be collected or purged.
    ///
    /// `delivered_before` returns the time before which every write has reached an owner. Values that expired
    /// by `purge_before` can be purged. It is set if an owner is low on disk space, in which case no sweep is postponed.
    pub(super) fn unblock(
        &mut self,
        limits: &Limits,
        partition: PartitionId,
        owned: &Partition,
        now: u64,
        delivered_before: impl Fn() -> u64,
        purge_before: Option<u64>,
    ) {
        let others = &self.others;
        let is_met = |blocked: &Blocked| {
            is_seen_by_all(others, owned.seen(), &blocked.context)
                && (!blocked.is_lww || blocked.changed_ms <= stable_before(others).min(delivered_before()))
                || blocked.expired_ms.zip(purge_before).is_some_and(|(expired, before)| expired <= before)
        };
        let due = |blocked: &Blocked| {
            let due_ms = gc_due(limits, partition, blocked.changed_ms, blocked.is_lww).min(now);
            if purge_before.is_some() {
                now
            } else {
                backlog_due(limits, partition, due_ms, now, owned.total_scan_cost()).max(now)
            }
        };
        self.schedule.unblock(is_met, owned, due);
        let blocked = self.schedule.blocked().map(|blocked| blocked.since_ms);
        self.blocked_since_ms = blocked.chain(self.schedule.awaits_rewrite_since()).min();
    }
}

fn is_seen_by_all(others: &Reports, ours: &SeenSet, context: &Context) -> bool {
    ours.includes_context(context) && others.values().all(|report| has_seen(report.as_ref(), context))
}

fn has_seen(report: Option<&OwnerReport>, context: &Context) -> bool {
    report.is_some_and(|report| report.seen.includes_context(context))
}

/// Returns the time before which all writes that reached the other owners are also stored locally, as Unix time
/// in milliseconds.
fn stable_before(others: &Reports) -> u64 {
    let times = others.values().map(|report| report.as_ref().map_or(0, |report| report.stable_before_ms));
    times.min().unwrap_or(u64::MAX)
}

/// Returns the time of a key's last write or, for a CRDT key that has fully expired by `now`, of its expiry if
/// that is later. Times are Unix times in milliseconds.
pub(super) fn last_change(hashed_key: &HashedKey, object: &Object, now: u64) -> u64 {
    let end = if hashed_key.key.is_crdt() { object.fully_expires_at() } else { None };
    object.newest_timestamp().millis().max(end.filter(|end| *end <= now).unwrap_or(0))
}

/// Returns `true` if an object has one version, apart from patches, and its value has expired by `millis`
/// (Unix time in milliseconds).
pub(super) fn is_single_expired_value(object: &Object, millis: u64) -> bool {
    let mut whole = object.versions().values().filter(|sibling| !sibling.is_patch());
    match (whole.next(), whole.next()) {
        // A patch may have set, shortened or extended the expiry of its base.
        (Some(only), None) if only.is_base() => object.fully_expires_at().is_some_and(|end| end <= millis),
        (Some(only), None) => !object.has_patch() && only.has_expired(millis),
        _ => false,
    }
}

/// Returns `true` if an object has a tombstone, a causal context without any versions, or an overlong
/// context, which garbage collection can remove.
///
/// That is the case if it has a tombstone, has only a context, or has a context that is longer than its
/// versions and owners account for. Shorter contexts do not grow, and the next put would recreate them.
pub(super) fn has_garbage(object: &Object, others: usize) -> bool {
    let versions = object.versions();
    let is_long = has_long_context(object, others);
    let has_tombstone = || versions.values().any(gramme_object::Sibling::is_tombstone);
    if versions.is_empty() { !object.context().is_empty() } else { is_long || has_tombstone() }
}

/// Returns `true` if an object's context is longer than its versions, this node and the `others` owners account for.
pub(super) fn has_long_context(object: &Object, others: usize) -> bool {
    object.context().len() > object.versions().len() + others + 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_late_sweeps_run_concurrently() {
        let mut gc = TombstoneGc::default();
        assert_eq!(gc.next_sweep_at(0), None);
        gc.queue.push_back((PartitionId { prefix: 0, depth: 3 }, Instant(7)));
        assert_eq!(gc.next_sweep_at(0), Some(Instant(7)));
        assert_eq!(gc.next_sweep_at(3), Some(Instant(7 + 3 * LAG_PER_SWEEP_US)));
    }
}
