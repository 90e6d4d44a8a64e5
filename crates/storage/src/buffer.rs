//! The object buffer (section 6.1 of the Dynamo paper), which holds committed writes that are not yet in the
//! engine.
//!
//! The buffer has two memtables. Writes go to the active memtable. A checkpoint freezes that memtable and
//! writes it to the engine while a new active memtable fills. Reads check the active and the frozen
//! memtable before they query the engine.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use foldhash::{HashMap, HashSet};
use gramme_base::{ClusterVersion, Codec};
use gramme_log::raw::Position;
use gramme_merkle::Leaf;
use gramme_ring::PartitionId;

use crate::batch::{BatchOp, Namespace, RowKey, WriteBatch};
use crate::edits;
use crate::index_gaps::IndexGaps;
use crate::layers;
use crate::object_map::{BufferedRow, ObjectMap};

/// A partition's in-memory metadata: its latest full record, the incremental changes since, and its key count
/// and digest sum.
#[derive(Clone, Debug, Default)]
pub(crate) struct PartitionState {
    pub(crate) total: Leaf,
    pub(crate) record: Bytes,
    pub(crate) deltas: Vec<Bytes>,
}

impl PartitionState {
    /// Returns the approximate size of the partition's row in the engine.
    fn row_bytes(&self) -> u64 {
        LEAF_OVERHEAD_BYTES
            + (self.record.len() + self.deltas.iter().map(|delta| 4 + delta.len()).sum::<usize>()) as u64
    }
}

/// An in-memory table of rows changed since a checkpoint, with their approximate size.
#[derive(Debug, Default)]
pub(crate) struct Memtable {
    pub(crate) objects: ObjectMap,
    pub(crate) leaves: HashMap<(PartitionId, u32), Leaf>,
    pub(crate) meta: BTreeMap<Bytes, Bytes>,
    /// The partitions whose metadata record was changed or removed in this memtable, and must be updated by a
    /// checkpoint.
    pub(crate) partitions: HashSet<PartitionId>,
    /// The size of those partitions' rows, each of which a checkpoint writes in full.
    partition_bytes: u64,
    bytes: u64,
    /// The size of all inserted rows, including those that have been replaced.
    inserted_bytes: u64,
}

/// The state that a checkpoint writes to the engine and the manifest.
#[derive(Debug)]
pub(crate) struct Snapshot {
    pub(crate) frozen: Arc<Memtable>,
    /// The sequence number of the last batch in the snapshot.
    pub(crate) sequence: u64,
    /// The end of that batch in the log.
    pub(crate) log_end: Position,
    pub(crate) totals: BTreeMap<PartitionId, Leaf>,
    /// The partitions that changed since the previous checkpoint, with `None` for those that were removed.
    pub(crate) partitions: BTreeMap<PartitionId, Option<PartitionState>>,
}

#[derive(Debug, Default)]
pub(crate) struct Buffer {
    active: Memtable,
    frozen: Option<Arc<Memtable>>,
    pub(crate) partitions: HashMap<PartitionId, PartitionState>,
    /// The sequence number of the last applied batch.
    pub(crate) sequence: u64,
    /// The number of times that the buffer has been frozen.
    pub(crate) freezes: u64,
    pub(crate) index_gaps: IndexGaps,
}

impl Buffer {
    /// Applies a committed write batch to the store's in-memory object buffer. Returns `false` if it has skipped an edit, whose
    /// base the log has lost.
    pub(crate) fn apply(&mut self, sequence: u64, batch: WriteBatch) -> bool {
        debug_assert!(sequence >= self.sequence, "batches are applied in order");
        self.sequence = sequence;
        let mut is_complete = true;
        for op in batch.ops {
            is_complete &= self.apply_op(op);
        }
        is_complete
    }

    /// Returns the active memtable's row of `name`, if it has one without layers.
    pub(crate) fn active_base(&self, name: &RowKey) -> Option<edits::Base> {
        match self.active.objects.get(name)? {
            BufferedRow::Data { digest, value, layers } if layers.is_empty() => {
                Some((*digest, value.clone()))
            }
            BufferedRow::Data { .. } | BufferedRow::Removed => None,
        }
    }

