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

use crate::settings::{CLIENT_RECV_MEMORY_BYTES, CLIENT_SEND_MEMORY_BYTES, MAX_CLIENTS};

/// A semaphore permit for a number of bytes of memory, which is released when dropped.
pub(crate) type BytePermit = OwnedSemaphorePermit;

/// A semaphore that limits a number of bytes, with a granularity of 1 KiB.
#[derive(Clone, Debug)]
pub(crate) struct ByteSemaphore(Arc<Semaphore>);

impl ByteSemaphore {
    pub(crate) fn new(bytes: usize) -> Self {
        Self(Arc::new(Semaphore::new(bytes / 1024)))
    }

    /// Acquires a permit for `bytes` without waiting. Returns `None` if there is not enough capacity.
    pub(crate) fn try_acquire(&self, bytes: usize) -> Option<BytePermit> {
        Arc::clone(&self.0).try_acquire_many_owned(kibibytes(bytes)).ok()
    }

    /// Waits for a permit for `bytes`.
    pub(crate) async fn acquire(&self, bytes: usize) -> Option<BytePermit> {
        Arc::clone(&self.0).acquire_many_owned(kibibytes(bytes)).await.ok()
    }
}

fn kibibytes(bytes: usize) -> u32 {
    // Frames are far below 4 TiB, so this fits.
    bytes.div_ceil(1024) as u32
}

/// The connection and memory limits shared by all client connections of an endpoint.
#[derive(Clone, Debug)]
pub(crate) struct ClientLimits {
    /// One permit is taken for each open connection. The limit is `max_connections`, which can change.
    connections: Arc<Semaphore>,
    pub(crate) max_connections: Arc<AtomicUsize>,
    /// The number of rejected connections that have not been reported yet.
    pub(crate) rejected: Arc<AtomicU64>,
    /// The memory pool for frames that are queued for sending.
    pub(crate) send_memory: ByteSemaphore,
    /// The memory pool for large frames that are being received.
    pub(crate) recv_memory: ByteSemaphore,
}

impl ClientLimits {
    pub(crate) fn new() -> Self {
        Self {
            connections: Arc::new(Semaphore::new(Semaphore::MAX_PERMITS)),
            max_connections: Arc::new(AtomicUsize::new(MAX_CLIENTS)),
            rejected: Arc::default(),
            send_memory: ByteSemaphore::new(CLIENT_SEND_MEMORY_BYTES),
            recv_memory: ByteSemaphore::new(CLIENT_RECV_MEMORY_BYTES),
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
    fn connections_beyond_limit_are_rejected_and_counted() {
        let limits = ClientLimits::new();
        limits.max_connections.store(3, Ordering::Relaxed);
        let mut permits: Vec<_> = std::iter::from_fn(|| limits.try_acquire_connection()).collect();
        assert_eq!((permits.len(), limits.rejected.load(Ordering::Relaxed)), (3, 1));
        permits.truncate(2);
        assert!(limits.try_acquire_connection().is_some());
    }
}
