//! How a request can fail: what happened, and whether anything may have changed.

use std::fmt;

use gramme_object::Refusal;
use gramme_ring::NodeId;

use crate::ThresholdError;

/// Why one replica did not do its part.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Failure {
    /// It did not answer in time, or the connection broke after the request was sent. It may have done it.
    Silent,
    /// There is no connection to it, so it has done nothing.
    Down,
    /// It is overloaded and has done nothing. Busy is not down.
    Busy,
    /// It cannot read or write its disk.
    Disk,
    /// It takes no writes, because its disk is nearly full.
    WriteStopped,
    /// It may lack acknowledged writes, so its copy does not count.
    Amnesiac,
    /// It knows a later epoch of the partition.
    Stale,
    /// It does not own the partition.
    NotOwner,
    /// It refused the write: the stamp is too far ahead of its clock, or the writer's tenure is closed.
    Refused,
    /// It has started, and other members have not yet confirmed that its data is not outdated.
    Unproven,
    /// The object that it would have to store or send is too large.
    TooLarge,
    /// It runs a version that does not know the request.
    Unsupported,
    /// Its clock is far from the others'.
    Clock,
    /// It is a fallback, and its limit of hints for the owner is reached.
    HintsFull,
    /// It gave a reason that this version does not know.
    Other,
}

gramme_base::enums! {
    Failure {
        Silent = 0,
        Down = 1,
        Busy = 2,
        Disk = 3,
        WriteStopped = 4,
        Amnesiac = 5,
        Stale = 6,
        NotOwner = 7,
        Refused = 8,
        Unproven = 9,
        TooLarge = 10,
        Unsupported = 11,
        Clock = 12,
        HintsFull = 13,
        Other = 255,
    } | Other
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Silent => "silent",
            Self::Down => "down",
            Self::Busy => "busy",
            Self::Disk => "disk-error",
            Self::WriteStopped => "disk-full",
            Self::Amnesiac => "amnesiac",
            Self::Stale => "stale",
            Self::NotOwner => "not-owner",
            Self::Refused => "refused",
            Self::Unproven => "unproven",
            Self::TooLarge => "too-large",
            Self::Unsupported => "unsupported",
            Self::Clock => "clock-off",
            Self::HintsFull => "hints-full",
            Self::Other => "failed",
        })
    }
}

impl Failure {
    /// Whether a fallback may stand in for a replica after this failure. Not if the replica is busy, since more load does
    /// not help an overloaded cluster, and not if every other node would fail alike.
    #[must_use]
    pub const fn vacates(self) -> bool {
        match self {
            Self::Silent
            | Self::Down
            | Self::Disk
            | Self::WriteStopped
            | Self::Amnesiac
            | Self::Unproven
            | Self::Unsupported
            | Self::HintsFull
            | Self::Other => true,
            Self::Busy | Self::Stale | Self::NotOwner | Self::Refused | Self::TooLarge | Self::Clock => false,
        }
    }
}

/// Too few replicas answered.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Shortfall {
    /// How many were needed.
    pub needed: u8,
    /// Replicas that answered, and count.
    pub answered: Vec<NodeId>,
    /// Replicas that failed, and why. Replicas whose replies were outstanding are left out.
    pub failed: Vec<(NodeId, Failure)>,
}

gramme_base::structs! {
    Shortfall { needed: u8, answered: Vec<NodeId>, failed: Vec<(NodeId, Failure)> }
}

impl fmt::Display for Shortfall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // A request fails as soon as it must, while answers may be on their way.
        write!(f, "{} needed, and {} had answered by then", self.needed, self.answered.len())?;
        if self.answered.len() >= usize::from(self.needed) {
            write!(f, ", but in too few zones, or not durably enough")?;
        }
        for (node, failure) in &self.failed {
            write!(f, "; {node} {failure}")?;
        }
        Ok(())
    }
}

/// Tells the caller whether another node may succeed where this one failed, and whether it is safe to ask one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Blame {
    /// It has too much to do and did not begin.
    Busy,
    /// It failed, and nothing was changed. Another node may succeed.
    Unable,
    /// Too few replicas answered, and something may have been changed.
    Unsure,
    /// The request itself is at fault: every node would refuse it.
    Request,
}

