//! The client of one server: finds it by its names, connects when there is something to ask, and again after a loss.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use gramme_ring::NodeId;
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::rpc::Caller;
use crate::connector::{Dialler, lock};
use crate::error::ConnectError;

/// How long after a failed attempt a lost server is dialled again, if no call waits for it.
const AGAIN: Duration = Duration::from_millis(250);

/// Keeps a connection to one node. Cheap to clone; all clones share a connection, which ends with the
/// last of them.
#[derive(Clone, Debug)]
pub struct Client {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    dialler: Arc<Dialler>,
    node: Option<NodeId>,
    addresses: Mutex<Vec<String>>,
    /// How the last attempt ended, and when. Locked while the server is dialled, so that many calls dial it once.
    dialled: Arc<tokio::sync::Mutex<Option<Dialled>>>,
    /// What was last found in `dialled`, for while that is locked.
    is_lost: AtomicBool,
}

type Dialled = (Result<Open, ConnectError>, Instant);

/// A connection that is closed when nobody keeps it.
#[derive(Debug)]
struct Open(Caller);

impl Drop for Open {
    fn drop(&mut self) {
        self.0.link().close("going away");
    }
}

impl Client {
    /// A client that connects at its first call, and shares its socket with others. Any server may answer at the addresses,
    /// unless `node` is given.
    #[must_use]
    pub fn new(dialler: &Arc<Dialler>, node: Option<NodeId>, addresses: Vec<String>) -> Self {
        let (dialler, addresses) = (Arc::clone(dialler), addresses.into());
        Self {
            inner: Arc::new(Inner {
                dialler,
                node,
                addresses,
                dialled: Arc::default(),
                is_lost: false.into(),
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
    pub fn look_if_lost(&self) -> bool {
        let Ok(dialled) = self.inner.dialled.try_lock() else {
            return self.inner.is_lost.load(Ordering::Relaxed);
        };
        let (is_lost, is_due) = match &*dialled {
            None => (false, false),
            Some((Ok(Open(caller)), _)) => (!self.inner.dialler.is_open(caller), true),
            Some((Err(_), at)) => (true, at.elapsed() > AGAIN),
        };
        self.inner.is_lost.store(is_lost, Ordering::Relaxed);
        if let Some(runtime) =
            (is_lost && is_due).then(tokio::runtime::Handle::try_current).and_then(Result::ok)
        {
            let client = self.clone();
            runtime.spawn(async move { client.caller().await });
        }
        is_lost
    }

    /// The present connection, or a new one.
    ///
    /// # Errors
    /// [`ConnectError`] if no server or a stranger answers.
    pub async fn caller(&self) -> Result<Caller, ConnectError> {
        let began = Instant::now();
        let mut dialled = Arc::clone(&self.inner.dialled).lock_owned().await;
        match &*dialled {
            Some((Ok(Open(caller)), _)) if self.inner.dialler.is_open(caller) => return Ok(caller.clone()),
            // It failed while this call waited.
            Some((Err(error), at)) if *at > began => return Err(error.clone()),
            _ => {}
        }
        let inner = Arc::clone(&self.inner);
        // In a task of its own, because a connection may take longer than this call waits.
        let dial = tokio::spawn(async move {
            let (outcome, _) = dialled.insert((inner.dial().await, Instant::now()));
            outcome.as_ref().map(|open| open.0.clone()).map_err(Clone::clone)
        });
        dial.await.unwrap_or_else(|_| Err(ConnectError::Failed("the runtime is ending".to_owned())))
    }
}

impl Inner {
    /// Tries all addresses at once: one at which nobody listens fails only after seconds.
    async fn dial(&self) -> Result<Open, ConnectError> {
        let (tell, mut told) = mpsc::unbounded_channel();
        for name in lock(&self.addresses).clone() {
            tokio::spawn(dial_name(Arc::clone(&self.dialler), name, self.node, tell.clone()));
        }
        drop(tell);
        let mut why = None;
        while let Some(tried) = told.recv().await {
            match tried {
                Ok(open) => return Ok(open),
                // Silence comes last, and says least.
                Err(error) => why = why.or(Some(error)),
            }
        }
        let why = why.unwrap_or_else(|| ConnectError::Failed("no address is known".to_owned()));
        tracing::debug!(error = %why, addresses = ?lock(&self.addresses), "cannot connect");
        Err(why)
    }
}

async fn dial_name(
    dialler: Arc<Dialler>,
    name: String,
    node: Option<NodeId>,
    tell: mpsc::UnboundedSender<Result<Open, ConnectError>>,
) {
    let addresses = match tokio::net::lookup_host(&name).await {
        Ok(addresses) => addresses,
        Err(error) => return drop(tell.send(Err(ConnectError::Failed(format!("{name}: {error}"))))),
    };
    for address in addresses {
        let (dialler, tell) = (Arc::clone(&dialler), tell.clone());
        tokio::spawn(async move { drop(tell.send(dialler.dial(address, node).await.map(Open))) });
    }
}
