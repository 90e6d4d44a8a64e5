//! A put with a context replaces what its writer had read, and the replaced values do not come back.
//!
//! So a later read must not show a value that an acknowledged write replaced, directly or through others, if the read must
//! meet a replica with that write. (If a context covered too much, values would be lost, and other checkers would find
//! that.)

use super::causal_index::Story;
use super::violation::{Promise, Violation, name, violation};

pub(super) fn check(story: &Story<'_>, found: &mut Vec<Violation>) {
    for read in story.history.reads.iter().chain(&story.history.last) {
        for &id in read.values.iter().filter(|id| story.known(**id).is_some()) {
            let by = story
                .burials(id)
                .iter()
                .find(|burial| burial.at < read.sent && story.must_meet(burial.by, burial.copies, read));
            if let Some(burial) = by {
                let what = format!(
                    "{} was shown to a read that began {} µs after {} had replaced it",
                    name(id),
                    read.sent - burial.at,
                    name(burial.by)
                );
                found.push(violation(Promise::Causality, read.key, read.sent, what));
            }
        }
    }
}
