//! Finds the files that the disk cannot read, and gives up their unreadable blocks on request.
//!
//! A read error proves nothing about the data: the device may come back, and the same error may affect every replica. A
//! store therefore never repairs anything because of one. If the caller knows that the data exists elsewhere, it can
//! replace the unreadable blocks with zeros. That turns them into ordinary corruption, which the next open repairs.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use gramme_engine::Fault;
use gramme_log::raw::{Position, private_options, segment_number, sync_parent};

use crate::corruption_marker::CorruptionMarker;
use crate::directory::{Directory, is_needed_to_open, list, write_suspect_tables};
use crate::error::OpenError;
use crate::manifest::Manifest;
use crate::options::Options;

/// The temporary name of a file's readable blocks. The engines and the log ignore a file with this name.
pub(crate) const COPY_NAME: &str = "._copy";

const READ_BYTES: usize = 1 << 20;
/// The unit in which unreadable bytes are given up.
const BLOCK_BYTES: usize = 4 << 10;

/// A file or directory of a store that the device failed to read.
#[derive(Debug, thiserror::Error)]
#[error("cannot read {path} at byte {offset}: {error}")]
pub struct UnreadableFile {
    pub path: PathBuf,
    offset: u64,
    error: io::Error,
}

impl UnreadableFile {
    /// Reads every byte of the store in `store`, which may be open, and returns the files for which the device fails.
    ///
    /// # Errors
    ///
    /// Returns any other error, after which it is unknown whether the files are readable.
    pub fn find_all(store: &Path) -> io::Result<Vec<Self>> {
        Self::find(store, |_| true, |_| Ok(()))
    }

    /// Reads the files for which `is_suspect` returns `true` in full, and the first block of all others. Calls `on_read`
    /// with the size of each read.
    pub(crate) fn find(
        store: &Path,
        is_suspect: impl Fn(&Path) -> bool,
        mut on_read: impl FnMut(usize) -> io::Result<()>,
    ) -> io::Result<Vec<Self>> {
        let mut found = Vec::new();
        let mut pending = list(store)?;
        pending.retain(|path| is_needed_to_open(path));
        while let Some(path) = pending.pop() {
            let mut offset = 0;
            let end = if is_suspect(&path) { u64::MAX } else { BLOCK_BYTES as u64 };
            match read(&path, &mut offset, end, &mut on_read) {
                Ok(children) => pending.extend(children),
                Err(error) if Fault::of(&error) == Fault::Device => found.push(Self { path, offset, error }),
                // An open store deletes files.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
        }
        Ok(found)
    }

    /// Repeats the read that failed, and returns `true` if the device still fails.
    #[must_use]
    pub fn persists(&self) -> bool {
        read(&self.path, &mut self.offset.clone(), u64::MAX, |_| Ok(()))
            .is_err_and(|error| Fault::of(&error) == Fault::Device)
    }

    /// Returns the free space that [`Self::discard_all`] and the following repair need for this file, in bytes.
    #[must_use]
    pub fn repair_bytes(&self) -> u64 {
        2 * fs::metadata(&self.path).map_or(0, |file| file.len())
    }

    /// Gives up the unreadable blocks of the closed store in `store`. The original files are kept in quarantine.
    ///
    /// Does nothing if `is_approved` rejects one of the unreadable files, because the disk then has a new problem.
    /// Only the first block of a rejected file is read, which detects a failed device without reading the whole store.
    ///
    /// # Errors
    ///
    /// Returns [`OpenError`] if the store is in use or needs a newer version, if a directory is unreadable, or if a write
    /// fails. The call can be repeated.
    pub fn discard_all(
        store: &Path,
        options: &Options,
        is_approved: impl Fn(&Path) -> bool,
    ) -> Result<(), OpenError> {
        let directory = Directory::lock(store)?;
        crate::versions::check_all(store, options.supported_version)?;
        let files = Self::find(store, &is_approved, |_| Ok(())).map_err(OpenError::io(store))?;
        let Some(first) = files.first().filter(|_| files.iter().all(|file| is_approved(&file.path))) else {
            return Ok(());
        };
        tracing::error!(files = files.len(), "{first}; discarding the unreadable blocks");
        let marker = directory.read_corruption_marker().unwrap_or_else(|_| Some(CorruptionMarker::parse("")));
        // An existing marker may concern any table.
        if marker.is_none() {
            let table_id = |file: &Self| file.path.file_name()?.to_str()?.parse::<u64>().ok();
            // If this fails, the repair reads all tables.
            let _ = write_suspect_tables(store, &Vec::from_iter(files.iter().filter_map(table_id)));
        }
        let mut marker = marker.unwrap_or_else(|| CorruptionMarker::new(&first.to_string()));
        let replay_from =
            Manifest::read(&directory.manifest()).map(|manifest| manifest.replay_from).unwrap_or_default();
        directory.quarantine(files.iter().map(|file| file.path.clone())).map_err(OpenError::io(store))?;
        for Self { path, .. } in &files {
            let copy = path.with_file_name(COPY_NAME);
            let mut replace = || {
                let offset = copy_readable_blocks(path, &copy)?;
                // Zeros in the log can pass for a torn tail.
                marker.lost_metadata |=
                    segment_number(path).is_some_and(|segment| Position { segment, offset } > replay_from);
                directory.write_corruption_marker(&marker)?;
                fs::rename(&copy, path)?;
                sync_parent(path)
            };
            replace().inspect_err(|_| drop(fs::remove_file(&copy))).map_err(OpenError::io(path))?;
        }
        Ok(())
    }
}

impl From<UnreadableFile> for OpenError {
    fn from(UnreadableFile { path, error, .. }: UnreadableFile) -> Self {
        Self::Io { path, error }
    }
}

/// Lists a directory, or reads a file from `offset` up to `end`, and advances `offset`.
fn read(
    path: &Path,
    offset: &mut u64,
    end: u64,
    mut on_read: impl FnMut(usize) -> io::Result<()>,
) -> io::Result<Vec<PathBuf>> {
    if fs::metadata(path)?.is_dir() {
        return list(path);
    }
    let file = File::open(path)?;
    let mut bytes = vec![0; end.min(READ_BYTES as u64) as usize];
    while *offset < end
        && let count @ 1.. = file.read_at(&mut bytes, *offset)?
    {
        *offset += count as u64;
        on_read(count)?;
    }
    Ok(Vec::new())
}

/// Copies a file with zeros in place of its unreadable blocks. Returns the end of the last such block, or 0.
pub(crate) fn copy_readable_blocks(from: &Path, to: &Path) -> io::Result<u64> {
    let length = fs::metadata(from)?.len();
    let copy = private_options().create(true).truncate(true).open(to)?;
    let mut block = [0; BLOCK_BYTES];
    let mut damage_end = 0;
    for offset in (0..length).step_by(BLOCK_BYTES) {
        let block = &mut block[..(length - offset).min(BLOCK_BYTES as u64) as usize];
        match File::open(from).and_then(|file| file.read_exact_at(block, offset)) {
            Ok(()) => copy.write_all_at(block, offset)?,
            Err(error) if Fault::of(&error) == Fault::Device => damage_end = offset + block.len() as u64,
            Err(error) => return Err(error),
        }
    }
    copy.set_len(length)?;
    copy.sync_all()?;
    Ok(damage_end)
}
