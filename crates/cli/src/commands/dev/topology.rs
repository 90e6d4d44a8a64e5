//! The shape of a new cluster of `gramme dev`: how many nodes, in which zones, with how many copies.

use std::collections::BTreeSet;

use gramme_config::exit::{USAGE, failure};

/// The number of nodes, and of replicas (N), if nothing else is said.
const USUAL: u16 = 3;
const MOST_NODES: usize = 200;

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Shape {
    /// The zone of each node.
    pub(super) zones: Vec<String>,
    pub(super) replicas: u8,
    /// R and W, if not a majority. With two zones they are what one zone has, as `docs/two-sites.md` advises.
    pub(super) quorum: Option<u8>,
}

impl Shape {
    pub(super) fn new(nodes: Option<u16>, zones: &[String]) -> anyhow::Result<Self> {
        let refuse = |what: String| Err(failure(USAGE, what));
        let usual = if zones.is_empty() { USUAL.into() } else { 2 * zones.len() };
        let nodes = nodes.map_or(usual, usize::from);
        if zones.len() == 1
            || zones.iter().filter(|zone| is_zone(zone)).collect::<BTreeSet<_>>().len() < zones.len()
        {
            let what = "--zones takes two or more different names (no spaces, not like n1): north,south";
            return refuse(what.to_owned());
        }
        let count = zones.len().max(1);
        if !nodes.is_multiple_of(count) || nodes > MOST_NODES {
            return refuse(format!(
                "--nodes must be a multiple of the {count} zones, and at most {MOST_NODES}"
            ));
        }
        let each = nodes / count;
        let quorum = (count == 2).then_some(each.min(2) as u8);
        let replicas = quorum.map_or_else(|| nodes.min(USUAL.into()) as u8, |quorum| 2 * quorum);
        let zones = (0..nodes).map(|at| zones.get(at / each).cloned().unwrap_or_default()).collect();
        Ok(Self { zones, replicas, quorum })
    }
}

/// Whether a zone may have this name. `gramme dev cut` takes zones and nodes alike.
pub(super) fn is_zone(name: &str) -> bool {
    let is_node = name.strip_prefix('n').is_some_and(|number| number.parse::<u16>().is_ok());
    !name.is_empty() && !name.contains([' ', ',']) && !is_node
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_two_zones_go_without_a_majority() {
        let shape = |nodes, zones: &str| {
            let shape = Shape::new(nodes, &zones.chars().map(String::from).collect::<Vec<_>>()).ok()?;
            Some(format!("{} {} {:?}", shape.zones.join(","), shape.replicas, shape.quorum))
        };
        for (nodes, zones, expected) in [
            (None, "", Some(",, 3 None")),
            (Some(2), "", Some(", 2 None")),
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
            assert_eq!(shape(nodes, zones).as_deref(), expected, "{nodes:?} in {zones}");
        }
        assert!(Shape::new(None, &["n".to_owned(), "n1".to_owned()]).is_err());
    }
}
