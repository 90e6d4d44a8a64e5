//! Verifies at startup that the store still has all acknowledged data, as far as the local disk can show.
//!
//! The digests of a partition's objects must add up to the total recorded in the manifest or in a later batch
//! in the log. A lost or corrupt row causes a mismatch. An engine that verifies its own checksums is not
//! scanned at every open: only its Merkle leaves are summed, and its rows are read only after corruption was
//! detected.
//!
//! Row headers are read in parallel, with one part of the hash space per thread. Chunked objects are read
//! only after corruption was detected; otherwise they are verified when they are accessed.
//!
//! The node is offline meanwhile. If a repair knows the keys that it has dropped, only the leaves around them are
//! recomputed from their rows. The stored leaves are used for the rest, as in an open without a repair.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZero;
use std::ops::RangeInclusive;

use bytes::Bytes;
use gramme_engine::{Engine, EngineError, EngineOp, scan_prefix};
use gramme_merkle::{Digest, Leaf, leaf_of};
use gramme_ring::{KeyHash, PartitionId};

use crate::batch::{BatchOp, Namespace, RowKey, WriteBatch};
use crate::buffer::Buffer;
use crate::error::ReadError;
use crate::layers::Row;
use crate::object_map::BufferedRow;
use crate::options::Options;
use crate::rows;

/// The reason that a partition may lack data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Corruption {
    /// The checksum of a stored row does not match, or a part of the row is missing.
    RowChecksum(String),
    /// The digests of the objects do not add up to the partition's total.
    DigestMismatch { found: u64, expected: u64 },
    /// The partition may lack data because its stored metadata record is missing or corrupt.
    Record,
}

pub(crate) const ALL_HASHES: RangeInclusive<u64> = 0..=u64::MAX;

pub(crate) type Leaves = BTreeMap<(PartitionId, u32), Leaf>;

/// The result of verifying a store at startup.
#[derive(Debug, Default)]
pub(crate) struct VerifyReport {
    pub(crate) corrupt_partitions: BTreeMap<PartitionId, Corruption>,
    pub(crate) leaves: Leaves,
    /// The count and digest sum of the stored hints, by target node and the top four hash bits. `None` unless
    /// the hints were read.
    pub(crate) hints: Option<BTreeMap<(u64, u8), Leaf>>,
    /// Whether any rows belonged to no partition. Such rows are deleted.
    pub(crate) has_orphan_rows: bool,
    /// Whether any rows were deleted, for whatever reason.
    pub(crate) has_deleted_rows: bool,
    /// Whether the rows of all objects were read.
    pub(crate) is_complete: bool,
}

/// Verifies the partition totals against the stored Merkle leaves, without reading rows. Used for engines
/// that verify their own checksums.
pub(crate) fn sum_leaves(
    engine: &dyn Engine,
    buffer: &Buffer,
    leaf_bits: u8,
) -> Result<VerifyReport, EngineError> {
    let leaves = load_leaves(engine, buffer)?;
    let corrupt_partitions = compare_totals(buffer, &leaves, leaf_bits);
    Ok(VerifyReport { corrupt_partitions, leaves, ..VerifyReport::default() })
}

