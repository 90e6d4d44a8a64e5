//! `SINTER`, `SUNION`, `SDIFF` and `SINTERCARD`, and the commands that store their results.
//!
//! An intersection has only members of its smallest source, and a difference only those of its first. That source is the
//! *candidates*. Of a much larger source, such a command needs only the members that are candidates.

use std::collections::BTreeSet;

use bytes::Bytes;
use gramme_object::{Key, Projection, Value, ValueView, parse_integer};
use gramme_resp::Reply;

use crate::args::Args;
use crate::collections::{bulks, in_redis_order, render_set};
use crate::derived::Derived;
use crate::destination::Destination;
use crate::error::{Outcome, error, syntax};
use crate::plan::Entry;
use crate::query::projection_of_names;
use crate::sorted_algebra::{combine, length, members_of};

/// The way in which a command combines sets.
#[derive(Clone, Copy)]
pub enum SetOperation {
    Intersection,
    /// The number of members in the intersection, up to a limit.
    IntersectionSize(usize),
    Union,
    /// The members of the first set that are in no other.
    Difference,
}

/// An operation, and the type of the result.
#[derive(Clone, Copy)]
pub(crate) enum Combination {
    Sets(SetOperation),
    SortedSets(SetOperation),
}

impl SetOperation {
    /// Returns the reply for the members of the result.
    pub(crate) fn reply(self, members: impl Iterator<Item = Bytes>) -> Reply {
        match self {
            Self::IntersectionSize(limit) => members.take(limit).count().into(),
            Self::Intersection | Self::Union | Self::Difference => Reply::Set(bulks(in_redis_order(members))),
        }
    }

    /// Returns the position of the source that has the candidates, or `None` if all members of all sources are needed.
    pub fn candidates<'a>(self, entries: impl Iterator<Item = Option<&'a Entry>>) -> Option<usize> {
        match self {
            Self::Union => None,
            Self::Difference => Some(0),
            Self::Intersection | Self::IntersectionSize(_) => {
                entries.enumerate().min_by_key(|(_, entry)| length(*entry)).map(|(at, _)| at)
            }
        }
    }
}

/// Returns the projection that selects the members of the whole value `candidates`, or `None` if it has too many.
pub fn projection_of_candidates(candidates: Option<&Entry>) -> Option<Projection> {
    let is_set = |entry: &&Entry| matches!(entry.value, ValueView::Set(_) | ValueView::SortedSet(_));
    let members = members_of(candidates.filter(is_set)).ok()?;
    projection_of_names(members.map(|(name, _)| name))
}

/// Parses `count` keys. Drops repetitions after the first key, which would only use memory.
fn keys(args: &mut Args<'_>, count: usize) -> Outcome<Vec<Key>> {
    let first = args.key()?;
    let others = (1..count).map(|_| args.key()).collect::<Outcome<BTreeSet<Key>>>()?;
    Ok(std::iter::once(first).chain(others).collect())
}

fn derive(
    args: &Args<'_>,
    destination: Option<Key>,
    sources: Vec<Key>,
    operation: SetOperation,
) -> Outcome<Derived> {
    let stored = destination.as_ref().map(|key| Destination::among(&sources, key));
    let derived = Derived::new(args, destination, sources, move |entries| {
        // These commands do not accept sorted sets.
        for entry in entries {
            render_set(*entry, |_| Reply::Null)?;
        }
        let members = combine(entries, operation, &[], f64::max)?.map(|(name, _)| name);
        let Some(destination) = stored else { return Ok(operation.reply(members).into()) };
        let members: BTreeSet<_> = members.collect();
        Ok(destination.store(entries, members.len(), Value::Set(members)))
    });
    derived.map(|derived| derived.combining(Combination::Sets(operation)))
}

/// Plans `SINTER`, `SUNION` or `SDIFF`.
pub(crate) fn read_sets(args: &mut Args<'_>, operation: SetOperation) -> Outcome<Derived> {
    let sources = keys(args, args.arguments.len())?;
    derive(args, None, sources, operation)
}

/// Plans `SINTERSTORE`, `SUNIONSTORE` or `SDIFFSTORE`.
pub(crate) fn store_sets(args: &mut Args<'_>, operation: SetOperation) -> Outcome<Derived> {
    let destination = args.key()?;
    let sources = args.keys(args.arguments.len())?;
    derive(args, Some(destination), sources, operation)
}

pub(crate) fn sintercard(args: &mut Args<'_>) -> Outcome<Derived> {
    let count = key_count(args)?;
    if count > args.arguments.len() {
        return Err(error("Number of keys can't be greater than number of args"));
    }
    let keys = keys(args, count)?;
    let mut operation = SetOperation::IntersectionSize(usize::MAX);
    while let Some(word) = args.word() {
        if word.lower != "limit" {
            return Err(syntax());
        }
        operation = parse_limit(args)?;
    }
    derive(args, None, keys, operation)
}

/// Parses the number of keys that follow.
pub(crate) fn key_count(args: &mut Args<'_>) -> Outcome<usize> {
    let count = args.integer().ok().and_then(|count| usize::try_from(count).ok());
    count.filter(|count| *count > 0).ok_or_else(|| error("numkeys should be greater than 0"))
}

/// Parses the `LIMIT` of `SINTERCARD` or `ZINTERCARD`.
pub(crate) fn parse_limit(args: &mut Args<'_>) -> Outcome<SetOperation> {
    let limit = parse_integer(&args.bytes()?).and_then(|limit| usize::try_from(limit).ok());
    let limit = limit.ok_or_else(|| error("LIMIT can't be negative"))?;
    Ok(SetOperation::IntersectionSize(if limit == 0 { usize::MAX } else { limit }))
}
