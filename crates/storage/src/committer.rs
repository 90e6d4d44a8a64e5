//! The committer thread, which implements group commit: it appends all queued batches to the log and syncs
//! them together.
//!
//! While checkpoints or compactions lag behind, each group of batches is delayed, and the delay grows with the lag. This
//! slows clients to the engine's throughput without stalling them. If the buffer fills up anyway, the
//! committer waits for the checkpoint. Checkpoints also send requests to the committer, so it keeps serving
//! those requests while it waits, ahead of any batch. Only barriers and the stop request stay ordered with
//! the batches.
//!
//! The committer waits in the same way while the disk is full, which another process may cause. No data is
//! lost and reads continue. Writes that cannot be accepted are rejected before they reach the committer. With
//! `Options::max_space_wait`, the committer gives up after that time, and rejects all later batches too.

use std::collections::VecDeque;
use std::fs::File;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender};
use std::time::{Duration, Instant};

use gramme_base::ClusterVersion;
use gramme_log::AppendError;
use gramme_log::raw::{Fault, LogWriter, encode_frame};

use crate::batch::WriteBatch;
use crate::buffer::Snapshot;
use crate::checkpoint::CheckpointRequest;
use crate::directory::Identity;
use crate::edits;
use crate::error::CommitError;
use crate::events::{CommitEvent, DiskPressure};
use crate::shared::Shared;
use crate::space::SpacePolicy;
use crate::stats::add;

/// The maximum time until a batch that did not request a sync is synced.
const MAX_SYNC_DELAY: Duration = Duration::from_secs(1);
/// The maximum size of the batches that are collected for one write to the log.
const MAX_GROUP_BYTES: usize = 4 << 20;
/// How often the commit log's writer thread checks whether it can resume while the disk or the write buffer
/// is full.
const STALL_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The number of written bytes after which free disk space is checked, unless `DISK_CHECK_INTERVAL` elapses
/// first.
const DISK_CHECK_INTERVAL_BYTES: u64 = 256 << 10;
const DISK_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The lag of the checkpoint behind incoming writes above which writes are throttled. See
/// [`crate::buffer::Buffer::checkpoint_lag`].
const THROTTLE_LAG_THRESHOLD: f64 = 0.25;

/// Returns how long to delay a commit log write of `bytes` bytes, given how far checkpoints lag behind
/// incoming writes.
///
/// The curve allows about 10 MB/s shortly above the threshold and 0.2 MB/s when the buffer is full, because
/// engines and disks vary that much in throughput.
fn throttle_delay(lag: f64, bytes: usize) -> Duration {
    let over = (lag - THROTTLE_LAG_THRESHOLD).clamp(0.0, 1.0);
    Duration::from_secs_f64(0.067 * ((6.2 * over).exp() - 1.0) * bytes as f64 / 1e6)
}

/// Returns how long to delay a commit log write of `bytes` bytes, given a
/// [compaction lag](crate::space::SpacePolicy::compaction_lag).
///
/// Without this, writes would run at full speed until they stop for the rest of a compaction, which takes seconds. The
/// latency would also give background work no warning. The delay allows about 12 MB/s at a lag of 1, and 1.2 MB/s
/// just before checkpoints wait.
fn compaction_delay(lag: f64, bytes: usize) -> Duration {
    Duration::from_secs_f64(0.08 * lag * bytes as f64 / 1e6)
}

/// A command for the committer thread, which writes and syncs batches to the commit log.
#[derive(Debug)]
pub(crate) enum CommitterCommand {
    Submit {
        sequence: u64,
        batch: WriteBatch,
        sync: bool,
    },
    /// Replies when all previously submitted batches are committed and synced.
    Barrier(Sender<()>),
    /// Freezes the buffer for a checkpoint, syncs all written batches, and then replies. Handled ahead of
    /// queued batches.
    Freeze(Sender<Snapshot>),
    /// Starts a new log segment, so that the next checkpoint can delete all earlier batches, then replies.
    /// Handled ahead of queued batches.
    Rotate(Sender<()>),
    /// Deletes the log segments before `segment`, and replies with handles that free their space when they are
    /// dropped. Handled ahead of queued batches.
    DeleteSegmentsBefore {
        segment: u64,
        reply: Sender<Vec<File>>,
    },
    Stop,
}

