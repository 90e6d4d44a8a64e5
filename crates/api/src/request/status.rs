//! The status of a node, and what it knows of its cluster.

use gramme_base::{Codec, DecodeError};
use std::collections::BTreeMap;

use bytes::Bytes;
use gramme_base::planted;
use gramme_gossip::Opinion;
use gramme_merkle::Leaf;
use gramme_quorum::Threshold;
use gramme_ring::{NodeId, PartitionId};
use gramme_wire::peer::Room;

/// What a node knows of its cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    pub node: NodeId,
    /// N.
    pub replicas: u8,
    /// R of the default bucket type.
    pub r: Threshold,
    /// W of the default bucket type.
    pub w: Threshold,
    /// The layout's version.
    pub layout: u64,
    /// A digest of the bucket properties, equal on nodes with the same properties.
    pub properties: u64,
    /// A digest of gossip's records of the members, equal on nodes with the same records.
    pub members: u64,
    /// How many partitions there are.
    pub partitions: u32,
    /// How many of them move to other owners, and whether an operator has paused that.
    pub moving: usize,
    pub is_held: bool,
    /// Whether some partitions have fewer owners than N, until others have taken their place.
    pub lacks_owners: bool,
    /// How many partitions have one owner only. There may be some with any N, after transfers were cancelled.
    pub singles: usize,
    /// Whether a quorum of the owners of each partition can be reached and counts.
    pub has_quorums: bool,
    /// How many leaves each partition's hash tree has.
    pub leaves: u32,
    /// How many of this node's own partitions are amnesiac.
    pub amnesiac: u64,
    /// Bytes a second that background work may use now, and at most.
    pub background: (u64, u64),
    /// The progress of the scrub, if a pass is under way.
    pub scrubbing: Option<Scrubbing>,
    /// Keys with something to reclaim once every owner has seen it.
    pub reclaim_waiting: u64,
    /// Owners of such keys that cannot be reached, and so do not say what they have seen.
    pub reclaim_blocked_by: Vec<NodeId>,
    /// Nodes that must still report that they keep no hints for owners of the amnesiac partitions, before these can count
    /// again.
    pub waits_for: Vec<NodeId>,
    /// Nodes that have joined and are not in the layout, and whether they answer. They own nothing, and wait for a plan.
    pub joined: Vec<(NodeId, Opinion)>,
    /// The details of each node ([`Config::details`](crate::Config)).
    pub details: BTreeMap<NodeId, Bytes>,
    /// Every member.
    pub nodes: Vec<NodeStatus>,
}

impl Status {
    /// Whether any one node may be taken away now, with its disk, and everything that was acknowledged is left: all nodes
    /// answer, all copies are there and count, and nothing is on its way.
    #[must_use]
    pub fn is_well(&self) -> bool {
        let is_well = |node: &NodeStatus| {
            let counts = node.counts || planted!(WellTooSoon);
            node.answers
                && counts
                && !node.abstains
                && !node.keeps
                && !node.is_behind
                && !node.has_rival
                && !node.machine.is_mute
        };
        self.singles == 0 && self.moving == 0 && !self.lacks_owners && self.nodes.iter().all(is_well)
    }
}

