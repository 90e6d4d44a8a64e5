//! Sites: groups of members that each hold a stated number of replicas of every partition.
//!
//! Zones only spread the replicas, so the number that one zone gets depends on all other zones. A site states its own number,
//! and requests can therefore rely on a quorum within it.

use alloc::string::String;
use alloc::vec::Vec;

use crate::assignment::Assignment;
use crate::layout::Roster;
use crate::{Layout, Member, NodeId};

/// A group of members, such as a data center, with its own replicas of every partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Site {
    pub name: String,
    /// The number of owners that each partition has at the site. With 0, its members only vote.
    pub replicas: u8,
}

impl Site {
    /// Creates a site.
    #[must_use]
    pub fn new(name: impl Into<String>, replicas: u8) -> Self {
        Self { name: name.into(), replicas }
    }

    /// Returns the replicas of all `sites` together, or 255 if there are more.
    #[must_use]
    pub fn total_replicas(sites: &[Self]) -> u8 {
        sites.iter().fold(0, |total, site| total.saturating_add(site.replicas))
    }
}

impl Roster {
    /// Returns the members at `site`.
    pub fn members_at<'a>(&'a self, site: &'a str) -> impl Iterator<Item = &'a Member> + Clone {
        self.members.iter().filter(move |member| member.site == site)
    }

    /// Returns the stated replicas of `site`, or 0 if it does not exist.
    #[must_use]
    pub fn replicas_at(&self, site: &str) -> u8 {
        self.sites.iter().find(|other| other.name == site).map_or(0, |site| site.replicas)
    }

    /// Returns the sites, each with at most as many replicas as it has members that may own partitions.
    #[must_use]
    pub fn limited_sites(&self) -> Vec<Site> {
        let limit = |site: &Site| {
            let nodes = self.members_at(&site.name).filter(|member| self.as_planned(member).weight > 0);
            Site::new(&*site.name, nodes.take(site.replicas.into()).count() as u8)
        };
        self.sites.iter().map(limit).collect()
    }
}

impl Layout {
    /// Returns `true` if the layout states the replicas of each site.
    #[must_use]
    pub const fn has_sites(&self) -> bool {
        !self.roster.sites.is_empty()
    }

    /// Returns the [site or zone](Member::site_or_zone) of `node`, or `None` unless it is a member.
    #[must_use]
    pub fn site_of(&self, node: NodeId) -> Option<&str> {
        self.member(node).map(Member::site_or_zone)
    }

    /// Returns a copy for a client that does not know sites, in which each member's site is its zone.
    #[must_use]
    pub fn with_sites_as_zones(mut self) -> Self {
        self.roster.sites.clear();
        for member in self.roster.members.iter_mut().filter(|member| !member.site.is_empty()) {
            member.zone = core::mem::take(&mut member.site);
        }
        self
    }

    /// Returns `assignment` as each site that has a part in it sees it, with only that site's members.
    pub(crate) fn site_assignments(&self, assignment: &Assignment) -> Vec<Assignment> {
        let mut sites: Vec<&str> = assignment.all_owners().filter_map(|owner| self.site_of(owner)).collect();
        sites.retain(|_| self.has_sites());
        sites.sort_unstable();
        sites.dedup();
        let at_site = |site: &str| {
            let keep = |owners: &[NodeId]| -> Vec<NodeId> {
                owners.iter().copied().filter(|owner| self.site_of(*owner) == Some(site)).collect()
            };
            match assignment {
                Assignment::Stable(owners) => Assignment::Stable(keep(owners)),
                Assignment::WriteBothReadOld { from, to } => {
                    Assignment::WriteBothReadOld { from: keep(from), to: keep(to) }
                }
                Assignment::WriteBothReadNew { from, to } => {
                    Assignment::WriteBothReadNew { from: keep(from), to: keep(to) }
                }
            }
        };
        sites.into_iter().map(at_site).collect()
    }
}
