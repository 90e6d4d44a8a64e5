#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

pub mod access;
pub mod driver;
pub mod history;
pub mod interfaces;
pub mod join_server;
pub mod memory;
pub mod metrics;
pub mod node_info;
pub mod requests;
pub mod startup_wait;
