//! All versions of one key.

use std::ops::Deref;

use gramme_base::planted;
use gramme_vclock::{Context, Dot, VersionSet};
use smallvec::SmallVec;

use crate::{Content, Sibling, Timestamp};

/// The siblings of a key under one causal context.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Object {
    versions: VersionSet<Sibling>,
}

impl Object {
    /// The object of a key that nobody has written.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// A state that holds one new write and what it replaces: what a coordinator sends to replicas.
    #[must_use]
    pub fn from_write(read: &Context, dot: Dot, sibling: Sibling) -> Self {
        let mut versions = VersionSet::new();
        versions.put(read, dot, sibling);
        Self { versions }
    }

    /// One of its versions alone, with its dot and nothing that it replaced.
    #[must_use]
    pub fn single_version(&self, dot: Dot) -> Self {
        let live = self.siblings().iter().filter(|(other, _)| *other == dot).cloned().collect();
        Self { versions: VersionSet::from_parts(Context::new(), live) }
    }

    /// The versions with their dots and context.
    #[must_use]
    pub const fn versions(&self) -> &VersionSet<Sibling> {
        &self.versions
    }

    /// The versions, to be changed.
    pub const fn versions_mut(&mut self) -> &mut VersionSet<Sibling> {
        &mut self.versions
    }

    /// Everything that was ever merged into it.
    #[must_use]
    pub const fn context(&self) -> &Context {
        self.versions.context()
    }

    /// The siblings with their dots, tombstones included.
    #[must_use]
    pub fn siblings(&self) -> &[(Dot, Sibling)] {
        self.versions.versions()
    }

    /// The version of this dot, if it is live.
    fn sibling(&self, dot: Dot) -> Option<&Sibling> {
        let at = self.siblings().binary_search_by_key(&dot, |(dot, _)| *dot).ok()?;
        Some(&self.siblings()[at].1)
    }

    /// Whether a live version of this dot is here that is not equal to `sibling`: one of the two has been purged.
    #[must_use]
    pub fn differs(&self, dot: Dot, sibling: &Sibling) -> bool {
        self.sibling(dot).is_some_and(|ours| ours != sibling)
    }

    /// Whether a reader finds a value: some sibling is not a tombstone.
    #[must_use]
    pub fn has_value(&self) -> bool {
        self.versions.values().any(|sibling| !sibling.is_tombstone())
    }

