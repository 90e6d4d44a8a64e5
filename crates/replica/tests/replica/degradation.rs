//! Tests for the decision that a node is much slower than its peers. The tests of each role cover its consequences.

use gramme_api::CoordinatorScope;
use gramme_ring::{Member, NodeId, PlanRequest, plan};
use gramme_step::{Input, StoredState};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{CoordinationState, Degradation, Heartbeat, LatencyReport, Phase, SlowLink};

use crate::harness::*;
use crate::peers::SECOND;

impl Harness {
    pub(crate) fn receive_report(&mut self, from: NodeId, report: LatencyReport) {
        self.heartbeat_from(from, Heartbeat { latencies: Some(report), ..default_heartbeat() });
    }

    /// Delivers a heartbeat in which `node` reports that its reads are slow.
    pub(crate) fn degrade_peer(&mut self, node: NodeId) {
        self.receive_report(
            node,
            LatencyReport { disk: Some(Degradation::DiskReads), ..LatencyReport::default() },
        );
    }

    /// Degrades `node`, which then announces its new phase.
    pub(crate) fn degrade_coordinator(&mut self, node: NodeId) {
        self.degrade_peer(node);
        self.peer_states
            .insert(node, CoordinationState { phase: Phase::Degraded, ..CoordinationState::default() });
        self.receive_state(node);
    }

    /// Lets `seconds` pass in which all peers are alive and report disk operations of `latency_us`.
    pub(crate) fn run_beside_peers(&mut self, seconds: u64, latency_us: u64) {
        let report = LatencyReport { write_us: latency_us, read_us: latency_us, ..LatencyReport::default() };
        // In a longer step, gossip would suspect a peer.
        for _ in 0..4 * seconds {
            for peer in (2..=self.nodes).map(NodeId) {
                self.step(Input::PeerUp(peer));
                self.receive_report(peer, report.clone());
            }
            self.now += SECOND / 4;
            self.step(Input::Timer);
        }
    }
}

/// Returns a report that names the link to one process of `node` as slow.
pub(crate) fn slow_link(node: NodeId, process: u64) -> LatencyReport {
    LatencyReport { slow_links: vec![SlowLink { node, process }], ..LatencyReport::default() }
}

fn in_zones(zones: &str) -> Harness {
    let member = |(id, zone): (u64, char)| Member { zone: zone.to_string(), ..Member::new(NodeId(id)) };
    let members: Vec<_> = (1..).zip(zones.chars()).map(member).collect();
    let layout = plan(&PlanRequest::new(&members, 2, 3)).expect("a plan").layout;
    let mut harness = start_with_layout(layout, StoredState::default());
    harness.verify_startup();
    harness.connect();
    harness
}

#[test]
fn stalled_disk_degrades_node_only_if_peers_are_fast() {
    for (nodes, peer_latency_us, expected) in
        [(3, 0, Some(Degradation::DiskWrites)), (3, 3 * SECOND, None), (1, 0, None)]
    {
        let mut harness = harness(nodes);
        harness.put(1, client_put("v"));
        harness.run_beside_peers(4, peer_latency_us);
        let routes = harness.replica.client_routes();
        assert_eq!(routes.degradation, expected, "{nodes} nodes, {peer_latency_us} us");
        assert_eq!(routes.local.is_healthy, expected.is_none());
        assert_eq!(routes.should_shed_clients(), expected.is_some());
    }
}

fn run_beside_fast_and_stalled_peer(harness: &mut Harness, seconds: u64) {
    for _ in 0..4 * seconds {
        for (peer, write_us) in [(B, 0), (C, 60 * SECOND)] {
            harness.step(Input::PeerUp(peer));
            harness.receive_report(
                peer,
                LatencyReport { write_us, read_us: write_us, ..LatencyReport::default() },
            );
        }
        harness.now += SECOND / 4;
        harness.step(Input::Timer);
    }
}

#[test]
fn stalled_disk_of_peer_does_not_hide_own() {
    let mut harness = harness(3);
    harness.put(1, client_put("v"));
    run_beside_fast_and_stalled_peer(&mut harness, 6);
    assert_eq!(harness.replica.stats().degraded, 1);
}

#[test]
fn returning_peer_does_not_make_equally_slow_disk_stand_out() {
    let mut harness = harness(3);
    harness.put(1, client_put("v"));
    harness.run_beside_peers(6, 60 * SECOND);
    harness.step(Input::PeerDown(B));
    run_beside_fast_and_stalled_peer(&mut harness, 2);
    assert_eq!(harness.replica.stats().degradations, 0);
}

#[test]
fn disk_reports_last_write_until_next_one_ends() {
    let mut harness = harness(3);
    harness.put(1, client_put("v"));
    harness.run_beside_peers(3, 3 * SECOND);
    harness.commit_all();
    harness.run_beside_peers(8, 3 * SECOND);
    harness.put(2, client_put("w"));
    harness.run_beside_peers(2, 3 * SECOND);
    let reported_us = harness.sent.iter().rev().find_map(|(_, _, message)| match message {
        PeerMessage::Heartbeat(heartbeat) => Some(heartbeat.latencies.as_ref()?.write_us),
        _ => None,
    });
    assert_eq!(reported_us, Some(3 * SECOND));
}

