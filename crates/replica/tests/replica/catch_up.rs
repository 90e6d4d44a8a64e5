//! Tests for catching up after an outage in a cluster without fallbacks. C is the owner that misses writes.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use gramme_admission::ThrottleConfig;
use gramme_api::{ClientPut, Response};
use gramme_object::{Command, IncomingObject, Key, Object, STRICT_TYPE};
use gramme_ring::NodeId;
use gramme_step::{Input, Limits, RequestId, ScanPage, StoredState};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{
    CatchingUp, Drain, LatencyReport, Repair, ReplicaStatus, RequestHeader, StrictReply,
};

use crate::harness::*;
use crate::health::run_exchanges;
use crate::peers::SECOND;

const KEYS: usize = 80;
/// The initial number of repairs in flight.
const WINDOW: usize = 64;

fn numbered(number: usize) -> Key {
    Key::new("default", "b", format!("{number}")).expect("valid parts")
}

/// Runs a put that B acknowledges, and that C does not answer.
fn write(harness: &mut Harness, put: ClientPut) {
    harness.put(1, put);
    // A strict write has two rounds.
    for _ in 0..2 {
        harness.commit_all();
        for (to, id, message) in std::mem::take(&mut harness.sent) {
            match message {
                PeerMessage::Write(_) if to == B => harness.acknowledge(B, id, ReplicaStatus::DoneSynced),
                PeerMessage::Strict(request) if to == B => {
                    let reply = StrictReply {
                        header: header(ReplicaStatus::DoneSynced),
                        promise: request.ballot,
                        version: None,
                    };
                    harness.step(Input::Message {
                        from: B,
                        id,
                        message: PeerMessage::StrictReply(Box::new(reply)),
                    });
                }
                _ => {}
            }
        }
    }
    let response = harness.take_response();
    assert!(matches!(response, Response::Put(Ok(_))), "{response:?}");
}

/// Returns a node that has not noticed yet that C has missed [`KEYS`] writes.
fn with_missed_writes(limits: Limits) -> Harness {
    let mut harness = start_harness(3, StoredState::default(), limits);
    harness.verify_startup();
    harness.connect();
    for number in 0..KEYS {
        write(&mut harness, ClientPut { key: numbered(number), ..client_put("v") });
    }
    harness
}

/// Lets C miss another [`KEYS`] writes.
fn miss_more_writes(harness: &mut Harness, value: &str) {
    // The puts that wait for C would reach the limit of requests.
    harness.step(Input::PeerDown(C));
    for number in KEYS..2 * KEYS {
        write(harness, ClientPut { key: numbered(number), ..client_put(value) });
    }
}

fn reconnect(harness: &mut Harness) {
    harness.step(Input::PeerDown(C));
    harness.step(Input::PeerUp(C));
    harness.commit_all();
}

fn wait(harness: &mut Harness, micros: u64) {
    harness.now += micros;
    harness.step(Input::Timer);
    harness.commit_all();
}

/// Lets `seconds` pass, in steps so short that gossip does not suspect C.
fn wait_while_alive(harness: &mut Harness, seconds: u64) {
    for _ in 0..4 * seconds {
        harness.step(Input::PeerUp(C));
        wait(harness, SECOND / 4);
    }
}

/// Answers all repairs with `status`, and returns their rows. C first asks for any withheld layers.
fn answer_repairs(harness: &mut Harness, status: ReplicaStatus) -> BTreeMap<Key, Bytes> {
    let mut rows = BTreeMap::new();
    while let Some((to, id, message)) = harness.sent.pop() {
        if let PeerMessage::Repair(Repair { key, object, .. }) = message {
            assert_eq!(to, C);
            if let Ok(IncomingObject::WithoutLayers(partial)) = IncomingObject::decode(object.clone()) {
                harness.request_layers(C, id, &partial.withheld().collect::<Vec<_>>());
                continue;
            }
            assert!(rows.insert(key, object.to_bytes()).is_none(), "a row was sent twice");
            harness.acknowledge(C, id, status);
        }
    }
    rows
}

