//! The seats and replies of one request: the common part of gets and puts.
//!
//! A request needs R or W slots of a *set* of owners. While a partition moves, a write needs them of two sets. An owner or
//! its fallback answers for a slot. Counting nodes is wrong as soon as one node stands in for a second slot. Counting slot
//! numbers is wrong with two sets: six acknowledgements of two disjoint sets look like three. So *seats* are counted. A seat
//! is one slot of one set, and counts once, whichever node answers for it.

use std::collections::BTreeSet;

use gramme_ring::NodeId;

use crate::{QuorumNotMet, ReplicaError};

/// The most slots of a set.
pub const MAX_REPLICAS: usize = 32;
const MAX_SETS: usize = 2;

/// A slot of one of a request's sets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReplicaPosition {
    /// 0 for the owners that readers ask. 1 for the others that take the partition's writes while it moves.
    pub set: u8,
    /// The place in the preference list.
    pub index: u8,
}

gramme_base::structs! { ReplicaPosition { set: u8, index: u8 } }

/// A partition's owners by slot, and how many of them must answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaSet {
    /// The owners, by slot. At most [`MAX_REPLICAS`].
    pub owners: Vec<NodeId>,
    /// R or W.
    pub required: u8,
}

/// The sets that a request counts over, each with its own threshold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QuorumSets {
    /// The owners that readers ask.
    pub current: ReplicaSet,
    /// While the partition moves, its other owners, old or new.
    pub pending: Option<ReplicaSet>,
    /// The required number of zones, and each node's zone.
    pub zones: ZoneRequirement,
}

/// The number of zones that must answer, and each node's zone. Nodes of one zone may fail together.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ZoneRequirement {
    /// Zones that each set needs. 0 or 1 for any.
    pub required: u8,
    /// Each node that may be asked, with the number of its zone.
    pub node_zones: Vec<(NodeId, u16)>,
}

impl QuorumSets {
    /// A single set, for a partition that does not move.
    #[must_use]
    pub const fn single(owners: Vec<NodeId>, required: u8) -> Self {
        Self {
            current: ReplicaSet { owners, required },
            pending: None,
            zones: ZoneRequirement { required: 0, node_zones: Vec::new() },
        }
    }

    fn iter(&self) -> impl Iterator<Item = &ReplicaSet> {
        std::iter::once(&self.current).chain(&self.pending)
    }
}

/// The seats of one node: a bit for each slot of each set.
type PositionMask = [u32; MAX_SETS];

#[derive(Clone, Debug)]
pub(crate) struct Participant<T> {
    pub(crate) node: NodeId,
    positions: PositionMask,
    /// Whether it is an owner, not a fallback.
    pub(crate) is_owner: bool,
    pub(crate) response: Option<ResponseState<T>>,
}

#[derive(Clone, Debug)]
pub(crate) enum ResponseState<T> {
    Ok(T),
    Failed(ReplicaError),
}

#[derive(Clone, Debug)]
pub(crate) struct QuorumTracker<T> {
    required: [u8; MAX_SETS],
    /// The seats of all owners.
    owner_positions: PositionMask,
    pub(crate) participants: Vec<Participant<T>>,
    zones: ZoneRequirement,
    /// How many more fallbacks may be added.
    fallbacks_left: u8,
    pub(crate) responded: bool,
}

impl<T> Participant<T> {
    /// Whether it has a seat in a set.
    pub(crate) const fn is_in_set(&self, set: usize) -> bool {
        self.positions[set] != 0
    }
}

impl<T> QuorumTracker<T> {
    pub(crate) fn new(sets: &QuorumSets) -> Self {
        let mut tracker = Self {
            required: [0; MAX_SETS],
            owner_positions: [0; MAX_SETS],
            participants: Vec::with_capacity(sets.current.owners.len()),
            zones: ZoneRequirement::default(),
            fallbacks_left: 0,
            responded: false,
        };
        tracker.assign_owners(sets);
        tracker
    }

    fn assign_owners(&mut self, sets: &QuorumSets) {
        self.zones.clone_from(&sets.zones);
        for (set, replicas) in sets.iter().enumerate() {
            self.required[set] = replicas.required;
            for (index, &node) in replicas.owners.iter().take(MAX_REPLICAS).enumerate() {
                let bit = 1 << index;
                self.owner_positions[set] |= bit;
                match self.participants.iter_mut().find(|participant| participant.node == node) {
                    Some(participant) => participant.positions[set] |= bit,
                    None => {
                        let mut positions = [0; MAX_SETS];
                        positions[set] = bit;
                        self.participants.push(Participant {
                            node,
                            positions,
                            is_owner: true,
                            response: None,
                        });
                    }
                }
            }
        }
    }

