//! Who owns what: the record that nodes agree on.
//!
//! A layout is data that is decided once and passed on to everybody, never computed by each node for itself. It says at
//! which stage each partition is ([`Assignment`]), and which version decided that last: the partition's epoch. `delta.rs` says how
//! one layout follows from another.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;

use crate::assignment::Assignment;
use crate::partitioner::MAX_SPLITS;
use crate::{KeyHash, MAX_DEPTH, NodeId, PartitionId};

/// A node as the planner sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Member {
    pub id: NodeId,
    /// Its capacity relative to the others'. With 0 it owns nothing.
    pub weight: u32,
    /// What fails together with it: a rack, a room, a datacentre. Replicas are spread over zones.
    pub zone: String,
}

impl Member {
    /// The weight of a node if none is set.
    pub const DEFAULT_WEIGHT: u32 = 100;

    /// A node of the usual weight, in the zone without a name.
    #[must_use]
    pub const fn new(id: NodeId) -> Self {
        Self { id, weight: Self::DEFAULT_WEIGHT, zone: String::new() }
    }

    /// The same for a machine that is known by its name.
    #[must_use]
    pub fn from_name(name: &str) -> Self {
        Self::new(NodeId::from_name(name))
    }

    /// In this zone.
    #[must_use]
    pub fn with_zone(self, zone: impl Into<String>) -> Self {
        Self { zone: zone.into(), ..self }
    }

    /// With this weight.
    #[must_use]
    pub const fn with_weight(mut self, weight: u32) -> Self {
        self.weight = weight;
        self
    }
}

/// The members of the cluster, and the nodes that were removed. Each list is sorted by id.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Roster {
    /// Nodes that may own partitions, keep hints, and vote on the next layout.
    pub members: Vec<Member>,
    /// Members that leave once they hold nothing.
    pub leaving: Vec<NodeId>,
    /// Nodes that are gone for good, and are refused.
    pub removed: Vec<NodeId>,
}

/// A partition in a layout.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub(crate) struct PartitionEntry {
    /// The version that decided on it last.
    pub(crate) epoch: u64,
    pub(crate) entry: Assignment,
}

/// Tells which of two layouts is later: the one of the higher generation, and within one generation that of the higher
/// version.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct LayoutId {
    /// Higher after each forced layout.
    pub generation: u32,
    /// One higher with each layout.
    pub version: u64,
}

impl LayoutId {
    /// The rank of a layout.
    #[must_use]
    pub const fn new(generation: u32, version: u64) -> Self {
        Self { generation, version }
    }

    /// The rank of the next layout, if that is not forced.
    #[must_use]
    pub const fn next(self) -> Self {
        Self { version: self.version + 1, ..self }
    }
}

/// The stage of every partition, with the members that its owners were chosen from.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize), serde(remote = "Self"))]
pub struct Layout {
    pub(crate) id: LayoutId,
    pub(crate) depth: u8,
    pub(crate) splits: u8,
    pub(crate) replication_factor: u8,
    pub(crate) roster: Roster,
    /// By prefix.
    pub(crate) partitions: Vec<PartitionEntry>,
}

#[cfg(feature = "serde")]
impl serde::Serialize for Layout {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        Self::serialize(self, serializer)
    }
}

/// Refuses what is not a valid layout.
#[cfg(feature = "serde")]
impl<'de> serde::Deserialize<'de> for Layout {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Self::deserialize(deserializer)?.validate().map_err(serde::de::Error::custom)
    }
}

/// Why parts do not make a valid layout.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LayoutError {
    /// The depth is over [`MAX_DEPTH`], or partitions were split more than [`MAX_SPLITS`] times.
    #[error("there can be 2^{MAX_DEPTH} partitions at most, and {MAX_SPLITS} splits")]
    Depth,
    /// There are no replicas, more replicas than members, or more than 65,535 members, removed ones included.
    #[error("the numbers of members and replicas do not fit")]
    Counts,
    /// Members are not sorted by id, or repeat. Or a node is to leave that is no member, or a member is removed.
    #[error("the members are not sorted by id and distinct")]
    Members,
    /// The version is 0 or the last possible one, or a partition's owners were decided after it.
    #[error("the version does not fit the partitions")]
    Version,
    /// An owner never was a member, or a partition has no owners, or the same one twice.
    #[error("a partition's owners are not distinct members")]
    Owners,
}

