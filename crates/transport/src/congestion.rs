//! CUBIC congestion control, with a limit on the time for which a connection is silent.
//!
//! # Problem
//!
//! While data waits for a full congestion window, quinn sends no acknowledgments either. If that happens at both ends,
//! each waits for the other until its probe timeout. The wait then counts as a round trip, which lengthens the next
//! timeout. On a narrow link, the connection is soon silent for seconds, and a healthy peer is reported as down.
//!
//! # Design
//!
//! After [`MAX_SILENCE`] without sending, the window admits one more packet. It carries the pending acknowledgments and
//! control frames. The resulting minimum rate is that of CUBIC's minimum window at a round trip of twice that time.
//!
//! A node dials a peer throughout an outage, so the next connection begins with lost packets. They are no sign of congestion, but
//! would end the slow start, and a distant peer's window would then need many seconds to grow. Losses therefore count only from
//! the first packet that has arrived.
//!
//! A long path can also lose packets without being congested, and CUBIC then uses a fraction of it. A loss is therefore ignored while
//! losses are rare and the round trip shows no queue. quinn's BBR is no alternative, because its window grows without bound on a
//! lightly loaded connection (quinn-rs/quinn#2798).

use std::any::Any;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quinn::congestion::{Controller, ControllerFactory, Cubic};
use quinn_proto::RttEstimator;

/// This is shorter than the interval of liveness checks, whose pings make quinn look at the window again.
const MAX_SILENCE: Duration = Duration::from_millis(150);
/// The number of unacknowledged extra packets after which QUIC's probe timeout takes over. Each packet restarts that
/// timeout, and only its small probes pass a path whose MTU has shrunk.
const MAX_EXTRA_PACKETS: u32 = 10;

/// The shortest round trip at which a loss can be ignored. CUBIC recovers quickly on shorter paths, whose queues are hard to see.
const LONG_PATH: Duration = Duration::from_millis(10);
/// The percentage of lost bytes from which every loss counts as congestion.
const MAX_IGNORED_LOSS_PERCENT: u64 = 3;
/// The number of recent bytes to which that percentage refers, within a factor of two.
const LOSS_WINDOW_BYTES: u64 = 1 << 19;

/// The evidence on whether a path is congested.
#[derive(Clone, Copy, Debug)]
struct PathEvidence {
    acked_bytes: u64,
    lost_bytes: u64,
    /// Whether the path is long, and its latest round trips exceed the shortest by less than a sixteenth.
    is_long_and_empty: bool,
}

impl PathEvidence {
    /// The first losses must not look frequent.
    const INITIAL: Self =
        Self { acked_bytes: LOSS_WINDOW_BYTES / 2, lost_bytes: 0, is_long_and_empty: false };

    fn record_ack(&mut self, bytes: u64, shortest: Duration, current: Duration) {
        self.is_long_and_empty = shortest >= LONG_PATH && current < shortest + shortest / 16;
        self.acked_bytes += bytes;
        if self.acked_bytes > LOSS_WINDOW_BYTES {
            self.acked_bytes /= 2;
            self.lost_bytes /= 2;
        }
    }

    /// Records a congestion event, and returns `true` if it may have another cause. One without lost bytes is a router's signal.
    const fn record_loss(&mut self, bytes: u64) -> bool {
        self.lost_bytes += bytes;
        self.is_long_and_empty
            && bytes > 0
            && 100 * self.lost_bytes < MAX_IGNORED_LOSS_PERCENT * self.acked_bytes
    }
}

/// Creates the congestion controller of each connection.
pub(crate) struct MinRateCubicFactory;

impl ControllerFactory for MinRateCubicFactory {
    fn build(self: Arc<Self>, now: Instant, mtu: u16) -> Box<dyn Controller> {
        let cubic = Cubic::new(Arc::default(), now, mtu);
        Box::new(MinRateCubic {
            cubic,
            mtu,
            in_flight_bytes: 0,
            sent_at: now,
            silences: 0,
            reachable_since: None,
            evidence: PathEvidence::INITIAL,
        })
    }
}

#[derive(Clone)]
struct MinRateCubic {
    cubic: Cubic,
    mtu: u16,
    /// An estimate of quinn's count, which is reported only with acknowledgments.
    in_flight_bytes: u64,
    sent_at: Instant,
    /// The number of packets since the last acknowledgment that were sent after [`MAX_SILENCE`].
    silences: u32,
    /// The time at which the first acknowledged packet was sent.
    reachable_since: Option<Instant>,
    evidence: PathEvidence,
}

impl Controller for MinRateCubic {
    fn window(&self) -> u64 {
        let window = self.cubic.window();
        let with_next_packet = self.in_flight_bytes + u64::from(self.mtu) + 1;
        // quinn uses Tokio's clock, which tests can pause.
        if with_next_packet > window
            && self.silences < MAX_EXTRA_PACKETS
            && tokio::time::Instant::from_std(self.sent_at).elapsed() >= MAX_SILENCE
        {
            return with_next_packet;
        }
        window
    }

    fn on_sent(&mut self, now: Instant, bytes: u64, last_packet_number: u64) {
        self.in_flight_bytes += bytes;
        self.silences = self.silences.saturating_add(u32::from(now - self.sent_at >= MAX_SILENCE));
        self.sent_at = now;
        self.cubic.on_sent(now, bytes, last_packet_number);
    }

    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, app_limited: bool, rtt: &RttEstimator) {
        self.reachable_since.get_or_insert(sent);
        self.evidence.record_ack(bytes, rtt.min(), rtt.get());
        self.cubic.on_ack(now, sent, bytes, app_limited, rtt);
    }

    fn on_end_acks(&mut self, now: Instant, in_flight: u64, app_limited: bool, largest_acked: Option<u64>) {
        self.in_flight_bytes = in_flight;
        self.silences = 0;
        self.cubic.on_end_acks(now, in_flight, app_limited, largest_acked);
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, is_persistent: bool, lost_bytes: u64) {
        self.in_flight_bytes = self.in_flight_bytes.saturating_sub(lost_bytes);
        if self.reachable_since.is_some_and(|since| sent > since)
            && (is_persistent || !self.evidence.record_loss(lost_bytes))
        {
            self.cubic.on_congestion_event(now, sent, is_persistent, lost_bytes);
        }
    }

    fn on_mtu_update(&mut self, mtu: u16) {
        self.mtu = mtu;
        self.cubic.on_mtu_update(mtu);
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(self.clone())
    }

    fn initial_window(&self) -> u64 {
        self.cubic.initial_window()
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PACKET_BYTES: u64 = 1_400;

    /// Returns the share of the losses that are ignored if every `period`th packet is lost.
    fn ignored_percent(period: u64, shortest_ms: u64, current_ms: u64) -> usize {
        let mut evidence = PathEvidence::INITIAL;
        let lose_one = |_: &u32| {
            for _ in 1..period {
                evidence.record_ack(
                    PACKET_BYTES,
                    Duration::from_millis(shortest_ms),
                    Duration::from_millis(current_ms),
                );
            }
            evidence.record_loss(PACKET_BYTES)
        };
        (0..1_000).filter(lose_one).count() / 10
    }

    #[test]
    fn only_rare_losses_on_long_empty_path_are_ignored() {
        assert_eq!(ignored_percent(100, 150, 152), 100);
        assert_eq!(ignored_percent(100, 150, 165), 0);
        assert_eq!(ignored_percent(100, 2, 2), 0);
        assert!(ignored_percent(20, 150, 152) <= 1);
    }
}
