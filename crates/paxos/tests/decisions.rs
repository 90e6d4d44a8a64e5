//! Randomized tests of Paxos safety and liveness.
//!
//! The network loses, duplicates and reorders messages, nodes crash and lose unstored state, and proposers
//! compete. At most one value may be decided, and all nodes must learn it once the faults stop.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use gramme_base::{Codec, NodeId};
use gramme_paxos::{AcceptorState, Ballot, Config, Effect, Input, Message, Paxos};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

const ATTEMPT_TIMEOUT_US: u64 = 1_000;

/// A simulated node with disk latency. Effects that follow a `Store` wait for it to complete.
struct Node {
    paxos: Option<Paxos<StdRng>>,
    disk: AcceptorState,
    pending_effects: VecDeque<Effect>,
    is_storing: bool,
}

enum Event {
    Deliver(NodeId, NodeId, Bytes),
    Stored(NodeId, u64),
    Start(NodeId),
}

struct Cluster {
    nodes: BTreeMap<NodeId, Node>,
    acceptors: Vec<NodeId>,
    events: BTreeMap<(u64, u64), Event>,
    event_count: u64,
    now: u64,
    run_ids: BTreeMap<NodeId, u64>,
    is_healed: bool,
    proposed: BTreeSet<Bytes>,
    decided: BTreeSet<Bytes>,
    rng: StdRng,
}

fn config(local_id: NodeId, acceptors: &[NodeId]) -> Config {
    Config { local_id, acceptors: acceptors.to_vec(), timeout: ATTEMPT_TIMEOUT_US }
}

impl Cluster {
    /// Creates a cluster of random size, whose last node proposes values but is not an acceptor.
    fn new(seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let acceptors: Vec<NodeId> = (1..=rng.random_range(1..=6)).map(NodeId).collect();
        let ids = (1..=acceptors.len() as u64 + 1).map(NodeId);
        let mut cluster = Self {
            nodes: BTreeMap::new(),
            acceptors,
            events: BTreeMap::new(),
            event_count: 0,
            now: 0,
            run_ids: BTreeMap::new(),
            is_healed: false,
            proposed: BTreeSet::new(),
            decided: BTreeSet::new(),
            rng,
        };
        for id in ids {
            let node = Node {
                paxos: None,
                disk: AcceptorState::default(),
                pending_effects: VecDeque::new(),
                is_storing: false,
            };
            cluster.nodes.insert(id, node);
            cluster.start(id);
        }
        cluster
    }

    fn push(&mut self, after: u64, event: Event) {
        self.event_count += 1;
        self.events.insert((self.now + after, self.event_count), event);
    }

    fn start(&mut self, id: NodeId) {
        *self.run_ids.entry(id).or_default() += 1;
        let rng = StdRng::seed_from_u64(self.rng.random());
        let node = self.nodes.get_mut(&id).expect("node exists");
        if node.paxos.is_none() {
            let state = AcceptorState::decode_exact(node.disk.to_bytes()).expect("decode stored state");
            node.paxos = Some(Paxos::new(config(id, &self.acceptors), state, rng, self.now));
        }
    }

    fn crash(&mut self, id: NodeId) {
        let node = self.nodes.get_mut(&id).expect("node exists");
        if node.paxos.take().is_some() {
            node.pending_effects.clear();
            node.is_storing = false;
            *self.run_ids.entry(id).or_default() += 1;
            let after = self.rng.random_range(1..5_000);
            self.push(after, Event::Start(id));
        }
    }

    fn step(&mut self, id: NodeId, input: Input) {
        let now = self.now;
        let node = self.nodes.get_mut(&id).expect("node exists");
        let Some(paxos) = &mut node.paxos else { return };
        let mut effects = Vec::new();
        paxos.step(now, input, &mut effects);
        node.pending_effects.extend(effects);
        self.process_effects(id);
    }

    /// Processes a node's pending effects until one has to wait for the disk.
    fn process_effects(&mut self, id: NodeId) {
        while let Some(node) = self.nodes.get_mut(&id).filter(|node| !node.is_storing)
            && let Some(effect) = node.pending_effects.front().cloned()
        {
            match effect {
                Effect::Store(_) => {
                    node.is_storing = true;
                    let after = self.rng.random_range(1..200);
                    let run_id = self.run_ids[&id];
                    return self.push(after, Event::Stored(id, run_id));
                }
                Effect::Send { to, message } => self.send(id, to, &message),
                Effect::Decided(value) => drop(self.decided.insert(value)),
            }
            self.nodes.get_mut(&id).expect("node exists").pending_effects.pop_front();
        }
    }

