//! Per-connection Redis state, such as the selected database and the authenticated user.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use bytes::Bytes;
use gramme_api::{Role, StrictKeys};
use gramme_connections::registry::client_network;
use gramme_connections::sockets::is_local;
use gramme_object::{Key, REDIS_TYPE, STRICT_TYPE};
use gramme_pubsub::SubscriptionKind;
use gramme_redis_data::{Caller, Clock};
use gramme_resp::Version;
use gramme_runtime::access::{AuthError, Permission};
use gramme_runtime::driver::ClientId;
use gramme_runtime::metrics::Rejection;

use crate::clients::Registration;
use crate::error::{Outcome, try_again};
use crate::pubsub::Subscriptions;
use crate::server::Server;
use crate::transaction::Watch;

pub(crate) use gramme_api::REDIS_DATABASES as DATABASES;

/// The arguments of a command that can use the whole session.
pub(crate) type Args<'a> = gramme_redis_data::args::Args<'a, Session>;

/// The subcommands that clients try when they connect, and that Redis 7.2 also rejects. Clients ignore the error, so
/// it does not indicate an incompatibility.
const CONNECTION_PROBES: [&str; 2] = ["client|capa", "client|maint_notifications"];

/// The rule that decides whether a name refers to a plain or a strict key.
pub(crate) enum KeyTypes {
    /// The `strict_keys` properties, or `None` if this node has not received them.
    Patterns(Option<Arc<StrictKeys>>),
    /// All names have this bucket type.
    Fixed(&'static str),
}

impl KeyTypes {
    /// Returns the rule that follows from this node's current properties.
    pub(crate) fn current(server: &Server) -> Self {
        Self::Patterns(server.handle.shared.strict_keys())
    }

    /// Returns the rule for a script that runs on `key`. The client's node has already chosen the key's type,
    /// and this node's patterns may differ. Any other name is a second key, whatever its type.
    pub(crate) fn for_script_on(key: &Key) -> Self {
        Self::Fixed(if key.is_strict() { STRICT_TYPE } else { REDIS_TYPE })
    }

    /// Returns the patterns, or an error if they are unknown.
    pub(crate) fn patterns(&self) -> Outcome<&Arc<StrictKeys>> {
        match self {
            Self::Patterns(Some(patterns)) => Ok(patterns),
            _ => Err(try_again("this node has not received the cluster's bucket properties yet; try again")),
        }
    }

    /// Returns the bucket type of the key `name` in a database.
    pub(crate) fn bucket_type(&self, database: usize, name: &[u8]) -> Outcome<&'static str> {
        match self {
            Self::Fixed(bucket_type) => Ok(*bucket_type),
            Self::Patterns(_) => Ok(self.patterns()?.bucket_type(database, name)),
        }
    }

    /// Returns `true` if the name of the stored `key` refers to it, and not to the key of the other type.
    pub(crate) fn refers_to(&self, key: &Key) -> bool {
        StrictKeys::database(key.bucket()).is_some_and(|database| {
            self.bucket_type(database, key.key()).is_ok_and(|bucket_type| bucket_type == key.bucket_type())
        })
    }
}

pub(crate) struct Session {
    pub(crate) server: Arc<Server>,
    pub(crate) id: u64,
    pub(crate) peer: SocketAddr,
    pub(crate) local_addr: SocketAddr,
    pub(crate) started_at: Instant,
    pub(crate) state: ConnectionState,
    pub(crate) subscriptions: Option<Box<Subscriptions>>,
    /// The entry in `CLIENT LIST`, or `None` if this is a script's session.
    pub(crate) registration: Option<Registration>,
    pub(crate) last_command: &'static str,
    /// Whether authentication or authorization has failed since the last replies were sent.
    pub(crate) has_auth_failure: bool,
    /// Whether the connection closes after the current reply.
    pub(crate) is_closing: bool,
    /// The time at which a script runs, as Unix time in milliseconds, or `None` if this is a client's session.
    pub(crate) script_time_ms: Option<u64>,
    /// The rule for the current batch of commands.
    pub(crate) key_types: KeyTypes,
}

