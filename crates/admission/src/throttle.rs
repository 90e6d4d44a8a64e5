//! Adapts the rate limit for background work to the latency of foreground operations.
//!
//! A fixed rate harms clients on a slow disk and wastes hours on an idle node. The rate is therefore adjusted
//! in each period, as in section 6.5 of the Dynamo paper. If the 99th percentile latency exceeds the target,
//! the rate is halved. If latency is low, the rate grows in steps. If the node is nearly idle, the rate
//! doubles. It never falls to zero, because a lack of repairs would also harm clients.
//!
//! A slow disk misses the target even without background work. The latency that remains near the minimum rate
//! is the *baseline*, and the target is raised to twice the baseline. A baseline expires, because the disk or
//! the load may have changed. If the disk is still slow, the rate then falls, and it is measured again. It also ends
//! with the first busy period whose latency is less than half of it, because it may have measured a passing overload.

use hdrhistogram::Histogram;

/// The number of operations per period below which the node is considered idle, unless the operations are
/// slow.
const IDLE_THRESHOLD_OPS: u64 = 32;
/// The maximum recorded latency, in microseconds. Higher latencies are clamped to this value.
const MAX_LATENCY_US: u64 = 60_000_000;
/// The ratio of the maximum rate to the largest step by which the rate grows under load.
const INCREASE_STEPS: u64 = 8;
/// The number of periods from which a baseline is derived.
const BASELINE_SAMPLES: usize = 5;
/// The number of periods after which a baseline expires.
const BASELINE_PERIODS: u32 = 60;
/// The highest multiple of the configured target that is tolerated on a slow disk. A disk with a higher latency
/// is stalled or overloaded.
const MAX_TARGET_FACTOR: u64 = 16;

/// The rate bounds and foreground latency target of the throttle for background work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ThrottleConfig {
    /// The lowest rate limit for background work, in bytes per second.
    pub min_rate: u64,
    /// The highest rate limit for background work, in bytes per second.
    pub max_rate: u64,
    /// The highest acceptable 99th percentile of foreground latencies, in microseconds.
    pub target_p99: u64,
}

impl ThrottleConfig {
    /// The default: background work gets 1 to 64 MiB/s, with a target of 20 ms for the foreground p99
    /// latency.
    pub const DEFAULT: Self = Self { min_rate: 1 << 20, max_rate: 64 << 20, target_p99: 20_000 };
}

/// The foreground latency with almost no background work.
#[derive(Debug, Default)]
struct Baseline {
    /// The latencies of the recent periods near the minimum rate.
    samples: Vec<u64>,
    micros: u64,
    periods_left: u32,
}

impl Baseline {
    fn record(&mut self, micros: u64) {
        self.samples.push(micros);
        if self.samples.len() == BASELINE_SAMPLES {
            self.samples.sort_unstable();
            // Earlier background work may still affect most of the periods, and one may have been idle.
            self.micros = self.samples[1];
            self.periods_left = BASELINE_PERIODS;
            self.samples.clear();
        }
    }

    /// Ends a period, and returns the baseline unless it has expired.
    fn end_period(&mut self) -> Option<u64> {
        self.periods_left = self.periods_left.checked_sub(1)?;
        Some(self.micros)
    }
}

/// A controller that adjusts the rate limit for background work based on foreground latency.
///
/// All operations are O(1), except for [`AdaptiveThrottle::update_rate`] and
/// [`AdaptiveThrottle::take_latencies`], which read a few thousand counters.
///
/// ```
/// use gramme_admission::{ThrottleConfig, AdaptiveThrottle};
/// let mut throttle = AdaptiveThrottle::new(ThrottleConfig { min_rate: 10, max_rate: 800, target_p99: 1_000 });
/// assert_eq!(throttle.rate(), 800);
/// for _ in 0..100 {
///     throttle.record_latency(5_000);
/// }
/// assert_eq!(throttle.update_rate(0), 400);
/// for _ in 0..100 {
///     throttle.record_latency(100);
/// }
/// assert_eq!(throttle.update_rate(0), 500);
/// assert_eq!(throttle.update_rate(0), 800, "the node is idle");
/// ```
#[derive(Debug)]
pub struct AdaptiveThrottle {
    config: ThrottleConfig,
    /// The configured maximum, or the one that replaces it.
    max_rate: u64,
    rate: u64,
    latencies: Histogram<u32>,
    /// The quantile of the latencies that must meet the target.
    quantile: f64,
    tail_us: u64,
    baseline: Baseline,
}

