//! Exponential backoff.
//!
//! State machines have no clock or system randomness, so the caller waits and adds any jitter.

use core::ops::Add;

/// A delay that doubles up to a maximum. `T` is a `Duration` or a number of microseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Backoff<T> {
    delay: T,
    max: T,
}

impl<T: Copy + Ord + Add<Output = T>> Backoff<T> {
    /// Creates a backoff whose delays start at `first`.
    #[must_use]
    pub const fn new(first: T, max: T) -> Self {
        Self { delay: first, max }
    }

    /// Returns the current delay.
    #[must_use]
    pub const fn delay(&self) -> T {
        self.delay
    }

    /// Returns the current delay, and doubles the next one.
    pub fn advance(&mut self) -> T {
        let delay = self.delay;
        self.delay = self.max.min(delay + delay);
        delay
    }

    /// Returns `true` if the delay has stopped growing.
    #[must_use]
    pub fn is_at_max(&self) -> bool {
        self.delay == self.max
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_doubles_up_to_maximum() {
        let mut backoff = Backoff::new(3_u64, 20);
        for delay in [3, 6, 12, 20, 20] {
            assert_eq!(backoff.is_at_max(), delay == 20);
            assert_eq!(backoff.advance(), delay);
        }
    }
}
