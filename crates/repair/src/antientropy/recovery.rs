//! How amnesia ends: with a proof that nothing is missing any more (`docs/causality.md`, Handing on).
//!
//! A copy that lost data does not count. Equality with the other copies proves nothing: an acknowledged write may still be in
//! transit, or be a hint for an owner. So a partition counts again only after two steps. First, every other member reports,
//! after the loss, that it keeps no hints for any of the partition's owners. Then an exchange with each other owner compares
//! all differences, and everything received is merged. The copies of these owners must count. An aborted exchange proves
//! nothing about the keys that it did not reach. An absent member delays the proof. An operator can accept the loss instead.

use std::collections::{BTreeMap, BTreeSet};

use gramme_api::Loss;
use gramme_base::planted;
use gramme_ring::{NodeId, PartitionId};
use gramme_shard::Local;
use gramme_step::Instant;

use super::transfer::arrives;
use super::full_sync::Whole;

/// What has been proven since the last loss.
#[derive(Debug, Default)]
pub(super) struct Proof {
    /// Start time of the last complete exchange of a partition with a peer, in microseconds.
    whole: BTreeMap<(PartitionId, NodeId), Instant>,
}

impl Proof {
    /// Data was lost: earlier proofs say nothing.
    pub(super) fn clear(&mut self) {
        *self = Self::default();
    }

    /// Drops the proofs of partitions whose owners have changed: this node may have lost and regained a partition.
    pub(super) fn on_layout(&mut self, changed: &[PartitionId]) {
        self.whole.retain(|(partition, _), _| changed.binary_search(partition).is_err());
    }

    /// Records complete pulls. Only pulls from copies that count prove anything.
    pub(super) fn on_whole(&mut self, local: &mut Local<'_>, whole: &[Whole]) {
        if local.cx.stats.amnesiac_partitions == 0 {
            return;
        }
        for whole in whole.iter().filter(|whole| whole.counts) {
            self.whole.insert((whole.partition, whole.peer), whole.began);
        }
        self.end_amnesia(local);
    }

    /// For each amnesiac partition, where the missing data may still be.
    pub(super) fn losses(&self, local: &Local<'_>) -> Vec<Loss> {
        let Local { cx, node, shard } = local;
        let loss = |partition| {
            let drained = node.drained_since(cx.me(), partition);
            let is_compared = |peer: &NodeId| {
                let began = self.whole.get(&(partition, *peer));
                began.is_some_and(|began| drained.is_none_or(|drained| *began >= drained))
            };
            let layout = node.map.layout();
            let others =
                layout.holders_but(partition, cx.me()).filter(|peer| !arrives(layout, partition, *peer));
            let not_compared: BTreeSet<NodeId> = others.filter(|peer| !is_compared(peer)).collect();
            Loss {
                partition,
                keys: shard.keys_of(partition),
                not_compared: not_compared.into_iter().collect(),
                may_keep: node.not_drained(cx.me(), &node.map.holders(partition).collect::<Vec<_>>()),
            }
        };
        shard.amnesiac().map(loss).collect()
    }

    /// Lets partitions count again that are proven complete.
    pub(super) fn end_amnesia(&mut self, local: &mut Local<'_>) {
        let Local { cx, node, shard } = local;
        let (me, layout) = (cx.me(), node.map.layout());
        let is_proven = |partition: &PartitionId| {
            // A new owner has nothing that the old ones lack.
            let mut others = layout
                .holders_but(*partition, me)
                .filter(|peer| !arrives(layout, *partition, *peer))
                .peekable();
            if others.peek().is_none() {
                // There was no other copy of what was lost.
                return false;
            }
            let Some(drained) = node.drained_since(cx.me(), *partition) else { return false };
            let is_whole = |peer| self.whole.get(&(*partition, peer)).is_some_and(|began| *began >= drained);
            others.all(is_whole)
        };
        let proven: Vec<PartitionId> =
            shard.amnesiac().filter(|partition| planted!(RememberEarly) || is_proven(partition)).collect();
        if !proven.is_empty() {
            self.whole.retain(|(partition, _), _| !proven.contains(partition));
            shard.remember(cx, &proven);
        }
    }
}
