//! A decision from the point of view of one node: its vote, its proposal if it has one, and the result.

use bytes::Bytes;
use gramme_base::planted;
use gramme_ring::NodeId;
use rand::{Rng, RngExt};

use crate::acceptor::AcceptorState;
use crate::message::{Ballot, Message};
use crate::proposer::{Progress, Proposer};

/// The waiting time between attempts doubles at most this many times.
const MAX_BACKOFF_DOUBLINGS: u32 = 5;

/// The participants of a decision.
#[derive(Clone, Debug)]
pub struct Config {
    /// This node's id.
    pub local_id: NodeId,
    /// All voters. This must be the same on all nodes. A node can propose without being a voter.
    pub acceptors: Vec<NodeId>,
    /// The timeout of an attempt in microseconds. It should allow for some round trips and syncs.
    pub timeout: u64,
}

/// An event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Input {
    /// Proposes a value, in place of an earlier one of this node. Another one may be decided instead.
    Propose(Bytes),
    /// A message from a node, possibly from this node itself.
    Message {
        /// The authenticated sender.
        from: NodeId,
        message: Message,
    },
    /// The time of [`Paxos::next_timer`] has been reached.
    Timer,
}

/// An action for the caller. Effects must be handled in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Replace the stored vote. The effects after this one must wait until the vote is durable.
    Store(AcceptorState),
    /// Send a message. A message to this node itself must be returned as an input.
    Send { to: NodeId, message: Message },
    /// The decision, which another node may have proposed. Reported once.
    Decided(Bytes),
}

/// A state machine for one decision. See the crate's documentation.
#[derive(Debug)]
pub struct Paxos<R> {
    config: Config,
    acceptor: AcceptorState,
    proposer: Option<Proposer>,
    decided: Option<Bytes>,
    /// The values that this node has asked voters to accept.
    offered: Vec<Bytes>,
    /// The highest round that this node knows of.
    highest_round: u64,
    timer: Option<u64>,
    rng: R,
}

impl<R: Rng> Paxos<R> {
    /// An open decision, with this node's stored vote, or the default if there is none.
    pub fn new(config: Config, acceptor: AcceptorState, rng: R, now: u64) -> Self {
        let highest_round = acceptor.promised.round.max(acceptor.last_round);
        let mut paxos = Self {
            config,
            acceptor,
            proposer: None,
            decided: None,
            offered: Vec::new(),
            highest_round,
            timer: None,
            rng,
        };
        if paxos.acceptor.accepted.is_some() {
            paxos.schedule_retry(now, 0);
        }
        paxos
    }

    /// The decision, if this node knows it.
    #[must_use]
    pub const fn decided(&self) -> Option<&Bytes> {
        self.decided.as_ref()
    }

    /// Stops proposing a value, unless a voter may have accepted it already. Says whether it is certain that this value will
    /// not be decided.
    pub fn withdraw(&mut self, value: &Bytes) -> bool {
        let is_accepted = self.acceptor.accepted.as_ref().is_some_and(|(_, accepted)| accepted == value);
        if is_accepted || self.offered.contains(value) || self.decided.as_ref() == Some(value) {
            return false;
        }
        if self.proposer.take_if(|proposer| proposer.proposed_value == *value).is_some()
            && self.acceptor.accepted.is_none()
        {
            self.timer = None;
        }
        true
    }

    /// When the next [`Input::Timer`] is due, in microseconds.
    #[must_use]
    pub const fn next_timer(&self) -> Option<u64> {
        self.timer
    }

    /// Handles an event, and appends the resulting effects to `out`.
    pub fn step(&mut self, now: u64, input: Input, out: &mut Vec<Effect>) {
        match input {
            Input::Propose(value) => {
                match &mut self.proposer {
                    _ if self.decided.is_some() => {}
                    // The attempt under way proposes it, unless it has gone too far.
                    Some(proposer) => proposer.proposed_value = value,
                    None => self.start_attempt(now, value, 0, out),
                }
            }
            Input::Message { from, message } => self.on_message(now, from, message, out),
            Input::Timer => self.on_timer(now, out),
        }
    }

    /// Starts an attempt with a new ballot.
    fn start_attempt(&mut self, now: u64, value: Bytes, attempts: u32, out: &mut Vec<Effect>) {
        self.highest_round = self.highest_round.saturating_add(1);
        self.acceptor.last_round = self.highest_round;
        let ballot = Ballot { round: self.highest_round, node: self.config.local_id };
        self.proposer = Some(Proposer::new(ballot, value, attempts));
        out.push(Effect::Store(self.acceptor.clone()));
        self.broadcast(&Message::Prepare(ballot), out);
        self.schedule_retry(now, attempts);
    }

