//! Deciding on the next layout: a majority of the present one's members decides, by single-decree Paxos (`gramme-paxos`).
//!
//! Two administrators may compete, or a commit and a cancel, or the two halves of a partitioned network. Other data can be
//! merged, but two layouts cannot. So each version of the layout is one decision, and the members of the previous layout vote.
//! A node stores its vote before it sends it. A node that has lost data may have lost a vote. It takes no part until the other
//! members have reported that its lost vote cannot matter (`hello.rs`). After a start, a node takes no part until other members
//! have confirmed that its directory is not outdated.

use std::collections::VecDeque;

use bytes::Bytes;
use gramme_base::{Codec, DecodeError, planted};
use gramme_paxos::{Config, Effect, Input, Paxos, Vote};
use gramme_ring::change::{Rank, Step};
use gramme_ring::{Layout, NodeId};
use gramme_shard::Local;
use gramme_step::{Instant, Kind, Level, Meta, Notice, Timer, Writer};
use gramme_wire::PeerMessage;
use gramme_wire::peer::Ballot;
use rand::rngs::ChaCha8Rng;
use rand::{RngExt, SeedableRng};

/// This node's vote, with the layout that it is about.
const VOTE: Kind<(Rank, Vote)> = Kind::new("vote", 1);
/// Time until an attempt is repeated, and time to live of its messages, in microseconds.
const PATIENCE: u64 = 1_000_000;
/// How many effects may wait for a vote to be stored. Beyond that, messages are dropped.
const WAITING: usize = 1_024;

#[derive(Debug, Default)]
pub(crate) struct Deciding {
    paxos: Option<Paxos<ChaCha8Rng>>,
    /// The last vote, and the layout that it is about.
    vote: Option<(Rank, Vote)>,
    /// Effects that wait until the last vote is stored.
    waiting: VecDeque<Effect>,
    is_storing: bool,
    timer: Option<Instant>,
}

impl Deciding {
    /// Continues with the vote of the last start.
    pub(crate) fn begin(meta: &Meta) -> Result<Self, DecodeError> {
        Ok(Self { vote: VOTE.find(meta)?, ..Self::default() })
    }

    /// Another layout is in force, so the decision under way is over.
    pub(crate) fn on_layout(&mut self) {
        (self.paxos, self.timer) = (None, None);
        // A vote that is being stored belongs to that decision. It still reports when it is stored.
        self.waiting.clear();
    }

    /// Proposes a step. Another one may be decided.
    pub(crate) fn propose(&mut self, local: &mut Local<'_>, step: &Step) {
        if local.node.map.layout().after(step).is_ok() {
            self.decide(local, Input::Propose(step.to_bytes()));
        }
    }

    /// Stops proposing a step. Returns whether it is certain that this step will not be decided.
    pub(crate) fn withdraw(&mut self, step: &Step) -> bool {
        planted!(AbortByForgetting)
            || self.paxos.as_mut().is_some_and(|paxos| paxos.withdraw(&step.to_bytes()))
    }

    /// Whether this node has taken part in the decision on the layout after this one.
    pub(crate) fn has_voted(&self, layout: &Layout) -> bool {
        self.vote.as_ref().is_some_and(|(of, _)| *of == layout.rank().next())
    }

    /// Whether a proposal of this node is under way.
    pub(crate) const fn is_under_way(&self) -> bool {
        self.timer.is_some()
    }

    pub(crate) fn on_ballot(&mut self, local: &mut Local<'_>, from: NodeId, ballot: Ballot) {
        match ballot.of.cmp(&next(local)) {
            std::cmp::Ordering::Less => local.cx.notice(Notice::TellLayout(from)),
            std::cmp::Ordering::Greater => local.cx.notice(Notice::AskLayout(from)),
            std::cmp::Ordering::Equal => self.decide(local, Input::Message { from, message: ballot.said }),
        }
    }