fn held_pages(harness: &Harness) -> Vec<&ScanPage> {
    let pages = harness.held_reads.iter().flatten().filter_map(|read| match read {
        Input::Scanned { result: Ok(page), .. } => Some(page),
        _ => None,
    });
    pages.collect()
}

fn recipients(harness: &Harness, name: &str) -> Vec<NodeId> {
    harness.sent.iter().filter(|(.., message)| message.name() == name).map(|(to, ..)| *to).collect()
}

fn receive_notice(harness: &mut Harness, node: NodeId) {
    harness.step(Input::Message {
        from: C,
        id: RequestId(1),
        message: PeerMessage::CatchingUp(CatchingUp { node }),
    });
}

#[test]
fn returning_owner_receives_current_row_of_each_missed_key_once() {
    let mut harness = with_missed_writes(LIMITS);
    write(&mut harness, client_delete(numbered(0)));
    for count in [500, 1] {
        let fields =
            (0..count).map(|number| (Bytes::from(format!("{count}-{number}")), Bytes::from(vec![1; 40])));
        write(&mut harness, commands(vec![Command::SetFields(fields.collect())]));
    }
    assert!(Object::decode(&harness.objects[&crdt_key()]).expect("an object").has_patch());
    let key = Key::new(STRICT_TYPE, "0", "s").expect("valid parts");
    write(&mut harness, ClientPut { key, ..commands(vec![INCREMENT]) });

    let scans = harness.range_scans;
    reconnect(&mut harness);
    assert_eq!(recipients(&harness, "CatchingUp"), [C]);
    let rows = answer_repairs(&mut harness, ReplicaStatus::DoneSynced);
    assert_eq!((rows.len(), &rows), (KEYS + 2, &harness.objects));
    assert_eq!((harness.range_scans, harness.hints.len()), (scans, 0));
    assert_eq!(harness.replica.stats().catch_up_memory_bytes, 0);
    wait(&mut harness, SECOND);
    assert!(recipients(&harness, "Roots").contains(&C), "an exchange still follows");
}

#[test]
fn returning_owner_does_not_receive_layers_that_it_has() {
    let mut harness = with_missed_writes(LIMITS);
    for count in [1_000, 1] {
        let fields =
            (0..count).map(|number| (Bytes::from(format!("{count}-{number}")), Bytes::from(vec![1; 40])));
        write(&mut harness, commands(vec![Command::SetFields(fields.collect())]));
    }
    reconnect(&mut harness);
    while let Some((_, id, message)) = harness.sent.pop() {
        if let PeerMessage::Repair(repair) = message {
            assert!(repair.object.len() < 1_000);
            harness.acknowledge(C, id, ReplicaStatus::DoneSynced);
        }
    }
    assert_eq!(harness.replica.stats().catch_up_keys_delivered, KEYS as u64 + 1);
}

#[test]
fn delivery_continues_after_lost_connection_and_overload() {
    let mut harness = with_missed_writes(LIMITS);
    reconnect(&mut harness);
    harness.sent.clear();
    reconnect(&mut harness);
    assert_eq!(answer_repairs(&mut harness, ReplicaStatus::Overloaded).len(), WINDOW);
    wait(&mut harness, SECOND / 2);
    assert_eq!(recipients(&harness, "Repair").len(), 32);
    assert_eq!(answer_repairs(&mut harness, ReplicaStatus::DoneSynced).len(), KEYS);
}