impl AdaptiveThrottle {
    /// Creates an adaptive throttle for background work that starts at the maximum rate.
    #[must_use]
    pub fn new(config: ThrottleConfig) -> Self {
        let ThrottleConfig { min_rate, max_rate, target_p99 } = config;
        let config = ThrottleConfig {
            min_rate: min_rate.clamp(1, max_rate.max(1)),
            max_rate: max_rate.max(1),
            target_p99,
        };
        // Two significant digits and one minute are valid bounds.
        let latencies =
            Histogram::new_with_max(MAX_LATENCY_US, 2).unwrap_or_else(|_| unreachable!("valid bounds"));
        Self {
            config,
            max_rate: config.max_rate,
            rate: config.max_rate,
            latencies,
            quantile: 0.99,
            tail_us: 0,
            baseline: Baseline::default(),
        }
    }

    /// Makes the throttle keep `quantile` of the latencies within `target_us`, instead of the 99th percentile within the
    /// configured target.
    #[must_use]
    pub fn with_target(self, quantile: f64, target_us: u64) -> Self {
        Self { quantile, config: ThrottleConfig { target_p99: target_us, ..self.config }, ..self }
    }

    /// Continues from `rate`, or from the maximum if that is lower.
    pub fn set_rate(&mut self, rate: u64) {
        self.rate = rate.clamp(1, self.max_rate);
    }

    /// Replaces the configured maximum rate, or restores it if `max_rate` is `None`.
    pub fn set_max_rate(&mut self, max_rate: Option<u64>) {
        let max_rate = max_rate.unwrap_or(self.config.max_rate).max(1);
        self.rate = if self.rate == self.max_rate { max_rate } else { self.rate.min(max_rate) };
        self.max_rate = max_rate;
    }

    /// Records the latency of a foreground operation in microseconds.
    pub fn record_latency(&mut self, micros: u64) {
        self.latencies.saturating_record(micros);
    }

    /// Moves the latencies of the current period from `other`, which measures the same disk, to this throttle.
    pub fn take_latencies(&mut self, other: &mut Self) {
        self.latencies.add(&other.latencies).unwrap_or_else(|_| unreachable!("the bounds are equal"));
        other.latencies.reset();
    }

    /// Adopts the rates of the throttle that takes this one's latencies.
    pub const fn follow(&mut self, leader: &Self) {
        self.rate = leader.rate;
        self.max_rate = leader.max_rate;
    }

    /// Ends the current latency measurement period, typically one second, and returns the adjusted rate limit
    /// for background work in bytes per second.
    ///
    /// `oldest_pending_us` is the age of the oldest unfinished operation, in microseconds. It is needed to
    /// detect a stalled disk, on which no operation completes.
    pub fn update_rate(&mut self, oldest_pending_us: u64) -> u64 {
        let is_idle = self.latencies.len() < IDLE_THRESHOLD_OPS;
        let tail_us =
            if self.latencies.is_empty() { 0 } else { self.latencies.value_at_quantile(self.quantile) };
        self.tail_us = tail_us.max(oldest_pending_us);
        self.latencies.reset();
        let min_rate = self.config.min_rate.min(self.max_rate);
        let max_rate = self.max_rate;
        let target = self.update_target(is_idle);
        // A disk that sustains only a small part of the maximum needs small steps.
        let step = (self.rate / 4).max(min_rate).min(max_rate.div_ceil(INCREASE_STEPS));
        self.rate = match self.tail_us {
            tail_us if tail_us > target => self.rate / 2,
            // Close to the target, a full step might overshoot.
            tail_us if tail_us > target / 4 * 3 => self.rate.saturating_add(self.rate / 16),
            _ if is_idle => self.rate.saturating_mul(2),
            _ => self.rate.saturating_add(step),
        }
        .clamp(min_rate, max_rate);
        self.rate
    }

