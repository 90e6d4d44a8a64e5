//! Scrub: a background scan of all rows that detects corruption, purges expired values and collects
//! tombstones.
//!
//! Rows that no request reads still need maintenance. Corruption is detected only when a row is read, so
//! every row must be read periodically. Expired values must release their disk space, and so must keys whose
//! tombstone or context every owner has seen. Three separate scans would read the same rows, so one scan does
//! all three jobs. A *pass* reads whole partitions, once in each scrub interval, within the background
//! rate limit. A *sweep* reads only the Merkle leaves in which garbage is due, and does not verify digests.
//! Sweeps must keep up with writes, so they follow their own schedule, and wait neither for a pass nor for the rate limit
//! (`shard/src/store/gc_schedule.rs`).
//!
//! # Pace and restarts
//!
//! The schedule of sweeps is not stored, so every run needs a pass to find the garbage of earlier runs. At full speed,
//! that pass would read the whole store while the node is catching up. A pass therefore pauses between partitions. It
//! keeps a low average rate, or the rate that it needs to end before the next pass is due. It does not pause while it
//! finds much garbage, or while disk space is low.
//!
//! Passes go around the ring and store their position, and the next run continues there. The rows that have waited
//! longest thus come first, however often the node restarts. No time is stored, so a wrong clock has no effect.
//! The checks of secondary indexes follow the pass, and so share its pace and position.
//!
//! # Corruption
//!
//! The store reports unreadable rows and repairs itself at the next restart, which determines the missing
//! data (`gramme_storage`). It cannot detect a row that has vanished. The scrub therefore sums the digests of
//! each leaf's rows. If the sum differs from the leaf's digest, the leaf is read again, because it may have
//! changed during the scan. If it has not changed, the store must check for corruption.
//!
//! # Expired values
//!
//! Reads do not return expired values. The scrub deletes the row if no version in it ever had a later expiry.
//! Otherwise it leaves a tombstone with the same dot, which is collected like any other
//! (`ShardStore::purge_loaded`). A node whose clock is ahead would destroy values that other nodes still
//! return, so a value is purged only when all clocks reported by the owners have passed its expiry. A
//! majority of the owners must have reported since this node started. The delay is not visible to readers.

use std::collections::{BTreeMap, VecDeque};

use gramme_api::{HashedKey, Job, ScrubProgress, digest_of, ring_slice};
use gramme_base::DecodeError;
use gramme_merkle::Leaf;
use gramme_object::{StoredObject, limits};
use gramme_ring::{KeyHash, PartitionId};
use gramme_shard::{ChangeMarker, RemainingRows, ShardContext, ShardStore};
use gramme_step::{
    Cost, Demand, DurabilityLevel, Effect, Instant, LoadFailed, MetaRecords, RecordKind, ScanPage, ScanRange,
    ScanWaiter, SpaceUse, StepContext, Timer,
};
use gramme_wire::peer::{CollectionSize, DiskPressure, GroupSize, Priority};

/// The record of the hash at which the scrub continues, for each shard's range of the ring. Each number of shards thus
/// has its own positions.
const POSITIONS: RecordKind<u64> = RecordKind::new("scrub/");
/// The number of bytes after which a pass stores its position.
const POSITION_INTERVAL_BYTES: u64 = 4 << 20;
/// The average rate of the passes of all shards together, unless the scrub interval requires more.
const PACE_BYTES_PER_SECOND: u64 = 1 << 20;
/// The time by which a pass may be ahead of its pace, in microseconds. A small store is read without a pause.
const MAX_LEAD_US: u64 = 16_000_000;
/// A pass does not pause after a partition in which at least one in this many bytes is garbage, or less on a disk that is
/// nearly full.
const BYTES_PER_GARBAGE_BYTE: u64 = 8;

