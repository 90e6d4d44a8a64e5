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
use gramme_object::Time;
use gramme_ring::NodeId;
use gramme_step::Now;

/// How far off a clock may be, in microseconds: half of what a replica refuses.
const FAR: i64 = 5_000_000;
/// How many hellos of each peer are compared.
const SAMPLES: usize = 3;

/// The clocks that peers have reported.
#[derive(Debug)]
pub struct Clock {
    /// Whether there are no other members.
    is_alone: bool,
    peers: BTreeMap<NodeId, Samples>,
}

#[derive(Debug)]
struct Samples {
    /// The peer's clock less our monotonic time, in its last few hellos.
    last: [i64; SAMPLES],
    /// The peer has been down since. Its next hello replaces all samples, as its clock may have changed.
    is_stale: bool,
}

impl Clock {
    pub const fn new(is_alone: bool) -> Self {
        Self { is_alone, peers: BTreeMap::new() }
    }

    pub fn hear(&mut self, from: NodeId, wall: u64, now: Now) {
        let sample = wall.cast_signed().wrapping_sub(now.monotonic.0.cast_signed());
        let samples = self.peers.entry(from).or_insert(Samples { last: [sample; SAMPLES], is_stale: false });
        if std::mem::take(&mut samples.is_stale) {
            samples.last = [sample; SAMPLES];
        }
        samples.last.rotate_left(1);
        samples.last[SAMPLES - 1] = sample;
    }

    /// A peer is down. Its samples still count: a node that is cut off must not fall back to its own clock.
    pub fn note_down(&mut self, node: NodeId) {
        if let Some(samples) = self.peers.get_mut(&node) {
            samples.is_stale = true;
        }
    }

    /// Drops the samples of removed nodes. A node that is left alone needs no comparison.
    pub fn retain(&mut self, is_there: impl Fn(NodeId) -> bool, is_alone: bool) {
        self.peers.retain(|node, _| is_there(*node));
        self.is_alone |= is_alone;
    }

    /// The slowest of these nodes' clocks and ours, in milliseconds since 1970. `None` unless most of them have reported their
    /// clocks since this start. The clock of a node that is down is assumed to run on.
    pub fn slowest(&self, nodes: impl Iterator<Item = NodeId>, now: Now) -> Option<u64> {
        let latest = |node| self.peers.get(&node).and_then(|samples| samples.last.iter().max());
        let ours = now.wall.min(self.range(now).0 * 1_000);
        let (mut slowest, mut silent, mut heard) = (ours, 0, 1);
        for node in nodes {
            match latest(node) {
                Some(ahead) => {
                    slowest = slowest.min(now.monotonic.0.checked_add_signed(*ahead).unwrap_or_default());
                    heard += 1;
                }
                None => silent += 1,
            }
        }
        (heard > silent).then_some(slowest / 1_000)
    }

    /// Whether a peer has reported its clock since this start, or there are no peers.
    pub fn is_compared(&self) -> bool {
        self.is_alone || !self.peers.is_empty() || planted!(TrustClock)
    }

    /// By how many microseconds each peer's clock is ahead of ours.
    fn ahead(&self, now: Now) -> impl Iterator<Item = i64> {
        let ours = now.wall.cast_signed().wrapping_sub(now.monotonic.0.cast_signed());
        let latest = self.peers.values().filter_map(|samples| samples.last.iter().max());
        latest.map(move |theirs| theirs.wrapping_sub(ours))
    }

    /// How far the median of the peers' clocks and `more` is ahead of ours, in microseconds. `None` if that is near.
    fn far_median(&self, now: Now, more: Option<i64>) -> Option<i64> {
        // Usually no clock is far off, and sorting is not needed.
        if !self.ahead(now).any(is_far) {
            return None;
        }
        let mut ahead: Vec<i64> = self.ahead(now).chain(more).collect();
        ahead.sort_unstable();
        // Of the two in the middle, the one that is nearer to our clock.
        let (lower, upper) = (ahead[(ahead.len() - 1) / 2], ahead[ahead.len() / 2]);
        let median = if lower.unsigned_abs() < upper.unsigned_abs() { lower } else { upper };
        is_far(median).then_some(median)
    }

    /// The earliest and the latest possible time, in milliseconds since 1970. They differ if our clock is far from that of the
    /// only peer that has reported one. Without any report, every time is possible.
    pub fn range(&self, now: Now) -> (u64, u64) {
        if !self.is_compared() {
            return (0, u64::MAX);
        }
        let ours = self.millis(now);
        let ahead = self.is_off(now).filter(|_| self.peers.len() == 1).unwrap_or_default();
        let theirs = ours.saturating_add_signed(ahead / 1_000);
        (ours.min(theirs), ours.max(theirs))
    }

    /// This range and [`Self::millis`], as plain data.
    pub fn time(&self, now: Now) -> Time {
        if self.is_compared() && !self.ahead(now).any(is_far) {
            return Time::at(now.wall / 1_000);
        }
        let (earliest, latest) = self.range(now);
        Time { earliest, now: self.millis(now), latest }
    }

