//! A simulated network for tests, on which sockets in one process exchange datagrams.
//!
//! Each direction has its own loss, delay and network partitions, and all randomness is derived from one
//! seed. With Tokio's paused clock, a test takes only its CPU time. Given the same certificates, every run
//! sends datagrams of the same sizes at the same times. Only their contents differ, because TLS generates new
//! keys.

use std::collections::BTreeMap;
use std::fmt;
use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use quinn::udp::{EcnCodepoint, RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};
use rand::rngs::ChaCha8Rng;
use rand::{Rng, SeedableRng};
use tokio::time::{Instant, Sleep, sleep_until};

/// The loss, duplication, delay and MTU of one direction of a simulated network.
///
/// Use whole milliseconds for delays, because that is the resolution of Tokio's timers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Conditions {
    /// The number of datagrams lost per 10,000.
    pub loss: u64,
    /// The number of datagrams duplicated per 10,000.
    pub duplication: u64,
    /// The minimum delay of a datagram on the simulated network.
    pub delay: Duration,
    /// The maximum additional random delay, which can reorder datagrams.
    pub jitter: Duration,
    /// The maximum size of a datagram on the simulated network. Larger datagrams are dropped.
    pub mtu: usize,
}

impl Default for Conditions {
    fn default() -> Self {
        let delay = Duration::from_millis(1);
        Self { loss: 0, duplication: 0, delay, jitter: Duration::ZERO, mtu: 1_472 }
    }
}

/// A link with limited bandwidth and a queue that drops the datagrams that do not fit.
#[derive(Clone, Copy, Debug)]
pub struct Bottleneck {
    /// The bandwidth, which must not be zero.
    pub bytes_per_second: u32,
    /// The time that the link needs to send a full queue.
    pub max_delay: Duration,
}

/// The queue of a bottleneck that several senders share.
struct Queue {
    senders: Vec<SocketAddr>,
    bottleneck: Bottleneck,
    empty_at: Instant,
}

impl Queue {
    /// Returns the time at which a datagram leaves the queue, or `None` if it is dropped.
    fn push(&mut self, now: Instant, bytes: usize) -> Option<Instant> {
        let duration = Duration::from_secs(bytes as u64) / self.bottleneck.bytes_per_second;
        let leaves_at = self.empty_at.max(now) + duration;
        if leaves_at > now + self.bottleneck.max_delay {
            return None;
        }
        self.empty_at = leaves_at;
        Some(leaves_at)
    }
}

/// A record of one sent datagram: time, sender, recipient and size.
pub type TraceEntry = (Duration, SocketAddr, SocketAddr, usize);

/// A simulated network. Clones share the same state.
#[derive(Clone)]
pub struct SimNetwork {
    inner: Arc<Mutex<Inner>>,
}

impl fmt::Debug for SimNetwork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SimNetwork").finish_non_exhaustive()
    }
}

struct Inner {
    seed: u64,
    default_conditions: Conditions,
    started_at: Instant,
    /// The sockets that are bound on the simulated network, by address. The references are weak, so that a
    /// socket is dropped with its endpoint.
    sockets: BTreeMap<SocketAddr, Weak<SimSocket>>,
    paths: BTreeMap<(SocketAddr, SocketAddr), SimPath>,
    queues: Vec<Queue>,
    /// The sequence number of the next datagram, which orders datagrams that are due at the same time.
    next: u64,
    trace: Vec<TraceEntry>,
}

struct SimPath {
    rng: ChaCha8Rng,
    conditions: Conditions,
    is_partitioned: bool,
}

impl Inner {
    /// Returns the state of the simulated network path from one address to another, creating it on first use.
    ///
    /// Each direction has its own random number generator, so its behavior does not depend on traffic in
    /// other directions.
    fn path(&mut self, from: SocketAddr, to: SocketAddr) -> &mut SimPath {
        let seed = self.seed;
        let conditions = self.default_conditions;
        self.paths.entry((from, to)).or_insert_with(|| {
            let key = blake3::hash(format!("{seed} {from} {to}").as_bytes());
            let rng = ChaCha8Rng::from_seed(*key.as_bytes());
            SimPath { rng, conditions, is_partitioned: false }
        })
    }
}

