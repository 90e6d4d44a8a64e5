//! Startup recovery: opens the engine, replays the log, and checks that they are consistent.
//!
//! If that finds corruption, or a corruption marker exists, the affected rows are read, corrupt rows are dropped, and the
//! losses are recorded in the marker (`corruption_marker.rs`). An I/O error never starts or extends a repair.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use gramme_engine::{Engine, EngineError, EngineKind, EngineOp, Fault, scan_prefix};
use gramme_log::raw::{self as log, LogWriter};
use gramme_ring::PartitionId;

use crate::batch::{BatchOp, WriteBatch};
use crate::buffer::Buffer;
use crate::corruption_marker::CorruptionMarker;
use crate::directory::{Directory, Identity};
use crate::error::OpenError;
use crate::manifest::Manifest;
use crate::options::Options;
use crate::rows;
use crate::salvage::EngineFiles;
use crate::shared::{OpenEngine, RepairCondition};
use crate::verify::{ALL_HASHES, Corruption, VerifyReport, sum_leaves, verify};

/// The time after which a repair that has failed is tried again. Each attempt restarts the node.
pub const REPAIR_BACKOFF: Duration = Duration::from_secs(600);

pub(crate) struct RecoveredStore {
    pub(crate) identity: Identity,
    pub(crate) engine: OpenEngine,
    pub(crate) buffer: Buffer,
    pub(crate) log: LogWriter,
    pub(crate) verification: VerifyReport,
    /// The node metadata records. After a loss, only those that tolerate it.
    pub(crate) meta: BTreeMap<Bytes, Bytes>,
    pub(crate) lost_metadata: bool,
    pub(crate) repair: Repair,
}

/// What opening the store did about corruption.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Repair {
    NotNeeded,
    /// The suspect rows were verified, and the marker lists the losses, if there are any.
    Done {
        has_losses: bool,
    },
    /// The store runs with its damage, as it did before.
    Postponed(RepairCondition),
}

impl RecoveredStore {
    /// Reads the store, and repairs it if that is needed and possible.
    pub(crate) fn open(directory: &Directory, options: &Options) -> Result<Self, OpenError> {
        let path = directory.path();
        directory.check_is_on_one_file_system()?;
        directory.draw_on_reserve_if_full();
        directory.reconcile_copies().map_err(OpenError::io(path))?;
        let identity = directory.read_identity(options.supported_version)?;
        // Files are deleted on the word of the manifest, and the last run may have ended before that was durable.
        log::sync_directory(path).map_err(OpenError::io(path))?;
        let read = |marker| Self::read(directory, options, identity, marker);
        let read_marker = || directory.read_corruption_marker().map_err(OpenError::io(path));
        // The memory engine's data is only in the log, so it cannot be salvaged.
        if identity.engine == EngineKind::Memory {
            return read(None);
        }
        let Some(marker) = read_marker()? else {
            return read(None).or_else(|error| {
                if error.fault() != Fault::Corrupt {
                    return Err(error);
                }
                tracing::error!(%error, "the store is corrupt; verifying all rows");
                let needs_rebuild = matches!(error, OpenError::Engine(_));
                read(Some(CorruptionMarker { needs_rebuild, ..CorruptionMarker::new(&error.to_string()) }))
            });
        };
        let suspect_tables = directory.take_suspect_tables();
        let has_suspects = !suspect_tables.is_empty();
        let repaired = match read(Some(CorruptionMarker { suspect_tables, ..marker })) {
            // Another table is corrupt too.
            Err(error) if has_suspects && error.fault() == Fault::Corrupt => read(read_marker()?),
            repaired => repaired,
        };
        repaired.or_else(|error| {
            let condition = match (&error, error.fault()) {
                (OpenError::NoSpaceToRepair { bytes, .. }, _) => RepairCondition::FreeBytes(*bytes),
                (_, Fault::NoSpace | Fault::Device) => {
                    RepairCondition::NotBefore(Instant::now() + REPAIR_BACKOFF)
                }
                (_, Fault::Corrupt | Fault::Other) => return Err(error),
            };
            if read_marker()?.is_some_and(|marker| marker.has_losses()) {
                return Err(error);
            }
            tracing::error!(%error, "repair postponed; reads of the damaged rows fail");
            read(None)
                .map(|recovered| Self { repair: Repair::Postponed(condition), ..recovered })
                .or(Err(error))
        })
    }

