//! A cache of *gaps*: ranges of index rows that are empty, but slow to scan.
//!
//! An index is ordered by term, so the deleted rows of all keys that have left a term are adjacent. The engine steps over them
//! until a compaction drops them, which may not happen for a long time. A scan therefore records where it has spent time
//! without finding a row, and later scans skip those ranges. A new row splits its gap, and deleting the row joins the halves.
//!
//! A scan does not hold the lock while it reads the engine, so it may miss a row that is inserted meanwhile. It registers
//! its range first, and such rows then split the gaps that it reports.
//!
//! Eviction follows the GreedyDual algorithm (Young, 1994), which keeps the gaps that are expensive or were used recently.
//! It applies to the build with the most gaps, so that a backlog in one index does not affect the others.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;

use crate::batch::RowKey;
use crate::index_scan::{IndexRange, successor};

/// The scan time from which a range is worth recording. Skipping it costs a seek in the engine.
pub(crate) const MIN_GAP_COST: Duration = Duration::from_micros(50);
/// The smallest difference between two priorities.
const TICK: Duration = Duration::from_nanos(1);
const MAX_GAPS: usize = 4_096;
/// The number of inserted rows that a running scan remembers. Each further row shortens the range that it may report.
const MAX_INSERTED_ROWS: usize = 1_024;

#[derive(Debug, Default)]
pub(crate) struct IndexGaps {
    /// The gaps by their inclusive start. They neither overlap nor touch.
    gaps: BTreeMap<RowKey, Gap>,
    /// The base of new priorities. It rises with each use and eviction, so that unused gaps fall behind.
    clock: Duration,
    scans: BTreeMap<ScanId, RunningScan>,
    next_scan: u64,
}

#[derive(Debug)]
struct Gap {
    /// The exclusive end.
    to: RowKey,
    /// An estimate of the time that a scan of the range takes.
    cost: Duration,
    /// The clock at the last use, plus the cost.
    priority: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ScanId(u64);

#[derive(Debug)]
struct RunningScan {
    range: IndexRange,
    /// All rows that were inserted into `range` since the scan started.
    inserted: Vec<RowKey>,
}

/// A range in which a scan has found no row, and the time that it took.
#[derive(Debug)]
pub(crate) struct EmptyRange {
    pub(crate) rows: Range<RowKey>,
    pub(crate) cost: Duration,
}

impl IndexGaps {
    /// Returns the first part of `range` in scan order that is not in a gap, or `None` if there is none.
    pub(crate) fn first_unknown(&mut self, range: &IndexRange) -> Option<IndexRange> {
        self.clock += TICK;
        let IndexRange { mut from, mut to, is_reversed } = range.clone();
        if is_reversed {
            for (start, gap) in self.gaps.range_mut(..&range.to).rev() {
                if gap.to < to {
                    from = from.max(gap.to.clone());
                    break;
                }
                gap.priority = self.clock + gap.cost;
                to = start.clone();
            }
        } else {
            if let Some((_, gap)) = self.gaps.range_mut(..=&from).next_back()
                && gap.to > from
            {
                gap.priority = self.clock + gap.cost;
                from = gap.to.clone();
            }
            if let Some((start, _)) = self.gaps.range(&from..).next() {
                to = to.min(start.clone());
            }
        }
        (from < to).then_some(IndexRange { from, to, is_reversed })
    }

    /// Registers a scan, which must see all rows that exist now and remain until it ends.
    pub(crate) fn start_scan(&mut self, range: IndexRange) -> ScanId {
        let id = ScanId(self.next_scan);
        self.next_scan += 1;
        self.scans.insert(id, RunningScan { range, inserted: Vec::new() });
        id
    }

    /// Ends a scan, and records those of its `empty` ranges that are expensive or extend a gap.
    pub(crate) fn finish_scan(&mut self, id: ScanId, empty: Vec<EmptyRange>) {
        let Some(RunningScan { range, inserted }) = self.scans.remove(&id) else { return };
        for EmptyRange { rows, cost } in empty {
            let from = (&rows.start).max(&range.from);
            let to = (&rows.end).min(&range.to);
            if from < to {
                self.add(from, to, cost);
            }
        }
        for row in &inserted {
            self.split(row);
        }
        self.evict();
    }

    pub(crate) fn on_insert(&mut self, row: &RowKey) {
        for RunningScan { range, inserted } in self.scans.values_mut() {
            if !(&range.from..&range.to).contains(&row) {
                continue;
            }
            if inserted.len() < MAX_INSERTED_ROWS {
                inserted.push(row.clone());
            } else {
                *range = range.before(row);
            }
        }
        self.split(row);
        self.evict();
    }

    pub(crate) fn on_delete(&mut self, row: &RowKey) {
        if !self.gaps.is_empty() {
            self.add(row, &successor(row), Duration::ZERO);
        }
    }

    /// Joins an empty range with the gaps that it overlaps or touches. If there are none, records it unless it is cheap.
    fn add(&mut self, from: &RowKey, to: &RowKey, cost: Duration) {
        let touching = self.gaps.range(..=to).rev().take_while(|(_, gap)| gap.to >= *from);
        let starts: Vec<RowKey> = touching.map(|(start, _)| start.clone()).collect();
        if starts.is_empty() && cost < MIN_GAP_COST {
            return;
        }
        let mut from = detached(from);
        let mut joined = Gap { to: detached(to), cost, priority: self.clock + cost };
        for (start, gap) in starts.iter().filter_map(|start| self.gaps.remove_entry(start)) {
            from = from.min(start);
            joined.to = joined.to.max(gap.to);
            // Both halves of a split gap have its whole cost, so the costs of gaps must not be summed.
            joined.cost = joined.cost.max(gap.cost + cost);
            joined.priority = joined.priority.max(gap.priority + cost);
        }
        self.gaps.insert(from, joined);
    }

