//! One direction of a QUIC connection over a link that is long, narrow or lossy.
//!
//! Such a link loses no messages. It delays them, possibly for much longer than any timeout, while the peer stays
//! connected. A message's time to live starts at its arrival, so it does not expire on the way.
//!
//! Each stream has a bounded send buffer. The link transmits one *flight* of bytes at a time, from the most urgent
//! stream that can send. If a flight or its acknowledgment is lost, only that stream waits, with exponential backoff.
//! As in `gramme_transport`, the time without any acknowledgment determines the peer's [`Liveness`].

use std::collections::VecDeque;

use gramme_wire::PeerMessage;
use gramme_wire::peer::Priority;
use rand::RngExt;

use crate::network::Packet;
use crate::random::Rng;

const FLIGHTS_PER_SECOND: u64 = 20;
/// The delay of the first retransmission in addition to the round trip, in microseconds.
const RETRANSMISSION_DELAY_US: u64 = 30_000;
const MAX_BACKOFF_DOUBLINGS: u32 = 6;
const LIVENESS_CHECK_INTERVAL_US: u64 = 200_000;
const SUSPECT_TIMEOUT_US: u64 = 600_000;
const UNRESPONSIVE_TIMEOUT_US: u64 = 1_000_000;
/// The maximum size of a reply that may fill a send buffer to twice its capacity, in bytes.
const MAX_SMALL_REPLY_BYTES: u64 = 1 << 10;
/// The size above which smaller messages overtake a message, in bytes.
const LARGE_FRAME_BYTES: usize = 64 << 10;
/// The size above which a message counts toward [`Link::row_bytes`]. Heartbeats, digests and ordinary patches are smaller.
const LARGE_ROW_BYTES: u64 = 8 << 10;

/// The properties of a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LinkConfig {
    /// The one-way latency, in microseconds.
    pub(crate) latency_us: u64,
    pub(crate) bytes_per_second: u64,
    /// The delay that a router adds to all streams while the link is saturated, in microseconds.
    pub(crate) router_queue_us: u64,
    /// The capacity of each stream's send buffer, in bytes.
    pub(crate) buffer_bytes: u64,
    pub(crate) loss_percent: u64,
}

impl Default for LinkConfig {
    fn default() -> Self {
        Self {
            latency_us: 0,
            bytes_per_second: 1 << 30,
            router_queue_us: 0,
            buffer_bytes: 8 << 20,
            loss_percent: 0,
        }
    }
}

impl LinkConfig {
    const fn transmission_us(&self, bytes: u64) -> u64 {
        bytes * 1_000_000 / self.bytes_per_second
    }
}

/// The streams of a connection, with the most urgent first.
#[derive(Clone, Copy, Debug)]
pub(crate) enum StreamKind {
    Control,
    Foreground,
    LargeForeground,
    Background,
    LargeBackground,
    /// The barriers, which overtake nothing.
    Barrier,
}

impl StreamKind {
    /// Returns the stream of a message whose encoding has `bytes` bytes.
    pub(crate) fn of(message: &PeerMessage, bytes: usize) -> Self {
        match (message.priority(), bytes > LARGE_FRAME_BYTES) {
            _ if message.is_barrier() => Self::Barrier,
            _ if message.is_control() => Self::Control,
            (Priority::Foreground, false) => Self::Foreground,
            (Priority::Foreground, true) => Self::LargeForeground,
            (Priority::Background, false) => Self::Background,
            (Priority::Background, true) => Self::LargeBackground,
        }
    }
}

/// The sender's view of its peer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Liveness {
    #[default]
    Responsive,
    Suspect,
    Unresponsive,
}

#[derive(Clone, Debug)]
struct QueuedPacket {
    packet: Packet,
    unsent_bytes: u64,
    /// The delay that the rest of the network adds, in microseconds.
    delay_us: u64,
}

