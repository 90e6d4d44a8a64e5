//! A resource pool that is divided fairly among clients once it becomes scarce.
//!
//! A fixed share per client would cap the most common deployment, in which one application is the only
//! client. Without any share, one client could lock out all others. The pool therefore ignores who asks until
//! only a quarter is left, and keeps that quarter for clients that hold little.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::{Poll, Waker};

use parking_lot::{Mutex, MutexGuard};

/// A pool of a shared resource that limits each client to a fair share when the resource is scarce.
///
/// Any client may use the first three quarters of the pool. Beyond that, a client may hold at most a third of
/// the amount that remains free after its reservation, so some capacity always remains for clients that hold
/// nothing. As an exception, an unused pool grants a reservation of any size.
///
/// ```
/// use gramme_admission::FairPool;
/// let pool = FairPool::new(1_000);
/// let large = pool.try_acquire("one", 750).expect("three quarters");
/// assert!(pool.try_acquire("one", 1).is_none());
/// assert!(pool.try_acquire("another", 50).is_some());
/// drop(large);
/// assert!(pool.try_acquire("one", 1).is_some());
/// ```
#[derive(Debug)]
pub struct FairPool<H> {
    total: u64,
    usage: Mutex<Usage<H>>,
}

/// The amount that a waiting task needs, followed by a sequence number. Smaller amounts are granted first.
type Ticket = (u64, u64);

#[derive(Debug)]
struct Usage<H> {
    total: u64,
    by_client: BTreeMap<H, u64>,
    /// The tasks that wait for a reservation, by client. No queue is empty.
    waiting: BTreeMap<H, BTreeMap<Ticket, Waker>>,
    last_sequence: u64,
}

impl<H: Ord + Clone> Usage<H> {
    fn used_by(&self, client: &H) -> u64 {
        self.by_client.get(client).copied().unwrap_or(0)
    }

    /// Returns `true` if a pool of size `capacity` can grant `amount` to a client that holds `used`.
    fn fits(&self, capacity: u64, used: u64, amount: u64) -> bool {
        let used = used.saturating_add(amount);
        let free = capacity.checked_sub(self.total.saturating_add(amount));
        // In a small pool, one reservation may exceed the capacity. Allow it only if the pool is unused.
        self.total == 0 || free.is_some_and(|free| free >= capacity / 4 || used <= (free / 3).max(1))
    }

    /// Charges `amount` to `client` if a pool of size `capacity` allows it.
    fn try_charge(&mut self, capacity: u64, client: &H, amount: u64) -> bool {
        let used = self.used_by(client);
        let fits = self.fits(capacity, used, amount);
        if fits && amount > 0 {
            self.total += amount;
            self.by_client.insert(client.clone(), used + amount);
        }
        fits
    }

    /// Returns `amount` to the pool, and grants the waiting reservations that now fit.
    fn release(&mut self, capacity: u64, client: &H, amount: u64) -> Vec<Waker> {
        self.total -= amount;
        if let Some(used) = self.by_client.get_mut(client) {
            *used -= amount;
            if *used == 0 {
                self.by_client.remove(client);
            }
        }
        if self.waiting.is_empty() {
            return Vec::new();
        }
        std::iter::from_fn(|| self.grant_next(capacity)).collect()
    }

    /// Grants one waiting reservation that fits: that of the client that holds the least, and among those the oldest.
    fn grant_next(&mut self, capacity: u64) -> Option<Waker> {
        let candidates = self.waiting.iter().filter_map(|(client, queue)| {
            let &(amount, sequence) = queue.keys().next()?;
            let used = self.used_by(client);
            self.fits(capacity, used, amount).then_some((used, sequence, client))
        });
        let (_, _, client) = candidates.min()?;
        let client = client.clone();
        let queue = self.waiting.get_mut(&client)?;
        let ((amount, _), waker) = queue.pop_first()?;
        if queue.is_empty() {
            self.waiting.remove(&client);
        }
        let is_charged = self.try_charge(capacity, &client, amount);
        debug_assert!(is_charged, "the reservation fits");
        Some(waker)
    }
}

impl<H: Ord + Clone> FairPool<H> {
    /// Creates a resource pool with a capacity of `total`.
    #[must_use]
    pub fn new(total: u64) -> Arc<Self> {
        let usage =
            Usage { total: 0, by_client: BTreeMap::new(), waiting: BTreeMap::new(), last_sequence: 0 };
        Arc::new(Self { total, usage: Mutex::new(usage) })
    }

    /// Returns the capacity of the pool.
    #[must_use]
    pub const fn total(&self) -> u64 {
        self.total
    }

    /// Returns the amount that all clients have reserved.
    #[must_use]
    pub fn used(&self) -> u64 {
        self.usage().total
    }

