//! The commands of the data types: one set for the Redis protocol, HTTP and the native client.
//!
//! A command runs at the key's coordinator, on the join of all versions there. Its reply is what that node knows.

use bytes::Bytes;
use gramme_base::planted;
use gramme_vclock::Actor;

use crate::crdt_state::{Author, Data, Kind, NEVER, Name, Table, names};
use crate::{Content, Expiry, Stamp, Value};

/// How long the counts of a collected counter are kept, in milliseconds: a node that is cut off may still add to its own.
const TAKEN: u64 = 7 * 86_400_000;
/// The least that a stored field or member takes beside its name, in bytes.
const ELEMENT: usize = 14;

/// A change of a string, a counter, a hash or a set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// Replaces the key by a string. Replies 1, or 0 if the condition does not hold.
    Set {
        content: Content,
        /// `None` keeps the present deadline.
        expiry: Option<Expiry>,
        /// Whether the key must exist, or must not.
        if_exists: Option<bool>,
        /// Whether the reply is the previous string. A counter that is set to 0 in this way keeps concurrent increments.
        returns: bool,
    },
    /// Ends the key, with all older writes. Replies 1 if it existed.
    Delete,
    /// Replies with the string, and deletes it. A counter keeps concurrent increments.
    Take,
    /// Gives the key another deadline. Replies 1, or 0 if the key is absent or a condition does not hold.
    Expire {
        expiry: Expiry,
        /// Whether the key must have a deadline, or must have none.
        if_expires: Option<bool>,
        /// Whether the new deadline must be later than the present one, or earlier.
        if_later: Option<bool>,
    },
    /// Replies with the string, and gives it another deadline.
    Renew(Expiry),
    /// Adds to a counter, or to a field of a hash. Replies with the sum.
    Increment { field: Option<Bytes>, by: i64 },
    /// Writes fields of a hash. Replies how many are new.
    SetFields(Vec<(Bytes, Bytes)>),
    /// Writes a field unless it exists. Replies 1 if it is new.
    SetNewField(Bytes, Bytes),
    /// Replies how many of the fields existed.
    RemoveFields(Vec<Bytes>),
    /// Adds members to a set. Replies how many are new.
    Add(Vec<Bytes>),
    /// Replies how many of the members existed.
    Remove(Vec<Bytes>),
}

/// The reply to a [`Command`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    Number(i64),
    /// `None` if the key did not exist.
    String(Option<Bytes>),
}

/// Why a [`Command`] has changed nothing. The other commands of its write run all the same.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CommandError {
    #[error("the key holds another data type; delete it first")]
    WrongType,
    #[error("the value is not an integer, so nothing was added")]
    NotAnInteger,
    #[error("the sum would not fit into 64 bits, so nothing was added")]
    Overflow,
}

/// The replies to the commands of one write, in their order.
pub type Replies = Vec<Result<Reply, CommandError>>;

gramme_base::enums! {
    Command {
        Set { content, expiry, if_exists, returns } = 0,
        Delete = 1,
        Take = 2,
        Expire { expiry, if_expires, if_later } = 3,
        Renew(expiry) = 4,
        Increment { field, by } = 5,
        SetFields(fields) = 6,
        SetNewField(field, value) = 7,
        RemoveFields(fields) = 8,
        Add(members) = 9,
        Remove(members) = 10,
    }
    Reply { Number(number) = 0, String(string) = 1 }
    CommandError { WrongType = 0, NotAnInteger = 1, Overflow = 2 }
}

impl Command {
    /// A [`Self::Set`] without conditions.
    #[must_use]
    pub const fn set(content: Content, expiry: Expiry) -> Self {
        Self::Set { content, expiry: Some(expiry), if_exists: None, returns: false }
    }

    /// An [`Self::Expire`] without conditions.
    #[must_use]
    pub const fn expire(expiry: Expiry) -> Self {
        Self::Expire { expiry, if_expires: None, if_later: None }
    }

    /// The commands that replace a key by this value.
    #[must_use]
    pub fn replace(value: Value, expiry: Expiry) -> Vec<Self> {
        let fill = match value {
            Value::String(content) => return vec![Self::set(content, expiry)],
            Value::Hash(fields) => Self::SetFields(fields.into_iter().collect()),
            Value::Set(members) => Self::Add(members.into_iter().collect()),
        };
        vec![Self::Delete, fill, Self::expire(expiry)]
    }

