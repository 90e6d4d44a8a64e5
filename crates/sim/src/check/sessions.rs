//! A read in a session shows everything that the session had read and written, or what replaced it. Versions that may have
//! been lost with a disk or a power failure are excused.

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
                let description = format!("a read whose session knows {} showed {:?}", name(id), read.values);
                violations.push(violation(Invariant::Sessions, read.key, read.sent, description));
            }
        }
    }
}
