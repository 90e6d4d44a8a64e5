//! Agrees with the other nodes on which owner of a key runs its routed puts.
//!
//! # Problem
//!
//! Routed puts are atomic only while one owner runs them. Nodes learn of a restart or a new layout at different times,
//! and the previous coordinator still has puts in flight. After a link breaks, they even disagree indefinitely about
//! which owners are alive. Consensus would solve this, but routed puts must stay available without a majority.
//!
//! # Claims
//!
//! A node tells each peer its [`Phase`] and its [`Claim`], which covers every routed put that it may be running. It
//! raises the claim as soon as it is preferred for more keys, and lowers it only after the puts that it no longer
//! coordinates have ended. An owner starts a put only if it ranks first, and no other owner claims the key
//! (`coordinator/src/route.rs`). The claims of unreachable nodes are ignored, which is what gives up atomicity in a
//! failover.
//!
//! # Zones
//!
//! Here, a zone is a site if the layout has sites. With one coordinator per zone, a node runs the puts from another zone only if no owner there is a better choice. Its claim says
//! whether that may be the case. Otherwise it does not apply to those puts, so a handover within a site does not wait for the
//! claims of the other site. In return, a node starts them only after the owners in that zone have acknowledged the wider claim.
//! A node neither claims nor starts the puts of a zone in which it reaches no member, so the end of a network partition does not
//! delay that zone. It can receive such puts, because a member that has restarted may see the link work first.
//!
//! # Degraded nodes
//!
//! A [degraded](crate::degradation) node hands over its keys in the same way. If the cause is its network, its messages may
//! not arrive in time. Its peers then assume its phase, and respect its claim only briefly.
//!
//! # Relays
//!
//! A node also tells a few peers, its *witnesses*, which members it does not reach. Each witness then sends those a
//! message, and offers itself as a relay for the ones that respond. A member counts as failed only once no witness
//! reaches it. A node cannot take a witness's word without this fresh response, because the witness may not have
//! noticed a crash yet.
//!
//! # Cost
//!
//! An overloaded cluster suspects members more often, so these messages must not add to the overload. The number of
//! witnesses is fixed, as for the indirect probes of SWIM. If every peer were asked, each node would process O(S²)
//! messages while a cluster of S nodes starts. A node also waits for the acknowledgment of one state before it asks for
//! the next, so that changes share a message when the peer is slow.

use std::collections::{BTreeMap, BTreeSet};

use gramme_base::planted;
use gramme_gossip::MemberState;
use gramme_ring::{Layout, Member, NodeId, change::LayoutId};
use gramme_step::{Instant, StepContext, Timer};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{self, Claim, CoordinationState, CoordinationVersion, Degradation, Phase};

use crate::Peers;

/// The interval at which a node checks whether the puts that delay a handover have ended, in microseconds.
const DRAIN_POLL_US: u64 = 2_000;
/// The interval at which timeouts are checked, and the initial time after which an unacknowledged state is sent again, in
/// microseconds.
const RESEND_US: u64 = 100_000;
/// The limit up to which that time doubles, in microseconds.
const MAX_RESEND_US: u64 = 800_000;
/// How long a node waits for its witnesses to report whether they reach a member, in microseconds.
const RELAY_TIMEOUT_US: u64 = 2_000_000;
/// How long a node respects a claim that refers to an older layout, in microseconds.
const LAYOUT_TIMEOUT_US: u64 = 5_000_000;
/// How long a node respects the claim of a peer whose network is degraded, in microseconds.
const LOSSY_TIMEOUT_US: u64 = 2_000_000;
/// How long a starting node waits for connections to the members that its peers reach, in microseconds.
const CONNECT_TIMEOUT_US: u64 = 10_000_000;

/// The way in which this node reaches another one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Path {
    Direct,
    /// Only through the given peer.
    Via(NodeId),
    /// Not directly, and some witnesses have yet to connect or to report whether they do.
    Unknown,
    #[default]
    None,
}

