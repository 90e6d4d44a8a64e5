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

/// A step in the transfer of the messages that one node publishes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StreamEvent {
    Fragment(Fragment),
    Position(Position),
    /// The only event that goes to the publishing node.
    Ack(StreamAck),
}

/// The state of a stream at its receiver.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AckStatus {
    Received,
    /// The fragments after the acknowledged ones must be sent again.
    Resend,
    /// The receiver knows that no more fragments follow.
    Finished,
}

gramme_base::enums! {
    StreamEvent { Fragment(fragment) = 1, Position(position) = 2, Ack(ack) = 3 }
    AckStatus { Received = 1, Resend = 2, Finished = 3 }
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

    /// An event in the stream of one node's published messages.
    pub struct Publish {
        /// A random number that identifies the publishing node's run.
        pub run: u64,
        pub event: StreamEvent,
    }

    /// A part of a published message. The parts of one message are consecutive.
    pub struct Fragment {
        /// The number of earlier fragments in this run.
        pub sequence: u64,
        /// The time since the message was published.
        pub age_ms: u64,
        /// The length of the whole payload, if this is the message's first fragment.
        pub length: Option<u32>,
        /// The message with a part of its payload.
        pub part: ChannelMessage,
    }

    /// The state of a stream at its sender. The recipient replies with a [`StreamAck`].
    pub struct Position {
        /// The first fragment that has not been discarded.
        pub first: u64,
        /// The first fragment that has not been sent to the recipient.
        pub sent: u64,
        /// Whether the sender is stopping, and has sent all fragments of its run.
        pub is_finished: bool,
        /// The time since the run started.
        pub run_age_ms: u64,
        /// The time since the last discarded fragment was published.
        pub discarded_age_ms: u64,
        pub listed_from: u64,
        /// A message without a payload for each channel of the fragments from `listed_from` up to `first`.
        pub channels: Vec<ChannelMessage>,
    }

    /// An acknowledgment of the fragments before `next`.
    pub struct StreamAck {
        pub next: u64,
        pub status: AckStatus,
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
        ;
        /// Whether to count all subscriptions that would receive a message to each name, including patterns. The filter then has
        /// one database, which is that of the message.
        pub counts_receivers: bool => SECOND,
    }

    /// The reply to [`CountSubscribers`].
    pub struct CountSubscribersReply {
        pub id: u64,
        /// The selected names that have subscribers, each with their number, or `None` if there are too many.
        pub counts: Option<Vec<(Bytes, u64)>>,
    }
}
