//! The publish/subscribe commands, such as `PUBLISH` and `SUBSCRIBE`.
//!
//! These commands run when their reply is due, which is after the earlier commands of the pipeline, and after all
//! reads and writes of their `MULTI` block. A subscriber can therefore read what the publisher wrote. Unlike a barrier,
//! `PUBLISH` does not delay later commands, and does not split a block's transaction on a key.
//!
//! A connection sends its waiting messages only between batches, so they never appear inside a reply.

use bytes::Bytes;
use gramme_base::ClusterVersion;
use gramme_connections::reservation::Reservation;
use gramme_pubsub::SubscriptionKind::{self, Channel, Pattern, ShardChannel};
use gramme_pubsub::{
    Delivery, MAX_NAME_BYTES, MAX_PAYLOAD_BYTES, Message, SWITCH_MASTER_CHANNEL, SubscribeError, Subscriber,
    SubscriptionFilter,
};
use gramme_resp::{Reply, Version};
use gramme_runtime::metrics::Rejection;

use crate::error::{Outcome, coded, error, escape_truncated, syntax, too_large};
use crate::executor::BatchState;
use crate::memory::reserve_now;
use crate::plan::Plan;
use crate::server::Server;
use crate::session::{Args, Session};

/// The size of the encoded messages at which a connection writes them, in bytes.
const WRITE_CHUNK_BYTES: usize = 16 << 10;
/// The maximum number of channels in one `PUBSUB NUMSUB` command.
const MAX_COUNTED_CHANNELS: usize = 1_024;
/// The commands whose first argument is a subcommand.
const CONTAINER_COMMANDS: [&str; 5] = ["client", "command", "config", "pubsub", "script"];

// Like any other argument, a message has at most `max_value_bytes`.
const _: () = assert!(gramme_object::limits::MAX_VALUE_BYTES <= MAX_PAYLOAD_BYTES);

