//! Sends the gets and puts of a client that states no timeout and cannot retry them, as in a Redis pipeline.
//!
//! A request waits for admission for up to a minute. It then keeps its permit while it is repeated because its coordinator or
//! replicas are overloaded. Each has its own outcome, which is returned as soon as it is known.

use std::ops::Range;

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
    /// The attempts of the requests that were admitted together.
    attempts: Attempts,
    /// The requests that have met an overload. They are repeated together, once no other is in flight.
    overloaded: Vec<Completion>,
}

impl<'a> Batch<'a> {
    /// Creates a batch of `count` requests.
    #[must_use]
    pub fn new(handle: &'a Handle, count: usize) -> Self {
        Self {
            handle,
            requests: handle.requests(),
            unsent: 0..count,
            attempts: Attempts::start(),
            overloaded: Vec::new(),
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
        loop {
            if !self.requests.is_empty() {
                let completion = self.requests.next().await;
                match completion.response.as_ref().is_some_and(is_overload) {
                    true => self.overloaded.push(completion),
                    false => return Some(completion),
                }
            } else if self.overloaded.is_empty() {
                let first = self.unsent.next()?;
                if let Some(rejected) = self.admit(first, &attempt).await {
                    return Some(Completion { position: first, response: Some(rejected), permit: None });
                }
            } else if self.attempts.back_off().await {
                for Completion { position, permit, .. } in self.overloaded.drain(..) {
                    let request = attempt(position, self.attempts.timeout_ms);
                    self.handle.send(
                        &mut self.requests,
                        self.handle.shard_of(&request),
                        request,
                        position,
                        permit,
                    );
                }
            } else {
                let failed = self.overloaded.pop()?;
                self.handle
                    .shared
                    .record_retries_exhausted(Operation::from_request(&attempt(failed.position, 0)));
                return Some(failed);
            }
        }
    }

    /// Waits until the request at `first` is admitted, and sends it with all further ones that need not wait. Waiting with
    /// the permits of others could deadlock. Returns the response to the first if it is not admitted.
    async fn admit(
        &mut self,
        first: usize,
        attempt: &impl Fn(usize, u32) -> ClientRequest,
    ) -> Option<Response> {
        let handle = self.handle;
        let request = attempt(first, DEFAULT_TIMEOUT_MS);
        let shard = handle.shard_of(&request);
        let permit = match self.try_admit(shard, &request) {
            Some(permit) => Some(permit),
            None => Box::pin(handle.admission().admit_patient(shard, &handle.client_id)).await,
        };
        if permit.is_none() {
            handle.shared.record_retries_exhausted(Operation::from_request(&request));
            return Some(handle.reject(&request));
        }
        self.attempts = Attempts::start();
        handle.send(&mut self.requests, shard, request, first, permit);
        while !self.unsent.is_empty() {
            let request = attempt(self.unsent.start, DEFAULT_TIMEOUT_MS);
            let shard = handle.shard_of(&request);
            let Some(permit) = self.try_admit(shard, &request) else { break };
            handle.send(&mut self.requests, shard, request, self.unsent.start, Some(permit));
            self.unsent.start += 1;
        }
        None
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
