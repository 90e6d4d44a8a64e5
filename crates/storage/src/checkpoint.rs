//! Checkpoints, which write the object buffer to the engine once per key and delete obsolete log segments.
//!
//! Crash safety depends on the order of the steps. A checkpoint first syncs the log, so that the engine is
//! never ahead of the log after a crash. It then writes to the engine, syncs the engine, replaces the
//! manifest, and deletes segments. After a crash between any two steps, the log still contains everything
//! that the engine lacks. Replaying batches that the engine already contains is harmless.
//!
//! The space policy (`space.rs`) decides whether a checkpoint runs. One that runs out of space anyway is repeated later.

use std::collections::BTreeMap;
use std::fs::File;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread::Thread;
use std::time::{Duration, Instant};

use gramme_engine::{EngineError, EngineOp, Fault, disk_bytes};
use gramme_log::raw::{free_gradually, persist_temp, write_temp};
use gramme_ring::PartitionId;

use crate::batch::RowKey;
use crate::buffer::{Memtable, PartitionState, Snapshot};
use crate::committer::{CommitterCommand, INGEST_PROGRESS};
use crate::defrag::{self, Defrag, DefragPolicy, ObsoleteEngine};
use crate::directory::with_copy;
use crate::error::CommitError;
use crate::events::Event;
use crate::filter::{Filter, FilterBuilder};
use crate::manifest::Manifest;
use crate::object_map::BufferedRow;
use crate::rows;
use crate::shared::{SPACE_CHECK_INTERVAL, Shared};
use crate::space::{BACKLOG_TABLES, Trigger};
use crate::stats::add;

/// The maximum number of rows in one engine write. Writes are kept small because sled blocks readers during a
/// write.
const MAX_WRITE_ROWS: usize = 64;
const MAX_WRITE_BYTES: usize = 256 << 10;
/// The ratio of sleep time to work time for the checkpointer while the buffer is less than half full.
const THROTTLE_SLEEP_FACTOR: u32 = 2;
/// The longest such sleep. The work can take arbitrarily long if the disk or the process stalls.
const MAX_THROTTLE_SLEEP: Duration = Duration::from_secs(1);

/// The delay before retrying a filter rebuild after reading the engine's keys failed.
const FILTER_BUILD_BACKOFF: Duration = Duration::from_secs(60);
/// How often a defragmentation checks whether a compaction, or the last reader of the old engine, has finished.
const DEFRAG_POLL_INTERVAL: Duration = Duration::from_millis(100);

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
    WriteManifest(std::io::Error),
    #[error("cannot replace the manifest: {0}")]
    ReplaceManifest(std::io::Error),
    #[error("the committer has stopped")]
    Stopped,
}

impl CheckpointError {
    /// Returns `true` if the checkpoint can be repeated when there is space. It writes new files, so that retries no sync.
    fn is_lack_of_space(&self) -> bool {
        match self {
            Self::Engine(error) => error.fault == Fault::NoSpace,
            Self::WriteManifest(error) => Fault::of(error) == Fault::NoSpace,
            Self::ReplaceManifest(_) | Self::Stopped => false,
        }
    }
}

/// A checkpoint that ran out of space. Its rows stay frozen until it is repeated.
struct Postponed {
    snapshot: Snapshot,
    at: Instant,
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
    compactor: Thread,
    postponed: Option<Postponed>,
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
    pub(crate) fn new(shared: Arc<Shared>, commands: Sender<CommitterCommand>, compactor: Thread) -> Self {
        let last_checkpoint_attempt = Instant::now();
        let last_defrag_check = Instant::now();
        let defrag_policy = DefragPolicy::default();
        Self {
            shared,
            commands,
            last_checkpoint_attempt,
            last_defrag_check,
            has_checkpoint: false,
            compactor,
            postponed: None,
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
            let interval = self.shared.checkpoint_limits().interval;
            let is_working = self.defrag.is_some() || self.filter_builder.is_some();
            let wait = match &self.obsolete {
                _ if is_working && !self.shared.has_failed() => Duration::ZERO,
                // The replaced engine's last reader will finish soon.
                Some(_) => DEFRAG_POLL_INTERVAL,
                None => {
                    interval.saturating_sub(self.last_checkpoint_attempt.elapsed()).min(SPACE_CHECK_INTERVAL)
                }
            };
            match requests.recv_timeout(wait) {
                Ok(CheckpointRequest::Stop) | Err(RecvTimeoutError::Disconnected) => return self.shutdown(),
                Ok(CheckpointRequest::Now(done)) => {
                    // The checkpoint must include all batches that were submitted before this request.
                    if self.call_committer(CommitterCommand::Barrier).is_ok() {
                        self.consider_checkpoint(Trigger::Caller);
                    }
                    let _ = done.send(());
                }
                // Several requests may have arrived during the last checkpoint, so none of them is proof of a need.
                _ if self.shared.is_checkpoint_due() => self.consider_checkpoint(Trigger::Size),
                _ if self.last_checkpoint_attempt.elapsed() >= interval => {
                    self.consider_checkpoint(Trigger::Timer);
                }
                Ok(CheckpointRequest::IfNeeded) | Err(RecvTimeoutError::Timeout) => {
                    self.consider_checkpoint(Trigger::Poll);
                }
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
                if let Some(builder) = self.filter_builder.take() {
                    builder.finish(&mut buffer);
                }
            }
            Err(error) => {
                tracing::warn!(%error, "cannot read the engine's keys to build the key filter; writes of new keys are slower \
                     until a retry succeeds");
                self.shared.record_engine_error(&error);
                self.filter_builder = None;
                self.filter_build_failed_at = Some(Instant::now());
            }
        }
    }

