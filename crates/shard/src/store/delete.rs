//! Dropping data: delivered hints, versions replaced elsewhere, expired values, and what every owner has seen.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use gramme_api::{GcBlocker, HashedKey, Namespace};
use gramme_base::planted;
use gramme_merkle::Digest;
use gramme_object::Object;
use gramme_ring::{NodeId, PartitionId};
use gramme_step::{
    BatchOp, CachedObject, CommitWaiter, DurabilityLevel, KeyOp, NewDots, RowSummary, StagedUpdate,
    StepContext, Superseded, WriteWaiter, done_status,
};
use gramme_vclock::{Dot, SeenSet};
use gramme_wire::peer::{Priority, ReplicaStatus};

use super::gc::last_change;
use super::{OwnerReport, ShardStore};

/// About how many keys are checked for reclaiming at once.
const GC_CHECK_BATCH_SIZE: usize = 2_048;

/// A partition's disk life and change count. If two of these are equal, no row has changed in between.
pub type ChangeMarker = Option<(u64, u64)>;

impl ShardStore {
    /// Drops a hint that was durably delivered, unless it has changed since.
    pub fn delete_hint(&mut self, cx: &mut StepContext, hashed_key: &HashedKey, stored: Bytes) {
        self.submit(cx, hashed_key, KeyOp::DeleteHint(stored));
    }

    pub(super) fn delete_hint_loaded(
        &mut self,
        cx: &mut StepContext,
        hashed_key: &HashedKey,
        stored: &Bytes,
    ) {
        let (Some(old), Namespace::Hints(target)) =
            (self.cache.cached(hashed_key).cloned(), hashed_key.namespace)
        else {
            return debug_assert!(false, "what is forgotten is a hinted copy, and loaded");
        };
        if old.stored.is_empty() || old.stored != *stored {
            return;
        }
        let entries = (old.row_summary(&hashed_key.key), RowSummary::default());
        let sum = self.hints.replace(target, hashed_key, entries);
        self.remove(cx, hashed_key, &old, vec![sum]);
    }

    /// Commits the removal of a row, together with other changes.
    pub(super) fn remove(
        &mut self,
        cx: &mut StepContext,
        hashed_key: &HashedKey,
        old: &CachedObject,
        extra_changes: Vec<BatchOp>,
    ) {
        let changes = std::iter::once(BatchOp::Removed { hashed_key: hashed_key.clone() })
            .chain(extra_changes)
            .collect();
        let level = old.staged.map_or(DurabilityLevel::Written, |(_, staged)| staged);
        let sequence = cx.commit(changes, level, Priority::Background);
        let (object, stored) = (Arc::new(Object::new()), Bytes::new());
        let cached = CachedObject { object, stored, digest: None, staged: Some((sequence, level)) };
        self.cache.set(hashed_key, cached);
        cx.commits.wait(sequence, level, CommitWaiter::CacheEntry(hashed_key.clone(), sequence));
    }

    /// Updates a partition's tree, record and counters for a changed row. Returns the rows to commit with it.
    pub(super) fn replace(
        &mut self,
        cx: &mut StepContext,
        hashed_key: &HashedKey,
        (old, new): (RowSummary, RowSummary),
        new_dots: NewDots,
    ) -> Option<[BatchOp; 2]> {
        let owned = self.partitions.get_mut(&hashed_key.partition)?;
        let count = |entry: RowSummary| u64::from(entry.digest.is_some_and(|digest| digest != Digest::EMPTY));
        cx.stats.keys = cx.stats.keys + count(new) - count(old);
        let rows = [owned.replace(hashed_key, (old, new)), owned.next_row(new_dots)];
        self.add_bytes(cx, new.bytes.cast_signed() - old.bytes.cast_signed());
        Some(rows)
    }

    /// Buries versions: drops them here, since another replica has seen them replaced, and notifies the writer.
    pub fn drop_superseded(
        &mut self,
        cx: &mut StepContext,
        hashed_key: &HashedKey,
        dots: Vec<Dot>,
        writer: WriteWaiter,
    ) {
        self.submit(cx, hashed_key, KeyOp::DropSuperseded(dots, writer));
    }

