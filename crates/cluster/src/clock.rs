//! Detects clock skew between this node and its peers.
//!
//! Last-write-wins buckets depend on clocks. A node whose clock is an hour ahead would win every conflict for
//! an hour. Its peers reject its timestamps, but by then it has stored its own write, and repair would spread
//! that write. The node must therefore detect the skew itself before it writes.
//!
//! Each heartbeat carries the sender's wall clock, but a delayed heartbeat looks like one from a slow clock.
//! A heartbeat therefore also echoes the recipient's monotonic time, which bounds its age. As in NTP, a sample
//! is an interval whose width is the round trip. The *offset* of a clock is its distance from that interval,
//! so delay can hide an offset but cannot cause one.
//!
//! Samples advance with the local *monotonic* clock, so a jump of the local wall clock is detected immediately.
//! They remain in use while a peer is unreachable, because an isolated node must not trust its own clock.
//! Skew is measured against the median of the peers, so that one peer with a wrong clock does not cause
//! healthy nodes to report skew.
//!
//! A node that restarts during a network partition has no samples. It serves requests by its own clock, unless
//! that clock precedes the last stored time. Purges and tombstone GC still wait for samples.

use std::collections::BTreeMap;

use gramme_api::ClusterTime;
use gramme_base::{DecodeError, planted};
use gramme_object::TimeBounds;
use gramme_ring::NodeId;
use gramme_step::{BatchOp, Instant, MetaRecords, Now, RecordKind};

/// The on-disk record kind for a recent Unix time in milliseconds.
const STORED_TIME: RecordKind<u64> = RecordKind::new("clock");
/// The age at which the stored time is outdated, in milliseconds.
const STORED_TIME_MAX_AGE_MS: u64 = 10_000;

/// The longest round trip that yields a sample, in microseconds. A longer one could hide a skew at which
/// replicas reject this node's timestamps.
const MAX_ROUND_TRIP_US: u64 = Now::MAX_SKEW_US;
/// The offset up to which clocks count as synchronized, in microseconds.
const SYNCHRONIZED_US: i64 = 10_000;

/// Returns the maximum amount by which two clocks drift apart in `elapsed_us`. NTP changes the rate of each by
/// up to 0.05%.
pub(crate) const fn max_drift_us(elapsed_us: u64) -> u64 {
    elapsed_us / 1_000
}

/// Tracks the wall clocks reported by peers to detect clock skew.
#[derive(Debug)]
pub struct ClockMonitor {
    /// Whether this node is the only member of the cluster.
    is_alone: bool,
    peers: BTreeMap<NodeId, Sample>,
    /// Whether this node has stopped waiting for a first response from a peer.
    is_isolated: bool,
    /// The value of [`STORED_TIME`].
    stored_ms: u64,
}

/// Bounds on a peer's wall clock at the local time `at`, as Unix time in microseconds.
#[derive(Clone, Copy, Debug)]
struct Sample {
    at: Instant,
    earliest_us: u64,
    latest_us: u64,
}

impl Sample {
    /// Returns the bounds at another local time.
    const fn extrapolate(self, at: Instant) -> Self {
        let elapsed_us = at.0.wrapping_sub(self.at.0).cast_signed();
        Self {
            at,
            earliest_us: self.earliest_us.saturating_add_signed(elapsed_us),
            latest_us: self.latest_us.saturating_add_signed(elapsed_us),
        }
    }

    /// Intersects this sample with an older one, so that a delayed heartbeat does not reduce the precision.
    ///
    /// If the two are disjoint, a clock has jumped, and only this sample counts.
    fn narrow(self, older: Self) -> Self {
        let drift_us = max_drift_us(self.at.since(older.at));
        let older = older.extrapolate(self.at);
        let earliest_us = self.earliest_us.max(older.earliest_us.saturating_sub(drift_us));
        let latest_us = self.latest_us.min(older.latest_us.saturating_add(drift_us));
        if earliest_us <= latest_us { Self { earliest_us, latest_us, ..self } } else { self }
    }

