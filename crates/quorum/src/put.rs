//! A put: counts acknowledgements until W, but never one of a replica that is known to have lost its disk.

use gramme_base::planted;
use gramme_ring::NodeId;
use gramme_vclock::Actor;

use crate::tracker::{Heard, Member, Roll};
use crate::{Failure, Seat, Sets, Shortfall};

/// A period in which a node writes to a partition as one actor. A later tenure ends the earlier ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tenure {
    /// The actor that it writes as; `None` while unknown.
    pub actor: Option<Actor>,
    /// The start time, in microseconds of the node's clock. Later tenures always have later times.
    pub born: u64,
}

gramme_base::structs! { Tenure { actor: Option<Actor>, born: u64 } }

/// One replica's acknowledgement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ack {
    pub node: NodeId,
    /// The replica's zone, as a number.
    pub zone: u16,
    /// Whether the write survives a loss of power there.
    pub synced: bool,
    /// The replica's tenure on the partition.
    pub tenure: Tenure,
    /// The tenures of the other members, as far as this replica knows them.
    pub known: Vec<(NodeId, Tenure)>,
}

/// A put's needs beyond W of each set.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PutNeeds {
    /// Acknowledgements of owners, for each set, since the sets may have different numbers of owners.
    pub primaries: [u8; 2],
    /// Synced acknowledgements, for each set.
    pub synced: u8,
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
    fn smaller(self, other: Self) -> Self {
        let (acks, primaries) = (self.acks.min(other.acks), self.primaries.min(other.primaries));
        let (zones, synced) = (self.zones.min(other.zones), self.synced.min(other.synced));
        Self { acks, primaries, fallbacks: acks - primaries, zones, synced }
    }
}

gramme_base::structs! { Receipt { acks: u8, primaries: u8, fallbacks: u8, zones: u8, synced: u8 } }

/// Next action after a reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PutVerdict {
    /// Wait for more.
    Wait,
    /// Answer the client that the write is done.
    Done(Receipt),
    /// Answer the client that the write has failed, and may yet appear.
    Fail(Shortfall),
    /// Every replica answered or failed. Forget the request.
    Finished,
}

/// One put in progress.
///
/// ```
/// use gramme_quorum::{Ack, Failure, PutNeeds, PutRequest, PutVerdict, Seat, Sets, Tenure};
/// use gramme_ring::NodeId;
/// let mut put = PutRequest::new(&Sets::one(vec![NodeId(1), NodeId(2), NodeId(3)], 2), PutNeeds::default());
/// let ack = |node| Ack { node, zone: 0, synced: true, tenure: Tenure::default(), known: Vec::new() };
/// put.allow_fallbacks(1);
/// assert_eq!(put.on_ack(ack(NodeId(1))), PutVerdict::Wait);
/// // The owner of slot 1 cannot be reached: the next node of the preference list stands in for it.
/// let verdict = put.on_failure(NodeId(2), Failure::Down);
/// assert_eq!((verdict, put.vacant()), (PutVerdict::Wait, Some(Seat { set: 0, slot: 1 })));
/// assert!(put.substitute(Seat { set: 0, slot: 1 }, NodeId(4)));
/// let PutVerdict::Done(receipt) = put.on_ack(ack(NodeId(4))) else { panic!("two of three") };
/// assert_eq!((receipt.acks, receipt.primaries, receipt.fallbacks), (2, 1, 1));
/// ```
#[derive(Clone, Debug)]
pub struct PutRequest {
    needs: PutNeeds,
    roll: Roll<Ack>,
}

impl PutRequest {
    /// A put over these sets. Each must reach its own W.
    #[must_use]
    pub fn new(sets: &Sets, needs: PutNeeds) -> Self {
        Self { needs, roll: Roll::new(sets) }
    }

    /// Sets how many more fallbacks may stand in for owners. The default is none.
    pub fn allow_fallbacks(&mut self, count: u8) {
        self.roll.allow_spares(count);
    }

    /// No further fallback is available. Fails the request if it needed one.
    pub fn on_no_fallback(&mut self) -> PutVerdict {
        self.roll.allow_spares(0);
        self.verdict()
    }

