//! State that the store's threads share.

use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};
use std::time::{Duration, Instant};

use gramme_engine::{Engine, EngineError};

use crate::buffer::Buffer;
use crate::corruption_marker::CorruptionMarker;
use crate::directory::Directory;
use crate::error::CommitError;
use crate::events::{CommitEvent, Hooks};
use crate::options::Options;
use crate::stats::Counters;

#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) options: Options,
    pub(crate) store_id: [u8; 16],
    /// The store's current storage engine instance and the number of its directory. A defragmentation
    /// replaces both.
    engine: RwLock<(u64, Arc<dyn Engine>)>,
    buffer: Mutex<Buffer>,
    pub(crate) hooks: Hooks,
    pub(crate) counters: Counters,
    pub(crate) replay_bytes: AtomicU64,
    /// The size of the log after the last checkpoint. If the engine is not persistent, checkpoints do not
    /// shrink the log.
    pub(crate) replay_bytes_left: AtomicU64,
    /// The total size of all objects in bytes, as reported by the caller.
    pub(crate) stored_bytes: AtomicU64,
    /// Whether the store has failed, for example because of a disk error. A failed store rejects all batches.
    failed: AtomicBool,
    /// The time at which the store was fully verified on opening, if an earlier sign of corruption required
    /// that.
    pub(crate) verified_at: Option<Instant>,
    /// Whether corruption has been detected since the store was opened.
    is_corrupt: AtomicBool,
    has_engine_failed: AtomicBool,
    /// The start time of the checkpointer's current engine call, if one is in progress.
    engine_call_started_at: Mutex<Option<Instant>>,
    /// Whether checkpoints are suspended for lack of disk space.
    pub(crate) checkpoints_suspended: AtomicBool,
    /// The free disk space that is needed to keep compacting overwritten rows, in bytes. It excludes the rows
    /// in the buffer, which can grow quickly while the checkpointer is busy.
    pub(crate) compaction_reserve: AtomicU64,
    /// The disk space that the engine's next compaction may need.
    pub(crate) merge_bytes: AtomicU64,
    /// The locked store directory. This must be the last field, because the lock must outlive the engine,
    /// which writes when it is dropped.
    pub(crate) directory: Directory,
}

impl Shared {
    pub(crate) fn new(
        directory: Directory,
        options: Options,
        store_id: [u8; 16],
        engine: (u64, Arc<dyn Engine>),
        buffer: Buffer,
        hooks: Hooks,
    ) -> Self {
        Self {
            verified_at: directory.read_corruption_marker().map(|_| Instant::now()),
            options,
            store_id,
            engine: RwLock::new(engine),
            buffer: Mutex::new(buffer),
            hooks,
            counters: Counters::default(),
            replay_bytes: AtomicU64::new(0),
            replay_bytes_left: AtomicU64::new(0),
            stored_bytes: AtomicU64::new(u64::MAX),
            failed: AtomicBool::new(false),
            is_corrupt: AtomicBool::new(false),
            has_engine_failed: AtomicBool::new(false),
            engine_call_started_at: Mutex::new(None),
            checkpoints_suspended: AtomicBool::new(false),
            compaction_reserve: AtomicU64::new(0),
            merge_bytes: AtomicU64::new(0),
            directory,
        }
    }

    pub(crate) fn buffer(&self) -> MutexGuard<'_, Buffer> {
        // A panic cannot leave the maps inconsistent, because each operation on them is a single call.
        self.buffer.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the current engine. Related operations must use the same `Arc`.
    pub(crate) fn engine(&self) -> Arc<dyn Engine> {
        Arc::clone(&self.engine.read().unwrap_or_else(PoisonError::into_inner).1)
    }

    pub(crate) fn engine_number(&self) -> u64 {
        self.engine.read().unwrap_or_else(PoisonError::into_inner).0
    }

