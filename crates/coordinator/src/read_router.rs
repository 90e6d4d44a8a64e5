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
//! The link to a [distant](gramme_cluster::Link::is_distant) owner is slow, and may be congested. A hedge to such an owner
//! waits for its round trip, and gets do not query it only to repair it. If only a distant owner can replace a late or degraded
//! one, gets query all owners, and use the first replies.
//!
//! Almost all gets finish before their hedge is due, so a timer for each would only cause wakeups. A shard has
//! one hedge timer instead. It is never canceled, and under load it fires once per hedge delay.
//!
//! In an overload all replies are late, and hedging every get would add to the load. Hedges therefore have a budget, as in
//! "The Tail at Scale" (Dean and Barroso, 2013). It does not apply to an owner that sends nothing while others reply.

use std::collections::BTreeMap;

use gramme_cluster::ClusterState;
use gramme_quorum::{GetFsm, ReplicaSet};
use gramme_ring::{NodeId, PartitionId};
use gramme_shard::ShardContext;
use gramme_step::{Instant, ReadPath, ShardEvent, StepContext, Timer};

use crate::get::CheckedGet;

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
/// The minimum time between two samples of the gets that the local replica could serve, in microseconds. A sample costs
/// as much as many of those.
const MIN_LOCAL_SAMPLE_GAP_US: u64 = 20_000;
/// The number of gets that pay for one hedge.
const GETS_PER_HEDGE: u32 = 20;
/// The number of hedges that the budget can save up, which covers the gets in flight when an owner hangs.
const MAX_HEDGE_BURST: u32 = 256;
/// The interval at which gets check an exhausted budget again, in microseconds.
const HEDGE_RETRY_US: u64 = 50_000;
/// The amounts by which the penalty of local gets rises for one that is not confirmed, and falls for one that is. It
/// grows if more than a third are not confirmed.
const UNCONFIRMED_PENALTY: u32 = 16;
const CONFIRMED_REWARD: u32 = 8;
/// The penalty above which gets skip the local path. Each one that does lowers the penalty by one.
const MAX_PENALTY: u32 = 32 * UNCONFIRMED_PENALTY;

/// What a shard has observed about one node's replies to reads.
#[derive(Clone, Copy, Debug, Default)]
struct Observed {
    /// The smoothed latency and its mean deviation in microseconds, as in RFC 6298, or `None` before the first
    /// reply.
    latency: Option<(u64, u64)>,
    /// The time of the latest reply to a read or to a request for digests.
    replied_at: Instant,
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
        let Some((mean, deviation)) = self.latency else {
            let mean = sample.min(MAX_HEDGE_DELAY_US);
            self.latency = Some((mean, mean / 4));
            return;
        };
        // One long pause says little about the next reply, and must not disable hedging.
        let sample = sample.min(2 * self.hedge_delay());
        self.latency = Some(((7 * mean + sample) / 8, (3 * deviation + mean.abs_diff(sample)) / 4));
    }
}

/// The order in which gets choose owners. Lower is better.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    is_distant: bool,
    is_degraded: bool,
    /// Whether the node is degraded, or was late.
    is_avoided: bool,
    /// The node's latency and distance, in units of [`LATENCY_STEP_US`].
    steps: u64,
}

/// An owner that a get may query first.
#[derive(Clone, Copy, Debug)]
struct Candidate {
    node: NodeId,
    rank: Rank,
    hedge_delay: u64,
    /// The shortest delay of a hedge to this node, in microseconds.
    distance_us: u64,
    /// Whether the node is close enough to take part in a local get.
    is_near: bool,
    /// Whether gets should query the node in order to repair it.
    needs_repair: bool,
}

/// The times at which a get queries further replicas.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Hedge {
    started_at: Instant,
    /// The time after which the replies of the replicas that were queried first are late.
    pub(crate) due_at: Instant,
    /// The time from which the budget does not apply, because the other replicas must reply before the deadline.
    forced_at: Instant,
}

impl Hedge {
    fn new(now: Instant, delay_us: u64, deadline: Instant) -> Self {
        let forced_at = now + deadline.since(now) / 2;
        Self { started_at: now, due_at: forced_at.min(now + delay_us), forced_at }
    }

