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

use crate::batch::{Batch, Name, Row, Space};
use crate::buffer::Buffer;
use crate::engine::{Engine, EngineError, scan};
use crate::error::ReadError;
use crate::filter::Keys;
use crate::object_map::Pending;
use crate::options::Options;
use crate::rows;

/// Why a partition may lack data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Damage {
    /// The checksum of a stored row does not match, or a part of the row is missing.
    Row(String),
    /// The objects do not add up to the partition's total.
    Total { found: u64, expected: u64 },
    /// The partition's own record is missing or damaged.
    Record,
}

pub(crate) type Leaves = BTreeMap<(PartitionId, u32), Leaf>;

/// The result of the verification.
#[derive(Debug, Default)]
pub(crate) struct Proof {
    pub(crate) damaged: BTreeMap<PartitionId, Damage>,
    pub(crate) leaves: Leaves,
    /// The sum over the hinted objects for each target in each sixteenth of the hashes, if all rows were read.
    pub(crate) hints: Option<BTreeMap<(u64, u8), Leaf>>,
    /// Whether there were rows of no partition. They are removed.
    pub(crate) has_strays: bool,
}

/// Adds up the stored leaves, for an engine that proves its rows itself.
pub(crate) fn add_up(engine: &dyn Engine, buffer: &Buffer, leaf_bits: u8) -> Result<Proof, EngineError> {
    let leaves = load_leaves(engine, buffer)?;
    let damaged = compare_totals(buffer, &leaves, leaf_bits);
    Ok(Proof { damaged, leaves, ..Proof::default() })
}

/// Reads all rows, builds the filters, and corrects in the buffer what does not fit: leaves and totals become those of the
/// readable rows, and the others are removed. If `is_deep`, this also reads the chunks of large objects.
pub(crate) fn verify(
    engine: &dyn Engine,
    buffer: &mut Buffer,
    options: &Options,
    is_deep: bool,
) -> Result<Proof, EngineError> {
    let stored = load_leaves(engine, buffer)?;
    let leaf_bits = options.leaf_bits;
    let known = buffer.partitions.keys().chain(stored.keys().map(|(partition, _)| partition));
    // A split makes names longer.
    let depth = options.founding_depth.or_else(|| known.map(|partition| partition.depth).min());
    let names = Names { depth: depth.unwrap_or(0), leaf_bits };
    let recorded = Recorded::of(buffer);
    let mut pending: BTreeMap<Name, Pending> = BTreeMap::new();
    for half in buffer.halves() {
        pending.extend(half.objects.iter().map(|(name, row)| (name.clone(), row.clone())));
    }
    let is_whole = is_deep.then_some(options.is_whole);
    let reader = Reader { engine, names, recorded: &recorded, pending: &pending, is_whole };
    let mut found = reader.read_all()?;
    for (name, row) in &pending {
        if let Pending::Data { digest, .. } = row {
            found.count(names, &recorded, name, *digest);
        }
    }
    let mut known = Keys::for_keys(found.hashes.len() as u64 + pending.len() as u64);
    pending.keys().for_each(|name| known.add(name.filter_hash(), false));
    found.hashes.iter().for_each(|(hash, is_chunked)| known.add(*hash, *is_chunked));
    buffer.filters.complete(known);

    let mut damaged = compare_totals(buffer, &found.leaves, leaf_bits);
    let mut has_strays = false;
    for (name, why) in &found.unreadable {
        tracing::error!(key = ?name.key, why, "a stored row is damaged");
        match recorded.find(name.hash).filter(|_| name.space == Space::Data) {
            Some(partition) => drop(damaged.entry(partition).or_insert_with(|| Damage::Row(why.clone()))),
            None => has_strays |= name.space == Space::Data,
        }
    }
    let unreadable = found.unreadable.into_iter().map(|(name, _)| Row::Removed { name });
    let all: BTreeSet<_> = stored.keys().chain(found.leaves.keys()).copied().collect();
    let leaf = |(partition, number)| {
        let leaf = found.leaves.get(&(partition, number)).copied().unwrap_or_default();
        let is_wrong = stored.get(&(partition, number)).copied().unwrap_or_default() != leaf;
        is_wrong.then_some(Row::Leaf { partition, number, leaf })
    };
    let rows = unreadable.chain(all.into_iter().filter_map(leaf)).collect();
    buffer.apply(buffer.sequence, Batch { rows });
    let totals = totals_of(buffer, &found.leaves, leaf_bits);
    for partition in damaged.keys() {
        if let Some(state) = buffer.partitions.get_mut(partition) {
            state.total = totals.get(partition).copied().unwrap_or_default();
        }
    }
    Ok(Proof { damaged, leaves: found.leaves, hints: Some(found.hints), has_strays })
}

