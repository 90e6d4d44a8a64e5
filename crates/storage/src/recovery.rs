//! Startup recovery: opens the engine, replays the log, and checks that they are consistent.
//!
//! If a corruption marker exists, the whole store is read, corrupt rows are dropped, and the losses are
//! recorded in the marker. Otherwise corruption is an error, and the caller writes the marker
//! (`corruption_marker.rs`).

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use gramme_base::NewerFormatError;
use gramme_engine::{Engine, EngineError, EngineKind, EngineOp, scan_prefix};
use gramme_log::raw::{self as log, LogWriter};
use gramme_ring::PartitionId;

use crate::batch::{BatchOp, WriteBatch};
use crate::buffer::Buffer;
use crate::corruption_marker::CorruptionMarker;
use crate::defrag;
use crate::directory::{Directory, Identity};
use crate::error::OpenError;
use crate::manifest::Manifest;
use crate::options::Options;
use crate::rows;
use crate::salvage::{open_engine, salvage};
use crate::verify::{Corruption, VerifyReport, sum_leaves, verify};

pub(crate) struct RecoveredStore {
    pub(crate) identity: Identity,
    /// The recovered store's storage engine instance and the number of its directory.
    pub(crate) engine: (u64, Arc<dyn Engine>),
    pub(crate) buffer: Buffer,
    pub(crate) log: LogWriter,
    pub(crate) verification: VerifyReport,
    /// The node metadata records. Empty if they were lost.
    pub(crate) meta: BTreeMap<Bytes, Bytes>,
    pub(crate) lost_metadata: bool,
}

impl RecoveredStore {
    pub(crate) fn read(directory: &Directory, options: &Options) -> Result<Self, OpenError> {
        let identity = directory.read_identity(options.supported_version)?;
        let mut marker = directory.read_corruption_marker().filter(|_| identity.engine != EngineKind::Memory);
        let mut manifest = Manifest::read(&directory.manifest())?;
        let engine = open(directory, options, &identity, &mut manifest, &mut marker)?;
        let mut buffer = Buffer::default();
        let corrupt = load_partitions(engine.as_ref(), &manifest, &mut buffer)?;
        buffer.sequence = manifest.sequence;
        let (log, rewritten) = replay(directory, options, &manifest, &mut buffer, &mut marker)?;
        let mut verification = match engine.verifies_checksums() && marker.is_none() {
            true => sum_leaves(engine.as_ref(), &buffer, options.leaf_bits)?,
            false => verify(engine.as_ref(), &mut buffer, options, marker.is_some())?,
        };
        for partition in corrupt.difference(&rewritten) {
            verification.corrupt_partitions.entry(*partition).or_insert(Corruption::Record);
        }
        let meta = load_meta(engine.as_ref(), &buffer)?;
        let (engine, lost_metadata) = ((manifest.engine, engine), meta.is_none());
        let recovered = Self {
            identity,
            engine,
            buffer,
            log,
            verification,
            meta: meta.unwrap_or_default(),
            lost_metadata,
        };
        match marker {
            None => recovered.reject_corruption(directory.path()),
            Some(marker) => recovered.record_corruption(directory, marker),
        }
    }

    /// Returns an error if recovery found any corruption.
    fn reject_corruption(self, path: &Path) -> Result<Self, OpenError> {
        if self.verification.has_orphan_rows {
            return Err(OpenError::corrupt(path, "the store has rows that belong to no partition"));
        }
        if let Some((partition, corruption)) = self.verification.corrupt_partitions.first_key_value() {
            return Err(OpenError::corrupt(path, format!("partition {partition}: {corruption:?}")));
        }
        if self.lost_metadata {
            return Err(OpenError::corrupt(path, "a node metadata record is corrupt"));
        }
        Ok(self)
    }

    /// Adds the data losses found at startup to the store's corruption marker file, and persists that file
    /// before any repair.
    fn record_corruption(
        mut self,
        directory: &Directory,
        mut marker: CorruptionMarker,
    ) -> Result<Self, OpenError> {
        let path = directory.path();
        // Partitions may have been split since they were added to the marker.
        let overlaps = |id: &&PartitionId| {
            let (first, last) = id.range();
            marker.partitions.iter().any(|marked| marked.range().0 <= last && first <= marked.range().1)
        };
        for partition in self.buffer.partitions.keys().filter(overlaps) {
            self.verification.corrupt_partitions.entry(*partition).or_insert(Corruption::Record);
        }
        marker.partitions.extend(self.verification.corrupt_partitions.keys());
        marker.lost_metadata |= self.lost_metadata;
        directory.write_corruption_marker(&marker).map_err(OpenError::io(path))?;
        self.lost_metadata = marker.lost_metadata;
        if self.lost_metadata {
            self.clear_meta()?;
        }
        self.verification.corrupt_partitions.keys().for_each(|partition| self.buffer.mark_dirty(*partition));
        Ok(self)
    }

    /// Deletes all node metadata records. An incomplete set could describe a state that never existed.
    fn clear_meta(&mut self) -> Result<(), EngineError> {
        let engine = self.engine.1.as_ref();
        let mut rows = Vec::new();
        scan_prefix(engine, &rows::meta_prefix(), &mut |key, _| rows.push(EngineOp::Remove(key.to_vec())))?;
        engine.apply(rows)?;
        self.buffer.clear_meta();
        self.meta.clear();
        Ok(())
    }
}