/// The interval between checks for scrub and tombstone GC work, in milliseconds.
const POLL_INTERVAL_MS: u64 = 1_000;
/// The maximum number of concurrent scans for garbage (sweeps). Each page of rows waits for the commit log, so
/// a single sweep would slow down as the write load rises.
const MAX_SWEEPS: usize = 4;
/// The lag from which sweeps get as much CPU time as clients, so that garbage cannot grow without limit, in microseconds.
const MAX_SWEEP_LAG_US: u64 = 60_000_000;
/// The maximum number of Merkle leaves that the scrub queues for a recheck because their rows did not match
/// their digest. The next pass finds the rest.
const MAX_MISMATCHED_LEAVES: usize = 1_024;
/// The maximum number of times that the scrub rereads a Merkle leaf whose rows mismatch its digest while the
/// partition keeps changing. The next pass returns to it.
const MAX_RECHECKS: u8 = 8;

/// The maximum number of oversized key groups that the scrub tracks for the cluster status.
const MAX_LARGE_GROUPS: usize = 8;
/// The maximum number of collections near the size limit that the scrub tracks for the cluster status.
const MAX_LARGE_COLLECTIONS: usize = 8;

/// A collection that has at least half of the maximum size.
#[derive(Debug)]
struct LargeCollection {
    hashed_key: HashedKey,
    size: CollectionSize,
    expires_at_ms: Option<u64>,
}

/// One background scan of a set of partitions that verifies rows, purges expired values and collects
/// tombstones.
#[derive(Debug)]
struct ScrubPass {
    started_at: Instant,
    /// The number of partitions in this scrub pass.
    total: usize,
    is_full: bool,
    remaining: VecDeque<PartitionId>,
    /// The Merkle leaf at which the next partition starts. It is zero unless that partition was interrupted.
    first_leaf: u32,
    /// The time at which the pace reaches the next partition.
    due_at: Instant,
    /// The longest time for each partition with which the pass ends before the next one is due, in microseconds.
    max_partition_us: u64,
    /// The bytes that the pass has read since it started or stored its position.
    unrecorded: Cost,
    /// For each ring slice that has indexes, the partition with which their check starts.
    index_checks: BTreeMap<u8, PartitionId>,
}

/// The scrub's position in a range of Merkle leaves of one partition.
#[derive(Debug)]
struct ScrubCursor {
    /// Whether the cursor only collects garbage, without verifying digests or using the rate limit.
    is_sweep: bool,
    partition: PartitionId,
    /// The Merkle leaf whose rows the scrub is reading. The range ends at `last`.
    leaf: u32,
    last: u32,
    after: Option<HashedKey>,
    /// A marker of the partition's modification state when the scrub requested its pending page of rows, or
    /// `None` if no page is pending.
    requested_at_change: Option<ChangeMarker>,
    /// The slowest known clock among the owners, as Unix time in milliseconds, or `None` unless a majority is
    /// known.
    slowest_clock_ms: Option<u64>,
    /// The key count and digest sum of the rows that the scrub has read from the current Merkle leaf, or
    /// `None` if one was undecodable or this is a sweep.
    sum: Option<Leaf>,
    remaining: RemainingRows,
    /// For the scrub's recheck of a mismatched Merkle leaf, a marker of the partition's modification state at
    /// the start and the number of earlier rechecks. If the marker stays the same, the rows must match the
    /// leaf's digest.
    recheck: Option<(ChangeMarker, u8)>,
    /// The total size of the rows that the scrub cursor has read. For a scan of the whole partition,
    /// `changes` is its change count at the start.
    bytes: u64,
    changes: Option<u64>,
    rows: u64,
    /// The size of the rows that were collected or are waiting for tombstone GC.
    garbage_bytes: u64,
    /// The oversized key groups that the scrub found in the current Merkle leaf, followed by the group being
    /// read.
    groups: Vec<GroupSize>,
    /// The collections near the size limit that the scrub found in the current Merkle leaf.
    collections: Vec<LargeCollection>,
}

