//! The subscriptions at one node.
//!
//! Subscriptions last for a long time, so they do not use the memory for requests, where they could make a put wait.
//! They have their own pool with fair shares. A second pool limits the worst-case work of matching one message
//! against all patterns.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use gramme_admission::{FairPool, Permit};
use gramme_resp::{Pattern, PatternTooLong};
use tokio::time::Instant;

use crate::inbox::{Delivery, Inbox};
use crate::{Broker, MAX_NAME_BYTES, Message, SWITCH_MASTER_CHANNEL, SubscriptionKind};

/// The maximum number of different patterns at one node. A pattern counts once for each `STEPS_PER_PATTERN` that it
/// can take to match.
pub(crate) const MAX_PATTERNS: u64 = 4_096;
/// The matching steps that count as one pattern. They suffice for any pattern whose only `*` is at its end.
const STEPS_PER_PATTERN: usize = MAX_NAME_BYTES;
/// The estimated memory of a subscriber, and of a subscription in addition to its name, in bytes.
const OVERHEAD_BYTES: u64 = 512;

/// Error returned if a subscription exceeds a limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SubscribeError {
    #[error("a channel name or pattern must have at most {} bytes", MAX_NAME_BYTES)]
    NameTooLong,
    #[error(transparent)]
    Pattern(#[from] PatternTooLong),
    #[error("the node's memory for subscriptions is in use; unsubscribe from others, or use another node")]
    Memory,
    #[error(
        "the node has too many or too complex patterns; subscribe by name or by prefix, or use another node"
    )]
    TooManyPatterns,
}

/// The subscribers of one channel or pattern.
pub(crate) struct Topic {
    pub(crate) inboxes: BTreeMap<u64, Arc<Inbox>>,
    /// For a pattern, the permit of the client that first subscribed to it.
    _permit: Option<Permit<String>>,
}

/// All subscribers and subscriptions at one node.
pub(crate) struct Registry {
    last_id: u64,
    pub(crate) inboxes: BTreeMap<u64, Arc<Inbox>>,
    /// The topics of each [`SubscriptionKind`], by name.
    pub(crate) topics: [BTreeMap<Bytes, Topic>; 3],
    /// The patterns in `topics`. They are shared, so that they can be matched without holding the lock.
    ///
    /// Each has one bit for every database that any of its present or past subscribers could read.
    pub(crate) patterns: Arc<BTreeMap<Bytes, (Pattern, u16)>>,
    memory: Arc<FairPool<String>>,
    pattern_pool: Arc<FairPool<String>>,
}

impl Registry {
    pub(crate) fn new(memory_bytes: u64) -> Self {
        let (inboxes, topics, patterns) = Default::default();
        let memory = FairPool::new(memory_bytes);
        let pattern_pool = FairPool::new(MAX_PATTERNS);
        Self { last_id: 0, inboxes, topics, patterns, memory, pattern_pool }
    }

    /// Calls `visit` for each subscription to a message's channel and to `patterns`, with its pattern. Omits subscribers
    /// that are newer than the message. Returns how often `visit` returned `true`.
    pub(crate) fn visit_recipients(
        &self,
        message: &Message,
        published_at: Instant,
        patterns: &[Bytes],
        visit: impl Fn(&Inbox, Option<&Bytes>) -> bool,
    ) -> usize {
        let database = database_bit(message);
        let by_name =
            self.topics[channel_kind(message) as usize].get(&message.channel).map(|topic| (None, topic));
        let by_pattern = patterns.iter().filter_map(|pattern| {
            let (name, topic) = self.topics[SubscriptionKind::Pattern as usize].get_key_value(pattern)?;
            Some((Some(name), topic))
        });
        let mut count = 0;
        for (pattern, topic) in by_name.into_iter().chain(by_pattern) {
            for inbox in topic.inboxes.values().filter(|inbox| inbox.may_read(database)) {
                count += usize::from(inbox.created_at <= published_at && visit(inbox, pattern));
            }
        }
        count
    }

