//! A QUIC connection with a long-lived stream per priority, a separate stream for each large frame, and liveness
//! detection.
//!
//! Background traffic has its own stream. QUIC sends pending foreground data first, so requests do not queue
//! behind background traffic.
//!
//! On a slow link, foreground data can wait for many seconds. Connections between nodes therefore have a
//! third stream for control messages. QUIC sends it first, and it shares no buffer or memory pool with the data.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use gramme_base::NodeId;
use quinn::{ConnectionError, ReadError, RecvStream, SendStream, Side, VarInt};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio::time::Instant;

use crate::client_limits::{BytePermit, ByteSemaphore, ClientPools, ConnectionPermit};
use crate::error::{ConnectError, SendError};
use crate::frame::{Decoder, Frame, FrameHeader, Kind, MAX_FRAME_BYTES};
use crate::identity::{Credentials, PeerIdentity, Role, peer_chain};
use crate::peer_pools::PeerPools;
use crate::pki::unix_time;
use crate::queue_delay::{self, QueueDelay};
use crate::send_buffer::{SendBuffer, SendGuard};
use crate::settings::{
    CLIENT_FRAME_TIMEOUT, CONTROL_BUFFER_BYTES, HANDSHAKE_TIMEOUT, IDLE_TICKS, LARGE_FRAME_THRESHOLD_BYTES,
    LIVENESS_CHECK_INTERVAL, MAX_CONCURRENT_LARGE_FRAMES, MAX_PAUSE, MAX_QUEUED_LARGE_BYTES,
    NODE_FRAME_TIMEOUT, PROTOCOL_VIOLATION, Protocol, RECV_BUFFER_BYTES, RETIRED_CA_GRACE, SEND_BUFFER_BYTES,
    SEND_BUFFER_FRAMES, SUSPECT_TIMEOUT, UNRESPONSIVE_TIMEOUT,
};

/// The channel that receives a connection's events.
#[derive(Clone, Debug)]
pub(crate) struct EventSink {
    pub(crate) events: mpsc::Sender<ConnectionEvent>,
    pub(crate) started_at: Instant,
    /// A reference that counts the connection toward the load of the async runtime that runs it, until the
    /// connection closes.
    pub(crate) _slot: Arc<dyn std::any::Any + Send + Sync>,
}

/// The magic bytes that start each long-lived stream in both directions. The stream's type byte follows them.
const PREFACE: &[u8; 4] = b"GRM1";
pub(crate) const CLOSED: VarInt = VarInt::from_u32(0);
/// The close reason for a peer whose certificate has expired.
pub const EXPIRED_REASON: &str = "the certificate has expired";
/// The close reason for a peer whose CA is no longer trusted.
pub const RETIRED_CA_REASON: &str = "the certificate's CA is no longer trusted";
/// The close reason for a client that does not read its replies.
const SLOW_READER_REASON: &str = "the client is not reading its replies";
/// The number of QUIC priorities for the large frames of one [`Priority`].
const LARGE_FRAME_PRIORITIES: i32 = 1 << 29;

/// An entry of a queue of large frames.
enum Queued {
    Large(QueuedLargeFrame),
    /// A small frame that must not overtake the earlier entries.
    Barrier(Frame),
}

/// A large frame that waits to be sent.
struct QueuedLargeFrame {
    frame: Frame,
    queued_at: Instant,
    /// The permits from the connection's memory pool and the pool shared with other connections, and the sender's guard.
    held: (BytePermit, Option<BytePermit>, Option<SendGuard>),
}

/// The send priority of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Priority {
    /// The frame is sent before all others, unless it is so large that it needs its own stream. On a client's
    /// connection, this is the same as `Foreground`.
    Control,
    Foreground,
    /// The frame is sent after all pending foreground frames.
    Background,
}

impl Priority {
    /// Returns the QUIC priority of the long-lived stream. Large frames use the priorities just below it.
    const fn quic_priority(self) -> i32 {
        match self {
            Self::Control => LARGE_FRAME_PRIORITIES + 2,
            Self::Foreground => LARGE_FRAME_PRIORITIES + 1,
            Self::Background => 0,
        }
    }
}

/// A connection identifier that is unique within this process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnectionId(u64);

/// An event on a connection, such as received frames or a change in the peer's liveness.
#[derive(Debug)]
pub enum ConnectionEvent {
    /// A connection is ready in both directions.
    Established(Connection),
    /// Frames were received, in order.
    Frames {
        connection: Connection,
        /// The frames that were received on the connection, in order. Pings and pongs are not included.
        frames: Vec<Frame>,
        /// The time at which the frames were received.
        received: Instant,
        /// The frames' permit from the connection's receive buffer, which is released when the event is
        /// dropped.
        permit: RecvPermit,
    },
    /// The peer has not acknowledged sent data for 600 ms.
    Suspect(Connection),
    /// The peer has not acknowledged sent data for one second, and callers should not wait for it. The
    /// connection stays open for a few more seconds and may recover.
    Unresponsive(Connection),
    /// A suspect or unresponsive peer is responding again.
    Recovered(Connection),
    /// The connection has closed. Frames that were sent on it may or may not have arrived.
    Closed { connection: Connection, reason: String, closed_locally: bool },
}

/// A permit for space in a connection's receive buffer. Dropping it releases the space.
#[derive(Debug)]
pub struct RecvPermit {
    _own: BytePermit,
    _shared: [Option<BytePermit>; 2],
}

