//! Divides the available memory among the node's large buffers.
//!
//! A node in a small container that sized its buffers for the host's memory would be killed under load. Each
//! limit therefore grows linearly from its value on the smallest node to a size that suffices for the largest
//! machines, and the caches take a share of the rest. All limits can be reached at the same time, so a test checks
//! their sum.

use gramme_config::config::{Config, MIN_MEMORY_MIB};
use gramme_config::exit::{USAGE, exit_error};
use gramme_config::memory::available;
use gramme_connections::registry::CONNECTION_BYTES;
use gramme_object::limits::MAX_COLLECTION_BYTES;
use gramme_step::Limits;

const MIB: u64 = 1 << 20;
const MIN_MEMORY_BYTES: u64 = MIN_MEMORY_MIB as u64 * MIB;
/// The amount of memory at which the limits reach their full size.
const FULL_MEMORY_BYTES: u64 = 4 << 30;

/// The memory limits of the node's large buffers, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryBudget {
    /// The limit for in-flight HTTP and Redis requests and responses.
    pub(crate) client_requests: u64,
    /// The memory limit for the storage engine's in-memory buffer of objects, in bytes.
    pub(crate) buffer: u64,
    /// The memory limit for all requests that the node's replica is processing, in bytes.
    pub(crate) in_flight: u64,
    /// The memory limit for write batches that are waiting for the commit log, in bytes.
    pub(crate) staged: u64,
    /// The memory limit for the cache of recently used objects, in bytes.
    pub(crate) cached: u64,
    /// The size of the storage engine's block cache.
    pub(crate) engine_cache: u64,
    /// The limit for the buffers that HTTP and Redis connections use without a reservation.
    pub(crate) connections: u64,
    /// The limit in each direction for the messages of native clients.
    pub(crate) native_clients: u64,
    /// The limit for the messages that are queued for all other nodes.
    pub(crate) peers: u64,
    /// The limit for waiting watches.
    pub(crate) watches: u64,
    /// The limit for requests from other nodes that wait for a newer layout.
    pub(crate) deferred: u64,
    /// The limit for subscriptions and the messages that wait for them or for other nodes.
    pub(crate) pubsub: u64,
    /// The limit for the values on which writing scripts run or wait to run.
    pub(crate) script_values: u64,
    /// The limit for cached script sources.
    pub script_sources: u64,
    /// The memory that one running Lua script may allocate.
    pub script_heap: u64,
    /// The maximum number of threads for short scripts. One more thread runs the long scripts.
    pub fast_script_threads: u64,
    /// The maximum number of threads for scripts on several keys. Each gets half of `script_heap`.
    pub blocking_script_threads: u64,
}

impl MemoryBudget {
    /// Divides the configured or the detected memory, whichever is smaller. Fails if it is too small for `max_value_bytes`.
    pub(crate) fn from_config(config: &Config) -> anyhow::Result<Self> {
        let bytes = available().min(config.max_memory_mib.map_or(u64::MAX, |mib| mib as u64 * MIB));
        let budget = Self::from_available(bytes, config.max_connections);
        let mib = bytes / MIB;
        if bytes < MIN_MEMORY_BYTES {
            tracing::warn!("the node may run out of memory with {mib} MiB; give it {MIN_MEMORY_MIB} MiB");
        }
        let limit = budget.max_value_bytes();
        if config.max_value_bytes as u64 > limit {
            let message = format!(
                "max_value_bytes is too large for {mib} MiB of memory; lower it to {limit}, or give the node \
                 more memory (see max_memory_mib)"
            );
            return Err(exit_error(USAGE, message));
        }
        Ok(budget)
    }

