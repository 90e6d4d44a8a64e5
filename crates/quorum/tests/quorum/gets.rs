//! Tests of gets with divergent owners and with session guarantees.

use super::*;

/// Returns a get in which A has returned a version and B an empty object, with the resulting dot queries.
fn divergent_get() -> (GetFsm, Vec<DotQuery>) {
    let mut get = GetFsm::new(&quorum_sets(2), 0);
    get.on_reply(A, GetReply::Object(written(1, 1).into()));
    let GetAction::CheckDots(queries) = get.on_reply(B, GetReply::Object(Object::new().into())) else {
        panic!("expected dot queries")
    };
    (get, queries)
}

#[test]
fn version_superseded_at_owner_is_not_returned() {
    let (mut get, queries) = divergent_get();
    let dots = vec![Dot::new(Actor(1), 1)];
    assert_eq!(queries, [DotQuery { node: B, dots: dots.clone() }]);
    assert_eq!(
        get.on_dots_checked(A, empty_reply(), &dots, &ReplyExtras::default()),
        GetAction::Wait,
        "A was not queried"
    );
    let GetAction::Respond(Whole(object)) =
        get.on_dots_checked(B, empty_reply(), &dots, &ReplyExtras::default())
    else {
        panic!("expected a response")
    };
    assert!(object.versions().is_empty() && object.context().covers(dots[0]));
    // The replica that still holds the version receives a read repair.
    assert_eq!(get.on_reply(C, GetReply::Object(Object::new().into())), GetAction::Finished);
    let repairs = get.read_repairs();
    assert_eq!(repairs.iter().map(|repair| repair.node).collect::<Vec<_>>(), [A]);
    assert!(repairs[0].object.versions().is_empty());
}

/// If a version was just superseded, the get returns the superseding version instead.
#[test]
fn response_contains_superseding_version_from_owner() {
    let (mut get, _) = divergent_get();
    let first = Dot::new(Actor(1), 1);
    let GetAction::Respond(Whole(object)) =
        get.on_dots_checked(B, GetReply::Object(written(2, 1).into()), &[first], &ReplyExtras::default())
    else {
        panic!("expected a response")
    };
    assert_eq!(object.versions().dots().collect::<Vec<_>>(), [Dot::new(Actor(2), 1)]);
}

/// An owner's report of superseded versions is discarded together with its reply if the owner fails later.
#[test]
fn superseded_dots_are_ignored_if_replica_fails_later() {
    let (mut get, _) = divergent_get();
    let first = Dot::new(Actor(1), 1);
    let third = Dot::new(Actor(3), 1);
    // C returns another version, so B receives a second dot query.
    let GetAction::CheckDots(_) = get.on_reply(C, GetReply::Object(written(3, 1).into())) else {
        panic!("expected dot queries")
    };
    // B returns the version that superseded the first one, and then stops responding.
    assert_eq!(
        get.on_dots_checked(B, GetReply::Object(written(2, 1).into()), &[first], &ReplyExtras::default()),
        GetAction::Wait
    );
    assert_eq!(get.on_dots_checked(A, empty_reply(), &[], &ReplyExtras::default()), GetAction::Wait);
    assert_eq!(get.on_dots_checked(C, empty_reply(), &[], &ReplyExtras::default()), GetAction::Wait);
    let action =
        get.on_dots_checked(B, GetReply::Failed(ReplicaError::Timeout), &[], &ReplyExtras::default());
    let GetAction::Respond(Whole(object)) = action else { panic!("{action:?}") };
    assert_eq!(object.versions().dots().collect::<Vec<_>>(), [first, third]);
}

/// An observer that later becomes a fallback is queried again, and its new reply counts toward R.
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
    assert_eq!(
        get.on_reply(F, GetReply::Object(written(1, 1).into())),
        GetAction::Wait,
        "an observer does not count toward R"
    );
    assert!(get.assign_fallback(position(0, 2), F) && get.is_pending(F));
    let action = get.on_reply(F, GetReply::Object(written(1, 1).into()));
    assert!(matches!(resolve_queries_as_unseen(&mut get, action), GetAction::Respond(_)));
}

/// Versions from later replies also trigger dot queries, but no owner is queried twice for one version.
#[test]
fn owner_is_queried_once_per_version() {
    let (mut get, _) = divergent_get();
    let GetAction::CheckDots(queries) = get.on_reply(C, GetReply::Object(written(2, 1).into())) else {
        panic!("expected dot queries")
    };
    let first = Dot::new(Actor(1), 1);
    let second = Dot::new(Actor(2), 1);
    let query = |node, dots: &[Dot]| DotQuery { node, dots: dots.to_vec() };
    assert_eq!(queries, [query(A, &[second]), query(B, &[second]), query(C, &[first])]);
    assert_eq!(get.on_dots_checked(A, empty_reply(), &[second], &ReplyExtras::default()), GetAction::Wait);
    assert_eq!(get.on_dots_checked(C, empty_reply(), &[], &ReplyExtras::default()), GetAction::Wait);
    assert_eq!(
        get.on_dots_checked(B, empty_reply(), &[], &ReplyExtras::default()),
        GetAction::Wait,
        "B has a second query pending"
    );
    let GetAction::Respond(Whole(object)) =
        get.on_dots_checked(B, empty_reply(), &[], &ReplyExtras::default())
    else {
        panic!("expected a response")
    };
    assert_eq!(object.versions().dots().collect::<Vec<_>>(), [first]);
}

