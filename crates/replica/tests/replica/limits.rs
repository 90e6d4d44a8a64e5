//! Tests for backpressure: stalled disks, full disks and memory limits.

use bytes::Bytes;
use gramme_api::{ClientPut, HostStatus, Response};
use gramme_object::{Content, Key, Object, Sibling, Timestamp};
use gramme_quorum::{PutError, ReplicaPosition};
use gramme_step::{BatchOp, BatchSeq, Input, Limits, RequestId, StoredState};
use gramme_vclock::{Actor, Context, Dot};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{
    CompareRange, CompareRangeReply, ComparedKey, DiskPressure, Durability, GetProgress, Heartbeat, Hint,
    Read, Repair, ReplicaStatus, Write,
};

use crate::harness::*;

#[test]
fn read_waits_until_staged_write_is_synced() {
    let mut harness = harness(3);
    harness.put(1, client_put("staged"));
    harness.get(2);
    assert!(harness.replies.is_empty(), "{:?}", harness.replies);
    harness.write_all();
    assert!(harness.replies.is_empty(), "the batch is written but not synced: {:?}", harness.replies);
    harness.commit_all();
    let Response::Get(Ok(found)) = harness.take_response() else { panic!("no value") };
    assert!(found.object.has_value());
    // A read from a remote coordinator also waits.
    harness.put(3, client_put("more"));
    let header = harness.header();
    let read = Read { header, key: key(), omit_above_bytes: 0, extras: None };
    harness.sent.clear();
    harness.step(Input::Message { from: B, id: RequestId(9), message: PeerMessage::Read(read) });
    assert!(harness.sent.is_empty());
    harness.commit_all();
    assert!(
        matches!(harness.sent.as_slice(), [(B, RequestId(9), PeerMessage::ReadReply(_))]),
        "{:?}",
        harness.sent
    );
}

/// An unfinished put fails even if its deadline coincides with the expiry of its deduplication entry.
#[test]
fn unfinished_put_fails_at_deadline() {
    let mut harness = harness(3);
    harness.put(1, client_put("x"));
    harness.now = 5_000_000;
    harness.step(Input::Timer);
    let Response::Put(Err(PutError::Unavailable(not_met))) = harness.take_response() else {
        panic!("the put was not rejected")
    };
    assert_eq!(not_met.required, 2);
}

#[test]
fn node_with_full_disk_forwards_puts_to_another_owner() {
    let mut harness = harness(3);
    harness.step(Input::DiskPressure(DiskPressure::Low));
    harness.value_from(B, Dot::new(Actor(2), 1));
    let stopped = |message: &PeerMessage| matches!(message, PeerMessage::WriteReply(reply) if reply.header.status == ReplicaStatus::DiskFull);
    assert!(harness.sent.iter().any(|(_, _, message)| stopped(message)));
    harness.sent.clear();
    harness.put(1, client_put("x"));
    assert!(matches!(harness.sent.as_slice(), [(_, _, PeerMessage::Forward(_))]), "{:?}", harness.sent);
    assert!(harness.pending.is_empty());
}

#[test]
fn plain_put_is_not_forwarded_to_owner_with_full_disk() {
    let key = harness(5).foreign_key();
    for full in harness(5).owners_of(&key) {
        let mut harness = harness(5);
        harness.connect();
        harness.heartbeat_from(full, Heartbeat { disk_pressure: DiskPressure::Low, ..default_heartbeat() });
        harness.put(1, ClientPut { key: key.clone(), ..client_put("x") });
        assert!(matches!(harness.take_forwards()[..], [(owner, _)] if owner != full));
    }
}

