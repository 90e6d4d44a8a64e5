//! Dropping data: delivered hints, versions replaced elsewhere, expired values, and what every owner has seen.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use gramme_api::{Blocked, Place, Space};
use gramme_base::planted;
use gramme_merkle::Digest;
use gramme_object::Object;
use gramme_ring::{NodeId, PartitionId};
use gramme_step::{Change, Covered, Cx, Entry, Level, News, Next, Operation, Ready, Waiter, Writer, done};
use gramme_vclock::{Dot, SeenSet};
use gramme_wire::peer::{Class, Status};

use super::gc::last_change;
use super::{Said, Shard};

/// About how many keys are checked for reclaiming at once.
const LOOKED_AT: usize = 2_048;

/// A partition's disk life and change count. If two of these are equal, no row has changed in between.
pub type Changes = Option<(u64, u64)>;

impl Shard {
    /// Drops a hint that was durably delivered, unless it has changed since.
    pub fn forget_hint(&mut self, cx: &mut Cx, place: &Place, stored: Bytes) {
        self.with(cx, place, Operation::Forget(stored));
    }

    pub(super) fn forget(&mut self, cx: &mut Cx, place: &Place, stored: &Bytes) {
        let (Some(old), Space::Hints(target)) = (self.overlay.ready(place).cloned(), place.space) else {
            return debug_assert!(false, "what is forgotten is a hinted copy, and loaded");
        };
        if old.stored.is_empty() || old.stored != *stored {
            return;
        }
        let entries = (old.entry(&place.key), Entry::default());
        let sum = self.hints.replace(target, place, entries);
        self.remove(cx, place, &old, vec![sum]);
    }

    /// Commits the removal of a row, together with other changes.
    pub(super) fn remove(&mut self, cx: &mut Cx, place: &Place, old: &Ready, with: Vec<Change>) {
        let changes = std::iter::once(Change::Removed { place: place.clone() }).chain(with).collect();
        let level = old.staged.map_or(Level::Written, |(_, staged)| staged);
        let sequence = cx.commit(changes, level, Class::Background);
        let (object, stored) = (Arc::new(Object::new()), Bytes::new());
        let ready = Ready { object, stored, digest: None, staged: Some((sequence, level)) };
        self.overlay.set(place, ready);
        cx.journal.wait(sequence, level, Waiter::Slot(place.clone(), sequence));
    }

    /// Updates a partition's tree, record and counters for a changed row. Returns the rows to commit with it.
    pub(super) fn replace(
        &mut self,
        cx: &mut Cx,
        place: &Place,
        (old, new): (Entry, Entry),
        news: News,
    ) -> Option<[Change; 2]> {
        let owned = self.partitions.get_mut(&place.partition)?;
        let count = |entry: Entry| u64::from(entry.digest.is_some_and(|digest| digest != Digest::NOTHING));
        cx.stats.keys = cx.stats.keys + count(new) - count(old);
        let rows = [owned.replace(place, (old, new)), owned.next_entry(news)];
        self.add_bytes(cx, new.bytes.cast_signed() - old.bytes.cast_signed());
        Some(rows)
    }

    /// Buries versions: drops them here, since another replica has seen them replaced, and notifies the writer.
    pub fn bury(&mut self, cx: &mut Cx, place: &Place, dots: Vec<Dot>, writer: Writer) {
        self.with(cx, place, Operation::Bury(dots, writer));
    }

    pub(super) fn bury_ready(&mut self, cx: &mut Cx, place: &Place, dots: &[Dot], writer: Writer) {
        let Some(old) = self.overlay.ready(place).cloned() else {
            debug_assert!(false, "a key is changed that is not loaded");
            return cx.tell(writer, Status::DiskError);
        };
        let level = Level::Written;
        if !self.owns(place.partition) {
            return cx.tell(writer, Status::NotOwner);
        }
        if !dots.iter().any(|dot| old.object.versions().is_live(*dot)) {
            return cx.tell(writer, done(level));
        }
        let object = old.object.versions_of(|dot| !dots.contains(dot));
        cx.stats.versions_buried += (old.object.versions().len() - object.versions().len()) as u64;
        let stored = object.encode().into();
        let news = self.see(place, &object, &writer).unwrap_or_default();
        let (object, class) = (Arc::new(object), Class::Background);
        let sequence = self.stage(cx, place, Next { old: &old, object, stored, news, level, class });
        cx.tell_when_durable(sequence, level, writer, done(level), Covered::default());
    }

    // What owners have seen.