#[test]
fn only_error_that_affects_whole_owner_ends_delivery() {
    for (status, resent) in [
        (ReplicaStatus::DiskFull, 0),
        (ReplicaStatus::Recovering, KEYS - 1),
        (ReplicaStatus::NotOwner, KEYS - 1),
    ] {
        let mut harness = with_missed_writes(LIMITS);
        reconnect(&mut harness);
        harness.acknowledge(C, harness.last_id("Repair"), status);
        harness.sent.clear();
        // The rate limit allows another delivery.
        harness.now += SECOND / 2;
        reconnect(&mut harness);
        assert_eq!(answer_repairs(&mut harness, ReplicaStatus::DoneSynced).len(), resent, "{status:?}");
    }
}

#[test]
fn rows_wait_until_returning_owner_can_reply() {
    let mut harness = with_missed_writes(LIMITS);
    harness.held_barriers = Some(Vec::new());
    reconnect(&mut harness);
    harness.held_barriers = None;
    assert!(recipients(&harness, "Repair").is_empty());
    wait_while_alive(&mut harness, 1);
    assert_eq!(answer_repairs(&mut harness, ReplicaStatus::DoneSynced).len(), KEYS);
}

#[test]
fn rows_in_transit_on_interrupted_connection_are_not_resent() {
    let mut harness = with_missed_writes(LIMITS);
    reconnect(&mut harness);
    harness.sent.clear();
    harness.held_barriers = Some(Vec::new());
    for _ in 0..3 {
        reconnect(&mut harness);
        wait_while_alive(&mut harness, 2);
    }
    assert!(recipients(&harness, "Repair").is_empty());
    harness.release_barriers();
    assert_eq!(answer_repairs(&mut harness, ReplicaStatus::DoneSynced).len(), KEYS);
}

#[test]
fn slow_replies_count_as_progress_and_cause_no_copies() {
    let mut harness = with_missed_writes(LIMITS);
    reconnect(&mut harness);
    let repairs = harness.sent.iter().filter(|(.., message)| message.name() == "Repair");
    for id in repairs.map(|(_, id, _)| *id).take(5).collect::<Vec<_>>() {
        wait_while_alive(&mut harness, 3);
        harness.acknowledge(C, id, ReplicaStatus::DoneSynced);
    }
    assert_eq!(harness.replica.stats().catch_up_keys_delivered, 5);
    let keys = harness.sent.iter().filter_map(|(.., message)| match message {
        PeerMessage::Repair(repair) => Some(&repair.key),
        _ => None,
    });
    assert_eq!(keys.clone().count(), BTreeSet::from_iter(keys).len());
}

#[test]
fn write_that_fails_during_delivery_is_delivered() {
    let mut harness = with_missed_writes(LIMITS);
    reconnect(&mut harness);
    let repairs = std::mem::take(&mut harness.sent);
    harness.put(1, client_put("v"));
    harness.commit_all();
    for (to, id, _) in harness.take_writes() {
        harness.acknowledge(
            to,
            id,
            if to == B { ReplicaStatus::DoneSynced } else { ReplicaStatus::Overloaded },
        );
    }
    harness.commit_all();
    harness.sent.extend(repairs);
    assert!(answer_repairs(&mut harness, ReplicaStatus::DoneSynced).contains_key(&key()));
}

/// Delivers so many heartbeats from C with a round trip of `micros` that the earlier ones no longer count.
fn set_round_trip(harness: &mut Harness, micros: u64) {
    harness.now += micros;
    for _ in 0..3 {
        harness.heartbeat_with_round_trip(C, micros);
    }
}

#[test]
fn window_grows_only_while_rows_do_not_queue() {
    // A near owner replies so late because of its disk.
    for (round_trip_us, window) in [(0, WINDOW), (30_000, WINDOW), (79_000, 16)] {
        let mut harness = with_missed_writes(LIMITS);
        set_round_trip(&mut harness, round_trip_us);
        reconnect(&mut harness);
        let repairs = harness.sent.iter().filter(|(.., message)| message.name() == "Repair");
        let ids: Vec<_> = repairs.map(|(_, id, _)| *id).collect();
        // The time between the replies, and the window after each.
        let replies = [(80_000, 1), (0, 2), (10_000, 3), (1, 2), (0, 1), (0, 0), (0, 0)];
        let mut sent = window;
        for (answered, (delay_us, growth)) in replies.into_iter().enumerate() {
            harness.now += delay_us;
            harness.acknowledge(C, ids[answered], ReplicaStatus::DoneSynced);
            sent = sent.max(answered + 1 + window + growth);
            assert_eq!(recipients(&harness, "Repair").len(), sent, "{round_trip_us} us");
        }
    }
}

