//! Checks that in a last-write-wins bucket, a much older write never hides an acknowledged write.
//!
//! Wall clocks determine which write is last. They may be off by a few seconds, so either of two close writes
//! may win. But the writes of a node whose clock is far ahead must not beat all later writes until the other
//! clocks catch up.

use super::causal_index::CausalIndex;
use super::violation::{Invariant, Violation, name, violation};
use crate::history::{BucketKind, History, ReadRecord, WriteOutcome, WriteRecord};

/// The margin in microseconds within which either of two last-write-wins writes may win: the largest clock
/// error plus the longest write duration.
const UNCERTAINTY_WINDOW_US: u64 = 14_000_000;

pub(super) fn check(index: &CausalIndex<'_>, violations: &mut Vec<Violation>) {
    let history = index.history;
    // After a data loss, the later write may legitimately be gone.
    if !history.data_losses.is_empty() {
        return;
    }
    // A write that waited in a paused node gets its timestamp when the node resumes. All nodes have resumed
    // by the end.
    let is_done = |old: &WriteRecord, later: &WriteRecord| {
        old.acked().is_some()
            || history.permanent_fault_since.is_none_or(|since| {
                old.sent + UNCERTAINTY_WINDOW_US < since || since + UNCERTAINTY_WINDOW_US < later.sent
            })
    };
    let reads = history.reads.iter().chain(&history.final_reads);
    for read in reads.filter(|read| history.keys[read.key].kind == BucketKind::Lww) {
        for &id in &read.values {
            let Some(old) = history.write(id) else { continue };
            let is_later = |write: &WriteRecord| {
                write.key == read.key
                    && write.sent > old.sent + UNCERTAINTY_WINDOW_US
                    && is_done(old, write)
                    && must_overlap(read, write, history)
            };
            if let Some((hidden, write)) = (1..).zip(&history.writes).find(|(_, write)| is_later(write)) {
                let after = write.sent - old.sent;
                let description =
                    format!("{} hides {}, which started {after} µs later", name(id), name(hidden));
                violations.push(violation(Invariant::Clocks, read.key, read.sent, description));
            }
        }
    }
}

/// Returns `true` if `read` started after `write` was acknowledged and must reach an owner that has the
/// write.
fn must_overlap(read: &ReadRecord, write: &WriteRecord, history: &History) -> bool {
    let (_, replicas) = history.replicas_between(write.sent, read.responded);
    let overlaps = read.r + write.outcome.primaries() > replicas;
    matches!(write.outcome, WriteOutcome::Acked { at, .. } if at < read.sent && overlaps)
}
