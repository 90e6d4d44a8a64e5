//! Verifies at a start that the store still has all acknowledged data, as far as this disk can show.
//!
//! The digests of a partition's objects must add up to the total that the manifest, or a later batch in the log, has recorded.
//! If the engine has lost or damaged a row, they do not. An engine that proves itself is not read for that at every start: then
//! only the leaves are added up, and the rows when something was found damaged.
//!
//! All processors read heads in parallel, each for a part of the hash space. Objects in chunks are read only after damage was
//! found; otherwise they are checked when they are used.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZero;

use bytes::Bytes;
use gramme_merkle::{Digest, Leaf, leaf_of};
use gramme_ring::{KeyHash, PartitionId};

use crate::batch::{BatchOp, Namespace, RowKey, WriteBatch};
use crate::buffer::Buffer;
use crate::engine::{Engine, EngineError, scan_prefix};
use crate::error::ReadError;
use crate::filter::KeyFilters;
use crate::object_map::BufferedRow;
use crate::options::Options;
use crate::rows;

/// Why a partition may lack data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Corruption {
    /// The checksum of a stored row does not match, or a part of the row is missing.
    RowChecksum(String),
    /// The objects do not add up to the partition's total.
    DigestMismatch { found: u64, expected: u64 },
    /// The partition's own record is missing or damaged.
    Record,
}

pub(crate) type Leaves = BTreeMap<(PartitionId, u32), Leaf>;

/// The result of the verification.
#[derive(Debug, Default)]
pub(crate) struct VerifyReport {
    pub(crate) corrupt_partitions: BTreeMap<PartitionId, Corruption>,
    pub(crate) leaves: Leaves,
    /// The sum over the hinted objects for each target in each sixteenth of the hashes, if all rows were read.
    pub(crate) hints: Option<BTreeMap<(u64, u8), Leaf>>,
    /// Whether there were rows of no partition. They are removed.
    pub(crate) has_orphan_rows: bool,
}

/// Adds up the stored leaves, for an engine that proves its rows itself.
pub(crate) fn sum_leaves(
    engine: &dyn Engine,
    buffer: &Buffer,
    leaf_bits: u8,
) -> Result<VerifyReport, EngineError> {
    let leaves = load_leaves(engine, buffer)?;
    let corrupt_partitions = compare_totals(buffer, &leaves, leaf_bits);
    Ok(VerifyReport { corrupt_partitions, leaves, ..VerifyReport::default() })
}

/// Reads all rows, builds the filters, and corrects in the buffer what does not fit: leaves and totals become those of the
/// readable rows, and the others are removed. If `is_deep`, this also reads the chunks of large objects.
pub(crate) fn verify(
    engine: &dyn Engine,
    buffer: &mut Buffer,
    options: &Options,
    is_deep: bool,
) -> Result<VerifyReport, EngineError> {
    let stored = load_leaves(engine, buffer)?;
    let leaf_bits = options.leaf_bits;
    let known = buffer.partitions.keys().chain(stored.keys().map(|(partition, _)| partition));
    // A split makes names longer.
    let depth = options.initial_depth.or_else(|| known.map(|partition| partition.depth).min());
    let indexer = LeafIndexer { depth: depth.unwrap_or(0), leaf_bits };
    let known_partitions = KnownPartitions::from_buffer(buffer);
    let mut pending: BTreeMap<RowKey, BufferedRow> = BTreeMap::new();
    for memtable in buffer.memtables() {
        pending.extend(memtable.objects.iter().map(|(name, row)| (name.clone(), row.clone())));
    }
    let validate_object = is_deep.then_some(options.validate_object);
    let reader =
        Reader { engine, indexer, known_partitions: &known_partitions, pending: &pending, validate_object };
    let mut found = reader.read_all()?;
    for (name, row) in &pending {
        if let BufferedRow::Data { digest, .. } = row {
            found.count(indexer, &known_partitions, name, *digest);
        }
    }
    let mut known = KeyFilters::with_capacity(found.hashes.len() as u64 + pending.len() as u64);
    pending.keys().for_each(|name| known.add(name.filter_hash(), false));
    found.hashes.iter().for_each(|(hash, is_chunked)| known.add(*hash, *is_chunked));
    buffer.filters.finish_rebuild(known);

    let mut corrupt_partitions = compare_totals(buffer, &found.leaves, leaf_bits);
    let mut has_orphan_rows = false;
    for (name, reason) in &found.unreadable {
        tracing::error!(key = ?name.key, reason, "a stored row is damaged");
        match known_partitions.find(name.hash).filter(|_| name.namespace == Namespace::Data) {
            Some(partition) => drop(
                corrupt_partitions
                    .entry(partition)
                    .or_insert_with(|| Corruption::RowChecksum(reason.clone())),
            ),
            None => has_orphan_rows |= name.namespace == Namespace::Data,
        }
    }
    let unreadable = found.unreadable.into_iter().map(|(name, _)| BatchOp::DeleteObject { name });
    let all: BTreeSet<_> = stored.keys().chain(found.leaves.keys()).copied().collect();
    let leaf = |(partition, number)| {
        let leaf = found.leaves.get(&(partition, number)).copied().unwrap_or_default();
        let is_wrong = stored.get(&(partition, number)).copied().unwrap_or_default() != leaf;
        is_wrong.then_some(BatchOp::Leaf { partition, number, leaf })
    };
    let ops = unreadable.chain(all.into_iter().filter_map(leaf)).collect();
    buffer.apply(buffer.sequence, WriteBatch { ops });
    let totals = partition_totals(buffer, &found.leaves, leaf_bits);
    for partition in corrupt_partitions.keys() {
        if let Some(state) = buffer.partitions.get_mut(partition) {
            state.total = totals.get(partition).copied().unwrap_or_default();
        }
    }
    Ok(VerifyReport { corrupt_partitions, leaves: found.leaves, hints: Some(found.hints), has_orphan_rows })
}

