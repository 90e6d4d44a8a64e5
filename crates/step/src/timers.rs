//! The timers of a shard and the events that they trigger.

use std::collections::BTreeSet;

use crate::ids::{Instant, RequestId};
use crate::io::ClientRequestId;

/// The event that a timer triggers. Variants with only a request ID are request deadlines unless documented
/// otherwise.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Timer {
    /// Send a heartbeat to all connected peers.
    Heartbeat,
    /// Run gossip's periodic work.
    Gossip,
    /// Continue the agreement with other nodes on which owner coordinates a key.
    Coordination,
    /// Measure the delay of the links to other members.
    Probe,
    /// Release the requests that wait for a degraded node, which may be this one.
    Degraded,
    /// Send the status reports that still wait for this node's puts.
    ReportDeadline,
    /// Start or time out anti-entropy exchanges.
    AntiEntropy,
    /// Adapt the rate limit for background work.
    Throttle,
    /// A timer that runs tombstone garbage collection, the retirement of unused actors, and the background
    /// integrity scrub.
    Gc,
    /// Start the next queued scan for tombstones and expired values.
    Sweep,
    /// Check the progress of partition transfers.
    Transfer,
    /// Retry the Paxos proposal for the next layout.
    Paxos,
    /// A timer that proposes an operator's submitted layout change for consensus again, or times it out.
    Plan,
    /// Time out a poll of the members' partition transfer progress.
    ProgressTimeout,
    /// A timer that starts delivering stored hints to the target nodes that can receive them.
    HandoffRound,
    /// Continue the hint deliveries that wait for the rate limit.
    Handoff,
    /// Enlarge the windows that rejected or lost rows have reduced.
    Sender,
    /// Ask the peers that have not replied whether their messages have left the link.
    Barrier,
    /// Handle the background requests of peers that have waited for the rate limit.
    Serving,
    /// Measure how long an event waits for the worker.
    WorkerWait,
    /// A timer that ends a restarted node's wait for all owners to confirm that its data was not rolled back.
    VerifyDeadline,
    /// A timer that ends a restarted node's wait for any other owner.
    Provisional,
    /// Send the gets whose replies are late to the replicas that they have not queried yet.
    Hedge,
    /// Choose the quorums of the requests in site scope again.
    Site,
    /// Check whether the peers for which requests and locks are waiting still send packets.
    Silence,
    /// The deadline of a client's request for locks.
    Lock(RequestId),
    /// A timer that tries again to lock a set of keys, after one of them has changed its coordinator.
    LockRetry(RequestId),
    Get(RequestId),
    /// A timer that retries a get whose result did not yet include the writes that the client's session had
    /// already seen.
    GetRetry(RequestId),
    /// A timer that makes a get request a large value from another owner because the owner asked first has
    /// not yet returned it.
    GetValue(RequestId),
    /// The deadline of a watch, or a timer that starts the next read of a group of watches or releases its slot.
    Watch(ClientRequestId),
    Put(RequestId),
    /// A timer that starts the next batch of the CRDT commands that are waiting for one key.
    PutBatch(RequestId),
    /// A timer that retries an operation on a strict key after a conflict, or fails it at its deadline.
    Strict(RequestId),
    /// A timer that chooses the coordinator of a waiting put again, or fails a forwarded put at its deadline.
    Forward(RequestId),
    List(RequestId),
    IndexQuery(RequestId),
    Explain(RequestId),
    Export(RequestId),
    Properties(RequestId),
}

impl Timer {
    /// Returns `true` if the timer was set for one client request.
    pub const fn belongs_to_request(&self) -> bool {
        match self {
            Self::Get(_)
            | Self::GetRetry(_)
            | Self::GetValue(_)
            | Self::Lock(_)
            | Self::LockRetry(_)
            | Self::Watch(_)
            | Self::Put(_)
            | Self::PutBatch(_)
            | Self::Strict(_)
            | Self::Forward(_)
            | Self::List(_)
            | Self::IndexQuery(_)
            | Self::Explain(_)
            | Self::Export(_)
            | Self::Properties(_) => true,
            Self::Heartbeat
            | Self::Gossip
            | Self::Coordination
            | Self::Probe
            | Self::Degraded
            | Self::ReportDeadline
            | Self::AntiEntropy
            | Self::Throttle
            | Self::Gc
            | Self::Sweep
            | Self::Transfer
            | Self::Paxos
            | Self::Plan
            | Self::ProgressTimeout
            | Self::HandoffRound
            | Self::Handoff
            | Self::Sender
            | Self::Barrier
            | Self::Serving
            | Self::WorkerWait
            | Self::VerifyDeadline
            | Self::Provisional
            | Self::Silence
            | Self::Site
            | Self::Hedge => false,
        }
    }

