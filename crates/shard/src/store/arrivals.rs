//! The writes that reach a partition from elsewhere during a full sync (`repair/src/antientropy/full_sync.rs`).
//!
//! The sync must not adopt a seen-set that contains one of these writes. A list of them would grow with the duration of the
//! sync, and a limit on its length would fail every sync of a large, busy partition.
//!
//! The dots are therefore kept as ranges, and an actor's ranges are joined if there are too many. That can only add conflicts,
//! and adds none for new writes, whose counters exceed those in the peer's set.

use gramme_object::Ballot;
use gramme_vclock::{Dot, SeenSet};

/// The number of gaps above which they are filled. It is also the number of dots between two checks.
const MAX_GAPS: usize = 1_024;

#[derive(Clone, Debug, Default)]
pub(super) struct Arrivals {
    /// A superset of the new dots.
    dots: SeenSet,
    unchecked_dots: usize,
    /// The lowest ballot among the stored versions of strict keys.
    lowest_ballot: Option<Ballot>,
}

impl Arrivals {
    /// Records the new dots of a stored object, and its ballot if the key is strict.
    pub(super) fn record(&mut self, dots: &[Dot], ballot: Option<Ballot>) {
        self.lowest_ballot = self.lowest_ballot.into_iter().chain(ballot).min();
        for &dot in dots {
            self.dots.insert(dot);
        }
        self.unchecked_dots += dots.len();
        if self.unchecked_dots >= MAX_GAPS {
            self.unchecked_dots = 0;
            if self.dots.gap_count() > MAX_GAPS {
                self.dots.fill_gaps();
            }
        }
    }

    /// Returns `true` if a dot that is settled in `seen` may have arrived.
    pub(super) fn has_any_of(&self, seen: &SeenSet) -> bool {
        seen.is_any_settled(&self.dots)
    }

    pub(super) fn has_version_below(&self, floor: Ballot) -> bool {
        self.lowest_ballot.is_some_and(|ballot| ballot < floor)
    }
}

#[cfg(test)]
mod tests {
    use gramme_vclock::Actor;

    use super::*;

    #[test]
    fn many_new_writes_need_bounded_memory_and_cause_no_conflict() {
        let dot = |counter| Dot::new(Actor(1), counter);
        let mut arrivals = Arrivals::default();
        for number in 50..70_000 {
            arrivals.record(&[dot(2 * number)], None);
            assert!(arrivals.dots.gap_count() <= 2 * MAX_GAPS);
        }
        let mut seen = SeenSet::new();
        seen.insert_range(Actor(1), 1, 99);
        assert!(!arrivals.has_any_of(&seen));
        for counter in [100, 5_000, 139_998] {
            let mut seen = seen.clone();
            seen.insert(dot(counter));
            assert!(arrivals.has_any_of(&seen), "{counter}");
        }
        seen.retire(Actor(1));
        assert!(arrivals.has_any_of(&seen));
    }
}
