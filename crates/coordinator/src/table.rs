//! The table that holds the pending requests of one kind.
//!
//! A request has an ID, a deadline timer and memory. If each exit released them by hand, one would eventually
//! miss one. The table therefore owns all three: a deadline timer is set exactly while its request is in the
//! table, and memory is charged until the request is dropped.

use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};

use gramme_step::{Instant, RequestId, StepContext, Timer};

use crate::memory::MemoryPermit;

/// The state of a request in a [`RequestTable`].
pub(crate) trait Request {
    /// The timer that fires at the deadline, or `None` if the request ends with the gets that it starts.
    const DEADLINE_TIMER: Option<fn(RequestId) -> Timer>;
}

/// A request's state with its ID, deadline and memory. It dereferences to the state.
#[derive(Debug)]
pub(crate) struct Entry<T> {
    id: RequestId,
    deadline: Instant,
    pub(crate) memory: MemoryPermit,
    pub(crate) state: T,
}

impl<T: Request> Entry<T> {
    pub(crate) const fn id(&self) -> RequestId {
        self.id
    }

    pub(crate) const fn deadline(&self) -> Instant {
        self.deadline
    }

    /// Returns the time until the deadline, in microseconds.
    pub(crate) const fn remaining_us(&self, cx: &StepContext) -> u64 {
        self.deadline.since(cx.now.monotonic)
    }

    /// Returns the time until the deadline, in whole milliseconds.
    pub(crate) const fn remaining_ms(&self, cx: &StepContext) -> u32 {
        (self.remaining_us(cx) / 1_000) as u32
    }

    /// Moves the deadline of a request that is in its table.
    pub(crate) fn set_deadline(&mut self, cx: &mut StepContext, deadline: Instant) {
        self.cancel_timer(cx);
        self.deadline = deadline;
        self.set_timer(cx);
    }

    /// Moves the deadline of a request that is in its table to `delay_us` from now, unless it is already earlier.
    pub(crate) fn limit_deadline(&mut self, cx: &mut StepContext, delay_us: u64) {
        self.set_deadline(cx, self.deadline.min(cx.now.monotonic + delay_us));
    }

    fn set_timer(&self, cx: &mut StepContext) {
        if let Some(timer) = T::DEADLINE_TIMER {
            cx.timers.set(self.deadline, timer(self.id));
        }
    }

    fn cancel_timer(&self, cx: &mut StepContext) {
        if let Some(timer) = T::DEADLINE_TIMER {
            cx.timers.cancel(self.deadline, timer(self.id));
        }
    }
}

impl<T> Deref for Entry<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.state
    }
}

impl<T> DerefMut for Entry<T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.state
    }
}

/// The pending requests of one kind, in the order of their IDs.
#[derive(Debug)]
pub(crate) struct RequestTable<T> {
    entries: BTreeMap<RequestId, Box<Entry<T>>>,
}

impl<T> Default for RequestTable<T> {
    fn default() -> Self {
        Self { entries: BTreeMap::new() }
    }
}

impl<T: Request> RequestTable<T> {
    /// Adds a request under a new ID, and sets its deadline timer.
    pub(crate) fn insert(
        &mut self,
        cx: &mut StepContext,
        deadline: Instant,
        memory: MemoryPermit,
        state: T,
    ) -> &mut Entry<T> {
        let entry = Box::new(Entry { id: cx.next_request_id(), deadline, memory, state });
        self.add(cx, entry)
    }

    /// Adds a removed request again under a new ID, with the same deadline and memory.
    pub(crate) fn reinsert(&mut self, cx: &mut StepContext, mut entry: Box<Entry<T>>) -> &mut Entry<T> {
        entry.id = cx.next_request_id();
        self.add(cx, entry)
    }

    fn add(&mut self, cx: &mut StepContext, entry: Box<Entry<T>>) -> &mut Entry<T> {
        debug_assert!(!self.entries.contains_key(&entry.id), "a request ID was used twice");
        entry.set_timer(cx);
        self.entries.entry(entry.id).or_insert(entry)
    }

    /// Gives a request a new ID, so that replies to its earlier messages are ignored.
    pub(crate) fn renumber(&mut self, cx: &mut StepContext, id: RequestId) -> Option<&mut Entry<T>> {
        let entry = self.remove(cx, id)?;
        Some(self.reinsert(cx, entry))
    }

    /// Removes a request, and cancels its deadline timer.
    pub(crate) fn remove(&mut self, cx: &mut StepContext, id: RequestId) -> Option<Box<Entry<T>>> {
        self.entries.remove(&id).inspect(|entry| entry.cancel_timer(cx))
    }

    pub(crate) fn contains(&self, id: RequestId) -> bool {
        self.entries.contains_key(&id)
    }

    pub(crate) fn get(&self, id: RequestId) -> Option<&Entry<T>> {
        self.entries.get(&id).map(Box::as_ref)
    }

    pub(crate) fn get_mut(&mut self, id: RequestId) -> Option<&mut Entry<T>> {
        self.entries.get_mut(&id).map(Box::as_mut)
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Entry<T>> {
        self.entries.values().map(Box::as_ref)
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Entry<T>> {
        self.entries.values_mut().map(Box::as_mut)
    }

    /// Returns the IDs of the requests that match `predicate`. Handling one of them may end others.
    pub(crate) fn ids_where(&self, predicate: impl Fn(&T) -> bool) -> Vec<RequestId> {
        self.iter().filter(|entry| predicate(entry)).map(Entry::id).collect()
    }
}
