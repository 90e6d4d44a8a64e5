//! Decides which runs to merge.
//!
//! Keys are hashed, so every write overlaps the whole tree, and leveled compaction would rewrite a row many times per level.
//! Runs are instead merged for one of three reasons:
//!
//! - A *tier*, which is a sequence of runs of similar size, has grown to [`RUNS_PER_TIER`]. A row is thus written once per
//!   tier, and a read consults O(log n) runs. Tiers are formed as in Lucene's `LogMergePolicy`.
//! - The garbage exceeds [`MAX_GARBAGE_PERCENT`]. The newest runs that hold half of it are then merged.
//! - A scan has found mostly tombstones. A *purge* then merges all runs, but only for the keys of that scan.
//!
//! Merges take turns after each table, so that a large one does not hold up the small ones that writes depend on. One that
//! fails or is ended by a restart continues later, from the marks that it has left on its runs.

use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use super::table::{BLOCK_BYTES, file_bytes};
use super::tree::{Garbage, Keys, Run, RunId, Tree, intersection};
use crate::{EngineSizes, Fault, MAX_COMPACTION_FILES};

const RUNS_PER_TIER: usize = 8;
const MAX_GARBAGE_PERCENT: u64 = 28;
/// The factor by which the newest run of a tier may be smaller than the largest.
const TIER_SPREAD: u64 = 4;
/// The number of runs in a merge of a part of a tier.
const PARTIAL_MERGE_RUNS: RangeInclusive<usize> = 3..=32;
/// A merge has one open file for each run, and a few for its result.
const MAX_MERGE_RUNS: usize = MAX_COMPACTION_FILES as usize - 8;
/// The size of the largest common row, which is the most garbage that one written row causes.
const LARGE_ROW_BYTES: u64 = 16 << 10;
/// The time for which merges avoid a run that could not be read.
const UNREADABLE_BACKOFF: Duration = Duration::from_secs(600);
const MIN_PURGED_ROWS: u64 = 1_024;
const MAX_WAITING_PURGES: usize = 16;
/// The number of spans that purges may add to the table list, which every change rewrites.
const MAX_PURGE_SPANS: u64 = 4_096;

/// Returns `true` if a purge would make a scan of `visited` rows, of which `deleted` were tombstones, much faster.
pub(super) const fn is_worth_purge(visited: u64, deleted: u64) -> bool {
    deleted >= MIN_PURGED_ROWS && deleted >= visited / 8 * 7
}

#[derive(Clone)]
pub(super) struct Merge {
    pub(super) runs: RangeInclusive<RunId>,
    /// The keys that have yet to be merged.
    pub(super) keys: Keys,
    /// The size of its table at which a step ends.
    pub(super) table_bytes: u64,
    /// The free space that the merge may need, in total and from now on.
    pub(super) max_space: u64,
    pub(super) space: u64,
    pub(super) purpose: Purpose,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// Replaces runs of this total weight with one.
    Runs { weight: u64 },
    /// Can share its runs with other merges.
    Purge,
}

#[derive(Clone, Copy)]
struct RunSize {
    id: RunId,
    bytes: u64,
    largest_table: u64,
    is_partly_merged: bool,
    /// The approximate size before compression.
    weight: u64,
}

pub(super) struct Schedule {
    sizes: EngineSizes,
    /// The merges in progress, in the order of their turns.
    merges: VecDeque<Merge>,
    purges: VecDeque<Keys>,
    /// The time at which a merge has failed to read a run.
    unreadable: BTreeMap<RunId, Instant>,
    /// The most garbage that may have arisen since the last estimate.
    unsampled_bytes: u64,
}

impl Schedule {
    pub(super) const fn new(sizes: EngineSizes) -> Self {
        Self {
            sizes,
            merges: VecDeque::new(),
            purges: VecDeque::new(),
            unreadable: BTreeMap::new(),
            unsampled_bytes: u64::MAX,
        }
    }

    pub(super) const fn on_write(&mut self, rows: u64) {
        self.unsampled_bytes = self.unsampled_bytes.saturating_add(rows * LARGE_ROW_BYTES);
    }

    pub(super) fn on_read_error(&mut self, run: RunId, fault: Fault, now: Instant) {
        self.unsampled_bytes = u64::MAX;
        if matches!(fault, Fault::Corrupt | Fault::Device) {
            self.unreadable.insert(run, now);
        }
    }

    pub(super) fn request_purge(&mut self, keys: Keys) {
        if let Some(waiting) = self.purges.iter_mut().find(|waiting| !intersection(waiting, &keys).is_empty())
        {
            *waiting = keys.start.min(waiting.start.clone())..keys.end.max(waiting.end.clone());
        } else if self.purges.len() < MAX_WAITING_PURGES {
            self.purges.push_back(keys);
        }
    }

