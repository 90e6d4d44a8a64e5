//! Reads what a directory contains: its engine, its log, and whether they fit each other.
//!
//! If the store is in doubt, all of it is read, what is damaged is left out, and what is missing is noted. Otherwise damage is
//! an error, and the caller notes the doubt (`verdict.rs`).

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use gramme_log::raw::{self as log, LogWriter};
use gramme_ring::PartitionId;

use crate::batch::{Batch, Row};
use crate::buffer::Buffer;
use crate::defrag;
use crate::directory::{Directory, Identity};
use crate::engine::{Engine, EngineError, EngineKind, EngineOp, scan};
use crate::error::OpenError;
use crate::manifest::Manifest;
use crate::options::Options;
use crate::rows;
use crate::salvage::{open_engine, salvage};
use crate::corruption_marker::Verdict;
use crate::verify::{Damage, Proof, add_up, verify};

pub(crate) struct Found {
    pub(crate) identity: Identity,
    /// The engine and its number.
    pub(crate) engine: (u64, Arc<dyn Engine>),
    pub(crate) buffer: Buffer,
    pub(crate) log: LogWriter,
    pub(crate) proof: Proof,
    /// The node's own records. Empty if they are lost.
    pub(crate) meta: BTreeMap<Bytes, Bytes>,
    pub(crate) is_lost: bool,
}

impl Found {
    pub(crate) fn read(directory: &Directory, options: &Options) -> Result<Self, OpenError> {
        let identity = directory.read_identity()?;
        let mut verdict = directory.verdict().filter(|_| identity.engine != EngineKind::Memory);
        let mut manifest = Manifest::read(&directory.manifest())?;
        let engine = open(directory, options, &identity, &mut manifest, &mut verdict)?;
        let mut buffer = Buffer::default();
        let damaged = load_partitions(engine.as_ref(), &manifest, &mut buffer)?;
        buffer.sequence = manifest.sequence;
        let (log, rewritten) = replay(directory, options, &manifest, &mut buffer, &mut verdict)?;
        let mut proof = match engine.proves_itself() && verdict.is_none() {
            true => add_up(engine.as_ref(), &buffer, options.leaf_bits)?,
            false => verify(engine.as_ref(), &mut buffer, options, verdict.is_some())?,
        };
        for partition in damaged.difference(&rewritten) {
            proof.damaged.entry(*partition).or_insert(Damage::Record);
        }
        let meta = load_meta(engine.as_ref(), &buffer)?;
        let (engine, is_lost) = ((manifest.engine, engine), meta.is_none());
        let found = Self { identity, engine, buffer, log, proof, meta: meta.unwrap_or_default(), is_lost };
        match verdict {
            None => found.check(directory.path()),
            Some(verdict) => found.judge(directory, verdict),
        }
    }

    /// Refuses any damage.
    fn check(self, path: &Path) -> Result<Self, OpenError> {
        if self.proof.has_strays {
            return Err(OpenError::damaged(path, "it has rows of no partition"));
        }
        if let Some((partition, damage)) = self.proof.damaged.first_key_value() {
            return Err(OpenError::damaged(path, format!("partition {partition}: {damage:?}")));
        }
        if self.is_lost {
            return Err(OpenError::damaged(path, "one of the node's own records is damaged"));
        }
        Ok(self)
    }

    /// Adds what is missing to the verdict, and stores that before anything is mended.
    fn judge(mut self, directory: &Directory, mut verdict: Verdict) -> Result<Self, OpenError> {
        let path = directory.path();
        // Some may have been split since they were noted.
        let overlaps = |id: &&PartitionId| {
            let (first, last) = id.range();
            verdict.partitions.iter().any(|noted| noted.range().0 <= last && first <= noted.range().1)
        };
        for partition in self.buffer.partitions.keys().filter(overlaps) {
            self.proof.damaged.entry(*partition).or_insert(Damage::Record);
        }
        verdict.partitions.extend(self.proof.damaged.keys());
        verdict.is_lost |= self.is_lost;
        directory.judge(&verdict).map_err(OpenError::io(path))?;
        self.is_lost = verdict.is_lost;
        if self.is_lost {
            self.forget_meta()?;
        }
        self.proof.damaged.keys().for_each(|partition| self.buffer.rewrite(*partition));
        Ok(self)
    }

    /// Removes the node's own records. Some of them would tell of a state that never was.
    fn forget_meta(&mut self) -> Result<(), EngineError> {
        let engine = self.engine.1.as_ref();
        let mut rows = Vec::new();
        scan(engine, &rows::meta_prefix(), &mut |key, _| rows.push(EngineOp::Remove(key.to_vec())))?;
        engine.apply(rows)?;
        self.buffer.forget_meta();
        self.meta.clear();
        Ok(())
    }
}

