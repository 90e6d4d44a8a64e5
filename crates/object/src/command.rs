//! CRDT commands, shared by the Redis protocol, HTTP and the native client.
//!
//! A command runs on the key's coordinator, against the merge of all versions stored there. Its reply
//! reflects that node's state.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use gramme_base::planted;
use gramme_vclock::Actor;

use crate::crdt_state::{
    CrdtState, ElementKey, ElementValue, Kind, NEVER, WriteOrigin, value_and_count_keys,
};
use crate::{Content, Expiry, Timestamp};

/// How long a CRDT counter that was read and deleted in one command keeps its per-node counts, in
/// milliseconds. An isolated node may still increment its own.
const DRAINED_COUNTER_TTL_MS: u64 = 7 * 86_400_000;
/// The minimum encoded size of a hash field or set member, excluding its name, in bytes.
const MIN_ELEMENT_OVERHEAD_BYTES: usize = 14;

/// An update to a CRDT string, counter, hash or set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// Replaces the key's value with a string. Replies with 1, or 0 if the condition is not met.
    Set {
        content: Content,
        /// The new expiry of the key that a CRDT `Set` command writes. `None` keeps the current deadline.
        expiry: Option<Expiry>,
        /// Requires the key to exist (`true`) or to be absent (`false`).
        if_exists: Option<bool>,
        /// If `true`, the `Set` command replies with the string that the key held before. A counter set to 0
        /// this way keeps concurrent increments.
        return_previous: bool,
    },
    /// A CRDT command that deletes the key, including all older writes to it. Replies with 1 if the key
    /// existed.
    Delete,
    /// Deletes a string and replies with its value. A counter keeps concurrent increments.
    GetDel,
    /// A CRDT command that sets the time at which the key expires. Replies with 1, or 0 if the key is absent
    /// or a condition is not met.
    Expire {
        expiry: Expiry,
        /// Requires the key to have an expiry time (`true`) or none (`false`) for the `Expire` command to
        /// apply.
        if_expires: Option<bool>,
        /// Requires the key's new expiry time to be later (`true`) or earlier (`false`) than the current one.
        if_later: Option<bool>,
    },
    /// A CRDT command that sets the expiry time of a string value and replies with the value, like Redis
    /// `GETEX`.
    GetEx(Expiry),
    /// Increments a counter or a hash field. Replies with the new value.
    Increment { field: Option<Bytes>, by: i64 },
    /// Sets hash fields. Replies with the number of new fields.
    SetFields(Vec<(Bytes, Bytes)>),
    /// Sets a hash field unless it exists. Replies with 1 if the field is new.
    SetFieldIfAbsent(Bytes, Bytes),
    /// Removes hash fields. Replies with the number of fields that existed.
    RemoveFields(Vec<Bytes>),
    /// Adds members to a set. Replies with the number of new members.
    AddMembers(Vec<Bytes>),
    /// Removes members from a set. Replies with the number of members that existed.
    RemoveMembers(Vec<Bytes>),
}

/// The reply to a Redis-style CRDT command: a number or an optional string.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    Number(i64),
    /// A string value, or `None` if the key did not exist.
    String(Option<Bytes>),
}

/// Error returned by a CRDT command that changed nothing because of a wrong data type, a non-integer value or
/// an overflow. Other commands in the same write still run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CommandError {
    #[error("the key holds a different data type; delete it first")]
    WrongType,
    #[error("the value is not an integer; nothing was added")]
    NotAnInteger,
    #[error("the increment would overflow a 64-bit integer; nothing was added")]
    Overflow,
}

/// The replies to the commands of one write, in command order.
pub type Replies = Vec<Result<Reply, CommandError>>;

gramme_base::enums! {
    Command {
        Set { content, expiry, if_exists, return_previous } = 0,
        Delete = 1,
        GetDel = 2,
        Expire { expiry, if_expires, if_later } = 3,
        GetEx(expiry) = 4,
        Increment { field, by } = 5,
        SetFields(fields) = 6,
        SetFieldIfAbsent(field, value) = 7,
        RemoveFields(fields) = 8,
        AddMembers(members) = 9,
        RemoveMembers(members) = 10,
    }
    Reply { Number(number) = 0, String(string) = 1 }
    CommandError { WrongType = 0, NotAnInteger = 1, Overflow = 2 }
}

