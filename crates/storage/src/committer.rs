//! The committer: one thread that appends all waiting batches together, and syncs once for all of them.
//!
//! While a checkpoint cannot keep up, each group of batches waits a little, and longer the further the writes are ahead. So
//! clients are slowed down to the pace of the engine, and none is stopped. If the buffer is full all the same, the committer
//! waits for the checkpoint. But checkpoints also send requests to the committer. So it
//! keeps answering these while it waits, and handles them before any batch. Only barriers and the request to stop keep their
//! order.
//!
//! It waits in the same way while the disk is full, perhaps by the doing of another program. Nothing is lost by that, reads go
//! on, and writes that nobody can take are refused before they get here.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender};
use std::time::{Duration, Instant};

use gramme_log::AppendError;
use gramme_log::raw::{LogWriter, put_frame};

use crate::batch::Batch;
use crate::commands::{Command, Request};
use crate::directory::RESERVE_BYTES;
use crate::error::CommitError;
use crate::events::Commit;
use crate::shared::Shared;
use crate::stats::add;

/// A batch that did not ask for a sync is synced after this time at the latest.
const SYNC_WITHIN: Duration = Duration::from_secs(1);
/// How many bytes of frames are collected for one write.
const GATHER_BYTES: usize = 4 << 20;
/// How often to check whether a full buffer has room again.
const ROOM_POLL: Duration = Duration::from_millis(50);
/// The free disk space is checked after this many bytes or this much time.
const LOOK_BYTES: u64 = 1 << 20;
const LOOK_WITHIN: Duration = Duration::from_millis(100);

/// How far writes may be ahead of the checkpoint before they are slowed down, see [`crate::buffer::Buffer::lead`].
const FREE_LEAD: f64 = 0.25;

/// How long a write of so many bytes waits. The slope allows some 10 MB a second shortly above the free lead and 0.2 MB at the
/// end, as engines and disks differ that much.
fn pause(lead: f64, bytes: usize) -> Duration {
    let over = (lead - FREE_LEAD).clamp(0.0, 1.0);
    Duration::from_secs_f64(0.067 * ((6.2 * over).exp() - 1.0) * bytes as f64 / 1e6)
}

pub(crate) struct Committer {
    shared: Arc<Shared>,
    log: LogWriter,
    checkpoints: Sender<Request>,
    /// Commands that arrived while the committer was waiting, in order.
    backlog: VecDeque<Command>,
    written: u64,
    synced: u64,
    /// When the oldest unsynced batch was written.
    unsynced_since: Option<Instant>,
    /// After a failure, all further batches are refused, because they depend on the failed one.
    stopped: Option<CommitError>,
    frames: Vec<u8>,
    /// When the free disk space was last checked, how many bytes were appended since, and whether the disk was full.
    looked: Option<Instant>,
    appended: u64,
    is_full: bool,
}

/// Batches that are committed together.
#[derive(Default)]
struct Group {
    batches: Vec<(u64, Batch)>,
    sync: bool,
}

impl Committer {
    pub(crate) fn new(shared: Arc<Shared>, log: LogWriter, checkpoints: Sender<Request>) -> Self {
        let written = shared.buffer().sequence;
        Self {
            shared,
            log,
            checkpoints,
            backlog: VecDeque::new(),
            written,
            // Everything that recovery found is durable, because reopening the log synced it.
            synced: written,
            unsynced_since: None,
            stopped: None,
            frames: Vec::new(),
            looked: None,
            appended: 0,
            is_full: false,
        }
    }

    pub(crate) fn run(mut self, commands: &Receiver<Command>) {
        while let Some(command) = self.next(commands) {
            match command {
                Command::Submit { .. } => {
                    self.backlog.push_front(command);
                    let group = self.gather(commands);
                    self.commit(group, commands);
                }
                Command::Barrier(reply) => {
                    self.sync();
                    // The requester may be gone.
                    let _ = reply.send(());
                }
                Command::Stop => return self.sync(),
                urgent => self.answer(urgent),
            }
            if self.unsynced_since.is_some_and(|since| since.elapsed() >= SYNC_WITHIN) {
                self.sync();
            }
        }
    }

