//! The cluster layout: the agreed record of which nodes own which partitions.
//!
//! A layout is decided once and distributed to all nodes, never computed by each node independently. It
//! records each partition's transfer stage ([`Assignment`]) and its epoch, which is the layout version that
//! last changed it. `delta.rs` defines how one layout follows from another.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;

use gramme_base::ClusterVersion;

use crate::assignment::Assignment;
use crate::partitioner::MAX_SPLITS;
use crate::{KeyHash, MAX_DEPTH, NodeId, PartitionId, Site};

/// A cluster member with the weight and zone that the planner uses for placement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    pub id: NodeId,
    /// The node's capacity relative to other members. A node with weight 0 owns no partitions.
    pub weight: u32,
    /// The node's failure domain, such as a rack. The replicas of a site, or else of the cluster, are spread across zones.
    pub zone: String,
    /// The name of the node's [`Site`], or empty if it has none. It never changes once it is set.
    pub site: String,
}

impl Member {
    /// The default weight of a node.
    pub const DEFAULT_WEIGHT: u32 = 100;

    /// Creates a member with the default weight and an empty zone name.
    #[must_use]
    pub const fn new(id: NodeId) -> Self {
        Self { id, weight: Self::DEFAULT_WEIGHT, zone: String::new(), site: String::new() }
    }

    /// Creates a member with the default weight and zone, and an ID derived from `name`.
    #[must_use]
    pub fn from_name(name: &str) -> Self {
        Self::new(NodeId::from_name(name))
    }

    /// Sets the member's zone.
    #[must_use]
    pub fn with_zone(self, zone: impl Into<String>) -> Self {
        Self { zone: zone.into(), ..self }
    }

    /// Sets the member's site.
    #[must_use]
    pub fn with_site(self, site: impl Into<String>) -> Self {
        Self { site: site.into(), ..self }
    }

    /// Returns the member's site. Without sites, zones take their place.
    #[must_use]
    pub fn site_or_zone(&self) -> &str {
        if self.site.is_empty() { &self.zone } else { &self.site }
    }

    /// Sets the member's weight.
    #[must_use]
    pub const fn with_weight(mut self, weight: u32) -> Self {
        self.weight = weight;
        self
    }
}

/// The cluster's current members, its removed nodes and its sites. The nodes are sorted by ID.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Roster {
    /// The nodes that may own partitions, store hints and vote on the next layout.
    pub members: Vec<Member>,
    /// The members that will leave the cluster once they hold no data.
    pub leaving: Vec<NodeId>,
    /// The nodes that were permanently removed. The cluster rejects them.
    pub removed: Vec<NodeId>,
    /// The sites, sorted by name. Empty if the cluster has none.
    pub sites: Vec<Site>,
}

/// One partition's entry in the cluster layout: its owners, its transfer stage and the layout version that
/// last changed it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PartitionEntry {
    /// The partition epoch: the layout version that last changed this partition.
    pub(crate) epoch: u64,
    pub(crate) entry: Assignment,
}

/// The ID of a layout, which orders layouts by generation and then by version.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct LayoutId {
    /// The layout's generation, which each unsafe recovery from permanently lost members increments.
    pub generation: u32,
    /// The version number of the cluster layout, which each new layout increments.
    pub version: u64,
}

impl LayoutId {
    /// Creates a layout ID.
    #[must_use]
    pub const fn new(generation: u32, version: u64) -> Self {
        Self { generation, version }
    }

    /// Returns the ID of the next layout in the same generation.
    #[must_use]
    pub const fn next(self) -> Self {
        Self { version: self.version + 1, ..self }
    }
}

/// A versioned assignment of every partition to its owners, together with the cluster's roster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Layout {
    pub(crate) id: LayoutId,
    /// The number of the [`ClusterVersion`].
    pub(crate) cluster_version: u8,
    pub(crate) depth: u8,
    pub(crate) splits: u8,
    pub(crate) replication_factor: u8,
    pub(crate) wanted_replication_factor: u8,
    pub(crate) roster: Roster,
    /// The owner assignment and epoch of every partition, indexed by hash prefix.
    pub(crate) partitions: Vec<PartitionEntry>,
}

