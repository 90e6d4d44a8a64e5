//! Plans for membership and ownership changes: an operator stages changes, reviews their effects, and commits
//! them together.
//!
//! A plan applies to the current layout and is committed while no partitions are moving. The node on which it
//! was staged keeps it in memory and discards it if another layout is decided first, so that only reviewed
//! effects are committed. A commit is one Paxos decision. After that, partitions move without further
//! commands. Canceling returns the partitions that have not arrived yet to their old owners.
//!
//! A response to the operator must remain true. If too few members respond to a commit, it is withdrawn,
//! unless some may already have accepted it. In that case it stays open until a decision is made. Discarding
//! such a plan proposes an empty delta in its place.

use std::collections::{BTreeMap, BTreeSet};

use gramme_api::{
    MAX_PLAN_CHANGES, PlanChange, PlanCommand, PlanError, PlanNode, PlanView, Response, SiteError,
    SiteSummary,
};
use gramme_base::Codec;
use gramme_gossip::MemberState;
use gramme_ring::change::{Assignment, LayoutDelta, LayoutId, MAX_SPLITS, PartitionChange, Roster};
use gramme_ring::{
    Layout, LayoutError, MAX_DEPTH, Member, NodeId, PartitionId, PlanError as PlacementError, PlanOutput,
    PlanRequest, Site, plan,
};
use gramme_shard::ShardContext;
use gramme_step::{ClientRequestId, Instant, StepContext, Timer};

use crate::rebalance::consensus::LayoutConsensus;
use crate::rebalance::{site_plan, upgrade};

/// How long an operator's submitted layout change waits for consensus before the request fails, in
/// milliseconds.
const COMMIT_TIMEOUT_MS: u32 = 10_000;
/// The interval at which a cluster layout change that is still waiting for consensus is proposed again, in
/// microseconds.
const PROPOSE_INTERVAL_US: u64 = 250_000;

#[derive(Debug, Default)]
pub(crate) struct PlanManager {
    staged: Option<StagedPlan>,
    pending: Option<PendingCommit>,
    /// A cluster layout change that an operator submitted on this node and that may still be decided,
    /// although the request has already ended.
    undecided: Option<LayoutDelta>,
}

/// A set of cluster layout changes that an operator has prepared but not yet submitted, with a preview of
/// their effects.
#[derive(Clone, Debug)]
struct StagedPlan {
    delta: LayoutDelta,
    view: PlanView,
}

/// A layout change that an operator has submitted and that is waiting for consensus.
#[derive(Debug)]
struct PendingCommit {
    request_id: ClientRequestId,
    staged: StagedPlan,
    deadline: Instant,
}

impl PlanManager {
    /// Runs an operator's command to stage, show, commit or discard a plan of cluster layout changes. Returns
    /// the layout delta to propose, if there is one.
    pub(crate) fn on_command(
        &mut self,
        local: &mut ShardContext<'_>,
        request_id: ClientRequestId,
        command: PlanCommand,
    ) -> Option<LayoutDelta> {
        let result = match command {
            // The commit could still succeed, and the response would then be wrong.
            PlanCommand::Stage(_) | PlanCommand::Discard | PlanCommand::DiscardIf(_)
                if self.pending.is_some() =>
            {
                Err(PlanError::Busy)
            }
            PlanCommand::Stage(changes) => self.stage(local, changes),
            PlanCommand::Show => self.staged(local).map(|staged| staged.view.clone()),
            PlanCommand::CommitIf(id) | PlanCommand::DiscardIf(id)
                if !self.staged(local).is_ok_and(|staged| staged.view.id() == id) =>
            {
                Err(PlanError::Changed)
            }
            PlanCommand::Discard | PlanCommand::DiscardIf(_) if self.undecided.is_some() => {
                return self.commit(local, request_id, Self::prepare_noop);
            }
            PlanCommand::Discard | PlanCommand::DiscardIf(_) => {
                self.staged(local).map(|staged| staged.view.clone()).inspect(|_| self.staged = None)
            }
            PlanCommand::Commit | PlanCommand::CommitIf(_) => {
                return self.commit(local, request_id, Self::prepare_commit);
            }
            PlanCommand::Preview(changes) => preview(local, changes).map(|plan| plan.view),
            PlanCommand::Apply { layout, changes } => {
                return self
                    .commit(local, request_id, |plans, local| plans.prepare_apply(local, layout, changes));
            }
            PlanCommand::Cancel => return self.commit(local, request_id, |_, local| prepare_cancel(local)),
            // Handled by the global step.
            PlanCommand::UnsafeRecover(_) => return None,
        };
        local.cx.reply(request_id, Response::Plan(result));
        None
    }

