//! Turns the result of a command such as `ZUNIONSTORE` into the writes to its destination.
//!
//! A destination that is also a source is being updated, as when scores decay. Replacing it would discard what another site
//! has added meanwhile, so only the differences are written.

use std::collections::BTreeMap;

use bytes::Bytes;
use gramme_object::{Command, Expiry, Key, Score, ScoreCondition, SortedSet, Value, ValueView};

use crate::derived::{Effect, Sources};

/// The position of a command's destination among its sources, if it is one of them.
#[derive(Clone, Copy)]
pub(crate) struct Destination(Option<usize>);

impl Destination {
    pub(crate) fn among(sources: &[Key], destination: &Key) -> Self {
        Self(sources.iter().position(|source| source == destination))
    }

    /// Returns `true` if the command needs the destination's whole value.
    pub(crate) const fn is_source(self) -> bool {
        self.0.is_some()
    }

    /// Gives the destination `value`, or deletes it if `length` is 0. Replies with `length`.
    pub(crate) fn store(self, entries: Sources<'_>, length: usize, value: Value) -> Effect {
        let previous = self.0.map(|at| entries[at].map(|entry| &entry.value));
        let commands = match previous.and_then(|previous| changes(previous, &value)) {
            Some(changes) => changes.into_iter().chain([Command::expire(Expiry::BucketDefault)]).collect(),
            None if length == 0 => vec![Command::Delete],
            None => Command::replace(value, Expiry::BucketDefault),
        };
        Effect::new(commands, length.into())
    }
}

/// Returns the commands that turn `old` into `new`, or `None` if it must be replaced.
fn changes(old: Option<&ValueView>, new: &Value) -> Option<Vec<Command>> {
    let mut commands = match (old, new) {
        (None, Value::Set(new)) => vec![Command::AddMembers(new.iter().cloned().collect())],
        (Some(ValueView::Set(old)), Value::Set(new)) => vec![
            Command::AddMembers(new.iter().filter(|name| !old.contains(name)).cloned().collect()),
            Command::RemoveMembers(old.names().filter(|name| !new.contains(name)).collect()),
        ],
        (None, Value::SortedSet(new)) => score_changes(None, new),
        (Some(ValueView::SortedSet(old)), Value::SortedSet(new)) => score_changes(Some(old), new),
        (None, Value::String(new)) => return added_bits(&[], new.body()),
        (Some(ValueView::String(old)), Value::String(new)) => return added_bits(old.as_body(), new.body()),
        _ => return None,
    };
    commands.retain(|command| command.listed_members() > 0);
    Some(commands)
}

/// Each score is assigned with a condition, which unlike a plain assignment keeps concurrent increments.
fn score_changes(old: Option<&SortedSet>, new: &BTreeMap<Bytes, Score>) -> Vec<Command> {
    let assign = |if_greater| {
        let condition = ScoreCondition { if_exists: None, if_greater: Some(if_greater) };
        let is_changed = |(name, score): &(&Bytes, &Score)| match old.and_then(|old| old.score(name)) {
            Some(before) => before != **score && (**score > before) == if_greater,
            None => if_greater,
        };
        let members = new.iter().filter(is_changed).map(|(name, score)| (name.clone(), *score)).collect();
        Command::SetScores { members, condition, count_changed: false }
    };
    let names = old.into_iter().flat_map(SortedSet::members).map(|(name, _)| name);
    vec![
        assign(true),
        assign(false),
        Command::RemoveScores(names.filter(|name| !new.contains_key(name)).collect()),
    ]
}

/// Returns the command that turns `old` into `new`, if that only sets bits.
fn added_bits(old: &[u8], new: Bytes) -> Option<Vec<Command>> {
    let only_sets = new.len() >= old.len().max(1) && old.iter().zip(&new).all(|(old, new)| old & !new == 0);
    only_sets.then(|| vec![Command::MergeBitmap(new)])
}
