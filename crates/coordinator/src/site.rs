//! Keeps each request within a site (`cluster/src/site_quorum.rs`), and chooses its quorum again when the owners there change.
//!
//! A request in site scope that cannot reach its quorum *stalls* instead of failing, because an owner may be excused within
//! seconds, or another site may serve it. One timer per shard checks all such requests, and starts again those whose quorum differs
//! from their current one. No event can then be missed.
//!
//! # Reads that rely on another site
//!
//! After a network partition, another site can lack minutes of this site's writes. If its owners alone can be the quorum of a read,
//! that read also waits for one usable owner at its own site. This applies if another site serves the read, and in a layout without
//! sites if zones have their own coordinators and the quorums do not overlap.
//!
//! The wait ends after half of the read's timeout, which leaves time to fetch values from the other owners.

use gramme_api::{BucketProperties, CoordinatorScope, HashedKey};
use gramme_cluster::{ClusterState, Outlook, QuorumScope, QuorumSpec, SiteView};
use gramme_quorum::{Quorum, QuorumNotMet, ReplicaError, ReplicaSet};
use gramme_ring::{NodeId, PartitionId};
use gramme_router::RoutingGroup;
use gramme_shard::ShardContext;
use gramme_step::{Instant, StepContext, Timer};

use crate::Coordinator;
use crate::list::{BucketReads, UnverifiedReplicas};

/// The interval at which the requests in site scope are checked, in microseconds.
const CHECK_INTERVAL_US: u64 = 100_000;

/// The way in which the sites take part in a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Extent {
    /// The quorums refer to all owners.
    Cluster,
    /// The request is a write whose quorums refer to all owners. It also needs a majority at its site.
    ClusterAndSite,
    Site,
}

impl Extent {
    /// Returns the extent of a read at this node, in a bucket with the given `coordinator`.
    pub(crate) fn of_read(local: &ShardContext<'_>, coordinator: CoordinatorScope, spec: QuorumSpec) -> Self {
        let fits = local.cluster.map.is_site_quorum(local.cx.local_id(), spec);
        if fits && coordinator != CoordinatorScope::Cluster { Self::Site } else { Self::Cluster }
    }

    /// Returns the extent of a write at this node that needs `dw` synced replicas.
    pub(crate) fn of_write(
        local: &ShardContext<'_>,
        coordinator: CoordinatorScope,
        spec: QuorumSpec,
        dw: Quorum,
    ) -> Self {
        let map = &local.cluster.map;
        match Self::of_read(local, coordinator, spec) {
            Self::Site if map.fits_site(local.cx.local_id(), dw) => Self::Site,
            _ if map.layout().has_sites() => Self::ClusterAndSite,
            _ => Self::Cluster,
        }
    }
}

/// The quorum of a get or put, and what is needed to choose its site again.
#[derive(Clone, Debug)]
pub(crate) struct KeyQuorum {
    pub(crate) spec: QuorumSpec,
    pub(crate) is_sloppy: bool,
    extent: Extent,
    /// A member of the site that should serve the request.
    home: NodeId,
    /// The owners that are reachable, but have failed the request.
    failed: Vec<NodeId>,
}

impl KeyQuorum {
    pub(crate) fn new(
        local: &ShardContext<'_>,
        hashed_key: &HashedKey,
        spec: QuorumSpec,
        is_sloppy: bool,
        extent: Extent,
    ) -> Self {
        let mut quorum = Self { spec, is_sloppy, extent, home: local.cx.local_id(), failed: Vec::new() };
        quorum.choose(local, hashed_key);
        quorum
    }

    /// Makes a read use the site of its key's `coordinator`, whose quorum has the key's writes.
    pub(crate) fn follow(&mut self, local: &ShardContext<'_>, hashed_key: &HashedKey, coordinator: NodeId) {
        if self.extent == Extent::Site && !local.cluster.link(coordinator).is_at_local_site() {
            self.home = coordinator;
            self.choose(local, hashed_key);
        }
    }

    /// Returns `true` if the quorum depends on the state of a site's owners.
    pub(crate) fn may_change(&self) -> bool {
        self.extent != Extent::Cluster
    }

    /// Returns a member of the site to which the request is limited, if it is.
    pub(crate) const fn site(&self) -> Option<NodeId> {
        if let QuorumScope::Site(quorum) = self.spec.scope { Some(quorum.site) } else { None }
    }

    /// Returns `true` if another site serves the request.
    pub(crate) fn is_foreign(&self, cluster: &ClusterState) -> bool {
        self.site().is_some_and(|site| !cluster.link(site).is_at_local_site())
    }

