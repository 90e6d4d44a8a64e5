//! The object cache, which holds objects that are being loaded, are staged but not yet durable, or were
//! recently used.
//!
//! A write must merge with the key's newest state, but a batch takes time to become durable. Merging with the
//! state on disk would lose the in-flight batch. Returning the batch's state to readers would expose data
//! that a crash can undo.
//!
//! Each key with pending work therefore has a cache entry. The first operation loads the object while later
//! operations queue. Each then runs on the entry's object, which is the newest staged state. A write stages a
//! batch and is acknowledged once that batch is durable. A read takes a snapshot of the current state and
//! responds once the last batch in the snapshot is durable.
//!
//! An entry without pending work stays only if it is in the *working set*, which a key joins when a foreground
//! operation uses it. Repairs, transfers and garbage collection therefore evict nothing. The working set has a
//! limit in bytes, and its eviction policy is S3-FIFO (Yang et al., SOSP 2023). A new entry is on probation, and is
//! protected only if its key is used again. A client that reads every key once therefore evicts only a tenth of the
//! working set.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use foldhash::fast::FixedState;
use gramme_api::{HashedKey, Namespace};
use gramme_base::debug_panic;
use gramme_step::{BatchSeq, CachedObject, Instant, KeyOp};
use xxhash_rust::xxh3::xxh3_64;

/// The number of hash tables. A table moves all its entries when it grows, which would stall the worker if it
/// had millions.
const TABLES: usize = 1_024;
/// The estimated memory of an entry without its key and versions: its allocations, and its share of a hash table
/// and of the eviction queue.
const ENTRY_OVERHEAD_BYTES: usize = 640;
/// The estimated memory of a decoded version without its value.
const VERSION_OVERHEAD_BYTES: usize = 128;
/// The number of used entries that one step may skip, in addition to one for each entry that it evicts. Without a
/// limit, one step could visit the whole working set.
const MAX_SKIPPED_ENTRIES: usize = 64;
/// The most by which one step shrinks the working set after its limit was lowered. More would stall the worker.
const MAX_SHRINK_BYTES: u64 = 16 << 20;
/// The number of recently changed entries that may still share their memory with a message. A key that is written
/// constantly is then not copied for each write.
const MAX_ATTACHED_ENTRIES: usize = 16;
/// The size from which an encoding is copied only if it may be part of a larger buffer.
const LARGE_OBJECT_BYTES: usize = 16 << 10;
/// The size from which an encoding fills so much of the allocator's pages that moving it would free nothing.
const MAX_MOVED_BYTES: usize = 64 << 10;
/// The inverse of the share of the working set that is reserved for entries on probation.
const PROBATION_DIVISOR: u64 = 10;

#[derive(Debug)]
enum CacheEntry {
    Loading { first: KeyOp, others: Vec<KeyOp> },
    Loaded(LoadedEntry),
}

#[derive(Debug)]
struct LoadedEntry {
    cached: CachedObject,
    /// The entry's place in the working set, if it has one. It is kept while a write is staged.
    slot: Option<Slot>,
    /// Whether a foreground operation has used the entry since it was loaded or last entered the eviction queue.
    is_used: bool,
    /// Whether the key is in [`ObjectCache::attached`].
    is_attached: bool,
}

#[derive(Clone, Copy, Debug)]
enum Tier {
    Probation,
    Protected,
}

#[derive(Clone, Copy, Debug)]
struct Slot {
    tier: Tier,
    /// The position in the tier's eviction queue.
    turn: u64,
    /// The memory that the entry used when it last had no staged write.
    bytes: u64,
}

/// The eviction queue of one [`Tier`].
#[derive(Debug, Default)]
struct Queue {
    /// The keys, by their [`Slot::turn`].
    keys: BTreeMap<u64, HashedKey>,
    /// The sum of their [`Slot::bytes`].
    bytes: u64,
}

