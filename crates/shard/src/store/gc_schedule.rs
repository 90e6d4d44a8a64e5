//! Decides when each Merkle leaf is scanned for tombstones and expired values.
//!
//! An index of garbage on disk would cost every write an extra row. A queue of keys in memory would limit the
//! collection rate to its capacity divided by the waiting time. The schedule therefore has one small entry
//! per leaf, and a scan of the leaf (a *sweep*) finds the keys. Memory depends on the number of leaves, 65,536
//! by default, and not on the backlog. After a restart, writes and the scrub rebuild the entries.
//!
//! # All owners collect at the same time
//!
//! Removing a row changes the Merkle tree. If owners removed it at different times, anti-entropy would compare
//! and repair dead keys in the meantime. Each row therefore has a due time that depends only on the row: the
//! first *slot* of its partition after a fixed delay. Slots are wall-clock times, staggered by partition. The
//! delay is long enough for all owners to receive the reports that make collection safe. Safety never depends
//! on these times (`gc.rs`).
//!
//! # Sweeps are spread over time
//!
//! Slots are whole seconds, so many partitions share one. Each starts at its own offset within that second, which is
//! also the same on all owners. One sweep runs at a time while they are on schedule, so requests never queue behind a
//! burst. Late sweeps run without pauses, and several at a time, so the schedule does not limit their rate.
//!
//! # Writes pay for sweeps
//!
//! The load that creates garbage also lowers the background rate limit, so sweeps are not throttled. Instead,
//! their cost is proportional to the write rate. A leaf of `n` rows starts with a *debt* of `n / 8`. Each
//! write that leaves present or future garbage repays one unit, and each remaining unit postpones the sweep by
//! a minute. A leaf is also swept once an eighth of the rows that the last scan kept are due. Rows that wait for another
//! owner are not due until that owner's report arrives.
//!
//! # Garbage is bounded in bytes too
//!
//! Disks fill in bytes, and a few large rows can outweigh many small ones. A row therefore repays as much as the average
//! rows that have its size together, and a leaf is also swept once an eighth of the bytes that the last scan kept are due.
//!
//! An eighth is too much for a disk that is nearly full. Debts are therefore divided by the *urgency*, which doubles
//! whenever the space for new data halves. By the time that the node rejects writes, no due row waits.
//!
//! # A backlog is spread over time too
//!
//! When an owner returns, the garbage of its whole outage can be collected at once. No current write pays for that, and it
//! would compete with the repair. Overdue rows therefore wait for their partition's *turn*, both on the owners that were blocked
//! and on the one that receives them late. The turns are wall-clock times that depend only on the size of the partition, so all
//! owners agree on them. A sweep for newer garbage collects the overdue rows of its leaf too.
//!
//! # Strict keys
//!
//! An expired strict key is garbage only after its proposer has rewritten it. Its leaf records how many rows wait
//! for that, and is not due because of them: the rewrite schedules the leaf like any write. The proposer has such
//! leaves swept again when it has room for their keys, so a backlog needs neither memory nor repeated scans.
//!
//! # Steady state
//!
//! Let `w` be the number of keys per second that are deleted or expire on a node.
//!
//! - In a last-write-wins or Redis bucket, a dead row stays for 45 to 65 s, so a node stores about `55 w` of
//!   them: 110,000 at 2,000 per second. In other buckets, it stays for at most 22 s. Among many live rows,
//!   garbage also accumulates until it is about an eighth of its leaf, in rows or in bytes.
//! - If most rows are garbage, each is read about three times, by sequential scans. Otherwise a write causes
//!   about eight row reads. Debt that is repaid by waiting adds at most eight reads per leaf and minute.
//! - A sweep that is late finds more garbage in the same leaves, so the cost per key falls as the backlog
//!   grows. Only the disk and the CPU limit the rate.

use std::collections::BTreeMap;
use std::num::NonZeroU64;

use gramme_base::planted;
use gramme_ring::PartitionId;
use gramme_step::Limits;
use gramme_vclock::Context;

use super::Partition;

/// The time in which all owners normally learn that no older write can still arrive, in milliseconds. This is
/// the 30 s that `ClusterState::stable_before` subtracts, plus the age of heartbeats and reports.
const LWW_GC_DELAY_MS: u64 = 45_000;
/// The time in which the clocks of all owners normally pass an expiry time, in milliseconds.
const PURGE_DELAY_MS: u64 = 2_000;

