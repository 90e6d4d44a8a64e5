//! Split-brain scenarios, in which an initial member restarts as a single-node cluster.
//!
//! An initial member was once the whole cluster, and its old ring file and old copies of its data directory
//! still describe that layout. With a new disk and only the old ring file, the node must not serve requests.
//! With an old copy of its data directory, it cannot detect the problem. But when it reconnects, the
//! remaining nodes must not adopt any layout that it decided alone.

use gramme_api::{ClientPut, ClientRequest, Response};
use gramme_quorum::{GetOptions, PutOptions, Quorum};
use gramme_ring::{Layout, Member};
use rand::seq::IndexedRandom;

use super::finish::CONVERGENCE_TIMEOUT_US;
use super::{Cluster, id_of};
use crate::disk::Disk;
use crate::event::Event;
use crate::history::RuntimeViolation;

/// The number of layout versions by which a node that forms its own cluster in the split-brain simulation is
/// ahead of the real cluster.
const VERSIONS_AHEAD: u64 = 5;

impl Cluster {
    /// Restarts a node as a single-node cluster, first with a new disk and then with an old copy of its data
    /// directory.
    pub(super) fn inject_split_brain(&mut self) {
        // Wait for recovery first. The old directory is a second data loss, and only an operator can resolve
        // losses on two owners.
        let deadline = self.now + CONVERGENCE_TIMEOUT_US;
        while (0..self.members()).any(|node| self.is_recovering(node)) && self.now < deadline {
            self.run_until(self.now + 1_000_000);
        }
        let live_nodes = self.live_nodes();
        let Some(&node) = live_nodes.choose(&mut self.random.ring) else { return };
        self.kill(node);
        let disk = std::mem::take(&mut self.nodes[node].disk);
        let initial_layout = self.initial_layout.clone();
        self.split_brain_node = Some(node);
        let alone = |version| {
            let depth = initial_layout.depth();
            Layout::new(version, depth, 1, vec![Member::new(id_of(node))], &vec![0; 1 << depth])
                .map(|layout| layout.with_cluster_version(initial_layout.cluster_version()))
        };
        let (Ok(first), Ok(later)) = (alone(1), alone(self.layout.version() + VERSIONS_AHEAD)) else {
            return;
        };

        self.isolate(node);
        self.initial_layout = first;
        self.nodes[node].is_new_disk = true;
        self.start(node);
        if self.accepts_write(node) {
            self.record_violation(RuntimeViolation::Protocol(format!(
                "node {node} accepted a write using an outdated ring file"
            )));
        }
        self.kill(node);
        self.nodes[node].disk = Disk::default();
        self.nodes[node].is_new_disk = false;
        self.initial_layout = later;
        self.start(node);
        self.reconnect(node);
        self.run_until(self.now + 5_000_000);

        self.kill(node);
        // Wait for the node's last messages, which are still in flight.
        self.run_until(self.now + 5_000_000);
        self.split_brain_node = None;
        self.nodes[node].disk = disk;
        self.initial_layout = initial_layout;
        self.start(node);
        self.run_until(self.now + 20_000_000);
    }

    fn accepts_write(&mut self, node: usize) -> bool {
        let w = Quorum::Count(1);
        let options = PutOptions { w, pw: w, timeout_ms: 1_000, ..PutOptions::default() };
        let read_options = GetOptions { r: w, timeout_ms: 1_000, ..GetOptions::default() };
        let put = ClientPut { options, read_options, ..ClientPut::new(self.keys[0].key.clone(), None) };
        let request_id = self.send_request(node, ClientRequest::Put(Box::new(put)));
        self.run_until(self.now + 2_000_000);
        matches!(self.responses.remove(&request_id), Some(Response::Put(Ok(_))))
    }

    /// Isolates a node from all other nodes.
    pub(crate) fn isolate(&mut self, node: usize) {
        for other in self.live_nodes().into_iter().filter(|other| *other != node) {
            self.network.block(node, other);
            self.network.block(other, node);
            self.detect_disconnect(node, other);
        }
    }

    pub(crate) fn reconnect(&mut self, node: usize) {
        for other in self.live_nodes().into_iter().filter(|other| *other != node) {
            self.network.heal(node, other);
            self.network.heal(other, node);
            self.schedule(10_000, Event::Connect { between: (node, other) });
        }
    }
}
