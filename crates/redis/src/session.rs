//! What a connection has chosen, and who is behind it.

use std::net::SocketAddr;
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

/// The buckets of the type `redis` that `SELECT` can name.
pub(crate) const DATABASES: [&str; 16] =
    ["0", "1", "2", "3", "4", "5", "6", "7", "8", "9", "10", "11", "12", "13", "14", "15"];

pub(crate) struct Session {
    pub(crate) server: Arc<Server>,
    pub(crate) id: u64,
    pub(crate) peer: SocketAddr,
    pub(crate) local_addr: SocketAddr,
    pub(crate) started_at: Instant,
    pub(crate) state: ConnectionState,
    /// Whether a secret or a command was refused since the last replies.
    pub(crate) has_auth_failure: bool,
    /// Whether the connection ends after the present reply.
    pub(crate) is_closing: bool,
}

/// What `RESET` forgets.
#[derive(Default)]
pub(crate) struct ConnectionState {
    pub(crate) version: Version,
    pub(crate) database: usize,
    /// The user's name, and the digest of the secret. That is checked at each command, since users can be removed.
    pub(crate) user: Option<(Arc<str>, [u8; 32])>,
    pub(crate) name: String,
    /// The name and the version of the client's library.
    pub(crate) library: [String; 2],
    pub(crate) is_subscribed: bool,
    pub(crate) multi: Option<Multi>,
}

/// The commands between `MULTI` and `EXEC`.
#[derive(Default)]
pub(crate) struct Multi {
    pub(crate) commands: Vec<Vec<Bytes>>,
    /// Their memory, in bytes.
    pub(crate) memory: usize,
    pub(crate) has_failed: bool,
    /// Whether one of them chooses the database of those that follow.
    pub(crate) has_selected: bool,
}

impl Session {
    pub(crate) fn new(server: &Arc<Server>, peer: SocketAddr, local_addr: SocketAddr) -> Self {
        let id = server.connections.fetch_add(1, Ordering::Relaxed) + 1;
        let (server, started_at, state) = (Arc::clone(server), Instant::now(), ConnectionState::default());
        Self { server, id, peer, local_addr, started_at, state, has_auth_failure: false, is_closing: false }
    }

    pub(crate) const fn bucket(&self) -> &'static str {
        DATABASES[self.state.database]
    }

    /// Whose memory the connection takes.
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

    /// Whether the client has yet to send a secret.
    pub(crate) fn is_unauthenticated(&self) -> bool {
        self.state.user.is_none()
            && matches!(
                self.authorize(Permission::Cluster(Role::Read)),
                Err(AuthError::NoSecret | AuthError::NoUsers)
            )
    }

    /// Logs in. Returns whether the cluster has users.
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
