//! Sends the gets and puts of a client that states no timeout and cannot retry them, as in a Redis pipeline.
//!
//! A request waits for admission for up to a minute. It then keeps its permit while it is repeated because its coordinator or
//! replicas are overloaded. Each has its own outcome, which is returned as soon as it is known.

use std::ops::Range;

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use gramme_api::{ClientRequest, Response};
use gramme_connections::turns;
use gramme_quorum::{DEFAULT_TIMEOUT_MS, RetryClass};

use super::Handle;
use super::admission::{Attempts, RequestPermit};
use super::request_queue::{Completion, Requests};
use crate::metrics::Operation;

/// Requests that run concurrently, and that are identified by their positions.
pub struct Batch<'a> {
    handle: &'a Handle,
    requests: Requests,
    /// The positions of the requests that have not been admitted.
    unsent: Range<usize>,
    /// The attempts of each request that has left `unsent`.
    attempts: Vec<Attempts>,
    /// The requests that have met an overload, and wait for their next attempt.
    pauses: FuturesUnordered<BoxFuture<'static, Paused>>,
}

/// A request after its pause, with its next attempt if it has one.
struct Paused {
    overloaded: Completion,
    attempts: Option<Attempts>,
}

impl<'a> Batch<'a> {
    /// Creates a batch of `count` requests.
    #[must_use]
    pub fn new(handle: &'a Handle, count: usize) -> Self {
        Self {
            handle,
            requests: handle.requests(),
            unsent: 0..count,
            attempts: Vec::with_capacity(count),
            pauses: FuturesUnordered::new(),
        }
    }

    /// Returns the position and the response of the next request that ends, or `None` if all have. There is no response if
    /// the node is shutting down.
    ///
    /// `attempt` creates the request at a position from the rest of its timeout, in milliseconds.
    pub async fn next(
        &mut self,
        attempt: impl Fn(usize, u32) -> ClientRequest,
    ) -> Option<(usize, Option<Response>)> {
        let Completion { position, response, .. } = self.next_completion(attempt).await?;
        // One task can receive many responses at once, and each may take long to render.
        turns::yield_if_due().await;
        Some((position, response))
    }

    /// Like [`Self::next`], but also returns the request's permit.
    pub(super) async fn next_completion(
        &mut self,
        attempt: impl Fn(usize, u32) -> ClientRequest,
    ) -> Option<Completion> {
        let handle = self.handle;
        loop {
            if self.requests.is_empty() && self.pauses.is_empty() {
                let first = self.unsent.next()?;
                if let Some(rejected) = self.admit(first, &attempt).await {
                    return Some(Completion { position: first, response: Some(rejected), permit: None });
                }
            }
            self.admit_without_waiting(&attempt);
            tokio::select! {
                biased;
                completion = self.requests.next(), if !self.requests.is_empty() => {
                    if !completion.response.as_ref().is_some_and(is_overload) {
                        return Some(completion);
                    }
                    let mut attempts = self.attempts[completion.position];
                    self.pauses.push(Box::pin(async move {
                        Paused { overloaded: completion, attempts: attempts.back_off().await.then_some(attempts) }
                    }));
                }
                Some(Paused { overloaded, attempts }) = self.pauses.next() => {
                    let position = overloaded.position;
                    let Some(attempts) = attempts else {
                        handle.shared.record_retries_exhausted(Operation::from_request(&attempt(position, 0)));
                        return Some(overloaded);
                    };
                    self.attempts[position] = attempts;
                    let request = attempt(position, attempts.timeout_ms);
                    handle.send(&mut self.requests, handle.shard_of(&request), request, position, overloaded.permit);
                }
            }
        }
    }

    /// Waits until the request at `position` is admitted, and sends it. Returns its response if it is not admitted.
    ///
    /// No other request may be in flight, because waiting with the permits of others could deadlock.
    async fn admit(
        &mut self,
        position: usize,
        attempt: &impl Fn(usize, u32) -> ClientRequest,
    ) -> Option<Response> {
        let handle = self.handle;
        let request = attempt(position, DEFAULT_TIMEOUT_MS);
        let shard = handle.shard_of(&request);
        let permit = match self.try_admit(shard, &request) {
            Some(permit) => Some(permit),
            None => Box::pin(handle.admission().admit_patient(shard, &handle.client_id)).await,
        };
        self.attempts.push(Attempts::start());
        if permit.is_none() {
            handle.shared.record_retries_exhausted(Operation::from_request(&request));
            return Some(handle.reject(&request));
        }
        handle.send(&mut self.requests, shard, request, position, permit);
        None
    }

    /// Sends the next requests, up to the first that would have to wait for admission.
    fn admit_without_waiting(&mut self, attempt: &impl Fn(usize, u32) -> ClientRequest) {
        let mut attempts = None;
        while !self.unsent.is_empty() {
            let request = attempt(self.unsent.start, DEFAULT_TIMEOUT_MS);
            let shard = self.handle.shard_of(&request);
            let Some(permit) = self.try_admit(shard, &request) else { return };
            self.handle.send(&mut self.requests, shard, request, self.unsent.start, Some(permit));
            self.attempts.push(*attempts.get_or_insert_with(Attempts::start));
            self.unsent.start += 1;
        }
    }

    fn try_admit(&self, shard: usize, request: &ClientRequest) -> Option<RequestPermit> {
        self.handle.admission().try_admit_patient(shard, &self.handle.client_id, request)
    }
}

/// Returns `true` if an overloaded node has not started the request.
fn is_overload(response: &Response) -> bool {
    match response {
        Response::Get(Err(error)) => error.is_overload(),
        Response::Put(Err(error)) | Response::Lock(Err(error)) => {
            error.retry_class() == RetryClass::Overloaded
        }
        _ => false,
    }
}
