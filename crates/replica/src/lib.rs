#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

#[cfg(any(test, fuzzing))]
#[doc(hidden)]
pub mod fuzz;
mod hello;
mod lane;
mod rebalance;
mod replica;
mod roots;
mod start;
mod status;
mod whole;

pub use replica::{Replica, Turn};
pub use start::StartError;