/// What this node knows about another one as a coordinator.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Route {
    pub path: Path,
    /// The last phase that the node is known to have had, and at least `Degraded` if its network is.
    pub phase: Phase,
    /// The node's claim toward this one, or `Nothing` unless the path is direct.
    pub claim: Claim,
    /// The layout to which the claim refers.
    pub layout: LayoutId,
    /// Whether the claim includes the puts from this node's zone, if that zone has its own coordinators.
    pub covers_zone: bool,
    /// Whether the node may not know that this one would run the puts from its zone: this node reaches no member there, or the
    /// node has yet to acknowledge a claim that covers the zone.
    pub ignores_claim: bool,
    /// The time at which the path last ceased to be `None`.
    pub returned_at: Option<Instant>,
}

impl Route {
    /// Returns `true` if the node was unreachable so recently that a relay may only have connected to it first.
    pub(crate) fn is_returning(self, now: Instant) -> bool {
        self.returned_at.is_some_and(|at| now.since(at) < RELAY_TIMEOUT_US)
    }
}

/// A state that a peer was asked to acknowledge.
#[derive(Clone, Copy, Debug)]
struct InFlight {
    sequence: u64,
    sent_at: Instant,
    timeout_us: u64,
}

/// The exchange of states with one peer.
#[derive(Debug, Default)]
struct PeerCoordination {
    route: Route,
    is_connected: bool,
    is_alive: bool,
    /// This node's latest state toward the peer, which may still have to be sent.
    state: CoordinationState,
    sequence: u64,
    /// The sequence number of the state with which the claim last began to cover the peer's zone.
    covering_sequence: u64,
    in_flight: Option<InFlight>,
    owes_ack: bool,
    received: Option<peer::Coordination>,
    /// The members that the peer asks about, each with the sequence number that it must acknowledge to get a relay.
    probes: BTreeMap<NodeId, u64>,
    unknown_since: Option<Instant>,
    behind_since: Option<Instant>,
    lossy: Option<Lossy>,
}

/// A peer's process whose network is degraded.
#[derive(Clone, Copy, Debug)]
struct Lossy {
    process: u64,
    since: Instant,
}

impl PeerCoordination {
    /// Returns the sequence number of the latest state of this node's process that the peer has acknowledged.
    fn acked(&self, cx: &StepContext) -> Option<u64> {
        let acked = self.received.as_ref()?.acked;
        (acked.process == cx.process).then_some(acked.sequence)
    }

    /// Returns `true` if the peer has acknowledged the state `sequence`, or a later one.
    fn has_acked(&self, cx: &StepContext, sequence: u64) -> bool {
        self.acked(cx) >= Some(sequence)
    }

    fn peer_state(&self) -> Option<&CoordinationState> {
        self.received.as_ref().map(|received| &received.state)
    }

    fn is_direct(&self) -> bool {
        self.route.path == Path::Direct
    }

    /// Returns the members about which the peer asks this node as its witness.
    fn asked(&self) -> &[NodeId] {
        self.peer_state().filter(|state| state.is_asking).map_or(&[], |state| &state.unreachable)
    }

    fn can_relay(&self) -> bool {
        self.is_alive && self.peer_state().is_none_or(|state| state.phase != Phase::Stopping)
    }

    /// Returns `true` if the peer is alive, and has connected to the members that are.
    fn is_established(&self) -> bool {
        let phase = self.peer_state().map(|state| state.phase);
        self.is_alive && matches!(phase, Some(Phase::Serving | Phase::Degraded))
    }

    /// Returns the message that is due to the connected peer, if any.
    fn poll_message(&mut self, cx: &StepContext) -> Option<peer::Coordination> {
        let now = cx.now.monotonic;
        self.in_flight = self.in_flight.filter(|sent| !self.has_acked(cx, sent.sequence));
        let needs_ack = !self.has_acked(cx, self.sequence)
            && self.in_flight.is_none_or(|sent| now.since(sent.sent_at) >= sent.timeout_us);
        if needs_ack {
            let timeout_us = self.in_flight.map_or(RESEND_US, |sent| MAX_RESEND_US.min(2 * sent.timeout_us));
            self.in_flight = Some(InFlight { sequence: self.sequence, sent_at: now, timeout_us });
        }
        (std::mem::take(&mut self.owes_ack) || needs_ack).then(|| peer::Coordination {
            version: CoordinationVersion { process: cx.process, sequence: self.sequence },
            acked: self.received.as_ref().map(|received| received.version).unwrap_or_default(),
            needs_ack,
            state: self.state.clone(),
        })
    }
}

