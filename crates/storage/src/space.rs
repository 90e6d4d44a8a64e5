//! The low-space policy: pure functions from the sizes of a store to what it may do next.
//!
//! Freeing space takes space. A checkpoint must be written before the log can be deleted, and a table must be copied
//! before its garbage is gone. The policy keeps both possible, by three rules:
//!
//! - No step starts unless it fits, and no step depends on a larger one. If a compaction does not fit, checkpoints
//!   continue, small tables are merged, and garbage is reclaimed one table at a time.
//! - A step that uses space waits for one that frees it, if that one would no longer fit afterward.
//! - New data is rejected while compactions still fit, and overwrites while the copy of a table still fits. The rest of
//!   the space is left for deletes.

use gramme_engine::{Allowance, Usage};

use crate::events::DiskPressure;
use crate::options::Options;

/// The number of level-0 tables at which the engine compacts them.
const COMPACT_AT_TABLES: u64 = 4;
/// The number of level-0 tables above which compactions run without pauses.
const URGENT_TABLES: u64 = 8;
/// The number of level-0 tables above which commits are delayed.
const SLOW_TABLES: u64 = 12;
/// The number of level-0 tables above which checkpoints run only if they must, and compactions even if they may not fit.
pub(crate) const BACKLOG_TABLES: u64 = 20;
/// The number of level-0 tables above which checkpoints wait for a compaction, which soon stops all writes. On a small node,
/// dozens of checkpoints can be due during one compaction.
const STALL_TABLES: u64 = 60;
/// The number of level-0 tables in a backlog that double the delay of commits.
const TABLES_PER_DOUBLING: u64 = 12;
/// The number of level-0 tables at which checkpoints stop. The second half of them is left for deletes.
const MAX_TABLES: u64 = 200;
/// The least amount of space that an early checkpoint or a pass over the tables must be expected to free.
const MIN_GAIN_BYTES: u64 = 256 << 10;

/// Everything on which the policy depends. Sizes are in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Sizes {
    pub(crate) free: u64,
    /// The unfinished files of background work, whose space is free again when it ends.
    pub(crate) unfinished: u64,
    pub(crate) buffered: u64,
    /// The space that a checkpoint of the buffer needs.
    pub(crate) checkpoint: u64,
    /// The part of the log that a checkpoint can delete.
    pub(crate) log: u64,
    /// The objects that were deleted since the last checkpoint, which the engine cannot drop yet.
    pub(crate) deleted: u64,
    /// An estimate of the engine's overwritten and deleted rows that no pass has tried to reclaim.
    pub(crate) garbage: u64,
    pub(crate) engine: Usage,
    /// Whether the last checkpoint ran out of space, for example because of a quota.
    pub(crate) has_checkpoint_failed: bool,
    /// Whether compactions are paused after a failure.
    pub(crate) is_compaction_paused: bool,
    /// Whether a pass over the tables is in progress, and is expected to free space.
    pub(crate) is_reclaiming: bool,
}

/// The occasion on which a checkpoint is considered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Trigger {
    /// Only a lack of space would justify a checkpoint.
    Poll,
    /// The checkpoint interval has elapsed.
    Timer,
    /// The buffer or the log has reached its size limit.
    Size,
    /// A caller waits for the checkpoint, for example to close the store.
    Caller,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct SpacePolicy {
    min_free: u64,
    max_buffered: u64,
    table_bytes: u64,
}

impl SpacePolicy {
    /// A size that exceeds every disk, and can be added to a few others without overflow.
    pub(crate) const UNLIMITED: u64 = 1 << 58;

    pub(crate) fn new(options: &Options) -> Self {
        Self {
            min_free: options.min_free_bytes.min(Self::UNLIMITED),
            max_buffered: options.buffer_bytes.min(Self::UNLIMITED),
            table_bytes: options.table_bytes,
        }
    }

