//! State shared by all Redis connections of a node.

use std::sync::atomic::AtomicU64;
use std::time::Instant;

use gramme_config::config::Config;
use gramme_runtime::driver::Handle;
use gramme_runtime::metrics::Interface;
use tokio::sync::Semaphore;

use crate::unsupported::UnsupportedCounts;

/// The node handle, limits and statistics shared by all Redis connections of a node.
pub struct Server {
    pub(crate) handle: Handle,
    /// Whether remote Redis clients may run commands without authentication while no users are configured.
    pub(crate) is_insecure: bool,
    /// A semaphore that limits concurrent gets and puts. Under load, Redis clients expect to wait rather than
    /// be rejected.
    pub(crate) permits: Semaphore,
    /// The maximum number of gets and puts that one Redis connection runs concurrently.
    pub(crate) max_permits_per_connection: usize,
    pub(crate) unsupported: UnsupportedCounts,
    pub(crate) started_at: Instant,
    pub(crate) run_id: u128,
    /// The number of connections accepted since the server started.
    pub(crate) connections: AtomicU64,
    pub(crate) commands: AtomicU64,
    /// The number of reads that found their key.
    pub(crate) hits: AtomicU64,
    pub(crate) misses: AtomicU64,
}

impl Server {
    /// Creates the shared state of the Redis interface, with limits derived from `config`.
    pub fn new(handle: Handle, config: &Config) -> Self {
        let permits = config.max_concurrent_requests.div_ceil(4);
        Self {
            handle: handle.with_interface(Interface::Redis),
            is_insecure: config.insecure_redis,
            permits: Semaphore::new(permits),
            max_permits_per_connection: permits.div_ceil(8).min(128),
            unsupported: UnsupportedCounts::default(),
            started_at: Instant::now(),
            run_id: rand::random(),
            connections: AtomicU64::new(0),
            commands: AtomicU64::new(0),
            hits: AtomicU64::new(0),
            misses: AtomicU64::new(0),
        }
    }
}
