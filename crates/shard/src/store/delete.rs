//! Deletes data from the store: delivered hints, superseded versions, expired values, and tombstones that
//! every owner has seen.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use gramme_api::{GcBlocker, HashedKey, Namespace};
use gramme_base::{debug_panic, planted};
use gramme_merkle::Digest;
use gramme_object::{Object, StoredObject};
use gramme_ring::{NodeId, PartitionId};
use gramme_step::{
    BatchOp, CachedObject, CommitWaiter, DurabilityLevel, KeyOp, NewDots, Rejection, RowSummary,
    StagedUpdate, StepContext, WriteWaiter, done_status,
};
use gramme_vclock::{Context, Dot, SeenSet};
use gramme_wire::peer::{PartitionBallots, Priority, ReplicaStatus};

use super::arrivals::Arrivals;
use super::gc::{is_single_expired_value, last_change};
use super::merge::min_level;
use super::{OwnerReport, ShardStore};

/// How long before a partition's next sweep the other owners' reports are kept up to date, in milliseconds.
const REPORT_LEAD_MS: u64 = 20_000;
/// The maximum number of gaps in a seen-set that a recovering owner sends to its peers.
const MAX_RECOVERING_GAPS: usize = 256;

/// A partition's disk ID and change count, which are compared between two times to detect whether any of its
/// rows changed. If two markers are equal, no row changed between them.
pub type ChangeMarker = Option<(u64, u64)>;

impl ShardStore {
    /// Deletes a hint that was durably delivered, unless it has changed since it was sent.
    pub fn delete_hint(&mut self, cx: &mut StepContext, hashed_key: &HashedKey, sent: &StoredObject) {
        self.submit(cx, hashed_key, KeyOp::DeleteHint(sent.head().clone()));
    }

    pub(super) fn delete_hint_loaded(&mut self, cx: &mut StepContext, hashed_key: &HashedKey, head: &Bytes) {
        let (Some(old), Namespace::Hints(target)) =
            (self.cache.cached(hashed_key).cloned(), hashed_key.namespace)
        else {
            return debug_panic!("the row to delete must be a loaded hint");
        };
        if old.stored.is_empty() || old.stored.head() != head {
            return;
        }
        let entries = (old.row_summary(&hashed_key.key), RowSummary::default());
        let sum = self.hints.replace(target, hashed_key, entries);
        self.remove(cx, hashed_key, &old, vec![sum]);
    }

    /// Commits the removal of a row in one batch with `extra_changes`.
    pub(super) fn remove(
        &mut self,
        cx: &mut StepContext,
        hashed_key: &HashedKey,
        old: &CachedObject,
        extra_changes: Vec<BatchOp>,
    ) {
        let mut changes = std::iter::once(BatchOp::Removed { hashed_key: hashed_key.clone() })
            .chain(extra_changes)
            .collect();
        if !planted!(IndexKeepRemoved) {
            self.indexes.on_change(cx, hashed_key, (&old.object, &Object::new()), &mut changes);
        }
        let level = old.staged.map_or(min_level(hashed_key), |(_, staged)| staged);
        let sequence = cx.commit(changes, level, Priority::Background);
        let object = Arc::new(Object::new());
        let stored = StoredObject::default();
        let cached = CachedObject { object, stored, digest: None, staged: Some((sequence, level)) };
        self.cache.stage(hashed_key, cached);
        cx.commits.wait(sequence, level, CommitWaiter::CacheEntry(hashed_key.clone(), sequence));
    }

    /// Updates a partition's Merkle tree and counters for a changed row. Returns the leaf's row, which must be committed in
    /// the same batch as the key and [`Self::next_row`].
    pub(super) fn replace(
        &mut self,
        cx: &mut StepContext,
        hashed_key: &HashedKey,
        (old, new): (RowSummary, RowSummary),
    ) -> Option<BatchOp> {
        let owned = self.partitions.get_mut(&hashed_key.partition)?;
        let count = |entry: RowSummary| i64::from(entry.digest.is_some_and(|digest| digest != Digest::EMPTY));
        let leaf = owned.replace(hashed_key, (old, new));
        self.add_to_counts(cx, count(new) - count(old), new.bytes.cast_signed() - old.bytes.cast_signed());
        Some(leaf)
    }

