//! Per-connection Redis state, such as the selected database and the authenticated user.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use bytes::Bytes;
use gramme_api::Role;
use gramme_resp::Version;
use gramme_runtime::access::{AuthError, Permission};
use gramme_runtime::driver::ClientId;
use gramme_runtime::interfaces::connections::client_network;
use gramme_runtime::interfaces::sockets::is_local;

use crate::server::Server;
use crate::transaction::Watch;

/// The names of the buckets of type `redis` that back the 16 Redis databases.
pub(crate) const DATABASES: [&str; 16] =
    ["0", "1", "2", "3", "4", "5", "6", "7", "8", "9", "10", "11", "12", "13", "14", "15"];

pub(crate) struct Session {
    pub(crate) server: Arc<Server>,
    pub(crate) id: u64,
    pub(crate) peer: SocketAddr,
    pub(crate) local_addr: SocketAddr,
    pub(crate) started_at: Instant,
    pub(crate) state: ConnectionState,
    /// Whether authentication or authorization has failed since the last replies were sent.
    pub(crate) has_auth_failure: bool,
    /// Whether the connection closes after the current reply.
    pub(crate) is_closing: bool,
    /// The time at which a script runs, as Unix time in milliseconds, or `None` if this is a client's session.
    pub(crate) script_time_ms: Option<u64>,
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
    pub(crate) is_subscribed: bool,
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
            has_auth_failure: false,
            is_closing: false,
            script_time_ms: None,
        }
    }

    pub(crate) const fn bucket(&self) -> &'static str {
        DATABASES[self.state.database]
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
