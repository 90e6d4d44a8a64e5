//! This node as a fallback: its hints, their sums for each target, and its actors.
//!
//! A fallback is no replica: it has no tree and no seen-set for the partition, and its hints are delivered and then dropped.
//! The only check on them is a sum of their digests for each target, stored with each batch. A start compares that sum with
//! the hints that it finds. There is a sum for each sixteenth of the ring, as the next start may have other lanes.
//!
//! # Writing without an owner
//!
//! If no owner can be reached, a fallback coordinates. It draws an actor for each partition, in memory only, since no tenure
//! outlives its start. Like an owner, it raises its own vector entry, so that contexts do not grow by a dot with every
//! write. The raised entry covers every older dot of the actor under this key. That is correct only if the written state
//! contains all of these versions that are still live. Once a hint is delivered it does not: the versions live on at the
//! owner, and this node has no record of them. So the actor is dropped with each hint of the partition that is dropped. A
//! fallback coordinates a key only on the hint for the owner of the first slot. If the partition's owners change, that is
//! another hint, so the actor is dropped, too.

use std::collections::BTreeMap;

use gramme_api::{HashedKey, HintBacklog, ring_slice};
use gramme_base::{DecodeError, planted};
use gramme_object::Object;
use gramme_ring::{NodeId, PartitionId};
use gramme_step::{
    BatchOp, CachedObject, LoadFailed, MetaRecords, ReadWaiter, RecordKind, RowSummary, StepContext,
};
use gramme_vclock::{Actor, Dot};

/// The sum of the hints for one target in one sixteenth of the ring.
pub const HINTS: RecordKind<HintBacklog> = RecordKind::new("hints/", 1);

/// The sums of hints, by target and sixteenth of the ring.
pub type HintTotals = BTreeMap<(NodeId, u8), HintBacklog>;

/// A finished read of a key's hints.
pub(super) type CompletedRead = (ReadWaiter, HashedKey, Result<CachedObject, LoadFailed>);

/// This node's actor as a fallback for a partition.
#[derive(Clone, Copy, Debug)]
struct FallbackActor {
    actor: Actor,
    counter: u64,
}

/// A read of all hints of one key.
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
    /// The same by target alone.
    hint_backlogs: BTreeMap<NodeId, HintBacklog>,
    actors: BTreeMap<PartitionId, FallbackActor>,
    reads: BTreeMap<u64, PendingRead>,
    next_read_id: u64,
}

impl Hints {
    /// Begins with the hints that the last start kept.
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

    /// Mints a dot for a partition that this node does not own.
    pub(super) fn next_dot(&mut self, cx: &mut StepContext, partition: PartitionId) -> Dot {
        let actor = Actor(cx.random());
        let fallback = self.actors.entry(partition).or_insert(FallbackActor { actor, counter: 0 });
        fallback.counter += 1;
        Dot::new(fallback.actor, fallback.counter)
    }

    pub(super) fn release_dot(&mut self, partition: PartitionId) {
        self.actors.entry(partition).and_modify(|fallback| fallback.counter -= 1);
    }

    /// The actor under which this node writes as a fallback for a partition, if it does.
    pub(super) fn actor(&self, partition: PartitionId) -> Option<Actor> {
        self.actors.get(&partition).map(|fallback| fallback.actor)
    }

    /// Drops a partition's actor, since new owners mean other hints.
    pub(super) fn remove_actor(&mut self, partition: PartitionId) {
        self.actors.remove(&partition);
    }

    /// Drops all actors. New writes draw new ones.
    pub(super) fn clear_actors(&mut self) {
        self.actors.clear();
    }

    /// Begins to read the hints of a key, if there are any, and returns the number of the read.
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
        let (reader, hashed_key) = (reader.clone(), hashed_key.clone());
        let pending = PendingRead { reader, hashed_key, remaining: hint_count, merged: Ok(None) };
        self.reads.insert(self.next_read_id, pending);
        Some(self.next_read_id)
    }

    /// Adds a hint to a read. The last one ends the read. If one cannot be read the whole read fails, since the versions in
    /// it must not be taken for absent.
    pub(super) fn add(
        &mut self,
        read: u64,
        result: Result<CachedObject, LoadFailed>,
    ) -> Option<CompletedRead> {
        let pending = self.reads.get_mut(&read)?;
        pending.remaining -= 1;
        pending.merged = match (std::mem::replace(&mut pending.merged, Ok(None)), result) {
            (Ok(None), Ok(cached)) => Ok(Some(cached)),
            (Ok(Some(before)), Ok(cached)) if before.object == cached.object => Ok(Some(before)),
            (Ok(Some(before)), Ok(cached)) => {
                let mut object = (*before.object).clone();
                object.merge(&cached.object);
                Ok(Some(CachedObject::from_object(object)))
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

    /// Replaces a hint's digest and size. Returns the row to commit in the same batch.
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

/// Replaces an entry in one of the sums, and returns the new sum. Empty ones are dropped.
fn replace<T: Ord + Copy>(
    totals: &mut BTreeMap<T, HintBacklog>,
    key: T,
    (old, new): (RowSummary, RowSummary),
) -> HintBacklog {
    let sum = totals.entry(key).or_default();
    debug_assert!(old.digest.is_none() || sum.summary.count > 0, "a copy goes that was not counted");
    sum.summary.replace(old.digest.filter(|_| sum.summary.count > 0), new.digest);
    // The size of a damaged hint is unknown.
    sum.bytes = (sum.bytes + new.bytes).saturating_sub(old.bytes);
    let sum = *sum;
    if sum.summary.count == 0 {
        totals.remove(&key);
    }
    sum
}

/// The stored sums of hints.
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

    /// The entry of a row with this digest, or of none.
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
