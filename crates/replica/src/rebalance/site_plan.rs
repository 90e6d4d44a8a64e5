//! Checks a plan against the sites, and finds the buckets whose guarantees it changes.

use std::cmp::Ordering;

use gramme_api::{CoordinatorScope, GuaranteeChange, GuaranteeEffect, PropertiesPatch, Scope, SiteError};
use gramme_cluster::ClusterState;
use gramme_object::BucketType;
use gramme_quorum::{MAX_REPLICAS, Quorum};
use gramme_ring::change::Roster;
use gramme_ring::{Layout, Site};

/// Returns `sites` in the order of a layout, if they are valid.
pub(super) fn sorted(sites: &[Site]) -> Result<Vec<Site>, SiteError> {
    let mut sites = sites.to_vec();
    sites.sort_by(|one, other| one.name.cmp(&other.name));
    let is_valid = sites.is_sorted_by(|one, other| one.name < other.name)
        && sites.iter().all(|site| !site.name.is_empty())
        && (1..=MAX_REPLICAS).contains(&Site::total_replicas(&sites).into());
    if is_valid { Ok(sites) } else { Err(SiteError::Invalid) }
}

/// Returns the replicas that each site of the planned `roster` gets.
///
/// A site gets fewer than it states only if it had no more in the roster `remaining`, which lacks the lost members.
pub(super) fn planned_sites(roster: &Roster, remaining: &Roster) -> Result<Vec<Site>, SiteError> {
    for member in roster.members.iter().filter(|member| !roster.leaving.contains(&member.id)) {
        let (node, site) = (member.id, member.site.clone());
        match roster.sites.iter().any(|known| known.name == site) {
            false if !site.is_empty() => return Err(SiteError::Unknown { node, site }),
            false if !roster.sites.is_empty() => return Err(SiteError::Missing(node)),
            _ => {}
        }
    }
    let before = Roster { sites: remaining.limited_sites(), ..Roster::default() };
    let planned = roster.limited_sites();
    for (stated, Site { name, replicas: nodes }) in roster.sites.iter().zip(&planned) {
        let is_unchanged = stated.replicas == remaining.replicas_at(name);
        if *nodes < if is_unchanged { before.replicas_at(name) } else { stated.replicas } {
            return Err(SiteError::TooFewNodes {
                site: name.clone(),
                replicas: stated.replicas,
                nodes: *nodes,
            });
        }
    }
    Ok(planned)
}

/// Returns the changes to the guarantees of buckets if the cluster gets the given `sites`.
pub(super) fn guarantee_changes(cluster: &ClusterState, sites: &[Site]) -> Vec<GuaranteeChange> {
    let layout = cluster.map.layout();
    if sites == layout.roster().sites {
        return Vec::new();
    }
    let mut overrides = cluster.buckets.all_overrides();
    for bucket_type in BucketType::ALL {
        let scope = Scope { bucket_type: bucket_type.name().to_owned(), bucket: None };
        if overrides.iter().all(|(other, _)| *other != scope) {
            overrides.push((scope, PropertiesPatch::default()));
        }
    }
    overrides.retain(|(scope, _)| scope.bucket_type != BucketType::Strict.name());
    overrides.sort_by(|(one, _), (other, _)| one.cmp(other));
    let mut changes = Vec::new();
    for (scope, patch) in overrides {
        let becomes_local = !layout.has_sites() && scope.bucket.is_none() && patch.coordinator.is_none();
        let effects = becomes_local.then_some(GuaranteeEffect::BecomesLocal).into_iter();
        let effects = effects.chain(effects_on_quorums(layout, sites, &scope, &patch));
        changes.extend(effects.map(|effect| GuaranteeChange { scope: scope.clone(), effect }));
    }
    changes
}

fn effects_on_quorums(
    layout: &Layout,
    sites: &[Site],
    scope: &Scope,
    patch: &PropertiesPatch,
) -> Vec<GuaranteeEffect> {
    let mut quorums = vec![("pr", patch.pr), ("pw", patch.pw)];
    // The layout file replaces the quorums with which a type has imitated sites.
    if scope.bucket.is_some() || patch.coordinator != Some(CoordinatorScope::Zone) {
        quorums.extend([("r", patch.r), ("w", patch.w)]);
    }
    let mut effects = Vec::new();
    for (property, quorum) in quorums {
        let Some(Quorum::Count(count @ 2..)) = quorum else { continue };
        let fits = sites.iter().any(|site| site.replicas >= count);
        if property.ends_with('w') && fits && max_owners_at_site(layout) < count.into() {
            effects.push(GuaranteeEffect::FitsOneSite { property, count });
        }
        for Site { name, replicas } in
            sites.iter().filter(|site| site.replicas != layout.roster().replicas_at(&site.name))
        {
            let site = name.clone();
            effects.extend(match replicas.cmp(&count) {
                Ordering::Less if *replicas > 0 => {
                    Some(GuaranteeEffect::ExceedsSite { property, count, site })
                }
                Ordering::Equal => Some(GuaranteeEffect::NeedsWholeSite { property, count, site }),
                Ordering::Less | Ordering::Greater => None,
            });
        }
    }
    effects
}

/// Returns the most owners that any partition has at one site, or in one zone if there are no sites.
fn max_owners_at_site(layout: &Layout) -> usize {
    let in_partition = |partition| {
        let sites = layout.read_owners(partition).map(|owner| layout.site_of(owner));
        sites.clone().map(|site| sites.clone().filter(|other| *other == site).count()).max()
    };
    layout.partitions().filter_map(in_partition).max().unwrap_or(0)
}
