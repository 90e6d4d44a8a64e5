//! The overlay: objects that are being loaded, are staged and not yet durable, or were used a moment ago.
//!
//! The problem: a write must merge with the key's newest state, but a batch takes a moment to become durable. Merging with
//! the state on disk would lose the batch in flight. Showing the batch's state would reveal data that a crash can undo.
//!
//! The idea: each key with work on it has a slot. The first operation loads the object, and others queue meanwhile. Then
//! each runs on the slot's object, which is the newest staged state. A write stages a batch, and is acknowledged once that
//! is durable. A read takes the present state, and is answered once the last batch in it is durable. Idle slots stay for a
//! while as a cache. The oldest are evicted first, except for those used since.

use std::collections::{BTreeMap, VecDeque};

use foldhash::fast::FixedState;
use gramme_api::{Place, Space};
use gramme_step::{Instant, Operation, Ready, Sequence};

#[derive(Debug)]
enum Slot {
    Loading { first: Operation, others: Vec<Operation> },
    Ready { ready: Ready, idle: Option<u64>, is_used: bool },
}

#[allow(clippy::disallowed_types, reason = "never gone through: its order shows nowhere")]
type Slots = std::collections::HashMap<Place, Slot, FixedState>;

#[derive(Debug)]
pub(super) struct Overlay {
    slots: Slots,
    /// Rows being read, with their start times.
    loads: BTreeMap<u64, (Place, Instant)>,
    /// Operations waiting for a load, the writes among them, and bytes.
    queued: usize,
    queued_writes: usize,
    queued_bytes: u64,
    next_load: u64,
    /// Idle slots, oldest first, each with the number assigned when it became idle.
    idle: VecDeque<(u64, Place)>,
    next_idle: u64,
    idle_bytes: u64,
}

impl Overlay {
    /// An empty overlay. `seed` must stay secret, or others could choose keys that collide.
    pub(super) fn new(seed: u64) -> Self {
        Self {
            slots: Slots::with_hasher(FixedState::with_seed(seed)),
            loads: BTreeMap::new(),
            queued: 0,
            queued_writes: 0,
            queued_bytes: 0,
            next_load: 0,
            idle: VecDeque::new(),
            next_idle: 0,
            idle_bytes: 0,
        }
    }

    /// Operations that wait for a row to be read.
    pub(super) const fn queued(&self) -> usize {
        self.queued
    }

    /// Number and bytes of the waiting operations that will each commit a batch.
    pub(super) const fn queued_writes(&self) -> (usize, u64) {
        (self.queued_writes, self.queued_bytes)
    }

    /// Returns the operation if the key is loaded. Otherwise queues it, and returns the number of the load to request, or
    /// `None` if one is already in flight.
    pub(super) fn begin(
        &mut self,
        now: Instant,
        place: &Place,
        operation: Operation,
    ) -> Result<Operation, Option<u64>> {
        if let Some(Slot::Ready { is_used, .. }) = self.slots.get_mut(place) {
            *is_used = true;
            return Ok(operation);
        }
        self.queued += 1;
        self.queued_writes += usize::from(operation.bytes() > 0);
        self.queued_bytes += operation.bytes();
        match self.slots.get_mut(place) {
            Some(Slot::Loading { others, .. }) => {
                others.push(operation);
                Err(None)
            }
            _ => {
                let slot = Slot::Loading { first: operation, others: Vec::new() };
                self.slots.insert(place.clone(), slot);
                self.next_load += 1;
                self.loads.insert(self.next_load, (place.clone(), now));
                Err(Some(self.next_load))
            }
        }
    }

    /// Ends a load and frees its slot. Returns the place, the load's start time, and the operations that waited.
    pub(super) fn end_load(&mut self, load: u64) -> Option<(Place, Instant, Operation, Vec<Operation>)> {
        let (place, began) = self.loads.remove(&load)?;
        match self.slots.remove(&place) {
            Some(Slot::Loading { first, others }) => {
                self.queued -= 1 + others.len();
                let bytes = || std::iter::once(&first).chain(&others).map(Operation::bytes);
                self.queued_writes -= bytes().filter(|bytes| *bytes > 0).count();
                self.queued_bytes -= bytes().sum::<u64>();
                Some((place, began, first, others))
            }
            slot => {
                debug_assert!(false, "a load ends on {slot:?}");
                None
            }
        }
    }

    /// Whether a key is neither in memory nor being loaded.
    pub(super) fn is_free(&self, place: &Place) -> bool {
        !self.slots.contains_key(place)
    }

    /// Whether a hint may be about to be stored, since its old row is being read.
    pub(super) fn is_loading_hints(&self) -> bool {
        self.loads.values().any(|(place, _)| matches!(place.space, Space::Hints(_)))
    }

    pub(super) fn ready(&self, place: &Place) -> Option<&Ready> {
        match self.slots.get(place) {
            Some(Slot::Ready { ready, .. }) => Some(ready),
            _ => None,
        }
    }

    /// Sets a key's state. A staged state stays until [`Self::rest`].
    pub(super) fn set(&mut self, place: &Place, ready: Ready) {
        let is_staged = ready.staged.is_some();
        match self.slots.get_mut(place) {
            Some(slot) => {
                if let Slot::Ready { ready: old, idle: Some(_), .. } = slot {
                    self.idle_bytes -= old.stored.len() as u64;
                }
                *slot = Slot::Ready { ready, idle: None, is_used: true };
            }
            None => {
                let slot = Slot::Ready { ready, idle: None, is_used: false };
                self.slots.insert(place.clone(), slot);
            }
        }
        if !is_staged {
            self.rest(place, Sequence(0));
        }
    }

