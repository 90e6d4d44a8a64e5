//! The state machine of a quorum write, which counts acknowledgments up to W.
//!
//! An acknowledgment never counts if the replica is known to have lost its disk since.

use gramme_base::{NodeId, planted};
use gramme_vclock::Actor;

use crate::tracker::{Participant, QuorumTracker, ResponseState};
use crate::{QuorumNotMet, QuorumSets, ReplicaError, ReplicaPosition};

/// A period during which a node writes to a partition under one actor ID. A later actor epoch ends all
/// earlier ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ActorEpoch {
    /// The actor under which the node writes versions during this period, or `None` if it is unknown.
    pub actor: Option<Actor>,
    /// The time at which the node started writing to the partition under this actor ID, in microseconds on
    /// its clock. Later actor epochs always have later start times.
    pub started_at_us: u64,
}

gramme_base::structs! { ActorEpoch { actor: Option<Actor>, started_at_us: u64 } }

/// One replica's acknowledgment of a write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ack {
    pub node: NodeId,
    /// The numeric ID of the replica's zone.
    pub zone: u16,
    /// Whether the replica has synced the write to disk, so that it survives a power loss.
    pub synced: bool,
    /// The replica's current actor epoch: the period during which it writes to the partition under one actor
    /// ID.
    pub actor_epoch: ActorEpoch,
    /// The latest actor epochs of the other members that this replica has observed.
    pub known_epochs: Vec<(NodeId, ActorEpoch)>,
}

/// The acknowledgments that a put needs in addition to W.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PutRequirements {
    /// The number of write acknowledgments that must come from owners, for each replica set. The sets may
    /// differ in size.
    pub pw: [u8; 2],
    /// The number of replicas in each replica set that must acknowledge the write as synced to disk.
    pub dw: u8,
    /// Whether a fallback counts only if the owners without one cannot form the quorum. Any quorum of owners then has the write.
    pub prefers_owners: bool,
}

/// A summary of the acknowledgments that a put had received when it responded to the client.
///
/// During a partition transfer, each count is the minimum over the old and new owners, because a read queries
/// only one of the sets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Receipt {
    /// The number of acknowledgments that count toward the quorum.
    pub acks: u8,
    /// The number of acknowledgments from owners.
    pub primaries: u8,
    /// The number of acknowledgments from fallbacks.
    pub fallbacks: u8,
    /// The number of distinct zones among the acknowledgments.
    pub zones: u8,
    /// The number of acknowledgments from replicas that synced the write to disk.
    pub synced: u8,
}

impl Receipt {
    /// Returns the field-wise minimum of two summaries of a write's acknowledgments, with the number of
    /// fallbacks recomputed.
    fn min(self, other: Self) -> Self {
        let acks = self.acks.min(other.acks);
        let primaries = self.primaries.min(other.primaries);
        let zones = self.zones.min(other.zones);
        let synced = self.synced.min(other.synced);
        Self { acks, primaries, fallbacks: acks - primaries, zones, synced }
    }
}

gramme_base::structs! { Receipt { acks: u8, primaries: u8, fallbacks: u8, zones: u8, synced: u8; } }

/// The action that the coordinator of a put must take after an event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PutAction {
    /// Wait for more replies.
    Wait,
    /// Report to the client that the write succeeded.
    Done(Receipt),
    /// Report to the client that the write failed. It may still become visible.
    Fail(QuorumNotMet),
    /// Every replica has replied or failed. Discard the request.
    Finished,
}

/// The state machine that coordinates one quorum write.
///
/// ```
/// use gramme_quorum::{Ack, ActorEpoch, PutAction, PutFsm, PutRequirements};
/// use gramme_quorum::{QuorumSets, ReplicaError, ReplicaPosition};
/// use gramme_base::NodeId;
/// let sets = QuorumSets::single(vec![NodeId(1), NodeId(2), NodeId(3)], 2);
/// let mut put = PutFsm::new(&sets, PutRequirements::default());
/// let actor_epoch = ActorEpoch::default();
/// let ack = |node| Ack { node, zone: 0, synced: true, actor_epoch, known_epochs: Vec::new() };
/// put.allow_fallbacks(1);
/// assert_eq!(put.on_ack(ack(NodeId(1))), PutAction::Wait);
/// // The owner at replica index 1 is down, so the next node in the preference list is its fallback.
/// let action = put.on_failure(NodeId(2), ReplicaError::Down);
/// let position = ReplicaPosition { set: 0, index: 1 };
/// assert_eq!((action, put.next_unfilled()), (PutAction::Wait, Some(position)));
/// assert!(put.assign_fallback(position, NodeId(4)));
/// let PutAction::Done(receipt) = put.on_ack(ack(NodeId(4))) else { panic!("expected a quorum") };
/// assert_eq!((receipt.acks, receipt.primaries, receipt.fallbacks), (2, 1, 1));
/// ```
#[derive(Clone, Debug)]
pub struct PutFsm {
    requirements: PutRequirements,
    tracker: QuorumTracker<Ack>,
}