/// Identifies the state of the rest of the node on which the routes depend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct View {
    layout: LayoutId,
    liveness_changes: u64,
    is_eligible: bool,
}

impl View {
    fn new(layout: &Layout, peers: &Peers, is_eligible: bool) -> Self {
        Self { layout: layout.id(), liveness_changes: peers.liveness_changes(), is_eligible }
    }
}

/// Returns `true` if `condition` has held for `timeout_us`, where `since` remembers when it began to hold.
fn has_lasted(since: &mut Option<Instant>, condition: bool, now: Instant, timeout_us: u64) -> bool {
    *since = condition.then(|| since.unwrap_or(now));
    since.is_some_and(|since| now.since(since) >= timeout_us)
}

/// Returns the lowest number of owners that serve the reads of a partition, for each zone.
fn min_owners_by_zone(layout: &Layout) -> BTreeMap<String, usize> {
    let mut min_owners: BTreeMap<_, _> =
        layout.members().iter().map(|member| (member.site_or_zone().to_owned(), usize::MAX)).collect();
    for partition in layout.partitions() {
        let owners: Vec<_> = layout.read_owners(partition).filter_map(|owner| layout.member(owner)).collect();
        for (zone, min) in &mut min_owners {
            *min = owners.iter().filter(|owner| owner.site_or_zone() == zone).count().min(*min);
        }
    }
    min_owners
}

/// This node's phase, and its routes to all members and connected nodes.
#[derive(Debug)]
pub struct Coordination {
    phase: Phase,
    links: BTreeMap<NodeId, PeerCoordination>,
    witnesses: Vec<NodeId>,
    /// Whether this node has reached an [established](PeerCoordination::is_established) peer. Before that, it cannot tell a
    /// member that has failed from one that has yet to connect.
    has_had_witness: bool,
    /// The view from which the links and witnesses were derived, or `None` if a peer's phase has changed since.
    view: Option<View>,
    /// Whether a message, the timer or a stop awaits [`Self::update_routes`].
    has_input: bool,
    /// The sequence number of the latest state toward any peer.
    sequence: u64,
    /// The layout for which the routes were computed.
    layout: LayoutId,
    /// The result of [`min_owners_by_zone`] for that layout, or empty before the first update.
    min_owners: BTreeMap<String, usize>,
    /// Whether a phase or a path has changed since [`Self::update_routes`] last returned.
    has_changed: bool,
    connecting_since: Option<Instant>,
    timer: Option<Instant>,
}

impl Coordination {
    pub(crate) const fn new(layout: LayoutId) -> Self {
        Self {
            phase: Phase::Starting,
            links: BTreeMap::new(),
            witnesses: Vec::new(),
            has_had_witness: false,
            view: None,
            has_input: false,
            sequence: 0,
            layout,
            min_owners: BTreeMap::new(),
            has_changed: false,
            connecting_since: None,
            timer: None,
        }
    }

    /// Returns this node's phase.
    pub const fn phase(&self) -> Phase {
        self.phase
    }

    /// Returns the route to another node.
    pub fn route(&self, node: NodeId) -> Route {
        self.links.get(&node).map(|link| link.route).unwrap_or_default()
    }

    /// Begins to hand over this node's keys, for good.
    pub const fn stop(&mut self) {
        self.phase = Phase::Stopping;
        self.has_changed = true;
        self.has_input = true;
    }

