//! The environment shared by a shard's components: configuration, time, randomness, statistics, timers, the
//! commit tracker and the current step's effects.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::num::NonZeroU64;
use std::sync::Arc;

use gramme_api::{HashedKey, HostStatus, MAX_SHARDS, Response, Stats, is_within, shard_of};
use gramme_base::{ClusterVersion, planted};
use gramme_object::Object;
use gramme_quorum::ReplicaError;
use gramme_ring::{KeyHash, NodeId, PartitionId};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{DiskPressure, Priority, ReplicaStatus};
use rand::RngExt;
use rand::rngs::ChaCha8Rng;

use crate::budget::Budget;
use crate::commit_tracker::CommitTracker;
use crate::config::{Config, Limits};
use crate::hybrid_clock::HybridClock;
use crate::ids::{BatchSeq, Instant, RequestId};
use crate::io::{BatchOp, ClientRequestId, Effect, Input, Now, ShardEvent};
use crate::ops::{CommitWaiter, Completion, DurabilityLevel, Rejection, ReplyTo, WriteWaiter, done_status};
use crate::space_use::SpaceUse;
use crate::timers::{Timer, Timers};
use crate::transit::Transit;

const ID_STRIDE: u64 = MAX_SHARDS as u64;
/// The time to live of a reply to another node, in microseconds.
const REPLY_TTL_US: u64 = 10_000_000;
/// How long an awaited disk sync may lag before new puts are rejected, in microseconds.
const MAX_DISK_LAG_US: u64 = 1_000_000;

/// Work that a shard queues to be handled for the whole node: an input, a finished store operation or a
/// timer.
#[derive(Debug)]
pub enum GlobalTask {
    Input(Input),
    Completion(Completion),
    Timer(Timer),
}

/// A write that an owner has not acknowledged, and that no fallback has stored for it.
#[derive(Debug)]
pub struct MissedWrite {
    pub owner: NodeId,
    pub hashed_key: HashedKey,
}

/// A request that ends without a reply from its peer.
#[derive(Debug)]
pub struct FailedRequest {
    pub to: NodeId,
    pub id: RequestId,
    pub error: ReplicaError,
}

/// A shard's environment for running a step: its configuration, clock, timers, commit tracker and pending
/// effects.
#[derive(Debug)]
pub struct StepContext {
    /// The shard's range of the ring. Its prefix is the shard index.
    pub shard_range: PartitionId,
    pub config: Arc<Config>,
    /// This shard's share of the node's limits.
    pub limits: Limits,
    pub now: Now,
    /// The boot time that identifies the node's current incarnation, which is later than that of every
    /// earlier start of the node. A data loss also advances it.
    pub boot: u64,
    /// The [ID](gramme_wire::peer::Heartbeat::process) of this process, which a data loss does not change.
    pub process: u64,
    /// The number of times that this process has lost data. Only the first shard counts them.
    pub data_losses: u64,
    /// The metrics, which no decision may read.
    pub stats: Stats,
    pub budget: Budget,
    pub timers: Timers,
    pub commits: CommitTracker,
    pub transit: Transit,
    /// The lowest version of this shard's batches: the cluster version of the layout that the node has or is storing.
    pub batch_version: ClusterVersion,
    /// The current level of free disk space.
    pub disk_pressure: DiskPressure,
    /// The latest [`Input::GcUrgency`].
    gc_urgency: NonZeroU64,
    pub host: HostStatus,
    /// This shard's share of the latest [`Input::SpareMemory`].
    pub spare_memory_bytes: u64,
    /// The size of the rows that recovering partitions have stored since the disk pressure was last normal.
    recovery_bytes: u64,
    /// The source of the timestamps of this shard's writes.
    pub hybrid_clock: HybridClock,
    /// Submission time of the oldest foreground batch not yet durable, sampled at the start of the step.
    oldest_unsynced_at: Option<Instant>,
    /// The longest foreground commit since [`Self::take_write_latency`], in microseconds.
    longest_commit_us: u64,
    /// The number of client requests that have not received a response yet.
    pub open_requests: usize,
    /// The client requests whose next response is queued in `captured_replies` instead of being sent.
    capturing: BTreeSet<ClientRequestId>,
    /// The responses that [`Self::capture_reply`] has held back, which are waiting to be dispatched.
    pub captured_replies: VecDeque<(ClientRequestId, Response)>,
    /// The finished store operations that are waiting to be dispatched to their requests.
    pub completions: VecDeque<Completion>,
    /// The peers that are missing data, and since when. The shard schedules an early anti-entropy exchange with each.
    pub stale_replicas: BTreeMap<NodeId, Instant>,
    /// The missed writes that are waiting to be passed to anti-entropy.
    pub missed_writes: Vec<MissedWrite>,
    /// The failures that are waiting to be dispatched to their requests.
    pub failed_requests: VecDeque<FailedRequest>,
    /// The peers whose sender of background rows may have work.
    pub due_senders: BTreeSet<NodeId>,
    /// The highest commit log position that this shard has received for each peer and timeline, awaiting
    /// node-wide processing.
    pub peer_positions: BTreeMap<(NodeId, u64), u64>,
    pub tasks: VecDeque<GlobalTask>,
    pub out: Vec<Effect>,
    /// Messages from this node to itself.
    pub loopback: VecDeque<(RequestId, PeerMessage)>,
    pub rng: ChaCha8Rng,
    pub(crate) next_id: u64,
    /// The highest cluster version that this shard knows to be enabled.
    known_version: ClusterVersion,
}

