//! Checkpoints: write the object buffer to the engine, once per key, and delete the log segments that are no longer needed.
//!
//! The order of the steps protects the data. First sync the log, so that the engine is never ahead of it after a crash. Then
//! fill the engine, sync it, replace the manifest, and delete segments. After a crash between any two steps, the log still
//! contains everything that the engine lacks. Replaying batches that the engine already has does no harm.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::time::{Duration, Instant};

use gramme_log::raw::{persist_temp, write_temp};
use gramme_ring::PartitionId;

use crate::batch::RowKey;
use crate::buffer::{Memtable, PartitionState};
use crate::committer::CommitterCommand;
use crate::defrag::{self, Defrag, DefragPolicy, ObsoleteEngine};
use crate::engine::{BACKGROUND_NICE, EngineError, EngineOp, disk_bytes};
use crate::error::CommitError;
use crate::events::{CommitEvent, Event};
use crate::filter::FilterBuilder;
use crate::manifest::Manifest;
use crate::object_map::BufferedRow;
use crate::rows;
use crate::shared::Shared;
use crate::stats::add;

/// Limits for one write to the engine. They are small, because sled blocks readers during a write.
const MAX_WRITE_ROWS: usize = 64;
const MAX_WRITE_BYTES: usize = 256 << 10;
/// While the buffer has room, the checkpointer pauses this many times as long as it works.
const THROTTLE_SLEEP_FACTOR: u32 = 2;

/// The pause after the engine's keys could not be read.
const FILTER_BUILD_BACKOFF: Duration = Duration::from_secs(60);
/// How often to look whether a disk that was nearly full has room for a checkpoint.
const DISK_FULL_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How often to check whether a replaced engine still has readers.
const OBSOLETE_ENGINE_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Requests to the checkpointer.
#[derive(Debug)]
pub(crate) enum CheckpointRequest {
    /// Begin a checkpoint if the buffer is still large.
    IfNeeded,
    /// Begin a checkpoint now, and reply when it is done.
    Now(Sender<()>),
    Stop,
}

