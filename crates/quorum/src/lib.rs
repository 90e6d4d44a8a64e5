#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod error;
mod get;
mod options;
mod put;
mod quorum;
mod tracker;

pub use error::{
    ContextError, GetError, Interruption, NamedNode, PutError, QuorumNotMet, ReplicaError, RetryClass,
};
pub use get::{DotQuery, GetAction, GetFsm, GetReply, ReadRepair, ReplyExtras};
pub use options::{DEFAULT_TIMEOUT_MS, GetOptions, PutOptions};
pub use put::{Ack, ActorEpoch, PutAction, PutFsm, PutRequirements, Receipt};
pub use quorum::{Quorum, QuorumError};
pub use tracker::{MAX_REPLICAS, QuorumSets, ReplicaPosition, ReplicaSet, SiteRequirement, ZoneRequirement};

// Re-exported because their types appear in public signatures.
pub use bytes;
pub use gramme_base::NodeId;
pub use gramme_object;
pub use gramme_vclock;
