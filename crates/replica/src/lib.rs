#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

#[cfg(any(test, fuzzing))]
#[doc(hidden)]
pub mod fuzz;
mod global;
mod heartbeat;
mod indexes;
mod probes;
mod rebalance;
mod replica;
mod routes;
mod serving;
mod shard;
mod sites;
mod start;
mod status;

pub use gramme_cluster::{MAX_COPY_AGE_MS, PROVISIONAL_DELAY_US};
pub use gramme_shard::{Build, Directory};
pub use replica::{HANDOVER_TIMEOUT_US, LiveData, Replica, ShardGuard};
pub use routes::{ClientRoute, ClientRoutes};
pub use start::{StartError, tolerates_loss};
