//! Tests that garbage collection keeps up with writes, and reports its backlog.

use std::collections::BTreeMap;
use std::num::NonZeroU64;

use gramme_admission::ThrottleConfig;
use gramme_api::LWW_TYPE;
use gramme_object::{Content, GROUPED_TYPE, Key, Object, REDIS_TYPE, Sibling, Timestamp};
use gramme_quorum::ReplicaPosition;
use gramme_ring::{Member, NodeId, PartitionId, PlanRequest, plan};
use gramme_step::{Config, Input, Limits, RequestId, StoredState};
use gramme_vclock::{Actor, Context, Dot};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{DiskPressure, PartitionSeenSet, RangeDigest, Repair, RequestHeader, RootsReply};

use crate::harness::*;
use crate::peers::*;

/// Writes dead keys on behalf of node B, and responds to requests for seen-sets.
#[derive(Default)]
struct Writer {
    counters: BTreeMap<PartitionId, u64>,
    /// The time that each write takes to arrive, in milliseconds.
    delay_ms: u64,
}

impl Writer {
    /// Delivers a value that expires in a second if `expires` is set, and otherwise a tombstone.
    fn write(&mut self, harness: &mut Harness, key: Key, expires: bool) {
        self.write_value(harness, key, expires.then_some(b"v"), expires.then_some(1_000));
    }

    /// Delivers a value that expires after `ttl_ms`, or a tombstone if it has no `body`.
    fn write_value(&mut self, harness: &mut Harness, key: Key, body: Option<&[u8]>, ttl_ms: Option<u64>) {
        let partition = harness.partition_of(&key);
        let now = (WALL_CLOCK_US + harness.now) / 1_000 - self.delay_ms;
        let counter = self.counters.entry(partition).or_default();
        *counter += 1;
        let sibling = Sibling {
            timestamp: Timestamp::from_millis(now),
            write_id: 1,
            expires_at_ms: ttl_ms.map(|ttl_ms| now + ttl_ms),
            content: body.map(Content::from_body),
            origin: None,
            strict: None,
        };
        let object =
            Object::from_write(&Context::new(), Dot::new(Actor(2), *counter), sibling).encode().into();
        let header = RequestHeader { partition, ..harness.header() };
        let repair = Repair { header, key, position: ReplicaPosition::default(), object };
        harness.step(Input::Message { from: B, id: RequestId(5), message: PeerMessage::Repair(repair) });
        harness.commit_all();
    }

    /// Advances time while `peers` report that they have seen all writes. Their Merkle roots always differ,
    /// and they never send their leaves, so no anti-entropy exchange finishes.
    fn drive(&self, harness: &mut Harness, micros: u64, peers: &[NodeId]) {
        // The storage engine drops deleted rows in the meantime.
        harness.removed.clear();
        harness.drive(micros, |_, to, message| {
            let PeerMessage::Roots(request) = message else { return None };
            let seen = |&partition: &PartitionId| {
                let dots = seen_up_to(Actor(2), self.counters.get(&partition).copied().unwrap_or_default());
                PartitionSeenSet {
                    partition,
                    disk_id: 0,
                    dots,
                    epoch: Default::default(),
                    ballots: Default::default(),
                }
            };
            let reply = RootsReply {
                is_same: false,
                roots: self.counters.keys().map(|id| (*id, RangeDigest { count: 1, sum: 1 })).collect(),
                ineligible: Vec::new(),
                seen: request.seen_set_partitions.iter().map(seen).collect(),
                fenced: LayoutId::new(1, 1),
            };
            peers.contains(&to).then_some(PeerMessage::RootsReply(reply))
        });
    }
}

#[test]
fn collection_keeps_up_despite_throttle_and_stalled_anti_entropy() {
    const KEYS_PER_SECOND: u64 = 10;
    let bucket_types = ["default", LWW_TYPE, REDIS_TYPE, GROUPED_TYPE];
    for bucket_type in &bucket_types[..gramme_base::test_size!(quick: 1, full: bucket_types.len())] {
        for expires in [false, true] {
            let mut harness =
                harness_with_throttle(3, ThrottleConfig { min_rate: 1, max_rate: 1, target_p99: 20_000 });
            harness.connect();
            let mut writer = Writer::default();
            for second in 0..150 {
                for number in 0..KEYS_PER_SECOND {
                    let key =
                        Key::new(bucket_type, "0", format!("g/{second}-{number}")).expect("valid parts");
                    writer.write(&mut harness, key, expires);
                }
                writer.drive(&mut harness, SECOND, &[B, C]);
                let rows = harness.replica.stats().keys;
                assert!(
                    rows <= 75 * KEYS_PER_SECOND,
                    "{bucket_type}, expires {expires}: {rows} rows at {second} s"
                );
            }
            writer.drive(&mut harness, 90 * SECOND, &[B, C]);
            let stats = harness.replica.stats();
            assert_eq!((stats.keys, stats.gc_keys_pending), (0, 0), "{bucket_type}, expires {expires}");
        }
    }
}

