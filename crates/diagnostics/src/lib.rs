#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod command_stats;
mod history;
mod slow_log;

pub use command_stats::{CallOutcome, CommandCounts, CommandStats};
pub use history::{History, SAMPLE_INTERVAL, Sample};
pub use slow_log::{SlowEntry, SlowLog, SlowRequest};
