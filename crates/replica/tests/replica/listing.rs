//! Tests for key listing: pagination, failover between owners, and filtering.

use bytes::Bytes;
use gramme_api::{ClientPut, ClientRequest, Cursor, KeysPage, Response};
use gramme_object::{Key, WriteOp};
use gramme_quorum::{GetError, ReplicaError};
use gramme_ring::{NodeId, PartitionId};
use gramme_step::{ClientRequestId, Input, RequestId};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{ListKeys, ListKeysReply, ReplicaStatus};

use crate::harness::*;

impl Harness {
    fn list(&mut self, bucket: Option<&str>, after: Option<Cursor>) {
        let bucket = bucket.map(|bucket| Bytes::copy_from_slice(bucket.as_bytes()));
        let request = ClientRequest::ListKeys(ClientListKeys {
            bucket_type: "default".to_owned(),
            bucket,
            after,
            timeout_ms: 1_000,
        });
        self.step(Input::Client { request_id: ClientRequestId(50), request });
    }

    /// Returns all pages of a listing that this node can serve locally, with one request per page.
    fn list_all(&mut self, bucket: Option<&str>) -> Vec<KeysPage> {
        let mut pages: Vec<KeysPage> = Vec::new();
        loop {
            self.list(bucket, pages.last().and_then(|page| page.next.clone()));
            let Response::ListKeys(Ok(page)) = self.take_response() else { panic!("no page") };
            let is_last = page.next.is_none();
            pages.push(page);
            if is_last {
                return pages;
            }
        }
    }

    /// Drains the sent messages and returns the listing requests among them.
    fn take_list_requests(&mut self) -> Vec<(NodeId, RequestId, ListKeys)> {
        let sent = std::mem::take(&mut self.sent);
        let requests = sent.into_iter().filter_map(|(to, id, message)| match message {
            PeerMessage::ListKeys(keys) => Some((to, id, keys)),
            _ => None,
        });
        requests.collect()
    }

    fn reply_keys(
        &mut self,
        from: NodeId,
        id: RequestId,
        status: ReplicaStatus,
        keys: Vec<Key>,
        next: Option<Key>,
    ) {
        let reply = ListKeysReply { header: header(status), keys, next };
        self.step(Input::Message { from, id, message: PeerMessage::ListKeysReply(reply) });
    }

    fn key_in(&self, partition: PartitionId) -> Key {
        let partition_of = |key: &Key| self.replica.layout().partition_of(PARTITIONER.hash(key.as_bytes()));
        keys_of("b", 1_000)
            .into_iter()
            .find(|key| partition_of(key) == partition)
            .expect("a key in the partition")
    }

    /// Starts a listing and returns its first request to a remote owner.
    fn first_list_request(&mut self) -> (NodeId, RequestId, ListKeys) {
        self.list(Some("b"), None);
        let mut requests = self.take_list_requests();
        assert_eq!(requests.len(), 1, "one owner at a time");
        requests.remove(0)
    }
}

/// Returns a connected node in a five-node cluster, which owns only some partitions.
fn five_node_harness() -> Harness {
    let mut harness = harness(5);
    (2..=5).for_each(|node| harness.step(Input::PeerUp(NodeId(node))));
    harness.sent.clear();
    harness
}

fn names(pages: &[KeysPage]) -> Vec<String> {
    let keys = pages.iter().flat_map(|page| &page.keys);
    let mut names: Vec<_> = keys.map(|key| String::from_utf8_lossy(key.as_bytes()).into_owned()).collect();
    names.sort();
    names
}

fn keys_of(bucket: &str, count: usize) -> Vec<Key> {
    (0..count).map(|number| Key::new("default", bucket, format!("k{number}")).expect("valid parts")).collect()
}

fn store(harness: &mut Harness, keys: &[Key]) {
    for key in keys {
        harness.put(1, ClientPut { key: key.clone(), ..client_put("v") });
        harness.commit_all();
    }
    harness.replies.clear();
}

