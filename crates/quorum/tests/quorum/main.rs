//! Tests of the quorum rules for gets and puts.

use gramme_base::NodeId;
use gramme_object::ReadObject::Whole;
use gramme_object::{Object, Sibling, Timestamp};
use gramme_quorum::{
    Ack, ActorEpoch, ContextError, DotQuery, GetAction, GetError, GetFsm, GetReply, PutAction, PutError,
    PutFsm, PutRequirements, Quorum, QuorumError, QuorumNotMet, QuorumSets, ReplicaError, ReplicaPosition,
    ReplicaSet, ReplyExtras, ZoneRequirement,
};
use gramme_vclock::{Actor, Context, Dot};
use proptest::prelude::*;

const A: NodeId = NodeId(1);
const B: NodeId = NodeId(2);
const C: NodeId = NodeId(3);

fn quorum_sets(required: u8) -> QuorumSets {
    QuorumSets::single(vec![A, B, C], required)
}

fn written(actor: u64, counter: u64) -> Object {
    let sibling = Sibling {
        timestamp: Timestamp(counter),
        write_id: actor,
        expires_at_ms: None,
        content: None,
        origin: Default::default(),
        strict: None,
    };
    Object::from_write(&Context::new(), Dot::new(Actor(actor), counter), sibling)
}

fn actor_epoch(node: NodeId, started_at_us: u64) -> ActorEpoch {
    ActorEpoch { actor: Some(Actor(node.0 * 1_000 + started_at_us)), started_at_us }
}

fn ack(node: NodeId) -> Ack {
    Ack { node, zone: 0, synced: true, actor_epoch: actor_epoch(node, 1), known_epochs: Vec::new() }
}

fn is_done(action: PutAction) -> bool {
    matches!(action, PutAction::Done(_))
}

mod gets;
mod reserves;
mod values;

fn empty_reply() -> GetReply {
    GetReply::Object(Object::new().into())
}

/// Replies to every dot query as a replica that has never seen the queried versions, and returns the next
/// action.
fn resolve_queries_as_unseen(get: &mut GetFsm, mut action: GetAction) -> GetAction {
    let mut queried = Vec::new();
    while let GetAction::CheckDots(queries) = action {
        queried.extend(queries.into_iter().map(|query| query.node));
        let Some(next) = queried.pop() else { panic!("expected at least one dot query") };
        action = get.on_dots_checked(next, empty_reply(), &[], &ReplyExtras::default());
        while action == GetAction::Wait
            && let Some(next) = queried.pop()
        {
            action = get.on_dots_checked(next, empty_reply(), &[], &ReplyExtras::default());
        }
    }
    action
}

#[test]
fn get_responds_at_r_and_repairs_stale_owners() {
    let mut get = GetFsm::new(&quorum_sets(2), 0);
    assert_eq!(get.on_reply(A, GetReply::Object(written(1, 1).into())), GetAction::Wait);
    let action = get.on_reply(B, GetReply::Object(written(2, 1).into()));
    let GetAction::Respond(Whole(object)) = resolve_queries_as_unseen(&mut get, action) else {
        panic!("expected a response")
    };
    assert_eq!(object.siblings().len(), 2);
    assert_eq!(get.on_reply(C, GetReply::Object(Object::new().into())), GetAction::Finished);
    let repairs = get.read_repairs();
    assert_eq!(repairs.iter().map(|repair| repair.node).collect::<Vec<_>>(), [A, B, C]);
    assert!(repairs.iter().all(|repair| repair.object == object));
}

#[test]
fn matching_replies_need_no_read_repair() {
    let mut get = GetFsm::new(&quorum_sets(3), 0);
    for node in [A, B, C] {
        get.on_reply(node, GetReply::Object(written(1, 1).into()));
    }
    assert!(get.read_repairs().is_empty());
}

#[test]
fn disk_error_does_not_count_as_not_found() {
    let mut get = GetFsm::new(&quorum_sets(2), 0);
    get.on_reply(A, GetReply::Failed(ReplicaError::Disk));
    let GetAction::Fail(not_met) = get.on_reply(B, GetReply::Failed(ReplicaError::Down)) else {
        panic!("expected a failure")
    };
    // The get fails without waiting for C.
    assert_eq!(not_met.failed, [(A, ReplicaError::Disk), (B, ReplicaError::Down)]);
    assert_eq!(get.on_reply(C, GetReply::Object(Object::new().into())), GetAction::Finished);
    let repairs = get.read_repairs();
    assert!(repairs.is_empty(), "a replica with a read error must not be repaired");
}

