//! Advances partitions through the stages of a transfer from old to new owners (`docs/rebalancing.md`).
//!
//! Anti-entropy exchanges copy the data, and `cleanup.rs` drains and deletes the old owners' replicas.
//!
//! While partitions move, the members take turns as proposer. The proposer polls all other members for their
//! progress a few times per second and proposes the next layout delta. After each decision, the turn starts
//! at the lowest ID that is not degraded. After [`TURN_DURATION_US`] it passes to the next member, because an isolated member
//! cannot propose anything. If two members both act as proposer, Paxos decides between them.

use std::collections::{BTreeMap, BTreeSet};

use gramme_api::{Response, TransferNode, TransfersView};
use gramme_base::ClusterVersion;
use gramme_gossip::MemberState;
use gramme_ring::change::{Assignment, LayoutDelta};
use gramme_ring::transfer::{ProgressReport, TransferTracker};
use gramme_ring::{NodeId, PartitionId};
use gramme_shard::ShardContext;
use gramme_step::{ClientRequestId, Instant, ReplyTo, RequestId, StepContext, Timer, WriteWaiter};
use gramme_wire::peer::{GetProgress, Progress};

use crate::global::GlobalStep;
use crate::rebalance::plan;
use crate::rebalance::receiving::GrowthMeter;
use crate::rebalance::status_poll::{MAX_REPORT_DELAY_US, StatusPoll, request_progress};
use crate::replica::HANDOVER_TIMEOUT_US;

/// The interval between polls of transfer progress, in microseconds.
const POLL_INTERVAL_US: u64 = 250_000;
/// How long one member is responsible for proposing the layout changes that advance partition transfers
/// before the next takes over, in microseconds.
const TURN_DURATION_US: u64 = 2_000_000;
/// The minimum time for which a leaving member that owns no partitions delays its removal, in microseconds. It sends its
/// clients away meanwhile, because the other members serve none of its requests once it is removed.
const DEPARTURE_DELAY_US: u64 = 2_000_000;

/// A status report that waits for the puts that were in flight when it was requested.
#[derive(Debug)]
struct DelayedReport {
    id: RequestId,
    /// The number of shards whose puts have not finished.
    shard_count: usize,
    deadline: Instant,
}

#[derive(Debug, Default)]
pub(crate) struct Transfers {
    tracker: TransferTracker,
    pub(crate) status_poll: StatusPoll,
    pub(crate) growth: GrowthMeter,
    /// The delayed reports, by the peer that has requested them.
    progress_waiters: BTreeMap<NodeId, DelayedReport>,
    is_timer_set: bool,
    /// The time at which the current layout was adopted.
    since: Instant,
}

impl Transfers {
    /// Schedules the next poll of partition transfer progress after a cluster layout change or at startup.
    pub(crate) fn on_layout(&mut self, cx: &mut StepContext) {
        self.since = cx.now.monotonic;
        self.schedule_poll(cx);
    }

    fn schedule_poll(&mut self, cx: &mut StepContext) {
        if !self.is_timer_set {
            self.is_timer_set = true;
            cx.timers.set(cx.now.monotonic + POLL_INTERVAL_US, Timer::Transfer);
        }
    }

    /// Discards all reports of transfer progress after the partition count doubles, because they name
    /// partitions that no longer exist.
    pub(crate) fn reset_after_split(&mut self) {
        self.tracker = TransferTracker::default();
    }

    /// Handles the periodic timer that drives partition transfers, and schedules it again while rebalancing
    /// work remains. Returns `true` if it is this node's turn to propose a layout delta.
    ///
    /// The timer is set again if the layout is still changing or `has_former_partitions` is set.
    pub(crate) fn on_timer(&mut self, local: &mut ShardContext<'_>, has_former_partitions: bool) -> bool {
        self.is_timer_set = false;
        let layout = local.cluster.map.layout();
        let is_changing = layout.transferring().next().is_some()
            || !layout.roster().leaving.is_empty()
            || layout.is_under_replicated();
        if is_changing || has_former_partitions {
            self.schedule_poll(local.cx);
        }
        is_changing && self.has_turn(local)
    }

    /// Polls the other members for their partition transfer progress, and returns the next layout change that
    /// advances rebalancing, if any.
    ///
    /// `own` is this node's progress.
    fn next_delta(&mut self, local: &mut ShardContext<'_>, own: &Progress) -> Option<LayoutDelta> {
        let local_id = local.cx.local_id();
        let now = local.cx.now.monotonic;
        self.tracker.on_report(now.0, local_id, to_report(own));
        request_progress(local, local.cluster.map.others(local_id).collect(), false);
        let cluster = local.cluster;
        let is_available = |node| cluster.link(node).is_alive() && !cluster.peers.is_degraded(node);
        self.tracker
            .next_delta(now.0, local.cluster.map.layout(), is_available)
            .or_else(|| plan::replace_lost_owners(local))
    }