/// Error returned if a layout violates one of its invariants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LayoutError {
    /// The layout has more than 65,536 partitions, or its partitions were split more times than allowed.
    #[error("a layout can have at most 2^{MAX_DEPTH} partitions and {MAX_SPLITS} splits")]
    Depth,
    /// The layout has an invalid count, such as a replication factor of 0, too few members, or more than
    /// 65,535 members and removed nodes.
    #[error("invalid number of members or replicas")]
    Counts,
    /// The roster is unsorted or has duplicates, a leaving node is not a member, or a member is listed as
    /// removed.
    #[error("the members must be distinct and sorted by ID")]
    Members,
    /// The sites are unsorted or have duplicates.
    #[error("the sites must be distinct and sorted by name")]
    Sites,
    /// The layout's version is 0 or `u64::MAX`, or a partition's epoch is later than that version.
    #[error("the layout version is inconsistent with the partition epochs")]
    Version,
    /// A partition has no owners, a duplicate owner, or an owner that was never a member.
    #[error("a partition's owners must be distinct members")]
    Owners,
    /// The layout's cluster version is 0, or is lower than that of the preceding layout.
    #[error("the cluster version must be at least 1 and cannot decrease")]
    ClusterVersion,
}

/// A replica of a partition that must be copied to a new owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaMove {
    pub partition: PartitionId,
    /// The owner from which the replica is copied, preferably one that remains an owner.
    pub from: NodeId,
    /// The new owner to which the replica is copied.
    pub to: NodeId,
}

