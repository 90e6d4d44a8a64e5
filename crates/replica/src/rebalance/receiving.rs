//! Estimates the rate and the remaining time of this node's recovery and inbound partition transfers.
//!
//! The rate is the growth of the stored data, so rows that arrive twice do not count. Partitions are assumed to
//! be equally large, and their size follows from the totals in heartbeats. Nothing is counted from the start of
//! a transfer, so the estimate also holds after a restart.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use gramme_ring::{NodeId, PartitionId};
use gramme_step::Instant;
use gramme_wire::peer::Receiving;

use crate::global::GlobalStep;

/// The number of intervals, of about a second each, over which the rate is averaged.
const WINDOW_INTERVALS: usize = 10;

#[derive(Clone, Copy, Debug)]
struct Sample {
    at: Instant,
    bytes: u64,
}

/// Measures how fast a node's data grows.
#[derive(Debug, Default)]
pub(crate) struct GrowthMeter {
    samples: VecDeque<Sample>,
}

impl GrowthMeter {
    pub(crate) fn record(&mut self, at: Instant, bytes: u64) {
        if self.samples.len() > WINDOW_INTERVALS {
            self.samples.pop_front();
        }
        self.samples.push_back(Sample { at, bytes });
    }

    fn bytes_per_second(&self) -> u64 {
        // Dropping a former partition does not undo the progress of other intervals.
        let intervals = self.samples.iter().zip(self.samples.iter().skip(1));
        let (bytes, micros) = intervals.fold((0, 0), |(bytes, micros): (u64, u64), (start, end)| {
            (bytes + end.bytes.saturating_sub(start.bytes), micros + end.at.since(start.at))
        });
        bytes.saturating_mul(1_000_000).checked_div(micros).unwrap_or(0)
    }
}

impl GlobalStep<'_> {
    /// Returns this node's progress, or `None` if it has nothing to receive. `complete` lists the inbound
    /// partitions that have arrived.
    pub(crate) fn receiving(&self, complete: &[PartitionId]) -> Option<Receiving> {
        let (layout, local_id, totals) = (self.cluster.map.layout(), self.shard.cx.local_id(), self.totals());
        let complete: BTreeSet<_> = complete.iter().copied().collect();
        let is_missing = |partition: &PartitionId| {
            layout.is_any_owner(*partition, local_id)
                && !layout.read_owners(*partition).any(|owner| owner == local_id)
                && !complete.contains(partition)
        };
        let inbound = layout.transferring().map(|(partition, _)| partition).filter(is_missing).count() as u64;
        let missing = inbound + totals.recovering;
        if missing == 0 {
            return None;
        }
        let owned = layout.partitions().filter(|id| layout.is_any_owner(*id, local_id)).count() as u64;
        let remaining_bytes = self.partition_bytes().map(|size| {
            size.saturating_mul(owned).saturating_sub(totals.bytes).min(size.saturating_mul(missing))
        });
        // The data of a node with paused transfers still grows with the writes of clients.
        let is_paused = self.cluster.peers.transfer_pause.1 && inbound > 0;
        let bytes_per_second = self.transfers.growth.bytes_per_second();
        let remaining_secs = remaining_bytes
            .filter(|bytes| *bytes > 0 && bytes_per_second > 0 && !is_paused)
            .map(|bytes| bytes.div_ceil(bytes_per_second));
        Some(Receiving { bytes_per_second, remaining_bytes, remaining_secs })
    }

    /// Estimates the size of one partition from the nodes whose replicas are complete.
    fn partition_bytes(&self) -> Option<u64> {
        let layout = self.cluster.map.layout();
        let mut counts: BTreeMap<NodeId, u64> = BTreeMap::new();
        for owner in layout.partitions().flat_map(|partition| layout.read_owners(partition)) {
            *counts.entry(owner).or_default() += 1;
        }
        counts.remove(&self.shard.cx.local_id());
        let sizes = counts.into_iter().filter_map(|(node, count)| {
            let heartbeat = self.cluster.peers.recent_heartbeat(node, self.shard.cx.now.monotonic)?;
            heartbeat.is_quorum_eligible.then_some(heartbeat.bytes / count)
        });
        // A node's total also includes its inbound and former partitions, so the lowest value is the best.
        sizes.min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_covers_recent_growth_only() {
        let mut meter = GrowthMeter::default();
        let mut record = |second: u64, bytes| {
            meter.record(Instant(second * 1_000_000), bytes);
            meter.bytes_per_second()
        };
        assert_eq!(record(1, 9_000), 0, "the data from before a restart is not progress");
        assert_eq!(record(2, 9_100), 100);
        assert_eq!(record(3, 500), 50, "a partition was dropped");
        let stalled: Vec<_> = (4..13).map(|second| record(second, 500)).collect();
        assert_eq!(stalled[7..], [10, 0]);
    }
}
