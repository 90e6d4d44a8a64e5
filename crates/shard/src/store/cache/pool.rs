//! The part of the object cache that all shards share for large collections.
//!
//! A command on a collection is cheap only while the collection is cached. But a shard's share of the cache shrinks with the
//! number of workers, and an entry above a tenth of that share leaves probation before it can be used again.
//!
//! Such collections therefore count toward a pool of up to half of the node's cache, to which all shards contribute equally.
//! Other keys cannot evict them. The least recently used ones leave the pool when it is full or they are idle, and then compete
//! with the other keys of their shard. The pool is balanced only while all shards are locked, so no shard reads state that
//! another thread changes. A shard admits a collection at once, since it is already in memory, and then requests a balancing.

use std::cmp::Reverse;
use std::ops::Range;

use gramme_base::debug_panic;
use gramme_object::Object;
use gramme_step::Instant;

use super::{EntryId, ObjectCache, PROBATION_DIVISOR, Tier, WorkingSet};

/// The time after which an unused collection leaves the pool.
const MAX_IDLE_US: u64 = 600_000_000;
/// The inverse of the share by which a shard's collections may grow before it requests a balancing.
const GROWTH_DIVISOR: u64 = 16;

/// One shard's view of the pool, as of the last balancing.
#[derive(Debug, Default)]
pub(super) struct PoolState {
    /// The memory by which the shard's limit is reduced.
    pub(super) contribution_bytes: u64,
    admitted_bytes: Range<u64>,
    /// The size of [`Tier::Pooled`] beyond which the shard requests a balancing.
    threshold_bytes: u64,
    members: Vec<Member>,
}

#[derive(Debug)]
struct Member {
    shard: usize,
    id: EntryId,
    bytes: u64,
    used_at: Instant,
}

impl PoolState {
    /// Returns `true` if an entry of `bytes` bytes belongs in the pool.
    pub(super) fn admits(&self, object: &Object, bytes: u32) -> bool {
        self.admitted_bytes.contains(&u64::from(bytes)) && object.collection_bytes() > 0
    }
}

impl WorkingSet {
    pub(super) const fn pooled_bytes(&self) -> u64 {
        self.queues[Tier::Pooled as usize].bytes
    }

    const fn reset_pool_threshold(&mut self) {
        self.pool.threshold_bytes = self.pooled_bytes() + self.pooled_bytes() / GROWTH_DIVISOR;
    }

    /// Moves the shard's members to `members`, with their current sizes and times of use.
    fn take_pool_members(&mut self, shard: usize, now: Instant, members: &mut Vec<Member>) {
        for &id in self.queues[Tier::Pooled as usize].ids.values() {
            let Some(entry) = self.entries.get_mut(id) else {
                return debug_panic!("a key of the pool has no entry");
            };
            let is_used = std::mem::take(&mut entry.is_used);
            let unused = self.pool.members.iter().find(|member| member.id == id && !is_used);
            let used_at = unused.map_or(now, |member| member.used_at);
            members.push(Member { shard, id, bytes: u64::from(entry.bytes), used_at });
        }
        self.pool.members.clear();
    }
}

impl ObjectCache {
    /// Returns `true` once if the shard has added so much to the pool that it must be balanced.
    pub(in crate::store) const fn take_pool_growth(&mut self) -> bool {
        let has_grown = self.working_set.pooled_bytes() > self.working_set.pool.threshold_bytes;
        if has_grown {
            self.working_set.reset_pool_threshold();
        }
        has_grown
    }

