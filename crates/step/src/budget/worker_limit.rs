//! Limits background work by the time that requests wait for a worker.
//!
//! Repairs run on the threads that serve clients, so they can delay requests although the disk is fast. Most of that wait passes
//! before a request is read from its socket, where nothing can measure it. A timer waits just as long, so each shard samples how
//! late its timers fire. Neither a peer nor a link affects that.
//!
//! A second of overload already leaves a backlog of requests. The limit therefore starts low, and grows only while it is used.
//! Like TCP's slow start, it doubles until the first sign of a queue. It does not apply to a node without clients.

use gramme_admission::{AdaptiveThrottle, ThrottleConfig};

/// The interval between the samples of a shard, in microseconds.
pub(super) const SAMPLE_INTERVAL_US: u64 = 20_000;
/// The wait that nine of ten samples may reach, in microseconds. A client's request waits several times, also at other nodes.
const TARGET_WAIT_US: u64 = 4_000;
/// The wait that shows no queue, in microseconds. Timers and their wake-ups are each rounded up to a millisecond.
const PROMPT_WAIT_US: u64 = 2_100;
const QUANTILE: f64 = 0.9;
/// The limit at which new work starts, in bytes per second. Repairs at this rate take about a tenth of a core.
const START_RATE: u64 = 2 << 20;
/// The number of intervals without use after which the limit falls back toward [`START_RATE`].
const MAX_UNUSED_INTERVALS: u32 = 10;

/// What the jobs did with the limit in an interval.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Usage {
    Unused,
    /// A job has just reached the limit, so the interval has no samples.
    Unmeasured,
    Measured,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// The current work has not made any request wait.
    Starting,
    Steady,
}

/// The controller of the limit. Each shard records samples, and that of the first shard decides.
#[derive(Debug)]
pub(super) struct WorkerLimit {
    pub(super) throttle: AdaptiveThrottle,
    stage: Stage,
    unused_intervals: u32,
}

impl WorkerLimit {
    pub(super) fn new(config: ThrottleConfig) -> Self {
        let mut throttle = AdaptiveThrottle::new(config).with_target(QUANTILE, TARGET_WAIT_US);
        throttle.set_rate(START_RATE);
        Self { throttle, stage: Stage::Starting, unused_intervals: MAX_UNUSED_INTERVALS }
    }

    /// Ends an interval, and returns the new limit. It is at most `disk_rate`.
    pub(super) fn update(&mut self, usage: Usage, disk_rate: u64) -> u64 {
        let previous = self.throttle.rate();
        let adapted = self.throttle.update_rate(0);
        self.unused_intervals =
            if usage == Usage::Unused { self.unused_intervals.saturating_add(1) } else { 0 };
        let has_ended = self.unused_intervals >= MAX_UNUSED_INTERVALS;
        if self.throttle.tail_us() > PROMPT_WAIT_US {
            self.stage = Stage::Steady;
        } else if has_ended {
            self.stage = Stage::Starting;
        }
        let rate = match (usage, self.stage) {
            (Usage::Measured, Stage::Starting) => previous.saturating_mul(2),
            (Usage::Measured, Stage::Steady) => adapted,
            // A job that was running well below the limit ends this fall when it reaches it.
            (Usage::Unused, _) if has_ended => adapted.min(START_RATE.max(previous / 2)),
            (Usage::Unused | Usage::Unmeasured, _) => adapted.min(START_RATE.max(previous)),
        };
        self.throttle.set_rate(rate.min(disk_rate));
        self.throttle.rate()
    }
}
