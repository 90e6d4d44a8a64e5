//! Answers how far and how usable a peer is, and defines all thresholds for its distance.
//!
//! # Problem
//!
//! Reads, repairs and the detection of slow links all depend on the distance of a peer. The latency of their own requests is a
//! poor estimate of it, because that includes the peer's disk and queues, and each caller would reach another verdict.
//!
//! # Design
//!
//! Load can only lengthen a round trip, so the distance is the shortest recent one. There are three sources:
//!
//! - **Heartbeats** arrive even in an idle cluster, and overtake the data that waits for a congested link. A new process gets
//!   its first sample as soon as it connects. A sample is too long by the allowance for clock drift: a thousandth of the time
//!   for which the peer held the echo, or usually up to 1 ms.
//! - **Probes** are exact and up to ten times as frequent, but only an active cluster of at least three nodes sends them.
//! - **Reads** are far more frequent still, but include the disk. A read can therefore only prove that a peer is near.
//!
//! On a loaded node, all round trips of several seconds can exceed [`NEAR_US`]. Local gets must continue then, because they
//! are the cheapest reads. One short round trip therefore makes a peer near until its connection is lost.

use std::collections::BTreeMap;

use gramme_gossip::MemberState;
use gramme_ring::{Layout, NodeId};
use gramme_wire::peer::{Degradation, DiskPressure};

use crate::peers::Peers;

/// The round trip below which a peer is [near](Link::is_near), in microseconds.
const NEAR_US: u64 = 3_000;
/// The round trip from which a peer in another zone is [distant](Link::is_distant), in microseconds.
const DISTANT_US: u64 = 10_000;
/// The round trip from which a peer is [far](Link::is_far), in microseconds.
const FAR_US: u64 = 40_000;
/// The limit of [`Link::capped_round_trip_us`], in microseconds.
const ROUND_TRIP_CAP_US: u64 = 250_000;
/// The number of round trips that a probe may take on a healthy link. One retransmission needs more than two.
const ALLOWED_ROUND_TRIPS: u64 = 3;
/// The longest delay of a probe that distance explains, in microseconds.
const MAX_ALLOWED_US: u64 = 900_000;
/// The number of heartbeats whose round trips count. One or two late ones do not change the distance.
const HEARTBEAT_WINDOW: usize = 3;

/// The round trips of the probes to one peer during one heartbeat interval.
#[derive(Clone, Copy, Debug, Default)]
pub struct ProbeSamples {
    shortest_us: Option<u64>,
    longest_us: u64,
}

impl ProbeSamples {
    /// Records the round trip of a probe, in microseconds.
    pub fn record_echo(&mut self, round_trip_us: u64) {
        self.shortest_us = Some(self.shortest_us.unwrap_or(u64::MAX).min(round_trip_us));
        self.record_wait(round_trip_us);
    }

    /// Records that a probe has been unanswered for `waited_us` microseconds.
    pub fn record_wait(&mut self, waited_us: u64) {
        self.longest_us = self.longest_us.max(waited_us);
    }
}

/// The recent round trips to one peer, in microseconds and newest first.
#[derive(Debug, Default)]
struct RoundTrips {
    heartbeats_us: [Option<u64>; HEARTBEAT_WINDOW],
    /// The shortest probe of each of the last two heartbeat intervals. With more, a longer route would look like a slow link
    /// for long enough to degrade the peer.
    probes_us: [Option<u64>; 2],
    /// The shortest round trip of any kind since the connection was last lost.
    best_us: Option<u64>,
}

impl RoundTrips {
    fn record_bound(&mut self, round_trip_us: u64) {
        self.best_us = Some(self.best_us.unwrap_or(u64::MAX).min(round_trip_us));
    }

    fn shortest_recent_us(&self) -> Option<u64> {
        self.heartbeats_us.into_iter().chain(self.probes_us).flatten().min()
    }
}

/// The measurements from which each [`Link`] is derived.
#[derive(Debug)]
pub struct Links {
    pub(crate) local_id: NodeId,
    /// The disk pressure that this node reports in its heartbeats.
    pub local_disk_pressure: DiskPressure,
    round_trips: BTreeMap<NodeId, RoundTrips>,
}

impl Links {
    pub(crate) const fn new(local_id: NodeId) -> Self {
        Self { local_id, local_disk_pressure: DiskPressure::Normal, round_trips: BTreeMap::new() }
    }

    /// Records the round trip of a heartbeat, in microseconds.
    pub fn record_heartbeat(&mut self, peer: NodeId, round_trip_us: u64) {
        let round_trips = self.round_trips.entry(peer).or_default();
        round_trips.heartbeats_us.rotate_right(1);
        round_trips.heartbeats_us[0] = Some(round_trip_us);
        round_trips.record_bound(round_trip_us);
    }

