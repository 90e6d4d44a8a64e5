//! Anti-entropy (section 4.7 of the Dynamo paper): the replicas of a partition compare their data and repair
//! the differences.
//!
//! Hints are lost with the node that holds them, read repairs can be lost too, and data that is never read
//! gets no read repair. Replicas must therefore compare their data, but comparing all keys would mean reading
//! every disk in full.
//!
//! Two replicas first compare a single digest of all partitions that they share. If it differs, they compare
//! the partitions' Merkle roots, then the leaves of the differing partitions (this file), and finally the
//! keys of the differing leaves (`leaf.rs`). Only keys in differing leaves are read.
//!
//! There is at most one exchange per peer at a time, and `peer.rs` schedules the next one. All exchanges
//! share a byte rate limit, which covers the digests and rows that are compared as well as the rows that are
//! transferred. The responding peer keeps no state (`shard/src/serve.rs`). Rows are read only
//! after all staged writes are written, because a staged write may be about to be acknowledged.
//!
//! Recovery and partition transfers use the same exchanges. `order.rs` decides which partitions come first, and keeps
//! concurrent exchanges from sending the same rows. `partitions.rs` records the stage and purpose of each partition.
//!
//! After an outage, `catch_up.rs` first sends the keys that the peer has missed, while exchanges wait (`pause.rs`).

mod catch_up;
mod full_sync;
mod hot_leaves;
mod lag;
mod leaf;
mod missed_keys;
mod order;
mod partitions;
pub(crate) mod pause;
mod peer;
mod recovery;
mod reports;
mod retirement;
mod transfer;

use std::collections::{BTreeMap, BTreeSet};

use gramme_api::{HashedKey, Job, RecoveringPartition, ScanBound, leaf_bits};
use gramme_base::{ClusterVersion, debug_panic};
use gramme_cluster::ClusterState;
use gramme_gossip::MemberState;
use gramme_object::IncomingObject;
use gramme_ring::change::LayoutId;
use gramme_ring::{NodeId, PartitionId};
use gramme_shard::{ShardContext, ShardStore, request_header, through, to_replica_error};
use gramme_step::{
    Cost, Demand, Instant, LoadFailed, MissedWrite, ReplyTo, RequestId, ScanPage, StepContext, Timer,
    WriteWaiter,
};
use gramme_wire::PeerMessage;
use gramme_wire::peer::{
    CompareRange, CompareRangeReply, DiskPressure, Drain, LeavesReply, PartitionLeaves, RangeDigest,
    ReplicaStatus, RetireActorsReply, Roots, RootsReply,
};

use catch_up::CatchUp;
use full_sync::FullSync;
use hot_leaves::ordinary_leaf_keys;
use lag::LagTracker;
use leaf::{LeafComparison, compared_key};
use order::{enqueue_differing, has_better_source, take_postponed};
use partitions::PartitionTable;
use pause::{NOTICE_INTERVAL_US, Pause, pause_limit_us, send_notice};
use peer::{DigestKind, Exchange, PeerSchedule};
use recovery::RecoveryProgress;
use retirement::ActorRetirement;
use transfer::{PartitionTransfers, is_new_owner};

use crate::sender::{Outcome, Row, Superseded};

/// The minimum interval between exchanges triggered by replica recovery or tombstone GC, in microseconds.
const MIN_TRIGGER_INTERVAL_US: u64 = 5_000_000;
/// The maximum number of differing Merkle leaves whose digests an anti-entropy exchange records, to detect
/// unchanged differences in the next one.
const MAX_RECORDED_DIGESTS: usize = 4_096;
/// The size that anti-entropy statistics count for one Merkle digest and its partition or leaf ID, in bytes.
const DIGEST_ENTRY_BYTES: u64 = 28;
/// The maximum number of partitions that are fully synced in one exchange.
const MAX_FULL_SYNCS_PER_EXCHANGE: usize = 1_024;

/// The anti-entropy state of one shard, which schedules and runs exchanges with peers.
#[derive(Debug, Default)]
pub struct AntiEntropy {
    /// The anti-entropy schedule and current exchange of each reachable peer.
    peers: BTreeMap<NodeId, PeerSchedule>,
    /// The pauses of the unreachable peers, so that a reconnect does not reset their limit.
    saved_pauses: BTreeMap<NodeId, Pause>,
    lag: LagTracker,
    catch_up: CatchUp,
    /// The earliest time at which this node notifies its peers again that it is catching up.
    next_notice_at: Instant,
    recovery: RecoveryProgress,
    retirement: ActorRetirement,
    transfers: PartitionTransfers,
    /// The earliest time at which replica recovery or tombstone GC may again trigger early anti-entropy
    /// exchanges with all peers.
    next_trigger: Instant,
    timer: Option<Instant>,
}

impl AntiEntropy {
    /// Returns how much of the rate limit the exchanges and the missed keys need.
    pub fn demand(&self) -> Demand {
        let is_busy =
            self.peers.values().any(|peer| peer.exchange.is_some()) || self.catch_up.is_delivering();
        if is_busy { Demand::High } else { Demand::Idle }
    }

    /// Returns the recovering partitions, with details of the data that they may have lost.
    pub fn recovering_partitions(&self, local: &ShardContext<'_>) -> Vec<RecoveringPartition> {
        self.recovery.recovering_partitions(local)
    }

    /// Returns this shard's partitions of which the node, as a new owner, has yet to receive its first copy.
    pub fn awaiting_copy(&self, cx: &StepContext) -> impl Iterator<Item = PartitionId> {
        self.transfers.awaiting_copy().filter(|partition| cx.contains(*partition))
    }

