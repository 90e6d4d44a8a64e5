//! Execution plans, which describe the reads and writes of a Redis command as data.
//!
//! Because plans are data, the commands of a pipeline can share gets and puts.

use std::sync::Arc;

use bytes::Bytes;
use gramme_object::{Command, CommandError, Key, Object, ValueView, parse_integer};
use gramme_resp::{Pattern, Reply};

use crate::error::{Outcome, from_command_error};
use crate::info::InfoReport;
use crate::pubsub::PubSubCommand;
use crate::scripts::commands::ScriptCommand;
use crate::scripts::{ReadOnly, is_script};
use crate::set_algebra::SetOperation;
use crate::sorted::{score_reply, with_scores};
use crate::transaction::{WatchedBlock, WatchedKey};

/// The estimated memory for one single-key read or write of a Redis command and its small reply, in bytes.
pub(crate) const STEP_BYTES: usize = 512;
/// The encoded header of an array with one element.
const ONE_ELEMENT: &[u8] = b"*1\r\n";

pub(crate) enum Plan {
    /// The execution plan of a Redis command whose reply is already known and needs no key access.
    Done(Reply),
    /// The execution plan of a Redis command as single-key reads or writes, and the rule that combines their
    /// replies.
    Steps(Vec<Step>, Fold),
    /// A Redis command, such as `RENAME` or `SCAN`, that runs after all earlier commands in the pipeline and
    /// before all later ones.
    Barrier(Box<BarrierCommand>),
    /// A publish/subscribe command, which runs after all earlier commands and after the rest of its `MULTI` block.
    PubSub(Box<PubSubCommand>),
}