    fn apply_op(&mut self, op: BatchOp) -> bool {
        match op {
            BatchOp::EditObject { name, digest, base, delta } => {
                let Some(value) = edits::resolve(self, &name, base, &delta) else { return false };
                self.active.insert(name, BufferedRow::Data { digest, value, layers: Box::default() });
            }
            BatchOp::PutObject { name, digest, value, layers } => {
                if name.namespace == Namespace::Index {
                    self.index_gaps.on_insert(&name);
                }
                let row = self.active.supply_layers(&name, BufferedRow::Data { digest, value, layers });
                self.active.insert(name, row);
            }
            BatchOp::DeleteObject { name } => {
                if name.namespace == Namespace::Index {
                    self.index_gaps.on_delete(&name);
                }
                self.active.insert(name, BufferedRow::Removed);
            }
            BatchOp::Leaf { partition, number, leaf } => {
                self.active.bytes += LEAF_OVERHEAD_BYTES;
                if self.active.leaves.insert((partition, number), leaf).is_some() {
                    self.active.bytes -= LEAF_OVERHEAD_BYTES;
                }
            }
            BatchOp::Meta { name, value } => {
                let cost = |value: &Bytes| ROW_OVERHEAD_BYTES + value.len() as u64;
                self.active.bytes += cost(&value);
                if let Some(old) = self.active.meta.insert(name, value) {
                    self.active.bytes -= cost(&old);
                }
            }
            BatchOp::Partition { partition, total, record } => {
                // A new record replaces the old one and its deltas.
                let old =
                    self.partitions.get(&partition).filter(|_| self.active.partitions.remove(&partition));
                self.active.partition_bytes =
                    self.active.partition_bytes.saturating_sub(old.map_or(0, PartitionState::row_bytes));
                self.partitions.insert(partition, PartitionState { total, record, deltas: Vec::new() });
                self.change_partition(partition, 0);
            }
            BatchOp::PartitionDelta { partition, total, delta } => {
                let state = self.partitions.entry(partition).or_default();
                state.total = total;
                let added = delta.len();
                state.deltas.push(delta);
                self.change_partition(partition, added);
            }
            BatchOp::Split { partition } => {
                self.partitions.remove(&partition);
                self.active.partitions.insert(partition);
            }
            BatchOp::TestNext => {
                let value = ClusterVersion::TEST_NEXT.to_bytes();
                self.apply_op(BatchOp::Meta { name: Bytes::from_static(b"test-next"), value });
            }
        }
        true
    }

    /// Records that a partition's row has changed, by a delta of `added` bytes if it was already changed.
    fn change_partition(&mut self, partition: PartitionId, added: usize) {
        self.active.partition_bytes += match self.active.partitions.insert(partition) {
            true => self.partitions.get(&partition).map_or(0, PartitionState::row_bytes),
            false => 4 + added as u64,
        };
    }

    /// Looks up an object's row. Returns `None` if that requires an engine lookup.
    pub(crate) fn get(&self, name: &RowKey) -> Option<BufferedRow> {
        let frozen = || self.frozen.as_ref().and_then(|frozen| frozen.objects.get(name));
        self.active.objects.get(name).or_else(frozen).map(|row| self.copy_row(name, row))
    }

    /// Returns a copy of a row in which only the layers that the engine has are without their bytes.
    fn copy_row(&self, name: &RowKey, row: &BufferedRow) -> BufferedRow {
        match &self.frozen {
            Some(frozen) => frozen.supply_layers(name, row.clone()),
            None => row.clone(),
        }
    }

    /// Returns the first `limit` rows in the key range from each memtable, or the last rows if `is_reversed`.
    ///
    /// If both memtables contain a key, the newer row comes first.
    pub(crate) fn objects_in_range(
        &self,
        names: (Bound<&RowKey>, Bound<&RowKey>),
        is_reversed: bool,
        limit: usize,
    ) -> Vec<(RowKey, BufferedRow)> {
        let mut rows = Vec::new();
        for memtable in std::iter::once(&self.active).chain(self.frozen.as_deref()) {
            let all =
                memtable.objects.range(names).map(|(name, row)| (name.clone(), self.copy_row(name, row)));
            if is_reversed { rows.extend(all.rev().take(limit)) } else { rows.extend(all.take(limit)) }
        }
        rows
    }

    /// Discards the replayed node metadata records for whose name `keep` returns `false`.
    pub(crate) fn retain_meta(&mut self, keep: fn(&[u8]) -> bool) {
        self.active.meta.retain(|name, _| keep(name));
    }

    /// Marks a partition's record to be rewritten by the next checkpoint.
    pub(crate) fn mark_dirty(&mut self, partition: PartitionId) {
        if self.partitions.contains_key(&partition) {
            self.active.partitions.insert(partition);
        }
    }

    /// Returns the frozen memtable, if any, followed by the active memtable.
    pub(crate) fn memtables(&self) -> impl Iterator<Item = &Memtable> {
        self.frozen.iter().map(Arc::as_ref).chain([&self.active])
    }

