//! SWIM-style failure detector. Its results are local to this node.
//!
//! A single missed response proves nothing: the message may be lost, one direction may be blocked, or either
//! node may be overloaded. If a member does not respond to a ping, other members are therefore asked to ping
//! it (as in SWIM). The member is marked down only after several consecutive failures. If other members can
//! reach it but this node cannot, it stays suspect: requests should avoid it, but it is not down. A timeout
//! is ignored if this node was itself stalled when the timeout expired (as in Lifeguard).
//!
//! Round-robin probing is slow to detect a failure in a large cluster, and probing all members is too
//! expensive. A node that marks a member down therefore gossips a suspicion for several rounds. Each node
//! that receives the suspicion probes that member itself. A suspicion alone never changes a member's state,
//! so a false suspicion is harmless and need not be retracted.

use std::collections::{BTreeMap, BTreeSet};

use gramme_base::NodeId;
use rand::Rng;
use rand::seq::{IteratorRandom, SliceRandom};

use crate::io::{Config, Effect, MemberState};
use crate::message::{MAX_SUSPICIONS_PER_MESSAGE, Message};

/// The maximum number of members to ping in one round.
const MAX_PROBES_PER_ROUND: usize = 4;
/// The maximum number of concurrent pings on behalf of other members.
const MAX_INDIRECT_PROBES: usize = 64;
/// The number of gossip rounds for which the suspicion that a member is down is spread. It is then retained
/// for `SUSPICION_RETENTION_ROUNDS`, so that it does not start to spread again.
const SUSPICION_GOSSIP_ROUNDS: u64 = 12;
const SUSPICION_RETENTION_ROUNDS: u64 = 30;
/// The maximum number of gossiped suspicions that a member is down that the failure detector tracks.
const MAX_SUSPICIONS: usize = 64;
/// The maximum number of consecutive probe timeouts that are ignored because this node handled them late.
const MAX_IGNORED_TIMEOUTS: u8 = 3;

#[derive(Clone, Copy, Debug, Default)]
struct PeerState {
    state: MemberState,
    missed_probes: u32,
    ignored_timeouts: u8,
}

/// The state of a member that other members can reach, but this node cannot. Requests should avoid it.
const REACHABLE_INDIRECTLY: PeerState =
    PeerState { state: MemberState::Suspect, missed_probes: 0, ignored_timeouts: 0 };

#[derive(Clone, Debug)]
struct Probe {
    target: NodeId,
    /// The time at which the ping times out.
    deadline: u64,
    /// The members that were asked to ping the target on this node's behalf. `None` until the direct ping has
    /// timed out.
    helpers: Option<Vec<NodeId>>,
    /// Whether a helper has reached the target.
    has_indirect_ack: bool,
}

/// A ping on behalf of another member.
#[derive(Clone, Copy, Debug)]
struct IndirectProbe {
    requester: NodeId,
    seq: u64,
    target: NodeId,
    expires_at: u64,
}

#[derive(Clone, Copy, Debug)]
struct Suspicion {
    gossip_until: u64,
    expires_at: u64,
}

#[derive(Debug)]
pub(crate) struct FailureDetector {
    config: Config,
    members: BTreeSet<NodeId>,
    peers: BTreeMap<NodeId, PeerState>,
    /// The members that have not been pinged in the current round-robin cycle, in random order.
    probe_order: Vec<NodeId>,
    /// The members that the failure detector must ping soon because of this node's own observations, such as
    /// a failed request. Members that peers suspect are in `suspected_by_peers`.
    urgent_probes: BTreeSet<NodeId>,
    suspected_by_peers: BTreeSet<NodeId>,
    probes: BTreeMap<u64, Probe>,
    indirect_probes: BTreeMap<u64, IndirectProbe>,
    suspicions: BTreeMap<NodeId, Suspicion>,
    last_seq: u64,
}

impl FailureDetector {
    /// Creates a failure detector whose ping sequence numbers start after `last_seq`, so that acks from
    /// before a restart do not match.
    pub(crate) fn new(config: Config, last_seq: u64) -> Self {
        Self {
            config,
            last_seq,
            members: BTreeSet::new(),
            peers: BTreeMap::new(),
            probe_order: Vec::new(),
            urgent_probes: BTreeSet::new(),
            suspected_by_peers: BTreeSet::new(),
            probes: BTreeMap::new(),
            indirect_probes: BTreeMap::new(),
            suspicions: BTreeMap::new(),
        }
    }

