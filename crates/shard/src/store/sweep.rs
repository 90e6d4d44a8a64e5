//! Finds and removes garbage: schedules each written row, starts the sweeps that are due, and decides what
//! happens to each scanned row.
//!
//! `gc_schedule.rs` decides when a row is collected, and `gc.rs` decides whether that is safe.

use gramme_api::HashedKey;
use gramme_base::planted;
use gramme_cluster::ClusterState;
use gramme_object::{Object, StoredObject};
use gramme_ring::{NodeId, PartitionId};
use gramme_step::{CachedObject, Instant, KeyOp, StepContext};
use gramme_wire::peer::DiskPressure;

use super::ShardStore;
use super::delete::after_purge;
use super::gc::{PartitionGc, has_garbage, is_single_expired_value, last_change};
use super::gc_schedule::{
    Blocked, RemainingRows, backlog_due, gc_due, purge_due, row_cost, slot_after, start_delay_ms,
};
use super::strict::needs_rewrite;
use crate::ShardContext;

/// The delay before a leaf is swept again after a failure, in milliseconds.
const RETRY_DELAY_MS: u64 = 30_000;

impl ShardStore {
    /// Updates the sweep schedule for a row that changes from `old` to `new`, which has `bytes` bytes.
    pub(super) fn schedule_gc(
        &mut self,
        cx: &StepContext,
        hashed_key: &HashedKey,
        old: &CachedObject,
        new: &Object,
        bytes: usize,
    ) {
        let HashedKey { partition, key, .. } = hashed_key;
        let leaf = hashed_key.leaf(self.leaf_bits);
        let needed_rewrite = key.is_strict()
            && needs_rewrite(&old.object, self.ballots(*partition).promise, cx.now.wall_clock_us / 1_000);
        let Some(state) = self.gc.partitions.get_mut(partition) else { return };
        let is_rewritten = needed_rewrite && state.schedule.end_rewrite(leaf);
        let was_pending = is_rewritten || has_garbage(&old.object, state.other_owners());
        let is_pending = has_garbage(new, state.other_owners());
        if is_pending != was_pending {
            state.schedule.count(leaf, is_pending);
        }
        let written_ms = || new.newest_timestamp().millis();
        // The last scan may have counted another row than this one, so only a scan can tell whether any still waits.
        let changed_ms = if is_pending || is_rewritten {
            Some(written_ms().min(cx.now.wall_clock_us / 1_000))
        } else if key.is_crdt() && !new.is_empty() {
            new.fully_expires_at().map(|end| end.max(written_ms()))
        } else {
            None
        };
        // The bucket's properties are unknown here. If it is last-write-wins, the sweep postpones the row.
        let gc = changed_ms
            .map(|changed_ms| gc_due(&cx.limits, *partition, changed_ms, key.is_crdt() && !key.is_strict()));
        let purge = new.purgeable_at(key).map(|expires_ms| purge_due(&cx.limits, *partition, expires_ms, 0));
        let Some(mut due_ms) = gc.into_iter().chain(purge).min() else { return };
        // A write can arrive long after it was due. The remains of a purge are as old, but are not part of a backlog.
        if let Some(owned) = self.partitions.get(partition)
            && cx.disk_pressure == DiskPressure::Normal
            && new.context() != old.object.context()
        {
            due_ms = backlog_due(
                &cx.limits,
                *partition,
                due_ms,
                cx.now.wall_clock_us / 1_000,
                owned.total_scan_cost(),
            );
        }
        let by_size = self.partitions.get(partition).map_or(0, |owned| owned.average_cost(bytes as u64));
        let payment = row_cost(bytes.max(old.stored.len()) as u64).max(by_size);
        self.schedule_leaf(*partition, leaf, due_ms, payment);
    }

    fn schedule_leaf(&mut self, partition: PartitionId, leaf: u32, due_ms: u64, payment: u64) {
        if let Some(owned) = self.partitions.get(&partition)
            && let Some(state) = self.gc.partitions.get_mut(&partition)
        {
            state.schedule.schedule(leaf, due_ms, owned.scan_cost(leaf), payment);
        }
    }

    /// Schedules another scan of a Merkle leaf whose garbage could not be read or removed.
    pub fn retry_sweep(&mut self, cx: &StepContext, partition: PartitionId, leaf: u32) {
        self.schedule_leaf(partition, leaf, cx.now.wall_clock_us / 1_000 + RETRY_DELAY_MS, 0);
    }

