#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod batch;
mod buffer;
mod checkpoint;
mod committer;
mod compactor;
mod corruption_marker;
mod directory;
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

pub use batch::{BatchOp, Namespace, RowKey, WriteBatch};
pub use directory::{quarantine_directories, space_shortfall};
pub use error::{CommitError, OpenError, ReadError};
pub use events::{CommitEvent, DiskPressure, Event, Hooks};
pub use gramme_engine::{
    Engine, EngineError, EngineKind, EngineOp, Fault, MAX_COMPACTION_FILES, max_engine_files,
};
pub use index_scan::IndexRange;
pub use layers::{Layer, Row};
pub use options::Options;
pub use recovery::REPAIR_BACKOFF;
pub use scan::{Page, Range};
pub use stats::Stats;
pub use store::{OpenedStore, PartitionRow, ReopenReason, RepairNeed, Store};
pub use unreadable::UnreadableFile;
pub use verify::Corruption;

// Re-exported because their types appear in public signatures.
pub use bytes;
pub use gramme_base;
pub use gramme_merkle;
pub use gramme_ring;
