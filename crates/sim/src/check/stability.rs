//! Checks stability: a write with an unknown outcome may or may not appear, but never disappears once a read
//! has returned it.
//!
//! No read returns a value that a crash could undo. In an `fsync` bucket, a returned value must therefore
//! exist at the end of the run or be superseded by a write whose client had read it, unless a destroyed disk
//! may have held the only replica. Reads in between may miss the replica that has the value. After all faults
//! are healed, all reads that query every replica return the same values, except for those that expire in
//! between.

use std::collections::BTreeSet;

use super::causal_index::CausalIndex;
use super::violation::{Invariant, Violation, name, violation};
use crate::history::{BucketKind, ReadRecord};

pub(super) fn check(index: &CausalIndex<'_>, violations: &mut Vec<Violation>) {
    for key in 0..index.history.keys.len() {
        let mut reads = index.history.final_reads.iter().filter(|read| read.key == key);
        let Some(first) = reads.next() else { continue };
        if let Some(other) = reads.find(|read| !is_unchanged(index, first, read)) {
            let description = format!(
                "reads returned {:?} and then {:?}, with no write in between",
                first.values, other.values
            );
            violations.push(violation(Invariant::Stability, key, first.responded, description));
        }
        if index.kind(key) == BucketKind::Fsync {
            check_returned_values(index, first, violations);
        }
    }
}

/// Returns `true` if `later` has the same values as `first`, except for values that may have expired.
fn is_unchanged(index: &CausalIndex<'_>, first: &ReadRecord, later: &ReadRecord) -> bool {
    let has_expired = |id| index.find_write(id).is_some() && index.may_have_expired(id, later.responded);
    later.values.iter().all(|id| first.values.contains(id))
        && first.values.iter().all(|id| later.values.contains(id) || has_expired(*id))
}

fn check_returned_values(index: &CausalIndex<'_>, last: &ReadRecord, violations: &mut Vec<Violation>) {
    let mut seen = BTreeSet::new();
    for read in index.history.reads.iter().filter(|read| read.key == last.key) {
        for &id in read.values.iter().filter(|id| index.find_write(**id).is_some()) {
            let is_new = seen.insert(id);
            if is_new
                && !index.is_visible_or_superseded(&last.values, id, last.responded)
                && !index.may_be_on_lost_disk(id)
            {
                let description = format!("{} was returned by a read and is now lost", name(id));
                violations.push(violation(Invariant::Stability, last.key, read.responded, description));
            }
        }
    }
}
