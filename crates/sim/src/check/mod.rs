//! The checkers, which are pure functions of a history, and do not depend on the system's own clocks.
//!
//! Each has its own file. They share `CausalIndex`, which knows which write replaced which, and what data was destroyed when. A
//! lost write is excused only if the numbers of acknowledged and destroyed copies explain it, and never by a list of
//! exceptions.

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

/// Returns all broken promises of a run, and how stale its reads were.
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
