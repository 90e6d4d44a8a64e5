//! Chooses the site whose owners form the quorum of a request, and the owners there that it can do without.
//!
//! # Problem
//!
//! A quorum of all N owners makes each site depend on the others. Smaller numbers, such as two of four, do not overlap, and fit
//! a site only until the layout changes.
//!
//! # Design
//!
//! A request counts only the owners at one site, so reads and writes overlap there. That is the node's own site, unless it cannot
//! form the quorum and another one can.
//!
//! A majority of two owners is both of them, so one failure would stop the site. Exactly half of the owners therefore suffice while
//! the others are *excused*. An owner is excused only if it serves nothing by itself, and has no write that the others lack:
//!
//! - No witness reaches it. A node that is merely suspect may be serving alone, having excused this one.
//! - It reports that it does not count toward quorums, and has no provisional replicas.
//! - It is degraded, and reports that its site has its writes.
//!
//! A fallback comes first, because it keeps a second copy. A number, such as `w=2`, is never lowered.

use gramme_base::planted;
use gramme_quorum::{Quorum, QuorumSets, ReplicaSet, SiteRequirement, ZoneRequirement};
use gramme_ring::{NodeId, PartitionId};
use gramme_step::Instant;
use gramme_wire::peer::Heartbeat;

use crate::{ClusterState, PartitionMap, Path, QuorumSpec};

/// The owners whose replies a request needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QuorumScope {
    /// The quorums refer to all N owners.
    Cluster,
    /// The quorums refer to the owners at one site. The others receive a write without counting.
    Site(SiteQuorum),
    /// Like `Cluster`, but a write also needs a majority at one site, so that the reads there find it.
    ClusterAndSite(SiteQuorum),
}

/// The owners at one site that count toward a request's quorum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SiteQuorum {
    /// The site's first member, which identifies it. A member's site never changes.
    pub site: NodeId,
    /// The replica indexes of the excused owners in each owner set, with one bit per index.
    excused: [u32; 2],
    /// Whether the quorum may be reached, or the choice may still change.
    is_possible: bool,
}

/// The ability of a site to form a quorum. Lower is better.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Outlook {
    Ready,
    /// It depends on the witnesses of a suspect owner, or on the verification of a provisional one. Either takes up to two seconds.
    Undecided,
    /// The quorum needs a degraded owner.
    Slow,
    Unavailable,
}

/// The use of one owner for a quorum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum OwnerState {
    Usable,
    Slow {
        is_excused: bool,
    },
    Excused,
    Suspect,
    /// The owner may be serving, but not this request.
    Unusable,
}

/// The owners at one site, within one owner set of a partition.
struct SiteOwners {
    /// The replica index and the ID of each owner that has not been removed.
    owners: Vec<(usize, NodeId)>,
    /// The number of owners of which a majority is needed. It includes removed ones, whose writes a single other owner may have.
    size: usize,
}

impl SiteOwners {
    /// Returns the number of replies that `quorum` requires if no owner is excused.
    fn required(&self, quorum: Quorum) -> usize {
        let size = self.size as u8;
        usize::from(quorum.resolve(size, Quorum::Majority).unwrap_or(size)).min(self.owners.len())
    }
}

impl PartitionMap {
    fn site_owners(&self, set: &[NodeId], site: NodeId) -> SiteOwners {
        let layout = self.layout();
        let name = layout.site_of(site);
        let owners: Vec<_> =
            self.surviving(set).enumerate().filter(|(_, owner)| layout.site_of(*owner) == name).collect();
        // The site of a removed node is not recorded.
        let removed = set.len() - self.surviving(set).count();
        let stated = usize::from(name.map_or(0, |name| layout.roster().replicas_at(name)));
        SiteOwners { size: stated.clamp(owners.len(), owners.len() + removed), owners }
    }

    /// Returns the positions of the owners that count at `site`, and the number of them that `quorum` requires.
    pub(crate) fn site_share(
        &self,
        partition: PartitionId,
        quorum: Quorum,
        site: SiteQuorum,
    ) -> SiteRequirement {
        let (current, pending) = self.owner_sets(partition);
        let mut share = SiteRequirement {
            positions: [0; 2],
            required: [0; 2],
            is_exclusive: true,
            may_change: site.is_possible,
        };
        for (at, set) in std::iter::once(current).chain(pending).enumerate() {
            let owners = self.site_owners(set, site.site);
            share.positions[at] = mask(owners.owners.iter().map(|(index, _)| *index)) & !site.excused[at];
            share.required[at] = (owners.required(quorum) as u8).min(share.positions[at].count_ones() as u8);
        }
        share
    }

