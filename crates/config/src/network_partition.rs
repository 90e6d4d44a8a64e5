//! The cut of `gramme dev cut`: a file that says which nodes are on which side.
//!
//! Each node of that `gramme dev` reads it before its first datagram, and then again and again. It drops what it would send to
//! another side. Nothing else in the node knows of the cut, so it has to find out as it would in earnest.

use std::net::SocketAddr;
use std::path::Path;

use crate::files::write_private;

/// `gramme dev` sets this to its process id, so that its nodes stop when it is gone.
pub const PARENT: &str = "GRAMME_DEV_PARENT";
/// `gramme dev` sets this to the file's path. Other nodes are never cut off.
pub const VARIABLE: &str = "GRAMME_DEV_CUT";
/// The file's name in the cluster's directory. `gramme dev` removes it when it starts.
pub const FILE: &str = "cut.json";

/// The QUIC addresses of the nodes on each side. Clients are on no side, and reach all.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Cut {
    pub sides: Vec<Vec<SocketAddr>>,
}

impl Cut {
    /// Without a readable file, there is no cut.
    pub fn read(path: &Path) -> Self {
        let sides = std::fs::read(path).ok().and_then(|text| serde_json::from_slice(&text).ok());
        Self { sides: sides.unwrap_or_default() }
    }

    /// The cut that this process is under.
    pub fn present() -> Self {
        std::env::var_os(VARIABLE).map(|path| Self::read(path.as_ref())).unwrap_or_default()
    }

    pub fn write(&self, path: &Path) -> anyhow::Result<()> {
        write_private(path, &serde_json::to_vec(&self.sides)?)
    }

    /// This cut, and one more between `named` and the rest of `all`.
    pub fn and(&self, named: &[SocketAddr], all: Vec<SocketAddr>) -> Self {
        let whole = [all];
        let sides = if self.sides.is_empty() { &whole[..] } else { &self.sides };
        let halves = sides.iter().map(|side| side.iter().partition(|node| !named.contains(node)));
        Self { sides: halves.flat_map(<[Vec<_>; 2]>::from).filter(|side| !side.is_empty()).collect() }
    }

    /// The nodes that this one cannot reach.
    pub fn beyond(&self, node: SocketAddr) -> Vec<SocketAddr> {
        self.sides.iter().filter(|side| !side.contains(&node)).flatten().copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cuts_add_up_and_one_that_is_there_changes_nothing() {
        let [a, b, c, d] = [1, 2, 3, 4].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        let all = || vec![a, b, c, d];
        assert_eq!(Cut::default().beyond(a), []);
        let once = Cut::default().and(&[c, d], all());
        assert_eq!([once.beyond(a), once.beyond(d)], [[c, d], [a, b]]);
        assert_eq!(once.and(&[a, b], all()), once);
        assert_eq!(once.and(&[d], all()).sides, [vec![a, b], vec![c], vec![d]]);
    }
}
