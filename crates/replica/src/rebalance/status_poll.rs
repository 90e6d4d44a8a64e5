//! Asks all members for their progress when a client asks for the status, or for what moves.
//!
//! A report counts only if it was asked for after the client's question, since it says nothing of later writes. So a client that
//! comes during a round waits for the next one.

use std::collections::{BTreeMap, BTreeSet};

use gramme_gossip::MemberState;
use gramme_ring::NodeId;
use gramme_shard::ShardContext;
use gramme_step::{ClientRequestId, Instant, RequestId, Timer};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{GetProgress, Health, Progress};

/// Time to live of a request, in microseconds.
const MESSAGE_TTL_US: u64 = 5_000_000;
/// How long a round waits for a member, in microseconds.
const POLL_TIMEOUT_US: u64 = 500_000;
/// How long after its beginning a round can show that a node may be taken away, in microseconds.
const REPORT_TTL_US: u64 = 1_000_000;

/// Whether a node keeps others' data, and its health.
type MemberReport = (bool, Health);

#[derive(Debug, Default)]
pub(crate) struct StatusPoll {
    /// Clients that wait for this round, and for the next one.
    clients: Vec<ClientRequestId>,
    next_clients: Vec<ClientRequestId>,
    started_at: Instant,
    /// The open requests of this round.
    pending: BTreeSet<RequestId>,
    reports: BTreeMap<NodeId, MemberReport>,
    /// When the last complete round began, and what it found.
    last: (Instant, BTreeMap<NodeId, MemberReport>),
}

impl StatusPoll {
    pub(super) fn on_client_request(&mut self, local: &mut ShardContext<'_>, request_id: ClientRequestId) {
        self.next_clients.push(request_id);
        self.start(local);
    }

    /// Begins a round, unless one is under way or nobody waits.
    fn start(&mut self, local: &mut ShardContext<'_>) {
        if !self.clients.is_empty() || self.next_clients.is_empty() {
            return;
        }
        self.clients = std::mem::take(&mut self.next_clients);
        self.started_at = local.cx.now.monotonic;
        let (local_id, peers) = (local.cx.local_id(), &local.cluster.peers);
        let alive =
            local.cluster.map.others(local_id).filter(|node| peers.state(*node) == MemberState::Alive);
        self.pending = request_progress(local, alive.chain([local_id]).collect(), true);
        local.cx.timers.set(self.started_at + POLL_TIMEOUT_US, Timer::ProgressTimeout);
    }

    /// Returns the clients to answer, if this was the last report.
    pub(super) fn on_progress(
        &mut self,
        local: &mut ShardContext<'_>,
        from: NodeId,
        id: RequestId,
        progress: &Progress,
    ) -> Vec<ClientRequestId> {
        if !self.pending.remove(&id) {
            return Vec::new();
        }
        self.reports.insert(from, (progress.has_pending_handoff, progress.health.clone()));
        if self.pending.is_empty() { self.finish(local) } else { Vec::new() }
    }

    /// Ends the round without the members that have not reported. Returns the clients to answer.
    pub(super) fn finish(&mut self, local: &mut ShardContext<'_>) -> Vec<ClientRequestId> {
        let clients = std::mem::take(&mut self.clients);
        if !clients.is_empty() {
            local.cx.timers.cancel(self.started_at + POLL_TIMEOUT_US, Timer::ProgressTimeout);
            self.pending.clear();
            self.last = (self.started_at, std::mem::take(&mut self.reports));
            self.start(local);
        }
        clients
    }

    /// Whether a member keeps others' data, and its health, if it has just reported them. It has been in its present state `since`
    /// then.
    pub(crate) fn health(&self, node: NodeId, since: Instant, now: Instant) -> Option<&MemberReport> {
        let (started_at, reports) = &self.last;
        reports.get(&node).filter(|_| *started_at >= since && now.since(*started_at) < REPORT_TTL_US)
    }
}

/// Asks nodes for their progress.
pub(super) fn request_progress(
    local: &mut ShardContext<'_>,
    nodes: Vec<NodeId>,
    awaits_puts: bool,
) -> BTreeSet<RequestId> {
    let layout = local.cluster.map.layout().id();
    let send = |node| {
        let id = local.cx.next_request_id();
        local.cx.send(
            node,
            id,
            MESSAGE_TTL_US,
            PeerMessage::GetProgress(GetProgress { layout, awaits_puts }),
        );
        id
    };
    nodes.into_iter().map(send).collect()
}