/// Room for one large frame in a connection's send queue. Dropping it releases the room.
#[derive(Debug)]
pub struct SendPermit {
    connection: Connection,
    own: BytePermit,
    shared: Option<BytePermit>,
}

impl SendPermit {
    /// Queues the frame, which is sent on its own stream.
    ///
    /// # Errors
    ///
    /// Returns [`SendError`] if the frame is too large or the connection has closed.
    pub fn send(self, priority: Priority, frame: Frame) -> Result<(), SendError> {
        self.send_guarded(priority, frame, None)
    }

    fn send_guarded(
        self,
        priority: Priority,
        frame: Frame,
        guard: Option<SendGuard>,
    ) -> Result<(), SendError> {
        if frame.size() > MAX_FRAME_BYTES {
            return Err(SendError::TooLarge);
        }
        let Self { connection, own, shared } = self;
        connection.inner.is_used.store(true, Ordering::Relaxed);
        let queue = match priority {
            Priority::Control | Priority::Foreground => &connection.inner.large_foreground,
            Priority::Background => &connection.inner.large_background,
        };
        let queued = QueuedLargeFrame { frame, queued_at: Instant::now(), held: (own, shared, guard) };
        queue.send(Queued::Large(queued)).map_err(|_| SendError::Closed)
    }
}

/// A connection to another node or client. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Connection {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    id: ConnectionId,
    quic: quinn::Connection,
    protocol: Protocol,
    role: Role,
    /// The peer's ID, derived from the identity in its certificate, whether it is a node or a client. For a
    /// client, this is a hash of its name.
    role_id: NodeId,
    attribute: Bytes,
    local_not_after: u64,
    peer_not_after: u64,
    control: SendBuffer,
    foreground: SendBuffer,
    background: SendBuffer,
    foreground_delay: QueueDelay,
    large_foreground: mpsc::UnboundedSender<Queued>,
    large_background: mpsc::UnboundedSender<Queued>,
    /// The memory pool for large frames that are queued for sending.
    large_send_memory: ByteSemaphore,
    /// The limits shared by all client connections. `None` unless this is an inbound client connection.
    client_limits: Option<ClientPools>,
    /// The pools shared by all node connections. `None` for other connections, or if the endpoint has no such limit.
    peer_pools: Option<PeerPools>,
    /// The memory pools for received frames that have not been handled yet: one for the foreground stream,
    /// and one for background and large frames. Inbound client connections all share one pool instead.
    recv_memory: [ByteSemaphore; 2],
    /// The memory pool for received control frames that have not been handled yet.
    control_recv_memory: ByteSemaphore,
    /// The limit for a node's received large frames that wait in `peer_pools`, so that one peer cannot fill them.
    large_recv_memory: ByteSemaphore,
    /// The maximum size of a frame that the peer may send.
    max_frame: usize,
    started_at: Instant,
    /// The time up to which the peer has acknowledged all sent data, in milliseconds since the connection was
    /// established.
    acked_until: AtomicU64,
    /// The send time of the last ping that the peer responded to, in milliseconds since the connection was
    /// established.
    last_pong_ms: AtomicU64,
    /// Whether to send a ping at the next liveness check.
    ping_requested: AtomicBool,
    /// Whether any frame was queued for sending since the last liveness check.
    is_used: AtomicBool,
    /// Whether a call is waiting for a reply on this connection.
    is_awaiting_reply: AtomicBool,
    /// The reason that this side closed the connection. QUIC reports only that it was closed locally.
    close_reason: OnceLock<String>,
}

impl Connection {
    /// Returns the connection's process-local ID.
    #[must_use]
    pub fn id(&self) -> ConnectionId {
        self.inner.id
    }

    /// Returns the peer's role, either node or client, as stated in its certificate.
    #[must_use]
    pub fn role(&self) -> &Role {
        &self.inner.role
    }

    /// Returns the peer's ID from its certificate: the node ID for a node, or a hash of the name for a
    /// client.
    #[must_use]
    pub fn role_id(&self) -> NodeId {
        self.inner.role_id
    }

    /// Returns the [attribute](crate::CertificateAuthority::issue_client_with) of the peer's certificate, which is empty
    /// if it has none.
    #[must_use]
    pub fn attribute(&self) -> &Bytes {
        &self.inner.attribute
    }

    /// Returns the expiry time of the certificate that this side has presented, as Unix time in seconds.
    #[must_use]
    pub fn local_not_after(&self) -> u64 {
        self.inner.local_not_after
    }

    /// Returns the expiry time of the peer's certificate, as Unix time in seconds.
    #[must_use]
    pub fn peer_not_after(&self) -> u64 {
        self.inner.peer_not_after
    }

    /// Returns `true` if this side initiated the connection.
    #[must_use]
    pub fn is_outbound(&self) -> bool {
        self.inner.quic.side().is_client()
    }

    /// Returns the protocol negotiated for the connection.
    #[must_use]
    pub fn protocol(&self) -> Protocol {
        self.inner.protocol
    }

    /// Returns the peer's address. Two connections to the same process have the same address.
    #[must_use]
    pub fn remote_address(&self) -> SocketAddr {
        // A socket that listens on `[::]` reports an IPv4 peer with a mapped address.
        let mut address = self.inner.quic.remote_address();
        address.set_ip(address.ip().to_canonical());
        address
    }

