//! Status reports for a node and its view of the cluster.

use std::collections::BTreeMap;

use bytes::Bytes;
use gramme_base::{ClusterVersion, Codec, DecodeError, planted};
use gramme_gossip::MemberState;
use gramme_merkle::Leaf;
use gramme_quorum::Quorum;
use gramme_ring::{NodeId, PartitionId};
use gramme_wire::peer::{
    BuildState, Degradation, DiskPressure, IndexProgress, PendingRepair, Receiving, Traffic,
};

use crate::Scope;

/// The wall-clock time according to a node and its peers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClusterTime {
    Agreed {
        unix_ms: u64,
    },
    /// The node's clock is skewed, and no majority corrects it.
    Disputed {
        /// The earliest of the disputed times, in Unix milliseconds.
        earliest_ms: u64,
    },
}

/// The status of the cluster as seen by one node.
#[derive(Clone, Debug, PartialEq)]
pub struct ClusterStatus {
    /// Whether this node may still have rows of dropped indexes.
    pub is_cleaning_indexes: bool,
    pub node: NodeId,
    /// The sites by name, if the layout has any.
    pub sites: Vec<crate::SiteStatus>,
    /// The time of this status on the node's monotonic clock, in microseconds.
    pub monotonic_us: u64,
    /// The same time on the wall clock.
    pub time: ClusterTime,
    /// The replication factor N.
    pub replicas: u8,
    /// The N that the operator has set.
    pub wanted_replicas: u8,
    /// The number of partitions with fewer than N owners.
    pub partitions_below_n: usize,
    /// The read quorum R of the default bucket type.
    pub r: Quorum,
    /// The write quorum W of the default bucket type.
    pub w: Quorum,
    /// The version of the current cluster layout.
    pub layout: u64,
    /// The cluster version of the current layout.
    pub cluster_version: ClusterVersion,
    /// A digest of the bucket properties, equal on nodes with the same properties.
    pub properties: u64,
    /// A digest of the gossip membership records, equal on nodes with the same records.
    pub members: u64,
    /// The total number of partitions.
    pub partitions: u32,
    /// The number of partitions that are being transferred to new owners.
    pub transferring: usize,
    pub is_paused: bool,
    /// Whether some partitions have fewer than N owners because their replacement owners are not ready yet.
    pub is_under_replicated: bool,
    /// The number of partitions with only one owner. Canceled transfers can cause this with any N.
    pub single_owner_partitions: usize,
    /// Whether every partition has a quorum of reachable, quorum-eligible owners.
    pub has_quorums: bool,
    /// A bucket or bucket type that has a quorum above N, if any.
    pub excessive_quorum: Option<Box<Scope>>,
    /// The number of leaves in each partition's Merkle tree.
    pub leaves: u32,
    /// The number of this node's partitions that are recovering from data loss.
    pub recovering: u64,
    pub background: BackgroundStatus,
    /// The Unix time at which the last complete backup started, in milliseconds.
    pub last_backup_ms: Option<u64>,
    /// The age from which the last backup is overdue, in seconds.
    pub backup_max_age_secs: u64,
    /// The locations that are monitored separately, ordered by name.
    pub backup_locations: Vec<crate::LocationBackup>,
    /// The progress of the running scrub, if any.
    pub scrub: Option<ScrubProgress>,
    /// The number of keys that can be garbage-collected once every owner has seen their deletion or update.
    pub gc_pending: u64,
    /// The time by which garbage collection is behind its schedule, in microseconds.
    pub gc_lag_us: u64,
    /// The members that block tombstone GC because they are unreachable.
    pub gc_blocked_by: Vec<NodeId>,
    /// The nodes that this node is waiting for before its partitions can finish recovering from data loss.
    ///
    /// Each must report that it holds no hints for the owners of the recovering partitions before those
    /// partitions become quorum-eligible.
    pub recovery_blocked_by: Vec<NodeId>,
    /// The nodes that have joined but are not in the layout, with their member states. They own no partitions
    /// until a plan adds them.
    pub joined: Vec<(NodeId, MemberState)>,
    /// The gossip metadata of each node.
    pub metadata: BTreeMap<NodeId, Bytes>,
    /// The last gossip metadata of each removed node.
    pub removed_metadata: Vec<Bytes>,
    /// The secondary indexes, ordered by bucket and name.
    pub indexes: Vec<crate::IndexStatus>,
    /// The status of each member.
    pub nodes: Vec<NodeStatus>,
}

