//! Client requests to a node, and their responses.

mod index;
mod lock;
mod objects;
mod ring;
mod site;
mod status;
mod watch;

use bytes::Bytes;
use gramme_object::Key;
use gramme_quorum::{GetError, PutError};
use gramme_ring::{Layout, NodeId, PartitionId};

use crate::properties::{BucketProperties, PropertiesChange, PropertiesError, PropertiesPatch, Scope};

pub use index::{INDEXES, IndexItem, IndexResult, IndexStatus};
pub use lock::{ClientLock, ClientUnlock, LockGrant, LockPurpose, Snapshot, Validity};
pub use objects::{
    ClientGet, ClientListKeys, ClientPut, Cursor, ExplainResult, ExportPage, GcBlocker, GetResult, KeysPage,
    LeafDigests, PutResult, RangeResult, ReplicaContent, ReplicaInfo,
};
pub use ring::{
    DataLossReport, PlanChange, PlanCommand, PlanError, PlanNode, PlanView, TransferNode, TransfersView,
};
pub use ring::{MAX_PLAN_CHANGES, SiteError};
pub use site::{GuaranteeChange, GuaranteeEffect, SiteStatus, SiteSummary};
pub use status::{
    BackgroundStatus, ClusterStatus, ClusterTime, ExchangeProgress, HintBacklog, HostStatus, NodeStatus,
    RecoveringPartition, ScrubProgress,
};
pub use watch::{ClientWatch, MAX_WAIT_MS};

/// A client's request to this node.
#[derive(Clone, Debug)]
pub enum ClientRequest {
    /// Reads a key.
    Get(ClientGet),
    /// Writes or deletes a key.
    Put(Box<ClientPut>),
    /// Locks keys for a command, transaction or pipeline.
    Lock(ClientLock),
    /// Releases locked keys. The response is [`Response::Accepted`].
    Unlock(ClientUnlock),
    /// Reads a range of keys and their values, in key order, from a key group.
    Range(Box<gramme_wire::client::RangeQuery>),
    /// Reads a key or a page of a key group once it has changed.
    Watch(Box<ClientWatch>),
    /// Lists one page of the keys of a bucket or bucket type, in hash order.
    ListKeys(ClientListKeys),
    /// Reads one page of the items of a secondary index.
    IndexQuery(Box<gramme_index::Query>),
    /// Reads the properties of a bucket or bucket type.
    Properties(Scope),
    /// Changes the properties of a bucket or bucket type on every node.
    SetProperties {
        scope: Scope,
        change: PropertiesChange,
        /// The request timeout in milliseconds.
        timeout_ms: u32,
    },
    /// Reads the state of a key on each owner and potential fallback, for diagnostics.
    Explain {
        key: Key,
        /// The timeout for responses from other nodes, in milliseconds.
        timeout_ms: u32,
    },
    /// Reads the digest of each Merkle leaf of a partition from the partition's owners.
    Leaves {
        partition: PartitionId,
        sources: ExportSources,
        /// The timeout for responses from owners, in milliseconds.
        timeout_ms: u32,
    },
    /// Reads the rows of a partition between two hashes from its owners. The default range is the whole
    /// partition.
    ExportRange {
        partition: PartitionId,
        first: Option<u64>,
        last: Option<u64>,
        /// The key after which the export starts, among the keys with the hash `first`.
        after: Option<Key>,
        sources: ExportSources,
        /// The timeout for responses from owners, in milliseconds.
        timeout_ms: u32,
    },
    /// Reads the property overrides of all buckets and bucket types.
    AllProperties,
    /// Reads this node's status and its view of the cluster.
    Status,
    /// Lists this node's recovering partitions, which may lose data if an administrator accepts data loss.
    RecoveryStatus,
    /// Accepts the loss of data that only this node had, which makes its replicas quorum-eligible again.
    AcceptDataLoss,
    /// Records that a node has joined the cluster and is reachable at the given addresses.
    AddJoinedNode { node: NodeId, addresses: Vec<String> },
    /// Publishes new gossip metadata for this node.
    SetMetadata(Bytes),
    /// Stages, shows, commits or discards a plan that changes the cluster's members or partition owners.
    Plan(PlanCommand),
    /// Estimates the data loss from force-removing the given members.
    EstimateDataLoss(Vec<NodeId>),
    /// Reads the cluster layout and the addresses of the members.
    Ring,
    /// Pauses (`true`) or resumes (`false`) partition transfers. The response is the same as for
    /// [`Self::Transfers`].
    PauseTransfers(bool),
    /// Reads the progress of partition transfers. Queries all members, with a timeout of half a second.
    Transfers,
}

