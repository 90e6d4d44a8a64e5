//! Checks session guarantees: a read returns every version that its session has read or written, or a version
//! that superseded it.
//!
//! Versions that may have been lost in a disk loss or power failure are exempt.

use super::causal_index::CausalIndex;
use super::violation::{Invariant, Violation, name, violation};
use crate::history::BucketKind;

pub(super) fn check(index: &CausalIndex<'_>, violations: &mut Vec<Violation>) {
    for read in &index.history.reads {
        if index.kind(read.key) == BucketKind::Lww {
            continue;
        }
        for &id in &read.session {
            let is_visible = index.is_visible_or_superseded(&read.values, id, read.responded);
            if !index.write(id).is_delete && !is_visible && !index.may_be_lost(id, read.responded) {
                let description =
                    format!("a read whose session had seen {} returned {:?}", name(id), read.values);
                violations.push(violation(Invariant::Sessions, read.key, read.sent, description));
            }
        }
    }
}
