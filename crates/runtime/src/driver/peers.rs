//! Tracks the connections to other nodes, and resolves duplicate connections.
//!
//! # Problem
//!
//! If a data directory is copied and started elsewhere, two processes have the same certificate and therefore
//! the same identity. If a new connection simply replaced the old one, the copy could disconnect the real
//! node unnoticed. If the new connection were refused, a node that was killed could not reconnect until its
//! old connection timed out.
//!
//! # Design
//!
//! A second connection from a node is first kept as a *duplicate*. If the active connection turns out to be
//! silent, the duplicate replaces it. If both are alive, there are two processes, and the one that started
//! first is kept. The later process receives the reason, and retries in case the first one has exited. The
//! first process is also notified, because operators read its log.
//!
//! Two connections can also belong to the same process, if both nodes dialed each other at the same time. The
//! two ends may disagree about which connection came first. Both processes therefore identify themselves on
//! both connections, and both ends keep the connection that the node with the smaller ID dialed. A process
//! that has not identified itself on a connection is never rejected as a copy, because rejection is
//! permanent.
//!
//! A node that has renewed its certificate dials each peer again, because a connection ends with the certificates of
//! its handshake. Both ends then prefer the connection with the later certificates. In both cases, they still receive on
//! the other connection for a while, so that requests in flight complete.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use gramme_ring::{Layout, NodeId};
use gramme_transport::raw::{Connection, ConnectionId};
use tokio::time::Instant;

/// How long the active connection to a peer must be silent before a second connection from the same node
/// replaces it.
const SILENCE_TIMEOUT: Duration = Duration::from_millis(450);
/// How long a second connection from a peer may stay open without its process identifying itself, while the
/// first connection is alive.
///
/// A process normally identifies itself every second.
const IDENTIFY_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a connection stays open after another one to the same process has made it unnecessary.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum number of peer processes that are remembered as rejected for using the identity of a node that
/// is already running.
const MAX_REJECTED_PROCESSES: usize = 256;

/// The close reason sent to a process whose identity is already in use by an older process. The receiver
/// matches on this text.
pub(crate) const DUPLICATE_IDENTITY_REASON: &str =
    "another process with this node's identity is connected, and started first";

#[derive(Debug)]
struct ActiveConnection {
    connection: Connection,
    /// The ID of the peer process at the other end of the connection, once that process has identified
    /// itself.
    process: Option<u64>,
}

#[derive(Debug)]
struct DuplicateConnection {
    candidate: ActiveConnection,
    since: Instant,
}

impl DuplicateConnection {
    /// Returns `true` if this connection and `active` belong to the same peer process.
    fn is_same_process(&self, active: &ActiveConnection) -> bool {
        active.process.is_some() && self.candidate.process == active.process
    }
}

#[derive(Debug)]
struct Peer {
    active: ActiveConnection,
    duplicate: Option<DuplicateConnection>,
    /// The connections of the active process on which nothing is sent anymore, each with the time to close it.
    draining: Vec<(Connection, Instant)>,
}

/// A change in the connections to a peer.
#[derive(Debug)]
pub(super) enum PeerEvent {
    /// The node became reachable, through a new connection or one that is responding again.
    Up(NodeId),
    /// A new connection or peer process replaced the previous one for this peer node.
    Replaced(NodeId),
    /// The last usable connection to the node closed or became unresponsive.
    Down(NodeId),
    /// Two processes have the peer's identity. The process that started later was rejected.
    IdentityConflict(IdentityConflict),
}

/// A conflict between two processes that have the same node identity.
#[derive(Debug)]
pub(super) struct IdentityConflict {
    pub(super) node: NodeId,
    /// The ID of the process that was rejected for duplicating a node's identity, if it has identified
    /// itself.
    pub(super) rejected: Option<u64>,
    /// Whether the process rejected for duplicating a peer's identity held the active connection to that peer
    /// until now.
    pub(super) is_replaced: bool,
}

/// The active and duplicate connections to all peers.
#[derive(Debug)]
pub(super) struct Peers {
    local_id: NodeId,
    peers: BTreeMap<NodeId, Peer>,
    /// The peer processes most recently rejected for using the identity of a node that is already running.
    rejected_processes: VecDeque<(NodeId, u64)>,
}

impl Peers {
    pub(super) const fn new(local_id: NodeId) -> Self {
        Self { local_id, peers: BTreeMap::new(), rejected_processes: VecDeque::new() }
    }

