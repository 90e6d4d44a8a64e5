//! Starts and stops simulated nodes, passes inputs to their replicas, and executes the resulting effects.

use gramme_admission::ThrottleConfig;
use gramme_api::SigningKeys;
use gramme_base::{ClusterVersion, planted};
use gramme_replica::Replica;
use gramme_ring::NodeId;
use gramme_step::{BatchSeq, Config, Effect, Input, Instant, Now, RequestId};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{ReplicaStatus, Unsupported};
use rand::RngExt;

use super::slowdown::Slowdown;
use super::{Cluster, HoldRule, MAX_SHARDS, id_of};
use crate::event::Event;
use crate::fault::Fault;
use crate::history::{DataLoss, RuntimeViolation};
use crate::interpreter;
use crate::link::StreamKind;
use crate::network::{Delivery, Packet};
use crate::settings::{START_TIME_US, partitioner};

/// The usual maximum delay of an input forwarded between shards, in microseconds.
const MAX_CROSS_SHARD_DELAY_US: u64 = 300;
/// The interval between scrubs on a simulated node, in microseconds.
const SCRUB_INTERVAL_US: u64 = 20_000_000;

impl Cluster {
    fn time(&self, node: usize) -> Now {
        let wall_clock_us = (START_TIME_US + self.now).saturating_add_signed(self.nodes[node].clock_offset);
        Now { monotonic: Instant(self.now), wall_clock_us }
    }

    /// Starts a node with the data on its disk, if it is not running.
    pub(crate) fn start(&mut self, node: usize) {
        // A removed node may be started by accident, but not at the end of a run.
        let is_removed = self.nodes[node].is_removed && self.ops_left == 0;
        let is_absent = node == self.members() && self.cloned_node.is_none() || is_removed;
        if self.nodes[node].replica.is_some() || is_absent {
            return;
        }
        let config = Config {
            node: self.id(node),
            supported_version: self.nodes[node].release,
            layout: self.initial_layout.clone(),
            partitioner: partitioner(),
            shard_count: 1 << self.random.shards.random_range(0..=MAX_SHARDS.ilog2()),
            signing_keys: SigningKeys { current: (1, [1; 32]), previous: None },
            addresses: (0..self.members()).map(|node| (id_of(node), vec![address_of(node)])).collect(),
            max_requests: self.max_requests(),
            limits: self.limits,
            background: ThrottleConfig::DEFAULT,
            scrub_interval_us: SCRUB_INTERVAL_US,
            metadata: Default::default(),
            is_lost: self.nodes[node].is_new_disk,
            has_had_users: false,
            // The setting must be safe with intact disks. Scenarios have the seed 0.
            allow_provisional_updates: self.nodes[node].accepts_rollback_risk
                || self.settings.seed % 3 == 1 && !self.has_destructive_faults(),
        };
        let now = self.time(node);
        if self.nodes[node].disk.check_version(config.supported_version).is_err() {
            return self.on_start_refused(node, config, now);
        }
        let mut seed = [0; 32];
        seed.fill_with(|| self.random.starts.random());
        if planted!(ReuseDot) {
            seed = [node as u8; 32];
        }
        let mut effects = Vec::new();
        let has_replicas = self.settings.replicas > 1;
        let this = &mut self.nodes[node];
        this.run_id += 1;
        self.starts += 1;
        this.timers = [None; MAX_SHARDS];
        this.has_failed = false;
        let recovered = this.disk.recover(has_replicas);
        match Replica::start(config, recovered, seed, now, &mut effects) {
            Ok(replica) => this.replica = Some(replica),
            // This includes `TooOld`: a store with a newer layout must itself have refused the release.
            Err(error) => {
                return self.record_violation(RuntimeViolation::Protocol(format!(
                    "node {node} failed to start: {error}"
                )));
            }
        }
        self.record_announcement(node, self.id(node), self.nodes[node].release);
        self.run_effects(node, 0, &mut effects);
        let max_delay = if std::mem::take(&mut self.nodes[node].starts_alone) { 5_000_000 } else { 50_000 };
        for other in self.others(node) {
            let after = self.random.nemesis.random_range(100..max_delay);
            self.schedule(after, Event::Connect { between: (node, other) });
        }
    }

