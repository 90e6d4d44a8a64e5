//! Detects clock skew between this node and its peers.
//!
//! Last-write-wins buckets depend on clocks. A node whose clock is an hour ahead would win every conflict for
//! an hour. Its peers reject its timestamps, but by then it has stored its own write, and repair would spread
//! that write. The node must therefore detect the skew itself before it writes.
//!
//! Each heartbeat carries the sender's wall clock. This node stores the offset from its own *monotonic*
//! clock, so a jump of the local wall clock is detected immediately instead of at the next heartbeat. A
//! delayed heartbeat makes its sender look slow, never fast, so the greatest of the last few offsets is used.
//! Skew is measured against the median of the peers, so that one peer with a wrong clock does not cause
//! healthy nodes to report skew.

use std::collections::BTreeMap;

use gramme_base::planted;
use gramme_object::TimeBounds;
use gramme_ring::NodeId;
use gramme_step::Now;

/// The maximum tolerated clock skew, in microseconds. This is half the skew at which replicas reject a
/// timestamp.
const MAX_SKEW_US: i64 = 5_000_000;
/// The number of recent clock samples kept for each peer.
const SAMPLES_PER_PEER: usize = 3;

/// Tracks the wall clocks reported by peers to detect clock skew.
#[derive(Debug)]
pub struct ClockMonitor {
    /// Whether this node is the only member of the cluster.
    is_alone: bool,
    peers: BTreeMap<NodeId, Samples>,
}

#[derive(Debug)]
struct Samples {
    /// The peer's wall clock minus the local monotonic clock, in microseconds, for its most recent
    /// heartbeats.
    last: [i64; SAMPLES_PER_PEER],
    /// Whether the peer has been down since its clock was last sampled. If so, its next heartbeat replaces
    /// all samples, because its clock may have changed.
    is_stale: bool,
}

impl ClockMonitor {
    pub(crate) const fn new(is_alone: bool) -> Self {
        Self { is_alone, peers: BTreeMap::new() }
    }

    /// Records the wall clock time reported in a peer's heartbeat.
    pub fn record_sample(&mut self, from: NodeId, wall_clock_us: u64, now: Now) {
        let sample = wall_clock_us.cast_signed().wrapping_sub(now.monotonic.0.cast_signed());
        let samples =
            self.peers.entry(from).or_insert(Samples { last: [sample; SAMPLES_PER_PEER], is_stale: false });
        if std::mem::take(&mut samples.is_stale) {
            samples.last = [sample; SAMPLES_PER_PEER];
        }
        samples.last.rotate_left(1);
        samples.last[SAMPLES_PER_PEER - 1] = sample;
    }

    /// Marks the clock samples of an unreachable peer as stale.
    ///
    /// The samples remain in use, because an isolated node must not fall back to trusting its own clock.
    pub fn on_peer_down(&mut self, node: NodeId) {
        if let Some(samples) = self.peers.get_mut(&node) {
            samples.is_stale = true;
        }
    }

    /// Drops the clock samples of removed nodes.
    ///
    /// If `is_alone` is set, this node is the only member and trusts its own clock.
    pub fn retain(&mut self, is_member: impl Fn(NodeId) -> bool, is_alone: bool) {
        self.peers.retain(|node, _| is_member(*node));
        self.is_alone |= is_alone;
    }

    /// Returns the earliest clock reading among `nodes` and this node, as Unix time in milliseconds, or
    /// `None` unless a majority has reported.
    ///
    /// Returns `None` unless a majority of these nodes, counting this one, have reported their clocks during
    /// this run. The clock of an unreachable node is extrapolated from its last samples.
    pub fn slowest_ms(&self, nodes: impl Iterator<Item = NodeId>, now: Now) -> Option<u64> {
        let latest = |node| self.peers.get(&node).and_then(|samples| samples.last.iter().max());
        let ours = now.wall_clock_us.min(self.range(now).0 * 1_000);
        let (mut slowest, mut unreported, mut reported) = (ours, 0, 1);
        for node in nodes {
            match latest(node) {
                Some(ahead) => {
                    slowest = slowest.min(now.monotonic.0.checked_add_signed(*ahead).unwrap_or_default());
                    reported += 1;
                }
                None => unreported += 1,
            }
        }
        (reported > unreported).then_some(slowest / 1_000)
    }

    /// Returns a lower bound on the current reading of a peer's wall clock, as Unix time in milliseconds, or
    /// `None` if the peer has not reported its clock.
    pub fn peer_ms(&self, node: NodeId, now: Now) -> Option<u64> {
        let latest = self.peers.get(&node)?.last.iter().max()?;
        Some(now.monotonic.0.checked_add_signed(*latest)? / 1_000)
    }

