//! Shrinks a failing run to one with fewer operations, faults, clients and keys that violates the same
//! invariant.
//!
//! Each reduction also changes the random draws, so the result is not necessarily minimal.

use crate::check::Invariant;
use crate::settings::Settings;

/// The maximum number of simulation runs tried while shrinking a failing run's settings.
const MAX_ATTEMPTS: usize = 300;

/// Returns the smallest simulation settings found for which `violates` still reports a violation of
/// `invariant`.
pub fn shrink(
    settings: Settings,
    invariant: Invariant,
    violates: impl Fn(Settings) -> Option<Invariant>,
) -> Settings {
    if invariant == Invariant::Availability {
        // This skips the other phases. No other reduction affects the availability phase.
        return Settings { operations: 0, ..settings };
    }
    let mut search = Search {
        best: settings,
        left: MAX_ATTEMPTS,
        violates: |settings| violates(settings) == Some(invariant),
    };
    loop {
        let before = search.best;
        search.fewer_operations();
        search.fewer_faults();
        if search.best.has_mixed_versions {
            search.try_with(Settings { has_mixed_versions: false, ..search.best });
        }
        search.fewer_of(|settings| &mut settings.clients);
        search.fewer_of(|settings| &mut settings.keys);
        if search.best == before || search.left == 0 {
            return search.best;
        }
    }
}

struct Search<F> {
    best: Settings,
    left: usize,
    violates: F,
}

impl<F: Fn(Settings) -> bool> Search<F> {
    fn try_with(&mut self, settings: Settings) -> bool {
        if self.left == 0 {
            return false;
        }
        self.left -= 1;
        let violates = (self.violates)(settings);
        if violates {
            self.best = settings;
        }
        violates
    }

    fn fewer_operations(&mut self) {
        let mut step = self.best.operations / 2;
        while step > 0 {
            let fewer = Settings { operations: self.best.operations - step, ..self.best };
            if fewer.operations == 0 || !self.try_with(fewer) {
                step /= 2;
            }
        }
    }

    fn fewer_faults(&mut self) {
        for fault in self.best.faults.iter() {
            self.try_with(Settings { faults: self.best.faults.without(fault), ..self.best });
        }
    }

    fn fewer_of(&mut self, number: impl Fn(&mut Settings) -> &mut usize) {
        for wanted in [1, 2, 3, 4, 6, 8] {
            let mut fewer = self.best;
            let now = number(&mut fewer);
            if wanted >= *now {
                return;
            }
            *now = wanted;
            if self.try_with(fewer) {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fault::Fault;

    #[test]
    fn shrink_removes_irrelevant_settings() {
        let settings = Settings { faults: crate::FaultSet::all(), ..Settings::from_seed(1, 5_000) };
        let violates = |settings: Settings| {
            let needed = settings.operations >= 37 && settings.faults.has(Fault::Crash);
            needed.then_some(Invariant::Durability)
        };
        let short = shrink(settings, Invariant::Durability, violates);
        let faults = [Fault::Crash].into_iter().collect();
        assert_eq!((short.operations, short.faults, short.clients, short.keys), (37, faults, 1, 1));
    }
}