/// Scans stored object rows for corruption, and buffers corrections that delete bad rows and fix Merkle leaves.
///
/// The scan covers the `suspect` key hashes, the partitions whose stored leaves do not add up to their total, and all
/// hints.
///
/// Leaves and totals are recomputed from the readable rows, and unreadable rows are deleted. If `is_deep` is
/// `true`, the chunks and layers of large objects are read too, and the layers of lost objects are removed.
pub(crate) fn verify(
    engine: &dyn Engine,
    buffer: &mut Buffer,
    options: &Options,
    is_deep: bool,
    suspect: &[RangeInclusive<u64>],
) -> Result<VerifyReport, EngineError> {
    let stored = load_leaves(engine, buffer)?;
    let leaf_bits = options.leaf_bits;
    let known = buffer.partitions.keys().chain(stored.keys().map(|(partition, _)| partition));
    // Splits increase the depth, so the smallest depth is the initial depth.
    let depth = options.initial_depth.or_else(|| known.map(|partition| partition.depth).min());
    let indexer = LeafIndexer { depth: depth.unwrap_or(0), leaf_bits };
    let known_partitions = KnownPartitions::from_buffer(buffer);
    let mut pending: BTreeMap<RowKey, BufferedRow> = BTreeMap::new();
    for memtable in buffer.memtables() {
        pending.extend(memtable.objects.iter().map(|(name, row)| (name.clone(), row.clone())));
    }
    let validate_object = is_deep.then_some(options.validate_object);
    let mismatched = compare_totals(buffer, &stored, leaf_bits).into_keys().map(PartitionId::range);
    let scope =
        Scope::new(indexer, mismatched.map(|(first, last)| first..=last).chain(suspect.iter().cloned()));
    let reader =
        Reader { engine, indexer, known_partitions: &known_partitions, pending: &pending, validate_object };
    let found = reader.sum(&scope, &stored)?;
    if !found.orphaned_layers.is_empty() {
        engine.apply(found.orphaned_layers)?;
    }

    let mut corrupt_partitions = compare_totals(buffer, &found.leaves, leaf_bits);
    let mut has_orphan_rows = false;
    for (name, reason) in &found.unreadable {
        tracing::error!(key = ?name.key, reason, "a stored row is corrupt");
        match known_partitions.find(name.hash).filter(|_| name.namespace == Namespace::Data) {
            Some(partition) => drop(
                corrupt_partitions
                    .entry(partition)
                    .or_insert_with(|| Corruption::RowChecksum(reason.clone())),
            ),
            None => has_orphan_rows |= name.namespace == Namespace::Data,
        }
    }
    let has_deleted_rows = !found.unreadable.is_empty();
    let unreadable = found.unreadable.into_iter().map(|(name, _)| BatchOp::DeleteObject { name });
    let all: BTreeSet<_> = stored.keys().chain(found.leaves.keys()).copied().collect();
    let leaf = |(partition, number)| {
        let leaf = found.leaves.get(&(partition, number)).copied().unwrap_or_default();
        let is_wrong = stored.get(&(partition, number)).copied().unwrap_or_default() != leaf;
        is_wrong.then_some(BatchOp::Leaf { partition, number, leaf })
    };
    let ops = unreadable.chain(all.into_iter().filter_map(leaf)).collect();
    buffer.apply(buffer.sequence, WriteBatch::new(ops));
    let totals = partition_totals(buffer, &found.leaves, leaf_bits);
    for partition in corrupt_partitions.keys() {
        if let Some(state) = buffer.partitions.get_mut(partition) {
            state.total = totals.get(partition).copied().unwrap_or_default();
        }
    }
    Ok(VerifyReport {
        corrupt_partitions,
        leaves: found.leaves,
        hints: Some(found.hints),
        has_orphan_rows,
        has_deleted_rows,
        is_complete: scope.is_complete(),
    })
}

/// The key hashes whose objects are read, as sorted and disjoint ranges that consist of whole Merkle leaves.
struct Scope(Vec<RangeInclusive<u64>>);

impl Scope {
    fn new(indexer: LeafIndexer, ranges: impl Iterator<Item = RangeInclusive<u64>>) -> Self {
        let within_leaf = u64::MAX.checked_shr(u32::from(indexer.depth + indexer.leaf_bits)).unwrap_or(0);
        let widened: BTreeSet<(u64, u64)> =
            ranges.map(|range| (*range.start() & !within_leaf, *range.end() | within_leaf)).collect();
        let mut merged: Vec<RangeInclusive<u64>> = Vec::new();
        for (first, last) in widened {
            match merged.last_mut() {
                Some(previous) if first <= previous.end().saturating_add(1) => {
                    *previous = *previous.start()..=last.max(*previous.end());
                }
                _ => merged.push(first..=last),
            }
        }
        Self(merged)
    }

    fn contains(&self, hash: u64) -> bool {
        let at = self.0.partition_point(|range| *range.end() < hash);
        self.0.get(at).is_some_and(|range| range.contains(&hash))
    }

    fn is_complete(&self) -> bool {
        self.0 == [ALL_HASHES]
    }
}

/// A mapping from key hashes to Merkle leaves, which are identified by initial partition and leaf index.
#[derive(Clone, Copy)]
struct LeafIndexer {
    depth: u8,
    leaf_bits: u8,
}

