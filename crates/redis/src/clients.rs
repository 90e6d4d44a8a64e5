//! The list of a node's Redis connections, for `CLIENT LIST`, `CLIENT INFO` and `CLIENT KILL`.
//!
//! Each connection copies its state to its entry once per batch of commands, so that listing never waits for a
//! connection. An admin sees all entries, and any other user only those of the same user.
//!
//! A client may repeat a write whose reply it did not receive. A killed connection therefore finishes its current batch
//! and sends the replies before it closes.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use bytes::Bytes;
use gramme_api::Role;
use gramme_config::config::AUDIT_TARGET;
use gramme_connections::registry::Activity;
use gramme_object::parse_integer;
use gramme_pubsub::{Inbox, SubscriptionKind};
use gramme_resp::{Reply, Version};
use gramme_runtime::access::Permission;
use parking_lot::Mutex;

use crate::error::{Outcome, error, escape_truncated, syntax};
use crate::server::Server;
use crate::session::{Args, Session};

/// The open Redis connections of a node, by ID.
#[derive(Default)]
pub(crate) struct Clients(Mutex<BTreeMap<u64, Arc<Client>>>);

/// The entry of one connection.
struct Client {
    id: u64,
    peer: SocketAddr,
    local_addr: SocketAddr,
    fd: i32,
    started_at: Instant,
    activity: Arc<Activity>,
    is_killed: AtomicBool,
    details: Mutex<Details>,
}

/// The state of a connection at the time of its last command.
#[derive(Default)]
struct Details {
    user: String,
    name: String,
    library: [String; 2],
    version: Version,
    database: usize,
    command: &'static str,
    /// The number of subscriptions of each kind.
    subscriptions: [usize; 3],
    inbox: Option<Arc<Inbox>>,
    /// The number of commands in the open transaction, and their size in bytes.
    multi: Option<(usize, usize)>,
    is_watching: bool,
    memory_bytes: usize,
}

/// A connection's entry in the list, which is removed when this value is dropped.
pub(crate) struct Registration(Arc<Server>, Arc<Client>);

impl Registration {
    /// Adds the connection of `session`, whose socket has the file descriptor `fd`.
    pub(crate) fn new(session: &Session, fd: i32, activity: Arc<Activity>) -> Self {
        let client = Arc::new(Client {
            id: session.id,
            peer: session.peer,
            local_addr: session.local_addr,
            fd,
            started_at: session.started_at,
            activity,
            is_killed: AtomicBool::new(false),
            details: Mutex::new(Details {
                user: session.user().to_owned(),
                command: "NULL",
                ..Details::default()
            }),
        });
        session.server.clients.0.lock().insert(session.id, Arc::clone(&client));
        Self(Arc::clone(&session.server), client)
    }

    pub(crate) fn activity(&self) -> &Activity {
        &self.1.activity
    }

    /// Returns `true` if `CLIENT KILL` has selected the connection.
    pub(crate) fn is_killed(&self) -> bool {
        self.1.is_killed.load(Ordering::Acquire)
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.0.clients.0.lock().remove(&self.1.id);
    }
}

/// Copies a session's state to its entry. `memory_bytes` is the memory of its requests and replies, if it is known.
pub(crate) fn update(session: &Session, memory_bytes: Option<usize>) {
    let Some(Registration(_, client)) = &session.registration else { return };
    let mut details = client.details.lock();
    let state = &session.state;
    if details.user != session.user() || details.name != state.name || details.library != state.library {
        details.user = session.user().to_owned();
        details.name = state.name.clone();
        details.library = state.library.clone();
    }
    details.version = state.version;
    details.database = state.database;
    details.command = session.last_command;
    details.multi = state.multi.as_ref().map(|multi| (multi.commands.len(), multi.memory));
    details.is_watching = state.watch.is_some();
    details.memory_bytes = memory_bytes.unwrap_or(details.memory_bytes);
    if details.inbox.is_some() || session.subscriber.is_some() {
        details.subscriptions = SubscriptionKind::ALL.map(|kind| session.subscription_count(kind));
        details.inbox = session.subscriber.as_ref().map(|own| Arc::clone(own.inbox()));
        client.activity.set_subscribed(details.inbox.is_some());
    }
}

