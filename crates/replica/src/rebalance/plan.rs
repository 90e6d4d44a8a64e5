//! Changes of members and owners: an operator stages changes, reviews their effects, and commits them together.
//!
//! A plan is made for the layout in force, and committed while nothing moves. The node where it was staged keeps it in memory,
//! and drops it if another layout is decided meanwhile, so that only reviewed effects are committed. A commit is one decision
//! of the members. After that partitions move without further commands. Cancelling returns the partitions that have not
//! arrived.
//!
//! A response must stay true. If too few members answer a commit, it is withdrawn, unless some may have accepted it already.
//! Then it stays open until a decision is made. Aborting has an empty step decided in its place.

use std::collections::{BTreeMap, BTreeSet};

use gramme_api::{MOST, PlanChange, PlanCommand, PlanError, PlanNode, PlanView, Response};
use gramme_gossip::Opinion;
use gramme_ring::change::{Entry, MAX_SPLITS, Move, Roster, Step};
use gramme_ring::{
    Layout, LayoutError, MAX_DEPTH, Member, NodeId, PartitionId, PlanError as Impossible, PlanRequest,
    Planned, plan,
};
use gramme_shard::Local;
use gramme_step::{Cx, Instant, Ticket, Timer};

use crate::rebalance::consensus::Deciding;

/// How long a decision may take, in milliseconds.
const TIMEOUT: u32 = 10_000;
/// How often a step is proposed again, in microseconds.
const AGAIN: u64 = 250_000;

#[derive(Debug, Default)]
pub(crate) struct Planning {
    staged: Option<Staged>,
    pending: Option<Pending>,
    /// A step that was committed here, with an unknown outcome so far.
    open: Option<Step>,
}

/// Changes and their effects, as the operator has reviewed them.
#[derive(Clone, Debug)]
struct Staged {
    step: Step,
    view: PlanView,
}

/// A step that a client waits for.
#[derive(Debug)]
struct Pending {
    ticket: Ticket,
    staged: Staged,
    deadline: Instant,
}

impl Planning {
    /// Runs an operator's command. Returns a step to be decided, if there is one.
    pub(crate) fn on_command(
        &mut self,
        local: &mut Local<'_>,
        ticket: Ticket,
        command: PlanCommand,
    ) -> Option<Step> {
        let result = match command {
            PlanCommand::Stage(changes) => self.stage(local, changes),
            PlanCommand::Show => self.staged(local).map(|staged| staged.view.clone()),
            PlanCommand::Discard if self.open.is_some() => return self.commit(local, ticket, Self::nothing),
            PlanCommand::Discard => {
                self.staged(local).map(|staged| staged.view.clone()).inspect(|_| self.staged = None)
            }
            PlanCommand::Commit => return self.commit(local, ticket, Self::committed),
            PlanCommand::Cancel => return self.commit(local, ticket, |_, local| to_cancel(local)),
            // Needs the whole node.
            PlanCommand::Force(_) => return None,
        };
        local.cx.reply(ticket, Response::Plan(result));
        None
    }

    fn stage(&mut self, local: &Local<'_>, changes: Vec<PlanChange>) -> Result<PlanView, PlanError> {
        if let Some(error) = changes.iter().find_map(|change| unknown(local, change)) {
            return Err(error);
        }
        self.staged.take_if(|staged| staged.view.layout != local.node.map.layout().rank());
        let before = self.staged.as_ref().map(|staged| &staged.view.changes[..]).unwrap_or_default();
        let all = together(before, changes);
        if all.len() > MOST {
            return Err(PlanError::TooMany);
        }
        check_split(local, &all)?;
        // If the new changes are impossible, what was staged stays as it was.
        let staged = staged(local, all)?;
        let view = staged.view.clone();
        self.staged = (!view.changes.is_empty()).then_some(staged);
        Ok(view)
    }

