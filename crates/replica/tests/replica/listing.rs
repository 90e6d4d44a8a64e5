//! Tests for key listings: quorums, merging, pagination, and the work that a page takes.

use std::collections::BTreeSet;
use std::ops::Range;

use bytes::Bytes;
use gramme_api::{ClientPut, ClientRequest, Cursor, KeysPage, Response};
use gramme_object::Key;
use gramme_quorum::{GetError, QuorumNotMet, ReplicaError, ReplicaPosition};
use gramme_ring::{NodeId, PartitionId};
use gramme_step::{ClientRequestId, Input, RequestId};
use gramme_vclock::{Actor, Dot};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{ListKeys, ListKeysReply, Repair, ReplicaStatus, ReplyHeader, RequestHeader};

use crate::harness::*;
use crate::peers::value;

/// The number of rows that a replica reads for one page in these tests.
const LIMIT: u32 = 50;

impl Harness {
    /// Requests a page of a listing.
    pub(crate) fn list(&mut self, bucket_type: &str, bucket: Option<&str>, after: Option<Cursor>) {
        let request = ClientRequest::ListKeys(ClientListKeys {
            bucket_type: bucket_type.to_owned(),
            bucket: bucket.map(|bucket| Bytes::copy_from_slice(bucket.as_bytes())),
            after,
            limit: LIMIT,
            timeout_ms: 1_000,
        });
        self.step(Input::Client { request_id: ClientRequestId(50), request });
    }

    /// Lets `peer` respond as node B to this node's listing requests and reads. Node C never responds.
    pub(crate) fn serve_reads_from(&mut self, peer: &mut Self) {
        while !self.sent.is_empty() {
            for (to, id, message) in std::mem::take(&mut self.sent) {
                if to == B && matches!(message, PeerMessage::ListKeys(_) | PeerMessage::Read(_)) {
                    peer.step(Input::Message { from: B, id, message });
                }
            }
            // A scan waits for pending batches.
            self.commit_all();
            peer.commit_all();
            for (_, id, message) in std::mem::take(&mut peer.sent) {
                if matches!(message, PeerMessage::ListKeysReply(_) | PeerMessage::ReadReply(_)) {
                    self.step(Input::Message { from: B, id, message });
                }
            }
        }
    }

    /// Returns all pages of a listing of the default bucket type, with `peer` as node B.
    pub(crate) fn list_all(&mut self, peer: &mut Self, bucket: Option<&str>) -> Vec<KeysPage> {
        let mut pages: Vec<KeysPage> = Vec::new();
        while pages.last().is_none_or(|page| page.next.is_some()) {
            self.list("default", bucket, pages.last().and_then(|page| page.next.clone()));
            self.serve_reads_from(peer);
            pages.push(self.take_page());
        }
        pages
    }

    pub(crate) fn take_page(&mut self) -> KeysPage {
        match self.take_response() {
            Response::ListKeys(Ok(page)) => page,
            other => panic!("expected a page: {other:?}"),
        }
    }

    fn take_listing_failure(&mut self) -> QuorumNotMet {
        match self.take_response() {
            Response::ListKeys(Err(GetError::Unavailable(not_met))) => not_met,
            other => panic!("expected an unavailable listing: {other:?}"),
        }
    }

    /// Drains the sent messages and returns the listing requests among them.
    pub(crate) fn take_list_requests(&mut self) -> Vec<(NodeId, RequestId, ListKeys)> {
        let sent = std::mem::take(&mut self.sent);
        let requests = sent.into_iter().filter_map(|(to, id, message)| match message {
            PeerMessage::ListKeys(keys) => Some((to, id, keys)),
            _ => None,
        });
        requests.collect()
    }

    /// Delivers a reply to a listing request from a peer that has no rows.
    pub(crate) fn reply_without_rows(
        &mut self,
        from: NodeId,
        id: RequestId,
        header: ReplyHeader,
        unavailable: Vec<(PartitionId, ReplicaStatus)>,
    ) {
        let reply = ListKeysReply {
            header,
            rows: Vec::new(),
            unavailable,
            through: u64::MAX,
            last_key: None,
            roots: Vec::new(),
        };
        self.step(Input::Message { from, id, message: PeerMessage::ListKeysReply(reply) });
    }

