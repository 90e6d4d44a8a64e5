//! Forced layouts: without a majority, an operator names the members that are gone for good, and the cluster continues with the
//! others (`gramme_ring`'s forced layouts).
//!
//! This is a last resort, and wrong use loses data: nodes that are only cut off would continue on their own. So a node can only
//! be given up if it is down, and only if no majority could decide. All remaining nodes must answer and have the same layout.
//! Otherwise a node that was off while the ring changed could return partitions to nodes that have dropped them.
//!
//! A member that has lost its vote with its disk counts as a lost member: if too few votes are left, an operator may force a
//! layout with all members. No lost vote can be about a layout after the forced one, so these members then vote again.

use std::collections::BTreeSet;

use gramme_api::{Forfeits, PlanError, Response};
use gramme_gossip::Opinion;
use gramme_ring::{Layout, NodeId};
use gramme_shard::Local;
use gramme_step::Ticket;

use crate::shard::Lane;
use crate::rebalance::plan::as_it_is;
use crate::global::Whole;

impl Whole<'_> {
    fn forced(&self, lost: &BTreeSet<NodeId>) -> Result<Layout, PlanError> {
        let layout = self.node.map.layout();
        if let Some(node) = lost.iter().find(|node| !layout.is_member(**node)) {
            return Err(PlanError::NoMember(*node));
        }
        let is_gone = |node: &NodeId| self.node.peers.state(*node) == Opinion::Down;
        if let Some(node) = lost.iter().find(|node| !is_gone(node)) {
            return Err(PlanError::Answers(*node));
        }
        let staying = layout.members().iter().map(|member| member.id).filter(|node| !lost.contains(node));
        let votes: Vec<bool> = staying.map(|node| self.has_vote(node)).collect::<Result<_, _>>()?;
        if votes.into_iter().filter(|has_vote| *has_vote).count() > layout.members().len() / 2 {
            return Err(PlanError::Majority);
        }
        layout.forced(lost).map_err(|error| PlanError::Impossible(error.into()))
    }

    /// Whether a node that stays can vote on the next layout. An error if it does not answer, or has another layout.
    fn has_vote(&self, node: NodeId) -> Result<bool, PlanError> {
        if node == self.lane.cx.me() {
            return Ok(!self.lane.shard.has_lost_votes());
        }
        let hello = self.node.peers.said_lately(node, self.lane.cx.now.monotonic);
        let hello = hello.filter(|hello| hello.layout == self.node.map.layout().rank());
        let hello = hello.ok_or(PlanError::Apart(node))?;
        Ok(!hello.has_lost_votes)
    }

    /// Reports what would be lost.
    pub(crate) fn forfeits(&mut self, ticket: Ticket, lost: &[NodeId]) {
        let lost: BTreeSet<NodeId> = lost.iter().copied().collect();
        // Members that have lost data cannot replace lost copies.
        let members = self.node.map.members().iter().map(|member| member.id);
        let is_lost = |id: &NodeId| lost.contains(id) || self.has_vote(*id) == Ok(false);
        let given_up = self.node.map.layout().given_up(&members.filter(is_lost).collect());
        let forfeits = self.forced(&lost).map(|forced| Forfeits {
            partitions: forced.partitions().len(),
            gone: given_up.gone.len(),
            thinned: given_up.thinned.len(),
            replicas: forced.replicas(),
            members: forced.members().len(),
        });
        self.lane.cx.reply(ticket, Response::Forfeits(forfeits));
    }

    /// Forces a layout without `lost`. The remaining members take over their seats later, as after a plan that forgets nodes.
    pub(crate) fn force(&mut self, ticket: Ticket, lost: &[NodeId]) {
        let result = self.forced(&lost.iter().copied().collect()).map(|forced| {
            self.take_layout(forced);
            self.node.peers.pardon();
            if self.lane.shard.has_lost_votes() {
                self.regain_votes();
            }
            // The others ask for it.
            self.hold_transfers(false);
            let Self { node, lane: Lane { cx, shard, .. }, .. } = self;
            as_it_is(&Local { cx, node, shard })
        });
        self.lane.cx.reply(ticket, Response::Plan(result));
    }
}
