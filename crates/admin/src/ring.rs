//! Request and response bodies of `/admin/ring` and `/admin/transfers`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::status::{NodeState, ReceivingStatus};

/// The response to `GET /admin/ring`: the current cluster layout, with its members, replication factor and
/// partition counts.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RingResponse {
    pub generation: u32,
    pub version: u64,
    pub n: u8,
    /// The N that the cluster has with enough members. It exceeds `n` until members are added, or lost ones are replaced.
    pub wanted_n: u8,
    pub partitions: usize,
    pub partitions_transferring: usize,
    pub members: Vec<RingMember>,
    /// The stated replicas of each site. Empty if the layout has no sites.
    #[serde(default)]
    pub sites: BTreeMap<String, u8>,
    /// The nodes that have joined but are not part of the layout yet.
    pub unassigned_nodes: Vec<NodeAddresses>,
    /// The IDs of the nodes that were removed permanently.
    pub removed: Vec<String>,
}

/// A cluster member as listed by `GET /admin/ring`, with its zone, weight, addresses and partition count.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RingMember {
    pub id: String,
    pub zone: String,
    #[serde(default)]
    pub site: String,
    pub weight: u32,
    /// The member's addresses, or `None` if the responding node has not received them.
    pub addresses: Option<Vec<String>>,
    pub leaving: bool,
    /// The number of partitions that the member owns.
    pub partitions: usize,
}

/// A node and its addresses.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NodeAddresses {
    pub id: String,
    pub addresses: Vec<String>,
}

/// The generation and version that identify a layout.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct LayoutVersion {
    pub generation: u32,
    pub version: u64,
}

/// The body of `POST /admin/transfers`, which pauses or resumes partition transfers.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PauseRequest {
    pub paused: bool,
}

/// The body of `PUT /admin/transfers/limit`, which sets every node's rate limit for background work.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LimitRequest {
    pub mib_per_sec: u32,
}

/// The response to `GET` and `POST /admin/transfers`: the progress of partition transfers.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct TransfersResponse {
    pub layout: LayoutVersion,
    pub paused: bool,
    /// The rate limit for background work on every node, or `None` if each node's own setting applies.
    pub limit_mib_per_sec: Option<u32>,
    /// The number of partitions that are being copied to new owners.
    pub write_both_read_old: usize,
    /// The number of partitions that have been copied and are switching to their new owners.
    pub write_both_read_new: usize,
    /// Whether some partitions have fewer than N owners because their replacement owners are not ready yet.
    pub under_replicated: bool,
    pub nodes: Vec<NodeTransfers>,
}

/// The transfer progress of one node.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NodeTransfers {
    pub id: String,
    pub state: NodeState,
    /// Whether the node is being removed from the cluster.
    pub leaving: bool,
    /// Whether the node is much slower than its peers.
    pub degraded: bool,
    /// Whether the node reported its partition transfer progress for this request.
    pub responded: bool,
    /// Whether the node has persisted the current cluster layout.
    pub has_layout: bool,
    /// The number of partitions that are being transferred to the node.
    pub inbound: usize,
    /// The number of inbound partitions that the node has received completely.
    pub inbound_complete: usize,
    /// Whether the node stores data that it must still hand off to other nodes.
    pub pending_handoff: bool,
    /// The progress of the node's recovery and inbound transfers, if it has any and has reported.
    pub receiving: Option<ReceivingStatus>,
}