    fn from_available(available: u64, max_connections: usize) -> Self {
        let extra = available.clamp(MIN_MEMORY_BYTES, FULL_MEMORY_BYTES) - MIN_MEMORY_BYTES;
        let scale = |min: u64, max: u64| min + (max - min) * extra / (FULL_MEMORY_BYTES - MIN_MEMORY_BYTES);
        let surplus = available.saturating_sub(FULL_MEMORY_BYTES);
        // This keeps growing, so that a large machine can have a higher `max_connections`.
        let connection_share = scale(16, 1_024) * MIB + surplus / 4;
        let connections = connection_share.min(max_connections as u64 * CONNECTION_BYTES as u64);
        let cache_share = scale(2, 32) * MIB + surplus / 4 + (connection_share - connections);
        Self {
            client_requests: scale(16, 256) * MIB,
            buffer: scale(6, 128) * MIB,
            // With a smaller minimum, the largest objects would always be rejected.
            in_flight: scale(64, 256) * MIB,
            staged: scale(4, 64) * MIB,
            // The operating system needs memory to cache the engine's files.
            cached: cache_share.min(available / 4),
            // A miss here usually costs only a read from the operating system's cache.
            engine_cache: scale(4, 64) * MIB + surplus / 32,
            connections,
            native_clients: scale(4, 244) * MIB,
            // This keeps growing, so that a large machine has full-size queues for more peers.
            peers: scale(16, 360) * MIB + surplus / 4,
            watches: scale(2, 64) * MIB,
            deferred: scale(2, 64) * MIB,
            pubsub: scale(8, 128) * MIB,
            script_values: scale(2, 128) * MIB,
            script_sources: scale(1, 16) * MIB,
            script_heap: scale(8, 32) * MIB,
            fast_script_threads: scale(1, 4),
            blocking_script_threads: scale(1, 4),
        }
    }

    /// Returns the memory that the object cache may borrow while `open` HTTP and Redis connections exist.
    ///
    /// The cache takes a moment to shrink, so it gets only half of what they leave.
    pub(crate) const fn spare_bytes(&self, open: u64) -> u64 {
        // Rounded down, because each change is an input of the state machine.
        self.connections.saturating_sub(open * CONNECTION_BYTES as u64) / 2 / MIB * MIB
    }

    /// Returns the largest possible value size. One request may use half of `client_requests`, and must fit four values.
    const fn max_value_bytes(&self) -> u64 {
        self.client_requests / 8
    }

    /// Returns the maximum size of a hash, set or sorted set. One request must be able to read all of it.
    pub fn max_collection_bytes(&self) -> usize {
        MAX_COLLECTION_BYTES.min(self.max_value_bytes() as usize)
    }

    pub(crate) fn replica_limits(&self) -> Limits {
        Limits {
            collection_bytes: self.max_collection_bytes(),
            staged_bytes: self.staged,
            in_flight_bytes: self.in_flight,
            script_value_bytes: self.script_values,
            watch_bytes: self.watches,
            deferred_bytes: self.deferred as usize,
            cache_bytes: self.cached,
            ..Limits::DEFAULT
        }
    }
}

#[cfg(test)]
mod tests {
    use gramme_object::limits::{DEFAULT_MAX_VALUE_BYTES, MAX_STORED_OBJECT_BYTES, MAX_VALUE_BYTES};

    use super::*;

    const DEFAULT_CONNECTIONS: usize = 10_000;

    #[test]
    fn large_machine_has_default_limits() {
        let large = MemoryBudget::from_available(24 << 30, 1_000_000);
        assert_eq!(large.replica_limits(), Limits { cache_bytes: large.cached, ..Limits::DEFAULT });
        assert_eq!((large.client_requests, large.buffer, large.connections), (256 * MIB, 128 * MIB, 6 << 30));
        assert!(large.max_value_bytes() >= MAX_VALUE_BYTES as u64);
    }

    #[test]
    fn collections_have_full_size_from_2_gib() {
        let limits = [256, 1 << 10, 2 << 10, 24 << 10].map(|mib| {
            MemoryBudget::from_available(mib * MIB, DEFAULT_CONNECTIONS).max_collection_bytes() >> 20
        });
        assert_eq!(limits, [2, 8, 16, 16]);
    }

