//! Batches requests and responses between a client-serving thread and the workers.
//!
//! Waking a task on another thread takes a system call, even if that thread is running. A worker that is
//! woken for each request also sends a separate packet for each. Each client thread therefore has one queue
//! for both directions, which it drains after its other ready tasks have run. There is no batching delay, so
//! a single request is sent immediately.

use std::cell::RefCell;

use gramme_api::{ClientRequest, Response};
use tokio::sync::{mpsc, oneshot};

use crate::metrics::Interface;

/// The queue in which a thread that serves client connections batches its requests to the workers and their
/// responses.
///
/// It needs no bound, because each request holds a permit for a worker's queue and each response belongs to a
/// request.
type Queue = mpsc::UnboundedSender<Envelope>;

thread_local! {
    static QUEUE: RefCell<Option<Queue>> = const { RefCell::new(None) };
}

/// A client request sent to a worker from another thread, with its reply channel.
pub(super) struct QueuedRequest {
    pub(super) request: ClientRequest,
    pub(super) reply: Reply,
}

/// The channel that returns a response to the requesting task.
pub(super) struct Reply {
    to: oneshot::Sender<Response>,
    via: Option<Queue>,
    /// The interface on which the request arrived, or `None` if the node itself sent it.
    pub(super) interface: Option<Interface>,
}

enum Envelope {
    Request(mpsc::Sender<QueuedRequest>, mpsc::OwnedPermit<QueuedRequest>, QueuedRequest),
    Response(oneshot::Sender<Response>, Response),
}

/// Installs the current client-serving thread's queue, and keeps forwarding its requests to the workers and
/// its responses to the waiting tasks. Never returns.
pub(crate) async fn run_request_queue() {
    let ((queue, mut receiver), mut batch) = (mpsc::unbounded_channel(), Vec::new());
    QUEUE.set(Some(queue));
    while receiver.recv_many(&mut batch, usize::MAX).await > 0 {
        batch.drain(..).for_each(Envelope::deliver);
    }
}

/// Sends a request to a worker and waits for the response. Returns `None` if the node is shutting down.
pub(super) async fn send_request(
    worker: &mpsc::Sender<QueuedRequest>,
    request: ClientRequest,
    interface: Option<Interface>,
) -> Option<Response> {
    let permit = worker.clone().reserve_owned().await.ok()?;
    let (to, response_rx) = oneshot::channel();
    QUEUE.with_borrow(|queue| {
        let reply = Reply { to, via: queue.clone(), interface };
        Envelope::Request(worker.clone(), permit, QueuedRequest { request, reply }).send(queue.as_ref());
    });
    response_rx.await.ok()
}

impl Reply {
    /// Returns `true` if the requesting task no longer waits for the response.
    pub(super) fn is_closed(&self) -> bool {
        self.to.is_closed()
    }

    pub(super) fn send(self, response: Response) {
        Envelope::Response(self.to, response).send(self.via.as_ref());
    }
}

/// Delivery of queued requests and responses, which ignores send errors because the recipient may have
/// exited.
impl Envelope {
    fn send(self, via: Option<&Queue>) {
        match via {
            Some(queue) => drop(queue.send(self)),
            None => self.deliver(),
        }
    }

    fn deliver(self) {
        match self {
            // With a permit, the queue of an exited worker would still accept the request, which would never
            // get a response.
            Self::Request(worker, ..) if worker.is_closed() => {}
            Self::Request(_, permit, queued) => drop(permit.send(queued)),
            Self::Response(to, response) => drop(to.send(response)),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::time::Duration;

    use futures_util::FutureExt;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn queued_request_resolves_when_worker_exits() {
        tokio::spawn(run_request_queue());
        tokio::task::yield_now().await;
        let (worker, requests) = mpsc::channel(1);
        let mut pending = pin!(send_request(&worker, ClientRequest::Status, None));
        assert!(pending.as_mut().now_or_never().is_none() && requests.is_empty());
        drop(requests);
        assert!(matches!(tokio::time::timeout(Duration::from_secs(60), pending).await, Ok(None)));
    }
}
