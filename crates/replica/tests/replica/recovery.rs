//! Tests for replica recovery. A node that lost data becomes quorum-eligible again only when no write can be
//! missing.

use gramme_api::{ClientRequest, PropertiesError, Response};
use gramme_object::Object;
use gramme_quorum::{GetError, PutError};
use gramme_ring::change::PartitionChange;
use gramme_ring::{NodeId, PartitionId};
use gramme_step::{ClientRequestId, Input, RequestId};
use gramme_vclock::{Actor, Dot, SeenSet};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{
    CompareRangeReply, Heartbeat, LeavesReply, PartitionLeaves, PartitionSeenSet, RangeDigest, ReplicaStatus,
    RootsReply,
};

use crate::harness::*;
use crate::peers::*;

/// Returns a node that has detected data loss and is connected to both peers.
pub(crate) fn recovering_harness() -> Harness {
    let mut harness = harness(3);
    harness.connect();
    harness.lose_data();
    harness
}

impl Harness {
    pub(crate) fn receive_hint_targets(&mut self, from: NodeId, keeps_for: &[NodeId]) {
        let properties = self.replica.properties_digest();
        let acked_boot = self.replica.boot();
        let hint_targets = keeps_for.to_vec();
        let acked_data_loss_count = self.replica.stats().data_loss_events;
        let wall_clock_us = WALL_CLOCK_US + self.now;
        let heartbeat = Heartbeat {
            properties,
            acked_boot,
            acked_data_loss_count,
            hint_targets,
            wall_clock_us,
            echo: Some(self.echo()),
            ..default_heartbeat()
        };
        self.step(Input::Message {
            from,
            id: RequestId(1),
            message: PeerMessage::Heartbeat(Box::new(heartbeat)),
        });
    }

    /// Advances time by `micros` and returns the recipient and ID of each `Roots` request sent in that time.
    pub(crate) fn collect_roots_requests(&mut self, micros: u64) -> Vec<(NodeId, RequestId)> {
        let deadline = self.now + micros;
        self.sent.clear();
        while self.timer <= deadline {
            self.now = self.timer.max(self.now + 1);
            self.step(Input::Timer);
        }
        let roots = self.sent.iter().filter(|(.., message)| matches!(message, PeerMessage::Roots(_)));
        roots.map(|(to, id, _)| (*to, *id)).collect()
    }

    fn reply_roots(&mut self, (from, id): (NodeId, RequestId), roots: Vec<(PartitionId, RangeDigest)>) {
        self.reply_roots_with_ineligible((from, id), roots, Vec::new());
    }

    fn reply_roots_with_ineligible(
        &mut self,
        (from, id): (NodeId, RequestId),
        roots: Vec<(PartitionId, RangeDigest)>,
        ineligible: Vec<PartitionId>,
    ) {
        let reply = self.roots_reply(roots, ineligible);
        self.step(Input::Message { from, id, message: PeerMessage::RootsReply(reply) });
    }

    fn roots_reply(
        &self,
        roots: Vec<(PartitionId, RangeDigest)>,
        ineligible: Vec<PartitionId>,
    ) -> RootsReply {
        let seen = |partition| PartitionSeenSet {
            partition,
            disk_id: header(ReplicaStatus::DoneSynced).disk_id,
            dots: SeenSet::new(),
            epoch: Default::default(),
            ballots: Default::default(),
        };
        let seen = self.replica.layout().partitions().map(seen).collect();
        RootsReply { is_same: roots.is_empty(), roots, ineligible, seen, fenced: LayoutId::new(1, 1) }
    }

    fn recovering_partitions(&self) -> u64 {
        self.replica.stats().partitions_recovering
    }
}

