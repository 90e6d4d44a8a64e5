//! A proxy for datagrams between the nodes of a cluster. It can drop and delay them, or cut off one direction, and needs no
//! root rights.
//!
//! The ring names the proxy's ports, while the nodes listen on others. So a node that dials another reaches the proxy. The
//! proxy recognises the sender by its port, and forwards its datagrams from a socket of that pair of nodes, so that answers
//! come back through it.

use std::collections::BinaryHeap;
use std::net::{SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError, mpsc};
use std::time::{Duration, Instant};

use rand::RngExt;

/// Read timeout of a socket, after which it checks whether to stop.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The faults in one direction between two nodes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct PathFaults {
    pub(crate) is_blocked: bool,
    /// Percentage of datagrams that are lost.
    pub(crate) loss: u32,
    /// Maximum delay of a datagram, in milliseconds.
    pub(crate) delay: u64,
}

/// Faults by direction, from one node to another.
type FaultMatrix = Mutex<Vec<Vec<PathFaults>>>;

pub(crate) struct Proxy {
    faults: Arc<FaultMatrix>,
    stop: Arc<AtomicBool>,
}

/// A delayed datagram.
struct DelayedDatagram {
    due: Instant,
    socket: Arc<UdpSocket>,
    to: SocketAddr,
    bytes: Vec<u8>,
}

impl Proxy {
    /// For each node, the address in the ring and the one where it listens.
    pub(crate) fn start(nodes: &[(SocketAddr, SocketAddr)]) -> anyhow::Result<Self> {
        let faults = Arc::new(Mutex::new(vec![vec![PathFaults::default(); nodes.len()]; nodes.len()]));
        let stop = Arc::new(AtomicBool::new(false));
        let (late, waiting) = mpsc::channel();
        std::thread::spawn(move || deliver(&waiting));
        let listen: Vec<SocketAddr> = nodes.iter().map(|(_, listens)| *listens).collect();
        for (to, (named, listens)) in nodes.iter().enumerate() {
            let front = Arc::new(UdpSocket::bind(named)?);
            front.set_read_timeout(Some(POLL_INTERVAL))?;
            let mut pairs = Vec::new();
            for (from, connector) in listen.iter().copied().enumerate() {
                let back = Arc::new(UdpSocket::bind(("127.0.0.1", 0))?);
                back.set_read_timeout(Some(POLL_INTERVAL))?;
                // Answers go to the sender, from the address that it dialled.
                let forwarder =
                    Forwarder { faults: Arc::clone(&faults), from: to, to: from, delayed: late.clone() };
                let (receiver, sender) = (Arc::clone(&back), Arc::clone(&front));
                let stopped = Arc::clone(&stop);
                std::thread::spawn(move || {
                    pump(&receiver, &stopped, |_, bytes| forwarder.forward(&sender, connector, bytes));
                });
                let forwarder = Forwarder { faults: Arc::clone(&faults), from, to, delayed: late.clone() };
                pairs.push((forwarder, back));
            }
            let (connectors, target, stopped) = (listen.clone(), *listens, Arc::clone(&stop));
            std::thread::spawn(move || {
                pump(&front, &stopped, |source, bytes| {
                    let from = connectors.iter().position(|connector| *connector == source);
                    if let Some((forwarder, back)) = from.and_then(|from| pairs.get(from)) {
                        forwarder.forward(back, target, bytes);
                    }
                });
            });
        }
        Ok(Self { faults, stop })
    }

    /// Sets the faults of a direction.
    pub(crate) fn set(&self, from: usize, to: usize, path: PathFaults) {
        self.faults.lock().unwrap_or_else(PoisonError::into_inner)[from][to] = path;
    }

    /// Removes all faults.
    pub(crate) fn heal(&self) {
        let mut faults = self.faults.lock().unwrap_or_else(PoisonError::into_inner);
        faults.iter_mut().flatten().for_each(|path| *path = PathFaults::default());
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

/// Forwards the datagrams of one direction.
struct Forwarder {
    faults: Arc<FaultMatrix>,
    from: usize,
    to: usize,
    delayed: mpsc::Sender<DelayedDatagram>,
}

impl Forwarder {
    fn forward(&self, socket: &Arc<UdpSocket>, to: SocketAddr, bytes: &[u8]) {
        let path = self.faults.lock().unwrap_or_else(PoisonError::into_inner)[self.from][self.to];
        let mut rng = rand::rng();
        if path.is_blocked || rng.random_range(0..100) < path.loss {
            return;
        }
        if path.delay == 0 {
            // A datagram that cannot be sent counts as lost.
            let _ = socket.send_to(bytes, to);
            return;
        }
        let due = Instant::now() + Duration::from_millis(rng.random_range(0..=path.delay));
        let late = DelayedDatagram { due, socket: Arc::clone(socket), to, bytes: bytes.to_vec() };
        // The thread for delayed datagrams ends with the last sender.
        let _ = self.delayed.send(late);
    }
}

fn pump(socket: &UdpSocket, stop: &AtomicBool, mut on_datagram: impl FnMut(SocketAddr, &[u8])) {
    let mut buffer = vec![0; 65_536];
    while !stop.load(Ordering::Relaxed) {
        if let Ok((length, source)) = socket.recv_from(&mut buffer) {
            on_datagram(source, &buffer[..length]);
        }
    }
}

/// Sends delayed datagrams when they are due, until all senders are gone.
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
    /// Reversed order, so that the heap returns the earliest first.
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
