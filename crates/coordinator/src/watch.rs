//! Coordinates watches: reads that wait until a key or a page of a key group changes (`docs/watches.md`).
//!
//! A stream of events could lose some, and neither a collected tombstone nor an expiry leaves a version to report. A
//! watch therefore compares states. It is a series of ordinary gets or range queries, whose responses are captured
//! until one differs from the client's state. It holds no value between reads.
//!
//! Correctness rests on the periodic read alone. To shorten the delay, the coordinator asks the replicas before each
//! read to report the next change. The request is a separate message, so it does not depend on which replicas a read
//! contacts, or on which owner proposes for a strict key. It precedes the read on each connection, so a replica's
//! change is either part of its reply or reported.
//!
//! One event can wake all watches, which must not overload the node. Watches with the same query therefore form a
//! group that runs one read at a time, and the groups take turns within limits on the number and size of their reads.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use gramme_admission::Permit;
use gramme_api::{ClientGet, ClientWatch, MAX_WAIT_MS, Response};
use gramme_base::{Backoff, debug_panic, planted};
use gramme_object::{ETag, Key};
use gramme_quorum::{GetError, GetOptions, ReplicaError};
use gramme_ring::{KeyHash, NodeId, PartitionId};
use gramme_shard::ShardContext;
use gramme_step::{ClientRequestId, Instant, StepContext, Timer};
use gramme_wire::client::{self, RangeQuery};
use gramme_wire::peer::WatchedHash;
use gramme_wire::{ClientMessage, PeerMessage};

use crate::{Coordinator, failed_at, range};

/// The minimum time between the starts of two reads of a group, in microseconds.
const MIN_INTERVAL_US: u64 = 20_000;
/// The maximum time between the starts of two reads, in microseconds. It leaves half a second for the read itself,
/// so that a change arrives within ten seconds.
const MAX_INTERVAL_US: u64 = 9_500_000;
/// The maximum random amount by which a periodic read starts early, in microseconds.
const JITTER_US: u64 = 750_000;
/// The interval to which the start of a periodic read is rounded down, in microseconds. Reads that start together
/// share wake-ups and packets.
const GRID_US: u64 = 250_000;
/// The delay after a read that failed because of overload, in microseconds.
const BACKOFF_US: Backoff<u64> = Backoff::new(2 * MIN_INTERVAL_US, 1_000_000);
/// The maximum duration of a read, in milliseconds. A longer timeout is spread over several reads, so that a lost
/// message cannot delay the periodic read, and an abandoned read ends soon.
const MAX_READ_MS: u32 = 9_000;
/// The shortest remainder of a timeout that is worth another read, in milliseconds.
const MIN_READ_MS: u32 = 100;
/// The time after which a read gives up its slot and counts as an ordinary request, in microseconds.
const SLOT_US: u64 = 250_000;
/// The number of client requests that a shard admits for each slot.
const REQUESTS_PER_SLOT: usize = 16;
/// The divisor of the node's request memory that limits the expected size of the reads with a slot.
const READ_MEMORY_DIVISOR: u64 = 32;
/// The divisor of the node's request memory that limits the size of the responses that one read produces.
const RESPONSE_MEMORY_DIVISOR: u64 = 8;
/// The estimated size of a key's result without its values, in bytes.
const RESULT_OVERHEAD_BYTES: usize = 256;

/// The ID under which a group runs its reads and timers. These IDs count down from the maximum, so they differ from
/// those of clients, which count up.
type GroupId = ClientRequestId;

/// The watches that one shard coordinates.
#[derive(Debug, Default)]
pub(crate) struct Watches {
    groups: BTreeMap<GroupId, Box<Group>>,
    /// The group of each watch.
    by_watch: BTreeMap<ClientRequestId, GroupId>,
    /// The groups that have watches, by hash and encoded query.
    by_query: BTreeMap<(KeyHash, Bytes), GroupId>,
    /// The groups whose read is due, in the order in which they became due.
    queue: BTreeSet<(Instant, GroupId)>,
    /// The groups whose read holds a slot, each with the expected size of the result in bytes.
    slots: BTreeMap<GroupId, u64>,
    /// The sum of the sizes in `slots`.
    slot_bytes: u64,
    groups_created: u64,
}

