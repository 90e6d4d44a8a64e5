//! The locks that a client task holds on Redis keys.

use std::pin::Pin;
use std::sync::Arc;

use gramme_api::{ClientLock, ClientRequest, ClientUnlock, LockGrant, LockPurpose, Response};
use gramme_object::Key;
use gramme_wire::peer::{LockMode, LockTicket};
use parking_lot::Mutex;

use super::admission::RequestPermit;
use super::request_queue::Completion;
use super::{Batch, Handle};
use crate::requests::RequestError;

/// The locks on some keys, which are identified by their position in the request. Dropping it releases those that remain.
pub struct HeldLocks {
    handle: Handle,
    set: u64,
    turn: u8,
    tickets: Mutex<Vec<Option<LockTicket>>>,
    /// The admission of all requests that use the locks, or `None` if no key was locked.
    permit: Option<RequestPermit>,
}

type LockFuture = dyn Future<Output = Result<HeldLocks, RequestError>> + Send;

/// A request for locks. If its client task is dropped, it continues in the background, and then releases them.
struct Acquisition(Option<Pin<Box<LockFuture>>>);

impl Drop for Acquisition {
    fn drop(&mut self) {
        if let (Some(request), Ok(runtime)) = (self.0.take(), tokio::runtime::Handle::try_current()) {
            runtime.spawn(async { drop(request.await) });
        }
    }
}

impl HeldLocks {
    /// Locks `keys`, which must be in ascending order. Unless the purpose is `Program`, the result may hold no lock.
    pub async fn acquire(
        handle: &Handle,
        keys: &Arc<[(Key, LockMode)]>,
        purpose: LockPurpose,
    ) -> Result<Self, RequestError> {
        let mut acquisition = Acquisition(None);
        let outcome =
            acquisition.0.insert(Box::pin(Self::request(handle.clone(), Arc::clone(keys), purpose))).await;
        acquisition.0 = None;
        outcome
    }

    async fn request(
        handle: Handle,
        keys: Arc<[(Key, LockMode)]>,
        purpose: LockPurpose,
    ) -> Result<Self, RequestError> {
        let attempt =
            |_, timeout_ms| ClientRequest::Lock(ClientLock { keys: Arc::clone(&keys), purpose, timeout_ms });
        let completion = Batch::new(&handle, 1).next_completion(attempt).await;
        let Some(Completion { response: Some(Response::Lock(result)), permit, .. }) = completion else {
            return Err(RequestError::ShuttingDown { is_write: false });
        };
        let LockGrant { set, turn, tickets } = result.map_err(RequestError::Put)?;
        let permit = permit.filter(|_| tickets.iter().any(Option::is_some));
        Ok(Self { handle, set, turn, tickets: Mutex::new(tickets), permit })
    }

    /// Returns the ticket for the key at `position`, unless it is not locked or has been released.
    pub fn ticket(&self, position: usize) -> Option<LockTicket> {
        self.tickets.lock()[position]
    }

    /// Records that a put has released the key at `position`.
    pub fn mark_released(&self, position: usize) {
        self.tickets.lock()[position] = None;
    }

    /// Releases the keys at `positions`, without waiting for their coordinators.
    pub fn release(&self, positions: impl Iterator<Item = usize>) {
        let mut tickets = self.tickets.lock();
        let keys: Vec<usize> = positions.filter(|at| tickets[*at].take().is_some()).collect();
        if !keys.is_empty() {
            self.unlock(keys, false);
        }
    }

    fn unlock(&self, keys: Vec<usize>, is_last: bool) {
        self.handle.notify(ClientRequest::Unlock(ClientUnlock {
            set: self.set,
            turn: self.turn,
            keys,
            is_last,
        }));
    }
}

impl Drop for HeldLocks {
    fn drop(&mut self) {
        if self.permit.is_some() {
            let remaining = self
                .tickets
                .get_mut()
                .iter()
                .enumerate()
                .filter_map(|(at, ticket)| ticket.map(|_| at))
                .collect();
            self.unlock(remaining, true);
        }
    }
}
