//! Tests for cluster health. A cluster is healthy only if any one node can be lost together with its disk.

use gramme_api::{ClientRequest, ClusterStatus, PropertiesPatch, Response};
use gramme_gossip::MemberState;
use gramme_object::{Key, REDIS_TYPE};
use gramme_quorum::Quorum;
use gramme_ring::{Member, NodeId, PlanRequest, plan};
use gramme_step::{ClientRequestId, Input, RequestId, StoredState};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{Health, Heartbeat, Hint, Progress, ReplicaStatus, RootsReply};

use crate::harness::*;
use crate::hints::version;
use crate::peers::SECOND;

const fn progress() -> Progress {
    let health = Health {
        indexes: Vec::new(),
        large_groups: Vec::new(),
        needs_anti_entropy: false,
        sees_split_brain: false,
        is_unresponsive: false,
        awaited_replicas: Vec::new(),
        unreachable: Vec::new(),
        pending_repair: None,
        disk_used_percent: 50,
        disk_free_bytes: 1 << 30,
        large_collections: Vec::new(),
        receiving: None,
        traffic: None,
    };
    Progress {
        layout: LayoutId::new(1, 1),
        complete: Vec::new(),
        ineligible: Vec::new(),
        has_pending_handoff: false,
        health,
    }
}

/// Polls all members and returns the cluster status. B reports `of_b`, and C always reports that it is
/// healthy.
pub(crate) fn status(harness: &mut Harness, of_b: Option<Progress>) -> ClusterStatus {
    harness.step(Input::Client { request_id: ClientRequestId(5), request: ClientRequest::Transfers });
    for (to, id, message) in std::mem::take(&mut harness.sent) {
        let report = if to == B { of_b.clone() } else { Some(progress()) };
        if let (PeerMessage::GetProgress(_), Some(report)) = (message, report) {
            harness.step(Input::Message { from: to, id, message: PeerMessage::Progress(Box::new(report)) });
        }
    }
    harness.commit_all();
    while !harness.replies.iter().any(|(request_id, _)| *request_id == ClientRequestId(5)) {
        harness.now = harness.now.max(harness.timer);
        harness.step(Input::Timer);
    }
    harness.replies.clear();
    harness.step(Input::Client { request_id: ClientRequestId(6), request: ClientRequest::Status });
    match harness.take_response() {
        Response::Status(status) => *status,
        other => panic!("{other:?}"),
    }
}

/// Advances time while all peers report in anti-entropy exchanges that they are in sync.
pub(crate) fn run_exchanges(harness: &mut Harness) {
    harness.drive(2 * SECOND, |harness, _, message| match message {
        PeerMessage::Roots(_) => Some(PeerMessage::RootsReply(RootsReply {
            is_same: true,
            roots: Vec::new(),
            ineligible: Vec::new(),
            seen: Vec::new(),
            fenced: harness.replica.layout().id(),
        })),
        _ => None,
    });
}

#[test]
fn recovering_node_estimates_missing_data_from_heartbeats() {
    let mut healthy = harness(3);
    healthy.connect();
    assert_eq!(status(&mut healthy, Some(progress())).nodes[0].receiving, None);

    let mut harness = with_lost_disk(3);
    harness.commit_all();
    harness.connect();
    // C is recovering too, so its size is no measure.
    for (from, bytes, is_quorum_eligible) in [(B, 1 << 30, true), (C, 1 << 20, false)] {
        let heartbeat = Box::new(Heartbeat { bytes, is_quorum_eligible, ..default_heartbeat() });
        harness.step(Input::Message { from, id: RequestId(1), message: PeerMessage::Heartbeat(heartbeat) });
    }
    let receiving = status(&mut harness, Some(progress())).nodes[0].receiving.clone().expect("a recovery");
    assert_eq!((receiving.bytes_per_second, receiving.remaining_secs), (0, None));
    assert_eq!(receiving.remaining_bytes, Some(1 << 30));
}

