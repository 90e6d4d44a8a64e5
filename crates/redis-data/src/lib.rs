#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

pub mod args;
mod bitmaps;
mod caller;
mod collections;
pub mod derived;
mod destination;
pub mod error;
mod hyperloglog;
mod keys;
pub mod plan;
pub mod query;
pub mod script;
mod set_algebra;
mod set_steps;
pub mod several_keys;
mod sort;
mod sorted;
mod sorted_algebra;
mod strings;
pub mod table;
pub mod unsupported;

pub use caller::{Caller, Clock};
pub use collections::bulks;
pub use set_algebra::{SetOperation, projection_of_candidates};
