//! Keeps track of the puts that run or wait for each Redis key, and of their order.
//!
//! Most puts need no particular order, because they overlap in time. One that cannot join the key's next
//! [batch](super::combine) therefore runs beside it. A [lock](crate::lock) fixes the order, however: the puts that came before it
//! precede those of its holder, which precede all others. Until the last of these has ended, the queue is *ordered*. All puts
//! then wait in it, and reads wait for them through a *barrier*.

use std::collections::VecDeque;

use gramme_base::{debug_panic, planted};
use gramme_object::Key;
use gramme_quorum::{GetOptions, PutOptions};
use gramme_step::{Instant, RequestId, StepContext, Table, Timer};
use gramme_wire::peer::Put;
use smallvec::SmallVec;

use super::combine::{BatchLimits, MAX_BATCH_PUTS, can_share_batch, is_combinable, shared_options};
use crate::dedup::PutId;
use crate::memory::InFlightMemory;
use crate::table::{Entry, Request, RequestTable};

/// The place of a put in the order in which puts have entered the queues of a shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Position(u64);

/// The running and waiting puts of all busy keys.
#[derive(Debug, Default)]
pub(crate) struct PutQueues {
    queues: Table<Key, Queue>,
    /// The running puts. A batch has the ID of its first put.
    running: Table<PutId, Running>,
    /// The keys whose next batch waits for a timer.
    delayed: Table<RequestId, Key>,
    /// The puts that wait in a queue, or for a lock.
    waiting: RequestTable<WaitingPut>,
    last_position: Position,
}

#[derive(Debug)]
struct Queue {
    /// The options of the latest batch.
    options: (PutOptions, GetOptions),
    batch: BatchState,
    /// The waiting puts in order of arrival, including those that have timed out.
    waiting: VecDeque<(Position, RequestId)>,
    running: SmallVec<Position, 2>,
    /// The barriers, each with the last put that it waits for.
    barriers: Vec<(Position, RequestId)>,
    /// The last put that a lock has ordered.
    ordered_until: Position,
    /// The maximum number of puts in the next batch.
    max_puts: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum BatchState {
    None,
    Delayed,
    Running,
}

/// A running put or batch.
#[derive(Debug)]
pub(super) struct Running {
    pub(super) key: Key,
    position: Position,
    /// Whether the waiting puts form the next batch when this one ends.
    is_batch: bool,
    pub(super) started_at: Instant,
    pub(super) written_bytes: usize,
    /// The puts in the batch, or none if it consists of a single put.
    pub(super) puts: Vec<Entry<WaitingPut>>,
}

#[derive(Debug)]
pub(crate) struct WaitingPut {
    pub(crate) put_id: PutId,
    pub(crate) put: Put,
    position: Position,
    /// Whether the put must run by itself, because its previous batch failed.
    pub(super) is_separate: bool,
}

impl Request for WaitingPut {
    const DEADLINE_TIMER: Option<fn(RequestId) -> Timer> = Some(Timer::Put);
}

impl Queue {
    /// Returns the position of the earliest put that has not ended.
    fn oldest(&self) -> Option<Position> {
        self.running.iter().chain(self.waiting.front().map(|(position, _)| position)).min().copied()
    }

    fn is_ordered(&self) -> bool {
        self.ordered_until > Position::default()
            && self.oldest().is_some_and(|oldest| oldest <= self.ordered_until)
    }

    fn can_start_batch(&self) -> bool {
        self.running.is_empty() || !self.is_ordered()
    }
}

impl PutQueues {
    /// Returns the number of waiting puts.
    pub(crate) fn len(&self) -> usize {
        self.waiting.len()
    }

    /// Returns the puts that are waiting or are part of a batch of several puts, with their keys, in any order.
    pub(crate) fn puts(&self) -> impl Iterator<Item = (PutId, &Key)> {
        let combined = self.running.values().flat_map(|batch| &batch.puts);
        self.waiting.iter().chain(combined).map(|each| (each.put_id, &each.put.key))
    }

    /// Returns `true` if no put is running, and every queue is about to be removed by its timer.
    pub(crate) fn is_idle(&self) -> bool {
        self.len() == 0 && self.running.is_empty() && self.queues.len() == self.delayed.len()
    }

    /// Returns `true` if `put_id` identifies a running batch of several puts.
    pub(super) fn is_combined(&self, put_id: PutId) -> bool {
        self.running.get(&put_id).is_some_and(|batch| !batch.puts.is_empty())
    }

