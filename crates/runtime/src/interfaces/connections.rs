//! Limits the number of open client connections by evicting idle ones.
//!
//! A plain limit would let the first client lock out all later clients, including health checks. A new
//! connection is therefore always accepted. If its address then has more than a quarter of the limit, the
//! longest-idle connection from that address is closed. Otherwise, if the limit is exceeded, the longest-idle
//! connection of the address with the most connections is closed.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::sync::Notify;

use crate::metrics::{ConnectionCounts, Interface};

/// The maximum number of connections that clients may keep open.
pub(crate) const MAX_CONNECTIONS: usize = 4_096;
/// The size of a connection's read buffer. The headers of a request must fit in it.
pub const READ_BUFFER_BYTES: usize = 64 << 10;
/// The number of file descriptors reserved for the store, peer connections and the log.
const RESERVED_FDS: u64 = 512;

/// Returns the address to which per-client limits apply: an IPv4 address unchanged, or the /64 prefix of an
/// IPv6 address.
///
/// A single machine can own a whole IPv6 /64 network.
pub fn client_network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address @ IpAddr::V4(_) => address,
    }
}

/// Raises the process's limit on open files to the hard limit, because the store needs many files.
pub fn raise_fd_limit() {
    let limit = getrlimit(Resource::Nofile);
    // If this fails, the connection limit is lower.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, maximum: limit.maximum });
}

/// Returns the client connection limit that the available file descriptors and `memory_limit` allow.
///
/// Some descriptors are reserved, because the process would exit if the store could not open a file.
pub fn max_connections(memory_limit: u64) -> usize {
    let files =
        getrlimit(Resource::Nofile).current.map_or(u64::MAX, |files| files.saturating_sub(RESERVED_FDS));
    MAX_CONNECTIONS.min(files.min(memory_limit / (2 * READ_BUFFER_BYTES as u64)).max(64) as usize)
}

/// The registry of open HTTP and Redis connections, which enforces the connection limit by eviction.
#[derive(Debug)]
pub struct Connections {
    limit: usize,
    /// The counts of open client connections per protocol, which the `open_connections` metric reports.
    counts: Arc<ConnectionCounts>,
    started_at: Instant,
    open: Mutex<OpenConnections>,
}

#[derive(Debug, Default)]
struct OpenConnections {
    last_id: u64,
    /// The open connections by ID.
    by_id: BTreeMap<u64, Connection>,
    /// The number of open connections from each address.
    count_by_peer: BTreeMap<IpAddr, usize>,
}

#[derive(Debug)]
struct Connection {
    peer: IpAddr,
    /// The time of the client connection's last read or write, in microseconds since the node started
    /// serving.
    last_used_us: Arc<AtomicU64>,
    evict: Arc<Notify>,
}

impl Connections {
    /// Creates an empty registry that allows at most `limit` connections and reports them to `counts`.
    pub fn new(limit: usize, counts: Arc<ConnectionCounts>) -> Arc<Self> {
        Arc::new(Self { limit, counts, started_at: Instant::now(), open: Mutex::default() })
    }

    /// Admits a new client connection, and evicts a longest-idle connection if the per-address or total
    /// connection limit is reached.
    ///
    /// Eviction takes time linear in the number of connections.
    pub fn admit(self: &Arc<Self>, peer: IpAddr, interface: Interface) -> ConnectionPermit {
        let mut open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        let own = open.count_by_peer.get(&peer).copied().unwrap_or(0);
        let heaviest = open.count_by_peer.iter().max_by_key(|(_, count)| **count).map(|(peer, _)| *peer);
        let evict_from = if own >= (self.limit / 4).max(1) {
            Some(peer)
        } else {
            heaviest.filter(|_| open.by_id.len() >= self.limit)
        };
        if let Some(evict_from) = evict_from {
            let others = open.by_id.iter().filter(|(_, other)| other.peer == evict_from);
            let idlest = others.min_by_key(|(_, other)| other.last_used_us.load(Ordering::Relaxed));
            if let Some(id) = idlest.map(|(id, _)| *id) {
                open.remove(id).into_iter().for_each(|closed| closed.evict.notify_one());
            }
        }
        let (evict, last_used_us) = (Arc::new(Notify::new()), Arc::new(AtomicU64::new(0)));
        open.last_id += 1;
        let id = open.last_id;
        *open.count_by_peer.entry(peer).or_default() += 1;
        open.by_id.insert(
            id,
            Connection { peer, last_used_us: Arc::clone(&last_used_us), evict: Arc::clone(&evict) },
        );
        self.counts.record_open(interface);
        let permit = ConnectionPermit { connections: Arc::clone(self), id, interface, last_used_us, evict };
        permit.mark_used();
        permit
    }
}

