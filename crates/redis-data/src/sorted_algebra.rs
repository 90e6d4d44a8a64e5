//! `ZUNION`, `ZINTER`, `ZDIFF` and `ZINTERCARD`, the commands that store their results, and the merge of sets or sorted sets.
//!
//! Each source is stored in order of name, so one merging pass produces the result, and only the result needs memory.
//! The members of a set have the score 1.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};

use bytes::Bytes;
use gramme_object::{Score, Value, ValueView};
use gramme_resp::Reply;

use crate::args::Args;

use crate::derived::{Derived, Sources};
use crate::destination::Destination;
use crate::error::{Outcome, error, syntax, wrong_type};
use crate::plan::Entry;
use crate::set_algebra::SetOperation::{self, Difference, Intersection, IntersectionSize, Union};
use crate::set_algebra::{Combination, parse_limit};
use crate::sorted::{members_reply, parse_score};

/// A function that combines two scores of a member.
type Aggregate = fn(f64, f64) -> f64;

/// The ratio of lengths above which looking up the candidates in a source is faster than a pass over it.
const LOOKUP_RATIO: usize = 8;

/// Members with their scores, in order of name.
type Members<'a> = Box<dyn Iterator<Item = (Bytes, Score)> + 'a>;

/// The unmerged members of a value.
struct Cursor<'a> {
    members: Members<'a>,
    /// The weight of each source that has this value.
    weights: Vec<f64>,
}

/// The next member of a cursor.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Head {
    name: Bytes,
    cursor: usize,
    score: Score,
}

pub(crate) fn members_of(entry: Option<&Entry>) -> Outcome<Members<'_>> {
    Ok(match entry.map(|entry| &entry.value) {
        None => Box::new(std::iter::empty()),
        Some(ValueView::Set(set)) => Box::new(set.names().map(|name| (name, Score::from(1)))),
        Some(ValueView::SortedSet(set)) => Box::new(set.members()),
        Some(ValueView::String(_) | ValueView::Hash(_)) => return Err(wrong_type()),
    })
}

/// Returns the members of `entry` that are also in `candidates`.
fn look_up<'a>(entry: &'a Entry, candidates: Option<&'a Entry>) -> Outcome<Members<'a>> {
    let score = |name: &[u8]| match &entry.value {
        ValueView::Set(set) => set.contains(name).then(|| Score::from(1)),
        ValueView::SortedSet(set) => set.score(name),
        ValueView::String(_) | ValueView::Hash(_) => None,
    };
    Ok(Box::new(members_of(candidates)?.filter_map(move |(name, _)| score(&name).map(|score| (name, score)))))
}

impl Cursor<'_> {
    fn advance(&mut self, own_index: usize) -> Option<Reverse<Head>> {
        self.members.next().map(|(name, score)| Reverse(Head { name, cursor: own_index, score }))
    }
}

pub(crate) fn length(entry: Option<&Entry>) -> usize {
    match entry.map(|entry| &entry.value) {
        Some(ValueView::Set(set)) => set.len(),
        Some(ValueView::SortedSet(set)) => set.len(),
        None | Some(ValueView::String(_) | ValueView::Hash(_)) => 0,
    }
}

/// Returns the combined members in order of name. Sources without a weight have the weight 1. As in Redis, an undefined
/// score becomes 0.
pub(crate) fn combine(
    entries: Sources<'_>,
    operation: SetOperation,
    weights: &[f64],
    aggregate: Aggregate,
) -> Outcome<impl Iterator<Item = (Bytes, Score)>> {
    let mut order: Vec<usize> = (0..entries.len()).collect();
    if !matches!(operation, Difference) {
        // Redis starts with the smallest source, and the order affects the rounding of a sum.
        order.sort_by_key(|index| length(entries[*index]));
    }
    let mut cursors = Vec::new();
    // A command that repeats its only key has read it once, and also decodes it once.
    let address = |index: usize| entries[index].map(std::ptr::from_ref);
    let candidates = operation.candidates(entries.iter().copied()).map(|at| entries[at]);
    for same in order.chunk_by(|one, next| address(*one) == address(*next)) {
        let weights = same.iter().map(|index| weights.get(*index).copied().unwrap_or(1.0));
        let members = match (entries[same[0]], candidates) {
            (Some(entry), Some(candidates)) if length(Some(entry)) > LOOKUP_RATIO * length(candidates) => {
                look_up(entry, candidates)?
            }
            (entry, _) => members_of(entry)?,
        };
        cursors.push(Cursor { members, weights: weights.collect() });
    }
    Ok(merge(cursors, operation, aggregate))
}

