//! Execution plans, which describe the reads and writes of a Redis command as data.
//!
//! Because plans are data, the commands of a pipeline can share gets and puts.

use bytes::Bytes;
use gramme_object::{Command, CommandError, Key, ValueView, VisibleObject, parse_integer};
use gramme_resp::{Pattern, Reply};

use crate::error::from_command_error;
use crate::query::Query;
use crate::script::{ReadOnly, is_script};
use crate::set_algebra::SetOperation;
use crate::set_steps;
use crate::sorted::{score_reply, with_scores};

/// The encoded header of an array with one element.
const ONE_ELEMENT: &[u8] = b"*1\r\n";

/// The single-key reads or writes of a Redis command, and the rule that combines their replies.
pub struct Plan {
    pub steps: Vec<Step>,
    pub fold: Fold,
}

/// The options of `SCAN`, `HSCAN`, `SSCAN` and `ZSCAN`.
pub struct ScanOptions {
    pub pattern: Pattern,
    pub count: usize,
    /// The `TYPE` option of `SCAN`, which selects only keys of this data type.
    pub type_filter: Option<Bytes>,
    /// Whether `HSCAN` returns the value of each field.
    pub has_values: bool,
}

/// One read or write of one key.
pub struct Step {
    pub key: Key,
    pub action: Action,
    /// The reason that the step's script may not write. Such a script runs on this node instead of in a put.
    pub read_only: Option<ReadOnly>,
    /// The reply, or `None` until the step has run.
    pub reply: Option<Reply>,
    /// The encoded messages that the step's script has published. They are sent when the reply is due.
    pub messages: Bytes,
}

impl Step {
    /// Creates a pending step.
    pub const fn new(key: Key, action: Action) -> Self {
        Self { key, action, read_only: None, reply: None, messages: Bytes::new() }
    }

    /// Returns `true` if the step has no reply yet.
    pub const fn is_pending(&self) -> bool {
        self.reply.is_none()
    }

    /// Returns `true` if the step may change its key.
    pub const fn may_write(&self) -> bool {
        self.action.command().is_some() && self.read_only.is_none()
    }

    /// Returns `true` if the step may change a strict key, and can therefore acquire or release a lock.
    pub fn is_strict_write(&self) -> bool {
        self.may_write() && self.key.is_strict()
    }

    /// Returns the size of the reply and the messages, in bytes.
    pub fn result_bytes(&self) -> usize {
        self.reply.as_ref().unwrap_or(&Reply::Null).size() + self.messages.len()
    }

    /// Returns the reply of a step that has run.
    pub fn into_reply(self) -> Reply {
        debug_assert!(!self.is_pending(), "the step has not run");
        debug_assert!(self.messages.is_empty(), "the step's messages were not published");
        self.reply.unwrap_or(Reply::Null)
    }
}

/// The operation of a step, and the function that computes its reply.
pub enum Action {
    Read(Query),
    Write(Command, Render),
}

impl Action {
    /// Returns the query of a read.
    pub const fn query(&self) -> Option<&Query> {
        match self {
            Self::Read(query) => Some(query),
            Self::Write(..) => None,
        }
    }

    /// Returns the command of a write.
    pub const fn command(&self) -> Option<&Command> {
        match self {
            Self::Read(_) => None,
            Self::Write(command, _) => Some(command),
        }
    }

    /// Returns `true` if the reply may be large.
    pub const fn returns_data(&self) -> bool {
        match self {
            Self::Read(_) => true,
            Self::Write(command, _) => command.returns_string() || is_script(command),
        }
    }
}

/// The value and expiry of an existing key. After a read with a projection, the value may be an excerpt.
#[derive(Clone)]
pub struct Entry {
    pub value: ValueView,
    /// The key's expiry as Unix time in milliseconds.
    pub expires: Option<u64>,
    /// The stored size of the value in bytes. A reply that references any part of the value keeps all of it
    /// in memory.
    pub bytes: usize,
    /// Whether a get has fetched the whole value, which takes O(n) time for a collection.
    pub is_fetched_whole: bool,
}

impl Entry {
    /// Returns the value and expiry in the result of a get, or `None` if the key is absent.
    pub fn from_object(object: &VisibleObject) -> Option<Self> {
        Some(Self {
            value: object.views().next()?,
            expires: object.next_expiry(),
            bytes: object.size(),
            is_fetched_whole: !object.is_excerpt(),
        })
    }