    /// Returns the metadata for a batch that changes rows of `partition`.
    pub(super) fn next_row(&mut self, partition: PartitionId, new_dots: NewDots) -> Option<BatchOp> {
        self.partitions.get_mut(&partition).map(|entry| entry.next_row(new_dots))
    }

    /// Drops the local versions of a key that another replica reports as overwritten, and notifies `writer`
    /// once the change is written.
    ///
    /// `successors` are the other replica's versions, whose merge the caller has already submitted. Nothing is dropped
    /// if that merge fails, for example for lack of disk space.
    pub fn drop_superseded(
        &mut self,
        cx: &mut StepContext,
        hashed_key: &HashedKey,
        dots: Vec<Dot>,
        successors: Vec<Dot>,
        writer: WriteWaiter,
    ) {
        self.submit(cx, hashed_key, KeyOp::DropSuperseded { dots, successors, writer });
    }

    pub(super) fn drop_superseded_loaded(
        &mut self,
        cx: &mut StepContext,
        hashed_key: &HashedKey,
        dots: &[Dot],
        successors: &[Dot],
        writer: WriteWaiter,
    ) {
        let Some(old) = self.cache.cached(hashed_key).cloned() else {
            debug_panic!("modified a key that is not loaded");
            return cx.notify(writer, ReplicaStatus::DiskError);
        };
        let level = DurabilityLevel::Written;
        if !self.owns(hashed_key.partition) {
            return cx.notify(writer, ReplicaStatus::NotOwner);
        }
        if !dots.iter().any(|dot| old.object.versions().is_live(*dot)) {
            return cx.notify(writer, done_status(level));
        }
        if !successors.iter().all(|dot| self.has_seen(hashed_key, *dot)) {
            return cx.notify(writer, ReplicaStatus::Overloaded);
        }
        if hashed_key.key.is_strict() {
            // The floor and the seen-set protect a strict key without a row.
            cx.stats.superseded_versions_dropped += 1;
            self.stage_or_remove(cx, hashed_key, &old, Object::new());
            return cx.notify_after_barrier(writer, level);
        }
        let object = old.object.filter_versions(|dot| !dots.contains(dot));
        cx.stats.superseded_versions_dropped +=
            (old.object.versions().len() - object.versions().len()) as u64;
        let new_dots = self.mark_seen(hashed_key, &object, &writer).unwrap_or_default();
        let object = Arc::new(object);
        let priority = Priority::Background;
        let sequence = self.stage(
            cx,
            hashed_key,
            StagedUpdate { old: &old, object, encoded: None, new_dots, level, priority },
        );
        cx.notify_when_durable(sequence, level, writer, done_status(level), Rejection::None);
    }

    // Seen-sets and tombstone GC.

    /// Returns a partition's disk ID and the seen-set to send to a peer, or `None` if it is not readable here.
    ///
    /// During a recovery, the set grows with the copied rows, and peers request it every few seconds. A large one is
    /// replaced by the empty set, with which the peer adopts and collects nothing.
    pub fn seen(&self, partition: PartitionId) -> Option<(u64, &SeenSet)> {
        static EMPTY: SeenSet = SeenSet::new();
        let readable = self.readable(partition)?;
        let is_withheld = readable.is_owned()
            && readable.is_recovering()
            && readable.seen().gap_count() > MAX_RECOVERING_GAPS;
        Some((readable.disk_id(), if is_withheld { &EMPTY } else { readable.seen() }))
    }

    /// Starts recording the writes that reach a partition from elsewhere during a full sync from `peer`. Returns `None` if
    /// this node does not own the partition.
    pub fn watch(&mut self, partition: PartitionId, peer: NodeId) -> Option<()> {
        let replaced = self.owned_mut(partition)?.arrivals.insert(peer, Arrivals::default());
        debug_assert!(replaced.is_none(), "a full sync from this peer is already running");
        Some(())
    }

    /// Ends the recording that [`Self::watch`] started.
    pub fn unwatch(&mut self, partition: PartitionId, peer: NodeId) {
        if let Some(entry) = self.partitions.get_mut(&partition) {
            entry.arrivals.remove(&peer);
        }
    }

    pub(super) fn arrivals(&self, partition: PartitionId, peer: NodeId) -> Option<&Arrivals> {
        self.owned(partition)?.arrivals.get(&peer)
    }

