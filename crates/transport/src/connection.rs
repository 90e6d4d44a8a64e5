//! A link: one connection with two lasting streams, others for large frames, and the detection of a silent peer.
//!
//! Background work has a stream of its own. QUIC sends what waits in the other one first, so requests do not wait behind it.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use gramme_ring::NodeId;
use quinn::{Connection, ConnectionError, ReadError, RecvStream, SendStream, VarInt};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::Instant;

use crate::client_limits::{Clients, Room, Share};
use crate::error::{ConnectError, SendError};
use crate::frame::{Decoder, Frame, Head, Kind, MAX_FRAME};
use crate::send_buffer::Outbox;
use crate::role::Role;
use crate::settings::{
    HANDSHAKE, LARGE, LARGE_AT_ONCE, LARGE_BYTES, LARGE_WITHIN, LOST, OUTBOX_BYTES, OUTBOX_FRAMES, Protocol,
    QUIET, RECEIVED_BYTES, SUSPECT, TICK, VIOLATION,
};

/// Who hears of a link.
#[derive(Clone, Debug)]
pub(crate) struct Observer {
    pub(crate) events: mpsc::Sender<LinkEvent>,
    pub(crate) began: Instant,
    /// Counts the link once for its thread, until it has ended.
    pub(crate) _place: Arc<dyn std::any::Any + Send + Sync>,
}

/// The first bytes of each stream, in both directions: a magic number, followed by the stream's.
const PREFACE: &[u8; 4] = b"GRM1";
const FOREGROUND: u8 = 1;
const BACKGROUND: u8 = 2;
pub(crate) const CLOSED: VarInt = VarInt::from_u32(0);
/// Why a client is disconnected.
const NOT_READ: &str = "the client does not read what it is sent";

/// A large frame that waits to be sent, with its shares of the link's memory, and of that for all clients.
type Waiting = (Frame, (Share, Option<Share>));

/// Whether somebody waits for a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Urgency {
    Foreground,
    /// It is sent after what others wait for.
    Background,
}

/// Identifies a link within this process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LinkId(u64);

/// An event on a link.
#[derive(Debug)]
pub enum LinkEvent {
    /// A link is ready, in both directions.
    Up(Link),
    /// Frames were received, in order.
    Frames {
        link: Link,
        /// The frames. Pings and pongs are not included.
        frames: Vec<Frame>,
        /// When they were received.
        received: Instant,
        /// Their share of the link's receive buffer, which is released when the event is dropped.
        held: Held,
    },
    /// The other side has been silent for a while.
    Suspect(Link),
    /// It is still silent, and nobody should wait for it. The link stays open for some seconds, and may recover.
    Lost(Link),
    /// The other side answers again.
    Recovered(Link),
    /// The link has closed. Frames that were sent on it may or may not have arrived.
    Down { link: Link, reason: String, by_us: bool },
}

/// A share of a link's receive buffer. Dropping it releases the space.
#[derive(Debug)]
pub struct Held {
    _share: Share,
}

/// A connection to another node or client. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Link {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    id: LinkId,
    connection: Connection,
    protocol: Protocol,
    role: Role,
    /// The role's id, which is a hash for a client.
    role_id: NodeId,
    foreground: Outbox,
    background: Outbox,
    large: mpsc::UnboundedSender<Waiting>,
    /// For large frames that wait to be sent.
    large_room: Room,
    /// What the links of all clients share.
    clients: Option<Clients>,
    /// For received frames that are not handled yet: those of the foreground, and others.
    received: [Room; 2],
    /// The size of the largest frame that the other side may send.
    max_frame: usize,
    began: Instant,
    /// Until when the other side has answered everything, in milliseconds since the link began.
    heard: AtomicU64,
    /// When the last answered ping was sent, in milliseconds since the link began.
    answered: AtomicU64,
    /// Whether to send a ping.
    is_asked: AtomicBool,
    /// Whether anything was handed over for sending since the last tick.
    is_used: AtomicBool,
    /// Whether somebody waits for a reply.
    is_awaited: AtomicBool,
    /// The reason why we closed the link. QUIC only reports that we did.
    ended: OnceLock<String>,
}