    /// Returns the writes that the store's caller should accept.
    pub(crate) fn pressure(&self, sizes: &Sizes) -> DiskPressure {
        let spare = spare(sizes);
        let tables = sizes.engine.pending_tables;
        let is_stuck = sizes.has_checkpoint_failed || tables >= MAX_TABLES;
        let lacks = |reserved: u64, for_engine: u64| spare < reserved || spare + sizes.log < for_engine;
        // Deletes can use up space faster than a pass frees it.
        let for_pass = if sizes.is_reclaiming { self.min_free / 4 + sizes.engine.table_bytes } else { 0 };
        if lacks(self.min_free / 2, for_pass) || is_stuck && sizes.buffered > self.max_buffered / 2 {
            DiskPressure::Full
        } else if lacks(self.min_free / 4 * 3, self.min_free / 4 * 3 + sizes.engine.table_bytes)
            || is_stuck
            || tables >= MAX_TABLES / 2
        {
            DiskPressure::Critical
        } else if lacks(self.min_free, self.working_space(sizes)) {
            DiskPressure::Low
        } else {
            DiskPressure::Normal
        }
    }

    /// Returns the space that the engine needs to absorb overwrites indefinitely: a compaction, and the garbage that
    /// accumulates until the next one.
    fn working_space(&self, sizes: &Sizes) -> u64 {
        let Usage { compaction_bytes, table_bytes, .. } = sizes.engine;
        (compaction_bytes + compaction_bytes.min(10 * self.max_buffered)).max(self.min_free + table_bytes)
    }

    /// Returns `true` if the store should free space at the cost of more work.
    pub(crate) fn is_short(&self, sizes: &Sizes) -> bool {
        spare(sizes) < self.working_space(sizes) + self.min_free / 4
    }

    /// Returns `true` unless a commit of `bytes` must wait for a checkpoint or a pass that would not fit after it.
    pub(crate) fn may_commit(&self, sizes: &Sizes, bytes: u64) -> bool {
        // The bytes go to the log, and up to twice to the checkpoint.
        let prevents_checkpoint = sizes.free < sizes.checkpoint + self.margin() + 3 * bytes
            && !sizes.has_checkpoint_failed
            && self.checkpoint_fits(sizes)
            && self.is_early_checkpoint_due(sizes);
        !prevents_checkpoint && !self.prevents_pass(sizes, bytes)
    }

    /// Returns `true` if the current pass can copy any table now, but could not after `bytes` more were used.
    fn prevents_pass(&self, sizes: &Sizes, bytes: u64) -> bool {
        let left = (self.allowance(sizes).bytes + sizes.unfinished).checked_sub(sizes.engine.table_bytes);
        sizes.is_reclaiming && left.is_some_and(|left| left < bytes)
    }

    pub(crate) fn should_checkpoint(&self, sizes: &Sizes, trigger: Trigger) -> bool {
        if !self.checkpoint_fits(sizes)
            || self.prevents_pass(sizes, sizes.checkpoint.saturating_sub(sizes.log))
        {
            return false;
        }
        let tables = sizes.engine.pending_tables;
        if self.may_compact(sizes)
            && tables > if self.is_short(sizes) { COMPACT_AT_TABLES } else { STALL_TABLES }
        {
            return trigger == Trigger::Caller && tables <= STALL_TABLES + BACKLOG_TABLES;
        }
        // Every checkpoint adds a table. Without compactions, only a limited number of them remains.
        match trigger {
            Trigger::Size => true,
            Trigger::Timer | Trigger::Caller if tables <= BACKLOG_TABLES => true,
            Trigger::Caller if self.may_compact(sizes) => true,
            Trigger::Poll | Trigger::Timer | Trigger::Caller => self.is_early_checkpoint_due(sizes),
        }
    }

    /// Returns `true` if space is short, and a checkpoint would free a useful amount by deleting the log or by passing
    /// deletes to the engine.
    fn is_early_checkpoint_due(&self, sizes: &Sizes) -> bool {
        let gain = sizes.log.max(sizes.buffered.min(sizes.checkpoint)) + sizes.deleted;
        let min_gain = if self.pressure(sizes) == DiskPressure::Full { 0 } else { self.min_free / 8 };
        self.is_short(sizes) && gain > MIN_GAIN_BYTES.max(min_gain)
    }

    fn checkpoint_fits(&self, sizes: &Sizes) -> bool {
        sizes.free >= sizes.checkpoint + self.margin() && sizes.engine.pending_tables < MAX_TABLES
    }

