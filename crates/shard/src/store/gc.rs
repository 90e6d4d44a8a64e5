//! Tombstone GC: decides when a key's tombstones and context can be deleted (`docs/causality.md`).
//!
//! A tombstone or context prevents superseded versions from reappearing. A grace period would not be safe,
//! because a node can be down, or a message delayed, for longer than any limit. Keys are therefore collected
//! only when it is provably safe. Each owner rejects versions that are in its seen-set but not live. Once
//! every owner has seen everything that a key's context covers, no message or disk can bring any of it back.
//! The key can then drop its whole context in one step. If it were dropped entry by entry, the intermediate
//! contexts would cover too little.
//!
//! Each owner therefore needs the durable seen-sets of the other owners. It receives them in full syncs
//! (`repair/src/antientropy/full_sync.rs`) and keeps them only in memory, because they are sent again.
//!
//! A limited number of candidate keys are queued in memory. The rest are found by the next scan of their
//! partition. Each key waits briefly before it is checked. This is not needed for safety, but saves work if
//! the key is soon written again.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use gramme_api::{GcBlocker, HashedKey};
use gramme_base::planted;
use gramme_object::Object;
use gramme_ring::{NodeId, PartitionId};
use gramme_step::{Instant, Now};
use gramme_vclock::{Actor, Context, SeenSet};

use super::by_partition::ByPartition;

/// The maximum number of keys queued for tombstone GC across all of a shard's partitions.
const MAX_CANDIDATES: usize = 16_384;
/// The time that a key is queued before it is checked for tombstone GC, in microseconds.
const MIN_CANDIDATE_AGE_US: u64 = 3_000_000;

/// How long a key waits for tombstone GC before it is suspected of waiting for writes that no owner will ever
/// receive, in microseconds.
const BLOCKED_AFTER_US: u64 = 15_000_000;

/// A key that is queued for tombstone GC.
#[derive(Debug)]
struct GcCandidate {
    context: Context,
    /// The time of the newest version, or of the key's expiry if that is later, as Unix time in milliseconds.
    written_at_ms: u64,
    since: Instant,
}

/// Another owner's report for tombstone GC, from the last full sync: the writes it has seen, and the time
/// before which it had received all writes.
#[derive(Debug)]
pub struct OwnerReport {
    pub seen: SeenSet,
    /// The time before which every write had reached an owner when the full sync started, as Unix time in
    /// milliseconds.
    pub stable_before_ms: u64,
}

#[derive(Debug, Default)]
struct PartitionGc {
    /// The partition's other owners, each with its latest report of seen writes for tombstone GC.
    others: BTreeMap<NodeId, Option<OwnerReport>>,
    candidates: BTreeMap<HashedKey, GcCandidate>,
    /// Whether the partition may have keys awaiting tombstone GC that are not in the in-memory queue, and so
    /// must be scanned.
    has_overflow: bool,
}

#[derive(Debug, Default)]
pub(super) struct TombstoneGc {
    partitions: ByPartition<PartitionGc>,
    /// The partitions that have changed since their tombstone GC candidates were last checked.
    changed: BTreeSet<PartitionId>,
    /// The partition whose tombstone GC candidates were checked last. The next check starts after it.
    last: Option<PartitionId>,
    count: usize,
}

impl TombstoneGc {
    /// Creates the GC state for this node's partitions, each given with its other owners.
    ///
    /// Their candidates are unknown until the partitions are scanned.
    pub(super) fn new(partitions: impl Iterator<Item = (PartitionId, Vec<NodeId>)>) -> Self {
        let state = |(id, others): (PartitionId, Vec<NodeId>)| {
            let others = others.into_iter().map(|node| (node, None)).collect();
            (id, PartitionGc { others, candidates: BTreeMap::new(), has_overflow: true })
        };
        let partitions = partitions.map(state).collect();
        Self { partitions, changed: BTreeSet::new(), last: None, count: 0 }
    }