#[test]
fn cluster_is_healthy_only_if_any_node_can_be_lost() {
    let mut harness = harness(3);
    harness.connect();
    let early = status(&mut harness, Some(progress()));
    assert!(!early.is_healthy() && early.nodes[0].needs_anti_entropy, "no exchange has run yet");
    run_exchanges(&mut harness);
    assert!(status(&mut harness, Some(progress())).is_healthy());

    assert!(!status(&mut harness, Some(Progress { has_pending_handoff: true, ..progress() })).is_healthy());
    let behind = Health {
        indexes: Vec::new(),
        large_groups: Vec::new(),
        needs_anti_entropy: true,
        sees_split_brain: false,
        is_unresponsive: false,
        awaited_replicas: Vec::new(),
        unreachable: Vec::new(),
        pending_repair: None,
        disk_used_percent: 50,
        disk_free_bytes: 1 << 30,
        large_collections: Vec::new(),
        receiving: None,
        traffic: None,
    };
    assert!(!status(&mut harness, Some(Progress { health: behind, ..progress() })).is_healthy());

    // A frozen node is still considered alive for a while.
    harness.now += 2 * SECOND;
    let unresponsive = status(&mut harness, None);
    assert!(
        unresponsive.nodes[1].state == MemberState::Alive
            && !unresponsive.nodes[1].has_reported
            && !unresponsive.is_healthy()
    );

    // A report from an earlier connection is ignored.
    harness.now += SECOND / 2;
    harness.step(Input::Timer);
    assert!(status(&mut harness, Some(progress())).nodes[1].has_reported);
    harness.step(Input::PeerDown(B));
    harness.now += 1;
    harness.step(Input::PeerUp(B));
    assert!(!status(&mut harness, None).nodes[1].has_reported);
}

#[test]
fn status_names_slow_replica_instead_of_node_that_waits_for_it() {
    let mut harness = harness(3);
    harness.connect();
    run_exchanges(&mut harness);
    harness.put(1, client_put("x"));
    harness.commit_all();
    harness.acknowledge(B, harness.last_id("Write"), ReplicaStatus::DoneSynced);
    let status = status(&mut harness, Some(progress()));
    assert!(status.nodes[0].has_reported && !status.is_healthy());
    assert!(status.nodes.iter().map(|node| node.has_unacknowledged_writes).eq([false, false, true]));
}

/// Returns the replication lag of B and C, in microseconds.
pub(crate) fn lags(harness: &mut Harness) -> [Option<u64>; 2] {
    harness.replies.clear();
    harness.step(Input::Client { request_id: ClientRequestId(6), request: ClientRequest::Status });
    let Response::Status(status) = harness.take_response() else { panic!("no status") };
    [1, 2].map(|at| status.nodes[at].replication_lag_us)
}

#[test]
fn replication_lag_is_age_of_oldest_missed_write() {
    let mut harness = harness(3);
    harness.connect();
    assert_eq!(lags(&mut harness), [None, None], "the writes of earlier runs may be missing");
    run_exchanges(&mut harness);
    assert_eq!(lags(&mut harness), [Some(0), Some(0)]);

    harness.put(1, client_put("x"));
    harness.commit_all();
    harness.acknowledge(B, harness.last_id("Write"), ReplicaStatus::DoneSynced);
    // The put stops waiting for C during this time.
    for seconds in 1..=3 {
        harness.now += SECOND;
        harness.step(Input::Timer);
        assert_eq!(lags(&mut harness), [Some(0), Some(seconds * SECOND)]);
    }
    harness.step(Input::PeerDown(C));
    harness.step(Input::PeerUp(C));
    assert_eq!(lags(&mut harness), [Some(0), Some(3 * SECOND)]);
    run_exchanges(&mut harness);
    assert_eq!(lags(&mut harness), [Some(0), Some(0)]);
}

/// Data loss on a member triggers anti-entropy, because its hints are lost and the owners cannot detect the
/// missing writes.
#[test]
fn member_data_loss_triggers_anti_entropy() {
    let mut harness = harness(3);
    harness.connect();
    run_exchanges(&mut harness);
    assert!(status(&mut harness, Some(progress())).is_healthy());
    // A process that is reverted to the same memory snapshot again reports the same count.
    for boot in [8, 9] {
        let heartbeat = Heartbeat { boot, data_loss_count: 1, ..default_heartbeat() };
        harness.step(Input::Message {
            from: C,
            id: RequestId(1),
            message: PeerMessage::Heartbeat(Box::new(heartbeat)),
        });
        assert!(status(&mut harness, Some(progress())).nodes[0].needs_anti_entropy);
        run_exchanges(&mut harness);
        assert!(!status(&mut harness, Some(progress())).nodes[0].needs_anti_entropy);
    }
}