    /// Returns `true` if any of the given dots may have reached the partition after the full sync from `peer` started,
    /// other than through anti-entropy with `peer`.
    pub fn has_new_dots(&self, partition: PartitionId, dots: &SeenSet, peer: NodeId) -> bool {
        self.arrivals(partition, peer).is_none_or(|arrivals| arrivals.has_any_of(dots))
    }

    /// Merges another owner's synced seen-set for a partition into the local one, and raises the partition's promise
    /// and floor to at least `ballots`.
    ///
    /// All data that the owner had at that time must already have been merged locally. Commits at most one batch,
    /// because one exchange may finish the syncs of all partitions at once.
    pub fn finish_full_sync(
        &mut self,
        cx: &mut StepContext,
        partition: PartitionId,
        peer: NodeId,
        report: OwnerReport,
        ballots: PartitionBallots,
    ) {
        let Some(owned) = self.owned_mut(partition) else {
            return debug_panic!("the partition is not owned");
        };
        let has_new_dots = owned.merge_seen(&report.seen);
        if ballots.promise > owned.ballots.promise || ballots.floor > owned.ballots.floor {
            // The same record holds the seen-set.
            self.raise_ballots(cx, partition, ballots);
        } else if has_new_dots {
            let row = owned.record();
            cx.commit(vec![row], DurabilityLevel::Written, Priority::Background);
        }
        self.gc.record_report(partition, peer, report);
    }

    /// Returns the time before which all writes that reached the partition's other owners are also stored
    /// locally, as Unix time in milliseconds.
    pub fn stable_before(&self, partition: PartitionId) -> u64 {
        self.gc.stable_before(partition)
    }

    /// Records another owner's report of seen writes for tombstone GC, if this node has seen all of them too.
    ///
    /// # Errors
    /// Returns the report if it contains a write that this node has not seen.
    pub fn try_record_report(
        &mut self,
        partition: PartitionId,
        peer: NodeId,
        report: OwnerReport,
    ) -> Result<(), OwnerReport> {
        if !self.owned(partition).is_some_and(|owned| owned.seen().includes(&report.seen)) {
            return Err(report);
        }
        // A full sync may have delivered a newer report, on which keys were already collected.
        if report.stable_before_ms >= self.gc.stable_before(partition) {
            self.gc.record_report(partition, peer, report);
        }
        Ok(())
    }

    /// Returns the partitions that have keys waiting for tombstone GC, each with its other owners.
    pub fn gc_partitions(&self) -> impl Iterator<Item = (PartitionId, Vec<NodeId>)> {
        self.gc.partitions_where(|schedule| schedule.pending() > 0)
    }

    /// Returns the partitions that have overdue keys that are not yet safe to garbage-collect, each with its
    /// other owners.
    pub fn gc_blocked_partitions(&self) -> impl Iterator<Item = (PartitionId, Vec<NodeId>)> {
        self.gc.partitions_where(|schedule| schedule.blocked().next().is_some())
    }

    /// Returns the number of gaps in the seen-set of `partition`, or zero if this node does not own it.
    pub fn gap_count(&self, partition: PartitionId) -> usize {
        self.owned(partition).map_or(0, |owned| owned.seen().gap_count())
    }

    /// Returns the owned partitions whose seen-sets have more than `gaps` gaps.
    pub fn partitions_with_gaps(&self, gaps: usize) -> impl Iterator<Item = PartitionId> {
        self.partitions.iter().map(|(id, _)| *id).filter(move |id| self.gap_count(*id) > gaps)
    }

    /// Returns a lower bound on the number of keys that wait for tombstone GC.
    pub const fn gc_pending_keys(&self) -> u64 {
        self.gc.pending_keys
    }

    /// Returns the longest time for which a due sweep or a scanned key has waited, in microseconds.
    pub const fn gc_lag_us(&self) -> u64 {
        self.gc.lag_us
    }

    /// Returns `true` if tombstone GC is blocked for a key in a last-write-wins bucket. Such a key waits for all
    /// members, not only for its owners.
    pub fn is_lww_gc_blocked(&self) -> bool {
        self.gc.partitions.values().any(|state| state.schedule.blocked().any(|blocked| blocked.is_lww))
    }