    /// Queues a frame for sending.
    ///
    /// # Errors
    ///
    /// Returns [`SendError`] if the frame cannot be queued. No part of the frame is sent in that case.
    pub fn send(&self, frame: Frame) -> Result<(), SendError> {
        self.admit(Priority::Foreground, &frame.header())?;
        if frame.body.len() <= LARGE_FRAME_THRESHOLD_BYTES {
            return self.inner.foreground.push(&frame);
        }
        self.send_on_own_stream(Priority::Foreground, frame, None)
    }

    /// Queues a frame for sending at the given priority, letting `encode` write the body directly into the
    /// send buffer.
    ///
    /// # Errors
    ///
    /// Returns [`SendError`] if the frame cannot be queued. No part of the frame is sent in that case.
    pub fn send_with(
        &self,
        priority: Priority,
        header: FrameHeader,
        encode: impl FnOnce(&mut Vec<u8>),
    ) -> Result<(), SendError> {
        self.enqueue(priority, header, None, encode)
    }

    /// Queues a frame like [`send_with`](Self::send_with), and keeps `guard` until the frame has left the queue.
    ///
    /// The guard is dropped when QUIC's flow control has accepted the frame, or when the frame is discarded. A server
    /// can use this to start further work only as fast as its client receives the replies.
    ///
    /// # Errors
    ///
    /// Returns [`SendError`] if the frame cannot be queued. No part of the frame is sent in that case.
    pub fn send_guarded(
        &self,
        priority: Priority,
        header: FrameHeader,
        guard: impl Send + Sync + 'static,
        encode: impl FnOnce(&mut Vec<u8>),
    ) -> Result<(), SendError> {
        self.enqueue(priority, header, Some(Box::new(guard)), encode)
    }

    /// Queues a small frame behind all background frames and all large frames, which it would otherwise overtake.
    ///
    /// The frame is dropped if the send buffer is full when its turn comes.
    ///
    /// # Errors
    ///
    /// Returns [`SendError::Closed`] if the connection has closed.
    pub fn send_barrier(&self, frame: Frame) -> Result<(), SendError> {
        self.inner.is_used.store(true, Ordering::Relaxed);
        self.inner.large_foreground.send(Queued::Barrier(frame)).map_err(|_| SendError::Closed)
    }

    fn enqueue(
        &self,
        priority: Priority,
        header: FrameHeader,
        mut guard: Option<SendGuard>,
        encode: impl FnOnce(&mut Vec<u8>),
    ) -> Result<(), SendError> {
        self.admit(priority, &header)?;
        match self.send_buffer(priority).push_with(header, &mut guard, encode)? {
            Some(large) => self.send_on_own_stream(priority, large, guard),
            None => Ok(()),
        }
    }

    /// Marks the connection as used, and refuses a request to a node that would queue for too long.
    fn admit(&self, priority: Priority, header: &FrameHeader) -> Result<(), SendError> {
        self.inner.is_used.store(true, Ordering::Relaxed);
        let is_limited = priority == Priority::Foreground && self.protocol() == Protocol::Node;
        if is_limited && !self.inner.foreground_delay.admit(header) {
            return Err(if self.is_closed() { SendError::Closed } else { SendError::Busy });
        }
        Ok(())
    }

    /// Returns `true` if the send buffer for `priority` is at least half full.
    ///
    /// A sender of expendable frames can use this to leave capacity for other frames.
    #[must_use]
    pub fn is_half_full(&self, priority: Priority) -> bool {
        self.send_buffer(priority).is_half_full()
    }

    fn send_buffer(&self, priority: Priority) -> &SendBuffer {
        match priority {
            Priority::Control if self.protocol() == Protocol::Node => &self.inner.control,
            Priority::Control | Priority::Foreground => &self.inner.foreground,
            Priority::Background => &self.inner.background,
        }
    }

    /// Sends a large frame on its own stream.
    fn send_on_own_stream(
        &self,
        priority: Priority,
        frame: Frame,
        guard: Option<SendGuard>,
    ) -> Result<(), SendError> {
        self.reserve_large(frame.size())?.send_guarded(priority, frame, guard)
    }

    /// Reserves room in the send queue for a large frame of about `size` bytes, which can then be encoded elsewhere.
    ///
    /// # Errors
    ///
    /// Returns [`SendError`] if such a frame could not be queued.
    pub fn reserve_large(&self, size: usize) -> Result<SendPermit, SendError> {
        if size > MAX_FRAME_BYTES {
            return Err(SendError::TooLarge);
        }
        if self.inner.large_foreground.is_closed() {
            return Err(SendError::Closed);
        }
        let queued = self.inner.large_send_memory.used_bytes();
        let own = self.inner.large_send_memory.try_acquire(size).ok_or(SendError::Busy)?;
        let shared = match (&self.inner.client_limits, &self.inner.peer_pools) {
            (Some(pools), _) => Some(pools.send_memory.try_acquire(size).ok_or(SendError::Busy)?),
            (None, Some(pools)) => {
                match pools.send_memory.try_acquire_share(size.min(pools.large_bytes), queued) {
                    // An empty queue accepts the frame even if slow peers have filled the pool.
                    None if queued > 0 => return Err(SendError::Busy),
                    permit => permit,
                }
            }
            (None, None) => None,
        };
        Ok(SendPermit { connection: self.clone(), own, shared })
    }