/// Returns a key in the one Merkle leaf that [`with_large_leaf`] fills.
fn key_in_large_leaf(name: &str) -> Key {
    Key::new(GROUPED_TYPE, "b", format!("g/{name}")).expect("valid parts")
}

/// Returns a node with so many small values in one Merkle leaf that a few dead rows wait for about an hour.
fn with_large_leaf(writer: &mut Writer) -> Harness {
    let mut harness = harness_with_daily_scrub();
    harness.connect();
    // The first scrub ends.
    writer.drive(&mut harness, 5 * SECOND, &[B, C]);
    for number in 0..480 {
        writer.write_value(&mut harness, key_in_large_leaf(&number.to_string()), Some(b"v"), None);
    }
    harness
}

#[test]
fn few_large_values_among_many_small_ones_are_purged_when_they_expire() {
    let mut writer = Writer::default();
    let mut harness = with_large_leaf(&mut writer);
    // The sweep for the first value has to schedule the one for the second.
    for (name, ttl_ms) in [("first", 1_000), ("second", 61_000)] {
        writer.write_value(&mut harness, key_in_large_leaf(name), Some(&[7; 15_000]), Some(ttl_ms));
    }
    for expired in [1, 2] {
        writer.drive(&mut harness, 50 * SECOND, &[B, C]);
        assert_eq!(harness.replica.stats().values_expired, expired);
    }
}

#[test]
fn little_garbage_waits_only_while_disk_has_space() {
    for input in
        [Input::DiskPressure(DiskPressure::Low), Input::GcUrgency(NonZeroU64::new(64).expect("not zero"))]
    {
        let mut writer = Writer::default();
        let mut harness = with_large_leaf(&mut writer);
        writer.write(&mut harness, key_in_large_leaf("dead"), true);
        writer.drive(&mut harness, 100 * SECOND, &[B, C]);
        assert_eq!(harness.replica.stats().values_expired, 0);
        harness.step(input);
        writer.drive(&mut harness, 15 * SECOND, &[B, C]);
        assert_eq!(harness.replica.stats().values_expired, 1);
    }
}

#[test]
fn blocked_expired_value_is_purged_only_when_disk_is_low() {
    // The clock of B either agrees, or is so far behind that B may still extend the expiry.
    for (lag, expected) in [(0, 1), (600 * SECOND, 0)] {
        let mut harness = harness_with_daily_scrub();
        harness.lag = lag;
        harness.connect();
        let mut writer = Writer::default();
        writer.write(&mut harness, Key::new(REDIS_TYPE, "0", "k").expect("valid parts"), true);
        writer.drive(&mut harness, 100 * SECOND, &[B]);
        assert_eq!(harness.replica.stats().values_expired, 0);
        harness.step(Input::DiskPressure(DiskPressure::Low));
        writer.drive(&mut harness, 30 * SECOND, &[B]);
        let stats = harness.replica.stats();
        assert_eq!((stats.values_expired, stats.keys), (expected, 1), "the tombstone must stay; lag {lag}");
    }
}

#[test]
fn collected_redis_key_counts_as_expired_unless_deleted() {
    for expires in [true, false] {
        let mut harness = harness_with_daily_scrub();
        harness.connect();
        let mut writer = Writer::default();
        writer.write(&mut harness, Key::new(REDIS_TYPE, "0", "k").expect("valid parts"), expires);
        writer.drive(&mut harness, 100 * SECOND, &[B, C]);
        let stats = harness.replica.stats();
        assert_eq!((stats.values_expired, stats.keys), (u64::from(expires), 0));
    }
}

#[test]
fn backlog_of_outage_is_reported_and_then_collected() {
    let keys: u64 = gramme_base::test_size!(quick: 100, full: 500);
    for restarts in [false, true] {
        let mut harness = harness_with_daily_scrub();
        harness.connect();
        let mut writer = Writer::default();
        for number in 0..keys {
            let key = Key::new("default", "b", format!("k{number}")).expect("valid parts");
            writer.write(&mut harness, key, false);
        }
        writer.drive(&mut harness, 200 * SECOND, &[B]);
        let stats = harness.replica.stats();
        assert_eq!((stats.keys, stats.gc_keys_pending), (keys, keys));
        assert!(stats.gc_lag_us >= 170 * SECOND, "{}", stats.gc_lag_us);
        assert!(stats.scrub_rows <= 4 * keys, "blocked rows are read repeatedly: {}", stats.scrub_rows);
        if restarts {
            harness = restarted(&harness, &[]);
        }
        harness.connect();
        writer.drive(&mut harness, 50 * SECOND, &[B, C]);
        let stats = harness.replica.stats();
        assert_eq!((stats.keys, stats.gc_keys_pending, stats.gc_lag_us), (0, 0, 0), "restarts: {restarts}");
    }
}

