//! Runs a [`Membership`] in a Tokio task with a UDP socket and the system clock.
#![allow(clippy::disallowed_types, reason = "the only module that reads the clock")]

use std::fmt::Display;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use parking_lot::{Mutex, MutexGuard};
use rand::seq::SliceRandom;
use tokio::net::{ToSocketAddrs, UdpSocket};
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::io::MemberState;
use crate::membership::{
    Event, MemberInfo, Membership, MetadataTooLongError, StartError, UnknownMemberError, validate_address,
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
    /// use the same secret. Seeds that are unreachable now are retried later. To listen on a wildcard address
    /// such as `0.0.0.0`, or behind a port mapping, use [`GossipHandle::start_advertised`].
    ///
    /// # Errors
    ///
    /// Returns an error if `address` cannot be bound. Returns a wrapped [`StartError`] if `address` is a
    /// wildcard address, or if the name or a seed address is invalid.
    pub async fn start(
        name: &str,
        address: impl ToSocketAddrs + Display,
        seeds: impl IntoIterator<Item: Into<String>>,
        secret: [u8; 32],
    ) -> io::Result<Self> {
        let socket = bind(address).await?;
        let address = socket.local_addr()?;
        if address.ip().to_canonical().is_unspecified() {
            return Err(io::Error::other(StartError::NoAdvertisedAddress(address)));
        }
        Self::spawn(name, socket, &address.to_string(), seeds, secret)
    }

    /// Starts a member that listens on `listen`, and that other members reach at `advertised`.
    ///
    /// `listen` may be a wildcard address. `advertised` is a socket address or a `host:port` pair. Other members
    /// send all datagrams to it, including replies, so a port mapping must forward its UDP port to `listen`.
    /// They resolve a host name for each datagram. The other arguments are those of [`GossipHandle::start`].
    ///
    /// ```no_run
    /// # async fn example(secret: [u8; 32]) -> std::io::Result<()> {
    /// use gramme_gossip::GossipHandle;
    ///
    /// // In a container on the host 10.0.0.1, started with `--publish 17000:7000/udp`.
    /// let seeds = ["10.0.0.2:17000"];
    /// let gossip = GossipHandle::start_advertised("worker1", "0.0.0.0:7000", "10.0.0.1:17000", seeds, secret).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// Returns an error if `listen` cannot be bound. Returns a wrapped [`StartError`] if the name, `advertised`
    /// or a seed address is invalid.
    pub async fn start_advertised(
        name: &str,
        listen: impl ToSocketAddrs + Display,
        advertised: impl ToString,
        seeds: impl IntoIterator<Item: Into<String>>,
        secret: [u8; 32],
    ) -> io::Result<Self> {
        let socket = bind(listen).await?;
        Self::spawn(name, socket, &advertised.to_string(), seeds, secret)
    }

    fn spawn(
        name: &str,
        socket: UdpSocket,
        advertised: &str,
        seeds: impl IntoIterator<Item: Into<String>>,
        secret: [u8; 32],
    ) -> io::Result<Self> {
        let address = socket.local_addr()?;
        let incarnation = SystemTime::UNIX_EPOCH.elapsed().map_err(io::Error::other)?.as_micros() as u64;
        let mut membership =
            Membership::new(name, advertised, incarnation, secret).map_err(io::Error::other)?;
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

    /// Returns the local address that the member listens on. [`MemberInfo::address`] is the advertised address.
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
        let mut events = Vec::new();
        let mut lookups = JoinSet::new();
        self.shared.lock().remove(self.shared.now(), name, &mut events)?;
        self.shared.handle_events(events, &mut lookups).await;
        lookups.join_all().await;
        Ok(())
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Membership> {
        self.membership.lock()
    }

    fn now(&self) -> u64 {
        self.started_at.elapsed().as_micros() as u64
    }

    /// Runs the background event loop of a gossip member. Errors are ignored, because lost and
    /// unauthenticated datagrams are harmless.
    async fn run(self: Arc<Self>) {
        let mut buffer = vec![0; 1 << 16];
        let mut lookups = JoinSet::new();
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

async fn bind(address: impl ToSocketAddrs + Display) -> io::Result<UdpSocket> {
    let bound = UdpSocket::bind(&address).await;
    bound.map_err(|error| io::Error::new(error.kind(), format!("cannot listen on {address}: {error}")))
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
    async fn wildcard_listener_joins_through_advertised_port_mapping() {
        let seed = GossipHandle::start("seed", "127.0.0.1:0", None::<String>, [7; 32]).await.expect("a port");
        let seeds = || [seed.address().to_string()];
        let error =
            GossipHandle::start("mapped", "0.0.0.0:0", seeds(), [7; 32]).await.err().expect("an error");
        assert!(error.to_string().contains("call `GossipHandle::start_advertised`"), "{error}");

        let mapping = UdpSocket::bind("127.0.0.1:0").await.expect("a port");
        let advertised = mapping.local_addr().expect("an address");
        let mapped = GossipHandle::start_advertised("mapped", "0.0.0.0:0", advertised, seeds(), [7; 32])
            .await
            .expect("a port");
        assert!(mapped.address().ip().is_unspecified());
        let inside = SocketAddr::from(([127, 0, 0, 1], mapped.address().port()));
        tokio::spawn(async move {
            let mut buffer = vec![0; 1 << 16];
            while let Ok(length) = mapping.recv(&mut buffer).await {
                mapping.send_to(&buffer[..length], inside).await.expect("a forwarded datagram");
            }
        });
        seed.set_metadata("port 1").expect("short");
        mapped.set_metadata("port 2").expect("short");
        for member in [&seed, &mapped] {
            while member.live_peers().is_empty() {
                member.changed().await;
            }
        }
        let addresses: Vec<_> = seed.members().into_iter().map(|member| member.address).collect();
        assert!(addresses.contains(&advertised.to_string()), "{addresses:?}");
    }

    #[tokio::test]
    async fn unreachable_advertised_address_is_rejected() {
        for advertised in ["0.0.0.0:7000", "10.0.0.1:0", "10.0.0.1"] {
            let started =
                GossipHandle::start_advertised("one", "127.0.0.1:0", advertised, None::<String>, [7; 32])
                    .await;
            let error = started.err().expect("an error").downcast::<StartError>().expect("a start error");
            assert_eq!(error, StartError::InvalidAddress(advertised.to_owned()));
        }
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
