//! The layout in force, as requests need it: each partition's owners and epoch.
//!
//! Every request about a partition carries its epoch. A replica that knows a later epoch refuses the request as stale. One
//! that knows an earlier epoch first asks for the layout that it has missed (`layout_sync.rs`).

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};

use gramme_api::{HashedKey, Namespace, leaf_bits, leaf_range};
use gramme_base::{Codec, planted};
use gramme_object::Key;
use gramme_quorum::{Quorum, QuorumError, QuorumSets, ReplicaPosition, ReplicaSet, ZoneRequirement};
use gramme_ring::change::{Assignment, LayoutId};
use gramme_ring::{Layout, Member, NodeId, PartitionId, Partitioner};
use gramme_wire::peer::Heartbeat;

/// R or W, not resolved to a number yet: the old and the new owners may differ in number.
#[derive(Clone, Copy, Debug)]
pub struct QuorumSpec {
    /// The request's threshold, or its bucket's.
    quorum: Quorum,
    /// In how many zones the owners must be.
    zones: u8,
}

impl QuorumSpec {
    pub const fn new(requested: Quorum, bucket: Quorum) -> Self {
        Self { quorum: if matches!(requested, Quorum::Default) { bucket } else { requested }, zones: 0 }
    }

    /// The same, in at least this many zones.
    pub const fn with_zones(self, zones: u8) -> Self {
        Self { zones, ..self }
    }

    /// How many of a set of `owners`. All of them if the set is too small.
    fn resolve(self, owners: usize) -> u8 {
        // At most 255, as many as N can be.
        let owners = owners as u8;
        self.quorum.resolve_positive(owners, Quorum::Majority).unwrap_or(owners)
    }

    /// How many of a set must answer a read. While N decreases, the old owners are more than N, but a write may ask for only
    /// W of them. So a read needs one more answer for each owner beyond N, or it might miss the write.
    fn resolve_for_read(self, owners: usize, replicas: u8) -> u8 {
        let more = owners.saturating_sub(usize::from(replicas));
        if more == 0 {
            self.resolve(owners)
        } else {
            (usize::from(self.resolve(replicas.into())) + more) as u8
        }
    }

    /// How many of a set must acknowledge a write.
    fn resolve_for_write(self, owners: usize, replicas: u8) -> u8 {
        // At most 255, as many as N can be.
        preserve_majority(self.resolve(owners), self.resolve(replicas.into()), owners as u8, replicas)
    }
}

/// How many of `count` owners must acknowledge a write that wants `wanted` of N. A majority of N must also be a majority of
/// `count`: if a decrease of N is cancelled, readers ask for no more than that.
fn preserve_majority(required: u8, wanted: u8, count: u8, replicas: u8) -> u8 {
    let is_strict = count > replicas && 2 * u16::from(wanted) > replicas.into();
    if is_strict { required.max(count / 2 + 1) } else { required }
}

/// The layout in force.
#[derive(Clone, Debug)]
pub struct PartitionMap {
    layout: Arc<Layout>,
    /// Different for two layouts of one rank.
    digest: u64,
    partitioner: Partitioner,
    /// Fallbacks by partition, worked out at first use.
    fallbacks: Box<[OnceLock<Box<[NodeId]>>]>,
}

/// How many nodes of the preference list may be a partition's fallbacks.
const MAX_FALLBACKS: usize = 32;

impl PartitionMap {
    pub fn new(layout: Layout, partitioner: Partitioner) -> Self {
        let fallbacks = layout.partitions().map(|_| OnceLock::new()).collect();
        let digest = partitioner.hash(&layout.to_bytes()).0;
        Self { layout: Arc::new(layout), digest, partitioner, fallbacks }
    }

    /// What [`Self::digest`] is once this layout is in force.
    pub fn digest_of(&self, layout: &Layout) -> u64 {
        self.partitioner.hash(&layout.to_bytes()).0
    }

    pub const fn digest(&self) -> u64 {
        self.digest
    }

