//! Tests for exclusion from quorums: recovering replicas, unverified restarts and clock skew.

use bytes::Bytes;
use gramme_api::{ClientPut, ClientRequest, LWW_TYPE, Response};
use gramme_object::{Key, Object, Sibling, Timestamp};
use gramme_quorum::{GetError, Quorum, ReplicaError, ReplicaPosition};
use gramme_ring::NodeId;
use gramme_shard::BOOT;
use gramme_step::{BatchOp, ClientRequestId, Input, RequestId, StoredState};
use gramme_vclock::{Actor, Context, Dot};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{Durability, Heartbeat, Read, ReplicaStatus, RequestHeader, SignedPosition, Write};

use crate::harness::*;

fn local_read_failures(harness: &mut Harness, request_id: u64) -> Vec<(NodeId, ReplicaError)> {
    harness.step(Input::PeerDown(B));
    harness.step(Input::PeerDown(C));
    harness.replies.clear();
    harness.get(request_id);
    harness.step(Input::PeerDown(B));
    harness.step(Input::PeerDown(C));
    let Response::Get(Err(GetError::Unavailable(not_met))) = harness.take_response() else {
        panic!("the local replica counted toward the quorum")
    };
    not_met.failed
}

/// A run can end before its boot time is durable. If the clock is behind, the next run then has the same boot time.
#[test]
fn runs_from_same_record_have_different_process_ids() {
    let heartbeat = |position| {
        let mut disk = StoredState { position, ..harness(3).disk };
        let BatchOp::Meta { name, value } = BOOT.row(&(2 * WALL_CLOCK_US)) else { unreachable!() };
        disk.meta.insert(name, value);
        start_harness(3, disk, LIMITS).sent_heartbeat(B)
    };
    // The harness derives the seed from the log position.
    let [first, second] = [1, 2].map(heartbeat);
    // Peers discard acknowledgments from a run whose boot time is lower than one that they have seen.
    assert_eq!(first.boot, second.boot);
    assert_ne!(first.process, second.process);
}

#[test]
fn node_with_rolled_back_log_starts_recovery() {
    let mut harness = harness(3);
    harness.put(1, client_put("x"));
    harness.commit_all();
    let heartbeat = harness.sent_heartbeat(B);
    let reached = harness.signed_position(&heartbeat, 0);
    harness.receive_heartbeat(B, Some(reached.clone()), WALL_CLOCK_US);
    assert_eq!(harness.replica.stats().partitions_recovering, 0);
    // A corrupt signed position does not trigger recovery.
    harness.receive_heartbeat(B, Some(SignedPosition { boot: u64::MAX, ..reached }), WALL_CLOCK_US);
    assert_eq!(
        (harness.replica.stats().partitions_recovering, harness.replica.stats().peer_positions_rejected),
        (0, 1)
    );
    // The node restarts from an older state, and writes far more than it lost before it receives a heartbeat.
    let mut old = harness.disk.clone();
    old.position = heartbeat.log_position.sequence - 1;
    let mut back = start_harness(3, old, LIMITS);
    for put in 0..20 {
        back.put(put, client_put("new"));
        back.commit_all();
    }
    back.receive_heartbeat(B, Some(harness.signed_position(&heartbeat, 0)), WALL_CLOCK_US);
    assert_eq!(back.replica.stats().partitions_recovering, 8);
    back.commit_all();
    // The local replica is no longer quorum-eligible for reads or writes.
    let failed = local_read_failures(&mut back, 200);
    assert!(failed.contains(&(LOCAL_ID, ReplicaError::Recovering)), "{failed:?}");
    back.sent.clear();
    back.write_from(B, Dot::new(Actor(2), 1), Context::new());
    back.commit_all();
    let is_recovering = |message: &PeerMessage| matches!(message, PeerMessage::WriteReply(reply) if reply.header.status == ReplicaStatus::Recovering);
    assert!(back.sent.iter().any(|(_, _, message)| is_recovering(message)), "{:?}", back.sent);
    assert!(back.objects.contains_key(&key()), "a recovering replica still stores writes");
    // The node is still recovering after the next restart, and the rollback is not detected a second time.
    let heartbeat = back.sent_heartbeat(B);
    let mut next = start_harness(3, back.disk.clone(), LIMITS);
    next.receive_heartbeat(B, Some(back.signed_position(&heartbeat, 0)), WALL_CLOCK_US);
    let is_record = |change: &BatchOp| matches!(change, BatchOp::Partition { .. });
    assert_eq!(next.replica.stats().partitions_recovering, 8);
    assert!(!next.pending.iter().flatten().any(is_record), "{:?}", next.pending);
}

/// A local acknowledgement stops counting toward the quorum once the node detects that it has lost data.
#[test]
fn local_acknowledgement_is_excluded_after_data_loss() {
    let mut harness = harness(3);
    let heartbeat = harness.sent_heartbeat(B);
    let beyond = harness.signed_position(&heartbeat, 100);
    let request = get_request_with_r(key(), Quorum::Majority);
    harness.step(Input::Client { request_id: ClientRequestId(1), request });
    harness.put(2, client_put("x"));
    let (_, id, _) = harness.take_writes().pop().expect("a write");
    harness.commit_all();
    harness.receive_heartbeat(B, Some(beyond), WALL_CLOCK_US);
    harness.acknowledge(B, id, ReplicaStatus::DoneSynced);
    assert!(harness.replies.is_empty(), "two acknowledgements are required: {:?}", harness.replies);
    harness.acknowledge(C, id, ReplicaStatus::DoneSynced);
    let Response::Put(Ok(stored)) = harness.take_response() else { panic!("two peers acknowledged the put") };
    assert_eq!(stored.receipt.acks, 2);
}