    /// Sets the other owners that must have seen a partition's writes before tombstone GC, and discards their
    /// earlier reports of seen writes.
    ///
    /// `others` is `None` if this node no longer owns the partition.
    pub(super) fn set_other_owners(&mut self, partition: PartitionId, others: Option<Vec<NodeId>>) {
        let before = self.partitions.remove(&partition);
        let Some(others) = others else {
            self.count -= before.map_or(0, |state| state.candidates.len());
            self.changed.remove(&partition);
            return;
        };
        let others = others.into_iter().map(|node| (node, None)).collect();
        let (candidates, has_overflow) =
            before.map_or((BTreeMap::new(), true), |state| (state.candidates, state.has_overflow));
        self.partitions.insert(partition, PartitionGc { others, candidates, has_overflow });
        // If there are no other owners, keys can be collected immediately.
        self.changed.insert(partition);
    }

    /// Returns the number of keys queued for tombstone GC.
    pub(super) const fn len(&self) -> usize {
        self.count
    }

    /// Returns the partitions that have keys queued for tombstone GC, each with its other owners.
    pub(super) fn pending_partitions(&self) -> impl Iterator<Item = (PartitionId, Vec<NodeId>)> {
        let waiting = self.partitions.iter().filter(|(_, state)| !state.candidates.is_empty());
        waiting.map(|(id, state)| (*id, state.others.keys().copied().collect()))
    }

    /// Adds a key to the tombstone GC queue, updates its entry or removes it, according to the key's new
    /// state.
    pub(super) fn record(&mut self, hashed_key: &HashedKey, object: &Object, now: Now) {
        let Some(state) = self.partitions.get_mut(&hashed_key.partition) else { return };
        if !state.is_candidate(hashed_key, object, now) {
            if !state.candidates.is_empty() {
                self.count -= usize::from(state.candidates.remove(hashed_key).is_some());
            }
            return;
        }
        let candidate = GcCandidate {
            context: object.context().clone(),
            written_at_ms: last_change(hashed_key, object, now),
            since: now.monotonic,
        };
        self.changed.insert(hashed_key.partition);
        if let Some(before) = state.candidates.get_mut(hashed_key) {
            *before = candidate;
            return;
        }
        let has_capacity = self.reserve_capacity(hashed_key.partition);
        let Some(state) = self.partitions.get_mut(&hashed_key.partition) else { return };
        if has_capacity {
            state.candidates.insert(hashed_key.clone(), candidate);
            self.count += 1;
        } else {
            state.has_overflow = true;
        }
    }

    /// Makes space in the GC queue for one more key of `partition`. Returns `false` if there is none.
    ///
    /// If the queue is full, the partition with the most candidates loses half of them, unless it is
    /// `partition` itself. Otherwise one partition with an unreachable owner could block GC for all other
    /// partitions.
    fn reserve_capacity(&mut self, partition: PartitionId) -> bool {
        if self.count < MAX_CANDIDATES {
            return true;
        }
        let largest = self.partitions.iter_mut().max_by_key(|(_, state)| state.candidates.len());
        let Some((_, state)) = largest.filter(|(id, _)| **id != partition) else { return false };
        let middle = state.candidates.keys().nth(state.candidates.len() / 2).cloned();
        if let Some(middle) = middle {
            self.count -= state.candidates.split_off(&middle).len();
            state.has_overflow = true;
        }
        true
    }

    /// Returns `true` if a key's tombstones can be garbage-collected now, because every owner has seen its
    /// writes, and it is not already queued. `ours` is the local seen-set.
    pub(super) fn can_gc(&self, hashed_key: &HashedKey, object: &Object, ours: &SeenSet, now: Now) -> bool {
        let state = self
            .partitions
            .get(&hashed_key.partition)
            .filter(|state| !state.candidates.contains_key(hashed_key));
        state.is_some_and(|state| {
            state.is_candidate(hashed_key, object, now) && state.is_seen_by_all(ours, object.context())
        })
    }

