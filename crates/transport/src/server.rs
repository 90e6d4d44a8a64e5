//! A request-response server for applications that need only a handler function.
//!
//! A Gramme node needs access to connections, frames and their order, so [`Endpoint`] reports them as events.
//! Most applications only have a function from a request to a reply, which this module serves on top of the
//! same connections.

use std::collections::BTreeMap;
use std::error::Error;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};

use crate::connection::{Connection, ConnectionEvent, ConnectionId};
use crate::endpoint::Endpoint;
use crate::error::{BindError, SendError};
use crate::frame::{Frame, Kind, MAX_FRAME_BYTES};
use crate::identity::{CredentialError, Credentials, Role};

/// The maximum number of requests in flight at a server. `MAX_IN_FLIGHT_BYTES` limits their total size.
const MAX_CONCURRENT_REQUESTS: usize = 4_096;
const MAX_IN_FLIGHT_BYTES: usize = 256 << 20;
/// The interval at which a reply is retried while the send buffer is full.
const SEND_RETRY_INTERVAL: Duration = Duration::from_millis(2);
/// The method number of a reply whose body is an error message. Successful replies use 0.
pub(crate) const METHOD_FAILED: u16 = 1;
/// The method number of a reply that rejects a request because the server is overloaded.
pub(crate) const METHOD_BUSY: u16 = 2;

/// A request that arrived at a [`Server`].
#[derive(Debug)]
#[non_exhaustive]
pub struct Request {
    /// The sender's identity, from its certificate.
    pub from: Role,
    /// The [attribute](crate::CertificateAuthority::issue_client_with) of the sender's certificate, which is empty if it
    /// has none.
    pub attribute: Bytes,
    pub body: Bytes,
}

/// A QUIC server that passes each request to a handler function and sends back the response.
#[derive(Debug)]
pub struct Server {
    endpoint: Endpoint,
    events: mpsc::Receiver<ConnectionEvent>,
}

impl Server {
    /// Binds a server to a UDP address. Port 0 selects a free port.
    ///
    /// The credentials must be those of a node. Must be called within a Tokio runtime.
    ///
    /// # Errors
    ///
    /// Returns [`BindError`] if the address is in use or the credentials are invalid.
    pub fn bind(address: SocketAddr, credentials: impl Into<Arc<Credentials>>) -> Result<Self, BindError> {
        let credentials = credentials.into();
        if !matches!(credentials.role(), Role::Node(_)) {
            return Err(CredentialError::Certificate(
                "is a client certificate, but a server needs a node certificate",
            )
            .into());
        }
        let (sender, events) = mpsc::channel(256);
        let endpoint = Endpoint::bind(address, credentials, Some(MAX_FRAME_BYTES), sender)?;
        Ok(Self { endpoint, events })
    }

    /// Returns the local address that the server listens on.
    ///
    /// # Errors
    ///
    /// Returns the operating system's error if the address is unavailable.
    pub fn address(&self) -> io::Result<SocketAddr> {
        self.endpoint.local_address()
    }

    /// Serves requests with `handler`, each in its own task, until the future is dropped.
    ///
    /// A request's task is aborted if this future is dropped, or if the caller cancels, times out or
    /// disconnects. While 4,096 requests or 256 MiB are in flight, further requests are rejected. The text of
    /// a handler's error is sent to the caller.
    pub async fn serve<H, F, B>(mut self, handler: H)
    where
        H: Fn(Request) -> F + Send + Sync + 'static,
        F: Future<Output = Result<B, Box<dyn Error + Send + Sync>>> + Send + 'static,
        B: Into<Bytes> + Send,
    {
        let handler = Arc::new(handler);
        let mut tasks = JoinSet::new();
        let mut in_flight: BTreeMap<(ConnectionId, u64), InFlightRequest> = BTreeMap::new();
        while let Some(event) = self.events.recv().await {
            while tasks.try_join_next().is_some() {}
            in_flight.retain(|_, in_flight| !in_flight.task.is_finished());
            let (connection, frames) = match event {
                ConnectionEvent::Frames { connection, frames, .. } => (connection, frames),
                ConnectionEvent::Closed { connection, .. } => {
                    in_flight.retain(|(connection_id, _), _| *connection_id != connection.id());
                    continue;
                }
                _ => continue,
            };
            let mut in_flight_bytes: usize = in_flight.values().map(|in_flight| in_flight.bytes).sum();
            for frame in frames {
                let id = (connection.id(), frame.id);
                let bytes = frame.body.len();
                if frame.kind == Kind::Cancel {
                    in_flight_bytes -= in_flight.remove(&id).map_or(0, |in_flight| in_flight.bytes);
                }
                if frame.kind != Kind::Request {
                    continue;
                }
                // Waiting for capacity would also block the events that release capacity. A caller that is
                // not reading misses the rejection, as it would miss the response.
                if in_flight.len() >= MAX_CONCURRENT_REQUESTS || in_flight_bytes + bytes > MAX_IN_FLIGHT_BYTES
                {
                    let _ = connection.send(Frame {
                        kind: Kind::Reply,
                        method: METHOD_BUSY,
                        body: Bytes::new(),
                        ..frame
                    });
                    continue;
                }
                in_flight_bytes += bytes;
                let from = connection.role().clone();
                let attribute = connection.attribute().clone();
                let handler = Arc::clone(&handler);
                let request = Request { from, attribute, body: frame.body };
                let work =
                    async move { handler(request).await.map(Into::into).map_err(|error| error.to_string()) };
                let timeout = Duration::from_micros(if frame.ttl == 0 { u64::MAX } else { frame.ttl.into() });
                let connection = connection.clone();
                let task = tasks.spawn(async move {
                    let response = async {
                        // Run the handler in its own task to catch panics.
                        let done = JoinSet::from_iter([work]).join_next().await.and_then(Result::ok);
                        let response = done.unwrap_or_else(|| Err("the handler panicked".to_owned()));
                        reply(&connection, frame.id, response).await;
                    };
                    // The caller has no use for a reply after its timeout.
                    let _ = tokio::time::timeout(timeout, response).await;
                });
                in_flight.insert(id, InFlightRequest { task, bytes });
            }
        }
    }
}

/// A request in flight, whose task is aborted when this value is dropped.
struct InFlightRequest {
    task: AbortHandle,
    bytes: usize,
}

impl Drop for InFlightRequest {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Sends a reply as soon as the connection's send buffer has space for it.
async fn reply(connection: &Connection, id: u64, mut response: Result<Bytes, String>) {
    loop {
        let (method, body) =
            response.clone().map_or_else(|reason| (METHOD_FAILED, reason.into()), |body| (0, body));
        match connection.send(Frame { kind: Kind::Reply, method, id, ttl: 0, body }) {
            Err(SendError::Busy) => tokio::time::sleep(SEND_RETRY_INTERVAL).await,
            Err(SendError::TooLarge) => response = Err("the response is too large".to_owned()),
            Ok(()) | Err(SendError::Closed) => return,
        }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // This also stops the accept loop, which would keep the port bound.
        self.endpoint.close_now();
    }
}