    /// Waits for the next command, and syncs in the meantime if a sync is due.
    fn next(&mut self, commands: &Receiver<Command>) -> Option<Command> {
        loop {
            if let Some(command) = self.backlog.pop_front() {
                return Some(command);
            }
            let Some(since) = self.unsynced_since else { return commands.recv().ok() };
            match commands.recv_timeout(SYNC_WITHIN.saturating_sub(since.elapsed())) {
                Ok(command) => return Some(command),
                Err(RecvTimeoutError::Timeout) => self.sync(),
                Err(RecvTimeoutError::Disconnected) => return None,
            }
        }
    }

    /// Waits until writes may go on: as long as these frames must, so that writes do not get far ahead of the checkpoint, and
    /// until the object buffer and the disk have room. Does not wait if a barrier is pending, because then the checkpointer waits
    /// for the committer.
    fn wait_for_room(&mut self, commands: &Receiver<Command>) {
        let began = Instant::now();
        while !self.shared.has_failed() && !self.is_waited_for() {
            let lead = self.shared.buffer().lead(self.shared.options.buffer_bytes / 2);
            let mut left = pause(lead, self.frames.len()).saturating_sub(began.elapsed());
            if self.is_disk_full() {
                left = ROOM_POLL;
            } else if self.is_buffer_full() {
                let _ = self.checkpoints.send(Request::Soon);
                left = ROOM_POLL;
            }
            if left.is_zero() {
                return;
            }
            if self.unsynced_since.is_some_and(|since| since.elapsed() >= SYNC_WITHIN) {
                self.sync();
            }
            if let Ok(command) = commands.recv_timeout(left.min(ROOM_POLL)) {
                self.answer_or_keep(command);
            }
        }
    }

    /// Whether somebody waits until everything that came before is committed.
    fn is_waited_for(&self) -> bool {
        self.backlog.iter().any(|command| matches!(command, Command::Barrier(_) | Command::Stop))
    }

    /// While checkpoints lack disk space, the buffer may grow a little more, for deletes and for what a starting node must
    /// write.
    fn is_buffer_full(&self) -> bool {
        let most = self.shared.options.buffer_bytes;
        let more = if self.shared.cramped.load(Ordering::Acquire) { most / 4 } else { 0 };
        self.shared.buffer().bytes() > most + more
    }

    /// Collects the waiting submissions, up to the first barrier.
    fn gather(&mut self, commands: &Receiver<Command>) -> Group {
        self.frames.clear();
        let mut group = Group::default();
        while self.frames.len() < GATHER_BYTES {
            let Some(command) = self.backlog.pop_front().or_else(|| commands.try_recv().ok()) else { break };
            match command {
                Command::Submit { sequence, batch, sync } => {
                    let store = &self.shared.store_id;
                    put_frame(&mut self.frames, store, sequence, self.synced, |out| batch.encode(out));
                    group.batches.push((sequence, batch));
                    group.sync |= sync;
                }
                Command::Barrier(_) | Command::Stop => {
                    self.backlog.push_front(command);
                    break;
                }
                urgent => self.answer(urgent),
            }
        }
        group
    }

    fn answer_or_keep(&mut self, command: Command) {
        match command {
            Command::Submit { .. } | Command::Barrier(_) | Command::Stop => self.backlog.push_back(command),
            urgent => self.answer(urgent),
        }
    }

    /// Handles a request from a checkpoint. The requester may be gone.
    fn answer(&mut self, command: Command) {
        match command {
            Command::Sync(reply) => {
                self.sync();
                let _ = reply.send(());
            }
            Command::FirstNeeded { sequence, reply } => {
                let _ = reply.send(self.log.first_needed(sequence));
            }
            Command::DropBefore { segment, reply } => {
                if let Err(error) = self.log.drop_before(segment) {
                    // The segment stays until the next checkpoint. That costs space, but no data.
                    tracing::warn!(%error, "cannot delete an old log segment");
                }
                self.shared.replay_bytes.store(self.log.total_bytes(), Ordering::Relaxed);
                let _ = reply.send(());
            }
            Command::Submit { .. } | Command::Barrier(_) | Command::Stop => {}
        }
    }

