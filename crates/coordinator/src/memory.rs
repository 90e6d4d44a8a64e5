//! Limits the memory of requests under way.
//!
//! Their number is limited, but a value may have a byte or a megabyte. While a disk or a replica is slow, thousands of
//! requests for large values would fill the memory. So the bytes of clients' writes and of replies to reads are counted
//! until the request is answered. After that, it waits at most two seconds for the last replicas.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Replies up to this size in bytes are always taken: they report a request's outcome.
const SMALL: u64 = 4 << 10;

/// The bytes of all requests of a node.
#[derive(Clone, Debug, Default)]
pub struct Memory(Arc<AtomicU64>);

impl Memory {
    /// Whether `most` bytes or more are taken.
    pub(crate) fn is_full(&self, most: u64) -> bool {
        self.0.load(Ordering::Relaxed) >= most
    }

    /// Counts the bytes of one request until the result is dropped.
    pub(crate) fn take(&self, bytes: usize) -> Share {
        let mut share = Share { of: Arc::clone(&self.0), bytes: 0 };
        share.add(bytes as u64);
        share
    }
}

/// The bytes of one request.
#[derive(Debug)]
pub(crate) struct Share {
    of: Arc<AtomicU64>,
    bytes: u64,
}

impl Share {
    fn add(&mut self, bytes: u64) {
        self.bytes += bytes;
        self.of.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Takes more, unless all requests together would then have more than `most` bytes.
    pub(crate) fn grow(&mut self, bytes: usize, most: u64) -> bool {
        let bytes = bytes as u64;
        let fits = bytes <= SMALL || self.of.load(Ordering::Relaxed) + bytes <= most;
        if fits {
            self.add(bytes);
        }
        fits
    }

    /// The request is answered.
    pub(crate) fn release(&mut self) {
        self.of.fetch_sub(std::mem::take(&mut self.bytes), Ordering::Relaxed);
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.release();
    }
}
