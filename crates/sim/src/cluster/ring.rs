//! Changes of members and owners, and checks of the layouts that the nodes agree on.

use gramme_api::{ClientRequest, PlanChange, PlanCommand};
use gramme_replica::Replica;
use gramme_ring::change::Entry;
use gramme_ring::{KeyHash, Layout, Member, NodeId, PartitionId};
use gramme_wire::PeerMessage;
use rand::RngExt;
use rand::seq::IndexedRandom;

use super::{Cluster, id_of, node_of};
use crate::fault::Fault;
use crate::history::{Broken, CountRecord};
use crate::settings::keyspace;

/// The weights of members.
const WEIGHTS: [u32; 5] = [0, 0, 50, 100, 300];

impl Cluster {
    /// An administrator stages and commits changes at one node, or sometimes cancels a change under way.
    pub(super) fn change_ring(&mut self, node: usize) {
        self.counts.note(Fault::RingChange);
        let gone = (0..self.members()).find(|node| self.nodes[*node].is_removed);
        if let Some(gone) = gone.filter(|_| self.random.ring.random_range(0..6) == 0) {
            // Somebody restarts a removed node by mistake.
            return self.start(gone);
        }
        if self.random.ring.random_range(0..8) == 0 {
            self.ask_nobody(node, ClientRequest::Plan(PlanCommand::Cancel));
            return;
        }
        let Some(replica) = &self.nodes[node].replica else { return };
        let layout = replica.layout().clone();
        if self.has(Fault::PartialCut) && self.random.counts.random_range(0..2) == 0 {
            // A new owner that can only reach some old owners must not take their data as complete.
            let lasts = self.random.counts.random_range(2_000_000..20_000_000);
            self.cut_some(lasts);
        }
        let mut changes = Vec::new();
        for _ in 0..self.random.ring.random_range(1..4) {
            changes.extend(self.some_change(&layout));
        }
        if self.random.counts.random_range(0..4) == 0 {
            // At least three if N began with three or more. With fewer, one node that is broken for ever would stop all
            // writes.
            let fewest = self.settings.replicas.min(3);
            changes.push(PlanChange::Replicas(self.random.counts.random_range(fewest..=5)));
        }
        if self.random.splits.random_range(0..8) == 0 {
            self.ask_nobody(node, ClientRequest::Plan(PlanCommand::Discard));
            changes = vec![PlanChange::Split];
        }
        self.ask_nobody(node, ClientRequest::Plan(PlanCommand::Stage(changes)));
        self.ask_nobody(node, ClientRequest::Plan(PlanCommand::Commit));
    }

    /// Lets the nodes join that own nothing yet.
    pub(super) fn admit_all(&mut self) {
        let outside = (0..self.members()).filter(|node| !self.layout.is_member(id_of(*node)));
        for node in outside.collect::<Vec<_>>() {
            let addresses = vec![super::nodes::address_of(node)];
            self.ask_nobody(0, ClientRequest::Admit { node: id_of(node), addresses });
        }
    }

    fn some_change(&mut self, layout: &Layout) -> Option<PlanChange> {
        let is_outside = |id: &NodeId| !layout.is_member(*id) && !layout.is_removed(*id);
        let outside = (0..self.members()).map(id_of).filter(is_outside);
        let outside: Vec<_> = outside.collect();
        let rng = &mut self.random.ring;
        let weight = *WEIGHTS.choose(rng)?;
        let member = layout.members().choose(rng)?.id;
        let zone = ["", "a", "b", "c"].choose(rng).map(|zone| (*zone).to_owned())?;
        Some(match outside.choose(rng) {
            Some(&id) if rng.random_range(0..2) == 0 => PlanChange::Add(Member { zone, ..Member::new(id) }),
            Some(&new) if rng.random_range(0..4) == 0 => PlanChange::Replace { old: member, new },
            _ if rng.random_range(0..6) == 0 && layout.members().len() > 3 => PlanChange::Remove(member),
            _ if rng.random_range(0..4) == 0 => PlanChange::Zone(member, zone),
            _ => PlanChange::Weight(member, weight),
        })
    }

    /// Looks up the latest layout of any node.
    pub(super) fn refresh_layout(&mut self) {
        let layouts = self.nodes.iter().filter_map(|node| Some(node.replica.as_ref()?.layout()));
        let latest = layouts.max_by_key(|layout| layout.rank());
        let Some(latest) = latest.filter(|latest| latest.rank() > self.layout.rank()) else {
            return;
        };
        self.layout = Layout::clone(&latest);
    }

    /// Now and then, gives a client the layout of one node.
    pub(super) fn tell_of_ring(&mut self, client: usize) {
        if !self.has(Fault::RingChange) || self.random.ring.random_range(0..50) != 0 {
            return;
        }
        let there: Vec<usize> =
            (0..self.members()).filter(|node| self.nodes[*node].replica.is_some()).collect();
        let Some(node) = there.choose(&mut self.random.ring) else { return };
        if let Some(replica) = &self.nodes[*node].replica {
            self.clients[client].learn(&replica.layout());
        }
    }

    /// The nodes that were not removed.
    pub(super) fn there(&self) -> Vec<usize> {
        (0..self.members()).filter(|node| !self.nodes[*node].is_removed).collect()
    }

