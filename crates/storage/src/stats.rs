//! The store's metrics.

use std::sync::atomic::{AtomicU64, Ordering};

gramme_base::stats! {
    /// A snapshot of the store's gauges, and of its counters since it was opened.
    pub struct Stats {
        counters {
            /// Write batches appended to the commit log.
            commitlog_batches,
            /// Writes to the commit log. Each write contains all batches that were waiting.
            commitlog_writes,
            /// Bytes appended to the commit log.
            commitlog_written_bytes,
            /// Syncs of the commit log to disk.
            commitlog_fsyncs,
            /// Time for which writes were held back, because checkpoints or compactions lagged behind or the disk was full.
            commitlog_throttled_us,
            /// Checkpoints that completed.
            checkpoints,
            /// Rows that checkpoints wrote to the storage engine.
            checkpoint_rows,
            /// Steps of compactions that completed. Each one writes at most one table.
            engine_compactions,
            /// Passes over the engine's tables that dropped overwritten and deleted rows because disk space was short.
            engine_reclaims,
            /// Failed reads and compactions that made the node check whether its files are readable.
            disk_errors,
        }
        gauges {
            /// Size of the object buffer, which holds writes until a checkpoint stores them in the engine.
            object_buffer_bytes,
            /// Size of the commit log that a restart would replay.
            commitlog_replay_bytes,
            /// Disk space used by the storage engine's files.
            engine_bytes,
            /// 1 if the store rejects new values because of disk pressure, otherwise 0.
            disk_full,
            /// Free space on the file system that contains the store.
            disk_free_bytes,
            /// Total size of the file system that contains the store.
            disk_size_bytes,
        }
    }
}

/// The counts that only [`Stats`] reports. No decision depends on them.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    pub(crate) batches: AtomicU64,
    pub(crate) log_writes: AtomicU64,
    pub(crate) log_bytes: AtomicU64,
    pub(crate) syncs: AtomicU64,
    pub(crate) throttled_us: AtomicU64,
    pub(crate) checkpoint_rows: AtomicU64,
    pub(crate) compactions: AtomicU64,
    pub(crate) reclaims: AtomicU64,
}

pub(crate) fn add(counter: &AtomicU64, amount: u64) {
    counter.fetch_add(amount, Ordering::Relaxed);
}

pub(crate) fn read(counter: &AtomicU64) -> u64 {
    counter.load(Ordering::Relaxed)
}
