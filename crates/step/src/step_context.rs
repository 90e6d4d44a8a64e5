//! The environment of every part: configuration, time, randomness, counters, timers, the journal, and the effects of this step.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use gramme_admission::AdaptiveThrottle;
use gramme_api::{HostStatus, MAX_SHARDS, Response, Stats, is_within, shard_of};
use gramme_base::planted;
use gramme_object::Timestamp;
use gramme_ring::{NodeId, PartitionId};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{DiskPressure, Priority, ReplicaStatus};
use rand::RngExt;
use rand::rngs::ChaCha8Rng;

use crate::commit_tracker::CommitTracker;
use crate::config::{Config, Limits};
use crate::ids::{BatchSeq, Instant, RequestId};
use crate::io::{BatchOp, ClientRequestId, Effect, Input, Now, ShardEvent};
use crate::ops::{CommitWaiter, Completion, DurabilityLevel, ReplyTo, Superseded, WriteWaiter, done_status};
use crate::timers::{Timer, Timers};

const ID_STRIDE: u64 = MAX_SHARDS as u64;
/// Time to live of an answer to another node, in microseconds.
const REPLY_TTL_US: u64 = 10_000_000;

/// What a lane leaves for the whole node.
#[derive(Debug)]
pub enum GlobalTask {
    Input(Input),
    Completion(Completion),
    Timer(Timer),
}

/// The environment of a step.
#[derive(Debug)]
pub struct StepContext {
    /// The lane's part of the ring. Its prefix is the number of the lane.
    pub shard_range: PartitionId,
    pub config: Arc<Config>,
    /// The lane's share of the node's bounds.
    pub limits: Limits,
    pub now: Now,
    /// The number of this start: a time, later than that of any earlier start. Data loss also begins a new one.
    pub boot: u64,
    /// `boot` as the process began.
    pub first_boot: u64,
    pub stats: Stats,
    /// How fast background work goes.
    pub throttle: AdaptiveThrottle,
    pub timers: Timers,
    pub commits: CommitTracker,
    /// What the disk has room for.
    pub disk_pressure: DiskPressure,
    pub host: HostStatus,
    /// The latest stamp given out or seen.
    pub(crate) timestamp: Timestamp,
    /// Submission time of the oldest foreground batch not yet durable, sampled at the start of the step.
    pub oldest_unsynced_at: Option<Instant>,
    /// Client requests that are not answered yet.
    pub open_requests: usize,
    /// Finished reads and writes, to be handed to the requests that wait for them.
    pub completions: VecDeque<Completion>,
    /// Replicas that lack something. The lane compares with them soon.
    pub stale_replicas: Vec<NodeId>,
    /// How far each start of other nodes was heard to be, since the whole node has last noted it.
    pub peer_positions: BTreeMap<(NodeId, u64), u64>,
    pub tasks: VecDeque<GlobalTask>,
    pub out: Vec<Effect>,
    /// Messages from this node to itself.
    pub loopback: VecDeque<(RequestId, PeerMessage)>,
    pub rng: ChaCha8Rng,
    pub(crate) next_id: u64,
}

/// The lane that a message is for, of 2^`bits`: that of its partition, or of the request that it answers.
pub fn shard_for(bits: u8, id: RequestId, message: &PeerMessage) -> usize {
    match message.request_header() {
        _ if bits == 0 => 0,
        Some(header) => shard_of(header.partition, bits),
        // Answers to the whole node. Any other lane would pass them to lane 0, and get them back for ever.
        None if matches!(message, PeerMessage::PropertiesReply(_) | PeerMessage::Progress(_)) => 0,
        // An earlier start may have had more lanes.
        None if message.is_reply() => ((id.0 + u64::from(planted!(WrongShard))) % (1 << bits)) as usize,
        None => 0,
    }
}

