//! Roles in certificates.

use gramme_ring::NodeId;

/// The TLS server name in every node's certificate. The URI tells nodes apart.
pub(crate) const SERVER_NAME: &str = "node.gramme";

/// The role that a certificate gives to its holder.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Role {
    /// A node, by its id.
    Node(NodeId),
    /// A client, by its name.
    Client(String),
}

impl Role {
    /// The id under which a cluster refuses this role for ever: the node's own, or one that is made from the client's name.
    #[must_use]
    pub fn id(&self) -> NodeId {
        match self {
            Self::Node(id) => *id,
            Self::Client(name) => NodeId::from_name(&format!("client/{name}")),
        }
    }

    pub(crate) fn uri(&self, cluster: &str) -> String {
        match self {
            Self::Node(id) => format!("gramme://{cluster}/node/{id}"),
            Self::Client(name) => format!("gramme://{cluster}/client/{name}"),
        }
    }

    pub(crate) fn parse(uri: &str) -> Option<(&str, Self)> {
        let (cluster, role) = uri.strip_prefix("gramme://")?.split_once('/')?;
        let role = match role.split_once('/')? {
            ("node", id) => Self::Node(id.parse().ok()?),
            ("client", name) => Self::Client(name.to_owned()),
            _ => return None,
        };
        Some((cluster, role))
    }
}