impl SimPath {
    /// Returns the delivery delays of a datagram: none if it is lost, and two if it is duplicated.
    fn delivery_delays(&mut self, bytes: usize) -> Vec<Duration> {
        // Always draw the same number of random values, so that changing the conditions does not affect later
        // datagrams.
        let [loss, duplication, first, second] = std::array::from_fn(|_| self.rng.next_u64());
        let Conditions { delay, jitter, mtu, .. } = self.conditions;
        if self.is_partitioned || bytes > mtu || loss % 10_000 < self.conditions.loss {
            return Vec::new();
        }
        let copies = if duplication % 10_000 < self.conditions.duplication { 2 } else { 1 };
        let take = |draw: u64| delay + Duration::from_micros(draw % (jitter.as_micros() as u64 + 1));
        [first, second].into_iter().take(copies).map(take).collect()
    }
}

impl SimNetwork {
    /// Creates a simulated datagram network that has no sockets yet. Must be called within the runtime whose
    /// clock it should use.
    #[must_use]
    pub fn new(seed: u64, default_conditions: Conditions) -> Self {
        let sockets = BTreeMap::new();
        let paths = BTreeMap::new();
        let inner = Inner {
            seed,
            default_conditions,
            started_at: Instant::now(),
            sockets,
            paths,
            queues: Vec::new(),
            next: 0,
            trace: Vec::new(),
        };
        Self { inner: Arc::new(Mutex::new(inner)) }
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }

    /// Creates a UDP socket at `address` on the simulated network. It replaces an existing one, which is
    /// disconnected.
    #[must_use]
    pub fn bind(&self, address: SocketAddr) -> Arc<dyn AsyncUdpSocket> {
        let socket = Arc::new(SimSocket { address, net: self.clone(), inbox: Mutex::default() });
        self.inner().sockets.insert(address, Arc::downgrade(&socket));
        socket
    }

    /// Disconnects the socket at `address`, as if its machine had lost power.
    pub fn disconnect(&self, address: SocketAddr) {
        self.inner().sockets.remove(&address);
    }

    /// Sets the loss, duplication, delay and MTU of the simulated network path from one address to another.
    pub fn set_conditions(&self, from: SocketAddr, to: SocketAddr, conditions: Conditions) {
        self.inner().path(from, to).conditions = conditions;
    }

    /// Passes all datagrams from `senders` through one shared bottleneck.
    pub fn add_bottleneck(&self, senders: &[SocketAddr], bottleneck: Bottleneck) {
        self.inner().queues.push(Queue { senders: senders.to_vec(), bottleneck, empty_at: Instant::now() });
    }

    /// Blocks or unblocks traffic in one direction. Datagrams that were already sent still arrive.
    pub fn partition_one_way(&self, from: SocketAddr, to: SocketAddr, is_partitioned: bool) {
        self.inner().path(from, to).is_partitioned = is_partitioned;
    }

    /// Creates or heals a network partition between two addresses, in both directions.
    pub fn partition(&self, a: SocketAddr, b: SocketAddr, is_partitioned: bool) {
        self.partition_one_way(a, b, is_partitioned);
        self.partition_one_way(b, a, is_partitioned);
    }

    /// Returns a record of every datagram sent so far.
    #[must_use]
    pub fn trace(&self) -> Vec<TraceEntry> {
        self.inner().trace.clone()
    }

