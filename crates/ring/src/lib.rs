#![doc = include_str!("../README.md")]
#![no_std]
#![forbid(unsafe_code)]

extern crate alloc;

mod apportion;
pub mod change;
mod codec;
mod assignment;
mod force;
mod ids;
mod partitioner;
mod layout;
mod moves;
mod plan;
mod delta;
pub mod strategies;
pub mod transfer;

pub use ids::{NodeId, ParseNodeIdError};
pub use partitioner::{KeyHash, Keyspace, MAX_DEPTH, PartitionId};
pub use layout::{Layout, LayoutError, Member};
pub use moves::Moved;
pub use plan::{PlanError, PlanRequest, Planned, plan};