    /// Continues the current defragmentation, or starts one if it is due.
    fn advance_defrag(&mut self) {
        let Some(defrag) = &mut self.defrag else { return self.start_defrag() };
        self.compactor.unpark();
        if defrag.engine.usage().is_ok_and(|usage| usage.pending_tables > BACKLOG_TABLES) {
            return match self.shared.policy.may_compact(&self.shared.sizes()) {
                true => std::thread::sleep(DEFRAG_POLL_INTERVAL),
                false => self.cancel_defrag(&"the copy cannot be compacted"),
            };
        }
        let started_at = Instant::now();
        match defrag.copy_batch(self.shared.engine().as_ref()) {
            Ok(None) => {}
            Ok(Some(error)) => {
                self.shared.record_engine_error(&error);
                return self.cancel_defrag(&error);
            }
            Err(error) => return self.cancel_defrag(&error),
        }
        let is_copied = defrag.is_copied();
        let min_free = defrag.min_free_bytes;
        if is_copied {
            self.emit(Event::DefragCopied);
        }
        let pending = 2 * self.shared.buffer().bytes();
        if self.shared.directory.is_nearly_full(min_free.saturating_add(pending)) {
            return self.cancel_defrag(&"not enough free disk space");
        }
        if !is_copied {
            return self.throttle(started_at.elapsed());
        }
        self.checkpoint(false);
    }

    fn start_defrag(&mut self) {
        let engine = self.shared.engine();
        let number = self.shared.engine_number();
        let is_too_soon = self.last_defrag_check.elapsed() < self.shared.options.checkpoint_interval;
        if is_too_soon && !std::mem::take(&mut self.has_checkpoint) {
            return;
        }
        self.last_defrag_check = Instant::now();
        if self.obsolete.is_some() || self.postponed.is_some() || !engine.is_persistent() {
            return;
        }
        let directory = &self.shared.directory;
        let Ok(engine_bytes) = disk_bytes(&directory.engine(number)) else { return };
        self.shared.counters.engine_bytes.store(engine_bytes, Ordering::Relaxed);
        let options = &self.shared.options;
        let stored = self.shared.stored_bytes.load(Ordering::Relaxed);
        let other = options.engine.filter(|kind| kind.name() != engine.name());
        let is_wasteful = self.defrag_policy.is_due(engine_bytes, stored, options.defrag_slack_bytes);
        let is_shrinking = self.shared.known_stored_bytes().is_some_and(|bytes| {
            self.defrag_policy.track_shrinking(bytes, is_wasteful, self.last_defrag_check)
        });
        let should_wait = is_shrinking && !self.shared.policy.is_short(&self.shared.sizes());
        let is_due = other.is_some() && !self.defrag_policy.is_paused() || is_wasteful && !should_wait;
        if !is_due {
            return;
        }
        let pending = 2 * self.shared.buffer().bytes();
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
        match Defrag::start(directory, next, kind, min_free, options.engine_sizes()) {
            Ok(defrag) => {
                *self.shared.defrag_target() = Some(Arc::downgrade(&self.defrag.insert(defrag).engine));
            }
            Err(error) => return self.cancel_defrag(&error),
        }
        self.emit(Event::DefragStarted);
    }

    /// Cancels the defragmentation of the storage engine. The old engine stays in use.
    fn cancel_defrag(&mut self, error: &dyn std::fmt::Display) {
        tracing::warn!(%error, "defragmentation canceled; no data was lost, and it will be retried later");
        self.defrag_policy.record_failure();
        *self.shared.defrag_target() = None;
        self.obsolete = self.defrag.take().map(Defrag::cancel);
    }