    /// Returns the size of a collection in bytes, or 0 for a string.
    pub const fn collection_bytes(&self) -> usize {
        if matches!(self.value, ValueView::String(_)) { 0 } else { self.bytes }
    }
}

/// Estimates the size of the members in a reply in O(1) time, without their strings, which are cheap to copy.
pub fn member_bytes(reply: &Reply) -> usize {
    match reply {
        // The members of a scan or of `ZMPOP` follow a cursor or a name.
        Reply::Array(items) if items.len() == 2 => member_bytes(&items[1]),
        Reply::Array(items) | Reply::Set(items) => size_of_val(items.as_slice()),
        Reply::Map(pairs) | Reply::Pairs(pairs) => size_of_val(pairs.as_slice()),
        _ => 0,
    }
}

/// A function that converts the result of a write to a reply.
pub type Render = fn(Result<gramme_object::Reply, CommandError>) -> Reply;

/// The rule that combines the replies of a command's steps.
#[derive(Clone)]
pub enum Fold {
    First,
    Sum,
    Array,
    /// Each step replies like `SMEMBERS`.
    Sets(SetOperation),
    /// The only step pops members from the sorted set with this name, as `ZMPOP` does.
    Popped(Bytes),
}

impl Plan {
    /// Creates a plan that reads one key.
    pub fn read(key: Key, query: Query) -> Self {
        Self { steps: vec![Step::new(key, Action::Read(query))], fold: Fold::First }
    }

    /// Creates a plan that writes one key.
    pub fn write(key: Key, command: Command, render: Render) -> Self {
        Self { steps: vec![Step::new(key, Action::Write(command, render))], fold: Fold::First }
    }
}

impl Fold {
    /// Estimates the size of the collections that [`Self::apply`] visits, in bytes.
    pub fn collection_bytes(&self, replies: &[Reply]) -> usize {
        let bytes = |reply: &Reply| {
            if let Reply::Encoded(encoded) = reply { encoded.len() } else { member_bytes(reply) }
        };
        match self {
            Self::First | Self::Sum | Self::Array => 0,
            Self::Sets(_) | Self::Popped(_) => replies.iter().map(bytes).sum(),
        }
    }

    /// Combines the replies of a Redis command's single-key operations into one reply: the first, their sum,
    /// an array or the result of a set operation. If any step failed, returns the first error.
    ///
    /// A step that ran in a transaction has the encoded reply of the same command with only that step's key.
    pub fn apply(self, mut replies: Vec<Reply>) -> Reply {
        debug_assert!(!replies.is_empty(), "a plan has at least one step");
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
            (None, Self::Sets(operation)) => set_steps::apply(operation, replies),
            (None, Self::Popped(name)) => popped_reply(name, replies.swap_remove(0)),
        }
    }
}

/// Returns the reply of `ZMPOP`, which has popped `members` from the sorted set `name`.
pub(crate) fn popped_reply(name: Bytes, members: Reply) -> Reply {
    match members {
        Reply::Pairs(members) if members.is_empty() => Reply::NullArray,
        Reply::Pairs(members) => {
            // The pairs are nested in RESP2 too.
            let pairs = members.into_iter().map(|(member, score)| Reply::Array(vec![member, score]));
            Reply::Array(vec![Reply::BulkString(name), Reply::Array(pairs.collect())])
        }
        other => other,
    }
}

/// Converts the result of a CRDT command directly to a Redis reply.
#[warn(clippy::wildcard_enum_match_arm)]
pub fn passthrough(reply: Result<gramme_object::Reply, CommandError>) -> Reply {
    reply.map_or_else(from_command_error, |reply| match reply {
        gramme_object::Reply::Number(number) => Reply::Integer(number),
        gramme_object::Reply::String(string) => string.into(),
        gramme_object::Reply::Strings(strings) => {
            Reply::Array(strings.into_iter().map(Reply::BulkString).collect())
        }
        gramme_object::Reply::Score(score) => score_reply(score),
        gramme_object::Reply::Scores(members) => with_scores(members),
        gramme_object::Reply::Numbers(numbers) => Reply::Array(
            numbers.into_iter().map(|number| number.map_or(Reply::Null, Reply::Integer)).collect(),
        ),
        _ => crate::error::error("unsupported reply"),
    })
}

/// Converts any successful result of a CRDT command to `OK`.
pub fn as_ok(reply: Result<gramme_object::Reply, CommandError>) -> Reply {
    reply.map_or_else(from_command_error, |_| Reply::OK)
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