    pub(super) fn drop_superseded_loaded(
        &mut self,
        cx: &mut StepContext,
        hashed_key: &HashedKey,
        dots: &[Dot],
        writer: WriteWaiter,
    ) {
        let Some(old) = self.cache.cached(hashed_key).cloned() else {
            debug_assert!(false, "a key is changed that is not loaded");
            return cx.notify(writer, ReplicaStatus::DiskError);
        };
        let level = DurabilityLevel::Written;
        if !self.owns(hashed_key.partition) {
            return cx.notify(writer, ReplicaStatus::NotOwner);
        }
        if !dots.iter().any(|dot| old.object.versions().is_live(*dot)) {
            return cx.notify(writer, done_status(level));
        }
        let object = old.object.filter_versions(|dot| !dots.contains(dot));
        cx.stats.superseded_versions_dropped +=
            (old.object.versions().len() - object.versions().len()) as u64;
        let stored = object.encode().into();
        let new_dots = self.mark_seen(hashed_key, &object, &writer).unwrap_or_default();
        let (object, priority) = (Arc::new(object), Priority::Background);
        let sequence =
            self.stage(cx, hashed_key, StagedUpdate { old: &old, object, stored, new_dots, level, priority });
        cx.notify_when_durable(sequence, level, writer, done_status(level), Superseded::default());
    }

    // What owners have seen.

    pub fn seen(&self, partition: PartitionId) -> Option<(u64, &SeenSet)> {
        self.readable(partition).map(|readable| (readable.disk_id(), readable.seen()))
    }

    /// Starts to record new dots of a partition, for [`Self::has_new_dots`].
    pub fn watch(&mut self, partition: PartitionId) -> Option<usize> {
        self.owned_mut(partition).map(super::Partition::watch)
    }

    pub fn unwatch(&mut self, partition: PartitionId) {
        if let Some(owned) = self.partitions.get_mut(&partition) {
            owned.unwatch();
        }
    }

    /// Whether one of `dots` arrived after `since`, and not in an exchange with `peer`.
    pub fn has_new_dots(&self, partition: PartitionId, since: usize, dots: &SeenSet, peer: NodeId) -> bool {
        self.owned(partition).is_none_or(|owned| owned.has_new_dots(since, dots, peer))
    }

    /// Takes over the synced seen-set of another owner. All data that this owner had then has been merged here.
    pub fn merge_seen(
        &mut self,
        cx: &mut StepContext,
        partition: PartitionId,
        peer: NodeId,
        report: OwnerReport,
    ) {
        let Some(owned) = self.owned_mut(partition) else { return };
        if owned.merge_seen(&report.seen) {
            let row = owned.record();
            cx.commit(vec![row], DurabilityLevel::Written, Priority::Background);
        }
        self.gc.record_report(partition, peer, report);
    }

    /// Time up to which all writes that reached other owners of a partition are here, in milliseconds since 1970.
    pub fn stable_before(&self, partition: PartitionId) -> u64 {
        self.gc.stable_before(partition)
    }

    /// The partitions that have keys to reclaim, with their other owners.
    pub fn gc_partitions(&self) -> impl Iterator<Item = (PartitionId, Vec<NodeId>)> {
        self.gc.pending_partitions()
    }

    /// The owners that block a key's reclaiming. `None` if it has nothing to forget, or this node does not own it.
    pub fn gc_blockers(
        &self,
        local_id: NodeId,
        hashed_key: &HashedKey,
        object: &Object,
    ) -> Option<Vec<GcBlocker>> {
        let owned = self.owned(hashed_key.partition)?;
        self.gc.blockers(hashed_key, object, (local_id, owned.seen()))
    }