    pub(crate) fn on_timer(&mut self, local: &mut Local<'_>) {
        self.timer = None;
        self.decide(local, Input::Timer);
    }

    /// The last vote is on the disk, so the effects that follow from it may go out.
    pub(crate) fn on_stored(&mut self, local: &mut Local<'_>) {
        self.is_storing = false;
        self.go_on(local);
    }

    fn decide(&mut self, local: &mut Local<'_>, input: Input) {
        if local.may_vote() {
            self.hear(local, input);
        } else {
            // The proposal is dropped. Otherwise its timer would fire for ever.
            self.paxos = None;
        }
        self.go_on(local);
        let due = self.paxos.as_ref().and_then(Paxos::next_timer).map(Instant);
        local.cx.timers.hurry(&mut self.timer, due, Timer::Deciding);
    }

    fn hear(&mut self, local: &mut Local<'_>, input: Input) {
        let (me, now, next) = (local.cx.me(), local.cx.now.monotonic.0, next(local));
        let vote = self.vote.as_ref().filter(|(of, _)| *of == next).map(|(_, vote)| vote.clone());
        let paxos = self.paxos.get_or_insert_with(|| {
            let voters = local.node.map.members().iter().map(|member| member.id).collect();
            let config = Config { me, voters, patience: PATIENCE };
            let rng = ChaCha8Rng::from_seed(local.cx.rng.random());
            Paxos::new(config, vote.unwrap_or_default(), rng, now)
        });
        if self.waiting.len() >= WAITING && matches!(input, Input::Message { .. }) {
            // Dropped before it is processed, because a vote that was given must be stored.
            return;
        }
        let mut effects = Vec::new();
        paxos.step(now, input, &mut effects);
        self.waiting.extend(effects);
    }

    /// Performs effects, up to the next vote that must be stored first.
    fn go_on(&mut self, local: &mut Local<'_>) {
        if !local.may_vote() {
            self.waiting.clear();
        }
        while !self.is_storing
            && let Some(effect) = self.waiting.pop_front()
        {
            match effect {
                Effect::Store(vote) => self.store(local, vote),
                Effect::Send { to, message } if to == local.cx.me() => {
                    self.hear(local, Input::Message { from: to, message });
                }
                Effect::Send { to, message } => {
                    let (id, of) = (local.cx.next_request(), next(local));
                    local.cx.send(to, id, PATIENCE, PeerMessage::Ballot(Ballot { of, said: message }));
                }
                Effect::Decided(value) => {
                    self.waiting.clear();
                    local.cx.notice(Notice::Decided(decided(local.node.map.layout(), value)));
                }
            }
        }
    }

    fn store(&mut self, local: &mut Local<'_>, vote: Vote) {
        self.is_storing = true;
        let vote = (next(local), vote);
        let row = VOTE.row(&vote);
        self.vote = Some(vote);
        local.cx.commit_and_tell(vec![row], Level::Synced, Writer::Vote);
    }
}

/// The layout that is to be decided next.
fn next(local: &Local<'_>) -> Rank {
    local.node.map.layout().rank().next()
}

/// The decided step. If it does not apply to the layout, only the version changes, on every node alike. Such a step is never
/// proposed, but if one was decided it must not block all later decisions.
fn decided(layout: &Layout, value: Bytes) -> Step {
    let step = Step::parse_all(value).ok().filter(|step| layout.after(step).is_ok());
    step.unwrap_or_else(|| layout.step())
}

#[cfg(test)]
mod tests {
    use gramme_paxos::Ballot;
    use gramme_step::check_golden;

    use super::*;

    #[test]
    fn golden() {
        let ballot = Ballot { round: 3, node: NodeId(7) };
        let vote = Vote { promised: ballot, taken: Some((ballot, Bytes::from_static(b"step"))), used: 2 };
        let vote = (Rank::new(1, 5), vote);
        check_golden(&VOTE, VOTE.row(&vote), &vote, include_str!("../../tests/golden/vote-1.txt"));
    }
}
