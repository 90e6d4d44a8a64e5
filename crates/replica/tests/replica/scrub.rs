//! Tests for scrubbing: corrupt rows are detected, dropped and restored from other replicas.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use gramme_admission::ThrottleConfig;
use gramme_object::{Content, Key, Object, Sibling};
use gramme_quorum::ReplicaPosition;
use gramme_replica::{Replica, StartError};
use gramme_ring::PartitionId;
use gramme_step::{Config, Input, Now, RequestId, StoredState};
use gramme_vclock::{Actor, Context, Dot};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{DiskPressure, Leaves, Repair, Roots};

use crate::harness::*;
use crate::peers::*;

pub(crate) const LARGE_STORE_ROWS: u64 = 240;
const DAY_US: u64 = 86_400 * SECOND;

fn store_numbered(harness: &mut Harness, number: u64, content: Option<Content>, expires_at_ms: Option<u64>) {
    let key = Key::new("default", "b", format!("row{number}")).expect("valid");
    let dot = Dot::new(Actor(2), number + 1);
    let sibling = Sibling { content, expires_at_ms, ..value(dot).siblings()[0].1.clone() };
    let object = Object::from_write(&Context::new(), dot, sibling).encode().into();
    let repair =
        Repair { header: harness.header_for(&key), key, position: ReplicaPosition::default(), object };
    harness.step(Input::Message { from: B, id: RequestId(9), message: PeerMessage::Repair(repair) });
    harness.commit_all();
}

/// Stores about three times as much as the scrub reads before its first pause.
pub(crate) fn fill_large_store(harness: &mut Harness) {
    let content = Content::from_body(&vec![7; 200_000]);
    for number in 0..LARGE_STORE_ROWS {
        store_numbered(harness, number, Some(content.clone()), None);
    }
    assert_eq!(harness.replica.stats().keys, LARGE_STORE_ROWS);
}

fn restarted_without_rate_limit(before: &Harness, scrub_interval_us: u64) -> Harness {
    let background = ThrottleConfig { min_rate: 1 << 30, max_rate: 1 << 30, target_p99: 20_000 };
    let config = Config { background, scrub_interval_us, ..config(3, LIMITS) };
    let mut harness = start_with_config(config, before.disk.clone());
    harness.objects = before.objects.clone();
    harness.verify_startup();
    harness
}

#[test]
fn short_runs_read_part_of_store_and_together_cover_it() {
    let mut harness = harness(3);
    fill_large_store(&mut harness);
    let lost: BTreeMap<_, _> =
        harness.objects.keys().map(|key| (harness.partition_of(key), key.clone())).collect();
    for key in lost.values() {
        harness.objects.remove(key);
    }
    let mut detected = BTreeSet::new();
    for skew_days in [0, 400, -400, 0] {
        harness = restarted_without_rate_limit(&harness, DAY_US);
        harness.skew = skew_days * DAY_US.cast_signed();
        harness.drive(5 * SECOND, |_, _, _| None);
        harness.commit_all();
        assert!(harness.replica.stats().scrub_rows < LARGE_STORE_ROWS * 3 / 4);
        detected.extend(harness.corrupt_partitions.iter().copied());
    }
    assert_eq!(detected.len(), lost.len());
}

