//! The CRDT state for strings, counters, hashes, sets and sorted sets (`docs/crdts.md`).
//!
//! Two nodes may update one key concurrently. With last-write-wins, an increment or a set member would be
//! lost. Each version therefore holds the whole value as [elements](crate::crdt::element), each with its actor
//! and timestamp, and concurrent versions are merged. A version includes everything that it supersedes, so
//! the store can replicate, replace or collect it without inspecting it.
//!
//! The merge is that of an observed-remove set without tombstones (Bieniusa et al., 2012), with timestamps in
//! place of counters. The [`Horizon`] is an extension: it lets a delete remove writes that it has not
//! observed, as a logout requires.
//!
//! The merge is lazy. [`CrdtState`] keeps the versions [encoded](crate::crdt::layout), merges a field or
//! member when it is accessed, and holds changes in an overlay. A command on one of n fields therefore takes
//! O(log n) time, and encoding the result mostly copies bytes. For a large collection, the result is
//! only a [patch](crate::crdt::patch).

mod chain;
pub(crate) mod floor;
mod hidden;
pub(crate) mod removal;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use gramme_base::{ClusterVersion, planted};
use gramme_vclock::{Actor, Dot};

use self::removal::Remover;
use crate::crdt::element::{self, EVERY_ACTOR, Element, ElementValue, Kind, NEVER, WriteOrigin, Writer};
use crate::crdt::horizon::Horizon;
use crate::crdt::layout::{
    self, Cursor, EncodedState, Encoder, Form, entry_name, without_marks, writer_indexes,
};
use crate::{Collection, Content, PatchPolicy, Sibling, SortedSet, Timestamp, ValueView, limits};

/// The number of expired layers beyond which a write drops them.
const MAX_EXPIRED_LAYERS: usize = 32;

/// The merged state of a CRDT key, with the changes of the current write.
#[derive(Clone, Debug)]
pub(crate) struct CrdtState {
    horizon: Horizon,
    writers: Vec<Writer>,
    /// The elements of the key itself: its string, counts and deadline.
    key_elements: Vec<Element>,
    /// The data type of the entries, if there are any.
    entry_kind: Kind,
    /// The versions whose entries are merged on access: the whole ones, followed by the patches. `writers` starts
    /// with the writers of the chain's top layer, or else with those of the first version.
    versions: Vec<EncodedState>,
    /// The number of versions that were merged, including those that a later delete or `SET` has cleared.
    merged_versions: usize,
    /// The dot and size of each layer that only the expiry has deleted.
    expired_layers: Vec<(Dot, usize)>,
    /// The indexes of the versions that formed the chain when they were merged.
    chain: Range<usize>,
    /// The entries that override those of `versions`. A removed entry has no elements, or only hidden counts.
    changes: BTreeMap<Bytes, Vec<Element>>,
    view: Option<Box<chain::View>>,
}

/// The constraints on the encoding of a new version.
#[derive(Clone, Copy)]
pub(crate) struct VersionFormat {
    pub(crate) cluster_version: ClusterVersion,
    /// The conditions for a patch, or `None` if the version must be whole.
    pub(crate) patches: Option<PatchPolicy>,
    /// The size beyond which a whole version has no room for hidden entries, in bytes.
    pub(crate) max_bytes: usize,
    /// The time up to which all writes have arrived, in Unix milliseconds.
    pub(crate) stable_before_ms: u64,
}

/// The version that a write creates. The default is a tombstone.
#[derive(Default)]
pub(crate) struct NewState {
    pub(crate) content: Option<Content>,
    pub(crate) expires_at_ms: Option<u64>,
    /// The merged versions that remain, because the content is a patch or their expiry may be revoked.
    pub(crate) kept: Vec<Dot>,
}

