//! The objects in one half of the object buffer, in the order of their names.
//!
//! In a single ordered map, each write and each read goes through four to six nodes that are seldom in the processor's cache. But
//! names begin with a hash, so they spread evenly: the first bits choose one of many small maps.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use gramme_merkle::Digest;

use crate::batch::{Name, Space};

/// How many bits of the hash choose the map.
const BITS: u32 = 10;
/// The map of all hints, whose names come after those of data.
const HINTS: usize = 1 << BITS;

/// The future state of an object's row in the engine.
#[derive(Clone, Debug)]
pub(crate) enum Pending {
    Data { digest: Digest, value: Bytes },
    Removed,
}

#[derive(Debug)]
pub(crate) struct Objects {
    maps: Vec<BTreeMap<Name, Pending>>,
    len: usize,
}

impl Objects {
    pub(crate) const fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn get(&self, name: &Name) -> Option<&Pending> {
        self.maps[map_of(name)].get(name)
    }

    /// Returns the row that is replaced.
    pub(crate) fn insert(&mut self, name: Name, pending: Pending) -> Option<Pending> {
        let old = self.maps[map_of(&name)].insert(name, pending);
        self.len += usize::from(old.is_none());
        old
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&Name, &Pending)> {
        self.maps.iter().flatten()
    }

    /// The rows between two names.
    pub(crate) fn range<'a>(
        &'a self,
        names: (Bound<&'a Name>, Bound<&'a Name>),
    ) -> impl DoubleEndedIterator<Item = (&'a Name, &'a Pending)> {
        let at = |bound, otherwise| match bound {
            Bound::Included(name) | Bound::Excluded(name) => map_of(name),
            Bound::Unbounded => otherwise,
        };
        (at(names.0, 0)..=at(names.1, HINTS)).flat_map(move |at| self.maps[at].range(names))
    }
}

impl Default for Objects {
    fn default() -> Self {
        Self { maps: vec![BTreeMap::new(); HINTS + 1], len: 0 }
    }
}

const fn map_of(name: &Name) -> usize {
    match name.space {
        Space::Data => (name.hash >> (64 - BITS)) as usize,
        Space::Hint(_) => HINTS,
    }
}
