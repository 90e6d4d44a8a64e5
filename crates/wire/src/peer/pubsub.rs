//! Messages for publish/subscribe (`docs/pubsub.md`). They do not pass through the replica.

use bytes::Bytes;

use crate::message::messages;

/// What the name in a subscription refers to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SubscriptionKind {
    Channel,
    /// All channels that match a glob pattern, except shard channels.
    Pattern,
    /// A channel in the separate namespace of `SPUBLISH`.
    ShardChannel,
}

gramme_base::enums! { SubscriptionKind { Channel = 1, Pattern = 2, ShardChannel = 3 } }

impl SubscriptionKind {
    /// All kinds, in the order of their declaration.
    pub const ALL: [Self; 3] = [Self::Channel, Self::Pattern, Self::ShardChannel];
}

messages! {
    /// A message that a client has published to a channel.
    pub struct ChannelMessage {
        /// The publisher's Redis database. Only subscribers who may read it receive the message.
        pub database: u8,
        /// Whether `channel` is a shard channel.
        pub is_sharded: bool,
        pub channel: Bytes,
        pub payload: Bytes,
    }

    /// A published message for the recipient's subscribers. It has no reply.
    pub struct Publish {
        /// A random number that identifies the sender's current run.
        pub run: u64,
        /// The number of messages that the sender has published in this run, including this one.
        pub sequence: u64,
        pub message: ChannelMessage,
    }

    /// A selection of subscriptions.
    pub struct SubscriptionFilter {
        pub kind: SubscriptionKind,
        /// One bit for each Redis database. Only subscribers who may read one of these databases are selected.
        pub databases: u16,
        /// The names to select. If there are none, `pattern` applies.
        pub names: Vec<Bytes>,
        /// The glob pattern that names must match.
        pub pattern: Bytes,
    }

    /// A request for the number of subscribers at the recipient.
    pub struct CountSubscribers {
        /// The ID that the reply repeats.
        pub id: u64,
        pub filter: SubscriptionFilter,
    }

    /// The reply to [`CountSubscribers`].
    pub struct CountSubscribersReply {
        pub id: u64,
        /// The selected names that have subscribers, each with their number, or `None` if there are too many.
        pub counts: Option<Vec<(Bytes, u64)>>,
    }
}
