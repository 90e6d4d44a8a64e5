//! How a request can fail: what happened, and whether anything may have changed.

use std::fmt;

use gramme_object::MutationError;
use gramme_ring::NodeId;

use crate::QuorumError;

/// Why one replica did not do its part.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReplicaError {
    /// It did not answer in time, or the connection broke after the request was sent. It may have done it.
    Timeout,
    /// There is no connection to it, so it has done nothing.
    Down,
    /// It is overloaded and has done nothing. Busy is not down.
    Overloaded,
    /// It cannot read or write its disk.
    Disk,
    /// It takes no writes, because its disk is nearly full.
    DiskFull,
    /// It may lack acknowledged writes, so its copy does not count.
    Recovering,
    /// It knows a later epoch of the partition.
    StaleEpoch,
    /// It does not own the partition.
    NotOwner,
    /// It refused the write: the stamp is too far ahead of its clock, or the writer's tenure is closed.
    Rejected,
    /// It has started, and other members have not yet confirmed that its data is not outdated.
    Unverified,
    /// The object that it would have to store or send is too large.
    TooLarge,
    /// It runs a version that does not know the request.
    Unsupported,
    /// Its clock is far from the others'.
    ClockSkew,
    /// It is a fallback, and its limit of hints for the owner is reached.
    HintsFull,
    /// It gave a reason that this version does not know.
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
            Self::Other => "failed",
        })
    }
}

impl ReplicaError {
    /// Whether a fallback may stand in for a replica after this failure. Not if the replica is busy, since more load does
    /// not help an overloaded cluster, and not if every other node would fail alike.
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
            | Self::Rejected
            | Self::TooLarge
            | Self::ClockSkew => false,
        }
    }
}

/// Too few replicas answered.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct QuorumNotMet {
    /// How many were needed.
    pub required: u8,
    /// Replicas that answered, and count.
    pub responded: Vec<NodeId>,
    /// Replicas that failed, and why. Replicas whose replies were outstanding are left out.
    pub failed: Vec<(NodeId, ReplicaError)>,
}

gramme_base::structs! {
    QuorumNotMet { required: u8, responded: Vec<NodeId>, failed: Vec<(NodeId, ReplicaError)> }
}

impl fmt::Display for QuorumNotMet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // A request fails as soon as it must, while answers may be on their way.
        write!(f, "{} needed, and {} had answered by then", self.required, self.responded.len())?;
        if self.responded.len() >= usize::from(self.required) {
            write!(f, ", but in too few zones, or not durably enough")?;
        }
        for (node, error) in &self.failed {
            write!(f, "; {node} {error}")?;
        }
        Ok(())
    }
}

/// Tells the caller whether another node may succeed where this one failed, and whether it is safe to ask one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetryClass {
    /// It has too much to do and did not begin.
    Overloaded,
    /// It failed, and nothing was changed. Another node may succeed.
    Retryable,
    /// Too few replicas answered, and something may have been changed.
    Indeterminate,
    /// The request itself is at fault: every node would refuse it.
    InvalidRequest,
}

/// Why a get has no answer. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum GetError {
    /// R or pr is out of range.
    #[error(transparent)]
    InvalidQuorum(#[from] QuorumError),
    /// There is no such bucket type.
    #[error("there is no bucket type '{0}'")]
    UnknownType(String),
    /// The context to compare with is not one that this cluster gave out for this key.
    #[error(transparent)]
    Context(#[from] ContextError),
    /// Fewer replicas answered than needed. Try again, or ask for fewer.
    #[error("too few replicas answered in time: {0}")]
    Unavailable(QuorumNotMet),
    /// No replica that could be reached in time has all that the session has read or written. Try again, or read
    /// without the session.
    #[error(
        "no replica that could be reached in time has all that the session has read or written; try again, or \
         read without the session"
    )]
    SessionNotSatisfied,
    /// Since its start, the node has heard no other clock, or a single one far from its own. So it cannot tell whether a
    /// value of the key has expired. Ask another node.
    #[error(
        "the clocks of the nodes are far apart, and this one cannot tell whether the value has expired; ask another \
         node"
    )]
    ClockSkew,
    /// This node has too much to do. Try again later, or another node.
    #[error("this node is overloaded and did not begin; try again later")]
    Overloaded,
    /// The request for a page names no group, or too many keys.
    #[error(
        "a page has 1 to 1,000 keys of one group: it needs a bucket of the type `grouped`, and a prefix with a /, such as ann/; \
         `after` is a whole key of that group"
    )]
    InvalidRange,
    /// The node gave a reason that this version does not know.
    #[error("the node refused for a reason that this version does not know")]
    Other,
}

