//! The links to the other nodes.
//!
//! # Two processes with one identity
//!
//! If a data directory is copied and started elsewhere, two processes have the same certificate, and so the same identity.
//! If a new link simply replaced the old one, the copy could cut off the real node unnoticed. If it were refused, a node
//! that was killed could not come back until its old link has timed out.
//!
//! So a second link from a node is first kept as a *rival*. If the first link turns out to be silent, the rival replaces it.
//! If both are alive, there are two processes, and the one that started first stays. The other one is told why, and retries
//! later in case the first one has ended. The first process is told as well, because operators look at its log.
//!
//! Two links can also belong to the same process, if both nodes dialled each other at the same time. The two ends may
//! disagree about which link came first. So both processes identify themselves on both links, and both ends keep the link
//! that the node with the smaller id dialled. A process that has not identified itself on a link is never rejected as a
//! copy, because that is permanent.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use gramme_ring::{Layout, NodeId};
use gramme_transport::{Connection, ConnectionId};
use tokio::time::Instant;

/// A rival replaces the current link if that has been silent for this long.
const SILENCE_TIMEOUT: Duration = Duration::from_millis(450);
/// A rival whose process has not identified itself after this time is closed. Normally it does so every second.
const IDENTIFY_TIMEOUT: Duration = Duration::from_secs(5);

/// How many rejected processes are remembered.
const MAX_REJECTED_PROCESSES: usize = 256;

/// The reason for closing the link of a process that is not the first with its identity. That process recognises it.
pub(crate) const DUPLICATE_IDENTITY_REASON: &str =
    "another process with this node's identity is connected, and started first";

#[derive(Debug)]
struct ActiveConnection {
    connection: Connection,
    /// The process at the other end, once it has identified itself.
    process: Option<u64>,
}

#[derive(Debug)]
struct DuplicateConnection {
    candidate: ActiveConnection,
    since: Instant,
}

impl DuplicateConnection {
    /// Whether the same process is behind both links.
    fn is_same_process(&self, active: &ActiveConnection) -> bool {
        active.process.is_some() && self.candidate.process == active.process
    }
}

#[derive(Debug)]
struct Peer {
    active: ActiveConnection,
    duplicate: Option<DuplicateConnection>,
}

/// A change of the links to a peer.
#[derive(Debug)]
pub(super) enum PeerEvent {
    /// The first link to the node is up.
    Up(NodeId),
    /// Another connection or process replaced the previous one.
    Replaced(NodeId),
    /// The last link to the node is gone.
    Down(NodeId),
    /// Two processes have this node's identity. The one that started later was rejected.
    IdentityConflict(IdentityConflict),
}

/// Two processes with the same identity.
#[derive(Debug)]
pub(super) struct IdentityConflict {
    pub(super) node: NodeId,
    /// The rejected process, if it has identified itself.
    pub(super) rejected: Option<u64>,
    /// Whether the rejected process was the connected one until now.
    pub(super) is_replaced: bool,
}

/// The links to all peers.
#[derive(Debug)]
pub(super) struct Peers {
    local_id: NodeId,
    peers: BTreeMap<NodeId, Peer>,
    /// The processes that were rejected last.
    rejected_processes: VecDeque<(NodeId, u64)>,
}

impl Peers {
    pub(super) const fn new(local_id: NodeId) -> Self {
        Self { local_id, peers: BTreeMap::new(), rejected_processes: VecDeque::new() }
    }

    /// The links, for those who only send and receive.
    pub(super) fn connections(&self) -> BTreeMap<NodeId, PeerConnections> {
        let to_connections = |Peer { active, duplicate }: &Peer| PeerConnections {
            connection: active.connection.clone(),
            duplicate: duplicate.as_ref().map(|duplicate| duplicate.candidate.connection.clone()),
            is_same_process: duplicate.as_ref().is_some_and(|duplicate| duplicate.is_same_process(active)),
        };
        self.peers.iter().map(|(node, peer)| (*node, to_connections(peer))).collect()
    }

    /// The second link to a node, while it is undecided which one to keep.
    fn duplicate(&self, node: NodeId) -> Option<&Connection> {
        self.peers.get(&node)?.duplicate.as_ref().map(|duplicate| &duplicate.candidate.connection)
    }

