//! Tests of the order in which a recovering node copies partitions, and that no value is sent in vain.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use gramme_admission::ThrottleConfig;
use gramme_api::digest_of;
use gramme_object::{Key, Object};
use gramme_quorum::ReplicaPosition;
use gramme_ring::change::LayoutId;
use gramme_ring::{Member, PartitionId, PlanRequest, plan};
use gramme_step::{Config, Input, Limits, RequestId, StoredState};
use gramme_vclock::{Actor, Dot, SeenSet};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{
    CompareRange, CompareRangeReply, ComparedKey, Heartbeat, LeavesReply, PartitionLeaves, RangeDigest,
    Repair, ReplicaStatus, RequestHeader, RootsReply,
};

use crate::exchanges::large;
use crate::harness::*;
use crate::peers::*;
use crate::recovery::recovering_harness;

/// The only row of one partition on both peers.
struct Row {
    key: Key,
    stored: Bytes,
    digest: RangeDigest,
}

/// Returns a row of a million bytes for each partition.
fn rows_for(harness: &Harness) -> BTreeMap<PartitionId, Row> {
    let mut rows = BTreeMap::new();
    let partitions = harness.replica.layout().partitions().count();
    for number in 0.. {
        let key = Key::new("default", "b", format!("k{number}")).expect("valid parts");
        rows.entry(harness.partition_of(&key)).or_insert_with(|| {
            let stored = large(number, 1_000_000).1;
            let sum = digest_of(&key, &Object::decode(&stored).expect("an object")).0;
            Row { key, stored, digest: RangeDigest { count: 1, sum } }
        });
        if rows.len() == partitions {
            break;
        }
    }
    rows
}

/// Returns the reply of a peer that stores `rows`.
fn reply_with(rows: &BTreeMap<PartitionId, Row>, message: &PeerMessage) -> Option<PeerMessage> {
    Some(match message {
        PeerMessage::Roots(request) => {
            let PeerMessage::RootsReply(same) = same_roots_reply(request, &SeenSet::new()) else {
                return None;
            };
            let roots = rows.iter().map(|(partition, row)| (*partition, row.digest)).collect();
            PeerMessage::RootsReply(RootsReply { is_same: false, roots, ..same })
        }
        PeerMessage::Leaves(request) => {
            let leaves = request.partitions.iter().map(|&partition| {
                let Row { key, digest, .. } = &rows[&partition];
                PartitionLeaves { partition, disk_id: 0, leaves: vec![(leaf_of(key, partition), *digest)] }
            });
            PeerMessage::LeavesReply(LeavesReply { leaves: leaves.collect() })
        }
        PeerMessage::CompareRange(range) => {
            let Row { key, stored, .. } = &rows[&range.header.partition];
            let mut header = header(ReplicaStatus::DoneSynced);
            header.disk_id = 0;
            PeerMessage::CompareRangeReply(CompareRangeReply {
                has_omissions: false,
                header,
                objects: range
                    .keys
                    .is_empty()
                    .then(|| (key.clone(), stored.clone().into()))
                    .into_iter()
                    .collect(),
                missing_keys: Vec::new(),
                through: range.last,
                last_key: None,
                is_corrupt: false,
            })
        }
        _ => return None,
    })
}

/// Returns a node that has lost all of its 256 partitions.
fn without_data(background: ThrottleConfig) -> Harness {
    let members = [LOCAL_ID, B, C].map(Member::new);
    let layout = plan(&PlanRequest::new(&members, 3, 8)).expect("a plan").layout;
    let limits = Limits { staged_bytes: 64 << 20, ..LIMITS };
    let mut harness =
        start_with_config(Config { layout, background, ..config(3, limits) }, StoredState::default());
    harness.verify_startup();
    harness.connect();
    harness.lose_owned_data();
    harness
}

#[test]
fn recovery_keeps_low_rate_limit_from_start() {
    let mut harness = without_data(ThrottleConfig { max_rate: 1 << 20, ..ThrottleConfig::DEFAULT });
    let rows = rows_for(&harness);
    for second in 1..20 {
        harness.drive(SECOND, |_, _, message| reply_with(&rows, message));
        // The bucket holds one second's worth, and one reply from each peer can exceed it.
        let bytes = harness.replica.stats().anti_entropy_transferred_bytes;
        assert!(bytes <= harness.now * (1 << 20) / SECOND + (3 << 20), "{bytes} bytes in second {second}");
    }
    assert!(harness.replica.stats().keys >= 10);
}

#[test]
fn recovery_at_rate_limit_requests_no_bursts() {
    let mut harness = without_data(ThrottleConfig { max_rate: 8 << 20, ..ThrottleConfig::DEFAULT });
    let rows = rows_for(&harness);
    let mut copies_at = BTreeMap::<u64, usize>::new();
    harness.drive(20 * SECOND, |harness, _, message| {
        let is_copy = matches!(message, PeerMessage::CompareRange(range) if range.keys.is_empty());
        // By then, the tokens that the bucket had at the start are used up.
        if is_copy && harness.replica.stats().keys > 32 {
            *copies_at.entry(harness.now).or_default() += 1;
        }
        reply_with(&rows, message)
    });
    assert!(copies_at.values().sum::<usize>() > 64, "{copies_at:?}");
    assert!(copies_at.values().all(|copies| *copies <= 2), "{copies_at:?}");
}

