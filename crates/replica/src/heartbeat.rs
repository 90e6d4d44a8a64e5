//! Sends this node's heartbeats and handles those from peers.
//!
//! A node sends a heartbeat every second, or less often in a large cluster, and immediately on a new
//! connection. The heartbeat echoes the last log position received from the recipient. If that position is
//! not in the recipient's timeline history, its data directory has lost data (`cluster/src/rollback.rs`).

use gramme_base::planted;
use gramme_cluster::{HEARTBEAT_TTL_US, LatencySamples, RollbackCheck, VERIFY_TIMEOUT_US};
use gramme_gossip::{Input as GossipInput, MemberState};
use gramme_ring::NodeId;
use gramme_step::{DurabilityLevel, Effect, Instant, ShardEvent, Timer};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{Heartbeat, LatencyReport, Priority, SignedPosition};

use crate::global::GlobalStep;
use crate::shard::Shard;

/// The maximum number of partitions that a heartbeat lists as not counting toward quorums on this node.
const MAX_LISTED_INELIGIBLE: usize = 256;
/// The interval between heartbeats, in microseconds.
///
/// Above `SMALL_CLUSTER_SIZE` members the interval grows to keep idle nodes cheap, but stays short enough to
/// tolerate one lost heartbeat.
const HEARTBEAT_INTERVAL_US: u64 = 1_000_000;
const SMALL_CLUSTER_SIZE: u64 = 20;
const MAX_HEARTBEAT_INTERVAL_US: u64 = HEARTBEAT_TTL_US * 2 / 5;

