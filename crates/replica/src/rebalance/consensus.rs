//! Deciding on the next layout: a majority of the present one's members decides, by single-decree Paxos (`gramme-paxos`).
//!
//! Two administrators may compete, or a commit and a cancel, or the two halves of a partitioned network. Other data can be
//! merged, but two layouts cannot. So each version of the layout is one decision, and the members of the previous layout vote.
//! A node stores its vote before it sends it. A node that has lost data may have lost a vote. It takes no part until the other
//! members have reported that its lost vote cannot matter (`heartbeat.rs`). After a start, a node takes no part until other members
//! have confirmed that its directory is not outdated.

use std::collections::VecDeque;

use bytes::Bytes;
use gramme_base::{Codec, DecodeError, planted};
use gramme_paxos::{AcceptorState, Config, Effect, Input, Paxos};
use gramme_ring::change::{LayoutDelta, LayoutId};
use gramme_ring::{Layout, NodeId};
use gramme_shard::ShardContext;
use gramme_step::{DurabilityLevel, Instant, MetaRecords, RecordKind, ShardEvent, Timer, WriteWaiter};
use gramme_wire::PeerMessage;
use gramme_wire::peer::PaxosMessage;
use rand::rngs::ChaCha8Rng;
use rand::{RngExt, SeedableRng};

/// This node's vote, with the layout that it is about.
const ACCEPTOR_STATE: RecordKind<(LayoutId, AcceptorState)> = RecordKind::new("vote", 1);
/// Time until an attempt is repeated, and time to live of its messages, in microseconds.
const PROPOSAL_TIMEOUT_US: u64 = 1_000_000;
/// How many effects may wait for a vote to be stored. Beyond that, messages are dropped.
const MAX_PENDING_EFFECTS: usize = 1_024;

#[derive(Debug, Default)]
pub(crate) struct LayoutConsensus {
    paxos: Option<Paxos<ChaCha8Rng>>,
    /// The last vote, and the layout that it is about.
    acceptor_state: Option<(LayoutId, AcceptorState)>,
    /// Effects that wait until the last vote is stored.
    pending_effects: VecDeque<Effect>,
    is_storing: bool,
    timer: Option<Instant>,
}

impl LayoutConsensus {
    /// Continues with the vote of the last start.
    pub(crate) fn new(meta: &MetaRecords) -> Result<Self, DecodeError> {
        Ok(Self { acceptor_state: ACCEPTOR_STATE.find(meta)?, ..Self::default() })
    }

    /// Another layout is in force, so the decision under way is over.
    pub(crate) fn on_layout(&mut self) {
        (self.paxos, self.timer) = (None, None);
        // A vote that is being stored belongs to that decision. It still reports when it is stored.
        self.pending_effects.clear();
    }

    /// Proposes a step. Another one may be decided.
    pub(crate) fn propose(&mut self, local: &mut ShardContext<'_>, delta: &LayoutDelta) {
        if local.cluster.map.layout().apply(delta).is_ok() {
            self.handle(local, Input::Propose(delta.to_bytes()));
        }
    }

    /// Stops proposing a step. Returns whether it is certain that this step will not be decided.
    pub(crate) fn withdraw(&mut self, delta: &LayoutDelta) -> bool {
        planted!(AbortLocally) || self.paxos.as_mut().is_some_and(|paxos| paxos.withdraw(&delta.to_bytes()))
    }

    /// Whether this node has taken part in the decision on the layout after this one.
    pub(crate) fn has_voted(&self, layout: &Layout) -> bool {
        self.acceptor_state.as_ref().is_some_and(|(layout_id, _)| *layout_id == layout.id().next())
    }

    /// Whether a proposal of this node is under way.
    pub(crate) const fn is_proposing(&self) -> bool {
        self.timer.is_some()
    }

    pub(crate) fn on_paxos_message(
        &mut self,
        local: &mut ShardContext<'_>,
        from: NodeId,
        paxos_message: PaxosMessage,
    ) {
        match paxos_message.layout_id.cmp(&next_layout_id(local)) {
            std::cmp::Ordering::Less => local.cx.notify_global(ShardEvent::SendLayout(from)),
            std::cmp::Ordering::Greater => local.cx.notify_global(ShardEvent::RequestLayout(from)),
            std::cmp::Ordering::Equal => {
                self.handle(local, Input::Message { from, message: paxos_message.message });
            }
        }
    }

    pub(crate) fn on_timer(&mut self, local: &mut ShardContext<'_>) {
        self.timer = None;
        self.handle(local, Input::Timer);
    }