    /// Restarts the count with other sets. Earlier replies do not count.
    pub(crate) fn restart(&mut self, sets: &QuorumSets) {
        self.participants.clear();
        (self.required, self.owner_positions) = ([0; MAX_SETS], [0; MAX_SETS]);
        self.assign_owners(sets);
    }

    /// Sets how many more fallbacks may be added. With none, the request fails as soon as its owners do.
    pub(crate) fn allow_fallbacks(&mut self, count: u8) {
        self.fallbacks_left = count;
    }

    /// Assigns a fallback to all seats of an owner, in both sets if the owner is in both, since the hint is for that owner.
    /// A fallback may stand in for only one owner of a set.
    pub(crate) fn assign_fallback(&mut self, position: ReplicaPosition, node: NodeId) -> bool {
        let set = usize::from(position.set);
        let bit = 1_u32.checked_shl(u32::from(position.index)).unwrap_or(0);
        let holds_position = |participant: &&Participant<T>| {
            participant.is_owner
                && participant.positions.get(set).is_some_and(|positions| positions & bit != 0)
        };
        let Some(positions) = self
            .participants
            .iter()
            .find(holds_position)
            .map(|owner| owner.positions)
            .filter(|_| self.fallbacks_left > 0)
        else {
            return false;
        };
        let overlaps = |other: &PositionMask| (0..MAX_SETS).any(|set| other[set] != 0 && positions[set] != 0);
        match self.participants.iter_mut().find(|participant| participant.node == node) {
            Some(participant) if participant.is_owner || overlaps(&participant.positions) => return false,
            // A witness that takes a seat is asked again, as its reply counts now.
            Some(participant) => {
                (0..MAX_SETS).for_each(|set| participant.positions[set] |= positions[set]);
                participant.response = None;
            }
            None => self.participants.push(Participant { node, positions, is_owner: false, response: None }),
        }
        self.fallbacks_left -= 1;
        self.check_invariants();
        true
    }

    /// Adds a node whose reply is merged but not counted. Returns false if it was already asked.
    pub(crate) fn add_observer(&mut self, node: NodeId) -> bool {
        let is_new = self.participants.iter().all(|participant| participant.node != node);
        if is_new {
            self.participants.push(Participant {
                node,
                positions: [0; MAX_SETS],
                is_owner: false,
                response: None,
            });
        }
        is_new
    }

    /// The next seat that needs a fallback, if one may still be added. `needs_fallback` selects the replies after which a member no
    /// longer holds its seat.
    pub(crate) fn next_unfilled(
        &self,
        needs_fallback: impl Fn(&ResponseState<T>) -> bool,
    ) -> Option<ReplicaPosition> {
        if self.fallbacks_left == 0 {
            return None;
        }
        let unfilled = self.unfilled(needs_fallback);
        let set = (0..MAX_SETS).find(|&set| unfilled[set] != 0)?;
        Some(ReplicaPosition { set: set as u8, index: unfilled[set].trailing_zeros() as u8 })
    }

    fn unfilled(&self, needs_fallback: impl Fn(&ResponseState<T>) -> bool) -> PositionMask {
        let filled =
            self.positions_of(|participant| !participant.response.as_ref().is_some_and(&needs_fallback));
        let mut unfilled = self.owner_positions;
        (0..MAX_SETS).for_each(|set| unfilled[set] &= !filled[set]);
        unfilled
    }

