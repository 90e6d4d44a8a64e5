//! Node-wide operations such as layout changes and heartbeats. They run while all shards are locked.
//!
//! Node-wide operations use the commit tracker, timers and random number generator of shard 0.

use std::collections::BTreeSet;

use gramme_api::{ClientRequest, INDEXES, Job, PlanCommand, PropertiesError, Response, is_within, shard_of};
use gramme_base::{debug_panic, planted};
use gramme_cluster::{ClusterState, NodeTotals};
use gramme_gossip::{Input as GossipInput, MemberRecord};
use gramme_repair::combined_digest;
use gramme_ring::change::LayoutDelta;
use gramme_ring::{NodeId, PartitionId};
use gramme_shard::StoreCounts;
use gramme_shard::{
    BOOT, DATA_LOSS, DataLossState, MAX_EPOCHS_PER_RUN, MAX_PARTITIONS_PER_REQUEST, MAX_REPLY_BYTES,
    ShardContext, ShardStore,
};
use gramme_step::{
    BatchOp, ClientRequestId, CommitWaiter, Completion, Cost, DurabilityLevel, Effect, GlobalTask, Input,
    Now, ReplyTo, RequestId, ShardEvent, Timer, WriteWaiter,
};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{Leaves, LeavesReply, PartitionSeenSet, Phase, Priority, Roots, RootsReply};

use crate::rebalance::consensus::LayoutConsensus;
use crate::rebalance::plan::PlanManager;
use crate::rebalance::transfers::Transfers;
use crate::shard::Shard;

#[derive(Debug)]
pub(crate) struct GlobalStep<'a> {
    pub(crate) cluster: &'a mut ClusterState,
    pub(crate) transfers: &'a mut Transfers,
    pub(crate) plan_manager: &'a mut PlanManager,
    pub(crate) consensus: &'a mut LayoutConsensus,
    /// The node's first shard, which runs the node-wide operations such as layout changes and heartbeats.
    pub(crate) shard: &'a mut Shard,
    pub(crate) other_shards: Vec<&'a mut Shard>,
}

