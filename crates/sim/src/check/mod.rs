//! The checkers, which are pure functions of a history, and do not depend on the system's own clocks.
//!
//! Each has its own file. They share `Story`, which knows which write replaced which, and what data was destroyed when. A
//! lost write is excused only if the numbers of acknowledged and destroyed copies explain it, and never by a list of
//! exceptions.

mod clocks;
mod contexts;
mod dots;
mod expired;
mod stability;
mod freshness;
mod integrity;
mod durability;
mod properties;
mod runtime;
mod sessions;
mod siblings;
mod staleness;
mod causal_index;
mod violation;

use crate::history::History;

pub use staleness::Staleness;
use causal_index::Story;
pub use violation::{Promise, Violation};

/// Returns all broken promises of a run, and how stale its reads were.
#[must_use]
pub fn check(history: &History) -> (Vec<Violation>, Staleness) {
    let story = Story::new(history);
    let mut found = Vec::new();
    durability::check(&story, &mut found);
    let staleness = freshness::check(&story, &mut found);
    contexts::check(&story, &mut found);
    integrity::check(&story, &mut found);
    siblings::check(&story, &mut found);
    dots::check(&story, &mut found);
    stability::check(&story, &mut found);
    properties::check(&story, &mut found);
    clocks::check(&story, &mut found);
    sessions::check(&story, &mut found);
    expired::check(&story, &mut found);
    runtime::check(&story, &mut found);
    (found, staleness)
}

#[cfg(test)]
mod tests;