    /// Starts the delay again, because the get now waits for another replica.
    pub(crate) fn restart(&mut self, now: Instant) {
        self.due_at = self.forced_at.min(now + self.due_at.since(self.started_at));
        self.started_at = now;
    }
}

/// The choices that a [`ReadRouter`] has made for one get.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ReadRoute {
    /// The owner that sends its large values, unless the local replica has the key's layers.
    /// `None` if no owner is suitable.
    pub(crate) value_source: Option<NodeId>,
    pub(crate) hedge: Hedge,
}

impl ReadRoute {
    /// Returns the replicas that `get` kept in reserve, which the caller must now query.
    ///
    /// If the value source has not replied, one of them takes over its role.
    pub(crate) fn release_reserves(&mut self, cluster: &ClusterState, get: &mut GetFsm) -> Vec<NodeId> {
        let released = get.release_reserves();
        if !self.value_source.is_some_and(|source| get.has_versions_from(source)) {
            let is_suitable = |node: &NodeId| {
                let link = cluster.link(*node);
                get.is_owner(*node) && !link.is_local() && link.is_responsive()
            };
            self.value_source = released.iter().copied().find(is_suitable).or(self.value_source);
        }
        released
    }
}

/// Routes the gets of one shard, based on the latencies that it observes.
#[derive(Debug, Default)]
pub(crate) struct ReadRouter {
    nodes: BTreeMap<NodeId, Observed>,
    /// The candidates that were computed since `nodes`, the time or the cluster state last changed. A batch of gets shares them.
    rated: Vec<Candidate>,
    /// The time and the [`ClusterState::steps`] of `rated`.
    rated_at: (Instant, u64),
    /// The candidates of the latest get, kept to reuse the allocation.
    candidates: Vec<Candidate>,
    gets_since_sample: u32,
    /// The time that the last huge value took to arrive, in nanoseconds per byte.
    transfer_ns_per_byte: u64,
    /// The earliest time at which a get leaves the local path to be a sample.
    next_local_sample: Instant,
    /// The number of gets that must still pay for earlier hedges.
    hedge_debt: u32,
    /// A measure of how many recent local gets were not confirmed. See [`MAX_PENALTY`].
    penalty: u32,
    /// The time for which [`Timer::Hedge`] is set.
    timer: Option<Instant>,
}

impl ReadRouter {
    /// Sorts the usable `owners` of `partition` into `self.candidates`, best first. Returns `true` if gets should repair
    /// one of them.
    fn rank(
        &mut self,
        local: &ShardContext<'_>,
        partition: PartitionId,
        owners: impl Iterator<Item = NodeId>,
    ) -> bool {
        let ShardContext { cx, cluster, store } = local;
        let now = cx.now.monotonic;
        let local_id = cx.local_id();
        if std::mem::replace(&mut self.rated_at, (now, cluster.steps)) != (now, cluster.steps) {
            self.rated.clear();
        }
        self.candidates.clear();
        for node in owners {
            let is_usable = match node == local_id {
                true => store.check_eligible(partition).is_ok() && !store.is_overloaded(cx),
                false => cluster.peers.is_eligible_for(node, partition, now),
            };
            if is_usable {
                let known = self.rated.iter().find(|candidate| candidate.node == node).copied();
                let candidate = known.unwrap_or_else(|| self.rate(cluster, node, now));
                self.candidates.push(candidate);
            }
        }
        self.candidates.sort_by_key(|candidate| candidate.rank);
        self.candidates.iter().any(|candidate| candidate.needs_repair)
    }

