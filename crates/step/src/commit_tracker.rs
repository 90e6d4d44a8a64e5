//! Batches in flight to the disk, and their waiters.
//!
//! A slow or stalled disk must not fill the memory. So the replica counts the staged batches that are not durable yet, and
//! refuses writes beyond a bound ([`CommitTracker::is_full`]).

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
    /// Staging time, if a foreground request waits for it.
    staged_at: Option<Instant>,
}

#[derive(Debug, Default)]
pub struct CommitTracker {
    /// The last batch handed to the disk.
    last: BatchSeq,
    written: BatchSeq,
    synced: BatchSeq,
    /// By sequence.
    written_waiters: VecDeque<(BatchSeq, CommitWaiter)>,
    synced_waiters: VecDeque<(BatchSeq, CommitWaiter)>,
    /// Batches that are not yet as durable as requested.
    in_flight: VecDeque<Batch>,
    /// Staging times of the foreground batches in flight.
    foreground_staged_at: VecDeque<Instant>,
    bytes: u64,
}

impl CommitTracker {
    /// Whether batch `sequence` is durable to `level`.
    pub fn is_durable(&self, sequence: BatchSeq, level: DurabilityLevel) -> bool {
        match level {
            DurabilityLevel::Written => sequence <= self.written,
            DurabilityLevel::Synced => sequence <= self.synced,
        }
    }

    /// The last batch, and whether it is durable to `level`, with all before it.
    pub fn last(&self, level: DurabilityLevel) -> (BatchSeq, bool) {
        (self.last, self.is_durable(self.last, level))
    }

    /// Whether too much is in flight to accept another write. `writes` and `bytes` are queued, but not staged yet.
    /// Background work may use half of the bound.
    pub fn is_full(&self, limits: &Limits, priority: Priority, writes: usize, bytes: u64) -> bool {
        let divisor = if priority == Priority::Background { 2 } else { 1 };
        self.bytes + bytes >= limits.staged_bytes / divisor
            || self.in_flight.len() + writes >= limits.staged_batches / divisor as usize
    }

    /// Whether the staged bytes have reached twice the bound. A small write to a key with large siblings is admitted as
    /// small, but stages them all.
    pub const fn is_over_hard_limit(&self, limits: &Limits) -> bool {
        self.bytes >= 2 * limits.staged_bytes
    }

    /// Staging time of the oldest foreground batch in flight.
    pub(crate) fn oldest_foreground(&self) -> Option<Instant> {
        self.foreground_staged_at.front().copied()
    }

    /// Number of waiters.
    pub fn waiter_count(&self) -> usize {
        self.written_waiters.len() + self.synced_waiters.len()
    }

    /// Bytes and batches that are staged and not durable.
    pub(crate) fn staged(&self) -> (u64, u64) {
        (self.bytes, self.in_flight.len() as u64)
    }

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

    /// Adds a batch, and returns its number. `began` is the time now if it is foreground.
    pub(crate) fn add(
        &mut self,
        changes: &[BatchOp],
        level: DurabilityLevel,
        staged_at: Option<Instant>,
    ) -> BatchSeq {
        self.last.0 += 1;
        let (sequence, bytes) = (self.last, changes.iter().map(BatchOp::size).sum());
        self.foreground_staged_at.extend(staged_at);
        self.in_flight.push_back(Batch { sequence, level, bytes, staged_at });
        self.bytes += bytes;
        sequence
    }

    /// Records which batches are durable. Reports may come out of order. Calls `ended` with the staging time of each
    /// foreground batch that has become durable.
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
            staged_at
                .and_then(|_| self.foreground_staged_at.pop_front())
                .into_iter()
                .for_each(&mut on_durable);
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
            "somebody waits for a batch that has ended"
        );
        debug_assert!(!self.in_flight.is_empty() || self.bytes == 0, "{} bytes of no batch", self.bytes);
    }

    /// The next waiter whose batch is durable.
    pub fn next_ready(&mut self) -> Option<CommitWaiter> {
        let (written, synced) = (self.written, self.synced);
        let ready = self.written_waiters.pop_front_if(|(sequence, _)| *sequence <= written);
        let ready = ready.or_else(|| self.synced_waiters.pop_front_if(|(sequence, _)| *sequence <= synced));
        ready.map(|(_, waiter)| waiter)
    }
}
