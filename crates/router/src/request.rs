//! The state of one client request: which node to ask next, when to also ask a second one, and the result.
//!
//! The rules for retries, hedged reads and unknown outcomes are easy to get wrong. Typical mistakes are to ask the second
//! node again after the first has failed, to hedge every attempt, or to send a write twice. So the rules are implemented
//! only here, without a clock or a network. Clients and the simulator both use them.

use gramme_ring::NodeId;

use crate::{Operation, Outcome, Router};

/// The maximum number of nodes that are asked for one request.
pub const ATTEMPTS: usize = 3;

/// The next step of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Send the request to this node.
    Ask(NodeId),
    /// Wait for an outcome. If there is none at this time, call [`Call::next`] again.
    Wait {
        /// The time in microseconds, or `None` to wait for an outcome only.
        until: Option<u64>,
    },
    /// The request has ended.
    Done(Verdict),
}

/// The result of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// This node has answered.
    Answered(NodeId),
    /// The request was not executed. This node was the last to refuse it, and has given the reason.
    Refused(NodeId),
    /// The request was not executed, because no node could be reached.
    Unreachable,
    /// The request was sent, but there was no answer.
    Unknown,
}

/// A request in progress.
///
/// ```
/// use gramme_ring::NodeId;
/// use gramme_router::{Call, Operation, Outcome, Router, Step, Verdict};
/// # use gramme_ring::{plan, Member, PlanRequest};
/// # let members: Vec<_> = (1..=3).map(|id| Member::new(NodeId(id))).collect();
/// # let planned = plan(&PlanRequest { members: &members, replicas: 3, depth: 4, previous: None })?;
/// let mut router = Router::new(planned.layout);
/// let mut call = Call::new(Operation::Write, vec![NodeId(1), NodeId(2), NodeId(3)]);
/// assert_eq!(call.next(&mut router, 0), Step::Ask(NodeId(1)));
/// // The node was unable to do it and changed nothing, so the next one is asked.
/// call.on_outcome(&mut router, NodeId(1), Outcome::Unable, 10);
/// assert_eq!(call.next(&mut router, 10), Step::Ask(NodeId(2)));
/// // There was no answer, and the write may have been applied, so it is not repeated.
/// call.on_outcome(&mut router, NodeId(2), Outcome::Unknown, 20);
/// assert_eq!(call.next(&mut router, 20), Step::Done(Verdict::Unknown));
/// # Ok::<(), gramme_ring::PlanError>(())
/// ```
#[derive(Clone, Debug)]
pub struct Call {
    operation: Operation,
    /// Nodes that have not been asked yet, in reverse order.
    others: Vec<NodeId>,
    /// Nodes that were asked and have not answered yet.
    open: Vec<NodeId>,
    /// When a second node may be asked as well.
    hedge_at: Option<u64>,
    is_hedged: bool,
    is_unknown: bool,
    refused_by: Option<NodeId>,
    verdict: Option<Verdict>,
}

impl Call {
    /// A request to the first [`ATTEMPTS`] of these nodes, in this order. Each is asked at most once.
    #[must_use]
    pub fn new(operation: Operation, mut candidates: Vec<NodeId>) -> Self {
        candidates.truncate(ATTEMPTS);
        candidates.reverse();
        Self {
            operation,
            others: candidates,
            open: Vec::new(),
            hedge_at: None,
            is_hedged: false,
            is_unknown: false,
            refused_by: None,
            verdict: None,
        }
    }

    /// The next step at time `now`.
    pub fn next(&mut self, router: &mut Router, now: u64) -> Step {
        if let Some(verdict) = self.verdict {
            return Step::Done(verdict);
        }
        if self.open.is_empty() {
            return self.ask_next(router, now);
        }
        match self.hedge_at {
            Some(at) if at <= now => {
                self.hedge_at = None;
                self.is_hedged = true;
                if router.try_hedge() { self.ask_next(router, now) } else { Step::Wait { until: None } }
            }
            until => Step::Wait { until },
        }
    }

    fn ask_next(&mut self, router: &Router, now: u64) -> Step {
        let Some(node) = self.others.pop() else { return Step::Done(self.conclude()) };
        self.open.push(node);
        let has_second = self
            .others
            .last()
            .is_some_and(|next| !router.is_last_resort(*next) || router.is_last_resort(node));
        let may_hedge = self.operation == Operation::Read && !self.is_hedged && has_second;
        self.hedge_at = router.hedge_after(node).filter(|_| may_hedge).map(|after| now.saturating_add(after));
        Step::Ask(node)
    }

