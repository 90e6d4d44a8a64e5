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
use std::time::Duration;

use gramme_ring::NodeId;
use gramme_transport::{Link, LinkId};
use tokio::time::Instant;

use super::peer_snapshot::Linked;

/// A rival replaces the current link if that has been silent for this long.
const SILENT: Duration = Duration::from_millis(450);
/// A rival whose process has not identified itself after this time is closed. Normally it does so every second.
const SPEECHLESS: Duration = Duration::from_secs(5);

/// How many rejected processes are remembered.
const DENIED: usize = 256;

/// The reason for closing the link of a process that is not the first with its identity. That process recognises it.
pub const SECOND: &str = "another process with this node's identity is connected, and started first";

#[derive(Debug)]
struct Present {
    link: Link,
    /// The process at the other end, once it has identified itself.
    process: Option<u64>,
}

#[derive(Debug)]
struct Rival {
    present: Present,
    since: Instant,
}

impl Rival {
    /// Whether the same process is behind both links.
    fn is_of(&self, present: &Present) -> bool {
        present.process.is_some() && self.present.process == present.process
    }
}

#[derive(Debug)]
struct Peer {
    present: Present,
    rival: Option<Rival>,
}

/// A change of the links to a peer.
#[derive(Debug)]
pub(super) enum Change {
    /// The first link to the node is up.
    Up(NodeId),
    /// Another connection or process replaced the previous one.
    Replaced(NodeId),
    /// The last link to the node is gone.
    Down(NodeId),
    /// Two processes have this node's identity. The one that started later was rejected.
    Conflict(Conflict),
}

/// Two processes with the same identity.
#[derive(Debug)]
pub(super) struct Conflict {
    pub(super) node: NodeId,
    /// The rejected process, if it has identified itself.
    pub(super) turned_away: Option<u64>,
    /// Whether the rejected process was the connected one until now.
    pub(super) is_replaced: bool,
}

/// The links to all peers.
#[derive(Debug)]
pub(super) struct Peers {
    me: NodeId,
    peers: BTreeMap<NodeId, Peer>,
    /// The processes that were rejected last.
    denied: VecDeque<(NodeId, u64)>,
}

impl Peers {
    pub(super) const fn new(me: NodeId) -> Self {
        Self { me, peers: BTreeMap::new(), denied: VecDeque::new() }
    }

    /// The links, for those who only send and receive.
    pub(super) fn linked(&self) -> BTreeMap<NodeId, Linked> {
        let linked = |Peer { present, rival }: &Peer| Linked {
            link: present.link.clone(),
            rival: rival.as_ref().map(|rival| rival.present.link.clone()),
            is_same: rival.as_ref().is_some_and(|rival| rival.is_of(present)),
        };
        self.peers.iter().map(|(node, peer)| (*node, linked(peer))).collect()
    }

    /// The second link to a node, while it is undecided which one to keep.
    fn rival(&self, node: NodeId) -> Option<&Link> {
        self.peers.get(&node)?.rival.as_ref().map(|rival| &rival.present.link)
    }

    /// The current link to a node.
    pub(super) fn link(&self, node: NodeId) -> Option<&Link> {
        self.peers.get(&node).map(|peer| &peer.present.link)
    }

    /// Whether this is the current link to the node.
    pub(super) fn is_present(&self, node: NodeId, link: LinkId) -> bool {
        self.link(node).is_some_and(|present| present.id() == link)
    }

    /// Whether the current link to a node is not silent.
    pub(super) fn is_answering(&self, node: NodeId) -> bool {
        self.link(node).is_some_and(|link| link.silent_for() < SILENT)
    }

    /// Adds a new link, or one that answers again.
    pub(super) fn up(&mut self, node: NodeId, link: Link) -> Option<Change> {
        let is_rival = self.rival(node).is_some_and(|rival| rival.id() == link.id());
        let present = Present { link, process: None };
        match self.peers.get_mut(&node) {
            None => {
                self.peers.insert(node, Peer { present, rival: None });
                Some(Change::Up(node))
            }
            Some(_) if is_rival => None,
            Some(peer) => {
                let before = peer.rival.replace(Rival { present, since: Instant::now() });
                if let Some(rival) = before {
                    rival.present.link.close("a newer connection has come");
                }
                None
            }
        }
    }

