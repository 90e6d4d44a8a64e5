//! Gets in which owners differ, and gets in a session.

use super::*;

/// A get in which A shows a version that B has seen replaced, and B has forgotten by what.
fn divergent_get() -> (GetFsm, Vec<DotQuery>) {
    let mut get = GetFsm::new(&quorum_sets(2), 0);
    get.on_reply(A, GetReply::Object(written(1, 1).into()));
    let GetAction::CheckDots(queries) = get.on_reply(B, GetReply::Object(Object::new().into())) else {
        panic!("nobody is asked")
    };
    (get, queries)
}

#[test]
fn version_superseded_at_owner_is_not_returned() {
    let (mut get, queries) = divergent_get();
    let dots = vec![Dot::new(Actor(1), 1)];
    assert_eq!(queries, [DotQuery { node: B, dots: dots.clone() }]);
    assert_eq!(get.on_dots_checked(A, empty_reply(), &dots), GetAction::Wait, "it was not asked");
    let GetAction::ReplicaResponse(object) = get.on_dots_checked(B, empty_reply(), &dots) else {
        panic!("no answer")
    };
    assert!(object.versions().is_empty() && object.context().covers(dots[0]));
    // A replica that holds the version hears of that.
    assert_eq!(get.on_reply(C, GetReply::Object(Object::new().into())), GetAction::Finished);
    let repairs = get.read_repairs();
    assert_eq!(repairs.iter().map(|repair| repair.node).collect::<Vec<_>>(), [A]);
    assert!(repairs[0].object.versions().is_empty());
}

/// What replaced a version a moment ago is shown in its place.
#[test]
fn response_contains_superseding_version_from_owner() {
    let (mut get, _) = divergent_get();
    let first = Dot::new(Actor(1), 1);
    let GetAction::ReplicaResponse(object) =
        get.on_dots_checked(B, GetReply::Object(written(2, 1).into()), &[first])
    else {
        panic!("no answer")
    };
    assert_eq!(object.versions().dots().collect::<Vec<_>>(), [Dot::new(Actor(2), 1)]);
}

/// What an owner says about a version belongs to its reply: if that does not count in the end, neither does this.
#[test]
fn superseded_dots_are_ignored_if_replica_fails_later() {
    let (mut get, _) = divergent_get();
    let (first, third) = (Dot::new(Actor(1), 1), Dot::new(Actor(3), 1));
    // C shows another version, so B is asked a second time, of that.
    let GetAction::CheckDots(_) = get.on_reply(C, GetReply::Object(written(3, 1).into())) else {
        panic!("nobody is asked")
    };
    // B holds what replaced the first, and then no longer answers.
    assert_eq!(get.on_dots_checked(B, GetReply::Object(written(2, 1).into()), &[first]), GetAction::Wait);
    assert_eq!(get.on_dots_checked(A, empty_reply(), &[]), GetAction::Wait);
    assert_eq!(get.on_dots_checked(C, empty_reply(), &[]), GetAction::Wait);
    let action = get.on_dots_checked(B, GetReply::Failed(ReplicaError::Timeout), &[]);
    let GetAction::ReplicaResponse(object) = action else { panic!("{action:?}") };
    assert_eq!(object.versions().dots().collect::<Vec<_>>(), [first, third]);
}

/// A fallback that was asked for a session takes a seat later. Its new reply counts.
#[test]
fn observer_promoted_to_fallback_is_queried_again() {
    let mut get = GetFsm::new(&quorum_sets(3), 0);
    get.allow_fallbacks(1);
    get.require_session([Dot::new(Actor(1), 1)].into_iter().collect());
    for node in [A, B] {
        get.on_reply(node, empty_reply());
    }
    assert_eq!(
        get.on_reply(C, GetReply::Ineligible(Object::new().into(), ReplicaError::Recovering)),
        GetAction::SessionNotSatisfied
    );
    assert!(get.add_observer(F));
    assert_eq!(get.on_reply(F, GetReply::Object(written(1, 1).into())), GetAction::Wait, "it has no seat");
    assert!(get.assign_fallback(position(0, 2), F) && get.is_pending(F));
    let action = get.on_reply(F, GetReply::Object(written(1, 1).into()));
    assert!(matches!(resolve_queries_as_unseen(&mut get, action), GetAction::ReplicaResponse(_)));
}

/// Versions that arrive meanwhile are asked about too, and nobody is asked about a version twice.
#[test]
fn owner_is_queried_once_per_version() {
    let (mut get, _) = divergent_get();
    let GetAction::CheckDots(queries) = get.on_reply(C, GetReply::Object(written(2, 1).into())) else {
        panic!("nobody is asked")
    };
    let (first, second) = (Dot::new(Actor(1), 1), Dot::new(Actor(2), 1));
    let query = |node, dots: &[Dot]| DotQuery { node, dots: dots.to_vec() };
    assert_eq!(queries, [query(A, &[second]), query(B, &[second]), query(C, &[first])]);
    assert_eq!(get.on_dots_checked(A, empty_reply(), &[second]), GetAction::Wait);
    assert_eq!(get.on_dots_checked(C, empty_reply(), &[]), GetAction::Wait);
    assert_eq!(get.on_dots_checked(B, empty_reply(), &[]), GetAction::Wait, "it was asked twice");
    let GetAction::ReplicaResponse(object) = get.on_dots_checked(B, empty_reply(), &[]) else {
        panic!("no answer")
    };
    assert_eq!(object.versions().dots().collect::<Vec<_>>(), [first]);
}

