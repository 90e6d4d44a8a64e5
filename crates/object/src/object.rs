//! Objects: all versions of one key, and how they are merged.

use std::ops::Deref;

use gramme_base::planted;
use gramme_vclock::{Context, Dot, VersionSet};
use smallvec::SmallVec;

use crate::{Content, Sibling, Timestamp};

/// The stored state of a key: its siblings and their causal context.
///
/// It is always complete, and is the only form that can be stored or used for repair. The other forms are
/// [`PartialObject`](crate::PartialObject), [`ObjectWithoutLayers`](crate::ObjectWithoutLayers),
/// [`ExcerptObject`](crate::ExcerptObject) and [`VisibleObject`](crate::VisibleObject).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Object {
    versions: VersionSet<Sibling>,
}

impl Object {
    /// Creates an empty object, the state of a key that has never been written.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates a key's state with one new version that supersedes the versions in the causal context `read`,
    /// as a coordinator sends it to replicas.
    #[must_use]
    pub fn from_write(read: &Context, dot: Dot, sibling: Sibling) -> Self {
        let mut versions = VersionSet::new();
        versions.put(read, dot, sibling);
        Self { versions }
    }

    /// Returns a copy of a key's state with only the version whose ID is `dot`, and a causal context that
    /// covers only that version.
    #[must_use]
    pub fn single_version(&self, dot: Dot) -> Self {
        let live = self.siblings().iter().filter(|(other, _)| *other == dot).cloned().collect();
        Self { versions: VersionSet::from_parts(Context::new(), live) }
    }

    /// Returns a key's concurrent versions with their dots and causal context.
    #[must_use]
    pub const fn versions(&self) -> &VersionSet<Sibling> {
        &self.versions
    }

    /// Returns a mutable reference to the versions.
    pub const fn versions_mut(&mut self) -> &mut VersionSet<Sibling> {
        &mut self.versions
    }

    /// Returns the causal context, which covers every version that was merged into the object.
    #[must_use]
    pub const fn context(&self) -> &Context {
        self.versions.context()
    }

    /// Returns a key's concurrent versions, including tombstones, each with its dot.
    #[must_use]
    pub fn siblings(&self) -> &[(Dot, Sibling)] {
        self.versions.versions()
    }

    /// Returns the key's version with the given dot, if it is stored and has not been superseded.
    #[must_use]
    pub fn sibling(&self, dot: Dot) -> Option<&Sibling> {
        let at = self.siblings().binary_search_by_key(&dot, |(dot, _)| *dot).ok()?;
        Some(&self.siblings()[at].1)
    }

    /// Returns `true` if the stored version with ID `dot` differs from `sibling`, which happens if only one
    /// copy has dropped its expired value.
    #[must_use]
    pub fn differs(&self, dot: Dot, sibling: &Sibling) -> bool {
        self.sibling(dot).is_some_and(|ours| ours != sibling)
    }

    /// Returns `true` if at least one sibling is not a tombstone.
    #[must_use]
    pub fn has_value(&self) -> bool {
        self.versions.values().any(|sibling| !sibling.is_tombstone())
    }

    /// Returns `true` if at least one sibling is neither a tombstone nor the state of an empty CRDT key.
    #[must_use]
    pub fn has_data(&self) -> bool {
        self.versions.values().any(|sibling| !sibling.is_tombstone() && !sibling.has_expired(0))
    }

    /// Merges another replica's state of the same key into this object.
    ///
    /// Merging is commutative and idempotent. It is associative except for touches: a delete cancels a
    /// concurrent touch only on a replica that holds both. The cancellation then propagates to all replicas.
    pub fn merge(&mut self, other: &Self) {
        self.versions.merge(&other.versions);
        for (dot, theirs) in other.siblings() {
            if self.differs(*dot, theirs)
                && self.sibling(*dot).is_some_and(|ours| conflict_order(ours) < conflict_order(theirs))
            {
                self.versions.replace(*dot, theirs.clone());
            }
        }
        self.drop_obsolete_touches();
        self.keep_highest_rank();
        if planted!(LastWriteWins) {
            *self = self.resolve_lww(u64::MAX >> 17);
        }
    }

