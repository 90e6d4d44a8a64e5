//! What backups are made of: all that a partition's owners hold.

use bytes::Bytes;
use gramme_api::{ClientRequest, ExportPage, LeafDigests, Response};
use gramme_object::Key;
use gramme_quorum::GetError;
use gramme_ring::{NodeId, PartitionId};
use gramme_step::{ClientRequestId, Input, RequestId};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{
    CompareRangeReply, Leaves, LeavesReply, PartitionLeaves, RangeDigest, ReplicaStatus,
};

use crate::harness::*;
use crate::peers::*;

impl Harness {
    fn export(&mut self, partition: PartitionId) {
        self.export_with(partition, false);
    }

    /// One owner is enough if `is_partial`.
    fn export_with(&mut self, partition: PartitionId, is_partial: bool) {
        // The last one has had its time.
        self.now += SECOND;
        self.sent.clear();
        let request = ClientRequest::ExportRange {
            after: None,
            partition,
            first: None,
            last: None,
            is_partial,
            timeout_ms: 1_000,
        };
        self.step(Input::Client { request_id: ClientRequestId(50), request });
    }

    fn reply_rows(&mut self, from: NodeId, objects: Vec<(Key, Bytes)>, through: u64) {
        let header = header(ReplicaStatus::DoneSynced);
        let (id, missing_keys) = (self.last_id("CompareRange"), Vec::new());
        let reply =
            CompareRangeReply { last_key: None, header, objects, missing_keys, through, is_corrupt: false };
        self.step(Input::Message { from, id, message: PeerMessage::CompareRangeReply(reply) });
    }

    /// What it says of its own leaves.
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
        let Response::ExportRange(Ok(page)) = self.take_response() else { panic!("no excerpt") };
        page
    }
}

/// One key on all three nodes, which are connected.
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
    assert!(harness.replies.is_empty(), "one more may have something");
    harness.reply_rows(C, vec![row.clone()], u64::MAX);
    let page = harness.take_export_page();
    assert_eq!(
        page.rows.iter().map(|(_, key, object)| (key, object)).collect::<Vec<_>>(),
        [(&row.0, &row.1)]
    );
    assert!(page.divergent.is_empty() && page.missing.is_empty());
}

/// Copies of different moments merged would show what was replaced in between.
#[test]
fn export_returns_only_key_if_owners_differ() {
    let (mut harness, partition, row) = stored();
    harness.export(partition);
    harness.reply_rows(B, vec![row.clone()], u64::MAX);
    harness.reply_rows(C, Vec::new(), u64::MAX);
    let page = harness.take_export_page();
    assert_eq!((page.rows.len(), &page.divergent[0].1), (0, &row.0));
    // Whoever has come less far says how far the answer goes.
    harness.export(partition);
    let before = page.divergent[0].0 - 1;
    harness.reply_rows(B, Vec::new(), before);
    harness.reply_rows(C, vec![row], u64::MAX);
    let page = harness.take_export_page();
    assert_eq!((page.rows.len(), page.divergent.len(), page.through.hash), (0, 0, before));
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
    // The put that was under way has ended too.
    let (_, response) = harness.replies.pop().expect("an answer");
    harness.replies.clear();
    assert!(matches!(response, Response::ExportRange(Err(GetError::Unavailable(_)))), "{response:?}");
    harness.export_with(partition, true);
    let page = harness.take_export_page();
    assert_eq!((page.rows.len(), page.missing.len()), (1, 2));
    let request = ClientRequest::ExportRange {
        after: None,
        partition,
        first: Some(1),
        last: Some(0),
        is_partial: false,
        timeout_ms: 1_000,
    };
    harness.step(Input::Client { request_id: ClientRequestId(51), request });
    assert!(matches!(harness.take_response(), Response::ExportRange(Err(_))), "no such places");
}

#[test]
fn leaf_sum_is_returned_only_if_all_owners_agree() {
    let (mut harness, partition, _) = stored();
    for is_same in [true, false] {
        harness.now += SECOND;
        harness.sent.clear();
        let request = ClientRequest::Leaves { partition, is_partial: false, timeout_ms: 1_000 };
        harness.step(Input::Client { request_id: ClientRequestId(50), request });
        let own = harness.leaves_of(partition);
        // It was only late.
        harness.step(Input::PeerSuspect(B));
        for node in [B, C] {
            let mut leaves = own.clone();
            leaves[0].1.sum += u128::from(!is_same && node == C);
            let (id, leaves) =
                (harness.last_id("Leaves"), vec![PartitionLeaves { partition, disk_id: 0, leaves }]);
            let message = PeerMessage::LeavesReply(LeavesReply { leaves });
            harness.step(Input::Message { from: node, id, message });
        }
        let Response::Leaves(Ok(LeafDigests { leaves, missing })) = harness.take_response() else {
            panic!("no leaves")
        };
        assert_eq!((leaves[0].1.is_some(), missing.len()), (is_same, 0));
    }
}