    /// Adds a node's counters to the run's totals before its process exits.
    pub(super) fn accumulate_stats(&mut self, node: usize) {
        if let Some(stats) = self.nodes[node].replica.as_ref().map(Replica::stats) {
            self.recovery.keys_collected += stats.gc_keys_collected;
            self.recovery.actors_retired += stats.actors_retired;
            self.recovery.versions_dropped += stats.superseded_versions_dropped;
            self.recovery.corrupt_partitions += stats.partitions_corrupt;
            self.recovery.purged += stats.values_expired;
            self.recovery.late_full_syncs += stats.anti_entropy_full_syncs_raced;
            self.recovery.dropped += stats.partitions_dropped;
            self.recovery.restarted += stats.puts_restarted + stats.gets_restarted;
            self.recovery.deferred += stats.requests_deferred;
        }
    }

    /// Kills a node's process, discarding the batches that it has not written yet.
    pub(crate) fn kill(&mut self, node: usize) {
        self.nodes[node].disk.crash();
        self.stop(node);
    }

    /// Stops a node's process cleanly, which syncs its batches. A paused or failed process can only be killed.
    pub(super) fn shut_down(&mut self, node: usize) {
        let this = &mut self.nodes[node];
        if this.frozen.is_none() && !this.has_failed {
            this.disk.close();
        }
        self.kill(node);
    }

    /// Stops a node's process without changing its disk.
    pub(super) fn stop(&mut self, node: usize) {
        self.accumulate_stats(node);
        let this = &mut self.nodes[node];
        this.replica = None;
        this.frozen = None;
        this.readers = Default::default();
        this.fatal = None;
        this.raised_at = None;
        this.is_too_old = false;
        this.is_stopping = false;
        this.run_id += 1;
        self.pending_requests.retain(|_, pending| !pending.is_at(node));
        for other in (0..self.members()).filter(|other| *other != node) {
            self.network.set_connected(node, other, false);
            self.network.link(node, other).close();
            // Peers detect this after a delay, or when the node restarts.
            let after = self.random.nemesis.random_range(1_000..3_000_000);
            self.schedule(after, Event::DetectDisconnect { between: (node, other) });
        }
    }

    /// Notifies two simulated nodes that their connection is down, unless both are running and can reach each
    /// other again.
    pub(super) fn detect_disconnect(&mut self, a: usize, b: usize) {
        let alive = |node: usize| self.nodes[node].replica.is_some() && self.nodes[node].frozen.is_none();
        if alive(a) && alive(b) && self.network.is_open(a, b) {
            return;
        }
        for (from, to) in [(a, b), (b, a)] {
            self.network.link(from, to).close();
            if self.network.set_connected(from, to, false) {
                self.input(from, Input::PeerDown(self.id(to)));
            }
        }
    }

    /// Connects two nodes, or retries later if the network between them is blocked.
    pub(super) fn connect(&mut self, a: usize, b: usize) {
        if self.nodes[a].replica.is_none() || self.nodes[b].replica.is_none() {
            // The node connects when it starts.
            return;
        }
        if !self.network.is_open(a, b) {
            return self.schedule(100_000, Event::Connect { between: (a, b) });
        }
        for (from, to) in [(a, b), (b, a)] {
            // A new connection closes the old one.
            for process in self.processes(to) {
                self.network.link(from, process).close();
                if self.network.set_connected(from, process, false) {
                    self.input(from, Input::PeerDown(self.id(to)));
                }
            }
        }
        for (from, to) in [(a, b), (b, a)] {
            self.network.set_connected(from, to, true);
            self.input(from, Input::PeerUp(self.id(to)));
        }
    }

    pub(super) fn arrive(&mut self, packet: Packet) {
        let Packet { from, to, run_id, id, method, is_reply, body } = packet;
        // A checksum of each message is enough to distinguish two runs, at a sixth of the cost.
        let mut line = [0; 16];
        line[..8].copy_from_slice(&id.0.to_le_bytes());
        line[8..12].copy_from_slice(&crc32fast::hash(&body).to_le_bytes());
        line[12..].copy_from_slice(&(from as u32 ^ (to as u32) << 16).to_le_bytes());
        self.trace.update(&line);
        if !self.is_alive(to, run_id) || self.ignores(to, from) {
            return;
        }
        let supported =
            self.nodes[to].replica.as_ref().map_or(ClusterVersion::LATEST, Replica::supported_version);
        // All simulated nodes share one decoder, so any other reason for an unsupported message is a bug.
        let is_newer = body.first().is_some_and(|stamp| *stamp > supported.0);
        match PeerMessage::decode(method, body, supported) {
            Ok(mut message) => {
                if let PeerMessage::Heartbeat(heartbeat) = &mut message {
                    self.record_announcement(to, self.id(from), heartbeat.supported_version);
                    if planted!(IgnoreRollback) {
                        heartbeat.recipient_position = None;
                    }
                }
                self.input(to, Input::Message { from: self.id(from), id, message });
            }
            Err(error) if is_newer && error.is_unsupported() => {
                if !is_reply {
                    self.send((to, 0), self.id(from), id, PeerMessage::Unsupported(Unsupported { method }));
                }
            }
            Err(error) => self.record_violation(RuntimeViolation::Protocol(format!(
                "cannot decode a peer message: {error}"
            ))),
        }
    }

