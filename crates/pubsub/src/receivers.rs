//! Finds out whether a message has receivers at other nodes.
//!
//! Applications take a reply of 0 to `PUBLISH` to mean that nobody is listening, so the count of one node is not enough. Nodes
//! do not replicate their subscriptions, whose memory would then grow with the cluster. A node without receivers therefore asks
//! the others. One query covers the channels of a whole pipeline. It precedes the messages, because a subscriber may leave as
//! soon as it has received one.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use tokio::time::Instant;

use crate::query::{MAX_RESULT_BYTES, Replies};
use crate::subscriptions::{channel_kind, database_bit};
use crate::{Broker, Message, Pacer, SubscriptionFilter, SubscriptionKind};

/// The maximum number of channels in one query.
const MAX_CHANNELS: usize = 1_024;

/// A query for the receivers that some channels have at other nodes.
pub struct ReceiverQuery {
    /// The channels, in ascending order.
    filter: SubscriptionFilter,
    replies: Replies,
    /// For each channel, the number of receivers at the first node that has reported any.
    counts: BTreeMap<Bytes, u64>,
}

impl ReceiverQuery {
    /// Returns `true` if the query includes the channel and database of `message`.
    #[must_use]
    pub fn covers(&self, message: &Message) -> bool {
        (self.filter.kind, self.filter.databases) == namespace(message)
            && self.filter.names.binary_search(&message.channel).is_ok()
    }

    /// Waits until a node reports receivers of `channel`, and returns their number.
    ///
    /// Returns 0 once all connected nodes have replied, or after one second.
    pub async fn count(&mut self, channel: &[u8]) -> usize {
        while !self.counts.contains_key(channel) {
            let Some(reply) = self.replies.next().await else { return 0 };
            for (name, count) in reply.counts.into_iter().flatten() {
                self.counts.entry(name).or_insert(count);
            }
        }
        self.counts[channel] as usize
    }
}

fn namespace(message: &Message) -> (SubscriptionKind, u16) {
    (channel_kind(message), database_bit(message))
}

impl Broker {
    /// Asks the other nodes about those `messages` whose channel has no subscriber here. Returns `None` if there are none.
    ///
    /// The query may not [cover](ReceiverQuery::covers) all of them, but covers the first. It needs cluster version 2.
    pub fn ask_for_receivers<'a>(
        &self,
        messages: impl IntoIterator<Item = &'a Message>,
    ) -> Option<ReceiverQuery> {
        let mut remote =
            messages.into_iter().filter(|message| self.local_receivers(message, &[]) == 0).peekable();
        let (kind, databases) = namespace(remote.peek()?);
        let included = remote.filter(|message| namespace(message) == (kind, databases)).take(MAX_CHANNELS);
        let names: BTreeSet<Bytes> = included.map(|message| message.channel.clone()).collect();
        let names = names.into_iter().collect();
        let filter = SubscriptionFilter { kind, databases, names, pattern: Bytes::new() };
        let replies = self.ask(&filter, true, MAX_RESULT_BYTES);
        Some(ReceiverQuery { filter, replies, counts: BTreeMap::new() })
    }

    /// Returns the channels of another node's query that have receivers here, each with their number.
    pub(crate) async fn count_receivers(&self, filter: SubscriptionFilter) -> Vec<(Bytes, u64)> {
        let database = filter.databases.trailing_zeros() as u8;
        let is_sharded = filter.kind == SubscriptionKind::ShardChannel;
        let mut pacer = Pacer::default();
        let mut counts = Vec::new();
        for channel in filter.names {
            let message = Message { database, is_sharded, channel, payload: Bytes::new() };
            let patterns = self.matching_patterns(&message, &mut pacer).await;
            let count = self.local_receivers(&message, &patterns);
            if pacer.is_due(count) {
                tokio::task::yield_now().await;
            }
            counts.extend((count > 0).then_some((message.channel, count as u64)));
        }
        counts
    }

    /// Returns the number of subscriptions to the channel of `message` or to `patterns` that would receive it.
    fn local_receivers(&self, message: &Message, patterns: &[Bytes]) -> usize {
        self.registry.lock().visit_recipients(message, Instant::now(), patterns, |_, _| true)
    }
}
