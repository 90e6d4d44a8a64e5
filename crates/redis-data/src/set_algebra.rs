//! `SINTER`, `SUNION`, `SDIFF` and `SINTERCARD`.
//!
//! Different keys have different owners, so each set is read separately, as by `SMEMBERS`, and this node combines
//! the replies. The memory for them is reserved as for any other reply, and the result is no larger than their sum.

use std::collections::BTreeSet;

use bytes::Bytes;
use gramme_object::{Key, parse_integer};
use gramme_resp::Reply;

use crate::args::Args;
use crate::collections::{bulks, in_redis_order, render_set};
use crate::error::{Outcome, error, syntax};
use crate::plan::{Action, Entry, Fold, Plan, Step};
use crate::query::Query;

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

impl SetOperation {
    /// Combines the members of each set into the command's reply.
    pub(crate) fn apply(self, sets: Vec<Reply>) -> Reply {
        let mut sets = sets.into_iter().map(members);
        let mut result = sets.next().unwrap_or_default();
        for set in sets {
            match self {
                Self::Intersection | Self::IntersectionSize(_) => {
                    result.retain(|member| set.contains(member));
                }
                Self::Union => result.extend(set),
                Self::Difference => {
                    for member in &set {
                        result.remove(member);
                    }
                }
            }
        }
        match self {
            Self::IntersectionSize(limit) => result.len().min(limit).into(),
            Self::Intersection | Self::Union | Self::Difference => {
                Reply::Set(bulks(in_redis_order(result.into_iter())))
            }
        }
    }
}

/// Returns the members in a step's reply, which is encoded if the step ran in a transaction.
fn members(reply: Reply) -> BTreeSet<Bytes> {
    match reply {
        Reply::Set(members) => {
            let bytes =
                |member: Reply| if let Reply::BulkString(bytes) = member { Some(bytes) } else { None };
            members.into_iter().filter_map(bytes).collect()
        }
        Reply::Encoded(encoded) => {
            let mut input = &encoded[..];
            take_length(&mut input);
            let next = || {
                let length = take_length(&mut input)?;
                let member = input.get(..length)?;
                input = input.get(length + 2..)?;
                Some(encoded.slice_ref(member))
            };
            std::iter::from_fn(next).collect()
        }
        _ => BTreeSet::new(),
    }
}

/// Consumes the header line of an encoded array, set or bulk string, and returns the length in it.
fn take_length(input: &mut &[u8]) -> Option<usize> {
    let end = input.iter().position(|byte| *byte == b'\r')?;
    let line = input.split_off(..end + 2)?;
    usize::try_from(parse_integer(line.get(1..end)?)?).ok()
}

fn read_members(entry: Option<&Entry>) -> Outcome {
    render_set(entry, |set| Reply::Set(bulks(set.names())))
}

/// Parses `count` keys. Drops repetitions after the first key, which would only use memory.
fn keys(args: &mut Args<'_>, count: usize) -> Outcome<Vec<Key>> {
    let first = args.key()?;
    let others = (1..count).map(|_| args.key()).collect::<Outcome<BTreeSet<Key>>>()?;
    Ok(std::iter::once(first).chain(others).collect())
}

fn plan(keys: Vec<Key>, operation: SetOperation) -> Plan {
    let steps = keys.into_iter().map(|key| Step::new(key, Action::Read(Query::whole(read_members))));
    Plan { steps: steps.collect(), fold: Fold::Sets(operation) }
}

/// Plans a set operation whose arguments are all keys.
pub(crate) fn combine(args: &mut Args<'_>, operation: SetOperation) -> Outcome<Plan> {
    let count = args.arguments.len();
    Ok(plan(keys(args, count)?, operation))
}

pub(crate) fn sintercard(args: &mut Args<'_>) -> Outcome<Plan> {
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
    Ok(plan(keys, operation))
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

#[cfg(test)]
mod tests {
    use super::*;

    fn set(members: &[&'static str]) -> Reply {
        Reply::Set(members.iter().copied().map(Reply::bulk).collect())
    }

    #[test]
    fn plain_and_encoded_sets_are_combined() {
        let encoded = Reply::Encoded(Bytes::from("~3\r\n$0\r\n\r\n$2\r\n\r\n\r\n$1\r\nb\r\n"));
        let apply = |operation: SetOperation| operation.apply(vec![set(&["", "a", "b"]), encoded.clone()]);
        assert_eq!(apply(SetOperation::Intersection), set(&["", "b"]));
        assert_eq!(apply(SetOperation::Union), set(&["", "\r\n", "a", "b"]));
        assert_eq!(apply(SetOperation::Difference), set(&["a"]));
        assert_eq!(apply(SetOperation::IntersectionSize(1)), Reply::Integer(1));
    }
}
