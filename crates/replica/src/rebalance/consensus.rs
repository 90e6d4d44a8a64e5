//! Layout consensus: a majority of the current members decides the next layout using single-decree Paxos
//! (`gramme-paxos`).
//!
//! Proposals can compete: two operators, a commit and a cancel, or the two sides of a network partition.
//! Other data can be merged, but two layouts cannot. Each layout version is therefore one Paxos decision, in
//! which the members of the previous layout vote.
//!
//! A node persists its vote before sending it. A node that has lost data may have lost a vote, so it does not
//! participate until the other members have reported that the lost vote cannot matter (`heartbeat.rs`). After
//! a restart, a node does not participate until other members have confirmed that its data directory was not
//! rolled back.

use std::collections::VecDeque;

use bytes::Bytes;
use gramme_base::{ClusterVersion, Codec, DecodeError, planted};
use gramme_paxos::{AcceptorState, Config, Effect, Input, Message, Paxos};
use gramme_ring::change::{LayoutDelta, LayoutId};
use gramme_ring::{Layout, NodeId};
use gramme_shard::ShardContext;
use gramme_step::{DurabilityLevel, Instant, MetaRecords, RecordKind, ShardEvent, Timer, WriteWaiter};
use gramme_wire::PeerMessage;
use gramme_wire::peer::PaxosMessage;
use rand::rngs::ChaCha8Rng;
use rand::{RngExt, SeedableRng};

/// The on-disk record kind for this node's Paxos acceptor state and the layout ID that it applies to.
const ACCEPTOR_STATE: RecordKind<(LayoutId, AcceptorState)> = RecordKind::new("vote");
/// The retry interval of a Paxos proposal and the time to live of its messages, in microseconds.
const PROPOSAL_TIMEOUT_US: u64 = 1_000_000;
/// The maximum number of Paxos actions queued until this node's vote on a layout change is durable. Beyond
/// this, incoming messages are dropped.
const MAX_PENDING_EFFECTS: usize = 1_024;

#[derive(Debug, Default)]
pub(crate) struct LayoutConsensus {
    paxos: Option<Paxos<ChaCha8Rng>>,
    /// The latest Paxos acceptor state and the ID of the layout that it applies to.
    acceptor_state: Option<(LayoutId, AcceptorState)>,
    /// The Paxos effects that are waiting for this node's latest vote on a layout change to become durable.
    pending_effects: VecDeque<Effect>,
    is_storing: bool,
    timer: Option<Instant>,
}

impl LayoutConsensus {
    /// Creates the state for deciding cluster layout changes, loading the Paxos acceptor state that was
    /// stored before the restart.
    pub(crate) fn new(meta: &MetaRecords) -> Result<Self, DecodeError> {
        Ok(Self { acceptor_state: ACCEPTOR_STATE.find(meta)?, ..Self::default() })
    }

    /// Ends the current Paxos decision because a new layout has been adopted.
    pub(crate) fn on_layout(&mut self) {
        self.paxos = None;
        self.timer = None;
        // A vote that is still being stored belongs to the old decision. Its completion is still delivered.
        self.pending_effects.clear();
    }

    /// Proposes a change to the cluster layout through Paxos. A competing delta may be decided instead.
    pub(crate) fn propose(&mut self, local: &mut ShardContext<'_>, delta: &LayoutDelta) {
        if local.cluster.map.layout().apply(delta).is_ok() {
            self.handle(local, Input::Propose(delta.to_bytes()));
        }
    }

    /// Stops proposing a change to the cluster layout through Paxos. Returns `true` if the delta definitely
    /// will not be decided.
    pub(crate) fn withdraw(&mut self, delta: &LayoutDelta) -> bool {
        planted!(AbortLocally) || self.paxos.as_mut().is_some_and(|paxos| paxos.withdraw(&delta.to_bytes()))
    }

