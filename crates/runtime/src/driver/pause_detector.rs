//! Notices that the whole process has stood still: a paused container, or a virtual machine of which a snapshot was made.
//!
//! Often all nodes stand still together. When they go on, their connections have timed out, and are there again a moment later.
//! Until then every request would be refused. So the first ones for keys wait.

use std::time::Duration;

use tokio::time::Instant;

/// The loop turns several times a second, so such a pause has another cause.
const PAUSE_THRESHOLD: Duration = Duration::from_secs(2);
/// How long it takes to notice that connections have ended.
const DISCONNECT_DETECTION_DELAY: Duration = Duration::from_millis(500);
/// How long requests wait for the other nodes at most.
const MAX_REQUEST_DEFERRAL: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub(super) struct PauseDetector {
    last_tick: Instant,
    /// When the process went on.
    resumed_at: Option<Instant>,
}

impl PauseDetector {
    pub(super) const fn new(now: Instant) -> Self {
        Self { last_tick: now, resumed_at: None }
    }

    /// Call this at each turn of the loop. Returns whether requests should wait. `is_ready` says whether the other nodes can be
    /// reached.
    pub(super) fn tick(&mut self, now: Instant, is_ready: bool) -> bool {
        if now - std::mem::replace(&mut self.last_tick, now) > PAUSE_THRESHOLD {
            // If it happens again at once, nobody waits longer because of that.
            self.resumed_at.get_or_insert(now);
        }
        let deferral = if is_ready { DISCONNECT_DETECTION_DELAY } else { MAX_REQUEST_DEFERRAL };
        self.resumed_at = self.resumed_at.filter(|resumed_at| now - *resumed_at < deferral);
        self.resumed_at.is_some()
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
        assert!(!detector.tick(at(1_000), false), "who is alone for another reason refuses at once");
        // The others seem to be there, as nobody has noticed yet that they are not.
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