    pub(super) fn cancel_purges(&mut self) {
        self.purges.clear();
        self.merges.retain(|merge| merge.purpose != Purpose::Purge);
    }

    /// Returns `true` if the caller should estimate the garbage, and pass it to [`Self::on_sampled`].
    pub(super) fn take_sampling(&mut self, tree: &Tree, space: u64) -> bool {
        let is_due = self.merges.is_empty()
            && tree.runs(..).all(|(_, run)| !run.is_partly_merged)
            && tree.bytes() >= self.min_garbage()
            && self.unsampled_bytes >= tree.bytes() / 32
            && self.merge_of_all(tree).is_some_and(|merge| merge.space <= space);
        if is_due {
            self.unsampled_bytes = 0;
        }
        is_due
    }

    /// Starts a merge if the `garbage`, which has one entry for each run, justifies it.
    pub(super) fn on_sampled(&mut self, tree: &Tree, garbage: &[Garbage]) {
        let total: u64 = garbage.iter().map(|run| run.replaced_bytes + run.tombstone_bytes).sum();
        if total <= self.min_garbage().max(tree.bytes() / 100 * MAX_GARBAGE_PERCENT) {
            return;
        }
        let mut freed = 0;
        let oldest = garbage.iter().rposition(|run| {
            freed += run.replaced_bytes;
            freed > total / 2
        });
        self.merges.extend(self.merge_of(tree, &self.run_sizes(tree)[oldest.unwrap_or(0)..]));
        self.unsampled_bytes = u64::MAX;
    }

    /// Starts the merges that are due and fit in `space`. Returns the one to advance before [`Self::finish_step`].
    pub(super) fn next_step(&mut self, tree: &Tree, space: u64, now: Instant) -> Option<Merge> {
        self.unreadable.retain(|_, failed_at| now - *failed_at < UNREADABLE_BACKOFF);
        for runs in self.run_sizes(tree).chunk_by(|_, newer| newer.is_partly_merged) {
            self.merges.extend(self.interrupted_merge(tree, runs, self.unreserved(space)));
        }
        for tier in self.full_tiers(tree) {
            // More merges of one size would only share the bandwidth, and hide the backlog that must slow down writes.
            let total = tier.iter().map(|run| run.weight).sum::<u64>();
            let is_similar =
                |merge: &Merge| matches!(merge.purpose, Purpose::Runs { weight } if weight < 2 * total);
            if !self.merges.iter().any(is_similar) {
                self.merges.extend(self.merge_of_tier(tree, &tier, self.unreserved(space)));
            }
        }
        if self.merges.iter().all(|merge| merge.purpose != Purpose::Purge)
            && let Some(keys) = self.purges.pop_front()
        {
            self.merges.extend(self.purge(tree, keys, self.unreserved(space)));
        }
        self.merges.front().cloned()
    }

    /// Ends the turn of a merge, whose `rest` is `None` if it is complete.
    pub(super) fn finish_step(&mut self, rest: Option<Merge>) {
        self.merges.pop_front();
        self.merges.extend(rest);
    }

    /// Abandons the merge whose turn it is.
    pub(super) fn fail_step(&mut self) {
        self.merges.pop_front();
        self.unsampled_bytes = u64::MAX;
    }

    /// Returns the number of runs by which the tiers exceed their size, not counting those that are being merged.
    pub(super) fn pending_runs(&self, tree: &Tree) -> u64 {
        self.full_tiers(tree).iter().map(|tier| (tier.len() + 1 - RUNS_PER_TIER) as u64).sum()
    }

    /// Returns the free space with which any merge fits.
    pub(super) fn max_space(&self, tree: &Tree) -> u64 {
        let used = self.merges.iter().map(|merge| merge.max_space - merge.space).sum();
        self.space_for(&self.run_sizes(tree), self.table_bytes(tree)).saturating_sub(used)
    }

    fn unreserved(&self, space: u64) -> u64 {
        space.saturating_sub(self.merges.iter().map(|merge| merge.space).sum())
    }

    const fn min_garbage(&self) -> u64 {
        self.sizes.table_bytes / 64
    }

    /// Returns the size of merged tables. A merge needs space for one table per run, so a small tree has smaller ones.
    fn table_bytes(&self, tree: &Tree) -> u64 {
        (tree.bytes() / 128).clamp(self.sizes.table_bytes / 4, self.sizes.table_bytes).max(1)
    }