#[test]
fn writes_beyond_batch_limit_are_rejected_as_busy() {
    let mut harness = start_harness(3, StoredState::default(), Limits { staged_batches: 50, ..LIMITS });
    harness.verify_startup();
    for number in 0..20_000 {
        harness.write_from(B, Dot::new(Actor(2), number + 1), Context::new());
    }
    assert_eq!(harness.pending.len(), 50);
    let is_busy = |message: &PeerMessage| matches!(message, PeerMessage::WriteReply(reply) if reply.header.status == ReplicaStatus::Overloaded);
    assert_eq!(harness.sent.iter().filter(|(_, _, message)| is_busy(message)).count(), 20_000 - 50);
    harness.put(1, client_put("x"));
    assert!(
        matches!(harness.sent.last(), Some((_, _, PeerMessage::Forward(_)))),
        "the put is forwarded to another owner"
    );
    harness.commit_all();
    harness.sent.clear();
    harness.write_from(B, Dot::new(Actor(2), 30_000), Context::new());
    assert_eq!(harness.pending.len(), 1, "writes resume once the disk catches up");
}

/// Background writes use at most half of the staging limit, which leaves the rest for client writes.
#[test]
fn background_writes_are_capped_at_half_of_staging_limit() {
    for limits in [Limits { staged_batches: 50, ..LIMITS }, Limits { staged_bytes: 20_000, ..LIMITS }] {
        let mut harness = start_harness(3, StoredState::default(), limits);
        harness.verify_startup();
        for number in 1..1_000 {
            harness.repair_from(B, Dot::new(Actor(2), 2 * number));
        }
        let background = harness.pending.len();
        for number in 1..1_000 {
            harness.write_from(B, Dot::new(Actor(2), 2 * number + 1), Context::new());
        }
        let all = harness.pending.len();
        assert!(background > 4 && background < all && all <= 2 * background + 1, "{background} of {all}");
    }
}

/// Deletes are accepted when low disk space blocks other writes, so that users can free space.
#[test]
fn deletes_are_accepted_while_disk_is_nearly_full() {
    let mut harness = harness(3);
    harness.connect();
    harness.step(Input::DiskPressure(DiskPressure::Low));
    harness.put(1, client_delete(key()));
    assert_eq!(harness.take_writes().len(), 2);
    harness.write_from(B, Dot::new(Actor(2), 1), Context::new());
    assert_eq!(harness.pending.len(), 2);
    harness.step(Input::DiskPressure(DiskPressure::Full));
    harness.write_from(B, Dot::new(Actor(2), 2), Context::new());
    assert_eq!(harness.pending.len(), 2);
}

/// Returns the status with which a node under `pressure` answers a write, a read repair and a hint that replace
/// a value of 1,000 bytes with one of `bytes` bytes.
fn overwrite_statuses(pressure: DiskPressure, bytes: usize) -> [ReplicaStatus; 3] {
    let first = Dot::new(Actor(2), 1);
    let dot = Dot::new(Actor(2), 2);
    let version = |read: &Context, dot: Dot, bytes: usize| {
        let sibling = crate::peers::value(dot).siblings()[0].1.clone();
        let content = Some(Content::from_body(&vec![7; bytes]));
        Object::from_write(read, dot, Sibling { content, ..sibling })
    };
    let old = version(&Context::new(), first, 1_000);
    let new = Bytes::from(version(old.context(), dot, bytes).encode());
    [0, 1, 2].map(|kind| {
        let mut harness = harness(3);
        let header = harness.header();
        let position = ReplicaPosition::default();
        let repair =
            |object| PeerMessage::Repair(Repair { header: header.clone(), key: key(), position, object });
        harness.step(Input::Message { from: B, id: RequestId(77), message: repair(old.encode().into()) });
        harness.commit_all();
        harness.step(Input::DiskPressure(pressure));
        harness.sent.clear();
        let object = new.clone();
        let durability = Durability::Synced;
        let message = match kind {
            0 => PeerMessage::Write(Write {
                edited: None,
                header,
                key: key(),
                position,
                durability,
                dot,
                object: object.into(),
            }),
            1 => repair(object.into()),
            _ => PeerMessage::Hint(Hint { header, key: key(), object: object.into() }),
        };
        harness.step(Input::Message { from: B, id: RequestId(78), message });
        harness.commit_all();
        let status = harness.sent.iter().find_map(|(_, _, message)| match message {
            PeerMessage::WriteReply(reply) => Some(reply.header.status),
            PeerMessage::HintReply(reply) => Some(reply.header.status),
            _ => None,
        });
        status.expect("a reply")
    })
}

