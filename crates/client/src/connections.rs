//! The pool of connections to the nodes, which are opened on demand.

use std::collections::BTreeMap;
use std::sync::Arc;

use gramme_ring::NodeId;
use gramme_router::MAX_ATTEMPTS;
use gramme_transport::Credentials;
use gramme_transport::raw::{Client, Connector, RpcClient};
use parking_lot::Mutex;

#[derive(Debug)]
pub(crate) struct Connections {
    connector: Arc<Connector>,
    nodes: Mutex<BTreeMap<NodeId, Client>>,
}

impl Connections {
    pub(crate) fn new(credentials: Arc<Credentials>) -> Self {
        Self { connector: Connector::new(credentials), nodes: Mutex::default() }
    }

    /// Updates the addresses that the client's connection pool uses to reach each listed node.
    pub(crate) fn set_addresses(&self, addresses: &[(NodeId, Vec<String>)]) {
        let mut nodes = self.nodes.lock();
        for (id, texts) in addresses {
            let new = || Client::new(&self.connector, Some(*id), Vec::new());
            nodes.entry(*id).or_insert_with(new).set_addresses(texts.clone());
        }
    }

    /// Returns a transport client for the seed at `address`, whose node ID is not known yet.
    pub(crate) fn seed(&self, address: &str) -> Client {
        Client::new(&self.connector, None, vec![address.to_owned()])
    }

    /// Returns an RPC client for node `id`, connecting first if necessary.
    pub(crate) async fn rpc_client(&self, id: NodeId) -> Result<RpcClient, String> {
        let node = self.nodes.lock().get(&id).cloned();
        let node = node.ok_or_else(|| format!("{id} has no address"))?;
        node.rpc().await.map_err(|error| format!("{id}: {error}"))
    }

    /// Moves disconnected nodes to the end of `order`, because dialing a dead node takes longer than a
    /// request timeout.
    pub(crate) fn order_disconnected_last(&self, mut order: Vec<NodeId>) -> Vec<NodeId> {
        let nodes = self.nodes.lock();
        let mut usable = 0;
        let is_disconnected = |node: &mut NodeId| {
            let is_disconnected =
                usable < MAX_ATTEMPTS && nodes.get(node).is_some_and(Client::is_disconnected);
            usable += usize::from(!is_disconnected);
            is_disconnected
        };
        let disconnected: Vec<_> = order.extract_if(.., is_disconnected).collect();
        order.extend(disconnected);
        order
    }

    pub(crate) async fn close(&self) {
        self.connector.close().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn unreachable_node_is_tried_last() {
        let connections = Connections::new(Credentials::from_secret([7; 32]).expect("credentials"));
        let [a, b, c] = [1, 2, 3].map(NodeId);
        connections.set_addresses(&[a, b, c].map(|node| (node, Vec::new())));
        assert_eq!(connections.order_disconnected_last(vec![a, b, c]), [a, b, c]);
        assert!(connections.rpc_client(a).await.is_err());
        assert_eq!(connections.order_disconnected_last(vec![a, b, c]), [b, c, a]);
    }
}
