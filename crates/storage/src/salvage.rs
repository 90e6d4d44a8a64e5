//! Repairs a corrupt engine, and discards as little of it as the damage allows.
//!
//! An engine returns an error every time it reaches a corrupt block. The rows in that block can be neither read nor
//! deleted, and compactions fail too. The LSM engine's corrupt tables are therefore replaced with copies of their intact blocks.
//! sled has one file, so all of its readable rows are copied to a new engine. If the engine's structure is lost, the new
//! engine is empty.
//!
//! A corruption marker is only a suspicion, so an engine that turns out to be intact is kept. Every repair first writes
//! the copy, then records the losses in the marker and quarantines the originals, and then switches in one atomic step.

use std::path::PathBuf;
use std::sync::Arc;

use gramme_engine::{Engine, EngineError, EngineKind, EngineOp, EngineSizes, Fault, disk_bytes};
use gramme_log::raw::{create_private_dir, remove_directory, sync_directory};
use gramme_ring::PartitionId;

use crate::corruption_marker::CorruptionMarker;
use crate::directory::Directory;
use crate::error::OpenError;
use crate::manifest::Manifest;
use crate::rows;

/// The size of the rows that are copied to a new engine at once.
const COPY_BYTES: usize = 4 << 20;

/// The files of the engine that the manifest refers to.
pub(crate) struct EngineFiles<'a> {
    pub(crate) directory: &'a Directory,
    pub(crate) manifest: &'a mut Manifest,
    pub(crate) kind: EngineKind,
    pub(crate) sizes: EngineSizes,
}

