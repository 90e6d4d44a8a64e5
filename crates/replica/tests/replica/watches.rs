//! Tests of watches, in which the test plays the other owners and decides when commits complete.

use gramme_api::{ClientRequest, ClientWatch, Response};
use gramme_object::{Precondition, ReplyObject};
use gramme_quorum::{GetError, GetOptions, Quorum};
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
    start(&mut harness, WATCH.0, GetOptions { r: Quorum::Count(r), ..GetOptions::default() }, wait_ms);
    harness
}

fn start(harness: &mut Harness, id: u64, options: GetOptions, wait_ms: u32) {
    let watch = ClientWatch {
        client: 0,
        key: key(),
        key_range: None,
        options,
        precondition: Precondition::default(),
        wait_ms,
    };
    harness.step(Input::Client {
        request_id: ClientRequestId(id),
        request: ClientRequest::Watch(Box::new(watch)),
    });
}

/// Returns options for reads that need a reply from another owner. Watches with different timeouts share no reads.
fn quorum(timeout_ms: u32) -> GetOptions {
    GetOptions { r: Quorum::Count(2), timeout_ms, ..GetOptions::default() }
}

/// Returns a node on which the reads of the watches 1 to 7 hold all slots, and watch 8 waits for one.
fn with_full_slots(last: GetOptions, wait_ms: u32) -> Harness {
    let mut harness = harness(3);
    harness.connect();
    for id in 1..=7_u32 {
        start(&mut harness, id.into(), quorum(600_000 - id), 60_000);
    }
    start(&mut harness, 8, last, wait_ms);
    assert_eq!(reads(&harness), 7);
    harness
}

fn receive(harness: &mut Harness, from: NodeId, message: PeerMessage) {
    harness.step(Input::Message { from, id: RequestId(5), message });
}

/// Lets the other owners reply to the last read that the key does not exist.
fn reply_absent(harness: &mut Harness) {
    let id = harness.last_id("Read");
    for from in [B, C] {
        let reply = ReadReply::new(header(ReplicaStatus::DoneSynced), ReplyObject::default(), None);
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
fn periodic_reads_start_together() {
    for started_at in [1_234, 123_456] {
        let mut harness = harness(3);
        harness.connect();
        harness.now = started_at;
        start(&mut harness, WATCH.0, GetOptions { r: Quorum::Count(1), ..GetOptions::default() }, 60_000);
        reply_absent(&mut harness);
        while reads(&harness) < 2 {
            harness.now = harness.timer.max(harness.now + 1);
            harness.step(Input::Timer);
        }
        assert!((8_500_000..=9_500_000).contains(&(harness.now - started_at)), "{}", harness.now);
        assert_eq!(harness.now % 250_000, 0);
    }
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

#[test]
fn equal_watches_share_reads_that_start_after_them() {
    let mut harness = harness(3);
    harness.connect();
    start(&mut harness, 1, quorum(5_000), 60_000);
    start(&mut harness, 2, quorum(5_000), 0);
    for id in 3..=300 {
        start(&mut harness, id, quorum(5_000), 60_000);
    }
    reply_absent(&mut harness);
    assert!(harness.replies.is_empty(), "the read is older than the watch that does not wait");
    pass_time(&mut harness, 20);
    reply_absent(&mut harness);
    assert!(matches!(harness.take_response(), Response::Get(Ok(_))));

    pass_time(&mut harness, 100);
    receive(&mut harness, C, PeerMessage::Changed(watched()));
    reply_absent(&mut harness);
    pass_time(&mut harness, 100);
    assert_eq!((reads(&harness), harness.replica.stats().watches), (3, 299));
}

#[test]
fn large_results_limit_concurrent_reads_and_responses() {
    // Every result exceeds its share of this limit.
    let limits = gramme_step::Limits { in_flight_bytes: 2_000, ..LIMITS };
    let mut harness = start_harness(3, gramme_step::StoredState::default(), limits);
    harness.verify_startup();
    harness.connect();
    for id in 1..=3_u32 {
        start(&mut harness, id.into(), quorum(5_000 + id), 60_000);
        reply_absent(&mut harness);
    }
    pass_time(&mut harness, 100);
    receive(&mut harness, C, PeerMessage::Changed(watched()));
    for expected in 4..=6 {
        assert_eq!(reads(&harness), expected);
        reply_absent(&mut harness);
    }

    start(&mut harness, 4, quorum(5_001), 0);
    start(&mut harness, 5, quorum(5_001), 0);
    for _ in 0..2 {
        pass_time(&mut harness, 20);
        reply_absent(&mut harness);
        assert!(matches!(harness.take_response(), Response::Get(Ok(_))));
    }
}

#[test]
fn overload_ends_watch_only_before_its_first_successful_read() {
    for has_read in [true, false] {
        let mut harness = watching(2, 60_000);
        if has_read {
            reply_absent(&mut harness);
            pass_time(&mut harness, 9_500);
        }
        let id = harness.last_id("Read");
        for to in [B, C] {
            harness.step(Input::Undelivered { to, id, busy: true });
        }
        pass_time(&mut harness, 40);
        assert_eq!((reads(&harness), harness.replies.len()), if has_read { (3, 0) } else { (1, 1) });
    }
}

#[test]
fn slow_read_releases_its_slot() {
    let mut harness = with_full_slots(quorum(5_000), 60_000);
    pass_time(&mut harness, 250);
    assert_eq!(reads(&harness), 8);
}

#[test]
fn canceled_watch_releases_its_slot() {
    let mut harness = with_full_slots(quorum(5_000), 60_000);
    harness.step(Input::CancelWatch(WATCH));
    assert_eq!((reads(&harness), harness.replies.len()), (8, 1));
}

#[test]
fn queued_watch_fails_after_wait_and_timeout() {
    let mut harness = with_full_slots(quorum(50), 50);
    pass_time(&mut harness, 99);
    assert!(harness.replies.is_empty());
    pass_time(&mut harness, 1);
    assert!(matches!(harness.take_response(), Response::Get(Err(GetError::Overloaded))));
}

#[test]
fn long_timeout_is_spread_over_several_reads() {
    let mut harness = harness(3);
    harness.connect();
    start(&mut harness, 1, quorum(10_000), 60_000);
    pass_time(&mut harness, 9_000);
    assert_eq!((reads(&harness), harness.replies.len()), (2, 0));
    pass_time(&mut harness, 1_000);
    assert!(matches!(harness.take_response(), Response::Get(Err(GetError::Unavailable(_)))));
}