    /// Returns `true` if this node is stopping, and every peer that it reaches has taken over and sends it no more puts.
    pub fn has_handed_over(&self, cx: &StepContext) -> bool {
        let is_released = |link: &PeerCoordination| {
            link.state.claim == Claim::Nothing
                && link.has_acked(cx, link.sequence)
                && link.peer_state().is_some_and(|state| !state.awaits_reply)
        };
        self.phase == Phase::Stopping && self.links.values().filter(|link| link.is_direct()).all(is_released)
    }

    /// Returns `true` if a peer is stopping, and may be waiting for this node.
    pub fn has_stopping_peer(&self) -> bool {
        self.links.values().any(|link| link.is_direct() && link.route.phase == Phase::Stopping)
    }

    /// Returns `true` if a peer is stopping, or has stopped and has not reported a new phase since.
    pub fn has_peer_in_shutdown(&self) -> bool {
        self.links.values().any(|link| link.route.phase == Phase::Stopping)
    }

    /// Returns `true` if `peer` last said that this node's network is degraded. It then claims this node's keys.
    pub(crate) fn is_considered_lossy_by(&self, cx: &StepContext, peer: NodeId) -> bool {
        let state = self.links.get(&peer).and_then(PeerCoordination::peer_state);
        state.is_some_and(|state| state.lossy_process == Some(cx.process))
    }

    /// Stores a peer's state. It takes effect in [`Self::update_routes`].
    pub fn on_message(&mut self, from: NodeId, message: peer::Coordination) {
        let link = self.links.entry(from).or_default();
        self.has_input = true;
        link.owes_ack |= message.needs_ack;
        match &link.received {
            Some(known) if known.version.process != message.version.process => link.in_flight = None,
            Some(known) if known.version.sequence > message.version.sequence => return,
            _ => {}
        }
        if link.peer_state().is_none_or(|state| state.phase != message.state.phase) {
            self.view = None;
        }
        link.received = Some(message);
        let asked = link.asked().to_vec();
        let mut probes = std::mem::take(&mut link.probes);
        probes.retain(|member, _| asked.binary_search(member).is_ok());
        for member in asked {
            if let Some(probed) = self.links.get_mut(&member).filter(|_| !probes.contains_key(&member)) {
                self.sequence += 1;
                probed.sequence = self.sequence;
                probes.insert(member, self.sequence);
            }
        }
        self.links.entry(from).or_default().probes = probes;
    }

    /// Records that [`Timer::Coordination`] has fired.
    pub const fn on_timer(&mut self) {
        self.timer = None;
        self.has_input = true;
    }

    /// Returns `true` if [`Self::update_routes`] and [`Self::announce`] have anything to do. Takes O(1) time.
    pub fn needs_update(&self, layout: &Layout, peers: &Peers, is_eligible: bool) -> bool {
        self.has_input || self.view != Some(View::new(layout, peers, is_eligible))
    }

