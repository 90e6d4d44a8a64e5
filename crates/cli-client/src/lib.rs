#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

pub mod cluster_file;
mod endpoint;
pub mod http_client;
pub mod names;

pub use endpoint::Endpoint;
