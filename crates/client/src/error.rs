//! Errors, and whether a failed write may have been stored.

use std::collections::BTreeSet;

use gramme_object::{CommandError, ContentError, KeyError};
use gramme_quorum::{GetError, PutError, RetryClass};

/// Why the client could not connect to a cluster.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    /// No node answered with a ring.
    #[error("no node answered: {0}")]
    Unreachable(String),
    /// No node is in the zone of [`Config::zone`](crate::Config::zone).
    #[error("no node is in the zone '{zone}': name one of {zones:?}, or none")]
    Zone { zone: String, zones: BTreeSet<String> },
}

/// Why a request failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The length of the bucket or key is invalid. Nothing was sent.
    #[error(transparent)]
    InvalidKey(#[from] KeyError),
    /// The headers are too long. Nothing was sent.
    #[error(transparent)]
    HeadersTooLarge(#[from] ContentError),
    /// No node could be reached. Nothing was sent.
    #[error("no node could be reached: {0}")]
    Unreachable(String),
    /// A read was sent, but no answer arrived in time.
    #[error("no answer arrived in time")]
    TimedOut,
    /// A write was sent, but no answer arrived in time. The write may be stored, now or later.
    #[error("no answer arrived in time; the write may be stored and seen later")]
    OutcomeUnknown,
    /// The cluster could not answer the read.
    #[error(transparent)]
    Get(#[from] GetError),
    /// The cluster did not acknowledge the write.
    #[error(transparent)]
    Put(#[from] PutError),
    /// The key holds something else than the request needs. Nothing was changed.
    #[error(transparent)]
    Command(#[from] CommandError),
    /// A value does not fit its type. Nothing was written.
    #[error("a value cannot be converted from or to JSON: {0}")]
    Json(#[from] serde_json::Error),
    /// A name or a value in a hash is not UTF-8.
    #[error("the hash holds something that is not text; `fields` reads it as bytes")]
    InvalidUtf8,
    /// A node sent an unexpected reply.
    #[error("a node sent an unexpected reply: {0}")]
    Protocol(String),
}

impl Error {
    /// Whether a write that failed with this error may still be stored and seen later.
    #[must_use]
    pub fn is_outcome_unknown(&self) -> bool {
        match self {
            Self::OutcomeUnknown | Self::Protocol(_) => true,
            Self::Put(error) => error.retry_class() == RetryClass::Indeterminate,
            Self::InvalidKey(_)
            | Self::HeadersTooLarge(_)
            | Self::Unreachable(_)
            | Self::TimedOut
            | Self::Get(_)
            | Self::Command(_)
            | Self::InvalidUtf8
            | Self::Json(_) => false,
        }
    }
}
