//! What all Redis connections of a node share.

use std::sync::atomic::AtomicU64;
use std::time::Instant;

use gramme_config::config::Config;
use gramme_runtime::driver::Handle;
use gramme_runtime::metrics::Interface;
use tokio::sync::Semaphore;

pub struct Server {
    pub(crate) handle: Handle,
    /// Whether other machines may send commands although there are no users.
    pub(crate) is_insecure: bool,
    /// One permit for each get or put. Redis clients expect to wait when there are many, and not to be refused.
    pub(crate) permits: Semaphore,
    /// The most permits that one connection takes.
    pub(crate) max_permits_per_connection: usize,
    /// The largest share of the room, in bytes. An empty room would lend any amount.
    pub(crate) max_permit_bytes: u64,
    pub(crate) started_at: Instant,
    pub(crate) run_id: u128,
    /// Connections and commands since the start.
    pub(crate) connections: AtomicU64,
    pub(crate) commands: AtomicU64,
    /// Reads that have found their key, and those that have not.
    pub(crate) hits: AtomicU64,
    pub(crate) misses: AtomicU64,
}

impl Server {
    pub fn new(handle: Handle, config: &Config) -> Self {
        let permits = config.max_concurrent_requests.div_ceil(4);
        Self {
            max_permit_bytes: (handle.shared.memory_pool.total() / 4).max(4 * config.max_value_bytes as u64),
            handle: handle.with_interface(Interface::Redis),
            is_insecure: config.insecure_redis,
            permits: Semaphore::new(permits),
            max_permits_per_connection: permits.div_ceil(8).min(128),
            started_at: Instant::now(),
            run_id: rand::random(),
            connections: AtomicU64::new(0),
            commands: AtomicU64::new(0),
            hits: AtomicU64::new(0),
            misses: AtomicU64::new(0),
        }
    }
}
