//! Keeps the cluster version at or below the version that every member supports (`docs/upgrade.md`).
//!
//! Once the cluster version is raised, nodes use formats that older releases cannot read. A node can be
//! downgraded at any moment before that, so no single check is enough:
//!
//! 1. A plan is staged, committed and proposed again only while every affected node has announced support in its
//!    current run.
//! 2. A member does not vote for a version that it does not support (`consensus.rs`).
//! 3. A majority can still decide while another member is being downgraded. That member stops as soon as a layout
//!    or a heartbeat tells it of the new version.

use gramme_api::{NodeTooOld, PlanChange, PlanError};
use gramme_base::{ClusterVersion, planted};
use gramme_ring::change::LayoutDelta;
use gramme_ring::{Member, NodeId};
use gramme_shard::ShardContext;
use gramme_step::Effect;

use crate::global::GlobalStep;

impl GlobalStep<'_> {
    /// Tells the driver to stop and returns `true` if this node does not support the cluster version `version`.
    pub(crate) fn stop_if_too_old(&mut self, version: ClusterVersion) -> bool {
        let cx = &mut self.shard.cx;
        let Err(error) = NodeTooOld::check(version, cx.config.supported_version) else { return false };
        cx.out.push(Effect::TooOld(error));
        true
    }
}

/// Returns the cluster version that results from `changes`, or an error if they cannot be staged.
pub(super) fn planned_version(
    local: &ShardContext<'_>,
    changes: &[PlanChange],
) -> Result<ClusterVersion, PlanError> {
    let current = local.cluster.map.layout().cluster_version();
    if !changes.contains(&PlanChange::Upgrade) {
        return check_last_announced(local, changes, current).map(|()| current);
    }
    if changes.len() > 1 {
        return Err(PlanError::UpgradeNotExclusive);
    }
    let members = announced_versions(local, local.cluster.map.members().iter().map(|member| member.id))?;
    let newer = members.iter().map(|(_, version)| *version).filter(|version| *version > current);
    let target = newer.min().ok_or(PlanError::NoUpgrade(current))?;
    require(members, target)?;
    check_unassigned(local, target).map(|()| target)
}

/// Checks that every node that is affected by `changes` currently supports the cluster version of
/// `delta`, which carries them out.
pub(super) fn check_commit(
    local: &ShardContext<'_>,
    changes: &[PlanChange],
    delta: &LayoutDelta,
) -> Result<(), PlanError> {
    let version = delta.cluster_version;
    // Every release supports the first version. An empty delta aborts `changes`, which needs only a majority.
    if version == ClusterVersion::FIRST || *delta == local.cluster.map.layout().empty_delta() {
        return Ok(());
    }
    check_last_announced(local, changes, version)?;
    let members = if changes.contains(&PlanChange::Upgrade) { local.cluster.map.members() } else { &[] };
    let nodes = members.iter().map(|member| member.id).chain(added_nodes(changes));
    require(announced_versions(local, nodes)?, version)?;
    if changes.contains(&PlanChange::Upgrade) { check_unassigned(local, version) } else { Ok(()) }
}

/// Rejects connected nodes that have joined, are not members, and announce less than `required`.
///
/// Such a node serves clients, and the upgrade would stop it. An unreachable one does not block the upgrade.
fn check_unassigned(local: &ShardContext<'_>, required: ClusterVersion) -> Result<(), PlanError> {
    let layout = local.cluster.map.layout();
    let nodes =
        local.cluster.members.joined().filter(|node| !layout.is_member(*node) && !layout.is_removed(*node));
    require(nodes.filter_map(|node| Some((node, announced_version(local, node)?))).collect(), required)
}

/// Returns the version that `node` has announced in its current run, if any.
fn announced_version(local: &ShardContext<'_>, node: NodeId) -> Option<ClusterVersion> {
    match node == local.cx.local_id() {
        true => Some(local.cx.config.supported_version),
        false => local.cluster.peers.announced_version(node, local.cx.now.monotonic),
    }
}

/// Rejects added nodes whose last heartbeat, however old, announced less than `required`.
///
/// Such a node has stopped itself, so it would otherwise only be reported as unreachable.
fn check_last_announced(
    local: &ShardContext<'_>,
    changes: &[PlanChange],
    required: ClusterVersion,
) -> Result<(), PlanError> {
    let last_announced = |node| Some((node, local.cluster.peers.heartbeat(node)?.supported_version));
    require(added_nodes(changes).filter_map(last_announced).collect(), required)
}

fn added_nodes(changes: &[PlanChange]) -> impl Iterator<Item = NodeId> {
    changes.iter().filter_map(|change| match change {
        PlanChange::Add(Member { id: new, .. }) | PlanChange::Replace { new, .. } => Some(*new),
        _ => None,
    })
}

/// Returns the version that each of `nodes` has announced in its current run, or fails if any has not.
fn announced_versions(
    local: &ShardContext<'_>,
    nodes: impl Iterator<Item = NodeId>,
) -> Result<Vec<(NodeId, ClusterVersion)>, PlanError> {
    let mut known = Vec::new();
    let mut unknown = Vec::new();
    for node in nodes {
        match announced_version(local, node) {
            Some(version) => known.push((node, version)),
            None => unknown.push(node),
        }
    }
    if unknown.is_empty() { Ok(known) } else { Err(PlanError::VersionUnknown(unknown)) }
}

/// Fails with those of `nodes` whose supported version is below `required`.
fn require(mut nodes: Vec<(NodeId, ClusterVersion)>, required: ClusterVersion) -> Result<(), PlanError> {
    nodes.retain(|(_, supported)| *supported < required && !planted!(UpgradeWithoutSupport));
    if nodes.is_empty() { Ok(()) } else { Err(PlanError::NodesTooOld { required, nodes }) }
}