/// Remembers about as many of the keys that left probation unused as the working set has. Without them, a key whose uses
/// are further apart than the probation lasts would never be protected.
#[derive(Debug, Default)]
struct Ghosts {
    fingerprints: Vec<u32>,
}

impl Ghosts {
    /// Returns the key's place and fingerprint, or `None` if the table is empty.
    fn locate(&self, hashed_key: &HashedKey) -> Option<(usize, u32)> {
        let count = std::num::NonZeroU64::new(self.fingerprints.len() as u64)?;
        // All keys of a key group have the same `KeyHash`.
        let hash = xxh3_64(hashed_key.key.as_bytes());
        Some(((hash % count) as usize, (hash >> 32) as u32 | 1))
    }

    fn contains(&self, hashed_key: &HashedKey) -> bool {
        self.locate(hashed_key).is_some_and(|(place, fingerprint)| self.fingerprints[place] == fingerprint)
    }

    /// Adds a key in the place of an earlier one. `entries` is the number of keys in the working set.
    fn insert(&mut self, hashed_key: &HashedKey, entries: usize) {
        if !(entries / 2..=2 * entries).contains(&self.fingerprints.len()) {
            self.fingerprints = vec![0; entries];
        }
        if let Some((place, fingerprint)) = self.locate(hashed_key) {
            self.fingerprints[place] = fingerprint;
        }
    }
}

/// The entries are boxed because most of a table's buckets can be empty.
#[allow(clippy::disallowed_types, reason = "never iterated, so its order is not observable")]
type Table = std::collections::HashMap<HashedKey, Box<CacheEntry>, FixedState>;

/// A hash map that grows and shrinks in small steps.
#[derive(Debug)]
struct Entries {
    tables: Vec<Table>,
}

impl Entries {
    fn new(seed: u64) -> Self {
        let tables = (0..TABLES).map(|_| Table::with_hasher(FixedState::with_seed(seed))).collect();
        Self { tables }
    }

    const fn table_of(hashed_key: &HashedKey) -> usize {
        // The highest bits of the hash select the shard.
        hashed_key.hash.0 as usize % TABLES
    }

    fn get(&self, hashed_key: &HashedKey) -> Option<&CacheEntry> {
        self.tables[Self::table_of(hashed_key)].get(hashed_key).map(Box::as_ref)
    }

    fn get_mut(&mut self, hashed_key: &HashedKey) -> Option<&mut CacheEntry> {
        let table = Self::table_of(hashed_key);
        self.tables[table].get_mut(hashed_key).map(Box::as_mut)
    }

    fn insert(&mut self, hashed_key: HashedKey, entry: Box<CacheEntry>) {
        let table = Self::table_of(&hashed_key);
        let replaced = self.tables[table].insert(hashed_key, entry);
        debug_assert!(replaced.is_none(), "the key already had an entry");
    }

    fn remove(&mut self, hashed_key: &HashedKey) -> Option<Box<CacheEntry>> {
        let table = Self::table_of(hashed_key);
        let table = &mut self.tables[table];
        let entry = table.remove(hashed_key);
        // Nothing accounts for the empty buckets that remain when large objects replace many small ones.
        if table.capacity() > 8 * (table.len() + 2) {
            table.shrink_to(2 * table.len());
        }
        entry
    }
}

#[derive(Debug)]
pub(super) struct ObjectCache {
    entries: Entries,
    /// The rows being loaded and their start times, by load ID.
    loads: BTreeMap<u64, (HashedKey, Instant)>,
    /// The number of operations that are waiting for their key's row to be read from disk into the object
    /// cache.
    queued: usize,
    queued_writes: usize,
    queued_bytes: u64,
    next_load: u64,
    /// The keys that were loaded or became durable in this step.
    unsettled: Vec<HashedKey>,
    /// The keys whose entries still need [`detach`], oldest first.
    attached: VecDeque<HashedKey>,
    /// The queue of each [`Tier`]. Together, they have each key of the working set once.
    queues: [Queue; 2],
    ghosts: Ghosts,
    next_turn: u64,
}

