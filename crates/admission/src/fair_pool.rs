//! A resource pool with per-client limits, for memory or connections.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

/// A pool of a shared resource that limits each client to a fair share.
///
/// A client may hold at most a third of the amount that remains free after its reservation. The first client
/// can therefore get a quarter of the total, later clients get less, and some capacity always remains for
/// clients that hold nothing. As an exception, an unused pool grants a reservation of any size.
///
/// ```
/// use gramme_admission::FairPool;
/// let pool = FairPool::new(1_000);
/// let large = pool.try_acquire("one", 250).expect("a quarter");
/// assert!(pool.try_acquire("one", 1).is_none());
/// assert!(pool.try_acquire("another", 100).is_some());
/// drop(large);
/// assert!(pool.try_acquire("one", 1).is_some());
/// ```
#[derive(Debug)]
pub struct FairPool<H> {
    total: u64,
    usage: Mutex<Usage<H>>,
}

#[derive(Debug)]
struct Usage<H> {
    total: u64,
    by_client: BTreeMap<H, u64>,
}

impl<H: Ord + Clone> FairPool<H> {
    /// Creates a resource pool with a capacity of `total` that limits each client to a fair share.
    #[must_use]
    pub fn new(total: u64) -> Arc<Self> {
        Arc::new(Self { total, usage: Mutex::new(Usage { total: 0, by_client: BTreeMap::new() }) })
    }

    /// Returns the capacity of the pool.
    #[must_use]
    pub const fn total(&self) -> u64 {
        self.total
    }

    /// Tries to reserve `amount` of the shared pool for `client`, within the client's fair share. Returns
    /// `None` if that would exceed the client's fair share.
    ///
    /// Takes O(log n) time in the number of clients.
    #[must_use]
    pub fn try_acquire(self: &Arc<Self>, client: H, amount: u64) -> Option<Permit<H>> {
        let mut permit = Permit { pool: Arc::clone(self), client, amount: 0 };
        permit.try_grow(amount).then_some(permit)
    }

    fn fits(&self, usage: &Usage<H>, used: u64, additional: u64) -> bool {
        // In a small pool, one reservation may exceed a quarter of the capacity, or even the capacity. Allow
        // it only if the pool is unused.
        let is_pool_unused = usage.total == 0;
        let free = self.total.checked_sub(usage.total.saturating_add(additional));
        is_pool_unused || free.is_some_and(|free| used + additional <= (free / 3).max(1))
    }
}

/// One client's reservation of memory or connections in a shared pool, released when it is dropped.
#[derive(Debug)]
pub struct Permit<H: Ord> {
    pool: Arc<FairPool<H>>,
    client: H,
    amount: u64,
}

impl<H: Ord + Clone> Permit<H> {
    /// Tries to grow this permit's reservation in the shared pool by `additional`. Returns `false` if that
    /// would exceed the client's fair share.
    ///
    /// Call this method before you allocate.
    #[must_use]
    pub fn try_grow(&mut self, additional: u64) -> bool {
        let mut usage = self.pool.usage.lock().unwrap_or_else(PoisonError::into_inner);
        let used = usage.by_client.get(&self.client).copied().unwrap_or(0);
        let fits = self.pool.fits(&usage, used, additional);
        if fits && additional > 0 {
            usage.total += additional;
            usage.by_client.insert(self.client.clone(), used + additional);
            self.amount += additional;
        }
        fits
    }

    /// Shrinks or grows this permit's reservation in the shared pool to `amount`.
    ///
    /// Returns `false` and leaves the reservation unchanged if growing would exceed the client's fair share.
    #[must_use]
    pub fn resize(&mut self, amount: u64) -> bool {
        let mut usage = self.pool.usage.lock().unwrap_or_else(PoisonError::into_inner);
        let used_by_other_permits = usage.by_client.get(&self.client).copied().unwrap_or(0) - self.amount;
        usage.total -= self.amount;
        let fits = amount <= self.amount || self.pool.fits(&usage, used_by_other_permits, amount);
        self.amount = if fits { amount } else { self.amount };
        usage.total += self.amount;
        usage.by_client.insert(self.client.clone(), used_by_other_permits + self.amount);
        fits
    }
}

impl<H: Ord> Drop for Permit<H> {
    fn drop(&mut self) {
        let mut usage = self.pool.usage.lock().unwrap_or_else(PoisonError::into_inner);
        usage.total -= self.amount;
        if let Some(used) = usage.by_client.get_mut(&self.client) {
            *used -= self.amount;
            if *used == 0 {
                usage.by_client.remove(&self.client);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_client_gets_nonzero_share_of_at_most_one_quarter() {
        let pool = FairPool::new(10_000);
        let mut permits = Vec::new();
        let mut used = BTreeMap::new();
        for client in 0..20 {
            while let Some(permit) = pool.try_acquire(client, 10) {
                permits.push(permit);
                *used.entry(client).or_insert(0) += 10;
            }
        }
        assert!(used.values().all(|used| (10..=2_500).contains(used)) && used.len() == 20, "{used:?}");
        permits.clear();
        let usage = pool.usage.lock().expect("the lock is not poisoned");
        assert!(usage.total == 0 && usage.by_client.is_empty());
    }

    #[test]
    fn oversized_request_succeeds_only_in_unused_pool() {
        let pool = FairPool::new(100);
        let mut large = pool.try_acquire(1, 90).expect("the pool is unused");
        assert!(!large.try_grow(1) && pool.try_acquire(2, 9).is_none() && pool.try_acquire(2, 1).is_some());
        assert!(pool.try_acquire(1, 101).is_none());
    }
}