    /// Queues a key found by a scan if it is a GC candidate.
    ///
    /// An existing candidate is left unchanged, because the scanned state may be outdated.
    pub(super) fn record_scanned(&mut self, hashed_key: &HashedKey, object: &Object, now: Now) {
        let state = self.partitions.get(&hashed_key.partition);
        let Some(state) = state.filter(|state| !state.candidates.contains_key(hashed_key)) else { return };
        if state.is_candidate(hashed_key, object, now) {
            self.record(hashed_key, object, now);
        }
    }

    /// Returns the partitions to scan for more keys to garbage-collect, because the in-memory tombstone GC
    /// queue may have missed some, and clears their flags.
    ///
    /// A partition is returned if the queue has enough free space, or if none of its keys are queued.
    pub(super) fn take_overflow(&mut self) -> BTreeSet<PartitionId> {
        // `reserve_capacity` may just have removed half of a partition's candidates.
        let has_capacity = self.count < MAX_CANDIDATES / 4;
        let is_due =
            |state: &PartitionGc| state.has_overflow && (has_capacity || state.candidates.is_empty());
        let overflowed = self.partitions.iter_mut().filter(|(_, state)| is_due(state));
        overflowed
            .map(|(id, state)| {
                state.has_overflow = false;
                *id
            })
            .collect()
    }

    /// Records which writes another owner of a partition has seen (its seen-set), for tombstone GC. All data
    /// that the owner held at that time must have been merged locally.
    pub(super) fn record_report(&mut self, partition: PartitionId, node: NodeId, report: OwnerReport) {
        let theirs = self.partitions.get_mut(&partition).and_then(|state| state.others.get_mut(&node));
        if let Some(theirs) = theirs {
            *theirs = Some(report);
            self.changed.insert(partition);
        }
    }

    /// Returns `true` if every owner of the partition is known to have seen all writes that a key's causal
    /// `context` covers. `ours` is the local seen-set.
    pub(super) fn is_seen_by_all(&self, partition: PartitionId, ours: &SeenSet, context: &Context) -> bool {
        self.partitions.get(&partition).is_some_and(|state| state.is_seen_by_all(ours, context))
    }

