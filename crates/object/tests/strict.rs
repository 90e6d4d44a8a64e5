//! Tests the versions of strict keys: their encoding, their order, and commands on them.

use gramme_object::gramme_vclock::Actor;
use gramme_object::{
    Ballot, Command, Content, CrdtOutcome, Expiry, Mutation, Object, Rank, Reply, WriteOp, object_etag,
};

fn rank(round: u64, counter: u64) -> Rank {
    Rank { ballot: Ballot { round, actor: Actor(10 - round) }, counter }
}

/// Runs a command at `now_ms`, and returns its reply and whether it changed the key.
fn run(object: &mut Object, rank: Rank, now_ms: u64, command: Command) -> (Reply, bool) {
    let mutation = Mutation::new(WriteOp::Commands(vec![command]));
    let write =
        object.begin_strict_write(&mutation, now_ms, 0, 1 << 20, 1 << 20, 1).expect("no precondition");
    let (mut replies, is_changed) = match write.run_all(&mutation, |_, _| unreachable!()).expect("accepted") {
        CrdtOutcome::Changed(version, replies) => {
            *object = object.with_strict_write(rank, version, now_ms);
            (replies, true)
        }
        CrdtOutcome::Unchanged(replies) => (replies, false),
        CrdtOutcome::Open(..) => panic!("the write is not private"),
        CrdtOutcome::WantsCompleteRead { .. } => panic!("a strict key has one writer"),
    };
    (replies.remove(0).expect("valid command"), is_changed)
}

fn set(expiry: Expiry) -> Command {
    Command::set(Content::from_body(b"7"), expiry)
}

const INCR: Command = Command::Increment { field: None, by: 1 };

#[test]
fn strict_encoding_matches_golden_file() {
    let mut object = Object::new();
    run(&mut object, rank(1, 2), 1_000, set(Expiry::At(5_000)));
    let object = object.with_strict_rewrite(rank(3, 4), 2_000).expect("has a version");
    let hex: String = object.encode().iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(hex, include_str!("golden/strict-1.hex").trim());
    assert_eq!(Object::decode(&object.encode().into()), Ok(object));
}

#[test]
fn merge_keeps_highest_rank() {
    let mut low = Object::new();
    let mut high = Object::new();
    run(&mut low, rank(1, 9), 9_000, INCR);
    run(&mut high, rank(2, 1), 1_000, INCR);
    for (mut ours, theirs) in [(low.clone(), &high), (high.clone(), &low)] {
        ours.merge(theirs);
        assert_eq!(ours.siblings(), high.siblings());
    }
}

#[test]
fn rewrite_keeps_token_until_expiry() {
    let mut object = Object::new();
    run(&mut object, rank(1, 1), 1_000, set(Expiry::After(500)));
    let rewritten = object.with_strict_rewrite(rank(2, 1), 1_499).expect("has a version");
    assert_eq!(
        (object_etag(&rewritten.strict_view(0)), rewritten.rank()),
        (object_etag(&object.strict_view(0)), Some(rank(2, 1)))
    );
    let expired = object.with_strict_rewrite(rank(2, 1), 1_500).expect("has a version");
    assert_eq!((expired.has_value(), expired.token()), (false, Some(rank(2, 1))));
}

/// The clock of a later proposer may be far behind that of an earlier one.
#[test]
fn commands_do_not_depend_on_earlier_clocks() {
    let mut object = Object::new();
    run(&mut object, rank(1, 1), 900_000, set(Expiry::Never));
    assert_eq!(run(&mut object, rank(2, 1), 5_000, INCR), (Reply::Number(8), true));
    run(&mut object, rank(2, 2), 5_000, Command::expire(Expiry::After(100)));
    assert_eq!(object.next_expiry(), Some(5_100));
    assert_eq!(run(&mut object, rank(3, 1), 5_099, INCR), (Reply::Number(9), true));
    assert_eq!(run(&mut object, rank(3, 2), 5_100, INCR), (Reply::Number(1), true));
    assert_eq!(object.next_expiry(), None);
}

#[test]
fn deleted_key_is_a_plain_tombstone() {
    let mut object = Object::new();
    assert_eq!(run(&mut object, rank(1, 1), 1_000, Command::Delete), (Reply::Number(0), false));
    run(&mut object, rank(1, 1), 1_000, INCR);
    assert_eq!(run(&mut object, rank(1, 2), 1_000, Command::GetDel), (Reply::String(Some("1".into())), true));
    assert!(!object.has_value() && object.next_expiry().is_none());
}

#[test]
fn context_of_a_value_does_not_match_after_its_tombstone_is_collected() {
    let mut object = Object::new();
    run(&mut object, rank(1, 1), 1_000, set(Expiry::After(500)));
    let mut mutation = Mutation::new(WriteOp::Delete);
    mutation.condition.covered_by = Some(object.strict_context());
    let matches = |object: &Object, now_ms| {
        object.begin_strict_write(&mutation, now_ms, 0, 1 << 20, 1 << 20, 1).is_ok()
    };
    assert!(matches(&object.with_strict_rewrite(rank(2, 1), 1_000).expect("has a version"), 1_000));
    assert!(!matches(&object, 1_500), "the value has expired");
    assert!(!matches(&Object::new(), 1_000));
}
