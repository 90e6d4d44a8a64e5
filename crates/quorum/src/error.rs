//! Error types for gets and puts, which report the cause and whether anything may have changed.

use std::fmt;

use gramme_base::{ClusterVersion, NodeId};
use gramme_object::MutationError;

use crate::QuorumError;

/// The reason that one replica failed to serve a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum ReplicaError {
    /// The replica did not respond in time, or the connection broke after sending. The request may have been
    /// executed.
    Timeout,
    /// There is no connection to the replica, so the request was not executed.
    Down,
    /// The replica is overloaded and did not execute the request. It is not considered down.
    Overloaded,
    /// The replica cannot read or write its disk.
    Disk,
    /// The replica rejects writes because its disk is nearly full.
    DiskFull,
    /// The replica may lack acknowledged writes, so it does not count toward quorums.
    Recovering,
    /// The replica did not serve the request because it knows a newer partition epoch than the request.
    StaleEpoch,
    /// The replica does not own the partition.
    NotOwner,
    /// The replica rejected the write because its timestamp is too far in the future or its actor is retired.
    Rejected,
    /// The replica has restarted, and other members have not yet verified that its data was not rolled back.
    Unverified,
    /// The object is too large for the replica to store or send.
    TooLarge,
    /// The replica runs a version that does not support the request.
    Unsupported,
    /// The replica's clock is skewed relative to the other nodes.
    ClockSkew,
    /// The replica is a fallback node and has reached its limit on hinted writes stored for the unavailable
    /// owner.
    HintsFull,
    /// The owner did not start the write, because the key is changing its coordinator.
    NotCoordinator,
    /// The replica has not finished building the secondary index, or has not received its definition.
    IndexBuilding,
    /// The replica returned an error that this version does not recognize.
    Other,
}

gramme_base::enums! {
    ReplicaError {
        Timeout = 0,
        Down = 1,
        Overloaded = 2,
        Disk = 3,
        DiskFull = 4,
        Recovering = 5,
        StaleEpoch = 6,
        NotOwner = 7,
        Rejected = 8,
        Unverified = 9,
        TooLarge = 10,
        Unsupported = 11,
        ClockSkew = 12,
        HintsFull = 13,
        NotCoordinator = 14,
        IndexBuilding = 15,
        Other = 255,
    } | Other
}

impl fmt::Display for ReplicaError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Timeout => "timeout",
            Self::Down => "down",
            Self::Overloaded => "busy",
            Self::Disk => "disk-error",
            Self::DiskFull => "disk-full",
            Self::Recovering => "recovering",
            Self::StaleEpoch => "stale-epoch",
            Self::NotOwner => "not-owner",
            Self::Rejected => "rejected",
            Self::Unverified => "unverified",
            Self::TooLarge => "too-large",
            Self::Unsupported => "unsupported",
            Self::ClockSkew => "clock-skew",
            Self::HintsFull => "hints-full",
            Self::NotCoordinator => "not-coordinator",
            Self::IndexBuilding => "index-building",
            Self::Other => "failed",
        })
    }
}

impl ReplicaError {
    /// Returns `true` if a fallback may replace a replica that failed with this error.
    ///
    /// Overload does not qualify, because more requests do not help an overloaded cluster. Neither do errors
    /// that every other node would also return.
    #[must_use]
    pub const fn allows_fallback(self) -> bool {
        match self {
            Self::Timeout
            | Self::Down
            | Self::Disk
            | Self::DiskFull
            | Self::Recovering
            | Self::Unverified
            | Self::Unsupported
            | Self::HintsFull
            | Self::Other => true,
            Self::Overloaded
            | Self::StaleEpoch
            | Self::NotOwner
            | Self::NotCoordinator
            | Self::IndexBuilding
            | Self::Rejected
            | Self::TooLarge
            | Self::ClockSkew => false,
        }
    }
}