    fn staged(&mut self, local: &Local<'_>) -> Result<&Staged, PlanError> {
        let rank = local.node.map.layout().rank();
        if let Some(Staged { view, .. }) = self.staged.take_if(|staged| staged.view.layout != rank) {
            // While partitions arrive, the layout changes all the time.
            if !are_forgotten(&view.changes) {
                return Err(PlanError::Outdated);
            }
            self.staged = Some(staged(local, view.changes)?);
        }
        self.staged.as_ref().ok_or(PlanError::Empty)
    }

    fn committed(&mut self, local: &Local<'_>) -> Result<Staged, PlanError> {
        let staged = self.staged(local)?;
        let changes = &staged.view.changes;
        check_split(local, changes)?;
        if let Some(error) = changes.iter().find_map(|change| unknown(local, change)) {
            return Err(error);
        }
        let moving = local.node.map.layout().moving().count();
        if moving > 0 && !are_forgotten(changes) {
            return Err(PlanError::UnderWay { moving });
        }
        // If old owners are away, all other nodes may be owners, old or new, and no fallback is left.
        let is_silent = |node: &&PlanNode| {
            let state = local.node.peers.state(node.id);
            node.id != local.cx.me()
                && (state == Opinion::Down || node.after > node.before && state != Opinion::Alive)
        };
        match staged.view.nodes.iter().find(is_silent) {
            Some(node) if !are_forgotten(changes) => Err(PlanError::Silent(node.id)),
            _ => Ok(staged.clone()),
        }
    }

    /// A step that changes nothing. Once it is decided, the open one cannot be.
    fn nothing(&mut self, local: &Local<'_>) -> Result<Staged, PlanError> {
        let view = self.staged(local).map_or_else(|_| as_it_is(local), |staged| staged.view.clone());
        Ok(Staged { step: local.node.map.layout().step(), view })
    }

