#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]
#![no_std]

extern crate alloc;

mod double;
#[cfg(any(test, fuzzing))]
#[doc(hidden)]
pub mod fuzz;
mod inline;
mod parser;
mod pattern;
mod reply;

pub use parser::{Limits, Parser, ProtocolError, Request};
pub use pattern::{Pattern, PatternTooLong};
pub use reply::{Reply, Version};

// Re-exported because its types appear in the public API.
pub use bytes;
