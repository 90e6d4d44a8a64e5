//! Polls all members for their progress when a client requests the cluster or transfer status.
//!
//! A report is used only if it was requested after the client's request, because it does not cover later
//! writes. A client that arrives during a poll therefore waits for the next one.

use std::collections::{BTreeMap, BTreeSet};

use gramme_ring::NodeId;
use gramme_shard::ShardContext;
use gramme_step::{ClientRequestId, Instant, RequestId, Timer};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{GetProgress, Health, Progress};

/// The time to live of a request for a member's partition transfer progress and health, in microseconds.
const MESSAGE_TTL_US: u64 = 5_000_000;
/// The time that a poll for cluster or transfer status waits for a member's report, in microseconds.
const POLL_TIMEOUT_US: u64 = 500_000;
/// The time for which a member delays its report until its puts have reached all replicas, in microseconds.
pub(super) const MAX_REPORT_DELAY_US: u64 = POLL_TIMEOUT_US / 2;
/// The time after a poll starts during which its reports can show that a node is safe to stop, in
/// microseconds.
const REPORT_TTL_US: u64 = 1_000_000;

/// A member's polled status: whether it holds data for other nodes, and its health.
type MemberReport = (bool, Health);

#[derive(Debug, Default)]
pub(crate) struct StatusPoll {
    /// The clients waiting for the current poll of all members for cluster or transfer status.
    clients: Vec<ClientRequestId>,
    next_clients: Vec<ClientRequestId>,
    started_at: Instant,
    /// The time that the distance of the members adds to the timeouts of the current or last poll, in microseconds.
    allowance_us: u64,
    /// The in-flight requests of the current poll of all members for their status.
    pending: BTreeSet<RequestId>,
    reports: BTreeMap<NodeId, MemberReport>,
    /// The start time and reports of the last completed poll of all members for their status.
    last: (Instant, BTreeMap<NodeId, MemberReport>),
}

impl StatusPoll {
    pub(super) fn on_client_request(&mut self, local: &mut ShardContext<'_>, request_id: ClientRequestId) {
        self.next_clients.push(request_id);
        self.start(local);
    }

    /// Starts polling all members for their status if clients are waiting and no poll is in progress.
    fn start(&mut self, local: &mut ShardContext<'_>) {
        if !self.clients.is_empty() || self.next_clients.is_empty() {
            return;
        }
        self.clients = std::mem::take(&mut self.next_clients);
        self.started_at = local.cx.now.monotonic;
        // One round trip is for the poll, and one for the puts that a member awaits.
        self.allowance_us = 2 * local.cluster.max_round_trip_us();
        let local_id = local.cx.local_id();
        let cluster = local.cluster;
        let alive = cluster.map.others(local_id).filter(|node| cluster.link(*node).is_alive());
        self.pending = request_progress(local, alive.chain([local_id]).collect(), true);
        local.cx.timers.set(self.started_at + POLL_TIMEOUT_US + self.allowance_us, Timer::ProgressTimeout);
    }

    /// Records a member's progress and health report for the current status poll. Returns the clients to
    /// respond to if it was the last one.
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

    /// Ends the poll of all members for their status without waiting for the remaining reports. Returns the
    /// clients to respond to.
    pub(super) fn finish(&mut self, local: &mut ShardContext<'_>) -> Vec<ClientRequestId> {
        let clients = std::mem::take(&mut self.clients);
        if !clients.is_empty() {
            local
                .cx
                .timers
                .cancel(self.started_at + POLL_TIMEOUT_US + self.allowance_us, Timer::ProgressTimeout);
            self.pending.clear();
            self.last = (self.started_at, std::mem::take(&mut self.reports));
            self.start(local);
        }
        clients
    }

    /// Returns `true` if any report of the last poll was still waiting for `node` to acknowledge a write.
    pub(crate) fn is_awaited(&self, node: NodeId) -> bool {
        self.last.1.values().any(|(_, health)| health.awaited_replicas.contains(&node))
    }

    /// Returns a member's health and pending handoff status from the last poll of all members, if that poll
    /// is recent enough.
    ///
    /// The poll must not have started before `since`, the time at which the member entered its current state.
    pub(crate) fn health(&self, node: NodeId, since: Instant, now: Instant) -> Option<&MemberReport> {
        let (started_at, reports) = &self.last;
        reports
            .get(&node)
            .filter(|_| *started_at >= since && now.since(*started_at) < REPORT_TTL_US + self.allowance_us)
    }
}

/// Asks each of `nodes` for its partition transfer progress and health, and returns the request IDs.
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