/// Why a get has no answer. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum GetError {
    /// R or pr is out of range.
    #[error(transparent)]
    Threshold(#[from] ThresholdError),
    /// There is no such bucket type.
    #[error("there is no bucket type '{0}'")]
    UnknownType(String),
    /// The context to compare with is not one that this cluster gave out for this key.
    #[error(transparent)]
    Context(#[from] ContextError),
    /// Fewer replicas answered than needed. Try again, or ask for fewer.
    #[error("too few replicas answered in time: {0}")]
    Unavailable(Shortfall),
    /// No replica that could be reached in time has all that the session has read or written. Try again, or read
    /// without the session.
    #[error(
        "no replica that could be reached in time has all that the session has read or written; try again, or \
         read without the session"
    )]
    Behind,
    /// Since its start, the node has heard no other clock, or a single one far from its own. So it cannot tell whether a
    /// value of the key has expired. Ask another node.
    #[error(
        "the clocks of the nodes are far apart, and this one cannot tell whether the value has expired; ask another \
         node"
    )]
    Clock,
    /// This node has too much to do. Try again later, or another node.
    #[error("this node is overloaded and did not begin; try again later")]
    Busy,
    /// The request for a page names no group, or too many keys.
    #[error(
        "a page has 1 to 1,000 keys of one group: it needs a bucket of the type `grouped`, and a prefix with a /, such as ann/; \
         `after` is a whole key of that group"
    )]
    Page,
    /// The node gave a reason that this version does not know.
    #[error("the node refused for a reason that this version does not know")]
    Other,
}

/// Why a put is not acknowledged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PutError {
    /// W, pw or dw is out of range. Nothing was changed.
    #[error(transparent)]
    Threshold(#[from] ThresholdError),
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
    Refused(#[from] Refusal),
    /// The write depends on the present value, and too few replicas answered the read for it. Nothing was changed.
    #[error(
        "the write depends on the present value, and too few replicas answered in time: {0}; nothing was changed"
    )]
    Unread(Shortfall),
    /// The value is over the node's limit. Nothing was changed.
    #[error("the value is over the limit of {limit} bytes")]
    ValueTooLarge { limit: u64 },
    /// Fewer replicas acknowledged than needed. The write may still be stored somewhere, and be seen later.
    #[error("too few replicas acknowledged in time: {0}; the write may still be stored and seen later")]
    Unavailable(Shortfall),
    /// The write was forwarded to a replica, and no reply came. It may be stored and seen later.
    #[error("the write was handed to {0}, and no answer came; it may be stored and seen later")]
    Unknown(NodeId),
    /// No replica could be reached to coordinate the write. Nothing was changed.
    #[error("no replica could take the write: {0}; nothing was changed")]
    NoCoordinator(Shortfall),
    /// This node has too much to do. Nothing was changed.
    #[error("this node is overloaded and did not begin; try again later")]
    Busy,
    /// The coordinator's disk is nearly full. Nothing was changed.
    #[error("the node's disk is nearly full and it takes no writes; nothing was changed")]
    WriteStopped,
    /// The coordinator could not read what it holds of the key. Nothing was changed.
    #[error("the node could not read its disk; nothing was changed")]
    Disk,
    /// The coordinator's clock is far from the others', and the write goes by the clock: its bucket shows the last
    /// writer, or its value expires. Nothing was changed.
    #[error(
        "the node's clock is far from the other nodes', and this write goes by the clock: its bucket shows the last \
         writer, or its value expires; nothing was changed"
    )]
    Clock,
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
    Forged,
}

gramme_base::enums! {
    ContextError { Malformed = 0, Expired = 1, Forged = 2 } | Malformed
    GetError {
        Threshold(error) = 0,
        UnknownType(name) = 1,
        Unavailable(shortfall) = 2,
        Busy = 3,
        Context(error) = 4,
        Behind = 5,
        Clock = 6,
        Page = 7,
        Other = 255,
    } | Other
    PutError {
        Threshold(error) = 0,
        UnknownType(name) = 1,
        Context(error) = 2,
        Refused(refusal) = 3,
        Unavailable(shortfall) = 4,
        Unknown(node) = 5,
        NoCoordinator(shortfall) = 6,
        Busy = 7,
        WriteStopped = 8,
        Disk = 9,
        Unread(shortfall) = 10,
        ValueTooLarge { limit } = 11,
        RequestReused = 12,
        Content = 13,
        Clock = 14,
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
            Self::Forged => "context-forged",
        }
    }
}