/// The number of row reads that one write pays for, and the size of a leaf divided by the garbage that it may keep.
const ROWS_PER_WRITE: u64 = 8;
/// The time by which each unit of a leaf's debt postpones its sweep, in milliseconds.
const DELAY_PER_DEBT_MS: u64 = 60_000;
/// The number of bytes that cost as much to read as one more row.
const BYTES_PER_ROW: u64 = 16 << 10;
/// The maximum cost of the leaves that a sweep reads only to reach the next due leaf, in rows. Seeking to a
/// row costs as much as reading many.
const MAX_GAP_ROWS: u64 = 32;
/// The cost at which a sweep includes no further leaves, in rows, so that several sweeps can share a large
/// partition.
const MAX_SWEEP_ROWS: u64 = 512;

/// The rate at which a round of turns would read a small store, in rows per second for all partitions together.
const BACKLOG_ROWS_PER_SECOND: u64 = 256;
/// The maximum number of slots over which a backlog is spread. It is short, because low disk space does not end the delay.
const MAX_BACKLOG_SLOTS: u64 = 64;

/// The resolution of the start times of sweeps, in milliseconds. It bounds the number of timers.
const START_STEP_MS: u64 = 10;

const NEVER: u64 = u64::MAX;

/// Returns the first slot of `partition` after `millis`, for slots that are `interval_ms` apart.
pub(super) fn slot_after(partition: PartitionId, millis: u64, interval_ms: u64) -> u64 {
    let phase = u64::from(partition.prefix) * 1_000 % interval_ms;
    (millis.saturating_sub(phase) / interval_ms + 1).saturating_mul(interval_ms).saturating_add(phase)
}

/// Returns how long after `millis` the sweeps of `partition` start, if its slot is in the same second, in milliseconds.
pub(super) fn start_delay_ms(partition: PartitionId, millis: u64) -> u64 {
    let offset_ms = (u64::from(partition.prefix) * 1_000) >> partition.depth;
    (offset_ms - offset_ms % START_STEP_MS).saturating_sub(millis % 1_000)
}

/// Returns the time at which all owners garbage-collect a key that last changed at `changed_ms`.
///
/// Within one slot, all owners normally learn that the others have seen a write. Rows that wait for longer use
/// only every second slot, which halves the number of times that they are read before they are due.
pub(super) fn gc_due(limits: &Limits, partition: PartitionId, changed_ms: u64, is_lww: bool) -> u64 {
    let slot_ms = limits.gc_interval_ms;
    let (delay_ms, interval_ms) = match is_lww {
        // The delay would hide these bugs from all but the longest simulated faults.
        _ if planted!(GcEarly) || planted!(GcLwwEarly) => (0, slot_ms),
        true => (LWW_GC_DELAY_MS, 2 * slot_ms),
        false => (slot_ms, slot_ms),
    };
    slot_after(partition, changed_ms.saturating_add(delay_ms), interval_ms)
}

/// Returns the time at which all owners purge a value that expires at `expires_ms`, if the slowest owner's
/// clock is `lag_ms` behind.
pub(super) fn purge_due(limits: &Limits, partition: PartitionId, expires_ms: u64, lag_ms: u64) -> u64 {
    slot_after(partition, expires_ms.saturating_add(lag_ms.max(PURGE_DELAY_MS)), 2 * limits.gc_interval_ms)
}

/// Returns the time at which all owners collect a row that was due at `due_ms`, but is collectable only `now`. `cost` is that
/// of reading the whole partition.
pub(super) fn backlog_due(limits: &Limits, partition: PartitionId, due_ms: u64, now: u64, cost: u64) -> u64 {
    let slots =
        cost.saturating_mul(1_000 << partition.depth) / BACKLOG_ROWS_PER_SECOND / limits.gc_interval_ms;
    if slots < 2 || now < due_ms.saturating_add(2 * limits.gc_interval_ms) {
        return due_ms;
    }
    // Owners have slightly different sizes, which a power of two usually hides.
    let period_ms = limits.gc_interval_ms * slots.min(MAX_BACKLOG_SLOTS).next_power_of_two();
    let phase_ms = ((u128::from(partition.prefix) * u128::from(period_ms)) >> partition.depth) as u64;
    now + (period_ms + phase_ms - now % period_ms) % period_ms
}

/// Returns the cost of reading a row of `bytes` bytes, in units of small rows.
pub(super) const fn row_cost(bytes: u64) -> u64 {
    1 + bytes / BYTES_PER_ROW
}

