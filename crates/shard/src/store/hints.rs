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

use gramme_api::{Backlog, Place, sixteenth};
use gramme_base::{DecodeError, planted};
use gramme_object::Object;
use gramme_ring::{NodeId, PartitionId};
use gramme_step::{Change, Cx, Entry, Kind, LoadFailed, Meta, Reader, Ready};
use gramme_vclock::{Actor, Dot};

/// The sum of the hints for one target in one sixteenth of the ring.
pub const HINTS: Kind<Backlog> = Kind::new("hints/", 1);

/// The sums of hints, by target and sixteenth of the ring.
pub type Sums = BTreeMap<(NodeId, u8), Backlog>;

/// A finished read of a key's hints.
pub(super) type Shown = (Reader, Place, Result<Ready, LoadFailed>);

/// This node's actor as a fallback for a partition.
#[derive(Clone, Copy, Debug)]
struct Fallback {
    actor: Actor,
    counter: u64,
}

/// A read of all hints of one key.
#[derive(Debug)]
struct Reading {
    reader: Reader,
    place: Place,
    left: usize,
    found: Result<Option<Ready>, LoadFailed>,
}

#[derive(Debug, Default)]
pub(super) struct Hints {
    sums: Sums,
    /// The same by target alone.
    backlogs: BTreeMap<NodeId, Backlog>,
    fallbacks: BTreeMap<PartitionId, Fallback>,
    readings: BTreeMap<u64, Reading>,
    next_reading: u64,
}

impl Hints {
    /// Begins with the hints that the last start kept.
    pub(super) fn new(sums: Sums) -> Self {
        let mut backlogs = BTreeMap::<NodeId, Backlog>::new();
        for ((target, _), sum) in &sums {
            let all = backlogs.entry(*target).or_default();
            *all = all.and(*sum);
        }
        Self { sums, backlogs, ..Self::default() }
    }

    pub(super) const fn backlogs(&self) -> &BTreeMap<NodeId, Backlog> {
        &self.backlogs
    }

    /// Mints a dot for a partition that this node does not own.
    pub(super) fn mint(&mut self, cx: &mut Cx, partition: PartitionId) -> Dot {
        let actor = Actor(cx.random());
        let fallback = self.fallbacks.entry(partition).or_insert(Fallback { actor, counter: 0 });
        fallback.counter += 1;
        Dot::new(fallback.actor, fallback.counter)
    }

    pub(super) fn unmint(&mut self, partition: PartitionId) {
        self.fallbacks.entry(partition).and_modify(|fallback| fallback.counter -= 1);
    }

    /// The actor under which this node writes as a fallback for a partition, if it does.
    pub(super) fn actor(&self, partition: PartitionId) -> Option<Actor> {
        self.fallbacks.get(&partition).map(|fallback| fallback.actor)
    }

    /// Drops a partition's actor, since new owners mean other hints.
    pub(super) fn forget_actor(&mut self, partition: PartitionId) {
        self.fallbacks.remove(&partition);
    }

    /// Drops all actors. New writes draw new ones.
    pub(super) fn forget_actors(&mut self) {
        self.fallbacks.clear();
    }

    /// Begins to read the hints of a key, if there are any, and returns the number of the read.
    pub(super) fn begin_read(&mut self, place: &Place, reader: &Reader, copies: usize) -> Option<u64> {
        if copies == 0 {
            return None;
        }
        self.next_reading += 1;
        let (reader, place) = (reader.clone(), place.clone());
        let reading = Reading { reader, place, left: copies, found: Ok(None) };
        self.readings.insert(self.next_reading, reading);
        Some(self.next_reading)
    }

