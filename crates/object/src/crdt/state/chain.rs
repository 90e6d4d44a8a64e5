//! Arranges the versions of a collection as a chain of layers, and adds a write's changes as a further layer.
//!
//! See [`crate::crdt::patch`] for the design. The reads within a write use the same mechanism: its changes so far become
//! private layers, so that a script's loop over a collection does not take quadratic time.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use gramme_base::planted;
use gramme_vclock::{Actor, Dot};

use super::{CrdtState, Entry, last_write};
use crate::Content;
use crate::crdt::element::{Element, ElementValue, WriteOrigin, Writer, is_present};
use crate::crdt::layers::{self, Layers};
use crate::crdt::layout::{self, EncodedState, Encoder, Form};
use crate::crdt::patch::PatchPolicy;

/// The number of patches beyond which a write absorbs them whatever their size.
const MAX_PATCHES: usize = 12;
/// The number of removed bytes that a base may always keep.
pub(super) const MIN_RELEASED_BYTES: usize = 4 << 10;
/// The numbers of changes that a command may have to visit, before and after the write's first read.
const MAX_CHANGES_WITHOUT_VIEW: usize = 512;
const MAX_STALE_NAMES: usize = 64;

/// The layers on which the reads within a write run.
#[derive(Clone, Debug)]
pub(super) struct View {
    layers: Layers,
    /// The number of layers that private ones do not absorb.
    fixed: usize,
    /// The names whose changes the layers lack.
    pub(super) stale: BTreeSet<Bytes>,
}

/// The versions that a new patch supersedes.
struct Absorption<'a> {
    /// The number of the chain's layers that remain.
    kept: usize,
    loose: Vec<&'a EncodedState>,
    /// The estimated size of the new patch's entries.
    bytes: usize,
}

/// Moves the largest chain between the other bases and the other patches, and returns its indexes. `versions` must have
/// the bases first.
pub(super) fn arrange(versions: &mut Vec<EncodedState>) -> Range<usize> {
    if let [only] = &versions[..] {
        return 0..usize::from(only.form == Form::Base);
    }
    let parents: Vec<Option<usize>> =
        versions.iter().map(|patch| versions.iter().position(|version| patch.rests_on(version))).collect();
    // The limit ends a cycle of parents, which no write creates.
    let descend = |top| std::iter::successors(Some(top), |index| parents[*index]).take(parents.len());
    let has_base = |top: &usize| descend(*top).any(|index| versions[index].form == Form::Base);
    let size = |top: &usize| descend(*top).map(|index| versions[index].size()).sum::<usize>();
    let Some(top) = (0..versions.len()).filter(has_base).max_by_key(size) else { return 0..0 };
    let mut others: Vec<_> = versions.drain(..).map(Some).collect();
    let chain: Vec<_> = descend(top).filter_map(|index| others[index].take()).collect();
    versions.extend(others.into_iter().flatten());
    let start = versions.partition_point(|version| !version.is_patch());
    let end = start + chain.len();
    versions.splice(start..start, chain.into_iter().rev());
    if planted!(PatchChainByTime) {
        versions[start + 1..].sort_by_key(|patch| patch.writers.iter().map(last_write).max());
        return start..versions.len();
    }
    start..end
}

/// Returns the approximate size of an entry in a patch.
fn estimated_bytes(name: &[u8], elements: &[Element]) -> usize {
    let value_bytes = |element: &Element| match &element.value {
        ElementValue::Field(value) => value.len(),
        _ => 0,
    };
    32 + name.len() + elements.iter().map(|element| 20 + value_bytes(element)).sum::<usize>()
}

fn with_mark(mut elements: Vec<Element>, origin: WriteOrigin) -> Vec<Element> {
    elements.push(Element::new(origin, ElementValue::Mark));
    elements
}

impl CrdtState {
    /// Returns the chain, or `None` if there is none or a delete, an expiry or another data type affects its entries.
    fn chain(&self) -> Option<&[EncodedState]> {
        let has_same_kind = |version: &EncodedState| version.kind == Some(self.entry_kind);
        (!self.chain.is_empty() && self.can_copy_entries() && self.versions.iter().all(has_same_kind))
            .then(|| &self.versions[self.chain.clone()])
    }

    /// Returns the chain if there is no other base. Its topmost entries then need no merging, unless a loose patch has them.
    pub(super) fn only_chain(&self) -> Option<&[EncodedState]> {
        self.chain().filter(|_| self.chain.start == 0)
    }

