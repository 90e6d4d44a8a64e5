//! Chooses the node that coordinates a put.
//!
//! Any owner can coordinate a put that does not depend on the current value. Two owners that evaluate a
//! condition at the same time could both find it true, however. A put that depends on the current value is
//! therefore *routed*: it runs at the first reachable owner in the preference list, as in section 4.5 of the
//! Dynamo paper. That owner applies each put to the result of the previous one.
//!
//! Reachability is each node's own opinion, so two owners can coordinate during a failover or a network
//! partition. Their writes then merge like any concurrent writes. Overload is not a reason to use the next
//! owner, because it would break atomicity exactly when a key is most contended.

use gramme_api::CoordinatorScope;
use gramme_base::planted;
use gramme_gossip::MemberState;
use gramme_ring::{NodeId, PartitionId};
use gramme_shard::ShardContext;
use gramme_wire::peer::Put;

/// Returns the scope within which one owner must coordinate the put, or `None` if any owner may.
pub(crate) fn routing_scope(local: &ShardContext<'_>, put: &Put) -> Option<CoordinatorScope> {
    if put.key.is_strict() {
        return Some(CoordinatorScope::Cluster);
    }
    if !put.mutation.depends_on_value() || planted!(NoRouting) {
        return None;
    }
    Some(local.cluster.properties(&put.key)?.coordinator).filter(|scope| *scope != CoordinatorScope::Any)
}

/// Returns the rank of `owner` as the coordinator of a put. The lowest rank is preferred, and ties are broken
/// by the order of the preference list.
pub(crate) fn rank(
    local: &ShardContext<'_>,
    scope: Option<CoordinatorScope>,
    owner: NodeId,
) -> (MemberState, bool) {
    let (cluster, local_id) = (local.cluster, local.cx.local_id());
    let state = if owner == local_id { MemberState::Alive } else { cluster.peers.state(owner) };
    (state, scope == Some(CoordinatorScope::Zone) && cluster.map.zone(owner) != cluster.map.zone(local_id))
}

/// Returns `true` if the put is routed, and another node is its first choice.
pub(crate) fn prefers_other_owner(local: &ShardContext<'_>, partition: PartitionId, put: &Put) -> bool {
    routing_scope(local, put).is_some_and(|scope| {
        let first =
            local.cluster.map.all_owners(partition).min_by_key(|&owner| rank(local, Some(scope), owner));
        first != Some(local.cx.local_id())
    })
}

/// Returns `true` if this node is the first choice for the operations on a partition's strict keys.
pub(crate) fn is_proposer(local: &ShardContext<'_>, partition: PartitionId) -> bool {
    let owners = local.cluster.map.all_owners(partition);
    owners.min_by_key(|&owner| rank(local, Some(CoordinatorScope::Cluster), owner))
        == Some(local.cx.local_id())
}
