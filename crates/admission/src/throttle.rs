//! Adapts the rate of background work to the latency of foreground operations.
//!
//! A fixed rate harms clients on a slow disk, and wastes hours on an idle node. So the rate is adapted in each period, as in
//! section 6.5 of the Dynamo paper. If more than one in a hundred operations takes too long, the rate is halved. If
//! latencies are low, it grows by a fixed step. If there are hardly any operations, it doubles. It never falls to zero,
//! because a lack of repairs would harm clients too.

use hdrhistogram::Histogram;

/// With fewer operations per period, the node counts as idle, unless these operations are slow.
const FEW: u64 = 32;
/// Longer latencies are counted as this, in microseconds.
const LONGEST: u64 = 60_000_000;
/// The rate grows from zero to its maximum in this many steps.
const STEPS: u64 = 8;

/// The limits of the rate, and the latency to aim for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The minimum rate in bytes per second.
    pub least: u64,
    /// The maximum rate in bytes per second.
    pub most: u64,
    /// The highest acceptable 99th percentile of foreground latencies, in microseconds.
    pub target: u64,
}

impl Limits {
    /// 1 to 64 MiB per second, and 20 milliseconds.
    pub const USUAL: Self = Self { least: 1 << 20, most: 64 << 20, target: 20_000 };
}

/// The rate of background work. All operations are O(1), except for [`Pace::adapt`], which reads a few thousand counters.
///
/// ```
/// use gramme_admission::{Limits, Pace};
/// let mut pace = Pace::new(Limits { least: 10, most: 800, target: 1_000 });
/// assert_eq!(pace.rate(), 800);
/// (0..100).for_each(|_| pace.note(5_000));
/// assert_eq!(pace.adapt(0), 400);
/// (0..100).for_each(|_| pace.note(100));
/// assert_eq!(pace.adapt(0), 500);
/// assert_eq!(pace.adapt(0), 800, "the node is idle");
/// ```
#[derive(Debug)]
pub struct Pace {
    limits: Limits,
    rate: u64,
    latencies: Histogram<u32>,
    p99: u64,
}

impl Pace {
    /// Begins at the maximum rate.
    #[must_use]
    pub fn new(limits: Limits) -> Self {
        let Limits { least, most, target } = limits;
        let limits = Limits { least: least.clamp(1, most.max(1)), most: most.max(1), target };
        // Two significant digits and one minute are valid bounds.
        let latencies = Histogram::new_with_max(LONGEST, 2).unwrap_or_else(|_| unreachable!("valid bounds"));
        Self { limits, rate: limits.most, latencies, p99: 0 }
    }

    /// Records the latency of a foreground operation in microseconds.
    pub fn note(&mut self, micros: u64) {
        self.latencies.saturating_record(micros);
    }

    /// Ends a period, which typically lasts a second, and returns the new rate. `waiting` is how long the oldest unfinished
    /// operation has been waiting, in microseconds. It is needed to notice a disk that hangs, because then no operation
    /// finishes.
    pub fn adapt(&mut self, waiting: u64) -> u64 {
        let is_idle = self.latencies.len() < FEW;
        let p99 = if self.latencies.is_empty() { 0 } else { self.latencies.value_at_quantile(0.99) };
        self.p99 = p99.max(waiting);
        self.latencies.reset();
        let Limits { least, most, target } = self.limits;
        self.rate = match self.p99 {
            p99 if p99 > target => self.rate / 2,
            // Close to the target, keep the rate: another step might be too much.
            p99 if p99 > target / 4 * 3 => self.rate,
            _ if is_idle => self.rate.saturating_mul(2),
            _ => self.rate.saturating_add(most.div_ceil(STEPS)),
        }
        .clamp(least, most);
        self.rate
    }

    /// The current rate in bytes per second.
    #[must_use]
    pub const fn rate(&self) -> u64 {
        self.rate
    }

    /// The 99th percentile of latencies in the last period, in microseconds, or 0 if there were no operations.
    #[must_use]
    pub const fn p99(&self) -> u64 {
        self.p99
    }

    /// The limits that were set.
    #[must_use]
    pub const fn limits(&self) -> Limits {
        self.limits
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: Limits = Limits { least: 100, most: 800, target: 1_000 };

    fn period(pace: &mut Pace, micros: u64) -> u64 {
        (0..200).for_each(|_| pace.note(micros));
        pace.adapt(0)
    }

    #[test]
    fn it_falls_fast_and_rises_in_steps() {
        let mut pace = Pace::new(LIMITS);
        let fallen: Vec<_> = (0..5).map(|_| period(&mut pace, 1_200)).collect();
        assert_eq!(fallen, [400, 200, 100, 100, 100]);
        assert_eq!(period(&mut pace, 900), 100, "close to the target");
        let risen: Vec<_> = (0..8).map(|_| period(&mut pace, 500)).collect();
        assert_eq!(risen, [200, 300, 400, 500, 600, 700, 800, 800]);
    }

    #[test]
    fn one_in_a_hundred_decides() {
        let mut pace = Pace::new(LIMITS);
        (0..995).for_each(|_| pace.note(100));
        (0..5).for_each(|_| pace.note(50_000));
        assert_eq!(pace.adapt(0), 800);
        (0..970).for_each(|_| pace.note(100));
        (0..30).for_each(|_| pace.note(50_000));
        assert_eq!(pace.adapt(0), 400);
        assert!(pace.p99().abs_diff(50_000) < 5_000, "{}", pace.p99());
    }

    #[test]
    fn few_that_all_wait_too_long_are_no_sign_of_room() {
        let mut pace = Pace::new(LIMITS);
        while period(&mut pace, 5_000) > LIMITS.least {}
        for _ in 0..10 {
            (0..31).for_each(|_| pace.note(40_000));
            pace.adapt(0);
        }
        assert_eq!((pace.rate(), pace.p99() > LIMITS.target), (LIMITS.least, true));
        (0..200).for_each(|_| pace.note(LIMITS.target - 10));
        assert_eq!(pace.adapt(0), LIMITS.least, "a latency at the target is not rounded up");
        assert!(pace.p99() <= LIMITS.target);
    }

    #[test]
    fn a_disk_that_stands_still_is_not_idle() {
        let mut pace = Pace::new(LIMITS);
        assert_eq!(pace.adapt(5_000_000), 400);
        assert_eq!(pace.adapt(0), 800);
    }

    #[test]
    fn nothing_it_is_told_makes_it_overflow_or_stop() {
        for limits in [
            Limits { least: 0, most: 0, target: 0 },
            Limits { least: u64::MAX, most: u64::MAX, target: u64::MAX },
            Limits { least: 9, most: 3, target: 1 },
        ] {
            let mut pace = Pace::new(limits);
            for micros in [0, u64::MAX, 1] {
                assert!(period(&mut pace, micros) > 0 && pace.adapt(u64::MAX) > 0);
            }
        }
    }
}
