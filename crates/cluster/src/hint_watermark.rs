//! Which members may still keep hints for an owner.

use gramme_base::planted;
use gramme_ring::{NodeId, PartitionId};
use gramme_step::Instant;
use gramme_wire::peer::HandoffWatermark;

use crate::ClusterState;

/// The longest time from a write's stamp to its arrival at a fallback, in milliseconds. Covers the duration of a request and
/// the difference of clocks.
const MAX_WRITE_DELAY_MS: u64 = 30_000;

impl ClusterState {
    /// The time, in milliseconds since 1970, up to which every write to a partition has reached at least one of its owners.
    /// Later ones may be only at fallbacks and former owners.
    pub fn stable_before(&self, local_id: NodeId, partition: PartitionId) -> u64 {
        if planted!(GcLwwEarly) {
            return u64::MAX;
        }
        let until = |reported: Option<&HandoffWatermark>| {
            // Without a hello, hints may be of any age.
            let Some(HandoffWatermark { until_ms, exceptions }) = reported else { return 0 };
            let owners = exceptions.iter().filter(|(target, _)| self.map.may_have_owned(partition, *target));
            owners.map(|(_, until)| *until).fold(*until_ms, u64::min)
        };
        let reported = |node| self.peers.heartbeat(node).map(|heartbeat| &heartbeat.handoff_watermark);
        let theirs = self.map.others(local_id).map(|node| until(reported(node)));
        theirs.fold(until(Some(&self.peers.watermark)), u64::min).saturating_sub(MAX_WRITE_DELAY_MS)
    }

    /// Since when no other member has kept hints for any owner of a partition. `None` if one does, or has not reported since
    /// the last loss.
    pub fn hints_drained_since(&self, local_id: NodeId, partition: PartitionId) -> Option<Instant> {
        let owners: Vec<NodeId> =
            self.map.all_known_nodes().filter(|id| self.map.may_have_owned(partition, *id)).collect();
        let mut reported = self.map.others(local_id).map(|node| self.peers.drained_since(node, &owners));
        reported.try_fold(Instant::default(), |latest, reported| Some(latest.max(reported?)))
    }

    /// Other members that keep hints for one of these owners, or have not reported since the last loss.
    pub fn hint_holders(&self, local_id: NodeId, owners: &[NodeId]) -> Vec<NodeId> {
        self.map.others(local_id).filter(|node| self.peers.drained_since(*node, owners).is_none()).collect()
    }
}
