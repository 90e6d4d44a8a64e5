//! A simulated operator that performs a rolling restart or disk replacement, guided only by the cluster
//! status.
//!
//! The operator restarts each node or replaces its disk, one at a time, whenever the status is healthy. It
//! then restores some nodes from snapshots taken earlier.
//!
//! The operator starts as soon as the last fault is healed, while hints and repairs are still in flight. The
//! data that it destroys is not recorded as a data loss, so every acknowledged write must still exist at the
//! end.

use std::collections::BTreeMap;

use gramme_api::{ClientRequest, ClusterStatus, PlanChange, PlanCommand, Response};
use rand::RngExt;
use rand::seq::{IndexedRandom, SliceRandom};

use super::{Cluster, node_of};
use crate::clients::OpKind;
use crate::event::Event;
use crate::fault::Fault;
use crate::history::RuntimeViolation;

/// The time that a status request waits for reports from all members, in microseconds.
const STATUS_TIMEOUT_US: u64 = 600_000;
/// The time in which the cluster must become healthy after a node is restarted, in microseconds.
const HEALTHY_TIMEOUT_US: u64 = 300_000_000;
/// How long the simulated operator waits for a healthy cluster before accepting data loss if several nodes
/// cannot count toward quorums, in microseconds.
const ACCEPT_LOSS_DELAY_US: u64 = 60_000_000;

/// The disk with which the simulated operator restarts a node: the same disk, an empty one, or an earlier
/// snapshot.
#[derive(Clone, Copy)]
enum RestartDisk {
    Same,
    Empty,
    Snapshot,
}

/// Returns `true` if too many members have lost their votes with their disks for the rest to decide a layout.
pub(super) fn lacks_voting_majority(status: &ClusterStatus) -> bool {
    status.nodes.iter().filter(|node| !node.lost_acceptor_state).count() <= status.nodes.len() / 2
}

impl Cluster {
    /// Restarts each node in turn, usually with an empty disk, then replaces one more disk and restores up to
    /// two nodes from snapshots.
    ///
    /// The snapshots refer to timelines that no other data directory has any more.
    pub(super) fn replace_disks(&mut self) {
        // With a single replica of each key, the status is never healthy.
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
        for node in &nodes {
            self.nodes[*node].disk.take_snapshot();
        }
        let first = nodes.iter().map(|node| (*node, None));
        let then = nodes
            .iter()
            .copied()
            .zip([RestartDisk::Empty, RestartDisk::Snapshot, RestartDisk::Snapshot].map(Some));
        for (node, restart_disk) in first.chain(then) {
            // Skip nodes that have been removed since.
            if self.nodes[node].is_removed || self.nodes[node].replica.is_none() {
                continue;
            }
            let mut losses = self.peer_data_losses(node);
            // Health does not wait for non-members. When one reconnects, it can report a timeline that was really lost.
            losses.retain(|&(peer, _), _| self.is_connected_to_all_non_members(peer));
            self.restart_with_disk(node, restart_disk);
            if !self.wait_until_healthy() {
                return;
            }
            let now = self.peer_data_losses(node);
            if now.iter().any(|(other, now)| losses.get(other).is_some_and(|then| now > then)) {
                self.record_violation(RuntimeViolation::Protocol(format!(
                    "a peer falsely detected data loss after node {node} restarted"
                )));
            }
        }
        for client in &mut self.clients {
            client.required_ops.clear();
        }
    }

    /// Kills a node and restarts it shortly after. If `restart_disk` is `None`, the node usually gets an
    /// empty disk.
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
        self.start_strict_burst();
        self.run_until(self.now + downtime);
        self.start(node);
        self.start_strict_burst();
        self.nodes[node].is_new_disk = false;
    }

    /// Returns the number of data losses that the current process of each peer has detected.
    ///
    /// Peers that are still recovering from corruption are excluded, because they accept any report of a
    /// loss.
    fn peer_data_losses(&self, node: usize) -> BTreeMap<(usize, u64), u64> {
        let losses = |other: usize| {
            let stats = self.nodes[other].replica.as_ref()?.stats();
            let is_repairing = stats.partitions_corrupt > 0 && stats.partitions_recovering > 0;
            (!is_repairing).then_some(((other, self.nodes[other].run_id), stats.data_loss_events))
        };
        let members = self.layout.members().iter().map(|member| node_of(member.id));
        members.filter(|other| *other != node).filter_map(losses).collect()
    }

    fn is_connected_to_all_non_members(&self, node: usize) -> bool {
        let is_non_member = |other: &usize| {
            self.nodes[*other].replica.is_some() && self.layout.member(self.id(*other)).is_none()
        };
        self.live_nodes()
            .into_iter()
            .filter(is_non_member)
            .all(|other| self.network.is_connected(node, other))
    }

    /// Polls the status every second until the cluster is healthy. Returns `false` on timeout.
    fn wait_until_healthy(&mut self) -> bool {
        let deadline = self.now + HEALTHY_TIMEOUT_US;
        let accept_loss_at = self.now + ACCEPT_LOSS_DELAY_US;
        let mut last = None;
        while self.now < deadline {
            let live_nodes = self.live_nodes();
            let Some(&node) = live_nodes.choose(&mut self.random.ring) else { return false };
            let poll_id = self.send_request(node, ClientRequest::Transfers);
            let latest = self.now + STATUS_TIMEOUT_US;
            while self.responses.remove(&poll_id).is_none() && self.now < latest {
                self.run_until(self.now + 1_000);
            }
            let request_id = self.send_request(node, ClientRequest::Status);
            match self.responses.remove(&request_id) {
                Some(Response::Status(status)) if status.is_healthy() => return true,
                Some(Response::Status(status)) => {
                    self.follow_status_advice(node, &status);
                    if self.now > accept_loss_at {
                        self.accept_shared_loss(&status);
                        self.accept_losses();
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
            "the cluster never became healthy although all faults are healed: {nodes:?}"
        )));
        false
    }

    /// Acts as an operator on the cluster status: forces recovery of a lost consensus majority, or restores
    /// replication for partitions with a single owner.
    ///
    /// Runs an unsafe recovery of the current layout if too many votes were lost with the disks to form a
    /// majority. Otherwise adds owners to partitions that have only one.
    fn follow_status_advice(&mut self, node: usize, status: &ClusterStatus) {
        let commands = if lacks_voting_majority(status) {
            vec![PlanCommand::UnsafeRecover(Vec::new())]
        } else if status.single_owner_partitions > 0 && status.transferring == 0 {
            let replicas = vec![PlanChange::Replicas(status.replicas)];
            vec![PlanCommand::Discard, PlanCommand::Stage(replicas), PlanCommand::Commit]
        } else {
            return;
        };
        for command in commands {
            self.send_and_ignore(node, ClientRequest::Plan(command));
        }
    }

    /// Tells the node with the most keys among those excluded from quorums to accept its data loss, if more
    /// than one node is excluded.
    ///
    /// Such nodes have all lost data and wait for each other. This happens if a disk is replaced while a
    /// second disk has undetected corruption.
    fn accept_shared_loss(&mut self, status: &ClusterStatus) {
        let ineligible = || status.nodes.iter().filter(|node| !node.is_quorum_eligible);
        let largest = ineligible().max_by_key(|node| node.keys).filter(|_| ineligible().count() > 1);
        if let Some(largest) = largest {
            self.send_and_ignore(node_of(largest.id), ClientRequest::AcceptDataLoss);
        }
    }

    /// Queues one write for each client, to run while a node is down.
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