    /// The partition of a key when the cluster was founded.
    pub(super) fn founding_partition(&self, hash: KeyHash) -> PartitionId {
        PartitionId::of(hash, self.settings.depth)
    }

    /// The nodes that own a key now.
    pub(super) fn owners(&self, key: usize) -> Vec<usize> {
        self.layout.owners(self.layout.partition_of(self.keys[key].hash)).map(node_of).collect()
    }

    /// Finds a partition that still moves, a node without the latest layout, or data of a partition that its node no longer
    /// owns.
    pub(super) fn unmoved(&self) -> Option<Broken> {
        let moving = self.layout.moving().count();
        if moving > 0 {
            return Some(Broken::NoProgress(format!(
                "{moving} partitions still move: {:?}",
                self.layout.moving().next()
            )));
        }
        if self.layout.lacks_owners() {
            return Some(Broken::NoProgress(
                "nobody takes the places of nodes that are gone for good".to_owned(),
            ));
        }
        let behind = |node: &usize| {
            self.nodes[*node].replica.as_ref().is_some_and(|replica| *replica.layout() != self.layout)
        };
        if let Some(node) = (0..self.members()).find(behind) {
            return Some(Broken::NoProgress(format!("node {node} does not have the latest layout")));
        }
        let foreign = |node: usize| {
            let partition = |key: &gramme_object::Key| -> PartitionId {
                self.layout.partition_of(keyspace().hash(key.placed_by()))
            };
            let mut keys = self.nodes[node].disk.objects().keys();
            let key = keys.find(|key| !self.layout.is_holder(partition(key), id_of(node)))?;
            Some(Broken::Unbounded(format!("node {node} still has {key:?}, but no longer owns it")))
        };
        (0..self.members()).find_map(foreign)
    }

    /// Checks that no node sends hellos to a node that it knows to be removed.
    pub(super) fn check_receiver(&mut self, node: usize, to: NodeId, message: &PeerMessage) {
        let knows = |replica: &Replica| replica.layout().is_removed(to);
        if matches!(message, PeerMessage::Hello(_)) && self.nodes[node].replica.as_ref().is_some_and(knows) {
            self.broken(Broken::Misbehaved(format!("node {node} sends a hello to {to}, which was removed")));
        }
    }

    /// Checks that all nodes have the same layout for each rank.
    pub(super) fn check_layout(&mut self, node: usize) {
        if self.parted == Some(node) {
            return;
        }
        let this = &mut self.nodes[node];
        let Some(layout) = this.replica.as_ref().map(Replica::layout) else { return };
        let rank = layout.rank();
        if std::mem::replace(&mut this.rank, rank) == rank {
            return;
        }
        let known = match self.layouts.get(&rank) {
            Some(known) => *known == *layout,
            None => {
                // A split moves nothing.
                let before = self.layouts.last_key_value().map_or(0, |(_, before)| before.splits());
                let is_split = layout.splits() > before;
                // Record all owners that a key ever had, since damage to any of them may affect it.
                for (named, record) in self.keys.iter().zip(&mut self.history.keys) {
                    let partition = layout.partition_of(named.hash);
                    if layout.epoch(partition) == layout.rank() && !is_split {
                        record.moves.push((self.now, u64::MAX));
                    }
                    let owners = layout.holders_but(partition, NodeId(0)).map(node_of);
                    let new: Vec<usize> = owners.filter(|owner| !record.owners.contains(owner)).collect();
                    record.owners.extend(new);
                }
                self.layouts.insert(rank, Layout::clone(&layout));
                true
            }
        };
        if !known {
            self.broken(Broken::Unequal(format!("node {node} has a different layout {rank:?} than others")));
        }
        if self.nodes[..self.members()].iter().all(|node| node.is_removed || node.rank == rank) {
            let moves = self.history.keys.iter_mut().flat_map(|key| &mut key.moves);
            moves.for_each(|(_, until)| *until = self.now.min(*until));
        }
        self.note_count();
        self.view_all();
    }

    /// Records N if it has changed at any node. Nodes that are not running still have theirs on disk.
    fn note_count(&mut self) {
        let there = self.nodes.iter().filter(|node| !node.is_removed);
        let layouts = there.filter_map(|node| self.layouts.get(&node.rank));
        // While a partition moves, old and new owners are counted separately.
        let counts = layouts.flat_map(|layout| {
            let sets = layout
                .partitions()
                .filter_map(|partition| layout.entry(partition))
                .flat_map(Entry::write_sets);
            sets.map(|owners| owners.len() as u8).chain([layout.replicas()])
        });
        let (fewest, most) = counts.fold((u8::MAX, 0), |(fewest, most), n| (n.min(fewest), n.max(most)));
        if self.history.replicas_between(self.now, self.now) != (fewest, most) {
            self.history.counts.push(CountRecord { at: self.now, fewest, most });
        }
    }

    /// Whether a partition has a single owner, so that no other node can prove what it has lost.
    pub(super) fn has_sole_owners(&mut self) -> bool {
        if self.settings.replicas > 1 {
            return false;
        }
        self.refresh_layout();
        self.layout.partitions().any(|partition| self.layout.owners(partition).count() == 1)
    }
}