    pub(super) fn timer(&mut self, node: usize, run_id: u64, shard: usize) {
        if self.is_alive(node, run_id) && self.nodes[node].timers[shard] == Some(self.now) {
            self.nodes[node].timers[shard] = None;
            self.input_at(node, shard, Input::Timer);
        }
    }

    /// Passes an input event to a simulated node's replica state machine. Peer messages arrive at a random
    /// shard.
    pub(super) fn input(&mut self, node: usize, input: Input) {
        let shard_count = self.nodes[node].replica.as_ref().map_or(1, Replica::shards);
        let shard = match (&input, &self.nodes[node].replica) {
            (Input::Client { request, .. }, Some(replica)) => replica.shard_of(request),
            // A detour through another shard would let the read overtake it, which the driver does not allow.
            (Input::Message { id, message: message @ PeerMessage::Watch(_), .. }, Some(replica)) => {
                replica.shard_for(*id, message)
            }
            (Input::Message { .. }, _) if shard_count > 1 => self.random.shards.random_range(0..shard_count),
            _ => 0,
        };
        self.input_at(node, shard, input);
    }

    /// Passes an input event to one shard of a simulated node, or queues it if the node is paused or another
    /// input is being processed.
    pub(super) fn input_at(&mut self, node: usize, shard: usize, mut input: Input) {
        if planted!(RetrySync) && matches!(input, Input::CommitFailed) {
            return;
        }
        if let Input::Loaded { result, .. } = &mut input
            && planted!(ReadErrorIsAbsent)
        {
            *result = Ok(result.clone().unwrap_or_default());
        }
        if let Some(waiting) = &mut self.nodes[node].frozen {
            return waiting.push_back((shard, input));
        }
        self.inputs.push_back((node, shard, input));
        if self.is_stepping {
            return;
        }
        self.is_stepping = true;
        let mut effects = Vec::new();
        while let Some((node, shard, input)) = self.inputs.pop_front() {
            let now = self.time(node);
            if let Some(replica) = &self.nodes[node].replica {
                replica.lock_shard(shard).step(now, input, &mut effects);
            }
            self.run_effects(node, shard, &mut effects);
            self.check_bounds(node);
            self.limit_trusted_clock(node);
        }
        self.is_stepping = false;
        self.stop_exiting_nodes();
    }

    /// Checks that a simulated node's pending write batches stay within their limit, and tracks changes in
    /// its recovery state and layout.
    ///
    /// Beyond the limit, a node may stage a few metadata records, one record per partition, and one tombstone
    /// GC batch of the key group's keys and the strict keys.
    fn check_bounds(&mut self, node: usize) {
        const MAX_METADATA_BATCHES: u64 = 200;
        let Some(stats) = self.nodes[node].replica.as_ref().map(Replica::stats) else { return };
        self.track_rollback(node, &stats);
        let is_recovering = stats.partitions_recovering > 0;
        if self.nodes[node].is_recovering && !is_recovering {
            self.recovery.recoveries += 1;
            let is_lost = |loss: &DataLoss| loss.node == node && loss.synced;
            let lost = |loss: &&mut DataLoss| is_lost(loss) && loss.repaired_at.is_none();
            for loss in self.history.data_losses.iter_mut().filter(lost) {
                loss.repaired_at = Some(self.now);
            }
        }
        if is_recovering && !self.nodes[node].is_recovering {
            self.probe(node);
        }
        self.nodes[node].is_recovering = is_recovering;
        self.check_layout(node);
        self.nodes[node].was_recovering |= is_recovering;
        let Some(replica) = &self.nodes[node].replica else { return };
        let staged = stats.commitlog_pending_batches;
        let partitions = replica.layout().partitions().len();
        // Each shard may use twice its share of the limit.
        if staged
            > 2 * self.settings.staged as u64
                + MAX_METADATA_BATCHES
                + partitions as u64
                + (self.group.size + self.strict.key_count() as u64).min(256)
        {
            self.record_violation(RuntimeViolation::Unbounded(format!(
                "node {node} has {staged} batches staged"
            )));
        }
    }

