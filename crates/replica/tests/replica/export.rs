//! Tests for partition export, which backups use to read the data of all owners.

use bytes::Bytes;
use gramme_admission::ThrottleConfig;
use gramme_api::{ClientRequest, ExportPage, ExportSources, Job, LeafDigests, Response};
use gramme_object::{Key, Object, REDIS_TYPE, ReplyObject, Sibling};
use gramme_quorum::GetError;
use gramme_ring::{NodeId, PartitionId};
use gramme_step::{ClientRequestId, Input, RequestId};
use gramme_vclock::{Actor, Context, Dot};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{
    CompareRangeReply, Leaves, LeavesReply, PartitionLeaves, RangeDigest, ReadReply, ReplicaStatus,
};

use crate::harness::*;
use crate::peers::*;

impl Harness {
    fn export(&mut self, partition: PartitionId) {
        self.export_with(partition, ExportSources::All);
    }

    fn export_with(&mut self, partition: PartitionId, sources: ExportSources) {
        // Let the previous request time out.
        self.now += SECOND;
        self.sent.clear();
        self.start_export(partition, sources);
    }

    fn start_export(&mut self, partition: PartitionId, sources: ExportSources) {
        let request = ClientRequest::ExportRange {
            after: None,
            partition,
            first: None,
            last: None,
            sources,
            timeout_ms: 1_000,
        };
        self.step(Input::Client { request_id: ClientRequestId(50), request });
    }

    fn reply_rows(&mut self, from: NodeId, objects: Vec<(Key, Bytes)>, through: u64) {
        let header = header(ReplicaStatus::DoneSynced);
        let id = self.last_id("CompareRange");
        let missing_keys = Vec::new();
        let reply = CompareRangeReply {
            has_omissions: false,
            last_key: None,
            header,
            objects: message_rows(objects),
            missing_keys,
            through,
            is_corrupt: false,
        };
        self.step(Input::Message { from, id, message: PeerMessage::CompareRangeReply(reply) });
    }

    /// Answers the get of a divergent key on behalf of both peers.
    fn reply_to_export_get(&mut self, row: &Bytes) {
        let id = self.last_id("Read");
        for from in [B, C] {
            assert!(self.replies.is_empty(), "the get needs every owner");
            let object = ReplyObject::new(Object::decode(row).expect("an object").into(), row.clone().into());
            let reply = ReadReply::new(header(ReplicaStatus::DoneSynced), object, None);
            self.step(Input::Message { from, id, message: PeerMessage::ReadReply(reply) });
        }
    }

    /// Returns the Merkle leaves that the local node reports for `partition`.
    fn leaves_of(&mut self, partition: PartitionId) -> Vec<(u32, RangeDigest)> {
        let request = PeerMessage::Leaves(Leaves { partitions: vec![partition] });
        let earlier = std::mem::take(&mut self.sent);
        self.step(Input::Message { from: B, id: RequestId(9), message: request });
        let sent = std::mem::replace(&mut self.sent, earlier);
        let Some((_, _, PeerMessage::LeavesReply(mut reply))) = sent.into_iter().last() else {
            panic!("no leaves")
        };
        reply.leaves.remove(0).leaves
    }

    fn take_export_page(&mut self) -> ExportPage {
        let Response::ExportRange(Ok(page)) = self.take_response() else { panic!("no export page") };
        page
    }
}

/// Returns a harness with three connected nodes and one stored key, with the key's partition and row.
fn stored() -> (Harness, PartitionId, (Key, Bytes)) {
    let mut harness = harness(3);
    harness.connect();
    harness.put(1, client_put("v"));
    harness.commit_all();
    harness.replies.clear();
    let (key, object) = harness.objects.first_key_value().expect("a row");
    let row = (key.clone(), object.clone());
    let partition = harness.partition();
    (harness, partition, row)
}

