//! The single write path: merges a state into the key's newest staged one, and commits it with the metadata that depends on it.
//!
//! Replica writes, read repairs, delivered hints and exchanges end in [`Shard::merge`], and this node's own puts in
//! [`Shard::stage_put`]. A version that a partition has seen and no longer holds was replaced. It is refused whoever sends
//! it, and the sender is told so (`docs/causality.md`, Merging).

use std::sync::Arc;

use gramme_api::{Place, Space, digest_of};
use gramme_base::planted;
use gramme_object::{Object, limits};
use gramme_step::{
    Brought, Change, Covered, Cx, Demand, Entry, Level, News, Next, Operation, Ready, Sequence, Waiter,
    Writer, done,
};
use gramme_wire::peer::{Class, Status};

use super::Shard;

impl Shard {
    /// Merges a state into a key, and tells the writer when that is durable to the level.
    pub fn merge(&mut self, cx: &mut Cx, place: &Place, brought: Brought, demand: Demand) {
        self.with(cx, place, Operation::Merge { brought: Box::new(brought), demand });
    }

    /// Stages the result of a put on a key that was loaded in this step. `new` has the encoded object. The same bytes go to the
    /// other replicas.
    pub fn stage_put(&mut self, cx: &mut Cx, place: &Place, new: Ready, demand: Demand) {
        let Demand { writer, level, class } = demand;
        let Some(old) = self.overlay.ready(place).cloned() else {
            debug_assert!(false, "a put is staged on a key that is not loaded");
            return cx.tell(writer, Status::DiskError);
        };
        let Ready { object, stored, .. } = new;
        let Some(news) = self.see(place, &object, &writer) else {
            return cx.tell(writer, Status::NotOwner);
        };
        let sequence = self.stage(cx, place, Next { old: &old, object, stored, news, level, class });
        cx.tell_when_durable(sequence, level, writer, done(level), Covered::default());
    }

    pub(super) fn merge_ready(&mut self, cx: &mut Cx, place: &Place, brought: Brought, demand: Demand) {
        let Demand { writer, level, class } = demand;
        let Some(old) = self.overlay.ready(place).cloned() else {
            debug_assert!(false, "a state is merged into a key that is not loaded");
            return cx.tell(writer, Status::DiskError);
        };
        if class == Class::Foreground && cx.journal.is_flooded(&cx.bounds) {
            return cx.tell(writer, Status::Busy);
        }
        if let Writer::Peer { dot: Some(dot), .. } = writer
            && self.is_closed(place.partition, dot)
        {
            // Checked here and not earlier, as the tenure may have been closed while the key was loaded.
            return cx.tell(writer, Status::Closed);
        }
        let Brought { mut object, stored } = brought;
        let before = object.versions().len();
        // A version that was seen here and is not here any more was replaced, and is refused from any source.
        let owned = self.owned(place.partition).filter(|_| place.space == Space::Data);
        let mut covered = Vec::new();
        // Whether there were versions, and every one that is removed now ends its key on expiry.
        let had_some = if old.stored.is_empty() { before > 0 } else { !old.object.versions().is_empty() };
        let mut has_ended = owned.is_some()
            && had_some
            && old.object.siblings().iter().all(|(_, sibling)| sibling.ends_key());
        object.versions_mut().retain(|dot, sibling| {
            let is_seen = owned.is_some_and(|owned| owned.has_seen(dot)) && !planted!(TakeOld);
            let is_gone = is_seen || old.object.context().covers(dot);
            let is_refused = is_gone && !old.object.versions().is_live(dot);
            if is_refused {
                has_ended &= sibling.ends_key();
                covered.push(dot);
            }
            !is_refused
        });
        cx.stats.versions_refused += covered.len() as u64;
        let status = if before > 0 && covered.len() == before { Status::Covered } else { done(level) };
        // The sender drops a version that is reported as replaced. So the replacement must be synced here first.
        let level = if covered.is_empty() { level } else { Level::Synced };
        // A state that includes ours, as the usual overwrite does, is stored as it came, unless it has values that were
        // purged here.
        let includes_ours = covered.is_empty()
            && object.context().includes(old.object.context())
            && !old.object.siblings().iter().any(|(dot, ours)| object.differs(*dot, ours));
        let merged = (!includes_ours).then(|| {
            let mut merged = (*old.object).clone();
            merged.merge(&object);
            merged
        });
        let is_same = *merged.as_ref().unwrap_or(&object) == *old.object;
        let stored = match &merged {
            _ if is_same => old.stored.clone(),
            Some(merged) => merged.encode().into(),
            None => stored,
        };
        let covered = match covered.is_empty() {
            true => Covered::default(),
            false => Covered { dots: covered, object: stored.clone() },
        };
        if stored.len() as u64 > limits::STORED && stored.len() > old.stored.len() {
            cx.stats.too_large += 1;
            return cx.tell(writer, Status::TooLarge);
        }
        let Some(mut news) = self.see(place, &object, &writer) else {
            return cx.tell(writer, Status::NotOwner);
        };
        // After a loss that an operator has accepted, a version may be here that does not count as seen.
        news.extend(merged.iter().flat_map(|merged| self.see(place, merged, &writer)).flatten());
        let is_bare = merged.as_ref().unwrap_or(&object).versions().is_empty();
        if is_bare && has_ended && news.is_empty() {
            if !old.stored.is_empty() {
                self.keep_rest(cx, place, &old, Object::new());
            }
            let sequence = cx.barrier(level);
            return cx.tell_when_durable(sequence, level, writer, status, covered);
        }
        if is_same && news.is_empty() {
            let sequence = match old.staged {
                Some((sequence, staged)) if staged >= level => sequence,
                _ => cx.barrier(level),
            };
            return cx.tell_when_durable(sequence, level, writer, status, covered);
        }
        let object = Arc::new(merged.unwrap_or(object));
        let sequence = self.stage(cx, place, Next { old: &old, object, stored, news, level, class });
        cx.tell_when_durable(sequence, level, writer, status, covered);
    }