pub(crate) enum BarrierCommand {
    Rename(Key, Key),
    Scan { bucket: &'static str, cursor: u64, options: ScanOptions },
    Keys(&'static str, Pattern),
    DbSize(&'static str),
    Flush(&'static [&'static str]),
    Info(InfoReport),
    Script(ScriptCommand),
    Watch(Arc<WatchedKey>),
    Exec(WatchedBlock),
}

pub(crate) struct ScanOptions {
    pub(crate) pattern: Pattern,
    pub(crate) count: usize,
    /// The `TYPE` option of `SCAN`, which selects only keys of this data type.
    pub(crate) type_filter: Option<Bytes>,
}

pub(crate) struct Step {
    pub(crate) key: Key,
    pub(crate) action: Action,
    /// The `MULTI` block to which this step of a Redis command belongs, if any.
    ///
    /// A block's writes to one key are stored together, and separately from other writes.
    pub(crate) multi: Option<usize>,
    /// The reason that the step's script may not write. Such a script runs on this node instead of in a put.
    pub(crate) read_only: Option<ReadOnly>,
}

impl Step {
    pub(crate) const fn new(key: Key, action: Action) -> Self {
        Self { key, action, multi: None, read_only: None }
    }
}

pub(crate) enum Action {
    Read(Query),
    Write(Command, Render),
}

/// The value and expiry of an existing key.
pub(crate) struct Entry {
    pub(crate) value: ValueView,
    /// The key's expiry as Unix time in milliseconds.
    pub(crate) expires: Option<u64>,
    /// The stored size of the value in bytes. A reply that references any part of the value keeps all of it
    /// in memory.
    pub(crate) bytes: usize,
}

impl Entry {
    /// Returns the value and expiry in the result of a get, or `None` if the key is absent.
    pub(crate) fn from_object(object: &Object) -> Option<Self> {
        object.siblings().iter().find_map(|(_, sibling)| {
            let content = sibling.content.as_ref()?;
            Some(Self {
                value: content.view(),
                expires: sibling.expires_at_ms,
                bytes: content.as_bytes().len(),
            })
        })
    }
}

/// A function that computes the reply to a read. It runs again if there was no memory for the reply.
pub(crate) type Query = Box<dyn Fn(Option<&Entry>) -> Outcome + Send>;
pub(crate) type Render = fn(Result<gramme_object::Reply, CommandError>) -> Reply;

#[derive(Clone, Copy)]
pub(crate) enum Fold {
    First,
    Sum,
    Array,
    /// Each step replies like `SMEMBERS`.
    Sets(SetOperation),
}

impl Plan {
    pub(crate) fn read(key: Key, query: impl Fn(Option<&Entry>) -> Outcome + Send + 'static) -> Self {
        Self::Steps(vec![Step::new(key, Action::Read(Box::new(query)))], Fold::First)
    }

    pub(crate) fn write(key: Key, command: Command, render: Render) -> Self {
        Self::Steps(vec![Step::new(key, Action::Write(command, render))], Fold::First)
    }

    pub(crate) const fn is_barrier(&self) -> bool {
        matches!(self, Self::Barrier(_))
    }

    /// Returns `true` if no later command may be planned until this one has run.
    pub(crate) fn ends_batch(&self) -> bool {
        match self {
            // Subscriptions determine which commands are allowed, and a count can have a large reply.
            Self::PubSub(command) => !matches!(**command, PubSubCommand::Publish(_)),
            other => other.is_barrier(),
        }
    }

    /// Returns the memory used by a Redis command's execution plan in bytes, excluding the command's
    /// arguments.
    pub(crate) fn memory(&self) -> usize {
        match self {
            Self::Done(reply) => reply.size(),
            Self::Steps(steps, _) => steps.len() * STEP_BYTES,
            Self::Barrier(_) | Self::PubSub(_) => STEP_BYTES,
        }
    }

    /// Returns the number of potentially large replies in a Redis command's execution plan.
    pub(crate) fn reads(&self) -> usize {
        let is_small = |step: &&Step| match &step.action {
            Action::Write(command, _) => !command.returns_string() && !is_script(command),
            Action::Read(_) => false,
        };
        match self {
            Self::Done(_) | Self::PubSub(_) => 0,
            Self::Steps(steps, _) => steps.len() - steps.iter().filter(is_small).count(),
            Self::Barrier(_) => 1,
        }
    }
}

impl From<Reply> for Plan {
    fn from(reply: Reply) -> Self {
        Self::Done(reply)
    }
}

impl From<BarrierCommand> for Plan {
    fn from(barrier: BarrierCommand) -> Self {
        Self::Barrier(Box::new(barrier))
    }
}

impl Fold {
    /// Combines the replies of a Redis command's single-key operations into one reply: the first, their sum,
    /// an array or the result of a set operation. If any step failed, returns the first error.
    ///
    /// A step that ran in a transaction has the encoded reply of the same command with only that step's key.
    pub(crate) fn apply(self, mut replies: Vec<Reply>) -> Reply {
        let number = |reply: &Reply| match reply {
            Reply::Integer(number) => *number,
            Reply::Encoded(bytes) => bytes
                .strip_prefix(b":")
                .and_then(|digits| parse_integer(digits.trim_ascii_end()))
                .unwrap_or(0),
            _ => 0,
        };
        let element = |reply: Reply| match reply {
            Reply::Encoded(bytes) if bytes.starts_with(ONE_ELEMENT) => {
                Reply::Encoded(bytes.slice(ONE_ELEMENT.len()..))
            }
            other => other,
        };
        let is_error = |reply: &Reply| match reply {
            Reply::Encoded(bytes) => bytes.starts_with(b"-"),
            other => matches!(other, Reply::Error(_)),
        };
        match (replies.iter().position(is_error), self) {
            (Some(failed), _) => replies.swap_remove(failed),
            (None, Self::First) => replies.into_iter().next().unwrap_or(Reply::Null),
            (None, Self::Sum) => Reply::Integer(replies.iter().map(number).sum()),
            (None, Self::Array) => Reply::Array(replies.into_iter().map(element).collect()),
            (None, Self::Sets(operation)) => operation.apply(replies),
        }
    }
}

/// Converts the result of a CRDT command directly to a Redis reply.
pub(crate) fn passthrough(reply: Result<gramme_object::Reply, CommandError>) -> Reply {
    reply.map_or_else(from_command_error, |reply| match reply {
        gramme_object::Reply::Number(number) => Reply::Integer(number),
        gramme_object::Reply::String(string) => string.into(),
        gramme_object::Reply::Strings(strings) => {
            Reply::Array(strings.into_iter().map(Reply::BulkString).collect())
        }
        gramme_object::Reply::Score(score) => score_reply(score),
        gramme_object::Reply::Scores(members) => with_scores(members),
    })
}

pub(crate) fn as_ok(reply: Result<gramme_object::Reply, CommandError>) -> Reply {
    reply.map_or_else(from_command_error, |_| Reply::OK)
}

/// Returns the reply to the `TYPE` command.
pub(crate) fn type_reply(entry: Option<&Entry>) -> Outcome {
    Ok(Reply::SimpleString(entry.map_or("none", |entry| match entry.value {
        ValueView::String(_) => "string",
        ValueView::Hash(_) => "hash",
        ValueView::Set(_) => "set",
        ValueView::SortedSet(_) => "zset",
    })))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replies_of_transactions_are_folded() {
        let encoded = |text: &'static str| Reply::Encoded(Bytes::from(text));
        assert_eq!(Fold::Sum.apply(vec![encoded(":1\r\n"), Reply::Integer(1)]), Reply::Integer(2));
        assert_eq!(
            Fold::Array.apply(vec![encoded("*1\r\n$-1\r\n"), Reply::Null]),
            Reply::Array(vec![encoded("$-1\r\n"), Reply::Null])
        );
        assert_eq!(Fold::First.apply(vec![Reply::OK, encoded("-ERR\r\n")]), encoded("-ERR\r\n"));
    }
}