/// The background scrub of one shard, which verifies rows, purges expired values and collects tombstones.
#[derive(Debug)]
pub struct Scrub {
    pass: Option<ScrubPass>,
    /// The time at which the next scrub of all the shard's partitions is due.
    next: Instant,
    /// The hash that full passes have reached, if it is known.
    position: Option<u64>,
    /// The open cursors by ID: the sweeps, and at most one other. Pages for other IDs are ignored.
    cursors: BTreeMap<u64, ScrubCursor>,
    /// The ID of the most recently opened cursor.
    cursor_id: u64,
    /// The Merkle leaves whose rows did not match their digest during the scrub, with the number of rechecks
    /// so far.
    mismatched_leaves: BTreeMap<(PartitionId, u32), u8>,
    /// Whether the scrub next scans a whole partition of its current pass, instead of single Merkle leaves.
    /// The pass alternates with single leaves, so that neither starves the other.
    is_pass_next: bool,
    /// The key groups that exceeded the size threshold when the scrub last scanned them.
    oversized_groups: Vec<(HashedKey, GroupSize)>,
    /// The largest collections that had at least half of the maximum size when the scrub last scanned them.
    large_collections: Vec<LargeCollection>,
}

impl Default for Scrub {
    fn default() -> Self {
        Self {
            pass: None,
            next: Instant(0),
            position: None,
            cursors: BTreeMap::new(),
            cursor_id: 0,
            mismatched_leaves: BTreeMap::new(),
            is_pass_next: false,
            oversized_groups: Vec::new(),
            large_collections: Vec::new(),
        }
    }
}

impl Scrub {
    /// Loads the position of the shard that covers `shard_range`.
    ///
    /// # Errors
    /// Returns [`DecodeError`] if a record cannot be decoded.
    pub fn load(meta: &MetaRecords, shard_range: PartitionId) -> Result<Self, DecodeError> {
        let positions: BTreeMap<PartitionId, u64> = POSITIONS.all(meta)?.into_iter().collect();
        Ok(Self { position: positions.get(&shard_range).copied(), ..Self::default() })
    }

    /// Restarts the scrub after a partition split.
    pub fn reset_after_split(&mut self) {
        *self = Self { cursor_id: self.cursor_id, position: self.position, ..Self::default() };
    }

    /// Returns the progress of the current scrub pass, if there is one.
    pub fn progress(&self, now: Instant) -> Option<ScrubProgress> {
        let pass = self.pass.as_ref()?;
        let done = pass.total.saturating_sub(pass.remaining.len() + 1);
        let elapsed_us = now.since(pass.started_at);
        Some(ScrubProgress { done: done as u64, total: pass.total as u64, elapsed_us })
    }

    /// Returns the oversized key groups that the scrub found and whose Merkle leaves are still large enough
    /// to contain them.
    pub fn large_groups(&self, store: &ShardStore) -> Vec<GroupSize> {
        let current = |(hashed_key, group): &(HashedKey, GroupSize)| {
            let keys = store.leaf(hashed_key.partition, store.leaf_of(hashed_key))?.count.min(group.keys);
            Some(GroupSize { keys, bytes: group.bytes / group.keys * keys, ..group.clone() })
        };
        self.oversized_groups.iter().filter_map(current).filter(is_large).collect()
    }

    /// Returns the largest collections in this shard that have at least half of the maximum size.
    pub fn large_collections(&self, store: &ShardStore, now_ms: u64) -> Vec<CollectionSize> {
        let is_current = |large: &&LargeCollection| {
            store.owns(large.hashed_key.partition) && large.expires_at_ms.is_none_or(|at| at > now_ms)
        };
        self.large_collections.iter().filter(is_current).map(|large| large.size.clone()).collect()
    }

    /// Returns how much of the rate limit the scrub needs. A pass starts with every run, which is also when a node recovers or
    /// receives partitions.
    pub fn demand(&self, cx: &StepContext) -> Demand {
        // A pass that is pausing leaves its share to the other jobs.
        let is_limited = self.pass.is_some() && !cx.balance(Job::Scrub).has_tokens();
        if is_limited || self.cursors.len() > self.sweep_count() { Demand::Low } else { Demand::Idle }
    }

