//! Tests for a node that reaches no other owner after a restart.

use gramme_api::{ClientPut, PropertiesPatch, Response};
use gramme_base::ClusterVersion;
use gramme_object::Command;
use gramme_quorum::{PutError, Quorum};
use gramme_replica::PROVISIONAL_DELAY_US;
use gramme_ring::{Layout, Member, PlanRequest, Site, plan};
use gramme_step::{ClientRequestId, Input, RequestId, StoredState};
use gramme_wire::peer::{Heartbeat, PeerMessage, ReplicaStatus, SiteReport};

use crate::harness::*;

/// Returns a node on which the buckets of the tests have the properties `patch`.
fn with_properties(patch: &PropertiesPatch) -> Harness {
    let mut node = harness(3);
    for key in [key(), crdt_key()] {
        node.set_properties(&key, patch.clone());
    }
    node
}

fn quorums_of_one() -> PropertiesPatch {
    PropertiesPatch { r: Some(Quorum::One), w: Some(Quorum::One), ..PropertiesPatch::default() }
}

fn with_quorums_of_one() -> Harness {
    with_properties(&quorums_of_one())
}

fn restart(before: &Harness) -> Harness {
    let mut node = start_harness(3, before.disk.clone(), LIMITS);
    node.objects.clone_from(&before.objects);
    node
}

fn after_delay(mut node: Harness) -> Harness {
    node.now = PROVISIONAL_DELAY_US;
    node.step(Input::Timer);
    node.commit_all();
    node
}

/// Returns the response to a request whose messages to both peers fail.
fn finish_alone(node: &mut Harness) -> Response {
    node.step(Input::PeerDown(B));
    node.step(Input::PeerDown(C));
    node.commit_all();
    node.take_response()
}

fn can_read(node: &mut Harness, r: Quorum) -> bool {
    node.step(Input::Client { request_id: ClientRequestId(1), request: get_request_with_r(key(), r) });
    matches!(finish_alone(node), Response::Get(Ok(_)))
}

fn with_one_ack(put: ClientPut) -> ClientPut {
    ClientPut { options: PutOptions { w: Quorum::One, ..options() }, ..put }
}

fn run_alone(node: &mut Harness, command: Command) -> Result<(), PutError> {
    node.put(1, with_one_ack(commands(vec![command])));
    let Response::Put(result) = finish_alone(node) else { panic!("not the response to a put") };
    result.map(drop)
}

#[test]
fn restarted_node_serves_quorums_of_one_after_delay() {
    let mut node = restart(&with_quorums_of_one());
    assert!(!can_read(&mut node, Quorum::One));
    let mut node = after_delay(node);
    assert!(can_read(&mut node, Quorum::One));
    assert!(!can_read(&mut node, Quorum::Majority));
    assert!(!node.replica.is_ready(), "the default quorums are majorities");
    node.put(1, with_one_ack(client_put("x")));
    assert!(node.replies.is_empty(), "the write is not durable yet");
    assert!(matches!(finish_alone(&mut node), Response::Put(Ok(stored)) if stored.receipt.synced == 1));
}

/// Returns a layout in which the node and B are a site of two.
fn sites_layout() -> Layout {
    let members = [(LOCAL_ID, "a"), (B, "a"), (C, "b")].map(|(id, site)| Member::new(id).with_site(site));
    let sites = [Site::new("a", 2), Site::new("b", 1)];
    let planned = plan(&PlanRequest::new(&members, 3, 3).with_sites(&sites)).expect("a plan");
    planned.layout.with_cluster_version(ClusterVersion::SECOND)
}

/// A report can overtake the first heartbeat of its process, and one from an earlier process proves nothing.
#[test]
fn ineligible_partner_is_excused_only_if_its_process_serves_nothing() {
    const PROCESS: u64 = 8;
    for (passive_process, is_excused) in [(Some(PROCESS), true), (Some(PROCESS - 1), false), (None, false)] {
        let mut node = start_with_layout(sites_layout(), StoredState::default());
        node.verify_startup();
        node.connect();
        let message = PeerMessage::SiteReport(SiteReport { passive_process, ..SiteReport::default() });
        node.step(Input::Message { from: B, id: RequestId(1), message });
        let restarted =
            Heartbeat { boot: PROCESS, process: PROCESS, is_quorum_eligible: false, ..default_heartbeat() };
        node.heartbeat_from(B, restarted);
        node.step(Input::Client {
            request_id: ClientRequestId(1),
            request: get_request_with_r(key(), Quorum::Majority),
        });
        assert_eq!(
            matches!(node.replies[..], [(_, Response::Get(Ok(_)))]),
            is_excused,
            "{passive_process:?}"
        );
    }
}

