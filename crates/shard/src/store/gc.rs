//! Reclaiming: when a key may forget what it has replaced (`docs/causality.md`, Forgetting).
//!
//! A tombstone or a context keeps replaced versions from coming back. A time limit would not be safe: a node may be away for
//! longer, or a message may be later. So a key is reclaimed by proof. Each owner refuses versions that are in its seen-set and
//! not live. Once every owner has seen all that a key's context covers, no message and no disk can bring any of it back. Then
//! the key may forget the whole context at once. Forgotten entry by entry, the context would cover too little in between.
//!
//! So each owner needs the durable seen-sets of the others. It receives them in exchanges (`antientropy/pull.rs`), and keeps
//! them in memory only, since they are sent again.
//!
//! A limited number of keys wait here to be reclaimed. The others are found when the partition's rows are next read. Each key
//! waits for a moment before it is checked. That is not needed for safety, but saves work if the key is soon written again.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use gramme_api::{Blocked, Place};
use gramme_base::planted;
use gramme_object::Object;
use gramme_ring::{NodeId, PartitionId};
use gramme_step::{Instant, Now};
use gramme_vclock::{Actor, Context, SeenSet};

use super::by_partition::ByPartition;

/// The most keys that wait, of all partitions together.
const WAITING: usize = 16_384;
/// How long a key waits before it is checked, in microseconds.
const REST: u64 = 3_000_000;

/// Time in microseconds after which a key is suspected of waiting for dots that no owner will ever receive.
const LONG: u64 = 15_000_000;

/// A key with something to forget.
#[derive(Debug)]
struct Waiting {
    context: Context,
    /// The time of the newest version, or the key's end, in milliseconds since 1970.
    written: u64,
    since: Instant,
}

/// Another owner's report, as of the last time that its data was taken over.
#[derive(Debug)]
pub struct Said {
    pub seen: SeenSet,
    /// Time up to which all writes had reached an owner by then, in milliseconds since 1970.
    pub settled: u64,
}

#[derive(Debug, Default)]
struct Kept {
    /// The other owners, with their last reports.
    others: BTreeMap<NodeId, Option<Said>>,
    waiting: BTreeMap<Place, Waiting>,
    /// Whether there may be more keys than there was room for.
    has_more: bool,
}

#[derive(Debug, Default)]
pub(super) struct Reclaim {
    partitions: ByPartition<Kept>,
    /// Partitions that have changed since their keys were last checked.
    changed: BTreeSet<PartitionId>,
    /// The partition checked last. The next check begins after it.
    last: Option<PartitionId>,
    count: usize,
}

impl Reclaim {
    /// The partitions of this node, each with its other owners. Which keys wait in them is not known yet.
    pub(super) fn new(partitions: impl Iterator<Item = (PartitionId, Vec<NodeId>)>) -> Self {
        let kept = |(id, others): (PartitionId, Vec<NodeId>)| {
            let others = others.into_iter().map(|node| (node, None)).collect();
            (id, Kept { others, waiting: BTreeMap::new(), has_more: true })
        };
        let partitions = partitions.map(kept).collect();
        Self { partitions, changed: BTreeSet::new(), last: None, count: 0 }
    }

    /// Sets a partition's other owners, whose seen-sets must be received again. `None` if this node no longer owns the
    /// partition.
    pub(super) fn set_others(&mut self, partition: PartitionId, others: Option<Vec<NodeId>>) {
        let before = self.partitions.remove(&partition);
        let Some(others) = others else {
            self.count -= before.map_or(0, |kept| kept.waiting.len());
            self.changed.remove(&partition);
            return;
        };
        let others = others.into_iter().map(|node| (node, None)).collect();
        let (waiting, has_more) =
            before.map_or((BTreeMap::new(), true), |kept| (kept.waiting, kept.has_more));
        self.partitions.insert(partition, Kept { others, waiting, has_more });
        // Without other owners, keys can be reclaimed at once.
        self.changed.insert(partition);
    }

    /// How many keys wait.
    pub(super) const fn len(&self) -> usize {
        self.count
    }

    /// The partitions in which keys wait, with their other owners.
    pub(super) fn waiting(&self) -> impl Iterator<Item = (PartitionId, Vec<NodeId>)> {
        let waiting = self.partitions.iter().filter(|(_, kept)| !kept.waiting.is_empty());
        waiting.map(|(id, kept)| (*id, kept.others.keys().copied().collect()))
    }