impl Command {
    /// Creates a CRDT command that unconditionally replaces the key's value with a string.
    #[must_use]
    pub const fn set(content: Content, expiry: Expiry) -> Self {
        Self::Set { content, expiry: Some(expiry), if_exists: None, return_previous: false }
    }

    /// Creates a CRDT command that unconditionally sets the key's expiry time.
    #[must_use]
    pub const fn expire(expiry: Expiry) -> Self {
        Self::Expire { expiry, if_expires: None, if_later: None }
    }

    /// Returns the CRDT commands that replace a key's contents with the given string, hash or set.
    #[must_use]
    pub fn replace(value: Value, expiry: Expiry) -> Vec<Self> {
        let fill = match value {
            Value::String(content) => return vec![Self::set(content, expiry)],
            Value::Hash(fields) => Self::SetFields(fields.into_iter().collect()),
            Value::Set(members) => Self::AddMembers(members.into_iter().collect()),
        };
        vec![Self::Delete, fill, Self::expire(expiry)]
    }

    /// Returns the size in bytes of the command's values, fields and members, plus the minimum overhead per
    /// list item.
    #[must_use]
    pub fn size(&self) -> usize {
        match self {
            Self::Set { content, .. } => content.body().len(),
            Self::Delete | Self::GetDel | Self::Expire { .. } | Self::GetEx(_) => 0,
            Self::Increment { field, .. } => field.as_ref().map_or(0, Bytes::len),
            Self::SetFields(fields) => fields
                .iter()
                .map(|(field, value)| field.len() + value.len() + MIN_ELEMENT_OVERHEAD_BYTES)
                .sum(),
            Self::SetFieldIfAbsent(field, value) => field.len() + value.len(),
            Self::RemoveFields(names) | Self::AddMembers(names) | Self::RemoveMembers(names) => {
                names.iter().map(|name| name.len() + MIN_ELEMENT_OVERHEAD_BYTES).sum()
            }
        }
    }

    /// Returns `true` if the command replies with a string, which may be large.
    #[must_use]
    pub const fn returns_string(&self) -> bool {
        matches!(self, Self::Set { return_previous: true, .. } | Self::GetDel | Self::GetEx(_))
    }

    /// Returns `true` if the CRDT command's effect depends on the key's current value, which must then be
    /// read from a read quorum first.
    pub(crate) fn depends_on_value(&self) -> bool {
        let is_blind = matches!(
            self,
            Self::Set { expiry: Some(_), if_exists: None, return_previous: false, .. }
                | Self::Increment { .. }
                | Self::SetFields(_)
                | Self::AddMembers(_)
        );
        !is_blind && !planted!(CrdtSkipQuorumRead)
    }

    /// Returns `true` if the command can make a hash or set larger.
    pub(crate) const fn can_grow(&self) -> bool {
        matches!(
            self,
            Self::SetFields(_)
                | Self::SetFieldIfAbsent(..)
                | Self::AddMembers(_)
                | Self::Increment { field: Some(_), .. }
        )
    }

    /// Returns the data type (string, hash or set) that the CRDT command requires, or `None` if it accepts
    /// any type.
    const fn kind(&self) -> Option<Kind> {
        match self {
            Self::Set { return_previous: false, .. } | Self::Delete | Self::Expire { .. } => None,
            Self::Set { .. } | Self::GetDel | Self::GetEx(_) | Self::Increment { field: None, .. } => {
                Some(Kind::String)
            }
            Self::Increment { .. }
            | Self::SetFields(_)
            | Self::SetFieldIfAbsent(..)
            | Self::RemoveFields(_) => Some(Kind::Hash),
            Self::AddMembers(_) | Self::RemoveMembers(_) => Some(Kind::Set),
        }
    }
}

/// The string, hash or set stored under a key in a bucket of type `redis`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Value {
    /// A binary-safe string. A counter is a string of decimal digits.
    String(Content),
    /// A non-empty map from fields to values.
    Hash(BTreeMap<Bytes, Bytes>),
    /// A Redis-style set value, which has at least one member.
    Set(BTreeSet<Bytes>),
}