impl PutFsm {
    /// Creates the state machine of a quorum write over the given replica sets. Each set must reach its own
    /// W.
    #[must_use]
    pub fn new(sets: &QuorumSets, requirements: PutRequirements) -> Self {
        Self { requirements, tracker: QuorumTracker::new(sets) }
    }

    /// Sets the number of additional fallbacks that may replace failed owners. The default is 0.
    pub fn allow_fallbacks(&mut self, count: u8) {
        self.tracker.allow_fallbacks(count);
    }

    /// Records that no more fallbacks are available, and fails the put if it cannot succeed without one.
    pub fn on_no_fallback(&mut self) -> PutAction {
        self.tracker.allow_fallbacks(0);
        self.next_action()
    }

    /// Returns the next preference list position whose replica needs a fallback node for this write, if the
    /// fallback limit allows one.
    #[must_use]
    pub fn next_unfilled(&self) -> Option<ReplicaPosition> {
        self.tracker.next_unfilled(needs_fallback)
    }

    /// Assigns a fallback to a replica position, to be written to like an owner.
    ///
    /// The owner also keeps the position, in case it is only slow. Returns `false` if the node is an owner,
    /// already has a position in this set, or would exceed the fallback limit.
    pub fn assign_fallback(&mut self, position: ReplicaPosition, node: NodeId) -> bool {
        self.tracker.assign_fallback(position, node)
    }

    /// Restarts a quorum write with new replica sets and their [primary quorums](PutRequirements::pw), discarding
    /// earlier acknowledgments.
    pub fn restart(&mut self, sets: &QuorumSets, pw: [u8; 2]) {
        self.requirements.pw = pw;
        self.tracker.restart(sets);
    }

    /// Returns the replicas to write to, without duplicates.
    pub fn participants(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.tracker.nodes()
    }

    /// Returns the replica set and preference list index for which `node` receives the write.
    #[must_use]
    pub fn position_of(&self, node: NodeId) -> Option<ReplicaPosition> {
        self.tracker.position_of(node)
    }

    /// Returns `true` if the put cannot reach its quorum, and waits for the coordinator to choose other replica sets.
    #[must_use]
    pub fn is_stalled(&self) -> bool {
        !self.tracker.responded && self.tracker.may_stall() && self.cannot_succeed()
    }

    /// Returns the owners that have failed and would have counted toward the quorum, with their errors.
    pub fn failed_owners(&self) -> impl Iterator<Item = (NodeId, ReplicaError)> {
        self.tracker.failed_owners()
    }

    /// Returns `true` if the result has been reported to the client.
    #[must_use]
    pub const fn has_responded(&self) -> bool {
        self.tracker.responded
    }

