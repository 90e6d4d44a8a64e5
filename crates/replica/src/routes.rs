//! Determines which members are suitable for new client connections.
//!
//! The quorums of all partitions are too strict a condition for this. If one partition loses its quorum, every node
//! would turn its clients away, although it can still serve all other keys.

use std::collections::BTreeSet;

use bytes::Bytes;
use gramme_api::{BucketProperties, REDIS_DATABASES};
use gramme_object::REDIS_TYPE;
use gramme_quorum::Quorum;
use gramme_ring::NodeId;
use gramme_wire::peer::{Degradation, DiskPressure};

use crate::global::GlobalStep;
use crate::shard::Shard;

/// A node's view of the members to which clients can connect.
#[derive(Clone, Debug)]
pub struct ClientRoutes {
    /// Whether this node reaches half of the members, or the quorums of a Redis database. If not, clients should look for
    /// another node.
    pub is_connected: bool,
    /// Whether this node reaches enough owners to serve requests, and no other node is preferable because of its replicas.
    pub can_serve: bool,
    /// Whether this node is leaving and owns no partitions anymore. It can be removed at any time, so it must send its clients
    /// to other nodes.
    pub is_departing: bool,
    /// The reason that this node is degraded, if it is.
    pub degradation: Option<Degradation>,
    /// The other members whose network is degraded.
    pub lossy_peers: Vec<NodeId>,
    /// Whether reads may come from a provisional replica, whose values must not be copied to other keys.
    pub forbids_copies: bool,
    /// Whether this node has peers, but has reached none since it started. It may then run on an old copy of its directory.
    pub has_started_alone: bool,
    /// The Unix time in milliseconds until which this node's site has the writes of all others. It is 0 if that is unknown,
    /// and `u64::MAX` if there are no others.
    pub received_until_ms: u64,
    pub local: ClientRoute,
    /// The other members that this node can reach and offers to clients, in the order of their IDs.
    pub others: Vec<ClientRoute>,
    /// The reachable members of other sites, or of other zones if a Redis database has `coordinator=zone`. Commands are atomic
    /// only within one, so clients are not sent there.
    pub remote: Vec<ClientRoute>,
}

impl ClientRoutes {
    /// Returns `true` if this node is degraded, and enough members are healthy to take its clients.
    #[must_use]
    pub fn should_shed_clients(&self) -> bool {
        if !self.others.iter().any(|other| other.is_healthy) {
            return false;
        }
        let healthy = self.others.iter().chain(&self.remote).filter(|other| other.is_healthy).count();
        if self.is_only_lossy_member() {
            // This node often misses the heartbeats of healthy members.
            return true;
        }
        self.degradation.is_some() && 2 * healthy > self.others.len() + self.remote.len() + 1
    }

    /// Returns `true` if this node's own network explains why other members seem to fail.
    #[must_use]
    pub fn is_only_lossy_member(&self) -> bool {
        self.degradation == Some(Degradation::Network) && self.lossy_peers.is_empty()
    }
}

/// A member to which clients can connect.
#[derive(Clone, Debug)]
pub struct ClientRoute {
    pub node: NodeId,
    /// Whether the member is quorum-eligible, has enough disk space, and is not degraded, leaving or without weight.
    pub is_healthy: bool,
    /// The metadata that the member has published through gossip.
    pub metadata: Bytes,
}

