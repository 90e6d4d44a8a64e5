//! The elements of a CRDT value, and the value that a group of elements represents.
//!
//! A key has its own elements (a string, its counts and its deadline), and each hash field or set member has
//! further ones. An element is immutable and is identified by the write that created it. The exception is a
//! count, whose total its writer updates in place.

use std::cmp::Reverse;

use bytes::Bytes;
use gramme_base::planted;
use gramme_vclock::Actor;
use smallvec::SmallVec;

use crate::crdt::count::Count;
use crate::float::{self, SCALE};
use crate::score::ScoreSum;
use crate::{Content, HyperLogLog, Score, Timestamp, parse_integer};

/// The expiry time of a key that never expires.
pub(crate) const NEVER: u64 = u64::MAX;

/// The timestamp and actor of a CRDT write. The derived order is a total order of all writes to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct WriteOrigin {
    pub(crate) timestamp: Timestamp,
    pub(crate) actor: Actor,
}

impl WriteOrigin {
    /// Returns the position in the order of writes that precedes all writes from `timestamp` on. Its actor is
    /// 0, which distinguishes an expiry from a delete.
    pub(crate) const fn first_at(timestamp: Timestamp) -> Self {
        Self { timestamp, actor: Actor(0) }
    }
}

/// The actor of the [`Writer`] that holds a state's [floor](crate::crdt::state::floor). No write has this actor.
pub(crate) const EVERY_ACTOR: Actor = Actor(0);

/// An actor that has written to a CRDT key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Writer {
    pub(crate) actor: Actor,
    /// The ID of the actor's node, or 0 if the actor has written only plain strings, which do not record it.
    pub(crate) node: u64,
    /// The timestamp of the actor's latest write that the state includes. The actor's elements up to this
    /// timestamp are either stored or removed.
    pub(crate) observed: Timestamp,
}

/// The data type of a CRDT key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    String,
    Hash,
    Set,
    SortedSet,
}

/// The smallest part of a CRDT value that is added or removed as a unit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Element {
    /// The write that created the element.
    pub(crate) origin: WriteOrigin,
    /// The write whose deletion also deletes this element. This is `origin`, unless the element was created
    /// by draining a counter and is meaningless without the amount that it subtracts, or is an extended string or a
    /// multiplied score and contains the data of an earlier write.
    pub(crate) anchor: WriteOrigin,
    pub(crate) value: ElementValue,
}

/// The contents of a CRDT element.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ElementValue {
    /// The assigned value of a string.
    String(Content),
    /// A string to which a write has only added, so that it can be united with concurrent ones.
    Extended(Union, Content),
    /// One writer's share of a counter or of a hash field.
    Count(Unit, Count),
    /// The assigned value of a hash field.
    Field(Bytes),
    /// The presence of a set member.
    Member,
    /// The assigned score of a member of a sorted set, and whether it had to be greater (`true`) or less (`false`)
    /// than the previous one.
    Score { score: Score, if_greater: Option<bool> },
    /// One writer's share of a score. Its total is finite.
    ScoreCount(Count<ScoreSum>),
    /// A marker that makes a counter read as absent while its sum is 0. It holds the key's expiry time in
    /// Unix milliseconds, which applies unless a `Deadline` exists.
    CounterReset(u64),
    /// The key's expiry time, and the time from which the writer has kept the key alive without interruption.
    /// Both are in Unix milliseconds.
    Deadline { expires_at: u64, since: u64 },
    /// The record in a [patch](crate::crdt::patch) that a write has changed or removed an entry.
    Mark,
}

/// The amount that 1 stands for in the total of a counter's or hash field's count.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Unit {
    One,
    /// The last place of a float's text. Sums of such counts are exact, and therefore the same in every order.
    Fraction,
}

/// The way in which strings that were extended concurrently are combined.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Union {
    /// A bit is set if it is set in any string.
    Bitmap,
    /// Each register has its highest value in any string.
    HyperLogLog,
}

