//! The streams of the messages that other nodes publish, and the detection of lost messages.
//!
//! Applications reload their state when they reconnect, because Redis loses a message only together with the connection.
//! A subscriber that may have missed a message must therefore be disconnected. A fragment is accepted only in order, and
//! only if there is memory for it. Any other is sent again, which leaves two ways to lose one:
//!
//! - Its sender has discarded it. The sender reports when, and if possible in which channel, it was published.
//! - Its sender has not finished the stream, and has restarted, left the cluster, or been unreachable for `PATIENCE`.
//!   Nothing is known about the messages then. Each of these events is reported once, so that subscribers can stay
//!   connected during a long outage.
//!
//! Runs are not numbered consecutively, so a run that follows a finished one goes unnoticed if it never connects.
//!
//! Senders state times as ages, so clocks need not agree. Time in transit makes a message seem more recent, which can only
//! add to the subscribers that receive it or are disconnected.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use gramme_base::NodeId;
use gramme_wire::peer::{AckStatus, Fragment, Position, StreamAck};
use tokio::time::Instant;

use crate::{MAX_PAYLOAD_BYTES, Message, PATIENCE, detach, memory_of};

/// The number of fragments after which a receiver sends an acknowledgment without being asked.
pub(crate) const FRAGMENTS_PER_ACK: u64 = 8;

/// What became of a message.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fate {
    Arrived,
    /// Only the channel is known.
    Lost,
}

/// A message whose subscribers have yet to be found.
pub(crate) struct Arrival {
    pub(crate) message: Message,
    /// The latest time at which it can have been published. It does not concern later subscribers.
    pub(crate) published_at: Instant,
    pub(crate) fate: Fate,
}

/// A message of which only the first fragments have arrived.
struct Partial {
    payload: Vec<u8>,
    length: usize,
    published_at: Instant,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Sender {
    #[default]
    Connected,
    UnreachableSince(Instant),
    /// Unreachable for so long that the subscribers were disconnected.
    GivenUp,
    /// Stopped after all of its messages had arrived.
    Finished,
}

#[derive(Default)]
struct Stream {
    sender: Sender,
    /// `None` for a member that has not announced its run.
    run: Option<u64>,
    run_started_at: Option<Instant>,
    /// The number of the next fragment to accept.
    next: u64,
    partial: Option<Partial>,
    /// Whether a fragment was refused for lack of memory, and has not been requested again.
    has_refused: bool,
}

/// The result of handling a [`Position`].
pub(crate) struct Comparison {
    pub(crate) ack: StreamAck,
    pub(crate) is_new_run: bool,
    /// The time up to which messages of any channel may have been lost.
    pub(crate) lost_until: Option<Instant>,
}

/// A request for the fragments that were refused.
pub(crate) struct Retry {
    pub(crate) node: NodeId,
    pub(crate) run: u64,
    pub(crate) ack: StreamAck,
}

/// The messages that wait to be matched against the subscriptions.
#[derive(Default)]
struct Queue {
    arrivals: VecDeque<Arrival>,
    bytes: usize,
}

impl Queue {
    fn push(&mut self, message: Message, published_at: Instant, fate: Fate) {
        self.bytes += memory_of(&message);
        self.arrivals.push_back(Arrival { message, published_at, fate });
    }
}

/// The streams of all other nodes.
pub(crate) struct Incoming {
    streams: BTreeMap<NodeId, Stream>,
    queue: Queue,
    /// The size in bytes from which no message is started. Only messages of several fragments wait for partial ones, so
    /// the memory can reach twice this size, and one message.
    max_bytes: usize,
    /// The number of fragments that were discarded before they had arrived.
    pub(crate) missed: u64,
}

impl Incoming {
    pub(crate) fn new(max_bytes: usize) -> Self {
        Self { streams: BTreeMap::new(), queue: Queue::default(), max_bytes, missed: 0 }
    }

    fn has_memory_for(&self, fragment: &Fragment) -> bool {
        let Some(length) = fragment.length.map(|length| length as usize) else { return true };
        let mut used = self.queue.bytes;
        if length > fragment.part.payload.len() {
            used +=
                self.streams.values().flat_map(|stream| &stream.partial).map(|it| it.length).sum::<usize>();
        }
        used < self.max_bytes && length <= MAX_PAYLOAD_BYTES
    }

