#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod batch;
mod error;
mod files;
mod frame;
mod log;
pub mod raw;
mod recover;
mod writer;

pub use error::{AppendError, OpenError};
pub use log::Log;

// Re-exported because its types appear in public signatures.
pub use bytes;
