//! A limit for side effects that any client can cause, such as log messages.

use std::sync::{Mutex, PoisonError};
use std::time::Instant;

/// A token bucket that starts full.
pub(super) struct RateLimit {
    burst: f64,
    per_second: f64,
    /// The available tokens, and the time at which they were counted.
    state: Mutex<(f64, Instant)>,
}

impl RateLimit {
    pub(super) fn new((burst, per_second): (usize, usize)) -> Self {
        let (burst, per_second) = (burst as f64, per_second as f64);
        Self { burst, per_second, state: Mutex::new((burst, Instant::now())) }
    }

    /// Takes `amount` tokens. Returns `false` and takes none if there are fewer.
    pub(super) fn try_take(&self, amount: usize, now: Instant) -> bool {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let (tokens, counted_at) = *state;
        let tokens = self.burst.min(tokens + self.per_second * now.duration_since(counted_at).as_secs_f64());
        let remaining = tokens - amount as f64;
        let is_allowed = remaining >= 0.0;
        *state = (if is_allowed { remaining } else { tokens }, now.max(counted_at));
        is_allowed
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
}
