//! When to wake up, and for what.

use std::collections::BTreeSet;

use crate::ids::{Instant, RequestId};

/// What a timer is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Timer {
    /// Say hello to everybody.
    Heartbeat,
    /// Gossip.
    Gossip,
    /// Compare with other replicas.
    AntiEntropy,
    /// Adapt the rate of background work.
    Throttle,
    /// Look for keys to reclaim.
    Gc,
    /// Check on the partitions that move.
    Transfer,
    /// The decision on the next layout.
    Paxos,
    /// A plan that is being decided.
    Plan,
    /// Timeout of a progress request.
    ProgressTimeout,
    /// Look for hints that can be delivered.
    HandoffRound,
    /// Go on delivering hints.
    Handoff,
    /// Deadline for reports that could reveal a data loss.
    VerifyDeadline,
    Get(RequestId),
    /// Ask again for what a session needs.
    GetRetry(RequestId),
    /// Request a delayed large value from another owner.
    GetValue(RequestId),
    Put(RequestId),
    Forward(RequestId),
    List(RequestId),
    Explain(RequestId),
    Export(RequestId),
    Properties(RequestId),
}

/// Timers by their time. A timer that is no longer needed is harmless: its handler finds nothing to do.
#[derive(Debug, Default)]
pub struct Timers {
    pending: BTreeSet<(Instant, Timer)>,
    armed: Option<Instant>,
    /// The timers that were due last.
    last: Vec<Timer>,
}

impl Timers {
    pub fn set(&mut self, at: Instant, timer: Timer) {
        self.pending.insert((at, timer));
    }

    pub fn cancel(&mut self, at: Instant, timer: Timer) {
        self.pending.remove(&(at, timer));
    }

    /// Sets a timer to `due` if that is earlier. A timer that fires too early is set again.
    pub fn set_if_earlier(&mut self, scheduled: &mut Option<Instant>, due: Option<Instant>, timer: Timer) {
        let Some(due) = due.filter(|due| scheduled.is_none_or(|scheduled| *due < scheduled)) else { return };
        if let Some(later) = scheduled.replace(due) {
            self.cancel(later, timer);
        }
        self.set(due, timer);
    }

    /// Takes the timers that are due.
    pub fn take_due(&mut self, now: Instant) -> Vec<Timer> {
        let mut due = Vec::new();
        while let Some(&(at, timer)) = self.pending.first().filter(|(at, _)| *at <= now) {
            self.pending.remove(&(at, timer));
            due.push(timer);
        }
        self.armed = None;
        self.last.clone_from(&due);
        due
    }

    /// Name of the last due timer, or `several`.
    pub fn last(&self) -> String {
        let name = |timer: &Timer| format!("{timer:?}").split('(').next().unwrap_or_default().to_owned();
        let mut names: Vec<String> = self.last.iter().map(name).collect();
        names.sort_unstable();
        names.dedup();
        match names.len() {
            1 => names.remove(0),
            // One name for all combinations: there are too many.
            _ => "several".to_owned(),
        }
    }

    /// The time to wake up at, if it is earlier than the one last asked for.
    pub fn take_next_wakeup(&mut self) -> Option<Instant> {
        let next = self.pending.first().map(|(at, _)| *at)?;
        // A timer that fires early finds nothing due and is armed again, so only an earlier time must be told.
        if self.armed.is_some_and(|armed| armed <= next) {
            return None;
        }
        self.armed = Some(next);
        Some(next)
    }
}