    /// Whether a node reports another layout of the same rank.
    pub fn conflicts_with(&self, heartbeat: &Heartbeat) -> bool {
        heartbeat.layout == self.layout.id() && ![0, self.digest].contains(&heartbeat.layout_digest)
    }

    /// All members, and all nodes that were removed.
    pub fn all_known_nodes(&self) -> impl Iterator<Item = NodeId> + '_ {
        let removed = self.layout.roster().removed.iter().copied();
        self.members().iter().map(|member| member.id).chain(removed)
    }

    /// Takes a later layout.
    pub fn set_layout(&mut self, layout: Layout) {
        *self = Self::new(layout, self.partitioner.clone());
    }

    /// The [`HashedKey`] of a key. Keys are hashed only here.
    #[inline]
    pub fn hash_key(&self, key: Key) -> HashedKey {
        let hash = self.partitioner.hash(key.partition_key());
        HashedKey { namespace: Namespace::Data, partition: self.layout.partition_of(hash), hash, key }
    }

    /// A number that cannot be computed without the cluster's placement key.
    pub(crate) fn keyed_digest(&self, bytes: &[u8]) -> u64 {
        self.partitioner.hash(bytes).0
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
    pub fn contains(&self, partition: PartitionId) -> bool {
        self.layout.assignment(partition).is_some()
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
    pub fn others(&self, local_id: NodeId) -> impl Iterator<Item = NodeId> + '_ {
        self.members().iter().map(|member| member.id).filter(move |id| *id != local_id)
    }

    /// A node's zone as a number: the index of the zone's first member.
    pub fn zone(&self, node: NodeId) -> u16 {
        let zone = self.layout.member(node).map(|member| &member.zone);
        let first = self.members().iter().position(|member| Some(&member.zone) == zone);
        // At most 65,535 members.
        first.unwrap_or(0) as u16
    }

    /// N.
    pub fn replication_factor(&self) -> u8 {
        self.layout.replication_factor()
    }

    /// The owners that readers ask.
    pub fn read_owners(&self, partition: PartitionId) -> impl Iterator<Item = NodeId> + '_ {
        self.layout.read_owners(partition)
    }

    /// All owners, old and new.
    pub fn all_owners(&self, partition: PartitionId) -> impl Iterator<Item = NodeId> + '_ {
        self.layout.all_owners(partition)
    }

    /// Whether a node owns a partition, or may have owned it. Former owners are not recorded.
    pub fn may_have_owned(&self, partition: PartitionId, node: NodeId) -> bool {
        self.layout.is_any_owner(partition, node) || self.layout.epoch(partition).version > 1
    }

    pub fn is_stable(&self, partition: PartitionId) -> bool {
        self.layout.assignment(partition).is_some_and(Assignment::is_stable)
    }

    /// The partition's possible fallbacks, in the order of the preference list.
    pub fn fallbacks(&self, partition: PartitionId) -> &[NodeId] {
        let layout = &self.layout;
        let listed = || {
            let list = layout.preference_list(partition).into_iter();
            list.filter(|node| !layout.is_any_owner(partition, *node)).take(MAX_FALLBACKS).collect()
        };
        let known = self.fallbacks.get(partition.prefix as usize).filter(|_| self.contains(partition));
        known.map_or(&[], |known| known.get_or_init(listed))
    }

    /// Where a fallback keeps a hint for the owner of this seat. `None` if there is no such owner.
    pub fn hint_key(&self, hashed_key: &HashedKey, position: ReplicaPosition) -> Option<HashedKey> {
        let (first, second) = self.owner_sets(hashed_key.partition);
        let set = if position.set == 0 { Some(first) } else { second.filter(|_| position.set == 1) };
        let owner = self.surviving(set?).nth(usize::from(position.index))?;
        Some(HashedKey { namespace: Namespace::Hints(owner), ..hashed_key.clone() })
    }

    /// The owners that readers ask, and the other set if the partition moves. Seats are numbered in these sets. If one of the
    /// two has no owner left, only the other is used.
    fn owner_sets(&self, partition: PartitionId) -> (&[NodeId], Option<&[NodeId]>) {
        let (current, pending) = match self.layout.assignment(partition) {
            None => return (&[], None),
            Some(Assignment::Stable(owners)) => return (owners, None),
            Some(Assignment::WriteBothReadOld { from, to }) => (from, to),
            Some(Assignment::WriteBothReadNew { from, to }) => (to, from),
        };
        let has_any = |set: &[NodeId]| self.surviving(set).next().is_some();
        match (has_any(current), has_any(pending)) {
            (false, true) => (pending, None),
            (true, false) => (current, None),
            _ => (current, Some(pending)),
        }
    }

    /// The owners that a read of the partition asks.
    pub fn read_sets(&self, partition: PartitionId, r: QuorumSpec) -> QuorumSets {
        let owners = match self.layout.assignment(partition) {
            Some(Assignment::WriteBothReadOld { to, .. }) if planted!(ReadNewEarly) => to,
            _ => self.owner_sets(partition).0,
        };
        let current = self.replica_set(owners, r.resolve_for_read(owners.len(), self.replication_factor()));
        QuorumSets { current, pending: None, zones: self.zone_requirement(r) }
    }

    /// The owners that were not removed, and how many of them must answer: `need`, or all if fewer are left, but at least one.
    /// Removed owners get no fallbacks: one old owner and such fallbacks would pass for a quorum that no reader asks.
    fn replica_set(&self, owners: &[NodeId], required: u8) -> ReplicaSet {
        let owners: Vec<NodeId> = self.surviving(owners).collect();
        let required = required.min(owners.len() as u8).max(1);
        ReplicaSet { owners, required }
    }

    /// The owners in a set that were not removed.
    fn surviving<'a>(&'a self, owners: &'a [NodeId]) -> impl Iterator<Item = NodeId> + 'a {
        owners.iter().copied().filter(|owner| !self.layout.is_removed(*owner))
    }

    /// How many owners must answer to find every write that more than half of them acknowledged.
    pub fn quorum(&self, partition: PartitionId) -> usize {
        let (owners, _) = self.owner_sets(partition);
        (owners.len() / 2 + 1).min(self.surviving(owners).count()).max(1)
    }

    /// How many owners must answer a read that wants `pr` of N.
    pub fn read_primaries(&self, partition: PartitionId, pr: u8) -> u8 {
        let (set, _) = self.owner_sets(partition);
        let owners = set.len();
        let more = if pr == 0 { 0 } else { owners.saturating_sub(usize::from(self.replication_factor())) };
        (usize::from(pr) + more).min(self.surviving(set).count()) as u8
    }

    /// Whether a node is an owner in every set: while the partition moves, an old and a new one.
    pub fn is_in_all_sets(&self, partition: PartitionId, node: NodeId) -> bool {
        let (current, pending) = self.owner_sets(partition);
        current.contains(&node) && pending.is_none_or(|pending| pending.contains(&node))
    }

    /// How many owners of each set must acknowledge a write that wants `pw` of N.
    pub fn write_primaries(&self, partition: PartitionId, pw: u8) -> [u8; 2] {
        let (current, pending) = self.owner_sets(partition);
        let replicas = self.replication_factor();
        [current, pending.unwrap_or(current)].map(|owners| {
            let count = owners.len() as u8;
            let required = if pw == replicas { pw.max(count) } else { pw };
            preserve_majority(required, pw, count, replicas).min(self.surviving(owners).count() as u8)
        })
    }

    /// The owners that a write of the partition goes to: while it moves, old ones and new ones.
    pub fn write_sets(&self, partition: PartitionId, w: QuorumSpec) -> QuorumSets {
        let (current, pending) = self.owner_sets(partition);
        let set = |owners: &[NodeId]| {
            self.replica_set(owners, w.resolve_for_write(owners.len(), self.replication_factor()))
        };
        QuorumSets { current: set(current), pending: pending.map(set), zones: self.zone_requirement(w) }
    }

    /// The members' zones, if the request asks for more than one.
    fn zone_requirement(&self, spec: QuorumSpec) -> ZoneRequirement {
        let zone = |member: &Member| (member.id, self.zone(member.id));
        let node_zones = if spec.zones > 1 { self.members().iter().map(zone).collect() } else { Vec::new() };
        ZoneRequirement { required: spec.zones, node_zones }
    }

    /// Refuses a request for more zones than a key can lie in.
    pub fn check_zones(&self, requested: u8) -> Result<(), QuorumError> {
        if requested <= 1 {
            return Ok(());
        }
        let zones: BTreeSet<&str> = self.members().iter().map(|member| &*member.zone).collect();
        let zones = u8::try_from(zones.len()).unwrap_or(u8::MAX).min(self.layout.replication_factor());
        if requested > zones { Err(QuorumError::Zones { count: requested, zones }) } else { Ok(()) }
    }

    /// The epoch of a partition. One that was split counts as changed by the present layout, so that requests for it are
    /// refused as stale.
    pub fn epoch(&self, partition: PartitionId) -> LayoutId {
        let is_split = partition.depth < self.layout.depth();
        if is_split { self.layout.id() } else { self.layout.epoch(partition) }
    }
}

