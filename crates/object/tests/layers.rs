//! Tests of large collections with the default policy for layers. `data_types.rs` covers concurrent writers.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use gramme_object::{
    Command, CommandContext, CommandOutcome, ConflictResolution, CrdtWrite, Freshness, MemberRange, Mutation,
    MutationError, NameBound, NewVersion, Object, PatchPolicy, Projection, ReadObject, Score, ScoreBound,
    Selector, SortedSet, TimeBounds, Timestamp, ValueView, WriteOp, limits,
};
use gramme_vclock::{Actor, Dot};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// A key with one writer.
struct Writer {
    object: Object,
    actor: Actor,
    writes: u64,
    max_bytes: usize,
}

impl Writer {
    fn new(fill: Command) -> Self {
        let mut writer = Self {
            object: Object::new(),
            actor: Actor(1),
            writes: 0,
            max_bytes: limits::MAX_COLLECTION_BYTES,
        };
        writer.write(fill).expect("fill the collection");
        writer
    }

    fn context(&self) -> CommandContext {
        let max_total_bytes = limits::max_layer_bytes(self.max_bytes);
        CommandContext {
            time: TimeBounds::exact(100),
            new_version: NewVersion {
                dot: Dot::new(self.actor, self.writes + 1),
                stamp: Timestamp::from_millis(100),
                random: 0,
            },
            node: 1,
            freshness: Freshness::Partial,
            is_replicated: true,
            stable_before_ms: 0,
            delivered_before_ms: 0,
            cluster_version: gramme_base::ClusterVersion::LATEST,
            ttl: 0,
            ttl_start_ms: 0,
            max_collection_bytes: self.max_bytes,
            max_string_bytes: self.max_bytes,
            patches: Some(PatchPolicy { max_total_bytes, ..PatchPolicy::DEFAULT }),
        }
    }

    fn begin(&self) -> CrdtWrite {
        self.object.begin_write(&mutation(Vec::new()), self.context()).expect("begin a write")
    }

    /// Runs a command, and returns the size of the new version.
    fn write(&mut self, command: Command) -> Result<usize, MutationError> {
        let outcome = self.object.apply_commands(&mutation(vec![command]), self.context())?;
        let CommandOutcome::Changed(result, _) = outcome else { return Ok(0) };
        self.writes += 1;
        self.object = result.state;
        let new = self.object.sibling(result.dot).and_then(|sibling| sibling.content.as_ref());
        Ok(new.map_or(0, |content| content.as_bytes().len()))
    }

    /// Returns the excerpt for `selector`, and all layers.
    fn views(&self, selector: Selector) -> [ValueView; 2] {
        let projection = Projection { selectors: vec![selector], ..Projection::default() };
        let excerpt = self.object.clone().project(Some(&projection));
        assert!(matches!(excerpt, ReadObject::Excerpt(_)), "{projection:?}");
        let visible =
            excerpt.visible(ConflictResolution::CrdtMerge, TimeBounds::exact(100)).expect("an exact time");
        let excerpt = visible.contents().next().expect("a value").view();
        [excerpt, self.begin().read().expect("a value").0]
    }

    fn sorted_sets(&self, selector: Selector) -> [SortedSet; 2] {
        self.views(selector).map(sorted_set)
    }
}

fn sorted_set(view: ValueView) -> SortedSet {
    let ValueView::SortedSet(set) = view else { panic!("not a sorted set") };
    set
}

fn mutation(commands: Vec<Command>) -> Mutation {
    Mutation::new(WriteOp::Commands(commands))
}

fn name(number: i32) -> Bytes {
    format!("user:{number:06}").into()
}

fn board(members: i32) -> Writer {
    Writer::new(Command::set_scores((0..members).map(|number| (name(number), Score::from(number))).collect()))
}