impl StepContext {
    /// The environment of a lane, in the start that `boot` names.
    pub fn new(
        shard_range: PartitionId,
        config: Arc<Config>,
        now: Now,
        boot: u64,
        mut rng: ChaCha8Rng,
    ) -> Self {
        Self {
            shard_range,
            throttle: AdaptiveThrottle::new(config.background),
            limits: config.limits.per_shard(shard_range.depth),
            config,
            now,
            boot,
            first_boot: boot,
            stats: Stats::default(),
            timers: Timers::default(),
            commits: CommitTracker::default(),
            disk_pressure: DiskPressure::Normal,
            host: HostStatus::default(),
            timestamp: Timestamp::default(),
            oldest_unsynced_at: None,
            open_requests: 0,
            completions: VecDeque::new(),
            stale_replicas: Vec::new(),
            peer_positions: BTreeMap::new(),
            tasks: VecDeque::new(),
            out: Vec::new(),
            loopback: VecDeque::new(),
            next_id: rng.random::<u64>() / ID_STRIDE * ID_STRIDE + u64::from(shard_range.prefix),
            rng,
        }
    }

    /// Begins a step. Another thread may have looked at its clock later.
    pub fn begin_step(&mut self, now: Now) {
        self.now = Now { monotonic: self.now.monotonic.max(now.monotonic), ..now };
        self.oldest_unsynced_at = self.commits.oldest_foreground();
    }

    /// The lane's number.
    pub const fn shard_index(&self) -> usize {
        self.shard_range.prefix as usize
    }

    /// Whether a partition lies in the lane's part of the ring.
    pub fn contains(&self, partition: PartitionId) -> bool {
        is_within(partition, self.shard_range)
    }

    /// The lane's share of the limit of concurrent client requests.
    pub fn max_requests(&self) -> usize {
        self.config.max_requests.div_ceil(1 << self.shard_range.depth.saturating_sub(1))
    }

    /// This node.
    pub fn local_id(&self) -> NodeId {
        self.config.node
    }

    pub fn random(&mut self) -> u64 {
        self.rng.random()
    }

    /// A number that no other request of this node has, in this start or an earlier one. It names the lane.
    pub const fn next_request_id(&mut self) -> RequestId {
        RequestId(self.next_id())
    }

    /// The same for work of this node.
    pub const fn next_id(&mut self) -> u64 {
        self.next_id = self.next_id.wrapping_add(ID_STRIDE);
        self.next_id
    }

    /// The monotonic time at which a timeout in milliseconds ends.
    pub fn deadline_after(&self, millis: u32) -> Instant {
        self.now.monotonic + u64::from(millis) * 1_000
    }

    /// Leaves something for the whole node. Thousands of requests may note the same about one peer.
    pub fn notify_global(&mut self, event: ShardEvent) {
        let is_same = |task: &GlobalTask| matches!(task, GlobalTask::Input(Input::ShardEvent(other)) if *other == event);
        if !self.tasks.iter().any(is_same) {
            self.defer_to_global(Input::ShardEvent(event));
        }
    }

    /// Leaves an input for the whole node.
    pub fn defer_to_global(&mut self, input: Input) {
        self.tasks.push_back(GlobalTask::Input(input));
    }

    /// A replica lacks something.
    pub fn mark_stale(&mut self, peer: NodeId) {
        if !self.stale_replicas.contains(&peer) {
            self.stale_replicas.push(peer);
        }
    }

    /// `ttl` is in microseconds; 0 means that the message never expires. A message to this node arrives at the end of the step.
    pub fn send(&mut self, to: NodeId, id: RequestId, ttl_us: u64, message: PeerMessage) {
        match to == self.local_id() {
            true => self.loopback.push_back((id, message)),
            false => self.out.push(Effect::Send { to, id, ttl_us, message }),
        }
    }

    /// Answers another node's request, or one of this node itself.
    pub fn respond(&mut self, reply_to: ReplyTo, message: PeerMessage) {
        self.send(reply_to.node, reply_to.id, REPLY_TTL_US, message);
    }

    pub fn reply(&mut self, request_id: ClientRequestId, response: Response) {
        // Each ticket is answered once.
        debug_assert!(self.open_requests > 0, "{request_id:?} is answered, and nothing is open");
        self.open_requests = self.open_requests.saturating_sub(1);
        self.out.push(Effect::Reply { request_id, response });
    }

