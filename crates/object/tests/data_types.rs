//! Counters, hashes and sets, without a node.

use bytes::Bytes;
use gramme_object::{
    Change, Command, CommandError, Content, Expiry, Knows, Minted, Mutation, Object, Occasion, Ran, Refusal,
    Replies, Resolution, Stamp, Time, Value,
};
use gramme_vclock::{Actor, Dot};

/// Three copies of a key, and their common clock.
#[derive(Default)]
struct Copies {
    objects: [Object; 3],
    now: u64,
    writes: u64,
}

impl Copies {
    fn run(&mut self, at: usize, commands: &[Command]) -> Result<Replies, Refusal> {
        self.writes += 1;
        let (dot, stamp) =
            (Dot::new(Actor(at as u64), self.writes), Stamp(Stamp::at_millis(self.now).0 + self.writes));
        let (time, minted) = (Time::at(self.now), Minted { dot, stamp, random: 0 });
        let occasion = Occasion { time, minted, knows: Knows::Quorum, settled: 0, ttl: 0, limit: 1_000 };
        match self.objects[at].run(&Mutation::new(Change::Commands(commands.to_vec())), occasion)? {
            Ran::Unread => panic!("it was read"),
            Ran::Unchanged(replies) => Ok(replies),
            Ran::Changed(mutated, replies) => {
                self.objects[at] = Object::decode(&mutated.state.encode().into()).expect("an object");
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

fn shown(object: &Object, now: u64) -> String {
    let shown = object.clone().shown(Resolution::Join, Time::at(now)).expect("a certain time");
    let Some(sibling) = shown.versions().values().find(|sibling| !sibling.is_tombstone()) else {
        return String::new();
    };
    let pair = |name: &[u8], value: &[u8]| format!("{}={}", name.escape_ascii(), value.escape_ascii());
    let mut parts: Vec<String> = match sibling.content.as_ref().expect("a value").value() {
        Value::String(content) => vec![pair(b"value", &content.body())],
        Value::Hash(fields) => fields.iter().map(|(field, value)| pair(field, value)).collect(),
        Value::Set(members) => members.iter().map(|member| pair(member, b"0")).collect(),
    };
    parts.extend(sibling.expires.filter(|expires| *expires < 1_000).map(|expires| format!("~={expires}")));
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
            returns: true,
        },
        ["del"] => Command::Delete,
        ["getdel"] => Command::Take,
        ["incr", field] => Command::Increment { field: (field != "0").then(|| named("f", field)), by: 1 },
        ["expire", millis] => Command::expire(after(millis)),
        ["persist"] => Command::expire(Expiry::Never),
        ["hset", field, value] => Command::SetFields(vec![(named("f", field), named("", value))]),
        ["hdel", field] => Command::RemoveFields(vec![named("f", field)]),
        ["sadd", member] => Command::Add(vec![named("m", member)]),
        ["srem", member] => Command::Remove(vec![named("m", member)]),
        _ => panic!("{step}"),
    }
}

fn play(steps: &str) -> Copies {
    let mut copies = Copies { now: 100, ..Copies::default() };
    for (at, step) in steps.split(',').filter_map(|step| step.split_once(' ')) {
        let number = |word: &str| word.parse::<usize>().expect("a number");
        match step.split_once(' ') {
            Some(("wait", millis)) => copies.now += number(millis) as u64,
            Some(("merge", from)) => {
                let other = copies.objects[number(from)].clone();
                copies.objects[number(at)].merge(&other);
            }
            _ => drop(copies.run(number(at), &[command(step)]).expect("within the limits")),
        }
    }
    copies
}

/// The rules were designed with a model. It has drawn these histories, and says what is shown 0, 3 and 9 ms after each.
#[test]
fn histories_end_as_in_the_model_whether_or_not_anything_is_forgotten() {
    for line in include_str!("golden/histories.txt").lines() {
        let (steps, wanted) = line.split_once(" => ").expect("an outcome");
        let copies = play(steps);
        for object in [copies.merged(), copies.merged().reclaimed_whole(copies.now)] {
            assert_eq!(
                [0, 3, 9].map(|later| shown(&object, copies.now + later)).join(";"),
                wanted,
                "{steps}"
            );
        }
    }
}

#[test]
fn strings_and_tombstones_are_stored_as_in_any_bucket() {
    for (steps, is_table) in
        [("0 sadd 1,0 set 5 9", false), ("0 incr 0,0 del", false), ("0 set 5,0 expire 9", true)]
    {
        let object = play(steps).merged();
        assert_eq!(
            object.siblings()[0].1.content.as_ref().is_some_and(Content::is_table),
            is_table,
            "{steps}"
        );
    }
}

#[test]
fn stored_form_stays() {
    let object = play("0 set 5 9,0 incr 0,0 getdel,1 hset 1 a,1 incr 2,2 sadd 1").merged();
    let hex: String = object.encode().iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(hex, include_str!("golden/tables-1.hex").trim());
}

#[test]
fn delete_ends_what_its_node_never_had() {
    assert_eq!(shown(&play("0 hset 1 ann,1 del").merged(), 100), "");
}

#[test]
fn sum_of_concurrent_increments_saturates() {
    let (mut copies, most) = (play(""), [Command::Increment { field: None, by: i64::MAX }]);
    let replies = [0, 1, 1].map(|at| copies.run(at, &most));
    assert_eq!(replies[2], Ok(vec![Err(CommandError::Overflow)]));
    assert_eq!(shown(&copies.merged(), 100), format!("value={}", i64::MAX));
}

#[test]
fn set_over_the_limit_can_only_shrink() {
    let long = "x".repeat(600);
    let mut copies = play(&format!("0 sadd 1{long},1 sadd 2{long},1 sadd 3,0 merge 1"));
    assert_eq!(copies.run(0, &[command("sadd 4")]), Err(Refusal::TooLarge { limit: 1_000 }));
    assert!(copies.run(0, &[command("srem 3")]).is_ok());
}

#[test]
fn key_can_be_written_and_expires_after_all_clocks_were_set_back() {
    let mut copies = play("0 wait 3600000,0 set 5,0 incr 0,1 merge 0");
    copies.now = 200;
    copies.run(1, &[command("incr 0"), command("expire 9")]).expect("a write");
    assert_eq!([200, 209].map(|now| shown(&copies.merged(), now)), ["value=7 ~=209", ""]);
}
