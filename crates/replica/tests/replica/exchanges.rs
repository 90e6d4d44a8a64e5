//! Tests for anti-entropy exchanges: scheduling, the ranges that are compared, and validation of peer
//! requests.

use bytes::Bytes;
use gramme_api::digest_of;
use gramme_object::{Content, Key, Object, Sibling, Timestamp};
use gramme_quorum::ReplicaPosition;
use gramme_ring::{NodeId, PartitionId};
use gramme_step::{Input, Limits, RequestId, StoredState};
use gramme_vclock::{Actor, Context, Dot};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{
    CompareRange, CompareRangeReply, Durability, LeavesReply, PartitionLeaves, RangeDigest, ReplicaStatus,
    Roots, RootsReply, Write, WriteReply,
};

use crate::harness::*;
use crate::health::{lags, run_exchanges, status};
use crate::peers::*;

const MINUTE: u64 = 60_000_000;
/// A digest that matches no local Merkle leaf.
const DIFFERENT_DIGEST: RangeDigest = RangeDigest { count: 9, sum: 1 };

pub(crate) fn large(actor: u64, bytes: usize) -> (Dot, Bytes) {
    let dot = Dot::new(Actor(actor), 1);
    let content = Some(Content::from_body(&vec![7; bytes]));
    let sibling = Sibling {
        timestamp: Timestamp::from_millis(WALL_CLOCK_US / 1_000),
        write_id: actor,
        expires_at_ms: None,
        content,
        origin: Default::default(),
        strict: None,
    };
    (dot, Object::from_write(&Context::new(), dot, sibling).encode().into())
}

/// A fake peer whose Merkle leaves always differ from the local ones.
#[derive(Default)]
struct FakePeer {
    /// The objects that the peer returns for every range.
    objects: Vec<(Key, Bytes)>,
    /// Whether the peer reports every key in a request as missing.
    reports_missing: bool,
    /// The keys whose leaves differ.
    keys: Vec<Key>,
    /// A key that the peer fails to read, with a disk error.
    unreadable: Option<Key>,
}

#[derive(Debug, Default)]
struct ExchangeLog {
    ranges: usize,
    /// The keys for which a repair was sent.
    repaired: Vec<Key>,
}

impl Harness {
    fn receive_write(&mut self, key: &Key, (dot, object): (Dot, Bytes)) {
        let header = self.header();
        let position = ReplicaPosition::default();
        let durability = Durability::Synced;
        let write = Write {
            edited: None,
            header,
            key: key.clone(),
            position,
            durability,
            dot,
            object: object.into(),
        };
        self.step(Input::Message { from: B, id: RequestId(7), message: PeerMessage::Write(write) });
        self.commit_all();
    }

    /// Returns the fake peer's reply to `message`, if any.
    fn peer_reply(&self, peer: &FakePeer, message: &PeerMessage) -> Option<PeerMessage> {
        let partition = self.partition();
        Some(match message {
            PeerMessage::Roots(_) => PeerMessage::RootsReply(RootsReply {
                is_same: false,
                roots: vec![(partition, DIFFERENT_DIGEST)],
                ineligible: Vec::new(),
                seen: Vec::new(),
                fenced: LayoutId::new(1, 1),
            }),
            PeerMessage::Leaves(_) => {
                let mut leaves: Vec<_> =
                    peer.keys.iter().map(|key| (leaf_of(key, partition), DIFFERENT_DIGEST)).collect();
                leaves.sort_unstable_by_key(|(leaf, _)| *leaf);
                PeerMessage::LeavesReply(LeavesReply {
                    leaves: vec![PartitionLeaves { partition, disk_id: 0, leaves }],
                })
            }
            PeerMessage::CompareRange(range) => {
                let at = peer.unreadable.as_ref().map(|key| PARTITIONER.hash(key.as_bytes()).0);
                let is_read = at.is_none_or(|at| !(range.first..=range.last).contains(&at));
                let keys = range.keys.iter().map(|row| row.key.clone());
                PeerMessage::CompareRangeReply(CompareRangeReply {
                    has_omissions: false,
                    last_key: None,
                    header: header(if is_read {
                        ReplicaStatus::DoneSynced
                    } else {
                        ReplicaStatus::DiskError
                    }),
                    objects: message_rows(peer.objects.clone()),
                    missing_keys: if peer.reports_missing { keys.collect() } else { Vec::new() },
                    through: range.last,
                    is_corrupt: false,
                })
            }
            PeerMessage::Repair(_) => PeerMessage::WriteReply(WriteReply {
                header: header(ReplicaStatus::DiskFull),
                position: ReplicaPosition::default(),
                superseded: Vec::new(),
                object: Default::default(),
                missing_layers: Vec::new(),
            }),
            _ => return None,
        })
    }

