//! Tests of gets that the local replica serves, and that another owner confirms.

use gramme_api::{GetResult, Response};
use gramme_base::ClusterVersion;
use gramme_object::{Mutation, Object, ReplyObject, Sibling, Timestamp, WriteOp};
use gramme_quorum::{GetOptions, Quorum};
use gramme_ring::change::LayoutId;
use gramme_ring::{Layout, Member, NodeId};
use gramme_step::{ClientRequestId, Config, Input, Limits, ReadPath, RequestId, StoredState};
use gramme_vclock::{Actor, Context, Dot};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{
    Forward, Put, ReadDigests, ReadDigestsReply, ReadReply, Repair, ReplicaStatus, RequestHeader,
};

use crate::harness::*;
use crate::peers::*;

/// The round trip below which an owner may confirm local gets.
const NEAR_OWNER_US: u64 = 3_000;

fn stored() -> Object {
    value(Dot::new(Actor(9), 1))
}

/// Returns an owner that stores the key, and has measured a round trip of `latency_us` to both peers.
fn owner(latency_us: u64) -> Harness {
    owner_among([LOCAL_ID, B, C].map(Member::new), latency_us)
}

fn owner_among(members: [Member; 3], latency_us: u64) -> Harness {
    start_owner(members, latency_us, ClusterVersion::FIRST)
}

fn start_owner(members: [Member; 3], latency_us: u64, version: ClusterVersion) -> Harness {
    let limits = Limits { read_path: ReadPath::LocalFirst, read_repair_window_ms: 0, ..LIMITS };
    let layout = Layout::new(1, 3, 3, members.to_vec(), &[0, 1, 2].repeat(8));
    let config =
        Config { layout: layout.expect("a valid layout").with_cluster_version(version), ..config(3, limits) };
    let mut harness = start_with_config(config, StoredState::default());
    harness.now += latency_us;
    harness.round_trip_us = latency_us;
    harness.verify_startup();
    harness.connect();
    put_row(&mut harness, &key(), &stored(), RequestId(1));
    get_with(&mut harness, Quorum::All);
    harness.now += latency_us;
    answer_reads(&mut harness);
    harness.take_response();
    harness
}

fn get_with(harness: &mut Harness, r: Quorum) {
    harness.step(Input::Client { request_id: ClientRequestId(1), request: get_request_with_r(key(), r) });
}

fn get(harness: &mut Harness) {
    get_with(harness, Quorum::Majority);
    flush(harness);
}

fn flush(harness: &mut Harness) {
    if std::mem::take(&mut harness.is_flush_due) {
        harness.step(Input::Flush);
    }
}

/// Answers the ordinary reads that the node has sent, and returns their recipients.
fn answer_reads(harness: &mut Harness) -> Vec<NodeId> {
    let reads: Vec<_> = harness.sent.extract_if(.., |(.., message)| message.name() == "Read").collect();
    for &(from, id, _) in &reads {
        let object = ReplyObject::new(stored().into(), stored().encode().into());
        let reply = ReadReply::new(header(ReplicaStatus::DoneSynced), object, None);
        harness.step(Input::Message { from, id, message: PeerMessage::ReadReply(reply) });
    }
    reads.into_iter().map(|(to, ..)| to).collect()
}

/// Removes the only request for digests that the node has sent. Returns its ID and its number of keys.
fn take_request(harness: &mut Harness) -> (RequestId, usize) {
    let requests: Vec<_> =
        harness.sent.extract_if(.., |(.., message)| message.name() == "ReadDigests").collect();
    let [(B, id, PeerMessage::ReadDigests(request))] = &requests[..] else { panic!("{requests:?}") };
    (*id, request.hashes.len())
}

fn reply(harness: &mut Harness, id: RequestId, offset: u32, digests: Vec<Option<u128>>) {
    let message = PeerMessage::ReadDigestsReply(ReadDigestsReply { offset, digests });
    harness.step(Input::Message { from: B, id, message });
}

