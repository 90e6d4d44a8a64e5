//! State that the store's threads share.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use gramme_engine::{Engine, EngineError, Fault, Usage};
use parking_lot::{Mutex, MutexGuard};

use crate::buffer::{Buffer, Memtable};
use crate::corruption_marker::CorruptionMarker;
use crate::directory::Directory;
use crate::error::CommitError;
use crate::events::{CommitEvent, DiskPressure, Hooks};
use crate::options::{CheckpointLimits, Options};
use crate::space::{Sizes, SpacePolicy};
use crate::stats::{Counters, add};

/// The interval at which the store's threads check the free disk space, which other processes also change.
pub(crate) const SPACE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum time that an engine call is charged between two checks. In a longer gap, the whole process was paused.
const MAX_CHECK_GAP: Duration = Duration::from_secs(5);

/// Measures how long an engine call has been running, without pauses of the process.
#[derive(Debug)]
struct CallTimer {
    checked_at: Instant,
    elapsed: Duration,
}

impl CallTimer {
    const fn new(now: Instant) -> Self {
        Self { checked_at: now, elapsed: Duration::ZERO }
    }

    fn check(&mut self, now: Instant) -> Duration {
        self.elapsed += MAX_CHECK_GAP.min(now.saturating_duration_since(self.checked_at));
        self.checked_at = now;
        self.elapsed
    }
}

/// The condition under which a corrupt store can be repaired.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RepairCondition {
    FreeBytes(u64),
    NotBefore(Instant),
}

/// The measurements that the checkpointer and the compactor contribute to [`Sizes`], which documents them.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Space {
    pub(crate) engine: Usage,
    pub(crate) unfinished: u64,
    pub(crate) garbage: u64,
    /// The size of the stored objects at the last checkpoint, if there was one since the store was opened.
    pub(crate) checkpointed: Option<u64>,
    pub(crate) has_checkpoint_failed: bool,
    pub(crate) is_compaction_paused: bool,
    pub(crate) is_reclaiming: bool,
}

#[derive(Debug)]
pub(crate) struct OpenEngine {
    /// The number of the engine's directory.
    pub(crate) number: u64,
    pub(crate) rows: Arc<dyn Engine>,
}

#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) options: Options,
    pub(crate) policy: SpacePolicy,
    pub(crate) store_id: [u8; 16],
    pub(crate) engine: OpenEngine,
    buffer: Mutex<Buffer>,
    pub(crate) hooks: Hooks,
    pub(crate) counters: Counters,
    /// The number of log writes, and of the reads of single keys that the engine had to answer. Compactions yield to them.
    pub(crate) disk_operations: AtomicU64,
    /// The number of checkpoints since the store was opened.
    pub(crate) checkpoints: AtomicU64,
    /// The number of errors that the device has reported since then.
    pub(crate) disk_errors: AtomicU64,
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
    /// Whether opening the store has repaired it, so that the corruption marker lists all known losses.
    pub(crate) is_repaired: bool,
    /// What a repair needs, if the store is corrupt. The lock also guards the marker file.
    repair: Mutex<Option<RepairCondition>>,
    /// The sequence number of the batch whose checkpoint makes the corruption marker obsolete, or `u64::MAX`.
    pub(crate) losses_recorded_at: AtomicU64,
    has_engine_failed: AtomicBool,
    /// The timer of the checkpointer's current engine call, if one is in progress.
    engine_call: Mutex<Option<CallTimer>>,
    space: Mutex<Space>,
    /// Held during a step of the compactor or of an erasure, which must take turns.
    pub(crate) rewriting: Mutex<()>,
    /// Whether the last write to the log failed for lack of space.
    pub(crate) is_log_full: AtomicBool,
    pub(crate) is_stopping: AtomicBool,
    /// The locked store directory. This must be the last field, because the lock must outlive the engine,
    /// which writes when it is dropped.
    pub(crate) directory: Directory,
}

