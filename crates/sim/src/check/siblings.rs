//! Siblings are always concurrent.
//!
//! If two values are shown together, neither writer had read the other's value, directly or through others. This holds for
//! reads at any r, since a replica with the newer value knows what that replaced. In last-write-wins buckets there is at
//! most one value.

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
            // A fallback may have an old hint for one owner and a new one for another. If the owners have forgotten that one
            // replaced the other, it cannot know that.
            continue;
        }
        if index.has_cloned_owner(read) {
            continue;
        }
        let known: Vec<_> =
            read.values.iter().copied().filter(|id| index.find_write(*id).is_some()).collect();
        for &older in &known {
            for &newer in known.iter().filter(|newer| **newer > older) {
                if index.is_ancestor(older, newer) {
                    let description =
                        format!("{} was shown beside {}, whose writer had read it", name(older), name(newer));
                    violations.push(violation(Invariant::Siblings, read.key, read.sent, description));
                }
            }
        }
    }
}