    /// Returns the inbox of each subscription that receives messages from other nodes.
    pub(crate) fn remote_recipients(&self) -> impl Iterator<Item = &Arc<Inbox>> {
        let topics =
            self.topics.iter().flatten().filter(|(name, _)| &name[..] != SWITCH_MASTER_CHANNEL.as_bytes());
        topics.flat_map(|(_, topic)| topic.inboxes.values())
    }

    fn insert(
        &mut self,
        kind: SubscriptionKind,
        name: &Bytes,
        by: &Subscriber,
    ) -> Result<(), SubscribeError> {
        let topics = &mut self.topics[kind as usize];
        let mut permit = None;
        if kind == SubscriptionKind::Pattern && !topics.contains_key(name) {
            let pattern = Pattern::new(name.clone())?;
            let weight = pattern.max_steps(MAX_NAME_BYTES).div_ceil(STEPS_PER_PATTERN).max(1) as u64;
            let acquired = self.pattern_pool.try_acquire(by.client.clone(), weight);
            permit = Some(acquired.ok_or(SubscribeError::TooManyPatterns)?);
            Arc::make_mut(&mut self.patterns).insert(name.clone(), (pattern, 0));
        }
        let topic =
            topics.entry(name.clone()).or_insert_with(|| Topic { inboxes: BTreeMap::new(), _permit: permit });
        topic.inboxes.insert(by.id, Arc::clone(&by.inbox));
        if kind == SubscriptionKind::Pattern {
            self.enable_pattern(name, by.inbox.databases());
        }
        Ok(())
    }

    /// Ensures that a pattern is matched against the messages of `databases`.
    fn enable_pattern(&mut self, name: &[u8], databases: u16) {
        if let Some((_, enabled)) = Arc::make_mut(&mut self.patterns).get_mut(name) {
            *enabled |= databases;
        }
    }

    fn remove(&mut self, kind: SubscriptionKind, name: &[u8], id: u64) {
        let topics = &mut self.topics[kind as usize];
        let Some(topic) = topics.get_mut(name) else { return };
        topic.inboxes.remove(&id);
        if topic.inboxes.is_empty() {
            topics.remove(name);
            if kind == SubscriptionKind::Pattern {
                Arc::make_mut(&mut self.patterns).remove(name);
            }
        }
    }
}

/// Returns the bit that stands for the database of `message`.
pub(crate) fn database_bit(message: &Message) -> u16 {
    1_u16.checked_shl(message.database.into()).unwrap_or(0)
}

pub(crate) const fn channel_kind(message: &Message) -> SubscriptionKind {
    if message.is_sharded { SubscriptionKind::ShardChannel } else { SubscriptionKind::Channel }
}

/// The subscriptions of one connection. They end when it is dropped.
pub struct Subscriber {
    broker: Arc<Broker>,
    id: u64,
    client: String,
    inbox: Arc<Inbox>,
    /// The subscribed names of each [`SubscriptionKind`].
    names: [BTreeSet<Bytes>; 3],
    memory: Permit<String>,
}

impl Broker {
    /// Creates a subscriber without subscriptions, whose memory is charged to `client`. It receives the messages of
    /// `databases`, which has one bit for each.
    ///
    /// # Errors
    /// Returns [`SubscribeError::Memory`] if the client has used up its share of the memory for subscriptions.
    pub fn subscriber(
        self: &Arc<Self>,
        client: String,
        databases: u16,
    ) -> Result<Subscriber, SubscribeError> {
        let mut registry = self.registry.lock();
        let memory =
            registry.memory.try_acquire(client.clone(), OVERHEAD_BYTES).ok_or(SubscribeError::Memory)?;
        registry.last_id += 1;
        let id = registry.last_id;
        let inbox = Arc::new(Inbox::new(databases, Arc::clone(&self.backlog)));
        registry.inboxes.insert(id, Arc::clone(&inbox));
        self.set_subscribers(registry.inboxes.len());
        Ok(Subscriber { broker: Arc::clone(self), id, client, inbox, names: Default::default(), memory })
    }
}

