//! The simulated network partition of `gramme dev isolate`, stored as a file that lists the nodes on each
//! side.
//!
//! Each node of the development cluster reads the file before it sends its first datagram, and then polls it.
//! The node drops all datagrams addressed to another side. No other component has access to the file, so the
//! node must detect the failure as it would in production.

use std::net::SocketAddr;
use std::path::Path;

use crate::files::write_private;

/// The environment variable that holds the process ID of `gramme dev`, so that its nodes stop when it exits.
pub const DEV_PARENT_ENV: &str = "GRAMME_DEV_PARENT";
/// The environment variable that holds the path of the file describing a dev cluster's simulated network
/// partition. Nodes without it are never isolated.
pub const PATH_ENV: &str = "GRAMME_DEV_NETWORK_PARTITION_FILE";
/// The name of the file in a dev cluster's directory that describes the simulated network partition.
/// `gramme dev` deletes it at startup.
pub const FILE_NAME: &str = "network-partition.json";

/// A simulated network partition: the QUIC addresses of the nodes on each side. Clients can reach all sides.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct NetworkPartition {
    pub sides: Vec<Vec<SocketAddr>>,
}

impl NetworkPartition {
    /// Reads a dev cluster's simulated network partition from the file at `path`. A missing or invalid file
    /// means that there is none.
    pub fn read(path: &Path) -> Self {
        let sides = std::fs::read(path).ok().and_then(|text| serde_json::from_slice(&text).ok());
        Self { sides: sides.unwrap_or_default() }
    }

    /// Reads the simulated network partition that applies to this process, from the file that an environment
    /// variable names.
    pub fn current() -> Self {
        std::env::var_os(PATH_ENV).map(|path| Self::read(path.as_ref())).unwrap_or_default()
    }

    /// Atomically writes a dev cluster's simulated network partition to the file at `path`.
    pub fn write(&self, path: &Path) -> anyhow::Result<()> {
        write_private(path, &serde_json::to_vec(&self.sides)?)
    }

    /// Returns this network partition with an additional split between `isolated` and the rest of `all`.
    pub fn with_isolated(&self, isolated: &[SocketAddr], all: Vec<SocketAddr>) -> Self {
        let unpartitioned = [all];
        let sides = if self.sides.is_empty() { &unpartitioned[..] } else { &self.sides };
        let halves = sides.iter().map(|side| side.iter().partition(|node| !isolated.contains(node)));
        Self { sides: halves.flat_map(<[Vec<_>; 2]>::from).filter(|side| !side.is_empty()).collect() }
    }

    /// Returns the addresses that `node` cannot reach because of the simulated network partition.
    pub fn unreachable_from(&self, node: SocketAddr) -> Vec<SocketAddr> {
        self.sides.iter().filter(|side| !side.contains(&node)).flatten().copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn isolations_compose_and_are_idempotent() {
        let [a, b, c, d] = [1, 2, 3, 4].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        let all = || vec![a, b, c, d];
        assert_eq!(NetworkPartition::default().unreachable_from(a), []);
        let once = NetworkPartition::default().with_isolated(&[c, d], all());
        assert_eq!([once.unreachable_from(a), once.unreachable_from(d)], [[c, d], [a, b]]);
        assert_eq!(once.with_isolated(&[a, b], all()), once);
        assert_eq!(once.with_isolated(&[d], all()).sides, [vec![a, b], vec![c], vec![d]]);
    }
}
