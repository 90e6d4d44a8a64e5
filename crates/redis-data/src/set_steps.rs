//! Runs `SINTER`, `SUNION`, `SDIFF` and `SINTERCARD` as one `SMEMBERS` step for each key.
//!
//! That reads the whole sets, but is no barrier. A block then stays one put per key, and a pipeline one batch.

use std::collections::BTreeSet;

use bytes::Bytes;
use gramme_object::parse_integer;
use gramme_resp::Reply;

use crate::collections::{bulks, render_set};
use crate::derived::Source;
use crate::error::Outcome;
use crate::plan::{Action, Entry, Fold, Plan, Step};
use crate::query::Query;
use crate::set_algebra::SetOperation;
use crate::sorted_algebra::combine_names;

pub(crate) fn plan(sources: &[Source], operation: SetOperation) -> Plan {
    let step = |source: &Source| Step::new(source.key.clone(), Action::Read(Query::whole(read_members)));
    Plan { steps: sources.iter().map(step).collect(), fold: Fold::Sets(operation) }
}

/// Combines the replies of the steps into that of the command.
pub(crate) fn apply(operation: SetOperation, sets: Vec<Reply>) -> Reply {
    operation.reply(combine_names(sets.into_iter().map(members), operation))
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

#[cfg(test)]
mod tests {
    use super::*;

    fn set(members: &[&'static str]) -> Reply {
        Reply::Set(members.iter().copied().map(Reply::bulk).collect())
    }

    #[test]
    fn plain_and_encoded_sets_are_combined() {
        let encoded = Reply::Encoded(Bytes::from("~3\r\n$0\r\n\r\n$2\r\n\r\n\r\n$1\r\nb\r\n"));
        let result = |operation| apply(operation, vec![set(&["", "a", "b"]), encoded.clone()]);
        assert_eq!(result(SetOperation::Intersection), set(&["", "b"]));
        assert_eq!(result(SetOperation::Union), set(&["", "\r\n", "a", "b"]));
        assert_eq!(result(SetOperation::Difference), set(&["a"]));
        assert_eq!(result(SetOperation::IntersectionSize(1)), Reply::Integer(1));
    }
}
