//! Tests of CRDT counters, hashes, sets and sorted sets that run without a node.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use gramme_base::ClusterVersion;
use gramme_object::{
    BitField, BitOperation, Command, CommandContext, CommandError, CommandOutcome, ConflictResolution,
    Content, Expiry, Float, Freshness, HyperLogLog, IncomingObject, Key, MemberRange, Mutation,
    MutationError, NewVersion, Object, Overflow, PatchPolicy, Projection, REDIS_TYPE, ReadObject, Replies,
    Reply, Score, ScoreBound, ScoreCondition, TimeBounds, Timestamp, Value, ValueView, WriteOp,
};
use gramme_vclock::{Actor, Dot};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// Three replicas of one key with a shared clock.
#[derive(Clone, Default)]
struct Replicas {
    objects: [Object; 3],
    now: u64,
    writes: u64,
    /// The number of times that each replica's node has restarted.
    restarts: [u64; 3],
    freshness: Option<Freshness>,
    /// The time of the oldest write that has reached no replica, if there is one.
    undelivered_since: Option<u64>,
    /// The bucket's default TTL in seconds.
    ttl: u32,
    /// The expiry that each write sets after its commands.
    expiry: Option<Expiry>,
    /// Whether all writes within a millisecond get the same timestamp, unless one observes the other.
    has_ties: bool,
    /// Whether writes to collections of any size create patches.
    has_patches: bool,
    /// The size limit of a collection, if it is not 1,000 bytes.
    max_bytes: Option<usize>,
    /// Whether the replicas other than the first do not lead, and so do not fold concurrent bases.
    keeps_several_bases: bool,
    absorb_percent: usize,
    /// The cluster version, if it is not the latest.
    cluster_version: Option<ClusterVersion>,
}

impl Replicas {
    fn run(&mut self, at: usize, commands: &[Command]) -> Result<Replies, MutationError> {
        self.writes += 1;
        let dot = Dot::new(Actor(1 + at as u64 + 3 * self.restarts[at]), self.writes);
        let timestamp =
            Timestamp(Timestamp::from_millis(self.now).0 + if self.has_ties { 0 } else { self.writes });
        let time = TimeBounds::exact(self.now);
        let new_version = NewVersion { dot, stamp: timestamp, random: 0 };
        let command_context = CommandContext {
            time,
            new_version,
            node: at as u64,
            cluster_version: self.cluster_version.unwrap_or(ClusterVersion::LATEST),
            freshness: self.freshness.unwrap_or(Freshness::Partial),
            is_replicated: true,
            stable_before_ms: 0,
            delivered_before_ms: self.undelivered_since.unwrap_or(self.now),
            ttl: self.ttl,
            ttl_start_ms: 0,
            max_collection_bytes: self.max_bytes.unwrap_or(1_000),
            max_string_bytes: self.max_bytes.unwrap_or(1_000),
            patches: self.has_patches.then_some(PatchPolicy {
                min_base_bytes: 0,
                max_repeated_writers: 1,
                absorb_percent: self.absorb_percent,
                leads: at == 0 || !self.keeps_several_bases,
                ..PatchPolicy::DEFAULT
            }),
        };
        let expiry = self.expiry.unwrap_or(Expiry::BucketDefault);
        let mutation = Mutation { expiry, ..Mutation::new(WriteOp::Commands(commands.to_vec())) };
        match self.objects[at].apply_commands(&mutation, command_context)? {
            CommandOutcome::WantsCompleteRead { .. } => {
                panic!("only `Freshness::Quorum` allows another read")
            }
            CommandOutcome::Unchanged(replies) => Ok(replies),
            CommandOutcome::Changed(result, replies) => {
                self.objects[at] = Object::decode(&result.state.encode().into()).expect("decode object");
                Ok(replies)
            }
        }
    }

    fn merged(&self) -> Object {
        let mut all = Object::new();
        for object in &self.objects {
            all.merge(object);
        }
        all
    }
}

fn render_visible(object: &Object, now: u64) -> String {
    assert_lifetime(object, now);
    let visible = object
        .clone()
        .visible(ConflictResolution::CrdtMerge, TimeBounds::exact(now))
        .expect("exact time has no clock skew");
    let Some(sibling) = visible.siblings().find(|sibling| !sibling.is_tombstone()) else {
        return String::new();
    };
    let pair = |name: &[u8], value: &[u8]| format!("{}={}", name.escape_ascii(), value.escape_ascii());
    let mut parts: Vec<String> = match sibling.content.as_ref().expect("not a tombstone").value() {
        Value::String(content) => vec![pair(b"value", &content.body())],
        Value::Hash(fields) => fields.iter().map(|(field, value)| pair(field, value)).collect(),
        Value::Set(members) => members.iter().map(|member| pair(member, b"0")).collect(),
        Value::SortedSet(members) => {
            members.iter().map(|(member, score)| pair(member, score.get().to_string().as_bytes())).collect()
        }
    };
    parts.extend(
        sibling.expires_at_ms.filter(|expires| *expires < 1_000).map(|expires| format!("~={expires}")),
    );
    parts.join(" ")
}

fn score(text: &str) -> Score {
    Score::new(text.parse().expect("parse number")).expect("not NaN")
}

fn command(step: &str) -> Command {
    let named = |kind: &str, number: &str| Bytes::from(format!("{kind}{number}"));
    let after = |millis: &str| Expiry::After(millis.parse().expect("parse number"));
    let content = |value: &str| Content::from_body(value.as_bytes());
    match step.split(' ').collect::<Vec<_>>()[..] {
        ["set", value] => Command::set(content(value), Expiry::Never),
        ["set", value, millis] => Command::set(content(value), after(millis)),
        ["setnx", value] => Command::Set {
            content: content(value),
            expiry: Some(Expiry::Never),
            if_exists: Some(false),
            return_previous: false,
        },
        ["setkeepttl", value] => {
            Command::Set { content: content(value), expiry: None, if_exists: None, return_previous: false }
        }
        ["getex", millis] => Command::GetEx(after(millis)),
        ["hsetnx", field, value] => Command::SetFieldIfAbsent(named("f", field), named("", value)),
        ["getset0"] => Command::Set {
            content: content("0"),
            expiry: Some(Expiry::Never),
            if_exists: None,
            return_previous: true,
        },
        ["del"] => Command::Delete,
        ["fold"] => Command::Fold { removed_by_ms: u64::MAX },
        ["getdel"] => Command::GetDel,
        ["incr", field] => Command::Increment { field: (field != "0").then(|| named("f", field)), by: 1 },
        ["incrby", by] => Command::Increment { field: None, by: by.parse().expect("parse number") },
        ["float", field, by] => {
            Command::IncrementFloat { field: (field != "0").then(|| named("f", field)), by: named("", by) }
        }
        ["expire", millis] => Command::expire(after(millis)),
        ["persist"] => Command::expire(Expiry::Never),
        ["hset", field, value] => Command::SetFields([(named("f", field), named("", value))].into()),
        ["hdel", field] => Command::RemoveFields([named("f", field)].into()),
        ["sadd", member] => Command::AddMembers([named("m", member)].into()),
        ["srem", member] => Command::RemoveMembers([named("m", member)].into()),
        [name @ ("zadd" | "zaddgt" | "zaddlt" | "zaddnx" | "zaddxx"), member, value] => Command::SetScores {
            members: [(named("z", member), score(value))].into(),
            condition: ScoreCondition {
                if_exists: name.ends_with('x').then_some(name == "zaddxx"),
                if_greater: name.ends_with('t').then_some(name == "zaddgt"),
            },
            count_changed: false,
        },
        ["zincr", member, by] => Command::increment_score(named("z", member), score(by)),
        [name @ ("zincrgt" | "zincrlt"), member, by] => Command::IncrementScore {
            member: named("z", member),
            by: score(by),
            condition: ScoreCondition { if_exists: None, if_greater: Some(name == "zincrgt") },
        },
        ["zrem", member] => Command::RemoveScores([named("z", member)].into()),
        ["ztrim", max] => Command::RemoveScoreRange(MemberRange::Scores {
            min: ScoreBound::Included(score("-inf")),
            max: ScoreBound::Included(score(max)),
        }),
        ["zpopmin"] => Command::PopScores { count: 1, is_highest: false },
        ["pfadd", element] => Command::AddToHyperLogLog([named("", element)].into()),
        ["setbit", offset, value] => Command::BitFields(vec![BitOperation::Set {
            field: BitField::bit(offset.parse().expect("parse number")),
            value: value.parse().expect("parse number"),
            overflow: Overflow::Wrap,
        }]),
        _ => panic!("{step}"),
    }
}

fn play(steps: &str) -> Replicas {
    play_on(Replicas { now: 100, ..Replicas::default() }, steps)
}

/// Runs steps in cluster version 1.
fn play_in_first_version(steps: &str) -> Replicas {
    play_on(Replicas { now: 100, cluster_version: Some(ClusterVersion::FIRST), ..Replicas::default() }, steps)
}

