//! Random membership and ownership changes, and checks that nodes agree on layouts.

use gramme_api::{ClientRequest, PlanChange, PlanCommand};
use gramme_object::Key;
use gramme_replica::Replica;
use gramme_ring::change::Assignment;
use gramme_ring::{KeyHash, Layout, Member, NodeId, PartitionId};
use gramme_router::RoutingGroup;
use gramme_wire::PeerMessage;
use rand::RngExt;
use rand::seq::IndexedRandom;

use super::{Cluster, id_of, node_of};
use crate::fault::Fault;
use crate::history::{ReplicaCountRecord, RuntimeViolation};
use crate::settings::partitioner;

/// The node capacity weights from which the simulator's random layout changes choose.
const WEIGHTS: [u32; 5] = [0, 0, 50, 100, 300];

impl Cluster {
    /// Stages and commits random layout changes on `node`, or sometimes cancels a change in progress.
    pub(super) fn change_ring(&mut self, node: usize) {
        self.counts.record(Fault::RingChange);
        let removed = (0..self.members()).find(|node| self.nodes[*node].is_removed);
        if let Some(removed) = removed.filter(|_| self.random.ring.random_range(0..6) == 0) {
            // Restart a removed node, as an operator might by accident.
            return self.start(removed);
        }
        if self.random.ring.random_range(0..8) == 0 {
            self.send_and_ignore(node, ClientRequest::Plan(PlanCommand::Cancel));
            return;
        }
        let Some(replica) = &self.nodes[node].replica else { return };
        let layout = replica.layout().clone();
        if self.has(Fault::PartialPartition) && self.random.counts.random_range(0..2) == 0 {
            // A new owner that can reach only some old owners must not treat their data as complete.
            let duration = self.random.counts.random_range(2_000_000..20_000_000);
            self.partition_random_pairs(duration);
        }
        let mut changes = Vec::new();
        for _ in 0..self.random.ring.random_range(1..4) {
            changes.extend(self.random_change(&layout));
        }
        if self.random.counts.random_range(0..4) == 0 {
            // Keep N at three or more if it started there. With fewer replicas, one permanently faulty node
            // would block all writes.
            let min = self.settings.replicas.min(3);
            changes.push(PlanChange::Replicas(self.random.counts.random_range(min..=5)));
        }
        if self.random.splits.random_range(0..8) == 0 {
            self.send_and_ignore(node, ClientRequest::Plan(PlanCommand::Discard));
            changes = vec![PlanChange::Split];
        }
        self.send_and_ignore(node, ClientRequest::Plan(PlanCommand::Stage(changes)));
        self.send_and_ignore(node, ClientRequest::Plan(PlanCommand::Commit));
    }

    /// Registers every simulated node that is not yet a member as joined, so that later layout changes can
    /// add it.
    pub(super) fn admit_all(&mut self) {
        let outside = (0..self.members()).filter(|node| !self.layout.is_member(id_of(*node)));
        for node in outside.collect::<Vec<_>>() {
            let addresses = vec![super::nodes::address_of(node)];
            self.send_and_ignore(0, ClientRequest::AddJoinedNode { node: id_of(node), addresses });
        }
    }

