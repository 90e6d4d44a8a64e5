//! A shard: one range of this node's partitions, with the requests and background work for their keys.
//!
//! A shard reads the node-wide [`ClusterState`] but never modifies it. Node-wide updates, and inputs that do
//! not belong to one shard, are queued as global tasks. This lets shards run in parallel, each on its own
//! range of the ring.

use gramme_api::{ClientRequest, Job, RecoveringPartition, Response};
use gramme_base::debug_panic;
use gramme_cluster::ClusterState;
use gramme_coordinator::{ClientExport, Coordinator, ExportKind, InFlightMemory, hash_range_in};
use gramme_gossip::MemberState;
use gramme_quorum::{GetError, ReplicaError};
use gramme_repair::{AntiEntropy, HintedHandoff, Scrub, Senders};
use gramme_ring::{KeyHash, NodeId, PartitionId};
use gramme_shard::{ShardContext, ShardStore, to_replica_error};
use gramme_step::{
    ClientRequestId, Completion, Demand, Demands, Effect, FailedRequest, GlobalTask, Input, Instant,
    LoadFailed, Now, RequestId, ScanPage, ScanWaiter, ShardEvent, StepContext, Timer, WriteWaiter, shard_for,
};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{ListKeys, Progress, RequestHeader, ScanIndex};

use crate::probes::Probes;
use crate::rebalance::cleanup::{PartitionCleanup, progress};
use crate::rebalance::deferred::DeferredRequests;
use crate::serving::{Serving, WaitingRequest};

#[derive(Debug)]
pub(crate) struct Shard {
    pub(crate) cx: StepContext,
    pub(crate) store: ShardStore,
    pub(crate) coordinator: Coordinator,
    pub(crate) handoff: HintedHandoff,
    pub(crate) anti_entropy: AntiEntropy,
    senders: Senders,
    serving: Serving,
    pub(crate) cleanup: PartitionCleanup,
    pub(crate) scrub: Scrub,
    pub(crate) deferred: DeferredRequests,
    pub(crate) probes: Probes,
    /// Whether a client has sent a get or put since the last heartbeat.
    pub(crate) is_active: bool,
}

impl Shard {
    /// Creates an idle shard.
    pub(crate) fn new(cx: StepContext, store: ShardStore, scrub: Scrub, memory: InFlightMemory) -> Self {
        Self {
            cx,
            store,
            coordinator: Coordinator::new(memory),
            handoff: HintedHandoff::default(),
            anti_entropy: AntiEntropy::default(),
            senders: Senders::default(),
            serving: Serving::default(),
            cleanup: PartitionCleanup::default(),
            scrub,
            deferred: DeferredRequests::default(),
            probes: Probes::default(),
            is_active: false,
        }
    }

    pub(crate) const fn context<'a>(&'a mut self, cluster: &'a ClusterState) -> ShardContext<'a> {
        ShardContext { cx: &mut self.cx, cluster, store: &mut self.store }
    }