#[test]
fn duplicate_reply_counts_once() {
    let mut get = GetFsm::new(&quorum_sets(2), 0);
    get.on_reply(A, GetReply::Object(Object::new().into()));
    assert_eq!(get.on_reply(A, GetReply::Object(Object::new().into())), GetAction::Wait);
    assert_eq!(get.on_reply(NodeId(9), GetReply::Object(Object::new().into())), GetAction::Wait);
    let mut put = PutFsm::new(&quorum_sets(2), PutRequirements::default());
    put.on_ack(ack(A));
    assert_eq!(put.on_ack(ack(A)), PutAction::Wait);
    assert_eq!(put.on_ack(ack(NodeId(9))), PutAction::Wait, "not a participant");
    assert!(is_done(put.on_ack(ack(B))));
}

const F: NodeId = NodeId(9);

const fn position(set: u8, index: u8) -> ReplicaPosition {
    ReplicaPosition { set, index }
}

#[test]
fn fallback_counts_toward_w_but_not_pw() {
    let mut put = PutFsm::new(&quorum_sets(2), PutRequirements::default());
    put.allow_fallbacks(1);
    put.on_ack(ack(A));
    assert_eq!(put.on_failure(C, ReplicaError::Down), PutAction::Wait);
    assert_eq!(put.next_unfilled(), Some(position(0, 2)));
    assert!(put.assign_fallback(position(0, 2), F) && put.is_pending(F));
    assert_eq!(put.position_of(F), Some(position(0, 2)));
    let PutAction::Done(receipt) = put.on_ack(ack(F)) else { panic!("expected success") };
    assert_eq!((receipt.acks, receipt.primaries, receipt.fallbacks), (2, 1, 1));
    let mut primary =
        PutFsm::new(&quorum_sets(2), PutRequirements { pw: [2; 2], dw: 0, prefers_owners: false });
    primary.allow_fallbacks(1);
    primary.on_ack(ack(A));
    primary.on_failure(C, ReplicaError::Down);
    assert!(primary.assign_fallback(position(0, 2), F));
    assert_eq!(primary.on_ack(ack(F)), PutAction::Wait, "pw requires two owners");
    assert!(is_done(primary.on_ack(ack(B))));
}

#[test]
fn put_that_prefers_owners_counts_fallback_only_without_them() {
    let start = || {
        let mut put = PutFsm::new(
            &quorum_sets(2),
            PutRequirements { prefers_owners: true, ..PutRequirements::default() },
        );
        put.allow_fallbacks(1);
        assert!(put.assign_fallback(position(0, 2), F));
        put.on_ack(ack(A));
        assert_eq!(put.on_ack(ack(F)), PutAction::Wait);
        put
    };
    assert!(is_done(start().on_ack(ack(B))));
    assert!(is_done(start().on_failure(B, ReplicaError::Down)), "the owner with a fallback is not awaited");
    assert!(is_done(start().on_deadline()));
}

#[test]
fn fallback_fills_one_position_and_cannot_be_owner() {
    let mut put = PutFsm::new(&quorum_sets(3), PutRequirements::default());
    put.allow_fallbacks(2);
    assert_eq!(put.on_failure(C, ReplicaError::Down), PutAction::Wait);
    assert_eq!(put.next_unfilled(), Some(position(0, 2)));
    assert!(put.assign_fallback(position(0, 2), F));
    assert!(!put.assign_fallback(position(0, 1), F), "a fallback fills at most one position per set");
    assert!(!put.assign_fallback(position(0, 1), A), "an owner cannot be a fallback");
    assert!(
        !put.assign_fallback(position(1, 0), NodeId(8)) && !put.assign_fallback(position(0, 7), NodeId(8)),
        "the position does not exist"
    );
    assert_eq!(put.on_ack(ack(F)), PutAction::Wait);
    assert_eq!(put.on_ack(ack(A)), PutAction::Wait, "only two of three positions are filled");
    assert!(is_done(put.on_ack(ack(B))));
}