impl LeafIndexer {
    fn leaf_at(self, hash: u64) -> (PartitionId, u32) {
        (PartitionId::from_hash(KeyHash(hash), self.depth), leaf_of(hash << self.depth, self.leaf_bits))
    }
}

/// The set of partitions that have a stored metadata record, used to find the partition that contains a key
/// hash. During a split, they have different depths.
struct KnownPartitions {
    partitions: BTreeSet<PartitionId>,
    depths: BTreeSet<u8>,
}

impl KnownPartitions {
    fn from_buffer(buffer: &Buffer) -> Self {
        let partitions: BTreeSet<_> = buffer.partitions.keys().copied().collect();
        let depths = partitions.iter().map(|partition| partition.depth).collect();
        Self { partitions, depths }
    }

    fn find(&self, hash: u64) -> Option<PartitionId> {
        let mut at = self.depths.iter().map(|depth| PartitionId::from_hash(KeyHash(hash), *depth));
        at.find(|partition| self.partitions.contains(partition))
    }
}

/// Returns the first hash of a leaf in a partition's Merkle tree.
fn first_hash(partition: PartitionId, leaf: u32, leaf_bits: u8) -> u64 {
    partition.range().0
        | u64::from(leaf).checked_shl(64 - u32::from(leaf_bits)).unwrap_or(0) >> partition.depth
}

/// The Merkle sums and unreadable rows collected by scanning part of the engine.
#[derive(Default)]
struct ScanTotals {
    leaves: Leaves,
    hints: BTreeMap<(u64, u8), Leaf>,
    /// The rows to delete because they are corrupt or belong to no partition, each with the reason.
    unreadable: Vec<(RowKey, String)>,
    /// The operations that remove the layers that no object lists.
    orphaned_layers: Vec<EngineOp>,
}

impl ScanTotals {
    fn count(
        &mut self,
        indexer: LeafIndexer,
        known_partitions: &KnownPartitions,
        name: &RowKey,
        digest: Digest,
    ) {
        let sum = match name.namespace {
            Namespace::Hint(target) => self.hints.entry((target, (name.hash >> 60) as u8)).or_default(),
            Namespace::Index => return,
            Namespace::Data if known_partitions.find(name.hash).is_none() => {
                return self.unreadable.push((name.clone(), "the row belongs to no partition".to_owned()));
            }
            Namespace::Data => self.leaves.entry(indexer.leaf_at(name.hash)).or_default(),
        };
        sum.replace(None, Some(digest));
    }

    fn add(&mut self, other: Self) {
        for (leaf, sum) in other.leaves {
            self.leaves.entry(leaf).or_default().add(sum);
        }
        for (target, sum) in other.hints {
            self.hints.entry(target).or_default().add(sum);
        }
        self.unreadable.extend(other.unreadable);
        self.orphaned_layers.extend(other.orphaned_layers);
    }
}

/// A parallel scanner that reads and verifies the rows of objects.
struct Reader<'a> {
    engine: &'a dyn Engine,
    indexer: LeafIndexer,
    known_partitions: &'a KnownPartitions,
    pending: &'a BTreeMap<RowKey, BufferedRow>,
    /// If set, objects are read in full, including their chunks, and validated with this function.
    validate_object: Option<fn(Row) -> bool>,
}