    /// The next seat that needs a fallback, if one may still be added.
    #[must_use]
    pub fn vacant(&self) -> Option<Seat> {
        self.roll.vacant(is_gone)
    }

    /// Assigns a fallback to a seat, to be written to like an owner. The owner keeps the seat too, in case it is only late.
    /// Returns false if the node is an owner, already has a seat of this set, or exceeds the limit of fallbacks.
    pub fn substitute(&mut self, seat: Seat, node: NodeId) -> bool {
        self.roll.substitute(seat, node)
    }

    /// Restarts the count with the sets of a new epoch. Earlier acknowledgements do not count.
    pub fn restart(&mut self, sets: &Sets) {
        self.roll.restart(sets);
    }

    /// The replicas to write to, each once.
    pub fn members(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.roll.nodes()
    }

    /// The seat for which a replica is written to.
    #[must_use]
    pub fn seat_of(&self, node: NodeId) -> Option<Seat> {
        self.roll.seat_of(node)
    }

    /// Whether the client has its answer.
    #[must_use]
    pub const fn is_answered(&self) -> bool {
        self.roll.answered
    }

    /// Whether every replica has answered or failed.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.roll.is_complete()
    }

    /// Whether every owner has acknowledged, with a synced copy that counts.
    #[must_use]
    pub fn is_unanimous(&self) -> bool {
        let mut owners = self.roll.members.iter().filter(|member| member.is_owner);
        owners.all(|member| self.is_synced(member))
    }

    /// Whether this replica's reply is outstanding.
    #[must_use]
    pub fn awaits(&self, node: NodeId) -> bool {
        self.roll.awaits(node)
    }

    /// Takes an acknowledgement. A second one of the same node changes nothing.
    pub fn on_ack(&mut self, ack: Ack) -> PutVerdict {
        let node = ack.node;
        if self.roll.hear(node, Heard::Answer(ack)) { self.verdict() } else { PutVerdict::Wait }
    }

    /// A replica has failed to acknowledge.
    pub fn on_failure(&mut self, node: NodeId, failure: Failure) -> PutVerdict {
        if self.roll.hear(node, Heard::Failure(failure)) { self.verdict() } else { PutVerdict::Wait }
    }

    /// Discounts a replica's acknowledgement, because its copy turned out not to count.
    pub fn discount(&mut self, node: NodeId, why: Failure) -> PutVerdict {
        let member = self.roll.members.iter_mut().find(|member| member.node == node);
        match member.map(|member| &mut member.heard) {
            Some(heard @ Some(Heard::Answer(_))) => {
                *heard = Some(Heard::Failure(why));
                self.verdict()
            }
            _ => PutVerdict::Wait,
        }
    }

    /// The deadline has passed. Replicas that have not answered are silent.
    pub fn on_deadline(&mut self) -> PutVerdict {
        self.roll.on_deadline();
        self.verdict()
    }

    fn verdict(&mut self) -> PutVerdict {
        if self.roll.answered {
            return if self.is_complete() { PutVerdict::Finished } else { PutVerdict::Wait };
        }
        if self.is_satisfied() {
            self.roll.answered = true;
            return PutVerdict::Done(self.receipt());
        }
        if self.is_hopeless() {
            self.roll.answered = true;
            return PutVerdict::Fail(self.shortfall());
        }
        PutVerdict::Wait
    }

    fn is_satisfied(&self) -> bool {
        let is_reached = if planted!(CountTwice) {
            // Each acknowledgement counts for two.
            2 * self.acks().count() >= usize::from(self.shortfall().needed)
        } else if planted!(SeatTwice) {
            self.acks().count() >= usize::from(self.shortfall().needed)
        } else {
            self.roll.is_reached(|member| self.counts(member))
        };
        let has_owners =
            self.roll.fills(self.needs.primaries, |member| member.is_owner && self.counts(member));
        let is_spread = self.roll.spans(|member| self.counts(member));
        is_reached
            && is_spread
            && has_owners
            && self.roll.fills([self.needs.synced; 2], |member| self.is_synced(member))
    }

    fn is_hopeless(&self) -> bool {
        let may = |member: &Member<Ack>| member.heard.is_none() || self.counts(member);
        let may_sync = |member: &Member<Ack>| member.heard.is_none() || self.is_synced(member);
        // As long as no reply is lost for the count, the missing ones may still be enough.
        if !self.roll.needs_zones() && !self.is_complete() && self.roll.members.iter().all(may_sync) {
            return false;
        }
        !self.roll.is_within_reach(may, is_gone)
            || !self.roll.could_span(may, is_gone)
            || !self.roll.fills(self.needs.primaries, |member| member.is_owner && may(member))
            || !self.roll.could_fill(self.needs.synced, may_sync, is_gone)
    }

    fn acks(&self) -> impl Iterator<Item = &Ack> {
        self.roll.members.iter().filter_map(|member| match &member.heard {
            Some(Heard::Answer(ack)) => Some(ack),
            _ => None,
        })
    }

    /// Whether a member's acknowledgement counts. It does not if another replica knows that the member's tenure is over,
    /// since the write may have been lost with its disk.
    fn counts(&self, member: &Member<Ack>) -> bool {
        let is_good = |member: &Member<Ack>| match &member.heard {
            Some(Heard::Answer(ack)) => !self.is_over(ack),
            Some(Heard::Failure(_)) | None => false,
        };
        // A fallback's hint may have been delivered, and lost with the owner's disk.
        let has_lost = |owner: &Member<Ack>| matches!(owner.heard, Some(Heard::Answer(_))) && !is_good(owner);
        is_good(member) && (member.is_owner || !self.roll.owner_of(member).is_some_and(has_lost))
    }

    /// Whether a member has acknowledged with a synced copy that counts.
    fn is_synced(&self, member: &Member<Ack>) -> bool {
        matches!(&member.heard, Some(Heard::Answer(ack)) if ack.synced) && self.counts(member)
    }

    fn is_over(&self, ack: &Ack) -> bool {
        let others = self.acks().filter(|other| other.node != ack.node);
        let mut known = others.flat_map(|other| &other.known).filter(|(node, _)| *node == ack.node);
        known.any(|(_, known)| known.actor != ack.tenure.actor && known.born > ack.tenure.born)
    }

    fn receipt(&self) -> Receipt {
        let of_set = |set| self.receipt_of(set);
        self.roll.sets().map(of_set).reduce(Receipt::smaller).unwrap_or_default()
    }

    fn receipt_of(&self, set: usize) -> Receipt {
        let mut receipt = Receipt::default();
        let mut zones = [0; MAX_ZONES];
        for member in self.roll.distinct(|member| member.sits_in(set) && self.counts(member)) {
            let Some(Heard::Answer(ack)) = &member.heard else { continue };
            let counted = usize::from(receipt.zones);
            if counted < MAX_ZONES && !zones[..counted].contains(&ack.zone) {
                zones[counted] = ack.zone;
                receipt.zones += 1;
            }
            receipt.acks += 1;
            receipt.primaries += u8::from(member.is_owner);
        }
        receipt.fallbacks = receipt.acks - receipt.primaries;
        let is_counted = |member: &Member<Ack>| member.sits_in(set) && self.is_synced(member);
        receipt.synced = self.roll.distinct(is_counted).count() as u8;
        receipt
    }

    fn shortfall(&self) -> Shortfall {
        let mut shortfall = self.roll.shortfall(
            |member| self.counts(member),
            |member| match member.heard {
                Some(Heard::Failure(failure)) => Some(failure),
                // An acknowledgement that does not count, as its tenure is over.
                Some(Heard::Answer(_)) => Some(Failure::Amnesiac),
                None => None,
            },
        );
        let [now, next] = self.needs.primaries;
        shortfall.needed = shortfall.needed.max(now).max(next).max(self.needs.synced);
        shortfall
    }
}

fn is_gone(heard: &Heard<Ack>) -> bool {
    matches!(heard, Heard::Failure(failure) if failure.vacates())
}

/// The most zones that a receipt distinguishes: one for each member of two sets.
const MAX_ZONES: usize = 2 * crate::tracker::MAX_SLOTS;
