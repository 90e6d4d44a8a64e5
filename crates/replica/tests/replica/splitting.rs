//! Tests for partition splits that happen while requests are in flight.

use gramme_api::{ClientPut, ClientRequest, PlanChange, PlanCommand, PlanError, Response};
use gramme_object::{Key, Object};
use gramme_quorum::{ActorEpoch, ReplicaPosition};
use gramme_ring::change::PartitionChange;
use gramme_ring::{Layout, NodeId};
use gramme_step::{ClientRequestId, Effect, Input, Instant, Now, RequestId};
use gramme_vclock::{Actor, Dot};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{
    Durability, Leaves, NewLayout, PartitionLeaves, RangeDigest, ReplicaStatus, ReplyHeader, RequestHeader,
    Write, WriteReply,
};

use crate::harness::*;

fn split(harness: &Harness) -> Layout {
    harness.layout_after(vec![(0, PartitionChange::Split)])
}

/// Returns the node's Merkle leaves for the partition of the default test key.
fn leaves(harness: &mut Harness) -> Vec<(u32, RangeDigest)> {
    let partitions = vec![harness.partition()];
    harness.sent.clear();
    harness.step(Input::Message {
        from: B,
        id: RequestId(5),
        message: PeerMessage::Leaves(Leaves { partitions }),
    });
    let reply = harness.sent.pop().expect("a reply").2;
    let PeerMessage::LeavesReply(reply) = reply else { panic!("{reply:?}") };
    let [PartitionLeaves { leaves, .. }] = &reply.leaves[..] else { panic!("{reply:?}") };
    leaves.clone()
}

/// A put that is in flight during a split is resent to the same owners with the same dot and the new
/// partition ID. The row is found there after a restart.
#[test]
fn put_continues_in_correct_half_after_split() {
    let mut harness = harness(3);
    harness.connect();
    harness.put(1, client_put("x"));
    let first = harness.take_writes();
    let next = split(&harness);
    harness.receive_layout(B, next);
    let again = harness.take_writes();
    assert_eq!((first.len(), again.len()), (2, 2));
    harness.commit_all();
    for (from, id, write) in again {
        assert_eq!((write.dot, write.header.partition), (first[0].2.dot, harness.partition()));
        let header = ReplyHeader { epoch: write.header.epoch, ..header(ReplicaStatus::DoneSynced) };
        let reply = WriteReply {
            header,
            position: write.position,
            superseded: Vec::new(),
            object: bytes::Bytes::new().into(),
            missing_layers: Vec::new(),
        };
        harness.step(Input::Message { from, id, message: PeerMessage::WriteReply(reply) });
    }
    assert!(matches!(harness.take_response(), Response::Put(Ok(_))));
    let before = leaves(&mut harness);
    let number = {
        let hash = PARTITIONER.hash(key().as_bytes()).0;
        gramme_merkle::leaf_of(hash << harness.partition().depth, 5)
    };
    assert_eq!(before.iter().map(|(leaf, sum)| (*leaf, sum.count)).collect::<Vec<_>>(), [(number, 1)]);
    let objects = harness.objects.clone();
    let mut again = start_harness(3, harness.disk, LIMITS);
    again.objects = objects;
    assert_eq!((again.replica.layout().splits(), again.replica.stats().keys), (1, 1));
    assert_eq!(leaves(&mut again), before, "leaves are numbered relative to the parent partition");
}

/// A request from after an unknown split triggers a layout fetch, and a request from before a known split is
/// rejected as stale.
#[test]
fn request_for_unknown_split_triggers_layout_fetch() {
    let mut harness = harness(3);
    harness.connect();
    let old = harness.header();
    let next = split(&harness);
    let new = RequestHeader { epoch: next.id(), partition: old.partition.split()[0], ..old.clone() };
    let write = |header| {
        let dot = Dot::new(Actor(7), 1);
        let object = Object::encode(&crate::peers::value(dot)).into();
        let position = ReplicaPosition::default();
        let durability = Durability::Synced;
        PeerMessage::Write(Write { edited: None, header, key: key(), position, durability, dot, object })
    };
    harness.sent.clear();
    harness.step(Input::Message { from: B, id: RequestId(6), message: write(new) });
    let names = |harness: &mut Harness| {
        let sent = std::mem::take(&mut harness.sent);
        sent.into_iter().map(|(_, _, message)| message.name()).collect::<Vec<_>>()
    };
    assert_eq!(names(&mut harness), ["GetLayout"], "the write waits for the layout");
    harness.receive_layout(C, next);
    harness.commit_all();
    harness.sent.clear();
    harness.step(Input::Message { from: B, id: RequestId(7), message: write(old) });
    let reply = harness.sent.iter().find_map(|(_, _, message)| match message {
        PeerMessage::WriteReply(reply) => Some(reply.header.status),
        _ => None,
    });
    assert_eq!(reply, Some(ReplicaStatus::StaleEpoch));
}

