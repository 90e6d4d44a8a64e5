//! Per-peer anti-entropy state: the schedule of exchanges and the progress of the current one.
//!
//! An exchange that repaired something is soon followed by another. After an exchange without repairs, the
//! interval doubles up to a limit, because frequent comparisons are wasteful when the replicas agree.

use std::collections::{BTreeMap, VecDeque};

use gramme_base::{Backoff, TokenBucket, debug_panic};
use gramme_ring::{NodeId, PartitionId};
use gramme_shard::{MAX_PARTITIONS_PER_REQUEST, MAX_REPLY_BYTES, ShardContext, ShardStore};
use gramme_step::{Instant, RequestId, StepContext};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{Leaves, PartitionSeenSet, RangeDigest};

use super::full_sync::CompletedSync;
use super::hot_leaves::HotLeaves;
use super::leaf::{LeafComparison, LeafRange};
use super::order::is_almost_complete;
use super::partitions::{PartitionTable, Purpose};
use super::pause::Pause;
use super::reports::ReportPoll;
use crate::sender::Row;

/// The interval until the next anti-entropy exchange after one that repaired something, in microseconds.
const MIN_BACKOFF_US: u64 = 1_000_000;
/// The delay before an anti-entropy exchange that other work, such as recovery or a partition transfer, is
/// waiting for, in microseconds.
const URGENT_DELAY_US: u64 = 200_000;
/// The interval after an anti-entropy exchange that failed or repaired nothing, in microseconds.
const BACKOFF_US: Backoff<u64> = Backoff::new(2 * MIN_BACKOFF_US, 60_000_000);

/// The maximum number of ranges of Merkle leaves that one anti-entropy exchange compares concurrently.
pub(super) const MAX_COMPARISONS: usize = 4;
/// The number of received bytes after which an exchange leaves the remaining awaited partitions to the next one.
const MAX_RECEIVED_BYTES: u64 = 16 << 20;
/// The number of new gaps in a partition's seen-set above which a full sync tries to fill them.
const MAX_NEW_GAPS: usize = 64;

/// The local and remote digests of each differing Merkle leaf.
pub(super) type LeafDigests = BTreeMap<(PartitionId, u32), (RangeDigest, RangeDigest)>;

/// The anti-entropy schedule and current exchange for one reachable peer.
#[derive(Debug)]
pub(super) struct PeerSchedule {
    /// The time at which the next anti-entropy exchange with this peer starts.
    next_exchange_at: Instant,
    /// The current interval between anti-entropy exchanges that repair nothing, in microseconds.
    backoff: Backoff<u64>,
    /// Whether this node must run its own anti-entropy exchange, instead of relying on the peer's.
    is_needed: bool,
    has_failed: bool,
    /// The latest time at which the peer was suspected of missing data, or `None` if an anti-entropy exchange
    /// has covered it since.
    stale_since: Option<Instant>,
    pub(super) exchange: Option<Exchange>,
    /// The local and remote digests of the Merkle leaves that differed in the previous anti-entropy exchange
    /// with this peer.
    pub(super) previous_digests: LeafDigests,
    /// The last partition for which the peer has sent its seen-set for a full sync. The next exchange
    /// continues after it.
    pub(super) full_sync_cursor: Option<PartitionId>,
    /// The peer's seen-sets that an earlier full sync could not adopt, because some of those writes were
    /// still in transit.
    pub(super) previous_seen_sets: BTreeMap<PartitionId, PartitionSeenSet>,
    /// The number of gaps that the peer cannot fill, for each seen-set that has any.
    shared_gaps: BTreeMap<PartitionId, usize>,
    pub(super) hot_leaves: HotLeaves,
    pub(super) reports: ReportPoll,
    pub(super) pause: Pause,
}

/// An in-flight request for Merkle digests. An exchange has at most one.
#[derive(Debug)]
pub(super) struct DigestRequest {
    id: RequestId,
    kind: DigestKind,
}

#[derive(Debug)]
pub(super) enum DigestKind {
    Roots,
    Leaves(Vec<PartitionId>),
}