/// The watches that have the same key, range and options, and therefore share their reads.
#[derive(Debug)]
struct Group {
    hash: KeyHash,
    query: Bytes,
    /// The watches, oldest first. A group without watches remains only until its read ends.
    watches: BTreeMap<ClientRequestId, Box<PendingWatch>>,
    stage: Stage,
    /// The number of reads that have started.
    reads: u64,
    /// The time at which the last read started.
    read_at: Instant,
    /// The earliest time at which the next read may start.
    not_before: Instant,
    /// The current backoff after overload, in microseconds.
    backoff_us: Backoff<u64>,
    /// The part of the timeout that reads have used up by reaching [`MAX_READ_MS`], in milliseconds.
    spent_ms: u32,
    /// The size of the last successful result, in bytes.
    result_bytes: u64,
    /// The error of the last read, if it failed.
    error: Option<GetError>,
}

#[derive(Debug)]
struct PendingWatch {
    request: ClientWatch,
    /// The number of reads that the group had started when the watch arrived. Their results may be older than the
    /// client's state.
    earlier_reads: u64,
    /// Whether a read has succeeded for this watch.
    has_read: bool,
    /// The time from which any result ends the watch.
    deadline: Instant,
    _memory: Permit<u64>,
}

impl PendingWatch {
    /// Returns the time at which the watch fails if no read has ended it.
    fn fails_at(&self) -> Instant {
        self.deadline + u64::from(self.request.options.timeout_ms) * 1_000
    }
}

#[derive(Clone, Copy, Debug)]
enum Stage {
    /// A timer starts the next read at this time.
    Sleeping(Instant),
    /// The next read has been due since this time.
    Queued(Instant),
    /// A read is in flight. If `is_woken` is set, its result may already be out of date.
    Reading { is_woken: bool },
}

impl Watches {
    /// Returns `true` if no watch is waiting, and no read for a watch is in flight.
    pub(crate) fn is_empty(&self) -> bool {
        let Self { groups, by_watch, by_query, queue, slots, slot_bytes, groups_created: _ } = self;
        let references = by_watch.len() + by_query.len() + queue.len() + slots.len();
        debug_assert!(!groups.is_empty() || (references == 0 && *slot_bytes == 0), "{self:?}");
        groups.is_empty()
    }

    /// Returns the group for the query of `request`, creating it if necessary.
    fn group_for(&mut self, hash: KeyHash, request: &ClientWatch) -> GroupId {
        let ClientWatch { key, key_range, options, .. } = request.clone();
        let mut encoded = Vec::new();
        ClientMessage::Watch(client::Watch { key, key_range, options, tag: None, wait_ms: 0 })
            .encode(&mut encoded);
        let query = Bytes::copy_from_slice(&encoded);
        *self.by_query.entry((hash, query.clone())).or_insert_with(|| {
            self.groups_created += 1;
            let id = ClientRequestId(u64::MAX - self.groups_created);
            self.groups.insert(id, Box::new(Group::new(hash, query)));
            id
        })
    }

    /// Schedules the next read of a group as early as possible, because its state may have changed.
    fn wake(&mut self, cx: &mut StepContext, id: GroupId) {
        let Some(group) = self.groups.get_mut(&id) else { return debug_panic!("the group has ended") };
        match group.stage {
            Stage::Sleeping(until) => {
                let at = until.min(group.not_before);
                cx.timers.cancel(until, Timer::Watch(id));
                self.schedule(cx, id, at);
            }
            Stage::Queued(_) => {}
            Stage::Reading { .. } => {
                group.stage = Stage::Reading { is_woken: !planted!(IgnoreWakeDuringRead) }
            }
        }
    }

    fn schedule(&mut self, cx: &mut StepContext, id: GroupId, at: Instant) {
        let Some(group) = self.groups.get_mut(&id) else { return debug_panic!("the group has ended") };
        let now = cx.now.monotonic;
        if at > now {
            group.stage = Stage::Sleeping(at);
            cx.timers.set(at, Timer::Watch(id));
        } else {
            group.stage = Stage::Queued(now);
            self.queue.insert((now, id));
        }
    }

