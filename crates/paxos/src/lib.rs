#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod acceptor;
mod message;
mod paxos;
mod proposer;

pub use acceptor::AcceptorState;
pub use message::{Ballot, Message};
pub use paxos::{Config, Effect, Input, Paxos};

// Re-exported because their types appear in public signatures.
pub use bytes;
pub use gramme_base::NodeId;
pub use rand;
