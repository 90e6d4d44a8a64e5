//! Files and directories that only their owner can access. Errors name the path.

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
    raw::create_directories(directory).with_context(|| format!("cannot make {}", directory.display()))
}

/// Refuses a file that other users may read, because it contains a key.
pub(crate) fn ensure_private(path: &Path) -> anyhow::Result<()> {
    let metadata = fs::metadata(path).with_context(|| format!("cannot read {}", path.display()))?;
    let mode = metadata.permissions().mode() & 0o777;
    ensure!(mode & 0o077 == 0, "{} can be read by other users (mode {mode:o}); make it 0600", path.display());
    Ok(())
}
