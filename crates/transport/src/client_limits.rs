//! Limits shared by all clients of a node: the number of connections, and memory for sent and received
//! frames.
//!
//! Each connection has its own limits. However, a thousand clients that request large values and never read
//! them could exhaust memory while each stays within its limits. All client connections therefore draw from
//! shared memory pools. Frames that do not fit are rejected, and the small reply that reports the rejection
//! always fits ([`crate::send_buffer`]).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use gramme_base::NodeId;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::settings::{CONNECTION_WINDOW_BYTES, LARGE_FRAME_THRESHOLD_BYTES, MAX_CLIENTS};

/// A semaphore permit for a number of bytes of memory, which is released when dropped.
pub(crate) type BytePermit = OwnedSemaphorePermit;

/// A semaphore that limits a number of bytes, with a granularity of 1 KiB.
///
/// A request for more than the capacity takes all of it, so that a frame of any size can pass alone.
#[derive(Clone, Debug)]
pub(crate) struct ByteSemaphore {
    semaphore: Arc<Semaphore>,
    capacity_kib: usize,
}

impl ByteSemaphore {
    pub(crate) fn new(bytes: usize) -> Self {
        let capacity_kib = bytes.div_ceil(1024).max(1);
        Self { semaphore: Arc::new(Semaphore::new(capacity_kib)), capacity_kib }
    }

    /// Acquires a permit for `bytes` without waiting. Returns `None` if there is not enough capacity.
    pub(crate) fn try_acquire(&self, bytes: usize) -> Option<BytePermit> {
        Arc::clone(&self.semaphore).try_acquire_many_owned(self.permits(bytes)).ok()
    }

    /// Waits for a permit for `bytes`.
    pub(crate) async fn acquire(&self, bytes: usize) -> Option<BytePermit> {
        Arc::clone(&self.semaphore).acquire_many_owned(self.permits(bytes)).await.ok()
    }

    /// Acquires a permit for `bytes` without waiting, unless the caller's queue of `queued_bytes` is already as large as
    /// the free capacity.
    pub(crate) fn try_acquire_share(&self, bytes: usize, queued_bytes: usize) -> Option<BytePermit> {
        if queued_bytes / 1024 < self.semaphore.available_permits() { self.try_acquire(bytes) } else { None }
    }

    /// Returns the total size of the permits that are held.
    pub(crate) fn used_bytes(&self) -> usize {
        (self.capacity_kib - self.semaphore.available_permits()) * 1024
    }

    fn permits(&self, bytes: usize) -> u32 {
        // Frames are far below 4 TiB, so this fits.
        bytes.div_ceil(1024).min(self.capacity_kib) as u32
    }
}

/// The connection limit shared by all client connections of an endpoint.
#[derive(Clone, Debug)]
pub(crate) struct ClientLimits {
    open: ConnectionLimiter<NodeId>,
    pub(crate) max_connections: Arc<AtomicUsize>,
    /// The number of rejected connections that have not been reported yet.
    pub(crate) rejected: Arc<AtomicU64>,
}

/// A limiter for the number of concurrent connections, in total and per source, such as an IP address or a client.
#[derive(Clone, Debug)]
pub(crate) struct ConnectionLimiter<S>(Arc<Mutex<OpenConnections<S>>>);

#[derive(Debug)]
struct OpenConnections<S> {
    total: usize,
    by_source: BTreeMap<S, usize>,
}

impl<S: Ord + Copy> ConnectionLimiter<S> {
    pub(crate) fn new() -> Self {
        Self(Arc::new(Mutex::new(OpenConnections { total: 0, by_source: BTreeMap::new() })))
    }

    /// Acquires a permit for a connection from `source`. Returns `None` if either limit is reached.
    pub(crate) fn try_acquire(
        &self,
        source: S,
        max_per_source: usize,
        max_total: usize,
    ) -> Option<ConnectionPermit<S>> {
        let mut open = self.0.lock();
        let count = open.by_source.get(&source).copied().unwrap_or(0);
        if count >= max_per_source || open.total >= max_total {
            return None;
        }
        open.total += 1;
        open.by_source.insert(source, count + 1);
        Some(ConnectionPermit { open: Arc::clone(&self.0), source })
    }
}

/// A permit for one connection, which is released when dropped.
pub(crate) struct ConnectionPermit<S: Ord> {
    open: Arc<Mutex<OpenConnections<S>>>,
    source: S,
}

impl<S: Ord> Drop for ConnectionPermit<S> {
    fn drop(&mut self) {
        let mut open = self.open.lock();
        open.total -= 1;
        match open.by_source.get_mut(&self.source) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(open.by_source.remove(&self.source)),
        }
    }
}

/// The memory pools shared by all client connections of an endpoint.
#[derive(Clone, Debug)]
pub(crate) struct ClientPools {
    /// The memory pool for frames that are queued for sending.
    pub(crate) send_memory: ByteSemaphore,
    /// The memory pool for large frames that are being received.
    pub(crate) recv_memory: ByteSemaphore,
    /// The memory pool for received frames that have not been handled yet.
    pub(crate) unhandled_memory: ByteSemaphore,
    /// The size of each connection's QUIC send and receive windows.
    pub(crate) window_bytes: u32,
}

impl ClientPools {
    pub(crate) fn new(bytes: usize) -> Self {
        Self {
            send_memory: ByteSemaphore::new(bytes),
            recv_memory: ByteSemaphore::new(bytes),
            unhandled_memory: ByteSemaphore::new(bytes / 2),
            window_bytes: (bytes / 32).clamp(LARGE_FRAME_THRESHOLD_BYTES, CONNECTION_WINDOW_BYTES as usize)
                as u32,
        }
    }
}

impl ClientLimits {
    pub(crate) fn new() -> Self {
        Self {
            open: ConnectionLimiter::new(),
            max_connections: Arc::new(AtomicUsize::new(MAX_CLIENTS)),
            rejected: Arc::default(),
        }
    }

    /// Acquires a permit for one more connection of `client`. Returns `None` if the connection limit is reached, or if the
    /// client has three quarters of it, so that one certificate cannot lock out all others.
    pub(crate) fn try_acquire_connection(&self, client: NodeId) -> Option<ConnectionPermit<NodeId>> {
        let max = self.max_connections.load(Ordering::Relaxed);
        let permit = self.open.try_acquire(client, max - max / 4, max);
        self.rejected.fetch_add(u64::from(permit.is_none()), Ordering::Relaxed);
        permit
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frame_above_capacity_passes_alone() {
        let semaphore = ByteSemaphore::new(4 << 10);
        let _permit = semaphore.try_acquire(1 << 20).expect("the semaphore is unused");
        assert!(semaphore.try_acquire(1).is_none());
    }

    #[test]
    fn connections_beyond_limit_are_rejected_and_counted() {
        let limits = ClientLimits::new();
        limits.max_connections.store(8, Ordering::Relaxed);
        let connect =
            |client| Vec::from_iter(std::iter::from_fn(|| limits.try_acquire_connection(NodeId(client))));
        let mut first = connect(1);
        let second = connect(2);
        assert_eq!((first.len(), second.len(), limits.rejected.load(Ordering::Relaxed)), (6, 2, 2));
        first.truncate(2);
        assert_eq!(connect(2).len(), 4);
    }
}
