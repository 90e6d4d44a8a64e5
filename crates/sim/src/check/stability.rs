//! A write with unknown outcome may appear or not, but does not disappear again.
//!
//! No read shows a value that a crash could take back. So in an `fsync` bucket, a shown value is there at the end, or was
//! replaced by a write whose writer had read it, unless a disk was destroyed that may have had the only copy. (Reads in
//! between may miss the replica that has it.) Once everything is healed, all reads that ask every replica show the same.

use std::collections::BTreeSet;

use super::causal_index::CausalIndex;
use super::violation::{Invariant, Violation, name, violation};
use crate::history::{BucketKind, ReadRecord};

pub(super) fn check(index: &CausalIndex<'_>, violations: &mut Vec<Violation>) {
    for key in 0..index.history.keys.len() {
        let mut reads = index.history.final_reads.iter().filter(|read| read.key == key);
        let Some(first) = reads.next() else { continue };
        if let Some(other) = reads.find(|read| read.values != first.values) {
            let description = format!(
                "the key showed {:?} and then {:?}, with no write between",
                first.values, other.values
            );
            violations.push(violation(Invariant::Stability, key, first.responded, description));
        }
        if index.kind(key) == BucketKind::Fsync {
            check_returned_values(index, first, violations);
        }
    }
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
                let description = format!("{} was shown, and is gone", name(id));
                violations.push(violation(Invariant::Stability, last.key, read.responded, description));
            }
        }
    }
}