impl Union {
    /// Returns the union of two strings, or `None` if one has the wrong format.
    pub(crate) fn unite(self, one: &[u8], other: &[u8]) -> Option<Vec<u8>> {
        match self {
            Self::Bitmap => {
                let mut bytes = one.to_vec();
                bytes.resize(one.len().max(other.len()), 0);
                for (ours, theirs) in bytes.iter_mut().zip(other) {
                    *ours |= theirs;
                }
                Some(bytes)
            }
            Self::HyperLogLog => {
                let mut log = HyperLogLog::decode(one).ok()?;
                log.merge(&HyperLogLog::decode(other).ok()?);
                Some(log.encode())
            }
        }
    }
}

impl Element {
    pub(crate) const fn new(origin: WriteOrigin, value: ElementValue) -> Self {
        Self { origin, anchor: origin, value }
    }

    /// Returns `true` if `other` is a copy of this element, although possibly with a different total.
    pub(crate) fn is_copy_of(&self, other: &Self) -> bool {
        (self.origin, self.anchor) == (other.origin, other.anchor)
            && std::mem::discriminant(&self.value) == std::mem::discriminant(&other.value)
            && self.unit() == other.unit()
    }

    /// Returns the oldest write whose data the element holds.
    pub(crate) const fn oldest_write(&self) -> WriteOrigin {
        if matches!(self.value, ElementValue::Extended(..)) { self.anchor } else { self.origin }
    }

    /// Returns the unit, if the element is a count of a counter or hash field.
    pub(crate) const fn unit(&self) -> Option<Unit> {
        if let ElementValue::Count(unit, _) = self.value { Some(unit) } else { None }
    }

    const fn count(&self) -> Option<&Count> {
        if let ElementValue::Count(_, count) = &self.value { Some(count) } else { None }
    }

    pub(crate) const fn score_count(&self) -> Option<&Count<ScoreSum>> {
        if let ElementValue::ScoreCount(count) = &self.value { Some(count) } else { None }
    }

    /// Returns `true` if the element is a count to which its writer may still add.
    pub(crate) fn is_running_count(&self) -> bool {
        self.count_owner().is_some() && self.anchor == self.origin
    }

    /// Returns the time of the removal that has [hidden](crate::crdt::count) the element, if it is a hidden count.
    pub(crate) fn hidden_since(&self) -> Option<Timestamp> {
        match &self.value {
            ElementValue::Count(_, count) => count.hidden_since(),
            ElementValue::ScoreCount(count) => count.hidden_since(),
            _ => None,
        }
    }

    pub(crate) fn is_hidden(&self) -> bool {
        self.hidden_since().is_some()
    }

    /// Returns `true` if the element is part of the value that a read returns.
    pub(crate) fn is_data(&self) -> bool {
        !self.is_deadline() && !self.is_mark() && !self.is_hidden()
    }

    /// Merges the removal that a copy of this count has recorded. See [`Count::merge_taken`].
    pub(crate) fn merge_taken<'a>(&mut self, copy: &Self, absorbed: impl Iterator<Item = &'a Self>) {
        match (&mut self.value, &copy.value) {
            (ElementValue::Count(_, ours), ElementValue::Count(_, theirs)) => {
                ours.merge_taken(theirs, absorbed.filter_map(Self::count));
            }
            (ElementValue::ScoreCount(ours), ElementValue::ScoreCount(theirs)) => {
                ours.merge_taken(theirs, absorbed.filter_map(Self::score_count));
            }
            _ => {}
        }
    }

    /// Returns the writer and the generation of a count of either type.
    pub(crate) const fn count_owner(&self) -> Option<(Actor, u64)> {
        match &self.value {
            ElementValue::Count(_, Count { writer, generation, .. })
            | ElementValue::ScoreCount(Count { writer, generation, .. }) => Some((*writer, *generation)),
            _ => None,
        }
    }

    /// Returns the actors that the writers of a state with this element must include.
    pub(crate) fn actors(&self) -> impl Iterator<Item = Actor> + use<> {
        std::iter::once(self.origin.actor).chain(self.count_owner().map(|(writer, _)| writer))
    }

    /// Returns `true` if the element assigns a hash field or a score.
    pub(crate) const fn assigns_entry(&self) -> bool {
        matches!(self.value, ElementValue::Field(_) | ElementValue::Score { .. })
    }

    const fn assigned_score(&self) -> Option<Score> {
        if let ElementValue::Score { score, .. } = self.value { Some(score) } else { None }
    }

    pub(crate) const fn is_deadline(&self) -> bool {
        matches!(self.value, ElementValue::Deadline { .. })
    }

    pub(crate) const fn is_mark(&self) -> bool {
        matches!(self.value, ElementValue::Mark)
    }

    pub(crate) const fn is_counter_reset(&self) -> bool {
        matches!(self.value, ElementValue::CounterReset(_))
    }
}