    /// Removes the next group from the queue and gives it a slot, if the limits allow. One read is always allowed.
    fn acquire_slot(&mut self, cx: &mut StepContext) -> Option<GroupId> {
        let &(_, id) = self.queue.first()?;
        let bytes = self.groups.get(&id).map_or(0, |group| group.result_bytes);
        let max_bytes =
            cx.limits.in_flight_bytes / READ_MEMORY_DIVISOR / u64::from(cx.config.shard_count.max(1));
        let is_full = self.slots.len() >= cx.max_requests().div_ceil(REQUESTS_PER_SLOT)
            || self.slot_bytes + bytes > max_bytes;
        if is_full && !self.slots.is_empty() {
            return None;
        }
        self.queue.pop_first();
        self.slots.insert(id, bytes);
        self.slot_bytes += bytes;
        cx.timers.set(cx.now.monotonic + SLOT_US, Timer::Watch(id));
        Some(id)
    }

    /// Makes the read of a group count as an ordinary open request, if it still holds a slot.
    fn release_slot(&mut self, cx: &mut StepContext, id: GroupId) {
        if let Some(group) = self.groups.get(&id)
            && let Some(bytes) = self.slots.remove(&id)
        {
            self.slot_bytes -= bytes;
            cx.timers.cancel(group.read_at + SLOT_US, Timer::Watch(id));
            cx.open_requests += 1;
        }
    }

    /// Removes a watch and sends its response. The last watch of a group also ends the group.
    fn complete(&mut self, cx: &mut StepContext, watch_id: ClientRequestId, response: Response) {
        let Some(id) = self.by_watch.remove(&watch_id) else { return debug_panic!("the watch has ended") };
        let Some(group) = self.groups.get_mut(&id) else { return debug_panic!("the group has ended") };
        if let Some(watch) = group.watches.remove(&watch_id) {
            cx.timers.cancel(watch.deadline, Timer::Watch(watch_id));
            cx.timers.cancel(watch.fails_at(), Timer::Watch(watch_id));
        }
        cx.stats.watches = self.by_watch.len() as u64;
        cx.open_requests += 1;
        cx.reply(watch_id, response);
        if !group.watches.is_empty() {
            return;
        }
        self.by_query.remove(&(group.hash, group.query.clone()));
        match group.stage {
            Stage::Reading { .. } => return self.release_slot(cx, id),
            Stage::Sleeping(until) => cx.timers.cancel(until, Timer::Watch(id)),
            Stage::Queued(since) => {
                self.queue.remove(&(since, id));
            }
        }
        self.groups.remove(&id);
    }

    /// Returns the watch `watch_id` with its group.
    fn find(&self, watch_id: ClientRequestId) -> Option<(GroupId, &Group, &PendingWatch)> {
        let id = *self.by_watch.get(&watch_id)?;
        let group: &Group = self.groups.get(&id)?;
        let watch: &PendingWatch = group.watches.get(&watch_id)?;
        Some((id, group, watch))
    }
}

impl Group {
    /// Creates a group that sleeps until it is woken.
    const fn new(hash: KeyHash, query: Bytes) -> Self {
        Self {
            hash,
            query,
            watches: BTreeMap::new(),
            stage: Stage::Sleeping(Instant(u64::MAX)),
            reads: 0,
            read_at: Instant(0),
            not_before: Instant(0),
            backoff_us: BACKOFF_US,
            spent_ms: 0,
            result_bytes: 0,
            error: None,
        }
    }