/// Like [`combine`], but for sets that are given by their members.
pub(crate) fn combine_names(
    sets: impl Iterator<Item = BTreeSet<Bytes>>,
    operation: SetOperation,
) -> impl Iterator<Item = Bytes> {
    let cursor = |set: BTreeSet<Bytes>| Cursor {
        members: Box::new(set.into_iter().map(|name| (name, Score::default()))),
        weights: vec![1.0],
    };
    merge(sets.map(cursor).collect(), operation, f64::max).map(|(name, _)| name)
}

fn merge(
    mut cursors: Vec<Cursor<'_>>,
    operation: SetOperation,
    aggregate: Aggregate,
) -> impl Iterator<Item = (Bytes, Score)> {
    let all_sources: usize = cursors.iter().map(|cursor| cursor.weights.len()).sum();
    let mut heads: BinaryHeap<_> =
        cursors.iter_mut().enumerate().filter_map(|(at, cursor)| cursor.advance(at)).collect();
    let defined = |number: f64| Score::new(number).unwrap_or_default();
    std::iter::from_fn(move || {
        loop {
            let lowest = &heads.peek()?.0;
            let name = lowest.name.clone();
            let is_in_first = lowest.cursor == 0;
            let mut total = Score::default();
            let mut sources = 0_usize;
            while heads.peek().is_some_and(|head| head.0.name == name) {
                let Reverse(Head { cursor, score, .. }) = heads.pop()?;
                heads.extend(cursors[cursor].advance(cursor));
                for weight in &cursors[cursor].weights {
                    let number = score.get() * *weight;
                    total = defined(match (sources, operation) {
                        (0, _) => number,
                        (_, Union) => aggregate(total.get(), defined(number).get()),
                        _ => aggregate(total.get(), number),
                    });
                    sources += 1;
                }
            }
            let is_kept = match operation {
                Union => true,
                Intersection | IntersectionSize(_) => sources == all_sources,
                Difference => is_in_first && sources == 1,
            };
            if is_kept {
                return Some((name, total));
            }
        }
    })
}

/// Plans a command on sorted sets. Its first argument is a destination if its name ends in `STORE`.
pub(crate) fn zcombine(args: &mut Args<'_>, mut operation: SetOperation) -> Outcome<Derived> {
    let destination = if args.name.ends_with("store") { Some(args.key()?) } else { None };
    let count = usize::try_from(args.integer()?).ok().filter(|count| *count > 0);
    let count = count
        .ok_or_else(|| error(format_args!("at least 1 input key is needed for '{}' command", args.name)))?;
    let sources = args.keys(count)?;
    let mut weights = Vec::new();
    let mut has_scores = false;
    let mut selection: Option<Aggregate> = None;
    while let Some(word) = args.word() {
        match (&*word.lower, operation) {
            ("weights", Union | Intersection) if args.arguments.len() >= count => {
                let parsed =
                    args.arguments.by_ref().take(count).map(|text| parse_score(&text).map(Score::get));
                weights = parsed
                    .collect::<Option<Vec<f64>>>()
                    .ok_or_else(|| error("weight value is not a float"))?;
            }
            ("aggregate", Union | Intersection) => match &*args.word().ok_or_else(syntax)?.lower {
                "sum" => selection = None,
                "min" => selection = Some(f64::min),
                "max" => selection = Some(f64::max),
                _ => return Err(syntax()),
            },
            ("withscores", Union | Intersection | Difference) if destination.is_none() => has_scores = true,
            ("limit", IntersectionSize(_)) => operation = parse_limit(args)?,
            _ => return Err(syntax()),
        }
    }
    let aggregate = selection.unwrap_or(|one, other| one + other);
    let stored = destination.as_ref().map(|key| match (operation, selection) {
        (Union | Intersection, None) => Destination::of_sum(&sources, key, &weights),
        _ => Destination::among(&sources, key),
    });
    let derived = Derived::new(args, destination, sources, move |entries| {
        let result = combine(entries, operation, &weights, aggregate)?;
        Ok(match operation {
            IntersectionSize(limit) => Reply::from(result.take(limit).count()).into(),
            _ if let Some(destination) = stored => {
                let members: BTreeMap<Bytes, Score> = result.collect();
                destination.store(entries, members.len(), Value::SortedSet(members))
            }
            _ => {
                let mut ranked: Vec<(Bytes, Score)> = result.collect();
                // The sort is stable, so equal scores stay in order of name.
                ranked.sort_by_key(|(_, score)| *score);
                members_reply(ranked, has_scores).into()
            }
        })
    });
    derived.map(|derived| derived.combining(Combination::SortedSets(operation)))
}