/// Why a put is not acknowledged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PutError {
    /// W, pw or dw is out of range. Nothing was changed.
    #[error(transparent)]
    InvalidQuorum(#[from] QuorumError),
    /// There is no such bucket type. Nothing was changed.
    #[error("there is no bucket type '{0}'")]
    UnknownType(String),
    /// The context is not one that this cluster gave out for this key. Nothing was changed.
    #[error(transparent)]
    Context(#[from] ContextError),
    /// This request's number was used before, for another key. Nothing was changed.
    #[error("this request's number was used before, for another key; nothing was changed")]
    RequestReused,
    /// The value with its headers is not well formed. Nothing was changed.
    #[error("the value with its headers is not well formed; nothing was changed")]
    Content,
    /// The write was decided on the key's present state, and refused. Nothing was changed.
    #[error(transparent)]
    Rejected(#[from] MutationError),
    /// The write depends on the present value, and too few replicas answered the read for it. Nothing was changed.
    #[error(
        "the write depends on the present value, and too few replicas answered in time: {0}; nothing was changed"
    )]
    ReadQuorumNotMet(QuorumNotMet),
    /// The value is over the node's limit. Nothing was changed.
    #[error("the value is over the limit of {limit} bytes")]
    ValueTooLarge { limit: u64 },
    /// Fewer replicas acknowledged than needed. The write may still be stored somewhere, and be seen later.
    #[error("too few replicas acknowledged in time: {0}; the write may still be stored and seen later")]
    Unavailable(QuorumNotMet),
    /// The write was forwarded to a replica, and no reply came. It may be stored and seen later.
    #[error("the write was handed to {0}, and no answer came; it may be stored and seen later")]
    OutcomeUnknown(NodeId),
    /// No replica could be reached to coordinate the write. Nothing was changed.
    #[error("no replica could take the write: {0}; nothing was changed")]
    NoCoordinator(QuorumNotMet),
    /// This node has too much to do. Nothing was changed.
    #[error("this node is overloaded and did not begin; try again later")]
    Overloaded,
    /// The coordinator's disk is nearly full. Nothing was changed.
    #[error("the node's disk is nearly full and it takes no writes; nothing was changed")]
    DiskFull,
    /// The coordinator could not read what it holds of the key. Nothing was changed.
    #[error("the node could not read its disk; nothing was changed")]
    Disk,
    /// The coordinator's clock is far from the others', and the write goes by the clock: its bucket shows the last
    /// writer, or its value expires. Nothing was changed.
    #[error(
        "the node's clock is far from the other nodes', and this write goes by the clock: its bucket shows the last \
         writer, or its value expires; nothing was changed"
    )]
    ClockSkew,
    /// The bucket's property `read_only` is set. Nothing was changed.
    #[error(
        "the bucket is read-only; nothing was changed. Its property `read_only` lets it be written again"
    )]
    ReadOnly,
    /// The node gave a reason that this version does not know. The write may be stored and seen later.
    #[error("the node refused for a reason that this version does not know; it may be stored and seen later")]
    Other,
}

/// Why a context is refused. A write with it would not have changed anything.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ContextError {
    /// Not a context at all.
    #[error("this is not a context that a read or write gave out")]
    Malformed,
    /// Sealed under a secret that is no longer known.
    #[error("the context was sealed under a secret that is no longer known; read again")]
    Expired,
    /// The seal does not fit the context and key.
    #[error("the context was not given out for this key")]
    InvalidSignature,
}