#[test]
fn replica_that_is_low_on_space_admits_writes_by_their_effect() {
    for (pressure, bytes, expected) in [
        (DiskPressure::Low, 1_000, ReplicaStatus::DoneSynced),
        (DiskPressure::Low, 1_001, ReplicaStatus::DiskFull),
        (DiskPressure::Low, 2_000, ReplicaStatus::DiskFull),
        (DiskPressure::Critical, 100, ReplicaStatus::DoneSynced),
        (DiskPressure::Critical, 1_000, ReplicaStatus::DiskFull),
        (DiskPressure::Full, 100, ReplicaStatus::DiskFull),
    ] {
        assert_eq!(overwrite_statuses(pressure, bytes), [expected; 3], "{pressure:?}, {bytes} bytes");
    }
}

/// Lets B, whose disk has `pressure`, compare its row of `key()`, if it has one of `data_size`.
fn compare(harness: &mut Harness, disk_pressure: DiskPressure, data_size: Option<u64>) -> CompareRangeReply {
    let hash = PARTITIONER.hash(key().as_bytes()).0;
    let row = |data_size| ComparedKey { key: key(), digest: 1, context: Context::new(), data_size };
    let keys = Vec::from_iter(data_size.map(row));
    let header = harness.header();
    let range = CompareRange {
        header,
        first: hash,
        last: hash,
        after: None,
        last_key: None,
        keys,
        disk_pressure,
        is_merged: false,
    };
    harness.step(Input::Message { from: B, id: RequestId(5), message: PeerMessage::CompareRange(range) });
    let Some((.., PeerMessage::CompareRangeReply(reply))) = harness.sent.pop() else { panic!("no reply") };
    reply
}

#[test]
fn full_node_omits_nothing_from_comparison_before_upgrade() {
    let mut harness = harness(3);
    harness.step(Input::DiskPressure(DiskPressure::Full));
    let reply = compare(&mut harness, DiskPressure::Normal, Some(0));
    assert!(reply.missing_keys.len() == 1 && !reply.has_omissions);
}

#[test]
fn comparison_omits_rows_that_recipient_would_reject() {
    let layout = config(3, LIMITS).layout.with_cluster_version(gramme_base::ClusterVersion::SECOND);
    let mut harness = start_with_layout(layout, StoredState::default());
    harness.verify_startup();
    harness.put(1, client_put(&"v".repeat(1_000)));
    harness.commit_all();
    for (pressure, their_size, is_sent) in [
        (DiskPressure::Normal, None, true),
        (DiskPressure::Low, None, false),
        (DiskPressure::Low, Some(500), false),
        (DiskPressure::Low, Some(1_000), true),
        (DiskPressure::Critical, Some(1_000), false),
        (DiskPressure::Critical, Some(5_000), true),
    ] {
        let reply = compare(&mut harness, pressure, their_size);
        assert_eq!(
            (reply.objects.len() == 1, reply.has_omissions),
            (is_sent, !is_sent),
            "{pressure:?}, {their_size:?}"
        );
    }
    harness.step(Input::DiskPressure(DiskPressure::Low));
    for (their_size, is_requested) in [(0, true), (1_000, true), (2_000, false)] {
        let reply = compare(&mut harness, DiskPressure::Normal, Some(their_size));
        assert_eq!(
            (reply.missing_keys.len() == 1, reply.has_omissions),
            (is_requested, !is_requested),
            "{their_size}"
        );
    }
}

#[test]
fn recovery_budget_applies_per_space_shortage() {
    let mut harness = with_lost_disk(3);
    harness.step(Input::HostStatus(HostStatus { disk_free_bytes: 64, ..HostStatus::default() }));
    let mut is_stored = |actor, pressures: &[DiskPressure]| {
        for pressure in pressures {
            harness.step(Input::DiskPressure(*pressure));
        }
        let dot = Dot::new(Actor(actor), 1);
        harness.repair(crate::peers::value(dot).encode().into());
        harness.live().contains(&dot)
    };
    assert!(is_stored(2, &[DiskPressure::Low]));
    assert!(!is_stored(3, &[DiskPressure::Critical]));
    assert!(is_stored(4, &[DiskPressure::Normal, DiskPressure::Critical]));
}