    /// Recomputes the routes and this node's phase. `is_eligible` says whether all local replicas count toward quorums.
    ///
    /// Returns `true` if some keys may now have another coordinator. Takes O(S log S) time for S nodes. A new layout
    /// also takes time for each of its partitions.
    pub fn update_routes(
        &mut self,
        cx: &StepContext,
        layout: &Layout,
        peers: &Peers,
        is_eligible: bool,
    ) -> bool {
        self.has_input = false;
        let view = View::new(layout, peers, is_eligible);
        if self.view.replace(view) != Some(view) {
            self.update_links(cx.local_id(), layout, peers);
            self.witnesses = self.choose_witnesses(cx, layout);
            if !self.has_had_witness && self.links.values().any(PeerCoordination::is_established) {
                self.has_had_witness = true;
                // However late the peer has connected, it needs time to report.
                for link in self.links.values_mut() {
                    link.unknown_since = None;
                }
            }
        }
        let indirect = |(&node, link): (&NodeId, &PeerCoordination)| {
            if !link.is_alive {
                return Some((node, self.find_relay(node)));
            }
            // One end of a link can see it heal while the other still drops what it receives.
            let is_healing = matches!(link.route.path, Path::Via(_)) && !link.has_acked(cx, link.sequence);
            let relay = is_healing.then(|| self.find_relay(node));
            relay.filter(|(path, _)| matches!(path, Path::Via(_))).map(|relay| (node, relay))
        };
        let indirect: BTreeMap<_, _> = self.links.iter().filter_map(indirect).collect();
        let now = cx.now.monotonic;
        for (node, link) in &mut self.links {
            let (mut path, phase) = match indirect.get(node) {
                Some(&indirect) => indirect,
                None => (Path::Direct, link.peer_state().map(|state| state.phase)),
            };
            if has_lasted(&mut link.unknown_since, path == Path::Unknown, now, RELAY_TIMEOUT_US) {
                path = Path::None;
            }
            let is_lossy = peers.degradation(*node) == Some(Degradation::Network);
            let since = link.lossy.map_or(now, |lossy| lossy.since);
            let lossy_heartbeat = peers.heartbeat(*node).filter(|_| is_lossy);
            link.lossy = lossy_heartbeat.map(|heartbeat| Lossy { process: heartbeat.process, since });
            let is_ignored = is_lossy && now.since(since) >= LOSSY_TIMEOUT_US;
            // A claim toward an earlier process of this node may have been raised since.
            let state = link.peer_state().filter(|_| link.has_acked(cx, 0));
            let covers_zone = state.is_some_and(|state| state.covers_zone);
            let (claim, claimed_layout) = match state {
                _ if path != Path::Direct || is_ignored => (Claim::Nothing, layout.id()),
                Some(state) => (state.claim, state.layout),
                None => (Claim::Everything, layout.id()),
            };
            let is_stuck =
                has_lasted(&mut link.behind_since, claimed_layout < layout.id(), now, LAYOUT_TIMEOUT_US);
            let layout = if is_stuck { layout.id() } else { claimed_layout };
            let phase = phase.unwrap_or(link.route.phase);
            let phase = if is_lossy { phase.max(Phase::Degraded) } else { phase };
            self.has_changed |= (path, phase) != (link.route.path, link.route.phase);
            if link.route.path == Path::None && path != Path::None {
                link.route.returned_at = Some(now);
            }
            link.route = Route { path, phase, claim, layout, covers_zone, ..link.route };
        }
        self.update_phase(cx, is_eligible, peers.is_degraded(cx.local_id()));
        let is_new_layout = std::mem::replace(&mut self.layout, layout.id()) != layout.id();
        if is_new_layout || self.min_owners.is_empty() {
            self.min_owners = min_owners_by_zone(layout);
        }
        std::mem::take(&mut self.has_changed) || is_new_layout
    }

    fn update_links(&mut self, local_id: NodeId, layout: &Layout, peers: &Peers) {
        let members = layout.members().iter().map(|member| member.id);
        for node in members.chain(peers.connected()).filter(|node| *node != local_id) {
            self.links.entry(node).or_default();
        }
        self.links.retain(|&node, link| {
            let liveness = (peers.is_connected(node), peers.state(node) == MemberState::Alive);
            if liveness != (link.is_connected, link.is_alive) {
                // Earlier acknowledgments do not show that the link works now.
                self.sequence += 1;
                link.sequence = self.sequence;
                link.in_flight = None;
            }
            (link.is_connected, link.is_alive) = liveness;
            layout.is_member(node) || link.is_connected && !layout.is_removed(node)
        });
    }

    /// Prefers peers that can relay. They are taken in turn from each zone, because links often break between whole
    /// zones, and from those that serve, because the others may not have connected yet. Within such a group, the peers
    /// that follow this node's ID come first, which spreads the work.
    fn choose_witnesses(&self, cx: &StepContext, layout: &Layout) -> Vec<NodeId> {
        let local_id = cx.local_id();
        let mut counts = BTreeMap::new();
        let mut ranked = Vec::with_capacity(self.links.len());
        for (&node, link) in self.links.range(local_id..).chain(self.links.range(..local_id)) {
            let can_relay = link.can_relay();
            let is_serving = link.peer_state().is_some_and(|state| state.phase == Phase::Serving);
            let zone = layout.site_of(node);
            let count = counts.entry((can_relay, is_serving, zone)).or_insert(0);
            *count += 1;
            ranked.push(((!can_relay, *count), node));
        }
        ranked.sort_by_key(|(rank, _)| *rank);
        ranked.into_iter().take(cx.config.limits.witnesses).map(|(_, node)| node).collect()
    }

