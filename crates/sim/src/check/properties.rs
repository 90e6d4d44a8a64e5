//! An acknowledged change of a bucket's properties stays, unless a concurrent or later change of the same bucket replaces
//! it.
//!
//! Each change sets a unique value, so the final value of a bucket identifies the change that won.

use super::causal_index::Story;
use super::causal_index::is_copy;
use super::violation::{Promise, Violation};
use crate::history::ChangeRecord;

/// Whether two processes were one node during both changes. One of them may have made the winning change, while the other
/// acknowledged the later one.
fn is_of_two(story: &Story<'_>, winner: &ChangeRecord, lost: &ChangeRecord) -> bool {
    let mut copies = story.history.damage.iter().filter(|damage| is_copy(damage));
    copies.any(|copy| copy.since <= winner.sent && lost.sent <= copy.at)
}

pub(super) fn check(story: &Story<'_>, found: &mut Vec<Violation>) {
    for &(kind, value) in &story.history.properties {
        let changes = || story.history.changes.iter().filter(move |change| change.kind == kind);
        let winner = changes().find(|change| Some(change.value) == value);
        for lost in changes().filter(|change| matches!(change.ended, Some((_, true)))) {
            // A change that was answered before the acknowledged one began cannot replace it.
            let is_overtaken = winner.is_some_and(|winner| {
                winner == lost
                    || winner.ended.is_none_or(|(ended, _)| ended > lost.sent)
                    || is_of_two(story, winner, lost)
            });
            if !is_overtaken {
                let what = format!(
                    "the change of {kind:?} buckets to {} was acknowledged, but is lost: they have {value:?}",
                    lost.value
                );
                let at = lost.ended.map_or(0, |(ended, _)| ended);
                found.push(Violation {
                    promise: Promise::Properties,
                    at: None,
                    what: format!("{what} ({at})"),
                });
            }
        }
    }
}
