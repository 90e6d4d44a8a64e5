//! Checkpoints, which write the object buffer to the engine once per key and delete obsolete log segments.
//!
//! Crash safety depends on the order of the steps. A checkpoint first syncs the log, so that the engine is
//! never ahead of the log after a crash. It then writes to the engine, syncs the engine, replaces the
//! manifest, and deletes segments. After a crash between any two steps, the log still contains everything
//! that the engine lacks. Replaying batches that the engine already contains is harmless.
//!
//! The log and the engine's overwritten rows can occupy the very space that a compaction needs to remove
//! them. When disk space is short, the checkpointer therefore frees it in order of cost: it deletes replaced
//! tables, checkpoints early and deletes the whole log, and then compacts. It suspends checkpoints only if a
//! compaction would not fit even without the log, and checks every second whether it can resume.
//!
//! A compaction that does not fit cannot be made to fit by overwrites. The store therefore stops accepting more
//! data while there is still headroom for the overwritten rows that accumulate between two compactions.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::time::{Duration, Instant};

use gramme_engine::{EngineError, EngineOp, disk_bytes};
use gramme_log::raw::{persist_temp, write_temp};
use gramme_ring::PartitionId;

use crate::batch::RowKey;
use crate::buffer::{Memtable, PartitionState, Snapshot};
use crate::committer::CommitterCommand;
use crate::defrag::{self, Defrag, DefragPolicy, ObsoleteEngine};
use crate::error::CommitError;
use crate::events::{CommitEvent, Event};
use crate::filter::{Filter, FilterBuilder};
use crate::manifest::Manifest;
use crate::object_map::BufferedRow;
use crate::rows;
use crate::shared::Shared;
use crate::stats::add;

/// The maximum number of rows in one engine write. Writes are kept small because sled blocks readers during a
/// write.
const MAX_WRITE_ROWS: usize = 64;
const MAX_WRITE_BYTES: usize = 256 << 10;
/// The ratio of sleep time to work time for the checkpointer while the buffer is less than half full.
const THROTTLE_SLEEP_FACTOR: u32 = 2;

/// The delay before retrying a filter rebuild after reading the engine's keys failed.
const FILTER_BUILD_BACKOFF: Duration = Duration::from_secs(60);
/// The interval at which the checkpointer checks the free disk space, which other processes also change.
const SPACE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The minimum amount of disk space that an early checkpoint or a compaction must be expected to free.
const MIN_RECLAIM_BYTES: u64 = 1 << 20;
/// How often to check whether a storage engine that defragmentation replaced still has readers, so that its
/// files can be deleted.
const OBSOLETE_ENGINE_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A request to the checkpointer thread.
#[derive(Debug)]
pub(crate) enum CheckpointRequest {
    /// Asks the checkpoint thread to flush buffered writes to the storage engine, but only if a checkpoint is
    /// still due.
    IfNeeded,
    /// Start a checkpoint now, and reply when it is done.
    Now(Sender<()>),
    Stop,
}

