//! Tracks which local replicas count toward R and W across restarts, verification, data loss and recovery.

use gramme_base::planted;
use gramme_cluster::ClusterState;
use gramme_quorum::ActorEpoch;
use gramme_ring::{NodeId, PartitionId};
use gramme_step::{BatchOp, DurabilityLevel, StepContext};
use gramme_vclock::Actor;
use gramme_wire::peer::Priority;

use super::ShardStore;
use super::partition::{Ineligible, NewEpoch, Partition};
use super::record::{DataLossState, Role};

/// The sums over the partitions of one shard.
#[derive(Clone, Copy, Debug, Default)]
pub struct StoreCounts {
    pub keys: u64,
    /// The total size of all objects. It may be negative while the sizes of split partitions are estimates.
    bytes: i64,
    /// The number of owned partitions that may lack acknowledged writes.
    pub recovering: u64,
    /// The number of owned partitions whose check for a rollback has not finished.
    pub unverified: u64,
}

impl StoreCounts {
    /// Returns the total size of all objects, in bytes.
    #[must_use]
    pub const fn object_bytes(self) -> u64 {
        if self.bytes < 0 { 0 } else { self.bytes.cast_unsigned() }
    }
}

impl ShardStore {
    /// Checks whether the local replica of `partition` counts toward R and W.
    ///
    /// As a fallback, this node counts only if all partitions that it owns do, because a disk that lost
    /// partition data may also have lost hints.
    pub fn check_eligible(&self, partition: PartitionId) -> Result<(), Ineligible> {
        let own = self.owned(partition).map(Partition::check_eligible);
        let any = || self.ineligible_reason.or(self.ineligible_elsewhere);
        let result = own.unwrap_or_else(|| any().map_or(Ok(()), Err));
        if planted!(CountRecovering) { Ok(()) } else { result }
    }

    /// Returns `true` if the local replica of `partition` is unverified because no other owner responds. It then
    /// counts for this node's gets and puts that need no other replica.
    pub fn is_provisional(&self, cluster: &ClusterState, local_id: NodeId, partition: PartitionId) -> bool {
        !self.all_eligible()
            && self.owned(partition).map(Partition::check_eligible) == Some(Err(Ineligible::Unverified))
            && cluster.map.is_in_all_sets(partition, local_id)
            && cluster
                .rollback_detector
                .is_isolated_from(cluster.map.layout().other_owners(partition, local_id))
    }

    /// Returns why the first of this shard's partitions that does not count toward quorums is excluded
    /// (recovering or unverified), if there is one.
    pub const fn first_ineligible(&self) -> Option<Ineligible> {
        self.ineligible_reason
    }

    /// Records why a partition of another shard on this node does not count toward quorums, or that all of
    /// them count.
    ///
    /// Hints count toward quorums only if all of the node's partitions do.
    pub const fn set_ineligible_elsewhere(&mut self, reason: Option<Ineligible>) {
        self.ineligible_elsewhere = reason;
    }

    /// Returns `true` if all of this shard's partitions count toward quorums.
    pub const fn all_eligible(&self) -> bool {
        self.ineligible_reason.is_none()
    }

    /// Returns the owned partitions that do not count toward quorums.
    pub fn ineligible_partitions(&self) -> impl Iterator<Item = PartitionId> {
        let ineligible =
            self.partitions.iter().filter(|(_, entry)| entry.is_owned() && entry.check_eligible().is_err());
        ineligible.map(|(id, _)| *id)
    }

    /// Returns `true` if other owners have confirmed, for every partition that this shard owns, that its data
    /// was not rolled back before the last restart.
    pub fn all_verified(&self) -> bool {
        self.partitions.values().filter(|entry| entry.is_owned()).all(Partition::is_verified)
    }

    /// Returns the owned partitions that may lack acknowledged writes.
    pub fn recovering_partitions(&self) -> impl Iterator<Item = PartitionId> {
        let recovering =
            self.partitions.iter().filter(|(_, entry)| entry.is_owned() && entry.is_recovering());
        recovering.map(|(id, _)| *id)
    }