    pub(super) fn is_recovering(&self, node: usize) -> bool {
        self.recovering_partitions(node) > 0
    }

    pub(super) fn recovering_partitions(&self, node: usize) -> u64 {
        self.nodes[node].replica.as_ref().map_or(0, |replica| replica.stats().partitions_recovering)
    }

    /// Stops the processes that have reported a fatal error, were removed or are too old.
    fn stop_exiting_nodes(&mut self) {
        for node in 0..self.nodes.len() {
            if self.nodes[node].is_removed
                && self.nodes[node].replica.is_some()
                && self.nodes[node].saw_removal
            {
                self.nodes[node].saw_removal = false;
                self.stop(node);
            }
            if self.nodes[node].is_too_old {
                self.recovery.upgrades.stopped_too_old += 1;
                self.shut_down(node);
                self.restart_upgraded(node);
            }
            if let Some(reason) = self.nodes[node].fatal.take() {
                if !self.nodes[node].has_failed {
                    self.record_violation(RuntimeViolation::Protocol(format!(
                        "node {node} exited without a disk fault: {reason}"
                    )));
                }
                self.kill(node);
                let after = self.random.nemesis.random_range(1_000..1_000_000);
                self.schedule(after, Event::Start(node));
            }
        }
    }

    pub(super) fn wake(&mut self, node: usize) {
        self.nodes[node].resumed_at = self.now;
        let waiting = self.nodes[node].frozen.take().unwrap_or_default();
        for (shard, input) in waiting {
            self.input_at(node, shard, input);
        }
    }

    /// Reports a counter of packets that stands still while `peer` is stopped, paused or cut off, but not while it is slow.
    fn probe_link(&mut self, (node, shard): (usize, usize), peer: NodeId) {
        let other = super::node_of(peer);
        if !self.network.is_connected(node, other) {
            return;
        }
        let is_running = self.nodes[other].replica.is_some() && self.nodes[other].frozen.is_none();
        let packets = if is_running && self.network.is_open(node, other) { self.now } else { 0 };
        let round_trip_us = 2 * self.network.link(node, other).config.latency_us;
        self.input_at(node, shard, Input::LinkProbed { peer, packets, round_trip_us });
    }

    fn run_effects(&mut self, node: usize, shard: usize, effects: &mut Vec<Effect>) {
        let run_id = self.nodes[node].run_id;
        self.check_cluster_version(node);
        for effect in effects.drain(..) {
            match effect {
                Effect::Send { to, id, message, .. } => {
                    self.check_receiver(node, to, &message);
                    self.check_message_version(node, &message);
                    self.send((node, shard), to, id, message);
                }
                Effect::ProbeLink(peer) => self.probe_link((node, shard), peer),
                Effect::Reply { request_id, response } => self.reply(request_id, response),
                Effect::Load { load, hashed_key } => {
                    let result = self.nodes[node].disk.load(&hashed_key);
                    self.complete_read((node, shard), result.is_err(), Input::Loaded { load, result });
                }
                Effect::Scan { scan, rows, after, limit, .. } => {
                    let result = self.read_page(node, &rows, after.as_ref(), limit);
                    self.complete_read((node, shard), result.is_err(), Input::Scanned { scan, result });
                }
                Effect::ReadIndex { read, rows } => {
                    let result = self.nodes[node].disk.read_index(rows);
                    self.complete_read((node, shard), result.is_err(), Input::IndexRead { read, result });
                }
                Effect::RunScripts(job) => {
                    let (result, after) =
                        interpreter::run_job(*job, self.requests_may_fail, &mut self.random.scripts);
                    let after = self.next_script_us.take().unwrap_or(after);
                    let input = Box::new(Input::ScriptsFinished(Box::new(result)));
                    self.schedule(after, Event::Local { node, run_id, shard, input });
                }
                Effect::Commit { shard, sequence, changes, version, sync, .. } => {
                    self.check_batch_version(node, &changes, version);
                    self.commit((node, shard), run_id, changes, version, sync);
                    if planted!(AckBeforeDurable) {
                        let written = sequence;
                        let synced = sequence;
                        let log = sequence.0;
                        let input = Box::new(Input::Committed { written, synced, log });
                        self.schedule(0, Event::Local { node, run_id, shard, input });
                    }
                }
                Effect::Flush => {
                    self.schedule(20, Event::Local { node, run_id, shard, input: Input::Flush.into() });
                }
                Effect::SetTimer(at) => {
                    let at = at.0.max(self.now);
                    self.nodes[node].timers[shard] = Some(at);
                    self.queue.push(at, Event::Timer { node, run_id, shard });
                }
                // Another worker thread handles the input after a delay.
                Effect::ForwardToShard { shard, input } => {
                    let after = self.cross_shard_delay();
                    self.schedule(after, Event::Local { node, run_id, shard, input });
                }
                Effect::Addresses { .. } | Effect::StrictKeys(_) | Effect::Users(_) => {}
                Effect::Removed { .. } => {
                    self.recovery.removed += u64::from(!self.nodes[node].is_removed);
                    self.nodes[node].is_removed = true;
                    self.nodes[node].saw_removal = true;
                }
                Effect::TooOld(error) => self.on_too_old(node, error),
                Effect::SplitBrain if self.split_brain_node.is_some() => {}
                Effect::SplitBrain => self.record_violation(RuntimeViolation::Protocol(
                    "unexpected split brain: two layouts have diverged".to_owned(),
                )),
                Effect::Corruption(partition) => {
                    self.record_violation(RuntimeViolation::Protocol(format!(
                        "node {node} reported corruption in {partition}, which is intact"
                    )));
                }
                Effect::IndexDamaged(_) | Effect::DirectoryDamaged => self.on_index_damaged(node),
                Effect::Fatal(reason) => self.nodes[node].fatal = Some(reason),
            }
        }
    }

