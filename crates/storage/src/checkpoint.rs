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

use gramme_log::raw::{put_in_place, write_beside};
use gramme_ring::PartitionId;

use crate::batch::Name;
use crate::buffer::{Half, PartitionState};
use crate::commands::{Command, Request};
use crate::defrag::{self, Compaction, Due, Retired};
use crate::engine::{EngineError, EngineOp, NICE, disk_bytes};
use crate::error::CommitError;
use crate::filter_builder::KeyScan;
use crate::manifest::Manifest;
use crate::object_map::Pending;
use crate::events::{Commit, Event};
use crate::rows;
use crate::shared::Shared;
use crate::stats::add;

/// Limits for one write to the engine. They are small, because sled blocks readers during a write.
const ROWS: usize = 64;
const BYTES: usize = 256 << 10;
/// While the buffer has room, the checkpointer pauses this many times as long as it works.
const REST: u32 = 2;

/// The pause after the engine's keys could not be read.
const PAUSE: Duration = Duration::from_secs(60);
/// How often to look whether a disk that was nearly full has room for a checkpoint.
const AGAIN: Duration = Duration::from_secs(1);
/// How often to check whether a replaced engine still has readers.
const SOON: Duration = Duration::from_millis(100);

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
    commands: Sender<Command>,
    /// When the last checkpoint was considered.
    last: Instant,
    /// When a compaction was last considered, and whether a checkpoint has completed since.
    looked: Instant,
    has_checkpoint: bool,
    compaction: Option<Compaction>,
    /// What the checkpoint has still to write to the new engine of a compaction.
    run: Vec<EngineOp>,
    due: Due,
    retired: Option<Retired>,
    key_scan: Option<KeyScan>,
    /// When reading the keys has last failed.
    scan_failed: Option<Instant>,
}

impl Checkpointer {
    pub(crate) fn new(shared: Arc<Shared>, commands: Sender<Command>) -> Self {
        let (last, looked, due) = (Instant::now(), Instant::now(), Due::default());
        Self {
            shared,
            commands,
            last,
            looked,
            has_checkpoint: false,
            compaction: None,
            run: Vec::new(),
            due,
            retired: None,
            key_scan: None,
            scan_failed: None,
        }
    }

    pub(crate) fn run(mut self, requests: &Receiver<Request>) {
        // On Linux, this only affects the current thread. If it fails, the thread keeps its normal priority.
        let _ = rustix::process::setpriority_process(None, NICE);
        // After an opening that has not read the rows, the keys are not known.
        self.scan_keys();
        loop {
            let is_cramped = self.shared.cramped.load(Ordering::Acquire);
            let interval = if is_cramped { AGAIN } else { self.shared.options.checkpoint_interval };
            let is_working = self.compaction.is_some() || self.key_scan.is_some();
            let wait = match &self.retired {
                _ if is_working && !self.shared.has_failed() => Duration::ZERO,
                // The replaced engine's last reader will finish soon.
                Some(_) => SOON,
                None => interval.saturating_sub(self.last.elapsed()),
            };
            match requests.recv_timeout(wait) {
                Ok(Request::Stop) | Err(RecvTimeoutError::Disconnected) => return self.end(),
                // Several requests may have arrived during the last checkpoint.
                Ok(Request::Soon) if !self.shared.is_checkpoint_due() => {}
                Ok(request) => self.serve(request),
                Err(RecvTimeoutError::Timeout) if self.last.elapsed() >= interval => {
                    self.serve(Request::Soon);
                }
                Err(RecvTimeoutError::Timeout) => {}
            }
            self.retired = self.retired.take().and_then(Retired::remove);
            if !self.shared.has_failed() {
                self.scan_keys();
                self.compact();
            }
        }
    }