/// An anti-entropy exchange that this node initiated.
#[derive(Debug, Default)]
pub(super) struct Exchange {
    pub(super) started_at: Instant,
    pub(super) partitions: PartitionTable,
    /// The Merkle leaves that differ from the peer's in this anti-entropy exchange and whose keys have not
    /// been compared yet.
    pub(super) leaves: VecDeque<LeafRange>,
    pub(super) digest_request: Option<DigestRequest>,
    /// The in-progress leaf comparisons, by ID.
    pub(super) comparisons: BTreeMap<u64, LeafComparison>,
    /// The comparison of each page of keys that the peer has not answered, by request ID.
    pub(super) page_requests: BTreeMap<RequestId, u64>,
    /// The rows that the peer lacks, and that the sender has not taken yet.
    pub(super) repairs: VecDeque<Row>,
    pub(super) digests: LeafDigests,
    /// The number of keys that this anti-entropy exchange has repaired.
    pub(super) keys: u64,
    /// The total size of the objects from the peer in the completed comparisons.
    pub(super) received_bytes: u64,
    /// Whether the exchange has left some partitions to the next one.
    pub(super) is_partial: bool,
    /// Whether the exchange has found a difference that it could not repair.
    pub(super) has_unrepaired: bool,
}

impl PeerSchedule {
    /// Creates the anti-entropy schedule for a peer that may have missed writes up to `now`.
    pub(super) fn new(now: Instant, pause: Pause) -> Self {
        Self {
            next_exchange_at: now + MIN_BACKOFF_US,
            backoff: BACKOFF_US,
            is_needed: false,
            has_failed: false,
            stale_since: Some(now),
            exchange: None,
            previous_digests: BTreeMap::new(),
            full_sync_cursor: None,
            previous_seen_sets: BTreeMap::new(),
            shared_gaps: BTreeMap::new(),
            hot_leaves: HotLeaves::default(),
            reports: ReportPoll::default(),
            pause,
        }
    }

    /// Returns `true` if all data was compared since the peer was last unreachable or known to be missing
    /// data.
    pub(super) const fn is_in_sync(&self) -> bool {
        self.stale_since.is_none()
    }

    /// Returns the partitions whose seen-sets have many gaps that the peer may be able to fill.
    ///
    /// Each missed write that was overwritten leaves a gap, which uses memory and is rewritten by every checkpoint. The
    /// repair of the rows comes first.
    pub(super) fn fragmented_partitions(&self, store: &ShardStore) -> impl Iterator<Item = PartitionId> {
        store.partitions_with_gaps(MAX_NEW_GAPS).filter(|partition| {
            let shared = self.shared_gaps.get(partition).copied().unwrap_or(0);
            self.is_in_sync() && store.gap_count(*partition) > shared + MAX_NEW_GAPS
        })
    }

    pub(super) fn is_due(&self, now: Instant) -> bool {
        self.exchange.is_none() && self.next_exchange_at.max(self.pause.until()) <= now
    }

    /// Records that the peer is missing data, and schedules an early anti-entropy exchange unless the last
    /// one failed.
    ///
    /// If the previous exchange failed, the peer may be overloaded, so the longer backoff is kept.
    pub(super) fn mark_stale(&mut self, now: Instant) {
        self.stale_since = Some(now);
        if !self.has_failed {
            self.next_exchange_at = self.next_exchange_at.min(now + MIN_BACKOFF_US);
            self.backoff = BACKOFF_US;
        }
    }

    /// Records that the peer is still missing data because it rejected a repair.
    ///
    /// No early exchange is scheduled, because its repairs may be rejected too.
    pub(super) const fn on_repair_rejected(&mut self, now: Instant) {
        self.stale_since = Some(now);
    }

    /// Requests that this node start an anti-entropy exchange with the peer early, because other work is
    /// waiting for it.
    pub(super) fn request_exchange(&mut self, now: Instant) {
        self.is_needed = true;
        if !self.has_failed {
            self.next_exchange_at = self.next_exchange_at.min(now + URGENT_DELAY_US);
        }
    }