/// A node that an error refers to. It is displayed by its name, or by its ID if the name is not known.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NamedNode {
    pub id: NodeId,
    /// The node's name. The node that responds to the client adds it.
    pub name: Option<String>,
}

impl From<NodeId> for NamedNode {
    fn from(id: NodeId) -> Self {
        Self { id, name: None }
    }
}

impl fmt::Display for NamedNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.name {
            Some(name) => f.write_str(name),
            None => write!(f, "{}", self.id),
        }
    }
}

/// Details of a request that did not reach its quorum.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct QuorumNotMet {
    /// The number of replica responses that the request needed to reach its quorum.
    pub required: u8,
    /// The replicas whose responses counted toward the quorum of a request that failed to reach it.
    pub responded: Vec<NodeId>,
    /// The replicas that failed, with their errors. Replicas with pending replies are not listed.
    pub failed: Vec<(NodeId, ReplicaError)>,
    /// The names of the failed replicas. The node that responds to the client adds them.
    pub names: Vec<NamedNode>,
}

gramme_base::structs! {
    NamedNode { id: NodeId, name: Option<String> }
    QuorumNotMet { required: u8, responded: Vec<NodeId>, failed: Vec<(NodeId, ReplicaError)>, names: Vec<NamedNode> }
}

impl QuorumNotMet {
    /// Creates the details of a failed request, without the names of the replicas.
    #[must_use]
    pub const fn new(required: u8, responded: Vec<NodeId>, failed: Vec<(NodeId, ReplicaError)>) -> Self {
        Self { required, responded, failed, names: Vec::new() }
    }

    fn name_nodes(&mut self, name_of: impl Fn(NodeId) -> Option<String>) {
        self.names = self.failed.iter().map(|&(id, _)| NamedNode { id, name: name_of(id) }).collect();
    }
}

impl fmt::Display for QuorumNotMet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // A request fails as soon as success is impossible, so responses may still be in flight.
        write!(f, "{} required, {} responded", self.required, self.responded.len())?;
        if self.responded.len() >= usize::from(self.required) {
            write!(f, ", but the requirement for primaries, zones, sites or durability was not met")?;
        }
        for (node, error) in &self.failed {
            match self.names.iter().find(|named| named.id == *node) {
                Some(named) => write!(f, "; {named} {error}")?,
                None => write!(f, "; {node} {error}")?,
            }
        }
        Ok(())
    }
}

/// The reason that an operation on a strict key, or on one that is becoming strict, failed, other than too few responses of
/// the owners.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Interruption {
    /// Two owners acted as the key's proposer.
    #[error("another node ran operations on the key's partition at the same time")]
    Conflict,
    /// The operation's own scripts, or others on its key, did not finish before its deadline.
    #[error("the request timed out while scripts on the key were running or waiting to run")]
    Scripts,
    /// The operation's result depends on a write that did not reach a majority before the deadline.
    #[error("the request timed out while another write of the key was waiting for a majority of the owners")]
    OtherWrite,
    /// The proposer itself failed.
    #[error("the key's proposer could not continue ({0})")]
    Proposer(ReplicaError),
    /// A change of the database's `strict_keys` is making the name strict or plain.
    #[error("a change of `strict_keys` is making this name strict or plain")]
    PatternChange,
    /// A transaction has lost its lock on the key.
    #[error("a node failed or was overloaded while the command held a lock on the key")]
    Lock,
    /// The node reported a reason that this version does not recognize.
    #[error("the operation was interrupted")]
    Other,
}

gramme_base::enums! {
    Interruption { Conflict = 0, Scripts = 1, OtherWrite = 2, Proposer(failure) = 3, PatternChange = 4, Lock = 5, Other = 255 } | Other
}

/// The retry category of an error: whether another node may succeed, and whether retrying is safe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetryClass {
    /// The node is overloaded and did not start the request.
    Overloaded,
    /// The request failed and nothing was changed. Another node may succeed.
    Retryable,
    /// The outcome is unknown: too few replicas responded, and the write may have been applied.
    Indeterminate,
    /// The request is invalid, and every node would reject it.
    InvalidRequest,
}