    /// A partition's change count, if all staged batches are written.
    pub fn change_count(&self, cx: &StepContext, partition: PartitionId) -> Option<u64> {
        let owned = self.owned(partition)?;
        let (_, is_written) = cx.commits.last(DurabilityLevel::Written);
        is_written.then(|| owned.change_count())
    }

    /// Corrects a partition's size to that of its objects, `bytes`.
    pub fn correct_size(&mut self, cx: &mut StepContext, partition: PartitionId, bytes: u64) {
        let Some(owned) = self.owned_mut(partition) else { return };
        let delta = owned.correct_size(bytes);
        if delta != 0 {
            let row = owned.record();
            self.add_bytes(cx, delta);
            cx.commit(vec![row], DurabilityLevel::Written, Priority::Background);
        }
    }

    /// A partition's change count, including staged batches.
    pub fn change_marker(&self, partition: PartitionId) -> ChangeMarker {
        self.partitions.get(&partition).map(|entry| (entry.disk_id(), entry.change_count()))
    }

    /// Whether a key can be reclaimed now, and is not already queued for it.
    pub fn can_gc(&self, cx: &StepContext, hashed_key: &HashedKey, object: &Object) -> bool {
        let owned = self.owned(hashed_key.partition);
        owned.is_some_and(|owned| self.gc.can_gc(hashed_key, object, owned.seen(), cx.now))
    }

    /// Puts a key's newest state, read by a scan, in the overlay for the next operation.
    pub fn cache_scanned(&mut self, hashed_key: &HashedKey, object: &Object, stored: &Bytes) {
        if self.cache.is_absent(hashed_key) {
            let (object, stored) = (Arc::new(object.clone()), stored.clone());
            self.cache.set(hashed_key, CachedObject { object, stored, digest: None, staged: None });
        }
    }

    /// Reclaims a key found on the disk, now or once every owner has seen what it replaced. In a last-write-wins bucket,
    /// `by_clock` returns the time up to which all writes have reached an owner, in milliseconds since 1970.
    pub fn gc_scanned(
        &mut self,
        cx: &mut StepContext,
        hashed_key: &HashedKey,
        object: &Object,
        lww_stable_before: impl Fn() -> Option<u64>,
    ) {
        if self.can_gc(cx, hashed_key, object) {
            self.submit(cx, hashed_key, KeyOp::Gc(lww_stable_before()));
        } else {
            self.gc.record_scanned(hashed_key, object, cx.now);
        }
    }

    /// Partitions that may have more keys to reclaim than memory lists. Their rows must be read.
    pub fn take_gc_overflow(&mut self) -> BTreeSet<PartitionId> {
        self.gc.take_overflow()
    }

    /// Checks keys that may have something to forget, and reclaims at most `most` of them. Returns how many.
    pub fn run_gc(
        &mut self,
        cx: &mut StepContext,
        max: usize,
        lww_stable_before: impl Fn(&HashedKey) -> Option<u64>,
    ) -> usize {
        let mut ready = Vec::new();
        for partition in self.gc.take_changed(GC_CHECK_BATCH_SIZE) {
            let Some(owned) = self.partitions.get(&partition) else { continue };
            let max = max - ready.len();
            let (now, is_lww) =
                (cx.now.monotonic, |hashed_key: &HashedKey| lww_stable_before(hashed_key).is_some());
            ready.extend(self.gc.take_ready(partition, owned.seen(), now, max, is_lww));
        }
        for hashed_key in &ready {
            self.submit(cx, hashed_key, KeyOp::Gc(lww_stable_before(hashed_key)));
        }
        cx.stats.gc_keys_pending = self.gc.len() as u64;
        ready.len()
    }

    // Expired values.

    /// Takes a partition and a range of its leaves with values that have expired by `millis`, in milliseconds since 1970.
    pub fn take_expired(&mut self, millis: u64) -> Option<(PartitionId, u32, u32)> {
        self.expiry_index.take_due(millis)
    }

