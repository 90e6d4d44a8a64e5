//! The seats and replies of one request: the common part of gets and puts.
//!
//! A request needs R or W slots of a *set* of owners. While a partition moves, a write needs them of two sets. An owner or
//! its fallback answers for a slot. Counting nodes is wrong as soon as one node stands in for a second slot. Counting slot
//! numbers is wrong with two sets: six acknowledgements of two disjoint sets look like three. So *seats* are counted. A seat
//! is one slot of one set, and counts once, whichever node answers for it.

use std::collections::BTreeSet;

use gramme_ring::NodeId;

use crate::{Failure, Shortfall};

/// The most slots of a set.
pub const MAX_SLOTS: usize = 32;
const SETS: usize = 2;

/// A slot of one of a request's sets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Seat {
    /// 0 for the owners that readers ask. 1 for the others that take the partition's writes while it moves.
    pub set: u8,
    /// The place in the preference list.
    pub slot: u8,
}

gramme_base::structs! { Seat { set: u8, slot: u8 } }

/// A partition's owners by slot, and how many of them must answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaSet {
    /// The owners, by slot. At most [`MAX_SLOTS`].
    pub owners: Vec<NodeId>,
    /// R or W.
    pub need: u8,
}

/// The sets that a request counts over, each with its own threshold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sets {
    /// The owners that readers ask.
    pub now: ReplicaSet,
    /// While the partition moves, its other owners, old or new.
    pub next: Option<ReplicaSet>,
    /// The required number of zones, and each node's zone.
    pub zones: Zones,
}

/// The number of zones that must answer, and each node's zone. Nodes of one zone may fail together.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Zones {
    /// Zones that each set needs. 0 or 1 for any.
    pub need: u8,
    /// Each node that may be asked, with the number of its zone.
    pub of: Vec<(NodeId, u16)>,
}

impl Sets {
    /// A single set, for a partition that does not move.
    #[must_use]
    pub const fn one(owners: Vec<NodeId>, need: u8) -> Self {
        Self { now: ReplicaSet { owners, need }, next: None, zones: Zones { need: 0, of: Vec::new() } }
    }

    fn each(&self) -> impl Iterator<Item = &ReplicaSet> {
        std::iter::once(&self.now).chain(&self.next)
    }
}

/// The seats of one node: a bit for each slot of each set.
type Seats = [u32; SETS];

#[derive(Clone, Debug)]
pub(crate) struct Member<T> {
    pub(crate) node: NodeId,
    seats: Seats,
    /// Whether it is an owner, not a fallback.
    pub(crate) is_owner: bool,
    pub(crate) heard: Option<Heard<T>>,
}

#[derive(Clone, Debug)]
pub(crate) enum Heard<T> {
    Answer(T),
    Failure(Failure),
}

#[derive(Clone, Debug)]
pub(crate) struct Roll<T> {
    need: [u8; SETS],
    /// The seats of all owners.
    all: Seats,
    pub(crate) members: Vec<Member<T>>,
    zones: Zones,
    /// How many more fallbacks may be added.
    spares: u8,
    pub(crate) answered: bool,
}

impl<T> Member<T> {
    /// Whether it has a seat in a set.
    pub(crate) const fn sits_in(&self, set: usize) -> bool {
        self.seats[set] != 0
    }
}

impl<T> Roll<T> {
    pub(crate) fn new(sets: &Sets) -> Self {
        let mut roll = Self {
            need: [0; SETS],
            all: [0; SETS],
            members: Vec::with_capacity(sets.now.owners.len()),
            zones: Zones::default(),
            spares: 0,
            answered: false,
        };
        roll.seat(sets);
        roll
    }

    fn seat(&mut self, sets: &Sets) {
        self.zones.clone_from(&sets.zones);
        for (set, replicas) in sets.each().enumerate() {
            self.need[set] = replicas.need;
            for (slot, &node) in replicas.owners.iter().take(MAX_SLOTS).enumerate() {
                let bit = 1 << slot;
                self.all[set] |= bit;
                match self.members.iter_mut().find(|member| member.node == node) {
                    Some(member) => member.seats[set] |= bit,
                    None => {
                        let mut seats = [0; SETS];
                        seats[set] = bit;
                        self.members.push(Member { node, seats, is_owner: true, heard: None });
                    }
                }
            }
        }
    }