/// An owner and its fallback count as one replica, because hinted handoff leaves only the owner with the
/// write.
#[test]
fn receipt_counts_owner_and_fallback_once() {
    let mut put = PutFsm::new(&quorum_sets(1), PutRequirements { pw: [0; 2], dw: 2, prefers_owners: false });
    put.allow_fallbacks(1);
    assert!(put.assign_fallback(position(0, 0), F));
    assert_eq!(put.on_ack(ack(F)), PutAction::Wait);
    assert_eq!(put.on_ack(ack(A)), PutAction::Wait, "both synced acks are for the same position");
    let PutAction::Done(receipt) = put.on_ack(ack(B)) else { panic!("expected success with two positions") };
    assert_eq!((receipt.acks, receipt.primaries, receipt.fallbacks, receipt.synced), (2, 2, 0, 2));
}

/// The fallback may have delivered and deleted its hint before the owner lost its disk.
#[test]
fn fallback_ack_is_excluded_if_owner_lost_disk() {
    let mut put = PutFsm::new(&quorum_sets(2), PutRequirements::default());
    put.allow_fallbacks(1);
    assert!(put.assign_fallback(position(0, 0), F));
    assert_eq!(put.on_ack(ack(F)), PutAction::Wait);
    assert_eq!(put.on_ack(ack(A)), PutAction::Wait);
    let informed = Ack { known_epochs: vec![(A, actor_epoch(A, 2))], ..ack(B) };
    assert_eq!(put.on_ack(informed), PutAction::Wait);
    assert!(is_done(put.on_ack(ack(C))));
}

#[test]
fn put_fails_when_last_fallback_fails() {
    let mut put = PutFsm::new(&quorum_sets(2), PutRequirements::default());
    put.allow_fallbacks(1);
    assert_eq!(put.on_failure(A, ReplicaError::Down), PutAction::Wait);
    assert_eq!(put.next_unfilled(), Some(position(0, 0)));
    assert!(put.assign_fallback(position(0, 0), F));
    assert_eq!(
        put.on_failure(B, ReplicaError::Down),
        PutAction::Wait,
        "C and the fallback can still reach W"
    );
    let PutAction::Fail(not_met) = put.on_failure(F, ReplicaError::Down) else {
        panic!("expected a failure")
    };
    assert_eq!(not_met.failed.len(), 3, "all participants except C, which is still pending");
}

/// A fallback would add load to an overloaded cluster, or would return the same rejection as the owner.
#[test]
fn overloaded_or_rejecting_owner_gets_no_fallback() {
    for failure in [ReplicaError::Overloaded, ReplicaError::Rejected, ReplicaError::TooLarge] {
        let mut put = PutFsm::new(&quorum_sets(3), PutRequirements::default());
        put.allow_fallbacks(1);
        assert!(matches!(put.on_failure(A, failure), PutAction::Fail(_)), "{failure}");
        assert_eq!(put.next_unfilled(), None, "{failure}");
    }
}

#[test]
fn request_fails_when_no_fallback_is_available() {
    let mut put = PutFsm::new(&quorum_sets(2), PutRequirements::default());
    let mut get = GetFsm::new(&quorum_sets(2), 0);
    put.allow_fallbacks(2);
    get.allow_fallbacks(2);
    for node in [A, B] {
        assert_eq!(put.on_failure(node, ReplicaError::Down), PutAction::Wait);
        assert_eq!(get.on_reply(node, GetReply::Failed(ReplicaError::Down)), GetAction::Wait);
    }
    assert!(matches!(put.on_no_fallback(), PutAction::Fail(_)));
    assert!(matches!(get.on_no_fallback(), GetAction::Fail(_)));
    assert_eq!((put.next_unfilled(), get.next_unfilled()), (None, None));
}