    /// Describes `node` as a candidate, and adds it to `self.rated`.
    fn rate(&mut self, cluster: &ClusterState, node: NodeId, now: Instant) -> Candidate {
        let observed = self.nodes.get(&node).copied().unwrap_or_default();
        let link = cluster.link(node);
        let is_in_other_zone = !link.is_in_local_zone();
        let assumed_us = if is_in_other_zone { MAX_HEDGE_DELAY_US } else { 0 };
        let mean_us = observed.latency.map_or(assumed_us, |(mean, _)| mean);
        let distance = u64::from(!link.is_local()) + u64::from(is_in_other_zone);
        let is_degraded = link.is_slow();
        let is_distant = link.is_distant();
        let distance_us = if is_distant { link.round_trip_us().unwrap_or(0) } else { 0 };
        let candidate = Candidate {
            node,
            rank: Rank {
                is_distant,
                is_degraded,
                is_avoided: observed.is_avoided || is_degraded,
                steps: if is_degraded { u64::MAX } else { mean_us / LATENCY_STEP_US + distance },
            },
            hedge_delay: observed.hedge_delay(),
            distance_us: distance_us.min(MAX_HEDGE_DELAY_US),
            is_near: link.is_near(),
            needs_repair: now < observed.repair_until && !is_degraded && !is_distant,
        };
        self.rated.push(candidate);
        candidate
    }

    fn observed_mut(&mut self, node: NodeId) -> &mut Observed {
        self.rated.clear();
        self.nodes.entry(node).or_default()
    }

    /// Counts a get toward the hedging budget and the next sample. Returns `true` if it is a sample.
    const fn count_get(&mut self) -> bool {
        self.hedge_debt = self.hedge_debt.saturating_sub(1);
        self.gets_since_sample = (self.gets_since_sample + 1) % SAMPLE_INTERVAL;
        self.gets_since_sample == 0
    }

    /// Chooses the replicas that `get` queries first, and sets the hedge timer if it keeps others in reserve.
    ///
    /// If `reads_all` is `true`, no replica is kept in reserve. If the get needs the reply of a `coordinator`, returns `None`
    /// unless that node is likely to give it in time.
    pub(crate) fn route(
        &mut self,
        local: &mut ShardContext<'_>,
        partition: PartitionId,
        get: &mut GetFsm,
        coordinator: Option<NodeId>,
        reads_all: bool,
        deadline: Instant,
    ) -> Option<ReadRoute> {
        let now = local.cx.now.monotonic;
        let local_id = local.cx.local_id();
        let needs_repair = self.rank(local, partition, get.participants().filter(|node| get.is_owner(*node)));
        if let Some(coordinator) = coordinator {
            self.candidates
                .iter()
                .find(|candidate| candidate.node == coordinator && !candidate.rank.is_avoided)?;
            get.await_one_of(vec![coordinator]);
        }
        if !(self.count_get() || reads_all || needs_repair) {
            let others = self
                .candidates
                .iter()
                .map(|candidate| candidate.node)
                .filter(|node| Some(*node) != coordinator);
            get.query_quorum_of(coordinator.into_iter().chain(others));
            if self.has_replacement_in_reserve(get) {
                get.release_reserves();
            }
        }
        let is_queried = |candidate: &&Candidate| get.participants().any(|node| node == candidate.node);
        let queried = || self.candidates.iter().filter(is_queried);
        // The local replica provides its values without a transfer.
        let own = queried().find(|candidate| candidate.node == local_id && !candidate.rank.is_avoided);
        let best = || queried().min_by_key(|candidate| candidate.rank.is_degraded);
        let value_source = own.or_else(best).map(|candidate| candidate.node);
        let delay = queried().map(|candidate| candidate.hedge_delay).max().unwrap_or(0);
        let next = self.candidates.iter().find(|candidate| !is_queried(candidate));
        let hedge = Hedge::new(now, delay.max(next.map_or(0, |next| next.distance_us)), deadline);
        local.cx.stats.gets_from_quorum += u64::from(get.has_reserves());
        if get.has_reserves() || coordinator.is_some() {
            self.set_timer(local.cx, hedge.due_at);
        }
        Some(ReadRoute { value_source, hedge })
    }

    /// Returns `true` if `get` queries an avoided owner because the next one is distant.
    fn has_replacement_in_reserve(&self, get: &GetFsm) -> bool {
        let is_queried = |candidate: &Candidate| get.participants().any(|node| node == candidate.node);
        let mut candidates = self.candidates.iter();
        candidates.any(|candidate| candidate.rank.is_avoided && is_queried(candidate))
            && candidates.any(|later| !later.rank.is_avoided && !is_queried(later))
    }