    fn stage(&mut self, local: &ShardContext<'_>, changes: Vec<PlanChange>) -> Result<PlanView, PlanError> {
        if let Some(error) = changes.iter().find_map(|change| validate_change(local, change)) {
            return Err(error);
        }
        self.staged.take_if(|staged| staged.view.layout != local.cluster.map.layout().id());
        let before = self.staged.as_ref().map(|staged| &staged.view.changes[..]).unwrap_or_default();
        let all = merge_changes(before, changes);
        // If the new changes are invalid, the staged plan stays unchanged.
        let staged = checked(local, all)?;
        let view = staged.view.clone();
        self.staged = (!view.changes.is_empty()).then_some(staged);
        Ok(view)
    }

    fn staged(&mut self, local: &ShardContext<'_>) -> Result<&StagedPlan, PlanError> {
        let layout_id = local.cluster.map.layout().id();
        if let Some(StagedPlan { view, .. }) = self.staged.take_if(|staged| staged.view.layout != layout_id) {
            // The layout changes constantly during transfers, so a plan that only force-removes nodes is
            // recomputed.
            if !only_force_removes(&view.changes) {
                return Err(PlanError::StalePlan);
            }
            self.staged = Some(staged(local, view.changes)?);
        }
        self.staged.as_ref().ok_or(PlanError::Empty)
    }

    fn prepare_commit(&mut self, local: &ShardContext<'_>) -> Result<StagedPlan, PlanError> {
        check_commit(local, self.staged(local)?.clone())
    }

    fn prepare_apply(
        &mut self,
        local: &ShardContext<'_>,
        layout: LayoutId,
        changes: Vec<PlanChange>,
    ) -> Result<StagedPlan, PlanError> {
        if self.staged(local).is_ok() {
            return Err(PlanError::AlreadyStaged);
        }
        if layout != local.cluster.map.layout().id() {
            return Err(PlanError::StalePlan);
        }
        check_commit(local, preview(local, changes)?)
    }

    /// Prepares an empty cluster layout change that, once decided, prevents an earlier undecided change from
    /// taking effect. Once it is decided, the undecided delta can no longer be.
    fn prepare_noop(&mut self, local: &ShardContext<'_>) -> Result<StagedPlan, PlanError> {
        let view = self.staged(local).map_or_else(|_| current_view(local), |staged| staged.view.clone());
        Ok(StagedPlan { delta: local.cluster.map.layout().empty_delta(), view })
    }