    /// Returns the number of keys in `partition`, or 0 if this node does not own it.
    pub fn key_count(&self, partition: PartitionId) -> u64 {
        self.owned(partition).map_or(0, |owned| owned.total().count)
    }

    /// Puts all partitions into recovery after a data loss, and returns the rows to store.
    ///
    /// `boot` must be later than every previous boot time and actor epoch.
    pub fn on_data_loss(&mut self, cx: &mut StepContext, boot: u64) -> Vec<BatchOp> {
        cx.boot = boot;
        self.latest_epoch_start_us = boot;
        // If memory was rolled back with the disk, the old actors would issue the same dots again.
        self.hints.clear_actors();
        self.actor_epoch = ActorEpoch { actor: Some(Actor(cx.random())), started_at_us: cx.boot };
        self.data_loss = DataLossState::DataAndVotes;
        let reset = |owned: &mut Partition| {
            owned.on_data_loss(NewEpoch {
                actor: Actor(cx.random()),
                disk_id: cx.random(),
                started_at_us: boot,
            });
            owned.record()
        };
        let rows = self.partitions.values_mut().map(reset).collect();
        self.refresh_eligibility(cx);
        rows
    }

    /// Ends recovery for `partitions`, so that they count toward quorums again.
    ///
    /// The log orders this change after the writes that recovery merged.
    pub fn finish_recovery(&mut self, cx: &mut StepContext, partitions: &[PartitionId]) {
        let rows: Vec<BatchOp> =
            partitions.iter().filter_map(|id| Some(self.owned_mut(*id)?.finish_recovery())).collect();
        cx.commit(rows, DurabilityLevel::Synced, Priority::Foreground);
        self.refresh_eligibility(cx);
    }

    /// Marks the owned partitions that the predicate selects as confirmed not to have been rolled back, which
    /// is required to count toward quorums.
    pub fn mark_verified(&mut self, cx: &mut StepContext, is_verified: impl Fn(PartitionId) -> bool) {
        for (id, owned) in
            self.partitions.iter_mut().filter(|(_, entry)| entry.is_owned() && !entry.is_verified())
        {
            if is_verified(*id) {
                owned.mark_verified();
            }
        }
        self.refresh_eligibility(cx);
    }

    /// Initializes the statistics and quorum eligibility at startup. Returns each partition's record, with
    /// its new actor epoch, for storing.
    pub fn initialize(&mut self, cx: &mut StepContext) -> Vec<BatchOp> {
        let readable = || self.partitions.values().filter(|entry| entry.role() != Role::Dropping);
        let keys: u64 = readable().map(|entry| entry.total().count).sum();
        self.add_to_counts(cx, keys.cast_signed(), readable().map(Partition::bytes).sum());
        self.refresh_eligibility(cx);
        self.partitions.values_mut().map(Partition::record).collect()
    }

    /// Returns the numbers that describe all partitions of this shard.
    pub const fn counts(&self) -> StoreCounts {
        self.counts
    }

    /// Adjusts the number of keys, and the total size of their objects.
    pub(super) const fn add_to_counts(&mut self, cx: &mut StepContext, keys: i64, bytes: i64) {
        self.counts.keys = self.counts.keys.saturating_add_signed(keys);
        self.counts.bytes += bytes;
        cx.stats.keys = self.counts.keys;
        cx.stats.object_bytes = self.counts.object_bytes();
    }

    pub(super) fn refresh_eligibility(&mut self, cx: &mut StepContext) {
        let owned = || self.partitions.values().filter(|entry| entry.is_owned());
        self.ineligible_reason = owned().find_map(|owned| owned.check_eligible().err());
        let count =
            |predicate: fn(&Partition) -> bool| owned().filter(|owned| predicate(owned)).count() as u64;
        self.counts.recovering = count(Partition::is_recovering);
        self.counts.unverified = count(|owned| !owned.is_verified());
        cx.stats.partitions_recovering = self.counts.recovering;
        cx.stats.partitions_unverified = self.counts.unverified;
    }
}
