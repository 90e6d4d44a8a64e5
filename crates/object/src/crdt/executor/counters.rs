//! The commands that increment, reset and drain counters and hash fields.

use std::collections::BTreeMap;

use bytes::Bytes;
use gramme_base::planted;
use gramme_vclock::Actor;

use super::CommandExecutor;
use crate::crdt::count::{Amount, Count};
use crate::crdt::element::{self, Element, ElementValue, Kind, NEVER, Unit, WriteOrigin};
use crate::crdt::state::removal::COUNT_RETENTION_MS;
use crate::{CommandError, Content, Float, float};

/// The largest value that float increments count from or to. It leaves room for 80 concurrent increments of any size.
const MAX_COUNTED_FLOAT: i128 = 10i128.pow(19) * float::SCALE;

impl CommandExecutor {
    pub(super) fn increment(&mut self, field: Option<&Bytes>, by: i64) -> Result<i64, CommandError> {
        let elements = self.state.elements(field.map(|field| &field[..]));
        let number = element::number(&elements).ok_or(CommandError::NotAnInteger)?;
        let sum = number.checked_add(by).ok_or(CommandError::Overflow)?;
        match element::assigned_amount(&elements, Unit::One) {
            Some(_) => self.count(field, Unit::One, by.into()),
            // Float increments have made an integer of the assigned value, which hides whole counts.
            None => self.count(field, Unit::Fraction, i128::from(by) * float::SCALE),
        }
        Ok(sum)
    }

    pub(super) fn increment_float(
        &mut self,
        field: Option<&Bytes>,
        by: &[u8],
    ) -> Result<Bytes, CommandError> {
        let current = match field.map(|field| self.state.elements(Some(field))) {
            Some(elements) => (!elements.is_empty()).then(|| element::field_value(&elements)),
            None => self.string(),
        };
        let current = current.map_or(Some(Float::ZERO), |text| Float::parse(&text));
        let (current, by) = current.zip(Float::parse(by)).ok_or(CommandError::NotAFloat)?;
        let sum = current.add_to_text(by).ok_or(CommandError::NotFinite)?;
        let is_counted = self.is_upgraded() && self.count_up_to(field, &sum).is_some();
        let sum = Bytes::from(sum);
        match field {
            _ if is_counted => {}
            Some(field) => drop(self.set_field(field, &sum)),
            None => self.rewrite(|| Content::from_body(&sum)),
        }
        Ok(sum)
    }

    /// Adds to this actor's count so that the value reads as `sum`, with Redis' rounding errors. Returns `None` if the numbers
    /// are too large for counts, and the caller must assign the value.
    fn count_up_to(&mut self, field: Option<&Bytes>, sum: &str) -> Option<()> {
        let name = field.map(|field| &field[..]);
        let is_countable = |units: &i128| (-MAX_COUNTED_FLOAT..=MAX_COUNTED_FLOAT).contains(units);
        let current = element::fixed_sum(&self.state.elements(name)).filter(is_countable)?;
        let target = float::parse_fixed(sum).filter(is_countable)?;
        self.count(field, Unit::Fraction, target - current);
        (element::fixed_sum(&self.state.elements(name)) == Some(target)).then_some(())
    }

    /// Records an increment of a counter or hash field.
    fn count(&mut self, field: Option<&Bytes>, unit: Unit, delta: i128) {
        self.state.key_elements_mut().retain(|element| !element.is_counter_reset());
        self.own_counts(Kind::Hash, field);
        self.add(field, unit, delta, None);
    }

    /// Resets a counter to 0, and preserves concurrent increments. Returns the latest write that it has read, whose delete also
    /// deletes the 0, or `None` if the string is not a number.
    pub(super) fn reset_counter(&mut self) -> Option<WriteOrigin> {
        if !self.is_upgraded() {
            return self.drain_counter();
        }
        let read = self.state.elements(None);
        element::assigned_amount(&read, Unit::One)
            .or_else(|| element::assigned_amount(&read, Unit::Fraction))
            .filter(|_| !planted!(CrdtOverwriteCounter))?;
        let latest = read.iter().filter(|element| element.is_data()).map(|element| element.anchor).max();
        let anchor = latest.map_or(self.origin, |latest| latest.max(self.state.horizon().values()));
        self.state.remove_string(self.remover());
        self.add(None, Unit::One, 0, (!planted!(CrdtUnanchoredDrain)).then_some(anchor));
        Some(anchor)
    }

    /// Does the work of [`Self::reset_counter`] in cluster version 1, by subtracting what this node has observed.
    ///
    /// Each amount is subtracted separately and anchored at the write that added it, so that a concurrent
    /// delete of that write does not leave the counter negative.
    ///
    /// An integer without counts is removed instead. No write changes it in place, and an erasure could not remove its subtraction.
    fn drain_counter(&mut self) -> Option<WriteOrigin> {
        let elements = self.state.key_elements_mut();
        let counted_unit = element::smallest_unit(elements);
        let assigned_unit = counted_unit.unwrap_or(Unit::One);
        let assigned =
            element::assigned_amount(elements, assigned_unit).filter(|_| !planted!(CrdtOverwriteCounter))?;
        if counted_unit.is_none()
            && assigned != 0
            && let Some(anchor) = element::assignment(elements).map(|element| element.anchor)
        {
            elements.retain(Element::is_deadline);
            self.add(None, Unit::One, 0, Some(anchor));
            return Some(anchor);
        }
        elements.retain(|element| !element.is_counter_reset());
        let elements = self.own_counts(Kind::String, None);
        let assignment =
            element::assignment(elements).map(|element| ((element.anchor, assigned_unit), assigned));
        let mut amounts: BTreeMap<(WriteOrigin, Unit), i128> = assignment.into_iter().collect();
        for element in elements.iter() {
            if let ElementValue::Count(unit, count) = &element.value {
                let amount = amounts.entry((element.anchor, *unit)).or_default();
                *amount = amount.saturating_add(count.rest());
            }
        }
        let Some((&(latest, _), _)) = amounts.last_key_value() else {
            self.add(None, Unit::One, 0, None);
            return Some(self.origin);
        };
        for ((anchor, unit), amount) in amounts.into_iter().filter(|(_, amount)| *amount != 0) {
            self.add(None, unit, amount.saturating_neg(), (!planted!(CrdtUnanchoredDrain)).then_some(anchor));
        }
        Some(latest)
    }

