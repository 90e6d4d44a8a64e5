//! Turns the result of a command such as `ZUNIONSTORE` into the writes to its destination.
//!
//! A destination that is also a source is being updated, as when scores decay. Replacing it would discard what another site
//! has added meanwhile, so only the differences are written.

use std::collections::BTreeMap;

use bytes::Bytes;
use gramme_object::{Command, Expiry, Key, Score, ScoreCondition, SortedSet, Value, ValueView};

use crate::derived::{Effect, Sources};

/// The part that a command's destination has among its sources.
#[derive(Clone, Copy)]
pub(crate) struct Destination {
    /// Its position, if it is one of them.
    source: Option<usize>,
    /// The weight of its scores, if the result is their sum with others.
    weight: Option<Score>,
}

impl Destination {
    pub(crate) fn among(sources: &[Key], destination: &Key) -> Self {
        Self { source: sources.iter().position(|source| source == destination), weight: None }
    }

    /// Returns the destination of a sum of scores. Sources without a weight have the weight 1.
    pub(crate) fn of_sum(sources: &[Key], destination: &Key, weights: &[f64]) -> Self {
        let positions = (0..sources.len()).filter(|at| sources[*at] == *destination);
        let weight = Score::new(positions.map(|at| weights.get(at).copied().unwrap_or(1.0)).sum());
        Self { weight, ..Self::among(sources, destination) }
    }

    /// Returns `true` if the command needs the destination's whole value.
    pub(crate) const fn is_source(self) -> bool {
        self.source.is_some()
    }

    /// Gives the destination `value`, or deletes it if `length` is 0. Replies with `length`.
    pub(crate) fn store(self, entries: Sources<'_>, length: usize, value: Value) -> Effect {
        let previous = self.source.map(|at| entries[at].map(|entry| &entry.value));
        let commands = match previous.and_then(|previous| changes(previous, &value, self.weight)) {
            Some(changes) => changes.into_iter().chain([Command::expire(Expiry::BucketDefault)]).collect(),
            None if length == 0 => vec![Command::Delete],
            None => Command::replace(value, Expiry::BucketDefault),
        };
        Effect::new(commands, length.into())
    }
}

/// Returns the commands that turn `old` into `new`, or `None` if it must be replaced.
fn changes(old: Option<&ValueView>, new: &Value, weight: Option<Score>) -> Option<Vec<Command>> {
    let mut commands = match (old, new) {
        (None, Value::Set(new)) => vec![Command::AddMembers(new.iter().cloned().collect())],
        (Some(ValueView::Set(old)), Value::Set(new)) => vec![
            Command::AddMembers(new.iter().filter(|name| !old.contains(name)).cloned().collect()),
            Command::RemoveMembers(old.names().filter(|name| !new.contains(name)).collect()),
        ],
        (None, Value::SortedSet(new)) => score_changes(None, new, weight),
        (Some(ValueView::SortedSet(old)), Value::SortedSet(new)) => score_changes(Some(old), new, weight),
        (None, Value::String(new)) if new.body().is_empty() => Vec::new(),
        (None, Value::String(new)) => return added_bits(&[], new.body()),
        (Some(ValueView::String(old)), Value::String(new)) => return added_bits(old.as_body(), new.body()),
        _ => return None,
    };
    commands.retain(|command| command.listed_members() > 0);
    Some(commands)
}

/// A sum is written as increments, and any other score with a condition. Unlike a plain assignment, both keep concurrent increments.
fn score_changes(
    old: Option<&SortedSet>,
    new: &BTreeMap<Bytes, Score>,
    weight: Option<Score>,
) -> Vec<Command> {
    let members_where = |is_selected: &dyn Fn(Option<Score>, Score) -> bool| {
        let selected =
            new.iter().filter(|(name, score)| is_selected(old.and_then(|old| old.score(name)), **score));
        selected.map(|(name, score)| (name.clone(), *score)).collect()
    };
    let assign = |if_greater, members| {
        let condition = ScoreCondition { if_exists: None, if_greater: Some(if_greater) };
        Command::SetScores { members, condition, count_changed: false }
    };
    let mut commands = match weight {
        Some(weight) => {
            let members = members_where(&|before, score| weight != Score::from(1) || before != Some(score));
            vec![Command::WeighScores { weight, members }]
        }
        None => vec![
            assign(true, members_where(&|before, score| before.is_none_or(|before| before < score))),
            assign(false, members_where(&|before, score| before.is_some_and(|before| before > score))),
        ],
    };
    let names = old.into_iter().flat_map(SortedSet::members).map(|(name, _)| name);
    commands.push(Command::RemoveScores(names.filter(|name| !new.contains_key(name)).collect()));
    commands
}

/// Returns the command that turns `old` into `new`, if that only sets bits.
fn added_bits(old: &[u8], new: Bytes) -> Option<Vec<Command>> {
    let only_sets = new.len() >= old.len().max(1) && old.iter().zip(&new).all(|(old, new)| old & !new == 0);
    only_sets.then(|| vec![Command::MergeBitmap(new)])
}