    /// Reads the engine's keys for the filters, if that is due.
    fn scan_keys(&mut self) {
        let Some(scan) = &mut self.key_scan else {
            let mut buffer = self.shared.buffer();
            let is_paused = self.scan_failed.is_some_and(|failed| failed.elapsed() < PAUSE);
            self.key_scan = (!is_paused && buffer.filters.are_due()).then(|| KeyScan::begin(&mut buffer));
            return;
        };
        let began = Instant::now();
        match scan.read_some(self.shared.engine().as_ref()) {
            Ok(true) => self.rest(began.elapsed()),
            Ok(false) => {
                let mut buffer = self.shared.buffer();
                self.key_scan.take().into_iter().for_each(|scan| scan.end(&mut buffer));
            }
            Err(error) => {
                tracing::warn!(%error, "cannot read the engine's keys; writing new ones is slower until that works");
                self.note_failure(&error);
                (self.key_scan, self.scan_failed) = (None, Some(Instant::now()));
            }
        }
    }

    /// An engine's damage is mended at the next opening. Nothing else can be done about it here.
    fn note_failure(&self, error: &EngineError) {
        if error.is_damage {
            self.shared.note_damage(error, true);
        }
    }

    fn serve(&mut self, request: Request) {
        self.last = Instant::now();
        if !self.shared.has_failed() {
            self.checkpoint_or_fail(&request);
        }
        if let Request::Now(done) = request {
            let _ = done.send(());
        }
    }

    /// Continues the current compaction, or begins one if it is due.
    fn compact(&mut self) {
        let Some(compaction) = &mut self.compaction else { return self.begin_compaction() };
        let began = Instant::now();
        match compaction.copy_some(self.shared.engine().as_ref()) {
            Ok(None) => {}
            Ok(Some(error)) => {
                self.note_failure(&error);
                return self.abandon(&error);
            }
            Err(error) => return self.abandon(&error),
        }
        let (is_copied, floor) = (compaction.is_copied(), compaction.floor);
        if is_copied {
            self.event(Event::CompactionCopied);
        }
        if self.shared.directory.is_nearly_full(floor.saturating_add(self.pending())) {
            return self.abandon(&"not enough free space on the disk");
        }
        if !is_copied {
            return self.rest(began.elapsed());
        }
        if let Err(error) = self.checkpoint(false) {
            self.fail(&error);
        }
    }

    fn begin_compaction(&mut self) {
        let engine = self.shared.engine();
        let number = self.shared.engine_number();
        let is_soon = self.looked.elapsed() < self.shared.options.checkpoint_interval;
        if is_soon && !std::mem::take(&mut self.has_checkpoint) {
            return;
        }
        self.looked = Instant::now();
        if self.retired.is_some() || !engine.is_persistent() {
            return;
        }
        let directory = &self.shared.directory;
        let Ok(taken) = disk_bytes(&directory.engine(number)) else { return };
        self.shared.counters.engine_bytes.store(taken, Ordering::Relaxed);
        let options = &self.shared.options;
        let stored = self.shared.stored_bytes.load(Ordering::Relaxed);
        let other = options.engine.filter(|kind| kind.name() != engine.name());
        let is_due =
            other.is_some() && !self.due.is_paused() || self.due.is_due(taken, stored, options.spare_bytes);
        if !is_due {
            return;
        }
        let pending = self.pending();
        let Some(floor) = defrag::floor(directory, stored, pending, options.min_free_bytes) else {
            return self.abandon(&"there is not enough free space for a copy of all rows");
        };
        let Some(kind) = other.or_else(|| engine.name().parse().ok()) else { return };
        let why = if other.is_some() { "as configured" } else { "because it uses too much disk space" };
        tracing::info!(taken, stored, to = kind.name(), "copying all rows to a new engine, {why}");
        let next = defrag::next_number(number, other);
        match Compaction::begin(directory, next, kind, floor) {
            Ok(compaction) => self.compaction = Some(compaction),
            Err(error) => return self.abandon(&error),
        }
        self.event(Event::CompactionStarted);
    }

