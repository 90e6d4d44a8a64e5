//! Pauses the exchanges with a node while it receives the writes that it has missed.
//!
//! Until then, most of its Merkle leaves differ, so an exchange would list most keys and send rows that are already on their
//! way. Only that node knows all the senders. Each sender therefore sends it notices, which it passes on to its peers. A notice
//! is valid only briefly, so a sender that fails needs no cleanup.
//!
//! Tombstone GC and health wait for exchanges, so a pause must not take longer than the listing that it saves. A sender of
//! missed keys stops its notices when it falls behind a listing ([`Pace`]), and each node limits the total time ([`Pause`]).

use gramme_ring::{KeyHash, NodeId};
use gramme_shard::ShardContext;
use gramme_step::{Instant, SCAN_BATCH_ROWS, StepContext};
use gramme_wire::PeerMessage;
use gramme_wire::peer::CatchingUp;

use super::peer::MAX_COMPARISONS;

/// The interval between the notices of one sender, in microseconds.
pub(crate) const NOTICE_INTERVAL_US: u64 = 500_000;
/// The time for which a notice pauses exchanges, in microseconds.
const NOTICE_VALIDITY_US: u64 = 3 * NOTICE_INTERVAL_US;
/// The time by which a delivery may fall behind a listing, in microseconds.
const GRACE_US: u64 = 10_000_000;
/// The assumed time that an exchange needs for a key, apart from the rate limit, in microseconds.
const LISTING_US_PER_KEY: u64 = 100;
/// The number of keys that an exchange lists in one round trip. Each page needs one for its keys, and one for its repairs.
const KEYS_PER_ROUND_TRIP: u64 = (MAX_COMPARISONS * SCAN_BATCH_ROWS / 2) as u64;

/// Estimates the time in which an exchange between healthy nodes lists this shard, in microseconds.
///
/// The current rate limit is no measure, because it is low on a slow node.
fn listing_us(local: &ShardContext<'_>, round_trip_us: u64) -> u64 {
    let (cx, counts) = (&*local.cx, local.store.counts());
    let bytes_per_ms = (cx.budget.throttle.max_rate() >> cx.shard_range.depth) / 1_000;
    let us_per_key = LISTING_US_PER_KEY + round_trip_us / KEYS_PER_ROUND_TRIP;
    counts.keys * us_per_key + counts.object_bytes() / bytes_per_ms.max(1) * 1_000
}

/// Returns the limit for the total length of the pauses with one peer, in microseconds. Any connected peer may be the sender.
pub(super) fn pause_limit_us(local: &ShardContext<'_>) -> u64 {
    let peers = local.cluster.peers.connected();
    let round_trip_us = peers.into_iter().map(|node| local.cluster.link(node).capped_round_trip_us()).max();
    GRACE_US + listing_us(local, round_trip_us.unwrap_or(0))
}

/// Notifies the peer `to` that `node` is receiving missed writes.
pub(crate) fn send_notice(cx: &mut StepContext, to: NodeId, node: NodeId) {
    let id = cx.next_request_id();
    cx.send(to, id, 0, PeerMessage::CatchingUp(CatchingUp { node }));
}

/// The progress of a delivery through the ring, compared with that of a listing.
#[derive(Debug, Default)]
pub(super) struct Pace {
    /// The highest hash that was delivered.
    position: u64,
    behind_at: Instant,
}

impl Pace {
    pub(super) fn new(cx: &StepContext) -> Self {
        Self { position: cx.shard_range.range().0, behind_at: cx.now.monotonic + GRACE_US }
    }

    pub(super) fn is_behind(&self, now: Instant) -> bool {
        self.behind_at <= now
    }

    pub(super) fn advance(&mut self, local: &ShardContext<'_>, hash: KeyHash, peer: NodeId) {
        let round_trip_us = local.cluster.link(peer).capped_round_trip_us();
        let cx = &*local.cx;
        let Some(distance) = hash.0.checked_sub(self.position) else { return };
        let shard_bits = u64::BITS - u32::from(cx.shard_range.depth);
        let saved_us =
            ((u128::from(distance) * u128::from(listing_us(local, round_trip_us))) >> shard_bits) as u64;
        self.position = hash.0;
        // A fast start must not hide that the sender has become slow.
        self.behind_at = (self.behind_at + saved_us).min(cx.now.monotonic + GRACE_US);
    }
}

/// The time in which exchanges with one peer neither start nor continue.
#[derive(Debug, Default)]
pub(super) struct Pause {
    /// The total length of the pauses since the last completed exchange, in microseconds.
    spent_us: u64,
    until: Instant,
}

impl Pause {
    pub(super) const fn until(&self) -> Instant {
        self.until
    }

    pub(super) fn on_notice(&mut self, cx: &StepContext, limit_us: u64) {
        if self.spent_us < limit_us {
            let until = cx.now.monotonic + NOTICE_VALIDITY_US;
            self.spent_us += until.since(self.until.max(cx.now.monotonic));
            self.until = until;
        }
    }

    pub(super) const fn on_exchange_completed(&mut self) {
        self.spent_us = 0;
    }
}
