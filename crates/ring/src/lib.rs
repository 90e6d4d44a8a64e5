#![doc = include_str!("../README.md")]
#![no_std]
#![forbid(unsafe_code)]

extern crate alloc;

mod apportion;
mod assignment;
pub mod change;
mod codec;
mod delta;
mod force;
mod layout;
mod partitioner;
mod plan;
pub mod strategies;
pub mod transfer;

pub use gramme_base::{NodeId, ParseNodeIdError};
pub use layout::{Layout, LayoutError, Member, ReplicaMove};
pub use partitioner::{KeyHash, MAX_DEPTH, PartitionId, Partitioner};
pub use plan::{PlanError, PlanOutput, PlanRequest, plan};

// Re-exported because its types appear in public signatures.
pub use gramme_base;
