//! The voter, which never breaks a promise.

use bytes::Bytes;

use crate::message::{Ballot, Message};

/// A node's persistent state. It must be durable before any message that depends on it is sent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AcceptorState {
    /// The voter refuses all earlier ballots.
    pub promised: Ballot,
    /// The last accepted value, and its ballot.
    pub accepted: Option<(Ballot, Bytes)>,
    /// The last round of this node's own proposals. After a crash, the node must not reuse a ballot for another value.
    pub last_round: u64,
}

gramme_base::structs! { AcceptorState { promised: Ballot, accepted: Option<(Ballot, Bytes)>, last_round: u64 } }

impl AcceptorState {
    /// Handles a request for a promise. Returns the answer, and whether the vote has changed.
    pub(crate) fn on_prepare(&mut self, ballot: Ballot) -> (Message, bool) {
        if ballot < self.promised {
            return (Message::Nack { ballot, promised: self.promised }, false);
        }
        let is_new = ballot > self.promised;
        self.promised = ballot;
        (Message::Promise { ballot, accepted: self.accepted.clone() }, is_new)
    }

    /// Accepts a value, unless a later ballot was promised. Returns the answer, and whether the vote has changed.
    pub(crate) fn on_accept(&mut self, ballot: Ballot, value: Bytes) -> (Message, bool) {
        if ballot < self.promised {
            return (Message::Nack { ballot, promised: self.promised }, false);
        }
        let taken = Some((ballot, value));
        let is_new = taken != self.accepted || ballot > self.promised;
        (self.promised, self.accepted) = (ballot, taken);
        (Message::Accepted(ballot), is_new)
    }
}
