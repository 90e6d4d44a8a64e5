//! Checks that an acknowledged change to a bucket's properties persists, unless a concurrent or later change
//! to the same bucket overwrites it.
//!
//! Each change sets a unique value, so the bucket's final value identifies the change that won.

use super::causal_index::CausalIndex;
use super::causal_index::is_clone;
use super::violation::{Invariant, Violation};
use crate::history::ChangeRecord;

/// Returns `true` if a simulated node ran as two processes, from a copied data directory, while both changes
/// to bucket properties were sent.
///
/// One process may have made the winning change while the second acknowledged the later change.
fn spans_cloned_node(index: &CausalIndex<'_>, winner: &ChangeRecord, lost: &ChangeRecord) -> bool {
    let mut clones = index.history.data_losses.iter().filter(|loss| is_clone(loss));
    clones.any(|clone| clone.since <= winner.sent && lost.sent <= clone.at)
}

pub(super) fn check(index: &CausalIndex<'_>, violations: &mut Vec<Violation>) {
    for &(kind, value) in &index.history.properties {
        let changes = || index.history.changes.iter().filter(move |change| change.kind == kind);
        let winner = changes().find(|change| Some(change.value) == value);
        for lost in changes().filter(|change| matches!(change.result, Some((_, true)))) {
            // A change that completed before the acknowledged change started cannot overwrite it.
            let is_overtaken = winner.is_some_and(|winner| {
                winner == lost
                    || winner.result.is_none_or(|(ended, _)| ended > lost.sent)
                    || spans_cloned_node(index, winner, lost)
            });
            if !is_overtaken {
                let description = format!(
                    "the change of {kind:?} buckets to {} was acknowledged but is lost; the final \
                     value is {value:?}",
                    lost.value
                );
                let at = lost.result.map_or(0, |(ended, _)| ended);
                violations.push(Violation {
                    invariant: Invariant::Properties,
                    at: None,
                    description: format!("{description} ({at})"),
                });
            }
        }
    }
}