    /// Returns `true` if a peer has reported its clock since this node started, or if there are no peers.
    pub fn has_samples(&self) -> bool {
        self.is_alone || !self.peers.is_empty() || planted!(TrustClock)
    }

    /// Returns how far each peer's clock is ahead of the local clock, in microseconds.
    fn offsets(&self, now: Now) -> impl Iterator<Item = i64> {
        let ours = now.wall_clock_us.cast_signed().wrapping_sub(now.monotonic.0.cast_signed());
        let latest = self.peers.values().filter_map(|samples| samples.last.iter().max());
        latest.map(move |theirs| theirs.wrapping_sub(ours))
    }

    /// Returns the median of the peers' clock offsets and the extra offset `more`, in microseconds, or `None`
    /// if the median is within the tolerated skew.
    fn skewed_median(&self, now: Now, more: Option<i64>) -> Option<i64> {
        // Fast path: avoid sorting if no clock is skewed.
        if !self.offsets(now).any(exceeds_max_skew) {
            return None;
        }
        let mut ahead: Vec<i64> = self.offsets(now).chain(more).collect();
        ahead.sort_unstable();
        // Of the two middle values, use the one closer to the local clock.
        let (lower, upper) = (ahead[(ahead.len() - 1) / 2], ahead[ahead.len() / 2]);
        let median = if lower.unsigned_abs() < upper.unsigned_abs() { lower } else { upper };
        exceeds_max_skew(median).then_some(median)
    }

    /// Returns lower and upper bounds on the current time that allow for clock skew, as Unix time in
    /// milliseconds.
    ///
    /// The bounds differ if exactly one peer has reported its clock and the local clock is skewed against it.
    /// If there are peers but none has reported, the range is unbounded.
    pub fn range(&self, now: Now) -> (u64, u64) {
        if !self.has_samples() {
            return (0, u64::MAX);
        }
        let ours = self.now_ms(now);
        let ahead = self.skew(now).filter(|_| self.peers.len() == 1).unwrap_or_default();
        let theirs = ours.saturating_add_signed(ahead / 1_000);
        (ours.min(theirs), ours.max(theirs))
    }

    /// Returns the skew-corrected current time together with its lower and upper bounds, as Unix time in
    /// milliseconds.
    pub fn time(&self, now: Now) -> TimeBounds {
        if self.has_samples() && !self.offsets(now).any(exceeds_max_skew) {
            return TimeBounds::exact(now.wall_clock_us / 1_000);
        }
        let (earliest, latest) = self.range(now);
        TimeBounds { earliest, now: self.now_ms(now), latest }
    }

    /// Returns the offset of the peers' median clock from the local clock, in microseconds, if it exceeds the
    /// tolerated skew.
    ///
    /// A single peer is enough to report skew.
    pub fn skew(&self, now: Now) -> Option<i64> {
        self.skewed_median(now, None)
    }

    /// Returns the offset of a peer's clock from this node's skew-corrected time, in microseconds, if it
    /// exceeds the tolerated skew.
    pub fn peer_skew(&self, node: NodeId, now: Now) -> Option<i64> {
        let latest = self.peers.get(&node).and_then(|samples| samples.last.iter().max())?;
        let theirs = now.monotonic.0.cast_signed().wrapping_add(*latest) / 1_000;
        let skew_us = theirs.wrapping_sub(self.now_ms(now).cast_signed()).wrapping_mul(1_000);
        exceeds_max_skew(skew_us).then_some(skew_us)
    }

    /// Returns the current Unix time in milliseconds, corrected if the local clock is skewed against most
    /// other nodes.
    ///
    /// A single peer cannot override the local clock.
    pub fn now_ms(&self, now: Now) -> u64 {
        self.now_us(now) / 1_000
    }

    /// Returns the same time as [`now_ms`](Self::now_ms), in microseconds.
    pub fn now_us(&self, now: Now) -> u64 {
        now.wall_clock_us.saturating_add_signed(self.skewed_median(now, Some(0)).unwrap_or_default())
    }
}

fn exceeds_max_skew(ahead: i64) -> bool {
    ahead.unsigned_abs() > MAX_SKEW_US.unsigned_abs() && !planted!(TrustClock)
}

#[cfg(test)]
mod tests {
    use gramme_step::Instant;

    use super::*;