#[test]
fn not_found_requires_owner_reply() {
    let get = || {
        let mut get = GetFsm::new(&quorum_sets(2), 0);
        get.allow_fallbacks(3);
        for (index, node) in (0..).zip([A, B]) {
            get.on_reply(node, GetReply::Failed(ReplicaError::Down));
            assert_eq!(get.next_unfilled(), Some(position(0, index)));
            assert!(get.assign_fallback(position(0, index), NodeId(9 + u64::from(index))));
        }
        get
    };
    // An owner has confirmed that the key has no versions.
    let mut with_owner = get();
    assert_eq!(with_owner.on_reply(F, GetReply::Object(Object::new().into())), GetAction::Wait);
    let action = with_owner.on_reply(C, GetReply::Object(Object::new().into()));
    assert_eq!(action, GetAction::Respond(Whole(Object::new())));
    // If only fallbacks have replied, their versions are returned, but an empty result is inconclusive.
    let mut alone = get();
    assert_eq!(alone.on_reply(F, GetReply::Object(Object::new().into())), GetAction::Wait);
    assert_eq!(alone.on_reply(NodeId(10), GetReply::Object(Object::new().into())), GetAction::Wait);
    assert_eq!(alone.on_reply(C, GetReply::Failed(ReplicaError::Overloaded)), {
        let failed = vec![
            (A, ReplicaError::Down),
            (B, ReplicaError::Down),
            (C, ReplicaError::Overloaded),
            (F, ReplicaError::NotOwner),
            (NodeId(10), ReplicaError::NotOwner),
        ];
        GetAction::Fail(QuorumNotMet::new(2, Vec::new(), failed))
    });
    let mut found = get();
    found.on_reply(F, GetReply::Object(written(1, 1).into()));
    let action = found.on_reply(NodeId(10), GetReply::Object(Object::new().into()));
    assert_eq!(action, GetAction::Respond(Whole(written(1, 1))));
    // Only owners that have replied receive read repairs.
    assert!(found.read_repairs().is_empty());
}

#[test]
fn get_with_pr_waits_for_owners() {
    let mut get = GetFsm::new(&quorum_sets(2), 2);
    get.allow_fallbacks(1);
    get.on_reply(A, GetReply::Object(written(1, 1).into()));
    get.on_reply(B, GetReply::Failed(ReplicaError::Down));
    assert!(get.assign_fallback(position(0, 1), F));
    assert_eq!(get.on_reply(F, GetReply::Object(written(1, 1).into())), GetAction::Wait);
    let action = get.on_reply(C, GetReply::Object(Object::new().into()));
    assert!(matches!(resolve_queries_as_unseen(&mut get, action), GetAction::Respond(_)));
}

/// A recovering owner's versions stay in the result, while a fallback fills its position in the quorum.
#[test]
fn fallback_replaces_recovering_owner() {
    let mut get = GetFsm::new(&quorum_sets(3), 0);
    get.allow_fallbacks(1);
    get.on_reply(A, GetReply::Object(written(1, 1).into()));
    get.on_reply(B, GetReply::Object(written(1, 1).into()));
    assert_eq!(
        get.on_reply(C, GetReply::Ineligible(written(2, 1).into(), ReplicaError::Recovering)),
        GetAction::Wait
    );
    assert_eq!(get.next_unfilled(), Some(position(0, 2)));
    assert!(get.assign_fallback(position(0, 2), F));
    let action = get.on_reply(F, GetReply::Object(Object::new().into()));
    let GetAction::Respond(Whole(object)) = resolve_queries_as_unseen(&mut get, action) else {
        panic!("expected a response with three positions filled")
    };
    assert_eq!(object.siblings().len(), 2);
}