pub(crate) struct Committer {
    shared: Arc<Shared>,
    /// The contents of the identity file, which only the committer changes.
    identity: Identity,
    log: LogWriter,
    checkpoints: Sender<CheckpointRequest>,
    /// The commands that arrived while the commit log's writer thread was waiting, in order.
    backlog: VecDeque<CommitterCommand>,
    written: u64,
    synced: u64,
    /// The time at which the oldest unsynced batch was written.
    unsynced_since: Option<Instant>,
    /// The error that stopped the commit log's writer thread. All later batches are rejected, because they
    /// depend on the failed batch.
    stopped: Option<CommitError>,
    /// The encoded frames of the current group.
    frames: Vec<u8>,
    /// The time at which the space policy last allowed a commit.
    disk_checked_at: Option<Instant>,
    bytes_since_disk_check: u64,
    /// The lag of compactions or of reclaiming at the last disk check.
    compaction_lag: f64,
}

/// A group of write batches that share one log write and one sync.
#[derive(Default)]
struct CommitGroup {
    batches: Vec<(u64, WriteBatch)>,
    sync: bool,
}

impl Committer {
    pub(crate) fn new(
        shared: Arc<Shared>,
        identity: Identity,
        log: LogWriter,
        checkpoints: Sender<CheckpointRequest>,
    ) -> Self {
        let written = shared.buffer().sequence;
        Self {
            shared,
            identity,
            log,
            checkpoints,
            backlog: VecDeque::new(),
            written,
            // Everything that recovery found is durable, because reopening the log synced it.
            synced: written,
            unsynced_since: None,
            stopped: None,
            frames: Vec::new(),
            disk_checked_at: None,
            bytes_since_disk_check: 0,
            compaction_lag: 0.0,
        }
    }

    pub(crate) fn run(mut self, commands: &Receiver<CommitterCommand>) {
        while let Some(command) = self.next_command(commands) {
            match command {
                CommitterCommand::Submit { .. } => {
                    self.backlog.push_front(command);
                    let group = self.collect_group(commands);
                    self.commit(group, commands);
                }
                CommitterCommand::Barrier(reply) => {
                    self.sync();
                    // The requester may be gone.
                    let _ = reply.send(());
                }
                CommitterCommand::Stop => return self.sync(),
                urgent => self.handle_urgent(urgent),
            }
            if self.unsynced_since.is_some_and(|since| since.elapsed() >= MAX_SYNC_DELAY) {
                self.sync();
            }
        }
    }

    /// Waits for the commit log writer's next command, syncing the log meanwhile if written batches have been
    /// unsynced for too long.
    fn next_command(&mut self, commands: &Receiver<CommitterCommand>) -> Option<CommitterCommand> {
        loop {
            if let Some(command) = self.backlog.pop_front() {
                return Some(command);
            }
            let Some(since) = self.unsynced_since else { return commands.recv().ok() };
            match commands.recv_timeout(MAX_SYNC_DELAY.saturating_sub(since.elapsed())) {
                Ok(command) => return Some(command),
                Err(RecvTimeoutError::Timeout) => self.sync(),
                Err(RecvTimeoutError::Disconnected) => return None,
            }
        }
    }

