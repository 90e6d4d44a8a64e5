//! An operator who does what the status says: he restarts all nodes, or gives them new disks, one after the other, each time
//! when all is well. Then he restores some of them from snapshots that he has made before.
//!
//! He begins as soon as the last fault is healed, while hints and repairs are still on their way. What he destroys is in no
//! record of damage, so it excuses nothing: every acknowledged write must be there at the end.

use std::collections::BTreeMap;

use gramme_api::{ClientRequest, PlanChange, PlanCommand, Response, Status};
use rand::RngExt;
use rand::seq::{IndexedRandom, SliceRandom};

use super::{Cluster, node_of};
use crate::clients::Wish;
use crate::event::Event;
use crate::fault::Fault;
use crate::history::Broken;

/// How long a status waits for the answers of all members, in microseconds.
const ASKED: u64 = 600_000;
/// The time in which all must be well after one node was taken away.
const WELL_WITHIN: u64 = 300_000_000;
/// The time after which the status advises to accept a loss, if several nodes do not count.
const UNCOUNTED: u64 = 60_000_000;

/// What a node has when it comes back.
#[derive(Clone, Copy)]
enum Back {
    Same,
    Empty,
    Snapshot,
}

impl Cluster {
    /// Takes each node away and brings it back, most of them with an empty disk. Then one gets another disk, and up to two are restored:
    /// their snapshots remember starts that no other directory knows any more.
    pub(super) fn replace_disks(&mut self) {
        // With one copy of each key, the status never says that all is well.
        if !self.has(Fault::Replaced) || self.layout.replicas() < 2 || self.there().len() < 2 {
            return;
        }
        let mut nodes = self.there();
        nodes.shuffle(&mut self.random.ring);
        if !self.await_well() {
            return;
        }
        nodes.iter().for_each(|node| self.nodes[*node].disk.take_snapshot());
        let first = nodes.iter().map(|node| (*node, None));
        let then = nodes.iter().copied().zip([Back::Empty, Back::Snapshot, Back::Snapshot].map(Some));
        for (node, back) in first.chain(then) {
            // Whoever is removed meanwhile needs no disk.
            if self.nodes[node].is_removed || self.nodes[node].replica.is_none() {
                continue;
            }
            let losses = self.losses_beside(node);
            self.take_away(node, back);
            if !self.await_well() {
                return;
            }
            let now = self.losses_beside(node);
            if now.iter().any(|(other, now)| losses.get(other).is_some_and(|then| now > then)) {
                self.broken(Broken::Misbehaved(format!(
                    "node {node} came back, and another one believes in a loss"
                )));
            }
        }
        self.clients.iter_mut().for_each(|client| client.goals.clear());
    }

    /// Ends a node for a moment. Without `back`, it mostly gets an empty disk.
    fn take_away(&mut self, node: usize, back: Option<Back>) {
        self.counts.note(Fault::Replaced);
        self.kill(node);
        let drawn = || if self.random.ring.random_range(0..4) > 0 { Back::Empty } else { Back::Same };
        match back.unwrap_or_else(drawn) {
            Back::Same => {}
            Back::Empty => {
                self.nodes[node].disk.lose();
                self.nodes[node].is_new_disk = true;
            }
            Back::Snapshot => self.nodes[node].disk.roll_back(),
        }
        let away = self.random.ring.random_range(1_000..2_000_000);
        self.wish_for_writes();
        self.turn_until(self.now + away);
        self.start(node);
        self.nodes[node].is_new_disk = false;
    }

    /// How often the present process of each other member has found that it has lost data. One that is still mending damage
    /// believes any witness, and is left out.
    fn losses_beside(&self, node: usize) -> BTreeMap<(usize, u64), u64> {
        let losses = |other: usize| {
            let stats = self.nodes[other].replica.as_ref()?.stats();
            let is_mending = stats.partitions_damaged > 0 && stats.amnesiac_partitions > 0;
            (!is_mending).then_some(((other, self.nodes[other].life), stats.losses))
        };
        let members = self.layout.members().iter().map(|member| node_of(member.id));
        members.filter(|other| *other != node).filter_map(losses).collect()
    }

    /// Asks for the status every second until all is well. Returns whether that comes true.
    fn await_well(&mut self) -> bool {
        let (until, patience) = (self.now + WELL_WITHIN, self.now + UNCOUNTED);
        let mut last = None;
        while self.now < until {
            let there = self.there();
            let Some(&node) = there.choose(&mut self.random.ring) else { return false };
            let (asked, latest) = (self.ask_directly(node, ClientRequest::Transfers), self.now + ASKED);
            while self.answers.remove(&asked).is_none() && self.now < latest {
                self.turn_until(self.now + 1_000);
            }
            let ticket = self.ask_directly(node, ClientRequest::Status);
            match self.answers.remove(&ticket) {
                Some(Response::Status(status)) if status.is_well() => return true,
                Some(Response::Status(status)) => {
                    self.do_as_told(node, &status);
                    if self.now > patience {
                        self.accept_loss(&status);
                    }
                    last = Some(status);
                }
                _ => {}
            }
            let pause = self.random.ring.random_range(0..1_000_000);
            self.turn_until(self.now + pause);
        }
        let nodes = last.map(|status| status.nodes);
        self.broken(Broken::NoProgress(format!(
            "no fault is left, and the status never says that all is well: {nodes:?}"
        )));
        false
    }

    /// Forces the layout as it is, if too many votes were lost with the disks for a majority. Gives more owners to partitions that
    /// have one.
    fn do_as_told(&mut self, node: usize, status: &Status) {
        let votes = status.nodes.iter().filter(|node| !node.abstains).count();
        let commands = if votes <= status.nodes.len() / 2 {
            vec![PlanCommand::Force(Vec::new())]
        } else if status.singles > 0 && status.moving == 0 {
            let replicas = vec![PlanChange::Replicas(status.replicas)];
            vec![PlanCommand::Discard, PlanCommand::Stage(replicas), PlanCommand::Commit]
        } else {
            return;
        };
        commands.into_iter().for_each(|command| self.ask_nobody(node, ClientRequest::Plan(command)));
    }

    /// If several nodes do not count, they have lost data and wait for each other: a disk was replaced while another one had
    /// damage that nobody knew of. Lets the one with the most keys count again.
    fn accept_loss(&mut self, status: &Status) {
        let uncounted = || status.nodes.iter().filter(|node| !node.counts);
        let most = uncounted().max_by_key(|node| node.keys).filter(|_| uncounted().count() > 1);
        if let Some(most) = most {
            self.ask_nobody(node_of(most.id), ClientRequest::AcceptLoss);
        }
    }

    /// Each client writes something while a node is away.
    fn wish_for_writes(&mut self) {
        for client in 0..self.clients.len() {
            let key = self.random.clients.random_range(0..self.keys.len());
            self.clients[client].goals.push_back((key, Wish::Write { blindly: false }));
            if self.clients[client].doing.is_none() {
                self.schedule(1_000, Event::Client(client));
            }
        }
    }
}