    /// Sets the scope to the best one for the current state of the owners, and returns its outlook.
    pub(crate) fn choose(&mut self, local: &ShardContext<'_>, hashed_key: &HashedKey) -> Outlook {
        if self.extent == Extent::Cluster {
            return Outlook::Ready;
        }
        let HashedKey { partition, ref key, .. } = *hashed_key;
        let is_exclusive = self.extent == Extent::Site;
        let spec = if is_exclusive { self.spec } else { QuorumSpec::CLUSTER_MAJORITY };
        let view = SiteView { is_sloppy: self.is_sloppy, failed: &self.failed, ..site_view(local, spec) };
        let is_eligible =
            local.store.check_eligible(partition).is_ok() || local.serves_provisionally(partition, key);
        // Other sites are in the order of the key's coordinators, so that its reads and writes meet.
        let rank = |owner| RoutingGroup::of(key, partition).rank(owner);
        let (outlook, scope) = match view.choose(self.home, partition, is_eligible, rank) {
            Some((outlook, site)) if is_exclusive => (outlook, QuorumScope::Site(site)),
            Some((outlook, site)) if outlook <= Outlook::Undecided => {
                (outlook, QuorumScope::ClusterAndSite(site))
            }
            _ => (Outlook::Ready, QuorumScope::Cluster),
        };
        self.spec.scope = scope;
        outlook
    }

    /// Chooses the scope again after the given `failures`. Returns `true` if the request must start again.
    pub(crate) fn must_restart(
        &mut self,
        local: &ShardContext<'_>,
        hashed_key: &HashedKey,
        failures: impl Iterator<Item = (NodeId, ReplicaError)>,
        is_stalled: bool,
    ) -> bool {
        for (owner, _) in failures.filter(|(_, failure)| is_stalled && !is_transient(*failure)) {
            if !self.failed.contains(&owner) {
                self.failed.push(owner);
            }
        }
        let before = self.spec.scope;
        let outlook = self.choose(local, hashed_key);
        self.spec.scope != before || is_stalled && outlook != Outlook::Undecided
    }
}

/// Returns `true` if this node learns the cause of `failure` by other means, and also when it ends.
const fn is_transient(failure: ReplicaError) -> bool {
    matches!(
        failure,
        ReplicaError::Down | ReplicaError::Timeout | ReplicaError::Recovering | ReplicaError::Unverified
    )
}

fn site_view<'a>(local: &ShardContext<'a>, spec: QuorumSpec) -> SiteView<'a> {
    let ShardContext { cx, cluster, .. } = local;
    SiteView { cluster, local_id: cx.local_id(), now: cx.now.monotonic, spec, is_sloppy: false, failed: &[] }
}

/// The quorum of a listing, an export or an index query, which uses the same site for all partitions.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RangeQuorum {
    pub(crate) r: Quorum,
    extent: Extent,
    /// The site that serves the request, or `None` for the whole cluster.
    site: Option<NodeId>,
    outlook: Outlook,
    unverified: UnverifiedReplicas,
}

impl RangeQuorum {
    /// Chooses the local site if it can serve all partitions, and otherwise the nearest one that can.
    pub(crate) fn new(local: &ShardContext<'_>, reads: BucketReads) -> Self {
        let BucketReads { r, coordinator, unverified } = reads;
        let extent = Extent::of_read(local, coordinator, QuorumSpec::new(r, QuorumScope::Cluster));
        Self { r, extent, site: None, outlook: Outlook::Ready, unverified }.chosen(local)
    }

    /// Returns the best quorum for the current state of the owners.
    pub(crate) fn chosen(self, local: &ShardContext<'_>) -> Self {
        let cluster = local.cluster;
        let map = &cluster.map;
        let at = |site: NodeId| self.at(local, site);
        if self.extent == Extent::Cluster {
            return self;
        }
        let own = map.site_id(local.cx.local_id()).map(at);
        // Another site may lack this one's recent writes, which is worse than waiting for a slow owner.
        if let Some(own) = own.filter(|own| own.outlook != Outlook::Unavailable) {
            return own;
        }
        let mut sites: Vec<NodeId> = map.members().iter().map(|member| member.id).collect();
        sites.retain(|node| map.site_id(*node) == Some(*node));
        sites.sort_by_key(|site| cluster.link(*site).round_trip_us().unwrap_or(u64::MAX));
        let best = sites.into_iter().map(at).min_by_key(|quorum| quorum.outlook);
        // While all data moves to new sites, only the whole cluster has a quorum of every partition.
        let all = Self { site: None, outlook: Outlook::Ready, ..self };
        let Some(best) = best.filter(|best| best.outlook != Outlook::Unavailable) else { return all };
        // The owners at the other site verify the local replicas within seconds.
        let is_awaited = |own: &Self| {
            let once_verified = Self { unverified: UnverifiedReplicas::Count, ..self };
            self.unverified == UnverifiedReplicas::Await
                && cluster.totals.recovering == 0
                && own.site.is_some_and(|site| once_verified.at(local, site).outlook != Outlook::Unavailable)
        };
        own.filter(is_awaited).map_or(best, |own| Self { outlook: Outlook::Undecided, ..own })
    }

