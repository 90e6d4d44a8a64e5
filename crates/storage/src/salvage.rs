//! Replaces a damaged engine by a new one with all of its rows that can be read.
//!
//! An engine reports a damaged block as an error, again and again, and stops reading there. So the rows of that block can
//! neither be read nor deleted, and its own compaction may fail as well. Copying what is left to a new engine cures all of
//! that. If the engine does not even open, the new one is empty, and the old one's files are kept.
//!
//! A store may be in doubt although nothing is damaged: a full disk, too, makes engines fail for good until they are opened
//! again. So an engine that can be read from end to end stays in place.

use std::sync::Arc;

use crate::corruption_marker::CorruptionMarker;
use crate::defrag::{Defrag, next_engine_number};
use crate::directory::Directory;
use crate::engine::{Engine, EngineError, EngineKind, EngineOp, prefix_end};
use crate::error::OpenError;
use crate::manifest::Manifest;
use crate::rows;

/// Returns the engine that the manifest names, or what can be read of it, and adds what is missing to the verdict.
/// `is_replicated` says whether other nodes have the data too. If not, the damaged engine is kept.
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
            tracing::error!(%error, quarantined = %quarantined.display(), "the storage engine does not open, so an empty one takes its place");
            None
        }
        Err(error) => return Err(error.into()),
    };
    if let Some(old) = &old {
        let checkpoint_row = check_checkpoint_row(old.as_ref(), manifest);
        match old.range(&[], None, &mut |_, _| true) {
            Err(error) if !error.is_corruption => return Err(error.into()),
            Ok(()) if checkpoint_row.is_ok() && !marker.needs_rebuild => return Ok(Arc::clone(old)),
            _ => tracing::warn!(path = %path.display(), "copying what can be read to a new engine"),
        }
        if let Err(error) = checkpoint_row {
            if !error.is_corruption {
                return Err(error.into());
            }
            // It has returned to an earlier state, and may do so again.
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
        // Nobody else has what is missing, and what the manifest does not name is deleted.
        directory.quarantine(&path).map_err(OpenError::io(&path))?;
    }
    manifest.engine = number;
    manifest.write(&directory.manifest()).map_err(OpenError::io(directory.manifest()))?;
    Ok(copied)
}

/// Copies what can be read to a new engine. Without an old one, the new one is empty.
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
        tracing::error!(%error, "some rows cannot be read, and are left out");
        let meta = rows::meta_prefix().to_vec();
        marker.lost_metadata |= to > meta && prefix_end(&meta).is_none_or(|end| from < end);
        // Sums do not show rows without versions.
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

/// Opens the engine that the manifest names, and checks that it contains the last checkpoint.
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
    // An engine in memory has an empty directory, which may get lost when a store is copied.
    if !path.is_dir() && kind != EngineKind::Memory {
        return Err(EngineError::corruption(kind.name(), "open", "its directory is missing"));
    }
    if manifest.sequence > 0 {
        kind.check_files(&path)?;
    }
    kind.open(&path)
}

/// Checks that the engine contains the last checkpoint of the manifest. Leaves and totals verify the data, but records do
/// not show how new they are. If a damaged engine returned to one of its earlier states, they could be outdated.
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
        _ => Err(EngineError::corruption(engine.name(), "open", "it does not contain its last checkpoint")),
    }
}
