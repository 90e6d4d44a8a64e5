#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod fair_pool;
mod fair_queue;
mod throttle;

pub use fair_pool::{FairPool, Permit};
pub use fair_queue::FairQueue;
pub use throttle::{AdaptiveThrottle, ThrottleConfig};