    /// Returns the time at which the next queued sweep starts, if none is in progress then.
    pub fn next_sweep_at(&self) -> Option<Instant> {
        self.gc.next_sweep_at(0)
    }

    /// Caches a key's newest state, as read by a scan, so that the next operation need not load it.
    pub(super) fn cache_scanned(&mut self, hashed_key: &HashedKey, object: Object, stored: &StoredObject) {
        if self.cache.is_absent(hashed_key) && !self.pages.contains(hashed_key) {
            let cached =
                CachedObject { object: object.into(), stored: stored.clone(), digest: None, staged: None };
            self.cache.insert(hashed_key, cached, false);
        }
    }
}

/// Returns the time by which a CRDT value must have expired to be purged while its key's GC is blocked, as Unix
/// time in milliseconds. Returns `None` unless an owner of the partition is low on disk space.
///
/// Such an owner rejects writes, so it never sees everything that later contexts cover. That blocks GC on all
/// owners, and expiry could never free the space that would end the condition.
fn early_purge_before(
    cx: &StepContext,
    cluster: &ClusterState,
    partition: PartitionId,
    state: &PartitionGc,
) -> Option<u64> {
    // Until this time passes the expiry, an unreachable member may hold a write that extends it.
    let delivered_before = || cluster.stable_before(cx.local_id(), partition);
    if cx.disk_pressure != DiskPressure::Normal {
        // This node may have rejected such a write. An owner that accepted it keeps the value, and a merge
        // restores it here.
        return Some(delivered_before());
    }
    let is_low = |node: NodeId| cluster.link(node).disk_pressure() != DiskPressure::Normal;
    state.has_other_owner(is_low).then(|| delivered_before().min(state.stable_before()))
}