#[test]
fn write_is_acknowledged_without_waiting_for_later_batches() {
    let mut harness = harness(3);
    harness.sent.clear();
    for counter in 1..=3 {
        harness.write_from(B, Dot::new(Actor(2), counter), Context::new());
    }
    for counter in 1..=3 {
        let written = harness.committed + counter;
        harness.step(Input::Committed {
            written: BatchSeq(written),
            synced: BatchSeq(written),
            log: written,
        });
        assert_eq!(harness.sent.len() as u64, counter);
    }
}

/// A repeated write that requests higher durability is acknowledged only after a sync, even though it stores
/// nothing new.
#[test]
fn repeated_write_is_acknowledged_at_requested_durability() {
    let mut harness = harness(3);
    let acknowledged = |harness: &mut Harness| {
        let sent = std::mem::take(&mut harness.sent);
        let replies = sent.into_iter().filter_map(|(to, _, message)| match message {
            PeerMessage::WriteReply(reply) => Some((to, reply.header.status)),
            _ => None,
        });
        replies.collect::<Vec<_>>()
    };
    let dot = Dot::new(Actor(2), 1);
    harness.sent.clear();
    harness.write_at(Durability::Buffered, B, dot, Context::new());
    harness.write_at(Durability::Synced, C, dot, Context::new());
    assert_eq!(acknowledged(&mut harness), []);
    assert_eq!(harness.syncs, [false, true]);
    harness.write_all();
    assert_eq!(acknowledged(&mut harness), [(B, ReplicaStatus::DoneBuffered)]);
    harness.commit_all();
    assert_eq!(acknowledged(&mut harness), [(C, ReplicaStatus::DoneSynced)]);
    // Everything is durable, so no further batch is written.
    harness.write_from(C, dot, Context::new());
    assert_eq!(acknowledged(&mut harness), [(C, ReplicaStatus::DoneSynced)]);
    assert!(harness.pending.is_empty());
}

/// A few large values reach the staging limit, just as many small values do.
#[test]
fn staged_writes_are_bounded_in_bytes() {
    let mut harness = start_harness(3, StoredState::default(), Limits { staged_bytes: 1 << 20, ..LIMITS });
    harness.verify_startup();
    let value = "v".repeat(100_000);
    for request_id in 0..50 {
        harness.put(request_id, ClientPut { put_id: Some((9, request_id)), ..client_put(&value) });
    }
    let staged = harness.pending.len();
    assert!((5..20).contains(&staged), "{staged} batches of 100,000 bytes and more");
}

/// A key that is overwritten repeatedly has one cache entry and does not evict other keys.
#[test]
fn overwriting_one_key_does_not_evict_others_from_cache() {
    let mut harness = start_harness(3, StoredState::default(), Limits { cache_bytes: 1 << 20, ..LIMITS });
    harness.verify_startup();
    harness.put(1, client_put("x"));
    harness.commit_all();
    harness.sent.clear();
    let other = Key::new("default", "b", "other").expect("valid parts");
    let value = "v".repeat(100_000);
    let mut context = Bytes::new();
    for request_id in 2..40 {
        harness.replies.clear();
        harness
            .put(request_id, ClientPut { key: other.clone(), context: Some(context), ..client_put(&value) });
        for (to, id, _) in harness.take_writes() {
            harness.acknowledge(to, id, ReplicaStatus::DoneSynced);
        }
        harness.commit_all();
        let Response::Put(Ok(stored)) = harness.take_response() else { panic!("not stored") };
        context = stored.context;
    }
    // Clear the disk, so that only the cache can serve the read.
    harness.objects.clear();
    harness.replies.clear();
    harness.get(200);
    let Response::Get(Ok(found)) = harness.take_response() else { panic!("not read") };
    assert!(found.object.has_value());
}

