//! The topology of a new `gramme dev` cluster: its nodes, zones or sites, and replicas.

use std::collections::BTreeSet;

use gramme_config::bootstrap::{DEFAULT_REPLICAS, Placement};
use gramme_config::exit::{USAGE, exit_error};

const DEFAULT_NODES: u16 = 3;
const MAX_NODES: usize = 200;

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Topology {
    pub(super) placement: Placement,
    /// The read and write quorums (R and W) of the dev cluster, or `None` for a majority. With two zones, the
    /// number of replicas per zone.
    pub(super) quorum: Option<u8>,
}

impl Topology {
    /// Divides the nodes among the `sites` if there are any, and otherwise among the `zones`.
    pub(super) fn new(nodes: Option<u16>, zones: &[String], sites: &[String]) -> anyhow::Result<Self> {
        let (zones, kind) = if sites.is_empty() { (zones, "zones") } else { (sites, "sites") };
        let reject = |message: String| Err(exit_error(USAGE, message));
        let default_nodes = if zones.is_empty() { DEFAULT_NODES.into() } else { 2 * zones.len() };
        let nodes = nodes.map_or(default_nodes, usize::from);
        if zones.len() == 1
            || zones.iter().filter(|zone| is_valid_zone(zone)).collect::<BTreeSet<_>>().len() < zones.len()
        {
            return reject(format!(
                "--{kind} needs two or more distinct names, such as north,south (no spaces, and no node names such as n1)"
            ));
        }
        let count = zones.len().max(1);
        if !nodes.is_multiple_of(count) || nodes > MAX_NODES {
            return reject(format!(
                "--nodes must be a multiple of the number of {kind} ({count}), and at most {MAX_NODES}"
            ));
        }
        let nodes_per_zone = nodes / count;
        let quorum = (count == 2).then_some(nodes_per_zone.min(2) as u8);
        let replicas = quorum.map_or(DEFAULT_REPLICAS, |quorum| 2 * quorum);
        let zones =
            (0..nodes).map(|at| zones.get(at / nodes_per_zone).cloned().unwrap_or_default()).collect();
        Ok(match sites.is_empty() {
            true => Self { placement: Placement::Zones { zones, replicas }, quorum },
            false => Self { placement: Placement::Sites(zones), quorum: None },
        })
    }
}

/// Returns `true` for a valid zone name. Node names are invalid, since `dev isolate` accepts both.
pub(super) fn is_valid_zone(name: &str) -> bool {
    let is_node = name.strip_prefix('n').is_some_and(|number| number.parse::<u16>().is_ok());
    !name.is_empty() && !name.contains([' ', ',']) && !is_node
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_two_zone_topology_uses_non_majority_quorum() {
        let topology = |nodes, zones: &str| {
            let topology =
                Topology::new(nodes, &zones.chars().map(String::from).collect::<Vec<_>>(), &[]).ok()?;
            let Placement::Zones { zones, replicas } = topology.placement else { return None };
            Some(format!("{} {replicas} {:?}", zones.join(","), topology.quorum))
        };
        for (nodes, zones, expected) in [
            (None, "", Some(",, 3 None")),
            (Some(2), "", Some(", 3 None")),
            (None, "ab", Some("a,a,b,b 4 Some(2)")),
            (Some(2), "ab", Some("a,b 2 Some(1)")),
            (Some(6), "ab", Some("a,a,a,b,b,b 4 Some(2)")),
            (Some(3), "abc", Some("a,b,c 3 None")),
            (Some(3), "ab", None),
            (Some(1), "ab", None),
            (None, "a", None),
            (None, "aa", None),
            (None, "a ", None),
        ] {
            assert_eq!(topology(nodes, zones).as_deref(), expected, "{nodes:?} in {zones}");
        }
        assert!(Topology::new(None, &["n".to_owned(), "n1".to_owned()], &[]).is_err());
    }
}