    /// Reads the store. With a `marker`, repairs it. Without one, corruption is an error.
    fn read(
        directory: &Directory,
        options: &Options,
        identity: Identity,
        mut marker: Option<CorruptionMarker>,
    ) -> Result<Self, OpenError> {
        let mut manifest = Manifest::read(&directory.manifest())?;
        let engine = open(directory, options, &identity, &mut manifest, &mut marker)?;
        let mut buffer = Buffer::default();
        let corrupt = load_partitions(engine.as_ref(), &manifest, &mut buffer)?;
        buffer.sequence = manifest.sequence;
        let (log, rewritten) = replay(directory, &manifest, &mut buffer, &mut marker)?;
        // Lost metadata may mean that batches are missing, which can affect any key.
        let located = marker.as_ref().filter(|marker| !marker.lost_metadata);
        let suspect =
            located.and_then(|marker| marker.lost_hashes.clone()).unwrap_or_else(|| vec![ALL_HASHES]);
        let mut verification = match engine.verifies_checksums() && marker.is_none() {
            true => sum_leaves(engine.as_ref(), &buffer, options.leaf_bits)?,
            false => verify(engine.as_ref(), &mut buffer, options, marker.is_some(), &suspect)?,
        };
        for partition in corrupt.difference(&rewritten) {
            verification.corrupt_partitions.entry(*partition).or_insert(Corruption::Record);
        }
        let mut meta = BTreeMap::new();
        let lost_metadata = !load_meta(engine.as_ref(), &buffer, &mut meta)?;
        let engine = OpenEngine { number: manifest.engine, rows: engine };
        let repair = Repair::NotNeeded;
        let recovered = Self { identity, engine, buffer, log, verification, meta, lost_metadata, repair };
        match marker {
            None => recovered.reject_corruption(directory.path()),
            Some(marker) => recovered.record_corruption(directory, options, marker),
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
        options: &Options,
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
        marker.lost_rows |= self.verification.has_deleted_rows;
        directory.write_corruption_marker(&marker).map_err(OpenError::io(path))?;
        self.lost_metadata = marker.lost_metadata;
        self.repair = Repair::Done { has_losses: marker.has_losses() };
        if self.lost_metadata {
            self.retain_meta(options.tolerates_loss)?;
        }
        for partition in self.verification.corrupt_partitions.keys() {
            self.buffer.mark_dirty(*partition);
        }
        Ok(self)
    }

    /// Deletes the node metadata records that are corrupt or that `keep` rejects. An incomplete set of them could describe
    /// a state that never existed.
    fn retain_meta(&mut self, keep: fn(&[u8]) -> bool) -> Result<(), EngineError> {
        self.buffer.retain_meta(keep);
        self.meta.retain(|name, _| keep(name));
        let engine = self.engine.rows.as_ref();
        let mut rows = Vec::new();
        scan_prefix(engine, &rows::meta_prefix(), &mut |key, _| {
            rows.extend((!self.meta.contains_key(&key[1..])).then(|| EngineOp::Remove(key.to_vec())));
        })?;
        engine.apply(rows)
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
    let kind = identity.engine;
    check_options(path, kind, identity.leaf_bits, options)?;
    if manifest.store_id != identity.id {
        return Err(OpenError::corrupt(directory.manifest(), "the manifest belongs to another store"));
    }
    let mut files = EngineFiles { directory, manifest, kind, sizes: options.engine_sizes() };
    let engine = match marker {
        Some(marker) => files.salvage(marker)?,
        None => files.open()?,
    };
    // Delete these only after the check above, so that nothing is deleted from a directory that was assembled by hand.
    directory.remove_other_engines(manifest.engine);
    Ok(engine)
}

/// Replays the commit log into the in-memory object buffer during recovery. Returns the log writer and the
/// partitions whose record the log replaced or removed.
fn replay(
    directory: &Directory,
    manifest: &Manifest,
    buffer: &mut Buffer,
    marker: &mut Option<CorruptionMarker>,
) -> Result<(LogWriter, BTreeSet<PartitionId>), OpenError> {
    let path = directory.log();
    let mut rewritten = BTreeSet::new();
    let mut apply = |buffer: &mut Buffer, sequence, batch: WriteBatch| {
        rewritten.extend(batch.ops.iter().filter_map(replaced_partition_record));
        buffer.apply(sequence, batch)
    };
    let invalid = |_| gramme_log::OpenError::corrupt(&path, "a batch is malformed");
    let Manifest { store_id, replay_from, sequence, .. } = *manifest;
    let recovered = log::recover(&path, store_id, replay_from, sequence, |frame| {
        let batch = WriteBatch::decode(&frame.batch).map_err(invalid)?;
        let is_complete = apply(buffer, frame.sequence, batch);
        is_complete
            .then_some(())
            .ok_or_else(|| gramme_log::OpenError::corrupt(&path, "an edit lacks its base"))
    });
    let writer = match (recovered, marker) {
        // A directory that is missing as a whole may have been moved by mistake.
        (Err(error @ gramme_log::OpenError::Corrupt { .. }), Some(marker)) if path.is_dir() => {
            tracing::error!(%error, "the commit log is corrupt; replaying its intact batches");
            // A later batch can record that a partition has the versions of a lost one.
            marker.lose_everything();
            let prepared =
                directory.quarantine([path.clone()]).and_then(|()| directory.write_corruption_marker(marker));
            prepared.map_err(OpenError::io(directory.path()))?;
            log::salvage(&path, store_id, replay_from, buffer.sequence, |frame| {
                if let Ok(batch) = WriteBatch::decode(&frame.batch) {
                    apply(buffer, frame.sequence, batch);
                }
                buffer.sequence = frame.sequence;
            })?
        }
        (recovered_log, _) => recovered_log?.writer,
    };
    Ok((writer, rewritten))
}

/// Checks that `options` are compatible with the store.
fn check_options(path: &Path, kind: EngineKind, leaf_bits: u8, options: &Options) -> Result<(), OpenError> {
    if let Some(expected) = options.engine.filter(|expected| *expected != kind) {
        return Err(OpenError::OtherEngine {
            path: path.to_owned(),
            found: kind.name(),
            expected: expected.name(),
        });
    }
    if leaf_bits != options.leaf_bits {
        return Err(OpenError::OtherLeafBits {
            path: path.to_owned(),
            found: leaf_bits,
            expected: options.leaf_bits,
        });
    }
    Ok(())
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

/// Adds the intact node metadata records to `meta`. Returns `false` if any record is corrupt.
fn load_meta(
    engine: &dyn Engine,
    buffer: &Buffer,
    meta: &mut BTreeMap<Bytes, Bytes>,
) -> Result<bool, EngineError> {
    let prefix = rows::meta_prefix();
    let mut is_corrupt = false;
    scan_prefix(engine, &prefix, &mut |name, checksummed| match rows::verify_checksum(name, &checksummed) {
        Ok(value) => drop(meta.insert(Bytes::copy_from_slice(&name[1..]), value)),
        Err(_) => is_corrupt = true,
    })?;
    for memtable in buffer.memtables() {
        meta.extend(memtable.meta.iter().map(|(name, value)| (name.clone(), value.clone())));
    }
    Ok(!is_corrupt)
}
