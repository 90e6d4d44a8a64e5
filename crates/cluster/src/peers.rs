//! Tracks each peer's liveness and last heartbeat.
//!
//! Whether a peer is alive, suspect or down is a local decision. It only affects request routing and never
//! causes data to move.

use std::collections::{BTreeMap, BTreeSet};

use gramme_base::ClusterVersion;
use gramme_gossip::MemberState;
use gramme_quorum::ActorEpoch;
use gramme_ring::{NodeId, PartitionId};
use gramme_step::{Instant, StepContext};
use gramme_wire::peer::{ClockEcho, Degradation, HandoffWatermark, Heartbeat};

use crate::clock::max_drift_us;

/// The time for which a peer's last heartbeat remains valid, in microseconds.
pub const HEARTBEAT_TTL_US: u64 = 5_000_000;

#[derive(Debug, Default)]
struct Peer {
    is_connected: bool,
    gossip_state: MemberState,
    /// The time at which the peer entered its current liveness state (alive, suspect or down).
    since: Instant,
    heartbeat: Option<(Heartbeat, Instant)>,
    /// Whether `heartbeat` arrived after the connection was last established or lost. If not, the peer may have
    /// restarted since it sent the heartbeat.
    is_heartbeat_from_connection: bool,
    /// The time at which this node learned of the peer's last restart or data loss.
    restart_seen_at: Option<Instant>,
    /// The time up to which the hints that this node held for the peer have been delivered.
    delivered: Option<Instant>,
    /// Whether the peer is connected and belongs to the other side of a split brain.
    is_split_brain: bool,
    /// The nodes for which the peer holds no hints, and since when. Tracked while this node is recovering.
    drained_since: BTreeMap<NodeId, Instant>,
}

impl Peer {
    const fn state(&self) -> MemberState {
        match (self.is_connected, self.gossip_state) {
            // The peer is unreachable, but may reconnect shortly.
            (false, MemberState::Alive) => MemberState::Suspect,
            (_, gossip_state) => gossip_state,
        }
    }
}

/// The connection state, liveness and last heartbeat of each peer.
#[derive(Debug, Default)]
pub struct Peers {
    peers: BTreeMap<NodeId, Peer>,
    liveness_changes: u64,
    /// The members that are much slower than their peers. They may include this node.
    degraded: BTreeMap<NodeId, Degradation>,
    /// The time at which an operator last paused or resumed partition transfers, and whether they are paused.
    pub transfer_pause: (u64, bool),
    /// This node's hinted handoff progress, as reported in its latest heartbeats.
    pub watermark: HandoffWatermark,
    /// The latest time at which this node held no partition as a former owner.
    former_partitions_drained_at: Option<Instant>,
    /// The latest time such that this node has delivered all hints and former partitions that it held then.
    handed_off_until: Option<Instant>,
    /// The members whose lost Paxos votes were waived when this node forced a layout in an unsafe recovery,
    /// with their boot times and data loss counts.
    waived: BTreeMap<NodeId, (u64, u64)>,
}

impl Peers {
    /// Waives the Paxos votes that members have lost so far, when this node forces a layout (unsafe
    /// recovery).
    ///
    /// Votes that were lost before the forced layout cannot apply to a later layout.
    pub fn waive_lost_votes(&mut self) {
        let reported =
            self.peers.iter().filter_map(|(node, peer)| Some((*node, &peer.heartbeat.as_ref()?.0)));
        let has_lost = reported.filter(|(_, heartbeat)| heartbeat.lost_acceptor_state);
        self.waived =
            has_lost.map(|(node, heartbeat)| (node, (heartbeat.boot, heartbeat.data_loss_count))).collect();
    }

    /// Returns `true` if an unsafe recovery waived the member's lost Paxos votes and the member has not
    /// restarted or lost data since.
    pub fn is_waived(&self, node: NodeId) -> bool {
        let reported = self.heartbeat(node).map(|heartbeat| (heartbeat.boot, heartbeat.data_loss_count));
        reported.is_some() && self.waived.get(&node).copied() == reported
    }