#[test]
fn rate_limit_slows_delivery_of_small_rows() {
    let rate = 1 << 20;
    let mut harness =
        harness_with_throttle(3, ThrottleConfig { min_rate: rate, max_rate: rate, target_p99: 20_000 });
    harness.connect();
    for number in 0..8 * KEYS {
        harness.step(Input::PeerDown(C));
        write(&mut harness, ClientPut { key: numbered(number), ..client_put("v") });
    }
    reconnect(&mut harness);
    let first_second = answer_repairs(&mut harness, ReplicaStatus::DoneSynced).len();
    assert!((1..=3 * KEYS).contains(&first_second), "{first_second} rows");
    assert!(count_delivered(&mut harness) > 0);
}

/// A busy CPU delays these reads on a fast disk too.
#[test]
fn background_read_degrades_node_only_after_long_delay() {
    let mut harness = with_missed_writes(LIMITS);
    harness.held_reads = Some(Vec::new());
    reconnect(&mut harness);
    for degraded in [0, 1] {
        for _ in 0..15 {
            harness.run_beside_peers(1, 0);
            harness.commit_all();
        }
        assert_eq!(harness.replica.stats().degraded, degraded);
    }
}

#[test]
fn pages_are_read_concurrently_in_disk_order() {
    let mut harness = with_missed_writes(LIMITS);
    miss_more_writes(&mut harness, "v");
    harness.held_reads = Some(Vec::new());
    reconnect(&mut harness);
    let pages = held_pages(&harness);
    assert!(pages.len() > 1);
    assert!(pages.iter().flat_map(|page| &page.rows).map(|(hashed_key, _)| hashed_key).is_sorted());
}

#[test]
fn delivery_yields_to_exchanges_only_if_it_is_slower_than_listing() {
    for (rounds, keeps_pace) in [(1, true), (11, false)] {
        let mut harness = with_missed_writes(LIMITS);
        miss_more_writes(&mut harness, "v");
        reconnect(&mut harness);
        let repairs = harness.sent.iter().filter(|(.., message)| message.name() == "Repair");
        for id in repairs.map(|(_, id, _)| *id).take(rounds).collect::<Vec<_>>() {
            harness.sent.clear();
            harness.acknowledge(C, id, ReplicaStatus::DoneSynced);
            wait_while_alive(&mut harness, 1);
        }
        assert_eq!(recipients(&harness, "CatchingUp").contains(&C), keeps_pace);
    }
}

#[test]
fn exchange_does_not_end_delivery_that_keeps_pace() {
    let mut harness = with_missed_writes(LIMITS);
    reconnect(&mut harness);
    wait_while_alive(&mut harness, 1);
    run_exchanges(&mut harness);
    harness.sent.clear();
    reconnect(&mut harness);
    assert_eq!(answer_repairs(&mut harness, ReplicaStatus::DoneSynced).len(), KEYS);
}

#[test]
fn owner_that_stores_nothing_for_ten_seconds_is_left_to_anti_entropy() {
    for (seconds, resent) in [(9, KEYS), (11, 0)] {
        let mut harness = with_missed_writes(LIMITS);
        reconnect(&mut harness);
        wait_while_alive(&mut harness, seconds);
        harness.sent.clear();
        reconnect(&mut harness);
        assert_eq!(
            answer_repairs(&mut harness, ReplicaStatus::DoneSynced).len(),
            resent,
            "after {seconds} s"
        );
    }
}

