//! Passes requests from client tasks to the workers, and their responses back.
//!
//! Waking a task on another thread takes a system call, even if that thread is running. A task on a worker
//! thread therefore gives each request to that thread's worker, which runs after the other ready tasks. The
//! worker steps the requests together, and treats those for other shards like messages from a connection.
//! There is no batching delay, so a single request is sent immediately.
//!
//! The responses to a task's requests collect in one mailbox, and only the first wakes the task. The wakers of another thread's
//! tasks go through one queue, so that a batch wakes that thread only once.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Poll, Waker};

use gramme_api::{ClientRequest, Response};
use parking_lot::Mutex;
use tokio::sync::mpsc;

use super::admission::RequestPermit;
use crate::metrics::Interface;

/// The queue of wakers for the tasks of one thread. It needs no bound, because each belongs to a request.
type WakerQueue = mpsc::UnboundedSender<Waker>;

thread_local! {
    /// The index of this thread's worker and the thread's queue of wakers, if this is a worker thread.
    static WORKER: RefCell<Option<(usize, WakerQueue)>> = const { RefCell::new(None) };
}

/// The request queue of a worker. It needs no bound, because each request has a permit.
pub(super) type RequestQueue = mpsc::UnboundedSender<QueuedRequest>;

/// A response on its way to the requesting task. The permit limits these, because their memory is not reserved yet.
pub(super) struct Completion {
    /// The number that the task has given to the request.
    pub(super) position: usize,
    /// `None` if the node is shutting down.
    pub(super) response: Option<Response>,
    pub(super) permit: Option<RequestPermit>,
}

/// A client request on its way to a shard, with its reply channel.
pub(super) struct QueuedRequest {
    pub(super) shard: usize,
    pub(super) request: ClientRequest,
    pub(super) reply: Reply,
}

/// The responses that a task has not taken yet.
struct Mailbox {
    state: Mutex<MailboxState>,
    /// The task's worker and its queue of wakers, if the task runs on a worker thread.
    home: Option<(usize, WakerQueue)>,
    interface: Option<Interface>,
}

#[derive(Default)]
struct MailboxState {
    completions: VecDeque<Completion>,
    waker: Option<Waker>,
    is_closed: bool,
}

/// The requests of one task that are in flight.
pub(super) struct Requests {
    mailbox: Arc<Mailbox>,
    in_flight: usize,
}

/// The channel that returns one response to the requesting task. Dropping it tells the task that the node is shutting down.
pub(super) struct Reply {
    /// `None` once the response is sent.
    mailbox: Option<Arc<Mailbox>>,
    position: usize,
    permit: Option<RequestPermit>,
}

/// Directs the requests of the current thread to the worker with `index`, and spawns the task that wakes their tasks.
pub(super) fn attach_thread(index: usize) {
    let (queue, mut receiver) = mpsc::unbounded_channel();
    let mut wakers = Vec::new();
    WORKER.set(Some((index, queue)));
    tokio::spawn(async move {
        while receiver.recv_many(&mut wakers, usize::MAX).await > 0 {
            wakers.drain(..).for_each(Waker::wake);
        }
    });
}

impl Requests {
    /// Creates an empty set for requests that have arrived on `interface`, or that the node itself sends if that is `None`.
    pub(super) fn new(interface: Option<Interface>) -> Self {
        let mailbox = Mailbox { state: Mutex::default(), home: WORKER.with_borrow(Clone::clone), interface };
        Self { mailbox: Arc::new(mailbox), in_flight: 0 }
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.in_flight == 0
    }

    /// Queues a request for a shard. Its completion has the given `position` and `permit`.
    pub(super) fn send(
        &mut self,
        queues: &[RequestQueue],
        shard: usize,
        request: ClientRequest,
        position: usize,
        permit: Option<RequestPermit>,
    ) {
        self.in_flight += 1;
        let worker = self.mailbox.home.as_ref().map_or(shard, |(worker, _)| *worker);
        let reply = Reply { mailbox: Some(Arc::clone(&self.mailbox)), position, permit };
        drop(queues[worker].send(QueuedRequest { shard, request, reply }));
    }

    /// Waits for the next completion. A request must be in flight.
    pub(super) async fn next(&mut self) -> Completion {
        let completion = std::future::poll_fn(|cx| {
            let mut state = self.mailbox.state.lock();
            if let Some(completion) = state.completions.pop_front() {
                return Poll::Ready(completion);
            }
            state.waker = Some(cx.waker().clone());
            Poll::Pending
        })
        .await;
        self.in_flight -= 1;
        completion
    }
}

impl Drop for Requests {
    fn drop(&mut self) {
        let closed = MailboxState { is_closed: true, ..MailboxState::default() };
        let unread = std::mem::replace(&mut *self.mailbox.state.lock(), closed);
        drop(unread);
    }
}

impl Reply {
    /// Returns the interface on which the request arrived, or `None` if the node itself sent it.
    pub(super) fn interface(&self) -> Option<Interface> {
        self.mailbox.as_ref()?.interface
    }

    /// Returns `true` if the requesting task no longer waits for the response.
    pub(super) fn is_closed(&self) -> bool {
        self.mailbox.as_ref().is_none_or(|mailbox| mailbox.state.lock().is_closed)
    }

    /// Records that the shard has taken the request.
    pub(super) fn leave_queue(&mut self) {
        if matches!(self.permit, Some(RequestPermit::Queued { .. })) {
            self.permit = None;
        }
    }

    pub(super) fn send(mut self, response: Response) {
        self.complete(Some(response));
    }

    fn complete(&mut self, response: Option<Response>) {
        let Some(mailbox) = self.mailbox.take() else { return };
        let mut state = mailbox.state.lock();
        if state.is_closed {
            return;
        }
        state.completions.push_back(Completion {
            position: self.position,
            response,
            permit: self.permit.take(),
        });
        let Some(waker) = state.waker.take() else { return };
        drop(state);
        let current =
            WORKER.try_with(|worker| worker.borrow().as_ref().map(|(index, _)| *index)).ok().flatten();
        match &mailbox.home {
            Some((home, wakers)) if current != Some(*home) => drop(wakers.send(waker)),
            Some(_) | None => waker.wake(),
        }
    }
}

impl Drop for Reply {
    fn drop(&mut self) {
        self.complete(None);
    }
}
