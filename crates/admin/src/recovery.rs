//! The response body of `/admin/accept-data-loss`.

use serde::{Deserialize, Serialize};

/// The partitions of a node that are recovering from data loss.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RecoveryStatus {
    /// The total number of recovering partitions.
    pub partitions: usize,
    pub groups: Vec<RecoveryGroup>,
    /// Whether the node has lost its list of users.
    pub users_lost: bool,
}

/// A group of partitions that are recovering from data loss and are waiting for the same nodes.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RecoveryGroup {
    pub partitions: Vec<String>,
    /// The number of keys that the node stores in this group of recovering partitions.
    pub keys: u64,
    /// The owners that the node has not synchronized with since the data loss.
    pub unsynced_owners: Vec<String>,
    /// The nodes that may store hints for these partitions.
    pub hint_holders: Vec<String>,
}
