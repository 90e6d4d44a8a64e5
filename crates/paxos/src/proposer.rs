//! The proposer: collects promises, then acceptances of one value.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use gramme_ring::NodeId;

use crate::message::{Ballot, Message};

/// The phase of an attempt.
#[derive(Debug)]
enum Phase {
    /// The voters that have promised, with the values that they had accepted.
    Preparing(BTreeMap<NodeId, Option<(Ballot, Bytes)>>),
    /// The value, and the voters that have accepted it.
    Accepting(Bytes, BTreeSet<NodeId>),
    /// Another proposer has a later ballot.
    Preempted,
}

#[derive(Debug)]
pub(crate) struct Proposer {
    pub(crate) ballot: Ballot,
    /// The value to propose if no voter has accepted one yet.
    pub(crate) proposed_value: Bytes,
    /// The number of earlier attempts.
    pub(crate) attempts: u32,
    phase: Phase,
}

/// What follows from an answer.
#[derive(Debug)]
pub(crate) enum Progress {
    Pending,
    /// Send this message to all voters.
    Broadcast(Message),
    Decided(Bytes),
}

impl Proposer {
    pub(crate) const fn new(ballot: Ballot, proposed_value: Bytes, attempts: u32) -> Self {
        Self { ballot, proposed_value, attempts, phase: Phase::Preparing(BTreeMap::new()) }
    }

    /// Handles a voter's promise.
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
        // If a value was already decided, a majority has accepted it, so at least one of these voters has.
        let accepted = promises.values().flatten().max_by_key(|(ballot, _)| *ballot);
        let value = accepted.map_or_else(|| self.proposed_value.clone(), |(_, value)| value.clone());
        self.phase = Phase::Accepting(value.clone(), BTreeSet::new());
        Progress::Broadcast(Message::Accept { ballot, value })
    }

    /// Handles a voter's acceptance of the value.
    pub(crate) fn on_accepted(&mut self, from: NodeId, ballot: Ballot, majority: usize) -> Progress {
        let Phase::Accepting(value, accepted) = &mut self.phase else { return Progress::Pending };
        if ballot != self.ballot {
            return Progress::Pending;
        }
        accepted.insert(from);
        if accepted.len() < majority { Progress::Pending } else { Progress::Decided(value.clone()) }
    }

    /// Handles a refusal. It only matters if it is for the current ballot.
    pub(crate) fn on_nack(&mut self, ballot: Ballot) {
        if ballot == self.ballot {
            self.phase = Phase::Preempted;
        }
    }
}
