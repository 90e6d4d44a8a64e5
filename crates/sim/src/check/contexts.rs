//! A put with a context replaces what its writer had read, and the replaced values do not come back.
//!
//! So a later read must not show a value that an acknowledged write replaced, directly or through others, if the read must
//! meet a replica with that write. (If a context covered too much, values would be lost, and other checkers would find
//! that.)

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
                    "{} was shown to a read that began {} µs after {} had replaced it",
                    name(id),
                    read.sent - overwrite.at,
                    name(overwrite.by)
                );
                violations.push(violation(Invariant::Causality, read.key, read.sent, description));
            }
        }
    }
}