    /// Returns whether this node considers `node` alive, suspect or down.
    pub fn state(&self, node: NodeId) -> MemberState {
        self.peers.get(&node).map_or(MemberState::Suspect, Peer::state)
    }

    /// Returns `true` if this node has a connection to `node`.
    pub(crate) fn is_connected(&self, node: NodeId) -> bool {
        self.peers.get(&node).is_some_and(|peer| peer.is_connected)
    }

    /// Returns the reason that a member, which may be this node, is degraded.
    pub fn degradation(&self, node: NodeId) -> Option<Degradation> {
        self.degraded.get(&node).copied()
    }

    /// Returns `true` if a member, which may be this node, is much slower than its peers.
    pub fn is_degraded(&self, node: NodeId) -> bool {
        self.degraded.contains_key(&node)
    }

    /// Returns the number of degraded members.
    pub fn degraded_count(&self) -> usize {
        self.degraded.len()
    }

    pub(crate) fn set_degraded(&mut self, degraded: BTreeMap<NodeId, Degradation>) {
        self.liveness_changes += u64::from(self.degraded != degraded);
        self.degraded = degraded;
    }

    /// Returns the number of times that a peer's state or connection, or the set of degraded members, has changed.
    pub(crate) const fn liveness_changes(&self) -> u64 {
        self.liveness_changes
    }

    /// Returns the peers that are currently connected.
    pub fn connected(&self) -> Vec<NodeId> {
        self.peers.iter().filter(|(_, peer)| peer.is_connected).map(|(node, _)| *node).collect()
    }

    pub(crate) fn set_state(&mut self, node: NodeId, gossip_state: MemberState, now: Instant) {
        self.update(node, now, |peer| peer.gossip_state = gossip_state);
    }

    /// Records that the connection to `node` was established or lost.
    pub fn set_connected(&mut self, node: NodeId, is_connected: bool, now: Instant) {
        self.update(node, now, |peer| {
            peer.is_connected = is_connected;
            peer.is_heartbeat_from_connection = false;
            peer.is_split_brain &= is_connected;
        });
    }

    /// Records that a connected peer sent a layout from the other side of a split brain.
    ///
    /// Returns `true` if the peer was not already marked.
    pub fn mark_split_brain(&mut self, node: NodeId) -> bool {
        !std::mem::replace(&mut self.peers.entry(node).or_default().is_split_brain, true)
    }

    /// Returns `true` if any connected peer is on the other side of a split brain.
    pub fn sees_split_brain(&self) -> bool {
        self.peers.values().any(|peer| peer.is_split_brain)
    }

    fn update(&mut self, node: NodeId, now: Instant, change: impl FnOnce(&mut Peer)) {
        let peer = self.peers.entry(node).or_default();
        let before = peer.state();
        let was_connected = peer.is_connected;
        change(peer);
        self.liveness_changes += u64::from((peer.state(), peer.is_connected) != (before, was_connected));
        if peer.state() != before {
            peer.since = now;
        }
    }

    /// Returns the last heartbeat from `node`, regardless of its age.
    pub fn heartbeat(&self, node: NodeId) -> Option<&Heartbeat> {
        self.peers.get(&node)?.heartbeat.as_ref().map(|(heartbeat, _)| heartbeat)
    }

    /// Returns the last heartbeat from `node` if it is younger than `max_age_us`.
    pub(crate) fn heartbeat_within(&self, node: NodeId, now: Instant, max_age_us: u64) -> Option<&Heartbeat> {
        let (heartbeat, at) = self.peers.get(&node)?.heartbeat.as_ref()?;
        (now.since(*at) < max_age_us).then_some(heartbeat)
    }

    /// Returns the peer's last heartbeat if it shows that the peer knows of this node's latest restart and
    /// latest data loss.
    pub fn current_heartbeat(&self, node: NodeId, cx: &StepContext) -> Option<&Heartbeat> {
        let is_current = |heartbeat: &&Heartbeat| {
            (heartbeat.acked_boot, heartbeat.acked_data_loss_count) == (cx.boot, cx.data_losses)
        };
        self.heartbeat(node).filter(is_current)
    }

