//! One budget for all background work (section 6.5 of the paper).
//!
//! Handoff, anti-entropy and the scrub all have something to do at the same moment: when a node is back. If each
//! had a pace of its own, their load would add up. So there is one rate, which follows how long the node's own writes and
//! reads take. The kinds that are busy share it evenly, so that none starves another.

use crate::step_context::Cx;
use crate::timers::Timer;

/// How often the rate is adapted, in microseconds.
const PERIOD: u64 = 1_000_000;

/// A kind of background work.
pub trait Background {
    /// Whether it has something to do.
    fn is_busy(&self) -> bool;

    /// Sets how fast it goes from now on.
    fn set_rate(&mut self, cx: &mut Cx, bytes_per_second: u64);
}

/// A lane, and its kinds of background work.
pub type Paced<'a> = (&'a mut Cx, [&'a mut dyn Background; 3]);

/// Adapts the rate to the last period, and shares it out. All lanes have one disk, so the slowest decides.
pub fn adapt(lanes: &mut [Paced<'_>]) {
    let adapt = |(cx, _): &mut Paced<'_>| {
        let rate = cx.pace.adapt(cx.owed_since.map_or(0, |since| cx.now.monotonic.since(since)));
        cx.stats.foreground_p99_microseconds = cx.pace.p99();
        rate
    };
    let rate = lanes.iter_mut().map(adapt).min().unwrap_or_default();
    let all = lanes.iter().flat_map(|(_, all)| all);
    let (busy, kinds) = (all.clone().filter(|work| work.is_busy()).count(), all.count());
    for (cx, all) in &mut *lanes {
        for work in all {
            // Work that begins within the period gets the share that it would have if all kinds were busy.
            work.set_rate(cx, rate / if work.is_busy() { busy } else { kinds } as u64);
        }
    }
    let (cx, _) = &mut lanes[0];
    cx.timers.set(cx.now.monotonic + PERIOD, Timer::Pace);
    cx.stats.background_bytes_per_second = rate;
    // One slow second, as at a start, only halves the rate.
    cx.stats.background_slowed += u64::from(rate < cx.pace.limits().most / 2);
}