/// The names of all leaves: the partitions that were founded, and the leaves in each.
#[derive(Clone, Copy)]
struct Names {
    depth: u8,
    leaf_bits: u8,
}

impl Names {
    fn leaf_at(self, hash: u64) -> (PartitionId, u32) {
        (PartitionId::of(KeyHash(hash), self.depth), leaf_of(hash << self.depth, self.leaf_bits))
    }
}

/// The partitions that have a record. While some are split there are several depths.
struct Recorded {
    partitions: BTreeSet<PartitionId>,
    depths: BTreeSet<u8>,
}

impl Recorded {
    fn of(buffer: &Buffer) -> Self {
        let partitions: BTreeSet<_> = buffer.partitions.keys().copied().collect();
        let depths = partitions.iter().map(|partition| partition.depth).collect();
        Self { partitions, depths }
    }

    fn find(&self, hash: u64) -> Option<PartitionId> {
        let mut at = self.depths.iter().map(|depth| PartitionId::of(KeyHash(hash), *depth));
        at.find(|partition| self.partitions.contains(partition))
    }
}

/// The first hash of a leaf in a tree that covers all hashes.
fn first_of(leaf: u32, leaf_bits: u8) -> u64 {
    u64::from(leaf).checked_shl(64 - u32::from(leaf_bits)).unwrap_or(0)
}

/// What was found in a part of the engine.
#[derive(Default)]
struct Found {
    leaves: Leaves,
    hints: BTreeMap<(u64, u8), Leaf>,
    /// The objects' hashes for the filters, and whether they are stored in chunks.
    hashes: Vec<(u64, bool)>,
    /// Rows to remove, and why: they are damaged, or belong to no partition.
    unreadable: Vec<(Name, String)>,
}