/// A session is satisfied by what is in the answer, and not by a replica whose reply does not count in the end.
#[test]
fn get_includes_all_versions_seen_by_session() {
    let known: Context = [Dot::new(Actor(1), 1)].into_iter().collect();
    let mut get = GetFsm::new(&quorum_sets(2), 0);
    get.require_session(known.clone());
    assert_eq!(get.on_reply(B, empty_reply()), GetAction::Wait);
    assert_eq!(get.on_reply(C, empty_reply()), GetAction::Wait, "two of three, and neither has it");
    let GetAction::CheckDots(_) = get.on_reply(A, GetReply::Object(written(1, 1).into())) else {
        panic!("nobody is asked")
    };
    // A replica that has seen it replaced will do as well.
    let mut seen = GetFsm::new(&quorum_sets(2), 0);
    seen.require_session(known.clone());
    seen.on_reply(B, empty_reply());
    let extras = ReplyExtras { seen: known.clone(), ..ReplyExtras::default() };
    assert!(matches!(seen.on_reply_with(C, empty_reply(), extras), GetAction::ReplicaResponse(_)));
    // A vector entry is more than its last dot: a replica that knows only that dot may lack others.
    let mut entry = GetFsm::new(&quorum_sets(2), 0);
    let mut up_to = Context::new();
    up_to.advance(Actor(1), 2);
    entry.require_session(up_to);
    for node in [A, B] {
        entry.on_reply(node, GetReply::Object(written(1, 2).into()));
    }
    assert_eq!(entry.on_reply(C, GetReply::Object(written(1, 2).into())), GetAction::SessionNotSatisfied);
    // Nobody has it: others may be asked, and then the get has failed.
    let mut behind = GetFsm::new(&quorum_sets(2), 0);
    behind.require_session(known);
    for node in [A, B] {
        behind.on_reply(node, empty_reply());
    }
    assert_eq!(behind.on_reply(C, empty_reply()), GetAction::SessionNotSatisfied);
    assert!(behind.add_observer(F) && !behind.add_observer(F));
    assert_eq!(behind.on_deadline(), GetAction::SessionNotSatisfied);
    // A replica that had it, and then does not answer a question, takes it away again.
    let mut lost = GetFsm::new(&quorum_sets(2), 0);
    lost.require_session([Dot::new(Actor(1), 1)].into_iter().collect());
    lost.on_reply(A, GetReply::Object(written(1, 1).into()));
    let GetAction::CheckDots(_) = lost.on_reply(B, GetReply::Object(written(2, 1).into())) else {
        panic!("nobody is asked")
    };
    lost.on_reply(C, GetReply::Object(written(2, 1).into()));
    assert!(!matches!(lost.on_deadline(), GetAction::ReplicaResponse(_)));
}

/// After the deadline nobody is asked any more, and replicas that still owe an answer to a question do not count.
#[test]
fn no_query_is_sent_after_deadline() {
    let mut get = GetFsm::new(&quorum_sets(2), 0);
    get.allow_fallbacks(1);
    get.on_reply(A, GetReply::Object(written(1, 1).into()));
    get.on_reply(B, GetReply::Ineligible(Object::new().into(), ReplicaError::Recovering));
    assert!(get.assign_fallback(position(0, 1), F));
    let GetAction::CheckDots(_) = get.on_reply(C, empty_reply()) else { panic!("nobody is asked") };
    get.on_reply(F, GetReply::Object(written(2, 1).into()));
    assert!(matches!(get.on_deadline(), GetAction::ReplicaResponse(_) | GetAction::Fail(_)));
}

/// If only fallbacks count, an owner that does not is all there is to ask. It may as well be silent.
#[test]
fn ineligible_owner_still_receives_dot_queries() {
    let dot = Dot::new(Actor(1), 1);
    for times_out in [false, true] {
        let mut get = GetFsm::new(&quorum_sets(2), 0);
        get.allow_fallbacks(2);
        for node in [A, B] {
            get.on_reply(node, GetReply::Failed(ReplicaError::Down));
        }
        get.on_reply(C, GetReply::Ineligible(Object::new().into(), ReplicaError::Recovering));
        for (index, node) in [(0, F), (1, NodeId(10))] {
            assert!(get.assign_fallback(position(0, index), node));
        }
        get.on_reply(F, GetReply::Object(written(1, 1).into()));
        let GetAction::CheckDots(queries) = get.on_reply(NodeId(10), empty_reply()) else {
            panic!("nobody is asked")
        };
        assert_eq!(queries, [DotQuery { node: C, dots: vec![dot] }]);
        let reply = match times_out {
            true => GetReply::Failed(ReplicaError::Timeout),
            false => GetReply::Ineligible(Object::new().into(), ReplicaError::Recovering),
        };
        let GetAction::ReplicaResponse(object) = get.on_dots_checked(C, reply, &[dot]) else {
            panic!("no answer")
        };
        assert_eq!(object.versions().is_live(dot), times_out);
    }
}

/// Without an answer to the question, the first reply is half of what is needed.
#[test]
fn owner_with_failed_dot_query_is_excluded_from_quorum() {
    let (mut get, _) = divergent_get();
    assert_eq!(
        get.on_dots_checked(A, GetReply::Failed(ReplicaError::Timeout), &[]),
        GetAction::Wait,
        "it was not asked"
    );
    assert_eq!(get.on_dots_checked(B, GetReply::Failed(ReplicaError::Timeout), &[]), GetAction::Wait);
    let action = get.on_reply(C, GetReply::Object(written(1, 1).into()));
    assert!(matches!(action, GetAction::ReplicaResponse(_)), "two of three");
    let (mut get, _) = divergent_get();
    assert!(matches!(get.on_deadline(), GetAction::Fail(_)));
}
