//! A budget of bytes that fills at a fixed rate, up to one second's worth.

/// The budget is kept in millionths of a byte, so that short times are not rounded down to nothing.
const MILLIONTHS: u64 = 1_000_000;

/// A budget for background work. All operations are O(1).
#[derive(Debug)]
pub struct Budget {
    per_second: u64,
    /// Negative while the budget is in debt.
    left: i64,
    filled: u64,
}

impl Budget {
    /// A full budget that fills at this rate.
    #[must_use]
    pub fn new(per_second: u64) -> Self {
        // With a rate of zero, nothing could ever be sent again.
        let per_second = per_second.clamp(1, 1 << 40);
        Self { per_second, left: (per_second * MILLIONTHS).cast_signed(), filled: 0 }
    }

    /// Changes the rate from `now` on.
    pub fn set_rate(&mut self, now: u64, per_second: u64) {
        self.fill(now);
        self.per_second = per_second.clamp(1, 1 << 40);
        self.left = self.left.min(self.most());
    }

    const fn most(&self) -> i64 {
        (self.per_second * MILLIONTHS).cast_signed()
    }

    /// Fills the budget for the time until `now`, in microseconds. Time must never go back.
    pub fn fill(&mut self, now: u64) {
        // A minute is always enough to fill it, so limit the time to prevent an overflow.
        let elapsed = now.saturating_sub(self.filled).min(60 * MILLIONTHS);
        let more = signed(elapsed.saturating_mul(self.per_second));
        self.left = self.left.saturating_add(more).min(self.most());
        self.filled = now;
    }

    /// Whether anything may be sent now. If that is larger than the rest of the budget, the budget goes into debt.
    #[must_use]
    pub const fn has_some(&self) -> bool {
        self.left > 0
    }

    /// Takes bytes from the budget, which may go into debt.
    pub fn take(&mut self, bytes: u64) {
        self.left = self.left.saturating_sub(signed(bytes.saturating_mul(MILLIONTHS)));
    }

    /// When anything may be sent again, in microseconds.
    #[must_use]
    pub const fn ready_at(&self) -> u64 {
        let missing = self.left.saturating_neg();
        if missing < 0 { self.filled } else { self.filled + missing.unsigned_abs() / self.per_second + 1 }
    }
}

fn signed(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_brings_so_many_bytes_a_second_and_saves_one() {
        let mut budget = Budget::new(1_000);
        budget.take(1_500);
        assert!(!budget.has_some());
        assert_eq!(budget.ready_at(), 500_001);
        budget.fill(499_999);
        assert!(!budget.has_some());
        budget.fill(budget.ready_at());
        assert!(budget.has_some());
        budget.fill(1_000_000_000);
        budget.take(1_000);
        assert!(!budget.has_some(), "it saves at most one second's worth");
        assert_eq!(budget.ready_at(), 1_000_000_001);
        let mut slower = Budget::new(1_000);
        slower.set_rate(0, 10);
        slower.take(10);
        assert!(!slower.has_some(), "it saves at most one second's worth");
        // No input causes an overflow.
        for per_second in [0, 1, u64::MAX] {
            let mut budget = Budget::new(per_second);
            budget.take(u64::MAX);
            assert!(!budget.has_some());
            budget.fill(u64::MAX);
        }
    }
}
