//! What a connection has chosen, and who is behind it.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use bytes::Bytes;
use gramme_replica::Role;
use gramme_resp::Version;

use super::server::Server;
use crate::access::{Denied, Need};
use crate::driver::Holder;
use crate::interfaces::connections::owner;
use crate::interfaces::sockets::is_local;

/// The buckets of the type `redis` that `SELECT` can name.
pub(super) const DATABASES: [&str; 16] =
    ["0", "1", "2", "3", "4", "5", "6", "7", "8", "9", "10", "11", "12", "13", "14", "15"];

pub(super) struct Session {
    pub(super) server: Arc<Server>,
    pub(super) id: u64,
    pub(super) peer: SocketAddr,
    pub(super) own: SocketAddr,
    pub(super) began: Instant,
    pub(super) chosen: Chosen,
    /// Whether a secret or a command was refused since the last replies.
    pub(super) was_refused: bool,
    /// Whether the connection ends after the present reply.
    pub(super) is_ending: bool,
}

/// What `RESET` forgets.
#[derive(Default)]
pub(super) struct Chosen {
    pub(super) version: Version,
    pub(super) database: usize,
    /// The user's name, and the digest of the secret. That is checked at each command, since users can be removed.
    pub(super) user: Option<(Arc<str>, [u8; 32])>,
    pub(super) name: String,
    /// The name and the version of the client's library.
    pub(super) library: [String; 2],
    pub(super) is_subscribed: bool,
    pub(super) multi: Option<Multi>,
}

/// The commands between `MULTI` and `EXEC`.
#[derive(Default)]
pub(super) struct Multi {
    pub(super) commands: Vec<Vec<Bytes>>,
    /// Their memory, in bytes.
    pub(super) memory: usize,
    pub(super) has_failed: bool,
    /// Whether one of them chooses the database of those that follow.
    pub(super) has_selected: bool,
}

impl Session {
    pub(super) fn new(server: &Arc<Server>, peer: SocketAddr, own: SocketAddr) -> Self {
        let id = server.connections.fetch_add(1, Ordering::Relaxed) + 1;
        let (server, began, chosen) = (Arc::clone(server), Instant::now(), Chosen::default());
        Self { server, id, peer, own, began, chosen, was_refused: false, is_ending: false }
    }

    pub(super) const fn bucket(&self) -> &'static str {
        DATABASES[self.chosen.database]
    }

    /// Whose memory the connection takes.
    pub(super) fn holder(&self) -> Holder {
        let user = self.chosen.user.as_ref().map(|(name, _)| Holder::User(Arc::clone(name)));
        user.unwrap_or_else(|| Holder::Address(owner(self.peer.ip())))
    }

    pub(super) fn user(&self) -> &str {
        self.chosen.user.as_ref().map_or("default", |(name, _)| name)
    }

    pub(super) fn allow(&self, need: Need<'_>) -> Result<(), Denied> {
        self.judge(self.chosen.user.as_ref().map(|(_, digest)| *digest), need, |_| ())
    }

    /// Whether the client has yet to send a secret.
    pub(super) fn is_stranger(&self) -> bool {
        self.chosen.user.is_none()
            && matches!(self.allow(Need::Cluster(Role::Read)), Err(Denied::NoSecret | Denied::NoUsers))
    }

    /// Logs in. Returns whether the cluster has users.
    pub(super) fn log_in(&mut self, digest: [u8; 32]) -> Result<bool, Denied> {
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
