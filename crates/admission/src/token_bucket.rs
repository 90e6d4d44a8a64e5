//! A budget of bytes that fills at a fixed rate, up to one second's worth.

/// The budget is kept in millionths of a byte, so that short times are not rounded down to nothing.
const MICROS_PER_UNIT: u64 = 1_000_000;

/// A budget for background work. All operations are O(1).
#[derive(Debug)]
pub struct TokenBucket {
    bytes_per_sec: u64,
    /// Negative while the budget is in debt.
    tokens: i64,
    last_refill: u64,
}

impl TokenBucket {
    /// A full budget that fills at this rate.
    #[must_use]
    pub fn new(bytes_per_sec: u64) -> Self {
        // With a rate of zero, nothing could ever be sent again.
        let bytes_per_sec = bytes_per_sec.clamp(1, 1 << 40);
        Self { bytes_per_sec, tokens: (bytes_per_sec * MICROS_PER_UNIT).cast_signed(), last_refill: 0 }
    }

    /// Changes the rate from `now` on.
    pub fn set_rate(&mut self, now: u64, bytes_per_sec: u64) {
        self.refill(now);
        self.bytes_per_sec = bytes_per_sec.clamp(1, 1 << 40);
        self.tokens = self.tokens.min(self.capacity());
    }

    const fn capacity(&self) -> i64 {
        (self.bytes_per_sec * MICROS_PER_UNIT).cast_signed()
    }

    /// Fills the budget for the time until `now`, in microseconds. Time must never go back.
    pub fn refill(&mut self, now: u64) {
        // A minute is always enough to fill it, so limit the time to prevent an overflow.
        let elapsed = now.saturating_sub(self.last_refill).min(60 * MICROS_PER_UNIT);
        let added = saturating_i64(elapsed.saturating_mul(self.bytes_per_sec));
        self.tokens = self.tokens.saturating_add(added).min(self.capacity());
        self.last_refill = now;
    }

    /// Whether anything may be sent now. If that is larger than the rest of the budget, the budget goes into debt.
    #[must_use]
    pub const fn has_tokens(&self) -> bool {
        self.tokens > 0
    }

    /// Takes bytes from the budget, which may go into debt.
    pub fn consume(&mut self, bytes: u64) {
        self.tokens = self.tokens.saturating_sub(saturating_i64(bytes.saturating_mul(MICROS_PER_UNIT)));
    }

    /// When anything may be sent again, in microseconds.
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
        assert!(!bucket.has_tokens(), "it saves at most one second's worth");
        assert_eq!(bucket.ready_at(), 1_000_000_001);
        let mut slower = TokenBucket::new(1_000);
        slower.set_rate(0, 10);
        slower.consume(10);
        assert!(!slower.has_tokens(), "it saves at most one second's worth");
        // No input causes an overflow.
        for bytes_per_sec in [0, 1, u64::MAX] {
            let mut bucket = TokenBucket::new(bytes_per_sec);
            bucket.consume(u64::MAX);
            assert!(!bucket.has_tokens());
            bucket.refill(u64::MAX);
        }
    }
}
