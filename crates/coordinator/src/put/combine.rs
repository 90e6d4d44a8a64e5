//! Combines the CRDT commands that wait for one key into a single put.
//!
//! A CRDT write reads, encodes, logs and replicates the key's whole state. If each of many clients did that
//! separately, one hot key would occupy the shard, the disk and the network. A key therefore runs one *batch*
//! at a time. Commands that arrive in the meantime wait, and then run back to back as the next batch.
//!
//! If a batch fails for a reason that may concern only one of its puts, such as the size limit, nothing has
//! been written, and each put runs again by itself.
//!
//! A batch with scripts is sized to take about a tenth of a second, judging by the previous one. Its puts then
//! stay within their time limits.
//!
//! After a batch that wrote a large value, the next one is delayed in proportion to the time that it took. A
//! large hot key then gets larger batches, and leaves most of the node's time to other keys. A collection with patches
//! is not delayed, because its large writes are rare.

use std::collections::{BTreeMap, VecDeque};

use gramme_api::HashedKey;
use gramme_base::debug_panic;
use gramme_object::{Key, Mutation, WriteOp};
use gramme_quorum::{GetOptions, PutError, PutOptions};
use gramme_shard::ShardContext;
use gramme_step::{Instant, RequestId, StepContext, Timer};
use gramme_wire::peer::{Put, PutOutput};

use crate::Coordinator;
use crate::dedup::PutId;
use crate::forward::not_coordinator;
use crate::get::MAX_SESSION_CONTEXTS;
use crate::table::{Entry, Request, RequestTable};

/// The maximum number of puts in a batch.
const MAX_BATCH_PUTS: usize = 64;
/// The number of commands beyond which a batch accepts no more puts. One command can copy a whole value.
const MAX_BATCH_COMMANDS: usize = 1_024;
/// The total size of commands, in bytes, beyond which a batch accepts no more puts.
const MAX_BATCH_BYTES: usize = 256 << 10;
/// The time that the scripts of a batch should take, in microseconds.
const BATCH_SCRIPTS_US: u64 = 100_000;
/// The size of a written value, in bytes, from which the next batch is delayed.
const LARGE_WRITE_BYTES: usize = 64 << 10;
/// The delay after a large write, as a multiple of its duration.
const DELAY_FACTOR: u64 = 3;
const MAX_DELAY_US: u64 = 250_000;

/// The batches and waiting puts of all busy keys.
#[derive(Debug, Default)]
pub(crate) struct PutQueues {
    queues: BTreeMap<Key, Queue>,
    /// The running batches, by the ID of their first put.
    running: BTreeMap<PutId, Batch>,
    /// The keys whose next batch waits for a timer.
    delayed: BTreeMap<RequestId, Key>,
    waiting: RequestTable<WaitingPut>,
}

#[derive(Debug)]
struct Queue {
    /// The options that all puts in the queue share.
    options: (PutOptions, GetOptions),
    /// The waiting puts in order of arrival, including those that have timed out.
    ids: VecDeque<RequestId>,
    /// The maximum number of puts in the next batch.
    max_puts: usize,
}

#[derive(Debug)]
struct Batch {
    key: Key,
    started_at: Instant,
    written_bytes: usize,
    /// The puts in the batch, or none if it consists of a single put.
    puts: Vec<Entry<WaitingPut>>,
}

#[derive(Debug)]
struct WaitingPut {
    put_id: PutId,
    put: Put,
    /// Whether the put must run by itself, because its previous batch failed.
    is_separate: bool,
}

impl Request for WaitingPut {
    const DEADLINE_TIMER: Option<fn(RequestId) -> Timer> = Some(Timer::Put);
}

impl PutQueues {
    /// Returns the number of waiting puts.
    pub(crate) fn len(&self) -> usize {
        self.waiting.len()
    }

