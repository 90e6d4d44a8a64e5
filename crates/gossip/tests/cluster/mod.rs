//! A single-threaded gossip cluster on a simulated network with message loss, delay and network partitions.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};

use gramme_base::NodeId;
use gramme_gossip::{Config, Effect, Gossip, Input, MemberRecord, MemberState, Message};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

pub(crate) const SECOND_US: u64 = 1_000_000;

enum Event {
    Timer(NodeId),
    Deliver { from: NodeId, to: NodeId, message: Message },
}

/// A simulated gossip cluster that records every member state change.
pub(crate) struct Cluster {
    pub(crate) nodes: BTreeMap<NodeId, Gossip>,
    /// The member records that each node has persisted.
    pub(crate) disks: BTreeMap<NodeId, BTreeMap<NodeId, MemberRecord>>,
    /// All member state changes, as (time, observer, subject, new state).
    pub(crate) state_changes: Vec<(u64, NodeId, NodeId, MemberState)>,
    /// The percentage of messages that are lost.
    pub(crate) loss_percent: u32,
    /// The (sender, recipient) pairs whose messages are dropped.
    pub(crate) blocked_paths: BTreeSet<(NodeId, NodeId)>,
    /// The time until which each paused node is suspended. Messages to a paused node are delayed until then.
    pub(crate) paused_until: BTreeMap<NodeId, u64>,
    pub(crate) now: u64,
    queue: BinaryHeap<Reverse<(u64, u64)>>,
    events: BTreeMap<u64, Event>,
    timers: BTreeMap<NodeId, u64>,
    rng: StdRng,
}

/// Returns the node IDs `1..=nodes`.
pub(crate) fn ids(nodes: u64) -> impl Iterator<Item = NodeId> {
    (1..=nodes).map(NodeId)
}

fn initial_records(nodes: u64) -> Vec<MemberRecord> {
    ids(nodes)
        .map(|id| MemberRecord::joined(id, 0, vec![format!("10.0.{}.{}:7000", id.0 / 256, id.0 % 256)]))
        .collect()
}

impl Cluster {
    /// Creates a cluster in which every member already has the records of all other members.
    pub(crate) fn new(nodes: u64, seed: u64) -> Self {
        let mut cluster = Self {
            nodes: BTreeMap::new(),
            disks: BTreeMap::new(),
            state_changes: Vec::new(),
            loss_percent: 0,
            blocked_paths: BTreeSet::new(),
            paused_until: BTreeMap::new(),
            now: 0,
            queue: BinaryHeap::new(),
            events: BTreeMap::new(),
            timers: BTreeMap::new(),
            rng: StdRng::seed_from_u64(seed),
        };
        let records = initial_records(nodes);
        for id in ids(nodes) {
            cluster.start(id, 0, records.clone());
        }
        cluster
    }

    /// Starts a node at a random time within the next second.
    pub(crate) fn start(&mut self, id: NodeId, incarnation: u64, records: Vec<MemberRecord>) {
        let gossip = Gossip::new(Config::new(id, incarnation), records, StdRng::from_rng(&mut self.rng));
        self.nodes.insert(id, gossip);
        let at = self.now + self.rng.random_range(0..SECOND_US);
        self.schedule(at, Event::Timer(id));
        self.timers.insert(id, at);
    }

    /// Stops a node. Its stored records are kept.
    pub(crate) fn stop(&mut self, id: NodeId) {
        self.nodes.remove(&id);
        self.timers.remove(&id);
    }

    fn schedule(&mut self, at: u64, event: Event) {
        let number = self.events.last_key_value().map_or(0, |(number, _)| number + 1);
        self.events.insert(number, event);
        self.queue.push(Reverse((at, number)));
    }

    /// Passes an input to a node and handles the effects.
    pub(crate) fn step(&mut self, id: NodeId, input: Input) {
        let Some(gossip) = self.nodes.get_mut(&id) else { return };
        let mut effects = Vec::new();
        gossip.step(self.now, input, &mut effects);
        let next = gossip.next_timer().max(self.now + 1);
        for effect in effects {
            match effect {
                Effect::Send { to, message } => self.send(id, to, message),
                Effect::Store(record) => {
                    self.disks.entry(id).or_default().insert(record.node, record);
                }
                Effect::StateChanged { node, state } => self.state_changes.push((self.now, id, node, state)),
            }
        }
        if self.timers.get(&id) != Some(&next) {
            self.timers.insert(id, next);
            self.schedule(next, Event::Timer(id));
        }
    }

    fn send(&mut self, from: NodeId, to: NodeId, message: Message) {
        if self.rng.random_range(0..100) >= self.loss_percent && !self.blocked_paths.contains(&(from, to)) {
            let at = self.now + self.rng.random_range(200..20_000);
            self.schedule(at, Event::Deliver { from, to, message });
        }
    }

    /// Runs the simulation until `deadline` or until `is_done` returns `true`, and returns the last result of
    /// `is_done`.
    ///
    /// `is_done` is checked every 100 ms of simulated time.
    pub(crate) fn run_until(&mut self, deadline: u64, is_done: impl Fn(&Self) -> bool) -> bool {
        let mut next_check = self.now;
        while self.now < deadline {
            if self.now >= next_check {
                if is_done(self) {
                    return true;
                }
                next_check = self.now + SECOND_US / 10;
            }
            self.next_event(deadline.min(next_check));
        }
        is_done(self)
    }

    /// Runs the simulation for `duration` microseconds.
    pub(crate) fn run_for(&mut self, duration: u64) {
        self.run_until(self.now + duration, |_| false);
    }

    fn next_event(&mut self, deadline: u64) {
        let Some(&Reverse((at, number))) = self.queue.peek().filter(|Reverse((at, _))| *at < deadline) else {
            self.now = deadline;
            return;
        };
        self.queue.pop();
        self.now = self.now.max(at);
        let Some(event) = self.events.remove(&number) else { return };
        let to = match &event {
            Event::Timer(id) => *id,
            Event::Deliver { to, .. } => *to,
        };
        if let Some(&deadline) = self.paused_until.get(&to).filter(|deadline| **deadline > self.now) {
            return self.schedule(deadline, event);
        }
        match event {
            // Ignore this timer if it has been rescheduled.
            Event::Timer(id) if self.timers.get(&id).is_some_and(|timer| *timer <= self.now) => {
                self.timers.remove(&id);
                self.step(id, Input::Timer);
            }
            Event::Timer(_) => {}
            Event::Deliver { from, to, message } => self.step(to, Input::Message { from, message }),
        }
    }

    /// Returns `true` if all nodes have the same member records.
    pub(crate) fn is_converged(&self) -> bool {
        let mut roots = self.nodes.values().map(Gossip::root_hash);
        let first = roots.next();
        roots.all(|root| Some(root) == first)
    }

    /// Returns `true` if all other nodes consider `node` to be in `state`.
    pub(crate) fn all_see_state(&self, node: NodeId, state: MemberState) -> bool {
        self.nodes.iter().filter(|(id, _)| **id != node).all(|(_, gossip)| gossip.state(node) == state)
    }

    /// Returns the total number of bytes sent by all running nodes.
    pub(crate) fn bytes_sent(&self) -> u64 {
        self.nodes.values().map(|gossip| gossip.stats().bytes).sum()
    }
}