    /// Freezes the active memtable for a checkpoint. `log_end` must be the end of the last applied batch.
    pub(crate) fn freeze(&mut self, log_end: Position) -> Snapshot {
        debug_assert!(self.frozen.is_none(), "one checkpoint at a time");
        self.freezes += 1;
        let frozen = Arc::new(std::mem::take(&mut self.active));
        self.frozen = Some(Arc::clone(&frozen));
        let partitions = frozen.partitions.iter().map(|id| (*id, self.partitions.get(id).cloned())).collect();
        Snapshot { frozen, sequence: self.sequence, log_end, totals: self.totals(), partitions }
    }

    /// Drops the frozen memtable after a checkpoint has synced its rows to the storage engine.
    pub(crate) fn drop_frozen(&mut self) {
        self.frozen = None;
    }

    /// Returns the bytes that a replay of the active memtable's batches would copy.
    pub(crate) const fn inserted_bytes(&self) -> u64 {
        self.active.inserted_bytes
    }

    /// Returns the combined size of both memtables in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.memtables().map(|memtable| memtable.bytes).sum()
    }

    /// Returns how far incoming writes are ahead of the checkpoint: the active memtable's fill fraction minus
    /// the fraction of the frozen memtable already flushed.
    ///
    /// The active memtable fills while the frozen memtable is written to the engine. At 1, the buffer is full
    /// before the checkpoint completes.
    pub(crate) fn checkpoint_lag(&self, memtable_bytes: u64) -> f64 {
        // The engine reports no progress. With this value, writes are throttled only once the next checkpoint is due.
        const ASSUMED_PROGRESS: f64 = 0.25;
        let done = if self.frozen.is_some() { ASSUMED_PROGRESS } else { 1.0 };
        self.active.bytes as f64 / memtable_bytes as f64 - done
    }

    /// Returns the size of the active memtable in bytes.
    pub(crate) fn active_bytes(&self) -> u64 {
        self.active.bytes
    }

    /// Returns `true` if the active memtable has changes for a checkpoint to write.
    pub(crate) fn is_dirty(&self) -> bool {
        let Memtable { objects, leaves, meta, partitions, .. } = &self.active;
        !(objects.len() == 0 && leaves.is_empty() && meta.is_empty() && partitions.is_empty())
    }

    pub(crate) fn totals(&self) -> BTreeMap<PartitionId, Leaf> {
        self.partitions.iter().map(|(partition, state)| (*partition, state.total)).collect()
    }
}

/// The approximate memory overhead of one memtable row, in bytes.
const ROW_OVERHEAD_BYTES: u64 = 128;
const LEAF_OVERHEAD_BYTES: u64 = 64;

impl Memtable {
    /// Returns the approximate size of the rows that a checkpoint writes.
    pub(crate) const fn checkpoint_bytes(&self) -> u64 {
        self.bytes + self.partition_bytes
    }

    /// Adds the bytes of the layers that a later `row` keeps from this memtable's row of the same key.
    fn supply_layers(&self, name: &RowKey, mut row: BufferedRow) -> BufferedRow {
        if let BufferedRow::Data { layers, .. } = &mut row
            && !layers.is_empty()
            && let Some(earlier) = self.objects.get(name)
        {
            layers::inherit(layers, earlier.layers());
        }
        row
    }

    fn insert(&mut self, name: RowKey, row: BufferedRow) {
        let cost = |row: &BufferedRow| match row {
            BufferedRow::Data { value, layers, .. } => (value.len() + layers::memory_of(layers)) as u64,
            BufferedRow::Removed => 0,
        };
        let added = ROW_OVERHEAD_BYTES + name.key.len() as u64;
        self.bytes += added + cost(&row);
        self.inserted_bytes += cost(&row);
        if let Some(old) = self.objects.insert(name, row) {
            self.bytes -= added + cost(&old);
        }
    }
}

#[cfg(test)]
mod tests {
    use gramme_merkle::Digest;

    use super::*;
    use crate::layers::Layer;

    #[test]
    fn frozen_layer_is_read_from_memory_but_not_written_again() {
        let name = RowKey::default();
        let put = |layer: Layer| {
            let layers = [layer].into();
            WriteBatch::new(vec![BatchOp::PutObject {
                name: name.clone(),
                digest: Digest(1),
                value: Bytes::new(),
                layers,
            }])
        };
        let mut buffer = Buffer::default();
        buffer.apply(1, put(Layer::new(1, "base".into())));
        buffer.freeze(Position::default());
        buffer.apply(2, put(Layer::kept(1, 4)));
        let scanned = buffer.objects_in_range((Bound::Unbounded, Bound::Unbounded), false, 1).remove(0).1;
        for row in [scanned, buffer.get(&name).expect("a row")] {
            assert_eq!(row.layers(), [Layer::new(1, "base".into())]);
        }
        buffer.drop_frozen();
        assert_eq!(buffer.get(&name).expect("a row").layers(), [Layer::kept(1, 4)]);
    }
}