impl GlobalStep<'_> {
    /// Runs the node-wide tasks, such as layout changes and heartbeats, that the shards have queued, until
    /// none remain.
    pub(crate) fn step(&mut self, now: Now, out: &mut Vec<Effect>) {
        out.append(&mut self.shard.cx.out);
        std::mem::swap(&mut self.shard.cx.out, out);
        // Other shards may have run since `now` was read, and this step must be ordered after them.
        let now = self.shards().map(|shard| shard.cx.now).fold(now, Now::advance_to);
        self.cluster.totals = self.totals();
        self.for_each_shard(|cluster, shard| {
            shard.cx.begin_step(now);
            for ((from, timeline), sequence) in std::mem::take(&mut shard.cx.peer_positions) {
                cluster.rollback_detector.record_position(from, timeline, sequence);
            }
        });
        loop {
            self.cluster.steps += 1;
            self.for_each_shard(|cluster, shard| shard.run_until_idle(cluster));
            match self.next_task() {
                Some(GlobalTask::Input(input)) => self.on_input(input),
                Some(GlobalTask::Completion(completion)) => self.on_completion(completion),
                Some(GlobalTask::Timer(timer)) => self.on_timer(timer),
                None => break,
            }
        }
        self.update_coordination();
        self.end_step();
        std::mem::swap(&mut self.shard.cx.out, out);
    }

    /// Derives the coordinators of keys from what this step has changed, and tells the peers.
    fn update_coordination(&mut self) {
        let is_eligible = self.all_eligible();
        let ClusterState { coordination, map, peers, .. } = self.cluster;
        if !coordination.needs_update(map.layout(), peers, is_eligible) {
            return;
        }
        let has_changed = coordination.update_routes(&self.shard.cx, map.layout(), peers, is_eligible);
        let mut is_drained = true;
        let mut awaited = BTreeSet::new();
        self.for_each_shard(|cluster, Shard { cx, store, coordinator, .. }| {
            is_drained &= coordinator.is_drained(&ShardContext { cx, cluster, store }, has_changed);
            if has_changed && cluster.peers.degraded_count() > 0 {
                cx.timers.set(cx.now.monotonic, Timer::Degraded);
            }
            if cluster.coordination.has_stopping_peer() {
                let is_stopping = |node: &NodeId| cluster.coordination.route(*node).phase == Phase::Stopping;
                awaited.extend(coordinator.forwarded_to().filter(is_stopping));
            }
        });
        let ClusterState { coordination, map, .. } = self.cluster;
        coordination.announce(&mut self.shard.cx, map.layout(), is_drained, &awaited);
    }

    fn next_task(&mut self) -> Option<GlobalTask> {
        let Self { shard, other_shards, .. } = self;
        let next = shard.cx.tasks.pop_front();
        next.or_else(|| other_shards.iter_mut().find_map(|other| other.cx.tasks.pop_front()))
    }

    /// Moves the other shards' pending storage commits to shard 0's output, so that they reach the commit log
    /// before any later writes.
    fn gather_commits(&mut self) {
        for other in &mut self.other_shards {
            self.shard
                .cx
                .out
                .extend(other.cx.out.extract_if(.., |effect| matches!(effect, Effect::Commit { .. })));
        }
    }

    /// Ends a node-wide operation that locked all shards, and wakes each other shard that has output other
    /// than storage commits to emit.
    fn end_step(&mut self) {
        self.gather_commits();
        let Self { shard, other_shards, .. } = self;
        let other_stores = other_shards.iter_mut().map(|other| &mut other.store);
        ShardStore::balance_caches(&shard.cx, std::iter::once(&mut shard.store).chain(other_stores));
        shard.end_step();
        for (number, other) in (1..).zip(other_shards) {
            other.end_step();
            if !other.cx.out.is_empty() {
                // A spurious timer event is harmless.
                shard.cx.out.push(Effect::ForwardToShard { shard: number, input: Box::new(Input::Timer) });
            }
        }
    }

    // Operations on all shards.

    pub(crate) fn for_each_shard(&mut self, mut f: impl FnMut(&mut ClusterState, &mut Shard)) {
        let Self { cluster, shard, other_shards, .. } = self;
        f(cluster, shard);
        for other in other_shards.iter_mut() {
            f(cluster, other);
        }
    }

    /// Returns statistics summed over all shards.
    pub(crate) fn totals(&self) -> NodeTotals {
        let sum =
            |count: fn(StoreCounts) -> u64| self.shards().map(|shard| count(shard.store.counts())).sum();
        NodeTotals {
            keys: sum(|counts| counts.keys),
            bytes: sum(StoreCounts::object_bytes),
            recovering: sum(|counts| counts.recovering),
            unverified: sum(|counts| counts.unverified),
            all_eligible: self.all_eligible(),
        }
    }

    /// Returns the nodes for which any shard holds hints.
    pub(crate) fn hint_targets(&self) -> BTreeSet<NodeId> {
        self.shards().flat_map(|shard| shard.store.hint_backlogs().keys().copied()).collect()
    }

    pub(crate) fn shards(&self) -> impl Iterator<Item = &Shard> {
        std::iter::once(&*self.shard).chain(self.other_shards.iter().map(|other| &**other))
    }

    /// Returns the shard that is responsible for `partition`.
    pub(crate) fn shard_of(&self, partition: PartitionId) -> &Shard {
        match shard_of(partition, self.shard.cx.shard_range.depth) {
            0 => self.shard,
            other => self.other_shards[other - 1],
        }
    }

    /// Commits rows from several shards as one synced batch.
    ///
    /// Each other shard commits an empty batch, which becomes durable only after this one.
    pub(crate) fn commit(&mut self, rows: Vec<BatchOp>, writer: WriteWaiter) {
        self.gather_commits();
        self.shard.cx.commit_and_notify(rows, DurabilityLevel::Synced, writer);
        for other in &mut self.other_shards {
            other.cx.commit(Vec::new(), DurabilityLevel::Synced, Priority::Foreground);
        }
    }

    /// Sends the reply in `writer` once all writes that any shard has submitted so far are synced to disk.
    ///
    /// Peers repeat these requests. If the disk has stalled, the reply is therefore dropped while an earlier one is waiting.
    pub(crate) fn reply_after_barrier(&mut self, writer: WriteWaiter) {
        let is_earlier = |waiter: &CommitWaiter| match waiter {
            CommitWaiter::Write(earlier, ..) => is_same_poll(earlier, &writer),
            _ => false,
        };
        if self.shard.cx.is_disk_stalled() && self.shard.cx.commits.synced_waiters().any(is_earlier) {
            return;
        }
        self.gather_commits();
        if self.other_shards.iter().any(|other| !other.cx.commits.last(DurabilityLevel::Synced).1) {
            // The other shards' staged batches are already in the log, so an empty batch is ordered after
            // them.
            self.shard.cx.commit(Vec::new(), DurabilityLevel::Synced, Priority::Foreground);
        }
        self.shard.cx.notify_after_barrier(writer, DurabilityLevel::Synced);
    }

    // Data loss.

    /// Puts all partitions into recovery after detecting that this node's data was rolled back to an older
    /// state.
    ///
    /// `record` is the timeline history that records the loss. `started_at_us` is the boot time of the lost
    /// run, as reported by a peer.
    pub(crate) fn on_data_loss(&mut self, record: BatchOp, started_at_us: u64) {
        // As after a restart, new actor epochs must start later than every acknowledged write. A fallback
        // knows only an owner's boot time, and uses it to discard earlier acknowledgments.
        let latest = self
            .shards()
            .map(|shard| shard.store.latest_epoch_start_us().max(shard.cx.boot))
            .max()
            .unwrap_or_default();
        let boot = latest.max(started_at_us.saturating_add(MAX_EPOCHS_PER_RUN)).saturating_add(1);
        self.cluster.site_reports.on_data_loss();
        self.shard.cx.data_losses += 1;
        self.shard.cx.stats.data_loss_events += 1;
        let mut rows = vec![record, BOOT.row(&boot), DATA_LOSS.row(&DataLossState::DataAndVotes)];
        self.for_each_shard(|_, shard| {
            if shard.cx.shard_index() == 0 || !planted!(DataLossInOneShard) {
                rows.extend(shard.store.on_data_loss(&mut shard.cx, boot));
            }
        });
        self.commit(rows, WriteWaiter::None);
        self.propagate_eligibility();
    }

    /// Lets this node vote on cluster layouts again after data loss, once no lost Paxos vote can apply to the
    /// next layout or a later one.
    pub(crate) fn resume_voting(&mut self) {
        self.for_each_shard(|_, shard| shard.store.resume_voting());
        self.shard.cx.commit(
            vec![DATA_LOSS.row(&DataLossState::Data)],
            DurabilityLevel::Synced,
            Priority::Background,
        );
    }

    /// Returns `true` if all local replicas count toward quorums.
    pub(crate) fn all_eligible(&self) -> bool {
        self.shards().all(|shard| shard.store.all_eligible())
    }

    /// Returns `true` if any local replica is provisional.
    pub(crate) fn has_provisional_replicas(&self) -> bool {
        self.shards().any(|Shard { cx, store, .. }| {
            store.ineligible_partitions().any(|id| store.is_provisional(self.cluster, cx.local_id(), id))
        })
    }

    /// Returns `true` if the local replica of `partition` counts for a request that needs `required` replicas.
    pub(crate) fn can_count(&self, partition: PartitionId, required: usize) -> bool {
        let Shard { cx, store, .. } = self.shard_of(partition);
        store.check_eligible(partition).is_ok()
            || required == 1 && store.is_provisional(self.cluster, cx.local_id(), partition)
    }

    /// Informs each shard whether the partitions of the other shards are quorum-eligible.
    pub(crate) fn propagate_eligibility(&mut self) {
        let reasons: Vec<_> = self.shards().map(|shard| shard.store.first_ineligible()).collect();
        self.for_each_shard(|_, shard| {
            let from_others = (0..).zip(&reasons).filter(|(other, _)| *other != shard.cx.shard_index());
            shard.store.set_ineligible_elsewhere(from_others.filter_map(|(_, reasons)| *reasons).next());
        });
        self.update_index_readiness();
    }

    // Events.

    fn on_input(&mut self, input: Input) {
        match input {
            Input::Client { request_id, request } => self.on_client(request_id, request),
            Input::Message { from, id, message } => self.on_message(from, id, message),
            Input::ShardEvent(event) => self.on_shard_event(event),
            Input::PeerUp(peer) => self.on_peer_up(peer),
            Input::PeerSuspect(peer) => {
                self.cluster.gossip(&mut self.shard.cx, GossipInput::RequestFailed(peer));
                self.for_each_shard(|cluster, shard| shard.on_peer_suspect(cluster, peer));
            }
            Input::PeerDown(peer) => self.on_peer_down(peer),
            Input::DiskPressure(pressure) => {
                self.cluster.links.local_disk_pressure = pressure;
                self.for_each_shard(|_, shard| shard.cx.set_disk_pressure(pressure));
                // Peers send only the writes that this node has last said it accepts.
                self.broadcast_heartbeat();
            }
            Input::GcUrgency(urgency) => self.for_each_shard(|_, shard| shard.cx.set_gc_urgency(urgency)),
            Input::HostStatus(machine) => self.for_each_shard(|_, shard| shard.cx.host = machine.clone()),
            Input::FilesChecked { bytes } => self.shard.cx.charge(Job::DiskCheck, Cost::of_files(bytes)),
            Input::SpareMemory { bytes } => self.for_each_shard(|_, shard| {
                shard.cx.spare_memory_bytes = bytes >> shard.cx.shard_range.depth;
            }),
            Input::Stop => self.cluster.coordination.stop(),
            Input::Undelivered { .. }
            | Input::Loaded { .. }
            | Input::Scanned { .. }
            | Input::IndexRead { .. }
            | Input::Candidate(_)
            | Input::Verdict(_)
            | Input::Committed { .. }
            | Input::ScriptsFinished(_)
            | Input::CancelWatch(_)
            | Input::Flush
            | Input::LinkProbed { .. }
            | Input::PeerSilent { .. }
            | Input::CommitFailed
            | Input::Timer => debug_panic!("shard input reached a global step"),
        }
    }

    fn on_shard_event(&mut self, event: ShardEvent) {
        let Self { cluster, shard, .. } = self;
        match event {
            ShardEvent::RequestLayout(from) => {
                cluster.layouts.request_from(&mut shard.cx, cluster.map.layout(), from);
            }
            ShardEvent::SendLayout(to) => cluster.send_layout(&mut shard.cx, to),
            ShardEvent::PeerResponded(from) => self.on_peer_responded(from),
            ShardEvent::FastReply { peer, latency_us } => cluster.links.record_reply(peer, latency_us),
            ShardEvent::HintsDelivered(to) => self.record_delivered(to),
            ShardEvent::PutsEnded(from, id) => {
                if let Some(reply_to) = self.transfers.on_puts_ended(from, id) {
                    self.send_progress(reply_to, BTreeSet::new());
                }
            }
            // `end_step` balances the caches.
            ShardEvent::CacheGrew => {}
            ShardEvent::IndexSliceBuilt => self.update_index_readiness(),
            ShardEvent::IndexDamaged(build) => self.on_index_damaged(build),
            ShardEvent::Decided(delta) => self.apply_deltas(vec![delta], None),
        }
    }

    /// Records the time up to which all shards have delivered their hints for `target`.
    fn record_delivered(&mut self, target: NodeId) {
        let with_hints = self.shards().filter(|shard| shard.store.hint_backlogs().contains_key(&target));
        let delivered = with_hints.map(|shard| shard.handoff.delivered(target));
        // A shard without hints has delivered everything up to now.
        let now = self.shard.cx.now.monotonic;
        let at = delivered.chain([Some(now)]).min().flatten();
        if let Some(at) = at {
            self.cluster.peers.record_delivered(target, at);
        }
    }

    fn on_completion(&mut self, completion: Completion) {
        let Self { cluster, consensus, shard, .. } = self;
        match completion {
            Completion::Written { writer: WriteWaiter::Properties(scope, id), .. } => {
                cluster.on_record_stored(&mut shard.cx, &scope, id);
                if scope.bucket_type == INDEXES {
                    self.on_indexes_changed();
                }
            }
            Completion::Written { writer: WriteWaiter::Vote, .. } => {
                consensus.on_stored(&mut shard.context(cluster));
            }
            Completion::Written { writer: WriteWaiter::Layout(id), .. } => {
                cluster.layouts.on_stored(id);
                self.for_each_shard(|cluster, shard| shard.on_fenced(cluster));
            }
            _ => debug_panic!("shard completion reached a global step"),
        }
    }

    fn on_client(&mut self, request_id: ClientRequestId, request: ClientRequest) {
        let Self { cluster, shard, transfers, plan_manager, .. } = self;
        let cx = &mut shard.cx;
        match request {
            ClientRequest::Properties(scope) => {
                let found = cluster.buckets.for_scope(&scope);
                let result = found.ok_or(PropertiesError::UnknownType(scope.bucket_type));
                cx.reply(request_id, Response::Properties(result));
            }
            ClientRequest::SetProperties { scope, change, timeout_ms } => {
                cluster.start_property_change(cx, request_id, scope, &change, timeout_ms);
            }
            ClientRequest::AllProperties => {
                cx.reply(request_id, Response::AllProperties(cluster.buckets.all_overrides()));
            }
            ClientRequest::RecoveryStatus => {
                let mut losses = Vec::new();
                self.for_each_shard(|cluster, shard| losses.extend(shard.recovering_partitions(cluster)));
                self.shard.cx.reply(request_id, Response::RecoveryStatus(losses));
            }
            ClientRequest::AcceptDataLoss => {
                let mut losses = Vec::new();
                self.for_each_shard(|cluster, shard| losses.extend(shard.accept_loss(cluster)));
                self.cluster.accept_lost_users(&mut self.shard.cx);
                self.propagate_eligibility();
                self.shard.cx.reply(request_id, Response::RecoveryStatus(losses));
            }
            ClientRequest::AddJoinedNode { node: joined, addresses } => {
                cluster.gossip(cx, GossipInput::AddMember(MemberRecord::joined(joined, 0, addresses)));
                cx.reply(request_id, Response::Accepted);
            }
            ClientRequest::SetMetadata(metadata) => {
                let addresses = cx.config.addresses.get(&cx.local_id()).cloned().unwrap_or_default();
                cluster.gossip(cx, GossipInput::Publish { addresses, metadata });
                cx.reply(request_id, Response::Accepted);
            }
            ClientRequest::Ring => {
                let layout = cluster.map.layout().clone();
                let addresses = cluster.members.all_addresses();
                cx.reply(request_id, Response::Ring { layout: Box::new(layout), addresses });
            }
            ClientRequest::PauseTransfers(is_paused) => {
                self.pause_transfers(is_paused);
                self.on_client(request_id, ClientRequest::Transfers);
            }
            ClientRequest::Transfers => transfers.on_client_request(&mut shard.context(cluster), request_id),
            ClientRequest::EstimateDataLoss(lost) => self.estimate_data_loss(request_id, &lost),
            ClientRequest::Plan(PlanCommand::UnsafeRecover(lost)) => self.unsafe_recover(request_id, &lost),
            ClientRequest::Plan(command) => {
                let delta = plan_manager.on_command(&mut shard.context(cluster), request_id, command);
                self.propose(delta);
            }
            ClientRequest::Status => {
                let status = self.status();
                self.shard.cx.reply(request_id, Response::Status(Box::new(status)));
            }
            ClientRequest::Get(_)
            | ClientRequest::Lock(_)
            | ClientRequest::Unlock(_)
            | ClientRequest::Put(_)
            | ClientRequest::ListKeys(_)
            | ClientRequest::IndexQuery(_)
            | ClientRequest::Range(_)
            | ClientRequest::Watch(_)
            | ClientRequest::Explain { .. }
            | ClientRequest::Leaves { .. }
            | ClientRequest::ExportRange { .. } => {
                debug_panic!("shard request reached a global step");
            }
        }
    }

    /// Dispatches a peer message, which may come from this node itself, to the component that handles it.
    fn on_message(&mut self, from: NodeId, id: RequestId, message: PeerMessage) {
        let Self { cluster, transfers, consensus, shard, .. } = self;
        match message {
            PeerMessage::Heartbeat(heartbeat) => {
                self.on_heartbeat(from, *heartbeat);
                self.for_each_shard(|cluster, shard| shard.on_heartbeat(cluster));
            }
            PeerMessage::Gossip(gossip) => {
                cluster.gossip(&mut shard.cx, GossipInput::Message { from, message: gossip.message });
            }
            PeerMessage::SiteReport(report) => self.on_site_report(from, report),
            PeerMessage::Coordination(message) => {
                cluster.coordination.on_message(from, *message);
                cluster.update_degraded(&mut shard.cx);
            }
            PeerMessage::Properties(properties) => cluster.on_properties(&mut shard.cx, from, id, properties),
            PeerMessage::PropertiesReply(reply) => cluster.on_properties_reply(&mut shard.cx, from, reply),
            PeerMessage::NewLayout(new) => {
                let is_known = self.check_split_brain(from, &new.layout);
                if !self.cluster.map.layout().is_removed(from) {
                    self.adopt_layout(new.layout);
                } else if !is_known {
                    // The removed node may not know that it was removed.
                    self.cluster.send_layout(&mut self.shard.cx, from);
                }
            }
            PeerMessage::LayoutDeltas(new) => self.apply_deltas(new.deltas, Some((from, new.digest))),
            PeerMessage::GetLayout(request) => cluster.on_get_layout(&mut shard.cx, from, request.known),
            PeerMessage::Paxos(paxos_message) => {
                consensus.on_paxos_message(&mut shard.context(cluster), from, paxos_message);
            }
            PeerMessage::GetProgress(request) => self.on_get_progress(from, id, &request),
            PeerMessage::Progress(progress) => {
                transfers.on_progress(&mut shard.context(cluster), from, id, &progress);
            }
            PeerMessage::CatchingUp(notice) => {
                self.for_each_shard(|cluster, shard| shard.on_catching_up(cluster, notice.node));
            }
            PeerMessage::Roots(roots) => self.on_roots(from, id, &roots),
            PeerMessage::Leaves(leaves) => self.on_leaves(from, id, &leaves),
            // A shard message that waited until its sender's member state was updated.
            message => shard.handle(cluster, from, id, message),
        }
    }

    pub(crate) fn propose(&mut self, delta: Option<LayoutDelta>) {
        let Self { cluster, consensus, shard, .. } = self;
        if let Some(delta) = delta {
            consensus.propose(&mut shard.context(cluster), &delta);
        }
    }

    fn on_peer_up(&mut self, peer: NodeId) {
        if self.cluster.map.layout().is_removed(peer) {
            // The removed node may not know that it was removed.
            return self.cluster.send_layout(&mut self.shard.cx, peer);
        }
        self.on_peer_connected(peer);
        self.for_each_shard(|cluster, shard| shard.on_peer_up(cluster, peer));
    }

    pub(crate) fn on_peer_down(&mut self, peer: NodeId) {
        let Self { cluster, shard, .. } = self;
        cluster.peers.set_connected(peer, false, shard.cx.now.monotonic);
        cluster.links.on_disconnected(peer);
        cluster.gossip(&mut shard.cx, GossipInput::RequestFailed(peer));
        self.for_each_shard(|cluster, shard| shard.on_peer_down(cluster, peer));
    }

    fn on_timer(&mut self, timer: Timer) {
        let Self { cluster, transfers, plan_manager, consensus, shard, .. } = self;
        match timer {
            Timer::Heartbeat => self.on_heartbeat_timer(),
            Timer::Throttle => {
                let limit = cluster.buckets.background_limit();
                shard.cx.budget.set_max_rate(limit.map(|mib_per_sec| u64::from(mib_per_sec) << 20));
                let other_shards = self.other_shards.iter_mut().map(|other| other.demands());
                gramme_step::divide(
                    &mut std::iter::once(shard.demands()).chain(other_shards).collect::<Vec<_>>(),
                );
                self.for_each_shard(|_, shard| shard.on_new_shares());
                self.record_growth();
            }
            Timer::VerifyDeadline => self.on_verify_deadline(),
            Timer::Provisional => self.on_provisional_delay(),
            Timer::Gossip => cluster.gossip(&mut shard.cx, GossipInput::Timer),
            Timer::Coordination => cluster.coordination.on_timer(),
            Timer::Properties(id) => cluster.on_property_change_deadline(&mut shard.cx, id),
            Timer::Plan => {
                let delta = plan_manager.on_timer(&mut shard.context(cluster), consensus);
                self.propose(delta);
            }
            Timer::Transfer => {
                let delta = self.on_transfer_timer().filter(|_| !self.consensus.is_proposing());
                self.propose(delta);
            }
            Timer::Paxos => consensus.on_timer(&mut shard.context(cluster)),
            Timer::ReportDeadline => self.on_report_deadline(),
            Timer::ProgressTimeout => transfers.on_progress_timeout(&mut shard.context(cluster)),
            _ => debug_panic!("shard timer reached a global step"),
        }
    }
}

