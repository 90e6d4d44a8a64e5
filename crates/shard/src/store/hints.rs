//! Fallback state: the hints that this node holds, their totals per target, and the actors that it uses as a
//! fallback.
//!
//! A fallback is not a full replica. It has no Merkle tree or seen-set for the partition, and its hints are
//! deleted once they are delivered. Their only integrity check is a sum of their digests per target, which is
//! stored with each batch. At startup, the sum is compared with the hints found on disk. There is one sum per
//! sixteenth of the ring, because the next run may have a different number of shards.
//!
//! # Writing without an owner
//!
//! If no owner is reachable, a fallback coordinates the write. It draws an actor for each partition and keeps
//! it only in memory, because no actor epoch outlives a run. Like an owner, it advances its own vector entry,
//! so that contexts do not grow by one dot per write. The advanced entry covers every older dot of that actor
//! for the key. This is correct only if the written state contains all of those versions that are still live.
//! That stops being true once a hint is delivered: the versions live on at the owner, and this node has no
//! record of them. The actor is therefore dropped whenever a hint of the partition is deleted.
//!
//! A fallback coordinates a key only on the hint for the first owner. If the partition's owners change, that
//! is a different hint, so the actor is dropped then too.

use std::collections::BTreeMap;

use gramme_api::{HashedKey, HintBacklog, ring_slice};
use gramme_base::{DecodeError, planted};
use gramme_object::Object;
use gramme_ring::{NodeId, PartitionId};
use gramme_step::{
    BatchOp, CachedObject, Limits, LoadFailed, MetaRecords, ReadWaiter, RecordKind, RowSummary, StepContext,
};
use gramme_vclock::{Actor, Dot};

/// The on-disk record kind for the totals of one target's hints in one sixteenth of the ring.
pub const HINTS: RecordKind<HintBacklog> = RecordKind::new("hints/");

/// The count, digest sum and size of the stored hinted-handoff writes, by target node and sixteenth of the
/// ring.
pub type HintTotals = BTreeMap<(NodeId, u8), HintBacklog>;

/// A finished read of a key's hints: the waiting reader, the key and the merged result.
pub(super) type CompletedRead = (ReadWaiter, HashedKey, Result<CachedObject, LoadFailed>);

/// The actor and write counter that this node uses as a fallback for one partition it does not own.
#[derive(Clone, Copy, Debug)]
struct FallbackActor {
    actor: Actor,
    counter: u64,
}

/// An in-progress read that merges all local hints for one key.
#[derive(Debug)]
struct PendingRead {
    reader: ReadWaiter,
    hashed_key: HashedKey,
    remaining: usize,
    merged: Result<Option<CachedObject>, LoadFailed>,
}

#[derive(Debug, Default)]
pub(super) struct Hints {
    totals: HintTotals,
    /// The count, digest sum and size of the hinted-handoff writes that this shard holds for each target
    /// node.
    hint_backlogs: BTreeMap<NodeId, HintBacklog>,
    actors: BTreeMap<PartitionId, FallbackActor>,
    reads: BTreeMap<u64, PendingRead>,
    next_read_id: u64,
}

impl Hints {
    /// Creates a shard's hinted-handoff bookkeeping from the hint totals that were stored before the restart.
    pub(super) fn new(totals: HintTotals) -> Self {
        let mut hint_backlogs = BTreeMap::<NodeId, HintBacklog>::new();
        for ((target, _), sum) in &totals {
            let all = hint_backlogs.entry(*target).or_default();
            *all = all.merge(*sum);
        }
        Self { totals, hint_backlogs, ..Self::default() }
    }

    pub(super) const fn hint_backlogs(&self) -> &BTreeMap<NodeId, HintBacklog> {
        &self.hint_backlogs
    }

    /// Issues the next dot for a partition that this node does not own.
    pub(super) fn next_dot(&mut self, cx: &mut StepContext, partition: PartitionId) -> Dot {
        let actor = Actor(cx.random());
        let fallback = self.actors.entry(partition).or_insert(FallbackActor { actor, counter: 0 });
        fallback.counter += 1;
        Dot::new(fallback.actor, fallback.counter)
    }

    pub(super) fn release_dot(&mut self, partition: PartitionId) {
        self.actors.entry(partition).and_modify(|fallback| fallback.counter -= 1);
    }

    /// Returns the actor that this node uses to coordinate writes to `partition` as a fallback for
    /// unreachable owners, if it has one.
    pub(super) fn actor(&self, partition: PartitionId) -> Option<Actor> {
        self.actors.get(&partition).map(|fallback| fallback.actor)
    }

    /// Drops the actor that this node uses as a fallback for a partition. This is required when its owners
    /// change, because writes then go to different hints.
    pub(super) fn remove_actor(&mut self, partition: PartitionId) {
        self.actors.remove(&partition);
    }

    /// Drops all actors that this node uses as a fallback for partitions it does not own. Later writes draw
    /// new ones.
    pub(super) fn clear_actors(&mut self) {
        self.actors.clear();
    }

    /// Starts a read that merges `hint_count` hints of a key. Returns the read ID, or `None` if there are no
    /// hints.
    pub(super) fn start_read(
        &mut self,
        hashed_key: &HashedKey,
        reader: &ReadWaiter,
        hint_count: usize,
    ) -> Option<u64> {
        if hint_count == 0 {
            return None;
        }
        self.next_read_id += 1;
        let reader = reader.clone();
        let hashed_key = hashed_key.clone();
        let pending = PendingRead { reader, hashed_key, remaining: hint_count, merged: Ok(None) };
        self.reads.insert(self.next_read_id, pending);
        Some(self.next_read_id)
    }

