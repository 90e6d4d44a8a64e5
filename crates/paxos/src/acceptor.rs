//! The Paxos acceptor role.

use bytes::Bytes;

use crate::message::{Ballot, Message};

/// A node's persistent Paxos state, which must be durable before any message that depends on it is sent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AcceptorState {
    /// The highest promised ballot. The acceptor rejects all lower ballots.
    pub promised: Ballot,
    /// The value that this Paxos acceptor most recently accepted, and its ballot.
    pub accepted: Option<(Ballot, Bytes)>,
    /// The last Paxos round in which this node proposed a value. Prevents reusing a ballot for a different
    /// value after a crash.
    pub last_round: u64,
}

gramme_base::structs! { AcceptorState { promised: Ballot, accepted: Option<(Ballot, Bytes)>, last_round: u64 } }

impl AcceptorState {
    /// Handles a `Prepare` request. Returns the reply and whether the acceptor's state changed.
    pub(crate) fn on_prepare(&mut self, ballot: Ballot) -> (Message, bool) {
        if ballot < self.promised {
            return (Message::Nack { ballot, promised: self.promised }, false);
        }
        let is_new = ballot > self.promised;
        self.promised = ballot;
        (Message::Promise { ballot, accepted: self.accepted.clone() }, is_new)
    }

    /// Accepts a value unless a higher ballot was promised. Returns the reply and whether the acceptor's
    /// state changed.
    pub(crate) fn on_accept(&mut self, ballot: Ballot, value: Bytes) -> (Message, bool) {
        if ballot < self.promised {
            return (Message::Nack { ballot, promised: self.promised }, false);
        }
        let taken = Some((ballot, value));
        let is_new = taken != self.accepted || ballot > self.promised;
        self.promised = ballot;
        self.accepted = taken;
        (Message::Accepted(ballot), is_new)
    }
}