    /// Marks a key as idle once batch `sequence` is durable, unless a later batch is staged.
    pub(super) fn rest(&mut self, place: &Place, sequence: Sequence) {
        let Some(Slot::Ready { ready, idle, is_used }) = self.slots.get_mut(place) else { return };
        if ready.staged.is_some_and(|(staged, _)| staged > sequence) || idle.is_some() {
            return;
        }
        self.next_idle += 1;
        ready.staged = None;
        (*idle, *is_used) = (Some(self.next_idle), false);
        self.idle_bytes += ready.stored.len() as u64;
        self.idle.push_back((self.next_idle, place.clone()));
    }

    /// Drops idle slots until the rest have at most `most` bytes, and number at most `most / BYTES_PER_SLOT`. Called at the
    /// end of a step, so that every object loaded in a step stays until then.
    pub(super) fn trim(&mut self, most: u64) {
        self.check();
        while self.idle_bytes > most || self.idle.len() as u64 > most / BYTES_PER_SLOT {
            let Some((number, place)) = self.idle.pop_front() else { return };
            let Some(Slot::Ready { ready, idle, is_used }) = self.slots.get_mut(&place) else { continue };
            if *idle != Some(number) {
                continue;
            }
            if std::mem::take(is_used) && most > 0 {
                self.next_idle += 1;
                *idle = Some(self.next_idle);
                self.idle.push_back((self.next_idle, place));
                continue;
            }
            self.idle_bytes -= ready.stored.len() as u64;
            self.slots.remove(&place);
        }
    }

    fn check(&self) {
        debug_assert!(self.loads.len() <= self.queued, "a row is read for nobody");
        debug_assert!(self.queued_writes <= self.queued);
        debug_assert!(self.queued_writes > 0 || self.queued_bytes == 0);
        debug_assert!(
            !self.idle.is_empty() || self.idle_bytes == 0,
            "{} idle bytes of no key",
            self.idle_bytes
        );
    }
}

/// Approximate size of a small object's slot, without its bytes.
const BYTES_PER_SLOT: u64 = 512;

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use gramme_object::{Key, Object};
    use gramme_ring::{KeyHash, PartitionId};
    use gramme_step::{Brought, Demand, Level, RequestId, Writer};

    use super::*;

    fn place(number: u64) -> Place {
        let key = Key::new("default", "b", number.to_string()).expect("valid parts");
        let partition = PartitionId { prefix: 0, depth: 0 };
        Place { space: Space::Data, partition, hash: KeyHash(number), key }
    }

    fn ready(bytes: usize) -> Ready {
        let stored = vec![0; bytes].into();
        Ready { object: Arc::new(Object::new()), stored, digest: None, staged: None }
    }

    #[test]
    fn operations_queued_for_a_load_are_counted() {
        let mut overlay = Overlay::new(1);
        let loads: Vec<_> = (0..3)
            .map(|put| overlay.begin(Instant(0), &place(1), Operation::Coordinate(RequestId(put))).err())
            .collect();
        let [Some(Some(load)), Some(None), Some(None)] = loads[..] else { panic!("one load: {loads:?}") };
        (3..5).for_each(|put| {
            assert!(overlay.begin(Instant(0), &place(2), Operation::Coordinate(RequestId(put))).is_err());
        });
        assert_eq!(overlay.queued(), 5);
        let (_, _, _, others) = overlay.end_load(load).expect("the load");
        assert_eq!((others.len(), overlay.queued()), (2, 2));
        assert!(overlay.end_load(load).is_none(), "it has ended");
    }

    #[test]
    fn writes_queued_for_a_load_are_counted_in_bytes() {
        let merge = |bytes: usize| {
            let brought = Brought { object: Object::new(), stored: vec![0; bytes].into() };
            let (level, class) = (Level::Written, gramme_wire::peer::Class::Foreground);
            let demand = Demand { writer: Writer::Nobody, level, class };
            Operation::Merge { brought: Box::new(brought), demand }
        };
        let mut overlay = Overlay::new(1);
        let load = overlay.begin(Instant(0), &place(1), merge(70)).err().flatten().expect("a load");
        assert!(overlay.begin(Instant(0), &place(1), merge(30)).is_err());
        assert!(overlay.begin(Instant(0), &place(2), merge(5)).is_err());
        assert_eq!(overlay.queued_writes(), (3, 105));
        overlay.end_load(load).expect("the load");
        assert_eq!(overlay.queued_writes(), (1, 5));
    }

    /// The cache stays full, however many objects have passed through, and keeps used objects longer.
    #[test]
    fn cache_keeps_recent_objects_within_its_byte_limit() {
        const MOST: u64 = 100_000;
        let mut overlay = Overlay::new(1);
        for number in 0..1_000 {
            overlay.set(&place(number), ready(1_000));
            assert!(
                overlay.begin(Instant(0), &place(0), Operation::Coordinate(RequestId(0))).is_ok(),
                "key 0 is used all the time"
            );
            overlay.trim(MOST);
        }
        let stays = (0..1_000).filter(|number| overlay.ready(&place(*number)).is_some()).count();
        assert_eq!(stays as u64, MOST / 1_000);
        assert_eq!(overlay.idle_bytes, MOST);
        // A staged object is never evicted, and takes no room from idle ones.
        overlay.set(&place(7), Ready { staged: Some((Sequence(9), Level::Synced)), ..ready(50_000) });
        overlay.trim(0);
        assert_eq!((overlay.slots.len(), overlay.idle_bytes), (1, 0));
        overlay.rest(&place(7), Sequence(8));
        overlay.trim(0);
        assert_eq!(overlay.slots.len(), 1, "a later batch is under way");
        overlay.rest(&place(7), Sequence(9));
        overlay.trim(0);
        assert_eq!((overlay.slots.len(), overlay.idle_bytes), (0, 0));
    }
}
