#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

pub mod access;
pub mod clock;
pub mod driver;
pub mod history;
pub mod interfaces;
pub mod join_server;
pub mod memory;
pub mod metrics;
pub mod node_info;
pub mod requests;
pub mod slow_log;
mod startup_wait;
