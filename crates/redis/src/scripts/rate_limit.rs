//! A limit for side effects that any client can cause, such as log messages.

use std::collections::BTreeMap;
use std::time::Instant;

use gramme_base::TokenBucket;
use parking_lot::Mutex;

/// The maximum number of clients that have their own token bucket.
const MAX_CLIENTS: usize = 256;

/// A token bucket for each client. If there are too many clients, the additional ones share a bucket.
pub(crate) struct ClientRateLimit {
    /// The full bucket with which each client starts.
    initial: TokenBucket,
    created_at: Instant,
    buckets: Mutex<Buckets>,
}

struct Buckets {
    clients: BTreeMap<u64, TokenBucket>,
    overflow: TokenBucket,
    refilled_at_us: u64,
}

impl ClientRateLimit {
    /// Creates a limit from the size of a burst and the number of tokens per second.
    pub(crate) fn new((burst, per_second): (usize, usize)) -> Self {
        let initial = TokenBucket::with_burst(per_second as u64, burst as u64);
        let buckets = Buckets { clients: BTreeMap::new(), overflow: initial.clone(), refilled_at_us: 0 };
        Self { initial, created_at: Instant::now(), buckets: Mutex::new(buckets) }
    }

    /// Takes `amount` of a client's tokens. Returns `false` and takes none if there are fewer.
    pub(crate) fn try_take(&self, client: u64, amount: usize, now: Instant) -> bool {
        let mut buckets = self.buckets.lock();
        // Another thread may have passed a later time while this one waited for the lock.
        let now_us = buckets.refilled_at_us.max(now.duration_since(self.created_at).as_micros() as u64);
        buckets.refilled_at_us = now_us;
        // A full bucket is the same as a new one.
        buckets.clients.retain(|_, bucket| {
            bucket.refill(now_us);
            !bucket.is_full()
        });
        let bucket = if buckets.clients.len() >= MAX_CLIENTS && !buckets.clients.contains_key(&client) {
            &mut buckets.overflow
        } else {
            buckets.clients.entry(client).or_insert_with(|| self.initial.clone())
        };
        bucket.refill(now_us);
        bucket.try_consume(amount as u64)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn refills_up_to_burst() {
        let limit = ClientRateLimit::new((10, 2));
        let start = Instant::now();
        let take = |amount, seconds| limit.try_take(0, amount, start + Duration::from_secs(seconds));
        assert!(take(10, 0) && !take(1, 0));
        assert!(!take(3, 1) && take(2, 1));
        assert!(!take(11, 1_000) && take(10, 1_000));
    }

    #[test]
    fn bounded_number_of_clients_have_their_own_tokens() {
        let limit = ClientRateLimit::new((10, 0));
        let now = Instant::now();
        let take = |client: usize| limit.try_take(client as u64, 10, now);
        assert!(take(0) && !take(0));
        assert!((1..=MAX_CLIENTS).all(take));
        assert!(!take(MAX_CLIENTS + 1));
    }
}
