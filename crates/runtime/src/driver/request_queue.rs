//! Requests and answers between a thread that serves many clients and the lanes.
//!
//! To wake a task on another thread takes a system call, even while that thread is awake. And a lane that is woken for each request
//! sends a packet for each. So such a thread has one queue for both directions, which it empties when its other tasks have had their
//! turn. Nothing waits for company: a single request goes at once.

use std::cell::RefCell;

use gramme_api::{ClientRequest, Response};
use tokio::sync::{mpsc, oneshot};

/// It needs no bound: each request has its place in a lane's queue, and each answer a request.
type Queue = mpsc::UnboundedSender<Mail>;

thread_local! {
    static QUEUE: RefCell<Option<Queue>> = const { RefCell::new(None) };
}

/// A request from another thread.
pub(super) struct Ask {
    pub(super) request: ClientRequest,
    pub(super) reply: Reply,
}

/// The way back to whoever has asked.
pub(super) struct Reply {
    to: oneshot::Sender<Response>,
    through: Option<Queue>,
}

enum Mail {
    Request(mpsc::Sender<Ask>, mpsc::OwnedPermit<Ask>, Ask),
    Answer(oneshot::Sender<Response>, Response),
}

/// Gives this thread a queue, and delivers what is in it. Never ends.
pub async fn deliver_mail() {
    let ((queue, mut mail), mut taken) = (mpsc::unbounded_channel(), Vec::new());
    QUEUE.set(Some(queue));
    while mail.recv_many(&mut taken, usize::MAX).await > 0 {
        taken.drain(..).for_each(Mail::deliver);
    }
}

/// Sends a request to a lane, and waits for the answer. There is none if the node is shutting down.
pub(super) async fn ask(lane: &mpsc::Sender<Ask>, request: ClientRequest) -> Option<Response> {
    let place = lane.clone().reserve_owned().await.ok()?;
    let (to, answer) = oneshot::channel();
    QUEUE.with_borrow(|queue| {
        let reply = Reply { to, through: queue.clone() };
        Mail::Request(lane.clone(), place, Ask { request, reply }).send(queue.as_ref());
    });
    answer.await.ok()
}

impl Reply {
    pub(super) fn send(self, response: Response) {
        Mail::Answer(self.to, response).send(self.through.as_ref());
    }
}

/// Whoever it is for may be gone.
impl Mail {
    fn send(self, through: Option<&Queue>) {
        match through {
            Some(queue) => drop(queue.send(self)),
            None => self.deliver(),
        }
    }

    fn deliver(self) {
        match self {
            // The queue of a lane that has ended would still take it, and nobody would answer.
            Self::Request(lane, ..) if lane.is_closed() => {}
            Self::Request(_, place, ask) => drop(place.send(ask)),
            Self::Answer(to, response) => drop(to.send(response)),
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
    async fn nobody_waits_for_a_lane_that_ends_while_the_request_is_in_the_mail() {
        tokio::spawn(deliver_mail());
        tokio::task::yield_now().await;
        let (lane, asks) = mpsc::channel(1);
        let mut asked = pin!(ask(&lane, ClientRequest::Status));
        assert!(asked.as_mut().now_or_never().is_none() && asks.is_empty());
        drop(asks);
        assert!(matches!(tokio::time::timeout(Duration::from_secs(60), asked).await, Ok(None)));
    }
}