/// Compares one random read of each kind with `sorted`. Ranges are by name if all scores are equal.
fn check_reads(writer: &Writer, mut sorted: Vec<(Bytes, Score)>, has_equal_scores: bool, rng: &mut StdRng) {
    let rank = rng.random_range(0..sorted.len());
    let (member, score) = sorted[rank].clone();
    for set in writer.sorted_sets(Selector::Rank(member.clone())) {
        assert_eq!((set.rank(&member), set.len()), (Some((rank, score)), sorted.len()));
    }
    let seed = rng.random();
    for set in writer.sorted_sets(Selector::Sample { count: 3, seed }) {
        let sample: BTreeSet<_> = set.sample(3, seed).filter(|member| sorted.contains(member)).collect();
        assert_eq!(sample.len(), 3);
    }
    let is_reversed = rng.random();
    if is_reversed {
        sorted.reverse();
    }
    let [low, high] = [rng.random_range(-300..1_500).max(0), rng.random_range(0..2_500)];
    let bounds = match has_equal_scores {
        true => {
            MemberRange::Names { min: NameBound::Excluded(name(low)), max: NameBound::Included(name(high)) }
        }
        false => MemberRange::Scores {
            min: ScoreBound::Included(low.into()),
            max: ScoreBound::Excluded(high.into()),
        },
    };
    for range in [MemberRange::Ranks { start: low.into(), stop: high.into() }, bounds] {
        let names = name(low + 1)..=name(high);
        let inside = (0..).zip(&sorted).filter(|(rank, (member, score))| match range {
            MemberRange::Ranks { .. } => (low..=high).contains(rank),
            MemberRange::Scores { .. } => (Score::from(low)..Score::from(high)).contains(score),
            MemberRange::Names { .. } => names.contains(member),
        });
        let inside: Vec<_> = inside.map(|(_, member)| member.clone()).collect();
        let offset = rng.random_range(0..3);
        let limit = [0, 10, 300][rng.random_range(0..3_usize)];
        let page: Vec<_> = inside.iter().skip(offset).take(limit).cloned().collect();
        let selector =
            Selector::Range { range: range.clone(), is_reversed, offset: offset as u64, limit: limit as u64 };
        for set in writer.sorted_sets(selector) {
            assert_eq!(set.count(&range), inside.len(), "{range:?}");
            assert_eq!(set.select(&range, is_reversed, offset, limit), page, "{range:?}");
        }
    }
}

#[test]
fn reads_of_layers_and_excerpts_match_full_sort() {
    let mut rng = StdRng::seed_from_u64(1);
    for has_equal_scores in [false, true] {
        let score = |number: i32| Score::from(if has_equal_scores { 0 } else { number / 3 * 3 });
        let mut model: BTreeMap<_, _> = (0..2_000).map(|number| (name(number), score(number))).collect();
        let mut writer = Writer::new(Command::set_scores(model.clone().into_iter().collect()));
        let mut most_layers = 0;
        for step in 0..800 {
            let number = rng.random_range(-200..2_200).clamp(0, 1_999);
            let command = if step % 60 == 0 {
                // A long gap makes a walk search again.
                let names: Vec<_> = (number - 40..number + 40).map(name).collect();
                model.retain(|name, _| !names.contains(name));
                Command::RemoveScores(names.into())
            } else {
                let by = score(rng.random_range(-99..99));
                let total = model.entry(name(number)).or_default();
                *total = Score::new(total.get() + by.get()).expect("a number");
                Command::increment_score(name(number), by)
            };
            writer.write(command).expect("change the set");
            most_layers = most_layers.max(writer.object.siblings().len());
            if step % 8 == 0 {
                let mut sorted: Vec<_> = model.clone().into_iter().collect();
                sorted.sort_by_key(|(_, score)| *score);
                writer.object = Object::decode(&writer.object.encode().into()).expect("valid layers");
                check_reads(&writer, sorted, has_equal_scores, &mut rng);
            }
        }
        assert!(most_layers >= 4 && writer.object.has_consistent_order());
    }
}

