//! Tests for throttling background work and for rejecting requests early when the disk stalls.

use gramme_admission::ThrottleConfig;
use gramme_api::{ClientPut, ClientRequest, PropertiesChange, PropertiesError, Response, Scope};
use gramme_object::{Content, Expiry, Key, Object, Sibling, Timestamp};
use gramme_quorum::PutError;
use gramme_step::{ClientRequestId, Input, RequestId};
use gramme_vclock::{Actor, Context, Dot};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{
    CompareRangeReply, ForwardReply, Hint, LeavesReply, PartitionLeaves, RangeDigest, ReplicaStatus,
    RequestHeader, RootsReply,
};

use crate::harness::*;
use crate::peers::{SECOND, leaf_of, put_row, value};

/// Runs `count` local puts, each with a disk latency of `micros`.
fn puts(harness: &mut Harness, count: u64, micros: u64) {
    for number in 0..count {
        let key = Key::new("default", "b", format!("k{number}")).expect("valid");
        harness.put(number, ClientPut { key, ..client_put("v") });
        harness.now += micros;
        harness.commit_all();
    }
    harness.sent.clear();
    harness.replies.clear();
}

/// Advances time past one throttle period and returns the background rate limit.
fn rate_after_period(harness: &mut Harness) -> u64 {
    harness.now += 2 * SECOND;
    harness.step(Input::Timer);
    harness.commit_all();
    harness.replica.stats().background_rate_limit_bytes_per_second
}

#[test]
fn background_rate_follows_foreground_latency() {
    let mut harness = harness(3);
    let ThrottleConfig { max_rate, min_rate: min, target_p99 } = ThrottleConfig::DEFAULT;
    assert_eq!(rate_after_period(&mut harness), max_rate, "there is no foreground load");
    puts(&mut harness, 50, target_p99 / 4);
    assert_eq!(rate_after_period(&mut harness), max_rate);
    let mut rate = max_rate;
    while rate > min {
        puts(&mut harness, 50, target_p99 * 2);
        assert_eq!(rate_after_period(&mut harness), (rate / 2).max(min));
        rate = (rate / 2).max(min);
    }
    assert!(
        harness.replica.stats().disk_latency_p99_us > target_p99
            && harness.replica.stats().background_throttled_seconds > 0
    );
    puts(&mut harness, 50, target_p99 * 2);
    assert_eq!(rate_after_period(&mut harness), min, "the rate never drops below the minimum");
    puts(&mut harness, 50, target_p99 / 4);
    assert!(rate_after_period(&mut harness) > min);
}

fn set_limit(harness: &mut Harness, mib_per_sec: Option<u32>) {
    let change = PropertiesChange::BackgroundLimit(mib_per_sec);
    let request = ClientRequest::SetProperties { scope: Scope::background(), change, timeout_ms: 1_000 };
    harness.step(Input::Client { request_id: ClientRequestId(1), request });
    harness.commit_all();
}

#[test]
fn operator_limit_reaches_peer_and_survives_restart() {
    let mut origin = harness(3);
    let mut peer = harness(3);
    set_limit(&mut origin, Some(0));
    assert!(matches!(origin.take_response(), Response::SetProperties(Err(PropertiesError::Invalid(_)))));
    for (limit, rate) in
        [(Some(200), 200 << 20), (Some(1), 1 << 20), (None, ThrottleConfig::DEFAULT.max_rate)]
    {
        set_limit(&mut origin, limit);
        let (id, message) = origin.take_records_to(B).pop().expect("a record");
        peer.step(Input::Message { from: C, id, message });
        peer.commit_all();
        let mut restarted = start_harness(3, peer.disk.clone(), LIMITS);
        restarted.commit_all();
        for node in [&mut origin, &mut peer, &mut restarted] {
            assert_eq!(rate_after_period(node), rate);
        }
    }
}

