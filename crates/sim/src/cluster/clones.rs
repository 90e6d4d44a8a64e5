//! The `cloned` fault: a copy of a data directory is started, so that two processes have the same node
//! identity.
//!
//! Some nodes connect to the original and some to the clone, as on two sides of a network partition. When the
//! two processes meet, one is rejected, and the writes that only it has are lost. No node accepts messages
//! from both. In production the driver enforces this, and has its own tests.

use gramme_ring::NodeId;
use rand::RngExt;

use super::pending::ClonedNode;
use super::{Cluster, id_of, node_of};
use crate::event::{Event, Heal};
use crate::fault::Fault;
use crate::history::DataLoss;

impl Cluster {
    /// Returns the number of simulated nodes, which is also the process index of a node's cloned process.
    pub(super) const fn members(&self) -> usize {
        self.settings.nodes
    }

    /// Returns the node ID of a simulated process, which for a cloned process is the ID of the node that it
    /// was copied from.
    pub(super) const fn id(&self, process: usize) -> NodeId {
        if process == self.settings.nodes { id_of(self.victim) } else { id_of(process) }
    }

    /// Returns all nodes except the node that `process` runs as.
    pub(super) fn others(&self, process: usize) -> impl Iterator<Item = usize> + use<> {
        let node = node_of(self.id(process));
        (0..self.members()).filter(move |other| *other != node)
    }

    /// Returns the second process with the same node identity, if there is one.
    const fn other_process(&self, process: usize) -> Option<usize> {
        if process == self.settings.nodes {
            Some(self.victim)
        } else if process == self.victim {
            Some(self.settings.nodes)
        } else {
            None
        }
    }

    /// Returns the simulated process, original or clone, that the process `from` reaches when it sends to the
    /// node ID `to`.
    pub(super) fn process_of(&self, from: usize, to: NodeId) -> usize {
        let first = node_of(to);
        let other_process =
            self.other_process(first).filter(|other_process| self.network.is_connected(from, *other_process));
        other_process.unwrap_or(first)
    }

    /// Returns `true` if a simulated node ignores the process `from` because it is connected to another
    /// process with the same node identity.
    pub(super) fn ignores(&self, node: usize, from: usize) -> bool {
        self.other_process(from).is_some_and(|other_process| self.network.is_connected(node, other_process))
    }

    /// Returns a simulated process and, if its node can be cloned, the other process with the same node
    /// identity. A new connection to one closes existing connections to both.
    pub(super) fn processes(&self, process: usize) -> impl Iterator<Item = usize> + use<> {
        std::iter::once(process).chain(self.other_process(process))
    }

    /// Chooses the simulated process that receives a client's request to `node`, at random between the
    /// original and its clone if there is one.
    pub(super) fn pick_process(&mut self, node: usize) -> usize {
        let has_clone = node == self.victim && self.cloned_node.is_some();
        if has_clone && self.random.clients.random_range(0..2) == 0 { self.members() } else { node }
    }

    /// Copies the data directory of the node chosen for faults, starts a clone from it, and connects some
    /// nodes to the clone.
    pub(super) fn clone_directory(&mut self, duration: u64) {
        let node = self.victim;
        let clone = self.members();
        let others: Vec<usize> = self.others(node).collect();
        if others.is_empty() || self.nodes[node].replica.is_none() {
            return self.schedule_fault(Fault::Cloned);
        }
        self.counts.record(Fault::Cloned);
        let first = others[self.random.nemesis.random_range(0..others.len())];
        let mut clone_peers = |other: &usize| *other == first || self.random.nemesis.random_range(0..2) == 0;
        let (clone_peers, original_peers): (Vec<usize>, Vec<usize>) =
            others.iter().copied().partition(&mut clone_peers);
        self.nodes[clone].disk = self.nodes[node].disk.copied();
        self.nodes[clone].clock_offset = self.nodes[node].clock_offset;
        self.nodes[clone].release = self.nodes[node].release;
        for other in &clone_peers {
            self.block_between(node, *other);
        }
        for other in &original_peers {
            self.block_between(clone, *other);
        }
        // Each process votes without knowing the votes of the other, like a node after an undetected rollback.
        self.strict.begin_exemption(self.now);
        self.strict.on_rollback();
        self.cloned_node = Some(ClonedNode { since: self.now, clone_peers });
        let after = self.random.nemesis.random_range(1_000..500_000);
        self.schedule(after, Event::Start(clone));
        self.schedule(2 * duration, Event::Heal(Heal::Clone));
    }

    pub(super) fn block_between(&mut self, a: usize, b: usize) {
        self.network.block(a, b);
        self.network.block(b, a);
    }

    /// Ends the simulated fault in which a node runs twice from a copied data directory, keeping one copy at
    /// random and recording the data loss.
    pub(super) fn end_clone(&mut self) {
        let Some(ClonedNode { since, clone_peers }) = self.cloned_node.take() else { return };
        let node = self.victim;
        let clone = self.members();
        self.stop(clone);
        let disk = std::mem::take(&mut self.nodes[clone].disk);
        // An operator may keep either process.
        if self.random.nemesis.random_range(0..2) == 0 {
            self.nodes[node].disk = disk.copied();
            self.nodes[node].was_recovering |= self.nodes[clone].was_recovering;
            self.stop(node);
            self.start_later(node, 500_000);
        }
        for other in 0..clone {
            self.network.unblock_all(clone, other);
        }
        for other in clone_peers {
            self.network.heal(node, other);
            self.network.heal(other, node);
            let after = self.random.nemesis.random_range(1_000..1_000_000);
            self.schedule(after, Event::Connect { between: (node, other) });
        }
        // Each process is missing the writes that the second process accepted in this period.
        self.history.data_losses.push(DataLoss {
            node,
            since,
            at: self.now,
            key: None,
            synced: true,
            repaired_at: None,
        });
    }
}
