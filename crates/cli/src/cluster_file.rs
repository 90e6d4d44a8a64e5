//! The `cluster.json` of a `gramme dev` cluster, and the record of the cluster started last.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::Context;
use gramme_config::exit::{UNREACHABLE, exit_error};
use gramme_config::files::write_private;
use serde::{Deserialize, Serialize};

/// The file in a cluster's directory that `gramme dev` keeps locked while it runs.
pub(crate) const LOCK_FILE: &str = "LOCK";

/// The contents of `cluster.json`: the nodes and client credentials of a `gramme dev` cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ClusterFile {
    pub(crate) cluster: String,
    pub(crate) client: ClientFiles,
    pub(crate) nodes: Vec<NodeEntry>,
}

/// The paths of the credentials for native clients.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ClientFiles {
    pub(crate) ca: PathBuf,
    pub(crate) cert: PathBuf,
    pub(crate) key: PathBuf,
}

/// The addresses, directory and process of one node of a `gramme dev` cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct NodeEntry {
    pub(crate) id: String,
    pub(crate) http: String,
    pub(crate) redis: Option<String>,
    pub(crate) quic: Vec<String>,
    pub(crate) dir: PathBuf,
    pub(crate) pid: u32,
    pub(crate) command: Vec<String>,
}

impl ClusterFile {
    /// Writes the file to `path`, readable only by the current user.
    pub(crate) fn write(&self, path: &Path) -> anyhow::Result<()> {
        write_private(path, format!("{:#}\n", serde_json::to_value(self)?).as_bytes())
    }

    /// Reads the file at `path`.
    pub(crate) fn read(path: &Path) -> anyhow::Result<Self> {
        let text = gramme_text::read_file(path).with_context(|| format!("cannot read {}", path.display()))?;
        serde_json::from_str(&text).with_context(|| format!("{} is not a valid cluster.json", path.display()))
    }

    /// Reads the `cluster.json` of the cluster that the current user started last with `gramme dev`.
    ///
    /// Fails if that cluster is not running.
    pub(crate) fn last() -> anyhow::Result<Self> {
        Self::read(&Self::last_path()?).map_err(|_| no_cluster())
    }

    /// Returns the path of the `cluster.json` of the cluster that was started last.
    ///
    /// Fails if that cluster is not running, because another cluster may have taken its ports.
    pub(crate) fn last_path() -> anyhow::Result<PathBuf> {
        let record = last_record_path().ok_or_else(no_cluster)?;
        let path = fs::read_to_string(&record).map_err(|_| no_cluster())?;
        Self::check_recorded(PathBuf::from(path.trim()), &[rustix::process::geteuid().as_raw(), 0])
    }

    /// Returns `path` if its cluster is running, and belongs to one of the `trusted_users`.
    fn check_recorded(path: PathBuf, trusted_users: &[u32]) -> anyhow::Result<PathBuf> {
        let is_trusted = |path: &Path| {
            fs::symlink_metadata(path).is_ok_and(|metadata| trusted_users.contains(&metadata.uid()))
        };
        let directory = path.parent().filter(|directory| directory.exists()).ok_or_else(no_cluster)?;
        // Another user can recreate a deleted temporary directory, and would then receive the secret.
        if !is_trusted(directory) || !is_trusted(&path) {
            return Err(no_cluster());
        }
        if !is_running(directory) {
            let message = format!(
                "`gramme dev` is not running in {0}; start it with `gramme dev --dir {0}`, or specify a node with \
                 --endpoint HOST:PORT or GRAMME_ENDPOINT",
                directory.display()
            );
            return Err(exit_error(UNREACHABLE, message));
        }
        Ok(path)
    }
}

/// Returns `true` if a `gramme dev` process is running the cluster in `directory`.
pub(crate) fn is_running(directory: &Path) -> bool {
    File::open(directory.join(LOCK_FILE)).is_ok_and(|file| file.try_lock_shared().is_err())
}

fn no_cluster() -> anyhow::Error {
    exit_error(
        UNREACHABLE,
        "no cluster found; start one with `gramme dev`, or specify a node with --endpoint HOST:PORT or \
         GRAMME_ENDPOINT",
    )
}

/// Returns the path of `gramme/last-cluster` under `$XDG_STATE_HOME` or `~/.local/state`.
pub(crate) fn last_record_path() -> Option<PathBuf> {
    let state = std::env::var_os("XDG_STATE_HOME").filter(|state| !state.is_empty()).map(PathBuf::from);
    let state = state.or_else(|| Some(PathBuf::from(std::env::var_os("HOME")?).join(".local/state")))?;
    Some(state.join("gramme").join("last-cluster"))
}

/// Records `path` as the `gramme dev` cluster that was started last. Without a home directory, does nothing.
pub(crate) fn record_last(path: &Path) -> anyhow::Result<()> {
    let Some(record) = last_record_path() else { return Ok(()) };
    if let Some(directory) = record.parent() {
        fs::create_dir_all(directory).with_context(|| format!("cannot create {}", directory.display()))?;
    }
    write_private(&record, format!("{}\n", path.display()).as_bytes())
}

/// Deletes the record of the most recently started `gramme dev` cluster, if it is `path`.
pub(crate) fn clear_last(path: &Path) {
    if let Some(record) = last_record_path()
        && fs::read_to_string(&record).is_ok_and(|last| Path::new(last.trim()) == path)
    {
        // If the record cannot be deleted, the next command reports that the cluster is not running.
        let _ = fs::remove_file(record);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_of_another_user_is_not_used() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("cluster.json");
        fs::write(&path, "{}").expect("a file");
        let lock = File::create(directory.path().join(LOCK_FILE)).expect("a file");
        lock.lock().expect("a lock");
        let owner = rustix::process::geteuid().as_raw();
        assert!(ClusterFile::check_recorded(path.clone(), &[owner]).is_ok());
        assert!(ClusterFile::check_recorded(path, &[owner + 1]).is_err());
    }
}
