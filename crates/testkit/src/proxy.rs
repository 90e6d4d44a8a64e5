//! A UDP proxy that injects network faults between the nodes of a test cluster.
//!
//! It can drop or delay datagrams, block one direction or act as a link between sites, and does not need root privileges.
//!
//! The ring contains the proxy's addresses, while the nodes listen on other ports, so all connections between
//! nodes go through the proxy. The proxy identifies the sender by its source port, or by that port's process if a node
//! dials from a new one. It forwards datagrams from a separate socket for each pair of nodes, so that replies also pass
//! through the proxy. Other senders, such as `gramme join`, are not subject to faults.

use std::collections::{BTreeMap, BinaryHeap};
use std::net::{SocketAddr, UdpSocket};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rand::RngExt;

use crate::processes::udp_ports_beside;

/// The socket read timeout, after which a proxy thread checks whether it should stop.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The network faults applied to traffic in one direction between two nodes.
#[derive(Clone, Copy, Debug, Default)]
pub struct PathFaults {
    pub is_blocked: bool,
    /// The percentage of datagrams to drop.
    pub loss: u32,
    /// Maximum delay of a datagram, in milliseconds.
    pub delay: u64,
}

/// The network faults for every ordered pair of nodes, indexed by sender and then by receiver.
type FaultMatrix = Mutex<Vec<Vec<Path>>>;

#[derive(Clone, Default)]
struct Path {
    faults: PathFaults,
    link: Option<Link>,
    /// Whether datagrams are dropped if they come from the port on which their sender listens.
    has_stale_mapping: bool,
}

/// The properties of a [`Link`].
#[derive(Clone, Copy, Debug)]
pub struct LinkConditions {
    pub latency: Duration,
    /// The percentage of datagrams to drop.
    pub loss: u32,
    pub bytes_per_second: Option<u64>,
}

/// One direction of a link between sites, whose bandwidth and queue all their nodes share.
#[derive(Clone)]
pub struct Link(Arc<Mutex<LinkState>>);

struct LinkState {
    conditions: LinkConditions,
    /// The time at which the queued datagrams will have been sent.
    idle_at: Instant,
    carried_bytes: u64,
}

impl Link {
    const MTU_BYTES: u64 = 1_500;
    /// The size of the IP and UDP headers.
    const HEADER_BYTES: u64 = 28;
    const MAX_QUEUE_TIME: Duration = Duration::from_millis(500);

    /// Changes the conditions for later datagrams.
    pub fn set(&self, conditions: LinkConditions) {
        self.0.lock().conditions = conditions;
    }

    /// Returns the total size of the packets that were not dropped, including their headers.
    pub fn carried_bytes(&self) -> u64 {
        self.0.lock().carried_bytes
    }

    /// Queues a datagram, and returns the time of its arrival, or `None` if it is dropped.
    fn transmit(&self, payload_bytes: usize, now: Instant) -> Option<Instant> {
        let mut state = self.0.lock();
        let LinkConditions { latency, loss, bytes_per_second } = state.conditions;
        let bytes = payload_bytes as u64 + Self::HEADER_BYTES;
        if bytes > Self::MTU_BYTES
            || state.idle_at > now + Self::MAX_QUEUE_TIME
            || rand::random_range(0..100) < loss
        {
            return None;
        }
        // Distinct times keep the datagrams in order.
        let nanos = bytes_per_second.map_or(1, |rate| bytes * 1_000_000_000 / rate.max(1));
        state.idle_at = state.idle_at.max(now) + Duration::from_nanos(nanos);
        state.carried_bytes += bytes;
        Some(state.idle_at + latency)
    }
}

/// A running proxy, which stops on drop.
pub struct Proxy {
    faults: Arc<FaultMatrix>,
    sent_bytes: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
}

/// A datagram that is queued for delayed delivery.
struct DelayedDatagram {
    due: Instant,
    socket: Arc<UdpSocket>,
    to: SocketAddr,
    bytes: Vec<u8>,
}

impl Proxy {
    /// Starts the proxy. `nodes` contains each node's address in the ring and its listen address.
    pub(crate) fn start(nodes: &[(SocketAddr, SocketAddr)]) -> anyhow::Result<Self> {
        // The last index stands for all senders that are not nodes.
        let others = nodes.len();
        let faults = Arc::new(Mutex::new(vec![vec![Path::default(); others + 1]; others + 1]));
        let stop = Arc::new(AtomicBool::new(false));
        let sent_bytes = Arc::new(AtomicU64::new(0));
        let (late, waiting) = mpsc::channel();
        std::thread::spawn(move || deliver(&waiting));
        let listen: Vec<SocketAddr> = nodes.iter().map(|(_, listens)| *listens).collect();
        for (to, (named, listens)) in nodes.iter().enumerate() {
            let front = bind(*named)?;
            let connectors = listen.clone();
            let target = *listens;
            let stop = Arc::clone(&stop);
            let faults = Arc::clone(&faults);
            let sent_bytes = Arc::clone(&sent_bytes);
            let late = late.clone();
            let forwarder = move |from, to| Forwarder {
                faults: Arc::clone(&faults),
                sent_bytes: Arc::clone(&sent_bytes),
                from,
                to,
                delayed: late.clone(),
            };
            std::thread::spawn(move || {
                let mut pairs = BTreeMap::new();
                let connect = |source: SocketAddr| {
                    let from = sending_node(&connectors, source).unwrap_or(others);
                    let back = bind(([127, 0, 0, 1], 0).into()).expect("an ephemeral port is free");
                    // Replies go to the connecting node, from the address that it connected to.
                    let receiver = Arc::clone(&back);
                    let sender = Arc::clone(&front);
                    let replies = forwarder(to, from);
                    let stop = Arc::clone(&stop);
                    std::thread::spawn(move || {
                        pump(&receiver, &stop, |_, bytes| replies.forward(&sender, source, bytes));
                    });
                    (forwarder(from, to), back)
                };
                pump(&front, &stop, |source, bytes| {
                    let (forwarder, back) = pairs.entry(source).or_insert_with(|| connect(source));
                    if !(connectors.contains(&source) && forwarder.path().has_stale_mapping) {
                        forwarder.forward(back, target, bytes);
                    }
                });
            });
        }
        Ok(Self { faults, sent_bytes, stop })
    }

