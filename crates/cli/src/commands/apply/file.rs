//! The file of `gramme plan apply`, and its difference from the current layout.
//!
//! A removal is permanent, and a misspelled name looks like the removal of one node and the addition of another.
//! There is therefore no difference until every name in the file matches exactly one node.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use anyhow::{anyhow, bail, ensure};
use gramme_admin::names::NodeNames;
use gramme_admin::ring::RingResponse;
use gramme_admin::ring_change::{Change, default_weight};
use gramme_config::exit::{NOT_FOUND, REJECTED, USAGE, exit_error, unavailable_error};
use serde::Deserialize;

use super::defaults::Defaults;

const MAX_FILE_BYTES: usize = 1 << 20;
const QUOTE_HINT: &str = r#" (put a name with dots in quotes: "n1.example.com" = {})"#;

/// The desired members, replicas and default quorums.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct LayoutFile {
    replicas: Option<u8>,
    #[serde(default)]
    sites: BTreeMap<String, SiteEntry>,
    /// The members by name or ID. TOML rejects a repeated key.
    members: BTreeMap<String, Placement>,
    #[serde(default)]
    pub(super) defaults: Defaults,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a site such as { replicas = 2 }")]
struct SiteEntry {
    replicas: u8,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a member such as { site = \"north\" } or {}")]
struct Placement {
    #[serde(default)]
    site: String,
    #[serde(default)]
    zone: String,
    #[serde(default = "default_weight")]
    weight: u32,
}

/// Returns `true` if a member of the file has nested tables, which is how TOML reads a host name without quotes.
fn has_unquoted_dot(text: &str) -> bool {
    let file: toml::Table = toml::from_str(text).unwrap_or_default();
    let members =
        file.get("members").and_then(toml::Value::as_table).into_iter().flat_map(toml::Table::values);
    members.filter_map(toml::Value::as_table).flat_map(toml::Table::values).any(toml::Value::is_table)
}

impl LayoutFile {
    /// Reads the file at `path`, or standard input if the path is `-`.
    pub(super) fn read(path: &Path) -> anyhow::Result<Self> {
        let read = || {
            let input: Box<dyn Read> =
                if path == Path::new("-") { Box::new(io::stdin()) } else { Box::new(File::open(path)?) };
            Self::parse(&gramme_text::read(input, MAX_FILE_BYTES)?)
        };
        read()
            .map_err(|error| exit_error(USAGE, format!("{}: {error:#}; nothing was changed", path.display())))
    }

    fn parse(text: &str) -> anyhow::Result<Self> {
        let file: Self = toml::from_str(text).map_err(|error| {
            let before = error.span().and_then(|span| text.get(..span.start)).unwrap_or_default();
            let number = before.split('\n').count();
            anyhow!(
                "line {number}: {}{}",
                error.message(),
                if has_unquoted_dot(text) { QUOTE_HINT } else { "" }
            )
        })?;
        let replicas = file.check_replicas()?;
        let defaults = file.defaults.validated(replicas).map_err(|error| anyhow!("defaults: {error}"))?;
        Ok(Self { defaults, ..file })
    }

    /// Checks that the members can hold the replicas, and returns N.
    fn check_replicas(&self) -> anyhow::Result<u8> {
        let owners_at = |site: &str| {
            self.members.values().filter(|member| member.weight > 0 && member.site == site).count()
        };
        for (name, Placement { site, .. }) in &self.members {
            ensure!(
                self.sites.is_empty() || !site.is_empty(),
                "{name} needs a site, because the file has [sites]"
            );
            ensure!(
                site.is_empty() || self.sites.contains_key(site),
                "{name} is at {site}, which is not under [sites]"
            );
        }
        for (name, &SiteEntry { replicas }) in &self.sites {
            let owners = owners_at(name);
            ensure!(
                usize::from(replicas) <= owners,
                "the replicas of {name} must not exceed its members with a weight above 0, which are {owners}"
            );
        }
        match (self.replicas, self.sites.is_empty()) {
            (None, true) => bail!("missing field `replicas`, or a table [sites]"),
            (Some(_), false) => bail!("[sites] replaces `replicas`; remove that line"),
            (Some(replicas), true) => {
                let owners = owners_at("");
                ensure!(
                    (1..=owners).contains(&usize::from(replicas)),
                    "replicas must be from 1 to the number of members with a weight above 0, which is {owners}"
                );
                Ok(replicas)
            }
            (None, false) => {
                let replicas = total_replicas(&self.site_replicas());
                ensure!(replicas > 0, "at least one site must have replicas");
                Ok(replicas)
            }
        }
    }