/// Opens the engine that the manifest names, or replaces it if it is damaged.
fn open(
    directory: &Directory,
    options: &Options,
    identity: &Identity,
    manifest: &mut Manifest,
    verdict: &mut Option<Verdict>,
) -> Result<Arc<dyn Engine>, OpenError> {
    let path = directory.path();
    let unknown = || OpenError::Mismatch {
        path: path.to_owned(),
        found: "an engine that this build does not have".to_owned(),
        wanted: "one of its own".to_owned(),
    };
    let kind = defrag::kind_of(manifest.engine, identity.engine).ok_or_else(unknown)?;
    check_options(path, kind, identity.leaf_bits, options)?;
    if manifest.store != identity.id {
        return Err(OpenError::damaged(directory.manifest(), "it belongs to another store"));
    }
    if directory.is_nearly_full(options.min_free_bytes) {
        // Opening the engine may need some space.
        directory.release_reserve();
    }
    let engine = match verdict {
        Some(verdict) => salvage(directory, manifest, kind, options.has_copies, verdict)?,
        None => open_engine(directory, manifest, kind)?,
    };
    // Delete these only after the check above, so that nothing is deleted from a directory that was assembled by hand.
    directory.remove_other_engines(manifest.engine);
    Ok(engine)
}

/// Adds what the log has to the buffer. Returns the partitions whose whole record was among that.
fn replay(
    directory: &Directory,
    options: &Options,
    manifest: &Manifest,
    buffer: &mut Buffer,
    verdict: &mut Option<Verdict>,
) -> Result<(LogWriter, BTreeSet<PartitionId>), OpenError> {
    let path = directory.log();
    let mut rewritten = BTreeSet::new();
    let replay = |frame: log::Frame| {
        let batch = Batch::decode(&frame.batch)
            .map_err(|_| gramme_log::OpenError::damaged(directory.log(), "a batch is not well formed"))?;
        rewritten.extend(batch.rows.iter().filter_map(whole_record));
        buffer.apply(frame.sequence, batch);
        Ok(())
    };
    let recovered = log::recover(&path, manifest.store, manifest.first_segment, manifest.sequence, replay);
    let writer = match (recovered.map_err(OpenError::from), verdict) {
        (Err(error), Some(verdict)) if error.is_damage() => {
            tracing::error!(%error, "the end of the commit log is lost");
            if !options.has_copies {
                directory.keep_copy(&path).map_err(OpenError::io(&path))?;
            }
            verdict.is_lost = true;
            directory.judge(verdict).map_err(OpenError::io(directory.path()))?;
            log::continue_after_damage(&path, manifest.store, buffer.sequence)?
        }
        (recovered, _) => recovered?.writer,
    };
    Ok((writer, rewritten))
}

/// A store can change its engine, but not to or from memory, where the log contains all data.
fn check_options(path: &Path, kind: EngineKind, leaf_bits: u8, options: &Options) -> Result<(), OpenError> {
    let wanted = options.engine.unwrap_or(kind);
    let is_memory = |kind| kind == EngineKind::Memory;
    if leaf_bits == options.leaf_bits && is_memory(kind) == is_memory(wanted) {
        return Ok(());
    }
    let describe = |engine: &str, bits| format!("engine {engine}, 2^{bits} leaves a partition");
    Err(OpenError::Mismatch {
        path: path.to_owned(),
        found: describe(kind.name(), leaf_bits),
        wanted: describe(wanted.name(), options.leaf_bits),
    })
}

/// Loads the partitions' records from the engine, with the totals from the manifest. If the engine is newer than the
/// manifest, the log contains the difference. Returns the partitions whose record is missing or damaged.
fn load_partitions(
    engine: &dyn Engine,
    manifest: &Manifest,
    buffer: &mut Buffer,
) -> Result<BTreeSet<PartitionId>, EngineError> {
    let mut unreadable: BTreeSet<PartitionId> = manifest.totals.keys().copied().collect();
    scan(engine, &rows::partition_prefix(), &mut |name, sealed| {
        let state = rows::unseal(name, &sealed).ok().and_then(rows::decode_partition);
        let Some((partition, None)) = rows::split_partition_key(name) else { return };
        match state {
            Some(state) => {
                unreadable.remove(&partition);
                buffer.partitions.insert(partition, state);
            }
            None => {
                unreadable.insert(partition);
            }
        }
    })?;
    for (partition, total) in &manifest.totals {
        buffer.partitions.entry(*partition).or_default().total = *total;
    }
    Ok(unreadable)
}

/// The partition whose record this row replaces or removes.
fn whole_record(row: &Row) -> Option<PartitionId> {
    match row {
        Row::Partition { partition, .. } | Row::Split { partition } => Some(*partition),
        _ => None,
    }
}

/// The node's own records. `None` if one of them is damaged.
fn load_meta(engine: &dyn Engine, buffer: &Buffer) -> Result<Option<BTreeMap<Bytes, Bytes>>, EngineError> {
    let prefix = rows::meta_prefix();
    let mut meta = BTreeMap::new();
    let mut is_damaged = false;
    scan(engine, &prefix, &mut |name, sealed| match rows::unseal(name, &sealed) {
        Ok(value) => drop(meta.insert(Bytes::copy_from_slice(&name[1..]), value)),
        Err(_) => is_damaged = true,
    })?;
    for half in buffer.halves() {
        meta.extend(half.meta.iter().map(|(name, value)| (name.clone(), value.clone())));
    }
    Ok(Some(meta).filter(|_| !is_damaged))
}