    /// Records that an anti-entropy exchange started by the peer found no differences, which postpones this
    /// node's next exchange unless one is needed.
    pub(super) fn on_in_sync(&mut self, now: Instant, store: &ShardStore) {
        self.stale_since = None;
        self.pause.on_exchange_completed();
        if self.exchange.is_none() && !self.is_needed && self.fragmented_partitions(store).next().is_none() {
            self.backoff(now);
        }
    }

    fn backoff(&mut self, now: Instant) {
        self.next_exchange_at = now + self.backoff.advance();
    }

    pub(super) fn start(&mut self, exchange: Exchange) {
        self.hot_leaves.start_exchange(exchange.started_at);
        self.is_needed = false;
        self.exchange = Some(exchange);
    }

    /// Finishes a completed anti-entropy exchange and schedules the next one, backing off if nothing was
    /// repaired.
    pub(super) fn finish(&mut self, now: Instant, store: &mut ShardStore) {
        let Some(Exchange { keys, started_at, received_bytes, is_partial, .. }) = self.stop(store) else {
            return debug_panic!("no exchange is running");
        };
        self.has_failed = false;
        self.pause.on_exchange_completed();
        if is_partial {
            let delay = if received_bytes >= MAX_RECEIVED_BYTES { 0 } else { URGENT_DELAY_US };
            self.is_needed = true;
            self.backoff = BACKOFF_US;
            self.next_exchange_at = now + delay;
            return;
        }
        self.stale_since = self.stale_since.filter(|since| *since >= started_at);
        if keys == 0 {
            return self.backoff(now);
        }
        self.backoff = BACKOFF_US;
        self.next_exchange_at = now + MIN_BACKOFF_US;
    }

    /// Aborts the current anti-entropy exchange with the peer and schedules a retry with exponential backoff.
    ///
    /// The first backoff is short regardless of the previous interval, because partition transfers may be
    /// waiting for the next exchange.
    pub(super) fn fail(&mut self, cx: &mut StepContext, store: &mut ShardStore) {
        if self.stop(store).is_some() {
            cx.stats.anti_entropy_exchange_failures += 1;
            if !std::mem::replace(&mut self.has_failed, true) {
                self.backoff = BACKOFF_US;
            }
            self.backoff(cx.now.monotonic);
        }
    }

    /// Removes and returns the current anti-entropy exchange with the peer, canceling its unfinished
    /// partition syncs.
    pub(super) fn stop(&mut self, store: &mut ShardStore) -> Option<Exchange> {
        let mut exchange = self.exchange.take()?;
        exchange.partitions.cancel_full_syncs(store, |_, _| true);
        self.previous_digests = std::mem::take(&mut exchange.digests);
        Some(exchange)
    }

    /// Finishes the completed full partition syncs from a peer, adopting its seen-sets where possible.
    pub(super) fn finish_full_syncs(
        &mut self,
        local: &mut ShardContext<'_>,
        peer: NodeId,
    ) -> Vec<CompletedSync> {
        let Some(exchange) = &mut self.exchange else {
            debug_panic!("no exchange is running");
            return Vec::new();
        };
        let mut completed = Vec::new();
        for (partition, sync) in exchange.partitions.take_ended_syncs() {
            completed.extend(sync.finish(local, partition, &mut self.previous_seen_sets));
            local.store.unwatch(partition, peer);
            self.reports.incomplete.remove(&partition);
        }
        completed
    }

    /// Records that `sync` has left `gaps` in its seen-set. This is the schedule of `peer`, which need not be its source.
    pub(super) fn on_full_sync(&mut self, peer: NodeId, sync: &CompletedSync, gaps: usize) {
        if gaps == 0 {
            self.shared_gaps.remove(&sync.partition);
        } else if sync.peer == peer && sync.is_eligible {
            self.shared_gaps.insert(sync.partition, gaps);
        } else if let Some(shared) = self.shared_gaps.get_mut(&sync.partition) {
            *shared = gaps.min(*shared);
        }
    }

    /// Cancels all full syncs from this peer, because a local data loss has invalidated them.
    pub(super) fn cancel_full_syncs(&mut self, store: &mut ShardStore) {
        self.previous_seen_sets.clear();
        self.reports = ReportPoll::default();
        if let Some(exchange) = &mut self.exchange {
            exchange.partitions.cancel_full_syncs(store, |_, _| true);
        }
    }