/// A message that has left its send buffer.
#[derive(Debug)]
pub(crate) struct Arrival {
    pub(crate) at: u64,
    pub(crate) packet: Packet,
}

#[derive(Clone, Debug, Default)]
struct Stream {
    queue: VecDeque<QueuedPacket>,
    unsent_bytes: u64,
    /// The number of consecutive flights without an acknowledgment.
    losses: u32,
    retry_at: u64,
    last_arrival: u64,
}

impl Stream {
    fn has_work(&self) -> bool {
        !self.queue.is_empty() || self.losses > 0
    }

    /// Removes a flight of `bytes` that arrives at `at`, and returns the messages that it completes.
    fn deliver(&mut self, mut bytes: u64, at: u64) -> Vec<Arrival> {
        self.unsent_bytes -= bytes;
        let mut arrivals = Vec::new();
        while let Some(mut queued) = self.queue.pop_front() {
            if queued.unsent_bytes > bytes {
                queued.unsent_bytes -= bytes;
                self.queue.push_front(queued);
                break;
            }
            bytes -= queued.unsent_bytes;
            self.last_arrival = self.last_arrival.max(at + queued.delay_us);
            arrivals.push(Arrival { at: self.last_arrival, packet: queued.packet });
        }
        arrivals
    }
}

/// One direction of a connection.
#[derive(Clone, Debug, Default)]
pub(crate) struct Link {
    pub(crate) config: LinkConfig,
    /// The liveness of the peer at the last call of [`Self::transmit`].
    pub(crate) liveness: Liveness,
    /// The time of the scheduled call of [`Self::transmit`].
    pub(crate) timer: Option<u64>,
    /// The total size of the large messages that the link has accepted.
    pub(crate) row_bytes: u64,
    streams: [Stream; StreamKind::Barrier as usize + 1],
    /// The time at which the last flight has left the sender.
    free_at: u64,
    unacked_since: Option<u64>,
}

impl Link {
    /// Returns `true` if the link would neither delay a message nor has one to overtake, so messages can bypass it.
    pub(crate) fn is_transparent(&self, now: u64) -> bool {
        self.config == LinkConfig::default()
            && self.streams.iter().all(|stream| !stream.has_work() && stream.last_arrival <= now)
    }

    /// Closes the connection, which discards its unsent messages.
    pub(crate) fn close(&mut self) {
        *self = Self { config: self.config, row_bytes: self.row_bytes, ..Self::default() };
    }

    /// Queues a message that the rest of the network delays by `delay_us`. Returns `false` if its buffer is full.
    pub(crate) fn push(&mut self, kind: StreamKind, packet: Packet, delay_us: u64) -> bool {
        let stream = &mut self.streams[kind as usize];
        let bytes = packet.body.len() as u64;
        let factor = if packet.is_reply && bytes <= MAX_SMALL_REPLY_BYTES { 2 } else { 1 };
        if !stream.queue.is_empty() && stream.unsent_bytes + bytes > factor * self.config.buffer_bytes {
            return false;
        }
        self.row_bytes += if bytes > LARGE_ROW_BYTES { bytes } else { 0 };
        stream.unsent_bytes += bytes;
        stream.queue.push_back(QueuedPacket { packet, unsent_bytes: bytes, delay_us });
        true
    }

    /// Returns the time at which [`Self::transmit`] must be called next, or `None` if the link is idle.
    pub(crate) fn next_deadline(&self, now: u64) -> Option<u64> {
        let retry_at =
            self.streams.iter().filter(|stream| stream.has_work()).map(|stream| stream.retry_at).min()?;
        Some(retry_at.clamp(now, now + LIVENESS_CHECK_INTERVAL_US).max(self.free_at))
    }

