//! The queue of future events, ordered by time. Events of the same time are in the order in which they were added.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use gramme_api::ClientRequest;
use gramme_step::{Input, Ticket};

use crate::fault::Fault;
use crate::network::Packet;

#[derive(Debug)]
pub(crate) enum Event {
    /// A message reaches its node.
    Arrive(Packet),
    /// An input from the node itself, such as a loaded row or an undelivered message.
    Own {
        node: usize,
        life: u64,
        lane: usize,
        input: Box<Input>,
    },
    Timer {
        node: usize,
        life: u64,
        lane: usize,
    },
    /// The disk has written all submitted batches.
    Written {
        node: usize,
        life: u64,
    },
    /// A sync ends.
    Synced {
        node: usize,
        life: u64,
        sync: u64,
    },
    /// A client begins its next operation.
    Client(usize),
    /// A client's request reaches its node.
    Request {
        client: Option<usize>,
        node: usize,
        /// The process for which it is meant, if not for any.
        life: Option<u64>,
        ticket: Ticket,
        request: Box<ClientRequest>,
    },
    /// An answer reaches its client.
    Answer {
        client: usize,
        ticket: Ticket,
        response: Box<gramme_api::Response>,
    },
    /// A client has waited for a while, and may ask another node as well.
    Hedge {
        client: usize,
        operation: Ticket,
    },
    /// A client gives up.
    Patience {
        client: usize,
        operation: Ticket,
    },
    /// A fault strikes.
    Strike(Fault),
    /// A fault ends.
    Heal(Heal),
    Start(usize),
    /// Two nodes notice that they cannot hear each other, unless they can again.
    Silence {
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
    Cut(Vec<(usize, usize)>),
    SlowNode(usize),
    SlowDisk(usize),
    Wake(usize),
    ReadErrors(usize),
    DiskFull(usize),
    Clock(usize),
    /// The directory is replaced by its snapshot.
    RollBack(usize),
    /// The process of a copied directory meets the original.
    Copy,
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
        let place = self.free.pop().unwrap_or_else(|| {
            self.events.push(None);
            self.events.len() - 1
        });
        self.events[place] = Some(event);
        self.pushed += 1;
        self.order.push(Reverse((at, self.pushed, place)));
    }

    pub(crate) fn pop(&mut self) -> Option<(u64, Event)> {
        let Reverse((at, _, place)) = self.order.pop()?;
        self.free.push(place);
        self.events[place].take().map(|event| (at, event))
    }

    pub(crate) fn next_time(&self) -> Option<u64> {
        self.order.peek().map(|Reverse((at, ..))| *at)
    }

    /// Drops the events that `keep` refuses.
    pub(crate) fn retain(&mut self, keep: impl Fn(&Event) -> bool) {
        let order = std::mem::take(&mut self.order).into_sorted_vec();
        for Reverse((at, number, place)) in order.into_iter().rev() {
            if self.events[place].as_ref().is_some_and(&keep) {
                self.order.push(Reverse((at, number, place)));
            } else {
                self.events[place] = None;
                self.free.push(place);
            }
        }
    }
}
