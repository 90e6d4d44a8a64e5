//! The open connections: how many there are, of whom, and which one must go when there are too many.
//!
//! A limit alone lets whoever comes first keep all others out, also health checks. So a new connection is always taken. If its
//! address has more than a quarter of all places then, or no place is left, another one is closed: the one on which nothing has
//! been sent for the longest time.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::sync::Notify;

/// The maximum number of connections that clients may keep open.
pub const CONNECTIONS: usize = 4_096;
/// The size of a connection's buffer for what arrives. The headers of a request must fit into it.
pub const BUFFER: usize = 64 << 10;
/// File descriptors that are reserved for the store, the links and the log.
const OTHER_FILES: u64 = 512;

/// Whom an address belongs to: one machine has a whole network of the version 6 for itself.
pub fn owner(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address @ IpAddr::V4(_) => address,
    }
}

/// Raises the limit of open files to the most that the process may set. A store needs many.
pub fn raise_limit() {
    let limit = getrlimit(Resource::Nofile);
    // If that is refused, there are fewer connections.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, maximum: limit.maximum });
}

/// The number of connections for which there are file descriptors, and memory for their buffers. If the store could not open a
/// file, the process would end. So we reserve some descriptors.
pub fn places(room: u64) -> usize {
    let files =
        getrlimit(Resource::Nofile).current.map_or(u64::MAX, |files| files.saturating_sub(OTHER_FILES));
    CONNECTIONS.min(files.min(room / (2 * BUFFER as u64)).max(64) as usize)
}

#[derive(Debug)]
pub struct Connections {
    most: usize,
    /// How many there are, for the metric.
    count: Arc<AtomicU64>,
    began: Instant,
    open: Mutex<Open>,
}

#[derive(Debug, Default)]
struct Open {
    last: u64,
    /// By number.
    all: BTreeMap<u64, Connection>,
    /// How many each address has.
    of: BTreeMap<IpAddr, usize>,
}

#[derive(Debug)]
struct Connection {
    peer: IpAddr,
    /// When something was sent last, in microseconds since the node serves.
    used: Arc<AtomicU64>,
    end: Arc<Notify>,
}

impl Connections {
    pub fn new(most: usize, count: Arc<AtomicU64>) -> Arc<Self> {
        Arc::new(Self { most, count, began: Instant::now(), open: Mutex::default() })
    }

    /// Takes a new connection, and closes another if there are too many. O(connections) in that case.
    pub fn enter(self: &Arc<Self>, peer: IpAddr) -> Place {
        let mut open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        let own = open.of.get(&peer).copied().unwrap_or(0);
        let most = open.of.iter().max_by_key(|(_, count)| **count).map(|(peer, _)| *peer);
        let of = if own >= (self.most / 4).max(1) {
            Some(peer)
        } else {
            most.filter(|_| open.all.len() >= self.most)
        };
        if let Some(of) = of {
            let others = open.all.iter().filter(|(_, other)| other.peer == of);
            let oldest = others.min_by_key(|(_, other)| other.used.load(Ordering::Relaxed));
            if let Some(number) = oldest.map(|(number, _)| *number) {
                open.remove(number).into_iter().for_each(|closed| closed.end.notify_one());
            }
        }
        let (end, used) = (Arc::new(Notify::new()), Arc::new(AtomicU64::new(0)));
        open.last += 1;
        let number = open.last;
        *open.of.entry(peer).or_default() += 1;
        open.all.insert(number, Connection { peer, used: Arc::clone(&used), end: Arc::clone(&end) });
        self.count.store(open.all.len() as u64, Ordering::Relaxed);
        let place = Place { connections: Arc::clone(self), number, used, end };
        place.note_use();
        place
    }
}

impl Open {
    fn remove(&mut self, number: u64) -> Option<Connection> {
        let removed = self.all.remove(&number)?;
        if let Some(count) = self.of.get_mut(&removed.peer) {
            *count -= 1;
            if *count == 0 {
                self.of.remove(&removed.peer);
            }
        }
        Some(removed)
    }
}

/// The place of one connection, which is free again when this is dropped.
#[derive(Debug)]
pub struct Place {
    connections: Arc<Connections>,
    number: u64,
    used: Arc<AtomicU64>,
    end: Arc<Notify>,
}

impl Place {
    /// Something was sent, by the client or to it.
    pub fn note_use(&self) {
        self.used.store(self.connections.began.elapsed().as_micros() as u64, Ordering::Relaxed);
    }

    /// Resolves when the connection must go for the sake of another.
    pub async fn ended(&self) {
        self.end.notified().await;
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut open = self.connections.open.lock().unwrap_or_else(PoisonError::into_inner);
        open.remove(self.number);
        self.connections.count.store(open.all.len() as u64, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    fn peer(last: u8) -> IpAddr {
        Ipv4Addr::new(10, 0, 0, last).into()
    }

    fn is_ended(place: &Place) -> bool {
        let mut context = std::task::Context::from_waker(std::task::Waker::noop());
        std::pin::pin!(place.ended()).poll(&mut context).is_ready()
    }

    #[test]
    fn whoever_has_a_quarter_closes_his_own_and_the_greediest_makes_way() {
        let count = Arc::new(AtomicU64::new(0));
        let connections = Connections::new(16, Arc::clone(&count));
        let greedy: Vec<Place> = (0..5).map(|_| connections.enter(peer(1))).collect();
        assert_eq!(greedy.iter().map(is_ended).collect::<Vec<_>>(), [true, false, false, false, false]);
        greedy[1].note_use();
        let sixth = connections.enter(peer(1));
        assert!(!is_ended(&greedy[1]) && is_ended(&greedy[2]) && !is_ended(&sixth));
        let others: Vec<Place> = (2..14).map(|last| connections.enter(peer(last))).collect();
        assert_eq!(count.load(Ordering::Relaxed), 16);
        let last = connections.enter(peer(99));
        assert!(is_ended(&greedy[3]) && !others.iter().chain([&last]).any(is_ended));
        drop((greedy, sixth, others, last));
        assert_eq!(count.load(Ordering::Relaxed), 0);
    }
}
