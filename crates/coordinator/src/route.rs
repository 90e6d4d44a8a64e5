//! Chooses the node that coordinates a put.
//!
//! Any owner can coordinate a put that does not depend on the current value. Two owners that evaluate a
//! condition at the same time could both find it true, however. A put that depends on the current value is
//! therefore *routed*: it runs at the key's first owner, as in section 4.5 of the Dynamo paper. That owner applies
//! each put to the result of the previous one. From cluster version 2 on, so does every other put of a Redis key, which could
//! otherwise be lost to a concurrent one or bypass a lock.
//!
//! The order of the owners depends on their phases and on the key's [`RoutingGroup`]. A sender's view of it can be
//! outdated, so the receiver chooses again. It starts the put only if it is first, and no other owner still
//! [claims](gramme_cluster::Coordination) the key.
//!
//! Two owners can still coordinate during a failover or a network partition. Their writes then merge like any
//! concurrent writes. Overload is not a reason to use the next owner, because it would break atomicity exactly when a
//! key is most contended.

use std::collections::{BTreeMap, BTreeSet};

use gramme_api::{CoordinatorScope, HashedKey};
use gramme_base::{ClusterVersion, planted};
use gramme_cluster::{ClusterState, Path, Route};
use gramme_object::Key;
use gramme_ring::change::Assignment;
use gramme_ring::{KeyHash, Member, NodeId, PartitionId};
use gramme_router::RoutingGroup;
use gramme_shard::ShardContext;
use gramme_wire::peer::{Claim, Phase, Put, PutOrder};

use crate::Coordinator;
use crate::dedup::PutId;

/// The time after a change of the routes during which a coordinator may lack writes of its predecessor, in microseconds.
const NEW_ROUTES_US: u64 = 5_000_000;

/// What to do next with a put.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Choice {
    /// This node is the coordinator.
    Local,
    /// The put goes to the node `next_hop`, which is `owner` or a relay.
    Remote { owner: NodeId, next_hop: NodeId },
    /// The given owner has not released the key yet, or it is not yet known whether it has failed.
    Wait(NodeId),
    /// The given owner is the best that remains, but has failed or is stopping.
    Unavailable(NodeId),
    /// No owner remains.
    None,
}

/// The order of the owners as the coordinators of one put.
pub(crate) struct Ranking<'a> {
    cluster: &'a ClusterState,
    local_id: NodeId,
    partition: PartitionId,
    /// The owners that serve reads.
    read_set: &'a [NodeId],
    group: RoutingGroup,
    /// Whether one owner must coordinate the put.
    pub(crate) is_routed: bool,
    /// The site whose owners are preferred, or the zone if there are no sites.
    zone: Option<&'a str>,
    /// The owner at which the put's client holds a lock. It remains the coordinator until that lock ends.
    locked_at: Option<NodeId>,
}

impl<'a> Ranking<'a> {
    /// Ranks the owners for a put that entered the cluster at the node or native client `origin`.
    pub(crate) fn new(local: &ShardContext<'a>, origin: u64, partition: PartitionId, put: &Put) -> Self {
        let is_ordered = put.key.is_crdt()
            && put.order != PutOrder::Unordered
            && local.cluster.map.layout().cluster_version() >= ClusterVersion::SECOND
            && (put.order != PutOrder::Queued || !planted!(SetAtAnyOwner));
        let needs_routing =
            put.key.is_strict() || put.mutation.depends_on_value() && !planted!(NoRouting) || is_ordered;
        let ranking = Self::of_key(local, origin, partition, &put.key);
        let locked_at = put.order.ticket().map(|ticket| ticket.coordinator);
        Self { is_routed: ranking.is_routed && needs_routing, locked_at, ..ranking }
    }