/// Returns the digest that the node reports for the key's leaf to a peer with the layout `layout`.
fn reported_digest(harness: &mut Harness, layout: LayoutId) -> Option<u128> {
    let hashes = vec![PARTITIONER.hash(key().as_bytes()).0];
    let message = PeerMessage::ReadDigests(ReadDigests {
        durable_keys: Vec::new(),
        layout,
        offset: 0,
        hashes,
        ordered_keys: Vec::new(),
    });
    harness.step(Input::Message { from: C, id: RequestId(2), message });
    let Some((.., PeerMessage::ReadDigestsReply(reply))) = harness.sent.pop() else { panic!("no reply") };
    reply.digests[0]
}

fn own_digest(harness: &mut Harness) -> Option<u128> {
    reported_digest(harness, harness.replica.layout().id())
}

fn found(harness: &mut Harness) -> GetResult {
    let Response::Get(Ok(found)) = harness.take_response() else { panic!("the get failed") };
    assert!(found.object.has_value());
    found
}

#[test]
fn equal_digest_confirms_get() {
    let mut harness = owner(0);
    get(&mut harness);
    let (id, _) = take_request(&mut harness);
    let digest = own_digest(&mut harness);
    assert!(harness.replies.is_empty() && answer_reads(&mut harness).is_empty());
    reply(&mut harness, id, 0, vec![digest]);
    assert_eq!(found(&mut harness).owners, 2);
    assert_eq!(harness.replica.requests_in_flight(), 0);
}

#[test]
fn owner_that_has_become_distant_confirms_only_if_no_other_is_closer() {
    for (zones, is_local) in [(["a", "b", "c"], true), (["a", "a", "c"], false)] {
        let members = std::array::from_fn(|at| Member::new([LOCAL_ID, B, C][at]).with_zone(zones[at]));
        let mut harness = owner_among(members, 0);
        for _ in 0..20 {
            get_with(&mut harness, Quorum::All);
            harness.now += 30_000;
            answer_reads(&mut harness);
            harness.take_response();
            harness.round_trip_us = 30_000;
            for peer in [B, C] {
                harness.heartbeat_from(peer, default_heartbeat());
            }
        }
        harness.degrade_peer(B);
        get(&mut harness);
        assert_eq!(harness.sent.iter().any(|(.., message)| message.name() == "ReadDigests"), is_local);
    }
}

#[test]
fn late_heartbeats_do_not_end_local_gets() {
    let mut harness = owner(0);
    for _ in 0..10 {
        harness.now += 30_000;
        for peer in [B, C] {
            harness.heartbeat_with_round_trip(peer, 30_000);
        }
    }
    get(&mut harness);
    take_request(&mut harness);
}

#[test]
fn fast_read_allows_local_gets_although_heartbeats_are_late() {
    let mut harness = owner(NEAR_OWNER_US);
    get(&mut harness);
    assert_eq!(answer_reads(&mut harness), [B]);
    found(&mut harness);
    get(&mut harness);
    take_request(&mut harness);
}

#[test]
fn quorum_of_one_needs_no_peer() {
    let mut harness = owner(0);
    harness.sent.clear();
    get_with(&mut harness, Quorum::One);
    assert_eq!((found(&mut harness).owners, harness.sent.len()), (1, 0));
    assert_eq!(harness.replica.stats().gets_served_locally, 1);
}

#[test]
pub(crate) fn later_gets_share_next_round_trip() {
    let mut harness = owner(0);
    get_with(&mut harness, Quorum::Majority);
    for _ in 0..4 {
        get(&mut harness);
    }
    let (first, keys) = take_request(&mut harness);
    let digest = own_digest(&mut harness);
    assert_eq!(keys, 2, "gets that arrive together share a request");
    reply(&mut harness, first, 0, vec![digest; 2]);
    assert_eq!(harness.replies.drain(..).count(), 2);
    reply(&mut harness, first, 0, vec![digest; 3]);
    assert!(harness.replies.is_empty(), "a repeated reply confirms nothing");
    let (second, keys) = take_request(&mut harness);
    assert_eq!(keys, 3);
    // Each of the peer's shards answers its own keys.
    reply(&mut harness, second, 2, vec![digest]);
    reply(&mut harness, second, 0, vec![digest; 2]);
    assert_eq!((harness.replies.len(), harness.replica.requests_in_flight()), (3, 0));
}

