//! Paces the background requests of peers while this node has clients.
//!
//! The rate limit of a peer protects only that peer's clients. The rows that it sends or requests cost this node as much, so they
//! count toward the local limit too. A request beyond it waits, which slows its sender down because that has a window. The
//! wait is short enough to cause no timeout, and lowers no limit of the sender.

use std::collections::VecDeque;

use gramme_api::Job;
use gramme_ring::NodeId;
use gramme_step::{Cost, Demand, Instant, RequestId, StepContext, Timer};
use gramme_wire::PeerMessage;

/// The longest time for which a request waits, in microseconds.
const MAX_WAIT_US: u64 = 800_000;
/// The cost of the waiting requests beyond which the oldest no longer waits. It bounds their memory.
const MAX_WAITING: Cost = Cost::of_bytes(4 << 20);

#[derive(Debug)]
pub(crate) struct WaitingRequest {
    pub(crate) from: NodeId,
    pub(crate) id: RequestId,
    pub(crate) message: PeerMessage,
    cost: Cost,
    due_at: Instant,
}

/// The background requests that wait for one shard's rate limit.
#[derive(Debug, Default)]
pub(crate) struct Serving {
    waiting: VecDeque<WaitingRequest>,
    waiting_cost: Cost,
    timer: Option<Instant>,
}

impl Serving {
    pub(crate) fn demand(&self, cx: &StepContext) -> Demand {
        // Peers always send a few requests, which must not halve the share of a recovery.
        if self.waiting.is_empty() && !cx.budget.needs_share(Job::Serving) {
            Demand::Idle
        } else {
            Demand::High
        }
    }

    /// Queues a message that is background work of a peer. Returns any other message.
    pub(crate) fn push(
        &mut self,
        cx: &StepContext,
        from: NodeId,
        id: RequestId,
        message: PeerMessage,
    ) -> Option<PeerMessage> {
        let cost = match &message {
            _ if !cx.budget.has_clients() => return Some(message),
            PeerMessage::Repair(repair) => Cost::of_seek(repair.object.len() as u64),
            PeerMessage::Hint(hint) => Cost::of_seek(hint.object.len() as u64),
            // The rows are charged when they have been read.
            PeerMessage::CompareRange(range) => {
                Cost::of_seek(range.keys.iter().map(|row| row.key.as_bytes().len() as u64).sum())
            }
            _ => return Some(message),
        };
        self.waiting_cost += cost;
        self.waiting.push_back(WaitingRequest {
            from,
            id,
            message,
            cost,
            due_at: cx.now.monotonic + MAX_WAIT_US,
        });
        None
    }

    /// Returns the next request that may be handled now. Otherwise, sets the timer for it.
    pub(crate) fn pop(&mut self, cx: &mut StepContext) -> Option<WaitingRequest> {
        let ready_at = self.waiting.front()?.due_at.min(Instant(cx.balance(Job::Serving).ready_at()));
        if cx.now.monotonic < ready_at && self.waiting_cost <= MAX_WAITING {
            cx.timers.set_if_earlier(&mut self.timer, Some(ready_at), Timer::Serving);
            return None;
        }
        let request = self.waiting.pop_front()?;
        self.waiting_cost -= request.cost;
        cx.charge_served(request.cost);
        Some(request)
    }

    /// Handles [`Timer::Serving`]. The shard then calls [`Self::pop`].
    pub(crate) const fn on_timer(&mut self) {
        self.timer = None;
    }
}
