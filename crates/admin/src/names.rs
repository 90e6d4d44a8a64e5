//! Translates between node IDs and node names.
//!
//! Commands accept names, HTTP addresses and ID prefixes. Output for operators uses names.

use gramme_config::exit::{NOT_FOUND, USAGE, exit_error};
use gramme_transport::Role;

use crate::status::StatusResponse;

/// The minimum length of an ID prefix that identifies a node.
const MIN_ID_PREFIX_LEN: usize = 4;

struct NodeName {
    id: String,
    name: String,
    http: String,
}

/// A lookup table of the IDs, names and HTTP addresses of all nodes in a status response.
#[derive(Default)]
pub struct NodeNames(Vec<NodeName>);

impl NodeNames {
    /// Builds the lookup table of node IDs, names and HTTP addresses from a status response, including nodes
    /// that are not in the layout yet.
    pub fn from_status(status: &StatusResponse) -> Self {
        let members = status.nodes.iter().map(|node| [&node.id, &node.name, &node.http]);
        let unassigned = status.unassigned_nodes.iter().map(|node| [&node.id, &node.name, &node.http]);
        let entry = |[id, name, http]: [&String; 3]| NodeName {
            id: id.clone(),
            name: name.clone(),
            http: http.clone(),
        };
        Self(members.chain(unassigned).map(entry).collect())
    }

    /// Adds a native-protocol client to the node name lookup table, so that its ID is displayed as its name.
    pub fn add_client(&mut self, name: &str) {
        self.add(&Role::Client(name.to_owned()).id().to_string(), name);
    }

    /// Adds a name for `id`, without an HTTP address.
    pub fn add(&mut self, id: &str, name: &str) {
        self.0.push(NodeName { id: id.to_owned(), name: name.to_owned(), http: String::new() });
    }

    /// Resolves a name, HTTP address, ID or ID prefix to a node ID.
    ///
    /// A complete ID that is not in the table is returned unchanged, for the server to validate.
    pub fn resolve_id(&self, input: &str) -> anyhow::Result<String> {
        let is_id = input.len() == 16 && input.bytes().all(|byte| byte.is_ascii_hexdigit());
        let is_exact = |entry: &&NodeName| [&entry.name, &entry.http, &entry.id].contains(&&input.to_owned());
        let has_prefix = |entry: &&NodeName| input.len() >= MIN_ID_PREFIX_LEN && entry.id.starts_with(input);
        let mut candidates: Vec<&NodeName> = self.0.iter().filter(is_exact).collect();
        if candidates.is_empty() {
            candidates = self.0.iter().filter(has_prefix).collect();
        }
        match candidates[..] {
            [entry] => Ok(entry.id.clone()),
            [] if is_id => Ok(input.to_owned()),
            [] => {
                // A node that has joined but never started has no name or address yet.
                let describe = |entry: &NodeName| match entry.name.is_empty() {
                    true => entry.id.clone(),
                    false => format!("{} ({})", entry.name, entry.http),
                };
                let all: Vec<_> = self.0.iter().map(describe).collect();
                Err(exit_error(NOT_FOUND, format!("unknown node '{input}'; known nodes: {}", all.join(", "))))
            }
            _ => {
                let ids: Vec<_> = candidates.iter().map(|entry| entry.id.as_str()).collect();
                Err(exit_error(USAGE, format!("'{input}' is ambiguous; matching nodes: {}", ids.join(", "))))
            }
        }
    }

    /// Returns the name of the node `id`, or `None` if it is unknown.
    pub fn name(&self, id: &str) -> Option<&str> {
        self.0.iter().find(|entry| entry.id == id && !entry.name.is_empty()).map(|entry| entry.name.as_str())
    }

    /// Replaces node IDs in `text` with node names, except for names that several nodes share.
    pub fn replace_ids(&self, text: &str) -> String {
        let mut text = text.to_owned();
        for NodeName { id, name, .. } in &self.0 {
            let is_unique =
                !name.is_empty() && self.0.iter().filter(|other| other.name == *name).count() == 1;
            if is_unique {
                text = text.replace(id, name);
            }
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::MemberStatus;

    #[test]
    fn node_resolves_by_name_address_or_id_prefix() {
        let node = |id: &str, name: &str, http: &str| MemberStatus {
            id: id.to_owned(),
            name: name.to_owned(),
            http: http.to_owned(),
            ..MemberStatus::default()
        };
        let nodes = vec![
            node("00aa11bb22cc33dd", "n1", "h:1"),
            node("00aa99bb22cc33dd", "x", "h:2"),
            node("ff", "x", "h:3"),
        ];
        let names = NodeNames::from_status(&StatusResponse { nodes, ..StatusResponse::default() });
        let id = |input: &str| names.resolve_id(input).map_err(|error| error.to_string());
        for input in ["n1", "h:1", "00aa1", "00aa11bb22cc33dd"] {
            assert_eq!(id(input).as_deref(), Ok("00aa11bb22cc33dd"), "{input}");
        }
        assert_eq!(
            id("1234567890abcdef").as_deref(),
            Ok("1234567890abcdef"),
            "an unknown ID may belong to a removed node"
        );
        assert!(id("x").is_err_and(|error| error.contains("matching nodes: 00aa99bb22cc33dd, ff")));
        assert!(id("00aa").is_err() && id("00a").is_err_and(|error| error.contains("known nodes: n1 (")));
        assert_eq!(names.replace_ids("add 00aa11bb22cc33dd and ff"), "add n1 and ff");
    }
}