    /// Blocks the commit log writer for any delay caused by lagging checkpoints or compactions, and while the write
    /// buffer or the disk is full.
    ///
    /// Throttling keeps writes from getting far ahead of the checkpoint. Does not block if a barrier is
    /// pending, because the checkpointer is then waiting for the committer. Stops the committer if the disk is still full at
    /// `give_up_at`.
    fn wait_for_capacity(&mut self, commands: &Receiver<CommitterCommand>, give_up_at: Option<Instant>) {
        let started_at = Instant::now();
        while !self.shared.has_failed() && self.stopped.is_none() && !self.has_pending_barrier() {
            let lag = self.shared.buffer().checkpoint_lag(self.shared.options.buffer_bytes / 2);
            let mut delay = throttle_delay(lag, self.frames.len())
                .max(compaction_delay(self.compaction_lag, self.frames.len()))
                .saturating_sub(started_at.elapsed());
            if self.shared.is_log_full.load(Ordering::Acquire) {
                delay = STALL_POLL_INTERVAL.saturating_sub(started_at.elapsed());
            } else if self.is_buffer_full() || !self.has_space() {
                let _ = self.checkpoints.send(CheckpointRequest::IfNeeded);
                delay = STALL_POLL_INTERVAL;
            }
            if delay.is_zero() {
                return;
            }
            if give_up_at.is_some_and(|at| Instant::now() >= at)
                && self.shared.disk_pressure() == DiskPressure::Full
            {
                return self.give_up();
            }
            if self.unsynced_since.is_some_and(|since| since.elapsed() >= MAX_SYNC_DELAY) {
                self.sync();
            }
            let wait_started_at = Instant::now();
            let command = commands.recv_timeout(delay.min(STALL_POLL_INTERVAL));
            add(&self.shared.counters.throttled_us, wait_started_at.elapsed().as_micros() as u64);
            if let Ok(command) = command {
                self.handle_or_defer(command);
            }
        }
    }

    /// Rejects the current and all later batches for lack of space.
    fn give_up(&mut self) {
        self.stopped = Some(CommitError::DiskFull);
        // Otherwise, the frames that a failed append has truncated could reappear after a power loss.
        if self.log.sync().is_err() {
            self.fail(self.synced + 1, self.written);
        }
    }

    /// Returns `true` if a barrier or stop command is waiting for all earlier batches to commit.
    fn has_pending_barrier(&self) -> bool {
        self.backlog
            .iter()
            .any(|command| matches!(command, CommitterCommand::Barrier(_) | CommitterCommand::Stop))
    }

    /// Returns `true` if the object buffer exceeds its size limit.
    ///
    /// While the caller accepts no writes, only those in flight and the node's own records remain. They must not wait for a
    /// checkpoint that does not fit, because reads wait for them.
    fn is_buffer_full(&self) -> bool {
        let buffered = self.shared.buffer().bytes();
        let limit = self.shared.options.buffer_bytes;
        buffered > limit
            && (buffered / 2 > limit
                || self.shared.policy.pressure(&self.shared.sizes()) != DiskPressure::Full)
    }

    /// Collects queued write batches into one group for a single log write, stopping at the size limit or at
    /// a barrier or stop command.
    fn collect_group(&mut self, commands: &Receiver<CommitterCommand>) -> CommitGroup {
        let mut group = CommitGroup::default();
        let mut bytes = 0;
        while bytes < MAX_GROUP_BYTES {
            let Some(command) = self.backlog.pop_front().or_else(|| commands.try_recv().ok()) else { break };
            match command {
                CommitterCommand::Submit { sequence, batch, sync } => {
                    bytes += batch.size();
                    group.batches.push((sequence, batch));
                    group.sync |= sync;
                }
                CommitterCommand::Barrier(_) | CommitterCommand::Stop => {
                    self.backlog.push_front(command);
                    break;
                }
                urgent => self.handle_urgent(urgent),
            }
        }
        group
    }

    /// Encodes a group into `self.frames`, and returns the number of freezes for which that encoding is valid.
    fn encode(&mut self, group: &CommitGroup) -> u64 {
        self.frames.clear();
        for (sequence, batch) in edits::shorten(&self.shared, &group.batches) {
            encode_frame(&mut self.frames, &self.shared.store_id, sequence, self.synced, |out| {
                batch.encode(out);
            });
        }
        self.shared.buffer().freezes
    }

