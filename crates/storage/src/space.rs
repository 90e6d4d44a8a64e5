//! The low-space policy: pure functions from the sizes of a store to what it may do next.
//!
//! Freeing space takes space. A checkpoint must be written before the log can be deleted, and a table must be copied
//! before its garbage is gone. The policy keeps both possible, by three rules:
//!
//! - No step starts unless it fits, and no step depends on a larger one. If a compaction does not fit, checkpoints
//!   continue, fewer runs are merged at once, and garbage is reclaimed one table at a time.
//! - A step that uses space waits for one that frees it, if that one would no longer fit afterward.
//! - New data is rejected while compactions still fit, and overwrites while the copy of a table still fits. The rest of
//!   the space is left for deletes.

use std::num::NonZeroU64;

use gramme_engine::{Allowance, Usage};

use crate::events::DiskPressure;
use crate::options::Options;

/// The number of pending runs above which compactions run without pauses, and checkpoints wait if space is short.
const URGENT_RUNS: u64 = 4;
/// The number of pending runs above which commits are delayed.
const SLOW_RUNS: u64 = 12;
/// The number of pending runs above which checkpoints run only if they must.
const BACKLOG_RUNS: u64 = 20;
/// The number of pending runs above which checkpoints wait for a compaction, which soon stops all writes. On a small node,
/// dozens of checkpoints can be due during one compaction.
const STALL_RUNS: u64 = 60;
/// The number of pending runs in a backlog that double the delay of commits.
const RUNS_PER_DOUBLING: u64 = 12;
/// The number of pending runs at which checkpoints stop. The second half of them is left for deletes.
const MAX_RUNS: u64 = 200;
/// The lag just before overwrites are rejected, which equals that of compactions at [`STALL_RUNS`].
const MAX_RECLAIM_LAG: f64 = 10.0;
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
    /// Whether compactions are paused, because they have failed or do not fit.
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
        let runs = sizes.engine.pending_runs;
        let is_stuck = sizes.has_checkpoint_failed || runs >= MAX_RUNS;
        let lacks = |reserved: u64, for_engine: u64| spare < reserved || spare + sizes.log < for_engine;
        // Deletes can use up space faster than a pass frees it.
        let for_pass = if sizes.is_reclaiming { self.min_free / 4 + sizes.engine.table_bytes } else { 0 };
        if lacks(self.min_free / 2, for_pass) || is_stuck && sizes.buffered > self.max_buffered / 2 {
            DiskPressure::Full
        } else if lacks(self.min_free / 4 * 3, self.min_free / 4 * 3 + sizes.engine.table_bytes)
            || is_stuck
            || runs >= MAX_RUNS / 2
        {
            DiskPressure::Critical
        } else if lacks(self.min_free, self.working_space(sizes)) {
            DiskPressure::Low
        } else {
            DiskPressure::Normal
        }
    }

    /// Returns the result of [`Store::gc_urgency`](crate::raw::Store::gc_urgency).
    pub(crate) fn gc_urgency(&self, sizes: &Sizes) -> NonZeroU64 {
        let for_new_data = spare(sizes).saturating_sub(self.working_space(sizes));
        let ratio = ((sizes.engine.bytes + sizes.buffered) / 4).div_ceil(for_new_data.max(1));
        NonZeroU64::new(ratio.next_power_of_two()).unwrap_or(NonZeroU64::MIN)
    }

    /// Returns the space that the engine needs to absorb overwrites indefinitely: a compaction, and the garbage that
    /// accumulates until the next one.
    fn working_space(&self, sizes: &Sizes) -> u64 {
        let compaction = sizes.engine.compaction_bytes;
        compaction + compaction.min(10 * self.max_buffered).max(self.left_by_compactions(sizes))
    }

    /// Returns the space for the copy of a table, and for the writes that arrive during a compaction.
    fn left_by_compactions(&self, sizes: &Sizes) -> u64 {
        self.min_free + sizes.engine.table_bytes + sizes.engine.compaction_bytes.min(2 * self.max_buffered)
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
        let runs = sizes.engine.pending_runs;
        if !sizes.is_compaction_paused && runs > if self.is_short(sizes) { URGENT_RUNS } else { STALL_RUNS } {
            return trigger == Trigger::Caller && runs <= STALL_RUNS + BACKLOG_RUNS;
        }
        // Every checkpoint adds a run. Without compactions, only a limited number of them remains.
        match trigger {
            Trigger::Size => true,
            Trigger::Timer | Trigger::Caller if runs <= BACKLOG_RUNS => true,
            Trigger::Caller if !sizes.is_compaction_paused => true,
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
        sizes.free >= sizes.checkpoint + self.margin() && sizes.engine.pending_runs < MAX_RUNS
    }

    /// Returns the space for what [`Sizes`] omits, such as table indexes and the manifest.
    const fn margin(&self) -> u64 {
        self.min_free / 32
    }

    /// Returns the space that compactions may use.
    ///
    /// One that fits in a table gives back at once what it has used. A larger one keeps space between its steps, and must
    /// leave enough to reclaim that space if it fails.
    pub(crate) fn compaction_space(&self, sizes: &Sizes) -> u64 {
        let for_one_table = self.allowance(sizes).bytes.min(self.table_bytes);
        for_one_table.max(spare(sizes).saturating_sub(self.left_by_compactions(sizes)))
    }

    /// Returns how far compactions lag behind. The lag rises from 0 to 1 at [`BACKLOG_RUNS`], and then doubles with every
    /// [`RUNS_PER_DOUBLING`] until checkpoints wait.
    pub(crate) fn compaction_lag(sizes: &Sizes) -> f64 {
        let runs = if sizes.is_compaction_paused { 0 } else { sizes.engine.pending_runs };
        let share = |from: u64, to: u64, unit: u64| (runs.clamp(from, to) - from) as f64 / unit as f64;
        share(SLOW_RUNS, BACKLOG_RUNS, BACKLOG_RUNS - SLOW_RUNS)
            * share(BACKLOG_RUNS, STALL_RUNS, RUNS_PER_DOUBLING).exp2()
    }

    /// Returns how far the reclaiming of garbage lags behind, on the scale of [`Self::compaction_lag`]. Overwrites thus slow
    /// down before they would be rejected.
    pub(crate) fn reclaim_lag(&self, sizes: &Sizes) -> f64 {
        if !sizes.is_reclaiming && self.reclaim(sizes).is_none() {
            return 0.0;
        }
        let start = self.working_space(sizes);
        let end = self.min_free + sizes.engine.table_bytes;
        let used = (start - spare(sizes).clamp(end, start)) as f64 / (start - end).max(1) as f64;
        MAX_RECLAIM_LAG * used * used
    }

    /// Returns the limits for compactions and for copies of tables. They leave space only for the log, because they give
    /// back what they use.
    pub(crate) fn allowance(&self, sizes: &Sizes) -> Allowance {
        Allowance {
            bytes: sizes.free.saturating_sub(4 * self.margin()),
            is_urgent: sizes.engine.pending_runs > URGENT_RUNS || self.is_short(sizes),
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
