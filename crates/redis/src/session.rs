//! What a connection has chosen, and who is behind it.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use bytes::Bytes;
use gramme_api::Role;
use gramme_resp::Version;
use gramme_runtime::access::{Denied, Need};
use gramme_runtime::driver::Holder;
use gramme_runtime::interfaces::connections::owner;
use gramme_runtime::interfaces::sockets::is_local;

use crate::server::Server;

/// The buckets of the type `redis` that `SELECT` can name.
pub(crate) const DATABASES: [&str; 16] =
    ["0", "1", "2", "3", "4", "5", "6", "7", "8", "9", "10", "11", "12", "13", "14", "15"];

pub(crate) struct Session {
    pub(crate) server: Arc<Server>,
    pub(crate) id: u64,
    pub(crate) peer: SocketAddr,
    pub(crate) own: SocketAddr,
    pub(crate) began: Instant,
    pub(crate) chosen: Chosen,
    /// Whether a secret or a command was refused since the last replies.
    pub(crate) was_refused: bool,
    /// Whether the connection ends after the present reply.
    pub(crate) is_ending: bool,
}

/// What `RESET` forgets.
#[derive(Default)]
pub(crate) struct Chosen {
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
    pub(crate) fn new(server: &Arc<Server>, peer: SocketAddr, own: SocketAddr) -> Self {
        let id = server.connections.fetch_add(1, Ordering::Relaxed) + 1;
        let (server, began, chosen) = (Arc::clone(server), Instant::now(), Chosen::default());
        Self { server, id, peer, own, began, chosen, was_refused: false, is_ending: false }
    }

    pub(crate) const fn bucket(&self) -> &'static str {
        DATABASES[self.chosen.database]
    }

    /// Whose memory the connection takes.
    pub(crate) fn holder(&self) -> Holder {
        let user = self.chosen.user.as_ref().map(|(name, _)| Holder::User(Arc::clone(name)));
        user.unwrap_or_else(|| Holder::Address(owner(self.peer.ip())))
    }

    pub(crate) fn user(&self) -> &str {
        self.chosen.user.as_ref().map_or("default", |(name, _)| name)
    }

    pub(crate) fn allow(&self, need: Need<'_>) -> Result<(), Denied> {
        self.judge(self.chosen.user.as_ref().map(|(_, digest)| *digest), need, |_| ())
    }

    /// Whether the client has yet to send a secret.
    pub(crate) fn is_stranger(&self) -> bool {
        self.chosen.user.is_none()
            && matches!(self.allow(Need::Cluster(Role::Read)), Err(Denied::NoSecret | Denied::NoUsers))
    }

    /// Logs in. Returns whether the cluster has users.
    pub(crate) fn log_in(&mut self, digest: [u8; 32]) -> Result<bool, Denied> {
        let name = self.judge(Some(digest), Need::Cluster(Role::Read), |name| name.map(Arc::from))?;
        self.chosen.user = name.map(|name| (name, digest));
        Ok(self.chosen.user.is_some())
    }

    fn judge<T>(
        &self,
        digest: Option<[u8; 32]>,
        need: Need<'_>,
        with: fn(Option<&str>) -> T,
    ) -> Result<T, Denied> {
        let users = self.server.handle.shared.users().ok_or(Denied::Unknown)?;
        users.allow(digest, need, self.server.is_open || is_local(self.peer.ip(), self.own.ip())).map(with)
    }
}