/// One copy of a partition that moves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaMove {
    pub partition: PartitionId,
    /// An owner that has a copy: one that keeps it, if there is one.
    pub from: NodeId,
    /// The new owner.
    pub to: NodeId,
}

impl Layout {
    /// A layout in which nothing moves. `slots` holds `replicas` indices of members for each partition.
    ///
    /// # Errors
    /// [`LayoutError`] names the first rule that the parts break.
    pub fn new(
        version: u64,
        depth: u8,
        replication_factor: u8,
        members: Vec<Member>,
        owner_indices: &[u16],
    ) -> Result<Self, LayoutError> {
        if depth > MAX_DEPTH {
            return Err(LayoutError::Depth);
        }
        let per_partition = usize::from(replication_factor);
        if replication_factor == 0
            || members.len() < per_partition
            || owner_indices.len() != per_partition << depth
        {
            return Err(LayoutError::Counts);
        }
        let id = |&index: &u16| members.get(usize::from(index)).map(|member| member.id);
        let make_entry = |owners: &[u16]| {
            let owners = owners.iter().map(id).collect::<Option<Vec<_>>>().ok_or(LayoutError::Owners)?;
            Ok(PartitionEntry { epoch: 1, entry: Assignment::Stable(owners) })
        };
        let partitions = owner_indices.chunks(per_partition).map(make_entry).collect::<Result<_, _>>()?;
        let roster = Roster { members, ..Roster::default() };
        Self { id: LayoutId::new(1, version), depth, splits: 0, replication_factor, roster, partitions }
            .validate()
    }

    /// The layout, if it is valid.
    pub(crate) fn validate(self) -> Result<Self, LayoutError> {
        let Roster { members, leaving, removed } = &self.roster;
        if self.depth > MAX_DEPTH || self.splits > MAX_SPLITS.min(self.depth) {
            return Err(LayoutError::Depth);
        }
        if self.replication_factor == 0
            || members.is_empty()
            || members.len() + removed.len() > usize::from(u16::MAX)
            || self.partitions.len() != 1 << self.depth
        {
            return Err(LayoutError::Counts);
        }
        let is_decided =
            |partition_entry: &PartitionEntry| (1..=self.id.version).contains(&partition_entry.epoch);
        if self.id.version == u64::MAX || !self.partitions.iter().all(is_decided) {
            return Err(LayoutError::Version);
        }
        let is_sorted = |ids: &[NodeId]| ids.windows(2).all(|pair| pair[0] < pair[1]);
        let are_sorted = members.windows(2).all(|pair| pair[0].id < pair[1].id);
        let fits =
            leaving.iter().all(|id| self.is_member(*id)) && !removed.iter().any(|id| self.is_member(*id));
        if !are_sorted || !is_sorted(leaving) || !is_sorted(removed) || !fits {
            return Err(LayoutError::Members);
        }
        let is_valid_set = |set: &[NodeId]| {
            let known = set.iter().all(|owner| self.is_member(*owner) || self.is_removed(*owner));
            let fits = !set.is_empty() && set.len() <= usize::from(u8::MAX);
            known && fits && set.iter().enumerate().all(|(at, owner)| !set[..at].contains(owner))
        };
        let mut sets = self.partitions.iter().flat_map(|partition_entry| partition_entry.entry.write_sets());
        if sets.all(is_valid_set) { Ok(self) } else { Err(LayoutError::Owners) }
    }

    /// The generation. Higher after a forced layout.
    #[must_use]
    pub const fn generation(&self) -> u32 {
        self.id.generation
    }

    /// The version. Each layout's is one higher than the last one's.
    #[must_use]
    pub const fn version(&self) -> u64 {
        self.id.version
    }

    /// The rank, which tells which of two layouts is later.
    #[must_use]
    pub const fn id(&self) -> LayoutId {
        self.id
    }

    /// How many bits of the hash name a partition.
    #[must_use]
    pub const fn depth(&self) -> u8 {
        self.depth
    }

    /// How often all partitions were split since the cluster was founded.
    #[must_use]
    pub const fn splits(&self) -> u8 {
        self.splits
    }

    /// N: how many owners each partition has, or will have.
    #[must_use]
    pub const fn replication_factor(&self) -> u8 {
        self.replication_factor
    }

