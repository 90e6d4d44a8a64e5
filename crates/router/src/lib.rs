#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod request;

use std::collections::BTreeMap;

pub use request::{ATTEMPTS, Call, Step, Verdict};

use gramme_ring::{KeyHash, Layout, NodeId};

// Public signatures have types of these.
pub use gramme_ring;

/// How long a failed node is avoided, in microseconds.
const AVOID_MICROS: u64 = 1_000_000;
/// The cost of a hedged read. Each answered request adds 1 to the budget, so at most a tenth of requests are hedged.
const HEDGE_COST: u32 = 10;
/// The budget is limited to this many hedged reads, so that a long quiet time does not allow a burst.
const HEDGES_SAVED: u32 = 10;
/// The minimum time before a second node is asked, in microseconds.
const MIN_HEDGE_MICROS: u64 = 1_000;

/// The type of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// A get, which changes nothing.
    Read,
    /// A put or delete.
    Write,
}

/// The result of asking one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The node has answered after this many microseconds.
    Answered(u64),
    /// The node is overloaded and has not executed the request.
    Busy,
    /// The node was unable to execute the request and has changed nothing, for example for lack of replicas or disk space.
    Unable,
    /// No part of the request was sent, because there is no connection.
    NotSent,
    /// The request was sent, but there was no answer.
    Unknown,
}

