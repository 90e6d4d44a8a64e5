//! How amnesia ends: with a proof that nothing is missing any more (`docs/causality.md`, Handing on).
//!
//! A copy that lost data does not count. Equality with the other copies proves nothing: an acknowledged write may still be in
//! transit, or be a hint for an owner. So a partition counts again only after two steps. First, every other member reports,
//! after the loss, that it keeps no hints for any of the partition's owners. Then an exchange with each other owner compares
//! all differences, and everything received is merged. The copies of these owners must count. An aborted exchange proves
//! nothing about the keys that it did not reach. An absent member delays the proof. An operator can accept the loss instead.

use std::collections::{BTreeMap, BTreeSet};

use gramme_api::RecoveringPartition;
use gramme_base::planted;
use gramme_ring::{NodeId, PartitionId};
use gramme_shard::ShardContext;
use gramme_step::Instant;

use super::full_sync::CompletedSync;
use super::transfer::is_new_owner;

/// What has been proven since the last loss.
#[derive(Debug, Default)]
pub(super) struct RecoveryProgress {
    /// Start time of the last complete exchange of a partition with a peer, in microseconds.
    synced_at: BTreeMap<(PartitionId, NodeId), Instant>,
}

impl RecoveryProgress {
    /// Data was lost: earlier proofs say nothing.
    pub(super) fn clear(&mut self) {
        *self = Self::default();
    }

    /// Drops the proofs of partitions whose owners have changed: this node may have lost and regained a partition.
    pub(super) fn on_layout(&mut self, changed: &[PartitionId]) {
        self.synced_at.retain(|(partition, _), _| changed.binary_search(partition).is_err());
    }

    /// Records complete pulls. Only pulls from copies that count prove anything.
    pub(super) fn on_full_sync(&mut self, local: &mut ShardContext<'_>, completed: &[CompletedSync]) {
        if local.cx.stats.partitions_recovering == 0 {
            return;
        }
        for completed in completed.iter().filter(|completed| completed.is_eligible) {
            self.synced_at.insert((completed.partition, completed.peer), completed.started_at);
        }
        self.finish_recovery(local);
    }

    /// For each amnesiac partition, where the missing data may still be.
    pub(super) fn recovering_partitions(&self, local: &ShardContext<'_>) -> Vec<RecoveringPartition> {
        let ShardContext { cx, cluster, store } = local;
        let to_status = |partition| {
            let drained_at = cluster.hints_drained_since(cx.local_id(), partition);
            let is_compared = |peer: &NodeId| {
                let started_at = self.synced_at.get(&(partition, *peer));
                started_at
                    .is_some_and(|started_at| drained_at.is_none_or(|drained_at| *started_at >= drained_at))
            };
            let layout = cluster.map.layout();
            let others = layout
                .other_owners(partition, cx.local_id())
                .filter(|peer| !is_new_owner(layout, partition, *peer));
            let not_compared: BTreeSet<NodeId> = others.filter(|peer| !is_compared(peer)).collect();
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

    /// Lets partitions count again that are proven complete.
    pub(super) fn finish_recovery(&mut self, local: &mut ShardContext<'_>) {
        let ShardContext { cx, cluster, store } = local;
        let (local_id, layout) = (cx.local_id(), cluster.map.layout());
        let is_recovered = |partition: &PartitionId| {
            // A new owner has nothing that the old ones lack.
            let mut others = layout
                .other_owners(*partition, local_id)
                .filter(|peer| !is_new_owner(layout, *partition, *peer))
                .peekable();
            if others.peek().is_none() {
                // There was no other copy of what was lost.
                return false;
            }
            let Some(drained_at) = cluster.hints_drained_since(cx.local_id(), *partition) else {
                return false;
            };
            let is_synced = |peer| {
                self.synced_at.get(&(*partition, peer)).is_some_and(|started_at| *started_at >= drained_at)
            };
            others.all(is_synced)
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