    /// Returns the offset of the peer's clock from `now` in microseconds, which is positive if the peer is ahead.
    fn offset(self, now: Now) -> i64 {
        let Self { earliest_us, latest_us, .. } = self.extrapolate(now.monotonic);
        now.wall_clock_us.clamp(earliest_us, latest_us).wrapping_sub(now.wall_clock_us).cast_signed()
    }
}

impl ClockMonitor {
    pub(crate) const fn new(is_alone: bool) -> Self {
        Self { is_alone, peers: BTreeMap::new(), is_isolated: false, stored_ms: 0 }
    }

    /// Loads the time that an earlier run has stored, or else uses that run's boot time.
    pub fn load_stored_time(&mut self, meta: &MetaRecords, last_boot_us: u64) -> Result<(), DecodeError> {
        self.stored_ms = STORED_TIME.find(meta)?.unwrap_or(last_boot_us / 1_000);
        Ok(())
    }

    /// Returns the row that stores the current time, or `None` without samples. If an unchecked clock were stored
    /// while it is ahead, it would not be trusted after its correction.
    pub fn store_time(&mut self, now: Now) -> Option<BatchOp> {
        if !self.has_samples() {
            return None;
        }
        self.stored_ms = self.time(now).earliest;
        Some(STORED_TIME.row(&self.stored_ms))
    }

    /// Returns `true` if the time should be stored again.
    pub fn is_stored_time_outdated(&self, now: Now) -> bool {
        self.time(now).earliest.abs_diff(self.stored_ms) >= STORED_TIME_MAX_AGE_MS
    }

    /// Sets whether this node serves requests although no peer has responded since it started.
    pub const fn set_isolated(&mut self, is_isolated: bool) {
        self.is_isolated = is_isolated;
    }

    /// Returns `true` if requests use the local clock even without samples.
    pub const fn is_trusted(&self, now: Now) -> bool {
        self.is_isolated && now.wall_clock_us / 1_000 >= self.stored_ms
    }

    /// Returns `true` if the clock would be [trusted](Self::is_trusted), but precedes the last stored time.
    pub const fn has_gone_back(&self, now: Now) -> bool {
        self.is_isolated && !self.is_trusted(now)
    }

    /// Records that a peer's wall clock showed `wall_clock_us` between the local times `not_before` and `now`.
    pub fn record_sample(&mut self, from: NodeId, wall_clock_us: u64, not_before: Instant, now: Instant) {
        let round_trip_us = now.since(not_before);
        if round_trip_us > MAX_ROUND_TRIP_US {
            return;
        }
        let latest_us = wall_clock_us.saturating_add(round_trip_us);
        let sample = Sample { at: now, earliest_us: wall_clock_us, latest_us };
        self.peers.entry(from).and_modify(|known| *known = sample.narrow(*known)).or_insert(sample);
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
        let ours = (now.wall_clock_us / 1_000).min(self.range(now).0);
        let mut slowest = ours;
        let mut unreported = 0;
        let mut reported = 1;
        for node in nodes {
            match self.peer_ms(node, now) {
                Some(theirs) => {
                    slowest = slowest.min(theirs);
                    reported += 1;
                }
                None => unreported += 1,
            }
        }
        (reported > unreported).then_some(slowest)
    }

    /// Returns a lower bound on the current reading of a peer's wall clock, as Unix time in milliseconds, or
    /// `None` if the peer has not reported its clock.
    pub fn peer_ms(&self, node: NodeId, now: Now) -> Option<u64> {
        Some(self.peers.get(&node)?.extrapolate(now.monotonic).earliest_us / 1_000)
    }

    /// Returns `true` if a peer has reported its clock since this node started, or if there are no peers.
    pub fn has_samples(&self) -> bool {
        self.is_alone || !self.peers.is_empty() || planted!(TrustClock)
    }

    /// Returns how far each peer's clock is ahead of the local clock, in microseconds.
    fn offsets(&self, now: Now) -> impl Iterator<Item = i64> {
        self.peers.values().map(move |sample| sample.offset(now))
    }

