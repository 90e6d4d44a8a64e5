//! Tests that a copied page is one batch, and of the operations that race with it.

use std::collections::BTreeSet;

use bytes::Bytes;
use gramme_object::{Key, Object};
use gramme_ring::{NodeId, PartitionId};
use gramme_step::{BatchOp, Input, RequestId};
use gramme_vclock::{Actor, Dot};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{
    CompareRangeReply, LeavesReply, PartitionLeaves, PartitionSeenSet, RangeDigest, ReplicaStatus, Roots,
    RootsReply, WatchedHash,
};

use crate::harness::*;
use crate::peers::*;
use crate::recovery::recovering_harness;

const ROWS: usize = 300;
const LAST_COUNTER: u64 = 2 * ROWS as u64;

fn connected() -> Harness {
    let mut harness = harness(3);
    harness.connect();
    harness
}

/// Returns [`ROWS`] rows of the default key's partition, whose dots have every second counter after `after`.
fn rows(harness: &Harness, prefix: &str, after: u64) -> Vec<(Key, Bytes)> {
    let partition = harness.partition();
    let names =
        (0..).map(|number| Key::new("default", "b", format!("{prefix}{number}")).expect("valid parts"));
    let keys = names.filter(|key| harness.partition_of(key) == partition).take(ROWS);
    let objects = (1..).map(|number: u64| value(Dot::new(Actor(9), after + 2 * number)).encode().into());
    keys.zip(objects).collect()
}

/// Requests a page of [`ROWS`] rows, which includes the default key.
fn request_page(harness: &mut Harness) -> Input {
    let mut rows = rows(harness, "x", 0);
    rows[ROWS - 1].0 = key();
    request_page_of(harness, rows)
}

/// Runs an exchange until the node has scanned the partition of `objects`. Returns B's page with them.
pub(crate) fn request_page_of(harness: &mut Harness, mut objects: Vec<(Key, Bytes)>) -> Input {
    let partition = harness.partition_of(&objects[0].0);
    let digest = RangeDigest { count: 9, sum: 1 };
    let requests = harness.collect_roots_requests(SECOND);
    let (_, id) = requests.into_iter().find(|(to, _)| *to == B).expect("an exchange");
    harness.commit_all();
    let roots = vec![(partition, digest)];
    let reply = RootsReply {
        is_same: false,
        roots,
        ineligible: Vec::new(),
        seen: Vec::new(),
        fenced: LayoutId::new(1, 1),
    };
    harness.step(Input::Message { from: B, id, message: PeerMessage::RootsReply(reply) });
    let id = harness.last_id("Leaves");
    let leaves =
        vec![PartitionLeaves { partition, disk_id: 0, leaves: (0..64).map(|leaf| (leaf, digest)).collect() }];
    harness.step(Input::Message { from: B, id, message: PeerMessage::LeavesReply(LeavesReply { leaves }) });
    harness.commit_all();

    objects.sort_by_key(|(key, _)| PARTITIONER.hash(key.partition_key()));
    let reply = CompareRangeReply {
        has_omissions: false,
        header: header(ReplicaStatus::DoneSynced),
        objects: message_rows(objects),
        missing_keys: Vec::new(),
        through: partition.range().1,
        last_key: None,
        is_corrupt: false,
    };
    Input::Message {
        from: B,
        id: harness.last_id("CompareRange"),
        message: PeerMessage::CompareRangeReply(reply),
    }
}

#[test]
fn page_is_one_batch_without_lookups_or_cache_entries() {
    let mut harness = connected();
    let page = request_page(&mut harness);
    harness.blocked_keys.push(key());
    harness.step(page);
    let batches =
        harness.pending.iter().filter(|batch| matches!(batch.first(), Some(BatchOp::Object { .. })));
    assert_eq!(batches.count(), 1);
    harness.commit_all();
    assert_eq!(harness.objects.len(), ROWS);
    assert_eq!(
        harness.sums(harness.partition()).iter().map(|(_, leaf)| leaf.count).sum::<u64>(),
        ROWS as u64
    );
    let stats = harness.replica.stats();
    assert_eq!((stats.anti_entropy_keys_repaired, stats.object_cache_bytes), (ROWS as u64, 0));
}

#[test]
fn page_is_merged_with_write_at_any_time() {
    for moment in ["before scan", "after scan", "loading", "page staged"] {
        let mut harness = connected();
        // A repair leaves no cache entry behind.
        let write_at = |harness: &mut Harness, now: &str| {
            if now == moment {
                harness.state_from(C, RequestId(7), &key(), &value(Dot::new(Actor(8), 1)));
                harness.commit_all();
            }
        };
        write_at(&mut harness, "before scan");
        let page = request_page(&mut harness);
        write_at(&mut harness, "after scan");
        harness.blocked_keys.extend((moment == "loading").then(key));
        write_at(&mut harness, "loading");
        harness.step(page);
        write_at(&mut harness, "page staged");
        harness.complete_loads();
        harness.commit_all();
        let object = Object::decode(&harness.objects[&key()]).expect("an object");
        assert_eq!((object.versions().len(), harness.replica.stats().keys), (2, ROWS as u64), "{moment}");
    }
}

#[test]
fn read_waits_for_staged_page() {
    let mut harness = connected();
    let page = request_page(&mut harness);
    harness.step(page);
    harness.get(1);
    assert!(harness.replies.is_empty());
    harness.commit_all();
    assert_eq!(harness.replies.len(), 1);
}

