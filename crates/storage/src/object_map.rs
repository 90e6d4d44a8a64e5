//! The ordered map of objects in one memtable of the object buffer.
//!
//! In a single B-tree, each read and write visits four to six nodes that are rarely in the CPU cache. Row
//! keys start with a hash and are evenly distributed, so the leading hash bits instead select one of many
//! small B-trees.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use gramme_merkle::Digest;

use crate::batch::{Namespace, RowKey};
use crate::layers::Layer;

/// The number of leading key hash bits that select one of the inner maps of buffered object rows.
const MAP_INDEX_BITS: u32 = 10;
/// The index of the B-tree that holds the rows of all hints and secondary indexes. It is last because they sort after
/// the data.
const LAST_MAP_INDEX: usize = 1 << MAP_INDEX_BITS;

/// A buffered write or deletion of an object, which a checkpoint will apply to the engine.
#[derive(Clone, Debug)]
pub(crate) enum BufferedRow {
    Data { digest: Digest, value: Bytes, layers: Box<[Layer]> },
    Removed,
}

impl BufferedRow {
    pub(crate) fn layers(&self) -> &[Layer] {
        match self {
            Self::Data { layers, .. } => layers,
            Self::Removed => &[],
        }
    }
}

#[derive(Debug)]
pub(crate) struct ObjectMap {
    maps: Vec<BTreeMap<RowKey, BufferedRow>>,
    len: usize,
}

impl ObjectMap {
    pub(crate) const fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn get(&self, name: &RowKey) -> Option<&BufferedRow> {
        self.maps[map_index(name)].get(name)
    }

    /// Inserts a row and returns the row that it replaced.
    pub(crate) fn insert(&mut self, name: RowKey, row: BufferedRow) -> Option<BufferedRow> {
        let old = self.maps[map_index(&name)].insert(name, row);
        self.len += usize::from(old.is_none());
        old
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&RowKey, &BufferedRow)> {
        self.maps.iter().flatten()
    }

    /// Returns the rows in a range of row keys, in key order.
    pub(crate) fn range<'a>(
        &'a self,
        names: (Bound<&'a RowKey>, Bound<&'a RowKey>),
    ) -> impl DoubleEndedIterator<Item = (&'a RowKey, &'a BufferedRow)> {
        let at = |bound, otherwise| match bound {
            Bound::Included(name) | Bound::Excluded(name) => map_index(name),
            Bound::Unbounded => otherwise,
        };
        (at(names.0, 0)..=at(names.1, LAST_MAP_INDEX)).flat_map(move |at| self.maps[at].range(names))
    }
}

impl Default for ObjectMap {
    fn default() -> Self {
        Self { maps: vec![BTreeMap::new(); LAST_MAP_INDEX + 1], len: 0 }
    }
}

const fn map_index(name: &RowKey) -> usize {
    match name.namespace {
        Namespace::Data => (name.hash >> (64 - MAP_INDEX_BITS)) as usize,
        Namespace::Hint(_) | Namespace::Index => LAST_MAP_INDEX,
    }
}
