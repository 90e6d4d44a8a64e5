//! Limits the memory used by in-flight requests.
//!
//! The number of requests is limited, but a value can be anything from a byte to a megabyte. While a disk or
//! replica is slow, thousands of requests for large values would exhaust memory. The bytes of client writes
//! and read replies are therefore tracked until the response is sent. After that, a request waits at most two
//! seconds for the remaining replicas. Its bytes then count toward a second limit, which shortens that wait instead of
//! rejecting requests.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use gramme_admission::{FairPool, Permit};
use gramme_object::Key;

/// The maximum size in bytes of a replica's reply that is accepted even if in-flight requests have reached
/// their memory limit. Small replies carry a request's outcome.
const SMALL_REPLY_BYTES: u64 = 4 << 10;

/// The memory that is charged for a watch, in bytes, unless its key, tags and contexts are larger.
const WATCH_BYTES: u64 = 1 << 10;

/// Node-wide counters of the bytes held by in-flight requests and by waiting watches.
#[derive(Clone, Debug, Default)]
pub struct InFlightMemory {
    requests: Arc<AtomicU64>,
    /// The bytes of the requests that have responded, and wait for late replies.
    lingering: Arc<AtomicU64>,
    watches: Arc<OnceLock<Arc<FairPool<u64>>>>,
}

impl InFlightMemory {
    /// Returns `true` if no request or watch holds any memory.
    pub(crate) fn is_unused(&self) -> bool {
        self.requests.load(Ordering::Relaxed) == 0
            && self.lingering_bytes() == 0
            && self.watches.get().is_none_or(|pool| pool.used() == 0)
    }

    /// Returns `true` if in-flight requests hold at least `max_bytes` of memory.
    #[must_use]
    pub(crate) fn is_full(&self, max_bytes: u64) -> bool {
        self.requests.load(Ordering::Relaxed) >= max_bytes
    }

    pub(crate) fn lingering_bytes(&self) -> u64 {
        self.lingering.load(Ordering::Relaxed)
    }

    /// Stops counting the memory of a request that has responded toward the limit for new requests.
    pub(crate) fn mark_lingering(&self, permit: &mut MemoryPermit) {
        debug_assert!(permit.shared.is_none(), "a shared charge would be lost");
        let bytes = permit.bytes;
        *permit = MemoryPermit { total: Arc::clone(&self.lingering), bytes: 0, shared: None };
        permit.add(bytes);
    }

    /// Counts `bytes` of memory as held by one request until the returned permit is dropped.
    #[must_use]
    pub(crate) fn acquire(&self, bytes: usize) -> MemoryPermit {
        let mut permit = MemoryPermit { total: Arc::clone(&self.requests), bytes: 0, shared: None };
        permit.add(bytes as u64);
        permit
    }

    /// Counts a watch that holds `bytes` until the returned permit is dropped. Returns `None` if that would exceed
    /// the client's share of `max_bytes`, which must be the same in all calls.
    #[must_use]
    pub(crate) fn try_acquire_watch(&self, client: u64, bytes: usize, max_bytes: u64) -> Option<Permit<u64>> {
        self.watches
            .get_or_init(|| FairPool::new(max_bytes))
            .try_acquire(client, WATCH_BYTES.max(bytes as u64))
    }
}

/// The memory charged to one request, released on drop.
#[derive(Debug)]
pub(crate) struct MemoryPermit {
    total: Arc<AtomicU64>,
    bytes: u64,
    shared: Option<Arc<Self>>,
}

impl MemoryPermit {
    fn add(&mut self, bytes: u64) {
        self.bytes += bytes;
        self.total.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Tries to add `bytes` to the memory charged to the request. Returns `false` if the node's total would
    /// exceed `max_bytes`, unless the reply is small.
    pub(crate) fn try_grow(&mut self, bytes: usize, max_bytes: u64) -> bool {
        let bytes = bytes as u64;
        let fits = bytes <= SMALL_REPLY_BYTES || self.total.load(Ordering::Relaxed) + bytes <= max_bytes;
        if fits {
            self.add(bytes);
        }
        fits
    }

    /// Releases all memory charged to the request.
    pub(crate) fn release(&mut self) {
        self.shared = None;
        self.total.fetch_sub(std::mem::take(&mut self.bytes), Ordering::Relaxed);
    }
}

impl Drop for MemoryPermit {
    fn drop(&mut self) {
        self.release();
    }
}

/// The permits for the large collections that gets have read from the local replica.
///
/// Concurrent reads of a collection share nearly all of its memory, so it is charged once to each of the two limits.
#[derive(Debug, Default)]
pub(crate) struct CollectionPermits(BTreeMap<Key, Vec<Weak<MemoryPermit>>>);

impl CollectionPermits {
    /// Like [`InFlightMemory::mark_lingering`], for a request that may share the charge for `key`.
    pub(crate) fn mark_lingering(&mut self, memory: &InFlightMemory, permit: &mut MemoryPermit, key: &Key) {
        let shared = permit.shared.take();
        memory.mark_lingering(permit);
        if let Some(shared) = shared {
            self.try_share(permit, key, shared.bytes as usize, u64::MAX);
        }
    }

