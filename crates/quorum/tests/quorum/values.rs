//! Tests of gets in which replicas omit large values.

use gramme_object::{Content, PartialObject};

use super::*;

const V: Dot = Dot::new(Actor(1), 1);

/// Returns an object with one version whose value is 100 bytes long.
fn full(dot: Dot) -> Object {
    let content = Some(Content::from_body(&[dot.actor.0 as u8; 100]));
    let sibling = Sibling {
        timestamp: Timestamp(dot.counter),
        write_id: dot.actor.0,
        expires_at_ms: None,
        content,
        origin: Default::default(),
        strict: None,
    };
    Object::from_write(&Context::new(), dot, sibling)
}

fn without_values(object: &Object) -> PartialObject {
    object.omit_large_values(8, &[]).unwrap_or_else(|| object.clone().into())
}

fn reply_without_values(get: &mut GetFsm, from: NodeId, object: &Object) -> GetAction {
    get.on_reply(from, GetReply::Object(without_values(object)))
}

/// Returns `true` if every version has its real value rather than a placeholder.
fn has_all_values(object: &Object) -> bool {
    object
        .siblings()
        .iter()
        .all(|(dot, sibling)| Some(sibling) == full(*dot).siblings().first().map(|(_, s)| s))
}

fn fetch_action(node: NodeId, dots: &[Dot]) -> GetAction {
    GetAction::FetchValues(vec![DotQuery { node, dots: dots.to_vec() }])
}

#[test]
fn omitted_value_sent_by_other_owner_is_not_requested() {
    let mut get = GetFsm::new(&quorum_sets(2), 0);
    assert_eq!(reply_without_values(&mut get, B, &full(V)), GetAction::Wait);
    assert_eq!(reply_without_values(&mut get, C, &full(V)), GetAction::WaitForValue);
    assert_eq!(get.on_reply(A, GetReply::Object(full(V).into())), GetAction::Respond(Whole(full(V))));
    assert!(get.is_complete() && get.read_repairs().is_empty());
}

/// A replica that is low on disk space purges a collection, but has missed the patch that removed its expiry.
#[test]
fn value_purged_by_one_replica_is_fetched_from_another() {
    let mut purged = full(V);
    purged.purge_all();
    let mut get = GetFsm::new(&quorum_sets(2), 0);
    get.on_reply(A, GetReply::Object(purged.clone().into()));
    assert_eq!(reply_without_values(&mut get, B, &full(V)), GetAction::WaitForValue);
    assert!(!get.has_received(A, V) && get.has_received(B, V));
    assert_eq!(get.on_value_timeout(), fetch_action(B, &[V]));
    // If B has purged the value too by now, its placeholder must not become the value.
    assert_eq!(
        get.on_values(B, GetReply::Object(purged.clone().into()), &[], &ReplyExtras::default()),
        GetAction::Respond(Whole(purged))
    );
}

#[test]
fn missing_value_is_requested_after_timeout() {
    let mut get = GetFsm::new(&quorum_sets(2), 0);
    reply_without_values(&mut get, B, &full(V));
    assert_eq!(reply_without_values(&mut get, C, &full(V)), GetAction::WaitForValue);
    assert_eq!(get.on_value_timeout(), fetch_action(B, &[V]));
    assert_eq!(
        get.on_values(B, GetReply::Object(full(V).into()), &[], &ReplyExtras::default()),
        GetAction::Respond(Whole(full(V)))
    );
}

#[test]
fn missing_value_is_requested_immediately_after_last_reply() {
    let mut get = GetFsm::new(&quorum_sets(2), 0);
    reply_without_values(&mut get, B, &full(V));
    reply_without_values(&mut get, C, &full(V));
    assert_eq!(get.on_reply(A, GetReply::Failed(ReplicaError::Overloaded)), fetch_action(B, &[V]));
    // A failed fetch discards B's first reply too, which leaves too few replies for R.
    let action = get.on_values(B, GetReply::Failed(ReplicaError::Timeout), &[], &ReplyExtras::default());
    assert!(matches!(action, GetAction::Fail(_)), "{action:?}");
}

#[test]
fn failed_value_request_goes_to_next_replica() {
    let mut get = GetFsm::new(&quorum_sets(1), 0);
    reply_without_values(&mut get, B, &full(V));
    reply_without_values(&mut get, C, &full(V));
    assert_eq!(get.on_value_timeout(), fetch_action(B, &[V]));
    assert_eq!(
        get.on_values(B, GetReply::Failed(ReplicaError::Timeout), &[], &ReplyExtras::default()),
        fetch_action(C, &[V])
    );
    assert_eq!(
        get.on_values(C, GetReply::Object(full(V).into()), &[], &ReplyExtras::default()),
        GetAction::Respond(Whole(full(V)))
    );
}

