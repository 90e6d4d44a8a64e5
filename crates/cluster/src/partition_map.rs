//! The layout in force, as requests need it: each partition's owners and epoch.
//!
//! Every request about a partition carries its epoch. A replica that knows a later epoch refuses the request as stale. One
//! that knows an earlier epoch first asks for the layout that it has missed (`node/layouts.rs`).

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};

use gramme_api::{Place, Space, leaf_bits, leaf_range};
use gramme_base::{Codec, planted};
use gramme_object::Key;
use gramme_quorum::{ReplicaSet, Seat, Sets, Threshold, ThresholdError, Zones};
use gramme_ring::change::{Entry, Rank};
use gramme_ring::{Keyspace, Layout, Member, NodeId, PartitionId};
use gramme_wire::peer::Hello;

/// R or W, not resolved to a number yet: the old and the new owners may differ in number.
#[derive(Clone, Copy, Debug)]
pub struct Need {
    /// The request's threshold, or its bucket's.
    threshold: Threshold,
    /// In how many zones the owners must be.
    zones: u8,
}

impl Need {
    pub const fn new(asked: Threshold, bucket: Threshold) -> Self {
        Self { threshold: if matches!(asked, Threshold::Default) { bucket } else { asked }, zones: 0 }
    }

    /// The same, in at least this many zones.
    pub const fn across(self, zones: u8) -> Self {
        Self { zones, ..self }
    }

    /// How many of a set of `owners`. All of them if the set is too small.
    fn of(self, owners: usize) -> u8 {
        // At most 255, as many as N can be.
        let owners = owners as u8;
        self.threshold.resolve_positive(owners, Threshold::Quorum).unwrap_or(owners)
    }

    /// How many of a set must answer a read. While N decreases, the old owners are more than N, but a write may ask for only
    /// W of them. So a read needs one more answer for each owner beyond N, or it might miss the write.
    fn of_readers(self, owners: usize, replicas: u8) -> u8 {
        let more = owners.saturating_sub(usize::from(replicas));
        if more == 0 { self.of(owners) } else { (usize::from(self.of(replicas.into())) + more) as u8 }
    }

    /// How many of a set must acknowledge a write.
    fn of_writers(self, owners: usize, replicas: u8) -> u8 {
        // At most 255, as many as N can be.
        still_majority(self.of(owners), self.of(replicas.into()), owners as u8, replicas)
    }
}

/// How many of `count` owners must acknowledge a write that wants `wanted` of N. A majority of N must also be a majority of
/// `count`: if a decrease of N is cancelled, readers ask for no more than that.
fn still_majority(need: u8, wanted: u8, count: u8, replicas: u8) -> u8 {
    let is_strict = count > replicas && 2 * u16::from(wanted) > replicas.into();
    if is_strict { need.max(count / 2 + 1) } else { need }
}

/// The layout in force.
#[derive(Clone, Debug)]
pub struct Map {
    layout: Arc<Layout>,
    /// Different for two layouts of one rank.
    digest: u64,
    keyspace: Keyspace,
    /// Fallbacks by partition, worked out at first use.
    fallbacks: Box<[OnceLock<Box<[NodeId]>>]>,
}

/// How many nodes of the preference list may be a partition's fallbacks.
const FALLBACKS: usize = 32;

impl Map {
    pub fn new(layout: Layout, keyspace: Keyspace) -> Self {
        let fallbacks = layout.partitions().map(|_| OnceLock::new()).collect();
        let digest = keyspace.hash(&layout.to_bytes()).0;
        Self { layout: Arc::new(layout), digest, keyspace, fallbacks }
    }

    /// What [`Self::digest`] is once this layout is in force.
    pub fn digest_of(&self, layout: &Layout) -> u64 {
        self.keyspace.hash(&layout.to_bytes()).0
    }

    pub const fn digest(&self) -> u64 {
        self.digest
    }

