//! Removes data without the increments that other nodes are still making, and later drops the [hidden](crate::crdt::count) counts.
//!
//! A node that sees its own count hidden starts another one, so the count is obsolete once its node has seen the removal. No other
//! node knows when that is. A hidden count is therefore dropped by the next write of its own node, or by any write after a week.

use std::collections::BTreeSet;

use bytes::Bytes;
use gramme_base::planted;

use super::chain::MIN_RELEASED_BYTES;
use super::{CrdtState, last_write};
use crate::crdt::element::{Element, ElementValue, Kind, Writer};
use crate::crdt::horizon::Horizon;
use crate::crdt::layout::{EncodedState, hidden_bytes, is_member};
use crate::{Content, Timestamp};

/// How long a removal keeps the counts of a node that does not write the key, in milliseconds. That node may be isolated.
pub(crate) const COUNT_RETENTION_MS: u64 = 7 * 86_400_000;
/// The number of a base's entries from which a write estimates the share that it could drop.
const SAMPLED_ENTRIES: usize = 32;

/// A write that removes data, or drops hidden counts.
#[derive(Clone, Copy)]
pub(crate) struct Remover {
    pub(crate) writer: Writer,
    /// The time up to which the state has all writes by the node's earlier actors, in Unix milliseconds.
    pub(crate) settled_before_ms: u64,
}

impl Remover {
    /// Returns `true` if `element` is a hidden count to which no increment can be added any more, or that is too old.
    fn is_obsolete(self, writers: &[Writer], element: &Element) -> bool {
        let Writer { actor: own, node, observed: now } = self.writer;
        element.hidden_since().zip(element.count_owner()).is_some_and(|(since, (actor, _))| {
            let is_earlier_actor =
                || writers.iter().any(|writer| writer.actor == actor && writer.node == node);
            actor == own
                || since.millis() < self.settled_before_ms && is_earlier_actor()
                || since.millis() + COUNT_RETENTION_MS < now.millis()
        })
    }

    /// Returns what remains of a removed element, which is a hidden count or nothing.
    fn remainder(self, writers: &[Writer], mut element: Element) -> Option<Element> {
        let (actor, _) = element
            .count_owner()
            .filter(|_| element.is_running_count() && !planted!(CrdtRemoveWholeCount))?;
        let observed = writers.iter().find(|writer| writer.actor == actor)?.observed;
        match &mut element.value {
            ElementValue::Count(_, count) => count.take(observed, self.writer.observed),
            ElementValue::ScoreCount(count) => count.take(observed, self.writer.observed),
            _ => {}
        }
        (!self.is_obsolete(writers, &element)).then_some(element)
    }
}

impl CrdtState {
    /// Returns what remains of `elements` if `own` removes them.
    pub(crate) fn remainders(&self, own: Remover, elements: Vec<Element>) -> Vec<Element> {
        elements.into_iter().filter_map(|element| own.remainder(&self.writers, element)).collect()
    }

    /// Removes what `own` has observed of the key's string.
    pub(crate) fn remove_string(&mut self, own: Remover) {
        let removed = self.key_elements.extract_if(.., |element| !element.is_deadline()).collect();
        self.key_elements.extend(self.remainders(own, removed));
    }