    pub fn seen(&self, partition: PartitionId) -> Option<(u64, &SeenSet)> {
        self.shown(partition).map(|shown| (shown.life(), shown.seen()))
    }

    /// Starts to record new dots of a partition, for [`Self::has_gained`].
    pub fn watch(&mut self, partition: PartitionId) -> Option<usize> {
        self.owned_mut(partition).map(super::Partition::watch)
    }

    pub fn unwatch(&mut self, partition: PartitionId) {
        if let Some(owned) = self.partitions.get_mut(&partition) {
            owned.unwatch();
        }
    }

    /// Whether one of `dots` arrived after `since`, and not in an exchange with `peer`.
    pub fn has_gained(&self, partition: PartitionId, since: usize, dots: &SeenSet, peer: NodeId) -> bool {
        self.owned(partition).is_none_or(|owned| owned.has_gained(since, dots, peer))
    }

    /// Takes over the synced seen-set of another owner. All data that this owner had then has been merged here.
    pub fn take_seen(&mut self, cx: &mut Cx, partition: PartitionId, peer: NodeId, said: Said) {
        let Some(owned) = self.owned_mut(partition) else { return };
        if owned.take_seen(&said.seen) {
            let row = owned.record();
            cx.commit(vec![row], Level::Written, Class::Background);
        }
        self.reclaim.learn(partition, peer, said);
    }

    /// Time up to which all writes that reached other owners of a partition are here, in milliseconds since 1970.
    pub fn settled(&self, partition: PartitionId) -> u64 {
        self.reclaim.settled(partition)
    }

    /// The partitions that have keys to reclaim, with their other owners.
    pub fn reclaiming(&self) -> impl Iterator<Item = (PartitionId, Vec<NodeId>)> {
        self.reclaim.waiting()
    }

    /// The owners that block a key's reclaiming. `None` if it has nothing to forget, or this node does not own it.
    pub fn blocked(&self, me: NodeId, place: &Place, object: &Object) -> Option<Vec<Blocked>> {
        let owned = self.owned(place.partition)?;
        self.reclaim.blocked(place, object, (me, owned.seen()))
    }

    /// A partition's change count, if all staged batches are written.
    pub fn changes(&self, cx: &Cx, partition: PartitionId) -> Option<u64> {
        let owned = self.owned(partition)?;
        let (_, is_written) = cx.journal.last(Level::Written);
        is_written.then(|| owned.changes())
    }

    /// Corrects a partition's size to that of its objects, `bytes`.
    pub fn recount(&mut self, cx: &mut Cx, partition: PartitionId, bytes: u64) {
        let Some(owned) = self.owned_mut(partition) else { return };
        let more = owned.recount(bytes);
        if more != 0 {
            let row = owned.record();
            self.add_bytes(cx, more);
            cx.commit(vec![row], Level::Written, Class::Background);
        }
    }

    /// A partition's change count, including staged batches.
    pub fn staged_changes(&self, partition: PartitionId) -> Changes {
        self.partitions.get(&partition).map(|had| (had.life(), had.changes()))
    }

    /// Whether a key can be reclaimed now, and is not already queued for it.
    pub fn may_forget(&self, cx: &Cx, place: &Place, object: &Object) -> bool {
        let owned = self.owned(place.partition);
        owned.is_some_and(|owned| self.reclaim.may_forget(place, object, owned.seen(), cx.now))
    }

    /// Puts a key's newest state, read by a scan, in the overlay for the next operation.
    pub fn take_found(&mut self, place: &Place, object: &Object, stored: &Bytes) {
        if self.overlay.is_free(place) {
            let (object, stored) = (Arc::new(object.clone()), stored.clone());
            self.overlay.set(place, Ready { object, stored, digest: None, staged: None });
        }
    }

    /// Reclaims a key found on the disk, now or once every owner has seen what it replaced. In a last-write-wins bucket,
    /// `by_clock` returns the time up to which all writes have reached an owner, in milliseconds since 1970.
    pub fn note_found(
        &mut self,
        cx: &mut Cx,
        place: &Place,
        object: &Object,
        by_clock: impl Fn() -> Option<u64>,
    ) {
        if self.may_forget(cx, place, object) {
            self.with(cx, place, Operation::Reclaim(by_clock()));
        } else {
            self.reclaim.note_found(place, object, cx.now);
        }
    }

    /// Partitions that may have more keys to reclaim than memory lists. Their rows must be read.
    pub fn take_forgetful(&mut self) -> BTreeSet<PartitionId> {
        self.reclaim.take_unknown()
    }