impl OpenConnections {
    fn remove(&mut self, id: u64) -> Option<Connection> {
        let removed = self.by_id.remove(&id)?;
        if let Some(count) = self.count_by_peer.get_mut(&removed.peer) {
            *count -= 1;
            if *count == 0 {
                self.count_by_peer.remove(&removed.peer);
            }
        }
        Some(removed)
    }
}

/// A permit for one open client connection, released when the permit is dropped.
#[derive(Debug)]
pub struct ConnectionPermit {
    connections: Arc<Connections>,
    id: u64,
    interface: Interface,
    last_used_us: Arc<AtomicU64>,
    evict: Arc<Notify>,
}

impl ConnectionPermit {
    /// Records that data was sent or received, which resets the connection's idle time.
    pub fn mark_used(&self) {
        self.last_used_us.store(self.connections.started_at.elapsed().as_micros() as u64, Ordering::Relaxed);
    }

    /// Waits until the connection is evicted in favor of another connection.
    pub async fn evicted(&self) {
        self.evict.notified().await;
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let mut open = self.connections.open.lock().unwrap_or_else(PoisonError::into_inner);
        open.remove(self.id);
        self.connections.counts.record_close(self.interface);
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    fn peer(last: u8) -> IpAddr {
        Ipv4Addr::new(10, 0, 0, last).into()
    }

    fn is_evicted(permit: &ConnectionPermit) -> bool {
        let mut context = std::task::Context::from_waker(std::task::Waker::noop());
        std::pin::pin!(permit.evicted()).poll(&mut context).is_ready()
    }

    #[test]
    fn connection_limit_evicts_idlest_of_heaviest_address() {
        let connections = Connections::new(16, Arc::default());
        let count = || connections.open.lock().expect("not poisoned").by_id.len();
        let heavy: Vec<ConnectionPermit> =
            (0..5).map(|_| connections.admit(peer(1), Interface::Http)).collect();
        assert_eq!(heavy.iter().map(is_evicted).collect::<Vec<_>>(), [true, false, false, false, false]);
        heavy[1].mark_used();
        let sixth = connections.admit(peer(1), Interface::Http);
        assert!(!is_evicted(&heavy[1]) && is_evicted(&heavy[2]) && !is_evicted(&sixth));
        let others: Vec<ConnectionPermit> =
            (2..14).map(|last| connections.admit(peer(last), Interface::Http)).collect();
        assert_eq!(count(), 16);
        let last = connections.admit(peer(99), Interface::Http);
        assert!(is_evicted(&heavy[3]) && !others.iter().chain([&last]).any(is_evicted));
        drop((heavy, sixth, others, last));
        assert_eq!(count(), 0);
    }

    #[test]
    fn open_connections_are_counted_by_interface() {
        let counts = Arc::new(ConnectionCounts::default());
        let connections = Connections::new(16, Arc::clone(&counts));
        let permits = [Interface::Http, Interface::Redis, Interface::Redis]
            .map(|interface| connections.admit(peer(1), interface));
        assert_eq!(counts.snapshot(), [1, 2, 0]);
        drop(permits);
        assert_eq!(counts.snapshot(), [0, 0, 0]);
    }
}
