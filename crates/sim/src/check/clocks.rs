//! In a last-write-wins bucket, no much older write hides an acknowledged one.
//!
//! Clocks decide which write is last. They may be wrong by some seconds, so either of two close writes may win. But if a
//! node's clock is far ahead, its writes must not win over all later ones until the other clocks have caught up.

use super::causal_index::Story;
use super::violation::{Promise, Violation, name, violation};
use crate::history::{Fate, History, Kind, ReadRecord, WriteRecord};

/// The largest error between two trusted timestamps, plus the longest duration of a write, in microseconds.
const OPEN: u64 = 14_000_000;

pub(super) fn check(story: &Story<'_>, found: &mut Vec<Violation>) {
    let history = story.history;
    // If data was destroyed, the later write may be lost without a bug.
    if !history.damage.is_empty() {
        return;
    }
    // A write that waited in a paused node was stamped when the node woke. At the end all nodes have woken.
    let is_over = |old: &WriteRecord, later: &WriteRecord| {
        old.acked().is_some()
            || history.lasting_since.is_none_or(|since| old.sent + OPEN < since || since + OPEN < later.sent)
    };
    let reads = history.reads.iter().chain(&history.last);
    for read in reads.filter(|read| history.keys[read.key].kind == Kind::Lww) {
        for &id in &read.values {
            let Some(old) = history.write(id) else { continue };
            let is_later = |write: &WriteRecord| {
                write.key == read.key
                    && write.sent > old.sent + OPEN
                    && is_over(old, write)
                    && must_meet(read, write, history)
            };
            if let Some((hidden, write)) = (1..).zip(&history.writes).find(|(_, write)| is_later(write)) {
                let after = write.sent - old.sent;
                let what = format!("{} hides {}, which began {after} µs after it", name(id), name(hidden));
                found.push(violation(Promise::Clocks, read.key, read.sent, what));
            }
        }
    }
}

/// Whether a read began after a write was acknowledged, and must meet an owner that has it.
fn must_meet(read: &ReadRecord, write: &WriteRecord, history: &History) -> bool {
    let (_, replicas) = history.replicas_between(write.sent, read.answered);
    let meets = read.r + write.fate.primaries() > replicas;
    matches!(write.fate, Fate::Acked { at, .. } if at < read.sent && meets)
}