    /// Returns `true` if every replica has replied or failed.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.tracker.is_complete()
    }

    /// Returns `true` if every owner has acknowledged the write as synced to disk, and each acknowledgment
    /// counts toward the quorum.
    #[must_use]
    pub fn is_unanimous(&self) -> bool {
        let mut owners = self.tracker.participants.iter().filter(|participant| participant.is_owner);
        owners.all(|participant| self.is_synced(participant))
    }

    /// Returns the owners that are not known to have stored the write, and for which no fallback has stored it.
    pub fn missed_owners(&self) -> impl Iterator<Item = NodeId> + '_ {
        let participants = &self.tracker.participants;
        let has_hint = move |node: NodeId| {
            let mut fallbacks = participants.iter().filter(|other| !other.is_owner && has_stored(other));
            fallbacks.any(|fallback| self.tracker.owner_of(fallback).is_some_and(|owner| owner.node == node))
        };
        let missed =
            participants.iter().filter(|participant| participant.is_owner && !has_stored(participant));
        missed.map(|owner| owner.node).filter(move |node| !has_hint(*node))
    }

    /// Returns `true` if the reply from `node` is pending.
    #[must_use]
    pub fn is_pending(&self, node: NodeId) -> bool {
        self.tracker.is_pending(node)
    }

    /// Handles a replica's acknowledgment. Duplicates are ignored.
    pub fn on_ack(&mut self, ack: Ack) -> PutAction {
        let node = ack.node;
        if self.tracker.record_response(node, ResponseState::Ok(ack)) {
            self.next_action()
        } else {
            PutAction::Wait
        }
    }

    /// Handles a replica's failure to acknowledge the write.
    pub fn on_failure(&mut self, node: NodeId, failure: ReplicaError) -> PutAction {
        if self.tracker.record_response(node, ResponseState::Failed(failure)) {
            self.next_action()
        } else {
            PutAction::Wait
        }
    }

    /// Discards the acknowledgment of a replica that turned out not to be quorum-eligible.
    pub fn exclude(&mut self, node: NodeId, reason: ReplicaError) -> PutAction {
        let participant = self.tracker.participants.iter_mut().find(|participant| participant.node == node);
        match participant.map(|participant| &mut participant.response) {
            Some(response @ Some(ResponseState::Ok(_))) => {
                *response = Some(ResponseState::Failed(reason));
                self.next_action()
            }
            _ => PutAction::Wait,
        }
    }

    /// Handles the expiry of the quorum write's deadline and returns the coordinator's next action. Replicas
    /// that have not replied are marked as timed out.
    pub fn on_deadline(&mut self) -> PutAction {
        self.tracker.on_deadline();
        self.next_action()
    }

    fn next_action(&mut self) -> PutAction {
        if self.tracker.responded {
            return if self.is_complete() { PutAction::Finished } else { PutAction::Wait };
        }
        if self.is_satisfied() {
            self.tracker.responded = true;
            return PutAction::Done(self.receipt());
        }
        if self.cannot_succeed() && !self.tracker.may_stall() {
            self.tracker.responded = true;
            return PutAction::Fail(self.quorum_not_met());
        }
        PutAction::Wait
    }

    fn is_satisfied(&self) -> bool {
        let is_reached = if planted!(CountTwice) {
            // Count each acknowledgment twice.
            2 * self.acks().count() >= usize::from(self.quorum_not_met().required)
        } else if planted!(CountPositionTwice) {
            self.acks().count() >= usize::from(self.quorum_not_met().required)
        } else {
            self.tracker.is_quorum_reached(|participant| self.is_eligible(participant))
        };
        let has_owners = self.tracker.meets_quorum(self.requirements.pw, |participant| {
            participant.is_owner && self.is_eligible(participant)
        });
        let meets_zones = self.tracker.meets_zones(|participant| self.is_eligible(participant));
        is_reached
            && meets_zones
            && has_owners
            && !(self.requirements.prefers_owners
                && self.tracker.awaits_owners(|owner| self.is_eligible(owner)))
            && self.tracker.meets_quorum([self.requirements.dw; 2], |participant| self.is_synced(participant))
    }

    fn cannot_succeed(&self) -> bool {
        let may_count =
            |participant: &Participant<Ack>| participant.response.is_none() || self.is_eligible(participant);
        let may_sync =
            |participant: &Participant<Ack>| participant.response.is_none() || self.is_synced(participant);
        // While every reply so far is a synced, eligible acknowledgment, the pending ones can still suffice.
        if !self.tracker.needs_zones()
            && !self.is_complete()
            && self.tracker.participants.iter().all(may_sync)
        {
            return false;
        }
        !self.tracker.can_meet_quorum(may_count, needs_fallback)
            || !self.tracker.can_meet_zones(may_count, needs_fallback)
            || !self.tracker.meets_quorum(self.requirements.pw, |participant| {
                participant.is_owner && may_count(participant)
            })
            || !self.tracker.can_fill(self.requirements.dw, may_sync, needs_fallback)
    }

    fn acks(&self) -> impl Iterator<Item = &Ack> {
        self.tracker.participants.iter().filter_map(|participant| match &participant.response {
            Some(ResponseState::Ok(ack)) => Some(ack),
            _ => None,
        })
    }

    /// Returns `true` if the participant's acknowledgment counts toward the quorum.
    ///
    /// An acknowledgment is ineligible if another replica reports a newer actor epoch for the participant,
    /// because the write may have been lost with its disk.
    fn is_eligible(&self, participant: &Participant<Ack>) -> bool {
        let is_valid = |participant: &Participant<Ack>| match &participant.response {
            Some(ResponseState::Ok(ack)) => !self.is_epoch_superseded(ack),
            Some(ResponseState::Failed(_)) | None => false,
        };
        // A fallback's hint may have been delivered and then lost with the owner's disk.
        let has_lost = |owner: &Participant<Ack>| {
            matches!(owner.response, Some(ResponseState::Ok(_))) && !is_valid(owner)
        };
        is_valid(participant)
            && (participant.is_owner || !self.tracker.owner_of(participant).is_some_and(has_lost))
    }

    /// Returns `true` if a replica has acknowledged the write as synced to disk, and the acknowledgment
    /// counts toward the quorum.
    fn is_synced(&self, participant: &Participant<Ack>) -> bool {
        matches!(&participant.response, Some(ResponseState::Ok(ack)) if ack.synced)
            && self.is_eligible(participant)
    }

    fn is_epoch_superseded(&self, ack: &Ack) -> bool {
        let others = self.acks().filter(|other| other.node != ack.node);
        let mut known_epochs =
            others.flat_map(|other| &other.known_epochs).filter(|(node, _)| *node == ack.node);
        known_epochs.any(|(_, known_epochs)| {
            known_epochs.actor != ack.actor_epoch.actor
                && known_epochs.started_at_us > ack.actor_epoch.started_at_us
        })
    }

    fn receipt(&self) -> Receipt {
        let for_set = |set| self.receipt_for_set(set);
        self.tracker.sets().map(for_set).reduce(Receipt::min).unwrap_or_default()
    }

    fn receipt_for_set(&self, set: usize) -> Receipt {
        let mut receipt = Receipt::default();
        let mut zones = [0; MAX_ZONES];
        for participant in
            self.tracker.distinct(|participant| participant.is_in_set(set) && self.is_eligible(participant))
        {
            let Some(ResponseState::Ok(ack)) = &participant.response else { continue };
            let counted = usize::from(receipt.zones);
            if counted < MAX_ZONES && !zones[..counted].contains(&ack.zone) {
                zones[counted] = ack.zone;
                receipt.zones += 1;
            }
            receipt.acks += 1;
            receipt.primaries += u8::from(participant.is_owner);
        }
        receipt.fallbacks = receipt.acks - receipt.primaries;
        let is_counted =
            |participant: &Participant<Ack>| participant.is_in_set(set) && self.is_synced(participant);
        receipt.synced = self.tracker.distinct(is_counted).count() as u8;
        receipt
    }

    fn quorum_not_met(&self) -> QuorumNotMet {
        let mut not_met = self.tracker.quorum_not_met(
            |participant| self.is_eligible(participant),
            |participant| match participant.response {
                Some(ResponseState::Failed(failure)) => Some(failure),
                // The acknowledgment is ineligible because its actor epoch was superseded.
                Some(ResponseState::Ok(_)) => Some(ReplicaError::Recovering),
                None => None,
            },
        );
        let [current, pending] = self.requirements.pw;
        not_met.required = not_met.required.max(current).max(pending).max(self.requirements.dw);
        not_met
    }
}

/// Returns `true` if a replica has stored the write, whether or not it counts toward the quorum.
const fn has_stored(participant: &Participant<Ack>) -> bool {
    matches!(
        participant.response,
        Some(
            ResponseState::Ok(_) | ResponseState::Failed(ReplicaError::Recovering | ReplicaError::Unverified)
        )
    )
}

fn needs_fallback(response: &ResponseState<Ack>) -> bool {
    matches!(response, ResponseState::Failed(failure) if failure.allows_fallback())
}

/// The maximum number of zones that are counted among a write's acknowledgments: one for each replica of a
/// partition's old and new owners.
const MAX_ZONES: usize = 2 * crate::tracker::MAX_REPLICAS;