    /// Adds a hint to a read. The last one ends the read. If one cannot be read the whole read fails, since the versions in
    /// it must not be taken for absent.
    pub(super) fn add(&mut self, read: u64, result: Result<Ready, LoadFailed>) -> Option<Shown> {
        let reading = self.readings.get_mut(&read)?;
        reading.left -= 1;
        reading.found = match (std::mem::replace(&mut reading.found, Ok(None)), result) {
            (Ok(None), Ok(ready)) => Ok(Some(ready)),
            (Ok(Some(before)), Ok(ready)) if before.object == ready.object => Ok(Some(before)),
            (Ok(Some(before)), Ok(ready)) => {
                let mut object = (*before.object).clone();
                object.merge(&ready.object);
                Ok(Some(Ready::of(object)))
            }
            (Err(LoadFailed), _) | (_, Err(LoadFailed)) => Err(LoadFailed),
        };
        if reading.left > 0 {
            return None;
        }
        let Reading { reader, place, found, .. } = self.readings.remove(&read)?;
        Some((reader, place, found.map(|found| found.unwrap_or_else(|| Ready::of(Object::new())))))
    }

    /// Replaces a hint's digest and size. Returns the row to commit in the same batch.
    pub(super) fn replace(&mut self, target: NodeId, place: &Place, entries: (Entry, Entry)) -> Change {
        let sum = (target, sixteenth(place.hash));
        let row = HINTS.row_of(&sum, &replace(&mut self.sums, sum, entries));
        replace(&mut self.backlogs, target, entries);
        if entries.1.digest.is_none() && !planted!(KeepFallbackActor) {
            self.fallbacks.remove(&place.partition);
        }
        row
    }
}

/// Replaces an entry in one of the sums, and returns the new sum. Empty ones are dropped.
fn replace<T: Ord + Copy>(sums: &mut BTreeMap<T, Backlog>, of: T, (old, new): (Entry, Entry)) -> Backlog {
    let sum = sums.entry(of).or_default();
    debug_assert!(old.digest.is_none() || sum.copies.count > 0, "a copy goes that was not counted");
    sum.copies.replace(old.digest.filter(|_| sum.copies.count > 0), new.digest);
    // The size of a damaged hint is unknown.
    sum.bytes = (sum.bytes + new.bytes).saturating_sub(old.bytes);
    let sum = *sum;
    if sum.copies.count == 0 {
        sums.remove(&of);
    }
    sum
}

/// The stored sums of hints.
pub fn recovered(meta: &Meta) -> Result<Sums, DecodeError> {
    Ok(HINTS.all(meta)?.into_iter().filter(|(_, backlog)| backlog.copies.count > 0).collect())
}

#[cfg(test)]
mod tests {
    use gramme_api::Space;
    use gramme_merkle::Digest;
    use gramme_merkle::Leaf;
    use gramme_object::Key;
    use gramme_ring::KeyHash;
    use gramme_step::check_golden;

    use super::*;

    const B: NodeId = NodeId(2);

    fn place() -> Place {
        let key = Key::new("default", "b", "k").expect("valid parts");
        let partition = PartitionId { prefix: 0, depth: 0 };
        Place { space: Space::Hints(B), partition, hash: KeyHash(3 << 60), key }
    }

    /// The entry of a row with this digest, or of none.
    fn entry(digest: u128, bytes: u64) -> Entry {
        Entry { digest: (digest > 0).then_some(Digest(digest)), bytes }
    }

    #[test]
    fn golden() {
        let mut hints = Hints::default();
        let row = hints.replace(B, &place(), (entry(0, 0), entry(7, 30)));
        check_golden(&HINTS, row, &hints.backlogs()[&B], include_str!("../../tests/golden/hints-1.txt"));
    }

    #[test]
    fn delivered_hint_is_removed_from_backlog() {
        let mut hints = Hints::default();
        hints.replace(B, &place(), (entry(0, 0), entry(7, 30)));
        hints.replace(B, &place(), (entry(7, 30), entry(8, 20)));
        assert_eq!(hints.backlogs()[&B], Backlog { copies: Leaf { count: 1, sum: 8 }, bytes: 20 });
        let Change::Meta { name, value } = hints.replace(B, &place(), (entry(8, 20), entry(0, 0))) else {
            panic!("a row")
        };
        assert!(hints.backlogs().is_empty());
        assert_eq!(recovered(&[(name, value)].into()), Ok(BTreeMap::new()));
    }
}