    /// Returns the time before which all writes that reached the partition's other owners are also stored
    /// locally, as Unix time in milliseconds.
    pub(super) fn stable_before(&self, partition: PartitionId) -> u64 {
        self.partitions.get(&partition).map_or(0, PartitionGc::stable_before)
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

    /// Marks a partition so that its GC candidates are checked again.
    pub(super) fn mark_changed(&mut self, partition: PartitionId) {
        self.changed.insert(partition);
    }

    /// Returns the writer IDs (actors) whose writes some owner has not seen, and that have long blocked
    /// tombstone GC of a key in the partition.
    ///
    /// These are dots that some owner has not seen, even though all owners have sent their seen-sets.
    pub(super) fn blocking_actors(
        &self,
        partition: PartitionId,
        ours: &SeenSet,
        now: Instant,
    ) -> BTreeSet<Actor> {
        let Some(state) = self.partitions.get(&partition) else { return BTreeSet::new() };
        let Some(others) = state.others.values().map(Option::as_ref).collect::<Option<Vec<_>>>() else {
            return BTreeSet::new();
        };
        let blocked = state.candidates.values().filter(|candidate| candidate.since + BLOCKED_AFTER_US <= now);
        let is_missing = |actor: &Actor, context: &Context| {
            let actor_context = context.for_actor(*actor);
            !ours.includes_context(&actor_context)
                || others.iter().any(|report| !report.seen.includes_context(&actor_context))
        };
        blocked
            .flat_map(|candidate| {
                let mut actors: BTreeSet<Actor> = candidate.context.actors().collect();
                actors.retain(|actor| is_missing(actor, &candidate.context));
                actors
            })
            .collect()
    }

    /// Removes and returns the next changed partitions to check for tombstone GC, in round-robin order, with
    /// about `keys` queued keys in total.
    pub(super) fn take_changed(&mut self, keys: usize) -> Vec<PartitionId> {
        let last = self.last.unwrap_or(PartitionId { prefix: 0, depth: 0 });
        let later = self.changed.range((Bound::Excluded(last), Bound::Unbounded));
        let mut sum = 0;
        let waiting = |id: &PartitionId| self.partitions.get(id).map_or(0, |state| state.candidates.len());
        let batch = later.chain(self.changed.range(..=last)).copied().take_while(|id| {
            let before = sum;
            sum += waiting(id);
            before < keys
        });
        let batch: Vec<_> = batch.collect();
        batch.iter().for_each(|id| {
            self.changed.remove(id);
        });
        self.last = batch.last().copied().or(self.last);
        batch
    }

    /// Removes and returns at most `max` of a partition's keys queued for tombstone GC that have waited long
    /// enough and are safe to collect.
    ///
    /// `is_lww` reports whether a key is in a last-write-wins bucket.
    pub(super) fn take_ready(
        &mut self,
        partition: PartitionId,
        ours: &SeenSet,
        now: Instant,
        max: usize,
        is_lww: impl Fn(&HashedKey) -> bool,
    ) -> Vec<HashedKey> {
        let Some(state) = self.partitions.get_mut(&partition) else { return Vec::new() };
        let is_old_enough = |candidate: &GcCandidate| candidate.since + MIN_CANDIDATE_AGE_US <= now;
        let stable_before_ms = state.stable_before();
        let is_ready = |(hashed_key, candidate): &(&HashedKey, &GcCandidate)| {
            is_old_enough(candidate)
                && (state.is_seen_by_all(ours, &candidate.context) || planted!(GcEarly))
                && (candidate.written_at_ms <= stable_before_ms || !is_lww(hashed_key))
        };
        let ready = state.candidates.iter().filter(is_ready);
        let ready: Vec<HashedKey> = ready.map(|(hashed_key, _)| hashed_key.clone()).take(max).collect();
        for hashed_key in &ready {
            state.candidates.remove(hashed_key);
        }
        self.count -= ready.len();
        if ready.len() == max || state.candidates.values().any(|candidate| !is_old_enough(candidate)) {
            self.changed.insert(partition);
        }
        ready
    }
}

impl PartitionGc {
    /// Returns `true` if a key has anything for tombstone GC to collect. A CRDT key is collected as a whole
    /// once it has fully expired.
    fn is_candidate(&self, hashed_key: &HashedKey, object: &Object, now: Now) -> bool {
        has_garbage(object, self.others.len())
            || !object.is_empty() && expired_at(hashed_key, object, now).is_some()
    }

    fn is_seen_by_all(&self, ours: &SeenSet, context: &Context) -> bool {
        let has = |report: &Option<OwnerReport>| {
            report.as_ref().is_some_and(|report| report.seen.includes_context(context))
        };
        ours.includes_context(context) && self.others.values().all(has)
    }

