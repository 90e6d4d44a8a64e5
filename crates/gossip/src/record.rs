//! Member records and their merge rules.
//!
//! Last-write-wins would require synchronized clocks, and a delayed message could undo newer changes.
//! Instead, each field has an order-independent merge: the earliest join time, the earliest removal and the
//! latest metadata win. Only the node itself assigns version numbers to its metadata (section 4.8 of the
//! Dynamo paper; incarnation numbers are from SWIM).

use bytes::Bytes;
use gramme_base::{Codec, NodeId};

/// The maximum number of addresses per node.
pub const MAX_ADDRESSES: usize = 8;
/// The maximum length of an address in bytes.
pub const MAX_ADDRESS_BYTES: usize = 256;
/// The maximum length of a node's application metadata in bytes.
pub const MAX_METADATA_BYTES: usize = 1_024;

/// An upper bound on the size of a gossip member record, and of other gossip messages that cannot be split,
/// in bytes.
pub(crate) const MAX_RECORD_BYTES: usize = MAX_ADDRESSES * (MAX_ADDRESS_BYTES + 4) + MAX_METADATA_BYTES + 128;

/// The gossiped record of a current or former cluster member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberRecord {
    pub node: NodeId,
    /// The time at which the node joined, as Unix time in microseconds on the clock of the node that admitted
    /// it.
    pub joined: u64,
    /// The time at which the node was removed from the cluster, if it was removed. Removal is permanent; the
    /// machine can rejoin only with a new ID.
    pub removed: Option<u64>,
    /// The addresses and application metadata that the node published.
    pub metadata: NodeMetadata,
}

/// The versioned addresses and application metadata that a node publishes. Only the node itself creates new
/// versions.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct NodeMetadata {
    /// The incarnation number of the node, which increases with each restart.
    pub incarnation: u64,
    /// The number of times that a node has changed its gossip metadata within its current incarnation.
    pub revision: u32,
    /// The addresses at which other nodes reach the node.
    pub addresses: Vec<String>,
    /// The opaque application metadata that a node publishes through gossip. Members forward it without
    /// decoding it, so later versions can add fields here.
    pub user_data: Bytes,
}

gramme_base::structs! {
    MemberRecord { node: NodeId, joined: u64, removed: Option<u64>, metadata: NodeMetadata }
    NodeMetadata { incarnation: u64, revision: u32, addresses: Vec<String>, user_data: Bytes }
}

impl MemberRecord {
    /// Creates the record of a new member that has not published any metadata yet.
    #[must_use]
    pub fn joined(node: NodeId, at: u64, addresses: Vec<String>) -> Self {
        let metadata = NodeMetadata { addresses, ..NodeMetadata::default() };
        Self { node, joined: at, removed: None, metadata }
    }

    /// Returns `true` if the node has not been removed.
    #[must_use]
    pub const fn is_member(&self) -> bool {
        self.removed.is_none()
    }

    /// Returns `true` if a gossip member record is within the size limits and its incarnation number can
    /// still be incremented.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        let NodeMetadata { addresses, user_data, .. } = &self.metadata;
        // The node must be able to refute the record with a higher incarnation number.
        self.metadata.incarnation < u64::MAX
            && addresses.len() <= MAX_ADDRESSES
            && addresses.iter().all(|address| address.len() <= MAX_ADDRESS_BYTES)
            && user_data.len() <= MAX_METADATA_BYTES
    }

    /// Merges another version of the same node's gossip member record into this one. Returns `true` if this
    /// record changed.
    pub(crate) fn merge(&mut self, other: &Self) -> bool {
        let joined = self.joined.min(other.joined);
        let removed = match (self.removed, other.removed) {
            (Some(one), Some(two)) => Some(one.min(two)),
            (one, two) => one.or(two),
        };
        // Different metadata with equal version numbers means that two processes share an identity. The total
        // order makes all members choose the same metadata.
        let is_later = other.metadata > self.metadata;
        let is_changed = is_later || (joined, removed) != (self.joined, self.removed);
        self.joined = joined;
        self.removed = removed;
        if is_later {
            self.metadata = other.metadata.clone();
            self.detach();
        }
        is_changed
    }

    /// Copies `user_data` into its own allocation, so that the record does not keep the whole message buffer
    /// in memory.
    pub(crate) fn detach(&mut self) {
        self.metadata.user_data = Bytes::copy_from_slice(&self.metadata.user_data);
    }

    /// Returns a hash of the encoded gossip member record.
    pub(crate) fn hash(&self) -> u64 {
        let hash = blake3::hash(&self.to_bytes());
        hash.as_bytes().first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes))
    }
}