#[test]
fn recovery_ends_after_exchange_with_every_other_owner() {
    let mut harness = recovering_harness();
    for node in [B, C] {
        harness.receive_hint_targets(node, &[]);
    }
    let requests = harness.collect_roots_requests(3 * SECOND);
    assert_eq!(requests.iter().map(|(node, _)| *node).collect::<Vec<_>>(), [B, C]);
    harness.reply_roots(requests[0], Vec::new());
    assert_eq!(harness.recovering_partitions(), 8, "only one of two exchanges has finished");
    harness.reply_roots(requests[1], Vec::new());
    assert_eq!(harness.recovering_partitions(), 0);
    // The end of recovery survives a restart.
    harness.commit_all();
    assert_eq!(start_harness(3, harness.disk.clone(), LIMITS).recovering_partitions(), 0);
}

/// The partition may have a new owner, which alone has a write that this node has lost.
#[test]
fn recovery_does_not_end_with_outdated_layout() {
    let mut harness = recovering_harness();
    for node in [B, C] {
        harness.receive_hint_targets(node, &[]);
    }
    let partition = harness.partition();
    for (from, id) in harness.collect_roots_requests(3 * SECOND) {
        let mut reply = harness.roots_reply(Vec::new(), Vec::new());
        let moved = reply.seen.iter_mut().filter(|seen| seen.partition == partition);
        for seen in moved {
            seen.epoch = LayoutId::new(1, 4);
        }
        harness.step(Input::Message { from, id, message: PeerMessage::RootsReply(reply) });
    }
    harness.step(Input::Timer);
    let requests_layout =
        harness.sent.iter().any(|(.., message)| matches!(message, PeerMessage::GetLayout(_)));
    assert_eq!((harness.recovering_partitions(), requests_layout), (1, true));
}

#[test]
fn recovery_ends_only_after_hints_are_delivered() {
    let mut harness = recovering_harness();
    harness.receive_hint_targets(B, &[]);
    // The hints are for B, but this node may be missing the same writes as B.
    harness.receive_hint_targets(C, &[B]);
    for requests in harness.collect_roots_requests(3 * SECOND) {
        harness.reply_roots(requests, Vec::new());
    }
    // Exchanges from before the hints were delivered do not end recovery.
    harness.now += 1;
    harness.receive_hint_targets(C, &[]);
    assert_eq!(harness.recovering_partitions(), 8);
    let mut status = Vec::new();
    for keeps_for in [&[LOCAL_ID][..], &[]] {
        harness.receive_hint_targets(C, keeps_for);
        harness.replies.clear();
        harness.step(Input::Client { request_id: ClientRequestId(90), request: ClientRequest::Status });
        let Response::Status(report) = harness.take_response() else { panic!("a status") };
        status.push((report.recovering, report.recovery_blocked_by));
    }
    assert_eq!(status, [(8, vec![C]), (8, Vec::new())]);
    for requests in harness.collect_roots_requests(20 * SECOND) {
        harness.reply_roots(requests, Vec::new());
    }
    assert_eq!(harness.recovering_partitions(), 0);
}

#[test]
fn exchange_with_ineligible_owner_does_not_end_recovery() {
    let mut harness = recovering_harness();
    for node in [B, C] {
        harness.receive_hint_targets(node, &[]);
    }
    let requests = harness.collect_roots_requests(3 * SECOND);
    let partition = harness.partition();
    harness.reply_roots_with_ineligible(requests[0], Vec::new(), vec![partition]);
    harness.reply_roots(requests[1], Vec::new());
    assert_eq!(harness.recovering_partitions(), 1);
}