/// A session is satisfied only by replies that are part of the result, not by a reply that is later
/// discarded.
#[test]
fn get_includes_all_versions_seen_by_session() {
    let known: Context = [Dot::new(Actor(1), 1)].into_iter().collect();
    let mut get = GetFsm::new(&quorum_sets(2), 0);
    get.require_session(known.clone());
    assert_eq!(get.on_reply(B, empty_reply()), GetAction::Wait);
    assert_eq!(
        get.on_reply(C, empty_reply()),
        GetAction::Wait,
        "R is reached, but the session's version is missing"
    );
    let GetAction::CheckDots(_) = get.on_reply(A, GetReply::Object(written(1, 1).into())) else {
        panic!("expected dot queries")
    };
    // A replica that has seen the version superseded also satisfies the session.
    let mut seen = GetFsm::new(&quorum_sets(2), 0);
    seen.require_session(known.clone());
    seen.on_reply(B, empty_reply());
    let extras = ReplyExtras { seen: known.clone(), ..ReplyExtras::default() };
    assert!(matches!(seen.on_reply_with(C, empty_reply(), extras), GetAction::Respond(_)));
    // A vector entry also covers earlier dots, which a replica with only the last dot may lack.
    let mut entry = GetFsm::new(&quorum_sets(2), 0);
    let mut up_to = Context::new();
    up_to.advance(Actor(1), 2);
    entry.require_session(up_to);
    for node in [A, B] {
        entry.on_reply(node, GetReply::Object(written(1, 2).into()));
    }
    assert_eq!(entry.on_reply(C, GetReply::Object(written(1, 2).into())), GetAction::SessionNotSatisfied);
    // No owner has the version: observers may be queried, and then the get fails.
    let mut behind = GetFsm::new(&quorum_sets(2), 0);
    behind.require_session(known);
    for node in [A, B] {
        behind.on_reply(node, empty_reply());
    }
    assert_eq!(behind.on_reply(C, empty_reply()), GetAction::SessionNotSatisfied);
    assert!(behind.add_observer(F) && !behind.add_observer(F));
    assert_eq!(behind.on_deadline(), GetAction::SessionNotSatisfied);
    // If the only replica with the version fails a dot query, the session is no longer satisfied.
    let mut lost = GetFsm::new(&quorum_sets(2), 0);
    lost.require_session([Dot::new(Actor(1), 1)].into_iter().collect());
    lost.on_reply(A, GetReply::Object(written(1, 1).into()));
    let GetAction::CheckDots(_) = lost.on_reply(B, GetReply::Object(written(2, 1).into())) else {
        panic!("expected dot queries")
    };
    lost.on_reply(C, GetReply::Object(written(2, 1).into()));
    assert!(!matches!(lost.on_deadline(), GetAction::Respond(_)));
}

/// After the deadline, no dot queries are sent, and replicas with pending queries do not count toward R.
#[test]
fn no_query_is_sent_after_deadline() {
    let mut get = GetFsm::new(&quorum_sets(2), 0);
    get.allow_fallbacks(1);
    get.on_reply(A, GetReply::Object(written(1, 1).into()));
    get.on_reply(B, GetReply::Ineligible(Object::new().into(), ReplicaError::Recovering));
    assert!(get.assign_fallback(position(0, 1), F));
    let GetAction::CheckDots(_) = get.on_reply(C, empty_reply()) else { panic!("expected dot queries") };
    get.on_reply(F, GetReply::Object(written(2, 1).into()));
    assert!(matches!(get.on_deadline(), GetAction::Respond(_) | GetAction::Fail(_)));
}

/// If only fallbacks are quorum-eligible, an ineligible owner still receives the dot query, and may time out.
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
            panic!("expected dot queries")
        };
        assert_eq!(queries, [DotQuery { node: C, dots: vec![dot] }]);
        let reply = match times_out {
            true => GetReply::Failed(ReplicaError::Timeout),
            false => GetReply::Ineligible(Object::new().into(), ReplicaError::Recovering),
        };
        let GetAction::Respond(Whole(object)) =
            get.on_dots_checked(C, reply, &[dot], &ReplyExtras::default())
        else {
            panic!("expected a response")
        };
        assert_eq!(object.versions().is_live(dot), times_out);
    }
}

/// An owner's first reply counts toward R only if the owner also replies to its dot query.
#[test]
fn owner_with_failed_dot_query_is_excluded_from_quorum() {
    let (mut get, _) = divergent_get();
    assert_eq!(
        get.on_dots_checked(A, GetReply::Failed(ReplicaError::Timeout), &[], &ReplyExtras::default()),
        GetAction::Wait,
        "A was not queried"
    );
    assert_eq!(
        get.on_dots_checked(B, GetReply::Failed(ReplicaError::Timeout), &[], &ReplyExtras::default()),
        GetAction::Wait
    );
    let action = get.on_reply(C, GetReply::Object(written(1, 1).into()));
    assert!(matches!(action, GetAction::Respond(_)), "A and C reach R");
    let (mut get, _) = divergent_get();
    assert!(matches!(get.on_deadline(), GetAction::Fail(_)));
}