    /// Returns how long the peer has left sent data unacknowledged.
    #[must_use]
    pub fn unacked_for(&self) -> Duration {
        let acked_until = Duration::from_millis(self.inner.acked_until.load(Ordering::Relaxed));
        self.inner.started_at.elapsed().saturating_sub(acked_until)
    }

    /// Returns `true` if the peer has responded to a ping that was sent after `since`.
    ///
    /// This proves that the peer was alive after `since`. Received data does not prove that, because it may
    /// have been sent earlier. Each call also requests another ping.
    #[must_use]
    pub fn has_responded_since(&self, since: Instant) -> bool {
        self.inner.ping_requested.store(true, Ordering::Relaxed);
        self.inner.is_used.store(true, Ordering::Relaxed);
        let ping_sent_at = Duration::from_millis(self.inner.last_pong_ms.load(Ordering::Relaxed));
        self.inner.started_at + ping_sent_at > since
    }

    /// Sends a ping, and returns the number of datagrams that have arrived so far, and the smoothed round-trip time.
    ///
    /// The peer's QUIC endpoint acknowledges the ping even if its application is busy, so the number grows while the peer runs.
    #[doc(hidden)]
    #[must_use]
    pub fn probe(&self) -> (u64, Duration) {
        // If the send buffer is full, its other frames are acknowledged instead.
        let _ = self.send_buffer(Priority::Control).push(&Frame::control(Kind::Ping, self.elapsed_ms()));
        let stats = self.inner.quic.stats();
        (stats.udp_rx.datagrams, stats.path.rtt)
    }

    /// Returns QUIC's measurements of the network path to the peer.
    #[doc(hidden)]
    #[must_use]
    pub fn path_stats(&self) -> quinn::PathStats {
        self.inner.quic.stats().path
    }

    /// Records whether an RPC is waiting for a reply on this connection, in which case liveness checks keep
    /// pinging the peer.
    ///
    /// The peer may acknowledge a request and then fail, so it is pinged at every liveness check while a
    /// reply is pending.
    pub(crate) fn set_awaiting_reply(&self, is_awaiting_reply: bool) {
        self.inner.is_awaiting_reply.store(is_awaiting_reply, Ordering::Relaxed);
    }

    /// Returns `true` if the connection is closed.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.inner.quic.close_reason().is_some()
    }

    /// Waits until the connection is closed.
    pub async fn closed(&self) {
        self.inner.quic.closed().await;
    }

    /// Closes the connection.
    pub fn close(&self, reason: &str) {
        let _ = self.inner.close_reason.set(reason.to_owned());
        self.inner.quic.close(CLOSED, reason.as_bytes());
    }

    /// Closes the connection because of an error, unless it is already closed.
    fn abort(&self, code: VarInt, reason: &str) {
        if self.is_closed() {
            return;
        }
        if code == PROTOCOL_VIOLATION {
            let role = &self.inner.role;
            let address = self.inner.quic.remote_address();
            tracing::warn!(%address, ?role, reason, "closed a connection because of a protocol violation");
        }
        let _ = self.inner.close_reason.set(reason.to_owned());
        self.inner.quic.close(code, reason.as_bytes());
    }

    fn record_ack(&self) {
        self.inner.acked_until.store(self.elapsed_ms(), Ordering::Relaxed);
    }

    /// Records that the peer responded to the ping that was sent at time `sent`.
    fn record_pong(&self, sent: u64) {
        self.inner.last_pong_ms.fetch_max(sent.min(self.elapsed_ms()), Ordering::Relaxed);
    }

    /// Returns the milliseconds since the connection was established.
    fn elapsed_ms(&self) -> u64 {
        self.inner.started_at.elapsed().as_millis() as u64
    }
}

static NEXT_ID: AtomicU64 = AtomicU64::new(1);

