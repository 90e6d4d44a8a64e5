//! A put: counts acknowledgements until W, but never one of a replica that is known to have lost its disk.

use gramme_base::planted;
use gramme_ring::NodeId;
use gramme_vclock::Actor;

use crate::tracker::{Participant, QuorumTracker, ResponseState};
use crate::{QuorumNotMet, QuorumSets, ReplicaError, ReplicaPosition};

/// A period in which a node writes to a partition as one actor. A later tenure ends the earlier ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ActorEpoch {
    /// The actor that it writes as; `None` while unknown.
    pub actor: Option<Actor>,
    /// The start time, in microseconds of the node's clock. Later tenures always have later times.
    pub started_at_us: u64,
}

gramme_base::structs! { ActorEpoch { actor: Option<Actor>, started_at_us: u64 } }

/// One replica's acknowledgement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ack {
    pub node: NodeId,
    /// The replica's zone, as a number.
    pub zone: u16,
    /// Whether the write survives a loss of power there.
    pub synced: bool,
    /// The replica's tenure on the partition.
    pub actor_epoch: ActorEpoch,
    /// The tenures of the other members, as far as this replica knows them.
    pub known_epochs: Vec<(NodeId, ActorEpoch)>,
}

/// A put's needs beyond W of each set.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PutRequirements {
    /// Acknowledgements of owners, for each set, since the sets may have different numbers of owners.
    pub pw: [u8; 2],
    /// Synced acknowledgements, for each set.
    pub dw: u8,
}

/// The acknowledgements known when a put was answered. While the partition moves, each number is the smaller of those of the
/// old and the new owners, since a reader asks only one set.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Receipt {
    /// Acknowledgements that count.
    pub acks: u8,
    /// How many of them are owners'.
    pub primaries: u8,
    /// How many of them are fallbacks'.
    pub fallbacks: u8,
    /// In how many zones they are.
    pub zones: u8,
    /// How many of them survive a loss of power.
    pub synced: u8,
}

impl Receipt {
    /// The minimum of each field.
    fn min(self, other: Self) -> Self {
        let (acks, primaries) = (self.acks.min(other.acks), self.primaries.min(other.primaries));
        let (zones, synced) = (self.zones.min(other.zones), self.synced.min(other.synced));
        Self { acks, primaries, fallbacks: acks - primaries, zones, synced }
    }
}

gramme_base::structs! { Receipt { acks: u8, primaries: u8, fallbacks: u8, zones: u8, synced: u8 } }

/// Next action after a reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PutAction {
    /// Wait for more.
    Wait,
    /// Answer the client that the write is done.
    Done(Receipt),
    /// Answer the client that the write has failed, and may yet appear.
    Fail(QuorumNotMet),
    /// Every replica answered or failed. Forget the request.
    Finished,
}

/// One put in progress.
///
/// ```
/// use gramme_quorum::{Ack, ReplicaError, PutRequirements, PutFsm, PutAction, ReplicaPosition, QuorumSets, ActorEpoch};
/// use gramme_ring::NodeId;
/// let mut put = PutFsm::new(&QuorumSets::single(vec![NodeId(1), NodeId(2), NodeId(3)], 2), PutRequirements::default());
/// let ack = |node| Ack { node, zone: 0, synced: true, actor_epoch: ActorEpoch::default(), known_epochs: Vec::new() };
/// put.allow_fallbacks(1);
/// assert_eq!(put.on_ack(ack(NodeId(1))), PutAction::Wait);
/// // The owner of slot 1 cannot be reached: the next node of the preference list stands in for it.
/// let verdict = put.on_failure(NodeId(2), ReplicaError::Down);
/// assert_eq!((verdict, put.next_unfilled()), (PutAction::Wait, Some(ReplicaPosition { set: 0, index: 1 })));
/// assert!(put.assign_fallback(ReplicaPosition { set: 0, index: 1 }, NodeId(4)));
/// let PutAction::Done(receipt) = put.on_ack(ack(NodeId(4))) else { panic!("two of three") };
/// assert_eq!((receipt.acks, receipt.primaries, receipt.fallbacks), (2, 1, 1));
/// ```
#[derive(Clone, Debug)]
pub struct PutFsm {
    requirements: PutRequirements,
    tracker: QuorumTracker<Ack>,
}

impl PutFsm {
    /// A put over these sets. Each must reach its own W.
    #[must_use]
    pub fn new(sets: &QuorumSets, requirements: PutRequirements) -> Self {
        Self { requirements, tracker: QuorumTracker::new(sets) }
    }

    /// Sets how many more fallbacks may stand in for owners. The default is none.
    pub fn allow_fallbacks(&mut self, count: u8) {
        self.tracker.allow_fallbacks(count);
    }

    /// No further fallback is available. Fails the request if it needed one.
    pub fn on_no_fallback(&mut self) -> PutAction {
        self.tracker.allow_fallbacks(0);
        self.next_action()
    }

