//! The stream of the messages that this node publishes.
//!
//! A connection loses frames when it is full or replaced, and a large frame can be overtaken. Messages are therefore
//! split into small, numbered fragments, which stay in one log until all nodes have acknowledged them.
//!
//! As long as a node has not acknowledged everything, each tick sends it a [`Position`]. That follows the fragments on
//! the connection, so the node can tell whether any are missing, even the last ones, and asks for them again. An idle
//! node sends nothing.
//!
//! The log is bounded. If it is full, publishers wait for the connected nodes, but not for a fragment that is older
//! than `PATIENCE`. A node that needs a discarded fragment learns its channel from the next `Position`. A crashed node
//! delays publishers only until the transport reports it as unresponsive, because the driver then removes its link.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use gramme_base::NodeId;
use gramme_wire::PeerMessage;
use gramme_wire::peer::{AckStatus, Fragment, Position, Publish, StreamAck, StreamEvent};
use tokio::time::Instant;

use crate::incoming::FRAGMENTS_PER_ACK;
use crate::{Link, Message, PATIENCE, memory_of};

/// The maximum payload of a fragment, in bytes. The transport keeps only frames of up to 64 KiB in order.
const FRAGMENT_BYTES: usize = 16 << 10;
/// The maximum memory of the channels in a [`Position`], in bytes.
const MAX_LISTED_BYTES: usize = 48 << 10;
/// The number of unacknowledged fragments that even a congested connection gets, so that repairs cannot stop the stream.
const MIN_WINDOW: u64 = 2 * FRAGMENTS_PER_ACK;
/// Replaces `PATIENCE` for a node whose network is degraded. It is enough for one that has already recovered.
const LOSSY_PATIENCE: Duration = Duration::from_millis(200);
/// The maximum time for which a stopping node waits for acknowledgments.
const FINISH_TIMEOUT: Duration = Duration::from_secs(2);

struct Entry {
    /// The length of the whole payload, if this is the message's first fragment.
    length: Option<u32>,
    part: Message,
    published_at: Instant,
}

/// The fragments that other nodes may still need.
struct Log {
    run: u64,
    started_at: Instant,
    /// The time from which nothing is appended, because the node is stopping.
    finished_at: Option<Instant>,
    entries: VecDeque<Entry>,
    /// The number of the first entry.
    first: u64,
    /// The time at which the fragment before `first` was published.
    discarded_at: Instant,
    bytes: usize,
}

impl Log {
    fn end(&self) -> u64 {
        self.first + self.entries.len() as u64
    }

    fn get(&self, sequence: u64) -> Option<&Entry> {
        self.entries.get(sequence.checked_sub(self.first)? as usize)
    }

    fn send(&self, link: &dyn Link, event: StreamEvent) -> bool {
        link.try_send(&PeerMessage::Publish(Publish { run: self.run, event }))
    }
}

/// The progress of one other node through the log.
struct Cursor {
    link: Option<Arc<dyn Link>>,
    /// The number of the next fragment to send.
    sent: u64,
    /// The number of the first fragment that the node has not acknowledged.
    acked: u64,
    /// The node's last reply, or `None` if it may not know this run.
    status: Option<AckStatus>,
    listed_from: u64,
    /// The channels of the discarded fragments from `listed_from` on.
    channels: Vec<Message>,
}

impl Cursor {
    const fn new(first: u64) -> Self {
        Self { link: None, sent: first, acked: first, status: None, listed_from: first, channels: Vec::new() }
    }

    /// Sends as many fragments as the connection takes. After a gap, it sends none until the node has confirmed the gap.
    fn send_fragments(&mut self, log: &Log) {
        let Some(link) = self.link.as_deref() else { return };
        while let Some(Entry { length, part, published_at }) = log.get(self.sent) {
            if self.sent >= self.acked + MIN_WINDOW && link.is_congested() {
                return;
            }
            let sequence = self.sent;
            let age_ms = ms_since(*published_at);
            let fragment = Fragment { sequence, age_ms, length: *length, part: part.clone() };
            if !log.send(link, StreamEvent::Fragment(fragment)) {
                return;
            }
            self.sent += 1;
        }
    }