    /// Handles the outcome of asking a node, and tells the router.
    pub fn on_outcome(&mut self, router: &mut Router, node: NodeId, outcome: Outcome, now: u64) {
        let Some(at) = self.open.iter().position(|open| *open == node) else { return };
        self.open.remove(at);
        router.on_outcome(node, outcome, now);
        if self.verdict.is_some() {
            return;
        }
        match outcome {
            Outcome::Answered(_) => self.verdict = Some(Verdict::Answered(node)),
            Outcome::Busy | Outcome::Unable => self.refused_by = Some(node),
            Outcome::NotSent => {}
            Outcome::Unknown => self.is_unknown = true,
        }
        if self.verdict.is_none() && !outcome.may_retry(self.operation) {
            self.verdict = Some(self.conclude());
        }
    }

    /// Ends the request without waiting for more answers.
    pub fn give_up(&mut self, router: &mut Router, now: u64) -> Verdict {
        while let Some(node) = self.open.first().copied() {
            self.on_outcome(router, node, Outcome::Unknown, now);
        }
        *self.verdict.get_or_insert(Verdict::Unknown)
    }

    /// Nodes that were asked and have not answered yet.
    #[must_use]
    pub fn open(&self) -> &[NodeId] {
        &self.open
    }

    fn conclude(&self) -> Verdict {
        match (self.is_unknown, self.refused_by) {
            (true, _) => Verdict::Unknown,
            (false, Some(node)) => Verdict::Refused(node),
            (false, None) => Verdict::Unreachable,
        }
    }
}

#[cfg(test)]
mod tests {
    use gramme_ring::{Member, PlanRequest, plan};

    use super::*;

    const A: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);
    const C: NodeId = NodeId(3);

    fn router() -> Router {
        let members: Vec<_> = (1..=3).map(|id| Member::new(NodeId(id))).collect();
        let planned = plan(&PlanRequest { members: &members, replicas: 3, depth: 4, previous: None });
        let mut router = Router::new(planned.expect("a plan").layout);
        // Provide a budget for hedged reads, and known latencies.
        (0..100).for_each(|_| router.on_outcome(A, Outcome::Answered(2_000), 0));
        router.on_outcome(B, Outcome::Answered(2_000), 0);
        router
    }

    fn hedged(router: &mut Router) -> (Call, u64) {
        let mut call = Call::new(Operation::Read, vec![A, B, C, NodeId(4)]);
        assert_eq!(call.next(router, 0), Step::Ask(A));
        let Step::Wait { until: Some(at) } = call.next(router, 0) else { panic!("a hedge") };
        assert_eq!(call.next(router, at - 1), Step::Wait { until: Some(at) });
        assert_eq!(call.next(router, at), Step::Ask(B));
        assert_eq!(call.next(router, at), Step::Wait { until: None }, "one hedge a request");
        (call, at)
    }

    #[test]
    fn a_slow_read_is_hedged_once_and_nobody_is_asked_twice() {
        let mut router = router();
        let (mut call, at) = hedged(&mut router);
        call.on_outcome(&mut router, B, Outcome::Busy, at);
        assert_eq!(call.next(&mut router, at), Step::Wait { until: None }, "the first may still answer");
        call.on_outcome(&mut router, A, Outcome::Unknown, at);
        assert_eq!(call.next(&mut router, at), Step::Ask(C), "not the one that was hedged to");
        assert_eq!(call.next(&mut router, at), Step::Wait { until: None });
        call.on_outcome(&mut router, C, Outcome::Unable, at);
        assert_eq!(call.next(&mut router, at), Step::Done(Verdict::Unknown));
    }

    #[test]
    fn the_first_answer_counts() {
        let mut router = router();
        let (mut call, at) = hedged(&mut router);
        call.on_outcome(&mut router, A, Outcome::Answered(5_000), at);
        assert_eq!(call.next(&mut router, at), Step::Done(Verdict::Answered(A)));
        call.on_outcome(&mut router, B, Outcome::Answered(9_000), at + 1);
        assert_eq!(call.next(&mut router, at + 1), Step::Done(Verdict::Answered(A)));
    }

    #[test]
    fn a_write_goes_on_only_where_nothing_was_begun() {
        let mut router = router();
        let mut call = Call::new(Operation::Write, vec![A, B, C]);
        for (node, outcome) in [(A, Outcome::NotSent), (B, Outcome::Busy), (C, Outcome::Unable)] {
            assert_eq!(call.next(&mut router, 0), Step::Ask(node));
            assert_eq!(call.next(&mut router, 0), Step::Wait { until: None }, "writes are not hedged");
            call.on_outcome(&mut router, node, outcome, 0);
        }
        assert_eq!(call.next(&mut router, 0), Step::Done(Verdict::Refused(C)));
        let mut nobody = Call::new(Operation::Write, vec![]);
        assert_eq!(nobody.next(&mut router, 0), Step::Done(Verdict::Unreachable));
    }

    #[test]
    fn what_is_given_up_is_unknown() {
        let mut router = router();
        let (mut call, at) = hedged(&mut router);
        assert_eq!(call.give_up(&mut router, at), Verdict::Unknown);
        assert!(call.open().is_empty());
    }
}