impl ClusterStatus {
    /// Returns `true` if any one node can be stopped or lose its disk without losing acknowledged writes.
    ///
    /// This requires that all nodes respond, that all replicas exist and are quorum-eligible, and that no
    /// transfer, handoff or repair is pending. An index that can be queried must also remain so without any one node.
    #[must_use]
    pub fn is_healthy(&self) -> bool {
        let is_healthy = |node: &NodeStatus| {
            let is_eligible = node.is_quorum_eligible || planted!(HealthyTooSoon);
            node.has_reported
                && is_eligible
                && !node.lost_acceptor_state
                && !node.has_pending_handoff
                && !node.has_unacknowledged_writes
                && !node.needs_anti_entropy
                && !node.sees_split_brain
                && !node.host.is_unresponsive
                && node.host.pending_repair.is_none()
                && !self.indexes.iter().any(|status| status.is_available && node.is_building(status.index.id))
        };
        self.single_owner_partitions == 0
            && self.transferring == 0
            && !self.is_under_replicated
            && self.nodes.iter().all(is_healthy)
    }
}

impl NodeStatus {
    /// Returns the member's report about the index with the ID `index`.
    #[must_use]
    pub fn index_progress(&self, index: u64) -> Option<&IndexProgress> {
        self.indexes.iter().find(|progress| progress.index == index)
    }

    /// Returns `true` if the member has reported that it has not finished, or not started, to build an index.
    #[must_use]
    pub fn is_building(&self, index: u64) -> bool {
        self.has_reported
            && self.index_progress(index).is_none_or(|progress| progress.state != BuildState::Ready)
    }
}

/// The status of one member as seen by the queried node.
#[derive(Clone, Debug, PartialEq)]
pub struct NodeStatus {
    /// A sample of the member's oversized key groups.
    pub large_groups: Vec<gramme_wire::peer::GroupSize>,
    /// A sample of the member's collections that approach the size limit.
    pub large_collections: Vec<gramme_wire::peer::CollectionSize>,
    /// The state of each secondary index that the member knows. Empty unless the member has reported.
    pub indexes: Vec<IndexProgress>,
    pub id: NodeId,
    /// The member's failure domain. Empty if the cluster has no zones.
    pub zone: String,
    pub site: String,
    /// The member's state, as seen by the queried node. A node always reports itself as alive.
    pub state: MemberState,
    /// The time for which the member has been in `state`, in microseconds.
    pub state_age_us: u64,
    /// The age of the heartbeat that supplied the following fields, in microseconds, or `None` if none has
    /// been received.
    pub heartbeat_age_us: Option<u64>,
    /// The highest cluster version that the member supports, or `None` before its first heartbeat.
    pub supported_version: Option<ClusterVersion>,
    pub keys: u64,
    /// The size of the member's stored objects, in bytes.
    pub bytes: u64,
    /// How low the member is on disk space.
    pub disk_pressure: DiskPressure,
    /// Whether the member has just sent a status report, so that its reported health fields are current.
    ///
    /// To refresh the reports, first send [`ClientRequest::Transfers`], which waits for all members.
    ///
    /// [`ClientRequest::Transfers`]: crate::ClientRequest::Transfers
    pub has_reported: bool,
    /// Whether the member holds hints or partitions that it must hand off to other nodes.
    pub has_pending_handoff: bool,
    /// A time on the queried node's monotonic clock, in microseconds. The member has delivered to their owners all writes
    /// that it held at that time.
    pub handoff_confirmed_us: u64,
    /// Whether the member has not completed anti-entropy with all its peers since one of them was down or
    /// lost data.
    pub needs_anti_entropy: bool,
    /// The members that this one has not reached for ten seconds.
    pub unreachable: Vec<NodeId>,
    /// Whether the member is connected to a node with a divergent layout history (split brain).
    pub sees_split_brain: bool,
    /// The reason that the member is chosen last, if it is much slower than its peers.
    pub degradation: Option<Degradation>,
    /// Whether any member has reported that this one is late in acknowledging its writes.
    pub has_unacknowledged_writes: bool,
    pub host: HostStatus,
    /// Whether all of the member's partitions count toward quorums, meaning that none is recovering or
    /// unverified.
    pub is_quorum_eligible: bool,
    /// Whether the member may have lost its Paxos vote on the next cluster layout, and therefore abstains
    /// from that vote.
    pub lost_acceptor_state: bool,
    /// The offset of the member's clock from the median in microseconds, or `None` if it has not been measured. It is
    /// positive if the clock is ahead, and excludes any part that network delay could explain.
    pub clock_offset_us: Option<i64>,
    /// The member's clock skew in microseconds, or `None` if the skew is within tolerance.
    pub clock_skew_us: Option<u64>,
    /// The number of partitions that the member owns.
    pub partitions: u32,
    /// The fraction of the keys whose routed puts the member coordinates.
    pub coordinator_share: f64,
    /// The hints that the queried node stores for the member.
    pub hints: HintBacklog,
    /// The progress of a running hinted handoff to the member: the number of hints delivered, and the elapsed
    /// microseconds.
    pub handoff: Option<(u64, u64)>,
    /// The progress of the running anti-entropy exchange with the member, if any.
    pub exchange: Option<ExchangeProgress>,
    /// The age of the oldest write that the queried node has coordinated or holds as a hint, and that the member may
    /// lack, in microseconds. The time for which the member was unreachable also counts. `None` from a restart or a data
    /// loss until anti-entropy has compared the two nodes.
    pub replication_lag_us: Option<u64>,
    /// The progress of the member's recovery and inbound transfers, if it has any and has reported.
    pub receiving: Option<Receiving>,
}

