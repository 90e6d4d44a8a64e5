//! A simulated network that drops, delays and duplicates messages and supports network partitions.
//!
//! It also tracks which connections each node considers open. After a network partition starts, two nodes
//! still consider themselves connected for a while. Messages sent in that time are silently lost, as on a
//! real connection before its idle timeout. Once the nodes detect the failure, sending fails immediately.

use bytes::Bytes;
use gramme_step::RequestId;
use gramme_wire::PeerMessage;
use rand::RngExt;

use crate::fault::{Fault, FaultCounts, FaultSet};
use crate::link::{Link, LinkConfig};
use crate::random::Rng;

/// An encoded peer message in flight.
#[derive(Clone, Debug)]
pub(crate) struct Packet {
    pub(crate) from: usize,
    pub(crate) to: usize,
    /// The ID of the node process that is to receive the message. Messages on a connection never reach a
    /// later process.
    pub(crate) run_id: u64,
    pub(crate) id: RequestId,
    pub(crate) method: u16,
    pub(crate) is_reply: bool,
    pub(crate) body: Bytes,
}

impl Packet {
    pub(crate) fn new(from: usize, to: usize, run_id: u64, id: RequestId, message: &PeerMessage) -> Self {
        let mut body = Vec::with_capacity(256);
        message.encode(&mut body);
        Self {
            from,
            to,
            run_id,
            id,
            method: message.method(),
            is_reply: message.is_reply(),
            body: body.into(),
        }
    }
}

/// The rates of network faults, per thousand messages.
#[derive(Clone, Copy, Debug, Default)]
struct FaultRates {
    loss: u32,
    duplication: u32,
    delay: u32,
    busy: u32,
    reorders: bool,
}

impl FaultRates {
    fn random(faults: FaultSet, rng: &mut Rng) -> Self {
        let mut up_to = |fault, max| {
            let rate = rng.random_range(1..=max);
            if faults.has(fault) { rate } else { 0 }
        };
        Self {
            loss: up_to(Fault::Drop, 60),
            duplication: up_to(Fault::Duplicate, 80),
            delay: up_to(Fault::Delay, 60),
            busy: up_to(Fault::Busy, 20),
            reorders: faults.has(Fault::Reorder),
        }
    }
}

/// The outcome of sending a message over the simulated network.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Delivery {
    /// The message is not sent, and the sender is notified.
    Undelivered { busy: bool },
    /// The message is silently lost.
    Lost,
    /// The simulated network delivers the message at the first of the given times. A duplicate arrives at the
    /// second time, if there is one.
    Arrives(u64, Option<u64>),
}

#[derive(Debug)]
pub(crate) struct Network {
    nodes: usize,
    rates: FaultRates,
    rng: Rng,
    /// The number of active faults that block each direction between two simulated nodes. Faults can overlap.
    blocks: Vec<u32>,
    connected: Vec<bool>,
    /// The arrival time of the last message in each direction.
    last_arrival: Vec<u64>,
    /// The delay of messages to each node, in microseconds.
    delays_us: Vec<u64>,
    links: Vec<Link>,
}

impl Network {
    pub(crate) fn new(nodes: usize, faults: FaultSet, mut rng: Rng) -> Self {
        Self {
            nodes,
            rates: FaultRates::random(faults, &mut rng),
            rng,
            blocks: vec![0; nodes * nodes],
            connected: vec![false; nodes * nodes],
            last_arrival: vec![0; nodes * nodes],
            delays_us: vec![0; nodes],
            links: vec![Link::default(); nodes * nodes],
        }
    }

    const fn at(&self, from: usize, to: usize) -> usize {
        from * self.nodes + to
    }

    pub(crate) fn link(&mut self, from: usize, to: usize) -> &mut Link {
        let at = self.at(from, to);
        &mut self.links[at]
    }

