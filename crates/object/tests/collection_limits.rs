//! Checks the numbers of members in `docs/limits.md`, by extrapolating from small collections.

use bytes::Bytes;
use gramme_object::limits::MAX_COLLECTION_BYTES;
use gramme_object::{
    Command, CommandContext, CommandOutcome, Freshness, Mutation, NewVersion, Object, Score, TimeBounds,
    Timestamp, WriteOp,
};
use gramme_vclock::{Actor, Dot};

const NOW_MS: u64 = 1_700_000_000_000;

type MemberCommand = fn(Bytes) -> Command;

/// Returns the size of a collection after each of `writes` has been applied to all its members.
fn size(members: usize, writes: &[MemberCommand]) -> usize {
    let mut object = Object::new();
    for (counter, write) in (1..).zip(writes) {
        let stamp = Timestamp::from_millis(NOW_MS + counter);
        let context = CommandContext {
            time: TimeBounds::exact(NOW_MS + counter),
            new_version: NewVersion { dot: Dot::new(Actor(1), counter), stamp, random: 1 },
            node: 1,
            freshness: Freshness::Partial,
            is_replicated: true,
            stable_before_ms: 0,
            delivered_before_ms: 0,
            cluster_version: gramme_base::ClusterVersion::LATEST,
            ttl: 0,
            ttl_start_ms: 0,
            max_collection_bytes: MAX_COLLECTION_BYTES,
            max_string_bytes: MAX_COLLECTION_BYTES,
            patches: None,
        };
        let commands = (0..members).map(|number| write(format!("user:{number:06}").into())).collect();
        let outcome = object.apply_commands(&Mutation::new(WriteOp::Commands(commands)), context);
        let Ok(CommandOutcome::Changed(result, _)) = outcome else { panic!("the key should change") };
        object = result.state;
    }
    object.collection_bytes()
}

#[test]
fn documented_numbers_of_members_fit() {
    let thousands = |writes: &[MemberCommand]| {
        let member_bytes = (size(60, writes) - size(30, writes)) / 30;
        [MAX_COLLECTION_BYTES, 4 << 20].map(|limit| limit / member_bytes / 1_000)
    };
    let add: MemberCommand = |name| Command::AddMembers([name].into());
    let set_field: MemberCommand = |name| Command::SetFields([(name, vec![b'v'; 100].into())].into());
    let set_score: MemberCommand = |name| Command::set_scores(vec![(name, Score::from(1))]);
    let increment: MemberCommand = |name| Command::increment_score(name, Score::from(1));
    assert_eq!(thousands(&[add]), [645, 161]);
    assert_eq!(thousands(&[set_field]), [132, 33]);
    assert_eq!(thousands(&[set_score]), [479, 119]);
    assert_eq!(thousands(&[set_score, increment]), [266, 66]);
}
