//! Opens outbound client connections and routes each reply to the call that is waiting for it.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use gramme_base::NodeId;
use parking_lot::Mutex;
use tokio::sync::mpsc;

use crate::connection::{ConnectionEvent, ConnectionId};
use crate::endpoint::Endpoint;
use crate::error::{BindError, ConnectError};
use crate::identity::Credentials;
use crate::rpc::RpcClient;
use crate::settings::Protocol;

type RpcClients = Arc<Mutex<BTreeMap<ConnectionId, RpcClient>>>;

/// A set of UDP sockets that several clients share for their outbound QUIC connections to nodes. Dropping the
/// connector closes their connections.
#[derive(Debug)]
pub struct Connector {
    credentials: Arc<Credentials>,
    /// The IPv4 and IPv6 endpoints, each bound on first use.
    endpoints: Mutex<[Option<Endpoint>; 2]>,
    rpc_clients: RpcClients,
}

impl Connector {
    /// Creates a connector whose clients authenticate with `credentials`.
    #[must_use]
    pub fn new(credentials: Arc<Credentials>) -> Arc<Self> {
        Arc::new(Self { credentials, endpoints: Mutex::default(), rpc_clients: RpcClients::default() })
    }

    /// Connects to a node as a client. If `node` is `None`, any node of the cluster is accepted.
    pub(crate) async fn connect(
        &self,
        address: SocketAddr,
        node: Option<NodeId>,
    ) -> Result<RpcClient, ConnectError> {
        let endpoint = self.endpoint(address).map_err(|error| ConnectError::Failed(error.to_string()))?;
        let connection = endpoint.connect(address, Protocol::Client, node).await?;
        let rpc = RpcClient::new(connection.clone());
        self.rpc_clients.lock().insert(connection.id(), rpc.clone());
        Ok(rpc)
    }

    /// Returns the endpoint for the address family of `to`, binding it on first use.
    fn endpoint(&self, to: SocketAddr) -> Result<Endpoint, BindError> {
        let cached = &mut self.endpoints.lock()[usize::from(to.is_ipv6())];
        if let Some(endpoint) = cached {
            return Ok(endpoint.clone());
        }
        let local = SocketAddr::new(if to.is_ipv4() { [0; 4].into() } else { [0; 16].into() }, 0);
        let (sender, events) = mpsc::channel(256);
        let endpoint = Endpoint::bind(local, Arc::clone(&self.credentials), None, sender)?;
        tokio::spawn(dispatch_replies(events, Arc::clone(&self.rpc_clients)));
        Ok(cached.insert(endpoint).clone())
    }

    /// Returns `true` if the RPC client's connection is still open and registered with the connector, so that
    /// it can be used for calls.
    pub(crate) fn is_open(&self, rpc: &RpcClient) -> bool {
        !rpc.connection().is_closed() && self.rpc_clients.lock().contains_key(&rpc.connection().id())
    }

    /// Closes all connections and waits until the peers have been notified.
    pub async fn close(&self) {
        let endpoints = self.endpoints.lock().clone();
        for endpoint in endpoints.iter().flatten() {
            endpoint.close().await;
        }
    }
}

impl Drop for Connector {
    fn drop(&mut self) {
        for endpoint in self.endpoints.lock().iter().flatten() {
            endpoint.close_now();
        }
    }
}

async fn dispatch_replies(mut events: mpsc::Receiver<ConnectionEvent>, rpc_clients: RpcClients) {
    while let Some(event) = events.recv().await {
        match event {
            ConnectionEvent::Frames { connection, frames, .. } => {
                let rpc = rpc_clients.lock().get(&connection.id()).cloned();
                if let Some(rpc) = rpc {
                    rpc.handle_frames(frames);
                }
            }
            ConnectionEvent::Closed { connection, reason, .. } => {
                tracing::debug!(%reason, "connection closed");
                let removed = rpc_clients.lock().remove(&connection.id());
                if let Some(rpc) = removed {
                    rpc.close();
                }
            }
            // Close the connection so that the caller can try another node.
            ConnectionEvent::Unresponsive(connection) => connection.close("the peer is unresponsive"),
            ConnectionEvent::Established(_) | ConnectionEvent::Suspect(_) | ConnectionEvent::Recovered(_) => {
            }
        }
    }
}