    /// Returns the progress of the exchange with `peer`, if one is running.
    pub fn exchange_progress(&self, peer: NodeId, now: Instant) -> Option<gramme_api::ExchangeProgress> {
        let Exchange { partitions, leaves, keys, started_at, .. } =
            self.peers.get(&peer)?.exchange.as_ref()?;
        let partitions = partitions.queue().len() as u64;
        let leaves = leaves.iter().map(|range| range.leaves.len() as u64).sum();
        Some(gramme_api::ExchangeProgress {
            partitions,
            leaves,
            keys: *keys,
            elapsed_us: now.since(*started_at),
        })
    }

    /// Returns `true` if anti-entropy has not fully compared data with some member since it was last
    /// unreachable or known to be missing data.
    pub fn has_unsynced_peer(&self, cx: &StepContext, cluster: &ClusterState) -> bool {
        cluster
            .map
            .others(cx.local_id())
            .any(|other| !self.peers.get(&other).is_some_and(PeerSchedule::is_in_sync))
    }

    /// Returns the time before which `peer` has missed no write, or `None` if that is unknown.
    pub fn synced_until(&self, peer: NodeId, now: Instant) -> Option<Instant> {
        self.lag.synced_until(peer, now)
    }

    // Events.

    /// Schedules an exchange with a peer that has become reachable and may have missed writes.
    pub fn on_peer_up(&mut self, local: &mut ShardContext<'_>, peer: NodeId) {
        let now = local.cx.now.monotonic;
        let pause = self.saved_pauses.remove(&peer).unwrap_or_default();
        self.peers.entry(peer).or_insert_with(|| PeerSchedule::new(now, pause)).mark_stale(now);
        self.drive_catch_up(local);
    }

    /// Discards the exchange state of an unreachable peer, which may return with a different disk.
    pub fn on_peer_down(&mut self, local: &mut ShardContext<'_>, peer: NodeId) {
        // The peer may also miss the writes that this node stores for other coordinators.
        let now = local.cx.now.monotonic;
        self.lag.record_miss(peer, now, now);
        self.transfers.on_peer_down(peer);
        self.catch_up.on_peer_down(peer);
        if let Some(mut schedule) = self.peers.remove(&peer) {
            schedule.stop(local.store);
            self.saved_pauses.insert(peer, schedule.pause);
            self.saved_pauses.retain(|id, _| local.cluster.map.layout().is_member(*id));
        }
    }

    /// Restarts all exchanges after a partition split, which invalidates their state and requests.
    pub fn reset_after_split(&mut self, local: &mut ShardContext<'_>) {
        let peers = local.cluster.peers.connected();
        for peer in &peers {
            self.on_peer_down(local, *peer);
        }
        self.retirement = ActorRetirement::default();
        self.recovery = RecoveryProgress::default();
        self.transfers = PartitionTransfers::default();
        for peer in &peers {
            self.on_peer_up(local, *peer);
        }
    }

    /// Schedules an early exchange with a peer that is missing data that this node has had `since` that time.
    pub fn on_stale_replica(&mut self, local: &mut ShardContext<'_>, peer: NodeId, since: Instant) {
        self.lag.record_miss(peer, since, local.cx.now.monotonic);
        if let Some(peer) = self.peers.get_mut(&peer) {
            peer.mark_stale(local.cx.now.monotonic);
        }
        self.set_timer(local.cx);
    }

    /// Schedules exchanges with all peers after the member `lost` has lost data, or with `None`, after one was removed.
    ///
    /// Hints may have been lost with that member, so their owners may be missing writes without knowing it.
    pub fn on_peer_data_loss(&mut self, local: &mut ShardContext<'_>, lost: Option<NodeId>) {
        // A node with a hung disk finishes no exchange, and its site could not do without it while its lag there is unknown.
        let is_local = |node| local.cluster.link(node).is_at_local_site();
        let is_remote = local.cluster.map.layout().has_sites() && lost.is_some_and(|lost| !is_local(lost));
        self.lag.reset(local.cx.now.monotonic, |peer| is_remote && is_local(peer));
        for peer in self.peers.values_mut() {
            peer.mark_stale(local.cx.now.monotonic);
        }
        self.set_timer(local.cx);
    }

    /// Discards anti-entropy's in-progress partition syncs and all recovery and transfer progress after this
    /// node has lost data.
    pub fn on_data_loss(&mut self, local: &mut ShardContext<'_>) {
        for peer in self.peers.values_mut() {
            peer.cancel_full_syncs(local.store);
        }
        self.retirement.on_data_loss(local.cx.now.monotonic);
        self.recovery.clear();
        self.transfers.on_data_loss();
    }

    /// Rechecks replica recovery after a peer's heartbeat, and triggers exchanges if recovery or tombstone GC
    /// needs them.
    pub fn on_heartbeat(&mut self, local: &mut ShardContext<'_>) {
        // A suspect peer can return without a new connection.
        self.drive_catch_up(local);
        if local.store.counts().recovering > 0 {
            self.recovery.finish_recovery(local);
        } else if gc_partitions(local).next().is_none()
            && self.peers.values().all(|peer| peer.reports.incomplete.is_empty())
        {
            return;
        }
        let now = local.cx.now.monotonic;
        if now >= self.next_trigger {
            self.next_trigger = now + MIN_TRIGGER_INTERVAL_US;
            self.request_exchange(local, |_| true);
        }
    }

