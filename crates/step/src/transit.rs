//! Tracks the versions that are on their way to each peer, and detects lost requests.
//!
//! # Problem
//!
//! A narrow link can delay a row for longer than any timeout. If a timer sent it again, the copies would delay each other, and
//! the link would never drain. Waiting for the reply is not enough either: a node drops requests that have expired, and replies
//! for which it has no connection.
//!
//! # Design
//!
//! Every mechanism that sends rows records them here, and sends no version that is already *in transit*. While a message has no
//! reply, the shard sends [barriers](gramme_wire::PeerMessage::barrier), which overtake nothing in either direction. The reply
//! to a barrier therefore proves that every earlier message has left the link, and releases its versions.
//!
//! The peer may still be working on such a request. It counts as lost only if a second barrier returns, which was sent after a
//! timeout. A timer thus only decides when to ask.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use gramme_base::planted;
use gramme_quorum::ReplicaError;
use gramme_ring::{KeyHash, NodeId};
use gramme_vclock::Dot;
use gramme_wire::PeerMessage;

use crate::ids::{Instant, RequestId};
use crate::step_context::{FailedRequest, StepContext};
use crate::timers::Timer;

/// The time to live of a background request, and the usual time that a peer may take for one, in microseconds.
pub const RESPONSE_TIMEOUT_US: u64 = 10_000_000;
/// The limit up to which that time doubles for a peer that needs longer, in microseconds.
const MAX_RESPONSE_TIMEOUT_US: u64 = 16 * RESPONSE_TIMEOUT_US;
/// The age from which a message without a reply is late, in microseconds.
const LATE_US: u64 = 1_000_000;
/// The number of times that the interval between unanswered barriers doubles.
const MAX_BARRIER_DOUBLINGS: usize = 3;
/// The maximum number of unanswered barriers that are recorded for one peer.
const MAX_BARRIERS: usize = 128;
/// The number of messages for one peer beyond which only requests are recorded. Writes can starve the barriers.
const MAX_MESSAGES: usize = 16_384;

/// The role of a recorded message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Carrier {
    /// The write of a put.
    Write,
    /// A background request. If it is lost, it fails with [`ReplicaError::Timeout`].
    Request,
    /// A background message whose loss nothing needs to know.
    Notification,
}

/// A selection of the messages in transit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Copies {
    All,
    /// The writes of puts.
    Writes,
    /// All but the writes that are not late. A busy key always has such a write, and must still be repaired.
    Lasting,
}

/// The messages in transit from one shard.
#[derive(Debug, Default)]
pub struct Transit {
    peers: BTreeMap<NodeId, PeerTransit>,
    has_released: bool,
    timer: Option<Instant>,
}

#[derive(Debug, Default)]
struct PeerTransit {
    stage: Stage,
    /// The messages that may still be on the link.
    messages: BTreeMap<RequestId, Message>,
    /// The versions in `messages`.
    versions: BTreeSet<(KeyHash, Dot, RequestId)>,
    /// The requests that have left the link, and have no reply.
    arrived: BTreeMap<RequestId, Arrived>,
    /// The unanswered barriers with their send times, oldest first.
    barriers: VecDeque<(RequestId, Instant)>,
    /// The time that the peer may take for a request, if that is longer than usual, in microseconds.
    slow_timeout_us: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Stage {
    #[default]
    Connected,
    /// The connection has ended or is unresponsive. In the second case, it may still deliver its messages.
    Interrupted,
    /// The peer is reachable again, and no barrier has returned yet. Earlier messages may still be on the link. The peer may also
    /// be unable to reply, because the two ends notice the end of a network partition at different times.
    Resuming,
}

#[derive(Debug)]
struct Message {
    carrier: Carrier,
    sent_at: Instant,
    versions: Vec<(KeyHash, Dot)>,
}

#[derive(Debug)]
struct Arrived {
    /// The time by which the request had left the link.
    at: Instant,
    timeout_us: u64,
}

impl Transit {
    /// Returns `true` if one of the `copies` for `peer` has one of the versions `dots` of the key with `hash`.
    pub fn has_any(
        &self,
        peer: NodeId,
        hash: KeyHash,
        dots: impl IntoIterator<Item = Dot>,
        copies: Copies,
        now: Instant,
    ) -> bool {
        let Some(transit) = self.peers.get(&peer).filter(|_| !planted!(SendInTransit)) else { return false };
        let is_selected = |message: &Message| match copies {
            Copies::All => true,
            Copies::Writes => message.carrier == Carrier::Write,
            Copies::Lasting => message.carrier != Carrier::Write || now.since(message.sent_at) >= LATE_US,
        };
        dots.into_iter().any(|dot| {
            let mut holders =
                transit.versions.range((hash, dot, RequestId(0))..=(hash, dot, RequestId(u64::MAX)));
            holders.any(|(.., id)| transit.messages.get(id).is_some_and(is_selected))
        })
    }