impl Value {
    /// Encodes a CRDT string, hash or set as the content of a new version, or returns `None` if it is empty
    /// or has expired.
    ///
    /// `expires` is in Unix milliseconds.
    #[must_use]
    pub fn into_content(self, actor: Actor, timestamp: Timestamp, expires: Option<u64>) -> Option<Content> {
        let origin = WriteOrigin { actor, timestamp: timestamp.next(0) };
        let mut executor = CommandExecutor {
            state: CrdtState::default(),
            origin,
            ttl: 0,
            now: timestamp.millis(),
            is_changed: false,
        };
        for command in Command::replace(self, expires.map_or(Expiry::Never, Expiry::At)) {
            executor.run(&command).ok()?;
        }
        executor.state.into_version(origin).0
    }
}

/// Parses a decimal integer in the canonical form that Redis requires.
///
/// ```
/// use gramme_object::parse_integer;
/// assert_eq!(parse_integer(b"-12"), Some(-12));
/// assert_eq!([parse_integer(b"+1"), parse_integer(b"01"), parse_integer(b"-0"), parse_integer(b" 1")], [None; 4]);
/// ```
#[must_use]
pub fn parse_integer(bytes: &[u8]) -> Option<i64> {
    match bytes {
        [b'0'] | [b'1'..=b'9', ..] | [b'-', b'1'..=b'9', ..] if bytes.len() <= 20 => {
            std::str::from_utf8(bytes).ok()?.parse().ok()
        }
        _ => None,
    }
}

/// Applies the commands of one write to a key's CRDT state.
pub(crate) struct CommandExecutor {
    pub(crate) state: CrdtState,
    pub(crate) origin: WriteOrigin,
    /// The bucket's default TTL for new keys, in seconds. 0 means no expiry.
    pub(crate) ttl: u32,
    /// The current time from which CRDT commands compute expiry times, in Unix milliseconds.
    pub(crate) now: u64,
    pub(crate) is_changed: bool,
}

impl CommandExecutor {
    /// Applies one command to a key's CRDT state in O(elements) time.
    pub(crate) fn run(&mut self, command: &Command) -> Result<Reply, CommandError> {
        // An earlier delete may have left a deadline that applies to concurrent writes.
        let leftover_deadline = self.state.latest_instant(&ElementKey::Deadline).unwrap_or(NEVER);
        self.state.expire(self.origin.timestamp.millis());
        let kind = self.state.kind();
        if kind.zip(command.kind()).is_some_and(|(has, needs)| has != needs) {
            return Err(CommandError::WrongType);
        }
        let (exists, deadline) = (kind.is_some(), kind.map_or(NEVER, |_| self.state.deadline()));
        let previous = command.returns_string().then(|| self.state.string().map(|content| content.body()));
        let number = match command {
            Command::Set { if_exists: Some(wanted), .. } if *wanted != exists => None,
            Command::Set { content, expiry, return_previous, .. } => {
                let expires_at = expiry.map_or(deadline, |expiry| self.resolve_expiry(expiry));
                match *return_previous && content.body() == "0" && self.drain_counter() {
                    true if expires_at == deadline => {}
                    true => self.expire(expires_at),
                    false => self.set(content, expires_at),
                }
                Some(1)
            }
            Command::GetDel | Command::Expire { .. } | Command::GetEx(_) if !exists => None,
            Command::GetDel if self.state.has(&ElementKey::Count) && self.drain_counter() => {
                self.state.write(
                    ElementKey::CounterReset,
                    ElementValue::Instant(self.now + DRAINED_COUNTER_TTL_MS),
                    self.origin,
                );
                if deadline == NEVER {
                    self.state.remove(&ElementKey::Deadline);
                }
                Some(1)
            }
            // Delete even if the key is absent locally: it may have been written on an unreachable node.
            Command::Delete | Command::GetDel => {
                self.delete(if exists { deadline } else { leftover_deadline });
                Some(exists.into())
            }
            Command::Expire { expiry, if_expires, if_later } => {
                let expires_at = self.resolve_expiry(*expiry);
                let holds = if_expires.is_none_or(|wanted| wanted == (deadline != NEVER))
                    && if_later
                        .is_none_or(|later| expires_at != deadline && later == (expires_at > deadline));
                holds.then(|| self.expire(expires_at)).map(|()| 1)
            }
            Command::GetEx(expiry) => {
                self.expire(self.resolve_expiry(*expiry));
                Some(1)
            }
            Command::Increment { field, by } => Some(self.increment(field.as_ref(), *by)?),
            Command::SetFields(fields) => {
                Some(count_true(fields, |(field, value)| self.set_field(field, value)))
            }
            Command::SetFieldIfAbsent(field, _)
                if value_and_count_keys(Some(field)).iter().any(|name| self.state.has(name)) =>
            {
                None
            }
            Command::SetFieldIfAbsent(field, value) => Some(self.set_field(field, value).into()),
            Command::AddMembers(members) => Some(count_true(members, |member| {
                !self.state.write(ElementKey::Member(member.clone()), ElementValue::Empty, self.origin)
            })),
            Command::RemoveFields(_) | Command::RemoveMembers(_) if !exists => None,
            Command::RemoveFields(fields) => Some(count_true(fields, |field| self.remove_field(field))),
            Command::RemoveMembers(members) => {
                Some(count_true(members, |member| self.state.remove(&ElementKey::Member(member.clone()))))
            }
        };
        let creates_key = !exists && (command.can_grow() || matches!(command, Command::Increment { .. }));
        if creates_key && self.ttl > 0 {
            self.expire(self.resolve_expiry(Expiry::BucketDefault));
        }
        if number.is_none() && !exists && self.is_changed {
            self.retain_deadline(leftover_deadline);
        }
        self.is_changed |= number.is_some();
        Ok(previous.map_or(Reply::Number(number.unwrap_or(0)), Reply::String))
    }