/// Returns the index of the shard, out of 2^`bits`, that must handle `message`.
///
/// A request goes to the shard of its partition, and a reply goes to the shard that sent the request.
pub fn shard_for(bits: u8, id: RequestId, message: &PeerMessage) -> usize {
    if bits == 0 {
        return 0;
    }
    let of_hash = |hash: &u64| shard_of(PartitionId::from_hash(KeyHash(*hash), bits), bits);
    if let PeerMessage::Watch(watched) | PeerMessage::Changed(watched) = message {
        return of_hash(&watched.hash);
    }
    if let PeerMessage::ReadDigests(request) = message {
        return request.hashes.first().map_or(0, of_hash);
    }
    if let PeerMessage::Lock(request) = message {
        return request.keys.first().map_or(0, |locked| of_hash(&locked.hash));
    }
    match message.request_header() {
        Some(header) => shard_of(header.partition, bits),
        // Any shard can scan an index. This one is the sender's own if the node sent the request to itself.
        None if matches!(message, PeerMessage::ScanIndex(_)) => id.shard(bits),
        // These replies are node-wide. Any other shard would forward them to shard 0, which would forward
        // them back indefinitely.
        None if matches!(message, PeerMessage::PropertiesReply(_) | PeerMessage::Progress(_)) => 0,
        // An earlier run may have had more shards.
        None if message.is_reply() => RequestId(id.0 + u64::from(planted!(WrongShard))).shard(bits),
        None => 0,
    }
}

/// Returns the number of client requests that one of `shards` shards admits, if the node admits `max_requests`.
///
/// It is twice an even share, because keys are not requested evenly.
#[must_use]
pub const fn max_requests_per_shard(max_requests: usize, shards: usize) -> usize {
    max_requests.div_ceil(shards.div_ceil(2))
}

impl StepContext {
    /// Creates the environment in which one shard handles inputs, for the node incarnation identified by the
    /// boot time `boot`.
    pub fn new(
        shard_range: PartitionId,
        config: Arc<Config>,
        now: Now,
        boot: u64,
        process: u64,
        mut rng: ChaCha8Rng,
    ) -> Self {
        Self {
            shard_range,
            budget: Budget::new(config.background),
            limits: config.limits.per_shard(shard_range.depth),
            known_version: config.layout.cluster_version(),
            batch_version: config.layout.cluster_version(),
            config,
            now,
            boot,
            process,
            data_losses: 0,
            stats: Stats::default(),
            timers: Timers::default(),
            commits: CommitTracker::default(),
            transit: Transit::default(),
            disk_pressure: DiskPressure::Normal,
            gc_urgency: NonZeroU64::MIN,
            recovery_bytes: 0,
            host: HostStatus::default(),
            spare_memory_bytes: 0,
            hybrid_clock: HybridClock::default(),
            oldest_unsynced_at: None,
            longest_commit_us: 0,
            open_requests: 0,
            capturing: BTreeSet::new(),
            captured_replies: VecDeque::new(),
            completions: VecDeque::new(),
            stale_replicas: BTreeMap::new(),
            missed_writes: Vec::new(),
            failed_requests: VecDeque::new(),
            due_senders: BTreeSet::new(),
            peer_positions: BTreeMap::new(),
            tasks: VecDeque::new(),
            out: Vec::new(),
            loopback: VecDeque::new(),
            next_id: rng.random::<u64>() / ID_STRIDE * ID_STRIDE + u64::from(shard_range.prefix),
            rng,
        }
    }