/// The partner's requests wait for this report, so it must not be left to the next heartbeat.
#[test]
fn restarted_node_tells_its_partner_at_once_whether_it_serves_alone() {
    let layout = sites_layout();
    let mut before = start_with_layout(layout.clone(), StoredState::default());
    before.verify_startup();
    for is_provisional in [false, true] {
        let mut node = start_with_layout(layout.clone(), before.disk.clone());
        if is_provisional {
            node = after_delay(node);
        }
        node.receive_heartbeat(B, None, WALL_CLOCK_US + node.now);
        node.step(Input::PeerUp(B));
        let is_passive = node.sent.iter().rev().find_map(|(to, _, message)| match message {
            PeerMessage::SiteReport(report) if *to == B => {
                Some(report.passive_process == Some(node.replica.process()))
            }
            _ => None,
        });
        assert_eq!(is_passive, Some(!is_provisional));
    }
}

/// The node may have started from an old copy, whose users and values are outdated.
#[test]
fn request_cannot_lower_quorums_of_its_bucket_for_provisional_replica() {
    let two = Some(Quorum::Count(2));
    for patch in [
        PropertiesPatch { max_siblings: Some(7), ..PropertiesPatch::default() },
        PropertiesPatch { r: two, ..quorums_of_one() },
        PropertiesPatch { w: two, ..quorums_of_one() },
        PropertiesPatch { pr: two, ..quorums_of_one() },
        PropertiesPatch { pw: two, ..quorums_of_one() },
    ] {
        let mut node = after_delay(restart(&with_properties(&patch)));
        assert!(!can_read(&mut node, Quorum::One), "{patch:?}");
        node.put(1, with_one_ack(client_put("x")));
        let is_forward = |(.., message): &(_, _, PeerMessage)| matches!(message, PeerMessage::Forward(_));
        while let Some(index) = node.sent.iter().position(is_forward) {
            let (to, id, _) = node.sent.remove(index);
            node.step(Input::Undelivered { to, id, busy: false });
        }
        let response = finish_alone(&mut node);
        assert!(
            matches!(response, Response::Put(Err(PutError::NoCoordinator(_)))),
            "{patch:?}: {response:?}"
        );
        assert!(node.objects.is_empty(), "nothing reaches the other owners later");
    }
}

#[test]
fn provisional_replica_does_not_count_toward_larger_quorum() {
    let mut node = after_delay(restart(&with_quorums_of_one()));
    node.put(1, ClientPut { options: PutOptions { w: Quorum::Majority, ..options() }, ..client_put("x") });
    let (_, id, _) = node.take_writes().pop().expect("a write");
    node.commit_all();
    node.acknowledge(B, id, ReplicaStatus::DoneSynced);
    assert!(matches!(finish_alone(&mut node), Response::Put(Err(PutError::Unavailable(_)))));
}

#[test]
fn empty_or_recovering_node_does_not_serve() {
    let mut recovering = with_lost_disk(3);
    recovering.verify_startup();
    for mut node in [start_harness(3, StoredState::default(), LIMITS), restart(&recovering)] {
        node.set_properties(&key(), quorums_of_one());
        assert!(!can_read(&mut after_delay(node), Quorum::One));
    }
}

#[test]
fn value_from_before_restart_can_be_deleted_but_not_updated() {
    let mut before = after_delay(restart(&with_quorums_of_one()));
    assert_eq!(run_alone(&mut before, INCREMENT), Ok(()));
    let mut node = after_delay(restart(&before));
    assert_eq!(run_alone(&mut node, INCREMENT), Err(PutError::UnverifiedValue));
    for command in [Command::Delete, INCREMENT, INCREMENT] {
        assert_eq!(run_alone(&mut node, command), Ok(()));
    }
}

#[test]
fn clock_before_stored_time_is_not_trusted() {
    let mut node = after_delay(restart(&with_quorums_of_one()));
    node.skew = -60_000_000;
    assert_eq!(run_alone(&mut node, INCREMENT), Err(PutError::ClockSkew));
    node.skew = 0;
    assert_eq!(run_alone(&mut node, INCREMENT), Ok(()));
}