impl ObjectCache {
    /// Creates an empty cache. `seed` must be secret, or an attacker could choose keys whose hashes collide.
    pub(super) fn new(seed: u64) -> Self {
        Self {
            entries: Entries::new(seed),
            loads: BTreeMap::new(),
            queued: 0,
            queued_writes: 0,
            queued_bytes: 0,
            next_load: 0,
            unsettled: Vec::new(),
            attached: VecDeque::new(),
            queues: Default::default(),
            ghosts: Ghosts::default(),
            next_turn: 0,
        }
    }

    /// Returns the estimated memory of the working set, in bytes.
    pub(super) const fn bytes(&self) -> u64 {
        self.queues[0].bytes + self.queues[1].bytes
    }

    fn working_set_len(&self) -> usize {
        self.queues.iter().map(|queue| queue.keys.len()).sum()
    }

    /// Returns the number of operations that are waiting for a row to be loaded.
    pub(super) const fn queued(&self) -> usize {
        self.queued
    }

    /// Returns the number and total size in bytes of the writes that are waiting for their key's row to be
    /// read from disk.
    pub(super) const fn queued_writes(&self) -> (usize, u64) {
        (self.queued_writes, self.queued_bytes)
    }

    /// Returns `operation` for immediate execution if its key is cached, and otherwise queues it until the
    /// key has been read from disk.
    ///
    /// If the operation was queued, the error holds the ID of the load to start, or `None` if a load is
    /// already in flight.
    pub(super) fn get_or_queue(
        &mut self,
        now: Instant,
        hashed_key: &HashedKey,
        operation: KeyOp,
    ) -> Result<KeyOp, Option<u64>> {
        if let Some(CacheEntry::Loaded(entry)) = self.entries.get_mut(hashed_key) {
            entry.is_used |= operation.is_foreground();
            return Ok(operation);
        }
        self.queued += 1;
        self.queued_writes += usize::from(operation.bytes() > 0);
        self.queued_bytes += operation.bytes();
        match self.entries.get_mut(hashed_key) {
            Some(CacheEntry::Loading { others, .. }) => {
                others.push(operation);
                Err(None)
            }
            _ => {
                let entry = CacheEntry::Loading { first: operation, others: Vec::new() };
                self.entries.insert(hashed_key.clone(), Box::new(entry));
                self.next_load += 1;
                self.loads.insert(self.next_load, (hashed_key.clone(), now));
                Err(Some(self.next_load))
            }
        }
    }

    /// Removes a key's object cache entry once its load from disk has finished. Returns the key, the load's
    /// start time and the queued operations.
    pub(super) fn finish_load(&mut self, load: u64) -> Option<(HashedKey, Instant, KeyOp, Vec<KeyOp>)> {
        let (hashed_key, started_at) = self.loads.remove(&load)?;
        match self.entries.remove(&hashed_key).map(|entry| *entry) {
            Some(CacheEntry::Loading { first, others }) => {
                self.queued -= 1 + others.len();
                let bytes = || std::iter::once(&first).chain(&others).map(KeyOp::bytes);
                self.queued_writes -= bytes().filter(|bytes| *bytes > 0).count();
                self.queued_bytes -= bytes().sum::<u64>();
                Some((hashed_key, started_at, first, others))
            }
            entry => {
                debug_panic!("load finished for an entry that is not loading: {entry:?}");
                None
            }
        }
    }

    /// Returns the start time of the oldest unfinished load.
    pub(super) fn oldest_load(&self) -> Option<Instant> {
        self.loads.values().next().map(|(_, started_at)| *started_at)
    }

    /// Returns `true` if the key is neither cached nor being loaded.
    pub(super) fn is_absent(&self, hashed_key: &HashedKey) -> bool {
        self.entries.get(hashed_key).is_none()
    }