#[test]
fn restart_is_unverified_until_peers_confirm_it() {
    let mut harness = start_harness(3, StoredState::default(), LIMITS);
    let failed = local_read_failures(&mut harness, 1);
    assert!(failed.contains(&(LOCAL_ID, ReplicaError::Unverified)), "{failed:?}");
    // After a timeout, one of two peers is enough, because the second may be down.
    harness.receive_heartbeat(B, None, WALL_CLOCK_US);
    assert_eq!(harness.replica.stats().partitions_unverified, 8);
    harness.now = 2_000_000;
    harness.step(Input::Timer);
    assert_eq!(harness.replica.stats().partitions_unverified, 0);
    // At least one peer is required.
    let mut alone = start_harness(3, StoredState::default(), LIMITS);
    alone.now = 3_000_000;
    alone.step(Input::Timer);
    assert_eq!(alone.replica.stats().partitions_unverified, 8);
    // A heartbeat that acknowledges an earlier run does not verify the current run.
    let heartbeat = Heartbeat { acked_boot: 1, ..default_heartbeat() };
    alone.step(Input::Message {
        from: B,
        id: RequestId(1),
        message: PeerMessage::Heartbeat(Box::new(heartbeat)),
    });
    assert_eq!(alone.replica.stats().partitions_unverified, 8);
}

#[test]
fn far_future_timestamp_is_rejected_and_does_not_shift_clock() {
    let mut harness = harness(3);
    let sibling = |timestamp| Sibling {
        timestamp,
        write_id: 1,
        expires_at_ms: None,
        content: None,
        origin: Default::default(),
        strict: None,
    };
    let dot = Dot::new(Actor(2), 1);
    let runaway = Timestamp::from_millis(WALL_CLOCK_US / 1_000 + 3_600_000);
    let object: Bytes = Object::from_write(&Context::new(), dot, sibling(runaway)).encode().into();
    let header = harness.header();
    let position = ReplicaPosition::default();
    let write = Write {
        edited: None,
        header,
        key: key(),
        position,
        durability: Durability::Synced,
        dot,
        object: object.clone().into(),
    };
    harness.step(Input::Message { from: B, id: RequestId(1), message: PeerMessage::Write(write) });
    let is_rejected = |message: &PeerMessage| matches!(message, PeerMessage::WriteReply(reply) if reply.header.status == ReplicaStatus::Rejected);
    assert!(harness.sent.iter().any(|(_, _, message)| is_rejected(message)));
    // The version can still arrive by read repair. Local timestamps keep following the local clock.
    harness.repair(object);
    harness.put(1, client_put("x"));
    let (_, _, write) = harness.take_writes().pop().expect("a write");
    let sent = write.object.decode().expect("an object");
    assert!(!sent.single_version(write.dot).newest_timestamp().is_ahead(WALL_CLOCK_US / 1_000));
}

#[test]
fn request_of_older_epoch_is_rejected_as_stale() {
    let mut harness = harness(3);
    let header = RequestHeader { epoch: LayoutId::new(0, 9), ..harness.header() };
    let read = Read { header, key: key(), omit_above_bytes: 0, extras: None };
    harness.step(Input::Message { from: C, id: RequestId(1), message: PeerMessage::Read(read) });
    let [(C, RequestId(1), PeerMessage::ReadReply(reply))] = harness.sent.as_slice() else {
        panic!("{:?}", harness.sent)
    };
    assert_eq!((reply.header.status, reply.header.epoch.generation), (ReplicaStatus::StaleEpoch, 1));
}

#[test]
fn node_with_fast_clock_forwards_last_write_wins_puts() {
    let mut harness = harness(3);
    let lww = Key::new(LWW_TYPE, "b", "k").expect("valid parts");
    let put = || ClientPut { key: lww.clone(), ..client_put("x") };
    harness.put(1, put());
    assert_eq!(harness.take_writes().len(), 2, "the node coordinates while its clock is correct");
    harness.skew = 3_600_000_000;
    harness.put(2, put());
    let sent = std::mem::take(&mut harness.sent);
    assert!(matches!(sent.as_slice(), [(_, _, PeerMessage::Forward(_))]), "{sent:?}");
    // In a bucket that keeps siblings, the node coordinates the put and uses a timestamp that its peers
    // accept.
    harness.put(3, client_put("x"));
    let (_, _, write) = harness.take_writes().pop().expect("a write");
    let timestamp = write.object.decode().expect("an object").newest_timestamp();
    assert!(!timestamp.is_ahead(WALL_CLOCK_US / 1_000), "{timestamp:?}");
    harness.step(Input::Client { request_id: ClientRequestId(4), request: ClientRequest::Status });
    let Some((_, Response::Status(status))) = harness.replies.pop() else { panic!("no status") };
    let local = status.nodes.iter().find(|node| node.id == LOCAL_ID).expect("itself");
    assert!(local.clock_skew_us.is_some_and(|skew| skew.abs_diff(3_600_000_000) < 10), "{local:?}");
}