/// The condition that a leaf's due rows are waiting for.
///
/// It is that of the newest such row. Once that row can be collected, the older ones usually can too.
#[derive(Debug)]
pub(super) struct Blocked {
    pub(super) context: Context,
    /// The time of the row's last write or expiry, as Unix time in milliseconds.
    pub(super) changed_ms: u64,
    pub(super) is_lww: bool,
    /// The time since which the oldest row has been waiting, as Unix time in milliseconds.
    pub(super) since_ms: u64,
    /// The earliest `changed_ms` of the rows whose expired CRDT value can be purged if an owner is low on disk
    /// space.
    pub(super) expired_ms: Option<u64>,
    /// The total size of the rows.
    pub(super) bytes: u64,
}

/// A scanned row that becomes garbage at `due_ms`, as Unix time in milliseconds.
#[derive(Clone, Copy, Debug)]
struct DueRow {
    due_ms: u64,
    bytes: u64,
}

/// The strict keys of a leaf that their proposer must rewrite before they can be collected. Times are Unix times
/// in milliseconds.
#[derive(Clone, Copy, Debug)]
struct AwaitedRewrites {
    rows: u64,
    /// The time since which the oldest row has been waiting.
    since_ms: u64,
    /// The time of the scan that counted the rows.
    scanned_ms: u64,
}

/// The rows that a scan has left in one Merkle leaf, summarized to schedule the leaf's next garbage
/// collection.
#[derive(Debug, Default)]
pub struct RemainingRows {
    rows: u64,
    bytes: u64,
    /// The number of rows that are waiting for tombstone GC.
    pub(super) pending: u64,
    due: Vec<DueRow>,
    blocked: Option<Blocked>,
    /// For each strict key that waits for a rewrite, the time at which that was due.
    pub(super) rewrites: Vec<u64>,
}

impl RemainingRows {
    /// Returns the number of rows that are waiting for tombstone GC.
    pub const fn pending(&self) -> u64 {
        self.pending
    }

    /// Records a row of `bytes` bytes that stays in the leaf.
    pub(super) const fn add(&mut self, bytes: u64) {
        self.rows += 1;
        self.bytes += bytes;
    }

    /// Records that a row of `bytes` bytes must be scanned again at `due_ms`, if that is set.
    pub(super) fn add_due(&mut self, due_ms: Option<u64>, bytes: u64) {
        self.due.extend(due_ms.map(|due_ms| DueRow { due_ms, bytes }));
    }

    /// Returns the time at which the first row is due, and the time at which an eighth of the rows or bytes are.
    fn due_times(&mut self) -> (u64, u64) {
        self.due.sort_unstable_by_key(|row| row.due_ms);
        let first_ms = self.due.first().map_or(NEVER, |row| row.due_ms);
        let mut bytes = 0;
        for (rows, row) in (1..).zip(&self.due) {
            bytes += row.bytes;
            if rows > self.rows / ROWS_PER_WRITE || bytes > self.bytes / ROWS_PER_WRITE {
                return (first_ms, row.due_ms);
            }
        }
        (first_ms, NEVER)
    }

    /// Records a row that is due but cannot be collected yet.
    pub(super) fn add_blocked(&mut self, row: Blocked) {
        let since_ms = self.blocked.as_ref().map_or(row.since_ms, |other| other.since_ms.min(row.since_ms));
        let expired_ms = self.blocked.iter().filter_map(|other| other.expired_ms).chain(row.expired_ms).min();
        let bytes = row.bytes + self.blocked.as_ref().map_or(0, |other| other.bytes);
        let newest = self.blocked.take().filter(|other| other.changed_ms > row.changed_ms).unwrap_or(row);
        self.blocked = Some(Blocked { since_ms, expired_ms, bytes, ..newest });
    }
}

#[derive(Debug)]
struct LeafEntry {
    /// The earliest due time of any row.
    first_ms: u64,
    /// The time at which the leaf is swept regardless of its debt.
    latest_ms: u64,
    /// The initial debt, and the part of it that was repaid.
    debt: u64,
    repaid: u64,
    /// The number of rows that are waiting for tombstone GC. Writes during a scan can make it inexact until
    /// the next scan.
    pending: u64,
    blocked: Option<Box<Blocked>>,
    /// The pending rows that wait for a rewrite.
    rewrites: Option<Box<AwaitedRewrites>>,
}

