//! Scans of the rows of secondary indexes.
//!
//! An index is ordered by term, so deleted rows are adjacent: all keys that have ever left a term precede or follow those that
//! still have it. A scan that counted them toward its limit, as `scan.rs` does, would return thousands of empty pages. This
//! scan skips them, and locks the buffer only for a short chunk at a time.
//!
//! The buffer is read before the engine. If a concurrent checkpoint moves a row, the row is seen twice and never missed.

use std::cmp::Ordering;
use std::ops::Bound;

use bytes::Bytes;

use crate::batch::{Namespace, RowKey};
use crate::error::ReadError;
use crate::object_map::BufferedRow;
use crate::rows;
use crate::scan::Page;
use crate::shared::Shared;

/// The maximum number of rows that are copied from a memtable while the buffer is locked.
const MAX_CHUNK_ROWS: usize = 1_024;
/// The number of buffered rows at which a page ends, even if all of them are deleted.
const MAX_BUFFERED_ROWS: usize = 100_000;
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

    /// Splits the range into the part up to and including `row` in scan order, and the part after it.
    fn split_after(&self, row: &RowKey) -> (Self, Self) {
        let boundary = match self.is_reversed {
            true => row.clone(),
            false => RowKey { key: [&row.key[..], &[0]].concat().into(), ..row.clone() },
        };
        let (lower, upper) =
            (Self { to: boundary.clone(), ..self.clone() }, Self { from: boundary, ..self.clone() });
        if self.is_reversed { (upper, lower) } else { (lower, upper) }
    }
}

/// Reads at most `limit` rows of `range`. Their values are empty.
pub(crate) fn page(shared: &Shared, range: &IndexRange, limit: usize) -> Result<Page, ReadError> {
    debug_assert!([&range.from, &range.to].iter().all(|name| name.namespace == Namespace::Index));
    if range.from >= range.to {
        return Ok(Page::default());
    }
    let limit = limit.clamp(1, MAX_BUFFERED_ROWS);
    let (buffered, is_complete) = read_buffer(shared, range, limit);
    let mut next = buffered.last().filter(|_| !is_complete).map(|(name, _)| name.clone());
    let covered = next.as_ref().map_or_else(|| range.clone(), |last| range.split_after(last).0);

    let is_buffered =
        |name: &RowKey| buffered.binary_search_by(|(other, _)| range.order(other, name)).is_ok();
    let (mut names, mut checked) = (Vec::new(), Ok(()));
    let mut visit = |key: &[u8], header: Bytes| {
        checked = rows::read_header(key, &header).map(drop);
        names.extend(RowKey::from_engine_key_in(Namespace::Index, key).filter(|name| !is_buffered(name)));
        checked.is_ok() && names.len() <= limit
    };
    let (from, to) = (covered.from.engine_key(), covered.to.engine_key());
    match range.is_reversed {
        true => shared.engine().range_rev(&from, &to, &mut visit)?,
        false => shared.engine().range(&from, Some(&to), &mut visit)?,
    }
    checked?;

    names.extend(buffered.into_iter().filter(|(_, row)| is_live(row)).map(|(name, _)| name));
    names.sort_by(|one, other| range.order(one, other));
    let (mut rows, mut bytes) = (Vec::<(RowKey, Bytes)>::new(), 0);
    for name in names {
        if rows.len() == limit || bytes >= PAGE_BYTES {
            next = rows.last().map(|(last, _)| last.clone());
            break;
        }
        bytes += name.key.len();
        rows.push((name, Bytes::new()));
    }
    Ok(Page { rows, next })
}

/// Returns the buffered rows at the start of `range` in scan order, including deleted ones, until more than `limit` exist. Also
/// returns whether these are all buffered rows of the range.
fn read_buffer(shared: &Shared, range: &IndexRange, limit: usize) -> (Vec<(RowKey, BufferedRow)>, bool) {
    let (mut rows, mut live, mut rest) = (Vec::new(), 0, range.clone());
    let mut chunk_rows = MAX_CHUNK_ROWS.min(limit + 1);
    while live <= limit && rows.len() < MAX_BUFFERED_ROWS {
        let names = (Bound::Included(&rest.from), Bound::Excluded(&rest.to));
        let mut chunk = shared.buffer().objects_in_range(names, range.is_reversed, chunk_rows);
        // The sort is stable, so deduplication keeps the newest row for each key.
        chunk.sort_by(|(one, _), (other, _)| range.order(one, other));
        chunk.dedup_by(|(one, _), (other, _)| one == other);
        chunk.truncate(chunk_rows);
        live += chunk.iter().filter(|(_, row)| is_live(row)).count();
        let remaining = chunk.get(chunk_rows - 1).map(|(last, _)| rest.split_after(last).1);
        rows.append(&mut chunk);
        match remaining {
            Some(remaining) if remaining.from < remaining.to => rest = remaining,
            _ => return (rows, true),
        }
        chunk_rows = MAX_CHUNK_ROWS.min(2 * chunk_rows);
    }
    (rows, false)
}

const fn is_live(row: &BufferedRow) -> bool {
    matches!(row, BufferedRow::Data { .. })
}
