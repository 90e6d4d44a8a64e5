//! Chooses the owners that a get queries first, and the time at which it queries the others.
//!
//! The Dynamo paper sends every read to all N owners and uses the first R replies. That hides a slow owner, but
//! most of the time it only costs messages, some of them between sites. A get therefore starts with the closest
//! and fastest owners that form a quorum, and *hedges*: it queries the others if a reply is late.
//!
//! A get that skips an owner cannot repair it or measure its latency. A sample of gets therefore goes to all
//! owners, as do the gets of an owner that has probably missed writes. The samples are also how an owner that
//! was late gets chosen again.
//!
//! Almost all gets finish before their hedge is due, so a timer for each would only cause wakeups. A shard has
//! one hedge timer instead. It is never canceled, and under load it fires once per hedge delay.

use std::collections::BTreeMap;

use gramme_cluster::ClusterState;
use gramme_gossip::MemberState;
use gramme_quorum::GetFsm;
use gramme_ring::{NodeId, PartitionId};
use gramme_step::{Instant, StepContext, Timer};

/// The shortest hedge delay, in microseconds. It exceeds ordinary scheduling delays, and limits how often the
/// timer wakes a busy shard.
const MIN_HEDGE_DELAY_US: u64 = 5_000;
/// The longest hedge delay, in microseconds.
const MAX_HEDGE_DELAY_US: u64 = 500_000;
/// The resolution at which latencies are compared, in microseconds. Owners that are about equally fast are
/// chosen in the order of the preference list, which spreads the load.
const LATENCY_STEP_US: u64 = 1_000;
/// One in this many gets goes to all owners. It is prime, so that a client that cycles through its keys is
/// unlikely to have the same ones sampled each time.
const SAMPLE_INTERVAL: u32 = 31;

/// What a shard has observed about one node's replies to reads.
#[derive(Clone, Copy, Debug, Default)]
struct Observed {
    /// The smoothed latency and its mean deviation in microseconds, as in RFC 6298, or `None` before the first
    /// reply.
    latency: Option<(u64, u64)>,
    /// The time at which a late reply last raised the hedge delay.
    raised_at: Instant,
    /// Whether the node has missed a hedge delay or failed a read since its last successful reply.
    is_avoided: bool,
    /// The time until which the node takes part in every get of its keys, so that it is repaired.
    repair_until: Instant,
}

impl Observed {
    fn hedge_delay(&self) -> u64 {
        let delay = self.latency.map_or(0, |(mean, deviation)| mean + 4 * deviation);
        delay.clamp(MIN_HEDGE_DELAY_US, MAX_HEDGE_DELAY_US)
    }

    fn record_latency(&mut self, sent_at: Instant, now: Instant) {
        let sample = now.since(sent_at);
        if sample > self.hedge_delay() {
            // One pause delays all reads in flight, so only one late reply per round trip counts.
            if sent_at < self.raised_at {
                return;
            }
            self.raised_at = now;
        }
        self.latency = Some(match self.latency {
            None => (sample.min(MAX_HEDGE_DELAY_US), sample.min(MAX_HEDGE_DELAY_US) / 4),
            Some((mean, deviation)) => {
                // One long pause says little about the next reply, and must not disable hedging.
                let sample = sample.min(2 * self.hedge_delay());
                ((7 * mean + sample) / 8, (3 * deviation + mean.abs_diff(sample)) / 4)
            }
        });
    }
}

/// An owner that a get may query first.
#[derive(Clone, Copy, Debug)]
struct Candidate {
    node: NodeId,
    /// Whether the node is avoided, and its latency and distance in steps. Lower is better.
    rank: (bool, u64),
    hedge_delay: u64,
}

/// The choices that a [`ReadRouter`] has made for one get.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ReadRoute {
    /// The owner that must send its values regardless of their size, or `None` if no owner is suitable.
    pub(crate) value_source: Option<NodeId>,
    sent_at: Instant,
    hedge_at: Instant,
}

impl ReadRoute {
    /// Returns the time after which the replies of the replicas that were queried first are late.
    #[must_use]
    pub(crate) const fn hedge_at(&self) -> Instant {
        self.hedge_at
    }

    /// Returns the replicas that `get` kept in reserve, which the caller must now query.
    ///
    /// If the value source has not replied, one of them takes over its role.
    pub(crate) fn release_reserves(&mut self, cluster: &ClusterState, get: &mut GetFsm) -> Vec<NodeId> {
        let released = get.release_reserves();
        if !self.value_source.is_some_and(|source| get.has_versions_from(source)) {
            let is_suitable =
                |node: &NodeId| get.is_owner(*node) && cluster.peers.state(*node) == MemberState::Alive;
            self.value_source = released.iter().copied().find(is_suitable).or(self.value_source);
        }
        released
    }
}

/// Routes the gets of one shard, based on the latencies that it observes.
#[derive(Debug, Default)]
pub(crate) struct ReadRouter {
    nodes: BTreeMap<NodeId, Observed>,
    /// The candidates of the latest get, kept to reuse the allocation.
    candidates: Vec<Candidate>,
    gets_since_sample: u32,
    /// The time for which [`Timer::Hedge`] is set.
    timer: Option<Instant>,
}

