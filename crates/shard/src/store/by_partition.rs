//! A table for per-partition state, indexed by partition prefix.
//!
//! A write looks up its partition about twenty times. In an ordered map of a thousand partitions, each lookup
//! visits four tree nodes that are rarely in the CPU cache. The partitions of a layout are numbered without
//! gaps, so the number can index a table instead.

use gramme_ring::PartitionId;

/// An ordered map from partition IDs to values, stored as a table indexed by hash prefix, in which all
/// partitions have the same size.
///
/// Lookups take O(1) time. Iteration takes time proportional to the number of partitions in the ring.
#[derive(Debug)]
pub(super) struct ByPartition<T>(Vec<Option<Box<(PartitionId, T)>>>);

impl<T> ByPartition<T> {
    pub(super) fn get(&self, id: &PartitionId) -> Option<&T> {
        let (known, value) = self.0.get(id.prefix as usize)?.as_deref()?;
        (known == id).then_some(value)
    }

    pub(super) fn get_mut(&mut self, id: &PartitionId) -> Option<&mut T> {
        let (known, value) = self.0.get_mut(id.prefix as usize)?.as_deref_mut()?;
        (known == id).then_some(value)
    }

    pub(super) fn insert(&mut self, id: PartitionId, value: T) {
        debug_assert!(
            self.iter().take(1).all(|(other, _)| other.depth == id.depth),
            "all partitions must have the same depth"
        );
        let at = id.prefix as usize;
        self.0.resize_with(self.0.len().max(at + 1), || None);
        self.0[at] = Some(Box::new((id, value)));
    }

    pub(super) fn remove(&mut self, id: &PartitionId) -> Option<T> {
        Some(self.0.get_mut(id.prefix as usize)?.take_if(|entry| entry.0 == *id)?.1)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&PartitionId, &T)> {
        self.iter_from(0)
    }

    /// Returns the map's entries for the partitions whose hash prefix is at least `prefix`.
    pub(super) fn iter_from(&self, prefix: u32) -> impl Iterator<Item = (&PartitionId, &T)> {
        self.0.iter().skip(prefix as usize).flatten().map(|entry| (&entry.0, &entry.1))
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = (&PartitionId, &mut T)> {
        self.0.iter_mut().flatten().map(|entry| (&entry.0, &mut entry.1))
    }

    pub(super) fn values(&self) -> impl Iterator<Item = &T> {
        self.iter().map(|(_, value)| value)
    }

    pub(super) fn values_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.iter_mut().map(|(_, value)| value)
    }

    pub(super) fn into_values(self) -> impl Iterator<Item = T> {
        self.0.into_iter().flatten().map(|entry| entry.1)
    }
}

impl<T> Default for ByPartition<T> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<T> FromIterator<(PartitionId, T)> for ByPartition<T> {
    fn from_iter<I: IntoIterator<Item = (PartitionId, T)>>(entries: I) -> Self {
        let mut all = Self::default();
        for (id, value) in entries {
            all.insert(id, value);
        }
        all
    }
}