    /// Returns the median of the peers' clock offsets and the extra offset `more`, in microseconds, or `None`
    /// if the median is within the tolerated skew.
    fn skewed_median(&self, now: Now, more: Option<i64>) -> Option<i64> {
        // Fast path: avoid sorting if no clock is skewed.
        if !self.offsets(now).any(exceeds_max_skew) {
            return None;
        }
        self.median(now, more).filter(|median| exceeds_max_skew(*median))
    }

    /// Returns the median of the peers' clock offsets and the extra offset `more`, in microseconds.
    fn median(&self, now: Now, more: Option<i64>) -> Option<i64> {
        let mut ahead: Vec<i64> = self.offsets(now).chain(more).collect();
        ahead.sort_unstable();
        // Of the two middle values, use the one closer to the local clock.
        let lower = ahead[ahead.len().checked_sub(1)? / 2];
        let upper = ahead[ahead.len() / 2];
        Some(if lower.unsigned_abs() < upper.unsigned_abs() { lower } else { upper })
    }

    /// Returns the offset of the local clock from the median of the peers in microseconds, or `None` without
    /// samples. It is positive if the local clock is ahead.
    pub fn local_offset(&self, now: Now) -> Option<i64> {
        self.median(now, None).map(i64::saturating_neg)
    }

