//! A model of one partition's transfers under crashes, disk loss, stalled coordinators and reordered
//! messages.
//!
//! After each step, an oracle checks whether a read at any epoch could miss an acknowledged write.
//!
//! The model assumes a linear sequence of layout decisions, which `gramme-paxos` guarantees.

use std::collections::{BTreeMap, BTreeSet};

use gramme_ring::{
    NodeId,
    change::{Assignment, Quorums, TransferProgress},
};
use rand::RngExt;
use rand::SeedableRng;
use rand::rngs::ChaCha8Rng;

use crate::Violation;

pub(crate) const QUORUMS: Quorums = Quorums { r: 2, w: 2 };
const REPLICAS: usize = 3;
const NODES: u64 = 6;

/// The sequence number that identifies a write.
type Write = usize;
/// A partition epoch, represented as an index into the sequence of decided assignments.
type Epoch = usize;

#[derive(Clone, Debug, Default)]
struct Disk {
    writes: BTreeSet<Write>,
    epoch: Epoch,
    /// The scans that this node has completed, as `(source, transfer, source actor epoch, target actor
    /// epoch)`.
    scans: BTreeSet<(NodeId, Epoch, u32, u32)>,
    /// The nodes that this node has fully synced from since losing its disk, or `None` if it is not
    /// recovering.
    recovery_sources: Option<BTreeSet<NodeId>>,
    actor_epoch: u32,
}

#[derive(Clone, Debug, Default)]
struct Node {
    synced: Disk,
    current: Disk,
    /// The acknowledgments that wait for the next disk sync, as `(put, epoch)`.
    pending_acks: Vec<(usize, Epoch)>,
    /// The latest actor epoch of each other node that this node has observed.
    known_actor_epochs: BTreeMap<NodeId, u32>,
}

#[derive(Clone, Debug)]
enum Message {
    Write {
        request: usize,
        epoch: Epoch,
        to: NodeId,
    },
    Ack {
        request: usize,
        epoch: Epoch,
        from: NodeId,
        actor_epoch: u32,
        known_actor_epochs: BTreeMap<NodeId, u32>,
    },
    Stale {
        request: usize,
        epoch: Epoch,
    },
}

/// A put in progress at a coordinator, which may stall indefinitely.
#[derive(Clone, Debug)]
struct Put {
    epoch: Epoch,
    acks: Vec<(NodeId, u32, BTreeMap<NodeId, u32>)>,
    is_done: bool,
}

/// A scan that copies an old owner's writes to a new owner.
#[derive(Clone, Debug)]
struct Scan {
    from: NodeId,
    to: NodeId,
    change: Epoch,
    actor_epochs: (u32, u32),
    remaining: Vec<Write>,
}

pub(crate) struct Model {
    violation: Option<Violation>,
    rng: ChaCha8Rng,
    decided: Vec<Assignment>,
    /// The epoch at which the current transfer started. Scans are valid only for this transfer.
    change: Epoch,
    nodes: BTreeMap<NodeId, Node>,
    puts: Vec<Put>,
    messages: Vec<Message>,
    scans: Vec<Scan>,
    /// The number of completed transfers.
    pub(crate) completed_changes: usize,
    lost_disks: usize,
    aborted: bool,
    /// A permanently failed node, and the epoch at which it was force-removed, if it was.
    dead: Option<(NodeId, Option<Epoch>)>,
}

impl Model {
    pub(crate) fn new(seed: u64, violation: Option<Violation>) -> Self {
        let nodes = (1..=NODES).map(|id| (NodeId(id), Node::default())).collect();
        let first = Assignment::Stable((1..=REPLICAS as u64).map(NodeId).collect());
        Self {
            violation,
            rng: ChaCha8Rng::seed_from_u64(seed),
            decided: vec![first],
            change: 0,
            nodes,
            puts: Vec::new(),
            messages: Vec::new(),
            scans: Vec::new(),
            completed_changes: 0,
            lost_disks: 0,
            aborted: false,
            dead: None,
        }
    }

    fn violates(&self, violation: Violation) -> bool {
        self.violation == Some(violation)
    }

    fn last_epoch(&self) -> Epoch {
        self.decided.len() - 1
    }

    fn assignment(&self) -> &Assignment {
        &self.decided[self.last_epoch()]
    }

    fn random_node(&mut self) -> NodeId {
        NodeId(self.rng.random_range(1..=NODES))
    }

