//! Remembers outside the store that the cluster requires authentication.
//!
//! A cluster without users accepts local clients without credentials. A store that was lost, damaged or replaced with an old
//! copy can look like the store of such a cluster. An empty file next to the ring file tells the two apart.

use std::path::{Path, PathBuf};

use anyhow::Context;
use gramme_log::raw::write_atomically;

pub(crate) fn path(ring: &Path) -> PathBuf {
    ring.with_extension("auth")
}

/// Records that the cluster has had a user, unless that is already recorded.
pub fn record(ring: &Path) {
    let path = path(ring);
    if !path.exists()
        && let Err(error) = write_atomically(&path, &[])
    {
        tracing::error!(%error, "cannot create {}, which keeps authentication on if the users are lost", path.display());
    }
}

/// Returns `true` if the cluster has had a user.
pub fn exists(ring: &Path) -> anyhow::Result<bool> {
    path(ring).try_exists().with_context(|| format!("cannot access {}", path(ring).display()))
}
