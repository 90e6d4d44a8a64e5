//! Detects that the whole process was paused, as in a frozen container or during a virtual machine snapshot.
//!
//! Often all nodes are paused together. When they resume, their connections have timed out and are
//! reestablished a moment later. Until then every request would be rejected, so the first requests for keys
//! are deferred instead.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::Instant;

/// The gap between event loop iterations that indicates a process pause. The loop normally runs several times
/// per second.
const PAUSE_THRESHOLD: Duration = Duration::from_secs(2);
/// The time allowed for detecting closed connections after the process resumes from a pause, during which
/// client requests are deferred.
const DISCONNECT_DETECTION_DELAY: Duration = Duration::from_millis(500);
/// The maximum time for which requests wait for other nodes to reconnect after a pause.
const MAX_REQUEST_DEFERRAL: Duration = Duration::from_secs(3);

/// Decides whether an event loop defers requests, because the process has just resumed from a pause.
#[derive(Debug)]
pub struct PauseDetector {
    last_tick: Instant,
    /// The time at which the process resumed from a pause, while requests are deferred.
    resumed_at: Option<Instant>,
}

impl PauseDetector {
    /// Creates a detector whose first iteration is at `now`.
    pub const fn new(now: Instant) -> Self {
        Self { last_tick: now, resumed_at: None }
    }

    /// Records an iteration of the event loop to detect that the whole process was paused, as in a frozen
    /// container. Returns `true` if requests should be deferred.
    ///
    /// `is_ready` indicates whether the other nodes are reachable.
    pub fn tick(&mut self, now: Instant, is_ready: bool) -> bool {
        if now - std::mem::replace(&mut self.last_tick, now) > PAUSE_THRESHOLD {
            // A second pause immediately afterward does not extend the deferral.
            self.resumed_at.get_or_insert(now);
        }
        let deferral = if is_ready { DISCONNECT_DETECTION_DELAY } else { MAX_REQUEST_DEFERRAL };
        self.resumed_at = self.resumed_at.filter(|resumed_at| now - *resumed_at < deferral);
        self.resumed_at.is_some()
    }
}

/// Tells the tasks that serve clients whether the process has just resumed from a pause.
///
/// Those tasks may resume before the event loop does. The event loop therefore does not announce a pause,
/// but keeps renewing a lease that expires during one.
#[derive(Debug)]
pub struct PauseSignal {
    created_at: Instant,
    /// The time at which the lease expires, in milliseconds since `created_at`.
    expires_at_ms: AtomicU64,
}

impl PauseSignal {
    /// Creates a signal that reports no pause until it is first renewed.
    pub const fn new(now: Instant) -> Self {
        Self { created_at: now, expires_at_ms: AtomicU64::new(u64::MAX) }
    }

    /// Records that the event loop is running, and is not deferring requests.
    pub fn renew(&self, now: Instant) {
        let expires_at = now + PAUSE_THRESHOLD - self.created_at;
        self.expires_at_ms.store(expires_at.as_millis() as u64, Ordering::Relaxed);
    }

    /// Returns `true` from the end of a pause until the event loop stops deferring requests.
    pub(crate) fn is_resuming(&self) -> bool {
        self.created_at.elapsed().as_millis() as u64 > self.expires_at_ms.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_deferred_after_pause_until_peers_reconnect() {
        let started_at = Instant::now();
        let at = |millis: u64| started_at + Duration::from_millis(millis);
        let mut detector = PauseDetector::new(started_at);
        assert!(!detector.tick(at(1_000), false), "requests are not deferred without a pause");
        // The peers appear reachable, because the closed connections have not been detected yet.
        assert!(
            detector.tick(at(9_000), true)
                && detector.tick(at(9_400), true)
                && detector.tick(at(9_600), false)
        );
        assert!(!detector.tick(at(9_700), true));
        assert!(
            detector.tick(at(20_000), false)
                && detector.tick(at(21_500), false)
                && detector.tick(at(22_900), false)
        );
        assert!(!detector.tick(at(23_100), false));
    }
}
