#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod error;
mod get;
mod options;
mod put;
mod tracker;
mod quorum;

pub use error::{Blame, ContextError, Failure, GetError, PutError, Shortfall};
pub use get::{Beside, GetReply, GetRequest, GetVerdict, Question, Repair};
pub use options::{GetOptions, PutOptions, TIMEOUT};
pub use put::{Ack, PutNeeds, PutRequest, PutVerdict, Receipt, Tenure};
pub use tracker::{MAX_SLOTS, ReplicaSet, Seat, Sets, Zones};
pub use quorum::{Threshold, ThresholdError};

// Public signatures have types of these.
pub use bytes;
pub use gramme_object;
pub use gramme_ring;
pub use gramme_vclock;