    /// The next seat that needs a fallback, if one may still be added.
    #[must_use]
    pub fn next_unfilled(&self) -> Option<ReplicaPosition> {
        self.tracker.next_unfilled(needs_fallback)
    }

    /// Assigns a fallback to a seat, to be written to like an owner. The owner keeps the seat too, in case it is only late.
    /// Returns false if the node is an owner, already has a seat of this set, or exceeds the limit of fallbacks.
    pub fn assign_fallback(&mut self, position: ReplicaPosition, node: NodeId) -> bool {
        self.tracker.assign_fallback(position, node)
    }

    /// Restarts the count with the sets of a new epoch. Earlier acknowledgements do not count.
    pub fn restart(&mut self, sets: &QuorumSets) {
        self.tracker.restart(sets);
    }

    /// The replicas to write to, each once.
    pub fn participants(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.tracker.nodes()
    }

    /// The seat for which a replica is written to.
    #[must_use]
    pub fn position_of(&self, node: NodeId) -> Option<ReplicaPosition> {
        self.tracker.position_of(node)
    }

    /// Whether the client has its answer.
    #[must_use]
    pub const fn has_responded(&self) -> bool {
        self.tracker.responded
    }

    /// Whether every replica has answered or failed.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.tracker.is_complete()
    }

    /// Whether every owner has acknowledged, with a synced copy that counts.
    #[must_use]
    pub fn is_unanimous(&self) -> bool {
        let mut owners = self.tracker.participants.iter().filter(|participant| participant.is_owner);
        owners.all(|participant| self.is_synced(participant))
    }

    /// Whether this replica's reply is outstanding.
    #[must_use]
    pub fn is_pending(&self, node: NodeId) -> bool {
        self.tracker.is_pending(node)
    }

    /// Takes an acknowledgement. A second one of the same node changes nothing.
    pub fn on_ack(&mut self, ack: Ack) -> PutAction {
        let node = ack.node;
        if self.tracker.record_response(node, ResponseState::Ok(ack)) {
            self.next_action()
        } else {
            PutAction::Wait
        }
    }

    /// A replica has failed to acknowledge.
    pub fn on_failure(&mut self, node: NodeId, failure: ReplicaError) -> PutAction {
        if self.tracker.record_response(node, ResponseState::Failed(failure)) {
            self.next_action()
        } else {
            PutAction::Wait
        }
    }

    /// Discounts a replica's acknowledgement, because its copy turned out not to count.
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

    /// The deadline has passed. Replicas that have not answered are silent.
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
        if self.cannot_succeed() {
            self.tracker.responded = true;
            return PutAction::Fail(self.quorum_not_met());
        }
        PutAction::Wait
    }

    fn is_satisfied(&self) -> bool {
        let is_reached = if planted!(CountTwice) {
            // Each acknowledgement counts for two.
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
            && self.tracker.meets_quorum([self.requirements.dw; 2], |participant| self.is_synced(participant))
    }

    fn cannot_succeed(&self) -> bool {
        let may_count =
            |participant: &Participant<Ack>| participant.response.is_none() || self.is_eligible(participant);
        let may_sync =
            |participant: &Participant<Ack>| participant.response.is_none() || self.is_synced(participant);
        // As long as no reply is lost for the count, the missing ones may still be enough.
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

    /// Whether a member's acknowledgement counts. It does not if another replica knows that the member's tenure is over,
    /// since the write may have been lost with its disk.
    fn is_eligible(&self, participant: &Participant<Ack>) -> bool {
        let is_valid = |participant: &Participant<Ack>| match &participant.response {
            Some(ResponseState::Ok(ack)) => !self.is_epoch_superseded(ack),
            Some(ResponseState::Failed(_)) | None => false,
        };
        // A fallback's hint may have been delivered, and lost with the owner's disk.
        let has_lost = |owner: &Participant<Ack>| {
            matches!(owner.response, Some(ResponseState::Ok(_))) && !is_valid(owner)
        };
        is_valid(participant)
            && (participant.is_owner || !self.tracker.owner_of(participant).is_some_and(has_lost))
    }

    /// Whether a member has acknowledged with a synced copy that counts.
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
                // An acknowledgement that does not count, as its tenure is over.
                Some(ResponseState::Ok(_)) => Some(ReplicaError::Recovering),
                None => None,
            },
        );
        let [current, pending] = self.requirements.pw;
        not_met.required = not_met.required.max(current).max(pending).max(self.requirements.dw);
        not_met
    }
}

fn needs_fallback(response: &ResponseState<Ack>) -> bool {
    matches!(response, ResponseState::Failed(failure) if failure.allows_fallback())
}

/// The most zones that a receipt distinguishes: one for each member of two sets.
const MAX_ZONES: usize = 2 * crate::tracker::MAX_REPLICAS;
