//! The commands that assign, increment, multiply and remove the scores of a sorted set.

use bytes::Bytes;

use super::CommandExecutor;
use super::counters::add_to;
use crate::crdt::count::Count;
use crate::crdt::element::{self, Element, ElementValue, Kind};
use crate::score::ScoreSum;
use crate::{CommandError, MemberRange, Score, ScoreCondition, SortedSet};

impl CommandExecutor {
    /// Assigns the scores that meet `condition`. Returns the reply, or `None` if none does.
    pub(super) fn set_scores(
        &mut self,
        members: &[(Bytes, Score)],
        condition: ScoreCondition,
        count_changed: bool,
    ) -> Option<i64> {
        let mut counted = None;
        for (name, score) in members {
            let current = element::score(&self.state.elements(Some(name)));
            if condition.allows(current, *score) {
                self.assign_score(name, *score, condition.if_greater);
                let is_counted = current.is_none_or(|current| count_changed && current != *score);
                counted = Some(counted.unwrap_or(0) + i64::from(is_counted));
            }
        }
        counted
    }

    /// Adds to this actor's count of a score. Returns the new score, or `None` if it does not meet `condition`.
    ///
    /// An increment that may only raise or only lower the score assigns its result instead, so that the greatest or least
    /// of concurrent results applies.
    pub(super) fn increment_score(
        &mut self,
        name: &Bytes,
        by: Score,
        condition: ScoreCondition,
    ) -> Result<Option<Score>, CommandError> {
        let current = element::score(&self.state.elements(Some(name)));
        if condition.if_exists == Some(current.is_none()) {
            return Ok(None);
        }
        let score =
            Score::new(current.unwrap_or_default().get() + by.get()).ok_or(CommandError::UndefinedScore)?;
        if !condition.allows(current, score) {
            return Ok(None);
        }
        if condition.if_greater.is_some() {
            self.assign_score(name, score, condition.if_greater);
        } else {
            self.move_score(name, score);
        }
        Ok(Some(score))
    }

    /// Gives a member `score`, of which its old score contributes the part `weight`.
    pub(super) fn weigh_score(&mut self, name: &Bytes, weight: Score, score: Score) {
        if let Some(old) = element::score(&self.state.elements(Some(name)))
            && let product = Score::new(old.get() * weight.get()).unwrap_or_default()
            && product != old
        {
            self.multiply_score(name, old, weight, product);
        }
        if element::score(&self.state.elements(Some(name))) != Some(score) {
            self.move_score(name, score);
        }
    }

    /// Turns the score `old` into its `product` with `weight`. A concurrent delete also deletes the product.
    fn multiply_score(&mut self, name: &Bytes, old: Score, weight: Score, product: Score) {
        if !self.is_upgraded() {
            return self.assign_score(name, product, Some(product > old));
        }
        let elements = self.scaled_elements(name, weight, product).unwrap_or_else(|| {
            let elements = self.state.stored_elements(name);
            let anchors = elements.iter().filter(|element| element.is_data()).map(|element| element.anchor);
            let anchor = anchors.fold(self.state.horizon().values(), Ord::max);
            let value = ElementValue::Score { score: product, if_greater: Some(product > old) };
            let mut remaining = self.state.remainders(self.remover(), elements);
            remaining.push(Element { origin: self.origin, anchor, value });
            remaining
        });
        *self.state.entry_mut(Kind::SortedSet, name) = elements;
    }

    /// Returns the elements of a member multiplied by `weight`, or `None` if they cannot represent the `product`.
    ///
    /// Each count remains its node's, so that concurrent multiplications neither lose nor repeat an increment.
    fn scaled_elements(&self, name: &Bytes, weight: Score, product: Score) -> Option<Vec<Element>> {
        let times =
            |score: Score| Score::new(score.get() * weight.get()).filter(|score| score.get().is_finite());
        let mut elements = self.state.stored_elements(name);
        if let Some(&Element { anchor, value: ElementValue::Score { score, .. }, .. }) =
            element::applied_score(&elements)
        {
            // With the anchor of the old assignment, the new one yields to every later assignment or delete.
            let value = ElementValue::Score { score: times(score)?, if_greater: Some(times(score)? > score) };
            elements.retain(|element| !element.assigns_entry());
            elements.push(Element { origin: self.origin, anchor, value });
        }
        let visible = |element: &Element| element.score_count().is_some() && !element.is_hidden();
        let counts: Vec<usize> = (0..elements.len()).filter(|at| visible(&elements[*at])).collect();
        for &at in &counts {
            let sum = element::score_sum(&elements);
            let ElementValue::ScoreCount(count) = &mut elements[at].value else { continue };
            // The last count makes up for the rounding of the other parts.
            let rest = match counts.last() == Some(&at) {
                true => ScoreSum::from(product).minus(sum.minus(count.rest())),
                false => times(count.rest().to_score())?.into(),
            };
            let writer = self.state.writers().iter().find(|writer| writer.actor == count.writer)?;
            count.leave(rest, writer.observed);
            count.rest().is_finite().then_some(())?;
        }
        (element::score(&elements) == Some(product)).then_some(elements)
    }

    /// Assigns a score. With a condition, it replaces only what this write has observed.
    fn assign_score(&mut self, name: &Bytes, score: Score, if_greater: Option<bool>) {
        let value = ElementValue::Score { score, if_greater };
        if if_greater.is_some() {
            self.remove(Kind::SortedSet, name);
            self.state.entry_mut(Kind::SortedSet, name).push(Element::new(self.origin, value));
        } else {
            self.replace(Kind::SortedSet, name, value);
        }
    }

    /// Adds to this actor's count of a member, so that it has `score`.
    fn move_score(&mut self, name: &Bytes, score: Score) {
        let origin = self.origin;
        let elements = self.own_counts(Kind::SortedSet, Some(name));
        let delta = ScoreSum::from(score).minus(element::score_sum(elements));
        let own = elements.iter_mut().find_map(|element| match &mut element.value {
            ElementValue::ScoreCount(count) if count.writer == origin.actor => Some(count),
            _ => None,
        });
        if let Some(rest) = add_to(own, delta) {
            elements.push(Element::new(origin, ElementValue::ScoreCount(Count::new(origin.actor, rest))));
        }
        // Counts cannot represent an infinite score, or one that is tiny compared to them.
        let is_finite =
            elements.iter().filter_map(Element::score_count).all(|count| count.rest().is_finite());
        if !is_finite || element::score(elements) != Some(score) {
            self.assign_score(name, score, None);
        }
    }

    /// Removes up to `limit` members of a range by name, and returns them.
    pub(super) fn remove_scores(
        &mut self,
        range: &MemberRange,
        is_reversed: bool,
        limit: usize,
    ) -> Vec<(Bytes, Score)> {
        let mut members =
            SortedSet(self.state.layers(Some(self.writer()))).select(range, is_reversed, 0, limit);
        for (name, _) in &mut members {
            // A shared buffer would keep the whole set in memory.
            *name = Bytes::copy_from_slice(name);
            self.remove(Kind::SortedSet, name);
        }
        members
    }
}
