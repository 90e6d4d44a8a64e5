//! Checks that siblings are always concurrent.
//!
//! If a read returns two values, neither writer had read the other value, directly or transitively. This
//! holds for any r, because a replica with the newer value also has the context that covers the older one.
//! Last-write-wins buckets return at most one value.

use super::causal_index::CausalIndex;
use super::violation::{Invariant, Violation, name, violation};
use crate::history::BucketKind;

pub(super) fn check(index: &CausalIndex<'_>, violations: &mut Vec<Violation>) {
    for read in index.history.reads.iter().chain(&index.history.final_reads) {
        if index.kind(read.key) == BucketKind::Lww && read.values.len() > 1 {
            let description = format!("{} values in a last-write-wins bucket", read.values.len());
            violations.push(violation(Invariant::Siblings, read.key, read.sent, description));
        }
        if read.by_fallbacks {
            // A fallback may have an old hint for one owner and a new hint for another. If the owners have
            // pruned the context that links the two, the fallback cannot order them.
            continue;
        }
        if index.has_cloned_owner(read) || index.may_be_from_rolled_back_owner(read) {
            continue;
        }
        let known: Vec<_> =
            read.values.iter().copied().filter(|id| index.find_write(*id).is_some()).collect();
        for &older in &known {
            for &newer in known.iter().filter(|newer| **newer > older) {
                if index.is_ancestor(older, newer) {
                    let description = format!(
                        "{} was returned as a sibling of {}, whose writer had read it",
                        name(older),
                        name(newer)
                    );
                    violations.push(violation(Invariant::Siblings, read.key, read.sent, description));
                }
            }
        }
    }
}
