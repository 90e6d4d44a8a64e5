//! Full sync: merges all of a peer's data for a partition, and then adopts the peer's seen-set
//! (`docs/causality.md`).
//!
//! A replica that missed a write never receives it once the write is superseded. Its seen-set would keep that
//! gap permanently, and no context that covers the write could be garbage-collected. The replica therefore
//! adopts a peer's seen-set after it has merged all data that belongs to that set.
//!
//! The adopted set must be the peer's synced set from the start of the exchange, because by the end the peer
//! may have seen writes that were never sent here. Every key whose versions differ is compared before the set
//! is adopted.
//!
//! One race remains. A version in the set that was superseded long ago may arrive late from another node, for
//! a key that was already compared. It would be live here and count as seen, while the version that
//! superseded it is garbage-collected everywhere. New dots are therefore recorded during the exchange, and
//! the set is not adopted if it contains any of them. Under steady load, the current set always contains
//! versions that are still in transit. The set from the previous exchange does not, so it is used instead.
//!
//! A full sync also adopts the peer's promise and floor for strict keys. The same race applies to the floor: a
//! version that the peer would reject may arrive for a key that was already compared. The sync then fails.

use std::collections::BTreeMap;

use gramme_base::planted;
use gramme_ring::change::LayoutId;
use gramme_ring::{NodeId, PartitionId};
use gramme_shard::{OwnerReport, ShardContext, ShardStore};
use gramme_step::Instant;
use gramme_wire::peer::{PartitionBallots, PartitionSeenSet, RootsReply};

/// An in-progress anti-entropy sync that merges all of a peer's data for one partition and then adopts its
/// record of seen writes.
#[derive(Debug)]
pub(super) struct FullSync {
    peer: NodeId,
    started_at: Instant,
    /// The time before which every write had reached an owner when the sync started, as Unix time in
    /// milliseconds.
    stable_before_ms: u64,
    /// The ID of the local disk when this full sync of a partition started. If it changes, the data merged so
    /// far is lost.
    local_disk_id: u64,
    /// The peer's seen-set when the full sync started, or `None` until it arrives.
    seen: Option<PartitionSeenSet>,
    /// Whether the peer's replica of the partition being synced counts toward quorums.
    is_eligible: bool,
    /// The ID of the cluster layout that the peer had stored durably when the full sync started.
    fenced: LayoutId,
    /// Whether some of the peer's data could not be merged.
    has_failed: bool,
}

/// A completed full sync, after which this node has all the data that the peer had for the partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct CompletedSync {
    pub(super) partition: PartitionId,
    pub(super) peer: NodeId,
    pub(super) started_at: Instant,
    /// Whether the peer's replica of the fully synced partition counted toward quorums.
    pub(super) is_eligible: bool,
    /// The ID of the cluster layout that the peer had stored durably when the full sync started.
    pub(super) fenced: LayoutId,
}

impl FullSync {
    /// Starts a full sync, which merges all of a peer's data for `partition` into this node. Returns `None`
    /// if this node does not own it.
    pub(super) fn start(
        local: &mut ShardContext<'_>,
        peer: NodeId,
        partition: PartitionId,
    ) -> Option<(PartitionId, Self)> {
        local.store.watch(partition, peer)?;
        let sync = Self {
            peer,
            started_at: local.cx.now.monotonic,
            stable_before_ms: local.cluster.stable_before(local.cx.local_id(), partition),
            local_disk_id: local.store.actor_epoch(partition).1,
            seen: None,
            is_eligible: true,
            fenced: LayoutId::default(),
            has_failed: false,
        };
        Some((partition, sync))
    }

    /// Records, for a full sync of a partition, the peer's seen-set.
    pub(super) fn on_seen(&mut self, seen: &PartitionSeenSet, reply: &RootsReply) {
        self.seen = Some(seen.clone());
        self.is_eligible = !reply.ineligible.contains(&seen.partition);
        self.fenced = reply.fenced;
    }

    /// Fails a partition's full sync if the peer's disk ID has changed since it sent its seen-set.
    pub(super) fn on_disk_id(&mut self, disk_id: u64) {
        if self.seen.as_ref().is_some_and(|seen| seen.disk_id != disk_id) {
            self.fail();
        }
    }

    pub(super) const fn peer(&self) -> NodeId {
        self.peer
    }

    pub(super) const fn fail(&mut self) {
        self.has_failed = true;
    }

    pub(super) const fn has_failed(&self) -> bool {
        self.has_failed
    }

    /// Finishes a partition's full sync by adopting the peer's record of seen writes, or the previous
    /// exchange's record if concurrent writes make that unsafe.
    ///
    /// Returns `None` unless all data that belongs to one of these sets has been merged.
    pub(super) fn finish(
        self,
        local: &mut ShardContext<'_>,
        partition: PartitionId,
        previous_seen_sets: &mut BTreeMap<PartitionId, PartitionSeenSet>,
    ) -> Option<CompletedSync> {
        let Self { peer, started_at, stable_before_ms, local_disk_id, seen, is_eligible, fenced, has_failed } =
            self;
        let seen = seen.filter(|_| !has_failed)?;
        let before = previous_seen_sets.remove(&partition).filter(|before| before.disk_id == seen.disk_id);
        if !local.store.owns(partition) || local.store.actor_epoch(partition).1 != local_disk_id {
            return None;
        }
        let ShardContext { cx, cluster, store } = local;
        let PartitionBallots { promise, floor } = seen.ballots;
        let mut ballots = PartitionBallots::default();
        if !planted!(StrictSyncKeepsPromise) {
            ballots.promise = promise;
        }
        // A former owner only sends data, so it has not rejected the local versions that are below its floor.
        if cluster.map.layout().is_any_owner(partition, peer) && !planted!(StrictSyncKeepsFloor) {
            let is_higher = floor > store.ballots(partition).floor;
            if is_higher
                && store.has_new_versions_below(partition, floor, peer)
                && !planted!(StrictSyncIgnoresStale)
            {
                cx.stats.anti_entropy_full_syncs_raced += 1;
                store.raise_ballots(cx, partition, ballots);
                return None;
            }
            ballots = PartitionBallots { promise: ballots.promise.max(floor), floor };
        }
        let report = |seen: PartitionSeenSet, is_eligible: bool| {
            let ballots = (is_eligible || planted!(StrictFloorFromRecovering)).then_some(seen.ballots);
            OwnerReport { seen: seen.dots, stable_before_ms, epoch: seen.epoch, ballots }
        };
        let is_usable =
            |seen: &PartitionSeenSet, store: &ShardStore| !store.has_new_dots(partition, &seen.dots, peer);
        let report = if is_usable(&seen, store) {
            report(seen, is_eligible)
        } else {
            cx.stats.anti_entropy_full_syncs_raced += 1;
            previous_seen_sets.insert(partition, seen);
            let Some(before) = before.filter(|before| is_usable(before, store)) else {
                store.raise_ballots(cx, partition, ballots);
                return None;
            };
            report(before, false)
        };
        store.finish_full_sync(cx, partition, peer, report, ballots);
        cx.stats.anti_entropy_full_syncs += 1;
        Some(CompletedSync { partition, peer, started_at, is_eligible, fenced })
    }
}