    /// Removes what this write has observed of a counter. Returns `false` if the key is not a counter.
    ///
    /// Cluster version 1 drains the counter, and marks it as absent.
    pub(super) fn delete_counter(&mut self, deadline: u64) -> bool {
        let has_counts = element::smallest_unit(self.state.key_elements_mut()).is_some();
        if has_counts && self.is_upgraded() {
            self.state.remove_string(self.remover());
            return true;
        }
        let Some(anchor) = has_counts.then(|| self.drain_counter()).flatten() else { return false };
        let origin = self.origin;
        let value = ElementValue::CounterReset(self.now + COUNT_RETENTION_MS);
        let elements = self.state.key_elements_mut();
        elements.retain(|element| deadline != NEVER || !element.is_deadline());
        elements.push(Element { origin, anchor, value });
        true
    }

    /// Adds `delta` to this actor's count with the given anchor, or to the one that is anchored at itself.
    ///
    /// The count keeps its origin, so that an assignment on another node removes the entire count.
    fn add(&mut self, field: Option<&Bytes>, unit: Unit, delta: i128, anchor: Option<WriteOrigin>) {
        let origin = self.origin;
        let elements = self.state.elements_mut(Kind::Hash, field);
        let own = elements.iter_mut().find_map(|element| match &mut element.value {
            ElementValue::Count(has, count)
                if *has == unit
                    && count.writer == origin.actor
                    && element.anchor == anchor.unwrap_or(element.origin) =>
            {
                if planted!(CrdtCounterTimestamp) {
                    (element.origin, element.anchor) = (origin, origin);
                }
                Some(count)
            }
            _ => None,
        });
        if let Some(rest) = add_to(own, delta) {
            let value = ElementValue::Count(unit, Count::new(origin.actor, rest));
            elements.push(Element { origin, anchor: anchor.unwrap_or(origin), value });
        }
    }

    /// Prepares the elements of a counter, hash field or score for an increment, and returns them.
    ///
    /// If some counts belong to this node's earlier actors, combines all that the node has written into the oldest of their unit.
    pub(super) fn own_counts(&mut self, kind: Kind, field: Option<&Bytes>) -> &mut Vec<Element> {
        let actor = self.origin.actor;
        let is_upgraded = self.is_upgraded();
        let writers = self.state.writers().iter().filter(|writer| writer.node == self.node);
        let earlier: Vec<Actor> =
            writers.map(|writer| writer.actor).filter(|other| *other != actor).collect();
        let is_ours = |element: &Element| {
            element.count_owner().is_some_and(|(writer, _)| writer == actor || earlier.contains(&writer))
        };
        let elements = self.state.counts_mut(self.remover(), kind, field);
        // The 0 of a reset has an older anchor, which the increments must not inherit.
        let is_reset = |element: &Element| matches!(&element.value, ElementValue::Count(_, count) if count.total == 0 && element.anchor != element.origin);
        elements.retain(|element| !(is_upgraded && is_reset(element) && is_ours(element)));
        let owners = elements.iter().filter_map(Element::count_owner);
        let earlier_counts = owners.filter(|(writer, _)| earlier.contains(writer)).count();
        if earlier_counts == 0 || !self.may_take_over {
            self.earlier_counts = self.earlier_counts.max(earlier_counts);
            return elements;
        }
        // The counts of a score have no unit.
        for unit in [None, Some(Unit::One), Some(Unit::Fraction)] {
            let mut ours: Vec<Element> =
                elements.extract_if(.., |element| element.unit() == unit && is_ours(element)).collect();
            ours.sort_by_key(|element| (element.anchor, element.origin));
            let generations = ours.iter().filter_map(Element::count_owner).map(|(_, generation)| generation);
            let generation = generations.max().unwrap_or(0).saturating_add(1);
            let Some((oldest, others)) = ours.split_first_mut() else { continue };
            match &mut oldest.value {
                ElementValue::Count(unit, count) => {
                    count.take_over(actor, generation, element::sum_of_counts(others, *unit));
                }
                ElementValue::ScoreCount(count) => {
                    count.take_over(actor, generation, element::score_sum(others));
                }
                _ => {}
            }
            elements.push(oldest.clone());
        }
        elements
    }
}

/// Adds `delta` to `count`. Returns the total of a new count, if there is none or the sum has hidden it.
pub(super) fn add_to<T: Amount>(count: Option<&mut Count<T>>, delta: T) -> Option<T> {
    let Some(count) = count else { return Some(delta) };
    count.total = count.total.plus(delta);
    count.hidden_since().map(|_| T::default())
}
