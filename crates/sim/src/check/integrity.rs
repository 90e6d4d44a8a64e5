//! No read shows a value that nobody wrote to the key, or whose writer was told that it was not stored.

use super::causal_index::Story;
use super::violation::{Promise, Violation, name, violation};
use crate::history::Fate;

pub(super) fn check(story: &Story<'_>, found: &mut Vec<Violation>) {
    for read in story.history.reads.iter().chain(&story.history.last) {
        for &id in &read.values {
            let what = match story.known(id).filter(|write| write.key == read.key) {
                None => "was shown, but nobody wrote it to this key",
                Some(write) if write.is_delete => "was shown as a value, but is a delete",
                Some(write) if write.sent > read.answered => "was shown before it was sent",
                Some(write) if write.fate == Fate::Refused => {
                    "was shown, but its writer was told that it was not stored"
                }
                Some(_) => continue,
            };
            found.push(violation(Promise::Integrity, read.key, read.sent, format!("{} {what}", name(id))));
        }
    }
}