/// Error returned if a checkpoint failed. The log still contains all data.
#[derive(Debug, thiserror::Error)]
enum CheckpointError {
    #[error(transparent)]
    Engine(#[from] EngineError),
    #[error("cannot write the manifest: {0}")]
    Manifest(#[from] std::io::Error),
    #[error("the committer has stopped")]
    Stopped,
}

pub(crate) struct Checkpointer {
    shared: Arc<Shared>,
    commands: Sender<CommitterCommand>,
    /// The time at which a checkpoint was last attempted.
    last_checkpoint_attempt: Instant,
    /// The time of the last check for whether to defragment. `has_checkpoint` records whether a checkpoint
    /// has completed since.
    last_defrag_check: Instant,
    has_checkpoint: bool,
    last_space_check: Instant,
    /// The size of the stored objects at the last checkpoint, or 0 if it is unknown. The engine still holds
    /// the objects that were deleted since.
    checkpointed_bytes: u64,
    /// Whether the engine was fully compacted after the last checkpoint.
    is_shrunk: bool,
    defrag: Option<Defrag>,
    /// The row changes that the current checkpoint collects to write in one bulk operation to the new storage
    /// engine that a defragmentation is filling.
    run: Vec<EngineOp>,
    defrag_policy: DefragPolicy,
    obsolete: Option<ObsoleteEngine>,
    filter_builder: Option<FilterBuilder>,
    /// The time at which a rebuild of the in-memory key filters last failed to read the storage engine's
    /// keys.
    filter_build_failed_at: Option<Instant>,
}

impl Checkpointer {
    pub(crate) fn new(shared: Arc<Shared>, commands: Sender<CommitterCommand>) -> Self {
        let (last_checkpoint_attempt, last_defrag_check, defrag_policy) =
            (Instant::now(), Instant::now(), DefragPolicy::default());
        Self {
            shared,
            commands,
            last_checkpoint_attempt,
            last_defrag_check,
            has_checkpoint: false,
            last_space_check: Instant::now(),
            checkpointed_bytes: 0,
            is_shrunk: false,
            defrag: None,
            run: Vec::new(),
            defrag_policy,
            obsolete: None,
            filter_builder: None,
            filter_build_failed_at: None,
        }
    }

    pub(crate) fn run(mut self, requests: &Receiver<CheckpointRequest>) {
        gramme_engine::lower_thread_priority();
        // If the store was opened without scanning the rows, the key filters have not been built yet.
        self.build_filters();
        loop {
            let is_suspended = self.shared.checkpoints_suspended.load(Ordering::Acquire);
            let interval =
                if is_suspended { SPACE_CHECK_INTERVAL } else { self.shared.options.checkpoint_interval };
            let is_working = self.defrag.is_some() || self.filter_builder.is_some();
            let wait = match &self.obsolete {
                _ if is_working && !self.shared.has_failed() => Duration::ZERO,
                // The replaced engine's last reader will finish soon.
                Some(_) => OBSOLETE_ENGINE_POLL_INTERVAL,
                None => {
                    interval.saturating_sub(self.last_checkpoint_attempt.elapsed()).min(SPACE_CHECK_INTERVAL)
                }
            };
            match requests.recv_timeout(wait) {
                Ok(CheckpointRequest::Stop) | Err(RecvTimeoutError::Disconnected) => return self.shutdown(),
                // Several requests may have arrived during the last checkpoint.
                Ok(CheckpointRequest::IfNeeded) if !self.shared.is_checkpoint_due() => {}
                Ok(request) => self.handle_request(request),
                Err(RecvTimeoutError::Timeout) if self.last_checkpoint_attempt.elapsed() >= interval => {
                    self.handle_request(CheckpointRequest::IfNeeded);
                }
                Err(RecvTimeoutError::Timeout) => self.check_space(),
            }
            self.obsolete = self.obsolete.take().and_then(ObsoleteEngine::remove);
            if !self.shared.has_failed() {
                self.build_filters();
                self.advance_defrag();
            }
        }
    }

    /// Starts or continues rebuilding the key filters from the engine's keys, if a rebuild is due.
    fn build_filters(&mut self) {
        let Some(builder) = &mut self.filter_builder else {
            let mut buffer = self.shared.buffer();
            let is_paused =
                self.filter_build_failed_at.is_some_and(|failed| failed.elapsed() < FILTER_BUILD_BACKOFF);
            self.filter_builder =
                (!is_paused && buffer.filters.needs_rebuild()).then(|| FilterBuilder::start(&mut buffer));
            return;
        };
        let started_at = Instant::now();
        match builder.read_batch(self.shared.engine().as_ref()) {
            Ok(true) => self.throttle(started_at.elapsed()),
            Ok(false) => {
                let mut buffer = self.shared.buffer();
                self.filter_builder.take().into_iter().for_each(|builder| builder.finish(&mut buffer));
            }
            Err(error) => {
                tracing::warn!(%error, "cannot read the engine's keys to build the key filter; writes of new keys are slower \
                     until a retry succeeds");
                self.record_corruption(&error);
                (self.filter_builder, self.filter_build_failed_at) = (None, Some(Instant::now()));
            }
        }
    }

    /// Marks the store as corrupt if `error` indicates corruption, so that it is repaired the next time it is
    /// opened.
    fn record_corruption(&self, error: &EngineError) {
        if error.is_corruption {
            self.shared.mark_corrupt(error, true);
        }
    }

    fn handle_request(&mut self, request: CheckpointRequest) {
        self.last_checkpoint_attempt = Instant::now();
        if !self.shared.has_failed() {
            self.checkpoint_or_fail(&request);
        }
        if let CheckpointRequest::Now(done) = request {
            let _ = done.send(());
        }
    }

    /// Continues the current defragmentation, or starts one if it is due.
    fn advance_defrag(&mut self) {
        let Some(defrag) = &mut self.defrag else { return self.start_defrag() };
        let started_at = Instant::now();
        match defrag.copy_batch(self.shared.engine().as_ref()) {
            Ok(None) => {}
            Ok(Some(error)) => {
                self.record_corruption(&error);
                return self.cancel_defrag(&error);
            }
            Err(error) => return self.cancel_defrag(&error),
        }
        let (is_copied, min_free) = (defrag.is_copied(), defrag.min_free_bytes);
        if is_copied {
            self.emit(Event::DefragCopied);
        }
        if self.shared.directory.is_nearly_full(min_free.saturating_add(self.checkpoint_bytes_needed())) {
            return self.cancel_defrag(&"not enough free disk space");
        }
        if !is_copied {
            return self.throttle(started_at.elapsed());
        }
        if let Err(error) = self.checkpoint(false) {
            self.fail(&error);
        }
    }

    fn start_defrag(&mut self) {
        let engine = self.shared.engine();
        let number = self.shared.engine_number();
        let is_too_soon = self.last_defrag_check.elapsed() < self.shared.options.checkpoint_interval;
        if is_too_soon && !std::mem::take(&mut self.has_checkpoint) {
            return;
        }
        self.last_defrag_check = Instant::now();
        if self.obsolete.is_some() || !engine.is_persistent() {
            return;
        }
        let directory = &self.shared.directory;
        let Ok(engine_bytes) = disk_bytes(&directory.engine(number)) else { return };
        self.shared.counters.engine_bytes.store(engine_bytes, Ordering::Relaxed);
        let options = &self.shared.options;
        let stored = self.shared.stored_bytes.load(Ordering::Relaxed);
        let other = options.engine.filter(|kind| kind.name() != engine.name());
        let is_due = other.is_some() && !self.defrag_policy.is_paused()
            || self.defrag_policy.is_due(engine_bytes, stored, options.defrag_slack_bytes);
        if !is_due {
            return;
        }
        let pending = self.checkpoint_bytes_needed();
        let Some(min_free) = defrag::required_free_bytes(directory, stored, pending, options.min_free_bytes)
        else {
            // Nothing has failed, so do not back off: deletes may free enough space at any time.
            if !is_too_soon {
                tracing::warn!(
                    "defragmentation postponed: not enough free disk space for a copy of all rows"
                );
            }
            return;
        };
        let Some(kind) = other.or_else(|| engine.name().parse().ok()) else { return };
        let reason = if other.is_some() { "as configured" } else { "because it uses too much disk space" };
        tracing::info!(
            engine_bytes,
            stored_bytes = stored,
            to = kind.name(),
            "copying all rows to a new engine, {reason}"
        );
        let next = defrag::next_engine_number(number, other);
        match Defrag::start(directory, next, kind, min_free) {
            Ok(defrag) => self.defrag = Some(defrag),
            Err(error) => return self.cancel_defrag(&error),
        }
        self.emit(Event::DefragStarted);
    }

    /// Frees disk space between regular checkpoints, if space is short.
    fn check_space(&mut self) {
        if self.last_space_check.elapsed() < SPACE_CHECK_INTERVAL || self.shared.has_failed() {
            return;
        }
        self.last_space_check = Instant::now();
        if self.is_early_checkpoint_due() {
            self.handle_request(CheckpointRequest::IfNeeded);
        } else if let Err(error) = self.shrink_if_short() {
            self.fail(&error);
        } else {
            self.record_headroom();
        }
    }

    /// Returns the space for the overwritten rows that accumulate between two compactions, in bytes.
    ///
    /// The engine compacts after four checkpoints, and [`Self::shrink_if_short`] compacts a small engine sooner.
    fn headroom_bytes(&self) -> u64 {
        let merge = self.shared.merge_bytes.load(Ordering::Relaxed);
        merge.min(self.shared.options.buffer_bytes.saturating_mul(10))
    }

    /// Records the free space that is needed to keep compacting overwritten rows.
    fn record_headroom(&self) {
        let bytes = self.shared.merge_bytes.load(Ordering::Relaxed) + self.headroom_bytes();
        self.shared
            .compaction_reserve
            .store(bytes.saturating_sub(self.deletable_log_bytes()), Ordering::Relaxed);
    }

    /// Returns `true` if a checkpoint and the following compaction would use up the space that should stay
    /// free.
    fn is_short_of_space(&self) -> bool {
        let needed = self.checkpoint_bytes_needed() + self.shared.merge_bytes.load(Ordering::Relaxed);
        let spare = self.shared.options.min_free_bytes.max(self.headroom_bytes());
        self.shared.directory.is_nearly_full(needed.saturating_add(spare))
    }

    /// Returns `true` if space is short, and a checkpoint would free a useful amount of it by deleting the log
    /// or by passing deletes to the engine.
    fn is_early_checkpoint_due(&self) -> bool {
        let deleted =
            self.checkpointed_bytes.saturating_sub(self.shared.stored_bytes.load(Ordering::Relaxed));
        // Every checkpoint adds compaction work, so frequent small ones would overload the disk.
        let minimum = self.shared.options.write_stop_bytes().max(MIN_RECLAIM_BYTES);
        self.deletable_log_bytes() + deleted > minimum && self.is_short_of_space()
    }

    /// Returns `true` if there is enough disk space for a checkpoint and for the compaction that it may start.
    fn has_space_for_checkpoint(&self) -> bool {
        self.has_space_to_compact(self.checkpoint_bytes_needed())
    }

    /// Returns `true` if the next compaction fits after `bytes` more bytes have been written.
    ///
    /// An engine whose compaction runs out of space stops permanently. The compaction can use the space of the
    /// log, which the checkpoint deletes.
    fn has_space_to_compact(&self, bytes: u64) -> bool {
        let merge =
            self.shared.merge_bytes.load(Ordering::Relaxed).saturating_sub(self.deletable_log_bytes());
        !self.shared.directory.is_nearly_full(bytes + merge)
    }

    /// Returns `true` if a checkpoint of `bytes` buffered bytes should run although checkpoints are suspended.
    ///
    /// Waiting is safe because the log has all data, but a growing buffer or log makes the store reject
    /// overwrites. The checkpoint runs shortly before that, unless it starts a compaction that does not fit.
    fn overrides_suspension(&self, bytes: u64) -> bool {
        let (options, directory) = (&self.shared.options, &self.shared.directory);
        if directory.is_nearly_full(2 * bytes) {
            return false;
        }
        let is_urgent = bytes > options.buffer_bytes / 8 * 3
            || directory.is_nearly_full(options.min_free_bytes.saturating_add(2 * bytes))
                && self.is_early_checkpoint_due();
        let fits = || !self.shared.engine().may_start_merge(bytes) || self.has_space_to_compact(bytes);
        // A full buffer stops deletes too, and they free no space until they reach the engine. The size of the
        // compaction is an upper bound, so trying it is the only way out.
        bytes >= options.buffer_bytes || is_urgent && fits()
    }

    /// Returns the size of the log that a checkpoint can delete.
    fn deletable_log_bytes(&self) -> u64 {
        if self.shared.engine().is_persistent() {
            self.shared.replay_bytes.load(Ordering::Relaxed)
        } else {
            0
        }
    }

    /// Returns the size of the stored objects, or 0 if the caller has not reported it yet.
    fn known_stored_bytes(&self) -> u64 {
        Some(self.shared.stored_bytes.load(Ordering::Relaxed)).filter(|bytes| *bytes < u64::MAX).unwrap_or(0)
    }

    /// Checks the engine, deletes its obsolete files, and records the space that its next compaction needs.
    fn maintain(&self) -> Result<(), EngineError> {
        let live_bytes = copy_bytes(self.shared.stored_bytes.load(Ordering::Relaxed));
        self.shared.merge_bytes.store(self.shared.engine().maintain(live_bytes)?, Ordering::Relaxed);
        Ok(())
    }

    /// Makes the engine drop overwritten rows, if disk space is short and they take up enough of it to matter.
    fn shrink_if_short(&mut self) -> Result<(), CheckpointError> {
        if !self.is_short_of_space() {
            return Ok(());
        }
        // Deleting obsolete files may be enough.
        self.maintain()?;
        if self.is_shrunk || !self.is_short_of_space() {
            return Ok(());
        }
        let directory = &self.shared.directory;
        let Ok(engine_bytes) = disk_bytes(&directory.engine(self.shared.engine_number())) else {
            return Ok(());
        };
        let stored = self.shared.stored_bytes.load(Ordering::Relaxed).max(self.checkpointed_bytes);
        let copy = copy_bytes(stored);
        // A small gain is worth a compaction if the alternative is to suspend checkpoints.
        let min_gain = if self.has_space_for_checkpoint() { stored / 8 } else { 0 };
        if engine_bytes.saturating_sub(copy) < MIN_RECLAIM_BYTES.max(min_gain)
            || directory.is_nearly_full(copy)
        {
            return Ok(());
        }
        tracing::debug!(engine_bytes, stored_bytes = stored, "disk space is low; dropping overwritten rows");
        self.is_shrunk = true;
        if let Err(error) = self.shared.engine().shrink() {
            tracing::warn!(%error, "cannot drop overwritten rows");
        }
        Ok(self.maintain()?)
    }

    /// Returns the disk space that the next checkpoint may need, in bytes.
    fn checkpoint_bytes_needed(&self) -> u64 {
        2 * self.shared.buffer().bytes()
    }

    /// Cancels the defragmentation of the storage engine. The old engine stays in use.
    fn cancel_defrag(&mut self, error: &dyn std::fmt::Display) {
        tracing::warn!(%error, "defragmentation canceled; no data was lost, and it will be retried later");
        self.defrag_policy.record_failure();
        self.obsolete = self.defrag.take().map(Defrag::cancel);
    }

    /// Replaces the old engine with the new engine, to which the manifest already refers.
    fn switch_engine(&mut self, Defrag { number, engine, .. }: Defrag) {
        let (before, old) = self.shared.replace_engine(number, engine);
        let path = self.shared.directory.engine(before);
        // Delete the old engine later, because commits may be waiting for this checkpoint.
        self.obsolete = Some(ObsoleteEngine { engine: old, path });
        let engine_bytes = disk_bytes(&self.shared.directory.engine(number)).unwrap_or(0);
        self.defrag_policy.record_success(engine_bytes, self.known_stored_bytes());
        self.shared.counters.engine_bytes.store(engine_bytes, Ordering::Relaxed);
        add(&self.shared.counters.defrags, 1);
        tracing::info!(engine_bytes, "defragmented the engine");
        self.emit(Event::DefragDone);
    }

    fn shutdown(self) {
        for obsolete in self.defrag.map(Defrag::cancel).into_iter().chain(self.obsolete) {
            let _ = obsolete.remove();
        }
    }

    fn checkpoint_or_fail(&mut self, request: &CheckpointRequest) {
        // The checkpoint must include all batches that were submitted before this request.
        if matches!(request, CheckpointRequest::Now(_))
            && self.call_committer(CommitterCommand::Barrier).is_err()
        {
            return;
        }
        if let Err(error) = self.checkpoint_if_possible(matches!(request, CheckpointRequest::IfNeeded)) {
            self.fail(&error);
        }
    }

    /// Runs a checkpoint unless it has nothing to do, or is optional and must wait for disk space.
    fn checkpoint_if_possible(&mut self, is_optional: bool) -> Result<(), CheckpointError> {
        // An engine whose compactions have stopped must not receive more data, and this is the only check for
        // that.
        self.maintain()?;
        if !self.has_space_for_checkpoint() {
            self.shrink_if_short()?;
        }
        self.record_headroom();
        let is_suspended = !self.has_space_for_checkpoint();
        match (self.shared.checkpoints_suspended.swap(is_suspended, Ordering::AcqRel), is_suspended) {
            (false, true) => {
                tracing::warn!(
                    "not enough disk space for compaction; checkpoints are suspended, and writes that \
                     add data are rejected"
                );
            }
            (true, false) => tracing::info!("disk space is available again; checkpoints resumed"),
            _ => {}
        }
        let (is_dirty, bytes) = {
            let buffer = self.shared.buffer();
            (buffer.is_dirty(), buffer.bytes())
        };
        // A store that was opened with corruption must checkpoint to delete its old log.
        if !is_dirty && self.shared.verified_at.is_none() && !self.is_early_checkpoint_due() {
            return Ok(());
        }
        if is_suspended && is_optional && !self.overrides_suspension(bytes) {
            return Ok(());
        }
        self.checkpoint(is_optional)?;
        // Do not delay a shutdown, or another caller that is waiting, with a compaction.
        if is_optional { self.shrink_if_short() } else { Ok(()) }
    }

    fn fail(&self, error: &CheckpointError) {
        if let CheckpointError::Engine(error) = error {
            self.record_corruption(error);
            self.shared.mark_engine_failed();
        }
        tracing::error!(%error, "checkpoint failed; all data is in the log, but the process must restart");
        self.shared.set_failed();
        let through = self.shared.buffer().sequence;
        let failed = CommitEvent::Failed { from: through + 1, through, error: CommitError::Fatal };
        (self.shared.hooks.on_commit)(failed);
    }

    fn checkpoint(&mut self, throttled: bool) -> Result<(), CheckpointError> {
        self.emit(Event::CheckpointStarted);
        if self.shared.engine().is_persistent() && self.is_short_of_space() {
            // Rotate before freezing the buffer, so that this checkpoint covers all closed segments.
            self.call_committer(CommitterCommand::Rotate)?;
        }
        let stored = self.known_stored_bytes();
        let Snapshot { frozen, sequence, totals, partitions } =
            self.call_committer(CommitterCommand::Freeze)?;
        self.flush_to_engine(&frozen, &partitions, sequence, throttled)?;
        let run = std::mem::take(&mut self.run);
        if let Some(defrag) = self.defrag.as_ref().filter(|_| !run.is_empty())
            && let Err(error) = defrag.engine.apply(run)
        {
            self.cancel_defrag(&error);
        }
        self.emit(Event::EngineFilled);
        self.shared.call_engine(|| self.shared.engine().sync())?;
        let copied = self.copied_engine();
        self.emit(Event::EngineSynced);
        if self.shared.engine().is_persistent() {
            let first_segment =
                self.call_committer(|reply| CommitterCommand::FirstNeededSegment { sequence, reply })?;
            let store_id = self.shared.store_id;
            let engine = self.shared.engine_number();
            self.write_manifest(Manifest { store_id, sequence, first_segment, engine, totals }, copied)?;
            self.call_committer(|reply| CommitterCommand::DeleteSegmentsBefore {
                segment: first_segment,
                reply,
            })?;
        }
        let left = self.shared.replay_bytes.load(Ordering::Relaxed);
        self.shared.replay_bytes_left.store(left, Ordering::Relaxed);
        self.shared.buffer().drop_frozen();
        (self.has_checkpoint, self.is_shrunk, self.checkpointed_bytes) = (true, false, stored);
        add(&self.shared.counters.checkpoints, 1);
        self.emit(Event::CheckpointDone);
        Ok(())
    }

    /// Replaces the store's manifest file, which refers to the current storage engine. If the write fails
    /// during a defragmentation, cancels the defragmentation to free disk space and retries.
    fn write_manifest(
        &mut self,
        mut manifest: Manifest,
        copied: Option<Defrag>,
    ) -> Result<(), CheckpointError> {
        let (path, current) = (self.shared.directory.manifest(), manifest.engine);
        manifest.engine = copied.as_ref().map_or(current, |copied| copied.number);
        let written = write_temp(&path, &manifest.encode());
        let copied = match (written, copied) {
            (Ok(()), copied) => copied,
            (Err(error), None) => return Err(error.into()),
            (Err(error), copied) => {
                self.defrag = copied;
                self.cancel_defrag(&error);
                self.obsolete = self.obsolete.take().and_then(ObsoleteEngine::remove);
                manifest.engine = current;
                write_temp(&path, &manifest.encode())?;
                None
            }
        };
        persist_temp(&path)?;
        self.emit(Event::ManifestWritten);
        copied.into_iter().for_each(|copied| self.switch_engine(copied));
        Ok(())
    }

    /// Syncs the new storage engine that a defragmentation is filling and returns the defragmentation, if all
    /// rows have been copied and the sync succeeds.
    fn copied_engine(&mut self) -> Option<Defrag> {
        let copied = self.defrag.take_if(|defrag| defrag.is_copied())?;
        match copied.engine.sync() {
            Ok(()) => Some(copied),
            Err(error) => {
                self.defrag = Some(copied);
                self.cancel_defrag(&error);
                None
            }
        }
    }

    fn flush_to_engine(
        &mut self,
        frozen: &Memtable,
        partitions: &BTreeMap<PartitionId, Option<PartitionState>>,
        sequence: u64,
        throttled: bool,
    ) -> Result<(), CheckpointError> {
        let mut ops = Vec::new();
        let mut bytes = 0;
        let mut started_at = Instant::now();
        let ingests_runs = self.shared.engine().verifies_checksums();
        // Do not lock the buffer for each row. This thread has a low priority, and if it is preempted while it
        // holds the lock, all reads and commits wait.
        let chunked = self.shared.buffer().filters.chunked();
        for (number, (name, pending)) in frozen.objects.iter().enumerate() {
            bytes +=
                self.object_ops(name, pending, chunked.as_ref(), chunk_id(sequence, number), &mut ops)?;
            if !ingests_runs && (ops.len() >= MAX_WRITE_ROWS || bytes >= MAX_WRITE_BYTES) {
                self.apply(std::mem::take(&mut ops))?;
                self.shared.buffer().set_checkpoint_progress(number as f64 / frozen.objects.len() as f64);
                bytes = 0;
                if throttled {
                    self.throttle(started_at.elapsed());
                }
                started_at = Instant::now();
            }
        }
        let split = partitions.iter().filter(|(_, state)| state.is_none());
        ops.extend(split.map(|(partition, _)| EngineOp::Remove(rows::partition_key(*partition))));
        let mut put = |name: Vec<u8>, value: &[u8]| {
            let checksummed = rows::append_checksum(&name, value);
            ops.push(EngineOp::Put(name, checksummed));
        };
        // Engines write rows fastest in key order.
        for ((partition, number), leaf) in frozen.leaves.iter().collect::<BTreeMap<_, _>>() {
            put(rows::leaf_key(*partition, *number), &leaf.to_bytes());
        }
        for (name, value) in &frozen.meta {
            put(rows::meta_key(name), value);
        }
        for (partition, state) in partitions.iter().filter_map(|(id, state)| Some((id, state.as_ref()?))) {
            put(rows::partition_key(*partition), &rows::encode_partition(state));
        }
        put(rows::checkpoint_key(), &sequence.to_le_bytes());
        if ingests_runs {
            return self.apply(ops);
        }
        let mark = ops.pop();
        while !ops.is_empty() {
            let rest = ops.split_off(ops.len().min(MAX_WRITE_ROWS));
            self.apply(std::mem::replace(&mut ops, rest))?;
        }
        // Write the checkpoint marker last, so that its presence proves that all other rows were written.
        self.apply(mark.into_iter().collect())
    }

    /// Sleeps to leave CPU time and disk bandwidth for client requests, unless the buffer is at least half
    /// full.
    fn throttle(&self, worked: Duration) {
        if self.shared.buffer().bytes() < self.shared.options.buffer_bytes / 2 {
            std::thread::sleep(worked * THROTTLE_SLEEP_FACTOR);
        }
    }

    fn apply(&mut self, ops: Vec<EngineOp>) -> Result<(), CheckpointError> {
        add(&self.shared.counters.checkpoint_rows, ops.len() as u64);
        match &self.defrag {
            // These operations are written as one run at the end of the checkpoint.
            Some(defrag) if defrag.engine.verifies_checksums() => self.run.extend(ops.iter().cloned()),
            Some(defrag) => {
                if let Err(error) = defrag.engine.apply(ops.clone()) {
                    self.cancel_defrag(&error);
                }
            }
            None => {}
        }
        Ok(self.shared.call_engine(|| self.shared.engine().apply(ops))?)
    }

    /// Adds the storage engine operations that store one object during a checkpoint. Returns the approximate
    /// number of bytes.
    fn object_ops(
        &self,
        name: &RowKey,
        pending: &BufferedRow,
        chunked: Option<&Filter>,
        id: u64,
        ops: &mut Vec<EngineOp>,
    ) -> Result<usize, EngineError> {
        let key = name.engine_key();
        let had_chunks = chunked.is_none_or(|chunked| chunked.may_contain(name.filter_hash()));
        if had_chunks && let Some(header) = self.shared.engine().get(&key)? {
            rows::remove_chunks(&key, &header, ops);
        }
        match pending {
            BufferedRow::Removed => {
                ops.push(EngineOp::Remove(key));
                Ok(0)
            }
            BufferedRow::Data { digest, value } => {
                if rows::is_chunked(value.len()) {
                    self.shared.buffer().filters.insert_chunked(name.filter_hash());
                }
                rows::put_data(&key, *digest, value, id, ops);
                Ok(value.len())
            }
        }
    }

    fn call_committer<T>(
        &self,
        command: impl FnOnce(Sender<T>) -> CommitterCommand,
    ) -> Result<T, CheckpointError> {
        let (reply, response) = mpsc::channel();
        self.commands.send(command(reply)).map_err(|_| CheckpointError::Stopped)?;
        let response = response.recv().map_err(|_| CheckpointError::Stopped)?;
        if self.shared.has_failed() { Err(CheckpointError::Stopped) } else { Ok(response) }
    }

    fn emit(&self, emit: Event) {
        (self.shared.hooks.on_event)(emit);
    }
}

/// Returns an upper bound on the disk space that a compacted copy of `stored` bytes of objects needs.
const fn copy_bytes(stored: u64) -> u64 {
    stored.saturating_add(stored / 8)
}

/// Returns the ID shared by all chunks of one large value, derived from the checkpoint's sequence number and
/// the value's position in that checkpoint.
///
/// A checkpoint that is repeated after a crash either has a different sequence number or writes the same
/// chunks.
fn chunk_id(sequence: u64, number: usize) -> u64 {
    sequence.rotate_left(24) ^ number as u64
}
