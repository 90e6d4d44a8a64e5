//! The files in the directory of a `gramme dev` cluster.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::ensure;
use gramme_cli_client::cluster_file::LOCK_FILE;
use gramme_config::files::write_private;
use rustix::fs::{FlockOperation, flock};

/// The extension of the files that ask `gramme dev` to start a node, or to drop a deleted one. The file is
/// outside the node's directory so that snapshots do not include it.
pub(crate) const REQUEST_EXTENSION: &str = "asked";

/// The file that holds a new two-zone dev cluster's R and W until they are applied.
pub(crate) const QUORUM_FILE: &str = "quorum";

/// Returns the last lines of a node's log, followed by the command to run the node manually.
pub(crate) fn log_tail(node: &Path) -> String {
    let log = fs::read_to_string(node.join("node.log")).unwrap_or_default();
    let lines: Vec<_> = log.lines().collect();
    let (end, config) = (lines[lines.len().saturating_sub(10)..].join("\n"), node.join("gramme.toml"));
    format!(
        "last lines of its log:\n{end}\nTo pass options, run the node manually: gramme node --config {}",
        config.display()
    )
}

/// Replaces the client addresses in the configuration file of a dev cluster's node, and keeps its other settings.
pub(crate) fn write_addresses(
    path: &Path,
    http: SocketAddr,
    redis: Option<SocketAddr>,
) -> anyhow::Result<()> {
    let is_replaced = |line: &str| {
        let name = line.split('=').next().unwrap_or_default().trim();
        ["http_addr", "redis_addr", "insecure_http", "insecure_redis"].contains(&name)
    };
    let text = fs::read_to_string(path)?;
    let mut lines: Vec<String> = text.lines().filter(|line| !is_replaced(line)).map(str::to_owned).collect();
    for (interface, address) in [("http", Some(http)), ("redis", redis)] {
        let Some(address) = address else { continue };
        lines.push(format!("{interface}_addr = \"{address}\""));
        if !address.ip().is_loopback() {
            lines.push(format!("insecure_{interface} = true"));
        }
    }
    write_private(path, format!("{}\n", lines.join("\n")).as_bytes())
}

/// Locks a file, and creates it if it does not exist.
pub(crate) fn lock(path: &Path, operation: FlockOperation) -> anyhow::Result<File> {
    let file = File::options().create(true).truncate(false).write(true).open(path)?;
    flock(&file, operation)?;
    Ok(file)
}

/// Returns the node directories of the cluster in `directory`, sorted by node number.
pub(crate) fn node_directories(directory: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let mut numbered = Vec::new();
    let mut others = 0;
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        let number = path.file_name().and_then(|name| name.to_str()?.strip_prefix('n')?.parse::<u16>().ok());
        match number {
            Some(number) if path.join("gramme.toml").is_file() => numbered.push((number, path)),
            _ if path.file_name().is_some_and(|name| name == LOCK_FILE) => {}
            _ => others += 1,
        }
    }
    ensure!(
        !numbered.is_empty() || others == 0,
        "{} is not empty and contains no cluster; choose another directory",
        directory.display()
    );
    numbered.sort();
    Ok(numbered.into_iter().map(|(_, path)| path).collect())
}