    /// Runs one random step. Returns a description of an acknowledged write that a read could now miss, if
    /// any.
    pub(crate) fn step(&mut self) -> Option<String> {
        match self.rng.random_range(0..1_000) {
            0..60 => self.start_put(),
            60..360 => self.deliver(),
            360..540 => {
                let node = self.random_node();
                self.sync(node);
            }
            540..570 => self.crash(),
            570..575 => self.lose_disk(),
            575..630 => self.full_sync(),
            630..700 => self.learn_layout(),
            700..780 => self.start_scan(),
            780..940 => self.copy_batch(),
            940..984 => self.decide(),
            984..996 => self.drop_old(),
            996..999 => self.abort(),
            _ => self.kill_node(),
        }
        self.find_missed_write()
    }

    /// Permanently fails one node if no disk was lost. A later call force-removes it, in any transfer stage.
    fn kill_node(&mut self) {
        match self.dead {
            None if self.lost_disks == 0 => {
                let node = self.random_node();
                self.nodes.get_mut(&node).expect("node exists").pending_acks.clear();
                self.dead = Some((node, None));
            }
            Some((node, None)) => {
                let last = self.decided.len();
                self.dead = Some((node, Some(last)));
                self.decided.push(self.assignment().clone());
                self.change = last;
            }
            _ => {}
        }
    }

    fn is_dead(&self, node: NodeId) -> bool {
        self.dead.is_some_and(|(dead, _)| dead == node)
    }

    /// Returns the node that has been force-removed as of epoch `at`, if any.
    fn lost_node(&self, at: Epoch) -> Option<NodeId> {
        self.dead.filter(|(_, since)| since.is_some_and(|since| since <= at)).map(|(node, _)| node)
    }

    /// Returns the number of responses required from `set`: `quorum`, or all survivors if there are fewer.
    fn required_responses(&self, set: &[NodeId], at: Epoch, quorum: usize) -> usize {
        let lost = self.lost_node(at);
        set.iter().filter(|node| Some(**node) != lost).count().min(quorum)
    }

    fn start_put(&mut self) {
        let last = self.last_epoch();
        // Most puts use the current epoch. Some have been stalled since an earlier one.
        let epoch = if self.rng.random_range(0..4) == 0 { self.rng.random_range(0..=last) } else { last };
        let request = self.puts.len();
        self.puts.push(Put { epoch, acks: Vec::new(), is_done: false });
        self.send(request);
    }

    fn send(&mut self, request: usize) {
        let epoch = self.puts[request].epoch;
        let members: BTreeSet<NodeId> = self.decided[epoch].write_sets().concat().into_iter().collect();
        self.messages.extend(members.into_iter().map(|to| Message::Write { request, epoch, to }));
    }

    fn deliver(&mut self) {
        if self.messages.is_empty() {
            return;
        }
        let at = self.rng.random_range(0..self.messages.len());
        match self.messages.swap_remove(at) {
            Message::Write { request, epoch, to } => self.on_write(request, epoch, to),
            Message::Ack { request, epoch, from, actor_epoch, known_actor_epochs } => {
                self.on_ack(request, epoch, (from, actor_epoch, known_actor_epochs));
            }
            Message::Stale { request, epoch } => {
                let put = &mut self.puts[request];
                if epoch > put.epoch && !put.is_done {
                    put.epoch = epoch;
                    if self.violation != Some(Violation::CarryAcknowledgements) {
                        put.acks.clear();
                    }
                    self.send(request);
                }
            }
        }
    }

    fn on_write(&mut self, request: usize, epoch: Epoch, to: NodeId) {
        if self.is_dead(to) {
            return;
        }
        let is_cassandra = self.violates(Violation::AcceptStaleRequests);
        let early = self.violates(Violation::AcknowledgeUnsynced);
        let assignment = self.decided[epoch].clone();
        let node = self.nodes.get_mut(&to).expect("node exists");
        if node.current.epoch > epoch && !is_cassandra {
            let stale = Message::Stale { request, epoch: node.current.epoch };
            return self.messages.push(stale);
        }
        if !assignment.is_owner(to) {
            return;
        }
        node.current.epoch = node.current.epoch.max(epoch);
        node.current.writes.insert(request);
        if node.current.recovery_sources.is_some() && self.violation != Some(Violation::CountRecovering) {
            return;
        }
        node.pending_acks.push((request, epoch));
        if early {
            self.acknowledge(to);
        }
    }