impl GetError {
    /// Whose fault it is.
    #[must_use]
    pub const fn blame(&self) -> Blame {
        match self {
            Self::Busy => Blame::Busy,
            Self::Unavailable(_) | Self::Behind | Self::Clock | Self::Other => Blame::Unable,
            Self::Threshold(_) | Self::UnknownType(_) | Self::Context(_) | Self::Page => Blame::Request,
        }
    }

    /// A stable name, the same in every interface.
    #[must_use]
    pub const fn code(&self) -> &'static str {
        match self {
            Self::Threshold(_) => "bad-quorum",
            Self::UnknownType(_) => "unknown-bucket-type",
            Self::Context(error) => error.code(),
            Self::Unavailable(_) => "unavailable",
            Self::Page => "bad-page",
            Self::Behind => "session-behind",
            Self::Clock => "clock-off",
            Self::Busy => "busy",
            Self::Other => "failed",
        }
    }
}

impl From<GetError> for PutError {
    /// Converts the failure of a read that the put depends on.
    fn from(error: GetError) -> Self {
        match error {
            GetError::Threshold(error) => Self::Threshold(error),
            GetError::UnknownType(name) => Self::UnknownType(name),
            GetError::Context(error) => Self::Context(error),
            GetError::Unavailable(shortfall) => Self::Unread(shortfall),
            GetError::Clock => Self::Clock,
            GetError::Behind | GetError::Busy | GetError::Page | GetError::Other => Self::Busy,
        }
    }
}

impl PutError {
    /// Whose fault it is.
    #[must_use]
    pub const fn blame(&self) -> Blame {
        match self {
            Self::Busy => Blame::Busy,
            Self::NoCoordinator(_) | Self::Unread(_) | Self::WriteStopped | Self::Disk | Self::Clock => {
                Blame::Unable
            }
            Self::Unavailable(_) | Self::Unknown(_) | Self::Other => Blame::Unsure,
            Self::Threshold(_)
            | Self::UnknownType(_)
            | Self::Context(_)
            | Self::RequestReused
            | Self::Content
            | Self::Refused(_)
            | Self::ReadOnly
            | Self::ValueTooLarge { .. } => Blame::Request,
        }
    }

    /// A stable name, the same in every interface.
    #[must_use]
    pub const fn code(&self) -> &'static str {
        match self {
            Self::Threshold(_) => "bad-quorum",
            Self::UnknownType(_) => "unknown-bucket-type",
            Self::Context(error) => error.code(),
            Self::RequestReused => "request-reused",
            Self::Content => "bad-content",
            Self::Refused(refusal) => match refusal {
                Refusal::Unmet(_) => "precondition-failed",
                Refusal::Absent => "not-found",
                Refusal::Siblings(_) => "siblings",
                Refusal::ExpiresAtOnce => "expires-at-once",
                Refusal::TooManySiblings { .. } | Refusal::SiblingsTooLarge { .. } => "too-many-siblings",
                Refusal::Clock => "clock-off",
                Refusal::NoDataTypes | Refusal::TooManyCommands => "bad-operation",
                Refusal::TooLarge { .. } => "value-too-large",
            },
            Self::Unread(_) => "unavailable",
            Self::ValueTooLarge { .. } => "value-too-large",
            Self::Unavailable(_) => "unavailable",
            Self::Unknown(_) => "outcome-unknown",
            Self::NoCoordinator(_) => "no-coordinator",
            Self::Busy => "busy",
            Self::WriteStopped => "disk-full",
            Self::Disk => "disk-error",
            Self::Clock => "clock-off",
            Self::ReadOnly => "read-only",
            Self::Other => "failed",
        }
    }
}
