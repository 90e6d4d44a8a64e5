//! Replica recovery: decides when a replica that lost data is provably complete again (`docs/causality.md`).
//!
//! A replica that lost data does not count toward quorums. Being equal to the other replicas proves nothing,
//! because an acknowledged write may still be in transit or be held as a hint for an owner. A partition
//! therefore becomes quorum-eligible again only after two steps:
//!
//! 1. After the loss, every other member reports that it holds no hints for any of the partition's owners.
//! 2. Then a full sync from each other owner compares all differences and merges everything received. These
//!    owners' replicas must be quorum-eligible. An aborted exchange proves nothing about the keys that it did
//!    not reach.
//!
//! An unreachable member delays recovery. An operator can accept the data loss instead.

use std::collections::{BTreeMap, BTreeSet};

use gramme_api::RecoveringPartition;
use gramme_base::planted;
use gramme_ring::{NodeId, PartitionId};
use gramme_shard::ShardContext;
use gramme_step::Instant;

use super::full_sync::CompletedSync;
use super::transfer::is_new_owner;

/// The full syncs completed toward replica recovery since the last data loss.
#[derive(Debug, Default)]
pub(super) struct RecoveryProgress {
    /// The start time of the last completed full sync of each partition from each peer.
    synced_at: BTreeMap<(PartitionId, NodeId), Instant>,
}

impl RecoveryProgress {
    /// Discards all recovery progress, which a new data loss has invalidated.
    pub(super) fn clear(&mut self) {
        *self = Self::default();
    }

    /// Discards the recovery progress of partitions whose owners changed, because this node may have lost and
    /// regained them.
    pub(super) fn on_layout(&mut self, changed: &[PartitionId]) {
        self.synced_at.retain(|(partition, _), _| changed.binary_search(partition).is_err());
    }

    /// Records completed full syncs of partitions from a peer as progress toward recovery from data loss.
    /// Only those from quorum-eligible replicas count toward recovery.
    pub(super) fn on_full_sync(&mut self, local: &mut ShardContext<'_>, completed: &[CompletedSync]) {
        if local.store.counts().recovering == 0 || completed.is_empty() {
            return;
        }
        for completed in completed.iter().filter(|completed| completed.is_eligible) {
            self.synced_at.insert((completed.partition, completed.peer), completed.started_at);
        }
        self.finish_recovery(local);
    }

    /// Returns `true` unless `partition` has had a full sync from `peer`. It counts only if it started after all hints were
    /// delivered, or if some have still not been.
    pub(super) fn lacks_sync(&self, local: &ShardContext<'_>, partition: PartitionId, peer: NodeId) -> bool {
        self.synced_at.get(&(partition, peer)).is_none_or(|started_at| {
            let drained_at = local.cluster.hints_drained_since(local.cx.local_id(), partition);
            drained_at.is_some_and(|drained_at| *started_at < drained_at)
        })
    }

    /// Returns `true` if `partition` has had any full sync from `peer`.
    pub(super) fn has_copied(&self, partition: PartitionId, peer: NodeId) -> bool {
        self.synced_at.contains_key(&(partition, peer))
    }

    /// Returns each recovering partition with the nodes that may still have its missing data.
    pub(super) fn recovering_partitions(&self, local: &ShardContext<'_>) -> Vec<RecoveringPartition> {
        let ShardContext { cx, cluster, store } = local;
        let to_status = |partition| {
            let layout = cluster.map.layout();
            let others = layout
                .other_owners(partition, cx.local_id())
                .filter(|peer| !is_new_owner(layout, partition, *peer));
            let not_compared: BTreeSet<NodeId> =
                others.filter(|peer| self.lacks_sync(local, partition, *peer)).collect();
            RecoveringPartition {
                partition,
                keys: store.key_count(partition),
                unsynced_owners: not_compared.into_iter().collect(),
                hint_holders: cluster
                    .hint_holders(cx.local_id(), &cluster.map.all_owners(partition).collect::<Vec<_>>()),
            }
        };
        store.recovering_partitions().map(to_status).collect()
    }

    /// Ends recovery for the partitions that are proven complete, so that they count toward quorums again.
    pub(super) fn finish_recovery(&mut self, local: &mut ShardContext<'_>) {
        let ShardContext { cx, cluster, store } = local;
        let local_id = cx.local_id();
        let layout = cluster.map.layout();
        let is_recovered = |partition: &PartitionId| {
            // A new owner has no data that the old owners lack.
            let others = layout
                .other_owners(*partition, local_id)
                .filter(|peer| !is_new_owner(layout, *partition, *peer));
            // This is also `None` if there is no other replica of the lost data.
            let synced_at = others.map(|peer| self.synced_at.get(&(*partition, peer))).min().flatten();
            // The hints come last, because checking them takes up to O(S²) time for S nodes.
            synced_at.is_some_and(|synced_at| {
                cluster
                    .hints_drained_since(local_id, *partition)
                    .is_some_and(|drained_at| *synced_at >= drained_at)
            })
        };
        let recovered: Vec<PartitionId> = store
            .recovering_partitions()
            .filter(|partition| planted!(FinishRecoveryEarly) || is_recovered(partition))
            .collect();
        if !recovered.is_empty() {
            self.synced_at.retain(|(partition, _), _| !recovered.contains(partition));
            store.finish_recovery(cx, &recovered);
        }
    }
}