    /// Advances time by `micros` while the fake peer replies immediately.
    fn exchange_for(&mut self, peer: &FakePeer, micros: u64) -> ExchangeLog {
        let end = self.now + micros;
        let mut seen = ExchangeLog::default();
        self.step(Input::PeerUp(B));
        while self.now < end {
            for (to, id, message) in std::mem::take(&mut self.sent) {
                seen.ranges += usize::from(message.name() == "CompareRange");
                if let PeerMessage::Repair(repair) = &message {
                    seen.repaired.push(repair.key.clone());
                }
                if let Some(message) = self.peer_reply(peer, &message).filter(|_| to == B) {
                    self.step(Input::Message { from: B, id, message });
                }
            }
            self.commit_all();
            if self.sent.is_empty() {
                self.now = self.now.max(self.timer);
                self.step(Input::Timer);
            }
        }
        seen
    }
}

const SECOND: u64 = 1_000_000;

impl Harness {
    /// Advances time until an exchange with B starts. Returns the delay in seconds and the request ID.
    fn wait_for_exchange(&mut self) -> (u64, RequestId) {
        let before = self.now;
        loop {
            self.now = self.now.max(self.timer);
            self.step(Input::Timer);
            self.commit_all();
            let sent = std::mem::take(&mut self.sent);
            let started = sent.into_iter().find(|(to, _, message)| *to == B && message.name() == "Roots");
            if let Some((_, id, _)) = started {
                return ((self.now - before) / SECOND, id);
            }
        }
    }

    fn reply_exchange(&mut self, id: RequestId, roots: Vec<(PartitionId, RangeDigest)>) {
        let ineligible = Vec::new();
        let seen = Vec::new();
        let fenced = LayoutId::new(1, 1);
        let reply = RootsReply { is_same: roots.is_empty(), roots, ineligible, seen, fenced };
        self.step(Input::Message { from: B, id, message: PeerMessage::RootsReply(reply) });
    }
}

/// A failed exchange resets the backoff instead of extending it, because partition transfers may be waiting
/// for the next exchange.
#[test]
fn exchange_backoff_doubles_while_in_sync_and_resets_after_failure() {
    let mut harness = harness(3);
    harness.step(Input::PeerUp(B));
    let backoffs = [0; 8].map(|_| {
        let (backoff, id) = harness.wait_for_exchange();
        harness.reply_exchange(id, Vec::new());
        backoff
    });
    assert_eq!(backoffs, [1, 2, 4, 8, 16, 32, 60, 60]);
    let (_, id) = harness.wait_for_exchange();
    harness.step(Input::Undelivered { to: B, id, busy: true });
    assert_eq!(
        (harness.wait_for_exchange().0, harness.replica.stats().anti_entropy_exchange_failures),
        (2, 1)
    );
}

#[test]
fn exchange_times_out_and_ignores_late_replies() {
    let mut harness = harness(3);
    harness.step(Input::PeerUp(B));
    let (_, id) = harness.wait_for_exchange();
    // The second until the first barrier, a 10-second timeout, and the backoff after a failure.
    assert_eq!(harness.wait_for_exchange().0, 13);
    let partition = harness.partition();
    harness.reply_exchange(id, vec![(partition, DIFFERENT_DIGEST)]);
    assert!(harness.sent.is_empty(), "{:?}", harness.sent);
}

#[test]
fn exchange_compares_all_leaves_with_bounded_concurrency() {
    let mut harness = harness(3);
    let partition = harness.partition();
    let mut leaves = Vec::new();
    // Leaves with equal rows separate the differing ones.
    for nth in 0..20 {
        let mut keys = (0..).map(|n| Key::new("default", "b", format!("x{n}")).expect("valid parts"));
        let is_in_leaf =
            |key: &Key| harness.partition_of(key) == partition && leaf_of(key, partition) == 2 * nth + 1;
        let key = keys.find(is_in_leaf).expect("a key");
        let (dot, stored) = large(nth.into(), 1);
        let sum = digest_of(&key, &Object::decode(&stored).expect("an object")).0;
        harness.receive_write(&key, (dot, stored));
        leaves.extend([(2 * nth, DIFFERENT_DIGEST), (2 * nth + 1, RangeDigest { count: 1, sum })]);
    }
    harness.step(Input::PeerUp(B));
    let (_, id) = harness.wait_for_exchange();
    harness.reply_exchange(id, vec![(partition, DIFFERENT_DIGEST)]);
    let id = harness.last_id("Leaves");
    let leaves = vec![PartitionLeaves { partition, disk_id: 0, leaves }];
    harness.sent.clear();
    harness.step(Input::Message { from: B, id, message: PeerMessage::LeavesReply(LeavesReply { leaves }) });
    let mut in_flight = Vec::new();
    let mut compared = 0;
    while harness.replica.stats().anti_entropy_exchanges == 0 {
        harness.commit_all();
        in_flight.extend(std::mem::take(&mut harness.sent));
        assert!((1..=4).contains(&in_flight.len()), "{in_flight:?}");
        let (_, id, message) = in_flight.remove(0);
        let reply = harness.peer_reply(&FakePeer::default(), &message).expect("a page of a leaf");
        harness.step(Input::Message { from: B, id, message: reply });
        compared += 1;
    }
    assert_eq!((compared, harness.replica.stats().anti_entropy_leaves_compared), (20, 20));
}

