//! Limits background work by the time that requests wait for a worker.
//!
//! Repairs run on the threads that serve clients, so they can delay requests although the disk is fast. Most of that wait passes
//! before a request is read from its socket, where nothing can measure it. A timer waits just as long, so each shard samples how
//! late its timers fire. Neither a peer nor a link affects that.
//!
//! A second of overload already leaves a backlog of requests. The limit therefore starts low, and grows only while it is used.
//! It does not apply to a node without clients.

use gramme_admission::{AdaptiveThrottle, ThrottleConfig};

/// The interval between the samples of a shard, in microseconds.
pub(super) const SAMPLE_INTERVAL_US: u64 = 20_000;
/// The wait that nine of ten samples may reach, in microseconds. A client's request waits several times, also at other nodes.
const TARGET_WAIT_US: u64 = 4_000;
const QUANTILE: f64 = 0.9;
/// The limit at which new work starts, in bytes per second.
const START_RATE: u64 = 8 << 20;
/// The number of intervals without use after which the limit returns to [`START_RATE`].
const MAX_UNUSED_INTERVALS: u32 = 10;

/// The controller of the limit. Each shard records samples, and that of the first shard decides.
#[derive(Debug)]
pub(super) struct WorkerLimit {
    pub(super) throttle: AdaptiveThrottle,
    unused_intervals: u32,
}

impl WorkerLimit {
    pub(super) fn new(config: ThrottleConfig) -> Self {
        let throttle = AdaptiveThrottle::new(config).with_target(QUANTILE, TARGET_WAIT_US);
        Self { throttle, unused_intervals: MAX_UNUSED_INTERVALS }
    }

    /// Ends an interval, in which a job `was_limited` or not, and returns the new limit. It is at most `disk_rate`.
    pub(super) fn update(&mut self, was_limited: bool, disk_rate: u64) -> u64 {
        self.unused_intervals = if was_limited { 0 } else { self.unused_intervals.saturating_add(1) };
        let highest = match self.unused_intervals {
            0 => u64::MAX,
            1..MAX_UNUSED_INTERVALS => self.throttle.rate().max(START_RATE),
            _ => START_RATE,
        };
        self.throttle.update_rate(0);
        self.throttle.lower_to(highest.min(disk_rate));
        self.throttle.rate()
    }
}
