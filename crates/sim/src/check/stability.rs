//! A write with unknown outcome may appear or not, but does not disappear again.
//!
//! No read shows a value that a crash could take back. So in an `fsync` bucket, a shown value is there at the end, or was
//! replaced by a write whose writer had read it, unless a disk was destroyed that may have had the only copy. (Reads in
//! between may miss the replica that has it.) Once everything is healed, all reads that ask every replica show the same.

use std::collections::BTreeSet;

use super::causal_index::Story;
use super::violation::{Promise, Violation, name, violation};
use crate::history::{Kind, ReadRecord};

pub(super) fn check(story: &Story<'_>, found: &mut Vec<Violation>) {
    for key in 0..story.history.keys.len() {
        let mut reads = story.history.last.iter().filter(|read| read.key == key);
        let Some(first) = reads.next() else { continue };
        if let Some(other) = reads.find(|read| read.values != first.values) {
            let what = format!(
                "the key showed {:?} and then {:?}, with no write between",
                first.values, other.values
            );
            found.push(violation(Promise::Stability, key, first.answered, what));
        }
        if story.kind(key) == Kind::Fsync {
            check_shown(story, first, found);
        }
    }
}

fn check_shown(story: &Story<'_>, last: &ReadRecord, found: &mut Vec<Violation>) {
    let mut seen = BTreeSet::new();
    for read in story.history.reads.iter().filter(|read| read.key == last.key) {
        for &id in read.values.iter().filter(|id| story.known(**id).is_some()) {
            let is_new = seen.insert(id);
            if is_new && !story.is_accounted(&last.values, id, last.answered) && !story.lost_a_disk(id) {
                let what = format!("{} was shown, and is gone", name(id));
                found.push(violation(Promise::Stability, last.key, read.answered, what));
            }
        }
    }
}