    /// The bytes of its values, fields and members, with the least that each of a list takes beside them.
    #[must_use]
    pub fn size(&self) -> usize {
        match self {
            Self::Set { content, .. } => content.body().len(),
            Self::Delete | Self::Take | Self::Expire { .. } | Self::Renew(_) => 0,
            Self::Increment { field, .. } => field.as_ref().map_or(0, Bytes::len),
            Self::SetFields(fields) => {
                fields.iter().map(|(field, value)| field.len() + value.len() + ELEMENT).sum()
            }
            Self::SetNewField(field, value) => field.len() + value.len(),
            Self::RemoveFields(names) | Self::Add(names) | Self::Remove(names) => {
                names.iter().map(|name| name.len() + ELEMENT).sum()
            }
        }
    }

    /// Whether its reply is a string, which may be large.
    #[must_use]
    pub const fn returns_string(&self) -> bool {
        matches!(self, Self::Set { returns: true, .. } | Self::Take | Self::Renew(_))
    }

    /// Whether its effect depends on the present value, which must then be read from R owners.
    pub(crate) fn depends_on_value(&self) -> bool {
        let is_blind = matches!(
            self,
            Self::Set { expiry: Some(_), if_exists: None, returns: false, .. }
                | Self::Increment { .. }
                | Self::SetFields(_)
                | Self::Add(_)
        );
        !is_blind && !planted!(TableUnread)
    }

    /// Whether it may make a hash or a set larger.
    pub(crate) const fn adds(&self) -> bool {
        matches!(
            self,
            Self::SetFields(_)
                | Self::SetNewField(..)
                | Self::Add(_)
                | Self::Increment { field: Some(_), .. }
        )
    }

    /// The kind of key that it needs, if it needs one.
    const fn kind(&self) -> Option<Kind> {
        match self {
            Self::Set { returns: false, .. } | Self::Delete | Self::Expire { .. } => None,
            Self::Set { .. } | Self::Take | Self::Renew(_) | Self::Increment { field: None, .. } => {
                Some(Kind::String)
            }
            Self::Increment { .. } | Self::SetFields(_) | Self::SetNewField(..) | Self::RemoveFields(_) => {
                Some(Kind::Hash)
            }
            Self::Add(_) | Self::Remove(_) => Some(Kind::Set),
        }
    }
}

impl Value {
    /// The content of a version that holds this value alone. `expires` is in milliseconds since 1970. `None` if nothing is left.
    #[must_use]
    pub fn into_content(self, actor: Actor, stamp: Stamp, expires: Option<u64>) -> Option<Content> {
        let by = Author { actor, stamp: stamp.next(0) };
        let mut draft = Draft { table: Table::default(), by, ttl: 0, now: stamp.millis(), is_changed: false };
        for command in Command::replace(self, expires.map_or(Expiry::Never, Expiry::At)) {
            draft.run(&command).ok()?;
        }
        draft.table.into_version(by).0
    }
}

/// A table while the commands of one write change it.
pub(crate) struct Draft {
    pub(crate) table: Table,
    pub(crate) by: Author,
    /// The bucket's lifetime of new keys, in seconds. 0 for ever.
    pub(crate) ttl: u32,
    /// The time from which lifetimes count, in milliseconds since 1970.
    pub(crate) now: u64,
    pub(crate) is_changed: bool,
}

