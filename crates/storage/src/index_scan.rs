//! Scans of the rows of secondary indexes.
//!
//! An index is ordered by term, so deleted rows are adjacent: all keys that have ever left a term precede or follow those that
//! still have it. A scan that counted them toward its limit, as `scan.rs` does, would return thousands of empty pages. This
//! scan skips them, and records them as gaps (`index_gaps.rs`). It reads one *chunk* at a time: a range without gaps that has
//! so few buffered rows that the buffer is locked only briefly.
//!
//! The buffer is read before the engine. If a concurrent checkpoint moves a row, the row is seen twice and never missed.

use std::cmp::Ordering;
use std::ops::Bound;
use std::time::{Duration, Instant};

use bytes::Bytes;
use gramme_engine::ScanRange;

use crate::batch::{Namespace, RowKey};
use crate::error::ReadError;
use crate::index_gaps::{EmptyRange, MIN_GAP_COST, ScanId};
use crate::layers::Row;
use crate::object_map::BufferedRow;
use crate::rows;
use crate::scan::Page;
use crate::shared::Shared;

/// The maximum number of rows that are copied from a memtable while the buffer is locked.
const MAX_CHUNK_ROWS: usize = 1_024;
/// The approximate time that a scan spends on one deleted row.
const DELETED_ROW_COST: Duration = Duration::from_nanos(400);
/// The number of rows that the engine steps over between two checks of the deadline.
const ROWS_PER_CHECK: u64 = 256;
/// The total size of the keys at which a page ends.
const PAGE_BYTES: usize = 256 << 10;

/// The rows of [`Namespace::Index`] from `from` (inclusive) to `to` (exclusive).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IndexRange {
    pub from: RowKey,
    pub to: RowKey,
    /// Whether to scan in descending order.
    pub is_reversed: bool,
}

impl IndexRange {
    fn order(&self, one: &RowKey, other: &RowKey) -> Ordering {
        if self.is_reversed { other.cmp(one) } else { one.cmp(other) }
    }

    /// Returns the part of the range that precedes `row` in scan order.
    pub(crate) fn before(&self, row: &RowKey) -> Self {
        match self.is_reversed {
            true => Self { from: successor(row), ..self.clone() },
            false => Self { to: row.clone(), ..self.clone() },
        }
    }

    /// Returns the part of the range up to and including `row` in scan order.
    fn through(&self, row: &RowKey) -> Self {
        match self.is_reversed {
            true => Self { from: row.clone(), ..self.clone() },
            false => Self { to: successor(row), ..self.clone() },
        }
    }

    /// Returns the part of the range that follows `part` in scan order.
    pub(crate) fn after(&self, part: &Self) -> Self {
        match self.is_reversed {
            true => Self { to: part.from.clone(), ..self.clone() },
            false => Self { from: part.to.clone(), ..self.clone() },
        }
    }
}

/// Returns the least key that is greater than `row`.
pub(crate) fn successor(row: &RowKey) -> RowKey {
    RowKey { key: [&row.key[..], &[0]].concat().into(), ..*row }
}

/// Reads at most `limit` rows of `range`.
pub(crate) fn page(
    shared: &Shared,
    range: &IndexRange,
    limit: usize,
    deadline: Option<Instant>,
) -> Result<Page, ReadError> {
    debug_assert!([&range.from, &range.to].iter().all(|name| name.namespace == Namespace::Index));
    let limit = limit.max(1);
    let mut page = Page::default();
    let mut bytes = 0;
    let mut rest = range.clone();
    // One further row shows whether the page is the last.
    let mut chunk_rows = MAX_CHUNK_ROWS.min(limit + 1);
    while let Some(mut chunk) = Chunk::start(shared, &rest, chunk_rows) {
        for (name, value) in chunk.read(limit + 1 - page.rows.len(), deadline)? {
            if page.rows.len() == limit || bytes >= PAGE_BYTES {
                page.next = page.rows.last().map(|(last, _)| last.clone());
                return Ok(page);
            }
            bytes += name.key.len();
            page.rows.push((name, Row { value, layers: Vec::new() }));
        }
        if has_passed(deadline) {
            let found = page.rows.last().map(|(name, _)| name);
            let buffered = chunk.buffered.last().map(|(name, _)| name);
            let visited = found.into_iter().chain(buffered).chain(&chunk.stopped_at);
            page.next = visited.max_by(|one, other| range.order(one, other)).cloned();
            if page.next.is_some() {
                break;
            }
        }
        rest = rest.after(&chunk.range);
        chunk_rows = MAX_CHUNK_ROWS.min(2 * chunk_rows);
    }
    Ok(page)
}

fn has_passed(deadline: Option<Instant>) -> bool {
    deadline.is_some_and(|deadline| deadline <= Instant::now())
}

/// The scan of one chunk. Dropping it records the gaps that it has found.
struct Chunk<'a> {
    shared: &'a Shared,
    id: ScanId,
    range: IndexRange,
    /// All buffered rows of the range in scan order, including deleted ones.
    buffered: Vec<(RowKey, BufferedRow)>,
    empty: Vec<EmptyRange>,
    /// The last row that the engine has visited, if it has not reached the end of the range.
    stopped_at: Option<RowKey>,
}

