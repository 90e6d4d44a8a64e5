//! Runs a [`Membership`] in a Tokio task with a UDP socket and the system clock.
#![allow(clippy::disallowed_types, reason = "the only module that reads the clock")]

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use rand::seq::SliceRandom;
use tokio::net::{ToSocketAddrs, UdpSocket};
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::io::MemberState;
use crate::membership::{
    Event, MemberInfo, Membership, MetadataTooLongError, UnknownMemberError, validate_address,
};

/// The maximum number of datagrams waiting for a DNS lookup. Further datagrams are dropped.
const MAX_PENDING_LOOKUPS: usize = 64;

/// A handle to a gossip member that runs in a background task.
///
/// Dropping the handle stops the member, and the other members then mark it down.
pub struct GossipHandle {
    shared: Arc<Shared>,
    name: String,
    address: SocketAddr,
    _task: JoinSet<()>,
}

struct Shared {
    membership: Mutex<Membership>,
    socket: Arc<UdpSocket>,
    started_at: Instant,
    changed: Notify,
}

impl GossipHandle {
    /// Starts a member that listens on `address` and joins the cluster through `seeds`.
    ///
    /// Other members must be able to reach `address`, and `name` must be unique in the cluster. Seeds must
    /// use the same secret. Seeds that are unreachable now are retried later.
    ///
    /// # Errors
    ///
    /// Returns an error if `address` cannot be bound. Returns a wrapped [`StartError`](crate::StartError) if
    /// the name, the address or a seed address is invalid.
    pub async fn start(
        name: &str,
        address: impl ToSocketAddrs + std::fmt::Display,
        seeds: impl IntoIterator<Item: Into<String>>,
        secret: [u8; 32],
    ) -> io::Result<Self> {
        let bind_error =
            |error: io::Error| io::Error::new(error.kind(), format!("cannot listen on {address}: {error}"));
        let socket = UdpSocket::bind(&address).await.map_err(bind_error)?;
        let address = socket.local_addr()?;
        let incarnation = SystemTime::UNIX_EPOCH.elapsed().map_err(io::Error::other)?.as_micros() as u64;
        let mut membership =
            Membership::new(name, &address.to_string(), incarnation, secret).map_err(io::Error::other)?;
        let seeds: Vec<String> = seeds.into_iter().map(Into::into).collect();
        seeds.iter().try_for_each(|seed| validate_address(seed)).map_err(io::Error::other)?;
        membership.join(seeds);
        let shared = Arc::new(Shared {
            membership: membership.into(),
            socket: socket.into(),
            started_at: Instant::now(),
            changed: Notify::new(),
        });
        let task = JoinSet::from_iter([Arc::clone(&shared).run()]);
        Ok(Self { shared, name: name.to_owned(), address, _task: task })
    }

    /// Returns the local address that the member listens on.
    #[must_use]
    pub const fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns all members in any state, including the local member.
    #[must_use]
    pub fn members(&self) -> Vec<MemberInfo> {
        self.shared.lock().members().collect()
    }

    /// Returns the other members that are considered alive and have published metadata, in random order.
    ///
    /// Use this to choose a member to send work to. The list is empty if the local member was removed,
    /// because it then no longer probes its peers.
    #[must_use]
    pub fn live_peers(&self) -> Vec<MemberInfo> {
        let mut peers = self.members();
        let is_member = peers.iter().any(|peer| peer.name == self.name);
        peers.retain(|peer| {
            is_member
                && peer.name != self.name
                && peer.state == MemberState::Alive
                && !peer.metadata.is_empty()
        });
        peers.shuffle(&mut rand::rng());
        peers
    }

    /// Waits until the gossip membership has changed since the last call, and returns all members.
    ///
    /// Only one task may wait at a time. This method is cancel safe and can be used in `select!`.
    pub async fn changed(&self) -> Vec<MemberInfo> {
        self.shared.changed.notified().await;
        self.members()
    }