/// Handlers for anti-entropy requests that cover many partitions, possibly in several shards.
impl GlobalStep<'_> {
    /// Responds to a peer's anti-entropy digest of the shared partitions in one ring range, with their Merkle
    /// roots if the local digest differs.
    fn on_roots(&mut self, from: NodeId, id: RequestId, request: &Roots) {
        let mut shared = Vec::new();
        let mut ineligible = Vec::new();
        self.for_each_shard(|cluster, shard| {
            let local = shard.context(cluster);
            if is_within(local.cx.shard_range, request.shard_range) || local.cx.contains(request.shard_range)
            {
                shared.extend(local.shared_with(from));
            }
            ineligible.extend(local.ineligible_shared_with(from));
            if cluster.map.layout().has_sites() && cluster.link(from).is_at_local_site() {
                ineligible.extend(shard.anti_entropy.awaiting_copy(&shard.cx));
            }
        });
        shared.retain(|(partition, _)| is_within(*partition, request.shard_range));
        let seen = self.seen_sets_for(from, &request.seen_set_partitions);
        // Every seen-set needs its Merkle root. A peer with an outdated layout treats a former owner as an owner. If
        // its own replica were empty, it would find no difference, and adopt the set without fetching the rows.
        for &PartitionSeenSet { partition, .. } in &seen {
            shared
                .extend(self.shard_of(partition).store.former_root(partition).map(|root| (partition, root)));
        }
        let is_same = combined_digest(&shared) == request.digest || planted!(AlwaysInSync);
        let roots = if is_same { Vec::new() } else { shared };
        let reply_to = ReplyTo { node: from, id };
        let fenced = self.cluster.layouts.fenced();
        let reply = RootsReply { is_same, roots, ineligible, seen, fenced };
        if reply.seen.is_empty() {
            self.shard.cx.respond(reply_to, PeerMessage::RootsReply(reply));
        } else {
            // The seen-sets in the reply must survive a crash.
            self.reply_after_barrier(WriteWaiter::Roots { reply_to, reply: Box::new(reply) });
        }
        if is_same {
            // Only shards that lie entirely within the compared range are in sync.
            self.for_each_shard(|_, shard| {
                if shard.cx.shard_range.depth >= request.shard_range.depth
                    && is_within(shard.cx.shard_range, request.shard_range)
                {
                    shard.anti_entropy.on_in_sync(from, shard.cx.now.monotonic, &shard.store);
                }
            });
        }
    }

    /// Returns this node's seen-sets for the `partitions` that `peer` owns, as many as fit in one reply.
    fn seen_sets_for(&self, peer: NodeId, partitions: &[PartitionId]) -> Vec<PartitionSeenSet> {
        let mut all = Vec::new();
        let mut bytes = 0;
        for &partition in partitions {
            let is_shared = self.cluster.map.layout().is_any_owner(partition, peer);
            let Some((disk_id, dots)) = self.shard_of(partition).store.seen(partition).filter(|_| is_shared)
            else {
                continue;
            };
            bytes += 128 + 32 * dots.len() + 16 * dots.gap_count();
            // A single oversized seen-set is sent alone.
            if !all.is_empty() && bytes > MAX_REPLY_BYTES {
                break;
            }
            let epoch = self.cluster.map.epoch(partition);
            let ballots = self.shard_of(partition).store.ballots(partition);
            all.push(PartitionSeenSet { partition, disk_id, dots: dots.clone(), epoch, ballots });
        }
        all
    }

    /// Responds to a peer's request for the Merkle leaves of partitions.
    fn on_leaves(&mut self, from: NodeId, id: RequestId, request: &Leaves) {
        let leaves_for = |partition: &PartitionId| self.shard_of(*partition).store.leaves_of(*partition);
        let leaves =
            request.partitions.iter().filter_map(leaves_for).take(MAX_PARTITIONS_PER_REQUEST).collect();
        self.shard.cx.respond(ReplyTo { node: from, id }, PeerMessage::LeavesReply(LeavesReply { leaves }));
    }
}

/// Returns `true` if both are replies of the same type to the same node.
fn is_same_poll(one: &WriteWaiter, other: &WriteWaiter) -> bool {
    match (one, other) {
        (WriteWaiter::Progress { reply_to: one, .. }, WriteWaiter::Progress { reply_to: other, .. })
        | (WriteWaiter::Roots { reply_to: one, .. }, WriteWaiter::Roots { reply_to: other, .. }) => {
            one.node == other.node
        }
        _ => false,
    }
}