    fn send(&mut self, from: NodeId, to: NodeId, message: &Message) {
        let body = message.to_bytes();
        if !self.is_healed && from != to && self.rng.random_range(0..5) == 0 {
            return;
        }
        let copies = if self.is_healed { 1 } else { self.rng.random_range(1..3) };
        for _ in 0..copies {
            // Some messages arrive after their attempt has timed out.
            let max_delay = if !self.is_healed && self.rng.random_range(0..8) == 0 { 20_000 } else { 300 };
            let after = self.rng.random_range(1..max_delay);
            self.push(after, Event::Deliver(from, to, body.clone()));
        }
    }

    fn propose(&mut self, id: NodeId) {
        let value = Bytes::from(format!("{id} at {}", self.now));
        self.proposed.insert(value.clone());
        self.step(id, Input::Propose(value));
    }

    fn run_until(&mut self, until: u64) {
        while self.now < until {
            let timers =
                self.nodes.iter().filter_map(|(id, node)| Some((node.paxos.as_ref()?.next_timer()?, *id)));
            let timer = timers.min();
            let event = self.events.first_key_value().map(|(at, _)| at.0);
            match (timer, event) {
                (Some((at, id)), event) if at <= until && event.is_none_or(|event| at < event) => {
                    self.now = self.now.max(at);
                    self.step(id, Input::Timer);
                }
                (_, Some(at)) if at <= until => {
                    let (_, event) = self.events.pop_first().expect("queue is not empty");
                    self.now = self.now.max(at);
                    self.handle(event);
                }
                _ => self.now = until,
            }
        }
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Deliver(from, to, body) => {
                let message = Message::decode_exact(body).expect("decode message");
                self.step(to, Input::Message { from, message });
            }
            Event::Stored(id, run_id) if self.run_ids[&id] == run_id => {
                let node = self.nodes.get_mut(&id).expect("node exists");
                if let Some(Effect::Store(state)) = node.pending_effects.pop_front() {
                    node.disk = state;
                }
                node.is_storing = false;
                self.process_effects(id);
            }
            Event::Stored(..) => {}
            Event::Start(id) => self.start(id),
        }
    }

    fn random_node(&mut self) -> NodeId {
        NodeId(self.rng.random_range(1..=self.nodes.len() as u64))
    }
}

#[test]
fn exactly_one_value_is_decided_under_faults() {
    let mut early = 0;
    let mut contended = 0;
    for seed in 0..3_000 {
        let mut cluster = Cluster::new(seed);
        for _ in 0..cluster.rng.random_range(1..30) {
            let id = cluster.random_node();
            match cluster.rng.random_range(0..3) {
                0 => cluster.crash(id),
                _ => cluster.propose(id),
            }
            let delay = cluster.rng.random_range(1..2_000);
            cluster.run_until(cluster.now + delay);
        }
        assert!(cluster.decided.len() <= 1, "seed {seed}: {:?}", cluster.decided);
        early += cluster.decided.len();
        contended += usize::from(cluster.proposed.len() > 1);
        // After the faults stop, every node that proposes a value learns the decision.
        cluster.is_healed = true;
        cluster.run_until(cluster.now + 30_000);
        let ids: Vec<NodeId> = cluster.nodes.keys().copied().collect();
        for id in ids {
            cluster.propose(id);
        }
        cluster.run_until(cluster.now + 500_000);
        let all: Vec<_> =
            cluster.nodes.values().filter_map(|node| node.paxos.as_ref()?.decided().cloned()).collect();
        assert_eq!(cluster.decided.len(), 1, "seed {seed}: {:?}", cluster.decided);
        assert!(
            cluster.proposed.is_superset(&cluster.decided),
            "seed {seed}: the decided value was never proposed"
        );
        assert_eq!(all.len(), cluster.nodes.len(), "seed {seed}: some nodes did not learn the decision");
        assert!(all.iter().all(|value| cluster.decided.contains(value)), "seed {seed}");
    }
    // Many runs must reach a decision despite the faults, and many must have competing proposers.
    assert!(early > 1_000 && contended > 1_000, "{early} {contended}");
}

