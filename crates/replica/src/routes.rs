//! Determines which members are suitable for new client connections.
//!
//! Readiness is too strict for this. If one partition loses its quorum, no node is ready, although every node
//! can still serve all other keys.

use bytes::Bytes;
use gramme_gossip::MemberState;
use gramme_object::REDIS_TYPE;
use gramme_quorum::Quorum;
use gramme_ring::NodeId;
use gramme_wire::peer::DiskPressure;

use crate::global::GlobalStep;
use crate::shard::Shard;

/// A node's view of the members to which clients can connect.
#[derive(Clone, Debug)]
pub struct ClientRoutes {
    /// Whether this node reaches enough members to serve Redis clients. If not, clients should look for another node.
    pub is_connected: bool,
    pub local: ClientRoute,
    /// The other members that this node can reach, in the order of their IDs.
    pub others: Vec<ClientRoute>,
}

/// A member to which clients can connect.
#[derive(Clone, Debug)]
pub struct ClientRoute {
    pub node: NodeId,
    /// Whether the member is quorum-eligible, has enough disk space, and is neither leaving nor without weight.
    pub is_healthy: bool,
    /// The metadata that the member has published through gossip.
    pub metadata: Bytes,
}

impl GlobalStep<'_> {
    pub(crate) fn client_routes(&self) -> ClientRoutes {
        let Self { cluster, shard: Shard { cx, .. }, .. } = self;
        let (layout, now, mut metadata) =
            (cluster.map.layout(), cx.now.monotonic, cluster.members.metadata());
        let mut route = |node: NodeId, is_eligible: bool, disk_pressure: DiskPressure| ClientRoute {
            node,
            is_healthy: is_eligible
                && disk_pressure == DiskPressure::Normal
                && layout.member(node).is_some_and(|member| member.weight > 0)
                && !layout.roster().leaving.contains(&node),
            metadata: metadata.remove(&node).unwrap_or_default(),
        };
        let local = route(cx.local_id(), self.all_eligible(), cx.disk_pressure);
        let mut others = Vec::new();
        for node in cluster.map.others(cx.local_id()) {
            if let Some(heartbeat) = cluster.peers.heartbeat(node)
                && cluster.peers.state(node) == MemberState::Alive
            {
                others.push(route(
                    node,
                    cluster.peers.is_quorum_eligible(node, now),
                    heartbeat.disk_pressure,
                ));
            }
        }
        let is_one =
            |quorum: Quorum| matches!(quorum.resolve(layout.replication_factor(), Quorum::Majority), Ok(1));
        let database = cluster.buckets.get(REDIS_TYPE, b"0");
        let is_connected = 2 * (others.len() + 1) >= layout.members().len()
            || database.is_some_and(|properties| is_one(properties.r) && is_one(properties.w))
            || self.is_ready();
        ClientRoutes { is_connected, local, others }
    }
}