    fn handle_or_defer(&mut self, command: CommitterCommand) {
        match command {
            CommitterCommand::Submit { .. } | CommitterCommand::Barrier(_) | CommitterCommand::Stop => {
                self.backlog.push_back(command);
            }
            urgent => self.handle_urgent(urgent),
        }
    }

    /// Handles a checkpoint's request to freeze the buffer, or to rotate or delete log segments, ahead of
    /// any queued write batches.
    fn handle_urgent(&mut self, command: CommitterCommand) {
        match command {
            CommitterCommand::Freeze(reply) => {
                let snapshot = self.shared.buffer().freeze(self.log.end());
                self.sync();
                let _ = reply.send(snapshot);
            }
            CommitterCommand::Rotate(reply) => {
                self.sync();
                self.rotate();
                let _ = reply.send(());
            }
            CommitterCommand::DeleteSegmentsBefore { segment, reply } => {
                let mut handles = self.log.delete_segments_before(segment).unwrap_or_else(|error| {
                    // The segment stays until the next checkpoint, which wastes disk space but loses no data.
                    tracing::warn!(%error, "cannot delete an old log segment");
                    Vec::new()
                });
                // The space policy would briefly count the segments neither as log nor as free, and reject writes.
                if self.shared.policy.is_short(&self.shared.sizes()) {
                    handles.clear();
                }
                self.shared.replay_bytes.store(self.log.total_bytes(), Ordering::Relaxed);
                let _ = reply.send(handles);
            }
            CommitterCommand::Submit { .. } | CommitterCommand::Barrier(_) | CommitterCommand::Stop => {}
        }
    }

    fn commit(&mut self, group: CommitGroup, commands: &Receiver<CommitterCommand>) {
        let Some(&(last, _)) = group.batches.last() else { return };
        let first = group.batches[0].0;
        let version =
            group.batches.iter().map(|(_, batch)| batch.required_version()).max().unwrap_or_default();
        let mut freezes = self.encode(&group);
        let give_up_at = self.shared.options.max_space_wait.map(|wait| Instant::now() + wait);
        loop {
            self.wait_for_capacity(commands, give_up_at);
            if self.shared.has_failed() {
                self.stopped = Some(CommitError::Fatal);
            }
            if let Some(error) = self.stopped {
                return self.report_failure(first, last, error);
            }
            // A replay from the new checkpoint would lack the bases of the edits.
            if freezes != self.shared.buffer().freezes {
                freezes = self.encode(&group);
            }
            match self.append(version, last) {
                Ok(()) => break,
                Err(AppendError::DiskFull) => {
                    let is_repeated = self.set_log_full(true);
                    if is_repeated && self.has_pending_barrier() {
                        // A barrier or a shutdown is waiting, so fail instead of waiting for disk space.
                        return self.stop(first, last, CommitError::DiskFull);
                    }
                }
                Err(_) => return self.fail(first, last),
            }
        }
        self.set_log_full(false);
        debug_assert_eq!(first, self.written + 1, "batches are written in order, without a gap");
        self.written = last;
        self.bytes_since_disk_check += self.frames.len() as u64;
        self.unsynced_since.get_or_insert_with(Instant::now);
        self.record_stats(group.batches.len());
        self.apply(group.batches);
        // Report once per group. Synced batches are also written.
        if group.sync {
            self.sync();
        } else {
            (self.shared.hooks.on_commit)(CommitEvent::Written { through: last });
        }
        if self.log.open_bytes() > self.shared.options.segment_bytes {
            self.rotate();
        }
    }

    /// Appends the encoded frames. If they do not fit, draws on the reserve, and retries before another process takes
    /// that space.
    fn append(&mut self, version: ClusterVersion, last: u64) -> Result<(), AppendError> {
        let try_append =
            |this: &mut Self| this.record_version(version).and_then(|()| this.log.append(&this.frames, last));
        let result = try_append(self);
        if result != Err(AppendError::DiskFull) {
            return result;
        }
        self.shared.directory.draw_on_reserve(self.frames.len() as u64);
        try_append(self)
    }

