//! A connection pool for calling a changing set of servers, with one [`Client`] per server created on first
//! use.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::client::Client;
use crate::connector::Connector;
use crate::error::ConnectError;
use crate::identity::Credentials;
use crate::rpc::CallError;
use crate::server::{METHOD_BUSY, METHOD_FAILED};

/// The idle time after which the connection pool may evict its client for a server. Eviction happens when a
/// new server is called.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Error returned if a request through a `Pool` did not succeed.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RequestError {
    /// The connection failed and nothing was sent, so it is safe to retry on another server.
    #[error("cannot connect, so the request was not sent: {0}")]
    Connect(#[from] ConnectError),
    /// The remote call through the connection pool failed. The inner error indicates whether the server may
    /// have received the request.
    #[error(transparent)]
    Call(#[from] CallError),
    /// The server rejected the request without running the handler, so it is safe to retry on another server.
    #[error("the server has too many requests in flight and rejected this request")]
    Busy,
    /// The server's handler returned an error with this text, panicked, or produced a response that was too
    /// large.
    #[error("the server returned an error: {0}")]
    Failed(String),
}

/// A connection pool for calling [`Server`](crate::Server)s whose certificates are from the same CA.
///
/// Cloning is cheap, and all clones share the connections. The pool is bound to the runtime of its first call
/// and cannot be used after that runtime has shut down.
#[derive(Clone, Debug)]
pub struct Pool {
    connector: Arc<Connector>,
    /// The client for each server address, with the time of its last call.
    clients: Arc<Mutex<BTreeMap<String, (Client, Instant)>>>,
}

impl Pool {
    /// Creates an empty pool whose connections authenticate with `credentials`.
    #[must_use]
    pub fn new(credentials: impl Into<Arc<Credentials>>) -> Self {
        Self { connector: Connector::new(credentials.into()), clients: Arc::default() }
    }

    /// Sends a request to `server` without retrying, and waits for the response.
    ///
    /// `server` is a socket address or a `host:port` pair, which is resolved again for each new connection.
    /// `timeout` includes the time to connect. Dropping the future cancels the request.
    ///
    /// # Errors
    ///
    /// Returns a [`RequestError`] that indicates whether the request may have been executed.
    pub async fn call(
        &self,
        server: impl ToString,
        body: impl Into<Bytes>,
        timeout: Duration,
    ) -> Result<Bytes, RequestError> {
        let started_at = Instant::now();
        let client = self.client(server.to_string());
        let rpc = tokio::time::timeout(timeout, client.rpc()).await.map_err(|_| ConnectError::TimedOut)??;
        match rpc.call(0, body.into(), timeout.saturating_sub(started_at.elapsed())).await? {
            (METHOD_BUSY, _) => Err(RequestError::Busy),
            (METHOD_FAILED, reason) => {
                Err(RequestError::Failed(String::from_utf8_lossy(&reason).into_owned()))
            }
            (_, response) => Ok(response),
        }
    }

    fn client(&self, server: String) -> Client {
        let mut clients = self.clients.lock();
        let client = clients.remove(&server).map(|(client, _)| client).unwrap_or_else(|| {
            clients.retain(|_, (_, called)| called.elapsed() < IDLE_TIMEOUT);
            Client::new(&self.connector, None, vec![server.clone()])
        });
        clients.insert(server, (client.clone(), Instant::now()));
        client
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn pool_evicts_only_idle_servers() {
        let pool = Pool::new(Credentials::from_secret([7; 32]).expect("credentials"));
        for server in ["gone:1", "busy:1", "busy:1", "new:1"] {
            tokio::time::advance(IDLE_TIMEOUT / 2).await;
            pool.client(server.to_owned());
        }
        assert_eq!(pool.clients.lock().keys().collect::<Vec<_>>(), ["busy:1", "new:1"]);
    }
}