    /// Records the response to a read. Returns the watches that it ends, and the time of the next read.
    fn on_read(
        &mut self,
        local: &mut ShardContext<'_>,
        response: &Response,
        is_woken: bool,
    ) -> (Vec<ClientRequestId>, Instant) {
        let now = local.cx.now.monotonic;
        self.error = match response {
            Response::Get(Err(error)) | Response::Range(Err(error)) => Some(error.clone()),
            _ => None,
        };
        // A range query rounds its timeout down to whole milliseconds.
        let has_timed_out =
            self.error.is_some() && now.since(self.read_at) >= u64::from(MAX_READ_MS - 1) * 1_000;
        let timeout_ms = self.watches.values().next().map_or(0, |watch| watch.request.options.timeout_ms);
        if has_timed_out && timeout_ms.saturating_sub(self.spent_ms) >= MAX_READ_MS + MIN_READ_MS {
            self.spent_ms += MAX_READ_MS;
            return (Vec::new(), now);
        }
        self.spent_ms = 0;
        let is_overload = self.error.as_ref().is_some_and(involves_overload);
        if is_overload {
            let delay_us = self.backoff_us.advance();
            self.not_before = now + (delay_us - local.cx.random() % (delay_us / 2));
        } else {
            self.backoff_us = BACKOFF_US;
        }
        let bytes = result_bytes(response);
        if self.error.is_none() {
            self.result_bytes = bytes;
        }

        let etag = ClientWatch::etag_of(response);
        let max_responses = (local.cx.limits.in_flight_bytes / RESPONSE_MEMORY_DIVISOR / bytes.max(1)).max(1);
        let mut ended = Vec::new();
        let mut is_urgent = is_woken || self.error.is_some();
        for (id, watch) in self.watches.iter_mut().filter(|(_, watch)| watch.earlier_reads < self.reads) {
            watch.has_read |= self.error.is_none();
            let may_wait = (is_overload && watch.has_read) || watch.request.is_unchanged(response, &etag);
            if may_wait && now < watch.deadline {
                continue;
            }
            if ended.len() as u64 == max_responses {
                // The remaining watches receive the result of the next read.
                is_urgent = true;
                break;
            }
            ended.push(*id);
        }
        if is_urgent {
            return (ended, self.not_before);
        }
        let periodic = self.read_at + (MAX_INTERVAL_US - local.cx.random() % JITTER_US);
        let periodic = Instant(periodic.0 - periodic.0 % GRID_US);
        let expiry = next_expiry(local, response);
        (ended, expiry.map_or(periodic, |expiry| expiry.clamp(self.not_before, periodic)))
    }
}

impl Coordinator {
    /// Starts a client's watch of a key or a page.
    pub fn start_watch(
        &mut self,
        local: &mut ShardContext<'_>,
        watch_id: ClientRequestId,
        mut request: ClientWatch,
    ) {
        let cx = &mut *local.cx;
        let Some(memory) =
            self.memory.try_acquire_watch(request.client, held_bytes(&request), cx.limits.watch_bytes)
        else {
            cx.stats.watches_rejected += 1;
            return cx.reply(watch_id, error_response(&request, GetError::Overloaded));
        };
        copy_buffers(&mut request);
        let id = self.watches.group_for(local.cluster.map.hash_key(request.key.clone()).hash, &request);
        let Some(group) = self.watches.groups.get_mut(&id) else {
            return debug_panic!("the group has ended");
        };
        // Watches have their own limit.
        cx.open_requests -= 1;
        let deadline = cx.deadline_after(request.wait_ms.min(MAX_WAIT_MS));
        cx.timers.set(deadline, Timer::Watch(watch_id));
        let watch =
            PendingWatch { request, earlier_reads: group.reads, has_read: false, deadline, _memory: memory };
        group.watches.insert(watch_id, Box::new(watch));
        self.watches.by_watch.insert(watch_id, id);
        cx.stats.watches = self.watches.by_watch.len() as u64;
        self.watches.wake(cx, id);
        self.start_watch_reads(local);
    }

    /// Starts the reads that are due, as long as slots are available.
    fn start_watch_reads(&mut self, local: &mut ShardContext<'_>) {
        while let Some(id) = self.watches.acquire_slot(local.cx) {
            let Some(group) = self.watches.groups.get_mut(&id) else {
                return debug_panic!("the group has ended");
            };
            let Some(watch) = group.watches.values().next() else {
                return debug_panic!("a queued group has no watch");
            };
            debug_assert!(matches!(group.stage, Stage::Queued(_)), "only a queued group starts a read");
            let request = &watch.request;
            let timeout_ms = request.options.timeout_ms.saturating_sub(group.spent_ms).min(MAX_READ_MS);
            let options = GetOptions { timeout_ms, ..request.options.clone() };
            let key = request.key.clone();
            let key_range = request.key_range.clone();
            let now = local.cx.now.monotonic;
            group.read_at = now;
            group.not_before = now + MIN_INTERVAL_US;
            group.stage = Stage::Reading { is_woken: false };
            group.reads += 1;
            register(local, group.hash);
            local.cx.stats.watch_reads += 1;
            local.cx.capture_reply(id);
            match key_range {
                Some(key_range) => {
                    self.start_range(local, id, RangeQuery { prefix: key, key_range, options });
                }
                None => self.start_unordered_get(local, id, ClientGet::new(key, options)),
            }
        }
    }