    /// Returns `true` if `node` is alive and has sent a heartbeat since it became alive.
    pub fn has_heartbeat(&self, node: NodeId) -> bool {
        let peer = self.peers.get(&node).filter(|peer| peer.state() == MemberState::Alive);
        peer.is_some_and(|peer| peer.heartbeat.as_ref().is_some_and(|(_, at)| *at >= peer.since))
    }

    /// Returns the supported version that the current run of `node` has announced.
    ///
    /// Returns `None` unless the node is alive and has recently sent a heartbeat on its current connection. An
    /// earlier heartbeat proves nothing, because the node may have been downgraded since.
    pub fn announced_version(&self, node: NodeId, now: Instant) -> Option<ClusterVersion> {
        self.peers.get(&node).filter(|peer| peer.is_heartbeat_from_connection)?;
        self.recent_heartbeat(node, now).map(|heartbeat| heartbeat.supported_version)
    }

    /// Returns `true` if `node` is alive and recently reported that all its replicas count toward quorums.
    pub fn is_quorum_eligible(&self, node: NodeId, now: Instant) -> bool {
        self.recent_heartbeat(node, now).is_some_and(|heartbeat| heartbeat.is_quorum_eligible)
    }

    /// Returns the partitions on `node` that do not count toward quorums, or `None` if no recent heartbeat
    /// identifies them.
    ///
    /// Returns `None` if the node has no recent heartbeat, or has too many such partitions to list.
    pub fn ineligible(&self, node: NodeId, now: Instant) -> Option<&[PartitionId]> {
        let heartbeat = self.recent_heartbeat(node, now)?;
        (heartbeat.is_quorum_eligible || !heartbeat.ineligible.is_empty()).then_some(&heartbeat.ineligible)
    }

    /// Returns `true` if `node` is alive and has not recently reported its replica of `partition` as
    /// ineligible for quorums.
    pub fn is_eligible_for(&self, node: NodeId, partition: PartitionId, now: Instant) -> bool {
        let Some(heartbeat) = self.recent_heartbeat(node, now) else {
            return self.state(node) == MemberState::Alive;
        };
        heartbeat.is_quorum_eligible
            || !heartbeat.ineligible.is_empty() && !heartbeat.ineligible.contains(&partition)
    }

    /// Returns the last heartbeat from `node` if the node is alive and the heartbeat has not expired.
    pub fn recent_heartbeat(&self, node: NodeId, now: Instant) -> Option<&Heartbeat> {
        let peer = self.peers.get(&node).filter(|peer| peer.state() == MemberState::Alive)?;
        let recent = peer.heartbeat.as_ref().filter(|(_, at)| now.since(*at) < HEARTBEAT_TTL_US);
        recent.map(|(heartbeat, _)| heartbeat)
    }

    /// Returns the time at which `node` entered its current state, and the time of its last heartbeat.
    pub fn times(&self, node: NodeId) -> (Instant, Option<Instant>) {
        let peer = self.peers.get(&node);
        let received_at = peer.and_then(|peer| peer.heartbeat.as_ref()).map(|(_, at)| *at);
        (peer.map_or(Instant(0), |peer| peer.since), received_at)
    }

    /// Returns the echo of the last heartbeat from `node`, for a heartbeat that this node sends at `now`.
    pub fn echo(&self, node: NodeId, now: Instant) -> Option<ClockEcho> {
        let (heartbeat, received_at) = self.peers.get(&node)?.heartbeat.as_ref()?;
        let held_us = now.since(*received_at);
        let not_before_us = heartbeat.monotonic_us.saturating_add(held_us - max_drift_us(held_us));
        let handoff_confirmed_us = self
            .handed_off_until
            .map_or(0, |until| heartbeat.monotonic_us.saturating_sub(received_at.since(until)));
        Some(ClockEcho { process: heartbeat.process, not_before_us, handoff_confirmed_us })
    }

    /// Returns each node's last reported boot time as a lower bound on the actor epochs under which it
    /// currently writes.
    pub fn run_epochs(&self, nodes: impl Iterator<Item = NodeId>) -> Vec<(NodeId, ActorEpoch)> {
        let run_epoch =
            |node| Some((node, ActorEpoch { actor: None, started_at_us: self.heartbeat(node)?.boot }));
        nodes.filter_map(run_epoch).collect()
    }

