//! The kinds of background work that share a node's rate limit.

/// A kind of background work.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Job {
    /// The delivery of hints.
    Handoff,
    /// Exchanges of Merkle trees, missed keys, recovery and partition transfers.
    AntiEntropy,
    Scrub,
    /// Builds, checks and removals of secondary indexes.
    Indexes,
    /// Backups and exports.
    Export,
    /// Reads of all files after a disk error, or to erase deleted values.
    DiskCheck,
    /// The rows that the background work of peers sends or requests, while this node has clients.
    Serving,
}

impl Job {
    /// All jobs, in the order of their discriminants.
    pub const ALL: [Self; 7] = [
        Self::Handoff,
        Self::AntiEntropy,
        Self::Scrub,
        Self::Indexes,
        Self::Export,
        Self::DiskCheck,
        Self::Serving,
    ];

    /// Returns the job's name in the status and in metrics.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Handoff => "handoff",
            Self::AntiEntropy => "anti-entropy",
            Self::Scrub => "scrub",
            Self::Indexes => "indexes",
            Self::Export => "export",
            Self::DiskCheck => "disk-check",
            Self::Serving => "serving",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Stats;

    #[test]
    fn metrics_have_labels_of_jobs() {
        let metrics = Stats::default().metrics();
        let labels: Vec<_> = metrics
            .iter()
            .filter_map(|metric| metric.label.filter(|(name, _)| *name == "background_job"))
            .collect();
        let expected = Job::ALL.map(|job| ("background_job", job.name()));
        assert_eq!(labels, [expected, expected].concat());
    }
}