    /// Returns `true` if a hinted-handoff row is being read from disk, in which case a hint may be about to
    /// be stored.
    pub(super) fn is_loading_hints(&self) -> bool {
        self.loads.values().any(|(hashed_key, _)| matches!(hashed_key.namespace, Namespace::Hints(_)))
    }

    pub(super) fn cached(&self, hashed_key: &HashedKey) -> Option<&CachedObject> {
        match self.entries.get(hashed_key) {
            Some(CacheEntry::Loaded(entry)) => Some(&entry.cached),
            _ => None,
        }
    }

    /// Adds the stored state of a key that has no entry. `is_used` is set if it was read for a foreground operation.
    pub(super) fn insert(&mut self, hashed_key: &HashedKey, cached: CachedObject, is_used: bool) {
        let entry = LoadedEntry { cached, slot: None, is_used, is_attached: false };
        self.entries.insert(hashed_key.clone(), Box::new(CacheEntry::Loaded(entry)));
        self.unsettled.push(hashed_key.clone());
    }

    /// Replaces a key's state with a staged one, which cannot be evicted until [`Self::mark_durable`] is called.
    pub(super) fn stage(&mut self, hashed_key: &HashedKey, cached: CachedObject) {
        debug_assert!(cached.staged.is_some());
        match self.entries.get_mut(hashed_key) {
            Some(CacheEntry::Loaded(entry)) => {
                // Keys that expire would otherwise fill the cache with their removed rows.
                entry.is_used &= !cached.stored.is_empty();
                entry.cached = cached;
            }
            _ => self.insert(hashed_key, cached, false),
        }
    }

    /// Makes a key's entry evictable once write batch `sequence` is durable, unless a later write to the key is
    /// still pending.
    pub(super) fn mark_durable(&mut self, hashed_key: HashedKey, sequence: BatchSeq) {
        if let Some(CacheEntry::Loaded(entry)) = self.entries.get_mut(&hashed_key)
            && entry.cached.staged.take_if(|(staged, _)| *staged <= sequence).is_some()
        {
            self.unsettled.push(hashed_key);
        }
    }

    /// Removes the entries that are neither staged nor in the working set, and shrinks that toward `max_bytes`.
    ///
    /// This is called at the end of a step, so an object that is loaded during a step stays cached for the
    /// rest of it.
    pub(super) fn evict(&mut self, max_bytes: u64) {
        let max_bytes = max_bytes.max(self.bytes().saturating_sub(MAX_SHRINK_BYTES));
        let mut unsettled = std::mem::take(&mut self.unsettled);
        for hashed_key in unsettled.drain(..) {
            self.settle(&hashed_key, max_bytes);
        }
        self.unsettled = unsettled;
        while self.attached.len() > MAX_ATTACHED_ENTRIES
            && let Some(hashed_key) = self.attached.pop_front()
        {
            // A staged entry joins the queue again once it is durable.
            if let Some(CacheEntry::Loaded(entry)) = self.entries.get_mut(&hashed_key)
                && std::mem::take(&mut entry.is_attached)
                && entry.cached.staged.is_none()
            {
                detach(&mut entry.cached);
            }
        }
        self.shrink_to(max_bytes);
        self.check_invariants();
    }

