#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod codec;
mod command;
mod precondition;
mod expiry;
#[cfg(any(test, fuzzing))]
#[doc(hidden)]
pub mod fuzz;
mod crdt_read;
mod key;
pub mod limits;
mod mutation;
mod object;
mod crdt_apply;
mod sibling;
mod timestamp;
mod stored;
mod crdt_state;
mod value;

pub use codec::{DecodeError, FORMAT_VERSION};
pub use command::{Command, CommandError, Replies, Reply};
pub use precondition::{Condition, Tag, Unmet, object_tag, version_tag};
pub use expiry::Expiry;
pub use key::{DEFAULT_TYPE, GROUPED_TYPE, Key, KeyError, REDIS_TYPE};
pub use mutation::{Change, Minted, Mutated, Mutation, Refusal, Resolution, Rules, Time};
pub use object::{Object, clock_bytes};
pub use crdt_apply::{Knows, Occasion, Ran};
pub use sibling::{Content, ContentError, Sibling, write_id};
pub use timestamp::Stamp;
pub use stored::StoredObject;
pub use value::{Value, integer};

// Public signatures have types of these.
pub use bytes;
pub use gramme_vclock;
