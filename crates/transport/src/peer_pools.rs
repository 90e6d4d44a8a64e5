//! The memory that the queues of all connections to other nodes share.
//!
//! The peers behind a slow link must not fill the send pool, or requests to nearby peers would fail. A queue therefore
//! grows only while it is smaller than the free part of the pool, and an empty queue always accepts a frame. The receive
//! pool needs no such rule, because it holds only complete frames, which the local node handles without waiting for
//! their sender.
//!
//! A node may need a long time for a large frame, which would fill the receive pool. The large frames that have been
//! received therefore count as one more queue in the send pool.

use crate::client_limits::{BytePermit, ByteSemaphore};
use crate::settings::{MAX_QUEUED_LARGE_BYTES, SEND_BUFFER_BYTES};

/// The memory pools shared by all node connections of an endpoint, and each connection's share.
#[derive(Clone, Debug)]
pub(crate) struct PeerPools {
    /// The memory pool for frames that are queued for sending.
    pub(crate) send_memory: ByteSemaphore,
    /// The memory pool for received frames that have not been handled yet, except for large frames.
    pub(crate) unhandled_memory: ByteSemaphore,
    /// The part of `send_memory` that received large frames use.
    unhandled_large_memory: ByteSemaphore,
    /// The capacity of each of a connection's two data buffers. As much again can be in the process of being written.
    pub(crate) buffer_bytes: usize,
    /// The limit for the large frames that are queued on one connection.
    pub(crate) large_bytes: usize,
}

impl PeerPools {
    pub(crate) fn new(bytes: usize) -> Self {
        Self {
            send_memory: ByteSemaphore::new(bytes),
            unhandled_memory: ByteSemaphore::new(bytes / 4),
            unhandled_large_memory: ByteSemaphore::new(bytes),
            buffer_bytes: SEND_BUFFER_BYTES.min(bytes / 16),
            large_bytes: MAX_QUEUED_LARGE_BYTES.min(bytes / 2),
        }
    }

    /// Reserves memory for a received large frame, unless less would then be free than all such frames use.
    pub(crate) fn try_hold_large(&self, bytes: usize) -> Option<[BytePermit; 2]> {
        let own = self.unhandled_large_memory.try_acquire(bytes)?;
        let shared =
            self.send_memory.try_acquire_share(bytes, self.unhandled_large_memory.used_bytes() + bytes)?;
        Some([own, shared])
    }
}