    /// Stores rows through read repair.
    pub(crate) fn store_rows(&mut self, rows: impl IntoIterator<Item = (Key, Bytes)>) {
        for (key, object) in rows {
            let header = RequestHeader { partition: self.partition_of(&key), ..self.header() };
            let repair = Repair { header, key, position: ReplicaPosition::default(), object: object.into() };
            self.step(Input::Message { from: B, id: RequestId(78), message: PeerMessage::Repair(repair) });
            self.commit_all();
        }
        self.sent.clear();
    }

    /// Lists a page of the bucket `b`, and calls `meanwhile` after the local scan has read its rows.
    fn list_slowly(
        &mut self,
        peer: &mut Self,
        after: Option<Cursor>,
        meanwhile: impl FnOnce(&mut Self, &mut Self),
    ) {
        self.held_reads = Some(Vec::new());
        self.list("default", Some("b"), after);
        self.serve_reads_from(peer);
        let pages = self.held_reads.take().expect("held reads");
        assert!(!pages.is_empty());
        meanwhile(self, peer);
        for page in pages {
            self.step(page);
        }
        self.serve_reads_from(peer);
    }
}

fn connected(nodes: u64) -> Harness {
    let mut harness = harness(nodes);
    harness.connect();
    harness
}

/// Returns `count` keys of `bucket` with values, which `actor` wrote.
pub(crate) fn rows_of(bucket: &str, actor: u64, count: u64) -> Vec<(Key, Bytes)> {
    let row = |number: u64| {
        let key = Key::new("default", bucket, format!("k{number}")).expect("valid parts");
        (key, Bytes::from(value(Dot::new(Actor(actor), number)).encode()))
    };
    (1..=count).map(row).collect()
}

/// Returns a tombstone for each of the rows that `rows_of` returned for `actor`.
pub(crate) fn deletes_of(rows: &[(Key, Bytes)], actor: u64) -> Vec<(Key, Bytes)> {
    let delete = |((key, _), number): (&(Key, Bytes), u64)| {
        let old = value(Dot::new(Actor(actor), number));
        (key.clone(), tombstone(Dot::new(Actor(actor + 100), number), old.context()))
    };
    rows.iter().zip(1..).map(delete).collect()
}

/// Asserts that `pages` have exactly the keys of `rows`, each once.
#[track_caller]
pub(crate) fn assert_listed(pages: &[KeysPage], rows: &[(Key, Bytes)]) {
    let mut listed: Vec<&Key> = pages.iter().flat_map(|page| &page.keys).collect();
    let mut expected: Vec<&Key> = rows.iter().map(|(key, _)| key).collect();
    listed.sort();
    expected.sort();
    assert_eq!(listed, expected);
}

#[test]
fn listing_returns_only_keys_of_requested_bucket_or_type() {
    let mut local = connected(3);
    let mut peer = connected(3);
    let ours = rows_of("b", 7, 200);
    let others = rows_of("c", 8, 7);
    let all = [ours.clone(), others.clone()].concat();
    local.store_rows(all.clone());
    peer.store_rows(all.clone());
    let pages = local.list_all(&mut peer, Some("b"));
    assert_listed(&pages, &ours);
    assert!(pages.iter().all(|page| page.keys.len() <= LIMIT as usize), "the page size is bounded");
    assert_listed(&local.list_all(&mut peer, Some("c")), &others);
    assert_listed(&local.list_all(&mut peer, None), &all);
    local.list("none", None, None);
    assert!(matches!(local.take_response(), Response::ListKeys(Err(GetError::UnknownType(_)))));
}

/// A node that missed writes and deletes, for example during a restart, lists what the quorum has.
#[test]
fn stale_node_lists_missed_writes_and_omits_missed_deletes() {
    let mut local = connected(3);
    let mut peer = connected(3);
    let missed = rows_of("b", 7, 60);
    let deleted = rows_of("c", 8, 20);
    local.store_rows(deleted.clone());
    peer.store_rows([missed.clone(), deleted.clone(), deletes_of(&deleted, 8)].concat());
    assert_listed(&local.list_all(&mut peer, None), &missed);
}

