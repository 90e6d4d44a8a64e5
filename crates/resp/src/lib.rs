#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]
#![no_std]

extern crate alloc;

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

// Public signatures have types of these.
pub use bytes;
