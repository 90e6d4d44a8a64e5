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

#[cfg(feature = "tokio")]
pub use handle::GossipHandle;
pub use io::MemberState;
pub use membership::{
    Event, InvalidDatagramError, MemberInfo, Membership, MetadataTooLongError, StartError, UnknownMemberError,
};

// Re-exported because its types appear in public signatures.
#[cfg(feature = "tokio")]
pub use tokio;

// Only Gramme uses these. They are not covered by semantic versioning.
#[doc(hidden)]
pub use bytes;
#[doc(hidden)]
pub use gossip::{Gossip, Stats};
#[doc(hidden)]
pub use gramme_base;
#[doc(hidden)]
pub use gramme_base::NodeId;
#[doc(hidden)]
pub use io::{Config, Effect, Input};
#[doc(hidden)]
pub use message::Message;
#[doc(hidden)]
pub use rand;
#[doc(hidden)]
pub use record::{MAX_ADDRESS_BYTES, MAX_ADDRESSES, MAX_METADATA_BYTES, MemberRecord, NodeMetadata};