/// One or more hash fields or set members in the merged state.
enum Entry<'a> {
    /// Consecutive entries on which all versions agree, and that can be copied to the merged encoding.
    Run(&'a EncodedState, Range<usize>),
    /// An entry of a patch that can be copied to the merged encoding.
    Encoded(&'a [u8]),
    Decoded(&'a [u8], Vec<Element>),
}

impl EncodedState {
    /// Returns the CRDT state of a version. A plain value or tombstone converts to the state that its write
    /// produces.
    pub(crate) fn from_sibling(dot: Dot, sibling: &Sibling) -> Self {
        if let Some(mut state) = sibling.content.as_ref().and_then(Self::from_content) {
            state.dot = dot;
            return state;
        }
        let actor = dot.actor;
        let origin = WriteOrigin { timestamp: sibling.timestamp, actor };
        let deadline = sibling.expires_at_ms.map(|expires_at| ElementValue::Deadline {
            expires_at: expires_at.min(limits::MAX_EXPIRY_MS),
            since: origin.timestamp.millis(),
        });
        let values = sibling.content.clone().map(ElementValue::String).into_iter().chain(deadline);
        let writer = Writer { actor, node: 0, observed: origin.timestamp };
        Self::new(origin, vec![writer], values.map(|value| Element::new(origin, value)).collect())
    }

    /// Returns `true` if this version includes a write that does not precede `origin`.
    pub(crate) fn has_writes_from(&self, origin: WriteOrigin) -> bool {
        self.writers.iter().any(|writer| last_write(writer) >= origin) || planted!(CrdtDeleteObservedOnly)
    }
}

impl CrdtState {
    /// Creates an empty state in which all writes that precede `origin` are deleted.
    pub(crate) const fn cleared(origin: WriteOrigin) -> Self {
        Self {
            horizon: Horizon::at(origin),
            writers: Vec::new(),
            key_elements: Vec::new(),
            entry_kind: Kind::Hash,
            versions: Vec::new(),
            merged_versions: 0,
            expired_layers: Vec::new(),
            chain: 0..0,
            changes: BTreeMap::new(),
            view: None,
        }
    }

    // Merging.

    /// Merges concurrent versions, or returns `None` if there are none.
    ///
    /// The time does not depend on the number of entries, unless the versions differ in data type.
    pub(crate) fn merge(mut versions: Vec<EncodedState>) -> Option<Self> {
        let horizon = Horizon::merge(&versions)?;
        let mut state = Self { horizon, merged_versions: versions.len(), ..Self::cleared(horizon.deleted) };
        versions.retain(|version| version.has_writes_from(horizon.overwritten));
        state.expired_layers = remove_expired(&mut versions, horizon.expiry());
        // All nodes must choose the same order of writers, or their encoded entries would keep differing.
        versions.sort_by(|one, other| {
            if one.is_patch() != other.is_patch() {
                return one.is_patch().cmp(&other.is_patch());
            }
            let actor = |writer: &Writer| writer.actor;
            let by_length = other.writers.len().cmp(&one.writers.len());
            by_length.then_with(|| other.writers.iter().map(actor).cmp(one.writers.iter().map(actor)))
        });
        state.chain = chain::arrange(&mut versions);
        // A patch lists the writers that it adds in order of their indexes, so the chain is merged from its base upward.
        let (before, rest) = versions.split_at(state.chain.start);
        state.writers = rest.first().map(|first| first.writers.clone()).unwrap_or_default();
        for writer in rest.iter().skip(1).chain(before).flat_map(|version| &version.writers) {
            state.observe(*writer);
        }
        state.versions = versions;
        state.key_elements = state.merge_elements(|version| Some(version.key_elements.clone()));
        state.drop_deleted_deadlines();
        state.expire_lapsed_deadlines();
        state.keep_oldest_kind();
        Some(state)
    }

    fn observe(&mut self, writer: Writer) {
        match self.writers.iter_mut().find(|known| known.actor == writer.actor) {
            Some(known) => {
                known.node = known.node.max(writer.node);
                known.observed = known.observed.max(writer.observed);
            }
            None => self.writers.push(writer),
        }
    }

    /// Merges the elements that `select` returns for each version. A version for which it returns `None` is ignored.
    ///
    /// An element is kept unless it precedes a delete, or a version has observed it and no longer has it.
    fn merge_elements(&self, select: impl Fn(&EncodedState) -> Option<Vec<Element>>) -> Vec<Element> {
        let selected: Vec<_> =
            self.versions.iter().filter_map(|version| Some((version, select(version)?))).collect();
        let mut merged: Vec<Element> = Vec::new();
        for element in
            selected.iter().flat_map(|(_, elements)| elements).filter(|element| !self.horizon.clears(element))
        {
            let copies = selected.iter().map(|(version, elements)| {
                (version, elements, elements.iter().find(|other| other.is_copy_of(element)))
            });
            let is_removed =
                copies.clone().any(|(version, _, copy)| copy.is_none() && version.has_removed(element));
            if is_removed && !planted!(CrdtKeepRemoved)
                || merged.iter().any(|other| other.is_copy_of(element))
            {
                continue;
            }
            let copies = copies.filter_map(|(version, elements, copy)| Some((version, elements, copy?)));
            let latest = copies.clone().max_by_key(|(version, _, copy)| {
                copy.count_owner().map(|(writer, generation)| (generation, version.observed(writer), writer))
            });
            let Some((_, latest_elements, latest)) = latest else { continue };
            let mut element = latest.clone();
            for (_, elements, copy) in copies {
                element.merge_taken(copy, self.absorbed_counts(copy, elements, latest, latest_elements));
            }
            merged.push(element);
        }
        merged
    }

    /// Expires the key at each deadline that had passed before a concurrent deadline was set.
    ///
    /// Otherwise a node that has never received the key would revive it by writing with a TTL.
    fn expire_lapsed_deadlines(&mut self) {
        let mut periods: Vec<(u64, u64)> = self.deadlines().collect();
        periods.sort_unstable();
        let mut alive_until = None;
        for (since, expires_at) in periods {
            if let Some(lapsed) = alive_until.filter(|until| *until <= since && !planted!(CrdtReviveExpired))
            {
                self.clear_until(lapsed);
            }
            alive_until = alive_until.max(Some(expires_at));
        }
    }

    /// Keeps only the data type of the oldest element, because later commands of other types would have failed
    /// if they had observed it. Several types can coexist only after concurrent writes.
    fn keep_oldest_kind(&mut self) {
        let kinds: BTreeSet<Kind> = self.versions.iter().filter_map(|version| version.kind).collect();
        if kinds.len() + usize::from(self.has_string_elements()) <= 1 {
            self.entry_kind = kinds.first().copied().unwrap_or(self.entry_kind);
            return;
        }
        // A value that has expired must not displace one that was written afterward.
        if self.writers.iter().any(|writer| self.has_expired(writer.observed.millis())) {
            self.clear_until(self.deadline());
        }
        let keep_entries = |state: &mut Self, kind| {
            let others = state.versions.iter_mut().filter(|version| version.kind != Some(kind));
            for other in others {
                other.clear_entries();
            }
        };
        let strings = self.key_elements.iter().filter(|element| element.is_data() && !self.is_drained());
        // A reset is as old as the value that it has removed, unless a collection has already replaced that value.
        let age = |element: &Element| {
            let has_replaced =
                |version: &EncodedState| version.kind.is_some() && version.has_observed(element.anchor);
            if self.versions.iter().any(has_replaced) { element.oldest_write() } else { element.anchor }
        };
        // A count that has survived a delete must not displace what the deleting node has written since.
        let rank = |origin: WriteOrigin, kind| (origin < self.horizon.deleted, origin, kind);
        let mut oldest = strings.map(|element| rank(age(element), Kind::String)).min();
        for kind in kinds {
            let mut candidate = self.clone();
            keep_entries(&mut candidate, kind);
            oldest =
                oldest.into_iter().chain(candidate.entry_origins().map(|origin| rank(origin, kind))).min();
        }
        let kind = oldest.map_or(Kind::String, |(.., kind)| kind);
        keep_entries(self, kind);
        if kind != Kind::String {
            self.entry_kind = kind;
            self.key_elements.retain(Element::is_deadline);
        }
    }

    /// Deletes all elements that were written before `millis` (in Unix milliseconds).
    fn clear_until(&mut self, millis: u64) {
        let end = WriteOrigin::first_at(Timestamp::from_millis(millis));
        if planted!(CrdtExpireObservedOnly) {
            self.decode_all();
        } else {
            self.horizon.expire_at(millis);
        }
        for elements in self.changes.values_mut().chain([&mut self.key_elements]) {
            elements.retain(|element| element.anchor >= end);
        }
        self.expired_layers.extend(remove_expired(&mut self.versions, end));
        self.view = None;
    }

    /// Removes the elements that have expired at `now` (in Unix milliseconds). Runs before every read and
    /// command.
    pub(crate) fn expire(&mut self, now: u64) {
        let has_expired = self.has_expired(now);
        if has_expired {
            let was_removed = self.kind().is_none();
            self.clear_until(self.deadline());
            if was_removed {
                self.make_expiry_final();
            }
        }
        if has_expired || self.kind().is_none() && !planted!(CrdtKeepDeadline) {
            self.key_elements.retain(|element| !element.is_deadline());
        }
    }

    // Reading.

    /// Returns the elements of a hash field or set member, or those of the key if `name` is `None`, without hidden counts.
    pub(crate) fn elements(&self, name: Option<&[u8]>) -> Vec<Element> {
        let mut elements = name.map_or_else(|| self.key_elements.clone(), |name| self.stored_elements(name));
        elements.retain(|element| !element.is_hidden());
        elements
    }

    /// Returns the elements of a hash field or set member, with its hidden counts.
    pub(crate) fn stored_elements(&self, name: &[u8]) -> Vec<Element> {
        self.changes.get(name).cloned().unwrap_or_else(|| {
            let mut elements = self.merge_entry(name);
            elements.retain(|element| !element.is_mark());
            elements
        })
    }

    /// Merges the versions of an entry, including its marks. A patch takes part only if it has the entry.
    fn merge_entry(&self, name: &[u8]) -> Vec<Element> {
        let mut elements = self.merge_elements(|version| {
            let elements = version.find(name).map(|entry| version.elements(entry));
            elements.or_else(|| (!version.is_patch() || planted!(PatchAsWhole)).then(Vec::new))
        });
        element::remove_overwritten_counts(&mut elements);
        elements
    }

    fn bases(&self) -> &[EncodedState] {
        &self.versions[..self.versions.partition_point(|version| !version.is_patch())]
    }

    fn patches(&self) -> &[EncodedState] {
        &self.versions[self.bases().len()..]
    }

    /// Returns the first writer index that means something else in `version` than in the merged state.
    fn first_differing_writer(&self, version: &EncodedState) -> Option<usize> {
        version.writers.iter().zip(&self.writers).position(|(theirs, ours)| theirs.actor != ours.actor)
    }

    /// Returns the hash fields or set members in ascending order of name, including the hidden ones.
    ///
    /// If `may_copy` is set, the entries that need no merging are returned without decoding them.
    fn entries(&self, may_copy: bool) -> impl Iterator<Item = Entry<'_>> {
        let may_copy = may_copy && self.can_copy_entries();
        let chain_patches = self.only_chain().filter(|_| may_copy).map_or(0, |chain| chain.len() - 1);
        // An encoded entry means the same in all versions if it uses only the writer indexes that they share.
        let shared_writers = self.bases().iter().filter_map(|base| self.first_differing_writer(base)).min();
        let mut cursors: Vec<_> = self.versions.iter().map(|version| Cursor::new(version, 0)).collect();
        let mut changed = self.changes.keys().map(|name| &name[..]).peekable();
        let base_count = self.bases().len();
        std::iter::from_fn(move || {
            loop {
                let (bases, patches) = cursors.split_at_mut(base_count);
                let overridden = patches.iter().filter_map(Cursor::name).chain(changed.peek().copied()).min();
                let unanimous = bases.first().copied().filter(|first| {
                    first.entry.is_some_and(|entry| {
                        may_copy
                            && bases[1..].iter().all(|other| other.entry == Some(entry))
                            && overridden.is_none_or(|name| entry_name(entry) < name)
                            && shared_writers
                                .is_none_or(|limit| writer_indexes(entry).all(|index| index < limit))
                    })
                });
                if let Some(Cursor { version, index, .. }) = unanimous {
                    let end = match overridden {
                        _ if base_count > 1 || shared_writers.is_some() => index + 1,
                        Some(name) => version.position(name, index + 1),
                        None => version.len(),
                    };
                    for cursor in bases.iter_mut() {
                        cursor.advance(end - index);
                    }
                    return Some(Entry::Run(version, index..end));
                }
                let name = bases.iter().filter_map(Cursor::name).chain(overridden).min()?;
                let last = patches.iter().rposition(|patch| patch.name() == Some(name));
                let patched = last.filter(|last| *last < chain_patches).and_then(|last| patches[last].entry);
                for cursor in cursors.iter_mut().filter(|cursor| cursor.name() == Some(name)) {
                    cursor.advance(1);
                }
                let entry = match (changed.next_if_eq(&name), patched) {
                    (None, Some(entry)) => without_marks(entry).map(Entry::Encoded),
                    _ => Some(self.stored_elements(name))
                        .filter(|elements| !elements.is_empty())
                        .map(|elements| Entry::Decoded(name, elements)),
                };
                if entry.is_some() {
                    return entry;
                }
            }
        })
    }

    fn decoded_entries(&self) -> impl Iterator<Item = (&[u8], Vec<Element>)> {
        self.entries(false).filter_map(|entry| match entry {
            Entry::Decoded(name, elements) => Some((name, elements)),
            Entry::Run(..) | Entry::Encoded(_) => None,
        })
    }

    /// Returns `true` if there is a whole version, and every version has a data type and has applied the latest
    /// delete.
    fn can_copy_entries(&self) -> bool {
        let is_current = |version: &EncodedState| version.kind.is_some() && version.horizon == self.horizon;
        !self.bases().is_empty() && self.versions.iter().all(is_current)
    }

    /// Returns the origins of the data of all entries. Takes O(n log n) time for n entries.
    fn entry_origins(&self) -> impl Iterator<Item = WriteOrigin> {
        self.decoded_entries()
            .flat_map(|(_, elements)| elements)
            .filter(Element::is_data)
            .map(|element| element.origin)
    }

    fn has_string_elements(&self) -> bool {
        element::is_present(&self.key_elements)
    }

    /// Returns `true` if the key is a counter that was deleted by subtracting its value.
    fn is_drained(&self) -> bool {
        self.key_elements.iter().any(Element::is_counter_reset)
            && element::number(&self.key_elements) == Some(0)
    }

    /// Returns the key's data type, or `None` if the key is absent.
    pub(crate) fn kind(&self) -> Option<Kind> {
        if self.has_string_elements() {
            (!self.is_drained()).then_some(Kind::String)
        } else {
            self.has_entries().then_some(self.entry_kind)
        }
    }

    /// Returns the start time and expiry time of each deadline, in Unix milliseconds.
    fn deadlines(&self) -> impl Iterator<Item = (u64, u64)> {
        self.key_elements.iter().filter_map(|element| match element.value {
            ElementValue::Deadline { expires_at, since } => Some((since, expires_at)),
            _ => None,
        })
    }

    /// Returns the latest expiry time that a command has set, in Unix milliseconds.
    pub(crate) fn explicit_deadline(&self) -> Option<u64> {
        self.deadlines().map(|(_, expires_at)| expires_at).max()
    }

    /// Returns the key's expiry time in Unix milliseconds, or `NEVER`.
    pub(crate) fn deadline(&self) -> u64 {
        let resets = self.key_elements.iter().filter_map(|element| match element.value {
            ElementValue::CounterReset(expires_at) => Some(expires_at),
            _ => None,
        });
        self.explicit_deadline().or_else(|| resets.max()).unwrap_or(NEVER)
    }

    pub(crate) fn has_expired(&self, now: u64) -> bool {
        self.deadline() <= now.min(limits::MAX_EXPIRY_MS)
    }

    /// Returns the time at which all data has expired, in Unix milliseconds, or 0 if there is no data.
    pub(crate) fn fully_expires_at(&self) -> Option<u64> {
        let strings = self.key_elements.iter().filter(|element| element.is_data());
        let newest_string = strings.map(Element::oldest_write).max();
        if newest_string.is_none() && !self.has_entries() {
            return Some(0);
        }
        let deadline = Some(self.deadline()).filter(|deadline| *deadline != NEVER)?;
        let is_earlier = |timestamp: Timestamp| timestamp.millis() < deadline;
        let has_only_earlier_writes = self.writers.iter().all(|writer| is_earlier(writer.observed))
            || newest_string
                .or_else(|| self.entry_origins().max())
                .is_some_and(|origin| is_earlier(origin.timestamp));
        has_only_earlier_writes.then_some(deadline)
    }

    /// Returns the length of the key's string, or of the name and the value of each entry.
    pub(crate) fn data_lengths(&self) -> impl Iterator<Item = usize> {
        let entries = self.decoded_entries().filter(|(_, elements)| element::is_present(elements));
        let entries =
            entries.flat_map(|(name, elements)| [name.len(), element::field_value(&elements).len()]);
        entries.chain(self.string().map(|string| string.as_bytes().len()))
    }

    /// Returns the key's value if it is a string or a counter.
    pub(crate) fn string(&self) -> Option<Content> {
        self.kind().filter(|kind| *kind == Kind::String)?;
        match element::counter_digits(&self.key_elements) {
            Some(digits) => Content::new(&[(b"content-type", b"application/json")], digits.as_bytes()).ok(),
            None => element::assigned_string(&self.key_elements),
        }
    }

    /// Returns `true` if the entries are exactly those of the only version.
    pub(crate) fn has_entries_of_one_version(&self) -> bool {
        self.versions.len() == 1 && self.can_copy_entries() && self.changes.is_empty()
    }

    /// Returns the key's value, or `None` if it is absent. A collection holds its [layers](Self::layers).
    pub(crate) fn view(&mut self, writer: Option<Writer>) -> Option<ValueView> {
        Some(match self.kind()? {
            Kind::String => ValueView::String(self.string()?),
            Kind::Hash => ValueView::Hash(Collection(self.layers(writer))),
            Kind::Set => ValueView::Set(Collection(self.layers(writer))),
            Kind::SortedSet => ValueView::SortedSet(SortedSet(self.layers(writer))),
        })
    }

    /// Returns the size of all versions in bytes.
    pub(crate) fn size(&self) -> usize {
        self.versions.iter().map(EncodedState::size).sum()
    }

    pub(crate) const fn horizon(&self) -> Horizon {
        self.horizon
    }

    pub(crate) fn writers(&self) -> &[Writer] {
        &self.writers
    }

    // Writing.

    /// Returns the elements of the key for modification.
    pub(crate) const fn key_elements_mut(&mut self) -> &mut Vec<Element> {
        &mut self.key_elements
    }

    /// Returns the elements of a hash field or set member for modification. The key must be absent or of type
    /// `kind`.
    pub(crate) fn entry_mut(&mut self, kind: Kind, name: &Bytes) -> &mut Vec<Element> {
        // An absent key can still have the counts of another type.
        self.key_elements.retain(Element::is_deadline);
        if std::mem::replace(&mut self.entry_kind, kind) != kind {
            self.drop_entries();
        }
        if let Some(view) = &mut self.view {
            view.stale.insert(name.clone());
        }
        let elements = self.stored_elements(name);
        self.changes.entry(name.clone()).or_insert(elements)
    }

    /// Returns the elements of an entry of type `kind`, or those of the key if `name` is `None`.
    pub(crate) fn elements_mut(&mut self, kind: Kind, name: Option<&Bytes>) -> &mut Vec<Element> {
        match name {
            Some(name) => self.entry_mut(kind, name),
            None => &mut self.key_elements,
        }
    }

    /// Sets the key's expiry time in Unix milliseconds, replacing all observed deadlines.
    pub(crate) fn set_deadline(&mut self, expires_at: u64, origin: WriteOrigin, anchor: WriteOrigin) {
        let since = self.deadlines().map(|(since, _)| since).fold(origin.timestamp.millis(), u64::min);
        self.key_elements.retain(|element| !element.is_deadline());
        self.key_elements.push(Element {
            origin,
            anchor,
            value: ElementValue::Deadline { expires_at, since },
        });
    }

    fn drop_entries(&mut self) {
        self.versions.clear();
        self.changes.clear();
        self.view = None;
    }

    /// Moves all entries into `changes`. Takes O(n log n) time for n entries.
    fn decode_all(&mut self) {
        self.view = None;
        if !self.versions.is_empty() {
            let entries =
                self.decoded_entries().map(|(name, elements)| (Bytes::copy_from_slice(name), elements));
            self.changes = entries.collect();
            self.versions.clear();
        }
    }

    /// Removes the writers to which no element refers, and for which `may_remove` returns `true`. Returns the timestamp of
    /// their latest write, if there are any.
    fn remove_idle_writers(&mut self, may_remove: impl Fn(&Writer) -> bool) -> Option<Timestamp> {
        self.writers.iter().any(&may_remove).then_some(())?;
        self.decode_all();
        let elements = self.changes.values().flatten().chain(&self.key_elements);
        let used: BTreeSet<Actor> = elements.flat_map(Element::actors).collect();
        let idle = self.writers.extract_if(.., |writer| !used.contains(&writer.actor) && may_remove(writer));
        idle.map(|writer| writer.observed).max()
    }

    /// Caps all timestamps at `to`, the timestamp of a new write.
    ///
    /// Later timestamps exist only after a clock was set back, and their elements would survive every delete.
    pub(crate) fn clamp_timestamps(&mut self, to: Timestamp) {
        if self.horizon.values().timestamp < to && self.writers.iter().all(|writer| writer.observed <= to) {
            return;
        }
        self.decode_all();
        self.horizon.clamp_timestamps(to);
        // A floor at `to` would remove the elements of concurrent writes.
        self.writers.retain(|writer| writer.actor != EVERY_ACTOR || writer.observed < to);
        for writer in &mut self.writers {
            writer.observed = writer.observed.min(to);
        }
        for Element { origin, anchor, value } in
            self.changes.values_mut().flatten().chain(&mut self.key_elements)
        {
            // Counts must stay later than the assignments to which they add.
            let limit = if matches!(value, ElementValue::Count(..) | ElementValue::ScoreCount(_)) {
                to
            } else {
                to.prev()
            };
            origin.timestamp = origin.timestamp.min(limit);
            anchor.timestamp = anchor.timestamp.min(limit);
            match value {
                ElementValue::Deadline { since, .. } => *since = to.millis().min(*since),
                ElementValue::Count(_, count) => count.clamp_timestamps(to),
                ElementValue::ScoreCount(count) => count.clamp_timestamps(to),
                _ => {}
            }
        }
    }

    // Versions.

    /// Converts the state to the version that a write creates.
    ///
    /// The content is a plain value if possible. Otherwise it is the encoded state, or a patch if `patches` allows
    /// one, and expires at [`Self::fully_expires_at`].
    pub(crate) fn into_version(mut self, remover: Remover, format: VersionFormat) -> NewState {
        let writer = remover.writer;
        let VersionFormat { cluster_version, patches, max_bytes, stable_before_ms } = format;
        let is_plain =
            |element: &Element| element.is_deadline() || matches!(element.value, ElementValue::String(_));
        if self.horizon.overwritten == last_write(&writer)
            && self.writers.is_empty()
            && self.changes.values().all(Vec::is_empty)
            && self.key_elements.iter().all(is_plain)
        {
            let expires_at_ms = Some(self.deadline()).filter(|deadline| *deadline != NEVER);
            return NewState { content: self.string(), expires_at_ms, kept: Vec::new() };
        }
        self.observe(writer);
        if cluster_version < ClusterVersion::SECOND {
            self.horizon = self.horizon.with_final_expiry();
        }
        // A new string replaces the hidden entries of a removed collection.
        if self.has_string_elements() {
            self.drop_entries();
        }
        if !self.can_copy_entries() && !planted!(CrdtDeleteObservedOnly) {
            let overwritten = self.horizon.overwritten;
            self.remove_idle_writers(|writer| last_write(writer) < overwritten);
        }
        let usable = patches.filter(|_| !self.has_many_obsolete(remover));
        let patch = usable.and_then(|policy| self.encode_patch(last_write(&writer), policy));
        let min_base_bytes = patches.unwrap_or(PatchPolicy::DEFAULT).min_base_bytes;
        let (content, mut kept) = patch.unwrap_or_else(|| {
            (layout::ordered_from(self.encode_whole(remover, max_bytes), min_base_bytes), Vec::new())
        });
        if let Some(policy) = patches.filter(|_| self.horizon.expired_at > stable_before_ms) {
            let used = content.as_bytes().len()
                + self
                    .versions
                    .iter()
                    .filter(|version| kept.contains(&version.dot))
                    .map(EncodedState::size)
                    .sum::<usize>();
            kept.extend(self.expired_layers_within(policy.max_total_bytes.saturating_sub(used)));
        }
        // A large write runs on its own thread, but the step that stores its result does not.
        let is_large = content.as_bytes().len() >= min_base_bytes && layout::is_collection(&content);
        let content = if is_large { content.to_layer() } else { content };
        NewState { content: Some(content), expires_at_ms: self.fully_expires_at(), kept }
    }

    /// Returns the expired layers, if they fit into `max_bytes`. Another node may have extended the key with a patch, which has
    /// none of their members.
    fn expired_layers_within(&self, max_bytes: usize) -> impl Iterator<Item = Dot> {
        let bytes: usize = self.expired_layers.iter().map(|(_, bytes)| bytes).sum();
        let fits = bytes <= max_bytes
            && self.expired_layers.len() <= MAX_EXPIRED_LAYERS
            && !planted!(CrdtDropExpiredBase);
        self.expired_layers.iter().filter(move |_| fits).map(|(dot, _)| *dot)
    }

    /// Returns `true` if the state is a collection whose entries all expire together, if at all.
    pub(crate) fn is_uniform_collection(&self) -> bool {
        let deadline = self.deadline();
        self.can_copy_entries()
            && !self.has_string_elements()
            && self.writers.iter().all(|writer| writer.observed.millis() < deadline)
    }

    /// Encodes the merged state. Takes O(n) time for n entries.
    pub(crate) fn encode(&self) -> Content {
        let largest = self.bases().iter().map(EncodedState::size).max().unwrap_or_default();
        let patched: usize = self.patches().iter().map(EncodedState::size).sum();
        let mut encoder = self.encoder(largest + patched + 64 * self.changes.len());
        for entry in self.entries(true) {
            match entry {
                Entry::Run(version, range) => encoder.copy_entries(version, range),
                Entry::Encoded(entry) => encoder.copy_entry(entry),
                Entry::Decoded(name, elements) => _ = encoder.put_entry(name, &elements),
            }
        }
        encoder.finish(self.entry_kind)
    }

    /// Starts an encoding of this state with about `entry_bytes` of entries.
    pub(crate) fn encoder(&self, entry_bytes: usize) -> Encoder<'_> {
        Encoder::new(self.horizon, &self.writers, &self.key_elements, entry_bytes + 128)
    }
}

/// Removes the versions that have no write from `end` on. Returns the dot and size of each layer among them.
fn remove_expired(versions: &mut Vec<EncodedState>, end: WriteOrigin) -> Vec<(Dot, usize)> {
    let expired = versions.extract_if(.., |version| !version.has_writes_from(end));
    expired.filter(|version| version.form != Form::Whole).map(|layer| (layer.dot, layer.size())).collect()
}

const fn last_write(writer: &Writer) -> WriteOrigin {
    WriteOrigin { timestamp: writer.observed, actor: writer.actor }
}
