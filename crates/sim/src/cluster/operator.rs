//! An operator who does what the status says: he restarts all nodes, or gives them new disks, one after the other, each time
//! when all is well. Then he restores some of them from snapshots that he has made before.
//!
//! He begins as soon as the last fault is healed, while hints and repairs are still on their way. What he destroys is in no
//! record of damage, so it excuses nothing: every acknowledged write must be there at the end.

use std::collections::BTreeMap;

use gramme_api::{ClientRequest, ClusterStatus, PlanChange, PlanCommand, Response};
use rand::RngExt;
use rand::seq::{IndexedRandom, SliceRandom};

use super::{Cluster, node_of};
use crate::clients::OpKind;
use crate::event::Event;
use crate::fault::Fault;
use crate::history::RuntimeViolation;

/// How long a status waits for the answers of all members, in microseconds.
const STATUS_TIMEOUT_US: u64 = 600_000;
/// The time in which all must be well after one node was taken away.
const HEALTHY_TIMEOUT_US: u64 = 300_000_000;
/// The time after which the status advises to accept a loss, if several nodes do not count.
const ACCEPT_LOSS_DELAY_US: u64 = 60_000_000;

/// What a node has when it comes back.
#[derive(Clone, Copy)]
enum RestartDisk {
    Same,
    Empty,
    Snapshot,
}

impl Cluster {
    /// Takes each node away and brings it back, most of them with an empty disk. Then one gets another disk, and up to two are restored:
    /// their snapshots remember starts that no other directory knows any more.
    pub(super) fn replace_disks(&mut self) {
        // With one copy of each key, the status never says that all is well.
        if !self.has(Fault::DiskReplacement)
            || self.layout.replication_factor() < 2
            || self.live_nodes().len() < 2
        {
            return;
        }
        let mut nodes = self.live_nodes();
        nodes.shuffle(&mut self.random.ring);
        if !self.wait_until_healthy() {
            return;
        }
        nodes.iter().for_each(|node| self.nodes[*node].disk.take_snapshot());
        let first = nodes.iter().map(|node| (*node, None));
        let then = nodes
            .iter()
            .copied()
            .zip([RestartDisk::Empty, RestartDisk::Snapshot, RestartDisk::Snapshot].map(Some));
        for (node, restart_disk) in first.chain(then) {
            // Whoever is removed meanwhile needs no disk.
            if self.nodes[node].is_removed || self.nodes[node].replica.is_none() {
                continue;
            }
            let losses = self.peer_data_losses(node);
            self.restart_with_disk(node, restart_disk);
            if !self.wait_until_healthy() {
                return;
            }
            let now = self.peer_data_losses(node);
            if now.iter().any(|(other, now)| losses.get(other).is_some_and(|then| now > then)) {
                self.record_violation(RuntimeViolation::Protocol(format!(
                    "node {node} came back, and another one believes in a loss"
                )));
            }
        }
        self.clients.iter_mut().for_each(|client| client.required_ops.clear());
    }

    /// Ends a node for a moment. Without `back`, it mostly gets an empty disk.
    fn restart_with_disk(&mut self, node: usize, restart_disk: Option<RestartDisk>) {
        self.counts.record(Fault::DiskReplacement);
        self.kill(node);
        let drawn =
            || if self.random.ring.random_range(0..4) > 0 { RestartDisk::Empty } else { RestartDisk::Same };
        match restart_disk.unwrap_or_else(drawn) {
            RestartDisk::Same => {}
            RestartDisk::Empty => {
                self.nodes[node].disk.lose();
                self.nodes[node].is_new_disk = true;
            }
            RestartDisk::Snapshot => self.nodes[node].disk.roll_back(),
        }
        let downtime = self.random.ring.random_range(1_000..2_000_000);
        self.queue_writes();
        self.run_until(self.now + downtime);
        self.start(node);
        self.nodes[node].is_new_disk = false;
    }

