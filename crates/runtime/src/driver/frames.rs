//! Converts frames received on connections to replica inputs, and the replica's messages to frames.
//!
//! Large messages of peers are converted on other threads, because that visits every member of their collections
//! (`object/src/message.rs`). The transport's memory limits cover them while they wait.

use std::sync::Arc;

use gramme_api::{ClientRequest, Response};
use gramme_base::ClusterVersion;
use gramme_config::config::AUDIT_TARGET;
use gramme_connections::offload::Offload;
use gramme_connections::{ClientId, offload};
use gramme_object::{ReplyObject, UnpreparedObject};
use gramme_ring::{Layout, NodeId};
use gramme_step::{Input, RequestId};
use gramme_transport::raw::{Connection, ConnectionEvent, Frame, FrameHeader, Kind, Protocol, RecvPermit};
use gramme_transport::{Role, SendError};
use gramme_wire::peer::{Priority, ReadReply, ReplicaStatus, ReplyHeader, Unsupported};
use gramme_wire::{ClientMessage, PeerMessage, WireError, client};
use tokio::time::Instant;

use super::handle::Shared;
use super::read_queue::Arrival;
use super::worker::{ControlEvent, NativeCall, Requester, Worker, WorkerMessage};
use crate::access::{NativeAuthError, NativePeer, Permission};
use crate::interfaces::native::{self, NativeRequest};
use crate::metrics::Rejection;

/// The reason for closing the connection of a client that may no longer use the cluster.
pub(super) const REMOVED: &str = "this node or client was removed from the cluster";
/// The maximum length of the reason for a denial. It keeps the reply small enough to fit in a full send buffer.
const MAX_REASON_BYTES: usize = 512;

/// The queues for work on the large messages of peers.
#[derive(Debug)]
pub(super) struct MessageQueues {
    /// Decoding is fast unless a message lists many members, so large strings do not wait for collections here.
    decoding: Offload,
    foreground: Offload,
    background: Offload,
}

impl MessageQueues {
    pub(super) fn new(threads: usize) -> Self {
        Self {
            decoding: Offload::new(threads),
            foreground: Offload::new(threads),
            background: Offload::new(threads / 2),
        }
    }

    /// Returns the queue for encoding and preparing collections.
    pub(super) const fn for_collections(&self, priority: Priority) -> &Offload {
        match priority {
            Priority::Foreground => &self.foreground,
            Priority::Background => &self.background,
        }
    }

    /// Decodes a frame, and prepares its collections unless it expires first.
    async fn decode(
        &self,
        frame: Frame,
        expires_at: Option<Instant>,
        supported: ClusterVersion,
    ) -> Result<PeerMessage, WireError> {
        let frame_bytes = frame.size();
        let decode = move || -> Result<_, WireError> {
            let mut message = PeerMessage::decode(frame.method, frame.body, supported)?;
            let bytes = message.unprepared_objects().iter().map(UnpreparedObject::collection_bytes).sum();
            Ok((message, bytes))
        };
        let (mut message, collection_bytes) = self.decoding.spawn(decode).await?;
        if !offload::is_large(collection_bytes) {
            return Ok(message);
        }
        let queue = self.for_collections(message.priority());
        let prepare = move || {
            if expires_at.is_none_or(|at| Instant::now() <= at) {
                for object in message.unprepared_objects() {
                    object.prepare(frame_bytes);
                }
            }
            message
        };
        Ok(queue.spawn(prepare).await)
    }
}

/// A large frame from a peer that was decoded on another thread.
pub(super) struct DecodedFrame {
    connection: Connection,
    header: FrameHeader,
    expires_at: Option<Instant>,
    message: Result<PeerMessage, WireError>,
    permit: RecvPermit,
}

