//! Scrub: a background scan of all rows that detects corruption, purges expired values and collects
//! tombstones.
//!
//! Rows that no request reads still need maintenance. Corruption is detected only when a row is read, so
//! every row must be read periodically. Expired values must release their disk space, and so must keys whose
//! tombstone or context every owner has seen. Three separate scans would read the same rows, so one scan does
//! all three jobs. It reads the Merkle leaves that have expired values, the partitions that have more GC
//! candidates than fit in memory, and periodically everything.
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

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use gramme_admission::TokenBucket;
use gramme_api::{HashedKey, ScrubProgress, digest_of};
use gramme_merkle::Leaf;
use gramme_object::{DecodeError, Object, limits};
use gramme_ring::PartitionId;
use gramme_shard::{ChangeMarker, ShardContext, ShardStore};
use gramme_step::{
    Effect, Instant, LoadFailed, ScanPage, ScanRange, ScanWaiter, StepContext, Throttled, Timer,
};
use gramme_wire::peer::{GroupSize, Priority};

/// The interval between checks for scrub and tombstone GC work, in microseconds.
const POLL_INTERVAL_US: u64 = 1_000_000;
/// The shorter interval between tombstone GC batches while many keys are waiting for collection, in
/// microseconds.
const BUSY_POLL_INTERVAL_US: u64 = 50_000;
/// The bytes that the scrub charges to its rate limit for each scanned row, in addition to the row's size.
const ROW_COST_BYTES: u64 = 256;
/// The bytes that tombstone GC charges to the scrub's rate limit for looking up a single key. The storage
/// engine reads a whole page for it.
const LOOKUP_COST_BYTES: u64 = 4_096;
/// The maximum number of keys looked up in one tombstone GC batch.
const GC_BATCH_SIZE: usize = 256;
/// The maximum number of Merkle leaf ranges with expired values that the scrub postpones in one step because
/// the owners' clocks are unknown.
const MAX_SKIPPED_LEAVES: usize = 256;
/// The maximum number of Merkle leaves that the scrub queues for a recheck because their rows did not match
/// their digest. The next pass finds the rest.
const MAX_MISMATCHED_LEAVES: usize = 1_024;
/// The maximum number of times that the scrub rereads a Merkle leaf whose rows mismatch its digest while the
/// partition keeps changing. The next pass returns to it.
const MAX_RECHECKS: u8 = 8;
/// The scrub rescans a Merkle leaf to purge expired values once one in this many of its rows has expired,
/// instead of after each expiry.
const EXPIRED_FRACTION_DIVISOR: usize = 8;

/// The maximum number of oversized key groups (keys that share a partition key) that the scrub tracks for the
/// cluster status.
const MAX_LARGE_GROUPS: usize = 8;

/// One background scan of a set of partitions that verifies rows, purges expired values and collects
/// tombstones.
#[derive(Debug)]
struct ScrubPass {
    started_at: Instant,
    /// The number of partitions in this scrub pass.
    total: usize,
    is_full: bool,
    remaining: BTreeSet<PartitionId>,
    /// The partition at which this scrub pass starts. It is chosen randomly, so that a node that restarts
    /// often does not always scrub the same partitions.
    first: PartitionId,
}

/// The scrub's position in a range of Merkle leaves of one partition.
#[derive(Debug)]
struct ScrubCursor {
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
    /// `None` if one was undecodable.
    sum: Option<Leaf>,
    rows: usize,
    /// The next expiry time of each row that the scrub has read and that has one.
    expiries: Vec<u64>,
    /// For the scrub's recheck of a mismatched Merkle leaf, a marker of the partition's modification state at
    /// the start and the number of earlier rechecks. If the marker stays the same, the rows must match the
    /// leaf's digest.
    recheck: Option<(ChangeMarker, u8)>,
    /// The total size of the rows that the scrub cursor has read. For a scan of the whole partition,
    /// `changes` is its change count at the start.
    bytes: u64,
    changes: Option<u64>,
    /// The oversized key groups (keys that share a partition key) that the scrub found in the current Merkle
    /// leaf, followed by the group being read.
    groups: Vec<GroupSize>,
}