impl Reader<'_> {
    /// Sums the stored and pending rows in `scope`, and takes the other leaves from `stored`.
    fn sum(&self, scope: &Scope, stored: &Leaves) -> Result<ScanTotals, EngineError> {
        let mut found = self.read_all(scope)?;
        for (name, row) in self.pending {
            // sled can apply a part of a checkpoint, whose keys are then still in the log. A repair has already searched them.
            if self.validate_object.is_none() && name.namespace != Namespace::Index {
                let key = name.engine_key();
                let end = gramme_engine::prefix_end(&key);
                found.orphaned_layers.extend(self.find_orphaned_layers(&key, end.as_deref())?);
            }
            if let BufferedRow::Data { digest, value, layers } = row
                && (name.namespace != Namespace::Data || scope.contains(name.hash))
            {
                // The log has verified the row, but not the layers that it keeps.
                let checked = match layers.is_empty() {
                    true => Ok(()),
                    false => self.validate(|| rows::complete(self.engine, name, value.clone(), layers)),
                };
                self.record(&mut found, name, checked.map(|()| *digest))?;
            }
        }
        for (&(partition, number), leaf) in stored {
            if !scope.contains(first_hash(partition, number, self.indexer.leaf_bits)) {
                found.leaves.insert((partition, number), *leaf);
            }
        }
        Ok(found)
    }

    /// Scans and verifies the object rows in `hashes`. Each spawned thread reads one part of the hash
    /// space, and the calling thread reads the hints and, during a repair of all rows, the index rows.
    fn read_all(&self, hashes: &Scope) -> Result<ScanTotals, EngineError> {
        const MAX_THREADS: usize = 8;
        let threads = std::thread::available_parallelism().map_or(1, NonZero::get).min(MAX_THREADS) as u64;
        let width = u64::MAX / threads;
        std::thread::scope(|scope| {
            let read = |at: u64| {
                let last = if at + 1 < threads { (at + 1) * width - 1 } else { u64::MAX };
                self.read_data(hashes, at * width, last)
            };
            let running: Vec<_> = (0..threads).map(|at| scope.spawn(move || read(at))).collect();
            let read_prefix = |prefix: &[u8]| self.read(prefix, gramme_engine::prefix_end(prefix).as_deref());
            let mut all = read_prefix(&rows::hint_prefix())?;
            if self.validate_object.is_some() && hashes.is_complete() {
                // A corrupt row would also fail the scan that deletes the rest of its index.
                all.add(read_prefix(&rows::namespace_prefix(Namespace::Index))?);
            }
            for thread in running {
                // Engine panics are already caught, so this panic is a bug in this crate.
                all.add(thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?);
            }
            Ok(all)
        })
    }

    /// Reads the data rows in `scope` whose hashes lie between `first` and `last`, inclusive.
    fn read_data(&self, scope: &Scope, first: u64, last: u64) -> Result<ScanTotals, EngineError> {
        let mut found = ScanTotals::default();
        let parts = scope.0.iter().map(|range| (first.max(*range.start()), last.min(*range.end())));
        for (first, last) in parts.filter(|(first, last)| first <= last) {
            let to = match last.checked_add(1) {
                Some(next) => Some(rows::hash_start_key(Namespace::Data, next)),
                None => gramme_engine::prefix_end(&rows::namespace_prefix(Namespace::Data)),
            };
            found.add(self.read(&rows::hash_start_key(Namespace::Data, first), to.as_deref())?);
        }
        Ok(found)
    }

    fn read(&self, from: &[u8], to: Option<&[u8]>) -> Result<ScanTotals, EngineError> {
        let mut found = ScanTotals::default();
        let mut failed = None;
        self.engine.range(from, to, &mut |key, header| {
            let read = RowKey::from_engine_key(key)
                .map_or(Ok(()), |name| self.read_row(&mut found, &name, key, &header));
            failed = read.err();
            failed.is_none()
        })?;
        if failed.is_none() && self.validate_object.is_some() {
            found.orphaned_layers = self.find_orphaned_layers(from, to)?;
        }
        failed.map_or(Ok(found), Err)
    }

    /// Returns the operations that remove the unlisted layers of the keys in a range. A repair leaves such layers if it loses
    /// a row, or the deletion of a layer. So does a checkpoint that is interrupted between a layer and its row.
    fn find_orphaned_layers(&self, from: &[u8], to: Option<&[u8]>) -> Result<Vec<EngineOp>, EngineError> {
        let mut ops = Vec::new();
        let mut failed = None;
        let to = rows::layer_prefix(to.unwrap_or(&[u8::MAX]));
        self.engine.range(&rows::layer_prefix(from), Some(&to), &mut |key, _| {
            let Some((name, id)) = rows::parse_layer_key(key) else { return true };
            let pending = RowKey::from_engine_key(name).and_then(|name| self.pending.get(&name));
            // The next checkpoint writes a buffered layer again, but would not remove it if it is dropped before then.
            let is_kept = pending
                .is_some_and(|row| row.layers().iter().any(|layer| layer.id == id && layer.bytes.is_none()));
            match rows::may_have_layer(self.engine, name, id) {
                Ok(false) if !is_kept => ops.push(EngineOp::Remove(key.to_vec())),
                listed => failed = listed.err(),
            }
            failed.is_none()
        })?;
        failed.map_or(Ok(ops), Err)
    }

    /// Verifies one stored object row and adds it to the verification scan's totals in `found`.
    ///
    /// # Errors
    ///
    /// Returns every engine error, because none of them proves that the row is invalid.
    fn read_row(
        &self,
        found: &mut ScanTotals,
        name: &RowKey,
        key: &[u8],
        header: &Bytes,
    ) -> Result<(), EngineError> {
        if self.pending.contains_key(name) {
            return Ok(());
        }
        let checked = rows::read_digest(key, header).and_then(|digest| {
            if name.namespace != Namespace::Index {
                self.validate(|| rows::get_data(self.engine, key, header))?;
            }
            Ok(digest)
        });
        self.record(found, name, checked)
    }

    /// Reads and validates a whole object, if this verification does so.
    fn validate(&self, read: impl FnOnce() -> Result<Row, ReadError>) -> Result<(), ReadError> {
        let Some(validate_object) = self.validate_object else { return Ok(()) };
        match read().map(validate_object) {
            Ok(false) => Err(ReadError::Corrupt("the object failed validation")),
            Ok(true) | Err(ReadError::NewerFormat) => Ok(()),
            Err(error) => Err(error),
        }
    }

    fn record(
        &self,
        found: &mut ScanTotals,
        name: &RowKey,
        checked: Result<Digest, ReadError>,
    ) -> Result<(), EngineError> {
        match checked {
            Ok(digest) => found.count(self.indexer, self.known_partitions, name, digest),
            Err(ReadError::Engine(error)) => return Err(error),
            Err(error) => found.unreadable.push((name.clone(), error.to_string())),
        }
        Ok(())
    }
}