    /// Records a key's new state.
    pub(super) fn note(&mut self, place: &Place, object: &Object, now: Now) {
        let Some(kept) = self.partitions.get_mut(&place.partition) else { return };
        if !kept.is_worth(place, object, now) {
            if !kept.waiting.is_empty() {
                self.count -= usize::from(kept.waiting.remove(place).is_some());
            }
            return;
        }
        let waiting = Waiting {
            context: object.context().clone(),
            written: last_change(place, object, now),
            since: now.monotonic,
        };
        self.changed.insert(place.partition);
        if let Some(before) = kept.waiting.get_mut(place) {
            *before = waiting;
            return;
        }
        let has_room = self.make_room(place.partition);
        let Some(kept) = self.partitions.get_mut(&place.partition) else { return };
        if has_room {
            kept.waiting.insert(place.clone(), waiting);
            self.count += 1;
        } else {
            kept.has_more = true;
        }
    }

    /// Whether one more key of a partition may wait. If there is no room, the partition with the most waiting keys gives up
    /// half of its places. Otherwise one partition with an absent owner could keep all others from forgetting.
    fn make_room(&mut self, partition: PartitionId) -> bool {
        if self.count < WAITING {
            return true;
        }
        let most = self.partitions.iter_mut().max_by_key(|(_, kept)| kept.waiting.len());
        let Some((_, kept)) = most.filter(|(id, _)| **id != partition) else { return false };
        let middle = kept.waiting.keys().nth(kept.waiting.len() / 2).cloned();
        if let Some(middle) = middle {
            self.count -= kept.waiting.split_off(&middle).len();
            kept.has_more = true;
        }
        true
    }

    /// Whether a key can be reclaimed now, and does not wait here. `ours` is this node's seen-set.
    pub(super) fn may_forget(&self, place: &Place, object: &Object, ours: &SeenSet, now: Now) -> bool {
        let kept = self.partitions.get(&place.partition).filter(|kept| !kept.waiting.contains_key(place));
        kept.is_some_and(|kept| kept.is_worth(place, object, now) && kept.is_in_floor(ours, object.context()))
    }

    /// Records the state of a key read from disk. It may have changed since.
    pub(super) fn note_found(&mut self, place: &Place, object: &Object, now: Now) {
        let kept = self.partitions.get(&place.partition);
        let Some(kept) = kept.filter(|kept| !kept.waiting.contains_key(place)) else { return };
        if kept.is_worth(place, object, now) {
            self.note(place, object, now);
        }
    }

    /// The partitions whose rows must be read for more keys, if there is room for those, or if no key of the partition
    /// waits.
    pub(super) fn take_unknown(&mut self) -> BTreeSet<PartitionId> {
        // `make_room` may just have removed half of a partition's waiting keys.
        let has_room = self.count < WAITING / 4;
        let is_due = |kept: &Kept| kept.has_more && (has_room || kept.waiting.is_empty());
        let unknown = self.partitions.iter_mut().filter(|(_, kept)| is_due(kept));
        unknown
            .map(|(id, kept)| {
                kept.has_more = false;
                *id
            })
            .collect()
    }

    /// Records another owner's seen-set. Everything that it held at that time has been merged here.
    pub(super) fn learn(&mut self, partition: PartitionId, node: NodeId, said: Said) {
        let theirs = self.partitions.get_mut(&partition).and_then(|kept| kept.others.get_mut(&node));
        if let Some(theirs) = theirs {
            *theirs = Some(said);
            self.changed.insert(partition);
        }
    }

    /// Whether every owner has seen all that a context covers. `ours` is this node's seen-set.
    pub(super) fn is_in_floor(&self, partition: PartitionId, ours: &SeenSet, context: &Context) -> bool {
        self.partitions.get(&partition).is_some_and(|kept| kept.is_in_floor(ours, context))
    }

    /// Time up to which all writes that reached other owners of a partition are here, in milliseconds since 1970.
    pub(super) fn settled(&self, partition: PartitionId) -> u64 {
        self.partitions.get(&partition).map_or(0, Kept::settled)
    }