/// A partition that differs is recovered only when all rows received for its differing leaves are accepted
/// and durable.
#[test]
fn recovery_ends_only_after_missing_rows_are_durable() {
    for is_accepted in [true, false] {
        let mut harness = recovering_harness();
        for node in [B, C] {
            harness.receive_hint_targets(node, &[]);
        }
        let requests = harness.collect_roots_requests(3 * SECOND);
        harness.reply_roots(requests[1], Vec::new());
        let partition = harness.partition();
        let sum = RangeDigest { count: 1, sum: 5 };
        harness.reply_roots(requests[0], vec![(partition, sum)]);
        assert_eq!(harness.recovering_partitions(), 1, "the remaining partitions are in sync");
        let number = gramme_merkle::leaf_of(PARTITIONER.hash(key().as_bytes()).0 << partition.depth, 6);
        let id = harness.last_id("Leaves");
        let leaves = vec![PartitionLeaves { partition, disk_id: 0, leaves: vec![(number, sum)] }];
        harness.step(Input::Message {
            from: B,
            id,
            message: PeerMessage::LeavesReply(LeavesReply { leaves }),
        });
        let is_range = |message: &PeerMessage| matches!(message, PeerMessage::CompareRange(_));
        assert!(
            !harness.sent.iter().any(|(.., message)| is_range(message)),
            "rows are read only after all staged writes are committed"
        );
        harness.commit_all();
        let id = harness.last_id("CompareRange");
        let object = value(Dot::new(Actor(9), 1));
        let stored = if is_accepted { object.encode().into() } else { b"damaged".to_vec().into() };
        let reply = CompareRangeReply {
            has_omissions: false,
            last_key: None,
            header: header(ReplicaStatus::DoneSynced),
            objects: vec![(key(), stored)],
            missing_keys: Vec::new(),
            through: u64::MAX,
            is_corrupt: false,
        };
        harness.step(Input::Message { from: B, id, message: PeerMessage::CompareRangeReply(reply) });
        assert_eq!(harness.recovering_partitions(), 1, "the row is not durable yet");
        harness.commit_all();
        assert_eq!(harness.recovering_partitions(), u64::from(!is_accepted));
        assert_eq!(harness.objects.contains_key(&key()), is_accepted);
    }
}

#[test]
fn second_data_loss_restarts_recovery() {
    let mut harness = recovering_harness();
    for node in [B, C] {
        harness.receive_hint_targets(node, &[]);
    }
    let requests = harness.collect_roots_requests(3 * SECOND);
    harness.reply_roots(requests[0], Vec::new());
    let heartbeat = harness.sent_heartbeat(C);
    let beyond = harness.signed_position(&heartbeat, 100);
    harness.receive_heartbeat(C, Some(beyond), WALL_CLOCK_US + harness.now);
    // This reply is to a request from before the loss, and the peers have sent no heartbeat since.
    harness.reply_roots(requests[1], Vec::new());
    assert_eq!(harness.recovering_partitions(), 8);
}

#[test]
fn accept_loss_ends_recovery() {
    let mut harness = recovering_harness();
    // B reports that it has no hints.
    harness.receive_hint_targets(B, &[]);
    let losses = |harness: &mut Harness, request| {
        harness.replies.clear();
        harness.step(Input::Client { request_id: ClientRequestId(90), request });
        match harness.take_response() {
            Response::RecoveryStatus(losses) => losses,
            other => panic!("{other:?}"),
        }
    };
    let reported = losses(&mut harness, ClientRequest::RecoveryStatus);
    assert_eq!((reported.len(), harness.recovering_partitions()), (8, 8));
    assert!(
        reported.iter().all(|loss| loss.hint_holders == [C] && loss.unsynced_owners == [B, C]),
        "{reported:?}"
    );
    assert_eq!(losses(&mut harness, ClientRequest::AcceptDataLoss), reported);
    assert_eq!(harness.recovering_partitions(), 0);
    assert_eq!(losses(&mut harness, ClientRequest::AcceptDataLoss), []);
    harness.commit_all();
    assert_eq!(start_harness(3, harness.disk.clone(), LIMITS).recovering_partitions(), 0);
}

impl Harness {
    /// Runs a transfer of `partition` to the owners `to` through all stages.
    fn complete_transfer(&mut self, partition: PartitionId, to: &[NodeId]) {
        for next in [PartitionChange::Start(to.to_vec()), PartitionChange::Advance, PartitionChange::Advance]
        {
            let layout = self.layout_after(vec![(partition.prefix, next)]);
            self.receive_layout(B, layout);
            self.commit_all();
        }
    }
}