    /// Returns the amount that `client` has reserved.
    #[must_use]
    pub fn used_by(&self, client: &H) -> u64 {
        self.usage().used_by(client)
    }

    /// Tries to reserve `amount` of the shared pool for `client`. Returns `None` if that would exceed the
    /// capacity or the client's fair share.
    ///
    /// Takes O(log n) time in the number of clients.
    #[must_use]
    pub fn try_acquire(self: &Arc<Self>, client: H, amount: u64) -> Option<Permit<H>> {
        let fits = self.usage().try_charge(self.total, &client, amount);
        fits.then(|| Permit { pool: Arc::clone(self), client, amount, ticket: None })
    }

    /// Waits until `amount` of the shared pool can be reserved for `client`. Dropping the future cancels the
    /// reservation.
    ///
    /// A client's smaller reservations are granted first, so a large one can wait indefinitely. Tasks that
    /// wait while they hold a permit can deadlock.
    pub async fn acquire(self: &Arc<Self>, client: H, amount: u64) -> Permit<H> {
        let mut permit = Permit { pool: Arc::clone(self), client, amount: 0, ticket: None };
        std::future::poll_fn(|cx| {
            let mut usage = self.usage();
            if let Some(ticket) = &permit.ticket {
                let queued = usage.waiting.get_mut(&permit.client).and_then(|queue| queue.get_mut(ticket));
                let Some(waker) = queued else { return Poll::Ready(()) };
                waker.clone_from(cx.waker());
                return Poll::Pending;
            }
            permit.amount = amount;
            if usage.try_charge(self.total, &permit.client, amount) {
                return Poll::Ready(());
            }
            usage.last_sequence += 1;
            let ticket = (amount, usage.last_sequence);
            usage.waiting.entry(permit.client.clone()).or_default().insert(ticket, cx.waker().clone());
            permit.ticket = Some(ticket);
            Poll::Pending
        })
        .await;
        permit.ticket = None;
        permit
    }

    /// Reserves between 1 and `max` for `client`, and waits only if not even 1 is available.
    ///
    /// It takes only a part of what is left, so a few of a client's tasks cannot make its other tasks wait.
    pub async fn acquire_up_to(self: &Arc<Self>, client: H, max: u64) -> Permit<H> {
        let amount = {
            let usage = self.usage();
            let free = self.total.saturating_sub(usage.total);
            (free.saturating_sub(self.total / 4) / 4).max((free / 8).saturating_sub(usage.used_by(&client)))
        };
        match self.try_acquire(client.clone(), amount.min(max).max(1)) {
            Some(permit) => permit,
            None => self.acquire(client, 1).await,
        }
    }

    fn usage(&self) -> MutexGuard<'_, Usage<H>> {
        self.usage.lock()
    }
}

/// One client's reservation in a shared pool, released when it is dropped.
#[derive(Debug)]
pub struct Permit<H: Ord + Clone> {
    pool: Arc<FairPool<H>>,
    client: H,
    amount: u64,
    /// The permit's position in the queue while a task waits for it. `amount` is not charged until the ticket
    /// has left the queue.
    ticket: Option<Ticket>,
}

impl<H: Ord + Clone> Permit<H> {
    /// Returns the reserved amount.
    #[must_use]
    pub const fn amount(&self) -> u64 {
        self.amount
    }

    /// Tries to grow this permit's reservation in the shared pool by `additional`. Returns `false` if that
    /// would exceed the capacity or the client's fair share.
    ///
    /// Call this method before you allocate.
    #[must_use]
    pub fn try_grow(&mut self, additional: u64) -> bool {
        let fits = additional == 0 || self.pool.usage().try_charge(self.pool.total, &self.client, additional);
        if fits {
            self.amount += additional;
        }
        fits
    }

    /// Waits until this permit's reservation has grown by `additional`, as [`FairPool::acquire`] does.
    pub async fn grow(&mut self, additional: u64) {
        let mut more = self.pool.acquire(self.client.clone(), additional).await;
        self.amount += std::mem::take(&mut more.amount);
    }

    /// Shrinks or grows this permit's reservation in the shared pool to `amount`.
    ///
    /// Returns `false` and leaves the reservation unchanged if it cannot grow.
    #[must_use]
    pub fn resize(&mut self, amount: u64) -> bool {
        if amount >= self.amount {
            return self.try_grow(amount - self.amount);
        }
        self.release(self.amount - amount);
        true
    }

    fn release(&mut self, amount: u64) {
        self.amount -= amount;
        let granted = self.pool.usage().release(self.pool.total, &self.client, amount);
        for waker in granted {
            waker.wake();
        }
    }
}

