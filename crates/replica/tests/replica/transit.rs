//! Tests that a version is in transit to a peer at most once, and that a full peer is not sent what it rejects.

use gramme_api::{ClientPut, ClientRequest, Response};
use gramme_base::ClusterVersion;
use gramme_object::{MessageObject, ReplyObject};
use gramme_quorum::Quorum;
use gramme_step::{ClientRequestId, Input, Limits, RequestId, StoredState};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{CompareRange, CompareRangeReply, DiskPressure, Heartbeat, ReadReply, ReplicaStatus};

use crate::harness::*;
use crate::peers::SECOND;

/// Returns a connected node of three, whose cluster has been upgraded.
fn upgraded() -> Harness {
    let layout = config(3, LIMITS).layout.with_cluster_version(ClusterVersion::SECOND);
    let mut harness = start_with_layout(layout, StoredState::default());
    harness.verify_startup();
    harness.connect();
    harness
}

/// Runs a put that B acknowledges, and returns the ID of its write to C if there is one.
fn write(harness: &mut Harness, put: ClientPut) -> Option<RequestId> {
    harness.put(1, put);
    harness.commit_all();
    let writes = harness.take_writes();
    harness.acknowledge(B, writes[0].1, ReplicaStatus::DoneSynced);
    assert!(matches!(harness.take_response(), Response::Put(Ok(_))));
    writes.iter().find(|(to, ..)| *to == C).map(|(_, id, _)| *id)
}

/// Lets `seconds` pass, in steps so short that gossip suspects no peer.
fn wait(harness: &mut Harness, seconds: u64) {
    for _ in 0..4 * seconds {
        for peer in harness.replica.layout().members().iter().filter(|member| member.id != LOCAL_ID) {
            harness.step(Input::PeerUp(peer.id));
        }
        harness.advance(SECOND / 4);
        harness.commit_all();
    }
}

/// Lets C request the page that has [`key`], which it lacks.
fn request_page(harness: &mut Harness, is_merged: bool) -> CompareRangeReply {
    let hash = PARTITIONER.hash(key().as_bytes()).0;
    let range = CompareRange {
        header: harness.header(),
        first: hash,
        last: hash,
        after: None,
        last_key: None,
        keys: Vec::new(),
        disk_pressure: DiskPressure::Normal,
        is_merged,
    };
    harness.step(Input::Message { from: C, id: RequestId(5), message: PeerMessage::CompareRange(range) });
    let Some((.., PeerMessage::CompareRangeReply(reply))) = harness.sent.pop() else { panic!("no reply") };
    assert_eq!(reply.has_omissions, reply.objects.is_empty());
    reply
}

/// Reads [`key`] from all owners, of which C lacks it. Returns `true` if C is sent a read repair.
fn is_repaired_by_read(harness: &mut Harness) -> bool {
    harness.sent.clear();
    let request: ClientRequest = get_request_with_r(key(), Quorum::All);
    harness.step(Input::Client { request_id: ClientRequestId(2), request });
    let id = harness.last_id("Read");
    for (from, stored) in [(B, harness.objects[&key()].clone().into()), (C, MessageObject::default())] {
        let object = ReplyObject::new(stored.decode().unwrap_or_default().into(), stored);
        let reply = ReadReply::new(header(ReplicaStatus::DoneSynced), object, None);
        harness.step(Input::Message { from, id, message: PeerMessage::ReadReply(reply) });
    }
    // C has not superseded the version.
    let queries = harness
        .sent
        .iter()
        .filter(|(to, other, message)| *to == C && *other != id && message.name() == "Read");
    for id in queries.map(|(_, id, _)| *id).collect::<Vec<_>>() {
        let reply = ReadReply::new(header(ReplicaStatus::DoneSynced), ReplyObject::default(), None);
        harness.step(Input::Message { from: C, id, message: PeerMessage::ReadReply(reply) });
    }
    assert!(matches!(harness.take_response(), Response::Get(Ok(_))));
    harness.sent.iter().any(|(to, _, message)| *to == C && message.name() == "Repair")
}

fn set_disk_pressure(harness: &mut Harness, node: gramme_ring::NodeId, disk_pressure: DiskPressure) {
    harness.heartbeat_from(node, Heartbeat { disk_pressure, ..default_heartbeat() });
}

