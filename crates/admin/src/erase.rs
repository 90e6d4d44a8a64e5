//! The response body of `/admin/erase`.

use serde::{Deserialize, Serialize};

/// The last erasure of deleted values on each selected member.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ErasureResponse {
    pub nodes: Vec<NodeErasure>,
}

/// The last erasure of one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeErasure {
    pub id: String,
    pub name: String,
    pub stage: ErasureStage,
    /// The progress within the stage.
    pub percent: u8,
    /// The reasons that deleted values may remain, each with its remedy.
    pub problems: Vec<String>,
}

/// The stage of a node's erasure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ErasureStage {
    /// No erasure was requested since the node started.
    Idle,
    /// The node waits until all members have delivered their earlier writes.
    CatchingUp,
    /// The node replaces the versions that hold hidden values.
    RewritingKeys,
    RewritingFiles,
    /// No file has a value that was deleted, overwritten or expired when the erasure started.
    Done,
    Failed,
    /// The node did not reply, so its stage is unknown.
    Unreachable,
}