    /// How often the present process of each other member has found that it has lost data. One that is still mending damage
    /// believes any witness, and is left out.
    fn peer_data_losses(&self, node: usize) -> BTreeMap<(usize, u64), u64> {
        let losses = |other: usize| {
            let stats = self.nodes[other].replica.as_ref()?.stats();
            let is_repairing = stats.partitions_corrupt > 0 && stats.partitions_recovering > 0;
            (!is_repairing).then_some(((other, self.nodes[other].run_id), stats.data_loss_events))
        };
        let members = self.layout.members().iter().map(|member| node_of(member.id));
        members.filter(|other| *other != node).filter_map(losses).collect()
    }

    /// Asks for the status every second until all is well. Returns whether that comes true.
    fn wait_until_healthy(&mut self) -> bool {
        let (deadline, accept_loss_at) = (self.now + HEALTHY_TIMEOUT_US, self.now + ACCEPT_LOSS_DELAY_US);
        let mut last = None;
        while self.now < deadline {
            let live_nodes = self.live_nodes();
            let Some(&node) = live_nodes.choose(&mut self.random.ring) else { return false };
            let (poll_id, latest) =
                (self.send_request(node, ClientRequest::Transfers), self.now + STATUS_TIMEOUT_US);
            while self.responses.remove(&poll_id).is_none() && self.now < latest {
                self.run_until(self.now + 1_000);
            }
            let request_id = self.send_request(node, ClientRequest::Status);
            match self.responses.remove(&request_id) {
                Some(Response::Status(status)) if status.is_healthy() => return true,
                Some(Response::Status(status)) => {
                    self.follow_status_advice(node, &status);
                    if self.now > accept_loss_at {
                        self.accept_loss(&status);
                    }
                    last = Some(status);
                }
                _ => {}
            }
            let pause = self.random.ring.random_range(0..1_000_000);
            self.run_until(self.now + pause);
        }
        let nodes = last.map(|status| status.nodes);
        self.record_violation(RuntimeViolation::NoProgress(format!(
            "no fault is left, and the status never says that all is well: {nodes:?}"
        )));
        false
    }

    /// Forces the layout as it is, if too many votes were lost with the disks for a majority. Gives more owners to partitions that
    /// have one.
    fn follow_status_advice(&mut self, node: usize, status: &ClusterStatus) {
        let votes = status.nodes.iter().filter(|node| !node.lost_acceptor_state).count();
        let commands = if votes <= status.nodes.len() / 2 {
            vec![PlanCommand::UnsafeRecover(Vec::new())]
        } else if status.single_owner_partitions > 0 && status.transferring == 0 {
            let replicas = vec![PlanChange::Replicas(status.replicas)];
            vec![PlanCommand::Discard, PlanCommand::Stage(replicas), PlanCommand::Commit]
        } else {
            return;
        };
        commands.into_iter().for_each(|command| self.send_and_ignore(node, ClientRequest::Plan(command)));
    }

    /// If several nodes do not count, they have lost data and wait for each other: a disk was replaced while another one had
    /// damage that nobody knew of. Lets the one with the most keys count again.
    fn accept_loss(&mut self, status: &ClusterStatus) {
        let ineligible = || status.nodes.iter().filter(|node| !node.is_quorum_eligible);
        let largest = ineligible().max_by_key(|node| node.keys).filter(|_| ineligible().count() > 1);
        if let Some(largest) = largest {
            self.send_and_ignore(node_of(largest.id), ClientRequest::AcceptDataLoss);
        }
    }

    /// Each client writes something while a node is away.
    fn queue_writes(&mut self) {
        for client in 0..self.clients.len() {
            let key = self.random.clients.random_range(0..self.keys.len());
            self.clients[client].required_ops.push_back((key, OpKind::Write { blindly: false }));
            if self.clients[client].pending.is_none() {
                self.schedule(1_000, Event::Client(client));
            }
        }
    }
}