    /// Records the latency of a request in microseconds, which is an upper bound on the round trip.
    pub fn record_reply(&mut self, peer: NodeId, latency_us: u64) {
        self.round_trips.entry(peer).or_default().record_bound(latency_us);
    }

    /// Records the probes of one heartbeat interval. Returns the longest delay of each probed link beyond what its distance
    /// explains, in microseconds.
    pub(crate) fn record_probes(&mut self, probes: &BTreeMap<NodeId, ProbeSamples>) -> BTreeMap<NodeId, u64> {
        for round_trips in self.round_trips.values_mut() {
            round_trips.probes_us = [None, round_trips.probes_us[0]];
        }
        let mut delays_us = BTreeMap::new();
        for (&peer, samples) in probes {
            let round_trips = self.round_trips.entry(peer).or_default();
            round_trips.probes_us[0] = samples.shortest_us;
            if let Some(shortest_us) = samples.shortest_us {
                round_trips.record_bound(shortest_us);
            }
            // Heartbeats do not count here, because they take several seconds to show a longer route.
            let usual_us = round_trips.probes_us.into_iter().flatten().min().unwrap_or(0);
            let allowed_us = MAX_ALLOWED_US.min(usual_us.saturating_mul(ALLOWED_ROUND_TRIPS));
            delays_us.insert(peer, samples.longest_us.saturating_sub(allowed_us));
        }
        delays_us
    }

    /// Records that the connection to `peer` was lost. The peer may have moved, so it is no longer near.
    pub fn on_disconnected(&mut self, peer: NodeId) {
        if let Some(round_trips) = self.round_trips.get_mut(&peer) {
            round_trips.best_us = None;
        }
    }

    /// Drops the measurements of removed nodes.
    pub fn retain(&mut self, is_member: impl Fn(NodeId) -> bool) {
        self.round_trips.retain(|node, _| is_member(*node));
    }
}

/// This node's view of how far and how usable one node is. See [`ClusterState::link`](crate::ClusterState::link).
///
/// The link to the local node is alive, and has a round trip of zero. A peer without a measurement is neither near, distant
/// nor far.
#[derive(Clone, Copy, Debug)]
pub struct Link<'a> {
    node: NodeId,
    links: &'a Links,
    peers: &'a Peers,
    layout: &'a Layout,
}

impl<'a> Link<'a> {
    pub(crate) const fn new(node: NodeId, links: &'a Links, peers: &'a Peers, layout: &'a Layout) -> Self {
        Self { node, links, peers, layout }
    }

    /// Returns `true` if this is the link to the local node.
    pub fn is_local(&self) -> bool {
        self.node == self.links.local_id
    }

    /// Returns `true` if the node is in the zone of the local node.
    pub fn is_in_local_zone(&self) -> bool {
        let zone = |node: NodeId| self.layout.member(node).map(|member| (&member.site, &member.zone));
        self.is_local() || zone(self.node) == zone(self.links.local_id)
    }

    /// Returns `true` if the node is at the site of the local node, or in its zone if there are no sites.
    pub fn is_at_local_site(&self) -> bool {
        self.is_local() || self.layout.site_of(self.node) == self.layout.site_of(self.links.local_id)
    }

    /// Returns the shortest recent round trip in microseconds, or `None` before the first measurement.
    ///
    /// An unreachable peer keeps the value of its last heartbeats.
    pub fn round_trip_us(&self) -> Option<u64> {
        if self.is_local() {
            return Some(0);
        }
        self.links.round_trips.get(&self.node)?.shortest_recent_us()
    }

    /// Returns the part of the round trip that is attributed to distance instead of congestion, in microseconds. It is at most
    /// 250 ms, and 0 before the first measurement.
    pub fn capped_round_trip_us(&self) -> u64 {
        self.round_trip_us().unwrap_or(0).min(ROUND_TRIP_CAP_US)
    }

    /// Returns `true` if a round trip has taken less than 3 ms since the connection was last lost. A request can then risk a
    /// second round trip.
    ///
    /// If the route gets longer or the node is overloaded, a near peer can also be [distant](Self::is_distant).
    pub fn is_near(&self) -> bool {
        let best_us = || self.links.round_trips.get(&self.node)?.best_us;
        self.is_local() || best_us().is_some_and(|best_us| best_us < NEAR_US)
    }