impl GlobalStep<'_> {
    pub(crate) fn client_routes(&self) -> ClientRoutes {
        let Self { cluster, shard: Shard { cx, .. }, .. } = self;
        let layout = cluster.map.layout();
        let now = cx.now.monotonic;
        let mut metadata = cluster.members.metadata();
        let mut route = |node: NodeId, is_eligible: bool| ClientRoute {
            node,
            is_healthy: is_eligible
                && cluster.link(node).disk_pressure() == DiskPressure::Normal
                && !cluster.peers.is_degraded(node)
                && layout.member(node).is_some_and(|member| member.weight > 0)
                && !layout.roster().leaving.contains(&node),
            metadata: metadata.remove(&node).unwrap_or_default(),
        };
        let local = route(cx.local_id(), self.all_eligible());
        let mut others = Vec::new();
        for node in cluster.map.others(cx.local_id()) {
            if cluster.peers.heartbeat(node).is_some() && cluster.link(node).is_alive() {
                others.push(route(node, cluster.peers.is_quorum_eligible(node, now)));
            }
        }
        let reachable = others.len() + 1;
        let reaches_half = 2 * reachable >= layout.members().len();
        let is_connected = reaches_half || self.has_any_redis_quorum(reachable);
        let can_serve = self.has_usable_replicas() && self.reaches_quorums(reachable, reaches_half);
        let degradation = cluster.peers.degradation(cx.local_id());
        let is_lossy = |node: &NodeId| cluster.peers.degradation(*node) == Some(Degradation::Network);
        // Without a response from any peer, the replicas can become provisional before these routes are replaced.
        let has_started_alone = !cluster.clock.has_samples();
        let may_be_provisional = self.has_provisional_replicas() || has_started_alone;
        let forbids_copies = may_be_provisional && !cx.config.allow_provisional_updates;
        let has_sites =
            layout.has_sites() || self.databases().any(|database| database.coordinator.is_per_site());
        let site = layout.site_of(cx.local_id()).filter(|_| has_sites);
        let (others, remote) =
            others.into_iter().partition(|other| site.is_none() || layout.site_of(other.node) == site);
        ClientRoutes {
            is_connected,
            can_serve,
            is_departing: self.is_departing(),
            degradation,
            lossy_peers: cluster.map.others(cx.local_id()).filter(is_lossy).collect(),
            forbids_copies,
            has_started_alone,
            received_until_ms: self.all_sites_received_until_ms(),
            local,
            others,
            remote,
        }
    }

    /// Returns `true` if this node's replicas count toward quorums, or if no other member is in a better state.
    fn has_usable_replicas(&self) -> bool {
        let Self { cluster, shard: Shard { cx, .. }, .. } = self;
        let is_eligible = |other| cluster.peers.is_quorum_eligible(other, cx.now.monotonic);
        self.all_eligible()
            || self.has_provisional_replicas()
            || !cluster.map.others(cx.local_id()).any(is_eligible)
    }

    /// Returns `true` if the `reachable` nodes can serve a Redis database or all keys. Some keys are enough if they include
    /// half of the members, because no other group of nodes is then larger.
    fn reaches_quorums(&self, reachable: usize, reaches_half: bool) -> bool {
        let required = if reaches_half { 1 } else { self.cluster.map.layout().partitions().len() };
        self.partitions_with_quorum() >= required || self.has_any_redis_quorum(reachable)
    }

    fn databases(&self) -> impl Iterator<Item = BucketProperties> {
        REDIS_DATABASES.iter().filter_map(|name| self.cluster.buckets.get(REDIS_TYPE, name.as_bytes()))
    }

    pub(crate) fn is_departing(&self) -> bool {
        let map = &self.cluster.map;
        let local_id = self.shard.cx.local_id();
        map.is_leaving(local_id) && map.layout().owns_nothing(local_id)
    }

    /// Returns `true` if the `reachable` nodes, which include this one, can serve all keys of a Redis database. If its
    /// quorums are 1, the operator prefers partial service to none, so some keys are enough.
    fn has_any_redis_quorum(&self, reachable: usize) -> bool {
        let Self { cluster, shard: Shard { cx, .. }, .. } = self;
        let layout = cluster.map.layout();
        let eligible_owners = |partition| {
            let is_eligible = |owner: &NodeId| match *owner == cx.local_id() {
                true => self.shard_of(partition).store.check_eligible(partition).is_ok(),
                false => cluster.peers.is_eligible_for(*owner, partition, cx.now.monotonic),
            };
            layout.read_owners(partition).filter(is_eligible).count()
        };
        let owners: BTreeSet<usize> = layout.partitions().map(eligible_owners).collect();
        let is_provisional = self.has_provisional_replicas();
        let count = |quorum: Quorum| {
            quorum.resolve(layout.replication_factor(), Quorum::Majority).map_or(usize::MAX, usize::from)
        };
        let mut databases: Vec<_> = self.databases().collect();
        databases.dedup();
        databases.into_iter().any(|properties| {
            if let Some(partitions) = self.partitions_served_by_site(&properties) {
                return partitions == layout.partitions().len();
            }
            let BucketProperties { r, w, pr, pw, sloppy, .. } = properties;
            let required = count(r).max(count(w));
            let owners = if required == 1 { owners.last() } else { owners.first() }.copied().unwrap_or(0);
            let replicas = if sloppy { reachable } else { owners };
            let primaries = count(pr).max(count(pw)).max(1);
            replicas >= required && owners >= primaries || is_provisional && required.max(primaries) == 1
        })
    }
}