    /// Decides whether the local replica serves `get`. If so, sets the hedge timer, and returns the owner that must
    /// confirm the result, if `quorum` needs one.
    pub(crate) fn route_locally(
        &mut self,
        local: &mut ShardContext<'_>,
        get: &CheckedGet,
        quorum: &ReplicaSet,
    ) -> Option<(Option<NodeId>, Hedge)> {
        let now = local.cx.now.monotonic;
        let local_id = local.cx.local_id();
        if self.penalty > MAX_PENALTY {
            self.penalty -= 1;
            return None;
        }
        if local.cx.limits.read_path == ReadPath::Quorum
            || quorum.required > 2
            || !quorum.owners.contains(&local_id)
            || self.rank(local, get.hashed_key.partition, quorum.owners.iter().copied())
        {
            return None;
        }
        let is_sample = self.gets_since_sample + 1 == SAMPLE_INTERVAL;
        if is_sample && now >= self.next_local_sample {
            self.next_local_sample = now + MIN_LOCAL_SAMPLE_GAP_US;
            return None;
        }
        // An owner that was near may have become distant. In an overload, however, all peers in other zones look distant.
        let best_peer = self.candidates.iter().find(|candidate| candidate.node != local_id);
        let allows_distant = best_peer.is_some_and(|peer| peer.rank.is_distant);
        let is_suitable = |Candidate { is_near, rank, .. }: &&Candidate| {
            *is_near && !rank.is_avoided && (allows_distant || !rank.is_distant)
        };
        let suitable = || self.candidates.iter().filter(is_suitable);
        let own = suitable().find(|candidate| candidate.node == local_id)?;
        // Among equals, always choose the same peer, so that gets share requests. Each node prefers another one.
        let order = |candidate: &&Candidate| (candidate.rank, candidate.node.0.wrapping_sub(local_id.0));
        let peer = match (quorum.required, get.order.coordinator().filter(|node| *node != local_id)) {
            (_, Some(coordinator)) => Some(suitable().find(|candidate| candidate.node == coordinator)?),
            (2, None) => Some(suitable().filter(|candidate| candidate.node != local_id).min_by_key(order)?),
            _ => None,
        };
        // The get may have to wait for an earlier request to the peer. That matters only if replies are slow.
        let latency = peer.and_then(|peer| self.nodes.get(&peer.node)?.latency).map_or(0, |(mean, _)| mean);
        let delay = own.hedge_delay.max(peer.map_or(0, |peer| peer.hedge_delay + latency));
        let peer = peer.map(|peer| peer.node);
        let next = self.candidates.get(usize::from(quorum.required));
        let mut hedge = Hedge::new(now, delay.max(next.map_or(0, |next| next.distance_us)), get.deadline);
        if next.is_none() && get.order.coordinator().is_none() {
            // A new start would only ask the same owners again.
            hedge.forced_at = get.deadline;
        }
        self.count_get();
        self.set_timer(local.cx, hedge.due_at);
        Some((peer, hedge))
    }

    /// Returns the time after which a reply from `node` is late, in microseconds.
    pub(crate) fn hedge_delay(&self, node: NodeId) -> u64 {
        self.nodes.get(&node).map_or(MIN_HEDGE_DELAY_US, Observed::hedge_delay)
    }

    pub(crate) const fn on_local_get_served(&mut self) {
        self.penalty = self.penalty.saturating_sub(CONFIRMED_REWARD);
    }

    pub(crate) fn on_local_get_unconfirmed(&mut self) {
        self.penalty = self.penalty.min(MAX_PENALTY) + UNCONFIRMED_PENALTY;
    }

    /// Makes gets prefer other owners until `node` replies to a read again. Digests do not count, because a node with a
    /// hung disk still has them in memory.
    pub(crate) fn avoid(&mut self, node: NodeId) {
        self.observed_mut(node).is_avoided = true;
    }

    /// Records the latency of a reply to `get`, and whether it counts toward the quorum.
    ///
    /// Call this before passing the reply to `get`.
    pub(crate) fn on_reply(
        &mut self,
        local: &mut ShardContext<'_>,
        route: &ReadRoute,
        get: &GetFsm,
        from: NodeId,
        counts: bool,
    ) {
        if get.pending_since_start().any(|node| node == from) {
            let now = local.cx.now.monotonic;
            let observed = self.observed_mut(from);
            observed.is_avoided = !counts;
            observed.replied_at = now;
            // A rejection is fast, but says nothing about the time that a read takes.
            if counts {
                observed.record_latency(route.hedge.started_at, now);
                let latency_us = now.since(route.hedge.started_at);
                if local.cluster.link(from).becomes_near(latency_us) {
                    local.cx.notify_global(ShardEvent::FastReply { peer: from, latency_us });
                }
            }
        }
    }