    /// The nodes to ask, each once, owners first.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.participants.iter().map(|participant| participant.node)
    }

    pub(crate) fn is_pending(&self, node: NodeId) -> bool {
        self.participants.iter().any(|participant| participant.node == node && participant.response.is_none())
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.participants.iter().all(|participant| participant.response.is_some())
    }

    /// The seat that `node` answers for. The first one if it has several.
    pub(crate) fn position_of(&self, node: NodeId) -> Option<ReplicaPosition> {
        let participant = self.participants.iter().find(|participant| participant.node == node)?;
        let set = (0..MAX_SETS).find(|&set| participant.positions[set] != 0)?;
        Some(ReplicaPosition { set: set as u8, index: participant.positions[set].trailing_zeros() as u8 })
    }

    /// Owners share no seat. A fallback has exactly the seats of one owner.
    fn check_invariants(&self) {
        let mut owned = [0; MAX_SETS];
        for participant in self.participants.iter().filter(|participant| participant.is_owner) {
            debug_assert!(
                (0..MAX_SETS).all(|set| owned[set] & participant.positions[set] == 0),
                "two owners of a seat"
            );
            (0..MAX_SETS).for_each(|set| owned[set] |= participant.positions[set]);
        }
        debug_assert_eq!(owned, self.owner_positions);
        for fallback in self
            .participants
            .iter()
            .filter(|participant| !participant.is_owner && participant.positions != [0; MAX_SETS])
        {
            let owner = self.owner_of(fallback);
            debug_assert!(
                owner.is_some_and(|owner| owner.positions == fallback.positions),
                "a fallback of no owner"
            );
        }
    }

    /// Records a reply. Returns false if the node was not asked, or has already answered.
    pub(crate) fn record_response(&mut self, node: NodeId, response: ResponseState<T>) -> bool {
        let is_pending =
            |participant: &&mut Participant<T>| participant.node == node && participant.response.is_none();
        let Some(participant) = self.participants.iter_mut().find(is_pending) else { return false };
        participant.response = Some(response);
        true
    }

    /// Marks all missing replies as silent.
    pub(crate) fn on_deadline(&mut self) {
        self.fallbacks_left = 0;
        for participant in self.participants.iter_mut().filter(|participant| participant.response.is_none()) {
            participant.response = Some(ResponseState::Failed(ReplicaError::Timeout));
        }
    }

    /// Whether the members that `counts` selects fill enough seats of each set.
    pub(crate) fn is_quorum_reached(&self, is_eligible: impl Fn(&Participant<T>) -> bool) -> bool {
        let positions = self.positions_of(is_eligible);
        (0..MAX_SETS).all(|set| positions[set].count_ones() >= u32::from(self.required[set]))
    }

    /// Whether the replies must come from several zones.
    pub(crate) const fn needs_zones(&self) -> bool {
        self.zones.required > 1
    }

    /// Whether the members that `counts` selects are in enough zones of each set.
    pub(crate) fn meets_zones(&self, is_eligible: impl Fn(&Participant<T>) -> bool) -> bool {
        !self.needs_zones()
            || self.sets().all(|set| self.zones_in(set, &is_eligible) >= usize::from(self.zones.required))
    }

    /// Whether enough zones can still be reached. `counts` selects the members that count or still may. A fallback on a
    /// vacant seat may be in any zone.
    pub(crate) fn can_meet_zones(
        &self,
        is_eligible: impl Fn(&Participant<T>) -> bool,
        needs_fallback: impl Fn(&ResponseState<T>) -> bool,
    ) -> bool {
        if !self.needs_zones() {
            return true;
        }
        let unfilled = self.unfilled(needs_fallback);
        self.sets().all(|set| {
            let more = unfilled[set].count_ones().min(u32::from(self.fallbacks_left)) as usize;
            self.zones_in(set, &is_eligible) + more >= usize::from(self.zones.required)
        })
    }

    /// The number of zones with copies, now or after fallbacks have delivered their hints. The smaller one counts.
    fn zones_in(&self, set: usize, is_eligible: impl Fn(&Participant<T>) -> bool) -> usize {
        let counted = || self.distinct(|participant| participant.is_in_set(set) && is_eligible(participant));
        let owner = |participant: &Participant<T>| {
            let owner = if participant.is_owner { None } else { self.owner_of(participant) };
            owner.map_or(participant.node, |owner| owner.node)
        };
        self.count_zones(counted().map(|participant| participant.node))
            .min(self.count_zones(counted().map(owner)))
    }

    fn count_zones(&self, nodes: impl Iterator<Item = NodeId>) -> usize {
        let zone =
            |node| self.zones.node_zones.iter().find(|(known, _)| *known == node).map(|(_, zone)| *zone);
        let zones: BTreeSet<u16> = nodes.filter_map(zone).collect();
        zones.len()
    }

    /// The sets in use, by number.
    pub(crate) fn sets(&self) -> impl DoubleEndedIterator<Item = usize> + '_ {
        (0..MAX_SETS).filter(|&set| self.owner_positions[set] != 0)
    }

    /// Whether the members that `counts` selects fill this many seats of each set, or all of a smaller one.
    pub(crate) fn meets_quorum(
        &self,
        required: [u8; MAX_SETS],
        is_eligible: impl Fn(&Participant<T>) -> bool,
    ) -> bool {
        if required == [0; MAX_SETS] {
            return true;
        }
        let positions = self.positions_of(is_eligible);
        (0..MAX_SETS).all(|set| {
            positions[set].count_ones()
                >= u32::from(required[set]).min(self.owner_positions[set].count_ones())
        })
    }

    /// Whether enough seats can still be filled. `counts` selects the members that count or still may. Fallbacks may take
    /// vacant seats.
    pub(crate) fn can_meet_quorum(
        &self,
        is_eligible: impl Fn(&Participant<T>) -> bool,
        needs_fallback: impl Fn(&ResponseState<T>) -> bool,
    ) -> bool {
        self.can_reach(|set| u32::from(self.required[set]), is_eligible, needs_fallback)
    }

    /// The same for `need` seats of each set, or all of a smaller one.
    pub(crate) fn can_fill(
        &self,
        required: u8,
        is_eligible: impl Fn(&Participant<T>) -> bool,
        needs_fallback: impl Fn(&ResponseState<T>) -> bool,
    ) -> bool {
        self.can_reach(
            |set| u32::from(required).min(self.owner_positions[set].count_ones()),
            is_eligible,
            needs_fallback,
        )
    }

    fn can_reach(
        &self,
        required: impl Fn(usize) -> u32,
        is_eligible: impl Fn(&Participant<T>) -> bool,
        needs_fallback: impl Fn(&ResponseState<T>) -> bool,
    ) -> bool {
        let (positions, unfilled) = (self.positions_of(is_eligible), self.unfilled(needs_fallback));
        (0..MAX_SETS).all(|set| {
            let more = (unfilled[set] & !positions[set]).count_ones().min(u32::from(self.fallbacks_left));
            positions[set].count_ones() + more >= required(set)
        })
    }

    /// The members that `counts` selects, owners first. Fallbacks whose seats are already filled are left out: once a hint
    /// is delivered, the two copies are one.
    pub(crate) fn distinct(
        &self,
        is_eligible: impl Fn(&Participant<T>) -> bool,
    ) -> impl Iterator<Item = &Participant<T>> {
        let owners = self.participants.iter().filter(|participant| participant.is_owner);
        let fallbacks = self.participants.iter().filter(|participant| !participant.is_owner);
        let mut filled = [0; MAX_SETS];
        owners.chain(fallbacks).filter(move |participant| {
            if !is_eligible(participant) {
                return false;
            }
            let is_new = (0..MAX_SETS).any(|set| participant.positions[set] & !filled[set] != 0);
            (0..MAX_SETS).for_each(|set| filled[set] |= participant.positions[set]);
            is_new || participant.is_owner
        })
    }

    /// The owner that a fallback stands in for.
    pub(crate) fn owner_of(&self, fallback: &Participant<T>) -> Option<&Participant<T>> {
        let overlaps = |owner: &&Participant<T>| {
            (0..MAX_SETS).any(|set| owner.positions[set] & fallback.positions[set] != 0)
        };
        self.participants.iter().filter(|participant| participant.is_owner).find(overlaps)
    }

    fn positions_of(&self, is_eligible: impl Fn(&Participant<T>) -> bool) -> PositionMask {
        let mut positions = [0; MAX_SETS];
        for participant in self.participants.iter().filter(|participant| is_eligible(participant)) {
            (0..MAX_SETS).for_each(|set| positions[set] |= participant.positions[set]);
        }
        positions
    }

    /// The content of an error, for the set that lacks most answers. Members that `counts` selects have answered. `why`
    /// gives the failure of any other, or `None` if its reply is outstanding.
    pub(crate) fn quorum_not_met(
        &self,
        is_eligible: impl Fn(&Participant<T>) -> bool,
        reason: impl Fn(&Participant<T>) -> Option<ReplicaError>,
    ) -> QuorumNotMet {
        let positions = self.positions_of(&is_eligible);
        let deficit =
            |set: &usize| u32::from(self.required[*set]).saturating_sub(positions[*set].count_ones());
        // The first one, if both lack the same.
        let set = self.sets().rev().max_by_key(deficit).unwrap_or(0);
        let participants = self.participants.iter().filter(|participant| participant.is_in_set(set));
        let (responded, failed): (Vec<_>, Vec<_>) =
            participants.partition(|participant| is_eligible(participant));
        let mut failed: Vec<_> = failed
            .into_iter()
            .filter_map(|participant| Some((participant.node, reason(participant)?)))
            .collect();
        failed.sort_unstable();
        QuorumNotMet {
            required: self.required[set],
            responded: responded.into_iter().map(|participant| participant.node).collect(),
            failed,
        }
    }
}