#[test]
fn export_returns_rows_if_all_owners_agree() {
    let (mut harness, partition, row) = stored();
    harness.export(partition);
    harness.reply_rows(B, vec![row.clone()], u64::MAX);
    assert!(harness.replies.is_empty(), "the last owner may have more rows");
    harness.reply_rows(C, vec![row.clone()], u64::MAX);
    let page = harness.take_export_page();
    assert_eq!(
        page.rows.iter().map(|(_, key, object)| (key, object)).collect::<Vec<_>>(),
        [(&row.0, &row.1.clone().into())]
    );
    assert!(page.missing.is_empty());
}

#[test]
fn export_gets_background_rate_left_by_disk_check() {
    const RATE: u64 = 100_000;
    for (checked_per_second, share) in [(0, RATE), (RATE * 3 / 4, RATE / 2), (10 * RATE, RATE / 8)] {
        let mut harness =
            harness_with_throttle(1, ThrottleConfig { min_rate: RATE, max_rate: RATE, target_p99: 20_000 });
        harness.put(1, client_put(&"v".repeat(2_000)));
        harness.commit_all();
        let mut exported = 0;
        for tick in 0..2_500 {
            // The client sends its next request when it has a response.
            while harness.replies.pop().is_some() {
                exported += if tick < 500 { 0 } else { 2_000 };
                harness.start_export(harness.partition(), ExportSources::All);
            }
            harness.step(Input::FilesChecked { bytes: checked_per_second / 100 });
            harness.advance(SECOND / 100);
        }
        assert!((18 * share..21 * share).contains(&exported), "{exported} bytes in 20 seconds at {share}");
        assert!(
            harness.replica.stats().background_share_bytes_per_second[Job::Export as usize].abs_diff(share)
                < RATE / 50
        );
    }
}

/// If owners differ, an export reads the key again. Merging states read at different times could return
/// versions that were superseded in between.
#[test]
fn export_reads_key_if_owners_differ() {
    let (mut harness, partition, row) = stored();
    harness.export(partition);
    harness.reply_rows(B, vec![row.clone()], u64::MAX);
    harness.reply_rows(C, Vec::new(), u64::MAX);
    harness.reply_to_export_get(&row.1);
    let page = harness.take_export_page();
    assert_eq!((page.rows.len(), &page.rows[0].1), (1, &row.0));
    // The page ends at the lowest position that any owner reached.
    harness.export(partition);
    let before = page.rows[0].0 - 1;
    harness.reply_rows(B, Vec::new(), before);
    harness.reply_rows(C, vec![row], u64::MAX);
    let page = harness.take_export_page();
    assert_eq!((page.rows.len(), page.through.hash), (0, before));
}

#[test]
fn export_past_half_of_timeout_ends_at_last_key_read() {
    let (mut harness, partition, (_, object)) = stored();
    let keys =
        (0..).map(|name: u32| Key::new(key().bucket_type(), "other", name.to_string()).expect("a key"));
    let keys = keys.filter(|key| harness.partition_of(key) == partition).take(2);
    let rows: Vec<_> = keys.map(|key| (key, object.clone())).collect();
    harness.export(partition);
    harness.reply_rows(B, rows.clone(), u64::MAX);
    harness.now += SECOND / 2;
    harness.reply_rows(C, rows, u64::MAX);
    harness.reply_to_export_get(&object);
    let page = harness.take_export_page();
    let [(hash, key, _)] = &page.rows[..] else { panic!("{page:?}") };
    assert_eq!((page.through.hash, page.through.key.as_ref()), (*hash, Some(key)));
}

