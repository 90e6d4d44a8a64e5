//! The last reports of the other nodes, and whether they answer.
//!
//! Whether a node is alive, suspect or down is this node's own opinion. It only affects routing: no data moves because of
//! it.

use std::collections::{BTreeMap, BTreeSet};

use gramme_gossip::MemberState;
use gramme_quorum::ActorEpoch;
use gramme_ring::{NodeId, PartitionId};
use gramme_step::{Instant, StepContext};
use gramme_wire::peer::{HandoffWatermark, Heartbeat};

/// How long a node's last hello is valid, in microseconds.
pub const HEARTBEAT_TTL_US: u64 = 5_000_000;

#[derive(Debug, Default)]
struct Peer {
    /// Whether there is a connection with a common protocol version.
    is_connected: bool,
    gossip_state: MemberState,
    /// Since when the peer is in its present state.
    since: Instant,
    heartbeat: Option<(Heartbeat, Instant)>,
    /// When this node learned of the peer's last restart or loss of data.
    restart_seen_at: Option<Instant>,
    /// The time up to which its hints here have been delivered.
    delivered: Option<Instant>,
    /// Whether it is connected, and belongs to another history of the cluster.
    is_split_brain: bool,
    /// While this node is amnesiac: the targets for which the peer keeps no hints, and since when.
    drained_since: BTreeMap<NodeId, Instant>,
}

impl Peer {
    const fn state(&self) -> MemberState {
        match (self.is_connected, self.gossip_state) {
            // Nothing can be sent to it, but it may be back in a moment.
            (false, MemberState::Alive) => MemberState::Suspect,
            (_, gossip_state) => gossip_state,
        }
    }
}

#[derive(Debug, Default)]
pub struct Peers {
    peers: BTreeMap<NodeId, Peer>,
    /// When an operator has last paused or resumed copying to new owners, and whether it is paused.
    pub transfer_pause: (u64, bool),
    /// How far this node has delivered its hints, as its last hellos said.
    pub watermark: HandoffWatermark,
    /// The members that had lost their votes when this node forced its layout, each with its start and number of losses.
    waived: BTreeMap<NodeId, (u64, u64)>,
}

impl Peers {
    /// This node forces a layout. Votes that were lost before cannot have been about a later one.
    pub fn waive_lost_votes(&mut self) {
        let reported =
            self.peers.iter().filter_map(|(node, peer)| Some((*node, &peer.heartbeat.as_ref()?.0)));
        let has_lost = reported.filter(|(_, heartbeat)| heartbeat.lost_acceptor_state);
        self.waived =
            has_lost.map(|(node, heartbeat)| (node, (heartbeat.boot, heartbeat.data_loss_count))).collect();
    }

    /// Whether the pardon covers a member's present start and losses.
    pub fn is_waived(&self, node: NodeId) -> bool {
        let reported = self.heartbeat(node).map(|heartbeat| (heartbeat.boot, heartbeat.data_loss_count));
        reported.is_some() && self.waived.get(&node).copied() == reported
    }

    /// Whether a node answers, as far as this one can tell.
    pub fn state(&self, node: NodeId) -> MemberState {
        self.peers.get(&node).map_or(MemberState::Suspect, Peer::state)
    }

    pub fn connected(&self) -> Vec<NodeId> {
        self.peers.iter().filter(|(_, peer)| peer.is_connected).map(|(node, _)| *node).collect()
    }

    pub(crate) fn set_state(&mut self, node: NodeId, gossip_state: MemberState, now: Instant) {
        self.update(node, now, |peer| peer.gossip_state = gossip_state);
    }

    pub fn set_connected(&mut self, node: NodeId, is_connected: bool, now: Instant) {
        self.update(node, now, |peer| {
            peer.is_connected = is_connected;
            peer.is_split_brain &= is_connected;
        });
    }

    /// A connected node has sent a layout of another history. Returns whether this is new.
    pub fn mark_split_brain(&mut self, node: NodeId) -> bool {
        !std::mem::replace(&mut self.peers.entry(node).or_default().is_split_brain, true)
    }

    pub fn sees_split_brain(&self) -> bool {
        self.peers.values().any(|peer| peer.is_split_brain)
    }

    fn update(&mut self, node: NodeId, now: Instant, change: impl FnOnce(&mut Peer)) {
        let peer = self.peers.entry(node).or_default();
        let before = peer.state();
        change(peer);
        if peer.state() != before {
            peer.since = now;
        }
    }

    pub fn heartbeat(&self, node: NodeId) -> Option<&Heartbeat> {
        self.peers.get(&node)?.heartbeat.as_ref().map(|(heartbeat, _)| heartbeat)
    }

    /// A node's last hello, if it answers this start and its latest loss.
    pub fn current_heartbeat(&self, node: NodeId, cx: &StepContext) -> Option<&Heartbeat> {
        let is_current = |heartbeat: &&Heartbeat| {
            (heartbeat.acked_boot, heartbeat.acked_data_loss_count) == (cx.boot, cx.stats.data_loss_events)
        };
        self.heartbeat(node).filter(is_current)
    }

    /// Whether a node answers, and has sent a hello since it came back.
    pub fn has_heartbeat(&self, node: NodeId) -> bool {
        let peer = self.peers.get(&node).filter(|peer| peer.state() == MemberState::Alive);
        peer.is_some_and(|peer| peer.heartbeat.as_ref().is_some_and(|(_, at)| *at >= peer.since))
    }

    /// Whether a node answers, and recently reported that all its copies count.
    pub fn is_quorum_eligible(&self, node: NodeId, now: Instant) -> bool {
        self.recent_heartbeat(node, now).is_some_and(|heartbeat| heartbeat.is_quorum_eligible)
    }