    // Stamps.

    /// Keeps our stamps ahead of every plausible stamp. A runaway stamp may arrive by repair and is stored, but does not
    /// advance our own.
    pub fn observe_timestamp(&mut self, timestamp: Timestamp, wall_millis: u64) {
        if !timestamp.is_ahead(wall_millis) {
            self.timestamp = self.timestamp.max(timestamp);
        }
    }

    /// A stamp after all that were seen, unless those are too far ahead of the clock.
    pub fn next_timestamp(&mut self, wall_millis: u64) -> Timestamp {
        let next = self.timestamp.next(wall_millis);
        self.timestamp = if next.is_ahead(wall_millis) { Timestamp::from_millis(wall_millis) } else { next };
        self.timestamp
    }

    // The disk.

    /// Whether the disk has room for a write, with or without a value.
    pub fn has_disk_space_for(&self, has_value: bool) -> bool {
        self.disk_pressure == DiskPressure::Normal || self.disk_pressure == DiskPressure::Low && !has_value
    }

    /// Hands a batch to the disk and returns its number.
    pub fn commit(&mut self, changes: Vec<BatchOp>, level: DurabilityLevel, priority: Priority) -> BatchSeq {
        let started_at = (priority == Priority::Foreground).then_some(self.now.monotonic);
        let sequence = self.commits.add(&changes, level, started_at);
        (self.stats.commitlog_pending_bytes, self.stats.commitlog_pending_batches) = self.commits.staged();
        let (shard, sync) = (self.shard_index(), level == DurabilityLevel::Synced);
        self.out.push(Effect::Commit { shard, sequence, changes, sync, priority });
        sequence
    }

    /// Commits rows that are not objects, and tells the writer when they are durable.
    pub fn commit_and_notify(&mut self, rows: Vec<BatchOp>, level: DurabilityLevel, writer: WriteWaiter) {
        let sequence = self.commit(rows, level, Priority::Foreground);
        self.notify_when_durable(sequence, level, writer, done_status(level), Superseded::default());
    }

    /// A batch that is durable to `level` only when everything before it is: the last one, or a new empty one
    /// that asks for a sync.
    pub fn barrier(&mut self, level: DurabilityLevel) -> BatchSeq {
        let (last, is_durable) = self.commits.last(level);
        if is_durable || level == DurabilityLevel::Written {
            return last;
        }
        self.commit(Vec::new(), level, Priority::Foreground)
    }

    /// Tells the writer when all that is staged now is durable.
    pub fn notify_after_barrier(&mut self, writer: WriteWaiter, level: DurabilityLevel) {
        let sequence = self.barrier(level);
        self.notify_when_durable(sequence, level, writer, done_status(level), Superseded::default());
    }

    pub fn on_committed(&mut self, written: BatchSeq, synced: BatchSeq) {
        let now = self.now.monotonic;
        self.commits
            .on_committed(written, synced, |started_at| self.throttle.record_latency(now.since(started_at)));
        (self.stats.commitlog_pending_bytes, self.stats.commitlog_pending_batches) = self.commits.staged();
    }

    // Telling writers.

    pub fn notify_when_durable(
        &mut self,
        sequence: BatchSeq,
        level: DurabilityLevel,
        writer: WriteWaiter,
        status: ReplicaStatus,
        superseded: Superseded,
    ) {
        if self.commits.is_durable(sequence, level) {
            self.notify_superseded(writer, status, superseded);
        } else if !matches!(writer, WriteWaiter::None) {
            self.commits.wait(sequence, level, CommitWaiter::Write(writer, status, superseded));
        }
    }

    pub fn notify(&mut self, writer: WriteWaiter, status: ReplicaStatus) {
        self.notify_superseded(writer, status, Superseded::default());
    }

    pub fn notify_superseded(&mut self, writer: WriteWaiter, status: ReplicaStatus, superseded: Superseded) {
        if !matches!(writer, WriteWaiter::None) {
            self.completions.push_back(Completion::Written { writer, status, superseded });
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
