//! Limits the number of listing pages that a node reads concurrently.
//!
//! A permit covers one page and not a whole listing, so a slow or vanished client holds none, and a short `SCAN`
//! does not wait for a long `KEYS` to finish. Requests wait for a permit in arrival order. One client may use
//! all permits, but its further requests first wait in its own queue. They therefore cannot delay other clients
//! by more than one page.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};

use super::ClientId;

/// The maximum number of listing pages that a node reads concurrently.
const MAX_CONCURRENT_PAGES: usize = 16;
/// The maximum number of one client's listing pages that are being read or are waiting.
const MAX_PAGES_PER_CLIENT: usize = 16_384;

/// The permits for reading a page of a key listing.
pub(crate) struct ListingPool {
    permits: Semaphore,
    /// The queue of each client that holds or awaits a permit.
    clients: Mutex<BTreeMap<ClientId, Weak<Semaphore>>>,
}

impl ListingPool {
    pub(super) fn new() -> Self {
        Self { permits: Semaphore::new(MAX_CONCURRENT_PAGES), clients: Mutex::default() }
    }

    /// Waits for a permit to read one page. Returns `None` if the client's queue is full.
    pub(crate) async fn acquire(
        &self,
        client: &ClientId,
    ) -> Option<(OwnedSemaphorePermit, SemaphorePermit<'_>)> {
        let own = self.queue_of(client)?.acquire_owned().await.ok()?;
        Some((own, self.permits.acquire().await.ok()?))
    }

    fn queue_of(&self, client: &ClientId) -> Option<Arc<Semaphore>> {
        let mut clients = self.clients.lock();
        if let Some(queue) = clients.get(client).and_then(Weak::upgrade) {
            return (Arc::strong_count(&queue) <= MAX_PAGES_PER_CLIENT).then_some(queue);
        }
        clients.retain(|_, queue| queue.strong_count() > 0);
        let queue = Arc::new(Semaphore::new(MAX_CONCURRENT_PAGES));
        clients.insert(client.clone(), Arc::downgrade(&queue));
        Some(queue)
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn one_client_uses_all_permits_and_does_not_starve_another() {
        let pool = ListingPool::new();
        let busy = ClientId::User("busy".into());
        let other = ClientId::User("other".into());
        let acquire = |_| pool.acquire(&busy).now_or_never().flatten().expect("a free permit");
        let mut permits: Vec<_> = (0..MAX_CONCURRENT_PAGES).map(acquire).collect();
        let mut first = pin!(pool.acquire(&busy));
        let mut second = pin!(pool.acquire(&other));
        assert!(first.as_mut().now_or_never().is_none() && second.as_mut().now_or_never().is_none());
        drop(permits.pop());
        assert!(first.as_mut().now_or_never().is_none(), "the other client is served first");
        assert!(second.now_or_never().flatten().is_some());
        assert!(first.now_or_never().flatten().is_some());
    }
}