    const HOUR_US: u64 = 3_600_000_000;
    const NOW: Now = Now { monotonic: Instant(7_000_000), wall_clock_us: 100 * HOUR_US };

    fn monitor_with(walls: &[u64]) -> ClockMonitor {
        let mut clock = ClockMonitor::new(false);
        for (node, wall_clock_us) in (1..).zip(walls) {
            clock.record_sample(NodeId(node), *wall_clock_us, NOW);
        }
        clock
    }

    #[test]
    fn skew_is_measured_against_peer_median() {
        assert_eq!(monitor_with(&[]).skew(NOW), None);
        let one = monitor_with(&[NOW.wall_clock_us + HOUR_US, NOW.wall_clock_us]);
        assert_eq!(one.skew(NOW), None);
        assert_eq!([1, 2].map(|node| one.peer_skew(NodeId(node), NOW)), [Some(HOUR_US.cast_signed()), None]);
        assert_eq!(monitor_with(&[NOW.wall_clock_us - HOUR_US, NOW.wall_clock_us]).skew(NOW), None);
        let fast = monitor_with(&[NOW.wall_clock_us - HOUR_US, NOW.wall_clock_us - HOUR_US + 9]);
        assert!(fast.skew(NOW).is_some_and(|ahead| ahead < -(HOUR_US.cast_signed() - 10)));
        assert!(fast.now_ms(NOW).abs_diff((NOW.wall_clock_us - HOUR_US) / 1_000) < 2);
        let single_peer = monitor_with(&[NOW.wall_clock_us + HOUR_US]);
        assert!(single_peer.skew(NOW).is_some());
        assert_eq!(
            single_peer.now_ms(NOW),
            NOW.wall_clock_us / 1_000,
            "a single peer cannot override the local clock"
        );
        assert_eq!(
            single_peer.range(NOW),
            (NOW.wall_clock_us / 1_000, (NOW.wall_clock_us + HOUR_US) / 1_000)
        );
        let behind = monitor_with(&[NOW.wall_clock_us - HOUR_US]);
        assert_eq!(
            behind.slowest_ms(std::iter::empty(), NOW),
            Some((NOW.wall_clock_us - HOUR_US) / 1_000),
            "the peer's clock may be the correct one"
        );
        assert_eq!(monitor_with(&[]).slowest_ms(std::iter::empty(), NOW), Some(0));
        assert_eq!(
            ClockMonitor::new(true).slowest_ms(std::iter::empty(), NOW),
            Some(NOW.wall_clock_us / 1_000)
        );
        assert_eq!(
            monitor_with(&[NOW.wall_clock_us + HOUR_US, NOW.wall_clock_us]).range(NOW),
            (NOW.wall_clock_us / 1_000, NOW.wall_clock_us / 1_000)
        );
    }

    #[test]
    fn isolated_node_still_reports_clock_skew() {
        let mut clock = monitor_with(&[NOW.wall_clock_us - HOUR_US, NOW.wall_clock_us - HOUR_US]);
        [1, 2].into_iter().for_each(|node| clock.on_peer_down(NodeId(node)));
        assert!(clock.skew(NOW).is_some() && clock.has_samples() && !monitor_with(&[]).has_samples());
        // When the peers reconnect with different clocks, the new samples apply immediately.
        [1, 2].into_iter().for_each(|node| clock.record_sample(NodeId(node), NOW.wall_clock_us, NOW));
        assert_eq!(clock.skew(NOW), None);
    }

    #[test]
    fn local_clock_jump_is_detected_before_next_heartbeat() {
        let clock = monitor_with(&[NOW.wall_clock_us, NOW.wall_clock_us]);
        let later =
            Now { monotonic: NOW.monotonic + 1_000_000, wall_clock_us: NOW.wall_clock_us + 1_000_000 };
        assert_eq!(clock.skew(later), None);
        assert_eq!(
            clock.skew(Now { wall_clock_us: later.wall_clock_us + HOUR_US, ..later }),
            Some(-HOUR_US.cast_signed())
        );
    }

    #[test]
    fn two_delayed_heartbeats_do_not_report_skew() {
        let mut clock = monitor_with(&[NOW.wall_clock_us]);
        clock.record_sample(NodeId(1), NOW.wall_clock_us - HOUR_US, NOW);
        clock.record_sample(NodeId(1), NOW.wall_clock_us - HOUR_US, NOW);
        assert_eq!(clock.skew(NOW), None);
        clock.record_sample(NodeId(1), NOW.wall_clock_us - HOUR_US, NOW);
        assert!(clock.skew(NOW).is_some());
    }
}
