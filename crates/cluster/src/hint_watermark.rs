//! Which members may still keep hints for an owner.

use gramme_base::planted;
use gramme_ring::{NodeId, PartitionId};
use gramme_step::Instant;
use gramme_wire::peer::Delivered;

use crate::Node;

/// The longest time from a write's stamp to its arrival at a fallback, in milliseconds. Covers the duration of a request and
/// the difference of clocks.
const LATE: u64 = 30_000;

impl Node {
    /// The time, in milliseconds since 1970, up to which every write to a partition has reached at least one of its owners.
    /// Later ones may be only at fallbacks and former owners.
    pub fn settled_by(&self, me: NodeId, partition: PartitionId) -> u64 {
        if planted!(ForgetLastWriter) {
            return u64::MAX;
        }
        let until = |said: Option<&Delivered>| {
            // Without a hello, hints may be of any age.
            let Some(Delivered { until, but }) = said else { return 0 };
            let owners = but.iter().filter(|(target, _)| self.map.may_have_owned(partition, *target));
            owners.map(|(_, until)| *until).fold(*until, u64::min)
        };
        let said = |node| self.peers.hello(node).map(|hello| &hello.delivered);
        let theirs = self.map.others(me).map(|node| until(said(node)));
        theirs.fold(until(Some(&self.peers.delivered)), u64::min).saturating_sub(LATE)
    }

    /// Since when no other member has kept hints for any owner of a partition. `None` if one does, or has not reported since
    /// the last loss.
    pub fn drained_since(&self, me: NodeId, partition: PartitionId) -> Option<Instant> {
        let owners: Vec<NodeId> =
            self.map.known().filter(|id| self.map.may_have_owned(partition, *id)).collect();
        let mut said = self.map.others(me).map(|node| self.peers.drained_since(node, &owners));
        said.try_fold(Instant::default(), |latest, said| Some(latest.max(said?)))
    }

    /// Other members that keep hints for one of these owners, or have not reported since the last loss.
    pub fn not_drained(&self, me: NodeId, owners: &[NodeId]) -> Vec<NodeId> {
        self.map.others(me).filter(|node| self.peers.drained_since(*node, owners).is_none()).collect()
    }
}