    fn run_sizes(&self, tree: &Tree) -> Vec<RunSize> {
        let size = |(id, run): (RunId, &Run)| {
            let bytes = run.tables().map(file_bytes).sum::<u64>();
            let blocks = run.tables().map(|table| table.metadata.data_block_count).sum::<u64>();
            // The minimum keeps the small writes of a quiet store in one tier.
            let weight = bytes.max(blocks * BLOCK_BYTES).max(self.sizes.write_bytes / 8);
            RunSize {
                id,
                bytes,
                largest_table: run.tables().map(file_bytes).max().unwrap_or(0),
                is_partly_merged: run.is_partly_merged,
                weight,
            }
        };
        tree.runs(..).map(size).collect()
    }

    fn is_available(&self, run: RunId) -> bool {
        let is_merged = |merge: &Merge| merge.purpose != Purpose::Purge && merge.runs.contains(&run);
        !self.unreadable.contains_key(&run) && !self.merges.iter().any(is_merged)
    }

    /// Returns the rest of the merge of `runs`, all but the oldest of which are partly merged, if it can continue.
    fn interrupted_merge(&self, tree: &Tree, runs: &[RunSize], space: u64) -> Option<Merge> {
        if runs.len() < 2 || !runs.iter().all(|run| self.is_available(run.id)) {
            return None;
        }
        let mut merge = self.merge_of(tree, runs).filter(|merge| merge.space <= space)?;
        merge.keys.start =
            tree.runs(merge.runs.clone()).skip(1).map(|(_, run)| &run.spans[0].keys.start).min()?.clone();
        Some(merge)
    }

    /// Returns the tiers that are due, from the oldest to the newest.
    fn full_tiers(&self, tree: &Tree) -> Vec<Vec<RunSize>> {
        let mut tiers = Vec::new();
        for mut rest in self.run_sizes(tree).split(|run| !self.is_available(run.id)) {
            while let Some(largest) = rest.iter().map(|run| run.weight).max()
                && let Some(last) = rest.iter().rposition(|run| run.weight >= largest / TIER_SPREAD)
            {
                let (tier, newer) = rest.split_at(last + 1);
                if tier.len() >= RUNS_PER_TIER {
                    tiers.push(tier.to_vec());
                }
                rest = newer;
            }
        }
        tiers
    }

    /// Returns the merge of a tier, or else of its longest part that fits in `space`.
    fn merge_of_tier(&self, tree: &Tree, tier: &[RunSize], space: u64) -> Option<Merge> {
        let table_bytes = self.table_bytes(tree);
        let whole = (tier.len() <= *PARTIAL_MERGE_RUNS.end()).then_some(tier);
        let parts = PARTIAL_MERGE_RUNS.rev().flat_map(|length| tier.windows(length));
        let runs = whole.into_iter().chain(parts).find(|runs| self.space_for(runs, table_bytes) <= space)?;
        self.merge_of(tree, runs)
    }

    fn merge_of_all(&self, tree: &Tree) -> Option<Merge> {
        let runs = self.run_sizes(tree);
        if runs.len() > MAX_MERGE_RUNS || !self.unreadable.is_empty() {
            return None;
        }
        self.merge_of(tree, &runs)
    }

    fn purge(&self, tree: &Tree, keys: Keys, space: u64) -> Option<Merge> {
        let table_bytes = self.table_bytes(tree);
        // A purge frees no table, so it must not use the space that is left for merges of one step.
        let needed = self.sizes.table_bytes + 1;
        if space < needed || tree.span_count() > 2 * tree.bytes() / table_bytes + MAX_PURGE_SPANS {
            return None;
        }
        let runs = self.merge_of_all(tree)?.runs;
        Some(Merge { runs, keys, table_bytes, max_space: needed, space: needed, purpose: Purpose::Purge })
    }

    fn merge_of(&self, tree: &Tree, runs: &[RunSize]) -> Option<Merge> {
        let table_bytes = self.table_bytes(tree);
        let space = self.space_for(runs, table_bytes);
        Some(Merge {
            runs: runs.first()?.id..=runs.last()?.id,
            keys: tree.keys(),
            table_bytes: if space <= self.sizes.table_bytes { self.sizes.table_bytes } else { table_bytes },
            max_space: space,
            space,
            purpose: Purpose::Runs { weight: runs.iter().map(|run| run.weight).sum() },
        })
    }

    /// Returns the space for a merge of `runs`: a copy of one table of each, and the table that is being written.
    ///
    /// It exceeds the largest size of a table unless the merge has a single step, which returns its space at once.
    fn space_for(&self, runs: &[RunSize], table_bytes: u64) -> u64 {
        let in_steps = table_bytes + runs.iter().map(|run| run.largest_table).sum::<u64>();
        in_steps.max(self.sizes.table_bytes + 1).min(runs.iter().map(|run| run.bytes).sum())
    }
}
