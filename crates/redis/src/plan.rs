//! What a command wants done, as a value. Plans of many commands can then share their gets and puts.

use bytes::Bytes;
use gramme_object::{Command, CommandError, Key, Value};
use gramme_resp::{Pattern, Reply};

use crate::error::{Outcome, from_command_error};

/// The memory of a step and of a small reply, in bytes.
pub(crate) const STEP_BYTES: usize = 512;

pub(crate) enum Plan {
    /// The reply needs no key.
    Done(Reply),
    /// Reads or writes of single keys, and how their replies become one.
    Steps(Vec<Step>, Fold),
    /// It runs after all earlier commands, and before all later ones.
    Barrier(Box<BarrierCommand>),
}

pub(crate) enum BarrierCommand {
    Rename(Key, Key),
    Scan { bucket: &'static str, cursor: u64, options: ScanOptions },
    Keys(&'static str, Pattern),
    DbSize(&'static str),
    Flush(&'static [&'static str]),
}

pub(crate) struct ScanOptions {
    pub(crate) pattern: Pattern,
    pub(crate) count: usize,
    /// Only keys of which `MAX_BUCKET_TYPE_BYTES` says this.
    pub(crate) type_filter: Option<Bytes>,
}

pub(crate) struct Step {
    pub(crate) key: Key,
    pub(crate) action: Action,
    /// Which `MULTI` of its batch it belongs to. Writes of one are stored together, and with no others.
    pub(crate) multi: Option<usize>,
}

impl Step {
    pub(crate) const fn new(key: Key, action: Action) -> Self {
        Self { key, action, multi: None }
    }
}

pub(crate) enum Action {
    Read(Query),
    Write(Command, Render),
}

/// A key that exists.
pub(crate) struct Entry {
    pub(crate) value: Value,
    /// Milliseconds since 1970.
    pub(crate) expires: Option<u64>,
    /// Its stored bytes. A reply with any part of the value keeps them all in memory.
    pub(crate) bytes: usize,
}

pub(crate) type Query = Box<dyn FnOnce(Option<&Entry>) -> Outcome + Send>;
pub(crate) type Render = fn(Result<gramme_object::Reply, CommandError>) -> Reply;

#[derive(Clone, Copy)]
pub(crate) enum Fold {
    First,
    Sum,
    Array,
}

impl Plan {
    pub(crate) fn read(key: Key, query: impl FnOnce(Option<&Entry>) -> Outcome + Send + 'static) -> Self {
        Self::Steps(vec![Step::new(key, Action::Read(Box::new(query)))], Fold::First)
    }

    pub(crate) fn write(key: Key, command: Command, render: Render) -> Self {
        Self::Steps(vec![Step::new(key, Action::Write(command, render))], Fold::First)
    }

    /// Its memory beside that of the arguments, in bytes.
    pub(crate) fn memory(&self) -> usize {
        match self {
            Self::Done(reply) => reply.size(),
            Self::Steps(steps, _) => steps.len() * STEP_BYTES,
            Self::Barrier(_) => STEP_BYTES,
        }
    }

    /// How many of its replies may be large.
    pub(crate) fn reads(&self) -> usize {
        let is_small =
            |step: &&Step| matches!(&step.action, Action::Write(command, _) if !command.returns_string());
        match self {
            Self::Done(_) => 0,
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
    /// One reply of many. The first error stands for all.
    pub(crate) fn apply(self, mut replies: Vec<Reply>) -> Reply {
        let number = |reply: &Reply| if let Reply::Integer(number) = reply { *number } else { 0 };
        match (replies.iter().position(|reply| matches!(reply, Reply::Error(_))), self) {
            (Some(failed), _) => replies.swap_remove(failed),
            (None, Self::First) => replies.into_iter().next().unwrap_or(Reply::Null),
            (None, Self::Sum) => Reply::Integer(replies.iter().map(number).sum()),
            (None, Self::Array) => Reply::Array(replies),
        }
    }
}

/// A command's number or string.
pub(crate) fn passthrough(reply: Result<gramme_object::Reply, CommandError>) -> Reply {
    reply.map_or_else(from_command_error, |reply| match reply {
        gramme_object::Reply::Number(number) => Reply::Integer(number),
        gramme_object::Reply::String(string) => string.into(),
    })
}

pub(crate) fn as_ok(reply: Result<gramme_object::Reply, CommandError>) -> Reply {
    reply.map_or_else(from_command_error, |_| Reply::OK)
}

/// The reply to `MAX_BUCKET_TYPE_BYTES`.
pub(crate) fn type_reply(entry: Option<&Entry>) -> Outcome {
    Ok(Reply::SimpleString(entry.map_or("none", |entry| match entry.value {
        Value::String(_) => "string",
        Value::Hash(_) => "hash",
        Value::Set(_) => "set",
    })))
}