    fn commit(
        &mut self,
        local: &mut ShardContext<'_>,
        request_id: ClientRequestId,
        staged: impl FnOnce(&mut Self, &ShardContext<'_>) -> Result<StagedPlan, PlanError>,
    ) -> Option<LayoutDelta> {
        let staged = match self.pending {
            Some(_) => Err(PlanError::Busy),
            None if !local.can_vote() => Err(PlanError::CannotVote),
            None => staged(self, local),
        };
        let staged = match staged {
            Ok(staged) => staged,
            Err(error) => {
                local.cx.reply(request_id, Response::Plan(Err(error)));
                return None;
            }
        };
        let deadline = local.cx.deadline_after(COMMIT_TIMEOUT_MS);
        local.cx.timers.set(local.cx.now.monotonic + PROPOSE_INTERVAL_US, Timer::Plan);
        let delta = staged.delta.clone();
        self.pending = Some(PendingCommit { request_id, staged, deadline });
        Some(delta)
    }

    /// Returns an operator's pending layout change to propose again, or fails the operator's request if the
    /// change has timed out or become invalid.
    ///
    /// After the timeout the delta is withdrawn, so that it does not take effect after a failure was reported
    /// to the operator.
    pub(crate) fn on_timer(
        &mut self,
        local: &mut ShardContext<'_>,
        consensus: &mut LayoutConsensus,
    ) -> Option<LayoutDelta> {
        let PendingCommit { staged: StagedPlan { delta, view }, deadline, .. } = self.pending.as_ref()?;
        let delta = delta.clone();
        let now = local.cx.now.monotonic;
        // A node that is being force-removed may have responded since. It may have been this node that was
        // isolated.
        let invalid = view.changes.iter().find_map(|change| validate_change(local, change));
        let invalid = invalid.or_else(|| upgrade::check_commit(local, &view.changes, &delta).err());
        if now < *deadline && invalid.is_none() {
            local.cx.timers.set(now + PROPOSE_INTERVAL_US, Timer::Plan);
            return Some(delta);
        }
        if !consensus.withdraw(&delta) {
            self.undecided.get_or_insert(delta);
        }
        let error = if self.undecided.is_some() {
            PlanError::OutcomeUnknown
        } else {
            invalid.unwrap_or(PlanError::NoMajority)
        };
        self.complete(local.cx, Err(error));
        None
    }

    /// Responds to the operator whose layout change is waiting for consensus, if a newly adopted layout has
    /// applied or superseded that change.
    pub(crate) fn on_layout(&mut self, cx: &mut StepContext, before: &Layout, layout: &Layout) {
        let is_made_by = |delta: &LayoutDelta| before.apply(delta).is_ok_and(|next| next == *layout);
        let undecided = self.undecided.take_if(|delta| layout.id() >= delta.layout_id);
        let Some(PendingCommit { staged, .. }) = &self.pending else { return };
        if layout.id() < staged.delta.layout_id {
            return;
        }
        let is_ours = is_made_by(&staged.delta);
        let result = match undecided {
            _ if is_ours => Ok(staged.view.clone()),
            Some(undecided) if is_made_by(&undecided) => Err(PlanError::Committed),
            _ if layout.id() == staged.delta.layout_id => Err(PlanError::StalePlan),
            // This node skipped the layout version that the delta would have produced.
            _ => Err(PlanError::LayoutChanged),
        };
        if is_ours {
            self.staged = None;
        }
        self.complete(cx, result);
    }

    fn complete(&mut self, cx: &mut StepContext, result: Result<PlanView, PlanError>) {
        if let Some(pending) = self.pending.take() {
            cx.reply(pending.request_id, Response::Plan(result));
        }
    }
}

/// Computes a plan that consists only of `changes`.
fn preview(local: &ShardContext<'_>, changes: Vec<PlanChange>) -> Result<StagedPlan, PlanError> {
    match changes.iter().find_map(|change| validate_change(local, change)) {
        Some(error) => Err(error),
        None => checked(local, changes),
    }
}

/// Computes the plan for `changes`, if they can be combined.
fn checked(local: &ShardContext<'_>, changes: Vec<PlanChange>) -> Result<StagedPlan, PlanError> {
    if changes.len() > MAX_PLAN_CHANGES {
        return Err(PlanError::TooMany);
    }
    check_split(local, &changes)?;
    staged(local, changes)
}

/// Returns `staged` if it can be committed now.
fn check_commit(local: &ShardContext<'_>, staged: StagedPlan) -> Result<StagedPlan, PlanError> {
    let changes = &staged.view.changes;
    check_split(local, changes)?;
    if let Some(error) = changes.iter().find_map(|change| validate_change(local, change)) {
        return Err(error);
    }
    upgrade::check_commit(local, changes, &staged.delta)?;
    let transferring = local.cluster.map.layout().transferring().count();
    if transferring > 0 && !only_force_removes(changes) {
        return Err(PlanError::TransfersInProgress { transferring });
    }
    // If old owners are down, all remaining nodes may be old or new owners, which leaves no fallback.
    let is_unreachable = |node: &&PlanNode| {
        let state = local.cluster.peers.state(node.id);
        node.id != local.cx.local_id()
            && (state == MemberState::Down || node.after > node.before && state != MemberState::Alive)
    };
    match staged.view.nodes.iter().find(is_unreachable) {
        Some(node) if !only_force_removes(changes) => Err(PlanError::NodeUnreachable(node.id)),
        _ => Ok(staged),
    }
}

/// Returns an error if `change` names an unknown node, force-removes a node that may still be healthy, or lowers N
/// below a stored quorum.
fn validate_change(local: &ShardContext<'_>, change: &PlanChange) -> Option<PlanError> {
    let ShardContext { cx, cluster, .. } = local;
    let layout = cluster.map.layout();
    match change {
        PlanChange::Add(Member { id: new, .. }) | PlanChange::Replace { new, .. } => {
            let is_known =
                layout.is_member(*new) || layout.is_removed(*new) || cluster.members.has_joined(*new);
            (!is_known).then_some(PlanError::NotJoined(*new))
        }
        // The node may have joined without ever becoming a member.
        PlanChange::ForceRemove(removed)
            if !layout.is_member(*removed) && !cluster.members.has_joined(*removed) =>
        {
            Some(PlanError::NotMember(*removed))
        }
        PlanChange::ForceRemove(removed)
            if *removed == cx.local_id() || cluster.peers.state(*removed) != MemberState::Down =>
        {
            Some(PlanError::NodeStillAlive(*removed))
        }
        // A force-removal can lower N too, but must always be possible.
        &PlanChange::Replicas(replicas) => check_quorums(local, replicas),
        PlanChange::Sites(sites) => check_quorums(local, Site::total_replicas(sites)),
        _ => None,
    }
}

/// Returns an error if `replicas` lowers N below a stored quorum.
fn check_quorums(local: &ShardContext<'_>, replicas: u8) -> Option<PlanError> {
    let is_lower = (1..local.cluster.map.layout().wanted_replication_factor()).contains(&replicas);
    local.cluster.buckets.all_overrides().into_iter().filter(|_| is_lower).find_map(|(scope, patch)| {
        Some(PlanError::QuorumTooLarge { scope, property: patch.quorum_above(replicas)?, replicas })
    })
}

/// Returns `true` if all `changes` force-remove nodes or revoke clients.
///
/// Such a plan does not wait for transfers. Other nodes take over the removed nodes' replicas once no
/// partitions are moving.
fn only_force_removes(changes: &[PlanChange]) -> bool {
    changes.iter().all(|change| matches!(change, PlanChange::ForceRemove(_) | PlanChange::Revoke(_)))
}

/// Returns a layout change that assigns the replicas of force-removed nodes to the remaining members, if all
/// are alive and no partitions are moving.
///
/// Returns `None` while partitions are moving, or while any member is unresponsive, because that member may
/// be lost too.
pub(super) fn replace_lost_owners(local: &ShardContext<'_>) -> Option<LayoutDelta> {
    let layout = local.cluster.map.layout();
    let is_alive = |member: &Member| local.cluster.link(member.id).is_alive();
    if !layout.is_under_replicated()
        || layout.transferring().next().is_some()
        || !layout.members().iter().all(is_alive)
    {
        return None;
    }
    let mut delta = delta_to(layout, &Target::from_changes(layout, &[]).ok()?);
    // Omit all other moves, because an operator may have canceled them.
    let is_removed = |node| layout.is_removed(node);
    let entry = |prefix| layout.assignment(PartitionId { prefix, depth: layout.depth() });
    let has_more = |entry: &Assignment| entry.read_set().len() > delta.replicas.into();
    delta.changes.retain(|(prefix, _)| {
        entry(*prefix).is_some_and(|entry| entry.all_owners().any(is_removed) || has_more(entry))
    });
    Some(delta)
}

/// Prepares the layout delta that returns all partitions still being copied to their old owners.
fn prepare_cancel(local: &ShardContext<'_>) -> Result<StagedPlan, PlanError> {
    let delta = local.cluster.map.layout().cancel_transfers().ok_or(PlanError::NoTransfers)?;
    Ok(StagedPlan { delta, view: current_view(local) })
}

/// The cluster membership and partition ownership that would result from an operator's proposed changes.
struct Target {
    roster: Roster,
    wanted_replicas: u8,
    layout: Layout,
    zone_imbalanced: usize,
}

impl Target {
    fn from_changes(layout: &Layout, changes: &[PlanChange]) -> Result<Self, PlanError> {
        if changes.contains(&PlanChange::Split) || changes.contains(&PlanChange::Upgrade) {
            // Neither moves data between nodes.
            return Ok(Self::unchanged(layout));
        }
        let mut roster = layout.roster().clone();
        let mut previous = layout.clone();
        let mut new_replicas = None;
        for change in changes {
            apply(change, &mut roster, &mut previous, &mut new_replicas)?;
        }
        // This comes last, so that a lost node can be replaced before or after its removal is staged.
        let lost: BTreeSet<NodeId> = changes.iter().filter_map(PlanChange::force_removed_node).collect();
        if !lost.is_empty() {
            roster = roster.without(&lost);
        }
        if new_replicas.is_some() && !roster.sites.is_empty() {
            return Err(PlanError::Sites(SiteError::ReplicasWithSites));
        }
        let remaining = layout.roster().without(&lost);
        let sites = site_plan::planned_sites(&roster, &remaining).map_err(PlanError::Sites)?;
        let wanted_replicas = match sites.is_empty() {
            true => new_replicas.unwrap_or(layout.wanted_replication_factor()),
            false => Site::total_replicas(&roster.sites),
        };
        let remaining_replicas = remaining.limit_replicas(layout.replication_factor());
        let replicas = match new_replicas {
            Some(replicas) if replicas != layout.wanted_replication_factor() => replicas,
            // Such a plan adds no owners.
            _ if only_force_removes(changes) => remaining_replicas,
            // Only lost nodes lower N. If other changes leave too few members, the placement fails.
            _ => roster.limit_replicas(wanted_replicas).max(remaining_replicas),
        };
        roster.members.sort_by_key(|member| member.id);
        roster.leaving.sort_unstable();
        let depth = layout.depth();
        let members: Vec<Member> = roster.members.iter().map(|member| roster.as_planned(member)).collect();
        let request =
            PlanRequest::new(&members, replicas, depth).with_sites(&sites).with_previous(Some(&previous));
        let PlanOutput { layout, zone_imbalanced, .. } = plan(&request)?;
        Ok(Self { roster, wanted_replicas, layout, zone_imbalanced: zone_imbalanced.len() })
    }