    /// Starts a step, in which the shard's state machine handles one input, at time `now`.
    ///
    /// The monotonic time never moves backward, even if another thread has already run a step with a later
    /// reading.
    pub fn begin_step(&mut self, now: Now) {
        self.now = now.advance_to(self.now);
        self.oldest_unsynced_at = self.commits.oldest_foreground();
    }

    /// Returns the index of this shard.
    pub const fn shard_index(&self) -> usize {
        self.shard_range.prefix as usize
    }

    /// Returns `true` if `partition` lies in this shard's range of the ring.
    pub fn contains(&self, partition: PartitionId) -> bool {
        is_within(partition, self.shard_range)
    }

    /// Returns this shard's share of the limit on concurrent client requests.
    pub fn max_requests(&self) -> usize {
        max_requests_per_shard(self.config.max_requests, 1 << self.shard_range.depth)
    }

    /// Returns the memory that the object cache shares with the keys that peers have missed, in bytes.
    pub const fn cache_memory_bytes(&self) -> u64 {
        self.limits.cache_bytes.saturating_add(self.spare_memory_bytes)
    }

    /// Returns this node's ID.
    pub fn local_id(&self) -> NodeId {
        self.config.node
    }

    /// Returns a random number from the shard's seeded generator.
    pub fn random(&mut self) -> u64 {
        self.rng.random()
    }

    /// Makes all further random numbers depend on the current wall-clock time.
    pub fn reseed(&mut self) {
        let stream = self.random() ^ self.now.wall_clock_us;
        self.rng.set_stream(stream);
    }

    /// Returns a request ID that this node has not used before, even before a restart. The ID encodes the
    /// shard index.
    pub const fn next_request_id(&mut self) -> RequestId {
        RequestId(self.next_id())
    }

    /// Returns a fresh ID for a local operation, from the same sequence as request IDs.
    pub const fn next_id(&mut self) -> u64 {
        self.next_id = self.next_id.wrapping_add(ID_STRIDE);
        self.next_id
    }

    /// Returns the monotonic time that is `millis` milliseconds from now.
    pub fn deadline_after(&self, millis: u32) -> Instant {
        self.now.monotonic + u64::from(millis) * 1_000
    }

    /// Queues a shard's `event` to be handled later for the whole node, unless an equal event is already
    /// queued.
    ///
    /// Thousands of requests may report the same event for one peer.
    pub fn notify_global(&mut self, event: ShardEvent) {
        let is_same = |task: &GlobalTask| matches!(task, GlobalTask::Input(Input::ShardEvent(other)) if *other == event);
        if !self.tasks.iter().any(is_same) {
            self.defer_to_global(Input::ShardEvent(event));
        }
    }

    /// Passes `input` to another shard of this node.
    pub fn forward_to_shard(&mut self, shard: usize, input: Input) {
        self.out.push(Effect::ForwardToShard { shard, input: Box::new(input) });
    }

    /// Queues an `input` that a shard cannot handle alone, to be handled later for the whole node.
    pub fn defer_to_global(&mut self, input: Input) {
        self.tasks.push_back(GlobalTask::Input(input));
    }

    /// Records that `peer` may be missing data, so that anti-entropy runs with it soon.
    pub fn mark_stale(&mut self, peer: NodeId) {
        self.mark_stale_since(peer, self.now.monotonic);
    }

    /// Records that `peer` may be missing a write from the time `written_at`, so that anti-entropy runs with it soon.
    pub fn mark_stale_since(&mut self, peer: NodeId, written_at: Instant) {
        let since = self.stale_replicas.entry(peer).or_insert(written_at);
        *since = written_at.min(*since);
    }

    /// Lets the sender of background rows for `peer` continue in this step.
    pub fn wake_sender(&mut self, peer: NodeId) {
        self.due_senders.insert(peer);
    }

    /// Records that the cluster version is at least `version`. Debug builds check sent messages against it.
    ///
    /// A peer's message proves this as well as a layout does. A node may have to answer or relay the message
    /// before it has adopted the layout that allowed it.
    pub fn observe_version(&mut self, version: ClusterVersion) {
        self.known_version = self.known_version.max(version);
    }