impl Client {
    fn client_type(&self) -> &'static str {
        if self.details.lock().inbox.is_some() { "pubsub" } else { "normal" }
    }

    /// Returns the connection's line in `CLIENT LIST`.
    fn describe(&self) -> String {
        let Self { id, peer, local_addr, fd, .. } = self;
        let details = self.details.lock();
        let Details { user, name, library: [library, release], database, command, memory_bytes, .. } =
            &*details;
        let age = self.started_at.elapsed().as_secs();
        let idle = self.activity.idle_us() / 1_000_000;
        let flags = [
            ('P', details.inbox.is_some()),
            ('x', details.multi.is_some()),
            ('c', self.is_killed.load(Ordering::Acquire)),
        ];
        let flags: String = flags.into_iter().filter_map(|(flag, is_set)| is_set.then_some(flag)).collect();
        let flags = if flags.is_empty() { "N" } else { flags.as_str() };
        let [channels, patterns, shard_channels] = details.subscriptions;
        let (multi, multi_bytes) = details.multi.map_or((-1, 0), |(count, bytes)| (count as i64, bytes));
        let (messages, message_bytes) = details.inbox.as_deref().map_or((0, 0), Inbox::waiting);
        let watch = u8::from(details.is_watching);
        let version = details.version as u8;
        let total = memory_bytes + message_bytes;
        format!(
            "id={id} addr={peer} laddr={local_addr} fd={fd} name={name} age={age} idle={idle} flags={flags} \
             db={database} sub={channels} psub={patterns} ssub={shard_channels} multi={multi} watch={watch} qbuf=0 \
             qbuf-free=0 argv-mem=0 multi-mem={multi_bytes} rbs=0 rbp=0 obl=0 oll={messages} omem={message_bytes} \
             tot-mem={total} events=r cmd={command} user={user} redir=-1 resp={version} lib-name={library} \
             lib-ver={release}\n"
        )
    }

    /// Makes the connection close after its current batch. Returns `false` if it was already killed.
    fn kill(&self) -> bool {
        let was_killed = self.is_killed.swap(true, Ordering::AcqRel);
        if let Some(inbox) = &self.details.lock().inbox {
            inbox.close();
        }
        self.activity.interrupt();
        !was_killed
    }
}

/// Returns the connections that the session's user may see and kill.
fn visible(session: &Session) -> Vec<Arc<Client>> {
    let is_admin = session.authorize(Permission::Cluster(Role::Admin)).is_ok();
    let mut clients: Vec<_> = session.server.clients.0.lock().values().cloned().collect();
    // A connection that has not logged in has the name of a user who may exist.
    clients.retain(|client| {
        is_admin
            || client.id == session.id
            || client.activity.is_authenticated() && client.details.lock().user == session.user()
    });
    clients
}

/// Handles `CLIENT INFO`.
pub(crate) fn info(session: &mut Session) -> Reply {
    session.last_command = "client|info";
    update(session, None);
    Reply::VerbatimString(session.registration.as_ref().map(|own| own.1.describe()).unwrap_or_default())
}

/// Handles `CLIENT LIST`.
pub(crate) fn list(args: &mut Args<'_>) -> Outcome {
    args.session.last_command = "client|list";
    update(args.session, None);
    let mut clients = visible(args.session);
    match (args.word().map(|word| word.lower).as_deref(), args.arguments.len()) {
        (None, _) => {}
        (Some("type"), 1) => {
            let wanted = client_type(&args.bytes()?)?;
            clients.retain(|client| client.client_type() == wanted);
        }
        (Some("id"), 1..) => {
            let ids = args
                .arguments
                .by_ref()
                .map(|id| parse_integer(&id).ok_or_else(|| error("Invalid client ID")));
            let mut ids = ids.collect::<Outcome<Vec<i64>>>()?;
            ids.sort_unstable();
            clients.retain(|client| ids.binary_search(&(client.id as i64)).is_ok());
        }
        _ => return Err(syntax()),
    }
    Ok(Reply::VerbatimString(clients.iter().map(|client| client.describe()).collect()))
}