#[test]
fn deleted_keys_are_not_listed() {
    let mut local = connected(3);
    let mut peer = connected(3);
    let rows = rows_of("b", 7, 20);
    local.store_rows([rows.clone(), deletes_of(&rows, 7)].concat());
    peer.store_rows([rows.clone(), deletes_of(&rows[..10], 7)].concat());
    assert_listed(&local.list_all(&mut peer, Some("b")), &[]);
}

/// A last-write-wins key whose winner is a delete is not listed, although its row still has older values.
#[test]
fn last_write_wins_delete_hides_older_values_from_listing() {
    let mut harness = harness(1);
    let key = Key::new("lww", "b", "k").expect("valid parts");
    harness.put(1, ClientPut { key: key.clone(), ..client_put("v") });
    harness.commit_all();
    harness.now += 10_000;
    harness.put(2, client_delete(key));
    harness.commit_all();
    harness.replies.clear();
    harness.list("lww", None, None);
    harness.commit_all();
    assert_eq!(harness.take_page(), KeysPage { keys: Vec::new(), next: None });
}

#[test]
fn listing_on_isolated_node_fails() {
    let mut local = connected(3);
    local.list("default", Some("b"), None);
    for (to, id, _) in local.take_list_requests() {
        assert!(local.replies.is_empty(), "the local replica is not a quorum");
        local.step(Input::Undelivered { to, id, busy: false });
    }
    let not_met = local.take_listing_failure();
    assert_eq!((not_met.required, not_met.responded, not_met.failed.len()), (2, vec![LOCAL_ID], 2));
}

#[test]
fn ineligible_replica_and_duplicate_reply_do_not_count_toward_listing() {
    let mut local = connected(3);
    local.list("default", Some("b"), None);
    let id = local.last_id("ListKeys");
    let recovering = vec![(PartitionId { prefix: 5, depth: 3 }, ReplicaStatus::Recovering)];
    local.reply_without_rows(B, id, header(ReplicaStatus::DoneSynced), recovering);
    local.reply_without_rows(B, id, header(ReplicaStatus::DoneSynced), Vec::new());
    assert!(local.replies.is_empty(), "{:?}", local.replies);
    local.now += 1_000_000;
    local.step(Input::Timer);
    let failed = BTreeSet::from_iter(local.take_listing_failure().failed);
    assert_eq!(failed, BTreeSet::from([(B, ReplicaError::Recovering), (C, ReplicaError::Timeout)]));
}

#[test]
fn unverified_replica_reports_its_partitions_as_unavailable() {
    let mut local = connected(3);
    let mut peer = start_harness(3, Default::default(), LIMITS);
    local.list("default", Some("b"), None);
    local.serve_reads_from(&mut peer);
    local.step(Input::PeerDown(C));
    assert!(local.take_listing_failure().failed.contains(&(B, ReplicaError::Unverified)));
}

#[test]
fn empty_bucket_takes_one_request_per_peer_and_no_scan() {
    let mut local = connected(5);
    let owned = rows_of("c", 7, 100).into_iter().filter(|(key, _)| local.owners_of(key).contains(&LOCAL_ID));
    let owned: Vec<_> = owned.collect();
    local.store_rows(owned);
    local.range_scans = 0;
    local.list("default", Some("b"), None);
    let requests = local.take_list_requests();
    assert_eq!(requests.len(), 4);
    for (to, id, _) in requests {
        local.reply_without_rows(to, id, header(ReplicaStatus::DoneSynced), Vec::new());
    }
    assert_eq!(local.take_page(), KeysPage { keys: Vec::new(), next: None });
    assert_eq!((local.range_scans, local.take_list_requests().len()), (0, 0));
}

#[test]
fn restarted_node_reads_other_buckets_only_once() {
    let mut before = connected(3);
    let mut peer = connected(3);
    let rows = rows_of("c", 7, 30);
    before.store_rows(rows.clone());
    peer.store_rows(rows.clone());
    let mut local = start_harness(3, before.disk.clone(), LIMITS);
    local.objects = before.objects.clone();
    local.verify_startup();
    local.connect();
    for must_scan in [true, false] {
        local.range_scans = 0;
        assert_listed(&local.list_all(&mut peer, Some("b")), &[]);
        assert_eq!(local.range_scans > 0, must_scan);
    }
    assert_listed(&local.list_all(&mut peer, Some("c")), &rows);
}