    pub(crate) fn state(&self, node: NodeId) -> MemberState {
        self.peers.get(&node).copied().unwrap_or_default().state
    }

    /// Returns the time at which the next ping times out.
    pub(crate) fn next_deadline(&self) -> Option<u64> {
        self.probes.values().map(|probe| probe.deadline).min()
    }

    /// Discards the failure detector's state for a node that is no longer a member.
    pub(crate) fn remove_member(&mut self, node: NodeId) {
        self.members.remove(&node);
        self.probes.retain(|_, probe| probe.target != node);
        self.peers.remove(&node);
        self.urgent_probes.remove(&node);
        self.suspected_by_peers.remove(&node);
        self.suspicions.remove(&node);
    }

    /// Handles a member's restart by dropping its stale suspicion and scheduling a probe.
    pub(crate) fn on_restart(&mut self, node: NodeId) {
        self.suspicions.remove(&node);
        self.schedule_probe(node);
    }

    /// Schedules a failure detector ping to `node`, ahead of its turn in the round-robin cycle.
    pub(crate) fn schedule_probe(&mut self, node: NodeId) {
        self.urgent_probes.insert(node);
    }

    /// Marks a member alive because it responded to a message from this node.
    pub(crate) fn on_response(&mut self, node: NodeId, out: &mut Vec<Effect>) {
        self.probes.retain(|_, probe| probe.target != node);
        self.urgent_probes.remove(&node);
        self.suspected_by_peers.remove(&node);
        // Retain the suspicion without gossiping it. Otherwise, members that have not verified it yet could
        // spread it again.
        if let Some(suspicion) = self.suspicions.get_mut(&node) {
            suspicion.gossip_until = 0;
        }
        self.set_state(node, PeerState::default(), out);
    }

    /// Handles a failed request or closed connection by marking a live member suspect and scheduling a probe.
    pub(crate) fn on_request_failed(&mut self, node: NodeId, out: &mut Vec<Effect>) {
        self.schedule_probe(node);
        let peer = self.peers.get(&node).copied().unwrap_or_default();
        if peer.state == MemberState::Alive {
            self.set_state(node, PeerState { state: MemberState::Suspect, ..peer }, out);
        }
    }

    /// Sends one round of pings: to the next member in the round-robin cycle, and to members that may have
    /// failed.
    pub(crate) fn send_probes(
        &mut self,
        now: u64,
        members: impl Iterator<Item = NodeId>,
        rng: &mut impl Rng,
        out: &mut Vec<Effect>,
    ) {
        self.suspicions.retain(|_, suspicion| suspicion.expires_at > now);
        self.indirect_probes.retain(|_, indirect| indirect.expires_at > now);
        self.members = members.filter(|node| *node != self.config.local_id).collect();
        self.urgent_probes.retain(|node| self.members.contains(node));
        self.suspected_by_peers.retain(|node| self.members.contains(node));
        let suspects = self.peers.iter().filter(|(node, peer)| {
            peer.state == MemberState::Suspect
                && self.members.contains(node)
                && !self.urgent_probes.contains(node)
        });
        // Reserve one ping for the round-robin cycle and at least one for suspects. Suspicions from peers
        // have the lowest priority.
        let mut targets: Vec<NodeId> = suspects.map(|(node, _)| *node).sample(rng, 1);
        for candidates in [&self.urgent_probes, &self.suspected_by_peers] {
            let free_slots = MAX_PROBES_PER_ROUND - 1 - targets.len();
            targets.extend(
                candidates.iter().copied().filter(|node| !targets.contains(node)).sample(rng, free_slots),
            );
        }
        targets.extend(self.next_in_probe_order(rng));
        for node in targets {
            self.urgent_probes.remove(&node);
            self.suspected_by_peers.remove(&node);
            self.ping(now, node, out);
        }
    }