    /// Replaces the old engine with the new engine, to which the manifest already refers.
    fn switch_engine(&mut self, Defrag { number, engine, .. }: Defrag) {
        let (before, old) = self.shared.replace_engine(number, engine);
        *self.shared.defrag_target() = None;
        let path = self.shared.directory.engine(before);
        // Delete the old engine later, because commits may be waiting for this checkpoint.
        self.obsolete = Some(ObsoleteEngine { engine: old, path });
        let engine_bytes = disk_bytes(&self.shared.directory.engine(number)).unwrap_or(0);
        self.defrag_policy.record_success(engine_bytes, self.shared.known_stored_bytes().unwrap_or(0));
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

    /// Runs a checkpoint if it has something to do and the space policy agrees.
    fn consider_checkpoint(&mut self, trigger: Trigger) {
        if trigger != Trigger::Poll {
            self.last_checkpoint_attempt = Instant::now();
        }
        let sizes = self.shared.sizes();
        let policy = self.shared.policy;
        // A repaired store must checkpoint to delete its old log.
        let has_work = self.shared.buffer().is_dirty()
            || self.shared.losses_recorded_at.load(Ordering::Acquire) < u64::MAX;
        let is_due = match &self.postponed {
            Some(postponed) => {
                postponed.at.elapsed() >= SPACE_CHECK_INTERVAL
                    && policy.should_checkpoint(&sizes, Trigger::Size)
            }
            None => policy.should_checkpoint(&sizes, if has_work { trigger } else { Trigger::Poll }),
        };
        if is_due && !self.shared.has_failed() {
            self.checkpoint(trigger != Trigger::Caller);
        }
    }

    /// Runs a new checkpoint, or repeats the postponed one.
    fn checkpoint(&mut self, throttled: bool) {
        self.emit(Event::CheckpointStarted);
        let is_repeated = self.postponed.is_some();
        // The size is that of the frozen rows only at the first attempt.
        let stored =
            if is_repeated { self.shared.space().checkpointed } else { self.shared.known_stored_bytes() };
        let Ok(snapshot) =
            self.postponed.take().map_or_else(|| self.freeze(), |postponed| Ok(postponed.snapshot))
        else {
            return;
        };
        match self.write(&snapshot, throttled) {
            Ok(deleted_segments) => {
                self.finish(&snapshot, stored);
                // Freeing the files is slow, and would stall commits on the committer's thread.
                for file in deleted_segments {
                    // After an error, closing the file frees the rest.
                    let _ = free_gradually(&self.shared.directory.log(), &file);
                }
            }
            Err(error) if error.is_lack_of_space() => {
                if !is_repeated {
                    tracing::warn!(%error, "checkpoint postponed until disk space is freed; all data is in the log");
                }
                if self.defrag.is_some() {
                    self.cancel_defrag(&error);
                }
                self.run.clear();
                self.postponed = Some(Postponed { snapshot, at: Instant::now() });
            }
            Err(CheckpointError::Engine(error)) => self.shared.fail_engine(&error),
            Err(error) => {
                tracing::error!(%error, "checkpoint failed; all data is in the log, but the process must restart");
                self.shared.fail(CommitError::Fatal);
            }
        }
        self.shared.space().has_checkpoint_failed = self.postponed.is_some();
        // The compactor measures it again, and handles an error.
        let _ = self.shared.measure_engine();
        self.compactor.unpark();
    }

    fn freeze(&self) -> Result<Snapshot, CheckpointError> {
        if self.shared.engine().is_persistent() && self.shared.policy.is_short(&self.shared.sizes()) {
            // Rotate before freezing the buffer, so that this checkpoint covers all closed segments.
            self.call_committer(CommitterCommand::Rotate)?;
        }
        self.call_committer(CommitterCommand::Freeze)
    }

    /// Writes a snapshot to the engine and the manifest, and deletes the log before it. Returns the deleted segments,
    /// which use space until they are closed.
    fn write(&mut self, snapshot: &Snapshot, throttled: bool) -> Result<Vec<File>, CheckpointError> {
        let &Snapshot { ref frozen, sequence, log_end, ref totals, ref partitions } = snapshot;
        self.flush_to_engine(frozen, partitions, sequence, throttled)?;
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
            let store_id = self.shared.store_id;
            let engine = self.shared.engine_number();
            self.write_manifest(
                Manifest { store_id, sequence, replay_from: log_end, engine, totals: totals.clone() },
                copied,
            )?;
            return self.call_committer(|reply| CommitterCommand::DeleteSegmentsBefore {
                segment: log_end.segment,
                reply,
            });
        }
        Ok(Vec::new())
    }

