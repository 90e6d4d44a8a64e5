//! Replica configuration and resource limits.

use std::collections::BTreeMap;

use bytes::Bytes;
use gramme_admission::ThrottleConfig;
use gramme_api::SigningKeys;
use gramme_base::ClusterVersion;
use gramme_ring::{Layout, NodeId, Partitioner};

/// A replica's configuration.
#[derive(Clone, Debug)]
pub struct Config {
    pub node: NodeId,
    /// The highest cluster version that this node supports. The node announces it to its peers, and neither starts
    /// with nor adopts a layout that has a higher one.
    pub supported_version: ClusterVersion,
    /// The addresses of each node when the cluster was bootstrapped, and this node's current addresses.
    pub addresses: BTreeMap<NodeId, Vec<String>>,
    /// The cluster's initial layout, or a later one. A newer layout in the store takes precedence.
    pub layout: Layout,
    pub partitioner: Partitioner,
    /// The number of shards into which a node divides its range of key hashes, each with its own state
    /// machine.
    ///
    /// It is rounded down to a power of two, and capped at [`MAX_SHARDS`](gramme_api::MAX_SHARDS) and at the
    /// cluster's initial partition count.
    pub shard_count: u8,
    /// The keys used to sign and verify the causal contexts that clients receive from reads and send back
    /// with writes.
    pub signing_keys: SigningKeys,
    /// The maximum number of concurrent client requests. Further requests are rejected.
    pub max_requests: usize,
    /// The limits on memory use and pending disk writes. Requests that exceed them are rejected as
    /// overloaded.
    pub limits: Limits,
    /// The settings of the throttle that keeps background work from slowing down client requests.
    pub background: ThrottleConfig,
    /// The interval between the starts of two full scrubs, in microseconds.
    pub scrub_interval_us: u64,
    /// The metadata that this node publishes to all nodes through gossip. The embedding application defines
    /// its format.
    pub metadata: Bytes,
    /// Whether the node is starting with a new store because its previous data was lost, for example with a
    /// failed disk.
    ///
    /// If so, the node's replicas do not count toward quorums until it has received the layout and all its
    /// data from other members. A node that knows no other member waits for an operator.
    pub is_lost: bool,
    /// Whether the cluster is known to have had a user, so that it requires credentials even if the store has no users.
    pub has_had_users: bool,
    /// Whether a provisional replica may update values from before the restart, which is unsafe after a rollback.
    pub allow_provisional_updates: bool,
}

/// The way in which an owner starts a get.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadPath {
    /// The owner reads its own replica if it can, and a near owner confirms the result.
    LocalFirst,
    /// The owner always reads from a quorum.
    Quorum,
}

/// Limits on the data that a replica holds in memory or accepts before it is durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The maximum total size of the writes that are submitted to the disk but not yet durable, in bytes.
    pub staged_bytes: u64,
    /// The maximum number of write batches that are submitted to the disk but not yet durable.
    pub staged_batches: usize,
    /// The maximum total size of the values held by requests that have not responded yet, in bytes.
    pub in_flight_bytes: u64,
    /// The maximum total size of the strings on which writing scripts run or wait to run, in bytes.
    pub script_value_bytes: u64,
    /// The maximum total size of the waiting watches, in bytes.
    pub watch_bytes: u64,
    /// The maximum total size of the requests from other nodes that wait for a newer layout, in bytes.
    pub deferred_bytes: usize,
    /// The maximum number of pending row reads plus requests that are waiting for a write batch to become
    /// durable.
    pub pending_reads: usize,
    /// The maximum memory of the working set in the object cache, in bytes.
    pub cache_bytes: u64,
    /// The maximum total size of the hints held for each target node, in bytes.
    pub hint_bytes: u64,
    /// The size in bytes above which a value is requested from only one owner. The other owners only report
    /// whether they have it.
    pub large_value_bytes: u32,
    /// The time for which gets go to all owners after one of them came up or missed a write, in milliseconds.
    pub read_repair_window_ms: u32,
    /// Whether an owner tries a local get before a quorum read.
    pub read_path: ReadPath,
    /// The maximum number of peers that a node asks whether they reach a member that it does not.
    pub witnesses: usize,
    /// The size in bytes beyond which no elements can be added to a CRDT hash or set.
    pub collection_bytes: usize,
    /// The size in bytes beyond which no command can extend a string.
    pub string_bytes: usize,
    /// The size in bytes from which a write to a collection stores a patch instead of a whole version.
    pub patch_base_bytes: usize,
    /// See [`PatchPolicy::absorb_percent`](gramme_object::PatchPolicy::absorb_percent).
    pub absorb_percent: usize,
    /// The share of a large string that a write may change, and still be sent as an edit.
    pub edit_percent: usize,
    /// The minimum age of a tombstone before it is collected, and the interval at which a partition is checked
    /// for garbage, in milliseconds. It must not be 0, and should be the same on all nodes.
    pub gc_interval_ms: u64,
}

impl Limits {
    /// Returns the size in bytes up to which a layer of a collection is sent along, even if the receiver probably has it.
    pub const fn small_layer_bytes(&self) -> usize {
        self.patch_base_bytes / 4
    }

    /// Returns the size in bytes above which no first reply to a read has a value. The transfer of such a value would
    /// look like a slow owner, so the coordinator requests it separately and waits longer.
    #[must_use]
    pub const fn huge_value_bytes(&self) -> u32 {
        self.large_value_bytes.saturating_mul(256)
    }

    /// Returns the number of bytes of a collection that a write may process within a step.
    #[must_use]
    pub const fn inline_write_bytes(&self) -> usize {
        self.patch_base_bytes.saturating_mul(64)
    }

    /// Returns one shard's share of the node's limits, if there are 2^`bits` shards.
    ///
    /// If there are several shards, each gets twice its even share, because keys and requests may be
    /// distributed unevenly. The cache is divided evenly, because every shard fills its share.
    pub(crate) const fn per_shard(self, bits: u8) -> Self {
        let cache_bytes = self.cache_bytes >> bits;
        let bits = bits.saturating_sub(1);
        Self {
            staged_bytes: self.staged_bytes >> bits,
            staged_batches: self.staged_batches >> bits,
            pending_reads: self.pending_reads >> bits,
            cache_bytes,
            hint_bytes: self.hint_bytes >> bits,
            ..self
        }
    }

    /// The default limits, for a node with a few gigabytes of memory.
    pub const DEFAULT: Self = Self {
        staged_bytes: 64 << 20,
        in_flight_bytes: 256 << 20,
        script_value_bytes: 128 << 20,
        watch_bytes: 64 << 20,
        deferred_bytes: 64 << 20,
        staged_batches: 16_384,
        pending_reads: 65_536,
        cache_bytes: 16 << 20,
        hint_bytes: 1 << 30,
        large_value_bytes: 8_192,
        read_repair_window_ms: 10_000,
        read_path: ReadPath::LocalFirst,
        witnesses: 8,
        collection_bytes: gramme_object::limits::MAX_COLLECTION_BYTES,
        string_bytes: gramme_object::limits::DEFAULT_MAX_VALUE_BYTES,
        patch_base_bytes: gramme_object::PatchPolicy::DEFAULT.min_base_bytes,
        absorb_percent: gramme_object::PatchPolicy::DEFAULT.absorb_percent,
        edit_percent: gramme_base::delta::USEFUL_PERCENT,
        gc_interval_ms: 10_000,
    };
}