#[test]
fn page_of_large_rows_ends_early_and_skips_no_key() {
    let mut harness = with_missed_writes(LIMITS);
    let value = "v".repeat(100_000);
    miss_more_writes(&mut harness, &value);
    harness.held_reads = Some(Vec::new());
    reconnect(&mut harness);
    let large_rows =
        |page: &ScanPage| page.rows.iter().filter(|(_, stored)| stored.len() > value.len()).count();
    assert_eq!(held_pages(&harness).into_iter().map(large_rows).max(), Some(11));
    for read in harness.held_reads.take().expect("held reads") {
        harness.step(read);
    }
    let mut keys = Vec::new();
    for _ in 0..20 {
        keys.extend(answer_repairs(&mut harness, ReplicaStatus::DoneSynced).into_keys());
        wait_while_alive(&mut harness, 1);
    }
    keys.sort();
    assert!(keys.iter().eq(harness.objects.keys()), "{} rows were sent", keys.len());
}

#[test]
fn rejected_row_is_not_sent_again_long_after_it_was_read() {
    let mut harness = with_missed_writes(LIMITS);
    reconnect(&mut harness);
    wait_while_alive(&mut harness, 6);
    harness.acknowledge(C, harness.last_id("Repair"), ReplicaStatus::DoneSynced);
    wait_while_alive(&mut harness, 6);
    harness.acknowledge(C, harness.last_id("Repair"), ReplicaStatus::Overloaded);
    harness.sent.clear();
    wait_while_alive(&mut harness, 1);
    assert!(recipients(&harness, "Repair").is_empty());
}

#[test]
fn exchange_discards_missed_keys() {
    let mut harness = with_missed_writes(LIMITS);
    wait(&mut harness, SECOND);
    assert!(harness.replica.stats().catch_up_memory_bytes > 0);
    assert!(recipients(&harness, "Repair").is_empty(), "C may only be slow");
    run_exchanges(&mut harness);
    assert_eq!(harness.replica.stats().catch_up_memory_bytes, 0);
}

/// Lets C miss four writes per second, although it stays alive.
fn congest(harness: &mut Harness, seconds: u64) {
    for _ in 0..4 * seconds {
        harness.step(Input::PeerUp(B));
        harness.step(Input::PeerUp(C));
        wait(harness, SECOND / 4);
        let sent = std::mem::take(&mut harness.sent);
        let key = numbered(harness.now as usize);
        write(harness, ClientPut { key, ..client_put("v") });
        harness.sent = sent;
    }
}

/// Returns the number of rows that C receives in the next seconds, in which it keeps up.
fn count_delivered(harness: &mut Harness) -> usize {
    let mut rows = 0;
    for _ in 0..16 {
        harness.step(Input::PeerUp(C));
        wait(harness, SECOND / 4);
        rows += answer_repairs(harness, ReplicaStatus::DoneSynced).len();
    }
    rows
}

#[test]
fn slow_owner_receives_missed_keys_once_it_keeps_up() {
    let mut harness = with_missed_writes(LIMITS);
    congest(&mut harness, 15);
    assert!(recipients(&harness, "Repair").is_empty(), "the rows would add to the congestion");
    assert!(count_delivered(&mut harness) >= KEYS);
}

#[test]
fn degraded_owner_does_not_keep_up() {
    let mut harness = with_missed_writes(LIMITS);
    harness.degrade_peer(C);
    assert_eq!(count_delivered(&mut harness), 0);
    harness.receive_report(C, LatencyReport::default());
    assert_eq!(count_delivered(&mut harness), KEYS);
}