    /// Returns the patches outside the chain, which must exist.
    fn loose(&self) -> &[EncodedState] {
        &self.versions[self.chain.end..]
    }

    /// Returns the size of the versions outside the chain, in bytes.
    pub(crate) fn concurrent_bytes(&self) -> usize {
        self.size() - self.chain().into_iter().flatten().map(EncodedState::size).sum::<usize>()
    }

    /// Returns the number of entries in all versions.
    pub(crate) fn stored_entries(&self) -> usize {
        self.versions.iter().map(EncodedState::len).sum()
    }

    /// Returns the number of stored entries that [`Self::layers`] has to merge.
    pub(crate) fn unmerged_entries(&self) -> usize {
        match self.only_chain() {
            Some(_) => self.loose().iter().map(EncodedState::len).sum(),
            None => self.stored_entries(),
        }
    }

    /// Returns `true` if there is a field or member. Avoids walking over the removed ones, which can be thousands.
    pub(super) fn has_entries(&self) -> bool {
        if let Some(View { layers, stale, .. }) = self.view.as_deref() {
            return layers.len() > stale.len()
                || stale.iter().any(|name| is_present(&self.changes[name]))
                || layers.len() > stale.iter().filter_map(|name| layers.find(name)).count();
        }
        let top = self.only_chain().and_then(<[_]>::last);
        top.is_some_and(|top| top.totals().length as usize > self.unmerged_entries() + self.changes.len())
            || self.changes.values().any(|elements| is_present(elements))
            || self.versions.first().is_some_and(EncodedState::is_excerpt)
            || self.entries(true).any(|entry| match entry {
                Entry::Run(version, mut range) => {
                    version.totals().length > 0
                        && range.any(|index| version.entry(index).is_some_and(layout::is_member))
                }
                Entry::Encoded(entry) => layout::is_member(entry),
                Entry::Decoded(_, elements) => is_present(&elements),
            })
    }

    /// Limits the number of changes that the next command of `writer` has to visit.
    pub(crate) fn prepare_command(&mut self, writer: Writer) {
        let has_many = match &self.view {
            Some(view) => view.stale.len() > MAX_STALE_NAMES,
            None => self.changes.len() > MAX_CHANGES_WITHOUT_VIEW,
        };
        if has_many {
            self.layers(Some(writer));
        }
    }

    /// Returns the merged entries, including the changes that `writer` has made.
    ///
    /// Takes O(log² n) amortized time for each new change, and once for each of the [`Self::unmerged_entries`].
    pub(crate) fn layers(&mut self, writer: Option<Writer>) -> Layers {
        if self.changes.is_empty() && self.only_chain().is_some() && self.loose().is_empty()
            || self.has_entries_of_one_version()
        {
            return Layers(self.versions.clone());
        }
        // A read must not make its writer part of the state.
        let writers = self.writers.clone();
        if let Some(writer) = writer {
            self.observe(writer);
        }
        let mut view = self.view.take().unwrap_or_else(|| Box::new(self.new_view()));
        if !view.stale.is_empty() {
            self.update_view(&mut view);
        }
        self.writers = writers;
        self.view.insert(view).layers.clone()
    }

    fn new_view(&self) -> View {
        let Some(chain) = self.only_chain() else {
            let whole = layout::ordered_from(self.encode(), PatchPolicy::DEFAULT.min_base_bytes);
            let layers = Layers(Vec::from_iter(EncodedState::from_content(&whole)));
            return View { layers, fixed: 1, stale: BTreeSet::new() };
        };
        let mut stale: BTreeSet<Bytes> = self.changes.keys().cloned().collect();
        for patch in self.loose().iter().filter(|_| !planted!(PatchIgnoreLoose)) {
            stale.extend(patch.names().map(|name| patch.share(name)));
        }
        View { layers: Layers(chain.to_vec()), fixed: chain.len(), stale }
    }

