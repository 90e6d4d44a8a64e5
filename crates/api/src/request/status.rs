//! The status of a node, and what it knows of its cluster.

use std::collections::BTreeMap;

use bytes::Bytes;
use gramme_base::{Codec, DecodeError, planted};
use gramme_gossip::MemberState;
use gramme_merkle::Leaf;
use gramme_quorum::Quorum;
use gramme_ring::{NodeId, PartitionId};
use gramme_wire::peer::DiskPressure;

/// What a node knows of its cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterStatus {
    pub node: NodeId,
    /// N.
    pub replicas: u8,
    /// R of the default bucket type.
    pub r: Quorum,
    /// W of the default bucket type.
    pub w: Quorum,
    /// The layout's version.
    pub layout: u64,
    /// A digest of the bucket properties, equal on nodes with the same properties.
    pub properties: u64,
    /// A digest of gossip's records of the members, equal on nodes with the same records.
    pub members: u64,
    /// How many partitions there are.
    pub partitions: u32,
    /// How many of them move to other owners, and whether an operator has paused that.
    pub transferring: usize,
    pub is_paused: bool,
    /// Whether some partitions have fewer owners than N, until others have taken their place.
    pub is_under_replicated: bool,
    /// How many partitions have one owner only. There may be some with any N, after transfers were cancelled.
    pub single_owner_partitions: usize,
    /// Whether a quorum of the owners of each partition can be reached and counts.
    pub has_quorums: bool,
    /// How many leaves each partition's hash tree has.
    pub leaves: u32,
    /// How many of this node's own partitions are amnesiac.
    pub recovering: u64,
    /// Bytes a second that background work may use now, and at most.
    pub background: (u64, u64),
    /// The progress of the scrub, if a pass is under way.
    pub scrub: Option<ScrubProgress>,
    /// Keys with something to reclaim once every owner has seen it.
    pub gc_pending: u64,
    /// Owners of such keys that cannot be reached, and so do not say what they have seen.
    pub gc_blocked_by: Vec<NodeId>,
    /// Nodes that must still report that they keep no hints for owners of the amnesiac partitions, before these can count
    /// again.
    pub recovery_blocked_by: Vec<NodeId>,
    /// Nodes that have joined and are not in the layout, and whether they answer. They own nothing, and wait for a plan.
    pub joined: Vec<(NodeId, MemberState)>,
    /// The details of each node ([`Config::metadata`](crate::Config)).
    pub metadata: BTreeMap<NodeId, Bytes>,
    /// Every member.
    pub nodes: Vec<NodeStatus>,
}

impl ClusterStatus {
    /// Whether any one node may be taken away now, with its disk, and everything that was acknowledged is left: all nodes
    /// answer, all copies are there and count, and nothing is on its way.
    #[must_use]
    pub fn is_healthy(&self) -> bool {
        let is_healthy = |node: &NodeStatus| {
            let is_eligible = node.is_quorum_eligible || planted!(HealthyTooSoon);
            node.has_reported
                && is_eligible
                && !node.lost_acceptor_state
                && !node.has_pending_handoff
                && !node.needs_anti_entropy
                && !node.sees_split_brain
                && !node.host.is_unresponsive
        };
        self.single_owner_partitions == 0
            && self.transferring == 0
            && !self.is_under_replicated
            && self.nodes.iter().all(is_healthy)
    }
}