    /// Requests an early anti-entropy exchange with each peer for which `is_needed` returns `true`.
    fn request_exchange(&mut self, local: &mut ShardContext<'_>, is_needed: impl Fn(NodeId) -> bool) {
        for (_, peer) in self.peers.iter_mut().filter(|(id, _)| is_needed(**id)) {
            peer.request_exchange(local.cx.now.monotonic);
        }
        self.set_timer(local.cx);
    }

    /// Aborts the anti-entropy exchanges that have stalled and starts those that are due.
    pub fn on_timer(&mut self, local: &mut ShardContext<'_>) {
        self.timer = None;
        let now = local.cx.now.monotonic;
        for id in self.peers.keys().copied().collect::<Vec<_>>() {
            let Some(peer) = self.peers.get_mut(&id) else { continue };
            if peer.exchange.as_ref().and_then(Exchange::deadline).is_some_and(|deadline| deadline <= now) {
                peer.fail(local.cx, local.store);
            } else if peer.is_due(now) {
                self.start_exchange(local, id);
            }
        }
        self.drive(local);
    }

    /// Handles the request `id`, which was not sent or is lost. Aborts the exchange with the peer `to` if it belongs to that.
    pub fn on_failed(&mut self, local: &mut ShardContext<'_>, to: NodeId, id: RequestId) {
        let exchange = self.peers.get(&to).and_then(|peer| peer.exchange.as_ref());
        if exchange.is_some_and(|exchange| exchange.is_pending(id)) {
            self.fail(local, to);
        }
    }

    /// Aborts the anti-entropy exchange with a peer that is unresponsive or overloaded, and schedules a
    /// retry.
    fn fail(&mut self, local: &mut ShardContext<'_>, peer: NodeId) {
        if let Some(peer) = self.peers.get_mut(&peer) {
            peer.fail(local.cx, local.store);
        }
        self.set_timer(local.cx);
    }

    /// Returns the next row for the sender to `peer`. An exchange has few, and other work may be waiting for it.
    pub(crate) fn next_row(&mut self, local: &mut ShardContext<'_>, peer: NodeId) -> Option<Row> {
        let repair = self.exchange_with(peer).and_then(|exchange| exchange.repairs.pop_front());
        let row = repair.or_else(|| self.catch_up.next_row(local, peer));
        if self.catch_up.needs_page(peer) {
            self.drive_catch_up(local);
        }
        row
    }

    // Catching up after an outage.

    /// Records a write that another owner may have missed, and that no fallback has stored for it.
    pub fn on_missed_write(&mut self, local: &mut ShardContext<'_>, write: &MissedWrite) {
        if write.owner != local.cx.local_id() && local.store.owns(write.hashed_key.partition) {
            self.catch_up.record(local, write.owner, &write.hashed_key);
        }
    }

    /// Sends `peer` a page of the rows that it has missed.
    pub fn on_catch_up_page(
        &mut self,
        local: &mut ShardContext<'_>,
        peer: NodeId,
        number: u64,
        result: Result<ScanPage, LoadFailed>,
    ) {
        let rows = result.iter().flat_map(|page| &page.rows);
        let costs = rows.map(|(_, stored)| Cost::of_seek(stored.len() as u64));
        local.cx.charge(Job::AntiEntropy, costs.sum());
        self.catch_up.on_page(local.cx, peer, number, result);
        self.drive_catch_up(local);
    }

    /// Handles the outcome of a missed key of the catch-up `delivery`.
    pub(crate) fn on_missed_key_outcome(
        &mut self,
        local: &mut ShardContext<'_>,
        peer: NodeId,
        delivery: u64,
        hashed_key: &HashedKey,
        outcome: &Outcome,
    ) {
        self.catch_up.on_outcome(local, peer, delivery, hashed_key, outcome);
        // After a failure, the peer's next heartbeat continues the delivery.
        if !matches!(outcome, Outcome::Failed) {
            self.drive_catch_up(local);
        }
    }

    /// Pauses the exchanges of `node`, which may be this one, unless a recovery or a transfer needs them.
    pub fn on_catching_up(&mut self, local: &mut ShardContext<'_>, node: NodeId) {
        let now = local.cx.now.monotonic;
        let is_local = node == local.cx.local_id();
        // Every shard receives the notice, so only the first one passes it on.
        if is_local && local.cx.shard_index() == 0 && self.next_notice_at <= now {
            self.next_notice_at = now + NOTICE_INTERVAL_US / 2;
            for peer in self.peers.keys() {
                send_notice(local.cx, *peer, node);
            }
        }
        if local.store.counts().recovering > 0 {
            return;
        }
        let limit_us = pause_limit_us(local);
        for (id, peer) in &mut self.peers {
            if (is_local || *id == node) && !self.transfers.is_moving_from(local, *id) {
                peer.pause.on_notice(local.cx, limit_us);
            }
        }
    }

    fn drive_catch_up(&mut self, local: &mut ShardContext<'_>) {
        self.catch_up.drive(local);
        self.set_timer(local.cx);
    }

    // The stages of an exchange.