    /// By how much our clock is off, in microseconds, if that is far. A single peer is enough to doubt it.
    pub fn is_off(&self, now: Now) -> Option<i64> {
        self.far_median(now, None)
    }

    /// The difference of a peer's clock to [`Self::millis`], in microseconds, if it is large.
    pub fn is_off_at(&self, node: NodeId, now: Now) -> Option<i64> {
        let latest = self.peers.get(&node).and_then(|samples| samples.last.iter().max())?;
        let theirs = now.monotonic.0.cast_signed().wrapping_add(*latest) / 1_000;
        let off = theirs.wrapping_sub(self.millis(now).cast_signed()).wrapping_mul(1_000);
        is_far(off).then_some(off)
    }

    /// The time to use, in milliseconds since 1970: ours, unless it is far from that of most others. A single peer cannot
    /// overrule our clock.
    pub fn millis(&self, now: Now) -> u64 {
        now.wall.saturating_add_signed(self.far_median(now, Some(0)).unwrap_or_default()) / 1_000
    }
}

fn is_far(ahead: i64) -> bool {
    ahead.unsigned_abs() > FAR.unsigned_abs() && !planted!(TrustClock)
}

#[cfg(test)]
mod tests {
    use gramme_step::Instant;

    use super::*;

    const HOUR: u64 = 3_600_000_000;
    const NOW: Now = Now { monotonic: Instant(7_000_000), wall: 100 * HOUR };

    fn heard(walls: &[u64]) -> Clock {
        let mut clock = Clock::new(false);
        for (node, wall) in (1..).zip(walls) {
            clock.hear(NodeId(node), *wall, NOW);
        }
        clock
    }

    #[test]
    fn clock_is_judged_by_the_median_of_peers() {
        assert_eq!(heard(&[]).is_off(NOW), None);
        let one = heard(&[NOW.wall + HOUR, NOW.wall]);
        assert_eq!(one.is_off(NOW), None);
        assert_eq!([1, 2].map(|node| one.is_off_at(NodeId(node), NOW)), [Some(HOUR.cast_signed()), None]);
        assert_eq!(heard(&[NOW.wall - HOUR, NOW.wall]).is_off(NOW), None);
        let fast = heard(&[NOW.wall - HOUR, NOW.wall - HOUR + 9]);
        assert!(fast.is_off(NOW).is_some_and(|ahead| ahead < -(HOUR.cast_signed() - 10)));
        assert!(fast.millis(NOW).abs_diff((NOW.wall - HOUR) / 1_000) < 2);
        let doubted = heard(&[NOW.wall + HOUR]);
        assert!(doubted.is_off(NOW).is_some());
        assert_eq!(doubted.millis(NOW), NOW.wall / 1_000, "one peer is not enough to go by");
        assert_eq!(doubted.range(NOW), (NOW.wall / 1_000, (NOW.wall + HOUR) / 1_000));
        let behind = heard(&[NOW.wall - HOUR]);
        assert_eq!(
            behind.slowest(std::iter::empty(), NOW),
            Some((NOW.wall - HOUR) / 1_000),
            "it may be right"
        );
        assert_eq!(heard(&[]).slowest(std::iter::empty(), NOW), Some(0));
        assert_eq!(Clock::new(true).slowest(std::iter::empty(), NOW), Some(NOW.wall / 1_000));
        assert_eq!(heard(&[NOW.wall + HOUR, NOW.wall]).range(NOW), (NOW.wall / 1_000, NOW.wall / 1_000));
    }

    #[test]
    fn isolated_node_still_distrusts_its_clock() {
        let mut clock = heard(&[NOW.wall - HOUR, NOW.wall - HOUR]);
        [1, 2].into_iter().for_each(|node| clock.note_down(NodeId(node)));
        assert!(clock.is_off(NOW).is_some() && clock.is_compared() && !heard(&[]).is_compared());
        // Back with another clock, they are believed at once.
        [1, 2].into_iter().for_each(|node| clock.hear(NodeId(node), NOW.wall, NOW));
        assert_eq!(clock.is_off(NOW), None);
    }

    #[test]
    fn own_clock_jump_is_detected_before_the_next_hello() {
        let clock = heard(&[NOW.wall, NOW.wall]);
        let later = Now { monotonic: NOW.monotonic + 1_000_000, wall: NOW.wall + 1_000_000 };
        assert_eq!(clock.is_off(later), None);
        assert_eq!(clock.is_off(Now { wall: later.wall + HOUR, ..later }), Some(-HOUR.cast_signed()));
    }

    #[test]
    fn two_delayed_hellos_do_not_discredit_the_clock() {
        let mut clock = heard(&[NOW.wall]);
        clock.hear(NodeId(1), NOW.wall - HOUR, NOW);
        clock.hear(NodeId(1), NOW.wall - HOUR, NOW);
        assert_eq!(clock.is_off(NOW), None);
        clock.hear(NodeId(1), NOW.wall - HOUR, NOW);
        assert!(clock.is_off(NOW).is_some());
    }
}
