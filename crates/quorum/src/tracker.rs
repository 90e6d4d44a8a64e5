//! Quorum counting for gets and puts: tracks the replica positions and replies of one request.
//!
//! A request needs R or W replies from a *set* of owners. During a partition transfer, a write needs W from
//! each of two sets. Either an owner or its fallback replies for a replica index. Counting nodes is wrong if
//! one node replies for a second index. Counting indexes is wrong with two sets: six acknowledgments from two
//! disjoint sets look like three. The tracker therefore counts *replica positions*. A position is one index
//! in one set, and counts once regardless of which node replies for it.

use std::collections::BTreeSet;

use gramme_base::NodeId;

use crate::{QuorumNotMet, ReplicaError};

/// The maximum number of replicas in one replica set.
pub const MAX_REPLICAS: usize = 32;
const MAX_SETS: usize = 2;

/// The position of a replica in a request's quorum: a replica set and an index within that set.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReplicaPosition {
    /// The replica set: 0 for the owners that serve reads, 1 for the other owners during a partition
    /// transfer.
    pub set: u8,
    /// The replica index, which is the owner's position in the preference list.
    pub index: u8,
}

gramme_base::structs! { ReplicaPosition { set: u8, index: u8 } }

/// A set of a partition's owners and the quorum required from them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaSet {
    /// The owners, ordered by replica index. At most [`MAX_REPLICAS`].
    pub owners: Vec<NodeId>,
    /// The number of responses required from this set (R or W).
    pub required: u8,
}

/// The replica sets from which a request needs a quorum, each with its own threshold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QuorumSets {
    /// The partition's owners that currently serve reads, and the quorum required from them.
    pub current: ReplicaSet,
    /// The second set of owners (old or new) from which a request also needs a quorum while its partition is
    /// being transferred.
    pub pending: Option<ReplicaSet>,
    /// The required number of zones and each node's zone.
    pub zones: ZoneRequirement,
    /// The quorum that the request needs at one site, if any.
    pub site: Option<SiteRequirement>,
}

/// The quorum that a request needs among the owners at one site.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SiteRequirement {
    /// The replica indexes of the site's owners in each replica set, with one bit per index.
    pub positions: [u32; MAX_SETS],
    pub required: [u8; MAX_SETS],
    /// Whether the other owners receive the request without counting toward any threshold, and get no fallbacks.
    pub is_exclusive: bool,
    /// Whether the coordinator may still choose other sets. The request then stalls instead of failing.
    pub may_change: bool,
}

/// The number of zones that a quorum must span, and each node's zone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ZoneRequirement {
    /// The number of zones that the quorum must span in each replica set. 0 or 1 means no requirement.
    pub required: u8,
    /// The numeric zone ID of each node that may take part in the request.
    pub node_zones: Vec<(NodeId, u16)>,
}

impl QuorumSets {
    /// Creates quorum sets with one replica set, for a partition that is not being transferred.
    #[must_use]
    pub const fn single(owners: Vec<NodeId>, required: u8) -> Self {
        Self {
            current: ReplicaSet { owners, required },
            pending: None,
            zones: ZoneRequirement { required: 0, node_zones: Vec::new() },
            site: None,
        }
    }

    fn iter(&self) -> impl Iterator<Item = &ReplicaSet> {
        std::iter::once(&self.current).chain(&self.pending)
    }
}

/// A set of replica positions, with one bit per replica index in each replica set.
type PositionMask = [u32; MAX_SETS];

#[derive(Clone, Debug)]
pub(crate) struct Participant<T> {
    pub(crate) node: NodeId,
    positions: PositionMask,
    /// Whether a node takes part in the request as an owner, not as a fallback or an extra node outside the
    /// quorum.
    pub(crate) is_owner: bool,
    pub(crate) round: Round,
    pub(crate) response: Option<ResponseState<T>>,
}

/// When a request is sent to a participant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Round {
    /// At the start of the request.
    First,
    /// Only if the participants of the first round turn out not to be enough.
    Reserve,
    /// At some point after the start.
    Later,
}

