//! Reports the invariant violations that the simulator detected during the run and that clients cannot
//! observe.

use super::causal_index::CausalIndex;
use super::violation::{Invariant, Violation};
use crate::history::RuntimeViolation;

pub(super) fn check(index: &CausalIndex<'_>, violations: &mut Vec<Violation>) {
    for violation in &index.history.violations {
        let (invariant, description) = match violation {
            RuntimeViolation::Diverged(description) => (Invariant::Convergence, description),
            RuntimeViolation::Unbounded(description) => (Invariant::Bounds, description),
            RuntimeViolation::NoProgress(description) => (Invariant::Liveness, description),
            RuntimeViolation::Protocol(description) => (Invariant::Protocol, description),
            RuntimeViolation::NotLinearizable(description) => (Invariant::Linearizability, description),
            RuntimeViolation::Unavailable(description) => (Invariant::Availability, description),
        };
        violations.push(Violation { invariant, at: None, description: description.clone() });
    }
}
