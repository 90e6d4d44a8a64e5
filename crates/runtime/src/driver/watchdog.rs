//! Detects and reports steps that stall a worker's event loop.
//!
//! A shard does everything on one thread, so one slow step delays all other work, including responses to
//! pings. A node with slow steps appears dead to its peers, and quorums may be lost (garage#1396). Steps that
//! take more than a few milliseconds are therefore counted by name, and much slower steps are logged.
//! Background work is split into parts, and these reports show which parts are too large.
//!
//! If a slow step used little CPU time, the thread was waiting for a core on a busy machine, for a disk or
//! for a lock. These cases are reported as waiting.
//!
//! Most steps take less time than reading a precise clock twice. The watchdog therefore uses the coarse
//! clock, which advances in ticks of 1 to 10 ms, and reads the CPU time at most once per tick.

use std::time::Duration;

use gramme_replica::ShardGuard;
use gramme_step::Input;
use rustix::time::{ClockId, Timespec, clock_getres, clock_gettime};

use super::handle::Shared;

/// The minimum duration of an event loop step that is counted as a stall.
const STALL_THRESHOLD: Duration = Duration::from_millis(5);
/// The minimum duration of an event loop stall that is also logged.
const LOG_THRESHOLD: Duration = Duration::from_millis(50);
#[cfg(target_os = "linux")]
const COARSE_CLOCK: ClockId = ClockId::MonotonicCoarse;
#[cfg(not(target_os = "linux"))]
const COARSE_CLOCK: ClockId = ClockId::Monotonic;
/// The minimum interval between two samples, which matters if the system has no coarse clock.
const MIN_SAMPLE_INTERVAL: Duration = Duration::from_micros(500);

const fn duration(time: Timespec) -> Duration {
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

/// The name under which a step of the event loop is reported if it stalls.
#[derive(Clone, Copy, Debug)]
pub(super) struct StepLabel {
    kind: &'static str,
    message: &'static str,
}

impl StepLabel {
    pub(super) const fn from_input(input: &Input) -> Self {
        let (kind, message) = match input {
            Input::Client { request, .. } => ("client", request.name()),
            Input::CancelWatch(_) => ("client", "CancelWatch"),
            Input::Message { message, .. } => ("message", message.name()),
            Input::Undelivered { .. } => ("undelivered", ""),
            Input::PeerUp(_)
            | Input::PeerSuspect(_)
            | Input::PeerDown(_)
            | Input::LinkProbed { .. }
            | Input::PeerSilent { .. } => ("peer", ""),
            Input::Loaded { .. } => ("loaded", ""),
            Input::Scanned { .. } => ("scanned", ""),
            Input::IndexRead { .. } | Input::Candidate(_) | Input::Verdict(_) => ("index", ""),
            Input::ScriptsFinished(_) => ("scripts-finished", ""),
            Input::Committed { .. } | Input::CommitFailed => ("committed", ""),
            Input::DiskPressure(_)
            | Input::GcUrgency(_)
            | Input::HostStatus(_)
            | Input::FilesChecked { .. }
            | Input::SpareMemory { .. } => ("host status", ""),
            Input::Stop => ("stop", ""),
            Input::Timer => ("timer", ""),
            Input::Flush => ("flush", ""),
            Input::ShardEvent(_) => ("shard event", ""),
        };
        Self { kind, message }
    }
}

/// A detector of slow steps in a worker's event loop.
///
/// It holds the coarse clock and the thread's CPU time, sampled at most one tick before the current step.
#[derive(Debug, Default)]
pub(super) struct Watchdog {
    at: Duration,
    cpu_time: Duration,
}

impl Watchdog {
    /// Samples the clocks before a worker runs event loop steps, so that slow steps can be detected. Call
    /// this method before a sequence of steps.
    pub(super) fn before_steps(&mut self) {
        self.advance();
    }

    /// Reports the event loop step that just ran as a stall if it was slow. Call this method after each step.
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

    /// Returns a lower bound on the elapsed time, and the CPU time used, since the last sample.
    ///
    /// Returns `None` if the coarse clock has not advanced.
    fn advance(&mut self) -> Option<(Duration, Duration)> {
        let at =
            Some(duration(clock_gettime(COARSE_CLOCK))).filter(|at| *at >= self.at + MIN_SAMPLE_INTERVAL)?;
        let before =
            std::mem::replace(self, Self { at, cpu_time: duration(clock_gettime(ClockId::ThreadCPUTime)) });
        let tick = duration(clock_getres(COARSE_CLOCK)).max(MIN_SAMPLE_INTERVAL);
        Some((at.saturating_sub(before.at + tick), self.cpu_time.saturating_sub(before.cpu_time)))
    }
}