    /// Removes touches if a delete cancels them or another touch of the same value expires later.
    ///
    /// A delete that observed the touched value wins, regardless of concurrent changes to the value's expiry.
    /// Several touches of one write have the same value, so only the one that expires last is kept. All other
    /// concurrent versions are kept.
    pub(crate) fn drop_obsolete_touches(&mut self) {
        let siblings = self.siblings();
        if siblings.len() < 2 || siblings.iter().all(|(_, sibling)| sibling.origin.is_none()) {
            return;
        }
        let is_obsolete = |(dot, touch): &&(Dot, Sibling)| {
            siblings
                .iter()
                .any(|(other, by)| by.cancels_touch(touch) || by.expires_later_than(touch, *other > *dot))
        };
        let obsolete: Vec<Dot> = siblings.iter().filter(is_obsolete).map(|(dot, _)| *dot).collect();
        if !obsolete.is_empty() && !planted!(TouchUndoesDelete) {
            self.versions.retain(|dot, _| !obsolete.contains(&dot));
        }
    }

    /// Resolves siblings by last-write-wins and returns an object with only the winning version.
    ///
    /// Siblings are ordered by timestamp, then expiry, then dot. Timestamps that exceed the maximum clock
    /// skew relative to `wall_millis` rank lowest. The full context is kept, so a write after this read also
    /// supersedes the losing versions.
    #[must_use]
    pub fn resolve_lww(&self, wall_millis: u64) -> Self {
        let is_trusted =
            |timestamp: Timestamp| planted!(TrustClock) || !timestamp.exceeds_max_skew(wall_millis);
        let lww_order = |(dot, sibling): &&(Dot, Sibling)| {
            // Two touches of one version have the same timestamp, so the later expiry wins.
            let expires = sibling.expires_at_ms.unwrap_or(u64::MAX);
            (is_trusted(sibling.timestamp), sibling.timestamp, expires, *dot)
        };
        let Some(winner) = self.siblings().iter().max_by_key(lww_order).map(|(dot, _)| *dot) else {
            return self.clone();
        };
        self.filter_versions(|dot| *dot == winner)
    }

    /// Returns a copy of a key's state with only the siblings whose dots match `predicate`. The full context
    /// is kept.
    #[must_use]
    pub fn filter_versions(&self, predicate: impl Fn(&Dot) -> bool) -> Self {
        let mut filtered = self.clone();
        filtered.versions.retain(|dot, _| predicate(&dot));
        filtered
    }

    /// Returns the object after a [purge](Self::purge) at `millis` (Unix milliseconds).
    #[must_use]
    pub fn purged_at(mut self, millis: u64) -> Self {
        self.purge(millis);
        self
    }

    /// Drops the values that have expired at `millis` (Unix milliseconds) and returns their number.
    ///
    /// Their versions remain as tombstones with the same dots, so replicas that purge at different times
    /// still compare equal.
    pub fn purge(&mut self, millis: u64) -> usize {
        let expired = self.siblings().iter().filter(|(_, sibling)| sibling.has_expired(millis));
        let expired: Vec<_> = expired.map(|(dot, sibling)| (*dot, sibling.clone())).collect();
        let purged = expired.len();
        for (dot, sibling) in expired {
            self.versions.replace(dot, Sibling { content: None, ..sibling });
        }
        purged
    }

    /// Drops the values of all versions of a CRDT key that has expired as a whole, leaving tombstones.
    ///
    /// Unlike [`Self::purge`], this includes a base whose own expiry a patch has replaced.
    pub fn purge_all(&mut self) {
        for (dot, sibling) in self.siblings().to_vec() {
            self.versions.replace(dot, Sibling { content: None, ..sibling });
        }
    }

