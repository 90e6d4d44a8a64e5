//! The retry and hedging state machine for one client request.
//!
//! The rules for retries, hedged reads and unknown outcomes are easy to get wrong. Typical errors are to
//! retry the hedge target after the first node has failed, to hedge every attempt, or to send a write twice.
//! The rules are therefore implemented only here, without a clock or a network. Both the clients and the
//! simulator use them.

use gramme_ring::NodeId;

use crate::{AttemptResult, Operation, Router};

/// The maximum number of nodes to which one request is sent.
pub const MAX_ATTEMPTS: usize = 3;

/// The next action for a client request with retries and hedging: send it to a node, wait, or finish with a
/// result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Send the request to this node.
    Send(NodeId),
    /// Wait for the outcome of a request that was already sent to a node. If none arrives by the deadline,
    /// call [`RequestState::next`] again.
    Wait {
        /// The time until which to wait for a node's response, in microseconds, or `None` to wait only for an
        /// outcome.
        deadline: Option<u64>,
    },
    /// The request has completed with this result.
    Done(RequestResult),
}

/// The final result of a request after all attempts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestResult {
    /// The given node sent a final response: a result, or an error that a retry cannot fix.
    Success(NodeId),
    /// The request was not executed. The given node was the last to reject it, and its response has the
    /// reason.
    Rejected(NodeId),
    /// The request was not executed, because no node could be reached.
    Unreachable,
    /// The request was sent, but no response was received.
    OutcomeUnknown,
}

/// The state machine of one in-flight request, which decides when to retry and when to hedge.
///
/// ```
/// use gramme_ring::NodeId;
/// use gramme_router::{RequestState, Operation, AttemptResult, Router, Action, RequestResult};
/// # use gramme_ring::{plan, Member, PlanRequest};
/// # let members: Vec<_> = (1..=3).map(|id| Member::new(NodeId(id))).collect();
/// # let planned = plan(&PlanRequest::new(&members, 3, 4))?;
/// let mut router = Router::new(planned.layout);
/// let mut request = RequestState::new(Operation::Write, vec![NodeId(1), NodeId(2), NodeId(3)]);
/// assert_eq!(request.next(&mut router, 0), Action::Send(NodeId(1)));
/// // The node failed without changing anything, so the write is retried on the next node.
/// request.on_outcome(&mut router, NodeId(1), AttemptResult::Failed, 10);
/// assert_eq!(request.next(&mut router, 10), Action::Send(NodeId(2)));
/// // No response arrived. The write may have been applied, so it is not retried.
/// request.on_outcome(&mut router, NodeId(2), AttemptResult::Unknown, 20);
/// assert_eq!(request.next(&mut router, 20), Action::Done(RequestResult::OutcomeUnknown));
/// # Ok::<(), gramme_ring::PlanError>(())
/// ```
#[derive(Clone, Debug)]
pub struct RequestState {
    operation: Operation,
    /// The candidate nodes to which the request has not been sent yet, in reverse order.
    untried: Vec<NodeId>,
    /// The nodes that were sent the request and have not responded yet.
    in_flight: Vec<NodeId>,
    /// The time at which the read may be hedged to a second node, in microseconds.
    hedge_at: Option<u64>,
    is_hedged: bool,
    is_unknown: bool,
    rejected_by: Option<NodeId>,
    result: Option<RequestResult>,
}

impl RequestState {
    /// Creates a request that tries the first [`MAX_ATTEMPTS`] of `candidates` in order, each at most once.
    #[must_use]
    pub fn new(operation: Operation, mut candidates: Vec<NodeId>) -> Self {
        candidates.truncate(MAX_ATTEMPTS);
        candidates.reverse();
        Self {
            operation,
            untried: candidates,
            in_flight: Vec::new(),
            hedge_at: None,
            is_hedged: false,
            is_unknown: false,
            rejected_by: None,
            result: None,
        }
    }

    /// Returns what the caller must do next for a client request at time `now`: send it to a node, wait, or
    /// finish.
    pub fn next(&mut self, router: &mut Router, now: u64) -> Action {
        if let Some(result) = self.result {
            return Action::Done(result);
        }
        if self.in_flight.is_empty() {
            return self.send_next(router, now);
        }
        match self.hedge_at {
            Some(at) if at <= now => {
                self.hedge_at = None;
                self.is_hedged = true;
                if router.try_hedge() { self.send_next(router, now) } else { Action::Wait { deadline: None } }
            }
            deadline => Action::Wait { deadline },
        }
    }

    fn send_next(&mut self, router: &Router, now: u64) -> Action {
        let Some(node) = self.untried.pop() else { return Action::Done(self.final_result()) };
        self.in_flight.push(node);
        let has_second = self
            .untried
            .last()
            .is_some_and(|next| !router.is_last_resort(*next) || router.is_last_resort(node));
        let may_hedge = self.operation == Operation::Read && !self.is_hedged && has_second;
        self.hedge_at = router.hedge_after(node).filter(|_| may_hedge).map(|after| now.saturating_add(after));
        Action::Send(node)
    }

