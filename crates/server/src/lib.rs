#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod local_cluster;
// Only the `gramme` binary uses this module. It is not part of the stable API.
#[doc(hidden)]
pub mod server;

pub use local_cluster::{Error, LocalCluster, LocalNode};

// Public signatures use types of this crate.
pub use gramme_client;