/// If N grows while the sole owner of a partition is recovering, the new owners cannot end the recovery,
/// because they have none of the data.
#[test]
fn new_owners_cannot_end_recovery_of_sole_owner() {
    let mut harness = harness(3);
    let partition = harness.partition();
    harness.connect();
    harness.complete_transfer(partition, &[LOCAL_ID]);
    harness.lose_data();
    let moved = harness.layout_with_move(partition, vec![LOCAL_ID, B, C]);
    harness.receive_layout(B, moved);
    harness.commit_all();
    for node in [B, C] {
        harness.receive_hint_targets(node, &[]);
    }
    harness.collect_roots_requests(20 * SECOND);
    assert_eq!(harness.recovering_partitions(), 8);
}

/// A partition that a node gains after it has recovered and restarted does not enter recovery.
///
/// The partition may come from a permanently lost member, so the node must not wait for that member.
#[test]
fn partition_gained_after_recovery_is_not_recovering() {
    let mut harness = harness(4);
    let others = [B, C, NodeId(4)];
    for node in others {
        harness.step(Input::PeerUp(node));
    }
    harness.lose_owned_data();
    for node in others {
        harness.receive_hint_targets(node, &[]);
    }
    harness.step(Input::Client { request_id: ClientRequestId(90), request: ClientRequest::AcceptDataLoss });
    harness.collect_roots_requests(2 * SECOND);
    harness.commit_all();
    let mut reopened = start_harness(4, harness.disk.clone(), LIMITS);
    let layout = gramme_ring::Layout::clone(&reopened.replica.layout());
    let foreign = layout
        .partitions()
        .find(|id| !layout.is_any_owner(*id, LOCAL_ID))
        .expect("a partition that this node does not own");
    let moved = reopened.layout_with_move(foreign, vec![LOCAL_ID, B, C]);
    reopened.receive_layout(B, moved);
    reopened.commit_all();
    assert_eq!(reopened.recovering_partitions(), 0);
}

/// After an accepted data loss, the surviving rows of a corrupt partition keep their live versions, although
/// the seen-set was reset.
#[test]
fn surviving_rows_are_writable_after_accepted_loss() {
    let mut before = harness(3);
    let keys = [key(), before.key_in_other_leaf()];
    for (number, key) in (1..).zip(&keys) {
        put_row(&mut before, key, &value(Dot::new(Actor(2), number)), RequestId(number));
    }
    let mut harness = restarted(&before, &[&keys[0]]);
    harness.step(Input::Client { request_id: ClientRequestId(90), request: ClientRequest::AcceptDataLoss });
    assert_eq!(harness.recovering_partitions(), 0);
    put_row(&mut harness, &keys[1], &value(Dot::new(Actor(3), 1)), RequestId(3));
    let stored = Object::decode(&harness.objects[&keys[1]]).expect("an object");
    assert_eq!(stored.versions().len(), 2);
}

/// An initial member with a lost disk rejects requests until it receives a layout.
///
/// Its ring file from bootstrap lists no other node, so it would otherwise form a separate cluster.
#[test]
fn initial_member_with_lost_disk_rejects_requests_until_layout_arrives() {
    let mut harness = with_lost_disk(1);
    harness.commit_all();
    assert!(!harness.replica.is_ready());
    harness.get(1);
    assert!(matches!(harness.take_response(), Response::Get(Err(GetError::Unavailable(_)))));
    harness.put(2, client_put("x"));
    assert!(matches!(harness.take_response(), Response::Put(Err(PutError::NoCoordinator(_)))));
    harness.set_max_siblings(3, "b", 7);
    assert!(matches!(harness.take_response(), Response::SetProperties(Err(PropertiesError::Busy))));
    // The cluster has grown since.
    let mut grown = gramme_ring::Layout::clone(&crate::harness::harness(3).replica.layout());
    for _ in 0..3 {
        grown = grown.apply(&grown.empty_delta()).expect("the delta should apply");
    }
    harness.receive_layout(B, grown.clone());
    harness.commit_all();
    assert_eq!(*harness.replica.layout(), grown);
    assert!(harness.recovering_partitions() > 0, "the node has none of its data yet");
    // Recovery continues after a restart without the lost-disk flag.
    let reopened = start_harness(3, harness.disk.clone(), LIMITS);
    assert_eq!(
        (reopened.recovering_partitions(), &*reopened.replica.layout()),
        (harness.recovering_partitions(), &grown)
    );
}
