//! What all lanes' threads see of the links to other nodes. Lane 0 decides about them, and publishes this.

use std::collections::BTreeMap;
use std::sync::Arc;

use gramme_ring::{Layout, NodeId};
use gramme_transport::{Connection, ConnectionId};

/// The links to a node.
#[derive(Clone, Debug)]
pub(super) struct PeerConnections {
    pub(super) connection: Connection,
    /// A second link, while it is undecided which one to keep.
    pub(super) duplicate: Option<Connection>,
    /// Whether the same process is behind both.
    pub(super) is_same_process: bool,
}

#[derive(Clone, Debug)]
pub struct PeerSnapshot {
    /// The layout in force, a moment ago.
    pub(super) layout: Arc<Layout>,
    pub(super) nodes: BTreeMap<NodeId, PeerConnections>,
    /// The addresses of all nodes, for clients.
    pub(super) addresses: Vec<(NodeId, Vec<String>)>,
}

impl PeerSnapshot {
    /// The current link to a node.
    pub(super) fn connection(&self, node: NodeId) -> Option<&Connection> {
        self.nodes.get(&node).map(|connections| &connections.connection)
    }

    /// The second link to a node.
    pub(super) fn duplicate(&self, node: NodeId) -> Option<&Connection> {
        self.nodes.get(&node)?.duplicate.as_ref()
    }

    /// Whether the connected process is behind a link: the current one, or a second one of that process. The two ends may
    /// disagree for a moment about which of them is current.
    pub(super) fn is_accepted(&self, node: NodeId, connection: ConnectionId) -> bool {
        self.nodes.get(&node).is_some_and(|connections| {
            let duplicate = connections.duplicate.as_ref().filter(|_| connections.is_same_process);
            connections.connection.id() == connection
                || duplicate.is_some_and(|duplicate| duplicate.id() == connection)
        })
    }
}