    /// Returns the path to a node that this one does not reach directly, and its phase if a relay reports it.
    fn find_relay(&self, node: NodeId) -> (Path, Option<Phase>) {
        let mut path = if self.has_had_witness { Path::None } else { Path::Unknown };
        for &witness in self.witnesses.iter().filter(|_| !planted!(NoRelay)) {
            let link = &self.links[&witness];
            if !link.can_relay() {
                continue;
            }
            let relays = link.peer_state().map_or(&[][..], |state| &state.relays);
            if let Ok(at) = relays.binary_search_by_key(&node, |(to, _)| *to) {
                return (Path::Via(witness), Some(relays[at].1));
            }
            if link.peer_state().is_none_or(|state| state.unreachable.binary_search(&node).is_err()) {
                path = Path::Unknown;
            }
        }
        (path, None)
    }

    fn update_phase(&mut self, cx: &StepContext, is_eligible: bool, is_degraded: bool) {
        // An owner that this node has not connected to may still be coordinating its keys.
        let is_connected = |link: &PeerCoordination| {
            link.route.path == Path::None || link.is_direct() && link.has_acked(cx, 0)
        };
        let is_connecting = self.phase == Phase::Starting && is_eligible;
        let is_overdue =
            has_lasted(&mut self.connecting_since, is_connecting, cx.now.monotonic, CONNECT_TIMEOUT_US);
        let phase = match self.phase {
            Phase::Stopping => Phase::Stopping,
            _ if is_degraded => Phase::Degraded,
            _ if planted!(ServeAtOnce) => Phase::Serving,
            _ if !is_eligible => Phase::Starting,
            Phase::Starting if !is_overdue && !self.links.values().all(is_connected) => Phase::Starting,
            Phase::Starting | Phase::Serving | Phase::Degraded => Phase::Serving,
        };
        self.has_changed |= std::mem::replace(&mut self.phase, phase) != phase;
    }

