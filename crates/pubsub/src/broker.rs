//! Publishes messages, and delivers those of other nodes.
//!
//! Matching patterns can be slow, so the event loops that serve gets and puts never do it. They put the messages of
//! other nodes in a bounded queue, which one task drains. A local message is matched by its publisher's task, which
//! needs the number of receivers for its reply.
//!
//! The lock of `incoming` is taken before that of `registry`. That of `outgoing` is never held together with another.

use std::cmp::Reverse;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use gramme_base::NodeId;
use gramme_wire::PeerMessage;
use gramme_wire::peer::{Position, Publish, StreamAck, StreamEvent};
use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::Instant;

use crate::inbox::{CloseReason, SharedMessage};
use crate::incoming::{Arrival, Fate, Incoming, Retry};
use crate::outgoing::Outgoing;
use crate::query::Queries;
use crate::subscriptions::{Registry, database_bit};
use crate::{Link, MIN_WAITING_MESSAGES, Message, Pacer, SubscriptionKind, detach};

/// The capacity of a queue of work from other nodes, in bytes.
const QUEUE_BYTES: usize = 4 << 20;
/// The minimum memory for all messages, in bytes.
const MIN_MESSAGE_MEMORY_BYTES: usize = 12 << 20;
/// The interval at which a waiting publisher checks whether there is space for its message.
const SPACE_POLL_INTERVAL: Duration = Duration::from_millis(1);

