//! Limits the time for which requests queue on a congested connection.
//!
//! # Problem
//!
//! The send buffer and QUIC's windows are sized for a fast link, so a slow one needs minutes to drain them. Every request then
//! arrives after its sender has given up. When the link recovers, the peer receives all of them at once.
//!
//! # Design
//!
//! quinn does not report which data the peer has received, so pings travel among the frames of the foreground stream. The age
//! of the oldest unanswered ping is the *queue delay*. A request is refused while that exceeds half of its time to live. The
//! queue thus holds only the requests of that time, whatever the speed of the link.
//!
//! Large frames have their own queue, which the pings overtake. A request that expires there is dropped instead.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use crate::frame::{Frame, FrameHeader, Kind};

/// The method of these pings and their pongs. Those of liveness checks have the method 0.
pub(crate) const PING_METHOD: u16 = 1;
/// The minimum number of requests between two pings, so that a mostly idle connection needs few.
const REQUESTS_PER_PING: u64 = 8;
/// The maximum number of unanswered pings that are recorded.
const MAX_PINGS: usize = 1_024;
/// The delay up to which no request is refused, because it may be the round trip or a retransmission.
const TOLERATED_DELAY_MS: u64 = 1_000;

/// The queue delay of one stream. Times are in milliseconds since the connection was established.
#[derive(Debug, Default)]
pub(crate) struct QueueDelay {
    /// The send times of the unanswered pings, which are also their IDs.
    pings: Mutex<VecDeque<u64>>,
    /// The number of requests since the last ping. Refused ones count, so that a lost pong does not block the stream.
    requests: AtomicU64,
    delay_ms: AtomicU64,
}

impl QueueDelay {
    /// Returns `false` if the frame is a request that would wait for too long.
    pub(crate) fn admit(&self, header: &FrameHeader) -> bool {
        if header.kind != Kind::Request || header.ttl == 0 {
            return true;
        }
        self.requests.fetch_add(1, Ordering::Relaxed);
        let ttl_ms = u64::from(header.ttl) / 1_000;
        self.delay_ms.load(Ordering::Relaxed) <= TOLERATED_DELAY_MS.max(ttl_ms / 2)
    }

    /// Updates the delay, and passes a ping to `send` if one is due. `send` returns whether it has queued the ping.
    pub(crate) fn on_tick(&self, now_ms: u64, send: impl FnOnce(&Frame) -> bool) {
        let mut pings = self.pings.lock();
        let ping = Frame { method: PING_METHOD, ..Frame::control(Kind::Ping, now_ms) };
        if self.requests.load(Ordering::Relaxed) >= REQUESTS_PER_PING && send(&ping) {
            self.requests.store(0, Ordering::Relaxed);
            if pings.len() < MAX_PINGS {
                pings.push_back(now_ms);
            }
        }
        self.update(&pings, now_ms);
    }

    /// Records that the peer has read the stream up to the ping from `sent_ms`.
    pub(crate) fn on_pong(&self, sent_ms: u64, now_ms: u64) {
        let mut pings = self.pings.lock();
        while pings.pop_front_if(|ping| *ping <= sent_ms).is_some() {}
        self.update(&pings, now_ms);
    }

    fn update(&self, pings: &VecDeque<u64>, now_ms: u64) {
        let delay_ms = pings.front().map_or(0, |oldest| now_ms.saturating_sub(*oldest));
        self.delay_ms.store(delay_ms, Ordering::Relaxed);
    }
}
