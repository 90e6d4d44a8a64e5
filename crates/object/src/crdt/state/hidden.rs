//! Finds the data that the versions of a key hold although no read returns it, so that a fold can erase it.
//!
//! Besides replaced layers and expired values, that includes *residue*, which other writes copy because a merge can depend on it:
//!
//! - The loser of concurrent assignments to a field or score. A removal that has observed only the winner reveals it.
//! - The mark in a patch, which can have the name of a removed field or member.
//! - A [hidden count](crate::crdt::count), with the name of its field or member.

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

    /// Returns `true` if the version `dot` of a CRDT key has residue from up to `limit`.
    ///
    /// Takes O(n log n) time for n fields or members.
    #[must_use]
    pub fn has_residue(&self, dot: Dot, limit: Timestamp) -> bool {
        let state = self.single_version(dot).merged_crdt();
        state.is_some_and(|state| {
            let origins = state.marks().chain(state.losers());
            origins.map(|origin| origin.timestamp).chain(state.removal_times()).any(|time| time <= limit)
        })
    }
}

impl CrdtState {
    /// Returns `true` if the versions may hold data that a fold at `now` would omit.
    pub(crate) fn may_hide_data(&self, now: u64) -> bool {
        let has_data = || self.has_string_elements() || self.has_entries();
        self.merged_versions > 1
            || !self.patches().is_empty()
            || self.has_expired(now) && has_data()
            || self.losers().next().is_some()
            || self.removal_times().any(|time| time.millis() <= now)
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

    fn losers(&self) -> impl Iterator<Item = WriteOrigin> {
        self.assignable_entries().flat_map(|(_, elements)| Vec::from_iter(losers(&elements)))
    }

    fn marks(&self) -> impl Iterator<Item = WriteOrigin> {
        let elements = self.patches().iter().flat_map(|patch| {
            (0..patch.len()).filter_map(|index| patch.entry(index)).flat_map(|entry| patch.elements(entry))
        });
        elements.filter(Element::is_mark).map(|element| element.origin)
    }

    pub(super) fn assignable_entries(&self) -> impl Iterator<Item = (&[u8], Vec<Element>)> {
        (self.entry_kind != Kind::Set).then(|| self.decoded_entries()).into_iter().flatten()
    }
}

/// Returns the origins of the assignments to a field or score that a fold can remove.
///
/// The latest one is never among them, even if its condition lets another score apply. Otherwise two folds that have seen different
/// assignments could remove each other's winner, and with it the member.
fn losers(elements: &[Element]) -> impl Iterator<Item = WriteOrigin> {
    let assignments = elements.iter().filter(|element| element.assigns_entry());
    let latest = assignments.clone().max_by_key(|element| (element.anchor, element.origin));
    let kept = [latest, element::applied_score(elements)].map(|kept| kept.map(|element| element.origin));
    assignments.map(|element| element.origin).filter(move |origin| !kept.contains(&Some(*origin)))
}
