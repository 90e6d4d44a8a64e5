//! Prevents a node that was removed from its cluster from starting again.
//!
//! The remaining nodes reject a removed node, but only when it contacts them. If several force-removed nodes
//! restart together, they can still form a quorum in their old layout and acknowledge writes that the cluster
//! never sees. A node that detects its removal therefore writes a marker file next to its ring file, and
//! fails to start from then on. The marker is not in the data directory, because deleting that directory
//! would make the node look like a member that lost its disk.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context, bail};
use gramme_log::raw::{sync_parent, write_atomically};

use crate::config::Config;

fn marker_path(ring: &Path) -> PathBuf {
    ring.with_extension("removed")
}

/// Returns the message that explains to the operator why a removed node cannot start, and how to proceed.
pub const fn reason(is_force_removed: bool) -> &'static str {
    if is_force_removed {
        "this node was force-removed, or is an old copy of a removed node. Only a force-removed node \
         can have writes that the cluster is missing. To save them, start it with `gramme node \
         --rescue`, run `gramme backup saved --create --partial` against it, and run `gramme restore saved \
         --all --allow-incomplete --existing keep-both` against the cluster; this also restores values that were deleted or overwritten since. To \
         rejoin as a new node, run `gramme join TOKEN`, which archives the old files"
    } else {
        "this node was removed from the cluster, and its data directory can be deleted. To rejoin as a \
         new node, run `gramme join TOKEN`, which archives the old files"
    }
}

/// Writes a marker file next to the ring file, recording that the node was removed from its cluster for
/// `reason`.
pub fn record(ring: &Path, reason: &str) {
    if let Err(error) = write_atomically(&marker_path(ring), reason.as_bytes()) {
        tracing::error!(%error, "cannot record that this node was removed; do not start it again");
    }
}

/// Returns the time at which the node recorded its removal, or `None` if it was not removed.
pub(crate) fn removed_at(ring: &Path) -> Option<SystemTime> {
    fs::metadata(marker_path(ring)).and_then(|marker| marker.modified()).ok()
}

/// Checks that the node was not removed from its cluster.
///
/// # Errors
/// Fails with the recorded reason if the removal marker exists.
pub fn check(ring: &Path) -> anyhow::Result<()> {
    match fs::read_to_string(marker_path(ring)) {
        Ok(reason) => bail!("{reason}"),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error).with_context(|| format!("cannot read {}", marker_path(ring).display())),
    }
}

/// Renames the files of a removed node, so that its machine can join a cluster again. Returns the new paths.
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
    let auth_marker = crate::auth_marker::path(ring_file);
    // Move the marker last: without it, the remaining files would look like those of a member.
    let files = [data_dir, ca_file, ca_key_file, cert_file, key_file, ring_file, &auth_marker, &marker];
    let number = (1..)
        .find(|number| !files.iter().any(|file| with_suffix(file, *number).exists()))
        .unwrap_or_default();
    let mut archived = Vec::new();
    for file in files.into_iter().filter(|file| file.exists()) {
        let aside = with_suffix(file, number);
        fs::rename(file, &aside).and_then(|()| sync_parent(&aside)).with_context(|| {
            format!("cannot archive {}; if it is a mount point, mount it elsewhere", file.display())
        })?;
        archived.push(aside);
    }
    Ok(archived)
}

/// The message that describes a split brain and how to resolve it.
pub const SPLIT_BRAIN_MESSAGE: &str = "two groups of nodes are accepting writes independently. Either removed nodes kept running as their \
     own cluster, or old copies of nodes were started. Choose the group to keep. Run `gramme backup LOCATION --create` \
     against the other group and stop its nodes permanently. Then run `gramme restore LOCATION --all \
     --existing keep-both` against the group that you keep.";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removed_node_does_not_restart() {
        let directory = tempfile::tempdir().unwrap();
        let ring = directory.path().join("cluster.ring");
        assert!(check(&ring).is_ok());
        record(&ring, reason(true));
        assert!(check(&ring).unwrap_err().to_string().contains("force-removed"));
    }
}