impl LeafEntry {
    const IDLE: Self = Self {
        first_ms: NEVER,
        latest_ms: NEVER,
        debt: 0,
        repaid: 0,
        pending: 0,
        blocked: None,
        rewrites: None,
    };

    fn due_ms(&self, urgency: NonZeroU64) -> u64 {
        let debt = (self.debt / urgency).saturating_sub(self.repaid);
        self.first_ms.saturating_add(debt.saturating_mul(DELAY_PER_DEBT_MS)).min(self.latest_ms)
    }

    fn schedule(&mut self, due_ms: u64, leaf_cost: u64, payment: u64) {
        if self.first_ms == NEVER {
            self.debt = leaf_cost / ROWS_PER_WRITE;
            self.repaid = 0;
        }
        // An earlier time is kept, because its row may have been written while the leaf was being scanned.
        self.first_ms = self.first_ms.min(due_ms);
        self.repaid = self.repaid.saturating_add(payment);
    }
}

/// The sweep schedule of one partition's Merkle leaves. All times are Unix times in milliseconds, and costs
/// are in units of [`row_cost`].
#[derive(Debug, Default)]
pub(super) struct GcSchedule {
    leaves: BTreeMap<u32, LeafEntry>,
    pending: u64,
    /// The number of leaves that wait for rewrites. Most partitions have none, and need not be searched.
    rewrite_leaves: usize,
}

impl GcSchedule {
    fn entry(&mut self, leaf: u32) -> &mut LeafEntry {
        self.leaves.entry(leaf).or_insert(LeafEntry::IDLE)
    }

    /// Returns the number of rows that are waiting for tombstone GC.
    pub(super) const fn pending(&self) -> u64 {
        self.pending
    }

    /// Returns the condition that each blocked leaf is waiting for.
    pub(super) fn blocked(&self) -> impl Iterator<Item = &Blocked> {
        self.leaves.values().filter_map(|entry| entry.blocked.as_deref())
    }

    /// Returns `true` if a leaf must be swept by `millis`.
    pub(super) fn is_due(&self, millis: u64, urgency: NonZeroU64) -> bool {
        self.leaves.values().any(|entry| entry.due_ms(urgency) <= millis)
    }

    /// Records that a row of `leaf` is due at `due_ms`, and repays `payment` units of the leaf's debt.
    pub(super) fn schedule(&mut self, leaf: u32, due_ms: u64, leaf_cost: u64, payment: u64) {
        self.entry(leaf).schedule(due_ms, leaf_cost, payment);
    }

    /// Schedules a sweep of `leaf` in the next slot, regardless of its cost.
    pub(super) fn force(&mut self, leaf: u32) {
        self.entry(leaf).latest_ms = 0;
    }

    /// Records that a row of `leaf` has started or stopped waiting for tombstone GC.
    pub(super) fn count(&mut self, leaf: u32, is_pending: bool) {
        if is_pending {
            self.entry(leaf).pending += 1;
            self.pending += 1;
        } else if let Some(entry) = self.leaves.get_mut(&leaf).filter(|entry| entry.pending > 0) {
            entry.pending -= 1;
            self.pending -= 1;
        }
    }

    fn awaited_rewrites(&self) -> impl Iterator<Item = &AwaitedRewrites> {
        self.leaves.values().filter_map(|entry| entry.rewrites.as_deref()).take(self.rewrite_leaves)
    }

    /// Returns the time since which the oldest row has been waiting for a rewrite.
    pub(super) fn awaits_rewrite_since(&self) -> Option<u64> {
        self.awaited_rewrites().map(|rewrites| rewrites.since_ms).min()
    }

    /// Returns the time of the oldest scan whose rows still wait for a rewrite.
    pub(super) fn oldest_rewrite_scan(&self) -> Option<u64> {
        self.awaited_rewrites().map(|rewrites| rewrites.scanned_ms).min()
    }

    /// Records that a row of `leaf` that needed a rewrite has changed. Returns `false` if no scan has counted
    /// such a row as pending.
    pub(super) fn end_rewrite(&mut self, leaf: u32) -> bool {
        let Some(entry) = self.leaves.get_mut(&leaf) else { return false };
        let Some(rewrites) = &mut entry.rewrites else { return false };
        rewrites.rows -= 1;
        if rewrites.rows == 0 {
            entry.rewrites = None;
            self.rewrite_leaves -= 1;
        }
        true
    }

