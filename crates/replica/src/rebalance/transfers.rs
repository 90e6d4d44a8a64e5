//! Moves partitions from old owners to new ones (`docs/ring-change.md`), except for the copying, which exchanges do, and for what
//! happens to the old owners' copies (`leave.rs`).
//!
//! While partitions move, the members take turns. Whose turn it is asks all others for their progress a few times a second, and
//! proposes the next step. After each decision the turn begins with the lowest id. After [`TURN`] it passes to the next member,
//! since one that cannot reach the others cannot propose anything. If two members think that it is their turn, the vote decides.

use std::collections::{BTreeMap, BTreeSet};

use gramme_api::{Response, TransferNode, TransfersView};
use gramme_gossip::Opinion;
use gramme_ring::change::{Entry, Step};
use gramme_ring::transfer::{Report, Stages};
use gramme_ring::{NodeId, PartitionId};
use gramme_shard::Local;
use gramme_step::{Caller, Cx, Instant, RequestId, Ticket, Timer};
use gramme_wire::peer::Progress;

use crate::rebalance::plan;
use crate::rebalance::status_poll::{Survey, ask};

/// Interval between two rounds of this work, in microseconds.
const INTERVAL: u64 = 250_000;
/// How long a member's turn lasts, in microseconds.
const TURN: u64 = 2_000_000;

#[derive(Debug, Default)]
pub(crate) struct Transfers {
    stages: Stages,
    pub(crate) survey: Survey,
    /// Nodes that have asked for this node's progress, with the number of lanes whose puts must end first.
    reports: BTreeMap<NodeId, (RequestId, usize)>,
    is_set: bool,
    /// When the layout in force was adopted.
    since: Instant,
}

impl Transfers {
    /// A layout is in force, or this node has started: there may be something to do.
    pub(crate) fn on_layout(&mut self, cx: &mut Cx) {
        self.since = cx.now.monotonic;
        self.look_again(cx);
    }

    fn look_again(&mut self, cx: &mut Cx) {
        if !self.is_set {
            self.is_set = true;
            cx.timers.set(cx.now.monotonic + INTERVAL, Timer::Transfer);
        }
    }

    /// Partitions were split: earlier reports name those that are no more.
    pub(crate) fn begin_anew(&mut self) {
        self.stages = Stages::default();
    }

    /// Sets the next timer, if partitions move or `has_left`. Returns whether it is this node's turn to propose a step.
    pub(crate) fn on_timer(&mut self, local: &mut Local<'_>, has_left: bool) -> bool {
        self.is_set = false;
        let layout = local.node.map.layout();
        let is_changing =
            layout.moving().next().is_some() || !layout.roster().leaving.is_empty() || layout.lacks_owners();
        if is_changing || has_left {
            self.look_again(local.cx);
        }
        is_changing && self.has_turn(local)
    }

    /// Asks the other members for their progress. Returns a step to propose, if there is one. `own` is this node's progress.
    pub(crate) fn next_step(&mut self, local: &mut Local<'_>, own: &Progress) -> Option<Step> {
        let (me, now) = (local.cx.me(), local.cx.now.monotonic);
        self.stages.on_report(now.0, me, report_of(own));
        ask(local, local.node.map.others(me).collect(), false);
        let peers = &local.node.peers;
        let is_there = |node| node == me || peers.state(node) == Opinion::Alive;
        self.stages.next(now.0, local.node.map.layout(), is_there).or_else(|| plan::refill(local))
    }

    /// A node asks for this node's progress. The report waits until the present puts of all lanes have ended.
    pub(crate) fn await_puts(&mut self, caller: Caller, lanes: usize) {
        self.reports.insert(caller.node, (caller.id, lanes));
    }

