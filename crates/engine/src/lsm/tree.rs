//! The arrangement of an engine's tables.
//!
//! A tree is a sequence of *runs*, of which the newest that has a key determines its value. A run is a sorted sequence of
//! disjoint *spans*, and a span is a range of keys of one table. Rows outside of their table's spans are never read.
//!
//! A merge can therefore take effect for one range of keys at a time: its result goes to the oldest of its runs, and the
//! range is cut out of the others. A table is deleted with its last span, so a merge of any size needs free space for only
//! one table per run, and can be interrupted without losing its work.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Range, RangeBounds, RangeInclusive};
use std::sync::Arc;

use lsm_tree::merge::Merger;
use lsm_tree::mvcc_stream::MvccStream;
use lsm_tree::table::filter::standard_bloom::Builder as BloomFilter;
use lsm_tree::{DescriptorTable, InternalValue, Slice, Table};

use super::list::TableList;
use super::read::{BlockCache, TableReader, may_contain};
use super::table::{self, TableOpener, file_bytes};

/// The number of rows from which the garbage is estimated. The standard error is at most 3 % of the tree.
const SAMPLES: u64 = 256;

pub(super) type Keys = Range<Slice>;
/// Identifies a run while the engine is open. Newer runs have higher numbers.
pub(super) type RunId = u64;
type Row = lsm_tree::Result<InternalValue>;

/// Returns the least key that is greater than `key`.
pub(super) fn successor(key: &[u8]) -> Slice {
    [key, &[0]].concat().into()
}