    /// Returns the earliest expiry time of the object's values, in Unix milliseconds.
    #[must_use]
    pub fn next_expiry(&self) -> Option<u64> {
        let values = self.versions.values().filter(|sibling| !sibling.is_tombstone());
        values.filter_map(|sibling| sibling.expires_at_ms).min()
    }

    /// Returns the highest timestamp among the siblings.
    #[must_use]
    pub fn newest_timestamp(&self) -> Timestamp {
        self.versions.values().map(|sibling| sibling.timestamp).max().unwrap_or_default()
    }

    /// Returns a key's state without its tombstones and causal history, which is safe once every replica has
    /// seen its whole causal context.
    ///
    /// Tombstones are removed and the context shrinks to the dots of the remaining values, because replicas
    /// reject versions that they have seen superseded. For a last-write-wins bucket, call this on the result
    /// of [`Self::resolve_lww`], so that a losing version cannot reappear when a tombstone is removed.
    #[must_use]
    pub fn after_gc(&self) -> Self {
        let values = self.siblings().iter().filter(|(_, sibling)| !sibling.is_tombstone());
        Self { versions: VersionSet::from_parts(Context::new(), values.cloned().collect()) }
    }

    /// Returns `true` if the object has no versions and an empty context.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.versions.is_empty() && self.context().is_empty()
    }

    pub(crate) const fn from_versions(versions: VersionSet<Sibling>) -> Self {
        Self { versions }
    }
}

/// Returns the sort key that decides which of two differing copies of the same version a merge keeps. The
/// greater sibling wins.
///
/// A purged sibling wins over an unpurged one, unless that is a CRDT state: the replica that purged it may have
/// missed a concurrent write that extends its expiry. Otherwise a dot identifies exactly one value, but if that
/// invariant is violated, all replicas still choose the same value.
fn conflict_order(sibling: &Sibling) -> impl Ord + '_ {
    let content = sibling.content.as_ref().map(Content::as_bytes);
    let is_crdt = sibling.content.as_ref().is_some_and(Content::is_crdt);
    (is_crdt, content.is_none(), sibling.expires_at_ms, sibling.timestamp, sibling.write_id, content)
}

/// Returns the input to a key's Merkle digest: the dots and expiry times of its current versions, including
/// tombstones.
///
/// Replicas with the same dots hold the same values, except for purged values, which do not count as a
/// difference. Contexts are excluded because they can differ between replicas that agree.
#[must_use]
pub fn clock_bytes(object: &Object) -> impl Deref<Target = [u8]> {
    let mut bytes = SmallVec::<u8, 48>::new();
    for (dot, sibling) in object.siblings() {
        let dot = u128::from(dot.counter) << 64 | u128::from(dot.actor.0);
        bytes.extend_from_slice_copy(&dot.to_le_bytes());
        if let Some(expires) = sibling.expires_at_ms {
            bytes.extend_from_slice_copy(&expires.to_le_bytes());
        }
    }
    bytes
}

#[cfg(test)]
mod tests {
    use gramme_vclock::Actor;

    use super::*;

    #[test]
    fn merge_restores_only_purged_crdt_state() {
        let plain = Content::from_body(b"v");
        for (content, is_restored) in [(plain.clone().marked_as_crdt(), true), (plain, false)] {
            let sibling = Sibling {
                timestamp: Timestamp::default(),
                write_id: 1,
                expires_at_ms: Some(5),
                content: Some(content),
                origin: None,
                strict: None,
            };
            let whole = Object::from_write(&Context::new(), Dot::new(Actor(1), 1), sibling);
            let mut purged = whole.clone();
            assert_eq!(purged.purge(5), 1);
            for (mut ours, theirs) in [(whole.clone(), &purged), (purged.clone(), &whole)] {
                ours.merge(theirs);
                assert_eq!(ours.has_value(), is_restored);
            }
        }
    }
}