    /// Updates the baseline with the period that has just ended, and returns the latency target.
    fn update_target(&mut self, is_idle: bool) -> u64 {
        let ThrottleConfig { min_rate, target_p99, .. } = self.config;
        let max_target = target_p99.saturating_mul(MAX_TARGET_FACTOR);
        if !is_idle && self.tail_us < self.baseline.micros / 2 {
            self.baseline = Baseline::default();
        }
        if self.rate > min_rate.saturating_mul(8) {
            self.baseline.samples.clear();
        } else if self.rate <= min_rate.saturating_mul(2) && self.tail_us <= max_target {
            self.baseline.record(self.tail_us);
        }
        self.baseline.end_period().unwrap_or(0).saturating_mul(2).clamp(target_p99, max_target)
    }

    /// Returns the current rate limit in bytes per second.
    #[must_use]
    pub const fn rate(&self) -> u64 {
        self.rate
    }

    /// Returns the last period's foreground latency at the quantile or, if greater, the age of the oldest
    /// pending operation, in microseconds.
    #[must_use]
    pub const fn tail_us(&self) -> u64 {
        self.tail_us
    }

    /// Returns the highest rate limit in bytes per second.
    #[must_use]
    pub const fn max_rate(&self) -> u64 {
        self.max_rate
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONFIG: ThrottleConfig = ThrottleConfig { min_rate: 100, max_rate: 800, target_p99: 1_000 };

    fn run_period(throttle: &mut AdaptiveThrottle, micros: u64) -> u64 {
        for _ in 0..200 {
            throttle.record_latency(micros);
        }
        throttle.update_rate(0)
    }

    #[test]
    fn rate_decreases_multiplicatively_and_increases_additively() {
        let mut throttle = AdaptiveThrottle::new(CONFIG);
        let decreasing: Vec<_> = (0..4).map(|_| run_period(&mut throttle, 1_200)).collect();
        assert_eq!(decreasing, [400, 200, 100, 100]);
        let increasing: Vec<_> = (0..8).map(|_| run_period(&mut throttle, 500)).collect();
        assert_eq!(increasing, [200, 300, 400, 500, 600, 700, 800, 800]);
        assert_eq!(run_period(&mut throttle, 1_200), 400);
        assert_eq!(run_period(&mut throttle, 900), 425, "close to the target");
    }

    #[test]
    fn shards_share_one_rate() {
        let [mut leader, mut other] = [CONFIG; 2].map(AdaptiveThrottle::new);
        for _ in 0..200 {
            other.record_latency(5_000);
        }
        for expected in [400, 800] {
            leader.take_latencies(&mut other);
            leader.update_rate(0);
            other.follow(&leader);
            assert_eq!(other.rate(), expected);
        }
    }

    #[test]
    fn rate_follows_p99_latency() {
        let mut throttle = AdaptiveThrottle::new(CONFIG);
        for _ in 0..995 {
            throttle.record_latency(100);
        }
        for _ in 0..5 {
            throttle.record_latency(50_000);
        }
        assert_eq!(throttle.update_rate(0), 800);
        for _ in 0..970 {
            throttle.record_latency(100);
        }
        for _ in 0..30 {
            throttle.record_latency(50_000);
        }
        assert_eq!(throttle.update_rate(0), 400);
        assert!(throttle.tail_us().abs_diff(50_000) < 5_000, "{}", throttle.tail_us());
    }

    #[test]
    fn few_slow_operations_do_not_count_as_idle() {
        let mut throttle = AdaptiveThrottle::new(CONFIG);
        while run_period(&mut throttle, 5_000) > CONFIG.min_rate {}
        for _ in 0..10 {
            for _ in 0..31 {
                throttle.record_latency(40_000);
            }
            throttle.update_rate(0);
        }
        assert_eq!((throttle.rate(), throttle.tail_us() > CONFIG.target_p99), (CONFIG.min_rate, true));
        for _ in 0..200 {
            throttle.record_latency(CONFIG.target_p99 - 10);
        }
        assert!(throttle.update_rate(0) > CONFIG.min_rate, "a latency at the target is not rounded up");
        assert!(throttle.tail_us() <= CONFIG.target_p99);
    }

    #[test]
    fn stalled_disk_does_not_count_as_idle() {
        let mut throttle = AdaptiveThrottle::new(CONFIG);
        assert_eq!(throttle.update_rate(5_000_000), 400);
        assert_eq!(throttle.update_rate(0), 800);
    }

    /// A disk with one queue, whose latency grows with the share of its bandwidth that background work uses.
    #[derive(Clone, Copy)]
    struct Disk {
        unloaded_us: u64,
        mib_per_sec: u64,
    }

    const FAST: Disk = Disk { unloaded_us: 1_000, mib_per_sec: 500 };
    const SLOW: Disk = Disk { unloaded_us: 40_000, mib_per_sec: 120 };
    /// A disk that responds quickly until background work saturates it.
    const NARROW: Disk = Disk { unloaded_us: 4_000, mib_per_sec: 30 };

    struct Outcome {
        mean_mib_per_sec: u64,
        /// The latency that four of five periods do not exceed.
        usual_us: u64,
    }

    /// Runs background work at the rate limit for five minutes. The latency varies by up to a fifth.
    fn run_on(throttle: &mut AdaptiveThrottle, disk: Disk) -> Outcome {
        let mut bytes = 0;
        let mut latencies = Vec::new();
        for noise in [100, 120, 85, 110, 80, 95, 115].into_iter().cycle().take(300) {
            let busy_percent = (throttle.rate() * 100 / (disk.mib_per_sec << 20)).min(98);
            let micros = disk.unloaded_us * noise / (100 - busy_percent);
            bytes += throttle.rate();
            latencies.push(micros);
            run_period(throttle, micros);
        }
        latencies.sort_unstable();
        Outcome { mean_mib_per_sec: (bytes / 300) >> 20, usual_us: latencies[240] }
    }

    #[test]
    fn slow_disk_does_not_starve_background_work() {
        for unloaded_us in [17_000, 20_000, 40_000, 100_000] {
            let mut throttle = AdaptiveThrottle::new(ThrottleConfig::DEFAULT);
            let Outcome { mean_mib_per_sec, usual_us } = run_on(&mut throttle, Disk { unloaded_us, ..SLOW });
            assert!(mean_mib_per_sec >= 16, "{mean_mib_per_sec} MiB/s at {unloaded_us} us");
            assert!(usual_us <= 2 * unloaded_us, "{usual_us} us instead of {unloaded_us} us");
        }
    }

    #[test]
    fn rate_follows_disk_that_changes_speed() {
        let mut throttle = AdaptiveThrottle::new(ThrottleConfig::DEFAULT);
        assert_eq!(run_on(&mut throttle, FAST).mean_mib_per_sec, 64);
        assert!(run_on(&mut throttle, SLOW).mean_mib_per_sec >= 16);
        // The latency that was acceptable on the slow disk is now caused by background work.
        run_on(&mut throttle, NARROW);
        let Outcome { mean_mib_per_sec, usual_us } = run_on(&mut throttle, NARROW);
        assert!(usual_us <= ThrottleConfig::DEFAULT.target_p99 * 5 / 4, "{usual_us} us");
        assert!((10..30).contains(&mean_mib_per_sec), "{mean_mib_per_sec} MiB/s");
        assert!(run_on(&mut throttle, FAST).mean_mib_per_sec >= 60);
    }

    #[test]
    fn long_stall_keeps_minimum_rate_and_does_not_raise_target() {
        let mut throttle = AdaptiveThrottle::new(CONFIG);
        let rates: Vec<_> = (1..100).map(|seconds| throttle.update_rate(seconds * 1_000_000)).collect();
        assert!(rates[2..].iter().all(|rate| *rate == CONFIG.min_rate), "{rates:?}");
        while run_period(&mut throttle, 100) < CONFIG.max_rate {}
        assert_eq!(run_period(&mut throttle, 1_200), CONFIG.max_rate / 2);
    }

    #[test]
    fn extreme_inputs_keep_rate_positive_without_overflow() {
        for config in [
            ThrottleConfig { min_rate: 0, max_rate: 0, target_p99: 0 },
            ThrottleConfig { min_rate: u64::MAX, max_rate: u64::MAX, target_p99: u64::MAX },
            ThrottleConfig { min_rate: 9, max_rate: 3, target_p99: 1 },
        ] {
            let mut throttle = AdaptiveThrottle::new(config);
            for micros in [0, u64::MAX, 1] {
                assert!(run_period(&mut throttle, micros) > 0 && throttle.update_rate(u64::MAX) > 0);
            }
        }
    }
}
