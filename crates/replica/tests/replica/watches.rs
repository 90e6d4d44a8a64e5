//! Tests of watches, in which the test plays the other owners and decides when commits complete.

use gramme_api::{ClientRequest, ClientWatch, Response};
use gramme_object::{Precondition, StoredObject};
use gramme_quorum::{GetOptions, Quorum};
use gramme_ring::NodeId;
use gramme_step::{ClientRequestId, Input, RequestId};
use gramme_vclock::{Actor, Dot};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{ReadReply, ReplicaStatus, WatchedHash};

use crate::harness::*;

const WATCH: ClientRequestId = ClientRequestId(1);

fn watched() -> WatchedHash {
    WatchedHash { hash: PARTITIONER.hash(key().partition_key()).0 }
}

/// Returns a node on which a watch waits for the key to get a value. Its first read is in flight.
fn watching(r: u8, wait_ms: u32) -> Harness {
    let mut harness = harness(3);
    harness.connect();
    let options = GetOptions { r: Quorum::Count(r), ..GetOptions::default() };
    let watch =
        ClientWatch { key: key(), key_range: None, options, precondition: Precondition::default(), wait_ms };
    harness.step(Input::Client { request_id: WATCH, request: ClientRequest::Watch(Box::new(watch)) });
    harness
}

fn receive(harness: &mut Harness, from: NodeId, message: PeerMessage) {
    harness.step(Input::Message { from, id: RequestId(5), message });
}

/// Lets the other owners reply to the last read that the key does not exist.
fn reply_absent(harness: &mut Harness) {
    let id = harness.last_id("Read");
    for from in [B, C] {
        let reply = ReadReply {
            header: header(ReplicaStatus::DoneSynced),
            object: StoredObject::default(),
            extras: None,
        };
        harness.step(Input::Message { from, id, message: PeerMessage::ReadReply(reply) });
    }
}

fn pass_time(harness: &mut Harness, millis: u64) {
    harness.now += millis * 1_000;
    harness.step(Input::Timer);
}

fn reads(harness: &Harness) -> u64 {
    harness.replica.stats().watch_reads
}

#[test]
pub(crate) fn replica_reports_change_once_it_is_durable() {
    let mut harness = harness(3);
    let reports = |harness: &Harness| {
        harness
            .sent
            .iter()
            .filter(|(to, _, message)| *to == C && *message == PeerMessage::Changed(watched()))
            .count()
    };
    harness.value_from(B, Dot::new(Actor(7), 1));
    receive(&mut harness, C, PeerMessage::Watch(watched()));
    assert_eq!(reports(&harness), 0);
    harness.commit_all();
    assert_eq!(reports(&harness), 1);
    harness.value_from(B, Dot::new(Actor(7), 2));
    harness.commit_all();
    assert_eq!(reports(&harness), 1, "the entry is used once");
}

#[test]
pub(crate) fn change_during_read_causes_another_read() {
    let mut harness = watching(2, 60_000);
    receive(&mut harness, C, PeerMessage::Changed(watched()));
    reply_absent(&mut harness);
    pass_time(&mut harness, 19);
    assert_eq!(reads(&harness), 1);
    pass_time(&mut harness, 1);
    assert_eq!(reads(&harness), 2);
    reply_absent(&mut harness);
    pass_time(&mut harness, 100);
    assert_eq!(reads(&harness), 2);
    assert!(harness.replies.is_empty());
}

#[test]
fn watch_responds_when_local_replica_changes() {
    let mut harness = watching(1, 60_000);
    reply_absent(&mut harness);
    pass_time(&mut harness, 100);
    harness.value_from(B, Dot::new(Actor(7), 1));
    assert!(harness.replies.is_empty());
    harness.commit_all();
    assert!(matches!(harness.take_response(), Response::Get(Ok(found)) if found.object.has_value()));
    assert_eq!(harness.replica.stats().watches, 0);
}

#[test]
fn watch_reads_periodically_and_responds_when_time_is_up() {
    let mut harness = watching(1, 12_000);
    reply_absent(&mut harness);
    pass_time(&mut harness, 8_000);
    assert_eq!(reads(&harness), 1);
    pass_time(&mut harness, 1_500);
    assert_eq!(reads(&harness), 2);
    assert!(harness.replies.is_empty());
    pass_time(&mut harness, 2_500);
    assert!(matches!(harness.take_response(), Response::Get(Ok(found)) if !found.object.has_value()));
}

#[test]
fn watch_reads_again_when_owner_goes_down() {
    let mut harness = watching(1, 60_000);
    reply_absent(&mut harness);
    pass_time(&mut harness, 100);
    harness.step(Input::PeerDown(B));
    assert_eq!(reads(&harness), 2);
}

#[test]
fn canceled_watch_responds_once() {
    for is_reading in [true, false] {
        let mut harness = watching(2, 60_000);
        if !is_reading {
            reply_absent(&mut harness);
        }
        harness.step(Input::CancelWatch(WATCH));
        reply_absent(&mut harness);
        harness.step(Input::CancelWatch(WATCH));
        harness.take_response();
        pass_time(&mut harness, 10_000);
        assert_eq!((reads(&harness), harness.replica.stats().watches), (1, 0));
    }
}
