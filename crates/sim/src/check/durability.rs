//! Checks durability: an acknowledged write survives unless a write whose client had read it superseded it.
//!
//! The check uses the final reads, which query all replicas. A write may be lost if as many replicas were
//! destroyed as acknowledged it. Last-write-wins buckets are not checked here, because a concurrent write may
//! win.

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
            let description = format!("{} was acknowledged by {acks} replicas and is lost", name(id));
            violations.push(violation(Invariant::Durability, write.key, write.sent, description));
        }
    }
}