pub(super) fn intersection(one: &Keys, other: &Keys) -> Keys {
    (&one.start).max(&other.start).clone()..(&one.end).min(&other.end).clone()
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Span<T = Table> {
    pub(super) table: T,
    pub(super) keys: Keys,
}

impl Span {
    pub(super) fn whole(table: Table) -> Self {
        let range = &table.metadata.key_range;
        Self { keys: range.min().clone()..successor(range.max()), table }
    }
}

/// The estimated space that merges can free in one run.
#[derive(Clone, Copy, Default)]
pub(super) struct Garbage {
    /// The rows that no read reaches. A merge with the newer runs drops them.
    pub(super) replaced_bytes: u64,
    /// The other tombstones, which only a merge with all older runs drops.
    pub(super) tombstone_bytes: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Run<T = Table> {
    pub(super) spans: Vec<Span<T>>,
    /// Whether the keys before the first span have been merged into an older run, and the others should follow.
    pub(super) is_partly_merged: bool,
}

impl Run {
    /// Returns each table once. No table is part of two runs.
    pub(super) fn tables(&self) -> impl Iterator<Item = &Table> {
        let mut seen = BTreeSet::new();
        self.spans.iter().map(|span| &span.table).filter(move |table| seen.insert(table.id()))
    }

    fn table_for(&self, key: &[u8]) -> Option<&Table> {
        let span = self.spans.get(self.spans.partition_point(|span| *span.keys.end <= *key))?;
        (*span.keys.start <= *key).then_some(&span.table)
    }

    /// Returns the positions of the spans that overlap `keys`.
    fn overlapping(&self, keys: &Keys) -> Range<usize> {
        let first = self.spans.partition_point(|span| span.keys.end <= keys.start);
        if keys.is_empty() {
            return first..first;
        }
        first..self.spans.partition_point(|span| span.keys.start < keys.end)
    }

    fn replace_keys(&mut self, keys: &Keys, new: Option<Span>) {
        // A key that was read from a table would keep its whole block in memory.
        let [start, end] = [&keys.start, &keys.end].map(|key| Slice::new(key));
        let positions = self.overlapping(keys);
        let old = &self.spans[positions.clone()];
        let before =
            old.first().map(|span| Span { table: span.table.clone(), keys: span.keys.start.clone()..start });
        let after =
            old.last().map(|span| Span { table: span.table.clone(), keys: end..span.keys.end.clone() });
        self.spans.splice(
            positions,
            [before, new, after].into_iter().flatten().filter(|span| !span.keys.is_empty()),
        );
        debug_assert!(self.spans.is_sorted_by(|one, next| one.keys.end <= next.keys.start));
    }
}

#[derive(Clone)]
pub(super) struct Tree {
    files: Arc<DescriptorTable>,
    blocks: Arc<BlockCache>,
    /// No run is empty.
    runs: BTreeMap<RunId, Run>,
    next_run: RunId,
}

impl Tree {
    pub(super) fn open(list: &TableList, opener: &TableOpener) -> lsm_tree::Result<Self> {
        let mut tree = Self {
            files: Arc::clone(&opener.files),
            blocks: Arc::clone(&opener.blocks),
            runs: BTreeMap::new(),
            next_run: 0,
        };
        let mut tables = BTreeMap::new();
        for run in &list.runs {
            let mut spans = Vec::new();
            for span in &run.spans {
                let table = match tables.entry(span.table.id) {
                    Entry::Occupied(entry) => entry.into_mut(),
                    Entry::Vacant(entry) => entry.insert(opener.open(span.table)?),
                };
                spans.push(Span { table: table.clone(), keys: span.keys.clone() });
            }
            tree.runs.insert(tree.next_run, Run { spans, is_partly_merged: run.is_partly_merged });
            tree.next_run += 1;
        }
        tree.remove_empty_runs();
        Ok(tree)
    }

    pub(super) fn to_list(&self) -> TableList {
        let listed = |span: &Span| Span { table: table::listed(&span.table), keys: span.keys.clone() };
        let run = |run: &Run| Run {
            spans: run.spans.iter().map(listed).collect(),
            is_partly_merged: run.is_partly_merged,
        };
        TableList { runs: self.runs.values().map(run).collect() }
    }

    /// Returns some of the runs, from the oldest to the newest.
    pub(super) fn runs(
        &self,
        ids: impl RangeBounds<RunId>,
    ) -> impl DoubleEndedIterator<Item = (RunId, &Run)> {
        self.runs.range(ids).map(|(id, run)| (*id, run))
    }

    /// Returns each table once, starting with those of the oldest run.
    pub(super) fn tables(&self) -> impl Iterator<Item = &Table> {
        self.runs.values().flat_map(Run::tables)
    }

    pub(super) fn locate(&self, table_id: u64) -> Option<(RunId, &Table)> {
        self.runs(..).find_map(|(id, run)| Some((id, run.tables().find(|table| table.id() == table_id)?)))
    }

    pub(super) fn bytes(&self) -> u64 {
        self.tables().map(file_bytes).sum()
    }

    pub(super) fn span_count(&self) -> u64 {
        self.runs.values().map(|run| run.spans.len() as u64).sum()
    }

    /// Returns a range that contains all keys.
    pub(super) fn keys(&self) -> Keys {
        let end = self.runs.values().filter_map(|run| run.spans.last()).map(|span| &span.keys.end).max();
        Slice::new(&[])..end.cloned().unwrap_or_else(|| Slice::new(&[]))
    }

    /// Returns the tables of some of the runs that may have a row for `key`, the newest first. Does not read from the disk.
    pub(super) fn candidates(
        &self,
        runs: impl RangeBounds<RunId>,
        key: &[u8],
    ) -> impl Iterator<Item = &Table> {
        let hash = BloomFilter::get_hash(key);
        self.runs(runs)
            .rev()
            .filter_map(move |(_, run)| run.table_for(key).filter(|table| may_contain(table, hash)))
    }

    pub(super) fn reader<'a>(&'a self, table: &'a Table, caches_rows: bool) -> TableReader<'a> {
        TableReader { table, files: &self.files, blocks: &self.blocks, caches_rows }
    }

    /// Returns the newest value or tombstone that some of the runs have for `key`.
    pub(super) fn get(
        &self,
        runs: impl RangeBounds<RunId>,
        key: &[u8],
    ) -> lsm_tree::Result<Option<InternalValue>> {
        for table in self.candidates(runs, key) {
            if let Some(row) = self.reader(table, false).get(key)? {
                return Ok(Some(row));
            }
        }
        Ok(None)
    }

    /// Returns `true` if a read of `key` reaches the row that `table` has for it.
    pub(super) fn is_current(&self, run: RunId, table: &Table, key: &[u8]) -> lsm_tree::Result<bool> {
        let is_in_span = self.runs[&run].table_for(key).is_some_and(|found| found.id() == table.id());
        Ok(is_in_span && self.get(run + 1.., key)?.is_none())
    }

    /// Returns the newest value or tombstone that some of the runs have for each of `keys`, as `read` reads them.
    pub(super) fn rows<'a, R, F, I>(
        &'a self,
        runs: R,
        keys: &Keys,
        read: F,
    ) -> impl DoubleEndedIterator<Item = Row> + use<'a, R, F, I>
    where
        R: RangeBounds<RunId>,
        F: Fn(RunId, &'a Table, Keys) -> I + Copy,
        I: DoubleEndedIterator<Item = Row>,
    {
        let mut sources = Vec::new();
        for (id, run) in self.runs(runs) {
            let spans = run.spans[run.overlapping(keys)].iter();
            let keys = keys.clone();
            let rows = spans.flat_map(move |span| read(id, &span.table, intersection(&span.keys, &keys)));
            sources.push(Box::new(rows.map(move |row| {
                let mut row = row?;
                row.key.seqno = id;
                Ok(row)
            })));
        }
        MvccStream::new(Merger::new(sources))
    }

    /// Estimates the garbage of a run from rows at even distances in its files.
    pub(super) fn estimate_garbage(&self, id: RunId) -> lsm_tree::Result<Garbage> {
        let run = &self.runs[&id];
        let bytes = run.tables().map(file_bytes).sum::<u64>();
        let samples = (SAMPLES * bytes).div_ceil(self.bytes());
        let distance = run.tables().map(|table| table.metadata.file_size).sum::<u64>().div_ceil(samples);
        let mut offset = distance / 2;
        let mut garbage = Garbage::default();
        for table in run.tables() {
            // This is the size of only the blocks that hold rows.
            let data_bytes = table.metadata.file_size;
            while offset < data_bytes {
                if let Some(row) = table::row_at(table, offset)? {
                    if !self.is_current(id, table, &row.key.user_key)? {
                        garbage.replaced_bytes += bytes / samples;
                    } else if row.is_tombstone() {
                        garbage.tombstone_bytes += bytes / samples;
                    }
                }
                offset += distance;
            }
            offset -= data_bytes;
        }
        Ok(garbage)
    }

    /// Adds the newest run.
    pub(super) fn push(&mut self, run: Run) {
        self.runs.insert(self.next_run, run);
        self.next_run += 1;
        self.remove_empty_runs();
    }

    /// Records that `runs` are being merged into the oldest of them.
    pub(super) fn mark_merge(&mut self, runs: RangeInclusive<RunId>) {
        for (_, run) in self.runs.range_mut(runs).skip(1) {
            run.is_partly_merged = true;
        }
    }

    /// Replaces `keys` in adjacent runs with the table that they were `merged` into, which is `None` if it has no rows.
    pub(super) fn replace_keys(&mut self, runs: RangeInclusive<RunId>, keys: &Keys, merged: Option<Table>) {
        let mut merged = merged.map(Span::whole);
        for (_, run) in self.runs.range_mut(runs) {
            run.replace_keys(keys, merged.take());
        }
        assert!(merged.is_none(), "only the thread that merges runs removes them");
        self.remove_empty_runs();
    }

    /// Replaces a table with a `copy` of some of its rows, which is `None` if it has none.
    pub(super) fn replace_table(&mut self, id: u64, copy: Option<&Table>) {
        for run in self.runs.values_mut() {
            match copy {
                Some(copy) => {
                    for span in run.spans.iter_mut().filter(|span| span.table.id() == id) {
                        span.table = copy.clone();
                    }
                }
                None => run.spans.retain(|span| span.table.id() != id),
            }
        }
        self.remove_empty_runs();
    }

    /// Returns the spans of each run, reduced to their first and last rows. Spans without rows are omitted.
    pub(super) fn trimmed_spans(&self) -> lsm_tree::Result<Vec<(RunId, Vec<Span>)>> {
        let mut runs = Vec::new();
        for (id, run) in self.runs(..) {
            let mut spans = Vec::new();
            for Span { table, keys } in &run.spans {
                let rows = || self.reader(table, false).range(keys.clone());
                if let Some(first) = rows().next().transpose()?
                    && let Some(last) = rows().next_back().transpose()?
                {
                    let keys = Slice::new(&first.key.user_key)..successor(&last.key.user_key);
                    spans.push(Span { table: table.clone(), keys });
                }
            }
            runs.push((id, spans));
        }
        Ok(runs)
    }

    /// Gives existing runs other spans that have the same rows.
    pub(super) fn replace_spans(&mut self, runs: Vec<(RunId, Vec<Span>)>) {
        for (id, spans) in runs {
            self.runs.get_mut(&id).expect("only the thread that merges runs removes them").spans = spans;
        }
        self.remove_empty_runs();
    }

    /// Removes the runs without spans. If one was the target of a merge, the next run takes its place.
    fn remove_empty_runs(&mut self) {
        let mut has_target = false;
        self.runs.retain(|_, run| {
            run.is_partly_merged &= has_target;
            has_target = run.is_partly_merged || !run.spans.is_empty();
            !run.spans.is_empty()
        });
    }
}