    /// Returns the offset of a peer's clock from the median of all nodes in microseconds, or `None` without a
    /// sample. It is positive if the peer is ahead.
    pub fn peer_offset(&self, node: NodeId, now: Now) -> Option<i64> {
        let wall_clock_us = now.wall_clock_us.saturating_add_signed(self.median(now, Some(0))?);
        Some(self.peers.get(&node)?.offset(Now { wall_clock_us, ..now }))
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
    /// milliseconds. Unlike [`Self::range`], the result relies on a [trusted](Self::is_trusted) clock.
    pub fn time(&self, now: Now) -> TimeBounds {
        if (self.has_samples() || self.is_trusted(now)) && !self.offsets(now).any(exceeds_max_skew) {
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

    /// Returns the result of [`Self::now_ms`], unless the clock is skewed and no majority corrects it.
    pub fn cluster_time(&self, now: Now) -> ClusterTime {
        match self.skew(now) {
            Some(skew_us) if self.skewed_median(now, Some(0)).is_none() => ClusterTime::Disputed {
                earliest_ms: now.wall_clock_us.saturating_add_signed(skew_us.min(0)) / 1_000,
            },
            _ => ClusterTime::Agreed { unix_ms: self.now_ms(now) },
        }
    }

    /// Returns the offset of a peer's clock from this node's skew-corrected time, in microseconds, if it
    /// exceeds the tolerated skew.
    pub fn peer_skew(&self, node: NodeId, now: Now) -> Option<i64> {
        let skew_us = self.peers.get(&node)?.offset(Now { wall_clock_us: self.now_us(now), ..now });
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

    /// Returns the time for the timestamps of new writes, in Unix microseconds.
    ///
    /// The time follows the clocks that are ahead, as far as a majority of all nodes has reached. In a tie, the other
    /// half may be wrong, and a write with its time would treat live keys as expired.
    pub fn write_time_us(&self, now: Now) -> u64 {
        self.time_reached_by(self.peers.len().div_ceil(2) + 1, self.offsets(now), now)
    }

    /// Returns the time at which the TTLs of new writes start, in Unix milliseconds.
    ///
    /// In a tie, this is the later clock. It is unknown which one is right, and a lock must not end early at either.
    /// Only reachable peers count, so that stopping the node with the wrong clock ends its effect.
    pub fn ttl_start_ms(&self, now: Now, is_reachable: impl Fn(NodeId) -> bool) -> u64 {
        let reachable = self.peers.iter().filter(|(node, _)| is_reachable(**node));
        let offsets = reachable.map(|(_, sample)| sample.offset(now));
        self.time_reached_by(self.peers.len() / 2 + 1, offsets, now) / 1_000
    }

    /// Returns the latest time that `count` of the clocks with `offsets` have reached, in Unix microseconds. Returns
    /// the local time if fewer are ahead within the tolerated skew.
    fn time_reached_by(&self, count: usize, offsets: impl Iterator<Item = i64>, now: Now) -> u64 {
        let is_ahead = |offset: &i64| *offset > SYNCHRONIZED_US && !exceeds_max_skew(*offset);
        let mut ahead: Vec<i64> = offsets.filter(is_ahead).collect();
        ahead.sort_unstable();
        match ahead.iter().nth_back(count - 1) {
            Some(offset) => now.wall_clock_us.saturating_add_signed(*offset),
            None => self.now_us(now),
        }
    }
}

fn exceeds_max_skew(ahead: i64) -> bool {
    ahead.unsigned_abs() > Now::MAX_SKEW_US && !planted!(TrustClock)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND_US: u64 = 1_000_000;
    const HOUR_US: u64 = 3_600_000_000;
    const NOW: Now = Now { monotonic: Instant(7_000_000), wall_clock_us: 100 * HOUR_US };

    fn after(micros: u64) -> Now {
        Now { monotonic: NOW.monotonic + micros, wall_clock_us: NOW.wall_clock_us + micros }
    }

    fn monitor_with(walls: &[u64]) -> ClockMonitor {
        let mut clock = ClockMonitor::new(false);
        for (node, wall_clock_us) in (1..).zip(walls) {
            clock.record_sample(NodeId(node), *wall_clock_us, NOW.monotonic, NOW.monotonic);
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
    fn unreachable_peer_does_not_extend_ttls() {
        let clock = monitor_with(&[NOW.wall_clock_us + 3 * SECOND_US]);
        assert_eq!(clock.ttl_start_ms(NOW, |_| true), NOW.wall_clock_us / 1_000 + 3_000);
        assert_eq!(clock.ttl_start_ms(NOW, |_| false), NOW.wall_clock_us / 1_000);
    }

    #[test]
    fn skew_lasts_until_a_sample_contradicts_it() {
        let mut clock = monitor_with(&[NOW.wall_clock_us - HOUR_US]);
        let later = after(HOUR_US);
        assert!(clock.skew(later).is_some());
        clock.record_sample(NodeId(1), later.wall_clock_us, later.monotonic, later.monotonic);
        assert_eq!(clock.skew(later), None);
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
    fn delayed_heartbeats_cause_no_offset_and_keep_precision() {
        let mut clock = monitor_with(&[NOW.wall_clock_us]);
        for seconds in 1..30 {
            let sent = after(seconds * SECOND_US);
            let now = after(2 * seconds * SECOND_US);
            clock.record_sample(NodeId(1), sent.wall_clock_us, sent.monotonic, now.monotonic);
            assert_eq!(clock.local_offset(now), Some(0));
            let now_ms = now.wall_clock_us / 1_000;
            assert!((now_ms - 10..=now_ms).contains(&clock.peer_ms(NodeId(1), now).expect("a sample")));
        }
    }

    #[test]
    fn clock_is_skewed_only_if_whole_interval_is() {
        let now = after(3 * SECOND_US);
        for (lag_us, skew) in [(4 * SECOND_US, None), (6 * SECOND_US, Some(-6_000_000))] {
            let mut clock = ClockMonitor::new(false);
            clock.record_sample(NodeId(1), NOW.wall_clock_us - lag_us, NOW.monotonic, now.monotonic);
            assert_eq!(clock.skew(now), skew);
        }
    }

    #[test]
    fn trusted_clock_serves_requests_but_allows_no_purge() {
        let mut clock = ClockMonitor::new(false);
        clock.set_isolated(true);
        assert_eq!(clock.time(NOW), TimeBounds::exact(NOW.wall_clock_us / 1_000));
        assert_eq!(clock.slowest_ms(std::iter::empty(), NOW), Some(0));
        assert!(clock.store_time(after(HOUR_US)).is_none());
        assert!(clock.is_trusted(NOW), "the clock was corrected");
    }

    #[test]
    fn long_round_trip_does_not_verify_clock() {
        let mut clock = ClockMonitor::new(false);
        clock.record_sample(NodeId(1), NOW.wall_clock_us, NOW.monotonic, NOW.monotonic + 20 * SECOND_US);
        assert!(!clock.has_samples());
    }
}