    /// Returns the zones whose puts this node may coordinate, although each zone has its own coordinators.
    fn covered_zones<'a>(&self, local_id: NodeId, layout: &'a Layout) -> BTreeSet<&'a str> {
        let mut passed_over: BTreeMap<&str, usize> = BTreeMap::new();
        for member in layout.members() {
            let Route { path, phase, .. } = self.route(member.id);
            *passed_over.entry(member.site_or_zone()).or_default() +=
                usize::from(path == Path::None || phase > self.phase);
        }
        passed_over.retain(|zone, count| self.min_owners.get(*zone).is_none_or(|owners| *count >= *owners));
        passed_over.into_keys().chain(layout.site_of(local_id)).collect()
    }

    /// Returns the zones in which this node may reach a peer.
    fn reached_zones<'a>(&self, layout: &'a Layout) -> BTreeSet<&'a str> {
        let reached = layout.members().iter().filter(|member| self.route(member.id).path != Path::None);
        reached.map(Member::site_or_zone).collect()
    }

    /// Returns the claim that this node needs for new puts, toward the peer with the given route.
    fn claim_toward(&self, route: Route) -> Claim {
        match (self.phase, route) {
            (Phase::Stopping, _) => Claim::Nothing,
            (_, Route { path: Path::None, .. }) => Claim::Everything,
            (ours, Route { phase: theirs, .. }) if ours == theirs => Claim::Share,
            (ours, Route { phase: theirs, .. }) if ours < theirs => Claim::Everything,
            _ => Claim::Nothing,
        }
    }

    /// Sends each peer this node's state, if it has changed or has not been acknowledged.
    ///
    /// `is_drained` says whether the puts have ended that this node started under earlier routes and no longer
    /// coordinates. `awaited` has the stopping peers to which this node has forwarded puts that have no reply yet.
    pub fn announce(
        &mut self,
        cx: &mut StepContext,
        layout: &Layout,
        is_drained: bool,
        awaited: &BTreeSet<NodeId>,
    ) {
        let covered_zones = self.covered_zones(cx.local_id(), layout);
        let reached_zones = self.reached_zones(layout);
        let is_in = |zones: &BTreeSet<&str>, node: NodeId| {
            layout.site_of(node).is_none_or(|zone| zones.contains(zone))
        };
        let unreachable: Vec<NodeId> =
            self.links.iter().filter(|(_, link)| !link.is_direct()).map(|(node, _)| *node).collect();
        let state_toward = |(node, link): (&NodeId, &PeerCoordination)| {
            let claim = self.claim_toward(link.route);
            let covers_zone = is_in(&covered_zones, *node) && is_in(&reached_zones, *node);
            let relay = |(member, sequence): (&NodeId, &u64)| {
                let probed = self.links.get(member).filter(|probed| probed.is_direct())?;
                probed.has_acked(cx, *sequence).then_some((*member, probed.route.phase))
            };
            let is_asking = self.witnesses.contains(node) && !unreachable.is_empty();
            let listed = if is_asking { &unreachable } else { link.asked() };
            let is_unreachable = |member: &NodeId| unreachable.binary_search(member).is_ok();
            CoordinationState {
                phase: self.phase,
                claim: if is_drained { claim } else { claim.max(link.state.claim) },
                layout: if is_drained { self.layout } else { link.state.layout },
                covers_zone: covers_zone || !is_drained && link.state.covers_zone,
                unreachable: listed.iter().copied().filter(is_unreachable).collect(),
                is_asking,
                relays: link.probes.iter().filter_map(relay).collect(),
                awaits_reply: awaited.contains(node),
                lossy_process: link.lossy.map(|lossy| lossy.process),
            }
        };
        let states: Vec<CoordinationState> = self.links.iter().map(state_toward).collect();
        let now = cx.now.monotonic;
        let mut is_pending = self.connecting_since.is_some();
        for ((node, link), state) in self.links.iter_mut().zip(states) {
            let begins_to_cover = state.covers_zone && !link.state.covers_zone;
            if state.claim > link.state.claim || begins_to_cover {
                // This node may already be running the additional puts.
                link.in_flight = None;
            }
            // After a virtual machine is reverted to a memory snapshot, the peer ignores the numbers that it has seen.
            let acked = link.acked(cx).unwrap_or_default();
            if state != link.state || acked > link.sequence {
                self.sequence = self.sequence.max(acked) + 1;
                link.state = state;
                link.sequence = self.sequence;
            }
            if begins_to_cover {
                link.covering_sequence = link.sequence;
            }
            let can_acknowledge = link.is_direct() && link.lossy.is_none();
            let awaits_ack =
                can_acknowledge && link.state.covers_zone && !link.has_acked(cx, link.covering_sequence);
            link.route.ignores_claim = awaits_ack || !is_in(&reached_zones, *node);
            is_pending |= link.route.path == Path::Unknown || link.route.layout < self.layout;
            is_pending |= link.lossy.is_some() && link.route.claim != Claim::Nothing;
            if !link.is_connected {
                continue;
            }
            is_pending |= !link.has_acked(cx, link.sequence);
            if let Some(message) = link.poll_message(cx) {
                let id = cx.next_request_id();
                cx.send(*node, id, 0, PeerMessage::Coordination(Box::new(message)));
            }
        }
        let delay = if is_drained && awaited.is_empty() {
            is_pending.then_some(RESEND_US)
        } else {
            Some(DRAIN_POLL_US)
        };
        cx.timers.set_if_earlier(&mut self.timer, delay.map(|delay| now + delay), Timer::Coordination);
    }
}
