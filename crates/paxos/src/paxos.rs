//! A decision from the point of view of one node: its vote, its proposal if it has one, and the result.

use bytes::Bytes;
use gramme_base::planted;
use gramme_ring::NodeId;
use rand::{Rng, RngExt};

use crate::message::{Ballot, Message};
use crate::proposer::{Progress, Proposer};
use crate::acceptor::Vote;

/// The waiting time between attempts doubles at most this many times.
const MOST_DOUBLINGS: u32 = 5;

/// The participants of a decision.
#[derive(Clone, Debug)]
pub struct Config {
    /// This node's id.
    pub me: NodeId,
    /// All voters. This must be the same on all nodes. A node can propose without being a voter.
    pub voters: Vec<NodeId>,
    /// The timeout of an attempt in microseconds. It should allow for some round trips and syncs.
    pub patience: u64,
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
    Store(Vote),
    /// Send a message. A message to this node itself must be returned as an input.
    Send { to: NodeId, message: Message },
    /// The decision, which another node may have proposed. Reported once.
    Decided(Bytes),
}

/// A state machine for one decision. See the crate's documentation.
#[derive(Debug)]
pub struct Paxos<R> {
    config: Config,
    vote: Vote,
    proposer: Option<Proposer>,
    decided: Option<Bytes>,
    /// The values that this node has asked voters to accept.
    offered: Vec<Bytes>,
    /// The highest round that this node knows of.
    highest: u64,
    timer: Option<u64>,
    rng: R,
}

impl<R: Rng> Paxos<R> {
    /// An open decision, with this node's stored vote, or the default if there is none.
    pub fn new(config: Config, vote: Vote, rng: R, now: u64) -> Self {
        let highest = vote.promised.round.max(vote.used);
        let mut paxos = Self {
            config,
            vote,
            proposer: None,
            decided: None,
            offered: Vec::new(),
            highest,
            timer: None,
            rng,
        };
        if paxos.vote.taken.is_some() {
            paxos.wait(now, 0);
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
        let is_taken = self.vote.taken.as_ref().is_some_and(|(_, taken)| taken == value);
        if is_taken || self.offered.contains(value) || self.decided.as_ref() == Some(value) {
            return false;
        }
        if self.proposer.take_if(|proposer| proposer.wish == *value).is_some() && self.vote.taken.is_none() {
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
            Input::Propose(wish) => {
                match &mut self.proposer {
                    _ if self.decided.is_some() => {}
                    // The attempt under way proposes it, unless it has gone too far.
                    Some(proposer) => proposer.wish = wish,
                    None => self.attempt(now, wish, 0, out),
                }
            }
            Input::Message { from, message } => self.on_message(now, from, message, out),
            Input::Timer => self.on_timer(now, out),
        }
    }

    /// Starts an attempt with a new ballot.
    fn attempt(&mut self, now: u64, wish: Bytes, attempts: u32, out: &mut Vec<Effect>) {
        self.highest = self.highest.saturating_add(1);
        self.vote.used = self.highest;
        let ballot = Ballot { round: self.highest, node: self.config.me };
        self.proposer = Some(Proposer::new(ballot, wish, attempts));
        out.push(Effect::Store(self.vote.clone()));
        self.ask_all(&Message::Prepare(ballot), out);
        self.wait(now, attempts);
    }

    fn ask_all(&self, message: &Message, out: &mut Vec<Effect>) {
        out.extend(self.config.voters.iter().map(|&to| Effect::Send { to, message: message.clone() }));
    }

    /// Sets the timer. The time grows with each attempt, and is random to separate rivals.
    fn wait(&mut self, now: u64, attempts: u32) {
        let most = self.config.patience.max(1) << attempts.min(MOST_DOUBLINGS);
        self.timer = Some(now + most + self.rng.random_range(0..=most));
    }

    fn on_timer(&mut self, now: u64, out: &mut Vec<Effect>) {
        if self.decided.is_some() || self.timer.is_none_or(|at| at > now) {
            return;
        }
        self.timer = None;
        match (self.proposer.take(), &self.vote.taken) {
            (Some(proposer), _) => self.attempt(now, proposer.wish, proposer.attempts + 1, out),
            // The proposer of this value may be gone.
            (None, Some((_, value))) => self.attempt(now, value.clone(), 0, out),
            (None, None) => {}
        }
    }

    fn majority(&self) -> usize {
        if planted!(DecideAlone) {
            return 1;
        }
        self.config.voters.len() / 2 + 1
    }

    fn on_message(&mut self, now: u64, from: NodeId, message: Message, out: &mut Vec<Effect>) {
        let is_voter = self.config.voters.contains(&from);
        match message {
            Message::Decided(value) => self.decide(value, out),
            Message::Prepare(_) | Message::Accept { .. } if self.decided.is_some() => {
                let message = Message::Decided(self.decided.clone().unwrap_or_default());
                out.push(Effect::Send { to: from, message });
            }
            Message::Prepare(ballot) => self.answer(from, out, |vote| vote.on_prepare(ballot)),
            Message::Accept { ballot, value } => {
                self.answer(from, out, |vote| vote.on_accept(ballot, value));
                if self.timer.is_none() && self.vote.taken.is_some() {
                    self.wait(now, 0);
                }
            }
            Message::Promise { ballot, taken } if is_voter => {
                let majority = self.majority();
                let progress = self.proposer.as_mut().map(|it| it.on_promise(from, ballot, taken, majority));
                self.go_on(progress, out);
            }
            Message::Accepted(ballot) if is_voter => {
                let majority = self.majority();
                let progress = self.proposer.as_mut().map(|it| it.on_accepted(from, ballot, majority));
                self.go_on(progress, out);
            }
            Message::Refused { ballot, promised } if is_voter => {
                self.highest = self.highest.max(promised.round);
                self.proposer.iter_mut().for_each(|proposer| proposer.on_refused(ballot));
            }
            Message::Promise { .. } | Message::Accepted(_) | Message::Refused { .. } => {}
        }
    }

    /// Answers as a voter. Does nothing if this node is not one.
    fn answer(&mut self, to: NodeId, out: &mut Vec<Effect>, vote: impl FnOnce(&mut Vote) -> (Message, bool)) {
        if !self.config.voters.contains(&self.config.me) {
            return;
        }
        let (message, is_new) = vote(&mut self.vote);
        self.highest = self.highest.max(self.vote.promised.round);
        if is_new {
            out.push(Effect::Store(self.vote.clone()));
        }
        out.push(Effect::Send { to, message });
    }

    fn go_on(&mut self, progress: Option<Progress>, out: &mut Vec<Effect>) {
        match progress {
            Some(Progress::Ask(message)) => {
                if let Message::Accept { value, .. } = &message
                    && !self.offered.contains(value)
                {
                    self.offered.push(value.clone());
                }
                self.ask_all(&message, out);
            }
            Some(Progress::Decided(value)) => {
                let others = self.config.voters.iter().filter(|voter| **voter != self.config.me);
                let message = Message::Decided(value.clone());
                out.extend(others.map(|&to| Effect::Send { to, message: message.clone() }));
                self.decide(value, out);
            }
            Some(Progress::Nothing) | None => {}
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
