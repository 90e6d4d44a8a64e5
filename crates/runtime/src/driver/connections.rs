//! Decides about the links to other nodes, for all lanes.

use std::sync::Arc;

use gramme_ring::NodeId;
use gramme_step::{Input, RequestId};
use gramme_transport::{Connection, ConnectionEvent, Protocol, Role};
use gramme_wire::PeerMessage;
use gramme_wire::peer::DuplicateIdentity;

use super::main_worker::MainWorker;
use super::peer_snapshot::PeerSnapshot;
use super::peers::{DUPLICATE_IDENTITY_REASON, IdentityConflict, PeerEvent};
use super::worker::WorkerMessage;

impl MainWorker {
    pub(super) fn on_connection_event(&mut self, event: ConnectionEvent) {
        match event {
            ConnectionEvent::Established(connection) => self.on_up(connection),
            ConnectionEvent::Suspect(connection) => {
                if let Some(node) = self.current_peer(&connection) {
                    tracing::warn!(peer = %node, "not responding; other nodes are preferred");
                    self.worker.push_global_input(Input::PeerSuspect(node));
                }
            }
            // Requests to it fail at once from now on.
            ConnectionEvent::Unresponsive(connection) => self.on_down(&connection, "no answer", false),
            ConnectionEvent::Recovered(connection) => match self.current_peer(&connection) {
                Some(node) => self.worker.push_global_input(Input::PeerUp(node)),
                None => self.on_up(connection),
            },
            ConnectionEvent::Closed { connection, reason, closed_locally } => {
                self.on_down(&connection, &reason, closed_locally)
            }
            // Their lane has handled them.
            ConnectionEvent::Frames { .. } => {}
        }
    }

    fn on_up(&mut self, connection: Connection) {
        if let (Protocol::Node, Role::Node(node)) = (connection.protocol(), connection.role().clone()) {
            let peer_event = self.peers.up(node, connection);
            self.publish();
            match peer_event {
                // A hello on both links tells both ends which process is behind the new one. If the current link is silent, the node
                // may have restarted, and must not pass for alive until the new link has replaced it.
                None if self.peers.is_responsive(node) => self.worker.push_global_input(Input::PeerUp(node)),
                peer_event => self.on_peer_change(peer_event),
            }
        }
    }

    fn on_down(&mut self, connection: &Connection, reason: &str, by_us: bool) {
        if let Role::Node(node) = *connection.role() {
            if !by_us && reason.contains(DUPLICATE_IDENTITY_REASON) {
                self.worker
                    .shared
                    .record_identity_conflict(format!("{node} says: {DUPLICATE_IDENTITY_REASON}"));
                tracing::error!(peer = %node, "a peer rejected this process: {DUPLICATE_IDENTITY_REASON}");
            } else if self.peers.is_active(node, connection.id()) {
                tracing::warn!(peer = %node, %reason, "disconnected");
            }
            let peer_event = self.peers.down(node, connection.id());
            self.on_peer_change(peer_event);
        }
    }

    /// A message says who is behind its link, or came before this node had accepted the link.
    pub(super) fn on_message(&mut self, connection: &Connection, id: u64, message: PeerMessage) {
        let Role::Node(node) = *connection.role() else { return };
        if let PeerMessage::Heartbeat(heartbeat) = &message {
            let peer_event = self.peers.record_process(node, connection, heartbeat.first_boot);
            let is_rejected = peer_event.is_some();
            self.on_peer_change(peer_event);
            if is_rejected {
                return;
            }
            self.publish();
        }
        // A copy of the node may be behind another link.
        if !self.worker.peer_snapshot.is_accepted(node, connection.id()) {
            return;
        }
        if let PeerMessage::DuplicateIdentity(_) = message
            && !self.worker.peer_snapshot.layout.is_removed(node)
        {
            let description = "another process with this node's identity is running, and was rejected";
            tracing::error!(peer = %node, description);
            return self.worker.shared.record_identity_conflict(format!("{node} says: {description}"));
        }
        let id = RequestId(id);
        let shard = self.worker.replica.shard_for(id, &message);
        self.worker.dispatch(shard, WorkerMessage::Input(Input::Message { from: node, id, message }));
    }

    /// Shows all lanes the present links.
    pub(super) fn publish(&mut self) {
        let layout = self.worker.replica.layout();
        let snapshot =
            PeerSnapshot { layout, nodes: self.peers.connections(), addresses: self.addresses.clone() };
        self.worker.peer_snapshot = Arc::new(snapshot);
        self.worker.shared.set_peer_snapshot(Arc::clone(&self.worker.peer_snapshot));
    }

    fn on_peer_change(&mut self, peer_event: Option<PeerEvent>) {
        if peer_event.is_some() {
            self.publish();
        }
        match peer_event {
            None => {}
            Some(PeerEvent::Up(node)) => {
                tracing::info!(peer = %node, "connected");
                if let Some(connection) = self.peers.connection(node) {
                    self.last_reached.insert(node, connection.remote_address().to_string());
                }
                self.set_connected(node, true);
                self.worker.push_global_input(Input::PeerUp(node));
            }
            Some(PeerEvent::Replaced(node)) => {
                tracing::info!(peer = %node, "reconnected");
                [Input::PeerDown(node), Input::PeerUp(node)]
                    .into_iter()
                    .for_each(|input| self.worker.push_global_input(input));
            }
            Some(PeerEvent::Down(node)) => {
                self.set_connected(node, false);
                self.worker.push_global_input(Input::PeerDown(node));
            }
            Some(PeerEvent::IdentityConflict(conflict)) => self.on_identity_conflict(&conflict),
        }
    }

    /// Tells the peer's dialling task whether there is a connection.
    fn set_connected(&self, node: NodeId, is_connected: bool) {
        if let Some(target) = self.targets.get(&node) {
            target.send_modify(|target| target.is_connected = is_connected);
        }
    }

    fn on_identity_conflict(&mut self, IdentityConflict { node, rejected, is_replaced }: &IdentityConflict) {
        let description =
            "two processes run with the identity of this node; the one that started later is rejected";
        tracing::error!(peer = %node, description);
        self.worker.shared.record_identity_conflict(format!("{node}: {description}"));
        if *is_replaced {
            [Input::PeerDown(*node), Input::PeerUp(*node)]
                .into_iter()
                .for_each(|input| self.worker.push_global_input(input));
        }
        let duplicate_identity = PeerMessage::DuplicateIdentity(DuplicateIdentity { boot: *rejected });
        self.worker.send(*node, 0, 0, &duplicate_identity);
    }

    /// Resolves conflicts between links that claim the same identity.
    pub(super) fn resolve_duplicate_connections(&mut self) {
        for peer_event in self.peers.resolve_duplicates() {
            self.on_peer_change(Some(peer_event));
        }
    }

    /// The node, if `link` is the current connection to it.
    fn current_peer(&self, connection: &Connection) -> Option<NodeId> {
        let Role::Node(node) = *connection.role() else { return None };
        self.peers.is_active(node, connection.id()).then_some(node)
    }
}