    /// Durably raises the version in the identity file to `version`, unless it is already as high.
    fn record_version(&mut self, version: ClusterVersion) -> Result<(), AppendError> {
        if version <= self.identity.version {
            return Ok(());
        }
        let identity = Identity { version, ..self.identity };
        self.shared.directory.write_identity(&identity).map_err(|error| {
            tracing::error!(%error, "cannot record the store's new cluster version");
            if Fault::of(&error) == Fault::NoSpace { AppendError::DiskFull } else { AppendError::Poisoned }
        })?;
        tracing::info!("the store now needs cluster version {version}; older programs cannot open it");
        self.identity = identity;
        Ok(())
    }

    /// Starts a new log segment. If the disk is full, the current segment stays open.
    fn rotate(&mut self) {
        if !self.shared.has_failed() && self.log.rotate() == Err(AppendError::Poisoned) {
            self.fail(self.synced + 1, self.written);
        }
    }

    fn record_stats(&self, batches: usize) {
        let counters = &self.shared.counters;
        add(&counters.batches, batches as u64);
        add(&counters.log_writes, 1);
        add(&counters.log_bytes, self.frames.len() as u64);
        add(&self.shared.disk_operations, 1);
        self.shared.replay_bytes.store(self.log.total_bytes(), Ordering::Relaxed);
    }

    fn apply(&self, batches: Vec<(u64, WriteBatch)>) {
        let mut buffer = self.shared.buffer();
        for (sequence, batch) in batches {
            buffer.apply(sequence, batch);
        }
        drop(buffer);
        if self.shared.is_checkpoint_due() {
            let _ = self.checkpoints.send(CheckpointRequest::IfNeeded);
        }
    }

    fn sync(&mut self) {
        self.unsynced_since = None;
        if self.synced == self.written || self.shared.has_failed() {
            return;
        }
        if self.log.sync().is_err() {
            return self.fail(self.synced + 1, self.written);
        }
        add(&self.shared.counters.syncs, 1);
        debug_assert!(self.synced < self.written, "a sync confirms batches that were written");
        self.synced = self.written;
        (self.shared.hooks.on_commit)(CommitEvent::Synced { through: self.synced });
    }

    /// Returns `true` if the space policy allows the current group, and those that follow until the next check.
    fn has_space(&mut self) -> bool {
        let bytes = self.frames.len() as u64;
        if self.bytes_since_disk_check + bytes >= DISK_CHECK_INTERVAL_BYTES
            || self.disk_checked_at.is_none_or(|checked_at| checked_at.elapsed() >= DISK_CHECK_INTERVAL)
        {
            let policy = self.shared.policy;
            let sizes = self.shared.sizes();
            let may_commit = policy.may_commit(&sizes, bytes.max(DISK_CHECK_INTERVAL_BYTES));
            self.compaction_lag = SpacePolicy::compaction_lag(&sizes).max(policy.reclaim_lag(&sizes));
            self.disk_checked_at = may_commit.then(Instant::now);
            self.bytes_since_disk_check = 0;
        }
        self.disk_checked_at.is_some()
    }

    /// Records whether the last write to the log failed for lack of space, and returns the previous state.
    fn set_log_full(&self, is_full: bool) -> bool {
        let was_full = self.shared.is_log_full.swap(is_full, Ordering::AcqRel);
        match (was_full, is_full) {
            (false, true) => {
                tracing::error!("the disk is full; writes are blocked until disk space is freed");
            }
            (true, false) => tracing::info!("disk space is available again; writes resumed"),
            _ => {}
        }
        was_full
    }

    fn stop(&mut self, from: u64, through: u64, error: CommitError) {
        self.stopped = Some(error);
        self.report_failure(from, through, error);
    }

    fn fail(&mut self, from: u64, through: u64) {
        self.shared.set_failed();
        self.stop(from, through, CommitError::Fatal);
    }