#[test]
fn link_that_needs_longer_than_timeout_for_each_page_carries_few_in_vain() {
    const PAGE_US: u64 = 12 * SECOND;
    const PAGES: u64 = 60;
    let mut harness = without_data(ThrottleConfig::DEFAULT);
    let rows = rows_for(&harness);
    let mut link = VecDeque::new();
    for _ in 0..PAGES {
        for _ in 0..PAGE_US / (SECOND / 4) {
            harness.step(Input::PeerUp(B));
            harness.receive_heartbeat(B, None, WALL_CLOCK_US + harness.now);
            harness.now += SECOND / 4;
            harness.step(Input::Timer);
            harness.commit_all();
            for (from, id, request) in std::mem::take(&mut harness.sent) {
                let Some(message) = reply_with(&rows, &request).filter(|_| from == B) else { continue };
                match request {
                    PeerMessage::CompareRange(_) => link.push_back(Input::Message { from, id, message }),
                    _ => harness.step(Input::Message { from, id, message }),
                }
            }
        }
        if let Some(page) = link.pop_front() {
            harness.step(page);
        }
    }
    let keys = harness.replica.stats().keys;
    assert!(keys >= PAGES / 2, "{keys} keys");
}

#[test]
fn pages_that_arrive_after_brief_outage_are_merged() {
    let mut harness = without_data(ThrottleConfig::DEFAULT);
    let rows = rows_for(&harness);
    let mut pages = Vec::new();
    harness.drive(5 * SECOND, |_, from, request| {
        let reply = reply_with(&rows, request).filter(|_| from == B)?;
        if matches!(reply, PeerMessage::CompareRangeReply(_)) {
            pages.push(reply);
            return None;
        }
        Some(reply)
    });
    harness.step(Input::PeerDown(B));
    harness.step(Input::PeerUp(B));
    assert!(!pages.is_empty());
    for (count, message) in (1..).zip(pages) {
        harness.step(Input::Message { from: B, id: RequestId(0), message });
        harness.commit_all();
        assert_eq!(harness.replica.stats().keys, count);
    }
}

/// At this rate, one page in progress reserves all that the token bucket can hold.
#[test]
fn unanswered_page_causes_no_busy_timer() {
    let mut harness = without_data(ThrottleConfig { max_rate: 1 << 20, ..ThrottleConfig::DEFAULT });
    let rows = rows_for(&harness);
    let end = harness.now + 8 * SECOND;
    for _ in 0..5_000 {
        harness.drive(1, |_, _, message| match message {
            PeerMessage::CompareRange(_) => None,
            _ => reply_with(&rows, message),
        });
        if harness.now >= end {
            return;
        }
    }
    panic!("5,000 timers have fired by {} us", harness.now);
}

#[test]
fn recovery_receives_each_row_once_and_ends_in_steps() {
    const PARTITIONS: u64 = 256;
    let mut harness = without_data(ThrottleConfig::DEFAULT);
    let rows = rows_for(&harness);
    let mut usable_at_half = None;
    harness.drive(60 * SECOND, |harness, _, message| {
        let stats = harness.replica.stats();
        if stats.keys >= PARTITIONS / 2 {
            usable_at_half.get_or_insert(PARTITIONS - stats.partitions_recovering);
        }
        reply_with(&rows, message)
    });
    let stats = harness.replica.stats();
    let bytes = rows.values().map(|row| row.stored.len() as u64).sum::<u64>();
    assert_eq!((stats.keys, stats.partitions_recovering), (PARTITIONS, 0));
    assert_eq!(stats.anti_entropy_transferred_bytes, bytes);
    assert!(usable_at_half >= Some(PARTITIONS / 8), "{usable_at_half:?}");
}

/// The full sync from B could not succeed, because the rows have arrived from elsewhere since it started.
#[test]
fn exchange_skips_partition_that_was_copied_since_it_started() {
    let mut harness = without_data(ThrottleConfig::DEFAULT);
    let rows = rows_for(&harness);
    let partitions: Vec<_> = rows.keys().copied().collect();
    harness.collect_roots_requests(3 * SECOND);
    let is_roots = |message: &PeerMessage| matches!(message, PeerMessage::Roots(_));
    let roots = harness.sent.iter().find(|(to, _, message)| *to == B && is_roots(message));
    let (id, message) = roots.map(|(_, id, message)| (*id, reply_with(&rows, message))).expect("an exchange");
    harness.step(Input::Message { from: B, id, message: message.expect("a reply") });
    let id = harness.last_id("Leaves");

    // This partition would be the first in the next request.
    let partition = partitions[16];
    let repair = Repair {
        header: RequestHeader { partition, ..harness.header() },
        key: rows[&partition].key.clone(),
        position: ReplicaPosition::default(),
        object: value(Dot::new(Actor(9), 1)).encode().into(),
    };
    harness.step(Input::Message { from: C, id: RequestId(1), message: PeerMessage::Repair(repair) });
    harness.commit_all();
    assert_eq!(harness.replica.stats().keys, 1);

    harness.sent.clear();
    let message = PeerMessage::LeavesReply(LeavesReply { leaves: Vec::new() });
    harness.step(Input::Message { from: B, id, message });
    let requested = harness.sent.iter().find_map(|(.., message)| match message {
        PeerMessage::Leaves(request) => Some(request.partitions.as_slice()),
        _ => None,
    });
    assert_eq!(requested, Some(&partitions[17..33]));
}

