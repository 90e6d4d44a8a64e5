//! Limits the memory of requests under way.
//!
//! Their number is limited, but a value may have a byte or a megabyte. While a disk or a replica is slow, thousands of
//! requests for large values would fill the memory. So the bytes of clients' writes and of replies to reads are counted
//! until the request is answered. After that, it waits at most two seconds for the last replicas.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Replies up to this size in bytes are always taken: they report a request's outcome.
const SMALL_REPLY_BYTES: u64 = 4 << 10;

/// The bytes of all requests of a node.
#[derive(Clone, Debug, Default)]
pub struct RequestMemory(Arc<AtomicU64>);

impl RequestMemory {
    /// Whether `most` bytes or more are taken.
    pub(crate) fn is_full(&self, max_bytes: u64) -> bool {
        self.0.load(Ordering::Relaxed) >= max_bytes
    }

    /// Counts the bytes of one request until the result is dropped.
    pub(crate) fn acquire(&self, bytes: usize) -> MemoryPermit {
        let mut permit = MemoryPermit { total: Arc::clone(&self.0), bytes: 0 };
        permit.add(bytes as u64);
        permit
    }
}

/// The bytes of one request.
#[derive(Debug)]
pub(crate) struct MemoryPermit {
    total: Arc<AtomicU64>,
    bytes: u64,
}

impl MemoryPermit {
    fn add(&mut self, bytes: u64) {
        self.bytes += bytes;
        self.total.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Takes more, unless all requests together would then have more than `most` bytes.
    pub(crate) fn try_grow(&mut self, bytes: usize, max_bytes: u64) -> bool {
        let bytes = bytes as u64;
        let fits = bytes <= SMALL_REPLY_BYTES || self.total.load(Ordering::Relaxed) + bytes <= max_bytes;
        if fits {
            self.add(bytes);
        }
        fits
    }

    /// The request is answered.
    pub(crate) fn release(&mut self) {
        self.total.fetch_sub(std::mem::take(&mut self.bytes), Ordering::Relaxed);
    }
}

impl Drop for MemoryPermit {
    fn drop(&mut self) {
        self.release();
    }
}