impl Link {
    /// The link's id.
    #[must_use]
    pub fn id(&self) -> LinkId {
        self.inner.id
    }

    /// The role of the other side, from its certificate.
    #[must_use]
    pub fn role(&self) -> &Role {
        &self.inner.role
    }

    /// [`Role::id`] of the other side.
    #[must_use]
    pub fn role_id(&self) -> NodeId {
        self.inner.role_id
    }

    /// Whether this side dialled.
    #[must_use]
    pub fn is_dialled(&self) -> bool {
        self.inner.connection.side().is_client()
    }

    /// The protocol of the link.
    #[must_use]
    pub fn protocol(&self) -> Protocol {
        self.inner.protocol
    }

    /// The address of the other side. Two links to the same process have the same address.
    #[must_use]
    pub fn remote(&self) -> SocketAddr {
        self.inner.connection.remote_address()
    }

    /// Queues a frame for sending.
    ///
    /// # Errors
    /// [`SendError`]. Then no part of the frame is sent.
    pub fn send(&self, frame: Frame) -> Result<(), SendError> {
        self.inner.is_used.store(true, Ordering::Relaxed);
        if frame.body.len() <= LARGE {
            return self.inner.foreground.push(&frame);
        }
        self.send_alone(frame)
    }

    /// Queues a frame whose body `encode` writes directly into the send buffer. Otherwise the same as [`Self::send`].
    ///
    /// # Errors
    /// [`SendError`]. Then no part of the frame is sent.
    pub fn send_with(
        &self,
        urgency: Urgency,
        head: Head,
        encode: impl FnOnce(&mut Vec<u8>),
    ) -> Result<(), SendError> {
        self.inner.is_used.store(true, Ordering::Relaxed);
        let outbox = match urgency {
            Urgency::Foreground => &self.inner.foreground,
            Urgency::Background => &self.inner.background,
        };
        match outbox.push_with(head, encode)? {
            Some(large) => self.send_alone(large),
            None => Ok(()),
        }
    }

    /// Sends a large frame on its own stream.
    fn send_alone(&self, frame: Frame) -> Result<(), SendError> {
        if frame.size() > MAX_FRAME {
            return Err(SendError::TooLarge);
        }
        let size = frame.size();
        let own = self.inner.large_room.take(size).ok_or(SendError::Busy)?;
        let shared =
            self.inner.clients.as_ref().map(|clients| clients.sent.take(size).ok_or(SendError::Busy));
        let shares = (own, shared.transpose()?);
        self.inner.large.send((frame, shares)).map_err(|_| SendError::Closed)
    }

    /// How long the other side has not acknowledged what was sent to it.
    #[must_use]
    pub fn silent_for(&self) -> Duration {
        let heard = Duration::from_millis(self.inner.heard.load(Ordering::Relaxed));
        self.inner.began.elapsed().saturating_sub(heard)
    }

    /// Whether the other side has answered a ping that was sent after `since`. This proves that it was alive then. Received
    /// data does not, because it may have been sent earlier. Has the link send another ping.
    #[must_use]
    pub fn has_answered_since(&self, since: Instant) -> bool {
        self.inner.is_asked.store(true, Ordering::Relaxed);
        self.inner.is_used.store(true, Ordering::Relaxed);
        let asked = Duration::from_millis(self.inner.answered.load(Ordering::Relaxed));
        self.inner.began + asked > since
    }

    /// Says whether a reply is awaited. The other side may acknowledge a request and then go, so it is asked at each tick.
    pub(crate) fn note_awaited(&self, is_awaited: bool) {
        self.inner.is_awaited.store(is_awaited, Ordering::Relaxed);
    }