#[test]
fn listing_returns_only_keys_of_requested_bucket_or_type() {
    let mut harness = harness(3);
    let (ours, others) = (keys_of("b", 40), keys_of("c", 7));
    store(&mut harness, &ours);
    store(&mut harness, &others);
    assert_eq!(names(&harness.list_all(Some("b"))).len(), 40);
    assert_eq!(names(&harness.list_all(Some("c"))).len(), 7);
    assert_eq!(names(&harness.list_all(Some("d"))), Vec::<String>::new());
    let mut all = names(&harness.list_all(None));
    assert_eq!(all.len(), 47);
    all.dedup();
    assert_eq!(all.len(), 47, "each key is listed once");
    let request = ClientRequest::ListKeys(ClientListKeys {
        bucket_type: "none".to_owned(),
        bucket: None,
        after: None,
        timeout_ms: 1_000,
    });
    harness.step(Input::Client { request_id: ClientRequestId(50), request });
    assert!(matches!(harness.take_response(), Response::ListKeys(Err(GetError::UnknownType(_)))));
}

#[test]
fn deleted_key_is_not_listed() {
    let mut harness = harness(3);
    store(&mut harness, &[key()]);
    assert_eq!(names(&harness.list_all(Some("b"))).len(), 1);
    harness.get(2);
    let Response::Get(Ok(found)) = harness.take_response() else { panic!("no value") };
    harness.put(3, ClientPut { change: WriteOp::Delete, context: Some(found.context), ..client_put("") });
    harness.commit_all();
    harness.replies.clear();
    assert_eq!(names(&harness.list_all(Some("b"))), Vec::<String>::new());
}

/// A last-write-wins key whose winner is a delete is not listed, although its row still has older values.
#[test]
fn last_write_wins_delete_hides_older_values_from_listing() {
    let mut harness = harness(3);
    let key = Key::new("lww", "b", "k").expect("valid parts");
    harness.put(1, ClientPut { key: key.clone(), ..client_put("v") });
    harness.commit_all();
    harness.now += 10_000;
    harness.put(2, client_delete(key));
    harness.commit_all();
    harness.replies.clear();
    let request = ClientRequest::ListKeys(ClientListKeys {
        bucket_type: "lww".to_owned(),
        bucket: None,
        after: None,
        timeout_ms: 1_000,
    });
    harness.step(Input::Client { request_id: ClientRequestId(50), request });
    let Response::ListKeys(Ok(page)) = harness.take_response() else { panic!("no page") };
    assert_eq!(page.keys, Vec::new());
}

/// A listing that scans more rows than one page allows continues on the next page, even if few rows match.
#[test]
fn long_listing_is_split_into_pages() {
    let mut harness = harness(3);
    let (few, many) = (keys_of("b", 3), keys_of("c", 9_000));
    store(&mut harness, &few);
    for key in &many {
        harness.objects.insert(key.clone(), harness.objects[&few[0]].clone());
    }
    let pages = harness.list_all(Some("b"));
    assert!(pages.len() > 1, "9,000 rows exceed the scan limit of one page");
    assert_eq!(names(&pages).len(), 3);
    let pages = harness.list_all(Some("c"));
    assert!(pages.iter().all(|page| page.keys.len() < 2_000), "the page size is bounded");
    let mut names = names(&pages);
    names.dedup();
    assert_eq!(names.len(), 9_000, "each key is listed once");
}

#[test]
fn listing_tries_next_owner_after_failure() {
    type FailureInjector = fn(&mut Harness, NodeId, RequestId);
    let failure_modes: [FailureInjector; 3] = [
        |harness, from, id| harness.reply_keys(from, id, ReplicaStatus::Recovering, Vec::new(), None),
        |harness, from, _| harness.step(Input::PeerDown(from)),
        |harness, from, id| harness.step(Input::Undelivered { to: from, id, busy: false }),
    ];
    for fails in failure_modes {
        let mut harness = five_node_harness();
        let (first, id, keys) = harness.first_list_request();
        fails(&mut harness, first, id);
        let (second, next, retry) = harness.take_list_requests().pop().expect("a request to another owner");
        assert_ne!(first, second);
        assert_ne!(id, next, "a late reply from the first owner must not match the second request");
        assert_eq!((keys.header.partition, keys.after), (retry.header.partition, retry.after));
        assert!(harness.replies.is_empty());
    }
}

