#![doc = include_str!("../README.md")]
#![no_std]
#![forbid(unsafe_code)]

extern crate alloc;

mod apportion;
mod assignment;
#[doc(hidden)]
pub mod change;
mod codec;
mod delta;
mod force;
mod layout;
mod partitioner;
mod plan;
mod ring;
mod site;
#[doc(hidden)]
pub mod transfer;

pub use ring::{Move, Node, Ring, RingError};

// Only Gramme uses these and the hidden modules. They are not covered by semantic versioning.
#[doc(hidden)]
pub use gramme_base;
#[doc(hidden)]
pub use gramme_base::{NodeId, ParseNodeIdError};
#[doc(hidden)]
pub use layout::{Layout, LayoutError, Member, ReplicaMove};
#[doc(hidden)]
pub use partitioner::{KeyHash, MAX_DEPTH, PartitionId, Partitioner};
#[doc(hidden)]
pub use plan::{PlanError, PlanOutput, PlanRequest, plan};
#[doc(hidden)]
pub use site::Site;
