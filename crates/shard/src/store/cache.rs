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
//!
//! A restore or import looks like any other write to a replica, but it creates its keys. A key therefore reaches probation
//! only when an operation finds a durable value in it. Until then it is in a small tier of its own, which serves a read that
//! closely follows the first write.
//!
//! A collection that is too large for probation uses the [`pool`] that all shards share.
//!
//! A decoded object is much larger than a small row. The working set therefore *packs* such a row into one buffer with its
//! key, and keeps only the most recently decoded objects. Large rows stay decoded, because decoding validates every member
//! of a collection. In both forms, the object's values point into the encoding.

mod pool;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use foldhash::fast::FixedState;
use gramme_api::{HashedKey, Namespace};
use gramme_base::debug_panic;
use gramme_object::Object;
use gramme_step::{BatchSeq, CachedObject, Instant, KeyOp, Table};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The number of hash tables. A table moves all its entries when it grows, which would stall the worker if it
/// had millions.
const TABLES: usize = 1_024;
/// The estimated memory of an entry without its key and row: a reference count, and its share of a hash table, of the
/// eviction queue and of the ghosts.
const ENTRY_OVERHEAD_BYTES: usize = 192;
/// The estimated additional memory of a row that is not packed, without its versions.
const OBJECT_OVERHEAD_BYTES: usize = 448;
/// The estimated memory of a decoded version without its value.
const VERSION_OVERHEAD_BYTES: usize = 128;
/// The number of used entries that one step may skip, in addition to one for each entry that it evicts. Without a
/// limit, one step could visit the whole working set.
const MAX_SKIPPED_ENTRIES: usize = 64;
/// The most by which one step shrinks the working set after its limit was lowered. More would stall the worker.
const MAX_SHRINK_BYTES: u64 = 16 << 20;
/// The number of recently changed large or hot entries that may still share their memory with a message. A key that is written
/// constantly is then not copied for each write.
const MAX_ATTACHED_ENTRIES: usize = 16;
/// The number of packed rows that also keep their decoded object, which does not count toward the limit in bytes.
const MAX_DECODED_ENTRIES: usize = 256;
/// The size of the largest row that is packed.
const MAX_PACKED_BYTES: usize = 2 << 10;
/// The maximum memory of [`Tier::New`].
const MAX_NEW_BYTES: u64 = 4 << 20;
/// The number of keys with pending work for which memory stays allocated after a burst.
const RESERVED_PENDING_ENTRIES: usize = 256;
/// The size from which an encoding is copied only if it may be part of a larger buffer.
const LARGE_OBJECT_BYTES: usize = 16 << 10;
/// The size from which an encoding fills so much of the allocator's pages that moving it would free nothing.
const MAX_MOVED_BYTES: usize = 64 << 10;
/// The inverse of the share of the working set that is reserved for entries on probation.
const PROBATION_DIVISOR: u64 = 10;

/// A key that is being loaded, has a staged write, or was loaded or became durable in this step.
#[derive(Debug)]
enum PendingEntry {
    Loading { first: KeyOp, others: Vec<KeyOp> },
    Loaded { cached: CachedObject, usage: Usage },
}

/// The way in which a key was used, in ascending order of its claim to the working set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Usage {
    Background,
    FoundNoValue,
    FoundValue,
}

impl Usage {
    fn new(cached: &CachedObject, is_foreground: bool) -> Self {
        match is_foreground {
            // The proposer of a strict key stages its write, and then finds that value when it votes.
            true if cached.staged.is_none() && cached.object.has_value() => Self::FoundValue,
            true => Self::FoundNoValue,
            false => Self::Background,
        }
    }
}

/// A seeded hash of a key and its namespace. Keys with the same ID replace each other in the working set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct EntryId(u64);

/// An entry of the working set.
#[derive(Debug)]
struct Entry {
    row: Row,
    tier: Tier,
    /// The position in the tier's eviction queue.
    turn: u64,
    /// The result of [`memory_of`] when the key last had no staged write.
    bytes: u32,
    /// Whether a foreground operation has used the entry since it last entered an eviction queue.
    is_used: bool,
}

#[derive(Debug)]
enum Row {
    /// A row of [`Namespace::Data`]. `buffer` holds the key, followed by the encoded object.
    Packed {
        buffer: Bytes,
        key_len: u32,
        decoded: Option<Box<CachedObject>>,
    },
    Unpacked(Box<UnpackedRow>),
}

#[derive(Debug)]
struct UnpackedRow {
    hashed_key: HashedKey,
    cached: CachedObject,
    /// Whether the entry is in [`WorkingSet::attached`].
    is_attached: bool,
}