    /// Restarts the count with other sets. Earlier replies do not count.
    pub(crate) fn restart(&mut self, sets: &Sets) {
        self.members.clear();
        (self.need, self.all) = ([0; SETS], [0; SETS]);
        self.seat(sets);
    }

    /// Sets how many more fallbacks may be added. With none, the request fails as soon as its owners do.
    pub(crate) fn allow_spares(&mut self, spares: u8) {
        self.spares = spares;
    }

    /// Assigns a fallback to all seats of an owner, in both sets if the owner is in both, since the hint is for that owner.
    /// A fallback may stand in for only one owner of a set.
    pub(crate) fn substitute(&mut self, seat: Seat, node: NodeId) -> bool {
        let set = usize::from(seat.set);
        let bit = 1_u32.checked_shl(u32::from(seat.slot)).unwrap_or(0);
        let sits = |member: &&Member<T>| {
            member.is_owner && member.seats.get(set).is_some_and(|seats| seats & bit != 0)
        };
        let Some(seats) = self.members.iter().find(sits).map(|owner| owner.seats).filter(|_| self.spares > 0)
        else {
            return false;
        };
        let shares = |of: &Seats| (0..SETS).any(|set| of[set] != 0 && seats[set] != 0);
        match self.members.iter_mut().find(|member| member.node == node) {
            Some(member) if member.is_owner || shares(&member.seats) => return false,
            // A witness that takes a seat is asked again, as its reply counts now.
            Some(member) => {
                (0..SETS).for_each(|set| member.seats[set] |= seats[set]);
                member.heard = None;
            }
            None => self.members.push(Member { node, seats, is_owner: false, heard: None }),
        }
        self.spares -= 1;
        self.check();
        true
    }

    /// Adds a node whose reply is merged but not counted. Returns false if it was already asked.
    pub(crate) fn add_witness(&mut self, node: NodeId) -> bool {
        let is_new = self.members.iter().all(|member| member.node != node);
        if is_new {
            self.members.push(Member { node, seats: [0; SETS], is_owner: false, heard: None });
        }
        is_new
    }

    /// The next seat that needs a fallback, if one may still be added. `is_gone` selects the replies after which a member no
    /// longer holds its seat.
    pub(crate) fn vacant(&self, is_gone: impl Fn(&Heard<T>) -> bool) -> Option<Seat> {
        if self.spares == 0 {
            return None;
        }
        let vacant = self.vacancies(is_gone);
        let set = (0..SETS).find(|&set| vacant[set] != 0)?;
        Some(Seat { set: set as u8, slot: vacant[set].trailing_zeros() as u8 })
    }

    fn vacancies(&self, is_gone: impl Fn(&Heard<T>) -> bool) -> Seats {
        let held = self.seats_of(|member| !member.heard.as_ref().is_some_and(&is_gone));
        let mut vacant = self.all;
        (0..SETS).for_each(|set| vacant[set] &= !held[set]);
        vacant
    }