    /// The members, by id.
    #[must_use]
    pub fn members(&self) -> &[Member] {
        &self.roster.members
    }

    /// The members of the cluster, and the nodes that were removed.
    #[must_use]
    pub const fn roster(&self) -> &Roster {
        &self.roster
    }

    /// The member of this id.
    #[must_use]
    pub fn member(&self, node: NodeId) -> Option<&Member> {
        let at = self.members().binary_search_by_key(&node, |member| member.id).ok()?;
        self.members().get(at)
    }

    /// Whether a node is a member.
    #[must_use]
    pub fn is_member(&self, node: NodeId) -> bool {
        self.member(node).is_some()
    }

    /// Whether a node was removed.
    #[must_use]
    pub fn is_removed(&self, node: NodeId) -> bool {
        self.roster.removed.binary_search(&node).is_ok()
    }

    /// All partitions, in order.
    pub fn partitions(&self) -> impl ExactSizeIterator<Item = PartitionId> + use<> {
        let depth = self.depth;
        (0..1_u32 << depth).map(move |prefix| PartitionId { prefix, depth })
    }

    /// The partition that `hash` lies in.
    #[must_use]
    pub const fn partition_of(&self, hash: KeyHash) -> PartitionId {
        PartitionId::from_hash(hash, self.depth)
    }