    /// The last vote is on the disk, so the effects that follow from it may go out.
    pub(crate) fn on_stored(&mut self, local: &mut ShardContext<'_>) {
        self.is_storing = false;
        self.drive(local);
    }

    fn handle(&mut self, local: &mut ShardContext<'_>, input: Input) {
        if local.can_vote() {
            self.step_paxos(local, input);
        } else {
            // The proposal is dropped. Otherwise its timer would fire for ever.
            self.paxos = None;
        }
        self.drive(local);
        let due = self.paxos.as_ref().and_then(Paxos::next_timer).map(Instant);
        local.cx.timers.set_if_earlier(&mut self.timer, due, Timer::Paxos);
    }

    fn step_paxos(&mut self, local: &mut ShardContext<'_>, input: Input) {
        let (local_id, now, next_id) = (local.cx.local_id(), local.cx.now.monotonic.0, next_layout_id(local));
        let acceptor_state = self
            .acceptor_state
            .as_ref()
            .filter(|(layout_id, _)| *layout_id == next_id)
            .map(|(_, acceptor_state)| acceptor_state.clone());
        let paxos = self.paxos.get_or_insert_with(|| {
            let acceptors = local.cluster.map.members().iter().map(|member| member.id).collect();
            let config = Config { local_id, acceptors, timeout: PROPOSAL_TIMEOUT_US };
            let rng = ChaCha8Rng::from_seed(local.cx.rng.random());
            Paxos::new(config, acceptor_state.unwrap_or_default(), rng, now)
        });
        if self.pending_effects.len() >= MAX_PENDING_EFFECTS && matches!(input, Input::Message { .. }) {
            // Dropped before it is processed, because a vote that was given must be stored.
            return;
        }
        let mut effects = Vec::new();
        paxos.step(now, input, &mut effects);
        self.pending_effects.extend(effects);
    }

    /// Performs effects, up to the next vote that must be stored first.
    fn drive(&mut self, local: &mut ShardContext<'_>) {
        if !local.can_vote() {
            self.pending_effects.clear();
        }
        while !self.is_storing
            && let Some(effect) = self.pending_effects.pop_front()
        {
            match effect {
                Effect::Store(acceptor_state) => self.persist(local, acceptor_state),
                Effect::Send { to, message } if to == local.cx.local_id() => {
                    self.step_paxos(local, Input::Message { from: to, message });
                }
                Effect::Send { to, message } => {
                    let (id, layout_id) = (local.cx.next_request_id(), next_layout_id(local));
                    local.cx.send(
                        to,
                        id,
                        PROPOSAL_TIMEOUT_US,
                        PeerMessage::Paxos(PaxosMessage { layout_id, message }),
                    );
                }
                Effect::Decided(value) => {
                    self.pending_effects.clear();
                    local
                        .cx
                        .notify_global(ShardEvent::Decided(decided_delta(local.cluster.map.layout(), value)));
                }
            }
        }
    }

    fn persist(&mut self, local: &mut ShardContext<'_>, acceptor_state: AcceptorState) {
        self.is_storing = true;
        let acceptor_state = (next_layout_id(local), acceptor_state);
        let row = ACCEPTOR_STATE.row(&acceptor_state);
        self.acceptor_state = Some(acceptor_state);
        local.cx.commit_and_notify(vec![row], DurabilityLevel::Synced, WriteWaiter::Vote);
    }
}

/// The layout that is to be decided next.
fn next_layout_id(local: &ShardContext<'_>) -> LayoutId {
    local.cluster.map.layout().id().next()
}

/// The decided step. If it does not apply to the layout, only the version changes, on every node alike. Such a step is never
/// proposed, but if one was decided it must not block all later decisions.
fn decided_delta(layout: &Layout, value: Bytes) -> LayoutDelta {
    let delta = LayoutDelta::decode_exact(value).ok().filter(|delta| layout.apply(delta).is_ok());
    delta.unwrap_or_else(|| layout.empty_delta())
}

#[cfg(test)]
mod tests {
    use gramme_paxos::Ballot;
    use gramme_step::check_golden;

    use super::*;

    #[test]
    fn acceptor_state_matches_golden() {
        let ballot = Ballot { round: 3, node: NodeId(7) };
        let acceptor_state = AcceptorState {
            promised: ballot,
            accepted: Some((ballot, Bytes::from_static(b"step"))),
            last_round: 2,
        };
        let acceptor_state = (LayoutId::new(1, 5), acceptor_state);
        check_golden(
            &ACCEPTOR_STATE,
            ACCEPTOR_STATE.row(&acceptor_state),
            &acceptor_state,
            include_str!("../../tests/golden/vote-1.txt"),
        );
    }
}
