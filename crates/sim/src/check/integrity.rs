//! Checks that no read returns a value that was never written to the key or whose write was rejected.

use super::causal_index::CausalIndex;
use super::violation::{Invariant, Violation, name, violation};
use crate::history::WriteOutcome;

pub(super) fn check(index: &CausalIndex<'_>, violations: &mut Vec<Violation>) {
    for read in index.history.reads.iter().chain(&index.history.final_reads) {
        for &id in &read.values {
            let description = match index.find_write(id).filter(|write| write.key == read.key) {
                None => "was returned but was never written to this key",
                Some(write) if write.is_delete => "was returned as a value but is a delete",
                Some(write) if write.sent > read.responded => "was returned before it was sent",
                Some(write) if write.outcome == WriteOutcome::Rejected => {
                    "was returned although it was rejected"
                }
                Some(_) => continue,
            };
            violations.push(violation(
                Invariant::Integrity,
                read.key,
                read.sent,
                format!("{} {description}", name(id)),
            ));
        }
    }
}