    /// Returns the puts that are waiting or are part of a batch of several puts, with their keys.
    pub(crate) fn puts(&self) -> impl Iterator<Item = (PutId, &Key)> {
        let combined = self.running.values().flat_map(|batch| &batch.puts);
        self.waiting.iter().chain(combined).map(|each| (each.put_id, &each.put.key))
    }

    /// Returns `true` if no batch is running, and every queue is about to be removed by its timer.
    pub(crate) fn is_idle(&self) -> bool {
        self.len() == 0 && self.running.is_empty() && self.queues.len() == self.delayed.len()
    }

    /// Returns `true` if `put_id` identifies a running batch.
    pub(super) fn is_running(&self, put_id: PutId) -> bool {
        self.running.contains_key(&put_id)
    }

    /// Returns `true` if `put_id` identifies a running batch of several puts.
    pub(super) fn is_combined(&self, put_id: PutId) -> bool {
        self.running.get(&put_id).is_some_and(|batch| !batch.puts.is_empty())
    }

    /// Records the size of the value that a put has written, if the put is a batch.
    pub(crate) fn record_write(&mut self, put_id: PutId, bytes: usize) {
        if let Some(batch) = self.running.get_mut(&put_id) {
            batch.written_bytes = bytes;
        }
    }

    /// Sizes the key's next batch by the time that the scripts of a put took, if the put is a batch.
    pub(super) fn record_scripts(&mut self, put_id: PutId, duration_us: u64) {
        if let Some(batch) = self.running.get(&put_id)
            && let Some(queue) = self.queues.get_mut(&batch.key)
        {
            let puts = batch.puts.len().max(1) as u64 * BATCH_SCRIPTS_US / duration_us.max(1);
            queue.max_puts = (puts as usize).clamp(1, MAX_BATCH_PUTS);
        }
    }

    /// Removes the puts of a key's next batch from its queue.
    fn take_batch(&mut self, cx: &mut StepContext, key: &Key) -> Vec<Entry<WaitingPut>> {
        let Some(queue) = self.queues.get_mut(key) else {
            debug_panic!("a delayed key has no queue");
            return Vec::new();
        };
        let mut puts = Vec::<Entry<WaitingPut>>::new();
        let mut bytes = 0;
        let mut commands = 0;
        let mut sessions = 0;
        while let Some(&id) = queue.ids.front() {
            if let Some(next) = self.waiting.get(id) {
                bytes += next.put.mutation.size();
                commands += next.put.mutation.commands().len();
                sessions += next.put.read_options.session.len();
                let fits = puts.len() < queue.max_puts
                    && bytes <= MAX_BATCH_BYTES
                    && commands <= MAX_BATCH_COMMANDS
                    && sessions <= MAX_SESSION_CONTEXTS;
                if puts.first().is_some_and(|first| !fits || !first.can_share_batch(next, cx.now.monotonic)) {
                    break;
                }
            }
            puts.extend(self.waiting.remove(cx, id).map(|put| *put));
            queue.ids.pop_front();
        }
        puts
    }
}

impl Entry<WaitingPut> {
    fn can_share_batch(&self, other: &Self, now: Instant) -> bool {
        // A batch has the earliest deadline of its puts, which must not be much too early for any of them.
        let ours = self.deadline().since(now);
        let theirs = other.deadline().since(now);
        !self.is_separate && !other.is_separate && ours.min(theirs) >= ours.max(theirs) / 2
    }
}

