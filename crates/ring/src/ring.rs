//! The crate's stable API: a layout, together with the names of its nodes and the hash function for keys.
//!
//! A `Layout` refers to nodes by ID and has no hash key. Gramme stores it and sends it between nodes, derives
//! node IDs from public keys, and keeps the hash key secret. A [`Ring`] therefore wraps a layout instead of
//! extending it, and has its own serialized form, so that either can change without the other.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;
use core::ops::Range;

use crate::{Layout, MAX_DEPTH, Member, NodeId, PartitionId, Partitioner, PlanError, PlanRequest, plan};

/// A node of a [`Ring`]. A string converts into a node with that name, and the default weight and zone.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub struct Node {
    /// The name that identifies the node, such as its host name and port.
    pub name: String,
    /// The node's capacity relative to the other nodes, 100 by default. A node with weight 0 owns nothing.
    pub weight: u32,
    /// The node's failure domain, such as a rack or data center, empty by default. Replicas are spread across
    /// zones.
    pub zone: String,
}

impl Node {
    /// Creates a node with weight 100 and an empty zone name.
    #[must_use]
    pub fn new(name: impl Into<String>) -> Self {
        Self { name: name.into(), weight: Member::DEFAULT_WEIGHT, zone: String::new() }
    }

    /// Sets the node's weight.
    #[must_use]
    pub fn with_weight(self, weight: u32) -> Self {
        Self { weight, ..self }
    }

    /// Sets the node's zone.
    #[must_use]
    pub fn with_zone(self, zone: impl Into<String>) -> Self {
        Self { zone: zone.into(), ..self }
    }

    fn id(&self) -> NodeId {
        NodeId::from_name(&self.name)
    }

    fn to_member(&self) -> Member {
        Member { id: self.id(), weight: self.weight, zone: self.zone.clone(), site: String::new() }
    }
}

impl<S: AsRef<str>> From<S> for Node {
    fn from(name: S) -> Self {
        Self::new(name.as_ref())
    }
}

/// A replica of a partition that must be copied to a new owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Move<'a> {
    pub partition: u32,
    /// The name of an old owner to copy the replica from, preferably one that remains an owner.
    pub from: &'a str,
    /// The name of the new owner.
    pub to: &'a str,
}

/// Error returned if a ring cannot be planned or compared. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RingError {
    /// There are fewer nodes with a non-zero weight than replicas.
    #[error("{replicas} replicas require as many nodes with a weight above zero, but there are only {nodes}")]
    TooFewNodes { nodes: usize, replicas: u8 },
    /// Two nodes have this name, or names with the same 64-bit hash.
    #[error("node {0:?} is listed twice; give each node a distinct name")]
    DuplicateNode(String),
    /// The number of replicas, the depth or the number of nodes is out of range.
    #[error("a ring needs at least one replica, a depth of at most {MAX_DEPTH}, and at most 65,535 nodes")]
    OutOfRange,
    /// The rings have different depths or hash keys, so their partitions contain different keys.
    #[error("the rings have different depths or hash keys; compare the owners of each key instead")]
    DifferentPartitions,
}

/// An immutable assignment of keys to named nodes.
///
/// Each key belongs to one of 2^depth partitions, and each partition has the same number of distinct owners.
/// A key's partition depends only on the depth and the hash key, and is the same on all platforms and in all
/// releases.
///
/// With the `serde` feature, a ring can be serialized, including its hash key. Deserializing an inconsistent
/// ring is an error.
///
/// ```
/// use gramme_ring::Ring;
/// let ring = Ring::new(["db1", "db2", "db3"], 2, 8)?;
/// let owners: Vec<&str> = ring.owners("user:17").collect();
/// assert_eq!((owners.len(), owners[0]), (2, ring.owner("user:17")));
/// # Ok::<(), gramme_ring::RingError>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[cfg_attr(feature = "serde", serde(try_from = "StoredRing", into = "StoredRing"))]
pub struct Ring {
    /// The nodes, in the order of the layout's members.
    nodes: Vec<Node>,
    /// The layout, which has no transfers and no removed nodes.
    layout: Layout,
    partitioner: Partitioner,
}

impl Ring {
    /// Plans a ring with `replicas` replicas of each of 2^`depth` partitions.
    ///
    /// The depth is at most 16 and cannot be changed later, so allow a few dozen partitions per node at the
    /// largest expected size. The order of `nodes` does not matter. To change the nodes, use
    /// [`replan`](Self::replan), because two rings that were planned separately share few owners.
    ///
    /// # Errors
    /// Returns [`RingError`] if there are too few nodes, a name is repeated, or a number is out of range.
    pub fn new(
        nodes: impl IntoIterator<Item: Into<Node>>,
        replicas: u8,
        depth: u8,
    ) -> Result<Self, RingError> {
        Self::assign(nodes.into_iter().map(Into::into).collect(), replicas, depth, None)
    }

