//! An acknowledged write survives, or was replaced by a write whose writer had read it.
//!
//! This is judged by the last reads, from all replicas. A write may be gone if as many copies were destroyed as were
//! acknowledged. Last-write-wins buckets are not judged here, since a concurrent write may win.

use super::causal_index::CausalIndex;
use super::violation::{Invariant, Violation, name, violation};
use crate::history::{BucketKind, WriteOutcome};

pub(super) fn check(index: &CausalIndex<'_>, violations: &mut Vec<Violation>) {
    let last = |key: usize| index.history.final_reads.iter().find(|read| read.key == key);
    for (id, write) in (1..).zip(&index.history.writes) {
        let WriteOutcome::Acked { acks, .. } = write.outcome else { continue };
        // Another checker reports keys that cannot be read at the end.
        let Some(last) = last(write.key) else { continue };
        if write.is_delete
            || index.kind(write.key) == BucketKind::Lww
            || index.destroyed(id, u64::MAX) >= acks
        {
            continue;
        }
        if !index.is_visible_or_superseded(&last.values, id, last.responded) {
            let description = format!("{} was acknowledged by {acks} and is gone", name(id));
            violations.push(violation(Invariant::Durability, write.key, write.sent, description));
        }
    }
}
