//! The objects in one half of the object buffer, in the order of their names.
//!
//! In a single ordered map, each write and each read goes through four to six nodes that are seldom in the processor's cache. But
//! names begin with a hash, so they spread evenly: the first bits choose one of many small maps.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use gramme_merkle::Digest;

use crate::batch::{Namespace, RowKey};

/// How many bits of the hash choose the map.
const MAP_INDEX_BITS: u32 = 10;
/// The map of all hints, whose names come after those of data.
const HINTS_MAP_INDEX: usize = 1 << MAP_INDEX_BITS;

/// The future state of an object's row in the engine.
#[derive(Clone, Debug)]
pub(crate) enum BufferedRow {
    Data { digest: Digest, value: Bytes },
    Removed,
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

    /// Returns the row that is replaced.
    pub(crate) fn insert(&mut self, name: RowKey, row: BufferedRow) -> Option<BufferedRow> {
        let old = self.maps[map_index(&name)].insert(name, row);
        self.len += usize::from(old.is_none());
        old
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&RowKey, &BufferedRow)> {
        self.maps.iter().flatten()
    }

    /// The rows between two names.
    pub(crate) fn range<'a>(
        &'a self,
        names: (Bound<&'a RowKey>, Bound<&'a RowKey>),
    ) -> impl DoubleEndedIterator<Item = (&'a RowKey, &'a BufferedRow)> {
        let at = |bound, otherwise| match bound {
            Bound::Included(name) | Bound::Excluded(name) => map_index(name),
            Bound::Unbounded => otherwise,
        };
        (at(names.0, 0)..=at(names.1, HINTS_MAP_INDEX)).flat_map(move |at| self.maps[at].range(names))
    }
}

impl Default for ObjectMap {
    fn default() -> Self {
        Self { maps: vec![BTreeMap::new(); HINTS_MAP_INDEX + 1], len: 0 }
    }
}

const fn map_index(name: &RowKey) -> usize {
    match name.namespace {
        Namespace::Data => (name.hash >> (64 - MAP_INDEX_BITS)) as usize,
        Namespace::Hint(_) => HINTS_MAP_INDEX,
    }
}