impl Coordinator {
    /// Starts a put that this node can coordinate, or queues it if it can join its key's next batch.
    pub(crate) fn start_or_queue_put(
        &mut self,
        local: &mut ShardContext<'_>,
        put_id: PutId,
        hashed_key: HashedKey,
        put: Put,
    ) {
        if !is_combinable(&put) || self.is_overloaded(local.cx) {
            return self.start_put(local, put_id, hashed_key, put);
        }
        let cx = &mut *local.cx;
        let queues = &mut self.put_queues;
        let options = shared_options(&put);
        match queues.queues.get(&put.key) {
            None => {
                queues.queues.insert(
                    put.key.clone(),
                    Queue { options, ids: VecDeque::new(), max_puts: MAX_BATCH_PUTS },
                );
                let key = put.key.clone();
                let started_at = cx.now.monotonic;
                queues.running.insert(put_id, Batch { key, started_at, written_bytes: 0, puts: Vec::new() });
                self.start_put(local, put_id, hashed_key, put);
            }
            // The running batch may need replicas that this put does not need.
            Some(queue) if queue.options != options => self.start_put(local, put_id, hashed_key, put),
            Some(_) => {
                let deadline = cx.deadline_after(put.options.timeout_ms);
                let memory = self.memory.acquire(put.mutation.size());
                let id = queues
                    .waiting
                    .insert(cx, deadline, memory, WaitingPut { put_id, put, is_separate: false })
                    .id();
                if let Some(queue) = queues.queues.get_mut(&hashed_key.key) {
                    queue.ids.push_back(id);
                }
            }
        }
    }

    /// Starts the next batch of the key that was delayed under `id`.
    pub fn on_put_batch_timer(&mut self, local: &mut ShardContext<'_>, id: RequestId) {
        let Some(key) = self.put_queues.delayed.remove(&id) else { return debug_panic!("no key is delayed") };
        self.hand_over_waiting_puts(local, &key);
        let mut puts = self.put_queues.take_batch(local.cx, &key);
        let Some(first) = puts.first() else { return drop(self.put_queues.queues.remove(&key)) };
        let put_id = first.put_id;
        let started_at = local.cx.now.monotonic;
        let mut put = Put { mutation: Mutation::new(WriteOp::Commands(Vec::new())), ..first.put.clone() };
        put.mutation.op =
            WriteOp::Commands(puts.iter().flat_map(|each| each.put.mutation.commands()).cloned().collect());
        put.read_options.session =
            puts.iter().flat_map(|each| &each.put.read_options.session).cloned().collect();
        put.read_options.session.dedup();
        put.options.start_by_ms = puts.iter().filter_map(|each| each.put.options.start_by_ms).min();
        let deadline = puts.iter().map(Entry::deadline).fold(first.deadline(), Instant::min);
        put.options.timeout_ms = (deadline.since(started_at) / 1_000) as u32;
        local.cx.stats.puts_combined += puts.len() as u64 - 1;
        if puts.len() == 1 {
            puts.clear();
        }
        self.put_queues.running.insert(put_id, Batch { key, started_at, written_bytes: 0, puts });
        self.start_again(local, put_id, put, None);
    }

    /// Leaves the waiting puts of a key to its new coordinator, which cannot start any key until they have ended.
    fn hand_over_waiting_puts(&mut self, local: &mut ShardContext<'_>, key: &Key) {
        if self.draining.is_empty() {
            return;
        }
        let ids = self.put_queues.queues.get(key).map(|queue| queue.ids.clone());
        for id in ids.unwrap_or_default() {
            if self.put_queues.waiting.get(id).is_some_and(|each| self.draining.remove(&Some(each.put_id)))
                && let Some(waiting) = self.put_queues.waiting.remove(local.cx, id)
            {
                let timeout_ms = waiting.remaining_ms(local.cx);
                let WaitingPut { put_id, mut put, .. } = waiting.state;
                put.options.timeout_ms = timeout_ms;
                match self.dedup.is_forwarded(put_id) {
                    true => self.complete(local.cx, put_id, Err(not_coordinator(local.cx.local_id()))),
                    false => {
                        self.start_forward(local, put_id, local.cluster.map.hash_key(key.clone()), put, None);
                    }
                }
            }
        }
    }