    /// Adds an object's dots to the seen-set, and returns the new ones. `None` if this node does not own the partition.
    /// Hints have no seen-set.
    pub(super) fn see(&mut self, place: &Place, object: &Object, writer: &Writer) -> Option<News> {
        let from = match writer {
            Writer::Exchange(_, peer) => Some(*peer),
            _ => None,
        };
        match place.space {
            Space::Data => self.owned_mut(place.partition).map(|owned| owned.see(object, from)),
            Space::Hints(_) => Some(News::new()),
        }
    }

    /// At once, if a new key may have made its group too large. Otherwise the scrub would notice that only in a day.
    fn due_for_weighing(&self, place: &Place, old: &Ready) -> Option<u64> {
        place.key.group().filter(|_| old.stored.is_empty())?;
        let (keys, most) = (self.leaf(place.partition, self.leaf_of(place))?.count, limits::GROUP.0);
        (keys % most == most / 100 && (keys / most).is_power_of_two()).then_some(0)
    }

    /// Commits a key's new object as one batch with its leaf and its partition's note, or with the sum of its target's
    /// hints.
    pub(super) fn stage(&mut self, cx: &mut Cx, place: &Place, next: Next<'_>) -> Sequence {
        let Next { old, object, stored, news, level, class } = next;
        let digest = digest_of(&place.key, &object);
        let entries = (old.entry(&place.key), Entry { digest: Some(digest), bytes: stored.len() as u64 });
        let mut changes = Vec::with_capacity(3);
        changes.push(Change::Object { place: place.clone(), digest, object: stored.clone() });
        match place.space {
            Space::Hints(target) => {
                cx.stats.hints_stored += 1;
                changes.push(self.hints.replace(target, place, entries));
            }
            Space::Data => {
                debug_assert!(
                    self.owned(place.partition).is_none_or(|owned| {
                        owned.is_amnesiac() || object.versions().dots().all(|dot| owned.has_seen(dot))
                    }),
                    "a live version was never seen"
                );
                changes.extend(self.replace(cx, place, entries, news).into_iter().flatten());
                self.reclaim.note(place, &object, cx.now);
                if let Some(expires) =
                    self.due_for_weighing(place, old).or_else(|| object.next_due(&place.key, 0))
                {
                    self.expiring.note((place.partition, place.leaf(self.leaf_bits)), expires);
                }
            }
        }
        // A state is shown only once it satisfies the strictest of its batches.
        let show = old.staged.map_or(level, |(_, staged)| staged.max(level));
        let sequence = cx.commit(changes, show, class);
        let ready = Ready { object, stored, digest: Some(digest), staged: Some((sequence, show)) };
        self.overlay.set(place, ready);
        cx.journal.wait(sequence, show, Waiter::Slot(place.clone(), sequence));
        sequence
    }
}