    /// Returns `true` if this node has stored a Paxos promise or vote for the cluster layout that follows
    /// `layout`.
    pub(crate) fn has_voted(&self, layout: &Layout) -> bool {
        self.acceptor_state.as_ref().is_some_and(|(layout_id, _)| *layout_id == layout.id().next())
    }

    /// Returns `true` if this node has a layout proposal in progress.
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

    /// Performs the Paxos actions, such as sending messages, that were waiting for this node's latest vote on
    /// a layout change to become durable.
    pub(crate) fn on_stored(&mut self, local: &mut ShardContext<'_>) {
        self.is_storing = false;
        self.drive(local);
    }

    fn handle(&mut self, local: &mut ShardContext<'_>, input: Input) {
        if local.can_vote() {
            self.step_paxos(local, input);
        } else {
            // Drop the proposal, or its timer would fire indefinitely.
            self.paxos = None;
        }
        self.drive(local);
        let due = self.paxos.as_ref().and_then(Paxos::next_timer).map(Instant);
        local.cx.timers.set_if_earlier(&mut self.timer, due, Timer::Paxos);
    }

    fn step_paxos(&mut self, local: &mut ShardContext<'_>, input: Input) {
        // To Paxos, a refused vote is a lost message, which is always safe.
        if let Input::Message { message: Message::Accept { value, .. }, .. } = &input
            && is_too_new(value.clone(), local.cx.config.supported_version)
        {
            return;
        }
        let local_id = local.cx.local_id();
        let now = local.cx.now.monotonic.0;
        let next_id = next_layout_id(local);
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
            // Drop the message before processing it, because a vote must be stored once it is cast.
            return;
        }
        let mut effects = Vec::new();
        paxos.step(now, input, &mut effects);
        self.pending_effects.extend(effects);
    }

    /// Performs pending Paxos effects until one requires a vote to be stored first.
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
                    let id = local.cx.next_request_id();
                    let layout_id = next_layout_id(local);
                    local.cx.send(
                        to,
                        id,
                        PROPOSAL_TIMEOUT_US,
                        PeerMessage::Paxos(PaxosMessage { layout_id, message }),
                    );
                }
                Effect::Decided(value) => {
                    self.pending_effects.clear();
                    // The other members may miss the decision, and then need this node to learn it. A node therefore exits
                    // only when one of them sends it the layout that removes it.
                    let local_id = local.cx.local_id();
                    if let Some(delta) = decided_delta(local.cluster.map.layout(), value)
                        && delta.roster.as_ref().is_none_or(|roster| !roster.removed.contains(&local_id))
                    {
                        local.cx.notify_global(ShardEvent::Decided(delta));
                    }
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

/// Returns the ID of the next layout to be decided.
fn next_layout_id(local: &ShardContext<'_>) -> LayoutId {
    local.cluster.map.layout().id().next()
}

/// Returns `true` if the Paxos value `value` needs a cluster version above `supported`.
fn is_too_new(value: Bytes, supported: ClusterVersion) -> bool {
    match LayoutDelta::decode_exact(value) {
        Ok(delta) => delta.cluster_version.max(delta.required_version()) > supported,
        Err(error) => matches!(error, DecodeError::UnsupportedVersion(_)),
    }
}

/// Decodes a decided Paxos value into a change to the cluster layout, substituting an empty change if the
/// value is invalid.
///
/// If the value does not apply to `layout`, every node uses an empty delta, which changes only the version.
/// Such a value is never proposed, but if one were decided it must not block all later decisions.
///
/// Returns `None` if only a later release can read the value. Other nodes apply that value, so a substitute would
/// give two layouts the same ID. This node stops when a heartbeat tells it of the newer cluster version.
fn decided_delta(layout: &Layout, value: Bytes) -> Option<LayoutDelta> {
    match LayoutDelta::decode_exact(value) {
        Ok(delta) if layout.apply(&delta).is_ok() => Some(delta),
        Err(DecodeError::UnsupportedVersion(_)) => None,
        _ => Some(layout.empty_delta()),
    }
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
