//! CRDT commands, shared by the Redis protocol, HTTP and the native client.
//!
//! A command runs on the key's coordinator, against the merge of the versions that a quorum read has
//! returned. Only a command that overwrites the whole key skips the read.

use std::sync::Arc;

use bytes::Bytes;
use gramme_vclock::Actor;

use crate::crdt::element::{Kind, WriteOrigin};
use crate::crdt::executor::CommandExecutor;
use crate::crdt::state::CrdtState;
use crate::{BitOperation, Content, Expiry, MemberRange, Score, ScoreCondition, Script, Timestamp, Value};

/// The minimum encoded size of a hash field or set member, excluding its name, in bytes.
const MIN_ELEMENT_OVERHEAD_BYTES: usize = 15;
/// The encoded size of a score and its condition, in bytes.
const SCORE_BYTES: usize = 9;

/// An update to a CRDT string, counter, hash, set or sorted set.
///
/// Clones share their lists of members, which can be as large as a collection.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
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
    /// Deletes the key, including all older writes to it except for increments that it has not observed. Replies with 1 if
    /// the key existed.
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
    SetFields(Arc<[(Bytes, Bytes)]>),
    /// Sets a hash field unless it exists. Replies with 1 if the field is new.
    SetFieldIfAbsent(Bytes, Bytes),
    /// Removes hash fields. Replies with the number of fields that existed.
    RemoveFields(Arc<[Bytes]>),
    /// Adds members to a set. Replies with the number of new members.
    AddMembers(Arc<[Bytes]>),
    /// Removes members from a set. Replies with the number of members that existed.
    RemoveMembers(Arc<[Bytes]>),
    /// Replaces the key's string if it equals `expected`. Replies like [`Command::Set`].
    SetIfEqual {
        expected: Bytes,
        content: Content,
        /// The new expiry, or `None` to keep the current deadline.
        expiry: Option<Expiry>,
        /// Whether the command replies with the string that the key held before.
        return_previous: bool,
    },
    /// Deletes the key if it holds this string. Replies with 1 if it did.
    DeleteIfEqual(Bytes),
    /// Appends to a string. Replies with the new length. Of concurrent appends, only the latest is kept.
    Append(Bytes),
    /// Overwrites part of a string, which is padded with zero bytes up to `offset`. Replies with the new length.
    SetRange { offset: u64, bytes: Bytes },
    /// Adds a decimal number to a string or a hash field. Replies with the new value as a string. Concurrent
    /// increments add up.
    IncrementFloat { field: Option<Bytes>, by: Bytes },
    /// Removes up to `count` members of a set, chosen by the random number `seed`. Replies with the members.
    PopMembers { count: u64, seed: u64 },
    /// Adds members to a sorted set, or replaces their scores. Replies with the number of new members.
    SetScores {
        members: Arc<[(Bytes, Score)]>,
        /// The condition, which is checked for each member separately.
        condition: ScoreCondition,
        /// Whether the reply also counts the existing members whose scores have changed.
        count_changed: bool,
    },
    /// Adds to the score of a member of a sorted set. A new member starts at 0. Replies with the new score, or with
    /// none if the condition is not met.
    IncrementScore { member: Bytes, by: Score, condition: ScoreCondition },
    /// Gives members of a sorted set new scores, by multiplying the old ones by `weight` and adding the rest. Concurrent
    /// increments are kept. Replies with 1.
    WeighScores { weight: Score, members: Arc<[(Bytes, Score)]> },
    /// Removes members from a sorted set. Replies with the number of members that existed.
    RemoveScores(Arc<[Bytes]>),
    /// Removes a range of members from a sorted set, and replies with their number. Concurrent additions are kept.
    RemoveScoreRange(MemberRange),
    /// Removes up to `count` members with the lowest or highest scores from a sorted set, and replies with them.
    PopScores { count: u64, is_highest: bool },
    /// Runs operations on the bits of a string, which is padded with zero bytes to include each written field. Replies
    /// with their results. Concurrent commands that only set single bits all take effect.
    BitFields(Vec<BitOperation>),
    /// Adds elements to a string that holds a [`HyperLogLog`](crate::HyperLogLog). Replies with 1 if the string has
    /// changed. Concurrent additions all take effect.
    AddToHyperLogLog(Arc<[Bytes]>),
    /// Adds all elements of an encoded HyperLogLog, as [`Command::AddToHyperLogLog`] would.
    MergeHyperLogLog(Bytes),
    /// Sets the bits that are set in another string, as concurrent commands that set single bits would. Replies with 1.
    MergeBitmap(Bytes),
    /// Runs a script of the Redis interface. Replies with the script's encoded replies.
    #[doc(hidden)]
    Script(Script),
    /// Replaces all versions with a whole one, which has no removed, overwritten or expired data. Changes no value,
    /// and replies with 0.
    #[doc(hidden)]
    Fold {
        /// The Unix time in milliseconds up to which every node knows the removals. Later ones keep their hidden counts.
        removed_by_ms: u64,
    },
    /// The command of the test-only next version. Changes nothing, and replies with the number of that version.
    #[doc(hidden)]
    TestNext,
}