    /// Starts an anti-entropy exchange by sending the peer one digest of all partitions that both nodes
    /// store.
    fn start_exchange(&mut self, local: &mut ShardContext<'_>, id: NodeId) {
        let seen_set_partitions = self.full_sync_targets(local, id);
        let Some(peer) = self.peers.get_mut(&id) else { return debug_panic!("the peer is unknown") };
        let full_syncs =
            seen_set_partitions.iter().filter_map(|partition| FullSync::start(local, id, *partition));
        let partitions = PartitionTable::new(full_syncs);
        let mut exchange = Exchange { started_at: local.cx.now.monotonic, partitions, ..Exchange::default() };
        let digest = combined_digest(&local.shared_with(id));
        exchange.send_request(
            local.cx,
            id,
            DigestKind::Roots,
            PeerMessage::Roots(Roots { digest, seen_set_partitions, shard_range: local.cx.shard_range }),
        );
        peer.start(exchange);
    }

    /// Returns the partitions whose data the next anti-entropy exchange must completely merge from `peer`,
    /// for recovery, tombstone GC, a partition transfer or gaps in a seen-set.
    ///
    /// The list continues after the previous exchange's partitions and has at most
    /// `MAX_FULL_SYNCS_PER_EXCHANGE` entries.
    fn full_sync_targets(&self, local: &ShardContext<'_>, peer: NodeId) -> Vec<PartitionId> {
        let layout = local.cluster.map.layout();
        let incomplete =
            self.peers.get(&peer).into_iter().flat_map(|peer| peer.reports.incomplete.iter().copied());
        let pending_gc = local.store.gc_blocked_partitions().map(|(id, _)| id).chain(incomplete);
        let all =
            local.store.recovering_partitions().chain(pending_gc).chain(local.store.retiring_partitions());
        let fragmented =
            self.peers.get(&peer).into_iter().flat_map(|peer| peer.fragmented_partitions(local.store));
        let all = all.chain(fragmented.filter(|id| local.cluster.map.is_stable(*id)));
        // A new owner has little data yet, so a full sync from it is not useful.
        let shared = all.filter(|id| layout.is_any_owner(*id, peer) && !is_new_owner(layout, *id, peer));
        let all: BTreeSet<PartitionId> = shared.chain(self.transfers.pending_from(local, peer)).collect();
        let all = all
            .into_iter()
            .filter(|id| !has_better_source(local, peer, *id, &self.recovery, &self.transfers));
        let last = self.peers.get(&peer).and_then(|peer| peer.full_sync_cursor);
        let (before, after): (Vec<_>, Vec<_>) = all.partition(|id| last.is_some_and(|last| *id <= last));
        after.into_iter().chain(before).take(MAX_FULL_SYNCS_PER_EXCHANGE).collect()
    }

    /// Handles a peer's anti-entropy reply with its Merkle roots and records of seen writes, and queues the
    /// differing partitions for comparison.
    pub fn on_roots_reply(
        &mut self,
        local: &mut ShardContext<'_>,
        from: NodeId,
        id: RequestId,
        reply: &RootsReply,
    ) {
        let Some(peer) = self.peers.get_mut(&from) else { return };
        if peer.reports.on_reply(local, from, id, reply) {
            return;
        }
        let Some(exchange) = &mut peer.exchange else { return };
        if !exchange.take_roots_request(id) {
            return;
        }
        let partitions = &mut exchange.partitions;
        let bytes = DIGEST_ENTRY_BYTES * (1 + reply.roots.len() as u64);
        local.cx.stats.anti_entropy_compared_bytes += bytes;
        let differing = match reply.is_same {
            true => Vec::new(),
            false => differing(&local.shared_with(from), &reply.roots),
        };
        // Use a set: while owners change, the code below may add a partition that the peer has also listed.
        let mut differing: BTreeSet<PartitionId> = differing.into_iter().collect();
        // The next exchange starts with the partitions that this reply omitted.
        let last = reply.seen.last().map(|seen| seen.partition);
        let last = last.or_else(|| partitions.full_syncs().max());
        // A partition that is synced from a former owner is no longer among the shared partitions.
        let layout = local.cluster.map.layout();
        differing.extend(partitions.full_syncs().filter(|partition| !layout.is_any_owner(*partition, from)));
        let postponed = take_postponed(&mut differing, local, from, reply, &self.recovery, &self.transfers);
        for seen in &reply.seen {
            // With an outdated layout, this node could finish its recovery without a sync from a new owner.
            if local.observe_epoch(from, seen.partition, seen.epoch) || postponed.contains(&seen.partition) {
                continue;
            }
            partitions.on_seen(seen, reply, differing.contains(&seen.partition));
        }
        let transfers = &self.transfers;
        let is_compared =
            |id: &PartitionId| partitions.has_full_sync(*id) || transfers.is_compared(local, from, *id);
        let compared: Vec<_> = differing.into_iter().filter(is_compared).collect();
        let has_skipped =
            enqueue_differing(partitions, local, from, compared, reply, &self.recovery, transfers);
        partitions.end_roots_request();
        // An exchange that ends here never waits for the rate limit, so its debt could starve the others.
        if !partitions.queue().is_empty() {
            local.cx.charge(Job::AntiEntropy, Cost::of_bytes(bytes));
        }
        // A recovering replica may have writes that the peer lacks.
        exchange.has_unrepaired |=
            has_skipped || !postponed.is_empty() && local.store.counts().recovering > 0;
        if has_skipped {
            peer.mark_stale(local.cx.now.monotonic);
        }
        peer.full_sync_cursor = last.or(peer.full_sync_cursor);
        self.finish_full_syncs(local, from);
        self.drive(local);
    }