impl Found {
    fn count(&mut self, names: Names, recorded: &Recorded, name: &Name, digest: Digest) {
        let sum = match name.space {
            Space::Hint(target) => self.hints.entry((target, (name.hash >> 60) as u8)).or_default(),
            Space::Data if recorded.find(name.hash).is_none() => {
                return self.unreadable.push((name.clone(), "it is of no partition".to_owned()));
            }
            Space::Data => self.leaves.entry(names.leaf_at(name.hash)).or_default(),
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
    names: Names,
    recorded: &'a Recorded,
    pending: &'a BTreeMap<Name, Pending>,
    /// Reads objects with their chunks, and checks them by this.
    is_whole: Option<fn(&Bytes) -> bool>,
}

impl Reader<'_> {
    /// Each thread reads a part of the hash space, and this one the hints.
    fn read_all(&self) -> Result<Found, EngineError> {
        const MOST: usize = 8;
        let threads = std::thread::available_parallelism().map_or(1, NonZero::get).min(MOST) as u64;
        let width = u64::MAX / threads + 1;
        std::thread::scope(|scope| {
            let read = |at: u64| {
                let from = rows::place_key(Space::Data, at.wrapping_mul(width));
                let to = match at + 1 < threads {
                    true => Some(rows::place_key(Space::Data, (at + 1).wrapping_mul(width))),
                    false => crate::engine::end_of(&rows::space_prefix(Space::Data)),
                };
                self.read(&from, to.as_deref())
            };
            let running: Vec<_> = (0..threads).map(|at| scope.spawn(move || read(at))).collect();
            let mut all =
                self.read(&rows::hint_prefix(), crate::engine::end_of(&rows::hint_prefix()).as_deref())?;
            for thread in running {
                // Engines catch their own panics, so this panic is a bug of ours.
                all.add(thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?);
            }
            Ok(all)
        })
    }

    fn read(&self, from: &[u8], to: Option<&[u8]>) -> Result<Found, EngineError> {
        let (mut found, mut failed) = (Found::default(), None);
        self.engine.range(from, to, &mut |key, head| {
            let read = Name::of_key(key).map_or(Ok(()), |name| self.read_row(&mut found, name, key, &head));
            failed = read.err();
            failed.is_none()
        })?;
        failed.map_or(Ok(found), Err)
    }

    /// # Errors
    /// One that says nothing about the row, as if there were too many open files.
    fn read_row(&self, found: &mut Found, name: Name, key: &[u8], head: &Bytes) -> Result<(), EngineError> {
        let read = rows::read_head(key, head);
        found.hashes.push((name.filter_hash(), read.as_ref().is_ok_and(|(_, is_chunked)| *is_chunked)));
        if self.pending.contains_key(&name) {
            return Ok(());
        }
        let checked = read.and_then(|(digest, _)| match self.is_whole {
            Some(is_whole) if !is_whole(&rows::get_data(self.engine, key, head)?.1) => {
                Err(ReadError::Damaged("its object is damaged"))
            }
            _ => Ok(digest),
        });
        match checked {
            Ok(digest) => found.count(self.names, self.recorded, &name, digest),
            Err(ReadError::Engine(error)) if !error.is_damage => return Err(error),
            Err(error) => found.unreadable.push((name, error.to_string())),
        }
        Ok(())
    }
}

/// The stored leaves. One that cannot be read is missing, and then the sums show it.
fn load_leaves(engine: &dyn Engine, buffer: &Buffer) -> Result<Leaves, EngineError> {
    let mut leaves = Leaves::new();
    scan(engine, &rows::leaf_prefix(), &mut |key, sealed| {
        let leaf = rows::unseal(key, &sealed).ok().as_ref().and_then(rows::decode_leaf);
        if let (Some((partition, Some(number))), Some(leaf)) = (rows::split_partition_key(key), leaf) {
            leaves.insert((partition, number), leaf);
        }
    })?;
    for half in buffer.halves() {
        leaves.extend(half.leaves.iter().map(|(leaf, sum)| (*leaf, *sum)));
    }
    Ok(leaves)
}

/// What the leaves of each recorded partition add up to. After a split, a leaf still has the name of the old partition, but
/// belongs to one of its halves.
fn totals_of(buffer: &Buffer, leaves: &Leaves, leaf_bits: u8) -> BTreeMap<PartitionId, Leaf> {
    let mut totals: BTreeMap<PartitionId, Leaf> = BTreeMap::new();
    let recorded = Recorded::of(buffer);
    for ((partition, number), leaf) in leaves {
        let first = partition.range().0 | first_of(*number, leaf_bits) >> partition.depth;
        totals.entry(recorded.find(first).unwrap_or(*partition)).or_default().add(*leaf);
    }
    totals
}

fn compare_totals(buffer: &Buffer, leaves: &Leaves, leaf_bits: u8) -> BTreeMap<PartitionId, Damage> {
    let found = totals_of(buffer, leaves, leaf_bits);
    let all: BTreeSet<_> = found.keys().chain(buffer.partitions.keys()).copied().collect();
    let compare = |partition: PartitionId| {
        let found = found.get(&partition).copied().unwrap_or_default();
        let expected = buffer.partitions.get(&partition).map(|state| state.total).unwrap_or_default();
        let damage = Damage::Total { found: found.count, expected: expected.count };
        (found != expected).then_some((partition, damage))
    };
    all.into_iter().filter_map(compare).collect()
}