/// Opens the streams of a new connection and starts its tasks.
///
/// Returns when the peer has sent its preface on all streams, which proves that it accepted the local
/// certificate.
pub(crate) async fn establish(
    quic: quinn::Connection,
    local: &Credentials,
    peer: PeerIdentity,
    max_frame: usize,
    client_limits: Option<&ClientPools>,
    peer_pools: Option<&PeerPools>,
    sink: EventSink,
) -> Result<Connection, ConnectError> {
    let opened = tokio::time::timeout(HANDSHAKE_TIMEOUT, open_streams(&quic, peer.protocol)).await;
    let streams = match opened {
        Ok(Ok(streams)) => streams,
        Ok(Err(reason)) => {
            // The peer's close reason is more informative than the stream error.
            let closed = quic.close_reason().map(|reason| reason.to_string());
            return Err(ConnectError::Failed(closed.unwrap_or(reason)));
        }
        Err(_) => return Err(ConnectError::TimedOut),
    };
    let (large_foreground, foreground_frames) = mpsc::unbounded_channel();
    let (large_background, background_frames) = mpsc::unbounded_channel();
    let send_buffer = |shared| match peer_pools {
        Some(pools) => SendBuffer::for_peer(pools),
        None => SendBuffer::new(SEND_BUFFER_BYTES, SEND_BUFFER_FRAMES, shared),
    };
    let inner = Inner {
        id: ConnectionId(NEXT_ID.fetch_add(1, Ordering::Relaxed)),
        quic,
        protocol: peer.protocol,
        role_id: peer.role.id(),
        role: peer.role,
        attribute: peer.attribute,
        local_not_after: local.not_after(),
        peer_not_after: peer.not_after,
        control: SendBuffer::new(CONTROL_BUFFER_BYTES, SEND_BUFFER_FRAMES, None),
        foreground: send_buffer(client_limits.map(|client_limits| client_limits.send_memory.clone())),
        background: send_buffer(None),
        foreground_delay: QueueDelay::default(),
        large_foreground,
        large_background,
        large_send_memory: ByteSemaphore::new(
            peer_pools.map_or(MAX_QUEUED_LARGE_BYTES, |pools| pools.large_bytes),
        ),
        client_limits: client_limits.cloned(),
        peer_pools: peer_pools.cloned(),
        recv_memory: std::array::from_fn(|_| match client_limits {
            Some(client_limits) => client_limits.unhandled_memory.clone(),
            None => ByteSemaphore::new(RECV_BUFFER_BYTES),
        }),
        control_recv_memory: ByteSemaphore::new(CONTROL_BUFFER_BYTES),
        large_recv_memory: ByteSemaphore::new(MAX_QUEUED_LARGE_BYTES),
        max_frame,
        started_at: Instant::now(),
        acked_until: AtomicU64::new(0),
        last_pong_ms: AtomicU64::new(0),
        ping_requested: AtomicBool::new(false),
        is_used: AtomicBool::new(true),
        is_awaiting_reply: AtomicBool::new(false),
        close_reason: OnceLock::new(),
    };
    let connection = Connection { inner: Arc::new(inner) };
    // Report the connection before any of its frames.
    if sink.events.send(ConnectionEvent::Established(connection.clone())).await.is_err() {
        connection.close("going away");
    }
    tokio::spawn(send_large(connection.clone(), Priority::Foreground, foreground_frames));
    tokio::spawn(send_large(connection.clone(), Priority::Background, background_frames));
    start_tasks(&connection, streams, sink);
    Ok(connection)
}

/// Both directions of a long-lived stream.
struct Stream {
    priority: Priority,
    send: SendStream,
    receive: RecvStream,
}

async fn open_streams(quic: &quinn::Connection, protocol: Protocol) -> Result<Vec<Stream>, String> {
    let control = (protocol == Protocol::Node).then_some(Priority::Control);
    let mut streams = Vec::new();
    for priority in [Priority::Foreground, Priority::Background].into_iter().chain(control) {
        let (mut send, mut receive) = match quic.side() {
            Side::Client => quic.open_bi().await,
            Side::Server => quic.accept_bi().await,
        }
        .map_err(|error| error.to_string())?;
        let type_byte = match priority {
            Priority::Foreground => 1,
            Priority::Background => 2,
            Priority::Control => 3,
        };
        let _ = send.set_priority(priority.quic_priority());
        let mut preface = PREFACE.to_vec();
        preface.push(type_byte);
        send.write_all(&preface).await.map_err(|error| error.to_string())?;
        let mut response = [0; 5];
        receive.read_exact(&mut response).await.map_err(|error| error.to_string())?;
        if response != preface[..] {
            return Err("the peer uses a different protocol".to_owned());
        }
        streams.push(Stream { priority, send, receive });
    }
    Ok(streams)
}

fn start_tasks(connection: &Connection, streams: Vec<Stream>, sink: EventSink) {
    let events = &sink.events;
    connection.inner.quic.set_max_concurrent_bi_streams(VarInt::from_u32(streams.len() as u32));
    for Stream { priority, send, receive } in streams {
        tokio::spawn(write_stream(connection.clone(), send, priority));
        tokio::spawn(read_stream(connection.clone(), receive, priority, events.clone()));
    }
    tokio::spawn(receive_large(connection.clone(), events.clone()));
    tokio::spawn(monitor_liveness(connection.clone(), sink));
}

async fn write_stream(connection: Connection, mut stream: SendStream, priority: Priority) {
    let mut spare = Vec::new();
    while let Some((bytes, _held)) = connection.send_buffer(priority).take(spare).await {
        // Liveness checks detect a node that stops reading. A client could respond to pings and never read
        // anything else, so it needs a timeout.
        let timeout =
            if connection.inner.client_limits.is_some() { CLIENT_FRAME_TIMEOUT } else { Duration::MAX };
        match tokio::time::timeout(timeout, stream.write_all(&bytes)).await {
            Ok(Ok(())) => {}
            // The peer has stopped the stream or disconnected. A connection needs all its streams.
            Ok(Err(_)) => return connection.abort(CLOSED, "a stream ended"),
            Err(_) => return connection.abort(CLOSED, SLOW_READER_REASON),
        }
        spare = bytes;
    }
}

fn large_frame_timeout(connection: &Connection) -> Duration {
    if connection.inner.client_limits.is_some() { CLIENT_FRAME_TIMEOUT } else { NODE_FRAME_TIMEOUT }
}

/// The maximum number of chunks read from a stream in one call.
const READ_BATCH_CHUNKS: usize = 32;

