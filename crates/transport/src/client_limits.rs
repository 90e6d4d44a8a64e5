//! What all clients of a node share: the number of their connections, and memory for what they send and are sent.
//!
//! Each link has limits of its own. But a thousand clients that ask for large values and do not read them, each within its
//! limits, would fill any memory. So their links take from one room. What finds no place there is refused, and the small
//! reply that says so always fits ([`crate::send_buffer`]).

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::settings::{CLIENT_RECV_MEMORY_BYTES, CLIENT_SEND_MEMORY_BYTES, MAX_CLIENTS};

/// A place in a [`ByteSemaphore`], which is free again when this is dropped.
pub(crate) type BytePermit = OwnedSemaphorePermit;

/// Room for a number of bytes, counted in kibibytes.
#[derive(Clone, Debug)]
pub(crate) struct ByteSemaphore(Arc<Semaphore>);

impl ByteSemaphore {
    pub(crate) fn new(bytes: usize) -> Self {
        Self(Arc::new(Semaphore::new(bytes / 1024)))
    }

    /// Takes a share for `bytes`, if there is one.
    pub(crate) fn try_acquire(&self, bytes: usize) -> Option<BytePermit> {
        Arc::clone(&self.0).try_acquire_many_owned(kibibytes(bytes)).ok()
    }

    /// Waits for a share.
    pub(crate) async fn acquire(&self, bytes: usize) -> Option<BytePermit> {
        Arc::clone(&self.0).acquire_many_owned(kibibytes(bytes)).await.ok()
    }
}

fn kibibytes(bytes: usize) -> u32 {
    // Frames are far below 4 TiB, so this fits.
    bytes.div_ceil(1024) as u32
}

/// What the links of all clients share.
#[derive(Clone, Debug)]
pub(crate) struct ClientLimits {
    connections: Arc<Semaphore>,
    /// For what waits to be sent.
    pub(crate) send_memory: ByteSemaphore,
    /// For large frames that arrive.
    pub(crate) recv_memory: ByteSemaphore,
}

impl ClientLimits {
    pub(crate) fn new() -> Self {
        let connections = Arc::new(Semaphore::new(MAX_CLIENTS));
        Self {
            connections,
            send_memory: ByteSemaphore::new(CLIENT_SEND_MEMORY_BYTES),
            recv_memory: ByteSemaphore::new(CLIENT_RECV_MEMORY_BYTES),
        }
    }

    /// A place for one more client, if there is one.
    pub(crate) fn try_acquire_connection(&self) -> Option<BytePermit> {
        Arc::clone(&self.connections).try_acquire_owned().ok()
    }
}
