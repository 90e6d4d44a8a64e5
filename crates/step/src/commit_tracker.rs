//! Batches in flight to the disk, and their waiters.
//!
//! A slow or stalled disk must not fill the memory. So the replica counts the staged batches that are not durable yet, and
//! refuses writes beyond a bound ([`Journal::is_full`]).

use std::collections::VecDeque;

use gramme_wire::peer::Class;

use crate::config::Bounds;
use crate::io::Change;
use crate::ids::{Instant, Sequence};
use crate::ops::{Level, Waiter};

#[derive(Debug)]
struct Batch {
    sequence: Sequence,
    level: Level,
    bytes: u64,
    /// Staging time, if a foreground request waits for it.
    began: Option<Instant>,
}

#[derive(Debug, Default)]
pub struct Journal {
    /// The last batch handed to the disk.
    last: Sequence,
    written: Sequence,
    synced: Sequence,
    /// By sequence.
    for_written: VecDeque<(Sequence, Waiter)>,
    for_synced: VecDeque<(Sequence, Waiter)>,
    /// Batches that are not yet as durable as requested.
    in_flight: VecDeque<Batch>,
    /// Staging times of the foreground batches in flight.
    owed: VecDeque<Instant>,
    bytes: u64,
}

impl Journal {
    /// Whether batch `sequence` is durable to `level`.
    pub fn is_durable(&self, sequence: Sequence, level: Level) -> bool {
        match level {
            Level::Written => sequence <= self.written,
            Level::Synced => sequence <= self.synced,
        }
    }

    /// The last batch, and whether it is durable to `level`, with all before it.
    pub fn last(&self, level: Level) -> (Sequence, bool) {
        (self.last, self.is_durable(self.last, level))
    }

    /// Whether too much is in flight to accept another write. `writes` and `bytes` are queued, but not staged yet.
    /// Background work may use half of the bound.
    pub fn is_full(&self, bounds: &Bounds, class: Class, writes: usize, bytes: u64) -> bool {
        let share = if class == Class::Background { 2 } else { 1 };
        self.bytes + bytes >= bounds.bytes / share
            || self.in_flight.len() + writes >= bounds.batches / share as usize
    }

    /// Whether the staged bytes have reached twice the bound. A small write to a key with large siblings is admitted as
    /// small, but stages them all.
    pub const fn is_flooded(&self, bounds: &Bounds) -> bool {
        self.bytes >= 2 * bounds.bytes
    }

    /// Staging time of the oldest foreground batch in flight.
    pub fn oldest(&self) -> Option<Instant> {
        self.owed.front().copied()
    }

    /// Number of waiters.
    pub fn waiting(&self) -> usize {
        self.for_written.len() + self.for_synced.len()
    }

    /// Bytes and batches that are staged and not durable.
    pub fn staged(&self) -> (u64, u64) {
        (self.bytes, self.in_flight.len() as u64)
    }

    pub fn wait(&mut self, sequence: Sequence, level: Level, waiter: Waiter) {
        let waiters = match level {
            Level::Written => &mut self.for_written,
            Level::Synced => &mut self.for_synced,
        };
        if waiters.back().is_none_or(|(last, _)| *last <= sequence) {
            return waiters.push_back((sequence, waiter));
        }
        let at = waiters.partition_point(|(other, _)| *other <= sequence);
        waiters.insert(at, (sequence, waiter));
    }

    /// Adds a batch, and returns its number. `began` is the time now if it is foreground.
    pub fn add(&mut self, changes: &[Change], level: Level, began: Option<Instant>) -> Sequence {
        self.last.0 += 1;
        let (sequence, bytes) = (self.last, changes.iter().map(Change::size).sum());
        self.owed.extend(began);
        self.in_flight.push_back(Batch { sequence, level, bytes, began });
        self.bytes += bytes;
        sequence
    }

    /// Records which batches are durable. Reports may come out of order. Calls `ended` with the staging time of each
    /// foreground batch that has become durable.
    pub fn on_committed(&mut self, written: Sequence, synced: Sequence, mut ended: impl FnMut(Instant)) {
        self.written = self.written.max(written).max(synced);
        self.synced = self.synced.max(synced);
        while let Some(&Batch { sequence, level, bytes, began }) = self.in_flight.front()
            && self.is_durable(sequence, level)
        {
            self.in_flight.pop_front();
            self.bytes -= bytes;
            began.and_then(|_| self.owed.pop_front()).into_iter().for_each(&mut ended);
        }
        self.check();
    }

    fn check(&self) {
        let Self { last, written, synced, .. } = self;
        debug_assert!(
            synced <= written && written <= last,
            "{synced:?} synced, {written:?} written, {last:?} staged"
        );
        debug_assert!(self.owed.len() <= self.in_flight.len(), "somebody waits for a batch that has ended");
        debug_assert!(!self.in_flight.is_empty() || self.bytes == 0, "{} bytes of no batch", self.bytes);
    }

    /// The next waiter whose batch is durable.
    pub fn next_ready(&mut self) -> Option<Waiter> {
        let (written, synced) = (self.written, self.synced);
        let ready = self.for_written.pop_front_if(|(sequence, _)| *sequence <= written);
        let ready = ready.or_else(|| self.for_synced.pop_front_if(|(sequence, _)| *sequence <= synced));
        ready.map(|(_, waiter)| waiter)
    }
}
