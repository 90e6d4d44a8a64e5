//! What backups are made of: all that a partition's owners hold.

use bytes::Bytes;
use gramme_api::{ClientRequest, Excerpt, LeafSums, Response};
use gramme_object::Key;
use gramme_quorum::GetError;
use gramme_ring::{NodeId, PartitionId};
use gramme_step::{Input, RequestId, Ticket};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{Leaves, LeavesReply, PartitionLeaves, RangeReply, Status, Sum};

use crate::harness::*;
use crate::peers::*;

impl Bench {
    fn copy(&mut self, partition: PartitionId) {
        self.copy_from(partition, false);
    }

    /// One owner is enough if `is_partial`.
    fn copy_from(&mut self, partition: PartitionId, is_partial: bool) {
        // The last one has had its time.
        self.now += SECOND;
        self.sent.clear();
        let request = ClientRequest::Excerpt {
            after: None,
            partition,
            first: None,
            last: None,
            is_partial,
            timeout: 1_000,
        };
        self.step(Input::Client { ticket: Ticket(50), request });
    }

    fn has_rows(&mut self, from: NodeId, objects: Vec<(Key, Bytes)>, through: u64) {
        let header = header(Status::DoneSynced);
        let (id, wants) = (self.last_id("Range"), Vec::new());
        let reply = RangeReply { until: None, header, objects, wants, through, is_damaged: false };
        self.step(Input::Message { from, id, message: PeerMessage::RangeReply(reply) });
    }

    /// What it says of its own leaves.
    fn leaves_of(&mut self, partition: PartitionId) -> Vec<(u32, Sum)> {
        let asked = PeerMessage::Leaves(Leaves { partitions: vec![partition] });
        let kept = std::mem::take(&mut self.sent);
        self.step(Input::Message { from: B, id: RequestId(9), message: asked });
        let said = std::mem::replace(&mut self.sent, kept);
        let Some((_, _, PeerMessage::LeavesReply(mut reply))) = said.into_iter().last() else {
            panic!("no leaves")
        };
        reply.leaves.remove(0).leaves
    }

    fn excerpt(&mut self) -> Excerpt {
        let Response::Excerpt(Ok(excerpt)) = self.answer() else { panic!("no excerpt") };
        excerpt
    }
}

/// One key on all three nodes, which are connected.
fn stored() -> (Bench, PartitionId, (Key, Bytes)) {
    let mut bench = bench(3);
    bench.connect();
    bench.put(1, client_put("v"));
    bench.commit_all();
    bench.replies.clear();
    let (key, object) = bench.objects.first_key_value().expect("a row");
    let row = (key.clone(), object.clone());
    let partition = bench.partition();
    (bench, partition, row)
}

#[test]
fn excerpt_contains_rows_on_which_all_owners_agree() {
    let (mut bench, partition, row) = stored();
    bench.copy(partition);
    bench.has_rows(B, vec![row.clone()], u64::MAX);
    assert!(bench.replies.is_empty(), "one more may have something");
    bench.has_rows(C, vec![row.clone()], u64::MAX);
    let excerpt = bench.excerpt();
    assert_eq!(
        excerpt.rows.iter().map(|(_, key, object)| (key, object)).collect::<Vec<_>>(),
        [(&row.0, &row.1)]
    );
    assert!(excerpt.unsettled.is_empty() && excerpt.missing.is_empty());
}

/// Copies of different moments merged would show what was replaced in between.
#[test]
fn excerpt_returns_only_the_key_where_owners_differ() {
    let (mut bench, partition, row) = stored();
    bench.copy(partition);
    bench.has_rows(B, vec![row.clone()], u64::MAX);
    bench.has_rows(C, Vec::new(), u64::MAX);
    let excerpt = bench.excerpt();
    assert_eq!((excerpt.rows.len(), &excerpt.unsettled[0].1), (0, &row.0));
    // Whoever has come less far says how far the answer goes.
    bench.copy(partition);
    let before = excerpt.unsettled[0].0 - 1;
    bench.has_rows(B, Vec::new(), before);
    bench.has_rows(C, vec![row], u64::MAX);
    let excerpt = bench.excerpt();
    assert_eq!((excerpt.rows.len(), excerpt.unsettled.len(), excerpt.through.hash), (0, 0, before));
}

#[test]
fn excerpt_needs_quorum_unless_partial_and_names_missing_owners() {
    let (mut bench, partition, row) = stored();
    bench.step(Input::PeerDown(C));
    bench.copy(partition);
    bench.has_rows(B, vec![row], u64::MAX);
    let excerpt = bench.excerpt();
    assert_eq!((excerpt.rows.len(), excerpt.missing), (1, vec![C]));
    bench.copy(partition);
    bench.step(Input::PeerDown(B));
    // The put that was under way has ended too.
    let (_, answer) = bench.replies.pop().expect("an answer");
    bench.replies.clear();
    assert!(matches!(answer, Response::Excerpt(Err(GetError::Unavailable(_)))), "{answer:?}");
    bench.copy_from(partition, true);
    let excerpt = bench.excerpt();
    assert_eq!((excerpt.rows.len(), excerpt.missing.len()), (1, 2));
    let request = ClientRequest::Excerpt {
        after: None,
        partition,
        first: Some(1),
        last: Some(0),
        is_partial: false,
        timeout: 1_000,
    };
    bench.step(Input::Client { ticket: Ticket(51), request });
    assert!(matches!(bench.answer(), Response::Excerpt(Err(_))), "no such places");
}

#[test]
fn leaf_sum_is_returned_only_if_all_owners_agree() {
    let (mut bench, partition, _) = stored();
    for is_same in [true, false] {
        bench.now += SECOND;
        bench.sent.clear();
        let request = ClientRequest::Leaves { partition, is_partial: false, timeout: 1_000 };
        bench.step(Input::Client { ticket: Ticket(50), request });
        let own = bench.leaves_of(partition);
        // It was only late.
        bench.step(Input::PeerSuspect(B));
        for node in [B, C] {
            let mut leaves = own.clone();
            leaves[0].1.sum += u128::from(!is_same && node == C);
            let (id, leaves) =
                (bench.last_id("Leaves"), vec![PartitionLeaves { partition, life: 0, leaves }]);
            let message = PeerMessage::LeavesReply(LeavesReply { leaves });
            bench.step(Input::Message { from: node, id, message });
        }
        let Response::Leaves(Ok(LeafSums { leaves, missing })) = bench.answer() else { panic!("no leaves") };
        assert_eq!((leaves[0].1.is_some(), missing.len()), (is_same, 0));
    }
}
