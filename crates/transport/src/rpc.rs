//! Request-reply calls over a connection, with timeouts and cancellation.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use crate::connection::Connection;
use crate::error::SendError;
use crate::frame::{Frame, Kind};

/// The maximum number of concurrent calls on one connection.
const MAX_CONCURRENT_CALLS: usize = 4_096;

/// Error returned if a call received no reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CallError {
    /// The request was not sent, or the server discarded it for lack of memory. It has not been executed.
    #[error("the request was not sent: {0}")]
    NotSent(#[from] SendError),
    /// The request was sent, but no reply arrived before the timeout expired or the connection closed.
    #[error("the request was sent, but no reply arrived")]
    Unknown,
}

/// A server's reply, as its message type number and its body.
pub type ServerMessage = (u16, Bytes);

type CallResult = Result<ServerMessage, CallError>;

/// An RPC client that sends requests on one connection and matches replies to them.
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
    calls: BTreeMap<u64, PendingCall>,
}

#[derive(Debug)]
struct PendingCall {
    reply_tx: oneshot::Sender<CallResult>,
    /// The call's share of the limit on concurrent calls, or `None` if the server may hold it for a long time.
    permit: Option<OwnedSemaphorePermit>,
}

impl RpcClient {
    /// Creates an RPC client for `connection`.
    ///
    /// The caller must pass it the connection's received frames ([`RpcClient::handle_frames`]) and notify it
    /// when the connection closes ([`RpcClient::close`]).
    #[must_use]
    pub fn new(connection: Connection) -> Self {
        Self { connection, pending: Arc::default(), permits: Arc::new(Semaphore::new(MAX_CONCURRENT_CALLS)) }
    }

    /// Returns the underlying connection.
    #[must_use]
    pub const fn connection(&self) -> &Connection {
        &self.connection
    }

    /// Sends a request and waits for the reply. Dropping the future cancels the request.
    ///
    /// # Errors
    ///
    /// Returns a [`CallError`] that indicates whether the request may have been executed.
    pub async fn call(
        &self,
        method: u16,
        body: Bytes,
        timeout: Duration,
    ) -> Result<ServerMessage, CallError> {
        let permit = Arc::clone(&self.permits).try_acquire_owned().map_err(|_| SendError::Busy)?;
        self.send_call(method, body, timeout, Some(permit)).await
    }

    /// Sends a request like [`call`](Self::call), without counting it toward the limit on concurrent calls.
    ///
    /// This is for requests that the server holds for a long time, and whose number it limits itself. A server
    /// that sends [`Kind::GoAway`] does not get to finish them.
    ///
    /// # Errors
    ///
    /// Returns a [`CallError`] that indicates whether the request may have been executed.
    pub async fn call_unlimited(
        &self,
        method: u16,
        body: Bytes,
        timeout: Duration,
    ) -> Result<ServerMessage, CallError> {
        self.send_call(method, body, timeout, None).await
    }

    async fn send_call(
        &self,
        method: u16,
        body: Bytes,
        timeout: Duration,
        permit: Option<OwnedSemaphorePermit>,
    ) -> CallResult {
        let (reply_tx, reply_rx) = oneshot::channel();
        let id = self.register(PendingCall { reply_tx, permit })?;
        let guard = CallGuard { rpc: self, id, done: false };
        // A timeout of more than about an hour does not fit, and is sent as 0 (no limit).
        let ttl = u32::try_from(timeout.as_micros().max(1)).unwrap_or(0);
        self.connection.send(Frame { kind: Kind::Request, method, id, ttl, body })?;
        guard.wait(reply_rx, timeout).await
    }

    fn register(&self, call: PendingCall) -> Result<u64, SendError> {
        let mut pending = self.pending();
        if pending.closed {
            return Err(SendError::Closed);
        }
        pending.next += 1;
        let id = pending.next;
        pending.calls.insert(id, call);
        self.connection.set_awaiting_reply(true);
        Ok(id)
    }

    /// Completes pending RPC calls with the replies and cancellations received on the connection, and obeys
    /// [`Kind::GoAway`]. Other frames are dropped.
    pub fn handle_frames(&self, frames: Vec<Frame>) {
        let mut pending = self.pending();
        for frame in frames {
            let result = match frame.kind {
                Kind::Reply => Ok((frame.method, frame.body)),
                Kind::Cancel => Err(CallError::NotSent(SendError::Busy)),
                Kind::GoAway => {
                    pending.closed = true;
                    continue;
                }
                Kind::Request | Kind::Ping | Kind::Pong => continue,
            };
            if let Some(call) = pending.calls.remove(&frame.id) {
                // The call may just have been dropped.
                let _ = call.reply_tx.send(result);
            }
        }
        self.on_calls_ended(&pending);
    }

    fn on_calls_ended(&self, pending: &PendingCalls) {
        self.connection.set_awaiting_reply(!pending.calls.is_empty());
        if pending.closed && pending.calls.values().all(|call| call.permit.is_none()) {
            self.connection.close("the server is going away");
        }
    }

    /// Closes the RPC client, failing all pending calls with an unknown outcome and rejecting new calls.
    pub fn close(&self) {
        let mut pending = self.pending();
        pending.closed = true;
        pending.calls.clear();
    }

    fn pending(&self) -> parking_lot::MutexGuard<'_, PendingCalls> {
        self.pending.lock()
    }
}

/// A guard that unregisters and cancels a pending call if the call ends without a reply.
struct CallGuard<'a> {
    rpc: &'a RpcClient,
    id: u64,
    done: bool,
}

impl CallGuard<'_> {
    async fn wait(
        mut self,
        reply_rx: oneshot::Receiver<CallResult>,
        timeout: Duration,
    ) -> Result<ServerMessage, CallError> {
        let response = tokio::time::timeout(timeout, reply_rx).await;
        let response = response.ok().and_then(Result::ok);
        self.done = response.is_some();
        response.unwrap_or(Err(CallError::Unknown))
    }
}

impl Drop for CallGuard<'_> {
    fn drop(&mut self) {
        if self.done {
            return;
        }
        let mut pending = self.rpc.pending();
        if pending.calls.remove(&self.id).is_some() {
            let _ = self.rpc.connection.send(Frame::control(Kind::Cancel, self.id));
            self.rpc.on_calls_ended(&pending);
        }
    }
}