    /// A node's partitions that do not count. `None` if it is silent, or has many of them.
    pub fn ineligible(&self, node: NodeId, now: Instant) -> Option<&[PartitionId]> {
        let heartbeat = self.recent_heartbeat(node, now)?;
        (heartbeat.is_quorum_eligible || !heartbeat.ineligible.is_empty()).then_some(&heartbeat.ineligible)
    }

    /// Whether a node answers, and has not said lately that its copy of a partition does not count.
    pub fn is_eligible_for(&self, node: NodeId, partition: PartitionId, now: Instant) -> bool {
        let Some(heartbeat) = self.recent_heartbeat(node, now) else {
            return self.state(node) == MemberState::Alive;
        };
        heartbeat.is_quorum_eligible
            || !heartbeat.ineligible.is_empty() && !heartbeat.ineligible.contains(&partition)
    }

    pub fn recent_heartbeat(&self, node: NodeId, now: Instant) -> Option<&Heartbeat> {
        let peer = self.peers.get(&node).filter(|peer| peer.state() == MemberState::Alive)?;
        let recent = peer.heartbeat.as_ref().filter(|(_, at)| now.since(*at) < HEARTBEAT_TTL_US);
        recent.map(|(heartbeat, _)| heartbeat)
    }

    /// Since when a node is in its present state, and when its last hello came.
    pub fn times(&self, node: NodeId) -> (Instant, Option<Instant>) {
        let peer = self.peers.get(&node);
        let received_at = peer.and_then(|peer| peer.heartbeat.as_ref()).map(|(_, at)| *at);
        (peer.map_or(Instant(0), |peer| peer.since), received_at)
    }

    /// The starts of nodes, as tenures. None of their own tenures is earlier.
    pub fn run_epochs(&self, nodes: impl Iterator<Item = NodeId>) -> Vec<(NodeId, ActorEpoch)> {
        let run_epoch =
            |node| Some((node, ActorEpoch { actor: None, started_at_us: self.heartbeat(node)?.boot }));
        nodes.filter_map(run_epoch).collect()
    }

    /// Stores a node's hello. `answered` lists all known nodes if the hello answers this node's latest loss, else none.
    pub fn record_heartbeat(
        &mut self,
        from: NodeId,
        heartbeat: Heartbeat,
        now: Instant,
        known_nodes: &[NodeId],
    ) {
        let peer = self.peers.entry(from).or_default();
        let known = peer.heartbeat.as_ref().map(|(known, _)| known);
        let is_new = known.is_none_or(|known| known.boot != heartbeat.boot);
        if is_new {
            peer.restart_seen_at = Some(now);
        }
        peer.drained_since.retain(|target, _| !heartbeat.hint_targets.contains(target));
        for target in known_nodes.iter().filter(|target| !heartbeat.hint_targets.contains(target)) {
            peer.drained_since.entry(*target).or_insert(now);
        }
        peer.heartbeat = Some((heartbeat, now));
    }

    // Hints and their targets.

    /// The targets whose hints here may include writes that `node` acknowledged before its last restart or loss. Hints that
    /// arrived after this node learned of it cannot: their acknowledgements name the owners' starts, and an owner's earlier
    /// acknowledgements do not count with them. If newer hints were reported too, a node whose keys are written all the time
    /// could never prove that its data is complete.
    pub fn hint_targets_before_restart(
        &self,
        node: NodeId,
        targets: impl Iterator<Item = NodeId>,
    ) -> Vec<NodeId> {
        let restart_seen_at =
            self.peers.get(&node).and_then(|peer| peer.restart_seen_at).unwrap_or(Instant(u64::MAX));
        let is_older = |target: &NodeId| {
            let delivered = self.peers.get(target).and_then(|peer| peer.delivered);
            delivered.is_none_or(|delivered| delivered <= restart_seen_at)
        };
        targets.filter(is_older).collect()
    }

    /// All hints that were kept for a node at this time have been delivered.
    pub fn record_delivered(&mut self, target: NodeId, at: Instant) {
        if let Some(peer) = self.peers.get_mut(&target) {
            peer.delivered = peer.delivered.max(Some(at));
        }
    }

    /// This node keeps hints for `targets` only. For others, all have been delivered up to `until`, in milliseconds since 1970.
    pub fn update_watermark(&mut self, targets: &BTreeSet<NodeId>, now: Instant, until_ms: u64) {
        for (_, peer) in self.peers.iter_mut().filter(|(node, _)| !targets.contains(node)) {
            peer.delivered = Some(now);
        }
        let exception = |target: &NodeId| {
            let delivered = self.peers.get(target).and_then(|peer| peer.delivered);
            (*target, delivered.map_or(0, |at| until_ms.saturating_sub(now.since(at).div_ceil(1_000))))
        };
        self.watermark = HandoffWatermark { until_ms, exceptions: targets.iter().map(exception).collect() };
    }

    /// Data was lost: the others must report again that they keep no hints.
    pub fn reset_drained(&mut self) {
        self.peers.values_mut().for_each(|peer| peer.drained_since.clear());
    }

    /// Since when, after the last loss, a node has reported no hints for any of these owners.
    pub(crate) fn drained_since(&self, node: NodeId, owners: &[NodeId]) -> Option<Instant> {
        let peer = self.peers.get(&node);
        let since = |owner: &NodeId| {
            if *owner == node { Some(Instant::default()) } else { peer?.drained_since.get(owner).copied() }
        };
        owners.iter().map(since).try_fold(Instant::default(), |latest, since| Some(latest.max(since?)))
    }
}