/// Error returned by a failed get. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum GetError {
    /// The read's quorum setting (`r`, or `pr` for primary replicas) is out of range.
    #[error(transparent)]
    InvalidQuorum(#[from] QuorumError),
    /// The bucket type does not exist.
    #[error("unknown bucket type '{0}'")]
    UnknownType(String),
    /// A causal context in the read request was not issued by this cluster for this key.
    #[error(transparent)]
    Context(#[from] ContextError),
    /// Too few replicas responded. Retry, or use a smaller quorum.
    #[error("too few replicas responded in time: {0}")]
    Unavailable(QuorumNotMet),
    /// The read failed because no replica that responded in time has all versions that the client's session
    /// has read or written. Retry, or read without the session.
    #[error(
        "no replica that responded in time has all versions that the session has read or written; \
         retry, or read without the session"
    )]
    SessionNotSatisfied,
    /// The node cannot determine whether a value has expired, because its clock may be skewed relative to the
    /// other nodes. Retry on another node.
    ///
    /// Since it started, the node has observed either no other clock, or only one that is skewed relative to
    /// its own.
    #[error(
        "cannot determine whether the value has expired because of clock skew between nodes; retry on \
         another node"
    )]
    ClockSkew,
    /// The node is overloaded. Retry later or on another node.
    #[error("this node is overloaded and did not start the request; try again later")]
    Overloaded,
    /// The range query is invalid because its prefix does not name a key group, or it requests too many keys.
    #[error(
        "invalid range query: it requires a bucket of type `grouped`, a prefix that contains a / (such \
         as alice/) and a limit of 1 to 1,000 keys; `after` must be a complete key in the same group"
    )]
    InvalidRange,
    /// The read of a strict key was interrupted. Retry.
    #[error("{0}; try again")]
    Interrupted(Interruption),
    /// The bucket has no secondary index with this name.
    #[error("the bucket has no index named '{0}'; `gramme index list` shows all indexes")]
    UnknownIndex(String),
    /// Too few nodes can answer an index query, and at least one of them is still building the index. Retry later.
    #[error("the index is still being built: {0}; try again later. `gramme index list` shows the progress")]
    IndexBuilding(QuorumNotMet),
    /// An index query does not fit the definition of its index, for the given reason.
    #[error("invalid index query: {0}")]
    InvalidQuery(String),
    /// The cursor of an index query is not from the current index with that name.
    #[error("the cursor is from another index, or from one that was dropped; start again without `after`")]
    StaleCursor,
    /// The key has the type `redis`, but its name refers to a strict key.
    #[error("the name matches the database's `strict_keys`. Read it in the bucket type `strict`")]
    KeyIsStrict,
    /// The node returned an error that this version does not recognize.
    #[error("the node returned an error that this version does not recognize")]
    Other,
}