gramme_base::stats! {
    /// The publish/subscribe metrics of a node.
    pub struct Stats {
        counters {
            /// Pub/sub messages that clients published at this node.
            pubsub_messages_published,
            /// Pub/sub messages that were queued for a subscriber at this node, counted for each subscription.
            pubsub_messages_delivered,
            /// Pub/sub messages that this node discarded before a connected node had them, counted for each 16 KiB.
            pubsub_messages_dropped,
            /// Pub/sub messages that other nodes discarded before this node had them, counted for each 16 KiB.
            pubsub_messages_missed,
            /// Subscribers that this node disconnected, because they may have missed a message of another node.
            pubsub_gap_disconnects,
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

/// The publish/subscribe state of one node.
pub struct Broker {
    pub(crate) outgoing: Mutex<Outgoing>,
    incoming: Mutex<Incoming>,
    /// Notified when `incoming` has messages to deliver.
    arrived: Notify,
    pub(crate) queries: Queries,
    pub(crate) registry: Mutex<Registry>,
    /// The number of subscribers in `registry`, which can be read without waiting for its lock.
    subscribers: AtomicUsize,
    /// The memory of all waiting messages, in bytes.
    pub(crate) backlog: Arc<AtomicUsize>,
    /// The limit for `backlog`. It grows when a message is too large for it.
    max_backlog_bytes: AtomicUsize,
    counters: Mutex<Stats>,
}

impl Broker {
    /// Creates a broker without connections to other nodes.
    ///
    /// `run` must differ from that of the node's earlier brokers. Subscriptions and waiting messages may each use half
    /// of `memory_bytes`.
    #[must_use]
    pub fn new(run: u64, memory_bytes: u64) -> Arc<Self> {
        // One twelfth is for sending, and two are for receiving.
        let twelfth = (memory_bytes as usize / 2).max(MIN_MESSAGE_MEMORY_BYTES) / 12;
        Arc::new(Self {
            outgoing: Mutex::new(Outgoing::new(run, twelfth)),
            incoming: Mutex::new(Incoming::new(twelfth)),
            arrived: Notify::new(),
            queries: Queries::new(run),
            registry: Mutex::new(Registry::new(memory_bytes / 2)),
            subscribers: AtomicUsize::new(0),
            backlog: Arc::default(),
            max_backlog_bytes: AtomicUsize::new(9 * twelfth),
            counters: Mutex::default(),
        })
    }

    /// Replaces the connections to other nodes.
    pub fn set_links<L: Link + 'static>(&self, links: impl IntoIterator<Item = (NodeId, L)>) {
        let links = links.into_iter().map(|(node, link)| (node, Arc::new(link) as Arc<dyn Link>)).collect();
        self.outgoing.lock().set_links(links);
    }

    /// Sets the nodes whose network is degraded. Publishers wait only briefly for them.
    pub fn set_lossy(&self, nodes: &[NodeId]) {
        self.outgoing.lock().lossy = nodes.to_vec();
    }

    /// Recovers lost fragments, and detects the loss of nodes. `members` are the cluster's other members.
    ///
    /// It must be called several times per second.
    pub fn tick(&self, members: &[NodeId]) {
        self.outgoing.lock().tick(members);
        let links = self.outgoing.lock().links();
        let mut incoming = self.incoming.lock();
        if incoming.tick(members, |node| links.contains_key(node)) {
            self.close_subscribers_from_before(Instant::now());
        }
    }

    /// Tells the other nodes that this one publishes no more, so that they keep their subscribers when it stops.
    /// Returns `true` once it is no longer worth waiting for them.
    ///
    /// From the first call on, [`publish`](Self::publish) never completes.
    pub fn finish(&self) -> bool {
        self.outgoing.lock().finish()
    }

    /// Sends a message to the subscribers at all nodes. Returns the number of receivers at this node.
    ///
    /// Waits while other nodes are far behind. The caller must enforce [`MAX_NAME_BYTES`](crate::MAX_NAME_BYTES) and
    /// [`MAX_PAYLOAD_BYTES`](crate::MAX_PAYLOAD_BYTES).
    pub async fn publish(&self, message: Message) -> usize {
        while !self.outgoing.lock().try_append(&message) {
            tokio::time::sleep(SPACE_POLL_INTERVAL).await;
        }
        self.counters.lock().pubsub_messages_published += 1;
        if !self.has_subscribers() {
            return 0;
        }
        let arrival =
            Arrival { message: detach(&message), published_at: Instant::now(), fate: Fate::Arrived };
        self.deliver(arrival, &mut Pacer::default()).await
    }

    /// Handles a message for which [`PeerMessage::is_pubsub`] returns `true`, without waiting for subscribers.
    pub fn receive(&self, from: NodeId, message: PeerMessage) {
        match message {
            PeerMessage::Publish(publish) => self.on_publish(from, publish),
            PeerMessage::CountSubscribers(query) => self.on_query(from, query),
            PeerMessage::CountSubscribersReply(reply) => self.queries.on_reply(reply),
            other => gramme_base::debug_panic!("{} is not a pub/sub message", other.name()),
        }
    }

    fn on_publish(&self, from: NodeId, Publish { run, event }: Publish) {
        let ack = match event {
            StreamEvent::Fragment(fragment) => {
                self.incoming.lock().on_fragment(from, run, &fragment, self.has_subscribers())
            }
            StreamEvent::Position(position) => Some(self.on_position(from, run, &position)),
            StreamEvent::Ack(ack) => return self.outgoing.lock().on_ack(from, run, &ack),
        };
        if let Some(ack) = ack {
            self.acknowledge(from, run, ack);
        }
        if self.incoming.lock().has_arrivals() {
            self.arrived.notify_one();
        }
    }

    fn on_position(&self, from: NodeId, run: u64, position: &Position) -> StreamAck {
        // The lock ensures that no message from after a gap reaches a subscriber that the gap affects.
        let mut incoming = self.incoming.lock();
        let comparison = incoming.on_position(from, run, position);
        if let Some(lost_until) = comparison.lost_until {
            self.close_subscribers_from_before(lost_until);
        }
        drop(incoming);
        if comparison.is_new_run {
            self.outgoing.lock().on_restart(from);
        }
        comparison.ack
    }

    fn acknowledge(&self, to: NodeId, run: u64, ack: StreamAck) {
        self.send(to, &PeerMessage::Publish(Publish { run, event: StreamEvent::Ack(ack) }));
    }

    /// Sends a message if the connection takes it.
    pub(crate) fn send(&self, to: NodeId, message: &PeerMessage) {
        let link = self.outgoing.lock().link(to);
        if let Some(link) = link {
            link.try_send(message);
        }
    }

    /// Closes the subscribers that can be affected if messages of any channel were lost until `time`.
    fn close_subscribers_from_before(&self, time: Instant) {
        let registry = self.registry.lock();
        let affected = registry.remote_recipients().filter(|inbox| inbox.created_at <= time);
        let count = affected.filter(|inbox| inbox.close_for(CloseReason::Gap)).count();
        drop(registry);
        self.counters.lock().pubsub_gap_disconnects += count as u64;
    }

    /// Delivers the messages of other nodes, and responds to their queries. Never completes.
    ///
    /// It must run while the node has subscribers.
    pub async fn run(&self) {
        tokio::join!(self.deliver_arrivals(), self.respond_to_queries());
    }

    async fn deliver_arrivals(&self) {
        let mut pacer = Pacer::default();
        loop {
            let arrival = self.incoming.lock().pop();
            if let Some(arrival) = arrival {
                self.deliver(arrival, &mut pacer).await;
                tokio::task::coop::consume_budget().await;
                continue;
            }
            let retries = self.incoming.lock().take_retries();
            for Retry { node, run, ack } in retries {
                self.acknowledge(node, run, ack);
            }
            self.arrived.notified().await;
        }
    }

    /// Queues a message for this node's subscribers, or closes them if it was lost. Returns the number of deliveries.
    async fn deliver(&self, Arrival { message, published_at, fate }: Arrival, pacer: &mut Pacer) -> usize {
        let shared = SharedMessage::new(message, &self.backlog);
        self.max_backlog_bytes.fetch_max((MIN_WAITING_MESSAGES + 1) * shared.bytes, Ordering::Relaxed);
        let message = &shared.message;
        let matching = self.matching_patterns(message, pacer).await;
        let count =
            self.registry.lock().visit_recipients(message, published_at, &matching, |inbox, pattern| {
                match fate {
                    Fate::Arrived => inbox.push(&shared, pattern),
                    Fate::Lost => inbox.close_for(CloseReason::Gap),
                }
            });
        if fate == Fate::Lost {
            self.counters.lock().pubsub_gap_disconnects += count as u64;
            return 0;
        }
        self.counters.lock().pubsub_messages_delivered += count as u64;
        if self.is_over_limit() {
            self.close_slowest();
        }
        // Subscribers on this thread need a turn to keep up.
        if pacer.is_due(shared.bytes * count) {
            tokio::task::yield_now().await;
        }
        count
    }

    /// Returns the patterns that match the channel of `message`, and whose subscribers may be able to read its database.
    pub(crate) async fn matching_patterns(&self, message: &Message, pacer: &mut Pacer) -> Vec<Bytes> {
        let mut matching = Vec::new();
        if message.is_sharded {
            return matching;
        }
        let patterns = Arc::clone(&self.registry.lock().patterns);
        let database = database_bit(message);
        for (name, (pattern, databases)) in patterns.iter() {
            if databases & database == 0 {
                continue;
            }
            if pattern.matches(&message.channel) {
                matching.push(name.clone());
            }
            if pacer.is_due(pattern.max_steps(message.channel.len())) {
                tokio::task::yield_now().await;
            }
        }
        matching
    }

    fn is_over_limit(&self) -> bool {
        self.backlog.load(Ordering::Relaxed) > self.max_backlog_bytes.load(Ordering::Relaxed)
    }

    /// Closes the subscribers that are furthest behind, until the backlog is within its limit.
    fn close_slowest(&self) {
        let mut inboxes: Vec<_> = self.registry.lock().inboxes.values().cloned().collect();
        inboxes.sort_by_cached_key(|inbox| Reverse(inbox.waiting().1));
        for inbox in inboxes.iter().take_while(|_| self.is_over_limit()) {
            if inbox.waiting().0 > 0 {
                inbox.close_for(CloseReason::Slow);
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
        let counters = *self.counters.lock();
        let pubsub_messages_dropped = self.outgoing.lock().dropped;
        let pubsub_messages_missed = self.incoming.lock().missed;
        let registry = self.registry.lock();
        let topics = |kind: SubscriptionKind| registry.topics[kind as usize].len() as u64;
        Stats {
            pubsub_messages_dropped,
            pubsub_messages_missed,
            pubsub_subscribers: registry.inboxes.len() as u64,
            pubsub_channels: topics(SubscriptionKind::Channel),
            pubsub_shard_channels: topics(SubscriptionKind::ShardChannel),
            pubsub_patterns: topics(SubscriptionKind::Pattern),
            pubsub_backlog_bytes: self.backlog.load(Ordering::Relaxed) as u64,
            ..counters
        }
    }
}