    fn send(&self, from: &SimSocket, to: SocketAddr, ecn: Option<EcnCodepoint>, bytes: &[u8]) {
        let mut inner = self.inner();
        let now = Instant::now();
        let is_connected = inner.sockets.get(&from.address).is_some_and(|socket| socket.as_ptr() == from);
        if !is_connected {
            return;
        }
        let at = now - inner.started_at;
        inner.trace.push((at, from.address, to, bytes.len()));
        let queue = inner.queues.iter_mut().find(|queue| queue.senders.contains(&from.address));
        let Some(sent_at) = queue.map_or(Some(now), |queue| queue.push(now, bytes.len())) else { return };
        let delays = inner.path(from.address, to).delivery_delays(bytes.len());
        let Some(socket) = inner.sockets.get(&to).and_then(Weak::upgrade) else { return };
        let first = inner.next;
        inner.next += delays.len() as u64;
        drop(inner);
        for (number, delay) in (first..).zip(delays) {
            socket
                .put((sent_at + delay, number), Datagram { from: from.address, ecn, bytes: bytes.to_vec() });
        }
    }
}

struct Datagram {
    from: SocketAddr,
    ecn: Option<EcnCodepoint>,
    bytes: Vec<u8>,
}

#[derive(Default)]
struct Inbox {
    /// The datagrams in a simulated socket's inbox, by time of arrival and number.
    datagrams: BTreeMap<(Instant, u64), Datagram>,
    reader: Option<Waker>,
    sleep: Option<Pin<Box<Sleep>>>,
}

/// A simulated socket.
struct SimSocket {
    address: SocketAddr,
    net: SimNetwork,
    inbox: Mutex<Inbox>,
}

impl fmt::Debug for SimSocket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SimSocket").field("address", &self.address).finish_non_exhaustive()
    }
}

impl SimSocket {
    fn put(&self, key: (Instant, u64), datagram: Datagram) {
        let mut inbox = self.inbox.lock();
        inbox.datagrams.insert(key, datagram);
        // The reader must wake up earlier only if this datagram is now the first.
        let is_first = inbox.datagrams.first_key_value().is_some_and(|(first, _)| *first == key);
        let reader = if is_first { inbox.reader.take() } else { None };
        drop(inbox);
        if let Some(reader) = reader {
            reader.wake();
        }
    }
}

impl AsyncUdpSocket for SimSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(AlwaysWritable)
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let size = transmit.segment_size.unwrap_or(transmit.contents.len()).max(1);
        for segment in transmit.contents.chunks(size) {
            self.net.send(self, transmit.destination, transmit.ecn, segment);
        }
        Ok(())
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let mut inbox = self.inbox.lock();
        let inbox = &mut *inbox;
        let mut received = 0;
        let now = Instant::now();
        for (buf, meta) in bufs.iter_mut().zip(meta) {
            let Some(first) = inbox.datagrams.first_entry().filter(|first| first.key().0 <= now) else {
                break;
            };
            let Datagram { from, ecn, bytes } = first.remove();
            // Truncate the datagram if the buffer is too small, as a kernel does.
            let len = bytes.len().min(buf.len());
            buf[..len].copy_from_slice(&bytes[..len]);
            // A stride of 0 would cause an endless loop in quinn.
            *meta = RecvMeta { addr: from, len, stride: len.max(1), ecn, dst_ip: Some(self.address.ip()) };
            received += 1;
        }
        if received > 0 {
            return Poll::Ready(Ok(received));
        }
        inbox.reader = Some(cx.waker().clone());
        if let Some((&(due, _), _)) = inbox.datagrams.first_key_value() {
            let sleep = inbox.sleep.get_or_insert_with(|| Box::pin(sleep_until(due)));
            sleep.as_mut().reset(due);
            if sleep.as_mut().poll(cx).is_ready() {
                cx.waker().wake_by_ref();
            }
        }
        Poll::Pending
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }

    /// Reports that the simulated socket never fragments datagrams, because quinn would otherwise not try
    /// sizes above 1,200 bytes.
    fn may_fragment(&self) -> bool {
        false
    }
}

/// A poller that always reports a simulated socket as writable.
#[derive(Debug)]
struct AlwaysWritable;

impl UdpPoller for AlwaysWritable {
    fn poll_writable(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
