//! The key hashes that coordinators are watching on this replica (`docs/watches.md`).
//!
//! An entry only shortens the delay of a watch, which also reads periodically. Entries are therefore kept in
//! memory, are not handed over with a partition, and may be dropped. One entry serves all watches of a hash on one
//! coordinator, and all keys of a key group have the same hash.

use std::collections::BTreeMap;

use gramme_ring::{KeyHash, NodeId};
use gramme_step::{Instant, StepContext};
use gramme_wire::PeerMessage;
use gramme_wire::peer::WatchedHash;

use super::ShardStore;

/// The lifetime of an entry, in microseconds. It exceeds the interval at which a watch reads.
const LIFETIME_US: u64 = 15_000_000;
/// The maximum number of entries in all shards of a node.
const MAX_ENTRIES: usize = 1 << 18;

/// The watched hashes of one shard, each with a coordinator and the time at which the entry expires.
#[derive(Debug, Default)]
pub(super) struct Watched {
    entries: BTreeMap<(KeyHash, NodeId), Instant>,
    next_sweep: Instant,
}

impl Watched {
    /// Notifies the coordinators that watch `hash`, and forgets their entries.
    #[inline]
    pub(super) fn notify(&mut self, cx: &mut StepContext, hash: KeyHash) {
        if self.entries.is_empty() {
            return;
        }
        self.sweep(cx.now.monotonic);
        let of_hash = (hash, NodeId(0))..=(hash, NodeId(u64::MAX));
        for ((_, node), expires_at) in self.entries.extract_if(of_hash, |_, _| true) {
            if expires_at > cx.now.monotonic {
                let id = cx.next_request_id();
                cx.send(node, id, LIFETIME_US, PeerMessage::Changed(WatchedHash { hash: hash.0 }));
            }
        }
    }

    /// Removes the expired entries, at most once per lifetime.
    fn sweep(&mut self, now: Instant) {
        if now >= self.next_sweep {
            self.entries.retain(|_, expires_at| *expires_at > now);
            self.next_sweep = now + LIFETIME_US;
        }
    }
}

impl ShardStore {
    /// Arranges for `coordinator` to be notified once, when the next change of a row with `hash` becomes durable.
    /// Does nothing if too many hashes are watched.
    pub fn register_watch(&mut self, cx: &StepContext, coordinator: NodeId, hash: KeyHash) {
        let watched = &mut self.watched;
        let entry = (hash, coordinator);
        watched.sweep(cx.now.monotonic);
        if watched.entries.len() < MAX_ENTRIES >> cx.shard_range.depth || watched.entries.contains_key(&entry)
        {
            watched.entries.insert(entry, cx.now.monotonic + LIFETIME_US);
        }
    }
}