    /// Whether the connection is closed.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.inner.connection.close_reason().is_some()
    }

    /// Waits until the connection is closed.
    pub async fn closed(&self) {
        self.inner.connection.closed().await;
    }

    /// Closes the connection.
    pub fn close(&self, reason: &str) {
        let _ = self.inner.ended.set(reason.to_owned());
        self.inner.connection.close(CLOSED, reason.as_bytes());
    }

    /// Closes the connection because of an error, unless it is already closed.
    fn end(&self, code: VarInt, reason: &str) {
        if self.is_closed() {
            return;
        }
        if code == VIOLATION {
            let (role, address) = (&self.inner.role, self.inner.connection.remote_address());
            tracing::warn!(%address, ?role, reason, "closed a link because of a protocol violation");
        }
        let _ = self.inner.ended.set(reason.to_owned());
        self.inner.connection.close(code, reason.as_bytes());
    }

    fn note_heard(&self) {
        self.inner.heard.store(self.millis(), Ordering::Relaxed);
    }

    /// Notes that the other side has answered the ping that was sent at this time.
    fn note_answered(&self, sent: u64) {
        self.inner.answered.fetch_max(sent.min(self.millis()), Ordering::Relaxed);
    }

    /// Milliseconds since the link began.
    fn millis(&self) -> u64 {
        self.inner.began.elapsed().as_millis() as u64
    }
}

static NEXT_ID: AtomicU64 = AtomicU64::new(1);

/// The side that dials opens the streams.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Side {
    Dialer,
    Acceptor,
}

/// Opens the streams of a new connection and starts its tasks. Returns when the other side has answered on both streams,
/// which proves that it has accepted our certificate.
pub(crate) async fn establish(
    connection: Connection,
    side: Side,
    peer: (Protocol, Role),
    max_frame: usize,
    clients: Option<&Clients>,
    observer: Observer,
) -> Result<Link, ConnectError> {
    let opened = tokio::time::timeout(HANDSHAKE, open_streams(&connection, side)).await;
    let streams = match opened {
        Ok(Ok(streams)) => streams,
        Ok(Err(reason)) => {
            // The other side's reason says more than that a stream was lost.
            let closed = connection.close_reason().map(|reason| reason.to_string());
            return Err(ConnectError::Failed(closed.unwrap_or(reason)));
        }
        Err(_) => return Err(ConnectError::TimedOut),
    };
    let (large, large_frames) = mpsc::unbounded_channel();
    let inner = Inner {
        id: LinkId(NEXT_ID.fetch_add(1, Ordering::Relaxed)),
        connection,
        protocol: peer.0,
        role_id: peer.1.id(),
        role: peer.1,
        foreground: Outbox::new(OUTBOX_BYTES, OUTBOX_FRAMES, clients.map(|clients| clients.sent.clone())),
        background: Outbox::new(OUTBOX_BYTES, OUTBOX_FRAMES, None),
        large,
        large_room: Room::new(LARGE_BYTES),
        clients: clients.cloned(),
        received: [Room::new(RECEIVED_BYTES), Room::new(RECEIVED_BYTES)],
        max_frame,
        began: Instant::now(),
        heard: AtomicU64::new(0),
        answered: AtomicU64::new(0),
        is_asked: AtomicBool::new(false),
        is_used: AtomicBool::new(true),
        is_awaited: AtomicBool::new(false),
        ended: OnceLock::new(),
    };
    let link = Link { inner: Arc::new(inner) };
    // Report the link before any of its frames.
    if observer.events.send(LinkEvent::Up(link.clone())).await.is_err() {
        link.close("going away");
    }
    start_tasks(&link, streams, large_frames, observer);
    Ok(link)
}

type Streams = (SendStream, RecvStream);

