#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

pub mod addresses;
pub mod auth_marker;
pub mod bootstrap;
pub mod certificates;
pub mod config;
pub mod environment;
pub mod exit;
pub mod files;
#[cfg(any(test, fuzzing))]
#[doc(hidden)]
pub mod fuzz;
pub mod joining;
pub mod log_names;
pub mod memory;
pub mod network_partition;
pub mod ports;
pub mod removal;
pub mod ring_file;
pub mod time;
mod version;

pub use version::{TEST_NEXT_VERSION_ENV, supported_version};
