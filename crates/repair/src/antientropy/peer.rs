//! When to compare with a node again, and how far the present exchange has come.
//!
//! After an exchange that has repaired something, the next one follows soon. After one without repairs the pause doubles, up to
//! a limit: frequent comparisons cost much when nothing is wrong.

use std::collections::{BTreeMap, VecDeque};

use gramme_admission::TokenBucket;
use gramme_api::HashedKey;
use gramme_ring::{NodeId, PartitionId};
use gramme_shard::{ShardContext, ShardStore};
use gramme_step::{Instant, RequestId, StepContext};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{PartitionSeenSet, RangeDigest};

use super::full_sync::{CompletedSync, FullSync};
use super::hot_leaves::HotLeaves;
use super::leaf::{LeafComparison, RESPONSE_TIMEOUT_US};

/// The pause after an exchange that has repaired something, in microseconds.
const MIN_BACKOFF_US: u64 = 1_000_000;
/// The pause before an exchange that something waits for, in microseconds.
const URGENT_DELAY_US: u64 = 200_000;
/// The longest pause, in microseconds.
const MAX_BACKOFF_US: u64 = 60_000_000;

/// How many leaves of an exchange are compared at the same time.
pub(super) const MAX_CONCURRENT_LEAVES: usize = 4;

/// Differing leaves, with our sum and theirs.
pub(super) type LeafDigests = BTreeMap<(PartitionId, u32), (RangeDigest, RangeDigest)>;

/// Another node that can be reached.
#[derive(Debug)]
pub(super) struct PeerSchedule {
    /// When the next exchange begins.
    next_exchange_at: Instant,
    /// The pause after an exchange that repairs nothing.
    backoff: u64,
    /// Whether this node must run its own exchange, instead of relying on the peer's.
    is_needed: bool,
    has_failed: bool,
    /// Since when the peer may lack something that no exchange has covered.
    stale_since: Option<Instant>,
    pub(super) exchange: Option<Exchange>,
    /// The differing leaves of the last exchange.
    pub(super) previous_digests: LeafDigests,
    /// The last partition for which the peer has sent its seen-set. The next exchange continues after it.
    pub(super) full_sync_cursor: Option<PartitionId>,
    /// Seen-sets that could not be taken over because some of their versions were still on their way.
    pub(super) previous_seen_sets: BTreeMap<PartitionId, PartitionSeenSet>,
    pub(super) hot_leaves: HotLeaves,
}

/// An exchange that this node has begun.
#[derive(Debug, Default)]
pub(super) struct Exchange {
    pub(super) started_at: Instant,
    /// Partitions that differ, and whose leaves were not compared yet.
    pub(super) partitions: VecDeque<PartitionId>,
    /// Leaves that differ, and whose keys were not compared yet.
    pub(super) leaves: VecDeque<(PartitionId, u32)>,
    /// The open request for roots or leaves, and its timeout.
    pub(super) pending_request: Option<(RequestId, Instant)>,
    /// The leaves that are being compared, by number.
    pub(super) comparisons: BTreeMap<u64, LeafComparison>,
    /// The leaf that each open request belongs to, and the key whose state the peer is to store.
    pub(super) requests: BTreeMap<RequestId, (u64, Option<HashedKey>)>,
    pub(super) full_syncs: BTreeMap<PartitionId, FullSync>,
    pub(super) digests: LeafDigests,
    /// Keys that were repaired.
    pub(super) keys: u64,
}

impl PeerSchedule {
    /// A peer that may have missed writes until now.
    pub(super) fn new(now: Instant) -> Self {
        Self {
            next_exchange_at: now + MIN_BACKOFF_US,
            backoff: MIN_BACKOFF_US,
            is_needed: false,
            has_failed: false,
            stale_since: Some(now),
            exchange: None,
            previous_digests: BTreeMap::new(),
            full_sync_cursor: None,
            previous_seen_sets: BTreeMap::new(),
            hot_leaves: HotLeaves::default(),
        }
    }

    /// Whether everything was compared since the peer was last unreachable, or known to lack something.
    pub(super) const fn is_in_sync(&self) -> bool {
        self.stale_since.is_none()
    }

    pub(super) fn is_due(&self, now: Instant) -> bool {
        self.exchange.is_none() && self.next_exchange_at <= now
    }

    /// The peer lacks something: compares soon. If the last exchange failed, the peer may be overloaded, and the longer pause
    /// stays.
    pub(super) fn mark_stale(&mut self, now: Instant) {
        self.stale_since = Some(now);
        if !self.has_failed {
            (self.next_exchange_at, self.backoff) =
                (self.next_exchange_at.min(now + MIN_BACKOFF_US), MIN_BACKOFF_US);
        }
    }

    /// The peer has refused a repair, so it still lacks something. The next exchange does not hurry: it may be refused as well.
    pub(super) const fn on_repair_rejected(&mut self, now: Instant) {
        self.stale_since = Some(now);
    }

    /// Something waits for an exchange of this node's own.
    pub(super) fn request_exchange(&mut self, now: Instant) {
        self.is_needed = true;
        if !self.has_failed {
            self.next_exchange_at = self.next_exchange_at.min(now + URGENT_DELAY_US);
        }
    }