    fn report_failure(&self, from: u64, through: u64, error: CommitError) {
        (self.shared.hooks.on_commit)(CommitEvent::Failed { from, through, error });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// For any engine throughput, the checkpoint lag settles at a value where the write rate matches that
    /// throughput.
    #[test]
    fn write_rate_converges_to_checkpoint_rate() {
        const MEMTABLE_BYTES: f64 = 64e6;
        for rate in [1e6, 5e6, 20e6] {
            let mut lag = 0.0;
            let mut by_second = Vec::new();
            for _ in 0..60 {
                let mut written = 0.0;
                let mut millis = 0.0;
                while millis < 1_000.0 {
                    // Without throttling, writing one megabyte takes 30 ms.
                    let elapsed_ms = 30.0 + throttle_delay(lag, 1_000_000).as_secs_f64() * 1_000.0;
                    millis += elapsed_ms;
                    written += 1e6;
                    lag += (1e6 - rate * elapsed_ms / 1_000.0) / MEMTABLE_BYTES;
                    lag = lag.max(0.0);
                }
                by_second.push(written * 1_000.0 / millis);
            }
            let steady_rate = by_second[30..].iter().copied().fold(f64::MAX, f64::min);
            assert!(lag < 1.0 && steady_rate > 0.8 * rate, "{rate}: lag {lag}, {by_second:?}");
        }
    }

    #[test]
    fn writes_slow_down_before_checkpoints_wait_for_compaction() {
        use crate::space::Sizes;
        let millis_per_megabyte = |pending_runs, is_compaction_paused| {
            let engine = gramme_engine::Usage { pending_runs, ..Default::default() };
            let sizes =
                Sizes { free: SpacePolicy::UNLIMITED, engine, is_compaction_paused, ..Sizes::default() };
            compaction_delay(SpacePolicy::compaction_lag(&sizes), 1_000_000).as_millis()
        };
        assert_eq!(
            [4, 12, 16, 20, 32, 56, 60, 200].map(|runs| millis_per_megabyte(runs, false)),
            [0, 0, 40, 80, 160, 640, 806, 806]
        );
        assert_eq!(millis_per_megabyte(20, true), 0, "a delay would not help");
    }

    /// With the smallest buffers, 5 MB/s cause about one checkpoint per second, and a compaction can take half a minute.
    /// Writes then get slower than that rate, but checkpoints must continue.
    #[test]
    fn long_compaction_does_not_stop_writes_of_small_node() {
        use crate::space::{Sizes, Trigger};
        let policy = SpacePolicy::new(&crate::options::Options::new(None, 0));
        let mut pending_runs = 4;
        let mut elapsed = Duration::ZERO;
        while elapsed < Duration::from_secs(45) {
            let engine = gramme_engine::Usage { pending_runs, ..Default::default() };
            let sizes = Sizes { free: SpacePolicy::UNLIMITED, engine, ..Sizes::default() };
            let may_checkpoint = |trigger| policy.should_checkpoint(&sizes, trigger);
            assert!([Trigger::Size, Trigger::Caller].into_iter().all(may_checkpoint), "after {elapsed:?}");
            elapsed += compaction_delay(SpacePolicy::compaction_lag(&sizes), 4_000_000)
                .max(Duration::from_millis(800));
            pending_runs += 1;
        }
    }

    #[test]
    fn ingest_throttles_writes_only_once_next_checkpoint_is_due() {
        let options = crate::options::Options::new(None, 0);
        let mut buffer = crate::buffer::Buffer::default();
        buffer.freeze(gramme_log::raw::Position::default());
        let value = bytes::Bytes::from(vec![0; 1 << 20]);
        for number in 0..40_u8 {
            let op = crate::batch::BatchOp::Meta { name: vec![number].into(), value: value.clone() };
            buffer.apply(number.into(), WriteBatch::new(vec![op]));
            let delay = throttle_delay(buffer.checkpoint_lag(options.buffer_bytes / 2), value.len());
            assert_eq!(delay.is_zero(), buffer.active_bytes() <= options.checkpoint_bytes);
        }
    }
}