impl Worker {
    /// Sends a message to a peer. Returns an `Undelivered` input for the replica if a request cannot be sent.
    ///
    /// If a read reply does not fit in the send queue, sends an `Overloaded` reply instead, so that the
    /// coordinator queries another replica. Other replies that cannot be sent are dropped.
    pub(super) fn send(&self, to: NodeId, id: u64, ttl: u64, message: &PeerMessage) -> Option<Input> {
        let kind = if message.is_reply() { Kind::Reply } else { Kind::Request };
        let ttl = u32::try_from(ttl).unwrap_or(u32::MAX);
        let frame_header = FrameHeader { kind, method: message.method(), id, ttl };
        let connection = self.peer_snapshot.connection(to);
        let priority = transport_priority(message);
        // Also send the heartbeat on a duplicate connection. Both ends need it to identify the process at the
        // other end.
        if let (PeerMessage::Heartbeat(_), Some(duplicate)) = (message, self.peer_snapshot.duplicate(to)) {
            let _ = duplicate.send_with(priority, frame_header, |out| message.encode(out));
        }
        let sent = match connection {
            Some(connection) if offload::is_large(message.deferred_bytes()) => {
                self.send_large(connection, frame_header, message.clone())
            }
            Some(connection) if message.is_barrier() => {
                let mut body = Vec::new();
                message.encode(&mut body);
                connection.send_barrier(frame_header.with_body(body.into()))
            }
            Some(connection) => connection.send_with(priority, frame_header, |out| message.encode(out)),
            None => Err(SendError::Closed),
        };
        match sent {
            Ok(()) => {}
            Err(error) if kind == Kind::Request => {
                return Some(Input::Undelivered { to, id: RequestId(id), busy: error == SendError::Busy });
            }
            // The replica keeps its rows below the size of a frame, so this is a bug.
            Err(SendError::TooLarge) => {
                tracing::error!(peer = %to, message = message.name(), "a reply is too large to be sent");
            }
            Err(SendError::Busy) => {
                if let (PeerMessage::ReadReply(reply), Some(connection)) = (message, connection) {
                    let header = ReplyHeader { status: ReplicaStatus::Overloaded, ..reply.header.clone() };
                    let busy = PeerMessage::ReadReply(ReadReply::new(header, ReplyObject::default(), None));
                    // A small reply always fits in the send queue.
                    let _ = connection.send_with(priority, frame_header, |out| busy.encode(out));
                }
            }
            // The requester will time out.
            Err(_) => {}
        }
        None
    }

    #[cold]
    fn send_large(
        &self,
        connection: &Connection,
        header: FrameHeader,
        message: PeerMessage,
    ) -> Result<(), SendError> {
        let permit = connection.reserve_large(message.deferred_bytes())?;
        let priority = message.priority();
        let encode = move || {
            let mut body = Vec::new();
            message.encode(&mut body);
            body.shrink_to_fit();
            // If the connection has closed, the message is lost like any other in its queue.
            if permit.send(transport_priority(&message), header.with_body(body.into()))
                == Err(SendError::TooLarge)
            {
                tracing::error!(message = message.name(), "a message is too large to be sent");
            }
        };
        let shared = Arc::clone(&self.shared);
        tokio::spawn(async move { shared.message_queues.for_collections(priority).spawn(encode).await });
        Ok(())
    }

    pub(super) fn on_connection_event(&mut self, event: ConnectionEvent) {
        match event {
            ConnectionEvent::Frames { connection, frames, received, permit } => {
                // A large frame has its own stream, so it arrives alone and in no particular order.
                if let [frame] = &frames[..]
                    && offload::is_large(frame.size())
                    && matches!((connection.protocol(), connection.role()), (Protocol::Node, Role::Node(_)))
                {
                    return self.decode_large(connection, frame.clone(), received, permit);
                }
                let now = Instant::now();
                let frames =
                    frames.into_iter().filter(|frame| frame.expires_at(received).is_none_or(|at| now <= at));
                match (connection.protocol(), connection.role()) {
                    (Protocol::Node, Role::Node(node)) => self.on_peer_frames(*node, &connection, frames),
                    _ => {
                        let peer = self.native_peer(&connection);
                        for frame in frames {
                            self.on_client_frame(&connection, &peer, frame, received);
                        }
                    }
                }
                self.retain_permit(permit);
            }
            event => {
                if let ConnectionEvent::Closed { connection, .. } = &event {
                    self.read_queues.remove(&connection.id());
                    self.native_peers.remove(&connection.id());
                }
                self.control_events.push_back(ControlEvent::Connection(event));
            }
        }
    }