impl ReadRouter {
    /// Chooses the replicas that `get` queries first, and sets the hedge timer if it keeps others in reserve.
    ///
    /// `is_local_usable` tells whether this node's replica would give a reply that counts. If `reads_all` is
    /// `true`, no replica is kept in reserve.
    pub(crate) fn route(
        &mut self,
        cx: &mut StepContext,
        cluster: &ClusterState,
        partition: PartitionId,
        get: &mut GetFsm,
        is_local_usable: bool,
        mut reads_all: bool,
        deadline: Instant,
    ) -> ReadRoute {
        let (now, local_id) = (cx.now.monotonic, cx.local_id());
        let zone = |node: NodeId| cluster.map.layout().member(node).map(|member| &member.zone);
        let local_zone = zone(local_id);
        self.candidates.clear();
        for node in get.participants().filter(|node| get.is_owner(*node)) {
            let (is_usable, distance) = match node == local_id {
                true => (is_local_usable, 0),
                false => (
                    cluster.peers.is_eligible_for(node, partition, now),
                    1 + u64::from(zone(node) != local_zone),
                ),
            };
            if is_usable {
                let observed = self.nodes.get(&node).copied().unwrap_or_default();
                reads_all |= now < observed.repair_until;
                let steps = observed.latency.map_or(0, |(mean, _)| mean / LATENCY_STEP_US);
                let rank = (observed.is_avoided, steps + distance);
                self.candidates.push(Candidate { node, rank, hedge_delay: observed.hedge_delay() });
            }
        }
        self.candidates.sort_by_key(|candidate| candidate.rank);
        self.gets_since_sample = (self.gets_since_sample + 1) % SAMPLE_INTERVAL;
        if !reads_all && self.gets_since_sample != 0 {
            get.query_quorum_of(self.candidates.iter().map(|candidate| candidate.node));
        }
        let is_queried = |candidate: &&Candidate| get.participants().any(|node| node == candidate.node);
        let queried = || self.candidates.iter().filter(is_queried);
        // The local replica provides its values without a transfer.
        let local = queried().find(|candidate| candidate.node == local_id && !candidate.rank.0);
        let value_source = local.or_else(|| queried().next()).map(|candidate| candidate.node);
        let delay = queried().map(|candidate| candidate.hedge_delay).max().unwrap_or(0);
        // The replicas in reserve need time to reply before the deadline.
        let hedge_at = now + delay.min(deadline.since(now) / 2);
        if get.has_reserves() {
            cx.stats.gets_from_quorum += 1;
            cx.timers.set_if_earlier(&mut self.timer, Some(hedge_at), Timer::Hedge);
        }
        ReadRoute { value_source, sent_at: now, hedge_at }
    }

    /// Records the latency of a reply to `get`, and whether it counts toward the quorum.
    ///
    /// Call this before passing the reply to `get`.
    pub(crate) fn on_reply(
        &mut self,
        now: Instant,
        route: &ReadRoute,
        get: &GetFsm,
        from: NodeId,
        counts: bool,
    ) {
        if get.pending_since_start().any(|node| node == from) {
            let observed = self.nodes.entry(from).or_default();
            observed.is_avoided = !counts;
            // A rejection is fast, but says nothing about the time that a read takes.
            if counts {
                observed.record_latency(route.sent_at, now);
            }
        }
    }

    /// Handles [`Timer::Hedge`], given all gets in flight, and returns the IDs of those that must query their
    /// reserves now. Later gets avoid the nodes that these are waiting for.
    pub(crate) fn on_timer<'a, I>(
        &mut self,
        cx: &mut StepContext,
        gets: impl Iterator<Item = (I, &'a ReadRoute, &'a GetFsm)>,
    ) -> Vec<I> {
        self.timer = None;
        let mut due = Vec::new();
        for (id, route, get) in gets.filter(|(_, _, get)| get.has_reserves()) {
            if route.hedge_at <= cx.now.monotonic {
                get.pending_since_start()
                    .for_each(|node| self.nodes.entry(node).or_default().is_avoided = true);
                due.push(id);
            } else {
                cx.timers.set_if_earlier(&mut self.timer, Some(route.hedge_at), Timer::Hedge);
            }
        }
        cx.stats.gets_hedged += due.len() as u64;
        due
    }

    /// Makes later gets avoid the value source of `get` if it has not replied by the end of the wait for a value.
    pub(crate) fn on_value_timeout(&mut self, route: &ReadRoute, get: &GetFsm) {
        if let Some(source) = get.pending_since_start().find(|node| Some(*node) == route.value_source) {
            self.nodes.entry(source).or_default().is_avoided = true;
        }
    }

    /// Sends the gets of `node`'s keys to all owners for a while, because it may have missed writes.
    pub(crate) fn on_stale_replica(&mut self, cx: &StepContext, node: NodeId) {
        self.nodes.entry(node).or_default().repair_until = cx.deadline_after(cx.limits.read_repair_window_ms);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record_in_sequence(observed: &mut Observed, count: usize, latency: u64) {
        for _ in 0..count {
            let sent_at = observed.raised_at;
            observed.record_latency(sent_at, sent_at + latency);
        }
    }

    #[test]
    fn concurrent_late_replies_raise_hedge_delay_once() {
        let mut observed = Observed::default();
        record_in_sequence(&mut observed, 50, 200);
        (0..10).for_each(|nth| observed.record_latency(Instant(nth), Instant(2_000_000 + nth)));
        assert!((MIN_HEDGE_DELAY_US + 1..3 * MIN_HEDGE_DELAY_US).contains(&observed.hedge_delay()));
    }

    #[test]
    fn hedge_delay_follows_latency_but_not_one_pause() {
        let mut observed = Observed::default();
        record_in_sequence(&mut observed, 50, 200);
        assert_eq!(observed.hedge_delay(), MIN_HEDGE_DELAY_US);
        record_in_sequence(&mut observed, 1, 2_000_000);
        assert!(observed.hedge_delay() < 3 * MIN_HEDGE_DELAY_US);
        record_in_sequence(&mut observed, 100, 80_000);
        assert!((79_000..90_000).contains(&observed.hedge_delay()), "{observed:?}");
        record_in_sequence(&mut observed, 100, 200);
        assert_eq!(observed.hedge_delay(), MIN_HEDGE_DELAY_US);
    }
}