    /// Sets the key of the hash function (SipHash-2-4) that assigns keys to partitions. The default is all
    /// zeros.
    ///
    /// If an attacker can choose keys, use a random secret, so that they cannot all be aimed at one partition.
    /// Set it before you store any data, because it changes the partition of almost every key.
    #[must_use]
    pub fn with_hash_key(self, hash_key: [u8; 16]) -> Self {
        Self { partitioner: partitioner(hash_key), ..self }
    }

    /// Plans the next version of the ring for the complete new list of `nodes`, and keeps replicas in place
    /// where possible.
    ///
    /// # Errors
    /// Returns [`RingError`] if there are too few or too many nodes, or a name is repeated.
    pub fn replan(&self, nodes: impl IntoIterator<Item: Into<Node>>) -> Result<Self, RingError> {
        Self::assign(nodes.into_iter().map(Into::into).collect(), self.replicas(), self.depth(), Some(self))
    }

    /// Plans the next version of the ring with another number of replicas, and keeps replicas in place where
    /// possible.
    ///
    /// # Errors
    /// Returns [`RingError`] if `replicas` is 0 or there are too few nodes.
    pub fn replan_replicas(&self, replicas: u8) -> Result<Self, RingError> {
        Self::assign(self.nodes.clone(), replicas, self.depth(), Some(self))
    }

    fn assign(
        mut nodes: Vec<Node>,
        replicas: u8,
        depth: u8,
        previous: Option<&Self>,
    ) -> Result<Self, RingError> {
        nodes.sort_by_cached_key(Node::id);
        let members: Vec<Member> = nodes.iter().map(Node::to_member).collect();
        let request =
            PlanRequest::new(&members, replicas, depth).with_previous(previous.map(|ring| &ring.layout));
        let planned = plan(&request).map_err(|error| match error {
            PlanError::TooFewNodes { nodes, replicas } => RingError::TooFewNodes { nodes, replicas },
            PlanError::DuplicateNode(id) => {
                RingError::DuplicateNode(nodes[position(&members, id)].name.clone())
            }
            PlanError::DepthMismatch => RingError::DifferentPartitions,
            PlanError::Layout(_) => RingError::OutOfRange,
        })?;
        let partitioner = previous.map_or(partitioner([0; 16]), |ring| ring.partitioner.clone());
        Ok(Self { nodes, layout: planned.layout, partitioner })
    }

    /// Returns the name of the first owner of `key`.
    #[must_use]
    pub fn owner(&self, key: impl AsRef<[u8]>) -> &str {
        self.owners(key).next().expect("a validated layout has an owner for every partition")
    }

    /// Returns the names of the owners of `key`, one per replica, in preference order.
    ///
    /// Hashes the key once, takes O(log nodes) time per owner, and does not allocate.
    pub fn owners(&self, key: impl AsRef<[u8]>) -> impl Iterator<Item = &str> + Clone {
        self.owner_nodes(self.partition_id(key.as_ref())).map(|node| node.name.as_str())
    }

    /// Returns the names of all nodes in the order in which to try them for `key`.
    ///
    /// The owners come first, then the nodes in zones without an owner, and then the rest, including nodes
    /// with weight 0. Each partition has its own order, which spreads the load of a failed node. Takes
    /// O(n log n) time for n nodes.
    #[must_use]
    pub fn preference_list(&self, key: impl AsRef<[u8]>) -> Vec<&str> {
        let ids = self.layout.preference_list(self.partition_id(key.as_ref()));
        ids.into_iter().map(|id| self.node(id).name.as_str()).collect()
    }

    /// Returns the number of the partition that contains `key`.
    #[must_use]
    pub fn partition_of(&self, key: impl AsRef<[u8]>) -> u32 {
        self.partition_id(key.as_ref()).prefix
    }

    /// Returns the numbers of all partitions.
    #[must_use]
    pub fn partitions(&self) -> Range<u32> {
        0..1 << self.depth()
    }

    /// Returns the names of a partition's owners in preference order, or `None` if there is no such partition.
    #[must_use]
    pub fn partition_owners(&self, partition: u32) -> Option<impl Iterator<Item = &str> + Clone> {
        let owners = self.owner_nodes(PartitionId { prefix: partition, depth: self.depth() });
        self.partitions().contains(&partition).then_some(owners.map(|node| node.name.as_str()))
    }

    /// Returns the number of partitions that each node owns, by name. Takes O(partitions) time.
    #[must_use]
    pub fn partitions_per_node(&self) -> BTreeMap<&str, u32> {
        let counts = self.layout.partitions_per_node();
        self.nodes
            .iter()
            .map(|node| (node.name.as_str(), counts.get(&node.id()).copied().unwrap_or(0)))
            .collect()
    }

