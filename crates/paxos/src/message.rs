//! The messages between proposers and voters.

use bytes::Bytes;
use gramme_ring::NodeId;

/// The number of an attempt. Every attempt of every proposer has a different one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ballot {
    /// Grows with each attempt.
    pub round: u64,
    /// The proposer.
    pub node: NodeId,
}

impl Default for Ballot {
    /// The lowest ballot.
    fn default() -> Self {
        Self { round: 0, node: NodeId(0) }
    }
}

gramme_base::structs! { Ballot { round: u64, node: NodeId } }

/// A message. Late, lost and duplicate messages do no harm.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Message {
    /// Asks for a promise to ignore earlier ballots.
    Prepare(Ballot),
    /// The promise, with the value that the voter has accepted last.
    Promise {
        ballot: Ballot,
        /// The accepted value and its ballot, if any.
        accepted: Option<(Ballot, Bytes)>,
    },
    /// Asks the voter to accept a value.
    Accept { ballot: Ballot, value: Bytes },
    /// The voter has accepted the value of this ballot.
    Accepted(Ballot),
    /// The voter has promised a later ballot to another proposer.
    Nack {
        ballot: Ballot,
        /// The ballot that was promised.
        promised: Ballot,
    },
    /// The decision.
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