    /// Discards the peer's reports, which are valid only for the earlier owners, and cancels the full syncs of
    /// partitions that this node no longer owns.
    pub(super) fn on_owners_changed(&mut self, store: &mut ShardStore) {
        self.reports = ReportPoll::default();
        let Some(exchange) = &mut self.exchange else { return };
        exchange.partitions.cancel_full_syncs(store, |store, partition| !store.owns(partition));
    }

    /// Returns the time of the next scheduled anti-entropy work or timeout for this peer.
    pub(super) fn next_timer(&self, balance: &TokenBucket) -> Option<Instant> {
        let resume_at = self.pause.until();
        let Some(exchange) = &self.exchange else { return Some(self.next_exchange_at.max(resume_at)) };
        // If the pages in progress reserve all that the bucket can hold, only the end of one of them helps.
        let can_start = exchange.has_page_to_start() && exchange.reserved_bytes() < balance.rate();
        let page_at = can_start.then(|| Instant(exchange.unreserved(balance).ready_at()).max(resume_at));
        let leaves_at = exchange.needs_leaves().then(|| Instant(balance.ready_at()).max(resume_at));
        [exchange.deadline(), page_at, leaves_at].into_iter().flatten().min()
    }
}

impl Exchange {
    /// Returns the earliest deadline among the exchange's pages.
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.comparisons.values().filter_map(|comparison| comparison.deadline).min()
    }

    /// Returns `true` if the next step is to request the Merkle leaves of more partitions.
    pub(super) fn needs_leaves(&self) -> bool {
        self.digest_request.is_none() && self.leaves.is_empty() && !self.partitions.queue().is_empty()
    }

    /// Returns the size of a full reply for each page in progress.
    ///
    /// A reply counts toward the limit only when it arrives. Without this reservation, all waiting comparisons would
    /// continue at the same moment, and their replies would delay clients even at a low rate.
    fn reserved_bytes(&self) -> u64 {
        let pages = self.comparisons.values().filter(|comparison| comparison.deadline.is_some()).count();
        (pages * MAX_REPLY_BYTES) as u64
    }

    fn unreserved(&self, balance: &TokenBucket) -> TokenBucket {
        let mut unreserved = balance.clone();
        unreserved.consume(self.reserved_bytes());
        unreserved
    }

    fn has_page_to_start(&self) -> bool {
        self.comparisons.values().any(|comparison| comparison.deadline.is_none())
            || !self.leaves.is_empty() && self.comparisons.len() < MAX_COMPARISONS
    }

    /// Continues waiting comparisons and then starts new ones, as far as the rate and concurrency limits allow.
    pub(super) fn start_pages(&mut self, local: &mut ShardContext<'_>, peer: NodeId, balance: &TokenBucket) {
        while self.has_page_to_start() && self.unreserved(balance).has_tokens() {
            match self.comparisons.iter_mut().find(|(_, comparison)| comparison.deadline.is_none()) {
                Some((number, comparison)) => comparison.read(local, *number),
                None => self
                    .comparisons
                    .extend(self.leaves.pop_front().map(|range| LeafComparison::start(local, peer, range))),
            }
        }
    }

    /// Returns the awaited partitions whose rows the exchange is comparing or is about to compare.
    pub(super) fn active_partitions(&self) -> impl Iterator<Item = PartitionId> {
        let requested: &[PartitionId] = match self.digest_request.as_ref().map(|request| &request.kind) {
            Some(DigestKind::Leaves(partitions)) => partitions,
            Some(DigestKind::Roots) | None => &[],
        };
        let ranges = self.leaves.iter().chain(self.comparisons.values().map(|comparison| &comparison.range));
        requested
            .iter()
            .copied()
            .chain(ranges.map(|range| range.partition))
            .filter(|partition| self.partitions.purpose(*partition).is_awaited())
    }

    /// Requests the Merkle leaves of the next partitions. Leaves an awaited partition to the next exchange if it
    /// `comes_from_other` peers, because its rows would be received twice.
    ///
    /// A partition that one peer has sent still needs a full sync from the others, which can succeed only in an exchange
    /// that starts afterwards. An exchange therefore copies only a limited amount, and skips the partitions that were
    /// copied since it started. Otherwise it could follow another exchange to the last partition, and complete no sync.
    pub(super) fn request_leaves(
        &mut self,
        local: &mut ShardContext<'_>,
        peer: NodeId,
        comes_from_other: impl Fn(&ShardContext<'_>, PartitionId) -> bool,
    ) {
        let mut requested = Vec::new();
        while requested.len() < MAX_PARTITIONS_PER_REQUEST
            && let Some(&partition) = self.partitions.queue().front()
        {
            let purpose = self.partitions.purpose(partition);
            let is_redundant = match purpose {
                Purpose::Routine => false,
                Purpose::CatchUp => comes_from_other(local, partition),
                Purpose::Copy { peer_keys } => {
                    comes_from_other(local, partition) || is_almost_complete(local, partition, peer_keys)
                }
            };
            if purpose.is_awaited() && self.received_bytes >= MAX_RECEIVED_BYTES {
                self.is_partial = true;
                self.partitions.skip_queued();
            } else if is_redundant {
                self.is_partial = true;
                self.partitions.skip_next();
            } else {
                self.partitions.request_next();
                requested.push(partition);
            }
        }
        if !requested.is_empty() {
            let message = PeerMessage::Leaves(Leaves { partitions: requested.clone() });
            self.send_request(local.cx, peer, DigestKind::Leaves(requested), message);
        }
    }

    /// Queues a differing Merkle leaf for comparison, and returns the number of leaves that this adds.
    ///
    /// Each range takes a round trip, so the leaf joins the previous one if only empty leaves are between them.
    pub(super) fn push_leaf(
        &mut self,
        partition: PartitionId,
        leaf: u32,
        is_unchanged: bool,
        is_empty: impl Fn(u32) -> bool,
    ) -> usize {
        if let Some(last) = self.leaves.back_mut()
            && (last.partition, last.is_unchanged) == (partition, is_unchanged)
            && last.leaves.end <= leaf
            && (last.leaves.end..leaf).all(is_empty)
        {
            let added = leaf + 1 - last.leaves.end;
            last.leaves.end += added;
            return added as usize;
        }
        self.leaves.push_back(LeafRange { partition, leaves: leaf..leaf + 1, is_unchanged });
        1
    }

    /// Sends a request for Merkle roots or leaves, and records it as pending.
    pub(super) fn send_request(
        &mut self,
        cx: &mut StepContext,
        peer: NodeId,
        kind: DigestKind,
        message: PeerMessage,
    ) {
        debug_assert!(self.digest_request.is_none(), "a request for digests is already in flight");
        self.digest_request = Some(DigestRequest { id: cx.send_request(peer, message), kind });
    }

    /// Ends the request `id` for Merkle roots. Returns `false` if no such request is in flight.
    pub(super) fn take_roots_request(&mut self, id: RequestId) -> bool {
        self.digest_request
            .take_if(|request| request.id == id && matches!(request.kind, DigestKind::Roots))
            .is_some()
    }

    /// Ends the request `id` for Merkle leaves if it is in flight, and returns its partitions.
    pub(super) fn take_leaves_request(&mut self, id: RequestId) -> Option<Vec<PartitionId>> {
        let request = self.digest_request.as_mut().filter(|request| request.id == id)?;
        let DigestKind::Leaves(partitions) = &mut request.kind else { return None };
        let partitions = std::mem::take(partitions);
        self.digest_request = None;
        Some(partitions)
    }

    /// Returns `true` if `id` is an in-flight request of this exchange.
    pub(super) fn is_pending(&self, id: RequestId) -> bool {
        self.digest_request.as_ref().is_some_and(|request| request.id == id)
            || self.page_requests.contains_key(&id)
    }

    pub(super) fn is_complete(&self) -> bool {
        let is_idle = self.digest_request.is_none() && self.comparisons.is_empty();
        is_idle && self.partitions.queue().is_empty() && self.leaves.is_empty()
    }
}
