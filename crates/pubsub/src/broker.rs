//! Publishes messages, and delivers those of other nodes.
//!
//! Matching patterns can be slow, so the event loops that serve gets and puts never do it. They put the messages of
//! other nodes in a bounded queue, which one task drains. A local message is matched by its publisher's task, which
//! needs the number of receivers for its reply.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use gramme_base::NodeId;
use gramme_wire::PeerMessage;
use gramme_wire::peer::Publish;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use crate::inbox::{MAX_INBOX_BYTES, SharedMessage};
use crate::link::{Incoming, Link, Outgoing};
use crate::query::Queries;
use crate::subscriptions::{Registry, database_bit};
use crate::{Message, Pacer, SubscriptionKind, lock};

/// The capacity of a queue of work from other nodes, in bytes.
const QUEUE_BYTES: usize = 4 << 20;
/// The interval at which a publisher checks whether a congested connection has capacity again.
const CONGESTION_POLL_INTERVAL: Duration = Duration::from_millis(1);

gramme_base::stats! {
    /// The publish/subscribe metrics of a node.
    pub struct Stats {
        counters {
            /// Pub/sub messages that clients published at this node.
            pubsub_messages_published,
            /// Pub/sub messages that were queued for a subscriber at this node, counted for each subscription.
            pubsub_messages_delivered,
            /// Pub/sub messages that this node did not send to a connected node, because the connection was full or closed.
            pubsub_messages_dropped,
            /// Pub/sub messages of other nodes that did not arrive in order, or that this node was too busy to deliver.
            pubsub_messages_missed,
        }
        gauges {
            /// Connections with a pub/sub subscription at this node.
            pubsub_subscribers,
            /// Pub/sub channels with a subscriber at this node, excluding shard channels.
            pubsub_channels,
            /// Pub/sub shard channels with a subscriber at this node.
            pubsub_shard_channels,
            /// Pub/sub patterns with a subscriber at this node.
            pubsub_patterns,
            /// Memory of the pub/sub messages that wait for subscribers at this node.
            pubsub_backlog_bytes,
        }
    }
}

/// A queue whose items have a bounded total size.
pub(crate) struct WorkQueue<T> {
    capacity: Arc<Semaphore>,
    sender: mpsc::UnboundedSender<(T, OwnedSemaphorePermit)>,
    pub(crate) receiver: tokio::sync::Mutex<mpsc::UnboundedReceiver<(T, OwnedSemaphorePermit)>>,
}

impl<T> WorkQueue<T> {
    pub(crate) fn new() -> Self {
        let (sender, receiver) = mpsc::unbounded_channel();
        Self { capacity: Arc::new(Semaphore::new(QUEUE_BYTES)), sender, receiver: receiver.into() }
    }

    /// Appends an item of `bytes` bytes. Returns `false` if the queue is full.
    pub(crate) fn try_push(&self, item: T, bytes: usize) -> bool {
        let permit =
            Arc::clone(&self.capacity).try_acquire_many_owned(u32::try_from(bytes).unwrap_or(u32::MAX));
        permit.is_ok_and(|permit| self.sender.send((item, permit)).is_ok())
    }
}

/// The connections to other nodes, and the number of the last message that was sent on them.
#[derive(Default)]
pub(crate) struct Peers {
    sequence: u64,
    pub(crate) by_node: BTreeMap<NodeId, Outgoing>,
}

/// The publish/subscribe state of one node.
pub struct Broker {
    run: u64,
    pub(crate) peers: Mutex<Peers>,
    incoming: Mutex<BTreeMap<NodeId, Incoming>>,
    received: WorkQueue<Arc<SharedMessage>>,
    pub(crate) queries: Queries,
    pub(crate) registry: Mutex<Registry>,
    /// The number of subscribers in `registry`, which can be read without waiting for its lock.
    subscribers: AtomicUsize,
    /// The memory of all waiting messages, in bytes.
    pub(crate) backlog: Arc<AtomicUsize>,
    max_backlog_bytes: usize,
    counters: Mutex<Stats>,
}

impl Broker {
    /// Creates a broker without connections to other nodes.
    ///
    /// `run` must differ from that of the node's earlier brokers. Subscriptions and waiting messages may each use half
    /// of `memory_bytes`.
    #[must_use]
    pub fn new(run: u64, memory_bytes: u64) -> Arc<Self> {
        Arc::new(Self {
            run,
            peers: Mutex::default(),
            incoming: Mutex::default(),
            received: WorkQueue::new(),
            queries: Queries::new(run),
            registry: Mutex::new(Registry::new(memory_bytes / 2)),
            subscribers: AtomicUsize::new(0),
            backlog: Arc::default(),
            max_backlog_bytes: (memory_bytes as usize / 2).max(MAX_INBOX_BYTES + QUEUE_BYTES),
            counters: Mutex::default(),
        })
    }

