//! The record of a node, and how to merge two versions of it.
//!
//! If the last writer won, clocks would have to agree, and a late message could undo newer changes. So each field is merged
//! in a way that does not depend on the order: the earliest time of joining, the earliest removal, and the latest profile.
//! Only the node itself numbers its profiles (section 4.8 of the Dynamo paper; the incarnations are those of SWIM).

use bytes::Bytes;
use gramme_base::Codec;
use gramme_ring::NodeId;

/// The maximum number of a node's addresses.
pub const MAX_ADDRESSES: usize = 8;
/// The maximum length of an address in bytes.
pub const MAX_ADDRESS_BYTES: usize = 256;
/// The maximum length of a node's details in bytes.
pub const MAX_METADATA_BYTES: usize = 1_024;

/// An upper limit for the size of a record, and of other messages that cannot be split.
pub(crate) const MAX_RECORD_BYTES: usize = MAX_ADDRESSES * (MAX_ADDRESS_BYTES + 4) + MAX_METADATA_BYTES + 128;

/// A current or former member of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberRecord {
    pub node: NodeId,
    /// When the node became a member, in microseconds since 1970, by the clock of the node that admitted it.
    pub joined: u64,
    /// When the node was removed. A removed node never comes back; the machine would have to join with a new id.
    pub removed: Option<u64>,
    /// What the node says about itself.
    pub metadata: NodeMetadata,
}

/// What a node says about itself. Only the node itself creates new versions.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct NodeMetadata {
    /// The number of the node's start. Later starts have higher numbers.
    pub incarnation: u64,
    /// Counts the changes within a start.
    pub revision: u32,
    /// The addresses where other nodes reach the node.
    pub addresses: Vec<String>,
    /// Additional information in the application's own format. Members pass it on even if they do not understand it, so
    /// later versions can add information here.
    pub user_data: Bytes,
}

gramme_base::structs! {
    MemberRecord { node: NodeId, joined: u64, removed: Option<u64>, metadata: NodeMetadata }
    NodeMetadata { incarnation: u64, revision: u32, addresses: Vec<String>, user_data: Bytes }
}

impl MemberRecord {
    /// The record of a new member, which has not published anything itself yet.
    #[must_use]
    pub fn joined(node: NodeId, at: u64, addresses: Vec<String>) -> Self {
        let metadata = NodeMetadata { addresses, ..NodeMetadata::default() };
        Self { node, joined: at, removed: None, metadata }
    }

    /// Whether the node is currently a member.
    #[must_use]
    pub const fn is_member(&self) -> bool {
        self.removed.is_none()
    }

    /// Whether the record is within the size limits.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        let NodeMetadata { addresses, user_data, .. } = &self.metadata;
        // The node must be able to publish with a higher number.
        self.metadata.incarnation < u64::MAX
            && addresses.len() <= MAX_ADDRESSES
            && addresses.iter().all(|address| address.len() <= MAX_ADDRESS_BYTES)
            && user_data.len() <= MAX_METADATA_BYTES
    }

    /// Merges another version of this record. Returns whether that changed anything.
    pub(crate) fn merge(&mut self, other: &Self) -> bool {
        let joined = self.joined.min(other.joined);
        let removed = match (self.removed, other.removed) {
            (Some(one), Some(two)) => Some(one.min(two)),
            (one, two) => one.or(two),
        };
        // If two profiles have the same number, two processes have the same identity. All members choose the same profile.
        let is_later = other.metadata > self.metadata;
        let is_changed = is_later || (joined, removed) != (self.joined, self.removed);
        (self.joined, self.removed) = (joined, removed);
        if is_later {
            self.metadata = other.metadata.clone();
            self.detach();
        }
        is_changed
    }

    /// Copies the details, so that the record does not keep the whole message in memory.
    pub(crate) fn detach(&mut self) {
        self.metadata.user_data = Bytes::copy_from_slice(&self.metadata.user_data);
    }

    /// A hash of the record.
    pub(crate) fn hash(&self) -> u64 {
        let hash = blake3::hash(&self.to_bytes());
        hash.as_bytes().first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes))
    }
}