#[test]
fn old_and_new_owners_are_counted_separately() {
    let next: Vec<_> = (4..7).map(NodeId).collect();
    let sets = || QuorumSets {
        current: ReplicaSet { owners: vec![A, B, C], required: 2 },
        pending: Some(ReplicaSet { owners: (4..7).map(NodeId).collect(), required: 2 }),
        zones: ZoneRequirement::default(),
        site: None,
    };
    let mut put = PutFsm::new(&sets(), PutRequirements::default());
    for node in [A, B, C] {
        assert_eq!(put.on_ack(ack(node)), PutAction::Wait);
    }
    assert_eq!(put.on_ack(ack(next[0])), PutAction::Wait);
    let mut short = put.clone();
    let PutAction::Done(receipt) = put.on_ack(ack(next[1])) else {
        panic!("expected success with two acks per set")
    };
    assert_eq!(receipt.acks, 2, "the receipt reports the smaller count, from the new owners");
    let PutAction::Fail(not_met) = short.on_deadline() else {
        panic!("expected a failure with one new owner")
    };
    assert_eq!(
        (not_met.required, &not_met.responded[..]),
        (2, &next[..1]),
        "the error describes the set that lacks an ack"
    );
    // A fallback in one set does not count toward the other.
    let mut put = PutFsm::new(&sets(), PutRequirements::default());
    put.allow_fallbacks(3);
    put.on_ack(ack(B));
    put.on_ack(ack(next[1]));
    assert_eq!(put.on_failure(A, ReplicaError::Down), PutAction::Wait);
    assert_eq!(put.next_unfilled(), Some(position(0, 0)));
    assert!(put.assign_fallback(position(0, 0), F));
    assert_eq!(put.on_ack(ack(F)), PutAction::Wait, "the second set has only one of two acks");
    assert!(is_done(put.on_ack(ack(next[2]))));
    // Gets also count each set separately.
    let mut get = GetFsm::new(&sets(), 0);
    for node in [A, B, C, next[0]] {
        assert_eq!(get.on_reply(node, GetReply::Object(Object::new().into())), GetAction::Wait);
    }
    let action = get.on_reply(next[2], GetReply::Object(Object::new().into()));
    assert!(matches!(action, GetAction::Respond(_)));
}

/// During a transfer, one fallback replaces an unreachable owner in both sets, and `pw` applies to each set.
#[test]
fn fallback_fills_owner_positions_in_both_sets() {
    let d = NodeId(4);
    let e = NodeId(5);
    let f = NodeId(6);
    let sets = QuorumSets {
        current: ReplicaSet { owners: vec![A, B, C], required: 2 },
        pending: Some(ReplicaSet { owners: vec![C, d, e], required: 2 }),
        zones: ZoneRequirement::default(),
        site: None,
    };
    let mut put = PutFsm::new(&sets, PutRequirements::default());
    put.allow_fallbacks(3);
    assert_eq!(put.on_failure(C, ReplicaError::Down), PutAction::Wait);
    assert!(put.assign_fallback(position(0, 2), f), "the fallback replaces C in both sets");
    assert_eq!(put.next_unfilled(), None);
    assert_eq!(put.on_ack(ack(f)), PutAction::Wait);
    assert_eq!(put.on_ack(ack(A)), PutAction::Wait, "the second set has only one of two acks");
    assert!(is_done(put.on_ack(ack(d))));
    let mut primary = PutFsm::new(&sets, PutRequirements { pw: [2; 2], dw: 0, prefers_owners: false });
    assert_eq!(primary.on_ack(ack(A)), PutAction::Wait);
    assert_eq!(primary.on_ack(ack(B)), PutAction::Wait, "both owners are in the first set");
    assert_eq!(primary.on_ack(ack(d)), PutAction::Wait);
    assert!(is_done(primary.on_ack(ack(e))));
}

#[test]
fn excluded_reply_does_not_count_toward_quorum() {
    let mut get = GetFsm::new(&quorum_sets(2), 0);
    get.on_reply(A, GetReply::Object(written(1, 1).into()));
    assert_eq!(get.exclude(A, ReplicaError::Recovering), GetAction::Wait);
    assert_eq!(get.on_reply(B, GetReply::Object(Object::new().into())), GetAction::Wait);
    let action = get.on_reply(C, GetReply::Object(Object::new().into()));
    let GetAction::Respond(Whole(object)) = resolve_queries_as_unseen(&mut get, action) else {
        panic!("expected a response")
    };
    assert_eq!(object, written(1, 1), "the excluded replica's versions stay in the result");
    let mut put = PutFsm::new(&quorum_sets(2), PutRequirements::default());
    put.on_ack(ack(A));
    assert_eq!(put.exclude(A, ReplicaError::Recovering), PutAction::Wait);
    assert_eq!(put.on_ack(ack(B)), PutAction::Wait);
    let PutAction::Fail(not_met) = put.on_failure(C, ReplicaError::Down) else {
        panic!("expected a failure after the exclusion")
    };
    assert_eq!(not_met.failed, [(A, ReplicaError::Recovering), (C, ReplicaError::Down)]);
}

