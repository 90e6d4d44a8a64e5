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
//! responds once the last batch in the snapshot is durable. Idle entries stay cached. The oldest are evicted
//! first, unless they have been used since they became idle.

use std::collections::{BTreeMap, VecDeque};

use foldhash::fast::FixedState;
use gramme_api::{HashedKey, Namespace};
use gramme_base::debug_panic;
use gramme_step::{BatchSeq, CachedObject, Instant, KeyOp};

#[derive(Debug)]
enum CacheEntry {
    Loading { first: KeyOp, others: Vec<KeyOp> },
    Loaded { cached: CachedObject, idle: Option<u64>, is_used: bool },
}

#[allow(clippy::disallowed_types, reason = "never iterated, so its order is not observable")]
type Entries = std::collections::HashMap<HashedKey, CacheEntry, FixedState>;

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
    /// The object cache's idle entries, oldest first, each with the sequence number assigned when it became
    /// idle.
    idle: VecDeque<(u64, HashedKey)>,
    next_idle: u64,
    idle_bytes: u64,
}

impl ObjectCache {
    /// Creates an empty cache. `seed` must be secret, or an attacker could choose keys whose hashes collide.
    pub(super) fn new(seed: u64) -> Self {
        Self {
            entries: Entries::with_hasher(FixedState::with_seed(seed)),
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
        if let Some(CacheEntry::Loaded { is_used, .. }) = self.entries.get_mut(hashed_key) {
            *is_used = true;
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
                self.entries.insert(hashed_key.clone(), entry);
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
        match self.entries.remove(&hashed_key) {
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

    /// Returns `true` if the key is neither cached nor being loaded.
    pub(super) fn is_absent(&self, hashed_key: &HashedKey) -> bool {
        !self.entries.contains_key(hashed_key)
    }

    /// Returns `true` if a hinted-handoff row is being read from disk, in which case a hint may be about to
    /// be stored.
    pub(super) fn is_loading_hints(&self) -> bool {
        self.loads.values().any(|(hashed_key, _)| matches!(hashed_key.namespace, Namespace::Hints(_)))
    }

    pub(super) fn cached(&self, hashed_key: &HashedKey) -> Option<&CachedObject> {
        match self.entries.get(hashed_key) {
            Some(CacheEntry::Loaded { cached, .. }) => Some(cached),
            _ => None,
        }
    }

    /// Sets a key's state in the object cache, and makes the entry evictable unless it holds a write that is
    /// not yet durable. A staged state cannot be evicted until [`Self::mark_idle`] is called.
    pub(super) fn set(&mut self, hashed_key: &HashedKey, cached: CachedObject) {
        let is_staged = cached.staged.is_some();
        match self.entries.get_mut(hashed_key) {
            Some(entry) => {
                if let CacheEntry::Loaded { cached: old, idle: Some(_), .. } = entry {
                    self.idle_bytes -= old.stored.len() as u64;
                }
                *entry = CacheEntry::Loaded { cached, idle: None, is_used: true };
            }
            None => {
                let entry = CacheEntry::Loaded { cached, idle: None, is_used: false };
                self.entries.insert(hashed_key.clone(), entry);
            }
        }
        if !is_staged {
            self.mark_idle(hashed_key, BatchSeq(0));
        }
    }

    /// Makes a key's object cache entry evictable once write batch `sequence` is durable, unless a later
    /// write to the key is still pending.
    pub(super) fn mark_idle(&mut self, hashed_key: &HashedKey, sequence: BatchSeq) {
        let Some(CacheEntry::Loaded { cached, idle, is_used }) = self.entries.get_mut(hashed_key) else {
            return;
        };
        if cached.staged.is_some_and(|(staged, _)| staged > sequence) || idle.is_some() {
            return;
        }
        self.next_idle += 1;
        cached.staged = None;
        (*idle, *is_used) = (Some(self.next_idle), false);
        self.idle_bytes += cached.stored.len() as u64;
        self.idle.push_back((self.next_idle, hashed_key.clone()));
    }

    /// Evicts the oldest unused entries from the object cache until its evictable entries fit in `max_bytes`,
    /// by both size and per-entry overhead.
    ///
    /// This is called at the end of a step, so an object that is loaded during a step stays cached for the
    /// rest of it.
    pub(super) fn evict(&mut self, max_bytes: u64) {
        self.check_invariants();
        while self.idle_bytes > max_bytes || self.idle.len() as u64 > max_bytes / ENTRY_OVERHEAD_BYTES {
            let Some((number, hashed_key)) = self.idle.pop_front() else {
                return debug_panic!("idle bytes remain without idle entries");
            };
            let Some(CacheEntry::Loaded { cached, idle, is_used }) = self.entries.get_mut(&hashed_key) else {
                continue;
            };
            if *idle != Some(number) {
                continue;
            }
            if std::mem::take(is_used) && max_bytes > 0 {
                self.next_idle += 1;
                *idle = Some(self.next_idle);
                self.idle.push_back((self.next_idle, hashed_key));
                continue;
            }
            self.idle_bytes -= cached.stored.len() as u64;
            self.entries.remove(&hashed_key);
        }
    }

    fn check_invariants(&self) {
        debug_assert!(self.loads.len() <= self.queued, "a load has no waiting operation");
        debug_assert!(self.queued_writes <= self.queued);
        debug_assert!(self.queued_writes > 0 || self.queued_bytes == 0);
        debug_assert!(
            !self.idle.is_empty() || self.idle_bytes == 0,
            "{} idle bytes without idle entries",
            self.idle_bytes
        );
    }
}

/// The approximate size of a small object's cache entry, excluding the encoded object.
const ENTRY_OVERHEAD_BYTES: u64 = 512;

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use gramme_object::{IncomingObject, Key, Object};
    use gramme_ring::{KeyHash, PartitionId};
    use gramme_step::{DurabilityLevel, RequestId, WriteOptions, WriteWaiter};

    use super::*;

    fn hashed_key(number: u64) -> HashedKey {
        let key = Key::new("default", "b", number.to_string()).expect("valid parts");
        let partition = PartitionId { prefix: 0, depth: 0 };
        HashedKey { namespace: Namespace::Data, partition, hash: KeyHash(number), key }
    }

    fn cached(bytes: usize) -> CachedObject {
        let stored = vec![0; bytes].into();
        CachedObject { object: Arc::new(Object::new()), stored, digest: None, staged: None }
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
        (3..5).for_each(|put| {
            assert!(
                cache.get_or_queue(Instant(0), &hashed_key(2), KeyOp::Coordinate(RequestId(put))).is_err()
            );
        });
        assert_eq!(cache.queued(), 5);
        let (_, _, _, others) = cache.finish_load(load).expect("the load");
        assert_eq!((others.len(), cache.queued()), (2, 2));
        assert!(cache.finish_load(load).is_none(), "the load has already finished");
    }

    #[test]
    fn writes_queued_for_load_are_counted_in_bytes() {
        let merge = |bytes: usize| {
            let incoming = IncomingObject::whole(Object::new(), vec![0; bytes].into());
            let (level, priority) = (DurabilityLevel::Written, gramme_wire::peer::Priority::Foreground);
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

    /// The cache stays at its byte limit however many objects pass through, and retains frequently used
    /// objects.
    #[test]
    fn cache_keeps_recent_objects_within_byte_limit() {
        const MAX_BYTES: u64 = 100_000;
        let mut cache = ObjectCache::new(1);
        for number in 0..1_000 {
            cache.set(&hashed_key(number), cached(1_000));
            assert!(
                cache.get_or_queue(Instant(0), &hashed_key(0), KeyOp::Coordinate(RequestId(0))).is_ok(),
                "key 0 is used constantly and must stay cached"
            );
            cache.evict(MAX_BYTES);
        }
        let retained = (0..1_000).filter(|number| cache.cached(&hashed_key(*number)).is_some()).count();
        assert_eq!(retained as u64, MAX_BYTES / 1_000);
        assert_eq!(cache.idle_bytes, MAX_BYTES);
        // A staged object is never evicted and does not count toward the limit for idle entries.
        cache.set(
            &hashed_key(7),
            CachedObject { staged: Some((BatchSeq(9), DurabilityLevel::Synced)), ..cached(50_000) },
        );
        cache.evict(0);
        assert_eq!((cache.entries.len(), cache.idle_bytes), (1, 0));
        cache.mark_idle(&hashed_key(7), BatchSeq(8));
        cache.evict(0);
        assert_eq!(cache.entries.len(), 1, "a later batch is still in flight");
        cache.mark_idle(&hashed_key(7), BatchSeq(9));
        cache.evict(0);
        assert_eq!((cache.entries.len(), cache.idle_bytes), (0, 0));
    }
}
