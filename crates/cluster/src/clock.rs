//! Whether this node's clock is near those of its peers.
//!
//! A bucket that shows the last writer trusts clocks. A node whose clock runs an hour ahead would win every conflict for an
//! hour. Its peers refuse its stamps, but by then it has stored its own write, and a repair spreads that. So the node itself
//! must notice before it writes.
//!
//! Each hello carries its sender's clock. This node keeps the difference to its own *monotonic* time, so that a jump of its
//! own clock shows at once and not with the next hello. A delayed hello makes its sender look slow, never fast, so the
//! greatest of the last few differences counts. One peer with a wrong clock must not accuse the others, so the median
//! decides.

use std::collections::BTreeMap;

use gramme_base::planted;
use gramme_object::TimeBounds;
use gramme_ring::NodeId;
use gramme_step::Now;

/// How far off a clock may be, in microseconds: half of what a replica refuses.
const MAX_SKEW_US: i64 = 5_000_000;
/// How many hellos of each peer are compared.
const SAMPLES_PER_PEER: usize = 3;

/// The clocks that peers have reported.
#[derive(Debug)]
pub struct ClockMonitor {
    /// Whether there are no other members.
    is_alone: bool,
    peers: BTreeMap<NodeId, Samples>,
}

#[derive(Debug)]
struct Samples {
    /// The peer's clock less our monotonic time, in its last few hellos.
    last: [i64; SAMPLES_PER_PEER],
    /// The peer has been down since. Its next hello replaces all samples, as its clock may have changed.
    is_stale: bool,
}

impl ClockMonitor {
    pub(crate) const fn new(is_alone: bool) -> Self {
        Self { is_alone, peers: BTreeMap::new() }
    }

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

    /// A peer is down. Its samples still count: a node that is cut off must not fall back to its own clock.
    pub fn on_peer_down(&mut self, node: NodeId) {
        if let Some(samples) = self.peers.get_mut(&node) {
            samples.is_stale = true;
        }
    }

    /// Drops the samples of removed nodes. A node that is left alone needs no comparison.
    pub fn retain(&mut self, is_member: impl Fn(NodeId) -> bool, is_alone: bool) {
        self.peers.retain(|node, _| is_member(*node));
        self.is_alone |= is_alone;
    }

    /// The slowest of these nodes' clocks and ours, in milliseconds since 1970. `None` unless most of them have reported their
    /// clocks since this start. The clock of a node that is down is assumed to run on.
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

    /// Whether a peer has reported its clock since this start, or there are no peers.
    pub fn has_samples(&self) -> bool {
        self.is_alone || !self.peers.is_empty() || planted!(TrustClock)
    }

    /// By how many microseconds each peer's clock is ahead of ours.
    fn offsets(&self, now: Now) -> impl Iterator<Item = i64> {
        let ours = now.wall_clock_us.cast_signed().wrapping_sub(now.monotonic.0.cast_signed());
        let latest = self.peers.values().filter_map(|samples| samples.last.iter().max());
        latest.map(move |theirs| theirs.wrapping_sub(ours))
    }

    /// How far the median of the peers' clocks and `more` is ahead of ours, in microseconds. `None` if that is near.
    fn skewed_median(&self, now: Now, more: Option<i64>) -> Option<i64> {
        // Usually no clock is far off, and sorting is not needed.
        if !self.offsets(now).any(exceeds_max_skew) {
            return None;
        }
        let mut ahead: Vec<i64> = self.offsets(now).chain(more).collect();
        ahead.sort_unstable();
        // Of the two in the middle, the one that is nearer to our clock.
        let (lower, upper) = (ahead[(ahead.len() - 1) / 2], ahead[ahead.len() / 2]);
        let median = if lower.unsigned_abs() < upper.unsigned_abs() { lower } else { upper };
        exceeds_max_skew(median).then_some(median)
    }

    /// The earliest and the latest possible time, in milliseconds since 1970. They differ if our clock is far from that of the
    /// only peer that has reported one. Without any report, every time is possible.
    pub fn range(&self, now: Now) -> (u64, u64) {
        if !self.has_samples() {
            return (0, u64::MAX);
        }
        let ours = self.now_ms(now);
        let ahead = self.skew(now).filter(|_| self.peers.len() == 1).unwrap_or_default();
        let theirs = ours.saturating_add_signed(ahead / 1_000);
        (ours.min(theirs), ours.max(theirs))
    }

    /// This range and [`Self::now_ms`], as plain data.
    pub fn time(&self, now: Now) -> TimeBounds {
        if self.has_samples() && !self.offsets(now).any(exceeds_max_skew) {
            return TimeBounds::exact(now.wall_clock_us / 1_000);
        }
        let (earliest, latest) = self.range(now);
        TimeBounds { earliest, now: self.now_ms(now), latest }
    }

    /// By how much our clock is off, in microseconds, if that is far. A single peer is enough to doubt it.
    pub fn skew(&self, now: Now) -> Option<i64> {
        self.skewed_median(now, None)
    }

    /// The difference of a peer's clock to [`Self::now_ms`], in microseconds, if it is large.
    pub fn peer_skew(&self, node: NodeId, now: Now) -> Option<i64> {
        let latest = self.peers.get(&node).and_then(|samples| samples.last.iter().max())?;
        let theirs = now.monotonic.0.cast_signed().wrapping_add(*latest) / 1_000;
        let skew_us = theirs.wrapping_sub(self.now_ms(now).cast_signed()).wrapping_mul(1_000);
        exceeds_max_skew(skew_us).then_some(skew_us)
    }

    /// The time to use, in milliseconds since 1970: ours, unless it is far from that of most others. A single peer cannot
    /// overrule our clock.
    pub fn now_ms(&self, now: Now) -> u64 {
        now.wall_clock_us.saturating_add_signed(self.skewed_median(now, Some(0)).unwrap_or_default()) / 1_000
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
        assert_eq!(single_peer.now_ms(NOW), NOW.wall_clock_us / 1_000, "one peer is not enough to go by");
        assert_eq!(
            single_peer.range(NOW),
            (NOW.wall_clock_us / 1_000, (NOW.wall_clock_us + HOUR_US) / 1_000)
        );
        let behind = monitor_with(&[NOW.wall_clock_us - HOUR_US]);
        assert_eq!(
            behind.slowest_ms(std::iter::empty(), NOW),
            Some((NOW.wall_clock_us - HOUR_US) / 1_000),
            "it may be right"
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
        // Back with another clock, they are believed at once.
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