    fn unchanged(layout: &Layout) -> Self {
        Self {
            roster: layout.roster().clone(),
            wanted_replicas: layout.wanted_replication_factor(),
            layout: layout.clone(),
            zone_imbalanced: 0,
        }
    }
}

fn delta_to(layout: &Layout, target: &Target) -> LayoutDelta {
    let roster = (target.roster != *layout.roster()).then(|| target.roster.clone());
    LayoutDelta {
        replicas: target.layout.replication_factor(),
        wanted_replicas: target.wanted_replicas,
        roster,
        changes: layout.changes_to(&target.layout),
        ..layout.empty_delta()
    }
}

/// Appends new cluster layout changes to those that an operator has prepared, canceling a node's prepared
/// removal if it is added again or reweighted.
///
/// An `Add` or `Weight` cancels a staged `Remove` of the same member. Such an `Add` has no other effect: the
/// zone and weight stay the same. A member has one successor, so a `Replace` cancels an earlier one.
fn merge_changes(before: &[PlanChange], new: Vec<PlanChange>) -> Vec<PlanChange> {
    let mut all = before.to_vec();
    for change in new {
        if change == PlanChange::Upgrade && all.contains(&change) {
            continue;
        }
        if let PlanChange::Replace { old: replaced, .. } = change {
            all.retain(|before| !matches!(before, PlanChange::Replace { old, .. } if *old == replaced));
        }
        let stays = match &change {
            PlanChange::Add(member) => Some(member.id),
            PlanChange::Weight(node, _) => Some(*node),
            _ => None,
        };
        let staged = all.len();
        all.retain(|before| !matches!(before, PlanChange::Remove(node) if Some(*node) == stays));
        let cancels_removal = all.len() < staged && matches!(change, PlanChange::Add(_));
        all.extend((!cancels_removal).then_some(change));
    }
    all
}

fn staged(local: &ShardContext<'_>, changes: Vec<PlanChange>) -> Result<StagedPlan, PlanError> {
    let layout = local.cluster.map.layout();
    let cluster_version = upgrade::planned_version(local, &changes)?;
    let target = Target::from_changes(layout, &changes)?;
    let mut delta = LayoutDelta { cluster_version, ..delta_to(layout, &target) };
    if changes.contains(&PlanChange::Split) {
        delta.changes = vec![(0, PartitionChange::Split)];
    } else if only_force_removes(&changes) {
        delta.changes.clear();
    }
    // Every member must be able to read the delta in order to vote on it.
    let required = delta.required_version();
    if required > layout.cluster_version() {
        return Err(PlanError::NeedsUpgrade(required));
    }
    let cluster_version = (layout.cluster_version(), cluster_version);
    Ok(StagedPlan { delta, view: PlanView { cluster_version, ..view(local, changes, &target) } })
}

fn apply(
    change: &PlanChange,
    roster: &mut Roster,
    previous: &mut Layout,
    replicas: &mut Option<u8>,
) -> Result<(), PlanError> {
    match change {
        PlanChange::Add(member) => add(roster, member.clone())?,
        PlanChange::Remove(node) => leave(roster, *node)?,
        PlanChange::Revoke(client) => *roster = roster.without(&[*client].into()),
        PlanChange::Replace { old, new } => {
            let successor = Member { id: *new, ..member(roster, *old)?.clone() };
            add(roster, successor)?;
            leave(roster, *old)?;
            *previous = previous.with_node_replaced(*old, *new);
        }
        PlanChange::Weight(node, weight) => {
            member(roster, *node)?.weight = *weight;
            roster.leaving.retain(|leaving| leaving != node);
        }
        PlanChange::Zone(node, zone) => member(roster, *node)?.zone.clone_from(zone),
        PlanChange::Site(node, site) => {
            let member = member(roster, *node)?;
            if !member.site.is_empty() && member.site != *site {
                return Err(PlanError::Sites(SiteError::Moved { node: *node, site: member.site.clone() }));
            }
            member.site.clone_from(site);
        }
        PlanChange::Sites(sites) => roster.sites = site_plan::sorted(sites).map_err(PlanError::Sites)?,
        PlanChange::Replicas(count) => *replicas = Some(*count),
        PlanChange::ForceRemove(_) | PlanChange::Split | PlanChange::Upgrade => {}
    }
    Ok(())
}

fn member(roster: &mut Roster, node: NodeId) -> Result<&mut Member, PlanError> {
    roster.members.iter_mut().find(|member| member.id == node).ok_or(PlanError::NotMember(node))
}

fn add(roster: &mut Roster, member: Member) -> Result<(), PlanError> {
    if roster.members.iter().any(|known| known.id == member.id) {
        return Err(PlanError::AlreadyMember(member.id));
    }
    if roster.removed.contains(&member.id) {
        return Err(PlanError::Removed(member.id));
    }
    roster.members.push(member);
    Ok(())
}

fn leave(roster: &mut Roster, node: NodeId) -> Result<(), PlanError> {
    member(roster, node)?;
    if !roster.leaving.contains(&node) {
        roster.leaving.push(node);
    }
    Ok(())
}

/// Checks that a requested doubling of the partition count is the only proposed change, is within the limits,
/// and that every node is reachable.
fn check_split(local: &ShardContext<'_>, changes: &[PlanChange]) -> Result<(), PlanError> {
    if !changes.contains(&PlanChange::Split) {
        return Ok(());
    }
    if changes.len() > 1 {
        return Err(PlanError::SplitNotExclusive);
    }
    let layout = local.cluster.map.layout();
    if layout.depth() == MAX_DEPTH || layout.splits() == MAX_SPLITS {
        return Err(PlacementError::Layout(LayoutError::Depth).into());
    }
    // Nodes that have joined but are not members yet must also be reachable.
    let peers = &local.cluster.peers;
    let mut all = local.cluster.map.others(local.cx.local_id()).chain(peers.connected());
    all.find(|node| !peers.has_heartbeat(*node)).map_or(Ok(()), |node| Err(PlanError::NodeUnreachable(node)))
}

/// Returns the operator's preview of a layout change for the case that nothing changes, which describes the
/// current cluster layout.
pub(super) fn current_view(local: &ShardContext<'_>) -> PlanView {
    view(local, Vec::new(), &Target::unchanged(local.cluster.map.layout()))
}

fn view(local: &ShardContext<'_>, changes: Vec<PlanChange>, target: &Target) -> PlanView {
    let ShardContext { cx, cluster, .. } = local;
    let layout = cluster.map.layout();
    let is_split = changes.contains(&PlanChange::Split);
    let owned = |layout: &Layout| {
        let mut owned = BTreeMap::new();
        for owner in layout.partitions().flat_map(|partition| layout.read_owners(partition)) {
            *owned.entry(owner).or_insert(0) += 1;
        }
        owned
    };
    let before = owned(layout);
    let after = owned(&target.layout);
    let count = |owned: &BTreeMap<NodeId, usize>, id| owned.get(&id).copied().unwrap_or_default();
    let plan_node = |member: &Member| PlanNode {
        id: member.id,
        state: if member.id == cx.local_id() { MemberState::Alive } else { cluster.peers.state(member.id) },
        zone: member.zone.clone(),
        site: member.site.clone(),
        weight: target.roster.as_planned(member).weight,
        before: count(&before, member.id),
        after: count(&after, member.id) << u8::from(is_split),
    };
    let gains = |partition: PartitionId| {
        let is_new = |id: &NodeId| layout.replica_index(partition, *id).is_none();
        target.layout.read_owners(partition).filter(is_new).count()
    };
    let moved_replicas = layout.partitions().map(gains).sum();
    let total_replicas: usize = before.values().sum();
    let reported_bytes = |other| cluster.peers.heartbeat(other).map_or(0, |heartbeat| heartbeat.bytes);
    let bytes = cluster.totals.bytes + cluster.map.others(cx.local_id()).map(reported_bytes).sum::<u64>();
    let force_removed: BTreeSet<NodeId> = changes.iter().filter_map(PlanChange::force_removed_node).collect();
    // Replicas that are not quorum-eligible cannot replace lost ones.
    let is_eligible = |id: NodeId| match id == cx.local_id() {
        true => cluster.totals.all_eligible,
        false => cluster.peers.is_quorum_eligible(id, cx.now.monotonic),
    };
    let is_lost = |id: &NodeId| force_removed.contains(id) || !force_removed.is_empty() && !is_eligible(*id);
    let data_loss =
        layout.estimate_data_loss(&layout.members().iter().map(|member| member.id).filter(is_lost).collect());
    PlanView {
        layout: layout.id(),
        replicas: (layout.replication_factor(), target.layout.replication_factor()),
        wanted_replicas: (layout.wanted_replication_factor(), target.wanted_replicas),
        partition_count: (1 << layout.depth(), 1 << (layout.depth() + u8::from(is_split))),
        cluster_version: (layout.cluster_version(), layout.cluster_version()),
        nodes: target.roster.members.iter().map(plan_node).collect(),
        sites: SiteSummary::all(&target.layout, &target.roster),
        guarantee_changes: site_plan::guarantee_changes(cluster, &target.roster.sites),
        partitions: layout.changes_to(&target.layout).len(),
        moved_replicas,
        bytes: (u128::from(bytes) * moved_replicas as u128 / total_replicas.max(1) as u128) as u64,
        zone_imbalanced: target.zone_imbalanced,
        transferring: if only_force_removes(&changes) { 0 } else { layout.transferring().count() },
        lost: data_loss.lost.len(),
        quorum_lost: data_loss.quorum_lost.len(),
        changes,
    }
}