    /// Returns the owners to query for a read at `site`.
    pub(crate) fn site_read_sets(
        &self,
        partition: PartitionId,
        r: QuorumSpec,
        site: SiteQuorum,
    ) -> QuorumSets {
        let share = self.site_share(partition, r.quorum, site);
        let all = self.surviving(self.owner_sets(partition).0).enumerate();
        let counted = all.filter(|(index, _)| mask([*index]) & share.positions[0] != 0);
        QuorumSets {
            current: ReplicaSet {
                owners: counted.map(|(_, owner)| owner).collect(),
                required: share.required[0].max(1),
            },
            pending: None,
            zones: ZoneRequirement::default(),
            site: Some(SiteRequirement { positions: [u32::MAX; 2], required: [0; 2], ..share }),
        }
    }

    /// Returns the first member at the site of `node`, which identifies that site.
    pub fn site_id(&self, node: NodeId) -> Option<NodeId> {
        self.layout().is_member(node).then(|| self.members()[usize::from(self.zone(node))].id)
    }

    /// Returns the number of replicas to which the quorums of a request at `node` refer by default.
    ///
    /// That is N if there are no sites. A node whose site has no replicas uses another one.
    pub fn local_replicas(&self, node: NodeId) -> u8 {
        let roster = self.layout().roster();
        let own =
            self.layout().site_of(node).map(|site| roster.replicas_at(site)).filter(|replicas| *replicas > 0);
        own.or_else(|| roster.sites.iter().map(|site| site.replicas).max())
            .unwrap_or(self.replication_factor())
    }

    /// Returns `true` if the layout has sites, and the site of `node` has enough replicas for `quorum`.
    pub fn fits_site(&self, node: NodeId, quorum: Quorum) -> bool {
        self.layout().has_sites()
            && quorum != Quorum::All
            && quorum.resolve(self.local_replicas(node), Quorum::Majority).is_ok()
    }

    /// Returns `true` if a request at `node` can meet `spec` within a site.
    pub fn is_site_quorum(&self, node: NodeId, spec: QuorumSpec) -> bool {
        spec.zones <= 1 && self.fits_site(node, spec.quorum) && self.fits_site(node, spec.primaries)
    }
}

fn mask(indexes: impl IntoIterator<Item = usize>) -> u32 {
    indexes.into_iter().fold(0, |mask, index| mask | 1_u32.unbounded_shl(index as u32))
}

/// One node's view of the quorums that each site can form for a request.
#[derive(Clone, Copy, Debug)]
pub struct SiteView<'a> {
    pub cluster: &'a ClusterState,
    pub local_id: NodeId,
    pub now: Instant,
    /// The quorums of the request. Its scope is ignored.
    pub spec: QuorumSpec,
    /// Whether fallbacks may replace owners.
    pub is_sloppy: bool,
    /// The owners that are reachable, but have failed the request.
    pub failed: &'a [NodeId],
}