async fn read_stream(
    connection: Connection,
    mut stream: RecvStream,
    priority: Priority,
    events: mpsc::Sender<ConnectionEvent>,
) {
    let mut decoder = Decoder::new(connection.inner.max_frame.min(LARGE_FRAME_THRESHOLD_BYTES * 2));
    let mut chunks: [Bytes; READ_BATCH_CHUNKS] = std::array::from_fn(|_| Bytes::new());
    loop {
        let count = match stream.read_chunks(&mut chunks).await {
            Ok(Some(count)) => count,
            // `monitor_liveness` reports the closed connection.
            Err(ReadError::ConnectionLost(_)) => return,
            Ok(None) | Err(_) => return connection.abort(CLOSED, "a stream ended"),
        };
        connection.record_ack();
        let mut frames = Vec::new();
        for chunk in &mut chunks[..count] {
            if let Err(error) = decoder.feed(&std::mem::take(chunk), &mut frames) {
                return connection.abort(PROTOCOL_VIOLATION, &error.to_string());
            }
        }
        frames.retain(|frame| handle_control_frame(&connection, frame));
        if frames.is_empty() {
            continue;
        }
        // Nothing is read while this waits, which applies backpressure to the sender and keeps memory
        // bounded.
        if deliver(&connection, frames, priority, None, &events).await.is_err() {
            return;
        }
    }
}

/// Error returned if the receiver of connection events was dropped.
struct ReceiverClosed;

/// Sends received frames to the event channel, after waiting for memory in the pools for `priority`.
///
/// A node's large frame gives up its connection's `slot` if the pools have room for it, so that it delays no later frame.
async fn deliver(
    connection: &Connection,
    frames: Vec<Frame>,
    priority: Priority,
    mut slot: Option<OwnedSemaphorePermit>,
    events: &mpsc::Sender<ConnectionEvent>,
) -> Result<(), ReceiverClosed> {
    let bytes = frames.iter().map(Frame::size).sum::<usize>();
    let semaphore = match priority {
        Priority::Control => &connection.inner.control_recv_memory,
        Priority::Foreground => &connection.inner.recv_memory[0],
        Priority::Background => &connection.inner.recv_memory[1],
    };
    let pools = connection.inner.peer_pools.as_ref();
    let permit = if slot.is_some()
        && let Some(own) = connection.inner.large_recv_memory.try_acquire(bytes)
        && let Some(shared) = pools.and_then(|pools| pools.try_hold_large(bytes))
    {
        RecvPermit { _own: own, _shared: shared.map(Some) }
    } else {
        let own = semaphore.acquire(bytes).await.ok_or(ReceiverClosed)?;
        let shared = match pools {
            Some(_) if slot.is_some() => slot.take(),
            Some(pools) if priority != Priority::Control => pools.unhandled_memory.acquire(bytes).await,
            _ => None,
        };
        RecvPermit { _own: own, _shared: [shared, None] }
    };
    let event =
        ConnectionEvent::Frames { connection: connection.clone(), frames, received: Instant::now(), permit };
    events.send(event).await.map_err(|_| ReceiverClosed)
}

/// Handles pings and pongs. Returns `true` if the frame is of another kind and must be delivered to the
/// application.
fn handle_control_frame(connection: &Connection, frame: &Frame) -> bool {
    match frame.kind {
        Kind::Ping => {
            let pong = Frame { method: frame.method, ..Frame::control(Kind::Pong, frame.id) };
            // If the send buffer is full, its other frames also show that this side is alive.
            let _ = connection.send_buffer(Priority::Control).push(&pong);
            false
        }
        Kind::Pong => {
            connection.record_pong(frame.id);
            if frame.method == queue_delay::PING_METHOD {
                connection.inner.foreground_delay.on_pong(frame.id, connection.elapsed_ms());
            }
            false
        }
        Kind::Request | Kind::Reply | Kind::Cancel | Kind::GoAway => true,
    }
}

/// Sends the large frames of one priority in order.
///
/// A partial frame is useless, so each has a lower QUIC priority than its predecessor. Disabling quinn's `send_fairness`
/// would not do: it then finishes the current stream even before one of a higher priority.
async fn send_large(connection: Connection, priority: Priority, mut frames: mpsc::UnboundedReceiver<Queued>) {
    let mut in_flight = VecDeque::new();
    for position in (1..=LARGE_FRAME_PRIORITIES).cycle() {
        // Background frames leave one of the peer's streams for foreground frames.
        if in_flight.len() == MAX_CONCURRENT_LARGE_FRAMES - 1
            && let Some(oldest) = in_flight.pop_front()
            && priority == Priority::Background
        {
            let _ = SendStream::stopped(&oldest).await;
        }
        // This task holds the connection, which holds the channel's sender, so the channel alone never ends
        // this loop.
        let frame = tokio::select! {
            _ = connection.inner.quic.closed() => return,
            frame = frames.recv() => frame,
        };
        let QueuedLargeFrame { frame, queued_at, held: _held } = match frame {
            Some(Queued::Large(large)) => large,
            Some(Queued::Barrier(frame)) => {
                let earlier: Vec<_> = in_flight.iter().map(SendStream::stopped).collect();
                tokio::spawn(pass_barrier(connection.clone(), priority, earlier, frame));
                continue;
            }
            None => return,
        };
        // Background requests have their own flow control, and are still useful if they arrive late.
        if priority == Priority::Foreground
            && frame.expires_at(queued_at).is_some_and(|at| at < Instant::now())
        {
            continue;
        }
        let bytes = frame.size();
        // If a node does not accept the frame in time, only the stream is reset. The connection stays open,
        // and the requester has its own timeout. A client is disconnected instead.
        let mut stream = None;
        let sent = tokio::time::timeout(
            large_frame_timeout(&connection),
            send_one(&connection, &mut stream, priority.quic_priority() - position, frame),
        )
        .await;
        if !matches!(sent, Ok(Ok(()))) {
            // A dropped stream ends normally, and the peer would take the partial frame for a protocol violation.
            let _ = stream.take().map(|mut stream| stream.reset(CLOSED));
            if connection.is_closed() {
                return;
            }
            if connection.inner.client_limits.is_some() {
                return connection.abort(CLOSED, SLOW_READER_REASON);
            }
        }
        if sent.is_err() {
            tracing::warn!(role = ?connection.inner.role, bytes, "timed out while sending a large message");
        }
        in_flight.extend(stream);
    }
}

