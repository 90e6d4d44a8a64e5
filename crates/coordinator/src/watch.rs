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

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use gramme_api::{ClientGet, ClientWatch, MAX_WAIT_MS, Response};
use gramme_base::planted;
use gramme_gossip::MemberState;
use gramme_object::{ETag, Key};
use gramme_quorum::GetError;
use gramme_ring::{KeyHash, NodeId, PartitionId};
use gramme_shard::ShardContext;
use gramme_step::{ClientRequestId, Instant, StepContext, Timer};
use gramme_wire::PeerMessage;
use gramme_wire::client::RangeQuery;
use gramme_wire::peer::WatchedHash;

use crate::Coordinator;
use crate::memory::MemoryPermit;

/// The minimum time between the starts of two reads of a watch, in microseconds.
const MIN_INTERVAL_US: u64 = 20_000;
/// The maximum time between the starts of two reads, in microseconds. It leaves half a second for the read itself,
/// so that a change arrives within ten seconds.
const MAX_INTERVAL_US: u64 = 9_500_000;
/// The maximum amount by which a periodic read starts early, in microseconds.
const JITTER_US: u64 = 1_000_000;
/// The number of client requests that a shard admits for each concurrent read of a watch. One event can wake all
/// watches, which must not overload the node.
const REQUESTS_PER_READ: usize = 16;

/// The watches that one shard coordinates.
#[derive(Debug, Default)]
pub(crate) struct Watches {
    by_id: BTreeMap<ClientRequestId, Box<PendingWatch>>,
    by_hash: BTreeSet<(KeyHash, ClientRequestId)>,
    /// The watches whose read is due, in the order in which they became due.
    queue: BTreeSet<(Instant, ClientRequestId)>,
    /// The number of reads in flight.
    reads: usize,
}

#[derive(Debug)]
struct PendingWatch {
    request: ClientWatch,
    hash: KeyHash,
    deadline: Instant,
    /// The time at which the last read started.
    read_at: Instant,
    stage: Stage,
    _memory: MemoryPermit,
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
    /// Schedules the next read of a watch as early as possible, because its state may have changed.
    fn wake(&mut self, cx: &mut StepContext, id: ClientRequestId) {
        let Some(watch) = self.by_id.get_mut(&id) else { return };
        match watch.stage {
            Stage::Sleeping(until) => {
                let at = until.min(watch.read_at + MIN_INTERVAL_US);
                cx.timers.cancel(until, Timer::Watch(id));
                self.schedule(cx, id, at);
            }
            Stage::Queued(_) => {}
            Stage::Reading { .. } => {
                watch.stage = Stage::Reading { is_woken: !planted!(IgnoreWakeDuringRead) }
            }
        }
    }

    fn schedule(&mut self, cx: &mut StepContext, id: ClientRequestId, at: Instant) {
        let Some(watch) = self.by_id.get_mut(&id) else { return };
        let now = cx.now.monotonic;
        if at > now {
            watch.stage = Stage::Sleeping(at);
            cx.timers.set(at, Timer::Watch(id));
        } else {
            watch.stage = Stage::Queued(now);
            self.queue.insert((now, id));
        }
    }

    /// Removes a watch that has no read in flight, and sends its response.
    fn complete(&mut self, cx: &mut StepContext, id: ClientRequestId, response: Response) {
        let Some(watch) = self.by_id.remove(&id) else { return };
        self.by_hash.remove(&(watch.hash, id));
        cx.stats.watches = self.by_id.len() as u64;
        cx.open_requests += 1;
        cx.reply(id, response);
    }
}

impl Coordinator {
    /// Starts a client's watch of a key or a page.
    pub fn start_watch(
        &mut self,
        local: &mut ShardContext<'_>,
        id: ClientRequestId,
        mut request: ClientWatch,
    ) {
        let cx = &mut *local.cx;
        let Some(memory) = self.memory.try_acquire_watch(held_bytes(&request)) else {
            cx.stats.watches_rejected += 1;
            return cx.reply(id, error_response(&request, GetError::Overloaded));
        };
        copy_buffers(&mut request);
        // Watches have their own limit.
        cx.open_requests -= 1;
        let (now, hash) = (cx.now.monotonic, local.cluster.map.hash_key(request.key.clone()).hash);
        let deadline = cx.deadline_after(request.wait_ms.min(MAX_WAIT_MS));
        let watch = PendingWatch {
            request,
            hash,
            deadline,
            read_at: now,
            stage: Stage::Queued(now),
            _memory: memory,
        };
        self.watches.by_id.insert(id, Box::new(watch));
        self.watches.by_hash.insert((hash, id));
        self.watches.queue.insert((now, id));
        cx.stats.watches = self.watches.by_id.len() as u64;
        self.start_watch_reads(local);
    }