/// Returns `count` rows of `bucket` that `actor` has written.
fn rows_with_hashes(bucket: &str, actor: u64, count: usize, hashes: Range<u64>) -> Vec<(Key, Bytes)> {
    let keys = (0..).map(|number| Key::new("default", bucket, format!("k{number}")).expect("valid parts"));
    let values = (1..).map(|number| Bytes::from(value(Dot::new(Actor(actor), number)).encode()));
    keys.filter(|key| hashes.contains(&PARTITIONER.hash(key.partition_key()).0))
        .zip(values)
        .take(count)
        .collect()
}

#[test]
fn leaf_of_several_pages_is_read_only_once_and_hides_no_key() {
    let leaf_end = u64::MAX >> 9;
    let many = rows_with_hashes("c", 7, 2 * LIMIT as usize + 10, 0..leaf_end);
    // The first page covers the hashes of these keys.
    let early = rows_with_hashes("d", 8, 1, 0..leaf_end / 8);
    let concurrent = rows_with_hashes("e", 9, 1, 0..leaf_end / 8);
    let mut in_other_leaves = rows_with_hashes("c", 10, 3, 2 * leaf_end..9 * leaf_end).into_iter();
    let mut before = connected(3);
    before.store_rows(many.into_iter().chain(early.clone()));
    let mut local = start_harness(3, before.disk.clone(), LIMITS);
    local.objects = before.objects.clone();
    local.verify_startup();
    local.connect();
    let mut peer = connected(3);

    let mut after = None;
    for _ in 0..3 {
        let row = in_other_leaves.next().expect("enough keys");
        local.list_slowly(&mut peer, after, |local, _| local.store_rows([row]));
        after = local.take_page().next;
        local.store_rows(concurrent.clone());
    }
    local.range_scans = 0;
    assert_listed(&local.list_all(&mut peer, Some("b")), &[]);
    assert_eq!(local.range_scans, 0);
    assert_listed(&local.list_all(&mut peer, Some("d")), &early);
    assert_listed(&local.list_all(&mut peer, Some("e")), &concurrent);
}

#[test]
fn key_that_is_written_while_its_leaf_is_listed_is_not_hidden() {
    let leaf_end = u64::MAX >> 9;
    for has_second_page in [false, true] {
        let mut local = connected(3);
        let mut peer = connected(3);
        let count = if has_second_page { 3 * LIMIT as usize / 2 } else { 1 };
        local.store_rows(rows_with_hashes("b", 7, count, 0..leaf_end));
        let late = rows_with_hashes("c", 8, 1, leaf_end / 8 * 7..leaf_end);
        let first_page = |local: &mut Harness, peer: &mut Harness| {
            local.list("default", Some("b"), None);
            local.serve_reads_from(peer);
            local.take_page().next
        };
        let after = first_page(&mut local, &mut peer);
        assert_eq!(after.is_some(), has_second_page);
        local.list_slowly(&mut peer, after, |local, peer| {
            local.store_rows(late.clone());
            // Another listing overtakes the slow one.
            first_page(local, peer);
        });
        local.take_page();
        assert_listed(&local.list_all(&mut peer, Some("c")), &late);
    }
}

/// A listing request is stale if any partition in its range has changed, not only the first.
#[test]
fn replica_rejects_listing_from_older_layout() {
    let mut local = connected(3);
    local.list("default", Some("b"), None);
    let (_, id, request) = local.take_list_requests().remove(0);
    let mut peer = connected(3);
    let next = peer.layout_with_rotated_owners(PartitionId { prefix: 5, depth: 3 });
    peer.receive_layout(C, next);
    peer.sent.clear();
    peer.step(Input::Message { from: B, id, message: PeerMessage::ListKeys(request) });
    let Some((.., PeerMessage::ListKeysReply(reply))) = peer.sent.pop() else { panic!("no reply") };
    assert_eq!((reply.header.status, reply.header.epoch), (ReplicaStatus::StaleEpoch, LayoutId::new(1, 2)));
}