/// Waits until the peer has received the `earlier` large frames of `priority`, and passes a barrier on to the next queue.
async fn pass_barrier(connection: Connection, priority: Priority, earlier: Vec<impl Future>, frame: Frame) {
    for stream in earlier {
        stream.await;
    }
    match priority {
        Priority::Control | Priority::Foreground => {
            drop(connection.inner.large_background.send(Queued::Barrier(frame)));
        }
        Priority::Background => drop(connection.inner.background.push(&frame)),
    }
}

async fn send_one(
    connection: &Connection,
    stream: &mut Option<SendStream>,
    priority: i32,
    frame: Frame,
) -> Result<(), ()> {
    let stream = stream.insert(connection.inner.quic.open_uni().await.map_err(drop)?);
    stream.set_priority(priority).map_err(drop)?;
    stream.write_all_chunks(&mut frame.into_chunks()).await.map_err(drop)?;
    stream.finish().map_err(drop)
}

/// Receives large frames, each in its own task so that a slow frame does not delay the others.
///
/// If a frame does not arrive in time, only its stream is reset.
async fn receive_large(connection: Connection, events: mpsc::Sender<ConnectionEvent>) {
    // QUIC's stream limit is not enough, because a finished stream frees its slot before its frame is
    // handled.
    let semaphore = Arc::new(Semaphore::new(MAX_CONCURRENT_LARGE_FRAMES));
    loop {
        let Ok(slot) = Arc::clone(&semaphore).acquire_owned().await else { return };
        let Ok(stream) = connection.inner.quic.accept_uni().await else { return };
        let connection = connection.clone();
        let events = events.clone();
        tokio::spawn(async move {
            match tokio::time::timeout(large_frame_timeout(&connection), read_large(&connection, stream))
                .await
            {
                Ok(Ok((frame, _permit))) => {
                    drop(deliver(&connection, vec![frame], Priority::Background, Some(slot), &events).await);
                }
                Ok(Err(LargeError::Violation(reason))) => connection.abort(PROTOCOL_VIOLATION, &reason),
                Ok(Err(LargeError::Broken)) => {}
                Ok(Err(LargeError::NoMemory { id })) => {
                    // If the client is not reading, its request times out.
                    let _ = connection.send(Frame::control(Kind::Cancel, id));
                }
                // Dropping the stream signals the peer to stop sending.
                Err(_) => {
                    tracing::warn!(role = ?connection.inner.role, "timed out while receiving a large message");
                }
            }
        });
    }
}

/// Error returned if a large frame could not be received.
enum LargeError {
    /// The data received for a large frame violates the protocol.
    Violation(String),
    /// The stream or the connection was closed while a large frame was being received.
    Broken,
    /// There is no memory for the rest of a client's request.
    NoMemory { id: u64 },
}

async fn read_large(
    connection: &Connection,
    mut stream: RecvStream,
) -> Result<(Frame, Option<BytePermit>), LargeError> {
    let violation = |reason: &str| LargeError::Violation(reason.to_owned());
    let mut decoder = Decoder::new(connection.inner.max_frame);
    let mut frames = Vec::new();
    let mut permit = None::<BytePermit>;
    while let Some(chunk) =
        stream.read_chunk(LARGE_FRAME_THRESHOLD_BYTES, true).await.map_err(|_| LargeError::Broken)?
    {
        connection.record_ack();
        decoder.feed(&chunk.bytes, &mut frames).map_err(|error| violation(&error.to_string()))?;
        if frames.len() > 1 || (frames.len() == 1 && !decoder.is_empty()) {
            return Err(violation("more than one frame on a large-frame stream"));
        }
        // A client gets memory only for the bytes that it has sent.
        if connection.inner.client_limits.is_none() {
            decoder.reserve_frame();
        }
        if let Some(client_limits) = &connection.inner.client_limits
            && let Some(id) = frames.first().map(|frame| frame.id).or_else(|| decoder.partial_id())
        {
            // Waiting would keep the data in QUIC's buffers, and partial frames could block each other.
            let more = client_limits
                .recv_memory
                .try_acquire(chunk.bytes.len())
                .ok_or(LargeError::NoMemory { id })?;
            match &mut permit {
                Some(permit) => permit.merge(more),
                permit => *permit = Some(more),
            }
        }
    }
    match frames.pop() {
        Some(frame) if frames.is_empty() && decoder.is_empty() => Ok((frame, permit)),
        _ => Err(violation("a large-frame stream ended without exactly one complete frame")),
    }
}