/// Error returned by a put that was not acknowledged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PutError {
    /// The write's quorum setting (`w`, `pw` for primary replicas or `dw` for durable ones) is out of range.
    /// Nothing was changed.
    #[error(transparent)]
    InvalidQuorum(#[from] QuorumError),
    /// The bucket type does not exist. Nothing was changed.
    #[error("unknown bucket type '{0}'")]
    UnknownType(String),
    /// The write's causal context was not issued by this cluster for this key. Nothing was changed.
    #[error(transparent)]
    Context(#[from] ContextError),
    /// The request ID was already used for a different key. Nothing was changed.
    #[error("the request ID was already used for a different key; nothing was changed")]
    RequestReused,
    /// The value or its headers are malformed. Nothing was changed.
    #[error("malformed value or headers; nothing was changed")]
    Content,
    /// The write was evaluated against the key's current state and rejected. Nothing was changed.
    #[error(transparent)]
    Rejected(#[from] MutationError),
    /// The write depends on the current value, and reading that value did not reach a quorum. Nothing was
    /// changed.
    #[error(
        "the write depends on the current value, but too few replicas responded in time: {0}; nothing \
         was changed"
    )]
    ReadQuorumNotMet(QuorumNotMet),
    /// The value exceeds the node's size limit. Nothing was changed.
    #[error("the value exceeds the limit of {limit} bytes (max_value_bytes); nothing was changed")]
    ValueTooLarge { limit: u64 },
    /// Too few replicas acknowledged the write. It may still be stored and become visible later.
    #[error(
        "too few replicas acknowledged in time: {0}; the write may still be stored and become visible later"
    )]
    Unavailable(QuorumNotMet),
    /// The write's coordinator did not confirm it in time. It may still be stored and become visible later.
    #[error(
        "the write's coordinator, {0}, did not confirm it in time; it may still be stored and become visible later"
    )]
    OutcomeUnknown(NamedNode),
    /// No replica could be reached to coordinate the write. Nothing was changed.
    #[error("no replica could coordinate the write: {0}; nothing was changed")]
    NoCoordinator(QuorumNotMet),
    /// The node is overloaded. Nothing was changed.
    #[error("this node is overloaded and did not start the request; try again later")]
    Overloaded,
    /// The node to which the write was forwarded is overloaded. Nothing was changed.
    #[error("the write's coordinator, {0}, is overloaded and did not start the request; try again later")]
    CoordinatorOverloaded(NamedNode),
    /// The coordinator's disk is nearly full. Nothing was changed.
    #[error("the node's disk is nearly full, so it rejects writes; nothing was changed")]
    DiskFull,
    /// The coordinator could not read the key's state from its disk. Nothing was changed.
    #[error("the node could not read from its disk; nothing was changed")]
    Disk,
    /// The coordinator's clock is skewed, and the write depends on the clock. Nothing was changed.
    ///
    /// This applies to last-write-wins buckets and to values that expire.
    #[error(
        "the node's clock is skewed relative to the other nodes, and this write depends on the clock \
         (last-write-wins bucket or expiring value); nothing was changed"
    )]
    ClockSkew,
    /// The bucket's `read_only` property is set. Nothing was changed.
    #[error(
        "the bucket is read-only; nothing was changed. Set its `read_only` property to false to allow writes"
    )]
    ReadOnly,
    /// The write depends on the current value, and reading that value failed for a reason that no other
    /// variant describes. Nothing was changed.
    #[error("the write depends on the current value, which could not be read: {0}; nothing was changed")]
    ReadFailed(GetError),
    /// The write uses a feature of a later release than the node's. Nothing was changed.
    #[error("the write uses a feature that this node's release does not support; nothing was changed")]
    Unsupported,
    /// The write uses a feature of this cluster version, which is not enabled yet. Nothing was changed.
    #[error(
        "the write needs cluster version {0}; nothing was changed. Upgrade all nodes, then run `gramme plan \
         upgrade`"
    )]
    NeedsUpgrade(ClusterVersion),
    /// The key is in a Redis database whose `strict_keys` match its name, but not in the type `strict`. Nothing was
    /// changed.
    #[error(
        "the name matches the database's `strict_keys`, so Redis clients would not see this key; nothing was \
         changed. Write it in the bucket type `strict`"
    )]
    KeyIsStrict,
    /// An operation on a strict key was interrupted before it wrote anything. Nothing was changed.
    #[error("{0}; nothing was changed. Try again")]
    Interrupted(Interruption),
    /// An operation on a strict key was interrupted after it had sent its write, which may take effect.
    #[error("{0}; the write may have taken effect, or still may. Read the key to find out")]
    Unconfirmed(Interruption),
    /// The write updates a value from before the coordinator's restart, and no other owner has confirmed that the
    /// coordinator's data directory is current. Nothing was changed.
    #[error(
        "the node has reached no other owner since it restarted, and this write could spread outdated data \
         if its data directory is an old copy; nothing was changed. Overwrite the key, wait for another \
         owner, or accept the risk by starting the node with `--set allow_provisional_updates=true`"
    )]
    UnverifiedValue,
    /// The node returned an error that this version does not recognize. The write may still be stored.
    #[error(
        "the node returned an error that this version does not recognize; the write may still be stored \
         and become visible later"
    )]
    Other,
}