    /// Sends a message to a node.
    ///
    /// `ttl_us` is the time to live in microseconds, or 0 for no limit. A message to this node is delivered
    /// at the end of the step.
    pub fn send(&mut self, to: NodeId, id: RequestId, ttl_us: u64, message: PeerMessage) {
        debug_assert!(
            message.required_version() <= self.known_version,
            "{} uses a feature that cluster version {} does not allow",
            message.name(),
            self.known_version
        );
        debug_assert!(
            !matches!(message, PeerMessage::Heartbeat(_))
                || message.required_version() == ClusterVersion::FIRST,
            "every release must be able to read a heartbeat, which tells an old node to stop"
        );
        match to == self.local_id() {
            true => self.loopback.push_back((id, message)),
            false => self.out.push(Effect::Send { to, id, ttl_us, message }),
        }
    }

    /// Sends the reply to a request from a peer or from this node.
    pub fn respond(&mut self, reply_to: ReplyTo, message: PeerMessage) {
        self.send(reply_to.node, reply_to.id, REPLY_TTL_US, message);
    }

    /// Makes the next response to `request_id` go to `captured_replies` instead of the client.
    ///
    /// This lets the node run ordinary requests on its own behalf.
    pub fn capture_reply(&mut self, request_id: ClientRequestId) {
        self.capturing.insert(request_id);
    }

    /// Sends the response to a client request, unless it is [captured](Self::capture_reply).
    pub fn reply(&mut self, request_id: ClientRequestId, response: Response) {
        if self.capturing.remove(&request_id) {
            return self.captured_replies.push_back((request_id, response));
        }
        // Each request gets exactly one response.
        debug_assert!(self.open_requests > 0, "responded to {request_id:?}, but no request is open");
        self.open_requests = self.open_requests.saturating_sub(1);
        self.out.push(Effect::Reply { request_id, response });
    }

    // Storage.

    /// Returns `true` if there is enough free disk space to replace a key's stored state `old` with `new`.
    pub fn has_disk_space_to_replace(&self, old: &Object, new: &Object) -> bool {
        self.disk_pressure == DiskPressure::Normal || self.has_disk_space_for(SpaceUse::of(old, new))
    }

    /// Returns the factor by which garbage must be collected earlier than usual. It is unlimited while writes are rejected.
    pub fn gc_urgency(&self) -> NonZeroU64 {
        if self.disk_pressure == DiskPressure::Normal { self.gc_urgency } else { NonZeroU64::MAX }
    }

    /// Records an [`Input::GcUrgency`].
    pub const fn set_gc_urgency(&mut self, urgency: NonZeroU64) {
        self.gc_urgency = urgency;
    }

    /// Records a change of the level of free disk space.
    pub fn set_disk_pressure(&mut self, pressure: DiskPressure) {
        self.disk_pressure = pressure;
        if pressure == DiskPressure::Normal {
            self.recovery_bytes = 0;
        }
    }

    /// Returns `true` if a recovering partition may store a row of `bytes` bytes although disk space is low.
    ///
    /// Otherwise one corrupt block would keep such a node from ever becoming quorum-eligible. Recovery may use an eighth of
    /// the free space, which leaves enough for deletes.
    pub fn take_recovery_space(&mut self, bytes: usize) -> bool {
        let limit = (self.host.disk_free_bytes / 8) >> self.shard_range.depth;
        let fits = self.disk_pressure != DiskPressure::Full && self.recovery_bytes < limit;
        self.recovery_bytes += if fits { bytes as u64 } else { 0 };
        fits
    }

    /// Returns `true` if there is enough free disk space for a write with the given effect.
    ///
    /// Before the key is loaded and the effect is known, pass [`SpaceUse::Frees`] to reject what cannot succeed.
    pub fn has_disk_space_for(&self, space_use: SpaceUse) -> bool {
        space_use.is_accepted(self.disk_pressure)
    }

    /// Submits a batch to the disk and returns its sequence number.
    pub fn commit(
        &mut self,
        mut changes: Vec<BatchOp>,
        level: DurabilityLevel,
        priority: Priority,
    ) -> BatchSeq {
        if self.batch_version >= ClusterVersion::TEST_NEXT && !changes.is_empty() {
            changes.push(BatchOp::TestNext);
        }
        let version = changes.iter().map(BatchOp::required_version).fold(self.batch_version, Ord::max);
        let version = if planted!(BatchVersionTooHigh) { self.config.supported_version } else { version };
        let started_at = (priority == Priority::Foreground).then_some(self.now.monotonic);
        let sequence = self.commits.add(&changes, level, started_at);
        (self.stats.commitlog_pending_bytes, self.stats.commitlog_pending_batches) = self.commits.staged();
        let shard = self.shard_index();
        let sync = level == DurabilityLevel::Synced;
        self.out.push(Effect::Commit { shard, sequence, changes, version, sync, priority });
        sequence
    }