/// Returns `true` if a string, hash field or member with these elements exists.
pub(crate) fn is_present(elements: &[Element]) -> bool {
    elements.iter().any(Element::is_data)
}

/// Returns the latest element that unconditionally assigns a value to a string, hash field or score.
pub(crate) fn assignment(elements: &[Element]) -> Option<&Element> {
    let assigns = |element: &&Element| {
        matches!(
            element.value,
            ElementValue::String(_)
                | ElementValue::Extended(..)
                | ElementValue::Field(_)
                | ElementValue::Score { if_greater: None, .. }
        )
    };
    elements.iter().filter(assigns).max_by_key(|element| element.origin)
}

/// Returns the string in a key's elements, without its counts.
///
/// Extended strings are united with each other, and with an assigned string that their writers had not observed. One
/// that does not fit the older ones is ignored, as a `PFADD` would have failed after a `SET` of other text.
pub(crate) fn assigned_string(elements: &[Element]) -> Option<Content> {
    let plain = elements.iter().filter(|element| matches!(element.value, ElementValue::String(_)));
    let mut string = match plain.max_by_key(|element| element.origin).map(|element| &element.value) {
        Some(ElementValue::String(content)) => Some(content.clone()),
        _ => None,
    };
    let extended = elements.iter().filter_map(|element| match &element.value {
        ElementValue::Extended(union, content) => Some((element, *union, content)),
        _ => None,
    });
    let oldest = extended.clone().min_by_key(|(element, ..)| (element.anchor, element.origin));
    let oldest = oldest.map(|(_, union, _)| union);
    for (_, union, content) in extended.filter(|(_, union, _)| Some(*union) == oldest) {
        string = Some(match string {
            Some(known) => {
                let united = union.unite(known.as_body(), content.as_body());
                united.map_or(known, |body| Content::from_body(&body))
            }
            None => content.clone(),
        });
    }
    string
}

/// Removes the counts of a hash field or score that started before its latest assignment, including those that the
/// assignment had not observed.
pub(crate) fn remove_overwritten_counts(elements: &mut Vec<Element>) {
    if let Some(assigned) = assignment(elements).map(|element| element.origin)
        && !planted!(CrdtKeepOverwrittenCount)
    {
        elements.retain(|element| element.count_owner().is_none() || element.anchor >= assigned);
    }
}

/// Returns the assigned value of a string or hash field in `unit`, which is 0 if nothing is assigned, or `None` if
/// it is not such a number.
pub(crate) fn assigned_amount(elements: &[Element], unit: Unit) -> Option<i128> {
    let parse = |text: &[u8]| match unit {
        Unit::One => parse_integer(text).map(i128::from),
        Unit::Fraction => float::to_fixed(text),
    };
    match assignment(elements).map(|element| &element.value) {
        Some(ElementValue::String(_) | ElementValue::Extended(..)) => {
            parse(assigned_string(elements)?.as_body())
        }
        Some(ElementValue::Field(bytes)) => parse(bytes),
        _ => Some(0),
    }
}

/// Returns the smallest unit among the counts of a string or hash field, or `None` if it has none.
pub(crate) fn smallest_unit(elements: &[Element]) -> Option<Unit> {
    elements.iter().filter(|element| !element.is_hidden()).filter_map(Element::unit).max()
}

