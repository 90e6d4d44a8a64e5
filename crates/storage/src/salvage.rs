//! Repairs a corrupt engine, and discards as little of it as the damage allows.
//!
//! An engine returns an error every time it reaches a corrupt block. The rows in that block can be neither read nor
//! deleted, and compactions fail too. fjall's corrupt tables are therefore replaced with copies of their intact blocks.
//! sled has one file, so all of its readable rows are copied to a new engine. If the engine's structure is lost, the new
//! engine is empty.
//!
//! A corruption marker is only a suspicion, so an engine that turns out to be intact is kept. Every repair first writes
//! the copy, then records the losses in the marker and quarantines the originals, and then switches in one atomic step.

use std::path::PathBuf;
use std::sync::Arc;

use gramme_engine::{Engine, EngineError, EngineKind, EngineOp, EngineSizes, Fault, disk_bytes};
use gramme_ring::PartitionId;

use crate::corruption_marker::CorruptionMarker;
use crate::defrag::{Defrag, next_engine_number};
use crate::directory::Directory;
use crate::error::OpenError;
use crate::manifest::Manifest;
use crate::rows;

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
        #[cfg(feature = "fjall")]
        if self.kind == EngineKind::Fjall {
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

    #[cfg(feature = "fjall")]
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
                self.record_loss(marker, &lost.first, lost.last.as_deref());
                hashes.extend(rows::hashes_between(&lost.first, lost.last.as_deref()));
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
        let number = next_engine_number(self.manifest.engine, None);
        // An unfinished copy must not fill the disk.
        let remove_copy =
            |_: &EngineError| drop(gramme_log::raw::remove_directory(&self.directory.engine(number)));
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
        let mut defrag = Defrag::start(self.directory, number, self.kind, 0, self.sizes)?;
        while let Some(old) = old.filter(|_| !defrag.is_copied()) {
            if unless_corrupt(defrag.copy_batch(old)?.map_or(Ok(()), Err))?.is_none() {
                let [first, last] = defrag.skip_unreadable(old)?;
                self.record_loss(marker, &first, Some(&last));
            }
        }
        let name = rows::checkpoint_key();
        let checkpoint_row = rows::append_checksum(&name, &self.manifest.sequence.to_le_bytes());
        defrag.engine.apply(vec![EngineOp::Put(name, checkpoint_row)])?;
        defrag.engine.sync()?;
        Ok(defrag.engine)
    }

    /// Records that the rows from `first` to `last` may be missing or out of date.
    ///
    /// The verification finds most affected objects by itself, but no rows without versions, index rows or records.
    fn record_loss(&self, marker: &mut CorruptionMarker, first: &[u8], last: Option<&[u8]>) {
        // Whether the range includes a key whose prefix lies between `from` and `to`.
        let overlaps = |from: &[u8], to: &[u8]| {
            last.is_none_or(|last| from <= last) && first[..first.len().min(to.len())] <= *to
        };
        marker.lost_rows = true;
        marker.lost_metadata |= overlaps(&rows::meta_prefix(), &rows::meta_prefix());
        let is_affected = |partition: &&PartitionId| {
            let (from, to) = partition.range();
            let record = rows::partition_key(**partition);
            let [from, to] = [from, to].map(|hash| rows::hash_start_key(crate::Namespace::Data, hash));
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
        // An interrupted repair or defragmentation may have left its copy.
        self.directory.remove_other_engines(self.manifest.engine);
        if self.directory.is_nearly_full(bytes) {
            return Err(OpenError::NoSpaceToRepair { path: self.directory.path().to_owned(), bytes });
        }
        Ok(())
    }

    fn open_unchecked(&self) -> Result<Arc<dyn Engine>, EngineError> {
        let path = self.path();
        let name = self.kind.name();
        // The memory engine's directory is empty, so it may be omitted when a store is copied.
        if self.kind != EngineKind::Memory
            && !path.try_exists().map_err(|error| EngineError::io(name, "open", &error))?
        {
            return Err(EngineError::corruption(name, "open", "the engine directory is missing"));
        }
        self.kind.check_files(&path)?;
        self.kind.open(&path, self.sizes)
    }

    fn path(&self) -> PathBuf {
        self.directory.engine(self.manifest.engine)
    }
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