/// Why a checkpoint failed. The log still contains all data.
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
    /// When the last checkpoint was considered.
    last_checkpoint_attempt: Instant,
    /// When a compaction was last considered, and whether a checkpoint has completed since.
    last_defrag_check: Instant,
    has_checkpoint: bool,
    defrag: Option<Defrag>,
    /// What the checkpoint has still to write to the new engine of a compaction.
    run: Vec<EngineOp>,
    defrag_policy: DefragPolicy,
    obsolete: Option<ObsoleteEngine>,
    filter_builder: Option<FilterBuilder>,
    /// When reading the keys has last failed.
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
            defrag: None,
            run: Vec::new(),
            defrag_policy,
            obsolete: None,
            filter_builder: None,
            filter_build_failed_at: None,
        }
    }

    pub(crate) fn run(mut self, requests: &Receiver<CheckpointRequest>) {
        // On Linux, this only affects the current thread. If it fails, the thread keeps its normal priority.
        let _ = rustix::process::setpriority_process(None, BACKGROUND_NICE);
        // After an opening that has not read the rows, the keys are not known.
        self.build_filters();
        loop {
            let is_suspended = self.shared.checkpoints_suspended.load(Ordering::Acquire);
            let interval =
                if is_suspended { DISK_FULL_RETRY_INTERVAL } else { self.shared.options.checkpoint_interval };
            let is_working = self.defrag.is_some() || self.filter_builder.is_some();
            let wait = match &self.obsolete {
                _ if is_working && !self.shared.has_failed() => Duration::ZERO,
                // The replaced engine's last reader will finish soon.
                Some(_) => OBSOLETE_ENGINE_POLL_INTERVAL,
                None => interval.saturating_sub(self.last_checkpoint_attempt.elapsed()),
            };
            match requests.recv_timeout(wait) {
                Ok(CheckpointRequest::Stop) | Err(RecvTimeoutError::Disconnected) => return self.shutdown(),
                // Several requests may have arrived during the last checkpoint.
                Ok(CheckpointRequest::IfNeeded) if !self.shared.is_checkpoint_due() => {}
                Ok(request) => self.handle_request(request),
                Err(RecvTimeoutError::Timeout) if self.last_checkpoint_attempt.elapsed() >= interval => {
                    self.handle_request(CheckpointRequest::IfNeeded);
                }
                Err(RecvTimeoutError::Timeout) => {}
            }
            self.obsolete = self.obsolete.take().and_then(ObsoleteEngine::remove);
            if !self.shared.has_failed() {
                self.build_filters();
                self.advance_defrag();
            }
        }
    }

    /// Reads the engine's keys for the filters, if that is due.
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
                tracing::warn!(%error, "cannot read the engine's keys; writing new ones is slower until that works");
                self.record_corruption(&error);
                (self.filter_builder, self.filter_build_failed_at) = (None, Some(Instant::now()));
            }
        }
    }

    /// An engine's damage is mended at the next opening. Nothing else can be done about it here.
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

    /// Continues the current compaction, or begins one if it is due.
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
            return self.cancel_defrag(&"not enough free space on the disk");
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
            return self.cancel_defrag(&"there is not enough free space for a copy of all rows");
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

    /// If the disk is short of room because replaced rows are still on it, has the engine drop them.
    fn shrink(&self) {
        let (engine, directory) = (self.shared.engine(), &self.shared.directory);
        let Ok(engine_bytes) = disk_bytes(&directory.engine(self.shared.engine_number())) else { return };
        let stored = self.shared.stored_bytes.load(Ordering::Relaxed);
        let copy = stored.saturating_add(stored / 8);
        if engine_bytes < copy.saturating_add(stored / 8) || directory.is_nearly_full(copy) {
            return;
        }
        tracing::info!(
            engine_bytes,
            stored_bytes = stored,
            "dropping replaced rows, because the disk is short of room"
        );
        let shrunk = engine.shrink().and_then(|()| engine.maintain());
        match shrunk {
            Ok(needed) => self.shared.merge_bytes.store(needed, Ordering::Relaxed),
            Err(error) => tracing::warn!(%error, "cannot drop replaced rows"),
        }
    }

    /// The disk space that the next checkpoint may need.
    fn checkpoint_bytes_needed(&self) -> u64 {
        2 * self.shared.buffer().bytes()
    }

    /// Cancels the compaction. The old engine stays in use.
    fn cancel_defrag(&mut self, error: &dyn std::fmt::Display) {
        tracing::warn!(%error, "cancelled a compaction; it will be retried later, and no data is lost");
        self.defrag_policy.record_failure();
        self.obsolete = self.defrag.take().map(Defrag::cancel);
    }

    /// Replaces the old engine with the new one, which the manifest already names.
    fn switch_engine(&mut self, Defrag { number, engine, .. }: Defrag) {
        let (before, old) = self.shared.replace_engine(number, engine);
        let path = self.shared.directory.engine(before);
        // Delete the old engine later, because commits may be waiting for this checkpoint.
        self.obsolete = Some(ObsoleteEngine { engine: old, path });
        let engine_bytes = disk_bytes(&self.shared.directory.engine(number)).unwrap_or(0);
        self.defrag_policy.record_success(engine_bytes);
        self.shared.counters.engine_bytes.store(engine_bytes, Ordering::Relaxed);
        add(&self.shared.counters.defrags, 1);
        tracing::info!(engine_bytes, "compacted the engine");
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
        let (is_dirty, bytes) = {
            let buffer = self.shared.buffer();
            (buffer.is_dirty(), buffer.bytes())
        };
        // An engine that does not merge any more must not get more to merge, and nobody else asks whether it does.
        match self.shared.engine().maintain() {
            Ok(needed) => self.shared.merge_bytes.store(needed, Ordering::Relaxed),
            Err(error) => return self.fail(&error.into()),
        }
        // A store that was opened with damage must get rid of its old log.
        if !is_dirty && self.shared.verified_at.is_none() {
            return;
        }
        // What is written now must be merged later. Without room for that, the engine would stop for good.
        let needed = |this: &Self| 2 * bytes + this.shared.merge_bytes.load(Ordering::Relaxed);
        if self.shared.directory.is_nearly_full(needed(self)) {
            self.shrink();
        }
        let is_suspended = self.shared.directory.is_nearly_full(needed(self));
        match (self.shared.checkpoints_suspended.swap(is_suspended, Ordering::AcqRel), is_suspended) {
            (false, true) => {
                tracing::warn!(
                    "checkpoints wait, and soon new values: the disk lacks the room to merge them with the others"
                );
            }
            (true, false) => tracing::info!("checkpoints go on: the disk has room again"),
            _ => {}
        }
        // The log has all data. But deletes free nothing before they reach the engine, and nothing is taken while the buffer is
        // full.
        let may_wait =
            bytes < self.shared.options.buffer_bytes || self.shared.directory.is_nearly_full(2 * bytes);
        if is_suspended && may_wait && matches!(request, CheckpointRequest::IfNeeded) {
            return;
        }
        if let Err(error) = self.checkpoint(matches!(request, CheckpointRequest::IfNeeded)) {
            self.fail(&error);
        }
    }

    fn fail(&self, error: &CheckpointError) {
        if let CheckpointError::Engine(error) = error {
            self.record_corruption(error);
            self.shared.mark_engine_failed();
        }
        tracing::error!(%error, "a checkpoint failed, so the process must restart; all data is in the log");
        self.shared.set_failed();
        let through = self.shared.buffer().sequence;
        let failed = CommitEvent::Failed { from: through + 1, through, error: CommitError::Fatal };
        (self.shared.hooks.on_commit)(failed);
    }

    fn checkpoint(&mut self, throttled: bool) -> Result<(), CheckpointError> {
        self.emit(Event::CheckpointStarted);
        let (frozen, sequence, totals, partitions) = {
            let mut buffer = self.shared.buffer();
            let frozen = buffer.freeze();
            let state = |id| (id, buffer.partitions.get(&id).cloned());
            let partitions: BTreeMap<_, _> = frozen.partitions.iter().copied().map(state).collect();
            (frozen, buffer.sequence, buffer.totals(), partitions)
        };
        self.sync_log()?;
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
        self.has_checkpoint = true;
        add(&self.shared.counters.checkpoints, 1);
        self.emit(Event::CheckpointDone);
        Ok(())
    }

    /// Replaces the manifest. If there is not enough space, cancels the compaction and tries again.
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

    /// The new engine, if it is complete and synced.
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
        for (number, (name, pending)) in frozen.objects.iter().enumerate() {
            bytes += self.object_ops(name, pending, chunk_id(sequence, number), &mut ops)?;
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
        // Engines take rows in the order of their keys best.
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
        // Write the checkpoint's mark last: it proves that all other rows are there.
        self.apply(mark.into_iter().collect())
    }

    /// Pauses to leave the processor and the disk to clients' requests, unless the buffer is filling up.
    fn throttle(&self, worked: Duration) {
        if self.shared.buffer().bytes() < self.shared.options.buffer_bytes / 2 {
            std::thread::sleep(worked * THROTTLE_SLEEP_FACTOR);
        }
    }

    fn apply(&mut self, ops: Vec<EngineOp>) -> Result<(), CheckpointError> {
        add(&self.shared.counters.checkpoint_rows, ops.len() as u64);
        match &self.defrag {
            // These go at the end of the checkpoint, as one run.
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

    /// Adds the operations that store one object. Returns the approximate number of bytes.
    fn object_ops(
        &self,
        name: &RowKey,
        pending: &BufferedRow,
        id: u64,
        ops: &mut Vec<EngineOp>,
    ) -> Result<usize, EngineError> {
        let key = name.engine_key();
        let had_chunks = self.shared.buffer().filters.may_be_chunked(name.filter_hash());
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

    fn sync_log(&self) -> Result<(), CheckpointError> {
        self.call_committer(CommitterCommand::Sync)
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

/// An id for the chunks of a row. If a checkpoint is repeated after a crash, it either has another sequence or writes the
/// same chunks.
fn chunk_id(sequence: u64, number: usize) -> u64 {
    sequence.rotate_left(24) ^ number as u64
}