    /// Delays a report of partition transfer progress until the in-flight puts of all shards have finished.
    fn await_puts(
        &mut self,
        cx: &mut StepContext,
        reply_to: ReplyTo,
        shard_count: usize,
        round_trip_us: u64,
    ) {
        let deadline = cx.now.monotonic + MAX_REPORT_DELAY_US + round_trip_us;
        self.progress_waiters.insert(reply_to.node, DelayedReport { id: reply_to.id, shard_count, deadline });
        cx.timers.set(deadline, Timer::ReportDeadline);
    }

    /// Records that one shard's in-flight puts, which delay a report of partition transfer progress, have
    /// finished. Returns the reply address if it was the last shard.
    pub(crate) fn on_puts_ended(&mut self, node: NodeId, id: RequestId) -> Option<ReplyTo> {
        let report = self.progress_waiters.get_mut(&node).filter(|report| report.id == id)?;
        report.shard_count -= 1;
        (report.shard_count == 0).then(|| self.progress_waiters.remove(&node)).map(|_| ReplyTo { node, id })
    }

    /// Returns `true` if it is this node's turn, in a rotation among the members, to propose the layout
    /// changes that advance partition transfers.
    fn has_turn(&self, local: &ShardContext<'_>) -> bool {
        let ShardContext { cx, cluster, .. } = local;
        let has_vote = |id: &NodeId| {
            let heartbeat = cluster.peers.recent_heartbeat(*id, cx.now.monotonic);
            heartbeat.is_some_and(|heartbeat| !heartbeat.lost_acceptor_state)
        };
        let others: Vec<NodeId> = cluster.map.others(cx.local_id()).filter(has_vote).collect();
        let turn = cx.now.monotonic.since(self.since) / TURN_DURATION_US % (others.len() as u64 + 1);
        let rank = |id: NodeId| (cluster.peers.is_degraded(id), id);
        local.can_vote() && turn == others.iter().filter(|id| rank(**id) < rank(cx.local_id())).count() as u64
    }

    pub(crate) fn on_progress(
        &mut self,
        local: &mut ShardContext<'_>,
        from: NodeId,
        id: RequestId,
        progress: &Progress,
    ) {
        self.tracker.on_report(local.cx.now.monotonic.0, from, to_report(progress));
        let clients = self.status_poll.on_progress(local, from, id, progress);
        self.respond(local, clients);
    }

    /// Handles a client's request for the transfer progress of all members, including this node.
    pub(crate) fn on_client_request(&mut self, local: &mut ShardContext<'_>, request_id: ClientRequestId) {
        self.status_poll.on_client_request(local, request_id);
    }

    pub(crate) fn on_progress_timeout(&mut self, local: &mut ShardContext<'_>) {
        let clients = self.status_poll.finish(local);
        self.respond(local, clients);
    }

    fn respond(&self, local: &mut ShardContext<'_>, clients: Vec<ClientRequestId>) {
        for request_id in clients {
            let view = self.view(local);
            local.cx.reply(request_id, Response::Transfers(view));
        }
    }

    fn view(&self, local: &ShardContext<'_>) -> TransfersView {
        let ShardContext { cx, cluster, .. } = local;
        let layout = cluster.map.layout();
        let count = |predicate: fn(&Assignment) -> bool| {
            layout.transferring().filter(|(_, entry)| predicate(entry)).count()
        };
        let view_of = |id: NodeId| {
            let report = self.tracker.report(cx.now.monotonic.0, id);
            let is_inbound = |entry: &Assignment| match entry {
                Assignment::WriteBothReadOld { from, to } | Assignment::WriteBothReadNew { from, to } => {
                    to.contains(&id) && !from.contains(&id)
                }
                Assignment::Stable(_) => false,
            };
            let inbound: Vec<_> = layout.transferring().filter(|(_, entry)| is_inbound(entry)).collect();
            let is_complete = |(partition, entry): &&(PartitionId, &Assignment)| {
                // Reads go to the new owners only once they have all the data.
                matches!(entry, Assignment::WriteBothReadNew { .. })
                    || report.is_some_and(|report| report.complete.contains(partition))
            };
            let polled = self.status_poll.health(id, cluster.peers.times(id).0, cx.now.monotonic);
            TransferNode {
                id,
                state: if id == cx.local_id() { MemberState::Alive } else { cluster.peers.state(id) },
                is_leaving: layout.roster().leaving.contains(&id),
                is_degraded: cluster.peers.is_degraded(id),
                has_responded: report.is_some(),
                has_layout: report.is_some_and(|report| report.layout_id == layout.id()),
                inbound: inbound.len(),
                complete: inbound.iter().filter(is_complete).count(),
                has_pending_handoff: report.is_some_and(|report| report.has_pending_handoff),
                receiving: polled.and_then(|(_, health)| health.receiving.clone()),
            }
        };
        TransfersView {
            is_paused: cluster.peers.transfer_pause.1,
            limit_mib_per_sec: cluster.buckets.background_limit(),
            is_under_replicated: layout.is_under_replicated(),
            layout: layout.id(),
            write_both_read_old: count(|entry| matches!(entry, Assignment::WriteBothReadOld { .. })),
            write_both_read_new: count(|entry| matches!(entry, Assignment::WriteBothReadNew { .. })),
            nodes: layout.members().iter().map(|member| view_of(member.id)).collect(),
        }
    }
}

