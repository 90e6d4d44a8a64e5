//! Selects fallbacks for unreachable owners (sections 4.5 and 4.6 of the Dynamo paper).
//!
//! A request goes to the first N *healthy* nodes of the preference list. An unresponsive owner still receives
//! the request in addition to its fallback, because a missing response does not prove that it is down. An
//! owner that cannot accept a request gets a fallback immediately. An overloaded owner does not, because its
//! load would cascade from node to node.

use gramme_cluster::ClusterState;
use gramme_quorum::ReplicaPosition;
use gramme_ring::{NodeId, PartitionId};
use gramme_shard::ShardContext;

/// A get or put state machine in which fallback nodes can take the place of unreachable owners.
pub(crate) trait QuorumRequest {
    fn position_of(&self, node: NodeId) -> Option<ReplicaPosition>;
    /// Assigns `node` as the fallback that stands in for the owner at replica `position`. Returns `false` if
    /// that is not allowed.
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

/// Returns the maximum number of fallbacks for one request: two per owner.
///
/// If all disks are full, more fallbacks would not help, and each would still be sent the write.
pub(crate) fn max_fallbacks(cluster: &ClusterState, partition: PartitionId) -> u8 {
    let max = 2 * usize::from(cluster.map.replication_factor());
    // The fallback list has at most 32 entries.
    cluster.map.fallbacks(partition).len().min(max) as u8
}

/// Assigns the next live, unused fallback node to stand in for the owner at a replica position. Returns
/// `None` if none is available. A request that is limited to a `site` uses only the members there.
pub(crate) fn assign_fallback(
    local: &mut ShardContext<'_>,
    partition: PartitionId,
    site: Option<NodeId>,
    request: &mut impl QuorumRequest,
    position: ReplicaPosition,
) -> Option<NodeId> {
    let cluster = local.cluster;
    let fallbacks = cluster.map.fallbacks(partition);
    let layout = cluster.map.layout();
    let in_scope = fallbacks
        .iter()
        .copied()
        .filter(|&id| site.is_none_or(|site| layout.site_of(site) == layout.site_of(id)));
    let mut unused = in_scope.filter(|&id| cluster.link(id).is_alive() && request.position_of(id).is_none());
    let next = unused.clone().find(|&id| !cluster.peers.is_degraded(id)).or_else(|| unused.next())?;
    request.assign_fallback(position, next).then_some(next)
}

/// Assigns fallback nodes to stand in for all owners that are not alive, except at the replica position that
/// this node fills.
pub(crate) fn assign_fallbacks_for_unreachable(
    local: &mut ShardContext<'_>,
    partition: PartitionId,
    site: Option<NodeId>,
    request: &mut impl QuorumRequest,
    own_position: Option<ReplicaPosition>,
) {
    let cluster = local.cluster;
    let unresponsive: Vec<_> =
        cluster.map.all_owners(partition).filter(|&owner| !cluster.link(owner).is_alive()).collect();
    for owner in unresponsive {
        if let Some(position) = request.position_of(owner).filter(|position| Some(*position) != own_position)
        {
            assign_fallback(local, partition, site, request, position);
        }
    }
}