    /// Ranks the owners for the routed puts of `key`.
    pub(crate) fn of_key(local: &ShardContext<'a>, origin: u64, partition: PartitionId, key: &Key) -> Self {
        let scope = scope_of(local.cluster, key);
        let layout = local.cluster.map.layout();
        let local_id = local.cx.local_id();
        let entry = || layout.member(NodeId(origin)).or_else(|| layout.member(local_id));
        Self {
            is_routed: scope != CoordinatorScope::Any,
            zone: scope.is_per_site().then(entry).flatten().map(Member::site_or_zone),
            ..Self::of_group(local.cluster, local_id, partition, RoutingGroup::of(key, partition))
        }
    }

    /// Ranks the owners for keys that have one coordinator in the cluster.
    fn of_group(
        cluster: &'a ClusterState,
        local_id: NodeId,
        partition: PartitionId,
        group: RoutingGroup,
    ) -> Self {
        let read_set = cluster.map.layout().assignment(partition).map_or(&[][..], Assignment::read_set);
        Self { cluster, local_id, partition, read_set, group, is_routed: true, zone: None, locked_at: None }
    }

    fn route(&self, owner: NodeId) -> Route {
        match owner == self.local_id {
            true => {
                Route { path: Path::Direct, phase: self.cluster.coordination.phase(), ..Route::default() }
            }
            false => self.cluster.coordination.route(owner),
        }
    }

    /// Returns the position of an owner among those in the same phase.
    fn position(&self, owner: NodeId) -> impl Ord + use<> {
        (!self.read_set.contains(&owner), self.is_remote(owner), self.group.rank(owner))
    }

    /// Returns `true` if each zone has its own coordinator, and `owner` is not in the zone of the put.
    fn is_remote(&self, owner: NodeId) -> bool {
        self.zone.is_some_and(|zone| self.cluster.map.layout().site_of(owner) != Some(zone))
    }

    /// Returns `true` if `owner` appears to have failed, or is a peer that is stopping.
    pub(crate) fn is_unavailable(&self, owner: NodeId) -> bool {
        self.is_unavailable_by(owner, self.route(owner))
    }

    fn is_unavailable_by(&self, owner: NodeId, Route { path, phase, .. }: Route) -> bool {
        // Any owner can take a put that is not routed, so it needs no relay.
        let is_reachable = if self.is_routed { path != Path::None } else { path == Path::Direct };
        !is_reachable || phase == Phase::Stopping && owner != self.local_id
    }

    /// Returns a value that is lower for an owner that is preferred.
    fn preference(&self, owner: NodeId) -> impl Ord + use<> {
        let route = self.route(owner);
        // The nodes may disagree about this, so it must not affect a routed put.
        let may_reject = !self.is_routed && self.cluster.link(owner).is_low_on_space();
        (self.is_unavailable_by(owner, route), route.phase, may_reject, self.position(owner))
    }

    /// Returns the preferred owner among those that are not `skipped`.
    fn first(&self, skipped: &[NodeId]) -> Option<NodeId> {
        let owners = self.cluster.map.all_owners(self.partition).filter(|owner| !skipped.contains(owner));
        owners.min_by_key(|owner| self.preference(*owner))
    }

    /// Returns `true` if `owner` may be running puts of the key, or may start some because it ignores this node's claim.
    fn is_claimed_by(&self, owner: NodeId) -> bool {
        let Route { claim, layout, covers_zone, ignores_claim, .. } = self.route(owner);
        let covers_zone = covers_zone && !planted!(IgnoreCoveringClaim);
        match claim {
            _ if planted!(IgnoreClaims) => false,
            _ if self.is_remote(owner) && !self.is_remote(self.local_id) && !covers_zone => false,
            _ if self.is_remote(self.local_id) && !self.is_remote(owner) && ignores_claim => true,
            Claim::Nothing => false,
            Claim::Share => {
                layout < self.cluster.map.epoch(self.partition) && !planted!(IgnoreClaimedLayout)
                    || self.position(owner) < self.position(self.local_id)
            }
            Claim::Everything => true,
        }
    }