    /// Notes which process is behind a link. A process that was rejected before is rejected again, even if the older process
    /// is silent now: its messages would be taken for those of the real node.
    pub(super) fn note_process(&mut self, node: NodeId, link: &Link, process: u64) -> Option<Change> {
        if self.denied.contains(&(node, process)) {
            let is_replaced = false;
            link.close(SECOND);
            return Some(Change::Conflict(Conflict { node, turned_away: Some(process), is_replaced }));
        }
        let peer = self.peers.get_mut(&node)?;
        let rival = peer.rival.as_mut().map(|rival| &mut rival.present);
        for present in std::iter::once(&mut peer.present).chain(rival) {
            if present.link.id() == link.id() {
                present.process = Some(process);
            }
        }
        None
    }

    /// Removes a link that has closed, or is lost.
    pub(super) fn down(&mut self, node: NodeId, link: LinkId) -> Option<Change> {
        let peer = self.peers.get_mut(&node)?;
        if peer.rival.as_ref().is_some_and(|rival| rival.present.link.id() == link) {
            peer.rival = None;
            return None;
        }
        if peer.present.link.id() != link {
            return None;
        }
        match peer.rival.take() {
            Some(rival) => {
                peer.present = rival.present;
                Some(Change::Replaced(node))
            }
            None => {
                self.peers.remove(&node);
                Some(Change::Down(node))
            }
        }
    }

    /// Decides about rivals. Must be called several times per second.
    pub(super) fn decide(&mut self) -> Vec<Change> {
        let me = self.me;
        let decided = self.peers.iter_mut().filter_map(|(node, peer)| peer.decide(*node, me < *node));
        let decided: Vec<_> = decided.collect();
        for change in &decided {
            if let Change::Conflict(Conflict { node, turned_away: Some(process), .. }) = change {
                self.denied.push_back((*node, *process));
            }
        }
        while self.denied.len() > DENIED {
            self.denied.pop_front();
        }
        decided
    }
}

impl Peer {
    /// `dials` is true if this node has the smaller id, and is therefore the one that should dial.
    fn decide(&mut self, node: NodeId, dials: bool) -> Option<Change> {
        let rival = self.rival.as_ref()?;
        let waited = rival.since.elapsed();
        if self.present.link.is_closed() || waited >= SILENT && self.present.link.silent_for() >= SILENT {
            return self.replace(node, "a newer connection has come");
        }
        // The current link has answered a ping since the rival came up, so both are alive.
        let both = self.present.link.has_answered_since(rival.since) && waited >= SILENT;
        match (self.present.process, rival.present.process) {
            // Two connections of the same process.
            (Some(present), Some(other)) if present == other => {
                let is_wanted = |link: &Link| link.is_dialled() == dials;
                if !is_wanted(&self.present.link) || is_wanted(&rival.present.link) {
                    return self.replace(node, "a newer connection has come");
                }
                if both {
                    self.rival.take()?.present.link.close("one connection is enough");
                }
                None
            }
            (Some(present), Some(other)) if both && other < present => self.replace(node, SECOND),
            (Some(_), Some(_)) if both => self.refuse(node),
            // The rival does not identify itself. Drop the link, but do not reject the process.
            (_, None) if both && waited >= SPEECHLESS => {
                self.rival.take()?.present.link.close("it says nothing");
                None
            }
            _ => None,
        }
    }

    fn replace(&mut self, node: NodeId, reason: &str) -> Option<Change> {
        let rival = self.rival.take()?;
        let Present { link, process } = std::mem::replace(&mut self.present, rival.present);
        link.close(reason);
        if reason == SECOND {
            return Some(Change::Conflict(Conflict { node, turned_away: process, is_replaced: true }));
        }
        Some(Change::Replaced(node))
    }

    fn refuse(&mut self, node: NodeId) -> Option<Change> {
        let Present { link, process } = self.rival.take()?.present;
        link.close(SECOND);
        Some(Change::Conflict(Conflict { node, turned_away: process, is_replaced: false }))
    }
}
