//! The last reports of the other nodes, and whether they answer.
//!
//! Whether a node is alive, suspect or down is this node's own opinion. It only affects routing: no data moves because of
//! it.

use std::collections::{BTreeMap, BTreeSet};

use gramme_gossip::Opinion;
use gramme_quorum::Tenure;
use gramme_ring::{NodeId, PartitionId};
use gramme_step::{Cx, Instant};
use gramme_wire::peer::{Delivered, Hello};

/// How long a node's last hello is valid, in microseconds.
pub const STALE: u64 = 5_000_000;

#[derive(Debug, Default)]
struct Peer {
    /// Whether there is a connection with a common protocol version.
    is_connected: bool,
    opinion: Opinion,
    /// Since when the peer is in its present state.
    since: Instant,
    hello: Option<(Hello, Instant)>,
    /// When this node learned of the peer's last restart or loss of data.
    started_by: Option<Instant>,
    /// The time up to which its hints here have been delivered.
    delivered: Option<Instant>,
    /// Whether it is connected, and belongs to another history of the cluster.
    is_rival: bool,
    /// While this node is amnesiac: the targets for which the peer keeps no hints, and since when.
    keeps_nothing_for: BTreeMap<NodeId, Instant>,
}

impl Peer {
    const fn state(&self) -> Opinion {
        match (self.is_connected, self.opinion) {
            // Nothing can be sent to it, but it may be back in a moment.
            (false, Opinion::Alive) => Opinion::Suspect,
            (_, opinion) => opinion,
        }
    }
}

#[derive(Debug, Default)]
pub struct Peers {
    peers: BTreeMap<NodeId, Peer>,
    /// When an operator has last paused or resumed copying to new owners, and whether it is paused.
    pub hold: (u64, bool),
    /// How far this node has delivered its hints, as its last hellos said.
    pub delivered: Delivered,
    /// The members that had lost their votes when this node forced its layout, each with its start and number of losses.
    pardoned: BTreeMap<NodeId, (u64, u64)>,
}

impl Peers {
    /// This node forces a layout. Votes that were lost before cannot have been about a later one.
    pub fn pardon(&mut self) {
        let told = self.peers.iter().filter_map(|(node, peer)| Some((*node, &peer.hello.as_ref()?.0)));
        let has_lost = told.filter(|(_, hello)| hello.has_lost_votes);
        self.pardoned = has_lost.map(|(node, hello)| (node, (hello.boot, hello.losses))).collect();
    }

    /// Whether the pardon covers a member's present start and losses.
    pub fn is_pardoned(&self, node: NodeId) -> bool {
        let told = self.hello(node).map(|hello| (hello.boot, hello.losses));
        told.is_some() && self.pardoned.get(&node).copied() == told
    }

    /// Whether a node answers, as far as this one can tell.
    pub fn state(&self, node: NodeId) -> Opinion {
        self.peers.get(&node).map_or(Opinion::Suspect, Peer::state)
    }

    pub fn connected(&self) -> Vec<NodeId> {
        self.peers.iter().filter(|(_, peer)| peer.is_connected).map(|(node, _)| *node).collect()
    }

    pub(crate) fn judge(&mut self, node: NodeId, opinion: Opinion, now: Instant) {
        self.change(node, now, |peer| peer.opinion = opinion);
    }

    pub fn connect(&mut self, node: NodeId, is_connected: bool, now: Instant) {
        self.change(node, now, |peer| {
            peer.is_connected = is_connected;
            peer.is_rival &= is_connected;
        });
    }

    /// A connected node has sent a layout of another history. Returns whether this is new.
    pub fn note_rival(&mut self, node: NodeId) -> bool {
        !std::mem::replace(&mut self.peers.entry(node).or_default().is_rival, true)
    }

    pub fn has_rival(&self) -> bool {
        self.peers.values().any(|peer| peer.is_rival)
    }

    fn change(&mut self, node: NodeId, now: Instant, change: impl FnOnce(&mut Peer)) {
        let peer = self.peers.entry(node).or_default();
        let before = peer.state();
        change(peer);
        if peer.state() != before {
            peer.since = now;
        }
    }

    pub fn hello(&self, node: NodeId) -> Option<&Hello> {
        self.peers.get(&node)?.hello.as_ref().map(|(hello, _)| hello)
    }

    /// A node's last hello, if it answers this start and its latest loss.
    pub fn answers(&self, node: NodeId, cx: &Cx) -> Option<&Hello> {
        let has_heard = |hello: &&Hello| (hello.answers, hello.answers_losses) == (cx.boot, cx.stats.losses);
        self.hello(node).filter(has_heard)
    }

    /// Whether a node answers, and has sent a hello since it came back.
    pub fn has_greeted(&self, node: NodeId) -> bool {
        let peer = self.peers.get(&node).filter(|peer| peer.state() == Opinion::Alive);
        peer.is_some_and(|peer| peer.hello.as_ref().is_some_and(|(_, at)| *at >= peer.since))
    }

    /// Whether a node answers, and recently reported that all its copies count.
    pub fn counts(&self, node: NodeId, now: Instant) -> bool {
        self.said_lately(node, now).is_some_and(|hello| hello.counts)
    }