    /// Starts the reads that are due, up to the limit for concurrent reads.
    fn start_watch_reads(&mut self, local: &mut ShardContext<'_>) {
        while self.watches.reads < local.cx.max_requests().div_ceil(REQUESTS_PER_READ)
            && let Some((_, id)) = self.watches.queue.pop_first()
        {
            let Some(watch) = self.watches.by_id.get_mut(&id) else { continue };
            (watch.read_at, watch.stage) = (local.cx.now.monotonic, Stage::Reading { is_woken: false });
            register(local, watch.hash);
            let request = &watch.request;
            let (key, key_range, options) =
                (request.key.clone(), request.key_range.clone(), request.options.clone());
            self.watches.reads += 1;
            local.cx.stats.watch_reads += 1;
            local.cx.capture_reply(id);
            match key_range {
                Some(key_range) => {
                    self.start_range(local, id, RangeQuery { prefix: key, key_range, options })
                }
                None => self.start_client_get(local, id, ClientGet::new(key, options)),
            }
        }
    }

    /// Handles the response to a read of the watch `id`, by passing it to the client or scheduling the next read.
    pub fn on_watch_read(&mut self, local: &mut ShardContext<'_>, id: ClientRequestId, response: Response) {
        let Some(watch) = self.watches.by_id.get(&id) else { return };
        self.watches.reads -= 1;
        if local.cx.now.monotonic >= watch.deadline || !watch.request.is_unchanged(&response) {
            self.watches.complete(local.cx, id, response);
        } else {
            let earliest = watch.read_at + MIN_INTERVAL_US;
            let due = if matches!(watch.stage, Stage::Reading { is_woken: true }) {
                earliest
            } else {
                let periodic = watch.read_at + (MAX_INTERVAL_US - local.cx.random() % JITTER_US);
                next_expiry(local, &response).map_or(periodic, |expiry| expiry.clamp(earliest, periodic))
            };
            let at = due.min(watch.deadline);
            self.watches.schedule(local.cx, id, at);
        }
        self.start_watch_reads(local);
    }

    /// Starts the next read of a watch whose timer has fired.
    pub fn on_watch_timer(&mut self, local: &mut ShardContext<'_>, id: ClientRequestId) {
        if let Some(&PendingWatch { stage: Stage::Sleeping(at), .. }) =
            self.watches.by_id.get(&id).map(Box::as_ref)
        {
            self.watches.schedule(local.cx, id, at);
            self.start_watch_reads(local);
        }
    }

    /// Ends a watch whose client no longer waits. If a read is in flight, the watch ends with that read.
    pub fn cancel_watch(&mut self, cx: &mut StepContext, id: ClientRequestId) {
        let Some(watch) = self.watches.by_id.get_mut(&id) else { return };
        match watch.stage {
            Stage::Reading { .. } => {
                watch.deadline = cx.now.monotonic;
                return;
            }
            Stage::Sleeping(until) => cx.timers.cancel(until, Timer::Watch(id)),
            Stage::Queued(since) => {
                self.watches.queue.remove(&(since, id));
            }
        }
        let response = error_response(&watch.request, GetError::Other);
        self.watches.complete(cx, id, response);
    }

    /// Wakes the watches of `hash`, because a replica has reported a change.
    pub fn on_changed(&mut self, local: &mut ShardContext<'_>, hash: KeyHash) {
        local.cx.stats.watch_notifications += 1;
        let of_hash =
            self.watches.by_hash.range((hash, ClientRequestId(0))..=(hash, ClientRequestId(u64::MAX)));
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
            self.watches.by_hash.iter().filter(|(hash, _)| is_affected(layout.partition_of(*hash)));
        for id in affected.map(|(_, id)| *id).collect::<Vec<_>>() {
            self.watches.wake(local.cx, id);
        }
        self.start_watch_reads(local);
    }
}

/// Asks the owners of `hash` to report its next change, and one fallback for each owner that is not alive.
fn register(local: &mut ShardContext<'_>, hash: KeyHash) {
    let (cluster, local_id) = (local.cluster, local.cx.local_id());
    let partition = cluster.map.layout().partition_of(hash);
    let is_alive = |node: &NodeId| *node == local_id || cluster.peers.state(*node) == MemberState::Alive;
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