    /// Returns the partitions for which tombstone GC needs current reports from the other owners at `now`
    /// (Unix time in milliseconds), in ascending order.
    pub fn gc_report_partitions(&self, cx: &StepContext, now: u64) -> Vec<PartitionId> {
        let soon = now.saturating_add(REPORT_LEAD_MS);
        let all = self.gc.partitions.iter();
        all.filter(|(_, state)| {
            state.schedule.is_due(soon, cx.gc_urgency())
                || state.schedule.blocked().next().is_some()
                || !state.snapshots.is_empty()
        })
        .map(|(id, _)| *id)
        .collect()
    }

    /// Returns the owners that are blocking tombstone GC of a key.
    ///
    /// Returns `None` if the key has nothing to collect or this node does not own it.
    pub fn gc_blockers(
        &self,
        local_id: NodeId,
        hashed_key: &HashedKey,
        object: &Object,
    ) -> Option<Vec<GcBlocker>> {
        let owned = self.owned(hashed_key.partition)?;
        self.gc.blockers(hashed_key, object, (local_id, owned.seen()))
    }

    /// Returns a partition's count of row changes, or `None` unless this node owns it and all pending write
    /// batches have reached the commit log.
    pub fn change_count(&self, cx: &StepContext, partition: PartitionId) -> Option<u64> {
        let owned = self.owned(partition)?;
        let (_, is_written) = cx.commits.last(DurabilityLevel::Written);
        is_written.then(|| owned.change_count())
    }

    /// Corrects a partition's recorded size to `bytes`, the measured size of its objects.
    pub fn correct_size(&mut self, cx: &mut StepContext, partition: PartitionId, bytes: u64) {
        let Some(owned) = self.owned_mut(partition) else {
            return debug_panic!("the partition is not owned");
        };
        let delta = owned.correct_size(bytes);
        if delta != 0 {
            let row = owned.record();
            self.add_to_counts(cx, 0, delta);
            cx.commit(vec![row], DurabilityLevel::Written, Priority::Background);
        }
    }

    /// Returns a value that changes whenever a row of the partition changes, including by writes that are not
    /// yet durable.
    pub fn change_marker(&self, partition: PartitionId) -> ChangeMarker {
        self.partitions.get(&partition).map(|entry| (entry.disk_id(), entry.change_count()))
    }

    /// Returns the partitions that must be scanned once to find their existing garbage, such as those that this
    /// node has started to own. Each is returned only once.
    pub fn take_unindexed(&mut self) -> BTreeSet<PartitionId> {
        self.gc.take_unindexed()
    }

    // Expired values and tombstones.

    /// Purges the expired values of a loaded key.
    ///
    /// If no remaining version needs a tombstone ([`gramme_object::Sibling::needs_no_tombstone`]), the row is
    /// removed immediately, even while another owner is unreachable, because that owner's data has expired
    /// too. Last-write-wins buckets keep the row, because an older write that loses to this one may still
    /// arrive.
    pub(super) fn purge_loaded(
        &mut self,
        cx: &mut StepContext,
        hashed_key: &HashedKey,
        millis: u64,
        is_lww: bool,
    ) {
        let Some(old) = self.cache.cached(hashed_key).cloned() else {
            return debug_panic!("the key is not loaded");
        };
        if !self.owns(hashed_key.partition)
            || old.object.purgeable_at(&hashed_key.key).is_none_or(|at| at > millis)
        {
            return;
        }
        let (object, purged) = after_purge(&old.object, millis, is_lww);
        cx.stats.values_expired += purged as u64;
        self.stage_or_remove(cx, hashed_key, &old, object);
    }

    /// Purges the value of a loaded CRDT key, if it has a single whole version and has expired by `millis`.
    pub(super) fn purge_crdt_loaded(&mut self, cx: &mut StepContext, hashed_key: &HashedKey, millis: u64) {
        let Some(old) = self.cache.cached(hashed_key).cloned() else {
            return debug_panic!("the key is not loaded");
        };
        if self.owns(hashed_key.partition) && is_single_expired_value(&old.object, millis) {
            let mut object = (*old.object).clone();
            object.purge_all();
            cx.stats.values_expired += 1;
            self.stage_or_remove(cx, hashed_key, &old, object);
        }
    }