impl ClientRequest {
    /// Returns `true` if the request is a get or put by the holder of a lock.
    #[must_use]
    pub fn has_ticket(&self) -> bool {
        matches!(self, Self::Get(get) if get.ticket.is_some())
            || matches!(self, Self::Put(put) if put.order.ticket().is_some())
    }

    /// Returns the name of the request's variant.
    #[must_use]
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Get(_) => "Get",
            Self::Put(_) => "Put",
            Self::Lock(_) => "Lock",
            Self::Unlock(_) => "Unlock",
            Self::Range(_) => "Range",
            Self::Watch(_) => "Watch",
            Self::ListKeys(_) => "ListKeys",
            Self::IndexQuery(_) => "IndexQuery",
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

/// A node's response to a client request, with one variant for each kind of result.
#[derive(Clone, Debug)]
pub enum Response {
    Get(Result<GetResult, GetError>),
    Put(Result<PutResult, PutError>),
    Lock(Result<LockGrant, PutError>),
    Range(Result<RangeResult, GetError>),
    ListKeys(Result<KeysPage, GetError>),
    IndexQuery(Result<IndexResult, GetError>),
    Properties(Result<BucketProperties, PropertiesError>),
    SetProperties(Result<(), PropertiesError>),
    Leaves(Result<LeafDigests, GetError>),
    ExportRange(Result<ExportPage, GetError>),
    AllProperties(Vec<(Scope, PropertiesPatch)>),
    Status(Box<ClusterStatus>),
    Explain(Result<ExplainResult, GetError>),
    /// The partitions that may lack data, including any whose data loss was just accepted.
    RecoveryStatus(Vec<RecoveringPartition>),
    Accepted,
    /// The staged cluster layout changes and their effects, returned for every plan command.
    Plan(Result<PlanView, PlanError>),
    EstimateDataLoss(Result<DataLossReport, PlanError>),
    Ring {
        layout: Box<Layout>,
        /// The known addresses of each node that has joined.
        addresses: Vec<(NodeId, Vec<String>)>,
    },
    Transfers(TransfersView),
}

impl Response {
    /// Adds the names of the nodes that an error refers to. Errors of plans keep IDs, which the admin API expects.
    pub fn name_nodes(&mut self, name_of: impl Fn(NodeId) -> Option<String>) {
        match self {
            Self::Get(Err(error))
            | Self::Range(Err(error))
            | Self::ListKeys(Err(error))
            | Self::IndexQuery(Err(error))
            | Self::Leaves(Err(error))
            | Self::ExportRange(Err(error))
            | Self::Explain(Err(error)) => error.name_nodes(name_of),
            Self::Put(Err(error)) | Self::Lock(Err(error)) => error.name_nodes(name_of),
            Self::SetProperties(Err(PropertiesError::Unacknowledged { missing })) => {
                for node in missing.iter_mut() {
                    node.name = name_of(node.id);
                }
            }
            _ => {}
        }
    }
}

/// The owners whose responses a backup or export waits for. The response lists the owners that are missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExportSources {
    /// All reachable owners, and at least a quorum.
    All,
    /// The reachable owners that are not degraded, and at least a quorum.
    Healthy,
    /// The reachable owners that are not degraded, and at least one owner.
    Partial,
    /// Only the nearest usable owner. The requester must check the rows against digests on which all owners agree.
    Nearest,
}