    /// Sets the properties of both directions between two nodes.
    pub(crate) fn configure_links(&mut self, a: usize, b: usize, config: LinkConfig) {
        self.link(a, b).config = config;
        self.link(b, a).config = config;
    }

    pub(crate) fn is_connected(&self, from: usize, to: usize) -> bool {
        self.connected[self.at(from, to)]
    }

    /// Sets whether `from` considers itself connected to `to`. Returns `true` if the state changed.
    pub(crate) fn set_connected(&mut self, from: usize, to: usize, connected: bool) -> bool {
        let at = self.at(from, to);
        std::mem::replace(&mut self.connected[at], connected) != connected
    }

    /// Returns `true` if neither direction between `a` and `b` is blocked.
    pub(crate) fn is_open(&self, a: usize, b: usize) -> bool {
        self.blocks[self.at(a, b)] == 0 && self.blocks[self.at(b, a)] == 0
    }

    pub(crate) fn block(&mut self, from: usize, to: usize) {
        let at = self.at(from, to);
        self.blocks[at] += 1;
    }

    pub(crate) fn heal(&mut self, from: usize, to: usize) {
        let at = self.at(from, to);
        self.blocks[at] = self.blocks[at].saturating_sub(1);
    }

    /// Unblocks both directions between two nodes, however many faults block them.
    pub(crate) fn unblock_all(&mut self, a: usize, b: usize) {
        let directions = [self.at(a, b), self.at(b, a)];
        for at in directions {
            self.blocks[at] = 0;
        }
    }

    /// Heals all network faults, except for the network partitions and the delay that affect the node
    /// `except`.
    pub(crate) fn heal_all(&mut self, except: Option<usize>) {
        self.rates = FaultRates::default();
        for from in 0..self.nodes {
            for to in (0..self.nodes).filter(|to| except != Some(from) && except != Some(*to)) {
                let at = self.at(from, to);
                self.blocks[at] = 0;
            }
        }
        for node in (0..self.nodes).filter(|node| except != Some(*node)) {
            self.delays_us[node] = 0;
        }
    }

    pub(crate) fn set_delay(&mut self, node: usize, micros: u64) {
        self.delays_us[node] = micros;
    }

    fn chance(&mut self, per_mille: u32) -> bool {
        per_mille > 0 && self.rng.random_range(0..1_000) < per_mille
    }

    /// Decides whether and when a message is delivered.
    pub(crate) fn send(&mut self, from: usize, to: usize, now: u64, counts: &mut FaultCounts) -> Delivery {
        if !self.is_connected(from, to) {
            return Delivery::Undelivered { busy: false };
        }
        if self.chance(self.rates.busy) {
            counts.record(Fault::Busy);
            return Delivery::Undelivered { busy: true };
        }
        if self.blocks[self.at(from, to)] > 0 {
            return Delivery::Lost;
        }
        if self.chance(self.rates.loss) {
            counts.record(Fault::Drop);
            return Delivery::Lost;
        }
        let first = self.arrival(from, to, now, counts);
        let duplicate_at = self.chance(self.rates.duplication).then(|| {
            counts.record(Fault::Duplicate);
            // A duplicate may arrive long after its request has ended.
            let late = if self.chance(100) { self.rng.random_range(0..1_000_000) } else { 0 };
            self.arrival(from, to, now, counts) + late
        });
        Delivery::Arrives(first, duplicate_at)
    }

    fn arrival(&mut self, from: usize, to: usize, now: u64, counts: &mut FaultCounts) -> u64 {
        let mut after = self.rng.random_range(50..500) + self.delays_us[to];
        if self.chance(self.rates.delay) {
            counts.record(Fault::Delay);
            after += self.rng.random_range(1_000..400_000);
        }
        let direction = self.at(from, to);
        let at = now + after;
        if at >= self.last_arrival[direction] {
            self.last_arrival[direction] = at;
            at
        } else if self.rates.reorders {
            counts.record(Fault::Reorder);
            at
        } else {
            self.last_arrival[direction]
        }
    }
}