    /// Transmits a flight if a stream can send, and updates the liveness. The flight is lost unless `is_open` is set.
    pub(crate) fn transmit(&mut self, now: u64, is_open: bool, rng: &mut Rng) -> Vec<Arrival> {
        let config = self.config;
        let backlog_us = config.transmission_us(self.streams.iter().map(|stream| stream.unsent_bytes).sum());
        let mut passes = || is_open && rng.random_range(0..100_u64) >= config.loss_percent;
        let mut arrivals = Vec::new();
        if let Some(stream) =
            self.streams.iter_mut().find(|stream| stream.has_work() && stream.retry_at <= now)
        {
            let bytes = stream.unsent_bytes.min(config.bytes_per_second / FLIGHTS_PER_SECOND);
            self.free_at = now + config.transmission_us(bytes);
            let is_delivered = passes();
            if is_delivered {
                let at = self.free_at + backlog_us.min(config.router_queue_us) + config.latency_us;
                arrivals = stream.deliver(bytes, at);
            }
            let is_acknowledged = is_delivered && passes();
            if is_acknowledged {
                stream.losses = 0;
                self.unacked_since = None;
            } else {
                let timeout_us = RETRANSMISSION_DELAY_US + 2 * config.latency_us;
                stream.retry_at = now + (timeout_us << stream.losses.min(MAX_BACKOFF_DOUBLINGS));
                stream.losses += 1;
                self.unacked_since.get_or_insert(now);
            }
        }
        self.liveness = match self.unacked_since.map_or(0, |since| now - since) {
            0..SUSPECT_TIMEOUT_US => Liveness::Responsive,
            SUSPECT_TIMEOUT_US..UNRESPONSIVE_TIMEOUT_US => Liveness::Suspect,
            _ => Liveness::Unresponsive,
        };
        arrivals
    }
}

#[cfg(test)]
mod tests {
    use gramme_step::RequestId;

    use super::*;
    use crate::random::fork;

    fn packet(id: u64, bytes: usize) -> Packet {
        let body = vec![0_u8; bytes].into();
        Packet { from: 0, to: 1, run_id: 0, id: RequestId(id), method: 0, is_reply: false, body }
    }

    fn drain(link: &mut Link, mut now: u64) -> Vec<Arrival> {
        let mut rng = fork(1, "test");
        let mut arrivals = Vec::new();
        while let Some(at) = link.next_deadline(now) {
            now = at;
            arrivals.extend(link.transmit(now, true, &mut rng));
        }
        arrivals
    }

    #[test]
    fn control_message_overtakes_full_buffer_but_not_router_queue() {
        let config = LinkConfig {
            bytes_per_second: 1_000,
            router_queue_us: 200_000,
            buffer_bytes: 10_000,
            ..LinkConfig::default()
        };
        let mut link = Link { config, ..Link::default() };
        assert!(link.push(StreamKind::Foreground, packet(1, 10_000), 0));
        assert!(!link.push(StreamKind::Foreground, packet(2, 10), 0));
        assert!(link.push(StreamKind::Control, packet(3, 10), 0));
        let arrivals = drain(&mut link, 0);
        assert_eq!((arrivals[0].packet.id.0, arrivals[0].at), (3, 210_000));
        assert!(arrivals[1].at > 10_000_000);
    }

    #[test]
    fn packet_loss_silences_peer_but_loses_no_message() {
        let config = LinkConfig { bytes_per_second: 1_000, loss_percent: 50, ..LinkConfig::default() };
        let mut link = Link { config, ..Link::default() };
        for id in 0..20 {
            assert!(link.push(StreamKind::Foreground, packet(id, 50), 0));
        }
        for (now, liveness) in
            [(0, Liveness::Responsive), (700_000, Liveness::Suspect), (1_100_000, Liveness::Unresponsive)]
        {
            assert!(link.transmit(now, false, &mut fork(1, "test")).is_empty());
            assert_eq!(link.liveness, liveness);
        }
        assert!(drain(&mut link, 1_100_000).iter().map(|arrival| arrival.packet.id.0).eq(0..20_u64));
        assert_eq!(link.liveness, Liveness::Responsive);
    }
}