    /// The current link to a node.
    pub(super) fn connection(&self, node: NodeId) -> Option<&Connection> {
        self.peers.get(&node).map(|peer| &peer.active.connection)
    }

    /// Whether this is the current link to the node.
    pub(super) fn is_active(&self, node: NodeId, connection: ConnectionId) -> bool {
        self.connection(node).is_some_and(|active| active.id() == connection)
    }

    /// Whether the current link to a node is not silent.
    pub(super) fn is_responsive(&self, node: NodeId) -> bool {
        self.connection(node).is_some_and(|connection| connection.unacked_for() < SILENCE_TIMEOUT)
    }

    /// Adds a new link, or one that answers again.
    pub(super) fn up(&mut self, node: NodeId, connection: Connection) -> Option<PeerEvent> {
        let is_duplicate = self.duplicate(node).is_some_and(|duplicate| duplicate.id() == connection.id());
        let active = ActiveConnection { connection, process: None };
        match self.peers.get_mut(&node) {
            None => {
                self.peers.insert(node, Peer { active, duplicate: None });
                Some(PeerEvent::Up(node))
            }
            Some(_) if is_duplicate => None,
            Some(peer) => {
                let before =
                    peer.duplicate.replace(DuplicateConnection { candidate: active, since: Instant::now() });
                if let Some(duplicate) = before {
                    duplicate.candidate.connection.close("a newer connection has come");
                }
                None
            }
        }
    }

    /// Notes which process is behind a link. A process that was rejected before is rejected again, even if the older process
    /// is silent now: its messages would be taken for those of the real node.
    pub(super) fn record_process(
        &mut self,
        node: NodeId,
        connection: &Connection,
        process: u64,
    ) -> Option<PeerEvent> {
        if self.rejected_processes.contains(&(node, process)) {
            let is_replaced = false;
            connection.close(DUPLICATE_IDENTITY_REASON);
            return Some(PeerEvent::IdentityConflict(IdentityConflict {
                node,
                rejected: Some(process),
                is_replaced,
            }));
        }
        let peer = self.peers.get_mut(&node)?;
        let duplicate = peer.duplicate.as_mut().map(|duplicate| &mut duplicate.candidate);
        for active in std::iter::once(&mut peer.active).chain(duplicate) {
            if active.connection.id() == connection.id() {
                active.process = Some(process);
            }
        }
        None
    }

    /// Removes a link that has closed, or is lost.
    pub(super) fn down(&mut self, node: NodeId, connection: ConnectionId) -> Option<PeerEvent> {
        let peer = self.peers.get_mut(&node)?;
        if peer.duplicate.as_ref().is_some_and(|duplicate| duplicate.candidate.connection.id() == connection)
        {
            peer.duplicate = None;
            return None;
        }
        if peer.active.connection.id() != connection {
            return None;
        }
        match peer.duplicate.take() {
            Some(duplicate) => {
                peer.active = duplicate.candidate;
                Some(PeerEvent::Replaced(node))
            }
            None => {
                self.peers.remove(&node);
                Some(PeerEvent::Down(node))
            }
        }
    }

    /// Decides about rivals. Must be called several times per second.
    pub(super) fn resolve_duplicates(&mut self) -> Vec<PeerEvent> {
        let local_id = self.local_id;
        let events =
            self.peers.iter_mut().filter_map(|(node, peer)| peer.resolve_duplicate(*node, local_id < *node));
        let events: Vec<_> = events.collect();
        for event in &events {
            if let PeerEvent::IdentityConflict(IdentityConflict { node, rejected: Some(process), .. }) = event
            {
                self.rejected_processes.push_back((*node, *process));
            }
        }
        while self.rejected_processes.len() > MAX_REJECTED_PROCESSES {
            self.rejected_processes.pop_front();
        }
        events
    }
}