    /// Returns `true` if a reply after `latency_us` microseconds makes the peer near. The caller must then have it passed to
    /// [`Links::record_reply`].
    pub fn becomes_near(&self, latency_us: u64) -> bool {
        latency_us < NEAR_US && !self.is_near()
    }

    /// Returns `true` if the node is not [at the local site](Self::is_at_local_site), and at least 10 ms away. Even a late
    /// reply from the local site then usually arrives earlier.
    pub fn is_distant(&self) -> bool {
        self.round_trip_us().is_some_and(|round_trip_us| round_trip_us >= DISTANT_US)
            && !self.is_at_local_site()
    }

    /// Returns `true` if the node is at least 40 ms away, whatever its zone. The round trip then outweighs the variation of
    /// its disk's syncs.
    pub fn is_far(&self) -> bool {
        self.round_trip_us().is_some_and(|round_trip_us| round_trip_us >= FAR_US)
    }

    /// Returns `true` if the node is neither suspect nor down.
    pub fn is_alive(&self) -> bool {
        self.is_local() || self.peers.state(self.node) == MemberState::Alive
    }

    /// Returns `true` if the node is degraded in a way that delays the requests of the local node. The local replica needs no
    /// network, so only its disk counts.
    pub fn is_slow(&self) -> bool {
        self.peers
            .degradation(self.node)
            .is_some_and(|cause| cause != Degradation::Network || !self.is_local())
    }

    /// Returns `true` if the node is alive and not [slow](Self::is_slow).
    pub fn is_responsive(&self) -> bool {
        self.is_alive() && !self.is_slow()
    }

    /// Returns the disk pressure that the node last reported, or [`DiskPressure::Normal`] before its first heartbeat.
    pub fn disk_pressure(&self) -> DiskPressure {
        if self.is_local() {
            return self.links.local_disk_pressure;
        }
        self.peers.heartbeat(self.node).map_or(DiskPressure::Normal, |heartbeat| heartbeat.disk_pressure)
    }

    /// Returns `true` if the node has last reported that it rejects some writes for lack of disk space.
    pub fn is_low_on_space(&self) -> bool {
        self.disk_pressure() != DiskPressure::Normal
    }
}

#[cfg(test)]
mod tests {
    use gramme_ring::Member;
    use gramme_step::Instant;

    use super::*;

    const LOCAL: NodeId = NodeId(1);
    const NEIGHBOR: NodeId = NodeId(2);
    /// A peer in another zone.
    const REMOTE: NodeId = NodeId(3);

    struct Fixture {
        links: Links,
        peers: Peers,
        layout: Layout,
    }

    impl Fixture {
        fn new() -> Self {
            let members = [(LOCAL, "a"), (NEIGHBOR, "a"), (REMOTE, "b")]
                .map(|(id, zone)| Member::new(id).with_zone(zone));
            let layout =
                Layout::new(1, 3, 3, members.to_vec(), &[0, 1, 2].repeat(8)).expect("a valid layout");
            Self { links: Links::new(LOCAL), peers: Peers::default(), layout }
        }

        fn link(&self, node: NodeId) -> Link<'_> {
            Link::new(node, &self.links, &self.peers, &self.layout)
        }

        fn heartbeats(&mut self, peer: NodeId, round_trips_us: &[u64]) {
            for round_trip_us in round_trips_us {
                self.links.record_heartbeat(peer, *round_trip_us);
            }
        }

