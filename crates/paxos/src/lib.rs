#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod message;
mod paxos;
mod proposer;
mod acceptor;

pub use message::{Ballot, Message};
pub use paxos::{Config, Effect, Input, Paxos};
pub use acceptor::Vote;

// Public signatures have types of these.
pub use bytes;
pub use gramme_ring;
pub use rand;
