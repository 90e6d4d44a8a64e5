//! Passes requests from client tasks to the workers, and their responses back.
//!
//! Waking a task on another thread takes a system call, even if that thread is running. A task on a worker
//! thread therefore gives each request to that thread's worker, which runs after the other ready tasks. The
//! worker steps the requests together, and treats those for other shards like messages from a connection.
//! Responses return through one queue per thread, so that a batch wakes the thread only once. There is no
//! batching delay, so a single request is sent immediately.

use std::cell::RefCell;

use gramme_api::{ClientRequest, Response};
use tokio::sync::{mpsc, oneshot};

use super::admission::RequestPermit;
use crate::metrics::Interface;

/// The queue of responses for the tasks of one thread. It needs no bound, because each belongs to a request.
type ResponseQueue = mpsc::UnboundedSender<(oneshot::Sender<Completion>, Completion)>;

thread_local! {
    /// The index of this thread's worker and the thread's response queue, if this is a worker thread.
    static WORKER: RefCell<Option<(usize, ResponseQueue)>> = const { RefCell::new(None) };
}

/// The request queue of a worker. It needs no bound, because each request has a permit.
pub(super) type RequestQueue = mpsc::UnboundedSender<QueuedRequest>;

/// A response on its way to the requesting task. The permit limits these, because their memory is not reserved yet.
pub(super) struct Completion {
    pub(super) response: Response,
    pub(super) permit: Option<RequestPermit>,
}

/// A client request on its way to a shard, with its reply channel.
pub(super) struct QueuedRequest {
    pub(super) shard: usize,
    pub(super) request: ClientRequest,
    pub(super) reply: Reply,
}

/// The channel that returns a response to the requesting task.
pub(super) struct Reply {
    to: oneshot::Sender<Completion>,
    via: Option<ResponseQueue>,
    permit: Option<RequestPermit>,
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
    permit: RequestPermit,
    interface: Option<Interface>,
) -> Option<Completion> {
    enqueue(queues, shard, request, Some(permit), interface).await.ok()
}

/// Queues a request for a shard. The result fails if the node is shutting down.
pub(super) fn enqueue(
    queues: &[RequestQueue],
    shard: usize,
    request: ClientRequest,
    permit: Option<RequestPermit>,
    interface: Option<Interface>,
) -> oneshot::Receiver<Completion> {
    let (to, response_rx) = oneshot::channel();
    let (worker, via) = WORKER.with_borrow(Clone::clone).unzip();
    let reply = Reply { to, via, permit, interface };
    drop(queues[worker.unwrap_or(shard)].send(QueuedRequest { shard, request, reply }));
    response_rx
}

impl Reply {
    /// Returns `true` if the requesting task no longer waits for the response.
    pub(super) fn is_closed(&self) -> bool {
        self.to.is_closed()
    }

    /// Records that the shard has taken the request.
    pub(super) fn leave_queue(&mut self) {
        if matches!(self.permit, Some(RequestPermit::Queued { .. })) {
            self.permit = None;
        }
    }

    pub(super) fn send(self, response: Response) {
        let response = Completion { response, permit: self.permit };
        match self.via {
            Some(queue) => drop(queue.send((self.to, response))),
            None => deliver((self.to, response)),
        }
    }
}

/// Passes a response to the requesting task, unless that task has exited.
fn deliver((to, response): (oneshot::Sender<Completion>, Completion)) {
    drop(to.send(response));
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt;
    use gramme_admission::FairPool;

    use super::*;
    use crate::driver::ClientId;

    #[tokio::test]
    async fn request_goes_to_own_worker_and_resolves_when_it_exits() {
        attach_thread(0);
        let (queues, receivers): (Vec<_>, Vec<_>) =
            (0..2).map(|_| mpsc::unbounded_channel::<QueuedRequest>()).unzip();
        let pool = FairPool::new(1);
        let permit = RequestPermit::Queued { _permit: pool.acquire(ClientId::User("a".into()), 1).await };
        let mut pending = pin!(send_request(&queues, 1, ClientRequest::Status, permit, None));
        assert!(pending.as_mut().now_or_never().is_none());
        assert_eq!((receivers[0].len(), receivers[1].len()), (1, 0));
        assert_eq!(pool.used(), 1);
        drop(receivers);
        assert!(pending.await.is_none());
    }

    #[tokio::test]
    async fn canceled_request_keeps_permit_until_shard_responds() {
        let (queue, mut receiver) = mpsc::unbounded_channel::<QueuedRequest>();
        let pool = FairPool::new(1);
        let permit = RequestPermit::Page { _permit: pool.acquire(ClientId::User("a".into()), 1).await };
        assert!(send_request(&[queue], 0, ClientRequest::Status, permit, None).now_or_never().is_none());
        let mut reply = receiver.recv().await.expect("a request").reply;
        reply.leave_queue();
        assert_eq!(pool.used(), 1);
        reply.send(Response::Accepted);
        assert_eq!(pool.used(), 0);
    }
}