    #[cold]
    fn decode_large(&self, connection: Connection, frame: Frame, received: Instant, permit: RecvPermit) {
        let header = frame.header();
        let expires_at = frame.expires_at(received);
        let supported = self.replica.supported_version();
        let worker = self.queues[self.index].clone();
        let shared = Arc::clone(&self.shared);
        tokio::spawn(async move {
            let message = shared.message_queues.decode(frame, expires_at, supported).await;
            let decoded = DecodedFrame { connection, header, expires_at, message, permit };
            // If the worker has exited, the node is stopping.
            let _ = worker.send(WorkerMessage::Decoded(Box::new(decoded)));
        });
    }

    pub(super) fn on_decoded(&mut self, frame: DecodedFrame) {
        let DecodedFrame { connection, header, expires_at, message, permit } = frame;
        if expires_at.is_some_and(|at| Instant::now() > at) {
            return;
        }
        match message {
            Ok(message) => self.on_peer_message(connection.role_id(), &connection, header.id, message),
            Err(error) => self.on_undecodable(&connection, header, error),
        }
        self.retain_permit(permit);
    }

    fn on_peer_frames(&mut self, node: NodeId, connection: &Connection, frames: impl Iterator<Item = Frame>) {
        for frame in frames {
            let header = frame.header();
            match PeerMessage::decode(header.method, frame.body, self.replica.supported_version()) {
                Ok(message) => self.on_peer_message(node, connection, header.id, message),
                Err(error) => {
                    self.on_undecodable(connection, header, error);
                    if connection.is_closed() {
                        return;
                    }
                }
            }
        }
    }

    fn on_undecodable(&self, connection: &Connection, header: FrameHeader, error: WireError) {
        let FrameHeader { kind, method, id, .. } = header;
        let node = connection.role_id();
        if !error.is_unsupported() {
            tracing::error!(peer = %node, %error, "undecodable message; closing the connection");
            return connection.close("undecodable message");
        }
        self.record_unsupported(connection, method, error);
        // An unsupported reply is treated as lost, because its request may have been executed.
        if kind == Kind::Request {
            self.send(node, id, 0, &PeerMessage::Unsupported(Unsupported { method }));
        }
    }

    fn record_unsupported(&self, connection: &Connection, method: u16, error: WireError) {
        let sender = connection.remote_address();
        self.shared
            .rejections
            .record(Rejection::Unsupported, &format_args!("{sender} (method {method}: {error})"));
    }

    fn on_peer_message(&mut self, node: NodeId, connection: &Connection, id: u64, message: PeerMessage) {
        let is_handshake = matches!(message, PeerMessage::Heartbeat(_) | PeerMessage::DuplicateIdentity(_));
        if is_handshake || !self.peer_snapshot.is_accepted(node, connection.id()) {
            let connection = connection.clone();
            let message = Box::new(message);
            return self.control_events.push_back(ControlEvent::Message { connection, id, message });
        }
        self.route_peer_message(node, id, message);
    }

    /// Passes a message from an accepted connection to its shard, or to the pub/sub broker.
    pub(super) fn route_peer_message(&mut self, node: NodeId, id: u64, message: PeerMessage) {
        if message.is_pubsub() {
            if !self.peer_snapshot.layout.is_removed(node) {
                self.shared.pubsub.receive(node, message);
            }
            return;
        }
        let id = RequestId(id);
        let shard = self.replica.shard_for(id, &message);
        self.dispatch(shard, WorkerMessage::Input(Input::Message { from: node, id, message }));
    }

    /// Returns the holder of a native connection's certificate, which is parsed only once.
    fn native_peer(&mut self, connection: &Connection) -> Arc<NativePeer> {
        if let Some(peer) = self.native_peers.get(&connection.id()) {
            return Arc::clone(peer);
        }
        let peer = Arc::new(NativePeer::new(connection.role(), connection.attribute()));
        // Frames can arrive after the event that removes the entry.
        if !connection.is_closed() {
            self.native_peers.insert(connection.id(), Arc::clone(&peer));
        }
        peer
    }