/// Transfer progress across all shards of this node.
impl GlobalStep<'_> {
    /// Advances partition transfers. Returns the layout delta to propose, if there is one.
    pub(crate) fn on_transfer_timer(&mut self) -> Option<LayoutDelta> {
        let mut has_former_partitions = false;
        self.for_each_shard(|cluster, shard| has_former_partitions |= shard.drive_transfers(cluster));
        if !self.transfers.on_timer(&mut self.shard.context(self.cluster), has_former_partitions) {
            return None;
        }
        let own = self.progress();
        self.transfers.next_delta(&mut self.shard.context(self.cluster), &own)
    }

    /// Handles a request for this node's transfer progress and health.
    pub(crate) fn on_get_progress(&mut self, from: NodeId, id: RequestId, request: &GetProgress) {
        let reply_to = ReplyTo { node: from, id };
        if request.layout > self.cluster.map.layout().id() {
            self.cluster.layouts.schedule_request(&mut self.shard.cx, from);
        }
        if !request.awaits_puts {
            return self.send_progress(reply_to, BTreeSet::new());
        }
        self.transfers.await_puts(
            &mut self.shard.cx,
            reply_to,
            1 + self.other_shards.len(),
            self.cluster.max_round_trip_us(),
        );
        self.for_each_shard(|_, shard| shard.coordinator.on_get_progress(&mut shard.cx, reply_to));
    }

    /// Sends the reports whose puts take too long. The poll would otherwise blame this node for a slow replica.
    pub(crate) fn on_report_deadline(&mut self) {
        let now = self.shard.cx.now.monotonic;
        let due: Vec<_> =
            self.transfers.progress_waiters.extract_if(.., |_, report| report.deadline <= now).collect();
        for (node, DelayedReport { id, .. }) in due {
            let mut awaited = BTreeSet::new();
            self.for_each_shard(|_, shard| awaited.extend(shard.coordinator.cancel_progress_wait(node)));
            self.send_progress(ReplyTo { node, id }, awaited);
        }
    }

    /// Sends this node's partition transfer progress once all data that it reports is durable.
    pub(crate) fn send_progress(&mut self, reply_to: ReplyTo, awaited_replicas: BTreeSet<NodeId>) {
        let mut progress = Box::new(self.progress());
        progress.health.awaited_replicas.extend(awaited_replicas);
        self.reply_after_barrier(WriteWaiter::Progress { reply_to, progress });
    }

    /// Returns `true` if a departing node must delay its removal, so that its clients can leave and their requests can finish.
    fn is_waiting_for_clients(&self) -> bool {
        let has_requests = self.shards().any(|shard| shard.coordinator.in_flight() > 0);
        let delay = if has_requests { HANDOVER_TIMEOUT_US } else { DEPARTURE_DELAY_US };
        self.shard.cx.now.monotonic.since(self.transfers.since) < delay
    }

    fn progress(&mut self) -> Progress {
        let mut all = Vec::new();
        self.for_each_shard(|cluster, shard| all.push(shard.progress(cluster)));
        let merge = |mut one: Progress, other: Progress| {
            one.complete.extend(other.complete);
            one.ineligible.extend(other.ineligible);
            one.has_pending_handoff |= other.has_pending_handoff;
            one.health.needs_anti_entropy |= other.health.needs_anti_entropy;
            one.health.large_groups.extend(other.health.large_groups);
            one.health.large_collections.extend(other.health.large_collections);
            one
        };
        // The host status comes from shard 0.
        let mut progress =
            all.into_iter().reduce(merge).unwrap_or_else(|| unreachable!("a node has at least one shard"));
        progress.has_pending_handoff |= self.is_departing() && self.is_waiting_for_clients();
        // A node that reports that it has recovered must also answer index queries.
        self.update_index_readiness();
        progress.health.indexes = self.index_progress();
        progress.health.receiving = self.receiving(&progress.complete);
        progress.health.unreachable = self.unreachable_members();
        progress
    }

    /// Returns the members that this node has not reached for longer than a new connection takes.
    fn unreachable_members(&self) -> Vec<NodeId> {
        const RECONNECT_US: u64 = 10_000_000;
        let (layout, peers, cx) = (self.cluster.map.layout(), &self.cluster.peers, &self.shard.cx);
        if layout.cluster_version() < ClusterVersion::SECOND {
            return Vec::new();
        }
        let is_unreachable = |node: &NodeId| {
            let (since, _) = peers.times(*node);
            *node != cx.local_id()
                && peers.state(*node) != MemberState::Alive
                && cx.now.monotonic.since(since) >= RECONNECT_US
        };
        layout.members().iter().map(|member| member.id).filter(is_unreachable).collect()
    }
}

fn to_report(progress: &Progress) -> ProgressReport {
    ProgressReport {
        layout_id: progress.layout,
        complete: progress.complete.iter().copied().collect(),
        ineligible: progress.ineligible.iter().copied().collect::<BTreeSet<_>>(),
        has_pending_handoff: progress.has_pending_handoff,
    }
}
