//! Helpers for files and directories that only their owner can access. Errors include the path.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use anyhow::{Context, ensure};
use gramme_log::raw;

/// Replaces a file atomically and durably. Only the file's owner may read it.
pub fn write_private(path: &Path, bytes: &[u8]) -> anyhow::Result<()> {
    raw::write_atomically(path, bytes).with_context(|| format!("cannot write {}", path.display()))
}

/// Creates a directory that only its owner may enter. An existing directory keeps its permissions.
pub fn create_private_dir(directory: &Path) -> anyhow::Result<()> {
    raw::create_directories(directory).with_context(|| format!("cannot create {}", directory.display()))
}

/// Fails if other users can access the file at `path`, which contains a secret key.
///
/// The file's group may read it, because Kubernetes and certificate managers grant access to keys that way.
pub(crate) fn ensure_private(path: &Path) -> anyhow::Result<()> {
    let metadata = fs::metadata(path).with_context(|| format!("cannot read {}", path.display()))?;
    let mode = metadata.permissions().mode() & 0o777;
    ensure!(
        mode & 0o037 == 0,
        "{} is accessible to other users (mode {mode:o}); set its mode to 0600, or to 0440 if its group must read it",
        path.display()
    );
    Ok(())
}