#[test]
fn delivery_that_stalls_on_congested_link_waits_until_owner_keeps_up() {
    let mut harness = with_missed_writes(LIMITS);
    reconnect(&mut harness);
    congest(&mut harness, 15);
    harness.sent.clear();
    reconnect(&mut harness);
    congest(&mut harness, 1);
    assert!(recipients(&harness, "CatchingUp").is_empty(), "a lossy link reconnects often");
    assert!(count_delivered(&mut harness) >= KEYS);
}

#[test]
fn start_of_ring_stays_complete_at_memory_limit() {
    let mut harness = with_missed_writes(Limits { cache_bytes: 4_000, ..LIMITS });
    harness.step(Input::PeerDown(C));
    assert!(harness.replica.stats().catch_up_memory_bytes <= 2_000);
    reconnect(&mut harness);
    let rows = answer_repairs(&mut harness, ReplicaStatus::DoneSynced);
    assert!((10..KEYS).contains(&rows.len()));
    let mut keys: Vec<_> = (0..KEYS).map(numbered).collect();
    keys.sort_by_key(|key| PARTITIONER.hash(key.partition_key()).0);
    assert!(keys[..rows.len()].iter().all(|key| rows.contains_key(key)));
}

#[test]
fn node_that_catches_up_notifies_peers_and_pauses_until_notices_end() {
    let mut harness = harness(3);
    harness.connect();
    receive_notice(&mut harness, LOCAL_ID);
    assert_eq!(recipients(&harness, "CatchingUp"), [B, C]);
    wait(&mut harness, SECOND);
    assert!(recipients(&harness, "Roots").is_empty());
    wait(&mut harness, SECOND);
    assert_eq!(recipients(&harness, "Roots"), [B, C]);
}

#[test]
fn pause_affects_one_peer_and_is_bounded_across_reconnects() {
    let mut harness = harness(3);
    harness.connect();
    receive_notice(&mut harness, C);
    wait(&mut harness, SECOND);
    assert_eq!(recipients(&harness, "Roots"), [B]);
    for second in 2..=12 {
        reconnect(&mut harness);
        receive_notice(&mut harness, C);
        wait(&mut harness, SECOND);
        assert_eq!(recipients(&harness, "Roots").contains(&C), second > 10, "after {second} s");
    }
}

#[test]
fn recovery_does_not_pause() {
    let mut harness = harness(3);
    harness.connect();
    harness.lose_data();
    receive_notice(&mut harness, C);
    wait(&mut harness, SECOND);
    assert!(recipients(&harness, "Roots").contains(&C));
}

#[test]
fn far_peer_allows_longer_pause() {
    for (round_trip_us, is_paused) in [(0, false), (250_000, true)] {
        let mut harness = with_missed_writes(LIMITS);
        for number in KEYS..1_000 {
            harness.step(Input::PeerDown(C));
            write(&mut harness, ClientPut { key: numbered(number), ..client_put("v") });
        }
        set_round_trip(&mut harness, round_trip_us);
        for _ in 0..11 {
            reconnect(&mut harness);
            receive_notice(&mut harness, C);
            wait(&mut harness, SECOND);
        }
        assert_eq!(!recipients(&harness, "Roots").contains(&C), is_paused, "{round_trip_us} us");
    }
}

/// After an outage, the current owners request drains for their blocked tombstones.
#[test]
fn only_drain_of_former_owner_prevents_pause() {
    for is_owner in [false, true] {
        let mut harness = harness(4);
        harness.connect();
        let layout = harness.replica.layout();
        let partition = layout
            .partitions()
            .find(|id| layout.is_any_owner(*id, LOCAL_ID) && layout.is_any_owner(*id, D) == is_owner)
            .expect("a partition");
        let header = RequestHeader { partition, ..harness.header() };
        harness.step(Input::Message {
            from: D,
            id: RequestId(9),
            message: PeerMessage::Drain(Drain { header }),
        });
        receive_notice(&mut harness, LOCAL_ID);
        wait(&mut harness, SECOND);
        assert_eq!(recipients(&harness, "Roots").contains(&D), !is_owner);
    }
}