    /// Returns `true` if the node is not connected, or knows everything about the log.
    fn is_settled(&self, log: &Log) -> bool {
        let expected = if log.finished_at.is_some() { AckStatus::Finished } else { AckStatus::Received };
        self.link.is_none() || (self.acked == log.end() && self.status == Some(expected))
    }

    fn send_position(&self, log: &Log) {
        let Some(link) = self.link.as_deref() else { return };
        let position = Position {
            first: log.first,
            sent: self.sent,
            is_finished: log.finished_at.is_some() && self.sent == log.end(),
            run_age_ms: ms_since(log.started_at),
            discarded_age_ms: ms_since(log.discarded_at),
            listed_from: self.listed_from,
            channels: self.channels.clone(),
        };
        log.send(link, StreamEvent::Position(position));
    }

    /// Announces this run to a node that may have restarted.
    fn announce(&mut self, log: &Log) {
        self.status = None;
        self.send_position(log);
    }

    /// Records that the fragment `sequence` is discarded.
    fn on_discard(&mut self, sequence: u64, part: &Message) {
        if self.acked <= sequence {
            let channel = Message { channel: part.channel.clone(), payload: Bytes::new(), ..*part };
            if self.channels.contains(&channel) {
                return;
            }
            self.channels.push(channel);
            if self.channels.iter().map(memory_of).sum::<usize>() <= MAX_LISTED_BYTES {
                return;
            }
        }
        self.channels.clear();
        self.listed_from = sequence + 1;
    }
}

fn ms_since(instant: Instant) -> u64 {
    instant.elapsed().as_millis() as u64
}

/// The log, and the progress of each other node.
pub(crate) struct Outgoing {
    log: Log,
    /// The size at which the log is full, in bytes. One message of any size can exceed it.
    max_bytes: usize,
    cursors: BTreeMap<NodeId, Cursor>,
    /// The nodes whose network is degraded.
    pub(crate) lossy: Vec<NodeId>,
    /// The number of fragments that were discarded although a connected node needed them.
    pub(crate) dropped: u64,
}

impl Outgoing {
    pub(crate) fn new(run: u64, max_bytes: usize) -> Self {
        let now = Instant::now();
        let entries = VecDeque::new();
        let log =
            Log { run, started_at: now, finished_at: None, entries, first: 0, discarded_at: now, bytes: 0 };
        Self { log, max_bytes, cursors: BTreeMap::new(), lossy: Vec::new(), dropped: 0 }
    }

    pub(crate) fn links(&self) -> BTreeMap<NodeId, Arc<dyn Link>> {
        self.cursors.iter().filter_map(|(node, cursor)| Some((*node, cursor.link.clone()?))).collect()
    }

    pub(crate) fn link(&self, node: NodeId) -> Option<Arc<dyn Link>> {
        self.cursors.get(&node)?.link.clone()
    }

    pub(crate) fn set_links(&mut self, mut links: BTreeMap<NodeId, Arc<dyn Link>>) {
        self.add_cursors(links.keys());
        for (node, cursor) in &mut self.cursors {
            if std::mem::replace(&mut cursor.link, links.remove(node)).is_none() {
                cursor.announce(&self.log);
            }
        }
    }