/// After a failure, the next owner continues from the last returned key and skips nothing.
#[test]
fn next_owner_continues_listing_from_last_key() {
    let mut harness = five_node_harness();
    let (first, id, keys) = harness.first_list_request();
    let found = harness.key_in(keys.header.partition);
    harness.reply_keys(first, id, ReplicaStatus::DoneSynced, vec![found.clone()], Some(found.clone()));
    let (same, id, next) = harness.take_list_requests().pop().expect("the next page");
    assert_eq!((same, next.after.as_ref()), (first, Some(&found)));
    harness.reply_keys(first, id, ReplicaStatus::DiskError, Vec::new(), None);
    let (second, _, retry) = harness.take_list_requests().pop().expect("a request to another owner");
    assert_ne!(second, first);
    assert_eq!((retry.header.partition, retry.after), (keys.header.partition, Some(found)));
}

#[test]
fn listing_fails_when_all_owners_failed() {
    let mut harness = five_node_harness();
    let (mut owner, mut id, _) = harness.first_list_request();
    for _ in 0..2 {
        harness.reply_keys(owner, id, ReplicaStatus::DiskError, Vec::new(), None);
        (owner, id, _) = harness.take_list_requests().pop().expect("a request to another owner");
    }
    harness.reply_keys(owner, id, ReplicaStatus::DiskError, Vec::new(), None);
    let Response::ListKeys(Err(GetError::Unavailable(not_met))) = harness.take_response() else {
        panic!("the listing should fail as unavailable")
    };
    assert_eq!(not_met.failed.len(), 3, "{not_met:?}");
}

#[test]
fn duplicate_page_is_ignored() {
    let mut harness = five_node_harness();
    let (owner, id, keys) = harness.first_list_request();
    let found = harness.key_in(keys.header.partition);
    for _ in 0..2 {
        harness.reply_keys(owner, id, ReplicaStatus::DoneSynced, vec![found.clone()], Some(found.clone()));
    }
    let requests = harness.take_list_requests();
    let [(_, second, next)] = &requests[..] else { panic!("expected one page request: {requests:?}") };
    assert_eq!(next.after.as_ref(), Some(&found));
    assert_ne!(*second, id);
}

#[test]
fn listing_timeout_names_unresponsive_owner() {
    let mut harness = five_node_harness();
    let (owner, ..) = harness.first_list_request();
    harness.now += 1_000_000;
    harness.step(Input::Timer);
    let Response::ListKeys(Err(GetError::Unavailable(not_met))) = harness.take_response() else {
        panic!("the listing should fail as unavailable")
    };
    assert_eq!(not_met.failed, [(owner, ReplicaError::Timeout)]);
}

#[test]
fn node_lists_only_owned_partitions() {
    let mut harness = five_node_harness();
    let foreign = harness.foreign_key();
    let mut header = harness.header();
    header.partition = harness.replica.layout().partition_of(PARTITIONER.hash(foreign.as_bytes()));
    let keys = ListKeys { first: 0, header, bucket_type: "default".to_owned(), bucket: None, after: None };
    harness.step(Input::Message { from: B, id: RequestId(7), message: PeerMessage::ListKeys(keys.clone()) });
    let reply = |harness: &mut Harness| match std::mem::take(&mut harness.sent).pop() {
        Some((B, RequestId(7), PeerMessage::ListKeysReply(reply))) => reply,
        other => panic!("{other:?}"),
    };
    assert_eq!(reply(&mut harness).header.status, ReplicaStatus::NotOwner);
    let mut ours = keys;
    ours.header.partition = harness.owned_partition();
    harness.step(Input::Message { from: B, id: RequestId(7), message: PeerMessage::ListKeys(ours.clone()) });
    assert_eq!(reply(&mut harness).header.status, ReplicaStatus::DoneSynced);
    // A cursor from a different partition is rejected.
    ours.after = Some(foreign);
    harness.step(Input::Message { from: B, id: RequestId(7), message: PeerMessage::ListKeys(ours) });
    assert_eq!(reply(&mut harness).header.status, ReplicaStatus::NotOwner);
}