    /// Whether a node reports another layout of the same rank.
    pub fn is_contested_by(&self, hello: &Hello) -> bool {
        hello.layout == self.layout.rank() && ![0, self.digest].contains(&hello.layout_digest)
    }

    /// All members, and all nodes that were removed.
    pub fn known(&self) -> impl Iterator<Item = NodeId> + '_ {
        let removed = self.layout.roster().removed.iter().copied();
        self.members().iter().map(|member| member.id).chain(removed)
    }

    /// Takes a later layout.
    pub fn set_layout(&mut self, layout: Layout) {
        *self = Self::new(layout, self.keyspace.clone());
    }

    /// The [`Place`] of a key. Keys are hashed only here.
    #[inline]
    pub fn place(&self, key: Key) -> Place {
        let hash = self.keyspace.hash(key.placed_by());
        Place { space: Space::Data, partition: self.layout.partition_of(hash), hash, key }
    }

    /// A number that cannot be computed without the cluster's placement key.
    pub fn keyed_digest(&self, bytes: &[u8]) -> u64 {
        self.keyspace.hash(bytes).0
    }

    pub fn layout(&self) -> &Layout {
        &self.layout
    }

    pub fn shared_layout(&self) -> Arc<Layout> {
        Arc::clone(&self.layout)
    }

    /// The first and the last hash of a leaf.
    pub fn leaf_range(&self, partition: PartitionId, leaf: u32) -> (u64, u64) {
        leaf_range(partition, leaf_bits(&self.layout), leaf)
    }

    /// Whether there is such a partition.
    pub fn has(&self, partition: PartitionId) -> bool {
        self.layout.entry(partition).is_some()
    }

    pub fn members(&self) -> &[Member] {
        self.layout.members()
    }

    /// Whether a member is leaving. It takes no new hints: once it has reported that all are delivered, this must stay true
    /// until it is removed.
    pub fn is_leaving(&self, node: NodeId) -> bool {
        self.layout.roster().leaving.contains(&node)
    }

    /// The members other than `me`.
    pub fn others(&self, me: NodeId) -> impl Iterator<Item = NodeId> + '_ {
        self.members().iter().map(|member| member.id).filter(move |id| *id != me)
    }

    /// A node's zone as a number: the index of the zone's first member.
    pub fn zone(&self, node: NodeId) -> u16 {
        let zone = self.layout.member(node).map(|member| &member.zone);
        let first = self.members().iter().position(|member| Some(&member.zone) == zone);
        // At most 65,535 members.
        first.unwrap_or(0) as u16
    }

    /// N.
    pub fn replicas(&self) -> u8 {
        self.layout.replicas()
    }

    /// The owners that readers ask.
    pub fn owners(&self, partition: PartitionId) -> impl Iterator<Item = NodeId> + '_ {
        self.layout.owners(partition)
    }

    /// All owners, old and new.
    pub fn holders(&self, partition: PartitionId) -> impl Iterator<Item = NodeId> + '_ {
        self.layout.holders(partition)
    }

    /// Whether a node owns a partition, or may have owned it. Former owners are not recorded.
    pub fn may_have_owned(&self, partition: PartitionId, node: NodeId) -> bool {
        self.layout.is_holder(partition, node) || self.layout.epoch(partition).version > 1
    }

    pub fn is_settled(&self, partition: PartitionId) -> bool {
        self.layout.entry(partition).is_some_and(Entry::is_settled)
    }

    /// The partition's possible fallbacks, in the order of the preference list.
    pub fn fallbacks(&self, partition: PartitionId) -> &[NodeId] {
        let layout = &self.layout;
        let listed = || {
            let list = layout.preference_list(partition).into_iter();
            list.filter(|node| !layout.is_holder(partition, *node)).take(FALLBACKS).collect()
        };
        let known = self.fallbacks.get(partition.prefix as usize).filter(|_| self.has(partition));
        known.map_or(&[], |known| known.get_or_init(listed))
    }

    /// Where a fallback keeps a hint for the owner of this seat. `None` if there is no such owner.
    pub fn hint_place(&self, place: &Place, seat: Seat) -> Option<Place> {
        let (first, second) = self.both(place.partition);
        let set = if seat.set == 0 { Some(first) } else { second.filter(|_| seat.set == 1) };
        let owner = self.left(set?).nth(usize::from(seat.slot))?;
        Some(Place { space: Space::Hints(owner), ..place.clone() })
    }

    /// The owners that readers ask, and the other set if the partition moves. Seats are numbered in these sets. If one of the
    /// two has no owner left, only the other is used.
    fn both(&self, partition: PartitionId) -> (&[NodeId], Option<&[NodeId]>) {
        let (now, next) = match self.layout.entry(partition) {
            None => return (&[], None),
            Some(Entry::Settled(owners)) => return (owners, None),
            Some(Entry::Joining { from, to }) => (from, to),
            Some(Entry::Leaving { from, to }) => (to, from),
        };
        let has_any = |set: &[NodeId]| self.left(set).next().is_some();
        match (has_any(now), has_any(next)) {
            (false, true) => (next, None),
            (true, false) => (now, None),
            _ => (now, Some(next)),
        }
    }

    /// The owners that a read of the partition asks.
    pub fn read_sets(&self, partition: PartitionId, r: Need) -> Sets {
        let owners = match self.layout.entry(partition) {
            Some(Entry::Joining { to, .. }) if planted!(ReadNewEarly) => to,
            _ => self.both(partition).0,
        };
        let now = self.set(owners, r.of_readers(owners.len(), self.replicas()));
        Sets { now, next: None, zones: self.zones(r) }
    }

    /// The owners that were not removed, and how many of them must answer: `need`, or all if fewer are left, but at least one.
    /// Removed owners get no fallbacks: one old owner and such fallbacks would pass for a quorum that no reader asks.
    fn set(&self, owners: &[NodeId], need: u8) -> ReplicaSet {
        let owners: Vec<NodeId> = self.left(owners).collect();
        let need = need.min(owners.len() as u8).max(1);
        ReplicaSet { owners, need }
    }

    /// The owners in a set that were not removed.
    fn left<'a>(&'a self, owners: &'a [NodeId]) -> impl Iterator<Item = NodeId> + 'a {
        owners.iter().copied().filter(|owner| !self.layout.is_removed(*owner))
    }

    /// How many owners must answer to find every write that more than half of them acknowledged.
    pub fn quorum(&self, partition: PartitionId) -> usize {
        let (owners, _) = self.both(partition);
        (owners.len() / 2 + 1).min(self.left(owners).count()).max(1)
    }

    /// How many owners must answer a read that wants `pr` of N.
    pub fn read_primaries(&self, partition: PartitionId, pr: u8) -> u8 {
        let (set, _) = self.both(partition);
        let owners = set.len();
        let more = if pr == 0 { 0 } else { owners.saturating_sub(usize::from(self.replicas())) };
        (usize::from(pr) + more).min(self.left(set).count()) as u8
    }

    /// Whether a node is an owner in every set: while the partition moves, an old and a new one.
    pub fn is_in_all_sets(&self, partition: PartitionId, node: NodeId) -> bool {
        let (now, next) = self.both(partition);
        now.contains(&node) && next.is_none_or(|next| next.contains(&node))
    }

    /// How many owners of each set must acknowledge a write that wants `pw` of N.
    pub fn write_primaries(&self, partition: PartitionId, pw: u8) -> [u8; 2] {
        let (now, next) = self.both(partition);
        let replicas = self.replicas();
        [now, next.unwrap_or(now)].map(|owners| {
            let count = owners.len() as u8;
            let need = if pw == replicas { pw.max(count) } else { pw };
            still_majority(need, pw, count, replicas).min(self.left(owners).count() as u8)
        })
    }

    /// The owners that a write of the partition goes to: while it moves, old ones and new ones.
    pub fn write_sets(&self, partition: PartitionId, w: Need) -> Sets {
        let (now, next) = self.both(partition);
        let set = |owners: &[NodeId]| self.set(owners, w.of_writers(owners.len(), self.replicas()));
        Sets { now: set(now), next: next.map(set), zones: self.zones(w) }
    }

    /// The members' zones, if the request asks for more than one.
    fn zones(&self, need: Need) -> Zones {
        let zone = |member: &Member| (member.id, self.zone(member.id));
        let of = if need.zones > 1 { self.members().iter().map(zone).collect() } else { Vec::new() };
        Zones { need: need.zones, of }
    }

    /// Refuses a request for more zones than a key can lie in.
    pub fn check_zones(&self, asked: u8) -> Result<(), ThresholdError> {
        if asked <= 1 {
            return Ok(());
        }
        let zones: BTreeSet<&str> = self.members().iter().map(|member| &*member.zone).collect();
        let zones = u8::try_from(zones.len()).unwrap_or(u8::MAX).min(self.layout.replicas());
        if asked > zones { Err(ThresholdError::Zones { count: asked, zones }) } else { Ok(()) }
    }

    /// The epoch of a partition. One that was split counts as changed by the present layout, so that requests for it are
    /// refused as stale.
    pub fn epoch(&self, partition: PartitionId) -> Rank {
        let is_split = partition.depth < self.layout.depth();
        if is_split { self.layout.rank() } else { self.layout.epoch(partition) }
    }
}