#[test]
fn cache_borrows_and_returns_spare_memory() {
    let mut harness = start_harness(3, StoredState::default(), Limits { cache_bytes: 0, ..LIMITS });
    harness.verify_startup();
    harness.step(Input::SpareMemory { bytes: 1 << 20 });
    harness.put(1, client_put("x"));
    harness.commit_all();
    assert!(harness.replica.stats().object_cache_bytes > 0);
    harness.step(Input::SpareMemory { bytes: 0 });
    assert_eq!(harness.replica.stats().object_cache_bytes, 0);
}

#[test]
fn new_keys_fill_cache_only_once_they_are_read() {
    let mut harness = harness(3);
    let named = |number: u64| Key::new("default", "b", number.to_string()).expect("valid parts");
    for number in 0..700 {
        harness.put(number, ClientPut { key: named(number), ..client_put(&"v".repeat(1_000)) });
        for (to, id, _) in harness.take_writes() {
            harness.acknowledge(to, id, ReplicaStatus::DoneSynced);
        }
        harness.commit_all();
        assert!(matches!(harness.take_response(), Response::Put(Ok(_))));
    }
    assert!(harness.replica.stats().object_cache_bytes <= LIMITS.cache_bytes / 10);
    let mut count_misses = |numbers: std::ops::Range<u64>| {
        let before = harness.replica.stats().object_cache_misses;
        for number in numbers {
            let key = named(number);
            let header = gramme_wire::peer::RequestHeader {
                partition: harness.partition_of(&key),
                ..harness.header()
            };
            let read = Read { header, key, omit_above_bytes: 0, extras: None };
            harness.step(Input::Message { from: B, id: RequestId(number), message: PeerMessage::Read(read) });
        }
        harness.replica.stats().object_cache_misses - before
    };
    assert_eq!(count_misses(650..700), 0, "a read soon after the write");
    assert_eq!(count_misses(0..600), 600);
    assert_eq!(count_misses(0..600), 0, "the rows fit if they are packed");
}

/// Repairs twice as many bytes as the cache holds.
#[test]
fn repairs_do_not_evict_keys_of_clients() {
    let mut harness = start_harness(3, StoredState::default(), Limits { cache_bytes: 1 << 20, ..LIMITS });
    harness.verify_startup();
    harness.put(1, client_put("x"));
    harness.commit_all();
    for counter in 1..=20 {
        let sibling = Sibling {
            timestamp: Timestamp::from_millis(WALL_CLOCK_US / 1_000),
            write_id: counter,
            expires_at_ms: None,
            content: Some(Content::from_body(&[7; 100_000])),
            origin: None,
            strict: None,
        };
        let key = Key::new("default", "b", format!("repaired{counter}")).expect("valid parts");
        let repair = Repair {
            header: gramme_wire::peer::RequestHeader {
                partition: harness.partition_of(&key),
                ..harness.header()
            },
            key,
            position: ReplicaPosition::default(),
            object: Object::from_write(&Context::new(), Dot::new(Actor(2), counter), sibling).encode().into(),
        };
        harness.step(Input::Message {
            from: B,
            id: RequestId(counter),
            message: PeerMessage::Repair(repair),
        });
        harness.commit_all();
    }
    assert_eq!(harness.objects.len(), 21);
    let before = harness.replica.stats();
    assert!(
        (1..10_000).contains(&before.object_cache_bytes) && before.object_cache_misses == 1,
        "{before:?}"
    );
    // Clear the disk, so that only the cache can serve the read.
    harness.objects.clear();
    harness.replies.clear();
    harness.get(200);
    let Response::Get(Ok(found)) = harness.take_response() else { panic!("not read") };
    assert!(found.object.has_value());
    assert!(harness.replica.stats().object_cache_hits > before.object_cache_hits);
}