impl SiteView<'_> {
    /// Returns the quorum at `site`. `is_eligible` says whether the local replica of `partition` counts.
    pub fn quorum_at(
        &self,
        site: NodeId,
        partition: PartitionId,
        is_eligible: bool,
    ) -> (Outlook, SiteQuorum) {
        let (current, pending) = self.cluster.map.owner_sets(partition);
        let mut outlook = Outlook::Ready;
        let mut excused = [0; 2];
        for (at, set) in std::iter::once(current).chain(pending).enumerate() {
            let owners = self.cluster.map.site_owners(set, site);
            let state =
                |(index, owner): &(usize, NodeId)| (*index, self.state_of(*owner, partition, is_eligible));
            let states: Vec<_> = owners.owners.iter().map(state).collect();
            let (of_set, excused_in_set) =
                self.assess(&owners, &states, || self.fallbacks_at(site, partition));
            outlook = outlook.max(of_set);
            excused[at] = excused_in_set;
        }
        (outlook, SiteQuorum { site, excused, is_possible: outlook != Outlook::Unavailable })
    }

    /// Returns the quorum at the site of `home` unless another site's is better, or `None` if no site has owners in every set.
    ///
    /// Among other sites, it prefers that of the owner with the lowest `rank`.
    pub fn choose<R: Ord>(
        &self,
        home: NodeId,
        partition: PartitionId,
        is_eligible: bool,
        rank: impl Fn(NodeId) -> R,
    ) -> Option<(Outlook, SiteQuorum)> {
        let map = &self.cluster.map;
        let (current, pending) = map.owner_sets(partition);
        let has_owners = |site: &NodeId| {
            std::iter::once(current).chain(pending).all(|set| !map.site_owners(set, *site).owners.is_empty())
        };
        let quorum_of =
            |node| Some(self.quorum_at(map.site_id(node).filter(has_owners)?, partition, is_eligible));
        let own = quorum_of(home);
        if own.is_some_and(|(outlook, _)| outlook <= Outlook::Undecided) {
            return own;
        }
        let mut owners: Vec<NodeId> = map.surviving(current).collect();
        owners.sort_by_key(|owner| (!self.cluster.link(*owner).is_responsive(), rank(*owner)));
        own.into_iter().chain(owners.into_iter().filter_map(quorum_of)).min_by_key(|(outlook, _)| *outlook)
    }

    /// Returns the outlook of one owner set, and the mask of the owners that it excuses.
    fn assess(
        &self,
        owners: &SiteOwners,
        states: &[(usize, OwnerState)],
        fallbacks: impl Fn() -> usize,
    ) -> (Outlook, u32) {
        let count =
            |matches: fn(OwnerState) -> bool| states.iter().filter(|(_, state)| matches(*state)).count();
        let usable = count(|state| state == OwnerState::Usable);
        let slow = count(|state| matches!(state, OwnerState::Slow { .. }));
        let suspect = count(|state| state == OwnerState::Suspect);
        let has_quorum = |replying: usize| {
            let replaced = || fallbacks().min(states.len() - replying.max(usable + slow));
            let required = owners.required(self.spec.quorum);
            // Fallbacks alone have none of the data.
            replying >= owners.required(self.spec.primaries).max(1)
                && (replying >= required || replying + replaced() >= required)
        };
        if has_quorum(usable) {
            return (Outlook::Ready, 0);
        }
        let is_excused = |state| matches!(state, OwnerState::Excused | OwnerState::Slow { is_excused: true });
        let is_half = |replying: usize| {
            let may_be_lowered = |quorum| quorum == Quorum::Majority || owners.required(quorum) <= replying;
            replying > 0
                && 2 * replying == owners.size
                && replying + count(is_excused) == states.len()
                && may_be_lowered(self.spec.quorum)
                && may_be_lowered(self.spec.primaries)
        };
        if is_half(usable) {
            let excused = states.iter().filter(|(_, state)| is_excused(*state));
            return (Outlook::Ready, mask(excused.map(|(index, _)| *index)));
        }
        let outlook = match () {
            () if suspect > 0 && (has_quorum(usable + suspect) || is_half(usable + suspect)) => {
                Outlook::Undecided
            }
            () if has_quorum(usable + slow) => Outlook::Slow,
            () => Outlook::Unavailable,
        };
        (outlook, 0)
    }

    fn state_of(&self, owner: NodeId, partition: PartitionId, is_local_eligible: bool) -> OwnerState {
        let Self { cluster, now, .. } = *self;
        let link = cluster.link(owner);
        if !link.is_alive() {
            let route = cluster.coordination.route(owner);
            return match route.path {
                _ if planted!(ExcuseSuspectOwner) => OwnerState::Excused,
                Path::None => OwnerState::Excused,
                Path::Via(_) if !route.is_returning(now) => OwnerState::Unusable,
                Path::Direct | Path::Via(_) | Path::Unknown => OwnerState::Suspect,
            };
        }
        let is_eligible = if link.is_local() {
            is_local_eligible
        } else {
            cluster.peers.is_eligible_for(owner, partition, now)
        };
        let may_be_provisional = || {
            let is_passive =
                |heartbeat: &Heartbeat| cluster.site_reports.is_passive(owner, heartbeat.process);
            !link.is_local()
                && !cluster.peers.heartbeat(owner).is_some_and(is_passive)
                && !planted!(ExcuseProvisionalOwner)
        };
        match () {
            () if !is_eligible && may_be_provisional() => OwnerState::Suspect,
            () if !is_eligible => OwnerState::Excused,
            () if self.failed.contains(&owner) => OwnerState::Unusable,
            () if link.is_slow() => {
                OwnerState::Slow { is_excused: cluster.site_reports.is_dispensable(owner) }
            }
            () => OwnerState::Usable,
        }
    }

    /// Returns the number of members at `site` that can replace an owner of `partition`.
    fn fallbacks_at(&self, site: NodeId, partition: PartitionId) -> usize {
        let Self { cluster, now, .. } = *self;
        let layout = cluster.map.layout();
        let is_usable = |node: &&NodeId| {
            let is_eligible = match **node == self.local_id {
                true => cluster.totals.all_eligible,
                false => cluster.peers.is_quorum_eligible(**node, now),
            };
            is_eligible
                && layout.site_of(**node) == layout.site_of(site)
                && cluster.link(**node).is_responsive()
                && !cluster.map.is_leaving(**node)
                && !self.failed.contains(node)
        };
        cluster.map.fallbacks(partition).iter().filter(|_| self.is_sloppy).filter(is_usable).count()
    }
}
