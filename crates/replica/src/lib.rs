#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

#[cfg(any(test, fuzzing))]
#[doc(hidden)]
pub mod fuzz;
mod heartbeat;
mod shard;
mod rebalance;
mod replica;
mod merkle_roots;
mod start;
mod status;
mod global;

pub use replica::{Replica, Turn};
pub use start::StartError;
