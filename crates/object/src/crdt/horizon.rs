//! The positions in the order of writes before which a state has deleted elements, including those that it has not observed.
//!
//! | Position | Set by | Deletes |
//! |---|---|---|
//! | `overwritten` | `SET`, and the creation of a key | Everything |
//! | `deleted` | Also `DEL` | Everything but counts and deadlines, of which `DEL` removes only what it has observed |
//! | `expired_at` | A write that finds the key expired | Everything, unless the key turns out to have been alive at that time |
//!
//! A deadline stays with the counts, or a rate limit that survives a `DEL` would never expire. Cluster version 1 stores one
//! position for all three.

use gramme_base::planted;
use gramme_vclock::Actor;

use crate::Timestamp;
use crate::crdt::element::{Element, ElementValue, NEVER, WriteOrigin};
use crate::crdt::layout::EncodedState;

/// The positions before which a state's elements are deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Horizon {
    /// It does not follow `deleted`.
    pub(crate) overwritten: WriteOrigin,
    pub(crate) deleted: WriteOrigin,
    /// A Unix time in milliseconds that follows `overwritten`, or 0.
    pub(crate) expired_at: u64,
}

impl Horizon {
    /// Returns the horizon before which everything is deleted for good.
    pub(crate) const fn at(origin: WriteOrigin) -> Self {
        Self { overwritten: origin, deleted: origin, expired_at: 0 }
    }

    /// Merges the horizons of concurrent versions, or returns `None` if there are none.
    pub(crate) fn merge(versions: &[EncodedState]) -> Option<Self> {
        let horizons = || versions.iter().map(|version| version.horizon);
        let mut merged = Self {
            overwritten: horizons().map(|horizon| horizon.overwritten).max()?,
            deleted: horizons().map(|horizon| horizon.deleted).max()?,
            expired_at: 0,
        };
        for horizon in horizons().filter(|horizon| horizon.expired_at > 0) {
            if !merged.has_outlived(horizon, versions) || planted!(CrdtFinalExpiry) {
                merged.expire_at(horizon.expired_at);
            }
        }
        Some(merged)
    }

    /// Returns `true` if a write that `expired` had not observed has replaced or extended the key before its expiry.
    fn has_outlived(self, expired: Self, versions: &[EncodedState]) -> bool {
        let is_new_write =
            |ours: WriteOrigin, theirs| ours > theirs && ours < expired.expiry() && ours.actor != Actor(0);
        let is_extension = |element: &&Element| {
            matches!(element.value, ElementValue::Deadline { since, expires_at }
                if since < expired.expired_at && expired.expired_at < expires_at)
        };
        let is_current = |deadline: &Element| {
            let keeps = |version: &EncodedState| {
                version.key_elements.contains(deadline) || !version.has_observed(deadline.origin)
            };
            deadline.anchor >= self.deleted && versions.iter().all(keeps)
        };
        // A patch without its base would bring back only some of the members.
        let has_contents = versions
            .iter()
            .any(|version| !version.is_patch() && version.horizon.expired_at < expired.expired_at);
        has_contents
            && (is_new_write(self.overwritten, expired.overwritten)
                || is_new_write(self.deleted, expired.deleted)
                || versions
                    .iter()
                    .flat_map(|version| &version.key_elements)
                    .filter(is_extension)
                    .any(is_current))
    }

    /// Records that the key has expired at `millis`.
    pub(crate) fn expire_at(&mut self, millis: u64) {
        if WriteOrigin::first_at(Timestamp::from_millis(millis)) > self.all() {
            self.expired_at = millis;
        }
    }

    /// Returns the horizon in which the expiry can no longer be revoked.
    pub(crate) fn with_final_expiry(self) -> Self {
        Self { overwritten: self.all(), deleted: self.values(), expired_at: 0 }
    }

    /// Returns the position of the expiry.
    pub(crate) const fn expiry(self) -> WriteOrigin {
        WriteOrigin::first_at(Timestamp::from_millis(self.expired_at))
    }

    /// Returns the position before which nothing remains.
    pub(crate) fn all(self) -> WriteOrigin {
        self.overwritten.max(self.expiry())
    }

    /// Returns the position before which only counts and deadlines remain.
    pub(crate) fn values(self) -> WriteOrigin {
        self.deleted.max(self.expiry())
    }

    /// Returns `true` if `element` is deleted.
    pub(crate) fn clears(self, element: &Element) -> bool {
        let precedes = |position: WriteOrigin| element.anchor < position && !planted!(CrdtDeleteObservedOnly);
        match element.value {
            // A deadline beyond an expiry must still end what its node writes afterward. An expiry has the actor 0.
            ElementValue::Deadline { expires_at, .. } => {
                [self.overwritten, self.expiry()].into_iter().any(|position| {
                    let is_beyond = position.actor == Actor(0)
                        && position.timestamp.millis() < expires_at
                        && expires_at != NEVER;
                    precedes(position) && !is_beyond
                })
            }
            _ if element.is_running_count() && !planted!(CrdtDeleteClearsCounts) => precedes(self.all()),
            _ => precedes(self.values()),
        }
    }

    /// Moves all positions before `to`.
    pub(crate) fn clamp_timestamps(&mut self, to: Timestamp) {
        let limit = WriteOrigin::first_at(to.prev());
        let Self { overwritten, deleted, .. } = self.with_final_expiry();
        *self = Self { overwritten: overwritten.min(limit), deleted: deleted.min(limit), expired_at: 0 };
    }
}