    /// Handles a peer's Merkle leaves, and queues the differing leaves for comparison.
    pub fn on_leaves_reply(
        &mut self,
        local: &mut ShardContext<'_>,
        from: NodeId,
        id: RequestId,
        reply: &LeavesReply,
    ) {
        let Some(peer) = self.peers.get_mut(&from) else { return };
        let is_in_sync = peer.is_in_sync();
        let Some(exchange) = &mut peer.exchange else { return };
        let Some(requested) = exchange.take_leaves_request(id) else { return };
        for PartitionLeaves { partition, disk_id, leaves: theirs } in &reply.leaves {
            // Leaves that were counted twice would end a full sync before the other leaves are compared.
            if !exchange.partitions.is_requested(*partition) {
                continue;
            }
            exchange.partitions.on_disk_id(*partition, *disk_id);
            if !local.store.owns(*partition) {
                continue;
            }
            let ours = local.store.leaves(*partition);
            let bits = leaf_bits(local.cluster.map.layout());
            let bytes = DIGEST_ENTRY_BYTES * theirs.len() as u64;
            local.cx.stats.anti_entropy_compared_bytes += bytes;
            local.cx.charge(Job::AntiEntropy, Cost::of_bytes(bytes));
            let leaves = differing(&ours, theirs).into_iter().filter(|leaf| *leaf >> bits == 0);
            let leaves =
                leaves.map(|leaf| (leaf, leaf_digest(&ours, leaf), leaf_digest(theirs, leaf))).collect();
            let Some(leaves) = peer.hot_leaves.filter_stable(
                *partition,
                leaves,
                ordinary_leaf_keys(&ours, bits),
                is_in_sync && !exchange.partitions.has_full_sync(*partition),
                local.cx.now.monotonic,
            ) else {
                exchange.partitions.requeue(*partition);
                continue;
            };
            let is_empty = |leaf| leaf_digest(&ours, leaf).count == 0 && leaf_digest(theirs, leaf).count == 0;
            let mut queued = 0;
            for (leaf, ours, theirs) in leaves {
                let is_recorded = exchange.digests.len() < MAX_RECORDED_DIGESTS;
                if is_recorded {
                    exchange.digests.insert((*partition, leaf), (ours, theirs));
                }
                let previous = peer.previous_digests.get(&(*partition, leaf));
                let is_unchanged = is_recorded && previous == Some(&(ours, theirs));
                queued += exchange.push_leaf(*partition, leaf, is_unchanged, is_empty);
            }
            exchange.partitions.on_leaves(*partition, queued);
        }
        exchange.partitions.end_leaves_request(&requested);
        self.finish_full_syncs(local, from);
        self.drive(local);
    }

