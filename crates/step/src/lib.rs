#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod budget;
mod commit_tracker;
mod config;
mod hybrid_clock;
mod ids;
mod index;
mod io;
mod meta;
mod ops;
mod space_use;
mod step_context;
mod table;
mod timers;
mod transit;

pub use budget::{Budget, Cost, Demand, Demands, divide};
pub use commit_tracker::CommitTracker;
pub use config::{Config, Limits, ReadPath};
pub use hybrid_clock::HybridClock;
pub use ids::{BatchSeq, Instant, RequestId};
pub use index::{Candidate, IndexEntry, IndexPage, IndexRead, IndexRow, Verdict};
pub use io::{
    BatchOp, ClientRequestId, Effect, Input, LoadFailed, Now, ScanPage, ScanRange, ScriptJob, ScriptResult,
    ShardEvent, StoredPartition, StoredState,
};
pub use meta::{MetaRecords, RecordKind, check_golden, record_version};
pub use ops::{
    CachedObject, CommitWaiter, CompareScan, Completion, DurabilityLevel, KeyOp, KeyScan, NewDots,
    ObjectSnapshot, PAGE_ROWS, RangeReadScan, ReadWaiter, ReceivedWrite, Rejection, ReplyTo, RowSummary,
    SCAN_BATCH_ROWS, ScanWaiter, StagedUpdate, WriteOptions, WriteWaiter, done_status,
};
pub use space_use::SpaceUse;
pub use step_context::{
    FailedRequest, GlobalTask, MissedWrite, StepContext, max_requests_per_shard, shard_for,
};
pub use table::Table;
pub use timers::{Timer, Timers};
pub use transit::{Carrier, Copies, RESPONSE_TIMEOUT_US, Transit};
