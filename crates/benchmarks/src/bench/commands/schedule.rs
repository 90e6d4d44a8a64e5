//! Expands loads into cases, and assigns keys to them.
//!
//! A small cache would not guarantee a miss, because it keeps the keys that it already has. The uncached cases therefore run
//! after a restart, and each uses its own keys, once each. To limit the size of the data, only a few loads of a fixture share
//! a restart, and the next ones use the same keys after another restart.

use std::collections::BTreeMap;
use std::fmt;
use std::num::NonZeroUsize;
use std::time::Duration;

use super::NODES;
use super::clients::Placement;
use super::definition::{Action, CacheStates, Load, Scope, Traffic, Undo};
use super::fixture::{Dataset, Fixture, KeyRange, Shape, Size};

/// The number of loads of one fixture that run between two restarts.
const LOADS_PER_RESTART: usize = 4;
/// The maximum number of clients of an uncached case. A slice on large values has no more requests than this, and both sizes
/// need the same concurrency to be comparable.
const UNCACHED_CLIENTS: usize = 8;
const MIN_UNCACHED_REQUESTS: usize = 4;
/// The number of members that a slice may add to or remove from one collection before it is restored.
const CHANGES_PER_COLLECTION: usize = 8;
/// The number of requests in a slice of [`Form::Check`].
const CHECKED_REQUESTS: usize = 2;

/// The selection of cases.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Form {
    Full,
    /// Cached keys and one placement. Only the loads on a part of a value also run at the large size.
    Short,
    /// One case of each load, with a few small keys.
    Check,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Cache {
    Warm,
    Cold,
}

impl fmt::Display for Cache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Warm => "cached",
            Self::Cold => "uncached",
        })
    }
}

/// A load with its keys and clients.
#[derive(Clone, Copy)]
pub(super) struct Case {
    pub(super) load: &'static Load,
    pub(super) keys: KeyRange,
    pub(super) cache: Cache,
    pub(super) placement: Placement,
    pub(super) traffic: Traffic,
    /// The maximum number of requests in a slice.
    pub(super) max_requests: usize,
}

impl Case {
    /// Describes the cache state, the number of clients and their placement.
    pub(super) fn conditions(&self) -> String {
        let nodes = match self.placement {
            Placement::Node(_) => "one node",
            Placement::Spread => "all nodes",
        };
        format!("{}, {} at {nodes}", self.cache, self.traffic.clients)
    }
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({}, {})", self.load.name(), self.keys.dataset, self.conditions())
    }
}

/// Cases whose keys are created together.
#[derive(Default)]
pub(super) struct Stage {
    pub(super) cached: Vec<Case>,
    /// The cases that follow each restart.
    pub(super) uncached: Vec<Vec<Case>>,
}

/// The cases of a run, and the time that each gets.
#[derive(Clone, Copy)]
pub(super) struct Schedule {
    form: Form,
    /// The number of slices of a case, without the one for warm-up.
    pub(super) rounds: usize,
    /// The time after which a slice sends no further request.
    pub(super) slice: Duration,
}

impl Schedule {
    pub(super) fn new(form: Form, rounds: Option<NonZeroUsize>) -> Self {
        let (default_rounds, slice_ms) = match form {
            Form::Full => (3, 50),
            Form::Short | Form::Check => (1, 20),
        };
        Self {
            form,
            rounds: rounds.map_or(default_rounds, NonZeroUsize::get),
            slice: Duration::from_millis(slice_ms),
        }
    }