/// A read merges the owners' rows, and thereby finds a value that one of them has purged.
#[test]
fn export_reads_key_if_owner_has_purged_part_of_crdt() {
    let mut harness = harness(8);
    harness.connect();
    let keys = (0..).map(|name: u32| Key::new(REDIS_TYPE, "0", name.to_string()).expect("a key"));
    let key = keys.into_iter().find(|key| !harness.owners_of(key).contains(&LOCAL_ID)).expect("a key");
    let expiring = |actor, expires_at_ms| {
        let (dot, sibling) = value(Dot::new(Actor(actor), 1)).siblings()[0].clone();
        Object::from_write(&Context::new(), dot, Sibling { expires_at_ms: Some(expires_at_ms), ..sibling })
    };
    let mut whole = expiring(1, 10);
    whole.merge(&expiring(2, u64::from(u32::MAX)));
    harness.export(harness.partition_of(&key));
    for (owner, object) in
        harness.owners_of(&key).into_iter().zip([whole.clone().purged_at(10), whole.clone(), whole])
    {
        harness.reply_rows(owner, vec![(key.clone(), object.encode().into())], u64::MAX);
    }
    assert!(harness.replies.is_empty());
    assert_eq!(harness.sent.iter().filter(|(.., message)| message.name() == "Read").count(), 3);
}

#[test]
fn export_needs_quorum_unless_partial_and_lists_missing_owners() {
    let (mut harness, partition, row) = stored();
    harness.step(Input::PeerDown(C));
    harness.export(partition);
    harness.reply_rows(B, vec![row], u64::MAX);
    let page = harness.take_export_page();
    assert_eq!((page.rows.len(), page.missing), (1, vec![C]));
    harness.export(partition);
    harness.step(Input::PeerDown(B));
    // The put that was in flight has also completed.
    let (_, response) = harness.replies.pop().expect("a response");
    harness.replies.clear();
    assert!(matches!(response, Response::ExportRange(Err(GetError::Unavailable(_)))), "{response:?}");
    harness.export_with(partition, ExportSources::Partial);
    let page = harness.take_export_page();
    assert_eq!((page.rows.len(), page.missing.len()), (1, 2));
    let request = ClientRequest::ExportRange {
        after: None,
        partition,
        first: Some(1),
        last: Some(0),
        sources: ExportSources::All,
        timeout_ms: 1_000,
    };
    harness.step(Input::Client { request_id: ClientRequestId(51), request });
    assert!(matches!(harness.take_response(), Response::ExportRange(Err(_))), "the hash range is invalid");
}

#[test]
fn leaf_sum_is_returned_only_if_all_owners_agree() {
    let (mut harness, partition, _) = stored();
    for is_same in [true, false] {
        harness.now += SECOND;
        harness.sent.clear();
        let request = ClientRequest::Leaves { partition, sources: ExportSources::All, timeout_ms: 1_000 };
        harness.step(Input::Client { request_id: ClientRequestId(50), request });
        let own = harness.leaves_of(partition);
        // A suspect owner may only be slow, so it is still queried.
        harness.step(Input::PeerSuspect(B));
        for node in [B, C] {
            let mut leaves = own.clone();
            leaves[0].1.sum += u128::from(!is_same && node == C);
            let id = harness.last_id("Leaves");
            let leaves = vec![PartitionLeaves { partition, disk_id: 0, leaves }];
            let message = PeerMessage::LeavesReply(LeavesReply { leaves });
            harness.step(Input::Message { from: node, id, message });
        }
        let Response::Leaves(Ok(LeafDigests { leaves, missing })) = harness.take_response() else {
            panic!("no leaves")
        };
        assert_eq!((leaves[0].1.is_some(), missing.len()), (is_same, 0));
    }
}

#[test]
fn export_skips_degraded_owner_only_if_requested() {
    for sources in [ExportSources::All, ExportSources::Healthy, ExportSources::Partial] {
        let (mut harness, partition, row) = stored();
        harness.degrade_peer(C);
        harness.export_with(partition, sources);
        assert!(harness.replies.is_empty(), "B is not degraded");
        harness.reply_rows(B, vec![row], u64::MAX);
        match sources {
            ExportSources::All => assert!(harness.replies.is_empty()),
            _ => assert_eq!(harness.take_export_page().missing, [C]),
        }
    }
}
