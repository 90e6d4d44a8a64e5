//! The `cluster.json` of a `gramme dev` cluster, and the record of the cluster started last.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Context;
use gramme_config::exit::{UNREACHABLE, exit_error};
use gramme_config::files::write_private;
use serde::{Deserialize, Serialize};

/// The contents of `cluster.json`: the nodes and client credentials of a `gramme dev` cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ClusterFile {
    pub cluster: String,
    pub client: ClientFiles,
    pub nodes: Vec<NodeEntry>,
}

/// The paths of the credentials for native clients.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ClientFiles {
    pub ca: PathBuf,
    pub cert: PathBuf,
    pub key: PathBuf,
}

/// The addresses, directory and process of one node of a `gramme dev` cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NodeEntry {
    pub id: String,
    pub http: String,
    pub redis: Option<String>,
    pub quic: Vec<String>,
    pub dir: PathBuf,
    pub pid: u32,
    pub command: Vec<String>,
}

impl ClusterFile {
    /// Writes the file to `path`, readable only by the current user.
    pub fn write(&self, path: &Path) -> anyhow::Result<()> {
        write_private(path, format!("{:#}\n", serde_json::to_value(self)?).as_bytes())
    }

    /// Reads the file at `path`.
    pub fn read(path: &Path) -> anyhow::Result<Self> {
        let text = fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
        serde_json::from_slice(&text)
            .with_context(|| format!("{} is not a valid cluster.json", path.display()))
    }

    /// Reads the `cluster.json` of the cluster that the current user started last with `gramme dev`.
    pub fn last() -> anyhow::Result<Self> {
        Self::read(&Self::last_path()?).map_err(|_| no_cluster())
    }

    /// Returns the path of the `cluster.json` of the cluster that was started last.
    pub fn last_path() -> anyhow::Result<PathBuf> {
        let record = last_record_path().ok_or_else(no_cluster)?;
        let path = fs::read_to_string(&record).map_err(|_| no_cluster())?;
        Ok(PathBuf::from(path.trim()))
    }
}

fn no_cluster() -> anyhow::Error {
    exit_error(
        UNREACHABLE,
        "no cluster found; start one with `gramme dev`, or specify a node with --endpoint HOST:PORT or \
         GRAMME_ENDPOINT",
    )
}

/// Returns the path of `gramme/last-cluster` under `$XDG_STATE_HOME` or `~/.local/state`.
pub fn last_record_path() -> Option<PathBuf> {
    let state = std::env::var_os("XDG_STATE_HOME").filter(|state| !state.is_empty()).map(PathBuf::from);
    let state = state.or_else(|| Some(PathBuf::from(std::env::var_os("HOME")?).join(".local/state")))?;
    Some(state.join("gramme").join("last-cluster"))
}

/// Records `path` as the `gramme dev` cluster that was started last. Without a home directory, does nothing.
pub fn record_last(path: &Path) -> anyhow::Result<()> {
    let Some(record) = last_record_path() else { return Ok(()) };
    if let Some(directory) = record.parent() {
        fs::create_dir_all(directory).with_context(|| format!("cannot create {}", directory.display()))?;
    }
    write_private(&record, format!("{}\n", path.display()).as_bytes())
}

/// Deletes the record of the most recently started `gramme dev` cluster, if it is `path`.
pub fn clear_last(path: &Path) {
    if let Some(record) = last_record_path()
        && fs::read_to_string(&record).is_ok_and(|last| Path::new(last.trim()) == path)
    {
        // If the record cannot be deleted, the next command reports that no node is reachable.
        let _ = fs::remove_file(record);
    }
}
