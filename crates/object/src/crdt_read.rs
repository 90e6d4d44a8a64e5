//! The versions of a key with data types, taken together: what a reader is shown, and what may be forgotten.
//!
//! One version may hold the deadline, or the delete, that ends the elements of another. So no version expires or is forgotten by
//! itself: the key goes as a whole.

use gramme_base::planted;
use gramme_vclock::{Context, VersionSet};

use crate::crdt_state::{CrdtState, Kind, NEVER};
use crate::{Content, Key, Object, Sibling, Timestamp};

/// How long an expired string keeps its bytes if its key cannot be forgotten yet, in milliseconds.
const EXPIRED_VALUE_RETENTION_MS: u64 = 3_600_000;

impl Object {
    /// The join of all versions. `None` if there are none.
    pub(crate) fn merged_crdt(&self) -> Option<CrdtState> {
        let states = self.siblings().iter().map(|(dot, sibling)| CrdtState::from_sibling(dot.actor, sibling));
        states.reduce(|one, other| if planted!(CrdtNoMerge) { other } else { one.merge(other) })
    }

    /// Whether it has at most one version, and that is a string or a tombstone as in any bucket.
    pub(crate) fn is_plain(&self) -> bool {
        match self.siblings() {
            [(_, sibling)] => !sibling.content.as_ref().is_some_and(Content::is_crdt),
            siblings => siblings.is_empty(),
        }
    }

    /// The joined value at a time between `earliest` and `latest`, as the first version. `None` if it expires in between. The other
    /// versions become tombstones that end nothing: tags and conditions need their dots.
    pub(crate) fn crdt_value_at(mut self, earliest: u64, latest: u64) -> Option<Self> {
        let mut state = self.merged_crdt().unwrap_or_default();
        state.expire(if planted!(ReturnExpired) { 0 } else { earliest });
        let kind = state.kind();
        if kind.is_some() && earliest < latest && state.has_expired(latest) {
            return None;
        }
        let content =
            kind.and_then(|kind| if kind == Kind::String { state.string() } else { Some(state.encode()) });
        let expires_at_ms = kind.map(|_| state.deadline()).filter(|deadline| *deadline != NEVER);
        let placeholder = Sibling {
            timestamp: Timestamp::default(),
            write_id: 0,
            expires_at_ms: None,
            content: None,
            origin: None,
        };
        let mut visible =
            Sibling { timestamp: self.newest_timestamp(), expires_at_ms, content, ..placeholder.clone() };
        for dot in self.versions().dots().collect::<Vec<_>>() {
            self.versions_mut().replace(dot, std::mem::replace(&mut visible, placeholder.clone()));
        }
        Some(self)
    }

    /// From when on nothing is left of a key with data types, in milliseconds since 1970. 0 if nothing is left already.
    #[must_use]
    pub fn fully_expires_at(&self) -> Option<u64> {
        match self.siblings() {
            [(_, only)] if !only.is_tombstone() => only.expires_at_ms,
            _ => self.merged_crdt().map_or(Some(0), |state| state.fully_expires_at()),
        }
    }

    /// When a value of this key may be [purged](Self::purge), in milliseconds since 1970. Of data types, only a lone string is.
    #[must_use]
    pub fn purgeable_at(&self, key: &Key) -> Option<u64> {
        let expires = self.next_expiry()?;
        let is_retained = key.is_crdt() && !planted!(CrdtPurgeVersion);
        if is_retained {
            self.is_plain().then_some(expires.saturating_add(EXPIRED_VALUE_RETENTION_MS))
        } else {
            Some(expires)
        }
    }

    /// The next time after this one at which a part of this key may be purged or forgotten, in milliseconds since 1970.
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

    /// [`Self::after_gc`] for a key with data types, if all writes up to `settled` are here, in milliseconds since 1970. Several
    /// versions that matter stay as they are, until the next write makes one of them.
    #[must_use]
    pub fn gc_crdt(&self, stable_before: u64) -> Self {
        if planted!(CrdtPartialGc) {
            return self.clone().visible_at(stable_before).after_gc();
        }
        if self.fully_expires_at().is_some_and(|end| end <= stable_before) {
            return Self::new();
        }
        let mut remaining = self.siblings().to_vec();
        if remaining.len() > 1 {
            let merged = self.merged_crdt().unwrap_or_default();
            remaining.retain(|(dot, sibling)| {
                CrdtState::from_sibling(dot.actor, sibling).has_writes_after_clear(&merged)
            });
        }
        if remaining.len() > 1 {
            self.clone()
        } else {
            Self::from_versions(VersionSet::from_parts(Context::new(), remaining))
        }
    }
}
