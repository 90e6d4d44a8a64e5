//! The options of a store.

use std::time::Duration;

use bytes::Bytes;

use crate::engine::EngineKind;

/// The options of a store. All except the leaves can change when it is reopened.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// The storage engine. `Full` keeps the one that the store has, and takes the default for a new store. If the store has
    /// another engine, its rows are copied while it is in use, and the new engine takes over when it has them all.
    pub engine: Option<EngineKind>,
    /// How many bits of the hash, after those of the partition, select a leaf of its hash tree. Fixed when the store is
    /// created.
    pub leaf_bits: u8,
    /// How many bits named a partition when the cluster was founded, if the owner knows. Leaves keep the names that they had
    /// then, and without any stored leaf nothing else tells them.
    pub initial_depth: Option<u8>,
    /// Whether other nodes have copies of the data. Otherwise the files of a damaged engine or log are kept.
    pub is_replicated: bool,
    /// Whether a stored object is whole, as its owner sees it. Asked after damage was found.
    pub validate_object: fn(&Bytes) -> bool,
    /// A checkpoint begins when the object buffer reaches this size, or the log has grown by four times as much.
    pub checkpoint_bytes: u64,
    /// Commits wait for a checkpoint while the object buffer is larger than this.
    pub buffer_bytes: u64,
    /// The longest time between checkpoints, if anything has changed.
    pub checkpoint_interval: Duration,
    /// A new log segment begins when the current one reaches this size.
    pub segment_bytes: u64,
    /// How much disk space to keep free, in addition to what a checkpoint needs. With less, the store should accept no more
    /// values, and with half of it, no writes at all ([`Store::disk_pressure`](crate::Store::disk_pressure)). With less than an eighth,
    /// batches fail.
    pub min_free_bytes: u64,
    /// The engine is compacted when its files exceed three times the size of the data
    /// ([`Store::set_stored_bytes`](crate::Store::set_stored_bytes)) by this many bytes.
    pub defrag_slack_bytes: u64,
}

impl Options {
    /// The default sizes.
    #[must_use]
    pub fn new(engine: impl Into<Option<EngineKind>>, leaf_bits: u8) -> Self {
        Self {
            engine: engine.into(),
            leaf_bits,
            initial_depth: None,
            is_replicated: false,
            validate_object: |_| true,
            checkpoint_bytes: 32 << 20,
            buffer_bytes: 128 << 20,
            checkpoint_interval: Duration::from_secs(60),
            segment_bytes: 32 << 20,
            min_free_bytes: 64 << 20,
            defrag_slack_bytes: 32 << 20,
        }
    }

    /// With less free disk space than this, all batches are refused.
    pub(crate) const fn write_stop_bytes(&self) -> u64 {
        self.min_free_bytes / 8
    }
}
