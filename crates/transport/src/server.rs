//! A server, for programs that only want to ask and answer.
//!
//! A node needs to see links, frames and their order, so [`Endpoint`] reports them as events. Most programs have a function from
//! a request to a reply. It is served here, on top of the same links.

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

/// The most requests under way at a server, and their most bytes.
const MAX_CONCURRENT_REQUESTS: usize = 4_096;
const MAX_IN_FLIGHT_BYTES: usize = 256 << 20;
/// How long a reply waits for room before it is tried again.
const SEND_RETRY_INTERVAL: Duration = Duration::from_millis(2);
/// The method of a reply that is the text of an error. That of an answer is 0.
pub(crate) const METHOD_FAILED: u16 = 1;
/// The method of a reply that refuses a request.
pub(crate) const METHOD_BUSY: u16 = 2;

/// A request that arrived at a [`Server`].
#[derive(Debug)]
pub struct Request {
    /// Who asks, according to the certificate.
    pub from: Role,
    pub body: Bytes,
}

/// Answers requests.
#[derive(Debug)]
pub struct Server {
    endpoint: Endpoint,
    events: mpsc::Receiver<ConnectionEvent>,
}

impl Server {
    /// Binds a UDP port; port 0 takes a free one. The credentials must be those of a node. Must be called in a tokio runtime.
    ///
    /// # Errors
    /// [`BindError`] if the address is in use or the credentials are invalid.
    pub fn bind(address: SocketAddr, credentials: Arc<Credentials>) -> Result<Self, BindError> {
        if !matches!(credentials.role(), Role::Node(_)) {
            return Err(CredentialError::Certificate("is a client's, and a server needs a node's").into());
        }
        let (sender, events) = mpsc::channel(256);
        let endpoint = Endpoint::bind(address, credentials, Some(MAX_FRAME_BYTES), sender)?;
        Ok(Self { endpoint, events })
    }

    /// The address that clients connect to.
    ///
    /// # Errors
    /// The error of the operating system.
    pub fn address(&self) -> io::Result<SocketAddr> {
        self.endpoint.local_address()
    }

    /// Answers requests until the future is dropped, each in a task of its own. The task ends early then, or if its caller no
    /// longer waits or is gone. While 4,096 or 256 MiB are under way, further ones are refused. The text of a handler's error goes
    /// to the caller.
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
                let (id, bytes) = ((connection.id(), frame.id), frame.body.len());
                if frame.kind == Kind::Cancel {
                    in_flight_bytes -= in_flight.remove(&id).map_or(0, |in_flight| in_flight.bytes);
                }
                if frame.kind != Kind::Request {
                    continue;
                }
                // To wait for a place would also keep back the events that free one. A caller that does not read gets no
                // refusal, as it would get no answer.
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
                let (handler, request) =
                    (Arc::clone(&handler), Request { from: connection.role().clone(), body: frame.body });
                let work =
                    async move { handler(request).await.map(Into::into).map_err(|error| error.to_string()) };
                let timeout = Duration::from_micros(if frame.ttl == 0 { u64::MAX } else { frame.ttl.into() });
                let connection = connection.clone();
                let task = tasks.spawn(async move {
                    let response = async {
                        // In a task of its own, which may panic.
                        let done = JoinSet::from_iter([work]).join_next().await.and_then(Result::ok);
                        let response = done.unwrap_or_else(|| Err("its handler has panicked".to_owned()));
                        reply(&connection, frame.id, response).await;
                    };
                    // A reply that is too late is of no use to anybody.
                    let _ = tokio::time::timeout(timeout, response).await;
                });
                in_flight.insert(id, InFlightRequest { task, bytes });
            }
        }
    }
}

/// A request under way, which ends when this is dropped.
struct InFlightRequest {
    task: AbortHandle,
    bytes: usize,
}

impl Drop for InFlightRequest {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Sends a reply as soon as there is room in the link's buffer.
async fn reply(connection: &Connection, id: u64, mut response: Result<Bytes, String>) {
    loop {
        let (method, body) =
            response.clone().map_or_else(|reason| (METHOD_FAILED, reason.into()), |body| (0, body));
        match connection.send(Frame { kind: Kind::Reply, method, id, ttl: 0, body }) {
            Err(SendError::Busy) => tokio::time::sleep(SEND_RETRY_INTERVAL).await,
            Err(SendError::TooLarge) => response = Err("its answer is too large".to_owned()),
            Ok(()) | Err(SendError::Closed) => return,
        }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // Also ends the task that accepts links, which keeps the port.
        self.endpoint.close_now();
    }
}