    /// Replaces the engine and returns the previous one.
    pub(crate) fn replace_engine(&self, number: u64, engine: Arc<dyn Engine>) -> (u64, Arc<dyn Engine>) {
        std::mem::replace(&mut *self.engine.write().unwrap_or_else(PoisonError::into_inner), (number, engine))
    }

    /// Returns `true` if the buffer or the log has grown enough for a checkpoint. Overwrites grow the log but
    /// not the buffer. Rows that are logged as references barely grow either, but replay rebuilds each of them.
    pub(crate) fn is_checkpoint_due(&self) -> bool {
        const LOG_GROWTH_FACTOR: u64 = 4;
        const REBUILT_BYTES_FACTOR: u64 = 128;
        let (threshold, buffer) = (self.options.checkpoint_bytes, self.buffer());
        let is_large = buffer.active_bytes() > threshold || buffer.bytes() > self.options.buffer_bytes;
        let left = self.replay_bytes_left.load(Ordering::Relaxed);
        is_large
            || buffer.written_bytes() / REBUILT_BYTES_FACTOR > threshold
            || self.replay_bytes.load(Ordering::Relaxed) > left + LOG_GROWTH_FACTOR * threshold
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.failed.load(Ordering::Acquire)
    }

    /// Writes a marker file that flags the store as corrupt, so that all of its data is verified the next
    /// time it is opened.
    ///
    /// If the marker cannot be written, the store is not flagged as corrupt, because the next open would find
    /// nothing. The write is retried when the corruption is encountered again.
    pub(crate) fn mark_corrupt(&self, error: &dyn fmt::Display, needs_rebuild: bool) {
        if self.is_corrupt() {
            return;
        }
        tracing::error!(%error, "the store is corrupt");
        let mut marker = self
            .directory
            .read_corruption_marker()
            .unwrap_or_else(|| CorruptionMarker::new(&error.to_string()));
        marker.needs_rebuild |= needs_rebuild;
        match self.directory.write_corruption_marker(&marker) {
            Ok(()) => self.is_corrupt.store(true, Ordering::Release),
            Err(error) => tracing::error!(%error, "cannot write the corruption marker"),
        }
    }

    pub(crate) fn is_corrupt(&self) -> bool {
        self.is_corrupt.load(Ordering::Acquire)
    }

    /// Runs an engine call on the checkpointer's thread and records its start time, so that a hung call can
    /// be detected.
    pub(crate) fn call_engine<T>(
        &self,
        call: impl FnOnce() -> Result<T, EngineError>,
    ) -> Result<T, EngineError> {
        let set = |since| *self.engine_call_started_at.lock().unwrap_or_else(PoisonError::into_inner) = since;
        set(Some(Instant::now()));
        let result = call();
        set(None);
        result
    }

    /// Returns how long the checkpointer's current engine call has been running.
    pub(crate) fn engine_call_elapsed(&self) -> Duration {
        let since = *self.engine_call_started_at.lock().unwrap_or_else(PoisonError::into_inner);
        since.map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Records that the engine has failed, possibly permanently. The log has all data, so reopening the store
    /// recovers.
    pub(crate) fn mark_engine_failed(&self) {
        self.has_engine_failed.store(true, Ordering::Release);
    }

    pub(crate) fn has_engine_failed(&self) -> bool {
        self.has_engine_failed.load(Ordering::Acquire)
    }

    /// Makes the store reject all further batches.
    pub(crate) fn set_failed(&self) {
        self.failed.store(true, Ordering::Release);
    }
}

/// A guard that reports the store as failed if its thread panics.
///
/// Without it, callers would wait forever for their commits while the node appeared healthy.
pub(crate) struct PanicGuard(pub(crate) Arc<Shared>);

impl Drop for PanicGuard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.set_failed();
            let through = self.0.buffer().sequence;
            let failed = CommitEvent::Failed { from: through + 1, through, error: CommitError::Panicked };
            (self.0.hooks.on_commit)(failed);
        }
    }
}