#[test]
fn other_or_missing_digest_starts_quorum_read() {
    for digest in [Some(1), None] {
        let mut harness = owner(0);
        get(&mut harness);
        let (id, _) = take_request(&mut harness);
        reply(&mut harness, id, 0, vec![digest]);
        assert!(harness.replies.is_empty());
        assert_eq!(answer_reads(&mut harness).len(), 1);
        found(&mut harness);
    }
}

#[test]
fn frozen_peer_is_hedged_and_avoided() {
    let mut harness = owner(0);
    for _ in 0..2 {
        get(&mut harness);
    }
    take_request(&mut harness);
    harness.now += 5_000;
    harness.step(Input::Timer);
    assert_eq!(answer_reads(&mut harness), [C, C]);
    assert_eq!(harness.replies.len(), 2);
    harness.sent.clear();
    get(&mut harness);
    assert!(matches!(harness.sent[..], [(C, _, PeerMessage::ReadDigests(_))]), "{:?}", harness.sent);
}

#[test]
fn frozen_peer_delays_no_get_of_large_burst() {
    let mut harness = owner(0);
    for _ in 0..1_000 {
        get(&mut harness);
    }
    for delay_us in [5_000, 50_000] {
        harness.now += delay_us;
        harness.step(Input::Timer);
        harness.sent.retain(|(to, ..)| *to != B);
        answer_reads(&mut harness);
    }
    assert_eq!(harness.replies.len(), 1_000);
}

#[test]
fn confirmation_is_ignored_after_data_loss_or_new_layout() {
    let change_layout = |harness: &mut Harness| {
        let layout = harness.layout_with_rotated_owners(harness.partition());
        harness.receive_layout(C, layout);
    };
    for event in [Harness::lose_data, change_layout] {
        let mut harness = owner(0);
        get(&mut harness);
        let (id, _) = take_request(&mut harness);
        let digest = own_digest(&mut harness);
        event(&mut harness);
        reply(&mut harness, id, 0, vec![digest]);
        assert_eq!(harness.replica.stats().gets_served_locally, 0);
    }
}

#[test]
fn replica_reports_no_digest_if_ineligible_or_on_other_layout() {
    let mut harness = owner(0);
    assert!(own_digest(&mut harness).is_some());
    let next = harness.replica.layout().id().next();
    assert_eq!(reported_digest(&mut harness, next), None);
    harness.lose_data();
    assert_eq!(own_digest(&mut harness), None);
}

#[test]
pub(crate) fn staged_key_or_distant_peer_needs_quorum_read() {
    let mut staged = owner(0);
    staged.value_from(C, Dot::new(Actor(8), 1));
    for mut harness in [staged, owner(NEAR_OWNER_US)] {
        harness.sent.clear();
        get(&mut harness);
        assert_eq!(harness.sent.iter().map(|(.., message)| message.name()).collect::<Vec<_>>(), ["Read"]);
    }
}

/// The other owner may still have the value, under the same digest.
#[test]
fn purged_crdt_value_needs_quorum_read() {
    let mut harness = owner(0);
    let mut purged = Object::new();
    let expired = Sibling { content: None, expires_at_ms: Some(1), ..stored().siblings()[0].1.clone() };
    purged.versions_mut().put(&Context::new(), Dot::new(Actor(8), 1), expired);
    let header = RequestHeader { partition: harness.partition_of(&crdt_key()), ..harness.header() };
    let repair =
        Repair { header, key: crdt_key(), position: Default::default(), object: purged.encode().into() };
    harness.step(Input::Message { from: B, id: RequestId(3), message: PeerMessage::Repair(repair) });
    harness.commit_all();
    let request = get_request_with_r(crdt_key(), Quorum::Majority);
    harness.step(Input::Client { request_id: ClientRequestId(1), request });
    assert_eq!(harness.replica.stats().gets_unconfirmed, 1);
}

