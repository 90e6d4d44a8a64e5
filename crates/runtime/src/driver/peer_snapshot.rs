//! What all lanes' threads see of the links to other nodes. Lane 0 decides about them, and publishes this.

use std::collections::BTreeMap;
use std::sync::Arc;

use gramme_ring::{Layout, NodeId};
use gramme_transport::{Link, LinkId};

/// The links to a node.
#[derive(Clone, Debug)]
pub(super) struct Linked {
    pub(super) link: Link,
    /// A second link, while it is undecided which one to keep.
    pub(super) rival: Option<Link>,
    /// Whether the same process is behind both.
    pub(super) is_same: bool,
}

#[derive(Clone, Debug)]
pub struct View {
    /// The layout in force, a moment ago.
    pub(super) layout: Arc<Layout>,
    pub(super) nodes: BTreeMap<NodeId, Linked>,
    /// The addresses of all nodes, for clients.
    pub(super) addresses: Vec<(NodeId, Vec<String>)>,
}

impl View {
    /// The current link to a node.
    pub(super) fn link(&self, node: NodeId) -> Option<&Link> {
        self.nodes.get(&node).map(|linked| &linked.link)
    }

    /// The second link to a node.
    pub(super) fn rival(&self, node: NodeId) -> Option<&Link> {
        self.nodes.get(&node)?.rival.as_ref()
    }

    /// Whether the connected process is behind a link: the current one, or a second one of that process. The two ends may
    /// disagree for a moment about which of them is current.
    pub(super) fn knows(&self, node: NodeId, link: LinkId) -> bool {
        self.nodes.get(&node).is_some_and(|linked| {
            let rival = linked.rival.as_ref().filter(|_| linked.is_same);
            linked.link.id() == link || rival.is_some_and(|rival| rival.id() == link)
        })
    }
}