    /// Returns `true` if `peer` is reachable again, but must be sent no background rows until a barrier has returned.
    #[must_use]
    pub fn is_resuming(&self, peer: NodeId) -> bool {
        self.peers.get(&peer).is_some_and(|transit| transit.stage == Stage::Resuming)
    }

    /// Returns `true` if any version was released since the previous call.
    pub fn take_released(&mut self) -> bool {
        std::mem::take(&mut self.has_released)
    }

    /// Ends the message `id` if `received` from `peer` is its reply.
    pub fn on_message(&mut self, peer: NodeId, id: RequestId, received: &PeerMessage, now: Instant) {
        let missing: &[Dot] = match received {
            PeerMessage::WriteReply(reply) => &reply.missing_layers,
            PeerMessage::HintReply(reply) => &reply.missing_layers,
            PeerMessage::RootsReply(_) | PeerMessage::LeavesReply(_) | PeerMessage::CompareRangeReply(_) => {
                &[]
            }
            _ => return,
        };
        let Some(transit) = self.peers.get_mut(&peer) else { return };
        let taken_us = match (transit.messages.get(&id), transit.arrived.remove(&id)) {
            // A put repeats its ID, so this is the reply to an earlier attempt.
            (Some(message), _) if message.versions.iter().any(|(_, dot)| missing.contains(dot)) => return,
            (Some(_), _) => 0,
            (None, Some(arrived)) => now.since(arrived.at),
            (None, None) => return,
        };
        transit.set_timeout(taken_us);
        if transit.slow_timeout_us > RESPONSE_TIMEOUT_US {
            for arrived in transit.arrived.values_mut() {
                arrived.timeout_us = arrived.timeout_us.max(transit.slow_timeout_us);
            }
        }
        self.has_released |= transit.remove(id).is_some();
    }

    /// Ends the message `id`, which was not sent.
    pub fn on_undelivered(&mut self, peer: NodeId, id: RequestId) {
        self.has_released |= self.peers.get_mut(&peer).and_then(|transit| transit.remove(id)).is_some();
    }

    /// Stops waiting for the replies of `peer`. Its versions stay in transit.
    pub fn on_peer_down(&mut self, peer: NodeId) {
        let mut transit = self.peers.remove(&peer).unwrap_or_default();
        transit.messages.retain(|_, message| !message.versions.is_empty());
        for message in transit.messages.values_mut().filter(|message| message.carrier == Carrier::Request) {
            message.carrier = Carrier::Notification;
        }
        let PeerTransit { messages, versions, .. } = transit;
        self.peers.insert(
            peer,
            PeerTransit { stage: Stage::Interrupted, messages, versions, ..PeerTransit::default() },
        );
    }

    /// Discards the records of the peers that are not `is_kept`.
    pub fn retain_peers(&mut self, is_kept: impl Fn(NodeId) -> bool) {
        self.peers.retain(|peer, _| is_kept(*peer));
    }
}

impl PeerTransit {
    fn remove(&mut self, id: RequestId) -> Option<Message> {
        let message = self.messages.remove(&id)?;
        for (hash, dot) in &message.versions {
            self.versions.remove(&(*hash, *dot, id));
        }
        Some(message)
    }

    /// Adapts the timeout to a request for which the peer has taken at least `taken_us`.
    fn set_timeout(&mut self, taken_us: u64) {
        self.slow_timeout_us = MAX_RESPONSE_TIMEOUT_US.min(2 * taken_us);
    }

    /// Returns the time at which the next barrier is due, if there is a reason for one.
    fn next_barrier_at(&self) -> Option<Instant> {
        let late = self.messages.values().map(|message| message.sent_at + LATE_US);
        let overdue = self.arrived.values().map(|arrived| arrived.at + arrived.timeout_us);
        let needed_at = match self.stage {
            Stage::Connected => late.chain(overdue).min()?,
            Stage::Interrupted => return None,
            Stage::Resuming => Instant(0),
        };
        let interval_us = LATE_US << self.barriers.len().saturating_sub(1).min(MAX_BARRIER_DOUBLINGS);
        Some(self.barriers.back().map_or(needed_at, |(_, sent_at)| needed_at.max(*sent_at + interval_us)))
    }

