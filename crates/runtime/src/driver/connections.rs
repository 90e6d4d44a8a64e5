//! Decides about the links to other nodes, for all lanes.

use std::sync::Arc;

use gramme_ring::NodeId;
use gramme_step::{Input, RequestId};
use gramme_transport::{Link, LinkEvent, Protocol, Role};
use gramme_wire::PeerMessage;
use gramme_wire::peer::Claimed;

use super::main_worker::Core;
use super::worker::Passed;
use super::peers::{Change, Conflict, SECOND};
use super::peer_snapshot::View;

impl Core {
    pub(super) fn on_link(&mut self, event: LinkEvent) {
        match event {
            LinkEvent::Up(link) => self.on_up(link),
            LinkEvent::Suspect(link) => {
                if let Some(node) = self.current_peer(&link) {
                    tracing::warn!(peer = %node, "not responding; other nodes are preferred");
                    self.lane.input(Input::PeerSuspect(node));
                }
            }
            // Requests to it fail at once from now on.
            LinkEvent::Lost(link) => self.on_down(&link, "no answer", false),
            LinkEvent::Recovered(link) => match self.current_peer(&link) {
                Some(node) => self.lane.input(Input::PeerUp(node)),
                None => self.on_up(link),
            },
            LinkEvent::Down { link, reason, by_us } => self.on_down(&link, &reason, by_us),
            // Their lane has handled them.
            LinkEvent::Frames { .. } => {}
        }
    }

    fn on_up(&mut self, link: Link) {
        if let (Protocol::Node, Role::Node(node)) = (link.protocol(), link.role().clone()) {
            let change = self.peers.up(node, link);
            self.publish();
            match change {
                // A hello on both links tells both ends which process is behind the new one. If the current link is silent, the node
                // may have restarted, and must not pass for alive until the new link has replaced it.
                None if self.peers.is_answering(node) => self.lane.input(Input::PeerUp(node)),
                change => self.on_peer_change(change),
            }
        }
    }

    fn on_down(&mut self, link: &Link, reason: &str, by_us: bool) {
        if let Role::Node(node) = *link.role() {
            if !by_us && reason.contains(SECOND) {
                self.lane.shared.note_conflict(format!("{node} says: {SECOND}"));
                tracing::error!(peer = %node, "a peer rejected this process: {SECOND}");
            } else if self.peers.is_present(node, link.id()) {
                tracing::warn!(peer = %node, %reason, "disconnected");
            }
            let change = self.peers.down(node, link.id());
            self.on_peer_change(change);
        }
    }

    /// A message says who is behind its link, or came before this node had accepted the link.
    pub(super) fn on_message(&mut self, link: &Link, id: u64, message: PeerMessage) {
        let Role::Node(node) = *link.role() else { return };
        if let PeerMessage::Hello(hello) = &message {
            let change = self.peers.note_process(node, link, hello.process);
            let is_denied = change.is_some();
            self.on_peer_change(change);
            if is_denied {
                return;
            }
            self.publish();
        }
        // A copy of the node may be behind another link.
        if !self.lane.view.knows(node, link.id()) {
            return;
        }
        if let PeerMessage::Claimed(_) = message
            && !self.lane.view.layout.is_removed(node)
        {
            let what = "another process with this node's identity is running, and was rejected";
            tracing::error!(peer = %node, what);
            return self.lane.shared.note_conflict(format!("{node} says: {what}"));
        }
        let id = RequestId(id);
        let lane = self.lane.replica.lane_for(id, &message);
        self.lane.pass(lane, Passed::Input(Input::Message { from: node, id, message }));
    }

    /// Shows all lanes the present links.
    pub(super) fn publish(&mut self) {
        let layout = self.lane.replica.layout();
        let view = View { layout, nodes: self.peers.linked(), addresses: self.addresses.clone() };
        self.lane.view = Arc::new(view);
        self.lane.shared.set_view(Arc::clone(&self.lane.view));
    }

    fn on_peer_change(&mut self, change: Option<Change>) {
        if change.is_some() {
            self.publish();
        }
        match change {
            None => {}
            Some(Change::Up(node)) => {
                tracing::info!(peer = %node, "connected");
                if let Some(link) = self.peers.link(node) {
                    self.reached.insert(node, link.remote().to_string());
                }
                self.note_connected(node, true);
                self.lane.input(Input::PeerUp(node));
            }
            Some(Change::Replaced(node)) => {
                tracing::info!(peer = %node, "reconnected");
                [Input::PeerDown(node), Input::PeerUp(node)]
                    .into_iter()
                    .for_each(|input| self.lane.input(input));
            }
            Some(Change::Down(node)) => {
                self.note_connected(node, false);
                self.lane.input(Input::PeerDown(node));
            }
            Some(Change::Conflict(conflict)) => self.on_conflict(&conflict),
        }
    }

    /// Tells the peer's dialling task whether there is a connection.
    fn note_connected(&self, node: NodeId, is_connected: bool) {
        if let Some(target) = self.targets.get(&node) {
            target.send_modify(|target| target.is_connected = is_connected);
        }
    }

    fn on_conflict(&mut self, Conflict { node, turned_away, is_replaced }: &Conflict) {
        let what = "two processes run with the identity of this node; the one that started later is rejected";
        tracing::error!(peer = %node, what);
        self.lane.shared.note_conflict(format!("{node}: {what}"));
        if *is_replaced {
            [Input::PeerDown(*node), Input::PeerUp(*node)]
                .into_iter()
                .for_each(|input| self.lane.input(input));
        }
        let claimed = PeerMessage::Claimed(Claimed { boot: *turned_away });
        self.lane.send(*node, 0, 0, &claimed);
    }

    /// Resolves conflicts between links that claim the same identity.
    pub(super) fn decide_peers(&mut self) {
        for change in self.peers.decide() {
            self.on_peer_change(Some(change));
        }
    }

    /// The node, if `link` is the current connection to it.
    fn current_peer(&self, link: &Link) -> Option<NodeId> {
        let Role::Node(node) = *link.role() else { return None };
        self.peers.is_present(node, link.id()).then_some(node)
    }
}
