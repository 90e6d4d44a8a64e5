//! Replaces the idle writers of a state with one timestamp, its *floor*.
//!
//! # Problem
//!
//! Each run of each node is another writer, and a whole version lists all writers. A writer to which no element refers is
//! *idle*, but it is the only record that its elements were removed. No read can prove that this record is obsolete, because
//! a script, a transaction or a fallback may be writing a copy that still has these elements.
//!
//! # Design
//!
//! The record is therefore kept, in a form that does not grow. A state includes *every* write up to its floor, whichever
//! actor made it. The floor is the `observed` timestamp of the writer [`EVERY_ACTOR`], and is merged like any other. However
//! old a concurrent version is, the floor removes the same elements from it as the dropped writers would have.
//!
//! A floor that passed a write which the state lacks would remove that write too. It therefore stays below the time by
//! which all writes had reached an owner, and is raised only after a subsequent read from every owner. That time assumes
//! that no clock steps far back. As a margin, the floor also stays below the newest writers.

use std::collections::BTreeSet;

use gramme_base::planted;
use gramme_vclock::Actor;

use super::{CrdtState, Entry};
use crate::crdt::element::{EVERY_ACTOR, Element, Writer};
use crate::crdt::layout::{EncodedState, writer_count, writer_indexes};
use crate::{Object, Timestamp};

/// The number of writers from which a write drops the idle ones.
const MAX_WRITERS: usize = 16;
/// The number of the newest writers that are never dropped.
const KEPT_WRITERS: usize = 8;
/// The size of the entries per writer above which dropping writers is not worth a fold, in bytes.
const MAX_ENTRY_BYTES_PER_WRITER: usize = 256;

impl Object {
    /// Returns `true` if a version of a CRDT key has so many writers that a write may drop some. Takes O(1) time per version.
    #[must_use]
    pub fn has_many_writers(&self) -> bool {
        let mut contents = self.versions().values().filter_map(|sibling| sibling.content.as_ref());
        contents.any(|content| writer_count(content) >= Some(MAX_WRITERS))
    }
}

impl CrdtState {
    /// Returns the argument for [`Self::raise_floor`], or `None` if no writer is worth dropping. Every write before
    /// `delivered_before` has reached an owner.
    pub(crate) fn floor_limit(&self, delivered_before: Timestamp) -> Option<Timestamp> {
        let count = self.writers.len();
        let entry_bytes = || self.versions.iter().map(EncodedState::entry_bytes).sum::<usize>();
        if count < MAX_WRITERS || entry_bytes() > count * MAX_ENTRY_BYTES_PER_WRITER {
            return None;
        }
        let mut timestamps: Vec<_> = self.writers.iter().map(|writer| writer.observed).collect();
        let limit = delivered_before.min(*timestamps.select_nth_unstable(count - KEPT_WRITERS).1);
        let is_old = |writer: &Writer| writer.observed < limit && writer.actor != EVERY_ACTOR;
        let has_idle = || {
            self.writers.iter().zip(self.used_writers()).any(|(writer, is_used)| !is_used && is_old(writer))
        };
        (self.writers.iter().any(is_old) && has_idle()).then_some(limit)
    }

    /// Returns for each writer whether an element refers to it. Decodes only the entries that need merging.
    fn used_writers(&self) -> Vec<bool> {
        let mut indexes = Vec::new();
        let mut actors: BTreeSet<Actor> = self.key_elements.iter().flat_map(Element::actors).collect();
        for entry in self.entries(true) {
            match entry {
                Entry::Run(version, range) => {
                    indexes.extend(range.filter_map(|index| version.entry(index)).flat_map(writer_indexes));
                }
                Entry::Encoded(entry) => indexes.extend(writer_indexes(entry)),
                Entry::Decoded(_, elements) => actors.extend(elements.iter().flat_map(Element::actors)),
            }
        }
        let mut used: Vec<_> = self.writers.iter().map(|writer| actors.contains(&writer.actor)).collect();
        for index in indexes {
            if let Some(is_used) = used.get_mut(index) {
                *is_used = true;
            }
        }
        used
    }

    /// Drops the idle writers whose last write precedes `limit`. The state must include every write before `limit`.
    pub(crate) fn raise_floor(&mut self, limit: Timestamp) {
        if let Some(observed) = self.remove_idle_writers(|writer| writer.observed < limit)
            && !planted!(CrdtForgetWriters)
        {
            self.observe(Writer { actor: EVERY_ACTOR, node: 0, observed });
        }
    }
}