#[test]
fn new_partition_epoch_resets_acks() {
    let mut put = PutFsm::new(&quorum_sets(2), PutRequirements::default());
    put.on_ack(ack(A));
    put.restart(&QuorumSets::single(vec![A, B, NodeId(4)], 2), [0; 2]);
    assert!(put.is_pending(A) && put.is_pending(NodeId(4)) && !put.is_pending(C));
    assert_eq!(put.on_ack(ack(A)), PutAction::Wait);
    assert!(is_done(put.on_ack(ack(NodeId(4)))));
}

#[test]
fn ack_from_superseded_actor_epoch_is_excluded() {
    let mut put = PutFsm::new(&quorum_sets(2), PutRequirements::default());
    assert_eq!(put.on_ack(ack(A)), PutAction::Wait);
    // C has observed a later actor epoch of A, so the write that A acknowledged may be lost.
    let informed = Ack { known_epochs: vec![(A, actor_epoch(A, 2))], ..ack(C) };
    assert_eq!(put.on_ack(informed), PutAction::Wait);
    assert!(is_done(put.on_ack(ack(B))));
}

#[test]
fn older_known_actor_epoch_does_not_exclude_ack() {
    let mut put = PutFsm::new(&quorum_sets(2), PutRequirements::default());
    put.on_ack(Ack { actor_epoch: actor_epoch(A, 5), ..ack(A) });
    assert!(is_done(put.on_ack(Ack { known_epochs: vec![(A, actor_epoch(A, 2))], ..ack(C) })));
}

#[test]
fn put_waits_for_dw_synced_acks() {
    let mut put = PutFsm::new(&quorum_sets(2), PutRequirements { pw: [0; 2], dw: 1, prefers_owners: false });
    let buffered = |node| Ack { synced: false, ..ack(node) };
    put.on_ack(buffered(A));
    assert_eq!(put.on_ack(buffered(B)), PutAction::Wait);
    let PutAction::Done(receipt) = put.on_ack(ack(C)) else { panic!("expected success") };
    assert_eq!((receipt.acks, receipt.synced, receipt.primaries, receipt.zones), (3, 1, 3, 1));
}

#[test]
fn put_fails_as_soon_as_w_is_unreachable() {
    let mut put = PutFsm::new(&quorum_sets(2), PutRequirements::default());
    assert_eq!(put.on_failure(A, ReplicaError::Down), PutAction::Wait);
    let PutAction::Fail(not_met) = put.on_failure(B, ReplicaError::Overloaded) else {
        panic!("expected a failure")
    };
    assert_eq!((not_met.required, not_met.responded.len()), (2, 0));
    assert_eq!(put.on_ack(ack(C)), PutAction::Finished);
}

#[test]
fn put_requires_w_from_both_old_and_new_owners() {
    let current = ReplicaSet { owners: vec![A, B, C], required: 2 };
    let pending = Some(ReplicaSet { owners: vec![B, C, NodeId(4)], required: 2 });
    let mut put = PutFsm::new(
        &QuorumSets { current, pending, zones: ZoneRequirement::default(), site: None },
        PutRequirements::default(),
    );
    put.on_ack(ack(A));
    assert_eq!(put.on_ack(ack(B)), PutAction::Wait, "only one new owner has acknowledged");
    assert!(is_done(put.on_ack(ack(NodeId(4)))));
}

