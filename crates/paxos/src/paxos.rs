//! One node's single-decree Paxos state machine, which combines the acceptor, proposer and learner roles.

use bytes::Bytes;
use gramme_base::{NodeId, planted};
use rand::{Rng, RngExt};

use crate::acceptor::AcceptorState;
use crate::message::{Ballot, Message};
use crate::proposer::{Progress, Proposer};

/// The maximum number of times that the retry backoff doubles.
const MAX_BACKOFF_DOUBLINGS: u32 = 5;

/// The configuration of one Paxos instance: its participants and timeout.
#[derive(Clone, Debug)]
pub struct Config {
    /// This node's ID.
    pub local_id: NodeId,
    /// All acceptors. The list must be identical on all nodes. A node can propose without being an acceptor.
    pub acceptors: Vec<NodeId>,
    /// The timeout of one attempt to get a Paxos proposal decided, in microseconds. It should allow for
    /// several round trips and disk syncs.
    pub timeout: u64,
}

/// An event that advances the Paxos state machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Input {
    /// Proposes a value, replacing this node's earlier proposal. A different value may be decided instead.
    Propose(Bytes),
    /// A message received from a peer or from this node itself.
    Message {
        /// The authenticated sender of the Paxos message.
        from: NodeId,
        message: Message,
    },
    /// The Paxos state machine's timer has expired, so a timeout or retry is due.
    Timer,
}

/// An action that the Paxos state machine requires the caller to perform. Effects must be handled in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Persist the acceptor state. Subsequent effects must wait until it is durable.
    Store(AcceptorState),
    /// Send a message. A message addressed to this node must be fed back as an input.
    Send { to: NodeId, message: Message },
    /// A value was decided, possibly one that another node proposed. Emitted once.
    Decided(Bytes),
}

/// A sans-I/O state machine for one instance of single-decree Paxos. See the crate documentation.
#[derive(Debug)]
pub struct Paxos<R> {
    config: Config,
    acceptor: AcceptorState,
    proposer: Option<Proposer>,
    decided: Option<Bytes>,
    /// The values that this node has sent in `Accept` requests.
    offered: Vec<Bytes>,
    /// The highest Paxos ballot round that this node has observed.
    highest_round: u64,
    timer: Option<u64>,
    rng: R,
}

impl<R: Rng> Paxos<R> {
    /// Creates an undecided instance from this node's stored acceptor state (the default if none is stored).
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

    /// Returns the decided value, if this node has learned it.
    #[must_use]
    pub const fn decided(&self) -> Option<&Bytes> {
        self.decided.as_ref()
    }

    /// Stops proposing `value`, unless an acceptor may already have accepted it.
    ///
    /// Returns `true` if the value is guaranteed not to be decided.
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

    /// Returns the time at which the next [`Input::Timer`] is due, in microseconds.
    #[must_use]
    pub const fn next_timer(&self) -> Option<u64> {
        self.timer
    }

    /// Advances the Paxos state machine with a proposal, message or timer event, and appends the resulting
    /// effects to `out`.
    pub fn step(&mut self, now: u64, input: Input, out: &mut Vec<Effect>) {
        match input {
            Input::Propose(value) => {
                match &mut self.proposer {
                    _ if self.decided.is_some() => {}
                    // The current attempt uses the new value, unless it is already in the accept phase.
                    Some(proposer) => proposer.proposed_value = value,
                    None => self.start_attempt(now, value, 0, out),
                }
            }
            Input::Message { from, message } => self.on_message(now, from, message, out),
            Input::Timer => self.on_timer(now, out),
        }
    }

    /// Starts a Paxos proposal attempt with a new ballot.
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

    /// Sets the retry timer, with exponential backoff and random jitter to separate competing proposers.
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
            // The value's proposer may have failed, so complete its proposal.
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
                if let Some(proposer) = &mut self.proposer {
                    proposer.on_nack(ballot);
                }
            }
            Message::Promise { .. } | Message::Accepted(_) | Message::Nack { .. } => {}
        }
    }

    /// Runs the Paxos acceptor's handler for a request and sends its reply. Does nothing if this node is not
    /// an acceptor.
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
            self.proposer = None;
            self.timer = None;
            out.push(Effect::Decided(value));
        }
    }
}
