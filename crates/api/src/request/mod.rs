//! What clients request, and the responses.

mod objects;
mod ring;
mod status;

use bytes::Bytes;
use gramme_object::Key;
use gramme_quorum::{GetError, PutError};
use gramme_ring::{Layout, NodeId, PartitionId};

use crate::properties::{Properties, PropertiesChange, PropertiesError, PropertiesPatch, Scope};

pub use objects::{
    Blocked, ClientGet, ClientKeys, ClientPut, Cursor, Excerpt, Explained, Found, Held, Holder, Items,
    KeysPage, LeafSums, Stored,
};
pub use ring::MOST;
pub use ring::{
    Forfeits, PlanChange, PlanCommand, PlanError, PlanNode, PlanView, TransferNode, TransfersView,
};
pub use status::{Backlog, Exchange, Loss, Machine, NodeStatus, Scrubbing, Status};

/// A client's request to this node.
#[derive(Clone, Debug)]
pub enum ClientRequest {
    /// Read a key.
    Get(ClientGet),
    /// Write or delete a key.
    Put(Box<ClientPut>),
    /// Read keys of a group with their values, in order.
    Page(Box<gramme_wire::client::Page>),
    /// A page of the keys of a bucket type, in the order of their hashes. Weak: one owner of each partition is asked.
    /// Costly: every row of the partition is read.
    Keys(ClientKeys),
    /// Read the properties of a bucket or a type.
    Properties(Scope),
    /// Change the properties of a bucket or a type on every node.
    SetProperties {
        scope: Scope,
        change: PropertiesChange,
        /// How long the client waits, in milliseconds.
        timeout: u32,
    },
    /// What each owner and possible fallback holds of a key.
    Explain {
        key: Key,
        /// How long to wait for others, in milliseconds.
        timeout: u32,
    },
    /// The sum of each leaf of a partition's hash tree, as its owners have it.
    Leaves {
        partition: PartitionId,
        /// Whether one owner is enough, instead of a quorum.
        is_partial: bool,
        /// How long to wait for owners, in milliseconds.
        timeout: u32,
    },
    /// The rows of a partition between two hashes, as its owners hold them. By default all rows.
    Excerpt {
        partition: PartitionId,
        first: Option<u64>,
        last: Option<u64>,
        /// Of the first hash, only the keys after this one.
        after: Option<Key>,
        /// Whether one owner is enough, instead of a quorum.
        is_partial: bool,
        /// How long to wait for owners, in milliseconds.
        timeout: u32,
    },
    /// The properties that buckets and types set themselves.
    AllProperties,
    /// This node's status, and what it knows of the cluster.
    Status,
    /// What would be given up if an administrator accepted this node's losses.
    Losses,
    /// An administrator accepts that data which only this node had is lost. The node's copies count again.
    AcceptLoss,
    /// A node has joined, and can be reached at these addresses.
    Admit { node: NodeId, addresses: Vec<String> },
    /// Publish new details of this node ([`Config::details`](crate::Config)).
    Describe(Bytes),
    /// Plan a change of members or owners, or commit one.
    Plan(PlanCommand),
    /// What would be given up if the cluster went on without these members.
    Forfeits(Vec<NodeId>),
    /// The layout, and where members can be reached.
    Ring,
    /// Pause copying to new owners, or resume it. The response is that of [`Self::Transfers`].
    HoldTransfers(bool),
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
            Self::Page(_) => "Page",
            Self::Keys(_) => "Keys",
            Self::Properties(_) => "Properties",
            Self::SetProperties { .. } => "SetProperties",
            Self::Explain { .. } => "Explain",
            Self::Leaves { .. } => "Leaves",
            Self::Excerpt { .. } => "Excerpt",
            Self::AllProperties => "AllProperties",
            Self::Status => "Status",
            Self::Losses => "Losses",
            Self::AcceptLoss => "AcceptLoss",
            Self::Admit { .. } => "Admit",
            Self::Describe(_) => "Describe",
            Self::Plan(_) => "Plan",
            Self::Forfeits(_) => "Forfeits",
            Self::Ring => "Ring",
            Self::HoldTransfers(_) => "HoldTransfers",
            Self::Transfers => "Transfers",
        }
    }
}

/// The answer to a [`ClientRequest`].
#[derive(Clone, Debug)]
pub enum Response {
    Get(Result<Found, GetError>),
    Put(Result<Stored, PutError>),
    Page(Result<Items, GetError>),
    Keys(Result<KeysPage, GetError>),
    Properties(Result<Properties, PropertiesError>),
    SetProperties(Result<(), PropertiesError>),
    Leaves(Result<LeafSums, GetError>),
    Excerpt(Result<Excerpt, GetError>),
    AllProperties(Vec<(Scope, PropertiesPatch)>),
    Status(Status),
    Explained(Result<Explained, GetError>),
    /// The partitions that may lack data, including those whose loss was just accepted.
    Losses(Vec<Loss>),
    Admitted,
    /// The effects of the plan, after any command.
    Plan(Result<PlanView, PlanError>),
    Forfeits(Result<Forfeits, PlanError>),
    Ring {
        layout: Box<Layout>,
        /// The addresses of each node that has joined, as far as known.
        addresses: Vec<(NodeId, Vec<String>)>,
    },
    Transfers(TransfersView),
}
