//! Reads pages of rows, in the order of their names, from the object buffer and the engine.
//!
//! The buffer is read first. If a checkpoint moves a row to the engine at the same time, the row is seen twice, and never
//! missed.

use std::ops::Bound;

use bytes::Bytes;

use crate::batch::{Name, Space};
use crate::engine::end_of;
use crate::error::ReadError;
use crate::object_map::Pending;
use crate::rows;
use crate::shared::Shared;

/// A page ends when its objects reach this size, even if it has fewer rows than requested. One of a prefix ends at a quarter.
const PAGE_BYTES: usize = 4 << 20;

/// The rows of a space whose hashes are between `first` and `last`, both included.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Range {
    pub space: Space,
    pub first: u64,
    pub last: u64,
    /// Only rows of the hash `first` whose keys begin like this, unless it is empty.
    pub prefix: Bytes,
    /// Whether the last row comes first.
    pub is_reversed: bool,
    /// Only rows that come after this one.
    pub after: Option<Name>,
}

impl Range {
    /// All rows between two hashes, in ascending order.
    #[must_use]
    pub const fn new(space: Space, first: u64, last: u64) -> Self {
        Self { space, first, last, prefix: Bytes::new(), is_reversed: false, after: None }
    }

    /// The least name within it, and the least name of its space beyond it, if there is one.
    fn bounds(&self) -> (Name, Option<Name>) {
        let name = |hash, key| Name { space: self.space, hash, key };
        let (from, last) = (
            name(self.first, self.prefix.clone()),
            if self.prefix.is_empty() { self.last } else { self.first },
        );
        let to = end_of(&self.prefix).map(|end| name(last, end.into()));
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
    pub rows: Vec<(Name, Bytes)>,
    /// The last row that was read, if there may be more. The next page begins after it.
    pub next: Option<Name>,
}

enum Found {
    Pending(Pending),
    Head(Vec<u8>, Bytes),
}

/// Looks at `limit` rows at most, removed ones included. Each source gives one more, which shows whether the page is the last.
pub(crate) fn page(shared: &Shared, range: &Range, limit: usize) -> Result<Page, ReadError> {
    let (limit, (from, to)) = (limit.clamp(1, usize::MAX - 1), range.bounds());
    if to.as_ref().is_some_and(|to| *to <= from) {
        return Ok(Page::default());
    }
    let next_space = match range.space {
        Space::Data => Some(0),
        Space::Hint(target) => target.checked_add(1),
    };
    let beyond =
        to.clone().or_else(|| Some(Name { space: Space::Hint(next_space?), hash: 0, key: Bytes::new() }));
    let names = (Bound::Included(&from), beyond.as_ref().map_or(Bound::Unbounded, Bound::Excluded));
    let pending = shared.buffer().objects_within(names, range.is_reversed, limit + 1);
    let mut rows: Vec<_> =
        pending.into_iter().map(|(name, pending)| (name, Found::Pending(pending))).collect();
    let buffered = rows.len();
    let mut visit = |key: &[u8], head| {
        rows.extend(
            Name::of_engine_key(range.space, key).map(|name| (name, Found::Head(key.to_vec(), head))),
        );
        rows.len() - buffered <= limit
    };
    let end =
        to.map(|to| to.engine_key()).or_else(|| end_of(&rows::space_prefix(range.space))).unwrap_or_default();
    match range.is_reversed {
        true => shared.engine().range_back(&from.engine_key(), &end, &mut visit)?,
        false => shared.engine().range(&from.engine_key(), Some(&end), &mut visit)?,
    }
    // The sort is stable, so the newest row of each name stays.
    rows.sort_by(|(one, _), (other, _)| if range.is_reversed { other.cmp(one) } else { one.cmp(other) });
    rows.dedup_by(|(one, _), (other, _)| one == other);
    let (mut page, mut bytes, mut last) = (Page::default(), 0, None);
    for (looked_at, (name, found)) in rows.into_iter().enumerate() {
        if looked_at == limit || bytes >= if range.prefix.is_empty() { PAGE_BYTES } else { PAGE_BYTES / 4 } {
            page.next = last;
            break;
        }
        last = Some(name.clone());
        let object = match found {
            Found::Pending(Pending::Data { value, .. }) => value,
            Found::Pending(Pending::Removed) => continue,
            Found::Head(key, head) => match read_row(shared, &name, &key, &head)? {
                Some(object) => object,
                None => continue,
            },
        };
        bytes += object.len();
        page.rows.push((name, object));
    }
    Ok(page)
}

/// Reads the object of a row from its head. Returns `None` if the row was removed in the meantime.
fn read_row(shared: &Shared, name: &Name, key: &[u8], head: &Bytes) -> Result<Option<Bytes>, ReadError> {
    let engine = shared.engine();
    match rows::get_data(engine.as_ref(), key, head) {
        Ok((_, object)) => Ok(Some(object)),
        // A checkpoint has replaced the row in the meantime, so read it again.
        Err(_) if engine.get(key)?.as_ref() != Some(head) => reread(shared, name, key),
        Err(error) => Err(error),
    }
}

fn reread(shared: &Shared, name: &Name, key: &[u8]) -> Result<Option<Bytes>, ReadError> {
    if let crate::buffer::Known::Value(value) = shared.buffer().get(name) {
        return Ok(Some(value));
    }
    let engine = shared.engine();
    match engine.get(key)? {
        Some(head) => Ok(Some(rows::get_data(engine.as_ref(), key, &head)?.1)),
        None => Ok(None),
    }
}