    /// Records the outcome of sending the request to `node`, and reports it to the router.
    pub fn on_outcome(&mut self, router: &mut Router, node: NodeId, outcome: AttemptResult, now: u64) {
        let Some(at) = self.in_flight.iter().position(|pending| *pending == node) else { return };
        self.in_flight.remove(at);
        router.on_outcome(node, outcome, now);
        if self.result.is_some() {
            return;
        }
        match outcome {
            AttemptResult::Success(_) => self.result = Some(RequestResult::Success(node)),
            AttemptResult::Overloaded | AttemptResult::Failed => self.rejected_by = Some(node),
            AttemptResult::NotSent => {}
            AttemptResult::Unknown => self.is_unknown = true,
        }
        if self.result.is_none() && !outcome.may_retry(self.operation) {
            self.result = Some(self.final_result());
        }
    }

    /// Aborts the request without waiting for outstanding responses, and returns its result.
    pub fn abort(&mut self, router: &mut Router, now: u64) -> RequestResult {
        while let Some(node) = self.in_flight.first().copied() {
            self.on_outcome(router, node, AttemptResult::Unknown, now);
        }
        *self.result.get_or_insert(RequestResult::OutcomeUnknown)
    }

    /// Returns the nodes that were sent the request and have not responded yet.
    #[must_use]
    pub fn in_flight(&self) -> &[NodeId] {
        &self.in_flight
    }

    fn final_result(&self) -> RequestResult {
        match (self.is_unknown, self.rejected_by) {
            (true, _) => RequestResult::OutcomeUnknown,
            (false, Some(node)) => RequestResult::Rejected(node),
            (false, None) => RequestResult::Unreachable,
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
        let planned = plan(&PlanRequest::new(&members, 3, 4));
        let mut router = Router::new(planned.expect("a plan").layout);
        // Provide a budget for hedged reads, and known latencies.
        for _ in 0..100 {
            router.on_outcome(A, AttemptResult::Success(2_000), 0);
        }
        router.on_outcome(B, AttemptResult::Success(2_000), 0);
        router
    }

    fn hedged(router: &mut Router) -> (RequestState, u64) {
        let mut request = RequestState::new(Operation::Read, vec![A, B, C, NodeId(4)]);
        assert_eq!(request.next(router, 0), Action::Send(A));
        let Action::Wait { deadline: Some(at) } = request.next(router, 0) else {
            panic!("expected a hedge deadline")
        };
        assert_eq!(request.next(router, at - 1), Action::Wait { deadline: Some(at) });
        assert_eq!(request.next(router, at), Action::Send(B));
        assert_eq!(
            request.next(router, at),
            Action::Wait { deadline: None },
            "a request is hedged at most once"
        );
        (request, at)
    }

    #[test]
    fn slow_read_is_hedged_once_and_no_node_is_tried_twice() {
        let mut router = router();
        let (mut request, at) = hedged(&mut router);
        request.on_outcome(&mut router, B, AttemptResult::Overloaded, at);
        assert_eq!(
            request.next(&mut router, at),
            Action::Wait { deadline: None },
            "the first node may still respond"
        );
        request.on_outcome(&mut router, A, AttemptResult::Unknown, at);
        assert_eq!(request.next(&mut router, at), Action::Send(C), "the hedge target is not retried");
        assert_eq!(request.next(&mut router, at), Action::Wait { deadline: None });
        request.on_outcome(&mut router, C, AttemptResult::Failed, at);
        assert_eq!(request.next(&mut router, at), Action::Done(RequestResult::OutcomeUnknown));
    }

    #[test]
    fn first_response_wins() {
        let mut router = router();
        let (mut request, at) = hedged(&mut router);
        request.on_outcome(&mut router, A, AttemptResult::Success(5_000), at);
        assert_eq!(request.next(&mut router, at), Action::Done(RequestResult::Success(A)));
        request.on_outcome(&mut router, B, AttemptResult::Success(9_000), at + 1);
        assert_eq!(request.next(&mut router, at + 1), Action::Done(RequestResult::Success(A)));
    }

    #[test]
    fn write_is_retried_only_if_not_started() {
        let mut router = router();
        let mut request = RequestState::new(Operation::Write, vec![A, B, C]);
        for (node, outcome) in
            [(A, AttemptResult::NotSent), (B, AttemptResult::Overloaded), (C, AttemptResult::Failed)]
        {
            assert_eq!(request.next(&mut router, 0), Action::Send(node));
            assert_eq!(
                request.next(&mut router, 0),
                Action::Wait { deadline: None },
                "writes are not hedged"
            );
            request.on_outcome(&mut router, node, outcome, 0);
        }
        assert_eq!(request.next(&mut router, 0), Action::Done(RequestResult::Rejected(C)));
        let mut no_candidates = RequestState::new(Operation::Write, vec![]);
        assert_eq!(no_candidates.next(&mut router, 0), Action::Done(RequestResult::Unreachable));
    }

    #[test]
    fn aborted_request_has_unknown_outcome() {
        let mut router = router();
        let (mut request, at) = hedged(&mut router);
        assert_eq!(request.abort(&mut router, at), RequestResult::OutcomeUnknown);
        assert!(request.in_flight().is_empty());
    }
}
