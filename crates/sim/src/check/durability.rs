//! An acknowledged write survives, or was replaced by a write whose writer had read it.
//!
//! This is judged by the last reads, from all replicas. A write may be gone if as many copies were destroyed as were
//! acknowledged. Last-write-wins buckets are not judged here, since a concurrent write may win.

use super::causal_index::Story;
use super::violation::{Promise, Violation, name, violation};
use crate::history::{Fate, Kind};

pub(super) fn check(story: &Story<'_>, found: &mut Vec<Violation>) {
    let last = |key: usize| story.history.last.iter().find(|read| read.key == key);
    for (id, write) in (1..).zip(&story.history.writes) {
        let Fate::Acked { copies, .. } = write.fate else { continue };
        // Another checker reports keys that cannot be read at the end.
        let Some(last) = last(write.key) else { continue };
        if write.is_delete || story.kind(write.key) == Kind::Lww || story.destroyed(id, u64::MAX) >= copies {
            continue;
        }
        if !story.is_accounted(&last.values, id, last.answered) {
            let what = format!("{} was acknowledged by {copies} and is gone", name(id));
            found.push(violation(Promise::Durability, write.key, write.sent, what));
        }
    }
}