    /// Starts as many Merkle leaf comparisons as the rate and concurrency limits allow, and finishes the
    /// completed anti-entropy exchanges.
    fn drive(&mut self, local: &mut ShardContext<'_>) {
        let running = self.peers.iter().filter(|(_, peer)| peer.exchange.is_some());
        for id in running.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.start_requests(local, id);
            let Some(peer) = self.peers.get_mut(&id) else { continue };
            let Some(exchange) = &peer.exchange else { continue };
            if exchange.is_complete() {
                debug_assert!(
                    exchange.partitions.is_finished(),
                    "an unfinished partition has no pending work"
                );
                local.cx.stats.anti_entropy_exchanges += 1;
                if !exchange.is_partial && !exchange.has_unrepaired {
                    self.lag.record_sync(id, exchange.started_at);
                }
                if !exchange.is_partial {
                    self.catch_up.on_exchange_completed(id, exchange.started_at, local.cx.now.monotonic);
                }
                peer.finish(local.cx.now.monotonic, local.store);
            }
        }
        self.drive_catch_up(local);
    }

    /// Starts the next pages of the exchange with `peer`, and requests more Merkle leaves if none are queued.
    fn start_requests(&mut self, local: &mut ShardContext<'_>, peer: NodeId) {
        let schedule = self.peers.get_mut(&peer).filter(|peer| peer.pause.until() <= local.cx.now.monotonic);
        let Some(exchange) = schedule.and_then(|peer| peer.exchange.as_mut()) else {
            return;
        };
        let balance = local.cx.balance(Job::AntiEntropy);
        exchange.start_pages(local, peer, &balance);
        if exchange.needs_leaves() && balance.has_tokens() {
            let active = self.active_partitions_except(local.cluster, peer);
            let Self { peers, recovery, transfers, .. } = self;
            if let Some(exchange) = peers.get_mut(&peer).and_then(|peer| peer.exchange.as_mut()) {
                exchange.request_leaves(local, peer, |local, id| {
                    active.contains(&id) || has_better_source(local, peer, id, recovery, transfers)
                });
            }
        }
    }

    /// Returns the awaited partitions that the exchanges with other peers are comparing. An exchange with a degraded peer
    /// holds back no other.
    fn active_partitions_except(&self, cluster: &ClusterState, peer: NodeId) -> BTreeSet<PartitionId> {
        let others = self.peers.iter().filter(|(id, _)| **id != peer && !cluster.peers.is_degraded(**id));
        others
            .filter_map(|(_, other)| other.exchange.as_ref())
            .flat_map(Exchange::active_partitions)
            .collect()
    }

    /// Finishes the completed full partition syncs from a peer, and reports them to data loss recovery,
    /// retirement of unused writer IDs and partition transfers.
    fn finish_full_syncs(&mut self, local: &mut ShardContext<'_>, from: NodeId) {
        let Some(peer) = self.peers.get_mut(&from) else { return debug_panic!("the peer is unknown") };
        let completed = peer.finish_full_syncs(local, from);
        for sync in &completed {
            let gaps = local.store.gap_count(sync.partition);
            for (id, peer) in &mut self.peers {
                peer.on_full_sync(*id, sync, gaps);
            }
        }
        self.recovery.on_full_sync(local, &completed);
        self.retirement.on_full_sync(local, &completed);
        self.transfers.on_full_sync(local, &completed);
    }

    /// Sets the timer for the next timeout, or for the next work that is due and within the rate limit.
    pub fn set_timer(&mut self, cx: &mut StepContext) {
        let balance = cx.balance(Job::AntiEntropy);
        let due = self.peers.values().filter_map(|peer| peer.next_timer(&balance));
        let due = due.chain(self.catch_up.next_timer(&balance)).min();
        cx.timers.set_if_earlier(&mut self.timer, due, Timer::AntiEntropy);
    }

    // Comparing the keys of a leaf.

    fn exchange_with(&mut self, peer: NodeId) -> Option<&mut Exchange> {
        self.peers.get_mut(&peer)?.exchange.as_mut()
    }

    /// Sends the keys and digests of a page of local rows in a differing Merkle leaf to the peer for
    /// comparison.
    pub fn on_leaf_page(
        &mut self,
        local: &mut ShardContext<'_>,
        peer: NodeId,
        number: u64,
        result: Result<ScanPage, LoadFailed>,
    ) {
        let Some(Exchange { comparisons, page_requests, .. }) = self.exchange_with(peer) else { return };
        let Some(comparison) = comparisons.get_mut(&number) else { return };
        let Ok(page) = result else { return self.skip(local, peer, number) };
        comparison.scanned_through = through(&page, comparison.last);
        let ScanBound { hash: last, key: last_key } = comparison.scanned_through.clone();
        let bytes = page.rows.iter().map(|(_, stored)| stored.len() as u64).sum::<u64>();
        local.cx.stats.anti_entropy_compared_bytes += bytes;
        comparison.rows = page.rows;
        let is_upgraded = local.cluster.map.layout().cluster_version() >= ClusterVersion::SECOND;
        let disk_pressure = local.pressure_for_repairs(comparison.range.partition);
        let has_sizes = disk_pressure != DiskPressure::Normal
            || is_upgraded && local.cluster.link(peer).is_low_on_space();
        let keys = comparison.rows.iter().filter_map(|row| compared_key(row, has_sizes)).collect();
        let range = CompareRange {
            header: request_header(local.cluster, comparison.range.partition),
            first: comparison.next,
            last,
            after: comparison.after.clone(),
            last_key,
            keys,
            disk_pressure,
            is_merged: is_upgraded,
        };
        page_requests.insert(local.cx.send_request(peer, PeerMessage::CompareRange(range)), number);
        // Charge now, because the rows have been read even if the peer never compares them.
        local.cx.charge(Job::AntiEntropy, Cost::of_bytes(bytes));
    }

    /// Handles a peer's anti-entropy comparison of one page of keys: merges the objects that it sent, and
    /// sends the objects that it lacks.
    pub fn on_compare_range_reply(
        &mut self,
        local: &mut ShardContext<'_>,
        from: NodeId,
        id: RequestId,
        reply: &CompareRangeReply,
    ) {
        let exchange = self.exchange_with(from).filter(|exchange| exchange.is_pending(id));
        let Some(Exchange { comparisons, page_requests, repairs, partitions, .. }) = exchange else {
            return self.on_late_page(local, reply);
        };
        let Some(number) = page_requests.remove(&id) else { return };
        let Some(comparison) = comparisons.get_mut(&number) else {
            return debug_panic!("a request has outlived its comparison");
        };
        local.observe_epoch(from, comparison.range.partition, reply.header.epoch);
        partitions.on_disk_id(comparison.range.partition, reply.header.disk_id);
        if reply.header.status == ReplicaStatus::DiskError {
            let partition = comparison.range.partition;
            self.transfers.record_read_error(local.cx.now.monotonic, from, partition);
            return self.skip(local, from, number);
        }
        let is_done = to_replica_error(reply.header.status).is_none() && reply.through >= comparison.next;
        if !is_done {
            return self.fail(local, from);
        }
        // A page costs the bytes read or the bytes transferred, whichever is more. The former are already charged.
        let compared = comparison.rows.iter().map(|(_, stored)| stored.len() as u64).sum::<u64>();
        comparison.on_reply(local, number, reply);
        repairs.extend(comparison.take_requested(local, number, reply));
        local.cx.wake_sender(from);
        let bytes = std::mem::take(&mut comparison.bytes);
        local.cx.charge(Job::AntiEntropy, Cost::of_bytes(bytes.saturating_sub(compared)));
        local.cx.stats.anti_entropy_transferred_bytes += bytes;
        if let Some(peer) = self.peers.get_mut(&from).filter(|_| reply.has_omissions) {
            peer.on_repair_rejected(local.cx.now.monotonic);
        }
        self.advance(local, from, number);
    }

    /// Merges the rows of a page whose exchange has ended, so that they need not cross a narrow link again.
    fn on_late_page(&mut self, local: &mut ShardContext<'_>, reply: &CompareRangeReply) {
        for (key, stored) in &reply.objects {
            if local.merge_late_row(reply.header.epoch, key.clone(), stored.clone()).is_err() {
                return;
            }
            local.cx.stats.anti_entropy_transferred_bytes += stored.len() as u64;
            local.cx.charge(Job::AntiEntropy, Cost::of_bytes(stored.len() as u64));
        }
    }

    /// Handles the outcome of a repair of the comparison `number`, which may have ended.
    pub(crate) fn on_repair_outcome(
        &mut self,
        local: &mut ShardContext<'_>,
        from: NodeId,
        number: u64,
        hashed_key: &HashedKey,
        outcome: Outcome,
    ) {
        let Some(peer) = self.peers.get_mut(&from) else { return };
        let comparison = peer.exchange.as_mut().and_then(|exchange| exchange.comparisons.get_mut(&number));
        let Some(comparison) = comparison else { return };
        let Superseded { dots, successors } = match outcome {
            Outcome::Stored(superseded) => superseded,
            Outcome::Rejected => return self.on_merged(local, from, number, false),
            Outcome::Skipped | Outcome::NoSpace => {
                peer.on_repair_rejected(local.cx.now.monotonic);
                return self.on_merged(local, from, number, false);
            }
            Outcome::Failed => {
                peer.on_repair_rejected(local.cx.now.monotonic);
                return self.fail(local, from);
            }
        };
        // The superseding version must be merged first. It may exist nowhere else, and the dropped versions
        // may have been acknowledged.
        let has_both =
            successors.is_empty() || comparison.merge(local, number, &hashed_key.key, &successors, false);
        comparison.bytes += successors.len() as u64;
        // The peer's version of a strict key replaces the local one, but only if that merge succeeds.
        let is_replaced = hashed_key.key.is_strict() && !successors.is_empty();
        let successors = match successors.is_empty() {
            true => Ok(Vec::new()),
            false => IncomingObject::decode(successors).map(|theirs| theirs.dots()),
        };
        if has_both
            && !dots.is_empty()
            && !is_replaced
            && let Ok(successors) = successors
        {
            local.store.drop_superseded(
                local.cx,
                hashed_key,
                dots,
                successors,
                WriteWaiter::Exchange(number, from),
            );
        } else {
            self.on_merged(local, from, number, has_both);
        }
    }

    /// Records that a row of a leaf comparison was merged or rejected, locally or on the peer.
    pub fn on_merged(&mut self, local: &mut ShardContext<'_>, peer: NodeId, number: u64, is_accepted: bool) {
        let comparison = self.exchange_with(peer).and_then(|exchange| exchange.comparisons.get_mut(&number));
        let Some(comparison) = comparison else { return };
        comparison.merging = comparison.merging.saturating_sub(1);
        comparison.keys += u64::from(is_accepted);
        // A rejected key stays unrepaired, and the comparison continues with the remaining keys.
        comparison.is_complete &= is_accepted;
        self.advance(local, peer, number);
    }

    /// Skips a Merkle leaf in an anti-entropy exchange because this node or the peer cannot read some of its
    /// rows. The exchange continues with the other leaves.
    fn skip(&mut self, local: &mut ShardContext<'_>, peer: NodeId, number: u64) {
        let Some(Exchange { comparisons, leaves, .. }) = self.exchange_with(peer) else {
            return debug_panic!("the exchange has ended");
        };
        let Some(comparison) = comparisons.get_mut(&number) else {
            return debug_panic!("the comparison has ended");
        };
        leaves.extend(comparison.skip(local));
        self.advance(local, peer, number);
    }

    /// Continues a Merkle leaf comparison with its next page of rows, or finishes it, once all received
    /// objects are merged.
    fn advance(&mut self, local: &mut ShardContext<'_>, peer: NodeId, number: u64) {
        let Some(exchange) = self.exchange_with(peer) else { return debug_panic!("the exchange has ended") };
        if exchange
            .comparisons
            .get_mut(&number)
            .is_some_and(|comparison| !comparison.merge_received(local, number))
        {
            return self.fail(local, peer);
        }
        let Some(comparison) =
            exchange.comparisons.get_mut(&number).filter(|comparison| comparison.merging == 0)
        else {
            return;
        };
        if let Some(next) = comparison.through.clone().next(comparison.last) {
            comparison.next = next.0;
            comparison.after = next.1;
            comparison.deadline = None;
            return self.drive(local);
        }
        let Some(LeafComparison { range, keys, received_bytes, is_complete, .. }) =
            exchange.comparisons.remove(&number)
        else {
            return debug_panic!("the comparison has ended");
        };
        local.cx.stats.anti_entropy_leaves_compared += range.leaves.len() as u64;
        exchange.has_unrepaired |= !is_complete;
        if !range.is_unchanged {
            // A partition that cannot be repaired must not end every exchange before the others get their turn.
            exchange.received_bytes += if is_complete { received_bytes } else { 0 };
            exchange.keys += keys;
            local.cx.stats.anti_entropy_keys_repaired += keys;
        }
        exchange.partitions.on_compared(range.partition, range.leaves.len(), is_complete);
        self.finish_full_syncs(local, peer);
        self.drive(local);
    }

    // Partition transfers.

    /// Returns the partitions whose transfer to this node is complete. `fenced` is the ID of this node's
    /// durable layout.
    pub fn completed_transfers(&self, local: &ShardContext<'_>, fenced: LayoutId) -> Vec<PartitionId> {
        self.transfers.completed(local, fenced)
    }

    /// Updates anti-entropy for a new cluster layout that changes the owners of the partitions in `changed`.
    pub fn on_layout(&mut self, local: &mut ShardContext<'_>, changed: &[PartitionId]) {
        if !changed.is_empty() {
            for peer in self.peers.values_mut() {
                peer.on_owners_changed(local.store);
            }
        }
        self.recovery.on_layout(changed);
        self.retirement.on_layout(local.cx.now.monotonic, changed);
        self.transfers.on_layout(local.cx.local_id(), local.cluster.map.layout(), changed);
        self.start_transfers(local);
    }

    /// Requests anti-entropy exchanges with the nodes from which partitions must be transferred to this node.
    pub fn start_transfers(&mut self, local: &mut ShardContext<'_>) {
        let now = local.cx.now.monotonic;
        if !self.transfers.poll_due(now) {
            return;
        }
        for (id, peer) in &mut self.peers {
            if self.transfers.pending_from(local, *id).next().is_some() {
                peer.request_exchange(now);
            }
        }
        self.set_timer(local.cx);
    }

    /// Handles a former or current owner's request that this node copy all data from that owner's replica of
    /// a partition.
    pub fn on_drain(&mut self, local: &mut ShardContext<'_>, from: NodeId, id: RequestId, request: &Drain) {
        let partition = request.header.partition;
        let now = local.cx.now.monotonic;
        let is_stable = local.cluster.map.is_stable(partition) && local.store.owns(partition);
        let reply_to = ReplyTo { node: from, id };
        let accepted = match local.admit_partition(&request.header) {
            Ok(()) if !is_stable => Err(ReplicaStatus::NotOwner),
            admitted => admitted.and_then(|()| self.transfers.on_drain(now, reply_to, partition)),
        };
        if let Err(status) = accepted {
            return local.respond_drain(reply_to, partition, status);
        }
        self.request_exchange(local, |peer| peer == from);
    }

    // Actor retirement.

    /// Handles a member's reply to a request to retire actors that are no longer used.
    pub fn on_retire_reply(
        &mut self,
        local: &mut ShardContext<'_>,
        from: NodeId,
        id: RequestId,
        reply: &RetireActorsReply,
    ) {
        self.retirement.on_reply(local, from, id, reply);
    }

    /// Does the periodic work that tombstone GC depends on: requests the other owners' records of seen
    /// writes, and retires actors that are no longer used.
    pub fn on_gc_timer(&mut self, local: &mut ShardContext<'_>) {
        self.retirement.on_timer(local);
        let now = local.cx.now.monotonic;
        if !self.peers.values().any(|peer| peer.reports.is_due(now)) {
            return;
        }
        let partitions = local.store.gc_report_partitions(local.cx, local.cluster.clock.now_ms(local.cx.now));
        for (id, peer) in self.peers.iter_mut().filter(|(_, peer)| peer.reports.is_due(now)) {
            peer.reports.send(local, *id, &partitions);
        }
    }

    /// Records that an anti-entropy exchange started by a peer found no differences in this shard's
    /// partitions.
    pub fn on_in_sync(&mut self, peer: NodeId, now: Instant, store: &ShardStore) {
        if let Some(schedule) = self.peers.get_mut(&peer) {
            schedule.on_in_sync(now, store);
            self.lag.record_sync(peer, now);
            self.catch_up.on_exchange_completed(peer, now, now);
        }
    }
}

