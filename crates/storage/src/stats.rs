//! The store's metrics.

use std::sync::atomic::{AtomicU64, Ordering};

gramme_base::stats! {
    /// Counters since the store was opened, and gauges; a plain copy.
    pub struct Stats {
        counters {
            /// Batches committed.
            log_batches,
            /// Writes to the commit log, each with all batches that were waiting.
            log_writes,
            /// Bytes appended to the commit log.
            log_bytes,
            /// Syncs of the commit log.
            log_syncs,
            /// Checkpoints completed.
            checkpoints,
            /// Rows that checkpoints wrote to the engine.
            engine_rows,
            /// Times that the engine was copied to a new one, to free disk space.
            compactions,
        }
        gauges {
            /// Bytes in the object buffer.
            buffer_bytes,
            /// Bytes of commit log that a restart would replay.
            replay_bytes,
            /// Bytes of the engine's files after the last checkpoint.
            engine_bytes,
            /// 1 while the disk is too full to take values.
            disk_full,
            /// Free bytes of the disk that the store is on.
            disk_free_bytes,
            /// All bytes of the disk that the store is on.
            disk_bytes,
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Counters {
    pub(crate) batches: AtomicU64,
    pub(crate) log_writes: AtomicU64,
    pub(crate) log_bytes: AtomicU64,
    pub(crate) syncs: AtomicU64,
    pub(crate) checkpoints: AtomicU64,
    pub(crate) engine_rows: AtomicU64,
    pub(crate) engine_bytes: AtomicU64,
    pub(crate) defrags: AtomicU64,
}

pub(crate) fn add(counter: &AtomicU64, amount: u64) {
    counter.fetch_add(amount, Ordering::Relaxed);
}

pub(crate) fn read(counter: &AtomicU64) -> u64 {
    counter.load(Ordering::Relaxed)
}