impl Peer {
    /// `dials` is true if this node has the smaller id, and is therefore the one that should dial.
    fn resolve_duplicate(&mut self, node: NodeId, is_initiator: bool) -> Option<PeerEvent> {
        let duplicate = self.duplicate.as_ref()?;
        let waited = duplicate.since.elapsed();
        if self.active.connection.is_closed()
            || waited >= SILENCE_TIMEOUT && self.active.connection.unacked_for() >= SILENCE_TIMEOUT
        {
            return self.replace(node, "a newer connection has come");
        }
        // The current link has answered a ping since the rival came up, so both are alive.
        let both_alive =
            self.active.connection.has_responded_since(duplicate.since) && waited >= SILENCE_TIMEOUT;
        match (self.active.process, duplicate.candidate.process) {
            // Two connections of the same process.
            (Some(active), Some(other)) if active == other => {
                let is_preferred = |connection: &Connection| connection.is_outbound() == is_initiator;
                if !is_preferred(&self.active.connection) || is_preferred(&duplicate.candidate.connection) {
                    return self.replace(node, "a newer connection has come");
                }
                if both_alive {
                    self.duplicate.take()?.candidate.connection.close("one connection is enough");
                }
                None
            }
            (Some(active), Some(other)) if both_alive && other < active => {
                self.replace(node, DUPLICATE_IDENTITY_REASON)
            }
            (Some(_), Some(_)) if both_alive => self.reject_duplicate(node),
            // The rival does not identify itself. Drop the link, but do not reject the process.
            (_, None) if both_alive && waited >= IDENTIFY_TIMEOUT => {
                self.duplicate.take()?.candidate.connection.close("it says nothing");
                None
            }
            _ => None,
        }
    }

    fn replace(&mut self, node: NodeId, reason: &str) -> Option<PeerEvent> {
        let duplicate = self.duplicate.take()?;
        let ActiveConnection { connection, process } =
            std::mem::replace(&mut self.active, duplicate.candidate);
        connection.close(reason);
        if reason == DUPLICATE_IDENTITY_REASON {
            return Some(PeerEvent::IdentityConflict(IdentityConflict {
                node,
                rejected: process,
                is_replaced: true,
            }));
        }
        Some(PeerEvent::Replaced(node))
    }

    fn reject_duplicate(&mut self, node: NodeId) -> Option<PeerEvent> {
        let ActiveConnection { connection, process } = self.duplicate.take()?.candidate;
        connection.close(DUPLICATE_IDENTITY_REASON);
        Some(PeerEvent::IdentityConflict(IdentityConflict { node, rejected: process, is_replaced: false }))
    }
}

/// The links to a node.
#[derive(Clone, Debug)]
pub(super) struct PeerConnections {
    pub(super) connection: Connection,
    /// A second link, while it is undecided which one to keep.
    pub(super) duplicate: Option<Connection>,
    /// Whether the same process is behind both.
    is_same_process: bool,
}

/// What all lanes' threads see of the links to other nodes. Lane 0 decides about them, and publishes this.
#[derive(Clone, Debug)]
pub(super) struct PeerSnapshot {
    /// The layout in force, a moment ago.
    pub(super) layout: Arc<Layout>,
    pub(super) nodes: BTreeMap<NodeId, PeerConnections>,
    /// The addresses of all nodes, for clients.
    pub(super) addresses: Vec<(NodeId, Vec<String>)>,
}

impl PeerSnapshot {
    /// The current link to a node.
    pub(super) fn connection(&self, node: NodeId) -> Option<&Connection> {
        self.nodes.get(&node).map(|connections| &connections.connection)
    }

    /// The second link to a node.
    pub(super) fn duplicate(&self, node: NodeId) -> Option<&Connection> {
        self.nodes.get(&node)?.duplicate.as_ref()
    }

    /// Whether the connected process is behind a link: the current one, or a second one of that process. The two ends may
    /// disagree for a moment about which of them is current.
    pub(super) fn is_accepted(&self, node: NodeId, connection: ConnectionId) -> bool {
        self.nodes.get(&node).is_some_and(|connections| {
            let duplicate = connections.duplicate.as_ref().filter(|_| connections.is_same_process);
            connections.connection.id() == connection
                || duplicate.is_some_and(|duplicate| duplicate.id() == connection)
        })
    }
}
