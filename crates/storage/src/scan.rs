//! Paginated range scans that merge the rows of the object buffer and the engine in key order.
//!
//! The buffer is read first. If a concurrent checkpoint moves a row to the engine, the row is seen twice and
//! never missed.

use std::ops::Bound;

use bytes::Bytes;
use gramme_engine::{ScanRange, prefix_end};

use crate::batch::{Namespace, RowKey};
use crate::error::ReadError;
use crate::layers::Row;
use crate::object_map::BufferedRow;
use crate::rows;
use crate::shared::Shared;

/// The total object size at which a page ends, even if it has fewer rows than requested. Prefix scans use a
/// quarter of this size.
const PAGE_BYTES: usize = 4 << 20;

/// A range of rows to scan: those in one namespace whose key hashes are in `first..=last`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Range {
    pub namespace: Namespace,
    pub first: u64,
    pub last: u64,
    /// If not empty, restricts the scan to rows with the hash `first` whose keys start with this prefix.
    pub prefix: Bytes,
    /// Whether to scan in descending order.
    pub is_reversed: bool,
    /// The row after which to resume the scan, in scan order.
    pub after: Option<RowKey>,
}

impl Range {
    /// Creates an ascending range of all rows with hashes in `first..=last`.
    #[must_use]
    pub const fn new(namespace: Namespace, first: u64, last: u64) -> Self {
        Self { namespace, first, last, prefix: Bytes::new(), is_reversed: false, after: None }
    }

    /// Returns the range's inclusive lower bound and, if one exists in the namespace, its exclusive upper
    /// bound.
    fn bounds(&self) -> (RowKey, Option<RowKey>) {
        let name = |hash, key| RowKey { namespace: self.namespace, hash, key };
        let from = name(self.first, self.prefix.clone());
        let last = if self.prefix.is_empty() { self.last } else { self.first };
        let to = prefix_end(&self.prefix).map(|end| name(last, end.into()));
        let to = to.or_else(|| Some(name(last.checked_add(1)?, Bytes::new())));
        match &self.after {
            None => (from, to),
            Some(after) if self.is_reversed => (from, to.into_iter().chain([after.clone()]).min()),
            Some(after) => (from.max(name(after.hash, [&after.key[..], &[0]].concat().into())), to),
        }
    }
}

/// One page of scan results, in scan order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Page {
    pub rows: Vec<(RowKey, Row)>,
    /// The last row that was read, if more rows may follow. The next page starts after this row.
    pub next: Option<RowKey>,
}

enum ScanEntry {
    Buffered(BufferedRow),
    Header(Vec<u8>, Bytes),
}

/// Reads one page of a range, examining at most `limit` rows, including deleted rows.
///
/// One extra row is read from each source to determine whether the page is the last.
pub(crate) fn page(shared: &Shared, range: &Range, limit: usize) -> Result<Page, ReadError> {
    let limit = limit.clamp(1, usize::MAX - 1);
    let (from, to) = range.bounds();
    if to.as_ref().is_some_and(|to| *to <= from) {
        return Ok(Page::default());
    }
    let next_namespace = match range.namespace {
        Namespace::Data => Some(Namespace::Hint(0)),
        Namespace::Hint(target) => Some(target.checked_add(1).map_or(Namespace::Index, Namespace::Hint)),
        Namespace::Index => None,
    };
    let beyond =
        to.clone().or_else(|| Some(RowKey { namespace: next_namespace?, hash: 0, key: Bytes::new() }));
    let names = (Bound::Included(&from), beyond.as_ref().map_or(Bound::Unbounded, Bound::Excluded));
    let pending = shared.buffer().objects_in_range(names, range.is_reversed, limit + 1);
    let mut rows: Vec<_> =
        pending.into_iter().map(|(name, pending)| (name, ScanEntry::Buffered(pending))).collect();
    let buffered = rows.len();
    let mut visit = |key: &[u8], header| {
        let Some(header) = header else { return true };
        rows.extend(
            RowKey::from_engine_key_in(range.namespace, key)
                .map(|name| (name, ScanEntry::Header(key.to_vec(), header))),
        );
        rows.len() - buffered <= limit
    };
    let end = to
        .map(|to| to.engine_key())
        .or_else(|| prefix_end(&rows::namespace_prefix(range.namespace)))
        .unwrap_or_default();
    let from = from.engine_key();
    // Clients read the pages of a key group repeatedly.
    let is_cached = !range.prefix.is_empty();
    shared.engine().scan(
        ScanRange { from: &from, to: Some(&end), is_reversed: range.is_reversed, is_cached },
        &mut visit,
    )?;
    // The sort is stable, so deduplication keeps the newest row for each key.
    rows.sort_by(|(one, _), (other, _)| if range.is_reversed { other.cmp(one) } else { one.cmp(other) });
    rows.dedup_by(|(one, _), (other, _)| one == other);
    let mut page = Page::default();
    let mut bytes = 0;
    let mut last = None;
    for (index, (name, entry)) in rows.into_iter().enumerate() {
        if index == limit || bytes >= if range.prefix.is_empty() { PAGE_BYTES } else { PAGE_BYTES / 4 } {
            page.next = last;
            break;
        }
        last = Some(name.clone());
        let object = match entry {
            ScanEntry::Buffered(BufferedRow::Data { value, layers, .. }) => {
                rows::complete(shared.engine(), &name, value, &layers)?
            }
            ScanEntry::Buffered(BufferedRow::Removed) => continue,
            ScanEntry::Header(key, header) => rows::get_data(shared.engine(), &key, &header)?,
        };
        bytes += object.value.len() + object.layers.iter().map(Bytes::len).sum::<usize>();
        page.rows.push((name, object));
    }
    Ok(page)
}