    /// A node's partitions that do not count. `None` if it is silent, or has many of them.
    pub fn uncounted(&self, node: NodeId, now: Instant) -> Option<&[PartitionId]> {
        let hello = self.said_lately(node, now)?;
        (hello.counts || !hello.uncounted.is_empty()).then_some(&hello.uncounted)
    }

    /// Whether a node answers, and has not said lately that its copy of a partition does not count.
    pub fn is_sound(&self, node: NodeId, partition: PartitionId, now: Instant) -> bool {
        let Some(hello) = self.said_lately(node, now) else { return self.state(node) == Opinion::Alive };
        hello.counts || !hello.uncounted.is_empty() && !hello.uncounted.contains(&partition)
    }

    pub fn said_lately(&self, node: NodeId, now: Instant) -> Option<&Hello> {
        let peer = self.peers.get(&node).filter(|peer| peer.state() == Opinion::Alive)?;
        let lately = peer.hello.as_ref().filter(|(_, at)| now.since(*at) < STALE);
        lately.map(|(hello, _)| hello)
    }

    /// Since when a node is in its present state, and when its last hello came.
    pub fn times(&self, node: NodeId) -> (Instant, Option<Instant>) {
        let peer = self.peers.get(&node);
        let heard = peer.and_then(|peer| peer.hello.as_ref()).map(|(_, at)| *at);
        (peer.map_or(Instant(0), |peer| peer.since), heard)
    }

    /// The starts of nodes, as tenures. None of their own tenures is earlier.
    pub fn starts(&self, nodes: impl Iterator<Item = NodeId>) -> Vec<(NodeId, Tenure)> {
        let start = |node| Some((node, Tenure { actor: None, born: self.hello(node)?.boot }));
        nodes.filter_map(start).collect()
    }

    /// Stores a node's hello. `answered` lists all known nodes if the hello answers this node's latest loss, else none.
    pub fn take_hello(&mut self, from: NodeId, hello: Hello, now: Instant, answered: &[NodeId]) {
        let peer = self.peers.entry(from).or_default();
        let known = peer.hello.as_ref().map(|(known, _)| known);
        let is_new = known.is_none_or(|known| known.boot != hello.boot);
        if is_new {
            peer.started_by = Some(now);
        }
        peer.keeps_nothing_for.retain(|target, _| !hello.keeps_for.contains(target));
        for target in answered.iter().filter(|target| !hello.keeps_for.contains(target)) {
            peer.keeps_nothing_for.entry(*target).or_insert(now);
        }
        peer.hello = Some((hello, now));
    }

    // Hints and their targets.

    /// The targets whose hints here may include writes that `node` acknowledged before its last restart or loss. Hints that
    /// arrived after this node learned of it cannot: their acknowledgements name the owners' starts, and an owner's earlier
    /// acknowledgements do not count with them. If newer hints were reported too, a node whose keys are written all the time
    /// could never prove that its data is complete.
    pub fn kept_before(&self, node: NodeId, targets: impl Iterator<Item = NodeId>) -> Vec<NodeId> {
        let started_by = self.peers.get(&node).and_then(|peer| peer.started_by).unwrap_or(Instant(u64::MAX));
        let is_older = |target: &NodeId| {
            let delivered = self.peers.get(target).and_then(|peer| peer.delivered);
            delivered.is_none_or(|delivered| delivered <= started_by)
        };
        targets.filter(is_older).collect()
    }

    /// All hints that were kept for a node at this time have been delivered.
    pub fn note_delivered(&mut self, target: NodeId, at: Instant) {
        if let Some(peer) = self.peers.get_mut(&target) {
            peer.delivered = peer.delivered.max(Some(at));
        }
    }

    /// This node keeps hints for `targets` only. For others, all have been delivered up to `until`, in milliseconds since 1970.
    pub fn note_backlogs(&mut self, targets: &BTreeSet<NodeId>, now: Instant, until: u64) {
        for (_, peer) in self.peers.iter_mut().filter(|(node, _)| !targets.contains(node)) {
            peer.delivered = Some(now);
        }
        let all_but = |target: &NodeId| {
            let delivered = self.peers.get(target).and_then(|peer| peer.delivered);
            (*target, delivered.map_or(0, |at| until.saturating_sub(now.since(at).div_ceil(1_000))))
        };
        self.delivered = Delivered { until, but: targets.iter().map(all_but).collect() };
    }

    /// Data was lost: the others must report again that they keep no hints.
    pub fn forget_drained(&mut self) {
        self.peers.values_mut().for_each(|peer| peer.keeps_nothing_for.clear());
    }

    /// Since when, after the last loss, a node has reported no hints for any of these owners.
    pub(crate) fn drained_since(&self, node: NodeId, owners: &[NodeId]) -> Option<Instant> {
        let peer = self.peers.get(&node);
        let since = |owner: &NodeId| {
            if *owner == node {
                Some(Instant::default())
            } else {
                peer?.keeps_nothing_for.get(owner).copied()
            }
        };
        owners.iter().map(since).try_fold(Instant::default(), |latest, since| Some(latest.max(since?)))
    }
}