#[test]
fn digests_do_not_end_avoidance_of_peer_with_hung_disk() {
    let mut harness = owner(0);
    get(&mut harness);
    let (id, _) = take_request(&mut harness);
    reply(&mut harness, id, 0, vec![None]);
    assert!(matches!(harness.sent.pop(), Some((B, _, PeerMessage::Read(_)))));
    harness.now += 4_900;
    get(&mut harness);
    let (id, _) = take_request(&mut harness);
    let digest = own_digest(&mut harness);
    harness.now += 100;
    harness.step(Input::Timer);
    reply(&mut harness, id, 0, vec![digest]);
    harness.sent.clear();
    get(&mut harness);
    assert!(matches!(harness.sent[..], [(C, ..)]), "{:?}", harness.sent);
}

#[test]
fn diverged_replica_rarely_tries_local_path() {
    let mut harness = owner(0);
    for _ in 0..1_000 {
        get(&mut harness);
        if harness.sent.iter().any(|(.., message)| message.name() == "ReadDigests") {
            let (id, _) = take_request(&mut harness);
            reply(&mut harness, id, 0, vec![Some(1)]);
        }
        answer_reads(&mut harness);
        found(&mut harness);
    }
    assert!((50..100).contains(&harness.replica.stats().gets_unconfirmed));
}

/// Returns an owner of an upgraded cluster that has coordinated the key for so long that it has all earlier writes.
fn settled_owner() -> Harness {
    let mut harness = start_owner([LOCAL_ID, B, C].map(Member::new), 0, ClusterVersion::SECOND);
    for _ in 0..6 {
        harness.now += 1_000_000;
        harness.connect();
    }
    harness.sent.clear();
    harness
}

/// Delivers a delete without a context, which reads the key first. Returns the names of the messages that this causes.
fn forward_delete(harness: &mut Harness, leaf_digest: Option<u128>) -> Vec<&'static str> {
    let put = Put::new(key(), Mutation::new(WriteOp::Delete), options(), GetOptions::default());
    let header = harness.header();
    let forward = Forward {
        header,
        origin: C.0,
        boot: 1,
        request: 1,
        timestamp: Timestamp(0),
        owner: LOCAL_ID,
        skipped: Vec::new(),
        put,
        leaf_digest,
    };
    harness.step(Input::Message {
        from: C,
        id: RequestId(5),
        message: PeerMessage::Forward(Box::new(forward)),
    });
    flush(harness);
    harness.sent.iter().map(|(.., message)| message.name()).collect()
}

#[test]
fn forwarded_digest_replaces_read_only_if_equal() {
    let mut harness = settled_owner();
    let digest = own_digest(&mut harness);
    assert_eq!(forward_delete(&mut harness, digest), ["Write", "Write"]);
    for other in [None, Some(1)] {
        assert_eq!(forward_delete(&mut settled_owner(), other), ["ReadDigests"]);
    }
}

#[test]
fn new_coordinator_ignores_forwarded_digest() {
    let mut harness = start_owner([LOCAL_ID, B, C].map(Member::new), 0, ClusterVersion::SECOND);
    let digest = own_digest(&mut harness);
    harness.sent.clear();
    assert_eq!(forward_delete(&mut harness, digest), ["ReadDigests"]);
}

#[test]
fn put_that_may_change_nothing_is_not_confirmed_by_staged_write() {
    let mut coordinator = settled_owner();
    forward_delete(&mut coordinator, None);
    let (_, id, message) = coordinator.sent.remove(0);
    let mut peer = settled_owner();
    peer.value_from(C, Dot::new(Actor(8), 1));
    for is_durable in [false, true] {
        peer.step(Input::Message { from: C, id, message: message.clone() });
        let Some((.., PeerMessage::ReadDigestsReply(reply))) = peer.sent.pop() else { panic!("no reply") };
        assert_eq!(reply.digests[0].is_some(), is_durable);
        peer.commit_all();
    }
}