/// The progress of one scrub of a node's partitions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScrubProgress {
    /// The number of partitions that have been scrubbed.
    pub done: u64,
    /// The total number of partitions in this scrub.
    pub total: u64,
    /// The time since the scrub started, in microseconds.
    pub elapsed_us: u64,
}

impl ScrubProgress {
    /// Combines the scrub progress of two shards.
    pub fn merge(self, other: Self) -> Self {
        let done = self.done + other.done;
        let total = self.total + other.total;
        Self { done, total, elapsed_us: self.elapsed_us.max(other.elapsed_us) }
    }
}

/// The progress of an anti-entropy exchange with another replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExchangeProgress {
    /// The number of differing partitions that this anti-entropy exchange has yet to compare.
    pub partitions: u64,
    /// The number of differing Merkle leaves that remain to be compared.
    pub leaves: u64,
    /// The number of keys that this anti-entropy exchange has repaired so far.
    pub keys: u64,
    /// The time since the anti-entropy exchange started, in microseconds.
    pub elapsed_us: u64,
}

impl ExchangeProgress {
    /// Combines the anti-entropy exchange progress of two shards.
    pub fn merge(self, other: Self) -> Self {
        Self {
            partitions: self.partitions + other.partitions,
            leaves: self.leaves + other.leaves,
            keys: self.keys + other.keys,
            elapsed_us: self.elapsed_us.max(other.elapsed_us),
        }
    }
}

/// A partition that is recovering from data loss on this node, and the nodes that may still have the missing
/// data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecoveringPartition {
    pub partition: PartitionId,
    /// The number of keys that this node stores in the partition.
    pub keys: u64,
    /// The other owners with which no full sync has completed since the data loss.
    pub unsynced_owners: Vec<NodeId>,
    /// The nodes that may hold hints for the partition's owners.
    pub hint_holders: Vec<NodeId>,
}

/// A summary of the undelivered hints for one target node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HintBacklog {
    /// The number of hinted keys and the sum of their digests.
    pub summary: Leaf,
    /// The total size of the hinted objects, in bytes.
    pub bytes: u64,
}

impl HintBacklog {
    /// Combines the hint backlogs of two shards.
    pub const fn merge(mut self, other: Self) -> Self {
        self.summary.add(other.summary);
        Self { summary: self.summary, bytes: self.bytes + other.bytes }
    }
}

/// The rate limit for a node's background work, in bytes per second.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BackgroundStatus {
    pub rate: u64,
    pub max_rate: u64,
    /// The part of `rate` that each busy job has.
    pub shares: Vec<(crate::Job, u64)>,
}

/// Process-level and machine-level health of a node, for status reports.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HostStatus {
    /// Whether the node fails to respond to clients although its replica is running.
    pub is_unresponsive: bool,
    /// The disk usage in percent.
    pub disk_used_percent: u8,
    /// The free space on the disk, in bytes.
    pub disk_free_bytes: u64,
    /// What the repair of the store is waiting for, if it needs one.
    pub pending_repair: Option<PendingRepair>,
    /// The node's latest client requests, or `None` if it has just started.
    pub traffic: Option<Traffic>,
}

/// Encodes the summary of a node's undelivered hints in the following format:.
///
/// ```text
/// u64 hint count | u128 sum of digests | u64 bytes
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
