//! Checks freshness: if read and write quorums must overlap (r + w > N), a read returns every previously
//! acknowledged write or a write that superseded it.
//!
//! The invariant applies to `fsync` buckets. It also holds for other buckets, except for replicas that a
//! power failure may have destroyed. Reads that need not overlap are measured but not checked.
//!
//! During transfers, the invariant is also checked for all possible reads (`cluster/views.rs`).

use super::causal_index::CausalIndex;
use super::staleness::Staleness;
use super::violation::{Invariant, Violation, name, violation};
use crate::history::{BucketKind, ReadRecord, WriteId, WriteOutcome};

pub(super) fn check(index: &CausalIndex<'_>, violations: &mut Vec<Violation>) -> Staleness {
    let mut staleness = Staleness::default();
    for key in 0..index.history.keys.len() {
        if index.kind(key) == BucketKind::Lww {
            continue;
        }
        let newest = acked_before(index, key, &index.history.reads);
        for (read, newest) in newest {
            check_read(index, read, &newest, violations, &mut staleness);
        }
        let newest = acked_before(index, key, &index.history.views);
        for (view, newest) in newest {
            check_view(index, view, &newest, violations);
        }
    }
    staleness
}

/// An acknowledged write: the acknowledgement time, the write ID, and the number of owners that acknowledged
/// it.
type AckedWrite = (u64, WriteId, u8);

/// Returns the reads of `key` in time order, each with the writes that were acknowledged before it and not
/// superseded by another such write.
fn acked_before<'a>(
    index: &'a CausalIndex<'_>,
    key: usize,
    reads: &'a [ReadRecord],
) -> impl Iterator<Item = (&'a ReadRecord, Vec<AckedWrite>)> {
    let writes = (1..).zip(&index.history.writes).filter(move |(_, write)| write.key == key);
    let mut acked: Vec<AckedWrite> = writes
        .filter_map(|(id, write)| match write.outcome {
            outcome @ WriteOutcome::Acked { at, .. } => Some((at, id, outcome.primaries())),
            _ => None,
        })
        .collect();
    acked.sort_unstable();
    let mut reads: Vec<&ReadRecord> = reads.iter().filter(|read| read.key == key).collect();
    reads.sort_by_key(|read| read.sent);
    let mut acked = acked.into_iter().peekable();
    let mut newest: Vec<AckedWrite> = Vec::new();
    reads.into_iter().map(move |read| {
        while let Some(write) = acked.next_if(|(at, ..)| *at < read.sent) {
            let (_, id, acks) = write;
            let replaced = &index.write(id).read;
            newest.retain(|(_, older, weight)| *weight > acks || !replaced.contains(older));
            if !index.write(id).is_delete {
                newest.push(write);
            }
        }
        (read, newest.clone())
    })
}

fn check_view(
    index: &CausalIndex<'_>,
    view: &ReadRecord,
    newest: &[AckedWrite],
    violations: &mut Vec<Violation>,
) {
    for &(at, id, acks) in newest {
        if index.must_overlap_any_quorum(id, acks, view)
            && !index.is_visible_or_superseded(&view.values, id, view.responded)
        {
            let description = format!(
                "{} was acknowledged by {acks} owners, but {} µs later a read from {} owners could return {:?}",
                name(id),
                view.sent - at,
                view.r,
                view.values
            );
            violations.push(violation(Invariant::Freshness, view.key, view.sent, description));
        }
    }
}

fn check_read(
    index: &CausalIndex<'_>,
    read: &ReadRecord,
    newest: &[AckedWrite],
    violations: &mut Vec<Violation>,
    staleness: &mut Staleness,
) {
    let mut missed = Vec::new();
    for &(at, id, acks) in newest {
        if index.is_visible_or_superseded(&read.values, id, read.responded) {
            continue;
        }
        missed.push(read.sent - at);
        if index.must_overlap(id, acks, read) {
            let description = format!(
                "a read with r={} that started {} µs after {} was acknowledged by {acks} owners returned {:?}",
                read.r,
                read.sent - at,
                name(id),
                read.values
            );
            violations.push(violation(Invariant::Freshness, read.key, read.sent, description));
        }
    }
    staleness.record(&missed);
}
