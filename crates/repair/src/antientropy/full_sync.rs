//! Taking over what another replica has seen (`docs/causality.md`, Handing on).
//!
//! A replica that missed a write never receives it once it has been replaced. Its seen-set has a gap there for ever, and no
//! context that covers the write could be forgotten. So the replica takes over another one's seen-set, once it has merged
//! all data that belongs to this set.
//!
//! The set must be that of the beginning of the exchange, synced. At the end, the peer may have seen writes that were never
//! sent here. Every key whose versions differ is compared before the set is taken over. One trap is left. A version in the
//! set that was replaced long ago may arrive late from elsewhere, at a key that was compared already. It would be live here
//! and count as seen, while its replacement is forgotten everywhere. So new dots are recorded during the exchange, and the
//! set is not taken over if it contains one of them. Under a steady load the present set always contains versions that are
//! still in transit. The set of the previous exchange does not, and serves as well.

use std::collections::BTreeMap;

use gramme_base::planted;
use gramme_ring::change::LayoutId;
use gramme_ring::{NodeId, PartitionId};
use gramme_shard::{OwnerReport, ShardContext, ShardStore};
use gramme_step::Instant;
use gramme_wire::peer::{PartitionSeenSet, RootsReply};

/// An exchange's remaining work on a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SyncProgress {
    /// The leaves were not compared yet.
    NotStarted,
    LeavesLeft(usize),
    /// Some of the data could not be taken.
    Failed,
}

/// A partition that is being pulled from another replica.
#[derive(Debug)]
pub(super) struct FullSync {
    started_at: Instant,
    /// Time up to which all writes had reached an owner by then, in milliseconds since 1970.
    stable_before_ms: u64,
    /// Disk life of this node. Data merged in an earlier one is lost.
    local_disk_id: u64,
    /// Number of new dots recorded when the pull began.
    dot_log_start: usize,
    /// The peer's seen-set at the beginning. `None` until it has arrived.
    seen: Option<PartitionSeenSet>,
    /// Whether the peer's copy counts.
    is_eligible: bool,
    /// The layout on the peer's disk then.
    fenced: LayoutId,
    progress: SyncProgress,
}

/// A completed pull: all that a peer had of a partition is here.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct CompletedSync {
    pub(super) partition: PartitionId,
    pub(super) peer: NodeId,
    pub(super) started_at: Instant,
    /// Whether the peer's copy counts.
    pub(super) is_eligible: bool,
    /// The layout on the peer's disk at the beginning.
    pub(super) fenced: LayoutId,
}

impl FullSync {
    /// Begins a pull. `None` if this node does not own the partition.
    pub(super) fn start(local: &mut ShardContext<'_>, partition: PartitionId) -> Option<(PartitionId, Self)> {
        let dot_log_start = local.store.watch(partition)?;
        let sync = Self {
            started_at: local.cx.now.monotonic,
            stable_before_ms: local.cluster.stable_before(local.cx.local_id(), partition),
            local_disk_id: local.store.actor_epoch(partition).1,
            dot_log_start,
            seen: None,
            is_eligible: true,
            fenced: LayoutId::default(),
            progress: SyncProgress::NotStarted,
        };
        Some((partition, sync))
    }

    /// The roots were compared, and the peer has sent its seen-set.
    pub(super) fn on_seen(&mut self, seen: &PartitionSeenSet, reply: &RootsReply, is_differing: bool) {
        self.seen = Some(seen.clone());
        self.is_eligible = !reply.ineligible.contains(&seen.partition);
        self.fenced = reply.fenced;
        if !is_differing || planted!(MergeSeenUncompared) {
            self.progress = SyncProgress::LeavesLeft(0);
        }
    }

    /// The leaves were compared, and so many of them differ.
    pub(super) fn on_leaves(&mut self, differing: usize) {
        // Each leaf would be counted down twice, and another one not at all.
        debug_assert!(
            !matches!(self.progress, SyncProgress::LeavesLeft(_)),
            "a partition's leaves are compared twice"
        );
        if self.progress == SyncProgress::NotStarted {
            self.progress = SyncProgress::LeavesLeft(differing);
        }
    }

    /// Rows came from this disk life of the peer. If it is a new life, the pull fails.
    pub(super) fn on_disk_id(&mut self, disk_id: u64) {
        if self.seen.as_ref().is_some_and(|seen| seen.disk_id != disk_id) {
            self.progress = SyncProgress::Failed;
        }
    }

    /// A leaf was compared. `is_complete` says whether all received states were merged.
    pub(super) const fn on_leaf(&mut self, is_complete: bool) {
        self.progress = match self.progress {
            SyncProgress::LeavesLeft(leaves) if is_complete => {
                SyncProgress::LeavesLeft(leaves.saturating_sub(1))
            }
            _ => SyncProgress::Failed,
        };
    }

    pub(super) const fn is_complete(&self) -> bool {
        matches!(self.progress, SyncProgress::LeavesLeft(0) | SyncProgress::Failed)
    }

    /// Takes over the peer's seen-set, or the one of the last exchange, if all data that belongs to it is here.
    pub(super) fn finish(
        self,
        local: &mut ShardContext<'_>,
        peer: NodeId,
        partition: PartitionId,
        previous_seen_sets: &mut BTreeMap<PartitionId, PartitionSeenSet>,
    ) -> Option<CompletedSync> {
        let Self {
            started_at,
            stable_before_ms,
            local_disk_id,
            dot_log_start,
            seen,
            is_eligible,
            fenced,
            progress,
        } = self;
        let seen = seen.filter(|_| progress != SyncProgress::Failed)?;
        let before = previous_seen_sets.remove(&partition).filter(|before| before.disk_id == seen.disk_id);
        if !local.store.owns(partition) || local.store.actor_epoch(partition).1 != local_disk_id {
            return None;
        }
        let ShardContext { cx, store, .. } = local;
        let is_usable = |seen: &PartitionSeenSet, store: &ShardStore| {
            !store.has_new_dots(partition, dot_log_start, &seen.dots, peer)
        };
        if is_usable(&seen, store) {
            store.merge_seen(cx, partition, peer, OwnerReport { seen: seen.dots, stable_before_ms });
        } else {
            cx.stats.anti_entropy_full_syncs_raced += 1;
            previous_seen_sets.insert(partition, seen);
            let before = before.filter(|before| is_usable(before, store))?;
            store.merge_seen(cx, partition, peer, OwnerReport { seen: before.dots, stable_before_ms });
        }
        cx.stats.anti_entropy_full_syncs += 1;
        Some(CompletedSync { partition, peer, started_at, is_eligible, fenced })
    }
}