    /// Returns the partitions that have more owners in one zone than an even spread across all zones would
    /// give, usually because the other zones have too few nodes. Takes O(partitions) time.
    #[must_use]
    pub fn zone_imbalanced_partitions(&self) -> Vec<u32> {
        let zones: BTreeSet<_> =
            self.nodes.iter().filter(|node| node.weight > 0).map(|node| &node.zone).collect();
        let limit = usize::from(self.replicas()).div_ceil(zones.len().max(1));
        let is_imbalanced = |partition: &PartitionId| {
            let owners = self.owner_nodes(*partition);
            owners.clone().any(|node| owners.clone().filter(|other| other.zone == node.zone).count() > limit)
        };
        self.layout.partitions().filter(is_imbalanced).map(|partition| partition.prefix).collect()
    }

    /// Returns the replicas that must be copied to get from `before` to this ring, ordered by partition.
    ///
    /// Takes O(partitions) time.
    ///
    /// # Errors
    /// Returns [`RingError::DifferentPartitions`] if the rings have different depths or hash keys.
    pub fn moves_since<'a>(&'a self, before: &'a Self) -> Result<Vec<Move<'a>>, RingError> {
        if self.depth() != before.depth() || self.partitioner != before.partitioner {
            return Err(RingError::DifferentPartitions);
        }
        let moves = self.layout.moves_since(&before.layout).map(|moved| Move {
            partition: moved.partition.prefix,
            from: before.node(moved.from).name.as_str(),
            to: self.node(moved.to).name.as_str(),
        });
        Ok(moves.collect())
    }

    /// Returns the nodes, in an unspecified order.
    #[must_use]
    pub fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    /// Returns the number of owners of each key.
    #[must_use]
    pub const fn replicas(&self) -> u8 {
        self.layout.replication_factor()
    }

    /// Returns the base-2 logarithm of the number of partitions.
    #[must_use]
    pub const fn depth(&self) -> u8 {
        self.layout.depth()
    }

    /// Returns the version, which is 1 for a new ring and increases by one with each plan.
    #[must_use]
    pub const fn version(&self) -> u64 {
        self.layout.version()
    }

    fn partition_id(&self, key: &[u8]) -> PartitionId {
        self.layout.partition_of(self.partitioner.hash(key))
    }

    fn owner_nodes(&self, partition: PartitionId) -> impl Iterator<Item = &Node> + Clone {
        self.layout.read_owners(partition).map(move |id| self.node(id))
    }

    fn node(&self, id: NodeId) -> &Node {
        &self.nodes[position(self.layout.members(), id)]
    }
}

/// Returns the index of the member `id` in a list that contains it and is sorted by ID.
fn position(members: &[Member], id: NodeId) -> usize {
    members.partition_point(|member| member.id < id)
}

fn partitioner(hash_key: [u8; 16]) -> Partitioner {
    // Only the first half of a placement key affects the hash.
    Partitioner::new(core::array::from_fn(|at| hash_key[at % 16]))
}

/// The serialized form of a ring.
#[cfg(feature = "serde")]
#[derive(serde::Serialize, serde::Deserialize)]
struct StoredRing {
    version: u64,
    replicas: u8,
    depth: u8,
    hash_key: [u8; 16],
    nodes: Vec<Node>,
    /// `replicas` indexes into `nodes` for each partition.
    owners: Vec<u16>,
}

#[cfg(feature = "serde")]
impl From<Ring> for StoredRing {
    fn from(Ring { nodes, layout, partitioner }: Ring) -> Self {
        let owners = layout.partitions().flat_map(|partition| layout.read_owners(partition));
        // A validated layout has at most 65,535 members.
        let owners = owners.map(|id| position(layout.members(), id) as u16).collect();
        let hash_key = core::array::from_fn(|at| partitioner.placement_key()[at]);
        let version = layout.version();
        let replicas = layout.replication_factor();
        let depth = layout.depth();
        Self { version, replicas, depth, hash_key, nodes, owners }
    }
}

#[cfg(feature = "serde")]
impl TryFrom<StoredRing> for Ring {
    type Error = String;

    fn try_from(stored: StoredRing) -> Result<Self, String> {
        let StoredRing { version, replicas, depth, hash_key, nodes, owners } = stored;
        if owners.iter().any(|at| nodes.get(usize::from(*at)).is_some_and(|node| node.weight == 0)) {
            return Err("invalid layout: an owner has weight 0".into());
        }
        let members = nodes.iter().map(Node::to_member).collect();
        let layout = Layout::new(version, depth, replicas, members, &owners);
        let layout = layout.map_err(|error| alloc::format!("{}", PlanError::from(error)))?;
        Ok(Self { nodes, layout, partitioner: partitioner(hash_key) })
    }
}
