//! The time until which a key has a value, in a form that can be stored apart from the value.

use crate::crdt::element::NEVER;
use crate::{Key, Object, Sibling};

/// The times at which a reader finds a value in a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lifetime {
    /// The key is deleted or empty.
    Ended,
    /// The key has a value before this Unix time in milliseconds, and none from then on.
    Until(u64),
    Unlimited,
    /// Only a read can tell, as when the result depends on the bucket's conflict resolution.
    Unknown,
}

impl Lifetime {
    /// Returns whether the key has a value at `millis` (Unix milliseconds), or `None` if that is unknown.
    #[must_use]
    pub const fn has_value_at(self, millis: u64) -> Option<bool> {
        match self {
            Self::Ended => Some(false),
            Self::Until(end) => Some(millis < end),
            Self::Unlimited => Some(true),
            Self::Unknown => None,
        }
    }

    fn of_plain(sibling: &Sibling) -> Self {
        match sibling.is_tombstone() {
            true => Self::Ended,
            false => sibling.expires_at_ms.map_or(Self::Unlimited, Self::Until),
        }
    }
}

impl Object {
    /// Returns the times at which [`Self::visible`] has a value. The cost does not depend on the size of a collection.
    #[must_use]
    pub fn lifetime(&self, key: &Key) -> Lifetime {
        if key.is_crdt() && !self.is_plain() {
            return self.crdt_lifetime();
        }
        let each = self.versions().values().map(Lifetime::of_plain);
        each.reduce(|one, other| if one == other { one } else { Lifetime::Unknown })
            .unwrap_or(Lifetime::Ended)
    }

    fn crdt_lifetime(&self) -> Lifetime {
        let Some(state) = self.merged_crdt() else { return Lifetime::Ended };
        let deadline = state.deadline();
        // An element that was written after the deadline outlasts it.
        if state.writers().iter().any(|writer| writer.observed.millis() >= deadline) {
            return Lifetime::Unknown;
        }
        match state.kind() {
            None => Lifetime::Ended,
            Some(_) if deadline == NEVER => Lifetime::Unlimited,
            Some(_) => Lifetime::Until(deadline),
        }
    }
}
