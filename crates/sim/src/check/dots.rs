//! Checks that each dot identifies one write and each write has one dot. A write with two dots was applied
//! twice.

use super::causal_index::CausalIndex;
use super::violation::{Invariant, Violation, name, violation};

pub(super) fn check(index: &CausalIndex<'_>, violations: &mut Vec<Violation>) {
    for ((partition, dot), writes) in &index.history.dots {
        if writes.len() > 1 {
            let description =
                format!("dot {dot} of partition {partition} identifies several write IDs: {writes:x?}");
            violations.push(Violation { invariant: Invariant::DotUniqueness, at: None, description });
        }
    }
    for (id, dots) in &index.history.dots_by_write {
        if let Some(write) = index.find_write(*id).filter(|_| dots.len() > 1) {
            let description = format!("{} was stored more than once, as {dots:?}", name(*id));
            violations.push(violation(Invariant::DotUniqueness, write.key, write.sent, description));
        }
    }
}
