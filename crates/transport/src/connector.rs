//! Dials, and hands each reply to the call that waits for it.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use gramme_ring::NodeId;
use tokio::sync::mpsc;

use crate::rpc::Caller;
use crate::endpoint::Endpoint;
use crate::error::{BindError, ConnectError};
use crate::identity::Credentials;
use crate::connection::{LinkEvent, LinkId};
use crate::settings::Protocol;

type Callers = Arc<Mutex<BTreeMap<LinkId, Caller>>>;

/// The sockets from which [`Client`](crate::Client)s dial. Dropping it closes their links.
#[derive(Debug)]
pub struct Dialler {
    credentials: Arc<Credentials>,
    /// For IPv4 and IPv6, each bound when it is first needed.
    endpoints: Mutex<[Option<Endpoint>; 2]>,
    callers: Callers,
}

impl Dialler {
    /// A dialler for clients that have these credentials.
    #[must_use]
    pub fn new(credentials: Arc<Credentials>) -> Arc<Self> {
        Arc::new(Self { credentials, endpoints: Mutex::default(), callers: Callers::default() })
    }

    /// Connects to a node as a client. Any node of the cluster may answer, unless `node` is given.
    pub(crate) async fn dial(
        &self,
        address: SocketAddr,
        node: Option<NodeId>,
    ) -> Result<Caller, ConnectError> {
        let endpoint = self.endpoint(address).map_err(|error| ConnectError::Failed(error.to_string()))?;
        let link = endpoint.connect(address, Protocol::Client, node).await?;
        let caller = Caller::new(link.clone());
        lock(&self.callers).insert(link.id(), caller.clone());
        Ok(caller)
    }

    /// The endpoint for addresses like `to`.
    fn endpoint(&self, to: SocketAddr) -> Result<Endpoint, BindError> {
        let known = &mut lock(&self.endpoints)[usize::from(to.is_ipv6())];
        if let Some(endpoint) = known {
            return Ok(endpoint.clone());
        }
        let local = SocketAddr::new(if to.is_ipv4() { [0; 4].into() } else { [0; 16].into() }, 0);
        let (sender, events) = mpsc::channel(256);
        let endpoint = Endpoint::bind(local, Arc::clone(&self.credentials), None, sender)?;
        tokio::spawn(pump(events, Arc::clone(&self.callers)));
        Ok(known.insert(endpoint).clone())
    }

    /// Whether calls can still be made with this caller.
    pub(crate) fn is_open(&self, caller: &Caller) -> bool {
        !caller.link().is_closed() && lock(&self.callers).contains_key(&caller.link().id())
    }

    /// Closes all links. Returns when the other sides have been notified.
    pub async fn close(&self) {
        let endpoints = lock(&self.endpoints).clone();
        for endpoint in endpoints.iter().flatten() {
            endpoint.close().await;
        }
    }
}

impl Drop for Dialler {
    fn drop(&mut self) {
        lock(&self.endpoints).iter().flatten().for_each(Endpoint::close_now);
    }
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // No code panics while it holds a lock.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

async fn pump(mut events: mpsc::Receiver<LinkEvent>, callers: Callers) {
    while let Some(event) = events.recv().await {
        match event {
            LinkEvent::Frames { link, frames, .. } => {
                let caller = lock(&callers).get(&link.id()).cloned();
                if let Some(caller) = caller {
                    caller.take(frames);
                }
            }
            LinkEvent::Down { link, reason, .. } => {
                tracing::debug!(%reason, "a link was closed");
                let gone = lock(&callers).remove(&link.id());
                if let Some(caller) = gone {
                    caller.close();
                }
            }
            // Another node may answer.
            LinkEvent::Lost(link) => link.close("no answer"),
            LinkEvent::Up(_) | LinkEvent::Suspect(_) | LinkEvent::Recovered(_) => {}
        }
    }
}