    /// Handles the response to the read `id` of a group of watches, by passing it to the clients for which it is new
    /// and scheduling the next read.
    pub(crate) fn on_watch_read(
        &mut self,
        local: &mut ShardContext<'_>,
        id: ClientRequestId,
        response: &Response,
    ) {
        self.watches.release_slot(local.cx, id);
        let Some(group) = self.watches.groups.get_mut(&id) else {
            return debug_panic!("the group has ended");
        };
        debug_assert!(matches!(group.stage, Stage::Reading { .. }), "the group has no read in flight");
        local.cx.open_requests -= 1;
        if group.watches.is_empty() {
            self.watches.groups.remove(&id);
        } else {
            let is_woken = matches!(group.stage, Stage::Reading { is_woken: true });
            let (ended, next_at) = group.on_read(local, response, is_woken);
            self.watches.schedule(local.cx, id, next_at);
            for watch_id in ended {
                self.watches.complete(local.cx, watch_id, response.clone());
            }
        }
        self.start_watch_reads(local);
    }

    /// Handles the deadline of the watch `id`, or the timer of the group of watches `id`.
    pub fn on_watch_timer(&mut self, local: &mut ShardContext<'_>, id: ClientRequestId) {
        let cx = &mut *local.cx;
        let now = cx.now.monotonic;
        if let Some((group_id, group, watch)) = self.watches.find(id) {
            if now < watch.fails_at() {
                cx.timers.set(watch.fails_at(), Timer::Watch(id));
                // A read in flight serves as the last one.
                if matches!(group.stage, Stage::Sleeping(_)) {
                    self.watches.wake(cx, group_id);
                }
            } else {
                let error = group.error.clone().unwrap_or_else(|| match group.stage {
                    Stage::Queued(_) => GetError::Overloaded,
                    _ => GetError::Unavailable(failed_at(cx.local_id(), ReplicaError::Timeout)),
                });
                let response = error_response(&watch.request, error);
                self.watches.complete(cx, id, response);
            }
        } else if let Some(group) = self.watches.groups.get(&id) {
            // Another timer of the same step may have changed the stage.
            match group.stage {
                Stage::Sleeping(at) if now >= at => self.watches.schedule(cx, id, at),
                Stage::Reading { .. } if now >= group.read_at + SLOT_US => self.watches.release_slot(cx, id),
                _ => {}
            }
        }
        self.start_watch_reads(local);
    }

    /// Ends a watch whose client no longer waits.
    pub fn cancel_watch(&mut self, local: &mut ShardContext<'_>, id: ClientRequestId) {
        let Some((_, _, watch)) = self.watches.find(id) else { return };
        let response = error_response(&watch.request, GetError::Other);
        self.watches.complete(local.cx, id, response);
        self.start_watch_reads(local);
    }

    /// Wakes the watches of `hash`, because a replica has reported a change.
    pub fn on_changed(&mut self, local: &mut ShardContext<'_>, hash: KeyHash) {
        local.cx.stats.watch_notifications += 1;
        let of_hash =
            self.watches.by_query.range((hash, Bytes::new())..).take_while(|((other, _), _)| *other == hash);
        for id in of_hash.map(|(_, id)| *id).collect::<Vec<_>>() {
            self.watches.wake(local.cx, id);
        }
        self.start_watch_reads(local);
    }

    /// Wakes the watches of the keys that `node` owns, because it went down or came up and may not report changes.
    pub fn wake_watches_at(&mut self, local: &mut ShardContext<'_>, node: NodeId) {
        let cluster = local.cluster;
        self.wake_watches(local, |partition| cluster.map.layout().is_any_owner(partition, node));
    }

    /// Wakes the watches whose partition matches `is_affected`.
    pub(crate) fn wake_watches(
        &mut self,
        local: &mut ShardContext<'_>,
        is_affected: impl Fn(PartitionId) -> bool,
    ) {
        let layout = local.cluster.map.layout();
        let affected =
            self.watches.by_query.iter().filter(|((hash, _), _)| is_affected(layout.partition_of(*hash)));
        for id in affected.map(|(_, id)| *id).collect::<Vec<_>>() {
            self.watches.wake(local.cx, id);
        }
        self.start_watch_reads(local);
    }
}

