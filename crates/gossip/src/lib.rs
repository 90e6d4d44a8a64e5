#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod detector;
mod gossip;
#[cfg(feature = "tokio")]
mod handle;
mod io;
mod membership;
mod message;
mod record;
mod sync;
mod table;

pub use gossip::{Gossip, Stats};
pub use gramme_base::NodeId;
#[cfg(feature = "tokio")]
pub use handle::GossipHandle;
pub use io::{Config, Effect, Input, MemberState};
pub use membership::{
    Event, InvalidDatagramError, MemberInfo, Membership, MetadataTooLongError, StartError, UnknownMemberError,
};
pub use message::Message;
pub use record::{MAX_ADDRESS_BYTES, MAX_ADDRESSES, MAX_METADATA_BYTES, MemberRecord, NodeMetadata};

// Re-exported because their types appear in public signatures.
pub use bytes;
pub use gramme_base;
pub use rand;
#[cfg(feature = "tokio")]
pub use tokio;
