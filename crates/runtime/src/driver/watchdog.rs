//! Finds out what blocks the driver's loop.
//!
//! A shard does everything on one thread, so one slow step delays all others, including the answers to pings. A node with
//! slow steps looks dead to its peers, and quorums may be lost (garage#1396). So steps that take more than a few
//! milliseconds are counted by name, and much slower ones are logged. Background work is split into parts; this shows which
//! parts are too large.
//!
//! If a slow step used little processor time, the thread was waiting: for a processor on a busy machine, for a disk or for a
//! lock. These cases are reported as waiting.
//!
//! Most steps take less time than reading an exact clock twice. So the clock here is the coarse one, which goes in ticks of 1 to 10 ms,
//! and the processor time is read at most once in a tick.

use std::time::Duration;

use gramme_replica::ShardGuard;
use gramme_step::Input;
use rustix::time::{ClockId, Timespec, clock_getres, clock_gettime};

use super::handle::Shared;

/// Steps that have certainly taken this long are counted.
const STALL_THRESHOLD: Duration = Duration::from_millis(5);
/// Steps that take this long are also logged.
const LOG_THRESHOLD: Duration = Duration::from_millis(50);

const fn duration(time: Timespec) -> Duration {
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

/// The step that the loop is about to execute.
#[derive(Clone, Copy, Debug)]
pub(super) struct StepLabel {
    kind: &'static str,
    message: &'static str,
}

impl StepLabel {
    pub(super) const fn from_input(input: &Input) -> Self {
        let (kind, message) = match input {
            Input::Client { request, .. } => ("client", request.name()),
            Input::Message { message, .. } => ("message", message.name()),
            Input::Undelivered { .. } => ("undelivered", ""),
            Input::PeerUp(_) | Input::PeerSuspect(_) | Input::PeerDown(_) => ("peer", ""),
            Input::Loaded { .. } => ("loaded", ""),
            Input::Scanned { .. } => ("scanned", ""),
            Input::Committed { .. } | Input::CommitFailed => ("committed", ""),
            Input::DiskPressure(_) | Input::HostStatus(_) => ("host status", ""),
            Input::Timer => ("timer", ""),
            Input::ShardEvent(_) => ("shard event", ""),
        };
        Self { kind, message }
    }
}

/// The coarse clock and the thread's processor time, as they were at most a tick before the present step.
#[derive(Debug, Default)]
pub(super) struct Watchdog {
    at: Duration,
    cpu_time: Duration,
}

impl Watchdog {
    /// Call this before steps.
    pub(super) fn before_steps(&mut self) {
        self.advance();
    }

    /// Call this after each step. Reports it if it was slow.
    pub(super) fn after_step(&mut self, label: StepLabel, guard: &ShardGuard<'_>, shared: &Shared) {
        let Some((elapsed, cpu_time)) = self.advance().filter(|(elapsed, _)| *elapsed >= STALL_THRESHOLD)
        else {
            return;
        };
        let name = match label.kind {
            "timer" => format!("timer {}", guard.last_timers()),
            kind if label.message.is_empty() => kind.to_owned(),
            kind => format!("{kind} {}", label.message),
        };
        let cause = if cpu_time < STALL_THRESHOLD { format!("waiting in {name}") } else { name };
        if elapsed >= LOG_THRESHOLD {
            tracing::warn!(
                cause,
                elapsed_ms = elapsed.as_millis() as u64,
                "a slow step blocked the node's thread"
            );
        }
        shared.metrics.record_stall(cause);
    }

    /// How much time has at least passed, and how much was used, if the coarse clock has gone on.
    fn advance(&mut self) -> Option<(Duration, Duration)> {
        let at = Some(duration(clock_gettime(ClockId::MonotonicCoarse))).filter(|at| *at != self.at)?;
        let before =
            std::mem::replace(self, Self { at, cpu_time: duration(clock_gettime(ClockId::ThreadCPUTime)) });
        let tick = duration(clock_getres(ClockId::MonotonicCoarse));
        Some((at.saturating_sub(before.at + tick), self.cpu_time.saturating_sub(before.cpu_time)))
    }
}
