//! Read staleness statistics, which are reported but never fail a run.

use std::fmt;

/// Statistics on reads that missed acknowledged writes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Staleness {
    reads: u64,
    stale: u64,
    max_versions: usize,
    oldest_micros: u64,
}

impl Staleness {
    /// Records one read, and the acknowledged writes that it missed, in the staleness statistics. `missed`
    /// holds the age of each acknowledged write that the read missed, in microseconds.
    pub(super) fn record(&mut self, missed: &[u64]) {
        self.reads += 1;
        self.stale += u64::from(!missed.is_empty());
        self.max_versions = self.max_versions.max(missed.len());
        self.oldest_micros = self.oldest_micros.max(missed.iter().copied().max().unwrap_or(0));
    }

    /// Adds the stale read counts of another simulation run to these statistics.
    pub fn add(&mut self, other: &Self) {
        self.reads += other.reads;
        self.stale += other.stale;
        self.max_versions = self.max_versions.max(other.max_versions);
        self.oldest_micros = self.oldest_micros.max(other.oldest_micros);
    }
}

impl fmt::Display for Staleness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { reads, stale, max_versions, oldest_micros } = self;
        write!(
            f,
            "{stale} of {reads} reads missed an acknowledged write (at most {max_versions} per read, \
             up to {} ms old)",
            oldest_micros / 1_000
        )
    }
}