/// Runs comma-separated steps, each of which starts with the number of a replica.
fn play_on(mut replicas: Replicas, steps: &str) -> Replicas {
    for (at, step) in steps.split(',').filter_map(|step| step.split_once(' ')) {
        let number = |word: &str| word.parse::<usize>().expect("parse number");
        match step.split_once(' ') {
            Some(("wait", millis)) => replicas.now += number(millis) as u64,
            Some(("restart", _)) => replicas.restarts[number(at)] += 1,
            // Runs a command after a read from every replica.
            Some(("complete", step)) => {
                replicas.objects[number(at)] = replicas.merged();
                replicas.freshness = Some(Freshness::Complete);
                replicas.run(number(at), &[command(step)]).expect("write is within the limits");
                replicas.freshness = None;
            }
            // Leaves a replica with the state of another.
            Some(("forget", from)) => replicas.objects[number(at)] = replicas.objects[number(from)].clone(),
            // Multiplies the score of `z1`, and adds to it, as `ZUNIONSTORE` does.
            Some(("weigh", numbers)) => {
                let (weight, added) = numbers.split_once(' ').expect("two numbers");
                let visible = render_visible(&replicas.objects[number(at)], replicas.now);
                let old = visible
                    .split(' ')
                    .find_map(|pair| pair.strip_prefix("z1="))
                    .map_or(0.0, |old| score(old).get());
                let sum = Score::new(old * score(weight).get() + score(added).get()).unwrap_or_default();
                let weigh =
                    Command::WeighScores { weight: score(weight), members: [("z1".into(), sum)].into() };
                replicas.run(number(at), &[weigh]).expect("write is within the limits");
                let visible = render_visible(&replicas.objects[number(at)], replicas.now);
                assert_eq!(visible.split(' ').next(), Some(&*format!("z1={}", sum.get())), "{steps}");
            }
            Some(("merge", from)) => {
                let other = replicas.objects[number(from)].clone();
                replicas.objects[number(at)].merge(&other);
            }
            _ => drop(replicas.run(number(at), &[command(step)]).expect("write is within the limits")),
        }
    }
    replicas
}