    /// Evicts the oldest entries. Those that have been used since their last turn are protected for another one instead.
    fn shrink_to(&mut self, max_bytes: u64) {
        let mut skips_left = MAX_SKIPPED_ENTRIES;
        while self.bytes() > max_bytes {
            let [probation, protected] = &mut self.queues;
            let queue = if probation.bytes > max_bytes / PROBATION_DIVISOR { probation } else { protected };
            let Some((_, hashed_key)) = queue.keys.pop_first() else {
                return debug_panic!("an empty queue has a size");
            };
            let Some(CacheEntry::Loaded(entry)) = self.entries.get_mut(&hashed_key) else {
                return debug_panic!("a key of the working set has no entry");
            };
            let Some(slot) = entry.slot.take() else {
                return debug_panic!("a key of the working set has no slot");
            };
            queue.bytes -= slot.bytes;
            let is_staged = entry.cached.staged.is_some();
            if skips_left > 0 && entry.is_used {
                skips_left -= 1;
                // An entry that outlives its neighbors would keep the allocator from reusing their page for other sizes.
                if !is_staged && entry.cached.stored.len() < MAX_MOVED_BYTES {
                    detach(&mut entry.cached);
                }
                self.enqueue(&hashed_key, Tier::Protected, slot.bytes);
                continue;
            }
            skips_left += 1;
            if !is_staged {
                self.entries.remove(&hashed_key);
            }
            if let Tier::Probation = slot.tier {
                self.ghosts.insert(&hashed_key, self.working_set_len());
            }
        }
    }

    /// Adds an entry that has no slot to the end of a queue. Moves it and its key, which may be part of a message, to new
    /// allocations.
    fn enqueue(&mut self, hashed_key: &HashedKey, tier: Tier, bytes: u64) {
        let Some(CacheEntry::Loaded(entry)) = self.entries.remove(hashed_key).map(|entry| *entry) else {
            return debug_panic!("the key is not loaded");
        };
        debug_assert!(entry.slot.is_none());
        self.next_turn += 1;
        let entry =
            LoadedEntry { slot: Some(Slot { tier, turn: self.next_turn, bytes }), is_used: false, ..entry };
        let detached = HashedKey { key: hashed_key.key.detached(), ..*hashed_key };
        let queue = &mut self.queues[tier as usize];
        self.entries.insert(detached.clone(), Box::new(CacheEntry::Loaded(entry)));
        queue.keys.insert(self.next_turn, detached);
        queue.bytes += bytes;
    }

    /// Keeps an entry that has no staged write in the working set, or removes it.
    fn settle(&mut self, hashed_key: &HashedKey, max_bytes: u64) {
        let Some(CacheEntry::Loaded(entry)) = self.entries.get_mut(hashed_key) else { return };
        if entry.cached.staged.is_some() {
            return;
        }
        let bytes = memory_of(hashed_key, &entry.cached);
        let is_wanted = entry.is_used || (entry.slot.is_some() && !entry.cached.stored.is_empty());
        if !is_wanted || bytes > max_bytes {
            if let Some(slot) = entry.slot {
                let queue = &mut self.queues[slot.tier as usize];
                queue.bytes -= slot.bytes;
                queue.keys.remove(&slot.turn);
            }
            self.entries.remove(hashed_key);
            return;
        }
        if !std::mem::replace(&mut entry.is_attached, true) {
            self.attached.push_back(hashed_key.clone());
        }
        if let Some(slot) = &mut entry.slot {
            let queue = &mut self.queues[slot.tier as usize];
            queue.bytes = queue.bytes + bytes - std::mem::replace(&mut slot.bytes, bytes);
            return;
        }
        let tier = if self.ghosts.contains(hashed_key) { Tier::Protected } else { Tier::Probation };
        self.enqueue(hashed_key, tier, bytes);
    }

    fn check_invariants(&self) {
        debug_assert!(self.loads.len() <= self.queued, "a load has no waiting operation");
        debug_assert!(self.queued_writes <= self.queued);
        debug_assert!(self.queued_writes > 0 || self.queued_bytes == 0);
        debug_assert!(self.queues.iter().all(|queue| queue.keys.is_empty() == (queue.bytes == 0)));
    }
}

/// Estimates the memory of an entry after [`detach`], in bytes.
fn memory_of(hashed_key: &HashedKey, cached: &CachedObject) -> u64 {
    let buffers = hashed_key.key.as_bytes().len() + cached.stored.len();
    let decoded =
        cached.object.context().encoded_len() + cached.object.siblings().len() * VERSION_OVERHEAD_BYTES;
    // The allocator rounds sizes up.
    (ENTRY_OVERHEAD_BYTES + buffers + buffers / 8 + decoded) as u64
}

