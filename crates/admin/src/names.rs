//! Nodes by what people call them: commands take names, addresses and the beginnings of ids, and everybody who answers people
//! does so with names.

use gramme_config::exit::{NOT_FOUND, USAGE, exit_error};
use gramme_transport::Role;

use crate::status::StatusResponse;

/// The shortest beginning of an id that is accepted.
const MIN_ID_PREFIX_LEN: usize = 4;

struct NodeName {
    id: String,
    name: String,
    http: String,
}

/// All nodes that a status names.
#[derive(Default)]
pub struct NodeNames(Vec<NodeName>);

impl NodeNames {
    /// Collects the names of the members and the unassigned nodes.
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

    /// Knows a native client by its name, too.
    pub fn add_client(&mut self, name: &str) {
        let id = Role::Client(name.to_owned()).id().to_string();
        self.0.push(NodeName { id, name: name.to_owned(), http: String::new() });
    }

    /// The id of the node that is meant. An id that is not known is left to the node to judge.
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
                let all: Vec<_> =
                    self.0.iter().map(|entry| format!("{} ({})", entry.name, entry.http)).collect();
                Err(exit_error(
                    NOT_FOUND,
                    format!("there is no node '{input}'; there are: {}", all.join(", ")),
                ))
            }
            _ => {
                let ids: Vec<_> = candidates.iter().map(|entry| entry.id.as_str()).collect();
                Err(exit_error(USAGE, format!("'{input}' may be any of these nodes: {}", ids.join(", "))))
            }
        }
    }

    /// Replaces ids where a name means one node only.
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
        assert_eq!(id("1234567890abcdef").as_deref(), Ok("1234567890abcdef"), "it may be gone for long");
        assert!(id("x").is_err_and(|error| error.contains("any of these nodes: 00aa99bb22cc33dd, ff")));
        assert!(id("00aa").is_err() && id("00a").is_err_and(|error| error.contains("there are: n1 (")));
        assert_eq!(names.replace_ids("add 00aa11bb22cc33dd and ff"), "add n1 and ff");
    }
}
