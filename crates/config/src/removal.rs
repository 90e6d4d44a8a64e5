//! Prevents a node that was removed from its cluster from starting again.
//!
//! The remaining nodes refuse it, but only when it contacts them. Suppose that several lost nodes come back together after
//! the others gave them up. They would still have a quorum in their old layout, and acknowledge writes that nobody else ever
//! sees. So a node that learns of its removal records it beside its ring file, and refuses to start from then on. The data
//! directory would be the wrong place: it may be deleted, and the rest would then pass for a node that lost its disk.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context, bail};

use crate::config::Config;

fn marker_path(ring: &Path) -> PathBuf {
    ring.with_extension("removed")
}

/// The message for the operator.
pub const fn reason(is_force_removed: bool) -> &'static str {
    if is_force_removed {
        "this node was given up as lost, or is an old copy of one that was removed. Only in the first case may it have writes that \
         the cluster lacks. To save them, start it with `gramme node --rescue`, and run `gramme backup saved --partial` there and \
         `gramme restore saved` in the cluster; that also brings back values that were deleted or replaced since. `gramme join` lets the machine \
         join again as a new node, and moves its old files aside"
    } else {
        "this node was removed from the cluster, and its data directory can be deleted. `gramme join` lets the machine join \
         again as a new node, and moves its old files aside"
    }
}

/// Records the removal beside the ring file.
pub fn record(ring: &Path, reason: &str) {
    if let Err(error) = fs::write(marker_path(ring), reason) {
        tracing::error!(%error, "cannot record that this node was removed; do not start it again");
    }
}

/// When the node was removed from its cluster, if it was.
pub(crate) fn removed_at(ring: &Path) -> Option<SystemTime> {
    fs::metadata(marker_path(ring)).and_then(|marker| marker.modified()).ok()
}

/// Checks that the node was not removed from its cluster.
///
/// # Errors
/// The reason why the node must not start.
pub fn check(ring: &Path) -> anyhow::Result<()> {
    match fs::read_to_string(marker_path(ring)) {
        Ok(reason) => bail!("{reason}"),
        Err(_) => Ok(()),
    }
}

/// Moves the files of a removed node aside, so that its machine can belong to a cluster again. Returns the new names.
pub(crate) fn archive_files(config: &Config) -> anyhow::Result<Vec<PathBuf>> {
    let marker = marker_path(&config.ring_file);
    if !marker.exists() {
        return Ok(Vec::new());
    }
    let Config { data_dir, ca_file, ca_key_file, cert_file, key_file, ring_file, .. } = config;
    let with_suffix = |path: &Path, number: u32| {
        let mut name = path.as_os_str().to_owned();
        name.push(format!(".removed-{number}"));
        PathBuf::from(name)
    };
    // The note goes last: without it, the rest would pass for a member.
    let files = [data_dir, ca_file, ca_key_file, cert_file, key_file, ring_file, &marker];
    let number = (1..)
        .find(|number| !files.iter().any(|file| with_suffix(file, *number).exists()))
        .unwrap_or_default();
    let mut archived = Vec::new();
    for file in files.into_iter().filter(|file| file.exists()) {
        let aside = with_suffix(file, number);
        fs::rename(file, &aside).with_context(|| {
            format!("cannot move {} aside; if it is a mount point, mount it elsewhere", file.display())
        })?;
        archived.push(aside);
    }
    Ok(archived)
}

/// What it means that a node has met another history of its cluster.
pub const SPLIT_BRAIN_MESSAGE: &str = "this cluster has become two, which go on without each other's writes: nodes that were \
    removed here have gone on by themselves, or old copies of nodes were started. Choose the one that stays. At the other, run \
    `gramme backup`, and stop its nodes for good. Then run `gramme restore` here";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removed_node_does_not_restart() {
        let directory = tempfile::tempdir().unwrap();
        let ring = directory.path().join("cluster.ring");
        assert!(check(&ring).is_ok());
        record(&ring, reason(true));
        assert!(check(&ring).unwrap_err().to_string().contains("given up"));
    }
}