    /// Starts the garbage collection that is due, and continues the scrub as far as the rate limit allows.
    pub fn on_timer(&mut self, local: &mut ShardContext<'_>) {
        let now = local.cx.now.monotonic;
        // The timer follows the wall clock, so that all owners start a sweep at the same time.
        let delay_ms = POLL_INTERVAL_MS - local.cluster.clock.now_ms(local.cx.now) % POLL_INTERVAL_MS;
        local.cx.timers.set(now + delay_ms * 1_000, Timer::Gc);
        local.queue_sweeps();
        if self.pass.is_none() {
            self.start_pass(local);
        }
        self.drive(local);
    }

    /// Starts a scrub of all partitions if one is due, and otherwise of the partitions whose garbage is
    /// unknown.
    fn start_pass(&mut self, local: &mut ShardContext<'_>) {
        let now = local.cx.now.monotonic;
        let is_full = now >= self.next;
        let mut partitions = local.store.take_unindexed();
        let mut index_checks = BTreeMap::new();
        if is_full {
            partitions.extend(local.store.readable_partitions());
            self.next = now + local.cx.config.scrub_interval_us;
            for slice in local.store.indexes.built_slices() {
                if let Some(last) = partitions.iter().rfind(|id| ring_slice(KeyHash(id.range().0)) <= slice) {
                    index_checks.insert(slice, *last);
                } else {
                    // The slice has no rows, but its recorded sizes may be wrong.
                    local.store.indexes.request_check(slice);
                }
            }
        }
        let mut remaining: VecDeque<_> = partitions.into_iter().collect();
        // Without a position, a random start keeps the owners from reading the same partitions at the same time.
        let random_index = local.cx.random() as usize % remaining.len().max(1);
        let Some(random) = remaining.get(random_index) else { return };
        let position = self.position.unwrap_or(random.range().0);
        let passed = remaining.partition_point(|id| id.range().1 < position);
        remaining.rotate_left(passed);
        let first = remaining[0];
        let first_leaf = (0..local.store.leaves_per_partition())
            .find(|leaf| local.cluster.map.leaf_range(first, *leaf).1 >= position)
            .unwrap_or(0);
        if first_leaf > 0 {
            // The pass must also cover the leaves before the position.
            remaining.push_back(first);
        }
        self.pass = Some(ScrubPass {
            started_at: now,
            total: remaining.len(),
            is_full,
            first_leaf,
            due_at: now,
            max_partition_us: self.next.since(now) / remaining.len() as u64,
            unrecorded: Cost::default(),
            index_checks,
            remaining,
        });
    }

    fn sweep_count(&self) -> usize {
        self.cursors.values().filter(|cursor| cursor.is_sweep).count()
    }

    fn open(&mut self, cursor: ScrubCursor) {
        self.cursor_id += 1;
        self.cursors.insert(self.cursor_id, cursor);
    }

    /// Opens the cursors that are due, and starts reading their next pages of rows as far as the limits allow.
    pub fn drive(&mut self, local: &mut ShardContext<'_>) {
        if local.store.is_overloaded(local.cx) || local.store.is_full(local.cx, Priority::Background) {
            return;
        }
        let has_tokens = local.cx.balance(Job::Scrub).has_tokens();
        if has_tokens
            && self.cursors.len() == self.sweep_count()
            && let Some(cursor) = self.next_cursor(local)
        {
            self.open(cursor);
        }
        while self.sweep_count() < MAX_SWEEPS
            && let Some((partition, first, last)) = local.take_sweep(self.sweep_count())
        {
            self.open(ScrubCursor {
                is_sweep: true,
                sum: None,
                ..ScrubCursor::new(local, partition, first, last)
            });
        }
        // While a sweep is in progress, each of its pages leads here again.
        if self.sweep_count() == 0
            && let Some(at) = local.store.next_sweep_at()
        {
            debug_assert!(at > local.cx.now.monotonic, "a sweep is due but has not started");
            local.cx.timers.set(at, Timer::Sweep);
        }
        let lag_us = local.store.next_sweep_at().map_or(0, |at| local.cx.now.monotonic.since(at));
        let is_urgent = lag_us >= MAX_SWEEP_LAG_US || local.cx.disk_pressure != DiskPressure::Normal;
        for (id, cursor) in &mut self.cursors {
            if cursor.requested_at_change.is_none() && (cursor.is_sweep || has_tokens) {
                let partition = cursor.partition;
                let map = &local.cluster.map;
                cursor.requested_at_change = Some(local.store.change_marker(partition));
                let first = map.leaf_range(partition, cursor.leaf).0;
                let last = map.leaf_range(partition, cursor.last).1;
                let rows = ScanRange::Range { partition, first, last };
                let priority =
                    if cursor.is_sweep && is_urgent { Priority::Foreground } else { Priority::Background };
                local.store.scan(local.cx, rows, cursor.after.clone(), ScanWaiter::Scrub(*id, priority));
            }
        }
    }