    /// The owners that have not seen all that a key's context covers. `None` if the key has nothing to forget.
    pub(super) fn blocked(
        &self,
        place: &Place,
        object: &Object,
        us: (NodeId, &SeenSet),
    ) -> Option<Vec<Blocked>> {
        let kept = self.partitions.get(&place.partition)?;
        if !has_something_to_forget(object, kept.others.len()) {
            return None;
        }
        let lacks = |seen: &SeenSet| !seen.includes_context(object.context());
        let others = kept.others.iter().filter_map(|(&node, seen)| match seen {
            None => Some(Blocked { node, lacks: false }),
            Some(said) => lacks(&said.seen).then_some(Blocked { node, lacks: true }),
        });
        let ours = lacks(us.1).then_some(Blocked { node: us.0, lacks: true });
        Some(ours.into_iter().chain(others).collect())
    }

    /// Marks a partition for another check of its keys.
    pub(super) fn note_change(&mut self, partition: PartitionId) {
        self.changed.insert(partition);
    }

    /// The actors whose dots have blocked a key for long: not every owner has seen them, although all have sent their
    /// seen-sets.
    pub(super) fn obstructing(
        &self,
        partition: PartitionId,
        ours: &SeenSet,
        now: Instant,
    ) -> BTreeSet<Actor> {
        let Some(kept) = self.partitions.get(&partition) else { return BTreeSet::new() };
        let Some(others) = kept.others.values().map(Option::as_ref).collect::<Option<Vec<_>>>() else {
            return BTreeSet::new();
        };
        let long = kept.waiting.values().filter(|waiting| waiting.since + LONG <= now);
        let is_missing = |actor: &Actor, context: &Context| {
            let of_actor = context.of_actor(*actor);
            !ours.includes_context(&of_actor)
                || others.iter().any(|said| !said.seen.includes_context(&of_actor))
        };
        long.flat_map(|waiting| {
            let mut actors: BTreeSet<Actor> = waiting.context.actors().collect();
            actors.retain(|actor| is_missing(actor, &waiting.context));
            actors
        })
        .collect()
    }

    /// The next partitions to check, in rotation, with about `keys` waiting keys in total.
    pub(super) fn take_changed(&mut self, keys: usize) -> Vec<PartitionId> {
        let last = self.last.unwrap_or(PartitionId { prefix: 0, depth: 0 });
        let later = self.changed.range((Bound::Excluded(last), Bound::Unbounded));
        let mut sum = 0;
        let waiting = |id: &PartitionId| self.partitions.get(id).map_or(0, |kept| kept.waiting.len());
        let few = later.chain(self.changed.range(..=last)).copied().take_while(|id| {
            let before = sum;
            sum += waiting(id);
            before < keys
        });
        let few: Vec<_> = few.collect();
        few.iter().for_each(|id| {
            self.changed.remove(id);
        });
        self.last = few.last().copied().or(self.last);
        few
    }

    /// Takes at most `most` keys of a partition that have waited for long enough and can be reclaimed. `is_by_clock` says
    /// whether a key's bucket shows only the last writer.
    pub(super) fn take_ready(
        &mut self,
        partition: PartitionId,
        ours: &SeenSet,
        now: Instant,
        most: usize,
        is_by_clock: impl Fn(&Place) -> bool,
    ) -> Vec<Place> {
        let Some(kept) = self.partitions.get_mut(&partition) else { return Vec::new() };
        let has_rested = |waiting: &Waiting| waiting.since + REST <= now;
        let settled = kept.settled();
        let is_ready = |(place, waiting): &(&Place, &Waiting)| {
            has_rested(waiting)
                && (kept.is_in_floor(ours, &waiting.context) || planted!(ReclaimEarly))
                && (waiting.written <= settled || !is_by_clock(place))
        };
        let ready = kept.waiting.iter().filter(is_ready);
        let ready: Vec<Place> = ready.map(|(place, _)| place.clone()).take(most).collect();
        for place in &ready {
            kept.waiting.remove(place);
        }
        self.count -= ready.len();
        if ready.len() == most || kept.waiting.values().any(|waiting| !has_rested(waiting)) {
            self.changed.insert(partition);
        }
        ready
    }
}

impl Kept {
    /// Whether a key has something to forget. One with data types goes as a whole when it has ended.
    fn is_worth(&self, place: &Place, object: &Object, now: Now) -> bool {
        has_something_to_forget(object, self.others.len())
            || !object.is_empty() && ended(place, object, now).is_some()
    }