impl EngineFiles<'_> {
    /// Opens the engine, and checks that it contains the last checkpoint.
    pub(crate) fn open(&self) -> Result<Arc<dyn Engine>, EngineError> {
        let engine = self.open_unchecked()?;
        match has_checkpoint(engine.as_ref(), self.manifest)? {
            true => Ok(engine),
            false => Err(EngineError::corruption(engine.name(), "open", "the last checkpoint is missing")),
        }
    }

    /// Repairs the engine if it is corrupt, opens it, and records any losses in `marker`.
    pub(crate) fn salvage(&mut self, marker: &mut CorruptionMarker) -> Result<Arc<dyn Engine>, OpenError> {
        #[cfg(feature = "lsm")]
        if self.kind == EngineKind::Lsm {
            return self.repair_tables(marker);
        }
        let Some(old) = unless_corrupt(self.open_unchecked())? else { return self.replace(None, marker) };
        let has_checkpoint = unless_corrupt(has_checkpoint(old.as_ref(), self.manifest))? == Some(true);
        let is_readable = unless_corrupt(old.range(&[], None, &mut |_, _| true))?.is_some();
        if has_checkpoint && is_readable && !marker.needs_rebuild {
            return Ok(old);
        }
        self.check_space(disk_bytes(&self.path()).map_err(OpenError::io(self.path()))?)?;
        // The engine has rolled back to an earlier state, and may do so again.
        marker.lost_metadata |= !has_checkpoint;
        self.replace(Some(old), marker)
    }

    #[cfg(feature = "lsm")]
    fn repair_tables(&mut self, marker: &mut CorruptionMarker) -> Result<Arc<dyn Engine>, OpenError> {
        let Some(mut repair) =
            unless_corrupt(gramme_engine::TableRepair::find(&self.path(), &marker.suspect_tables))?
        else {
            return self.replace(None, marker);
        };
        let files: Vec<PathBuf> = repair.files().collect();
        if !files.is_empty() {
            self.check_space(files.iter().filter_map(|file| Some(file.metadata().ok()?.len())).sum())?;
            tracing::error!(?files, "replacing corrupt tables with copies of their intact blocks");
            let had_losses = marker.has_losses();
            let gaps = repair.copy_intact_rows()?;
            let mut hashes = Vec::new();
            for lost in &gaps {
                self.record_loss(marker, &lost.first, &lost.last);
                hashes.extend(rows::hashes_between(&lost.first, &lost.last));
            }
            // The keys of earlier losses are unknown, and so is the damage of a table whose blocks all seem intact.
            marker.lost_hashes = (!had_losses && !gaps.is_empty()).then_some(hashes);
            self.prepare_switch(marker, files)?;
            repair.commit()?;
        }
        let engine = self.open_unchecked()?;
        marker.lost_metadata |= !has_checkpoint(engine.as_ref(), self.manifest)?;
        Ok(engine)
    }

    /// Replaces the engine with a copy of the readable rows of `old`, or with an empty one.
    fn replace(
        &mut self,
        old: Option<Arc<dyn Engine>>,
        marker: &mut CorruptionMarker,
    ) -> Result<Arc<dyn Engine>, OpenError> {
        if old.is_none() {
            tracing::error!("cannot open the storage engine; replacing it with an empty engine");
            // Before the first checkpoint, the log has everything.
            marker.lost_metadata |= self.manifest.sequence > 0;
        }
        let number = self.manifest.engine + 1;
        // An unfinished copy must not fill the disk.
        let remove_copy = |_: &EngineError| drop(remove_directory(&self.directory.engine(number)));
        let copy = self.copy_readable_rows(number, old.as_deref(), marker).inspect_err(remove_copy)?;
        drop(old);
        marker.needs_rebuild = false;
        self.prepare_switch(marker, vec![self.path()])?;
        self.manifest.engine = number;
        self.manifest.write(&self.directory.manifest()).map_err(OpenError::io(self.directory.manifest()))?;
        Ok(copy)
    }

    fn copy_readable_rows(
        &self,
        number: u64,
        old: Option<&dyn Engine>,
        marker: &mut CorruptionMarker,
    ) -> Result<Arc<dyn Engine>, EngineError> {
        let path = self.directory.engine(number);
        // The manifest must never refer to a directory that a power loss could remove.
        remove_directory(&path)
            .and_then(|()| create_private_dir(&path))
            .and_then(|()| sync_directory(self.directory.path()))
            .map_err(|error| EngineError::io(self.kind.name(), "create a directory", &error))?;
        let copy = self.kind.create(&path, self.sizes)?;
        let mut next = Some(Vec::new());
        while let Some(old) = old
            && let Some(first) = next
        {
            let mut ops = Vec::new();
            let mut bytes = 0;
            let read = old.range(&first, None, &mut |key, value| {
                bytes += key.len() + value.len();
                ops.push(EngineOp::Put(key.to_vec(), value.to_vec()));
                bytes < COPY_BYTES
            });
            let unread = ops.last().map_or(first, |last| [last.key(), &[0]].concat());
            copy.apply(ops)?;
            if unless_corrupt(read)?.is_some() {
                next = (bytes >= COPY_BYTES).then_some(unread);
            } else {
                next = next_readable_key(old, &unread)?;
                self.record_loss(marker, &unread, next.as_deref().unwrap_or(&[u8::MAX]));
            }
        }
        let name = rows::checkpoint_key();
        let checkpoint_row = rows::append_checksum(&name, &self.manifest.sequence.to_le_bytes());
        copy.apply(vec![EngineOp::Put(name, checkpoint_row)])?;
        copy.sync()?;
        Ok(copy)
    }

    /// Records that the rows from `first` to `last` may be missing or out of date.
    ///
    /// The verification finds most affected objects by itself, but no rows without versions, index rows or records.
    fn record_loss(&self, marker: &mut CorruptionMarker, first: &[u8], last: &[u8]) {
        // Whether the range includes a key whose prefix lies between `from` and `to`.
        let overlaps = |from: &[u8], to: &[u8]| from <= last && first[..first.len().min(to.len())] <= *to;
        marker.lost_rows = true;
        marker.lost_metadata |= overlaps(&rows::meta_prefix(), &rows::meta_prefix());
        let is_affected = |partition: &&PartitionId| {
            let (from, to) = partition.range();
            let record = rows::partition_key(**partition);
            let [from, to] = [from, to].map(|hash| rows::hash_start_key(crate::raw::Namespace::Data, hash));
            overlaps(&from, &to) || overlaps(&record, &record)
        };
        marker.partitions.extend(self.manifest.totals.keys().filter(is_affected));
    }

    fn prepare_switch(&self, marker: &CorruptionMarker, originals: Vec<PathBuf>) -> Result<(), OpenError> {
        let prepared = self
            .directory
            .quarantine(originals)
            .and_then(|()| self.directory.write_corruption_marker(marker));
        prepared.map_err(OpenError::io(self.directory.path()))
    }

    fn check_space(&self, copied_bytes: u64) -> Result<(), OpenError> {
        let bytes = space_for_copy(copied_bytes);
        // An interrupted repair may have left its copy.
        self.directory.remove_other_engines(self.manifest.engine);
        if self.directory.is_nearly_full(bytes) {
            return Err(OpenError::NoSpaceToRepair { path: self.directory.path().to_owned(), bytes });
        }
        Ok(())
    }

    fn open_unchecked(&self) -> Result<Arc<dyn Engine>, EngineError> {
        self.kind.open(&self.path(), self.sizes)
    }

    fn path(&self) -> PathBuf {
        self.directory.engine(self.manifest.engine)
    }
}