    fn site_replicas(&self) -> BTreeMap<String, u8> {
        self.sites.iter().map(|(name, site)| (name.clone(), site.replicas)).collect()
    }

    pub(super) fn has_sites(&self) -> bool {
        !self.sites.is_empty()
    }

    /// Returns the change that sets the replicas in the file.
    pub(super) fn set_replicas(&self) -> Change {
        self.replicas.map_or_else(
            || Change::SetSites { replicas: self.site_replicas() },
            |n| Change::SetReplicas { n },
        )
    }

    /// Returns `true` if the file has an entry with exactly this name or ID.
    pub(super) fn lists(&self, node: &str) -> bool {
        self.members.contains_key(node)
    }

    /// Returns the changes that turn `ring` into the state in the file.
    ///
    /// Fails with an "unavailable" error while a listed node has not joined, or the name of a member is unknown.
    pub(super) fn difference(
        &self,
        ring: &RingResponse,
        names: &NodeNames,
        removed_names: &BTreeSet<String>,
    ) -> anyhow::Result<Vec<Change>> {
        if !ring.sites.is_empty() && !self.has_sites() {
            return Err(exit_error(
                USAGE,
                "the cluster has sites, but the file has no [sites]; nothing was changed",
            ));
        }
        let mut ids = Vec::new();
        let mut missing = Vec::new();
        let mut changes = Vec::new();
        for (name, placement) in &self.members {
            let Some(id) = find_node(name, ring, names)? else {
                check_not_removed(name, ring, names, removed_names)?;
                missing.push(name.as_str());
                continue;
            };
            if ids.contains(&id) {
                return Err(exit_error(
                    USAGE,
                    format!("{id} is listed by name and by ID; nothing was changed"),
                ));
            }
            ids.push(id);
            changes.extend(placement.difference(id, ring));
        }
        let staying = ring.members.iter().filter(|member| !member.leaving).map(|member| member.id.as_str());
        let unlisted: Vec<&str> = staying.filter(|id| !ids.contains(id)).collect();
        if !missing.is_empty() {
            return Err(missing_nodes_error(&missing.join(", "), &unlisted, names));
        }
        changes.extend(unlisted.into_iter().map(|id| Change::Remove { node: id.to_owned() }));
        let replicas = self.replicas.unwrap_or_else(|| total_replicas(&self.site_replicas()));
        if ring.n != replicas || ring.wanted_n != replicas || ring.sites != self.site_replicas() {
            changes.push(self.set_replicas());
        }
        Ok(changes)
    }
}

/// Returns the replicas of all `sites` together.
pub(super) fn total_replicas(sites: &BTreeMap<String, u8>) -> u8 {
    sites.values().fold(0, |total, replicas| total.saturating_add(*replicas))
}

impl Placement {
    /// Returns the changes that make the node `id` a member with this placement.
    fn difference(&self, id: &str, ring: &RingResponse) -> Vec<Change> {
        let node = id.to_owned();
        let zone = self.zone.clone();
        let site = self.site.clone();
        let weight = self.weight;
        let Some(member) = ring.members.iter().find(|member| member.id == id) else {
            return vec![Change::Add { node, zone, site, weight }];
        };
        let set_site = (member.site != site).then(|| Change::SetSite { node: node.clone(), site });
        let set_zone = (member.zone != zone).then(|| Change::SetZone { node: node.clone(), zone });
        // Setting the weight also ends a removal.
        let set_weight =
            (member.weight != weight || member.leaving).then_some(Change::SetWeight { node, weight });
        set_site.into_iter().chain(set_zone).chain(set_weight).collect()
    }
}

/// Returns the IDs of the members and of the other nodes that have joined.
pub(super) fn node_ids(ring: &RingResponse) -> impl Iterator<Item = &str> {
    let members = ring.members.iter().map(|member| member.id.as_str());
    members.chain(ring.unassigned_nodes.iter().map(|node| node.id.as_str()))
}