    /// Returns `true` if this node's disk is degraded, and an owner that is not `skipped` is a better choice.
    fn avoids_local_disk(&self, skipped: &[NodeId]) -> bool {
        self.cluster.link(self.local_id).is_slow()
            && self
                .first(skipped)
                .is_some_and(|owner| owner != self.local_id && self.route(owner).phase < Phase::Degraded)
    }

    /// Chooses the coordinator among the owners that are not `skipped`.
    pub(crate) fn choose(&self, skipped: &[NodeId]) -> Choice {
        match self.locked_at.map(|owner| (owner, self.route(owner).path)) {
            Some((owner, _)) if owner == self.local_id => return Choice::Local,
            Some((owner, Path::Via(next_hop))) => return Choice::Remote { owner, next_hop },
            Some((owner, _)) => return Choice::Remote { owner, next_hop: owner },
            None => {}
        }
        let mut owners = self.cluster.map.all_owners(self.partition).filter(|owner| !skipped.contains(owner));
        if !self.is_routed && owners.any(|owner| owner == self.local_id) && !self.avoids_local_disk(skipped) {
            return Choice::Local;
        }
        let Some(owner) = self.first(skipped) else { return Choice::None };
        if owner == self.local_id {
            return owners.find(|other| self.is_claimed_by(*other)).map_or(Choice::Local, Choice::Wait);
        }
        let route = self.route(owner);
        match route.path {
            _ if self.is_unavailable_by(owner, route) => Choice::Unavailable(owner),
            Path::Direct => Choice::Remote { owner, next_hop: owner },
            Path::Via(next_hop) => Choice::Remote { owner, next_hop },
            Path::Unknown => Choice::Wait(owner),
            Path::None => Choice::Unavailable(owner),
        }
    }
}

/// Returns the scope within which one owner must coordinate the puts of `key` that depend on its value.
fn scope_of(cluster: &ClusterState, key: &Key) -> CoordinatorScope {
    match key.is_strict() {
        true => CoordinatorScope::Cluster,
        false => cluster.properties(key).map_or(CoordinatorScope::Any, |properties| properties.coordinator),
    }
}

/// Returns `true` if this node may start the routed puts of `key` that enter at the node `origin`.
pub(crate) fn is_coordinator(local: &ShardContext<'_>, origin: NodeId, hash: KeyHash, key: &Key) -> bool {
    let partition = local.cluster.map.layout().partition_of(hash);
    Ranking::of_key(local, origin.0, partition, key).choose(&[]) == Choice::Local
}

/// Returns `true` if this node may start operations on a partition's strict keys, and is not stopping.
pub(crate) fn is_proposer(local: &ShardContext<'_>, partition: PartitionId) -> bool {
    let group = RoutingGroup::of_partition(partition);
    local.cluster.coordination.phase() != Phase::Stopping
        && Ranking::of_group(local.cluster, local.cx.local_id(), partition, group).choose(&[])
            == Choice::Local
}

/// Returns `true` if `other` is an owner that is preferred to the node `local_id` as the coordinator of a key.
pub(crate) fn is_preferred_owner(
    cluster: &ClusterState,
    local_id: NodeId,
    other: NodeId,
    hashed_key: &HashedKey,
) -> bool {
    let HashedKey { partition, ref key, .. } = *hashed_key;
    let ranking = Ranking::of_group(cluster, local_id, partition, RoutingGroup::of(key, partition));
    let is_owner = |node| cluster.map.layout().is_any_owner(partition, node);
    is_owner(other) && (!is_owner(local_id) || ranking.preference(other) < ranking.preference(local_id))
}