impl Shared {
    pub(crate) fn new(
        directory: Directory,
        options: Options,
        store_id: [u8; 16],
        engine: OpenEngine,
        buffer: Buffer,
        hooks: Hooks,
    ) -> Self {
        Self {
            verified_at: None,
            is_repaired: false,
            policy: SpacePolicy::new(&options),
            options,
            store_id,
            engine,
            buffer: Mutex::new(buffer),
            hooks,
            counters: Counters::default(),
            disk_operations: AtomicU64::new(0),
            checkpoints: AtomicU64::new(0),
            disk_errors: AtomicU64::new(0),
            replay_bytes: AtomicU64::new(0),
            replay_bytes_left: AtomicU64::new(0),
            stored_bytes: AtomicU64::new(u64::MAX),
            failed: AtomicBool::new(false),
            repair: Mutex::new(None),
            losses_recorded_at: AtomicU64::new(u64::MAX),
            has_engine_failed: AtomicBool::new(false),
            engine_call: Mutex::new(None),
            space: Mutex::default(),
            rewriting: Mutex::default(),
            is_log_full: AtomicBool::new(false),
            is_stopping: AtomicBool::new(false),
            directory,
        }
    }

    pub(crate) fn buffer(&self) -> MutexGuard<'_, Buffer> {
        self.buffer.lock()
    }

    pub(crate) fn engine(&self) -> &dyn Engine {
        self.engine.rows.as_ref()
    }

    pub(crate) fn space(&self) -> MutexGuard<'_, Space> {
        self.space.lock()
    }

    /// Returns the size of the stored objects, if the caller has reported it.
    pub(crate) fn known_stored_bytes(&self) -> Option<u64> {
        Some(self.stored_bytes.load(Ordering::Relaxed)).filter(|bytes| *bytes < SpacePolicy::UNLIMITED)
    }

    /// Returns the input of the space policy. Does not wait for the engine.
    pub(crate) fn sizes(&self) -> Sizes {
        let Space {
            engine: usage,
            unfinished,
            garbage,
            checkpointed,
            has_checkpoint_failed,
            is_compaction_paused,
            is_reclaiming,
        } = *self.space();
        let engine = self.engine();
        let buffer = self.buffer();
        let buffered = buffer.bytes();
        let rows = buffer.memtables().map(Memtable::checkpoint_bytes).sum::<u64>();
        drop(buffer);
        let checkpoint = engine.write_space(rows);
        let log = if engine.is_persistent() { self.replay_bytes.load(Ordering::Relaxed) } else { 0 };
        let stored = self.known_stored_bytes().unwrap_or(u64::MAX);
        Sizes {
            // If the free space is unknown, assume that there is enough until a write fails.
            free: self.directory.disk_space().map_or(u64::MAX, |(free, _)| free).min(SpacePolicy::UNLIMITED),
            unfinished,
            buffered,
            checkpoint,
            log,
            deleted: checkpointed.unwrap_or(usage.bytes).saturating_sub(stored),
            garbage,
            engine: usage,
            has_checkpoint_failed,
            is_compaction_paused,
            is_reclaiming,
        }
    }

    pub(crate) fn disk_pressure(&self) -> DiskPressure {
        if self.is_log_full.load(Ordering::Acquire) {
            return DiskPressure::Full;
        }
        self.policy.pressure(&self.sizes())
    }

    /// Records the engine's use of disk space.
    pub(crate) fn measure_engine(&self) -> Result<(), EngineError> {
        let usage = self.engine().usage()?;
        self.space().engine = usage;
        Ok(())
    }

    pub(crate) fn adjust_reserve(&self) {
        let full = self.directory.full_reserve_bytes();
        self.directory.resize_reserve(|current| self.policy.reserve(&self.sizes(), current, full));
    }

    /// Returns the limits at which the next checkpoint starts.
    pub(crate) fn checkpoint_limits(&self) -> CheckpointLimits {
        self.options.checkpoint_limits(&self.store_id, self.checkpoints.load(Ordering::Relaxed))
    }

    /// Returns `true` if the buffer or the log has grown enough for a checkpoint. Overwrites grow the log but
    /// not the buffer.
    pub(crate) fn is_checkpoint_due(&self) -> bool {
        const LOG_GROWTH_FACTOR: u64 = 4;
        /// Edits hardly grow the log either, but a replay copies the whole value for each.
        const COPY_FACTOR: u64 = 64;
        let threshold = self.checkpoint_limits().bytes;
        let buffer = self.buffer();
        let is_large = buffer.active_bytes() > threshold
            || buffer.bytes() > self.options.buffer_bytes
            || buffer.inserted_bytes() > COPY_FACTOR * threshold;
        let left = self.replay_bytes_left.load(Ordering::Relaxed);
        is_large || self.replay_bytes.load(Ordering::Relaxed) > left + LOG_GROWTH_FACTOR * threshold
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.failed.load(Ordering::Acquire)
    }

    /// Records what an engine error suggests about the files.
    pub(crate) fn record_engine_error(&self, error: &EngineError) {
        match error.fault {
            Fault::Corrupt => self.mark_corrupt(error, true),
            Fault::Device => add(&self.disk_errors, 1),
            Fault::NoSpace | Fault::Other => {}
        }
    }

    /// Flags the store as corrupt, and writes the marker file that makes the next open verify and repair it.
    pub(crate) fn mark_corrupt(&self, error: &dyn fmt::Display, needs_rebuild: bool) {
        let mut repair = self.repair();
        if repair.is_some() {
            return;
        }
        tracing::error!(%error, "the store is corrupt");
        *repair = Some(RepairCondition::FreeBytes(crate::salvage::space_for_copy(
            self.space().engine.repair_bytes,
        )));
        let written = self.directory.read_corruption_marker().and_then(|marker| {
            let mut marker = marker.unwrap_or_else(|| CorruptionMarker::new(&error.to_string()));
            marker.needs_rebuild |= needs_rebuild;
            self.directory.write_corruption_marker(&marker)
        });
        if let Err(error) = written {
            tracing::error!(%error, "cannot write the corruption marker; the repair waits until the damage is found again");
        }
    }

    /// Deletes the corruption marker if a checkpoint through batch `sequence` has recorded all known losses.
    pub(crate) fn clear_obsolete_marker(&self, sequence: u64) {
        let repair = self.repair();
        if sequence >= self.losses_recorded_at.load(Ordering::Acquire) {
            self.losses_recorded_at.store(u64::MAX, Ordering::Release);
            if repair.is_none()
                && let Err(error) = self.directory.clear_corruption_marker()
            {
                tracing::warn!(%error, "cannot delete the corruption marker; the store will be verified again at the next restart");
            }
        }
    }

    pub(crate) fn repair(&self) -> MutexGuard<'_, Option<RepairCondition>> {
        self.repair.lock()
    }

    /// Runs an engine call on the checkpointer's thread and records its start time, so that a hung call can
    /// be detected.
    pub(crate) fn call_engine<T>(
        &self,
        call: impl FnOnce() -> Result<T, EngineError>,
    ) -> Result<T, EngineError> {
        let set = |timer| *self.engine_call.lock() = timer;
        set(Some(CallTimer::new(Instant::now())));
        let result = call();
        set(None);
        result
    }

    /// Returns how long the checkpointer's current engine call has been running. Call this at least every [`MAX_CHECK_GAP`].
    pub(crate) fn engine_call_elapsed(&self) -> Duration {
        let mut timer = self.engine_call.lock();
        timer.as_mut().map_or(Duration::ZERO, |timer| timer.check(Instant::now()))
    }

    /// Records that the engine has failed, possibly permanently. The log has all data, so reopening the store
    /// recovers.
    pub(crate) fn fail_engine(&self, error: &EngineError) {
        tracing::error!(%error, "checkpoint failed; all data is in the log, but the store must be reopened");
        self.record_engine_error(error);
        self.has_engine_failed.store(true, Ordering::Release);
        self.fail(CommitError::Fatal);
    }

    /// Makes the store reject all further batches, and tells the caller.
    pub(crate) fn fail(&self, error: CommitError) {
        self.set_failed();
        let through = self.buffer().sequence;
        (self.hooks.on_commit)(CommitEvent::Failed { from: through + 1, through, error });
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
            self.0.fail(CommitError::Panicked);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pause_of_process_is_not_charged_to_engine_call() {
        let start = Instant::now();
        let mut timer = CallTimer::new(start);
        for elapsed in (1..=600).map(Duration::from_secs) {
            assert_eq!(timer.check(start + elapsed), elapsed);
        }
        assert_eq!(
            timer.check(start + Duration::from_secs(86_400)),
            Duration::from_secs(600) + MAX_CHECK_GAP
        );
    }
}