/// A planned publish/subscribe command.
pub(crate) enum PubSubCommand {
    Publish(Message),
    /// A script that has run as a barrier, with its encoded messages.
    FinishScript {
        messages: Bytes,
        reply: Reply,
    },
    /// A command such as `SUBSCRIBE`, with its name.
    Subscribe(&'static str, SubscriptionKind, Vec<Bytes>),
    /// A command such as `UNSUBSCRIBE`, with its name. Without names, it ends all subscriptions of the kind.
    Unsubscribe(&'static str, SubscriptionKind, Vec<Bytes>),
    Count(SubscriptionFilter),
}

impl From<PubSubCommand> for Plan {
    fn from(command: PubSubCommand) -> Self {
        Self::PubSub(Box::new(command))
    }
}

pub(crate) fn publish(args: &mut Args<'_>, is_sharded: bool) -> Outcome<Plan> {
    let channel = args.bytes()?;
    let payload = args.bytes()?;
    // Clients connect to the address in such a message, and send their secret to it.
    if channel == SWITCH_MASTER_CHANNEL {
        let text = format!("only nodes can publish to {SWITCH_MASTER_CHANNEL}; nothing was published");
        return Err(coded("NOPERM", text));
    }
    if channel.len() > MAX_NAME_BYTES {
        let text = format!("a channel name must have at most {MAX_NAME_BYTES} bytes; nothing was published");
        return Err(too_large(&args.session.server, &args.session.peer.ip(), text));
    }
    let database = args.session.state.database as u8;
    Ok(PubSubCommand::Publish(Message { database, is_sharded, channel, payload }).into())
}

pub(crate) fn subscribe(args: &mut Args<'_>, kind: SubscriptionKind) -> Outcome<Plan> {
    Ok(PubSubCommand::Subscribe(args.name, kind, args.rest()).into())
}

pub(crate) fn unsubscribe(args: &mut Args<'_>, kind: SubscriptionKind) -> Outcome<Plan> {
    Ok(PubSubCommand::Unsubscribe(args.name, kind, args.rest()).into())
}

pub(crate) fn pubsub(args: &mut Args<'_>) -> Outcome<Plan> {
    let word = args.word().ok_or_else(syntax)?;
    let mut filter = SubscriptionFilter {
        kind: if word.lower.starts_with("shard") { ShardChannel } else { Channel },
        databases: args.session.readable_databases(),
        names: Vec::new(),
        pattern: Bytes::from_static(b"*"),
    };
    match (&*word.lower, args.arguments.len()) {
        ("channels" | "shardchannels", 0) => {}
        ("channels" | "shardchannels", 1) => filter.pattern = args.pattern()?.as_bytes().to_vec().into(),
        ("channels" | "shardchannels", _) => {
            return Err(error(format_args!(
                "unknown subcommand or wrong number of arguments for '{}'. Try PUBSUB HELP.",
                word.original
            )));
        }
        ("numpat", 0) => filter.kind = Pattern,
        ("numsub" | "shardnumsub", 0) => return Ok(Reply::Array(Vec::new()).into()),
        ("numsub" | "shardnumsub", _) => filter.names = args.rest(),
        _ => {
            return Err(
                args.bad_subcommand(&word, &["channels", "numpat", "numsub", "shardchannels", "shardnumsub"])
            );
        }
    }
    if filter.names.len() > MAX_COUNTED_CHANNELS
        || filter.names.iter().any(|name| name.len() > MAX_NAME_BYTES)
    {
        let text =
            format!("the command takes at most {MAX_COUNTED_CHANNELS} channels of {MAX_NAME_BYTES} bytes");
        return Err(too_large(&args.session.server, &args.session.peer.ip(), text));
    }
    Ok(PubSubCommand::Count(filter).into())
}

/// Returns `true` if `command` adds or removes subscriptions.
pub(crate) fn changes_subscriptions(command: &str) -> bool {
    command.ends_with("subscribe")
}

/// Returns an error if the connection is in RESP2's subscribed mode, and that mode does not allow the command.
pub(crate) fn check_mode(session: &Session, command: &str, words: &[Bytes]) -> Outcome<()> {
    if !session.is_in_subscribed_mode()
        || changes_subscriptions(command)
        || matches!(command, "ping" | "quit" | "reset")
    {
        return Ok(());
    }
    let subcommand = words.get(1).filter(|_| CONTAINER_COMMANDS.contains(&command));
    let subcommand = subcommand.map(|word| format!("|{}", escape_truncated(word)).to_ascii_lowercase());
    Err(error(format_args!(
        "Can't execute '{command}{}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in \
         this context",
        subcommand.unwrap_or_default()
    )))
}

/// Publishes a message, and returns the number of its receivers at this node.
pub(crate) async fn send(server: &Server, state: &mut BatchState, message: Message) -> usize {
    // If the client retried the pipeline, subscribers would receive the message twice.
    state.has_written = true;
    server.handle.shared.pubsub.publish(message).await
}

/// Publishes a message, and returns the reply to its command, which is 0 only if no node has reported a receiver.
pub(crate) async fn send_and_count(server: &Server, state: &mut BatchState, message: Message) -> Reply {
    ask_for_receivers(server, state, [&message]);
    let local = send(server, state, message.clone()).await;
    if local > 0 {
        return local.into();
    }
    // This node's last subscriber may have left in the meantime.
    ask_for_receivers(server, state, [&message]);
    match state.receivers.as_mut().filter(|query| query.covers(&message)) {
        Some(query) => query.count(&message.channel).await.into(),
        None => Reply::Integer(0),
    }
}

/// Asks the other nodes for the receivers of `messages`, unless the batch's query covers the first of them.
pub(crate) fn ask_for_receivers<'a>(
    server: &Server,
    state: &mut BatchState,
    messages: impl IntoIterator<Item = &'a Message>,
) {
    let shared = &server.handle.shared;
    let mut messages = messages.into_iter().peekable();
    if let Some(first) = messages.peek()
        && !state.receivers.as_ref().is_some_and(|query| query.covers(first))
        && shared.cluster_version() >= ClusterVersion::SECOND
        && let Some(query) = shared.pubsub.ask_for_receivers(messages)
    {
        state.receivers = Some(Box::new(query));
    }
}

impl PubSubCommand {
    /// Runs the command, and returns its reply. `memory` grows if the reply is large.
    pub(crate) async fn run(
        self,
        session: &mut Session,
        state: &mut BatchState,
        memory: &mut Reservation,
    ) -> Reply {
        let outcome = match self {
            Self::Publish(message) => Ok(send_and_count(&session.server, state, message).await),
            Self::FinishScript { messages, reply } => {
                crate::scripts::messages::publish(&session.server, state, messages).await;
                Ok(reply)
            }
            Self::Count(filter) => count(session, filter, memory).await,
            Self::Subscribe(command, kind, names) => add(session, command, kind, names),
            Self::Unsubscribe(command, kind, names) => Ok(remove(session, command, kind, names)),
        };
        if SubscriptionKind::ALL.into_iter().all(|kind| session.subscription_count(kind) == 0) {
            session.subscriber = None;
        }
        outcome.unwrap_or_else(|failed| failed)
    }
}

async fn count(session: &Session, filter: SubscriptionFilter, memory: &mut Reservation) -> Outcome {
    let shared = &session.server.handle.shared;
    let peer = session.peer.ip();
    let kind = filter.kind;
    let names = filter.names.clone();
    let counts =
        shared.pubsub.count(filter).await.map_err(|limit| too_large(&session.server, &peer, limit))?;
    let reply = if kind == Pattern {
        counts.len().into()
    } else if names.is_empty() {
        Reply::Array(counts.into_keys().map(Reply::BulkString).collect())
    } else {
        let pair = |name: Bytes| {
            let count = counts.get(&name).map_or(0, |count| *count as i64);
            [Reply::BulkString(name), Reply::Integer(count)]
        };
        Reply::Array(names.into_iter().flat_map(pair).collect())
    };
    reserve_now(session, memory, reply)
}

fn add(session: &mut Session, command: &'static str, kind: SubscriptionKind, names: Vec<Bytes>) -> Outcome {
    let counts = match session.subscriber.as_mut() {
        Some(subscriber) => subscriber.subscribe(kind, &names),
        None => add_first(session, kind, &names),
    };
    let counts = counts.map_err(|limit| match limit {
        SubscribeError::NameTooLong | SubscribeError::Pattern(_) => {
            too_large(&session.server, &session.peer.ip(), limit)
        }
        SubscribeError::Memory | SubscribeError::TooManyPatterns => {
            session.server.handle.shared.rejections.record(Rejection::Memory, &session.client_id());
            coded("OOM", limit)
        }
    })?;
    let mut out = Vec::new();
    for (name, count) in names.into_iter().zip(counts) {
        confirm(session, command, kind, Some(name), count, &mut out);
    }
    Ok(Reply::Encoded(out.into()))
}

fn add_first(
    session: &mut Session,
    kind: SubscriptionKind,
    names: &[Bytes],
) -> Result<Vec<usize>, SubscribeError> {
    let broker = &session.server.handle.shared.pubsub;
    let mut subscriber = broker.subscriber(session.client_id().to_string(), session.readable_databases())?;
    let counts = subscriber.subscribe(kind, names)?;
    session.subscriber = Some(Box::new(subscriber));
    Ok(counts)
}

fn remove(
    session: &mut Session,
    command: &'static str,
    kind: SubscriptionKind,
    mut names: Vec<Bytes>,
) -> Reply {
    let mut out = Vec::new();
    if let Some(subscriber) = session.subscriber.as_ref().filter(|_| names.is_empty()) {
        names = subscriber.names(kind).iter().cloned().collect();
    }
    if names.is_empty() {
        confirm(session, command, kind, None, 0, &mut out);
    }
    for name in names {
        if let Some(subscriber) = &mut session.subscriber {
            subscriber.unsubscribe(kind, &name);
        }
        confirm(session, command, kind, Some(name), session.subscription_count(kind), &mut out);
    }
    Reply::Encoded(out.into())
}

/// Appends the confirmation for one name. `count` is the number of subscriptions of `kind` after the change.
fn confirm(
    session: &Session,
    command: &'static str,
    kind: SubscriptionKind,
    name: Option<Bytes>,
    count: usize,
    out: &mut Vec<u8>,
) {
    // Redis counts channels and patterns together, and shard channels separately.
    let others = match kind {
        Channel => session.subscription_count(Pattern),
        Pattern => session.subscription_count(Channel),
        ShardChannel => 0,
    };
    Reply::Push(vec![Reply::bulk(command), name.into(), (count + others).into()])
        .encode(session.state.version, out);
}

/// Waits until the session has messages to send.
pub(crate) async fn ready(session: &Session) {
    if let Some(subscriber) = &session.subscriber {
        subscriber.inbox().ready().await;
    }
}

/// Encodes the next waiting messages, and subtracts the number of completed ones from `due`.
pub(crate) fn encode_messages(session: &Session, due: &mut usize) -> Vec<u8> {
    let mut out = Vec::new();
    while *due > 0 && out.len() < WRITE_CHUNK_BYTES {
        let delivery = session.subscriber.as_deref().and_then(Subscriber::try_recv);
        *due -= usize::from(delivery.as_ref().is_none_or(Delivery::is_last));
        if let Some(delivery) = delivery {
            encode(&delivery, session.state.version, &mut out);
        }
    }
    out
}

/// Encodes one part of a message, so that a large message is never copied as a whole for each subscriber.
fn encode(delivery: &Delivery, version: Version, out: &mut Vec<u8>) {
    if delivery.is_first() {
        encode_head(delivery, version, out);
    }
    out.extend_from_slice(delivery.part());
    if delivery.is_last() {
        out.extend_from_slice(b"\r\n");
    }
}

/// Encodes everything that precedes a message's payload.
fn encode_head(delivery: &Delivery, version: Version, out: &mut Vec<u8>) {
    let Message { is_sharded, channel, payload, .. } = delivery.message();
    let kind = match delivery.pattern {
        Some(_) => "pmessage",
        None if *is_sharded => "smessage",
        None => "message",
    };
    out.push(if version == Version::Resp3 { b'>' } else { b'*' });
    out.extend_from_slice(if delivery.pattern.is_some() { b"4\r\n" } else { b"3\r\n" });
    Reply::bulk(kind).encode(version, out);
    for name in delivery.pattern.iter().chain([channel]) {
        Reply::BulkString(name.clone()).encode(version, out);
    }
    out.extend_from_slice(format!("${}\r\n", payload.len()).as_bytes());
}