#[test]
fn pass_is_faster_with_short_interval_low_disk_space_or_much_garbage() {
    let is_fast = |mut harness: Harness| {
        harness.drive(15 * SECOND, |_, _, _| None);
        harness.replica.stats().scrubs > 0
    };
    let mut before = harness(3);
    fill_large_store(&mut before);
    assert!(!is_fast(restarted_without_rate_limit(&before, DAY_US)));
    assert!(is_fast(restarted_without_rate_limit(&before, 20 * SECOND)));
    let mut low = restarted_without_rate_limit(&before, DAY_US);
    low.step(Input::DiskPressure(DiskPressure::Low));
    assert!(is_fast(low));
    for number in LARGE_STORE_ROWS..2 * LARGE_STORE_ROWS {
        store_numbered(&mut before, number, None, None);
    }
    assert!(!is_fast(restarted_without_rate_limit(&before, DAY_US)), "the tombstones use little space");
    let content = Content::from_body(&vec![7; 200_000]);
    for number in 2 * LARGE_STORE_ROWS..5 * LARGE_STORE_ROWS / 2 {
        store_numbered(&mut before, number, Some(content.clone()), Some(WALL_CLOCK_US / 1_000 + 1_000));
    }
    let mut expired = restarted_without_rate_limit(&before, DAY_US);
    expired.now += 60 * SECOND;
    expired.verify_startup();
    assert!(is_fast(expired));
}

#[test]
fn partition_with_corrupt_row_starts_recovery() {
    let mut harness = harness(3);
    let dot = Dot::new(Actor(2), 1);
    harness.write_from(B, dot, Context::new());
    harness.commit_all();
    let mut reopened = restarted(&harness, &[&key()]);
    reopened.drive(2 * SECOND, |_, _, _| None);
    let stats = reopened.replica.stats();
    assert_eq!((stats.partitions_corrupt, stats.keys), (1, 0));
    assert_eq!(stats.partitions_recovering, 1, "the remaining partitions are intact");
    assert!(!reopened.objects.contains_key(&key()));
    // The node accepts a dot that it had seen before the loss.
    reopened.write_from(B, dot, Context::new());
    reopened.commit_all();
    assert_eq!(reopened.objects.get(&key()), harness.objects.get(&key()));
    assert_eq!(reopened.replica.stats().keys, 1);
    // The stored Merkle tree matches the rows, ready for the next startup.
    assert_eq!(reopened.disk.partitions[&reopened.partition()].total.count, 1);
}

/// The scrub detects a row that disappeared without any storage error.
#[test]
fn scrub_detects_missing_row_without_false_alarms() {
    let mut before = harness(3);
    let other = before.key_in_other_leaf();
    put_row(&mut before, &key(), &value(Dot::new(Actor(2), 1)), RequestId(1));
    put_row(&mut before, &other, &value(Dot::new(Actor(3), 1)), RequestId(2));
    let mut harness = restarted(&before, &[]);
    let mut counter = 1;
    while harness.now < 130 * SECOND {
        counter += 1;
        put_row(&mut harness, &other, &value(Dot::new(Actor(3), counter)), RequestId(counter));
        harness.drive(SECOND / 3, |_, _, _| None);
    }
    assert_eq!(harness.corrupt_partitions, []);
    harness.objects.remove(&key());
    harness.drive(61 * SECOND, |_, _, _| None);
    assert_eq!(harness.corrupt_partitions.first(), Some(&harness.partition()));
}

/// The next scrub pass corrects the byte count, because the size of a lost row is unknown when it is dropped.
#[test]
fn object_bytes_are_corrected_after_lost_row() {
    let mut before = harness(3);
    put_row(&mut before, &key(), &value(Dot::new(Actor(2), 1)), RequestId(1));
    let mut harness = restarted(&before, &[&key()]);
    harness.drive(65 * SECOND, |_, _, _| None);
    let stats = harness.replica.stats();
    let live = stats.object_bytes;
    let stored = start_harness(3, harness.disk.clone(), LIMITS).replica.stats().object_bytes;
    assert_eq!((live, stored), (0, 0));
}