    /// Returns `true` if a put of `key` that a lock has ordered has yet to end.
    pub(crate) fn is_ordered(&self, key: &Key) -> bool {
        self.queues.get(key).is_some_and(Queue::is_ordered)
    }

    /// Makes the current puts of `key` precede all later requests. Returns `true` if there are none.
    pub(crate) fn order(&mut self, key: &Key) -> bool {
        self.queues.get_mut(key).map(|queue| queue.ordered_until = self.last_position).is_none()
    }

    /// Records the size of the value that a put has written.
    pub(crate) fn record_write(&mut self, put_id: PutId, bytes: usize) {
        if let Some(batch) = self.running.get_mut(&put_id).filter(|running| running.is_batch) {
            batch.written_bytes = bytes;
        }
    }

    /// Sizes the key's next batch by the time that the scripts of a put took, if the put is a batch.
    pub(super) fn record_scripts(&mut self, put_id: PutId, duration_us: u64) {
        if let Some(batch) = self.running.get(&put_id).filter(|running| running.is_batch)
            && let Some(queue) = self.queues.get_mut(&batch.key)
        {
            queue.max_puts = BatchLimits::puts_after_scripts(batch.puts.len().max(1), duration_us);
        }
    }

    /// Keeps a put until its deadline, without giving it a place in its key's queue.
    pub(crate) fn hold(
        &mut self,
        cx: &mut StepContext,
        memory: &InFlightMemory,
        put_id: PutId,
        put: Put,
    ) -> RequestId {
        let deadline = cx.deadline_after(put.options.timeout_ms);
        let memory = memory.acquire(put.mutation.size());
        let waiting = WaitingPut { put_id, put, position: self.last_position, is_separate: false };
        self.waiting.insert(cx, deadline, memory, waiting).id()
    }

    /// Removes a waiting put, and returns it with its remaining time as the timeout.
    pub(crate) fn take(&mut self, cx: &mut StepContext, id: RequestId) -> Option<WaitingPut> {
        let mut waiting = self.waiting.remove(cx, id)?;
        waiting.put.options.timeout_ms = waiting.remaining_ms(cx);
        Some(waiting.state)
    }

    /// Adds a put to its key's queue. Returns it if it must start now.
    pub(super) fn enter(
        &mut self,
        cx: &mut StepContext,
        memory: &InFlightMemory,
        put_id: PutId,
        put: Put,
    ) -> Option<Put> {
        self.last_position.0 += 1;
        let position = self.last_position;
        let options = shared_options(&put);
        let queue = self.queues.entry(put.key.clone()).or_insert_with(|| Queue {
            options: options.clone(),
            batch: BatchState::None,
            waiting: VecDeque::new(),
            running: SmallVec::new(),
            barriers: Vec::new(),
            ordered_until: Position::default(),
            max_puts: MAX_BATCH_PUTS,
        });
        let is_holder = put.order.ticket().is_some();
        if is_holder {
            queue.ordered_until = position;
        }
        let is_ordered =
            queue.is_ordered() && (put.mutation.depends_on_value() || !planted!(SetOvertakesQueue));
        let has_batch = queue.batch != BatchState::None || !queue.waiting.is_empty();
        // The running batch may need replicas that a put with other options does not need.
        if is_ordered || has_batch && is_combinable(&put) && queue.options == options {
            let key = put.key.clone();
            let id = self.hold(cx, memory, put_id, put);
            self.queues.entry(key).and_modify(|queue| queue.waiting.push_back((position, id)));
            return None;
        }
        let is_batch = !has_batch && is_combinable(&put);
        if is_batch {
            queue.batch = BatchState::Running;
            queue.options = options;
        }
        queue.running.push(position);
        let started_at = cx.now.monotonic;
        let key = put.key.clone();
        self.running.insert(
            put_id,
            Running { key, position, is_batch, started_at, written_bytes: 0, puts: Vec::new() },
        );
        Some(put)
    }

    /// Makes a barrier wait for the puts that are running or ordered. Returns `false` if there are none.
    pub(super) fn add_barrier(
        &mut self,
        cx: &mut StepContext,
        memory: &InFlightMemory,
        put_id: PutId,
        put: Put,
    ) -> bool {
        let key = put.key.clone();
        let Some(queue) = self.queues.get(&key) else { return false };
        let last = queue.running.iter().copied().fold(queue.ordered_until, Ord::max);
        if queue.oldest().is_none_or(|oldest| oldest > last) {
            return false;
        }
        let id = self.hold(cx, memory, put_id, put);
        self.queues.entry(key).and_modify(|queue| queue.barriers.push((last, id)));
        true
    }