#[test]
fn watch_is_notified_once_page_is_durable() {
    let mut harness = connected();
    let page = request_page(&mut harness);
    let message = PeerMessage::Watch(WatchedHash { hash: PARTITIONER.hash(key().partition_key()).0 });
    harness.step(Input::Message { from: C, id: RequestId(5), message });
    let is_notified = |harness: &Harness| {
        harness.sent.iter().any(|(.., message)| matches!(message, PeerMessage::Changed(_)))
    };
    harness.step(page);
    assert!(!is_notified(&harness));
    harness.commit_all();
    assert!(is_notified(&harness));
}

#[test]
fn only_recovering_owner_withholds_seen_set_with_many_gaps() {
    for (mut harness, gaps) in [(connected(), ROWS), (recovering_harness(), 0)] {
        let page = request_page(&mut harness);
        harness.step(page);
        let shard_range = PartitionId { prefix: 0, depth: 0 };
        let roots = Roots { digest: 1, seen_set_partitions: vec![harness.partition()], shard_range };
        harness.step(Input::Message { from: C, id: RequestId(5), message: PeerMessage::Roots(roots) });
        harness.commit_all();
        let sent = harness.sent.iter().find_map(|(.., message)| match message {
            PeerMessage::RootsReply(reply) => {
                assert_eq!(reply.ineligible.contains(&harness.partition()), gaps == 0);
                Some(reply.seen[0].dots.gap_count())
            }
            _ => None,
        });
        assert_eq!((harness.objects.len(), sent), (ROWS, Some(gaps)));
    }
}

/// Runs exchanges with peers that have the same rows, and have seen the writes up to the counter that `seen_by` returns. A peer
/// for which it returns `None` is recovering. Returns the number of full syncs.
fn sync_seen_sets(harness: &mut Harness, seen_by: impl Fn(NodeId) -> Option<u64>) -> usize {
    let mut syncs = 0;
    harness.drive(70 * SECOND, |harness, peer, message| {
        let PeerMessage::Roots(request) = message else { return None };
        syncs += request.seen_set_partitions.len();
        let seen = |&partition: &PartitionId| PartitionSeenSet {
            partition,
            disk_id: 0,
            dots: seen_up_to(Actor(9), seen_by(peer).unwrap_or(1)),
            epoch: Default::default(),
            ballots: Default::default(),
        };
        Some(PeerMessage::RootsReply(RootsReply {
            is_same: true,
            roots: Vec::new(),
            ineligible: if seen_by(peer).is_none() { vec![harness.partition()] } else { Vec::new() },
            seen: request.seen_set_partitions.iter().map(seen).collect(),
            fenced: harness.replica.layout().id(),
        }))
    });
    syncs
}

/// Returns a node that has seen every second write up to [`LAST_COUNTER`].
fn with_gaps() -> Harness {
    let mut harness = connected();
    let page = request_page(&mut harness);
    harness.step(page);
    harness
}

fn has_gaps(harness: &Harness) -> bool {
    harness.replica.stats().seen_set_bytes >= 8 * ROWS as u64
}

#[test]
fn full_sync_fills_gaps_of_overwritten_writes_and_is_not_repeated() {
    for (seen, syncs) in [(LAST_COUNTER, 1), (1, 2)] {
        let mut harness = with_gaps();
        assert_eq!(sync_seen_sets(&mut harness, |_| Some(seen)), syncs);
        assert_eq!(has_gaps(&harness), seen < LAST_COUNTER);
    }
}

#[test]
fn peer_fills_gaps_after_its_recovery() {
    let mut harness = with_gaps();
    sync_seen_sets(&mut harness, |_| None);
    assert!(has_gaps(&harness));
    sync_seen_sets(&mut harness, |_| Some(LAST_COUNTER));
    assert!(!has_gaps(&harness));
}

#[test]
fn peer_that_could_not_fill_earlier_gaps_fills_new_ones() {
    let mut harness = with_gaps();
    sync_seen_sets(&mut harness, |_| Some(1));
    harness.step(Input::PeerDown(C));
    harness.step(Input::PeerUp(C));
    sync_seen_sets(&mut harness, |peer| Some(if peer == C { LAST_COUNTER } else { 1 }));
    assert!(!has_gaps(&harness));

    harness.store_rows(rows(&harness, "y", LAST_COUNTER));
    sync_seen_sets(&mut harness, |peer| Some(if peer == B { 2 * LAST_COUNTER } else { 1 }));
    assert!(!has_gaps(&harness));
}

/// The local rows are those that clients have written during a long recovery.
#[test]
fn local_rows_are_not_read_again_for_every_page_of_peer() {
    for pages in [1, 10, 100] {
        let mut harness = connected();
        harness.store_rows(rows(&harness, "y", 0));
        let Input::Message { message: PeerMessage::CompareRangeReply(page), .. } = request_page(&mut harness)
        else {
            panic!("no page")
        };
        let (first, last) = harness.partition().range();
        let mut compared = BTreeSet::new();
        let mut requests = 0;
        let mut sent_keys = 0;
        harness.drive(5 * SECOND, |_, _, message| {
            let PeerMessage::CompareRange(range) = message else { return None };
            let through = range.last.min(range.first.saturating_add((last - first) / pages));
            let keys = range.keys.iter().map(|row| row.key.clone());
            compared.extend(keys.filter(|key| PARTITIONER.hash(key.partition_key()).0 <= through));
            requests += 1;
            sent_keys += range.keys.len();
            Some(PeerMessage::CompareRangeReply(CompareRangeReply {
                objects: Vec::new(),
                through,
                ..page.clone()
            }))
        });
        assert_eq!(compared.len(), ROWS);
        assert!(requests <= pages + 5, "{requests} requests for {pages} pages");
        assert!(sent_keys <= 6 * ROWS, "{sent_keys} keys for {pages} pages");
    }
}
