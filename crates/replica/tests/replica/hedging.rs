//! Tests of which owners a get queries, and when it queries the others.

use gramme_api::{ClientPut, ClientRequest, CoordinatorScope, PropertiesPatch, Response};
use gramme_object::{Key, REDIS_TYPE, ReplyObject};
use gramme_quorum::Quorum;
use gramme_ring::NodeId;
use gramme_step::{ClientRequestId, Input, RequestId};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{ReadReply, ReplicaStatus};

use crate::harness::*;
use crate::peers::SECOND;

const MIN_HEDGE_DELAY_US: u64 = 5_000;
const SAMPLE_INTERVAL: usize = 31;
/// The round trip between two sites.
const ROUND_TRIP_US: u64 = 80_000;

/// Returns an owner whose peers have been up for a while. B is in its zone, but last in the preference list.
fn steady() -> Harness {
    let mut harness = with_owners([C, LOCAL_ID, B]);
    harness.now += u64::from(LIMITS.read_repair_window_ms) * 1_000;
    harness
}

/// Drains the sent messages, and returns the recipients and IDs of the reads.
fn take_reads(harness: &mut Harness) -> Vec<(NodeId, RequestId)> {
    let reads = harness.sent.drain(..).filter(|(.., message)| message.name() == "Read");
    reads.map(|(to, id, _)| (to, id)).collect()
}

fn start_get(harness: &mut Harness) -> Vec<(NodeId, RequestId)> {
    let request = get_request_with_r(key(), Quorum::Majority);
    harness.step(Input::Client { request_id: ClientRequestId(1), request });
    take_reads(harness)
}

fn reply(harness: &mut Harness, (from, id): (NodeId, RequestId), status: ReplicaStatus) {
    let reply = ReadReply::new(header(status), ReplyObject::default(), None);
    harness.step(Input::Message { from, id, message: PeerMessage::ReadReply(reply) });
}

/// Answers `reads`, checks that their get succeeds, and returns their recipients.
fn finish(harness: &mut Harness, reads: &[(NodeId, RequestId)]) -> Vec<NodeId> {
    for read in reads {
        reply(harness, *read, ReplicaStatus::DoneSynced);
    }
    assert!(matches!(harness.take_response(), Response::Get(Ok(_))));
    reads.iter().map(|(to, _)| *to).collect()
}

/// Runs a get, and returns the peers that it queried.
fn run_get(harness: &mut Harness) -> Vec<NodeId> {
    let reads = start_get(harness);
    finish(harness, &reads)
}

#[test]
fn gets_query_closest_owner_except_for_sample() {
    let mut harness = steady();
    for _ in 1..SAMPLE_INTERVAL {
        assert_eq!(run_get(&mut harness), [B]);
    }
    assert_eq!(run_get(&mut harness), [C, B]);
}

#[test]
fn frozen_owner_is_hedged_and_avoided_until_it_replies() {
    let mut harness = steady();
    start_get(&mut harness);
    harness.now += MIN_HEDGE_DELAY_US;
    harness.step(Input::Timer);
    let reads = take_reads(&mut harness);
    assert_eq!(finish(&mut harness, &reads), [C]);
    assert_eq!(harness.replica.stats().gets_hedged, 1);
    for _ in 2..SAMPLE_INTERVAL {
        assert_eq!(run_get(&mut harness), [C]);
    }
    assert_eq!(run_get(&mut harness), [C, B]);
    assert_eq!(run_get(&mut harness), [B]);
}

/// Returns an owner that has measured the round trip to C, which is at another site.
fn with_distant_owner() -> Harness {
    let mut harness = with_owners([C, LOCAL_ID, B]);
    let reads = start_get(&mut harness);
    assert_eq!(finish(&mut harness, &reads[1..]), [B]);
    harness.now += ROUND_TRIP_US;
    reply(&mut harness, reads[0], ReplicaStatus::DoneSynced);
    // The last three heartbeats count.
    for _ in 0..3 {
        harness.heartbeat_with_round_trip(C, ROUND_TRIP_US);
    }
    harness.now += u64::from(LIMITS.read_repair_window_ms) * 1_000;
    harness
}

#[test]
fn hedge_to_distant_owner_waits_for_round_trip() {
    let mut harness = with_distant_owner();
    start_get(&mut harness);
    for (micros, reads) in [(ROUND_TRIP_US - 1, 0), (1, 1)] {
        harness.now += micros;
        harness.step(Input::Timer);
        assert_eq!(take_reads(&mut harness).len(), reads);
    }
}

