//! Finds the data that the versions of a key hold although no read returns it, so that a fold can erase it.
//!
//! Besides replaced layers and expired values, that includes *inert* assignments, which have no effect on the value. Other writes
//! copy them, because a merge can depend on them:
//!
//! - The loser of concurrent assignments to a field or score. A removal that has observed only the winner reveals it.
//! - An assigned integer that a reset has subtracted.

use bytes::Bytes;
use gramme_vclock::Dot;

use super::CrdtState;
use crate::crdt::element::{self, Element, Kind, WriteOrigin};
use crate::{Object, Timestamp};

impl Object {
    /// Returns `true` if a CRDT key may store data that is removed, overwritten or expired at `now_ms` (Unix milliseconds).
    ///
    /// Takes O(n log n) time for n fields or members.
    #[must_use]
    pub fn may_hide_data(&self, now_ms: u64) -> bool {
        self.merged_crdt().is_some_and(|state| state.may_hide_data(now_ms))
    }

    /// Returns `true` if the version `dot` of a CRDT key has an assignment from up to `limit` that has no effect on its value.
    ///
    /// Takes O(n log n) time for n fields or members.
    #[must_use]
    pub fn has_inert_assignment(&self, dot: Dot, limit: Timestamp) -> bool {
        let state = self.single_version(dot).merged_crdt();
        state.is_some_and(|state| state.inert_assignments().any(|origin| origin.timestamp <= limit))
    }
}

impl CrdtState {
    /// Returns `true` if the versions may hold data that a fold at `now` would omit.
    pub(crate) fn may_hide_data(&self, now: u64) -> bool {
        let has_data = || self.has_string_elements() || self.has_entries();
        self.merged_versions > 1
            || !self.patches().is_empty()
            || self.has_expired(now) && has_data()
            || self.inert_assignments().next().is_some()
    }

    /// Removes the assignments that a concurrent one hides. No value changes.
    pub(crate) fn remove_losers(&mut self) {
        let contested = self.assignable_entries().filter(|(_, elements)| losers(elements).next().is_some());
        let names: Vec<_> = contested.map(|(name, _)| Bytes::copy_from_slice(name)).collect();
        for name in names {
            let elements = self.entry_mut(self.entry_kind, &name);
            let losers: Vec<_> = losers(elements).collect();
            elements.retain(|element| !element.assigns_entry() || !losers.contains(&element.origin));
        }
    }

    /// Removes an assigned integer together with the counts that subtract it, and returns its anchor. The sum does not change.
    pub(crate) fn remove_subtracted_integer(&mut self) -> Option<WriteOrigin> {
        let anchor = self.subtracted_integer()?;
        self.key_elements.retain(|element| match element.count() {
            Some(_) => element.anchor != anchor,
            None => element.is_deadline() || element.is_counter_reset(),
        });
        Some(anchor)
    }

    /// Returns the anchor of the key's assigned integer, if resets have subtracted exactly that amount.
    fn subtracted_integer(&self) -> Option<WriteOrigin> {
        let anchor = element::assignment(&self.key_elements)?.anchor;
        let assigned = element::assigned_number(&self.key_elements).filter(|number| *number != 0)?;
        let counts = self.key_elements.iter().filter(|element| element.anchor == anchor);
        let totals = counts.filter_map(Element::count).map(|count| count.total);
        (totals.fold(assigned.into(), i128::saturating_add) == 0).then_some(anchor)
    }

    fn inert_assignments(&self) -> impl Iterator<Item = WriteOrigin> {
        let losers = self.assignable_entries().flat_map(|(_, elements)| Vec::from_iter(losers(&elements)));
        self.subtracted_integer().into_iter().chain(losers)
    }

    fn assignable_entries(&self) -> impl Iterator<Item = (&[u8], Vec<Element>)> {
        (self.entry_kind != Kind::Set).then(|| self.decoded_entries()).into_iter().flatten()
    }
}

/// Returns the origins of the assignments to a field or score that another one hides.
fn losers(elements: &[Element]) -> impl Iterator<Item = WriteOrigin> {
    let winner = element::applied_score(elements).or_else(|| element::assignment(elements));
    let winner = winner.map(|winner| winner.origin);
    let assignments = elements.iter().filter(|element| element.assigns_entry());
    assignments.map(|element| element.origin).filter(move |origin| Some(*origin) != winner)
}