impl Row {
    fn packed(hashed_key: &HashedKey, cached: &CachedObject) -> Self {
        let key = hashed_key.key.as_bytes();
        let buffer = Bytes::from([&key[..], &cached.stored.head()[..]].concat());
        Self::Packed { buffer, key_len: key.len() as u32, decoded: None }
    }

    fn has_key(&self, hashed_key: &HashedKey) -> bool {
        match self {
            Self::Packed { buffer, key_len, .. } => {
                hashed_key.namespace == Namespace::Data
                    && buffer[..*key_len as usize] == hashed_key.key.as_bytes()[..]
            }
            Self::Unpacked(row) => row.hashed_key == *hashed_key,
        }
    }

    fn stored(&self) -> &[u8] {
        match self {
            Self::Packed { buffer, key_len, .. } => &buffer[*key_len as usize..],
            Self::Unpacked(row) => row.cached.stored.head(),
        }
    }

    fn decoded(&self) -> Option<&CachedObject> {
        match self {
            Self::Packed { decoded, .. } => decoded.as_deref(),
            Self::Unpacked(row) => Some(&row.cached),
        }
    }

    /// Moves the row and its key to new allocations that hold nothing else, and packs the row if it is small.
    fn reallocate(&mut self) {
        match self {
            Self::Packed { buffer, decoded, .. } => {
                *buffer = Bytes::copy_from_slice(buffer);
                *decoded = None;
            }
            // The row is attached again once it is durable.
            Self::Unpacked(row) if row.cached.staged.is_some() => {}
            Self::Unpacked(row) if can_pack(&row.hashed_key, &row.cached) => {
                *self = Self::packed(&row.hashed_key, &row.cached);
            }
            Self::Unpacked(row) => {
                let hashed_key = HashedKey { key: row.hashed_key.key.detached(), ..row.hashed_key };
                let mut moved =
                    UnpackedRow { hashed_key, cached: row.cached.clone(), is_attached: row.is_attached };
                detach(&mut moved.cached);
                *self = Self::Unpacked(Box::new(moved));
            }
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Tier {
    /// No foreground operation has found a value in the key.
    New,
    Probation,
    Protected,
    /// The entry counts toward the [`pool`] instead of the shard's limit.
    Pooled,
}

impl Tier {
    /// Returns the most memory that the tier may use in a working set of `max_bytes`.
    fn limit(self, max_bytes: u64) -> u64 {
        match self {
            Self::New => MAX_NEW_BYTES.min(max_bytes / PROBATION_DIVISOR),
            Self::Probation | Self::Protected => max_bytes,
            Self::Pooled => u64::MAX,
        }
    }
}

/// The eviction queue of one [`Tier`].
#[derive(Debug, Default)]
struct Queue {
    /// The entries, by their [`Entry::turn`].
    ids: BTreeMap<u64, EntryId>,
    /// The sum of their [`Entry::bytes`].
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
    fn locate(&self, EntryId(hash): EntryId) -> Option<(usize, u32)> {
        let count = std::num::NonZeroU64::new(self.fingerprints.len() as u64)?;
        Some(((hash % count) as usize, (hash >> 32) as u32 | 1))
    }

    fn contains(&self, id: EntryId) -> bool {
        self.locate(id).is_some_and(|(place, fingerprint)| self.fingerprints[place] == fingerprint)
    }

    /// Adds a key in the place of an earlier one. `entries` is the number of keys in the working set.
    fn insert(&mut self, id: EntryId, entries: usize) {
        if !(entries / 2..=2 * entries).contains(&self.fingerprints.len()) {
            self.fingerprints = vec![0; entries];
        }
        if let Some((place, fingerprint)) = self.locate(id) {
            self.fingerprints[place] = fingerprint;
        }
    }
}

/// A hash map that grows and shrinks in small steps.
#[derive(Debug)]
struct Entries {
    tables: Vec<Table<EntryId, Entry>>,
}

impl Entries {
    fn new() -> Self {
        Self { tables: (0..TABLES).map(|_| Table::default()).collect() }
    }

    const fn table_of(id: EntryId) -> usize {
        id.0 as usize % TABLES
    }

    fn get(&self, id: EntryId) -> Option<&Entry> {
        self.tables[Self::table_of(id)].get(&id)
    }

    fn get_mut(&mut self, id: EntryId) -> Option<&mut Entry> {
        self.tables[Self::table_of(id)].get_mut(&id)
    }

    fn insert(&mut self, id: EntryId, entry: Entry) {
        let replaced = self.tables[Self::table_of(id)].insert(id, entry);
        debug_assert!(replaced.is_none(), "the key already had an entry");
    }

    fn remove(&mut self, id: EntryId) -> Option<Entry> {
        let table = &mut self.tables[Self::table_of(id)];
        let entry = table.remove(&id);
        // Nothing accounts for the empty buckets that remain when large objects replace many small ones.
        if table.capacity() > 4 * (table.len() + 2) {
            table.shrink_to(table.len());
        }
        entry
    }
}

/// The rows that stay cached without pending work. Any of them can be evicted at the end of a step.
#[derive(Debug)]
struct WorkingSet {
    seed: u64,
    entries: Entries,
    /// The entries that still need [`Row::reallocate`], oldest first.
    attached: VecDeque<EntryId>,
    /// The keys that have settled last, each in a place that its ID selects. A key that is still here when it settles is hot.
    settled: [EntryId; MAX_ATTACHED_ENTRIES],
    /// The packed rows that were decoded, oldest first.
    decoded: VecDeque<EntryId>,
    /// The queue of each [`Tier`]. Together, they have each entry once.
    queues: [Queue; 4],
    pool: pool::PoolState,
    ghosts: Ghosts,
    next_turn: u64,
}

impl WorkingSet {
    fn new(seed: u64) -> Self {
        Self {
            seed,
            entries: Entries::new(),
            attached: VecDeque::new(),
            settled: [EntryId(0); MAX_ATTACHED_ENTRIES],
            decoded: VecDeque::new(),
            queues: Default::default(),
            pool: pool::PoolState::default(),
            ghosts: Ghosts::default(),
            next_turn: 0,
        }
    }

    /// Returns the memory that counts toward the shard's limit.
    fn bytes(&self) -> u64 {
        let [new, probation, protected, _] = &self.queues;
        new.bytes + probation.bytes + protected.bytes
    }

    fn len(&self) -> usize {
        self.queues.iter().map(|queue| queue.ids.len()).sum()
    }

    fn id_of(&self, hashed_key: &HashedKey) -> EntryId {
        let seed = match hashed_key.namespace {
            Namespace::Data => self.seed,
            Namespace::Hints(target) => !self.seed ^ target.0,
        };
        // All keys of a key group have the same `KeyHash`.
        EntryId(xxh3_64_with_seed(hashed_key.key.as_bytes(), seed))
    }

    fn row(&self, hashed_key: &HashedKey) -> Option<&Row> {
        self.entries.get(self.id_of(hashed_key)).map(|entry| &entry.row).filter(|row| row.has_key(hashed_key))
    }

    /// Decodes a key's row for an operation, and records the use. Returns `false` if the row must be loaded.
    fn open(&mut self, hashed_key: &HashedKey, is_foreground: bool) -> bool {
        let id = self.id_of(hashed_key);
        let Some(entry) = self.entries.get_mut(id).filter(|entry| entry.row.has_key(hashed_key)) else {
            return false;
        };
        if let Row::Packed { buffer, key_len, decoded } = &mut entry.row
            && decoded.is_none()
        {
            let stored = buffer.slice(*key_len as usize..);
            *decoded = unpack(&stored).map(|object| {
                Box::new(CachedObject {
                    object: Arc::new(object),
                    stored: stored.into(),
                    digest: None,
                    staged: None,
                })
            });
            self.decoded.push_back(id);
        }
        let Some(usage) = entry.row.decoded().map(|cached| Usage::new(cached, is_foreground)) else {
            // The load finds out whether the row is also corrupt on disk.
            self.remove(id);
            return false;
        };
        entry.is_used |= is_foreground;
        if entry.tier == Tier::New
            && usage == Usage::FoundValue
            && let Some(entry) = self.remove(id)
        {
            let is_pooled =
                entry.row.decoded().is_some_and(|cached| self.pool.admits(&cached.object, entry.bytes));
            let tier = if is_pooled { Tier::Pooled } else { self.admission_tier(id) };
            self.enqueue(id, entry.row, tier, entry.bytes);
        }
        true
    }

    /// Returns the object of a packed row, and records the use. Keeps no decoded copy, which a single read would not use.
    fn read_packed(&mut self, hashed_key: &HashedKey) -> Option<Object> {
        let id = self.id_of(hashed_key);
        let entry = self.entries.get_mut(id).filter(|entry| entry.row.has_key(hashed_key))?;
        let Row::Packed { buffer, key_len, .. } = &entry.row else { return None };
        let object = unpack(&buffer.slice(*key_len as usize..))?;
        // `open` moves such an entry to another tier.
        if entry.tier == Tier::New && object.has_value() {
            return None;
        }
        entry.is_used = true;
        Some(object)
    }

    /// Returns the tier for a key in which an operation has found a value.
    fn admission_tier(&self, id: EntryId) -> Tier {
        if self.ghosts.contains(id) { Tier::Protected } else { Tier::Probation }
    }

    /// Frees the state that `staged` replaces if it is not packed, because it may be large or part of a message.
    fn release_replaced(&mut self, hashed_key: &HashedKey, staged: &CachedObject) {
        let id = self.id_of(hashed_key);
        if let Some(Entry { row: Row::Unpacked(row), .. }) = self.entries.get_mut(id)
            && row.hashed_key == *hashed_key
        {
            row.cached.clone_from(staged);
        }
    }

    /// Adds, updates or removes the entry of a key whose pending work has ended.
    fn settle(&mut self, hashed_key: HashedKey, cached: CachedObject, usage: Usage, max_bytes: u64) {
        debug_assert!(cached.staged.is_none());
        let id = self.id_of(&hashed_key);
        let bytes = memory_of(&hashed_key, &cached);
        let current =
            self.entries.get(id).filter(|entry| entry.row.has_key(&hashed_key)).map(|entry| entry.tier);
        let tier = match (usage, current) {
            (Usage::Background, _) if cached.stored.is_empty() => None,
            (Usage::FoundNoValue, None) => Some(Tier::New),
            (Usage::FoundValue, _) | (_, Some(Tier::Probation | Tier::Protected | Tier::Pooled))
                if self.pool.admits(&cached.object, bytes) =>
            {
                Some(Tier::Pooled)
            }
            (Usage::FoundValue, None | Some(Tier::New)) | (_, Some(Tier::Pooled)) => {
                Some(self.admission_tier(id))
            }
            _ => current,
        };
        let Some(tier) = tier.filter(|tier| u64::from(bytes) <= tier.limit(max_bytes)) else {
            self.remove(id);
            return;
        };
        let is_hot = std::mem::replace(&mut self.settled[id.0 as usize % MAX_ATTACHED_ENTRIES], id) == id;
        let is_packed = !is_hot && can_pack(&hashed_key, &cached);
        let mut new_row = |hashed_key, cached| {
            if is_packed {
                return Row::packed(&hashed_key, &cached);
            }
            self.attached.push_back(id);
            Row::Unpacked(Box::new(UnpackedRow { hashed_key, cached, is_attached: true }))
        };
        let Some(entry) = self.entries.get_mut(id).filter(|_| current == Some(tier)) else {
            let row = new_row(hashed_key, cached);
            self.remove(id);
            return self.enqueue(id, row, tier, bytes);
        };
        let queue = &mut self.queues[tier as usize];
        queue.bytes = queue.bytes + u64::from(bytes) - u64::from(entry.bytes);
        entry.bytes = bytes;
        entry.is_used |= usage != Usage::Background;
        match &mut entry.row {
            Row::Unpacked(row) if row.is_attached => row.cached = cached,
            row => *row = new_row(hashed_key, cached),
        }
    }

    /// Reduces all but the most recently changed or decoded entries to the memory for which they are counted.
    fn compact(&mut self) {
        while self.attached.len() > MAX_ATTACHED_ENTRIES
            && let Some(id) = self.attached.pop_front()
        {
            if let Some(entry) = self.entries.get_mut(id)
                && let Row::Unpacked(row) = &mut entry.row
                && std::mem::take(&mut row.is_attached)
            {
                entry.row.reallocate();
            }
        }
        while self.decoded.len() > MAX_DECODED_ENTRIES
            && let Some(id) = self.decoded.pop_front()
        {
            if let Some(Entry { row: Row::Packed { decoded, .. }, .. }) = self.entries.get_mut(id) {
                *decoded = None;
            }
        }
    }

    /// Evicts the oldest entries. Those that have been used since their last turn are protected for another one instead.
    fn shrink_to(&mut self, max_bytes: u64) {
        let mut skips_left = MAX_SKIPPED_ENTRIES;
        while let Some(tier) = self.tier_to_shrink(max_bytes) {
            let Some((_, &id)) = self.queues[tier as usize].ids.first_key_value() else {
                return debug_panic!("an empty queue has a size");
            };
            let Some(mut entry) = self.remove(id) else {
                return debug_panic!("a key of the working set has no entry");
            };
            if skips_left > 0 && entry.is_used && tier != Tier::New {
                skips_left -= 1;
                // An entry that outlives its neighbors would keep the allocator from reusing their page for other sizes.
                if entry.row.stored().len() < MAX_MOVED_BYTES {
                    entry.row.reallocate();
                }
                self.enqueue(id, entry.row, Tier::Protected, entry.bytes);
                continue;
            }
            skips_left += 1;
            if tier == Tier::Probation {
                self.ghosts.insert(id, self.len());
            }
        }
        debug_assert!(self.queues.iter().all(|queue| queue.ids.is_empty() == (queue.bytes == 0)));
    }

    fn tier_to_shrink(&self, max_bytes: u64) -> Option<Tier> {
        let [new, probation, ..] = &self.queues;
        if new.bytes > Tier::New.limit(max_bytes) {
            return Some(Tier::New);
        }
        let tier =
            if probation.bytes > max_bytes / PROBATION_DIVISOR { Tier::Probation } else { Tier::Protected };
        (self.bytes() > max_bytes).then_some(tier)
    }

    /// Adds an entry at the end of a queue.
    fn enqueue(&mut self, id: EntryId, row: Row, tier: Tier, bytes: u32) {
        self.next_turn += 1;
        self.entries.insert(id, Entry { row, tier, turn: self.next_turn, bytes, is_used: false });
        let queue = &mut self.queues[tier as usize];
        queue.ids.insert(self.next_turn, id);
        queue.bytes += u64::from(bytes);
    }

    fn remove(&mut self, id: EntryId) -> Option<Entry> {
        let entry = self.entries.remove(id)?;
        let queue = &mut self.queues[entry.tier as usize];
        queue.ids.remove(&entry.turn);
        queue.bytes -= u64::from(entry.bytes);
        Some(entry)
    }
}

#[derive(Debug)]
pub(super) struct ObjectCache {
    /// The keys with pending work. Their rows in `working_set` may be outdated, and only keep their turn.
    pending: Table<HashedKey, PendingEntry>,
    working_set: WorkingSet,
    /// The rows being loaded and their start times, by load ID.
    loads: BTreeMap<u64, (HashedKey, Instant)>,
    /// The number of operations that are waiting for their key's row to be read from disk into the object
    /// cache.
    queued: usize,
    queued_writes: usize,
    queued_bytes: u64,
    /// The sum of [`pinned_bytes_of`] over `pending`.
    pinned_bytes: u64,
    next_load: u64,
    /// The keys that were loaded or became durable in this step.
    unsettled: Vec<HashedKey>,
}

impl ObjectCache {
    /// Creates an empty cache. `seed` must be secret, or an attacker could choose keys whose hashes collide.
    pub(super) fn new(seed: u64) -> Self {
        Self {
            pending: Table::with_hasher(FixedState::with_seed(seed)),
            working_set: WorkingSet::new(seed),
            loads: BTreeMap::new(),
            queued: 0,
            queued_writes: 0,
            queued_bytes: 0,
            pinned_bytes: 0,
            next_load: 0,
            unsettled: Vec::new(),
        }
    }

    /// Returns the estimated memory of the working set, in bytes.
    pub(super) fn bytes(&self) -> u64 {
        self.working_set.bytes() + self.working_set.pooled_bytes()
    }

    /// Returns the size by which the collections with staged writes exceed the working set, in bytes.
    pub(super) fn excess_pinned_bytes(&self) -> u64 {
        self.pinned_bytes.saturating_sub(self.bytes())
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
        let is_cached = match self.pending.get_mut(hashed_key) {
            Some(PendingEntry::Loaded { cached, usage }) => {
                *usage = Usage::new(cached, operation.is_foreground()).max(*usage);
                true
            }
            Some(PendingEntry::Loading { .. }) => false,
            None => self.working_set.open(hashed_key, operation.is_foreground()),
        };
        if is_cached {
            return Ok(operation);
        }
        self.queued += 1;
        self.queued_writes += usize::from(operation.bytes() > 0);
        self.queued_bytes += operation.bytes();
        match self.pending.get_mut(hashed_key) {
            Some(PendingEntry::Loading { others, .. }) => {
                others.push(operation);
                Err(None)
            }
            _ => {
                let entry = PendingEntry::Loading { first: operation, others: Vec::new() };
                self.pending.insert(hashed_key.clone(), entry);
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
        match self.pending.remove(&hashed_key) {
            Some(PendingEntry::Loading { first, others }) => {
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
        !self.pending.contains_key(hashed_key) && self.working_set.row(hashed_key).is_none()
    }

    /// Returns `true` if a hinted-handoff row is being read from disk, in which case a hint may be about to
    /// be stored.
    pub(super) fn is_loading_hints(&self) -> bool {
        self.loads.values().any(|(hashed_key, _)| matches!(hashed_key.namespace, Namespace::Hints(_)))
    }

    /// Returns the newest state of a key that is staged, or on which an operation has run in this step. For other keys, `None`
    /// does not mean that the key [is absent](Self::is_absent).
    pub(super) fn cached(&self, hashed_key: &HashedKey) -> Option<&CachedObject> {
        match self.pending.get(hashed_key) {
            Some(PendingEntry::Loaded { cached, .. }) => Some(cached),
            Some(PendingEntry::Loading { .. }) => None,
            None => self.working_set.row(hashed_key)?.decoded(),
        }
    }

    /// Like [`Self::cached`], but only for a key with pending work, such as a staged write.
    pub(super) fn pending(&self, hashed_key: &HashedKey) -> Option<&CachedObject> {
        match self.pending.get(hashed_key)? {
            PendingEntry::Loaded { cached, .. } => Some(cached),
            PendingEntry::Loading { .. } => None,
        }
    }

    /// Returns the durable state of a key for a foreground read, if its row is packed.
    pub(super) fn read_packed(&mut self, hashed_key: &HashedKey) -> Option<Object> {
        if self.pending.contains_key(hashed_key) { None } else { self.working_set.read_packed(hashed_key) }
    }

    /// Makes a packed row available to [`Self::cached`] for the rest of this step.
    pub(super) fn decode(&mut self, hashed_key: &HashedKey) {
        self.working_set.open(hashed_key, false);
    }

    /// Returns the newest [head](gramme_object::StoredObject::head) of any cached key.
    pub(super) fn stored(&self, hashed_key: &HashedKey) -> Option<&[u8]> {
        match self.pending.get(hashed_key) {
            Some(PendingEntry::Loaded { cached, .. }) => Some(&cached.stored.head()[..]),
            Some(PendingEntry::Loading { .. }) => None,
            None => self.working_set.row(hashed_key).map(Row::stored),
        }
    }

    /// Adds the stored state of a key that has no entry. `is_used` is set if it was read for a foreground operation.
    pub(super) fn insert(&mut self, hashed_key: &HashedKey, cached: CachedObject, is_used: bool) {
        debug_assert!(self.is_absent(hashed_key), "the key already has an entry");
        let usage = Usage::new(&cached, is_used);
        self.pending.insert(hashed_key.clone(), PendingEntry::Loaded { cached, usage });
        self.unsettled.push(hashed_key.clone());
    }

    /// Replaces a key's state with a staged one, which cannot be evicted until [`Self::mark_durable`] is called.
    pub(super) fn stage(&mut self, hashed_key: &HashedKey, cached: CachedObject) {
        debug_assert!(cached.staged.is_some());
        self.working_set.release_replaced(hashed_key, &cached);
        let usage = match self.pending.get(hashed_key) {
            // Keys that expire would otherwise fill the cache with their removed rows.
            Some(PendingEntry::Loaded { usage, .. }) if !cached.stored.is_empty() => *usage,
            _ => Usage::Background,
        };
        self.pinned_bytes += pinned_bytes_of(&cached);
        let replaced = self.pending.insert(hashed_key.clone(), PendingEntry::Loaded { cached, usage });
        debug_assert!(!matches!(replaced, Some(PendingEntry::Loading { .. })), "the key is being loaded");
        if let Some(PendingEntry::Loaded { cached, .. }) = &replaced {
            self.pinned_bytes -= pinned_bytes_of(cached);
        }
    }

    /// Makes a key's entry evictable once write batch `sequence` is durable, unless a later write to the key is
    /// still pending.
    pub(super) fn mark_durable(&mut self, hashed_key: HashedKey, sequence: BatchSeq) {
        if let Some(PendingEntry::Loaded { cached, .. }) = self.pending.get_mut(&hashed_key)
            && cached.staged.is_some_and(|(staged, _)| staged <= sequence)
        {
            self.pinned_bytes -= pinned_bytes_of(cached);
            cached.staged = None;
            self.unsettled.push(hashed_key);
        }
    }

    /// Removes the entries that are neither staged nor in the working set, and shrinks that toward `max_bytes`.
    ///
    /// This is called at the end of a step, so an object that is loaded during a step stays cached for the
    /// rest of it.
    pub(super) fn evict(&mut self, max_bytes: u64) {
        let max_bytes = max_bytes.saturating_sub(self.working_set.pool.contribution_bytes);
        let max_bytes = max_bytes.max(self.working_set.bytes().saturating_sub(MAX_SHRINK_BYTES));
        for hashed_key in self.unsettled.drain(..) {
            if let Some(PendingEntry::Loaded { cached, .. }) = self.pending.get(&hashed_key)
                && cached.staged.is_none()
                && let Some(PendingEntry::Loaded { cached, usage }) = self.pending.remove(&hashed_key)
            {
                self.working_set.settle(hashed_key, cached, usage, max_bytes);
            }
        }
        let needed = self.pending.len() + RESERVED_PENDING_ENTRIES;
        if self.pending.capacity() > 8 * needed {
            self.pending.shrink_to(2 * needed);
        }
        self.working_set.compact();
        self.working_set.shrink_to(max_bytes);
        self.check_invariants();
    }

    fn check_invariants(&self) {
        debug_assert!(self.loads.len() <= self.queued, "a load has no waiting operation");
        debug_assert!(!self.pending.is_empty() || self.pinned_bytes == 0);
        debug_assert!(self.queued_writes <= self.queued);
        debug_assert!(self.queued_writes > 0 || self.queued_bytes == 0);
    }
}

/// Returns the size of a collection that a staged write keeps in memory, although its batch has only the new layers.
fn pinned_bytes_of(cached: &CachedObject) -> u64 {
    if cached.stored.has_layers() && cached.staged.is_some() { cached.stored.len() as u64 } else { 0 }
}

/// Decodes a packed row. Returns `None` if its memory is corrupt.
fn unpack(stored: &Bytes) -> Option<Object> {
    if stored.is_empty() { Some(Object::new()) } else { Object::decode_again(stored).ok() }
}

fn can_pack(hashed_key: &HashedKey, cached: &CachedObject) -> bool {
    hashed_key.namespace == Namespace::Data
        && !cached.stored.has_layers()
        && cached.stored.len() <= MAX_PACKED_BYTES
}

/// Estimates the memory of an entry after [`Row::reallocate`], in bytes.
fn memory_of(hashed_key: &HashedKey, cached: &CachedObject) -> u32 {
    let buffers = hashed_key.key.as_bytes().len() + cached.stored.len();
    let object = &cached.object;
    let decoded = match can_pack(hashed_key, cached) {
        true => 0,
        false => {
            OBJECT_OVERHEAD_BYTES
                + object.context().encoded_len()
                + object.siblings().len() * VERSION_OVERHEAD_BYTES
        }
    };
    // The allocator rounds sizes up.
    u32::try_from(ENTRY_OVERHEAD_BYTES + buffers + buffers / 8 + decoded).unwrap_or(u32::MAX)
}

/// Moves an object's encoding and values into one buffer that holds nothing else.
///
/// A value that was received keeps its whole message in memory, and one that was encoded here exists twice.
fn detach(cached: &mut CachedObject) {
    // A head and its layers have their own buffers from the start.
    if cached.stored.has_layers() {
        return;
    }
    let encoding = cached.stored.head().as_ptr_range();
    let mut values = cached.object.siblings().iter().filter_map(|(_, sibling)| sibling.content.as_ref());
    // If the values are elsewhere, the object was not decoded from these bytes, but encoded into a new buffer.
    let has_own_buffer = cached.stored.len() >= LARGE_OBJECT_BYTES
        && values.next().is_some_and(|value| !encoding.contains(&value.as_bytes().as_ptr()));
    if !has_own_buffer {
        cached.stored = Bytes::copy_from_slice(cached.stored.head()).into();
    }
    cached.object = Arc::new(cached.object.sharing(cached.stored.head()));
}

#[cfg(test)]
mod tests {
    use gramme_object::{Content, IncomingObject, Key, Object, Sibling, Timestamp, WholeObject};
    use gramme_ring::{KeyHash, PartitionId};
    use gramme_step::{DurabilityLevel, RequestId, WriteOptions, WriteWaiter};
    use gramme_vclock::{Actor, Context, Dot};

    use super::*;
    use crate::store::decode_cached;

    pub(super) fn hashed_key(number: u64) -> HashedKey {
        let key = Key::new("default", "b", format!("{number:06}")).expect("valid parts");
        let partition = PartitionId { prefix: 0, depth: 0 };
        HashedKey { namespace: Namespace::Data, partition, hash: KeyHash(number), key }
    }

    pub(super) fn cached(bytes: usize) -> CachedObject {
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

    pub(super) fn staged(cached: CachedObject, sequence: u64) -> CachedObject {
        CachedObject { staged: Some((BatchSeq(sequence), DurabilityLevel::Synced)), ..cached }
    }

    /// Returns the memory of `count` entries with values of 1,000 bytes.
    fn room_for(count: u64) -> u64 {
        count * u64::from(memory_of(&hashed_key(0), &cached(1_000)))
    }

    /// Returns a cache whose working set has the keys below `count`.
    fn filled(count: u64) -> ObjectCache {
        let mut cache = ObjectCache::new(0);
        for number in 0..count {
            cache.insert(&hashed_key(number), cached(1_000), true);
        }
        cache.evict(room_for(count));
        cache
    }

    pub(super) fn use_key(cache: &mut ObjectCache, number: u64) {
        let operation = KeyOp::Coordinate(RequestId(0));
        assert!(
            cache.get_or_queue(Instant(0), &hashed_key(number), operation).is_ok(),
            "{number} is not cached"
        );
    }

    fn entry_count(cache: &ObjectCache) -> usize {
        cache.pending.len() + cache.working_set.entries.tables.iter().map(Table::len).sum::<usize>()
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
            let incoming =
                IncomingObject::Whole(WholeObject { object: Object::new(), message: vec![0; bytes].into() });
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
        read(&mut cache, 0..1);
        let before = cache.cached(&hashed_key(0)).expect("an entry").stored.head().clone();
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
            (cache.working_set.len(), cache.bytes())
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
        assert_eq!(
            (entry_count(&cache), cache.working_set.next_turn),
            (999, 1_000 + MAX_SKIPPED_ENTRIES as u64)
        );
    }

    #[test]
    fn tables_share_entries_evenly_and_shrink_in_steps() {
        let mut cache = filled(20 * TABLES as u64);
        assert!(cache.working_set.entries.tables.iter().all(|table| table.len() < 100));
        cache.evict(0);
        assert!(cache.bytes() + MAX_SHRINK_BYTES + room_for(1) > room_for(20 * TABLES as u64), "a long step");
        for _ in 0..2 {
            cache.evict(0);
        }
        assert!(cache.working_set.entries.tables.iter().all(|table| table.capacity() <= 16));
    }

    #[test]
    fn only_large_and_recently_used_rows_stay_decoded() {
        let mut cache = ObjectCache::new(1);
        cache.insert(&hashed_key(1_000), cached(MAX_PACKED_BYTES), true);
        assert_eq!([read(&mut cache, 0..900), read(&mut cache, 0..900)], [900, 0]);
        let decoded = (0..900).filter(|number| cache.cached(&hashed_key(*number)).is_some()).count();
        assert_eq!(decoded, MAX_DECODED_ENTRIES);
        assert!(cache.cached(&hashed_key(1_000)).is_some());
    }

    #[test]
    fn background_write_replaces_packed_row() {
        let mut cache = filled(100);
        let new = cached(10);
        cache.stage(&hashed_key(0), staged(new.clone(), 1));
        assert_eq!(cache.stored(&hashed_key(0)), Some(&new.stored.head()[..]));
        cache.mark_durable(hashed_key(0), BatchSeq(1));
        read(&mut cache, 100..200);
        use_key(&mut cache, 0);
        assert_eq!(cache.cached(&hashed_key(0)).expect("an entry").object, new.object);
    }

    #[test]
    fn row_of_other_key_with_same_id_is_not_returned() {
        let mut set = filled(100).working_set;
        let entry = set.remove(set.id_of(&hashed_key(0))).expect("an entry");
        let other = hashed_key(100);
        set.enqueue(set.id_of(&other), entry.row, entry.tier, entry.bytes);
        assert!(set.row(&other).is_none() && !set.open(&other, true));
    }

    fn use_other_keys(cache: &mut ObjectCache) {
        for number in (2..).take(MAX_ATTACHED_ENTRIES) {
            cache.insert(&hashed_key(number), cached(MAX_PACKED_BYTES), true);
        }
        cache.evict(u64::MAX);
    }

    #[test]
    fn working_set_does_not_retain_message() {
        for bytes in [10, LARGE_OBJECT_BYTES] {
            let name = hashed_key(1);
            let encoded = cached(bytes).stored.head().clone();
            let message = Bytes::from([&name.key.as_bytes()[..], &encoded[..]].concat());
            let key_bytes = name.key.as_bytes().len();
            let key = Key::from_bytes(message.slice(..key_bytes)).expect("a key");
            let received = decode_cached(message.slice(key_bytes..).into()).expect("an object");
            let mut cache = ObjectCache::new(1);
            cache.insert(&HashedKey { key, ..name }, received, true);
            use_other_keys(&mut cache);
            assert!(message.is_unique());
            assert_eq!(cache.stored(&hashed_key(1)), Some(&encoded[..]));
        }
    }

    #[test]
    fn large_object_keeps_own_encoding_as_only_copy() {
        let mut object = cached(LARGE_OBJECT_BYTES);
        let encoding = object.stored.head().as_ptr_range();
        detach(&mut object);
        let value = object.object.siblings()[0].1.content.as_ref().expect("a value");
        assert!(
            object.stored.head().as_ptr_range() == encoding && encoding.contains(&value.as_bytes().as_ptr())
        );
    }
}
