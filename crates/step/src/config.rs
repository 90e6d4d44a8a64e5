//! The configuration of a replica.

use std::collections::BTreeMap;

use bytes::Bytes;
use gramme_admission::Limits;
use gramme_api::Secrets;
use gramme_ring::{Keyspace, Layout, NodeId};

/// A replica's configuration.
#[derive(Clone, Debug)]
pub struct Config {
    pub node: NodeId,
    /// The addresses of each node when the cluster was founded, and this node's present ones.
    pub addresses: BTreeMap<NodeId, Vec<String>>,
    /// The layout that the cluster was founded with, or a later one. A later layout in the store takes precedence.
    pub layout: Layout,
    pub keyspace: Keyspace,
    /// How many lanes share the work. Rounded down to a power of two, at most [`MOST_LANES`](crate::MOST_LANES) and the number of
    /// partitions that the cluster was founded with.
    pub lanes: u8,
    /// Keys to seal contexts.
    pub secrets: Secrets,
    /// Limit of concurrent client requests. Further requests are refused.
    pub max_requests: usize,
    /// Limit of data on its way to the disk. Requests beyond it are refused as busy.
    pub bounds: Bounds,
    /// How fast background work may go, and what it must leave to clients.
    pub background: Limits,
    /// Microseconds from the start of one scrub pass to the start of the next.
    pub scrub_every: u64,
    /// Details that this node publishes to all nodes. The embedding program defines their format.
    pub details: Bytes,
    /// Whether the store replaces one that was lost. The node's copies then do not count until it has received the layout and
    /// all its data from other members. A node that knows no other member waits for an operator.
    pub is_lost: bool,
}

/// How much data a replica accepts ahead of its disk, and keeps in memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bounds {
    /// Bytes of objects that are staged and not durable.
    pub bytes: u64,
    /// Batches that are staged and not durable.
    pub batches: usize,
    /// Bytes of values in requests that are not answered yet.
    pub under_way: u64,
    /// Rows that are being read, and requests that wait for a batch.
    pub reads: usize,
    /// Bytes of decoded objects that stay in memory after use.
    pub cached: u64,
    /// Bytes of hints for each node.
    pub hints: u64,
    /// From this size in bytes on, a value is requested from one owner only. The others say whether they hold it.
    pub large: u32,
    /// Bytes of a hash or a set, beyond which nothing is added to it.
    pub collection: usize,
}

impl Bounds {
    /// The bounds of one of 2^`bits` lanes. Keys and requests may be spread unevenly, so it is twice the lane's part, if there are
    /// several.
    pub const fn share(self, bits: u8) -> Self {
        let bits = bits.saturating_sub(1);
        Self {
            bytes: self.bytes >> bits,
            batches: self.batches >> bits,
            reads: self.reads >> bits,
            cached: self.cached >> bits,
            hints: self.hints >> bits,
            ..self
        }
    }

    /// Bounds for a node with a few gigabytes of memory.
    pub const USUAL: Self = Self {
        bytes: 64 << 20,
        under_way: 256 << 20,
        batches: 16_384,
        reads: 65_536,
        cached: 16 << 20,
        hints: 1 << 30,
        large: 8_192,
        collection: gramme_object::limits::VALUE,
    };
}