    /// The owners of the key with this hash, in the order in which to ask them.
    pub fn owners_of(&self, hash: KeyHash) -> impl Iterator<Item = NodeId> + Clone + '_ {
        self.read_owners(self.partition_of(hash))
    }

    fn partition_entry(&self, partition: PartitionId) -> Option<&PartitionEntry> {
        self.partitions.get(partition.prefix as usize).filter(|_| partition.depth == self.depth)
    }

    /// The stage of a partition. `None` for one of another depth.
    #[must_use]
    pub fn assignment(&self, partition: PartitionId) -> Option<&Assignment> {
        self.partition_entry(partition).map(|partition_entry| &partition_entry.entry)
    }

    /// The decision that a partition's owners are of: the generation, and the version that changed them last. Version 0 for
    /// a partition of another depth.
    #[must_use]
    pub fn epoch(&self, partition: PartitionId) -> LayoutId {
        LayoutId::new(
            self.id.generation,
            self.partition_entry(partition).map_or(0, |partition_entry| partition_entry.epoch),
        )
    }

    /// Partitions whose owners change, with their stages.
    pub fn transferring(&self) -> impl Iterator<Item = (PartitionId, &Assignment)> {
        let transferring = self
            .partitions()
            .zip(&self.partitions)
            .filter(|(_, partition_entry)| !partition_entry.entry.is_stable());
        transferring.map(|(partition, partition_entry)| (partition, &partition_entry.entry))
    }

    /// Those of a set of owners that are not gone for good.
    fn surviving<'a>(&'a self, set: &'a [NodeId]) -> impl Iterator<Item = NodeId> + Clone + 'a {
        set.iter().copied().filter(|node| !self.is_removed(*node))
    }

    /// The owners of `partition` that readers ask, in order. None for a partition of another depth.
    pub fn read_owners(&self, partition: PartitionId) -> impl Iterator<Item = NodeId> + Clone + '_ {
        self.surviving(self.assignment(partition).map_or(&[][..], Assignment::read_set))
    }

    /// All owners of a partition, old and new, each once.
    pub fn all_owners(&self, partition: PartitionId) -> impl Iterator<Item = NodeId> + Clone + '_ {
        let owners = self.assignment(partition).into_iter().flat_map(Assignment::all_owners);
        owners.filter(|node| !self.is_removed(*node))
    }

    /// How many partitions each node holds, which is its share of the keys. Those that hold none are left out.
    #[must_use]
    pub fn partitions_per_node(&self) -> BTreeMap<NodeId, u32> {
        let mut counts = BTreeMap::new();
        for owner in self.partitions().flat_map(|partition| self.all_owners(partition)) {
            *counts.entry(owner).or_default() += 1;
        }
        counts
    }

    /// All owners of a partition, old and new, without `node`.
    pub fn other_owners(
        &self,
        partition: PartitionId,
        node: NodeId,
    ) -> impl Iterator<Item = NodeId> + Clone + '_ {
        self.all_owners(partition).filter(move |&id| id != node)
    }

    /// Whether a partition is still to get owners in place of some that are gone for good. O(partitions) if any node was
    /// ever removed.
    #[must_use]
    pub fn is_under_replicated(&self) -> bool {
        let is_removed = |node| self.is_removed(node);
        !self.roster.removed.is_empty()
            && self
                .partitions
                .iter()
                .any(|partition_entry| partition_entry.entry.all_owners().any(is_removed))
    }

    /// Whether `node` is an owner of a partition, old or new.
    #[must_use]
    pub fn is_any_owner(&self, partition: PartitionId, node: NodeId) -> bool {
        self.assignment(partition).is_some_and(|assignment| assignment.is_owner(node))
            && !self.is_removed(node)
    }

    /// The slot that `node` holds in `partition`, if readers ask it.
    #[must_use]
    pub fn replica_index(&self, partition: PartitionId, node: NodeId) -> Option<u8> {
        // At most 255 owners, since `replicas` is a u8.
        self.read_owners(partition).position(|owner| owner == node).map(|index| index as u8)
    }

    /// Every node in the order in which the paper (sections 4.3 and 4.6) walks the ring. First come the owners that readers
    /// ask, then the other owners if the partition moves, then the other nodes. Of these, nodes in a zone without an owner
    /// come first, in an order that each partition has for itself. O(S log S).
    #[must_use]
    pub fn preference_list(&self, partition: PartitionId) -> Vec<NodeId> {
        let Some(assignment) = self.assignment(partition) else { return Vec::new() };
        let owners: Vec<NodeId> = self.read_owners(partition).collect();
        let zone = |id: NodeId| self.member(id).map(|member| &member.zone);
        let zones: Vec<_> = owners.iter().map(|&owner| zone(owner)).collect();
        let others = self.members().iter().filter(|member| !assignment.is_owner(member.id));
        let mut others: Vec<(bool, u64, NodeId)> = others
            .map(|member| {
                (zones.contains(&Some(&member.zone)), rendezvous_hash(partition, member.id), member.id)
            })
            .collect();
        others.sort_unstable();
        let pending = self.all_owners(partition).filter(|owner| !owners.contains(owner));
        owners.iter().copied().chain(pending).chain(others.into_iter().map(|(_, _, id)| id)).collect()
    }

    /// The copies that must be made to get here from `before`, by partition. None if the layouts differ in their numbers of
    /// partitions. O(partitions).
    ///
    /// ```
    /// use gramme_ring::{Member, NodeId, PlanRequest, plan};
    /// let mut members: Vec<_> = ["db1", "db2", "db3"].map(Member::from_name).into();
    /// let before = plan(&PlanRequest { members: &members, replicas: 2, depth: 4, previous: None })?.layout;
    /// members.push(Member::from_name("db4"));
    /// let after = plan(&PlanRequest { members: &members, replicas: 2, depth: 4, previous: Some(&before) })?.layout;
    /// // A quarter of the 2 × 16 copies, all to the new machine.
    /// let moves: Vec<_> = after.moves_since(&before).collect();
    /// assert_eq!(moves.len(), 8);
    /// assert!(moves.iter().all(|moved| moved.to == NodeId::from_name("db4")));
    /// # Ok::<(), gramme_ring::PlanError>(())
    /// ```
    pub fn moves_since<'a>(&'a self, before: &'a Self) -> impl Iterator<Item = ReplicaMove> + 'a {
        self.partitions().flat_map(move |partition| {
            let mut owners = before.read_owners(partition);
            let retained = owners.clone().find(|&owner| self.replica_index(partition, owner).is_some());
            let from = retained.or_else(|| owners.next());
            let added = self
                .read_owners(partition)
                .filter(move |&owner| before.replica_index(partition, owner).is_none());
            from.into_iter()
                .flat_map(move |from| added.clone().map(move |to| ReplicaMove { partition, from, to }))
        })
    }
}

/// A fixed pseudo-random number for a pair, the same on every machine, so that each partition has its own order of nodes
/// (the finaliser of splitmix64).
pub(crate) const fn rendezvous_hash(partition: PartitionId, node: NodeId) -> u64 {
    let mut x = node.0
        ^ ((partition.prefix as u64) << 8 | partition.depth as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}
