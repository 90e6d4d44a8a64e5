#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

pub mod node_info;
pub mod access;
pub mod join_server;
pub mod driver;
pub mod history;
pub mod interfaces;
pub mod memory;
pub mod metrics;
pub mod startup_wait;
pub mod requests;