/// The owner that should send the value hangs, and so does the first replica that it is fetched from.
#[test]
fn slow_value_request_is_repeated_at_next_replica() {
    let mut get = GetFsm::new(&quorum_sets(1), 0);
    reply_without_values(&mut get, B, &full(V));
    reply_without_values(&mut get, C, &full(V));
    assert_eq!(get.on_value_timeout(), fetch_action(B, &[V]));
    assert_eq!(get.on_value_timeout(), fetch_action(C, &[V]));
    assert_eq!(
        get.on_value_timeout(),
        GetAction::FetchValues(Vec::new()),
        "the third replica has yet to reply"
    );
    assert_eq!(
        get.on_values(C, GetReply::Object(full(V).into()), &[], &ReplyExtras::default()),
        GetAction::Respond(Whole(full(V)))
    );
    assert!(!get.is_complete(), "A has not replied");
    assert_eq!(get.on_deadline(), GetAction::Finished);
}

/// The version is deleted, and its tombstone collected, between the first reply and the value fetch.
#[test]
fn omitted_value_deleted_concurrently_reads_as_not_found() {
    let mut get = GetFsm::new(&quorum_sets(2), 0);
    reply_without_values(&mut get, B, &full(V));
    reply_without_values(&mut get, C, &full(V));
    assert_eq!(get.on_reply(A, GetReply::Failed(ReplicaError::Overloaded)), fetch_action(B, &[V]));
    let action = get.on_values(B, empty_reply(), &[V], &ReplyExtras::default());
    let GetAction::Respond(Whole(object)) = action else { panic!("{action:?}") };
    assert!(object.versions().is_empty() && object.context().covers(V));
}

/// The version is superseded between the first reply and the value fetch.
#[test]
fn omitted_value_superseded_concurrently_reads_as_new_version() {
    let mut get = GetFsm::new(&quorum_sets(1), 0);
    let next = Dot::new(Actor(2), 1);
    reply_without_values(&mut get, B, &full(V));
    get.on_value_timeout();
    let mut newer = full(next);
    newer.merge(&Object::from_write(&[V].into_iter().collect(), next, full(next).siblings()[0].1.clone()));
    let GetAction::Respond(Whole(object)) =
        get.on_values(B, GetReply::Object(newer.into()), &[V], &ReplyExtras::default())
    else {
        panic!("expected a response")
    };
    assert_eq!(object.versions().dots().collect::<Vec<_>>(), [next]);
    assert!(has_all_values(&object));
}

/// The replica loses the row between its first reply and the value fetch.
#[test]
fn lost_value_is_not_returned_as_empty() {
    let mut get = GetFsm::new(&quorum_sets(1), 0);
    reply_without_values(&mut get, B, &full(V));
    get.on_value_timeout();
    assert_eq!(get.on_values(B, empty_reply(), &[], &ReplyExtras::default()), GetAction::Wait);
    assert_eq!(get.on_reply(A, empty_reply()), GetAction::Respond(Whole(Object::new())));
}

#[test]
fn value_is_neither_fetched_nor_repaired_after_response() {
    let mut get = GetFsm::new(&quorum_sets(1), 0);
    assert_eq!(get.on_reply(A, empty_reply()), GetAction::Respond(Whole(Object::new())));
    reply_without_values(&mut get, B, &full(V));
    assert_eq!(reply_without_values(&mut get, C, &full(V)), GetAction::Finished);
    assert_eq!(get.read_repairs(), []);
}

#[test]
fn value_in_late_reply_is_repaired() {
    let mut get = GetFsm::new(&quorum_sets(1), 0);
    get.on_reply(A, empty_reply());
    reply_without_values(&mut get, B, &full(V));
    assert_eq!(get.on_reply(C, GetReply::Object(full(V).into())), GetAction::Finished);
    assert_eq!(
        get.read_repairs(),
        [gramme_quorum::ReadRepair { node: A, position: position(0, 0), object: full(V) }]
    );
}

