//! Reads pages of rows, in the order of their names, from the object buffer and the engine.
//!
//! The buffer is read first. If a checkpoint moves a row to the engine at the same time, the row is seen twice, and never
//! missed.

use std::ops::Bound;

use bytes::Bytes;

use crate::batch::{Namespace, RowKey};
use crate::engine::prefix_end;
use crate::error::ReadError;
use crate::object_map::BufferedRow;
use crate::rows;
use crate::shared::Shared;

/// A page ends when its objects reach this size, even if it has fewer rows than requested. One of a prefix ends at a quarter.
const PAGE_BYTES: usize = 4 << 20;

/// The rows of a space whose hashes are between `first` and `last`, both included.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Range {
    pub namespace: Namespace,
    pub first: u64,
    pub last: u64,
    /// Only rows of the hash `first` whose keys begin like this, unless it is empty.
    pub prefix: Bytes,
    /// Whether the last row comes first.
    pub is_reversed: bool,
    /// Only rows that come after this one.
    pub after: Option<RowKey>,
}

impl Range {
    /// All rows between two hashes, in ascending order.
    #[must_use]
    pub const fn new(namespace: Namespace, first: u64, last: u64) -> Self {
        Self { namespace, first, last, prefix: Bytes::new(), is_reversed: false, after: None }
    }

    /// The least name within it, and the least name of its space beyond it, if there is one.
    fn bounds(&self) -> (RowKey, Option<RowKey>) {
        let name = |hash, key| RowKey { namespace: self.namespace, hash, key };
        let (from, last) = (
            name(self.first, self.prefix.clone()),
            if self.prefix.is_empty() { self.last } else { self.first },
        );
        let to = prefix_end(&self.prefix).map(|end| name(last, end.into()));
        let to = to.or_else(|| Some(name(last.checked_add(1)?, Bytes::new())));
        match &self.after {
            None => (from, to),
            Some(after) if self.is_reversed => (from, to.into_iter().chain([after.clone()]).min()),
            Some(after) => (from.max(name(after.hash, [&after.key[..], &[0]].concat().into())), to),
        }
    }
}

/// A page of rows, in order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Page {
    pub rows: Vec<(RowKey, Bytes)>,
    /// The last row that was read, if there may be more. The next page begins after it.
    pub next: Option<RowKey>,
}

enum ScanEntry {
    Buffered(BufferedRow),
    Header(Vec<u8>, Bytes),
}

/// Looks at `limit` rows at most, removed ones included. Each source gives one more, which shows whether the page is the last.
pub(crate) fn page(shared: &Shared, range: &Range, limit: usize) -> Result<Page, ReadError> {
    let (limit, (from, to)) = (limit.clamp(1, usize::MAX - 1), range.bounds());
    if to.as_ref().is_some_and(|to| *to <= from) {
        return Ok(Page::default());
    }
    let next_namespace = match range.namespace {
        Namespace::Data => Some(0),
        Namespace::Hint(target) => target.checked_add(1),
    };
    let beyond = to
        .clone()
        .or_else(|| Some(RowKey { namespace: Namespace::Hint(next_namespace?), hash: 0, key: Bytes::new() }));
    let names = (Bound::Included(&from), beyond.as_ref().map_or(Bound::Unbounded, Bound::Excluded));
    let pending = shared.buffer().objects_in_range(names, range.is_reversed, limit + 1);
    let mut rows: Vec<_> =
        pending.into_iter().map(|(name, pending)| (name, ScanEntry::Buffered(pending))).collect();
    let buffered = rows.len();
    let mut visit = |key: &[u8], header| {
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
    match range.is_reversed {
        true => shared.engine().range_rev(&from.engine_key(), &end, &mut visit)?,
        false => shared.engine().range(&from.engine_key(), Some(&end), &mut visit)?,
    }
    // The sort is stable, so the newest row of each name stays.
    rows.sort_by(|(one, _), (other, _)| if range.is_reversed { other.cmp(one) } else { one.cmp(other) });
    rows.dedup_by(|(one, _), (other, _)| one == other);
    let (mut page, mut bytes, mut last) = (Page::default(), 0, None);
    for (index, (name, entry)) in rows.into_iter().enumerate() {
        if index == limit || bytes >= if range.prefix.is_empty() { PAGE_BYTES } else { PAGE_BYTES / 4 } {
            page.next = last;
            break;
        }
        last = Some(name.clone());
        let object = match entry {
            ScanEntry::Buffered(BufferedRow::Data { value, .. }) => value,
            ScanEntry::Buffered(BufferedRow::Removed) => continue,
            ScanEntry::Header(key, header) => match read_row(shared, &name, &key, &header)? {
                Some(object) => object,
                None => continue,
            },
        };
        bytes += object.len();
        page.rows.push((name, object));
    }
    Ok(page)
}

/// Reads the object of a row from its head. Returns `Full` if the row was removed in the meantime.
fn read_row(shared: &Shared, name: &RowKey, key: &[u8], header: &Bytes) -> Result<Option<Bytes>, ReadError> {
    let engine = shared.engine();
    match rows::get_data(engine.as_ref(), key, header) {
        Ok((_, object)) => Ok(Some(object)),
        // A checkpoint has replaced the row in the meantime, so read it again.
        Err(_) if engine.get(key)?.as_ref() != Some(header) => reread(shared, name, key),
        Err(error) => Err(error),
    }
}

fn reread(shared: &Shared, name: &RowKey, key: &[u8]) -> Result<Option<Bytes>, ReadError> {
    if let crate::buffer::BufferLookup::Hit(value) = shared.buffer().get(name) {
        return Ok(Some(value));
    }
    let engine = shared.engine();
    match engine.get(key)? {
        Some(header) => Ok(Some(rows::get_data(engine.as_ref(), key, &header)?.1)),
        None => Ok(None),
    }
}
