#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod batch;
mod buffer;
mod checkpoint;
mod commands;
mod committer;
mod defrag;
mod directory;
mod engine;
mod error;
mod filter;
mod recovery;
#[cfg(any(test, fuzzing))]
#[doc(hidden)]
pub mod fuzz;
mod filter_builder;
mod manifest;
mod object_map;
mod open;
mod options;
mod events;
mod rows;
mod salvage;
mod scan;
mod shared;
mod stats;
mod store;
mod corruption_marker;
mod verify;

pub use batch::{Batch, Name, Row, Space};
pub use engine::{Engine, EngineError, EngineKind, EngineOp};
pub use error::{CommitError, OpenError, ReadError};
pub use open::{Opened, PartitionRow};
pub use options::Options;
pub use events::{Commit, Event, Hooks, Room};
pub use scan::{Page, Range};
pub use stats::Stats;
pub use store::{Ailment, Store};
pub use verify::Damage;

// Public signatures have types of these.
pub use bytes;
pub use gramme_merkle;
pub use gramme_ring;
