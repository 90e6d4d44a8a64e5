//! Tracks retired and retiring actors, which no node writes as anymore (`docs/causality.md`).
//!
//! An owner lists such an actor in the partition's record until it has seen all of the actor's writes. Other
//! members store the actor in a separate record, so that they reject a late write that would become a hint.
//! That record is never deleted, because a message can be delayed indefinitely.

use std::collections::{BTreeMap, BTreeSet};

use gramme_api::LEAF_BITS;
use gramme_base::Codec;
use gramme_ring::{NodeId, PartitionId};
use gramme_step::{DurabilityLevel, StepContext, WriteWaiter};
use gramme_vclock::{Actor, Dot};
use gramme_wire::peer::Priority;

use super::ShardStore;
use super::record::RETIRED_ACTORS;

/// The number of partitions searched in one call for unused actors that block tombstone GC and should be
/// retired.
const SEARCH_BATCH_SIZE: usize = 64;

impl ShardStore {
    /// Returns the subset of `actors` that this node still uses for writes to `partition`.
    pub fn active_actors(&self, partition: PartitionId, actors: &[Actor]) -> Vec<Actor> {
        let entry = self.partitions.get(&partition).and_then(|entry| entry.actor_epoch().actor);
        let ours = [entry, self.hints.actor(partition)];
        actors.iter().copied().filter(|actor| ours.contains(&Some(*actor))).collect()
    }

    /// Durably records that a partition must reject new writes from `actors`, and then notifies the
    /// requester.
    pub fn retire_actors(
        &mut self,
        cx: &mut StepContext,
        partition: PartitionId,
        actors: &[Actor],
        writer: WriteWaiter,
    ) {
        let row = match self.partitions.get_mut(&partition).filter(|partition| partition.is_owned()) {
            Some(owned) => owned.retire(actors).then(|| owned.record()),
            None => {
                let retired = self.retired_actors.entry(partition).or_default();
                let before = retired.len();
                retired.extend(actors);
                (retired.len() > before)
                    .then(|| RETIRED_ACTORS.keyed_row(&partition, &retired.iter().copied().collect()))
            }
        };
        cx.commit_and_notify(row.into_iter().collect(), DurabilityLevel::Synced, writer);
    }

    /// Returns `true` if a write must be rejected because the actor in its `dot` has been retired from use
    /// for the partition.
    pub(super) fn is_retired(&self, partition: PartitionId, dot: Dot) -> bool {
        match self.owned(partition) {
            Some(owned) => owned.is_retired(dot),
            // The partition may have been split since the actor was retired.
            None => (0..=LEAF_BITS - self.leaf_bits).any(|splits| {
                let retired = self.retired_actors.get(&partition.ancestor(splits));
                retired.is_some_and(|retired| retired.contains(&dot.actor))
            }),
        }
    }

    /// Finishes retiring a partition's unused writer IDs (`actors`) by durably marking them in the
    /// seen-set, once their writes are all stored locally.
    pub fn finish_retirement(&mut self, cx: &mut StepContext, partition: PartitionId, actors: &[Actor]) {
        if let Some(owned) = self.owned_mut(partition) {
            owned.finish_retirement(actors);
            let row = owned.record();
            cx.commit(vec![row], DurabilityLevel::Synced, Priority::Background);
        }
    }

    /// Searches a batch of partitions for unused actors that block tombstone GC or are being retired, and
    /// returns them with where to resume. A partition has an empty set if only actors that cannot be retired block it.
    ///
    /// Searches `SEARCH_BATCH_SIZE` partitions starting at `from`, and also returns the partition at which to
    /// continue.
    pub fn gc_blocking_actors(
        &self,
        from: Option<PartitionId>,
    ) -> (BTreeMap<PartitionId, BTreeSet<Actor>>, Option<PartitionId>) {
        let mut all: BTreeMap<PartitionId, BTreeSet<Actor>> = BTreeMap::new();
        let from = from.map_or(0, |from| from.prefix);
        for (id, owned) in
            self.partitions.iter_from(from).take(SEARCH_BATCH_SIZE).filter(|(_, entry)| entry.is_owned())
        {
            let mut actors = self.gc.blocking_actors(*id, owned.seen());
            let is_blocked = !actors.is_empty();
            actors.extend(owned.retiring());
            actors.retain(|actor| !owned.is_current_actor(*actor) && !owned.seen().is_retired(*actor));
            if is_blocked || !actors.is_empty() {
                all.insert(*id, actors);
            }
        }
        (all, self.partitions.iter_from(from).nth(SEARCH_BATCH_SIZE).map(|(id, _)| *id))
    }

    /// Returns the other owners for which tombstone GC of a partition is waiting.
    pub fn gc_blocking_owners(&self, partition: PartitionId) -> Vec<NodeId> {
        self.gc.blocking_owners(partition)
    }

    /// Returns the encoded size of all seen-sets. Takes O(actors) time.
    pub fn seen_set_bytes(&self) -> u64 {
        self.partitions.values().map(|partition| partition.seen().to_bytes().len() as u64).sum()
    }

    /// Returns the owned partitions with actors whose new writes are rejected, but whose retirement has not
    /// finished.
    pub fn retiring_partitions(&self) -> impl Iterator<Item = PartitionId> {
        let retiring =
            self.partitions.iter().filter(|(_, entry)| entry.is_owned() && entry.retiring().next().is_some());
        retiring.map(|(id, _)| *id)
    }
}

#[cfg(test)]
mod tests {
    use gramme_step::check_golden;

    use super::*;

    #[test]
    fn retired_actors_record_matches_golden() {
        let partition = PartitionId { prefix: 3, depth: 4 };
        let actors = vec![Actor(7), Actor(9)];
        let row = RETIRED_ACTORS.keyed_row(&partition, &actors);
        check_golden(&RETIRED_ACTORS, row, &actors, include_str!("../../tests/golden/closed-1.txt"));
    }
}