/// The reply to a Redis-style CRDT command.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Reply {
    Number(i64),
    /// A string value, or `None` if the key did not exist.
    String(Option<Bytes>),
    Strings(Vec<Bytes>),
    /// The score of a member of a sorted set, or `None` if the command's condition was not met.
    Score(Option<Score>),
    /// Members of a sorted set with their scores.
    Scores(Vec<(Bytes, Score)>),
    /// The result of each operation on a bit field, or `None` if it would have overflowed.
    Numbers(Vec<Option<i64>>),
}

/// Error returned by a CRDT command that changed nothing because it does not apply to the key's value.
/// Other commands in the same write still run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CommandError {
    #[error("the key holds a different data type; delete it first")]
    WrongType,
    #[error("the value is not an integer; nothing was added")]
    NotAnInteger,
    #[error("the increment would overflow a 64-bit integer; nothing was added")]
    Overflow,
    #[error("the value or the increment is not a number; nothing was added")]
    NotAFloat,
    #[error("the sum is not a finite number; nothing was added")]
    NotFinite,
    #[error("the string would exceed the size limit (max_value_bytes); nothing was changed")]
    TooLarge,
    #[error("the sum of opposite infinities is not a number; nothing was added")]
    UndefinedScore,
    #[error("the string is not a HyperLogLog; nothing was changed")]
    NotAHyperLogLog,
    #[error("the HyperLogLog is corrupt; nothing was changed")]
    CorruptHyperLogLog,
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
        Script(script) = 11,
        SetIfEqual { expected, content, expiry, return_previous } = 12,
        DeleteIfEqual(expected) = 13,
        Append(bytes) = 14,
        SetRange { offset, bytes } = 15,
        IncrementFloat { field, by } = 16,
        PopMembers { count, seed } = 17,
        SetScores { members, condition, count_changed } = 18,
        IncrementScore { member, by, condition } = 19,
        RemoveScores(members) = 20,
        RemoveScoreRange(range) = 21,
        PopScores { count, is_highest } = 22,
        BitFields(operations) = 23,
        AddToHyperLogLog(elements) = 24,
        MergeHyperLogLog(other) = 25,
        Fold { removed_by_ms } = 26 => SECOND,
        MergeBitmap(other) = 27 => SECOND,
        WeighScores { weight, members } = 28 => SECOND,
        TestNext = 255 => TEST_NEXT,
    }
    Reply {
        Number(number) = 0, String(string) = 1, Strings(strings) = 2, Score(score) = 3, Scores(members) = 4,
        Numbers(numbers) = 5,
    }
    CommandError {
        WrongType = 0, NotAnInteger = 1, Overflow = 2, NotAFloat = 3, NotFinite = 4, TooLarge = 5, UndefinedScore = 6,
        NotAHyperLogLog = 7, CorruptHyperLogLog = 8,
    }
}

/// The attributes of a command. The methods of [`Command`] with the same names describe them.
struct Attributes {
    kind: Option<Kind>,
    returns_string: bool,
    overwrites: bool,
    is_additive: bool,
    can_grow: bool,
}

impl Command {
    /// Creates a CRDT command that unconditionally replaces the key's value with a string.
    #[must_use]
    pub const fn set(content: Content, expiry: Expiry) -> Self {
        Self::Set { content, expiry: Some(expiry), if_exists: None, return_previous: false }
    }

