//! Counts the subscribers at all nodes.
//!
//! Socket.IO's adapter uses the number of subscribers to decide how many responses to expect. A count for only one
//! node would make it ignore the servers that are connected to other nodes.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use gramme_base::NodeId;
use gramme_resp::Pattern;
use gramme_wire::PeerMessage;
use gramme_wire::peer::{CountSubscribers, CountSubscribersReply};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::Instant;

use crate::broker::WorkQueue;
use crate::subscriptions::Topic;
use crate::{Broker, Pacer, SubscriptionFilter};

/// The time for which a query waits for other nodes.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum size of the names in a result, in bytes.
pub(crate) const MAX_RESULT_BYTES: usize = 8 << 20;
/// The estimated memory of a name in a query or result in addition to its bytes.
const NAME_OVERHEAD_BYTES: usize = 64;
/// The size in bytes up to which the result of a query that lists names needs no permit.
const SMALL_RESULT_BYTES: usize = 64 << 10;
/// The maximum number of concurrent queries that list names and may have a large result.
const MAX_LISTINGS: usize = 4;
/// The number of names that a listing reads each time that it locks the subscriptions.
const PAGE_NAMES: usize = 256;

/// Error returned if the names that match a query are too large for one reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the names of the channels or patterns exceed {} bytes; use a narrower pattern", MAX_RESULT_BYTES)]
pub struct TooManyNames;

/// The queries that this node has sent and received.
pub(crate) struct Queries {
    next_id: AtomicU64,
    pending: Arc<PendingQueries>,
    listings: Semaphore,
    received: WorkQueue<(NodeId, CountSubscribers)>,
}

/// The channel for the replies to each query, and the maximum size of its result in bytes.
type PendingQueries = Mutex<BTreeMap<u64, (mpsc::Sender<CountSubscribersReply>, usize)>>;

/// The replies to a query, which are collected until this is dropped.
pub(crate) struct Replies {
    id: u64,
    pending: Arc<PendingQueries>,
    receiver: mpsc::Receiver<CountSubscribersReply>,
    missing: usize,
    deadline: Instant,
}

impl Replies {
    /// Waits for the next reply. Returns `None` if all nodes have replied, or the query has timed out.
    pub(crate) async fn next(&mut self) -> Option<CountSubscribersReply> {
        self.missing = self.missing.checked_sub(1)?;
        tokio::time::timeout_at(self.deadline, self.receiver.recv()).await.ok()?
    }
}

impl Drop for Replies {
    fn drop(&mut self) {
        self.pending.lock().remove(&self.id);
    }
}

impl Queries {
    /// Creates the state of one run. IDs start at `run`, so that a late reply to an earlier run matches no query.
    pub(crate) fn new(run: u64) -> Self {
        let pending = Arc::default();
        let listings = Semaphore::new(MAX_LISTINGS);
        Self { next_id: AtomicU64::new(run), pending, listings, received: WorkQueue::new() }
    }

    pub(crate) fn on_reply(&self, mut reply: CountSubscribersReply) {
        let bytes: usize =
            reply.counts.iter().flatten().map(|(name, _)| name.len() + NAME_OVERHEAD_BYTES).sum();
        if let Some((replies, max_bytes)) = self.pending.lock().get(&reply.id) {
            if bytes > *max_bytes {
                reply.counts = None;
            }
            // The channel has capacity for one reply from each node.
            let _ = replies.try_send(reply);
        }
    }
}

/// The number of subscribers for each name, with a bounded size.
struct Counts {
    by_name: BTreeMap<Bytes, u64>,
    bytes: usize,
    max_bytes: usize,
}

impl Counts {
    fn add(&mut self, name: &[u8], count: u64) -> Result<(), TooManyNames> {
        if let Some(total) = self.by_name.get_mut(name) {
            *total = total.saturating_add(count);
        } else if count > 0 {
            self.bytes += name.len() + NAME_OVERHEAD_BYTES;
            self.by_name.insert(Bytes::copy_from_slice(name), count);
        }
        if self.bytes > self.max_bytes { Err(TooManyNames) } else { Ok(()) }
    }
}

impl Broker {
    /// Returns the number of subscribers in the cluster for each name that matches `filter` and has any.
    ///
    /// The result omits nodes that are not connected or do not reply within one second.
    ///
    /// # Errors
    /// Returns [`TooManyNames`] if the result is too large.
    pub async fn count(&self, filter: SubscriptionFilter) -> Result<BTreeMap<Bytes, u64>, TooManyNames> {
        if !filter.names.is_empty() {
            return self.collect(&filter, MAX_RESULT_BYTES).await;
        }
        let _permit = match self.queries.listings.try_acquire() {
            Ok(permit) => Some(permit),
            // A node that hangs delays the holders until their deadline. Waiting for them would either exceed this
            // query's deadline, or leave the healthy nodes no time to reply.
            Err(_) => match self.collect(&filter, SMALL_RESULT_BYTES).await {
                Ok(counts) => return Ok(counts),
                Err(TooManyNames) => self.queries.listings.acquire().await.ok(),
            },
        };
        self.collect(&filter, MAX_RESULT_BYTES).await
    }