    /// Returns the time before which all writes that reached the other owners are also stored locally, as
    /// Unix time in milliseconds.
    fn stable_before(&self) -> u64 {
        self.others
            .values()
            .map(|report| report.as_ref().map_or(0, |report| report.stable_before_ms))
            .min()
            .unwrap_or(u64::MAX)
    }
}

/// Returns the time at which a CRDT key fully expired, as Unix time in milliseconds, or `None` if it has not.
fn expired_at(hashed_key: &HashedKey, object: &Object, now: Now) -> Option<u64> {
    hashed_key
        .key
        .is_crdt()
        .then(|| object.fully_expires_at())?
        .filter(|end| *end <= now.wall_clock_us / 1_000)
}

/// Returns the time of a key's last write, or of its expiry if that is later, as Unix time in milliseconds.
pub(super) fn last_change(hashed_key: &HashedKey, object: &Object, now: Now) -> u64 {
    object.newest_timestamp().millis().max(expired_at(hashed_key, object, now).unwrap_or(0))
}

/// Returns `true` if an object has a tombstone, a causal context without any versions, or an overlong
/// context, which garbage collection can remove.
///
/// That is the case if it has a tombstone, has only a context, or has a context that is longer than its
/// versions and owners account for. Shorter contexts do not grow, and the next put would recreate them.
pub(super) fn has_garbage(object: &Object, others: usize) -> bool {
    let versions = object.versions();
    let is_long = object.context().len() > versions.len() + others + 1;
    let has_tombstone = || versions.values().any(gramme_object::Sibling::is_tombstone);
    if versions.is_empty() { !object.context().is_empty() } else { is_long || has_tombstone() }
}

#[cfg(test)]
mod tests {
    use gramme_api::Namespace;
    use gramme_object::{Key, Sibling, Timestamp};
    use gramme_ring::KeyHash;
    use gramme_vclock::Dot;

    use super::*;

    const START: Now = Now { monotonic: Instant(0), wall_clock_us: 0 };

    /// Tombstone GC continues in other partitions while one partition has an unreachable owner and more
    /// deleted keys than the queue holds.
    #[test]
    fn blocked_partition_does_not_starve_gc_of_others() {
        let partitions = [0, 1].map(|prefix| PartitionId { prefix, depth: 1 });
        let mut gc = TombstoneGc::new(partitions.into_iter().map(|id| (id, vec![NodeId(2)])));
        assert_eq!(gc.take_overflow().len(), 2);
        let deleted = Sibling {
            timestamp: Timestamp::from_millis(1),
            write_id: 1,
            expires_at_ms: None,
            content: None,
            origin: Default::default(),
        };
        let object = Object::from_write(&Context::new(), Dot::new(Actor(1), 1), deleted);
        let hashed_key = |partition, number: u64| {
            let key = Key::new("default", "b", number.to_string()).expect("valid");
            HashedKey { namespace: Namespace::Data, partition, hash: KeyHash(number), key }
        };
        (0..20_000).for_each(|number| gc.record(&hashed_key(partitions[0], number), &object, START));
        // A single delete in another partition does not trigger a rescan of the blocked partition.
        let mut all = SeenSet::new();
        all.insert(Dot::new(Actor(1), 1));
        gc.record(&hashed_key(partitions[1], 1), &object, START);
        gc.record_report(
            partitions[1],
            NodeId(2),
            OwnerReport { seen: all.clone(), stable_before_ms: u64::MAX },
        );
        assert_eq!(
            gc.take_ready(partitions[1], &all, Instant(2 * MIN_CANDIDATE_AGE_US), 9, |_| true).len(),
            1
        );
        assert!(!gc.take_overflow().contains(&partitions[0]));
        (0..20_000).for_each(|number| gc.record(&hashed_key(partitions[1], number), &object, START));
        let waiting = partitions.map(|id| gc.partitions.get(&id).expect("kept").candidates.len());
        assert!(gc.len() == waiting[0] + waiting[1] && gc.len() <= MAX_CANDIDATES, "{waiting:?}");
        assert!(waiting.iter().all(|count| *count > MAX_CANDIDATES / 8), "{waiting:?}");
        // Overflowed keys are rescanned once the queue has space, or once their partition has no queued keys.
        assert!(gc.take_overflow().is_empty());
        assert_eq!(
            gc.take_ready(partitions[1], &all, Instant(2 * MIN_CANDIDATE_AGE_US), usize::MAX, |_| true).len(),
            waiting[1]
        );
        assert!(gc.take_overflow().contains(&partitions[1]));
    }
}