    /// Schedules a read of a leaf after `expires`, in milliseconds since 1970.
    pub fn schedule_expiry(&mut self, partition: PartitionId, leaf: u32, expires_at_ms: u64) {
        self.expiry_index.schedule((partition, leaf), expires_at_ms);
    }

    /// Drops a key's values that have expired at this time, in milliseconds since 1970.
    pub fn purge(&mut self, cx: &mut StepContext, hashed_key: &HashedKey, millis: u64, is_lww: bool) {
        self.submit(cx, hashed_key, KeyOp::Purge { millis, is_lww });
    }

    /// Drops expired values. If that ends the key, its row is removed at once, even while another owner is away: any data of
    /// that owner has expired, too ([`gramme_object::Sibling::needs_no_tombstone`]). Last-write-wins buckets keep the row, since an
    /// older write may still arrive that has lost against this one.
    pub(super) fn purge_loaded(
        &mut self,
        cx: &mut StepContext,
        hashed_key: &HashedKey,
        millis: u64,
        is_lww: bool,
    ) {
        let Some(old) = self.cache.cached(hashed_key).cloned() else { return };
        if !self.owns(hashed_key.partition)
            || old.object.purgeable_at(&hashed_key.key).is_none_or(|at| at > millis)
        {
            return;
        }
        let mut object = (*old.object).clone();
        let purged = object.purge(millis);
        cx.stats.values_expired += purged as u64;
        let has_ended =
            object.siblings().iter().all(|(_, sibling)| sibling.is_purged() && sibling.needs_no_tombstone());
        if has_ended && !is_lww {
            object = Object::new();
        }
        self.stage_or_remove(cx, hashed_key, &old, object);
    }

    pub(super) fn gc_loaded(
        &mut self,
        cx: &mut StepContext,
        hashed_key: &HashedKey,
        lww_stable_before: Option<u64>,
    ) {
        let Some(old) = self.cache.cached(hashed_key).cloned() else { return };
        let Some(owned) = self.owned(hashed_key.partition) else { return };
        let is_seen_by_all = self.gc.is_seen_by_all(hashed_key.partition, owned.seen(), old.object.context());
        if !is_seen_by_all && !planted!(GcEarly) {
            return self.gc.record(hashed_key, &old.object, cx.now);
        }
        let lww_stable_before = lww_stable_before
            .map(|stable_before_ms| stable_before_ms.min(self.gc.stable_before(hashed_key.partition)));
        if lww_stable_before
            .is_some_and(|stable_before_ms| last_change(hashed_key, &old.object, cx.now) > stable_before_ms)
        {
            // An older write may still come, and would then be shown.
            return self.gc.record(hashed_key, &old.object, cx.now);
        }
        let object = match lww_stable_before {
            Some(millis) if hashed_key.key.is_crdt() => old.object.gc_crdt(millis),
            Some(millis) => old.object.resolve_lww(millis).after_gc(),
            None => old.object.after_gc(),
        };
        if object == *old.object {
            return;
        }
        cx.stats.gc_keys_collected += 1;
        self.stage_or_remove(cx, hashed_key, &old, object);
    }

    /// Keeps what is left of a key, or removes its row.
    pub(super) fn stage_or_remove(
        &mut self,
        cx: &mut StepContext,
        hashed_key: &HashedKey,
        old: &CachedObject,
        object: Object,
    ) {
        if !object.is_empty() {
            let stored = object.encode().into();
            let new_dots = self.mark_seen(hashed_key, &object, &WriteWaiter::None).unwrap_or_default();
            let (object, level) = (Arc::new(object), DurabilityLevel::Written);
            self.stage(
                cx,
                hashed_key,
                StagedUpdate { old, object, stored, new_dots, level, priority: Priority::Background },
            );
            return;
        }
        let extra_changes = self.replace(
            cx,
            hashed_key,
            (old.row_summary(&hashed_key.key), RowSummary::default()),
            NewDots::new(),
        );
        self.gc.record(hashed_key, &object, cx.now);
        self.remove(cx, hashed_key, old, extra_changes.into_iter().flatten().collect());
    }
}