/// Searches for the key after the corrupt rows at `first`. Returns `None` if they reach the end.
fn next_readable_key(from: &dyn Engine, first: &[u8]) -> Result<Option<Vec<u8>>, EngineError> {
    let reads_at = |key: &[u8]| match from.range(key, None, &mut |_, _| false) {
        Err(error) if error.fault != Fault::Corrupt => Err(error),
        result => Ok(result.is_ok()),
    };
    // Keys with the same hash differ only near the end. Find a key prefix that covers the corrupt range.
    let mut shared = first;
    while let Some(end) = gramme_engine::prefix_end(shared)
        && !reads_at(&end)?
    {
        shared = &shared[..end.len() - 1];
    }
    // Sixteen more bytes are enough to distinguish two keys.
    let start = first[shared.len()..]
        .iter()
        .chain(&[0; 16])
        .take(16)
        .fold(0, |number, byte| number << 8 | u128::from(*byte));
    let key_at = |distance: u128| {
        let bytes = start.saturating_add(distance).to_be_bytes();
        let end = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
        [shared, &bytes[..end]].concat()
    };
    let reads = |distance| reads_at(&key_at(distance));
    let mut bad = 0;
    let mut good = 1;
    while good < u128::MAX - start && !reads(good)? {
        bad = good;
        good = good.saturating_mul(2);
    }
    while good - bad > 1 {
        let middle = bad + (good - bad) / 2;
        if reads(middle)? { good = middle } else { bad = middle }
    }
    Ok(if good < u128::MAX - start { Some(key_at(good)) } else { gramme_engine::prefix_end(shared) })
}

/// Returns the free space that a repair needs to copy files of `bytes` bytes, and to record its losses.
pub(crate) const fn space_for_copy(bytes: u64) -> u64 {
    bytes + bytes / 16 + (1 << 20)
}

fn unless_corrupt<T>(result: Result<T, EngineError>) -> Result<Option<T>, EngineError> {
    match result {
        Err(error) if error.fault == Fault::Corrupt => {
            tracing::error!(%error, "the storage engine is corrupt");
            Ok(None)
        }
        result => result.map(Some),
    }
}

/// Returns `true` if the storage engine has not lost the last checkpoint, by comparing its stored checkpoint
/// sequence number with the manifest's.
///
/// Leaves and totals verify the objects, but partition and metadata records carry no version. They could be
/// stale if a corrupt engine rolled back to an earlier state.
fn has_checkpoint(engine: &dyn Engine, manifest: &Manifest) -> Result<bool, EngineError> {
    if !engine.is_persistent() || manifest.sequence == 0 {
        return Ok(true);
    }
    let name = rows::checkpoint_key();
    let checksummed = engine.get(&name)?;
    let checkpoint_row = checksummed.and_then(|checksummed| rows::verify_checksum(&name, &checksummed).ok());
    let checkpoint_row = checkpoint_row
        .and_then(|checkpoint_row| checkpoint_row.first_chunk().map(|bytes| u64::from_le_bytes(*bytes)));
    Ok(checkpoint_row >= Some(manifest.sequence))
}