impl Subscriber {
    /// Returns the queue of this subscriber's messages.
    #[must_use]
    pub const fn inbox(&self) -> &Arc<Inbox> {
        &self.inbox
    }

    /// Sets the databases whose messages the subscriber receives, as one bit for each.
    pub fn set_databases(&self, databases: u16) {
        if databases != self.inbox.databases() {
            self.inbox.set_databases(databases);
            for name in self.names(SubscriptionKind::Pattern) {
                self.broker.registry.lock().enable_pattern(name, databases);
            }
        }
    }

    /// Returns the channels or patterns to which this subscriber is subscribed.
    #[must_use]
    pub const fn names(&self, kind: SubscriptionKind) -> &BTreeSet<Bytes> {
        &self.names[kind as usize]
    }

    /// Subscribes to channels or patterns. Returns the number of subscriptions of this kind after each.
    ///
    /// # Errors
    /// Returns a [`SubscribeError`] if a limit is exceeded. None of the subscriptions is added in that case.
    pub fn subscribe(
        &mut self,
        kind: SubscriptionKind,
        names: &[Bytes],
    ) -> Result<Vec<usize>, SubscribeError> {
        let mut counts = Vec::with_capacity(names.len());
        let mut added = Vec::<&Bytes>::new();
        for name in names {
            if !self.names(kind).contains(name) {
                if let Err(error) = self.add(kind, name) {
                    for name in added {
                        self.unsubscribe(kind, name);
                    }
                    return Err(error);
                }
                added.push(name);
            }
            counts.push(self.names(kind).len());
        }
        Ok(counts)
    }

    fn add(&mut self, kind: SubscriptionKind, name: &[u8]) -> Result<(), SubscribeError> {
        if name.len() > MAX_NAME_BYTES {
            return Err(SubscribeError::NameTooLong);
        }
        if !self.memory.try_grow(OVERHEAD_BYTES + name.len() as u64) {
            return Err(SubscribeError::Memory);
        }
        let name = Bytes::copy_from_slice(name);
        let inserted = self.broker.registry.lock().insert(kind, &name, self);
        match inserted {
            Ok(()) => self.names[kind as usize].extend([name]),
            Err(_) => self.release(&name),
        }
        inserted
    }

    /// Ends a subscription, if it exists. Its waiting messages are not delivered.
    pub fn unsubscribe(&mut self, kind: SubscriptionKind, name: &[u8]) {
        if self.names[kind as usize].remove(name) {
            self.broker.registry.lock().remove(kind, name, self.id);
            self.release(name);
        }
    }

    fn release(&mut self, name: &[u8]) {
        // Shrinking cannot fail.
        let _ = self.memory.resize(self.memory.amount() - OVERHEAD_BYTES - name.len() as u64);
    }

    /// Receives the next message or part of one, or returns `None` if none is waiting.
    #[must_use]
    pub fn try_recv(&self) -> Option<Delivery> {
        std::iter::from_fn(|| self.inbox.pop()).find(|delivery| match &delivery.pattern {
            Some(pattern) => self.names(SubscriptionKind::Pattern).contains(pattern),
            None => self.names(channel_kind(delivery.message())).contains(&delivery.message().channel),
        })
    }
}

impl Drop for Subscriber {
    fn drop(&mut self) {
        for kind in SubscriptionKind::ALL {
            // Publishers must not wait until all subscriptions are removed.
            for name in self.names(kind) {
                self.broker.registry.lock().remove(kind, name, self.id);
            }
        }
        self.inbox.close();
        let mut registry = self.broker.registry.lock();
        registry.inboxes.remove(&self.id);
        self.broker.set_subscribers(registry.inboxes.len());
    }
}
