//! Tests of touches that are concurrent with other writes.

use gramme_object::{
    BucketPolicy, Content, Expiry, Mutation, NewVersion, Object, TimeBounds, Timestamp, WriteOp,
};
use gramme_vclock::{Actor, Dot};

const NOW: TimeBounds = TimeBounds::exact(1_000_000);
const POLICY: BucketPolicy = BucketPolicy { allow_mult: true, max_siblings: 100, ttl: 0 };

fn apply(state: &Object, mutation: Mutation, actor: u64, counter: u64) -> Object {
    let dot = Dot::new(Actor(actor), counter);
    let timestamp = Timestamp::from_millis(1_000_000);
    state
        .apply(mutation, POLICY, NOW, || NewVersion { dot, stamp: timestamp, random: 7 })
        .expect("write is accepted")
        .state
}

fn touch(expires_at: u64) -> Mutation {
    Mutation { expiry: Expiry::At(expires_at), ..Mutation::new(WriteOp::Touch) }
}

fn session() -> Object {
    apply(&Object::new(), Mutation::new(WriteOp::Put(Content::from_body(b"user"))), 1, 1)
}

#[test]
fn concurrent_touches_keep_later_expiry_and_remain_touchable() {
    let session = session();
    let one = apply(&session, touch(1_090_000), 1, 2);
    let other = apply(&session, touch(1_060_000), 2, 1);
    for (mut ours, theirs) in [(one.clone(), &other), (other.clone(), &one)] {
        ours.merge(theirs);
        assert_eq!((ours.siblings().len(), ours.next_expiry()), (1, Some(1_090_000)));
        assert_eq!(apply(&ours, touch(1_050_000), 1, 3).next_expiry(), Some(1_050_000));
    }
}

#[test]
fn delete_wins_over_concurrent_touch() {
    let session = session();
    let mut touched = apply(&session, touch(1_090_000), 1, 2);
    let deleted = apply(&session, Mutation::new(WriteOp::Delete), 2, 1);
    touched.merge(&deleted);
    assert!(!touched.has_value());
}