#[cfg(test)]
mod tests {
    use gramme_ring::change::{LayoutDelta, PartitionChange};

    use super::*;

    const P: PartitionId = PartitionId { prefix: 0, depth: 0 };

    /// A cluster of five in which N goes from `from` to `to`, and the only partition begins to move.
    fn map_changing_n(from: u8, to: u8) -> PartitionMap {
        let members = (1..=5).map(|id| Member::new(NodeId(id))).collect();
        let indexes: Vec<u16> = (0..from.into()).collect();
        let layout = Layout::new(1, 0, from, members, &indexes).expect("sound");
        let owners = (1..=u64::from(to)).map(NodeId).collect();
        let delta = LayoutDelta {
            replicas: to,
            changes: vec![(0, PartitionChange::Start(owners))],
            ..layout.empty_delta()
        };
        PartitionMap::new(layout.apply(&delta).expect("it follows"), Partitioner::new([0; 32]))
    }

    /// N goes from 5 to 3 and back: what two of three acknowledged is met by any three of five.
    #[test]
    fn quorums_overlap_after_n_change_is_reverted() {
        let map = map_changing_n(5, 3);
        let written = map.write_sets(P, QuorumSpec::new(Quorum::Count(2), Quorum::Default)).current.required;
        let reverted =
            map.layout.apply(&map.layout.cancel_transfers().expect("it moves")).expect("it follows");
        let reverted = PartitionMap::new(reverted, Partitioner::new([0; 32]));
        let read = reverted.read_sets(P, QuorumSpec::new(Quorum::Default, Quorum::Majority)).current;
        assert!(usize::from(read.required + written) > read.owners.len());
    }

    /// If R and W together are more than N, readers and writers of the old owners have one in common.
    #[test]
    fn readers_and_writers_overlap_while_n_changes() {
        for (from, to) in [(5, 3), (3, 5), (5, 1), (1, 3), (3, 2), (2, 3)] {
            let map = map_changing_n(from, to);
            for r in 1..=to {
                for w in to + 1 - r..=to {
                    let required = |count| QuorumSpec::new(Quorum::Count(count), Quorum::Default);
                    let read = map.read_sets(P, required(r)).current;
                    let written = map.write_sets(P, required(w)).current;
                    let sum = usize::from(read.required) + usize::from(written.required);
                    assert!(sum > read.owners.len(), "N from {from} to {to}, R = {r}, W = {w}");
                    let (primaries, old_count) = (map.read_primaries(P, r), usize::from(from));
                    assert!(
                        usize::from(primaries) + usize::from(w.min(from)) > old_count,
                        "PR = {r}, PW = {w}"
                    );
                }
            }
            assert_eq!(map.read_primaries(P, 0), 0);
        }
    }
}