/// The number of keys with which a backlog takes 16 slots.
const BACKLOG_KEYS: u64 = 2_400;

/// Returns a node with a slot per second, to which `writer` has sent [`BACKLOG_KEYS`] tombstones.
fn with_backlog(writer: &mut Writer) -> Harness {
    let limits = Limits { gc_interval_ms: 1_000, ..LIMITS };
    let config = Config { scrub_interval_us: 86_400 * SECOND, ..config(3, limits) };
    let mut harness = start_with_config(config, StoredState::default());
    harness.verify_startup();
    harness.connect();
    // The first scrub ends.
    writer.drive(&mut harness, 5 * SECOND, &[B, C]);
    for number in 0..BACKLOG_KEYS {
        let key = Key::new("default", "b", format!("k{number}")).expect("valid parts");
        writer.write(&mut harness, key, false);
    }
    harness
}

#[test]
fn sweeps_get_priority_of_clients_only_after_long_lag() {
    for (seconds, is_urgent) in [(50, false), (70, true)] {
        let mut writer = Writer::default();
        let mut harness = with_backlog(&mut writer);
        harness.held_reads = Some(Vec::new());
        writer.drive(&mut harness, seconds * SECOND, &[B, C]);
        for read in harness.held_reads.take().expect("held reads") {
            harness.step(read);
        }
        writer.drive(&mut harness, SECOND, &[B, C]);
        assert_eq!(harness.foreground_scans > 0, is_urgent);
    }
}

#[test]
fn garbage_that_arrives_overdue_is_read_gradually() {
    let mut writer = Writer::default();
    let mut harness = with_backlog(&mut writer);
    // These rows stay, because C sends no report.
    writer.drive(&mut harness, 5 * SECOND, &[B]);
    writer.delay_ms = 600_000;
    for number in 0..BACKLOG_KEYS / 4 {
        writer.write(
            &mut harness,
            Key::new("default", "b", format!("late{number}")).expect("valid parts"),
            false,
        );
    }
    let start = harness.replica.stats().scrub_rows;
    for _ in 0..20 {
        let before = harness.replica.stats().scrub_rows;
        writer.drive(&mut harness, SECOND, &[B]);
        let rows = harness.replica.stats().scrub_rows - before;
        assert!(rows <= BACKLOG_KEYS / 2, "{rows} rows were read in one second");
    }
    assert!(harness.replica.stats().scrub_rows - start > BACKLOG_KEYS / 2);
}

#[test]
fn large_backlog_is_collected_gradually() {
    let mut writer = Writer::default();
    let mut harness = with_backlog(&mut writer);
    writer.drive(&mut harness, 30 * SECOND, &[B]);
    for _ in 0..45 {
        let before = harness.replica.stats().keys;
        writer.drive(&mut harness, SECOND, &[B, C]);
        let collected = before - harness.replica.stats().keys;
        assert!(collected <= BACKLOG_KEYS / 2, "{collected} keys were collected in one second");
    }
    assert_eq!(harness.replica.stats().keys, 0);
}

/// With 256 partitions, about 13 share each slot for purges, and each has about four of the keys.
#[test]
fn partitions_of_one_slot_are_swept_in_turn() {
    const KEYS: u64 = 1_000;
    let members = [LOCAL_ID, B, C].map(Member::new);
    let layout = plan(&PlanRequest::new(&members, 3, 8)).expect("a plan").layout;
    let config = Config { layout, scrub_interval_us: 86_400 * SECOND, ..config(3, LIMITS) };
    let mut harness = start_with_config(config, StoredState::default());
    harness.verify_startup();
    harness.connect();
    let mut writer = Writer::default();
    writer.drive(&mut harness, 5 * SECOND, &[B, C]);
    for number in 0..KEYS {
        let key = Key::new("default", "b", format!("k{number}")).expect("valid parts");
        writer.write(&mut harness, key, true);
    }
    let end = harness.now + 30 * SECOND;
    let mut expired = 0;
    while harness.now < end {
        // This runs only the next timer.
        writer.drive(&mut harness, 1, &[]);
        while !harness.pending.is_empty() {
            harness.commit_all();
        }
        let before = std::mem::replace(&mut expired, harness.replica.stats().values_expired);
        assert!(expired - before <= 30, "{} values were purged at once", expired - before);
    }
    assert_eq!(expired, KEYS);
}