    /// If the disk is short of room because replaced rows are still on it, has the engine drop them.
    fn shrink(&self) {
        let (engine, directory) = (self.shared.engine(), &self.shared.directory);
        let Ok(taken) = disk_bytes(&directory.engine(self.shared.engine_number())) else { return };
        let stored = self.shared.stored_bytes.load(Ordering::Relaxed);
        let copy = stored.saturating_add(stored / 8);
        if taken < copy.saturating_add(stored / 8) || directory.is_nearly_full(copy) {
            return;
        }
        tracing::info!(taken, stored, "dropping replaced rows, because the disk is short of room");
        let shrunk = engine.shrink().and_then(|()| engine.tend());
        match shrunk {
            Ok(needed) => self.shared.merge_bytes.store(needed, Ordering::Relaxed),
            Err(error) => tracing::warn!(%error, "cannot drop replaced rows"),
        }
    }

    /// The disk space that the next checkpoint may need.
    fn pending(&self) -> u64 {
        2 * self.shared.buffer().bytes()
    }

    /// Cancels the compaction. The old engine stays in use.
    fn abandon(&mut self, error: &dyn std::fmt::Display) {
        tracing::warn!(%error, "cancelled a compaction; it will be retried later, and no data is lost");
        self.due.note_failed();
        self.retired = self.compaction.take().map(Compaction::abandon);
    }

    /// Replaces the old engine with the new one, which the manifest already names.
    fn take_over(&mut self, Compaction { number, engine, .. }: Compaction) {
        let (before, old) = self.shared.replace_engine(number, engine);
        let path = self.shared.directory.engine(before);
        // Delete the old engine later, because commits may be waiting for this checkpoint.
        self.retired = Some(Retired { engine: old, path });
        let taken = disk_bytes(&self.shared.directory.engine(number)).unwrap_or(0);
        self.due.note_done(taken);
        self.shared.counters.engine_bytes.store(taken, Ordering::Relaxed);
        add(&self.shared.counters.compactions, 1);
        tracing::info!(taken, "compacted the engine");
        self.event(Event::CompactionDone);
    }

    fn end(self) {
        for retired in self.compaction.map(Compaction::abandon).into_iter().chain(self.retired) {
            let _ = retired.remove();
        }
    }

