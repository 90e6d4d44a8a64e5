//! Checks causality: a put supersedes the values in its context, and superseded values never reappear.
//!
//! A later read must not return a value that an acknowledged write superseded, directly or transitively, if
//! the read must reach a replica that has that write. A context that covers too much loses values, which
//! other checkers detect.

use super::causal_index::CausalIndex;
use super::violation::{Invariant, Violation, name, violation};

pub(super) fn check(index: &CausalIndex<'_>, violations: &mut Vec<Violation>) {
    for read in index.history.reads.iter().chain(&index.history.final_reads) {
        for &id in read.values.iter().filter(|id| index.find_write(**id).is_some()) {
            let by = index.overwrites(id).iter().find(|overwrite| {
                overwrite.at < read.sent && index.must_overlap(overwrite.by, overwrite.acks, read)
            });
            if let Some(overwrite) = by {
                let description = format!(
                    "{} was returned by a read that started {} µs after {} had superseded it",
                    name(id),
                    read.sent - overwrite.at,
                    name(overwrite.by)
                );
                violations.push(violation(Invariant::Causality, read.key, read.sent, description));
            }
        }
    }
}