    fn update_view(&self, view: &mut View) {
        let stale = std::mem::take(&mut view.stale);
        if !view.layers.is_ordered() {
            let small = Self {
                writers: self.writers.clone(),
                entry_kind: self.entry_kind,
                versions: std::mem::take(&mut view.layers.0),
                changes: stale.iter().map(|name| (name.clone(), self.stored_elements(name))).collect(),
                horizon: self.horizon,
                ..Self::cleared(self.horizon.deleted)
            };
            *view = small.new_view();
            return;
        }
        // The marks of a private layer are never merged, so any writer will do.
        let origin = last_write(&self.writers[0]);
        let updates: BTreeMap<_, _> =
            stale.iter().map(|name| (&name[..], with_mark(self.stored_elements(name), origin))).collect();
        let mut bytes: usize = updates.iter().map(|(name, elements)| estimated_bytes(name, elements)).sum();
        let chain = &mut view.layers.0;
        let mut kept = chain.len();
        while kept > view.fixed && PatchPolicy::DEFAULT.absorbs(bytes, chain[kept - 1].entry_bytes()) {
            kept -= 1;
            bytes += chain[kept].entry_bytes();
        }
        let patch = layers::encode_patch(self.encoder(bytes), self.entry_kind, chain, kept, &updates);
        chain.splice(kept.., EncodedState::from_content(&patch));
    }

    /// Returns the approximate size of the stored entries that the write's new version has to include.
    pub(crate) fn rewritten_bytes(&self, policy: Option<PatchPolicy>) -> usize {
        match policy.and_then(|policy| self.absorption(policy)) {
            Some(absorption) => absorption.bytes,
            None => self.versions.iter().map(EncodedState::entry_bytes).sum(),
        }
    }