#[test]
fn pages_omit_value_of_late_write_in_transit() {
    let mut harness = upgraded();
    harness.held_barriers = Some(Vec::new());
    write(&mut harness, client_put(&"v".repeat(5_000)));
    assert!(!request_page(&mut harness, true).has_omissions, "a busy key always has a recent write");
    wait(&mut harness, 200);
    assert!(request_page(&mut harness, true).has_omissions);
    assert!(!request_page(&mut harness, false).has_omissions, "a backup needs every row");
    harness.release_barriers();
    assert!(!request_page(&mut harness, true).has_omissions);
}

#[test]
fn large_row_is_in_transit_in_only_one_page() {
    let mut harness = upgraded();
    let id = write(&mut harness, client_put(&"v".repeat(50_000))).expect("a write");
    harness.acknowledge(C, id, ReplicaStatus::Overloaded);
    harness.held_barriers = Some(Vec::new());
    assert!(!request_page(&mut harness, true).has_omissions);
    for is_interrupted in [false, true] {
        if is_interrupted {
            harness.step(Input::PeerDown(C));
        }
        wait(&mut harness, 30);
        assert!(request_page(&mut harness, true).has_omissions);
    }
    harness.release_barriers();
    assert!(!request_page(&mut harness, true).has_omissions);
}

#[test]
fn read_repair_is_not_repeated_before_reply() {
    let mut harness = upgraded();
    let id = write(&mut harness, client_put("v")).expect("a write");
    harness.acknowledge(C, id, ReplicaStatus::Overloaded);
    harness.held_barriers = Some(Vec::new());
    assert!(is_repaired_by_read(&mut harness));
    let id = harness.last_id("Repair");
    wait(&mut harness, 30);
    assert!(!is_repaired_by_read(&mut harness));
    harness.acknowledge(C, id, ReplicaStatus::Overloaded);
    assert!(is_repaired_by_read(&mut harness));
}

#[test]
fn full_owner_receives_only_acceptable_writes() {
    let mut harness = upgraded();
    write(&mut harness, ClientPut { key: crdt_key(), ..commands(vec![INCREMENT]) });
    set_disk_pressure(&mut harness, C, DiskPressure::Low);
    assert!(write(&mut harness, client_put("v")).is_none());
    assert!(!is_repaired_by_read(&mut harness));
    let overwrite = |change| ClientPut { change, ..commands(Vec::new()) };
    let set = || gramme_object::WriteOp::Put(gramme_object::Content::from_body(b"1"));
    assert!(write(&mut harness, overwrite(set())).is_some(), "an overwrite adds no data");
    set_disk_pressure(&mut harness, C, DiskPressure::Critical);
    assert!(write(&mut harness, overwrite(set())).is_none());
    set_disk_pressure(&mut harness, C, DiskPressure::Normal);
    assert!(write(&mut harness, client_put("w")).is_some());
}

#[test]
fn change_of_disk_pressure_is_announced_at_once() {
    let mut harness = upgraded();
    harness.sent.clear();
    harness.step(Input::DiskPressure(DiskPressure::Low));
    let is_announced = |message: &PeerMessage| matches!(message, PeerMessage::Heartbeat(heartbeat) if heartbeat.disk_pressure == DiskPressure::Low);
    assert_eq!(harness.sent.iter().filter(|(.., message)| is_announced(message)).count(), 2);
}

#[test]
fn full_owner_is_offered_one_hint_per_minute() {
    let mut harness = start_harness(8, StoredState::default(), Limits { hint_bytes: 1 << 20, ..LIMITS });
    harness.verify_startup();
    let owner = harness.store_hints_for_one_owner(20, "x");
    set_disk_pressure(&mut harness, owner, DiskPressure::Low);
    let mut offered = 0;
    for _ in 0..150 {
        wait(&mut harness, 1);
        for (_, id, _) in harness.take_sent_hints() {
            offered += 1;
            harness.reply_to_hint(owner, id, ReplicaStatus::DiskFull);
        }
    }
    assert_eq!(offered, 3);
    set_disk_pressure(&mut harness, owner, DiskPressure::Normal);
    wait(&mut harness, 1);
    assert!(harness.take_sent_hints().len() > 1);
}