#[test]
fn idle_disk_is_measured_once_for_each_slow_write_of_peer() {
    let mut harness = harness(3);
    harness.connect();
    for (write_us, is_measured) in [(90_000, false), (SECOND, true), (SECOND, false), (2 * SECOND, true)] {
        harness.commit_all();
        harness.syncs.clear();
        harness.receive_report(B, LatencyReport { write_us, ..LatencyReport::default() });
        assert_eq!(harness.syncs.contains(&true), is_measured, "{write_us} us");
    }
}

#[test]
fn lossy_node_sheds_clients_although_it_suspects_peer() {
    let mut harness = in_zones("aaa");
    for reporter in [B, C] {
        harness.receive_report(reporter, slow_link(LOCAL_ID, harness.replica.process()));
    }
    harness.step(Input::PeerSuspect(B));
    assert!(harness.replica.client_routes().should_shed_clients());
}

#[test]
fn degraded_node_keeps_clients_unless_most_members_are_healthy() {
    let mut harness = harness(3);
    harness.put(1, client_put("v"));
    harness.run_beside_peers(4, 0);
    harness.degrade_peer(B);
    assert!(!harness.replica.client_routes().should_shed_clients());
}

#[test]
fn slow_links_degrade_node_unless_link_between_sites_explains_them() {
    for (zones, reporters, is_degraded) in [
        ("aaa", &[2, 3][..], true),
        ("aaa", &[2], false),
        ("abc", &[2, 3], true),
        ("abb", &[2, 3], false),
        ("ab", &[2], false),
        ("aabb", &[3, 4], false),
        ("aabb", &[2, 3], true),
        ("aabbcc", &[3, 4, 5, 6], false),
    ] {
        let mut harness = in_zones(zones);
        for reporter in reporters {
            harness.receive_report(NodeId(*reporter), slow_link(LOCAL_ID, harness.replica.process()));
        }
        assert_eq!(harness.replica.stats().degraded == 1, is_degraded, "{zones}, {reporters:?}");
    }
}

#[test]
fn only_node_of_site_keeps_coordinating_behind_slow_uplink() {
    let mut harness = in_zones("abc");
    harness.set_coordinator(&crdt_key(), CoordinatorScope::Zone);
    for reporter in [B, C] {
        harness.receive_report(reporter, slow_link(LOCAL_ID, harness.replica.process()));
    }
    assert_eq!(harness.replica.stats().degraded, 0);
}

#[test]
fn bad_link_between_sites_does_not_confirm_delay_within_site() {
    for (zones, name_local, name_neighbor, is_degraded) in [
        ("aabb", &[2, 3][..], &[][..], true),
        ("aabb", &[2, 3], &[4], false),
        ("aabb", &[2, 3, 4], &[3, 4], false),
        // The neighbor is down.
        ("aaabbb", &[3, 4, 5, 6], &[3, 4, 5, 6], true),
        ("aaaa", &[3, 4], &[3], true),
    ] {
        let mut harness = in_zones(zones);
        harness.set_coordinator(&crdt_key(), CoordinatorScope::Zone);
        let local = SlowLink { node: LOCAL_ID, process: harness.replica.process() };
        let neighbor = SlowLink { node: B, process: default_heartbeat().process };
        for reporter in 2..=harness.nodes {
            let mut slow_links = Vec::new();
            slow_links.extend(name_local.contains(&reporter).then_some(local));
            slow_links.extend(name_neighbor.contains(&reporter).then_some(neighbor));
            harness
                .receive_report(NodeId(reporter), LatencyReport { slow_links, ..LatencyReport::default() });
        }
        assert_eq!(
            harness.replica.stats().degraded == 1,
            is_degraded,
            "{zones}, {name_local:?}, {name_neighbor:?}"
        );
    }
}

#[test]
fn degraded_node_sends_clients_only_to_local_site() {
    for (zones, offered) in [("aab", 1), ("abb", 0)] {
        let mut harness = in_zones(zones);
        harness.set_coordinator(&crdt_key(), CoordinatorScope::Zone);
        harness.put(1, client_put("v"));
        harness.run_beside_peers(4, 0);
        let routes = harness.replica.client_routes();
        assert_eq!(routes.others.len(), offered);
        assert_eq!(routes.should_shed_clients(), offered > 0);
    }
}

#[test]
fn slow_links_to_earlier_process_do_not_count() {
    let mut harness = in_zones("aaa");
    for reporter in [B, C] {
        harness.receive_report(reporter, slow_link(LOCAL_ID, 1));
    }
    assert_eq!(harness.replica.stats().degraded, 0);
}

#[test]
fn reports_of_failed_members_expire() {
    let mut harness = in_zones("aaa");
    for reporter in [B, C] {
        harness.receive_report(reporter, slow_link(LOCAL_ID, harness.replica.process()));
        harness.step(Input::PeerDown(reporter));
    }
    for expected in [1, 0] {
        harness.now += 10 * SECOND;
        harness.step(Input::Timer);
        assert_eq!(harness.replica.stats().degraded, expected);
    }
}