/// While the local disk stalls, new puts are forwarded or rejected as overloaded. A duplicate of a pending
/// put keeps waiting.
#[test]
fn puts_are_forwarded_while_own_disk_stalls() {
    let mut harness = harness(3);
    harness.connect();
    let named = |number| ClientPut { put_id: Some((9, number)), ..client_put("v") };
    // The disk accepts the batch but does not complete it.
    harness.put(1, named(1));
    harness.now += SECOND / 2;
    harness.sent.clear();
    harness.put(2, ClientPut { key: harness.key_in_other_leaf(), ..named(2) });
    assert_eq!(harness.take_writes().len(), 2, "a stall of half a second is tolerated");
    harness.now += SECOND / 2;
    harness.put(3, named(1));
    harness.put(4, named(3));
    assert!(harness.replies.is_empty(), "{:?}", harness.replies);
    for _ in 0..2 {
        let (to, id) = harness
            .sent
            .drain(..)
            .find_map(|(to, id, message)| (message.name() == "Forward").then_some((to, id)))
            .expect("a forward to another owner");
        let header = header(ReplicaStatus::Rejected);
        let reply = ForwardReply {
            timestamp: gramme_object::Timestamp(0),
            header,
            outcome: Err(PutError::Overloaded),
        };
        harness.step(Input::Message { from: to, id, message: PeerMessage::ForwardReply(Box::new(reply)) });
    }
    assert!(matches!(harness.take_response(), Response::Put(Err(PutError::CoordinatorOverloaded(_)))));
    // A read does not depend on the stalled disk.
    harness.sent.clear();
    harness.get(5);
    assert!(harness.replies.is_empty() && harness.sent.iter().any(|(.., message)| message.name() == "Read"));
    harness.commit_all();
    harness.sent.clear();
    harness.put(6, named(4));
    assert_eq!(harness.take_writes().len(), 2, "the disk has recovered");
}

fn named(name: &str) -> Key {
    Key::new("default", "b", name).expect("valid")
}

/// One row whose read never completes, as when a disk keeps retrying a sector, does not block puts of other
/// keys.
#[test]
fn one_slow_row_does_not_stop_other_puts() {
    let mut harness = harness(3);
    harness.connect();
    harness.blocked_keys.push(named("bad"));
    harness.put(1, ClientPut { key: named("bad"), ..client_put("v") });
    for number in 0..600 {
        harness.now += SECOND;
        harness.step(Input::Timer);
        harness.sent.clear();
        harness.put(100 + number, ClientPut { key: named(&format!("good{number}")), ..client_put("v") });
        assert_eq!(harness.take_writes().len(), 2, "after {number} s");
        harness.commit_all();
    }
}

/// Slow background reads do not lower the background rate. The node is idle, has a 25 ms seek time, and
/// receives hints.
#[test]
fn background_reads_do_not_lower_background_rate() {
    let mut harness = harness(3);
    harness.connect();
    assert_eq!(rate_after_period(&mut harness), ThrottleConfig::DEFAULT.max_rate);
    for number in 0..50 {
        let key = named(&format!("r{number}"));
        harness.blocked_keys.push(key.clone());
        let object = value(Dot::new(Actor(2), 1 + number));
        let partition = harness.replica.layout().partition_of(PARTITIONER.hash(key.as_bytes()));
        let header = RequestHeader { partition, ..harness.header() };
        let hint = Hint { header, key, object: object.encode().into() };
        harness.step(Input::Message {
            from: B,
            id: RequestId(1000 + number),
            message: PeerMessage::Hint(hint),
        });
        assert_eq!(harness.blocked_loads.len(), 1);
        harness.now += 25_000;
        harness.complete_loads();
        harness.commit_all();
    }
    assert_eq!(
        rate_after_period(&mut harness),
        ThrottleConfig::DEFAULT.max_rate,
        "there is no foreground load"
    );
}