#[derive(Clone, Debug)]
pub(crate) enum ResponseState<T> {
    Ok(T),
    Failed(ReplicaError),
}

#[derive(Clone, Debug)]
pub(crate) struct QuorumTracker<T> {
    required: [u8; MAX_SETS],
    /// A bitmask of the preference list positions that have an owner, in each of the request's replica sets.
    owner_positions: PositionMask,
    pub(crate) participants: Vec<Participant<T>>,
    zones: ZoneRequirement,
    site: Option<SiteRequirement>,
    /// The number of fallback nodes that may still be added to this request to replace failed owners.
    fallbacks_left: u8,
    pub(crate) responded: bool,
}

impl<T> Participant<T> {
    /// Returns `true` if the request has not been sent to this node, but still could be.
    pub(crate) const fn is_reserve(&self) -> bool {
        matches!(self.round, Round::Reserve) && self.response.is_none()
    }

    /// Returns `true` if this node answers the request for a replica in the given set of owners.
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
            site: None,
            fallbacks_left: 0,
            responded: false,
        };
        tracker.assign_owners(sets);
        tracker
    }

    fn assign_owners(&mut self, sets: &QuorumSets) {
        self.zones.clone_from(&sets.zones);
        self.site = sets.site;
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
                            round: Round::First,
                            response: None,
                        });
                    }
                }
            }
        }
    }

    /// Chooses the first of the `candidates` that together form a quorum of at least `min_owners` owners, and
    /// keeps all other participants in reserve. If they form no quorum, keeps none in reserve.
    pub(crate) fn choose_first_round(
        &mut self,
        candidates: impl Iterator<Item = NodeId> + Clone,
        min_owners: u8,
    ) {
        let is_chosen = |participant: &Participant<T>| participant.round == Round::First;
        let lacks_owners = |tracker: &Self| {
            tracker.participants.iter().filter(|participant| is_chosen(participant)).count()
                < usize::from(min_owners)
        };
        for participant in &mut self.participants {
            participant.round = Round::Reserve;
        }
        // Zones come first, because the owners that add a zone also count toward the size of the quorum.
        if self.needs_zones() {
            self.choose_each(candidates.clone(), |tracker, candidate| {
                tracker.sets().any(|set| {
                    let zones = tracker.zones_in(set, is_chosen);
                    zones < usize::from(tracker.zones.required)
                        && zones
                            < tracker.zones_in(set, |other| is_chosen(other) || other.node == candidate.node)
                })
            });
        }
        self.choose_each(candidates, |tracker, candidate| {
            let chosen = tracker.positions_of(is_chosen);
            let is_short = |set: usize| chosen[set].count_ones() < u32::from(tracker.required[set]);
            (0..MAX_SETS).any(|set| candidate.is_in_set(set) && is_short(set)) || lacks_owners(tracker)
        });
        if !self.is_quorum_reached(is_chosen) || !self.meets_zones(is_chosen) || lacks_owners(self) {
            for participant in &mut self.participants {
                participant.round = Round::First;
            }
        }
    }

    /// Adds each owner among `candidates` to the first round if it `is_needed` in addition to the earlier ones.
    fn choose_each(
        &mut self,
        candidates: impl Iterator<Item = NodeId>,
        is_needed: impl Fn(&Self, &Participant<T>) -> bool,
    ) {
        for node in candidates {
            let at = self
                .participants
                .iter()
                .position(|participant| participant.node == node && participant.is_owner);
            if let Some(at) = at
                && is_needed(self, &self.participants[at])
            {
                self.participants[at].round = Round::First;
            }
        }
    }

    /// Restarts quorum counting with new replica sets, discarding earlier replies.
    pub(crate) fn restart(&mut self, sets: &QuorumSets) {
        self.participants.clear();
        self.required = [0; MAX_SETS];
        self.owner_positions = [0; MAX_SETS];
        self.assign_owners(sets);
    }

    /// Sets the number of fallbacks that may still be added. With 0, the request fails as soon as too many
    /// owners fail.
    pub(crate) fn allow_fallbacks(&mut self, count: u8) {
        self.fallbacks_left = count;
    }

    /// Assigns a fallback to all replica positions of the owner at `position`. Returns `false` if that is not
    /// allowed.
    ///
    /// If the owner is in both sets, so is the fallback, because its hint is for that owner. A fallback may
    /// replace only one owner per set.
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
            .filter(|positions| self.fallbacks_left > 0 && self.counted(*positions) != [0; MAX_SETS])
        else {
            return false;
        };
        let overlaps = |other: &PositionMask| (0..MAX_SETS).any(|set| other[set] != 0 && positions[set] != 0);
        match self.participants.iter_mut().find(|participant| participant.node == node) {
            Some(participant) if participant.is_owner || overlaps(&participant.positions) => return false,
            // An observer that becomes a fallback is queried again, because its reply now counts toward the
            // quorum.
            Some(participant) => {
                for (set, positions) in positions.into_iter().enumerate() {
                    participant.positions[set] |= positions;
                }
                participant.response = None;
            }
            None => self.participants.push(Participant {
                node,
                positions,
                is_owner: false,
                round: Round::Later,
                response: None,
            }),
        }
        self.fallbacks_left -= 1;
        self.check_invariants();
        true
    }

    /// Adds a node to the request whose reply is merged but does not count toward the quorum. Returns `false`
    /// if the node is already a participant.
    pub(crate) fn add_observer(&mut self, node: NodeId) -> bool {
        let is_new = self.participants.iter().all(|participant| participant.node != node);
        if is_new {
            self.participants.push(Participant {
                node,
                positions: [0; MAX_SETS],
                is_owner: false,
                round: Round::Later,
                response: None,
            });
        }
        is_new
    }

    /// Returns the next preference list position whose replica needs a fallback node for this request, if the
    /// fallback limit allows one.
    ///
    /// `needs_fallback` selects the responses after which a participant no longer fills its position.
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
        let mut unfilled = self.counted(self.owner_positions);
        for set in 0..MAX_SETS {
            unfilled[set] &= !filled[set];
        }
        unfilled
    }

    /// Returns the nodes to send the request to, without duplicates and with owners first.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.participants.iter().map(|participant| participant.node)
    }

    pub(crate) fn is_pending(&self, node: NodeId) -> bool {
        self.participants.iter().any(|participant| participant.node == node && participant.response.is_none())
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.participants.iter().all(|participant| participant.response.is_some())
    }

    /// Returns the replica position that `node` replies for, or the first one if it has several.
    pub(crate) fn position_of(&self, node: NodeId) -> Option<ReplicaPosition> {
        let participant = self.participants.iter().find(|participant| participant.node == node)?;
        let set = (0..MAX_SETS).find(|&set| participant.positions[set] != 0)?;
        Some(ReplicaPosition { set: set as u8, index: participant.positions[set].trailing_zeros() as u8 })
    }

    /// Asserts that no two owners share a position and that each fallback has exactly one owner's positions.
    fn check_invariants(&self) {
        let mut owned = [0; MAX_SETS];
        for participant in self.participants.iter().filter(|participant| participant.is_owner) {
            debug_assert!(
                (0..MAX_SETS).all(|set| owned[set] & participant.positions[set] == 0),
                "two owners share a replica position"
            );
            for (set, owned) in owned.iter_mut().enumerate() {
                *owned |= participant.positions[set];
            }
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
                "a fallback's positions match no owner"
            );
        }
    }

    /// Records a replica's reply or failure for this request's quorum. Returns `false` if the node is not a
    /// participant or has already replied.
    pub(crate) fn record_response(&mut self, node: NodeId, response: ResponseState<T>) -> bool {
        let is_pending =
            |participant: &&mut Participant<T>| participant.node == node && participant.response.is_none();
        let Some(participant) = self.participants.iter_mut().find(is_pending) else { return false };
        participant.response = Some(response);
        true
    }

    /// Marks all pending replies as timed out and disallows further fallbacks.
    pub(crate) fn on_deadline(&mut self) {
        self.fallbacks_left = 0;
        self.site = self.site.map(|site| SiteRequirement { may_change: false, ..site });
        for participant in self.participants.iter_mut().filter(|participant| participant.response.is_none()) {
            participant.response = Some(ResponseState::Failed(ReplicaError::Timeout));
        }
    }

    /// Returns `true` if the nodes selected by `is_eligible` represent enough distinct replicas to reach R or
    /// W in each replica set.
    pub(crate) fn is_quorum_reached(&self, is_eligible: impl Fn(&Participant<T>) -> bool) -> bool {
        let positions = self.positions_of(is_eligible);
        (0..MAX_SETS).all(|set| positions[set].count_ones() >= u32::from(self.required[set]))
            && self.meets_site(positions)
    }

    fn meets_site(&self, positions: PositionMask) -> bool {
        self.site.is_none_or(|site| {
            (0..MAX_SETS)
                .all(|set| (positions[set] & site.positions[set]).count_ones() >= site.required[set].into())
        })
    }

    /// Returns those of `positions` that can count toward a threshold.
    fn counted(&self, positions: PositionMask) -> PositionMask {
        match self.site.filter(|site| site.is_exclusive) {
            Some(site) => std::array::from_fn(|set| positions[set] & site.positions[set]),
            None => positions,
        }
    }

    /// Returns the owners that have failed and would have counted, with their errors.
    pub(crate) fn failed_owners(&self) -> impl Iterator<Item = (NodeId, ReplicaError)> {
        let owners = self.participants.iter().filter(|owner| owner.is_owner && self.counts(owner));
        owners.filter_map(|owner| match owner.response {
            Some(ResponseState::Failed(failure)) => Some((owner.node, failure)),
            _ => None,
        })
    }

    fn counts(&self, participant: &Participant<T>) -> bool {
        self.counted(participant.positions) != [0; MAX_SETS]
    }

    /// Returns `true` if a request that cannot reach this quorum waits for the coordinator to choose another one.
    ///
    /// Overload is no reason for that, because it would spread to the next site.
    pub(crate) fn may_stall(&self) -> bool {
        self.site.is_some_and(|site| site.may_change)
            && self.failed_owners().all(|(_, failure)| failure.allows_fallback())
    }

    /// Returns `true` if the owners selected by `is_eligible` are no quorum, but may become one with pending owners that have no
    /// fallback.
    pub(crate) fn awaits_owners(&self, is_eligible: impl Fn(&Participant<T>) -> bool) -> bool {
        let counts = |owner: &Participant<T>| owner.is_owner && is_eligible(owner);
        let has_fallback = |owner: &Participant<T>| {
            let fallbacks = self.participants.iter().filter(|other| !other.is_owner);
            fallbacks.filter_map(|fallback| self.owner_of(fallback)).any(|other| other.node == owner.node)
        };
        let is_awaited =
            |owner: &Participant<T>| owner.is_owner && owner.response.is_none() && !has_fallback(owner);
        !self.is_quorum_reached(counts) && self.is_quorum_reached(|owner| counts(owner) || is_awaited(owner))
    }

    /// Returns `true` if the quorum must span more than one zone.
    pub(crate) const fn needs_zones(&self) -> bool {
        self.zones.required > 1
    }

    /// Returns `true` if the participants selected by `is_eligible` span the required zones in each replica
    /// set.
    pub(crate) fn meets_zones(&self, is_eligible: impl Fn(&Participant<T>) -> bool) -> bool {
        !self.needs_zones()
            || self.sets().all(|set| self.zones_in(set, &is_eligible) >= usize::from(self.zones.required))
    }

    /// Returns `true` if the zone requirement can still be met.
    ///
    /// `is_eligible` selects the participants that count toward the quorum or still may. A future fallback
    /// for an unfilled position may be in any zone.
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

    /// Returns the number of zones that a replica set's counted replies span, taking fallbacks' own zones or
    /// their owners' zones, whichever gives fewer.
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

    /// Returns the indexes of the replica sets from which this request needs a quorum.
    pub(crate) fn sets(&self) -> impl DoubleEndedIterator<Item = usize> + '_ {
        (0..MAX_SETS).filter(|&set| self.owner_positions[set] != 0)
    }

    /// Returns `true` if the nodes selected by `is_eligible` represent `required` distinct replicas in each
    /// replica set, or all replicas of a smaller set.
    ///
    /// A set with fewer positions must be filled completely.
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
                >= u32::from(required[set]).min(self.counted(self.owner_positions)[set].count_ones())
        })
    }

    /// Returns `true` if the request can still reach its quorum, assuming that the remaining fallback nodes
    /// replace failed owners.
    ///
    /// `is_eligible` selects the participants that count toward the quorum or still may.
    pub(crate) fn can_meet_quorum(
        &self,
        is_eligible: impl Fn(&Participant<T>) -> bool,
        needs_fallback: impl Fn(&ResponseState<T>) -> bool,
    ) -> bool {
        let mut possible = self.positions_of(&is_eligible);
        if self.fallbacks_left > 0 {
            let unfilled = self.unfilled(&needs_fallback);
            possible = std::array::from_fn(|set| possible[set] | unfilled[set]);
        }
        self.meets_site(possible)
            && self.can_reach(|set| u32::from(self.required[set]), is_eligible, needs_fallback)
    }

    /// Returns `true` if `required` replicas in each replica set (or all of a smaller set) can still respond,
    /// counting possible fallback nodes.
    pub(crate) fn can_fill(
        &self,
        required: u8,
        is_eligible: impl Fn(&Participant<T>) -> bool,
        needs_fallback: impl Fn(&ResponseState<T>) -> bool,
    ) -> bool {
        self.can_reach(
            |set| u32::from(required).min(self.counted(self.owner_positions)[set].count_ones()),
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
        let positions = self.positions_of(is_eligible);
        let unfilled = self.unfilled(needs_fallback);
        (0..MAX_SETS).all(|set| {
            let more = (unfilled[set] & !positions[set]).count_ones().min(u32::from(self.fallbacks_left));
            positions[set].count_ones() + more >= required(set)
        })
    }

    /// Returns the request's nodes selected by `is_eligible`, owners first, without fallbacks that stand in
    /// for a replica already counted.
    ///
    /// A fallback whose positions are already filled is skipped: after hinted handoff, it and its owner are
    /// one replica.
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
            for (set, filled) in filled.iter_mut().enumerate() {
                *filled |= participant.positions[set];
            }
            is_new || participant.is_owner
        })
    }

    /// Returns the owner that `fallback` replaces.
    pub(crate) fn owner_of(&self, fallback: &Participant<T>) -> Option<&Participant<T>> {
        let overlaps = |owner: &&Participant<T>| {
            (0..MAX_SETS).any(|set| owner.positions[set] & fallback.positions[set] != 0)
        };
        self.participants.iter().filter(|participant| participant.is_owner).find(overlaps)
    }

    fn positions_of(&self, is_eligible: impl Fn(&Participant<T>) -> bool) -> PositionMask {
        let mut positions = [0; MAX_SETS];
        for participant in self.participants.iter().filter(|participant| is_eligible(participant)) {
            for (set, positions) in positions.iter_mut().enumerate() {
                *positions |= participant.positions[set];
            }
        }
        self.counted(positions)
    }

    /// Builds the quorum error for the replica set that lacks the most responses.
    ///
    /// Participants selected by `is_eligible` are reported as responded. `reason` returns the error of any
    /// other participant, or `None` if its reply is pending.
    pub(crate) fn quorum_not_met(
        &self,
        is_eligible: impl Fn(&Participant<T>) -> bool,
        reason: impl Fn(&Participant<T>) -> Option<ReplicaError>,
    ) -> QuorumNotMet {
        let positions = self.positions_of(&is_eligible);
        let deficit =
            |set: &usize| u32::from(self.required[*set]).saturating_sub(positions[*set].count_ones());
        // On a tie, report the first set.
        let set = self.sets().rev().max_by_key(deficit).unwrap_or(0);
        let participants = self
            .participants
            .iter()
            .filter(|participant| participant.is_in_set(set) && self.counts(participant));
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
            names: Vec::new(),
        }
    }
}
