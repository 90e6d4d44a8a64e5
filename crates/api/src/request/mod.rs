//! What clients request, and the responses.

mod objects;
mod ring;
mod status;

use bytes::Bytes;
use gramme_object::Key;
use gramme_quorum::{GetError, PutError};
use gramme_ring::{Layout, NodeId, PartitionId};

use crate::properties::{BucketProperties, PropertiesChange, PropertiesError, PropertiesPatch, Scope};

pub use objects::{
    ClientGet, ClientListKeys, ClientPut, Cursor, ExplainResult, ExportPage, GcBlocker, GetResult, KeysPage,
    LeafDigests, PutResult, RangeResult, ReplicaContent, ReplicaInfo,
};
pub use ring::MAX_PLAN_CHANGES;
pub use ring::{
    DataLossReport, PlanChange, PlanCommand, PlanError, PlanNode, PlanView, TransferNode, TransfersView,
};
pub use status::{
    ClusterStatus, ExchangeProgress, HintBacklog, HostStatus, NodeStatus, RecoveringPartition, ScrubProgress,
};

/// A client's request to this node.
#[derive(Clone, Debug)]
pub enum ClientRequest {
    /// Read a key.
    Get(ClientGet),
    /// Write or delete a key.
    Put(Box<ClientPut>),
    /// Read keys of a group with their values, in order.
    Range(Box<gramme_wire::client::RangeQuery>),
    /// A page of the keys of a bucket type, in the order of their hashes. Weak: one owner of each partition is asked.
    /// Costly: every row of the partition is read.
    ListKeys(ClientListKeys),
    /// Read the properties of a bucket or a type.
    Properties(Scope),
    /// Change the properties of a bucket or a type on every node.
    SetProperties {
        scope: Scope,
        change: PropertiesChange,
        /// How long the client waits, in milliseconds.
        timeout_ms: u32,
    },
    /// What each owner and possible fallback holds of a key.
    Explain {
        key: Key,
        /// How long to wait for others, in milliseconds.
        timeout_ms: u32,
    },
    /// The sum of each leaf of a partition's hash tree, as its owners have it.
    Leaves {
        partition: PartitionId,
        /// Whether one owner is enough, instead of a quorum.
        is_partial: bool,
        /// How long to wait for owners, in milliseconds.
        timeout_ms: u32,
    },
    /// The rows of a partition between two hashes, as its owners hold them. By default all rows.
    ExportRange {
        partition: PartitionId,
        first: Option<u64>,
        last: Option<u64>,
        /// Of the first hash, only the keys after this one.
        after: Option<Key>,
        /// Whether one owner is enough, instead of a quorum.
        is_partial: bool,
        /// How long to wait for owners, in milliseconds.
        timeout_ms: u32,
    },
    /// The properties that buckets and types set themselves.
    AllProperties,
    /// This node's status, and what it knows of the cluster.
    Status,
    /// What would be given up if an administrator accepted this node's losses.
    RecoveryStatus,
    /// An administrator accepts that data which only this node had is lost. The node's copies count again.
    AcceptDataLoss,
    /// A node has joined, and can be reached at these addresses.
    AddJoinedNode { node: NodeId, addresses: Vec<String> },
    /// Publish new details of this node ([`Config::metadata`](crate::Config)).
    SetMetadata(Bytes),
    /// Plan a change of members or owners, or commit one.
    Plan(PlanCommand),
    /// What would be given up if the cluster went on without these members.
    EstimateDataLoss(Vec<NodeId>),
    /// The layout, and where members can be reached.
    Ring,
    /// Pause copying to new owners, or resume it. The response is that of [`Self::Transfers`].
    PauseTransfers(bool),
    /// The progress of moving partitions. All members are asked, for half a second at most.
    Transfers,
}

impl ClientRequest {
    /// The kind of request.
    #[must_use]
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Get(_) => "Get",
            Self::Put(_) => "Put",
            Self::Range(_) => "Range",
            Self::ListKeys(_) => "ListKeys",
            Self::Properties(_) => "Properties",
            Self::SetProperties { .. } => "SetProperties",
            Self::Explain { .. } => "Explain",
            Self::Leaves { .. } => "Leaves",
            Self::ExportRange { .. } => "ExportRange",
            Self::AllProperties => "AllProperties",
            Self::Status => "Status",
            Self::RecoveryStatus => "RecoveryStatus",
            Self::AcceptDataLoss => "AcceptDataLoss",
            Self::AddJoinedNode { .. } => "AddJoinedNode",
            Self::SetMetadata(_) => "SetMetadata",
            Self::Plan(_) => "Plan",
            Self::EstimateDataLoss(_) => "EstimateDataLoss",
            Self::Ring => "Ring",
            Self::PauseTransfers(_) => "PauseTransfers",
            Self::Transfers => "Transfers",
        }
    }
}

/// The answer to a [`ClientRequest`].
#[derive(Clone, Debug)]
pub enum Response {
    Get(Result<GetResult, GetError>),
    Put(Result<PutResult, PutError>),
    Range(Result<RangeResult, GetError>),
    ListKeys(Result<KeysPage, GetError>),
    Properties(Result<BucketProperties, PropertiesError>),
    SetProperties(Result<(), PropertiesError>),
    Leaves(Result<LeafDigests, GetError>),
    ExportRange(Result<ExportPage, GetError>),
    AllProperties(Vec<(Scope, PropertiesPatch)>),
    Status(ClusterStatus),
    Explain(Result<ExplainResult, GetError>),
    /// The partitions that may lack data, including those whose loss was just accepted.
    RecoveryStatus(Vec<RecoveringPartition>),
    Accepted,
    /// The effects of the plan, after any command.
    Plan(Result<PlanView, PlanError>),
    EstimateDataLoss(Result<DataLossReport, PlanError>),
    Ring {
        layout: Box<Layout>,
        /// The addresses of each node that has joined, as far as known.
        addresses: Vec<(NodeId, Vec<String>)>,
    },
    Transfers(TransfersView),
}