    /// Returns the stages in the order in which they must run.
    ///
    /// Listings come first, because they can read all keys of the cluster, and flushes delete them.
    pub(super) fn stages(self, loads: &[&'static Load]) -> Vec<Stage> {
        let (listings, others): (Vec<&'static Load>, Vec<&'static Load>) =
            loads.iter().copied().partition(|load| load.fixture == Fixture::Database);
        let mut stages = vec![
            self.stage(&listings, &[Size::Small]),
            self.stage(&listings, &[Size::Large]),
            self.stage(&others, &[Size::Small, Size::Large]),
        ];
        stages.retain(|stage| !stage.cached.is_empty());
        stages
    }

    fn stage(self, loads: &[&'static Load], sizes: &[Size]) -> Stage {
        let mut stage = Stage::default();
        let mut uncached_loads: BTreeMap<Fixture, usize> = BTreeMap::new();
        for &load in loads {
            let mut cases = Vec::new();
            for placement in self.placements(load) {
                let selected = sizes.iter().filter(|size| self.has_size(load, **size));
                cases.extend(selected.map(|size| self.cached_case(load, *size, placement)));
            }
            stage.cached.extend(&cases);
            if self.form != Form::Full || load.cache_states == CacheStates::OnlyCached {
                continue;
            }
            let earlier = uncached_loads.entry(load.fixture).or_default();
            let restart = if load.fixture == Fixture::Database { 0 } else { *earlier / LOADS_PER_RESTART };
            *earlier += 1;
            if restart == stage.uncached.len() {
                stage.uncached.push(Vec::new());
            }
            for case in cases {
                let uncached = self.uncached_case(case, &stage.uncached[restart]);
                stage.uncached[restart].push(uncached);
            }
        }
        stage
    }

    fn has_size(self, load: &Load, size: Size) -> bool {
        let has_large = match self.form {
            Form::Full => true,
            Form::Short => load.scope == Scope::Part,
            Form::Check => false,
        };
        size == Size::Small || has_large && load.fixture.shape().has_size()
    }

    fn placements(self, load: &Load) -> Vec<Placement> {
        // The Rust client chooses the node for each key itself.
        let is_native = matches!(load.traffic.action, Action::Native(..));
        if load.traffic.clients == 1 {
            vec![Placement::Node(0)]
        } else if is_native || self.form != Form::Full {
            vec![Placement::Spread]
        } else {
            vec![Placement::Node(0), Placement::Spread]
        }
    }

    fn cached_case(self, load: &'static Load, size: Size, placement: Placement) -> Case {
        let dataset = Dataset { fixture: load.fixture, size };
        let shape = load.fixture.shape();
        let is_check = self.form == Form::Check;
        let count = match shape {
            Shape::Nothing | Shape::Message => 1,
            Shape::Database => dataset.elements(),
            _ if is_check => CHECKED_REQUESTS * load.keys_per_request(),
            Shape::Number | Shape::ShortString => 1_000,
            Shape::LongString => 128,
            Shape::Collection => 64,
        };
        let max_requests = match (load.undo, shape) {
            (Undo::Refill, Shape::Database) => 1,
            (_, Shape::Database) if is_check => 1,
            _ if is_check => CHECKED_REQUESTS,
            (Undo::Nothing, _) => usize::MAX,
            (Undo::Commands(_), Shape::Collection) => {
                CHANGES_PER_COLLECTION * count / load.keys_per_request()
            }
            (Undo::Commands(_) | Undo::Refill, _) => count / load.keys_per_request(),
        };
        let clients = if is_check { load.traffic.clients.min(NODES) } else { load.traffic.clients };
        Case {
            load,
            keys: KeyRange { dataset, start: 0, count },
            cache: Cache::Warm,
            placement,
            traffic: Traffic { clients, ..load.traffic },
            max_requests,
        }
    }

    /// Returns the uncached counterpart of `cached`, with keys that the `earlier` cases since the restart do not use.
    fn uncached_case(self, cached: Case, earlier: &[Case]) -> Case {
        let Case { load, keys: KeyRange { dataset, .. }, .. } = cached;
        // A listing does not load its keys into the cache.
        if load.fixture == Fixture::Database {
            return Case { cache: Cache::Cold, ..cached };
        }
        let is_bulky = dataset.size == Size::Large && load.fixture.shape().is_bulky();
        let keys_per_slice = if is_bulky { UNCACHED_CLIENTS } else { 64 };
        let max_requests = (keys_per_slice / load.keys_per_request()).max(MIN_UNCACHED_REQUESTS);
        let start =
            earlier.iter().filter(|case| case.keys.dataset == dataset).map(|case| case.keys.count).sum();
        let count = (self.rounds + 1) * max_requests * load.keys_per_request();
        Case {
            keys: KeyRange { dataset, start, count },
            cache: Cache::Cold,
            traffic: Traffic { clients: load.traffic.clients.min(UNCACHED_CLIENTS), ..load.traffic },
            max_requests,
            ..cached
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::super::loads;
    use super::*;

    #[test]
    fn uncached_cases_use_each_key_once_per_restart() {
        let schedule = Schedule::new(Form::Full, None);
        let stages = schedule.stages(&loads::all().collect::<Vec<_>>());
        let restarts = &stages.last().unwrap().uncached;
        assert!(!restarts.is_empty());
        for cases in restarts {
            let mut used = BTreeSet::new();
            for case in cases {
                let KeyRange { dataset, start, count } = case.keys;
                let needed = (schedule.rounds + 1) * case.max_requests * case.load.keys_per_request();
                assert!(needed <= count, "{case}");
                assert!((start..start + count).all(|key| used.insert((dataset, key))), "{case}");
            }
        }
    }
}