/// Two owners in the same zone do not satisfy a two-zone quorum, because they can fail together.
#[test]
fn quorum_spans_required_zone_count() {
    let spread = |required| QuorumSets {
        zones: ZoneRequirement { required, node_zones: vec![(A, 0), (B, 0), (C, 1), (NodeId(4), 1)] },
        ..quorum_sets(2)
    };
    let mut put = PutFsm::new(&spread(2), PutRequirements::default());
    put.on_ack(ack(A));
    assert_eq!(put.on_ack(ack(B)), PutAction::Wait, "both replicas are in one zone");
    assert!(is_done(put.on_ack(ack(C))));
    let mut put = PutFsm::new(&spread(2), PutRequirements::default());
    put.on_ack(ack(A));
    put.on_ack(ack(B));
    assert!(
        matches!(put.on_failure(C, ReplicaError::Down), PutAction::Fail(_)),
        "no owner in the other zone remains"
    );
    let one_zone = ZoneRequirement { required: 2, node_zones: [A, B, C].map(|node| (node, 0)).to_vec() };
    let mut put = PutFsm::new(&QuorumSets { zones: one_zone, ..quorum_sets(2) }, PutRequirements::default());
    assert!(matches!(put.on_ack(ack(A)), PutAction::Fail(_)), "all owners are in one zone");
    // A fallback can supply the missing zone.
    let mut put = PutFsm::new(&spread(2), PutRequirements::default());
    put.allow_fallbacks(1);
    put.on_ack(ack(A));
    put.on_ack(ack(B));
    assert_eq!(put.on_failure(C, ReplicaError::Down), PutAction::Wait);
    assert!(put.assign_fallback(ReplicaPosition { set: 0, index: 2 }, NodeId(4)));
    assert!(is_done(put.on_ack(ack(NodeId(4)))));
    // A fallback does not add a zone if its hint will be delivered to a zone that is already counted.
    let mut put = PutFsm::new(&spread(2), PutRequirements::default());
    put.allow_fallbacks(1);
    assert!(put.assign_fallback(ReplicaPosition { set: 0, index: 0 }, NodeId(4)));
    put.on_ack(ack(NodeId(4)));
    assert_eq!(put.on_ack(ack(B)), PutAction::Wait, "the hint will be delivered to B's zone");
    assert_eq!(put.on_ack(ack(A)), PutAction::Wait);
    assert!(is_done(put.on_ack(ack(C))));
    let mut get = GetFsm::new(&spread(2), 0);
    let empty_reply = || GetReply::Object(Object::new().into());
    get.on_reply(A, empty_reply());
    assert_eq!(get.on_reply(B, empty_reply()), GetAction::Wait);
    assert!(matches!(get.on_reply(C, empty_reply()), GetAction::Respond(_)));
}

#[test]
fn quorum_values_parse_and_resolve() {
    assert_eq!(Quorum::All.resolve(5, Quorum::One), Ok(5));
    assert_eq!(Quorum::Default.resolve(5, Quorum::Default), Ok(3));
    assert!(Quorum::Default.resolve(2, Quorum::Count(3)).is_err());
    assert_eq!("quorum".parse(), Ok(Quorum::Majority));
    assert_eq!("7".parse(), Ok(Quorum::Count(7)));
    assert!("many".parse::<Quorum>().is_err() && "-1".parse::<Quorum>().is_err());
    assert_eq!(Quorum::Count(0).resolve_positive(3, Quorum::One), Err(QuorumError::Zero));
}

proptest! {
    /// For any order of replies, a request responds exactly once, and succeeds only with a quorum.
    #[test]
    fn request_responds_exactly_once(events in prop::collection::vec((1..4_u64, 0..3_u8), 0..12), required in 1..4_u8) {
        let mut get = GetFsm::new(&quorum_sets(required), 0);
        let mut put = PutFsm::new(&quorum_sets(required), PutRequirements::default());
        let mut responses = [0, 0];
        let mut good = std::collections::BTreeSet::new();
        let mut failed = std::collections::BTreeSet::new();
        for (node, kind) in events {
            let node = NodeId(node);
            let (reply, action) = if kind > 0 {
                if !failed.contains(&node) { good.insert(node); }
                (GetReply::Object(written(node.0, 1).into()), put.on_ack(ack(node)))
            } else {
                if !good.contains(&node) { failed.insert(node); }
                (GetReply::Failed(ReplicaError::Down), put.on_failure(node, ReplicaError::Down))
            };
            let get_action = get.on_reply(node, reply);
            match resolve_queries_as_unseen(&mut get, get_action) {
                GetAction::Respond(_) => { responses[0] += 1; prop_assert_eq!(good.len(), usize::from(required)); }
                GetAction::Fail(_) => { responses[0] += 1; prop_assert!(3 - failed.len() < usize::from(required)); }
                _ => {}
            }
            match action {
                PutAction::Done(_) => { responses[1] += 1; prop_assert_eq!(good.len(), usize::from(required)); }
                PutAction::Fail(_) => { responses[1] += 1; prop_assert!(3 - failed.len() < usize::from(required)); }
                _ => {}
            }
        }
        responses[0] += usize::from(!matches!(get.on_deadline(), GetAction::Finished | GetAction::Wait));
        responses[1] += usize::from(!matches!(put.on_deadline(), PutAction::Finished | PutAction::Wait));
        prop_assert_eq!(responses, [1, 1]);
    }
}

