//! A shared rate limit for all background work (section 6.5 of the Dynamo paper).
//!
//! Hinted handoff, anti-entropy and the scrub all become busy at the same time, when a node recovers. With
//! separate rate limits, their load would add up. There is therefore a single rate, which adapts to the
//! latency of the node's own reads and writes. The busy tasks share it by weight, so that none starves another.

use crate::step_context::StepContext;
use crate::timers::Timer;

/// The interval between adjustments of the background rate limit, in microseconds.
const ADAPT_INTERVAL_US: u64 = 1_000_000;

/// The weight of a task that restores replicas, relative to one that only checks them.
pub const REPAIR_WEIGHT: u64 = 8;

/// A background task whose throughput is limited by the shared throttle.
pub trait Throttled {
    /// Returns `true` if the task has work in progress.
    fn is_busy(&self) -> bool;

    /// Returns the task's share of the rate limit, relative to the other busy tasks. Must not be zero.
    fn weight(&self) -> u64 {
        REPAIR_WEIGHT
    }

    /// Sets the task's rate limit.
    fn set_rate(&mut self, cx: &mut StepContext, bytes_per_second: u64);
}

/// A shard's step context and its throttled background tasks.
pub type ThrottledTasks<'a> = (&'a mut StepContext, [&'a mut dyn Throttled; 4]);

/// Adapts the background rate limit to the latency of the last interval, and divides it among the tasks.
///
/// All shards share one disk, so the throttle of the first shard decides for all of them.
pub fn adapt(shards: &mut [ThrottledTasks<'_>]) {
    let oldest_pending_us = shards.iter().map(|(cx, _)| cx.commit_lag_us()).max().unwrap_or(0);
    let [(first, _), others @ ..] = &mut *shards else { return };
    for (cx, _) in &mut *others {
        first.throttle.take_latencies(&mut cx.throttle);
    }
    let rate = first.throttle.update_rate(oldest_pending_us);
    for (cx, _) in others {
        cx.throttle.follow(&first.throttle);
    }
    let tasks = shards.iter().flat_map(|(_, tasks)| tasks);
    let busy_weight: u64 = tasks.clone().filter(|task| task.is_busy()).map(|task| task.weight()).sum();
    let count = tasks.count() as u64;
    for (cx, tasks) in &mut *shards {
        for task in tasks {
            // A task that starts during the interval gets an even share until the next one.
            let share =
                if task.is_busy() { rate.saturating_mul(task.weight()) / busy_weight } else { rate / count };
            task.set_rate(cx, share);
        }
    }
    let (cx, _) = &mut shards[0];
    cx.timers.set(cx.now.monotonic + ADAPT_INTERVAL_US, Timer::Throttle);
    cx.stats.disk_latency_p99_us = cx.throttle.p99();
    cx.stats.background_rate_limit_bytes_per_second = rate;
    // A single slow second, as at startup, only halves the rate and is not counted.
    cx.stats.background_throttled_seconds += u64::from(rate < cx.throttle.max_rate() / 2);
}