    pub(crate) fn on_digests_reply(&mut self, now: Instant, from: NodeId) {
        self.observed_mut(from).replied_at = now;
    }

    /// Returns `true` if `peer` has sent no reply since the get started, although another peer has replied since the get
    /// became late. An overloaded peer would still reply to earlier requests.
    fn is_hung(&self, local_id: NodeId, peer: NodeId, hedge: Hedge) -> bool {
        let mut peers = self.nodes.iter().filter(|(node, _)| **node != local_id);
        peers.clone().any(|(node, observed)| *node == peer && observed.replied_at <= hedge.started_at)
            && peers.any(|(_, observed)| observed.replied_at >= hedge.due_at)
    }

    /// Makes [`Timer::Hedge`] fire at `at`, or earlier.
    pub(crate) fn set_timer(&mut self, cx: &mut StepContext, at: Instant) {
        cx.timers.set_if_earlier(&mut self.timer, Some(at), Timer::Hedge);
    }

    /// Records that [`Timer::Hedge`] has fired. The caller must then call [`Self::should_hedge`] for each get that can hedge.
    pub(crate) const fn on_timer(&mut self) {
        self.timer = None;
    }

    /// Returns `true` if a get must query further replicas now, and otherwise sets the timer for it. If the get is late,
    /// later gets avoid the nodes in `pending`.
    pub(crate) fn should_hedge(
        &mut self,
        cx: &mut StepContext,
        hedge: Hedge,
        pending: impl Iterator<Item = NodeId>,
    ) -> bool {
        let now = cx.now.monotonic;
        let mut next = hedge.due_at;
        if now >= hedge.due_at {
            let mut is_forced = now >= hedge.forced_at;
            for node in pending {
                self.avoid(node);
                is_forced |= self.is_hung(cx.local_id(), node, hedge);
            }
            let has_budget = self.hedge_debt + GETS_PER_HEDGE <= MAX_HEDGE_BURST * GETS_PER_HEDGE;
            if has_budget || is_forced {
                self.hedge_debt += if has_budget { GETS_PER_HEDGE } else { 0 };
                cx.stats.gets_hedged += 1;
                return true;
            }
            next = hedge.forced_at.min(now + HEDGE_RETRY_US);
        }
        self.set_timer(cx, next);
        false
    }

    /// Records that a request for a huge value of `bytes` was answered after `latency_us`.
    pub(crate) const fn on_transfer(&mut self, bytes: usize, latency_us: u64) {
        self.transfer_ns_per_byte = latency_us * 1_000 / bytes as u64;
    }

    /// Returns the time in microseconds after which the transfer of `bytes` counts as slow.
    pub(crate) fn max_transfer_us(&self, bytes: usize) -> u64 {
        /// A rate of 20 MB/s.
        const MIN_NS_PER_BYTE: u64 = 50;
        bytes as u64 * MIN_NS_PER_BYTE.max(2 * self.transfer_ns_per_byte) / 1_000
    }

    /// Makes later gets avoid the value source of `get` if it has not replied by the end of the wait for a value.
    pub(crate) fn on_value_timeout(&mut self, route: &ReadRoute, get: &GetFsm) {
        if let Some(source) = route.value_source
            && (get.is_fetching_from(source) || get.pending_since_start().any(|node| node == source))
        {
            self.avoid(source);
        }
    }

    /// Sends the gets of `node`'s keys to all owners for a while, because it may have missed writes.
    pub(crate) fn on_stale_replica(&mut self, cx: &StepContext, node: NodeId) {
        let observed = self.observed_mut(node);
        observed.repair_until = cx.deadline_after(cx.limits.read_repair_window_ms);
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
        for nth in 0..10 {
            observed.record_latency(Instant(nth), Instant(2_000_000 + nth));
        }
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