/// Returns `true` if this node or any replica rejected a read because of load.
fn involves_overload(error: &GetError) -> bool {
    match error {
        GetError::Unavailable(not_met) => {
            not_met.failed.iter().any(|(_, failure)| *failure == ReplicaError::Overloaded)
        }
        _ => *error == GetError::Overloaded,
    }
}

/// Returns the approximate size of the result of a read, in bytes.
fn result_bytes(response: &Response) -> u64 {
    let bytes: usize = match response {
        Response::Get(Ok(found)) => RESULT_OVERHEAD_BYTES + range::bytes(found),
        Response::Range(Ok(page)) => page
            .items
            .iter()
            .map(|(key, found)| RESULT_OVERHEAD_BYTES + key.as_bytes().len() + range::bytes(found))
            .sum(),
        _ => 0,
    };
    bytes as u64
}

/// Asks the owners of `hash` to report its next change, and one fallback for each owner that is not alive.
fn register(local: &mut ShardContext<'_>, hash: KeyHash) {
    let cluster = local.cluster;
    let partition = cluster.map.layout().partition_of(hash);
    let is_alive = |node: &NodeId| cluster.link(*node).is_alive();
    let missing = cluster.map.all_owners(partition).filter(|owner| !is_alive(owner)).count();
    let fallbacks = if missing > 0 { cluster.map.fallbacks(partition) } else { &[] };
    let fallbacks = fallbacks.iter().copied().filter(is_alive).take(missing);
    for node in cluster.map.all_owners(partition).chain(fallbacks) {
        let id = local.cx.next_request_id();
        local.cx.send(node, id, MAX_INTERVAL_US, PeerMessage::Watch(WatchedHash { hash: hash.0 }));
    }
}

/// Returns the time at which to read again because a value in `response` expires.
fn next_expiry(local: &ShardContext<'_>, response: &Response) -> Option<Instant> {
    let expires_at_ms = match response {
        Response::Get(Ok(found)) => found.object.next_expiry(),
        Response::Range(Ok(page)) => {
            page.items.iter().filter_map(|(_, found)| found.object.next_expiry()).min()
        }
        _ => None,
    }?;
    // A strict key expires by the clock of its proposer, which may be behind. If the expiry is overdue, the interval
    // doubles with each read.
    let millis = expires_at_ms.abs_diff(local.cluster.clock.now_ms(local.cx.now));
    Some(local.cx.now.monotonic + millis.saturating_add(1).saturating_mul(1_000))
}

fn error_response(request: &ClientWatch, error: GetError) -> Response {
    if request.key_range.is_some() { Response::Range(Err(error)) } else { Response::Get(Err(error)) }
}

/// Returns the memory that the keys, ETags and contexts of a watch use, in bytes.
fn held_bytes(request: &ClientWatch) -> usize {
    let after = request.key_range.iter().flat_map(|key_range| &key_range.after);
    let keys = after.chain([&request.key]).map(|key| key.as_bytes().len());
    let precondition = &request.precondition;
    let tags =
        precondition.if_match.iter().chain(&precondition.if_none_match).flatten().map(|tag| match tag {
            ETag::Any => size_of::<ETag>(),
            ETag::Strong(text) | ETag::Weak(text) => size_of::<ETag>() + text.len(),
        });
    let contexts = request.options.session.iter().map(|context| size_of::<Bytes>() + context.len());
    keys.chain(tags).chain(contexts).sum()
}

/// Copies the keys and contexts of a watch, which would otherwise keep a whole receive buffer alive for minutes.
fn copy_buffers(request: &mut ClientWatch) {
    let after = request.key_range.iter_mut().flat_map(|key_range| &mut key_range.after);
    for key in after.chain([&mut request.key]) {
        if let Ok(copy) = Key::new(key.bucket_type(), key.bucket(), key.key()) {
            *key = copy;
        }
    }
    for context in &mut request.options.session {
        *context = Bytes::copy_from_slice(context);
    }
}