    fn add_cursors<'a>(&mut self, nodes: impl Iterator<Item = &'a NodeId>) {
        for node in nodes {
            self.cursors.entry(*node).or_insert_with(|| Cursor::new(self.log.first));
        }
    }

    /// Appends a message and starts to send it. Returns `false` if the publisher must wait.
    pub(crate) fn try_append(&mut self, message: &Message) -> bool {
        self.discard(self.max_bytes);
        if self.log.bytes >= self.max_bytes || self.log.finished_at.is_some() {
            return false;
        }
        // Copy the bytes, because they may be part of a much larger buffer.
        let channel = Bytes::copy_from_slice(&message.channel);
        let length = message.payload.len();
        let published_at = Instant::now();
        for start in (0..length.max(1)).step_by(FRAGMENT_BYTES) {
            let payload = Bytes::copy_from_slice(&message.payload[start..length.min(start + FRAGMENT_BYTES)]);
            let part = Message { channel: channel.clone(), payload, ..*message };
            self.log.bytes += memory_of(&part);
            self.log.entries.push_back(Entry {
                length: (start == 0).then_some(length as u32),
                part,
                published_at,
            });
        }
        for cursor in self.cursors.values_mut() {
            cursor.send_fragments(&self.log);
        }
        true
    }

    /// Discards the fragments that are not worth keeping. Space is needed while the log has at least `max_bytes`.
    fn discard(&mut self, max_bytes: usize) {
        let log = &mut self.log;
        while let Some(entry) = log.entries.front() {
            let is_full = log.bytes >= max_bytes;
            let age = entry.published_at.elapsed();
            let mut behind = self.cursors.iter().filter(|(_, cursor)| cursor.acked <= log.first);
            let mut connected = behind.clone().filter(|(_, cursor)| cursor.link.is_some()).peekable();
            if connected.peek().is_some() {
                let patience = |node| if self.lossy.contains(node) { LOSSY_PATIENCE } else { PATIENCE };
                let is_awaited = connected.any(|(node, _)| age < patience(node));
                if !is_full || is_awaited {
                    return;
                }
                self.dropped += 1;
            } else if behind.next().is_some() && !is_full && age < PATIENCE {
                return;
            }
            for cursor in self.cursors.values_mut() {
                cursor.on_discard(log.first, &entry.part);
            }
            log.bytes -= memory_of(&entry.part);
            log.discarded_at = entry.published_at;
            log.first += 1;
            log.entries.pop_front();
        }
    }

    pub(crate) fn on_ack(&mut self, from: NodeId, run: u64, ack: &StreamAck) {
        let Some(cursor) = self.cursors.get_mut(&from).filter(|_| run == self.log.run) else { return };
        let next = ack.next;
        if next > self.log.end() {
            // This process was reverted to a memory snapshot, and the node would drop the fragments before `next`.
            self.log.run = run.wrapping_add(next);
            self.log.started_at = Instant::now();
            for cursor in self.cursors.values_mut() {
                cursor.announce(&self.log);
            }
            return;
        }
        (cursor.acked, cursor.sent) = match ack.status {
            AckStatus::Resend => (next, next),
            AckStatus::Received | AckStatus::Finished => (cursor.acked.max(next), cursor.sent.max(next)),
        };
        cursor.status = Some(ack.status);
        cursor.send_fragments(&self.log);
        self.discard(usize::MAX);
    }

    pub(crate) fn on_restart(&mut self, node: NodeId) {
        if let Some(cursor) = self.cursors.get_mut(&node) {
            cursor.announce(&self.log);
        }
    }

    pub(crate) fn tick(&mut self, members: &[NodeId]) {
        self.cursors.retain(|node, cursor| cursor.link.is_some() || members.contains(node));
        self.add_cursors(members.iter());
        self.discard(usize::MAX);
        self.remind();
    }

    fn remind(&mut self) {
        for cursor in self.cursors.values_mut().filter(|cursor| !cursor.is_settled(&self.log)) {
            cursor.send_fragments(&self.log);
            cursor.send_position(&self.log);
        }
    }

    /// Ends the stream. Returns `true` once all connected nodes have confirmed that, or the time is up.
    pub(crate) fn finish(&mut self) -> bool {
        if self.log.finished_at.is_none() {
            self.log.finished_at = Some(Instant::now());
            self.remind();
        }
        self.cursors.values().all(|cursor| cursor.is_settled(&self.log))
            || self.log.finished_at.is_some_and(|at| at.elapsed() >= FINISH_TIMEOUT)
    }
}
