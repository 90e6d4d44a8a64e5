//! Background scan of all rows: detects damage, purges expired values, reclaims tombstones.
//!
//! Rows that no request reads still need care. Damage shows only when a row is read, so each must be read now and then.
//! Expired values must free their space, and so must keys whose tombstone or context every owner has seen. Three separate
//! scans would read the same rows, so one reader does all three. It reads the leaves with expired values, the partitions
//! with more keys to reclaim than memory has room for, and from time to time everything.
//!
//! # Damage
//!
//! The store reports unreadable rows, and repairs itself at the next start, which finds out what is missing (`gramme_storage`).
//! It cannot notice a row that has vanished. So the scrub adds up the rows of each leaf. If the sum differs from the leaf, the
//! leaf is read again, as it may have changed meanwhile. If it has not, the store must look for damage.
//!
//! # Expired values
//!
//! Readers no longer see an expired value. The scrub drops the row if nothing in it ever lived longer, and otherwise leaves
//! a tombstone with the same dot, which is forgotten like any other (`ShardStore::purge_loaded`). A node whose clock runs ahead
//! would destroy values that other nodes still show. So a value is purged only when all reported clocks of the owners have
//! passed the expiry. Most owners must have reported since this node's start. Readers do not notice the delay.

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

/// Interval between checks, in microseconds.
const POLL_INTERVAL_US: u64 = 1_000_000;
/// The same while there are many.
const BUSY_POLL_INTERVAL_US: u64 = 50_000;
/// What a row costs the budget in addition to its bytes.
const ROW_COST_BYTES: u64 = 256;
/// What looking up a single key costs the budget: an engine reads a page for it.
const LOOKUP_COST_BYTES: u64 = 4_096;
/// How many keys are looked up at once.
const GC_BATCH_SIZE: usize = 256;
/// Maximum number of expired leaves skipped at once because the owners' clocks are unknown.
const MAX_SKIPPED_LEAVES: usize = 256;
/// Limit of leaves waiting for a second read. The next pass finds the others.
const MAX_MISMATCHED_LEAVES: usize = 1_024;
/// Retries after the second read of a leaf that keeps changing. The next pass returns to it.
const MAX_RECHECKS: u8 = 8;
/// A leaf is read again when one in `EXPIRED_FRACTION_DIVISOR` of its rows has expired, not for each of them.
const EXPIRED_FRACTION_DIVISOR: usize = 8;

/// How many groups that are too large are remembered.
const MAX_LARGE_GROUPS: usize = 8;

/// A pass over partitions.
#[derive(Debug)]
struct ScrubPass {
    started_at: Instant,
    /// Number of its partitions, and whether these are all.
    total: usize,
    is_full: bool,
    remaining: BTreeSet<PartitionId>,
    /// The first partition. It is random, so that a node with frequent restarts does not always read the same ones.
    first: PartitionId,
}

/// The present read: a range of leaves of one partition.
#[derive(Debug)]
struct ScrubCursor {
    partition: PartitionId,
    /// The leaf that is being read, and the last one.
    leaf: u32,
    last: u32,
    after: Option<HashedKey>,
    /// The partition's change count when the pending page was requested. `None` if no page is pending.
    requested_at_change: Option<ChangeMarker>,
    /// Time that the owners' known clocks have reached, in milliseconds since 1970, if most are known.
    slowest_clock_ms: Option<u64>,
    /// Sum of the leaf's rows so far. `None` if one of them could not be decoded.
    sum: Option<Leaf>,
    rows: usize,
    /// Next expiry of each row that has one.
    expiries: Vec<u64>,
    /// For a repeated read of a leaf: the partition's change count at the beginning, and the number of earlier repeats. If
    /// the count stays the same, the rows must add up.
    recheck: Option<(ChangeMarker, u8)>,
    /// Bytes of all rows read, and the partition's change count at the beginning if the whole partition is read.
    bytes: u64,
    changes: Option<u64>,
    /// The groups of the leaf that are too large, and the one that is being read.
    groups: Vec<GroupSize>,
}

#[derive(Debug)]
pub struct Scrub {
    token_bucket: TokenBucket,
    pass: Option<ScrubPass>,
    /// When the next full pass begins.
    next: Instant,
    cursor: Option<ScrubCursor>,
    /// How many readings have begun. A page of an earlier one is ignored.
    cursor_id: u64,
    /// Leaves whose rows did not add up, by partition and number, with the number of repeated reads.
    mismatched_leaves: BTreeMap<(PartitionId, u32), u8>,
    /// Whether the pass continues next. It alternates with single leaves, so that neither delays the other.
    is_pass_next: bool,
    /// Groups that were too large when they were last read.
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
    /// Restarts after a split.
    pub fn reset_after_split(&mut self) {
        *self = Self { cursor_id: self.cursor_id, ..Self::default() };
    }

    /// How far the present pass has come.
    pub fn progress(&self, now: Instant) -> Option<ScrubProgress> {
        let pass = self.pass.as_ref()?;
        let (done, elapsed_us) =
            (pass.total.saturating_sub(pass.remaining.len() + 1), now.since(pass.started_at));
        Some(ScrubProgress { done: done as u64, total: pass.total as u64, elapsed_us })
    }

    /// Groups that are too large, as far as their leaves still are.
    pub fn large_groups(&self, store: &ShardStore) -> Vec<GroupSize> {
        let current = |(hashed_key, group): &(HashedKey, GroupSize)| {
            let keys = store.leaf(hashed_key.partition, store.leaf_of(hashed_key))?.count.min(group.keys);
            Some(GroupSize { keys, bytes: group.bytes / group.keys * keys, ..group.clone() })
        };
        self.oversized_groups.iter().filter_map(current).filter(is_large).collect()
    }

    /// Goes on as far as the budget allows.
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

    /// Reclaims keys that wait in memory. Returns whether there may be more.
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

    /// Begins a full pass if one is due, else a pass over partitions with more keys to reclaim than memory lists.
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

    /// Reads the next rows, if there are any and the budget allows it.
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

    /// The next partition of the pass.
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

    /// The next leaves to read: one whose rows did not add up, or some with expired values.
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

    /// Rows were read.
    pub fn on_page(
        &mut self,
        local: &mut ShardContext<'_>,
        number: u64,
        result: Result<ScanPage, LoadFailed>,
    ) {
        let Some(mut cursor) = self.cursor.take_if(|_| number == self.cursor_id) else { return };
        // The rest is read in the next pass.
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

    /// All rows of a leaf were read.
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
            // The slowest clock gets there later than this one.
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

    /// Checks a row, purges its expired values, and reclaims it if possible. If `is_newest`, it need not be read again for
    /// that.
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
            // A row written by a later version is left alone.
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

    /// Adds a row to its group, if it has one.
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

    /// All rows were read. If nothing has changed meanwhile, their bytes are the partition's size.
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

/// What reading a page costs the budget.
fn cost(page: &ScanPage) -> u64 {
    page.rows.iter().map(|(_, stored)| ROW_COST_BYTES + stored.len() as u64).sum::<u64>() + ROW_COST_BYTES
}