    /// Returns a copy of each peer's connections, for the workers that send and receive on them.
    pub(super) fn connections(&self) -> BTreeMap<NodeId, PeerConnections> {
        let to_connections = |Peer { active, duplicate, draining }: &Peer| PeerConnections {
            connection: active.connection.clone(),
            duplicate: duplicate.as_ref().map(|duplicate| duplicate.candidate.connection.clone()),
            is_same_process: duplicate.as_ref().is_some_and(|duplicate| duplicate.is_same_process(active)),
            draining: draining.iter().map(|(connection, _)| connection.id()).collect(),
        };
        self.peers.iter().map(|(node, peer)| (*node, to_connections(peer))).collect()
    }

    /// Returns the second connection to `node`, if there is one and this node has not yet decided which of
    /// the two to keep.
    fn duplicate(&self, node: NodeId) -> Option<&Connection> {
        self.peers.get(&node)?.duplicate.as_ref().map(|duplicate| &duplicate.candidate.connection)
    }

    /// Returns the active connection to `node`, if any.
    pub(super) fn connection(&self, node: NodeId) -> Option<&Connection> {
        self.peers.get(&node).map(|peer| &peer.active.connection)
    }

    /// Returns `true` if `connection` is the active connection to `node`.
    pub(super) fn is_active(&self, node: NodeId, connection: ConnectionId) -> bool {
        self.connection(node).is_some_and(|active| active.id() == connection)
    }

    /// Returns `true` if there is an active connection to `node` and it has been silent for less than 450
    /// milliseconds.
    pub(super) fn is_responsive(&self, node: NodeId) -> bool {
        self.connection(node).is_some_and(|connection| connection.unacked_for() < SILENCE_TIMEOUT)
    }

    /// Registers a peer connection that is new or has become responsive again.
    pub(super) fn up(&mut self, node: NodeId, connection: Connection) -> Option<PeerEvent> {
        let is_duplicate = self.duplicate(node).is_some_and(|duplicate| duplicate.id() == connection.id());
        let active = ActiveConnection { connection, process: None };
        match self.peers.get_mut(&node) {
            None => {
                self.peers.insert(node, Peer { active, duplicate: None, draining: Vec::new() });
                Some(PeerEvent::Up(node))
            }
            Some(_) if is_duplicate => None,
            Some(peer) => {
                // The peer may be sending on the earlier duplicate, so that one must not be closed at once.
                if peer.duplicate.as_ref().is_some_and(|duplicate| duplicate.is_same_process(&peer.active)) {
                    peer.keep_preferred(self.local_id < node);
                }
                let before =
                    peer.duplicate.replace(DuplicateConnection { candidate: active, since: Instant::now() });
                if let Some(duplicate) = before {
                    duplicate.candidate.connection.close("replaced by a newer connection");
                }
                None
            }
        }
    }

    /// Records which peer process is at the other end of a connection, or closes the connection if that
    /// process was previously rejected as a duplicate.
    ///
    /// A previously rejected process is rejected again, even if the older process is now silent. Otherwise,
    /// its messages would be mistaken for those of the real node.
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
        peer.complete_renewal(self.local_id < node);
        None
    }

    /// Removes a peer connection that has closed or become unresponsive.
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
        peer.close_draining();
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

    /// Decides which connection to keep for each peer with a duplicate. Must be called several times per
    /// second.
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

/// Returns a number that grows when either end of a connection has a renewed certificate.
fn expiries(connection: &Connection) -> u64 {
    connection.local_not_after() + connection.peer_not_after()
}

impl Peer {
    /// Decides between two connections of one process, if a certificate was renewed, and drains the other one.
    fn complete_renewal(&mut self, is_initiator: bool) {
        let is_renewal = self.duplicate.as_ref().is_some_and(|duplicate| {
            // Both nodes may have renewed their certificates at once, and both have then dialed.
            duplicate.is_same_process(&self.active)
                && (expiries(&duplicate.candidate.connection) > expiries(&self.active.connection)
                    || !self.draining.is_empty())
        });
        if is_renewal {
            self.keep_preferred(is_initiator);
        }
    }