impl ShardContext<'_> {
    /// Queues the partitions in which garbage has become due for collection, and updates the backlog metrics.
    pub fn queue_sweeps(&mut self) {
        let Self { cx, cluster, store } = self;
        let local_id = cx.local_id();
        let now = cluster.clock.now_ms(cx.now);
        let ShardStore { gc, partitions, .. } = &mut **store;
        let mut pending = 0_u64;
        let mut lag_ms = 0_u64;
        for (&id, state) in gc.partitions.iter_mut() {
            let slot_ms = slot_after(id, now, cx.limits.gc_interval_ms);
            if std::mem::replace(&mut state.next_slot_ms, slot_ms) != slot_ms
                && let Some(owned) = partitions.get(&id)
            {
                state.snapshots.clear();
                let purge_before = early_purge_before(cx, cluster, id, state);
                state.unblock(
                    &cx.limits,
                    id,
                    owned,
                    now,
                    || cluster.stable_before(local_id, id),
                    purge_before,
                );
                if state.next_leaf.is_none() && state.schedule.is_due(now, cx.gc_urgency()) {
                    state.next_leaf = Some(0);
                    gc.queue.push_back((id, cx.now.monotonic + start_delay_ms(id, now) * 1_000));
                }
            }
            pending += state.schedule.pending();
            lag_ms = lag_ms.max(state.blocked_since_ms.map_or(0, |since_ms| now.saturating_sub(since_ms)));
        }
        let queued_us = gc.queue.front().map_or(0, |(_, since)| cx.now.monotonic.since(*since));
        gc.pending_keys = pending;
        gc.lag_us = queued_us.max(lag_ms.saturating_mul(1_000));
        cx.stats.gc_keys_pending = gc.pending_keys;
        cx.stats.gc_lag_us = gc.lag_us;
    }

    /// Queues sweeps that find about `max_rows` strict keys again that still wait for a rewrite, in the partitions
    /// that match `can_rewrite`.
    pub fn queue_rewrite_sweeps(
        &mut self,
        mut max_rows: u64,
        can_rewrite: impl Fn(&Self, PartitionId) -> bool,
    ) {
        // The keys of a recent scan are probably still being rewritten.
        let scanned_by = self.cluster.clock.now_ms(self.cx.now).saturating_sub(self.cx.limits.gc_interval_ms);
        let all = self.store.gc.partitions.iter();
        let waiting = all.filter_map(|(id, state)| Some((state.schedule.oldest_rewrite_scan()?, *id)));
        let mut waiting: Vec<_> = waiting.filter(|(scanned_ms, _)| *scanned_ms <= scanned_by).collect();
        waiting.retain(|(_, id)| can_rewrite(self, *id));
        // Partitions take turns, so that one whose rewrites keep failing does not hold up the others.
        waiting.sort_unstable();
        let gc = &mut self.store.gc;
        for (_, id) in waiting {
            let Some(state) = gc.partitions.get_mut(&id).filter(|_| max_rows > 0) else { continue };
            max_rows = max_rows.saturating_sub(state.schedule.force_rewrites(scanned_by, max_rows));
            if state.next_leaf.is_none() {
                state.next_leaf = Some(0);
                gc.queue.push_back((id, self.cx.now.monotonic));
            }
        }
    }

    /// Returns the next partition and range of Merkle leaves to scan for garbage, if it is time for another sweep
    /// besides the `running` ones.
    ///
    /// The caller must pass each leaf to [`Self::on_leaf_scanned`] or [`ShardStore::retry_sweep`].
    pub fn take_sweep(&mut self, running: usize) -> Option<(PartitionId, u32, u32)> {
        let now = self.cluster.clock.now_ms(self.cx.now);
        while let Some(&(id, _)) = self.store.gc.queue.front()
            && self.store.gc.next_sweep_at(running).is_some_and(|at| at <= self.cx.now.monotonic)
        {
            // Nothing can be purged until the owners' clocks are known.
            let has_clocks = self.store.owns(id) && self.slowest_clock(id).is_some();
            let ShardStore { gc, partitions, .. } = &mut *self.store;
            if let Some(state) = gc.partitions.get_mut(&id)
                && let Some(from) = state.next_leaf.take()
                && let Some(owned) = partitions.get(&id).filter(|_| has_clocks)
                && let Some((first, last)) =
                    state.schedule.take_due(from, now, self.cx.gc_urgency(), |leaf| owned.scan_cost(leaf))
            {
                state.next_leaf = Some(last + 1);
                return Some((id, first, last));
            }
            gc.queue.pop_front();
        }
        None
    }

    /// Garbage-collects or purges a scanned row if it is due and that is safe, and returns `true` if so.
    /// Otherwise adds the row to `remaining`.
    ///
    /// `stored` is the encoded row, and `is_newest` is set if it cannot have changed since it was read. `slowest_clock_ms`
    /// is the result of [`Self::slowest_clock`].
    pub fn collect_scanned(
        &mut self,
        hashed_key: &HashedKey,
        object: Object,
        stored: &StoredObject,
        is_newest: bool,
        slowest_clock_ms: Option<u64>,
        remaining: &mut RemainingRows,
    ) -> bool {
        let bytes = stored.len() as u64;
        let operation = match hashed_key.key.is_strict() && !planted!(StrictPurgeByClock) {
            true => self.due_strict_operation(hashed_key, &object, bytes, remaining),
            false => self.due_operation(hashed_key, &object, bytes, slowest_clock_ms, remaining),
        };
        let Some(operation) = operation else {
            remaining.add(bytes);
            return false;
        };
        if is_newest {
            self.store.cache_scanned(hashed_key, object, stored);
        }
        self.store.submit(self.cx, hashed_key, operation);
        true
    }

    /// Returns the operation that removes a row's garbage now, or records in `remaining` what the row is
    /// waiting for. The operation schedules the row again if it leaves anything to collect.
    fn due_operation(
        &self,
        hashed_key: &HashedKey,
        object: &Object,
        bytes: u64,
        slowest_clock_ms: Option<u64>,
        remaining: &mut RemainingRows,
    ) -> Option<KeyOp> {
        let HashedKey { partition, key, .. } = hashed_key;
        let state = self.store.gc.partitions.get(partition)?;
        let now = self.cluster.clock.now_ms(self.cx.now);
        let lww_stable_before = || self.cluster.lww_stable_before(self.cx.local_id(), hashed_key);
        let end = if key.is_crdt() && !object.is_empty() { object.fully_expires_at() } else { None };
        let mut gc = end.filter(|end| *end > now).map(|end| gc_due(&self.cx.limits, *partition, end, true));
        let mut is_pending = false;
        if has_garbage(object, state.other_owners()) || end.is_some_and(|end| end <= now) {
            let stable_before = lww_stable_before();
            let changed_ms = last_change(hashed_key, object, now);
            let is_lww = stable_before.is_some();
            // A timestamp from a wrong clock must not delay collection where timestamps have no meaning.
            let is_ignored = !is_lww && object.newest_timestamp().exceeds_max_skew(now);
            let due_ms =
                if is_ignored { now } else { gc_due(&self.cx.limits, *partition, changed_ms, is_lww) };
            if due_ms > now {
                gc = Some(due_ms);
                is_pending = true;
            } else if let Some(after) = self.store.after_gc(hashed_key, object, stable_before, now) {
                if after != *object {
                    return Some(KeyOp::Gc(stable_before));
                }
            } else {
                let expired_ms =
                    (key.is_crdt() && is_lww && is_single_expired_value(object, now)).then_some(changed_ms);
                if expired_ms.is_some()
                    && let Some(millis) = early_purge_before(self.cx, self.cluster, *partition, state)
                    && changed_ms <= millis
                {
                    return Some(KeyOp::PurgeCrdt(millis.min(now)));
                }
                let context = object.context().clone();
                remaining.add_blocked(Blocked {
                    context,
                    changed_ms,
                    is_lww,
                    since_ms: due_ms,
                    expired_ms,
                    bytes,
                });
                is_pending = true;
            }
        }
        let mut purge = None;
        if let Some(expires_ms) = object.purgeable_at(key) {
            if let Some(millis) = slowest_clock_ms.filter(|millis| expires_ms <= *millis)
                && purge_due(&self.cx.limits, *partition, expires_ms, 0) <= now
            {
                return Some(KeyOp::Purge { millis, is_lww: lww_stable_before().is_some() });
            }
            purge = Some(purge_due(
                &self.cx.limits,
                *partition,
                expires_ms,
                now.saturating_sub(slowest_clock_ms.unwrap_or(now)),
            ));
        }
        remaining.pending += u64::from(is_pending);
        remaining.add_due(gc.into_iter().chain(purge).min(), bytes);
        None
    }

    /// Schedules the next garbage collection of a Merkle leaf, after all its rows were passed to
    /// [`Self::collect_scanned`].
    pub fn on_leaf_scanned(&mut self, partition: PartitionId, leaf: u32, remaining: RemainingRows) {
        let now = self.cluster.clock.now_ms(self.cx.now);
        if let Some(owned) = self.store.partitions.get(&partition)
            && let Some(state) = self.store.gc.partitions.get_mut(&partition)
        {
            state.schedule.on_scanned(leaf, remaining, owned.scan_cost(leaf), now);
        }
    }

    /// Removes a row that `peer` does not have, if garbage collection may remove all of it now. Returns `true`
    /// if so.
    ///
    /// The peer has collected such a row first, so anti-entropy must not send it back.
    pub fn collect_if_dead(&mut self, peer: NodeId, hashed_key: &HashedKey, stored: &StoredObject) -> bool {
        // A recovering peer may have lost the row instead, which makes its earlier reports invalid.
        if !self.store.owns(hashed_key.partition)
            || !self.cluster.peers.is_quorum_eligible(peer, self.cx.now.monotonic)
            || self.store.cache.stored(hashed_key).is_some_and(|newest| *newest != stored.head()[..])
        {
            return false;
        }
        let Ok(object) = stored.decode() else { return false };
        let now = self.cluster.clock.now_ms(self.cx.now);
        let stable_before = self.cluster.lww_stable_before(self.cx.local_id(), hashed_key);
        let is_lww = stable_before.is_some();
        let is_purged = |millis: &u64| {
            object.purgeable_at(&hashed_key.key).is_some_and(|expires_ms| expires_ms <= *millis)
                && after_purge(&object, *millis, is_lww).0.is_empty()
        };
        let after = self.store.after_gc(hashed_key, &object, stable_before, now);
        let operation = if after.is_some_and(|after| after.is_empty()) {
            KeyOp::Gc(stable_before)
        } else if let Some(millis) = self.slowest_clock(hashed_key.partition).filter(is_purged) {
            KeyOp::Purge { millis, is_lww }
        } else {
            return false;
        };
        self.store.submit(self.cx, hashed_key, operation);
        true
    }
}