/// Opens the engine that the manifest refers to, or replaces the engine if it is corrupt.
fn open(
    directory: &Directory,
    options: &Options,
    identity: &Identity,
    manifest: &mut Manifest,
    marker: &mut Option<CorruptionMarker>,
) -> Result<Arc<dyn Engine>, OpenError> {
    let path = directory.path();
    let unknown = || NewerFormatError::new(directory.engine(manifest.engine).display());
    let kind = defrag::engine_kind(manifest.engine, identity.engine).ok_or_else(unknown)?;
    check_options(path, kind, identity.leaf_bits, options)?;
    if manifest.store_id != identity.id {
        return Err(OpenError::corrupt(directory.manifest(), "the manifest belongs to another store"));
    }
    if directory.is_nearly_full(options.min_free_bytes) {
        // Opening the engine may need some space.
        directory.release_reserve();
    }
    let engine = match marker {
        Some(marker) => salvage(directory, manifest, kind, options.is_replicated, marker)?,
        None => open_engine(directory, manifest, kind)?,
    };
    // Delete these only after the check above, so that nothing is deleted from a directory that was assembled by hand.
    directory.remove_other_engines(manifest.engine);
    Ok(engine)
}

/// Replays the commit log into the in-memory object buffer during recovery. Returns the log writer and the
/// partitions whose record the log replaced or removed.
fn replay(
    directory: &Directory,
    options: &Options,
    manifest: &Manifest,
    buffer: &mut Buffer,
    marker: &mut Option<CorruptionMarker>,
) -> Result<(LogWriter, BTreeSet<PartitionId>), OpenError> {
    let path = directory.log();
    let mut rewritten = BTreeSet::new();
    let replay = |frame: log::Frame| {
        let batch = WriteBatch::decode(&frame.batch, buffer).map_err(|_| {
            gramme_log::OpenError::corrupt(directory.log(), "a batch is malformed or refers to a missing row")
        })?;
        rewritten.extend(batch.ops.iter().filter_map(replaced_partition_record));
        buffer.apply(frame.sequence, batch);
        Ok(())
    };
    let recovered_log =
        log::recover(&path, manifest.store_id, manifest.first_segment, manifest.sequence, replay);
    let writer = match (recovered_log.map_err(OpenError::from), marker) {
        (Err(error), Some(marker)) if error.is_corruption() => {
            tracing::error!(%error, "the commit log is corrupt; its tail is lost");
            if !options.is_replicated {
                directory.quarantine_log(&path).map_err(OpenError::io(&path))?;
            }
            marker.lost_metadata = true;
            directory.write_corruption_marker(marker).map_err(OpenError::io(directory.path()))?;
            log::resume_after_corruption(&path, manifest.store_id, buffer.sequence)?
        }
        (recovered_log, _) => recovered_log?.writer,
    };
    Ok((writer, rewritten))
}

/// Checks that `options` are compatible with the store.
///
/// `leaf_bits` must match. The engine may change, but not to or from the memory engine, whose data is only in
/// the log.
fn check_options(path: &Path, kind: EngineKind, leaf_bits: u8, options: &Options) -> Result<(), OpenError> {
    let expected = options.engine.unwrap_or(kind);
    let is_memory = |kind| kind == EngineKind::Memory;
    if leaf_bits == options.leaf_bits && is_memory(kind) == is_memory(expected) {
        return Ok(());
    }
    let describe = |engine: &str, bits| format!("engine {engine} and 2^{bits} leaves per partition");
    Err(OpenError::Mismatch {
        path: path.to_owned(),
        found: describe(kind.name(), leaf_bits),
        expected: describe(expected.name(), options.leaf_bits),
    })
}

/// Loads the partition records from the engine and their totals from the manifest. Returns the partitions
/// whose record is missing or corrupt.
///
/// If the engine is newer than the manifest, the log contains the difference.
fn load_partitions(
    engine: &dyn Engine,
    manifest: &Manifest,
    buffer: &mut Buffer,
) -> Result<BTreeSet<PartitionId>, EngineError> {
    let mut unreadable: BTreeSet<PartitionId> = manifest.totals.keys().copied().collect();
    scan_prefix(engine, &rows::partition_prefix(), &mut |name, checksummed| {
        let state = rows::verify_checksum(name, &checksummed).ok().and_then(rows::decode_partition);
        let Some((partition, None)) = rows::parse_partition_key(name) else { return };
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

/// Returns the partition whose stored metadata record the batch operation `op` replaces or removes, if any.
fn replaced_partition_record(op: &BatchOp) -> Option<PartitionId> {
    match op {
        BatchOp::Partition { partition, .. } | BatchOp::Split { partition } => Some(*partition),
        _ => None,
    }
}

/// Loads the node metadata records. Returns `None` if any record is corrupt.
fn load_meta(engine: &dyn Engine, buffer: &Buffer) -> Result<Option<BTreeMap<Bytes, Bytes>>, EngineError> {
    let prefix = rows::meta_prefix();
    let mut meta = BTreeMap::new();
    let mut is_corrupt = false;
    scan_prefix(engine, &prefix, &mut |name, checksummed| match rows::verify_checksum(name, &checksummed) {
        Ok(value) => drop(meta.insert(Bytes::copy_from_slice(&name[1..]), value)),
        Err(_) => is_corrupt = true,
    })?;
    for memtable in buffer.memtables() {
        meta.extend(memtable.meta.iter().map(|(name, value)| (name.clone(), value.clone())));
    }
    Ok(Some(meta).filter(|_| !is_corrupt))
}