#[test]
fn put_of_foreign_key_is_forwarded_while_own_disk_stalls() {
    let mut harness = harness(5);
    harness.connect();
    let own = (0..)
        .map(|n| named(&format!("o{n}")))
        .find(|key| harness.owners_of(key).contains(&LOCAL_ID))
        .expect("one");
    harness.put(1, ClientPut { key: own, ..client_put("v") });
    harness.now += SECOND;
    harness.sent.clear();
    harness.replies.clear();
    let key = harness.foreign_key();
    harness.put(2, ClientPut { key, ..client_put("v") });
    assert!(
        harness.replies.is_empty() && harness.sent.iter().any(|(.., m)| m.name() == "Forward"),
        "{:?}",
        harness.replies
    );
}

/// One expired row does not cause an unthrottled scan of a leaf with many rows.
#[test]
fn purge_respects_background_rate_within_leaf() {
    let mut harness =
        harness_with_throttle(3, ThrottleConfig { min_rate: 1_000, max_rate: 1_000, target_p99: 20_000 });
    harness.connect();
    let leaf = leaf_of(&key(), harness.partition());
    let partition = harness.partition();
    let is_in_leaf = |key: &Key| {
        let hash = PARTITIONER.hash(key.as_bytes());
        harness.replica.layout().partition_of(hash) == partition && leaf_of(key, partition) == leaf
    };
    let keys: Vec<_> = (0..).map(|n| named(&format!("l{n}"))).filter(is_in_leaf).take(1_000).collect();
    for (number, key) in (0..).zip(&keys) {
        let object = value(Dot::new(Actor(2), 1 + number));
        put_row(&mut harness, key, &object, RequestId(9));
    }
    harness.put(1, ClientPut { expiry: Expiry::After(5_000), ..client_put("v") });
    harness.commit_all();
    let mut max = 0;
    for _ in 0..120 {
        let before = harness.replica.stats().scrub_rows;
        harness.drive(SECOND, |_, _, _| None);
        max = max.max(harness.replica.stats().scrub_rows - before);
    }
    let total = harness.replica.stats().scrub_rows;
    assert!(
        max <= 128 && total <= 4 * 128,
        "{max} rows in one second and {total} in total, at 1,000 bytes per second"
    );
}

fn big(counter: u64) -> Object {
    let content = Some(Content::from_body(&[7; 40_000]));
    let timestamp = Timestamp::from_millis(WALL_CLOCK_US / 1_000);
    let sibling = Sibling {
        timestamp,
        write_id: 1,
        expires_at_ms: None,
        content,
        origin: Default::default(),
        strict: None,
    };
    let dot = Dot::new(Actor(2), counter);
    Object::from_write(&Context::new(), dot, sibling)
}

/// Runs gets of missing keys, each with a disk latency of 40 ms.
fn slow_gets(harness: &mut Harness, rounds: u64) {
    for _ in 0..rounds {
        for number in 0..50 {
            for twice in 0..2 {
                let key = named(&format!("g{number}-{twice}-{}", harness.now));
                harness.blocked_keys.push(key.clone());
                let request = get_request(key);
                let request_id = ClientRequestId(500 + 2 * number + twice);
                harness.step(Input::Client { request_id, request });
            }
            harness.now += 40_000;
            harness.complete_loads();
            harness.commit_all();
            harness.step(Input::Timer);
            harness.commit_all();
        }
    }
}

