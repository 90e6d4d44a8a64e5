//! The queue of future events, ordered by time. Events of the same time are in the order in which they were added.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use gramme_api::ClientRequest;
use gramme_step::{ClientRequestId, Input};

use crate::fault::Fault;
use crate::network::Packet;

#[derive(Debug)]
pub(crate) enum Event {
    /// A message reaches its node.
    Arrive(Packet),
    /// An input from the node itself, such as a loaded row or an undelivered message.
    Local {
        node: usize,
        run_id: u64,
        shard: usize,
        input: Box<Input>,
    },
    Timer {
        node: usize,
        run_id: u64,
        shard: usize,
    },
    /// The disk has written all submitted batches.
    Written {
        node: usize,
        run_id: u64,
    },
    /// A sync ends.
    Synced {
        node: usize,
        run_id: u64,
        sync: u64,
    },
    /// A client begins its next operation.
    Client(usize),
    /// A client's request reaches its node.
    Request {
        client: Option<usize>,
        node: usize,
        /// The process for which it is meant, if not for any.
        run_id: Option<u64>,
        request_id: ClientRequestId,
        request: Box<ClientRequest>,
    },
    /// An answer reaches its client.
    Response {
        client: usize,
        request_id: ClientRequestId,
        response: Box<gramme_api::Response>,
    },
    /// A client has waited for a while, and may ask another node as well.
    Hedge {
        client: usize,
        operation: ClientRequestId,
    },
    /// A client gives up.
    ClientTimeout {
        client: usize,
        operation: ClientRequestId,
    },
    /// A fault strikes.
    InjectFault(Fault),
    /// A fault ends.
    Heal(Heal),
    Start(usize),
    /// Two nodes notice that they cannot hear each other, unless they can again.
    DetectDisconnect {
        between: (usize, usize),
    },
    /// Two nodes connect, if they can.
    Connect {
        between: (usize, usize),
    },
}

/// The fault that ends.
#[derive(Clone, Debug)]
pub(crate) enum Heal {
    /// These directions are open again.
    NetworkPartition(Vec<(usize, usize)>),
    SlowNode(usize),
    SlowDisk(usize),
    Wake(usize),
    ReadErrors(usize),
    DiskFull(usize),
    Clock(usize),
    /// The directory is replaced by its snapshot.
    RollBack(usize),
    /// The process of a copied directory meets the original.
    Clone,
}

/// Events by time.
#[derive(Debug, Default)]
pub(crate) struct Queue {
    /// Time, number and index of each event.
    order: BinaryHeap<Reverse<(u64, u64, usize)>>,
    events: Vec<Option<Event>>,
    free: Vec<usize>,
    pushed: u64,
}

impl Queue {
    pub(crate) fn push(&mut self, at: u64, event: Event) {
        let index = self.free.pop().unwrap_or_else(|| {
            self.events.push(None);
            self.events.len() - 1
        });
        self.events[index] = Some(event);
        self.pushed += 1;
        self.order.push(Reverse((at, self.pushed, index)));
    }

    pub(crate) fn pop(&mut self) -> Option<(u64, Event)> {
        let Reverse((at, _, index)) = self.order.pop()?;
        self.free.push(index);
        self.events[index].take().map(|event| (at, event))
    }

    pub(crate) fn next_time(&self) -> Option<u64> {
        self.order.peek().map(|Reverse((at, ..))| *at)
    }

    /// Drops the events that `keep` refuses.
    pub(crate) fn retain(&mut self, keep: impl Fn(&Event) -> bool) {
        let order = std::mem::take(&mut self.order).into_sorted_vec();
        for Reverse((at, number, index)) in order.into_iter().rev() {
            if self.events[index].as_ref().is_some_and(&keep) {
                self.order.push(Reverse((at, number, index)));
            } else {
                self.events[index] = None;
                self.free.push(index);
            }
        }
    }
}