#[test]
fn scan_returns_each_lasting_field_once_despite_writes() {
    let set =
        |numbers: std::ops::Range<i32>| Command::SetFields(numbers.map(|at| (name(at), name(-at))).collect());
    let mut writer = Writer::new(set(0..1_500));
    let mut found = BTreeMap::new();
    let mut cursor = 0;
    for step in 0.. {
        let [page, expected] = writer.views(Selector::Page { cursor, count: 20 }).map(|view| match view {
            ValueView::Hash(hash) => hash.page(cursor, 20),
            _ => panic!("not a hash"),
        });
        assert_eq!((&page.fields, page.next_cursor), (&expected.fields, expected.next_cursor));
        assert!(page.fields.len() <= 20);
        for (name, value) in page.fields {
            assert_eq!(found.insert(name, value), None);
        }
        cursor = page.next_cursor;
        if cursor == 0 {
            break;
        }
        writer.write(Command::RemoveFields([name(step)].into())).expect("remove a field");
        writer.write(set(1_400 + 5 * step..1_405 + 5 * step)).expect("set fields");
    }
    assert!((200..1_500).all(|at| found.get(&name(at)) == Some(&name(-at))));
}

#[test]
fn writes_stay_small_up_to_size_limit() {
    let mut writer = board(10_000);
    writer.max_bytes = writer.object.collection_bytes();
    let assign = |number| Command::set_scores(vec![(name(number), Score::from(-1))]);
    let mut bytes = 0;
    for number in 0..2_000 {
        bytes += writer.write(assign(number)).expect("an overwrite adds no data");
        assert_eq!(writer.object.collection_bytes(), writer.max_bytes);
    }
    assert!(bytes / 2_000 < 3_000, "{bytes}");
    assert!(matches!(writer.write(assign(10_000)), Err(MutationError::TooLarge { .. })));
}

#[test]
fn only_large_writes_need_another_thread() {
    let mut writer = board(10_000);
    let is_brief =
        |writer: &Writer, command| writer.begin().try_run_all(&mutation(vec![command]), 256 << 10).is_some();
    let remove = |stop| Command::RemoveScoreRange(MemberRange::Ranks { start: 0, stop });
    assert!(is_brief(&writer, remove(9)) && is_brief(&writer, Command::Delete));
    assert!(!is_brief(&writer, remove(-1)));
    let set = Writer::new(Command::AddMembers((0..2_000).map(name).collect()));
    let pop = |count| Command::PopMembers { count, seed: 1 };
    assert!(is_brief(&set, pop(10)) && !is_brief(&set, pop(1_000)));
    for _ in 0..20 {
        let was_brief = is_brief(&writer, remove(99));
        assert_eq!(writer.write(remove(99)).expect("remove members") < 256 << 10, was_brief);
    }
}

/// Merging the set or walking the earlier changes for each command would take many minutes.
#[test]
fn loop_within_write_does_not_take_quadratic_time() {
    let mut write = board(10_000).begin();
    for number in 0..10_000 {
        let set = sorted_set(write.read().expect("a value").0);
        assert_eq!(
            (set.len(), set.rank(&name(number))),
            (10_000 - number as usize, Some((0, number.into())))
        );
        write.run(&Command::PopScores { count: 1, is_highest: false }).expect("pop a member");
    }
    assert!(write.read().is_none());
}

#[test]
fn range_of_names_after_new_score_needs_another_thread() {
    let writer =
        Writer::new(Command::set_scores((0..2_000).map(|number| (name(number), Score::from(0))).collect()));
    let remove = Command::RemoveScoreRange(MemberRange::Names {
        min: NameBound::Lowest,
        max: NameBound::Included(name(1)),
    });
    let is_brief = |commands| writer.begin().try_run_all(&mutation(commands), 256 << 10).is_some();
    assert!(is_brief(vec![remove.clone()]));
    assert!(!is_brief(vec![Command::increment_score(name(5), Score::from(1)), remove]));
}

