#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod batch;
pub mod check;
mod clients;
mod cluster;
mod crdt_model;
mod disk;
mod event;
mod fault;
mod history;
mod interpreter;
pub mod linearizability;
mod link;
mod network;
mod premature_transfer;
mod random;
mod recovery_stats;
pub mod report;
mod restored_value;
mod scenario;
mod script;
mod settings;
mod shrink;
mod strict_model;
mod upgrade_stats;

pub use batch::{RunResult, run_and_check, run_and_check_all};
pub use cluster::{Outcome, run};
pub use fault::{Fault, FaultCounts, FaultSet};
pub use history::{
    BucketKind, ChangeRecord, DataLoss, History, KeyRecord, ReadError, ReadRecord, ReplicaCountRecord,
    RuntimeViolation, WriteId, WriteOutcome, WriteRecord,
};
pub use premature_transfer::{check_premature_drop, check_premature_transfer};
pub use recovery_stats::RecoveryStats;
pub use restored_value::check_restored_value;
pub use scenario::Scenario;
pub use script::check_scripted_histories;
pub use settings::{Phase, Settings};
pub use shrink::shrink;
pub use upgrade_stats::UpgradeStats;

// Re-exported because their types appear in public signatures.
pub use bytes;
pub use gramme_replica;
pub use serde_json;
