//! What all Redis connections of a node share.

use std::sync::atomic::AtomicU64;
use std::time::Instant;

use tokio::sync::Semaphore;

use crate::config::Config;
use crate::driver::Handle;

pub(crate) struct Server {
    pub(super) handle: Handle,
    /// Whether other machines may send commands although there are no users.
    pub(super) is_open: bool,
    /// One permit for each get or put. Redis clients expect to wait when there are many, and not to be refused.
    pub(super) permits: Semaphore,
    /// The most permits that one connection takes.
    pub(super) at_once: usize,
    /// The largest share of the room, in bytes. An empty room would lend any amount.
    pub(super) largest: u64,
    pub(super) began: Instant,
    pub(super) run: u128,
    /// Connections and commands since the start.
    pub(super) connections: AtomicU64,
    pub(super) commands: AtomicU64,
    /// Reads that have found their key, and those that have not.
    pub(super) hits: AtomicU64,
    pub(super) misses: AtomicU64,
}

impl Server {
    pub(crate) fn new(handle: Handle, config: &Config) -> Self {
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