/// Loads the stored Merkle leaves. Unreadable leaves are omitted, which later shows as a mismatch of totals.
fn load_leaves(engine: &dyn Engine, buffer: &Buffer) -> Result<Leaves, EngineError> {
    let mut leaves = Leaves::new();
    scan_prefix(engine, &rows::leaf_prefix(), &mut |key, checksummed| {
        let leaf = rows::verify_checksum(key, &checksummed).ok().as_ref().and_then(rows::decode_leaf);
        if let (Some((partition, Some(number))), Some(leaf)) = (rows::parse_partition_key(key), leaf) {
            leaves.insert((partition, number), leaf);
        }
    })?;
    for memtable in buffer.memtables() {
        leaves.extend(memtable.leaves.iter().map(|(leaf, sum)| (*leaf, *sum)));
    }
    Ok(leaves)
}

/// Sums the Merkle leaves of each known partition.
///
/// After a split, a leaf is still keyed by the original partition, but is counted for the half that contains
/// it.
fn partition_totals(buffer: &Buffer, leaves: &Leaves, leaf_bits: u8) -> BTreeMap<PartitionId, Leaf> {
    let mut totals: BTreeMap<PartitionId, Leaf> = BTreeMap::new();
    let known_partitions = KnownPartitions::from_buffer(buffer);
    for ((partition, number), leaf) in leaves {
        let first = first_hash(*partition, *number, leaf_bits);
        totals.entry(known_partitions.find(first).unwrap_or(*partition)).or_default().add(*leaf);
    }
    totals
}

fn compare_totals(buffer: &Buffer, leaves: &Leaves, leaf_bits: u8) -> BTreeMap<PartitionId, Corruption> {
    let found = partition_totals(buffer, leaves, leaf_bits);
    let all: BTreeSet<_> = found.keys().chain(buffer.partitions.keys()).copied().collect();
    let compare = |partition: PartitionId| {
        let found = found.get(&partition).copied().unwrap_or_default();
        let expected = buffer.partitions.get(&partition).map(|state| state.total).unwrap_or_default();
        let corruption = Corruption::DigestMismatch { found: found.count, expected: expected.count };
        (found != expected).then_some((partition, corruption))
    };
    all.into_iter().filter_map(compare).collect()
}
