//! The client of one server: finds it by its names, connects when there is something to ask, and again after a loss.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use gramme_ring::NodeId;
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::connector::{Connector, lock};
use crate::error::ConnectError;
use crate::rpc::RpcClient;

/// How long after a failed attempt a lost server is dialled again, if no call waits for it.
const RECONNECT_BACKOFF: Duration = Duration::from_millis(250);

/// Keeps a connection to one node. Cheap to clone; all clones share a connection, which ends with the
/// last of them.
#[derive(Clone, Debug)]
pub struct Client {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    connector: Arc<Connector>,
    node: Option<NodeId>,
    addresses: Mutex<Vec<String>>,
    /// How the last attempt ended, and when. Locked while the server is dialled, so that many calls dial it once.
    last_attempt: Arc<tokio::sync::Mutex<Option<ConnectAttempt>>>,
    /// What was last found in `dialled`, for while that is locked.
    is_disconnected: AtomicBool,
}

type ConnectAttempt = (Result<ConnectionGuard, ConnectError>, Instant);

/// A connection that is closed when nobody keeps it.
#[derive(Debug)]
struct ConnectionGuard(RpcClient);

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        self.0.connection().close("going away");
    }
}

impl Client {
    /// A client that connects at its first call, and shares its socket with others. Any server may answer at the addresses,
    /// unless `node` is given.
    #[must_use]
    pub fn new(connector: &Arc<Connector>, node: Option<NodeId>, addresses: Vec<String>) -> Self {
        let (connector, addresses) = (Arc::clone(connector), addresses.into());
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

    /// Sets the addresses for the next connection.
    pub fn set_addresses(&self, addresses: Vec<String>) {
        *lock(&self.inner.addresses) = addresses;
    }

    /// Whether the connection has ended, or the last attempt has failed. If so, the server is dialled in the background, so that a
    /// program that can choose need not wait for it, and still learns when it is back.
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

    /// The present connection, or a new one.
    ///
    /// # Errors
    /// [`ConnectError`] if no server or a stranger answers.
    pub async fn rpc(&self) -> Result<RpcClient, ConnectError> {
        let started_at = Instant::now();
        let mut last_attempt = Arc::clone(&self.inner.last_attempt).lock_owned().await;
        match &*last_attempt {
            Some((Ok(ConnectionGuard(rpc)), _)) if self.inner.connector.is_open(rpc) => {
                return Ok(rpc.clone());
            }
            // It failed while this call waited.
            Some((Err(error), at)) if *at > started_at => return Err(error.clone()),
            _ => {}
        }
        let inner = Arc::clone(&self.inner);
        // In a task of its own, because a connection may take longer than this call waits.
        let task = tokio::spawn(async move {
            let (outcome, _) = last_attempt.insert((inner.connect().await, Instant::now()));
            outcome.as_ref().map(|guard| guard.0.clone()).map_err(Clone::clone)
        });
        task.await.unwrap_or_else(|_| Err(ConnectError::Failed("the runtime is ending".to_owned())))
    }
}

impl Inner {
    /// Tries all addresses at once: one at which nobody listens fails only after seconds.
    async fn connect(&self) -> Result<ConnectionGuard, ConnectError> {
        let (result_tx, mut result_rx) = mpsc::unbounded_channel();
        for name in lock(&self.addresses).clone() {
            tokio::spawn(connect_to_host(Arc::clone(&self.connector), name, self.node, result_tx.clone()));
        }
        drop(result_tx);
        let mut first_error = None;
        while let Some(result) = result_rx.recv().await {
            match result {
                Ok(guard) => return Ok(guard),
                // Silence comes last, and says least.
                Err(error) => first_error = first_error.or(Some(error)),
            }
        }
        let first_error =
            first_error.unwrap_or_else(|| ConnectError::Failed("no address is known".to_owned()));
        tracing::debug!(error = %first_error, addresses = ?lock(&self.addresses), "cannot connect");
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
        let (connector, result_tx) = (Arc::clone(&connector), result_tx.clone());
        tokio::spawn(async move {
            drop(result_tx.send(connector.connect(address, node).await.map(ConnectionGuard)));
        });
    }
}