    /// Limits the pool of all the node's `caches`, each of which has a share of `share_bytes`, and divides its cost among them.
    pub(in crate::store) fn balance_pool(caches: &mut [&mut Self], share_bytes: u64, now: Instant) {
        let shards = caches.len() as u64;
        // The keys that peers have missed can take the other half.
        let max_bytes = share_bytes / 2 * shards;
        let mut members = Vec::new();
        for (shard, cache) in caches.iter_mut().enumerate() {
            cache.working_set.take_pool_members(shard, now, &mut members);
        }
        members.sort_by_key(|member| Reverse(member.used_at));
        let mut total_bytes = 0;
        for member in members {
            let set = &mut caches[member.shard].working_set;
            if total_bytes + member.bytes <= max_bytes && now.since(member.used_at) < MAX_IDLE_US {
                total_bytes += member.bytes;
                set.pool.members.push(member);
            } else if let Some(entry) = set.remove(member.id)
                && member.bytes <= share_bytes / 2
            {
                set.enqueue(member.id, entry.row, set.admission_tier(member.id), entry.bytes);
            }
        }
        for cache in caches {
            let set = &mut cache.working_set;
            set.pool.contribution_bytes = u64::div_ceil(total_bytes, shards);
            set.pool.admitted_bytes = share_bytes / PROBATION_DIVISOR..max_bytes;
            set.reset_pool_threshold();
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use gramme_object::{Sibling, Timestamp, Value};
    use gramme_step::{BatchSeq, CachedObject};
    use gramme_vclock::{Actor, Context, Dot};

    use super::super::tests::{cached, hashed_key, staged, use_key};
    use super::*;

    const SHARDS: usize = 16;
    const SHARE_BYTES: u64 = 20_000;

    /// Returns a set of three shares, so that two fit in the pool.
    fn collection() -> CachedObject {
        set_of(3 * SHARE_BYTES)
    }

    fn set_of(bytes: u64) -> CachedObject {
        let timestamp = Timestamp::from_millis(1);
        let value = Value::Set([Bytes::from(vec![7_u8; bytes as usize])].into());
        let content = value.into_content(Actor(1), timestamp, None);
        let sibling =
            Sibling { timestamp, write_id: 1, expires_at_ms: None, content, origin: None, strict: None };
        CachedObject::from_object(Object::from_write(&Context::new(), Dot::new(Actor(1), 1), sibling))
    }

    /// Balances the pool, and returns the shards that have their collection.
    fn balance(caches: &mut [ObjectCache], now_us: u64) -> Vec<usize> {
        ObjectCache::balance_pool(&mut Vec::from_iter(&mut *caches), SHARE_BYTES, Instant(now_us));
        for cache in &mut *caches {
            cache.evict(SHARE_BYTES);
        }
        assert!(caches.iter().map(ObjectCache::bytes).sum::<u64>() <= SHARE_BYTES * SHARDS as u64);
        (0..SHARDS).filter(|shard| !caches[*shard].is_absent(&hashed_key(0))).collect()
    }

    fn load_collection(cache: &mut ObjectCache) {
        cache.insert(&hashed_key(0), collection(), true);
        cache.evict(SHARE_BYTES);
        assert_eq!([cache.take_pool_growth(), cache.take_pool_growth()], [true, false]);
    }

    #[test]
    fn growing_collection_moves_to_pool() {
        let mut caches: Vec<_> = (0..SHARDS).map(|_| ObjectCache::new(1)).collect();
        caches[0].insert(&hashed_key(0), set_of(10), true);
        balance(&mut caches, 0);
        use_key(&mut caches[0], 0);
        caches[0].stage(&hashed_key(0), staged(collection(), 1));
        caches[0].mark_durable(hashed_key(0), BatchSeq(1));
        caches[0].evict(SHARE_BYTES);
        assert_eq!(balance(&mut caches, 1), [0]);
    }

    #[test]
    fn new_collection_moves_to_pool_when_it_is_used() {
        let mut cache = ObjectCache::new(1);
        cache.working_set.settle(
            hashed_key(0),
            set_of(SHARE_BYTES / 5),
            super::super::Usage::FoundNoValue,
            10 * SHARE_BYTES,
        );
        ObjectCache::balance_pool(&mut [&mut cache], SHARE_BYTES, Instant(0));
        use_key(&mut cache, 0);
        assert!(cache.take_pool_growth());
    }

    #[test]
    fn collection_stays_until_it_is_idle_or_other_collections_replace_it() {
        let mut caches: Vec<_> = (0..SHARDS).map(|_| ObjectCache::new(1)).collect();
        balance(&mut caches, 0);
        load_collection(&mut caches[3]);
        load_collection(&mut caches[5]);
        for number in 1..100 {
            for cache in &mut caches {
                cache.insert(&hashed_key(number), cached(500), true);
                cache.evict(SHARE_BYTES);
                use_key(cache, number);
            }
            assert_eq!(balance(&mut caches, number), [3, 5]);
        }
        use_key(&mut caches[5], 0);
        load_collection(&mut caches[9]);
        assert_eq!(balance(&mut caches, 100), [5, 9]);
        use_key(&mut caches[9], 0);
        assert_eq!(balance(&mut caches, 100 + MAX_IDLE_US), [9]);
        assert!(balance(&mut caches, 100 + 2 * MAX_IDLE_US).is_empty());
        assert_eq!(caches[0].working_set.pool.contribution_bytes, 0);
    }
}
