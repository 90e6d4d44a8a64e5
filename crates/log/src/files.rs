//! File system helpers for owner-only permissions, directory locks and atomic file replacement.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use rustix::fs::{FlockOperation, flock};

use crate::error::OpenError;

/// Takes an exclusive lock on a directory, which is held until the returned file is dropped.
pub fn lock(directory: &Path) -> Result<File, OpenError> {
    let path = directory.join("LOCK");
    let lock = private_options().create(true).truncate(false).open(&path).map_err(OpenError::io(&path))?;
    match flock(&lock, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(lock),
        Err(rustix::io::Errno::WOULDBLOCK) => Err(OpenError::Locked(directory.to_owned())),
        Err(error) => Err(OpenError::Io { path, error: error.into() }),
    }
}

/// Creates a directory and its missing parents with mode 0700. Existing directories keep their permissions.
pub fn create_directories(path: &Path) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// Creates a directory with mode 0700. Fails if the directory exists and other users can access it.
pub fn create_private_dir(path: &Path) -> io::Result<()> {
    create_directories(path)?;
    let mode = fs::metadata(path)?.permissions().mode();
    if mode & 0o077 != 0 {
        let reason = format!(
            "other users can access the directory (mode {:o}); change its mode to 0700",
            mode & 0o777
        );
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, reason));
    }
    Ok(())
}

/// Returns read-write open options that create files with mode 0600.
pub fn private_options() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.read(true).write(true).mode(0o600);
    options
}

/// Replaces a file atomically. After a crash, the file has either its old or its new contents.
pub fn write_atomically(path: &Path, bytes: &[u8]) -> io::Result<()> {
    write_temp(path, bytes)?;
    persist_temp(path)
}

/// Writes and syncs a temporary file that will replace `path`, without changing `path` itself.
pub fn write_temp(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let temporary = temporary_path(path);
    // A leftover file may have wider permissions, which opening it would keep. If removal fails, so does `create_new`.
    let _ = fs::remove_file(&temporary);
    let mut file = private_options().create_new(true).open(temporary)?;
    file.write_all(bytes)?;
    file.sync_all()
}

/// Atomically and durably replaces `path` with the temporary file that was written for it earlier.
pub fn persist_temp(path: &Path) -> io::Result<()> {
    fs::rename(temporary_path(path), path)?;
    sync_parent(path)
}

/// Returns the temporary file name for `path`.
///
/// The suffix is appended instead of replacing the extension, so that `ca.pem` and `ca.key` do not share a
/// temporary file.
fn temporary_path(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(".new");
    name.into()
}

/// Makes the creation or renaming of `path` durable.
pub fn sync_parent(path: &Path) -> io::Result<()> {
    // The parent of a bare file name is the empty path, which cannot be opened.
    sync_directory(path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new(".")))
}

/// Syncs a directory, which makes its entries durable.
pub fn sync_directory(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// Frees the space of a file that was deleted from `directory`, in small steps. `file` must be open for writing.
///
/// Closing the file would free all of it at once. On a file system that discards freed blocks, the syncs of other files
/// would then wait for tens of milliseconds. Does nothing to a file that still has a name, such as a hard link.
pub fn free_gradually(directory: &Path, file: &File) -> io::Result<()> {
    const STEP_BYTES: u64 = 4 << 20;
    let metadata = file.metadata()?;
    if metadata.nlink() > 0 || metadata.len() <= STEP_BYTES {
        return Ok(());
    }
    // Otherwise a power loss could bring back a part of the file.
    sync_directory(directory)?;
    let mut lengths = (1..metadata.len().div_ceil(STEP_BYTES)).rev().map(|steps| steps * STEP_BYTES);
    lengths.try_for_each(|length| file.set_len(length).and_then(|()| file.sync_all()))
}

/// Removes a directory and its contents, if it exists.
pub fn remove_directory(path: &Path) -> io::Result<()> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Returns the available and total bytes of the file system that contains `path`, or `None` if they are unknown.
pub fn disk_space(path: &Path) -> Option<(u64, u64)> {
    // A file system without a size, such as an unlimited tmpfs, also reports that no blocks are available.
    let stat = rustix::fs::statvfs(path).ok().filter(|stat| stat.f_blocks > 0)?;
    Some((stat.f_bavail.saturating_mul(stat.f_frsize), stat.f_blocks.saturating_mul(stat.f_frsize)))
}

/// Returns `true` if the file system that contains `path` has less than `minimum` bytes available.
pub fn is_nearly_full(path: &Path, minimum: u64) -> bool {
    // If free space cannot be determined, assume that there is enough until a write fails.
    disk_space(path).is_some_and(|(free, _)| free < minimum)
}
