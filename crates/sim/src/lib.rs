#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod batch;
pub mod check;
mod clients;
mod cluster;
mod disk;
mod event;
mod fault;
mod premature_transfer;
mod recovery_stats;
mod history;
mod crdt_model;
mod network;
mod random;
pub mod report;
mod scenario;
mod script;
mod settings;
mod shrink;

pub use batch::{Judged, judge, judge_all};
pub use cluster::{Outcome, run};
pub use fault::{Counts, Fault, FaultSet};
pub use premature_transfer::wrong_move;
pub use recovery_stats::Healed;
pub use history::{
    Broken, ChangeRecord, CountRecord, Damage, Fate, History, KeyRecord, Kind, ReadError, ReadRecord,
    WriteId, WriteRecord,
};
pub use scenario::Scenario;
pub use script::wrong_history;
pub use settings::Settings;
pub use shrink::shrink;

// Public signatures have types of these.
pub use bytes;
pub use gramme_replica;
pub use serde_json;
