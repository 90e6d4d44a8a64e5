//! Calls over a link: sends a request and waits for its reply, with a timeout.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use crate::connection::Connection;
use crate::error::SendError;
use crate::frame::{Frame, Kind};

/// The maximum number of concurrent calls on a link.
const MAX_CONCURRENT_CALLS: usize = 4_096;

/// Why a call returned no reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// No part of the request was sent.
    #[error("the request was not sent: {0}")]
    NotSent(#[from] SendError),
    /// The request was sent, but no reply arrived before the timeout or the end of the connection.
    #[error("the request was sent, but no reply arrived")]
    Unknown,
}

/// A reply: the number of its message type, and its body.
pub type ServerMessage = (u16, Bytes);

/// The calling side of a link.
#[derive(Clone, Debug)]
pub struct RpcClient {
    connection: Connection,
    pending: Arc<Mutex<PendingCalls>>,
    permits: Arc<Semaphore>,
}

#[derive(Debug, Default)]
struct PendingCalls {
    next: u64,
    closed: bool,
    calls: BTreeMap<u64, oneshot::Sender<ServerMessage>>,
}

impl RpcClient {
    /// Creates a caller for `link`. The link's owner must pass it the received frames ([`RpcClient::handle_frames`]) and tell it when
    /// the link closes ([`RpcClient::close`]).
    #[must_use]
    pub fn new(connection: Connection) -> Self {
        Self { connection, pending: Arc::default(), permits: Arc::new(Semaphore::new(MAX_CONCURRENT_CALLS)) }
    }

    /// The link of this caller.
    #[must_use]
    pub const fn connection(&self) -> &Connection {
        &self.connection
    }

    /// Sends a request and waits for the reply. Dropping the future cancels the request.
    ///
    /// # Errors
    /// [`CallError`], which says whether the request may have been executed.
    pub async fn call(
        &self,
        method: u16,
        body: Bytes,
        timeout: Duration,
    ) -> Result<ServerMessage, CallError> {
        let permit = Arc::clone(&self.permits).try_acquire_owned().map_err(|_| SendError::Busy)?;
        let (reply_tx, reply_rx) = oneshot::channel();
        let id = self.register(reply_tx)?;
        let guard = CallGuard { rpc: self, id, done: false, _permit: permit };
        // 0 means no limit, as for calls of more than an hour.
        let ttl = u32::try_from(timeout.as_micros().max(1)).unwrap_or(0);
        self.connection.send(Frame { kind: Kind::Request, method, id, ttl, body })?;
        guard.wait(reply_rx, timeout).await
    }

    fn register(&self, reply_tx: oneshot::Sender<ServerMessage>) -> Result<u64, SendError> {
        let mut pending = self.pending();
        if pending.closed {
            return Err(SendError::Closed);
        }
        pending.next += 1;
        let id = pending.next;
        pending.calls.insert(id, reply_tx);
        self.connection.set_awaiting_reply(true);
        Ok(id)
    }

    /// Takes frames that were received on the link. Frames that are not replies to open calls are dropped.
    pub fn handle_frames(&self, frames: Vec<Frame>) {
        let mut pending = self.pending();
        for frame in frames {
            if frame.kind == Kind::Reply
                && let Some(reply_tx) = pending.calls.remove(&frame.id)
            {
                // The call may just have been dropped.
                let _ = reply_tx.send((frame.method, frame.body));
            }
        }
        self.connection.set_awaiting_reply(!pending.calls.is_empty());
    }

    /// Ends all calls with an unknown outcome.
    pub fn close(&self) {
        let mut pending = self.pending();
        pending.closed = true;
        pending.calls.clear();
    }

    fn pending(&self) -> std::sync::MutexGuard<'_, PendingCalls> {
        self.pending.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Removes the call when it ends in any way.
struct CallGuard<'a> {
    rpc: &'a RpcClient,
    id: u64,
    done: bool,
    _permit: OwnedSemaphorePermit,
}

impl CallGuard<'_> {
    async fn wait(
        mut self,
        reply_rx: oneshot::Receiver<ServerMessage>,
        timeout: Duration,
    ) -> Result<ServerMessage, CallError> {
        let response = tokio::time::timeout(timeout, reply_rx).await;
        let response = response.ok().and_then(Result::ok);
        self.done = response.is_some();
        response.ok_or(CallError::Unknown)
    }
}

impl Drop for CallGuard<'_> {
    fn drop(&mut self) {
        if self.done {
            return;
        }
        let mut pending = self.rpc.pending();
        if pending.calls.remove(&self.id).is_some() {
            self.rpc.connection.set_awaiting_reply(!pending.calls.is_empty());
            let _ = self.rpc.connection.send(Frame::control(Kind::Cancel, self.id));
        }
    }
}
