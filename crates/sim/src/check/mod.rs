//! Invariant checkers, which are pure functions of a history and do not rely on the system's own vector
//! clocks or timestamps.
//!
//! Each checker has its own file. They share a `CausalIndex`, which records which write superseded which, and
//! when data was destroyed. A lost write is tolerated only if the numbers of acknowledged and destroyed
//! replicas explain it, never because of a list of exceptions.

mod causal_index;
mod clocks;
mod contexts;
mod dots;
mod durability;
mod expired;
mod freshness;
mod integrity;
mod properties;
mod runtime;
mod sessions;
mod siblings;
mod stability;
mod staleness;
mod violation;

use crate::history::History;

use causal_index::CausalIndex;
pub use staleness::Staleness;
pub use violation::{Invariant, Violation};

/// Runs all invariant checkers on a simulation run's `history` of operations. Returns the invariant
/// violations and the read staleness statistics.
#[must_use]
pub fn check(history: &History) -> (Vec<Violation>, Staleness) {
    let index = CausalIndex::new(history);
    let mut violations = Vec::new();
    durability::check(&index, &mut violations);
    let staleness = freshness::check(&index, &mut violations);
    contexts::check(&index, &mut violations);
    integrity::check(&index, &mut violations);
    siblings::check(&index, &mut violations);
    dots::check(&index, &mut violations);
    stability::check(&index, &mut violations);
    properties::check(&index, &mut violations);
    clocks::check(&index, &mut violations);
    sessions::check(&index, &mut violations);
    expired::check(&index, &mut violations);
    runtime::check(&index, &mut violations);
    (violations, staleness)
}

#[cfg(test)]
mod tests;
