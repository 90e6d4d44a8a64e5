//! A limit for side effects that any client can cause, such as log messages.

use std::collections::BTreeMap;
use std::time::Instant;

use parking_lot::Mutex;

/// The maximum number of clients that have their own token bucket.
const MAX_CLIENTS: usize = 256;

/// A token bucket that starts full.
struct RateLimit {
    burst: f64,
    per_second: f64,
    /// The available tokens, and the time at which they were counted.
    state: Mutex<(f64, Instant)>,
}

impl RateLimit {
    /// Creates a limit from the size of a burst and the number of tokens per second.
    fn new((burst, per_second): (usize, usize)) -> Self {
        let burst = burst as f64;
        let per_second = per_second as f64;
        Self { burst, per_second, state: Mutex::new((burst, Instant::now())) }
    }

    /// Takes `amount` tokens. Returns `false` and takes none if there are fewer.
    fn try_take(&self, amount: usize, now: Instant) -> bool {
        let mut state = self.state.lock();
        let (tokens, counted_at) = *state;
        let tokens = self.burst.min(tokens + self.per_second * now.duration_since(counted_at).as_secs_f64());
        let remaining = tokens - amount as f64;
        let is_allowed = remaining >= 0.0;
        *state = (if is_allowed { remaining } else { tokens }, now.max(counted_at));
        is_allowed
    }

    fn is_full(&self, now: Instant) -> bool {
        let (tokens, counted_at) = *self.state.lock();
        tokens + self.per_second * now.duration_since(counted_at).as_secs_f64() >= self.burst
    }
}

/// A token bucket for each client. If there are too many clients, the additional ones share a bucket.
pub(crate) struct ClientRateLimit {
    limit: (usize, usize),
    clients: Mutex<BTreeMap<u64, RateLimit>>,
    overflow: RateLimit,
}

impl ClientRateLimit {
    /// Creates a limit from the size of a burst and the number of tokens per second.
    pub(crate) fn new(limit: (usize, usize)) -> Self {
        Self { limit, clients: Mutex::default(), overflow: RateLimit::new(limit) }
    }

    /// Takes `amount` of a client's tokens. Returns `false` and takes none if there are fewer.
    pub(crate) fn try_take(&self, client: u64, amount: usize, now: Instant) -> bool {
        let mut clients = self.clients.lock();
        // A full bucket is the same as a new one.
        clients.retain(|_, bucket| !bucket.is_full(now));
        if clients.len() >= MAX_CLIENTS && !clients.contains_key(&client) {
            return self.overflow.try_take(amount, now);
        }
        clients.entry(client).or_insert_with(|| RateLimit::new(self.limit)).try_take(amount, now)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn refills_up_to_burst() {
        let limit = RateLimit::new((10, 2));
        let start = Instant::now();
        let take = |amount, seconds| limit.try_take(amount, start + Duration::from_secs(seconds));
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
