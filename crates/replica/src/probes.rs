//! Measures the delay of the links to other members, for `cluster/src/degradation.rs`.
//!
//! The latency of requests cannot be used, because it includes the peer's disk. Heartbeats are too rare to show moderate
//! packet loss, and overtake the data that waits for a congested link. Shard 0 therefore sends probes among the requests.
//! Their rate does not grow with the cluster, and an idle cluster sends none.

use std::collections::BTreeMap;

use gramme_cluster::ClusterState;
use gramme_gossip::MemberState;
use gramme_ring::NodeId;
use gramme_step::{Instant, RequestId, StepContext, Timer};
use gramme_wire::PeerMessage;
use gramme_wire::peer::Probe;

/// The interval between two rounds of probes, in microseconds.
const PROBE_INTERVAL_US: u64 = 100_000;
/// The maximum number of peers in one round.
const PEERS_PER_ROUND: usize = 8;
const PROBE_TTL_US: u64 = 5_000_000;
/// The number of round trips that a probe may take on a healthy link. One retransmission needs more than two.
const ALLOWED_ROUND_TRIPS: u64 = 3;
/// The longest delay that distance explains, in microseconds.
const MAX_ALLOWED_US: u64 = 900_000;

/// The probes of one link.
#[derive(Debug, Default)]
struct Link {
    /// The time of the first probe since the latest echo.
    unanswered_since: Option<Instant>,
    /// The longest round trip since the previous sample, in microseconds.
    longest_us: u64,
    /// The shortest round trip since the previous sample, and in the interval before it, in microseconds.
    shortest_us: [Option<u64>; 2],
}

impl Link {
    fn take_sample(&mut self, now: Instant) -> u64 {
        let waiting_us = self.unanswered_since.map_or(0, |since| now.since(since));
        let distance_us = self.shortest_us.into_iter().flatten().min().unwrap_or(0);
        self.shortest_us = [None, self.shortest_us[0]];
        let allowed_us = MAX_ALLOWED_US.min(ALLOWED_ROUND_TRIPS * distance_us);
        std::mem::take(&mut self.longest_us).max(waiting_us).saturating_sub(allowed_us)
    }
}

/// The probes of all links.
#[derive(Debug, Default)]
pub(crate) struct Probes {
    links: BTreeMap<NodeId, Link>,
    /// The position of the next round in `links`.
    cursor: usize,
    timer: Option<Instant>,
}

impl Probes {
    /// Returns the longest delay of each link since the previous call, in microseconds, without that of its distance.
    pub(crate) fn take_samples(&mut self, now: Instant) -> BTreeMap<NodeId, u64> {
        self.links.iter_mut().map(|(node, link)| (*node, link.take_sample(now))).collect()
    }

    /// Chooses the peers to probe until the next call.
    pub(crate) fn select_peers(&mut self, cx: &mut StepContext, cluster: &ClusterState) {
        let mut previous = std::mem::take(&mut self.links);
        if !cluster.is_active(cx) {
            return;
        }
        for node in cluster.map.others(cx.local_id()) {
            if cluster.peers.state(node) == MemberState::Alive {
                self.links.insert(node, previous.remove(&node).unwrap_or_default());
            }
        }
        self.set_timer(cx);
    }

    fn set_timer(&mut self, cx: &mut StepContext) {
        // A single link cannot be compared with another.
        let at = (self.links.len() > 1).then(|| cx.now.monotonic + PROBE_INTERVAL_US);
        cx.timers.set_if_earlier(&mut self.timer, at, Timer::Probe);
    }

    /// Sends the next round of probes.
    pub(crate) fn on_timer(&mut self, cx: &mut StepContext) {
        let now = cx.now.monotonic;
        for (node, link) in self.links.iter_mut().skip(self.cursor).take(PEERS_PER_ROUND) {
            link.unanswered_since.get_or_insert(now);
            let id = cx.next_request_id();
            cx.send(*node, id, PROBE_TTL_US, PeerMessage::Probe(Probe { sent_at_us: now.0, is_echo: false }));
        }
        self.cursor += PEERS_PER_ROUND;
        if self.cursor >= self.links.len() {
            self.cursor = 0;
        }
        self.timer = None;
        self.set_timer(cx);
    }

    /// Echoes a peer's probe, or records the round trip of an echo.
    pub(crate) fn on_message(&mut self, cx: &mut StepContext, from: NodeId, id: RequestId, probe: &Probe) {
        if !probe.is_echo {
            return cx.send(from, id, PROBE_TTL_US, PeerMessage::Probe(Probe { is_echo: true, ..*probe }));
        }
        let Some(link) = self.links.get_mut(&from) else { return };
        let round_trip_us = cx.now.monotonic.since(Instant(probe.sent_at_us));
        link.unanswered_since = None;
        link.longest_us = link.longest_us.max(round_trip_us);
        link.shortest_us[0] = Some(link.shortest_us[0].unwrap_or(u64::MAX).min(round_trip_us));
    }
}