    /// Checks keys that may have something to forget, and reclaims at most `most` of them. Returns how many.
    pub fn reclaim(&mut self, cx: &mut Cx, most: usize, by_clock: impl Fn(&Place) -> Option<u64>) -> usize {
        let mut ready = Vec::new();
        for partition in self.reclaim.take_changed(LOOKED_AT) {
            let Some(owned) = self.partitions.get(&partition) else { continue };
            let most = most - ready.len();
            let (now, is_by_clock) = (cx.now.monotonic, |place: &Place| by_clock(place).is_some());
            ready.extend(self.reclaim.take_ready(partition, owned.seen(), now, most, is_by_clock));
        }
        for place in &ready {
            self.with(cx, place, Operation::Reclaim(by_clock(place)));
        }
        cx.stats.reclaim_waiting = self.reclaim.len() as u64;
        ready.len()
    }

    // Expired values.

    /// Takes a partition and a range of its leaves with values that have expired by `millis`, in milliseconds since 1970.
    pub fn take_expired(&mut self, millis: u64) -> Option<(PartitionId, u32, u32)> {
        self.expiring.take_due(millis)
    }

    /// Schedules a read of a leaf after `expires`, in milliseconds since 1970.
    pub fn expire_later(&mut self, partition: PartitionId, leaf: u32, expires: u64) {
        self.expiring.note((partition, leaf), expires);
    }

    /// Drops a key's values that have expired at this time, in milliseconds since 1970.
    pub fn purge(&mut self, cx: &mut Cx, place: &Place, millis: u64, is_by_clock: bool) {
        self.with(cx, place, Operation::Purge { millis, is_by_clock });
    }

    /// Drops expired values. If that ends the key, its row is removed at once, even while another owner is away: any data of
    /// that owner has expired, too ([`gramme_object::Sibling::ends_key`]). Last-write-wins buckets keep the row, since an
    /// older write may still arrive that has lost against this one.
    pub(super) fn purge_ready(&mut self, cx: &mut Cx, place: &Place, millis: u64, is_by_clock: bool) {
        let Some(old) = self.overlay.ready(place).cloned() else { return };
        if !self.owns(place.partition) || old.object.purged_at(&place.key).is_none_or(|at| at > millis) {
            return;
        }
        let mut object = (*old.object).clone();
        let purged = object.purge(millis);
        cx.stats.values_purged += purged as u64;
        let has_ended =
            object.siblings().iter().all(|(_, sibling)| sibling.is_purged() && sibling.ends_key());
        if has_ended && !is_by_clock {
            object = Object::new();
        }
        self.keep_rest(cx, place, &old, object);
    }

    pub(super) fn reclaim_ready(&mut self, cx: &mut Cx, place: &Place, by_clock: Option<u64>) {
        let Some(old) = self.overlay.ready(place).cloned() else { return };
        let Some(owned) = self.owned(place.partition) else { return };
        let is_in_floor = self.reclaim.is_in_floor(place.partition, owned.seen(), old.object.context());
        if !is_in_floor && !planted!(ReclaimEarly) {
            return self.reclaim.note(place, &old.object, cx.now);
        }
        let by_clock = by_clock.map(|settled| settled.min(self.reclaim.settled(place.partition)));
        if by_clock.is_some_and(|settled| last_change(place, &old.object, cx.now) > settled) {
            // An older write may still come, and would then be shown.
            return self.reclaim.note(place, &old.object, cx.now);
        }
        let object = match by_clock {
            Some(millis) if place.key.has_data_types() => old.object.reclaimed_whole(millis),
            Some(millis) => old.object.last_writer(millis).reclaimed(),
            None => old.object.reclaimed(),
        };
        if object == *old.object {
            return;
        }
        cx.stats.reclaimed += 1;
        self.keep_rest(cx, place, &old, object);
    }

    /// Keeps what is left of a key, or removes its row.
    pub(super) fn keep_rest(&mut self, cx: &mut Cx, place: &Place, old: &Ready, object: Object) {
        if !object.is_empty() {
            let stored = object.encode().into();
            let news = self.see(place, &object, &Writer::Nobody).unwrap_or_default();
            let (object, level) = (Arc::new(object), Level::Written);
            self.stage(cx, place, Next { old, object, stored, news, level, class: Class::Background });
            return;
        }
        let with = self.replace(cx, place, (old.entry(&place.key), Entry::default()), News::new());
        self.reclaim.note(place, &object, cx.now);
        self.remove(cx, place, old, with.into_iter().flatten().collect());
    }
}