    /// Handles the reply to a barrier from the time `sent_at`, and returns the requests that it proves to be lost.
    fn on_barrier_returned(&mut self, sent_at: Instant, now: Instant) -> Vec<RequestId> {
        let lost = self.arrived.extract_if(.., |_, arrived| arrived.at + arrived.timeout_us <= sent_at);
        let lost: Vec<_> = lost.collect();
        if let Some(timeout_us) = lost.iter().map(|(_, arrived)| arrived.timeout_us).max() {
            self.set_timeout(timeout_us);
        }
        let timeout_us = self.slow_timeout_us.max(RESPONSE_TIMEOUT_US);
        // A message from the instant of the barrier may have followed it, but no row follows the first one of a connection.
        let is_resuming = std::mem::take(&mut self.stage) == Stage::Resuming;
        let has_left =
            |message: &Message| message.sent_at < sent_at || is_resuming && message.sent_at == sent_at;
        let left: Vec<_> =
            self.messages.iter().filter(|(_, message)| has_left(message)).map(|(id, _)| *id).collect();
        for id in left {
            if self.remove(id).is_some_and(|message| message.carrier == Carrier::Request) {
                self.arrived.insert(id, Arrived { at: now, timeout_us });
            }
        }
        lost.into_iter().map(|(id, _)| id).collect()
    }
}

impl StepContext {
    /// Records that the message `id` with `versions` is being sent to `peer`.
    pub fn record_in_transit(
        &mut self,
        peer: NodeId,
        id: RequestId,
        carrier: Carrier,
        versions: impl IntoIterator<Item = (KeyHash, Dot)>,
    ) {
        let sent_at = self.now.monotonic;
        let transit = self.transit.peers.entry(peer).or_default();
        transit.remove(id);
        if carrier != Carrier::Request && transit.messages.len() >= MAX_MESSAGES {
            return;
        }
        let versions: Vec<_> = versions.into_iter().collect();
        transit.versions.extend(versions.iter().map(|(hash, dot)| (*hash, *dot, id)));
        transit.messages.insert(id, Message { carrier, sent_at, versions });
        self.timers.set_if_earlier(&mut self.transit.timer, Some(sent_at + LATE_US), Timer::Barrier);
    }

    /// Records that a reply to `peer` has the versions `dots` in a row of `bytes` bytes. Returns `false` if it must not,
    /// because one of them is in transit.
    pub fn try_reply_with(&mut self, peer: NodeId, hash: KeyHash, dots: &[Dot], bytes: usize) -> bool {
        if self.transit.has_any(peer, hash, dots.iter().copied(), Copies::Lasting, self.now.monotonic) {
            return false;
        }
        // A copy of a partition has millions of small rows, and sends each once.
        if bytes > self.limits.large_value_bytes as usize {
            let id = self.next_request_id();
            self.record_in_transit(peer, id, Carrier::Notification, dots.iter().map(|dot| (hash, *dot)));
        }
        true
    }

    /// Sends a background request that has no rows. It ends with a reply, a failure or the end of the connection.
    pub fn send_request(&mut self, peer: NodeId, message: PeerMessage) -> RequestId {
        let id = self.next_request_id();
        self.record_in_transit(peer, id, Carrier::Request, []);
        self.send(peer, id, RESPONSE_TIMEOUT_US, message);
        id
    }

    /// Finds out what became of the messages for `peer`, if its connection was interrupted.
    pub fn resume_transit(&mut self, peer: NodeId) {
        if let Some(transit) = self.transit.peers.get_mut(&peer)
            && transit.stage == Stage::Interrupted
        {
            transit.stage = Stage::Resuming;
            self.send_barriers();
        }
    }

    /// Handles [`Timer::Barrier`].
    pub fn on_barrier_timer(&mut self) {
        self.transit.timer = None;
        self.send_barriers();
    }

    /// Sends the barriers that are due, and sets the timer for the next ones.
    fn send_barriers(&mut self) {
        let now = self.now.monotonic;
        for peer in self.transit.peers.keys().copied().collect::<Vec<_>>() {
            if self.transit.peers[&peer].next_barrier_at().is_some_and(|at| at <= now) {
                let id = self.next_request_id();
                self.send(peer, id, 0, PeerMessage::barrier());
                let barriers = &mut self.transit.peers.entry(peer).or_default().barriers;
                barriers.truncate(MAX_BARRIERS - 1);
                barriers.push_back((id, now));
            }
        }
        let due = self.transit.peers.values().filter_map(PeerTransit::next_barrier_at).min();
        self.timers.set_if_earlier(&mut self.transit.timer, due, Timer::Barrier);
    }

    /// Handles the reply `id` from `peer`. Returns `false` if it does not belong to a barrier.
    pub fn on_barrier_reply(&mut self, peer: NodeId, id: RequestId) -> bool {
        let Some(transit) = self.transit.peers.get_mut(&peer) else { return false };
        let Some(at) = transit.barriers.iter().position(|(barrier, _)| *barrier == id) else { return false };
        let (_, sent_at) = transit.barriers[at];
        transit.barriers.drain(..=at);
        for id in transit.on_barrier_returned(sent_at, self.now.monotonic) {
            self.stats.background_requests_lost += 1;
            self.failed_requests.push_back(FailedRequest { to: peer, id, error: ReplicaError::Timeout });
        }
        self.transit.has_released = true;
        self.wake_sender(peer);
        self.send_barriers();
        true
    }
}