    /// Makes the preferred of two connections to one process the active one, and drains the other.
    fn keep_preferred(&mut self, is_initiator: bool) {
        let Some(DuplicateConnection { candidate: mut other, .. }) = self.duplicate.take() else { return };
        // An older connection that has resumed after an outage may still be backing off in one direction.
        let rank = |connection: &Connection| {
            (expiries(connection), connection.is_outbound() == is_initiator, connection.id())
        };
        if rank(&other.connection) > rank(&self.active.connection) {
            std::mem::swap(&mut self.active, &mut other);
        }
        self.draining.push((other.connection, Instant::now() + DRAIN_TIMEOUT));
    }

    fn close_draining(&mut self) {
        for (connection, _) in self.draining.drain(..) {
            connection.close("redundant connection");
        }
    }

    /// Decides whether to keep the active or the duplicate connection to `node`.
    ///
    /// `is_initiator` is `true` if the local node has the smaller ID and is therefore responsible for
    /// dialing.
    fn resolve_duplicate(&mut self, node: NodeId, is_initiator: bool) -> Option<PeerEvent> {
        if self.draining.last().is_some_and(|(_, close_at)| *close_at <= Instant::now()) {
            self.close_draining();
        }
        let duplicate = self.duplicate.as_ref()?;
        let waited = duplicate.since.elapsed();
        if self.active.connection.is_closed()
            || waited >= SILENCE_TIMEOUT && self.active.connection.unacked_for() >= SILENCE_TIMEOUT
        {
            return self.replace(node, "replaced by a newer connection");
        }
        // The active connection has responded to a ping since the duplicate was established, so both are
        // alive.
        let both_alive =
            self.active.connection.has_responded_since(duplicate.since) && waited >= SILENCE_TIMEOUT;
        match (self.active.process, duplicate.candidate.process) {
            // Two connections of the same process.
            (Some(active), Some(other)) if active == other => {
                if both_alive {
                    self.keep_preferred(is_initiator);
                }
                None
            }
            (Some(active), Some(other)) if both_alive && other < active => {
                self.replace(node, DUPLICATE_IDENTITY_REASON)
            }
            (Some(_), Some(_)) if both_alive => self.reject_duplicate(node),
            // The duplicate has not identified itself. Close the connection, but do not reject the process.
            (_, None) if both_alive && waited >= IDENTIFY_TIMEOUT => {
                self.duplicate.take()?.candidate.connection.close("the peer did not identify itself");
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
        self.close_draining();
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

/// The active and duplicate connections to one peer.
#[derive(Clone, Debug)]
pub(super) struct PeerConnections {
    pub(super) connection: Connection,
    /// A second connection to the same peer, kept until this node decides which of the two to keep.
    pub(super) duplicate: Option<Connection>,
    /// Whether both connections belong to the same peer process.
    is_same_process: bool,
    draining: Vec<ConnectionId>,
}

/// An immutable snapshot of the peer connections, which the main worker publishes to all workers.
#[derive(Clone, Debug)]
pub(super) struct PeerSnapshot {
    /// The cluster layout at the time of the snapshot.
    pub(super) layout: Arc<Layout>,
    pub(super) nodes: BTreeMap<NodeId, PeerConnections>,
    /// The number of connected nodes, including this one, that are not members.
    pub(super) unassigned_nodes: usize,
    /// The addresses of all nodes, for clients.
    pub(super) addresses: Vec<(NodeId, Vec<String>)>,
}

impl PeerSnapshot {
    /// Returns the active connection to `node`, if any.
    pub(super) fn connection(&self, node: NodeId) -> Option<&Connection> {
        self.nodes.get(&node).map(|connections| &connections.connection)
    }

    /// Returns the second connection to `node`, if any, which is kept until this node decides which of the
    /// two to use.
    pub(super) fn duplicate(&self, node: NodeId) -> Option<&Connection> {
        self.nodes.get(&node)?.duplicate.as_ref()
    }

    /// Returns `true` if `connection` is the active connection to `node`, or another one from the same
    /// process.
    ///
    /// The two ends may briefly disagree about which connection is active.
    pub(super) fn is_accepted(&self, node: NodeId, connection: ConnectionId) -> bool {
        self.nodes.get(&node).is_some_and(|connections| {
            let duplicate = connections.duplicate.as_ref().filter(|_| connections.is_same_process);
            connections.connection.id() == connection
                || duplicate.is_some_and(|duplicate| duplicate.id() == connection)
                || connections.draining.contains(&connection)
        })
    }
}