/// Token bucket debt from a period with a low rate is repaid at the current rate.
#[test]
fn exchange_resumes_soon_after_rate_is_raised() {
    const MIN_BYTES_PER_SECOND: u64 = 100;
    // The gets miss this target by so much that the disk counts as overloaded.
    let throttle = ThrottleConfig { min_rate: MIN_BYTES_PER_SECOND, max_rate: 1_000_000, target_p99: 2_000 };
    let mut harness = harness_with_throttle(3, throttle);
    slow_gets(&mut harness, 20);
    assert_eq!(harness.replica.stats().background_rate_limit_bytes_per_second, MIN_BYTES_PER_SECOND);
    let partition = harness.partition();
    let sum = RangeDigest { count: 1, sum: 7 };
    harness.sent.clear();
    harness.step(Input::PeerUp(B));
    let mut requests = 0;
    let respond = |requests: &mut u64, harness: &Harness, to, message: &PeerMessage| {
        Some(match message {
            _ if to != B => return None,
            PeerMessage::Roots(_) => PeerMessage::RootsReply(RootsReply {
                is_same: false,
                roots: vec![(partition, sum)],
                ineligible: Vec::new(),
                seen: Vec::new(),
                fenced: LayoutId::new(1, 1),
            }),
            PeerMessage::Leaves(_) => PeerMessage::LeavesReply(LeavesReply {
                leaves: vec![PartitionLeaves {
                    partition,
                    disk_id: 0,
                    leaves: (0..8).map(|n| (n, sum)).collect(),
                }],
            }),
            PeerMessage::CompareRange(range) => {
                *requests += 1;
                let key = (0..)
                    .map(|n| named(&format!("z{requests}-{n}")))
                    .find(|key| {
                        harness.replica.layout().partition_of(PARTITIONER.hash(key.as_bytes())) == partition
                    })
                    .expect("one");
                PeerMessage::CompareRangeReply(CompareRangeReply {
                    has_omissions: false,
                    last_key: None,
                    header: header(ReplicaStatus::DoneSynced),
                    objects: vec![(key, big(*requests).encode().into())],
                    missing_keys: Vec::new(),
                    through: range.last,
                    is_corrupt: false,
                })
            }
            _ => return None,
        })
    };
    let mut seconds = 0;
    while requests < 4 && seconds < 100 {
        harness.drive(SECOND, |harness, to, message| respond(&mut requests, harness, to, message));
        seconds += 1;
    }
    assert!(requests >= 4, "{requests}");
    slow_gets(&mut harness, 10);
    // A request without a reply would delay the exchange too.
    harness.sent.retain(|(.., message)| message.name() != "Read");
    let requests_before = requests;
    let mut fast = 0;
    for _ in 0..1_000 {
        harness.drive(SECOND, |harness, to, message| respond(&mut requests, harness, to, message));
        if requests > requests_before {
            break;
        }
        fast += u64::from(harness.replica.stats().background_rate_limit_bytes_per_second == 1_000_000);
    }
    assert!(
        fast <= 2,
        "the exchange waited {fast} s at the full rate; {requests_before} ranges before, {requests} after"
    );
}

/// Comparing digests counts toward the rate limit, although no row is read or transferred.
#[test]
fn compared_digests_are_throttled() {
    let mut harness =
        harness_with_throttle(3, ThrottleConfig { min_rate: 100, max_rate: 100, target_p99: 20_000 });
    slow_gets(&mut harness, 20);
    let partition = harness.partition();
    let sum = RangeDigest { count: 1, sum: 7 };
    harness.sent.clear();
    harness.step(Input::PeerUp(B));
    let mut digests_at = None;
    let mut rows_at = None;
    harness.drive(120 * SECOND, |harness, to, message| match message {
        _ if to != B => None,
        PeerMessage::Roots(_) => Some(PeerMessage::RootsReply(RootsReply {
            is_same: false,
            roots: vec![(partition, sum)],
            ineligible: Vec::new(),
            seen: Vec::new(),
            fenced: LayoutId::new(1, 1),
        })),
        PeerMessage::Leaves(_) => {
            digests_at = digests_at.or(Some(harness.now));
            let leaves = (0..64).map(|leaf| (leaf, sum)).collect();
            let leaves = vec![PartitionLeaves { partition, disk_id: 0, leaves }];
            Some(PeerMessage::LeavesReply(LeavesReply { leaves }))
        }
        PeerMessage::CompareRange(_) => {
            rows_at = rows_at.or(Some(harness.now));
            None
        }
        _ => None,
    });
    // The 64 digests count as 1,792 bytes.
    let waited = rows_at.expect("a comparison of rows") - digests_at.expect("a request for digests");
    assert!(waited >= 15 * SECOND, "{waited}");
}
