#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

pub mod client;
#[cfg(any(test, fuzzing))]
#[doc(hidden)]
pub mod fuzz;
pub mod join;
mod message;
pub mod peer;

pub use client::ClientMessage;
pub use join::JoinMessage;
pub use message::WireError;
pub use peer::PeerMessage;

// Re-exported because their types appear in public signatures.
pub use bytes;
pub use gramme_base;
pub use gramme_gossip;
pub use gramme_object;
pub use gramme_paxos;
pub use gramme_quorum;
pub use gramme_ring;
pub use gramme_vclock;
