//! A server and a client, for programs that only want to ask and answer.
//!
//! A node needs to see links, frames and their order, so [`Endpoint`] reports them as events. Most programs have a function from
//! a request to a reply, and somebody who calls it. Both are here, on top of the same links.

use std::collections::BTreeMap;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{Mutex, OwnedMutexGuard, Semaphore, mpsc};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;

use crate::caller::{CallError, Caller};
use crate::dialler::Dialler;
use crate::endpoint::Endpoint;
use crate::error::{BindError, ConnectError, SendError};
use crate::frame::{Frame, Head, Kind, MAX_FRAME};
use crate::identity::Credentials;
use crate::link::{Link, LinkEvent, LinkId};
use crate::role::Role;

/// The most requests under way at a server.
const AT_ONCE: usize = 4_096;
/// How long a reply waits for room before it is tried again.
const AGAIN: Duration = Duration::from_millis(2);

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
    events: mpsc::Receiver<LinkEvent>,
}

impl Server {
    /// Binds a UDP port; port 0 takes a free one. The credentials must be those of a node. Must be called in a tokio runtime.
    ///
    /// # Errors
    /// [`BindError`] if the address is in use or the credentials are invalid.
    pub fn bind(address: SocketAddr, credentials: Arc<Credentials>) -> Result<Self, BindError> {
        let (sender, events) = mpsc::channel(256);
        let endpoint = Endpoint::bind(address, credentials, Some(MAX_FRAME), sender)?;
        Ok(Self { endpoint, events })
    }

    /// The address that clients connect to.
    ///
    /// # Errors
    /// The error of the operating system.
    pub fn address(&self) -> io::Result<SocketAddr> {
        self.endpoint.local_address()
    }

    /// Answers requests until the future is dropped, each in a task of its own. The task ends early if its caller no longer waits
    /// or is gone. While thousands are under way, nothing is read, so clients have to wait.
    pub async fn serve<H, F, B>(mut self, handler: H)
    where
        H: Fn(Request) -> F,
        F: Future<Output = B> + Send + 'static,
        B: Into<Bytes> + Send,
    {
        let places = Arc::new(Semaphore::new(AT_ONCE));
        let mut running: BTreeMap<(LinkId, u64), AbortHandle> = BTreeMap::new();
        while let Some(event) = self.events.recv().await {
            running.retain(|_, task| !task.is_finished());
            let (link, frames, held) = match event {
                LinkEvent::Frames { link, frames, held, .. } => (link, frames, Arc::new(held)),
                LinkEvent::Down { link, .. } => {
                    running.iter().filter(|((of, _), _)| *of == link.id()).for_each(|(_, task)| task.abort());
                    continue;
                }
                _ => continue,
            };
            for frame in frames {
                let id = (link.id(), frame.id);
                if frame.kind == Kind::Cancel {
                    running.remove(&id).iter().for_each(AbortHandle::abort);
                }
                if frame.kind != Kind::Request {
                    continue;
                }
                // The semaphore is never closed.
                let place = Arc::clone(&places).acquire_owned().await;
                let work = handler(Request { from: link.role().clone(), body: frame.body });
                let within = Duration::from_micros(if frame.ttl == 0 { u64::MAX } else { frame.ttl.into() });
                let head = Head { kind: Kind::Reply, method: frame.method, id: frame.id, ttl: 0 };
                let (link, held) = (link.clone(), Arc::clone(&held));
                let task = tokio::spawn(async move {
                    let answer = async {
                        let body = work.await.into();
                        reply(&link, head.with(body)).await;
                    };
                    // A reply that is too late is of no use to anybody.
                    let _ = tokio::time::timeout(within, answer).await;
                    drop((place, held));
                });
                running.insert(id, task.abort_handle());
            }
        }
    }
}

/// Sends a reply as soon as there is room in the link's buffer.
async fn reply(link: &Link, frame: Frame) {
    loop {
        match link.send(frame.clone()) {
            Err(SendError::Busy) => tokio::time::sleep(AGAIN).await,
            Err(SendError::TooLarge) => {
                return tracing::error!(bytes = frame.body.len(), "a reply is too large");
            }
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

/// Calls a [`Server`]. Cheap to clone; all clones share a connection.
#[derive(Clone, Debug)]
pub struct Client {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    server: String,
    credentials: Arc<Credentials>,
    /// Locked while the server is dialled, so that this happens only once.
    connection: Arc<Mutex<(Dialler, Caller)>>,
}

impl Client {
    /// Connects to a server whose certificate is from the same authority. `server` is an address, or a name with a port,
    /// which is looked up again for each new connection. Must be called in a tokio runtime.
    ///
    /// # Errors
    /// [`ConnectError`] if no server or a stranger answers.
    pub async fn connect(server: impl ToString, credentials: Arc<Credentials>) -> Result<Self, ConnectError> {
        let server = server.to_string();
        let connection = Arc::new(Mutex::new(dial(&server, &credentials).await?));
        Ok(Self { inner: Arc::new(Inner { server, credentials, connection }) })
    }

    /// Sends a request and waits for the reply. Connects again if the connection was lost before. Dropping the future cancels
    /// the request.
    ///
    /// # Errors
    /// [`CallError`], which says whether the server may have received the request.
    pub async fn call(&self, body: impl Into<Bytes>, within: Duration) -> Result<Bytes, CallError> {
        let began = Instant::now();
        let connected = async {
            let connection = Arc::clone(&self.inner.connection).lock_owned().await;
            // In a task of its own, because a connection may take longer than this call waits.
            tokio::spawn(Arc::clone(&self.inner).connected(connection)).await
        };
        let connected = tokio::time::timeout(within, connected).await;
        let caller = connected.ok().and_then(Result::ok).unwrap_or(Err(SendError::Closed))?;
        let (_, reply) = caller.call(0, body.into(), within.saturating_sub(began.elapsed())).await?;
        Ok(reply)
    }
}

impl Inner {
    async fn connected(
        self: Arc<Self>,
        mut connection: OwnedMutexGuard<(Dialler, Caller)>,
    ) -> Result<Caller, SendError> {
        if !connection.0.is_open(&connection.1) {
            *connection = dial(&self.server, &self.credentials).await.map_err(|error| {
                tracing::debug!(%error, server = %self.server, "cannot connect again");
                SendError::Closed
            })?;
        }
        Ok(connection.1.clone())
    }
}

/// Tries all addresses of a name at once: one at which nobody listens fails only after seconds.
async fn dial(server: &str, credentials: &Arc<Credentials>) -> Result<(Dialler, Caller), ConnectError> {
    let failed = |why: &dyn std::fmt::Display| ConnectError::Failed(format!("{server}: {why}"));
    let (mut tries, mut last) = (JoinSet::new(), failed(&"the name has no address"));
    for address in tokio::net::lookup_host(server).await.map_err(|error| failed(&error))? {
        match Dialler::bind(address, Arc::clone(credentials)) {
            Ok(dialler) => drop(
                tries.spawn(async move { dialler.dial(address, None).await.map(|caller| (dialler, caller)) }),
            ),
            Err(error) => last = failed(&error),
        }
    }
    while let Some(Ok(tried)) = tries.join_next().await {
        match tried {
            Ok(connection) => return Ok(connection),
            Err(error) => last = error,
        }
    }
    Err(last)
}