    fn on_client_frame(
        &mut self,
        connection: &Connection,
        peer: &NativePeer,
        frame: Frame,
        received: Instant,
    ) {
        // A revoked certificate is still valid, so it must be rejected here.
        let is_removed = self.peer_snapshot.layout.is_removed(connection.role_id());
        let authorize = |message: &ClientMessage| match connection.role() {
            // Closing the connection now would discard the reply. The main worker closes it shortly.
            Role::Client(name) if is_removed => Err(NativeAuthError::Revoked { client: name.clone() }),
            _ => peer.authorize(native::required_permission(message)),
        };
        if is_removed && !matches!(connection.role(), Role::Client(_)) {
            return connection.close(REMOVED);
        }
        let arrival = Arrival { id: frame.id, bytes: frame.size(), expires_at: frame.expires_at(received) };
        let Frame { kind, method, id, body, .. } = frame;
        match kind {
            Kind::Request => match ClientMessage::decode(method, body, self.replica.supported_version()) {
                Ok(message) => match authorize(&message) {
                    Ok(()) => self.on_client_message(connection, arrival, message),
                    Err(error) => self.deny(connection, id, &message, &error, peer.count_denial()),
                },
                Err(error) if error.is_unsupported() => {
                    self.record_unsupported(connection, method, error);
                    self.shared.reply(
                        connection,
                        id,
                        &ClientMessage::Unsupported(client::Unsupported { method }),
                    );
                }
                Err(error) => {
                    tracing::warn!(client = ?connection.role(), %error, "undecodable message; closing the connection");
                    connection.close("undecodable message");
                }
            },
            Kind::Cancel => {
                if self.read_queues.get_mut(&connection.id()).is_some_and(|queue| queue.cancel(id)) {
                    return;
                }
                // Of the started requests, only a watch can be canceled. The frame does not identify its shard.
                for shard in 0..self.replica.shards() {
                    self.dispatch(shard, WorkerMessage::Cancel(connection.id(), id));
                }
            }
            Kind::Reply | Kind::Ping | Kind::Pong | Kind::GoAway => {}
        }
    }

    /// Replies to a denied request at once, because a native client has no secret to guess, and records it in the audit log.
    ///
    /// `denials` counts those of the connection, and is `None` if this one must not be logged.
    fn deny(
        &self,
        connection: &Connection,
        id: u64,
        message: &ClientMessage,
        error: &NativeAuthError,
        denials: Option<u64>,
    ) {
        let mut reason = error.to_string();
        reason.truncate(reason.floor_char_boundary(MAX_REASON_BYTES));
        if let Some(denials) = denials {
            let peer = connection.remote_address();
            let request = message.name();
            let bucket = match native::required_permission(message) {
                Permission::Bucket(_, Some(name)) => {
                    Some(String::from_utf8_lossy(&name[..name.len().min(MAX_REASON_BYTES)]))
                }
                _ => None,
            };
            tracing::warn!(target: AUDIT_TARGET, %peer, request, bucket = bucket.as_deref(), denials, "audit: denied: {reason}");
        }
        self.shared.reply(connection, id, &ClientMessage::Denied(client::Denied { reason }));
    }

    fn on_client_message(&mut self, connection: &Connection, arrival: Arrival, message: ClientMessage) {
        let id = arrival.id;
        if let Some(response) = native::reject_strict_name(&message, &self.shared) {
            return self.respond_native(NativeCall::new(connection, id), response);
        }
        match native::parse_request(message, connection.role_id().0, self.shared.max_value_bytes) {
            Some(NativeRequest::Request(
                request @ (ClientRequest::Get(_) | ClientRequest::Range(_) | ClientRequest::IndexQuery(_)),
            )) => {
                self.on_native_read(connection, arrival, request);
            }
            Some(NativeRequest::Request(request)) => {
                self.start_native(request, NativeCall::new(connection, id));
            }
            Some(NativeRequest::Ring { knows_sites }) => {
                let layout = Layout::clone(&self.peer_snapshot.layout);
                let layout = if knows_sites { layout } else { layout.with_sites_as_zones() };
                let addresses = self.peer_snapshot.addresses.clone();
                let ring = client::RingReply { layout, addresses, ..self.shared.ring.clone() };
                let ring = ClientMessage::RingReply(ring);
                debug_assert!(
                    knows_sites || ring.required_version() == ClusterVersion::FIRST,
                    "old clients must be able to read the ring"
                );
                // If the reply cannot be sent, the client retries.
                let _ = try_reply(connection, id, &ring);
            }
            Some(NativeRequest::Time) => {
                let time = client::TimeReply { wall_clock_ms: (self.wall_clock)() / 1_000 };
                self.shared.reply(connection, id, &ClientMessage::TimeReply(time));
            }
            Some(NativeRequest::CheckDisk) => {
                super::disk_monitor::check_for_peer(&self.shared, connection, id);
            }
            Some(NativeRequest::ReportRepair(repair)) => {
                self.shared.disk_monitor.on_report(connection, repair);
            }
            Some(NativeRequest::Erase(action)) => {
                self.shared.reply(
                    connection,
                    id,
                    &ClientMessage::EraseReply(self.shared.eraser.handle(action)),
                );
            }
            Some(NativeRequest::TooLarge(response)) => {
                self.shared.rejections.record(Rejection::TooLarge, &connection.remote_address());
                self.respond_native(NativeCall::new(connection, id), response);
            }
            None => connection.close("a reply without a request"),
        }
    }