    /// Large collections can use half of the cache. Their layers have up to 5/4 of the limit, which counts as 9/8 of that.
    #[test]
    fn cache_holds_largest_collection_with_a_third_of_the_connections() {
        for available in (MIN_MEMORY_BYTES..=8 << 30).step_by(MIB as usize) {
            for max_connections in [1, 250, DEFAULT_CONNECTIONS, 1_000_000] {
                let budget = MemoryBudget::from_available(available, max_connections);
                let cache =
                    budget.cached + budget.spare_bytes(budget.connections / CONNECTION_BYTES as u64 / 3);
                assert!(cache / 2 >= budget.max_collection_bytes() as u64 * 3 / 2, "{budget:?}");
            }
        }
    }

    /// These are the sizes in `docs/capacity-planning.md`.
    #[test]
    fn caches_grow_with_memory() {
        let caches = [512, 2 << 10, 4 << 10, 8 << 10, 24 << 10].map(|mib| {
            let budget = MemoryBudget::from_available(mib * MIB, DEFAULT_CONNECTIONS);
            ((budget.cached + budget.spare_bytes(0)) / MIB, budget.engine_cache / MIB)
        });
        assert_eq!(caches, [(45, 8), (259, 32), (743, 64), (2_360, 192), (6_456, 704)]);
        assert_eq!(
            MemoryBudget::from_available(4 << 30, DEFAULT_CONNECTIONS)
                .spare_bytes(DEFAULT_CONNECTIONS as u64),
            0
        );
    }

    #[test]
    fn share_of_small_machine_allows_configured_values() {
        for value_bytes in [1, (2 << 20) + 1, 5_000_000, MAX_VALUE_BYTES] {
            let mib = gramme_config::memory::share_mib(0, 3, value_bytes) as u64;
            let budget = MemoryBudget::from_available(mib * MIB, DEFAULT_CONNECTIONS);
            assert!(budget.max_value_bytes() >= value_bytes as u64);
        }
    }

    #[test]
    fn sum_of_limits_fits_in_available_memory() {
        const IDLE_PROCESS_BYTES: u64 = 32 * MIB;
        let sizes = (MIN_MEMORY_BYTES..=32 << 30).step_by(MIB as usize).chain([256 << 30, 16 << 40]);
        for (available, max_connections) in
            sizes.flat_map(|size| [1, DEFAULT_CONNECTIONS, 1_000_000].map(|count| (size, count)))
        {
            let budget = MemoryBudget::from_available(available, max_connections);
            let MemoryBudget {
                client_requests,
                buffer,
                in_flight,
                staged,
                cached,
                engine_cache,
                connections,
                native_clients,
                peers,
                watches,
                deferred,
                pubsub,
                script_values,
                script_sources,
                script_heap,
                fast_script_threads,
                blocking_script_threads,
            } = budget;
            let max_value = budget.max_value_bytes();
            let parts = [
                IDLE_PROCESS_BYTES + in_flight + cached + engine_cache + connections + watches + deferred,
                // One request can continue outside the pool.
                client_requests + client_requests / 2,
                // A checkpoint holds a second copy.
                2 * buffer,
                // Each shard gets twice its even share.
                2 * staged,
                // Both directions, the frames that wait to be handled, and the reads that wait to start.
                2 * native_clients + native_clients / 2 + native_clients / 8,
                // The send queues, and the frames that wait to be handled.
                peers + peers / 4,
                // The limit for waiting messages has a minimum.
                pubsub / 2 + (pubsub / 2).max(12 * MIB),
                script_values + script_sources,
                // A running script also holds its replies.
                (fast_script_threads + 1) * (script_heap + max_value + 8 * MIB),
                blocking_script_threads * script_heap / 2,
            ];
            assert!(parts.iter().sum::<u64>() < available, "{parts:?} exceeds {available}");
            assert!(max_value >= DEFAULT_MAX_VALUE_BYTES as u64 && in_flight > MAX_STORED_OBJECT_BYTES);
            assert!(2 * max_value <= native_clients.min(buffer));
        }
    }
}