    fn next_in_probe_order(&mut self, rng: &mut impl Rng) -> Option<NodeId> {
        if self.probe_order.is_empty() {
            self.probe_order = self.members.iter().copied().collect();
            self.probe_order.shuffle(rng);
        }
        std::iter::from_fn(|| self.probe_order.pop()).find(|node| self.members.contains(node))
    }

    fn ping(&mut self, now: u64, target: NodeId, out: &mut Vec<Effect>) {
        if self.probes.values().any(|probe| probe.target == target) {
            return;
        }
        let seq = self.next_seq();
        let deadline = now + self.config.probe_timeout;
        self.probes.insert(seq, Probe { target, deadline, helpers: None, has_indirect_ack: false });
        let suspicions = self.suspicions(now);
        out.push(Effect::Send { to: target, message: Message::Ping { seq, suspicions } });
    }

    const fn next_seq(&mut self) -> u64 {
        self.last_seq += 1;
        self.last_seq
    }

    /// Handles expired probes by starting an indirect probe or updating the member's state.
    pub(crate) fn handle_timeouts(&mut self, now: u64, rng: &mut impl Rng, out: &mut Vec<Effect>) {
        let is_due = |(seq, probe): (&u64, &Probe)| (probe.deadline <= now).then_some(*seq);
        for seq in self.probes.iter().filter_map(is_due).collect::<Vec<_>>() {
            let Some(Probe { target, deadline, helpers, has_indirect_ack }) = self.probes.remove(&seq) else {
                continue;
            };
            if now >= deadline + self.config.probe_timeout / 2 && self.should_ignore_timeout(target) {
                // This node was stalled and may have missed the response, so ping again.
                self.schedule_probe(target);
            } else if has_indirect_ack {
                self.set_state(target, REACHABLE_INDIRECTLY, out);
            } else if helpers.is_some() {
                self.on_probe_timeout(now, target, out);
            } else {
                self.probe_indirectly(now, seq, target, rng, out);
            }
        }
    }

    /// Counts a ping timeout that this node handled late, and returns `true` if it is within the limit of
    /// consecutive timeouts to ignore.
    ///
    /// The number of ignored timeouts is limited. Otherwise, a node that is always late would never mark a
    /// member down.
    fn should_ignore_timeout(&mut self, node: NodeId) -> bool {
        let peer = self.peers.entry(node).or_default();
        peer.ignored_timeouts = peer.ignored_timeouts.saturating_add(1);
        peer.ignored_timeouts <= MAX_IGNORED_TIMEOUTS
    }

    fn probe_indirectly(
        &mut self,
        now: u64,
        seq: u64,
        target: NodeId,
        rng: &mut impl Rng,
        out: &mut Vec<Effect>,
    ) {
        // Ping again, because a lost message is more likely than a dead member.
        out.push(Effect::Send { to: target, message: Message::Ping { seq, suspicions: Vec::new() } });
        let is_alive = |node: &NodeId| *node != target && self.state(*node) == MemberState::Alive;
        let helpers = self.members.iter().copied().filter(is_alive).sample(rng, self.config.indirect_checks);
        let ping_req = |to: &NodeId| Effect::Send { to: *to, message: Message::PingReq { seq, target } };
        out.extend(helpers.iter().map(ping_req));
        self.probes.insert(
            seq,
            Probe {
                target,
                deadline: now + 2 * self.config.probe_timeout,
                helpers: Some(helpers),
                has_indirect_ack: false,
            },
        );
    }

    fn on_probe_timeout(&mut self, now: u64, node: NodeId, out: &mut Vec<Effect>) {
        let peer = self.peers.get(&node).copied().unwrap_or_default();
        let missed_probes = peer.missed_probes.saturating_add(1);
        let state = if missed_probes < self.config.max_missed_probes {
            MemberState::Suspect
        } else {
            MemberState::Down
        };
        if state == MemberState::Down && peer.state != MemberState::Down {
            self.add_suspicion(now, node);
        }
        self.set_state(node, PeerState { state, missed_probes, ..peer }, out);
    }

    fn set_state(&mut self, node: NodeId, peer: PeerState, out: &mut Vec<Effect>) {
        let before = self.peers.insert(node, peer).unwrap_or_default();
        if before.state != peer.state {
            out.push(Effect::StateChanged { node, state: peer.state });
        }
    }