    fn is_in_floor(&self, ours: &SeenSet, context: &Context) -> bool {
        let has = |said: &Option<Said>| said.as_ref().is_some_and(|said| said.seen.includes_context(context));
        ours.includes_context(context) && self.others.values().all(has)
    }

    /// Time up to which all writes that reached other owners are here, in milliseconds since 1970.
    fn settled(&self) -> u64 {
        self.others
            .values()
            .map(|said| said.as_ref().map_or(0, |said| said.settled))
            .min()
            .unwrap_or(u64::MAX)
    }
}

/// When a key with data types has ended, if it has, in milliseconds since 1970.
fn ended(place: &Place, object: &Object, now: Now) -> Option<u64> {
    place.key.has_data_types().then(|| object.end())?.filter(|end| *end <= now.wall / 1_000)
}

/// When a key was last written, or has ended, in milliseconds since 1970.
pub(super) fn last_change(place: &Place, object: &Object, now: Now) -> u64 {
    object.newest_stamp().millis().max(ended(place, object, now).unwrap_or(0))
}

/// Whether a key is worth reclaiming: it has a tombstone, or nothing but a context, or a context longer than its versions
/// and owners account for. Shorter contexts do not grow, and the next put would create them again.
pub(super) fn has_something_to_forget(object: &Object, others: usize) -> bool {
    let versions = object.versions();
    let is_long = object.context().len() > versions.len() + others + 1;
    let has_tombstone = || versions.values().any(gramme_object::Sibling::is_tombstone);
    if versions.is_empty() { !object.context().is_empty() } else { is_long || has_tombstone() }
}

#[cfg(test)]
mod tests {
    use gramme_api::Space;
    use gramme_object::{Key, Sibling, Stamp};
    use gramme_ring::KeyHash;
    use gramme_vclock::Dot;

    use super::*;

    const FIRST: Now = Now { monotonic: Instant(0), wall: 0 };

    /// An owner of one partition is away, and more keys are deleted there than may wait.
    #[test]
    fn partition_waiting_for_reclaim_leaves_room_for_others() {
        let partitions = [0, 1].map(|prefix| PartitionId { prefix, depth: 1 });
        let mut reclaim = Reclaim::new(partitions.into_iter().map(|id| (id, vec![NodeId(2)])));
        assert_eq!(reclaim.take_unknown().len(), 2);
        let deleted = Sibling {
            stamp: Stamp::at_millis(1),
            write_id: 1,
            expires: None,
            content: None,
            past: Default::default(),
        };
        let object = Object::from_write(&Context::new(), Dot::new(Actor(1), 1), deleted);
        let place = |partition, number: u64| {
            let key = Key::new("default", "b", number.to_string()).expect("valid");
            Place { space: Space::Data, partition, hash: KeyHash(number), key }
        };
        (0..20_000).for_each(|number| reclaim.note(&place(partitions[0], number), &object, FIRST));
        // One delete elsewhere does not cause the waiting keys to be read again.
        let mut all = SeenSet::new();
        all.insert(Dot::new(Actor(1), 1));
        reclaim.note(&place(partitions[1], 1), &object, FIRST);
        reclaim.learn(partitions[1], NodeId(2), Said { seen: all.clone(), settled: u64::MAX });
        assert_eq!(reclaim.take_ready(partitions[1], &all, Instant(2 * REST), 9, |_| true).len(), 1);
        assert!(!reclaim.take_unknown().contains(&partitions[0]));
        (0..20_000).for_each(|number| reclaim.note(&place(partitions[1], number), &object, FIRST));
        let waiting = partitions.map(|id| reclaim.partitions.get(&id).expect("kept").waiting.len());
        assert!(reclaim.len() == waiting[0] + waiting[1] && reclaim.len() <= WAITING, "{waiting:?}");
        assert!(waiting.iter().all(|count| *count > WAITING / 8), "{waiting:?}");
        // Keys that found no place are looked for once there is room, or once no other key of the partition waits.
        assert!(reclaim.take_unknown().is_empty());
        assert_eq!(
            reclaim.take_ready(partitions[1], &all, Instant(2 * REST), usize::MAX, |_| true).len(),
            waiting[1]
        );
        assert!(reclaim.take_unknown().contains(&partitions[1]));
    }
}