/// The background scrub of one shard, which verifies rows, purges expired values and collects tombstones.
#[derive(Debug)]
pub struct Scrub {
    token_bucket: TokenBucket,
    pass: Option<ScrubPass>,
    /// The time at which the next scrub of all the shard's partitions is due.
    next: Instant,
    cursor: Option<ScrubCursor>,
    /// The ID of the scrub's current cursor over a partition's rows. Pages for earlier cursors are ignored.
    cursor_id: u64,
    /// The Merkle leaves whose rows did not match their digest during the scrub, with the number of rechecks
    /// so far.
    mismatched_leaves: BTreeMap<(PartitionId, u32), u8>,
    /// Whether the scrub next scans a whole partition of its current pass, instead of single Merkle leaves.
    /// The pass alternates with single leaves, so that neither starves the other.
    is_pass_next: bool,
    /// The key groups (keys that share a partition key) that exceeded the size threshold when the scrub last
    /// scanned them.
    oversized_groups: Vec<(HashedKey, GroupSize)>,
}

impl Default for Scrub {
    fn default() -> Self {
        Self {
            token_bucket: TokenBucket::new(0),
            pass: None,
            next: Instant(0),
            cursor: None,
            cursor_id: 0,
            mismatched_leaves: BTreeMap::new(),
            is_pass_next: false,
            oversized_groups: Vec::new(),
        }
    }
}

impl Scrub {
    /// Restarts the scrub after a partition split.
    pub fn reset_after_split(&mut self) {
        *self = Self { cursor_id: self.cursor_id, ..Self::default() };
    }

    /// Returns the progress of the current scrub pass, if there is one.
    pub fn progress(&self, now: Instant) -> Option<ScrubProgress> {
        let pass = self.pass.as_ref()?;
        let (done, elapsed_us) =
            (pass.total.saturating_sub(pass.remaining.len() + 1), now.since(pass.started_at));
        Some(ScrubProgress { done: done as u64, total: pass.total as u64, elapsed_us })
    }

    /// Returns the oversized key groups (keys that share a partition key) that the scrub found and whose
    /// Merkle leaves are still large enough to contain them.
    pub fn large_groups(&self, store: &ShardStore) -> Vec<GroupSize> {
        let current = |(hashed_key, group): &(HashedKey, GroupSize)| {
            let keys = store.leaf(hashed_key.partition, store.leaf_of(hashed_key))?.count.min(group.keys);
            Some(GroupSize { keys, bytes: group.bytes / group.keys * keys, ..group.clone() })
        };
        self.oversized_groups.iter().filter_map(current).filter(is_large).collect()
    }

    /// Runs tombstone GC and continues the scrub as far as the rate limit allows.
    pub fn on_timer(&mut self, local: &mut ShardContext<'_>) {
        let now = local.cx.now.monotonic;
        self.token_bucket.refill(now.0);
        let delay_us = if self.run_gc(local) { BUSY_POLL_INTERVAL_US } else { POLL_INTERVAL_US };
        local.cx.timers.set(now + delay_us, Timer::Gc);
        if self.pass.is_none() {
            self.start_pass(local);
        }
        self.drive(local);
    }

    /// Runs tombstone GC on a batch of the keys queued in memory. Returns `true` if more keys may be queued.
    fn run_gc(&mut self, local: &mut ShardContext<'_>) -> bool {
        if !self.can_read(local) {
            return false;
        }
        let ShardContext { cx, cluster, store } = local;
        let local_id = cx.local_id();
        let count =
            store.run_gc(cx, GC_BATCH_SIZE, |hashed_key| cluster.lww_stable_before(local_id, hashed_key));
        self.token_bucket.consume(LOOKUP_COST_BYTES * count as u64);
        count == GC_BATCH_SIZE
    }

    /// Starts a scrub of all partitions if one is due, and otherwise of the partitions whose tombstone GC
    /// queue overflowed.
    fn start_pass(&mut self, local: &mut ShardContext<'_>) {
        let now = local.cx.now.monotonic;
        let is_full = now >= self.next;
        let mut remaining = local.store.take_gc_overflow();
        if is_full {
            remaining.extend(local.store.readable_partitions());
            self.next = now + local.cx.config.scrub_interval_us;
        }
        let first = local.cx.random() as usize % remaining.len().max(1);
        let first = remaining.iter().nth(first).copied();
        self.pass = first.map(|first| ScrubPass {
            started_at: now,
            total: remaining.len(),
            is_full,
            remaining,
            first,
        });
    }

    fn can_read(&self, local: &ShardContext<'_>) -> bool {
        let ShardContext { cx, store, .. } = local;
        self.token_bucket.has_tokens() && !store.is_overloaded(cx) && !store.is_full(cx, Priority::Background)
    }