    fn commit(
        &mut self,
        local: &mut Local<'_>,
        ticket: Ticket,
        staged: impl FnOnce(&mut Self, &Local<'_>) -> Result<Staged, PlanError>,
    ) -> Option<Step> {
        let staged = match self.pending {
            Some(_) => Err(PlanError::Busy),
            None if !local.may_vote() => Err(PlanError::NoVote),
            None => staged(self, local),
        };
        let staged = match staged {
            Ok(staged) => staged,
            Err(error) => {
                local.cx.reply(ticket, Response::Plan(Err(error)));
                return None;
            }
        };
        let deadline = local.cx.after(TIMEOUT);
        local.cx.timers.set(local.cx.now.monotonic + AGAIN, Timer::Plan);
        let step = staged.step.clone();
        self.pending = Some(Pending { ticket, staged, deadline });
        Some(step)
    }

    /// Returns the pending step to be proposed again, since another proposal may have blocked it. After the timeout it is given
    /// up, so that it is not carried out after the operator was told of a failure.
    pub(crate) fn on_timer(&mut self, local: &mut Local<'_>, deciding: &mut Deciding) -> Option<Step> {
        let Pending { staged: Staged { step, view }, deadline, .. } = self.pending.as_ref()?;
        let (step, now) = (step.clone(), local.cx.now.monotonic);
        // A node that is to be forgotten may have answered meanwhile: perhaps it was this one that was cut off.
        let wrong = view.changes.iter().find_map(|change| unknown(local, change));
        if now < *deadline && wrong.is_none() {
            local.cx.timers.set(now + AGAIN, Timer::Plan);
            return Some(step);
        }
        if !deciding.withdraw(&step) {
            self.open.get_or_insert(step);
        }
        let error =
            if self.open.is_some() { PlanError::Undecided } else { wrong.unwrap_or(PlanError::TooFew) };
        self.conclude(local.cx, Err(error));
        None
    }

    /// A layout is in force. If a client waits for a step, that is now decided or outdated.
    pub(crate) fn on_layout(&mut self, cx: &mut Cx, before: &Layout, layout: &Layout) {
        let is_made_by = |step: &Step| before.after(step).is_ok_and(|next| next == *layout);
        let open = self.open.take_if(|step| layout.rank() >= step.rank);
        let Some(Pending { staged, .. }) = &self.pending else { return };
        if layout.rank() < staged.step.rank {
            return;
        }
        let is_ours = is_made_by(&staged.step);
        let result = match open {
            _ if is_ours => Ok(staged.view.clone()),
            Some(open) if is_made_by(&open) => Err(PlanError::Committed),
            _ if layout.rank() == staged.step.rank => Err(PlanError::Outdated),
            // This node missed the layout that the step would have made.
            _ => Err(PlanError::Missed),
        };
        if is_ours {
            self.staged = None;
        }
        self.conclude(cx, result);
    }

    fn conclude(&mut self, cx: &mut Cx, result: Result<PlanView, PlanError>) {
        if let Some(pending) = self.pending.take() {
            cx.reply(pending.ticket, Response::Plan(result));
        }
    }
}

/// The error for a change that names an unknown node, or gives up a node that may still be healthy.
fn unknown(local: &Local<'_>, change: &PlanChange) -> Option<PlanError> {
    let Local { cx, node, .. } = local;
    let layout = node.map.layout();
    match change {
        PlanChange::Add(Member { id: new, .. }) | PlanChange::Replace { new, .. } => {
            let is_known = layout.is_member(*new) || layout.is_removed(*new) || node.members.has_joined(*new);
            (!is_known).then_some(PlanError::NotJoined(*new))
        }
        // It may have joined and never become a member.
        PlanChange::Forget(gone) if !layout.is_member(*gone) && !node.members.has_joined(*gone) => {
            Some(PlanError::NoMember(*gone))
        }
        PlanChange::Forget(gone) if *gone == cx.me() || node.peers.state(*gone) != Opinion::Down => {
            Some(PlanError::Answers(*gone))
        }
        _ => None,
    }
}

/// Whether all changes only forget nodes or revoke clients. Such a plan need not wait for moving partitions. Other nodes take
/// the forgotten nodes' seats once nothing moves.
fn are_forgotten(changes: &[PlanChange]) -> bool {
    changes.iter().all(|change| matches!(change, PlanChange::Forget(_) | PlanChange::Revoke(_)))
}

/// The step that replaces owners that are gone for good. `None` while partitions move, or while a member does not answer, since
/// that one may be gone as well.
pub(super) fn refill(local: &Local<'_>) -> Option<Step> {
    let (me, layout) = (local.cx.me(), local.node.map.layout());
    let is_there = |member: &Member| member.id == me || local.node.peers.state(member.id) == Opinion::Alive;
    if !layout.lacks_owners() || layout.moving().next().is_some() || !layout.members().iter().all(is_there) {
        return None;
    }
    let mut step = step_to(layout, &Target::of(layout, &[]).ok()?);
    // Other moves are left out: they may have been cancelled.
    let is_gone = |node| layout.is_removed(node);
    let entry = |prefix| layout.entry(PartitionId { prefix, depth: layout.depth() });
    let has_more = |entry: &Entry| entry.read_set().len() > step.replicas.into();
    step.moves.retain(|(prefix, _)| {
        entry(*prefix).is_some_and(|entry| entry.holders().any(is_gone) || has_more(entry))
    });
    Some(step)
}

/// The step that returns all partitions that are still being copied to their old owners.
fn to_cancel(local: &Local<'_>) -> Result<Staged, PlanError> {
    let step = local.node.map.layout().back().ok_or(PlanError::Still)?;
    Ok(Staged { step, view: as_it_is(local) })
}

/// The members and the owners that changes lead to.
struct Target {
    roster: Roster,
    layout: Layout,
    crowded: usize,
}

impl Target {
    fn of(layout: &Layout, changes: &[PlanChange]) -> Result<Self, PlanError> {
        if changes.contains(&PlanChange::Split) {
            // A split moves no data between nodes.
            return Ok(Self::same(layout));
        }
        let (mut roster, mut previous) = (layout.roster().clone(), layout.clone());
        let mut replicas = layout.replicas();
        for change in changes {
            apply(change, &mut roster, &mut previous, &mut replicas)?;
        }
        roster.members.sort_by_key(|member| member.id);
        roster.leaving.sort_unstable();
        let depth = layout.depth();
        let members: Vec<Member> = roster.members.iter().map(|member| roster.as_planned(member)).collect();
        let request = PlanRequest { members: &members, replicas, depth, previous: Some(&previous) };
        let Planned { layout, crowded, .. } = plan(&request)?;
        Ok(Self { roster, layout, crowded: crowded.len() })
    }