    /// Passes a native client's request to its shard.
    pub(super) fn start_native(&mut self, request: ClientRequest, call: NativeCall) {
        let shard = self.replica.shard_of(&request);
        self.dispatch(shard, WorkerMessage::Request(request, Requester::Native(call)));
    }

    pub(super) fn respond_native(&self, call: NativeCall, response: Response) {
        if self.peer_snapshot.layout.is_removed(call.connection.role_id()) {
            // The client was removed while its watch was waiting.
            return call.connection.close(REMOVED);
        }
        let ring = self.peer_snapshot.layout.version();
        let bytes = native::collection_bytes(&response);
        if offload::is_large(bytes) {
            let client = ClientId::Address(call.connection.remote_address().ip());
            let mut reservation = self.shared.memory.reservation(client, None, 0);
            // Without memory, the response cannot wait for a thread.
            if reservation.try_resize(bytes) {
                let shared = Arc::clone(&self.shared);
                tokio::spawn(async move {
                    if let Some(message) =
                        shared.offload.spawn(move || native::to_reply(ring, response)).await
                    {
                        shared.finish_call(call, message);
                    }
                    drop(reservation);
                });
                return;
            }
        }
        if let Some(message) = native::to_reply(ring, response) {
            self.shared.finish_call(call, message);
        }
    }
}

impl Shared {
    /// Sends the reply to a native call, without its value if that does not fit in the send queue.
    fn finish_call(&self, call: NativeCall, message: ClientMessage) {
        let NativeCall { connection, id, slot } = call;
        let sent = match slot {
            Some(mut slot) => {
                slot.finish(native::result_bytes(&message));
                let priority = gramme_transport::raw::Priority::Foreground;
                connection.send_guarded(priority, reply_header(id, &message), slot, |out| message.encode(out))
            }
            None => try_reply(&connection, id, &message),
        };
        if let Err(SendError::Busy | SendError::TooLarge) = sent {
            self.rejections.record(Rejection::Memory, &connection.remote_address());
            self.reply(&connection, id, &native::without_value(message));
        }
    }

    /// Sends a small reply to a native client, or closes the connection if the reply does not fit.
    ///
    /// A small reply always fits unless the client has stopped reading. Closing the connection signals that no
    /// response will arrive.
    fn reply(&self, connection: &Connection, id: u64, message: &ClientMessage) {
        if let Err(SendError::Busy | SendError::TooLarge) = try_reply(connection, id, message) {
            self.rejections.record(Rejection::SlowClient, &connection.remote_address());
            connection.close("the client is not reading replies");
        }
    }
}

const fn transport_priority(message: &PeerMessage) -> gramme_transport::raw::Priority {
    if message.is_control() {
        return gramme_transport::raw::Priority::Control;
    }
    match message.priority() {
        Priority::Foreground => gramme_transport::raw::Priority::Foreground,
        Priority::Background => gramme_transport::raw::Priority::Background,
    }
}

fn reply_header(id: u64, message: &ClientMessage) -> FrameHeader {
    FrameHeader { kind: Kind::Reply, method: message.method(), id, ttl: 0 }
}

pub(super) fn try_reply(connection: &Connection, id: u64, message: &ClientMessage) -> Result<(), SendError> {
    connection.send_with(gramme_transport::raw::Priority::Foreground, reply_header(id, message), |out| {
        message.encode(out);
    })
}