    /// Asks all nodes once, and adds up their counts. Fails if the result exceeds `max_bytes`.
    async fn collect(
        &self,
        filter: &SubscriptionFilter,
        max_bytes: usize,
    ) -> Result<BTreeMap<Bytes, u64>, TooManyNames> {
        let mut replies = self.ask(filter, false, max_bytes);
        let mut counts = self.count_locally(filter, max_bytes).await?;
        while let Some(reply) = replies.next().await {
            for (name, count) in reply.counts.ok_or(TooManyNames)? {
                counts.add(&name, count)?;
            }
        }
        Ok(counts.by_name)
    }

    /// Sends a query to all connected nodes. A reply that exceeds `max_bytes` has no counts.
    pub(crate) fn ask(
        &self,
        filter: &SubscriptionFilter,
        counts_receivers: bool,
        max_bytes: usize,
    ) -> Replies {
        let links = self.outgoing.lock().links();
        let (sender, receiver) = mpsc::channel(links.len().max(1));
        let id = self.queries.next_id.fetch_add(1, Ordering::Relaxed);
        let pending = Arc::clone(&self.queries.pending);
        pending.lock().insert(id, (sender, max_bytes));
        let query =
            PeerMessage::CountSubscribers(CountSubscribers { id, filter: filter.clone(), counts_receivers });
        let missing = links.values().filter(|link| link.try_send(&query)).count();
        Replies { id, pending, receiver, missing, deadline: Instant::now() + QUERY_TIMEOUT }
    }

    async fn count_locally(
        &self,
        filter: &SubscriptionFilter,
        max_bytes: usize,
    ) -> Result<Counts, TooManyNames> {
        let mut counts = Counts { by_name: BTreeMap::new(), bytes: 0, max_bytes };
        let mut pacer = Pacer::default();
        if !filter.names.is_empty() {
            for name in &filter.names {
                let count = self.count_name(filter, name);
                if !counts.by_name.contains_key(name) {
                    counts.add(name, count)?;
                }
                if pacer.is_due(NAME_OVERHEAD_BYTES * (1 + count as usize)) {
                    tokio::task::yield_now().await;
                }
            }
            return Ok(counts);
        }
        let Ok(pattern) = Pattern::new(filter.pattern.clone()) else { return Ok(counts) };
        let mut page = self.page(filter, Bound::Unbounded);
        while let Some((last, _)) = page.last() {
            for (name, count) in &page {
                if *count > 0 && pattern.matches(name) {
                    counts.add(name, *count)?;
                }
                if pacer.is_due(NAME_OVERHEAD_BYTES + name.len() * filter.pattern.len()) {
                    tokio::task::yield_now().await;
                }
            }
            page = self.page(filter, Bound::Excluded(last.clone()));
        }
        Ok(counts)
    }

    fn count_name(&self, filter: &SubscriptionFilter, name: &Bytes) -> u64 {
        self.registry.lock().topics[filter.kind as usize].get(name).map_or(0, |topic| visible(topic, filter))
    }

    /// Returns the next names from `start`, each with its number of subscribers.
    fn page(&self, filter: &SubscriptionFilter, start: Bound<Bytes>) -> Vec<(Bytes, u64)> {
        let registry = self.registry.lock();
        let topics = registry.topics[filter.kind as usize].range::<Bytes, _>((start, Bound::Unbounded));
        topics.take(PAGE_NAMES).map(|(name, topic)| (name.clone(), visible(topic, filter))).collect()
    }

    pub(crate) fn on_query(&self, from: NodeId, query: CountSubscribers) {
        // A node without a Redis interface has no task that could respond.
        if !self.has_subscribers() {
            return self.reply(from, CountSubscribersReply { id: query.id, counts: Some(Vec::new()) });
        }
        let names = query.filter.names.iter().chain([&query.filter.pattern]);
        let bytes = names.map(|name| name.len() + NAME_OVERHEAD_BYTES).sum();
        // If the queue is full, the query times out.
        let _ = self.queries.received.try_push((from, query), bytes);
    }

    pub(crate) async fn respond_to_queries(&self) {
        let mut received = self.queries.received.receiver.lock().await;
        while let Some(((from, query), _permit)) = received.recv().await {
            let counts = if query.counts_receivers {
                Some(self.count_receivers(query.filter).await)
            } else {
                let counts = self.count_locally(&query.filter, MAX_RESULT_BYTES).await.ok();
                counts.map(|counts| counts.by_name.into_iter().collect())
            };
            self.reply(from, CountSubscribersReply { id: query.id, counts });
        }
    }

    fn reply(&self, to: NodeId, reply: CountSubscribersReply) {
        self.send(to, &PeerMessage::CountSubscribersReply(reply));
    }
}

/// Returns the number of a topic's subscribers whose databases are all among those of the filter.
///
/// A channel's name may reveal data of any database that its subscriber can read.
fn visible(topic: &Topic, filter: &SubscriptionFilter) -> u64 {
    topic.inboxes.values().filter(|inbox| inbox.databases() & !filter.databases == 0).count() as u64
}