impl<H: Ord + Clone> Drop for Permit<H> {
    fn drop(&mut self) {
        if let Some(ticket) = self.ticket {
            let mut usage = self.pool.usage();
            if let Some(queue) = usage.waiting.get_mut(&self.client)
                && queue.remove(&ticket).is_some()
            {
                if queue.is_empty() {
                    usage.waiting.remove(&self.client);
                }
                return;
            }
        }
        if self.amount > 0 {
            self.release(self.amount);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::{Pin, pin};
    use std::task::Context;

    use super::*;

    fn poll<T>(future: Pin<&mut impl Future<Output = T>>) -> Poll<T> {
        future.poll(&mut Context::from_waker(Waker::noop()))
    }

    fn is_unused(pool: &FairPool<u8>) -> bool {
        let usage = pool.usage();
        usage.total == 0 && usage.by_client.is_empty() && usage.waiting.is_empty()
    }

    #[test]
    fn fair_share_applies_only_to_last_quarter() {
        let pool = FairPool::new(10_000);
        let mut permits = Vec::new();
        let mut used = BTreeMap::new();
        for client in 0..12 {
            while let Some(permit) = pool.try_acquire(client, 10) {
                permits.push(permit);
                *used.entry(client).or_insert(0) += 10;
            }
        }
        assert!(used[&0] == 7_500 && used.len() == 12, "{used:?}");
        permits.clear();
        assert!(is_unused(&pool));
    }

    #[test]
    fn few_tasks_leave_room_for_same_client_and_for_others() {
        let pool = FairPool::new(1_000);
        let acquire = |client| match poll(pin!(pool.acquire_up_to(client, 128))) {
            Poll::Ready(permit) => Some(permit),
            Poll::Pending => None,
        };
        let permits = Vec::from_iter(std::iter::from_fn(|| acquire(1)));
        assert!(permits[0].amount() == 128 && permits.len() > 16, "{}", permits.len());
        assert!(acquire(2).is_some_and(|permit| permit.amount() > 16));
    }

    #[test]
    fn oversized_request_succeeds_only_in_unused_pool() {
        let pool = FairPool::new(100);
        let mut large = pool.try_acquire(1, 90).expect("the pool is unused");
        assert!(!large.try_grow(1) && pool.try_acquire(2, 9).is_none() && pool.try_acquire(2, 1).is_some());
        assert!(pool.try_acquire(1, 101).is_none());
    }

    #[test]
    fn smaller_waiting_reservation_is_granted_first() {
        let pool = FairPool::new(100);
        let mut held = pool.try_acquire(1, 75).expect("the pool is unused");
        let mut large = pin!(pool.acquire(1, 50));
        let mut small = pin!(pool.acquire(1, 10));
        assert!(poll(large.as_mut()).is_pending() && poll(small.as_mut()).is_pending());
        assert!(held.resize(60));
        assert!(poll(large.as_mut()).is_pending() && poll(small.as_mut()).is_ready());
        drop(held);
        assert!(poll(large.as_mut()).is_ready());
        assert!(is_unused(&pool));
    }

    #[test]
    fn client_that_holds_least_is_granted_first() {
        let pool = FairPool::new(100);
        let mut large = pool.try_acquire(1, 50).expect("the pool is unused");
        let _small = pool.try_acquire(2, 25).expect("three quarters");
        let mut earlier = pin!(pool.acquire(1, 1));
        let mut later = pin!(pool.acquire(2, 1));
        assert!(poll(earlier.as_mut()).is_pending() && poll(later.as_mut()).is_pending());
        assert!(large.resize(49));
        assert!(poll(earlier.as_mut()).is_pending() && poll(later.as_mut()).is_ready());
    }

    #[test]
    fn equal_clients_are_granted_in_order_of_arrival() {
        let pool = FairPool::new(1);
        let held = pool.try_acquire(1, 1);
        let mut earlier = pin!(pool.acquire(2, 1));
        let mut later = pin!(pool.acquire(1, 1));
        assert!(poll(earlier.as_mut()).is_pending() && poll(later.as_mut()).is_pending());
        drop(held);
        assert!(pool.try_acquire(3, 1).is_none());
        assert!(poll(later.as_mut()).is_pending() && poll(earlier.as_mut()).is_ready());
    }

    #[test]
    fn canceled_reservation_is_released_whether_or_not_it_was_granted() {
        let pool = FairPool::new(100);
        let held = pool.try_acquire(1, 75);
        let mut waiting = [50, 60].map(|amount| Box::pin(pool.acquire(1, amount)));
        assert!(waiting.iter_mut().all(|future| poll(future.as_mut()).is_pending()));
        drop(held);
        let [granted, queued] = waiting;
        drop((queued, granted));
        assert!(is_unused(&pool));
    }
}