/// A minority of acceptors keeps retrying but never decides a value.
#[test]
fn minority_cannot_decide() {
    let mut cluster = Cluster::new(1);
    cluster.acceptors = (1..=4).map(NodeId).collect();
    cluster.is_healed = true;
    cluster.nodes.retain(|id, _| id.0 <= 2);
    for node in cluster.nodes.values_mut() {
        node.paxos = None;
    }
    cluster.start(NodeId(1));
    cluster.start(NodeId(2));
    cluster.propose(NodeId(1));
    let mut messages = 0;
    while messages < 50 {
        let (_, event) = cluster.events.pop_first().expect("proposer keeps retrying");
        if let Event::Deliver(_, NodeId(3 | 4), _) = event {
            messages += 1;
        } else {
            cluster.handle(event);
        }
        let timer =
            cluster.nodes[&NodeId(1)].paxos.as_ref().and_then(Paxos::next_timer).expect("retry timer is set");
        if cluster.events.is_empty() {
            cluster.now = timer;
            cluster.step(NodeId(1), Input::Timer);
        }
    }
    assert!(cluster.decided.is_empty());
}

#[test]
fn promises_from_non_acceptors_are_ignored() {
    let acceptors = [NodeId(1), NodeId(2), NodeId(3)];
    let mut paxos =
        Paxos::new(config(NodeId(1), &acceptors), AcceptorState::default(), StdRng::seed_from_u64(1), 0);
    let mut effects = Vec::new();
    paxos.step(0, Input::Propose(Bytes::from_static(b"it")), &mut effects);
    let Some(Effect::Send { message: Message::Prepare(ballot), .. }) = effects.pop() else {
        panic!("expected a Prepare message")
    };
    for non_acceptor in 4..9 {
        let promise = Message::Promise { ballot, accepted: None };
        paxos.step(1, Input::Message { from: NodeId(non_acceptor), message: promise }, &mut effects);
    }
    assert!(
        !effects.iter().any(|effect| matches!(effect, Effect::Send { message: Message::Accept { .. }, .. }))
    );
}

/// One of three Paxos nodes, whose messages the test delivers manually.
struct ManualNode {
    paxos: Paxos<StdRng>,
    stored: AcceptorState,
    effects: Vec<Effect>,
}

const ACCEPTORS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

impl ManualNode {
    fn new(state: AcceptorState) -> Self {
        let rng = StdRng::seed_from_u64(7);
        Self {
            paxos: Paxos::new(config(NodeId(1), &ACCEPTORS), state.clone(), rng, 0),
            stored: state,
            effects: Vec::new(),
        }
    }

    fn step(&mut self, now: u64, input: Input) {
        self.effects.clear();
        self.paxos.step(now, input, &mut self.effects);
        for effect in &self.effects {
            if let Effect::Store(state) = effect {
                self.stored = state.clone();
            }
        }
    }

    fn propose(&mut self, value: &'static [u8]) -> Ballot {
        self.step(0, Input::Propose(Bytes::from_static(value)));
        self.prepared_ballot().expect("node sends Prepare")
    }

    fn receive(&mut self, from: u64, message: Message) {
        self.step(1, Input::Message { from: NodeId(from), message });
    }

    /// Returns the ballot of the `Prepare` that the node sent in its last step.
    fn prepared_ballot(&self) -> Option<Ballot> {
        self.effects.iter().find_map(|effect| match effect {
            Effect::Send { message: Message::Prepare(ballot), .. } => Some(*ballot),
            _ => None,
        })
    }

    /// Returns the value of the `Accept` that the node sent in its last step.
    fn proposed_value(&self) -> Option<Bytes> {
        self.effects.iter().find_map(|effect| match effect {
            Effect::Send { message: Message::Accept { value, .. }, .. } => Some(value.clone()),
            _ => None,
        })
    }

    fn time_out(&mut self) -> Option<Ballot> {
        let at = self.paxos.next_timer()?;
        self.step(at, Input::Timer);
        self.prepared_ballot()
    }
}

#[test]
fn proposer_adopts_value_of_highest_accepted_ballot() {
    let mut node = ManualNode::new(AcceptorState::default());
    let ballot = node.propose(b"mine");
    let accepted = |round, value| Some((Ballot { round, node: NodeId(3) }, Bytes::from_static(value)));
    node.receive(2, Message::Promise { ballot, accepted: accepted(0, b"older") });
    assert_eq!(node.proposed_value(), None);
    node.receive(3, Message::Promise { ballot, accepted: accepted(1, b"newer") });
    assert_eq!(node.proposed_value(), Some(Bytes::from_static(b"newer")));
}