    /// Forces sweeps of the leaves that were scanned by `scanned_by` and still wait for rewrites, until they have
    /// `max_rows` such rows. Returns the number of these rows.
    pub(super) fn force_rewrites(&mut self, scanned_by: u64, max_rows: u64) -> u64 {
        let mut rows = 0;
        for entry in self.leaves.values_mut() {
            if let Some(rewrites) = &entry.rewrites
                && rewrites.scanned_ms <= scanned_by
                && rows < max_rows
            {
                rows += rewrites.rows;
                entry.latest_ms = 0;
            }
        }
        rows
    }

    /// Schedules the blocked leaves whose condition `is_met`. Their waiting rows pay for the sweep.
    ///
    /// `due` returns the time of a leaf's sweep.
    pub(super) fn unblock(
        &mut self,
        is_met: impl Fn(&Blocked) -> bool,
        owned: &Partition,
        due: impl Fn(&Blocked) -> u64,
    ) {
        for (leaf, entry) in &mut self.leaves {
            if let Some(blocked) = entry.blocked.take_if(|blocked| is_met(blocked)) {
                let payment = entry.pending.max(owned.average_cost(blocked.bytes));
                entry.schedule(due(&blocked), owned.scan_cost(*leaf), payment);
            }
        }
    }

    /// Removes from the schedule and returns the next range of due leaves that starts at `from` or later.
    ///
    /// The range may include small leaves that are not due.
    pub(super) fn take_due(
        &mut self,
        from: u32,
        now: u64,
        urgency: NonZeroU64,
        cost: impl Fn(u32) -> u64,
    ) -> Option<(u32, u32)> {
        let mut due = self
            .leaves
            .range(from..)
            .filter(|(_, entry)| entry.due_ms(urgency) <= now)
            .map(|(leaf, _)| *leaf);
        let first = due.next()?;
        let mut last = first;
        let mut total = cost(first);
        for leaf in due {
            let gap: u64 = (last + 1..leaf).map(&cost).sum();
            if gap > MAX_GAP_ROWS || total >= MAX_SWEEP_ROWS {
                break;
            }
            last = leaf;
            total = total + gap + cost(leaf);
        }
        for (_, entry) in self.leaves.range_mut(first..=last) {
            entry.first_ms = NEVER;
            entry.latest_ms = NEVER;
        }
        Some((first, last))
    }