/// The scrub keeps making progress if a leaf with a corrupt row is written continuously.
#[test]
fn busy_leaf_does_not_stop_scrub() {
    let mut before = harness(3);
    let other = before.key_in_other_leaf();
    put_row(&mut before, &key(), &value(Dot::new(Actor(2), 1)), RequestId(1));
    put_row(&mut before, &other, &value(Dot::new(Actor(3), 1)), RequestId(2));
    let partition = before.partition();
    // Find a key in the corrupt row's leaf, to be written continuously.
    let mut keys = (0..).map(|n| Key::new("default", "b", format!("y{n}")).expect("valid"));
    let busy = keys
        .find(|busy| {
            before.replica.layout().partition_of(PARTITIONER.hash(busy.as_bytes())) == partition
                && leaf_of(busy, partition) == leaf_of(&key(), partition)
        })
        .expect("a key");
    let mut harness = restarted(&before, &[]);
    harness.objects.remove(&key());
    let mut counter = 0;
    let deadline = harness.now + 600 * SECOND;
    while harness.now < deadline {
        harness.now = harness.timer.clamp(harness.now + 1, harness.now + SECOND);
        // Under load, some write is always staged when the leaf's rows are scanned.
        counter += 1;
        let write = |harness: &mut Harness, counter| {
            let dot = Dot::new(Actor(5), counter);
            let mut read = Context::new();
            read.advance(dot.actor, counter - 1);
            let sibling = value(dot).siblings()[0].1.clone();
            let object: Bytes = Object::from_write(&read, dot, sibling).encode().into();
            let repair = Repair {
                header: harness.header(),
                key: busy.clone(),
                position: ReplicaPosition::default(),
                object: object.into(),
            };
            harness.step(Input::Message { from: B, id: RequestId(9), message: PeerMessage::Repair(repair) });
        };
        write(&mut harness, counter);
        harness.step(Input::Timer);
        counter += 1;
        write(&mut harness, counter);
        harness.commit_all();
        harness.sent.clear();
    }
    let stats = harness.replica.stats();
    assert!(
        stats.scrub_rows > 20 && stats.scrubs > 2,
        "in ten minutes: {} passes, {} rows read",
        stats.scrubs,
        stats.scrub_rows
    );
}

#[test]
fn row_without_versions_is_not_corrupt() {
    let mut harness = harness(3);
    put_row(&mut harness, &key(), &value(Dot::new(Actor(2), 1)).filter_versions(|_| false), RequestId(1));
    let first = PARTITIONER.hash(key().as_bytes()).0;
    let last = PARTITIONER.hash(key().as_bytes()).0;
    harness.sent.clear();
    let range = gramme_wire::peer::CompareRange {
        is_merged: false,
        disk_pressure: gramme_wire::peer::DiskPressure::Normal,
        after: None,
        last_key: None,
        header: harness.header(),
        first,
        last,
        keys: Vec::new(),
    };
    harness.step(Input::Message { from: B, id: RequestId(5), message: PeerMessage::CompareRange(range) });
    harness.commit_all();
    let reply = harness.sent.iter().find_map(|(_, _, message)| match message {
        PeerMessage::CompareRangeReply(reply) => Some(reply.clone()),
        _ => None,
    });
    assert!(!reply.expect("a reply").is_corrupt);
}

/// A node stays ready if two peers are ineligible in different partitions, because each partition still has
/// two of three eligible replicas.
#[test]
fn node_stays_ready_while_every_partition_has_quorum() {
    let mut harness = harness(3);
    harness.connect();
    for node in [B, C] {
        harness.receive_heartbeat(node, None, WALL_CLOCK_US + harness.now);
    }
    assert!(harness.replica.is_ready());
    assert!(harness.replica.are_peers_eligible());
    // `is_quorum_eligible` is false if any of a node's partitions is ineligible.
    for node in [B, C] {
        let properties = harness.replica.properties_digest();
        let acked_boot = harness.replica.boot();
        let ineligible = vec![PartitionId { prefix: node.0 as u32, depth: 3 }];
        let heartbeat = gramme_wire::peer::Heartbeat {
            properties,
            acked_boot,
            is_quorum_eligible: false,
            ineligible,
            ..default_heartbeat()
        };
        harness.step(Input::Message {
            from: node,
            id: RequestId(1),
            message: PeerMessage::Heartbeat(Box::new(heartbeat)),
        });
    }
    assert!(harness.replica.is_ready(), "no node of the cluster is ready");
    assert!(!harness.replica.are_peers_eligible());
}

