//! The commands that were sent to one key with data types, and what its value may be after them.
//!
//! It knows nothing of tables. Command number i adds 4^i to a counter, or the member i to a set. So the last value shows of each
//! command whether it is lost, or counted twice.

use bytes::Bytes;
use gramme_object::{Command, Content, Expiry, Reply, Value, integer};
use gramme_step::Ticket;
use rand::RngExt;

use crate::random::Rng;
use crate::settings::EPOCH;

/// So many commands fit into a counter.
pub(crate) const COMMANDS: usize = 30;
/// How long a timed key lives after each command, in microseconds.
const LIFETIME: u64 = 1_500_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Use {
    Counter,
    /// A counter that is now and then read and set to 0.
    Collected,
    CountingField,
    Set,
    Hash,
    /// A set that is now and then deleted.
    Cart,
    /// A set that gets a new deadline with each member.
    Timed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Act {
    Add,
    /// Of the command with this number.
    Remove(usize),
    Collect,
    Delete,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Fate {
    /// It may take effect at any time, or never.
    Open,
    Refused,
    /// It was acknowledged by this time, by enough copies for the run's faults.
    Done(u64, Reply),
}

#[derive(Debug)]
pub(crate) struct Entry {
    act: Act,
    sent: u64,
    pub(crate) ticket: Ticket,
    pub(crate) fate: Fate,
}

#[derive(Debug)]
pub(crate) struct Ledger {
    pub(crate) usage: Use,
    pub(crate) entries: Vec<Entry>,
}

fn name(number: usize) -> Bytes {
    number.to_string().into()
}

fn digits(bytes: Option<&Bytes>) -> i64 {
    bytes.map_or(0, |bytes| integer(bytes).unwrap_or(-1))
}

impl Ledger {
    pub(crate) fn all() -> Vec<Self> {
        let all =
            [Use::Counter, Use::Collected, Use::CountingField, Use::Set, Use::Hash, Use::Cart, Use::Timed];
        all.map(|usage| Self { usage, entries: Vec::new() }).into()
    }

    /// Draws the next write.
    pub(crate) fn next(&mut self, now: u64, ticket: Ticket, rng: &mut Rng) -> Vec<Command> {
        let number = self.entries.len();
        let act = match (self.usage, rng.random_range(0..12)) {
            (Use::Collected, 0) => Act::Collect,
            (Use::Cart, 0) => Act::Delete,
            (Use::Set | Use::Hash, 0..4) if number > 0 => Act::Remove(rng.random_range(0..number)),
            _ => Act::Add,
        };
        self.entries.push(Entry { act, sent: now, ticket, fate: Fate::Open });
        let by = 1 << (2 * number);
        let command = match (act, self.usage) {
            (Act::Add, Use::Counter | Use::Collected) => Command::Increment { field: None, by },
            (Act::Add, Use::CountingField) => Command::Increment { field: Some(name(0)), by },
            (Act::Add, Use::Hash) => Command::SetFields(vec![(name(number), name(0))]),
            (Act::Add, _) => Command::Add(vec![name(number)]),
            (Act::Remove(other), Use::Hash) => Command::RemoveFields(vec![name(other)]),
            (Act::Remove(other), _) => Command::Remove(vec![name(other)]),
            (Act::Collect, _) => Command::Set {
                content: Content::from_body(b"0"),
                expiry: None,
                if_exists: None,
                returns: true,
            },
            (Act::Delete, _) => Command::Delete,
        };
        let deadline = (self.usage == Use::Timed)
            .then_some(Command::expire(Expiry::At((EPOCH + now + LIFETIME) / 1_000)));
        std::iter::once(command).chain(deadline).collect()
    }

    /// Whether a timed key may still be shown at this time, if clocks are up to `skew` microseconds apart.
    pub(crate) fn may_live(&self, now: u64, skew: u64) -> bool {
        self.entries.iter().any(|entry| entry.fate != Fate::Refused && now <= entry.sent + LIFETIME + skew)
    }

    /// The first command that the last value has too often, or not often enough.
    pub(crate) fn wrong(&self, value: Option<&Value>, skew: u64) -> Option<usize> {
        let mut sum = match value {
            Some(Value::String(content)) => digits(Some(&content.body())),
            Some(Value::Hash(fields)) => digits(fields.get(&name(0))),
            _ => 0,
        };
        for collect in self.entries.iter().filter(|entry| entry.act == Act::Collect) {
            match &collect.fate {
                Fate::Done(_, Reply::String(taken)) => sum += digits(taken.as_ref()),
                Fate::Refused => {}
                // Nobody knows how much it took.
                _ => return None,
            }
        }
        let times = |number: usize| match (self.usage, value) {
            (Use::Hash, Some(Value::Hash(fields))) => fields.contains_key(&name(number)).into(),
            (_, Some(Value::Set(members))) => members.contains(&name(number)).into(),
            _ => sum >> (2 * number) & 3,
        };
        (0..=COMMANDS).find(|number| !self.allowed(*number, skew).contains(&times(*number)))
    }

    /// How often a command may be in the last value.
    fn allowed(&self, number: usize, skew: u64) -> std::ops::RangeInclusive<i64> {
        let is_added =
            |entry: &&Entry| entry.act == Act::Add && entry.fate != Fate::Refused && self.usage != Use::Timed;
        let Some(added) = self.entries.get(number).filter(is_added) else { return 0..=0 };
        let is_before =
            |one: &Entry, other: &Entry| matches!(one.fate, Fate::Done(at, _) if at + skew < other.sent);
        let may_end = |other: &Entry| match (other.act, &other.fate) {
            (_, Fate::Refused) | (Act::Remove(_), Fate::Done(_, Reply::Number(0))) => false,
            (Act::Delete, _) => !is_before(other, added),
            (act, _) => act == Act::Remove(number),
        };
        let ends = |other: &Entry| match (other.act, &other.fate) {
            (Act::Delete, Fate::Done(..)) => is_before(added, other),
            (act, fate) => act == Act::Remove(number) && matches!(fate, Fate::Done(_, Reply::Number(1))),
        };
        let must = added.fate != Fate::Open && !self.entries.iter().any(may_end);
        must.into()..=(!self.entries.iter().any(ends)).into()
    }
}
