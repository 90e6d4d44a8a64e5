//! Per-connection Redis state, such as the selected database and the authenticated user.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use bytes::Bytes;
use gramme_api::{Login, Role, StrictKeys};
use gramme_connections::registry::{Credential, client_network};
use gramme_connections::sockets::is_local;
use gramme_object::{Key, REDIS_TYPE, STRICT_TYPE, ScriptClient};
use gramme_pubsub::{Subscriber, SubscriptionKind};
use gramme_redis_data::{Caller, Clock};
use gramme_resp::Version;
use gramme_runtime::access::{AuthError, Permission};
use gramme_runtime::driver::{ClientId, Handle};
use gramme_runtime::metrics::Rejection;

use crate::clients::Registration;
use crate::error::{Outcome, try_again};
use crate::server::Server;
use crate::topology::ServerName;
use crate::watch::Watch;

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
    /// The handle for requests on behalf of the client.
    pub(crate) handle: Handle,
    pub(crate) id: u64,
    pub(crate) peer: SocketAddr,
    pub(crate) local_addr: SocketAddr,
    pub(crate) server_name: Option<ServerName>,
    /// The name for which the client last asked `SENTINEL` for the master's address.
    pub(crate) master_name: Option<String>,
    pub(crate) started_at: Instant,
    pub(crate) state: ConnectionState,
    /// `None` unless the connection has a subscription.
    pub(crate) subscriber: Option<Box<Subscriber>>,
    /// The entry in `CLIENT LIST`, or `None` if this is a script's session.
    pub(crate) registration: Option<Registration>,
    pub(crate) last_command: &'static str,
    /// Whether authentication or authorization has failed since the last replies were sent.
    pub(crate) has_auth_failure: bool,
    /// Whether the connection closes after the current reply.
    pub(crate) is_closing: bool,
    /// The time at which a script runs, as Unix time in milliseconds, or `None` if this is a client's session.
    pub(crate) script_time_ms: Option<u64>,
    /// The seed for the next read of random members, if it must be repeatable.
    pub(crate) sample_seed: Option<u64>,
    /// The Unix time in microseconds at which the last script or block was planned.
    pub(crate) planned_at_us: u64,
    /// The rule for the current batch of commands.
    pub(crate) key_types: KeyTypes,
}