gramme_base::enums! {
    ContextError { Malformed = 0, Expired = 1, InvalidSignature = 2 } | Malformed
    GetError {
        InvalidQuorum(error) = 0,
        UnknownType(name) = 1,
        Unavailable(not_met) = 2,
        Overloaded = 3,
        Context(error) = 4,
        SessionNotSatisfied = 5,
        ClockSkew = 6,
        InvalidRange = 7,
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
        Other = 255,
    } | Other
}

impl ContextError {
    /// A stable name, the same in every interface.
    #[must_use]
    pub const fn code(&self) -> &'static str {
        match self {
            Self::Malformed => "context-malformed",
            Self::Expired => "context-expired",
            Self::InvalidSignature => "context-invalid",
        }
    }
}

impl GetError {
    /// Whose fault it is.
    #[must_use]
    pub const fn retry_class(&self) -> RetryClass {
        match self {
            Self::Overloaded => RetryClass::Overloaded,
            Self::Unavailable(_) | Self::SessionNotSatisfied | Self::ClockSkew | Self::Other => {
                RetryClass::Retryable
            }
            Self::InvalidQuorum(_) | Self::UnknownType(_) | Self::Context(_) | Self::InvalidRange => {
                RetryClass::InvalidRequest
            }
        }
    }

    /// A stable name, the same in every interface.
    #[must_use]
    pub const fn code(&self) -> &'static str {
        match self {
            Self::InvalidQuorum(_) => "bad-quorum",
            Self::UnknownType(_) => "unknown-bucket-type",
            Self::Context(error) => error.code(),
            Self::Unavailable(_) => "unavailable",
            Self::InvalidRange => "bad-range",
            Self::SessionNotSatisfied => "session-behind",
            Self::ClockSkew => "clock-skew",
            Self::Overloaded => "busy",
            Self::Other => "failed",
        }
    }
}

impl From<GetError> for PutError {
    /// Converts the failure of a read that the put depends on.
    fn from(error: GetError) -> Self {
        match error {
            GetError::InvalidQuorum(error) => Self::InvalidQuorum(error),
            GetError::UnknownType(name) => Self::UnknownType(name),
            GetError::Context(error) => Self::Context(error),
            GetError::Unavailable(not_met) => Self::ReadQuorumNotMet(not_met),
            GetError::ClockSkew => Self::ClockSkew,
            GetError::SessionNotSatisfied
            | GetError::Overloaded
            | GetError::InvalidRange
            | GetError::Other => Self::Overloaded,
        }
    }
}

impl PutError {
    /// Whose fault it is.
    #[must_use]
    pub const fn retry_class(&self) -> RetryClass {
        match self {
            Self::Overloaded => RetryClass::Overloaded,
            Self::NoCoordinator(_)
            | Self::ReadQuorumNotMet(_)
            | Self::DiskFull
            | Self::Disk
            | Self::ClockSkew => RetryClass::Retryable,
            Self::Unavailable(_) | Self::OutcomeUnknown(_) | Self::Other => RetryClass::Indeterminate,
            Self::InvalidQuorum(_)
            | Self::UnknownType(_)
            | Self::Context(_)
            | Self::RequestReused
            | Self::Content
            | Self::Rejected(_)
            | Self::ReadOnly
            | Self::ValueTooLarge { .. } => RetryClass::InvalidRequest,
        }
    }

    /// A stable name, the same in every interface.
    #[must_use]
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
                MutationError::NotCrdtBucket | MutationError::TooManyCommands => "bad-operation",
                MutationError::TooLarge { .. } => "value-too-large",
            },
            Self::ReadQuorumNotMet(_) => "unavailable",
            Self::ValueTooLarge { .. } => "value-too-large",
            Self::Unavailable(_) => "unavailable",
            Self::OutcomeUnknown(_) => "outcome-unknown",
            Self::NoCoordinator(_) => "no-coordinator",
            Self::Overloaded => "busy",
            Self::DiskFull => "disk-full",
            Self::Disk => "disk-error",
            Self::ClockSkew => "clock-skew",
            Self::ReadOnly => "read-only",
            Self::Other => "failed",
        }
    }
}
