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

use gramme_api::{DataLossReport, PlanError, Response};
use gramme_gossip::MemberState;
use gramme_ring::{Layout, NodeId};
use gramme_shard::ShardContext;
use gramme_step::ClientRequestId;

use crate::global::GlobalStep;
use crate::rebalance::plan::current_view;
use crate::shard::Shard;

impl GlobalStep<'_> {
    fn recovery_layout(&self, lost: &BTreeSet<NodeId>) -> Result<Layout, PlanError> {
        let layout = self.cluster.map.layout();
        if let Some(node) = lost.iter().find(|node| !layout.is_member(**node)) {
            return Err(PlanError::NotMember(*node));
        }
        let is_down = |node: &NodeId| self.cluster.peers.state(*node) == MemberState::Down;
        if let Some(node) = lost.iter().find(|node| !is_down(node)) {
            return Err(PlanError::NodeStillAlive(*node));
        }
        let survivors = layout.members().iter().map(|member| member.id).filter(|node| !lost.contains(node));
        let votes: Vec<bool> = survivors.map(|node| self.has_vote(node)).collect::<Result<_, _>>()?;
        if votes.into_iter().filter(|has_vote| *has_vote).count() > layout.members().len() / 2 {
            return Err(PlanError::MajorityAvailable);
        }
        layout.force_recover(lost).map_err(|error| PlanError::Impossible(error.into()))
    }

    /// Whether a node that stays can vote on the next layout. An error if it does not answer, or has another layout.
    fn has_vote(&self, node: NodeId) -> Result<bool, PlanError> {
        if node == self.shard.cx.local_id() {
            return Ok(!self.shard.store.has_lost_acceptor_state());
        }
        let heartbeat = self.cluster.peers.recent_heartbeat(node, self.shard.cx.now.monotonic);
        let heartbeat = heartbeat.filter(|heartbeat| heartbeat.layout == self.cluster.map.layout().id());
        let heartbeat = heartbeat.ok_or(PlanError::SurvivorUnavailable(node))?;
        Ok(!heartbeat.lost_acceptor_state)
    }

    /// Reports what would be lost.
    pub(crate) fn estimate_data_loss(&mut self, request_id: ClientRequestId, lost: &[NodeId]) {
        let lost: BTreeSet<NodeId> = lost.iter().copied().collect();
        // Members that have lost data cannot replace lost copies.
        let members = self.cluster.map.members().iter().map(|member| member.id);
        let is_lost = |id: &NodeId| lost.contains(id) || self.has_vote(*id) == Ok(false);
        let data_loss = self.cluster.map.layout().estimate_data_loss(&members.filter(is_lost).collect());
        let report = self.recovery_layout(&lost).map(|recovered| DataLossReport {
            partitions: recovered.partitions().len(),
            lost: data_loss.lost.len(),
            quorum_lost: data_loss.quorum_lost.len(),
            replicas: recovered.replication_factor(),
            members: recovered.members().len(),
        });
        self.shard.cx.reply(request_id, Response::EstimateDataLoss(report));
    }

    /// Forces a layout without `lost`. The remaining members take over their seats later, as after a plan that forgets nodes.
    pub(crate) fn unsafe_recover(&mut self, request_id: ClientRequestId, lost: &[NodeId]) {
        let result = self.recovery_layout(&lost.iter().copied().collect()).map(|recovered| {
            self.adopt_layout(recovered);
            self.cluster.peers.waive_lost_votes();
            if self.shard.store.has_lost_acceptor_state() {
                self.resume_voting();
            }
            // The others ask for it.
            self.pause_transfers(false);
            let Self { cluster, shard: Shard { cx, store, .. }, .. } = self;
            current_view(&ShardContext { cx, cluster, store })
        });
        self.shard.cx.reply(request_id, Response::Plan(result));
    }
}