    fn random_change(&mut self, layout: &Layout) -> Option<PlanChange> {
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

    /// Updates `self.layout` to the latest layout on any running node.
    pub(super) fn refresh_layout(&mut self) {
        let layouts = self.nodes.iter().filter_map(|node| Some(node.replica.as_ref()?.layout()));
        let latest = layouts.max_by_key(|layout| layout.id());
        let Some(latest) = latest.filter(|latest| latest.id() > self.layout.id()) else {
            return;
        };
        self.layout = Layout::clone(&latest);
    }

    /// Occasionally updates a client's router with the layout of a random node.
    pub(super) fn maybe_update_client_layout(&mut self, client: usize) {
        if !self.has(Fault::RingChange) || self.random.ring.random_range(0..50) != 0 {
            return;
        }
        let live_nodes: Vec<usize> =
            (0..self.members()).filter(|node| self.nodes[*node].replica.is_some()).collect();
        let Some(node) = live_nodes.choose(&mut self.random.ring) else { return };
        if let Some(replica) = &self.nodes[*node].replica {
            self.clients[client].set_layout(&replica.layout());
        }
    }

    /// Returns the nodes that have not been removed.
    pub(super) fn live_nodes(&self) -> Vec<usize> {
        (0..self.members()).filter(|node| !self.nodes[*node].is_removed).collect()
    }

    /// Returns the partition that contains a key hash in the simulation's initial layout, before any
    /// partition splits.
    pub(super) fn initial_partition(&self, hash: KeyHash) -> PartitionId {
        PartitionId::from_hash(hash, self.settings.depth)
    }

    /// Returns the current owners of a key.
    pub(super) fn owners(&self, key: usize) -> Vec<usize> {
        self.layout.read_owners(self.layout.partition_of(self.keys[key].hash)).map(node_of).collect()
    }

    /// Returns the owners of any key in the latest layout, in the order in which they coordinate it.
    pub(super) fn owners_of(&mut self, key: &Key) -> Vec<usize> {
        self.refresh_layout();
        let partition = self.layout.partition_of(partitioner().hash(key.partition_key()));
        let group = RoutingGroup::of(key, partition);
        let mut owners = Vec::from_iter(self.layout.read_owners(partition));
        owners.sort_by_key(|owner| group.rank(*owner));
        owners.into_iter().map(node_of).collect()
    }

    /// Finds an unfinished transfer, a node without the latest layout, or data of a partition that its node
    /// no longer owns.
    pub(super) fn find_incomplete_transfer(&self) -> Option<RuntimeViolation> {
        let moving = self.layout.transferring().count();
        if moving > 0 {
            return Some(RuntimeViolation::NoProgress(format!(
                "{moving} partitions are still being transferred: {:?}",
                self.layout.transferring().next()
            )));
        }
        if self.layout.is_under_replicated() {
            return Some(RuntimeViolation::NoProgress(
                "the layout is still under-replicated after nodes were permanently lost".to_owned(),
            ));
        }
        let behind = |node: &usize| {
            self.nodes[*node].replica.as_ref().is_some_and(|replica| *replica.layout() != self.layout)
        };
        if let Some(node) = (0..self.members()).find(behind) {
            return Some(RuntimeViolation::NoProgress(format!(
                "node {node} does not have the latest layout"
            )));
        }
        let foreign = |node: usize| {
            let partition = |key: &Key| -> PartitionId {
                self.layout.partition_of(partitioner().hash(key.partition_key()))
            };
            let mut keys = self.nodes[node].disk.objects().keys();
            let key = keys.find(|key| !self.layout.is_any_owner(partition(key), id_of(node)))?;
            Some(RuntimeViolation::Unbounded(format!("node {node} still has {key:?}, but no longer owns it")))
        };
        (0..self.members()).find_map(foreign)
    }

    /// Checks that a node sends no heartbeats to a node that its layout marks as removed.
    pub(super) fn check_receiver(&mut self, node: usize, to: NodeId, message: &PeerMessage) {
        let is_removed = |replica: &Replica| replica.layout().is_removed(to);
        if matches!(message, PeerMessage::Heartbeat(_))
            && self.nodes[node].replica.as_ref().is_some_and(is_removed)
        {
            self.record_violation(RuntimeViolation::Protocol(format!(
                "node {node} sent a heartbeat to the removed node {to}"
            )));
        }
    }

    /// Records a layout that a simulated node has just adopted, and checks that it equals what other nodes
    /// had under the same layout ID.
    pub(super) fn check_layout(&mut self, node: usize) {
        if self.split_brain_node == Some(node) {
            return;
        }
        let this = &mut self.nodes[node];
        let Some(layout) = this.replica.as_ref().map(Replica::layout) else { return };
        let layout_id = layout.id();
        let previous = std::mem::replace(&mut this.layout_id, layout_id);
        if previous == layout_id {
            return;
        }
        // A node whose disk was rolled back acts like one that the later layouts have not reached yet.
        if layout_id < previous
            && let Some(forgotten) = self.layouts.get(&previous)
        {
            for (named, record) in self.keys.iter().zip(&mut self.history.keys) {
                if forgotten.epoch(forgotten.partition_of(named.hash)) > layout_id {
                    record.transfers.push((self.now, u64::MAX));
                }
            }
        }
        let known = match self.layouts.get(&layout_id) {
            Some(known) => *known == *layout,
            None => {
                // A split transfers no data.
                let before = self.layouts.last_key_value().map_or(0, |(_, before)| before.splits());
                let is_split = layout.splits() > before;
                // Record all owners that a key ever had, because a data loss on any of them may affect the
                // key.
                for (named, record) in self.keys.iter().zip(&mut self.history.keys) {
                    let partition = layout.partition_of(named.hash);
                    if layout.epoch(partition) == layout.id() && !is_split {
                        record.transfers.push((self.now, u64::MAX));
                    }
                    let owners = layout.other_owners(partition, NodeId(0)).map(node_of);
                    let new: Vec<usize> = owners.filter(|owner| !record.owners.contains(owner)).collect();
                    record.owners.extend(new);
                }
                self.layouts.insert(layout_id, Layout::clone(&layout));
                true
            }
        };
        if !known {
            self.record_violation(RuntimeViolation::Diverged(format!(
                "node {node} disagrees with other nodes on layout {layout_id:?}"
            )));
        }
        if self.nodes[..self.members()].iter().all(|node| node.is_removed || node.layout_id == layout_id) {
            let transfers = self.history.keys.iter_mut().flat_map(|key| &mut key.transfers);
            for (_, end) in transfers {
                *end = self.now.min(*end);
            }
        }
        self.record_replica_count();
        self.record_possible_reads();
    }

    /// Records the lowest and highest replica count across the nodes' layouts in the simulation history, if
    /// either has changed. Stopped nodes count too, because their layout is on disk.
    fn record_replica_count(&mut self) {
        let live_nodes = self.nodes.iter().filter(|node| !node.is_removed);
        let layouts = live_nodes.filter_map(|node| self.layouts.get(&node.layout_id));
        // During a transfer, old and new owners are counted separately.
        let counts = layouts.flat_map(|layout| {
            let sets = layout
                .partitions()
                .filter_map(|partition| layout.assignment(partition))
                .flat_map(Assignment::write_sets);
            sets.map(|owners| owners.len() as u8).chain([layout.replication_factor()])
        });
        let (min, max) = counts.fold((u8::MAX, 0), |(min, max), n| (n.min(min), n.max(max)));
        if self.history.replicas_between(self.now, self.now) != (min, max) {
            self.history.replica_counts.push(ReplicaCountRecord { at: self.now, min, max });
        }
    }

    /// Returns `true` if some partition has a single owner, which cannot recover lost data from a peer.
    pub(super) fn has_sole_owners(&mut self) -> bool {
        if self.settings.replicas > 1 {
            return false;
        }
        self.refresh_layout();
        self.layout.partitions().any(|partition| self.layout.read_owners(partition).count() == 1)
    }
}
