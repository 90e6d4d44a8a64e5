//! Tests of gets that start with only as many owners as their quorum needs.

use super::*;

const D: NodeId = NodeId(4);

fn started(sets: &QuorumSets, pr: u8, candidates: &[NodeId]) -> GetFsm {
    let mut get = GetFsm::new(sets, pr);
    get.query_quorum_of(candidates.iter().copied());
    get
}

fn queried(sets: &QuorumSets, pr: u8, candidates: &[NodeId]) -> Vec<NodeId> {
    started(sets, pr, candidates).participants().collect()
}

#[test]
fn first_round_meets_every_requirement() {
    assert_eq!(queried(&quorum_sets(2), 0, &[C, A, B]), [A, C]);
    assert_eq!(queried(&quorum_sets(1), 2, &[C, B, A]), [B, C]);
    assert_eq!(queried(&quorum_sets(2), 0, &[C]), [A, B, C], "the candidates form no quorum");
    let zones = ZoneRequirement { required: 2, node_zones: vec![(A, 0), (B, 0), (C, 1)] };
    assert_eq!(queried(&QuorumSets { zones, ..quorum_sets(2) }, 0, &[A, B, C]), [A, C]);
    let pending = Some(ReplicaSet { owners: vec![A, B, D], required: 2 });
    let sets = QuorumSets { pending, ..quorum_sets(2) };
    assert_eq!(queried(&sets, 0, &[A, C, D, B]), [A, C, D]);
    assert_eq!(queried(&sets, 0, &[A, B, C, D]), [A, B]);
}

#[test]
fn agreeing_quorum_completes_without_reserves() {
    let mut get = started(&quorum_sets(2), 0, &[A, B, C]);
    assert_eq!(get.on_reply(A, empty_reply()), GetAction::Wait);
    assert!(!get.needs_reserves());
    assert_eq!(get.on_reply(B, empty_reply()), GetAction::Respond(Whole(Object::new())));
    assert!(get.is_complete() && !get.has_reserves());
}

#[test]
fn uncounted_reply_needs_reserves() {
    let ineligible = GetReply::Ineligible(Object::new().into(), ReplicaError::Recovering);
    for reply in [GetReply::Failed(ReplicaError::Overloaded), ineligible] {
        let mut get = started(&quorum_sets(2), 0, &[A, B, C]);
        assert_eq!(get.on_reply(A, reply), GetAction::Wait);
        assert!(get.needs_reserves());
        assert_eq!(get.release_reserves(), [C]);
        get.on_reply(B, empty_reply());
        assert_eq!(get.on_reply(C, empty_reply()), GetAction::Respond(Whole(Object::new())));
    }
}

#[test]
fn disagreement_needs_reserves() {
    let mut get = started(&quorum_sets(2), 0, &[A, B, C]);
    get.on_reply(A, GetReply::Object(written(1, 1).into()));
    assert!(matches!(get.on_reply(B, empty_reply()), GetAction::CheckDots(_)));
    assert!(get.needs_reserves());
}

#[test]
fn unsatisfied_session_needs_reserves() {
    let mut get = started(&quorum_sets(1), 0, &[A, B, C]);
    get.require_session(written(1, 1).context().clone());
    assert_eq!(get.on_reply(A, empty_reply()), GetAction::Wait);
    assert!(get.needs_reserves());
}
