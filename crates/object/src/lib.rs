#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod bit_field;
mod bucket_type;
mod codec;
mod collection;
mod command;
mod crdt;
mod expiry;
mod float;
mod flow;
#[cfg(any(test, fuzzing))]
#[doc(hidden)]
pub mod fuzz;
pub mod headers;
mod hyperloglog;
mod key;
mod lifetime;
pub mod limits;
mod message;
mod mutation;
mod object;
mod partial;
mod precondition;
mod score;
mod script;
mod sibling;
mod sorted_set;
mod stored;
mod stored_values;
mod strict;
mod timestamp;
mod transfer;
mod visible;

pub use bit_field::{BitField, BitOperation, Overflow};
pub use bucket_type::{BucketType, REDIS_DATABASES};
pub use codec::{DecodeError, FORMAT_VERSION, has_collection};
pub use collection::{Collection, Page, Value, ValueView};
pub use command::{Command, CommandError, Replies, Reply, parse_integer};
pub use crdt::apply::{CommandContext, CommandOutcome, CrdtOutcome, CrdtVersion, CrdtWrite, Freshness};
pub use crdt::copy_view::CopyView;
pub use crdt::excerpt::{Excerpt, Projection, Selector};
pub use crdt::patch::PatchPolicy;
pub use expiry::Expiry;
pub use float::Float;
pub use flow::Flow;
pub use hyperloglog::HyperLogLog;
pub use key::{DEFAULT_TYPE, GROUPED_TYPE, Key, KeyError, REDIS_TYPE, STRICT_TYPE};
pub use lifetime::Lifetime;
pub use message::{MessageObject, ReplyObject, UnpreparedObject};
pub use mutation::{
    BucketPolicy, ConflictResolution, Mutation, MutationError, MutationResult, NewVersion, TimeBounds,
    WriteOp,
};
pub use object::{Object, clock_bytes};
pub use partial::PartialObject;
pub use precondition::{ETag, Precondition, PreconditionFailed, object_etag, page_etag, version_etag};
pub use score::{Score, ScoreCondition};
pub use script::{Program, RequiredVersion, Script, ScriptClient};
pub use sibling::{Content, ContentError, Sibling, write_id};
pub use sorted_set::{MemberRange, NameBound, ScoreBound, SortedSet};
pub use stored::{StoredLayer, StoredObject};
pub use strict::{Ballot, Rank, StrictVersion};
pub use timestamp::Timestamp;
pub use transfer::{IncomingObject, ObjectWithoutLayers, OutgoingObject, WholeObject};
pub use visible::{ExcerptObject, MessageView, ReadObject, VisibleObject, VisibleSibling};

// Re-exported because their types appear in public signatures.
pub use bytes;
pub use gramme_vclock;