    fn checkpoint_or_fail(&mut self, request: &Request) {
        // The checkpoint must include all batches that were submitted before this request.
        if matches!(request, Request::Now(_)) && self.ask(Command::Barrier).is_err() {
            return;
        }
        let (is_dirty, bytes) = {
            let buffer = self.shared.buffer();
            (buffer.is_dirty(), buffer.bytes())
        };
        // An engine that does not merge any more must not get more to merge, and nobody else asks whether it does.
        match self.shared.engine().tend() {
            Ok(needed) => self.shared.merge_bytes.store(needed, Ordering::Relaxed),
            Err(error) => return self.fail(&error.into()),
        }
        // A store that was opened with damage must get rid of its old log.
        if !is_dirty && self.shared.searched.is_none() {
            return;
        }
        // What is written now must be merged later. Without room for that, the engine would stop for good.
        let needed = |this: &Self| 2 * bytes + this.shared.merge_bytes.load(Ordering::Relaxed);
        if self.shared.directory.is_nearly_full(needed(self)) {
            self.shrink();
        }
        let is_cramped = self.shared.directory.is_nearly_full(needed(self));
        match (self.shared.cramped.swap(is_cramped, Ordering::AcqRel), is_cramped) {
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
        if is_cramped && may_wait && matches!(request, Request::Soon) {
            return;
        }
        if let Err(error) = self.checkpoint(matches!(request, Request::Soon)) {
            self.fail(&error);
        }
    }

    fn fail(&self, error: &CheckpointError) {
        if let CheckpointError::Engine(error) = error {
            self.note_failure(error);
            self.shared.note_engine_failed();
        }
        tracing::error!(%error, "a checkpoint failed, so the process must restart; all data is in the log");
        self.shared.set_failed();
        let through = self.shared.buffer().sequence;
        let failed = Commit::Failed { from: through + 1, through, error: CommitError::Fatal };
        (self.shared.hooks.on_commit)(failed);
    }

    fn checkpoint(&mut self, paced: bool) -> Result<(), CheckpointError> {
        self.event(Event::CheckpointStarted);
        let (frozen, sequence, totals, partitions) = {
            let mut buffer = self.shared.buffer();
            let frozen = buffer.freeze();
            let state = |id| (id, buffer.partitions.get(&id).cloned());
            let partitions: BTreeMap<_, _> = frozen.partitions.iter().copied().map(state).collect();
            (frozen, buffer.sequence, buffer.totals(), partitions)
        };
        self.sync_log()?;
        self.fill(&frozen, &partitions, sequence, paced)?;
        let run = std::mem::take(&mut self.run);
        if let Some(compaction) = self.compaction.as_ref().filter(|_| !run.is_empty())
            && let Err(error) = compaction.engine.apply(run)
        {
            self.abandon(&error);
        }
        self.event(Event::EngineFilled);
        self.shared.wait_for(|| self.shared.engine().sync())?;
        let copied = self.copied_engine();
        self.event(Event::EngineSynced);
        if self.shared.engine().is_persistent() {
            let first_segment = self.ask(|reply| Command::FirstNeeded { sequence, reply })?;
            let store = self.shared.store_id;
            let engine = self.shared.engine_number();
            self.write_manifest(Manifest { store, sequence, first_segment, engine, totals }, copied)?;
            self.ask(|reply| Command::DropBefore { segment: first_segment, reply })?;
        }
        let left = self.shared.replay_bytes.load(Ordering::Relaxed);
        self.shared.replay_bytes_left.store(left, Ordering::Relaxed);
        self.shared.buffer().thaw();
        self.has_checkpoint = true;
        add(&self.shared.counters.checkpoints, 1);
        self.event(Event::CheckpointDone);
        Ok(())
    }

    /// Replaces the manifest. If there is not enough space, cancels the compaction and tries again.
    fn write_manifest(
        &mut self,
        mut manifest: Manifest,
        copied: Option<Compaction>,
    ) -> Result<(), CheckpointError> {
        let (path, present) = (self.shared.directory.manifest(), manifest.engine);
        manifest.engine = copied.as_ref().map_or(present, |copied| copied.number);
        let written = write_beside(&path, &manifest.encode());
        let copied = match (written, copied) {
            (Ok(()), copied) => copied,
            (Err(error), None) => return Err(error.into()),
            (Err(error), copied) => {
                self.compaction = copied;
                self.abandon(&error);
                self.retired = self.retired.take().and_then(Retired::remove);
                manifest.engine = present;
                write_beside(&path, &manifest.encode())?;
                None
            }
        };
        put_in_place(&path)?;
        self.event(Event::ManifestWritten);
        copied.into_iter().for_each(|copied| self.take_over(copied));
        Ok(())
    }

    /// The new engine, if it is complete and synced.
    fn copied_engine(&mut self) -> Option<Compaction> {
        let copied = self.compaction.take_if(|compaction| compaction.is_copied())?;
        match copied.engine.sync() {
            Ok(()) => Some(copied),
            Err(error) => {
                self.compaction = Some(copied);
                self.abandon(&error);
                None
            }
        }
    }

    fn fill(
        &mut self,
        frozen: &Half,
        partitions: &BTreeMap<PartitionId, Option<PartitionState>>,
        sequence: u64,
        paced: bool,
    ) -> Result<(), CheckpointError> {
        let mut ops = Vec::new();
        let mut bytes = 0;
        let mut began = Instant::now();
        let takes_runs = self.shared.engine().proves_itself();
        for (number, (name, pending)) in frozen.objects.iter().enumerate() {
            bytes += self.object_ops(name, pending, chunk_id(sequence, number), &mut ops)?;
            if !takes_runs && (ops.len() >= ROWS || bytes >= BYTES) {
                self.apply(std::mem::take(&mut ops))?;
                self.shared.buffer().note_progress(number as f64 / frozen.objects.len() as f64);
                bytes = 0;
                if paced {
                    self.rest(began.elapsed());
                }
                began = Instant::now();
            }
        }
        let split = partitions.iter().filter(|(_, state)| state.is_none());
        ops.extend(split.map(|(partition, _)| EngineOp::Remove(rows::partition_key(*partition))));
        let mut put = |name: Vec<u8>, value: &[u8]| {
            let sealed = rows::seal(&name, value);
            ops.push(EngineOp::Put(name, sealed));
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
        if takes_runs {
            return self.apply(ops);
        }
        let mark = ops.pop();
        while !ops.is_empty() {
            let rest = ops.split_off(ops.len().min(ROWS));
            self.apply(std::mem::replace(&mut ops, rest))?;
        }
        // Write the checkpoint's mark last: it proves that all other rows are there.
        self.apply(mark.into_iter().collect())
    }

    /// Pauses to leave the processor and the disk to clients' requests, unless the buffer is filling up.
    fn rest(&self, worked: Duration) {
        if self.shared.buffer().bytes() < self.shared.options.buffer_bytes / 2 {
            std::thread::sleep(worked * REST);
        }
    }

    fn apply(&mut self, ops: Vec<EngineOp>) -> Result<(), CheckpointError> {
        add(&self.shared.counters.engine_rows, ops.len() as u64);
        match &self.compaction {
            // These go at the end of the checkpoint, as one run.
            Some(compaction) if compaction.engine.proves_itself() => self.run.extend(ops.iter().cloned()),
            Some(compaction) => {
                if let Err(error) = compaction.engine.apply(ops.clone()) {
                    self.abandon(&error);
                }
            }
            None => {}
        }
        Ok(self.shared.wait_for(|| self.shared.engine().apply(ops))?)
    }

    /// Adds the operations that store one object. Returns the approximate number of bytes.
    fn object_ops(
        &self,
        name: &Name,
        pending: &Pending,
        id: u64,
        ops: &mut Vec<EngineOp>,
    ) -> Result<usize, EngineError> {
        let key = name.engine_key();
        let had_chunks = self.shared.buffer().filters.may_be_chunked(name.filter_hash());
        if had_chunks && let Some(head) = self.shared.engine().get(&key)? {
            rows::remove_chunks(&key, &head, ops);
        }
        match pending {
            Pending::Removed => {
                ops.push(EngineOp::Remove(key));
                Ok(0)
            }
            Pending::Data { digest, value } => {
                if rows::is_chunked(value.len()) {
                    self.shared.buffer().filters.insert_chunked(name.filter_hash());
                }
                rows::put_data(&key, *digest, value, id, ops);
                Ok(value.len())
            }
        }
    }

    fn sync_log(&self) -> Result<(), CheckpointError> {
        self.ask(Command::Sync)
    }

    fn ask<T>(&self, command: impl FnOnce(Sender<T>) -> Command) -> Result<T, CheckpointError> {
        let (reply, answer) = mpsc::channel();
        self.commands.send(command(reply)).map_err(|_| CheckpointError::Stopped)?;
        let answer = answer.recv().map_err(|_| CheckpointError::Stopped)?;
        if self.shared.has_failed() { Err(CheckpointError::Stopped) } else { Ok(answer) }
    }

    fn event(&self, event: Event) {
        (self.shared.hooks.on_event)(event);
    }
}

/// An id for the chunks of a row. If a checkpoint is repeated after a crash, it either has another sequence or writes the
/// same chunks.
fn chunk_id(sequence: u64, number: usize) -> u64 {
    sequence.rotate_left(24) ^ number as u64
}