    /// Passes the `result` of a disk read to its shard after a delay.
    ///
    /// A transient error is only counted. A corrupt row makes the process exit, and the next startup repairs
    /// the disk.
    fn complete_read(&mut self, (node, shard): (usize, usize), has_failed: bool, result: Input) {
        self.queue_read(node, shard, result);
        let this = &mut self.nodes[node];
        if !has_failed {
        } else if this.disk.fails_reads {
            self.counts.record(Fault::ReadError);
        } else if !planted!(CorruptionAsTransient) {
            this.disk.mark_corrupt();
            this.fatal = Some("a row is corrupt");
            this.has_failed = true;
        }
    }

    fn commit(
        &mut self,
        (node, shard): (usize, usize),
        run_id: u64,
        changes: Vec<gramme_step::BatchOp>,
        version: ClusterVersion,
        sync: bool,
    ) {
        let disk = &mut self.nodes[node].disk;
        disk.submit(shard, changes, version, sync);
        if !disk.is_writing {
            disk.is_writing = true;
            let after = self.random.disk.random_range(10..200) + disk.delay_us;
            self.schedule(after, Event::Written { node, run_id });
        }
    }

    pub(super) fn written(&mut self, node: usize, run_id: u64) {
        if !self.is_alive(node, run_id) {
            return;
        }
        let disk = &mut self.nodes[node].disk;
        disk.is_writing = false;
        match disk.write() {
            Ok(()) => self.report_commits(node),
            Err(_) => {
                self.counts.record(Fault::WriteError);
                self.nodes[node].has_failed = true;
                self.input(node, Input::CommitFailed);
            }
        }
        self.sync_next(node, run_id);
    }

    /// Starts a sync of a simulated node's disk if one is needed and none is in progress.
    fn sync_next(&mut self, node: usize, run_id: u64) {
        if !self.is_alive(node, run_id) {
            return;
        }
        let disk = &mut self.nodes[node].disk;
        if disk.is_busy_syncing() || !disk.needs_sync() {
            return;
        }
        // Batches that no request waits for are synced within a second, or with the next urgent sync.
        let is_urgent = disk.begin_sync();
        let range = if is_urgent { 200..3_000 } else { 300_000..1_000_000 };
        let mut after: u64 = self.random.disk.random_range(range) + disk.delay_us * 4;
        if let Some(Slowdown::Syncs { delay_us }) = self.nodes[node].slowdown {
            after += delay_us;
        }
        let sync = self.nodes[node].disk.sync;
        self.schedule(after, Event::Synced { node, run_id, sync });
    }

    pub(super) fn synced(&mut self, node: usize, run_id: u64, sync: u64) {
        if !self.is_alive(node, run_id) || self.nodes[node].disk.sync != sync {
            return;
        }
        match self.nodes[node].disk.end_sync() {
            Ok(()) => self.report_commits(node),
            Err(_) => {
                self.counts.record(Fault::SyncError);
                self.nodes[node].has_failed = true;
                self.input(node, Input::CommitFailed);
            }
        }
        self.sync_next(node, run_id);
    }

