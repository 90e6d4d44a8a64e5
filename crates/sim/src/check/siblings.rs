//! Siblings are always concurrent.
//!
//! If two values are shown together, neither writer had read the other's value, directly or through others. This holds for
//! reads at any r, since a replica with the newer value knows what that replaced. In last-write-wins buckets there is at
//! most one value.

use super::causal_index::Story;
use super::violation::{Promise, Violation, name, violation};
use crate::history::Kind;

pub(super) fn check(story: &Story<'_>, found: &mut Vec<Violation>) {
    for read in story.history.reads.iter().chain(&story.history.last) {
        if story.kind(read.key) == Kind::Lww && read.values.len() > 1 {
            let what = format!("{} values in a last-write-wins bucket", read.values.len());
            found.push(violation(Promise::Siblings, read.key, read.sent, what));
        }
        if read.by_fallbacks {
            // A fallback may have an old hint for one owner and a new one for another. If the owners have forgotten that one
            // replaced the other, it cannot know that.
            continue;
        }
        if story.is_of_two_processes(read) {
            continue;
        }
        let known: Vec<_> = read.values.iter().copied().filter(|id| story.known(*id).is_some()).collect();
        for &older in &known {
            for &newer in known.iter().filter(|newer| **newer > older) {
                if story.is_ancestor(older, newer) {
                    let what =
                        format!("{} was shown beside {}, whose writer had read it", name(older), name(newer));
                    found.push(violation(Promise::Siblings, read.key, read.sent, what));
                }
            }
        }
    }
}