    /// Like [`MemoryPermit::try_grow`], but shares the charge with the other requests for `key`.
    pub(crate) fn try_share(
        &mut self,
        permit: &mut MemoryPermit,
        key: &Key,
        bytes: usize,
        max_bytes: u64,
    ) -> bool {
        // The requests for a busy key can overlap for as long as it grows.
        permit.shared =
            self.0.get(key).into_iter().flatten().filter_map(Weak::upgrade).find(|shared| {
                Arc::ptr_eq(&shared.total, &permit.total) && bytes as u64 <= shared.bytes / 4 * 5
            });
        if permit.shared.is_none() {
            let mut shared = MemoryPermit { total: Arc::clone(&permit.total), bytes: 0, shared: None };
            if !shared.try_grow(bytes, max_bytes) {
                return false;
            }
            let shared = Arc::new(shared);
            self.0.retain(|_, others| {
                others.retain(|other| other.strong_count() > 0);
                !others.is_empty()
            });
            self.0.entry(key.clone()).or_default().push(Arc::downgrade(&shared));
            permit.shared = Some(shared);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn collection_is_charged_once_until_its_last_reader_ends() {
        let memory = InFlightMemory::default();
        let mut collections = CollectionPermits::default();
        let mut read = |name: &str| {
            let key = Key::new("redis", "0", name).expect("valid parts");
            let mut permit = memory.acquire(0);
            collections.try_share(&mut permit, &key, 1 << 20, 1 << 20).then_some(permit)
        };
        let first = read("a").expect("free memory");
        let second = read("a").expect("shared memory");
        drop(first);
        assert!(read("b").is_none());
        drop(second);
        assert!(memory.is_unused());
    }

    #[test]
    fn new_reader_does_not_share_charge_of_late_reply() {
        let memory = InFlightMemory::default();
        let mut collections = CollectionPermits::default();
        let key = Key::new("redis", "0", "a").expect("valid parts");
        let mut late = memory.acquire(0);
        let mut new = memory.acquire(0);
        memory.mark_lingering(&mut late);
        assert!(collections.try_share(&mut late, &key, 1 << 20, 1 << 20));
        assert!(collections.try_share(&mut new, &key, 1 << 20, 1 << 20));
        assert!(memory.is_full(1 << 20));
    }

    #[test]
    fn lingering_readers_share_one_charge() {
        let memory = InFlightMemory::default();
        let mut collections = CollectionPermits::default();
        let key = Key::new("redis", "0", "a").expect("valid parts");
        let mut permits = [memory.acquire(0), memory.acquire(0)];
        for permit in &mut permits {
            assert!(collections.try_share(permit, &key, 1 << 20, 1 << 20));
            collections.mark_lingering(&memory, permit, &key);
        }
        assert_eq!(memory.lingering_bytes(), 1 << 20);
        assert!(!memory.is_full(1));
        drop(permits);
        assert!(memory.is_unused());
    }

    #[test]
    fn watches_have_separate_limit_and_share_per_client() {
        let memory = InFlightMemory::default();
        let max_bytes = 100 * WATCH_BYTES;
        let mut permits: Vec<_> = std::iter::from_fn(|| memory.try_acquire_watch(1, 10, max_bytes)).collect();
        assert_eq!(permits.len(), 75);
        assert!(memory.try_acquire_watch(2, 10, max_bytes).is_some());
        assert!(!memory.is_full(1));
        permits.pop();
        assert!(memory.try_acquire_watch(1, 2_000, max_bytes).is_none());
        assert!(memory.try_acquire_watch(1, 10, max_bytes).is_some());
    }
}
