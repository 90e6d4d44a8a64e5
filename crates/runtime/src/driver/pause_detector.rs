//! Notices that the whole process has stood still: a paused container, or a virtual machine of which a snapshot was made.
//!
//! Often all nodes stand still together. When they go on, their connections have timed out, and are there again a moment later.
//! Until then every request would be refused. So the first ones for keys wait.

use std::time::Duration;

use tokio::time::Instant;

/// The loop turns several times a second, so such a pause has another cause.
const PAUSE: Duration = Duration::from_secs(2);
/// How long it takes to notice that connections have ended.
const NOTICED: Duration = Duration::from_millis(500);
/// How long requests wait for the other nodes at most.
const WAITS: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub(super) struct Standstill {
    turned: Instant,
    /// When the process went on.
    ended: Option<Instant>,
}

impl Standstill {
    pub(super) const fn new(now: Instant) -> Self {
        Self { turned: now, ended: None }
    }

    /// Call this at each turn of the loop. Returns whether requests should wait. `is_ready` says whether the other nodes can be
    /// reached.
    pub(super) fn turn(&mut self, now: Instant, is_ready: bool) -> bool {
        if now - std::mem::replace(&mut self.turned, now) > PAUSE {
            // If it happens again at once, nobody waits longer because of that.
            self.ended.get_or_insert(now);
        }
        let for_how_long = if is_ready { NOTICED } else { WAITS };
        self.ended = self.ended.filter(|ended| now - *ended < for_how_long);
        self.ended.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_wait_after_a_standstill_until_the_others_are_back() {
        let began = Instant::now();
        let at = |millis: u64| began + Duration::from_millis(millis);
        let mut still = Standstill::new(began);
        assert!(!still.turn(at(1_000), false), "who is alone for another reason refuses at once");
        // The others seem to be there, as nobody has noticed yet that they are not.
        assert!(still.turn(at(9_000), true) && still.turn(at(9_400), true) && still.turn(at(9_600), false));
        assert!(!still.turn(at(9_700), true));
        assert!(
            still.turn(at(20_000), false) && still.turn(at(21_500), false) && still.turn(at(22_900), false)
        );
        assert!(!still.turn(at(23_100), false));
    }
}