async fn open_streams(connection: &Connection, side: Side) -> Result<[Streams; 2], String> {
    let mut streams = [None, None];
    for stream in [FOREGROUND, BACKGROUND] {
        let (mut send, mut receive) = match side {
            Side::Dialer => connection.open_bi().await,
            Side::Acceptor => connection.accept_bi().await,
        }
        .map_err(|error| error.to_string())?;
        let _ = send.set_priority(if stream == FOREGROUND { 1 } else { -1 });
        let mut preface = PREFACE.to_vec();
        preface.push(stream);
        send.write_all(&preface).await.map_err(|error| error.to_string())?;
        let mut answer = [0; 5];
        receive.read_exact(&mut answer).await.map_err(|error| error.to_string())?;
        if answer != preface[..] {
            return Err("the other side speaks another protocol".to_owned());
        }
        streams[usize::from(stream == BACKGROUND)] = Some((send, receive));
    }
    match streams {
        [Some(foreground), Some(background)] => Ok([foreground, background]),
        _ => Err("a stream is missing".to_owned()),
    }
}

fn start_tasks(
    link: &Link,
    [foreground, background]: [Streams; 2],
    large: mpsc::UnboundedReceiver<Waiting>,
    observer: Observer,
) {
    let events = &observer.events;
    let [received, received_later] = &link.inner.received;
    link.inner.connection.set_max_concurrent_bi_streams(VarInt::from_u32(2));
    tokio::spawn(write_stream(link.clone(), foreground.0, |inner| &inner.foreground));
    tokio::spawn(write_stream(link.clone(), background.0, |inner| &inner.background));
    tokio::spawn(read_stream(link.clone(), foreground.1, received.clone(), events.clone()));
    tokio::spawn(read_stream(link.clone(), background.1, received_later.clone(), events.clone()));
    tokio::spawn(send_large(link.clone(), large));
    tokio::spawn(receive_large(link.clone(), events.clone()));
    tokio::spawn(watch(link.clone(), observer));
}

async fn write_stream(link: Link, mut stream: SendStream, outbox: fn(&Inner) -> &Outbox) {
    let mut spare = Vec::new();
    while let Some((bytes, _share)) = outbox(&link.inner).take(spare).await {
        // A node that does not read is noticed by its silence. A client may answer pings, and read nothing else for ever.
        let within = if link.inner.clients.is_some() { LARGE_WITHIN } else { Duration::MAX };
        match tokio::time::timeout(within, stream.write_all(&bytes)).await {
            Ok(Ok(())) => {}
            // The other side has stopped the stream or is gone. A link needs both streams.
            Ok(Err(_)) => return link.end(CLOSED, "a stream ended"),
            Err(_) => return link.end(CLOSED, NOT_READ),
        }
        spare = bytes;
    }
}

/// How many chunks are read at once.
const CHUNKS: usize = 32;

async fn read_stream(link: Link, mut stream: RecvStream, room: Room, events: mpsc::Sender<LinkEvent>) {
    let mut decoder = Decoder::new(link.inner.max_frame.min(LARGE * 2));
    let mut chunks: [Bytes; CHUNKS] = std::array::from_fn(|_| Bytes::new());
    loop {
        let count = match stream.read_chunks(&mut chunks).await {
            Ok(Some(count)) => count,
            // `watch` reports the end of the connection.
            Err(ReadError::ConnectionLost(_)) => return,
            Ok(None) | Err(_) => return link.end(CLOSED, "a stream ended"),
        };
        link.note_heard();
        let mut frames = Vec::new();
        for chunk in &mut chunks[..count] {
            if let Err(error) = decoder.feed(&std::mem::take(chunk), &mut frames) {
                return link.end(VIOLATION, &error.to_string());
            }
        }
        frames.retain(|frame| answer_signal(&link, frame));
        if frames.is_empty() {
            continue;
        }
        // While this waits, nothing is read, so the sender has to wait too, and memory stays bounded.
        if deliver(&link, frames, &room, &events).await.is_err() {
            return;
        }
    }
}

/// The receiver of the events is gone.
struct Gone;

/// Hands frames over once `room` has enough for them.
async fn deliver(
    link: &Link,
    frames: Vec<Frame>,
    room: &Room,
    events: &mpsc::Sender<LinkEvent>,
) -> Result<(), Gone> {
    let bytes = frames.iter().map(Frame::size).sum::<usize>();
    let share = room.wait(bytes.min(RECEIVED_BYTES)).await.ok_or(Gone)?;
    let held = Held { _share: share };
    let event = LinkEvent::Frames { link: link.clone(), frames, received: Instant::now(), held };
    events.send(event).await.map_err(|_| Gone)
}