    fn resolve_expiry(&self, expiry: Expiry) -> u64 {
        expiry.expires_at(self.ttl, self.now).unwrap_or(NEVER)
    }

    fn set(&mut self, content: &Content, expires_at: u64) {
        self.state.clear(self.origin);
        self.state.write(ElementKey::Value, ElementValue::Content(content.clone()), self.origin);
        if expires_at != NEVER {
            self.expire(expires_at);
        }
    }

    fn delete(&mut self, deadline: u64) {
        self.state.clear(self.origin);
        self.retain_deadline(deadline);
    }

    /// Keeps a deleted CRDT key's expiry time so that it applies to concurrent writes.
    ///
    /// Otherwise a rate limit counter that is reset would never expire.
    fn retain_deadline(&mut self, deadline: u64) {
        if (self.now + 1..NEVER).contains(&deadline) && !planted!(CrdtDropDeadline) {
            self.state.write(ElementKey::Deadline, ElementValue::Instant(deadline), self.origin);
        }
    }

    fn expire(&mut self, expires_at: u64) {
        if expires_at > self.now {
            self.state.write(ElementKey::Deadline, ElementValue::Instant(expires_at), self.origin);
        } else {
            self.delete(self.state.deadline());
        }
    }

    /// Resets a CRDT counter to 0 by subtracting its locally observed value, which preserves concurrent
    /// increments. Returns `false` if the string is not a number.
    fn drain_counter(&mut self) -> bool {
        let Some(number) = self.state.number(None).filter(|_| !planted!(CrdtOverwriteCounter)) else {
            return false;
        };
        self.state.remove(&ElementKey::CounterReset);
        self.state.add(None, -i128::from(number), self.origin);
        true
    }

    fn increment(&mut self, field: Option<&Bytes>, by: i64) -> Result<i64, CommandError> {
        let number = self.state.number(field).ok_or(CommandError::NotAnInteger)?;
        let sum = number.checked_add(by).ok_or(CommandError::Overflow)?;
        self.state.remove(&ElementKey::CounterReset);
        self.state.add(field, by.into(), self.origin);
        Ok(sum)
    }

    /// Sets a hash field. Returns `true` if the field is new.
    fn set_field(&mut self, field: &Bytes, value: &Bytes) -> bool {
        let existed = self.remove_field(field);
        self.state.write(ElementKey::Field(field.clone()), ElementValue::Bytes(value.clone()), self.origin);
        !existed
    }

    fn remove_field(&mut self, field: &Bytes) -> bool {
        value_and_count_keys(Some(field)).map(|name| self.state.remove(&name)).contains(&true)
    }
}

/// Calls `change` on each item and returns the number of calls that returned `true`.
fn count_true<T>(items: &[T], change: impl FnMut(&T) -> bool) -> i64 {
    items.iter().map(change).map(i64::from).sum()
}