/// Per-connection state, cleared by `RESET`.
#[derive(Clone, Default)]
pub(crate) struct ConnectionState {
    pub(crate) version: Version,
    pub(crate) database: usize,
    /// The authenticated user's name and secret hash. The hash is checked for each command, because users can
    /// be removed.
    pub(crate) user: Option<(Arc<str>, [u8; 32])>,
    pub(crate) name: String,
    /// The name and version of the client library.
    pub(crate) library: [String; 2],
    pub(crate) multi: Option<Multi>,
    pub(crate) watch: Option<Watch>,
}

/// The commands queued between `MULTI` and `EXEC`.
#[derive(Clone, Default)]
pub(crate) struct Multi {
    pub(crate) commands: Vec<Vec<Bytes>>,
    /// The memory used by the queued commands, in bytes.
    pub(crate) memory: usize,
    pub(crate) has_failed: bool,
    /// Whether a Redis transaction has queued a `SELECT`, which changes the database for its later commands.
    pub(crate) has_selected: bool,
}

impl Session {
    pub(crate) fn new(server: &Arc<Server>, peer: SocketAddr, local_addr: SocketAddr) -> Self {
        let id = server.connections.fetch_add(1, Ordering::Relaxed) + 1;
        Self::with_id(server, id, peer, local_addr)
    }

    /// Creates the session for which a script's commands are planned. It is never used to authorize them.
    pub(crate) fn for_script(server: &Arc<Server>, peer: Option<IpAddr>) -> Self {
        let unknown = IpAddr::from(Ipv4Addr::UNSPECIFIED);
        Self::with_id(server, 0, SocketAddr::new(peer.unwrap_or(unknown), 0), SocketAddr::new(unknown, 0))
    }

    fn with_id(server: &Arc<Server>, id: u64, peer: SocketAddr, local_addr: SocketAddr) -> Self {
        Self {
            server: Arc::clone(server),
            id,
            peer,
            local_addr,
            started_at: Instant::now(),
            state: ConnectionState::default(),
            subscriptions: None,
            registration: None,
            last_command: "NULL",
            has_auth_failure: false,
            is_closing: false,
            script_time_ms: None,
            key_types: KeyTypes::Patterns(None),
        }
    }

