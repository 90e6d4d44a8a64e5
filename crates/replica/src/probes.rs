//! Measures the delay of the links to other members, for `cluster/src/link.rs` and `degradation.rs`.
//!
//! The latency of requests cannot be used, because it includes the peer's disk. Heartbeats are too rare to show moderate
//! packet loss, and overtake the data that waits for a congested link. Shard 0 therefore sends probes among the requests.
//! Their rate does not grow with the cluster, and an idle cluster sends none.

use std::collections::BTreeMap;

use gramme_cluster::{ClusterState, ProbeSamples};
use gramme_ring::NodeId;
use gramme_step::{Instant, RequestId, StepContext, Timer};
use gramme_wire::PeerMessage;
use gramme_wire::peer::Probe;

/// The interval between two rounds of probes, in microseconds.
const PROBE_INTERVAL_US: u64 = 100_000;
/// The maximum number of peers in one round.
const PEERS_PER_ROUND: usize = 8;
const PROBE_TTL_US: u64 = 5_000_000;

/// The probes of one link.
#[derive(Debug, Default)]
struct LinkProbes {
    /// The time of the first probe since the latest echo.
    unanswered_since: Option<Instant>,
    /// The round trips since the previous heartbeat.
    samples: ProbeSamples,
}

impl LinkProbes {
    fn take_samples(&mut self, now: Instant) -> ProbeSamples {
        if let Some(since) = self.unanswered_since {
            self.samples.record_wait(now.since(since));
        }
        std::mem::take(&mut self.samples)
    }
}

/// The probes of all links.
#[derive(Debug, Default)]
pub(crate) struct Probes {
    links: BTreeMap<NodeId, LinkProbes>,
    /// The position of the next round in `links`.
    cursor: usize,
    timer: Option<Instant>,
}

impl Probes {
    /// Returns the round trips of each link since the previous call.
    pub(crate) fn take_samples(&mut self, now: Instant) -> BTreeMap<NodeId, ProbeSamples> {
        self.links.iter_mut().map(|(node, link)| (*node, link.take_samples(now))).collect()
    }

    /// Chooses the peers to probe until the next call.
    pub(crate) fn select_peers(&mut self, cx: &mut StepContext, cluster: &ClusterState) {
        let mut previous = std::mem::take(&mut self.links);
        if !cluster.is_active(cx) {
            return;
        }
        for node in cluster.map.others(cx.local_id()) {
            if cluster.link(node).is_alive() {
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
        link.samples.record_echo(round_trip_us);
    }
}