/// Moves an object's encoding and values into one buffer that holds nothing else.
///
/// A value that was received keeps its whole message in memory, and one that was encoded here exists twice.
fn detach(cached: &mut CachedObject) {
    let encoding = cached.stored.as_ptr_range();
    let mut values = cached.object.siblings().iter().filter_map(|(_, sibling)| sibling.content.as_ref());
    // If the values are elsewhere, the object was not decoded from these bytes, but encoded into a new buffer.
    let has_own_buffer = cached.stored.len() >= LARGE_OBJECT_BYTES
        && values.next().is_some_and(|value| !encoding.contains(&value.as_bytes().as_ptr()));
    if !has_own_buffer {
        cached.stored = Bytes::copy_from_slice(&cached.stored);
    }
    cached.object = Arc::new(cached.object.sharing(&cached.stored));
}

#[cfg(test)]
mod tests {
    use gramme_object::{Content, IncomingObject, Key, Object, Sibling, Timestamp};
    use gramme_ring::{KeyHash, PartitionId};
    use gramme_step::{DurabilityLevel, RequestId, WriteOptions, WriteWaiter};
    use gramme_vclock::{Actor, Context, Dot};

    use super::*;

    fn hashed_key(number: u64) -> HashedKey {
        let key = Key::new("default", "b", format!("{number:06}")).expect("valid parts");
        let partition = PartitionId { prefix: 0, depth: 0 };
        HashedKey { namespace: Namespace::Data, partition, hash: KeyHash(number), key }
    }

    fn cached(bytes: usize) -> CachedObject {
        let sibling = Sibling {
            timestamp: Timestamp::from_millis(1),
            write_id: 1,
            expires_at_ms: None,
            content: Some(Content::from_body(&vec![7; bytes])),
            origin: None,
            strict: None,
        };
        CachedObject::from_object(Object::from_write(&Context::new(), Dot::new(Actor(1), 1), sibling))
    }

    fn staged(cached: CachedObject, sequence: u64) -> CachedObject {
        CachedObject { staged: Some((BatchSeq(sequence), DurabilityLevel::Synced)), ..cached }
    }

    /// Returns the memory of `count` entries with values of 1,000 bytes.
    fn room_for(count: u64) -> u64 {
        count * memory_of(&hashed_key(0), &cached(1_000))
    }

    /// Returns a cache whose working set has the keys below `count`.
    fn filled(count: u64) -> ObjectCache {
        let mut cache = ObjectCache::new(1);
        for number in 0..count {
            cache.insert(&hashed_key(number), cached(1_000), true);
        }
        cache.evict(room_for(count));
        cache
    }

    fn use_key(cache: &mut ObjectCache, number: u64) {
        let operation = KeyOp::Coordinate(RequestId(0));
        assert!(
            cache.get_or_queue(Instant(0), &hashed_key(number), operation).is_ok(),
            "{number} is not cached"
        );
    }

    fn entry_count(cache: &ObjectCache) -> usize {
        cache.entries.tables.iter().map(Table::len).sum()
    }

    #[test]
    fn operations_queued_for_load_are_counted() {
        let mut cache = ObjectCache::new(1);
        let loads: Vec<_> = (0..3)
            .map(|put| {
                cache.get_or_queue(Instant(0), &hashed_key(1), KeyOp::Coordinate(RequestId(put))).err()
            })
            .collect();
        let [Some(Some(load)), Some(None), Some(None)] = loads[..] else {
            panic!("expected one load: {loads:?}")
        };
        for put in 3..5 {
            assert!(
                cache.get_or_queue(Instant(0), &hashed_key(2), KeyOp::Coordinate(RequestId(put))).is_err()
            );
        }
        assert_eq!(cache.queued(), 5);
        let (_, _, _, others) = cache.finish_load(load).expect("the load");
        assert_eq!((others.len(), cache.queued()), (2, 2));
        assert!(cache.finish_load(load).is_none(), "the load has already finished");
    }