    /// Removes `row` from its gap, if it is in one.
    fn split(&mut self, row: &RowKey) {
        let Some((start, gap)) = self.gaps.range_mut(..=row).next_back() else { return };
        if gap.to <= *row {
            return;
        }
        // New keys and times mostly ascend, so the deleted rows are more likely in the lower half.
        let priority = gap.priority.saturating_sub(TICK);
        let upper = Gap { to: std::mem::replace(&mut gap.to, detached(row)), priority, cost: gap.cost };
        if start == row {
            self.gaps.remove(row);
        }
        let after = successor(row);
        if after < upper.to {
            self.gaps.insert(after, upper);
        }
    }

    /// Drops at least half of one build's gaps if there are too many.
    fn evict(&mut self) {
        if self.gaps.len() <= MAX_GAPS {
            return;
        }
        let mut builds = BTreeMap::<u64, Vec<Duration>>::new();
        for (start, gap) in &self.gaps {
            builds.entry(start.hash).or_default().push(gap.priority);
        }
        if let Some((build, mut priorities)) =
            builds.into_iter().max_by_key(|(_, priorities)| priorities.len())
        {
            let middle = priorities.len() / 2;
            let median = *priorities.select_nth_unstable(middle).1;
            self.gaps.retain(|start, gap| start.hash != build || gap.priority > median);
            self.clock = self.clock.max(median);
        }
    }
}

/// Copies a key, which may otherwise keep a whole message or batch in memory.
fn detached(row: &RowKey) -> RowKey {
    RowKey { key: Bytes::copy_from_slice(&row.key), ..*row }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use rand::rngs::ChaCha8Rng;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::batch::Namespace;

    fn row(number: u32) -> RowKey {
        RowKey { namespace: Namespace::Index, hash: 1, key: Bytes::copy_from_slice(&number.to_be_bytes()) }
    }

    fn range(numbers: Range<u32>) -> IndexRange {
        IndexRange { from: row(numbers.start), to: row(numbers.end), is_reversed: false }
    }

    fn record(gaps: &mut IndexGaps, numbers: Range<u32>, cost: Duration) {
        let id = gaps.start_scan(range(numbers.clone()));
        gaps.finish_scan(id, vec![EmptyRange { rows: row(numbers.start)..row(numbers.end), cost }]);
    }

    #[test]
    fn rows_inserted_during_scan_are_not_skipped() {
        let mut rng = ChaCha8Rng::seed_from_u64(1);
        for count in [1, MAX_INSERTED_ROWS, MAX_INSERTED_ROWS + 3, 3 * MAX_GAPS] {
            for is_reversed in [false, true] {
                let mut gaps = IndexGaps::default();
                let mut rest = IndexRange { is_reversed, ..range(0..100_000) };
                let id = gaps.start_scan(rest.clone());
                let mut rows = BTreeSet::new();
                for _ in 0..count {
                    let row = row(rng.random_range(1..100_000));
                    gaps.on_insert(&row);
                    rows.insert(row);
                }
                gaps.finish_scan(id, vec![EmptyRange { rows: row(0)..row(100_000), cost: MIN_GAP_COST }]);
                assert!(!gaps.gaps.is_empty());
                let mut found = 0;
                while let Some(part) = gaps.first_unknown(&rest) {
                    found += rows.range(&part.from..&part.to).count();
                    rest = rest.after(&part);
                }
                assert_eq!(found, rows.len());
            }
        }
    }

    #[test]
    fn gap_survives_rows_that_pass_through_it() {
        let mut gaps = IndexGaps::default();
        record(&mut gaps, 0..100_000, MIN_GAP_COST);
        for number in 0..3 * MAX_GAPS as u32 {
            gaps.on_insert(&row(number));
            gaps.on_delete(&row(number));
        }
        assert_eq!(gaps.first_unknown(&range(0..100_000)), None);
    }

    #[test]
    fn backlog_evicts_neither_history_nor_gaps_of_other_builds() {
        let mut gaps = IndexGaps::default();
        let [from, to] = [0, 1].map(|number| RowKey { hash: 2, ..row(number) });
        gaps.add(&from, &to, MIN_GAP_COST);
        record(&mut gaps, 0..u32::MAX, Duration::from_secs(1));
        for number in 0..3 * MAX_GAPS as u32 {
            gaps.on_insert(&row(500_000 + number));
        }
        assert_eq!(gaps.first_unknown(&range(0..500_000)), None);
        assert_eq!(gaps.first_unknown(&IndexRange { from, to, is_reversed: false }), None);
    }

    #[test]
    fn cheap_gaps_do_not_evict_expensive_one() {
        let mut gaps = IndexGaps::default();
        record(&mut gaps, 0..1, Duration::from_millis(100));
        for number in 1..10 * MAX_GAPS as u32 {
            record(&mut gaps, 2 * number..2 * number + 1, MIN_GAP_COST);
            assert!(gaps.gaps.len() <= MAX_GAPS);
        }
        assert_eq!(gaps.first_unknown(&range(0..1)), None);
    }
}
