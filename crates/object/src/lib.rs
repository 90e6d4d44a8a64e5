#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod codec;
mod command;
mod condition;
mod expiry;
#[cfg(any(test, fuzzing))]
#[doc(hidden)]
pub mod fuzz;
mod joined;
mod key;
pub mod limits;
mod mutation;
mod object;
mod run;
mod sibling;
mod stamp;
mod stored;
mod table;
mod value;

pub use codec::{DecodeError, FORMAT_VERSION};
pub use command::{Command, CommandError, Replies, Reply};
pub use condition::{Condition, Tag, Unmet, object_tag, version_tag};
pub use expiry::Expiry;
pub use key::{DEFAULT_TYPE, GROUPED_TYPE, Key, KeyError, REDIS_TYPE};
pub use mutation::{Change, Minted, Mutated, Mutation, Refusal, Resolution, Rules, Time};
pub use object::{Object, clock_bytes};
pub use run::{Knows, Occasion, Ran};
pub use sibling::{Content, ContentError, Sibling, write_id};
pub use stamp::Stamp;
pub use stored::StoredObject;
pub use value::{Value, integer};

// Public signatures have types of these.
pub use bytes;
pub use gramme_vclock;
