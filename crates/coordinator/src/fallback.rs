//! Fallbacks for owners that cannot be reached (sections 4.5 and 4.6 of the paper).
//!
//! A request goes to the first N *healthy* nodes of the preference list. A silent owner is asked all the same, beside its
//! fallback, because silence proves nothing. An owner that cannot take a request gets a fallback at once. An overloaded
//! owner does not: its load would move to another node, and then to the next.

use gramme_cluster::ClusterState;
use gramme_gossip::MemberState;
use gramme_quorum::ReplicaPosition;
use gramme_ring::{NodeId, PartitionId};
use gramme_shard::ShardContext;

/// A request that counts seats.
pub(crate) trait QuorumRequest {
    fn position_of(&self, node: NodeId) -> Option<ReplicaPosition>;
    /// Assigns a node to a seat. Returns false if that is not allowed.
    fn assign_fallback(&mut self, position: ReplicaPosition, node: NodeId) -> bool;
}

impl QuorumRequest for gramme_quorum::PutFsm {
    fn position_of(&self, node: NodeId) -> Option<ReplicaPosition> {
        self.position_of(node)
    }

    fn assign_fallback(&mut self, position: ReplicaPosition, node: NodeId) -> bool {
        self.assign_fallback(position, node)
    }
}

impl QuorumRequest for gramme_quorum::GetFsm {
    fn position_of(&self, node: NodeId) -> Option<ReplicaPosition> {
        self.position_of(node)
    }

    fn assign_fallback(&mut self, position: ReplicaPosition, node: NodeId) -> bool {
        self.assign_fallback(position, node)
    }
}

/// The most fallbacks of one request: two for each owner. If disks are full everywhere, more would not help, and each would
/// be sent the write.
pub(crate) fn max_fallbacks(cluster: &ClusterState, partition: PartitionId) -> u8 {
    let max = 2 * usize::from(cluster.map.replication_factor());
    // The list has at most 32.
    cluster.map.fallbacks(partition).len().min(max) as u8
}

/// Assigns the next reachable node to a seat. `None` if there is none.
pub(crate) fn assign_fallback(
    local: &mut ShardContext<'_>,
    partition: PartitionId,
    request: &mut impl QuorumRequest,
    position: ReplicaPosition,
) -> Option<NodeId> {
    let ShardContext { cx, cluster, .. } = local;
    let fallbacks = cluster.map.fallbacks(partition);
    let is_alive = |id: NodeId| id == cx.local_id() || cluster.peers.state(id) == MemberState::Alive;
    let next = fallbacks.iter().copied().find(|&id| is_alive(id) && request.position_of(id).is_none())?;
    request.assign_fallback(position, next).then_some(next)
}

/// Assigns fallbacks to the seats of owners that are not alive, except for the seat `taken`.
pub(crate) fn assign_fallbacks_for_unreachable(
    local: &mut ShardContext<'_>,
    partition: PartitionId,
    request: &mut impl QuorumRequest,
    own_position: Option<ReplicaPosition>,
) {
    let local_id = local.cx.local_id();
    let cluster = &local.cluster;
    let owners = cluster.map.all_owners(partition).filter(|&owner| owner != local_id);
    let unresponsive: Vec<_> =
        owners.filter(|&owner| cluster.peers.state(owner) != MemberState::Alive).collect();
    for owner in unresponsive {
        if let Some(position) = request.position_of(owner).filter(|position| Some(*position) != own_position)
        {
            assign_fallback(local, partition, request, position);
        }
    }
}
