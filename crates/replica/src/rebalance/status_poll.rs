//! Asks all members for their progress when a client asks for the status, or for what moves.
//!
//! A report counts only if it was asked for after the client's question, since it says nothing of later writes. So a client that
//! comes during a round waits for the next one.

use std::collections::{BTreeMap, BTreeSet};

use gramme_gossip::Opinion;
use gramme_ring::NodeId;
use gramme_shard::Local;
use gramme_step::{Instant, RequestId, Ticket, Timer};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{AskProgress, Health, Progress};

/// Time to live of a request, in microseconds.
const TTL: u64 = 5_000_000;
/// How long a round waits for a member, in microseconds.
const WAIT: u64 = 500_000;
/// How long after its beginning a round can show that a node may be taken away, in microseconds.
const FRESH: u64 = 1_000_000;

/// Whether a node keeps others' data, and its health.
type Said = (bool, Health);

#[derive(Debug, Default)]
pub(crate) struct Survey {
    /// Clients that wait for this round, and for the next one.
    clients: Vec<Ticket>,
    later: Vec<Ticket>,
    began: Instant,
    /// The open requests of this round.
    asked: BTreeSet<RequestId>,
    said: BTreeMap<NodeId, Said>,
    /// When the last complete round began, and what it found.
    last: (Instant, BTreeMap<NodeId, Said>),
}

impl Survey {
    pub(super) fn on_question(&mut self, local: &mut Local<'_>, ticket: Ticket) {
        self.later.push(ticket);
        self.begin(local);
    }

    /// Begins a round, unless one is under way or nobody waits.
    fn begin(&mut self, local: &mut Local<'_>) {
        if !self.clients.is_empty() || self.later.is_empty() {
            return;
        }
        self.clients = std::mem::take(&mut self.later);
        self.began = local.cx.now.monotonic;
        let (me, peers) = (local.cx.me(), &local.node.peers);
        let there = local.node.map.others(me).filter(|node| peers.state(*node) == Opinion::Alive);
        self.asked = ask(local, there.chain([me]).collect(), true);
        local.cx.timers.set(self.began + WAIT, Timer::Asked);
    }

    /// Returns the clients to answer, if this was the last report.
    pub(super) fn on_progress(
        &mut self,
        local: &mut Local<'_>,
        from: NodeId,
        id: RequestId,
        progress: &Progress,
    ) -> Vec<Ticket> {
        if !self.asked.remove(&id) {
            return Vec::new();
        }
        self.said.insert(from, (progress.keeps, progress.health.clone()));
        if self.asked.is_empty() { self.end(local) } else { Vec::new() }
    }

    /// Ends the round without the members that have not reported. Returns the clients to answer.
    pub(super) fn end(&mut self, local: &mut Local<'_>) -> Vec<Ticket> {
        let clients = std::mem::take(&mut self.clients);
        if !clients.is_empty() {
            local.cx.timers.cancel(self.began + WAIT, Timer::Asked);
            self.asked.clear();
            self.last = (self.began, std::mem::take(&mut self.said));
            self.begin(local);
        }
        clients
    }

    /// Whether a member keeps others' data, and its health, if it has just reported them. It has been in its present state `since`
    /// then.
    pub(crate) fn health(&self, node: NodeId, since: Instant, now: Instant) -> Option<&Said> {
        let (began, said) = &self.last;
        said.get(&node).filter(|_| *began >= since && now.since(*began) < FRESH)
    }
}

/// Asks nodes for their progress.
pub(super) fn ask(local: &mut Local<'_>, nodes: Vec<NodeId>, awaits_puts: bool) -> BTreeSet<RequestId> {
    let layout = local.node.map.layout().rank();
    let ask = |node| {
        let id = local.cx.next_request();
        local.cx.send(node, id, TTL, PeerMessage::AskProgress(AskProgress { layout, awaits_puts }));
        id
    };
    nodes.into_iter().map(ask).collect()
}