    fn same(layout: &Layout) -> Self {
        Self { roster: layout.roster().clone(), layout: layout.clone(), crowded: 0 }
    }
}

fn step_to(layout: &Layout, target: &Target) -> Step {
    let roster = (target.roster != *layout.roster()).then(|| target.roster.clone());
    Step {
        replicas: target.layout.replicas(),
        roster,
        moves: layout.moves_to(&target.layout),
        ..layout.step()
    }
}

/// The staged changes and the new ones. `Add` or `Weight` cancels a staged `Remove` of the same member. Such an `Add` has no
/// other effect: zone and weight stay.
fn together(before: &[PlanChange], new: Vec<PlanChange>) -> Vec<PlanChange> {
    let mut all = before.to_vec();
    for change in new {
        let stays = match &change {
            PlanChange::Add(member) => Some(member.id),
            PlanChange::Weight(node, _) => Some(*node),
            _ => None,
        };
        let staged = all.len();
        all.retain(|before| !matches!(before, PlanChange::Remove(node) if Some(*node) == stays));
        let is_taken_back = all.len() < staged && matches!(change, PlanChange::Add(_));
        all.extend((!is_taken_back).then_some(change));
    }
    all
}

fn staged(local: &Local<'_>, changes: Vec<PlanChange>) -> Result<Staged, PlanError> {
    let layout = local.node.map.layout();
    let target = Target::of(layout, &changes)?;
    let mut step = step_to(layout, &target);
    if changes.contains(&PlanChange::Split) {
        step.moves = vec![(0, Move::Split)];
    } else if are_forgotten(&changes) {
        step.moves.clear();
    }
    Ok(Staged { step, view: view(local, changes, &target) })
}

fn apply(
    change: &PlanChange,
    roster: &mut Roster,
    previous: &mut Layout,
    replicas: &mut u8,
) -> Result<(), PlanError> {
    match change {
        PlanChange::Add(member) => add(roster, member.clone())?,
        PlanChange::Remove(node) => leave(roster, *node)?,
        PlanChange::Forget(node) => {
            *roster = roster.without(&[*node].into());
            *replicas = roster.able().min((*replicas).into()) as u8;
        }
        PlanChange::Revoke(client) => *roster = roster.without(&[*client].into()),
        PlanChange::Replace { old, new } => {
            let Member { weight, zone, .. } = member(roster, *old)?.clone();
            add(roster, Member { id: *new, weight, zone })?;
            leave(roster, *old)?;
            *previous = previous.renamed(*old, *new);
        }
        PlanChange::Weight(node, weight) => {
            member(roster, *node)?.weight = *weight;
            roster.leaving.retain(|leaving| leaving != node);
        }
        PlanChange::Zone(node, zone) => member(roster, *node)?.zone.clone_from(zone),
        PlanChange::Replicas(count) => *replicas = *count,
        PlanChange::Split => {}
    }
    Ok(())
}

fn member(roster: &mut Roster, node: NodeId) -> Result<&mut Member, PlanError> {
    roster.members.iter_mut().find(|member| member.id == node).ok_or(PlanError::NoMember(node))
}

fn add(roster: &mut Roster, member: Member) -> Result<(), PlanError> {
    if roster.members.iter().any(|known| known.id == member.id) {
        return Err(PlanError::Member(member.id));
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

/// A split must be alone in its plan, and every member must answer.
fn check_split(local: &Local<'_>, changes: &[PlanChange]) -> Result<(), PlanError> {
    if !changes.contains(&PlanChange::Split) {
        return Ok(());
    }
    if changes.len() > 1 {
        return Err(PlanError::NotAlone);
    }
    let layout = local.node.map.layout();
    if layout.depth() == MAX_DEPTH || layout.splits() == MAX_SPLITS {
        return Err(Impossible::Layout(LayoutError::Depth).into());
    }
    // Nodes that have joined and are not members yet must answer, too.
    let peers = &local.node.peers;
    let mut all = local.node.map.others(local.cx.me()).chain(peers.connected());
    all.find(|node| !peers.has_greeted(*node)).map_or(Ok(()), |node| Err(PlanError::Silent(node)))
}

/// A view of the present layout.
pub(super) fn as_it_is(local: &Local<'_>) -> PlanView {
    view(local, Vec::new(), &Target::same(local.node.map.layout()))
}

fn view(local: &Local<'_>, changes: Vec<PlanChange>, target: &Target) -> PlanView {
    let Local { cx, node, .. } = local;
    let layout = node.map.layout();
    let is_split = changes.contains(&PlanChange::Split);
    let owned = |layout: &Layout| {
        let mut owned = BTreeMap::new();
        for owner in layout.partitions().flat_map(|partition| layout.owners(partition)) {
            *owned.entry(owner).or_insert(0) += 1;
        }
        owned
    };
    let (before, after) = (owned(layout), owned(&target.layout));
    let count = |owned: &BTreeMap<NodeId, usize>, id| owned.get(&id).copied().unwrap_or_default();
    let plan_node = |member: &Member| PlanNode {
        id: member.id,
        state: if member.id == cx.me() { Opinion::Alive } else { node.peers.state(member.id) },
        zone: member.zone.clone(),
        weight: target.roster.as_planned(member).weight,
        before: count(&before, member.id),
        after: count(&after, member.id) << u8::from(is_split),
    };
    let gains = |partition: PartitionId| {
        let is_new = |id: &NodeId| layout.slot_of(partition, *id).is_none();
        target.layout.owners(partition).filter(is_new).count()
    };
    let copies = layout.partitions().map(gains).sum();
    let held: usize = before.values().sum();
    let said = |other| node.peers.hello(other).map_or(0, |hello| hello.bytes);
    let bytes = node.census.bytes + node.map.others(cx.me()).map(said).sum::<u64>();
    let forgotten: BTreeSet<NodeId> = changes.iter().filter_map(PlanChange::gives_up).collect();
    // Copies that do not count cannot replace lost ones.
    let counts = |id: NodeId| match id == cx.me() {
        true => node.census.counts,
        false => node.peers.counts(id, cx.now.monotonic),
    };
    let is_lost = |id: &NodeId| forgotten.contains(id) || !forgotten.is_empty() && !counts(*id);
    let given_up =
        layout.given_up(&layout.members().iter().map(|member| member.id).filter(is_lost).collect());
    PlanView {
        layout: layout.rank(),
        replicas: (layout.replicas(), target.layout.replicas()),
        q: (1 << layout.depth(), 1 << (layout.depth() + u8::from(is_split))),
        nodes: target.roster.members.iter().map(plan_node).collect(),
        partitions: layout.moves_to(&target.layout).len(),
        copies,
        bytes: (u128::from(bytes) * copies as u128 / held.max(1) as u128) as u64,
        crowded: target.crowded,
        moving: if are_forgotten(&changes) { 0 } else { layout.moving().count() },
        gone: given_up.gone.len(),
        thinned: given_up.thinned.len(),
        changes,
    }
}
