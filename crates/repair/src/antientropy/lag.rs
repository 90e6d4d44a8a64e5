//! Tracks since when each peer may have been missing writes.
//!
//! The time of the last exchange is no measure of replication lag, because replicas that agree compare rarely. A record
//! of each missed write would need unbounded memory. A shard therefore keeps only the interval in which a peer has
//! missed writes. An exchange that repairs every difference removes the part of the interval before its own start, so
//! the lag shrinks even if the replicas are never equal under load.
//!
//! Nothing is stored. After a restart or a data loss, writes of any age may be missing, so a peer's lag is unknown
//! until such an exchange has ended.

use std::collections::{BTreeMap, BTreeSet};

use gramme_ring::NodeId;
use gramme_step::Instant;

/// An interval that contains the times of all writes that a peer may have missed.
#[derive(Debug)]
struct MissedWrites {
    first: Instant,
    last: Instant,
}

/// The replication lag of all peers, including unreachable ones.
#[derive(Debug, Default)]
pub(super) struct LagTracker {
    missed: BTreeMap<NodeId, MissedWrites>,
    /// The peers whose data was compared after the last reset that has affected them.
    compared: BTreeSet<NodeId>,
    reset_at: Instant,
}

impl LagTracker {
    /// Records that `peer` may have missed writes between `since` and `now`.
    pub(super) fn record_miss(&mut self, peer: NodeId, since: Instant, now: Instant) {
        let first = self.missed.get(&peer).map_or(since, |missed| missed.first.min(since));
        self.missed.insert(peer, MissedWrites { first, last: now });
    }

    /// Records that `peer` has all writes that this shard stored before `until`.
    pub(super) fn record_sync(&mut self, peer: NodeId, until: Instant) {
        if until > self.reset_at {
            self.compared.insert(peer);
        }
        if let Some(MissedWrites { first, last }) = self.missed.remove(&peer)
            && last >= until
        {
            self.missed.insert(peer, MissedWrites { first: first.max(until), last });
        }
    }

    /// Makes the lag of all peers unknown, except for those that are `unaffected`.
    pub(super) fn reset(&mut self, now: Instant, unaffected: impl Fn(NodeId) -> bool) {
        self.compared.retain(|peer| unaffected(*peer));
        self.reset_at = now;
    }

    /// Returns the time before which `peer` has missed no write, or `None` if that is unknown.
    pub(super) fn synced_until(&self, peer: NodeId, now: Instant) -> Option<Instant> {
        self.compared.contains(&peer).then(|| self.missed.get(&peer).map_or(now, |missed| missed.first))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: NodeId = NodeId(2);
    const NOW: Instant = Instant(100);

    #[test]
    fn exchange_covers_only_what_preceded_its_start() {
        let mut lag = LagTracker::default();
        lag.record_miss(PEER, Instant(10), Instant(12));
        lag.record_miss(PEER, Instant(30), Instant(32));
        lag.record_sync(PEER, Instant(20));
        assert_eq!(lag.synced_until(PEER, NOW), Some(Instant(20)));
        lag.record_sync(PEER, Instant(40));
        assert_eq!(lag.synced_until(PEER, NOW), Some(NOW));
        lag.reset(Instant(60), |_| false);
        lag.record_sync(PEER, Instant(50));
        assert_eq!(lag.synced_until(PEER, NOW), None);
    }
}
