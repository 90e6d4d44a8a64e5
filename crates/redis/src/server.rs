//! What all Redis connections of a node share.

use std::sync::atomic::AtomicU64;
use std::time::Instant;

use gramme_config::config::Config;
use gramme_runtime::driver::Handle;
use tokio::sync::Semaphore;

pub struct Server {
    pub(crate) handle: Handle,
    /// Whether other machines may send commands although there are no users.
    pub(crate) is_open: bool,
    /// One permit for each get or put. Redis clients expect to wait when there are many, and not to be refused.
    pub(crate) permits: Semaphore,
    /// The most permits that one connection takes.
    pub(crate) at_once: usize,
    /// The largest share of the room, in bytes. An empty room would lend any amount.
    pub(crate) largest: u64,
    pub(crate) began: Instant,
    pub(crate) run: u128,
    /// Connections and commands since the start.
    pub(crate) connections: AtomicU64,
    pub(crate) commands: AtomicU64,
    /// Reads that have found their key, and those that have not.
    pub(crate) hits: AtomicU64,
    pub(crate) misses: AtomicU64,
}

impl Server {
    pub fn new(handle: Handle, config: &Config) -> Self {
        let permits = config.max_requests.div_ceil(4);
        Self {
            largest: (handle.shared.room.total() / 4).max(4 * config.max_value_bytes as u64),
            handle,
            is_open: config.insecure_redis,
            permits: Semaphore::new(permits),
            at_once: permits.div_ceil(8).min(128),
            began: Instant::now(),
            run: rand::random(),
            connections: AtomicU64::new(0),
            commands: AtomicU64::new(0),
            hits: AtomicU64::new(0),
            misses: AtomicU64::new(0),
        }
    }
}
