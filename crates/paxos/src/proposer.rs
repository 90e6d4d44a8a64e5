//! The Paxos proposer role, which collects promises and then acceptances for one value.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use gramme_base::NodeId;

use crate::message::{Ballot, Message};

/// The phase of a proposer's current attempt.
#[derive(Debug)]
enum Phase {
    /// Phase 1. Holds the acceptors that have promised, with their previously accepted values.
    Preparing(BTreeMap<NodeId, Option<(Ballot, Bytes)>>),
    /// Phase 2. Holds the proposed value and the acceptors that have accepted it.
    Accepting(Bytes, BTreeSet<NodeId>),
    /// The Paxos attempt cannot continue, because an acceptor has promised a higher ballot to another
    /// proposer.
    Preempted,
}

#[derive(Debug)]
pub(crate) struct Proposer {
    pub(crate) ballot: Ballot,
    /// The value to propose if no acceptor has accepted one yet.
    pub(crate) proposed_value: Bytes,
    /// The number of earlier attempts at this Paxos proposal.
    pub(crate) attempts: u32,
    phase: Phase,
}

/// The proposer's next step after an acceptor's reply.
#[derive(Debug)]
pub(crate) enum Progress {
    Pending,
    /// A request that the caller send this Paxos message to all acceptors.
    Broadcast(Message),
    Decided(Bytes),
}

impl Proposer {
    pub(crate) const fn new(ballot: Ballot, proposed_value: Bytes, attempts: u32) -> Self {
        Self { ballot, proposed_value, attempts, phase: Phase::Preparing(BTreeMap::new()) }
    }

    /// Handles an acceptor's `Promise`, and starts the accept phase once a majority has promised.
    pub(crate) fn on_promise(
        &mut self,
        from: NodeId,
        ballot: Ballot,
        accepted: Option<(Ballot, Bytes)>,
        majority: usize,
    ) -> Progress {
        let Phase::Preparing(promises) = &mut self.phase else { return Progress::Pending };
        if ballot != self.ballot {
            return Progress::Pending;
        }
        promises.insert(from, accepted);
        if promises.len() < majority {
            return Progress::Pending;
        }
        // If a value was already decided, a majority accepted it, including at least one of these acceptors.
        let accepted = promises.values().flatten().max_by_key(|(ballot, _)| *ballot);
        let value = accepted.map_or_else(|| self.proposed_value.clone(), |(_, value)| value.clone());
        self.phase = Phase::Accepting(value.clone(), BTreeSet::new());
        Progress::Broadcast(Message::Accept { ballot, value })
    }

    /// Handles an acceptor's `Accepted`, and decides the value once a majority has accepted it.
    pub(crate) fn on_accepted(&mut self, from: NodeId, ballot: Ballot, majority: usize) -> Progress {
        let Phase::Accepting(value, accepted) = &mut self.phase else { return Progress::Pending };
        if ballot != self.ballot {
            return Progress::Pending;
        }
        accepted.insert(from);
        if accepted.len() < majority { Progress::Pending } else { Progress::Decided(value.clone()) }
    }

    /// Handles a Paxos acceptor's rejection, which ends the proposer's attempt if it refers to the current
    /// ballot.
    pub(crate) fn on_nack(&mut self, ballot: Ballot) {
        if ballot == self.ballot {
            self.phase = Phase::Preempted;
        }
    }
}
