//! In a last-write-wins bucket, no much older write hides an acknowledged one.
//!
//! Clocks decide which write is last. They may be wrong by some seconds, so either of two close writes may win. But if a
//! node's clock is far ahead, its writes must not win over all later ones until the other clocks have caught up.

use super::causal_index::CausalIndex;
use super::violation::{Invariant, Violation, name, violation};
use crate::history::{BucketKind, History, ReadRecord, WriteOutcome, WriteRecord};

/// The largest error between two trusted timestamps, plus the longest duration of a write, in microseconds.
const UNCERTAINTY_WINDOW_US: u64 = 14_000_000;

pub(super) fn check(index: &CausalIndex<'_>, violations: &mut Vec<Violation>) {
    let history = index.history;
    // If data was destroyed, the later write may be lost without a bug.
    if !history.data_losses.is_empty() {
        return;
    }
    // A write that waited in a paused node was stamped when the node woke. At the end all nodes have woken.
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
                    format!("{} hides {}, which began {after} µs after it", name(id), name(hidden));
                violations.push(violation(Invariant::Clocks, read.key, read.sent, description));
            }
        }
    }
}

/// Whether a read began after a write was acknowledged, and must meet an owner that has it.
fn must_overlap(read: &ReadRecord, write: &WriteRecord, history: &History) -> bool {
    let (_, replicas) = history.replicas_between(write.sent, read.responded);
    let overlaps = read.r + write.outcome.primaries() > replicas;
    matches!(write.outcome, WriteOutcome::Acked { at, .. } if at < read.sent && overlaps)
}
