//! What `gramme dev` keeps in its directory.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use anyhow::ensure;
use rustix::fs::{FlockOperation, flock};

/// A file `n3.asked` asks `gramme dev` to start n3, or to forget it if its directory is gone. It lies beside the node's directory,
/// so that no snapshot has it.
pub(crate) const REQUEST_EXTENSION: &str = "asked";

/// Holds R and W of a new cluster with two zones until the nodes have them, so that an interrupted founding is finished.
pub(crate) const QUORUM_FILE: &str = "quorum";

/// A running `gramme dev` holds this file.
pub(crate) const LOCK_FILE: &str = "LOCK";

/// The end of the log of a node that has ended, and how to do what that may advise.
pub(crate) fn log_tail(node: &Path) -> String {
    let log = fs::read_to_string(node.join("node.log")).unwrap_or_default();
    let lines: Vec<_> = log.lines().collect();
    let (end, config) = (lines[lines.len().saturating_sub(10)..].join("\n"), node.join("gramme.toml"));
    format!(
        "the end of its log:\n{end}\nTo give it an option, run it yourself: gramme node --config {}",
        config.display()
    )
}

/// Locks a file, and creates it if it does not exist.
pub(crate) fn lock(path: &Path, operation: FlockOperation) -> anyhow::Result<File> {
    let file = File::options().create(true).truncate(false).write(true).open(path)?;
    flock(&file, operation)?;
    Ok(file)
}

/// The node directories of an existing cluster in `directory`, in order.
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
