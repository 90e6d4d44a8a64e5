#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod batch;
mod buffer;
mod checkpoint;
mod committer;
mod compactor;
mod corruption_marker;
mod db;
mod directory;
mod edits;
mod erase;
mod error;
mod events;
#[cfg(any(test, fuzzing))]
#[doc(hidden)]
pub mod fuzz;
mod index_gaps;
mod index_scan;
mod layers;
mod manifest;
mod object_map;
mod options;
// Only Gramme uses this module. It is not part of the stable API.
#[doc(hidden)]
pub mod raw;
mod recovery;
mod rows;
mod salvage;
mod scan;
mod shared;
mod space;
mod stats;
mod store;
mod unreadable;
mod verify;
mod versions;

pub use db::{Batch, Config, Db, Engine, Error, MAX_BATCH_BYTES, MAX_KEY_BYTES, Scan};

// Re-exported because their types appear in the signatures of `raw`.
#[doc(hidden)]
pub use bytes;
#[doc(hidden)]
pub use gramme_base;
#[doc(hidden)]
pub use gramme_engine;
#[doc(hidden)]
pub use gramme_merkle;
#[doc(hidden)]
pub use gramme_ring;