impl Layout {
    /// Creates a cluster layout from the members and each partition's owners, with no partition transfers in
    /// progress.
    ///
    /// `owner_indices` holds `replication_factor` indexes into `members` for each partition.
    ///
    /// # Errors
    /// Returns a [`LayoutError`] for the first violated invariant.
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
        let id = LayoutId::new(1, version);
        let cluster_version = ClusterVersion::FIRST.0;
        Self {
            id,
            cluster_version,
            depth,
            splits: 0,
            replication_factor,
            wanted_replication_factor: replication_factor,
            roster,
            partitions,
        }
        .validate()
    }

    /// Raises the cluster version of a new cluster's first layout to `version`. A lower version has no effect.
    ///
    /// To raise the version of an existing cluster, [apply](Self::apply) a delta instead.
    #[must_use]
    pub fn with_cluster_version(mut self, version: ClusterVersion) -> Self {
        self.cluster_version = self.cluster_version.max(version.0);
        self
    }

    /// Raises the wanted N of a new cluster's first layout to `replicas`. N follows as members are added.
    #[must_use]
    pub fn with_wanted_replication_factor(mut self, replicas: u8) -> Self {
        self.wanted_replication_factor = self.wanted_replication_factor.max(replicas);
        self
    }

    /// Checks the layout's invariants and returns the layout if they hold.
    pub(crate) fn validate(self) -> Result<Self, LayoutError> {
        let Roster { members, leaving, removed, sites } = &self.roster;
        if self.depth > MAX_DEPTH || self.splits > MAX_SPLITS.min(self.depth) {
            return Err(LayoutError::Depth);
        }
        if !(1..=self.wanted_replication_factor).contains(&self.replication_factor)
            || members.is_empty()
            || members.len() + removed.len() > usize::from(u16::MAX)
            || self.partitions.len() != 1 << self.depth
        {
            return Err(LayoutError::Counts);
        }
        if self.cluster_version < ClusterVersion::FIRST.0 {
            return Err(LayoutError::ClusterVersion);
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
        if !sites.is_sorted_by(|one, other| one.name < other.name) {
            return Err(LayoutError::Sites);
        }
        let is_valid_set = |set: &[NodeId]| {
            let known = set.iter().all(|owner| self.is_member(*owner) || self.is_removed(*owner));
            let fits = !set.is_empty() && set.len() <= usize::from(u8::MAX);
            known && fits && set.iter().enumerate().all(|(at, owner)| !set[..at].contains(owner))
        };
        let mut sets = self.partitions.iter().flat_map(|partition_entry| partition_entry.entry.write_sets());
        if sets.all(is_valid_set) { Ok(self) } else { Err(LayoutError::Owners) }
    }

    /// Returns the layout's generation, which each unsafe recovery increments.
    #[must_use]
    pub const fn generation(&self) -> u32 {
        self.id.generation
    }

    /// Returns the layout's version, which each new layout increments.
    #[must_use]
    pub const fn version(&self) -> u64 {
        self.id.version
    }

    /// Returns the cluster version, which selects the newest formats that nodes may send and store.
    ///
    /// It never decreases from one layout to the next. A layout can be decoded regardless of its cluster version,
    /// so it is up to the caller to compare it with the version that it supports.
    #[must_use]
    pub const fn cluster_version(&self) -> ClusterVersion {
        ClusterVersion(self.cluster_version)
    }

    /// Returns the layout's ID, which orders it relative to other layouts.
    #[must_use]
    pub const fn id(&self) -> LayoutId {
        self.id
    }

    /// Returns the number of hash bits that select a partition. The partition count is 2^depth.
    #[must_use]
    pub const fn depth(&self) -> u8 {
        self.depth
    }

    /// Returns the number of times that the partitions have been split since the cluster was bootstrapped.
    #[must_use]
    pub const fn splits(&self) -> u8 {
        self.splits
    }

    /// Returns the replication factor (N): the number of owners that each partition has or will have after
    /// transfers.
    #[must_use]
    pub const fn replication_factor(&self) -> u8 {
        self.replication_factor
    }

    /// Returns the N that the operator has set. It exceeds the [effective N](Self::replication_factor) after so many members
    /// were lost that fewer remain.
    #[must_use]
    pub const fn wanted_replication_factor(&self) -> u8 {
        self.wanted_replication_factor
    }

    /// Returns the members, sorted by ID.
    #[must_use]
    pub fn members(&self) -> &[Member] {
        &self.roster.members
    }

    /// Returns the roster of members and removed nodes.
    #[must_use]
    pub const fn roster(&self) -> &Roster {
        &self.roster
    }

    /// Returns the member with the given ID.
    #[must_use]
    pub fn member(&self, node: NodeId) -> Option<&Member> {
        let at = self.members().binary_search_by_key(&node, |member| member.id).ok()?;
        self.members().get(at)
    }

    /// Returns `true` if `node` is a member of the cluster.
    #[must_use]
    pub fn is_member(&self, node: NodeId) -> bool {
        self.member(node).is_some()
    }

    /// Returns `true` if `node` was removed from the cluster.
    #[must_use]
    pub fn is_removed(&self, node: NodeId) -> bool {
        self.roster.removed.binary_search(&node).is_ok()
    }

    /// Returns all partitions in hash order.
    pub fn partitions(&self) -> impl ExactSizeIterator<Item = PartitionId> + use<> {
        let depth = self.depth;
        (0..1_u32 << depth).map(move |prefix| PartitionId { prefix, depth })
    }

    /// Returns the partition that contains `hash`.
    #[must_use]
    pub const fn partition_of(&self, hash: KeyHash) -> PartitionId {
        PartitionId::from_hash(hash, self.depth)
    }

    fn partition_entry(&self, partition: PartitionId) -> Option<&PartitionEntry> {
        self.partitions.get(partition.prefix as usize).filter(|_| partition.depth == self.depth)
    }

    /// Returns a partition's owners and transfer stage, or `None` if the partition ID was made for a
    /// different partition count than the layout's.
    #[must_use]
    pub fn assignment(&self, partition: PartitionId) -> Option<&Assignment> {
        self.partition_entry(partition).map(|partition_entry| &partition_entry.entry)
    }

    /// Returns a partition's epoch, which consists of the cluster layout's current generation and the layout
    /// version that last changed the partition.
    ///
    /// The version is 0 if the partition's depth differs from the layout's.
    #[must_use]
    pub fn epoch(&self, partition: PartitionId) -> LayoutId {
        LayoutId::new(
            self.id.generation,
            self.partition_entry(partition).map_or(0, |partition_entry| partition_entry.epoch),
        )
    }

    /// Returns the partitions that are being transferred, with their assignments.
    pub fn transferring(&self) -> impl Iterator<Item = (PartitionId, &Assignment)> {
        let transferring = self
            .partitions()
            .zip(&self.partitions)
            .filter(|(_, partition_entry)| !partition_entry.entry.is_stable());
        transferring.map(|(partition, partition_entry)| (partition, &partition_entry.entry))
    }

    /// Returns the owners in `set` that have not been removed from the cluster.
    fn surviving<'a>(&'a self, set: &'a [NodeId]) -> impl Iterator<Item = NodeId> + Clone + 'a {
        set.iter().copied().filter(|node| !self.is_removed(*node))
    }

    /// Returns the owners that serve reads for `partition`, in preference order.
    ///
    /// The iterator is empty if the partition's depth differs from the layout's.
    pub fn read_owners(&self, partition: PartitionId) -> impl Iterator<Item = NodeId> + Clone + '_ {
        self.surviving(self.assignment(partition).map_or(&[][..], Assignment::read_set))
    }

    /// Returns all old and new owners of a partition, without duplicates or removed nodes.
    pub fn all_owners(&self, partition: PartitionId) -> impl Iterator<Item = NodeId> + Clone + '_ {
        let owners = self.assignment(partition).into_iter().flat_map(Assignment::all_owners);
        owners.filter(|node| !self.is_removed(*node))
    }

    /// Returns the number of partitions that each node owns, which determines its share of the keys.
    ///
    /// Nodes without partitions are omitted.
    #[must_use]
    pub fn partitions_per_node(&self) -> BTreeMap<NodeId, u32> {
        let mut counts = BTreeMap::new();
        for owner in self.partitions().flat_map(|partition| self.all_owners(partition)) {
            *counts.entry(owner).or_default() += 1;
        }
        counts
    }

    /// Returns all old and new owners of a partition except `node`.
    pub fn other_owners(
        &self,
        partition: PartitionId,
        node: NodeId,
    ) -> impl Iterator<Item = NodeId> + Clone + '_ {
        self.all_owners(partition).filter(move |&id| id != node)
    }

    /// Returns `true` if any partition still has a removed owner that must be replaced.
    ///
    /// Takes O(partitions) time if any node was ever removed.
    #[must_use]
    pub fn is_under_replicated(&self) -> bool {
        let is_removed = |node| self.is_removed(node);
        !self.roster.removed.is_empty()
            && self
                .partitions
                .iter()
                .any(|partition_entry| partition_entry.entry.all_owners().any(is_removed))
    }

    /// Returns `true` if `node` is an old or new owner of `partition` and has not been removed.
    #[must_use]
    pub fn is_any_owner(&self, partition: PartitionId, node: NodeId) -> bool {
        self.assignment(partition).is_some_and(|assignment| assignment.is_owner(node))
            && !self.is_removed(node)
    }

    /// Returns the index of `node` among the owners that serve reads for `partition`, if it is one of them.
    #[must_use]
    pub fn replica_index(&self, partition: PartitionId, node: NodeId) -> Option<u8> {
        // A validated layout has at most 255 owners per set.
        self.read_owners(partition).position(|owner| owner == node).map(|index| index as u8)
    }

    /// Returns a partition's preference list, which orders all members (Dynamo paper, sections 4.3 and 4.6).
    ///
    /// The owners that serve reads come first, then any other owners during a transfer, then the remaining
    /// nodes. The remaining nodes are in a pseudo-random order specific to the partition, starting with those
    /// in zones without an owner. Takes O(S log S) time for S members.
    #[must_use]
    pub fn preference_list(&self, partition: PartitionId) -> Vec<NodeId> {
        let Some(assignment) = self.assignment(partition) else { return Vec::new() };
        let owners: Vec<NodeId> = self.read_owners(partition).collect();
        let zone = |id: NodeId| self.member(id).map(|member| (&member.site, &member.zone));
        let zones: Vec<_> = owners.iter().map(|&owner| zone(owner)).collect();
        let others = self.members().iter().filter(|member| !assignment.is_owner(member.id));
        let mut others: Vec<(bool, u64, NodeId)> = others
            .map(|member| {
                (zones.contains(&zone(member.id)), rendezvous_hash(partition, member.id), member.id)
            })
            .collect();
        others.sort_unstable();
        let pending = self.all_owners(partition).filter(|owner| !owners.contains(owner));
        owners.iter().copied().chain(pending).chain(others.into_iter().map(|(_, _, id)| id)).collect()
    }

    /// Returns the replicas that must be copied to get from `before` to this layout, ordered by partition.
    ///
    /// The iterator is empty if the layouts have different partition counts. Takes O(partitions) time.
    ///
    /// ```
    /// use gramme_ring::{Member, NodeId, PlanRequest, plan};
    /// let mut members: Vec<_> = ["db1", "db2", "db3"].map(Member::from_name).into();
    /// let before = plan(&PlanRequest::new(&members, 2, 4))?.layout;
    /// members.push(Member::from_name("db4"));
    /// let after = plan(&PlanRequest::new(&members, 2, 4).with_previous(Some(&before)))?.layout;
    /// // A quarter of the 2 × 16 replicas move, all to the new node.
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

/// Returns a deterministic hash of a partition and a node, which gives each partition its own node order.
///
/// Uses the splitmix64 finalizer.
pub(crate) const fn rendezvous_hash(partition: PartitionId, node: NodeId) -> u64 {
    let mut x = node.0
        ^ ((partition.prefix as u64) << 8 | partition.depth as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}