/// Applications distinguish errors by these codes, in every client interface.
#[test]
fn error_codes_are_stable() {
    let not_met = || QuorumNotMet::new(2, Vec::new(), Vec::new());
    let context = [ContextError::Malformed, ContextError::Expired, ContextError::InvalidSignature];
    assert_eq!(
        context.map(|error| error.code()),
        ["context-malformed", "context-expired", "context-invalid"]
    );
    assert_eq!(ContextError::Newer.code(), "context-newer");
    let gets = [
        GetError::UnknownType("t".to_owned()),
        GetError::Unavailable(not_met()),
        GetError::Overloaded,
        GetError::Context(ContextError::InvalidSignature),
        GetError::Other,
    ];
    let codes: Vec<_> = gets.iter().map(GetError::code).collect();
    assert_eq!(codes, ["unknown-bucket-type", "unavailable", "busy", "context-invalid", "failed"]);
    let puts = [
        PutError::UnknownType("t".to_owned()),
        PutError::Context(ContextError::InvalidSignature),
        PutError::Rejected(gramme_object::MutationError::TooManySiblings { siblings: 2, limit: 1 }),
        PutError::Unavailable(not_met()),
        PutError::OutcomeUnknown(A.into()),
        PutError::NoCoordinator(not_met()),
        PutError::Overloaded,
        PutError::DiskFull,
        PutError::Disk,
        PutError::ReadQuorumNotMet(not_met()),
        PutError::ValueTooLarge { limit: 1 },
        PutError::RequestReused,
        PutError::Content,
        PutError::ClockSkew,
        PutError::ReadOnly,
        PutError::KeyIsStrict,
        PutError::UnverifiedValue,
        PutError::Unsupported,
        PutError::NeedsUpgrade(gramme_base::ClusterVersion::LATEST),
        PutError::Other,
    ];
    let codes: Vec<_> = puts.iter().map(PutError::code).collect();
    assert_eq!(
        codes,
        [
            "unknown-bucket-type",
            "context-invalid",
            "too-many-siblings",
            "unavailable",
            "outcome-unknown",
            "no-coordinator",
            "busy",
            "disk-full",
            "disk-error",
            "unavailable",
            "value-too-large",
            "request-reused",
            "bad-content",
            "clock-skew",
            "read-only",
            "key-is-strict",
            "unverified-value",
            "unsupported",
            "needs-upgrade",
            "failed",
        ]
    );
}

/// During a partition transfer, the receipt's owner count holds for both replica sets.
#[test]
fn receipt_reports_smaller_owner_count_of_both_sets() {
    let d = NodeId(4);
    let f = NodeId(5);
    let g = NodeId(6);
    let sets = QuorumSets {
        current: ReplicaSet { owners: vec![A, B], required: 2 },
        pending: Some(ReplicaSet { owners: vec![d, B], required: 2 }),
        zones: ZoneRequirement::default(),
        site: None,
    };
    let mut put = PutFsm::new(&sets, PutRequirements::default());
    put.allow_fallbacks(4);
    put.on_failure(B, ReplicaError::Down);
    put.on_failure(d, ReplicaError::Down);
    assert!(put.assign_fallback(position(0, 1), f), "replaces B in both sets");
    assert!(put.assign_fallback(position(1, 0), g), "replaces the new owner");
    put.on_ack(ack(A));
    put.on_ack(ack(f));
    let PutAction::Done(receipt) = put.on_ack(ack(g)) else {
        panic!("expected success with two acks per set")
    };
    assert_eq!(receipt.primaries, 0, "no new owner has the write, and reads will switch to the new owners");
}

#[test]
fn index_error_codes_are_stable() {
    let queries = [
        GetError::UnknownIndex("i".to_owned()),
        GetError::IndexBuilding(QuorumNotMet::new(2, Vec::new(), Vec::new())),
        GetError::InvalidQuery("q".to_owned()),
        GetError::StaleCursor,
    ];
    assert_eq!(
        queries.map(|error| error.code()),
        ["unknown-index", "index-building", "bad-query", "stale-cursor"]
    );
}