    /// The nodes to ask, each once, owners first.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.members.iter().map(|member| member.node)
    }

    pub(crate) fn awaits(&self, node: NodeId) -> bool {
        self.members.iter().any(|member| member.node == node && member.heard.is_none())
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.members.iter().all(|member| member.heard.is_some())
    }

    /// The seat that `node` answers for. The first one if it has several.
    pub(crate) fn seat_of(&self, node: NodeId) -> Option<Seat> {
        let member = self.members.iter().find(|member| member.node == node)?;
        let set = (0..SETS).find(|&set| member.seats[set] != 0)?;
        Some(Seat { set: set as u8, slot: member.seats[set].trailing_zeros() as u8 })
    }

    /// Owners share no seat. A fallback has exactly the seats of one owner.
    fn check(&self) {
        let mut owned = [0; SETS];
        for member in self.members.iter().filter(|member| member.is_owner) {
            debug_assert!((0..SETS).all(|set| owned[set] & member.seats[set] == 0), "two owners of a seat");
            (0..SETS).for_each(|set| owned[set] |= member.seats[set]);
        }
        debug_assert_eq!(owned, self.all);
        for fallback in self.members.iter().filter(|member| !member.is_owner && member.seats != [0; SETS]) {
            let owner = self.owner_of(fallback);
            debug_assert!(owner.is_some_and(|owner| owner.seats == fallback.seats), "a fallback of no owner");
        }
    }

    /// Records a reply. Returns false if the node was not asked, or has already answered.
    pub(crate) fn hear(&mut self, node: NodeId, heard: Heard<T>) -> bool {
        let awaited = |member: &&mut Member<T>| member.node == node && member.heard.is_none();
        let Some(member) = self.members.iter_mut().find(awaited) else { return false };
        member.heard = Some(heard);
        true
    }

    /// Marks all missing replies as silent.
    pub(crate) fn on_deadline(&mut self) {
        self.spares = 0;
        for member in self.members.iter_mut().filter(|member| member.heard.is_none()) {
            member.heard = Some(Heard::Failure(Failure::Silent));
        }
    }

    /// Whether the members that `counts` selects fill enough seats of each set.
    pub(crate) fn is_reached(&self, counts: impl Fn(&Member<T>) -> bool) -> bool {
        let seats = self.seats_of(counts);
        (0..SETS).all(|set| seats[set].count_ones() >= u32::from(self.need[set]))
    }

    /// Whether the replies must come from several zones.
    pub(crate) const fn needs_zones(&self) -> bool {
        self.zones.need > 1
    }

    /// Whether the members that `counts` selects are in enough zones of each set.
    pub(crate) fn spans(&self, counts: impl Fn(&Member<T>) -> bool) -> bool {
        !self.needs_zones()
            || self.sets().all(|set| self.zones_in(set, &counts) >= usize::from(self.zones.need))
    }

    /// Whether enough zones can still be reached. `counts` selects the members that count or still may. A fallback on a
    /// vacant seat may be in any zone.
    pub(crate) fn could_span(
        &self,
        counts: impl Fn(&Member<T>) -> bool,
        is_gone: impl Fn(&Heard<T>) -> bool,
    ) -> bool {
        if !self.needs_zones() {
            return true;
        }
        let vacant = self.vacancies(is_gone);
        self.sets().all(|set| {
            let more = vacant[set].count_ones().min(u32::from(self.spares)) as usize;
            self.zones_in(set, &counts) + more >= usize::from(self.zones.need)
        })
    }

    /// The number of zones with copies, now or after fallbacks have delivered their hints. The smaller one counts.
    fn zones_in(&self, set: usize, counts: impl Fn(&Member<T>) -> bool) -> usize {
        let counted = || self.distinct(|member| member.sits_in(set) && counts(member));
        let owner = |member: &Member<T>| {
            let owner = if member.is_owner { None } else { self.owner_of(member) };
            owner.map_or(member.node, |owner| owner.node)
        };
        self.count_zones(counted().map(|member| member.node)).min(self.count_zones(counted().map(owner)))
    }

    fn count_zones(&self, nodes: impl Iterator<Item = NodeId>) -> usize {
        let zone = |node| self.zones.of.iter().find(|(known, _)| *known == node).map(|(_, zone)| *zone);
        let zones: BTreeSet<u16> = nodes.filter_map(zone).collect();
        zones.len()
    }

    /// The sets in use, by number.
    pub(crate) fn sets(&self) -> impl DoubleEndedIterator<Item = usize> + '_ {
        (0..SETS).filter(|&set| self.all[set] != 0)
    }

    /// Whether the members that `counts` selects fill this many seats of each set, or all of a smaller one.
    pub(crate) fn fills(&self, need: [u8; SETS], counts: impl Fn(&Member<T>) -> bool) -> bool {
        if need == [0; SETS] {
            return true;
        }
        let seats = self.seats_of(counts);
        (0..SETS).all(|set| seats[set].count_ones() >= u32::from(need[set]).min(self.all[set].count_ones()))
    }

    /// Whether enough seats can still be filled. `counts` selects the members that count or still may. Fallbacks may take
    /// vacant seats.
    pub(crate) fn is_within_reach(
        &self,
        counts: impl Fn(&Member<T>) -> bool,
        is_gone: impl Fn(&Heard<T>) -> bool,
    ) -> bool {
        self.could_have(|set| u32::from(self.need[set]), counts, is_gone)
    }

    /// The same for `need` seats of each set, or all of a smaller one.
    pub(crate) fn could_fill(
        &self,
        need: u8,
        counts: impl Fn(&Member<T>) -> bool,
        is_gone: impl Fn(&Heard<T>) -> bool,
    ) -> bool {
        self.could_have(|set| u32::from(need).min(self.all[set].count_ones()), counts, is_gone)
    }

    fn could_have(
        &self,
        need: impl Fn(usize) -> u32,
        counts: impl Fn(&Member<T>) -> bool,
        is_gone: impl Fn(&Heard<T>) -> bool,
    ) -> bool {
        let (seats, vacant) = (self.seats_of(counts), self.vacancies(is_gone));
        (0..SETS).all(|set| {
            let more = (vacant[set] & !seats[set]).count_ones().min(u32::from(self.spares));
            seats[set].count_ones() + more >= need(set)
        })
    }

    /// The members that `counts` selects, owners first. Fallbacks whose seats are already filled are left out: once a hint
    /// is delivered, the two copies are one.
    pub(crate) fn distinct(&self, counts: impl Fn(&Member<T>) -> bool) -> impl Iterator<Item = &Member<T>> {
        let owners = self.members.iter().filter(|member| member.is_owner);
        let fallbacks = self.members.iter().filter(|member| !member.is_owner);
        let mut filled = [0; SETS];
        owners.chain(fallbacks).filter(move |member| {
            if !counts(member) {
                return false;
            }
            let is_new = (0..SETS).any(|set| member.seats[set] & !filled[set] != 0);
            (0..SETS).for_each(|set| filled[set] |= member.seats[set]);
            is_new || member.is_owner
        })
    }

    /// The owner that a fallback stands in for.
    pub(crate) fn owner_of(&self, fallback: &Member<T>) -> Option<&Member<T>> {
        let shares = |owner: &&Member<T>| (0..SETS).any(|set| owner.seats[set] & fallback.seats[set] != 0);
        self.members.iter().filter(|member| member.is_owner).find(shares)
    }

    fn seats_of(&self, counts: impl Fn(&Member<T>) -> bool) -> Seats {
        let mut seats = [0; SETS];
        for member in self.members.iter().filter(|member| counts(member)) {
            (0..SETS).for_each(|set| seats[set] |= member.seats[set]);
        }
        seats
    }

    /// The content of an error, for the set that lacks most answers. Members that `counts` selects have answered. `why`
    /// gives the failure of any other, or `None` if its reply is outstanding.
    pub(crate) fn shortfall(
        &self,
        counts: impl Fn(&Member<T>) -> bool,
        why: impl Fn(&Member<T>) -> Option<Failure>,
    ) -> Shortfall {
        let seats = self.seats_of(&counts);
        let lacks = |set: &usize| u32::from(self.need[*set]).saturating_sub(seats[*set].count_ones());
        // The first one, if both lack the same.
        let set = self.sets().rev().max_by_key(lacks).unwrap_or(0);
        let members = self.members.iter().filter(|member| member.sits_in(set));
        let (answered, failed): (Vec<_>, Vec<_>) = members.partition(|member| counts(member));
        let mut failed: Vec<_> =
            failed.into_iter().filter_map(|member| Some((member.node, why(member)?))).collect();
        failed.sort_unstable();
        Shortfall {
            needed: self.need[set],
            answered: answered.into_iter().map(|member| member.node).collect(),
            failed,
        }
    }
}
