//! If the replicas of a read and of a write's acknowledgements must overlap (r + w > N), the read shows every write that was
//! acknowledged before it began, or what replaced it.
//!
//! The promise is for `fsync` buckets. It also holds for the others, except for copies that a power failure may have
//! destroyed. Reads that need not overlap are measured, but not judged.
//!
//! While owners change, the same is checked for all possible reads (`cluster/views.rs`).

use super::staleness::Staleness;
use super::causal_index::Story;
use super::violation::{Promise, Violation, name, violation};
use crate::history::{Fate, Kind, ReadRecord, WriteId};

pub(super) fn check(story: &Story<'_>, found: &mut Vec<Violation>) -> Staleness {
    let mut staleness = Staleness::default();
    for key in 0..story.history.keys.len() {
        if story.kind(key) == Kind::Lww {
            continue;
        }
        let newest = acked_before(story, key, &story.history.reads);
        newest.for_each(|(read, newest)| judge(story, read, &newest, found, &mut staleness));
        let newest = acked_before(story, key, &story.history.views);
        newest.for_each(|(view, newest)| judge_view(story, view, &newest, found));
    }
    staleness
}

/// An acknowledged write: the time, the write, and the number of owners that acknowledged it.
type Acked = (u64, WriteId, u8);

/// The reads of a key in order of time. Each comes with the writes that were acknowledged before it, without those that
/// others of them replaced.
fn acked_before<'a>(
    story: &'a Story<'_>,
    key: usize,
    reads: &'a [ReadRecord],
) -> impl Iterator<Item = (&'a ReadRecord, Vec<Acked>)> {
    let writes = (1..).zip(&story.history.writes).filter(move |(_, write)| write.key == key);
    let mut acked: Vec<Acked> = writes
        .filter_map(|(id, write)| match write.fate {
            fate @ Fate::Acked { at, .. } => Some((at, id, fate.primaries())),
            _ => None,
        })
        .collect();
    acked.sort_unstable();
    let mut reads: Vec<&ReadRecord> = reads.iter().filter(|read| read.key == key).collect();
    reads.sort_by_key(|read| read.sent);
    let mut acked = acked.into_iter().peekable();
    let mut newest: Vec<Acked> = Vec::new();
    reads.into_iter().map(move |read| {
        while let Some(write) = acked.next_if(|(at, ..)| *at < read.sent) {
            let (_, id, copies) = write;
            let replaced = &story.write(id).read;
            newest.retain(|(_, older, weight)| *weight > copies || !replaced.contains(older));
            if !story.write(id).is_delete {
                newest.push(write);
            }
        }
        (read, newest.clone())
    })
}

fn judge_view(story: &Story<'_>, view: &ReadRecord, newest: &[Acked], found: &mut Vec<Violation>) {
    for &(at, id, copies) in newest {
        if story.must_last(id, copies, view) && !story.is_accounted(&view.values, id, view.answered) {
            let what = format!(
                "{} was acknowledged by {copies} owners, and {} µs later {} of them could answer a reader with {:?}",
                name(id),
                view.sent - at,
                view.r,
                view.values
            );
            found.push(violation(Promise::Freshness, view.key, view.sent, what));
        }
    }
}

fn judge(
    story: &Story<'_>,
    read: &ReadRecord,
    newest: &[Acked],
    found: &mut Vec<Violation>,
    staleness: &mut Staleness,
) {
    let mut missed = Vec::new();
    for &(at, id, copies) in newest {
        if story.is_accounted(&read.values, id, read.answered) {
            continue;
        }
        missed.push(read.sent - at);
        if story.must_meet(id, copies, read) {
            let what = format!(
                "a read at r={} that began {} µs after {} was acknowledged by {copies} showed {:?}",
                read.r,
                read.sent - at,
                name(id),
                read.values
            );
            found.push(violation(Promise::Freshness, read.key, read.sent, what));
        }
    }
    staleness.note(&missed);
}