/// The key and byte counts used by status and metrics match the stored objects.
#[test]
fn stats_count_keys_and_object_bytes() {
    let mut harness = harness(3);
    for number in 0..30 {
        let key = Key::new("default", "b", format!("k{}", number % 10)).expect("valid parts");
        harness.put(number, ClientPut { key, ..client_put(&"v".repeat(number as usize)) });
        harness.commit_all();
    }
    let bytes: usize = harness.objects.values().map(Bytes::len).sum();
    assert_eq!((harness.replica.stats().keys, harness.replica.stats().object_bytes), (10, bytes as u64));
}

/// A read reply lists the queried dots that the replica has seen and that are no longer live, even if the
/// key's row is gone.
#[test]
fn read_reply_lists_superseded_dots() {
    let mut harness = start_harness(3, StoredState::default(), Limits { cache_bytes: 0, ..LIMITS });
    harness.verify_startup();
    let superseded_dot = Dot::new(Actor(2), 1);
    let live = Dot::new(Actor(2), 2);
    let unseen = Dot::new(Actor(2), 3);
    let superseded = |harness: &mut Harness| {
        harness.sent.clear();
        let read = Read {
            header: harness.header(),
            key: key(),
            omit_above_bytes: 0,
            extras: dot_query(vec![superseded_dot, live, unseen]),
        };
        harness.step(Input::Message { from: B, id: RequestId(9), message: PeerMessage::Read(read) });
        match harness.sent.pop() {
            Some((B, RequestId(9), PeerMessage::ReadReply(reply))) => {
                reply.extras().expect("the requested extras").superseded.clone()
            }
            other => panic!("{other:?}"),
        }
    };
    harness.write_from(B, superseded_dot, Context::new());
    harness.commit_all();
    assert_eq!(superseded(&mut harness), []);
    let mut read = Context::new();
    read.insert(superseded_dot);
    harness.write_from(B, live, read);
    harness.commit_all();
    assert_eq!(superseded(&mut harness), [superseded_dot]);
    harness.objects.clear();
    assert_eq!(superseded(&mut harness), [superseded_dot, live]);
}

/// Values that wait for slow replicas or a slow disk count toward a byte limit, and requests beyond the limit
/// are rejected.
#[test]
fn in_flight_requests_are_bounded_in_bytes() {
    let mut harness = start_harness(3, StoredState::default(), Limits { in_flight_bytes: 1 << 20, ..LIMITS });
    harness.verify_startup();
    let value = "v".repeat(300_000);
    for request_id in 0..6 {
        // The keys are not cached, and the disk does not respond.
        let key = Key::new("default", "b", request_id.to_string()).expect("valid parts");
        harness.put(request_id, ClientPut { key, put_id: Some((9, request_id)), ..client_put(&value) });
    }
    let busy = |response: &Response| matches!(response, Response::Put(Err(PutError::Overloaded)));
    assert_eq!(
        harness.replies.iter().filter(|(_, response)| busy(response)).count(),
        2,
        "{:?}",
        harness.replies
    );
    harness.now = 5_000_000;
    harness.step(Input::Timer);
    harness.replies.clear();
    harness.put(7, client_put(&value));
    assert!(!harness.replies.iter().any(|(_, response)| busy(response)), "the earlier puts have timed out");
}

#[test]
fn puts_that_wait_for_slow_replica_do_not_overload_node() {
    let mut harness = harness(3);
    harness.connect();
    for number in 0..500 {
        let key = Key::new("default", "b", number.to_string()).expect("valid parts");
        harness.put(number, ClientPut { key, put_id: Some((9, number)), ..client_put("x") });
        harness.commit_all();
        harness.acknowledge(B, harness.last_id("Write"), ReplicaStatus::DoneSynced);
        let response = harness.take_response();
        assert!(matches!(response, Response::Put(Ok(_))), "put {number}: {response:?}");
        harness.step(Input::Timer);
    }
}