/// Returns the ID of the node with this exact name or ID, or `None` if no such node has joined.
fn find_node<'a>(name: &str, ring: &'a RingResponse, names: &NodeNames) -> anyhow::Result<Option<&'a str>> {
    let mut ids: Vec<&str> =
        node_ids(ring).filter(|id| *id == name || names.name(id) == Some(name)).collect();
    if ids.len() > 1 {
        // A replacement can have the name of the node that is leaving.
        ids.retain(|id| !ring.members.iter().any(|member| member.leaving && member.id == *id));
    }
    if ids.len() > 1 {
        let message = format!(
            "several nodes are named {name} ({}); nothing was changed. List the one that stays by its ID. If the \
             other is permanently lost, replace it as `gramme status` describes",
            ids.join(", ")
        );
        return Err(exit_error(REJECTED, message));
    }
    Ok(ids.first().copied())
}

/// Fails if `name`, which matches no current node, is the name or ID of a removed node.
fn check_not_removed(
    name: &str,
    ring: &RingResponse,
    names: &NodeNames,
    removed_names: &BTreeSet<String>,
) -> anyhow::Result<()> {
    // A node that has joined but not started has no name yet, and may be the same machine.
    let has_all_names = node_ids(ring).all(|id| names.name(id).is_some());
    if ring.removed.iter().any(|id| id == name) || has_all_names && removed_names.contains(name) {
        let message = format!(
            "the file lists {name}, which was removed permanently; nothing was changed. Delete it from the file, or \
             first join the machine again as a new node"
        );
        return Err(exit_error(NOT_FOUND, message));
    }
    Ok(())
}

/// Returns the error for listed nodes that have not joined. It is permanent if a member would also be removed.
fn missing_nodes_error(missing: &str, unlisted: &[&str], names: &NodeNames) -> anyhow::Error {
    // A member whose name has not arrived yet may be one of the missing nodes.
    let removed: Vec<&str> = unlisted.iter().filter_map(|id| names.name(id)).collect();
    if removed.is_empty() {
        return unavailable_error(NOT_FOUND, format!("{missing} must join the cluster and start"));
    }
    let message = format!(
        "the file lists {missing}, which the cluster does not know, and would remove {}; nothing was changed. Check \
         the spelling. To replace a node, join and start the new one first",
        removed.join(", ")
    );
    exit_error(NOT_FOUND, message)
}

#[cfg(test)]
mod tests {
    use gramme_admin::ring::{NodeAddresses, RingMember};
    use gramme_config::exit::is_unavailable;
    use serde_json::{Value, json};

    use super::*;

    /// Compares a file with a cluster of the members a and b, the leaving member c, and the joined node d.
    /// The node e, named `old`, was removed.
    fn difference(text: &str, names_of_nodes: [&str; 4]) -> anyhow::Result<Value> {
        let member = |id: &str| RingMember {
            id: id.to_owned(),
            zone: String::new(),
            site: String::new(),
            weight: 100,
            addresses: None,
            leaving: id == "c",
            partitions: 0,
        };
        let ring = RingResponse {
            sites: BTreeMap::new(),
            generation: 1,
            version: 1,
            n: 1,
            wanted_n: 1,
            partitions: 64,
            partitions_transferring: 0,
            members: ["a", "b", "c"].map(member).into(),
            unassigned_nodes: vec![NodeAddresses { id: "d".to_owned(), addresses: Vec::new() }],
            removed: vec!["e".to_owned()],
        };
        let mut names = NodeNames::default();
        for (id, name) in ["a", "b", "c", "d"].into_iter().zip(names_of_nodes) {
            names.add(id, name);
        }
        let removed_names = BTreeSet::from(["old".to_owned()]);
        Ok(serde_json::to_value(LayoutFile::parse(text)?.difference(&ring, &names, &removed_names)?)?)
    }

    const NAMES: [&str; 4] = ["n1", "n2", "n3", "n4"];
    const CURRENT: &str = "replicas = 1\n[members]\nn1 = {}\nn2 = {}\n";

    const SITES: &str = "[sites]\na = { replicas = 1 }\nb = { replicas = 0 }\n[members]\nn1 = { site = 'a' }\nn2 = { site = 'b' }\n";

    #[test]
    fn file_with_sites_converts_cluster() {
        let expected = json!([
            { "set_site": { "node": "a", "site": "a" } },
            { "set_site": { "node": "b", "site": "b" } },
            { "set_sites": { "replicas": { "a": 1, "b": 0 } } },
        ]);
        assert_eq!(difference(SITES, NAMES).expect("valid"), expected);
    }

    #[test]
    fn leaving_and_unassigned_nodes_are_no_difference() {
        assert_eq!(difference(CURRENT, NAMES).expect("valid"), json!([]));
        assert_eq!(difference(CURRENT, ["n1", "n2", "n2", "n4"]).expect("valid"), json!([]));
    }