    /// Returns the total size of the datagrams that were sent through the proxy.
    pub fn sent_bytes(&self) -> u64 {
        self.sent_bytes.load(Ordering::Relaxed)
    }

    /// Sets the faults for traffic from node `from` to node `to`.
    pub fn set(&self, from: usize, to: usize, path: PathFaults) {
        self.faults.lock()[from][to].faults = path;
    }

    /// Routes the traffic from the nodes `from` to the nodes `to` over a new link.
    pub fn add_link(&self, from: Range<usize>, to: Range<usize>, conditions: LinkConditions) -> Link {
        let link =
            Link(Arc::new(Mutex::new(LinkState { conditions, idle_at: Instant::now(), carried_bytes: 0 })));
        for path in self.faults.lock()[from].iter_mut().flat_map(|paths| &mut paths[to.clone()]) {
            path.link = Some(link.clone());
        }
        link
    }

    /// Drops the connections that nodes dial from their listening ports, like a NAT router with wrong mappings for those.
    pub fn break_nat_mappings(&self) {
        for path in self.faults.lock().iter_mut().flatten() {
            path.has_stale_mapping = true;
        }
    }

    /// Removes all faults.
    pub fn heal(&self) {
        let mut faults = self.faults.lock();
        for path in faults.iter_mut().flatten() {
            path.faults = PathFaults::default();
        }
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

/// The sender of datagrams in one direction between two nodes, which applies that direction's faults.
struct Forwarder {
    faults: Arc<FaultMatrix>,
    sent_bytes: Arc<AtomicU64>,
    from: usize,
    to: usize,
    delayed: mpsc::Sender<DelayedDatagram>,
}

impl Forwarder {
    fn path(&self) -> Path {
        self.faults.lock()[self.from][self.to].clone()
    }

    fn forward(&self, socket: &Arc<UdpSocket>, to: SocketAddr, bytes: &[u8]) {
        self.sent_bytes.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        let Path { faults: path, link, .. } = self.path();
        let mut rng = rand::rng();
        if path.is_blocked || rng.random_range(0..100) < path.loss {
            return;
        }
        if path.delay == 0 && link.is_none() {
            // A datagram that cannot be sent counts as lost.
            let _ = socket.send_to(bytes, to);
            return;
        }
        let now = Instant::now();
        let Some(arrives_at) = link.map_or(Some(now), |link| link.transmit(bytes.len(), now)) else { return };
        let due = arrives_at + Duration::from_millis(rng.random_range(0..=path.delay));
        let late = DelayedDatagram { due, socket: Arc::clone(socket), to, bytes: bytes.to_vec() };
        // The delivery thread exits only after the last sender is dropped.
        let _ = self.delayed.send(late);
    }
}

/// Returns the index of the node that owns the socket `source`, given the address at which each node listens.
fn sending_node(listen: &[SocketAddr], source: SocketAddr) -> Option<usize> {
    listen.iter().position(|address| *address == source).or_else(|| {
        let ports = udp_ports_beside(source.port());
        listen.iter().position(|address| ports.contains(&address.port()))
    })
}

fn bind(address: SocketAddr) -> std::io::Result<Arc<UdpSocket>> {
    let socket = UdpSocket::bind(address)?;
    socket.set_read_timeout(Some(POLL_INTERVAL))?;
    // The default buffer drops bursts that a node would receive. A system that refuses this size only drops more.
    let _ = socket2::SockRef::from(&socket).set_recv_buffer_size(4 << 20);
    Ok(Arc::new(socket))
}

fn pump(socket: &UdpSocket, stop: &AtomicBool, mut on_datagram: impl FnMut(SocketAddr, &[u8])) {
    let mut buffer = vec![0; 65_536];
    while !stop.load(Ordering::Relaxed) {
        if let Ok((length, source)) = socket.recv_from(&mut buffer) {
            on_datagram(source, &buffer[..length]);
        }
    }
}

/// Sends delayed datagrams when they are due, until all channel senders are dropped.
fn deliver(waiting: &mpsc::Receiver<DelayedDatagram>) {
    let mut queue: BinaryHeap<DelayedDatagram> = BinaryHeap::new();
    loop {
        let now = Instant::now();
        while queue.peek().is_some_and(|late| late.due <= now) {
            if let Some(DelayedDatagram { socket, to, bytes, .. }) = queue.pop() {
                let _ = socket.send_to(&bytes, to);
            }
        }
        let wait = queue.peek().map_or(POLL_INTERVAL, |late| late.due.saturating_duration_since(now));
        match waiting.recv_timeout(wait) {
            Ok(late) => queue.push(late),
            Err(mpsc::RecvTimeoutError::Timeout) => {}
            Err(mpsc::RecvTimeoutError::Disconnected) => return,
        }
    }
}

impl Ord for DelayedDatagram {
    /// Orders datagrams by descending due time, so that the max-heap returns the earliest first.
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        other.due.cmp(&self.due)
    }
}

impl PartialOrd for DelayedDatagram {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for DelayedDatagram {
    fn eq(&self, other: &Self) -> bool {
        self.due == other.due
    }
}

impl Eq for DelayedDatagram {}
