//! One budget for all background work (section 6.5 of the paper).
//!
//! Handoff, anti-entropy and the scrub all have something to do at the same moment: when a node is back. If each
//! had a pace of its own, their load would add up. So there is one rate, which follows how long the node's own writes and
//! reads take. The kinds that are busy share it evenly, so that none starves another.

use crate::step_context::StepContext;
use crate::timers::Timer;

/// How often the rate is adapted, in microseconds.
const ADAPT_INTERVAL_US: u64 = 1_000_000;

/// A kind of background work.
pub trait Throttled {
    /// Whether it has something to do.
    fn is_busy(&self) -> bool;

    /// Sets how fast it goes from now on.
    fn set_rate(&mut self, cx: &mut StepContext, bytes_per_second: u64);
}

/// A lane, and its kinds of background work.
pub type ThrottledTasks<'a> = (&'a mut StepContext, [&'a mut dyn Throttled; 3]);

/// Adapts the rate to the last period, and shares it out. All lanes have one disk, so the slowest decides.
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
            // Work that begins within the period gets the share that it would have if all kinds were busy.
            task.set_rate(cx, rate / if task.is_busy() { busy } else { total } as u64);
        }
    }
    let (cx, _) = &mut shards[0];
    cx.timers.set(cx.now.monotonic + ADAPT_INTERVAL_US, Timer::Throttle);
    cx.stats.background_rate_limit_bytes_per_second = rate;
    // One slow second, as at a start, only halves the rate.
    cx.stats.background_throttled_seconds += u64::from(rate < cx.throttle.config().max_rate / 2);
}