/// Handles `CLIENT KILL`, with either an address or filters.
pub(crate) fn kill(args: &mut Args<'_>) -> Outcome {
    args.session.last_command = "client|kill";
    update(args.session, None);
    let is_by_address = args.arguments.len() == 1;
    let filter = match is_by_address {
        true => KillFilter { peer: Some(args.bytes()?), includes_self: true, ..KillFilter::default() },
        false => KillFilter::parse(args.arguments.as_slice())?,
    };
    let session = &mut *args.session;
    let mut count = 0_usize;
    for client in visible(session).iter().filter(|client| filter.matches(client, session.id)) {
        count += usize::from(client.kill());
    }
    session.is_closing |= session.is_killed();
    if count > 0 {
        let user = session.user();
        let peer = session.peer.ip();
        tracing::info!(target: AUDIT_TARGET, user, %peer, count, "audit: Redis connections killed");
    }
    match (is_by_address, count) {
        (true, 0) => Err(error("No such client")),
        (true, _) => Ok(Reply::OK),
        (false, _) => Ok(count.into()),
    }
}

fn client_type(name: &[u8]) -> Outcome<&'static str> {
    let types = ["normal", "pubsub", "master", "replica", "slave"];
    let known = types.into_iter().find(|known| known.as_bytes().eq_ignore_ascii_case(name));
    known.ok_or_else(|| error(format_args!("Unknown client type '{}'", escape_truncated(name))))
}

/// The conditions of `CLIENT KILL`, all of which must hold.
#[derive(Debug, Default, PartialEq, Eq)]
struct KillFilter {
    id: Option<u64>,
    client_type: Option<&'static str>,
    user: Option<Bytes>,
    peer: Option<Bytes>,
    local_addr: Option<Bytes>,
    min_age_secs: u64,
    includes_self: bool,
}

impl KillFilter {
    fn parse(arguments: &[Bytes]) -> Outcome<Self> {
        let mut filter = Self::default();
        for pair in arguments.chunks(2) {
            let [name, value] = pair else { return Err(syntax()) };
            let positive = |label: &str| {
                let number = parse_integer(value).filter(|number| *number > 0).map(i64::unsigned_abs);
                number.ok_or_else(|| error(format_args!("{label} should be greater than 0")))
            };
            match &name.to_ascii_lowercase()[..] {
                b"id" => filter.id = Some(positive("client-id")?),
                b"maxage" => filter.min_age_secs = positive("maxage")?,
                b"type" => filter.client_type = Some(client_type(value)?),
                b"user" => filter.user = Some(value.clone()),
                b"addr" => filter.peer = Some(value.clone()),
                b"laddr" => filter.local_addr = Some(value.clone()),
                b"skipme" if value.eq_ignore_ascii_case(b"yes") => filter.includes_self = false,
                b"skipme" if value.eq_ignore_ascii_case(b"no") => filter.includes_self = true,
                _ => return Err(syntax()),
            }
        }
        Ok(filter)
    }

    fn matches(&self, client: &Client, own_id: u64) -> bool {
        let is_address = |wanted: Option<&Bytes>, address: SocketAddr| {
            wanted.is_none_or(|wanted| wanted[..] == *address.to_string().as_bytes())
        };
        (self.includes_self || client.id != own_id)
            && self.id.is_none_or(|id| id == client.id)
            && self.client_type.is_none_or(|wanted| wanted == client.client_type())
            && self.user.as_ref().is_none_or(|user| user[..] == *client.details.lock().user.as_bytes())
            && is_address(self.peer.as_ref(), client.peer)
            && is_address(self.local_addr.as_ref(), client.local_addr)
            && client.started_at.elapsed().as_secs() >= self.min_age_secs
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kill_filters_are_parsed_as_in_redis() {
        let parse =
            |line: &'static str| KillFilter::parse(&line.split(' ').map(Bytes::from).collect::<Vec<_>>());
        let expected = KillFilter {
            id: Some(7),
            client_type: Some("pubsub"),
            includes_self: true,
            ..KillFilter::default()
        };
        assert_eq!(parse("ID 7 type PubSub SKIPME no"), Ok(expected));
        assert_eq!(parse("ID 0"), Err(error("client-id should be greater than 0")));
        assert_eq!(parse("TYPE x"), Err(error("Unknown client type 'x'")));
        for line in ["ID 7 USER", "SKIPME maybe", "NAME a"] {
            assert_eq!(parse(line), Err(syntax()), "{line}");
        }
    }
}