    /// Replaces the connections to other nodes.
    pub fn set_links<L: Link + 'static>(&self, links: impl IntoIterator<Item = (NodeId, L)>) {
        let mut peers = lock(&self.peers);
        let before = std::mem::take(&mut peers.by_node);
        for (node, link) in links {
            let congested_since = before.get(&node).and_then(|outgoing| outgoing.congested_since);
            peers.by_node.insert(node, Outgoing { link: Arc::new(link), congested_since });
        }
    }

    /// Sends a message to the subscribers at all connected nodes. Returns the number of receivers at this node.
    ///
    /// The caller must enforce [`MAX_NAME_BYTES`](crate::MAX_NAME_BYTES) and
    /// [`MAX_MESSAGE_BYTES`](crate::MAX_MESSAGE_BYTES).
    pub async fn publish(&self, message: Message) -> usize {
        while !self.try_broadcast(&message) {
            tokio::time::sleep(CONGESTION_POLL_INTERVAL).await;
        }
        if !self.has_subscribers() {
            return 0;
        }
        self.deliver(&SharedMessage::new(&message, &self.backlog), &mut Pacer::default()).await
    }

    /// Sends a message to all nodes. Returns `false` and sends nothing if a connection is worth waiting for.
    fn try_broadcast(&self, message: &Message) -> bool {
        // The lock ensures that messages are sent in the order of their numbers.
        let mut peers = lock(&self.peers);
        // Check every connection, so that their grace periods overlap.
        if peers.by_node.values_mut().map(|peer| usize::from(peer.should_wait())).sum::<usize>() > 0 {
            return false;
        }
        peers.sequence += 1;
        let publish = PeerMessage::Publish(Publish {
            run: self.run,
            sequence: peers.sequence,
            message: message.clone(),
        });
        let is_dropped = |peer: &&Outgoing| peer.congested_since.is_some() || !peer.link.try_send(&publish);
        let dropped = peers.by_node.values().filter(is_dropped).count();
        drop(peers);
        let mut counters = lock(&self.counters);
        counters.pubsub_messages_published += 1;
        counters.pubsub_messages_dropped += dropped as u64;
        true
    }

    /// Handles a message for which [`PeerMessage::is_pubsub`] returns `true`, without waiting for subscribers.
    pub fn receive(&self, from: NodeId, message: PeerMessage) {
        match message {
            PeerMessage::Publish(publish) => self.on_publish(from, &publish),
            PeerMessage::CountSubscribers(query) => self.on_query(from, query),
            PeerMessage::CountSubscribersReply(reply) => self.queries.on_reply(reply),
            other => gramme_base::debug_panic!("{} is not a pub/sub message", other.name()),
        }
    }

    fn on_publish(&self, from: NodeId, publish: &Publish) {
        // The lock ensures that messages are queued in the order in which they are accepted.
        let mut incoming = lock(&self.incoming);
        let Some(mut missed) = incoming.entry(from).or_default().accept(publish.run, publish.sequence) else {
            return;
        };
        if self.has_subscribers() {
            let shared = SharedMessage::new(&publish.message, &self.backlog);
            let bytes = shared.bytes;
            missed += u64::from(!self.received.try_push(shared, bytes));
        }
        if missed > 0 {
            let mut counters = lock(&self.counters);
            counters.pubsub_messages_missed = counters.pubsub_messages_missed.saturating_add(missed);
        }
    }

    /// Delivers the messages of other nodes, and responds to their queries. Never completes.
    ///
    /// It must run while the node has subscribers.
    pub async fn run(&self) {
        let delivering = async {
            let (mut received, mut pacer) = (self.received.receiver.lock().await, Pacer::default());
            while let Some((shared, _permit)) = received.recv().await {
                self.deliver(&shared, &mut pacer).await;
            }
        };
        tokio::join!(delivering, self.respond_to_queries());
    }

    /// Queues a message for this node's subscribers, and returns the number of deliveries.
    async fn deliver(&self, shared: &Arc<SharedMessage>, pacer: &mut Pacer) -> usize {
        let patterns = Arc::clone(&lock(&self.registry).patterns);
        let (message, mut matching) = (&shared.message, Vec::new());
        if !message.is_sharded {
            let database = database_bit(message);
            for (pattern, databases) in patterns.values() {
                if databases & database == 0 {
                    continue;
                }
                if pattern.matches(&message.channel) {
                    matching.push(pattern.as_bytes());
                }
                if pacer.is_due(pattern.max_steps(message.channel.len())) {
                    tokio::task::yield_now().await;
                }
            }
        }
        let count = lock(&self.registry).deliver(shared, &matching);
        lock(&self.counters).pubsub_messages_delivered += count as u64;
        if self.is_over_limit() {
            self.close_slowest();
        }
        // Subscribers on this thread need a turn to keep up.
        if pacer.is_due(shared.bytes * count) {
            tokio::task::yield_now().await;
        }
        count
    }

    fn is_over_limit(&self) -> bool {
        self.backlog.load(Ordering::Relaxed) > self.max_backlog_bytes
    }

    /// Closes the subscribers that are furthest behind, until the backlog is within its limit.
    fn close_slowest(&self) {
        let mut inboxes: Vec<_> = lock(&self.registry).inboxes.values().cloned().collect();
        inboxes.sort_by_cached_key(|inbox| Reverse(inbox.waiting().1));
        for inbox in inboxes.iter().take_while(|_| self.is_over_limit()) {
            if inbox.waiting().0 > 0 {
                inbox.close();
            }
        }
    }

    pub(crate) fn has_subscribers(&self) -> bool {
        self.subscribers.load(Ordering::SeqCst) > 0
    }

    pub(crate) fn set_subscribers(&self, count: usize) {
        self.subscribers.store(count, Ordering::SeqCst);
    }

    /// Returns the current metrics.
    pub fn stats(&self) -> Stats {
        let counters = *lock(&self.counters);
        let registry = lock(&self.registry);
        let topics = |kind: SubscriptionKind| registry.topics[kind as usize].len() as u64;
        Stats {
            pubsub_subscribers: registry.inboxes.len() as u64,
            pubsub_channels: topics(SubscriptionKind::Channel),
            pubsub_shard_channels: topics(SubscriptionKind::ShardChannel),
            pubsub_patterns: topics(SubscriptionKind::Pattern),
            pubsub_backlog_bytes: self.backlog.load(Ordering::Relaxed) as u64,
            ..counters
        }
    }
}
