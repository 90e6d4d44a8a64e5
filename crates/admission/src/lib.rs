#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod token_bucket;
mod throttle;
mod fair_pool;

pub use token_bucket::Budget;
pub use throttle::{Limits, Pace};
pub use fair_pool::{Room, Share};