    /// Returns `true` if the coordinator always cancels this kind of timer when its request ends. Timers for
    /// retries are left to expire.
    pub const fn ends_with_request(&self) -> bool {
        match self {
            Self::Get(_)
            | Self::Lock(_)
            | Self::Watch(_)
            | Self::Put(_)
            | Self::List(_)
            | Self::IndexQuery(_)
            | Self::Explain(_)
            | Self::Export(_) => true,
            Self::Heartbeat
            | Self::Gossip
            | Self::Silence
            | Self::LockRetry(_)
            | Self::Coordination
            | Self::Probe
            | Self::Degraded
            | Self::ReportDeadline
            | Self::AntiEntropy
            | Self::Throttle
            | Self::Gc
            | Self::Sweep
            | Self::Transfer
            | Self::Paxos
            | Self::Plan
            | Self::ProgressTimeout
            | Self::HandoffRound
            | Self::Handoff
            | Self::Sender
            | Self::Barrier
            | Self::Serving
            | Self::WorkerWait
            | Self::VerifyDeadline
            | Self::Provisional
            | Self::Site
            | Self::Hedge
            | Self::GetRetry(_)
            | Self::GetValue(_)
            | Self::PutBatch(_)
            | Self::Strict(_)
            | Self::Forward(_)
            | Self::Properties(_) => false,
        }
    }
}

/// A set of pending timers, ordered by time.
#[derive(Debug, Default)]
pub struct Timers {
    pending: BTreeSet<(Instant, Timer)>,
    armed: Option<Instant>,
    /// The timers returned by the last call to `take_due`.
    last: Vec<Timer>,
}

impl Timers {
    /// Schedules `timer` to fire at time `at`.
    pub fn set(&mut self, at: Instant, timer: Timer) {
        self.pending.insert((at, timer));
    }

    /// Cancels the `timer` that was scheduled for time `at`, if it is pending.
    pub fn cancel(&mut self, at: Instant, timer: Timer) {
        self.pending.remove(&(at, timer));
    }

    /// Schedules `timer` for `due` if that is earlier than the time in `scheduled`, and updates `scheduled`.
    ///
    /// The timer is never postponed, so a handler that runs too early must set it again.
    pub fn set_if_earlier(&mut self, scheduled: &mut Option<Instant>, due: Option<Instant>, timer: Timer) {
        let Some(due) = due.filter(|due| scheduled.is_none_or(|scheduled| *due < scheduled)) else { return };
        if let Some(later) = scheduled.replace(due) {
            self.cancel(later, timer);
        }
        self.set(due, timer);
    }

    /// Returns the pending timers, earliest first.
    pub fn iter(&self) -> impl Iterator<Item = Timer> {
        self.pending.iter().map(|(_, timer)| *timer)
    }

    /// Removes and returns the timers that are due at `now`.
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

    /// Returns the name of the timer that fired last, or `several` unless exactly one kind of timer fired.
    pub fn last(&self) -> String {
        let name = |timer: &Timer| format!("{timer:?}").split('(').next().unwrap_or_default().to_owned();
        let mut names: Vec<String> = self.last.iter().map(name).collect();
        names.sort_unstable();
        names.dedup();
        match names.len() {
            1 => names.remove(0),
            // Use one name for all combinations, because there are too many to distinguish.
            _ => "several".to_owned(),
        }
    }

    /// Returns the next wakeup time to request from the driver, if it is earlier than the one already
    /// requested.
    pub fn take_next_wakeup(&mut self) -> Option<Instant> {
        let next = self.pending.first().map(|(at, _)| *at)?;
        // A wakeup that comes early finds nothing due and is armed again, so only an earlier time must be
        // reported.
        if self.armed.is_some_and(|armed| armed <= next) {
            return None;
        }
        self.armed = Some(next);
        Some(next)
    }
}
