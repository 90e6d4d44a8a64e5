//! Ballots and the messages between Paxos proposers and acceptors.

use bytes::Bytes;
use gramme_base::NodeId;

/// A Paxos ballot number, which is unique across all attempts of all proposers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ballot {
    /// The round number of a Paxos ballot, which increases with each attempt to propose.
    pub round: u64,
    /// The ID of the node that proposes with this Paxos ballot.
    pub node: NodeId,
}

impl Default for Ballot {
    /// Returns the lowest ballot.
    fn default() -> Self {
        Self { round: 0, node: NodeId(0) }
    }
}

gramme_base::structs! { Ballot { round: u64, node: NodeId } }

/// A Paxos protocol message. Delayed, lost and duplicate messages do not affect safety.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Message {
    /// Phase 1a: requests a promise to reject lower ballots.
    Prepare(Ballot),
    /// Phase 1b: promises to reject lower ballots, and reports the acceptor's most recently accepted value.
    Promise {
        ballot: Ballot,
        /// The accepted value and its ballot, if any.
        accepted: Option<(Ballot, Bytes)>,
    },
    /// Phase 2a: requests that the acceptor accept a value.
    Accept { ballot: Ballot, value: Bytes },
    /// Phase 2b: reports that the acceptor has accepted the value of this ballot.
    Accepted(Ballot),
    /// Rejects a request because the acceptor has promised a higher ballot.
    Nack {
        ballot: Ballot,
        /// The higher ballot that the acceptor has promised.
        promised: Ballot,
    },
    /// Announces the decided value.
    Decided(Bytes),
}

gramme_base::enums! {
    Message {
        Prepare(ballot) = 1,
        Promise { ballot, accepted } = 2,
        Accept { ballot, value } = 3,
        Accepted(ballot) = 4,
        Nack { ballot, promised } = 5,
        Decided(value) = 6,
    }
}