    /// Fails a put that is still waiting at its deadline.
    pub(super) fn on_queued_put_deadline(&mut self, cx: &mut StepContext, id: RequestId) {
        if let Some(waiting) = self.put_queues.waiting.remove(cx, id) {
            cx.stats.requests_overloaded += 1;
            self.complete(cx, waiting.put_id, Err(PutError::Overloaded));
        }
    }

    /// Sends each put of a batch its part of the outcome, and schedules the key's next batch.
    pub(super) fn complete_batch(
        &mut self,
        cx: &mut StepContext,
        put_id: PutId,
        outcome: Result<PutOutput, PutError>,
    ) {
        let Some(Batch { key, started_at, written_bytes, puts }) = self.put_queues.running.remove(&put_id)
        else {
            return debug_panic!("the batch has ended");
        };
        let mut requeued = Vec::new();
        let now_ms = cx.now.wall_clock_us / 1_000;
        let is_late =
            |each: &Entry<WaitingPut>| each.put.options.start_by_ms.is_some_and(|limit| limit <= now_ms);
        match outcome {
            outcome if puts.is_empty() => self.complete(cx, put_id, outcome),
            Ok(mut result) => {
                let mut replies = std::mem::take(&mut result.replies).into_iter();
                for WaitingPut { put_id, put, .. } in puts.into_iter().map(|each| each.state) {
                    let replies = replies.by_ref().take(put.mutation.commands().len()).collect();
                    self.complete(cx, put_id, Ok(PutOutput { replies, ..result.clone() }));
                }
            }
            Err(PutError::Overloaded) if puts.iter().any(is_late) => {
                for put in puts {
                    match is_late(&put) {
                        true => self.complete(cx, put.put_id, Err(PutError::Overloaded)),
                        false => requeued.push(self.put_queues.waiting.reinsert(cx, Box::new(put)).id()),
                    }
                }
            }
            Err(error) if may_concern_one_put(&error) => {
                for mut put in puts {
                    put.is_separate = true;
                    requeued.push(self.put_queues.waiting.reinsert(cx, Box::new(put)).id());
                }
            }
            Err(error) => {
                for each in puts {
                    self.complete(cx, each.put_id, Err(error.clone()));
                }
            }
        }
        let Some(queue) = self.put_queues.queues.get_mut(&key) else {
            return debug_panic!("a running batch has no queue");
        };
        for id in requeued.into_iter().rev() {
            queue.ids.push_front(id);
        }
        if queue.ids.is_empty() {
            return drop(self.put_queues.queues.remove(&key));
        }
        let now = cx.now.monotonic;
        let delay = if written_bytes < LARGE_WRITE_BYTES { 0 } else { DELAY_FACTOR * now.since(started_at) };
        let id = cx.next_request_id();
        cx.timers.set(now + delay.min(MAX_DELAY_US), Timer::PutBatch(id));
        self.put_queues.delayed.insert(id, key);
    }
}

/// Returns `true` if a batch wrote nothing, and some of its puts may succeed by themselves.
const fn may_concern_one_put(error: &PutError) -> bool {
    matches!(
        error,
        PutError::Rejected(_)
            | PutError::Context(_)
            | PutError::DiskFull
            | PutError::UnverifiedValue
            | PutError::Disk
            | PutError::NoCoordinator(_)
    )
}

/// Returns `true` if the put consists only of commands that read the key and can follow those of other puts.
fn is_combinable(put: &Put) -> bool {
    put.key.is_crdt()
        && !put.mutation.commands().is_empty()
        && put.mutation.depends_on_value()
        && put.mutation.is_unconditional()
        && !put.options.return_body
        && (put.options.may_share_token || !put.key.is_strict())
}

/// Returns the options of a put, without those in which the puts of one batch may differ.
fn shared_options(Put { options, read_options, .. }: &Put) -> (PutOptions, GetOptions) {
    let write = PutOptions { timeout_ms: 0, start_by_ms: None, ..*options };
    (write, GetOptions { timeout_ms: 0, session: Vec::new(), ..*read_options })
}