#[test]
fn adjacent_leaves_are_compared_together_unless_one_is_unreadable() {
    let mut harness = harness(3);
    let partition = harness.partition();
    let names = (0..).map(|n| Key::new("default", "b", format!("x{n}")).expect("valid parts"));
    let in_leaf = |leaf| {
        names.clone().find(|key| (harness.partition_of(key), leaf_of(key, partition)) == (partition, leaf))
    };
    let keys: Vec<_> = (0..3).filter_map(in_leaf).collect();
    for (key, actor) in keys.iter().zip(9..) {
        harness.receive_write(key, large(actor, 1));
    }
    let mut peer = FakePeer { reports_missing: true, keys: keys.clone(), ..FakePeer::default() };
    let log = harness.exchange_for(&peer, 2 * SECOND);
    assert_eq!((log.ranges, &log.repaired), (1, &keys));
    peer.unreadable = Some(keys[1].clone());
    let log = harness.exchange_for(&peer, 2 * SECOND);
    assert_eq!((log.ranges, log.repaired), (4, vec![keys[0].clone(), keys[2].clone()]));
}

/// A repair that the replica rejects is retried with increasing backoff.
#[test]
fn repair_backs_off_if_replica_rejects_it() {
    let mut harness = harness(3);
    harness.receive_write(&key(), large(9, 1));
    let peer = FakePeer { reports_missing: true, keys: vec![key()], ..FakePeer::default() };
    let seen = harness.exchange_for(&peer, 2 * MINUTE);
    assert!((2..12).contains(&seen.repaired.len()), "{seen:?}");
}

#[test]
fn replica_stays_stale_after_rejecting_repair() {
    let mut harness = harness(3);
    harness.connect();
    run_exchanges(&mut harness);
    assert!(!status(&mut harness, None).nodes[0].needs_anti_entropy);
    harness.receive_write(&key(), large(9, 1));
    let peer = FakePeer { reports_missing: true, keys: vec![key()], ..FakePeer::default() };
    harness.exchange_for(&peer, 2 * MINUTE);
    assert!(status(&mut harness, None).nodes[0].needs_anti_entropy);
}

#[test]
fn exchange_of_object_too_large_to_merge_backs_off() {
    let mut harness = start_harness(3, StoredState::default(), Limits { staged_bytes: 1 << 30, ..LIMITS });
    harness.verify_startup();
    harness.receive_write(&key(), large(9, 30 << 20));
    let objects = vec![(key(), large(10, 30 << 20).1)];
    let seen = harness.exchange_for(
        &FakePeer { objects, reports_missing: true, keys: vec![key()], ..FakePeer::default() },
        2 * MINUTE,
    );
    assert!((2..12).contains(&seen.ranges), "{seen:?}");
}

#[test]
fn corrupt_row_does_not_block_repair_of_others() {
    let mut harness = harness(3);
    let bad = key();
    let good = harness.key_in_other_leaf();
    harness.receive_write(&bad, large(9, 1));
    harness.receive_write(&good, large(10, 1));
    let mut reopened = restarted(&harness, &[&bad]);
    let peer = FakePeer { reports_missing: true, keys: vec![bad, good.clone()], ..FakePeer::default() };
    let seen = reopened.exchange_for(&peer, MINUTE);
    assert!(
        seen.repaired.contains(&good) && reopened.replica.stats().anti_entropy_exchange_failures == 0,
        "{seen:?}"
    );
}

/// A disk page that the peer repeatedly fails to read does not block the repair of other leaves.
#[test]
fn unreadable_leaf_does_not_block_repair_of_others() {
    let mut harness = harness(3);
    let mut keys = vec![key(), harness.key_in_other_leaf()];
    keys.sort_by_key(|key| PARTITIONER.hash(key.as_bytes()).0);
    for (key, actor) in keys.iter().zip([9, 10]) {
        harness.receive_write(key, large(actor, 1));
    }
    let peer = FakePeer {
        reports_missing: true,
        keys: keys.clone(),
        unreadable: Some(keys[0].clone()),
        ..FakePeer::default()
    };
    let seen = harness.exchange_for(&peer, MINUTE);
    assert!(
        seen.repaired.contains(&keys[1]) && harness.replica.stats().anti_entropy_exchange_failures == 0,
        "{seen:?}"
    );
}

