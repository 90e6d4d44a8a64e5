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
use std::time::Instant;

use gramme_engine::{EngineError, EngineOp, Fault};
use gramme_log::raw::{free_gradually, persist_temp, write_temp};

use crate::batch::{Namespace, RowKey};
use crate::buffer::Snapshot;
use crate::committer::CommitterCommand;
use crate::directory::with_copy;
use crate::error::CommitError;
use crate::events::Event;
use crate::manifest::Manifest;
use crate::object_map::BufferedRow;
use crate::rows;
use crate::shared::{SPACE_CHECK_INTERVAL, Shared};
use crate::space::Trigger;
use crate::stats::add;

/// A request to the checkpointer thread.
#[derive(Debug)]
pub(crate) enum CheckpointRequest {
    /// Asks the checkpoint thread to flush buffered writes to the storage engine, but only if a checkpoint is
    /// still due.
    IfNeeded,
    /// Start a checkpoint now, and reply when it is done.
    Now(Sender<()>),
    /// Closes the open log segment and runs a checkpoint, which deletes it, unless the space policy objects. Replies in any case.
    DeleteLog(Sender<()>),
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
    compactor: Thread,
    postponed: Option<Postponed>,
}

impl Checkpointer {
    pub(crate) fn new(shared: Arc<Shared>, commands: Sender<CommitterCommand>, compactor: Thread) -> Self {
        Self { shared, commands, last_checkpoint_attempt: Instant::now(), compactor, postponed: None }
    }

    pub(crate) fn run(mut self, requests: &Receiver<CheckpointRequest>) {
        gramme_engine::lower_thread_priority();
        loop {
            let interval = self.shared.checkpoint_limits().interval;
            let wait =
                interval.saturating_sub(self.last_checkpoint_attempt.elapsed()).min(SPACE_CHECK_INTERVAL);
            match requests.recv_timeout(wait) {
                Ok(CheckpointRequest::Stop) | Err(RecvTimeoutError::Disconnected) => return,
                Ok(CheckpointRequest::Now(done)) => {
                    // The checkpoint must include all batches that were submitted before this request.
                    if self.call_committer(CommitterCommand::Barrier).is_ok() {
                        self.consider_checkpoint(Trigger::Caller);
                    }
                    let _ = done.send(());
                }
                Ok(CheckpointRequest::DeleteLog(done)) => {
                    if self.shared.policy.should_checkpoint(&self.shared.sizes(), Trigger::Caller)
                        && self.call_committer(CommitterCommand::Rotate).is_ok()
                    {
                        self.checkpoint();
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
            self.checkpoint();
        }
    }

    /// Runs a new checkpoint, or repeats the postponed one.
    fn checkpoint(&mut self) {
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
        match self.write(&snapshot) {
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
    fn write(&self, snapshot: &Snapshot) -> Result<Vec<File>, CheckpointError> {
        let engine = self.shared.engine();
        let ops = self.engine_ops(snapshot);
        add(&self.shared.counters.checkpoint_rows, ops.len() as u64);
        self.shared.call_engine(|| engine.apply(ops))?;
        self.emit(Event::EngineFilled);
        self.shared.call_engine(|| engine.sync())?;
        self.emit(Event::EngineSynced);
        if !engine.is_persistent() {
            return Ok(Vec::new());
        }
        self.write_manifest(snapshot)?;
        self.emit(Event::ManifestWritten);
        self.call_committer(|reply| CommitterCommand::DeleteSegmentsBefore {
            segment: snapshot.log_end.segment,
            reply,
        })
    }

    /// Completes a checkpoint that was written when the objects had the total size `stored`.
    fn finish(&self, snapshot: &Snapshot, stored: Option<u64>) {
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
        add(&self.shared.checkpoints, 1);
        self.emit(Event::CheckpointDone);
    }

    fn write_manifest(&self, snapshot: &Snapshot) -> Result<(), CheckpointError> {
        let manifest = Manifest {
            store_id: self.shared.store_id,
            sequence: snapshot.sequence,
            replay_from: snapshot.log_end,
            engine: self.shared.engine.number,
            totals: snapshot.totals.clone(),
        };
        let paths = with_copy(self.shared.directory.manifest());
        for path in &paths {
            write_temp(path, &manifest.encode()).map_err(CheckpointError::WriteManifest)?;
        }
        for path in &paths {
            persist_temp(path).map_err(CheckpointError::ReplaceManifest)?;
        }
        Ok(())
    }

    fn engine_ops(&self, snapshot: &Snapshot) -> Vec<EngineOp> {
        let &Snapshot { ref frozen, ref partitions, sequence, .. } = snapshot;
        let mut ops = Vec::new();
        for (number, (name, pending)) in frozen.objects.iter().enumerate() {
            self.object_ops(name, pending, chunk_id(sequence, number), &mut ops);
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
        // The checkpoint marker comes last, so that its presence proves that all other rows were written.
        put(rows::checkpoint_key(), &sequence.to_le_bytes());
        ops
    }

    /// Adds the operations that store one object.
    fn object_ops(&self, name: &RowKey, pending: &BufferedRow, id: u64, ops: &mut Vec<EngineOp>) {
        let key = name.engine_key();
        // If the header cannot be read, its chunks stay. That wastes space, but one bad block must not stop all checkpoints.
        if name.namespace != Namespace::Index
            && let Err(error) = rows::remove_chunks(self.shared.engine(), &key, pending.layers(), ops)
        {
            self.shared.record_engine_error(&error);
        }
        match pending {
            BufferedRow::Removed => ops.push(EngineOp::Remove(key)),
            BufferedRow::Data { digest, value, layers } => {
                rows::put_data(key, *digest, value, layers, id, ops);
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