    /// Sends a node's pending acknowledgments, with the actor epochs that it has observed by now.
    ///
    /// The epochs observed when the write arrived are not sufficient: a node that lost its disk may have run
    /// a full sync from this node since then, and missed the unsynced write.
    fn acknowledge(&mut self, from: NodeId) {
        let node = self.nodes.get_mut(&from).expect("node exists");
        for (request, epoch) in std::mem::take(&mut node.pending_acks) {
            let actor_epoch = node.current.actor_epoch;
            let known_actor_epochs = node.known_actor_epochs.clone();
            self.messages.push(Message::Ack { request, epoch, from, actor_epoch, known_actor_epochs });
        }
    }

    fn on_ack(&mut self, request: usize, epoch: Epoch, ack: (NodeId, u32, BTreeMap<NodeId, u32>)) {
        let ignores_actor_epochs = self.violates(Violation::CountStaleActorEpochs);
        let put = &mut self.puts[request];
        if epoch != put.epoch && self.violation != Some(Violation::CarryAcknowledgements) {
            return;
        }
        put.acks.push(ack);
        // Ignore an acknowledgment if another acknowledging node has observed a later actor epoch of its
        // sender.
        let is_stale = |(node, actor_epoch, _): &(NodeId, u32, BTreeMap<NodeId, u32>)| {
            put.acks.iter().any(|(.., known_actor_epochs)| {
                known_actor_epochs.get(node).is_some_and(|newer| newer > actor_epoch)
            })
        };
        let counted: BTreeSet<NodeId> = put
            .acks
            .iter()
            .filter(|ack| ignores_actor_epochs || !is_stale(ack))
            .map(|(node, ..)| *node)
            .collect();
        let epoch = put.epoch;
        let reached = |set: &[NodeId]| {
            set.iter().filter(|node| counted.contains(node)).count()
                >= self.required_responses(set, epoch, QUORUMS.w)
        };
        let is_done = self.decided[epoch].write_sets().into_iter().all(reached);
        self.puts[request].is_done |= is_done;
    }

    fn sync(&mut self, id: NodeId) {
        if self.is_dead(id) {
            return;
        }
        let node = self.nodes.get_mut(&id).expect("node exists");
        node.synced = node.current.clone();
        self.acknowledge(id);
    }

    fn crash(&mut self) {
        let node = self.random_node();
        let node = self.nodes.get_mut(&node).expect("node exists");
        node.pending_acks.clear();
        node.current = node.synced.clone();
    }

    /// Simulates a disk loss on at most one node at a time. With two, an acknowledged write may legitimately
    /// be lost.
    fn lose_disk(&mut self) {
        let none_recovering = self.nodes.values().all(|node| node.current.recovery_sources.is_none());
        if !none_recovering || self.dead.is_some() || self.lost_disks >= 2 || self.rng.random_range(0..3) > 0
        {
            return;
        }
        self.lost_disks += 1;
        let node = self.random_node();
        let node = self.nodes.get_mut(&node).expect("node exists");
        let actor_epoch = node.current.actor_epoch + 1;
        node.current = Disk { recovery_sources: Some(BTreeSet::new()), actor_epoch, ..Disk::default() };
        node.synced = node.current.clone();
        node.pending_acks.clear();
        // Messages that the node has already sent remain in flight.
    }

    /// Copies the data and partition epoch of a random owner to a node that is recovering from disk loss.
    fn full_sync(&mut self) {
        let node = self.random_node();
        let from = self.random_node();
        let last = self.last_epoch();
        let source = self.nodes[&from].clone();
        let reads = self.decided[source.synced.epoch].read_set().to_vec();
        let is_source =
            reads.contains(&from) && source.synced.recovery_sources.is_none() && source.synced.epoch == last;
        let actor_epoch = source.current.actor_epoch;
        let this = self.nodes.get_mut(&node).expect("node exists");
        let Some(synced_from) = this.current.recovery_sources.as_mut().filter(|_| node != from && is_source)
        else {
            return;
        };
        synced_from.insert(from);
        let others = reads.iter().filter(|owner| **owner != node).count();
        let is_recovered = synced_from.len() >= Assignment::required_sources(REPLICAS, QUORUMS).min(others);
        this.current.writes.extend(source.synced.writes.iter().copied());
        this.current.epoch = this.current.epoch.max(source.synced.epoch);
        this.known_actor_epochs.insert(from, actor_epoch);
        if is_recovered {
            this.current.recovery_sources = None;
        }
        let actor_epoch = this.current.actor_epoch;
        this.synced = this.current.clone();
        self.nodes.get_mut(&from).expect("node exists").known_actor_epochs.insert(node, actor_epoch);
    }