    fn next_cursor(&mut self, local: &mut ShardContext<'_>) -> Option<ScrubCursor> {
        self.is_pass_next = !self.is_pass_next;
        if self.is_pass_next {
            self.next_partition(local).or_else(|| self.next_leaf(local))
        } else {
            self.next_leaf(local).or_else(|| self.next_partition(local))
        }
    }

    /// Returns a cursor over the next partition of the scrub pass, unless the pass is pausing.
    fn next_partition(&mut self, local: &mut ShardContext<'_>) -> Option<ScrubCursor> {
        let pass = self.pass.as_mut()?;
        let Some(&partition) = pass.remaining.front() else {
            local.cx.stats.scrubs += u64::from(pass.is_full);
            self.pass = None;
            return None;
        };
        if pass.due_at > local.cx.now.monotonic + MAX_LEAD_US
            && local.cx.disk_pressure == DiskPressure::Normal
        {
            return None;
        }
        pass.remaining.pop_front();
        let first_leaf = std::mem::take(&mut pass.first_leaf);
        let mut cursor =
            ScrubCursor::new(local, partition, first_leaf, local.store.leaves_per_partition() - 1);
        if first_leaf == 0 {
            cursor.changes = local.store.change_count(local.cx, partition);
            for (slice, _) in pass.index_checks.iter().filter(|(_, id)| **id == partition) {
                local.store.indexes.request_check(*slice);
            }
        }
        Some(cursor)
    }

    /// Updates the pace and the position of the pass, after its cursor has read a page.
    fn advance_pass(&mut self, local: &mut ShardContext<'_>, cursor: &ScrubCursor, cost: Cost) {
        let Some(pass) = &mut self.pass else { return };
        let position = if cursor.leaf > cursor.last {
            pass.due_at = pass.due_at + cursor.paced_duration_us(local.cx).min(pass.max_partition_us);
            cursor.partition.range().1.wrapping_add(1)
        } else {
            local.cluster.map.leaf_range(cursor.partition, cursor.leaf).0
        };
        if !pass.is_full {
            return;
        }
        self.position = Some(position);
        pass.unrecorded += cost;
        if pass.unrecorded >= Cost::of_bytes(POSITION_INTERVAL_BYTES)
            && local.cx.has_disk_space_for(SpaceUse::Frees)
        {
            pass.unrecorded = Cost::default();
            let row = POSITIONS.keyed_row(&local.cx.shard_range, &position);
            local.cx.commit(vec![row], DurabilityLevel::Written, Priority::Background);
        }
    }

    /// Returns a scrub cursor over a Merkle leaf that did not match its digest.
    fn next_leaf(&mut self, local: &ShardContext<'_>) -> Option<ScrubCursor> {
        let ((partition, leaf), attempts) = self.mismatched_leaves.pop_first()?;
        let recheck = Some((local.store.change_marker(partition), attempts));
        Some(ScrubCursor { recheck, ..ScrubCursor::new(local, partition, leaf, leaf) })
    }

