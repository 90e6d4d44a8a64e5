//! Private files and directories, which are replaced atomically.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use rustix::fs::{FlockOperation, flock};

use crate::error::OpenError;

/// Keeps other processes out of a directory until the file is dropped.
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

/// Creates a directory that only its owner may enter. Refuses an existing one that others may enter.
pub fn create_private_dir(path: &Path) -> io::Result<()> {
    create_directories(path)?;
    let mode = fs::metadata(path)?.permissions().mode();
    if mode & 0o077 != 0 {
        let reason = format!("other users may enter it (mode {:o}); make it 0700", mode & 0o777);
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, reason));
    }
    Ok(())
}

/// Options to open a file that only its owner may read.
pub fn private_options() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.read(true).write(true).mode(0o600);
    options
}

/// Replaces a file. After a crash, either the old or the new file is there.
pub fn write_atomically(path: &Path, bytes: &[u8]) -> io::Result<()> {
    write_temp(path, bytes)?;
    persist_temp(path)
}

/// Writes and syncs the replacement of a file without changing the file itself.
pub fn write_temp(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let temporary = temporary_path(path);
    // A leftover file may have wider permissions, which opening it would keep. If removal fails, so does `create_new`.
    let _ = fs::remove_file(&temporary);
    let mut file = private_options().create_new(true).open(temporary)?;
    file.write_all(bytes)?;
    file.sync_all()
}

/// Replaces a file with the one that [`write_temp`] wrote.
pub fn persist_temp(path: &Path) -> io::Result<()> {
    fs::rename(temporary_path(path), path)?;
    sync_parent(path)
}

/// Appends to the name instead of replacing its extension, so that `ca.pem` and `ca.key` do not share a temporary file.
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

/// Makes the names in a directory durable.
pub fn sync_directory(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// Removes a directory with all that is in it, if it exists.
pub fn remove_directory(path: &Path) -> io::Result<()> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// How many bytes are free on the disk of a path, and how many there are.
pub fn disk_space(path: &Path) -> Option<(u64, u64)> {
    let stat = rustix::fs::statvfs(path).ok()?;
    Some((stat.f_bavail.saturating_mul(stat.f_frsize), stat.f_blocks.saturating_mul(stat.f_frsize)))
}

/// Whether less than `minimum` bytes are free.
pub fn is_nearly_full(path: &Path, minimum: u64) -> bool {
    // If the file system does not answer, wait for a write to fail.
    disk_space(path).is_some_and(|(free, _)| free < minimum)
}