    /// Creates a CRDT command that stores a string unless the key exists.
    #[must_use]
    pub const fn set_if_absent(content: Content, expiry: Expiry) -> Self {
        Self::Set { content, expiry: Some(expiry), if_exists: Some(false), return_previous: false }
    }

    /// Creates a CRDT command that unconditionally sets the key's expiry time.
    #[must_use]
    pub const fn expire(expiry: Expiry) -> Self {
        Self::Expire { expiry, if_expires: None, if_later: None }
    }

    /// Creates a CRDT command that unconditionally sets the scores of members of a sorted set.
    #[must_use]
    pub fn set_scores(members: Vec<(Bytes, Score)>) -> Self {
        Self::SetScores {
            members: members.into(),
            condition: ScoreCondition::default(),
            count_changed: false,
        }
    }

    /// Creates a CRDT command that unconditionally adds to the score of a member of a sorted set.
    #[must_use]
    pub fn increment_score(member: Bytes, by: Score) -> Self {
        Self::IncrementScore { member, by, condition: ScoreCondition::default() }
    }

    /// Returns the CRDT commands that replace a key's contents with the given value.
    #[must_use]
    pub fn replace(value: Value, expiry: Expiry) -> Vec<Self> {
        let fill = match value {
            Value::String(content) => return vec![Self::set(content, expiry)],
            Value::Hash(fields) => Self::SetFields(fields.into_iter().collect()),
            Value::Set(members) => Self::AddMembers(members.into_iter().collect()),
            Value::SortedSet(members) => Self::set_scores(members.into_iter().collect()),
        };
        vec![Self::Delete, fill, Self::expire(expiry)]
    }

    /// Returns the size in bytes of the command's values, fields and members, plus the minimum overhead per
    /// list item.
    #[must_use]
    pub fn size(&self) -> usize {
        match self {
            Self::Set { content, .. } => content.body().len(),
            Self::Delete
            | Self::GetDel
            | Self::Expire { .. }
            | Self::GetEx(_)
            | Self::PopMembers { .. }
            | Self::PopScores { .. }
            | Self::Fold { .. }
            | Self::TestNext => 0,
            Self::SetIfEqual { expected, content, .. } => expected.len() + content.body().len(),
            Self::DeleteIfEqual(bytes) | Self::Append(bytes) | Self::SetRange { bytes, .. } => bytes.len(),
            Self::IncrementFloat { field, by } => field.as_ref().map_or(0, Bytes::len) + by.len(),
            Self::Increment { field, .. } => field.as_ref().map_or(0, Bytes::len),
            Self::SetFields(fields) => fields
                .iter()
                .map(|(field, value)| field.len() + value.len() + MIN_ELEMENT_OVERHEAD_BYTES)
                .sum(),
            Self::SetFieldIfAbsent(field, value) => field.len() + value.len(),
            Self::RemoveFields(names)
            | Self::AddMembers(names)
            | Self::RemoveMembers(names)
            | Self::RemoveScores(names)
            | Self::AddToHyperLogLog(names) => {
                names.iter().map(|name| name.len() + MIN_ELEMENT_OVERHEAD_BYTES).sum()
            }
            Self::SetScores { members, .. } | Self::WeighScores { members, .. } => {
                members.iter().map(|(name, _)| name.len() + MIN_ELEMENT_OVERHEAD_BYTES + SCORE_BYTES).sum()
            }
            Self::IncrementScore { member, .. } => member.len() + SCORE_BYTES,
            Self::RemoveScoreRange(range) => range.size(),
            Self::BitFields(operations) => operations.len() * size_of::<BitOperation>(),
            Self::MergeHyperLogLog(other) | Self::MergeBitmap(other) => other.len(),
            Self::Script(script) => script.size(),
        }
    }

    /// Returns the number of fields or members that the command lists.
    #[must_use]
    pub fn listed_members(&self) -> usize {
        match self {
            Self::SetFields(fields) => fields.len(),
            Self::SetScores { members, .. } | Self::WeighScores { members, .. } => members.len(),
            Self::AddMembers(names)
            | Self::RemoveFields(names)
            | Self::RemoveMembers(names)
            | Self::RemoveScores(names) => names.len(),
            _ => 0,
        }
    }

