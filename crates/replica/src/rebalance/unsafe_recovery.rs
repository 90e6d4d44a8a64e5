//! Unsafe recovery: forces a layout when no majority is available (see forced layouts in `gramme_ring`).
//!
//! An operator names the members that are permanently lost, and the cluster continues with the rest. This is
//! a last resort, and misuse loses data: nodes that are only isolated would continue independently. A node
//! can therefore be removed only if it is down, and only if no majority could decide. All remaining nodes
//! must be reachable and have the same layout. Otherwise a node that was stopped during a layout change could
//! assign partitions back to nodes that have dropped them.
//!
//! A member that lost its Paxos vote with its disk counts as lost. If too few votes remain, an operator may
//! force a layout that keeps all members. No lost vote can apply to a layout after the forced one, so those
//! members then resume voting.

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

    /// Returns `true` if a surviving member can vote on the next layout. Fails if the member is unreachable
    /// or has a different layout.
    fn has_vote(&self, node: NodeId) -> Result<bool, PlanError> {
        if node == self.shard.cx.local_id() {
            return Ok(!self.shard.store.has_lost_acceptor_state());
        }
        let heartbeat = self.cluster.peers.recent_heartbeat(node, self.shard.cx.now.monotonic);
        let heartbeat = heartbeat.filter(|heartbeat| heartbeat.layout == self.cluster.map.layout().id());
        let heartbeat = heartbeat.ok_or(PlanError::SurvivorUnavailable(node))?;
        Ok(!heartbeat.lost_acceptor_state)
    }

    /// Responds with an estimate of the data that unsafe recovery without the `lost` nodes would lose.
    pub(crate) fn estimate_data_loss(&mut self, request_id: ClientRequestId, lost: &[NodeId]) {
        let lost: BTreeSet<NodeId> = lost.iter().copied().collect();
        // Members that have lost data cannot replace lost replicas.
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

    /// Forces a cluster layout without the `lost` nodes, bypassing the majority vote. The remaining members
    /// take over their replicas later, as after a force-remove.
    pub(crate) fn unsafe_recover(&mut self, request_id: ClientRequestId, lost: &[NodeId]) {
        let result = self.recovery_layout(&lost.iter().copied().collect()).map(|recovered| {
            self.adopt_layout(recovered);
            self.cluster.peers.waive_lost_votes();
            if self.shard.store.has_lost_acceptor_state() {
                self.resume_voting();
            }
            // This also sends heartbeats, which make the other nodes request the new layout.
            self.pause_transfers(false);
            let Self { cluster, shard: Shard { cx, store, .. }, .. } = self;
            current_view(&ShardContext { cx, cluster, store })
        });
        self.shard.cx.reply(request_id, Response::Plan(result));
    }
}
