//! A client for one server that resolves the server's addresses, connects on demand, and reconnects after a
//! disconnect.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use gramme_base::NodeId;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::connector::Connector;
use crate::error::ConnectError;
use crate::rpc::RpcClient;

/// The minimum delay between a failed connection attempt and the next background attempt.
const RECONNECT_BACKOFF: Duration = Duration::from_millis(250);

/// A client that maintains a connection to one node.
///
/// Cloning is cheap. All clones share one connection, which closes when the last clone is dropped.
#[derive(Clone, Debug)]
pub struct Client {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    connector: Arc<Connector>,
    node: Option<NodeId>,
    addresses: Mutex<Vec<String>>,
    /// The result and time of the last connection attempt. Locked during an attempt, so that concurrent calls
    /// share it.
    last_attempt: Arc<tokio::sync::Mutex<Option<ConnectAttempt>>>,
    /// The cached result of the last check for a lost connection, which is returned while a connection
    /// attempt holds the lock.
    is_disconnected: AtomicBool,
}

type ConnectAttempt = (Result<ConnectionGuard, ConnectError>, Instant);

/// A guard that closes its connection when dropped.
#[derive(Debug)]
struct ConnectionGuard(RpcClient);

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        self.0.connection().close("going away");
    }
}

impl Client {
    /// Creates a client that connects on first use, through the sockets of `connector`.
    ///
    /// If `node` is `None`, any node of the cluster is accepted at these addresses.
    #[must_use]
    pub fn new(connector: &Arc<Connector>, node: Option<NodeId>, addresses: Vec<String>) -> Self {
        let connector = Arc::clone(connector);
        let addresses = addresses.into();
        Self {
            inner: Arc::new(Inner {
                connector,
                node,
                addresses,
                last_attempt: Arc::default(),
                is_disconnected: false.into(),
            }),
        }
    }

    /// Sets the addresses to use for the next connection attempt.
    pub fn set_addresses(&self, addresses: Vec<String>) {
        *self.inner.addresses.lock() = addresses;
    }

    /// Returns `true` if the connection has closed or the last connection attempt failed.
    ///
    /// In that case, this also reconnects in the background. A caller can therefore use another server
    /// without waiting, and still detect when this server recovers.
    #[must_use]
    pub fn is_disconnected(&self) -> bool {
        let Ok(last_attempt) = self.inner.last_attempt.try_lock() else {
            return self.inner.is_disconnected.load(Ordering::Relaxed);
        };
        let (is_disconnected, is_due) = match &*last_attempt {
            None => (false, false),
            Some((Ok(ConnectionGuard(rpc)), _)) => (!self.inner.connector.is_open(rpc), true),
            Some((Err(_), at)) => (true, at.elapsed() > RECONNECT_BACKOFF),
        };
        self.inner.is_disconnected.store(is_disconnected, Ordering::Relaxed);
        if let Some(runtime) =
            (is_disconnected && is_due).then(tokio::runtime::Handle::try_current).and_then(Result::ok)
        {
            let client = self.clone();
            runtime.spawn(async move { client.rpc().await });
        }
        is_disconnected
    }

    /// Returns an RPC client for the current connection, connecting first if necessary.
    ///
    /// # Errors
    ///
    /// Returns [`ConnectError`] if no server responds or the server has an unexpected identity.
    pub async fn rpc(&self) -> Result<RpcClient, ConnectError> {
        let started_at = Instant::now();
        let mut last_attempt = Arc::clone(&self.inner.last_attempt).lock_owned().await;
        match &*last_attempt {
            Some((Ok(ConnectionGuard(rpc)), _)) if self.inner.connector.is_open(rpc) => {
                return Ok(rpc.clone());
            }
            // An attempt failed while this call was waiting for the lock.
            Some((Err(error), at)) if *at > started_at => return Err(error.clone()),
            _ => {}
        }
        let inner = Arc::clone(&self.inner);
        // Connect in a separate task, so that the attempt continues if this call times out.
        let task = tokio::spawn(async move {
            let (outcome, _) = last_attempt.insert((inner.connect().await, Instant::now()));
            outcome.as_ref().map(|guard| guard.0.clone()).map_err(Clone::clone)
        });
        task.await.unwrap_or_else(|_| Err(ConnectError::Failed("the runtime is shutting down".to_owned())))
    }
}

impl Inner {
    /// Connects to all addresses concurrently and returns the first connection, because an attempt on a dead
    /// address takes seconds to fail.
    async fn connect(&self) -> Result<ConnectionGuard, ConnectError> {
        let (result_tx, mut result_rx) = mpsc::unbounded_channel();
        for name in self.addresses.lock().clone() {
            tokio::spawn(connect_to_host(Arc::clone(&self.connector), name, self.node, result_tx.clone()));
        }
        drop(result_tx);
        let mut first_error = None;
        while let Some(result) = result_rx.recv().await {
            match result {
                Ok(guard) => return Ok(guard),
                // Keep the first error. Timeouts arrive last and are the least informative.
                Err(error) => first_error = first_error.or(Some(error)),
            }
        }
        let first_error = first_error.unwrap_or_else(|| ConnectError::Failed("no known address".to_owned()));
        tracing::debug!(error = %first_error, addresses = ?self.addresses.lock(), "cannot connect");
        Err(first_error)
    }
}

async fn connect_to_host(
    connector: Arc<Connector>,
    name: String,
    node: Option<NodeId>,
    result_tx: mpsc::UnboundedSender<Result<ConnectionGuard, ConnectError>>,
) {
    let addresses = match tokio::net::lookup_host(&name).await {
        Ok(addresses) => addresses,
        Err(error) => return drop(result_tx.send(Err(ConnectError::Failed(format!("{name}: {error}"))))),
    };
    for address in addresses {
        let connector = Arc::clone(&connector);
        let result_tx = result_tx.clone();
        tokio::spawn(async move {
            drop(result_tx.send(connector.connect(address, node).await.map(ConnectionGuard)));
        });
    }
}