    /// Publishes application metadata for the local member. See [`Membership::set_metadata`].
    ///
    /// # Errors
    ///
    /// Returns [`MetadataTooLongError`] if the metadata exceeds 750 bytes.
    pub fn set_metadata(&self, metadata: impl ToString) -> Result<(), MetadataTooLongError> {
        self.shared.lock().set_metadata(self.shared.now(), &metadata.to_string())
    }

    /// Permanently removes a member. It can rejoin only under another name.
    ///
    /// To leave the cluster, a member removes itself.
    ///
    /// # Errors
    ///
    /// Returns [`UnknownMemberError`] if no member has this name.
    pub async fn remove(&self, name: &str) -> Result<(), UnknownMemberError> {
        let (mut events, mut lookups) = (Vec::new(), JoinSet::new());
        self.shared.lock().remove(self.shared.now(), name, &mut events)?;
        self.shared.handle_events(events, &mut lookups).await;
        lookups.join_all().await;
        Ok(())
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Membership> {
        self.membership.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn now(&self) -> u64 {
        self.started_at.elapsed().as_micros() as u64
    }

    /// Runs the background event loop of a gossip member. Errors are ignored, because lost and
    /// unauthenticated datagrams are harmless.
    async fn run(self: Arc<Self>) {
        let (mut buffer, mut lookups) = (vec![0; 1 << 16], JoinSet::new());
        loop {
            let wait = Duration::from_micros(self.lock().next_timer().saturating_sub(self.now()));
            let received = tokio::time::timeout(wait, self.socket.recv(&mut buffer)).await;
            let datagram = received.ok().and_then(Result::ok).map(|length| &buffer[..length]);
            let mut events = Vec::new();
            let _ = self.lock().step(self.now(), datagram, &mut events);
            while lookups.try_join_next().is_some() {}
            self.handle_events(events, &mut lookups).await;
        }
    }

    async fn handle_events(&self, events: Vec<Event>, lookups: &mut JoinSet<()>) {
        for event in events {
            let Event::Send { to, datagram } = event else {
                self.changed.notify_one();
                continue;
            };
            if let Ok(address) = to.parse::<SocketAddr>() {
                let _ = self.socket.send_to(&datagram, address).await;
            } else if lookups.len() < MAX_PENDING_LOOKUPS {
                // Resolve in the background, so that a slow DNS server does not make this member appear down.
                lookups.spawn(send_by_name(Arc::clone(&self.socket), to, datagram));
            }
        }
    }
}

async fn send_by_name(socket: Arc<UdpSocket>, name: String, datagram: Vec<u8>) {
    for address in tokio::net::lookup_host(name).await.into_iter().flatten() {
        let _ = socket.send_to(&datagram, address).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn live_peers_are_alive_and_have_metadata() {
        let one = GossipHandle::start("one", "127.0.0.1:0", None::<String>, [7; 32]).await.expect("a port");
        let two = GossipHandle::start("two", "127.0.0.1:0", [one.address().to_string()], [7; 32])
            .await
            .expect("a port");
        one.set_metadata("port 1").expect("short");
        while one.changed().await.len() < 2 {}
        assert!(one.live_peers().is_empty());
        two.set_metadata("port 2").expect("short");
        while one.live_peers().pop().is_none_or(|two| (&*two.name, &*two.metadata) != ("two", "port 2")) {
            one.changed().await;
        }
        drop(two);
        while one.changed().await.iter().all(|peer| peer.state == MemberState::Alive) {}
        assert!(one.live_peers().is_empty());
    }

    #[tokio::test]
    async fn leaving_member_is_removed_without_being_marked_down() {
        let one = GossipHandle::start("one", "127.0.0.1:0", None::<String>, [7; 32]).await.expect("a port");
        let two = GossipHandle::start("two", "127.0.0.1:0", [one.address().to_string()], [7; 32])
            .await
            .expect("a port");
        one.set_metadata("port 1").expect("short");
        while two.live_peers().is_empty() {
            two.changed().await;
        }
        assert!(two.remove("tow").await.is_err());
        two.remove("two").await.expect("a member");
        assert!(two.live_peers().is_empty());
        drop(two);
        while let [first, second] = &one.changed().await[..] {
            assert!(first.state != MemberState::Down && second.state != MemberState::Down);
        }
    }
}
