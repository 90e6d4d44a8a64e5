//! The files in the directory of a `gramme dev` cluster.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::ensure;
use gramme_config::files::write_private;
use rustix::fs::{FlockOperation, flock};

use crate::cluster_file::LOCK_FILE;

/// The extension of the files that ask `gramme dev` to start a node, or to drop a deleted one. The file is
/// outside the node's directory so that snapshots do not include it.
pub(crate) const REQUEST_EXTENSION: &str = "asked";

/// The extension of the files that ask `gramme dev` to kill a node. Only the parent of a process knows that its ID has not been
/// reused. It removes the file after the node has exited.
pub(crate) const KILL_EXTENSION: &str = "kill";

/// The file that holds a new two-zone dev cluster's R and W until they are applied.
pub(crate) const QUORUM_FILE: &str = "quorum";

/// Returns the last lines of a node's log, followed by the command to run the node manually.
pub(crate) fn log_tail(node: &Path) -> String {
    let log = fs::read_to_string(node.join("node.log")).unwrap_or_default();
    let lines: Vec<_> = log.lines().collect();
    let end = lines[lines.len().saturating_sub(10)..].join("\n");
    let config = node.join("gramme.toml");
    format!(
        "last lines of its log:\n{end}\nTo pass options, run the node manually: gramme node --config {}",
        config.display()
    )
}

/// Changes the address of `interface`, which is `http` or `redis`, in the configuration file of a dev cluster's node.
pub(crate) fn write_address(
    path: &Path,
    interface: &str,
    old: SocketAddr,
    new: SocketAddr,
) -> anyhow::Result<()> {
    let mut settings = vec![(format!("{interface}_addr"), format!("\"{new}\""))];
    // A change of the port alone must not turn off TLS on an address that the user has configured.
    if new.ip() != old.ip() {
        settings.push((format!("insecure_{interface}"), (!new.ip().is_loopback()).to_string()));
    }
    let is_replaced =
        |line: &str| settings.iter().any(|(name, _)| line.split('=').next().map(str::trim) == Some(name));
    let text = fs::read_to_string(path)?;
    let mut lines: Vec<String> = text.lines().filter(|line| !is_replaced(line)).map(str::to_owned).collect();
    lines.extend(settings.iter().map(|(name, value)| format!("{name} = {value}")));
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

#[cfg(test)]
mod tests {
    use gramme_config::config::Config;

    use super::*;

    #[test]
    fn only_a_new_ip_address_turns_off_tls() -> anyhow::Result<()> {
        let directory = tempfile::tempdir()?;
        let path = directory.path().join("gramme.toml");
        write_private(&path, b"name = \"n1\"\nhttp_addr = \"0.0.0.0:1\"\n")?;
        for (old, new, has_tls) in [("0.0.0.0:1", "0.0.0.0:2", true), ("0.0.0.0:2", "192.0.2.1:2", false)] {
            write_address(&path, "http", old.parse()?, new.parse()?)?;
            let config = Config::load(&path, &[], |_| None)?;
            assert_eq!((config.http_addr, config.http_tls), (new.parse()?, has_tls));
        }
        Ok(())
    }
}