    fn broadcast(&self, message: &Message, out: &mut Vec<Effect>) {
        out.extend(self.config.acceptors.iter().map(|&to| Effect::Send { to, message: message.clone() }));
    }

    /// Sets the timer. The time grows with each attempt, and is random to separate rivals.
    fn schedule_retry(&mut self, now: u64, attempts: u32) {
        let backoff = self.config.timeout.max(1) << attempts.min(MAX_BACKOFF_DOUBLINGS);
        self.timer = Some(now + backoff + self.rng.random_range(0..=backoff));
    }

    fn on_timer(&mut self, now: u64, out: &mut Vec<Effect>) {
        if self.decided.is_some() || self.timer.is_none_or(|at| at > now) {
            return;
        }
        self.timer = None;
        match (self.proposer.take(), &self.acceptor.accepted) {
            (Some(proposer), _) => {
                self.start_attempt(now, proposer.proposed_value, proposer.attempts + 1, out);
            }
            // The proposer of this value may be gone.
            (None, Some((_, value))) => self.start_attempt(now, value.clone(), 0, out),
            (None, None) => {}
        }
    }

    fn majority(&self) -> usize {
        if planted!(DecideWithoutMajority) {
            return 1;
        }
        self.config.acceptors.len() / 2 + 1
    }

    fn on_message(&mut self, now: u64, from: NodeId, message: Message, out: &mut Vec<Effect>) {
        let is_acceptor = self.config.acceptors.contains(&from);
        match message {
            Message::Decided(value) => self.decide(value, out),
            Message::Prepare(_) | Message::Accept { .. } if self.decided.is_some() => {
                let message = Message::Decided(self.decided.clone().unwrap_or_default());
                out.push(Effect::Send { to: from, message });
            }
            Message::Prepare(ballot) => self.respond(from, out, |acceptor| acceptor.on_prepare(ballot)),
            Message::Accept { ballot, value } => {
                self.respond(from, out, |acceptor| acceptor.on_accept(ballot, value));
                if self.timer.is_none() && self.acceptor.accepted.is_some() {
                    self.schedule_retry(now, 0);
                }
            }
            Message::Promise { ballot, accepted } if is_acceptor => {
                let majority = self.majority();
                let progress = self
                    .proposer
                    .as_mut()
                    .map(|proposer| proposer.on_promise(from, ballot, accepted, majority));
                self.advance(progress, out);
            }
            Message::Accepted(ballot) if is_acceptor => {
                let majority = self.majority();
                let progress =
                    self.proposer.as_mut().map(|proposer| proposer.on_accepted(from, ballot, majority));
                self.advance(progress, out);
            }
            Message::Nack { ballot, promised } if is_acceptor => {
                self.highest_round = self.highest_round.max(promised.round);
                self.proposer.iter_mut().for_each(|proposer| proposer.on_nack(ballot));
            }
            Message::Promise { .. } | Message::Accepted(_) | Message::Nack { .. } => {}
        }
    }

    /// Answers as a voter. Does nothing if this node is not one.
    fn respond(
        &mut self,
        to: NodeId,
        out: &mut Vec<Effect>,
        handler: impl FnOnce(&mut AcceptorState) -> (Message, bool),
    ) {
        if !self.config.acceptors.contains(&self.config.local_id) {
            return;
        }
        let (message, is_new) = handler(&mut self.acceptor);
        self.highest_round = self.highest_round.max(self.acceptor.promised.round);
        if is_new {
            out.push(Effect::Store(self.acceptor.clone()));
        }
        out.push(Effect::Send { to, message });
    }

    fn advance(&mut self, progress: Option<Progress>, out: &mut Vec<Effect>) {
        match progress {
            Some(Progress::Broadcast(message)) => {
                if let Message::Accept { value, .. } = &message
                    && !self.offered.contains(value)
                {
                    self.offered.push(value.clone());
                }
                self.broadcast(&message, out);
            }
            Some(Progress::Decided(value)) => {
                let others =
                    self.config.acceptors.iter().filter(|acceptor| **acceptor != self.config.local_id);
                let message = Message::Decided(value.clone());
                out.extend(others.map(|&to| Effect::Send { to, message: message.clone() }));
                self.decide(value, out);
            }
            Some(Progress::Pending) | None => {}
        }
    }

    fn decide(&mut self, value: Bytes, out: &mut Vec<Effect>) {
        if self.decided.is_none() {
            self.decided = Some(value.clone());
            (self.proposer, self.timer) = (None, None);
            out.push(Effect::Decided(value));
        }
    }
}