    /// Returns the space for what [`Sizes`] omits, such as table indexes and the manifest.
    const fn margin(&self) -> u64 {
        self.min_free / 32
    }

    pub(crate) fn may_compact(&self, sizes: &Sizes) -> bool {
        let fits = self.allowance(sizes).bytes + sizes.unfinished
            >= sizes.engine.compaction_bytes + sizes.checkpoint;
        // The estimate can be far too high, and a compaction that exceeds its allowance is only wasted work.
        !sizes.is_compaction_paused && (fits || sizes.engine.pending_tables > BACKLOG_TABLES)
    }

    /// Returns how far compactions lag behind. The lag rises from 0 to 1 at [`BACKLOG_TABLES`], and then doubles with every
    /// [`TABLES_PER_DOUBLING`] until checkpoints wait.
    pub(crate) fn compaction_lag(&self, sizes: &Sizes) -> f64 {
        let tables = if self.may_compact(sizes) { sizes.engine.pending_tables } else { 0 };
        let share = |from: u64, to: u64, unit: u64| (tables.clamp(from, to) - from) as f64 / unit as f64;
        share(SLOW_TABLES, BACKLOG_TABLES, BACKLOG_TABLES - SLOW_TABLES)
            * share(BACKLOG_TABLES, STALL_TABLES, TABLES_PER_DOUBLING).exp2()
    }

    /// Returns `true` if a compaction that ran out of space with the sizes `then` is worth another attempt.
    pub(crate) const fn may_fit_now(then: &Sizes, now: &Sizes) -> bool {
        now.free + now.log > (then.free + then.log) / 4 * 5
            || now.engine.compaction_bytes < then.engine.compaction_bytes / 4 * 3
    }

    /// Returns the size up to which the tables of level 0 should be merged with each other, or `None` if there are few of
    /// them or a compaction removes them.
    ///
    /// A corrupt table can block compactions for hours. With larger tables, only the disk limits the writes meanwhile.
    pub(crate) fn merge_limit(&self, sizes: &Sizes) -> Option<u64> {
        let is_due = sizes.engine.pending_tables > URGENT_TABLES;
        let room = self.allowance(sizes).bytes;
        (is_due && !self.may_compact(sizes)).then(|| room.min(self.table_bytes).max(room / 8))
    }

    /// Returns the limits for compactions and for copies of tables. They leave space only for the log, because they give
    /// back what they use.
    pub(crate) fn allowance(&self, sizes: &Sizes) -> Allowance {
        Allowance {
            bytes: sizes.free.saturating_sub(4 * self.margin()),
            is_urgent: sizes.engine.pending_tables > URGENT_TABLES || self.is_short(sizes),
        }
    }

    /// Returns the fraction of garbage for which a table is worth copying, or `None` if no pass over the tables is due.
    ///
    /// A pass reads all tables. The less space is left, the smaller is the gain that justifies it.
    pub(crate) fn reclaim(&self, sizes: &Sizes) -> Option<f64> {
        let min_gain = (sizes.engine.bytes / 8).min(spare(sizes) / 8).max(MIN_GAIN_BYTES);
        let is_due = self.is_short(sizes) && sizes.garbage.min(sizes.engine.bytes) >= min_gain;
        is_due.then(|| min_gain as f64 / (2 * sizes.engine.bytes) as f64)
    }

    /// Returns the size that the reserve file should have, given its `current` and its `full` size.
    ///
    /// Most of it lets the accepted writes finish after another process has filled the disk. The rest is for restarts.
    pub(crate) fn reserve(&self, sizes: &Sizes, current: u64, full: u64) -> u64 {
        if self.pressure(sizes) == DiskPressure::Full {
            current.min(full / 4)
        } else if self.is_short(&Sizes { free: (sizes.free + current).saturating_sub(full), ..*sizes }) {
            current
        } else {
            full
        }
    }
}

/// Returns the space that remains after background work and a checkpoint, without deleting the log.
const fn spare(sizes: &Sizes) -> u64 {
    (sizes.free + sizes.unfinished).saturating_sub(sizes.checkpoint)
}

#[cfg(test)]
mod tests;