/// A put that only one replica has acknowledged makes the cluster unhealthy, because no other replica may
/// have the write.
#[test]
fn cluster_is_unhealthy_while_acknowledged_put_awaits_owners() {
    let mut harness = harness(3);
    harness.connect();
    run_exchanges(&mut harness);
    // A report from before the put does not cover the put.
    assert!(status(&mut harness, Some(progress())).is_healthy());
    let mut put = client_put("x");
    put.options.w = Quorum::One;
    harness.put(1, put);
    harness.commit_all();
    assert!(matches!(harness.take_response(), Response::Put(Ok(_))));
    let writes: Vec<_> =
        harness.sent.iter().filter(|(.., message)| message.name() == "Write").cloned().collect();
    assert!(!status(&mut harness, Some(progress())).is_healthy());
    for (to, id, _) in writes {
        harness.acknowledge(to, id, gramme_wire::peer::ReplicaStatus::DoneSynced);
    }
    assert!(status(&mut harness, Some(progress())).is_healthy());
}

/// An in-flight put makes the cluster unhealthy, because the put may be acknowledged before the report
/// arrives.
#[test]
fn cluster_is_unhealthy_while_put_is_in_flight() {
    let mut harness = harness(3);
    harness.connect();
    run_exchanges(&mut harness);
    harness.put(1, client_put("x"));
    assert!(!status(&mut harness, Some(progress())).is_healthy());
}

/// Receiving a hint triggers anti-entropy. The sender deletes the hint, so this node may be the only replica
/// that has the write.
#[test]
fn received_hint_triggers_anti_entropy() {
    let mut harness = harness(3);
    harness.connect();
    run_exchanges(&mut harness);
    let (_, object) = version(1, "x");
    let hint = Hint { header: harness.header_for(&key()), key: key(), object: object.into() };
    harness.step(Input::Message { from: C, id: RequestId(1), message: PeerMessage::Hint(hint) });
    harness.commit_all();
    assert!(status(&mut harness, Some(progress())).nodes[0].needs_anti_entropy);
}

/// A status request that arrives during a poll of the members waits for the next poll, so that no report
/// predates the request.
#[test]
fn status_request_during_poll_gets_new_round() {
    let mut harness = harness(3);
    harness.connect();
    for request_id in [1, 2, 3] {
        harness.step(Input::Client {
            request_id: ClientRequestId(request_id),
            request: ClientRequest::Transfers,
        });
    }
    for expected in [&[1][..], &[2, 3]] {
        harness.replies.clear();
        for (from, id, message) in std::mem::take(&mut harness.sent) {
            if let PeerMessage::GetProgress(_) = message {
                harness.step(Input::Message {
                    from,
                    id,
                    message: PeerMessage::Progress(Box::new(progress())),
                });
            }
        }
        harness.commit_all();
        let completed: Vec<u64> = harness.replies.iter().map(|(request_id, _)| request_id.0).collect();
        assert_eq!(completed, expected);
    }
}

/// An unacknowledged write triggers anti-entropy, because a network partition may end before the failure
/// detector notices it.
#[test]
fn unacknowledged_write_triggers_anti_entropy() {
    let mut harness = harness(3);
    harness.connect();
    run_exchanges(&mut harness);
    harness.put(1, client_put("x"));
    harness.commit_all();
    let id = harness.last_id("Write");
    harness.acknowledge(B, id, gramme_wire::peer::ReplicaStatus::DoneSynced);
    harness.now += 2 * SECOND;
    harness.step(Input::Timer);
    assert!(status(&mut harness, Some(progress())).nodes[0].needs_anti_entropy);
}

#[test]
fn minority_serves_clients_only_with_quorums_of_database() {
    let without = |members: &[Member], lost: &[u64]| {
        let layout = plan(&PlanRequest::new(members, 3, 6)).expect("a plan").layout;
        let mut harness = start_with_layout(layout, StoredState::default());
        harness.verify_startup();
        harness.connect();
        for node in lost {
            harness.step(Input::PeerDown(NodeId(*node)));
        }
        harness
    };
    let is_connected = |harness: &Harness| harness.replica.client_routes().is_connected;
    let members = [1, 2, 3, 4, 5].map(|id| Member::new(NodeId(id)));
    assert!(is_connected(&without(&members, &[4, 5])));
    // Some keys have no owner among two nodes, unless these are a whole zone.
    assert!(!is_connected(&without(&members, &[3, 4, 5])));
    let zoned =
        [1, 2, 3, 4, 5, 6].map(|id: u64| Member::new(NodeId(id)).with_zone(id.div_ceil(2).to_string()));
    assert!(is_connected(&without(&zoned, &[3, 4, 5, 6])));

    let mut alone = without(&members, &[2, 3, 4, 5]);
    assert!(!is_connected(&alone));
    let patch = PropertiesPatch { r: Some(Quorum::One), w: Some(Quorum::One), ..PropertiesPatch::default() };
    alone.set_properties(&Key::new(REDIS_TYPE, "5", "k").expect("valid parts"), patch);
    assert!(is_connected(&alone));
}