    /// Delivers the latest epoch, and another node's actor epoch, to a random node.
    fn learn_layout(&mut self) {
        let node = self.random_node();
        let other = self.random_node();
        if self.is_dead(node) {
            return;
        }
        let last = self.last_epoch();
        let actor_epoch = self.nodes[&other].current.actor_epoch;
        let fences_unsynced = self.violates(Violation::FenceUnsynced);
        let this = self.nodes.get_mut(&node).expect("node exists");
        this.current.epoch = last;
        this.known_actor_epochs.insert(other, actor_epoch);
        if fences_unsynced && self.rng.random_range(0..2) == 0 {
            return;
        }
        if self.rng.random_range(0..2) == 0 {
            self.sync(node);
        }
    }

    /// Returns `true` if `node` durably rejects requests from epochs before `at`.
    fn is_fenced(&self, node: NodeId, at: Epoch) -> bool {
        let node = &self.nodes[&node];
        let disk = if self.violates(Violation::FenceUnsynced) { &node.current } else { &node.synced };
        disk.epoch >= at && (disk.recovery_sources.is_none() || self.violates(Violation::CountRecovering))
    }

    fn start_scan(&mut self) {
        let Assignment::WriteBothReadOld { from, to } = self.assignment().clone() else { return };
        let from = from[self.rng.random_range(0..from.len())];
        let to = to[self.rng.random_range(0..to.len())];
        if from == to
            || self.is_dead(from)
            || self.is_dead(to)
            || !self.is_fenced(from, self.last_epoch()) && !self.violates(Violation::ScanUnfenced)
        {
            return;
        }
        let source = &self.nodes[&from].current;
        let target = &self.nodes[&to].current;
        if source.recovery_sources.is_some() || target.recovery_sources.is_some() {
            return;
        }
        let remaining = source.writes.iter().copied().collect();
        let actor_epochs = (source.actor_epoch, target.actor_epoch);
        self.scans.push(Scan { from, to, change: self.change, actor_epochs, remaining });
    }

    /// Durably copies one batch of a random scan. After the last batch, the new owner has all of the source's
    /// writes.
    fn copy_batch(&mut self) {
        if self.scans.is_empty() {
            return;
        }
        let at = self.rng.random_range(0..self.scans.len());
        if self.is_dead(self.scans[at].from) || self.is_dead(self.scans[at].to) {
            self.scans.swap_remove(at);
            return;
        }
        let change = self.change;
        let keeps_cursor = self.violates(Violation::KeepCursor);
        let is_unsynced = self.violates(Violation::PushUnsynced);
        let scan = &mut self.scans[at];
        let target = self.nodes.get_mut(&scan.to).expect("node exists");
        if !keeps_cursor && (scan.change != change || target.current.actor_epoch != scan.actor_epochs.1) {
            self.scans.swap_remove(at);
            return;
        }
        let rest = scan.remaining.len().saturating_sub(4);
        for write in scan.remaining.drain(rest..) {
            target.current.writes.insert(write);
            if !is_unsynced {
                target.synced.writes.insert(write);
            }
        }
        if rest == 0 {
            let change = if keeps_cursor { change } else { scan.change };
            let reached = (scan.from, change, scan.actor_epochs.0, scan.actor_epochs.1);
            target.current.scans.insert(reached);
            target.synced.scans.insert(reached);
            self.scans.swap_remove(at);
        }
    }

    fn progress(&self) -> TransferProgress {
        let last = self.last_epoch();
        let ids = self.nodes.keys().copied();
        let fenced: BTreeSet<NodeId> = ids.clone().filter(|id| self.is_fenced(*id, last)).collect();
        let from = match self.assignment() {
            Assignment::WriteBothReadOld { from, .. } => from.clone(),
            Assignment::Stable(_) | Assignment::WriteBothReadNew { .. } => Vec::new(),
        };
        let lost: BTreeSet<NodeId> = self.lost_node(last).into_iter().collect();
        let sources = self.required_responses(&from, last, Assignment::required_sources(REPLICAS, QUORUMS));
        let needed = match self.violation {
            Some(Violation::OneSource) => 1,
            Some(Violation::CountLostOwners) => {
                sources - from.iter().filter(|node| lost.contains(node)).count()
            }
            _ => sources,
        };
        let is_complete = |id: &NodeId| {
            let disk = &self.nodes[id].synced;
            let has = |source: &NodeId| {
                let actor_epochs = (self.nodes[source].current.actor_epoch, disk.actor_epoch);
                source == id && fenced.contains(id)
                    || disk.scans.contains(&(*source, self.change, actor_epochs.0, actor_epochs.1))
            };
            disk.recovery_sources.is_none() && from.iter().filter(|source| has(source)).count() >= needed
        };
        TransferProgress { complete: ids.filter(is_complete).collect(), fenced, lost }
    }