/// Handles pings and pongs. Returns whether the frame is for the link's owner.
fn answer_signal(link: &Link, frame: &Frame) -> bool {
    match frame.kind {
        Kind::Ping => {
            // A full outbox contains other frames, which also show that we are alive.
            let _ = link.inner.foreground.push(&Frame::signal(Kind::Pong, frame.id));
            false
        }
        Kind::Pong => {
            link.note_answered(frame.id);
            false
        }
        Kind::Request | Kind::Reply | Kind::Cancel => true,
    }
}

async fn send_large(link: Link, mut frames: mpsc::UnboundedReceiver<Waiting>) {
    loop {
        // This task holds the link, which holds the channel's other end. So the channel never closes by itself.
        let frame = tokio::select! {
            _ = link.inner.connection.closed() => return,
            frame = frames.recv() => frame,
        };
        let Some((frame, _shares)) = frame else { return };
        let mut bytes = Vec::new();
        frame.encode(&mut bytes);
        // If another node does not accept the frame in time, its stream is reset. The link stays open, and the requester has
        // its own timeout. A client learns of it by the end of its link.
        let sent = tokio::time::timeout(LARGE_WITHIN, send_one(&link, &bytes)).await;
        if !matches!(sent, Ok(Ok(()))) {
            if link.is_closed() {
                return;
            }
            if link.inner.clients.is_some() {
                return link.end(CLOSED, NOT_READ);
            }
            tracing::warn!(role = ?link.inner.role, bytes = bytes.len(), "timed out while sending a large message");
        }
    }
}

async fn send_one(link: &Link, bytes: &[u8]) -> Result<(), ()> {
    let mut stream = link.inner.connection.open_uni().await.map_err(drop)?;
    let sent = stream.write_all(bytes);
    sent.await.map_err(drop)?;
    stream.finish().map_err(drop)
}

/// Receives large frames. Each has its own task, so that a slow one does not delay the others. If a frame does not arrive in
/// time, only its stream is reset.
async fn receive_large(link: Link, events: mpsc::Sender<LinkEvent>) {
    // QUIC's limit on streams is not enough, because a finished stream makes room for the next before its frame is handled.
    let room = Arc::new(Semaphore::new(LARGE_AT_ONCE));
    loop {
        let Ok(place) = Arc::clone(&room).acquire_owned().await else { return };
        let Ok(stream) = link.inner.connection.accept_uni().await else { return };
        let (link, events) = (link.clone(), events.clone());
        tokio::spawn(async move {
            let _place = place;
            match tokio::time::timeout(LARGE_WITHIN, read_large(&link, stream)).await {
                Ok(Ok((frame, _share))) => {
                    drop(deliver(&link, vec![frame], &link.inner.received[1], &events).await);
                }
                Ok(Err(LargeError::Violation(reason))) => link.end(VIOLATION, &reason),
                Ok(Err(LargeError::Broken)) => {}
                // Dropping the stream tells the other side to stop.
                Err(_) => {
                    tracing::warn!(role = ?link.inner.role, "timed out while receiving a large message");
                }
            }
        });
    }
}

/// Why a large frame was not received.
enum LargeError {
    /// The data violates the protocol.
    Violation(String),
    /// The stream or the connection was closed.
    Broken,
}