/// Error returned if a client's causal context is rejected. A write with such a context changes nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ContextError {
    /// The bytes that the client sent are not a valid causal context.
    #[error("malformed context; use a context that a read or write returned")]
    Malformed,
    /// The client's causal context was signed with a secret that the cluster no longer has.
    #[error("the context was signed with a key that this cluster no longer has; read the key again")]
    Expired,
    /// The signature on the client's causal context does not match that context and the requested key.
    #[error("the context was not issued for this key")]
    InvalidSignature,
    /// The client's causal context has a valid signature, but a format that this node does not know.
    #[error("the context was written by a newer version of Gramme; read the key again")]
    Newer,
}

gramme_base::enums! {
    ContextError { Malformed = 0, Expired = 1, InvalidSignature = 2, Newer = 3 } | Malformed
    GetError {
        InvalidQuorum(error) = 0,
        UnknownType(name) = 1,
        Unavailable(not_met) = 2,
        Overloaded = 3,
        Context(error) = 4,
        SessionNotSatisfied = 5,
        ClockSkew = 6,
        InvalidRange = 7,
        Interrupted(reason) = 8,
        UnknownIndex(name) = 9,
        IndexBuilding(not_met) = 10,
        InvalidQuery(reason) = 11,
        StaleCursor = 12,
        KeyIsStrict = 13,
        Other = 255,
    } | Other
    PutError {
        InvalidQuorum(error) = 0,
        UnknownType(name) = 1,
        Context(error) = 2,
        Rejected(rejection) = 3,
        Unavailable(not_met) = 4,
        OutcomeUnknown(node) = 5,
        NoCoordinator(not_met) = 6,
        Overloaded = 7,
        DiskFull = 8,
        Disk = 9,
        ReadQuorumNotMet(not_met) = 10,
        ValueTooLarge { limit } = 11,
        RequestReused = 12,
        Content = 13,
        ClockSkew = 14,
        ReadOnly = 15,
        ReadFailed(error) = 16,
        Unsupported = 17,
        NeedsUpgrade(version) = 18,
        KeyIsStrict = 19,
        Interrupted(reason) = 20,
        Unconfirmed(reason) = 21,
        CoordinatorOverloaded(node) = 22,
        UnverifiedValue = 23,
        Other = 255,
    } | Other
}

impl ContextError {
    /// Returns the stable error code, which is the same in every client interface.
    #[must_use]
    pub const fn code(&self) -> &'static str {
        match self {
            Self::Malformed => "context-malformed",
            Self::Expired => "context-expired",
            Self::InvalidSignature => "context-invalid",
            Self::Newer => "context-newer",
        }
    }
}

impl GetError {
    /// Adds the names of the nodes that the error refers to.
    pub fn name_nodes(&mut self, name_of: impl Fn(NodeId) -> Option<String>) {
        if let Self::Unavailable(not_met) | Self::IndexBuilding(not_met) = self {
            not_met.name_nodes(name_of);
        }
    }

    /// Returns `true` if the read failed only because this node or the replicas were overloaded, so that it is
    /// likely to succeed a moment later.
    #[must_use]
    pub fn is_overload(&self) -> bool {
        if let Self::Unavailable(QuorumNotMet { failed, .. }) = self {
            return !failed.is_empty() && failed.iter().all(|(_, error)| *error == ReplicaError::Overloaded);
        }
        *self == Self::Overloaded
    }