/// Per-connection state, cleared by `RESET`.
#[derive(Clone, Default)]
pub(crate) struct ConnectionState {
    pub(crate) version: Version,
    pub(crate) database: usize,
    /// The authenticated user. Each command is authorized with the user's current permissions.
    pub(crate) user: Option<Arc<Login>>,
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
    /// The database for the later commands of the transaction, if it has queued a valid `SELECT`.
    pub(crate) database: Option<usize>,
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
            handle: server.handle.for_client(ClientId::Address(client_network(peer.ip()))),
            id,
            peer,
            local_addr,
            server_name: None,
            master_name: None,
            started_at: Instant::now(),
            state: ConnectionState::default(),
            subscriber: None,
            registration: None,
            last_command: "NULL",
            has_auth_failure: false,
            is_closing: false,
            script_time_ms: None,
            sample_seed: None,
            planned_at_us: 0,
            key_types: KeyTypes::Patterns(None),
        }
    }

    pub(crate) const fn bucket(&self) -> &'static str {
        DATABASES[self.state.database]
    }

    pub(crate) fn subscription_count(&self, kind: SubscriptionKind) -> usize {
        self.subscriber.as_ref().map_or(0, |own| own.names(kind).len())
    }

    /// Returns `true` if the connection may run only a few commands, because RESP2 cannot distinguish their replies
    /// from messages.
    pub(crate) fn is_in_subscribed_mode(&self) -> bool {
        self.subscriber.is_some() && self.state.version == Version::Resp2
    }

    /// Returns `true` if `CLIENT KILL` has selected the connection.
    pub(crate) fn is_killed(&self) -> bool {
        self.registration.as_ref().is_some_and(Registration::is_killed)
    }

    /// Returns the user or address to which the connection's memory is charged.
    pub(crate) fn client_id(&self) -> ClientId {
        self.handle.client_id.clone()
    }

    pub(crate) fn user(&self) -> &str {
        self.state.user.as_ref().map_or("default", |login| &login.name)
    }

    /// Sets the time with which the next script, or all scripts of the next block, find their keys.
    pub(crate) fn start_planning(&mut self) {
        self.planned_at_us = self.server.handle.shared.clock.unix_time().as_micros() as u64;
    }

    /// Returns the origin of the session's scripts.
    pub(crate) fn script_client(&self) -> ScriptClient {
        let supported_version = gramme_config::supported_version();
        ScriptClient {
            user: self.client_id().number(),
            connection: self.id,
            supported_version,
            planned_at_us: self.planned_at_us,
        }
    }

    pub(crate) fn authorize(&self, permission: Permission<'_>) -> Result<(), AuthError> {
        self.authorize_digest(self.state.user.as_ref().map(|login| login.secret.hash), permission, |_| ())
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

    /// Authorizes a command. If the account has changed, records its new permissions, so that losing them closes the
    /// connection too.
    pub(crate) fn authorize_command(&mut self, permission: Permission<'_>) -> Result<(), AuthError> {
        let known = self.state.user.as_ref();
        let is_new = |login: &&Arc<Login>| known.is_some_and(|known| !Arc::ptr_eq(known, login));
        let changed = self.authorize_digest(known.map(|login| login.secret.hash), permission, |login| {
            login.filter(is_new).cloned()
        })?;
        if let Some(login) = changed {
            self.set_user(login);
        }
        Ok(())
    }

    /// Authenticates the session with the hash of a secret. Returns `Ok(false)` if the cluster has no users.
    pub(crate) fn log_in(&mut self, digest: [u8; 32]) -> Result<bool, AuthError> {
        let login = self
            .authorize_digest(Some(digest), Permission::Cluster(Role::Read), |login| login.map(Arc::clone))?;
        Ok(login.map(|login| self.set_user(login)).is_some())
    }

    fn set_user(&mut self, login: Arc<Login>) {
        if let Some(registration) = &self.registration {
            registration.activity().add_credential(Credential::Secret(Arc::clone(&login)));
        }
        self.handle.client_id = ClientId::User(Arc::clone(&login.name));
        self.state.user = Some(login);
        if let Some(subscriber) = &self.subscriber {
            subscriber.set_databases(self.readable_databases());
        }
    }

    /// Returns one bit for each database that the user could read when the last command was authorized.
    pub(crate) fn readable_databases(&self) -> u16 {
        let Some(login) = &self.state.user else { return u16::MAX };
        let readable =
            (0..).zip(DATABASES).filter(|(_, name)| login.user.access.can_access(Some(name.as_bytes())));
        readable.fold(0, |databases, (number, _)| databases | (1 << number))
    }

    fn authorize_digest<T>(
        &self,
        digest: Option<[u8; 32]>,
        permission: Permission<'_>,
        map: impl FnOnce(Option<&Arc<Login>>) -> T,
    ) -> Result<T, AuthError> {
        let shared = &self.server.handle.shared;
        let users = shared.users().ok_or(AuthError::UsersUnknown)?;
        let is_trusted = self.server.is_insecure
            || shared.trusts_local_clients() && is_local(self.peer.ip(), self.local_addr.ip());
        users.authorize(digest, permission, is_trusted).map(map)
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
        let clock = self.server.handle.shared.clock.clone();
        let script_time_ms = self.script_time_ms;
        Box::new(move || script_time_ms.unwrap_or_else(|| clock.unix_time().as_millis() as u64))
    }

    fn next_sample_seed(&mut self) -> u64 {
        let seed = self.sample_seed;
        self.sample_seed = seed.map(|seed| seed.wrapping_add(1));
        seed.unwrap_or_else(rand::random)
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
            let peer = self.peer;
            let user = self.user();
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