/// The disk ID changes after a row is lost, so that later leaves cannot be combined with an earlier seen-set.
#[test]
fn disk_id_changes_after_lost_row() {
    let mut before = harness(3);
    let other = before.key_in_other_leaf();
    let d = Dot::new(Actor(9), 1);
    put_row(&mut before, &key(), &value(Dot::new(Actor(2), 1)), RequestId(1));
    put_row(&mut before, &other, &value(d), RequestId(2));
    let mut harness = restarted(&before, &[]);
    let partition = harness.partition();
    harness.drive(2 * SECOND, |_, _, _| None);
    let request = |harness: &mut Harness, message| {
        harness.sent.clear();
        harness.step(Input::Message { from: B, id: RequestId(5), message });
        harness.commit_all();
        harness
            .sent
            .iter()
            .find(|(to, id, _)| (*to, *id) == (B, RequestId(5)))
            .map(|(.., message)| message.clone())
    };
    let roots = request(
        &mut harness,
        PeerMessage::Roots(Roots {
            digest: 1,
            seen_set_partitions: vec![partition],
            shard_range: PartitionId { prefix: 0, depth: 0 },
        }),
    );
    let Some(PeerMessage::RootsReply(roots)) = roots else { panic!("{roots:?}") };
    assert!(roots.seen[0].dots.contains(d) && roots.ineligible.is_empty());
    let mut harness = restarted(&harness, &[&other]);
    let leaves = request(&mut harness, PeerMessage::Leaves(Leaves { partitions: vec![partition] }));
    let Some(PeerMessage::LeavesReply(leaves)) = leaves else { panic!("{leaves:?}") };
    assert!(leaves.leaves[0].disk_id != roots.seen[0].disk_id, "{leaves:?} after {roots:?}");
}

#[test]
fn newer_object_is_neither_reported_nor_overwritten() {
    let mut before = harness(3);
    put_row(&mut before, &key(), &value(Dot::new(Actor(2), 1)), RequestId(1));
    let mut harness = restarted(&before, &[]);
    // Set an unknown flag.
    let mut newer = harness.objects[&key()].to_vec();
    newer.truncate(newer.len() - 4);
    newer[1] |= 0x80;
    newer.extend(crc32fast::hash(&newer).to_le_bytes());
    harness.objects.insert(key(), newer.clone().into());
    harness.write_from(B, Dot::new(Actor(2), 2), Context::new());
    harness.drive(130 * SECOND, |_, _, _| None);
    assert_eq!(harness.corrupt_partitions, []);
    assert_eq!(harness.objects[&key()], newer);
}

#[test]
fn newer_record_prevents_startup() {
    let mut before = harness(3);
    put_row(&mut before, &key(), &value(Dot::new(Actor(2), 1)), RequestId(1));
    let assert_refused = |disk: StoredState| {
        let error = Replica::start(config(3, LIMITS), disk, [1; 32], Now::default(), &mut Vec::new()).err();
        assert!(matches!(error, Some(StartError::NewerFormat(_))), "{error:?}");
    };
    let next_version = |record: &Bytes| Bytes::from([&[u8::MAX][..], &record[1..]].concat());
    let unknown = (Bytes::from("unknown"), Bytes::from_static(&[1]));
    for (name, value) in before.disk.meta.clone().into_iter().chain([unknown]) {
        let mut disk = before.disk.clone();
        disk.meta.insert(name, next_version(&value));
        assert_refused(disk);
    }
    let mut disk = before.disk.clone();
    let partition = disk.partitions.get_mut(&before.partition()).expect("a partition");
    partition.record = next_version(&partition.record);
    assert_refused(disk);
}