    /// Returns the error's retry category, which indicates whether another node may succeed.
    #[must_use]
    pub const fn retry_class(&self) -> RetryClass {
        match self {
            Self::Overloaded => RetryClass::Overloaded,
            Self::Unavailable(_)
            | Self::Interrupted(_)
            | Self::IndexBuilding(_)
            | Self::SessionNotSatisfied
            | Self::ClockSkew
            | Self::Other => RetryClass::Retryable,
            Self::InvalidQuorum(_)
            | Self::UnknownType(_)
            | Self::Context(_)
            | Self::InvalidRange
            | Self::UnknownIndex(_)
            | Self::InvalidQuery(_)
            | Self::StaleCursor
            | Self::KeyIsStrict => RetryClass::InvalidRequest,
        }
    }

    /// Returns the stable error code, which is the same in every client interface.
    #[must_use]
    pub const fn code(&self) -> &'static str {
        match self {
            Self::InvalidQuorum(_) => "bad-quorum",
            Self::UnknownType(_) => "unknown-bucket-type",
            Self::Context(error) => error.code(),
            Self::Unavailable(_) | Self::Interrupted(_) => "unavailable",
            Self::InvalidRange => "bad-range",
            Self::UnknownIndex(_) => "unknown-index",
            Self::IndexBuilding(_) => "index-building",
            Self::InvalidQuery(_) => "bad-query",
            Self::StaleCursor => "stale-cursor",
            Self::KeyIsStrict => "key-is-strict",
            Self::SessionNotSatisfied => "session-behind",
            Self::ClockSkew => "clock-skew",
            Self::Overloaded => "busy",
            Self::Other => "failed",
        }
    }
}

impl From<GetError> for PutError {
    /// Converts the error of a read that a put depends on into a put error.
    fn from(error: GetError) -> Self {
        match error {
            GetError::InvalidQuorum(error) => Self::InvalidQuorum(error),
            GetError::UnknownType(name) => Self::UnknownType(name),
            GetError::Context(error) => Self::Context(error),
            GetError::Unavailable(not_met) => Self::ReadQuorumNotMet(not_met),
            GetError::Interrupted(reason) => Self::Interrupted(reason),
            GetError::ClockSkew => Self::ClockSkew,
            GetError::KeyIsStrict => Self::KeyIsStrict,
            GetError::Overloaded => Self::Overloaded,
            GetError::SessionNotSatisfied
            | GetError::InvalidRange
            | GetError::UnknownIndex(_)
            | GetError::IndexBuilding(_)
            | GetError::InvalidQuery(_)
            | GetError::StaleCursor
            | GetError::Other => Self::ReadFailed(error),
        }
    }
}

impl PutError {
    /// Adds the names of the nodes that the error refers to.
    pub fn name_nodes(&mut self, name_of: impl Fn(NodeId) -> Option<String>) {
        match self {
            Self::ReadQuorumNotMet(not_met) | Self::Unavailable(not_met) | Self::NoCoordinator(not_met) => {
                not_met.name_nodes(name_of);
            }
            Self::OutcomeUnknown(node) | Self::CoordinatorOverloaded(node) => node.name = name_of(node.id),
            Self::ReadFailed(error) => error.name_nodes(name_of),
            _ => {}
        }
    }

