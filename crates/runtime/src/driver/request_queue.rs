//! Passes requests from client tasks to the workers, and their responses back.
//!
//! Waking a task on another thread takes a system call, even if that thread is running. A task on a worker
//! thread therefore gives each request to that thread's worker, which runs after the other ready tasks. The
//! worker steps the requests together, and treats those for other shards like messages from a connection.
//! Responses return through one queue per thread, so that a batch wakes the thread only once. There is no
//! batching delay, so a single request is sent immediately.

use std::cell::RefCell;
use std::sync::Arc;

use gramme_admission::FairPool;
use gramme_api::{ClientRequest, Response};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};

use super::ClientId;
use crate::metrics::Interface;

/// The maximum number of requests that are queued for one shard. Further senders wait.
const MAX_QUEUED_REQUESTS: usize = 4_096;

/// The queue of responses for the tasks of one thread. It needs no bound, because each belongs to a request.
type ResponseQueue = mpsc::UnboundedSender<(oneshot::Sender<Response>, Response)>;

thread_local! {
    /// The index of this thread's worker and the thread's response queue, if this is a worker thread.
    static WORKER: RefCell<Option<(usize, ResponseQueue)>> = const { RefCell::new(None) };
}

/// The request queue of a worker, and the capacity of its shard.
pub(super) struct RequestQueue {
    sender: mpsc::UnboundedSender<QueuedRequest>,
    /// The permits for the requests to this worker's shard, in whichever worker's queue they are.
    capacity: Arc<Semaphore>,
    /// The gets, puts and range queries of HTTP and Redis clients that are in progress in this worker's shard.
    pub(super) in_progress: Arc<FairPool<ClientId>>,
}

impl RequestQueue {
    /// Creates the queue of a shard that admits `max_requests` requests at once.
    pub(super) fn new(max_requests: usize) -> (Self, mpsc::UnboundedReceiver<QueuedRequest>) {
        let (sender, receiver) = mpsc::unbounded_channel();
        let capacity = Arc::new(Semaphore::new(MAX_QUEUED_REQUESTS));
        let in_progress = FairPool::new(max_requests as u64);
        (Self { sender, capacity, in_progress }, receiver)
    }
}

/// A client request on its way to a shard, with its reply channel.
pub(super) struct QueuedRequest {
    pub(super) shard: usize,
    pub(super) request: ClientRequest,
    pub(super) reply: Reply,
}

/// The channel that returns a response to the requesting task.
pub(super) struct Reply {
    to: oneshot::Sender<Response>,
    via: Option<ResponseQueue>,
    /// The request's share of the shard's queue capacity, until the shard takes the request.
    pub(super) permit: Option<OwnedSemaphorePermit>,
    /// The interface on which the request arrived, or `None` if the node itself sent it.
    pub(super) interface: Option<Interface>,
}

/// Directs the requests of the current thread to the worker with `index`, and spawns the task that delivers
/// their responses.
pub(super) fn attach_thread(index: usize) {
    let (queue, mut receiver) = mpsc::unbounded_channel();
    let mut batch = Vec::new();
    WORKER.set(Some((index, queue)));
    tokio::spawn(async move {
        while receiver.recv_many(&mut batch, usize::MAX).await > 0 {
            for response in batch.drain(..) {
                deliver(response);
            }
        }
    });
}

/// Sends a request to a shard and waits for the response. Returns `None` if the node is shutting down.
pub(super) async fn send_request(
    queues: &[RequestQueue],
    shard: usize,
    request: ClientRequest,
    interface: Option<Interface>,
) -> Option<Response> {
    let permit = Some(Arc::clone(&queues[shard].capacity).acquire_owned().await.ok()?);
    let (to, response_rx) = oneshot::channel();
    let (worker, via) = WORKER.with_borrow(Clone::clone).unzip();
    let reply = Reply { to, via, permit, interface };
    queues[worker.unwrap_or(shard)].sender.send(QueuedRequest { shard, request, reply }).ok()?;
    response_rx.await.ok()
}

impl Reply {
    /// Returns `true` if the requesting task no longer waits for the response.
    pub(super) fn is_closed(&self) -> bool {
        self.to.is_closed()
    }

    pub(super) fn send(self, response: Response) {
        match self.via {
            Some(queue) => drop(queue.send((self.to, response))),
            None => deliver((self.to, response)),
        }
    }
}

/// Passes a response to the requesting task, unless that task has exited.
fn deliver((to, response): (oneshot::Sender<Response>, Response)) {
    drop(to.send(response));
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn request_goes_to_own_worker_and_resolves_when_it_exits() {
        attach_thread(0);
        let (queues, receivers): (Vec<_>, Vec<_>) = (0..2).map(|_| RequestQueue::new(1)).unzip();
        let mut pending = pin!(send_request(&queues, 1, ClientRequest::Status, None));
        assert!(pending.as_mut().now_or_never().is_none());
        assert_eq!((receivers[0].len(), receivers[1].len()), (1, 0));
        assert_eq!(queues[1].capacity.available_permits(), MAX_QUEUED_REQUESTS - 1);
        drop(receivers);
        assert!(pending.await.is_none());
    }
}