impl GlobalStep<'_> {
    /// Marks a peer as connected after its first response on a new connection, and sends it a heartbeat.
    pub(crate) fn on_peer_connected(&mut self, node: NodeId) {
        self.cluster.peers.set_connected(node, true, self.shard.cx.now.monotonic);
        self.cluster.gossip(&mut self.shard.cx, GossipInput::Connected(node));
        self.send_heartbeat(node);
        if !self.all_eligible() {
            // The requests of this site wait until they know whether they may do without this node.
            self.broadcast_site_reports();
        }
    }

    /// Marks a peer as alive because it responded to a request, regardless of its previous member state.
    pub(crate) fn on_peer_responded(&mut self, from: NodeId) {
        if self.cluster.members.state(from) != MemberState::Alive {
            self.cluster.gossip(&mut self.shard.cx, GossipInput::RequestSucceeded(from));
        }
    }

    pub(crate) fn on_heartbeat_timer(&mut self) {
        let previous = self.cluster.rollback_detector.positions_batch;
        if !self.shard.cx.is_disk_stalled()
            || self.shard.cx.commits.is_durable(previous, DurabilityLevel::Synced)
        {
            self.persist_peer_positions(DurabilityLevel::Written);
        }
        if self.cluster.peers.sees_split_brain() {
            self.shard.cx.out.push(Effect::SplitBrain);
        }
        self.try_resume_voting();
        self.finish_pending_decision();
        self.update_gauges();
        self.sample_latencies();
        self.propagate_eligibility();
        let targets = self.hint_targets();
        let now = self.shard.cx.now;
        let has_former_partitions =
            self.shards().any(|shard| shard.store.former_partitions().next().is_some());
        let delivered_until_ms = (!has_former_partitions).then(|| self.cluster.clock.range(now).0);
        self.cluster.peers.update_watermark(&targets, now.monotonic, delivered_until_ms);
        self.broadcast_heartbeat();
        self.broadcast_site_reports();
        let members = self.cluster.map.members().len() as u64;
        let interval = (HEARTBEAT_INTERVAL_US * members / SMALL_CLUSTER_SIZE)
            .clamp(HEARTBEAT_INTERVAL_US, MAX_HEARTBEAT_INTERVAL_US);
        self.shard.cx.timers.set(self.shard.cx.now.monotonic + interval, Timer::Heartbeat);
    }

    fn sample_latencies(&mut self) {
        let now = self.shard.cx.now.monotonic;
        let mut samples =
            LatencySamples { probes: self.shard.probes.take_samples(now), ..LatencySamples::default() };
        self.for_each_shard(|_, shard| {
            samples.write_us = samples.write_us.max(shard.cx.take_write_latency());
            samples.pending_write_us = samples.pending_write_us.max(shard.cx.commit_lag_us());
            samples.read_us = samples.read_us.max(shard.store.take_read_latency(now));
            samples.is_active |= std::mem::take(&mut shard.is_active);
        });
        let Self { cluster, shard: Shard { cx, probes, .. }, .. } = self;
        cluster.record_latencies(cx, &samples);
        probes.select_peers(cx, cluster);
    }

    fn update_gauges(&mut self) {
        self.for_each_shard(|_, Shard { cx, store, .. }| {
            cx.stats.hints_pending =
                store.hint_backlogs().values().map(|backlog| backlog.summary.count).sum();
            cx.stats.hints_pending_bytes = store.hint_backlogs().values().map(|backlog| backlog.bytes).sum();
        });
        let Self { cluster, shard: Shard { cx, .. }, .. } = self;
        let others: Vec<MemberState> =
            cluster.map.others(cx.local_id()).map(|other| cluster.peers.state(other)).collect();
        let count = |state| others.iter().filter(|other| **other == state).count() as u64;
        cx.stats.members_suspect = count(MemberState::Suspect);
        cx.stats.members_down = count(MemberState::Down);
        (cx.stats.gossip_sent_messages, cx.stats.gossip_sent_bytes) = cluster.members.sent_totals();
        cx.stats.cluster_version = cluster.map.layout().cluster_version().0.into();
        cx.stats.supported_cluster_version = cx.config.supported_version.0.into();
        cx.stats.clock_skew_us = cluster.clock.local_offset(cx.now).map_or(0, i64::unsigned_abs);
    }

    pub(crate) fn broadcast_heartbeat(&mut self) {
        // This includes nodes that have joined but own no partitions yet.
        for node in self.cluster.peers.connected() {
            self.send_heartbeat(node);
        }
    }

    fn send_heartbeat(&mut self, to: NodeId) {
        let totals = self.totals();
        let targets = self.hint_targets();
        let mut ineligible: Vec<_> = self
            .shards()
            .flat_map(|shard| shard.store.ineligible_partitions())
            .take(MAX_LISTED_INELIGIBLE + 1)
            .collect();
        if ineligible.len() > MAX_LISTED_INELIGIBLE {
            ineligible.clear();
        }
        let Self { cluster, consensus, shard: Shard { cx, store, .. }, .. } = self;
        // While a layout is being adopted, the nodes that it removes are still connected.
        if cluster.map.layout().is_removed(to) {
            return;
        }
        let theirs = cluster.peers.heartbeat(to);
        let reported_position = theirs.and_then(|heartbeat| heartbeat.recipient_position.as_ref());
        let heartbeat = Heartbeat {
            supported_version: cx.config.supported_version,
            cluster_version: cluster.map.layout().cluster_version(),
            boot: cx.boot,
            process: cx.process,
            wall_clock_us: cx.now.wall_clock_us,
            monotonic_us: cx.now.monotonic.0,
            echo: cluster.peers.echo(to, cx.now.monotonic),
            layout: cluster.map.layout().id(),
            layout_digest: cluster.map.digest(),
            properties: cluster.buckets.digest(),
            keys: totals.keys,
            bytes: totals.bytes,
            disk_pressure: cx.disk_pressure,
            timelines: cluster
                .rollback_detector
                .timelines_for(reported_position.map(|signed| signed.log_position.timeline)),
            log_position: cluster.rollback_detector.log_position(),
            recipient_position: cluster.rollback_detector.signed_position(&cluster.map, to),
            acked_boot: theirs.map_or(0, |heartbeat| heartbeat.boot),
            data_loss_count: cx.data_losses,
            acked_data_loss_count: theirs.map_or(0, |heartbeat| heartbeat.data_loss_count),
            is_quorum_eligible: totals.all_eligible,
            ineligible,
            hint_targets: cluster.peers.hint_targets_before_restart(to, targets.into_iter()),
            handoff_watermark: cluster.peers.watermark.clone(),
            transfer_pause: cluster.peers.transfer_pause,
            lost_acceptor_state: store.has_lost_acceptor_state(),
            has_not_voted: !consensus.has_voted(cluster.map.layout()),
            waives_lost_votes: cluster.peers.is_waived(to),
            latencies: cluster.latency_report().cloned(),
        };
        // A heartbeat never expires: the log position that it echoes must reach the recipient, however late.
        let id = cx.next_request_id();
        cx.send(to, id, 0, PeerMessage::Heartbeat(Box::new(heartbeat)));
    }

    /// Handles a heartbeat from a peer.
    pub(crate) fn on_heartbeat(&mut self, from: NodeId, heartbeat: Heartbeat) {
        // This comes first, so that the heartbeat cannot make the replicas of an outdated node quorum-eligible.
        let layout = self.cluster.map.layout();
        let is_ahead = heartbeat.layout > layout.id() && !layout.is_removed(from);
        if is_ahead && self.stop_if_too_old(heartbeat.cluster_version) {
            return;
        }
        let previous = self.cluster.peers.heartbeat(from);
        let is_new = previous.is_none_or(|previous| previous.boot != heartbeat.boot);
        let is_outdated = previous.is_some_and(|previous| {
            previous.process == heartbeat.process
                && (previous.boot, previous.data_loss_count) > (heartbeat.boot, heartbeat.data_loss_count)
        });
        if is_outdated {
            return;
        }
        let acks_this_run = heartbeat.acked_boot == self.shard.cx.boot;
        self.compare_with(from, &heartbeat);
        let has_lost = heartbeat
            .recipient_position
            .as_ref()
            .is_some_and(|position| self.detect_rollback(from, position));
        if self.cluster.rollback_detector.record_heartbeat(from, &heartbeat) || has_lost {
            // Sync the record: it is the only way to detect that the peer later loses its disk.
            self.persist_peer_positions(DurabilityLevel::Synced);
        }
        let loss_state =
            |heartbeat: &Heartbeat| (heartbeat.process, heartbeat.boot, heartbeat.data_loss_count);
        let previous = self.cluster.peers.heartbeat(from);
        let peer_lost_data = heartbeat.data_loss_count > 0
            && previous.is_some_and(|previous| loss_state(previous) != loss_state(&heartbeat));
        if let Some(report) = &heartbeat.latencies {
            self.probe_disk(from, report);
        }
        self.record_heartbeat(from, heartbeat);
        if peer_lost_data {
            self.for_each_shard(|cluster, shard| shard.on_peer_data_loss(cluster, from));
        }
        if has_lost {
            // This node's recent replies no longer count, and all recovery progress is invalid.
            self.cluster.peers.reset_drained();
            self.for_each_shard(|cluster, shard| shard.on_data_loss(cluster));
        }
        if is_new {
            self.send_heartbeat(from);
        }
        if acks_this_run {
            if self.cluster.rollback_detector.record_confirmation(from) {
                self.cluster.clock.set_isolated(false);
                // The timeout starts at the first confirmation, because a node that starts isolated has not
                // reached any peer yet.
                self.shard
                    .cx
                    .timers
                    .set(self.shard.cx.now.monotonic + VERIFY_TIMEOUT_US, Timer::VerifyDeadline);
            }
            self.verify_partitions();
        }
    }

    /// Compares clocks, bucket properties and layouts with a peer's heartbeat, and sends or requests any that
    /// differ.
    fn compare_with(&mut self, from: NodeId, heartbeat: &Heartbeat) {
        let Self { cluster, shard: Shard { cx, .. }, .. } = self;
        if let Some(echo) = heartbeat.echo.as_ref().filter(|echo| echo.process == cx.process) {
            let not_before = Instant(echo.not_before_us);
            cluster.clock.record_sample(from, heartbeat.wall_clock_us, not_before, cx.now.monotonic);
            // A process that resumes from a memory snapshot can receive echoes of times that it has not reached again.
            if not_before <= cx.now.monotonic {
                cluster.links.record_heartbeat(from, cx.now.monotonic.since(not_before));
            }
        }
        if heartbeat.properties != cluster.buckets.digest() {
            cluster.send_all_records(cx, from);
        }
        let ours = cluster.map.layout().id();
        match heartbeat.layout.cmp(&ours) {
            // The peer requests the newer layout when it receives this node's heartbeat.
            std::cmp::Ordering::Less => {}
            std::cmp::Ordering::Greater => cx.notify_global(ShardEvent::RequestLayout(from)),
            std::cmp::Ordering::Equal => {
                if cluster.map.conflicts_with(heartbeat) {
                    cluster.peers.mark_split_brain(from);
                    cx.out.push(Effect::SplitBrain);
                }
            }
        }
        cluster.peers.transfer_pause = cluster.peers.transfer_pause.max(heartbeat.transfer_pause);
    }

    /// Syncs a write if a peer could otherwise become degraded by comparison with an idle disk that is just as slow.
    fn probe_disk(&mut self, from: NodeId, report: &LatencyReport) {
        let Self { cluster, shard: Shard { cx, .. }, .. } = self;
        if cx.commit_lag_us() == 0 && cluster.reports_slower_write(cx, from, report) {
            cx.commit(Vec::new(), DurabilityLevel::Synced, Priority::Foreground);
        }
    }

    fn record_heartbeat(&mut self, from: NodeId, heartbeat: Heartbeat) {
        let Self { cluster, shard: Shard { cx, .. }, .. } = self;
        // A heartbeat that was in flight during a data loss proves nothing about the time after the loss.
        let is_current = heartbeat.acked_boot == cx.boot && heartbeat.acked_data_loss_count == cx.data_losses;
        let known_nodes: Vec<NodeId> =
            cluster.map.all_known_nodes().filter(|_| is_current && cluster.totals.recovering > 0).collect();
        cluster.peers.record_heartbeat(from, heartbeat, cx.now.monotonic, &known_nodes);
        cluster.update_degraded(cx);
    }

    /// Checks whether this node's data was rolled back, using its log position as echoed by a peer. Returns
    /// `true` and starts recovery if it shows that this node lost data.
    fn detect_rollback(&mut self, from: NodeId, position: &SignedPosition) -> bool {
        let Self { cluster, shard: Shard { cx, .. }, .. } = self;
        match cluster.rollback_detector.check(&cluster.map, cx.local_id(), from, position) {
            RollbackCheck::Consistent => false,
            RollbackCheck::InvalidMac => {
                cx.stats.peer_positions_rejected += 1;
                false
            }
            // While recovery is in progress, a copy of this directory may still have acknowledged writes to
            // that peer.
            RollbackCheck::StalePeer if cluster.totals.recovering == 0 && !planted!(TrustStaleTimeline) => {
                cluster.rollback_detector.mark_timeline_lost(position);
                cx.commit(
                    vec![cluster.rollback_detector.record()],
                    DurabilityLevel::Synced,
                    Priority::Background,
                );
                false
            }
            RollbackCheck::RolledBack | RollbackCheck::StalePeer => {
                // If memory was rolled back too, the generators would repeat the timelines and actors of the lost run.
                self.for_each_shard(|_, shard| shard.cx.reseed());
                let Self { cluster, shard: Shard { cx, .. }, .. } = self;
                cluster.rollback_detector.record_data_loss(cx.local_id(), position, cx.random());
                let record = cluster.rollback_detector.record();
                self.on_data_loss(record, position.boot);
                true
            }
        }
    }

    /// Resumes Paxos voting after a data loss, if that is safe.
    ///
    /// A node that lost its disk may have lost a vote on the next layout, and a second, different vote could
    /// decide a second layout. The node therefore votes again only after every other member has reported,
    /// since the loss, that it has not taken part in that decision. In that case no member has requested this
    /// node's vote. Members that lost their own votes cannot report this, so every majority must include at
    /// least one member that still has its vote. Voting also resumes if an operator has forced the current
    /// layout since the loss (`rebalance/unsafe_recovery.rs`).
    fn try_resume_voting(&mut self) {
        let Self { cluster, shard: Shard { cx, store, .. }, .. } = self;
        let layout_id = cluster.map.layout().id();
        let has_lost = |heartbeat: &Heartbeat| heartbeat.lost_acceptor_state;
        let has_not_voted = |heartbeat: &Heartbeat| {
            has_lost(heartbeat)
                || heartbeat.layout < layout_id
                || heartbeat.layout == layout_id && heartbeat.has_not_voted
        };
        let heartbeat_from = |other| cluster.peers.current_heartbeat(other, cx);
        let lost = cluster
            .map
            .others(cx.local_id())
            .filter(|other| heartbeat_from(*other).is_some_and(has_lost))
            .count()
            + 1;
        let is_safe = lost <= cluster.map.members().len() / 2
            && cluster
                .map
                .others(cx.local_id())
                .all(|other| heartbeat_from(other).is_some_and(has_not_voted));
        let waives = |heartbeat: &Heartbeat| heartbeat.waives_lost_votes && heartbeat.layout == layout_id;
        let is_waived =
            cluster.map.others(cx.local_id()).any(|other| heartbeat_from(other).is_some_and(waives));
        if store.has_lost_acceptor_state() && (is_safe || is_waived) {
            self.resume_voting();
        }
    }

    /// Proposes an empty layout delta to finish an open Paxos decision that prevents another member from
    /// resuming voting.
    fn finish_pending_decision(&mut self) {
        let Self { cluster, consensus, shard: Shard { cx, .. }, .. } = self;
        let layout = cluster.map.layout();
        let is_blocked = |other| {
            cluster
                .peers
                .recent_heartbeat(other, cx.now.monotonic)
                .is_some_and(|heartbeat| heartbeat.lost_acceptor_state)
        };
        if consensus.has_voted(layout)
            && !consensus.is_proposing()
            && cluster.map.others(cx.local_id()).any(is_blocked)
        {
            let delta = layout.empty_delta();
            self.propose(Some(delta));
        }
    }

    /// Handles the timeout for the remaining owners to confirm that this node's data was not rolled back
    /// before it started.
    pub(crate) fn on_verify_deadline(&mut self) {
        self.cluster.rollback_detector.on_deadline();
        self.verify_partitions();
    }

    /// Makes the replicas provisional for which no other owner has responded.
    pub(crate) fn on_provisional_delay(&mut self) {
        self.cluster.rollback_detector.on_provisional_delay();
        let local_id = self.shard.cx.local_id();
        let is_isolated = self.cluster.rollback_detector.is_isolated_from(self.cluster.map.others(local_id))
            && self.has_provisional_replicas();
        self.cluster.clock.set_isolated(is_isolated);
    }

    /// Marks partitions as verified once enough of their other owners have confirmed that this node's data
    /// was not rolled back.
    pub(crate) fn verify_partitions(&mut self) {
        if self.shards().all(|shard| shard.store.all_verified()) {
            return;
        }
        self.for_each_shard(|cluster, Shard { cx, store, .. }| {
            store.mark_verified(cx, |partition| cluster.is_verified(partition));
        });
        self.propagate_eligibility();
        if self.all_eligible() {
            // Send a heartbeat now, so that requests waiting for a quorum are not delayed until the next one.
            self.broadcast_heartbeat();
        }
    }

    /// Persists the latest write-ahead log positions seen from peers, if they have changed, so that a later
    /// rollback of a peer's data can be detected. Stores the current time with them.
    fn persist_peer_positions(&mut self, level: DurabilityLevel) {
        let Self { cluster, shard: Shard { cx, .. }, .. } = self;
        let mut rows = Vec::from_iter(cluster.rollback_detector.take_dirty_row(&cluster.map));
        // Writes change the positions only while peers are reachable.
        let has_down_member =
            || cluster.map.others(cx.local_id()).any(|other| cluster.peers.state(other) == MemberState::Down);
        if !rows.is_empty() || cluster.clock.is_stored_time_outdated(cx.now) && has_down_member() {
            rows.extend(cluster.clock.store_time(cx.now));
        }
        rows.extend(cluster.site_reports.take_dirty_row());
        if !rows.is_empty() {
            cluster.rollback_detector.positions_batch = cx.commit(rows, level, Priority::Foreground);
        }
    }

    /// Pauses or resumes partition transfers for an operator, and announces the change in a heartbeat.
    pub(crate) fn pause_transfers(&mut self, is_paused: bool) {
        // The timestamp must be later than that of the previous command, regardless of the local clock.
        let pause = &mut self.cluster.peers.transfer_pause;
        *pause = (self.shard.cx.now.wall_clock_us.max(pause.0 + 1), is_paused);
        self.broadcast_heartbeat();
    }
}
