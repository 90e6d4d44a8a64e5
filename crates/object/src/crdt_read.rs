//! The versions of a key with data types, taken together: what a reader is shown, and what may be forgotten.
//!
//! One version may hold the deadline, or the delete, that ends the elements of another. So no version expires or is forgotten by
//! itself: the key goes as a whole.

use gramme_base::planted;
use gramme_vclock::{Context, VersionSet};

use crate::crdt_state::{Kind, NEVER, Table};
use crate::{Content, Key, Object, Sibling, Stamp};

/// How long an expired string keeps its bytes if its key cannot be forgotten yet, in milliseconds.
const KEPT: u64 = 3_600_000;

impl Object {
    /// The join of all versions. `None` if there are none.
    pub(crate) fn table(&self) -> Option<Table> {
        let tables = self.siblings().iter().map(|(dot, sibling)| Table::of(dot.actor, sibling));
        tables.reduce(|one, other| if planted!(TableNoJoin) { other } else { one.join(other) })
    }

    /// Whether it has at most one version, and that is a string or a tombstone as in any bucket.
    pub(crate) fn is_plain(&self) -> bool {
        match self.siblings() {
            [(_, sibling)] => !sibling.content.as_ref().is_some_and(Content::is_table),
            siblings => siblings.is_empty(),
        }
    }

    /// The joined value at a time between `earliest` and `latest`, as the first version. `None` if it expires in between. The other
    /// versions become tombstones that end nothing: tags and conditions need their dots.
    pub(crate) fn joined(mut self, earliest: u64, latest: u64) -> Option<Self> {
        let mut table = self.table().unwrap_or_default();
        table.pass(if planted!(ShowExpired) { 0 } else { earliest });
        let kind = table.kind();
        if kind.is_some() && earliest < latest && table.has_lapsed(latest) {
            return None;
        }
        let content =
            kind.and_then(|kind| if kind == Kind::String { table.string() } else { Some(table.encode()) });
        let expires = kind.map(|_| table.deadline()).filter(|deadline| *deadline != NEVER);
        let hollow =
            Sibling { stamp: Stamp::default(), write_id: 0, expires: None, content: None, past: None };
        let mut shown = Sibling { stamp: self.newest_stamp(), expires, content, ..hollow.clone() };
        for dot in self.versions().dots().collect::<Vec<_>>() {
            self.versions_mut().replace(dot, std::mem::replace(&mut shown, hollow.clone()));
        }
        Some(self)
    }

    /// From when on nothing is left of a key with data types, in milliseconds since 1970. 0 if nothing is left already.
    #[must_use]
    pub fn end(&self) -> Option<u64> {
        match self.siblings() {
            [(_, only)] if !only.is_tombstone() => only.expires,
            _ => self.table().map_or(Some(0), |table| table.end()),
        }
    }

    /// When a value of this key may be [purged](Self::purge), in milliseconds since 1970. Of data types, only a lone string is.
    #[must_use]
    pub fn purged_at(&self, key: &Key) -> Option<u64> {
        let expires = self.next_expiry()?;
        let is_kept = key.has_data_types() && !planted!(TablePurge);
        if is_kept { self.is_plain().then_some(expires.saturating_add(KEPT)) } else { Some(expires) }
    }

    /// The next time after this one at which a part of this key may be purged or forgotten, in milliseconds since 1970.
    #[must_use]
    pub fn next_due(&self, key: &Key, after: u64) -> Option<u64> {
        if key.has_data_types() {
            return [self.end(), self.purged_at(key)].into_iter().flatten().filter(|at| *at > after).min();
        }
        let values = self.versions().values().filter(|sibling| !sibling.is_tombstone());
        values.filter_map(|sibling| sibling.expires).filter(|at| *at > after).min()
    }

    /// [`Self::reclaimed`] for a key with data types, if all writes up to `settled` are here, in milliseconds since 1970. Several
    /// versions that matter stay as they are, until the next write makes one of them.
    #[must_use]
    pub fn reclaimed_whole(&self, settled: u64) -> Self {
        if planted!(TableForgetPart) {
            return self.clone().at_time(settled).reclaimed();
        }
        if self.end().is_some_and(|end| end <= settled) {
            return Self::new();
        }
        let mut left = self.siblings().to_vec();
        if left.len() > 1 {
            let joined = self.table().unwrap_or_default();
            left.retain(|(dot, sibling)| Table::of(dot.actor, sibling).matters_beside(&joined));
        }
        if left.len() > 1 {
            self.clone()
        } else {
            Self::from_versions(VersionSet::from_parts(Context::new(), left))
        }
    }
}