    #[test]
    fn writes_queued_for_load_are_counted_in_bytes() {
        let merge = |bytes: usize| {
            let incoming = IncomingObject::whole(Object::new(), vec![0; bytes].into());
            let level = DurabilityLevel::Written;
            let priority = gramme_wire::peer::Priority::Foreground;
            let write_options = WriteOptions { writer: WriteWaiter::None, level, priority };
            KeyOp::Merge { incoming: Box::new(incoming), write_options }
        };
        let mut cache = ObjectCache::new(1);
        let load = cache.get_or_queue(Instant(0), &hashed_key(1), merge(70)).err().flatten().expect("a load");
        assert!(cache.get_or_queue(Instant(0), &hashed_key(1), merge(30)).is_err());
        assert!(cache.get_or_queue(Instant(0), &hashed_key(2), merge(5)).is_err());
        assert_eq!(cache.queued_writes(), (3, 105));
        cache.finish_load(load).expect("the load");
        assert_eq!(cache.queued_writes(), (1, 5));
    }

    #[test]
    fn cache_keeps_used_objects_within_byte_limit() {
        let mut cache = filled(1);
        for number in 1..1_000 {
            cache.insert(&hashed_key(number), cached(1_000), true);
            use_key(&mut cache, 0);
            cache.evict(room_for(100));
        }
        assert_eq!((entry_count(&cache), cache.bytes()), (100, room_for(100)));
    }

    /// Reads `keys` with room for 1,000 entries, and returns the number of misses.
    fn read(cache: &mut ObjectCache, keys: std::ops::Range<u64>) -> usize {
        let misses = keys.filter(|number| {
            let is_miss = cache.is_absent(&hashed_key(*number));
            match is_miss {
                true => cache.insert(&hashed_key(*number), cached(1_000), true),
                false => use_key(cache, *number),
            }
            cache.evict(room_for(1_000));
            is_miss
        });
        misses.count()
    }

    #[test]
    fn reading_every_key_once_keeps_working_set() {
        let mut cache = filled(500);
        read(&mut cache, 0..500);
        read(&mut cache, 500..5_000);
        let misses = read(&mut cache, 0..500);
        assert!(misses < 10, "{misses}");
    }

    #[test]
    fn new_working_set_replaces_old_one() {
        let mut cache = filled(1_000);
        read(&mut cache, 0..1_000);
        let misses: Vec<_> = (0..6).map(|_| read(&mut cache, 1_000..1_500)).collect();
        assert_eq!(misses.last(), Some(&0), "{misses:?}");
    }

    #[test]
    fn entry_that_outlives_neighbors_leaves_its_allocation() {
        let mut cache = filled(1_000);
        let before = cache.cached(&hashed_key(0)).expect("an entry").stored.clone();
        read(&mut cache, 0..1);
        read(&mut cache, 1_000..1_001);
        assert!(before.is_unique() && !cache.is_absent(&hashed_key(0)));
    }

    #[test]
    fn staged_object_is_never_evicted() {
        let mut cache = filled(10);
        cache.stage(&hashed_key(7), staged(cached(50_000), 9));
        cache.evict(0);
        assert_eq!((entry_count(&cache), cache.bytes()), (1, 0));
        cache.mark_durable(hashed_key(7), BatchSeq(8));
        cache.evict(0);
        assert_eq!(entry_count(&cache), 1, "a later batch is still in flight");
        cache.mark_durable(hashed_key(7), BatchSeq(9));
        cache.evict(0);
        assert_eq!((entry_count(&cache), cache.bytes()), (0, 0));
    }

