//! Access to all values that a replica stores for a key, including those that a reader of this replica would not see.
//!
//! Secondary indexes need them, because a merge with another replica can expose any of them.

use bytes::Bytes;
use gramme_base::planted;

use crate::crdt::element::{Element, ElementValue, Kind, assigned_string, field_value};
use crate::crdt::layout::EncodedState;
use crate::crdt::state::CrdtState;
use crate::{Content, Object};

impl Object {
    /// Returns the plain value or the strings of each version, and the union of strings that were extended concurrently.
    #[must_use]
    pub fn stored_strings(&self) -> Vec<Content> {
        let mut strings = Vec::new();
        let mut is_extended = false;
        for content in self.stored_contents() {
            let Some(state) = EncodedState::from_content(content) else {
                strings.push(content.clone());
                continue;
            };
            for element in state.key_elements {
                is_extended |= matches!(element.value, ElementValue::Extended(..));
                if let ElementValue::String(string) | ElementValue::Extended(_, string) = element.value {
                    strings.push(string);
                }
            }
        }
        if is_extended {
            strings
                .extend(self.merged_elements(None).iter().filter_map(|elements| assigned_string(elements)));
        }
        strings
    }

    /// Returns the values that the bases and patches of a hash assign to the field `name`, except for those that a patch has
    /// replaced. If the field has counts, also returns the numbers to which the versions merge. Takes O(log n) time per version
    /// for n fields.
    #[must_use]
    pub fn stored_field(&self, name: &[u8]) -> Vec<Bytes> {
        let versions = self.stored_contents().filter_map(EncodedState::from_content);
        let hashes = versions.filter(|state| {
            state.kind == Some(Kind::Hash) && !(state.is_patch() && planted!(IndexIgnorePatches))
        });
        let entries: Vec<_> =
            hashes.filter_map(|state| Some((state.elements(state.find(name)?), state))).collect();
        // Every merge with this replica includes the patch or its successor, so it cannot expose such an element.
        let is_replaced = |element: &Element| {
            entries.iter().any(|(elements, state)| {
                state.is_patch()
                    && state.observed(element.origin.actor) >= Some(element.origin.timestamp)
                    && !elements.iter().any(|other| other.is_copy_of(element))
            })
        };
        let mut values = Vec::new();
        let mut has_counts = false;
        for element in entries.iter().flat_map(|(elements, _)| elements) {
            match &element.value {
                ElementValue::Field(value) if !is_replaced(element) => values.push(value.clone()),
                ElementValue::Count(..) => has_counts = true,
                _ => {}
            }
        }
        if has_counts {
            values.extend(self.merged_elements(Some(name)).iter().map(|elements| field_value(elements)));
        }
        values
    }

    /// Returns `true` if the versions merge to a hash that has the field `present` but not the field `absent`, before or after
    /// the key's expiry.
    #[must_use]
    pub fn has_field_without(&self, present: &[u8], absent: &[u8]) -> bool {
        let Some(mut state) = self.merged_crdt() else { return false };
        let is_match = |state: &CrdtState| {
            state.elements(Some(absent)).is_empty() && !state.elements(Some(present)).is_empty()
        };
        if is_match(&state) {
            return true;
        }
        state.expire(u64::MAX);
        is_match(&state)
    }

    /// Returns the merged elements of a field or of the key, before and after the key's expiry, unless there are none. A write
    /// that has not observed the expiry time outlasts it.
    fn merged_elements(&self, name: Option<&[u8]>) -> Vec<Vec<Element>> {
        let Some(mut state) = self.merged_crdt() else { return Vec::new() };
        let before = state.elements(name);
        state.expire(u64::MAX);
        [before, state.elements(name)].into_iter().filter(|elements| !elements.is_empty()).collect()
    }

    fn stored_contents(&self) -> impl Iterator<Item = &Content> {
        self.versions().values().filter_map(|sibling| sibling.content.as_ref())
    }
}