    /// Merges all that `other` knows. Commutative and idempotent, and associative but for touches, which give way to a delete
    /// only where both meet. What one replica has ended then ends at all.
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
        if planted!(LastWriteWins) {
            *self = self.resolve_lww(u64::MAX >> 17);
        }
    }

    /// Ends touches that have become pointless. A delete that knew the repeated value holds, whatever happened meanwhile to
    /// the value's expiry. Of several touches of one write only the one that lives longest stays, since all have the same
    /// value. All other concurrent versions stay.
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

    /// The object as a last-write-wins bucket reads it: of the siblings, which are concurrent with each other, only the one
    /// with the greatest stamp, then the latest expiry, then the greatest dot. Stamps too far ahead of `wall_millis` to be
    /// believed come last. The context stays whole, so a write after this read replaces the losers too.
    #[must_use]
    pub fn resolve_lww(&self, wall_millis: u64) -> Self {
        let is_trusted =
            |timestamp: Timestamp| planted!(TrustClock) || !timestamp.exceeds_max_skew(wall_millis);
        let lww_order = |(dot, sibling): &&(Dot, Sibling)| {
            // Of two touches of one version, which both have its stamp, the later expiry wins.
            let expires = sibling.expires_at_ms.unwrap_or(u64::MAX);
            (is_trusted(sibling.timestamp), sibling.timestamp, expires, *dot)
        };
        let Some(winner) = self.siblings().iter().max_by_key(lww_order).map(|(dot, _)| *dot) else {
            return self.clone();
        };
        self.filter_versions(|dot| *dot == winner)
    }

    /// The object with only those siblings that `is_wanted` selects. Its context stays whole.
    #[must_use]
    pub fn filter_versions(&self, predicate: impl Fn(&Dot) -> bool) -> Self {
        let mut filtered = self.clone();
        filtered.versions.retain(|dot, _| predicate(&dot));
        filtered
    }

    /// The object without its values of more than `limit` bytes, and the dots of those versions. They stay with an empty
    /// value, which gives way to the real one in any merge. The result must not be stored.
    #[must_use]
    pub fn omit_large_values(&self, limit: usize) -> (Self, Vec<Dot>) {
        let is_large = |content: &Content| content.as_bytes().len() > limit;
        let large =
            self.siblings().iter().filter(|(_, sibling)| sibling.content.as_ref().is_some_and(is_large));
        let large: Vec<_> = large.map(|(dot, sibling)| (*dot, sibling.clone())).collect();
        let mut stripped = self.clone();
        let mut dots = Vec::with_capacity(large.len());
        for (dot, sibling) in large {
            stripped.versions.replace(dot, Sibling { content: Some(Content::from_body(b"")), ..sibling });
            dots.push(dot);
        }
        (stripped, dots)
    }

    /// What a reader is shown at a time, in milliseconds since 1970: expired values are deletes.
    #[must_use]
    pub fn visible_at(mut self, millis: u64) -> Self {
        self.purge(millis);
        self
    }

    /// Drops the values that have expired at this time, in milliseconds since 1970, and returns how many. Their versions
    /// stay as tombstones with the same dots, so replicas that do this at different times are equal all the while.
    pub fn purge(&mut self, millis: u64) -> usize {
        let expired = self.siblings().iter().filter(|(_, sibling)| sibling.has_expired(millis));
        let expired: Vec<_> = expired.map(|(dot, sibling)| (*dot, sibling.clone())).collect();
        let purged = expired.len();
        for (dot, sibling) in expired {
            self.versions.replace(dot, Sibling { content: None, ..sibling });
        }
        purged
    }

    /// When the first of its values expires, in milliseconds since 1970.
    #[must_use]
    pub fn next_expiry(&self) -> Option<u64> {
        let values = self.versions.values().filter(|sibling| !sibling.is_tombstone());
        values.filter_map(|sibling| sibling.expires_at_ms).min()
    }

    /// The greatest stamp of its siblings.
    #[must_use]
    pub fn newest_timestamp(&self) -> Timestamp {
        self.versions.values().map(|sibling| sibling.timestamp).max().unwrap_or_default()
    }

    /// What is left once every replica has seen all that the object covers: its values. Tombstones go, and so does the
    /// context except for the values' own dots, since replicas refuse what they have seen replaced. For a last-write-wins
    /// bucket, call this on the [`Self::resolve_lww`]: a loser must not come back when a tombstone goes.
    #[must_use]
    pub fn after_gc(&self) -> Self {
        let values = self.siblings().iter().filter(|(_, sibling)| !sibling.is_tombstone());
        Self { versions: VersionSet::from_parts(Context::new(), values.cloned().collect()) }
    }

    /// Whether it has no version and covers nothing.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.versions.is_empty() && self.context().is_empty()
    }

    pub(crate) const fn from_versions(versions: VersionSet<Sibling>) -> Self {
        Self { versions }
    }
}

/// Of two siblings under one dot the greater one stays: the purged one, whose value is gone. Otherwise one dot names one
/// value. If that rule was broken, all replicas choose the same value.
fn conflict_order(sibling: &Sibling) -> impl Ord + '_ {
    let content = sibling.content.as_ref().map(Content::as_bytes);
    (sibling.is_purged(), sibling.expires_at_ms, sibling.timestamp, sibling.write_id, content)
}

/// What a key's digest in the hash tree covers: the live dots, tombstones included, and when each expires. Replicas with the
/// same dots hold the same values, except for those that one of them has purged, which is no difference. Raw contexts may
/// differ between replicas that agree.
#[must_use]
pub fn clock_bytes(object: &Object) -> impl Deref<Target = [u8]> {
    let mut bytes = SmallVec::<[u8; 48]>::new();
    for (dot, sibling) in object.siblings() {
        let dot = u128::from(dot.counter) << 64 | u128::from(dot.actor.0);
        bytes.extend_from_slice(&dot.to_le_bytes());
        if let Some(expires) = sibling.expires_at_ms {
            bytes.extend_from_slice(&expires.to_le_bytes());
        }
    }
    bytes
}