/// Reports when the peer becomes suspect or unresponsive, recovers, or disconnects.
///
/// The peer's QUIC stack acknowledges all data from the same thread that does the peer's other work, so
/// acknowledgments show liveness. Responsive and idle peers are therefore not pinged. Between many idle
/// nodes, pings would cost more than all other traffic.
async fn monitor_liveness(connection: Connection, sink: EventSink) {
    let EventSink { events, started_at, .. } = &sink;
    let mut counted = (0, 0);
    let mut awaiting_ack = false;
    let mut silence = 0;
    let mut idle_ticks = 0;
    let mut last_tick = Instant::now();
    let past = started_at.elapsed().as_millis() / LIVENESS_CHECK_INTERVAL.as_millis() + 1;
    let next = *started_at + LIVENESS_CHECK_INTERVAL * u32::try_from(past).unwrap_or(u32::MAX);
    let mut ticks = tokio::time::interval_at(next, LIVENESS_CHECK_INTERVAL);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        let reason = tokio::select! {
            reason = connection.inner.quic.closed() => reason,
            _ = ticks.tick() => {
                let is_late = last_tick.elapsed() > 2 * LIVENESS_CHECK_INTERVAL;
                if last_tick.elapsed() > MAX_PAUSE {
                    connection.close("the process was paused");
                }
                last_tick = Instant::now();
                // After a local stall, pongs may still be unread.
                if !is_late {
                    let send = |ping: &Frame| connection.inner.foreground.push(ping).is_ok();
                    connection.inner.foreground_delay.on_tick(connection.elapsed_ms(), send);
                }
                let is_awaiting_reply = connection.inner.is_awaiting_reply.load(Ordering::Relaxed);
                let is_used = connection.inner.is_used.swap(false, Ordering::Relaxed) || is_awaiting_reply;
                idle_ticks = if is_used || awaiting_ack || silence > 0 { 0 } else { idle_ticks + 1 };
                if idle_ticks > IDLE_TICKS {
                    // Most connections in a large cluster are idle most of the time.
                    connection.record_ack();
                    continue;
                }
                let stats = connection.inner.quic.stats();
                let count = (stats.frame_rx.acks, stats.frame_tx.stream + stats.frame_tx.ping);
                let (acks, sent) = std::mem::replace(&mut counted, count);
                awaiting_ack = acks == count.0 && (awaiting_ack || sent != count.1);
                // If this task ran late, the missing acknowledgments may be caused by a local stall.
                if !awaiting_ack || is_late && silence == 0 {
                    connection.record_ack();
                }
                let unacked_for = connection.unacked_for();
                let now = usize::from(unacked_for > SUSPECT_TIMEOUT) + usize::from(unacked_for > UNRESPONSIVE_TIMEOUT);
                // An unresponsive peer does not go back to suspect; it changes state only when it recovers.
                if now > silence || now == 0 && silence > 0 {
                    silence = now;
                    let event = [ConnectionEvent::Recovered, ConnectionEvent::Suspect, ConnectionEvent::Unresponsive][now];
                    let _ = events.send(event(connection.clone())).await;
                }
                // Ping a silent peer, so that detecting its recovery does not depend on QUIC's retransmission
                // timer.
                if connection.inner.ping_requested.swap(false, Ordering::Relaxed) || is_awaiting_reply || silence > 0 {
                    let ping = Frame::control(Kind::Ping, connection.elapsed_ms());
                    let _ = connection.send_buffer(Priority::Control).push(&ping);
                }
                continue;
            }
        };
        connection.inner.control.close();
        connection.inner.foreground.close();
        connection.inner.background.close();
        let closed_locally = matches!(reason, ConnectionError::LocallyClosed);
        let ours = connection.inner.close_reason.get().filter(|_| closed_locally).cloned();
        let reason = ours.unwrap_or_else(|| reason.to_string());
        let _ = events
            .send(ConnectionEvent::Closed { connection: connection.clone(), reason, closed_locally })
            .await;
        return;
    }
}

impl Connection {
    /// Closes the connection when the peer's certificate expires, or when its CA is no longer trusted. Holds `permit`
    /// until the connection closes.
    ///
    /// `used` are the credentials of the handshake, and `current` must not have seen any later ones.
    pub(crate) fn close_when_untrusted(
        &self,
        used: Arc<Credentials>,
        current: watch::Receiver<Arc<Credentials>>,
        permit: Option<ConnectionPermit<NodeId>>,
    ) {
        let connection = self.clone();
        let valid_for = Duration::from_secs(self.peer_not_after()).saturating_sub(unix_time());
        tokio::spawn(async move {
            let reason = tokio::select! {
                () = connection.closed() => return,
                () = tokio::time::sleep(valid_for) => EXPIRED_REASON,
                Some(()) = connection.ca_retired(&used, current) => RETIRED_CA_REASON,
            };
            connection.close(reason);
            drop(permit);
        });
    }

    /// Waits until the CA of the peer's certificate is no longer trusted. Returns `None` if the endpoint was dropped.
    async fn ca_retired(
        &self,
        used: &Credentials,
        mut current: watch::Receiver<Arc<Credentials>>,
    ) -> Option<()> {
        loop {
            current.changed().await.ok()?;
            let credentials = Arc::clone(&current.borrow_and_update());
            // A node may have thousands of connections, so avoid the signature check after a mere renewal.
            if !credentials.trusts_all_cas_of(used)
                && credentials.verify_chain(&peer_chain(&self.inner.quic)).is_err()
            {
                break;
            }
        }
        if self.protocol() == Protocol::Node {
            tokio::time::sleep(RETIRED_CA_GRACE).await;
        }
        Some(())
    }
}
