#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod bucket;
mod client;
mod condition;
mod connections;
mod error;
mod index;
mod operand;
mod range;
mod response;
mod session;
mod watch;

pub use bucket::{Bucket, Get, Put};
pub use client::{Client, Config, ConfigError};
pub use condition::Tag;
pub use error::{ConnectError, Error};
pub use gramme_base::{ClusterVersion, NodeId};
pub use gramme_index::FieldValue;
pub use gramme_object::{
    BitField, BitOperation, BucketType, Command, CommandError, Content, ContentError, Expiry, Key, KeyError,
    MemberRange, MutationError, NameBound, Overflow, PreconditionFailed, Reply, Score, ScoreBound,
    ScoreCondition,
};
pub use gramme_quorum::{
    ContextError, GetError, Interruption, NamedNode, PutError, Quorum, QuorumError, QuorumNotMet, Receipt,
    ReplicaError,
};
pub use gramme_transport::{CredentialError, Credentials};
pub use index::{IndexItem, IndexItems, IndexPage, IndexQuery};
pub use operand::{Operand, OperandRange};
pub use range::{Page, RangeQuery};
pub use response::{Context, GetResponse, PutResponse, Sibling};
pub use session::Session;
pub use watch::{KeyWatch, PageWatch};

// Re-exported because public signatures use types from these crates.
pub use bytes;
pub use gramme_transport;
pub use serde;
pub use serde_json;

// These crates are internal. Only the items above are covered by semantic versioning.
#[doc(hidden)]
pub use gramme_base;
#[doc(hidden)]
pub use gramme_index;
#[doc(hidden)]
pub use gramme_object;
#[doc(hidden)]
pub use gramme_quorum;