    // Inlining lets each accessor compute only the attribute that it returns.
    #[inline(always)]
    const fn attributes(&self) -> Attributes {
        const ANY: Attributes = Attributes {
            kind: None,
            returns_string: false,
            overwrites: false,
            is_additive: false,
            can_grow: false,
        };
        const STRING: Attributes = Attributes { kind: Some(Kind::String), ..ANY };
        const HASH: Attributes = Attributes { kind: Some(Kind::Hash), ..ANY };
        const SET: Attributes = Attributes { kind: Some(Kind::Set), ..ANY };
        const SORTED_SET: Attributes = Attributes { kind: Some(Kind::SortedSet), ..ANY };

        match self {
            Self::Delete | Self::Expire { .. } | Self::Script(_) | Self::Fold { .. } | Self::TestNext => ANY,
            Self::Set { return_previous: false, expiry, if_exists, content: _ } => {
                Attributes { overwrites: expiry.is_some() && if_exists.is_none(), ..ANY }
            }
            Self::Set { return_previous: true, .. } | Self::GetDel | Self::GetEx(_) => {
                Attributes { returns_string: true, ..STRING }
            }
            Self::SetIfEqual { return_previous, .. } => {
                Attributes { returns_string: *return_previous, ..STRING }
            }
            Self::Increment { field: None, .. } => Attributes { is_additive: true, ..STRING },
            Self::IncrementFloat { field: None, .. }
            | Self::DeleteIfEqual(_)
            | Self::Append(_)
            | Self::SetRange { .. }
            | Self::BitFields(_)
            | Self::AddToHyperLogLog(_)
            | Self::MergeHyperLogLog(_)
            | Self::MergeBitmap(_) => STRING,
            Self::Increment { field: Some(_), .. } | Self::SetFields(_) => {
                Attributes { is_additive: true, can_grow: true, ..HASH }
            }
            Self::IncrementFloat { field: Some(_), .. } | Self::SetFieldIfAbsent(..) => {
                Attributes { can_grow: true, ..HASH }
            }
            Self::RemoveFields(_) => HASH,
            Self::AddMembers(_) => Attributes { is_additive: true, can_grow: true, ..SET },
            Self::RemoveMembers(_) => SET,
            Self::PopMembers { .. } => Attributes { returns_string: true, ..SET },
            Self::SetScores { condition, .. } | Self::IncrementScore { condition, .. } => Attributes {
                is_additive: condition.if_exists.is_none() && condition.if_greater.is_none(),
                can_grow: true,
                ..SORTED_SET
            },
            Self::WeighScores { .. } => Attributes { can_grow: true, ..SORTED_SET },
            Self::RemoveScores(_) | Self::RemoveScoreRange(_) => SORTED_SET,
            Self::PopScores { .. } => Attributes { returns_string: true, ..SORTED_SET },
        }
    }

    /// Returns `true` if the command replies with data from the key, which may be large.
    #[must_use]
    #[inline]
    pub const fn returns_string(&self) -> bool {
        self.attributes().returns_string
    }

    /// Returns `true` if the command replaces the key, and neither its effect nor its reply depends on the
    /// current value.
    pub(crate) const fn overwrites(&self) -> bool {
        self.attributes().overwrites
    }

    /// Returns `true` if the command only adds to the key, so that it can merge with writes that it has not
    /// observed.
    pub(crate) const fn is_additive(&self) -> bool {
        self.attributes().is_additive
    }

    /// Returns `true` if the command can make a hash, set or sorted set larger.
    pub(crate) const fn can_grow(&self) -> bool {
        self.attributes().can_grow
    }

    /// Returns the data type that the CRDT command requires, or `None` if it accepts
    /// any type.
    pub(crate) const fn kind(&self) -> Option<Kind> {
        self.attributes().kind
    }
}

impl Value {
    /// Encodes a CRDT value as the content of a new version, or returns `None` if it is empty
    /// or has expired.
    ///
    /// `expires` is in Unix milliseconds.
    #[must_use]
    pub fn into_content(self, actor: Actor, timestamp: Timestamp, expires: Option<u64>) -> Option<Content> {
        let origin = WriteOrigin { timestamp: timestamp.next(), actor };
        let mut executor = CommandExecutor::new(CrdtState::cleared(origin), origin, timestamp.millis());
        for command in Command::replace(self, expires.map_or(Expiry::Never, Expiry::At)) {
            executor.run(&command).ok()?;
        }
        executor.into_version(None, usize::MAX).content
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
