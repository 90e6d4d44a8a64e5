//! Salvages a corrupt engine by copying all readable rows to a new engine.
//!
//! An engine returns an error every time it reaches a corrupt block, and stops reading there. The rows in
//! that block can be neither read nor deleted, and the engine's compactions may fail too. Copying the
//! remaining rows to a new engine solves all of these problems. If the engine cannot be opened at all, the
//! new engine is empty and the old files are quarantined.
//!
//! A corruption marker does not prove corruption: a full disk also makes engines fail until they are
//! reopened. An engine that can be read from end to end is therefore kept.

use std::sync::Arc;

use gramme_engine::{Engine, EngineError, EngineKind, EngineOp, prefix_end};

use crate::corruption_marker::CorruptionMarker;
use crate::defrag::{Defrag, next_engine_number};
use crate::directory::Directory;
use crate::error::OpenError;
use crate::manifest::Manifest;
use crate::rows;

/// Opens a possibly corrupt storage engine, replacing it with a copy of its readable rows if necessary, and
/// records any data losses in `marker`.
///
/// `is_replicated` indicates whether other nodes also have the data. If not, the corrupt engine is
/// quarantined instead of deleted.
pub(crate) fn salvage(
    directory: &Directory,
    manifest: &mut Manifest,
    kind: EngineKind,
    is_replicated: bool,
    marker: &mut CorruptionMarker,
) -> Result<Arc<dyn Engine>, OpenError> {
    let path = directory.engine(manifest.engine);
    let old = match open_unchecked(directory, manifest, kind) {
        Ok(old) => Some(old),
        Err(error) if error.is_corruption => {
            let quarantined = directory.quarantine(&path).map_err(OpenError::io(&path))?;
            tracing::error!(%error, quarantined = %quarantined.display(), "cannot open the storage engine; replacing it with an empty engine");
            None
        }
        Err(error) => return Err(error.into()),
    };
    if let Some(old) = &old {
        let checkpoint_row = check_checkpoint_row(old.as_ref(), manifest);
        match old.range(&[], None, &mut |_, _| true) {
            Err(error) if !error.is_corruption => return Err(error.into()),
            Ok(()) if checkpoint_row.is_ok() && !marker.needs_rebuild => return Ok(Arc::clone(old)),
            _ => tracing::warn!(path = %path.display(), "copying all readable rows to a new engine"),
        }
        if let Err(error) = checkpoint_row {
            if !error.is_corruption {
                return Err(error.into());
            }
            // The engine has rolled back to an earlier state, and may do so again.
            marker.lost_metadata = true;
        }
    }
    let number = next_engine_number(manifest.engine, None);
    let copied = copy_readable_rows(directory, manifest, (number, kind), old.as_deref(), marker);
    if copied.is_err() {
        // An unfinished copy must not fill the disk.
        let _ = gramme_log::raw::remove_directory(&directory.engine(number));
    }
    let copied = copied?;
    marker.needs_rebuild = false;
    directory.write_corruption_marker(marker).map_err(OpenError::io(directory.path()))?;
    drop(old);
    if !is_replicated {
        // No other node has the missing data, and an engine that the manifest does not refer to would be
        // deleted.
        directory.quarantine(&path).map_err(OpenError::io(&path))?;
    }
    manifest.engine = number;
    manifest.write(&directory.manifest()).map_err(OpenError::io(directory.manifest()))?;
    Ok(copied)
}

/// Copies the readable rows of `old` to a new engine. If `old` is `None`, the new engine is empty.
fn copy_readable_rows(
    directory: &Directory,
    manifest: &Manifest,
    (number, kind): (u64, EngineKind),
    old: Option<&dyn Engine>,
    marker: &mut CorruptionMarker,
) -> Result<Arc<dyn Engine>, EngineError> {
    let mut defrag = Defrag::start(directory, number, kind, 0)?;
    marker.lost_metadata |= old.is_none();
    while let Some(old) = old.filter(|_| !defrag.is_copied()) {
        let Some(error) = defrag.copy_batch(old)? else { continue };
        if !error.is_corruption {
            return Err(error);
        }
        let [from, to] = defrag.skip_unreadable(old)?;
        tracing::error!(%error, "skipping unreadable rows");
        let meta = rows::meta_prefix().to_vec();
        marker.lost_metadata |= to > meta && prefix_end(&meta).is_none_or(|end| from < end);
        // Mark the partitions explicitly, because the totals do not reveal the loss of rows without versions.
        let (first, last) = (rows::data_hash(&from, 0), rows::data_hash(&to, u64::MAX));
        let overlaps = |id: &&gramme_ring::PartitionId| id.range().0 <= last && first <= id.range().1;
        if from < rows::leaf_prefix().to_vec() {
            marker.partitions.extend(manifest.totals.keys().filter(overlaps));
        }
    }
    let name = rows::checkpoint_key();
    let checkpoint_row = rows::append_checksum(&name, &manifest.sequence.to_le_bytes());
    defrag.engine.apply(vec![EngineOp::Put(name, checkpoint_row)])?;
    defrag.engine.sync()?;
    Ok(defrag.engine)
}

/// Opens the engine that the manifest refers to, and checks that it contains the last checkpoint.
pub(crate) fn open_engine(
    directory: &Directory,
    manifest: &Manifest,
    kind: EngineKind,
) -> Result<Arc<dyn Engine>, EngineError> {
    let engine = open_unchecked(directory, manifest, kind)?;
    check_checkpoint_row(engine.as_ref(), manifest)?;
    Ok(engine)
}

fn open_unchecked(
    directory: &Directory,
    manifest: &Manifest,
    kind: EngineKind,
) -> Result<Arc<dyn Engine>, EngineError> {
    let path = directory.engine(manifest.engine);
    // The memory engine's directory is empty, so it may be omitted when a store is copied.
    if !path.is_dir() && kind != EngineKind::Memory {
        return Err(EngineError::corruption(kind.name(), "open", "the engine directory is missing"));
    }
    if manifest.sequence > 0 {
        kind.check_files(&path)?;
    }
    kind.open(&path)
}

/// Checks that the storage engine has not lost the last checkpoint, by comparing its stored checkpoint
/// sequence number with the manifest's.
///
/// Leaves and totals verify the objects, but partition and metadata records carry no version. They could be
/// stale if a corrupt engine rolled back to an earlier state.
fn check_checkpoint_row(engine: &dyn Engine, manifest: &Manifest) -> Result<(), EngineError> {
    if !engine.is_persistent() || manifest.sequence == 0 {
        return Ok(());
    }
    let name = rows::checkpoint_key();
    let checksummed = engine.get(&name)?;
    let checkpoint_row = checksummed.and_then(|checksummed| rows::verify_checksum(&name, &checksummed).ok());
    let checkpoint_row = checkpoint_row
        .and_then(|checkpoint_row| checkpoint_row.first_chunk().map(|bytes| u64::from_le_bytes(*bytes)));
    match checkpoint_row {
        Some(sequence) if sequence >= manifest.sequence => Ok(()),
        _ => Err(EngineError::corruption(engine.name(), "open", "the last checkpoint is missing")),
    }
}
