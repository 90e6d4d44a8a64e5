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
        self.cubic.on_ack(now, sent, bytes, app_limited, rtt);
    }

    fn on_end_acks(&mut self, now: Instant, in_flight: u64, app_limited: bool, largest_acked: Option<u64>) {
        self.in_flight_bytes = in_flight;
        self.silences = 0;
        self.cubic.on_end_acks(now, in_flight, app_limited, largest_acked);
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, is_persistent: bool, lost_bytes: u64) {
        self.in_flight_bytes = self.in_flight_bytes.saturating_sub(lost_bytes);
        if self.reachable_since.is_some_and(|since| sent > since) {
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