    pub(crate) const fn bucket(&self) -> &'static str {
        DATABASES[self.state.database]
    }

    pub(crate) fn subscription_count(&self, kind: SubscriptionKind) -> usize {
        self.subscriptions.as_ref().map_or(0, |own| own.subscriber.names(kind).len())
    }

    /// Returns `true` if the connection may run only a few commands, because RESP2 cannot distinguish their replies
    /// from messages.
    pub(crate) fn is_in_subscribed_mode(&self) -> bool {
        self.subscriptions.is_some() && self.state.version == Version::Resp2
    }

    /// Returns `true` if `CLIENT KILL` has selected the connection.
    pub(crate) fn is_killed(&self) -> bool {
        self.registration.as_ref().is_some_and(Registration::is_killed)
    }

    /// Returns the user or address to which the connection's memory is charged.
    pub(crate) fn client_id(&self) -> ClientId {
        let user = self.state.user.as_ref().map(|(name, _)| ClientId::User(Arc::clone(name)));
        user.unwrap_or_else(|| ClientId::Address(client_network(self.peer.ip())))
    }

    pub(crate) fn user(&self) -> &str {
        self.state.user.as_ref().map_or("default", |(name, _)| name)
    }

    pub(crate) fn authorize(&self, permission: Permission<'_>) -> Result<(), AuthError> {
        self.authorize_digest(self.state.user.as_ref().map(|(_, digest)| *digest), permission, |_| ())
    }

    /// Returns `true` if the client may read `bucket`, and therefore see the names of its keys.
    pub(crate) fn may_read(&self, bucket: &[u8]) -> bool {
        self.authorize(Permission::Bucket(Role::Read, Some(bucket))).is_ok()
    }

    /// Returns `true` if the client may write the selected database.
    pub(crate) fn may_write(&self) -> bool {
        self.authorize(Permission::Bucket(Role::Write, Some(self.bucket().as_bytes()))).is_ok()
    }

    /// Returns `true` if the client must authenticate and has not done so yet.
    pub(crate) fn is_unauthenticated(&self) -> bool {
        self.state.user.is_none()
            && matches!(
                self.authorize(Permission::Cluster(Role::Read)),
                Err(AuthError::NoSecret | AuthError::NoUsers)
            )
    }

    /// Authenticates the session with the hash of a secret. Returns `Ok(false)` if the cluster has no users.
    pub(crate) fn log_in(&mut self, digest: [u8; 32]) -> Result<bool, AuthError> {
        let name =
            self.authorize_digest(Some(digest), Permission::Cluster(Role::Read), |name| name.map(Arc::from))?;
        self.state.user = name.map(|name| (name, digest));
        Ok(self.state.user.is_some())
    }

    fn authorize_digest<T>(
        &self,
        digest: Option<[u8; 32]>,
        permission: Permission<'_>,
        map: fn(Option<&str>) -> T,
    ) -> Result<T, AuthError> {
        let users = self.server.handle.shared.users().ok_or(AuthError::UsersUnknown)?;
        users
            .authorize(
                digest,
                permission,
                self.server.is_insecure || is_local(self.peer.ip(), self.local_addr.ip()),
            )
            .map(map)
    }
}

impl Caller for Session {
    fn locate(&self, name: &[u8]) -> Outcome<(&'static str, &'static str)> {
        Ok((self.key_types.bucket_type(self.state.database, name)?, self.bucket()))
    }

    fn now_ms(&self) -> u64 {
        self.script_time_ms.unwrap_or_else(|| self.server.handle.shared.clock.unix_time().as_millis() as u64)
    }

    fn clock(&self) -> Clock {
        let (clock, script_time_ms) = (self.server.handle.shared.clock.clone(), self.script_time_ms);
        Box::new(move || script_time_ms.unwrap_or_else(|| clock.unix_time().as_millis() as u64))
    }

    fn count_too_large(&self) {
        self.server.handle.shared.rejections.record(Rejection::TooLarge, &self.peer.ip());
    }

    fn count_unsupported(&self, name: &str, is_known: bool) {
        if CONNECTION_PROBES.contains(&name) {
            return;
        }
        // Otherwise, a port scanner could use up the names.
        if self.script_time_ms.is_none() && self.authorize(Permission::Cluster(Role::Read)).is_err() {
            return;
        }
        let (command, is_first) = self.server.unsupported.record(name, is_known);
        if is_first {
            let (peer, user) = (self.peer, self.user());
            tracing::warn!(%command, %peer, user, "a client sent an unsupported Redis command; later calls are only counted");
        }
        self.server.handle.shared.metrics.record_unsupported_command(command);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_have_no_type_until_patterns_are_known() {
        assert!(KeyTypes::Patterns(None).bucket_type(0, b"lock").is_err());
        assert_eq!(KeyTypes::Patterns(Some(Arc::default())).bucket_type(0, b"lock"), Ok(REDIS_TYPE));
    }

    #[test]
    fn script_keeps_type_of_its_key() {
        for bucket_type in [REDIS_TYPE, STRICT_TYPE] {
            let key = Key::new(bucket_type, "0", "lock").expect("valid parts");
            assert!(KeyTypes::for_script_on(&key).refers_to(&key));
            assert_eq!(KeyTypes::Patterns(Some(Arc::default())).refers_to(&key), !key.is_strict());
        }
    }
}
