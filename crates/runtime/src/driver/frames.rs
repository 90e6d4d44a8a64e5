//! Turns frames from links into inputs for the replica, and the replica's messages into frames.

use std::time::Duration;

use gramme_api::Response;
use gramme_object::StoredObject;
use gramme_ring::{Layout, NodeId};
use gramme_step::{Input, RequestId};
use gramme_transport::{Frame, Head, Kind, Link, LinkEvent, Protocol, Role, SendError, Urgency};
use gramme_wire::peer::{Class, ReadReply, ReplyHeader, Status, Unsupported};
use gramme_wire::{ClientMessage, PeerMessage, WireError, client};

use super::worker::{Asker, Lane, News, Passed};
use crate::interfaces::native::{self, Asked};

impl Lane {
    /// Sends a message. Returns an input for the replica if it is a request that cannot be sent. If an object does not fit, "busy"
    /// does, so that another replica is asked. Other replies that cannot be sent are dropped.
    pub(super) fn send(&self, to: NodeId, id: u64, ttl: u64, message: &PeerMessage) -> Option<Input> {
        let kind = if message.is_reply() { Kind::Reply } else { Kind::Request };
        let ttl = u32::try_from(ttl).unwrap_or(u32::MAX);
        let head = Head { kind, method: message.method(), id, ttl };
        let (link, urgency) = (self.view.link(to), urgency(message.class()));
        // Send the hello on a second link too: both ends need it to find out which process is behind that link.
        if let (PeerMessage::Hello(_), Some(rival)) = (message, self.view.rival(to)) {
            let _ = rival.send_with(urgency, head, |out| message.encode(out));
        }
        let sent = match link {
            Some(link) => link.send_with(urgency, head, |out| message.encode(out)),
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
                if let (PeerMessage::ReadReply(reply), Some(link)) = (message, link) {
                    let header = ReplyHeader { status: Status::Busy, ..reply.header.clone() };
                    let busy = PeerMessage::ReadReply(ReadReply {
                        header,
                        object: StoredObject::default(),
                        told: None,
                    });
                    // There is always room for a small reply.
                    let _ = link.send_with(urgency, head, |out| busy.encode(out));
                }
            }
            // The requester will time out.
            Err(SendError::Closed) => {}
        }
        None
    }

    pub(super) fn on_link(&mut self, event: LinkEvent) {
        match event {
            LinkEvent::Frames { link, frames, received, held } => {
                let waited = received.elapsed();
                let frames = frames.into_iter().filter(|frame| !is_expired(frame, waited));
                match (link.protocol(), link.role()) {
                    (Protocol::Node, Role::Node(node)) => self.on_peer_frames(*node, &link, frames),
                    _ => frames.for_each(|frame| self.on_client_frame(&link, frame)),
                }
                self.hold(held);
            }
            event => self.news.push_back(News::Link(event)),
        }
    }

    fn on_peer_frames(&mut self, node: NodeId, link: &Link, frames: impl Iterator<Item = Frame>) {
        for frame in frames {
            let (method, id, kind) = (frame.method, frame.id, frame.kind);
            match PeerMessage::decode(method, frame.body) {
                Ok(message) => self.on_peer_message(node, link, id, message),
                // A newer version may send unknown requests. Reply that they are not supported, and keep the connection.
                Err(WireError::Method(method)) if kind == Kind::Request => {
                    let unsupported = PeerMessage::Unsupported(Unsupported { method });
                    self.send(node, id, 0, &unsupported);
                }
                Err(WireError::Method(_)) => {}
                Err(error) => {
                    tracing::error!(peer = %node, %error, "undecodable message; closing the connection");
                    return link.close("undecodable message");
                }
            }
        }
    }

    fn on_peer_message(&mut self, node: NodeId, link: &Link, id: u64, message: PeerMessage) {
        let is_of_link = matches!(message, PeerMessage::Hello(_) | PeerMessage::Claimed(_));
        if is_of_link || !self.view.knows(node, link.id()) {
            let (link, message) = (link.clone(), Box::new(message));
            return self.news.push_back(News::Message { link, id, message });
        }
        let id = RequestId(id);
        let lane = self.replica.lane_for(id, &message);
        self.pass(lane, Passed::Input(Input::Message { from: node, id, message }));
    }

    fn on_client_frame(&mut self, link: &Link, frame: Frame) {
        if self.view.layout.is_removed(link.role_id()) {
            // The certificate is still valid, so it must be rejected here.
            return link.close("this node or client was removed from the cluster");
        }
        let Frame { kind, method, id, body, .. } = frame;
        match kind {
            Kind::Request => match ClientMessage::decode(method, body) {
                Ok(message) => self.on_client_message(link, id, message),
                Err(WireError::Method(method)) => {
                    reply(link, id, &ClientMessage::Unsupported(client::Unsupported { method }));
                }
                Err(error) => {
                    tracing::warn!(client = ?link.role(), %error, "undecodable message; closing the connection");
                    link.close("undecodable message");
                }
            },
            // A request that has begun cannot be taken back. The client drops its answer.
            Kind::Cancel | Kind::Reply | Kind::Ping | Kind::Pong => {}
        }
    }

    fn on_client_message(&mut self, link: &Link, id: u64, message: ClientMessage) {
        match native::asked(message, self.shared.max_value_bytes) {
            Some(Asked::Request(request)) => {
                let lane = self.replica.lane_of(&request);
                self.pass(lane, Passed::Ask(request, Asker::Native { link: link.clone(), id }));
            }
            Some(Asked::Ring) => {
                let (layout, addresses) = (Layout::clone(&self.view.layout), self.view.addresses.clone());
                let ring = client::RingReply { layout, addresses, ..self.shared.ring.clone() };
                // The client asks again.
                let _ = try_reply(link, id, &ClientMessage::RingReply(ring));
            }
            Some(Asked::Refused(response)) => self.answer_native(link, id, response),
            None => link.close("a reply without a request"),
        }
    }

    pub(super) fn answer_native(&self, link: &Link, id: u64, response: Response) {
        let Some(message) = native::answer(self.view.layout.version(), response) else { return };
        if let Err(SendError::Busy | SendError::TooLarge) = try_reply(link, id, &message) {
            reply(link, id, &native::without_value(message));
        }
    }
}

const fn urgency(class: Class) -> Urgency {
    match class {
        Class::Foreground => Urgency::Foreground,
        Class::Background => Urgency::Background,
    }
}

/// Whether a request has waited longer than its time to live.
fn is_expired(frame: &Frame, waited: Duration) -> bool {
    let worth = Duration::from_micros(u64::from(frame.ttl));
    frame.kind == Kind::Request && frame.ttl > 0 && waited > worth
}

/// Sends a reply. There is always room for a small one, unless the client does not read. It then learns from the end of its link
/// that no answer will come.
fn reply(link: &Link, id: u64, message: &ClientMessage) {
    if let Err(SendError::Busy | SendError::TooLarge) = try_reply(link, id, message) {
        link.close("replies are not read");
    }
}

fn try_reply(link: &Link, id: u64, message: &ClientMessage) -> Result<(), SendError> {
    let head = Head { kind: Kind::Reply, method: message.method(), id, ttl: 0 };
    link.send_with(Urgency::Foreground, head, |out| message.encode(out))
}
