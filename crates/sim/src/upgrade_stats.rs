//! Counters of what the runs with mixed versions exercised.

use std::fmt;

/// Counters of the events of rolling upgrades.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct UpgradeStats {
    /// The number of runs with mixed versions.
    pub runs: u64,
    /// The number of runs in which the cluster version was raised while clients worked and faults were injected.
    pub raised_under_load: u64,
    /// The number of times that the old release replaced the new one on a node.
    pub downgrades: u64,
    /// The number of plan commands that were refused because a node was not known to support the version.
    pub plans_refused: u64,
    /// The number of times that the old release refused to start.
    pub starts_refused: u64,
    /// The number of running nodes that stopped because they were too old.
    pub stopped_too_old: u64,
    /// The number of requests that were refused because they used a feature of the new version.
    pub features_refused: u64,
    /// The number of successful requests that used a feature of the new version.
    pub features_used: u64,
}

impl UpgradeStats {
    /// Adds the counts of another run.
    pub const fn add(&mut self, other: &Self) {
        self.runs += other.runs;
        self.raised_under_load += other.raised_under_load;
        self.downgrades += other.downgrades;
        self.plans_refused += other.plans_refused;
        self.starts_refused += other.starts_refused;
        self.stopped_too_old += other.stopped_too_old;
        self.features_refused += other.features_refused;
        self.features_used += other.features_used;
    }
}

impl fmt::Display for UpgradeStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { runs, raised_under_load, downgrades, plans_refused, .. } = self;
        let Self { starts_refused, stopped_too_old, features_refused, features_used, .. } = self;
        write!(
            f,
            "{runs} runs with mixed versions, {raised_under_load} raised under load; {downgrades} downgrades, \
             {plans_refused} plans refused, {starts_refused} starts refused, {stopped_too_old} nodes stopped as \
             too old; new features refused {features_refused} times and used {features_used} times"
        )
    }
}
