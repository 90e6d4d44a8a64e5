//! Counters, hashes and sets, without a node.

use bytes::Bytes;
use gramme_object::{
    Command, CommandContext, CommandError, CommandOutcome, ConflictResolution, Content, Expiry, Freshness,
    Mutation, MutationError, NewVersion, Object, Replies, TimeBounds, Timestamp, Value, WriteOp,
};
use gramme_vclock::{Actor, Dot};

/// Three copies of a key, and their common clock.
#[derive(Default)]
struct Replicas {
    objects: [Object; 3],
    now: u64,
    writes: u64,
}

impl Replicas {
    fn run(&mut self, at: usize, commands: &[Command]) -> Result<Replies, MutationError> {
        self.writes += 1;
        let (dot, timestamp) = (
            Dot::new(Actor(at as u64), self.writes),
            Timestamp(Timestamp::from_millis(self.now).0 + self.writes),
        );
        let (time, new_version) =
            (TimeBounds::exact(self.now), NewVersion { dot, stamp: timestamp, random: 0 });
        let command_context = CommandContext {
            time,
            new_version,
            freshness: Freshness::Quorum,
            stable_before_ms: 0,
            ttl: 0,
            max_collection_bytes: 1_000,
        };
        match self.objects[at]
            .apply_commands(&Mutation::new(WriteOp::Commands(commands.to_vec())), command_context)?
        {
            CommandOutcome::NeedsQuorumRead => panic!("it was read"),
            CommandOutcome::Unchanged(replies) => Ok(replies),
            CommandOutcome::Changed(result, replies) => {
                self.objects[at] = Object::decode(&result.state.encode().into()).expect("an object");
                Ok(replies)
            }
        }
    }

    fn merged(&self) -> Object {
        let mut all = Object::new();
        self.objects.iter().for_each(|object| all.merge(object));
        all
    }
}

fn render_visible(object: &Object, now: u64) -> String {
    let visible = object
        .clone()
        .visible(ConflictResolution::CrdtMerge, TimeBounds::exact(now))
        .expect("a certain time");
    let Some(sibling) = visible.versions().values().find(|sibling| !sibling.is_tombstone()) else {
        return String::new();
    };
    let pair = |name: &[u8], value: &[u8]| format!("{}={}", name.escape_ascii(), value.escape_ascii());
    let mut parts: Vec<String> = match sibling.content.as_ref().expect("a value").value() {
        Value::String(content) => vec![pair(b"value", &content.body())],
        Value::Hash(fields) => fields.iter().map(|(field, value)| pair(field, value)).collect(),
        Value::Set(members) => members.iter().map(|member| pair(member, b"0")).collect(),
    };
    parts.extend(
        sibling.expires_at_ms.filter(|expires| *expires < 1_000).map(|expires| format!("~={expires}")),
    );
    parts.join(" ")
}

fn command(step: &str) -> Command {
    let named = |kind: &str, number: &str| Bytes::from(format!("{kind}{number}"));
    let after = |millis: &str| Expiry::After(millis.parse().expect("a number"));
    let content = |value: &str| Content::from_body(value.as_bytes());
    match step.split(' ').collect::<Vec<_>>()[..] {
        ["set", value] => Command::set(content(value), Expiry::Never),
        ["set", value, millis] => Command::set(content(value), after(millis)),
        ["getset0"] => Command::Set {
            content: content("0"),
            expiry: Some(Expiry::Never),
            if_exists: None,
            return_previous: true,
        },
        ["del"] => Command::Delete,
        ["getdel"] => Command::GetDel,
        ["incr", field] => Command::Increment { field: (field != "0").then(|| named("f", field)), by: 1 },
        ["expire", millis] => Command::expire(after(millis)),
        ["persist"] => Command::expire(Expiry::Never),
        ["hset", field, value] => Command::SetFields(vec![(named("f", field), named("", value))]),
        ["hdel", field] => Command::RemoveFields(vec![named("f", field)]),
        ["sadd", member] => Command::AddMembers(vec![named("m", member)]),
        ["srem", member] => Command::RemoveMembers(vec![named("m", member)]),
        _ => panic!("{step}"),
    }
}

fn play(steps: &str) -> Replicas {
    let mut replicas = Replicas { now: 100, ..Replicas::default() };
    for (at, step) in steps.split(',').filter_map(|step| step.split_once(' ')) {
        let number = |word: &str| word.parse::<usize>().expect("a number");
        match step.split_once(' ') {
            Some(("wait", millis)) => replicas.now += number(millis) as u64,
            Some(("merge", from)) => {
                let other = replicas.objects[number(from)].clone();
                replicas.objects[number(at)].merge(&other);
            }
            _ => drop(replicas.run(number(at), &[command(step)]).expect("within the limits")),
        }
    }
    replicas
}

/// The rules were designed with a model. It has drawn these histories, and says what is shown 0, 3 and 9 ms after each.
#[test]
fn histories_match_model_with_and_without_gc() {
    for line in include_str!("golden/histories.txt").lines() {
        let (steps, expected) = line.split_once(" => ").expect("an outcome");
        let replicas = play(steps);
        for object in [replicas.merged(), replicas.merged().gc_crdt(replicas.now)] {
            assert_eq!(
                [0, 3, 9].map(|later| render_visible(&object, replicas.now + later)).join(";"),
                expected,
                "{steps}"
            );
        }
    }
}

#[test]
fn plain_strings_and_tombstones_are_not_stored_as_crdt_state() {
    for (steps, is_crdt) in
        [("0 sadd 1,0 set 5 9", false), ("0 incr 0,0 del", false), ("0 set 5,0 expire 9", true)]
    {
        let object = play(steps).merged();
        assert_eq!(object.siblings()[0].1.content.as_ref().is_some_and(Content::is_crdt), is_crdt, "{steps}");
    }
}

#[test]
fn crdt_encoding_matches_golden_file() {
    let object = play("0 set 5 9,0 incr 0,0 getdel,1 hset 1 a,1 incr 2,2 sadd 1").merged();
    let hex: String = object.encode().iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(hex, include_str!("golden/tables-1.hex").trim());
}

#[test]
fn delete_removes_unobserved_older_writes() {
    assert_eq!(render_visible(&play("0 hset 1 ann,1 del").merged(), 100), "");
}

#[test]
fn sum_of_concurrent_increments_saturates() {
    let (mut replicas, increment_max) = (play(""), [Command::Increment { field: None, by: i64::MAX }]);
    let replies = [0, 1, 1].map(|at| replicas.run(at, &increment_max));
    assert_eq!(replies[2], Ok(vec![Err(CommandError::Overflow)]));
    assert_eq!(render_visible(&replicas.merged(), 100), format!("value={}", i64::MAX));
}

#[test]
fn set_over_size_limit_can_only_shrink() {
    let long = "x".repeat(600);
    let mut replicas = play(&format!("0 sadd 1{long},1 sadd 2{long},1 sadd 3,0 merge 1"));
    assert_eq!(replicas.run(0, &[command("sadd 4")]), Err(MutationError::TooLarge { limit: 1_000 }));
    assert!(replicas.run(0, &[command("srem 3")]).is_ok());
}

#[test]
fn key_is_writable_and_expires_after_clock_rollback() {
    let mut replicas = play("0 wait 3600000,0 set 5,0 incr 0,1 merge 0");
    replicas.now = 200;
    replicas.run(1, &[command("incr 0"), command("expire 9")]).expect("a write");
    assert_eq!([200, 209].map(|now| render_visible(&replicas.merged(), now)), ["value=7 ~=209", ""]);
}
