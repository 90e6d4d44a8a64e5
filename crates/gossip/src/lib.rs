#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod detector;
mod sync;
mod gossip;
mod io;
#[cfg(feature = "tokio")]
mod handle;
mod membership;
mod message;
mod peer;
mod record;
mod table;

pub use gossip::{Gossip, Stats};
pub use gramme_ring::NodeId;
pub use io::{Config, Effect, Input, Opinion};
#[cfg(feature = "tokio")]
pub use handle::Member;
pub use membership::{DetailsTooLong, Event, Foreign, Membership, NoMember, StartError};
pub use message::Message;
pub use peer::Peer;
pub use record::{ADDRESS, ADDRESSES, DETAILS, Profile, Record};

// Public signatures have types of these.
pub use bytes;
pub use gramme_ring;
pub use rand;
#[cfg(feature = "tokio")]
pub use tokio;