/// The owner receives the version between its first reply and the dot query.
#[test]
fn value_omitted_from_dot_check_is_fetched() {
    let mut get = GetFsm::new(&quorum_sets(2), 0);
    get.on_reply(A, empty_reply());
    assert!(matches!(reply_without_values(&mut get, B, &full(V)), GetAction::CheckDots(_)));
    reply_without_values(&mut get, C, &full(V));
    let reply = GetReply::Object(without_values(&full(V)));
    assert_eq!(get.on_dots_checked(A, reply, &[], &ReplyExtras::default()), fetch_action(A, &[V]));
    let action = get.on_values(A, GetReply::Object(full(V).into()), &[], &ReplyExtras::default());
    assert_eq!(action, GetAction::Respond(Whole(full(V))));
}

#[test]
fn value_that_was_received_is_not_lost_to_later_omission() {
    let mut get = GetFsm::new(&quorum_sets(2), 0);
    let both = versions(0b11);
    get.on_reply(A, GetReply::Object(full(V).into()));
    assert!(matches!(reply_without_values(&mut get, B, &both), GetAction::CheckDots(_)));
    get.on_reply(C, GetReply::Failed(ReplicaError::Down));
    let reply = GetReply::Object(without_values(&full(V)));
    let other = Dot::new(Actor(2), 1);
    assert_eq!(get.on_dots_checked(A, reply, &[], &ReplyExtras::default()), fetch_action(B, &[other]));
    let stripped = both.omit_large_values(8, &[other]).expect("a large value");
    assert_eq!(
        get.on_values(B, GetReply::Object(stripped), &[], &ReplyExtras::default()),
        GetAction::Respond(Whole(both))
    );
}

/// A simulated replica: `(bitmask of four versions, is quorum-eligible, omits values, replies to
/// follow-ups)`.
type Replica = (u8, bool, bool, bool);

fn versions(bits: u8) -> Object {
    let mut object = Object::new();
    for at in (0..4).filter(|at| bits >> at & 1 == 1) {
        object.merge(&full(Dot::new(Actor(at + 1), 1)));
    }
    object
}

fn reply(object: PartialObject, is_eligible: bool) -> GetReply {
    if is_eligible {
        GetReply::Object(object)
    } else {
        GetReply::Ineligible(object, ReplicaError::Recovering)
    }
}

proptest! {
    /// For any replica behavior and reply order, the get terminates and never returns or repairs a version
    /// without its value.
    #[test]
    fn no_version_is_returned_or_repaired_without_value(
        replicas in prop::array::uniform3((0_u8..16, prop::bool::weighted(0.8), any::<bool>(), any::<bool>())),
        order in Just(vec![A, B, C]).prop_shuffle(),
        required in 1_u8..=3,
        timeout_after in 0_usize..4,
    ) {
        let replica_of = |node: NodeId| -> Replica { replicas[node.0 as usize - 1] };
        let query_reply = |node| match replica_of(node) {
            (bits, is_eligible, _, true) => reply(versions(bits).into(), is_eligible),
            _ => GetReply::Failed(ReplicaError::Timeout),
        };
        let mut get = GetFsm::new(&quorum_sets(required), 0);
        let mut returned = None;
        let mut queue: Vec<GetAction> = Vec::new();
        for (at, node) in order.into_iter().enumerate() {
            if at == timeout_after {
                queue.push(get.on_value_timeout());
            }
            let (bits, is_eligible, omits_values, _) = replica_of(node);
            let object = if omits_values { without_values(&versions(bits)) } else { versions(bits).into() };
            queue.push(get.on_reply(node, reply(object, is_eligible)));
            while let Some(action) = queue.pop() {
                match action {
                    GetAction::CheckDots(queries) => for DotQuery { node, .. } in queries {
                        queue.push(get.on_dots_checked(node, query_reply(node), &[], &ReplyExtras::default()));
                    },
                    GetAction::FetchValues(queries) => for DotQuery { node, .. } in queries {
                        queue.push(get.on_values(node, query_reply(node), &[], &ReplyExtras::default()));
                    },
                    GetAction::Respond(Whole(object)) => {
                        prop_assert!(returned.replace(object).is_none());
                    }
                    _ => {}
                }
            }
        }
        if let GetAction::Respond(Whole(object)) = get.on_deadline() {
            returned = Some(object);
        }
        prop_assert!(get.has_responded() && get.is_complete());
        prop_assert!(returned.iter().all(has_all_values), "returned: {returned:?}");
        for repair in get.read_repairs() {
            prop_assert!(has_all_values(&repair.object));
        }
    }
}
