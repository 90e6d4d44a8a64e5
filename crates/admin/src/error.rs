//! The JSON body of HTTP error responses.

use serde::{Deserialize, Serialize};

/// The body of an error response.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ErrorBody {
    #[serde(default)]
    pub detail: ErrorDetail,
    /// A stable error code, for example `not-found`.
    pub error: String,
    pub message: String,
}

/// Machine-readable details of an error. Fields that do not apply to the error are omitted.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ErrorDetail {
    /// Whether the write may have been stored despite the error.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub may_be_stored: Option<bool>,
    /// The number of replicas that the quorum requires.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub required: Option<u8>,
    /// The replicas that responded to a request that did not reach its quorum.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub responded: Option<Vec<String>>,
    /// The replicas that failed in a request that did not reach its quorum.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failed: Option<Vec<FailedReplica>>,
    /// The node that a failed write was forwarded to for coordination.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub coordinator: Option<String>,
    /// The nodes that did not acknowledge a change of bucket properties.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub missing: Option<Vec<String>>,
    /// The number of siblings of the key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub siblings: Option<u32>,
    /// The total size that the key's siblings would have had after the rejected write.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes: Option<u64>,
    /// The limit on a key's sibling count or size in bytes that the rejected request exceeded.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub limit: Option<u64>,
}

impl ErrorDetail {
    /// Creates the error details for a write that may have been stored despite the error.
    pub fn outcome_unknown() -> Self {
        Self { may_be_stored: Some(true), ..Self::default() }
    }

    /// Creates the details of an HTTP error response for a request that exceeded `limit`.
    pub fn with_limit(limit: u64) -> Self {
        Self { limit: Some(limit), ..Self::default() }
    }
}

/// A replica that failed, and the reason.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct FailedReplica {
    pub node: String,
    pub reason: String,
}
