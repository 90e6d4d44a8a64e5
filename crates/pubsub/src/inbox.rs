//! The queue of messages that wait for one subscriber.
//!
//! All subscribers share one copy of a message, which counts once toward the node's *backlog*. If each of them were
//! charged for it, one large message to many subscribers would exceed the node's limit.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU16, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use tokio::sync::Notify;

use crate::{Message, lock};

/// The size of its waiting messages above which a subscriber is closed, in bytes.
pub(crate) const MAX_INBOX_BYTES: usize = 8 << 20;
/// The estimated memory of a message in addition to its channel and payload, in bytes.
const MESSAGE_OVERHEAD_BYTES: usize = 192;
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
    /// Copies a message, because its bytes may be part of a much larger receive buffer.
    pub(crate) fn new(message: &Message, backlog: &Arc<AtomicUsize>) -> Arc<Self> {
        let [channel, payload] =
            [&message.channel, &message.payload].map(|part| Bytes::copy_from_slice(part));
        let bytes = channel.len() + payload.len() + MESSAGE_OVERHEAD_BYTES;
        backlog.fetch_add(bytes, Ordering::Relaxed);
        Arc::new(Self {
            message: Message { channel, payload, ..*message },
            bytes,
            backlog: Arc::clone(backlog),
        })
    }
}

impl Drop for SharedMessage {
    fn drop(&mut self) {
        self.backlog.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// A message for one subscription.
pub struct Delivery {
    pub(crate) shared: Arc<SharedMessage>,
    /// The pattern that matched the channel, or `None` if the subscription names the channel.
    pub pattern: Option<Bytes>,
}

impl Delivery {
    /// Returns the message that was published.
    #[must_use]
    pub fn message(&self) -> &Message {
        &self.shared.message
    }

    fn bytes(&self) -> usize {
        self.shared.bytes + ENTRY_BYTES
    }
}

/// The messages that wait for one subscriber. Only one task at a time may wait on it.
pub struct Inbox {
    queue: Mutex<Queue>,
    changed: Notify,
    databases: AtomicU16,
    backlog: Arc<AtomicUsize>,
}

#[derive(Default)]
struct Queue {
    deliveries: VecDeque<Delivery>,
    bytes: usize,
    is_closed: bool,
}

impl Inbox {
    pub(crate) fn new(databases: u16, backlog: Arc<AtomicUsize>) -> Self {
        Self {
            queue: Mutex::default(),
            changed: Notify::new(),
            databases: AtomicU16::new(databases),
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
        let queue = lock(&self.queue);
        (queue.deliveries.len(), queue.bytes)
    }

    /// Waits until there is a message or the inbox is closed.
    pub async fn ready(&self) {
        while self.waiting().0 == 0 && !self.is_closed() {
            self.changed.notified().await;
        }
    }

    /// Waits until the inbox is closed.
    pub async fn closed(&self) {
        while !self.is_closed() {
            self.changed.notified().await;
        }
    }

    /// Drops the waiting messages and rejects all later ones. The subscriber must then be disconnected, so that it
    /// notices the loss.
    pub fn close(&self) {
        let dropped =
            std::mem::replace(&mut *lock(&self.queue), Queue { is_closed: true, ..Queue::default() });
        self.backlog.fetch_sub(dropped.deliveries.len() * ENTRY_BYTES, Ordering::Relaxed);
        self.changed.notify_one();
    }

    fn is_closed(&self) -> bool {
        lock(&self.queue).is_closed
    }

    /// Appends a message, or closes the inbox if it is full. Returns `true` if the message was appended.
    pub(crate) fn push(&self, delivery: Delivery) -> bool {
        let mut queue = lock(&self.queue);
        if queue.is_closed || queue.bytes + delivery.bytes() > MAX_INBOX_BYTES {
            drop(queue);
            self.close();
            return false;
        }
        self.backlog.fetch_add(ENTRY_BYTES, Ordering::Relaxed);
        queue.bytes += delivery.bytes();
        queue.deliveries.push_back(delivery);
        if queue.deliveries.len() == 1 {
            self.changed.notify_one();
        }
        true
    }

    pub(crate) fn pop(&self) -> Option<Delivery> {
        let mut queue = lock(&self.queue);
        let delivery = queue.deliveries.pop_front()?;
        self.backlog.fetch_sub(ENTRY_BYTES, Ordering::Relaxed);
        queue.bytes -= delivery.bytes();
        let length = queue.deliveries.len();
        if length < queue.deliveries.capacity() / 4 {
            queue.deliveries.shrink_to((2 * length).max(IDLE_CAPACITY));
        }
        Some(delivery)
    }
}