    /// The peer has found no differences in an exchange of its own, which replaces one of ours.
    pub(super) fn on_in_sync(&mut self, now: Instant) {
        self.stale_since = None;
        if self.exchange.is_none() && !self.is_needed {
            self.backoff(now);
        }
    }

    fn backoff(&mut self, now: Instant) {
        self.backoff = (self.backoff * 2).min(MAX_BACKOFF_US);
        self.next_exchange_at = now + self.backoff;
    }

    pub(super) fn start(&mut self, exchange: Exchange) {
        self.hot_leaves.start_exchange(exchange.started_at);
        (self.is_needed, self.exchange) = (false, Some(exchange));
    }

    /// Ends a complete exchange.
    pub(super) fn finish(&mut self, now: Instant, store: &mut ShardStore) {
        let Some(Exchange { keys, started_at, .. }) = self.stop(store) else { return };
        self.has_failed = false;
        self.stale_since = self.stale_since.filter(|since| *since >= started_at);
        if keys == 0 {
            return self.backoff(now);
        }
        (self.backoff, self.next_exchange_at) = (MIN_BACKOFF_US, now + MIN_BACKOFF_US);
    }

    /// Aborts an exchange. The pause doubles with each failure. The first one is short, however long it was between clean
    /// exchanges: partitions that move may wait for the next exchange.
    pub(super) fn fail(&mut self, cx: &mut StepContext, store: &mut ShardStore) {
        if self.stop(store).is_some() {
            cx.stats.anti_entropy_exchange_failures += 1;
            if !std::mem::replace(&mut self.has_failed, true) {
                self.backoff = MIN_BACKOFF_US;
            }
            self.backoff(cx.now.monotonic);
        }
    }

    /// Drops an exchange, with the pulls that it has not completed.
    pub(super) fn stop(&mut self, store: &mut ShardStore) -> Option<Exchange> {
        let mut exchange = self.exchange.take()?;
        exchange.full_syncs.keys().for_each(|partition| store.unwatch(*partition));
        self.previous_digests = std::mem::take(&mut exchange.digests);
        Some(exchange)
    }

    /// The exchange, if this answers its question for roots or leaves.
    pub(super) fn on_reply(&mut self, id: RequestId) -> Option<&mut Exchange> {
        let exchange = self.exchange.as_mut()?;
        exchange.pending_request.take_if(|(pending, _)| *pending == id).map(|_| exchange)
    }

    /// Ends the pulls that are complete, and takes over the seen-sets where that is possible.
    pub(super) fn finish_full_syncs(
        &mut self,
        local: &mut ShardContext<'_>,
        peer: NodeId,
    ) -> Vec<CompletedSync> {
        let Some(exchange) = &mut self.exchange else { return Vec::new() };
        let mut completed = Vec::new();
        for (partition, sync) in exchange.full_syncs.extract_if(.., |_, sync| sync.is_complete()) {
            completed.extend(sync.finish(local, peer, partition, &mut self.previous_seen_sets));
            local.store.unwatch(partition);
        }
        completed
    }

    /// This node has lost data: pulls under way prove nothing.
    pub(super) fn cancel_full_syncs(&mut self, store: &mut ShardStore) {
        self.previous_seen_sets.clear();
        let full_syncs = self.exchange.as_mut().map(|exchange| std::mem::take(&mut exchange.full_syncs));
        full_syncs.iter().flat_map(BTreeMap::keys).for_each(|partition| store.unwatch(*partition));
    }

    /// When there is something to do next, if nobody answers before.
    pub(super) fn next_timer(&self, token_bucket: &TokenBucket) -> Option<Instant> {
        let Some(exchange) = &self.exchange else { return Some(self.next_exchange_at) };
        let has_work = !exchange.leaves.is_empty() && exchange.comparisons.len() < MAX_CONCURRENT_LEAVES
            || exchange.comparisons.values().any(|comparison| comparison.deadline.is_none());
        exchange.deadline().into_iter().chain(has_work.then(|| Instant(token_bucket.ready_at()))).min()
    }
}

impl Exchange {
    /// When the peer counts as silent.
    pub(super) fn deadline(&self) -> Option<Instant> {
        let pending = self.pending_request.iter().map(|(_, deadline)| *deadline);
        pending.chain(self.comparisons.values().filter_map(|comparison| comparison.deadline)).min()
    }

    /// Asks for roots or leaves.
    pub(super) fn send_request(&mut self, cx: &mut StepContext, peer: NodeId, message: PeerMessage) {
        let id = cx.next_request_id();
        self.pending_request = Some((id, cx.now.monotonic + RESPONSE_TIMEOUT_US));
        cx.send(peer, id, RESPONSE_TIMEOUT_US, message);
    }

    /// Whether a request of this exchange is open.
    pub(super) fn is_pending(&self, id: RequestId) -> bool {
        self.pending_request.is_some_and(|(pending, _)| pending == id) || self.requests.contains_key(&id)
    }

    pub(super) fn is_complete(&self) -> bool {
        let is_idle = self.pending_request.is_none() && self.comparisons.is_empty();
        is_idle && self.partitions.is_empty() && self.leaves.is_empty()
    }
}
