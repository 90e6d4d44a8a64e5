//! A token bucket that limits the rate of bytes or events.
//!
//! Work may be larger than the bucket, or have an unknown size until it is done. Such work starts while the balance is
//! positive and may leave a debt, for which the next work waits. Optional work takes tokens only if there are enough.

/// The number of balance units per token, and of microseconds per second. The fine unit keeps short refills from
/// rounding down to zero.
const MICROS_PER_UNIT: u64 = 1_000_000;

/// A token bucket whose caller passes the time. All operations are O(1).
#[derive(Clone, Debug)]
pub struct TokenBucket {
    per_second: u64,
    /// The token balance in millionths of a token. Negative while the bucket is in debt.
    tokens: i64,
    /// The maximum balance.
    capacity: i64,
    last_refill: u64,
}

impl TokenBucket {
    /// Creates a full token bucket that refills at `per_second`, and holds the tokens of one second.
    #[must_use]
    pub fn new(per_second: u64) -> Self {
        // A rate of zero would block the caller permanently.
        let per_second = per_second.clamp(1, 1 << 40);
        Self { per_second, tokens: to_balance(per_second), capacity: to_balance(per_second), last_refill: 0 }
    }

    /// Creates a full token bucket that refills at `per_second`, and holds `burst` tokens.
    #[must_use]
    pub fn with_burst(per_second: u64, burst: u64) -> Self {
        Self { tokens: to_balance(burst), capacity: to_balance(burst), ..Self::new(per_second) }
    }

    /// Changes the refill rate, effective from the time `now` in microseconds, and limits bursts to one second.
    pub fn set_rate(&mut self, now: u64, per_second: u64) {
        self.refill(now);
        self.per_second = per_second.clamp(1, 1 << 40);
        self.capacity = to_balance(self.per_second);
        self.tokens = self.tokens.min(self.capacity);
    }

    /// Returns the refill rate in tokens per second.
    #[must_use]
    pub const fn rate(&self) -> u64 {
        self.per_second
    }

    /// Adds the tokens accrued up to the time `now`, in microseconds. `now` must be monotonic.
    pub fn refill(&mut self, now: u64) {
        let elapsed = now.saturating_sub(self.last_refill);
        // One refill adds at most 60 bursts, which matters only for a larger debt.
        let added =
            saturating_i64(elapsed.saturating_mul(self.per_second)).min(self.capacity.saturating_mul(60));
        self.tokens = self.tokens.saturating_add(added).min(self.capacity);
        self.last_refill = now;
    }

    /// Returns `true` if the token balance is positive, so that the caller may send.
    ///
    /// The caller may consume more than the balance, which puts the bucket into debt.
    #[must_use]
    pub const fn has_tokens(&self) -> bool {
        self.tokens > 0
    }

    /// Removes `amount` tokens from the bucket. The balance may become negative.
    pub fn consume(&mut self, amount: u64) {
        self.tokens = self.tokens.saturating_sub(to_balance(amount));
    }

    /// Removes `amount` tokens from the bucket. Returns `false` and removes none if there are fewer.
    pub fn try_consume(&mut self, amount: u64) -> bool {
        let has_enough = amount <= self.available();
        if has_enough {
            self.consume(amount);
        }
        has_enough
    }

    /// Returns the number of whole tokens in the bucket.
    #[must_use]
    pub fn available(&self) -> u64 {
        self.tokens.max(0).unsigned_abs() / MICROS_PER_UNIT
    }

    /// Returns the number of whole tokens that were consumed beyond the balance.
    #[must_use]
    pub fn debt(&self) -> u64 {
        self.tokens.min(0).unsigned_abs() / MICROS_PER_UNIT
    }

    /// Returns `true` if a refill would add nothing.
    #[must_use]
    pub const fn is_full(&self) -> bool {
        self.tokens == self.capacity
    }

    /// Returns the time, in microseconds, at which the token balance becomes positive.
    #[must_use]
    pub const fn ready_at(&self) -> u64 {
        let deficit = self.tokens.saturating_neg();
        if deficit < 0 {
            self.last_refill
        } else {
            self.last_refill + deficit.unsigned_abs() / self.per_second + 1
        }
    }
}

fn to_balance(tokens: u64) -> i64 {
    saturating_i64(tokens.saturating_mul(MICROS_PER_UNIT))
}

fn saturating_i64(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_refills_at_rate_and_caps_burst_at_one_second() {
        let mut bucket = TokenBucket::new(1_000);
        bucket.consume(1_500);
        assert!(!bucket.has_tokens());
        assert_eq!(bucket.ready_at(), 500_001);
        bucket.refill(499_999);
        assert!(!bucket.has_tokens());
        bucket.refill(bucket.ready_at());
        assert!(bucket.has_tokens());
        bucket.refill(1_000_000_000);
        bucket.consume(1_000);
        assert!(!bucket.has_tokens(), "the burst is limited to one second");
        assert_eq!(bucket.ready_at(), 1_000_000_001);
        let mut slower = TokenBucket::new(1_000);
        slower.set_rate(0, 10);
        slower.consume(10);
        assert!(!slower.has_tokens(), "the burst is limited to one second");
        // No input causes an overflow.
        for per_second in [0, 1, u64::MAX] {
            let mut bucket = TokenBucket::new(per_second);
            bucket.consume(u64::MAX);
            assert!(!bucket.has_tokens());
            bucket.refill(u64::MAX);
        }
    }
}