/// Returns the fraction of the keys that each node coordinates, as the node `local_id` sees it.
///
/// The result is an estimate from one sample per partition or routing group, whichever are more numerous.
#[must_use]
pub fn coordinator_shares(cluster: &ClusterState, local_id: NodeId) -> BTreeMap<NodeId, f64> {
    let layout = cluster.map.layout();
    let mut shares = BTreeMap::new();
    let depth = layout.depth().max(RoutingGroup::BITS);
    for sample in (0..1 << depth).map(|prefix| PartitionId { prefix, depth }) {
        let partition = sample.ancestor(depth - layout.depth());
        let group = RoutingGroup::of_partition(sample);
        let ranking = Ranking::of_group(cluster, local_id, partition, group);
        if let Some(owner) = ranking.first(&[]).filter(|owner| !ranking.is_unavailable(*owner)) {
            *shares.entry(owner).or_default() += 1.0 / f64::from(1_u32 << depth);
        }
    }
    shares
}

/// Returns the preferred owner for the routed puts of `key` that come from `origin`, or `None` if none are routed.
pub(crate) fn coordinator_of(local: &ShardContext<'_>, origin: u64, key: &Key) -> Option<NodeId> {
    let partition = local.cluster.map.hash_key(key.clone()).partition;
    let ranking = Ranking::of_key(local, origin, partition, key);
    ranking.first(&[]).filter(|_| ranking.is_routed)
}

impl Coordinator {
    /// Returns the puts that this shard is running for keys that have another coordinator, and `None` for any rewrites.
    ///
    /// A put counts until all other owners have replied. The next coordinator may read from itself and a fallback only.
    /// If it is in the put's zone and each zone has its own, the owners in other zones matter only to a node that is about to exit.
    fn foreign_puts(&self, local: &ShardContext<'_>) -> BTreeSet<Option<PutId>> {
        let is_stopping = local.cluster.coordination.phase() == Phase::Stopping;
        let running = self.puts.iter().filter(|put| {
            let ranking =
                Ranking::of_key(local, put.put_id.origin, put.hashed_key.partition, &put.hashed_key.key);
            let stays_in_zone =
                !is_stopping && ranking.first(&[]).is_some_and(|next| !ranking.is_remote(next));
            !put.is_replicated(|node| node != ranking.local_id && !(stays_in_zone && ranking.is_remote(node)))
        });
        let puts = running.map(|put| (put.put_id, &put.hashed_key.key)).chain(self.put_queues.puts());
        let all = puts.map(|(put_id, key)| (Some(put_id), key)).chain(self.proposals.operations());
        let is_foreign = |(put_id, key): &(Option<PutId>, &Key)| {
            let origin = put_id.map_or(0, |put_id| put_id.origin);
            coordinator_of(local, origin, key).is_some_and(|owner| owner != local.cx.local_id())
        };
        all.filter(is_foreign).map(|(put_id, _)| put_id).collect()
    }

    /// Returns `true` if this shard has granted a lock on a key that now has another coordinator.
    fn has_foreign_locks(&self, local: &ShardContext<'_>) -> bool {
        let is_foreign = |(key, holder): (&Key, NodeId)| {
            coordinator_of(local, holder.0, key).is_some_and(|owner| owner != local.cx.local_id())
        };
        self.gates.locked_keys().any(is_foreign) && !planted!(HandoverIgnoresLocks)
    }

    /// Returns `true` if the puts and locks have ended that this shard started under earlier routes and no longer coordinates.
    ///
    /// Later puts do not count even if their keys have another coordinator. That owner has rejected them, and may
    /// keep doing so. Only the holders of those locks can add further puts.
    pub fn is_drained(&mut self, local: &ShardContext<'_>, have_routes_changed: bool) -> bool {
        if have_routes_changed {
            self.routes_are_new_until = local.cx.now.monotonic + NEW_ROUTES_US;
        }
        if have_routes_changed || self.is_draining_locks {
            self.is_draining_locks = self.has_foreign_locks(local);
            self.draining = self.foreign_puts(local);
        } else if !self.draining.is_empty() {
            self.draining = &self.draining & &self.foreign_puts(local);
        }
        self.draining.is_empty() && !self.is_draining_locks || planted!(ReleaseBeforeDrain)
    }
}
