#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod errors;
mod find_rate;
mod worker;

pub use errors::ErrorCounts;
pub use find_rate::{LatencySlo, search_rate};
pub use worker::{LoadWorker, SharedConfig};