    /// Returns the counts among `elements` that a takeover has added to `count`, whose later copy `latest` is among `remaining`.
    pub(super) fn absorbed_counts<'a>(
        &'a self,
        count: &'a Element,
        elements: &'a [Element],
        latest: &'a Element,
        remaining: &'a [Element],
    ) -> impl Iterator<Item = &'a Element> {
        let generation = |element: &Element| element.count_owner().map(|(_, generation)| generation);
        let node = |element: &Element| {
            let (actor, _) = element.count_owner()?;
            self.writers.iter().find(|writer| writer.actor == actor).map(|writer| writer.node)
        };
        elements.iter().filter(move |other| {
            generation(latest) > generation(count)
                && other.origin > count.origin
                && (other.unit(), node(other)) == (count.unit(), node(count))
                && !remaining.iter().any(|kept| kept.is_copy_of(other))
        })
    }

    /// Returns `true` if an actor other than that of `own` has written the key, and may therefore have counts.
    pub(crate) fn has_other_writers(&self, own: Remover) -> bool {
        self.writers.iter().any(|writer| writer.actor != own.writer.actor)
    }

    /// Deletes the key, except for the increments that `own` has not observed. Takes O(n log n) time for n entries
    /// if there are [other writers](Self::has_other_writers).
    pub(crate) fn delete(&mut self, own: Remover) {
        self.make_expiry_final();
        let mut names = BTreeSet::new();
        if self.has_other_writers(own) {
            names.extend(
                self.versions
                    .iter()
                    .flat_map(EncodedState::counted_names)
                    .chain(self.changes.keys().cloned()),
            );
        }
        let entries = names.into_iter().map(|name| {
            let hidden = self.remainders(own, self.stored_elements(&name));
            (name, hidden)
        });
        let origin = last_write(&own.writer);
        *self = Self {
            horizon: Horizon { deleted: origin, ..self.horizon },
            key_elements: self.remainders(own, self.key_elements.clone()),
            entry_kind: self.entry_kind,
            changes: entries.filter(|(_, hidden)| !hidden.is_empty()).collect(),
            writers: self.writers.clone(),
            ..Self::cleared(origin)
        };
    }

    /// Prevents a merge from revoking the key's expiry, after a removal of the whole key.
    ///
    /// The expiry has dropped the record of what was taken, so another node's extension would bring back whole counts.
    pub(super) fn make_expiry_final(&mut self) {
        self.horizon = self.horizon.with_final_expiry();
        self.expired_layers.clear();
    }

    /// Drops the deadlines that a concurrent delete has spared, unless it has also spared a count. They would otherwise apply to
    /// a new key of the same name. Takes O(n log n) time for n entries if there are such deadlines.
    pub(super) fn drop_deleted_deadlines(&mut self) {
        let deleted = self.horizon.deleted;
        let is_spared = |element: &Element| element.is_deadline() && element.anchor < deleted;
        let has_spared_count = || {
            let own =
                self.key_elements.iter().filter(|element| element.is_data()).map(|element| element.origin);
            own.chain(self.entry_origins()).any(|origin| origin < deleted)
        };
        if self.key_elements.iter().any(is_spared)
            && self.versions.iter().any(|version| version.horizon.deleted < deleted)
            && !has_spared_count()
        {
            self.key_elements.retain(|element| !is_spared(element));
        }
    }

    /// Returns `true` if `own` should fold, because it can drop about a quarter of the entries of a base.
    ///
    /// The node that usually folds cannot drop the hidden counts of another. A sample keeps the time independent of the size.
    pub(crate) fn has_many_obsolete(&self, own: Remover) -> bool {
        self.bases().iter().filter(|base| base.hidden_bytes() > MIN_RELEASED_BYTES).any(|base| {
            let sample = (0..SAMPLED_ENTRIES).filter_map(|at| base.entry(at * base.len() / SAMPLED_ENTRIES));
            let is_obsolete = |entry: &&[u8]| {
                !is_member(entry)
                    && base.elements(entry).iter().any(|element| own.is_obsolete(&self.writers, element))
            };
            4 * sample.filter(is_obsolete).count() >= SAMPLED_ENTRIES
        })
    }

    /// Returns the elements of an entry of type `kind`, or those of the key if `name` is `None`, for an increment by `own`.
    pub(crate) fn counts_mut(&mut self, own: Remover, kind: Kind, name: Option<&Bytes>) -> &mut Vec<Element> {
        let mut elements = std::mem::take(self.elements_mut(kind, name));
        elements.retain(|element| !own.is_obsolete(&self.writers, element));
        let slot = self.elements_mut(kind, name);
        *slot = elements;
        slot
    }

    /// Encodes the whole version that `own` writes. Omits obsolete entries, and all hidden ones if it would exceed `max_bytes`.
    pub(super) fn encode_whole(&mut self, own: Remover, max_bytes: usize) -> Content {
        let writers = self.writers.clone();
        self.drop_hidden(self.hidden_names(), |element| own.is_obsolete(&writers, element));
        let whole = self.encode();
        if whole.as_body().len() <= max_bytes || hidden_bytes(&whole) == 0 {
            return whole;
        }
        self.drop_hidden(self.hidden_names(), Element::is_hidden);
        self.encode()
    }

    /// Drops the counts that were hidden before `limit`, including those beside other data. Takes O(n log n) time for n entries.
    pub(crate) fn erase_hidden(&mut self, limit: Timestamp) {
        let names = self.versions.iter().flat_map(EncodedState::counted_names).collect();
        self.drop_hidden(names, |element| element.hidden_since().is_some_and(|since| since < limit));
    }

    /// Returns the times at which the hidden counts were removed. Takes O(n log n) time for n entries.
    pub(super) fn removal_times(&self) -> impl Iterator<Item = Timestamp> {
        let entries = self.assignable_entries().flat_map(|(_, elements)| elements);
        entries.chain(self.key_elements.iter().cloned()).filter_map(|element| element.hidden_since())
    }

    fn hidden_names(&self) -> Vec<Bytes> {
        self.versions.iter().flat_map(EncodedState::hidden_names).collect()
    }

    /// Drops the selected elements from the key, from the changed entries and from the entries `names`.
    fn drop_hidden(&mut self, names: Vec<Bytes>, is_dropped: impl Fn(&Element) -> bool) {
        for name in names {
            let elements = self.stored_elements(&name);
            if elements.iter().any(&is_dropped) {
                self.changes.insert(name, elements);
                self.view = None;
            }
        }
        for elements in self.changes.values_mut().chain([&mut self.key_elements]) {
            elements.retain(|element| !is_dropped(element));
        }
    }
}