    /// Merges one hint loaded from disk into a fallback's pending read of a key, and returns the completed
    /// read after the last hint.
    ///
    /// If any hint cannot be loaded, the whole read fails, because its versions must not be treated as
    /// absent.
    pub(super) fn add(
        &mut self,
        read: u64,
        result: Result<CachedObject, LoadFailed>,
        limits: &Limits,
    ) -> Option<CompletedRead> {
        let pending = self.reads.get_mut(&read)?;
        pending.remaining -= 1;
        pending.merged = match (std::mem::replace(&mut pending.merged, Ok(None)), result) {
            (Ok(None), Ok(cached)) => Ok(Some(cached)),
            (Ok(Some(before)), Ok(cached)) if before.object == cached.object => Ok(Some(before)),
            (Ok(Some(before)), Ok(cached)) => {
                let mut object = (*before.object).clone();
                object.merge(&cached.object);
                // Usually one of the hints is absent, and the result shares the memory of the other.
                let larger = std::cmp::max_by_key(before, cached, |hint| hint.stored.len());
                Ok(Some(larger.replaced_by(object.into(), None, limits)))
            }
            (Err(LoadFailed), _) | (_, Err(LoadFailed)) => Err(LoadFailed),
        };
        if pending.remaining > 0 {
            return None;
        }
        let PendingRead { reader, hashed_key, merged, .. } = self.reads.remove(&read)?;
        Some((
            reader,
            hashed_key,
            merged.map(|merged| merged.unwrap_or_else(|| CachedObject::from_object(Object::new()))),
        ))
    }

    /// Updates the count, digest sum and size of a target node's hints when one hint is added, changed or
    /// deleted. Returns the row to commit in the same batch.
    pub(super) fn replace(
        &mut self,
        target: NodeId,
        hashed_key: &HashedKey,
        entries: (RowSummary, RowSummary),
    ) -> BatchOp {
        let sum = (target, ring_slice(hashed_key.hash));
        let row = HINTS.keyed_row(&sum, &replace(&mut self.totals, sum, entries));
        replace(&mut self.hint_backlogs, target, entries);
        if entries.1.digest.is_none() && !planted!(KeepFallbackActor) {
            self.actors.remove(&hashed_key.partition);
        }
        row
    }
}

/// Replaces one hint's old digest and size with its new ones in a running total of stored hints, and returns
/// the new total. Empty totals are removed.
fn replace<T: Ord + Copy>(
    totals: &mut BTreeMap<T, HintBacklog>,
    key: T,
    (old, new): (RowSummary, RowSummary),
) -> HintBacklog {
    let sum = totals.entry(key).or_default();
    debug_assert!(old.digest.is_none() || sum.summary.count > 0, "removed a hint that was not counted");
    sum.summary.replace(old.digest.filter(|_| sum.summary.count > 0), new.digest);
    // The size of a corrupt hint is unknown.
    sum.bytes = (sum.bytes + new.bytes).saturating_sub(old.bytes);
    let sum = *sum;
    if sum.summary.count == 0 {
        totals.remove(&key);
    }
    sum
}

/// Loads the non-empty hint totals from the stored metadata records.
pub fn load_hint_totals(meta: &MetaRecords) -> Result<HintTotals, DecodeError> {
    Ok(HINTS.all(meta)?.into_iter().filter(|(_, backlog)| backlog.summary.count > 0).collect())
}

#[cfg(test)]
mod tests {
    use gramme_api::Namespace;
    use gramme_merkle::{Digest, Leaf};
    use gramme_object::Key;
    use gramme_ring::KeyHash;
    use gramme_step::check_golden;

    use super::*;

    const B: NodeId = NodeId(2);

    fn hashed_key() -> HashedKey {
        let key = Key::new("default", "b", "k").expect("valid parts");
        let partition = PartitionId { prefix: 0, depth: 0 };
        HashedKey { namespace: Namespace::Hints(B), partition, hash: KeyHash(3 << 60), key }
    }

    /// Builds a row summary with the given digest. A digest of 0 means that there is no row.
    fn entry(digest: u128, bytes: u64) -> RowSummary {
        RowSummary { digest: (digest > 0).then_some(Digest(digest)), bytes }
    }

    #[test]
    fn hint_totals_record_matches_golden() {
        let mut hints = Hints::default();
        let row = hints.replace(B, &hashed_key(), (entry(0, 0), entry(7, 30)));
        check_golden(&HINTS, row, &hints.hint_backlogs()[&B], include_str!("../../tests/golden/hints-1.txt"));
    }

    #[test]
    fn delivered_hint_is_removed_from_backlog() {
        let mut hints = Hints::default();
        hints.replace(B, &hashed_key(), (entry(0, 0), entry(7, 30)));
        hints.replace(B, &hashed_key(), (entry(7, 30), entry(8, 20)));
        assert_eq!(hints.hint_backlogs()[&B], HintBacklog { summary: Leaf { count: 1, sum: 8 }, bytes: 20 });
        let BatchOp::Meta { name, value } = hints.replace(B, &hashed_key(), (entry(8, 20), entry(0, 0)))
        else {
            panic!("a row")
        };
        assert!(hints.hint_backlogs().is_empty());
        assert_eq!(load_hint_totals(&[(name, value)].into()), Ok(BTreeMap::new()));
    }
}
