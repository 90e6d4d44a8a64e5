//! Configuration options for a store.

use std::path::Path;
use std::time::Duration;

use gramme_base::ClusterVersion;
use gramme_engine::{EngineKind, EngineSizes};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::layers::Row;

/// The size and the time after which one checkpoint starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CheckpointLimits {
    pub(crate) bytes: u64,
    pub(crate) interval: Duration,
}

/// Configuration options for a store. All options except `engine` and `leaf_bits` can change when the store is reopened.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// The storage engine to use. `None` keeps the store's current engine, or selects the default for a new
    /// store.
    pub engine: Option<EngineKind>,
    /// The number of hash bits, after the partition prefix, that select a Merkle leaf. Fixed when the store
    /// is created.
    pub leaf_bits: u8,
    /// The base-2 logarithm of the partition count when the cluster was bootstrapped, which is the initial
    /// partition prefix length in bits, if known.
    ///
    /// Merkle leaves stay keyed by the initial partitions. If no leaf is stored, the depth cannot be derived
    /// from the store.
    pub initial_depth: Option<u8>,
    /// A function that returns `true` if the node metadata record with this name is still useful when it may be out of
    /// date. After a loss of metadata, all other records are deleted.
    pub tolerates_loss: fn(&[u8]) -> bool,
    /// A function that returns `true` if a stored object is intact. It is called only after corruption was
    /// detected.
    pub validate_object: fn(Row) -> bool,
    /// The size in bytes of the in-memory write buffer that triggers a checkpoint, which flushes the buffer
    /// to the storage engine. A checkpoint also starts when the log has grown by four times this size.
    pub checkpoint_bytes: u64,
    /// The object buffer size above which commits wait for a checkpoint.
    pub buffer_bytes: u64,
    /// The size of the engine's cache in bytes.
    pub cache_bytes: u64,
    /// The largest size of the LSM engine's tables, which is the free space that reclaiming garbage and repairing a table need.
    pub table_bytes: u64,
    /// The maximum time between checkpoints, if there are changes to write.
    pub checkpoint_interval: Duration,
    /// Whether to vary `checkpoint_bytes` by up to a quarter, and to shorten `checkpoint_interval` by up to a quarter,
    /// differently for each store and checkpoint. Replicas receive the same writes, and would otherwise all be slow at
    /// the same time.
    pub has_checkpoint_jitter: bool,
    /// The size at which the log starts a new segment.
    pub segment_bytes: u64,
    /// The disk space to keep free in addition to what a checkpoint needs.
    ///
    /// Below this amount, the caller should accept no additional data, below three quarters of it only
    /// deletes, and below half of it no writes at all ([`Store::disk_pressure`](crate::raw::Store::disk_pressure)).
    pub min_free_bytes: u64,
    /// The time after which a commit that waits for disk space fails with [`CommitError::DiskFull`](crate::raw::CommitError::DiskFull),
    /// or `None` to wait for as long as it takes.
    pub max_space_wait: Option<Duration>,
    /// The highest cluster version that the caller can read. A store to which a batch with a higher version was ever
    /// written does not open.
    pub supported_version: ClusterVersion,
}

impl Options {
    /// Creates options with the default sizes and intervals.
    #[must_use]
    pub fn new(engine: impl Into<Option<EngineKind>>, leaf_bits: u8) -> Self {
        Self {
            engine: engine.into(),
            leaf_bits,
            initial_depth: None,
            tolerates_loss: |_| false,
            validate_object: |_| true,
            checkpoint_bytes: 32 << 20,
            buffer_bytes: 128 << 20,
            cache_bytes: 64 << 20,
            table_bytes: 64 << 20,
            checkpoint_interval: Duration::from_secs(60),
            has_checkpoint_jitter: false,
            segment_bytes: 32 << 20,
            min_free_bytes: 64 << 20,
            max_space_wait: None,
            supported_version: ClusterVersion::LATEST,
        }
    }

    /// Reduces the sizes in these options to suit the file system that contains `path`.
    ///
    /// The default sizes would fill a small disk with log segments and overwritten rows, and leave no space
    /// for the compaction that removes them. They are unchanged on a file system of 4 GiB or more, or if its
    /// size is unknown.
    #[must_use]
    pub fn fit_to_disk(self, path: &Path) -> Self {
        let size = gramme_log::raw::disk_space(path).map(|(_, size)| size).filter(|size| *size > 0);
        size.map_or(self, |size| self.fit_to_size(size))
    }

    /// Returns the limits for the checkpoint of a store that follows `completed` others.
    pub(crate) fn checkpoint_limits(&self, store_id: &[u8; 16], completed: u64) -> CheckpointLimits {
        let bytes = self.checkpoint_bytes;
        let interval = self.checkpoint_interval;
        if !self.has_checkpoint_jitter {
            return CheckpointLimits { bytes, interval };
        }
        let fraction = (xxh3_64_with_seed(store_id, completed) % 1_024) as f64 / 1_024.0;
        CheckpointLimits {
            bytes: (bytes as f64 * (0.75 + fraction / 2.0)) as u64,
            interval: interval.saturating_sub((interval / 4).mul_f64(fraction)),
        }
    }

    pub(crate) const fn engine_sizes(&self) -> EngineSizes {
        EngineSizes {
            cache_bytes: self.cache_bytes,
            table_bytes: self.table_bytes,
            write_bytes: self.checkpoint_bytes,
        }
    }

    pub(crate) fn fit_to_size(self, size: u64) -> Self {
        Self {
            checkpoint_bytes: self.checkpoint_bytes.min(size / 64),
            buffer_bytes: self.buffer_bytes.min(size / 32),
            table_bytes: self.table_bytes.min(size / 32),
            segment_bytes: self.segment_bytes.min(size / 64),
            min_free_bytes: self.min_free_bytes.min(size / 8),
            ..self
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replicas_rarely_checkpoint_together() {
        let fixed = Options::new(None, 0);
        assert_eq!(fixed.checkpoint_limits(&[1; 16], 0), fixed.checkpoint_limits(&[2; 16], 1));
        let options = Options { has_checkpoint_jitter: true, ..fixed };
        // The bytes that each of two replicas has received at its checkpoints.
        let [ours, theirs] = [[1; 16], [2; 16]].map(|store_id| {
            let mut total = 0_u64;
            let mut totals = Vec::new();
            for completed in 0..200 {
                let CheckpointLimits { bytes, interval } = options.checkpoint_limits(&store_id, completed);
                assert!(bytes.abs_diff(fixed.checkpoint_bytes) <= fixed.checkpoint_bytes / 4);
                assert!((45..=60).contains(&interval.as_secs()));
                total += bytes;
                totals.push(total);
            }
            totals
        });
        let together =
            ours.iter().filter(|at| theirs.iter().any(|other| other.abs_diff(**at) < 1 << 20)).count();
        assert!(together < 40, "{together} of 200");
    }
}