/// What a node knows of one member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeStatus {
    /// Some of its groups that are too large.
    pub large_groups: Vec<gramme_wire::peer::Group>,
    pub id: NodeId,
    /// This node's opinion of it. It is always alive for itself.
    pub state: Opinion,
    /// How long it has been in this state, in microseconds.
    pub since: u64,
    /// How old the figures below are, in microseconds. `None` if it has never sent any.
    pub heard: Option<u64>,
    pub keys: u64,
    /// Bytes of its stored objects.
    pub bytes: u64,
    /// What its disk has room for.
    pub room: Room,
    /// Whether it has just reported, so that the fields up to `machine` are current. Ask for [`ClientRequest::Transfers`]
    /// first, which waits for all members.
    ///
    /// [`ClientRequest::Transfers`]: crate::ClientRequest::Transfers
    pub answers: bool,
    /// Whether it has data that belongs to others: hints, or partitions that it hands over.
    pub keeps: bool,
    /// Whether it has not compared its data with all others since one of them was away, or has lost data.
    pub is_behind: bool,
    /// Whether it is connected to a node of another history of the cluster.
    pub has_rival: bool,
    pub machine: Machine,
    /// Whether all its partitions count: none is amnesiac, or unproven since its start.
    pub counts: bool,
    /// Whether it may have lost a vote on the next layout, and takes no part in that decision.
    pub abstains: bool,
    /// By how many microseconds its clock is off, if that is far.
    pub clock_off: Option<u64>,
    /// Partitions that it owns.
    pub partitions: u32,
    /// The hints that the asked node keeps for it.
    pub hints: Backlog,
    /// The delivery of those hints, if under way: how many were delivered, and for how many microseconds it has run.
    pub handing_on: Option<(u64, u64)>,
    /// The exchange that is under way with it, if one is.
    pub exchange: Option<Exchange>,
}

/// The progress of a pass of the scrub.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Scrubbing {
    /// Partitions that are done.
    pub done: u64,
    /// All partitions of this pass.
    pub total: u64,
    /// For how many microseconds it has run.
    pub age: u64,
}

impl Scrubbing {
    /// The progress of two lanes together.
    pub fn and(self, other: Self) -> Self {
        let (done, total) = (self.done + other.done, self.total + other.total);
        Self { done, total, age: self.age.max(other.age) }
    }
}

/// The progress of an exchange with another replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Exchange {
    /// Partitions that differ and were not yet compared.
    pub partitions: u64,
    /// Leaves that differ and were not yet compared.
    pub leaves: u64,
    /// Keys that were repaired.
    pub keys: u64,
    /// For how many microseconds it has run.
    pub age: u64,
}

impl Exchange {
    /// The progress of two lanes together.
    pub fn and(self, other: Self) -> Self {
        Self {
            partitions: self.partitions + other.partitions,
            leaves: self.leaves + other.leaves,
            keys: self.keys + other.keys,
            age: self.age.max(other.age),
        }
    }
}

/// An amnesiac partition of this node, and where its missing data may still be.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Loss {
    pub partition: PartitionId,
    /// Keys that this node has of it.
    pub keys: u64,
    /// Other owners whose copies were not compared completely since.
    pub not_compared: Vec<NodeId>,
    /// Nodes that may keep hints for its owners.
    pub may_keep: Vec<NodeId>,
}

/// The hints for one node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Backlog {
    /// How many keys, and the sum of their digests.
    pub copies: Leaf,
    /// Bytes of their objects.
    pub bytes: u64,
}

impl Backlog {
    /// The hints of two lanes together.
    pub const fn and(mut self, other: Self) -> Self {
        self.copies.add(other.copies);
        Self { copies: self.copies, bytes: self.bytes + other.bytes }
    }
}

/// What the process knows of its machine, for the status.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Machine {
    /// Whether clients get no answers, though the replica works.
    pub is_mute: bool,
    /// How full the disk is, in percent.
    pub disk_used: u8,
}

/// ```text
/// u64 copies | u128 sum of their digests | u64 bytes
/// ```
impl Codec for Backlog {
    const MIN_SIZE: usize = LEAF + 8;

    fn encode_to(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.copies.to_bytes());
        self.bytes.encode_to(out);
    }

    fn parse(input: &mut Bytes) -> Result<Self, DecodeError> {
        if input.len() < LEAF {
            return Err(DecodeError::Truncated);
        }
        let copies = Leaf::from_bytes(&input.split_to(LEAF)).ok_or(DecodeError::Malformed)?;
        Ok(Self { copies, bytes: u64::parse(input)? })
    }
}

const LEAF: usize = 24;
