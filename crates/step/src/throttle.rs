//! A shared rate limit for all background work (section 6.5 of the Dynamo paper).
//!
//! Hinted handoff, anti-entropy and the scrub all become busy at the same time, when a node recovers. With
//! separate rate limits, their load would add up. There is therefore a single rate, which adapts to the
//! latency of the node's own reads and writes. The busy tasks share it evenly, so that none starves another.

use crate::step_context::StepContext;
use crate::timers::Timer;

/// The interval between adjustments of the background rate limit, in microseconds.
const ADAPT_INTERVAL_US: u64 = 1_000_000;

/// A background task whose throughput is limited by the shared throttle.
pub trait Throttled {
    /// Returns `true` if the task has work in progress.
    fn is_busy(&self) -> bool;

    /// Sets the task's rate limit.
    fn set_rate(&mut self, cx: &mut StepContext, bytes_per_second: u64);
}

/// A shard's step context and its throttled background tasks.
pub type ThrottledTasks<'a> = (&'a mut StepContext, [&'a mut dyn Throttled; 3]);

/// Adapts the background rate limit to the latency of the last interval, and divides it among the tasks.
///
/// All shards share one disk, so the lowest rate of any shard applies.
pub fn adapt(shards: &mut [ThrottledTasks<'_>]) {
    let adapt = |(cx, _): &mut ThrottledTasks<'_>| {
        let rate =
            cx.throttle.update_rate(cx.oldest_unsynced_at.map_or(0, |since| cx.now.monotonic.since(since)));
        cx.stats.disk_latency_p99_us = cx.throttle.p99();
        rate
    };
    let rate = shards.iter_mut().map(adapt).min().unwrap_or_default();
    let tasks = shards.iter().flat_map(|(_, tasks)| tasks);
    let (busy, total) = (tasks.clone().filter(|task| task.is_busy()).count(), tasks.count());
    for (cx, tasks) in &mut *shards {
        for task in tasks {
            // A task that starts during the interval gets the share that it would have if all tasks were
            // busy.
            task.set_rate(cx, rate / if task.is_busy() { busy } else { total } as u64);
        }
    }
    let (cx, _) = &mut shards[0];
    cx.timers.set(cx.now.monotonic + ADAPT_INTERVAL_US, Timer::Throttle);
    cx.stats.background_rate_limit_bytes_per_second = rate;
    // A single slow second, as at startup, only halves the rate and is not counted.
    cx.stats.background_throttled_seconds += u64::from(rate < cx.throttle.config().max_rate / 2);
}