    fn at(self, local: &ShardContext<'_>, site: NodeId) -> Self {
        let partitions = local.cluster.map.representative_partitions();
        let outlooks = partitions.iter().map(|id| self.quorum_at(local, site, *id).0);
        Self { site: Some(site), outlook: outlooks.max().unwrap_or(Outlook::Unavailable), ..self }
    }

    fn quorum_at(
        self,
        local: &ShardContext<'_>,
        site: NodeId,
        partition: PartitionId,
    ) -> (Outlook, QuorumScope) {
        // The partition may belong to another shard.
        let is_eligible = local.cluster.totals.all_eligible
            || self.unverified == UnverifiedReplicas::Count
            || local.store.owns(partition) && local.store.check_eligible(partition).is_ok();
        let view = site_view(local, QuorumSpec::new(self.r, QuorumScope::Cluster));
        let (outlook, quorum) = view.quorum_at(site, partition, is_eligible);
        (outlook, QuorumScope::Site(quorum))
    }

    pub(crate) fn may_change(self) -> bool {
        self.extent == Extent::Site
    }

    /// Returns the members that the request is sent to.
    pub(crate) fn members(self, cluster: &ClusterState) -> Vec<NodeId> {
        let layout = cluster.map.layout();
        let members = layout.members().iter().map(|member| member.id);
        members
            .filter(|node| self.site.is_none_or(|site| layout.site_of(site) == layout.site_of(*node)))
            .collect()
    }

    /// Returns the owners of `partition` that count, and the number of them that must reply.
    pub(crate) fn owner_set(self, local: &ShardContext<'_>, partition: PartitionId) -> ReplicaSet {
        let scope = self.site.map_or(QuorumScope::Cluster, |site| self.quorum_at(local, site, partition).1);
        local.cluster.map.read_sets(partition, QuorumSpec::new(self.r, scope)).current
    }

    /// Returns `true` if a request that has `not_met` its quorum waits for the next check instead of failing.
    pub(crate) fn may_stall(self, not_met: &QuorumNotMet) -> bool {
        self.site.is_some() && not_met.failed.iter().all(|(_, failure)| is_transient(*failure))
    }

    /// Returns `true` if the request must start again.
    pub(crate) fn must_restart(self, local: &ShardContext<'_>, is_stalled: bool) -> bool {
        let chosen = self.chosen(local);
        chosen.site != self.site || is_stalled && chosen.outlook != Outlook::Undecided
    }
}

/// The timer with which a shard checks its requests in site scope.
#[derive(Debug, Default)]
pub(crate) struct SiteTimer(Option<Instant>);

impl SiteTimer {
    pub(crate) fn set(&mut self, cx: &mut StepContext) {
        cx.timers.set_if_earlier(&mut self.0, Some(cx.now.monotonic + CHECK_INTERVAL_US), Timer::Site);
    }
}

impl Coordinator {
    /// Chooses the quorums of all unfinished requests in site scope again.
    pub fn on_site_timer(&mut self, local: &mut ShardContext<'_>) {
        self.site_timer = SiteTimer::default();
        self.check_sites_of_gets(local);
        self.check_sites_of_puts(local);
        self.check_sites_of_lists(local);
        self.check_sites_of_rounds(local);
    }
}

/// Returns `true` if a read with the quorum `r` in a layout without sites must wait for an owner in its zone.
pub(crate) fn needs_zone_owner(cluster: &ClusterState, properties: &BucketProperties, r: Quorum) -> bool {
    let replicas = cluster.map.replication_factor();
    let count = |quorum: Quorum, bucket| usize::from(quorum.resolve(replicas, bucket).unwrap_or(replicas));
    properties.coordinator.is_per_site()
        && !cluster.map.layout().has_sites()
        && count(r, properties.r) + count(Quorum::Default, properties.w) <= usize::from(replicas)
}

/// Returns the time at which a read with `deadline` stops waiting for an owner at its site.
pub(crate) fn site_wait_end(now: Instant, deadline: Instant) -> Instant {
    now + deadline.since(now) / 2
}

/// Returns `true` if `node` is at this node's site, and is [responsive](gramme_cluster::Link::is_responsive).
pub(crate) fn is_usable_at_site(local: &ShardContext<'_>, node: NodeId) -> bool {
    let link = local.cluster.link(node);
    link.is_responsive() && link.is_at_local_site()
}