    /// Accepts a fragment if it is the next one, and queues its message once that is complete.
    pub(crate) fn on_fragment(
        &mut self,
        from: NodeId,
        run: u64,
        fragment: &Fragment,
        has_subscribers: bool,
    ) -> Option<StreamAck> {
        let must_refuse = has_subscribers && !self.has_memory_for(fragment);
        let stream =
            self.streams.get_mut(&from).filter(|it| it.run == Some(run) && it.next == fragment.sequence)?;
        stream.has_refused = must_refuse;
        if must_refuse {
            return None;
        }
        if let Some(length) = fragment.length.map(|length| length as usize) {
            let published_at = ago(fragment.age_ms);
            stream.partial = has_subscribers.then(|| Partial {
                payload: Vec::with_capacity(length),
                length,
                published_at,
            });
        }
        // Without its start, a message is of no use. Any subscriber that it was meant for has been disconnected.
        if let Some(partial) = &mut stream.partial {
            partial.payload.extend_from_slice(&fragment.part.payload);
        }
        if let Some(whole) = stream.partial.take_if(|partial| partial.payload.len() >= partial.length) {
            let channel = Bytes::copy_from_slice(&fragment.part.channel);
            let message = Message { channel, payload: whole.payload.into(), ..fragment.part };
            self.queue.push(message, whole.published_at, Fate::Arrived);
        }
        stream.next = stream.next.saturating_add(1);
        let ack = StreamAck { next: stream.next, status: AckStatus::Received };
        stream.next.is_multiple_of(FRAGMENTS_PER_ACK).then_some(ack)
    }

    /// Compares a stream with its sender's position.
    pub(crate) fn on_position(&mut self, from: NodeId, run: u64, position: &Position) -> Comparison {
        let may_have_crashed =
            self.streams.get(&from).is_some_and(|stream| stream.sender != Sender::Finished);
        let stream = self.streams.entry(from).or_default();
        let is_new_run = stream.run != Some(run);
        let mut lost_until = None;
        if is_new_run {
            let started_at = ago(position.run_age_ms);
            // An older run returns if a process on a copy of the sender's directory has taken its place until now.
            let has_returned = stream.run_started_at > Some(started_at);
            lost_until = may_have_crashed.then(|| if has_returned { Instant::now() } else { started_at });
            *stream = Stream { run: Some(run), run_started_at: Some(started_at), ..Stream::default() };
        } else {
            self.missed = self.missed.saturating_add(position.first.saturating_sub(stream.next));
        }
        if stream.next < position.first {
            let published_at = ago(position.discarded_age_ms);
            if stream.next >= position.listed_from && self.queue.bytes < self.max_bytes {
                for lost in &position.channels {
                    self.queue.push(detach(lost), published_at, Fate::Lost);
                }
            } else {
                lost_until = lost_until.max(Some(published_at));
            }
            stream.next = position.first;
            stream.partial = None;
        }
        let status = if stream.next < position.sent {
            AckStatus::Resend
        } else if position.is_finished {
            stream.sender = Sender::Finished;
            AckStatus::Finished
        } else {
            AckStatus::Received
        };
        Comparison { ack: StreamAck { next: stream.next, status }, is_new_run, lost_until }
    }

    /// Updates which senders are reachable. Returns `true` if messages of any channel may have been lost until now.
    pub(crate) fn tick(&mut self, members: &[NodeId], is_connected: impl Fn(&NodeId) -> bool) -> bool {
        for member in members {
            self.streams.entry(*member).or_default();
        }
        let mut has_loss = false;
        self.streams.retain(|node, stream| {
            stream.sender = match stream.sender {
                Sender::Finished => Sender::Finished,
                _ if is_connected(node) => Sender::Connected,
                Sender::Connected => Sender::UnreachableSince(Instant::now()),
                Sender::UnreachableSince(since) if since.elapsed() >= PATIENCE => {
                    has_loss = true;
                    stream.partial = None;
                    Sender::GivenUp
                }
                unchanged @ (Sender::UnreachableSince(_) | Sender::GivenUp) => unchanged,
            };
            if members.contains(node) || is_connected(node) {
                return true;
            }
            // The node will never report what it has published since it was given up.
            has_loss |= stream.sender == Sender::GivenUp;
            matches!(stream.sender, Sender::UnreachableSince(_))
        });
        has_loss
    }

    pub(crate) fn has_arrivals(&self) -> bool {
        !self.queue.arrivals.is_empty()
    }

    pub(crate) fn pop(&mut self) -> Option<Arrival> {
        let arrival = self.queue.arrivals.pop_front()?;
        self.queue.bytes -= memory_of(&arrival.message);
        Some(arrival)
    }

    /// Returns the requests that spare the senders of refused fragments the wait for their next tick.
    pub(crate) fn take_retries(&mut self) -> Vec<Retry> {
        let retry = |(node, stream): (&NodeId, &mut Stream)| {
            let ack = StreamAck { next: stream.next, status: AckStatus::Resend };
            std::mem::take(&mut stream.has_refused).then_some(Retry { node: *node, run: stream.run?, ack })
        };
        self.streams.iter_mut().filter_map(retry).collect()
    }
}

/// Returns the latest time at which something can have happened that has the age `age_ms` at another node.
fn ago(age_ms: u64) -> Instant {
    let now = Instant::now();
    // The other node's clock may run faster.
    now.checked_sub(Duration::from_millis(age_ms - age_ms / 64)).unwrap_or(now)
}