    /// Returns the error's retry category, which indicates whether another node may succeed and a retry is
    /// safe.
    #[must_use]
    pub const fn retry_class(&self) -> RetryClass {
        match self {
            Self::Overloaded | Self::CoordinatorOverloaded(_) => RetryClass::Overloaded,
            Self::NoCoordinator(_)
            | Self::ReadQuorumNotMet(_)
            | Self::Interrupted(_)
            | Self::DiskFull
            | Self::Disk
            | Self::UnverifiedValue
            | Self::ClockSkew => RetryClass::Retryable,
            Self::ReadFailed(error) => error.retry_class(),
            Self::Unavailable(_) | Self::OutcomeUnknown(_) | Self::Unconfirmed(_) | Self::Other => {
                RetryClass::Indeterminate
            }
            Self::InvalidQuorum(_)
            | Self::UnknownType(_)
            | Self::Context(_)
            | Self::RequestReused
            | Self::Content
            | Self::Rejected(_)
            | Self::ReadOnly
            | Self::KeyIsStrict
            | Self::Unsupported
            | Self::NeedsUpgrade(_)
            | Self::ValueTooLarge { .. } => RetryClass::InvalidRequest,
        }
    }

    /// Returns the stable error code, which is the same in every client interface.
    #[must_use]
    #[warn(clippy::wildcard_enum_match_arm)]
    pub const fn code(&self) -> &'static str {
        match self {
            Self::InvalidQuorum(_) => "bad-quorum",
            Self::UnknownType(_) => "unknown-bucket-type",
            Self::Context(error) => error.code(),
            Self::RequestReused => "request-reused",
            Self::Content => "bad-content",
            Self::Rejected(rejection) => match rejection {
                MutationError::PreconditionFailed(_) => "precondition-failed",
                MutationError::NotFound => "not-found",
                MutationError::HasSiblings(_) => "has-siblings",
                MutationError::ExpiryInPast => "expiry-in-past",
                MutationError::TooManySiblings { .. } | MutationError::SiblingsTooLarge { .. } => {
                    "too-many-siblings"
                }
                MutationError::ClockSkew => "clock-skew",
                MutationError::NotCrdtBucket
                | MutationError::TooManyCommands
                | MutationError::ScriptTimeout { .. } => "bad-operation",
                MutationError::TooLarge { .. } | MutationError::RepliesTooLarge { .. } => "value-too-large",
                _ => "bad-operation",
            },
            Self::ReadQuorumNotMet(_) | Self::Interrupted(_) => "unavailable",
            Self::ValueTooLarge { .. } => "value-too-large",
            Self::Unavailable(_) => "unavailable",
            Self::OutcomeUnknown(_) | Self::Unconfirmed(_) => "outcome-unknown",
            Self::NoCoordinator(_) => "no-coordinator",
            Self::Overloaded | Self::CoordinatorOverloaded(_) => "busy",
            Self::DiskFull => "disk-full",
            Self::Disk => "disk-error",
            Self::ClockSkew => "clock-skew",
            Self::UnverifiedValue => "unverified-value",
            Self::ReadOnly => "read-only",
            Self::KeyIsStrict => "key-is-strict",
            Self::Unsupported => "unsupported",
            Self::NeedsUpgrade(_) => "needs-upgrade",
            Self::ReadFailed(error) => error.code(),
            Self::Other => "failed",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_show_known_names_after_encoding() {
        use gramme_base::Codec;
        let failed = vec![(NodeId(1), ReplicaError::Down), (NodeId(2), ReplicaError::Timeout)];
        for (mut error, expected) in [
            (
                PutError::Unavailable(QuorumNotMet::new(2, Vec::new(), failed)),
                "; n1 down; 0000000000000002 timeout",
            ),
            (PutError::OutcomeUnknown(NodeId(1).into()), "coordinator, n1,"),
        ] {
            error.name_nodes(|node| (node == NodeId(1)).then(|| "n1".to_owned()));
            let text = PutError::decode_exact(error.to_bytes()).expect("a valid encoding").to_string();
            assert!(text.contains(expected), "{text}");
        }
    }

    #[test]
    fn failed_read_of_put_keeps_its_code_and_retry_class() {
        for read in
            [GetError::SessionNotSatisfied, GetError::InvalidRange, GetError::Other, GetError::Overloaded]
        {
            let put = PutError::from(read.clone());
            assert_eq!((put.code(), put.retry_class()), (read.code(), read.retry_class()));
        }
    }
}