/// Each ballot is used for one value only, even after a crash.
#[test]
fn ballot_is_not_reused_after_retry_or_crash() {
    let mut node = ManualNode::new(AcceptorState::default());
    let first = node.propose(b"one");
    let second = node.time_out().expect("node retries");
    let third = ManualNode::new(node.stored).propose(b"another");
    assert!(first < second && second < third, "{first:?} {second:?} {third:?}");
}

#[test]
fn acceptor_completes_abandoned_proposal() {
    let mut node = ManualNode::new(AcceptorState::default());
    let ballot = Ballot { round: 5, node: NodeId(3) };
    let value = Bytes::from_static(b"theirs");
    node.receive(3, Message::Accept { ballot, value: value.clone() });
    // This must also work after a restart.
    for mut node in [ManualNode::new(node.stored.clone()), node] {
        let ballot = node.time_out().expect("acceptor starts its own attempt");
        for from in [2, 3] {
            node.receive(from, Message::Promise { ballot, accepted: None });
        }
        assert_eq!(node.proposed_value(), Some(value.clone()));
    }
}

/// A proposal can be withdrawn safely only until the first `Accept` request for it is sent.
#[test]
fn withdraw_succeeds_only_before_accept_phase() {
    let mine = Bytes::from_static(b"mine");
    let mut node = ManualNode::new(AcceptorState::default());
    let ballot = node.propose(b"mine");
    node.receive(2, Message::Promise { ballot, accepted: None });
    assert!(node.paxos.withdraw(&mine) && node.paxos.next_timer().is_none());
    node.receive(3, Message::Promise { ballot, accepted: None });
    assert_eq!(node.proposed_value(), None);
    let ballot = node.propose(b"mine");
    for from in [2, 3] {
        node.receive(from, Message::Promise { ballot, accepted: None });
    }
    assert_eq!(node.proposed_value(), Some(mine.clone()));
    assert!(!node.paxos.withdraw(&mine));
    // A new proposal replaces the value if no acceptor has accepted it yet.
    node.step(1, Input::Propose(Bytes::from_static(b"nothing")));
    let ballot = node.time_out().expect("node retries");
    for from in [2, 3] {
        node.receive(from, Message::Promise { ballot, accepted: None });
    }
    assert_eq!(node.proposed_value(), Some(Bytes::from_static(b"nothing")));
}

#[test]
fn responses_to_earlier_ballot_are_ignored() {
    let mut node = ManualNode::new(AcceptorState::default());
    let old = node.propose(b"mine");
    let new = node.time_out().expect("node retries");
    for from in [2, 3] {
        node.receive(from, Message::Promise { ballot: old, accepted: None });
        assert_eq!(node.proposed_value(), None);
    }
    for from in [2, 3] {
        node.receive(from, Message::Promise { ballot: new, accepted: None });
    }
    assert!(node.proposed_value().is_some());
    for from in [1, 2, 3] {
        node.receive(from, Message::Accepted(old));
    }
    assert_eq!(node.paxos.decided(), None);
    for from in [1, 3] {
        node.receive(from, Message::Accepted(new));
    }
    assert!(node.paxos.decided().is_some());
}

#[test]
fn message_encoding_matches_golden_file() {
    let ballot = Ballot { round: 3, node: NodeId(2) };
    let value = Bytes::from_static(b"v");
    let accepted = Some((ballot, value.clone()));
    let messages = [
        Message::Prepare(ballot),
        Message::Promise { ballot, accepted: accepted.clone() },
        Message::Accept { ballot, value: value.clone() },
        Message::Accepted(ballot),
        Message::Nack { ballot, promised: Ballot { round: 4, node: NodeId(1) } },
        Message::Decided(value),
    ];
    let hex = |bytes: Bytes| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let mut lines: Vec<String> = messages.iter().map(|message| hex(message.to_bytes())).collect();
    lines.push(hex(AcceptorState { promised: ballot, accepted, last_round: 9 }.to_bytes()));
    let lines = lines.join("\n") + "\n";
    assert!(
        lines == include_str!("golden/messages-1.txt"),
        "the message encoding has changed; it is now:\n{lines}"
    );
    for message in messages {
        assert_eq!(Message::decode_exact(message.to_bytes()), Ok(message));
    }
}
