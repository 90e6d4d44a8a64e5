//! Calls over a link: sends a request and waits for its reply, with a timeout.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use crate::error::SendError;
use crate::frame::{Frame, Kind};
use crate::connection::Link;

/// The maximum number of concurrent calls on a link.
const CALLS: usize = 4_096;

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
pub struct Caller {
    link: Link,
    waiting: Arc<Mutex<Waiting>>,
    permits: Arc<Semaphore>,
}

#[derive(Debug, Default)]
struct Waiting {
    next: u64,
    closed: bool,
    calls: BTreeMap<u64, oneshot::Sender<ServerMessage>>,
}

impl Caller {
    /// Creates a caller for `link`. The link's owner must pass it the received frames ([`Caller::take`]) and tell it when
    /// the link closes ([`Caller::close`]).
    #[must_use]
    pub fn new(link: Link) -> Self {
        Self { link, waiting: Arc::default(), permits: Arc::new(Semaphore::new(CALLS)) }
    }

    /// The link of this caller.
    #[must_use]
    pub const fn link(&self) -> &Link {
        &self.link
    }

    /// Sends a request and waits for the reply. Dropping the future cancels the request.
    ///
    /// # Errors
    /// [`CallError`], which says whether the request may have been executed.
    pub async fn call(&self, method: u16, body: Bytes, within: Duration) -> Result<ServerMessage, CallError> {
        let permit = Arc::clone(&self.permits).try_acquire_owned().map_err(|_| SendError::Busy)?;
        let (answer, answered) = oneshot::channel();
        let id = self.register(answer)?;
        let guard = CallGuard { caller: self, id, done: false, _permit: permit };
        // 0 means no limit, as for calls of more than an hour.
        let ttl = u32::try_from(within.as_micros().max(1)).unwrap_or(0);
        self.link.send(Frame { kind: Kind::Request, method, id, ttl, body })?;
        guard.wait(answered, within).await
    }

    fn register(&self, answer: oneshot::Sender<ServerMessage>) -> Result<u64, SendError> {
        let mut waiting = self.waiting();
        if waiting.closed {
            return Err(SendError::Closed);
        }
        waiting.next += 1;
        let id = waiting.next;
        waiting.calls.insert(id, answer);
        self.link.note_awaited(true);
        Ok(id)
    }

    /// Takes frames that were received on the link. Frames that are not replies to open calls are dropped.
    pub fn take(&self, frames: Vec<Frame>) {
        let mut waiting = self.waiting();
        for frame in frames {
            if frame.kind == Kind::Reply
                && let Some(answer) = waiting.calls.remove(&frame.id)
            {
                // The call may just have been dropped.
                let _ = answer.send((frame.method, frame.body));
            }
        }
        self.link.note_awaited(!waiting.calls.is_empty());
    }

    /// Ends all calls with an unknown outcome.
    pub fn close(&self) {
        let mut waiting = self.waiting();
        waiting.closed = true;
        waiting.calls.clear();
    }

    fn waiting(&self) -> std::sync::MutexGuard<'_, Waiting> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Removes the call when it ends in any way.
struct CallGuard<'a> {
    caller: &'a Caller,
    id: u64,
    done: bool,
    _permit: OwnedSemaphorePermit,
}

impl CallGuard<'_> {
    async fn wait(
        mut self,
        answered: oneshot::Receiver<ServerMessage>,
        within: Duration,
    ) -> Result<ServerMessage, CallError> {
        let answer = tokio::time::timeout(within, answered).await;
        let answer = answer.ok().and_then(Result::ok);
        self.done = answer.is_some();
        answer.ok_or(CallError::Unknown)
    }
}

impl Drop for CallGuard<'_> {
    fn drop(&mut self) {
        if self.done {
            return;
        }
        let mut waiting = self.caller.waiting();
        if waiting.calls.remove(&self.id).is_some() {
            self.caller.link.note_awaited(!waiting.calls.is_empty());
            let _ = self.caller.link.send(Frame::signal(Kind::Cancel, self.id));
        }
    }
}