/// If both writers folded concurrent bases, there would be two bases again, for as long as both keep writing.
#[test]
fn only_one_writer_folds_large_concurrent_bases() {
    let mut writer = board(10_000);
    writer.max_bytes = writer.object.collection_bytes() + 1_000;
    let write = |object: &Object, dot: Dot, may_patch: bool| {
        let mut context = writer.context();
        context.new_version.dot = dot;
        context.patches =
            context.patches.filter(|_| may_patch).map(|policy| PatchPolicy { leads: false, ..policy });
        let outcome = object.apply_commands(
            &mutation(vec![Command::RemoveScores([name(dot.counter as i32)].into())]),
            context,
        );
        let Ok(CommandOutcome::Changed(result, _)) = outcome else { panic!("the key should change") };
        result.state
    };
    let mut both = write(&writer.object, Dot::new(Actor(1), 2), false);
    assert_eq!([1_000, 1_500].map(|now_ms| both.active_writers(now_ms, |_| false).len()), [1, 0]);
    both.merge(&write(&writer.object, Dot::new(Actor(2), 1), false));
    assert!(write(&both, Dot::new(Actor(2), 3), true).has_patch());
    assert_eq!(both.active_writers(1_500, |_| false).len(), 2, "a base takes time to arrive");
}

#[test]
fn size_of_patch_does_not_grow_with_restarts() {
    let score = |number| Command::set_scores(vec![(name(number), Score::from(0))]);
    let member = |number| Command::AddMembers([name(number)].into());
    let field = |number| Command::SetFields([(name(number), name(0))].into());
    let writes: [(Command, &dyn Fn(i32) -> Command); 3] = [
        (Command::set_scores((0..5_000).map(|number| (name(number), Score::from(1))).collect()), &score),
        (Command::AddMembers((0..5_000).map(name).collect()), &member),
        (Command::SetFields((0..5_000).map(|number| (name(number), name(1))).collect()), &field),
    ];
    for (fill, write) in writes {
        for adds_members in [false, true] {
            let mut writer = Writer::new(fill.clone());
            let mut largest = 0;
            for run in 1..=200 {
                writer.actor = Actor(writer.actor.0 + 1);
                // The first write of a run may absorb lower layers.
                writer.write(write(if adds_members { -run } else { 0 })).expect("write a member");
                writer.write(write(0)).expect("write a member");
                largest = largest.max(writer.write(write(0)).expect("write a member"));
            }
            assert!(largest < 1_300, "{largest} bytes");
            assert!(writer.object.has_consistent_order());
        }
    }
}

#[test]
fn garbage_collection_shortens_context_of_layers() {
    let mut writer = board(1_000);
    for run in 2..20 {
        writer.actor = Actor(run);
        writer.write(Command::increment_score(name(0), Score::from(1))).expect("increment a score");
    }
    let collected = writer.object.gc_crdt(200);
    assert!(collected.has_patch() && collected.siblings() == writer.object.siblings());
    assert_eq!(collected.context().len(), collected.siblings().len());
}

/// The size limit must not depend on whether a write happens to fold.
#[test]
fn size_of_collection_includes_writers_that_patch_omits() {
    let mut writer = board(1_000);
    for run in 2..40 {
        writer.actor = Actor(run);
        let command = Command::set_scores(vec![(name(-(run as i32)), Score::from(0))]);
        let context = CommandContext { patches: None, ..writer.context() };
        let whole = writer.object.apply_commands(&mutation(vec![command.clone()]), context);
        let Ok(CommandOutcome::Changed(whole, _)) = whole else { panic!("the key should change") };
        writer.write(command).expect("add a member");
        assert_eq!(writer.object.collection_bytes(), whole.state.collection_bytes());
    }
}

/// Both sides of a network partition may have filled the collection, and the error advises to remove members.
#[test]
fn removals_from_collection_above_its_limit_are_patches() {
    let mut writer = Writer::new(Command::AddMembers((0..20_000).map(name).collect()));
    writer.max_bytes = writer.object.collection_bytes() / 2;
    for number in 0..20 {
        let bytes = writer.write(Command::RemoveMembers([name(number)].into())).expect("remove a member");
        assert!((1..4_000).contains(&bytes), "{bytes} bytes");
    }
}
