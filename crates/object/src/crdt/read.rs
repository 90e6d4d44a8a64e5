//! Merges the siblings of a CRDT key for reads, and decides when the key can be garbage-collected.
//!
//! One version may hold the deadline or delete that removes the elements of another. Versions therefore never
//! expire or get collected individually, only the key as a whole.

use gramme_base::planted;
use gramme_vclock::{Context, Dot, VersionSet};

use crate::crdt::element::{Kind, NEVER};
use crate::crdt::horizon::Horizon;
use crate::crdt::layout::{EncodedState, hidden_bytes, is_collection, live_bytes};
use crate::crdt::state::CrdtState;
use crate::{Content, Key, Object, Sibling, VisibleObject};

/// How long an expired string's bytes are retained if its key cannot be garbage-collected yet, in
/// milliseconds.
const EXPIRED_VALUE_RETENTION_MS: u64 = 3_600_000;
/// The time after its last write for which a writer counts as active, in milliseconds.
const MAX_SILENCE_MS: u64 = 1_000;
/// The rate at which the layers of an active writer are expected to arrive.
const SLOW_LINK_BYTES_PER_MS: u64 = 250;

impl Object {
    /// Returns the merged CRDT state of all versions, or `None` if there are no versions.
    pub(crate) fn merged_crdt(&self) -> Option<CrdtState> {
        let skipped = if planted!(CrdtNoMerge) { self.siblings().len().saturating_sub(1) } else { 0 };
        CrdtState::merge(self.crdt_versions().skip(skipped).collect())
    }

    fn crdt_versions(&self) -> impl Iterator<Item = EncodedState> {
        self.siblings().iter().map(|(dot, sibling)| EncodedState::from_sibling(*dot, sibling))
    }

    /// Returns `true` if the object has no version, or a single plain (non-CRDT) value or tombstone.
    pub(crate) fn is_plain(&self) -> bool {
        match self.siblings() {
            [(_, sibling)] => !sibling.content.as_ref().is_some_and(Content::is_crdt),
            siblings => siblings.is_empty(),
        }
    }

    /// Returns the size in bytes to which the limit on a hash, set or sorted set applies, or 0 for other values.
    ///
    /// This excludes replaced entries. Of concurrent versions, the largest counts. The time does not depend on the size.
    #[must_use]
    pub fn collection_bytes(&self) -> usize {
        if let [(_, only)] = self.siblings() {
            return only.content.as_ref().filter(|content| is_collection(content)).map_or(0, live_bytes);
        }
        self.max_of_top_layers(EncodedState::live_bytes).unwrap_or(0)
    }

    /// Returns [`Self::collection_bytes`] plus the size of the removed entries that a whole version would also have to copy.
    #[must_use]
    pub fn whole_version_bytes(&self) -> usize {
        let contents = self.siblings().iter().filter_map(|(_, sibling)| sibling.content.as_ref());
        self.collection_bytes() + contents.map(hidden_bytes).max().unwrap_or(0)
    }

    /// Returns `true` if a write needs [`stable_before_ms`](crate::CommandContext::stable_before_ms), because the key is new, or
    /// may have expired layers or hidden entries.
    #[must_use]
    pub fn needs_stable_time(&self) -> bool {
        !matches!(self.siblings(), [(_, only)] if only.content.as_ref().is_none_or(|content| hidden_bytes(content) == 0))
    }

    /// Returns the number of members of a collection, in the way of [`Self::collection_bytes`], or `None` for other values.
    #[must_use]
    pub fn collection_len(&self) -> Option<usize> {
        self.max_of_top_layers(|layer| layer.totals().length as usize)
    }

    fn max_of_top_layers(&self, measure: fn(&EncodedState) -> usize) -> Option<usize> {
        let is_layer = |(_, sibling): &&(Dot, Sibling)| sibling.content.as_ref().is_some_and(is_collection);
        let layers = self.siblings().iter().filter(is_layer);
        let layers: Vec<_> = layers.map(|(dot, sibling)| EncodedState::from_sibling(*dot, sibling)).collect();
        let tops = layers.iter().filter(|layer| !layers.iter().any(|other| other.rests_on(layer)));
        tops.map(measure).max()
    }

    /// Returns the IDs of the nodes that may still be writing a CRDT key at `now_ms` (Unix milliseconds).
    ///
    /// A writer's later patches wait until its large layers have arrived, so it stays active for longer if there are any.
    /// It also stays active while its writes `are_late`.
    #[must_use]
    pub fn active_writers(&self, now_ms: u64, are_late: impl Fn(u64) -> bool) -> Vec<u64> {
        let Some(state) = self.merged_crdt() else { return Vec::new() };
        let silence_ms = MAX_SILENCE_MS + state.concurrent_bytes() as u64 / SLOW_LINK_BYTES_PER_MS;
        let active = state
            .writers()
            .iter()
            .filter(|writer| writer.observed.millis() + silence_ms > now_ms || are_late(writer.node));
        active.map(|writer| writer.node).collect()
    }

    /// Returns `true` unless the layers of a collection give another size or other ranks than a full merge. Takes
    /// O(n log² n) time, and is meant for tests.
    #[must_use]
    pub fn has_consistent_order(&self) -> bool {
        !self.has_patch() || self.merged_crdt().is_none_or(|mut state| state.has_consistent_order())
    }