    /// Returns `true` if every owner has seen all writes in a key's `context`, and the versions that were `live` in it.
    pub(super) fn can_drop_context(
        &self,
        partition: PartitionId,
        context: &Context,
        mut live: impl Iterator<Item = Dot>,
    ) -> bool {
        // An owner that lacks a version of a retired actor accepts it only together with its context.
        let is_received = |dot| self.gc.reports(partition).flatten().all(|report| report.seen.contains(dot));
        self.owned(partition).is_some_and(|owned| {
            self.gc.is_seen_by_all(partition, owned.seen(), context) && live.all(is_received)
                || planted!(GcEarly)
        })
    }

    /// Returns a key's state after tombstone GC, or `None` if collecting it is not safe yet.
    ///
    /// For a last-write-wins bucket, `lww_stable_before` is the time before which all writes have reached an
    /// owner. Times are Unix times in milliseconds.
    pub(super) fn after_gc(
        &self,
        hashed_key: &HashedKey,
        object: &Object,
        lww_stable_before: Option<u64>,
        now: u64,
    ) -> Option<Object> {
        if hashed_key.key.is_strict() {
            return self.after_strict_gc(hashed_key.partition, object);
        }
        if !self.can_drop_context(hashed_key.partition, object.context(), object.versions().dots()) {
            return None;
        }
        match lww_stable_before.map(|millis| millis.min(self.gc.stable_before(hashed_key.partition))) {
            // An older write may still arrive, and would become visible.
            Some(millis) if last_change(hashed_key, object, now) > millis => None,
            Some(millis) if hashed_key.key.is_crdt() => Some(object.gc_crdt(millis)),
            Some(millis) => Some(object.resolve_lww(millis).after_gc()),
            None => Some(object.after_gc()),
        }
    }

    pub(super) fn gc_loaded(
        &mut self,
        cx: &mut StepContext,
        hashed_key: &HashedKey,
        lww_stable_before: Option<u64>,
    ) {
        let Some(old) = self.cache.cached(hashed_key).cloned() else {
            return debug_panic!("the key is not loaded");
        };
        let now = cx.now.wall_clock_us / 1_000;
        let Some(object) = self.after_gc(hashed_key, &old.object, lww_stable_before, now) else {
            let leaf = self.leaf_of(hashed_key);
            return self.retry_sweep(cx, hashed_key.partition, leaf);
        };
        if object == *old.object {
            return;
        }
        cx.stats.gc_keys_collected += 1;
        // An expired CRDT key is usually collected without a purge.
        if hashed_key.key.is_crdt() && object.is_empty() && old.object.has_value() {
            cx.stats.values_expired += u64::from(old.object.fully_expires_at().is_some_and(|end| end > 0));
        }
        self.stage_or_remove(cx, hashed_key, &old, object);
    }

    /// Submits `object` to storage as a key's new state after garbage collection or expiry, or removes the
    /// row if the object is empty.
    pub(super) fn stage_or_remove(
        &mut self,
        cx: &mut StepContext,
        hashed_key: &HashedKey,
        old: &CachedObject,
        object: Object,
    ) {
        if !object.is_empty() {
            let new_dots = self.mark_seen(hashed_key, &object, &WriteWaiter::None).unwrap_or_default();
            let object = Arc::new(object);
            let level = DurabilityLevel::Written;
            self.stage(
                cx,
                hashed_key,
                StagedUpdate { old, object, encoded: None, new_dots, level, priority: Priority::Background },
            );
            return;
        }
        let leaf = self.replace(cx, hashed_key, (old.row_summary(&hashed_key.key), RowSummary::default()));
        let metadata = self.next_row(hashed_key.partition, NewDots::new());
        self.schedule_gc(cx, hashed_key, old, &object, 0);
        self.remove(cx, hashed_key, old, leaf.into_iter().chain(metadata).collect());
    }
}

/// Returns a key's state without the values that have expired by `millis`, and the number of these values.
pub(super) fn after_purge(object: &Object, millis: u64, is_lww: bool) -> (Object, usize) {
    let mut object = object.clone();
    let purged = object.purge(millis);
    let has_ended =
        object.siblings().iter().all(|(_, sibling)| sibling.is_purged() && sibling.needs_no_tombstone());
    (if has_ended && !is_lww { Object::new() } else { object }, purged)
}
