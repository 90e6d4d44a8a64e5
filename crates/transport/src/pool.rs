//! Calls to any number of servers, for programs whose servers come and go: a [`Client`] for each, made when it is first needed.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use crate::client::Client;
use crate::connector::{Connector, lock};
use crate::error::ConnectError;
use crate::identity::Credentials;
use crate::rpc::CallError;
use crate::server::{METHOD_BUSY, METHOD_FAILED};

/// A server that was not called for this long is forgotten when a new one is called.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Why a request has no answer.
#[derive(Clone, Debug, thiserror::Error)]
pub enum RequestError {
    /// Nothing was sent, so another server can be asked.
    #[error("the request was not sent, because there is no connection: {0}")]
    Connect(#[from] ConnectError),
    /// Says whether the server may have got the request.
    #[error(transparent)]
    Call(#[from] CallError),
    /// The server has not begun the work, so another one can be asked.
    #[error("the server has too many requests under way, and has refused this one")]
    Busy,
    /// The server's handler ran, and returned an error with this text. Or it panicked, or its answer was too large.
    #[error("the server answered with an error: {0}")]
    Failed(String),
}

/// Calls [`Server`](crate::Server)s whose certificates are from the same authority. Cheap to clone; all clones share the
/// connections. It lives in the runtime of its first call, and is of no use after that has ended.
#[derive(Clone, Debug)]
pub struct Pool {
    connector: Arc<Connector>,
    /// With the time of the last call.
    clients: Arc<Mutex<BTreeMap<String, (Client, Instant)>>>,
}

impl Pool {
    /// A pool without connections yet.
    #[must_use]
    pub fn new(credentials: Arc<Credentials>) -> Self {
        Self { connector: Connector::new(credentials), clients: Arc::default() }
    }

    /// Sends a request once, and waits for the answer. `server` is an address, or a name with a port, which is looked up again for
    /// each new connection. Connecting counts towards `within`. Dropping the future cancels the request.
    ///
    /// # Errors
    /// [`RequestError`], which says how far the request got.
    pub async fn call(
        &self,
        server: impl ToString,
        body: impl Into<Bytes>,
        timeout: Duration,
    ) -> Result<Bytes, RequestError> {
        let (started_at, client) = (Instant::now(), self.client(server.to_string()));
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
        let mut clients = lock(&self.clients);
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
        assert_eq!(lock(&pool.clients).keys().collect::<Vec<_>>(), ["busy:1", "new:1"]);
    }
}