    /// Chooses the versions that the write's patch absorbs, or returns `None` if the write must fold.
    fn absorption(&self, policy: PatchPolicy) -> Option<Absorption<'_>> {
        let chain = if policy.leads { self.only_chain()? } else { self.chain()? };
        let mut bytes: usize =
            self.changes.iter().map(|(name, elements)| estimated_bytes(name, elements)).sum();
        // A merge can exceed the size limit. Its base still gets room for patches, or every removal would fold.
        let limit = policy.max_total_bytes;
        let max_bytes = (chain[0].size() + limit / 32).clamp(limit, 3 * limit);
        // Concurrent folds need another fold. The leader therefore reaches each limit first, and the others leave the
        // concurrent versions to it for as long as the key fits in a message.
        let is_too_large = match policy.leads {
            true => self.size() + bytes > max_bytes - limit / 64,
            false => self.size() + bytes > (max_bytes + self.concurrent_bytes()).min(3 * limit),
        };
        if is_too_large || self.kind() != Some(self.entry_kind) {
            return None;
        }
        // Removals are small, and would otherwise never release large values.
        let base_bytes = chain[0].totals().bytes as usize;
        let replaced = self.changes.keys().filter_map(|name| layers::find(chain, name));
        let replaced_bytes: usize = replaced.map(|member| member.entry.len()).sum();
        let live_bytes = (chain.last()?.totals().bytes as usize + bytes).saturating_sub(replaced_bytes);
        let max_removed_bytes = if policy.leads { base_bytes / 4 } else { base_bytes / 3 };
        if base_bytes.saturating_sub(live_bytes) > max_removed_bytes.max(MIN_RELEASED_BYTES) {
            return None;
        }
        let mut patches = self.patches().len();
        let mut try_absorb = |layer: &EncodedState, is_required: bool| {
            // Otherwise a small top layer would collect the writers of all runs that have changed its members.
            let has_costly_writers = layer.is_patch() && layer.writers.len() > policy.max_repeated_writers;
            let layer_bytes = layer.entry_bytes() + if has_costly_writers { layer.writer_bytes() } else { 0 };
            let is_absorbed = is_required || patches >= MAX_PATCHES || policy.absorbs(bytes, layer_bytes);
            if is_absorbed {
                bytes += layer_bytes;
                patches -= usize::from(layer.is_patch());
            }
            is_absorbed
        };
        let mut loose: Vec<_> = self.loose().iter().collect();
        loose.sort_by_key(|patch| patch.entry_bytes());
        loose.retain(|patch| try_absorb(patch, policy.leads));
        let kept = 1 + chain.iter().rposition(|layer| !try_absorb(layer, false))?;
        Some(Absorption { kept, loose, bytes })
    }

    /// Encodes the changes of the write at `origin` as a patch, and returns it with the versions that it does not
    /// supersede. Returns `None` if the write must fold.
    pub(super) fn encode_patch(
        &self,
        origin: WriteOrigin,
        policy: PatchPolicy,
    ) -> Option<(Content, Vec<Dot>)> {
        let Absorption { kept, loose, bytes } = self.absorption(policy)?;
        let chain = self.chain()?;
        let absorbed = &chain[kept..];
        let is_contested = |name: &&[u8]| {
            (self.bases().len() > 1 || self.loose().iter().any(|patch| patch.find(name).is_some()))
                && !planted!(PatchCopyAbsorbed)
        };
        let contested: BTreeSet<&[u8]> =
            absorbed.iter().flat_map(EncodedState::names).filter(is_contested).collect();
        let concurrent =
            loose.iter().flat_map(|patch| patch.names()).filter(|_| !planted!(PatchDropConcurrentMark));
        let mut updates = BTreeMap::new();
        for name in concurrent.chain(contested.iter().copied()) {
            let mut elements = self.merge_entry(name);
            elements.sort_by_key(Element::is_mark);
            // A base that has observed a mark has removed it, and includes the change. It may not be the chain's base.
            if elements.last().is_some_and(Element::is_mark) {
                updates.insert(name, elements);
            } else if contested.contains(name) {
                updates.insert(name, with_mark(elements, origin));
            }
        }
        for (name, elements) in &self.changes {
            let is_dropped = planted!(PatchForgetRemoval)
                || planted!(PatchDropUnbasedRemoval) && chain[0].find(name).is_none();
            if !(is_dropped && elements.is_empty()) {
                updates.insert(name, with_mark(elements.clone(), origin));
            }
        }
        let listed = (self.writers.len() > policy.max_repeated_writers).then(|| {
            let superseded = absorbed.iter().chain(loose.iter().copied());
            self.listed_writers(origin.actor, &chain[kept - 1], superseded, &updates)
        });
        let encoder =
            Encoder::listing(self.horizon, &self.writers, listed.as_deref(), &self.key_elements, bytes + 128);
        let patch = layers::encode_patch(encoder, self.entry_kind, chain, kept, &updates);
        let is_superseded = |version: &EncodedState| {
            absorbed.iter().chain(loose.iter().copied()).any(|other| other.dot == version.dot)
                || planted!(PatchKeepOnlyBases) && version.is_patch()
        };
        let remaining = self.versions.iter().filter(|version| !is_superseded(version));
        Some((patch, remaining.map(|version| version.dot).collect()))
    }

    /// Returns the indexes of the writers that a patch by `actor` on `parent` must list.
    ///
    /// A concurrent fold may supersede the layers beneath the patch. The patch must then still show that it has observed
    /// each element that it has removed, and each element that the `superseded` patches have removed.
    fn listed_writers<'a>(
        &self,
        actor: Actor,
        parent: &EncodedState,
        superseded: impl Iterator<Item = &'a EncodedState>,
        updates: &BTreeMap<&[u8], Vec<Element>>,
    ) -> Vec<usize> {
        let inherited = superseded.flat_map(|patch| &patch.writers);
        let mut actors: BTreeSet<Actor> = inherited.map(|writer| writer.actor).chain([actor]).collect();
        // All other elements of the patch come from one of the versions.
        for version in &self.versions {
            let entries = updates.keys().filter_map(|name| version.find(name));
            actors.extend(
                entries.flat_map(|entry| version.elements(entry)).flat_map(|element| element.actors()),
            );
            actors.extend(version.key_elements.iter().flat_map(Element::actors));
        }
        let is_listed =
            |index: &usize| *index >= parent.total_writers() || actors.contains(&self.writers[*index].actor);
        (0..self.writers.len()).filter(is_listed).collect()
    }

    /// Returns `true` if the layers give the same members and ranks as merging every entry.
    pub(crate) fn has_consistent_order(&mut self) -> bool {
        let mut encoder = self.encoder(0);
        for (name, elements) in self.decoded_entries() {
            encoder.put_entry(name, &elements);
        }
        let merged = Layers(Vec::from_iter(EncodedState::from_content(&encoder.finish(self.entry_kind))));
        let layers = self.layers(None);
        let [expected, found] = [&merged, &layers].map(|layers| {
            Vec::from_iter(
                layers.range(0..usize::MAX).into_iter().map(|member| (member.position(), member.value())),
            )
        });
        let mut ranks = expected.iter().enumerate();
        layers.totals() == merged.totals()
            && found == expected
            && ranks.all(|(rank, (position, _))| layers.rank(position.name) == Some((rank, position.score)))
    }
}