#[test]
fn puts_that_wait_for_slow_replica_are_bounded_in_bytes() {
    let mut harness = start_harness(3, StoredState::default(), Limits { in_flight_bytes: 1 << 20, ..LIMITS });
    harness.verify_startup();
    for number in 0..20 {
        let key = Key::new("default", "b", number.to_string()).expect("valid parts");
        harness.put(number, ClientPut { key, ..client_put(&"v".repeat(200_000)) });
        harness.commit_all();
        harness.acknowledge(B, harness.last_id("Write"), ReplicaStatus::DoneSynced);
        assert!(matches!(harness.take_response(), Response::Put(Ok(_))));
        harness.step(Input::Timer);
    }
    assert_eq!(harness.replica.requests_in_flight(), 3);
}

/// Each small write to a key with large siblings stages all the siblings, so writes that waited for the row
/// are rejected at the staging limit.
#[test]
fn writes_to_key_with_large_siblings_are_bounded_in_bytes() {
    let mut harness =
        start_harness(3, StoredState::default(), Limits { staged_bytes: 1 << 20, cache_bytes: 0, ..LIMITS });
    harness.verify_startup();
    let value = Some(Content::from_body(&[7; 300_000]));
    let mut object = Object::new();
    for counter in 1..=3 {
        let timestamp = Timestamp::from_millis(WALL_CLOCK_US / 1_000);
        let sibling = Sibling {
            timestamp,
            write_id: counter,
            expires_at_ms: None,
            content: value.clone(),
            origin: Default::default(),
            strict: None,
        };
        object.merge(&Object::from_write(&Context::new(), Dot::new(Actor(2), counter), sibling));
    }
    harness.repair(object.encode().into());
    harness.blocked_keys.push(key());
    for request_id in 1..=10 {
        harness.put(request_id, ClientPut { put_id: Some((9, request_id)), ..client_put("x") });
    }
    assert!(harness.replies.is_empty(), "{:?}", harness.replies);
    harness.complete_loads();
    assert_eq!(harness.pending.len(), 3, "writes are accepted up to twice the staging limit");
    let is_busy =
        |(_, response): &(_, Response)| matches!(response, Response::Put(Err(PutError::Overloaded)));
    assert!(harness.replies.len() == 7 && harness.replies.iter().all(is_busy), "{:?}", harness.replies);
}

fn poll(harness: &mut Harness) {
    let request = GetProgress { layout: harness.replica.layout().id(), awaits_puts: false };
    harness.step(Input::Message { from: B, id: RequestId(1), message: PeerMessage::GetProgress(request) });
}

#[test]
fn polls_do_not_accumulate_behind_stalled_disk() {
    let mut harness = start_harness(3, StoredState::default(), Limits { staged_batches: 50, ..LIMITS });
    harness.verify_startup();
    harness.put(1, client_put("v"));
    for _ in 0..200 {
        harness.now += 100_000;
        poll(&mut harness);
    }
    assert_eq!(harness.replica.stats().commitlog_pending_batches, 50);

    harness.commit_all();
    harness.sent.clear();
    poll(&mut harness);
    assert!(harness.sent.iter().any(|(.., message)| matches!(message, PeerMessage::Progress(_))));
}

#[test]
fn writes_to_slow_disk_do_not_starve_periodic_work() {
    let mut harness = start_harness(3, StoredState::default(), Limits { staged_batches: 50, ..LIMITS });
    for round in 1..4 {
        for counter in 0..50 {
            harness.write_from(B, Dot::new(Actor(2), 50 * round + counter), Context::new());
        }
        for _ in 0..3 {
            harness.now += 1_500_000;
            let mut heartbeat = default_heartbeat();
            heartbeat.log_position.sequence = harness.now;
            harness.step(Input::Message {
                from: B,
                id: RequestId(1),
                message: PeerMessage::Heartbeat(Box::new(heartbeat)),
            });
            harness.step(Input::Timer);
            poll(&mut harness);
        }
        let is_positions =
            |change: &&BatchOp| matches!(change, BatchOp::Meta { name, .. } if name == "heard");
        let stored_positions = harness.pending.iter().flatten().filter(is_positions).count();
        harness.sent.clear();
        harness.commit_all();
        let reports = harness.sent.iter().filter(|(.., message)| matches!(message, PeerMessage::Progress(_)));
        assert_eq!((reports.count(), stored_positions), (1, 1), "in round {round}");
    }
}