    /// Stores a peer's heartbeat and updates the set of nodes for which the peer holds no hints.
    ///
    /// `known_nodes` must list all known nodes if the heartbeat acknowledges this node's latest data loss,
    /// and be empty otherwise.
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
        peer.is_heartbeat_from_connection = true;
    }

    // Hinted handoff progress.

    /// Returns the `targets` whose local hints may include writes that `node` acknowledged before its last
    /// restart or data loss.
    ///
    /// Hints that arrived after this node learned of the restart cannot include such writes: their
    /// acknowledgments carry the owners' boot times, which invalidate an owner's earlier acknowledgments. If
    /// newer hints were also reported, a node under a constant write load could never finish recovery.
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

    /// Returns the time up to which the hints for `target` have been delivered, or `None` if some may precede this run.
    pub fn hints_delivered_until(&self, target: NodeId) -> Option<Instant> {
        self.peers.get(&target)?.delivered
    }

    /// Records that all hints held for `target` at time `at` have been delivered.
    pub fn record_delivered(&mut self, target: NodeId, at: Instant) {
        if let Some(peer) = self.peers.get_mut(&target) {
            peer.delivered = peer.delivered.max(Some(at));
        }
    }

    /// Updates the watermark that tells peers up to what time this node has delivered its hints, given that
    /// it holds hints only for `targets`.
    ///
    /// Hints for all other nodes have been delivered up to `until_ms` (Unix time in milliseconds). That is `None` if this
    /// node holds partitions as a former owner, whose data may be of any age.
    pub fn update_watermark(&mut self, targets: &BTreeSet<NodeId>, now: Instant, until_ms: Option<u64>) {
        for (_, peer) in self.peers.iter_mut().filter(|(node, _)| !targets.contains(node)) {
            peer.delivered = Some(now);
        }
        self.former_partitions_drained_at = until_ms.map(|_| now).or(self.former_partitions_drained_at);
        let delivered = targets.iter().map(|target| self.peers.get(target).and_then(|peer| peer.delivered));
        self.handed_off_until = delivered.fold(self.former_partitions_drained_at, Option::min);
        let until_ms = until_ms.unwrap_or(0);
        let exception = |target: &NodeId| {
            let delivered = self.peers.get(target).and_then(|peer| peer.delivered);
            (*target, delivered.map_or(0, |at| until_ms.saturating_sub(now.since(at).div_ceil(1_000))))
        };
        self.watermark = HandoffWatermark { until_ms, exceptions: targets.iter().map(exception).collect() };
    }

    /// Returns a local time such that `node`, which may be this node, has delivered all writes that it held then for
    /// other nodes.
    ///
    /// The result depends on no wall clock, so a backup can rely on it without a margin.
    pub fn handoff_confirmed_at(&self, node: NodeId, cx: &StepContext) -> Option<Instant> {
        if node == cx.local_id() {
            return self.handed_off_until;
        }
        let (heartbeat, received_at) = self.peers.get(&node)?.heartbeat.as_ref()?;
        let echo = heartbeat.echo.as_ref().filter(|echo| echo.process == cx.process)?;
        // A process that resumes from a memory snapshot can receive echoes of times that it has not reached again.
        (echo.handoff_confirmed_us <= received_at.0).then_some(Instant(echo.handoff_confirmed_us))
    }

    /// Discards the peers' reports that they hold no hints. After a local data loss, they must report again.
    pub fn reset_drained(&mut self) {
        for peer in self.peers.values_mut() {
            peer.drained_since.clear();
        }
    }

    /// Returns the time since which `node` has reported no hints for any of `owners`, counting only reports
    /// after the last local data loss.
    pub(crate) fn drained_since(&self, node: NodeId, owners: &[NodeId]) -> Option<Instant> {
        let peer = self.peers.get(&node);
        let since = |owner: &NodeId| {
            if *owner == node { Some(Instant::default()) } else { peer?.drained_since.get(owner).copied() }
        };
        owners.iter().map(since).try_fold(Instant::default(), |latest, since| Some(latest.max(since?)))
    }
}