/// Lets B report `keys` keys in each partition, and returns the partitions whose leaves the node then requests.
fn compared_partitions(harness: &mut Harness, keys: u64, ineligible: Vec<PartitionId>) -> Vec<PartitionId> {
    let requests = harness.collect_roots_requests(SECOND);
    let (_, id) = requests.into_iter().find(|(to, _)| *to == B).expect("an exchange");
    let digest = RangeDigest { count: keys, sum: 1 };
    let roots = harness.replica.layout().partitions().map(|partition| (partition, digest)).collect();
    let reply =
        RootsReply { is_same: false, roots, ineligible, seen: Vec::new(), fenced: LayoutId::new(1, 1) };
    harness.step(Input::Message { from: B, id, message: PeerMessage::RootsReply(reply) });
    let Some((.., PeerMessage::Leaves(request))) = harness.sent.pop() else { panic!("no comparison") };
    request.partitions
}

#[test]
fn partition_with_fewest_replicas_is_copied_first() {
    let mut harness = recovering_harness();
    let mut expected: Vec<_> = harness.replica.layout().partitions().collect();
    expected[..6].rotate_right(1);
    let heartbeat =
        Heartbeat { is_quorum_eligible: false, ineligible: vec![expected[0]], ..default_heartbeat() };
    harness.step(Input::Message {
        from: C,
        id: RequestId(1),
        message: PeerMessage::Heartbeat(heartbeat.into()),
    });
    assert_eq!(compared_partitions(&mut harness, 9, Vec::new()), expected);
}

#[test]
fn routine_exchange_shuffles_partitions_and_skips_recovering_ones() {
    let mut harness = harness(3);
    harness.connect();
    put_row(&mut harness, &key(), &value(Dot::new(Actor(9), 1)), RequestId(1));
    let partition = harness.partition();
    let compared = compared_partitions(&mut harness, 0, vec![partition]);
    assert!(compared.len() == 7 && !compared.contains(&partition) && !compared.is_sorted(), "{compared:?}");
}

/// Lets B compare a different row of `key`, whose context covers `dot`.
pub(crate) fn compare_with(harness: &mut Harness, key: &Key, dot: Dot) -> CompareRangeReply {
    let hash = PARTITIONER.hash(key.as_bytes()).0;
    let context = [dot].into_iter().collect();
    let header = harness.header_for(key);
    let keys = vec![ComparedKey { data_size: 0, key: key.clone(), digest: 1, context }];
    let range = CompareRange {
        is_merged: false,
        disk_pressure: gramme_wire::peer::DiskPressure::Normal,
        header,
        first: hash,
        last: hash,
        after: None,
        last_key: None,
        keys,
    };
    harness.step(Input::Message { from: B, id: RequestId(5), message: PeerMessage::CompareRange(range) });
    let Some((.., PeerMessage::CompareRangeReply(reply))) = harness.sent.pop() else { panic!("no reply") };
    reply
}

#[test]
fn row_is_sent_only_if_peer_lacks_version() {
    let mut harness = harness(3);
    let dot = Dot::new(Actor(9), 1);
    put_row(&mut harness, &key(), &value(dot), RequestId(1));
    for (covered, objects) in [(dot, 0), (Dot::new(Actor(8), 1), 1)] {
        let reply = compare_with(&mut harness, &key(), covered);
        assert_eq!((reply.objects.len(), reply.missing_keys), (objects, vec![key()]));
    }
}

#[test]
fn empty_leaves_do_not_split_comparison() {
    let mut harness = without_data(ThrottleConfig::DEFAULT);
    let rows = rows_for(&harness);
    let mut leaves_per_request = Vec::new();
    harness.drive(2 * SECOND, |_, _, message| {
        if let PeerMessage::CompareRange(range) = message {
            leaves_per_request.push((range.last - range.first + 1) >> (64 - 8 - 6));
            return None;
        }
        let mut reply = reply_with(&rows, message)?;
        if let PeerMessage::LeavesReply(reply) = &mut reply {
            for partition in &mut reply.leaves {
                partition.leaves = [3, 5, 12].map(|leaf| (leaf, RangeDigest { count: 1, sum: 1 })).to_vec();
            }
        }
        Some(reply)
    });
    leaves_per_request.dedup();
    assert_eq!(leaves_per_request, [10]);
}