/// What a node knows of one member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeStatus {
    /// Some of its groups that are too large.
    pub large_groups: Vec<gramme_wire::peer::GroupSize>,
    pub id: NodeId,
    /// This node's opinion of it. It is always alive for itself.
    pub state: MemberState,
    /// How long it has been in this state, in microseconds.
    pub state_age_us: u64,
    /// How old the figures below are, in microseconds. `None` if it has never sent any.
    pub heartbeat_age_us: Option<u64>,
    pub keys: u64,
    /// Bytes of its stored objects.
    pub bytes: u64,
    /// What its disk has room for.
    pub disk_pressure: DiskPressure,
    /// Whether it has just reported, so that the fields up to `machine` are current. Ask for [`ClientRequest::Transfers`]
    /// first, which waits for all members.
    ///
    /// [`ClientRequest::Transfers`]: crate::ClientRequest::Transfers
    pub has_reported: bool,
    /// Whether it has data that belongs to others: hints, or partitions that it hands over.
    pub has_pending_handoff: bool,
    /// Whether it has not compared its data with all others since one of them was away, or has lost data.
    pub needs_anti_entropy: bool,
    /// Whether it is connected to a node of another history of the cluster.
    pub sees_split_brain: bool,
    pub host: HostStatus,
    /// Whether all its partitions count: none is amnesiac, or unproven since its start.
    pub is_quorum_eligible: bool,
    /// Whether it may have lost a vote on the next layout, and takes no part in that decision.
    pub lost_acceptor_state: bool,
    /// By how many microseconds its clock is off, if that is far.
    pub clock_skew_us: Option<u64>,
    /// Partitions that it owns.
    pub partitions: u32,
    /// The hints that the asked node keeps for it.
    pub hints: HintBacklog,
    /// The delivery of those hints, if under way: how many were delivered, and for how many microseconds it has run.
    pub handoff: Option<(u64, u64)>,
    /// The exchange that is under way with it, if one is.
    pub exchange: Option<ExchangeProgress>,
}

/// The progress of a pass of the scrub.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScrubProgress {
    /// Partitions that are done.
    pub done: u64,
    /// All partitions of this pass.
    pub total: u64,
    /// For how many microseconds it has run.
    pub elapsed_us: u64,
}

impl ScrubProgress {
    /// The progress of two lanes together.
    pub fn merge(self, other: Self) -> Self {
        let (done, total) = (self.done + other.done, self.total + other.total);
        Self { done, total, elapsed_us: self.elapsed_us.max(other.elapsed_us) }
    }
}

/// The progress of an exchange with another replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExchangeProgress {
    /// Partitions that differ and were not yet compared.
    pub partitions: u64,
    /// Leaves that differ and were not yet compared.
    pub leaves: u64,
    /// Keys that were repaired.
    pub keys: u64,
    /// For how many microseconds it has run.
    pub elapsed_us: u64,
}

impl ExchangeProgress {
    /// The progress of two lanes together.
    pub fn merge(self, other: Self) -> Self {
        Self {
            partitions: self.partitions + other.partitions,
            leaves: self.leaves + other.leaves,
            keys: self.keys + other.keys,
            elapsed_us: self.elapsed_us.max(other.elapsed_us),
        }
    }
}

/// An amnesiac partition of this node, and where its missing data may still be.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecoveringPartition {
    pub partition: PartitionId,
    /// Keys that this node has of it.
    pub keys: u64,
    /// Other owners whose copies were not compared completely since.
    pub unsynced_owners: Vec<NodeId>,
    /// Nodes that may keep hints for its owners.
    pub hint_holders: Vec<NodeId>,
}

/// The hints for one node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HintBacklog {
    /// How many keys, and the sum of their digests.
    pub summary: Leaf,
    /// Bytes of their objects.
    pub bytes: u64,
}

impl HintBacklog {
    /// The hints of two lanes together.
    pub const fn merge(mut self, other: Self) -> Self {
        self.summary.add(other.summary);
        Self { summary: self.summary, bytes: self.bytes + other.bytes }
    }
}

/// What the process knows of its machine, for the status.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HostStatus {
    /// Whether clients get no answers, though the replica works.
    pub is_unresponsive: bool,
    /// How full the disk is, in percent.
    pub disk_used_percent: u8,
}

/// ```text
/// u64 copies | u128 sum of their digests | u64 bytes
/// ```
impl Codec for HintBacklog {
    const MIN_SIZE: usize = LEAF_BYTES + 8;

    fn encode_to(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.summary.to_bytes());
        self.bytes.encode_to(out);
    }

    fn decode_from(input: &mut Bytes) -> Result<Self, DecodeError> {
        if input.len() < LEAF_BYTES {
            return Err(DecodeError::Truncated);
        }
        let summary = Leaf::from_bytes(&input.split_to(LEAF_BYTES)).ok_or(DecodeError::Malformed)?;
        Ok(Self { summary, bytes: u64::decode_from(input)? })
    }
}

const LEAF_BYTES: usize = 24;