    #[test]
    fn overwrites_reuse_slot_and_removal_frees_it() {
        let mut cache = filled(2);
        let mut write = |cached, sequence| {
            use_key(&mut cache, 1);
            cache.stage(&hashed_key(1), staged(cached, sequence));
            cache.mark_durable(hashed_key(1), BatchSeq(sequence));
            cache.evict(room_for(100));
            (cache.working_set_len(), cache.bytes())
        };
        for sequence in 1..10 {
            assert!(write(cached(9_000), 2 * sequence).1 > room_for(2) + 8_000);
            assert_eq!(write(cached(1_000), 2 * sequence + 1), (2, room_for(2)));
        }
        assert_eq!(write(CachedObject::from_object(Object::new()), 20), (1, room_for(1)));
    }

    #[test]
    fn background_entries_leave_once_durable() {
        let mut cache = filled(10);
        for number in 10..100 {
            cache.insert(&hashed_key(number), cached(1_000), false);
            assert!(cache.get_or_queue(Instant(0), &hashed_key(number), KeyOp::Gc(None)).is_ok());
            cache.stage(&hashed_key(number), staged(cached(1_000), number));
            cache.evict(room_for(10));
            assert_eq!(entry_count(&cache), 11);
            cache.mark_durable(hashed_key(number), BatchSeq(number));
            cache.evict(room_for(10));
        }
        assert_eq!(entry_count(&cache), 10);
        for number in 0..10 {
            use_key(&mut cache, number);
        }
    }

    #[test]
    fn eviction_skips_bounded_number_of_used_entries() {
        let mut cache = filled(1_000);
        for number in 0..1_000 {
            use_key(&mut cache, number);
        }
        cache.evict(room_for(999));
        assert_eq!((entry_count(&cache), cache.next_turn), (999, 1_000 + MAX_SKIPPED_ENTRIES as u64));
    }

    #[test]
    fn tables_share_entries_evenly_and_shrink_in_steps() {
        let mut cache = filled(20 * TABLES as u64);
        assert!(cache.entries.tables.iter().all(|table| table.len() < 100));
        cache.evict(0);
        assert!(cache.bytes() + MAX_SHRINK_BYTES + room_for(1) > room_for(20 * TABLES as u64), "a long step");
        for _ in 0..2 {
            cache.evict(0);
        }
        assert!(cache.entries.tables.iter().all(|table| table.capacity() <= 16));
    }

    fn use_other_keys(cache: &mut ObjectCache) {
        for number in (2..).take(MAX_ATTACHED_ENTRIES) {
            cache.insert(&hashed_key(number), cached(10), true);
        }
        cache.evict(u64::MAX);
    }

    #[test]
    fn working_set_does_not_retain_message() {
        for bytes in [10, LARGE_OBJECT_BYTES] {
            let name = hashed_key(1);
            let encoded = cached(bytes).stored;
            let message = Bytes::from([&name.key.as_bytes()[..], &encoded[..]].concat());
            let key_bytes = name.key.as_bytes().len();
            let key = Key::from_bytes(message.slice(..key_bytes)).expect("a key");
            let received = crate::store::decode_cached(message.slice(key_bytes..)).expect("an object");
            let mut cache = ObjectCache::new(1);
            cache.insert(&HashedKey { key, ..name }, received, true);
            use_other_keys(&mut cache);
            assert!(message.is_unique());
            assert_eq!(cache.cached(&hashed_key(1)).expect("an entry").stored, encoded);
        }
    }

    #[test]
    fn large_object_keeps_own_encoding_as_only_copy() {
        let mut object = cached(LARGE_OBJECT_BYTES);
        let encoding = object.stored.as_ptr_range();
        detach(&mut object);
        let value = object.object.siblings()[0].1.content.as_ref().expect("a value");
        assert!(object.stored.as_ptr_range() == encoding && encoding.contains(&value.as_bytes().as_ptr()));
    }
}