/// The first rows of a chunk that only the engine has.
struct StoredRows {
    rows: Vec<(RowKey, Bytes)>,
    /// The cost of the deleted rows before each row, and after the last one.
    costs: Vec<Duration>,
}

impl<'a> Chunk<'a> {
    /// Starts the first chunk of `range`, with at most `max_buffered` buffered rows. Returns `None` if no row can exist.
    fn start(shared: &'a Shared, range: &IndexRange, max_buffered: usize) -> Option<Self> {
        let mut buffer = shared.buffer();
        let mut range = buffer.index_gaps.first_unknown(range)?;
        let names = (Bound::Included(&range.from), Bound::Excluded(&range.to));
        let mut buffered = buffer.objects_in_range(names, range.is_reversed, max_buffered);
        let id = buffer.index_gaps.start_scan(range.clone());
        drop(buffer);
        // The sort is stable, so deduplication keeps the newest row for each key.
        buffered.sort_by(|(one, _), (other, _)| range.order(one, other));
        buffered.dedup_by(|(one, _), (other, _)| one == other);
        buffered.truncate(max_buffered);
        if let Some((last, _)) = buffered.get(max_buffered - 1) {
            range = range.through(last);
        }
        Some(Self { shared, id, range, buffered, empty: Vec::new(), stopped_at: None })
    }

    /// Returns the rows of the chunk in scan order. The chunk ends early after `wanted` stored rows, or at the deadline.
    fn read(&mut self, wanted: usize, deadline: Option<Instant>) -> Result<Vec<(RowKey, Bytes)>, ReadError> {
        let stored = self.read_engine(wanted, deadline)?;
        if let Some(last) = &self.stopped_at {
            self.range = self.range.through(last);
            self.buffered.retain(|(name, _)| self.range.order(name, last).is_le());
        }
        let mut rows = stored.rows.clone();
        for (name, row) in &self.buffered {
            if let BufferedRow::Data { value, .. } = row {
                rows.push((name.clone(), value.clone()));
            }
        }
        rows.sort_by(|(one, _), (other, _)| self.range.order(one, other));
        self.empty = self.empty_ranges(&rows, &stored);
        Ok(rows)
    }

    fn read_engine(&mut self, limit: usize, deadline: Option<Instant>) -> Result<StoredRows, ReadError> {
        let mut stored = StoredRows { rows: Vec::new(), costs: Vec::new() };
        let mut checked = Ok(());
        let mut cost = Duration::ZERO;
        let mut visited = 0;
        let mut visit = |key: &[u8], header: Option<Bytes>| {
            if let Some(header) = header {
                match (
                    rows::get_data(self.shared.engine(), key, &header),
                    RowKey::from_engine_key_in(Namespace::Index, key),
                ) {
                    (Err(error), _) => checked = Err(error),
                    (Ok(row), Some(name))
                        if self
                            .buffered
                            .binary_search_by(|(other, _)| self.range.order(other, &name))
                            .is_err() =>
                    {
                        stored.rows.push((name, row.value));
                        stored.costs.push(std::mem::take(&mut cost));
                    }
                    (Ok(_), _) => {}
                }
            } else {
                cost += DELETED_ROW_COST;
            }
            visited += 1;
            if stored.rows.len() == limit || visited % ROWS_PER_CHECK == 0 && has_passed(deadline) {
                self.stopped_at = RowKey::from_engine_key_in(Namespace::Index, key);
            }
            checked.is_ok() && self.stopped_at.is_none()
        };
        let from = self.range.from.engine_key();
        let to = self.range.to.engine_key();
        let range =
            ScanRange { from: &from, to: Some(&to), is_reversed: self.range.is_reversed, is_cached: true };
        self.shared.engine().scan(range, &mut visit)?;
        checked?;
        stored.costs.push(cost);
        Ok(stored)
    }

    /// Returns the expensive ranges between `rows`, which are all rows of the chunk. Also returns the ranges at both ends,
    /// which may extend a gap.
    fn empty_ranges(&self, rows: &[(RowKey, Bytes)], stored: &StoredRows) -> Vec<EmptyRange> {
        let mut ranges = Vec::new();
        let mut previous = None;
        let (mut buffered_passed, mut stored_passed) = (0, 0);
        for next in rows.iter().map(|(name, _)| Some(name)).chain([None]) {
            let is_before = |name: &RowKey| next.is_none_or(|next| self.range.order(name, next).is_lt());
            let buffered =
                self.buffered[buffered_passed..].iter().take_while(|(name, _)| is_before(name)).count();
            stored_passed +=
                stored.rows[stored_passed..].iter().take_while(|(name, _)| is_before(name)).count();
            let cost = stored.costs[stored_passed] + DELETED_ROW_COST * buffered as u32;
            if cost >= MIN_GAP_COST || previous.is_none() || next.is_none() {
                let mut range = self.range.clone();
                if let Some(previous) = previous {
                    range = range.after(&range.through(previous));
                }
                if let Some(next) = next {
                    range = range.before(next);
                }
                ranges.push(EmptyRange { rows: range.from..range.to, cost });
            }
            previous = next;
            buffered_passed += buffered;
        }
        ranges
    }
}

impl Drop for Chunk<'_> {
    fn drop(&mut self) {
        self.shared.buffer().index_gaps.finish_scan(self.id, std::mem::take(&mut self.empty));
    }
}
