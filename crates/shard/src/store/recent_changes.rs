//! Remembers when keys last changed, for a fraction of a second.
//!
//! A read of several keys needs no locks if none of them has changed since it began. The cache cannot tell, because it may have
//! evicted a key that has just changed.

use foldhash::fast::FixedState;
use gramme_ring::KeyHash;
use gramme_step::{Instant, Table};

/// The minimum time for which a change is remembered, in microseconds.
const PERIOD_US: u64 = 250_000;

/// The changes from `started_at` until the next period.
#[derive(Debug, Default)]
struct Period {
    started_at: Instant,
    changes: Table<u64, Instant>,
}

#[derive(Debug, Default)]
pub(super) struct RecentChanges {
    current: Period,
    previous: Period,
}

impl RecentChanges {
    pub(super) fn record(&mut self, hash: KeyHash, now: Instant) {
        if now.since(self.current.started_at) >= PERIOD_US {
            let changes = Table::with_capacity_and_hasher(self.current.changes.len(), FixedState::default());
            self.previous = std::mem::replace(&mut self.current, Period { started_at: now, changes });
        }
        self.current.changes.insert(hash.0, now);
    }

    /// Returns a time after which no key with `hash` has changed.
    pub(super) fn unchanged_since(&self, hash: KeyHash) -> Instant {
        let latest =
            [&self.current, &self.previous].into_iter().find_map(|period| period.changes.get(&hash.0));
        latest.copied().unwrap_or(self.previous.started_at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forgotten_change_is_never_reported_as_earlier() {
        let mut changes = RecentChanges::default();
        changes.record(KeyHash(1), Instant(7));
        for period in 1..5 {
            let now = Instant(period * PERIOD_US);
            changes.record(KeyHash(2), now);
            let since = changes.unchanged_since(KeyHash(1));
            assert!(since >= Instant(7) && since < now, "{since:?}");
            assert_eq!(changes.unchanged_since(KeyHash(2)), now);
        }
    }
}
