//! Tracks the write batches that are in flight to the disk, and the operations waiting for them.
//!
//! A slow or stalled disk must not exhaust memory. The replica therefore counts the staged batches that are
//! not durable yet, and rejects writes beyond a limit ([`CommitTracker::is_full`]).

use std::collections::VecDeque;

use gramme_wire::peer::Priority;

use crate::config::Limits;
use crate::ids::{BatchSeq, Instant};
use crate::io::BatchOp;
use crate::ops::{CommitWaiter, DurabilityLevel};

#[derive(Debug)]
struct Batch {
    sequence: BatchSeq,
    level: DurabilityLevel,
    bytes: u64,
    /// The time at which the write batch was submitted to the disk, recorded only if a foreground request is
    /// waiting for it.
    staged_at: Option<Instant>,
}

/// Tracks which of a shard's batches are durable, and the operations that are waiting for them.
#[derive(Debug, Default)]
pub struct CommitTracker {
    /// The sequence number of the last write batch submitted to the disk.
    last: BatchSeq,
    written: BatchSeq,
    synced: BatchSeq,
    /// The operations that are waiting for a batch to be written to disk, sorted by the batch's sequence
    /// number.
    written_waiters: VecDeque<(BatchSeq, CommitWaiter)>,
    synced_waiters: VecDeque<(BatchSeq, CommitWaiter)>,
    /// The batches that have not reached their requested durability.
    in_flight: VecDeque<Batch>,
    /// The submission times of the write batches that foreground requests are waiting for and that are not
    /// yet durable, oldest first.
    foreground_staged_at: VecDeque<Instant>,
    bytes: u64,
}

impl CommitTracker {
    /// Returns `true` if batch `sequence` has reached the durability `level`.
    pub fn is_durable(&self, sequence: BatchSeq, level: DurabilityLevel) -> bool {
        match level {
            DurabilityLevel::Written => sequence <= self.written,
            DurabilityLevel::Synced => sequence <= self.synced,
        }
    }

    /// Returns the last submitted batch, and whether it and all earlier batches have reached the durability
    /// `level`.
    pub fn last(&self, level: DurabilityLevel) -> (BatchSeq, bool) {
        (self.last, self.is_durable(self.last, level))
    }

    /// Returns `true` if the bytes or batches waiting to become durable leave no room for more writes, using
    /// half the limits for background work.
    ///
    /// `writes` and `bytes` describe the writes that are queued but not staged yet. Background work may use
    /// only half of the limit.
    pub fn is_full(&self, limits: &Limits, priority: Priority, writes: usize, bytes: u64) -> bool {
        let divisor = if priority == Priority::Background { 2 } else { 1 };
        self.bytes + bytes >= limits.staged_bytes / divisor
            || self.in_flight.len() + writes >= limits.staged_batches / divisor as usize
    }

    /// Returns `true` if the bytes submitted to the disk but not yet durable have reached twice their
    /// configured limit.
    ///
    /// This can happen because a small write to a key with large siblings is admitted by its own size, but
    /// stages all the siblings.
    pub const fn is_over_hard_limit(&self, limits: &Limits) -> bool {
        self.bytes >= 2 * limits.staged_bytes
    }

    /// Returns the submission time of the oldest write batch that a foreground request is waiting for and
    /// that is not yet durable.
    pub(crate) fn oldest_foreground(&self) -> Option<Instant> {
        self.foreground_staged_at.front().copied()
    }

    /// Returns the number of operations that are waiting for a batch to become durable.
    pub fn waiter_count(&self) -> usize {
        self.written_waiters.len() + self.synced_waiters.len()
    }

    /// Returns the operations that are waiting for a batch to be synced.
    pub fn synced_waiters(&self) -> impl Iterator<Item = &CommitWaiter> {
        self.synced_waiters.iter().map(|(_, waiter)| waiter)
    }

    /// Returns the total bytes and the number of write batches that were submitted to the disk but are not
    /// yet durable.
    pub(crate) fn staged(&self) -> (u64, u64) {
        (self.bytes, self.in_flight.len() as u64)
    }

    /// Registers `waiter` to be returned by [`Self::next_ready`] once batch `sequence` has reached the
    /// durability `level`.
    pub fn wait(&mut self, sequence: BatchSeq, level: DurabilityLevel, waiter: CommitWaiter) {
        let waiters = match level {
            DurabilityLevel::Written => &mut self.written_waiters,
            DurabilityLevel::Synced => &mut self.synced_waiters,
        };
        if waiters.back().is_none_or(|(last, _)| *last <= sequence) {
            return waiters.push_back((sequence, waiter));
        }
        let at = waiters.partition_point(|(other, _)| *other <= sequence);
        waiters.insert(at, (sequence, waiter));
    }

    /// Registers a new write batch as in flight to the disk, and returns its sequence number.
    ///
    /// `staged_at` is the current time for a foreground batch, and `None` otherwise.
    pub(crate) fn add(
        &mut self,
        changes: &[BatchOp],
        level: DurabilityLevel,
        staged_at: Option<Instant>,
    ) -> BatchSeq {
        self.last.0 += 1;
        let sequence = self.last;
        let bytes = changes.iter().map(BatchOp::size).sum();
        self.foreground_staged_at.extend(staged_at);
        self.in_flight.push_back(Batch { sequence, level, bytes, staged_at });
        self.bytes += bytes;
        sequence
    }

    /// Records that the batches up to `written` are written and those up to `synced` are synced, and stops
    /// tracking those that are now durable. Reports may arrive out of order.
    ///
    /// Calls `on_durable` with the staging time of each foreground batch that has become durable.
    pub(crate) fn on_committed(
        &mut self,
        written: BatchSeq,
        synced: BatchSeq,
        mut on_durable: impl FnMut(Instant),
    ) {
        self.written = self.written.max(written).max(synced);
        self.synced = self.synced.max(synced);
        while let Some(&Batch { sequence, level, bytes, staged_at }) = self.in_flight.front()
            && self.is_durable(sequence, level)
        {
            self.in_flight.pop_front();
            self.bytes -= bytes;
            if let Some(staged) = staged_at.and_then(|_| self.foreground_staged_at.pop_front()) {
                on_durable(staged);
            }
        }
        self.check_invariants();
    }

    fn check_invariants(&self) {
        let Self { last, written, synced, .. } = self;
        debug_assert!(
            synced <= written && written <= last,
            "{synced:?} synced, {written:?} written, {last:?} staged"
        );
        debug_assert!(
            self.foreground_staged_at.len() <= self.in_flight.len(),
            "a foreground staging time has no in-flight batch"
        );
        debug_assert!(
            !self.in_flight.is_empty() || self.bytes == 0,
            "{} staged bytes without in-flight batches",
            self.bytes
        );
    }

    /// Removes and returns the next waiting operation whose write batch has become durable.
    pub fn next_ready(&mut self) -> Option<CommitWaiter> {
        let written = self.written;
        let synced = self.synced;
        let ready = self.written_waiters.pop_front_if(|(sequence, _)| *sequence <= written);
        let ready = ready.or_else(|| self.synced_waiters.pop_front_if(|(sequence, _)| *sequence <= synced));
        ready.map(|(_, waiter)| waiter)
    }
}