/// The names of all leaves: the partitions that were founded, and the leaves in each.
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

/// The partitions that have a record. While some are split there are several depths.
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

/// The first hash of a leaf in a tree that covers all hashes.
fn first_hash(leaf: u32, leaf_bits: u8) -> u64 {
    u64::from(leaf).checked_shl(64 - u32::from(leaf_bits)).unwrap_or(0)
}

/// What was found in a part of the engine.
#[derive(Default)]
struct ScanTotals {
    leaves: Leaves,
    hints: BTreeMap<(u64, u8), Leaf>,
    /// The objects' hashes for the filters, and whether they are stored in chunks.
    hashes: Vec<(u64, bool)>,
    /// Rows to remove, and why: they are damaged, or belong to no partition.
    unreadable: Vec<(RowKey, String)>,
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
            Namespace::Data if known_partitions.find(name.hash).is_none() => {
                return self.unreadable.push((name.clone(), "it is of no partition".to_owned()));
            }
            Namespace::Data => self.leaves.entry(indexer.leaf_at(name.hash)).or_default(),
        };
        sum.replace(None, Some(digest));
    }

    fn add(&mut self, other: Self) {
        other.leaves.into_iter().for_each(|(leaf, sum)| self.leaves.entry(leaf).or_default().add(sum));
        other.hints.into_iter().for_each(|(target, sum)| self.hints.entry(target).or_default().add(sum));
        self.hashes.extend(other.hashes);
        self.unreadable.extend(other.unreadable);
    }
}

/// Reads the rows of all objects.
struct Reader<'a> {
    engine: &'a dyn Engine,
    indexer: LeafIndexer,
    known_partitions: &'a KnownPartitions,
    pending: &'a BTreeMap<RowKey, BufferedRow>,
    /// Reads objects with their chunks, and checks them by this.
    validate_object: Option<fn(&Bytes) -> bool>,
}

impl Reader<'_> {
    /// Each thread reads a part of the hash space, and this one the hints.
    fn read_all(&self) -> Result<ScanTotals, EngineError> {
        const MAX_THREADS: usize = 8;
        let threads = std::thread::available_parallelism().map_or(1, NonZero::get).min(MAX_THREADS) as u64;
        let width = u64::MAX / threads + 1;
        std::thread::scope(|scope| {
            let read = |at: u64| {
                let from = rows::hash_start_key(Namespace::Data, at.wrapping_mul(width));
                let to = match at + 1 < threads {
                    true => Some(rows::hash_start_key(Namespace::Data, (at + 1).wrapping_mul(width))),
                    false => crate::engine::prefix_end(&rows::namespace_prefix(Namespace::Data)),
                };
                self.read(&from, to.as_deref())
            };
            let running: Vec<_> = (0..threads).map(|at| scope.spawn(move || read(at))).collect();
            let mut all =
                self.read(&rows::hint_prefix(), crate::engine::prefix_end(&rows::hint_prefix()).as_deref())?;
            for thread in running {
                // Engines catch their own panics, so this panic is a bug of ours.
                all.add(thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?);
            }
            Ok(all)
        })
    }

    fn read(&self, from: &[u8], to: Option<&[u8]>) -> Result<ScanTotals, EngineError> {
        let (mut found, mut failed) = (ScanTotals::default(), None);
        self.engine.range(from, to, &mut |key, header| {
            let read = RowKey::from_engine_key(key)
                .map_or(Ok(()), |name| self.read_row(&mut found, name, key, &header));
            failed = read.err();
            failed.is_none()
        })?;
        failed.map_or(Ok(found), Err)
    }

    /// # Errors
    /// One that says nothing about the row, as if there were too many open files.
    fn read_row(
        &self,
        found: &mut ScanTotals,
        name: RowKey,
        key: &[u8],
        header: &Bytes,
    ) -> Result<(), EngineError> {
        let read = rows::read_header(key, header);
        found.hashes.push((name.filter_hash(), read.as_ref().is_ok_and(|(_, is_chunked)| *is_chunked)));
        if self.pending.contains_key(&name) {
            return Ok(());
        }
        let checked = read.and_then(|(digest, _)| match self.validate_object {
            Some(validate_object) if !validate_object(&rows::get_data(self.engine, key, header)?.1) => {
                Err(ReadError::Corrupt("its object is damaged"))
            }
            _ => Ok(digest),
        });
        match checked {
            Ok(digest) => found.count(self.indexer, self.known_partitions, &name, digest),
            Err(ReadError::Engine(error)) if !error.is_corruption => return Err(error),
            Err(error) => found.unreadable.push((name, error.to_string())),
        }
        Ok(())
    }
}

/// The stored leaves. One that cannot be read is missing, and then the sums show it.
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

/// What the leaves of each recorded partition add up to. After a split, a leaf still has the name of the old partition, but
/// belongs to one of its halves.
fn partition_totals(buffer: &Buffer, leaves: &Leaves, leaf_bits: u8) -> BTreeMap<PartitionId, Leaf> {
    let mut totals: BTreeMap<PartitionId, Leaf> = BTreeMap::new();
    let known_partitions = KnownPartitions::from_buffer(buffer);
    for ((partition, number), leaf) in leaves {
        let first = partition.range().0 | first_hash(*number, leaf_bits) >> partition.depth;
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
