//! The store as a node uses it: rows by hash, layers, Merkle leaves and asynchronous commits.

pub use crate::batch::{BatchOp, Namespace, RowKey, WriteBatch};
pub use crate::directory::{quarantine_directories, space_shortfall};
pub use crate::erase::EraseError;
pub use crate::error::{CommitError, OpenError, ReadError};
pub use crate::events::{CommitEvent, DiskPressure, Event, Hooks};
pub use crate::index_scan::IndexRange;
pub use crate::layers::{Layer, Row};
pub use crate::options::Options;
pub use crate::recovery::REPAIR_BACKOFF;
pub use crate::scan::{Page, Range};
pub use crate::stats::Stats;
pub use crate::store::{OpenedStore, PartitionRow, ReopenReason, RepairNeed, Store};
pub use crate::unreadable::UnreadableFile;
pub use crate::verify::Corruption;
pub use gramme_engine::{
    Engine, EngineError, EngineKind, EngineOp, ErasureStep, Fault, MAX_COMPACTION_FILES, max_engine_files,
};