    pub(crate) fn demands(&mut self) -> Demands<'_> {
        let demands = Job::ALL.map(|job| match job {
            Job::Handoff => self.handoff.demand(),
            Job::AntiEntropy => self.anti_entropy.demand(),
            Job::Scrub => self.scrub.demand(&self.cx),
            Job::Indexes => self.store.indexes.demand(),
            Job::Export => self.coordinator.export_demand(&self.cx),
            Job::DiskCheck => Demand::Idle,
            Job::Serving => self.serving.demand(&self.cx),
        });
        (&mut self.cx, demands)
    }

    /// Reschedules the jobs that wait for a certain time, because their new shares may allow work earlier.
    pub(crate) fn on_new_shares(&mut self) {
        self.handoff.set_timer(&mut self.cx);
        self.anti_entropy.set_timer(&mut self.cx);
    }

    // Steps.

    /// Handles an input on this shard, and queues any node-wide work as global tasks.
    pub(crate) fn step(&mut self, cluster: &ClusterState, now: Now, input: Input, out: &mut Vec<Effect>) {
        // A global step may have left effects on this shard.
        out.append(&mut self.cx.out);
        std::mem::swap(&mut self.cx.out, out);
        self.cx.begin_step(now);
        self.route(cluster, input);
        self.run_until_idle(cluster);
        self.end_step();
        if self.store.take_cache_growth() {
            self.cx.notify_global(ShardEvent::CacheGrew);
        }
        std::mem::swap(&mut self.cx.out, out);
    }

    fn route(&mut self, cluster: &ClusterState, input: Input) {
        let local = &mut ShardContext { cx: &mut self.cx, cluster, store: &mut self.store };
        match input {
            Input::Client { request_id, request } => {
                local.cx.open_requests += 1;
                if matches!(request, ClientRequest::Get(_) | ClientRequest::Put(_)) {
                    self.is_active = true;
                    local.cx.budget.record_request();
                }
                self.on_client(cluster, request_id, request);
            }
            Input::CancelWatch(request_id) => self.coordinator.cancel_watch(local, request_id),
            Input::Flush => self.coordinator.request_digests(local),
            Input::Message { from, id, message } => self.on_message(cluster, from, id, message),
            Input::Undelivered { to, id, busy } => {
                self.on_failed(
                    cluster,
                    to,
                    id,
                    if busy { ReplicaError::Overloaded } else { ReplicaError::Down },
                );
            }
            Input::LinkProbed { peer, packets, round_trip_us } => {
                self.coordinator.on_link_probed(local, peer, packets, round_trip_us);
            }
            Input::PeerSilent { peer, packets } => self.coordinator.on_peer_silent(local, peer, packets),
            Input::Loaded { load, result } => local.store.on_loaded(local.cx, load, result),
            Input::Scanned { scan, result } => local.store.on_scanned(local.cx, scan, result),
            Input::IndexRead { read, result } => local.on_index_read(read, result),
            Input::Candidate(candidate) => self.coordinator.read_candidate(local, *candidate),
            Input::Verdict(verdict) => self.coordinator.on_verdict(local, *verdict),
            Input::ScriptsFinished(result) => self.coordinator.on_scripts_finished(local, *result),
            Input::Committed { written, synced, log } => {
                cluster.rollback_detector.on_synced(log);
                local.store.on_committed(local.cx, written, synced);
            }
            Input::CommitFailed => local.cx.out.push(Effect::Fatal("a commit failed")),
            Input::Timer => {
                // Whatever a request leaves behind remains at least until the next timer.
                if cfg!(debug_assertions) {
                    self.coordinator.assert_invariants(local.cx);
                }
                let due = local.cx.timers.take_due(local.cx.now.monotonic);
                for timer in due {
                    self.on_timer(cluster, timer);
                }
            }
            Input::PeerUp(_)
            | Input::PeerSuspect(_)
            | Input::PeerDown(_)
            | Input::DiskPressure(_)
            | Input::GcUrgency(_)
            | Input::HostStatus(_)
            | Input::FilesChecked { .. }
            | Input::SpareMemory { .. }
            | Input::Stop
            | Input::ShardEvent(_) => local.cx.defer_to_global(input),
        }
    }

    /// Processes a shard's queued storage completions, stale-replica notices, messages from this node to
    /// itself and reads of watches, exports and index queries until none remain.
    pub(crate) fn run_until_idle(&mut self, cluster: &ClusterState) {
        loop {
            if let Some((peer, since)) = self.cx.stale_replicas.pop_first() {
                self.on_stale_replica(cluster, peer, since);
            } else if let Some(write) = self.cx.missed_writes.pop() {
                let Self { cx, store, anti_entropy, .. } = self;
                anti_entropy.on_missed_write(&mut ShardContext { cx, cluster, store }, &write);
            } else if let Some(completion) = self.cx.completions.pop_front() {
                self.dispatch_completion(cluster, completion);
            } else if let Some((id, message)) = self.cx.loopback.pop_front() {
                self.handle(cluster, self.cx.local_id(), id, message);
            } else if let Some((request_id, response)) = self.cx.captured_replies.pop_front() {
                let Self { cx, store, coordinator, .. } = self;
                coordinator.on_captured_reply(&mut ShardContext { cx, cluster, store }, request_id, response);
            } else if let Some(FailedRequest { to, id, error }) = self.cx.failed_requests.pop_front() {
                self.on_failed(cluster, to, id, error);
            } else if self.cx.transit.take_released() {
                let Self { cx, store, coordinator, .. } = self;
                coordinator.resend_waiting_writes(&mut ShardContext { cx, cluster, store });
            } else if let Some(peer) = self.cx.due_senders.pop_first() {
                let Self { cx, store, senders, handoff, anti_entropy, .. } = self;
                senders.drive(&mut ShardContext { cx, cluster, store }, peer, handoff, anti_entropy);
            } else if let Some(WaitingRequest { from, id, message, .. }) = self.serving.pop(&mut self.cx) {
                self.handle(cluster, from, id, message);
            } else if self.coordinator.has_released_keys() {
                let Self { cx, store, coordinator, .. } = self;
                coordinator.continue_released_keys(&mut ShardContext { cx, cluster, store });
            } else {
                break;
            }
        }
    }

    /// Forwards a shard's queued node-wide tasks to shard 0, which runs them with all shards locked.
    pub(crate) fn forward_tasks(&mut self, out: &mut Vec<Effect>) {
        for task in self.cx.tasks.drain(..) {
            match task {
                GlobalTask::Input(input) => {
                    out.push(Effect::ForwardToShard { shard: 0, input: Box::new(input) });
                }
                GlobalTask::Completion(_) | GlobalTask::Timer(_) => {
                    debug_panic!("only shard 0 has global timers and completions");
                }
            }
        }
    }

    pub(crate) fn end_step(&mut self) {
        self.store.end_step(&mut self.cx);
        if let Some(at) = self.cx.timers.take_next_wakeup() {
            self.cx.out.push(Effect::SetTimer(at));
        }
    }

    // Requests and messages.

    /// Starts a client request on this shard, or queues it to run with all shards locked if it concerns the
    /// whole node or cluster.
    fn on_client(&mut self, cluster: &ClusterState, request_id: ClientRequestId, request: ClientRequest) {
        let Self { cx, store, coordinator, .. } = self;
        let local = &mut ShardContext { cx, cluster, store };
        match request {
            ClientRequest::Get(get) => coordinator.start_client_get(local, request_id, get),
            ClientRequest::Put(put) => coordinator.start_client_put(local, request_id, *put),
            ClientRequest::Lock(lock) => coordinator.start_lock(local, request_id, lock),
            ClientRequest::Unlock(unlock) => coordinator.unlock(local, request_id, &unlock),
            ClientRequest::Range(page) => coordinator.start_range(local, request_id, *page),
            ClientRequest::Watch(watch) => coordinator.start_watch(local, request_id, *watch),
            ClientRequest::ListKeys(keys) => coordinator.start_list(local, request_id, keys),
            ClientRequest::IndexQuery(query) => coordinator.start_index_query(local, request_id, *query),
            ClientRequest::Explain { key, timeout_ms } => {
                coordinator.start_explain(local, request_id, key, timeout_ms);
            }
            ClientRequest::Leaves { partition, sources, timeout_ms } => {
                let export =
                    ClientExport { partition, kind: ExportKind::Leaves, after: None, sources, timeout_ms };
                coordinator.start_export(local, request_id, export);
            }
            ClientRequest::ExportRange { partition, first, last, after, sources, timeout_ms } => {
                match hash_range_in(partition, first, last) {
                    Some((first, last)) => {
                        let kind = ExportKind::Rows(first, last);
                        let export = ClientExport { partition, kind, after, sources, timeout_ms };
                        coordinator.start_export(local, request_id, export);
                    }
                    None => cx.reply(request_id, Response::ExportRange(Err(GetError::Other))),
                }
            }
            ClientRequest::Properties(_)
            | ClientRequest::SetProperties { .. }
            | ClientRequest::AllProperties
            | ClientRequest::Status
            | ClientRequest::RecoveryStatus
            | ClientRequest::AcceptDataLoss
            | ClientRequest::AddJoinedNode { .. }
            | ClientRequest::SetMetadata(_)
            | ClientRequest::Plan(_)
            | ClientRequest::EstimateDataLoss(_)
            | ClientRequest::Ring
            | ClientRequest::PauseTransfers(_)
            | ClientRequest::Transfers => cx.defer_to_global(Input::Client { request_id, request }),
        }
    }

    fn on_message(&mut self, cluster: &ClusterState, from: NodeId, id: RequestId, message: PeerMessage) {
        let is_removed = cluster.map.layout().is_removed(from);
        if is_removed && !matches!(message, PeerMessage::NewLayout(_)) {
            // The removed node may not know that it was removed.
            return self.cx.notify_global(ShardEvent::SendLayout(from));
        }
        if cfg!(debug_assertions) {
            self.cx.observe_version(message.required_version());
        }
        self.record_peer_position(from, &message);
        if !is_removed && message.is_reply() && cluster.members.state(from) != MemberState::Alive {
            // A peer that replies is alive, and must be marked as alive before its reply is handled.
            self.cx.notify_global(ShardEvent::PeerResponded(from));
            return self.cx.defer_to_global(Input::Message { from, id, message });
        }
        let Some(message) = self.defer_if_newer_layout(cluster, from, id, message) else { return };
        if shard_for(self.cx.shard_range.depth, id, &message) != self.cx.shard_index() {
            return self.handle(cluster, from, id, message);
        }
        if matches!(
            message,
            PeerMessage::Read(_)
                | PeerMessage::ReadDigests(_)
                | PeerMessage::Write(_)
                | PeerMessage::Strict(_)
        ) {
            self.cx.budget.record_request();
        }
        if let Some(message) = self.serving.push(&self.cx, from, id, message) {
            self.handle(cluster, from, id, message);
        }
    }

    /// Records the sender's write-ahead log position from a message header, so that a later rollback of the
    /// sender's data can be detected.
    fn record_peer_position(&mut self, from: NodeId, message: &PeerMessage) {
        let from_request = message.request_header().map(|header| &header.log_position);
        if let Some(log_position) =
            from_request.or_else(|| message.reply_header().map(|header| &header.log_position))
        {
            let sequence = self.cx.peer_positions.entry((from, log_position.timeline)).or_default();
            *sequence = log_position.sequence.max(*sequence);
        }
    }

    /// Defers a peer request that is based on a newer cluster layout for its partition until this node has
    /// fetched that layout. Returns any other message unchanged.
    fn defer_if_newer_layout(
        &mut self,
        cluster: &ClusterState,
        from: NodeId,
        id: RequestId,
        message: PeerMessage,
    ) -> Option<PeerMessage> {
        // A request from an older epoch is rejected, and the rejection carries the local epoch.
        let is_newer = |header: &RequestHeader| header.epoch > cluster.map.epoch(header.partition);
        // These requests cover many partitions, any of which may have changed.
        let is_newer_scan = matches!(
            &message,
            PeerMessage::ListKeys(ListKeys { layout, .. }) | PeerMessage::ScanIndex(ScanIndex { layout, .. })
                if *layout > cluster.map.layout().id()
        );
        if !is_newer_scan && !message.request_header().is_some_and(is_newer) {
            return Some(message);
        }
        cluster.layouts.schedule_request(&mut self.cx, from);
        self.deferred.push(&mut self.cx, from, id, message);
        None
    }

    /// Dispatches a peer message, which may come from this node itself, to the component that handles it.
    #[expect(clippy::too_many_lines, reason = "one arm for each type of message")]
    pub(crate) fn handle(
        &mut self,
        cluster: &ClusterState,
        from: NodeId,
        id: RequestId,
        message: PeerMessage,
    ) {
        let target = shard_for(self.cx.shard_range.depth, id, &message);
        if target != self.cx.shard_index() {
            return self.cx.forward_to_shard(target, Input::Message { from, id, message });
        }
        let Self { cx, store, coordinator, senders, anti_entropy, cleanup, .. } = self;
        cx.transit.on_message(from, id, &message, cx.now.monotonic);
        let local = &mut ShardContext { cx, cluster, store };
        match message {
            PeerMessage::Read(read) => {
                local.on_read(from, id, read, |local, key| coordinator.is_busy(local, from, key));
            }
            PeerMessage::Lock(request) => coordinator.on_lock(local, from, request),
            PeerMessage::LockReply(reply) => coordinator.on_lock_reply(local, reply),
            PeerMessage::ReadReply(reply) => coordinator.on_read_reply(local, from, id, reply),
            PeerMessage::ReadDigests(request) => {
                local.on_read_digests(from, id, request, |local, key| coordinator.is_busy(local, from, key));
            }
            PeerMessage::ReadDigestsReply(reply) => coordinator.on_digests_reply(local, from, id, &reply),
            PeerMessage::Watch(watched) => local.store.register_watch(local.cx, from, KeyHash(watched.hash)),
            PeerMessage::Changed(watched) => coordinator.on_changed(local, KeyHash(watched.hash)),
            PeerMessage::Write(write) => local.on_write(from, id, write),
            PeerMessage::WriteReply(reply) => {
                if !senders.on_write_reply(local, from, id, &reply) {
                    coordinator.on_write_reply(local, from, id, reply);
                }
            }
            PeerMessage::Strict(request) => local.on_strict_request(from, id, *request),
            PeerMessage::StrictReply(reply) => coordinator.on_strict_reply(local, from, id, *reply),
            PeerMessage::Repair(repair) => local.on_repair(from, id, repair),
            PeerMessage::Forward(forward) => coordinator.on_forward(local, from, id, *forward),
            PeerMessage::ForwardReply(reply) => coordinator.on_forward_reply(local, from, id, *reply),
            PeerMessage::ListKeys(keys) => local.on_list_keys(from, id, keys),
            PeerMessage::ListKeysReply(reply) => coordinator.on_list_keys_reply(local, from, id, reply),
            PeerMessage::ScanIndex(request) => local.on_scan_index(from, id, request),
            PeerMessage::ScanIndexReply(reply) => coordinator.on_scan_index_reply(local, from, id, reply),
            PeerMessage::Hint(hint) => local.on_hint(from, id, hint),
            PeerMessage::HintReply(reply) => senders.on_hint_reply(local, from, id, &reply),
            PeerMessage::RootsReply(reply) => anti_entropy.on_roots_reply(local, from, id, &reply),
            PeerMessage::LeavesReply(reply) => {
                if !local.cx.on_barrier_reply(from, id)
                    && !coordinator.on_export_leaves(local, from, id, &reply)
                {
                    anti_entropy.on_leaves_reply(local, from, id, &reply);
                }
            }
            PeerMessage::CompareRange(range) => local.on_compare_range(from, id, range),
            PeerMessage::CompareRangeReply(mut reply) => {
                if !coordinator.on_export_rows(local, from, id, &mut reply) {
                    anti_entropy.on_compare_range_reply(local, from, id, &reply);
                }
            }
            PeerMessage::RetireActors(request) => local.on_retire_actors(from, id, &request),
            PeerMessage::RetireActorsReply(reply) => anti_entropy.on_retire_reply(local, from, id, &reply),
            PeerMessage::Drain(drain) => anti_entropy.on_drain(local, from, id, &drain),
            PeerMessage::DrainReply(reply) => cleanup.on_drain_reply(local, from, id, &reply),
            PeerMessage::Probe(probe) => self.probes.on_message(cx, from, id, &probe),
            PeerMessage::Unsupported(_) => self.on_failed(cluster, from, id, ReplicaError::Unsupported),
            PeerMessage::Heartbeat(_)
            | PeerMessage::Gossip(_)
            | PeerMessage::Coordination(_)
            | PeerMessage::SiteReport(_)
            | PeerMessage::Properties(_)
            | PeerMessage::PropertiesReply(_)
            | PeerMessage::NewLayout(_)
            | PeerMessage::LayoutDeltas(_)
            | PeerMessage::GetLayout(_)
            | PeerMessage::Paxos(_)
            | PeerMessage::GetProgress(_)
            | PeerMessage::Progress(_)
            | PeerMessage::CatchingUp(_)
            | PeerMessage::Roots(_)
            | PeerMessage::Leaves(_) => {
                debug_assert_eq!(target, 0, "`shard_for` must send a node-wide message to shard 0");
                cx.defer_to_global(Input::Message { from, id, message });
            }
            // Handled by the driver, which owns the connections.
            PeerMessage::DuplicateIdentity(_)
            | PeerMessage::Publish(_)
            | PeerMessage::CountSubscribers(_)
            | PeerMessage::CountSubscribersReply(_) => {}
        }
    }

    /// Notifies the owner of a request that it will get no reply. Only a background request may have been executed.
    fn on_failed(&mut self, cluster: &ClusterState, to: NodeId, id: RequestId, failure: ReplicaError) {
        let Self { cx, store, coordinator, senders, anti_entropy, cleanup, .. } = self;
        cx.transit.on_undelivered(to, id);
        let local = &mut ShardContext { cx, cluster, store };
        coordinator.on_undelivered(local, to, id, failure);
        senders.on_failed(local.cx, to, id, failure);
        anti_entropy.on_failed(local, to, id);
        cleanup.on_failed(local.cx.now.monotonic, id);
    }

    // Completions.

    /// Dispatches a completed storage operation to the request that is waiting for it.
    fn dispatch_completion(&mut self, cluster: &ClusterState, completion: Completion) {
        if completion.partition().is_some_and(|partition| !cluster.map.contains(partition)) {
            // The partition was split. The requester retries once it has the new layout.
            return;
        }
        let Self { cx, store, coordinator, anti_entropy, .. } = self;
        let local = &mut ShardContext { cx, cluster, store };
        match completion {
            Completion::Loaded { put, result } => coordinator.on_loaded(local, put, result),
            Completion::NeedsRewrite(hashed_key) => coordinator.queue_rewrite(local, hashed_key),
            Completion::Read { reader, hashed_key, result } => {
                local.respond_read(&reader, &hashed_key, result);
            }
            Completion::Scanned { scanner, result } => self.dispatch_page(cluster, scanner, result),
            Completion::Written { writer: WriteWaiter::Exchange(leaf, peer), status, .. } => {
                anti_entropy.on_merged(local, peer, leaf, to_replica_error(status).is_none());
            }
            Completion::Written { writer: WriteWaiter::IndexSlice, .. } => {
                cx.notify_global(ShardEvent::IndexSliceBuilt);
            }
            Completion::Written { writer: WriteWaiter::Progress { reply_to, progress }, .. } => {
                local.cx.respond(reply_to, PeerMessage::Progress(progress));
            }
            Completion::Written { writer: WriteWaiter::Drain { reply_to, partition }, status, .. } => {
                local.respond_drain(reply_to, partition, status);
            }
            Completion::Written {
                writer: WriteWaiter::Properties(..) | WriteWaiter::Vote | WriteWaiter::Layout(_),
                ..
            } => {
                cx.tasks.push_back(GlobalTask::Completion(completion));
            }
            Completion::Written { writer, status, rejection } => {
                local.respond_write(writer, status, rejection);
            }
        }
    }

    fn dispatch_page(
        &mut self,
        cluster: &ClusterState,
        scanner: ScanWaiter,
        result: Result<ScanPage, LoadFailed>,
    ) {
        let Self { cx, store, handoff, anti_entropy, cleanup, scrub, .. } = self;
        let local = &mut ShardContext { cx, cluster, store };
        match scanner {
            ScanWaiter::ListKeys(scan) => local.on_list_page(scan, result),
            ScanWaiter::RangeRead(scan) => local.on_range_read_page(scan, result),
            ScanWaiter::Handoff(pass, target) => handoff.on_page(local, pass, target, result),
            ScanWaiter::Scrub(scan_id, _) => scrub.on_page(local, scan_id, result),
            ScanWaiter::Leaf { comparison_id, peer, .. } => {
                anti_entropy.on_leaf_page(local, peer, comparison_id, result);
            }
            ScanWaiter::CatchUp(number, peer) => anti_entropy.on_catch_up_page(local, peer, number, result),
            ScanWaiter::CompareRange(scan) => local.on_compare_page(&scan, result),
            ScanWaiter::IndexPass => local.on_index_pass_page(result),
            ScanWaiter::Dropping(partition) => cleanup.on_page(local, partition, result),
        }
    }

    // Node-wide events.

    pub(crate) fn on_peer_up(&mut self, cluster: &ClusterState, peer: NodeId) {
        let Self { cx, store, coordinator, handoff, anti_entropy, .. } = self;
        let local = &mut ShardContext { cx, cluster, store };
        local.cx.resume_transit(peer);
        coordinator.on_stale_replica(local.cx, peer);
        coordinator.wake_watches_at(local, peer);
        handoff.on_peer_up(local, peer);
        anti_entropy.on_peer_up(local, peer);
    }

    pub(crate) fn on_peer_suspect(&mut self, cluster: &ClusterState, peer: NodeId) {
        let Self { cx, store, coordinator, .. } = self;
        coordinator.on_peer_suspect(&mut ShardContext { cx, cluster, store }, peer);
    }

    pub(crate) fn on_peer_down(&mut self, cluster: &ClusterState, peer: NodeId) {
        let Self { cx, store, coordinator, senders, handoff, anti_entropy, .. } = self;
        cx.transit.on_peer_down(peer);
        senders.on_peer_down(cx, peer);
        let local = &mut ShardContext { cx, cluster, store };
        coordinator.on_peer_down(local, peer);
        anti_entropy.on_peer_down(local, peer);
        handoff.on_peer_down(peer);
    }

    /// Notifies anti-entropy that a peer's heartbeat arrived.
    pub(crate) fn on_heartbeat(&mut self, cluster: &ClusterState) {
        let Self { cx, store, anti_entropy, .. } = self;
        anti_entropy.on_heartbeat(&mut ShardContext { cx, cluster, store });
    }

    /// Notifies anti-entropy that `node` is receiving writes that it has missed.
    pub(crate) fn on_catching_up(&mut self, cluster: &ClusterState, node: NodeId) {
        let Self { cx, store, anti_entropy, .. } = self;
        anti_entropy.on_catching_up(&mut ShardContext { cx, cluster, store }, node);
    }

    /// Schedules an early anti-entropy exchange with a peer that is missing data, and lets reads repair it.
    fn on_stale_replica(&mut self, cluster: &ClusterState, peer: NodeId, since: Instant) {
        let Self { cx, store, coordinator, anti_entropy, .. } = self;
        coordinator.on_stale_replica(cx, peer);
        if peer != cx.local_id() {
            anti_entropy.on_stale_replica(&mut ShardContext { cx, cluster, store }, peer, since);
        }
    }

    /// Schedules anti-entropy exchanges after `peer` has lost data.
    pub(crate) fn on_peer_data_loss(&mut self, cluster: &ClusterState, peer: NodeId) {
        let Self { cx, store, anti_entropy, .. } = self;
        anti_entropy.on_peer_data_loss(&mut ShardContext { cx, cluster, store }, Some(peer));
    }

    /// Discards this node's own quorum replies and its recovery progress after a local data loss.
    pub(crate) fn on_data_loss(&mut self, cluster: &ClusterState) {
        let Self { cx, store, coordinator, anti_entropy, .. } = self;
        let local = &mut ShardContext { cx, cluster, store };
        coordinator.exclude_own_replies(local);
        anti_entropy.on_data_loss(local);
    }

    /// Ends the recovery of this shard's partitions from other replicas, because an operator has accepted the
    /// loss of any data still missing. Returns the affected partitions.
    pub(crate) fn accept_loss(&mut self, cluster: &ClusterState) -> Vec<RecoveringPartition> {
        let Self { cx, store, anti_entropy, .. } = self;
        let losses = anti_entropy.recovering_partitions(&ShardContext { cx, cluster, store });
        let lost: Vec<_> = losses.iter().map(|loss| loss.partition).collect();
        if !lost.is_empty() {
            store.finish_recovery(cx, &lost);
        }
        losses
    }

    /// Notifies the cleanup of formerly owned partitions that a cluster layout has become durable.
    pub(crate) fn on_fenced(&mut self, cluster: &ClusterState) {
        let Self { cx, store, cleanup, .. } = self;
        cleanup.on_fenced(&mut ShardContext { cx, cluster, store });
    }

    /// Returns this shard's recovering partitions, with details of the data that they may lack.
    pub(crate) fn recovering_partitions(&mut self, cluster: &ClusterState) -> Vec<RecoveringPartition> {
        let Self { cx, store, anti_entropy, .. } = self;
        anti_entropy.recovering_partitions(&ShardContext { cx, cluster, store })
    }

    /// Returns this shard's partition transfer progress and health.
    pub(crate) fn progress(&mut self, cluster: &ClusterState) -> Progress {
        let Self { cx, store, anti_entropy, .. } = self;
        let mut progress = progress(&ShardContext { cx, cluster, store }, anti_entropy);
        progress.health.large_groups = self.scrub.large_groups(store);
        progress.health.large_collections = self.scrub.large_collections(store, cluster.clock.now_ms(cx.now));
        progress
    }

    /// Updates this shard for a new cluster layout that changes the owners of the partitions in `changed`.
    ///
    /// `has_removed_node` indicates whether the layout removes a node.
    pub(crate) fn on_layout(
        &mut self,
        cluster: &ClusterState,
        changed: &[PartitionId],
        has_removed_node: bool,
    ) {
        let Self { cx, store, coordinator, anti_entropy, .. } = self;
        let local = &mut ShardContext { cx, cluster, store };
        anti_entropy.on_layout(local, changed);
        if has_removed_node {
            local.cx.transit.retain_peers(|peer| !cluster.map.layout().is_removed(peer));
            anti_entropy.on_peer_data_loss(local, None);
        }
        coordinator.on_layout(local, changed);
    }

    /// Restarts background work after a partition split.
    pub(crate) fn reset_after_split(&mut self, cluster: &ClusterState) {
        let Self { cx, store, anti_entropy, cleanup, scrub, .. } = self;
        anti_entropy.reset_after_split(&mut ShardContext { cx, cluster, store });
        *cleanup = PartitionCleanup::default();
        scrub.reset_after_split();
    }

    /// Handles the requests that were deferred until a newer layout arrived.
    pub(crate) fn process_deferred(&mut self, cluster: &ClusterState) {
        for (from, id, message) in self.deferred.take_all() {
            self.on_message(cluster, from, id, message);
        }
    }

    /// Starts inbound partition transfers on this shard, and continues handing over and deleting the
    /// partitions that this node no longer owns. Returns `true` if former partitions remain to be drained or
    /// deleted.
    pub(crate) fn drive_transfers(&mut self, cluster: &ClusterState) -> bool {
        let Self { cx, store, anti_entropy, cleanup, .. } = self;
        let local = &mut ShardContext { cx, cluster, store };
        anti_entropy.start_transfers(local);
        let has_former_partitions =
            local.store.next_to_drop().is_some() || local.store.former_partitions().next().is_some();
        cleanup.on_timer(local);
        has_former_partitions
    }

    fn on_timer(&mut self, cluster: &ClusterState, timer: Timer) {
        let Self { cx, store, coordinator, handoff, anti_entropy, scrub, .. } = self;
        let local = &mut ShardContext { cx, cluster, store };
        match timer {
            Timer::HandoffRound => handoff.on_round(local),
            Timer::Gc => {
                anti_entropy.on_gc_timer(local);
                coordinator.refill_rewrites(local);
                scrub.on_timer(local);
                local.on_index_timer();
            }
            Timer::Sweep => scrub.drive(local),
            Timer::AntiEntropy => anti_entropy.on_timer(local),
            Timer::Handoff => handoff.on_timer(local),
            Timer::Sender => self.senders.on_timer(cx),
            Timer::Serving => self.serving.on_timer(),
            Timer::WorkerWait => cx.on_worker_wait_timer(),
            Timer::Barrier => cx.on_barrier_timer(),
            Timer::Probe => self.probes.on_timer(cx),
            Timer::Degraded => coordinator.on_degraded_timer(local),
            Timer::Hedge => coordinator.on_hedge_timer(local),
            Timer::Site => coordinator.on_site_timer(local),
            Timer::Silence => coordinator.on_silence_timer(local),
            Timer::Lock(id) => coordinator.on_lock_deadline(local, id),
            Timer::LockRetry(id) => coordinator.on_lock_retry(local, id),
            Timer::GetValue(id) => coordinator.on_get_value_timeout(local, id),
            Timer::GetRetry(id) => coordinator.on_get_retry(local, id),
            Timer::Get(id) => coordinator.on_get_deadline(local, id),
            Timer::Watch(id) => coordinator.on_watch_timer(local, id),
            Timer::Put(id) => coordinator.on_put_deadline(local, id),
            Timer::PutBatch(id) => coordinator.on_put_batch_timer(local, id),
            Timer::Strict(id) => coordinator.on_strict_timer(local, id),
            Timer::Forward(id) => coordinator.on_forward_timer(local, id),
            Timer::Explain(id) => coordinator.on_explain_deadline(local, id),
            Timer::Export(id) => coordinator.on_export_timer(local, id),
            Timer::IndexQuery(id) => coordinator.on_index_query_deadline(local, id),
            Timer::List(id) => coordinator.on_list_deadline(local, id),
            Timer::Heartbeat
            | Timer::Throttle
            | Timer::VerifyDeadline
            | Timer::Provisional
            | Timer::Gossip
            | Timer::Coordination
            | Timer::Properties(_)
            | Timer::Plan
            | Timer::Transfer
            | Timer::Paxos
            | Timer::ReportDeadline
            | Timer::ProgressTimeout => cx.tasks.push_back(GlobalTask::Timer(timer)),
        }
    }
}
