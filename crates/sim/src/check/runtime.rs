//! Reports the broken promises that the simulator itself noticed, and that no client can see.

use super::causal_index::Story;
use super::violation::{Promise, Violation};
use crate::history::Broken;

pub(super) fn check(story: &Story<'_>, found: &mut Vec<Violation>) {
    for broken in &story.history.broken {
        let (promise, what) = match broken {
            Broken::Unequal(what) => (Promise::Convergence, what),
            Broken::Unbounded(what) => (Promise::Bounds, what),
            Broken::NoProgress(what) => (Promise::Progress, what),
            Broken::Misbehaved(what) => (Promise::Conduct, what),
        };
        found.push(Violation { promise, at: None, what: what.clone() });
    }
}