    /// Returns the size of the data that clients have stored in the key, without CRDT metadata. Takes O(n) time.
    ///
    /// Each value, field name and member counts as at least 64 bytes, so that the size of a number is constant.
    #[must_use]
    pub fn data_bytes(&self) -> usize {
        let round_up = |bytes: usize| bytes.max(64);
        let contents = self.siblings().iter().filter_map(|(_, sibling)| sibling.content.as_ref());
        match contents.clone().any(Content::is_crdt) {
            true => self.merged_crdt().map_or(0, |state| state.data_lengths().map(round_up).sum()),
            false => contents.map(|content| round_up(content.as_bytes().len())).sum(),
        }
    }

    /// Returns a CRDT key as a reader sees it, merged into one value, or `None` if that value expires between
    /// `earliest` and `latest`.
    pub(crate) fn crdt_value_at(self, earliest: u64, latest: u64) -> Option<VisibleObject> {
        let Some(mut state) = self.merged_crdt() else { return Some(VisibleObject::new(self)) };
        let expired_for_ms = earliest.checked_sub(state.deadline());
        state.expire(if planted!(ReturnExpired) { 0 } else { earliest });
        let kind = state.kind();
        if kind.is_some() && earliest < latest && state.has_expired(latest) {
            return None;
        }
        let version = Sibling {
            timestamp: self.newest_timestamp(),
            write_id: 0,
            expires_at_ms: kind.map(|_| state.deadline()).filter(|deadline| *deadline != NEVER),
            content: None,
            origin: None,
            strict: self.versions().values().find_map(|sibling| sibling.strict.clone()),
        };
        let content = match (kind, self.siblings()) {
            (None, _) => None,
            (Some(Kind::String), _) => state.string(),
            (_, [(_, only)]) if state.has_entries_of_one_version() => only.content.clone(),
            _ => {
                return Some(
                    VisibleObject::from_merged(self, state, version).with_expired_for_ms(expired_for_ms),
                );
            }
        };
        Some(
            VisibleObject::new(self.collapse(|_| Sibling { content, ..version }))
                .with_expired_for_ms(expired_for_ms),
        )
    }

    /// Returns the time at which all of a CRDT key's data has expired, in Unix milliseconds, or 0 if it is
    /// already empty.
    #[must_use]
    pub fn fully_expires_at(&self) -> Option<u64> {
        match self.siblings() {
            [(_, only)] if !only.is_tombstone() && !only.is_patch() => only.expires_at_ms,
            _ => self.merged_crdt().map_or(Some(0), |state| state.fully_expires_at()),
        }
    }

    /// Returns the time from which the bytes of a key's next expiring value may be dropped from storage, in
    /// Unix milliseconds.
    ///
    /// A CRDT key is purged only if its single version is a plain string, unless an owner is low on disk space.
    /// A strict key is never purged, because only its proposer decides that it has expired.
    #[must_use]
    pub fn purgeable_at(&self, key: &Key) -> Option<u64> {
        let expires = self.next_expiry().filter(|_| !key.is_strict() || planted!(StrictPurgeByClock))?;
        let is_retained = key.is_crdt() && !key.is_strict() && !planted!(CrdtPurgeVersion);
        if is_retained {
            self.is_plain().then_some(expires.saturating_add(EXPIRED_VALUE_RETENTION_MS))
        } else {
            Some(expires)
        }
    }

    /// Returns `true` if a merge can restore a purged value, even with a replica that has the same versions and therefore the
    /// same digest. Only CRDT merges do.
    #[must_use]
    pub fn is_restorable(&self, key: &Key) -> bool {
        self.siblings().iter().any(|(_, sibling)| sibling.is_purged()) && key.is_crdt()
    }

    /// Returns the first time after `after` at which a key's expired data may be dropped or
    /// garbage-collected, in Unix milliseconds.
    #[must_use]
    pub fn next_purge_at(&self, key: &Key, after: u64) -> Option<u64> {
        if key.is_crdt() {
            return [self.fully_expires_at(), self.purgeable_at(key)]
                .into_iter()
                .flatten()
                .filter(|at| *at > after)
                .min();
        }
        let values = self.versions().values().filter(|sibling| !sibling.is_tombstone());
        values.filter_map(|sibling| sibling.expires_at_ms).filter(|at| *at > after).min()
    }

    /// Returns the state of a CRDT key after tombstone garbage collection, which is empty if all its data was
    /// deleted or expired by `stable_before`.
    ///
    /// All writes up to `stable_before` (in Unix milliseconds) must have been received. If several versions
    /// still contribute to the value, they are kept until the next write merges them. The context shrinks to their dots.
    #[must_use]
    pub fn gc_crdt(&self, stable_before: u64) -> Self {
        if planted!(CrdtPartialGc) {
            return self.clone().purged_at(stable_before).after_gc();
        }
        if self.fully_expires_at().is_some_and(|end| end <= stable_before) {
            return Self::new();
        }
        let mut remaining = self.siblings().to_vec();
        if remaining.len() > 1
            && let Some(horizon) = Horizon::merge(&Vec::from_iter(self.crdt_versions()))
        {
            let end = if horizon.expired_at <= stable_before { horizon.all() } else { horizon.overwritten };
            remaining.retain(|(dot, sibling)| EncodedState::from_sibling(*dot, sibling).has_writes_from(end));
        }
        let kept = if remaining.len() > 1 { self.siblings().to_vec() } else { remaining };
        Self::from_versions(VersionSet::from_parts(Context::new(), kept))
    }
}
