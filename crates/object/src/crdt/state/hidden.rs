//! Finds the data that the versions of a key hold although no read returns it, so that a fold can erase it.
//!
//! Besides replaced layers and expired values, that includes the losers of concurrent assignments to a field or score. A merge
//! must keep those, because a removal that has observed only the winner reveals them.

use bytes::Bytes;

use super::CrdtState;
use crate::Object;
use crate::crdt::element::{self, Element, Kind};

impl Object {
    /// Returns `true` if a CRDT key may store data that is removed, overwritten or expired at `now_ms` (Unix milliseconds).
    ///
    /// Takes O(n log n) time for n fields or members.
    #[must_use]
    pub fn may_hide_data(&self, now_ms: u64) -> bool {
        self.merged_crdt().is_some_and(|state| state.may_hide_data(now_ms))
    }
}

impl CrdtState {
    /// Returns `true` if the versions may hold data that a fold at `now` would omit.
    pub(crate) fn may_hide_data(&self, now: u64) -> bool {
        let has_data = || self.has_string_elements() || self.has_entries();
        self.merged_versions > 1
            || !self.patches().is_empty()
            || self.has_expired(now) && has_data()
            || self.entries_with_losers().next().is_some()
    }

    /// Removes the assignments that a concurrent one hides. No value changes.
    pub(crate) fn remove_losers(&mut self) {
        let names: Vec<_> = self.entries_with_losers().map(Bytes::copy_from_slice).collect();
        for name in names {
            let elements = self.entry_mut(self.entry_kind, &name);
            let winner = element::applied_score(elements).or_else(|| element::assignment(elements));
            let winner = winner.map(|winner| winner.origin);
            elements.retain(|element| !element.assigns_entry() || Some(element.origin) == winner);
        }
    }

    fn entries_with_losers(&self) -> impl Iterator<Item = &[u8]> {
        let has_loser = |elements: &[Element]| elements.iter().filter(|one| one.assigns_entry()).count() > 1;
        let entries = (self.entry_kind != Kind::Set).then(|| self.decoded_entries()).into_iter().flatten();
        entries.filter(move |(_, elements)| has_loser(elements)).map(|(name, _)| name)
    }
}