    /// Handles a page of rows read from storage for the scrub cursor with ID `number`.
    pub fn on_page(
        &mut self,
        local: &mut ShardContext<'_>,
        number: u64,
        result: Result<ScanPage, LoadFailed>,
    ) {
        let Some(mut cursor) = self.cursors.remove(&number) else { return };
        let Ok(page) = result else {
            // The remaining rows are verified in the next pass.
            for leaf in cursor.leaf..=cursor.last {
                local.store.retry_sweep(local.cx, cursor.partition, leaf);
            }
            return;
        };
        cursor.slowest_clock_ms = local.slowest_clock(cursor.partition);
        let mut cost = Cost::of_rows(1, 0);
        local.cx.stats.scrub_rows += page.rows.len() as u64;
        cursor.rows += page.rows.len() as u64;
        let is_newest =
            cursor.requested_at_change.take() == Some(local.store.change_marker(cursor.partition));
        for (hashed_key, stored) in &page.rows {
            let leaf = local.store.leaf_of(hashed_key);
            while cursor.leaf < leaf {
                self.finish_leaf(local, &mut cursor);
            }
            // Garbage is free, so that the rate limit does not slow down its removal after a restart.
            if !cursor.process_row(local, hashed_key, stored, is_newest) {
                cost += Cost::of_rows(1, stored.len() as u64);
            }
            cursor.measure_group(hashed_key, stored.len() as u64);
        }
        if !cursor.is_sweep {
            local.cx.charge(Job::Scrub, cost);
        }
        cursor.after = page.next;
        if cursor.after.is_none() {
            while cursor.leaf <= cursor.last {
                self.finish_leaf(local, &mut cursor);
            }
            cursor.update_size(local);
        }
        if !cursor.is_sweep && cursor.recheck.is_none() {
            self.advance_pass(local, &cursor, cost);
        }
        if cursor.after.is_some() {
            self.cursors.insert(number, cursor);
        }
        self.drive(local);
    }

    /// Verifies a Merkle leaf that the scrub has fully read against its digest, and schedules its next
    /// sweep.
    fn finish_leaf(&mut self, local: &mut ShardContext<'_>, cursor: &mut ScrubCursor) {
        let partition = cursor.partition;
        let number = cursor.leaf;
        let leaf = local.store.leaf(partition, number);
        match (leaf, cursor.sum) {
            (Some(leaf), Some(sum)) if leaf != sum => match cursor.recheck {
                Some((changes, _)) if changes == local.store.change_marker(partition) => {
                    local.cx.out.push(Effect::Corruption(partition));
                }
                Some((_, MAX_RECHECKS)) => {}
                recheck if self.mismatched_leaves.len() < MAX_MISMATCHED_LEAVES => {
                    self.mismatched_leaves
                        .insert((partition, number), recheck.map_or(0, |(_, attempts)| attempts + 1));
                }
                _ => {}
            },
            _ => {}
        }
        let is_elsewhere = |hashed_key: &HashedKey| {
            (hashed_key.partition, local.store.leaf_of(hashed_key)) != (partition, number)
        };
        self.large_collections.retain(|large| is_elsewhere(&large.hashed_key));
        self.large_collections.append(&mut cursor.collections);
        self.large_collections.sort_by_key(|large| std::cmp::Reverse(large.size.bytes));
        self.large_collections.truncate(MAX_LARGE_COLLECTIONS);
        self.oversized_groups.retain(|(hashed_key, _)| is_elsewhere(hashed_key));
        let oversized_groups = cursor.groups.drain(..).filter(is_large);
        self.oversized_groups.splice(
            ..0,
            oversized_groups.map(|group| (local.cluster.map.hash_key(group.key.clone()), group)),
        );
        self.oversized_groups.truncate(MAX_LARGE_GROUPS);
        local.on_leaf_scanned(partition, number, std::mem::take(&mut cursor.remaining));
        cursor.leaf = number + 1;
        cursor.sum = (!cursor.is_sweep).then(Leaf::default);
    }
}

impl ScrubCursor {
    fn new(local: &ShardContext<'_>, partition: PartitionId, leaf: u32, last: u32) -> Self {
        let slowest_clock_ms = local.slowest_clock(partition);
        Self {
            is_sweep: false,
            partition,
            leaf,
            last,
            after: None,
            requested_at_change: None,
            slowest_clock_ms,
            sum: Some(Leaf::default()),
            remaining: RemainingRows::default(),
            recheck: None,
            bytes: 0,
            changes: None,
            rows: 0,
            garbage_bytes: 0,
            groups: Vec::new(),
            collections: Vec::new(),
        }
    }

