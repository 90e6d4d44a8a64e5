#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod group;
mod request;

use std::collections::BTreeMap;

pub use group::{RoutingGroup, hash_slot};
pub use request::{Action, MAX_ATTEMPTS, RequestResult, RequestState};

use gramme_object::Key;
use gramme_ring::{KeyHash, Layout, NodeId};

// Re-exported because its types appear in the public API.
pub use gramme_ring;

/// The time for which a node is avoided after a failed request, in microseconds.
const FAILURE_BACKOFF_US: u64 = 1_000_000;
/// The number of credits that one hedged read takes from the client's hedging budget, to which each
/// successful request adds one.
///
/// Each successful request adds 1 to the budget, so at most 10% of requests are hedged.
const HEDGE_COST: u32 = 10;
/// The maximum number of hedged reads that the budget can accumulate, which limits bursts after a long period
/// without hedging.
const MAX_HEDGE_BURST: u32 = 10;
/// The minimum delay before a read is hedged to a second node, in microseconds.
const MIN_HEDGE_DELAY_US: u64 = 1_000;
/// The time without a request after which a node is ranked as twice as fast, in microseconds. A node that was slow gets
/// no reads, so nothing else would show that it has recovered.
const LATENCY_HALF_LIFE_US: u64 = 30_000_000;
/// A coordinator is bypassed if its latency exceeds this floor, in microseconds, and this multiple of another node's.
const SLOW_FLOOR_US: u64 = 50_000;
const SLOW_FACTOR: u64 = 4;

/// The kind of a request, read or write, which determines whether it can be retried and hedged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// A get, which has no side effects.
    Read,
    /// A put or delete.
    Write,
}

/// The outcome of sending a request to one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AttemptResult {
    /// The node responded after the given number of microseconds.
    Success(u64),
    /// The node is overloaded and has not executed the request.
    Overloaded,
    /// The node could not execute the request and changed nothing, for example because it lacked replicas or
    /// disk space.
    Failed,
    /// No part of the request was sent, because there is no connection.
    NotSent,
    /// The request was sent, but no response was received.
    Unknown,
}