    /// Completes a checkpoint that was written when the objects had the total size `stored`.
    fn finish(&mut self, snapshot: &Snapshot, stored: Option<u64>) {
        let left = self.shared.replay_bytes.load(Ordering::Relaxed);
        self.shared.replay_bytes_left.store(left, Ordering::Relaxed);
        self.shared.buffer().drop_frozen();
        let mut space = self.shared.space();
        let before = std::mem::replace(&mut space.checkpointed, stored)
            .unwrap_or(space.engine.bytes + stored.unwrap_or(0));
        // Whatever did not add to the objects has replaced or deleted rows.
        let garbage = (before + snapshot.frozen.checkpoint_bytes()).saturating_sub(stored.unwrap_or(0));
        space.garbage = space.garbage.min(space.engine.bytes) + garbage;
        drop(space);
        self.shared.clear_obsolete_marker(snapshot.sequence);
        self.has_checkpoint = true;
        add(&self.shared.counters.checkpoints, 1);
        self.emit(Event::CheckpointDone);
    }

    /// Replaces the store's manifest file, and switches to the engine that a defragmentation has `copied`.
    fn write_manifest(
        &mut self,
        mut manifest: Manifest,
        copied: Option<Defrag>,
    ) -> Result<(), CheckpointError> {
        let paths = with_copy(self.shared.directory.manifest());
        manifest.engine = copied.as_ref().map_or(manifest.engine, |copied| copied.number);
        if let Err(error) = paths.iter().try_for_each(|path| write_temp(path, &manifest.encode())) {
            self.defrag = self.defrag.take().or(copied);
            return Err(CheckpointError::WriteManifest(error));
        }
        // If this fails, the manifest may refer to either engine, so both must stay.
        paths.iter().try_for_each(|path| persist_temp(path)).map_err(CheckpointError::ReplaceManifest)?;
        self.emit(Event::ManifestWritten);
        if let Some(copied) = copied {
            self.switch_engine(copied);
        }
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
        if ingests_runs {
            self.shared.buffer().set_checkpoint_progress(INGEST_PROGRESS);
        }
        // Do not lock the buffer for each row. This thread has a low priority, and if it is preempted while it
        // holds the lock, all reads and commits wait.
        let chunked = self.shared.buffer().filters.chunked();
        for (number, (name, pending)) in frozen.objects.iter().enumerate() {
            bytes += self.object_ops(name, pending, chunked.as_ref(), chunk_id(sequence, number), &mut ops);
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
            std::thread::sleep(throttle_sleep(worked));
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
    ) -> usize {
        let key = name.engine_key();
        let hash = name.filter_hash();
        let had_chunks = hash.is_some_and(|hash| chunked.is_none_or(|chunked| chunked.may_contain(hash)));
        // If the header cannot be read, its chunks stay. That wastes space, but one bad block must not stop all checkpoints.
        if had_chunks
            && let Ok(Some(header)) =
                self.shared.engine().get(&key).inspect_err(|error| self.shared.record_engine_error(error))
        {
            rows::remove_chunks(&key, &header, ops);
        }
        match pending {
            BufferedRow::Removed => {
                ops.push(EngineOp::Remove(key));
                0
            }
            BufferedRow::Data { digest, value } => {
                if let Some(hash) = hash.filter(|_| rows::is_chunked(value.len())) {
                    self.shared.buffer().filters.insert_chunked(hash);
                }
                rows::put_data(key, *digest, value, id, ops);
                value.len()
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

/// Returns the ID shared by all chunks of one large value, derived from the checkpoint's sequence number and
/// the value's position in that checkpoint.
///
/// A checkpoint that is repeated after a crash either has a different sequence number or writes the same
/// chunks.
fn chunk_id(sequence: u64, number: usize) -> u64 {
    sequence.rotate_left(24) ^ number as u64
}

/// Returns the time for which the checkpointer sleeps after it has `worked`. No checkpoint can start meanwhile.
fn throttle_sleep(worked: Duration) -> Duration {
    MAX_THROTTLE_SLEEP.min(worked * THROTTLE_SLEEP_FACTOR)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pause_of_process_does_not_prolong_sleep() {
        assert_eq!(throttle_sleep(Duration::from_millis(5)), Duration::from_millis(10));
        assert_eq!(throttle_sleep(Duration::from_secs(86_400)), MAX_THROTTLE_SLEEP);
    }
}
