//! Descriptions of sites for plans and for the status.

use std::fmt;

use gramme_ring::change::Roster;
use gramme_ring::{Layout, NodeId, Site};

use super::ring::{describe_scope, scope_arguments};
use crate::Scope;

/// What a site can do without the others, as far as the layout decides that.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SiteSummary {
    pub name: String,
    /// The number of members that are not leaving.
    pub members: usize,
    /// The lowest number of owners that a partition has at the site.
    pub replicas: u8,
    /// Whether the site has a majority of every partition's owners, which strict keys need.
    pub has_owner_majority: bool,
    /// Whether the site has a majority of the members, which layout changes need.
    pub has_member_majority: bool,
}

impl SiteSummary {
    /// Describes the sites of `roster`, whose members own the partitions as in `layout`.
    pub fn all(layout: &Layout, roster: &Roster) -> Vec<Self> {
        let summary = |site: &Site| {
            let owners_at = |id| {
                layout.read_owners(id).filter(|owner| layout.site_of(*owner) == Some(&site.name)).count()
            };
            let members =
                roster.members_at(&site.name).filter(|member| !roster.leaving.contains(&member.id)).count();
            Self {
                name: site.name.clone(),
                members,
                replicas: layout.partitions().map(owners_at).min().unwrap_or(0) as u8,
                has_owner_majority: layout
                    .partitions()
                    .all(|id| 2 * owners_at(id) > layout.read_owners(id).count()),
                has_member_majority: 2 * members > roster.members.len() - roster.leaving.len(),
            }
        };
        roster.sites.iter().map(summary).collect()
    }
}

/// The state of one site, as the queried node sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SiteStatus {
    pub summary: SiteSummary,
    pub is_local: bool,
    /// The number of members that are alive.
    pub up: usize,
    /// Whether it is another site, and both have replicas, or it has lost its own.
    pub is_source: bool,
    /// The Unix time in milliseconds until which the local site has this one's writes, if that is known.
    pub received_until_ms: Option<u64>,
    /// The age of that time, in milliseconds.
    pub lag_ms: Option<u64>,
    /// The failed members whose writes the others have delivered.
    pub left_out: Vec<NodeId>,
}

/// A difference that a plan makes to the guarantees of a bucket or bucket type.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GuaranteeChange {
    pub scope: Scope,
    pub effect: GuaranteeEffect,
}

/// The effect of the planned sites on some properties.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GuaranteeEffect {
    /// Requests no longer wait for other sites.
    BecomesLocal,
    /// The quorum `property` has required two sites, and one can now meet it.
    FitsOneSite { property: &'static str, count: u8 },
    /// The quorum `property` exceeds the replicas of `site`.
    ExceedsSite { property: &'static str, count: u8, site: String },
    /// The quorum `property` requires all replicas of `site`, even while one is down.
    NeedsWholeSite { property: &'static str, count: u8, site: String },
}

impl fmt::Display for GuaranteeChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (scope, arguments) = (describe_scope(&self.scope), scope_arguments(&self.scope));
        match &self.effect {
            GuaranteeEffect::BecomesLocal => write!(
                f,
                "in {scope}, a read can miss recent writes of other sites, and commands are atomic only within a site. To \
                 prevent that, first run `gramme props {arguments} coordinator=cluster`"
            ),
            GuaranteeEffect::FitsOneSite { property, count } => write!(
                f,
                "in {scope}, {property}={count} no longer requires two sites. To keep that, first run `gramme props \
                 {arguments} zones=2`"
            ),
            GuaranteeEffect::ExceedsSite { property, count, site } => {
                write!(
                    f,
                    "in {scope}, {property}={count} exceeds the replicas of {site}, which cannot serve it alone"
                )
            }
            GuaranteeEffect::NeedsWholeSite { property, count, site } => write!(
                f,
                "in {scope}, {property}={count} needs another site while a node of {site} is down. To avoid that, run \
                 `gramme props {arguments} {property}=quorum`"
            ),
        }
    }
}