/// An actor epoch reported for one half of a split partition does not apply to the sibling half.
///
/// Otherwise an owner that receives the split late would stop counting acknowledgements in that half.
#[test]
fn actor_epoch_of_one_half_does_not_apply_to_other_half() {
    let mut harness = harness(3);
    harness.connect();
    let next = split(&harness);
    let write_reply = |harness: &mut Harness, (from, id, write): (NodeId, RequestId, Write), header| {
        let reply = WriteReply {
            header,
            position: write.position,
            superseded: Vec::new(),
            object: bytes::Bytes::new().into(),
            missing_layers: Vec::new(),
        };
        harness.step(Input::Message { from, id, message: PeerMessage::WriteReply(reply) });
    };
    let actor_epoch =
        |actor, after| ActorEpoch { actor: Some(Actor(actor)), started_at_us: WALL_CLOCK_US + after };
    harness.put(1, client_put("x"));
    for write in harness.take_writes() {
        let header = ReplyHeader {
            epoch: LayoutId::new(1, 2),
            actor_epoch: actor_epoch(50, 2),
            ..header(ReplicaStatus::StaleEpoch)
        };
        write_reply(&mut harness, write, header);
    }
    let mine = harness.partition();
    harness.receive_layout(B, next);
    let mut keys = (0..).map(|number| Key::new("default", "b", format!("{number}")).expect("valid parts"));
    let is_in_other_half = |key: &Key| {
        let partition = harness.partition_of(key);
        partition.ancestor(1) == mine && partition != harness.partition()
    };
    let other = keys.find(is_in_other_half).expect("a key of the other half");
    harness.take_writes();
    harness.put(2, ClientPut { key: other, ..client_put("y") });
    harness.commit_all();
    for write in harness.take_writes() {
        let header = ReplyHeader {
            epoch: LayoutId::new(1, 2),
            actor_epoch: actor_epoch(51, 1),
            ..header(ReplicaStatus::DoneSynced)
        };
        write_reply(&mut harness, write, header);
    }
    let response = harness
        .replies
        .iter()
        .find(|(request_id, _)| *request_id == ClientRequestId(2))
        .map(|(_, response)| response);
    assert!(matches!(response, Some(Response::Put(Ok(_)))), "{response:?}");
}

/// A listing that an owner rejects because of a split continues in the two halves.
#[test]
fn listing_continues_in_halves_after_split() {
    let mut harness = harness(8);
    harness.connect();
    harness.list("default", None, None);
    let (from, id, parent) = harness.take_list_requests().remove(0);
    let header = ReplyHeader { epoch: LayoutId::new(1, 2), ..header(ReplicaStatus::StaleEpoch) };
    harness.reply_without_rows(from, id, header, Vec::new());
    assert!(harness.replies.is_empty(), "{:?}", harness.replies);
    let next = split(&harness);
    harness.receive_layout(from, next);
    let (_, new_id, half) = harness.take_list_requests().remove(0);
    assert_eq!(half.header.partition, parent.header.partition.split()[0]);
    assert_ne!(new_id, id, "a late reply must not count for the new request");
}

/// A node that adopted a split is removed if an unsafe recovery discards the split, whether or not the node
/// was named as lost. A split cannot be undone.
#[test]
fn node_is_removed_after_adopting_discarded_split() {
    for lost in [LOCAL_ID, C] {
        let mut harness = harness(3);
        let forced = harness.replica.layout().force_recover(&[lost].into()).expect("two are left");
        let next = split(&harness);
        harness.receive_layout(B, next);
        let mut effects = Vec::new();
        let now = Now { monotonic: Instant(harness.now), wall_clock_us: WALL_CLOCK_US };
        let message = PeerMessage::NewLayout(Box::new(NewLayout { layout: forced }));
        harness.replica.lock_shard(0).step(
            now,
            Input::Message { from: B, id: RequestId(0), message },
            &mut effects,
        );
        assert!(matches!(effects[..], [Effect::Removed { is_force_removed: true }]), "{effects:?}");
    }
}

/// A split that was staged while all members were up can be discarded while one is down, so that a different
/// plan can replace it.
#[test]
fn staged_split_can_be_discarded_while_member_is_down() {
    let mut harness = harness(3);
    harness.now += 1;
    harness.connect();
    let plan = |harness: &mut Harness, command| {
        harness.step(Input::Client { request_id: ClientRequestId(9), request: ClientRequest::Plan(command) });
        let Response::Plan(result) = harness.take_response() else { panic!("a plan") };
        result.map(|view| view.partition_count)
    };
    let staged = || PlanCommand::Stage(vec![PlanChange::Split]);
    assert_eq!(
        plan(&mut harness, staged()),
        Err(PlanError::NodeUnreachable(B)),
        "B has not sent a heartbeat"
    );
    for node in [B, C] {
        harness.step(Input::Message {
            from: node,
            id: RequestId(1),
            message: PeerMessage::Heartbeat(Box::new(default_heartbeat())),
        });
    }
    assert_eq!(plan(&mut harness, staged()), Ok((8, 16)));
    harness.step(Input::PeerDown(C));
    assert_eq!(plan(&mut harness, PlanCommand::Commit), Err(PlanError::NodeUnreachable(C)));
    assert!(plan(&mut harness, PlanCommand::Discard).is_ok());
    assert_eq!(plan(&mut harness, PlanCommand::Show), Err(PlanError::Empty));
}

/// A node starts recovering if its ring file contains a split that its store does not.
#[test]
fn store_older_than_split_starts_recovering() {
    let mut before = harness(3);
    before.connect();
    before.put(1, client_put("x"));
    before.commit_all();
    let next = split(&before);
    let mut harness = start_with_layout(next, before.disk.clone());
    harness.objects = before.objects.clone();
    let stats = harness.replica.stats();
    assert_eq!((stats.keys, stats.partitions_recovering), (1, 16));
    assert_eq!(leaves(&mut harness).len(), 1);
    // The split partitions are found after a restart.
    let again = start_harness(3, harness.disk.clone(), LIMITS);
    assert_eq!((again.replica.stats().keys, again.replica.stats().partitions_recovering), (1, 16));
}