    fn decide(&mut self) {
        let to: Vec<NodeId> = {
            let lost = self.lost_node(self.last_epoch());
            let mut all: Vec<NodeId> =
                self.nodes.keys().copied().filter(|node| Some(*node) != lost).collect();
            (0..REPLICAS).map(|_| all.swap_remove(self.rng.random_range(0..all.len()))).collect()
        };
        let next = match self.assignment() {
            Assignment::Stable(from)
                if self.violates(Violation::CountNewOwnersImmediately) && *from != to =>
            {
                Some(Assignment::Stable(to))
            }
            Assignment::Stable(_) => self.assignment().start_transfer(to),
            assignment => assignment.next_stage(|_| QUORUMS, &self.progress()),
        };
        let Some(next) = next else { return };
        match next {
            Assignment::WriteBothReadOld { .. } => self.change = self.decided.len(),
            Assignment::Stable(_) => self.completed_changes += 1,
            Assignment::WriteBothReadNew { .. } => {}
        }
        self.aborted = false;
        self.decided.push(next);
    }

    fn abort(&mut self) {
        // Cancel rarely, so that transfers do not reverse direction indefinitely.
        if self.aborted || self.rng.random_range(0..3) > 0 {
            return;
        }
        if let Some(back) = self.assignment().cancel() {
            self.aborted = true;
            self.decided.push(back);
        }
    }

    /// Drains a fenced former owner to the current owners and drops its data.
    fn drop_old(&mut self) {
        let node = self.random_node();
        let owners = match self.assignment() {
            Assignment::Stable(owners) => owners.clone(),
            Assignment::WriteBothReadNew { to, .. } if self.violates(Violation::DropBeforeStable) => {
                to.clone()
            }
            Assignment::WriteBothReadOld { .. } | Assignment::WriteBothReadNew { .. } => return,
        };
        if owners.contains(&node) || self.is_dead(node) || !self.is_fenced(node, self.last_epoch()) {
            return;
        }
        // The drain is modeled as one atomic, one-way copy, because a fenced node receives no more writes.
        let writes = self.nodes[&node].current.writes.clone();
        for owner in owners.into_iter().filter(|owner| !self.is_dead(*owner)).collect::<Vec<_>>() {
            let owner = self.nodes.get_mut(&owner).expect("node exists");
            owner.current.writes.extend(writes.iter().copied());
            owner.synced.writes.extend(writes.iter().copied());
        }
        self.clear_data(node);
    }

    fn clear_data(&mut self, node: NodeId) {
        let node = self.nodes.get_mut(&node).expect("node exists");
        node.current.writes.clear();
        node.synced.writes.clear();
        node.current.scans.clear();
        node.synced.scans.clear();
    }

    /// Searches for an epoch at which R replicas would serve a read although they all lack an acknowledged
    /// write.
    fn find_missed_write(&self) -> Option<String> {
        let is_unfenced = self.violates(Violation::ServeStaleReaders);
        let counts_recovering = self.violates(Violation::CountRecovering);
        for (epoch, assignment) in self.decided.iter().enumerate() {
            let serves = |node: &&NodeId| {
                let now = &self.nodes[node].current;
                !self.is_dead(**node)
                    && (now.epoch <= epoch || is_unfenced)
                    && (now.recovery_sources.is_none() || counts_recovering)
            };
            let serving: Vec<&NodeId> = assignment.read_set().iter().filter(serves).collect();
            for (write, _) in self.puts.iter().enumerate().filter(|(_, put)| put.is_done) {
                let without = serving.iter().filter(|node| !self.nodes[node].current.writes.contains(&write));
                let required_responses = self.required_responses(assignment.read_set(), epoch, QUORUMS.r);
                if without.count() >= required_responses.max(1) {
                    return Some(format!("a read at epoch {epoch}, {assignment:?}, may miss write {write}"));
                }
            }
        }
        None
    }
}