    /// Starts reading the scrub's next page of rows, if there is one and the rate limit allows it.
    fn drive(&mut self, local: &mut ShardContext<'_>) {
        if self.cursor.as_ref().is_some_and(|cursor| cursor.requested_at_change.is_some())
            || !self.can_read(local)
        {
            return;
        }
        if self.cursor.is_none() {
            self.cursor_id += 1;
            self.cursor = self.next_cursor(local);
        }
        if let Some(ScrubCursor { partition, leaf, last, after, requested_at_change, .. }) = &mut self.cursor
        {
            *requested_at_change = Some(local.store.change_marker(*partition));
            let (map, store) = (&local.cluster.map, &mut *local.store);
            let (first, last) = (map.leaf_range(*partition, *leaf).0, map.leaf_range(*partition, *last).1);
            let rows = ScanRange::Range { partition: *partition, first, last };
            store.scan(local.cx, rows, after.clone(), ScanWaiter::Scrub(self.cursor_id));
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

    /// Returns a cursor over the next partition of the scrub pass.
    fn next_partition(&mut self, local: &mut ShardContext<'_>) -> Option<ScrubCursor> {
        let pass = self.pass.as_mut()?;
        let next = pass.remaining.range(pass.first..).next().or_else(|| pass.remaining.first()).copied();
        let Some(partition) = next.and_then(|next| pass.remaining.take(&next)) else {
            local.cx.stats.scrubs += u64::from(pass.is_full);
            self.pass = None;
            return None;
        };
        let changes = local.store.change_count(local.cx, partition);
        Some(ScrubCursor {
            changes,
            ..ScrubCursor::new(local, partition, 0, local.store.leaves_per_partition() - 1)
        })
    }

    /// Returns a scrub cursor over a Merkle leaf that did not match its digest, or else over leaves that have
    /// expired values.
    fn next_leaf(&mut self, local: &mut ShardContext<'_>) -> Option<ScrubCursor> {
        if let Some(((partition, leaf), attempts)) = self.mismatched_leaves.pop_first() {
            let recheck = Some((local.store.change_marker(partition), attempts));
            return Some(ScrubCursor { recheck, ..ScrubCursor::new(local, partition, leaf, leaf) });
        }
        let now = local.cluster.clock.now_ms(local.cx.now);
        for _ in 0..MAX_SKIPPED_LEAVES {
            let (partition, first, last) = local.store.take_expired(now)?;
            let cursor = ScrubCursor::new(local, partition, first, last);
            match cursor.slowest_clock_ms {
                Some(_) => return Some(cursor),
                None if local.store.owns(partition) => {
                    (first..=last).for_each(|leaf| local.store.schedule_expiry(partition, leaf, now));
                }
                None => {}
            }
        }
        None
    }

    /// Handles a page of rows read from storage for the scrub cursor with ID `number`.
    pub fn on_page(
        &mut self,
        local: &mut ShardContext<'_>,
        number: u64,
        result: Result<ScanPage, LoadFailed>,
    ) {
        let Some(mut cursor) = self.cursor.take_if(|_| number == self.cursor_id) else { return };
        // The remaining rows are read in the next pass.
        let Ok(page) = result else { return };
        self.token_bucket.consume(cost(&page));
        local.cx.stats.scrub_rows += page.rows.len() as u64;
        let is_newest =
            cursor.requested_at_change.take() == Some(local.store.change_marker(cursor.partition));
        for (hashed_key, stored) in &page.rows {
            let leaf = local.store.leaf_of(hashed_key);
            while cursor.leaf < leaf {
                self.finish_leaf(local, &mut cursor);
            }
            cursor.process_row(local, hashed_key, stored, is_newest);
            cursor.measure_group(hashed_key, stored.len() as u64);
        }
        if page.next.is_some() {
            cursor.after = page.next;
            self.cursor = Some(cursor);
        } else {
            while cursor.leaf <= cursor.last {
                self.finish_leaf(local, &mut cursor);
            }
            cursor.update_size(local);
        }
        self.drive(local);
    }

    /// Verifies a Merkle leaf that the scrub has fully read against its digest, and schedules its next scan
    /// for expired values.
    fn finish_leaf(&mut self, local: &mut ShardContext<'_>, cursor: &mut ScrubCursor) {
        let (partition, number) = (cursor.partition, cursor.leaf);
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
        self.oversized_groups.retain(|(hashed_key, _)| {
            (hashed_key.partition, local.store.leaf_of(hashed_key)) != (partition, number)
        });
        let oversized_groups = cursor.groups.drain(..).filter(is_large);
        self.oversized_groups.splice(
            ..0,
            oversized_groups.map(|group| (local.cluster.map.hash_key(group.key.clone()), group)),
        );
        self.oversized_groups.truncate(MAX_LARGE_GROUPS);
        cursor.expiries.sort_unstable();
        let last_index = cursor.expiries.len().checked_sub(1);
        if let Some(expires) = last_index
            .map(|last_index| cursor.expiries[last_index.min(cursor.rows / EXPIRED_FRACTION_DIVISOR)])
        {
            // The slowest owner's clock reaches the expiry later than the local clock.
            let now = local.cluster.clock.now_ms(local.cx.now);
            let lag_ms = now.saturating_sub(cursor.slowest_clock_ms.unwrap_or(now));
            local.store.schedule_expiry(partition, number, expires.saturating_add(lag_ms));
        }
        cursor.start_leaf(number + 1);
    }
}

impl ScrubCursor {
    fn new(local: &ShardContext<'_>, partition: PartitionId, leaf: u32, last: u32) -> Self {
        let slowest_clock_ms = local.slowest_clock(partition);
        let (sum, expiries) = (Some(Leaf::default()), Vec::new());
        Self {
            partition,
            leaf,
            last,
            after: None,
            requested_at_change: None,
            slowest_clock_ms,
            sum,
            rows: 0,
            expiries,
            recheck: None,
            bytes: 0,
            changes: None,
            groups: Vec::new(),
        }
    }

    fn start_leaf(&mut self, leaf: u32) {
        (self.leaf, self.sum, self.rows) = (leaf, Some(Leaf::default()), 0);
        self.expiries.clear();
    }

    /// Verifies a row, purges its expired values, and garbage-collects it if possible.
    ///
    /// If `is_newest` is set, the row is current and need not be read again.
    fn process_row(
        &mut self,
        local: &mut ShardContext<'_>,
        hashed_key: &HashedKey,
        stored: &Bytes,
        is_newest: bool,
    ) {
        self.rows += 1;
        self.bytes += stored.len() as u64;
        let object = match Object::decode(stored) {
            Ok(object) => object,
            // Leave a row that was written by a newer release unchanged.
            Err(DecodeError::UnsupportedVersion(_)) => return self.sum = None,
            Err(DecodeError::Checksum | DecodeError::Malformed) => {
                self.sum = None;
                return local.cx.out.push(Effect::Corruption(hashed_key.partition));
            }
        };
        let digest = digest_of(&hashed_key.key, &object);
        if let Some(sum) = &mut self.sum {
            sum.replace(None, Some(digest));
        }
        let slowest_clock_ms = self.slowest_clock_ms.unwrap_or(0);
        let has_expired =
            object.purgeable_at(&hashed_key.key).is_some_and(|expires| expires <= slowest_clock_ms);
        if is_newest && (has_expired || local.store.can_gc(local.cx, hashed_key, &object)) {
            local.store.cache_scanned(hashed_key, &object, stored);
        }
        let ShardContext { cx, cluster, store } = local;
        let local_id = cx.local_id();
        self.expiries.extend(object.next_purge_at(&hashed_key.key, slowest_clock_ms));
        if has_expired {
            let before = store.leaf(hashed_key.partition, self.leaf);
            store.purge(
                cx,
                hashed_key,
                slowest_clock_ms,
                cluster.lww_stable_before(local_id, hashed_key).is_some(),
            );
            let is_dropped = store.leaf(hashed_key.partition, self.leaf) != before;
            if let Some(sum) = self.sum.as_mut().filter(|_| is_dropped) {
                sum.replace(Some(digest), None);
            }
        } else {
            store.gc_scanned(cx, hashed_key, &object, || cluster.lww_stable_before(local_id, hashed_key));
        }
    }

    /// Adds a scrubbed row to the measured size of its key group (keys that share a partition key), if it
    /// belongs to one.
    fn measure_group(&mut self, HashedKey { key, .. }: &HashedKey, bytes: u64) {
        match self.groups.last_mut() {
            Some(group) if group.key.partition_key() == key.partition_key() => {
                (group.keys, group.bytes) = (group.keys + 1, group.bytes + bytes);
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

impl Throttled for Scrub {
    fn is_busy(&self) -> bool {
        self.pass.is_some() || self.cursor.is_some()
    }

    fn set_rate(&mut self, cx: &mut StepContext, bytes_per_second: u64) {
        self.token_bucket.set_rate(cx.now.monotonic.0, bytes_per_second);
    }
}

const fn is_large(group: &GroupSize) -> bool {
    group.keys > limits::LARGE_GROUP_THRESHOLD.0 || group.bytes > limits::LARGE_GROUP_THRESHOLD.1
}

/// Returns the bytes that the scrub charges to its rate limit for reading a page of rows.
fn cost(page: &ScanPage) -> u64 {
    page.rows.iter().map(|(_, stored)| ROW_COST_BYTES + stored.len() as u64).sum::<u64>() + ROW_COST_BYTES
}