#[cfg(test)]
mod tests {
    use gramme_ring::change::{Move, Step};

    use super::*;

    const P: PartitionId = PartitionId { prefix: 0, depth: 0 };

    /// A cluster of five in which N goes from `from` to `to`, and the only partition begins to move.
    fn changing(from: u8, to: u8) -> Map {
        let members = (1..=5).map(|id| Member::new(NodeId(id))).collect();
        let slots: Vec<u16> = (0..from.into()).collect();
        let layout = Layout::new(1, 0, from, members, &slots).expect("sound");
        let owners = (1..=u64::from(to)).map(NodeId).collect();
        let step = Step { replicas: to, moves: vec![(0, Move::Begin(owners))], ..layout.step() };
        Map::new(layout.after(&step).expect("it follows"), Keyspace::new([0; 32]))
    }

    /// N goes from 5 to 3 and back: what two of three acknowledged is met by any three of five.
    #[test]
    fn quorums_overlap_after_a_change_of_n_is_reverted() {
        let map = changing(5, 3);
        let written = map.write_sets(P, Need::new(Threshold::Count(2), Threshold::Default)).now.need;
        let back = map.layout.after(&map.layout.back().expect("it moves")).expect("it follows");
        let back = Map::new(back, Keyspace::new([0; 32]));
        let read = back.read_sets(P, Need::new(Threshold::Default, Threshold::Quorum)).now;
        assert!(usize::from(read.need + written) > read.owners.len());
    }

    /// If R and W together are more than N, readers and writers of the old owners have one in common.
    #[test]
    fn readers_and_writers_overlap_while_n_changes() {
        for (from, to) in [(5, 3), (3, 5), (5, 1), (1, 3), (3, 2), (2, 3)] {
            let map = changing(from, to);
            for r in 1..=to {
                for w in to + 1 - r..=to {
                    let need = |count| Need::new(Threshold::Count(count), Threshold::Default);
                    let read = map.read_sets(P, need(r)).now;
                    let written = map.write_sets(P, need(w)).now;
                    let sum = usize::from(read.need) + usize::from(written.need);
                    assert!(sum > read.owners.len(), "N from {from} to {to}, R = {r}, W = {w}");
                    let (primaries, of) = (map.read_primaries(P, r), usize::from(from));
                    assert!(usize::from(primaries) + usize::from(w.min(from)) > of, "PR = {r}, PW = {w}");
                }
            }
            assert_eq!(map.read_primaries(P, 0), 0);
        }
    }
}