impl AttemptResult {
    /// Returns `true` if the request may be retried on another node.
    ///
    /// A write with an unknown outcome must not be retried, because it could be applied twice.
    #[must_use]
    pub fn may_retry(self, operation: Operation) -> bool {
        match self {
            Self::Success(_) => false,
            Self::Overloaded | Self::Failed | Self::NotSent => true,
            Self::Unknown => operation == Operation::Read,
        }
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct Health {
    /// The moving average of the node's latency, in microseconds.
    latency: u64,
    deviation: u64,
    tried_at: u64,
    avoid_until: u64,
}

impl Health {
    /// Returns the time since the node's last outcome, in whole half-lives.
    fn age(&self, now: u64) -> u32 {
        u32::try_from(now.saturating_sub(self.tried_at) / LATENCY_HALF_LIFE_US).unwrap_or(u32::MAX)
    }

    /// Returns the latency, halved for each half-life since it was measured.
    fn decayed_latency(&self, now: u64) -> u64 {
        self.latency.unbounded_shr(self.age(now))
    }
}

/// A client-side router that ranks nodes for each key by ownership, zone, latency and recent failures.
#[derive(Clone, Debug)]
pub struct Router {
    layout: Layout,
    health: BTreeMap<NodeId, Health>,
    hedge_budget: u32,
    /// The client's site, or its zone if the layout has no sites.
    zone: Option<String>,
    /// The member whose site or zone that is, if the client has not named one.
    nearest: Option<NodeId>,
    /// Whether the router sends requests to nodes outside its preferred zone only after a failure.
    is_zone_pinned: bool,
}

/// The base-2 logarithm of the factor by which the latency of a node outside the client's preferred zone is
/// multiplied when ranking nodes.
///
/// Such nodes are ranked as if they were four times as slow, because cross-zone traffic also costs money.
const REMOTE_ZONE_PENALTY: u32 = 2;

impl Router {
    /// Creates a router for `layout` that has no latency measurements yet.
    #[must_use]
    pub const fn new(layout: Layout) -> Self {
        Self {
            layout,
            health: BTreeMap::new(),
            hedge_budget: 0,
            zone: None,
            nearest: None,
            is_zone_pinned: false,
        }
    }

    /// Stays at the site of the member `node`. Without sites, prefers its zone, unless other zones are much faster.
    pub fn stay_near(&mut self, node: NodeId) {
        self.nearest = Some(node);
        self.zone = self.layout.site_of(node).map(str::to_owned).or(self.zone.take());
        self.is_zone_pinned = false;
    }

    /// Routes requests to owners in `zone` regardless of their latency, and uses other zones only after a
    /// failure.
    ///
    /// A zone may form quorums on its own, in which case another zone may not yet return its writes.
    pub fn pin_zone(&mut self, zone: String) {
        self.zone = Some(zone);
        self.nearest = None;
        self.is_zone_pinned = true;
    }

    fn is_last_resort(&self, node: NodeId) -> bool {
        (self.is_zone_pinned || self.layout.has_sites()) && self.is_remote(node)
    }

    /// Returns `true` if even a node that must forward a request is preferable, because `node` may lack the client's writes.
    fn is_at_other_site(&self, node: NodeId) -> bool {
        self.layout.has_sites() && self.is_remote(node)
    }

    fn is_remote(&self, node: NodeId) -> bool {
        let is_other = |zone: &String| self.layout.site_of(node) != Some(zone);
        self.zone.as_ref().is_some_and(is_other)
    }

    /// Returns the current cluster layout.
    #[must_use]
    pub const fn layout(&self) -> &Layout {
        &self.layout
    }

    /// Replaces the cluster layout if `layout` is newer.
    pub fn set_layout(&mut self, layout: Layout) {
        if layout.id() > self.layout.id() {
            self.layout = layout;
            if let Some(node) = self.nearest {
                self.stay_near(node);
            }
        }
    }

    /// Returns all nodes in the order in which to try them for a key with `hash`.
    ///
    /// Nodes that failed recently come last. Otherwise, owners come first, and faster nodes precede slower
    /// ones. `now` is in microseconds. Takes O(S log S) time, where S is the number of nodes.
    #[must_use]
    pub fn candidates(&self, hash: KeyHash, now: u64) -> Vec<NodeId> {
        let partition = self.layout.partition_of(hash);
        let owners = self.layout.read_owners(partition).count();
        let mut ranked: Vec<_> = self
            .layout
            .preference_list(partition)
            .into_iter()
            .enumerate()
            .map(|(at, node)| {
                let health = self.health.get(&node).copied().unwrap_or_default();
                // Latencies within a factor of two are treated as equal. Ring order then breaks the tie,
                // which spreads the load.
                let latency = (u64::BITS - health.latency.leading_zeros()).saturating_sub(health.age(now))
                    + if self.is_remote(node) { REMOTE_ZONE_PENALTY } else { 0 };
                let detour = (self.is_at_other_site(node), at >= owners, self.is_last_resort(node));
                (health.avoid_until > now, detour, latency, at, node)
            })
            .collect();
        ranked.sort_unstable();
        ranked.into_iter().map(|(.., node)| node).collect()
    }

    /// Returns all nodes in the order in which to try them for a request that the coordinator of `key` must run. Any
    /// other node would forward it.
    ///
    /// Nodes that failed recently come last. A much slower owner follows the others, because it is probably degraded.
    /// Unless the key is strict, the owners in a [pinned zone](Self::pin_zone) come first, because its bucket may
    /// have one coordinator per zone.
    #[must_use]
    pub fn coordinators(&self, key: &Key, hash: KeyHash, now: u64) -> Vec<NodeId> {
        let partition = self.layout.partition_of(hash);
        let group = RoutingGroup::of(key, partition);
        let mut nodes = self.layout.preference_list(partition);
        let latencies = self.health.values().map(|health| health.latency).filter(|latency| *latency > 0);
        let slow_us = SLOW_FLOOR_US.max(latencies.min().unwrap_or(0).saturating_mul(SLOW_FACTOR));
        nodes.sort_by_cached_key(|node| {
            let is_slow = self.health.get(node).is_some_and(|health| health.decayed_latency(now) > slow_us);
            let has_failed = self.health.get(node).is_some_and(|health| health.avoid_until > now);
            let is_owner = self.layout.read_owners(partition).any(|owner| owner == *node);
            (
                has_failed,
                !key.is_strict() && self.is_at_other_site(*node),
                !is_owner,
                !key.is_strict() && self.is_last_resort(*node),
                is_slow,
                group.rank(*node),
            )
        });
        nodes
    }

    /// Returns the delay in microseconds after which a read sent to `node` may be hedged to a second node.
    ///
    /// Returns `None` if the node's latency has not been measured yet.
    #[must_use]
    pub fn hedge_after(&self, node: NodeId) -> Option<u64> {
        let health = self.health.get(&node).filter(|health| health.latency > 0)?;
        Some((health.latency + 4 * health.deviation).max(MIN_HEDGE_DELAY_US))
    }

    /// Consumes the budget for one hedged read. Returns `false` if the budget is insufficient.
    pub const fn try_hedge(&mut self) -> bool {
        match self.hedge_budget.checked_sub(HEDGE_COST) {
            Some(rest) => {
                self.hedge_budget = rest;
                true
            }
            None => false,
        }
    }

    /// Updates the latency estimate of a node that responded successfully, or marks a node whose request
    /// failed to be avoided temporarily.
    pub fn on_outcome(&mut self, node: NodeId, outcome: AttemptResult, now: u64) {
        let health = self.health.entry(node).or_default();
        match outcome {
            AttemptResult::Success(micros) => {
                self.hedge_budget = (self.hedge_budget + 1).min(HEDGE_COST * MAX_HEDGE_BURST);
                health.avoid_until = 0;
                if health.latency == 0 || health.age(now) > 0 {
                    health.latency = micros.max(1);
                    health.deviation = micros / 2;
                } else {
                    health.deviation = (3 * health.deviation + health.latency.abs_diff(micros)) / 4;
                    health.latency = ((7 * health.latency + micros) / 8).max(1);
                }
            }
            AttemptResult::Overloaded
            | AttemptResult::Failed
            | AttemptResult::NotSent
            | AttemptResult::Unknown => {
                health.avoid_until = now.saturating_add(FAILURE_BACKOFF_US);
            }
        }
        // A failure also counts, or a node that always fails would become the fastest.
        health.tried_at = now;
    }
}

#[cfg(test)]
mod tests {
    use gramme_ring::{Member, PlanRequest, plan};

    use super::*;

    fn router() -> Router {
        let members: Vec<_> = (1..=5).map(|id| Member::new(NodeId(id))).collect();
        Router::new(plan(&PlanRequest::new(&members, 3, 4)).expect("a plan").layout)
    }

    #[test]
    fn candidates_list_fastest_owner_first() {
        let mut router = router();
        let list = router.candidates(KeyHash(0), 0);
        router.on_outcome(list[0], AttemptResult::Success(9_000), 0);
        router.on_outcome(list[1], AttemptResult::Success(8_000), 0);
        router.on_outcome(list[2], AttemptResult::Success(100), 0);
        router.on_outcome(list[4], AttemptResult::Success(1), 0);
        let now = router.candidates(KeyHash(0), 0);
        assert_eq!(now[0], list[2]);
        assert!(now[..3].iter().all(|node| list[..3].contains(node)));
    }

    #[test]
    fn node_that_was_slow_is_tried_again() {
        let mut router = router();
        let minute = 60_000_000;
        let list = router.candidates(KeyHash(0), 0);
        let mut respond = |owners: &[NodeId], micros: u64, now: u64| {
            for node in owners {
                router.on_outcome(*node, AttemptResult::Success(micros), now);
            }
            router.candidates(KeyHash(0), now)[0]
        };
        respond(&list[..1], 1_000_000, 0);
        assert_eq!(respond(&list[1..3], 1_000, minute), list[1]);
        assert_eq!(respond(&list[1..3], 1_000, 5 * minute), list[0]);
        assert_eq!(respond(&list[..1], 1_000, 5 * minute), list[0], "one fast response is enough");
    }

    #[test]
    fn much_slower_coordinator_is_bypassed_temporarily() {
        let key = Key::new("redis", "0", "k").expect("valid parts");
        for (own_us, other_us, position) in [(40_000, 1_000, 0), (90_000, 1_000, 2), (90_000, 30_000, 0)] {
            let mut router = router();
            let list = router.coordinators(&key, KeyHash(0), 0);
            router.on_outcome(list[0], AttemptResult::Success(own_us), 0);
            router.on_outcome(list[1], AttemptResult::Success(other_us), 0);
            assert_eq!(router.coordinators(&key, KeyHash(0), 0)[position], list[0]);
            assert_eq!(router.coordinators(&key, KeyHash(0), LATENCY_HALF_LIFE_US), list);
        }
    }

    #[test]
    fn node_that_keeps_failing_does_not_become_fastest() {
        let mut router = router();
        let list = router.candidates(KeyHash(0), 0);
        let later = 5 * LATENCY_HALF_LIFE_US;
        router.on_outcome(list[2], AttemptResult::Success(1_000), 0);
        router.on_outcome(list[2], AttemptResult::Unknown, later);
        for node in &list[..2] {
            router.on_outcome(*node, AttemptResult::Success(1_000), later);
        }
        assert_eq!(router.candidates(KeyHash(0), later + FAILURE_BACKOFF_US), list);
    }

    #[test]
    fn local_zone_is_preferred_unless_slow() {
        let zone = |id: u64| if id == 4 { "near" } else { "far" }.to_owned();
        let members: Vec<_> =
            (1..=5).map(|id| Member { zone: zone(id), ..Member::new(NodeId(id)) }).collect();
        let request = PlanRequest::new(&members, 5, 4);
        let mut router = Router::new(plan(&request).expect("a plan").layout);
        router.stay_near(NodeId(4));
        let all = router.candidates(KeyHash(0), 0);
        assert_eq!(all[0], NodeId(4));
        for node in &all {
            router.on_outcome(*node, AttemptResult::Success(1_000), 0);
        }
        assert_eq!(router.candidates(KeyHash(0), 0)[0], NodeId(4));
        for _ in 0..50 {
            router.on_outcome(NodeId(4), AttemptResult::Success(50_000), 0);
        }
        assert_ne!(router.candidates(KeyHash(0), 0)[0], NodeId(4));
    }

    #[test]
    fn pinned_zone_is_left_only_after_failure() {
        let members = [(1, "near"), (2, "far")].map(|(id, zone)| Member::new(NodeId(id)).with_zone(zone));
        let mut router = Router::new(Layout::new(1, 0, 2, members.into(), &[1, 0]).expect("a layout"));
        router.pin_zone("near".to_owned());
        router.on_outcome(NodeId(1), AttemptResult::Success(50_000), 0);
        let mut read = RequestState::new(Operation::Read, router.candidates(KeyHash(0), 0));
        assert_eq!(read.next(&mut router, 0), Action::Send(NodeId(1)));
        assert_eq!(read.next(&mut router, 0), Action::Wait { deadline: None }, "no hedge");
        router.on_outcome(NodeId(1), AttemptResult::Unknown, 0);
        assert_eq!(router.candidates(KeyHash(0), 0)[0], NodeId(2));
    }

    #[test]
    fn failed_node_is_tried_last_during_backoff() {
        let mut router = router();
        let first = router.candidates(KeyHash(0), 0)[0];
        router.on_outcome(first, AttemptResult::Unknown, 0);
        assert_eq!(router.candidates(KeyHash(0), FAILURE_BACKOFF_US - 1)[4], first);
        assert_eq!(router.candidates(KeyHash(0), FAILURE_BACKOFF_US)[0], first);
    }

    #[test]
    fn hedges_are_limited_to_ten_percent() {
        let mut router = router();
        let mut hedges = 0;
        for _ in 0..1_000 {
            router.on_outcome(NodeId(1), AttemptResult::Success(500), 0);
            hedges += u32::from(router.try_hedge());
        }
        assert_eq!(hedges, 100);
        assert_eq!((router.hedge_after(NodeId(1)), router.hedge_after(NodeId(2))), (Some(1_000), None));
    }

    #[test]
    fn hedge_delay_is_mean_latency_plus_four_deviations() {
        let mut router = router();
        router.on_outcome(NodeId(1), AttemptResult::Success(8_000), 0);
        assert_eq!(router.hedge_after(NodeId(1)), Some(8_000 + 4 * 4_000));
        router.on_outcome(NodeId(1), AttemptResult::Success(16_000), 0);
        assert_eq!(router.hedge_after(NodeId(1)), Some(9_000 + 4 * 5_000));
    }

    #[test]
    fn write_with_unknown_outcome_is_not_retried() {
        assert!(!AttemptResult::Unknown.may_retry(Operation::Write));
        assert!(AttemptResult::Unknown.may_retry(Operation::Read));
        assert!(AttemptResult::Overloaded.may_retry(Operation::Write));
    }

    #[test]
    fn first_healthy_owner_coordinates_regardless_of_latency() {
        let members = [1, 2, 3].map(|id| Member::new(NodeId(id)).with_zone(id.to_string()));
        let mut router = Router::new(Layout::new(1, 0, 3, members.into(), &[0, 1, 2]).expect("a layout"));
        let [plain, strict] = ["default", "strict"].map(|kind| Key::new(kind, "b", "k").expect("a key"));
        let [a, b, c] = router.coordinators(&plain, KeyHash(0), 0)[..] else { panic!("three nodes") };
        router.on_outcome(a, AttemptResult::Success(50_000), 0);
        assert_eq!(router.coordinators(&plain, KeyHash(0), 0), [a, b, c]);
        router.pin_zone(c.0.to_string());
        assert_eq!(router.coordinators(&plain, KeyHash(0), 0), [c, a, b]);
        router.on_outcome(a, AttemptResult::NotSent, 0);
        assert_eq!(router.coordinators(&strict, KeyHash(0), 0), [b, c, a]);
    }
}
