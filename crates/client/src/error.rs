//! The client's error types, which indicate whether a failed write may have been stored.

use std::collections::BTreeSet;

use gramme_object::{CommandError, ContentError, KeyError, MutationError};
use gramme_quorum::{GetError, PutError, RetryClass};

/// Error returned when the client cannot connect to a cluster.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectError {
    /// The client could not connect because no seed node returned the cluster layout.
    #[error("no node responded: {0}")]
    Unreachable(String),
    /// The client's certificate has no role that may use the native protocol, or its name was revoked.
    #[error("permission denied: {0}")]
    Denied(String),
    /// The client could not connect because no node is in its configured zone.
    #[error("no node is in zone '{zone}'; use one of {zones:?}, or no zone")]
    Zone { zone: String, zones: BTreeSet<String> },
}

/// Error returned by a failed request.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The length of the bucket or key is invalid. Nothing was sent.
    #[error(transparent)]
    InvalidKey(#[from] KeyError),
    /// The headers to be stored with the value are too many or too long, or one has a reserved name. Nothing was sent.
    #[error(transparent)]
    InvalidHeaders(#[from] ContentError),
    /// No node could be reached. Nothing was sent.
    #[error("no node could be reached: {0}")]
    Unreachable(String),
    /// The role or the buckets in the client's certificate do not permit the request, or its name was revoked.
    /// Nothing was changed, and the request is not retried.
    #[error("permission denied: {0}; nothing was changed")]
    Denied(String),
    /// A read was sent, but timed out.
    #[error("the read timed out")]
    TimedOut,
    /// A write was sent, but no response arrived in time. The write may be stored and become visible
    /// later, but no node starts it after this error is returned.
    #[error("no response arrived in time; the write may still be stored and become visible later")]
    OutcomeUnknown,
    /// The cluster could not serve the read.
    #[error(transparent)]
    Get(#[from] GetError),
    /// The cluster did not acknowledge the write.
    #[error(transparent)]
    Put(#[from] PutError),
    /// A CRDT command cannot be applied to the key's value, for example because of its type. Nothing was
    /// changed.
    #[error(transparent)]
    Command(#[from] CommandError),
    /// A value cannot be serialized to or deserialized from JSON. Nothing was written.
    #[error("cannot convert a value to or from JSON: {0}")]
    Json(#[from] serde_json::Error),
    /// A field name or value in a hash is not valid UTF-8.
    #[error("the hash contains invalid UTF-8; use `fields` to read it as bytes")]
    InvalidUtf8,
    /// The request uses a feature of a later release than the node's. Nothing was changed.
    #[error("the node's release does not support this request; nothing was changed. Upgrade the cluster")]
    Unsupported,
    /// A node sent an unexpected reply.
    #[error("a node sent an unexpected reply: {0}")]
    Protocol(String),
}

impl Error {
    /// Returns `true` if a write was rejected because its condition, such as
    /// [`Put::if_absent`](crate::Put::if_absent), was not met. Nothing was changed.
    #[must_use]
    pub const fn is_condition_failed(&self) -> bool {
        matches!(self, Self::Put(PutError::Rejected(MutationError::PreconditionFailed(_))))
    }

    /// Returns `true` if a write that failed with this error may still be stored and become visible later.
    #[must_use]
    pub fn is_outcome_unknown(&self) -> bool {
        match self {
            Self::OutcomeUnknown | Self::Protocol(_) => true,
            Self::Put(error) => error.retry_class() == RetryClass::Indeterminate,
            Self::InvalidKey(_)
            | Self::InvalidHeaders(_)
            | Self::Unreachable(_)
            | Self::Denied(_)
            | Self::TimedOut
            | Self::Get(_)
            | Self::Command(_)
            | Self::InvalidUtf8
            | Self::Unsupported
            | Self::Json(_) => false,
        }
    }
}