impl Draft {
    /// Runs one command. O(elements).
    pub(crate) fn run(&mut self, command: &Command) -> Result<Reply, CommandError> {
        // An earlier delete may have left a deadline for those who have not heard of it.
        let left = self.table.longest(&Name::Deadline).unwrap_or(NEVER);
        self.table.pass(self.by.stamp.millis());
        let kind = self.table.kind();
        if kind.zip(command.kind()).is_some_and(|(has, needs)| has != needs) {
            return Err(CommandError::WrongType);
        }
        let (exists, deadline) = (kind.is_some(), kind.map_or(NEVER, |_| self.table.deadline()));
        let before = command.returns_string().then(|| self.table.string().map(|content| content.body()));
        let number = match command {
            Command::Set { if_exists: Some(wanted), .. } if *wanted != exists => None,
            Command::Set { content, expiry, returns, .. } => {
                let until = expiry.map_or(deadline, |expiry| self.instant(expiry));
                match *returns && content.body() == "0" && self.collect() {
                    true if until == deadline => {}
                    true => self.expire(until),
                    false => self.set(content, until),
                }
                Some(1)
            }
            Command::Take | Command::Expire { .. } | Command::Renew(_) if !exists => None,
            Command::Take if self.table.has(&Name::Count) && self.collect() => {
                self.table.write(Name::Taken, Data::Instant(self.now + TAKEN), self.by);
                if deadline == NEVER {
                    self.table.remove(&Name::Deadline);
                }
                Some(1)
            }
            // Also if nothing is here: the key may have been written where this node cannot hear of it.
            Command::Delete | Command::Take => {
                self.delete(if exists { deadline } else { left });
                Some(exists.into())
            }
            Command::Expire { expiry, if_expires, if_later } => {
                let until = self.instant(*expiry);
                let holds = if_expires.is_none_or(|wanted| wanted == (deadline != NEVER))
                    && if_later.is_none_or(|later| until != deadline && later == (until > deadline));
                holds.then(|| self.expire(until)).map(|()| 1)
            }
            Command::Renew(expiry) => {
                self.expire(self.instant(*expiry));
                Some(1)
            }
            Command::Increment { field, by } => Some(self.increment(field.as_ref(), *by)?),
            Command::SetFields(fields) => Some(count(fields, |(field, value)| self.set_field(field, value))),
            Command::SetNewField(field, _) if names(Some(field)).iter().any(|name| self.table.has(name)) => {
                None
            }
            Command::SetNewField(field, value) => Some(self.set_field(field, value).into()),
            Command::Add(members) => Some(count(members, |member| {
                !self.table.write(Name::Member(member.clone()), Data::Nothing, self.by)
            })),
            Command::RemoveFields(_) | Command::Remove(_) if !exists => None,
            Command::RemoveFields(fields) => Some(count(fields, |field| self.remove_field(field))),
            Command::Remove(members) => {
                Some(count(members, |member| self.table.remove(&Name::Member(member.clone()))))
            }
        };
        let begins = !exists && (command.adds() || matches!(command, Command::Increment { .. }));
        if begins && self.ttl > 0 {
            self.expire(self.instant(Expiry::AsBucket));
        }
        if number.is_none() && !exists && self.is_changed {
            self.leave(left);
        }
        self.is_changed |= number.is_some();
        Ok(before.map_or(Reply::Number(number.unwrap_or(0)), Reply::String))
    }

    fn instant(&self, expiry: Expiry) -> u64 {
        expiry.instant(self.ttl, self.now).unwrap_or(NEVER)
    }

    fn set(&mut self, content: &Content, until: u64) {
        self.table.clear(self.by);
        self.table.write(Name::Value, Data::Content(content.clone()), self.by);
        if until != NEVER {
            self.expire(until);
        }
    }

    fn delete(&mut self, deadline: u64) {
        self.table.clear(self.by);
        self.leave(deadline);
    }

    /// Leaves the deadline of a key that has ended to concurrent writes. Otherwise a rate limit that is reset would never expire.
    fn leave(&mut self, deadline: u64) {
        if (self.now + 1..NEVER).contains(&deadline) && !planted!(TableDropDeadline) {
            self.table.write(Name::Deadline, Data::Instant(deadline), self.by);
        }
    }

    fn expire(&mut self, until: u64) {
        match until > self.now {
            true => drop(self.table.write(Name::Deadline, Data::Instant(until), self.by)),
            false => self.delete(self.table.deadline()),
        }
    }

    /// Brings a counter to 0 by subtracting what is known here. Returns whether the string is a number.
    fn collect(&mut self) -> bool {
        let Some(number) = self.table.number(None).filter(|_| !planted!(TableReset)) else { return false };
        self.table.remove(&Name::Taken);
        self.table.add(None, -i128::from(number), self.by);
        true
    }

    fn increment(&mut self, field: Option<&Bytes>, by: i64) -> Result<i64, CommandError> {
        let number = self.table.number(field).ok_or(CommandError::NotAnInteger)?;
        let sum = number.checked_add(by).ok_or(CommandError::Overflow)?;
        self.table.remove(&Name::Taken);
        self.table.add(field, by.into(), self.by);
        Ok(sum)
    }

    /// Returns whether the field is new.
    fn set_field(&mut self, field: &Bytes, value: &Bytes) -> bool {
        let had = self.remove_field(field);
        self.table.write(Name::Field(field.clone()), Data::Bytes(value.clone()), self.by);
        !had
    }

    fn remove_field(&mut self, field: &Bytes) -> bool {
        names(Some(field)).map(|name| self.table.remove(&name)).contains(&true)
    }
}

/// For how many items a change returns true.
fn count<T>(items: &[T], change: impl FnMut(&T) -> bool) -> i64 {
    items.iter().map(change).map(i64::from).sum()
}