    /// Schedules the next sweep of a leaf that has been scanned completely.
    pub(super) fn on_scanned(&mut self, leaf: u32, mut remaining: RemainingRows, leaf_cost: u64, now: u64) {
        let (first_ms, latest_ms) = remaining.due_times();
        let RemainingRows { pending, blocked, rewrites, .. } = remaining;
        let mut entry = self.leaves.remove(&leaf).unwrap_or(LeafEntry::IDLE);
        self.pending = self.pending - entry.pending + pending;
        entry.pending = pending;
        // A row that has just arrived from another node may have been due for a long time.
        let noticed_ms = entry.blocked.as_ref().map_or(now, |before| before.since_ms);
        entry.blocked = blocked
            .map(|blocked| Box::new(Blocked { since_ms: blocked.since_ms.max(noticed_ms), ..blocked }));
        let before = entry.rewrites.take();
        self.rewrite_leaves =
            self.rewrite_leaves + usize::from(!rewrites.is_empty()) - usize::from(before.is_some());
        entry.rewrites = rewrites.iter().min().map(|&due_ms| {
            let since_ms = due_ms.max(before.map_or(now, |before| before.since_ms));
            Box::new(AwaitedRewrites { rows: rewrites.len() as u64, since_ms, scanned_ms: now })
        });
        if first_ms != NEVER {
            entry.schedule(first_ms, leaf_cost, 0);
        }
        entry.latest_ms = entry.latest_ms.min(latest_ms);
        if entry.first_ms.min(entry.latest_ms) != NEVER || entry.blocked.is_some() || entry.rewrites.is_some()
        {
            self.leaves.insert(leaf, entry);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RELAXED: NonZeroU64 = NonZeroU64::MIN;

    #[test]
    fn row_written_during_sweep_stays_scheduled() {
        let mut schedule = GcSchedule::default();
        schedule.schedule(7, 1_000, 1, 1);
        assert_eq!(schedule.take_due(0, 1_000, RELAXED, |_| 1), Some((7, 7)));
        schedule.schedule(7, 2_000, 1, 1);
        // The sweep finishes, having seen only a value that expires in a year.
        let mut remaining = RemainingRows::default();
        remaining.add(1);
        remaining.add_due(Some(365 * 86_400_000), 1);
        schedule.on_scanned(7, remaining, 1, 1_000);
        assert_eq!(schedule.take_due(0, 2_000, RELAXED, |_| 1), Some((7, 7)));
        schedule.on_scanned(7, RemainingRows::default(), 0, 2_000);
        assert!(schedule.leaves.is_empty());
    }

    #[test]
    fn large_leaf_is_swept_after_enough_writes_or_time() {
        let mut schedule = GcSchedule::default();
        schedule.schedule(7, 1_000, 100 * ROWS_PER_WRITE, 1);
        assert!(
            !schedule.is_due(99 * DELAY_PER_DEBT_MS, RELAXED)
                && schedule.is_due(100 * DELAY_PER_DEBT_MS, RELAXED)
        );
        for _ in 0..99 {
            schedule.schedule(7, 5_000, 100 * ROWS_PER_WRITE, 1);
        }
        assert!(schedule.is_due(1_000, RELAXED));
    }

    #[test]
    fn urgency_divides_writes_that_sweep_waits_for() {
        let mut schedule = GcSchedule::default();
        schedule.schedule(7, 1_000, 100 * ROWS_PER_WRITE, 25);
        let is_due = |urgency| schedule.is_due(1_000, NonZeroU64::new(urgency).expect("not zero"));
        assert_eq!([1, 2, 4, u64::MAX].map(is_due), [false, false, true, true]);
    }

    #[test]
    fn backlog_of_rewrites_is_swept_in_parts() {
        let mut schedule = GcSchedule::default();
        for leaf in [1, 2, 3] {
            let remaining =
                RemainingRows { rows: 2, pending: 2, rewrites: vec![500; 2], ..RemainingRows::default() };
            schedule.on_scanned(leaf, remaining, 2, 1_000);
        }
        assert_eq!((schedule.force_rewrites(999, 4), schedule.is_due(9_000, RELAXED)), (0, false));
        assert_eq!(schedule.force_rewrites(1_000, 4), 4);
        assert_eq!(schedule.take_due(0, 9_000, RELAXED, |_| 2), Some((1, 2)));
        assert_eq!(schedule.awaits_rewrite_since(), Some(1_000));
        assert!([1, 1, 2, 2, 3, 3].into_iter().all(|leaf| schedule.end_rewrite(leaf)));
        assert_eq!((schedule.end_rewrite(1), schedule.awaits_rewrite_since()), (false, None));
    }

    #[test]
    fn sweep_skips_large_leaves_that_are_not_due() {
        let mut schedule = GcSchedule::default();
        for leaf in [1, 20, 40] {
            schedule.force(leaf);
        }
        let cost = |leaf| if leaf == 30 { 1_000 } else { 1 };
        assert_eq!(schedule.take_due(0, 0, RELAXED, cost), Some((1, 20)));
        assert_eq!(schedule.take_due(21, 0, RELAXED, cost), Some((40, 40)));
        assert_eq!(schedule.take_due(0, 0, RELAXED, cost), None);
    }

    #[test]
    fn backlog_is_spread_evenly_by_size_of_partition() {
        const NOW: u64 = 1_700_000_000_000;
        let delays = |waited_ms: u64, cost| -> Vec<u64> {
            let due = |prefix| {
                backlog_due(&Limits::DEFAULT, PartitionId { prefix, depth: 10 }, NOW - waited_ms, NOW, cost)
            };
            (0..1_024).map(|prefix| due(prefix).saturating_sub(NOW)).collect()
        };
        for (cost, period_ms) in [(10, 40_000), (30, 160_000), (25_000, 640_000)] {
            let delays = delays(120_000, cost);
            let early = delays.iter().filter(|delay| **delay < period_ms / 4).count();
            assert!(early.abs_diff(256) <= 1, "{cost}");
            assert!(delays.iter().all(|delay| *delay < period_ms), "{cost}");
        }
        assert_eq!(delays(600_000, 30), delays(30_000, 28), "owners agree");
        assert_eq!(delays(15_000, 25_000), [0; 1_024], "a short wait leaves no backlog");
        assert_eq!(delays(600_000, 4), [0; 1_024], "a small store needs no turns");
    }

    #[test]
    fn owners_start_sweep_at_same_time() {
        let partition = PartitionId { prefix: 768, depth: 10 };
        assert_eq!(
            [5_000, 5_003, 5_900].map(|now| now + start_delay_ms(partition, now)),
            [5_750, 5_750, 5_900]
        );
    }
}