    /// Commits metadata rows and notifies `writer` once they are durable.
    pub fn commit_and_notify(&mut self, rows: Vec<BatchOp>, level: DurabilityLevel, writer: WriteWaiter) {
        let sequence = self.commit(rows, level, Priority::Foreground);
        self.notify_when_durable(sequence, level, writer, done_status(level), Rejection::None);
    }

    /// Returns the sequence number of a batch that reaches the durability `level` only after all writes
    /// submitted so far, submitting an empty batch if needed.
    ///
    /// This is the last batch, or a new empty batch if a sync is required.
    pub fn barrier(&mut self, level: DurabilityLevel) -> BatchSeq {
        let (last, is_durable) = self.commits.last(level);
        if is_durable || level == DurabilityLevel::Written {
            return last;
        }
        self.commit(Vec::new(), level, Priority::Foreground)
    }

    /// Notifies the waiting `writer` once all write batches submitted to the disk so far have reached the
    /// durability `level`.
    pub fn notify_after_barrier(&mut self, writer: WriteWaiter, level: DurabilityLevel) {
        let sequence = self.barrier(level);
        self.notify_when_durable(sequence, level, writer, done_status(level), Rejection::None);
    }

    /// Records that the batches up to `written` and `synced` are durable, and reports their latency to the
    /// throttle.
    pub fn on_committed(&mut self, written: BatchSeq, synced: BatchSeq) {
        let now = self.now.monotonic;
        self.commits.on_committed(written, synced, |started_at| {
            self.budget.throttle.record_latency(now.since(started_at));
            self.longest_commit_us = self.longest_commit_us.max(now.since(started_at));
        });
        (self.stats.commitlog_pending_bytes, self.stats.commitlog_pending_batches) = self.commits.staged();
    }

    /// Returns the time for which the oldest foreground batch has been waiting for the disk, in microseconds.
    pub fn commit_lag_us(&self) -> u64 {
        self.oldest_unsynced_at.map_or(0, |since| self.now.monotonic.since(since))
    }

    /// Returns `true` if a foreground batch has been waiting for the disk for so long that new puts must be rejected.
    pub fn is_disk_lagging(&self) -> bool {
        self.commit_lag_us() >= MAX_DISK_LAG_US
    }

    /// Returns `true` if the disk is lagging and its queue is full. Periodic work must then await its previous batch.
    pub fn is_disk_stalled(&self) -> bool {
        self.is_disk_lagging() && self.commits.is_full(&self.limits, Priority::Foreground, 0, 0)
    }

    /// Returns the longest foreground commit since the previous call, including unfinished ones, in microseconds.
    pub fn take_write_latency(&mut self) -> u64 {
        std::mem::take(&mut self.longest_commit_us).max(self.commit_lag_us())
    }

    // Notifying writers.

    /// Notifies `writer` with `status` once batch `sequence` has reached the durability `level`.
    pub fn notify_when_durable(
        &mut self,
        sequence: BatchSeq,
        level: DurabilityLevel,
        writer: WriteWaiter,
        status: ReplicaStatus,
        rejection: Rejection,
    ) {
        if self.commits.is_durable(sequence, level) {
            self.notify_with(writer, status, rejection);
        } else if !matches!(writer, WriteWaiter::None) {
            self.commits.wait(sequence, level, CommitWaiter::Write(writer, status, rejection));
        }
    }

    /// Queues a notification of a write's `status` for `writer`, the requester that is waiting for it.
    pub fn notify(&mut self, writer: WriteWaiter, status: ReplicaStatus) {
        self.notify_with(writer, status, Rejection::None);
    }

    /// Queues a notification for the waiting `writer` with its write's `status` and `rejection`.
    pub fn notify_with(&mut self, writer: WriteWaiter, status: ReplicaStatus, rejection: Rejection) {
        if !matches!(writer, WriteWaiter::None) {
            self.completions.push_back(Completion::Written { writer, status, rejection });
        }
    }
}

#[cfg(test)]
mod tests {
    use gramme_wire::peer::PropertiesReply;

    use super::*;

    #[test]
    fn global_reply_routes_to_shard_zero_for_any_request_id() {
        let reply = PeerMessage::PropertiesReply(PropertiesReply { versions: Vec::new() });
        assert!((0..ID_STRIDE).all(|id| shard_for(2, RequestId(id), &reply) == 0));
    }
}
