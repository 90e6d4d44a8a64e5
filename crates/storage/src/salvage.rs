//! Replaces a damaged engine by a new one with all of its rows that can be read.
//!
//! An engine reports a damaged block as an error, again and again, and stops reading there. So the rows of that block can
//! neither be read nor deleted, and its own compaction may fail as well. Copying what is left to a new engine cures all of
//! that. If the engine does not even open, the new one is empty, and the old one's files are kept.
//!
//! A store may be in doubt although nothing is damaged: a full disk, too, makes engines fail for good until they are opened
//! again. So an engine that can be read from end to end stays in place.

use std::sync::Arc;

use crate::defrag::{Compaction, next_number};
use crate::directory::Directory;
use crate::engine::{Engine, EngineError, EngineKind, EngineOp, end_of};
use crate::error::OpenError;
use crate::manifest::Manifest;
use crate::rows;
use crate::corruption_marker::Verdict;

/// Returns the engine that the manifest names, or what can be read of it, and adds what is missing to the verdict.
/// `has_copies` says whether other nodes have the data too. If not, the damaged engine is kept.
pub(crate) fn salvage(
    directory: &Directory,
    manifest: &mut Manifest,
    kind: EngineKind,
    has_copies: bool,
    verdict: &mut Verdict,
) -> Result<Arc<dyn Engine>, OpenError> {
    let path = directory.engine(manifest.engine);
    let old = match open_unchecked(directory, manifest, kind) {
        Ok(old) => Some(old),
        Err(error) if error.is_damage => {
            let kept = directory.set_aside(&path).map_err(OpenError::io(&path))?;
            tracing::error!(%error, kept = %kept.display(), "the storage engine does not open, so an empty one takes its place");
            None
        }
        Err(error) => return Err(error.into()),
    };
    if let Some(old) = &old {
        let mark = check_mark(old.as_ref(), manifest);
        match old.range(&[], None, &mut |_, _| true) {
            Err(error) if !error.is_damage => return Err(error.into()),
            Ok(()) if mark.is_ok() && !verdict.copies => return Ok(Arc::clone(old)),
            _ => tracing::warn!(path = %path.display(), "copying what can be read to a new engine"),
        }
        if let Err(error) = mark {
            if !error.is_damage {
                return Err(error.into());
            }
            // It has returned to an earlier state, and may do so again.
            verdict.is_lost = true;
        }
    }
    let number = next_number(manifest.engine, None);
    let copied = copy(directory, manifest, (number, kind), old.as_deref(), verdict);
    if copied.is_err() {
        // An unfinished copy must not fill the disk.
        let _ = gramme_log::raw::remove_directory(&directory.engine(number));
    }
    let copied = copied?;
    verdict.copies = false;
    directory.judge(verdict).map_err(OpenError::io(directory.path()))?;
    drop(old);
    if !has_copies {
        // Nobody else has what is missing, and what the manifest does not name is deleted.
        directory.set_aside(&path).map_err(OpenError::io(&path))?;
    }
    manifest.engine = number;
    manifest.write(&directory.manifest()).map_err(OpenError::io(directory.manifest()))?;
    Ok(copied)
}

/// Copies what can be read to a new engine. Without an old one, the new one is empty.
fn copy(
    directory: &Directory,
    manifest: &Manifest,
    (number, kind): (u64, EngineKind),
    old: Option<&dyn Engine>,
    verdict: &mut Verdict,
) -> Result<Arc<dyn Engine>, EngineError> {
    let mut copy = Compaction::begin(directory, number, kind, 0)?;
    verdict.is_lost |= old.is_none();
    while let Some(old) = old.filter(|_| !copy.is_copied()) {
        let Some(error) = copy.copy_some(old)? else { continue };
        if !error.is_damage {
            return Err(error);
        }
        let [from, to] = copy.skip(old)?;
        tracing::error!(%error, "some rows cannot be read, and are left out");
        let meta = rows::meta_prefix().to_vec();
        verdict.is_lost |= to > meta && end_of(&meta).is_none_or(|end| from < end);
        // Sums do not show rows without versions.
        let (first, last) = (rows::data_place(&from, 0), rows::data_place(&to, u64::MAX));
        let overlaps = |id: &&gramme_ring::PartitionId| id.range().0 <= last && first <= id.range().1;
        if from < rows::leaf_prefix().to_vec() {
            verdict.partitions.extend(manifest.totals.keys().filter(overlaps));
        }
    }
    let name = rows::checkpoint_key();
    let mark = rows::seal(&name, &manifest.sequence.to_le_bytes());
    copy.engine.apply(vec![EngineOp::Put(name, mark)])?;
    copy.engine.sync()?;
    Ok(copy.engine)
}

/// Opens the engine that the manifest names, and checks that it contains the last checkpoint.
pub(crate) fn open_engine(
    directory: &Directory,
    manifest: &Manifest,
    kind: EngineKind,
) -> Result<Arc<dyn Engine>, EngineError> {
    let engine = open_unchecked(directory, manifest, kind)?;
    check_mark(engine.as_ref(), manifest)?;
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
        return Err(EngineError::damage(kind.name(), "open", "its directory is missing"));
    }
    if manifest.sequence > 0 {
        kind.check(&path)?;
    }
    kind.open(&path)
}

/// Checks that the engine contains the last checkpoint of the manifest. Leaves and totals verify the data, but records do
/// not show how new they are. If a damaged engine returned to one of its earlier states, they could be outdated.
fn check_mark(engine: &dyn Engine, manifest: &Manifest) -> Result<(), EngineError> {
    if !engine.is_persistent() || manifest.sequence == 0 {
        return Ok(());
    }
    let name = rows::checkpoint_key();
    let sealed = engine.get(&name)?;
    let mark = sealed.and_then(|sealed| rows::unseal(&name, &sealed).ok());
    let mark = mark.and_then(|mark| mark.first_chunk().map(|bytes| u64::from_le_bytes(*bytes)));
    match mark {
        Some(sequence) if sequence >= manifest.sequence => Ok(()),
        _ => Err(EngineError::damage(engine.name(), "open", "it does not contain its last checkpoint")),
    }
}
