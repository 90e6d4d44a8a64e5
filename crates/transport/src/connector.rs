//! Dials, and hands each reply to the call that waits for it.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use gramme_ring::NodeId;
use tokio::sync::mpsc;

use crate::connection::{ConnectionEvent, ConnectionId};
use crate::endpoint::Endpoint;
use crate::error::{BindError, ConnectError};
use crate::identity::Credentials;
use crate::rpc::RpcClient;
use crate::settings::Protocol;

type RpcClients = Arc<Mutex<BTreeMap<ConnectionId, RpcClient>>>;

/// The sockets from which [`Client`](crate::Client)s dial. Dropping it closes their links.
#[derive(Debug)]
pub struct Connector {
    credentials: Arc<Credentials>,
    /// For IPv4 and IPv6, each bound when it is first needed.
    endpoints: Mutex<[Option<Endpoint>; 2]>,
    rpc_clients: RpcClients,
}

impl Connector {
    /// A dialler for clients that have these credentials.
    #[must_use]
    pub fn new(credentials: Arc<Credentials>) -> Arc<Self> {
        Arc::new(Self { credentials, endpoints: Mutex::default(), rpc_clients: RpcClients::default() })
    }

    /// Connects to a node as a client. Any node of the cluster may answer, unless `node` is given.
    pub(crate) async fn connect(
        &self,
        address: SocketAddr,
        node: Option<NodeId>,
    ) -> Result<RpcClient, ConnectError> {
        let endpoint = self.endpoint(address).map_err(|error| ConnectError::Failed(error.to_string()))?;
        let connection = endpoint.connect(address, Protocol::Client, node).await?;
        let rpc = RpcClient::new(connection.clone());
        lock(&self.rpc_clients).insert(connection.id(), rpc.clone());
        Ok(rpc)
    }

    /// The endpoint for addresses like `to`.
    fn endpoint(&self, to: SocketAddr) -> Result<Endpoint, BindError> {
        let cached = &mut lock(&self.endpoints)[usize::from(to.is_ipv6())];
        if let Some(endpoint) = cached {
            return Ok(endpoint.clone());
        }
        let local = SocketAddr::new(if to.is_ipv4() { [0; 4].into() } else { [0; 16].into() }, 0);
        let (sender, events) = mpsc::channel(256);
        let endpoint = Endpoint::bind(local, Arc::clone(&self.credentials), None, sender)?;
        tokio::spawn(dispatch_replies(events, Arc::clone(&self.rpc_clients)));
        Ok(cached.insert(endpoint).clone())
    }

    /// Whether calls can still be made with this caller.
    pub(crate) fn is_open(&self, rpc: &RpcClient) -> bool {
        !rpc.connection().is_closed() && lock(&self.rpc_clients).contains_key(&rpc.connection().id())
    }

    /// Closes all links. Returns when the other sides have been notified.
    pub async fn close(&self) {
        let endpoints = lock(&self.endpoints).clone();
        for endpoint in endpoints.iter().flatten() {
            endpoint.close().await;
        }
    }
}

impl Drop for Connector {
    fn drop(&mut self) {
        lock(&self.endpoints).iter().flatten().for_each(Endpoint::close_now);
    }
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // No code panics while it holds a lock.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

async fn dispatch_replies(mut events: mpsc::Receiver<ConnectionEvent>, rpc_clients: RpcClients) {
    while let Some(event) = events.recv().await {
        match event {
            ConnectionEvent::Frames { connection, frames, .. } => {
                let rpc = lock(&rpc_clients).get(&connection.id()).cloned();
                if let Some(rpc) = rpc {
                    rpc.handle_frames(frames);
                }
            }
            ConnectionEvent::Closed { connection, reason, .. } => {
                tracing::debug!(%reason, "a link was closed");
                let removed = lock(&rpc_clients).remove(&connection.id());
                if let Some(rpc) = removed {
                    rpc.close();
                }
            }
            // Another node may answer.
            ConnectionEvent::Unresponsive(connection) => connection.close("no answer"),
            ConnectionEvent::Established(_) | ConnectionEvent::Suspect(_) | ConnectionEvent::Recovered(_) => {
            }
        }
    }
}