    /// Returns the time that the pace of a pass allots to the rows that were read, in microseconds.
    fn paced_duration_us(&self, cx: &StepContext) -> u64 {
        if (self.garbage_bytes * BYTES_PER_GARBAGE_BYTE).saturating_mul(cx.gc_urgency().get()) >= self.bytes {
            return 0;
        }
        Cost::of_rows(self.rows, self.bytes).duration_us(PACE_BYTES_PER_SECOND >> cx.shard_range.depth)
    }

    /// Verifies a row, and purges or garbage-collects it if it is due. Returns `true` if it was.
    ///
    /// If `is_newest` is set, the row is current and need not be read again.
    fn process_row(
        &mut self,
        local: &mut ShardContext<'_>,
        hashed_key: &HashedKey,
        stored: &StoredObject,
        is_newest: bool,
    ) -> bool {
        self.bytes += stored.len() as u64;
        let object = match stored.decode() {
            Ok(object) => object,
            Err(error) => {
                self.sum = None;
                // Leave a row that was written by a newer release unchanged.
                if error.is_corruption() {
                    local.cx.out.push(Effect::Corruption(hashed_key.partition));
                }
                return false;
            }
        };
        let digest = self.sum.map(|_| digest_of(&hashed_key.key, &object));
        let bytes = object.collection_bytes() as u64;
        let limit = local.cx.limits.collection_bytes as u64;
        if 2 * bytes >= limit {
            let size = CollectionSize { key: hashed_key.key.clone(), bytes, limit };
            let expires_at_ms = object.fully_expires_at();
            self.collections.push(LargeCollection { hashed_key: hashed_key.clone(), size, expires_at_ms });
        }
        let key_count =
            |store: &ShardStore, leaf| store.leaf(hashed_key.partition, leaf).map(|leaf| leaf.count);
        let before = key_count(local.store, self.leaf);
        let pending = self.remaining.pending();
        let is_collected = local.collect_scanned(
            hashed_key,
            object,
            stored,
            is_newest,
            self.slowest_clock_ms,
            &mut self.remaining,
        );
        if is_collected || self.remaining.pending() > pending {
            self.garbage_bytes += stored.len() as u64;
        }
        // A row that was just removed is no longer part of the leaf's digest.
        if let Some(sum) = &mut self.sum
            && key_count(local.store, self.leaf) == before
        {
            sum.replace(None, digest);
        }
        is_collected
    }

    /// Adds a scrubbed row to the measured size of its key group, if it belongs to one.
    fn measure_group(&mut self, HashedKey { key, .. }: &HashedKey, bytes: u64) {
        match self.groups.last_mut() {
            Some(group) if group.key.partition_key() == key.partition_key() => {
                group.keys += 1;
                group.bytes += bytes;
            }
            _ => {
                self.groups.retain(is_large);
                self.groups.extend(key.group().map(|_| GroupSize { key: key.clone(), keys: 1, bytes }));
            }
        }
    }

    /// Sets the partition's recorded size to the bytes scanned, if the whole partition was read and did not
    /// change during the scan.
    fn update_size(&self, local: &mut ShardContext<'_>) {
        if self.changes.is_some() && local.store.change_count(local.cx, self.partition) == self.changes {
            local.store.correct_size(local.cx, self.partition, self.bytes);
        }
    }
}

const fn is_large(group: &GroupSize) -> bool {
    group.keys > limits::LARGE_GROUP_THRESHOLD.0 || group.bytes > limits::LARGE_GROUP_THRESHOLD.1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn position_matches_golden_file() {
        let row = POSITIONS.keyed_row(&PartitionId { prefix: 3, depth: 2 }, &7);
        gramme_step::check_golden(&POSITIONS, row, &7, include_str!("../tests/golden/scrub-position-1.txt"));
    }
}