#[test]
fn owner_becomes_distant_if_round_trip_grows() {
    let mut harness = steady();
    // The new route also loses packets.
    let uneven = [ROUND_TRIP_US, ROUND_TRIP_US, 4 * ROUND_TRIP_US].repeat(17);
    for round_trip_us in [0; 50].into_iter().chain(uneven) {
        harness.step(Input::Client {
            request_id: ClientRequestId(1),
            request: get_request_with_r(key(), Quorum::All),
        });
        let [distant, near] = take_reads(&mut harness)[..] else { panic!("expected reads of all owners") };
        reply(&mut harness, near, ReplicaStatus::DoneSynced);
        harness.now += round_trip_us;
        finish(&mut harness, &[distant]);
        harness.heartbeat_with_round_trip(C, round_trip_us);
    }
    harness.degrade_peer(B);
    assert_eq!(run_get(&mut harness), [C, B]);
}

#[test]
fn busy_owner_is_preferred_to_unmeasured_one_in_other_zone() {
    let mut harness = steady();
    let reads = start_get(&mut harness);
    harness.now += MIN_HEDGE_DELAY_US - 1;
    assert_eq!(finish(&mut harness, &reads), [B]);
    assert_eq!(run_get(&mut harness), [B]);
}

#[test]
fn gets_do_not_repair_distant_owner() {
    let mut harness = with_distant_owner();
    harness.step(Input::PeerDown(C));
    harness.step(Input::PeerUp(C));
    assert_eq!(run_get(&mut harness), [B]);
}

#[test]
fn degraded_owner_is_queried_together_with_distant_one() {
    let mut harness = with_distant_owner();
    harness.degrade_peer(B);
    assert_eq!(run_get(&mut harness), [C, B]);
}

/// Starts a get at a site whose owners are both slow, and answers it from the other site.
fn answer_from_other_site(harness: &mut Harness) -> (NodeId, RequestId) {
    harness.blocked_keys.push(key());
    harness.step(Input::Client {
        request_id: ClientRequestId(1),
        request: get_request_with_r(key(), Quorum::Default),
    });
    let [neighbor, one, other] = take_reads(harness)[..] else { panic!("expected reads of all owners") };
    reply(harness, one, ReplicaStatus::DoneSynced);
    reply(harness, other, ReplicaStatus::DoneSynced);
    neighbor
}

#[test]
fn get_waits_for_one_owner_of_local_site() {
    let mut harness = at_two_sites(2);
    let neighbor = answer_from_other_site(&mut harness);
    assert!(harness.replies.is_empty(), "the other site may lack this site's writes");
    finish(&mut harness, &[neighbor]);

    let mut harness = at_two_sites(2);
    answer_from_other_site(&mut harness);
    harness.step(Input::PeerSuspect(B));
    assert!(harness.replies.is_empty());
    harness.complete_loads();
    finish(&mut harness, &[]);
}

#[test]
fn other_site_is_enough_once_local_owners_are_unusable() {
    let failures: [fn(&mut Harness, _); 4] = [
        |harness, _| harness.step(Input::PeerSuspect(B)),
        |harness, _| harness.degrade_coordinator(B),
        |harness, read| reply(harness, read, ReplicaStatus::Overloaded),
        |harness, _| harness.now += SECOND / 2,
    ];
    for fail in failures {
        let mut harness = at_two_sites(2);
        harness.put(2, ClientPut { key: crdt_key(), ..client_put("v") });
        harness.run_beside_peers(4, 0);
        assert_eq!(harness.replica.stats().degraded, 1);
        harness.replies.clear();
        harness.sent.clear();
        let neighbor = answer_from_other_site(&mut harness);
        assert!(harness.replies.is_empty());
        fail(&mut harness, neighbor);
        harness.step(Input::Timer);
        finish(&mut harness, &[]);
    }
}

#[test]
fn get_with_overlapping_quorums_needs_no_owner_of_local_site() {
    let mut harness = at_two_sites(3);
    answer_from_other_site(&mut harness);
    finish(&mut harness, &[]);
}

#[test]
fn late_owner_is_queried_together_with_distant_one() {
    let mut harness = with_distant_owner();
    start_get(&mut harness);
    harness.now += ROUND_TRIP_US;
    harness.step(Input::Timer);
    let reads = take_reads(&mut harness);
    assert_eq!(finish(&mut harness, &reads), [C]);
    assert_eq!(run_get(&mut harness), [C, B]);
    assert_eq!(run_get(&mut harness), [B]);
}