/// Returns the partitions that have unused actors to retire, or whose tombstone GC is blocked while all their
/// owners are alive.
fn gc_partitions(local: &ShardContext<'_>) -> impl Iterator<Item = PartitionId> {
    let peers = &local.cluster.peers;
    let is_alive = move |node| peers.state(node) == MemberState::Alive;
    let pending_gc =
        local.store.gc_blocked_partitions().filter(move |(_, others)| others.iter().copied().all(is_alive));
    pending_gc.map(|(id, _)| id).chain(local.store.retiring_partitions())
}

/// Combines the digests of many partitions into one hash.
pub fn combined_digest(digests: &[(PartitionId, RangeDigest)]) -> u128 {
    let mut hasher = blake3::Hasher::new();
    for (partition, RangeDigest { count, sum }) in digests {
        hasher.update(&partition.prefix.to_le_bytes());
        hasher.update(&[partition.depth]);
        hasher.update(&count.to_le_bytes());
        hasher.update(&sum.to_le_bytes());
    }
    hasher.finalize().as_bytes().first_chunk().map_or(0, |bytes| u128::from_le_bytes(*bytes))
}

fn leaf_digest(leaves: &[(u32, RangeDigest)], leaf: u32) -> RangeDigest {
    leaves.iter().find(|(number, _)| *number == leaf).map(|(_, sum)| *sum).unwrap_or_default()
}

/// Returns the IDs of the partitions or Merkle leaves whose digests differ between two lists, including IDs
/// that appear in only one list.
fn differing<N: Copy + Ord>(ours: &[(N, RangeDigest)], theirs: &[(N, RangeDigest)]) -> Vec<N> {
    let to_map = |digests: &[(N, RangeDigest)]| digests.iter().copied().collect::<BTreeMap<N, RangeDigest>>();
    let ours = to_map(ours);
    let theirs = to_map(theirs);
    let names: BTreeSet<N> = ours.keys().chain(theirs.keys()).copied().collect();
    names.into_iter().filter(|name| ours.get(name) != theirs.get(name)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_leaf_counts_as_different() {
        let sum = |count| RangeDigest { count, sum: 7 };
        let ours = [(1, sum(1)), (2, sum(1)), (3, sum(1))];
        assert_eq!(differing(&ours, &[(1, sum(1)), (2, sum(2)), (4, sum(1))]), [2, 3, 4]);
        assert_eq!(differing(&ours, &ours), [0; 0]);
    }
}
