//! The cut of `gramme dev isolate`: a file that says which nodes are on which side.
//!
//! Each node of that `gramme dev` reads it before its first datagram, and then again and again. It drops what it would send to
//! another side. Nothing else in the node knows of the cut, so it has to find out as it would in earnest.

use std::net::SocketAddr;
use std::path::Path;

use crate::files::write_private;

/// `gramme dev` sets this to its process id, so that its nodes stop when it is gone.
pub const DEV_PARENT_ENV: &str = "GRAMME_DEV_PARENT";
/// `gramme dev` sets this to the file's path. Other nodes are never cut off.
pub const PATH_ENV: &str = "GRAMME_DEV_NETWORK_PARTITION_FILE";
/// The file's name in the cluster's directory. `gramme dev` removes it when it starts.
pub const FILE_NAME: &str = "network-partition.json";

/// The QUIC addresses of the nodes on each side. Clients are on no side, and reach all.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct NetworkPartition {
    pub sides: Vec<Vec<SocketAddr>>,
}

impl NetworkPartition {
    /// Without a readable file, there is no cut.
    pub fn read(path: &Path) -> Self {
        let sides = std::fs::read(path).ok().and_then(|text| serde_json::from_slice(&text).ok());
        Self { sides: sides.unwrap_or_default() }
    }

    /// The cut that this process is under.
    pub fn current() -> Self {
        std::env::var_os(PATH_ENV).map(|path| Self::read(path.as_ref())).unwrap_or_default()
    }

    pub fn write(&self, path: &Path) -> anyhow::Result<()> {
        write_private(path, &serde_json::to_vec(&self.sides)?)
    }

    /// This cut, and one more between `named` and the rest of `all`.
    pub fn with_isolated(&self, isolated: &[SocketAddr], all: Vec<SocketAddr>) -> Self {
        let unpartitioned = [all];
        let sides = if self.sides.is_empty() { &unpartitioned[..] } else { &self.sides };
        let halves = sides.iter().map(|side| side.iter().partition(|node| !isolated.contains(node)));
        Self { sides: halves.flat_map(<[Vec<_>; 2]>::from).filter(|side| !side.is_empty()).collect() }
    }

    /// The nodes that this one cannot reach.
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