/// Returns the sum of the counts that have `unit`.
pub(crate) fn sum_of_counts(elements: &[Element], unit: Unit) -> i128 {
    let rests = elements.iter().filter_map(|element| match &element.value {
        ElementValue::Count(has, count) if *has == unit => Some(count.rest()),
        _ => None,
    });
    rests.fold(0, i128::saturating_add)
}

/// Returns the assigned number plus all counts in [`Unit::Fraction`], or `None` if the assigned value is not a number.
pub(crate) fn fixed_sum(elements: &[Element]) -> Option<i128> {
    // As without fractions, whole counts are ignored if the increments would have failed after the assignment.
    let whole = assigned_amount(elements, Unit::One).map_or(0, |_| sum_of_counts(elements, Unit::One));
    let counted = whole.saturating_mul(SCALE).saturating_add(sum_of_counts(elements, Unit::Fraction));
    Some(assigned_amount(elements, Unit::Fraction)?.saturating_add(counted))
}

/// Returns the assigned value plus all counts, or `None` if that is not an integer. A sum of integers saturates to 64 bits.
pub(crate) fn number(elements: &[Element]) -> Option<i64> {
    if smallest_unit(elements) == Some(Unit::Fraction) {
        let sum = fixed_sum(elements).filter(|sum| sum % SCALE == 0)?;
        return i64::try_from(sum / SCALE).ok();
    }
    let sum = assigned_amount(elements, Unit::One)?.saturating_add(sum_of_counts(elements, Unit::One));
    Some(sum.clamp(i64::MIN.into(), i64::MAX.into()) as i64)
}

/// Returns the value of a counter or hash field as decimal text, or `None` if it has no counts, or they do not fit its
/// assigned value.
pub(crate) fn counter_digits(elements: &[Element]) -> Option<String> {
    match smallest_unit(elements)? {
        Unit::One => number(elements).map(|number| number.to_string()),
        Unit::Fraction => fixed_sum(elements).map(float::print_fixed),
    }
}

/// Returns the value of a hash field, or an empty string for a set member.
pub(crate) fn field_value(elements: &[Element]) -> Bytes {
    match (counter_digits(elements), assignment(elements).map(|element| &element.value)) {
        (Some(digits), _) => digits.into(),
        (None, Some(ElementValue::Field(bytes))) => bytes.clone(),
        _ => Bytes::new(),
    }
}

/// Returns the element whose assigned score applies.
///
/// Of concurrent assignments, the latest applies. If that one could only raise or only lower the score, the greatest
/// or the least applies instead, so that a network partition does not lower a high score.
pub(crate) fn applied_score(elements: &[Element]) -> Option<&Element> {
    let assignments = elements.iter().filter(|element| element.assigned_score().is_some());
    let latest = assignments
        .clone()
        .max_by_key(|element| (element.anchor, element.origin, element.assigned_score()))?;
    match latest.value {
        ElementValue::Score { if_greater: Some(true), .. } => {
            assignments.max_by_key(|element| (element.assigned_score(), element.origin))
        }
        ElementValue::Score { if_greater: Some(false), .. } => {
            assignments.min_by_key(|element| (element.assigned_score(), Reverse(element.origin)))
        }
        _ => Some(latest),
    }
}

/// Returns the unrounded score of a member of a sorted set: its assigned score plus all counts.
pub(crate) fn score_sum(elements: &[Element]) -> ScoreSum {
    let assigned = applied_score(elements).and_then(Element::assigned_score);
    let mut counts: SmallVec<(WriteOrigin, ScoreSum), 8> =
        elements.iter().filter_map(|element| Some((element.origin, element.score_count()?.rest()))).collect();
    // All nodes must add in the same order, or they could round differently.
    counts.sort_unstable_by_key(|(origin, _)| (origin.actor, origin.timestamp));
    counts.iter().fold(ScoreSum::from(assigned.unwrap_or_default()), |sum, (_, total)| sum.plus(*total))
}

/// Returns the score of a member of a sorted set, or `None` if it is absent.
pub(crate) fn score(elements: &[Element]) -> Option<Score> {
    is_present(elements).then(|| score_sum(elements).to_score())
}
