//! The simulator's event queue, ordered by time. Events with the same time keep their insertion order.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use gramme_api::ClientRequest;
use gramme_step::{ClientRequestId, Input};

use crate::fault::Fault;
use crate::network::Packet;

#[derive(Debug)]
pub(crate) enum Event {
    /// A peer message arrives at its node.
    Arrive(Packet),
    /// A slow link can transmit again.
    Transmit {
        from: usize,
        to: usize,
    },
    /// A reader thread has finished a slow read.
    ReaderIdle {
        node: usize,
        run_id: u64,
        pool: usize,
    },
    /// A simulator event that delivers an input originating on the node itself, such as a disk read result or
    /// a failed-send notification.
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
    /// A disk sync completes.
    Synced {
        node: usize,
        run_id: u64,
        sync: u64,
    },
    /// A simulator event that makes the given client start its next operation.
    Client(usize),
    /// A client's request reaches its node.
    Request {
        client: Option<usize>,
        node: usize,
        /// The ID of the node process that the client request is for, or `None` for any process of the node.
        run_id: Option<u64>,
        request_id: ClientRequestId,
        request: Box<ClientRequest>,
    },
    /// A response reaches its client.
    Response {
        client: usize,
        request_id: ClientRequestId,
        response: Box<gramme_api::Response>,
    },
    /// A client's hedge delay has elapsed, so it may also send the request to another node.
    Hedge {
        client: usize,
        operation: ClientRequestId,
    },
    /// A client's operation times out.
    ClientTimeout {
        client: usize,
        operation: ClientRequestId,
    },
    /// The client of the given register takes its next step.
    Register(usize),
    /// The client of the given expiring counter takes its next step.
    ExpiringCounter(usize),
    /// The given watcher sends its next request, unless it is waiting for a response.
    Watcher(usize),
    /// The crash loop takes its next step.
    CrashLoop,
    /// An operation on a strict key starts.
    StrictOperation,
    /// A fault is injected.
    InjectFault(Fault),
    /// A fault is healed.
    Heal(Heal),
    Start(usize),
    /// A process that was asked to stop exits if it has handed over, or if its deadline has passed.
    Exit {
        node: usize,
        run_id: u64,
        deadline: u64,
    },
    /// The operator installs the old release on the given node.
    Downgrade(usize),
    /// Two nodes detect that their connection is down, unless it has recovered.
    DetectDisconnect {
        between: (usize, usize),
    },
    /// Two nodes connect, if the network allows it.
    Connect {
        between: (usize, usize),
    },
}

/// An action that ends an injected fault.
#[derive(Clone, Debug)]
pub(crate) enum Heal {
    /// Ends a simulated network partition by unblocking the given `(from, to)` directions.
    NetworkPartition(Vec<(usize, usize)>),
    SlowNode(usize),
    SlowDisk(usize),
    Slowdowns,
    Wake(usize),
    ReadErrors(usize),
    DiskFull(usize),
    Clock(usize),
    /// Rolls a simulated node's data directory back to the snapshot taken earlier, and restarts the node.
    RollBack(usize),
    /// Ends a cloned-node fault by stopping either the cloned process or the original.
    Clone,
}

/// A priority queue of events, ordered by simulated time.
#[derive(Debug, Default)]
pub(crate) struct Queue {
    /// A min-heap that orders the simulator's pending events by time and then by insertion, and holds each
    /// event's storage index.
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

    /// Removes the events for which `keep` returns `false`.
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