    pub(crate) fn on_ping(&mut self, now: u64, from: NodeId, seq: u64, out: &mut Vec<Effect>) {
        let suspicions = self.suspicions(now);
        out.push(Effect::Send { to: from, message: Message::Ack { seq, suspicions } });
    }

    /// Handles the response to a ping.
    ///
    /// Unsolicited and late acks do not mark the sender alive. Like any message from a member that is not
    /// considered alive, they only trigger another ping.
    pub(crate) fn on_ack(&mut self, from: NodeId, seq: u64, out: &mut Vec<Effect>) {
        if let Some(indirect) =
            self.indirect_probes.get(&seq).copied().filter(|indirect| indirect.target == from)
        {
            self.indirect_probes.remove(&seq);
            out.push(Effect::Send {
                to: indirect.requester,
                message: Message::IndirectAck { seq: indirect.seq },
            });
            self.on_response(from, out);
        } else if self.probes.get(&seq).is_some_and(|probe| probe.target == from) {
            self.on_response(from, out);
        }
    }

    /// Pings `target` on behalf of the member `from`.
    pub(crate) fn on_ping_req(
        &mut self,
        now: u64,
        from: NodeId,
        seq: u64,
        target: NodeId,
        out: &mut Vec<Effect>,
    ) {
        if self.indirect_probes.len() >= MAX_INDIRECT_PROBES {
            return;
        }
        let local_seq = self.next_seq();
        self.indirect_probes.insert(
            local_seq,
            IndirectProbe { requester: from, seq, target, expires_at: now + 4 * self.config.probe_timeout },
        );
        out.push(Effect::Send {
            to: target,
            message: Message::Ping { seq: local_seq, suspicions: Vec::new() },
        });
    }

    /// Handles a successful indirect probe, which shows that the target is not down.
    ///
    /// A target that is considered alive stays so until the probe times out, because the repeated direct ping
    /// may still be answered. Otherwise, one lost ping could move requests away from a healthy member.
    pub(crate) fn on_indirect_ack(&mut self, from: NodeId, seq: u64, out: &mut Vec<Effect>) {
        let is_helper =
            |probe: &&mut Probe| probe.helpers.as_ref().is_some_and(|helpers| helpers.contains(&from));
        let Some(probe) = self.probes.get_mut(&seq).filter(is_helper) else { return };
        probe.has_indirect_ack = true;
        let target = probe.target;
        if self.state(target) != MemberState::Alive {
            self.set_state(target, REACHABLE_INDIRECTLY, out);
        }
    }

    /// Schedules a ping for each member that peers newly suspect.
    pub(crate) fn on_suspicions(&mut self, now: u64, suspicions: &[NodeId]) {
        let is_new = |detector: &Self, node| {
            detector.members.contains(&node) && !detector.suspicions.contains_key(&node)
        };
        for &node in suspicions.iter().take(MAX_SUSPICIONS_PER_MESSAGE) {
            if !is_new(self, node) || self.suspicions.len() >= MAX_SUSPICIONS {
                continue;
            }
            self.add_suspicion(now, node);
            if self.state(node) != MemberState::Down {
                self.suspected_by_peers.insert(node);
            }
        }
    }

    fn add_suspicion(&mut self, now: u64, node: NodeId) {
        let gossip_until = now + SUSPICION_GOSSIP_ROUNDS * self.config.probe_interval;
        let suspicion = Suspicion {
            gossip_until,
            expires_at: gossip_until + SUSPICION_RETENTION_ROUNDS * self.config.probe_interval,
        };
        self.suspicions.insert(node, suspicion);
    }

    /// Returns the members suspected to be down that should be gossiped, newest suspicion first.
    fn suspicions(&self, now: u64) -> Vec<NodeId> {
        let mut suspicions: Vec<_> =
            self.suspicions.iter().filter(|(_, suspicion)| suspicion.gossip_until > now).collect();
        suspicions.sort_by_key(|(_, suspicion)| std::cmp::Reverse(suspicion.gossip_until));
        suspicions.into_iter().take(MAX_SUSPICIONS_PER_MESSAGE).map(|(node, _)| *node).collect()
    }
}