impl Outcome {
    /// Whether the same request may be sent to another node. A write with an unknown outcome may not, because it could be
    /// applied twice.
    #[must_use]
    pub fn may_retry(self, operation: Operation) -> bool {
        match self {
            Self::Answered(_) => false,
            Self::Busy | Self::Unable | Self::NotSent => true,
            Self::Unknown => operation == Operation::Read,
        }
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct Health {
    /// The moving average of the latency in microseconds.
    latency: u64,
    deviation: u64,
    avoid_until: u64,
}

/// The routing state of one client.
#[derive(Clone, Debug)]
pub struct Router {
    layout: Layout,
    health: BTreeMap<NodeId, Health>,
    budget: u32,
    zone: Option<String>,
    /// Whether the zone is left only after a failure.
    stays: bool,
}

/// Nodes in another zone are treated as if they were four times as slow, because traffic between zones also costs money.
const FAR: u32 = 2;

impl Router {
    /// A router without any knowledge about the nodes' latencies.
    #[must_use]
    pub const fn new(layout: Layout) -> Self {
        Self { layout, health: BTreeMap::new(), budget: 0, zone: None, stays: false }
    }

    /// Prefers nodes in this zone, unless they are much slower.
    pub fn prefer_zone(&mut self, zone: String) {
        (self.zone, self.stays) = (Some(zone), false);
    }

    /// Asks owners in other zones only if those in this one have failed, however slow they are. A zone may make quorums by itself,
    /// and then another does not yet show what was written here.
    pub fn stay_in_zone(&mut self, zone: String) {
        (self.zone, self.stays) = (Some(zone), true);
    }

    fn is_last_resort(&self, node: NodeId) -> bool {
        self.stays && self.is_far(node)
    }

    fn is_far(&self, node: NodeId) -> bool {
        let is_other = |zone: &String| self.layout.member(node).is_none_or(|member| member.zone != *zone);
        self.zone.as_ref().is_some_and(is_other)
    }

    /// The current layout.
    #[must_use]
    pub const fn layout(&self) -> &Layout {
        &self.layout
    }

    /// Replaces the layout if the new one is later.
    pub fn set_layout(&mut self, layout: Layout) {
        if layout.rank() > self.layout.rank() {
            self.layout = layout;
        }
    }

    /// All nodes in the order in which to ask them for `hash`. `now` is in microseconds. Nodes that have failed recently are
    /// last. Otherwise owners come first, and faster nodes before slower ones. O(S log S), where S is the number of nodes.
    #[must_use]
    pub fn candidates(&self, hash: KeyHash, now: u64) -> Vec<NodeId> {
        let partition = self.layout.partition_of(hash);
        let owners = self.layout.owners(partition).count();
        let mut ranked: Vec<_> = self
            .layout
            .preference_list(partition)
            .into_iter()
            .enumerate()
            .map(|(at, node)| {
                let health = self.health.get(&node).copied().unwrap_or_default();
                // Latencies within a factor of two count as equal. Then the order of the ring decides, which spreads the
                // load.
                let latency =
                    u64::BITS - health.latency.leading_zeros() + if self.is_far(node) { FAR } else { 0 };
                (health.avoid_until > now, at >= owners, self.is_last_resort(node), latency, at, node)
            })
            .collect();
        ranked.sort_unstable();
        ranked.into_iter().map(|(.., node)| node).collect()
    }

    /// After how many microseconds a second node may be asked as well, if `node` has not answered a read.
    #[must_use]
    pub fn hedge_after(&self, node: NodeId) -> Option<u64> {
        let health = self.health.get(&node).filter(|health| health.latency > 0)?;
        Some((health.latency + 4 * health.deviation).max(MIN_HEDGE_MICROS))
    }

    /// Takes a hedged read from the budget. Returns false if the budget is too small.
    pub const fn try_hedge(&mut self) -> bool {
        match self.budget.checked_sub(HEDGE_COST) {
            Some(rest) => {
                self.budget = rest;
                true
            }
            None => false,
        }
    }

    /// Records the outcome of asking a node at time `now`.
    pub fn on_outcome(&mut self, node: NodeId, outcome: Outcome, now: u64) {
        let health = self.health.entry(node).or_default();
        match outcome {
            Outcome::Answered(micros) => {
                self.budget = (self.budget + 1).min(HEDGE_COST * HEDGES_SAVED);
                health.avoid_until = 0;
                if health.latency == 0 {
                    (health.latency, health.deviation) = (micros.max(1), micros / 2);
                } else {
                    health.deviation = (3 * health.deviation + health.latency.abs_diff(micros)) / 4;
                    health.latency = ((7 * health.latency + micros) / 8).max(1);
                }
            }
            Outcome::Busy | Outcome::Unable | Outcome::NotSent | Outcome::Unknown => {
                health.avoid_until = now.saturating_add(AVOID_MICROS);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use gramme_ring::{Member, PlanRequest, plan};

    use super::*;

    fn router() -> Router {
        let members: Vec<_> = (1..=5).map(|id| Member::new(NodeId(id))).collect();
        Router::new(
            plan(&PlanRequest { members: &members, replicas: 3, depth: 4, previous: None })
                .expect("a plan")
                .layout,
        )
    }

    #[test]
    fn owners_come_first_and_the_fastest_of_them() {
        let mut router = router();
        let list = router.candidates(KeyHash(0), 0);
        router.on_outcome(list[0], Outcome::Answered(9_000), 0);
        router.on_outcome(list[1], Outcome::Answered(8_000), 0);
        router.on_outcome(list[2], Outcome::Answered(100), 0);
        router.on_outcome(list[4], Outcome::Answered(1), 0);
        let now = router.candidates(KeyHash(0), 0);
        assert_eq!(now[0], list[2]);
        assert!(now[..3].iter().all(|node| list[..3].contains(node)));
    }

    #[test]
    fn nodes_of_ones_own_zone_come_first_unless_they_are_slow() {
        let zone = |id: u64| if id == 4 { "near" } else { "far" }.to_owned();
        let members: Vec<_> =
            (1..=5).map(|id| Member { zone: zone(id), ..Member::new(NodeId(id)) }).collect();
        let request = PlanRequest { members: &members, replicas: 5, depth: 4, previous: None };
        let mut router = Router::new(plan(&request).expect("a plan").layout);
        router.prefer_zone("near".to_owned());
        let all = router.candidates(KeyHash(0), 0);
        assert_eq!(all[0], NodeId(4));
        all.iter().for_each(|node| router.on_outcome(*node, Outcome::Answered(1_000), 0));
        assert_eq!(router.candidates(KeyHash(0), 0)[0], NodeId(4));
        (0..50).for_each(|_| router.on_outcome(NodeId(4), Outcome::Answered(50_000), 0));
        assert_ne!(router.candidates(KeyHash(0), 0)[0], NodeId(4));
    }

    #[test]
    fn a_zone_to_stay_in_is_left_only_after_a_failure() {
        let members = [(1, "near"), (2, "far")].map(|(id, zone)| Member::new(NodeId(id)).in_zone(zone));
        let mut router = Router::new(Layout::new(1, 0, 2, members.into(), &[1, 0]).expect("a layout"));
        router.stay_in_zone("near".to_owned());
        router.on_outcome(NodeId(1), Outcome::Answered(50_000), 0);
        let mut read = Call::new(Operation::Read, router.candidates(KeyHash(0), 0));
        assert_eq!(read.next(&mut router, 0), Step::Ask(NodeId(1)));
        assert_eq!(read.next(&mut router, 0), Step::Wait { until: None }, "no hedge");
        router.on_outcome(NodeId(1), Outcome::Unknown, 0);
        assert_eq!(router.candidates(KeyHash(0), 0)[0], NodeId(2));
    }

    #[test]
    fn a_failed_node_is_asked_last_for_a_while() {
        let mut router = router();
        let first = router.candidates(KeyHash(0), 0)[0];
        router.on_outcome(first, Outcome::Unknown, 0);
        assert_eq!(router.candidates(KeyHash(0), AVOID_MICROS - 1)[4], first);
        assert_eq!(router.candidates(KeyHash(0), AVOID_MICROS)[0], first);
    }

    #[test]
    fn hedges_are_at_most_a_tenth() {
        let mut router = router();
        let mut hedges = 0;
        for _ in 0..1_000 {
            router.on_outcome(NodeId(1), Outcome::Answered(500), 0);
            hedges += u32::from(router.try_hedge());
        }
        assert_eq!(hedges, 100);
        assert_eq!((router.hedge_after(NodeId(1)), router.hedge_after(NodeId(2))), (Some(1_000), None));
    }

    #[test]
    fn a_hedge_waits_for_the_usual_latency_and_four_deviations() {
        let mut router = router();
        router.on_outcome(NodeId(1), Outcome::Answered(8_000), 0);
        assert_eq!(router.hedge_after(NodeId(1)), Some(8_000 + 4 * 4_000));
        router.on_outcome(NodeId(1), Outcome::Answered(16_000), 0);
        assert_eq!(router.hedge_after(NodeId(1)), Some(9_000 + 4 * 5_000));
    }

    #[test]
    fn a_write_is_never_sent_twice() {
        assert!(!Outcome::Unknown.may_retry(Operation::Write));
        assert!(Outcome::Unknown.may_retry(Operation::Read));
        assert!(Outcome::Busy.may_retry(Operation::Write));
    }
}
