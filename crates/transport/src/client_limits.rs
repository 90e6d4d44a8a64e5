//! Limits shared by all clients of a node: the number of connections, and memory for sent and received
//! frames.
//!
//! Each connection has its own limits. However, a thousand clients that request large values and never read
//! them could exhaust memory while each stays within its limits. All client connections therefore draw from
//! shared memory pools. Frames that do not fit are rejected, and the small reply that reports the rejection
//! always fits ([`crate::send_buffer`]).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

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

    /// Returns `true` if no permit is held.
    pub(crate) fn is_unused(&self) -> bool {
        self.semaphore.available_permits() == self.capacity_kib
    }

    fn permits(&self, bytes: usize) -> u32 {
        // Frames are far below 4 TiB, so this fits.
        bytes.div_ceil(1024).min(self.capacity_kib) as u32
    }
}

/// The connection limit shared by all client connections of an endpoint.
#[derive(Clone, Debug)]
pub(crate) struct ClientLimits {
    /// One permit is taken for each open connection. The limit is `max_connections`, which can change.
    connections: Arc<Semaphore>,
    pub(crate) max_connections: Arc<AtomicUsize>,
    /// The number of rejected connections that have not been reported yet.
    pub(crate) rejected: Arc<AtomicU64>,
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
            connections: Arc::new(Semaphore::new(Semaphore::MAX_PERMITS)),
            max_connections: Arc::new(AtomicUsize::new(MAX_CLIENTS)),
            rejected: Arc::default(),
        }
    }

    /// Acquires a permit for one more client connection. Returns `None` if the connection limit is reached.
    pub(crate) fn try_acquire_connection(&self) -> Option<BytePermit> {
        let permit = Arc::clone(&self.connections).try_acquire_owned().ok()?;
        let open = Semaphore::MAX_PERMITS - self.connections.available_permits();
        if open > self.max_connections.load(Ordering::Relaxed) {
            self.rejected.fetch_add(1, Ordering::Relaxed);
            return None;
        }
        Some(permit)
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
        limits.max_connections.store(3, Ordering::Relaxed);
        let mut permits: Vec<_> = std::iter::from_fn(|| limits.try_acquire_connection()).collect();
        assert_eq!((permits.len(), limits.rejected.load(Ordering::Relaxed)), (3, 1));
        permits.truncate(2);
        assert!(limits.try_acquire_connection().is_some());
    }
}
