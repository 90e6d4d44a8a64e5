//! A token bucket that limits a byte rate, with bursts of up to one second.

/// The number of tokens per byte, and of microseconds per second. The fine unit keeps short refills from
/// rounding down to zero.
const MICROS_PER_UNIT: u64 = 1_000_000;

/// A token bucket that limits the byte rate of background work. All operations are O(1).
#[derive(Clone, Debug)]
pub struct TokenBucket {
    bytes_per_sec: u64,
    /// The token balance in millionths of a byte. Negative while the bucket is in debt.
    tokens: i64,
    last_refill: u64,
}

impl TokenBucket {
    /// Creates a full token bucket that refills at `bytes_per_sec`.
    #[must_use]
    pub fn new(bytes_per_sec: u64) -> Self {
        // A rate of zero would block the caller permanently.
        let bytes_per_sec = bytes_per_sec.clamp(1, 1 << 40);
        Self { bytes_per_sec, tokens: (bytes_per_sec * MICROS_PER_UNIT).cast_signed(), last_refill: 0 }
    }

    /// Changes the refill rate, effective from the time `now` in microseconds.
    pub fn set_rate(&mut self, now: u64, bytes_per_sec: u64) {
        self.refill(now);
        self.bytes_per_sec = bytes_per_sec.clamp(1, 1 << 40);
        self.tokens = self.tokens.min(self.capacity());
    }

    /// Returns the refill rate in bytes per second.
    #[must_use]
    pub const fn rate(&self) -> u64 {
        self.bytes_per_sec
    }

    const fn capacity(&self) -> i64 {
        (self.bytes_per_sec * MICROS_PER_UNIT).cast_signed()
    }

    /// Adds the tokens accrued up to the time `now`, in microseconds. `now` must be monotonic.
    pub fn refill(&mut self, now: u64) {
        // Cap the elapsed time at one minute to prevent overflow. That is enough to fill the bucket.
        let elapsed = now.saturating_sub(self.last_refill).min(60 * MICROS_PER_UNIT);
        let added = saturating_i64(elapsed.saturating_mul(self.bytes_per_sec));
        self.tokens = self.tokens.saturating_add(added).min(self.capacity());
        self.last_refill = now;
    }

    /// Returns `true` if the token balance is positive, so that the caller may send.
    ///
    /// The caller may consume more than the balance, which puts the bucket into debt.
    #[must_use]
    pub const fn has_tokens(&self) -> bool {
        self.tokens > 0
    }

    /// Removes the tokens for `bytes` from the bucket. The balance may become negative.
    pub fn consume(&mut self, bytes: u64) {
        self.tokens = self.tokens.saturating_sub(saturating_i64(bytes.saturating_mul(MICROS_PER_UNIT)));
    }

    /// Returns the time, in microseconds, at which the token balance becomes positive.
    #[must_use]
    pub const fn ready_at(&self) -> u64 {
        let deficit = self.tokens.saturating_neg();
        if deficit < 0 {
            self.last_refill
        } else {
            self.last_refill + deficit.unsigned_abs() / self.bytes_per_sec + 1
        }
    }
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
        for bytes_per_sec in [0, 1, u64::MAX] {
            let mut bucket = TokenBucket::new(bytes_per_sec);
            bucket.consume(u64::MAX);
            assert!(!bucket.has_tokens());
            bucket.refill(u64::MAX);
        }
    }
}
