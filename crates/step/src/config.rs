//! The configuration of a replica.

use std::collections::BTreeMap;

use bytes::Bytes;
use gramme_admission::ThrottleConfig;
use gramme_api::SigningKeys;
use gramme_ring::{Layout, NodeId, Partitioner};

/// A replica's configuration.
#[derive(Clone, Debug)]
pub struct Config {
    pub node: NodeId,
    /// The addresses of each node when the cluster was founded, and this node's present ones.
    pub addresses: BTreeMap<NodeId, Vec<String>>,
    /// The layout that the cluster was founded with, or a later one. A later layout in the store takes precedence.
    pub layout: Layout,
    pub partitioner: Partitioner,
    /// How many lanes share the work. Rounded down to a power of two, at most [`MAX_SHARDS`](crate::MAX_SHARDS) and the number of
    /// partitions that the cluster was founded with.
    pub shard_count: u8,
    /// Keys to seal contexts.
    pub signing_keys: SigningKeys,
    /// Limit of concurrent client requests. Further requests are refused.
    pub max_requests: usize,
    /// Limit of data on its way to the disk. Requests beyond it are refused as busy.
    pub limits: Limits,
    /// How fast background work may go, and what it must leave to clients.
    pub background: ThrottleConfig,
    /// Microseconds from the start of one scrub pass to the start of the next.
    pub scrub_interval_us: u64,
    /// Details that this node publishes to all nodes. The embedding program defines their format.
    pub metadata: Bytes,
    /// Whether the store replaces one that was lost. The node's copies then do not count until it has received the layout and
    /// all its data from other members. A node that knows no other member waits for an operator.
    pub is_lost: bool,
}

/// How much data a replica accepts ahead of its disk, and keeps in memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Bytes of objects that are staged and not durable.
    pub staged_bytes: u64,
    /// Batches that are staged and not durable.
    pub staged_batches: usize,
    /// Bytes of values in requests that are not answered yet.
    pub in_flight_bytes: u64,
    /// Rows that are being read, and requests that wait for a batch.
    pub pending_reads: usize,
    /// Bytes of decoded objects that stay in memory after use.
    pub cache_bytes: u64,
    /// Bytes of hints for each node.
    pub hint_bytes: u64,
    /// From this size in bytes on, a value is requested from one owner only. The others say whether they hold it.
    pub large_value_bytes: u32,
    /// Bytes of a hash or a set, beyond which nothing is added to it.
    pub collection_bytes: usize,
}

impl Limits {
    /// The bounds of one of 2^`bits` lanes. Keys and requests may be spread unevenly, so it is twice the lane's part, if there are
    /// several.
    pub(crate) const fn per_shard(self, bits: u8) -> Self {
        let bits = bits.saturating_sub(1);
        Self {
            staged_bytes: self.staged_bytes >> bits,
            staged_batches: self.staged_batches >> bits,
            pending_reads: self.pending_reads >> bits,
            cache_bytes: self.cache_bytes >> bits,
            hint_bytes: self.hint_bytes >> bits,
            ..self
        }
    }

    /// Bounds for a node with a few gigabytes of memory.
    pub const DEFAULT: Self = Self {
        staged_bytes: 64 << 20,
        in_flight_bytes: 256 << 20,
        staged_batches: 16_384,
        pending_reads: 65_536,
        cache_bytes: 16 << 20,
        hint_bytes: 1 << 30,
        large_value_bytes: 8_192,
        collection_bytes: gramme_object::limits::DEFAULT_MAX_VALUE_BYTES,
    };
}