    fn commit(&mut self, group: Group, commands: &Receiver<Command>) {
        let Some(&(last, _)) = group.batches.last() else { return };
        let first = group.batches[0].0;
        loop {
            self.wait_for_room(commands);
            if self.shared.has_failed() {
                self.stopped = Some(CommitError::Fatal);
            }
            if let Some(error) = self.stopped {
                return self.report_failure(first, last, error);
            }
            if self.is_disk_full() {
                // Somebody waits for the end of this, such as the end of the process.
                return self.stop(first, last, CommitError::DiskFull);
            }
            match self.log.append(&self.frames, last) {
                Ok(()) => break,
                Err(AppendError::Full) => (self.is_full, self.looked) = (true, Some(Instant::now())),
                Err(_) => return self.fail(first, last),
            }
        }
        debug_assert_eq!(first, self.written + 1, "batches are written in order, without a gap");
        self.written = last;
        self.appended += self.frames.len() as u64;
        self.unsynced_since.get_or_insert_with(Instant::now);
        self.count(group.batches.len());
        self.apply(group.batches);
        // Report once per group. Synced batches are also written.
        if group.sync {
            self.sync();
        } else {
            (self.shared.hooks.on_commit)(Commit::Written { through: last });
        }
        let is_long = self.log.open_bytes() > self.shared.options.segment_bytes;
        if let Some(error) = is_long.then(|| self.log.rotate()).and_then(Result::err)
            && error.kind() != std::io::ErrorKind::StorageFull
        {
            self.fail(last, last);
        }
    }

    fn count(&self, batches: usize) {
        let counters = &self.shared.counters;
        add(&counters.batches, batches as u64);
        add(&counters.log_writes, 1);
        add(&counters.log_bytes, self.frames.len() as u64);
        self.shared.replay_bytes.store(self.log.total_bytes(), Ordering::Relaxed);
    }

    fn apply(&self, batches: Vec<(u64, Batch)>) {
        let mut buffer = self.shared.buffer();
        for (sequence, batch) in batches {
            buffer.apply(sequence, batch);
        }
        drop(buffer);
        if self.shared.is_checkpoint_due() {
            let _ = self.checkpoints.send(Request::Soon);
        }
    }

    fn sync(&mut self) {
        self.unsynced_since = None;
        if self.synced == self.written || self.shared.has_failed() {
            return;
        }
        // Never retry a failed sync: the kernel may have dropped the data and would then report success.
        if let Err(error) = self.log.sync() {
            tracing::error!(%error, "cannot sync the commit log");
            return self.fail(self.synced + 1, self.written);
        }
        add(&self.shared.counters.syncs, 1);
        debug_assert!(self.synced < self.written, "a sync confirms batches that were written");
        self.synced = self.written;
        (self.shared.hooks.on_commit)(Commit::Synced { through: self.synced });
    }

    fn is_disk_full(&mut self) -> bool {
        if self.appended < LOOK_BYTES && self.looked.is_some_and(|looked| looked.elapsed() < LOOK_WITHIN) {
            return self.is_full;
        }
        (self.looked, self.appended) = (Some(Instant::now()), 0);
        // What ends this must leave room for the reserve, or making that would begin it again.
        let reserve = if self.is_full { 2 * RESERVE_BYTES } else { 0 };
        let is_full = self.shared.directory.is_nearly_full(self.shared.options.refuse_below() + reserve);
        match (std::mem::replace(&mut self.is_full, is_full), is_full) {
            (false, true) => {
                tracing::error!("the disk is full; writes wait until it has room");
                self.shared.directory.release_reserve();
            }
            (true, false) => {
                tracing::info!("the disk has room again");
                self.shared.directory.make_reserve();
            }
            _ => {}
        }
        is_full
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
        (self.shared.hooks.on_commit)(Commit::Failed { from, through, error });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whatever an engine can take, there is a lead at which writes come at that pace.
    #[test]
    fn writes_settle_at_the_pace_of_the_checkpoint() {
        const HALF: f64 = 64e6;
        for pace in [1e6, 5e6, 20e6] {
            let (mut lead, mut by_second) = (0.0, Vec::new());
            for _ in 0..60 {
                let mut written = 0.0;
                let mut millis = 0.0;
                while millis < 1_000.0 {
                    // Without waiting, a megabyte takes 30 ms.
                    let took = 30.0 + pause(lead, 1_000_000).as_secs_f64() * 1_000.0;
                    millis += took;
                    written += 1e6;
                    lead += (1e6 - pace * took / 1_000.0) / HALF;
                    lead = lead.max(0.0);
                }
                by_second.push(written * 1_000.0 / millis);
            }
            let settled = by_second[30..].iter().copied().fold(f64::MAX, f64::min);
            assert!(lead < 1.0 && settled > 0.8 * pace, "{pace}: lead {lead}, {by_second:?}");
        }
    }
}