#[test]
fn exchange_of_corrupt_row_backs_off() {
    let mut harness = harness(3);
    harness.receive_write(&key(), large(9, 1));
    let mut reopened = restarted(&harness, &[&key()]);
    let peer = FakePeer { objects: vec![(key(), large(10, 1).1)], keys: vec![key()], ..FakePeer::default() };
    let seen = reopened.exchange_for(&peer, 2 * MINUTE);
    assert!((2..12).contains(&seen.ranges), "{seen:?}");
}

#[test]
fn empty_replica_is_not_reported_as_equal() {
    let mut empty = harness(3);
    empty.step(Input::Message {
        from: B,
        id: RequestId(5),
        message: PeerMessage::Roots(Roots {
            digest: 1,
            seen_set_partitions: Vec::new(),
            shard_range: PartitionId { prefix: 0, depth: 0 },
        }),
    });
    let Some((.., PeerMessage::RootsReply(reply))) = empty.sent.pop() else { panic!("a reply") };
    let mut full = harness(3);
    full.receive_write(&key(), large(9, 1));
    full.step(Input::PeerUp(C));
    full.sent.clear();
    full.now = 2_000_000;
    full.step(Input::Timer);
    let id = full.last_id("Roots");
    full.step(Input::Message { from: C, id, message: PeerMessage::RootsReply(reply) });
    full.last_id("Leaves");
}

#[test]
fn missed_write_triggers_early_exchange() {
    let mut harness = harness(3);
    harness.connect();
    // The replicas stay in sync long enough for the backoff to reach its maximum.
    while harness.now < 5 * MINUTE {
        for (from, id, message) in std::mem::take(&mut harness.sent) {
            if message.name() == "Roots" {
                let reply = RootsReply {
                    is_same: true,
                    roots: Vec::new(),
                    ineligible: Vec::new(),
                    seen: Vec::new(),
                    fenced: LayoutId::new(1, 1),
                };
                harness.step(Input::Message { from, id, message: PeerMessage::RootsReply(reply) });
            }
        }
        harness.now = harness.now.max(harness.timer);
        harness.step(Input::Timer);
        harness.commit_all();
    }
    harness.sent.clear();
    harness.put(1, client_put("x"));
    let writes = harness.take_writes();
    harness.commit_all();
    for (to, id, _) in writes {
        harness.acknowledge(
            to,
            id,
            if to == B { ReplicaStatus::Overloaded } else { ReplicaStatus::DoneSynced },
        );
    }
    let deadline = harness.now + 2_000_000;
    while harness.timer <= deadline {
        harness.now = harness.now.max(harness.timer);
        harness.step(Input::Timer);
    }
    let targets: Vec<NodeId> =
        harness.sent.iter().filter(|(.., message)| message.name() == "Roots").map(|(to, ..)| *to).collect();
    assert!(targets.contains(&B), "{targets:?}");
}

/// A request for an invalid hash range returns no objects and does not block later requests.
#[test]
fn invalid_hash_range_is_rejected() {
    let mut harness = harness(3);
    harness.receive_write(&key(), large(9, 1));
    let at = PARTITIONER.hash(key().as_bytes()).0;
    for (first, last) in [(at, at - 1), (0, u64::MAX), (u64::MAX, 0)] {
        harness.sent.clear();
        let range = CompareRange {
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
        let Some((.., PeerMessage::CompareRangeReply(reply))) = harness.sent.pop() else { panic!("a reply") };
        assert_eq!(
            (reply.header.status, reply.objects.len()),
            (ReplicaStatus::Rejected, 0),
            "{first} {last}"
        );
    }
    let range = CompareRange {
        is_merged: false,
        disk_pressure: gramme_wire::peer::DiskPressure::Normal,
        after: None,
        last_key: None,
        header: harness.header(),
        first: at,
        last: at,
        keys: Vec::new(),
    };
    harness.step(Input::Message { from: B, id: RequestId(5), message: PeerMessage::CompareRange(range) });
    let Some((.., PeerMessage::CompareRangeReply(reply))) = harness.sent.pop() else { panic!("a reply") };
    assert_eq!(reply.objects.len(), 1);
}

#[test]
fn replication_lag_ends_despite_differing_digests_unless_repair_fails() {
    for (reports_missing, expected) in [(false, Some(0)), (true, None)] {
        let mut harness = harness(3);
        harness.receive_write(&key(), large(2, 10));
        let peer = FakePeer { reports_missing, keys: vec![key()], ..FakePeer::default() };
        harness.exchange_for(&peer, 5 * SECOND);
        assert_eq!(lags(&mut harness)[0], expected);
    }
}
