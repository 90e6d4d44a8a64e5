//! The queue of messages that wait for one subscriber.
//!
//! All subscribers share one copy of a message, which counts once toward the node's *backlog*. If each of them were
//! charged for it, one large message to many subscribers would exceed the node's limit. For the same reason, a
//! subscriber takes a large message in parts. The message stays in the queue meanwhile, so closing the queue frees it.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, AtomicUsize, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::{MIN_WAITING_MESSAGES, Message, memory_of};

/// The size of its waiting messages above which a subscriber is closed, in bytes, unless they are very large.
pub(crate) const MAX_INBOX_BYTES: usize = 8 << 20;
/// The maximum payload of one [`Delivery`], in bytes.
const PART_BYTES: usize = 64 << 10;
/// The memory of one queue entry in bytes, including the queue's spare capacity.
const ENTRY_BYTES: usize = 2 * size_of::<Delivery>();
/// The number of entries for which an empty queue keeps its memory.
const IDLE_CAPACITY: usize = 8;

/// A message that counts toward the node's backlog until it is dropped.
pub(crate) struct SharedMessage {
    pub(crate) message: Message,
    pub(crate) bytes: usize,
    backlog: Arc<AtomicUsize>,
}

impl SharedMessage {
    pub(crate) fn new(message: Message, backlog: &Arc<AtomicUsize>) -> Arc<Self> {
        let bytes = memory_of(&message);
        backlog.fetch_add(bytes, Ordering::Relaxed);
        Arc::new(Self { message, bytes, backlog: Arc::clone(backlog) })
    }
}

impl Drop for SharedMessage {
    fn drop(&mut self) {
        self.backlog.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// A message for one subscription, or a part of it. The parts of a message are consecutive.
#[derive(Clone)]
pub struct Delivery {
    shared: Arc<SharedMessage>,
    /// The pattern that matched the channel, or `None` if the subscription names the channel.
    pub pattern: Option<Bytes>,
    /// The start of this part in the payload.
    offset: usize,
    /// The memory that counts toward the inbox. A message that matches several subscriptions counts once.
    bytes: usize,
}

impl Delivery {
    /// Returns the message that was published.
    #[must_use]
    pub fn message(&self) -> &Message {
        &self.shared.message
    }

    /// Returns this part of the message's payload.
    #[must_use]
    pub fn part(&self) -> &[u8] {
        let rest = &self.message().payload[self.offset..];
        &rest[..rest.len().min(PART_BYTES)]
    }

    /// Returns `true` if this is the first part of the message.
    #[must_use]
    pub const fn is_first(&self) -> bool {
        self.offset == 0
    }

    /// Returns `true` if this is the last part of the message.
    #[must_use]
    pub fn is_last(&self) -> bool {
        self.offset + PART_BYTES >= self.message().payload.len()
    }
}

/// The reason that an inbox was closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CloseReason {
    /// [`Inbox::close`] was called.
    Requested,
    /// Too many messages were waiting.
    Slow,
    /// A message of another node may have been lost.
    Gap,
}

/// The messages that wait for one subscriber. Only one task at a time may wait on it.
pub struct Inbox {
    queue: Mutex<Queue>,
    changed: Notify,
    databases: AtomicU16,
    pub(crate) created_at: Instant,
    backlog: Arc<AtomicUsize>,
}

#[derive(Default)]
struct Queue {
    deliveries: VecDeque<Delivery>,
    bytes: usize,
    /// The memory of the largest delivery so far, in bytes.
    largest: usize,
    closed: Option<CloseReason>,
}

impl Inbox {
    pub(crate) fn new(databases: u16, backlog: Arc<AtomicUsize>) -> Self {
        Self {
            queue: Mutex::default(),
            changed: Notify::new(),
            databases: AtomicU16::new(databases),
            created_at: Instant::now(),
            backlog,
        }
    }

    /// Returns the databases whose messages the subscriber receives, as one bit for each.
    pub(crate) fn databases(&self) -> u16 {
        self.databases.load(Ordering::Relaxed)
    }

    pub(crate) fn set_databases(&self, databases: u16) {
        self.databases.store(databases, Ordering::Relaxed);
    }

    /// Returns `true` if the subscriber receives the messages of any of `databases`.
    pub(crate) fn may_read(&self, databases: u16) -> bool {
        self.databases() & databases != 0
    }

    /// Returns the number of waiting messages, and their size in bytes.
    pub fn waiting(&self) -> (usize, usize) {
        let queue = self.queue.lock();
        (queue.deliveries.len(), queue.bytes)
    }

    /// Waits until there is a message or the inbox is closed.
    pub async fn ready(&self) {
        while self.waiting().0 == 0 && self.close_reason().is_none() {
            self.changed.notified().await;
        }
    }

    /// Waits until the inbox is closed.
    pub async fn closed(&self) -> CloseReason {
        loop {
            if let Some(reason) = self.close_reason() {
                return reason;
            }
            self.changed.notified().await;
        }
    }

    /// Drops the waiting messages and rejects all later ones. The subscriber must then be disconnected, so that it
    /// notices the loss.
    pub fn close(&self) {
        self.close_for(CloseReason::Requested);
    }

    /// Closes the inbox. Returns `false` if it was already closed.
    pub(crate) fn close_for(&self, reason: CloseReason) -> bool {
        let mut queue = self.queue.lock();
        let closed = queue.closed.or(Some(reason));
        let dropped = std::mem::replace(&mut *queue, Queue { closed, ..Queue::default() });
        drop(queue);
        self.backlog.fetch_sub(dropped.deliveries.len() * ENTRY_BYTES, Ordering::Relaxed);
        self.changed.notify_one();
        dropped.closed.is_none()
    }

    pub(crate) fn close_reason(&self) -> Option<CloseReason> {
        self.queue.lock().closed
    }

    /// Appends a message, or closes the inbox if it is full. Returns `true` if the message was appended.
    pub(crate) fn push(&self, shared: &Arc<SharedMessage>, pattern: Option<&Bytes>) -> bool {
        let mut queue = self.queue.lock();
        let is_repeated = queue.deliveries.back().is_some_and(|last| Arc::ptr_eq(&last.shared, shared));
        let bytes = ENTRY_BYTES + if is_repeated { 0 } else { shared.bytes };
        queue.largest = queue.largest.max(bytes);
        if queue.closed.is_some()
            || queue.bytes + bytes > MAX_INBOX_BYTES.max(MIN_WAITING_MESSAGES * queue.largest)
        {
            drop(queue);
            self.close_for(CloseReason::Slow);
            return false;
        }
        self.backlog.fetch_add(ENTRY_BYTES, Ordering::Relaxed);
        queue.bytes += bytes;
        queue.deliveries.push_back(Delivery {
            shared: Arc::clone(shared),
            pattern: pattern.cloned(),
            offset: 0,
            bytes,
        });
        if queue.deliveries.len() == 1 {
            self.changed.notify_one();
        }
        true
    }

    pub(crate) fn pop(&self) -> Option<Delivery> {
        let mut queue = self.queue.lock();
        if let Some(front) = queue.deliveries.front_mut().filter(|front| !front.is_last()) {
            let part = front.clone();
            front.offset += PART_BYTES;
            return Some(part);
        }
        let delivery = queue.deliveries.pop_front()?;
        self.backlog.fetch_sub(ENTRY_BYTES, Ordering::Relaxed);
        queue.bytes -= delivery.bytes;
        let length = queue.deliveries.len();
        if length < queue.deliveries.capacity() / 4 {
            queue.deliveries.shrink_to((2 * length).max(IDLE_CAPACITY));
        }
        Some(delivery)
    }
}