    /// Returns the key whose next batch was delayed under `id`.
    pub(super) fn end_delay(&mut self, id: RequestId) -> Option<Key> {
        let key = self.delayed.remove(&id)?;
        self.queues.get_mut(&key)?.batch = BatchState::None;
        Some(key)
    }

    /// Returns the waiting puts of `key` that can go to another coordinator, because no lock has ordered them.
    pub(super) fn unordered_puts(&self, key: &Key) -> Vec<(RequestId, PutId)> {
        let queue = self.queues.get(key).filter(|queue| !queue.is_ordered());
        let ids = queue.into_iter().flat_map(|queue| &queue.waiting);
        ids.filter_map(|(_, id)| Some((*id, self.waiting.get(*id)?.put_id))).collect()
    }

    /// Removes the puts of a key's next batch from its queue. Returns none if the batch must wait for a running put.
    pub(super) fn take_batch(&mut self, cx: &mut StepContext, key: &Key) -> Vec<Entry<WaitingPut>> {
        let mut puts = Vec::<Entry<WaitingPut>>::new();
        let Some(queue) = self.queues.get_mut(key).filter(|queue| queue.can_start_batch()) else {
            return puts;
        };
        let mut limits = BatchLimits::new(queue.max_puts);
        while let Some(&(_, id)) = queue.waiting.front() {
            if let Some(next) = self.waiting.get(id) {
                let fits = limits.add(&next.put);
                if puts.first().is_some_and(|first| !fits || !can_share_batch(first, next, cx.now.monotonic))
                {
                    break;
                }
            }
            puts.extend(self.waiting.remove(cx, id).map(|put| *put));
            queue.waiting.pop_front();
        }
        puts
    }

    /// Records the start of a batch from [`Self::take_batch`].
    pub(super) fn start_batch(&mut self, now: Instant, key: Key, mut puts: Vec<Entry<WaitingPut>>) {
        let (Some(queue), Some(first)) = (self.queues.get_mut(&key), puts.first()) else {
            return debug_panic!("a batch has no queue or no puts");
        };
        let WaitingPut { put_id, position, .. } = first.state;
        queue.batch = BatchState::Running;
        queue.options = shared_options(&first.put);
        queue.running.push(position);
        if puts.len() == 1 {
            puts.clear();
        }
        self.running.insert(
            put_id,
            Running { key, position, is_batch: true, started_at: now, written_bytes: 0, puts },
        );
    }

    /// Removes a running put or batch. The caller must then [advance](Self::advance) its queue.
    pub(super) fn end(&mut self, put_id: PutId) -> Option<Running> {
        let running = self.running.remove(&put_id)?;
        let queue = self.queues.get_mut(&running.key)?;
        queue.running.retain(|position| *position != running.position);
        if running.is_batch {
            queue.batch = BatchState::None;
        }
        Some(running)
    }

    /// Returns the puts of a failed batch to the front of their queue.
    pub(super) fn put_back(&mut self, cx: &mut StepContext, key: &Key, puts: Vec<Entry<WaitingPut>>) {
        let Some(queue) = self.queues.get_mut(key) else { return debug_panic!("a batch has no queue") };
        for put in puts.into_iter().rev() {
            let put = self.waiting.reinsert(cx, Box::new(put));
            queue.waiting.push_front((put.position, put.id()));
        }
    }

    /// Schedules the next batch of `key` after `delay_us` if it can start, or removes the empty queue. Returns the barriers that
    /// have ended.
    pub(super) fn advance(&mut self, cx: &mut StepContext, key: Key, delay_us: u64) -> Vec<PutId> {
        let Some(queue) = self.queues.get_mut(&key) else { return Vec::new() };
        let oldest = queue.oldest();
        let ended = queue.barriers.extract_if(.., |(last, _)| oldest.is_none_or(|oldest| oldest > *last));
        let ended = ended.filter_map(|(_, id)| Some(self.waiting.remove(cx, id)?.put_id)).collect();
        if queue.batch == BatchState::None && oldest.is_none() {
            self.queues.remove(&key);
        } else if queue.batch == BatchState::None && !queue.waiting.is_empty() && queue.can_start_batch() {
            queue.batch = BatchState::Delayed;
            let id = cx.next_request_id();
            cx.timers.set(cx.now.monotonic + delay_us, Timer::PutBatch(id));
            self.delayed.insert(id, key);
        }
        ended
    }
}