    fn report_commits(&mut self, node: usize) {
        let run_id = self.nodes[node].run_id;
        for shard in 0..self.nodes[node].replica.as_ref().map_or(1, Replica::shards) {
            let (written, synced, log) = self.nodes[node].disk.progress(shard);
            let input = Input::Committed { written: BatchSeq(written), synced: BatchSeq(synced), log };
            match shard {
                0 => self.input_at(node, shard, input),
                _ => {
                    let after = self.random.shards.random_range(0..MAX_CROSS_SHARD_DELAY_US);
                    self.schedule(after, Event::Local { node, run_id, shard, input: Box::new(input) });
                }
            }
        }
    }

    fn send(&mut self, (from, shard): (usize, usize), to: NodeId, id: RequestId, message: PeerMessage) {
        if self.watchers.drops_notifications && matches!(message, PeerMessage::Changed(_)) {
            return;
        }
        let to_node = self.process_of(from, to);
        // Paxos tolerates no acceptor that votes twice. Nodes report the result as a split brain, which has its own fault.
        if matches!(message, PeerMessage::Paxos(_)) && [from, to_node].contains(&self.members()) {
            return;
        }
        self.record_repair_message(&message);
        if matches!(message, PeerMessage::Coordination(_)) {
            self.last_coordination_at = self.now;
        }
        match self.network.send(from, to_node, self.now, &mut self.counts) {
            Delivery::Undelivered { busy } => self.notify_undelivered((from, shard), to_node, id, busy),
            Delivery::Lost => {
                if planted!(SendAgain) && matches!(message, PeerMessage::ForwardReply(_)) {
                    self.notify_undelivered((to_node, 0), from, id, false);
                }
            }
            Delivery::Arrives(first, duplicate_at) => {
                let packet = Packet::new(from, to_node, self.nodes[to_node].run_id, id, &message);
                if self.holds.contains(&HoldRule { name: message.name(), from, to: to_node }) {
                    return self.held.push(packet);
                }
                if !self.network.link(from, to_node).is_transparent(self.now) {
                    let kind = StreamKind::of(&message, packet.body.len());
                    return self.queue_packet(shard, kind, packet, first);
                }
                if let Some(duplicate_at) = duplicate_at {
                    let copy = if planted!(ApplyTwice) {
                        Packet::new(
                            from,
                            to_node,
                            self.nodes[to_node].run_id,
                            id,
                            &with_new_request_id(message),
                        )
                    } else {
                        packet.clone()
                    };
                    self.queue.push(duplicate_at, Event::Arrive(copy));
                }
                self.queue.push(first, Event::Arrive(packet));
            }
        }
    }

    fn cross_shard_delay(&mut self) -> u64 {
        // Occasionally a worker thread is descheduled for a long time.
        let rng = &mut self.random.shards;
        let stall = if rng.random_range(0..200) == 0 { 100 } else { 1 };
        rng.random_range(0..stall * MAX_CROSS_SHARD_DELAY_US)
    }

    fn record_repair_message(&mut self, message: &PeerMessage) {
        match message {
            PeerMessage::HintReply(reply) => {
                let is_done =
                    matches!(reply.header.status, ReplicaStatus::DoneSynced | ReplicaStatus::Superseded);
                self.recovery.hints_delivered += u64::from(is_done);
            }
            PeerMessage::CompareRangeReply(reply) => {
                self.recovery.exchanges += 1;
                self.recovery.objects_transferred += reply.objects.len() as u64;
            }
            _ => {}
        }
    }

    pub(super) fn notify_undelivered(
        &mut self,
        (from, shard): (usize, usize),
        to: usize,
        id: RequestId,
        busy: bool,
    ) {
        let input = Box::new(Input::Undelivered { to: self.id(to), id, busy });
        self.schedule(5, Event::Local { node: from, run_id: self.nodes[from].run_id, shard, input });
    }
}

/// Returns the fake network address of a node.
pub(super) fn address_of(node: usize) -> String {
    format!("10.0.0.{node}:1")
}

/// Changes a forwarded put's request ID, so that the receiver cannot detect it as a duplicate.
fn with_new_request_id(mut message: PeerMessage) -> PeerMessage {
    if let PeerMessage::Forward(forward) = &mut message {
        forward.request ^= 1 << 40;
    }
    message
}