#[test]
fn gets_share_one_timer_but_not_its_time() {
    let mut harness = steady();
    run_get(&mut harness);
    harness.now += 1_000;
    start_get(&mut harness);
    harness.now += MIN_HEDGE_DELAY_US - 1_000;
    harness.step(Input::Timer);
    assert!(take_reads(&mut harness).is_empty());
    harness.now += 1_000;
    harness.step(Input::Timer);
    assert_eq!(take_reads(&mut harness).len(), 1);
}

#[test]
fn rejection_is_hedged_at_once() {
    let mut harness = steady();
    let first = start_get(&mut harness);
    reply(&mut harness, first[0], ReplicaStatus::Overloaded);
    let reads = take_reads(&mut harness);
    assert_eq!(finish(&mut harness, &reads), [C]);
}

#[test]
fn suspect_owner_is_hedged_at_once_and_skipped() {
    let mut harness = steady();
    start_get(&mut harness);
    harness.step(Input::PeerSuspect(B));
    let reads = take_reads(&mut harness);
    assert_eq!(finish(&mut harness, &reads), [C]);
    assert_eq!(run_get(&mut harness), [C]);
}

/// Starts `request` at an owner that has lost a second one, and lets a fallback reply. Returns the read of the third owner.
fn answer_from_fallback(request: impl FnOnce(Key) -> ClientRequest) -> (Harness, (NodeId, RequestId)) {
    let mut harness = harness(8);
    harness.connect();
    let keys = (0..).map(|number| Key::new(REDIS_TYPE, "0", format!("{number}")).expect("valid parts"));
    let key = keys.into_iter().find(|key| harness.owners_of(key).contains(&LOCAL_ID)).expect("a key");
    harness.set_coordinator(&key, CoordinatorScope::Any);
    let owners = harness.owners_of(&key);
    let lost = *owners.iter().find(|owner| **owner != LOCAL_ID).expect("another owner");
    harness.step(Input::PeerDown(lost));
    harness.sent.clear();
    harness.step(Input::Client { request_id: ClientRequestId(1), request: request(key) });
    harness.now += 100 * MIN_HEDGE_DELAY_US;
    harness.step(Input::Timer);
    let reads = take_reads(&mut harness);
    let fallback = reads.iter().find(|(to, _)| !owners.contains(to)).expect("a read from a fallback");
    reply(&mut harness, *fallback, ReplicaStatus::DoneSynced);
    let slow = reads.into_iter().find(|(to, _)| *to != lost && owners.contains(to));
    (harness, slow.expect("a read from the third owner"))
}

#[test]
fn fallback_does_not_replace_slow_owner_in_read_of_redis_key() {
    let get = |key| get_request_with_r(key, Quorum::Majority);
    let (mut harness, slow) = answer_from_fallback(get);
    assert!(harness.replies.is_empty(), "only the slow owner may have the last write");
    finish(&mut harness, &[slow]);

    let (mut harness, (slow, _)) = answer_from_fallback(get);
    harness.step(Input::PeerSuspect(slow));
    let reads = take_reads(&mut harness);
    finish(&mut harness, &reads);
}

#[test]
fn fallback_does_not_replace_slow_owner_in_read_of_put() {
    let (mut harness, slow) = answer_from_fallback(|key| {
        let mut put = ClientPut { key, ..commands(vec![INCREMENT]) };
        put.read_options.r = Quorum::Majority;
        ClientRequest::Put(Box::new(put))
    });
    assert!(harness.take_writes().is_empty(), "only the slow owner may have the last write");
    reply(&mut harness, slow, ReplicaStatus::DoneSynced);
    assert!(!harness.take_writes().is_empty());
}

#[test]
fn gets_query_all_owners_after_one_was_down() {
    let mut harness = steady();
    harness.step(Input::PeerDown(C));
    harness.step(Input::PeerUp(C));
    assert_eq!(run_get(&mut harness), [C, B]);
}

#[test]
fn bucket_can_read_from_all_owners() {
    let mut harness = steady();
    harness.set_properties(&key(), PropertiesPatch { read_all: Some(true), ..PropertiesPatch::default() });
    assert_eq!(run_get(&mut harness), [C, B]);
}

#[test]
fn hedges_stay_within_budget_until_half_of_timeout() {
    const MAX_HEDGE_BURST: u64 = 256;
    let mut harness = steady();
    // In this overload, every reply is late.
    for _ in 0..4_000 {
        let mut reads = start_get(&mut harness);
        harness.now += 400_000;
        harness.step(Input::Timer);
        reads.extend(take_reads(&mut harness));
        finish(&mut harness, &reads);
    }
    let hedged = harness.replica.stats().gets_hedged;
    assert!(hedged <= MAX_HEDGE_BURST + 4_000 / 20, "{hedged}");
}