    #[test]
    fn difference_has_all_changes() {
        let text = "replicas = 2\n[members]\nn1 = { zone = 'z', weight = 5 }\nn3 = {}\nn4 = { zone = 'y' }";
        let expected = json!([
            { "set_zone": { "node": "a", "zone": "z" } },
            { "set_weight": { "node": "a", "weight": 5 } },
            { "set_weight": { "node": "c", "weight": 100 } },
            { "add": { "node": "d", "zone": "y", "weight": 100 } },
            { "remove": { "node": "b" } },
            { "set_replicas": { "n": 2 } },
        ]);
        assert_eq!(difference(text, NAMES).expect("valid"), expected);
    }

    #[test]
    fn missing_node_is_awaited_unless_member_would_be_removed() {
        let error = |text: &str, names| difference(text, names).expect_err("a node is missing");
        assert!(is_unavailable(&error(&format!("{CURRENT}n5 = {{}}"), NAMES)));
        assert!(is_unavailable(&error(CURRENT, ["n1", "", "n3", "n4"])));
        let typo = error(&CURRENT.replace("n2", "m2"), NAMES);
        assert!(!is_unavailable(&typo) && typo.to_string().contains("would remove n2"), "{typo}");
    }

    #[test]
    fn removed_node_is_awaited_only_after_new_join() {
        for name in ["old", "e"] {
            let error = difference(&format!("{CURRENT}{name} = {{}}"), NAMES).expect_err("it was removed");
            assert!(!is_unavailable(&error) && error.to_string().contains("was removed"), "{error}");
        }
        let text = format!("{CURRENT}old = {{}}");
        assert!(difference(&text, ["n1", "n2", "n3", ""]).is_err_and(|error| is_unavailable(&error)));
        assert!(difference(&text, ["n1", "n2", "n3", "old"]).is_ok());
    }

    #[test]
    fn host_name_needs_quotes() {
        let names = ["n1.example.com", "n2", "n3", "n4"];
        let error = difference(&CURRENT.replace("n1", names[0]), names).expect_err("the name has no quotes");
        assert!(error.to_string().ends_with(QUOTE_HINT), "{error}");
        assert_eq!(
            difference(&CURRENT.replace("n1", r#""n1.example.com""#), names).expect("valid"),
            json!([])
        );
    }

    #[test]
    fn shared_name_needs_id() {
        let names = ["n1", "n2", "n3", "n2"];
        assert!(difference(CURRENT, names).is_err_and(|error| error.to_string().contains("named n2 (b, d)")));
        let expected =
            json!([{ "add": { "node": "d", "zone": "", "weight": 100 } }, { "remove": { "node": "b" } }]);
        assert_eq!(difference(&CURRENT.replace("n2", "d"), names).expect("valid"), expected);
    }

    #[test]
    fn invalid_file_is_rejected() {
        for (text, expected) in [
            (String::new(), "missing field `members`"),
            (CURRENT.replace("replicas = 1", ""), "missing field `replicas`"),
            (format!("replicas = 1\n{SITES}"), "[sites] replaces `replicas`"),
            (SITES.replace("site = 'b'", ""), "n2 needs a site"),
            (SITES.replace("site = 'b'", "site = 'B'"), "n2 is at B, which is not under [sites]"),
            (SITES.replace("= 1", "= 2"), "the replicas of a must not exceed"),
            (SITES.replace("= 1", "= 0"), "at least one site"),
            (CURRENT.replace("replicas", "replica"), "unknown field `replica`"),
            (format!("{CURRENT}n3 = {{ zones = 'a' }}"), "line 5: unknown field `zones`"),
            (format!("{CURRENT}n1 = {{}}"), "line 5: duplicate key"),
            (format!("{CURRENT}a = {{}}"), "by name and by ID"),
            (CURRENT.replace("= 1", "= 0"), "replicas must be"),
            (CURRENT.replace("= 1", "= 3"), "replicas must be"),
            (format!("{CURRENT}[defaults]\nw = 2"), "w: "),
            (format!("{CURRENT}[defaults]\nr = -1"), "line 6: expected a number"),
            (format!("{CURRENT}[defaults]\ncoordinator = 'rack'"), "expected cluster, site, zone or any"),
            (format!("{CURRENT}[defaults]\nttl = 1"), "with `gramme props`"),
        ] {
            let error = difference(&text, NAMES).expect_err("the file is invalid").to_string();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}