    /// The puts that a question waits for have ended in one lane. Returns whom to answer, if it was the last lane.
    pub(crate) fn on_puts_ended(&mut self, node: NodeId, id: RequestId) -> Option<Caller> {
        let (_, lanes) = self.reports.get_mut(&node).filter(|(asked, _)| *asked == id)?;
        *lanes -= 1;
        (*lanes == 0).then(|| self.reports.remove(&node)).map(|_| Caller { node, id })
    }

    /// Whether it is this node's turn to propose.
    fn has_turn(&self, local: &Local<'_>) -> bool {
        let Local { cx, node, .. } = local;
        let has_vote = |id: &NodeId| {
            let hello = node.peers.said_lately(*id, cx.now.monotonic);
            hello.is_some_and(|hello| !hello.has_lost_votes)
        };
        let others: Vec<NodeId> = node.map.others(cx.me()).filter(has_vote).collect();
        let turn = cx.now.monotonic.since(self.since) / TURN % (others.len() as u64 + 1);
        local.may_vote() && turn == others.iter().filter(|id| **id < cx.me()).count() as u64
    }

    pub(crate) fn on_progress(
        &mut self,
        local: &mut Local<'_>,
        from: NodeId,
        id: RequestId,
        progress: &Progress,
    ) {
        self.stages.on_report(local.cx.now.monotonic.0, from, report_of(progress));
        let clients = self.survey.on_progress(local, from, id, progress);
        self.answer(local, clients);
    }

    /// A client asks for everybody's progress, this node's included.
    pub(crate) fn on_question(&mut self, local: &mut Local<'_>, ticket: Ticket) {
        self.survey.on_question(local, ticket);
    }

    pub(crate) fn on_asked_timer(&mut self, local: &mut Local<'_>) {
        let clients = self.survey.end(local);
        self.answer(local, clients);
    }

    fn answer(&self, local: &mut Local<'_>, clients: Vec<Ticket>) {
        for ticket in clients {
            let view = self.view(local);
            local.cx.reply(ticket, Response::Transfers(view));
        }
    }

    fn view(&self, local: &Local<'_>) -> TransfersView {
        let Local { cx, node, .. } = local;
        let layout = node.map.layout();
        let count = |of: fn(&Entry) -> bool| layout.moving().filter(|(_, entry)| of(entry)).count();
        let view_of = |id: NodeId| {
            let report = self.stages.report(cx.now.monotonic.0, id);
            let arrives = |entry: &Entry| match entry {
                Entry::Joining { from, to } | Entry::Leaving { from, to } => {
                    to.contains(&id) && !from.contains(&id)
                }
                Entry::Settled(_) => false,
            };
            let arriving: Vec<_> = layout.moving().filter(|(_, entry)| arrives(entry)).collect();
            let is_complete = |(partition, entry): &&(PartitionId, &Entry)| {
                // Readers ask the new owners only once they have everything.
                matches!(entry, Entry::Leaving { .. })
                    || report.is_some_and(|report| report.complete.contains(partition))
            };
            TransferNode {
                id,
                state: if id == cx.me() { Opinion::Alive } else { node.peers.state(id) },
                is_leaving: layout.roster().leaving.contains(&id),
                has_answered: report.is_some(),
                has_layout: report.is_some_and(|report| report.layout == layout.rank()),
                arriving: arriving.len(),
                complete: arriving.iter().filter(is_complete).count(),
                keeps: report.is_some_and(|report| report.keeps),
            }
        };
        TransfersView {
            is_held: node.peers.hold.1,
            lacks_owners: layout.lacks_owners(),
            layout: layout.rank(),
            joining: count(|entry| matches!(entry, Entry::Joining { .. })),
            leaving: count(|entry| matches!(entry, Entry::Leaving { .. })),
            nodes: layout.members().iter().map(|member| view_of(member.id)).collect(),
        }
    }
}

fn report_of(progress: &Progress) -> Report {
    Report {
        layout: progress.layout,
        complete: progress.complete.iter().copied().collect(),
        uncounted: progress.uncounted.iter().copied().collect::<BTreeSet<_>>(),
        keeps: progress.keeps,
    }
}