/// Replays histories in cluster version 1, with the visible value 0, 3 and 9 ms after each.
///
/// Most results come from an independent reference model. Those that depend on merge rules that the model
/// lacks were recorded from this implementation, and detect only regressions.
#[test]
fn histories_match_model_with_and_without_gc() {
    for line in include_str!("golden/histories.txt").lines() {
        let (steps, expected) = line.split_once(" => ").expect("line has an expected result");
        let replicas = play_in_first_version(steps);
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
    for (steps, is_crdt) in [
        ("0 sadd 1,0 set 5 9", false),
        ("0 set a,0 del", false),
        ("0 sadd 1,0 del", false),
        ("0 set 5,0 expire 9", true),
    ] {
        let object = play(steps).merged();
        assert_eq!(object.siblings()[0].1.content.as_ref().is_some_and(Content::is_crdt), is_crdt, "{steps}");
    }
}

#[test]
fn crdt_encoding_matches_golden_file() {
    let object = play_in_first_version("0 set 5 9,0 incr 0,0 getdel,1 hset 1 a,1 incr 2,2 sadd 1").merged();
    let hex: String = object.encode().iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(hex, include_str!("golden/tables-1.hex").trim());
}

#[test]
fn sorted_set_encoding_matches_golden_file() {
    let object = play("0 zadd 1 0.1,0 zincr 1 1e9,1 zaddgt 2 inf,2 zaddlt 3 -2").merged();
    let hex: String = object.encode().iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(hex, include_str!("golden/sorted-set-1.hex").trim());
}

#[test]
fn patch_encoding_matches_golden_file() {
    let object = play_on(with_patches(), "0 hset 1 a,0 hset 2 b,0 expire 9,0 hdel 1").merged();
    let is_base = |dot| object.sibling(dot).is_some_and(gramme_object::Sibling::is_base);
    let partial =
        gramme_object::OutgoingObject::without_layers(&object, 0, is_base).expect("has a patch").to_message();
    let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    assert_eq!(
        hex(&object.encode()) + " " + &hex(&partial.to_bytes()),
        include_str!("golden/patch-1.hex").trim()
    );
    assert!(
        Object::decode(&partial.to_bytes()).is_err() && partial.decode().is_err(),
        "a partial object must never be stored"
    );
    let Ok(IncomingObject::WithoutLayers(decoded)) = IncomingObject::decode(partial) else {
        panic!("the base should be withheld")
    };
    assert_eq!(decoded.clone().complete(&Object::new(), |_| false), Err(decoded.withheld().collect()));
    assert!(decoded.clone().complete(&Object::new(), |_| true).is_ok_and(|rest| rest.has_only_patches()));
    assert_eq!(decoded.complete(&object, |_| false), Ok(object));
}

/// Replicas of a set in which each of `members` was added by another run, and whose writes then create patches.
fn with_writer_per_member(members: usize) -> Replicas {
    let runs: String = (1..=members).map(|member| format!("0 restart now,0 sadd {member},")).collect();
    let folding = Replicas { absorb_percent: usize::MAX, max_bytes: Some(1 << 20), ..with_patches() };
    Replicas { absorb_percent: 50, ..play_on(folding, &format!("{runs}1 merge 0,2 merge 0")) }
}

#[test]
fn encoding_of_patch_that_omits_writers_matches_golden_file() {
    let object = play_on(with_writer_per_member(3), "1 srem 2").merged();
    assert!(object.has_patch());
    let hex: String = object.encode().iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(hex, include_str!("golden/patch-2.hex").trim());
}

#[test]
fn patch_that_omits_writers_keeps_its_removals_beside_concurrent_fold() {
    let start = Replicas { absorb_percent: 400, ..with_writer_per_member(100) };
    let patched = play_on(start, "1 srem 2,1 srem 3,1 sadd 4,1 srem 4");
    assert!(patched.objects[1].has_patch());
    let folded = play_on(Replicas { has_patches: false, ..patched }, "2 srem 8");
    assert_eq!(render_visible(&folded.merged(), 100).split(' ').count(), 96);
}

#[test]
fn removing_large_fields_releases_their_space() {
    let steps = format!("0 hset 1 a,0 hset 2 {},0 hset 3 b,0 hdel 2", "x".repeat(9_000));
    assert!(
        stored_bytes(&play_on(
            Replicas { max_bytes: Some(1 << 20), absorb_percent: 400, ..with_patches() },
            &steps
        )) < 200
    );
}

fn with_patches() -> Replicas {
    Replicas { now: 100, has_patches: true, ..Replicas::default() }
}

/// Returns the length of a collection and one of its fields or members, as a read of `object` sees them.
fn point_read(object: ReadObject, now: u64, name: &[u8]) -> Option<(usize, Option<String>, Option<u64>)> {
    let visible = object.visible(ConflictResolution::CrdtMerge, TimeBounds::exact(now))?;
    let sibling = visible.siblings().find(|sibling| !sibling.is_tombstone())?;
    let (len, found) = match sibling.content.as_ref()?.view() {
        ValueView::Hash(entries) | ValueView::Set(entries) => {
            (entries.len(), entries.get(name).map(|value| format!("{value:?}")))
        }
        ValueView::SortedSet(set) => (set.len(), set.score(name).map(|score| format!("{score:?}"))),
        ValueView::String(_) => return None,
    };
    Some((len, found, sibling.expires_at_ms))
}

/// Returns a random step that mostly changes a collection whose names start with `prefix`.
///
/// Unless `may_overwrite_counts` is set, increments and assignments use different names. A whole version discards the
/// counts that a concurrent assignment hides in any entry, whereas a patch leaves those of its bases to the fold.
fn random_step(rng: &mut StdRng, prefix: &str, may_overwrite_counts: bool) -> String {
    let name = rng.random_range(1..8_u8);
    let number = rng.random_range(1..30_u8);
    let (counted, assigned) = if may_overwrite_counts { (name, name) } else { (2 + name % 3, 5 + name % 3) };
    let step = match (rng.random_range(0..100_u8), prefix) {
        (..30, _) => format!("merge {}", number % 3),
        (30..50, "f") => format!("hset {assigned} {number}"),
        (50..62, "f") => format!("incr {counted}"),
        (62..66, "f") => format!("complete incr {counted}"),
        (66..80, "f") => format!("hdel {name}"),
        (30..62, "m") => format!("sadd {name}"),
        (62..80, "m") => format!("srem {name}"),
        (30..45, _) => format!("zadd {assigned} {number}"),
        (45..52, _) => format!("zaddgt {assigned} {number}"),
        (52..64, _) => format!("zincr {counted} {number}"),
        (64..68, _) => format!("complete zincr {counted} 1"),
        (68..77, _) => format!("zrem {name}"),
        (77..80, _) => "zpopmin".to_owned(),
        (80..85, _) => format!("wait {}", number / 4),
        (85..90, _) => format!("expire {number}"),
        (90..92, _) => "persist".to_owned(),
        (92..97, _) => "restart now".to_owned(),
        _ => ["del", "set 5", "sadd 1", "hset 1 1", "zadd 1 1", "incr 0"][usize::from(number) % 6].to_owned(),
    };
    format!("{} {step}", rng.random_range(0..3_u8))
}

#[test]
fn patches_and_excerpts_give_the_same_results_as_whole_versions() {
    let mut rng = StdRng::seed_from_u64(1);
    let mut concurrent_patches = 0;
    let mut excerpts = 0;
    let histories: usize = gramme_base::test_size!(quick: 48, full: 500);
    for round in 0..histories {
        let prefix = ["f", "m", "z"][round % 3];
        let has_ties = round % 2 == 0;
        let mut patched = Replicas {
            has_ties,
            keeps_several_bases: round % 4 < 2,
            absorb_percent: round % 5 * 25,
            ..with_patches()
        };
        let mut whole = Replicas { has_patches: false, ..patched.clone() };
        let mut history = String::new();
        for _ in 0..60 {
            let mut step = random_step(&mut rng, prefix, !patched.keeps_several_bases);
            // A revoked expiry restores more of a collection with layers, so replicas agree on the expiry before time passes.
            let expiries = whole.objects.each_ref().map(|object| {
                render_visible(object, whole.now).split_once('~').map(|(_, time)| time.to_owned())
            });
            if step.contains("wait") && expiries.iter().any(|expiry| *expiry != expiries[0]) {
                step = format!("0 merge 1,0 merge 2,1 merge 0,2 merge 0,{step}");
            }
            history += &format!("{step},");
            patched = play_on(patched, &step);
            whole = play_on(whole, &step);
            let now = whole.now + rng.random_range(0..2_u64) * 9;
            let at = rng.random_range(0..4_usize);
            let [ours, expected] = [&patched, &whole]
                .map(|replicas| replicas.objects.get(at).cloned().unwrap_or_else(|| replicas.merged()));
            assert_eq!(
                render_visible(&ours, now),
                render_visible(&expected, now),
                "{at} at {now}: {history}"
            );
            assert_eq!(
                render_visible(&ours.gc_crdt(now), now),
                render_visible(&expected.gc_crdt(now), now),
                "GC: {history}"
            );
            assert!(!ours.has_only_patches(), "{history}");
            assert!(ours.has_consistent_order(), "{history}");
            concurrent_patches +=
                usize::from(ours.versions().values().filter(|version| version.is_patch()).count() > 1);
            let name = Bytes::from(format!("{prefix}{}", rng.random_range(1..8_u8)));
            if let excerpt @ ReadObject::Excerpt(_) = ours.project(Some(&Projection {
                names: vec![name.clone()],
                needs_length: true,
                selectors: Vec::new(),
            })) {
                assert_eq!(
                    point_read(excerpt, now, &name),
                    point_read(ReadObject::Whole(expected), now, &name),
                    "{history}"
                );
                excerpts += 1;
            }
        }
    }
    assert!(concurrent_patches > histories && excerpts > histories);
}

/// Replicas that restart often and drop writers must agree with replicas that keep all writers in whole versions.
#[test]
fn dropping_writers_does_not_change_results() {
    let mut rng = StdRng::seed_from_u64(2);
    let mut smaller = 0;
    let histories: usize = gramme_base::test_size!(quick: 24, full: 300);
    for round in 0..histories {
        let prefix = ["f", "m", "z"][round % 3];
        let mut dropping = Replicas {
            has_patches: round % 4 > 0,
            keeps_several_bases: round % 4 == 1,
            absorb_percent: round % 5 * 25,
            max_bytes: Some(1 << 20),
            ..with_patches()
        };
        let mut keeping = Replicas { has_patches: false, undelivered_since: Some(0), ..dropping.clone() };
        let mut history = String::new();
        for _ in 0..150 {
            let mut step = random_step(&mut rng, prefix, false);
            let (at, action) = step.split_once(' ').expect("a replica and an action");
            // Deletes and expiry would also drop writers.
            if !["hset", "hdel", "incr", "sadd", "srem", "zadd", "zrem", "zinc", "merg", "comp"]
                .iter()
                .any(|name| action.starts_with(name))
            {
                step = format!("{at} complete persist");
            }
            step += &format!(",0 wait 1,{} restart now,", rng.random_range(0..3_u8));
            history += &step;
            dropping = play_on(dropping, &step);
            keeping = play_on(keeping, &step);
            let [ours, expected] = [&dropping, &keeping].map(|replicas| {
                let objects = replicas.objects.iter().cloned().chain([replicas.merged()]);
                objects.map(|object| render_visible(&object, replicas.now)).collect::<Vec<_>>()
            });
            assert_eq!(ours, expected, "{history}");
            assert!(dropping.merged().has_consistent_order(), "{history}");
        }
        smaller += usize::from(stored_bytes(&dropping) < stored_bytes(&keeping));
    }
    assert!(smaller > histories / 2, "{smaller}");
}

#[test]
fn fold_erases_losers_of_concurrent_writes() {
    let score_bytes = 7.25_f64.to_le_bytes();
    for (history, loser) in [
        ("1 set secret,0 set public,0 merge 1", &b"secret"[..]),
        ("1 hset 1 secret,0 hset 1 public,0 merge 1", b"secret"),
        ("1 hset 1 secret,0 hset 1 public,0 merge 1,0 hset 2 other", b"secret"),
        ("1 zadd 1 7.25,0 zadd 1 3,0 merge 1,0 zadd 2 1", &score_bytes),
        ("1 zadd 1 7.25,0 zaddgt 1 9,0 merge 1", &score_bytes),
    ] {
        let has_loser = |object: &Object| object.encode().windows(loser.len()).any(|bytes| bytes == loser);
        let merged = play(history);
        let folded = play_on(merged.clone(), "0 fold");
        let [before, after] = [&merged.objects[0], &folded.objects[0]];
        assert!(has_loser(before) && before.may_hide_data(merged.now), "{history}");
        assert!(!has_loser(after) && !after.may_hide_data(merged.now), "{history}");
        assert!(!has_loser(&folded.merged()), "{history}");
        assert_eq!(render_visible(after, merged.now), render_visible(before, merged.now), "{history}");
    }
}

#[test]
fn reset_removes_integer_without_increments() {
    let reset = play("0 set 471108,1 merge 0,0 getset0");
    assert!(!reset.merged().encode().windows(6).any(|bytes| bytes == b"471108"));
    for (concurrent, expected) in [
        ("", "value=0"),
        ("1 incr 0", "value=1"),
        ("1 getset0", "value=0"),
        ("1 del", ""),
        ("1 set 7", "value=7"),
    ] {
        let merged = play_on(reset.clone(), concurrent).merged();
        assert_eq!(render_visible(&merged, reset.now), expected, "{concurrent}");
    }
}

#[test]
fn later_reset_does_not_displace_hash_that_replaced_counter() {
    for history in [
        "0 incr 0,1 merge 0,0 getdel,0 hset 1 a,1 getdel",
        "0 incr 0,1 merge 0,0 getdel,0 hset 1 a,1 getset0",
        "0 set 5,1 merge 0,0 incr 0,0 getdel,0 hset 1 a,1 getset0",
    ] {
        let replicas = play(history);
        assert_eq!(render_visible(&replicas.merged(), replicas.now), "f1=a", "{history}");
    }
}

#[test]
fn fold_does_not_affect_concurrent_writes() {
    // Replica 2 writes concurrently, so each key has two versions to fold.
    for history in [
        "0 set 9 50,0 incr 0,0 getdel,2 del,2 wait 1,0 set 9 50,0 incr 0,0 getdel",
        "0 set 9,0 incr 0,0 getset0,0 incr 0,2 incr 0",
        "2 set 1,0 set 9 50,0 del",
        "0 hset 1 a,0 expire 50,2 hset 1 b",
    ] {
        let before = play(&format!("{history},0 merge 2,1 merge 0"));
        let folded = play_on(before.clone(), "0 fold");
        assert_ne!(folded.objects[0], before.objects[0], "{history}");
        for concurrent in ["incr 0", "getset0", "getdel", "del", "set 7", "expire 9", "hset 1 c", "hdel 1"] {
            let [with, without] = [&folded, &before]
                .map(|replicas| play_on(replicas.clone(), &format!("1 {concurrent}")).merged());
            for now in [before.now, before.now + 60] {
                assert_eq!(
                    render_visible(&with, now),
                    render_visible(&without, now),
                    "{history},{concurrent}"
                );
            }
        }
    }
}

#[test]
fn concurrent_folds_keep_contested_member() {
    let merged = play("0 zadd 1 100,1 zadd 1 50,2 zaddgt 1 70,0 merge 1,2 merge 0,0 fold,2 fold").merged();
    assert_eq!(render_visible(&merged, 0), "z1=70");
}

#[test]
fn patch_concurrent_with_fold_keeps_removed_name() {
    let fields: String = (1..300).map(|field| format!("0 hset {field} a,")).collect();
    let absorbing = Replicas {
        absorb_percent: PatchPolicy::DEFAULT.absorb_percent,
        max_bytes: Some(100_000),
        ..with_patches()
    };
    let removed = play_on(absorbing, &format!("{fields}0 fold,0 hdel 1,1 merge 0"));
    let limit = removed.objects[0].newest_timestamp();
    let has_residue = |replicas: &Replicas| {
        let object = replicas.merged();
        object.siblings().iter().any(|(dot, _)| object.has_residue(*dot, limit))
    };
    let raced = play_on(removed, "0 fold,1 hset 2 x");
    assert!(has_residue(&raced));
    assert!(!has_residue(&play_on(raced, "0 merge 1,0 fold,0 hdel 3")));
}

#[test]
fn fold_changes_no_value_and_leaves_nothing_hidden() {
    let mut rng = StdRng::seed_from_u64(3);
    let histories: usize = gramme_base::test_size!(quick: 24, full: 300);
    for round in 0..histories {
        let mut replicas = Replicas { has_patches: round % 2 == 0, ..with_patches() };
        let mut history = String::new();
        for _ in 0..60 {
            let step = random_step(&mut rng, ["f", "m", "z"][round % 3], true) + ",";
            history += &step;
            replicas = play_on(replicas, &step);
            let now = replicas.now;
            let folded = play_on(replicas.clone(), "0 complete fold").merged();
            assert_eq!(render_visible(&folded, now), render_visible(&replicas.merged(), now), "{history}");
            assert!(!folded.may_hide_data(now), "{history}");
        }
    }
}

#[test]
fn delete_removes_unobserved_older_writes() {
    assert_eq!(render_visible(&play("0 hset 1 ann,1 del").merged(), 100), "");
}

#[test]
fn sum_of_concurrent_increments_saturates() {
    let mut replicas = play("");
    let increment_max = [Command::Increment { field: None, by: i64::MAX }];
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

/// A restore replaces a key, which merges may have grown beyond the highest limit.
#[test]
fn only_restore_may_exceed_highest_size_limit() {
    let fields = Command::SetFields([("f".into(), vec![0; 17 << 20].into())].into());
    let commands = [Command::Delete, fields];
    assert!(matches!(Replicas::default().run(0, &commands), Err(MutationError::TooLarge { .. })));
    assert!(Replicas { expiry: Some(Expiry::Never), ..Replicas::default() }.run(0, &commands).is_ok());
}

#[test]
fn key_is_writable_and_expires_after_clock_rollback() {
    let mut replicas = play("0 wait 3600000,0 set 5,0 incr 0,1 merge 0");
    replicas.now = 200;
    replicas.run(1, &[command("incr 0"), command("expire 9")]).expect("write succeeds");
    assert_eq!([200, 209].map(|now| render_visible(&replicas.merged(), now)), ["value=7 ~=209", ""]);
}

#[test]
fn write_with_ttl_does_not_revive_key_that_it_has_not_observed() {
    let replicas = Replicas { now: 100, ttl: 1, ..Replicas::default() };
    for (steps, expected) in [
        ("0 hset 1 ann,0 wait 1000,1 hset 2 dark", "f2=dark"),
        ("0 incr 0,0 wait 1000,1 incr 0", "value=1"),
        ("0 hset 1 ann,0 wait 999,1 hset 2 dark,0 wait 1", "f1=ann f2=dark"),
    ] {
        let replicas = play_on(replicas.clone(), steps);
        for object in [replicas.merged(), replicas.merged().gc_crdt(replicas.now)] {
            assert_eq!(render_visible(&object, replicas.now), expected, "{steps}");
        }
    }
}

#[test]
fn extended_deadline_survives_expiry_on_another_replica() {
    let replicas = play("0 sadd 1,0 expire 5,1 merge 0,1 expire 8,1 wait 6,1 sadd 2,1 wait 4,0 sadd 3");
    assert_eq!(render_visible(&replicas.merged(), replicas.now), "m3=0");
}

#[test]
fn older_data_type_wins_unless_it_has_ended() {
    for (steps, expected) in [
        ("0 hset 1 ann,1 incr 0", "f1=ann"),
        ("0 set 5 3,0 wait 3,1 sadd 1", "m1=0"),
        ("0 incr 0,0 getdel,1 sadd 1", "m1=0"),
    ] {
        let replicas = play(steps);
        assert_eq!(render_visible(&replicas.merged(), replicas.now), expected, "{steps}");
    }
}

#[test]
fn set_that_keeps_ttl_of_absent_key_uses_bucket_ttl() {
    let replicas = play_on(Replicas { now: 100, ttl: 1, ..Replicas::default() }, "0 setkeepttl 5");
    assert_eq!([1_099, 1_100].map(|now| render_visible(&replicas.merged(), now)), ["value=5", ""]);
}

fn stored_bytes(replicas: &Replicas) -> usize {
    let merged = replicas.merged();
    merged
        .versions()
        .values()
        .flat_map(|sibling| &sibling.content)
        .map(|content| content.as_body().len())
        .sum()
}

#[test]
fn counts_and_writers_do_not_accumulate_across_restarts() {
    let round: String = (0..3)
        .map(|at| format!("{at} restart now,{at} complete incr 1,{at} complete incr 2,"))
        .map(|steps| steps + "0 merge 1,0 merge 2,1 merge 0,2 merge 0,0 wait 1,")
        .collect();
    let [early, late] = [10, 100].map(|rounds| play(&round.repeat(rounds)));
    assert_eq!(render_visible(&late.merged(), 100), "f1=300 f2=300");
    assert!(stored_bytes(&early).max(stored_bytes(&late)) < 600);
}

#[test]
fn takeover_of_counts_merges_with_concurrent_writes() {
    let one_count = play("0 incr 1,0 hset 2 x,1 merge 0,2 merge 0,0 restart now,0 complete incr 1,1 hdel 1");
    assert_eq!(render_visible(&one_count.merged(), 100), "f1=1 f2=x");
    // Replica 0 has two counts, from before and after a restart.
    let start = play("0 incr 1,0 restart now,0 incr 1,0 hset 2 x,1 merge 0,2 merge 0,0 restart now");
    let taken_over = play_on(start.clone(), "0 complete incr 1");
    for (concurrent, expected) in
        [("1 incr 1", "f1=4 f2=x"), ("1 hdel 1", "f1=1 f2=x"), ("1 hset 1 0", "f1=0 f2=x")]
    {
        assert_eq!(render_visible(&play_on(taken_over.clone(), concurrent).merged(), 100), expected);
    }
    // The node crashes, loses the takeover and repeats it. The first one then arrives at another replica.
    let mut repeated = Replicas { objects: start.objects, ..taken_over.clone() };
    repeated = play_on(repeated, "0 restart now,0 complete incr 1,0 incr 1");
    repeated.objects[1].merge(&taken_over.objects[0]);
    assert_eq!(render_visible(&repeated.merged(), 100), "f1=4 f2=x");
}

#[test]
fn removed_member_stays_removed_while_a_replica_is_behind() {
    let crash_loop = "0 restart now,0 complete sadd 1,1 merge 0,0 wait 1,".repeat(20);
    let replicas = play(&format!("0 sadd 1,0 sadd 2,1 merge 0,2 merge 0,0 srem 2,{crash_loop}2 sadd 3"));
    assert_eq!(render_visible(&replicas.merged(), 100), "m1=0 m3=0");
    assert!(replicas.objects[0].collection_bytes() < 20 * 24, "the idle writers should be dropped");
}

#[test]
fn writers_of_no_data_type_accumulate_across_restarts() {
    let writes = ["incr 0", "sadd 1", "hset 1 a", "zadd 1 1", "expire 9000", "setbit # 1", "pfadd #"];
    for (write, has_patches) in writes.into_iter().flat_map(|write| [(write, false), (write, true)]) {
        let start = if write.starts_with("expire") { "0 set 5" } else { "" };
        let mut replicas = play_on(Replicas { has_patches, ..with_patches() }, start);
        for run in 0..200 {
            let write = write.replace('#', &run.to_string());
            replicas = play_on(replicas, &format!("0 restart now,0 wait 1,0 complete {write}"));
            // At first, up to twelve small patches pile up, because these replicas absorb none.
            let bytes = stored_bytes(&replicas);
            assert!(run < 50 || bytes < 2_000, "{write}: {bytes} bytes");
        }
    }
}

#[test]
fn writers_are_dropped_although_lower_layer_has_their_replaced_elements() {
    let members: String = (1..=20).map(|member| format!("1 sadd {member},")).collect();
    let replicas = play_on(Replicas { absorb_percent: 0, ..with_writer_per_member(20) }, &members);
    let written = play_on(replicas.clone(), "1 wait 1,1 complete sadd 1");
    assert!(written.objects[1].collection_bytes() + 10 * 24 < replicas.objects[1].collection_bytes());
}

/// Only a write that has read every replica may raise the floor, and only to the time by which all writes were delivered.
#[test]
fn floor_does_not_pass_unobserved_write() {
    let mut replicas = play(&format!("2 sadd 2,{}", "0 restart now,0 wait 1,0 sadd 1,".repeat(20)));
    assert_eq!(render_visible(&replicas.merged(), 100), "m1=0 m2=0");
    let undelivered = std::mem::take(&mut replicas.objects[2]);
    replicas.undelivered_since = Some(100);
    replicas = play_on(replicas, "0 complete sadd 1");
    replicas.objects[2] = undelivered;
    assert_eq!(render_visible(&replicas.merged(), 100), "m1=0 m2=0");
}

#[test]
fn floor_does_not_remove_concurrent_write_after_clock_rollback() {
    let runs = "0 restart now,0 wait 1,0 complete sadd 1,".repeat(20);
    let mut replicas = play(&format!("0 wait 3600000,{runs}"));
    replicas.now = 200;
    assert_eq!(render_visible(&play_on(replicas, "1 sadd 2,0 sadd 3").merged(), 200), "m1=0 m2=0 m3=0");
}

#[test]
fn floor_encoding_matches_golden_file() {
    let object = play(&"0 restart now,0 wait 1,0 complete sadd 1,".repeat(17)).merged();
    let hex: String = object.encode().iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(hex, include_str!("golden/floor-2.hex").trim());
}

#[test]
fn concurrent_scores_merge_by_the_documented_rules() {
    let start = play("0 zadd 1 10,0 zadd 2 20,1 merge 0,2 merge 0");
    for (steps, expected) in [
        ("0 zadd 1 90,1 zadd 1 50", "z1=50 z2=20"),
        ("0 zincr 1 1,1 zincr 1 2,2 zincr 1 0.5", "z1=13.5 z2=20"),
        ("0 zaddgt 1 90,1 zaddgt 1 50", "z1=90 z2=20"),
        ("0 zaddlt 1 1,1 zaddlt 1 5", "z1=1 z2=20"),
        ("0 zaddgt 1 90,1 zadd 1 50", "z1=50 z2=20"),
        ("0 zincr 1 90,1 zadd 1 50", "z1=50 z2=20"),
        ("0 zincr 1 90,1 zaddgt 1 50", "z1=140 z2=20"),
        ("0 zincr 1 1,1 merge 0,0 zincr 1 90,1 zaddgt 1 50", "z1=140 z2=20"),
        ("0 zincrgt 1 1,1 merge 0,0 zincrgt 1 90,1 zaddgt 1 50", "z1=101 z2=20"),
        ("0 zincrlt 1 -1,1 merge 0,0 zincrlt 1 -8,1 zaddlt 1 5", "z1=1 z2=20"),
        ("0 zincrgt 1 5,1 zincrgt 1 2", "z1=15 z2=20"),
        ("0 zadd 1 50,1 zincr 1 1", "z1=51 z2=20"),
        ("0 zincr 1 1,1 zrem 1", "z1=1 z2=20"),
        ("0 zadd 3 5,1 ztrim 15", "z2=20 z3=5"),
        ("0 zpopmin,1 zpopmin", "z2=20"),
        ("0 zincr 1 inf,1 zincr 1 1", "z1=inf z2=20"),
        ("0 zincr 1 1e308,1 zincr 1 1e308,2 zincr 1 -1", "z1=inf z2=20"),
    ] {
        assert_eq!(render_visible(&play_on(start.clone(), steps).merged(), 100), expected, "{steps}");
    }
}

#[test]
fn successive_increments_round_like_a_single_number() {
    let amounts = ["0.1", "0.2", "-0.3", "1", "1e20", "-1e20", "1e-300", "1e308", "-1e308", "inf", "-inf"];
    let mut rng = StdRng::seed_from_u64(1);
    for round in 0..200 {
        let mut replicas = play("0 zadd 1 0.7");
        let mut expected = score("0.7");
        for _ in 0..20 {
            let at = rng.random_range(0..3_usize);
            let by = amounts[rng.random_range(0..4 + round % 8_usize)];
            replicas.objects[at] = replicas.merged();
            let sum = Score::new(expected.get() + score(by).get());
            let reply = sum.map(|sum| Reply::Score(Some(sum))).ok_or(CommandError::UndefinedScore);
            assert_eq!(replicas.run(at, &[command(&format!("zincr 1 {by}"))]), Ok(vec![reply]));
            expected = sum.unwrap_or(expected);
            assert_eq!(render_visible(&replicas.merged(), 100), format!("z1={}", expected.get()));
        }
    }
}

#[test]
fn concurrent_decimal_increments_are_all_kept() {
    let round = "0 zincr 1 0.1,1 zincr 1 0.7,2 zincr 1 -0.3,0 merge 1,1 merge 2,2 merge 0,";
    let visible = render_visible(&play(&round.repeat(100)).merged(), 100);
    assert!((score(&visible["z1=".len()..]).get() - 50.0).abs() < 1e-9, "{visible}");
}

#[test]
fn concurrent_float_increments_add_up() {
    let round = |field| {
        format!(
            "0 float {field} 0.25,1 float {field} 1.5,2 float {field} -0.75,0 merge 1,1 merge 2,2 merge 0,"
        )
    };
    for (steps, expected) in [
        (round(0).repeat(50), "value=50"),
        (round(1).repeat(50), "f1=50"),
        ("0 set 1e1,1 merge 0,0 float 0 0.5,1 float 0 0.25".to_owned(), "value=10.75"),
        ("0 incr 0,1 float 0 -1.5".to_owned(), "value=-0.5"),
        ("0 float 0 0.5,1 float 0 0.5,1 merge 0,1 incr 0".to_owned(), "value=2"),
        ("0 set 1.5,0 float 0 0.5,0 incr 0".to_owned(), "value=3"),
        // The assignment hides the concurrent integer increment.
        ("0 set 1.5,1 incr 0,0 merge 1,1 merge 0,0 float 0 1,1 float 0 1".to_owned(), "value=3.5"),
        // The sum of these would not fit.
        ("0 float 0 9e20,1 float 0 9e20".to_owned(), "value=900000000000000000000"),
        // A collector takes what it has read.
        ("0 float 0 0.5,1 merge 0,1 getdel,0 float 0 0.25".to_owned(), "value=0.25"),
        ("0 set 1.5,0 float 0 0.5,1 merge 0,1 getdel".to_owned(), ""),
    ] {
        assert_eq!(render_visible(&play(&steps).merged(), 100), expected, "{steps}");
    }
}

#[test]
fn successive_float_increments_round_like_redis() {
    let amounts =
        ["0.1", "1234.5678", "-0.3", "1", "1e-20", "9e18", "-9e18", "1.6e21", "-1.6e21", "1e300", "-1e300"];
    let mut rng = StdRng::seed_from_u64(1);
    for round in 0..200 {
        let (field, name, start) = [(0, "value", "0 set 0.70"), (1, "f1", "0 hset 1 7e-1")][round % 2];
        let mut replicas = play(start);
        let mut expected = "0.7".to_owned();
        for _ in 0..20 {
            let at = rng.random_range(0..3_usize);
            let by = amounts[rng.random_range(0..4 + round / 2 % 8)];
            let [one, other] =
                [&expected[..], by].map(|text| Float::parse(text.as_bytes()).expect("a number"));
            expected = one.add_to_text(other).expect("a finite sum");
            replicas.objects[at] = replicas.merged();
            let reply = replicas.run(at, &[command(&format!("float {field} {by}"))]);
            assert_eq!(reply, Ok(vec![Ok(Reply::String(Some(expected.clone().into())))]));
            assert_eq!(render_visible(&replicas.merged(), 100), format!("{name}={expected}"));
        }
    }
}

#[test]
fn float_counts_do_not_accumulate_across_restarts() {
    let run = "0 restart now,0 complete incr 0,0 float 0 0.25,0 float 0 0.75,1 merge 0,2 merge 0,0 wait 1,";
    let replicas = play(&run.repeat(100));
    assert_eq!(render_visible(&replicas.merged(), 100), "value=200");
    assert!(stored_bytes(&replicas) < 600);
}

#[test]
fn float_count_is_stored_only_from_second_version() {
    assert_eq!(play_in_first_version("0 float 0 1.5").merged().encode(), play("0 set 1.5").merged().encode());
    let object = play("0 incr 1,0 float 1 -1.5").merged();
    let hex: String = object.encode().iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(hex, include_str!("golden/fraction-2.hex").trim());
}

#[test]
fn concurrent_float_commands_merge_to_one_of_their_orders() {
    assert_pairs_merge_to_one_order([
        "float 0 0.5",
        "float 0 2",
        "float 1 0.5",
        "set 1.5",
        "set 5",
        "getset0",
        "getdel",
        "del",
        "expire 200",
        "hset 1 2.5",
        "hdel 1",
        "sadd 1",
    ]);
}

/// Returns the sum of the counter, or of each field or score.
fn amounts(object: &Object, now: u64) -> BTreeMap<String, i64> {
    let visible = render_visible(object, now);
    let pairs = visible.split(' ').filter_map(|pair| pair.split_once('='));
    let numbers = pairs.map(|(name, number)| (name.to_owned(), number.parse().expect("an integer")));
    numbers.filter(|(_, number)| *number != 0).collect()
}

/// Each increment has its own power of three, so a sum shows exactly which ones it includes.
#[test]
fn removals_take_exactly_the_increments_that_they_have_observed() {
    let mut rng = StdRng::seed_from_u64(4);
    for round in 0..gramme_base::test_size!(quick: 600, full: 6_000_usize) {
        let prefix = ["value", "f", "z"][round % 3];
        let mut replicas = Replicas {
            has_patches: round % 2 == 0,
            keeps_several_bases: round % 4 == 0,
            absorb_percent: round % 5 * 25,
            max_bytes: Some(1 << 20),
            ..with_patches()
        };
        let mut increments: Vec<(String, i64)> = Vec::new();
        let mut known = [0_u32; 3];
        let mut removed = 0_u32;
        let mut in_flight = Vec::new();
        let mut history = String::new();
        while increments.len() < 25 {
            let at = rng.random_range(0..3_usize);
            let entry = rng.random_range(1..4_u8);
            let name = if prefix == "value" { prefix.to_owned() } else { format!("{prefix}{entry}") };
            let of_name = |(_, (other, _)): &(usize, &(String, i64))| *other == name;
            let same_name: u32 =
                increments.iter().enumerate().filter(of_name).map(|(number, _)| 1 << number).sum();
            let step = match (rng.random_range(0..20_u8), prefix) {
                (..7, _) => {
                    in_flight.push((replicas.objects[at].clone(), known[at]));
                    let (object, theirs) = &in_flight
                        [rng.random_range(0..in_flight.len()).max(in_flight.len().saturating_sub(3))];
                    let to = rng.random_range(0..3_usize);
                    replicas.objects[to].merge(object);
                    known[to] |= theirs;
                    continue;
                }
                (7..14, _) => {
                    let by = 3_i64.pow(increments.len() as u32) * [1, -1][rng.random_range(0..2_usize)];
                    known[at] |= 1 << increments.len();
                    increments.push((name, by));
                    let increment = match prefix {
                        "z" => format!("zincr {entry} {by}"),
                        "f" => format!("float {entry} {by}"),
                        _ => format!("incrby {by}"),
                    };
                    // A node takes over its earlier counts. That is exact beside one concurrent removal, but not beside two.
                    if rng.random_bool(0.1) {
                        known = [(1 << increments.len()) - 1; 3];
                        format!("complete {increment},0 merge {at},1 merge {at},2 merge {at}")
                    } else {
                        increment
                    }
                }
                (14, _) => "restart now".to_owned(),
                (15, _) => {
                    removed |= known[at];
                    "del".to_owned()
                }
                (choice, _) => {
                    removed |= known[at] & same_name;
                    match prefix {
                        "z" if choice == 16 => format!("zaddgt {entry} 0,{at} zaddlt {entry} 0"),
                        "z" => format!("zrem {entry}"),
                        "f" => format!("hdel {entry}"),
                        _ => ["getdel", "getset0"][usize::from(choice % 2)].to_owned(),
                    }
                }
            };
            history += &format!("{at} {step},");
            replicas = play_on(replicas, &format!("{at} {step}"));
            let mut expected = BTreeMap::new();
            for (_, (name, by)) in
                increments.iter().enumerate().filter(|(number, _)| removed >> number & 1 == 0)
            {
                *expected.entry(name.clone()).or_default() += by;
            }
            let merged = replicas.merged();
            assert!(merged.has_consistent_order(), "{round}: {history}");
            assert_eq!(amounts(&merged, 100), expected, "{round}: {history}");
            assert_eq!(amounts(&merged.gc_crdt(100), 100), expected, "GC, {round}: {history}");
        }
    }
}

#[test]
fn delete_keeps_only_unobserved_increments_and_their_expiry() {
    for (steps, expected) in [
        ("0 hset 1 a,0 incr 2,1 merge 0,0 hset 3 b,0 incr 2,1 del", "f2=1"),
        ("0 incr 0,0 expire 50,1 del", "value=1 ~=150"),
        ("0 incr 0,0 expire 50,1 merge 0,1 del,0 incr 0", "value=1 ~=150"),
        // Assignments still overwrite.
        ("0 incr 0,1 set 5,1 del", ""),
        ("0 incr 1,1 del,1 hset 1 7", "f1=7"),
        ("0 incr 0,1 del,1 hset 1 a", "f1=a"),
        // The surviving count precedes the delete, and a write that replaces it must not inherit that.
        ("0 incr 0,1 del,1 merge 0,1 getset0", "value=0"),
        ("0 incr 0,1 del,1 merge 0,1 setbit 6 1", "value=3"),
        // The increment returns the total to the amount that was taken.
        ("0 incr 0,1 merge 0,1 del,0 incr 0,0 merge 1,0 incrby -1", "value=0"),
        // A restarted node may lack its own last increments.
        ("0 incr 1,1 merge 0,0 incr 1,2 merge 0,0 forget 1,0 restart now,0 hdel 1", "f1=1"),
        // A reset of a float keeps them too.
        ("0 set 1.5,1 merge 0,0 float 0 2,1 getset0", "value=2"),
        // An earlier expiry time applies to a new key only for the sake of a count.
        ("0 hset 1 a,1 merge 0,0 expire 50,1 del,1 hset 2 b", "f2=b"),
        ("0 incr 1,1 merge 0,0 persist,1 del,1 hset 2 b,1 expire 50", "f2=b ~=150"),
        ("0 incr 0,1 merge 0,0 expire 50,1 del,1 incr 0", "value=1"),
        ("0 incr 1,0 expire 50,1 del,1 hset 2 b", "f1=1 f2=b ~=150"),
        // Another type replaces the hidden counts.
        ("0 incr 1,1 merge 0,1 del,1 incr 0", "value=1"),
        ("0 incr 1,1 merge 0,1 del,1 sadd 1", "m1=0"),
    ] {
        for start in [play(""), with_patches()] {
            assert_eq!(render_visible(&play_on(start, steps).merged(), 100), expected, "{steps}");
        }
    }
}

#[test]
fn weighed_scores_keep_concurrent_changes() {
    let both = ["0 zincr 1 8", "1 zincr 1 8", "0 zadd 1 8", "1 zadd 1 6,0 merge 1,0 zincr 1 2"];
    for (starts, steps, expected) in [
        (&both[..], "0 weigh 1 10,1 weigh 1 1", "z1=19"),
        (&both, "0 weigh 1 10,1 weigh 0.5 0", "z1=14"),
        (&both, "0 weigh 1 1,1 zpopmin", "z1=1"),
        (&both, "0 weigh 0.5 0,1 weigh 0.5 0", "z1=4"),
        (&both, "0 zincr 1 100,0 weigh 0.5 0,1 weigh 0.5 0", "z1=54"),
        (&both, "0 weigh 0.5 0,0 weigh 0.5 0,1 zincr 1 1,0 weigh 0.5 0", "z1=2"),
        (&both, "0 zadd 1 100,1 weigh 0.5 0", "z1=100"),
        (&both, "0 del,1 weigh 0.5 0", ""),
        (&both, "0 del,1 weigh 0 0,1 weigh 0.5 0", ""),
        (&both, "0 del,1 weigh inf 0", ""),
        (&both[..1], "1 del,0 weigh 0.5 0,0 zincr 1 12,0 weigh 0.5 0,0 zincr 1 12,0 weigh 0.5 0", "z1=10"),
        (&both[..2], "1 weigh -1 0,1 weigh 2 0,0 merge 1,0 zrem 1", ""),
        (&both[..2], "0 zrem 1,1 weigh 0.5 0", ""),
        (&both[..2], "1 weigh 0.5 0,0 zpopmin,1 zincr 1 3", "z1=3"),
    ] {
        for (start, replicas) in starts.iter().flat_map(|start| [(start, play("")), (start, with_patches())])
        {
            let steps = format!("{start},0 merge 1,1 merge 0,{steps}");
            assert_eq!(render_visible(&play_on(replicas, &steps).merged(), 100), expected, "{steps}");
        }
    }
}

/// Each step asserts the score that Redis computes.
#[test]
fn successive_weights_round_like_a_single_number() {
    let mut rng = StdRng::seed_from_u64(1);
    let weights = ["1", "0.5", "0.9", "0.3", "0", "-1.7", "3", "1e-40", "1e300"];
    let amounts = ["0", "0", "0.1", "-7", "1e17"];
    for run in 0..60 {
        let step = |_| {
            let at = rng.random_range(0..3);
            let (weight, amount) = (weights[rng.random_range(0..9)], amounts[rng.random_range(0..5)]);
            let other =
                ["zadd 1 3.3", "zincr 1 0.7", "zincr 1 5", "restart now", "zrem 1"][rng.random_range(0..5)];
            format!("{at} merge {},{at} {other},{at} weigh {weight} {amount},", rng.random_range(0..3))
        };
        let replicas = [play(""), with_patches(), play_in_first_version("")][run % 3].clone();
        play_on(Replicas { max_bytes: Some(1 << 20), ..replicas }, &(0..12).map(step).collect::<String>());
    }
}

#[test]
fn node_that_leaves_folds_to_another_drops_its_hidden_counts() {
    let mut replicas = Replicas {
        max_bytes: Some(1 << 20),
        keeps_several_bases: true,
        absorb_percent: PatchPolicy::DEFAULT.absorb_percent,
        ..with_patches()
    };
    for round in 0..100_i32 {
        let add = |member| Command::increment_score(format!("{round}-{member}").into(), Score::from(round));
        replicas.run(1, &Vec::from_iter((0..20).map(add))).expect("write is within the limits");
        replicas = play_on(replicas, &format!("0 merge 1,0 ztrim {},1 merge 0", round - 10));
        let bytes = replicas.merged().encode().len();
        assert!(bytes < 60_000, "{bytes} bytes for 200 members in round {round}");
    }
}

#[test]
fn hidden_counts_are_no_members_and_do_not_accumulate() {
    const WEEK_MS: u64 = 7 * 86_400_000;
    let members: String = (1..=40).map(|member| format!("0 zincr {member} {member},")).collect();
    let large = Replicas { max_bytes: Some(1 << 20), absorb_percent: usize::MAX, ..with_patches() };
    let popped = play_on(large, &format!("{members}1 merge 0,{}", "1 zpopmin,".repeat(38)));
    let visible =
        popped.merged().visible(ConflictResolution::CrdtMerge, TimeBounds::exact(100)).expect("no skew");
    let Some(ValueView::SortedSet(set)) =
        visible.siblings().next().and_then(|sibling| sibling.content.map(Content::view))
    else {
        panic!("the key is a sorted set")
    };
    assert_eq!((set.len(), set.rank(b"z40"), set.score(b"z1")), (2, Some((1, score("40"))), None));
    assert_eq!(set.sample(5, 1).count(), 2);

    let has_name = |replicas: Replicas| replicas.merged().encode().windows(3).any(|bytes| bytes == b"z17");
    assert!(has_name(play_on(popped.clone(), "1 zincr 40 1")));
    assert!(!has_name(play_on(popped.clone(), "0 merge 1,0 zincr 40 1")), "their own node drops them");
    assert!(!has_name(play_on(popped.clone(), &format!("1 wait {},1 zincr 40 1", WEEK_MS + 1))));
    assert!(!has_name(play_on(popped.clone(), "1 fold")));
    assert!(
        !has_name(play_on(Replicas { max_bytes: Some(500), ..popped.clone() }, "1 zincr 40 1")),
        "they yield to data"
    );
    assert!(play_on(popped, "1 del").merged().gc_crdt(100).is_empty());
}

#[test]
fn key_that_another_node_has_kept_alive_keeps_its_contents() {
    let start = "0 hset 1 a,0 incr 2,0 expire 5,1 merge 0,";
    for (steps, expected) in [
        ("1 hset 3 b,1 expire 500,0 wait 6,0 hset 4 c", "f1=a f2=1 f3=b f4=c ~=600"),
        ("1 persist,0 wait 6,0 incr 2", "f1=a f2=2"),
        ("1 expire 500,0 wait 6,0 hset 4 c,0 expire 5,0 wait 6,0 hset 4 d", "f1=a f2=1 f4=d ~=600"),
        (
            "1 expire 500,0 wait 6,0 hset 4 c,1 merge 0,1 hset 3 b,0 hset 5 d",
            "f1=a f2=1 f3=b f4=c f5=d ~=600",
        ),
        ("1 del,1 hset 3 b,0 wait 6,0 hset 4 c", "f3=b f4=c"),
        // The key has not been alive throughout, or was deleted.
        ("1 hset 3 b,0 wait 6,0 hset 4 c", "f4=c"),
        ("1 expire 500,0 del,0 wait 6,0 hset 4 c", "f4=c"),
        ("1 expire 500,0 del,0 wait 6,0 del", ""),
        ("1 expire 500,0 wait 6,0 del", ""),
        ("1 expire 500,0 hdel 1,0 hdel 2,0 wait 6,0 incr 2", "f2=1"),
        ("0 expire 500,1 merge 0,0 expire 1,1 hset 3 b,0 wait 6,0 hset 4 c", "f4=c"),
        ("0 hdel 2,1 merge 0,1 expire 500,0 del,0 hset 3 b,0 expire 1,0 wait 6,0 hset 4 c", "f4=c"),
    ] {
        for replicas in [play(""), with_patches()] {
            let replicas = play_on(replicas, &format!("{start}{steps}"));
            let visible = render_visible(&replicas.merged(), replicas.now);
            assert_eq!(visible, expected, "{steps}");
        }
    }
    let collected = play("1 incr 0,1 expire 5,0 merge 1,1 expire 500,0 getdel,0 wait 6,0 incr 0");
    assert_eq!(render_visible(&collected.merged(), 106), "value=1");
    let overwritten = play("0 incr 0,0 expire 5,1 merge 0,1 set 7,0 wait 6,0 incr 0");
    assert_eq!(render_visible(&overwritten.merged(), 106), "value=8");
}

#[test]
fn encoding_of_removals_matches_golden_file() {
    let steps =
        "0 incr 1,0 expire 1,0 wait 2,0 incr 1,0 incr 2,1 merge 0,1 del,0 incr 1,1 merge 0,1 hset 3 a";
    let replicas = play(steps);
    let expired = play("0 incr 1,0 expire 1,0 wait 2,0 incr 1");
    let multiplied = play("0 zadd 1 2,0 zincr 1 8,0 weigh 0.5 0");
    let ordered = play_on(
        Replicas { absorb_percent: usize::MAX, ..with_patches() },
        "0 zincr 1 1,0 zincr 2 2,1 merge 0,1 zrem 1",
    );
    let hex = |object: &Object| object.encode().iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    assert_eq!(
        [&replicas.objects[1], &ordered.merged(), &expired.objects[0], &multiplied.objects[0]]
            .map(hex)
            .join(" "),
        include_str!("golden/removals-2.hex").trim()
    );
}

#[test]
fn score_counts_do_not_accumulate_across_restarts() {
    let replicas = play(&"0 restart now,0 complete zincr 1 0.5,1 merge 0,2 merge 0,0 wait 1,".repeat(100));
    assert_eq!(render_visible(&replicas.merged(), 100), "z1=50");
    assert!(stored_bytes(&replicas) < 600);
}

#[test]
fn scores_do_not_depend_on_the_order_of_merges() {
    let commands = [
        "zadd 1 0.1",
        "zaddgt 1 7",
        "zaddlt 1 -3",
        "zaddnx 2 1",
        "zaddxx 2 4",
        "zincr 1 0.3",
        "zincr 2 1e17",
        "zrem 1",
        "ztrim 2",
        "zpopmin",
    ];
    let mut rng = StdRng::seed_from_u64(1);
    for _ in 0..300 {
        let step = |_| match (rng.random_range(0..3_u8), commands.get(rng.random_range(0..14_usize))) {
            (at, Some(command)) => format!("{at} {command},"),
            (at, None) => format!("{at} merge {},", rng.random_range(0..3_u8)),
        };
        let history: String = (0..15).map(step).collect();
        let replicas = play(&history);
        let expected = render_visible(&replicas.merged(), 100);
        // The last write stores the merged state without changing a score.
        for merges in
            ["0 merge 2,0 merge 1,0 merge 2", "2 merge 1,0 merge 2", "0 merge 1,0 merge 2,0 persist"]
        {
            assert_eq!(
                render_visible(&play_on(replicas.clone(), merges).objects[0], 100),
                expected,
                "{history}"
            );
        }
    }
}

/// Returns the result of `render_visible` for a HyperLogLog with the given elements.
fn render_hyperloglog<'a>(elements: impl IntoIterator<Item = &'a str>) -> String {
    let mut log = HyperLogLog::default();
    for element in elements {
        log.add(element.as_bytes());
    }
    format!("value={}", log.encode().escape_ascii())
}

#[test]
fn concurrent_additions_to_hyperloglog_are_all_kept() {
    let mut rng = StdRng::seed_from_u64(1);
    let elements: Vec<String> = (0..20).map(|number: u8| number.to_string()).collect();
    let expected = render_hyperloglog(elements.iter().map(String::as_str));
    for round in 0..50 {
        let step = |element: &String| {
            let [at, to, from] = [(); 3].map(|()| rng.random_range(0..3_u8));
            format!("{at} pfadd {element},{to} merge {from},{from} restart now,")
        };
        let history: String = elements.iter().map(step).collect();
        let replicas =
            play_on(Replicas { now: 100, has_ties: round % 2 == 0, ..Replicas::default() }, &history);
        assert_eq!(render_visible(&replicas.merged(), 100), expected, "{history}");
        let written = play_on(replicas, "0 merge 2,0 merge 1,0 persist");
        assert_eq!(render_visible(&written.objects[0], 100), expected, "{history}");
    }
}

#[test]
fn extended_strings_merge_by_documented_rules() {
    for (steps, expected) in [
        ("0 pfadd a,1 merge 0,0 del,1 pfadd b", String::new()),
        ("0 pfadd a,1 merge 0,0 del,0 pfadd c,1 pfadd b", render_hyperloglog(["c"])),
        ("0 pfadd a,0 del,1 pfadd b", render_hyperloglog(["b"])),
        ("0 set x,1 pfadd b", "value=x".to_owned()),
        ("0 pfadd a,1 sadd 1,0 pfadd b", render_hyperloglog(["a", "b"])),
        ("0 pfadd a,1 setbit 0 1", render_hyperloglog(["a"])),
        ("0 set a,1 merge 0,0 setbit 6 1,1 setbit 9 1", "value=c@".to_owned()),
        ("0 set c,1 merge 0,0 setbit 6 0,1 setbit 9 1", "value=a".to_owned()),
        ("0 incr 0,0 setbit 6 1,0 incr 0", "value=4".to_owned()),
    ] {
        assert_eq!(render_visible(&play(steps).merged(), 100), expected, "{steps}");
    }
}

#[test]
fn extended_strings_expire_and_are_collected() {
    let late = play("0 pfadd a,1 merge 0,0 expire 5,0 wait 9,1 pfadd b").merged();
    assert_eq!(render_visible(&late, 109), "");
    assert_eq!(late.gc_crdt(109), Object::new());
    let start = Replicas { now: 100, ttl: 1, ..Replicas::default() };
    let with_ttl = play_on(start, "0 setbit 1 1,0 wait 500,0 setbit 7 1").merged();
    assert_eq!([1_099, 1_100].map(|now| render_visible(&with_ttl, now)), ["value=A", ""]);
}

#[test]
fn extended_strings_are_not_collections() {
    let bytes = |steps: &str| play(steps).merged().collection_bytes();
    assert_eq!(["0 setbit 7999 1", "0 pfadd a"].map(bytes), [0, 0]);
    assert!(bytes("0 sadd 1") > 0);
}

#[test]
fn bitmap_cannot_exceed_size_limit() {
    let mut replicas = play("0 setbit 7999 1");
    assert_eq!(replicas.run(0, &[command("setbit 8000 1")]), Ok(vec![Err(CommandError::TooLarge)]));
}

const COMMANDS: [&str; 25] = [
    "set 5",
    "set 0",
    "set x",
    "set 7 300",
    "setnx 8",
    "setkeepttl 9",
    "getset0",
    "del",
    "getdel",
    "incr 0",
    "expire 200",
    "expire 700",
    "getex 400",
    "persist",
    "hset 1 3",
    "hset 1 x",
    "hset 2 4",
    "hsetnx 1 6",
    "hdel 1",
    "hdel 2",
    "incr 1",
    "incr 2",
    "sadd 1",
    "sadd 2",
    "srem 1",
];

/// How the merge of two concurrent commands may differ from both of their orders.
enum Exception {
    /// The value is that of one order, but the expiry may differ.
    Expiry,
    /// The result may be that of only one of the commands.
    LastWriterWins,
}

/// Returns the exception that `docs/crdts.md` lists for two commands, in this order.
fn documented_exception(one: &str, other: &str) -> Option<Exception> {
    let name = |command: &str| command.split(' ').next().unwrap_or_default().to_owned();
    let is_counter = other == "incr 0";
    let one = name(one);
    let other = name(other);
    match (one.as_str(), other.as_str()) {
        ("setnx", "set" | "setkeepttl" | "getset0") | ("hsetnx", "hset") => Some(Exception::LastWriterWins),
        ("setnx", "incr") if is_counter => Some(Exception::LastWriterWins),
        ("hsetnx", "incr") if !is_counter => Some(Exception::LastWriterWins),
        (
            "del" | "getdel" | "hdel" | "srem" | "zrem",
            "getset0" | "hset" | "hsetnx" | "incr" | "float" | "sadd" | "zadd" | "zincr" | "pfadd" | "setbit",
        )
        | ("setkeepttl", "set" | "getset0" | "del" | "getdel" | "expire" | "getex" | "persist") => {
            Some(Exception::Expiry)
        }
        _ => None,
    }
}

#[test]
fn concurrent_commands_merge_to_one_of_their_orders() {
    assert_pairs_merge_to_one_order(COMMANDS);
}

#[test]
fn concurrent_sorted_set_commands_merge_to_one_of_their_orders() {
    assert_pairs_merge_to_one_order([
        "zadd 1 3",
        "zadd 1 5",
        "zadd 2 4",
        "zincr 1 2",
        "zincr 2 2",
        "zrem 1",
        "zrem 2",
        "set 5",
        "del",
        "expire 200",
        "persist",
        "sadd 1",
    ]);
}

#[test]
fn concurrent_extensions_merge_to_one_order() {
    assert_pairs_merge_to_one_order([
        "pfadd a",
        "pfadd b",
        "set x",
        "del",
        "expire 200",
        "persist",
        "sadd 1",
    ]);
    assert_pairs_merge_to_one_order(["setbit 0 1", "setbit 9 1", "set x", "del", "expire 200", "persist"]);
}

/// Runs every pair of commands concurrently on every state that up to two commands produce, and on random
/// states with longer histories.
fn assert_pairs_merge_to_one_order<const N: usize>(commands: [&str; N]) {
    let mut histories = vec![String::new()];
    for first in commands {
        histories.extend(commands.map(|second| format!("0 {first},2 merge 0,2 {second}")));
    }
    let mut rng = StdRng::seed_from_u64(1);
    histories.extend((0..100).map(|_| {
        let step = |_| {
            let at = rng.random_range(0..3);
            let command = commands[rng.random_range(0..commands.len())];
            format!("{at} merge 0,{at} merge 1,{at} merge 2,{at} {command},")
        };
        (0..6).map(step).collect()
    }));
    let mut states = BTreeSet::new();
    let mut mismatches = BTreeMap::new();
    histories.retain(|history| {
        let merged = play(history).merged();
        let versions = merged.versions().values();
        let stored =
            versions.map(|sibling| (sibling.content.as_ref().map(Content::body), sibling.expires_at_ms));
        states.insert(stored.collect::<Vec<_>>())
    });
    for (history, has_ties) in histories
        .iter()
        .step_by(gramme_base::test_size!(quick: 61, full: 1))
        .zip([false, true].into_iter().cycle())
    {
        let mut start = play(history);
        start.objects = [(); 3].map(|()| start.merged());
        start.now = 101;
        start.has_ties = has_ties;
        let result = |steps: String| {
            let merged = play_on(start.clone(), &steps).merged();
            [101, 10 * 86_400_000].map(|now| render_visible(&merged, now))
        };
        for (one, other) in commands.into_iter().flat_map(|one| commands.map(|other| (one, other))) {
            let merged = result(format!("0 {one},1 {other}"));
            let orders =
                [format!("0 {one},1 merge 0,1 {other}"), format!("1 {other},0 merge 1,0 {one}")].map(result);
            let value = |result: &[String; 2]| result[0].split(" ~").next().map(str::to_owned);
            let is_excepted = |exception| match exception {
                Exception::Expiry => orders.iter().any(|order| value(order) == value(&merged)),
                Exception::LastWriterWins => {
                    [one, other].map(|only| result(format!("0 {only}"))).contains(&merged)
                }
            };
            let exception = documented_exception(one, other).or(documented_exception(other, one));
            if !orders.contains(&merged) && !exception.is_some_and(is_excepted) {
                let example = || format!("after {history}: {merged:?} is none of {orders:?}");
                mismatches.entry((one.min(other), one.max(other))).or_insert_with(example);
            }
        }
    }
    assert!(
        mismatches.is_empty(),
        "{}",
        mismatches.iter().map(|each| format!("{each:?}\n")).collect::<String>()
    );
}

/// A long write uses private layers, which a write of one command never builds.
#[test]
fn long_write_matches_separate_writes() {
    let mut rng = StdRng::seed_from_u64(1);
    let mut separate =
        Replicas { now: 100, max_bytes: Some(1 << 20), has_patches: true, ..Replicas::default() };
    let members = (0..600).map(|number: i32| (Bytes::from(format!("z{number}")), Score::from(number % 97)));
    separate.run(0, &[Command::set_scores(members.collect())]).expect("fill set");
    let mut joined = separate.clone();
    let mut random_command = || {
        let member = rng.random_range(0..600_u32);
        let value = rng.random_range(0..97_i32);
        let excluded = |value: i32| ScoreBound::Excluded(Score::from(value));
        match rng.random_range(0..8_u8) {
            0 => command(&format!("zadd {member} {value}")),
            1 => command(&format!("zincr {member} {value}")),
            2 => command(&format!("zrem {member}")),
            3 => Command::RemoveScoreRange(MemberRange::Scores {
                min: excluded(value),
                max: excluded(value + 2),
            }),
            4 => Command::RemoveScoreRange(MemberRange::Ranks {
                start: 0,
                stop: [1, -500][value as usize % 2],
            }),
            _ => Command::PopScores { count: 2, is_highest: value < 50 },
        }
    };
    let mut commands: Vec<Command> = (0..600).map(|_| random_command()).collect();
    commands.push(Command::PopScores { count: 1_000, is_highest: false });
    commands.extend((0..50).map(|member| command(&format!("sadd {member}"))));
    commands.push(Command::PopMembers { count: 1_000, seed: 7 });
    commands.push(command("hset 1 1"));
    let run = |one: &Command| separate.run(0, std::slice::from_ref(one)).expect("run command");
    let mut replies =
        [commands.iter().flat_map(run).collect::<Replies>(), joined.run(0, &commands).expect("run commands")];
    for reply in replies.iter_mut().flatten() {
        if let Ok(Reply::Strings(popped)) = reply {
            popped.sort();
        }
    }
    assert_eq!(replies[0], replies[1]);
    assert_eq!(render_visible(&joined.merged(), 100), "f1=1");
}

#[test]
fn counter_in_use_outlives_retention_of_earlier_reset() {
    const WEEK_MS: u64 = 7 * 86_400_000;
    let survivor = play_in_first_version("0 incr 0,1 merge 0,0 getdel,1 incr 0,0 merge 1");
    assert_eq!([100, 101 + WEEK_MS].map(|now| render_visible(&survivor.merged(), now)), ["value=1", ""]);
    for (write, expected) in [
        (command("incr 0"), "value=2"),
        (command("setkeepttl 5"), "value=5"),
        (Command::Append("0".into()), "value=10"),
        (Command::IncrementFloat { field: None, by: "0.5".into() }, "value=1.5"),
    ] {
        let mut replicas = survivor.clone();
        replicas.run(0, &[write]).expect("run command");
        assert_eq!(render_visible(&replicas.merged(), 2 * WEEK_MS), expected);
    }
}

#[test]
fn expired_string_is_retained_for_one_hour() {
    let key = Key::new(REDIS_TYPE, "0", "k").expect("valid parts");
    assert_eq!(play("0 set 5 9").merged().purgeable_at(&key), Some(109 + 3_600_000));
    assert_eq!(play("0 set 5 9,0 persist").merged().purgeable_at(&key), None);
}

/// Asserts that the object's lifetime, if it is known, says what a reader finds at `now`.
fn assert_lifetime(object: &Object, now: u64) {
    let key = Key::new(REDIS_TYPE, "0", "k").expect("valid parts");
    let visible =
        object.clone().visible(ConflictResolution::CrdtMerge, TimeBounds::exact(now)).expect("an exact time");
    let expected = object.lifetime(&key).has_value_at(now);
    assert!(expected.is_none_or(|expected| expected == visible.has_value()), "{object:?} at {now}");
}
