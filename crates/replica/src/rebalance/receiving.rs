//! Estimates the rate and the remaining time of this node's recovery and inbound partition transfers.
//!
//! The node compares the size of its data with its *complete size*, which follows from the totals in heartbeats if
//! partitions are equally large. The rate is the speed at which it catches up, so neither the writes of clients nor rows
//! that arrive twice count. Nothing is counted from the start of a transfer, so the estimate also holds after a restart.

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
    complete_bytes: Option<u64>,
}

/// Measures how much faster a node's data grows than its complete size.
#[derive(Debug, Default)]
pub(crate) struct GrowthMeter {
    samples: VecDeque<Sample>,
}

impl GrowthMeter {
    fn record(&mut self, sample: Sample) {
        if self.samples.len() > WINDOW_INTERVALS {
            self.samples.pop_front();
        }
        self.samples.push_back(sample);
    }

    fn bytes_per_second(&self) -> u64 {
        // Dropping a former partition does not undo the progress of other intervals.
        let intervals = self.samples.iter().zip(self.samples.iter().skip(1));
        let (bytes, micros) = intervals.fold((0, 0), |(bytes, micros): (u64, u64), (start, end)| {
            (bytes + end.bytes.saturating_sub(start.bytes), micros + end.at.since(start.at))
        });
        let mut sizes = self.samples.iter().filter_map(|sample| sample.complete_bytes);
        let written =
            sizes.next().zip(sizes.next_back()).map_or(0, |(first, last)| last.saturating_sub(first));
        bytes.saturating_sub(written).saturating_mul(1_000_000).checked_div(micros).unwrap_or(0)
    }
}

impl GlobalStep<'_> {
    /// Samples the size of this node's data. Must be called about once per second.
    pub(crate) fn record_growth(&mut self) {
        let totals = self.totals();
        let is_receiving = totals.recovering > 0 || self.cluster.map.layout().transferring().next().is_some();
        let complete_bytes = is_receiving.then(|| self.complete_bytes()).flatten();
        self.transfers.growth.record(Sample {
            at: self.shard.cx.now.monotonic,
            bytes: totals.bytes,
            complete_bytes,
        });
    }

    /// Returns this node's progress, or `None` if it has nothing to receive. `complete` lists the inbound
    /// partitions that have arrived.
    pub(crate) fn receiving(&self, complete: &[PartitionId]) -> Option<Receiving> {
        let layout = self.cluster.map.layout();
        let local_id = self.shard.cx.local_id();
        let totals = self.totals();
        let complete: BTreeSet<_> = complete.iter().copied().collect();
        let is_missing = |partition: &PartitionId| {
            layout.is_any_owner(*partition, local_id)
                && !layout.read_owners(*partition).any(|owner| owner == local_id)
                && !complete.contains(partition)
        };
        let has_inbound = layout.transferring().any(|(partition, _)| is_missing(&partition));
        if !has_inbound && totals.recovering == 0 {
            return None;
        }
        let remaining_bytes = self.complete_bytes().map(|bytes| bytes.saturating_sub(totals.bytes));
        // Overwrites still bring rows to a node with paused transfers.
        let is_paused = self.cluster.peers.transfer_pause.1 && has_inbound;
        let bytes_per_second = self.transfers.growth.bytes_per_second();
        let remaining_secs = remaining_bytes
            .filter(|bytes| *bytes > 0 && bytes_per_second > 0 && !is_paused)
            .map(|bytes| bytes.div_ceil(bytes_per_second));
        Some(Receiving { bytes_per_second, remaining_bytes, remaining_secs })
    }

    /// Estimates the size of this node's partitions from the nodes whose replicas are complete.
    fn complete_bytes(&self) -> Option<u64> {
        let layout = self.cluster.map.layout();
        let local_id = self.shard.cx.local_id();
        let owned = layout.partitions().filter(|id| layout.is_any_owner(*id, local_id)).count() as u64;
        let mut counts: BTreeMap<NodeId, u64> = BTreeMap::new();
        for owner in layout.partitions().flat_map(|partition| layout.read_owners(partition)) {
            *counts.entry(owner).or_default() += 1;
        }
        counts.remove(&local_id);
        let sizes = counts.into_iter().filter_map(|(node, count)| {
            let heartbeat = self.cluster.peers.recent_heartbeat(node, self.shard.cx.now.monotonic)?;
            heartbeat.is_quorum_eligible.then_some((heartbeat.bytes / count).saturating_mul(owned))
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
            meter.record(Sample { at: Instant(second * 1_000_000), bytes, complete_bytes: None });
            meter.bytes_per_second()
        };
        assert_eq!(record(1, 9_000), 0, "the data from before a restart is not progress");
        assert_eq!(record(2, 9_100), 100);
        assert_eq!(record(3, 500), 50, "a partition was dropped");
        let stalled: Vec<_> = (4..13).map(|second| record(second, 500)).collect();
        assert_eq!(stalled[7..], [10, 0]);
    }

    #[test]
    fn rate_excludes_writes_of_clients() {
        let mut meter = GrowthMeter::default();
        for second in 0..20 {
            let at = Instant(second * 1_000_000);
            let complete_bytes = Some(9_000 + 400 * second);
            meter.record(Sample { at, bytes: 500 * second, complete_bytes });
        }
        assert_eq!(meter.bytes_per_second(), 100);
    }
}