async fn read_large(link: &Link, mut stream: RecvStream) -> Result<(Frame, Option<Share>), LargeError> {
    let violation = |reason: &str| LargeError::Violation(reason.to_owned());
    let mut decoder = Decoder::new(link.inner.max_frame);
    let (mut frames, mut share) = (Vec::new(), None::<Share>);
    while let Some(chunk) = stream.read_chunk(LARGE, true).await.map_err(|_| LargeError::Broken)? {
        link.note_heard();
        decoder.feed(&chunk.bytes, &mut frames).map_err(|error| violation(&error.to_string()))?;
        if frames.len() > 1 || (frames.len() == 1 && !decoder.is_empty()) {
            return Err(violation("more than one frame on a stream of its own"));
        }
        if let Some(clients) = &link.inner.clients {
            let more = clients.received.take(chunk.bytes.len()).ok_or(LargeError::Broken)?;
            match &mut share {
                Some(share) => share.merge(more),
                share => *share = Some(more),
            }
        }
    }
    match frames.pop() {
        Some(frame) if frames.is_empty() && decoder.is_empty() => Ok((frame, share)),
        _ => Err(violation("not one whole frame on a stream of its own")),
    }
}

/// Reports when the other side becomes silent, is lost, answers again, or disconnects.
///
/// QUIC acknowledges all that is sent, from the thread that also does the other side's work. So there are no pings to sides that
/// answer, or have nothing to answer. Between many idle nodes, they would cost more than everything else.
async fn watch(link: Link, observer: Observer) {
    let Observer { events, began, .. } = &observer;
    let (mut counted, mut waits, mut silence, mut quiet) = ((0, 0), false, 0, 0);
    let mut last_tick = Instant::now();
    let past = began.elapsed().as_millis() / TICK.as_millis() + 1;
    let next = *began + TICK * u32::try_from(past).unwrap_or(u32::MAX);
    let mut ticks = tokio::time::interval_at(next, TICK);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        let reason = tokio::select! {
            reason = link.inner.connection.closed() => reason,
            _ = ticks.tick() => {
                let is_late = last_tick.elapsed() > 2 * TICK;
                last_tick = Instant::now();
                let is_awaited = link.inner.is_awaited.load(Ordering::Relaxed);
                let is_used = link.inner.is_used.swap(false, Ordering::Relaxed) || is_awaited;
                quiet = if is_used || waits || silence > 0 { 0 } else { quiet + 1 };
                if quiet > QUIET {
                    // Most links of a large cluster are idle at most times.
                    link.note_heard();
                    continue;
                }
                let stats = link.inner.connection.stats();
                let count = (stats.frame_rx.acks, stats.frame_tx.stream + stats.frame_tx.ping);
                let (acks, sent) = std::mem::replace(&mut counted, count);
                waits = acks == count.0 && (waits || sent != count.1);
                // If this task was late, the silence may be our own fault.
                if !waits || is_late && silence == 0 {
                    link.note_heard();
                }
                let silent_for = link.silent_for();
                let now = usize::from(silent_for > SUSPECT) + usize::from(silent_for > LOST);
                // A lost side that is silent for a shorter time has answered.
                if now > silence || now == 0 && silence > 0 {
                    silence = now;
                    let event = [LinkEvent::Recovered, LinkEvent::Suspect, LinkEvent::Lost][now];
                    let _ = events.send(event(link.clone())).await;
                }
                // Whether a silent side is back must not depend on when QUIC tries again.
                if link.inner.is_asked.swap(false, Ordering::Relaxed) || is_awaited || silence > 0 {
                    let _ = link.inner.foreground.push(&Frame::signal(Kind::Ping, link.millis()));
                }
                continue;
            }
        };
        link.inner.foreground.close();
        link.inner.background.close();
        let by_us = matches!(reason, ConnectionError::LocallyClosed);
        let ours = link.inner.ended.get().filter(|_| by_us).cloned();
        let reason = ours.unwrap_or_else(|| reason.to_string());
        let _ = events.send(LinkEvent::Down { link: link.clone(), reason, by_us }).await;
        return;
    }
}

impl Link {
    /// Keeps `place` until the connection closes, which it does when the client's certificate ends. Nodes that trust each other
    /// stay connected: if nobody has renewed their certificates, that must not stop the cluster.
    pub(crate) fn hold(&self, place: Share, valid: Duration) {
        let link = self.clone();
        tokio::spawn(async move {
            if tokio::time::timeout(valid, link.closed()).await.is_err() {
                link.close("the client's certificate has expired");
            }
            drop(place);
        });
    }
}