        /// Records one interval of probes to `REMOTE`, and returns the delay that its distance does not explain.
        fn probes(&mut self, round_trips_us: &[u64], waited_us: u64) -> u64 {
            let mut samples = ProbeSamples::default();
            for round_trip_us in round_trips_us {
                samples.record_echo(*round_trip_us);
            }
            samples.record_wait(waited_us);
            self.links.record_probes(&BTreeMap::from([(REMOTE, samples)]))[&REMOTE]
        }
    }

    #[test]
    fn unmeasured_peer_has_no_distance() {
        let fixture = Fixture::new();
        let link = fixture.link(REMOTE);
        assert_eq!((link.round_trip_us(), link.capped_round_trip_us()), (None, 0));
        assert_eq!([link.is_near(), link.is_distant(), link.is_far(), link.is_alive()], [false; 4]);
        assert_eq!(link.disk_pressure(), DiskPressure::Normal);
    }

    #[test]
    fn thresholds_classify_round_trip() {
        for (peer, round_trip_us, expected) in [
            (REMOTE, 2_999, [true, false, false]),
            (REMOTE, 3_000, [false, false, false]),
            (REMOTE, 9_999, [false, false, false]),
            (REMOTE, 10_000, [false, true, false]),
            (REMOTE, 39_999, [false, true, false]),
            (REMOTE, 40_000, [false, true, true]),
            (NEIGHBOR, 500_000, [false, false, true]),
        ] {
            let mut fixture = Fixture::new();
            fixture.heartbeats(peer, &[round_trip_us]);
            let link = fixture.link(peer);
            assert_eq!([link.is_near(), link.is_distant(), link.is_far()], expected, "{round_trip_us} us");
            assert_eq!(link.round_trip_us(), Some(round_trip_us));
            assert_eq!(link.capped_round_trip_us(), round_trip_us.min(250_000));
        }
    }

    #[test]
    fn round_trip_follows_route_but_not_late_heartbeats() {
        let mut fixture = Fixture::new();
        fixture.heartbeats(REMOTE, &[500, 900_000, 80_000]);
        assert_eq!(fixture.link(REMOTE).round_trip_us(), Some(500));
        fixture.heartbeats(REMOTE, &[81_000]);
        assert_eq!(fixture.link(REMOTE).round_trip_us(), Some(80_000));
        fixture.heartbeats(REMOTE, &[600]);
        assert_eq!(fixture.link(REMOTE).round_trip_us(), Some(600));
    }

    #[test]
    fn peer_stays_near_under_load_until_disconnected() {
        let mut fixture = Fixture::new();
        fixture.heartbeats(REMOTE, &[500, 20_000, 20_000, 20_000]);
        assert!(fixture.link(REMOTE).is_near());
        fixture.links.on_disconnected(REMOTE);
        assert!(!fixture.link(REMOTE).is_near());
        assert_eq!(fixture.link(REMOTE).round_trip_us(), Some(20_000));
    }

    #[test]
    fn reply_makes_peer_near_once_without_changing_round_trip() {
        let mut fixture = Fixture::new();
        fixture.heartbeats(REMOTE, &[3_500]);
        assert_eq!(
            [2_999, 3_000].map(|latency_us| fixture.link(REMOTE).becomes_near(latency_us)),
            [true, false]
        );
        fixture.links.record_reply(REMOTE, 2_999);
        let link = fixture.link(REMOTE);
        assert!(link.is_near() && !link.becomes_near(100));
        assert_eq!(link.round_trip_us(), Some(3_500));
    }

    #[test]
    fn probes_refine_round_trip_for_two_intervals() {
        let mut fixture = Fixture::new();
        fixture.heartbeats(REMOTE, &[12_000]);
        fixture.probes(&[15_000, 2_000], 0);
        for expected_us in [2_000, 2_000, 12_000] {
            assert_eq!(fixture.link(REMOTE).round_trip_us(), Some(expected_us));
            fixture.links.record_probes(&BTreeMap::new());
        }
        assert!(fixture.link(REMOTE).is_near());
    }

    #[test]
    fn distance_explains_three_round_trips_up_to_limit() {
        assert_eq!(Fixture::new().probes(&[80_000, 250_000], 0), 10_000);
        assert_eq!(Fixture::new().probes(&[500_000], 1_000_000), 100_000);
        assert_eq!(Fixture::new().probes(&[], 700_000), 700_000);
    }

    #[test]
    fn longer_route_is_delay_for_only_one_interval() {
        let mut fixture = Fixture::new();
        fixture.heartbeats(REMOTE, &[1_000]);
        let delays_us = [1_000, 200_000, 200_000].map(|round_trip_us| fixture.probes(&[round_trip_us], 0));
        assert_eq!(delays_us, [0, 197_000, 0]);
    }

    #[test]
    fn local_link_is_alive_and_near() {
        let mut fixture = Fixture::new();
        fixture.links.local_disk_pressure = DiskPressure::Low;
        let link = fixture.link(LOCAL);
        assert!(link.is_responsive() && link.is_near() && link.is_in_local_zone());
        assert_eq!((link.round_trip_us(), link.disk_pressure()), (Some(0), DiskPressure::Low));
    }

    #[test]
    fn degraded_network_slows_only_peers() {
        let mut fixture = Fixture::new();
        fixture.peers.set_connected(NEIGHBOR, true, Instant(0));
        assert!(fixture.link(NEIGHBOR).is_responsive());
        for (cause, expected) in
            [(Degradation::Network, [true, false]), (Degradation::DiskReads, [false, false])]
        {
            fixture.peers.set_degraded(BTreeMap::from([(LOCAL, cause), (NEIGHBOR, cause)]));
            assert_eq!([LOCAL, NEIGHBOR].map(|node| fixture.link(node).is_responsive()), expected);
            assert!(fixture.link(NEIGHBOR).is_alive());
        }
    }
}
